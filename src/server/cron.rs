//! What the server does by itself: before it sleeps, and at its periods. One table of (period, function).

use super::Server;
use super::life::{Pause, Why};
use crate::persist::Persist;
use crate::session::client::{Blocked, Client, Close};

/// A period in milliseconds, and what is done.
type Job = (u64, fn(&mut Server));

/// Periods and functions. A function runs when its period has passed since its last run.
const JOBS: &[Job] = &[
    (100, Server::sample_rates),
    (100, |server| server.stats.memory.sample()),
    (100, Server::tend_clients),
    (100, |server| server.disk(Persist::check_child)),
    (100, Server::collect_sessions),
    (100, |server| server.disk(Persist::save_if_due)),
    (100, |server| server.disk(Persist::tend_log)),
    (100, Server::limit_tracking_table),
    (100, Server::tend_link),
    (100, Server::tend_replicas),
    (100, Server::invite_again),
    (100, Server::end_postponing),
    (1000, Server::look_for_shard),
    (100, Server::look_for_big_keys),
    (100, Server::pack_tables),
    (1000, |server| server.time.clock.tick()),
    (1000, Server::watch_certificates),
    (10_000, Server::tell_progress),
    (1000, |server| server.host.links.close_unused(server.time.now.mono_ms())),
];

impl Server {
    /// Runs the jobs that are due.
    pub fn run_cron(&mut self) {
        // A snapshot, an eviction or an expiry in the middle of a script would see half of what it does.
        if self.config.debug.pause_cron || self.runner.is_parked() {
            return;
        }
        self.shut_down_if_asked();
        if self.life.is_over {
            return;
        }
        self.defragment_if_due();
        let now_ms = self.time.now.mono_ms();
        self.cron.last_ms.resize(JOBS.len(), 0);
        if self.cron.last_ms.iter().zip(JOBS).all(|(last_ms, (period_ms, _))| now_ms - last_ms < *period_ms) {
            return;
        }
        let begin_ns = self.time.clock.mono_ns();
        self.cron.runs += 1;
        if self.config.watchdog_period > 0 {
            self.apply_watchdog();
        }
        for (i, (period_ms, job)) in JOBS.iter().enumerate() {
            if now_ms - self.cron.last_ms[i] >= *period_ms {
                self.cron.last_ms[i] = now_ms;
                job(self);
            }
        }
        self.stats.counters.cron_us += (self.time.clock.mono_ns() - begin_ns) / 1000;
    }

    /// What has to be done before the loop waits: due keys, ended waits and pauses, making room. True if
    /// there is more of it than belongs in one turn.
    pub fn before_sleep(&mut self) -> bool {
        if self.runner.is_parked() {
            self.step_parked();
            // Scripts that follow each other leave no other time for it.
            self.run_cron();
            // What the groups want has waited for it.
            self.take_orders();
        }
        // The data stay as they are until a parked script goes on.
        let more = !self.runner.is_parked() && self.tend_data();
        self.broadcast_invalidations();
        self.keep_client_memory();
        self.flush_log();
        self.feed_replicas();
        more
    }

    /// What changes data or lets clients do so. True if there is more of it.
    fn tend_data(&mut self) -> bool {
        self.load_on();
        self.time_out_waits();
        self.end_pause_if_due();
        if self.upkeep.room.is_evicting() {
            self.make_room();
        }
        self.expire_keys()
    }

    /// Milliseconds until something has to be done by itself: 0 if at once.
    pub fn sleep_ms(&self) -> u64 {
        let ends = [self.waits.next_deadline_ms(), self.life.paused().map(|pause| pause.until_ms)];
        let until_end = ends.into_iter().flatten().min().map(|at| at.saturating_sub(self.time.now.mono_ms()));
        let until_expiry =
            self.keyspace.next_expiry_ms().map(|at| (at - self.time.now.wall_ms).max(0) as u64);
        let cron_ms = 1000 / u64::from(self.config.hz.max(1));
        let defrag_ms = self.upkeep.defrag.due_ms(self.time.now.mono_ns, self.config.hz).unwrap_or(cron_ms);
        [until_end, until_expiry].into_iter().flatten().fold(cron_ms.min(defrag_ms), u64::min)
    }

    /// Removes keys that are due. True if there are more than one turn's worth.
    fn expire_keys(&mut self) -> bool {
        let next_ms = self.keyspace.next_expiry_ms();
        let Some(lag_ms) = next_ms.and_then(|at| (self.time.now.wall_ms - at).try_into().ok()) else {
            return false;
        };
        self.stats.recent.expiry_lag_ms = self.stats.recent.expiry_lag_ms.max(lag_ms);
        let start_ns = self.time.clock.mono_ns();
        self.enter_unit();
        let more = self.keyspace.expire_due();
        self.leave_unit();
        let took_us = (self.time.clock.mono_ns() - start_ns) / 1000;
        self.keyspace.stats.expire_us += took_us;
        self.note_latency("expire-cycle", took_us / 1000);
        more
    }

    /// Ends pauses whose time is over.
    fn end_pause_if_due(&mut self) {
        let due = self.life.paused().is_some_and(|pause| pause.until_ms <= self.time.now.mono_ms());
        if due && self.life.end_pauses(self.time.now.mono_ms()) {
            self.go_on_after_pause();
        }
    }

    /// Pauses clients.
    pub(super) fn begin_pause(&mut self, why: Why, pause: Pause) {
        self.life.pause(why, pause);
        self.rearm();
    }

    /// Ends a pause.
    pub(super) fn end_pause(&mut self, why: Why) {
        if self.life.unpause(why) {
            self.go_on_after_pause();
        }
    }

    /// Postponed input goes on; what still has to wait is postponed again.
    pub(super) fn go_on_after_pause(&mut self) {
        self.rearm();
        let postponed = |client: &&Client| matches!(client.blocked.as_deref(), Some(Blocked::Postponed));
        let slots: Vec<usize> = self.clients.iter().filter(postponed).map(|client| client.slot).collect();
        for slot in slots {
            if let Some(mut client) = self.clients.take(slot) {
                self.waits.leave(&mut client);
                self.clients.put(client);
            }
        }
    }

    fn sample_rates(&mut self) {
        let (ns, c) = (self.time.now.mono_ns, &self.stats.counters);
        self.stats.rates.commands.sample(ns, c.commands);
        self.stats.rates.input_bytes.sample(ns, c.net_input_bytes);
        self.stats.rates.output_bytes.sample(ns, c.net_output_bytes);
        self.stats.rates.turns.sample(ns, c.loop_turns);
        self.stats.rates.turn_us.sample(ns, c.loop_us);
    }

    /// Looks after some clients.
    fn tend_clients(&mut self) {
        self.clients.tend(&self.tracking, &self.waits);
        self.keep_client_memory();
    }

    /// Closes the largest clients while all together are above `maxmemory-clients`.
    pub(super) fn keep_client_memory(&mut self) {
        if self.clients.rules.memory_max == 0 {
            return;
        }
        for slot in self.clients.over_memory(&self.tracking, &self.waits) {
            self.close_client(slot, Close::Now);
        }
    }
}
