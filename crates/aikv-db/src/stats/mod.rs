//! Server statistics: counters, rates, the command logs, the latency monitor and hot keys. The commands that
//! report them are in `server::commands`.

pub mod commands;
pub mod errors;
pub mod histogram;
pub mod hotkeys;
pub mod latency;
pub mod memory;
pub mod rates;
pub mod slots;
pub mod slowlog;
pub mod top_k;

pub use commands::CommandStats;
pub use errors::ErrorStats;
pub use hotkeys::HotKeys;
pub use latency::LatencyMonitor;
pub use memory::MemoryStats;
pub use rates::Rates;
pub use slots::SlotStats;
pub use slowlog::SlowLog;

use crate::value::cold::ColdStats;
use aikv_config::Config;
use aikv_sys::clock::{Now, UnixMs};
use aikv_sys::crash::loggable;
use aikv_sys::log;

/// Statistics of one I/O thread: its current number of clients, and its socket operations since startup or
/// CONFIG RESETSTAT.
#[derive(Clone, Copy, Debug, Default)]
pub struct IoThreadStats {
    /// Number of connections that the thread serves.
    pub clients: usize,
    /// Number of reads from sockets.
    pub reads: u64,
    /// Number of writes to sockets.
    pub writes: u64,
}

impl IoThreadStats {
    /// Adds up the statistics of several threads.
    pub fn sum(threads: &[IoThreadStats]) -> IoThreadStats {
        threads.iter().fold(IoThreadStats::default(), |sum, thread| IoThreadStats {
            clients: sum.clients + thread.clients,
            reads: sum.reads + thread.reads,
            writes: sum.writes + thread.writes,
        })
    }
}

/// Server-wide counters since startup or CONFIG RESETSTAT.
#[derive(Clone, Debug, Default)]
pub struct Counters {
    /// Connections accepted.
    pub connections: u64,
    /// Connections rejected by `maxclients` or protected mode.
    pub rejected_connections: u64,
    /// Commands run.
    pub commands: u64,
    /// Bytes read from clients.
    pub net_input_bytes: u64,
    /// Bytes written to clients.
    pub net_output_bytes: u64,
    /// Reads from sockets.
    pub reads: u64,
    /// Writes to sockets.
    pub writes: u64,
    /// Error replies sent.
    pub error_replies: u64,
    /// Errors that should not occur, such as a failed command from the primary.
    pub unexpected_error_replies: u64,
    /// EVAL scripts evicted from the script cache.
    pub evicted_scripts: u64,
    /// Transactions and scripts that a limit has stopped, and whose earlier writes remain.
    pub interrupted_transactions: u64,
    /// Transactions and scripts that a limit has stopped, and that were undone by a reload.
    pub undone_transactions: u64,
    /// Reads whose reply was written while other clients were served.
    pub large_reads: u64,
    /// Large reads whose client disconnected before the reply was complete.
    pub large_reads_canceled: u64,
    /// Times that writes were paused because a snapshot or a large read had used up the memory.
    pub snapshot_write_pauses: u64,
    /// Event-loop iterations.
    pub loop_iterations: u64,
    /// Time spent in iterations, excluding the wait for events.
    pub loop_us: u64,
    /// The part of `loop_us` spent in commands.
    pub loop_command_us: u64,
    /// Time spent in periodic jobs.
    pub cron_us: u64,
    /// Duration of the longest iteration.
    pub loop_us_max: u64,
    /// Largest number of commands run in one iteration.
    pub loop_commands_max: u64,
    /// Failed authentications.
    pub denied_auth: u64,
    /// ACL denials of a command.
    pub denied_command: u64,
    /// ACL denials of a key.
    pub denied_key: u64,
    /// ACL denials of a channel.
    pub denied_channel: u64,
    /// ACL denials of a database.
    pub denied_db: u64,
    /// Client certificates that name no enabled user, although `tls-auth-clients-user` is set.
    pub denied_certificate: u64,
    /// Expired keys that the server deleted before a command accessed them.
    pub expired_active: u64,
    /// Expired hash fields that the server deleted before a command accessed them.
    pub expired_fields_active: u64,
    /// Commands that were added to the slow log.
    pub slow_calls: commands::SlowCalls,
    /// Times that the input of a client was processed, even if it had no complete request.
    pub input_events: u64,
    /// The batches of all clients.
    pub pipelines: commands::PipelineStats,
    /// Event-loop iterations that ran a command.
    pub loop_iterations_with_commands: u64,
    /// The INFO field `total_forks`.
    pub forks: u64,
    /// RESTORE payloads validated while `sanitize-dump-payload` was enabled.
    pub sanitized_payloads: u64,
    /// Duration of the last fork.
    pub latest_fork_us: u64,
}

/// Maximum values since the last metrics snapshot. Taking a snapshot resets these values.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecentPeaks {
    /// Duration of the longest event-loop iteration.
    pub longest_iteration_us: u64,
    /// Longest delay between a key's expire time and its deletion.
    pub expiry_lag_ms: u64,
}

/// A FLUSHALL or FLUSHDB.
pub struct Flush {
    /// `None` during a replay, until the log gives the time.
    pub time: Option<UnixMs>,
    /// `None` for all databases.
    pub db: Option<usize>,
    /// The number of deleted keys.
    pub keys: u64,
}

