//! The primary's side of a full resync: starts the RDB child and sends its output to the waiting replicas,
//! either from the RDB file or through the diskless pipe.

use super::Primary;
use super::new_repl_id;
use crate::environment::NetOp;
use aikv_clients::client::CloseMode;
use aikv_db::client_id::ClientId;
use aikv_persistence::manager::child::ChildKind;
use aikv_persistence::manager::{PersistCtx, Persistence};
use aikv_persistence::rdb::RdbContent;
use aikv_persistence::replication::rdb_pipe::{PipeRead, RdbPipe};
use aikv_persistence::replication::replicas::{RdbTarget, Replica, ReplicaState, SyncFilter};
use aikv_sys::log;
use std::fs::File;
use std::io;

/// Maximum number of reads from the diskless pipe per refill of the output buffers.
const MAX_PIPE_READS_PER_REFILL: usize = 4;

/// How a diskless transfer ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PipeOutcome {
    /// The entire RDB was read from the pipe.
    Complete,
    Aborted,
}

/// When the replication stream starts for a replica that has been sent its RDB.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamStart {
    Now,
    /// After the replica's first `REPLCONF ACK`. That ACK shows that the replica has seen the EOF mark, which
    /// ends a diskless RDB.
    AfterFirstAck,
}

/// A snapshot that some waiting replicas share.
pub(super) struct FullResync {
    replicas: Vec<ClientId>,
    filter: SyncFilter,
    target: RdbTarget,
    /// The replicas are standbys of this cluster, and the snapshot has its users.
    pub has_users: bool,
}

impl FullResync {
    /// Starts the RDB child. Returns its pipe if the transfer is diskless.
    pub(super) fn start_snapshot(
        &self,
        persistence: &mut Persistence,
        ctx: &mut PersistCtx<'_>,
        user_fields: Vec<(&'static str, String)>,
    ) -> io::Result<Option<RdbPipe>> {
        let to = if self.target == RdbTarget::File { "disk" } else { "replicas sockets" };
        log::info!("Starting BGSAVE for SYNC with target: {to}");
        ctx.repl_stream.mark_shared();
        if self.target == RdbTarget::File {
            return persistence.save_in_background(ctx).map(|()| None);
        }
        let eof_mark = new_repl_id();
        let content = RdbContent { keys: self.filter.keys, functions: self.filter.functions };
        let pipe = persistence.start_diskless_transfer(ctx, content, user_fields, &eof_mark)?;
        Ok(Some(RdbPipe::new(pipe, eof_mark)))
    }
}

impl Primary<'_> {
    /// A standby of a cluster gets a diskless snapshot, so that the users reach no other replica or dump.
    fn needs_users(&self, replica: &Replica) -> bool {
        self.is_node && replica.capa.users && replica.capa.eof
    }

    /// Lets a replica share a running `BGSAVE`, provided that the save was started for another replica that
    /// requested the same data (the same `SyncFilter`). Returns true whenever a `BGSAVE` is running, even if
    /// this replica cannot share it and must wait for the next one.
    pub(super) fn try_attach_to_bgsave(&mut self, id: ClientId) -> bool {
        if self.persistence.child.as_ref().is_none_or(|child| child.kind != ChildKind::Rdb) {
            return false;
        }
        let Some(replica) = self.replication.replicas.get(id) else { return false };
        let is_compatible = |other: &Replica| {
            other.is_waiting_for_rdb(RdbTarget::File)
                && other.filter == replica.filter
                && other.sink.is_some()
                && !self.needs_users(replica)
        };
        let start_offset = self
            .replication
            .replicas
            .iter()
            .find(|(_, other)| is_compatible(other))
            .map(|(_, r)| r.start_offset);
        match start_offset {
            Some(offset) => {
                log::info!("Waiting for end of BGSAVE for SYNC");
                self.replication.setup_full_resync(self.repl_stream, id, RdbTarget::File, offset);
                true
            }
            None => {
                log::info!(
                    "Can't attach the replica to the current BGSAVE. Waiting for next BGSAVE for SYNC"
                );
                true
            }
        }
    }

    /// Returns the snapshot that must start now. None starts while another child is running. A diskless
    /// transfer may also have to wait for `repl-diskless-sync-delay`.
    pub(super) fn due_full_resync(&self) -> Option<FullResync> {
        let is_waiting = |replica: &Replica| {
            matches!(replica.state, ReplicaState::WaitBgsaveStart(_))
                && !self.replication.replicas.is_resync_delayed(replica, self.now)
        };
        let first = self.replication.replicas.iter().find(|(_, r)| is_waiting(r))?.1;
        let (filter, has_users) = (first.filter, self.needs_users(first));
        if self.persistence.has_child() || self.replication.rdb_pipe.is_some() {
            return None;
        }
        let (mut ids, mut waited_ms, mut diskless) = (Vec::new(), 0, true);
        for (id, replica) in self.replication.replicas.iter() {
            let ReplicaState::WaitBgsaveStart(since) = replica.state else { continue };
            if replica.filter == filter && self.needs_users(replica) == has_users {
                ids.push(id);
                waited_ms = waited_ms.max(self.now.ms_since(since));
                diskless &= replica.capa.eof;
            }
        }
        let config = self.config;
        let diskless = diskless && (config.repl_diskless_sync || !filter.is_unfiltered() || has_users);
        let max_replicas = config.repl_diskless_sync_max_replicas;
        // The delay lets several replicas share a snapshot. A backup, which takes no stream, starts at once.
        let due = !diskless
            || !filter.stream
            || (max_replicas > 0 && ids.len() >= max_replicas as usize)
            || waited_ms >= u64::from(config.repl_diskless_sync_delay) * 1000;
        let target = if diskless { RdbTarget::Sockets } else { RdbTarget::File };
        due.then_some(FullResync { replicas: ids, filter, target, has_users })
    }

