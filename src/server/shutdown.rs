//! Graceful shutdown, requested by SHUTDOWN, SIGTERM or SIGINT: waits for replicas, persists the dataset and
//! requests the process exit.

use super::Server;
use super::ha::sessions::DRAIN_MS;
use crate::environment::NetOp;
use crate::lifecycle::{Pause, PauseReason, PendingShutdown, ShutdownWait};
use aikv_clients::client::{BlockReason, Client};
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_config::ShutdownFlags;
use aikv_db::client_id::ClientId;
use aikv_db::command::error::CmdError;
use aikv_persistence::manager::child::ChildKind;
use aikv_persistence::manager::{AofFailure, AofState, Persistence};
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use aikv_sys::signals::{self, Signal, SignalMode};

pub(super) const SHUTDOWN_FAILED: CmdError = CmdError::new("ERR Errors trying to SHUTDOWN. Check logs.");

/// The result of starting a shutdown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ShutdownResult {
    /// The process exits now.
    Exiting,
    /// The process exits once a [`ShutdownWait`] is over.
    Waiting,
    /// The server keeps running.
    Failed,
}

impl Server {
    /// Records a shutdown signal. The next cron run acts on it.
    pub(crate) fn shutdown_by_signal(&mut self, signal: Signal) {
        log::warn!("Received {} scheduling shutdown...", signal_name(signal));
        let sent_at = MonoMs::from_ms(self.time.now.mono_ms().saturating_sub(signals::shutdown_age_ms()));
        self.lifecycle.start_shutdown_timer(sent_at);
        self.lifecycle.request_shutdown(signal);
        // A suspended script keeps the cron from running, and must not outlast the shutdown timeout.
        self.report_progress();
    }

    /// Starts the shutdown that a signal requested, or continues one that is waiting for replicas.
    pub(super) fn shutdown_cron(&mut self) {
        if self.lifecycle.pending_shutdown().is_some() {
            return self.continue_shutdown();
        }
        let Some(signal) = self.lifecycle.take_shutdown_signal() else { return };
        let flags = match signal {
            Signal::Interrupt => self.config.shutdown_on_sigint,
            _ => self.config.shutdown_on_sigterm,
        };
        if self.begin_shutdown(flags) == ShutdownResult::Failed {
            let name = signal_name(signal);
            log::warn!(
                "{name} received but errors trying to shut down the server, check the logs for more \
                 information"
            );
        }
    }

    /// Shuts down now, or pauses writes and waits for lagging replicas first, like `prepareForShutdown` in
    /// Redis.
    pub(super) fn begin_shutdown(&mut self, flags: ShutdownFlags) -> ShutdownResult {
        if flags.contains(ShutdownFlags::FORCE)
            && self.lifecycle.is_shutdown_waiting_for(ShutdownWait::AofRewrite)
        {
            return self.finish_shutdown(flags);
        }
        if self.lifecycle.pending_shutdown().is_some() {
            return ShutdownResult::Waiting;
        }
        log::warn!("User requested shutdown...");
        if self.must_stay_for_quorum(flags) {
            return ShutdownResult::Failed;
        }
        if self.defer_until_follower_repaired(flags)
            || self.begin_failover(flags)
            || self.begin_catch_up(flags)
        {
            self.report_progress();
            ShutdownResult::Waiting
        } else {
            self.finish_shutdown(flags)
        }
    }

    /// Defers the shutdown until a rewrite has replaced a broken AOF. Returns false if there is no such need,
    /// or if that rewrite has failed. A busy script would keep the rewrite from starting.
    fn defer_until_aof_rewritten(&mut self, flags: ShutdownFlags) -> bool {
        let may_wait = !flags.contains(ShutdownFlags::FORCE) && !self.scripting.scripts.is_busy();
        if !may_wait || !self.config.writes_aof() || !self.persistence.aof.is_broken() {
            return false;
        }
        let wait = ShutdownWait::AofRewrite;
        if !self.lifecycle.is_shutdown_waiting_for(wait) {
            // Each request gets one attempt, whatever happened to the earlier ones.
            self.persistence.aof.rewrite.reset_backoff();
            self.lifecycle.defer_shutdown(PendingShutdown { flags, wait, until: self.time.now.mono() });
            self.begin_pause(PauseReason::Shutdown, Pause { all: false, until: MonoMs::MAX });
            log::warn!("Waiting for the rewrite that repairs the AOF before shutting down.");
        }
        self.persistence.aof.is_being_repaired()
    }

