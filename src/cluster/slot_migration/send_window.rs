//! The byte stream of a slot export, with flow control and retransmission.

use aikv_db::propagation::ReplOffset;
use aikv_db::resp::push_request;
use aikv_sys::clock::MonoMs;
use bytes::{Buf, BytesMut};

/// Maximum unacknowledged bytes in a migration stream. The target applies all of them in one event loop
/// iteration.
pub(super) const WINDOW_BYTES: usize = 512 * 1024;
/// Maximum size of one chunk of the stream.
const CHUNK_BYTES: usize = 64 * 1024;
/// Unacknowledged chunks are retransmitted after this long.
pub(super) const RETRANSMIT_INTERVAL_MS: u64 = 300;

/// The stream up to `stream_offset` may be sent once the shard has committed `repl_offset`.
#[derive(Clone, Copy)]
struct PendingRelease {
    stream_offset: u64,
    repl_offset: ReplOffset,
}

/// The part of the stream that the target has not acknowledged.
pub(crate) struct SendWindow {
    /// The stream from `acked_offset` on.
    unacked: BytesMut,
    /// Stream offset just past the last key's RESTORE or DEL command.
    last_key_offset: u64,
    acked_offset: u64,
    sent_offset: u64,
    /// The stream up to this offset contains only committed data, and may be sent.
    released_offset: u64,
    pending_release: Option<PendingRelease>,
    /// When the target last acknowledged data or the stream was last retransmitted.
    last_progress: MonoMs,
}

impl SendWindow {
    pub(super) fn new(now: MonoMs) -> SendWindow {
        SendWindow {
            unacked: BytesMut::new(),
            last_key_offset: 0,
            acked_offset: 0,
            sent_offset: 0,
            released_offset: 0,
            pending_release: None,
            last_progress: now,
        }
    }

    pub(crate) fn unacked(&self) -> &[u8] {
        &self.unacked
    }

    pub(super) fn has_space(&self) -> bool {
        self.unacked.len() < WINDOW_BYTES
    }

    pub(crate) fn end_offset(&self) -> u64 {
        self.acked_offset + self.unacked.len() as u64
    }

    /// Returns the number of unacknowledged bytes after the last key's RESTORE or DEL command. These bytes
    /// are forwarded writes. Key data is excluded, so that one large value does not count as lag.
    pub(super) fn lag_bytes(&self) -> u64 {
        self.end_offset() - self.last_key_offset.max(self.acked_offset)
    }

    /// Appends the RESTORE or DEL command for a key.
    pub(super) fn push_key<'a>(&mut self, args: impl ExactSizeIterator<Item = &'a [u8]>) {
        self.push(args);
        self.last_key_offset = self.end_offset();
    }

    pub(super) fn push<'a>(&mut self, args: impl ExactSizeIterator<Item = &'a [u8]>) {
        let mut bytes = Vec::new();
        push_request(&mut bytes, args);
        self.unacked.extend_from_slice(&bytes);
    }

    /// Allows sending the part of the stream that contains only committed data. `executed` and `committed`
    /// are the offsets up to which this shard has executed and committed its writes.
    ///
    /// The source can lose uncommitted writes in a failover. If the target had received those writes, a
    /// lagging replica of the target could return them to a client after a later attempt has moved the slots.
    pub(super) fn release_committed(&mut self, executed: ReplOffset, committed: ReplOffset) {
        if executed <= committed {
            self.released_offset = self.end_offset();
            self.pending_release = None;
            return;
        }
        if let Some(release) = self.pending_release.take_if(|release| release.repl_offset <= committed) {
            self.released_offset = release.stream_offset;
        }
        if self.pending_release.is_none() && !self.is_released() {
            self.pending_release =
                Some(PendingRelease { stream_offset: self.end_offset(), repl_offset: executed });
        }
    }

    /// Returns true if no part of the stream is waiting for a commit.
    pub(super) fn is_released(&self) -> bool {
        self.released_offset == self.end_offset()
    }

    /// Rewinds the send position to the first unacknowledged byte if the target has made no progress for a
    /// while.
    pub(super) fn maybe_rewind(&mut self, now: MonoMs) {
        if self.sent_offset > self.acked_offset && now >= self.last_progress.plus_ms(RETRANSMIT_INTERVAL_MS) {
            self.sent_offset = self.acked_offset;
            self.last_progress = now;
        }
    }

    /// Returns the offset and the bytes of the next chunk that the window allows, and marks the chunk as
    /// sent.
    pub(super) fn next_chunk(&mut self) -> Option<(u64, Vec<u8>)> {
        let offset = self.sent_offset;
        let start = (offset - self.acked_offset) as usize;
        let released = self.released_offset.saturating_sub(self.acked_offset) as usize;
        if start >= released.min(WINDOW_BYTES) {
            return None;
        }
        let bytes = self.unacked[start..(start + CHUNK_BYTES).min(released)].to_vec();
        self.sent_offset += bytes.len() as u64;
        Some((offset, bytes))
    }

    /// Discards the stream up to `offset`. Ignores offsets that are stale or beyond the end.
    pub(crate) fn ack(&mut self, offset: u64, now: MonoMs) {
        if (self.acked_offset + 1..=self.end_offset()).contains(&offset) {
            self.unacked.advance((offset - self.acked_offset) as usize);
            self.acked_offset = offset;
            self.sent_offset = self.sent_offset.max(offset);
            self.last_progress = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sendable_bytes(window: &mut SendWindow) -> usize {
        std::iter::from_fn(|| window.next_chunk()).map(|(_, bytes)| bytes.len()).sum()
    }

    #[test]
    fn data_is_sent_only_after_the_writes_that_preceded_it_are_committed() {
        let mut window = SendWindow::new(MonoMs::default());
        window.push_key([&b"first"[..]].into_iter());
        let first_len = window.unacked().len();
        window.release_committed(ReplOffset(10), ReplOffset(5));
        assert_eq!(sendable_bytes(&mut window), 0);

        // Later writes must not delay the first key.
        window.push([&b"second"[..]].into_iter());
        window.release_committed(ReplOffset(20), ReplOffset(10));
        assert_eq!(sendable_bytes(&mut window), first_len);
        assert!(!window.is_released());

        window.release_committed(ReplOffset(30), ReplOffset(20));
        assert_eq!(sendable_bytes(&mut window), window.unacked().len() - first_len);
        assert!(window.is_released());
    }
}
