//! Monitoring over HTTP: `/metrics`, health checks and the dashboard. About once per second the main thread
//! produces a [`MetricsSnapshot`]. The HTTP thread renders every response from the latest snapshot. This
//! crate works on bytes; the server's `net::http` owns the sockets.
#![forbid(unsafe_code)]
#![warn(unreachable_pub)]

pub mod dashboard;
pub mod health;
mod history;
pub mod info;
mod info_metrics;
mod prometheus;
mod raft_metrics;
pub mod routes;

use aikv_config::Secret;
use aikv_db::stats::histogram::Durations;
use aikv_db::stats::latency::LatencySample;
use aikv_db::stats::slowlog::SlowLogEntry;
use aikv_sys::clock::UnixMs;

/// A point-in-time copy of the server's statistics, passed from the main thread to the HTTP thread.
pub struct MetricsSnapshot {
    /// All INFO sections, and the fields of CLUSTER INFO.
    pub info: info::Info,
    /// The failures and the warnings.
    pub health: health::Health,
    /// True while a script has exceeded `busy-reply-threshold`.
    pub is_script_busy: bool,
    /// When the server started.
    pub started_at: UnixMs,
    /// True if the server accepts writes as a primary.
    pub is_primary: bool,
    /// `None` on a standalone server.
    pub raft: Option<RaftDurations>,
    /// Who may read the metrics, and whether they show keys.
    pub access: HttpAccess,
    /// The data that only the dashboard shows.
    pub dashboard: dashboard::DashboardSnapshot,
    /// When the snapshot was taken.
    pub timestamp: UnixMs,
    /// When the snapshot was taken, in monotonic nanoseconds.
    pub mono_ns: u64,
    /// Main thread time spent taking the snapshot.
    pub collection_ns: u64,
    /// Latencies of each command that has been called.
    pub commands: Vec<CommandMetrics>,
    /// Latencies of all commands combined.
    pub durations: Durations,
    /// Latencies of AOF fsync calls.
    pub fsync_durations: Durations,
    /// Number of clients whose replies are held until a write is durable.
    pub held_clients: usize,
    /// Longest event loop iteration since the previous snapshot.
    pub longest_iteration_us: u64,
    /// Longest delay between a key's expire time and its removal, among the keys removed since the previous
    /// snapshot.
    pub expiry_lag_ms: u64,
    /// The latest spike of each latency monitor event, by event name.
    pub latency_spikes: Vec<(&'static str, LatencySample)>,
    /// The newest slow log entries, newest first.
    pub slowlog: Vec<SlowLogEntry>,
    /// Total length of the slow log.
    pub slowlog_len: usize,
    /// Names and values of the options in [`EXPORTED_OPTIONS`].
    pub options: Vec<(&'static str, String)>,
}

/// The main thread counts as stalled if the latest snapshot is older than this.
const STALL_THRESHOLD_NS: u64 = 3_000_000_000;
/// The default timeout of redis_exporter.
const EXPORTER_TIMEOUT_NS: u64 = 15_000_000_000;

impl MetricsSnapshot {
    /// Returns a failure message for a health check if the main thread has taken no snapshot for more than
    /// `threshold_ns`.
    fn stall(&self, now_ns: u64, threshold_ns: u64) -> Option<String> {
        let age_ns = now_ns.saturating_sub(self.mono_ns);
        (age_ns > threshold_ns).then(|| format!("the server has been busy for {} s", age_ns / 1_000_000_000))
    }

    /// Returns why this server cannot serve clients at `now_ns`, or `None` if it can. A server without room
    /// for new data stays ready, because clients must reach it to read and delete.
    fn service_failure(&self, now_ns: u64) -> Option<String> {
        self.stall(now_ns, STALL_THRESHOLD_NS).or_else(|| self.health.unready_reason.clone())
    }

    /// Returns why `/health` fails at `now_ns`.
    fn health_failure(&self, now_ns: u64) -> Option<String> {
        self.stall(now_ns, STALL_THRESHOLD_NS).or_else(|| self.health.failure().map(str::to_owned))
    }

    /// Returns true if redis_exporter would get a reply to INFO.
    fn is_up(&self, now_ns: u64) -> bool {
        !self.is_script_busy && self.stall(now_ns, EXPORTER_TIMEOUT_NS).is_none()
    }

    /// Fails unless the server is a primary that serves at least reads and deletions.
    fn primary_failure(&self, now_ns: u64) -> Option<String> {
        self.service_failure(now_ns)
            .or_else(|| self.health.cluster_failure.clone())
            .or_else(|| (!self.is_primary).then(|| "this server is a replica".to_owned()))
    }
}

/// The latencies of a cluster node.
#[derive(Default)]
pub struct RaftDurations {
    /// From the execution of a write to its commit.
    pub commits: Durations,
    /// The fsync calls on the Raft log.
    pub wal_fsyncs: Durations,
}

/// Access control settings of the HTTP port.
#[derive(Clone, Default)]
pub struct HttpAccess {
    /// The value of `metrics-password`. Empty if no password is required.
    pub password: Secret,
    /// True in protected mode, and if clients need a password. Without `password`, only loopback connections
    /// are then served.
    pub protected: bool,
    /// True if the snapshot includes key names and command arguments. It includes them if the HTTP port
    /// requires a password, or if Redis clients can read every key without any credential anyway.
    pub show_keys: bool,
}

/// Call count and latency distribution of one command.
pub struct CommandMetrics {
    /// The full name of the command, such as `config|get`.
    pub name: &'static str,
    /// The number of calls since the statistics were reset.
    pub calls: u64,
    /// Total time of all calls, in microseconds.
    pub total_us: u64,
    /// Cumulative histogram: `(upper bound in µs, calls within that bound)`, with bounds at powers of two.
    pub buckets_us: Vec<(u64, u64)>,
}

/// Options exported to Prometheus as `redis_config_*`.
pub const EXPORTED_OPTIONS: &[&[u8]] =
    &[b"maxclients", b"maxmemory", b"repl-backlog-size", b"io-threads", b"client-output-buffer-limit"];

/// Returns the INFO fields that are exported as metrics without labels.
pub fn exported_fields() -> impl Iterator<Item = &'static str> {
    info_metrics::INFO_METRICS.iter().map(|metric| metric.field)
}
