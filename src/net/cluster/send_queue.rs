//! The send queue of a node-to-node connection. Short writes are copied into one buffer. Large payloads are
//! shared between all connections that send them.

use aikv_sys::alloc::ledger::Buffer;
use bytes::Bytes;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice};

/// Maximum bytes sent on one connection per iteration.
const SEND_MAX: usize = 1 << 20;
/// Maximum number of chunks in one system call.
const SLICES_MAX: usize = 16;
/// Maximum buffer capacity in bytes that an idle connection retains.
pub(super) const IDLE_CAPACITY_MAX: usize = 256 * 1024;

/// A FIFO of bytes waiting to be written to a socket.
#[derive(Default)]
pub(super) struct SendQueue {
    chunks: VecDeque<Bytes>,
    /// Copied bytes that follow the last chunk.
    tail: Buffer,
    /// Bytes already sent from the first chunk, or from `tail` if there are no chunks.
    sent: usize,
    length: usize,
}

impl SendQueue {
    /// Returns the number of unsent bytes.
    pub(super) fn len(&self) -> usize {
        self.length
    }

    /// Appends a copy of `bytes`.
    pub(crate) fn push_copy(&mut self, bytes: &[u8]) {
        // A tail that kept growing would double its capacity, and be copied each time.
        if self.tail.len() + bytes.len() > IDLE_CAPACITY_MAX {
            self.seal_tail();
        }
        self.tail.extend_from_slice(bytes);
        self.length += bytes.len();
    }

    /// Appends `bytes`, which must not be empty, without copying.
    pub(crate) fn push_shared(&mut self, bytes: Bytes) {
        self.seal_tail();
        self.length += bytes.len();
        self.chunks.push_back(bytes);
    }

    fn seal_tail(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push_back(std::mem::take(&mut self.tail).into());
        }
    }

    /// Inserts `bytes` at the front. Call this only before any of the queued bytes have been sent.
    pub(crate) fn push_front(&mut self, bytes: Vec<u8>) {
        self.length += bytes.len();
        self.chunks.push_front(bytes.into());
    }

    /// Moves all bytes from `other` to the end of this queue. Call this only before any of the bytes in
    /// `other` have been sent.
    pub(super) fn append(&mut self, other: &mut SendQueue) {
        self.seal_tail();
        other.seal_tail();
        self.length += std::mem::take(&mut other.length);
        self.chunks.append(&mut other.chunks);
    }

    /// Writes until the queue is empty, the socket is full or [`SEND_MAX`] is reached. Returns true in the
    /// last case: the caller must call again without waiting for an event.
    pub(super) fn send(
        &mut self,
        mut write: impl FnMut(&[IoSlice<'_>]) -> io::Result<usize>,
    ) -> io::Result<bool> {
        let mut left = SEND_MAX;
        while left > 0 && self.length > 0 {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let count = self.gather(&mut slices, left);
            match write(&slices[..count]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(n) => {
                    self.sent += n;
                    self.length -= n;
                    left -= n;
                    self.discard_sent();
                }
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::NotConnected) => {
                    return Ok(false);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self.length > 0)
    }

    /// Fills `slices` with the next unsent bytes, up to `max_bytes`. Returns the number of slices.
    fn gather<'a>(&'a self, slices: &mut [IoSlice<'a>], mut max_bytes: usize) -> usize {
        let (mut count, mut skip) = (0, self.sent);
        for chunk in self.chunks.iter().map(|chunk| &chunk[..]).chain([&self.tail[..]]).take(slices.len()) {
            let unsent = &chunk[std::mem::take(&mut skip)..];
            let part = &unsent[..unsent.len().min(max_bytes)];
            if part.is_empty() {
                break;
            }
            slices[count] = IoSlice::new(part);
            max_bytes -= part.len();
            count += 1;
        }
        count
    }

    fn discard_sent(&mut self) {
        while let Some(chunk) = self.chunks.pop_front_if(|chunk| chunk.len() <= self.sent) {
            self.sent -= chunk.len();
        }
        // Otherwise a connection that never drains would keep everything it has sent.
        if self.chunks.is_empty() && self.sent > self.tail.len() / 2 {
            self.tail.edit(|tail| drop(tail.drain(..std::mem::take(&mut self.sent))));
        }
        if self.tail.is_empty() && self.tail.capacity() > IDLE_CAPACITY_MAX {
            self.tail = Buffer::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The budget keeps a large payload from delaying heartbeats on other connections.
    #[test]
    fn large_payload_is_sent_over_several_iterations() {
        let mut queue = SendQueue::default();
        queue.push_shared(vec![0; 10 * SEND_MAX].into());
        for left in (0..10).rev() {
            assert!(queue.send(|slices| Ok(slices[0].len())).is_ok_and(|more| more == (left > 0)));
            assert_eq!(queue.len(), left * SEND_MAX);
        }
    }

    #[test]
    fn bytes_are_sent_in_order_and_buffer_is_released() {
        let (mut queue, mut other) = (SendQueue::default(), SendQueue::default());
        queue.push_copy(b"cd");
        queue.push_front(b"ab".to_vec());
        queue.push_shared(Bytes::from_static(b"efg"));
        other.push_copy(b"hi");
        queue.append(&mut other);
        for _ in 0..300_000 {
            queue.push_copy(b"jkl");
        }
        let mut received = Vec::new();
        for iteration in 1.. {
            if queue.len() == 0 {
                break;
            }
            let mut writes = 0;
            let sent = queue.send(|slices| {
                writes += 1;
                if writes > 3 {
                    return Err(ErrorKind::WouldBlock.into());
                }
                let before = received.len();
                received.extend(slices.iter().flat_map(|slice| slice.iter().copied()).take(iteration * 7));
                Ok(received.len() - before)
            });
            assert!(sent.is_ok());
        }
        assert_eq!(received, [&b"abcdefghi"[..], &b"jkl".repeat(300_000)].concat());
        assert!(other.len() == 0 && queue.chunks.is_empty() && queue.tail.capacity() <= IDLE_CAPACITY_MAX);
    }
}