    /// Defers the shutdown until the replicas have all writes. Returns false if there is no such need or no
    /// time to wait.
    fn begin_catch_up(&mut self, flags: ShutdownFlags) -> bool {
        let wait_ms = u64::from(self.config.shutdown_timeout) * 1000;
        let is_lagging = self.replication.lagging_replicas(&self.repl_stream) > 0;
        if wait_ms == 0 || flags.contains(ShutdownFlags::NOW) || !is_lagging {
            return false;
        }
        self.request_replica_acks();
        let until = self.time.now.mono().plus_ms(wait_ms);
        self.lifecycle.defer_shutdown(PendingShutdown { flags, wait: ShutdownWait::CatchUp, until });
        self.begin_pause(PauseReason::Shutdown, Pause { all: false, until: MonoMs::MAX });
        log::info!("Waiting for replicas before shutting down.");
        true
    }

    /// Defers the shutdown of what may be the only node that can apply the log, until a follower has all
    /// writes in its data. The shard would otherwise depend on this node's release and configuration.
    /// Returns false if there is no such need or no time to wait.
    fn defer_until_follower_repaired(&mut self, flags: ShutdownFlags) -> bool {
        let wait_ms = self.lifecycle.shutdown_wait_ms(&self.config, self.time.now.mono()).unwrap_or(0);
        if wait_ms == 0 || flags.contains(ShutdownFlags::NOW) || !self.cluster.has_had_halted_followers() {
            return false;
        }
        let until = self.time.now.mono().plus_ms(wait_ms);
        let wait = ShutdownWait::Applied(self.repl_stream.end_offset());
        self.lifecycle.defer_shutdown(PendingShutdown { flags, wait, until });
        // The pause lasts through the handover, because another write could halt the successor again.
        self.begin_pause(PauseReason::Shutdown, Pause { all: false, until: MonoMs::MAX });
        self.if_node(|node, ctx| node.submit_writes(ctx));
        log::info!("Waiting for a follower to apply all writes before shutting down.");
        true
    }

    /// Defers the shutdown until the connections of the service port, the reader port and any import are
    /// closed. Returns false if there is no such connection or no time to wait.
    fn begin_drain(&mut self, flags: ShutdownFlags) -> bool {
        let now = self.time.now.mono();
        let wait_ms = DRAIN_MS.min(self.lifecycle.shutdown_wait_ms(&self.config, now).unwrap_or(0));
        if wait_ms == 0
            || flags.contains(ShutdownFlags::NOW)
            || !self.cluster.has_clients_to_drain(&self.clients)
        {
            return false;
        }
        let until = now.plus_ms(wait_ms);
        self.lifecycle.defer_shutdown(PendingShutdown { flags, wait: ShutdownWait::Drain, until });
        log::info!("Waiting for quiet moments to close the remaining connections before shutting down.");
        true
    }

    fn begin_failover(&mut self, flags: ShutdownFlags) -> bool {
        flags.contains(ShutdownFlags::FAILOVER) && (self.begin_handover(flags) || self.begin_drain(flags))
    }

