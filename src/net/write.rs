//! The write half of an event loop iteration. Output is sent in the order in which clients produced it. With
//! io_uring, one system call sends the output of many clients. The ordinary write path then handles whatever
//! is left, including errors.

use super::Reactor;
use super::connection::{WRITE_BUDGET, is_reset};
use aikv_clients::client::{ClientRole, CloseMode};
use aikv_db::client_id::ClientIndex;
use aikv_sys::uring::SOCKETS_MAX;
use std::os::fd::BorrowedFd;

impl Reactor {
    pub(super) fn send_replies(&mut self) {
        let spare = std::mem::take(&mut self.pending_write);
        let mut pending = self.server.clients.take_pending_writes(spare);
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
        pending.clear();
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
        if indexes.len() < 2 || self.uring.is_none() {
            return 0;
        }
        // A reused client index may be on the list twice, and its output must not be sent twice.
        let is_batchable = |index: &&ClientIndex| {
            self.server.clients.is_write_pending(**index)
                && self.server.clients.client_for_write(**index).is_some()
                && self.batchable_output(**index).is_some()
        };
        let indexes = &indexes[..indexes.iter().take(SOCKETS_MAX).take_while(is_batchable).count()];
        let Some(mut uring) = self.uring.take_if(|_| indexes.len() > 1) else { return 0 };
        let sent = uring.send(indexes.iter().map_while(|index| self.batchable_output(*index)));
        self.uring = Some(uring);
        for (index, already_sent) in indexes.iter().zip(sent) {
            self.send(*index, already_sent);
        }
        indexes.len()
    }

    /// Returns the client's socket and output if all of the output can be sent now as one plaintext slice.
    fn batchable_output(&self, index: ClientIndex) -> Option<(BorrowedFd<'_>, &[u8])> {
        let client = self.server.clients.get(index).filter(|c| !c.has_held_output() && c.close.is_none())?;
        let socket = self.connections.get(index)?.batchable_socket()?;
        Some((socket, client.reply.as_contiguous().filter(|bytes| !bytes.is_empty())?))
    }

    /// Writes the client's output, except for replies that are held until a write is durable. `batch_send`
    /// has just sent the first `already_sent` bytes.
    fn send(&mut self, index: ClientIndex, already_sent: usize) {
        let Some(client) = self.server.clients.client_for_write(index) else { return };
        let Some(connection) = self.connections.get_mut(index) else { return self.hand_over_output(index) };
        if client.close == Some(CloseMode::Now) {
            return;
        }
        let sendable = client.sendable_bytes(self.server.repl_stream.durable_offset());
        // Other clients produce the output of these, which would fall behind once iterations get long.
        let is_fed = client.role == ClientRole::Replica || client.subscriptions.is_some();
        let budget = if is_fed { usize::MAX } else { WRITE_BUDGET };
        let result = connection.write(&mut client.reply, sendable, budget, already_sent);
        let has_input = || client.query_buf.has_more() || connection.is_readable();
        let has_stream = || self.server.replication.has_buffered_stream(client.id);
        if result.as_ref().is_err_and(is_reset)
            && ((client.runs_after_reset() && has_input()) || has_stream())
        {
            // The connection is closed when reading fails too, after the remaining requests have run.
            client.discard_output();
            self.server.clients.end_backpressure(index);
            return self.enqueue_next(index);
        }
        let may_resume = client.is_paused() && matches!(result, Ok(1..));
        let mut drained_over_soft_limit = false;
        if let Ok(n) = result {
            client.bytes_out += n as u64;
            if n > 0 {
                client.info.last_active_at = self.server.time.now.mono();
                drained_over_soft_limit = client.buffer_stats.is_over_soft_limit();
            }
            self.server.stats.counters.net_output_bytes += n as u64;
            if client.role == ClientRole::Replica {
                self.server.replication.stats.output_bytes += n as u64;
            }
            self.server.stats.counters.writes += 1;
        }
        let all_sent = client.reply.is_empty();
        // A client with held replies is scheduled again when they become durable.
        let held = client.sendable_bytes(self.server.repl_stream.durable_offset()) == 0;
        let should_close = result.is_err() || (all_sent && client.close == Some(CloseMode::AfterReply));
        connection.blocked_on_write = result.is_ok() && !all_sent && !connection.is_writable();
        // `Connection::write` sends a limited number of bytes per call. If it reached that limit before the
        // socket buffer was full, no writable event will follow, so the client must be scheduled again.
        let has_more = result.is_ok() && !all_sent && !held && connection.is_writable();
        if drained_over_soft_limit {
            self.server.clients.on_output_written(index);
        }
        if has_more {
            self.server.clients.schedule_write(index);
        }
        if may_resume {
            self.enqueue_next(index);
        }
        if should_close {
            self.server.close_client(index, CloseMode::Now);
        }
    }
}
