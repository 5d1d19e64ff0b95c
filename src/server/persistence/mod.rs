//! Connects the server to [`Persistence`]. Persistence operations run through `Server::with_persistence`,
//! which gives them access to the server state. That function is also the one place that handles their
//! effects: releasing held replies, unblocking or disconnecting clients, and rejecting writes after a disk
//! error.

pub(super) mod durability;
pub(super) mod erasure;
pub(super) mod load;
pub(super) mod progress;
pub(super) mod snapshot;
pub(super) mod startup;
pub(super) mod state;

use super::Server;
use crate::lifecycle::{Pause, PauseReason};
use crate::server::replication::primary::change_repl_id;
use aikv_clients::client::{AdmissionFlags, BlockReason, CloseMode};
use aikv_db::command::error::CmdError;
use aikv_db::propagation::{ReplOffset, ReplStream};
use aikv_persistence::manager::{PersistCtx, PersistEvent, Persistence, RewriteStatus, RoomState};
use aikv_sys::clock::MonoMs;

/// The properties of the replication stream that are compared before and after a persistence operation.
#[derive(Clone, Copy, PartialEq, Eq)]
struct StreamStatus {
    holding: bool,
    has_sinks: bool,
    durable: ReplOffset,
}

/// When a persistence operation runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment {
    /// The keyspace may have a part of a transaction or script, so no rewrite or backup may capture it.
    InsideUnit,
    /// No transaction or script is running.
    BetweenUnits,
}

/// The reply to a `BGREWRITEAOF` that failed to start.
const CANNOT_REWRITE: CmdError = CmdError::new(
    "ERR Can't execute an AOF background rewriting. Please check the server logs for more information.",
);

impl Server {
    /// Runs a persistence operation and handles the events and state changes that it caused.
    pub(super) fn with_persistence<R>(
        &mut self,
        work: impl FnOnce(&mut Persistence, &mut PersistCtx<'_>) -> R,
    ) -> R {
        let is_inside = self.unit.deny_blocking || self.scripting.is_suspended();
        self.with_persistence_at(if is_inside { Moment::InsideUnit } else { Moment::BetweenUnits }, work)
    }

    /// Like [`Server::with_persistence`], for a caller that knows the moment.
    pub(super) fn with_persistence_at<R>(
        &mut self,
        moment: Moment,
        work: impl FnOnce(&mut Persistence, &mut PersistCtx<'_>) -> R,
    ) -> R {
        let before = repl_stream_status(&self.repl_stream);
        if self.unit.depth > 0 {
            // Update the search indexes first. A flush earlier in this execution unit may have dropped an
            // index, and a snapshot must not contain that index.
            self.search.sync(&mut self.keyspace);
        }
        let mut ctx = PersistCtx {
            keyspace: &mut self.keyspace,
            background: &self.background,
            functions: &mut self.scripting.scripts.functions,
            search: &mut self.search,
            repl_stream: &mut self.repl_stream,
            stats: &mut self.stats,
            config: &self.config,
            run_id: &self.env.process.run_id,
            clock: &self.time.clock,
            now: self.time.now,
            loading: self.lifecycle.is_loading(),
            in_execution_unit: moment == Moment::InsideUnit,
            oom_base: self.env.process.oom_base,
        };
        let result = work(&mut self.persistence, &mut ctx);
        self.after_persistence(before);
        result
    }

    /// Handles the queued events and any change in the stream's state since `before`.
    fn after_persistence(&mut self, before: StreamStatus) {
        for event in self.persistence.take_events() {
            self.handle_persist_event(event);
        }
        let after = repl_stream_status(&self.repl_stream);
        if before.has_sinks && !after.has_sinks {
            // The stream has lost its last consumer and no longer records writes. Change its ID, so that no
            // replica can resume with a partial resync and miss those writes.
            change_repl_id(&mut self.repl_stream);
        }
        let rejects_writes = self.persistence.should_reject_writes(&self.config);
        self.keyspace.has_fork_child = self.persistence.has_fork_child();
        if rejects_writes != self.active_checks.contains(AdmissionFlags::DISK)
            || self.keyspace.has_readers() != self.active_checks.contains(AdmissionFlags::READERS)
        {
            self.refresh_derived_state();
        } else if (after.holding, after.has_sinks) != (before.holding, before.has_sinks) {
            self.refresh_change_observers();
        }
        if after.durable != before.durable {
            self.clients.release_held_replies(after.durable);
        }
        self.process_aof_waits();
    }

    #[cold]
    fn handle_persist_event(&mut self, event: PersistEvent) {
        match event {
            // Disconnect the clients with unacknowledged writes. It is unknown whether those writes reached
            // the disk, so neither a success nor an error reply would be correct.
            PersistEvent::AofFailed { durable, written } => {
                for index in self.clients.unacknowledged_writers(durable, written) {
                    self.close_client(index, CloseMode::Now);
                }
            }
            PersistEvent::RewriteStarted { clients, status } => {
                for id in clients {
                    self.unblock_with_reply(
                        id,
                        |blocked| matches!(blocked, BlockReason::AofRewrite),
                        |server, client, _| match status {
                            Some(status) => client.reply.simple(rewrite_status_reply(status)),
                            None => server.reply_error(client, &CANNOT_REWRITE),
                        },
                    );
                }
            }
            PersistEvent::BackgroundJobsDone => self.unblock_lazy_free_clients(),
            PersistEvent::RdbSaved { success } => {
                self.cron.erasure.on_dump_saved(success);
                self.with_primary(|primary| primary.on_bgsave_done(success))
            }
            PersistEvent::RaftSnapshotSaved { success } => {
                self.if_node(|node, ctx| node.on_raft_snapshot_saved(success, ctx.time.now.mono()))
            }
        }
    }

    /// Passes on a new measurement of the volume, and pauses writes during [`RoomState::Claimed`].
    pub(super) fn follow_aof_room(&mut self) {
        if let Some(bytes) = self.resources.take_aof_capacity() {
            self.persistence.set_aof_capacity(bytes);
        }
        let must_pause = self.persistence.room_state() == RoomState::Claimed;
        // A pause changes how expired keys are treated, which must stay the same within a script.
        if must_pause == self.lifecycle.is_paused_for(PauseReason::DiskRoom) || self.scripting.is_suspended()
        {
            return;
        }
        if must_pause {
            self.begin_pause(PauseReason::DiskRoom, Pause { all: false, until: MonoMs::MAX });
        } else {
            self.end_pause(PauseReason::DiskRoom);
        }
    }

    /// Returns true if the disks of the shard, or the volume of the AOF, take no new data.
    pub(super) fn is_out_of_space(&self) -> bool {
        self.cluster.is_out_of_space() || self.persistence.room_state() == RoomState::Full
    }

    /// Saves the RDB file on this thread.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save_rdb(&mut self) -> std::io::Result<()> {
        self.with_persistence(Persistence::save_blocking)
    }

    /// Handles the jobs that the background threads have completed.
    pub fn on_background_jobs_done(&mut self) {
        self.with_persistence(Persistence::handle_completions);
        self.unblock_lazy_free_clients();
    }
}

/// Returns the status reply of `BGREWRITEAOF`.
pub(super) fn rewrite_status_reply(status: RewriteStatus) -> &'static str {
    match status {
        RewriteStatus::Started => "Background append only file rewriting started",
        RewriteStatus::Scheduled => "Background append only file rewriting scheduled",
    }
}

fn repl_stream_status(stream: &ReplStream) -> StreamStatus {
    StreamStatus {
        holding: stream.is_holding_replies(),
        has_sinks: stream.has_sinks(),
        durable: stream.durable_offset(),
    }
}
