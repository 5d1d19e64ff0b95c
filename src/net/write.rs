//! The write half of an event loop iteration. Output is sent in the order in which clients produced it. With
//! io_uring, one system call sends the output of many clients. The ordinary write path then handles whatever
//! is left, including errors.

use super::connection::WRITE_BUDGET;
use super::{Host, Reactor, batch};
use aikv_clients::client::{ClientRole, CloseMode};
use aikv_db::client_id::ClientIndex;

impl<H: Host> Reactor<H> {
    pub(super) fn send_replies(&mut self) {
        let spare = std::mem::take(&mut self.pending_write);
        let pending = self.server.clients.take_pending_writes(spare);
        let mut rest = &pending[..];
        while let Some(&first) = rest.first() {
            let batched = self.batch_send(rest);
            if batched == 0 {
                self.send(first, 0);
            }
            rest = &rest[batched.max(1)..];
            if !rest.is_empty() && self.server.keyspace.is_scanning() {
                self.server.scan_between_replies();
            }
        }
        self.pending_write = pending;
    }

    /// Gives the transfers of full resyncs time in proportion to the iteration. A replica's output buffer
    /// holds 1 MiB, so a single refill would limit a transfer to 20 MB/s when iterations take 50 ms.
    pub(super) fn send_rdb_transfers(&mut self) {
        if !self.server.replica_output().can_continue_rdb_transfers() {
            return;
        }
        let deadline_ns = self.server.proportional_deadline_ns();
        while self.server.replica_output().can_continue_rdb_transfers()
            && self.server.time.clock.mono_ns() < deadline_ns
        {
            self.server.with_primary(|primary| primary.continue_rdb_transfers());
            self.send_replies();
        }
    }

    /// Sends the output of the first clients in `indexes` with one system call. Returns the number of clients
    /// handled, which is 0 if batching is not possible.
    fn batch_send(&mut self, indexes: &[ClientIndex]) -> usize {
        let batch = batch::send(&mut self.poller, indexes.len(), |i| {
            let client =
                self.server.clients.get(indexes[i]).filter(|c| !c.has_held_output() && c.close.is_none())?;
            Some((
                self.connections.get(indexes[i])?,
                client.reply.as_contiguous().filter(|bytes| !bytes.is_empty())?,
            ))
        });
        let Some((count, sent)) = &batch else { return 0 };
        for (index, already_sent) in indexes[..*count].iter().zip(sent) {
            self.send(*index, *already_sent);
        }
        *count
    }

    /// Writes the client's output, except for replies that are held until a write is durable. `batch_send`
    /// has just sent the first `already_sent` bytes.
    fn send(&mut self, index: ClientIndex, already_sent: usize) {
        let Some(client) = self.server.clients.get_mut(index) else { return };
        let Some(connection) = self.connections.get_mut(index) else { return self.hand_over_output(index) };
        if client.close == Some(CloseMode::Now) {
            return;
        }
        let sendable = client.sendable_bytes(self.server.repl_stream.durable_offset());
        // Other clients produce the output of these, which would fall behind once iterations get long.
        let is_fed = client.role == ClientRole::Replica || client.subscriptions.is_some();
        let budget = if is_fed { usize::MAX } else { WRITE_BUDGET };
        let n = connection.write(&mut client.reply, sendable, budget, already_sent);
        client.bytes_out += n as u64;
        if n > 0 {
            client.info.last_active_at = self.server.time.now.mono();
        }
        self.server.stats.counters.net_output_bytes += n as u64;
        if client.role == ClientRole::Replica {
            self.server.replication.stats.output_bytes += n as u64;
        }
        self.server.stats.counters.writes += 1;
        let all_sent = client.reply.is_empty();
        let should_close = all_sent && client.close == Some(CloseMode::AfterReply);
        // If the budget was used up before the socket buffer was full, no writable event will follow. A
        // client with held replies is scheduled again when they become durable.
        let has_more = !all_sent && n < sendable && connection.is_writable();
        let has_failed = !all_sent && !connection.peer().can_write();
        if has_failed || (n > 0 && client.is_paused()) {
            self.connections.enqueue(index);
        }
        if n > 0 && client.buffer_stats.is_over_soft_limit() {
            self.server.clients.on_output_written(index);
        }
        if has_more {
            self.server.clients.schedule_write(index);
        }
        if should_close {
            self.server.close_client(index, CloseMode::Now);
        }
    }
}
