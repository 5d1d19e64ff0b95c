//! Removes deleted data from the Raft logs and the disk tier, by `history-max-age` or for `BGREWRITEAOF`. The
//! AOF applies the same age by itself.

use crate::server::Server;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::wal;
use aikv_persistence::history::{AgeLimit, LogAge};
use aikv_sys::clock::UnixMs;
use aikv_sys::log;
use std::sync::atomic::Ordering::Relaxed;

#[derive(Default)]
pub(crate) struct Erasure {
    /// The age of the data member's log.
    log_age: LogAge,
    /// The time of the changes that a restarted node is replaying.
    replayed_at: Option<UnixMs>,
    /// `None` before the first run of the cron.
    swept_at: Option<UnixMs>,
    /// `BGREWRITEAOF` waits for the cron, because a transaction has yet to submit its writes.
    is_requested: bool,
    /// The number of the last [`ClusterRequest::EraseLogs`].
    last_request: u64,
    is_erasing_tier: bool,
}

impl Server {
    /// Does the part of `BGREWRITEAOF` that is not about the AOF.
    pub(in crate::server) fn request_erasure(&mut self) {
        self.cron.erasure.is_requested = true;
    }

    /// Returns true while a node replaces its log, which INFO reports like an AOF rewrite.
    pub(in crate::server) fn is_erasing_raft_log(&self) -> bool {
        let Erasure { is_requested, last_request, .. } = self.cron.erasure;
        let finished = self.cluster.node().map(|node| node.raft_status.finished_erasure.load(Relaxed));
        finished.is_some_and(|finished| is_requested || finished < last_request)
    }

    pub(in crate::server) fn erasure_cron(&mut self) {
        let (now, limit) = (self.time.now.unix(), AgeLimit::of(&self.config, &self.env.process.run_id));
        let erasure = &mut self.cron.erasure;
        let swept_at = erasure.swept_at.unwrap_or_else(|| {
            // Restarts must not postpone the deadline.
            let oldest = self.cluster.node().and_then(|node| wal::oldest_segment_time(node.dir()));
            erasure.replayed_at = oldest;
            oldest.unwrap_or(now)
        });
        let is_requested = std::mem::take(&mut erasure.is_requested);
        let must_sweep = is_requested || limit.is_some_and(|limit| limit.has_passed(swept_at, now));
        erasure.swept_at = Some(if must_sweep { now } else { swept_at.min(now) });
        if must_sweep {
            self.sweep();
        }
        if self.check_raft_log_age(limit) || is_requested {
            self.erase_raft_logs();
        }
        if self.cron.erasure.is_erasing_tier && !self.keyspace.is_erasing_tier_garbage() {
            self.cron.erasure.is_erasing_tier = false;
            log::info!("Erased the deleted values from the disk tier");
        }
    }

    /// Erases what needs no snapshot: the garbage of the tier, and the entries that snapshots already cover.
    fn sweep(&mut self) {
        self.keyspace.erase_tier_garbage();
        self.cron.erasure.is_erasing_tier = self.keyspace.is_erasing_tier_garbage();
        self.if_node(|node, _| node.send(ClusterRequest::SweepLogs));
    }

    /// Returns true if this server is a node whose log must be replaced for its age.
    fn check_raft_log_age(&mut self, limit: Option<AgeLimit>) -> bool {
        let Some(node) = self.cluster.node() else { return false };
        let (erasure, now) = (&mut self.cron.erasure, self.time.now.unix());
        erasure.log_age.record_changes(&self.keyspace, erasure.replayed_at.unwrap_or(now));
        if node.has_applied_log() {
            erasure.replayed_at = None;
        }
        let is_old =
            erasure.replayed_at.is_none() && limit.is_some_and(|at| erasure.log_age.is_over(at, now));
        if is_old {
            log::info!("Replacing the Raft log, whose oldest write has reached history-max-age");
            node.history.handle().record_old_age();
        }
        is_old
    }

    fn erase_raft_logs(&mut self) {
        if !self.cluster.is_enabled() {
            return;
        }
        self.submit_executed_writes();
        let erasure = &mut self.cron.erasure;
        // The Raft thread repeats a snapshot that fails.
        erasure.log_age = LogAge::loaded(&self.keyspace, None);
        erasure.last_request += 1;
        self.cluster.expect_node().send(ClusterRequest::EraseLogs(erasure.last_request));
    }
}
