//! The statistics that look at single commands: the slow log and the other command logs, the latency monitor,
//! hot keys, big keys and per-slot statistics. A command below the slow threshold skips them all.

use crate::cluster::Cluster;
use crate::memory::big_keys::BigKeys;
use crate::server::Server;
use aikv_clients::client::{Client, ClientRole};
use aikv_config::Config;
use aikv_db::command::key_specs::find_keys;
use aikv_db::command::redact::{loggable_argument, redact};
use aikv_db::command::spec::Flags;
use aikv_db::command::spec::access::NOT_KEY;
use aikv_db::command::table::Command;
use aikv_db::keyspace::Keyspace;
use aikv_db::resp::{Args, ReplyMark, request_len};
use aikv_db::stats::Stats;
use aikv_db::stats::hotkeys::CommandUsage;
use aikv_db::stats::slots::SlotUsage;
use aikv_db::stats::slowlog::{CpuSample, SlowLogEntry, truncate_args, truncate_name};
use aikv_sys::clock::Now;
use aikv_sys::log;
use aikv_sys::process::thread_cpu_us;
use aikv_sys::util::hash_slot::key_slot;

/// Slow log entries of at least this duration are also written to the server log, and get a CPU time.
const SLOW_LOG_LINE_US: u64 = 10_000;
/// Limits the system calls for the CPU time, whose estimate can be too high by this much.
const CPU_SAMPLE_INTERVAL_NS: u64 = 2_000_000;
const LOGGED_KEY_BYTES: usize = 128;
/// The big-key check examines at most this many keys of a slow command.
const CHECKED_KEYS_MAX: usize = 32;

/// The parts of the server that the statistics of a command can access.
pub(in crate::server) struct CallStats<'a> {
    stats: &'a mut Stats,
    big_keys: &'a mut BigKeys,
    slow_threshold_ns: &'a mut u64,
    keyspace: &'a Keyspace,
    cluster: &'a Cluster,
    config: &'a Config,
    now: Now,
}

impl Server {
    /// Samples the CPU time before the commands of an iteration, unless the last sample is recent.
    pub(in crate::server) fn sample_cpu_time(&mut self) {
        let (sample, mono_ns) = (&mut self.stats.slowlog.cpu_sample, self.time.now.mono_ns);
        if self.config.off_cpu_tracking && mono_ns.saturating_sub(sample.mono_ns) >= CPU_SAMPLE_INTERVAL_NS {
            *sample = CpuSample { mono_ns, cpu_us: thread_cpu_us() };
        }
    }

    #[cold]
    #[inline(never)]
    pub(in crate::server) fn call_stats(&mut self) -> CallStats<'_> {
        CallStats {
            stats: &mut self.stats,
            big_keys: &mut self.memory.big_keys,
            slow_threshold_ns: &mut self.slow_threshold_ns,
            keyspace: &self.keyspace,
            cluster: &self.cluster,
            config: &self.config,
            now: self.time.now,
        }
    }
}

