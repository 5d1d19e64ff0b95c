//! Formats a [`Status`] for a person.

use super::assess::{Data, Flush, Node, NodeStats, Overrides, Standby, Status, UNKNOWN, Verdict};
use crate::{count, describe_duration};
use aikv_sys::util::memsize::human_bytes;
use jiff::Timestamp;

const HEADINGS: [&str; 11] =
    ["SHARD", "SLOTS", "KEYS", "NODE", "ID", "ROLE", "PRIORITY", "STATE", "LAG", "MEMORY", "DISK FREE"];

pub(super) fn render(status: &Status) -> String {
    let mut paragraphs = vec![headline(status), table(&status.nodes)];
    paragraphs.extend(status.standby.as_ref().map(standby_line));
    paragraphs.extend(status.data.as_ref().map(data_line));
    paragraphs.extend(status.data.as_ref().and_then(|data| data.recent_flush.as_ref()).map(flush_line));
    paragraphs.extend(latency_line(status));
    paragraphs.extend(status.overrides.as_ref().map(overrides_line));
    let errors: Vec<String> = status.nodes.iter().filter_map(|node| node.error.clone()).collect();
    for (title, lines) in [
        ("No direct answer", errors),
        ("Warnings", status.warnings.iter().map(ToString::to_string).collect()),
        ("Problems", status.problems.iter().map(ToString::to_string).collect()),
    ] {
        if !lines.is_empty() {
            paragraphs.push(format!("{title}:\n  {}", lines.join("\n  ")));
        }
    }
    paragraphs.join("\n\n")
}

fn headline(status: &Status) -> String {
    let verdict = match (status.verdict, status.failures_tolerated) {
        (Verdict::Ok, None) => "OK.".to_owned(),
        (Verdict::Ok, Some(0)) => "OK, but the failure of one node can stop it.".to_owned(),
        (Verdict::Ok, Some(nodes)) => {
            format!("OK. It would survive the failure of {}.", count(nodes, "node"))
        }
        (Verdict::Degraded, Some(0)) => {
            "DEGRADED. It serves, but may not survive another failure.".to_owned()
        }
        (Verdict::Degraded, _) => "DEGRADED. See the problems below.".to_owned(),
        (Verdict::Failing, _) => "FAILING. See the problems below.".to_owned(),
    };
    let size = match status.failures_tolerated {
        Some(_) => count(status.nodes.len() as u64, "node"),
        None => "standalone".to_owned(),
    };
    format!("AiKv {}, {size}: {verdict}", status.version)
}

/// Leaves out the empty columns.
fn table(nodes: &[Node]) -> String {
    let is_sharded = nodes.iter().any(|node| node.shard != nodes[0].shard);
    let priorities = || nodes.iter().filter_map(|node| node.priority);
    let has_priorities = priorities().min() != priorities().max();
    let mut rows = vec![HEADINGS.map(str::to_owned)];
    rows.extend(nodes.iter().map(|node| {
        row(node, node.shard.as_deref().filter(|_| is_sharded), node.priority.filter(|_| has_priorities))
    }));
    let mut lines = vec![String::new(); rows.len()];
    for column in (0..HEADINGS.len()).filter(|column| rows[1..].iter().any(|row| !row[*column].is_empty())) {
        let width = rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
        for (line, row) in lines.iter_mut().zip(&rows) {
            *line += &format!("{:width$}  ", row[column]);
        }
    }
    lines.iter().map(|line| line.trim_end()).collect::<Vec<_>>().join("\n")
}

