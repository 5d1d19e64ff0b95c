//! The read half of a worker's iteration. Each ready connection is read once, within its input window.

use super::{Socket, Worker};
use crate::net::LOW_WATER_RESET_INTERVAL_MS;
use crate::net::connection::ReadResult;
use crate::net::io_threads::mailbox::Batch;
use crate::net::io_threads::message::{FromWorker, PeerState, Report};
use crate::net::read::{BATCH_READ_BYTES, READ_BUDGET, SHORT_INPUT};
use aikv_sys::uring::SOCKETS_MAX;
use std::os::fd::BorrowedFd;

/// The buffer holds one batched read, or one read of a big argument.
pub(super) const READ_BUFFER_BYTES: usize = BATCH_READ_BYTES * SOCKETS_MAX;

impl Socket {
    /// Returns the number of bytes that may be read.
    fn window_bytes(&self) -> usize {
        let has_ended = matches!(self.peer, PeerState::Finished | PeerState::Broken);
        if has_ended { 0 } else { (self.window.end - self.received) as usize }
    }

    /// Returns the number of bytes that are missing from the current big argument.
    fn missing_bytes(&self) -> usize {
        self.window.big_arg_end.saturating_sub(self.received) as usize
    }

    /// Returns the descriptor if the connection is eligible for a batched read, which is used for clients
    /// that have probably sent only a short request.
    fn batch_read_socket(&self) -> Option<BorrowedFd<'_>> {
        let is_short = self.connection.is_readable() && self.connection.last_read <= SHORT_INPUT;
        self.connection.batchable_socket().filter(|_| is_short && self.window_bytes() >= BATCH_READ_BYTES)
    }

    fn report_input(&mut self, input: &[u8], outgoing: &mut Batch<FromWorker>) {
        self.received += input.len() as u64;
        outgoing.bytes.extend_from_slice(input);
        self.report(Report::Input(input.len()), outgoing);
    }

    fn read(&mut self, buffer: &mut [u8], outgoing: &mut Batch<FromWorker>) {
        let budget = self.missing_bytes().clamp(READ_BUDGET, buffer.len()).min(self.window_bytes());
        if budget == 0 || !self.connection.is_readable() {
            return;
        }
        match self.connection.read_into(&mut buffer[..budget]) {
            ReadResult::Bytes(n) => self.report_input(&buffer[..n], outgoing),
            ReadResult::WouldBlock => {}
            ReadResult::Closed if self.connection.has_failed() || self.peer == PeerState::Reset => {
                self.report_peer(PeerState::Broken, outgoing)
            }
            ReadResult::Closed => self.report_peer(PeerState::Finished, outgoing),
        }
    }
}

impl Worker {
    pub(super) fn read_ready_sockets(&mut self) {
        let mut ready = std::mem::replace(&mut self.ready, std::mem::take(&mut self.spare_ready));
        for tokens in ready.chunks(SOCKETS_MAX) {
            let has_data = self.batch_read(tokens);
            for (&token, was_read) in tokens.iter().zip(has_data) {
                let Some(socket) = self.sockets.get_mut(token) else { continue };
                socket.connection.mark_dequeued();
                if !was_read {
                    socket.read(&mut self.read_buffer, &mut self.outgoing);
                }
                self.schedule_next_read(token);
            }
        }
        ready.clear();
        self.spare_ready = ready;
    }

    /// Reads from several connections in one system call. Returns, for each position in `tokens`, whether
    /// data was read.
    fn batch_read(&mut self, tokens: &[usize]) -> [bool; SOCKETS_MAX] {
        let mut has_data = [false; SOCKETS_MAX];
        let Some(uring) = self.uring.as_mut().filter(|_| tokens.len() > 1) else { return has_data };
        let sockets: [_; SOCKETS_MAX] =
            std::array::from_fn(|i| self.sockets.get(*tokens.get(i)?)?.batch_read_socket());
        if sockets.iter().flatten().count() < 2 {
            return has_data;
        }
        let lengths =
            uring.receive(sockets.into_iter().flatten().zip(self.read_buffer.chunks_mut(BATCH_READ_BYTES)));
        let submitted = sockets.map(|socket| socket.is_some());
        let results = self.read_buffer.chunks(BATCH_READ_BYTES).zip(lengths);
        for (i, (buffer, n)) in (0..tokens.len()).filter(|i| submitted[*i]).zip(results) {
            if let Some(socket) = self.sockets.get_mut(tokens[i]).filter(|_| n > 0) {
                socket.connection.record_read(n, BATCH_READ_BYTES);
                socket.report_input(&buffer[..n], &mut self.outgoing);
                has_data[i] = true;
            }
        }
        has_data
    }

    /// Queues a connection that may have more input. If its input window is used up and the client has
    /// disconnected, reports the disconnect without reading to EOF. The worker cannot wait for the window to
    /// advance, because that may never happen if the client is blocked.
    fn schedule_next_read(&mut self, token: usize) {
        let Some(socket) = self.sockets.get_mut(token) else { return };
        let is_readable = socket.connection.is_readable();
        let missing = (!is_readable).then(|| socket.missing_bytes());
        if socket.connection.set_low_water_mark(missing) {
            self.low_water_sockets.push(token);
        }
        if socket.window_bytes() > 0 {
            if is_readable {
                self.enqueue(token);
            }
        } else if socket.connection.has_failed() {
            socket.report_reset(&mut self.outgoing);
        } else if socket.connection.is_read_closed() {
            socket.report_peer(PeerState::Closing, &mut self.outgoing);
        }
    }

    /// Does for this worker what `Reactor::reset_low_water_marks` does for the main thread.
    pub(super) fn reset_low_water_marks(&mut self) {
        if self.low_water_sockets.is_empty() || self.now() < self.low_water_reset_at {
            return;
        }
        self.low_water_reset_at = self.now().plus_ms(LOW_WATER_RESET_INTERVAL_MS);
        for token in self.low_water_sockets.drain(..) {
            if let Some(socket) = self.sockets.get_mut(token) {
                socket.connection.set_low_water_mark(None);
            }
        }
    }
}
