//! Undoes a transaction or script that a default limit has stopped after its first write. None of the unit is
//! propagated, and the server returns to the state of its log. See "After a limit" in
//! `docs/design/memory-guard.md`.
//!
//! [`Server::try_undo_unit`] discards the unit while its client is still checked out.
//! [`Server::restore_from_log`] follows as soon as that client is checked in, so no command runs in between.

pub(crate) mod messages;
pub(crate) mod refusals;

use super::Server;
use super::exec::state::CallStart;
use super::persistence::Moment;
use super::persistence::state::LoadRequester;
use crate::cluster::private_record::PrivateRecord;
use aikv_clients::client::multi::MultiQueue;
use aikv_clients::client::{Client, CloseMode, ReplyMode};
use aikv_cluster::ids::Term;
use aikv_config::ClusterVersion;
use aikv_db::budget::Exceeded;
use aikv_db::command::CmdError;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::keyspace::change_log::KeyspaceChange;
use aikv_db::resp::Args;
use aikv_persistence::manager::Persistence;
use aikv_persistence::manager::aof::load::AofSource;
use aikv_persistence::manager::aof::rewrite::AofRewrite;
use aikv_persistence::manager::child::ChildKind;
use aikv_sys::clock::UnixMs;
use aikv_sys::log;
use refusals::{Refusals, UndoDigests, UnitIdentity};

/// A log that has every write before the stopped unit.
enum Log {
    Aof(Vec<AofSource>),
    /// The term in which this node is primary.
    Raft(Term),
}

#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    /// The unit was discarded, but the keyspace still has its writes.
    Due(UndoDigests, Log),
    /// The AOF is loading, or the node is stepping down.
    Restoring(UndoDigests),
}

/// The progress of an undo, and what the server remembers for later ones.
#[derive(Default)]
pub(crate) struct UnitUndo {
    phase: Phase,
    refusals: Refusals,
    /// The last transaction that a limit has stopped. EXEC has freed its queue when the unit ends.
    stopped_transaction: UnitIdentity,
    /// The AOF lacks a write until this many rewrites have succeeded.
    required_rewrites: u64,
}

impl UnitUndo {
    /// Returns true while the keyspace passes through states that no client may observe.
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        !matches!(self.phase, Phase::Idle)
    }

    pub(super) fn has_refusals(&self) -> bool {
        !self.refusals.is_empty()
    }

    /// Returns true for five minutes after an undo on this server, or on the leader of its Raft group.
    pub(super) fn is_recent(&self, now: UnixMs) -> bool {
        self.refusals.has_recent(now)
    }

    /// Records a change that was not propagated, and that a reload would lose. A running rewrite misses it.
    #[cold]
    pub(super) fn record_unlogged_write(&mut self, rewrite: &AofRewrite) {
        self.required_rewrites = rewrite.count + 1 + u64::from(rewrite.is_running());
    }
}

impl Server {
    /// Records the commands of a transaction that a limit has stopped. `db` was selected at its start.
    #[cold]
    pub(super) fn record_stopped_transaction(&mut self, db: usize, queue: &MultiQueue) {
        self.unit_undo.stopped_transaction = UnitIdentity::new(&self.config, db, queue.iter());
    }

    /// Ends a unit that was stopped after a write: discards it, replaces its reply with an error, and closes
    /// the client, whose state the unit may have changed too. Returns false if the writes must remain. The
    /// unit is then still open.
    #[cold]
    pub(super) fn try_undo_unit(
        &mut self,
        client: &mut Client,
        command: &Command,
        args: Option<&Args<'_>>,
        call_start: &CallStart,
    ) -> bool {
        let (Some(interruption), Some(&args), 1) = (self.unit.interruption(), args, self.unit.depth) else {
            return false;
        };
        let log = if interruption.is_configured { None } else { self.flush_log() };
        let Some(log) = log else {
            self.limits().report_partial_unit(client, interruption);
            return false;
        };
        let unit = if command.has_flag(Flags::EXEC) {
            self.unit_undo.stopped_transaction
        } else {
            UnitIdentity::new(&self.config, client.db, std::iter::once((command, args)))
        };
        self.unit_undo.phase = Phase::Due(self.unit_undo.refusals.digests_for_undo(unit, client), log);
        self.discard_unit(client);
        self.unit.client_id = call_start.outer_client_id;
        client.reply.discard_since(call_start.mark);
        if call_start.reply_mode == ReplyMode::On {
            self.reply_error(client, &undone_error(command, interruption.limit));
        }
        client.close_after_reply();
        self.stats.counters.undone_transactions += 1;
        log::warn!(
            "Undoing a transaction or script of client id={} ({}) by reloading the data, because {}, or \
             split the request.",
            client.id,
            client.log_label(),
            interruption.cause()
        );
        true
    }

