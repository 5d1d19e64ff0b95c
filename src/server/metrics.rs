//! Collects the [`MetricsSnapshot`] for the HTTP thread, in one cheap step between commands. This file also
//! has the functions that record hot keys, big keys and per-slot statistics.

use super::Server;
use super::commands::cluster;
use super::commands::diagnostics::info;
use super::exec::auth::may_run;
use crate::metrics::dashboard::{ClientRow, ClusterSnapshot, DashboardSnapshot};
use crate::metrics::{CommandMetrics, EXPORTED_OPTIONS, HttpAccess, MetricsSnapshot, RaftDurations};
use aikv_clients::client::{Client, ClientRole};
use aikv_config::Choice;
use aikv_db::command::key_specs::find_keys;
use aikv_db::command::spec::Flags;
use aikv_db::command::spec::access::NOT_KEY;
use aikv_db::command::table::Command;
use aikv_db::resp::{Args, ReplyMark, request_len};
use aikv_db::stats::Stats;
use aikv_db::stats::histogram::Durations;
use aikv_db::stats::hotkeys::CommandUsage;
use aikv_db::stats::latency::LatencySeries;
use aikv_db::stats::slots::SlotUsage;
use aikv_db::stats::slowlog::SlowLogEntry;
use aikv_sys::clock::{MonoMs, UnixMs};
use aikv_sys::util::hash_slot::key_slot;
use std::sync::Arc;

/// Maximum number of slow log entries in a metrics snapshot. The big-key check also uses this limit: it
/// examines at most this many keys of a slow command.
const SLOWLOG_ENTRIES_MAX: usize = 32;

impl Server {
    /// Takes a snapshot of the current metrics. While `dashboard_open` is true, clients are also listed and
    /// commands are sampled for hot keys.
    pub(crate) fn metrics_snapshot(&mut self, dashboard_open: bool) -> MetricsSnapshot {
        let start_ns = self.time.clock.mono_ns();
        self.stats.hot_keys.set_sampling(dashboard_open, MonoMs::from_ms(start_ns / 1_000_000));
        self.slow_threshold_ns = self.compute_slow_threshold_ns();
        let recent = std::mem::take(&mut self.stats.recent);
        let mut durations = Durations::default();
        let mut commands = Vec::new();
        for command in self.table.commands() {
            let stats = self.stats.commands.get(command.id);
            let Some(histogram) = &stats.durations else { continue };
            durations.counts.add(histogram);
            durations.sum_ns += stats.ns;
            let buckets_us = histogram.powers_of_two_us();
            let (calls, total_us) = (stats.calls, stats.ns / 1000);
            commands.push(CommandMetrics { name: command.spec.name, calls, total_us, buckets_us });
        }
        let spike = |(event, series): (&'static str, &LatencySeries)| {
            series.samples.back().map(|last| (event, *last))
        };
        let access = HttpAccess {
            password: self.config.metrics_password.clone(),
            protected: self.config.protected_mode,
            show_keys: self.is_dataset_public() || !self.config.metrics_password.is_empty(),
        };
        let redact = |entry: &SlowLogEntry| {
            let args = entry.args.iter().take(if access.show_keys { usize::MAX } else { 1 });
            let client_addr = if access.show_keys { entry.client_addr.clone() } else { String::new() };
            SlowLogEntry { args: args.cloned().collect(), client_addr, ..entry.clone() }
        };
        let mut info = info::all_sections(self, access.show_keys);
        info.begin_section("Cluster");
        cluster::add_info_fields(self, &mut info);
        let relay = self.cluster.service().relay_status();
        MetricsSnapshot {
            info,
            unready_reason: self.unready_reason().or_else(|| relay.port_failure()),
            warning: relay.recent_dial_failure(MonoMs::from_ms(self.time.clock.boot_time_us() / 1000)),
            capacity_failure: self.capacity_failure(),
            cluster_failure: self.cluster.cluster_failure(&self.config),
            is_primary: self
                .cluster
                .node()
                .map_or(!self.lifecycle.is_replica(), |cluster| cluster.is_primary()),
            skipped_writes: self.repl_stream.skipped_writes(),
            raft: self.cluster.node().map(|cluster| RaftDurations {
                commits: cluster.stats.commits.clone(),
                wal_fsyncs: cluster.stats.wal_fsyncs.clone(),
            }),
            dashboard: self.dashboard_snapshot(dashboard_open, &access),
            timestamp: UnixMs::from_ms(self.time.clock.wall_ms()),
            mono_ns: start_ns,
            commands,
            durations,
            fsync_durations: self.persistence.aof.stats.fsync_durations.clone(),
            held_clients: self.clients.held_count(),
            longest_iteration_us: recent.longest_iteration_us,
            expiry_lag_ms: recent.expiry_lag_ms,
            latency_spikes: self.stats.latency.iter().filter_map(spike).collect(),
            slowlog: self.stats.slowlog.iter().take(SLOWLOG_ENTRIES_MAX).map(redact).collect(),
            slowlog_len: self.stats.slowlog.len(),
            options: self.config.get_all(EXPORTED_OPTIONS),
            collection_ns: self.time.clock.mono_ns() - start_ns,
            access,
        }
    }

