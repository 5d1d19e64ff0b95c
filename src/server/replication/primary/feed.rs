//! Feeds the replicas and processes their acknowledgments.
//!
//! Replica output buffers are filled only here: once per event-loop iteration before replies are sent, and
//! again afterward while an RDB transfer can continue. The data comes from the pipe of a diskless RDB
//! transfer, the RDB file or the in-memory stream. All replicas receive the same stream bytes.

use super::Primary;
use super::full_resync::StreamStart;
use crate::server::exec::held_replies::hold_output;
use aikv_clients::client::{Client, Clients, HeldReply};
use aikv_db::client_id::ClientId;
use aikv_db::propagation::{ReplOffset, ReplStream, SinkAck};
use aikv_persistence::replication::Replication;
use aikv_persistence::replication::replicas::{RdbTarget, Replica, ReplicaState};
use aikv_sys::alloc::ledger::Buffer;
use aikv_sys::log;
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Read};

/// A replica's output buffer is refilled only while it holds fewer bytes than this, plus the bytes that the
/// iteration has added to the stream. So a replica that reads fast enough never falls behind.
const OUTPUT_HIGH_WATER_BYTES: usize = 1 << 20;
/// Maximum number of bytes taken from the stream or a file at once.
const CHUNK_BYTES: usize = 256 * 1024;
/// Chunks of at least this size are shared between output buffers instead of copied.
const MIN_SHARED_CHUNK_BYTES: usize = 8 * 1024;

/// The state that determines whether replicas can be sent more data.
pub(crate) struct ReplicaOutput<'a> {
    pub(super) replication: &'a Replication,
    pub(super) repl_stream: &'a ReplStream,
    pub(super) clients: &'a Clients,
}

impl ReplicaOutput<'_> {
    /// Returns true if a replica has unsent data and free output buffer space.
    pub(crate) fn is_pending(&self) -> bool {
        let end = self.repl_stream.end_offset();
        let has_unsent_data = |replica: &Replica| match &replica.state {
            _ if !replica.pending_preamble.is_empty() => true,
            ReplicaState::SendBulk(..) => true,
            ReplicaState::Online { streaming: true } => {
                replica.sink.is_some_and(|sink| self.repl_stream.read_offset(sink) < end)
            }
            _ => false,
        };
        self.replication.replicas.iter().any(|(_, r)| has_unsent_data(r) && self.has_output_space(r))
            || self.can_read_rdb_pipe()
    }

    fn has_output_space(&self, replica: &Replica) -> bool {
        let client = self.clients.get(replica.client_index);
        client.is_some_and(|c| c.close.is_none() && c.reply.pending_bytes() < OUTPUT_HIGH_WATER_BYTES)
    }

    /// Returns a replica that receives the RDB file and has free output buffer space.
    fn replica_ready_for_rdb_file(&self) -> Option<ClientId> {
        let is_ready =
            |r: &Replica| matches!(r.state, ReplicaState::SendBulk(..)) && self.has_output_space(r);
        self.replication.replicas.iter().find(|(_, replica)| is_ready(replica)).map(|(id, _)| id)
    }

    /// Returns true if [`Primary::continue_rdb_transfers`] can produce output now.
    pub(crate) fn can_continue_rdb_transfers(&self) -> bool {
        self.can_read_rdb_pipe() || self.replica_ready_for_rdb_file().is_some()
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
}

