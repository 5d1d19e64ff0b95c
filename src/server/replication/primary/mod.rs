//! The primary's side of replication: serving `PSYNC` with a partial or full resync, feeding the replication
//! stream to replicas, and handling slow or unresponsive replicas.
//!
//! Replica output buffers are filled only here, at the end of each event-loop iteration, from the diskless
//! pipe, the RDB file, the AOF or the in-memory stream. All replicas receive the same stream bytes.

use super::replica::full_resync::first_error;
use crate::aof::catch_up::AofCatchUp;
use crate::client::admission_flags;
use crate::client::state::{Client, ClientId, ClientRole, CloseMode, ReplyMode};
use crate::command::error::CmdError;
use crate::config::Appendfsync;
use crate::persistence::Aof;
use crate::persistence::Persistence;
use crate::persistence::child::ChildKind;
use crate::propagation::{Durability, ReplIds, ReplOffset, ReplStream, SinkAck, SinkId, SinkKind};
use crate::rdb::RdbContent;
use crate::replication::ID_LENGTH;
use crate::replication::rdb_pipe::{PipeRead, RdbPipe};
use crate::replication::replicas::{RdbTarget, Replica, ReplicaState, SyncFilter};
use crate::resp::ReplyMark;
use crate::server::Server;
use crate::server::environment::NetOp;
use aikv_sys::log;
use aikv_sys::util::rng::{Rng, random_hex};
use aikv_sys::{file, process};
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// A replica's output buffer is refilled only while it holds fewer bytes than this.
const OUTPUT_HIGH_WATER_BYTES: usize = 1 << 20;
/// Maximum number of bytes taken from the stream or a file at once.
const CHUNK_BYTES: usize = 256 * 1024;
/// Chunks of at least this size are shared between output buffers instead of copied.
const MIN_SHARED_CHUNK_BYTES: usize = 8 * 1024;
/// Maximum number of reads from the diskless pipe per event-loop iteration.
const MAX_PIPE_READS_PER_ITERATION: usize = 4;
/// The lag at which the first warning is logged.
const LAG_WARNING_BYTES: u64 = 16 << 20;

impl Server {
    // ---- PSYNC ----

    /// Turns a client into a replica. `from` holds the replication ID and offset of `PSYNC`, or `None` for
    /// `SYNC`. Falls back to a full resync if a partial resync is not possible.
    pub(crate) fn attach_replica(&mut self, client: &mut Client, from: Option<(&[u8], i64)>) {
        self.ensure_backlog();
        let name = self.replica_name(client);
        log::info!("Replica {name} asks for synchronization");
        let now_ms = self.time.now.mono_ms();
        if let Some((id, offset)) = from {
            if let Some(start) = self.resolve_psync_offset(&name, id, offset)
                && let Some((state, sink)) = self.try_partial_resync(start)
            {
                self.replication.stats.sync_partial_ok += 1;
                let missing_bytes = self.repl_stream.end_offset() - start;
                let source = if sink.is_some() { "backlog" } else { "AOF" };
                log::info!(
                    "Partial resynchronization request from {name} accepted. Sending {missing_bytes} bytes of \
                     {source} starting from offset {offset}."
                );
                let id = self.repl_stream.repl_ids().replid.clone();
                let replica = self.make_replica(client, state);
                let id_suffix = if replica.capa.psync2 { format!(" {id}") } else { String::new() };
                replica.psync_reply = format!("+CONTINUE{id_suffix}\r\n").into_bytes();
                (replica.sink, replica.start_offset) = (sink, start);
                return self.refresh_derived_state();
            }
            self.replication.stats.sync_partial_err += u64::from(!id.starts_with(b"?"));
        }
        self.replication.stats.sync_full += 1;
        self.make_replica(client, ReplicaState::WaitBgsaveStart(now_ms)).pre_psync = from.is_none();
        if !self.try_attach_to_bgsave(client.id) && self.config.repl_diskless_sync_delay > 0 {
            log::info!("Delay next BGSAVE for diskless SYNC");
        }
        self.refresh_derived_state();
    }

    /// Returns the state and sink for a partial resync from the backlog or, failing that, from the AOF.
    /// Returns `None` if neither contains the offset.
    fn try_partial_resync(&mut self, offset: ReplOffset) -> Option<(ReplicaState, Option<SinkId>)> {
        if let Some(sink) = self.repl_stream.add_sink(SinkKind::Replica, offset) {
            return Some((ReplicaState::Online { streaming: true }, Some(sink)));
        }
        let in_range =
            offset <= self.repl_stream.end_offset() && offset >= self.replication.min_catch_up_offset;
        let catch_up = self.persistence.aof.offset_index.catch_up_from(offset.0).filter(|_| in_range)?;
        Some((ReplicaState::AofCatchUp(Box::new(catch_up)), None))
    }