    /// Writes out all earlier units. Returns `None` if there is no log, or if it lacks a write.
    fn flush_log(&mut self) -> Option<Log> {
        if self.lifecycle.is_replica() || self.is_loading() {
            return None;
        }
        if let Some(node) = self.cluster.node() {
            return node.shard.term().map(Log::Raft);
        }
        if self.persistence.aof.rewrite.count < self.unit_undo.required_rewrites {
            return None;
        }
        self.with_persistence_at(Moment::InsideUnit, Persistence::complete_aof_sources).map(Log::Aof)
    }

    /// Closes the unit without propagating its writes, and takes back its notifications and messages.
    fn discard_unit(&mut self, client: &Client) {
        self.repl_stream.discard_pending(&mut self.keyspace.changes);
        drop(self.keyspace.changes.take());
        (self.unit.notified_changes, self.unit.flushed_all) = (0, false);
        self.unit.pushes_to_hold.clear();
        drop(self.clients.take_pending_pushes(client.index));
        for index in std::mem::take(&mut self.unit.messages).retract(&mut self.clients) {
            self.close_client(index, CloseMode::Now);
        }
        self.leave_unit();
    }

    /// Starts the return to the state of the log, if a unit has just been discarded.
    #[inline]
    pub(super) fn restore_from_log(&mut self) {
        if matches!(self.unit_undo.phase, Phase::Due(..)) {
            self.start_restore();
        }
    }

    #[cold]
    fn start_restore(&mut self) {
        let Phase::Due(digests, log) = std::mem::take(&mut self.unit_undo.phase) else { return };
        self.unit_undo.phase = Phase::Restoring(digests);
        self.refuse_retries(digests);
        self.clients.release_held_replies(self.repl_stream.durable_offset());
        match log {
            Log::Aof(sources) => self.restore_from_aof(sources),
            Log::Raft(term) => self.restore_from_raft_log(digests, term),
        }
    }

    /// The replication stream stays as it is, so the replicas notice nothing.
    fn restore_from_aof(&mut self, sources: Vec<AofSource>) {
        // The tracking table has forgotten the keys whose invalidations were taken back.
        self.notifier().notify_change(&KeyspaceChange::Flush(None));
        // A running snapshot would keep the old dataset in memory beside the new one.
        if self.persistence.child.as_ref().is_some_and(|child| child.kind == ChildKind::Rdb) {
            self.persistence.kill_child(ChildKind::Rdb);
            self.persistence.rdb.scheduled = true;
        }
        self.persistence.kill_child(ChildKind::RdbToReplicas);
        self.enter_unit();
        self.with_persistence(|_, ctx| ctx.clear_dataset());
        self.leave_unit();
        self.wait_for_freed_dataset();
        self.lifecycle.begin_startup_wait(self.time.now.mono().plus_ms(self.config.debug_startup_wait_ms));
        self.start_aof_load(LoadRequester::UnitUndo, sources);
        // A short AOF is loaded before any client sees `LOADING`.
        self.step_load(u64::MAX);
    }

    /// Stops serving at once. The Raft thread keeps the leadership until the earlier writes are committed,
    /// and then makes this node load its snapshot.
    fn restore_from_raft_log(&mut self, digests: UndoDigests, term: Term) {
        if self.cluster.expect_node().is_primary() {
            let shape = (self.cluster.version() >= ClusterVersion::V7).then_some(digests.shape);
            for digest in std::iter::once(digests.requests).chain(shape) {
                let record = PrivateRecord::Undone { digest: digest.0, at: self.time.now.unix() };
                record.append_to(&mut self.repl_stream);
            }
        }
        self.abandon_term(term);
        self.unit_undo.phase = Phase::Idle;
    }

    /// Memory may be exhausted, so the old dataset must be gone before the load begins.
    pub(super) fn wait_for_freed_dataset(&self) {
        if self.background.pending_objects() > 0 {
            self.background.wait_freed();
        }
    }

    /// Resumes normal operation after the AOF has been loaded again.
    pub(super) fn on_aof_restored(&mut self) {
        if let Phase::Restoring(digests) = std::mem::take(&mut self.unit_undo.phase) {
            // A long load must not use up the time of the refusal.
            self.refuse_retries(digests);
        }
        self.serve_blocked_after_load();
    }
}

/// Returns the reply to a transaction or script that `limit` has left without any effect.
pub(super) fn undone_error(command: &Command, limit: Exceeded) -> CmdError {
    if command.has_flag(Flags::EXEC) {
        let reason = limit.message().trim_start_matches("ERR ");
        CmdError::text(format!("EXECABORT Transaction discarded because of: {reason}"))
    } else {
        CmdError::text(format!("{}. The script was undone", limit.message()))
    }
}
