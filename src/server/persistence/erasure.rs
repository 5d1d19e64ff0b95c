//! Removes deleted data from the Raft logs and the disk tier, by `history-max-age` or for `BGREWRITEAOF`. The
//! AOF applies the same age by itself. `ERASURE START` replaces all files, one [`Step`] at a time.

use crate::server::Server;
use crate::server::cron::history;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::wal::{self, Wal};
use aikv_persistence::history::{AgeLimit, LogAge};
use aikv_persistence::manager::{AofState, Persistence};
use aikv_sys::background::WorkerPool;
use aikv_sys::clock::UnixMs;
use aikv_sys::log;
use std::error::Error;
use std::io;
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
    step: Step,
}

/// The progress of `ERASURE START`. The history follows the log, because it receives the replaced files.
#[derive(Default)]
enum Step {
    #[default]
    Idle,
    /// A rewrite that is already running may have captured the deleted data.
    BeforeLog,
    /// Has the number of successful rewrites before the requested one.
    Aof(u64),
    /// Has the commit index at the request.
    RaftLog(u64),
    BeforeDump,
    Dump,
    BeforeHistory,
    History(WorkerPool<io::Result<()>>),
    Tier,
    Done,
    Failed(String),
}

impl Erasure {
    pub(super) fn on_dump_saved(&mut self, success: bool) {
        if matches!(self.step, Step::Dump) {
            let failed = || Step::Failed("The dump was not saved. See the server log".to_owned());
            self.step = if success { Step::BeforeHistory } else { failed() };
        }
    }
}

impl Server {
    /// Starts again if an erasure is running, because that one can miss the latest deletions.
    pub(in crate::server) fn start_erasure(&mut self) {
        self.cron.erasure.step = Step::BeforeLog;
    }

    /// Returns the field `state` of `ERASURE STATUS`.
    pub(in crate::server) fn erasure_state(&self) -> String {
        match &self.cron.erasure.step {
            Step::Idle => "idle",
            Step::BeforeLog | Step::Aof(_) | Step::RaftLog(_) => "running rewriting its log",
            Step::BeforeDump | Step::Dump => "running saving its dump",
            Step::BeforeHistory | Step::History(_) => "running deleting its history",
            Step::Tier => "running compacting its disk tier",
            Step::Done => "done",
            Step::Failed(reason) => return format!("failed {reason}"),
        }
        .to_owned()
    }

    /// Returns the next step, or `None` while the current one lasts.
    fn next_erasure_step(&mut self) -> Result<Option<Step>, Box<dyn Error>> {
        let (aof, node) = (&self.persistence.aof, self.cluster.node());
        let is_rewriting = aof.rewrite.is_running() || aof.rewrite.is_scheduled();
        Ok(Some(match self.cron.erasure.step {
            Step::BeforeLog if let Some(node) = node => {
                let commit_index = node.raft_status.commit_index.load(Relaxed);
                self.erase_raft_logs();
                Step::RaftLog(commit_index)
            }
            Step::BeforeLog if aof.state() == AofState::Off => Step::BeforeDump,
            Step::BeforeLog if !aof.rewrite.is_running() => {
                let count = aof.rewrite.count;
                self.with_persistence(Persistence::request_rewrite).map_err(|error| error.to_string())?;
                Step::Aof(count)
            }
            Step::Aof(count) if aof.rewrite.count > count => Step::BeforeDump,
            Step::Aof(_) if !is_rewriting => {
                return Err("The AOF rewrite has failed. See the server log".into());
            }
            Step::RaftLog(index) if let Some(node) = node.filter(|_| !self.is_erasing_raft_log()) => {
                let starts = Wal::log_starts(node.dir())?;
                let start = node.shard_id().and_then(|shard| starts.get(&shard));
                return Ok(start.is_some_and(|start| start.0 >= index).then_some(Step::BeforeDump));
            }
            Step::BeforeDump if self.persistence.has_child() => return Ok(None),
            // A save would move a foreign dump aside, where that dump can replace an earlier one.
            Step::BeforeDump if self.persistence.rdb.own_files.is_own(&self.config.dbfilename) => {
                self.with_persistence(Persistence::save_in_background)?;
                Step::Dump
            }
            Step::BeforeDump | Step::BeforeHistory => {
                let history = history(&self.cluster, &self.persistence, &self.config, self.time.now.unix());
                let mut worker = WorkerPool::new("aikv-erase", 1, self.background.pool_host());
                worker.submit(move || history.erase());
                Step::History(worker)
            }
            Step::History(ref mut worker) => {
                let Some(()) = worker.try_take().transpose()? else { return Ok(None) };
                self.keyspace.erase_tier_garbage();
                Step::Tier
            }
            Step::Tier if !self.keyspace.is_erasing_tier_garbage() => Step::Done,
            _ => return Ok(None),
        }))
    }

    fn advance_erasure(&mut self) {
        if self.lifecycle.is_loading() || self.scripting.is_suspended() {
            return;
        }
        let next = self.next_erasure_step().unwrap_or_else(|error| Some(Step::Failed(error.to_string())));
        if let Some(step) = next {
            self.cron.erasure.step = step;
            log::info!("Erasure: {}", self.erasure_state());
        }
    }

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
        self.advance_erasure();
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
