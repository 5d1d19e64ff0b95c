//! The primary's side of a full resync: starts the RDB child and sends its output to the waiting replicas,
//! either from the RDB file or through the diskless pipe.

use super::feed::OUTPUT_HIGH_WATER_BYTES;
use super::new_repl_id;
use crate::environment::NetOp;
use crate::server::Server;
use aikv_clients::client::CloseMode;
use aikv_db::client_id::ClientId;
use aikv_persistence::manager::Persistence;
use aikv_persistence::manager::child::ChildKind;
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

impl Server {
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
                self.replication.setup_full_resync(&mut self.repl_stream, id, RdbTarget::File, offset);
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

    /// Starts the RDB child for the waiting replicas. Does nothing while another child is running. A diskless
    /// transfer may also have to wait for `repl-diskless-sync-delay`.
    pub(super) fn maybe_start_full_resync(&mut self) {
        let is_waiting = |replica: &Replica| matches!(replica.state, ReplicaState::WaitBgsaveStart(_));
        let Some(filter) =
            self.replication.replicas.iter().find(|(_, r)| is_waiting(r)).map(|(_, r)| r.filter)
        else {
            return;
        };
        // A fork during a busy script or a load would capture an inconsistent dataset.
        let inconsistent = self.scripting.is_suspended() || self.is_loading();
        if self.persistence.has_child() || self.replication.rdb_pipe.is_some() || inconsistent {
            return;
        }
        let now = self.time.now.mono();
        let (mut ids, mut waited_ms, mut diskless) = (Vec::new(), 0, true);
        for (id, replica) in self.replication.replicas.iter() {
            let ReplicaState::WaitBgsaveStart(since) = replica.state else { continue };
            if replica.filter == filter {
                ids.push(id);
                waited_ms = waited_ms.max(now.ms_since(since));
                diskless &= replica.capa.eof;
            }
        }
        let config = &self.config;
        let diskless = diskless && (config.repl_diskless_sync || !filter.is_unfiltered());
        let max_replicas = config.repl_diskless_sync_max_replicas;
        // The delay lets several replicas share a snapshot. A backup has nobody to wait for.
        let due = !diskless
            || !filter.stream
            || (max_replicas > 0 && ids.len() >= max_replicas as usize)
            || waited_ms >= u64::from(config.repl_diskless_sync_delay) * 1000;
        if due {
            self.start_bgsave_for_replication(
                &ids,
                filter,
                if diskless { RdbTarget::Sockets } else { RdbTarget::File },
            );
        }
    }

    fn start_bgsave_for_replication(&mut self, ids: &[ClientId], filter: SyncFilter, target: RdbTarget) {
        let to = if target == RdbTarget::File { "disk" } else { "replicas sockets" };
        log::info!("Starting BGSAVE for SYNC with target: {to}");
        self.repl_stream.mark_shared();
        let started = match target {
            RdbTarget::File => {
                self.replication.rdb_is_for_sync = !self.persistence.is_persistence_enabled(&self.config);
                self.with_persistence(Persistence::save_in_background)
            }
            RdbTarget::Sockets => self.start_rdb_pipe(filter),
        };
        let offset = self.repl_stream.end_offset();
        for id in ids {
            match &started {
                Ok(()) => self.replication.setup_full_resync(&mut self.repl_stream, *id, target, offset),
                Err(_) => {
                    let text = b"-ERR BGSAVE failed, replication can't continue\r\n";
                    if let Some(replica) = self.replication.replicas.get_mut(*id) {
                        replica.psync_reply.extend_from_slice(text);
                    }
                    self.feed_replica(*id);
                    self.close_replica(*id, CloseMode::AfterReply);
                }
            }
        }
    }

    fn start_rdb_pipe(&mut self, filter: SyncFilter) -> io::Result<()> {
        let eof_mark = new_repl_id();
        let content = RdbContent { keys: filter.keys, functions: filter.functions };
        let pipe = self.with_persistence(|persistence, ctx| {
            persistence.start_diskless_transfer(ctx, content, &eof_mark)
        })?;
        let rdb_pipe = RdbPipe::new(pipe, eof_mark);
        self.env.request(NetOp::WatchFd(rdb_pipe.fd()));
        self.replication.rdb_pipe = Some(rdb_pipe);
        Ok(())
    }

    /// Copies chunks from the diskless pipe to all receiving replicas, at the pace of the slowest one.
    pub(super) fn pump_rdb_pipe(&mut self) {
        for _ in 0..MAX_PIPE_READS_PER_REFILL {
            if !self.can_read_rdb_pipe() {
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

    /// Returns true if the pipe is readable and every receiving replica has output buffer space.
    pub(super) fn can_read_rdb_pipe(&self) -> bool {
        let Some(rdb_pipe) = &self.replication.rdb_pipe else { return false };
        let has_space = |replica: &Replica| {
            let client = self.clients.get(replica.client_index);
            client.is_none_or(|client| client.reply.pending_bytes() < OUTPUT_HIGH_WATER_BYTES)
        };
        let mut receivers =
            self.replication.replicas.iter().filter(|(_, r)| r.is_waiting_for_rdb(RdbTarget::Sockets));
        rdb_pipe.readable && receivers.all(|(_, replica)| has_space(replica))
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
                    replica.psync_reply.extend_from_slice(format!("${length}\r\n").as_bytes());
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
        let now = self.time.now.mono();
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
