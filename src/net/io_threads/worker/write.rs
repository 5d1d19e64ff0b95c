//! The write half of a worker's iteration. A worker buffers no output. If a socket is full, the worker drops
//! the unwritten output, and the main thread sends it again after `Report::Writable`. More output for that
//! socket may already be in the mailbox. Writing it would leave a gap, so the worker drops it too.

use super::Worker;
use crate::net::io_threads::message::{FromWorker, Output, Payload, Report};
use crate::net::{Poller, batch};
use std::io::IoSlice;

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
        next.output.index == self.output.index && next.output.offset == end
    }
}

impl<P: Poller> Worker<P> {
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
        let sent = batch::send(&mut self.poller, outputs.len(), |i| {
            let (queued, socket) = (&outputs[i], self.sockets.get(outputs[i].output.index)?);
            let is_next = socket.written == queued.output.offset;
            let is_whole = outputs.get(i + 1).is_none_or(|next| !queued.is_continued_by(next, batch));
            (is_next && is_whole).then(|| (&socket.connection, queued.bytes(batch)))
        });
        let Some((count, sent)) = sent else { return 0 };
        for (output, already_sent) in outputs[..count].chunks(1).zip(sent) {
            self.write_parts(output, batch, already_sent);
        }
        count
    }

    /// Writes consecutive parts of one client's output. The first `already_sent` bytes were just sent by a
    /// batched write.
    fn write_parts(&mut self, parts: &[QueuedOutput], batch: &[u8], already_sent: usize) {
        let Output { index, offset, .. } = parts[0].output;
        let Some(socket) = self.sockets.get_mut(index) else { return };
        if socket.written != offset {
            return;
        }
        let mut slices = [IoSlice::new(&[]); PARTS_MAX];
        for (slice, part) in slices.iter_mut().zip(parts) {
            *slice = IoSlice::new(part.bytes(batch));
        }
        if let n @ 1.. = socket.connection.write_slices(&mut slices[..parts.len()], already_sent) {
            socket.written += n as u64;
            self.outgoing.push_lazily(FromWorker { index, report: Report::Written(n) });
        }
        if socket.connection.peer() != socket.reported_peer {
            self.sockets.enqueue(index);
        }
    }
}
