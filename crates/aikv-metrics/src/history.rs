//! Time series for the dashboard's charts: one [`Row`] per second, computed from consecutive snapshots.

use super::MetricsSnapshot;
use super::info::{InfoField, InfoValue};
use aikv_db::stats::histogram::Durations;
use serde::ser::{Serialize, SerializeSeq, Serializer};
use std::collections::VecDeque;

/// Number of rows kept: ten minutes.
const ROWS_MAX: usize = 600;
/// Number of rows that [`MetricsHistory::recent_max`] scans: one minute.
const RECENT_ROWS: usize = 60;
/// The error codes that report the state of the server, as opposed to a mistake in the request.
pub(crate) const REFUSAL_CODES: [&str; 7] =
    ["BUSY", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "MISCONF", "NOREPLICAS", "OOM"];
/// How long the dashboard keeps reporting that the server refused a client. This gives an operator time to
/// read about a failure that ended between two snapshots.
const REFUSAL_REPORT_NS: u64 = 5_000_000_000;

/// Defines [`Row`] together with the list of its field names, which the dashboard uses. A row is serialized
/// as an array, so that a response with hundreds of rows contains the names only once.
macro_rules! row {
    ($( $(#[$doc:meta])* $name:ident: $type:ty, )+) => {
        /// The metrics of one second. Counters are rates per second, with fractions: a single event in an
        /// interval of 1.002 seconds must not become 0.
        #[derive(Clone, Copy, Debug, Default)]
        pub(crate) struct Row { $( $(#[$doc])* pub $name: $type, )+ }

        impl Row {
            /// Field names, in the order in which the values are serialized.
            pub(crate) const NAMES: &[&str] = &[$( stringify!($name), )+];
        }

        impl Serialize for Row {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let mut values = serializer.serialize_seq(Some(Row::NAMES.len()))?;
                $( values.serialize_element(&self.$name)?; )+
                values.end()
            }
        }
    };
}

row! {
    /// Unix time in ms.
    timestamp_ms: i64,
    /// Commands per second.
    commands: f64,
    /// Error replies per second, without redirects and BUSYKEY, by which an undo skips an existing key.
    errors: f64,
    /// Refusals per second. A refusal is a rejected connection or an error reply with one of the
    /// [`REFUSAL_CODES`].
    refusals: f64,
    /// MOVED and ASK replies per second.
    redirects: f64,
    /// Median command latency.
    p50_us: f64,
    p99_us: f64,
    p999_us: f64,
    /// Mean wait of the held replies, over the last ten seconds. 0 if there were none.
    durability_wait_us: u64,
    /// True if that wait is most of the latency.
    is_wait_dominant: bool,
    /// Latency of the fsyncs of the AOF or the Raft WAL. 0 if there were none.
    fsync_p99_us: f64,
    /// Age of the fsync that is running. 0 if there is none.
    running_fsync_us: u64,
    /// Latency of Raft commits. 0 if there were none.
    commit_p99_us: f64,
    /// `used_memory` from INFO.
    used_memory_bytes: u64,
    /// The part of the used memory that counts toward `maxmemory`.
    counted_bytes: u64,
    /// Resident set size (RSS).
    rss_bytes: u64,
    cold_keys: u64,
    cold_saved_bytes: u64,
    cold_memory_bytes: u64,
    tier_disk_bytes: u64,
    /// Cold values made hot per second.
    thaws: f64,
    /// Values read from the disk tier per second.
    tier_reads: f64,
    tier_blocking_reads: f64,
    /// Includes the relayed clients, as do `input_bytes` and `output_bytes`.
    clients: u64,
    relayed_clients: u64,
    blocked_clients: u64,
    keys: u64,
    /// Number of keys with a TTL.
    keys_with_ttl: u64,
    /// Keyspace hits per second.
    hits: f64,
    /// Keyspace misses per second.
    misses: f64,
    /// Keys evicted per second.
    evicted_keys: f64,
    /// Keys expired per second.
    expired_keys: f64,
    /// Bytes received from clients per second.
    input_bytes: f64,
    /// Bytes sent to clients per second.
    output_bytes: f64,
    /// CPU time of the process, in percent of one core.
    cpu_percent: f64,
    /// Longest event loop iteration.
    longest_iteration_us: u64,
    /// Longest delay between a key's expire time and its removal.
    expiry_lag_ms: u64,
    /// True if the shard has elected a leader, or a standalone server has changed its role or its primary.
    has_new_primary: bool,
}

/// Cumulative counters of one snapshot. The rates in a [`Row`] are computed from the difference between two
/// consecutive `Totals`.
#[derive(Default)]
struct Totals {
    mono_ns: u64,
    commands: u64,
    errors: u64,
    redirects: u64,
    busy_keys: u64,
    /// The number of replies with each of the [`REFUSAL_CODES`].
    refusals: [u64; REFUSAL_CODES.len()],
    rejected_connections: u64,
    /// The clients that the relay has turned away, each with an error reply.
    relay_refusals: u64,
    hits: u64,
    misses: u64,
    evicted_keys: u64,
    expired_keys: u64,
    input_bytes: u64,
    output_bytes: u64,
    thaws: u64,
    tier_reads: u64,
    tier_blocking_reads: u64,
    cpu_us: u64,
    command_durations: Durations,
    fsync_durations: Durations,
    commit_durations: Durations,
    /// A value that changes at each failover. `None` until a cluster node has seen its first leader.
    primary: Option<String>,
}

/// The way in which the server has refused to serve a client.
#[derive(Clone, Copy)]
pub(crate) enum Refusal {
    /// An error reply with this code.
    Request(&'static str),
    Connection,
    Relay,
}

struct ObservedRefusal {
    refusal: Refusal,
    mono_ns: u64,
}

impl Totals {
    fn refusal_since(&self, before: &Totals) -> Option<Refusal> {
        let index = self.refusals.iter().zip(&before.refusals).position(|(now, then)| now > then);
        let connection =
            (self.rejected_connections > before.rejected_connections).then_some(Refusal::Connection);
        let relay = (self.relay_refusals > before.relay_refusals).then_some(Refusal::Relay);
        index.map(|index| Refusal::Request(REFUSAL_CODES[index])).or(connection).or(relay)
    }
}

/// Per-second metrics of the last ten minutes.
#[derive(Default)]
pub(crate) struct MetricsHistory {
    rows: VecDeque<Row>,
    last: Option<Totals>,
    last_refusal: Option<ObservedRefusal>,
}

impl MetricsHistory {
    /// Appends a row for the interval since the previous snapshot. The first snapshot only sets the baseline.
    pub(crate) fn add(&mut self, snapshot: &MetricsSnapshot) {
        let (mut row, totals) = read_snapshot(snapshot);
        if let Some(before) = &self.last {
            let seconds = totals.mono_ns.saturating_sub(before.mono_ns) as f64 / 1e9;
            // The subtraction saturates because CONFIG RESETSTAT resets the counters.
            let rate = |now: u64, then: u64| now.saturating_sub(then) as f64 / seconds.max(1e-3);
            row.errors = rate(totals.errors, before.errors);
            // Both counters include the connections that the relay has refused at `maxclients`.
            let connections = rate(totals.rejected_connections, before.rejected_connections)
                .max(rate(totals.relay_refusals, before.relay_refusals));
            row.refusals = rate(totals.refusals.iter().sum(), before.refusals.iter().sum()) + connections;
            row.redirects = rate(totals.redirects, before.redirects);
            row.commands = rate(totals.commands, before.commands);
            row.hits = rate(totals.hits, before.hits);
            row.misses = rate(totals.misses, before.misses);
            row.evicted_keys = rate(totals.evicted_keys, before.evicted_keys);
            row.expired_keys = rate(totals.expired_keys, before.expired_keys);
            row.input_bytes = rate(totals.input_bytes, before.input_bytes);
            row.output_bytes = rate(totals.output_bytes, before.output_bytes);
            row.thaws = rate(totals.thaws, before.thaws);
            row.tier_reads = rate(totals.tier_reads, before.tier_reads);
            row.tier_blocking_reads = rate(totals.tier_blocking_reads, before.tier_blocking_reads);
            row.cpu_percent = rate(totals.cpu_us, before.cpu_us) / 1e4;
            let recent = totals.command_durations.counts.since(&before.command_durations.counts);
            let us = |percent| recent.percentile(percent) as f64 / 1000.0;
            row.p50_us = us(50.0);
            row.p99_us = us(99.0);
            row.p999_us = us(99.9);
            let p99_us = |now: &Durations, then: &Durations| {
                now.counts.since(&then.counts).percentile(99.0) as f64 / 1000.0
            };
            row.fsync_p99_us = p99_us(&totals.fsync_durations, &before.fsync_durations);
            row.commit_p99_us = p99_us(&totals.commit_durations, &before.commit_durations);
            row.has_new_primary = before.primary.is_some() && totals.primary != before.primary;
            self.rows.push_back(row);
            if let Some(refusal) = totals.refusal_since(before) {
                self.last_refusal = Some(ObservedRefusal { refusal, mono_ns: totals.mono_ns });
            }
        }
        self.last = Some(totals);
        if self.rows.len() > ROWS_MAX {
            self.rows.pop_front();
        }
    }

    /// Returns the last refusal, if there was one in the last few seconds.
    pub(crate) fn recent_refusal(&self, now_ns: u64) -> Option<Refusal> {
        let last = self.last_refusal.as_ref()?;
        (now_ns < last.mono_ns + REFUSAL_REPORT_NS).then_some(last.refusal)
    }

    /// Returns the maximum of `value` over the last minute.
    pub(crate) fn recent_max(&self, value: impl Fn(&Row) -> f64) -> f64 {
        self.rows.iter().rev().take(RECENT_ROWS).map(value).fold(0.0, f64::max)
    }

    /// Iterates over the rows newer than `since_ms` (Unix time), oldest first.
    pub(crate) fn rows_since(&self, since_ms: i64) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(move |row| row.timestamp_ms > since_ms)
    }
}

/// Extracts the gauges and the cumulative counters from a snapshot.
fn read_snapshot(snapshot: &MetricsSnapshot) -> (Row, Totals) {
    let mut row = Row {
        timestamp_ms: snapshot.timestamp.as_ms(),
        longest_iteration_us: snapshot.longest_iteration_us,
        expiry_lag_ms: snapshot.expiry_lag_ms,
        ..Row::default()
    };
    let raft = snapshot.raft.as_ref();
    let mut totals = Totals {
        mono_ns: snapshot.mono_ns,
        command_durations: snapshot.durations.clone(),
        fsync_durations: raft.map_or(&snapshot.fsync_durations, |raft| &raft.wal_fsyncs).clone(),
        commit_durations: raft.map(|raft| raft.commits.clone()).unwrap_or_default(),
        primary: primary_identity(snapshot),
        ..Totals::default()
    };
    for InfoField { name, value } in snapshot.info.fields() {
        let number = || value.number().expect("the field is a number") as u64;
        match &**name {
            "used_memory" => row.used_memory_bytes = number(),
            // INFO lists this field after `used_memory`.
            "mem_not_counted_for_evict" => row.counted_bytes = row.used_memory_bytes.saturating_sub(number()),
            "used_memory_rss" => row.rss_bytes = number(),
            "current_fsync_usec" => row.running_fsync_us = number(),
            "durability_wait_usec" => row.durability_wait_us = number(),
            "durability_wait_dominates" => row.is_wait_dominant = number() == 1,
            "cold_keys" => row.cold_keys = number(),
            "cold_saved_bytes" => row.cold_saved_bytes = number(),
            "cold_memory_bytes" => row.cold_memory_bytes = number(),
            "tier_disk_bytes" => row.tier_disk_bytes = number(),
            "cold_thaws" => totals.thaws = number(),
            "tier_reads" => totals.tier_reads = number(),
            "tier_blocking_reads" => totals.tier_blocking_reads = number(),
            "connected_clients" => row.clients = number(),
            "relay_connections" => row.relayed_clients = number(),
            "blocked_clients" => row.blocked_clients = number(),
            "total_commands_processed" => totals.commands = number(),
            "total_error_replies" => totals.errors = number(),
            "errorstat_MOVED" | "errorstat_ASK" => totals.redirects += count(value, "count"),
            "errorstat_BUSYKEY" => totals.busy_keys = count(value, "count"),
            "rejected_connections" => totals.rejected_connections = number(),
            "relay_connections_refused" => totals.relay_refusals = number(),
            "keyspace_hits" => totals.hits = number(),
            "keyspace_misses" => totals.misses = number(),
            "evicted_keys" => totals.evicted_keys = number(),
            "expired_keys" => totals.expired_keys = number(),
            "total_net_input_bytes" | "relay_input_bytes" => totals.input_bytes += number(),
            "total_net_output_bytes" | "relay_output_bytes" => totals.output_bytes += number(),
            "used_cpu_sys" | "used_cpu_user" => {
                totals.cpu_us += (value.number().expect("seconds") * 1e6) as u64
            }
            _ => {
                let code = name.strip_prefix("errorstat_");
                if let Some(index) = REFUSAL_CODES.iter().position(|known| Some(*known) == code) {
                    totals.refusals[index] = count(value, "count");
                }
            }
        }
    }
    for database in snapshot.info.section("Keyspace") {
        row.keys += count(&database.value, "keys");
        row.keys_with_ttl += count(&database.value, "expires");
    }
    totals.errors = totals.errors.saturating_sub(totals.redirects + totals.busy_keys) + totals.relay_refusals;
    row.clients += row.relayed_clients;
    (row, totals)
}

fn count(value: &InfoValue, part: &str) -> u64 {
    value.part(part).and_then(InfoValue::number).expect("the part is a number") as u64
}

fn primary_identity(snapshot: &MetricsSnapshot) -> Option<String> {
    let get = |name| snapshot.info.get(name).map(InfoValue::to_string);
    if snapshot.raft.is_some() {
        return get("raft_leader_changes").filter(|count| count != "0");
    }
    Some(["master_host", "master_port"].map(|name| get(name).unwrap_or_default()).join(":"))
}
