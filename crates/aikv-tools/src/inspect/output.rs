//! Prints a [`Report`], and before it the keys that `--match` selects.

use super::report::{Comparison, KeyRow, Report, Summary, show_time};
use crate::count;
use crate::loss::Loss;
use aikv_metrics::dashboard::KeyUsage;
use aikv_sys::clock::UnixMs;
use aikv_sys::util::memsize::human_bytes;

/// A list of keys is printed in pieces of this size.
const CHUNK_BYTES: usize = 64 << 10;
const KEY_HEADINGS: [&str; 6] = ["DB", "TYPE", "BYTES", "LENGTH", "EXPIRES", "KEY"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Text,
    Json,
}

/// Prints keys while they are read, because the list can be as long as the source. In JSON, the list is the
/// first field of the report, so the output of a failed run does not parse.
pub(super) struct KeyList {
    format: Format,
    /// The lines that are not printed yet. The last one has no line end.
    pending: String,
    is_empty: bool,
}

impl KeyList {
    pub(super) fn new(format: Format) -> KeyList {
        let pending = match format {
            Format::Text => key_line(&KEY_HEADINGS.map(str::to_owned)),
            Format::Json => "{\n  \"matches\": [".to_owned(),
        };
        KeyList { format, pending, is_empty: true }
    }

    pub(super) fn push(&mut self, row: &KeyRow) {
        if !std::mem::take(&mut self.is_empty) && self.format == Format::Json {
            self.pending.push(',');
        }
        if self.pending.len() < CHUNK_BYTES {
            self.pending.push('\n');
        } else {
            crate::report(&self.pending);
            self.pending.clear();
        }
        self.pending += &match self.format {
            Format::Text => key_line(&key_cells(row)),
            Format::Json => format!("    {}", serde_json::to_string(row).expect("a row is serializable")),
        };
    }
}

/// The columns have fixed widths, because the later rows are unknown.
fn key_line([db, kind, bytes, length, expiry, key]: &[String; 6]) -> String {
    format!("{db:2}  {kind:9}  {bytes:8}  {length:9}  {expiry:20}  {key}")
}

pub(super) fn print(report: &Report, list: Option<KeyList>, format: Format) {
    let body = match format {
        Format::Text => render(report),
        Format::Json => serde_json::to_string_pretty(report).expect("the report is serializable"),
    };
    crate::report(&match (list, format) {
        (None, _) => body,
        (Some(list), Format::Text) if list.is_empty => body,
        (Some(list), Format::Text) => format!("{}\n\n{body}", list.pending),
        (Some(list), Format::Json) => format!("{}\n  ],{}", list.pending, body.trim_start_matches('{')),
    });
}

fn render(report: &Report) -> String {
    let mut paragraphs = vec![headline(&report.summary)];
    if report.summary.usage.keys > 0 {
        paragraphs.push(type_table(report));
    }
    if !report.largest_keys.is_empty() {
        let rows = report.largest_keys.iter().map(key_cells);
        paragraphs.push(format!("Largest keys:\n{}", table(KEY_HEADINGS, rows)));
    }
    if !report.prefixes.is_empty() {
        paragraphs.push(format!("Largest prefixes:\n{}", prefix_table(report)));
    }
    paragraphs.extend(report.comparison.as_ref().map(growth));
    let verdict = match (report.loss, report.summary.has_manifest) {
        (Loss::Refuse, true) => Some("Decoded everything, and the files match the manifest."),
        (Loss::Refuse, false) => Some("Decoded everything."),
        (Loss::Accept, true) => Some("The files match the manifest."),
        (Loss::Accept, false) => None,
    };
    paragraphs.extend(verdict.map(str::to_owned));
    paragraphs.join("\n\n")
}

fn headline(Summary { source, time, usage, expired_keys, .. }: &Summary) -> String {
    let time =
        time.as_ref().map_or("which does not state its time".to_owned(), |time| format!("as of {time}"));
    let mut text = format!(
        "{source}, {time}:\n{} with {}, of which {} without a TTL.",
        count(usage.keys as u64, "key"),
        size(usage.bytes),
        size(usage.persistent_bytes)
    );
    if *expired_keys > 0 {
        text += &format!(" That leaves out {} that had expired by then.", count(*expired_keys, "key"));
    }
    text
}

fn type_table(report: &Report) -> String {
    let mut rows = Vec::new();
    for database in &report.databases {
        let total = (database.types.len() > 1).then_some(("(all)", database.usage));
        for (kind, usage) in database.types.iter().map(|row| (row.kind, row.usage)).chain(total) {
            let [keys, bytes, persistent] = usage_cells(usage);
            rows.push([database.db.to_string(), kind.to_owned(), keys, bytes, persistent]);
        }
    }
    table(["DB", "TYPE", "KEYS", "BYTES", "WITHOUT TTL"], rows)
}

fn prefix_table(report: &Report) -> String {
    let named = report.prefixes.iter().map(|row| (row.db.to_string(), row.usage, prefix_cell(&row.prefix)));
    let other = (report.other_prefixes.keys > 0)
        .then(|| (String::new(), report.other_prefixes, "(other)".to_owned()));
    let rows = named.chain(other).map(|(db, usage, prefix)| {
        let [keys, bytes, persistent] = usage_cells(usage);
        [db, keys, bytes, persistent, prefix]
    });
    table(["DB", "KEYS", "BYTES", "WITHOUT TTL", "PREFIX"], rows)
}

fn growth(Comparison { older, grown_prefixes }: &Comparison) -> String {
    let older = format!("Compared with {}", headline(older));
    if grown_prefixes.is_empty() {
        return format!("{older}\nNo prefix has grown.");
    }
    let rows = grown_prefixes.iter().map(|row| {
        [
            row.db.to_string(),
            format!("+{}", size(row.after.bytes - row.before.bytes)),
            format!("{} -> {}", size(row.before.bytes), size(row.after.bytes)),
            format!("{} -> {}", row.before.keys, row.after.keys),
            prefix_cell(&row.prefix),
        ]
    });
    format!("{older}\n{}", table(["DB", "GROWTH", "BYTES", "KEYS", "PREFIX"], rows))
}

fn size(bytes: usize) -> String {
    human_bytes(bytes as u64)
}

fn usage_cells(usage: KeyUsage) -> [String; 3] {
    [usage.keys.to_string(), size(usage.bytes), size(usage.persistent_bytes)]
}

fn prefix_cell(prefix: &str) -> String {
    if prefix.is_empty() { "(none)".to_owned() } else { format!("\"{prefix}\"") }
}

fn key_cells(row: &KeyRow) -> [String; 6] {
    [
        row.db.to_string(),
        row.kind.to_owned(),
        size(row.bytes),
        row.length.map_or("-".to_owned(), |length| length.to_string()),
        row.expire_time_ms.map_or("never".to_owned(), |ms| show_time(UnixMs::from_ms(ms))),
        format!("\"{}\"{}", row.key, if row.is_blessed { " (blessed)" } else { "" }),
    ]
}

/// Pads all columns but the last, which can hold a name of any length.
fn table<const N: usize>(headings: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows = Vec::from_iter([headings.map(str::to_owned)].into_iter().chain(rows));
    let width_of = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let widths = Vec::from_iter((0..N - 1).map(width_of));
    let line = |row: &[String; N]| {
        let padded = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}  "));
        padded.chain([row[N - 1].clone()]).collect::<String>()
    };
    Vec::from_iter(rows.iter().map(line)).join("\n")
}