fn row(node: &Node, shard: Option<&str>, priority: Option<u64>) -> [String; HEADINGS.len()] {
    let shorten = |id: Option<&str>| format!("{:.8}", id.unwrap_or_default());
    let number = |number: Option<u64>| number.map(|number| number.to_string()).unwrap_or_default();
    let stats = node.stats.as_ref();
    let state = match stats {
        None => format!("{} (cluster's view)", node.state),
        Some(_) if node.state != "online" => node.state.clone(),
        Some(stats) if stats.is_ready => format!("up {}", describe_duration(stats.uptime_seconds)),
        Some(_) => "not ready".to_owned(),
    };
    [
        shorten(shard),
        number(shard.and(node.slots)),
        number(shard.and(stats).map(|stats| stats.keys)),
        node.address.clone(),
        shorten(node.id.as_deref()),
        node.role.clone().unwrap_or_default(),
        number(priority),
        state,
        number(node.lag_entries),
        stats.map(memory).unwrap_or_default(),
        stats.and_then(|stats| stats.disk_free_bytes).map(human_bytes).unwrap_or_default(),
    ]
}

fn memory(stats: &NodeStats) -> String {
    match stats.maxmemory_bytes {
        0 => human_bytes(stats.used_memory_bytes),
        limit => format!("{} of {}", human_bytes(stats.used_memory_bytes), human_bytes(limit)),
    }
}

fn standby_line(Standby { source, state, copy_age_ms, is_age_unknown }: &Standby) -> String {
    let copy = match copy_age_ms {
        Some(age_ms) => format!("Has the writes up to {} ago", describe_duration(age_ms.div_ceil(1000))),
        None if *is_age_unknown => "The age of its copy is unknown; allow INFO on the source".to_owned(),
        None if state == UNKNOWN => "Only its leader knows the link".to_owned(),
        None => "Has no complete copy".to_owned(),
    };
    format!("Standby of {source}, {state}. {copy}.")
}

fn data_line(data: &Data) -> String {
    let backup = match data.last_backup_age_seconds {
        Some(seconds) => format!("{} ago", describe_duration(seconds)),
        None => "none recorded".to_owned(),
    };
    let undo = match data.oldest_recoverable_time.and_then(|time| Timestamp::from_second(time as i64).ok()) {
        // A log from before the last start can reach further.
        Some(time) => format!("any time since {time}"),
        None => "no times recorded".to_owned(),
    };
    format!("Data: {}. Last backup: {backup}. Undo: {undo}.", count(data.keys, "key"))
}

fn flush_line(Flush { time, db, keys }: &Flush) -> String {
    let command = db.map_or("FLUSHALL".to_owned(), |db| format!("FLUSHDB of database {db}"));
    let time = Timestamp::from_second(*time as i64).unwrap_or_default();
    format!("Recent flush: {command} deleted {} at {time}. See aikv undo --help.", count(*keys, "key"))
}

/// Describes the node with the longest wait, but prefers one whose wait dominates.
fn latency_line(status: &Status) -> Option<String> {
    let nodes = status.nodes.iter().filter_map(|node| Some((&node.address, node.stats.as_ref()?)));
    let (address, stats) = nodes
        .filter(|(_, stats)| stats.durability_wait_us > 0)
        .max_by_key(|(_, stats)| (!stats.durability_wait_options.is_empty(), stats.durability_wait_us))?;
    let cause = match status.failures_tolerated {
        Some(_) => format!("the quorum, on {address}"),
        None => "the disk".to_owned(),
    };
    let wait_ms = stats.durability_wait_us as f64 / 1000.0;
    let mut line = format!("Latency: replies wait {wait_ms:.2} ms on average for {cause}.");
    if !stats.durability_wait_options.is_empty() {
        let options = stats.durability_wait_options.join(" or ");
        line += &format!(
            "\nThis wait is most of the latency. For data that you can afford to lose, see {options}."
        );
    }
    Some(line)
}

fn overrides_line(Overrides { users, options, names }: &Overrides) -> String {
    let more = if users + options > names.len() as u64 { ", ..." } else { "" };
    format!(
        "Commands override the files for {} and {}: {}{more}",
        count(*users, "user"),
        count(*options, "option"),
        names.join(", ")
    )
}