    /// Finishes a pending shutdown once its wait is over or `shutdown-timeout` has passed.
    fn continue_shutdown(&mut self) {
        let Some(pending) = self.lifecycle.pending_shutdown() else { return };
        let is_waiting = match pending.wait {
            ShutdownWait::CatchUp => self.replication.lagging_replicas(&self.repl_stream) > 0,
            ShutdownWait::Applied(offset) if self.cluster.lacks_applying_follower() => {
                log::info!("Taking a snapshot for the halted followers before shutting down.");
                self.if_node(|node, _| node.send(ClusterRequest::RepairFollowers));
                let wait = ShutdownWait::Repair(offset);
                return self.lifecycle.defer_shutdown(PendingShutdown { wait, ..pending });
            }
            ShutdownWait::Applied(offset) | ShutdownWait::Repair(offset) => {
                self.cluster.are_followers_behind(offset)
            }
            ShutdownWait::AofRewrite if self.persistence.aof.is_being_repaired() => return,
            ShutdownWait::AofRewrite => false,
            ShutdownWait::Handover => self.continue_handover(),
            ShutdownWait::Drain => self.cluster.has_clients_to_drain(&self.clients),
        };
        if is_waiting && self.time.now.mono() < pending.until {
            return;
        }
        let flags = pending.flags;
        let has_next_wait = match pending.wait {
            ShutdownWait::Applied(_) | ShutdownWait::Repair(_) if is_waiting => {
                log::warn!(
                    "No follower has applied all writes within shutdown-timeout. Start this node again with \
                     the same release and configuration"
                );
                false
            }
            ShutdownWait::Applied(_) | ShutdownWait::Repair(_) => self.begin_failover(flags),
            ShutdownWait::Handover => {
                self.end_handover();
                self.begin_drain(flags)
            }
            // This node may have accepted the leadership just before the shutdown, or won an election since.
            ShutdownWait::Drain if self.cluster.node().is_some_and(|node| node.is_primary()) => {
                self.begin_handover(flags)
            }
            ShutdownWait::Drain | ShutdownWait::CatchUp | ShutdownWait::AofRewrite => false,
        };
        if !has_next_wait && self.finish_shutdown(flags) == ShutdownResult::Failed {
            log::warn!("Errors trying to shut down the server. Check the logs for more information.");
            self.cancel_shutdown();
        }
    }

    /// Cancels a pending shutdown and sends an error to the clients blocked in SHUTDOWN. Returns false if no
    /// shutdown was pending.
    pub(super) fn cancel_shutdown(&mut self) -> bool {
        let wait = self.lifecycle.pending_shutdown().map(|pending| pending.wait);
        if !self.lifecycle.cancel_pending_shutdown() {
            return false;
        }
        if wait == Some(ShutdownWait::Handover) {
            self.abort_handover();
        }
        let is_waiting = |client: &&Client| matches!(client.blocked.as_deref(), Some(BlockReason::Shutdown));
        let waiting: Vec<ClientId> = self.clients.iter().filter(is_waiting).map(|client| client.id).collect();
        for id in waiting {
            let predicate = |reason: &BlockReason| matches!(reason, BlockReason::Shutdown);
            self.unblock_with_reply(id, predicate, |server, client, _| {
                server.reply_error(client, &SHUTDOWN_FAILED)
            });
        }
        self.end_pause(PauseReason::Shutdown);
        true
    }

    /// Persists the dataset as required and requests the process exit, like `finishShutdown` in Redis.
    fn finish_shutdown(&mut self, flags: ShutdownFlags) -> ShutdownResult {
        if !self.is_safe_to_exit(flags) || self.must_stay_for_quorum(flags) {
            return ShutdownResult::Failed;
        }
        signals::set_mode(SignalMode::ShuttingDown);
        // The flush comes first, because it may find the AOF broken, and the child may be repairing that.
        let aof_flushed = self.final_aof_flush();
        if self.defer_until_aof_rewritten(flags) {
            signals::set_mode(SignalMode::Normal);
            return ShutdownResult::Waiting;
        }
        self.replication.log_replica_lag_at_shutdown(&self.repl_stream, self.time.now);
        if self.persistence.child.as_ref().is_some_and(|child| child.kind == ChildKind::Rdb) {
            log::warn!("There is a child saving an .rdb. Killing it!");
        }
        self.persistence.aof.check_for_lost_files();
        if !self.can_abort_rewrite(flags) {
            signals::set_mode(SignalMode::Normal);
            return ShutdownResult::Failed;
        }
        self.persistence.kill_child_now();
        self.scripting.kill_debug_sessions();
        // If the AOF is enabled but incomplete, the next start would load old data or none.
        let aof_incomplete = self.config.writes_aof() && self.persistence.aof.is_incomplete();
        // The next start loads the AOF if it is enabled, and the RDB file otherwise.
        let has_aof = self.config.writes_aof() && self.persistence.aof.state() == AofState::On;
        let has_room =
            !aof_flushed || !self.with_persistence(|persistence, ctx| persistence.should_skip_dump(ctx));
        let wants_save = !flags.contains(ShutdownFlags::NOSAVE)
            && ((self.persistence.has_save_points(&self.config) && has_room) || aof_incomplete);
        // A node that is still waiting to create or join a cluster must not save. It has not loaded the
        // existing RDB file, and a save would overwrite that file. A halted node may hold a part of a write.
        let has_dataset =
            !self.is_loading() && !self.cluster.is_waiting_for_cluster() && !self.cluster.is_halted();
        let should_save = (wants_save || flags.contains(ShutdownFlags::SAVE)) && has_dataset;
        // Archiving an incomplete AOF makes the next start load the RDB file instead. Do not archive the AOF
        // if the shutdown is going to fail, because the server then keeps writing to it.
        let archives_aof =
            aof_incomplete && (!has_aof || aof_flushed || flags.contains(ShutdownFlags::FORCE));
        let saved = !should_save
            || (self.final_rdb_save()
                && (!archives_aof || self.with_persistence(Persistence::archive_incomplete_aof)));
        let relies_on_rdb = !has_aof || (aof_flushed && aof_incomplete);
        let (persisted, action) =
            if relies_on_rdb { (saved, "save the DB") } else { (aof_flushed, "write the AOF") };
        if !persisted && !flags.contains(ShutdownFlags::FORCE) {
            log::error!("Error trying to {action}, can't exit.");
            signals::set_mode(SignalMode::Normal);
            return ShutdownResult::Failed;
        }
        self.with_persistence(|persistence, ctx| persistence.record_clean_stop(ctx, should_save && saved));
        aikv_sys::logging::rate_limit::flush();
        log::warn!("AiKv is now ready to exit, bye bye...");
        // Pause all clients. Otherwise, commands later in this iteration would be acknowledged but not
        // persisted.
        self.begin_pause(PauseReason::Shutdown, Pause { all: true, until: MonoMs::MAX });
        self.lifecycle.begin_exit();
        self.report_progress();
        self.env.request(NetOp::Exit(0));
        ShutdownResult::Exiting
    }