    /// Handles the result of [`FullResync::start_snapshot`].
    pub(super) fn on_snapshot_started(&mut self, resync: &FullResync, started: io::Result<Option<RdbPipe>>) {
        if resync.target == RdbTarget::File {
            self.replication.rdb_is_for_sync = !self.persistence.is_persistence_enabled(self.config);
        }
        let Ok(rdb_pipe) = started else {
            for id in &resync.replicas {
                self.refuse_full_resync(*id);
            }
            return;
        };
        if let Some(rdb_pipe) = rdb_pipe {
            self.env.request(NetOp::WatchFd(rdb_pipe.fd()));
            self.replication.rdb_pipe = Some(rdb_pipe);
        }
        let offset = self.repl_stream.end_offset();
        for id in &resync.replicas {
            self.replication.setup_full_resync(self.repl_stream, *id, resync.target, offset);
        }
    }

    fn refuse_full_resync(&mut self, id: ClientId) {
        if let Some(replica) = self.replication.replicas.get_mut(id) {
            replica.pending_preamble.extend_from_slice(b"-ERR BGSAVE failed, replication can't continue\r\n");
        }
        self.feed_replica(id);
        self.close_replica(id, CloseMode::AfterReply);
    }

    /// Copies chunks from the diskless pipe to all receiving replicas, at the pace of the slowest one.
    pub(super) fn pump_rdb_pipe(&mut self) {
        for _ in 0..MAX_PIPE_READS_PER_REFILL {
            if !self.output().can_read_rdb_pipe() {
                return;
            }
            let Some(rdb_pipe) = &mut self.replication.rdb_pipe else { return };
            match rdb_pipe.read() {
                Ok(PipeRead::Data(chunk)) => {
                    let complete = rdb_pipe.is_complete();
                    for id in self.replication.diskless_replicas() {
                        self.write_to_replica(id, |client| client.reply.encoded(&chunk));
                    }
                    if complete {
                        return self.finish_rdb_pipe(PipeOutcome::Complete);
                    }
                }
                Ok(PipeRead::WouldBlock) => return,
                Ok(PipeRead::Closed) => return self.finish_rdb_pipe(PipeOutcome::Aborted),
                Err(error) => {
                    let what = "read error sending DB to replicas";
                    log::warn!("Diskless rdb transfer, {what}: {error}");
                    return self.finish_rdb_pipe(PipeOutcome::Aborted);
                }
            }
        }
    }

    /// Ends the diskless transfer. Puts the replicas online if the RDB was complete, and otherwise
    /// disconnects them.
    pub(super) fn finish_rdb_pipe(&mut self, outcome: PipeOutcome) {
        self.replication.rdb_pipe = None;
        let receivers = self.replication.diskless_replicas();
        let up = receivers.len();
        log::info!("Diskless rdb transfer, done reading from pipe, {up} replicas still up.");
        for id in receivers {
            if outcome == PipeOutcome::Complete {
                self.put_replica_online(id, StreamStart::AfterFirstAck);
            } else {
                log::warn!("SYNC failed. BGSAVE child returned an error");
                self.close_replica(id, CloseMode::Now);
            }
        }
    }

    /// Handles the end of a `BGSAVE`: starts sending the file to the waiting replicas, or disconnects them if
    /// the save failed.
    pub(crate) fn on_bgsave_done(&mut self, saved: bool) {
        let is_waiting = |replica: &Replica| replica.is_waiting_for_rdb(RdbTarget::File);
        let waiting = self.replication.replicas.iter().filter(|(_, r)| is_waiting(r)).map(|(id, _)| id);
        for id in waiting.collect::<Vec<_>>() {
            let opened = if saved {
                File::open(&self.config.dbfilename).and_then(|file| Ok((file.metadata()?.len(), file)))
            } else {
                Err(io::Error::other("BGSAVE child returned an error"))
            };
            match opened {
                Ok((length, file)) => {
                    let Some(replica) = self.replication.replicas.get_mut(id) else { continue };
                    replica.pending_preamble.extend_from_slice(format!("${length}\r\n").as_bytes());
                    replica.state = ReplicaState::SendBulk(file, length);
                }
                Err(error) => {
                    log::warn!("SYNC failed. {error}");
                    self.close_replica(id, CloseMode::Now);
                }
            }
        }
    }

    /// Puts a replica online after the entire RDB was queued.
    pub(super) fn put_replica_online(&mut self, id: ClientId, start: StreamStart) {
        let streaming = start == StreamStart::Now;
        let now = self.now;
        let Some(replica) = self.replication.replicas.get_mut(id) else { return };
        let name = replica.name();
        replica.last_ack_at = now;
        replica.state = ReplicaState::Online { streaming };
        if !replica.filter.stream {
            log::info!("RDB transfer completed, rdb only replica ({name}) should be disconnected asap");
            return self.close_replica(id, CloseMode::AfterReply);
        }
        if streaming {
            log::info!("Synchronization with replica {name} succeeded")
        } else {
            log::info!(
                "Streamed RDB transfer with replica {name} succeeded (socket). Waiting for REPLCONF ACK from \
             replica to enable streaming"
            )
        }
    }
}
