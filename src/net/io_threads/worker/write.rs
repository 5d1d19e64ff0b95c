//! The write half of a worker's iteration. A worker buffers no output. If a socket is full, the worker drops
//! the unwritten output, and the main thread sends it again after `Report::Writable`. More output for that
//! socket may already be in the mailbox. Writing it would leave a gap, so the worker drops it too.

use super::{Sockets, Worker};
use crate::net::connection::is_reset;
use crate::net::io_threads::message::{FromWorker, Output, Payload, PeerState, Report};
use aikv_sys::uring::SOCKETS_MAX;
use std::io::IoSlice;
use std::os::fd::BorrowedFd;

/// Maximum number of messages per `writev` call.
const PARTS_MAX: usize = 32;

/// An output message and its position in the batch. The position is used only if the payload was copied into
/// the batch.
pub(super) struct QueuedOutput {
    output: Output,
    position: usize,
}

impl QueuedOutput {
    /// Moves `position` past the message's payload.
    pub(super) fn new(output: Output, position: &mut usize) -> QueuedOutput {
        let start = *position;
        if let Payload::Copied(len) = output.payload {
            *position += len;
        }
        QueuedOutput { output, position: start }
    }

    fn bytes<'a>(&'a self, batch: &'a [u8]) -> &'a [u8] {
        match &self.output.payload {
            Payload::Copied(len) => &batch[self.position..][..*len],
            Payload::Shared(bytes) => bytes,
        }
    }

    fn is_continued_by(&self, next: &QueuedOutput, batch: &[u8]) -> bool {
        let end = self.output.offset + self.bytes(batch).len() as u64;
        next.output.token == self.output.token && next.output.offset == end
    }

    /// Returns the socket's descriptor if this output can be part of a batched write. The output must start
    /// exactly where the connection's last write ended.
    fn batchable_socket<'a>(&self, sockets: &'a Sockets) -> Option<BorrowedFd<'a>> {
        let socket = sockets.get(self.output.token)?;
        let is_next = socket.written == self.output.offset && socket.peer < PeerState::Reset;
        socket.connection.batchable_socket().filter(|_| is_next)
    }
}

impl Worker {
    /// Writes the queued output. `batch` holds the copied payloads.
    pub(super) fn write_outputs(&mut self, batch: &[u8]) {
        let mut outputs = std::mem::take(&mut self.outputs);
        let mut rest = &outputs[..];
        while !rest.is_empty() {
            let mut count = self.batch_write(rest, batch);
            if count == 0 {
                let is_run = |pair: &&[QueuedOutput]| pair[0].is_continued_by(&pair[1], batch);
                count = 1 + rest.windows(2).take(PARTS_MAX - 1).take_while(is_run).count();
                self.write_parts(&rest[..count], batch, 0);
            }
            rest = &rest[count..];
        }
        outputs.clear();
        self.outputs = outputs;
    }

    /// Writes a prefix of `outputs` to different connections in one system call. Returns the length of that
    /// prefix, which is 0 if batching is not possible.
    fn batch_write(&mut self, outputs: &[QueuedOutput], batch: &[u8]) -> usize {
        let Some(uring) = &mut self.uring else { return 0 };
        let sends = outputs.iter().enumerate().take(SOCKETS_MAX).map_while(|(i, output)| {
            let is_whole = outputs.get(i + 1).is_none_or(|next| !output.is_continued_by(next, batch));
            Some((output.batchable_socket(&self.sockets).filter(|_| is_whole)?, output.bytes(batch)))
        });
        let count = sends.clone().count();
        if count < 2 {
            return 0;
        }
        let sent = uring.send(sends);
        for (output, already_sent) in outputs[..count].chunks(1).zip(sent) {
            self.write_parts(output, batch, already_sent);
        }
        count
    }

    /// Writes consecutive parts of one client's output. The first `already_sent` bytes were just sent by a
    /// batched write.
    fn write_parts(&mut self, parts: &[QueuedOutput], batch: &[u8], already_sent: usize) {
        let Output { token, offset, .. } = parts[0].output;
        let Some(socket) = self.sockets.get_mut(token) else { return };
        if socket.written != offset || socket.peer >= PeerState::Reset {
            return;
        }
        let mut slices = [IoSlice::new(&[]); PARTS_MAX];
        for (slice, part) in slices.iter_mut().zip(parts) {
            *slice = IoSlice::new(part.bytes(batch));
        }
        match socket.connection.write_slices(&mut slices[..parts.len()], already_sent) {
            Ok(0) => {}
            Ok(n) => {
                socket.written += n as u64;
                self.outgoing.push_lazily(FromWorker { token, report: Report::Written(n) });
            }
            Err(error) if is_reset(&error) => socket.report_reset(&mut self.outgoing),
            Err(_) => socket.report_peer(PeerState::Broken, &mut self.outgoing),
        }
    }
}
