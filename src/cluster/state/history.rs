//! A node's history of replaced logs, and the records that give the Raft log its times.

use super::ClusterState;
use crate::cluster::ClusterCtx;
use crate::cluster::private_record::PrivateRecord;
use crate::lifecycle::PauseReason;
use aikv_persistence::history::{History, LiveLog};
use aikv_sys::clock::{MonoMs, UnixMs};

const MARK_INTERVAL_MS: u64 = 1000;

#[derive(Default)]
pub(crate) struct NodeHistory {
    history: History,
    /// The keyspace's count of changes at this node's last mark. Applied writes count too, so a new primary
    /// marks the last writes of its predecessor.
    marked_changes: u64,
    mark_due: MonoMs,
}

impl NodeHistory {
    pub(crate) fn handle(&self) -> History {
        self.history.clone()
    }
}

impl ClusterState {
    /// Passes the options to the history, and appends the time to the log if there are new writes. The cron
    /// runs between execution units.
    pub(crate) fn history_cron(&mut self, ctx: &mut ClusterCtx<'_>) {
        let (now, changes) = (ctx.time.now, ctx.keyspace.changes.dirty());
        self.history.history.configure(ctx.config, Some(LiveLog::Raft(self.dir())), now.unix());
        let is_due = changes != self.history.marked_changes && now.mono() >= self.history.mark_due;
        // The successor in a handover needs a log that has ended.
        if is_due && self.is_primary() && !ctx.lifecycle.is_paused_for(PauseReason::Failover) {
            self.history.marked_changes = changes;
            self.history.mark_due = now.mono().plus_ms(MARK_INTERVAL_MS);
            // The cached time can be older than the writes of this iteration.
            let time = UnixMs::from_ms(ctx.time.clock.wall_ms());
            PrivateRecord::Time(time).append_to(ctx.repl_stream);
            self.apply_time_mark(ctx, time);
        }
    }

    /// Dates the log and a replayed flush, so that a restart forgets neither time.
    pub(crate) fn apply_time_mark(&self, ctx: &mut ClusterCtx<'_>, time: UnixMs) {
        // A replay can precede the first cron.
        self.history.history.configure(ctx.config, Some(LiveLog::Raft(self.dir())), ctx.time.now.unix());
        self.history.history.record_log_time(time);
        ctx.stats.last_flush.record_log_time(Some(time));
    }
}