    fn dashboard_snapshot(&mut self, dashboard_open: bool, access: &HttpAccess) -> DashboardSnapshot {
        let now = self.time.now.mono();
        let clients = dashboard_open.then(|| {
            let listed = self.clients.sample_notable(now).into_iter();
            listed.map(|client| ClientRow::new(client, now, access)).collect()
        });
        let cluster = self.cluster.node().map(|cluster| ClusterSnapshot {
            my_id: cluster.my_id().clone(),
            topology: Arc::clone(cluster.topology()),
            health: cluster.raft_status.health(),
        });
        DashboardSnapshot { clients, cluster, appendfsync: self.config.appendfsync.name() }
    }

    /// Returns true if a client needs no password to read every key.
    fn is_dataset_public(&self) -> bool {
        let user = self.acl.default_user();
        !self.acl.must_authenticate()
            && user.can_read_all_keys()
            && may_run(&self.table, user, &[b"get", b"key"])
    }

    /// Records a command for hot key tracking. A HOTKEYS session sees all commands; the dashboard sees only
    /// the commands that run in sampled event loop iterations.
    #[cold]
    pub(super) fn record_hot_keys(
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
            if self.stats.hot_keys.count(ns, bytes, self.time.now.mono()) {
                self.record_key_usage(client.db, command, args, ns, bytes);
            }
        }
        if !self.stats.hot_keys.needs_all_commands() {
            // The HOTKEYS session may have just expired.
            self.slow_threshold_ns = self.compute_slow_threshold_ns();
        }
    }

    fn record_key_usage(&mut self, db: usize, command: &Command, args: Args<'_>, ns: u64, bytes: u64) {
        let keys = keys_of(command, args);
        if self.stats.hot_keys.is_sampling() {
            for key in &keys {
                self.memory.big_keys.check_key(&self.keyspace, db, key);
            }
        }
        self.stats.hot_keys.record_keys(&CommandUsage { db, keys: &keys, ns, bytes });
    }

    /// Checks whether the keys of a slow command are big keys.
    pub(super) fn check_slow_command_keys(&mut self, db: usize, command: &Command, args: Args<'_>) {
        if self.config.metrics_port != 0 {
            for key in keys_of(command, args).iter().take(SLOWLOG_ENTRIES_MAX) {
                self.memory.big_keys.check_key(&self.keyspace, db, key);
            }
        }
    }

    /// While a dashboard is open, selects some iterations for sampling. In such an iteration the slow
    /// threshold is 0, so every command reaches `record_call_details`, which records hot keys.
    #[inline]
    pub(super) fn update_hot_key_sampling(&mut self) {
        if self.stats.hot_keys.is_sampling() {
            self.stats.hot_keys.begin_iteration(self.stats.counters.loop_iterations);
            self.slow_threshold_ns = self.compute_slow_threshold_ns();
        }
    }

    /// Continues the background scan for big keys.
    pub(super) fn scan_big_keys(&mut self, deadline_ns: u64) {
        self.enter_unit();
        self.memory.big_keys.scan_slice(&mut self.keyspace, &self.time.clock, deadline_ns);
        self.leave_unit();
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
pub(super) fn record_slot_stats(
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
    if let Some(key) = keys_of(command, args).first() {
        let (bytes_in, bytes_out) = (request_len(args.iter()), client.reply.bytes_since(mark));
        let usage = SlotUsage { ns, bytes_in: bytes_in as u64, bytes_out: bytes_out as u64 };
        stats.slots.record(key_slot(key), usage);
    }
}