impl Primary<'_> {
    pub(super) fn output(&self) -> ReplicaOutput<'_> {
        ReplicaOutput { replication: self.replication, repl_stream: self.repl_stream, clients: self.clients }
    }

    /// Fills the output buffers of all replicas.
    pub(super) fn feed_all(&mut self) {
        self.pump_rdb_pipe();
        for id in self.replication.replicas.ids() {
            self.feed_replica(id);
        }
        self.replication.fed_offset = self.repl_stream.end_offset();
        self.repl_stream.trim();
    }

    /// Refills the output buffers of replicas that receive an RDB. Sends nothing of the stream.
    pub(crate) fn continue_rdb_transfers(&mut self) {
        self.pump_rdb_pipe();
        if let Some(id) = self.output().replica_ready_for_rdb_file() {
            self.feed_replica(id);
        }
    }

    pub(super) fn feed_replica(&mut self, id: ClientId) {
        let Some(replica) = self.replication.replicas.get_mut(id) else { return };
        let has_unread = replica
            .sink
            .is_some_and(|sink| self.repl_stream.read_offset(sink) < self.repl_stream.end_offset());
        let reads_file = matches!(replica.state, ReplicaState::SendBulk(..));
        if replica.pending_preamble.is_empty() && !has_unread && !reads_file {
            return;
        }
        let Some(mut client) = self.clients.check_out(replica.client_index) else { return };
        if client.close.is_some() {
            return self.clients.check_in(client);
        }
        let start = client.output_end();
        client.reply.raw(&std::mem::take(&mut replica.pending_preamble));
        let mut complete = false;
        match &mut replica.state {
            ReplicaState::SendBulk(file, left) => match fill_from_file(&mut client, file, left) {
                Ok(()) => complete = *left == 0,
                Err(error) => {
                    log::warn!("Read error sending DB to replica: {error}");
                    client.close_now();
                }
            },
            ReplicaState::Online { streaming: true } => {
                let Some(sink) = replica.sink else { unreachable!("a streaming replica has a sink") };
                let new_bytes = self.repl_stream.end_offset().0.saturating_sub(self.replication.fed_offset.0);
                while client.reply.pending_bytes() < OUTPUT_HIGH_WATER_BYTES + new_bytes as usize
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
        self.check_in_replica(client, start);
        if complete {
            self.put_replica_online(id, StreamStart::Now);
        }
    }

    pub(super) fn write_to_replica(&mut self, id: ClientId, write: impl FnOnce(&mut Client)) {
        let Some(replica) = self.replication.replicas.get_mut(id) else { return };
        let Some(mut client) = self.clients.check_out(replica.client_index) else { return };
        let start = client.output_end();
        if client.close.is_none() {
            client.reply.raw(&std::mem::take(&mut replica.pending_preamble));
            write(&mut client);
        }
        self.check_in_replica(client, start);
    }

    /// Checks in a replica that has new output from offset `start` on. In a cluster, that output is held
    /// until the writes in it are committed, whether it belongs to the snapshot or to the stream.
    fn check_in_replica(&mut self, mut client: Box<Client>, start: u64) {
        if self.is_node
            && client.output_end() > start
            && let Some(replica) = self.replication.replicas.get(client.id)
        {
            let repl_offset =
                replica.sink.map_or(replica.start_offset, |sink| self.repl_stream.read_offset(sink));
            let held = HeldReply { output_offset: start, repl_offset, wrote: false };
            hold_output(self.clients, self.repl_stream, &mut client, held);
        }
        self.clients.check_in(client);
    }

    /// Handles `REPLCONF ACK`. `fsynced` is the offset of the optional `FACK` argument. Disconnects the
    /// replica if it acknowledges bytes that this server never sent to it.
    pub(crate) fn handle_replica_ack(
        &mut self,
        client: &mut Client,
        written: ReplOffset,
        fsynced: Option<ReplOffset>,
    ) {
        let now = self.now;
        let Some(replica) = self.replication.replicas.get_mut(client.id) else { return };
        replica.last_ack_at = now;
        if replica.is_online() {
            replica.state = ReplicaState::Online { streaming: true };
        }
        let Some(sink) = replica.sink else { return };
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
    }
}

/// Fills a replica's output buffer from the RDB file.
fn fill_from_file(client: &mut Client, file: &mut File, left: &mut u64) -> io::Result<()> {
    while *left > 0 && client.reply.pending_bytes() < OUTPUT_HIGH_WATER_BYTES {
        let mut chunk = Buffer::zeroed(CHUNK_BYTES.min(usize::try_from(*left).unwrap_or(CHUNK_BYTES)));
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
