//! Periodic jobs, like `serverCron` in Redis.

use super::Server;
use super::persistence::erasure::Erasure;
use super::persistence::snapshot::ScanPacing;
use super::process::apply_watchdog;
use super::scheduler::Scheduler;
use crate::cluster::Cluster;
use crate::environment::NetOp;
use crate::lifecycle::{Pause, PauseReason};
use crate::server::settings::unknown_users::UsersDoubt;
use aikv_clients::client::CloseMode;
use aikv_clients::client::waiting::WaitCause;
use aikv_config::Config;
use aikv_persistence::history::History;
use aikv_persistence::manager::Persistence;
use aikv_sys::clock::{MonoMs, UnixMs};

/// A period in milliseconds and the function to run.
type CronJob = (u64, fn(&mut Server));

/// Each job runs once its period has elapsed since its last run.
const JOBS: &[CronJob] = &[
    (100, |server| server.stats.sample_rates(server.time.now, server.keyspace.cold_stats())),
    (100, Server::memory_cron),
    (100, |server| server.if_node(|node, ctx| node.history_cron(ctx))),
    (1000, |server| server.memory.guard.find_container(server.time.now.mono())),
    (1000, |server| server.stats.memory.sample(server.time.now.unix())),
    (1000, Server::measure_resources),
    (1000, |server| server.stats.memory.exempt = server.keyspace.estimate_exempt_bytes()),
    (100, |server| server.resources.collect_disk_space()),
    (100, Server::clients_cron),
    (100, Server::warn_if_exposed),
    (10_000, |server| {
        if std::mem::take(&mut server.env.process.is_http_pending) {
            server.env.request(NetOp::StartHttp);
        }
    }),
    (100, |server| server.with_persistence(Persistence::check_child)),
    (100, |server| server.scripting.reap_debug_sessions()),
    (100, |server| server.with_persistence(Persistence::maybe_start_bgsave)),
    (100, |server| server.with_persistence(Persistence::aof_cron)),
    (100, |server| server.with_persistence(Persistence::lock_cron)),
    (100, Server::erasure_cron),
    (100, Server::report_node_saves),
    (100, Server::promotion_cron),
    (100, |server| server.notifier().limit_tracking_table()),
    (100, Server::expire_local_keys),
    (100, |server| server.with_primary_conn(|conn| conn.primary_link_cron())),
    (100, Server::ask_source_for_offset),
    (100, Server::standby_cron),
    (100, Server::ask_source_about_users),
    (100, Server::failover_cron),
    (100, |server| server.with_primary(|primary| primary.replicas_cron())),
    (100, Server::fit_standby_backlog),
    (100, Server::meet_cron),
    (100, |server| server.with_cluster(Cluster::formation_cron)),
    (100, |server| server.with_cluster(Cluster::cluster_health_cron)),
    (100, Server::reset_cron),
    (100, Server::forget_cron),
    (100, Server::follow_libraries),
    (100, |server| server.with_users(|users| users.update_stored_users())),
    (100, |server| server.user_files.copy.sync_in_background()),
    (100, |server| server.waits().resume_postponed_clients()),
    (100, Server::check_session_pause),
    (100, Server::reader_port_cron),
    (100, Server::release_clients_if_cut_off),
    (100, Server::users_doubt_cron),
    (100, |server| server.if_node(|node, ctx| node.settings_cron(ctx))),
    (100, |server| server.if_node(|node, _| node.replay_cron())),
    (1000, |server| server.if_node(|node, ctx| node.replica_migration_cron(ctx))),
    (1000, |server| server.if_node(|node, ctx| node.stray_keys_cron(ctx.keyspace))),
    (1000, |_| aikv_sys::logging::rate_limit::tick()),
    (1000, Server::record_relay_refusals),
    (1000, Server::service_cron),
    (1000, Server::end_abandoned_import),
    (1000, |server| server.if_node(|node, _| node.repeat_message_counts())),
    (1000, Server::observers_cron),
    (200, |server| server.memory.big_keys.schedule(&server.config, server.time.now.mono_ms())),
    (100, Server::compact_tables),
    (100, Server::sweep_access_clocks),
    (100, Server::cold_values_cron),
    (100, Server::search_cron),
    (1000, |server| server.time.clock.recalibrate()),
    (1000, |server| server.env.maybe_reload_certificates(&server.config, server.time.now)),
    (1000, Server::update_warnings),
    (10_000, super::crash_report::refresh_info),
    (10_000, Server::log_long_operations),
    (1000, |server| server.env.migrate_conns.close_unused(server.time.now.mono())),
];

/// Scheduling state of the periodic jobs.
#[derive(Default)]
pub(crate) struct CronState {
    /// Time of each job's last run, indexed like [`JOBS`].
    last_run: Vec<MonoMs>,
    /// Number of cron runs, for INFO and tests.
    pub runs: u64,
    /// The last result of [`Server::warn_if_exposed`].
    pub(super) is_exposed: bool,
    /// The last result of [`Server::release_clients_if_cut_off`].
    pub(super) is_cut_off: bool,
    /// The last result of [`Server::users_doubt_cron`].
    pub(super) users_doubt: Option<UsersDoubt>,
    /// When `aikv import` was last connected. `None` unless that tool has used the current `import-mode`.
    pub(super) import_seen_at: Option<MonoMs>,
    pub(super) snapshot_pacing: ScanPacing,
    pub(super) erasure: Erasure,
    pub(super) scheduler: Scheduler,
    /// When a cluster node last reported to its Raft thread that it is not stuck.
    pub(super) progress_at: MonoMs,
}