    /// Creates the backlog if there is none. If the stream had no sink, earlier writes were not recorded, so
    /// the replication ID changes as well.
    pub(crate) fn ensure_backlog(&mut self) {
        if self.repl_stream.backlog_size() > 0 {
            return;
        }
        if !self.repl_stream.has_sinks() {
            self.change_repl_id();
            let id = &self.repl_stream.repl_ids().replid;
            log::info!("Replication backlog created, my new replication ID is '{id}'");
        }
        self.repl_stream.set_backlog_size(self.config.repl_backlog_size);
        self.refresh_change_observers();
    }

    /// Assigns a new random replication ID and clears the previous one, which rules out partial resyncs.
    pub(crate) fn change_repl_id(&mut self) {
        let id = new_repl_id();
        self.repl_stream.set_repl_ids(ReplIds { replid: id, previous: None }, self.repl_stream.end_offset());
    }

    /// Converts the arguments of `PSYNC` to a stream offset, and logs why a partial resync may fail. Returns
    /// `None` if the ID and offset do not belong to this server's history. The caller checks whether the
    /// bytes are still available.
    fn resolve_psync_offset(&self, name: &str, id: &[u8], offset: i64) -> Option<ReplOffset> {
        let repl_ids = self.repl_stream.repl_ids();
        let requested = ReplOffset(u64::try_from(offset.checked_sub(1)?).ok()?);
        let matches_id = |known: &str| known.as_bytes().eq_ignore_ascii_case(id);
        let previous = repl_ids.previous.as_ref().filter(|(known, _)| matches_id(known));
        if !matches_id(&repl_ids.replid) && previous.is_none_or(|(_, end)| requested > *end) {
            let id = String::from_utf8_lossy(id);
            match previous {
                Some((_, end)) => log::info!(
                    "Partial resynchronization not accepted: Requested offset for second ID was \
                     {offset}, but I can reply up to {}",
                    end.0 + 1
                ),
                None if id == "?" => {
                    log::info!("Full resync requested by replica {name}");
                }
                None => log::info!(
                    "Partial resynchronization not accepted: Replication ID mismatch (Replica asked for \
                     '{id}', my replication ID is '{}')",
                    repl_ids.replid
                ),
            }
            return None;
        }
        if requested > self.repl_stream.end_offset() {
            log::warn!(
                "Warning: replica {name} tried to PSYNC with an offset that is greater than the master \
                 replication offset."
            );
        } else if requested < self.repl_stream.start_offset() {
            log::info!(
                "Unable to partial resync with replica {name} for lack of backlog (Replica request was: \
                 {offset})."
            );
        }
        Some(requested)
    }

    fn make_replica(&mut self, client: &mut Client, state: ReplicaState) -> &mut Replica {
        self.end_subscriptions(client);
        self.end_tracking(client);
        self.blocked.unwatch(client.id);
        client.role = ClientRole::Replica;
        client.reply_mode = ReplyMode::Replica;
        client.set_check(admission_flags::MONITORS, true);
        if self.config.repl_disable_tcp_nodelay {
            self.env.request(NetOp::Coalesce(client.index));
        }
        let replica = self.replication.replicas.attach(client.id, state);
        replica.client_index = client.index;
        replica.peer_addr = client.conn.addr.clone();
        replica.last_ack_ms = self.time.now.mono_ms();
        replica
    }

    pub(crate) fn replica_name(&mut self, client: &Client) -> String {
        let replica = self.replication.replicas.get_or_insert(client.id);
        replica.peer_addr = client.conn.addr.clone();
        replica.name()
    }

    // ---- full resync ----

