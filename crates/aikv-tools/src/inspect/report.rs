//! The result of an inspection. Scripts rely on the names of these fields. Names of keys and prefixes are
//! already escaped, so no output can forget that.

use super::source::Inspected;
use crate::loss::Loss;
use aikv::PrefixGrowth;
use aikv_db::value::{self, Entry};
use aikv_metrics::dashboard::{KeyUsage, UsageRow};
use aikv_sys::clock::UnixMs;
use aikv_sys::util::quote::push_quoted;
use jiff::Timestamp;
use serde::Serialize;

/// Returns the text that stands for `name` between double quotes in redis-cli. It is printable ASCII.
fn escape(name: &[u8]) -> String {
    let mut quoted = Vec::with_capacity(name.len() + 2);
    push_quoted(&mut quoted, name);
    String::from_utf8_lossy(&quoted[1..quoted.len() - 1]).into_owned()
}

/// Formats a time in RFC 3339 format, in whole seconds.
pub(super) fn show_time(time: UnixMs) -> String {
    let limit = if time.as_ms() < 0 { Timestamp::MIN } else { Timestamp::MAX };
    format!("{:.0}", Timestamp::from_millisecond(time.as_ms()).unwrap_or(limit))
}

/// One key. Rows are ordered by their size.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct KeyRow {
    pub bytes: usize,
    pub db: u64,
    pub key: String,
    #[serde(rename = "type")]
    pub kind: &'static str,
    /// The number of elements, or of bytes in a string. `None` if the type has no length.
    pub length: Option<usize>,
    /// Unix time. `None` without a TTL.
    pub expire_time_ms: Option<i64>,
    #[serde(rename = "blessed", skip_serializing_if = "std::ops::Not::not")]
    pub is_blessed: bool,
}

impl KeyRow {
    pub(super) fn new(db: u64, entry: &Entry, bytes: usize) -> KeyRow {
        KeyRow {
            bytes,
            db,
            key: escape(entry.key()),
            kind: value::entry_type(entry).name(),
            length: value::reported_len(entry),
            expire_time_ms: entry.expiry(),
            is_blessed: entry.is_blessed(),
        }
    }
}

#[derive(Serialize)]
pub(super) struct TypeRow {
    #[serde(rename = "type")]
    pub kind: &'static str,
    #[serde(flatten)]
    pub usage: KeyUsage,
}

#[derive(Serialize)]
pub(super) struct Database {
    pub db: u64,
    #[serde(flatten)]
    pub usage: KeyUsage,
    pub types: Vec<TypeRow>,
}

#[derive(Serialize)]
pub(super) struct PrefixRow {
    pub db: usize,
    /// Empty for the keys without a prefix.
    pub prefix: String,
    #[serde(flatten)]
    pub usage: KeyUsage,
}

#[derive(Serialize)]
pub(super) struct GrowthRow {
    pub db: usize,
    pub prefix: String,
    pub before: KeyUsage,
    pub after: KeyUsage,
}

/// The totals of one source.
#[derive(Serialize)]
pub(super) struct Summary {
    pub source: String,
    /// `None` if the source does not state its time.
    pub time: Option<String>,
    pub has_manifest: bool,
    #[serde(flatten)]
    pub usage: KeyUsage,
    /// The keys that had expired by `time`. No other figure includes them.
    pub expired_keys: u64,
}

impl Summary {
    fn new(Inspected { origin, census }: &Inspected<'_>) -> Summary {
        let mut usage = KeyUsage::default();
        for (_, _, of_type) in census.types() {
            usage += of_type;
        }
        Summary {
            source: origin.name.clone(),
            time: origin.time.map(show_time),
            has_manifest: origin.has_manifest,
            usage,
            expired_keys: census.expired_keys(),
        }
    }
}

/// The result of `--compare`.
#[derive(Serialize)]
pub(super) struct Comparison {
    pub older: Summary,
    pub grown_prefixes: Vec<GrowthRow>,
}

impl Comparison {
    fn new(newer: &Inspected<'_>, older: &Inspected<'_>, max_rows: usize) -> Comparison {
        let grown = newer.census.prefixes().growth_since(older.census.prefixes(), max_rows);
        let row = |PrefixGrowth { group, before, after }| GrowthRow {
            db: group.db,
            prefix: escape(&group.prefix),
            before,
            after,
        };
        Comparison { older: Summary::new(older), grown_prefixes: grown.into_iter().map(row).collect() }
    }
}

#[derive(Serialize)]
pub(super) struct Report {
    #[serde(flatten)]
    pub summary: Summary,
    pub databases: Vec<Database>,
    pub largest_keys: Vec<KeyRow>,
    pub prefixes: Vec<PrefixRow>,
    /// The keys that are in no row of `prefixes`.
    pub other_prefixes: KeyUsage,
    #[serde(flatten)]
    pub comparison: Option<Comparison>,
    #[serde(skip)]
    pub loss: Loss,
}

impl Report {
    pub(super) fn new(
        newer: &Inspected<'_>,
        older: Option<&Inspected<'_>>,
        max_rows: usize,
        loss: Loss,
    ) -> Report {
        let mut databases: Vec<Database> = Vec::new();
        for (db, kind, usage) in newer.census.types() {
            let row = TypeRow { kind: kind.name(), usage };
            if let Some(database) = databases.last_mut().filter(|database| database.db == db) {
                database.usage += usage;
                database.types.push(row);
            } else {
                databases.push(Database { db, usage, types: vec![row] });
            }
        }
        let table = newer.census.prefixes().table(max_rows);
        let row =
            |UsageRow { group, usage }| PrefixRow { db: group.db, prefix: escape(&group.prefix), usage };
        Report {
            summary: Summary::new(newer),
            databases,
            largest_keys: newer.census.largest(),
            prefixes: table.rows.into_iter().map(row).collect(),
            other_prefixes: table.other,
            comparison: older.map(|older| Comparison::new(newer, older, max_rows)),
            loss,
        }
    }
}
