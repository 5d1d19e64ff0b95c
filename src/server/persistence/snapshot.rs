//! The event loop's part of a snapshot without fork (`snapshot-method thread`). The event loop scans the
//! keyspace in short slices and passes the entries to a writer thread. It pauses writes if that thread, or
//! the thread for large reads, keeps so much memory alive that the process would run out.

use crate::lifecycle::{Lifecycle, Pause, PauseReason};
use crate::rejection::Rejection;
use crate::server::Server;
use crate::server::effects::Effects;
use crate::server::exec::checks::check_pause;
use crate::server::scheduler::{Due, SLICE_NS, Scheduler};
use aikv_clients::client::{AdmissionFlags, Client};
use aikv_config::Config;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::keyspace::Keyspace;
use aikv_db::resp::Args;
use aikv_db::stats::Stats;
use aikv_sys::alloc::ledger::RetainedMemory;
use aikv_sys::clock::{CachedClock, MonoMs};
use aikv_sys::log;
use std::sync::atomic::Ordering::Relaxed;

/// Number of entries between clock reads.
const ENTRIES_PER_STEP: usize = 16;
/// Number of entries scanned per event-loop iteration in a simulation. The number is small, so that many
/// simulated events occur during one scan.
const SIMULATED_ENTRIES: usize = 2;
/// The interval at which the event loop checks the writer while the scan or the clients wait for it.
const POLL_INTERVAL_MS: u64 = 1;
/// A pause can end and begin again with each batch that is written.
const PAUSE_WARNING_INTERVAL_MS: u64 = 60_000;
const COPY_WARNING_INTERVAL_MS: u64 = 3_600_000;

/// Divides the time of the event loop between the scan and the clients.
#[derive(Default)]
pub(crate) struct ScanPacing {
    /// Monotonic time at which the last slice ended.
    last_end_ns: u64,
    last_duration_ns: u64,
    /// The server's total command count at the previous iteration. An unchanged count means an idle server.
    commands: u64,
    pause_logged_at: Option<MonoMs>,
    copy_logged_at: Option<MonoMs>,
}

impl ScanPacing {
    /// Returns false if the clients have not had as much time as the last slice yet. An idle server scans
    /// continuously.
    fn may_scan(&mut self, now_ns: u64, commands: u64) -> bool {
        let is_idle = std::mem::replace(&mut self.commands, commands) == commands;
        is_idle || now_ns.saturating_sub(self.last_end_ns) >= self.last_duration_ns.min(SLICE_NS)
    }
}

/// The parts of the server that the scan and the pause for readers can access.
pub(in crate::server) struct SnapshotScan<'a> {
    keyspace: &'a mut Keyspace,
    pacing: &'a mut ScanPacing,
    scheduler: &'a mut Scheduler,
    lifecycle: &'a mut Lifecycle,
    active_checks: &'a mut AdmissionFlags,
    stats: &'a mut Stats,
    time: &'a mut CachedClock,
    config: &'a Config,
    is_script_suspended: bool,
    /// True if the snapshot has no writer thread.
    is_simulated: bool,
    effects: &'a mut Effects,
}

fn can_scan(keyspace: &Keyspace, config: &Config) -> bool {
    keyspace.can_scan_for_snapshot() && !config.debug.pause_snapshot_scan
}

impl Server {
    /// Runs a step of the scan, and applies its [`Effects`].
    pub(in crate::server) fn with_snapshot_scan<R>(
        &mut self,
        work: impl FnOnce(&mut SnapshotScan<'_>) -> R,
    ) -> R {
        let mut effects = Effects::default();
        let result = work(&mut SnapshotScan {
            keyspace: &mut self.keyspace,
            pacing: &mut self.cron.snapshot_pacing,
            scheduler: &mut self.cron.scheduler,
            lifecycle: &mut self.lifecycle,
            active_checks: &mut self.active_checks,
            stats: &mut self.stats,
            time: &mut self.time,
            config: &self.config,
            is_script_suspended: self.scripting.is_suspended(),
            is_simulated: self.persistence.inline_child,
            effects: &mut effects,
        });
        self.apply_effects(effects);
        result
    }

    /// Returns when [`SnapshotScan::advance`] must run, while the keyspace has readers.
    #[inline(never)]
    pub(in crate::server) fn snapshot_due(&self) -> Due {
        if can_scan(&self.keyspace, &self.config) {
            Due::WithinMs(0)
        } else if self.keyspace.is_scanning() || self.lifecycle.is_paused_for(PauseReason::RetainedMemory) {
            Due::WithinMs(POLL_INTERVAL_MS)
        } else {
            Due::POLLED
        }
    }

    /// Gives the scan its share of the time of sending, which is most of the cost of a large reply.
    #[cold]
    pub(crate) fn scan_between_replies(&mut self) {
        self.time.refresh();
        self.with_snapshot_scan(|scan| scan.scan_between_requests());
    }

    /// Called before a command that cannot be postponed: a replicated one, or one in a transaction or script.
    #[inline(always)]
    pub(in crate::server) fn wait_for_readers(&mut self, command: &Command) {
        if self.active_checks.contains(AdmissionFlags::READERS) && command.has_flag(Flags::WRITE) {
            self.keyspace.wait_before_write();
        }
    }
}

impl SnapshotScan<'_> {
    fn is_paused_for_readers(&self) -> bool {
        self.lifecycle.is_paused_for(PauseReason::RetainedMemory)
    }