    /// Attaches a replica to a running `BGSAVE` that serves another replica with the same filter. Returns
    /// true if a `BGSAVE` is running, even if the replica has to wait for the next one.
    fn try_attach_to_bgsave(&mut self, id: ClientId) -> bool {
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
                self.setup_full_resync(id, RdbTarget::File, offset);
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

    /// Assigns a replica to the RDB being written at `offset`: registers its sink and queues `+FULLRESYNC`.
    fn setup_full_resync(&mut self, id: ClientId, target: RdbTarget, offset: ReplOffset) {
        let replid = self.repl_stream.repl_ids().replid.clone();
        let header = self.replication.rdb_pipe.as_ref().filter(|_| target == RdbTarget::Sockets);
        let header = header.map_or(String::new(), RdbPipe::header);
        let Some(replica) = self.replication.replicas.get_mut(id) else { return };
        if replica.filter.stream {
            replica.sink = self.repl_stream.add_sink(SinkKind::Replica, offset);
        }
        (replica.state, replica.start_offset) = (ReplicaState::WaitBgsaveEnd(target), offset);
        if !replica.pre_psync {
            replica
                .psync_reply
                .extend_from_slice(format!("+FULLRESYNC {replid} {}\r\n", offset.0).as_bytes());
        }
        replica.psync_reply.extend_from_slice(header.as_bytes());
    }

    /// Starts the RDB child for the waiting replicas once no other child is running and any diskless sync
    /// delay has passed.
    fn maybe_start_full_resync(&mut self) {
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
        let now_ms = self.time.now.mono_ms();
        let (mut ids, mut waited_ms, mut diskless) = (Vec::new(), 0, true);
        for (id, replica) in self.replication.replicas.iter() {
            let ReplicaState::WaitBgsaveStart(since_ms) = replica.state else { continue };
            if replica.filter == filter {
                ids.push(id);
                waited_ms = waited_ms.max(now_ms.saturating_sub(since_ms));
                diskless &= replica.capa.eof;
            }
        }
        let config = &self.config;
        let diskless = diskless && (config.repl_diskless_sync || !filter.is_unfiltered());
        let max_replicas = config.repl_diskless_sync_max_replicas;
        let due = !diskless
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
                self.replication.rdb_is_for_sync = !self.is_persistence_enabled();
                self.with_persistence(Persistence::save_in_background)
            }
            RdbTarget::Sockets => self.start_rdb_pipe(filter),
        };
        let offset = self.repl_stream.end_offset();
        for id in ids {
            match &started {
                Ok(()) => self.setup_full_resync(*id, target, offset),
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

    /// Returns true if save points or the AOF are enabled.
    fn is_persistence_enabled(&self) -> bool {
        self.persistence.has_save_points(&self.config) || self.config.appendonly
    }

    /// Deletes the RDB file of a full resync if `rdb-del-sync-files` is set and persistence is disabled.
    pub(crate) fn remove_sync_file(&mut self) {
        if self.config.rdb_del_sync_files && !self.is_persistence_enabled() {
            log::info!("Removing the RDB file that was used for replication");
            if let Err(error) = file::remove(Path::new(&self.config.dbfilename)) {
                log::warn!("Failed to remove {}: {error}", self.config.dbfilename);
            }
        }
    }

    fn start_rdb_pipe(&mut self, filter: SyncFilter) -> io::Result<()> {
        let eof_mark = new_repl_id();
        let content = RdbContent { keys: filter.keys, functions: filter.functions };
        let pipe = self
            .with_persistence(|persist, world| persist.start_diskless_transfer(world, content, &eof_mark))?;
        let rdb_pipe = RdbPipe::new(pipe, eof_mark);
        self.env.request(NetOp::WatchFd(rdb_pipe.fd()));
        self.replication.rdb_pipe = Some(rdb_pipe);
        Ok(())
    }

    /// Marks the diskless pipe as readable. The network layer calls this on a readiness event.
    pub fn on_rdb_pipe_readable(&mut self) {
        if let Some(rdb_pipe) = &mut self.replication.rdb_pipe {
            rdb_pipe.readable = true;
        }
    }

    /// Copies chunks from the diskless pipe to all receiving replicas, at the pace of the slowest one.
    fn pump_rdb_pipe(&mut self) {
        for _ in 0..MAX_PIPE_READS_PER_ITERATION {
            if !self.can_read_rdb_pipe() {
                return;
            }
            let Some(rdb_pipe) = &mut self.replication.rdb_pipe else { return };
            match rdb_pipe.read() {
                Ok(PipeRead::Data(chunk)) => {
                    let complete = rdb_pipe.is_complete();
                    for id in self.diskless_replicas() {
                        self.write_to_replica(id, |client| client.reply.encoded(&chunk));
                    }
                    if complete {
                        return self.finish_rdb_pipe(true);
                    }
                }
                Ok(PipeRead::WouldBlock) => return,
                Ok(PipeRead::Closed) => return self.finish_rdb_pipe(false),
                Err(error) => {
                    let what = "read error sending DB to replicas";
                    log::warn!("Diskless rdb transfer, {what}: {error}");
                    return self.finish_rdb_pipe(false);
                }
            }
        }
    }

    /// Returns the replicas that take part in the diskless transfer.
    fn diskless_replicas(&self) -> Vec<ClientId> {
        let receives = |replica: &Replica| replica.is_waiting_for_rdb(RdbTarget::Sockets);
        self.replication.replicas.iter().filter(|(_, r)| receives(r)).map(|(id, _)| id).collect()
    }

    /// Returns true if the pipe is readable and every receiving replica has output buffer space.
    fn can_read_rdb_pipe(&self) -> bool {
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
    fn finish_rdb_pipe(&mut self, complete: bool) {
        self.replication.rdb_pipe = None;
        let receivers = self.diskless_replicas();
        let up = receivers.len();
        log::info!("Diskless rdb transfer, done reading from pipe, {up} replicas still up.");
        for id in receivers {
            if complete {
                self.put_replica_online(id, false);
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

    /// Puts a replica online after the entire RDB was queued. If `streaming` is false, the stream starts only
    /// after the replica's first acknowledgment.
    fn put_replica_online(&mut self, id: ClientId, streaming: bool) {
        let now_ms = self.time.now.mono_ms();
        let Some(replica) = self.replication.replicas.get_mut(id) else { return };
        let name = replica.name();
        replica.last_ack_ms = now_ms;
        replica.state = ReplicaState::Online { streaming };
        if streaming {
            replica.start_streaming();
        }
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

    // ---- feeding replicas ----

    /// Fills the output buffers of all replicas. Called once per event-loop iteration, before output is sent.
    pub(crate) fn feed_replicas(&mut self) {
        if self.repl_stream.backlog_size() == 0 {
            return;
        }
        if self.replication.getack_pending {
            self.request_replica_acks();
        }
        self.maybe_start_full_resync();
        self.pump_rdb_pipe();
        for id in self.replication.replicas.ids() {
            self.feed_replica(id);
        }
        self.repl_stream.trim();
    }

    /// Returns true if there are replicas, or if the last one disconnected less than `repl-timeout` ago and
    /// may return with a partial resync.
    pub(crate) fn has_recent_replicas(&self) -> bool {
        let idle_ms = self.time.now.mono_ms() - self.replication.no_replicas_since_ms;
        let no_replicas = self.replication.replicas.is_empty();
        self.repl_stream.backlog_size() > 0
            && (!no_replicas || idle_ms < u64::from(self.config.repl_timeout).saturating_mul(1000))
    }

    /// Propagates `REPLCONF GETACK *`, so that replicas acknowledge immediately. Does nothing on a replica or
    /// while clients are paused.
    pub(crate) fn request_replica_acks(&mut self) {
        if !self.lifecycle.is_replica()
            && self.lifecycle.current_pause().is_none()
            && !self.replication.replicas.is_empty()
        {
            self.replication.getack_pending = false;
            self.repl_stream.append_control_command(&[b"REPLCONF", b"GETACK", b"*"]);
            // The command is part of the stream, so the AOF must receive it too.
            self.flush_propagated();
        }
    }

    /// Returns the number of replicas that have not acknowledged the entire stream.
    pub(crate) fn lagging_replicas(&self) -> usize {
        let end = self.repl_stream.end_offset();
        self.replication
            .replicas
            .iter()
            .filter(|(_, replica)| replica.acked_offset(&self.repl_stream) != end)
            .count()
    }

    /// Logs the lag of the replicas at shutdown.
    pub(crate) fn log_replica_lag_at_shutdown(&self) {
        let (all, now_ms) = (self.replication.replicas.len(), self.time.now.mono_ms());
        for (_, replica) in self.replication.replicas.iter() {
            let lag = self.repl_stream.end_offset() - replica.acked_offset(&self.repl_stream);
            if lag > 0 {
                log::info!(
                    "Lagging replica {} reported offset {lag} behind master, lag={}, state={}.",
                    replica.name(),
                    now_ms.saturating_sub(replica.last_ack_ms) / 1000,
                    replica.state_name()
                );
            }
        }
        if all > 0 {
            let in_sync = all - self.lagging_replicas();
            log::info!("{in_sync} of {all} replicas are in sync when shutting down.");
        }
    }

    /// Returns true if a replica has unsent data and free output buffer space.
    pub(crate) fn has_pending_replica_output(&self) -> bool {
        let end = self.repl_stream.end_offset();
        let has_unsent_data = |replica: &Replica| match &replica.state {
            _ if !replica.psync_reply.is_empty() => true,
            ReplicaState::SendBulk(..) => true,
            ReplicaState::AofCatchUp(catch_up) => {
                catch_up.offset() < self.persistence.aof.written_offset(&self.repl_stream).0
            }
            ReplicaState::Online { streaming: true } => {
                replica.sink.is_some_and(|sink| self.repl_stream.read_offset(sink) < end)
            }
            _ => false,
        };
        let has_space = |replica: &Replica| {
            let client = self.clients.get(replica.client_index);
            client.is_some_and(|c| c.close.is_none() && c.reply.pending_bytes() < OUTPUT_HIGH_WATER_BYTES)
        };
        self.replication.replicas.iter().any(|(_, replica)| has_unsent_data(replica) && has_space(replica))
            || self.can_read_rdb_pipe()
    }

    fn feed_replica(&mut self, id: ClientId) {
        let Some(replica) = self.replication.replicas.get_mut(id) else { return };
        let has_unread = replica
            .sink
            .is_some_and(|sink| self.repl_stream.read_offset(sink) < self.repl_stream.end_offset());
        let reads_file = matches!(replica.state, ReplicaState::SendBulk(..) | ReplicaState::AofCatchUp(_));
        if replica.psync_reply.is_empty() && !has_unread && !reads_file {
            return;
        }
        let Some(mut client) = self.clients.check_out(replica.client_index) else { return };
        if client.close.is_some() {
            return self.clients.check_in(client);
        }
        client.reply.raw(&std::mem::take(&mut replica.psync_reply));
        let mut complete = false;
        match &mut replica.state {
            ReplicaState::SendBulk(file, left) => match fill_from_file(&mut client, file, left) {
                Ok(()) => complete = *left == 0,
                Err(error) => {
                    log::warn!("Read error sending DB to replica: {error}");
                    client.close_now();
                }
            },
            ReplicaState::AofCatchUp(catch_up) => {
                let from = ReplOffset(catch_up.offset());
                if let Err(error) =
                    fill_from_aof(&mut client, &self.persistence.aof, &self.repl_stream, catch_up)
                {
                    log::warn!("AOF catch-up for a replica failed: {error}");
                    self.replication.min_catch_up_offset = from + 1;
                    client.close_now();
                } else if let Some(sink) =
                    self.repl_stream.add_sink(SinkKind::Replica, ReplOffset(catch_up.offset()))
                {
                    (replica.sink, replica.state) = (Some(sink), ReplicaState::Online { streaming: true });
                }
            }
            ReplicaState::Online { streaming: true } => {
                let Some(sink) = replica.sink else { unreachable!("a streaming replica has a sink") };
                while client.reply.pending_bytes() < OUTPUT_HIGH_WATER_BYTES
                    && let Some(chunk) = self.repl_stream.read_chunk(sink, CHUNK_BYTES)
                {
                    if chunk.bytes.len() < MIN_SHARED_CHUNK_BYTES {
                        client.reply.raw(&chunk.bytes);
                    } else {
                        client.reply.encoded(&Bytes::from_owner(chunk.bytes));
                    }
                }
            }
            _ => {}
        }
        self.clients.check_in(client);
        if complete {
            self.put_replica_online(id, true);
        }
    }

    fn write_to_replica(&mut self, id: ClientId, write: impl FnOnce(&mut Client)) {
        let Some(replica) = self.replication.replicas.get_mut(id) else { return };
        let Some(mut client) = self.clients.check_out(replica.client_index) else { return };
        if client.close.is_none() {
            client.reply.raw(&std::mem::take(&mut replica.psync_reply));
            write(&mut client);
        }
        self.clients.check_in(client);
    }

    /// Handles `REPLCONF ACK`, with the fsynced offset from `FACK` if present. Disconnects a replica that
    /// acknowledges bytes that it was never sent.
    pub(crate) fn handle_replica_ack(
        &mut self,
        client: &mut Client,
        written: ReplOffset,
        fsynced: Option<ReplOffset>,
    ) {
        let now_ms = self.time.now.mono_ms();
        let Some(replica) = self.replication.replicas.get_mut(client.id) else { return };
        replica.last_ack_ms = now_ms;
        if replica.is_online() {
            replica.start_streaming();
        }
        let Some(sink) = replica.sink else {
            if let ReplicaState::AofCatchUp(catch_up) = &replica.state {
                replica.start_offset = replica.start_offset.max(written.min(ReplOffset(catch_up.offset())));
            }
            return;
        };
        if written > self.repl_stream.read_offset(sink).max(replica.start_offset) {
            log::warn!(
                "Replica {} acknowledged offset {}, which was never sent to it; disconnecting",
                replica.name(),
                written.0
            );
            return client.close_now();
        }
        self.repl_stream.ack(sink, SinkAck::Written(written));
        if let Some(fsynced) = fsynced {
            self.repl_stream.ack(sink, SinkAck::Fsynced(fsynced.min(written)));
        }
        self.process_replica_waits();
    }

    // ---- cron ----

    /// Runs the primary's periodic tasks: failover progress, pings, replica timeouts and limits, and freeing
    /// an unused backlog.
    pub(crate) fn replicas_cron(&mut self) {
        let now_ms = self.time.now.mono_ms();
        self.failover_cron();
        let needs_file = |replica: &Replica| {
            matches!(
                replica.state,
                ReplicaState::WaitBgsaveStart(_)
                    | ReplicaState::WaitBgsaveEnd(_)
                    | ReplicaState::SendBulk(..)
            )
        };
        if self.replication.rdb_is_for_sync && !self.replication.replicas.iter().any(|(_, r)| needs_file(r)) {
            self.replication.rdb_is_for_sync = false;
            self.remove_sync_file();
        }
        if self.replication.replicas.is_empty() {
            self.replication.last_ping_ms = now_ms;
            return self.maybe_free_backlog(now_ms);
        }
        self.replication.no_replicas_since_ms = now_ms;
        self.replication.replicas.sample_offset(now_ms, self.repl_stream.end_offset());
        let ping_ms = u64::from(self.config.repl_ping_replica_period) * 1000;
        if !self.lifecycle.is_replica()
            && self.replication.failover.is_none()
            && now_ms - self.replication.last_ping_ms >= ping_ms
        {
            self.replication.last_ping_ms = now_ms;
            self.repl_stream.append_control_command(&[b"PING"]);
        }
        for id in self.replication.replicas.ids() {
            self.replica_cron(id, now_ms);
        }
    }

    fn replica_cron(&mut self, id: ClientId, now_ms: u64) {
        let timeout_ms = u64::from(self.config.repl_timeout) * 1000;
        let end = self.repl_stream.end_offset();
        let Some(replica) = self.replication.replicas.get_mut(id) else { return };
        let Some(client) = self.clients.get(replica.client_index) else { return };
        let pending = client.reply.pending_bytes() as u64;
        if replica.last_input.0 != client.bytes_in {
            replica.last_input = (client.bytes_in, now_ms);
        }
        let timed_out = match replica.state {
            ReplicaState::Online { .. } | ReplicaState::AofCatchUp(_) if replica.pre_psync => None,
            ReplicaState::Online { .. } | ReplicaState::AofCatchUp(_)
                if now_ms.saturating_sub(replica.last_input.1.max(replica.last_ack_ms)) > timeout_ms =>
            {
                Some("streaming sync")
            }
            ReplicaState::WaitBgsaveEnd(RdbTarget::Sockets) | ReplicaState::SendBulk(..) => {
                let stuck = pending > 0 && now_ms.saturating_sub(client.last_active_ms) > timeout_ms;
                stuck.then_some("full sync")
            }
            _ => None,
        };
        // A replica receives nothing while it waits for the RDB, so send a newline as a keepalive.
        let needs_keepalive = matches!(
            replica.state,
            ReplicaState::WaitBgsaveStart(_) | ReplicaState::WaitBgsaveEnd(RdbTarget::File)
        );
        if needs_keepalive && now_ms.saturating_sub(client.last_active_ms.max(replica.last_ack_ms)) >= 1000 {
            replica.last_ack_ms = now_ms;
            replica.psync_reply.push(b'\n');
        }
        if let Some(phase) = timed_out {
            log::warn!("Disconnecting timedout replica ({phase}): {}", replica.name());
            return self.close_replica(id, CloseMode::Now);
        }
        let read_offset = replica.sink.map(|sink| self.repl_stream.read_offset(sink));
        let lag_bytes = read_offset.map_or(0, |taken| end - taken) + pending;
        let limit = self.config.client_output_buffer_limit.replica;
        // A lag within the backlog size costs no extra memory.
        let backlog_size = self.config.repl_backlog_size;
        let from_disk = matches!(replica.state, ReplicaState::AofCatchUp(_));
        let exceeds = |max: u64| max > 0 && lag_bytes > max.max(backlog_size) && !from_disk;
        replica.over_soft_limit_since_ms =
            exceeds(limit.soft).then(|| replica.over_soft_limit_since_ms.unwrap_or(now_ms));
        let too_long = replica
            .over_soft_limit_since_ms
            .is_some_and(|ms| now_ms - ms > limit.soft_seconds.saturating_mul(1000));
        if exceeds(limit.hard) || too_long {
            if let Some(catch_up) =
                read_offset.and_then(|taken| self.persistence.aof.offset_index.catch_up_from(taken.0))
            {
                return self.switch_to_aof_catch_up(id, catch_up);
            }
            log::warn!(
                "Replica {} closed for overcoming of output buffer limits: it lags by {lag_bytes} bytes.",
                replica.name()
            );
            self.clients.limit_stats.output_limit_disconnects += 1;
            return self.close_replica(id, CloseMode::Now);
        }
        self.log_replica_lag(id, now_ms);
    }

    /// Switches a replica that exceeded its output buffer limit to AOF catch-up, and releases the stream
    /// bytes retained for it.
    fn switch_to_aof_catch_up(&mut self, id: ClientId, catch_up: AofCatchUp) {
        let Some(replica) = self.replication.replicas.get_mut(id) else { return };
        log::warn!(
            "Replica {} exceeded its output buffer limit; serving it from the AOF until it catches up.",
            replica.name()
        );
        (replica.pending_catch_up, replica.over_soft_limit_since_ms) = (Some(Box::new(catch_up)), None);
        let was_streaming = matches!(replica.state, ReplicaState::Online { streaming: true });
        if was_streaming {
            replica.start_streaming();
        }
        if let Some(sink) = replica.sink.take() {
            if was_streaming {
                replica.start_offset = self.repl_stream.written_offset(sink);
            }
            self.repl_stream.ack(sink, SinkAck::Closed);
            self.repl_stream.trim();
        }
    }

    /// Logs when a replica's lag reaches [`LAG_WARNING_BYTES`], each time the lag doubles, and when the
    /// replica has caught up.
    fn log_replica_lag(&mut self, id: ClientId, now_ms: u64) {
        let end = self.repl_stream.end_offset();
        let Some(replica) = self.replication.replicas.get(id).filter(|replica| replica.is_online()) else {
            return;
        };
        let acked = replica.acked_offset(&self.repl_stream).max(replica.start_offset);
        let (lag_bytes, lag_ms) = (end - acked, self.replication.replicas.lag_ms(acked, now_ms));
        let (name, logged) = (replica.name(), replica.logged_lag_bytes);
        let new_logged = if lag_bytes >= LAG_WARNING_BYTES.max(2 * logged) {
            log::warn!("Replica {name} lags by {lag_bytes} bytes, {lag_ms} ms");
            lag_bytes
        } else if logged > 0 && lag_bytes < LAG_WARNING_BYTES / 2 {
            log::info!("Replica {name} has caught up");
            0
        } else {
            return;
        };
        if let Some(replica) = self.replication.replicas.get_mut(id) {
            replica.logged_lag_bytes = new_logged;
        }
    }

    /// Frees the backlog of a primary that has had no replicas for `repl-backlog-ttl` seconds.
    fn maybe_free_backlog(&mut self, now_ms: u64) {
        let ttl_ms = self.config.repl_backlog_ttl.saturating_mul(1000);
        let idle_ms = now_ms - self.replication.no_replicas_since_ms;
        if self.repl_stream.backlog_size() == 0
            || ttl_ms == 0
            || idle_ms <= ttl_ms
            || self.lifecycle.is_replica()
        {
            return;
        }
        self.repl_stream.set_backlog_size(0);
        if !self.repl_stream.has_sinks() {
            // Writes are no longer recorded in the stream, so its ID must not be used for a partial resync.
            self.change_repl_id();
        }
        self.refresh_change_observers();
        log::info!(
            "Replication backlog freed after {} seconds without connected replicas.",
            self.config.repl_backlog_ttl
        );
    }

    // ---- disconnecting replicas ----

    /// Disconnects a replica whose command produced a reply. The replica would mistake that reply for part of
    /// the replication stream.
    #[cold]
    pub(crate) fn disconnect_replica_after_reply(&mut self, client: &mut Client, mark: ReplyMark) {
        let reply = client.reply.copy_since(mark);
        client.reply.rewind(mark);
        let command = client.last_command.map_or("<unknown>", |command| command.spec.name);
        if let Some(error) = first_error(&reply).filter(|_| reply.starts_with(b"-")) {
            log::warn!(
                "== CRITICAL == This master is sending an error to its replica: '{error}' after \
                 processing the command '{command}'"
            );
            self.stats.counters.unexpected_error_replies += 1;
        }
        let name = self.replica_name(client);
        let reason = format!("Replica generated a reply to command '{command}'");
        log::warn!("{reason}, disconnecting it: {name}");
        client.close_now();
    }

    /// Closes a replica's connection.
    pub(crate) fn close_replica(&mut self, id: ClientId, how: CloseMode) {
        let Some(index) = self.replication.replicas.get(id).map(|replica| replica.client_index) else {
            return;
        };
        if how == CloseMode::Now {
            self.remove_replica(id);
        }
        self.close_client(index, how);
    }

    /// Disconnects all replicas, because the stream was replaced or its replication ID changed.
    pub(crate) fn close_replicas(&mut self) {
        for id in self.replication.replicas.ids() {
            self.close_replica(id, CloseMode::Now);
        }
    }

    /// Removes a replica and its sink. Kills an RDB child that was running only for this replica.
    pub(crate) fn remove_replica(&mut self, id: ClientId) {
        let Some(replica) = self.replication.replicas.remove(id) else { return };
        if let Some(sink) = replica.sink {
            self.repl_stream.ack(sink, SinkAck::Closed);
            self.repl_stream.trim();
        }
        if matches!(replica.state, ReplicaState::Handshake) {
            return;
        }
        log::info!("Connection with replica {} lost.", replica.name());
        if self.replication.replicas.is_empty() {
            self.replication.no_replicas_since_ms = self.time.now.mono_ms();
        }
        let no_others =
            |target| !self.replication.replicas.iter().any(|(_, other)| other.is_waiting_for_rdb(target));
        let (last_of_transfer, last_of_file) = (no_others(RdbTarget::Sockets), no_others(RdbTarget::File));
        if replica.is_waiting_for_rdb(RdbTarget::Sockets)
            && last_of_transfer
            && self.replication.rdb_pipe.is_some()
        {
            log::warn!("Diskless rdb transfer, last replica dropped, killing fork child.");
            self.persistence.kill_child(ChildKind::RdbToReplicas);
            self.finish_rdb_pipe(false);
        }
        // Without save points, the `BGSAVE` is useless once its last replica is gone.
        let still_needed = self.persistence.has_save_points(&self.config) || !last_of_file;
        if replica.is_waiting_for_rdb(RdbTarget::File) && !still_needed {
            self.persistence.kill_child(ChildKind::Rdb);
        }
        self.refresh_derived_state();
    }

    // ---- WAIT ----

    /// Counts the replicas that have acknowledged `offset` with the given durability, for `WAIT` and
    /// `WAITAOF`. In a cluster, this includes the shard's Raft followers, which count as fsynced only under
    /// `appendfsync always`.
    pub(crate) fn count_replicas_at(&self, offset: ReplOffset, durability: Durability) -> usize {
        let has_acked = |replica: &Replica| {
            let acked = |sink| match durability {
                Durability::Fsynced => self.repl_stream.fsynced_offset(sink),
                _ => self.repl_stream.written_offset(sink),
            };
            replica.is_online() && replica.sink.is_some_and(|sink| acked(sink) >= offset)
        };
        let psync_replicas =
            self.replication.replicas.iter().filter(|(_, replica)| has_acked(replica)).count();
        let always_fsyncs = || self.config.appendfsync == Appendfsync::Always;
        if self.cluster.is_none() || (matches!(durability, Durability::Fsynced) && !always_fsyncs()) {
            return psync_replicas;
        }
        let followers = self.shard_replicas();
        psync_replicas
            + followers.iter().filter(|replica| replica.is_online && replica.offset >= offset).count()
    }
}

/// Fills a replica's output buffer from the RDB file.
fn fill_from_file(client: &mut Client, file: &mut File, left: &mut u64) -> io::Result<()> {
    while *left > 0 && client.reply.pending_bytes() < OUTPUT_HIGH_WATER_BYTES {
        let mut chunk = vec![0; CHUNK_BYTES.min(usize::try_from(*left).unwrap_or(CHUNK_BYTES))];
        let n = file.read(&mut chunk)?;
        if n == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        chunk.truncate(n);
        *left -= n as u64;
        client.reply.encoded(&chunk.into());
    }
    Ok(())
}

/// Fills a replica's output buffer from the AOF.
fn fill_from_aof(
    client: &mut Client,
    aof: &Aof,
    repl_stream: &ReplStream,
    catch_up: &mut AofCatchUp,
) -> Result<(), String> {
    while client.reply.pending_bytes() < OUTPUT_HIGH_WATER_BYTES {
        let chunk = aof.read_for_catch_up(repl_stream, catch_up, CHUNK_BYTES)?;
        if chunk.is_empty() {
            break;
        }
        client.reply.encoded(&chunk.into());
    }
    Ok(())
}

/// Returns 40 random hex digits, for a replication ID or an EOF mark.
pub(crate) fn new_repl_id() -> String {
    let mut rng = Rng::from_seed(process::os_random_u64());
    random_hex(&mut rng, ID_LENGTH)
}

/// The error for `SYNC` or `PSYNC` while replies are unsent. The replica would mistake them for replication
/// data.
pub(crate) const PENDING_OUTPUT: CmdError =
    CmdError::new("ERR SYNC and PSYNC are invalid with pending output");
