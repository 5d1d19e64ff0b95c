//! The read half of a worker's iteration. Each ready connection is read once, within its input window.

use super::{Socket, Worker};
use crate::net::batch::{self, BATCH_READ_BYTES};
use crate::net::io_threads::mailbox::Batch;
use crate::net::io_threads::message::{FromWorker, Report};
use crate::net::read::READ_BUDGET;
use crate::net::{ClientSocket, Poller};
use aikv_db::client_id::ClientIndex;
use aikv_sys::uring::SOCKETS_MAX;

/// The buffer holds one batched read, or one read of a big argument.
pub(super) const READ_BUFFER_BYTES: usize = BATCH_READ_BYTES * SOCKETS_MAX;

impl<S: ClientSocket> Socket<S> {
    /// Returns the number of bytes that may be read.
    fn window_bytes(&self) -> usize {
        (self.window.end - self.received) as usize
    }

    /// Returns the number of bytes that are missing from the current big argument.
    fn missing_bytes(&self) -> usize {
        self.window.big_arg_end.saturating_sub(self.received) as usize
    }

    fn report_input(&mut self, index: ClientIndex, input: &[u8], outgoing: &mut Batch<FromWorker<S>>) {
        self.received += input.len() as u64;
        outgoing.bytes.extend_from_slice(input);
        outgoing.push(FromWorker { index, report: Report::Input(input.len()) });
    }

    fn read(&mut self, index: ClientIndex, buffer: &mut [u8], outgoing: &mut Batch<FromWorker<S>>) {
        let budget = self.missing_bytes().clamp(READ_BUDGET, buffer.len()).min(self.window_bytes());
        if budget > 0
            && let n @ 1.. = self.connection.read_into(&mut buffer[..budget])
        {
            self.report_input(index, &buffer[..n], outgoing);
        }
    }
}

impl<P: Poller> Worker<P> {
    pub(super) fn read_ready_sockets(&mut self) {
        let ready = self.sockets.take_queue(std::mem::take(&mut self.spare_ready));
        for indexes in ready.chunks(SOCKETS_MAX) {
            let has_data = self.batch_read(indexes);
            for (&index, was_read) in indexes.iter().zip(has_data) {
                if !was_read {
                    self.sockets[index].read(index, &mut self.read_buffer, &mut self.outgoing);
                }
                self.finish_read(index);
            }
        }
        self.spare_ready = ready;
    }

    /// Returns, for each position in `indexes`, whether data was read.
    fn batch_read(&mut self, indexes: &[ClientIndex]) -> [bool; SOCKETS_MAX] {
        let mut has_data = [false; SOCKETS_MAX];
        let find = |index| {
            let socket = self.sockets.get(index)?;
            (socket.window_bytes() >= BATCH_READ_BYTES).then_some(&socket.connection)
        };
        let inputs = batch::receive::<_, SOCKETS_MAX>(&mut self.poller, indexes, &mut self.read_buffer, find);
        for ((&index, input), has_data) in indexes.iter().zip(inputs.iter().flatten()).zip(&mut has_data) {
            if !input.is_empty() {
                let socket = &mut self.sockets[index];
                socket.connection.record_read(input.len(), BATCH_READ_BYTES);
                socket.report_input(index, input, &mut self.outgoing);
                *has_data = true;
            }
        }
        has_data
    }

    /// Queues a connection that may have more input. Reports a disconnect even before EOF, because the input
    /// window of a blocked client may never advance.
    fn finish_read(&mut self, index: ClientIndex) {
        let socket = &mut self.sockets[index];
        let (peer, missing) = (socket.connection.peer(), socket.missing_bytes());
        self.low_water_marks.update(index, &mut socket.connection, missing);
        if std::mem::replace(&mut socket.reported_peer, peer) != peer {
            self.outgoing.push(FromWorker { index, report: Report::Peer(peer) });
        }
        if socket.connection.is_readable() && socket.window_bytes() > 0 {
            self.sockets.enqueue(index);
        }
    }

    pub(super) fn reset_low_water_marks(&mut self) {
        for index in self.low_water_marks.take_due(self.now()) {
            if let Some(socket) = self.sockets.get_mut(index) {
                socket.connection.set_low_water_mark(None);
            }
        }
    }
}