/// The time of the last flush. A replayed flush gets its time from the log.
#[derive(Default)]
pub struct LastFlush {
    time: Option<UnixMs>,
    awaits_log_time: bool,
    /// The flushes that have deleted more keys than every later one, oldest and so largest first.
    largest: Vec<Flush>,
}

impl LastFlush {
    /// Returns `None` unless a flush has a known time.
    pub fn time(&self) -> Option<UnixMs> {
        self.time
    }

    /// Returns the flush of the last hour that has deleted the most keys, if any has deleted one.
    pub fn largest_recent(&self, now: UnixMs) -> Option<&Flush> {
        const HOUR_MS: i64 = 3_600_000;
        self.largest.iter().find(|flush| flush.time.is_some_and(|time| now.ms_since(time) <= HOUR_MS))
    }

    /// Records a flush that has just run, or was just replayed.
    pub fn record(&mut self, flush: Flush) {
        (self.time, self.awaits_log_time) = (flush.time.or(self.time), flush.time.is_none());
        self.largest.retain(|earlier| earlier.keys > flush.keys);
        self.largest.extend((flush.keys > 0).then_some(flush));
    }

    /// Passes on the time of the writes that were just replayed, or `None` if the log has none for them.
    #[inline]
    pub fn record_log_time(&mut self, time: Option<UnixMs>) {
        if std::mem::take(&mut self.awaits_log_time) {
            self.time = self.time.max(time);
            self.largest.retain_mut(|flush| {
                flush.time = flush.time.or(time);
                flush.time.is_some()
            });
        }
    }
}

/// All statistics of a server.
pub struct Stats {
    /// The totals since startup or CONFIG RESETSTAT.
    pub counters: Counters,
    /// One entry for each I/O thread other than the main thread.
    pub io_workers: Vec<IoThreadStats>,
    /// The maximum values since the last metrics snapshot.
    pub recent: RecentPeaks,
    /// Per command.
    pub commands: CommandStats,
    /// Per error code.
    pub errors: ErrorStats,
    /// The commands that exceeded `slowlog-log-slower-than`.
    pub slowlog: SlowLog,
    /// Commands with large requests.
    pub large_requests: SlowLog,
    /// Commands with large replies.
    pub large_replies: SlowLog,
    /// The last FLUSHALL or FLUSHDB that this process has run or replayed.
    pub last_flush: LastFlush,
    /// The keys that RESTORE has written since the last flush, or else since the start.
    pub keys_restored_since_flush: u64,
    /// Hot-key tracking.
    pub hot_keys: HotKeys,
    /// Usage per hash slot, in cluster mode.
    pub slots: SlotStats,
    /// Latency spikes by event.
    pub latency: LatencyMonitor,
    /// Rates per second.
    pub rates: Rates,
    /// The last sample of the memory usage.
    pub memory: MemoryStats,
}

impl Stats {
    /// Counts an error reply by its code.
    pub fn count_error(&mut self, code: &[u8]) {
        self.counters.error_replies += 1;
        if let Some(codes) = self.errors.count(code) {
            // So many codes come from a script that starts its errors with a key or a value.
            let names: Vec<_> = codes.keys().map(|code| String::from_utf8_lossy(code)).collect();
            log::warn!(
                "Errorstats stopped adding new errors: there are too many codes. Run CONFIG RESETSTAT to \
                 enable it again."
            );
            log::warn!(
                "Current errors code list ({}): {}",
                names.len(),
                loggable(names.join(", ").as_bytes())
            );
        }
    }

    /// Trims the three command logs to their configured lengths.
    pub fn trim_logs(&mut self, config: &Config) {
        self.slowlog.trim(config.slowlog_max_len);
        self.large_requests.trim(config.commandlog_large_request_max_len);
        self.large_replies.trim(config.commandlog_large_reply_max_len);
    }

    /// Creates empty statistics. `commands` is the size of the command table.
    pub fn new(commands: usize) -> Self {
        Stats {
            counters: Counters::default(),
            io_workers: Vec::new(),
            recent: RecentPeaks::default(),
            commands: CommandStats::new(commands),
            errors: ErrorStats::default(),
            slowlog: SlowLog::default(),
            large_requests: SlowLog::default(),
            large_replies: SlowLog::default(),
            last_flush: LastFlush::default(),
            keys_restored_since_flush: 0,
            hot_keys: HotKeys::default(),
            slots: SlotStats::default(),
            latency: LatencyMonitor::default(),
            rates: Rates::default(),
            memory: MemoryStats::default(),
        }
    }

    /// Implements CONFIG RESETSTAT.
    pub fn reset(&mut self) {
        self.counters = Counters::default();
        for worker in &mut self.io_workers {
            *worker = IoThreadStats { clients: worker.clients, ..IoThreadStats::default() };
        }
        self.commands.reset();
        self.errors.reset();
        self.slots = SlotStats::default();
        self.rates = Rates::default();
    }

    /// Samples the counters for the `instantaneous_*` fields of INFO.
    pub fn sample_rates(&mut self, now: Now, cold: &ColdStats) {
        let (ns, c) = (now.mono_ns, &self.counters);
        self.rates.commands.sample(ns, c.commands);
        self.rates.input_bytes.sample(ns, c.net_input_bytes);
        self.rates.output_bytes.sample(ns, c.net_output_bytes);
        self.rates.tier_reads.sample(ns, cold.tier_reads.get() as u64);
        self.rates.iterations.sample(ns, c.loop_iterations);
        self.rates.iteration_us.sample(ns, c.loop_us);
    }
}