    /// Flushes and fsyncs the AOF. Returns true if the AOF contains every acknowledged write. The result can
    /// be true even after a write error, because no write is acknowledged before it is in the file.
    fn final_aof_flush(&mut self) -> bool {
        if self.persistence.aof.is_open() {
            log::info!("Calling fsync() on the AOF file.");
        }
        let is_complete = self.with_persistence(Persistence::flush_aof_blocking);
        is_complete || matches!(self.persistence.aof.failure(), Some(AofFailure::Write(_)))
    }

    fn final_rdb_save(&mut self) -> bool {
        log::info!("Saving the final RDB snapshot before exiting.");
        let saved = self.with_persistence(Persistence::save_blocking).is_ok();
        if !saved {
            log::error!("Error trying to save the DB.");
        }
        saved
    }

    /// Returns true if the shutdown may kill or skip an AOF rewrite.
    ///
    /// The rewrite is needed if the AOF has no base file yet, or if the AOF lacks writes that clients made
    /// while this server was a replica. The shutdown can usually save an RDB file instead of finishing the
    /// rewrite. That fallback is not used if NOSAVE is set, or if the rewrite that creates the first base
    /// file is already running. In those two cases, a primary exits only with FORCE. NOSAVE must be
    /// respected, because a script may be half done, or the operator may trust the AOF more than the dataset
    /// in memory.
    fn can_abort_rewrite(&self, flags: ShutdownFlags) -> bool {
        let is_first = self.persistence.aof.state() == AofState::WaitRewrite;
        let is_needed = self.config.writes_aof() && self.persistence.aof.is_incomplete();
        let is_rewriting =
            self.persistence.child.as_ref().is_some_and(|child| child.kind == ChildKind::AofRewrite);
        let no_fallback = flags.contains(ShutdownFlags::NOSAVE) || (is_first && is_rewriting);
        if !is_needed || self.lifecycle.is_replica() || !no_fallback {
            if is_rewriting {
                log::warn!("There is a child rewriting the AOF. Killing it!");
            }
            return true;
        }
        let force = flags.contains(ShutdownFlags::FORCE);
        let outcome = if force { "Exit anyway." } else { "can't exit." };
        let problem =
            if is_first { "Writing initial AOF" } else { "The AOF is incomplete until it is rewritten" };
        log::warn!("{problem}, {outcome}");
        force
    }
}

fn signal_name(signal: Signal) -> &'static str {
    match signal {
        Signal::Interrupt => "SIGINT",
        _ => "SIGTERM",
    }
}