impl CallStats<'_> {
    /// Handles a command that took at least `slow_threshold_ns`. That threshold is 0 while a feature needs
    /// every command, so the command need not be slow. Reports the command to hot-key tracking, the slot
    /// statistics, the latency monitor, the command logs and the server log.
    #[cold]
    pub(super) fn record_call_details(
        &mut self,
        client: &Client,
        command: &Command,
        args: Args<'_>,
        mark: ReplyMark,
        ns: u64,
    ) {
        if self.stats.hot_keys.needs_all_commands() {
            self.record_hot_keys(client, command, args, mark, ns);
        }
        // On a primary, the role `Primary` belongs to a slot import, which is no load of the application.
        if let Some(node) = self.cluster.node()
            && self.config.cluster_slot_stats_enabled.is_tracking()
            && !(node.is_primary() && client.role == ClientRole::Primary)
        {
            record_slot_stats(self.stats, client, command, args, mark, ns);
        }
        let (us, ms) = (ns / 1000, ns / 1_000_000);
        let event = if command.has_flag(Flags::FAST) { "fast-command" } else { "command" };
        self.stats.latency.record(event, self.config, self.now, ms);
        if command.has_flag(Flags::SKIP_SLOWLOG) {
            return;
        }
        self.record_large_command(client, command, args, mark);
        let slower_than = self.config.slowlog_log_slower_than;
        let disabled = slower_than < 0 || self.config.slowlog_max_len == 0;
        if disabled || us < slower_than as u64 {
            return;
        }
        self.check_slow_command_keys(client.db, command, args);
        let mut entry = command_log_entry(self.config, self.now, client, command, args, us);
        if us >= SLOW_LOG_LINE_US {
            entry.cpu_us = self.measure_cpu_us(client, us);
            let mut text = command.spec.name.replace('|', " ").to_ascii_uppercase();
            // The pattern of `KEYS *` names no key.
            let can_show = |arg: &&[u8]| !self.config.hide_user_data_from_log || *arg == b"*";
            if let Some(bytes) = loggable_argument(command.spec, &args).filter(can_show) {
                text += &format!(" {}", bytes[..bytes.len().min(LOGGED_KEY_BYTES)].escape_ascii());
            }
            log::warn!("Slow command: {text} took {ms}ms ({})", client.log_label());
        }
        self.stats.counters.slow_calls.record(us);
        self.stats.commands.record_slow_call(command.id, us);
        self.stats.slowlog.add(entry, self.config.slowlog_max_len);
    }

    /// Estimates the CPU time of the command that has just ended. Returns 0 if it was not measured.
    fn measure_cpu_us(&mut self, client: &Client, duration_us: u64) -> u64 {
        if !self.config.off_cpu_tracking {
            return 0;
        }
        let start = self.stats.slowlog.cpu_sample;
        let end = CpuSample { mono_ns: self.now.mono_ns, cpu_us: thread_cpu_us() };
        // A script is still to be measured from the same sample as the commands that it calls.
        if client.role != ClientRole::Script {
            self.stats.slowlog.cpu_sample = end;
        }
        start.cpu_us_until(end, duration_us)
    }

    /// Adds the command to the large-request or large-reply log (COMMANDLOG) if it exceeds that log's
    /// threshold.
    fn record_large_command(&mut self, client: &Client, command: &Command, args: Args<'_>, mark: ReplyMark) {
        let is_large = |bytes: usize, max: i64| max >= 0 && bytes as u64 > max as u64;
        let (request, reply) = (request_len(args.iter()), client.reply.bytes_since(mark));
        if is_large(request, self.config.commandlog_request_larger_than) {
            let entry = command_log_entry(self.config, self.now, client, command, args, request as u64);
            self.stats.large_requests.add(entry, self.config.commandlog_large_request_max_len);
        }
        if is_large(reply, self.config.commandlog_reply_larger_than) {
            let entry = command_log_entry(self.config, self.now, client, command, args, reply as u64);
            self.stats.large_replies.add(entry, self.config.commandlog_large_reply_max_len);
        }
    }

    /// Records a command for hot key tracking. A HOTKEYS session sees all commands; the dashboard sees only
    /// the commands that run in sampled event loop iterations.
    #[cold]
    fn record_hot_keys(
        &mut self,
        client: &Client,
        command: &Command,
        args: Args<'_>,
        mark: ReplyMark,
        ns: u64,
    ) {
        // Avoid double counting. For a script, count the script but not the commands that it calls. For a
        // transaction, count the queued commands but not EXEC.
        if client.role != ClientRole::Script && !command.has_flag(Flags::EXEC) {
            let bytes: usize = args.iter().map(<[u8]>::len).sum();
            let bytes = (bytes + client.reply.bytes_since(mark)) as u64;
            if self.stats.hot_keys.count(ns, bytes, self.now.mono()) {
                self.record_key_usage(client.db, command, args, ns, bytes);
            }
        }
        if !self.stats.hot_keys.needs_all_commands() {
            // The HOTKEYS session may have just expired.
            *self.slow_threshold_ns = slow_threshold_ns(self.config, self.stats, self.cluster);
        }
    }

    fn record_key_usage(&mut self, db: usize, command: &Command, args: Args<'_>, ns: u64, bytes: u64) {
        let keys = keys_of(command, args);
        if self.stats.hot_keys.is_sampling() {
            for key in &keys {
                self.big_keys.check_key(self.keyspace, db, key);
            }
        }
        self.stats.hot_keys.record_keys(&CommandUsage { db, keys: &keys, ns, bytes });
    }

    /// Checks whether the keys of a slow command are big keys.
    fn check_slow_command_keys(&mut self, db: usize, command: &Command, args: Args<'_>) {
        if self.config.metrics_port != 0 {
            for key in keys_of(command, args).iter().take(CHECKED_KEYS_MAX) {
                self.big_keys.check_key(self.keyspace, db, key);
            }
        }
    }

    /// While a dashboard is open, selects some iterations for sampling. In such an iteration the slow
    /// threshold is 0, so every command reaches `record_call_details`, which records hot keys.
    pub(in crate::server) fn update_hot_key_sampling(&mut self) {
        self.stats.hot_keys.begin_iteration(self.stats.counters.loop_iterations);
        *self.slow_threshold_ns = slow_threshold_ns(self.config, self.stats, self.cluster);
    }
}