    /// Runs a slice of the scan, and starts or ends the pause. Called once per event-loop iteration.
    #[cold]
    pub(crate) fn advance(&mut self, deadline_ns: u64) {
        let now_ns = self.time.clock.mono_ns();
        // A pause changes how expired keys are treated, which must stay the same within a script.
        if !self.is_script_suspended {
            self.keyspace.poll_readers(self.is_paused_for_readers(), now_ns);
            self.update_write_pause();
        }
        self.active_checks.set(AdmissionFlags::READERS, self.keyspace.has_readers());
        self.report_copies();
        if !can_scan(self.keyspace, self.config) {
            return;
        }
        if self.is_simulated {
            self.keyspace.scan_for_snapshot(SIMULATED_ENTRIES);
        } else if self.pacing.may_scan(now_ns, self.stats.counters.commands) {
            self.scan_until(now_ns, deadline_ns);
        }
    }

    fn report_copies(&mut self) {
        let (stats, now) = (self.keyspace.snapshot_stats(), self.time.now.mono());
        let copy_ns = stats.slowest_copy_ns.swap(0, Relaxed);
        self.stats.latency.record("snapshot-copy", self.config, self.time.now, copy_ns / 1_000_000);
        if stats.has_delayed_write.swap(false, Relaxed)
            && self.pacing.copy_logged_at.is_none_or(|at| now.ms_since(at) >= COPY_WARNING_INTERVAL_MS)
        {
            self.pacing.copy_logged_at = Some(now);
            log::warn!(
                "A write during a snapshot delayed all clients, because it had to copy a large value or wait \
                 for it. If clients change large JSON documents, set snapshot-method fork"
            );
        }
    }

    /// The queue holds only a few milliseconds of the writer's work. So a long iteration refills it between
    /// its requests and its replies, for at most as long as these have taken.
    fn scan_between_requests(&mut self) {
        let since_ns = self.pacing.last_end_ns.max(self.scheduler.iteration_start_ns());
        let now_ns = self.time.now.mono_ns;
        if now_ns >= since_ns + SLICE_NS && can_scan(self.keyspace, self.config) && !self.is_simulated {
            self.scan_until(now_ns, now_ns + self.scheduler.background_budget_ns(now_ns - since_ns));
            self.scheduler.record_background(self.pacing.last_duration_ns);
            // The duration of the next command is measured from here.
            self.time.refresh();
        }
    }

    fn scan_until(&mut self, start_ns: u64, deadline_ns: u64) {
        let elapsed_ns = loop {
            self.keyspace.scan_for_snapshot(ENTRIES_PER_STEP);
            let end_ns = self.time.clock.mono_ns();
            if end_ns >= deadline_ns || !self.keyspace.can_scan_for_snapshot() {
                break end_ns.saturating_sub(start_ns);
            }
        };
        self.pacing.last_end_ns = start_ns + elapsed_ns;
        self.pacing.last_duration_ns = elapsed_ns;
        self.stats.latency.record("snapshot-scan", self.config, self.time.now, elapsed_ns / 1_000_000);
    }

    fn update_write_pause(&mut self) {
        if !(self.keyspace.has_readers() && self.keyspace.must_pause_writes()) {
            self.effects.end_pause(self.lifecycle, PauseReason::RetainedMemory);
        } else if !self.is_paused_for_readers() {
            self.pause_for_readers();
        }
    }

    #[cold]
    fn pause_for_readers(&mut self) {
        self.effects.begin_pause(
            self.lifecycle,
            PauseReason::RetainedMemory,
            Pause { all: false, until: MonoMs::MAX },
        );
        self.stats.counters.snapshot_write_pauses += 1;
        let (now, logged_at) = (self.time.now.mono(), &mut self.pacing.pause_logged_at);
        if logged_at.is_none_or(|at| now.ms_since(at) >= PAUSE_WARNING_INTERVAL_MS) {
            *logged_at = Some(now);
            log::warn!(
                "Pausing writes: a snapshot or a large read still needs {} MiB of old data, and the process \
                 is running out of memory. Add memory, lower maxmemory or use a faster disk",
                RetainedMemory::total_bytes() >> 20
            );
        }
    }
}

/// Keeps the scan going, and begins the pause as soon as it is due. One iteration can write a lot.
pub(in crate::server) fn check_readers(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    server.with_snapshot_scan(|scan| scan.scan_between_requests());
    if !server.keyspace.must_pause_writes() || server.scripting.is_suspended() {
        return Ok(());
    }
    server.with_snapshot_scan(|scan| scan.update_write_pause());
    check_pause(server, client, command, args)
}

#[cfg(test)]
mod tests {
    use crate::testing::TestServer;
    use aikv_db::keyspace::snapshot::{SnapshotOptions, SnapshotWriter};

    #[test]
    fn time_of_sending_earns_the_scan_a_slice() {
        let mut server = TestServer::new(Default::default());
        let client = server.connect();
        server.request(client, "SET key value");
        let options =
            SnapshotOptions { writer: SnapshotWriter::Thread, stall_timeout_ms: 1, skipped_barrier: None };
        let snapshot = server.keyspace.start_snapshot(options);
        for (sending_ms, is_scanned) in [(0, false), (1, true)] {
            server.advance_ms(sending_ms);
            server.scan_between_replies();
            assert_eq!(snapshot.queue().is_complete(), is_scanned);
        }
    }
}
