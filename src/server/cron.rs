//! Periodic jobs and the work done before the event loop sleeps, like `serverCron` and `beforeSleep` in
//! Redis.

use super::Server;
use super::lifecycle::{Pause, PauseReason};
use super::persistence::snapshot::ScanPacing;
use aikv_clients::client::{BlockReason, Client, CloseMode};
use aikv_db::client_id::ClientIndex;
use aikv_persistence::persistence::Persistence;
use aikv_sys::clock::MonoMs;

/// A period in milliseconds and the function to run.
type CronJob = (u64, fn(&mut Server));

/// Each job runs once its period has elapsed since its last run.
const JOBS: &[CronJob] = &[
    (100, Server::sample_rates),
    (100, |server| server.stats.memory.sample()),
    (100, Server::clients_cron),
    (100, |server| server.with_persistence(Persistence::check_child)),
    (100, Server::reap_debug_sessions),
    (100, |server| server.with_persistence(Persistence::maybe_start_bgsave)),
    (100, |server| server.with_persistence(Persistence::aof_cron)),
    (100, Server::promotion_cron),
    (100, Server::limit_tracking_table),
    (100, Server::primary_link_cron),
    (100, Server::replicas_cron),
    (100, Server::meet_cron),
    (100, Server::formation_cron),
    (100, Server::cluster_health_cron),
    (100, Server::reset_cron),
    (100, Server::resume_postponed_clients),
    (1000, Server::replica_migration_cron),
    (1000, Server::stray_keys_cron),
    (1000, Server::service_cron),
    (100, Server::big_keys_cron),
    (100, Server::compact_tables),
    (100, Server::search_cron),
    (1000, |server| server.time.clock.recalibrate()),
    (1000, Server::maybe_reload_certificates),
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
    pub(super) snapshot_pacing: ScanPacing,
}

impl Server {
    /// Runs the jobs that are due.
    pub fn run_cron(&mut self) {
        // Run no jobs during a busy script, because a snapshot, eviction or expiry would observe the script's
        // partial writes.
        if self.config.debug.pause_cron || self.scripting.is_suspended() {
            return;
        }
        self.shutdown_cron();
        if self.lifecycle.is_exiting() {
            return;
        }
        self.maybe_defragment();
        let now = self.time.now.mono();
        self.cron.last_run.resize(JOBS.len(), MonoMs::default());
        let is_due = |last_run: MonoMs, period_ms: u64| now.ms_since(last_run) >= period_ms;
        if !self.cron.last_run.iter().zip(JOBS).any(|(last_run, job)| is_due(*last_run, job.0)) {
            return;
        }
        let start_ns = self.time.clock.mono_ns();
        self.cron.runs += 1;
        if self.config.watchdog_period > 0 {
            self.apply_watchdog();
        }
        for (i, (period_ms, job)) in JOBS.iter().enumerate() {
            if is_due(self.cron.last_run[i], *period_ms) {
                self.cron.last_run[i] = now;
                job(self);
            }
        }
        self.stats.counters.cron_us += (self.time.clock.mono_ns() - start_ns) / 1000;
    }

    /// Does the work that precedes each poll: resumes a busy script, expires keys, times out blocked clients,
    /// evicts keys and clients, and flushes propagated commands to the AOF and replicas. Returns true if
    /// expired keys remain for the next iteration.
    pub fn before_sleep(&mut self) -> bool {
        if self.scripting.is_suspended() {
            self.resume_suspended();
            // Run the cron now, because back-to-back busy scripts would otherwise starve it.
            self.run_cron();
            // In a cluster, the tasks that apply the Raft log were deferred while the script ran.
            self.run_apply_tasks();
        }
        // The dataset must not change while a busy script is suspended.
        let more = !self.scripting.is_suspended() && self.dataset_before_sleep();
        self.broadcast_invalidations();
        self.evict_clients();
        self.flush_propagated();
        self.feed_replicas();
        if self.keyspace.has_snapshot_work() {
            self.advance_snapshot();
        }
        more
    }

    /// Runs the part of `before_sleep` that can modify the dataset or let clients do so. Returns true if
    /// expired keys remain.
    fn dataset_before_sleep(&mut self) -> bool {
        self.step_load();
        self.handle_blocked_timeouts();
        self.end_expired_pauses();
        if !self.tasks.is_empty() {
            self.resume_next_task();
        }
        if !self.fan_out.is_idle() {
            self.advance_fan_out();
        }
        if self.has_index_work() {
            self.run_index_slice();
        }
        if self.memory.eviction.is_evicting() {
            self.perform_evictions();
        }
        self.active_expire_cycle()
    }