/// Returns the slow threshold. Commands that take at least this long are passed to `record_call_details`.
pub(in crate::server) fn slow_threshold_ns(config: &Config, stats: &Stats, cluster: &Cluster) -> u64 {
    // The large-request and large-reply logs, slot statistics and hot-key tracking are also fed by
    // `record_call_details`. These features must see every command, so they need a threshold of 0.
    let needs_all_commands = config.commandlog_request_larger_than >= 0
        || config.commandlog_reply_larger_than >= 0
        || (config.cluster_slot_stats_enabled.is_tracking() && cluster.is_enabled());
    if stats.hot_keys.needs_all_commands() || needs_all_commands {
        return 0;
    }
    let slowlog_ns = match config.slowlog_log_slower_than {
        us @ 0.. => (us as u64).saturating_mul(1000),
        _ => u64::MAX,
    };
    let latency_ns = match config.latency_monitor_threshold {
        0 => u64::MAX,
        ms => ms.saturating_mul(1_000_000),
    };
    slowlog_ns.min(latency_ns)
}

/// Builds a command log entry. `value` is a duration in µs or a size in bytes.
fn command_log_entry(
    config: &Config,
    now: Now,
    client: &Client,
    command: &Command,
    args: Args<'_>,
    value: u64,
) -> SlowLogEntry {
    SlowLogEntry {
        id: 0,
        unix_seconds: now.wall_ms / 1000,
        value,
        cpu_us: 0,
        args: truncate_args(redact(command, args).into_iter(), config),
        flags: command.spec.flags,
        argc: args.len(),
        client_addr: client.conn.addr.clone(),
        client_name: truncate_name(&client.info.name),
    }
}

/// Returns the key arguments of a command, without shard channels.
fn keys_of<'a>(command: &Command, args: Args<'a>) -> Vec<&'a [u8]> {
    let mut found = Vec::new();
    let is_valid = find_keys(command.spec, &args, &mut found);
    let keys = found.iter().filter(|(_, access)| is_valid && access & NOT_KEY == 0);
    keys.map(|(index, _)| args.get(*index)).collect()
}

/// Records a command for CLUSTER SLOT-STATS. A script counts as one command, and the commands of a
/// transaction count individually.
fn record_slot_stats(
    stats: &mut Stats,
    client: &Client,
    command: &Command,
    args: Args<'_>,
    mark: ReplyMark,
    ns: u64,
) {
    if client.role == ClientRole::Script || command.has_flag(Flags::EXEC) {
        return;
    }
    // A shard channel belongs to a slot like a key.
    let mut keys = Vec::new();
    if find_keys(command.spec, &args, &mut keys)
        && let Some((index, _)) = keys.first()
    {
        let bytes_in = request_len(args.iter());
        // Replies to a primary are discarded.
        let bytes_out = if client.role == ClientRole::Primary { 0 } else { client.reply.bytes_since(mark) };
        let usage = SlotUsage { ns, bytes_in: bytes_in as u64, bytes_out: bytes_out as u64 };
        stats.slots.record(key_slot(args.get(*index)), usage);
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::TestServer;
    use aikv_config::Config;

    #[test]
    fn statistics_count_pipelines_and_slow_calls() {
        let mut server = TestServer::new(Config { slowlog_log_slower_than: 0, ..Config::default() });
        let index = server.connect();
        server.request(index, "PING\r\nPING\r\nPING");
        let text = server.request(index, "INFO stats commandstats\r\nCLIENT INFO");
        for part in ["avg_pipeline_length:3.00", "-len-sum=3 avg-pipeline-len-cnt=1", ",slowlog_count=3,"] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn cpu_time_of_a_command_is_bounded_by_its_duration_and_needs_an_earlier_sample() {
        let start = super::CpuSample { mono_ns: 1_000_000, cpu_us: 500 };
        let end = |cpu_us| super::CpuSample { mono_ns: 31_000_000, cpu_us };
        assert_eq!(start.cpu_us_until(end(4_500), 20_000), 4_000);
        assert_eq!(start.cpu_us_until(end(30_500), 20_000), 20_000);
        assert_eq!(start.cpu_us_until(end(500), 20_000), 1);
        assert_eq!(start.cpu_us_until(end(30_500), 40_000), 0);
    }

    #[test]
    fn slow_log_truncates_long_client_name() {
        let mut server = TestServer::new(Config { slowlog_log_slower_than: 0, ..Config::default() });
        let index = server.connect();
        server.send(index, &format!("CLIENT SETNAME {}\r\nSET k v", "n".repeat(5000)));
        let entry = server.stats.slowlog.iter().next().unwrap();
        assert_eq!((entry.args[0].as_slice(), entry.client_name.len() < 200), (&b"SET"[..], true));
    }
}
