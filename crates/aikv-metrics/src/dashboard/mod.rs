//! The built-in dashboard: a self-contained HTML page and the JSON that it polls from `/data`.

mod clients;
mod cluster;
mod memory;
mod status;

pub use clients::{ClientRow, HostRow, busiest_hosts};
pub use cluster::ClusterSnapshot;
pub use memory::{KeyGroup, KeyUsage, MemoryBreakdown, UsageRow, UsageTable};

use super::MetricsSnapshot;
use super::health::Warning;
use super::history::{MetricsHistory, Row};
use super::info::Info;
use aikv_db::stats::slowlog::SlowLogEntry;
use cluster::ClusterView;
use serde::{Serialize, Serializer};
use std::borrow::Cow;

/// The dashboard page. Its scripts share one scope, and a script uses only the scripts listed before it.
pub(super) const HTML: &str = concat!(
    include_str!("page.html"),
    "<style>\n",
    include_str!("style.css"),
    "</style>\n<script>\n\"use strict\";\n",
    include_str!("format.js"),
    include_str!("plots.js"),
    include_str!("tables.js"),
    include_str!("cluster.js"),
    include_str!("poll.js"),
    "</script>\n</html>\n",
);

/// The part of a [`MetricsSnapshot`] that only the dashboard uses.
#[derive(Default)]
pub struct DashboardSnapshot {
    /// `None` while no dashboard is open.
    pub clients: Option<Vec<ClientRow>>,
    /// Empty unless the connections are near their limit, and the dashboard may show addresses.
    pub hosts: Vec<HostRow>,
    /// `None` on a standalone server.
    pub cluster: Option<ClusterSnapshot>,
    /// `None` until the background scan has completed a pass.
    pub memory: Option<MemoryBreakdown>,
    /// The writes that a kill and a power cut can lose.
    pub durability: String,
    /// True if `value-compression` is on.
    pub is_compressing: bool,
    /// The arguments of `aikv undo` that name this server. `None` unless a log has the last flush.
    pub undo_target: Option<String>,
}

/// The body of `/data`.
#[derive(Serialize)]
struct DashboardData<'a> {
    /// When the snapshot was taken, as Unix time.
    timestamp_ms: i64,
    /// The names of the values in each row.
    columns: &'static [&'static str],
    rows: Vec<&'a Row>,
    show_keys: bool,
    /// The text of the red status badge.
    unhealthy_reason: Option<String>,
    warnings: &'a [Warning],
    cluster: Option<ClusterView<'a>>,
    clients: Option<&'a [ClientRow]>,
    hosts: &'a [HostRow],
    memory: Option<&'a MemoryBreakdown>,
    durability: &'a str,
    is_compressing: bool,
    undo_target: Option<&'a str>,
    slowlog: Vec<SlowCommand<'a>>,
    hostname: String,
    /// The INFO fields, as an object that keeps their order.
    #[serde(serialize_with = "serialize_info")]
    info: &'a Info,
}

/// An entry of the slow log.
#[derive(Serialize)]
struct SlowCommand<'a> {
    id: u64,
    timestamp_s: i64,
    duration_us: u64,
    args: Vec<Cow<'a, str>>,
    client: &'a str,
}

impl<'a> SlowCommand<'a> {
    fn new(entry: &'a SlowLogEntry) -> SlowCommand<'a> {
        SlowCommand {
            id: entry.id,
            timestamp_s: entry.unix_seconds,
            duration_us: entry.value,
            args: entry.args.iter().map(|arg| printable(arg)).collect(),
            client: &entry.client_addr,
        }
    }
}

/// Returns text unchanged, and binary data with escapes such as `\xff`.
fn printable(bytes: &[u8]) -> Cow<'_, str> {
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => Cow::Borrowed(text),
        _ => Cow::Owned(bytes.escape_ascii().to_string()),
    }
}

fn serialize_info<S: Serializer>(info: &Info, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(info.fields().map(|field| (&field.name, field.value.to_string())))
}

/// Renders the body of `/data`: the history rows newer than `since_ms` (Unix time) and the current state.
pub(super) fn render_data(
    snapshot: &MetricsSnapshot,
    history: &MetricsHistory,
    since_ms: i64,
    now_ns: u64,
) -> String {
    let cluster = snapshot.dashboard.cluster.as_ref().map(ClusterView::new);
    let data = DashboardData {
        timestamp_ms: snapshot.timestamp.as_ms(),
        hostname: aikv_sys::process::hostname(),
        columns: Row::NAMES,
        rows: history.rows_since(since_ms).collect(),
        show_keys: snapshot.access.show_keys,
        unhealthy_reason: status::failure(snapshot, cluster.as_ref(), history, now_ns),
        warnings: &snapshot.health.warnings,
        cluster,
        clients: snapshot.dashboard.clients.as_deref(),
        hosts: &snapshot.dashboard.hosts,
        memory: snapshot.dashboard.memory.as_ref(),
        durability: &snapshot.dashboard.durability,
        is_compressing: snapshot.dashboard.is_compressing,
        undo_target: snapshot.dashboard.undo_target.as_deref(),
        slowlog: snapshot.slowlog.iter().map(SlowCommand::new).collect(),
        info: &snapshot.info,
    };
    serde_json::to_string(&data).expect("all map keys are strings")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_arguments_are_escaped_and_text_is_not() {
        assert_eq!(printable(b"a\xff"), r"a\xff");
        assert_eq!(printable(b"\0\0\0@"), r"\x00\x00\x00@");
        assert_eq!(printable("\"Käse\"".as_bytes()), "\"Käse\"");
    }
}