impl Server {
    /// Runs the jobs that are due.
    pub fn run_cron(&mut self) {
        if self.cluster.is_enabled() && !self.scripting.is_suspended() {
            self.cron.progress_at = self.time.now.mono();
            self.report_progress();
        }
        // Run no jobs during a busy script, because a snapshot, eviction or expiry would observe the script's
        // partial writes.
        if self.config.debug.pause_cron || self.scripting.is_suspended() {
            return;
        }
        self.shutdown_cron();
        if self.lifecycle.is_exiting() {
            return;
        }
        let now = self.time.now.mono();
        self.cron.last_run.resize(JOBS.len(), MonoMs::default());
        let is_due = |last_run: MonoMs, period_ms: u64| now.ms_since(last_run) >= period_ms;
        if !self.cron.last_run.iter().zip(JOBS).any(|(last_run, job)| is_due(*last_run, job.0)) {
            return;
        }
        let start_ns = self.time.clock.mono_ns();
        self.cron.runs += 1;
        if self.config.watchdog_period > 0 {
            apply_watchdog(&self.config);
        }
        for (i, (period_ms, job)) in JOBS.iter().enumerate() {
            if is_due(self.cron.last_run[i], *period_ms) {
                self.cron.last_run[i] = now;
                job(self);
            }
        }
        self.stats.counters.cron_us += (self.time.clock.mono_ns() - start_ns) / 1000;
    }

    pub(super) fn report_node_saves(&mut self) {
        if self.cluster.is_enabled() {
            self.persistence.report_node_saves(self.time.now.unix().as_secs());
        }
    }

    pub(super) fn measure_resources(&mut self) {
        let history = history(&self.cluster, &self.persistence, &self.config, self.time.now.unix());
        let (offset, aof_bytes) = (self.repl_stream.end_offset(), self.persistence.aof_bytes_at_rest());
        self.resources.measure(&self.config, history, self.memory.guard.limit(), offset, aof_bytes);
    }

    /// Sets the time after which the Raft thread considers this thread stuck. Work in time slices, such as
    /// loading, is progress. A busy script is not, because no other client is served meanwhile. Also reports
    /// whether this node is stopping.
    pub(super) fn report_progress(&self) {
        if let Some(node) = self.cluster.node() {
            let now = self.time.now.mono();
            let shutdown_ms = self.lifecycle.shutdown_wait_ms(&self.config, now);
            let shutdown_ms = shutdown_ms.filter(|_| self.lifecycle.is_shutting_down());
            node.set_stopping(self.lifecycle.is_shutting_down() || self.lifecycle.is_exiting());
            node.report_progress(&self.config, now.ms_since(self.cron.progress_at), shutdown_ms);
        }
    }

    /// Runs one active expire cycle, in which hashes can take until `deadline_ns`. Returns true if expired
    /// keys remain.
    pub(super) fn active_expire_cycle(&mut self, deadline_ns: u64) -> bool {
        let next_ms = self.keyspace.next_expiry_ms();
        let Some(lag_ms) = next_ms.and_then(|at| (self.time.now.wall_ms - at).try_into().ok()) else {
            return false;
        };
        self.stats.recent.expiry_lag_ms = self.stats.recent.expiry_lag_ms.max(lag_ms);
        let start_ns = self.time.clock.mono_ns();
        self.enter_unit();
        let (keys, fields) = (self.keyspace.stats.expired, self.keyspace.stats.expired_fields);
        let more = self.keyspace.active_expire_cycle(&|| self.time.clock.mono_ns() < deadline_ns);
        self.stats.counters.expired_active += self.keyspace.stats.expired - keys;
        self.stats.counters.expired_fields_active += self.keyspace.stats.expired_fields - fields;
        self.leave_unit();
        let took_us = (self.time.clock.mono_ns() - start_ns) / 1000;
        self.keyspace.stats.expire_us += took_us;
        self.record_latency("expire-cycle", took_us / 1000);
        more
    }

    /// Ends the client pauses that have timed out.
    pub(super) fn end_expired_pauses(&mut self) {
        if self.lifecycle.end_expired_pauses(self.time.now.mono()) {
            self.on_pause_ended();
        }
    }

    pub(super) fn begin_pause(&mut self, reason: PauseReason, pause: Pause) {
        self.lifecycle.pause(reason, pause);
        self.refresh_derived_state();
    }

    pub(super) fn end_pause(&mut self, reason: PauseReason) {
        if self.lifecycle.unpause(reason) {
            self.on_pause_ended();
        }
    }

    /// If another pause is still in effect, the commands that it affects are postponed again.
    pub(super) fn on_pause_ended(&mut self) {
        self.refresh_derived_state();
        self.follow_libraries();
        self.waits().wake(WaitCause::Pause);
        // A handover ends with its pause.
        self.waits().resume_postponed_clients();
    }

    /// Checks some clients for timeouts and resizes their buffers, like `clientsCron` in Redis.
    fn clients_cron(&mut self) {
        self.clients.cron(&self.tracking, &self.blocked);
        self.evict_clients();
    }

    /// Closes the largest clients until the total client memory is within the headroom and
    /// `maxmemory-clients`.
    pub(super) fn evict_clients(&mut self) {
        self.limit_unsent_output();
        if self.clients.limits.memory_max == 0 {
            return;
        }
        for index in self.clients.clients_to_evict(&self.tracking, &self.blocked) {
            self.close_client(index, CloseMode::Now);
        }
    }
}

/// Returns the history of the Raft log or of the AOF.
pub(super) fn history(cluster: &Cluster, persistence: &Persistence, config: &Config, now: UnixMs) -> History {
    match cluster.node() {
        Some(node) => node.history.handle(),
        None => persistence.aof_history(config, now),
    }
}