    /// Returns how long the event loop may sleep before the next timer, in milliseconds.
    pub fn sleep_ms(&self) -> u64 {
        let deadlines = [
            self.blocked.next_deadline(),
            self.lifecycle.current_pause().map(|pause| pause.until),
            self.fan_out.next_deadline(),
        ];
        let until_deadline =
            deadlines.into_iter().flatten().min().map(|at| at.ms_since(self.time.now.mono()));
        let until_expiry =
            self.keyspace.next_expiry_ms().map(|at| (at - self.time.now.wall_ms).max(0) as u64);
        let cron_ms = 1000 / u64::from(self.config.hz.max(1));
        let defrag_ms =
            self.memory.defrag.next_slice_in_ms(self.time.now.mono_ns, self.config.hz).unwrap_or(cron_ms);
        [until_deadline, until_expiry, self.snapshot_sleep_ms()]
            .into_iter()
            .flatten()
            .fold(cron_ms.min(defrag_ms), u64::min)
    }

    /// Runs one active expire cycle. Returns true if expired keys remain.
    fn active_expire_cycle(&mut self) -> bool {
        let next_ms = self.keyspace.next_expiry_ms();
        let Some(lag_ms) = next_ms.and_then(|at| (self.time.now.wall_ms - at).try_into().ok()) else {
            return false;
        };
        self.stats.recent.expiry_lag_ms = self.stats.recent.expiry_lag_ms.max(lag_ms);
        let start_ns = self.time.clock.mono_ns();
        self.enter_unit();
        let more = self.keyspace.active_expire_cycle();
        self.leave_unit();
        let took_us = (self.time.clock.mono_ns() - start_ns) / 1000;
        self.keyspace.stats.expire_us += took_us;
        self.record_latency("expire-cycle", took_us / 1000);
        more
    }

    /// Ends the client pauses that have timed out.
    fn end_expired_pauses(&mut self) {
        let due = self.lifecycle.current_pause().is_some_and(|pause| pause.until <= self.time.now.mono());
        if due && self.lifecycle.end_expired_pauses(self.time.now.mono()) {
            self.unblock_postponed_clients();
        }
    }

    pub(super) fn begin_pause(&mut self, reason: PauseReason, pause: Pause) {
        self.lifecycle.pause(reason, pause);
        self.refresh_derived_state();
    }

    pub(super) fn end_pause(&mut self, reason: PauseReason) {
        if self.lifecycle.unpause(reason) {
            self.unblock_postponed_clients();
        }
    }

    /// Unblocks all postponed clients. If another pause is still in effect, the commands that it affects are
    /// postponed again.
    pub(super) fn unblock_postponed_clients(&mut self) {
        self.refresh_derived_state();
        let postponed = |client: &&Client| {
            matches!(client.blocked.as_deref(), Some(BlockReason::Postponed | BlockReason::Snapshot))
        };
        let indexes: Vec<ClientIndex> =
            self.clients.iter().filter(postponed).map(|client| client.index).collect();
        for index in indexes {
            if let Some(mut client) = self.clients.check_out(index) {
                self.blocked.unblock(&mut client);
                self.clients.check_in(client);
            }
        }
    }

    fn sample_rates(&mut self) {
        let (ns, c) = (self.time.now.mono_ns, &self.stats.counters);
        self.stats.rates.commands.sample(ns, c.commands);
        self.stats.rates.input_bytes.sample(ns, c.net_input_bytes);
        self.stats.rates.output_bytes.sample(ns, c.net_output_bytes);
        self.stats.rates.iterations.sample(ns, c.loop_iterations);
        self.stats.rates.iteration_us.sample(ns, c.loop_us);
    }

    /// Checks some clients for timeouts and resizes their buffers, like `clientsCron` in Redis.
    fn clients_cron(&mut self) {
        self.clients.cron(&self.tracking, &self.blocked);
        self.evict_clients();
    }

    /// Closes the largest clients until the total client memory is within `maxmemory-clients`.
    pub(super) fn evict_clients(&mut self) {
        if self.clients.limits.memory_max == 0 {
            return;
        }
        for index in self.clients.clients_to_evict(&self.tracking, &self.blocked) {
            self.close_client(index, CloseMode::Now);
        }
    }
}
