//! The byte stream of a slot export, with flow control and retransmission.

use aikv_cluster::timing::Timing;
use aikv_db::propagation::ReplOffset;
use aikv_db::resp::push_request;
use aikv_sys::alloc::ledger::{Buffer, BufferMemory};
use aikv_sys::clock::MonoMs;
use bytes::Bytes;
use std::collections::VecDeque;

/// Maximum unacknowledged bytes in a stream to a nearby target, which may apply all of them in one event loop
/// iteration. Writes to the slots cannot outrun the window, because they get half of what it lets through.
pub(super) const WINDOW_BYTES: usize = 512 * 1024;
/// The window grows by [`WINDOW_BYTES`] for each such part of the round trip, up to [`MAX_WINDOW_FACTOR`].
const ROUND_TRIP_PER_WINDOW_MS: u64 = 10;
const MAX_WINDOW_FACTOR: u64 = 16;
const PING_INTERVAL_MS: u64 = 50;
/// The window grows only after this many pings, because a busy machine can delay any one of them.
const ROUND_TRIPS_MIN: u64 = 3;
/// Maximum size of one chunk of the stream.
const CHUNK_BYTES: usize = 64 * 1024;
/// Unacknowledged chunks are retransmitted after this long, plus two round trips.
pub(super) const RETRANSMIT_INTERVAL_MS: u64 = 300;
/// A target that has not responded for this long may be down, so clients no longer wait for it.
const SILENCE_TIMEOUT_MS: u64 = 1_000;

/// The stream up to `stream_offset` may be sent once the shard has committed `repl_offset`.
#[derive(Clone, Copy)]
struct PendingRelease {
    stream_offset: u64,
    repl_offset: ReplOffset,
}

/// The part of the stream that the target has not acknowledged.
pub(crate) struct SendWindow {
    /// The stream from `acked_offset` on.
    unacked: VecDeque<u8>,
    /// The rest of the stream, which moves to `unacked` as the window allows. A large key is thus never
    /// copied in one step.
    queued: VecDeque<Bytes>,
    queued_bytes: u64,
    /// Forwarded writes that must follow a key that is still being serialized, if there is one.
    held_writes: Option<Buffer>,
    /// The memory of `unacked`.
    memory: BufferMemory,
    /// Stream offset just past the last key's RESTORE or DEL command.
    last_key_offset: u64,
    acked_offset: u64,
    sent_offset: u64,
    /// The stream up to this offset contains only committed data, and may be sent.
    released_offset: u64,
    pending_release: Option<PendingRelease>,
    /// When the target last acknowledged data or the stream was last retransmitted.
    last_progress: MonoMs,
    last_response: MonoMs,
    /// Nothing was acknowledged since the last retransmission, which therefore uses the smallest window.
    is_retransmitting: bool,
    next_ping: MonoMs,
    /// The number of pings that have returned.
    round_trips: u64,
    shortest_round_trip_ms: u64,
    /// The bytes that forwarded writes may still add. They get half of what the target acknowledges.
    write_credit: i64,
}

impl SendWindow {
    pub(super) fn new(now: MonoMs) -> SendWindow {
        SendWindow {
            unacked: VecDeque::new(),
            queued: VecDeque::new(),
            queued_bytes: 0,
            held_writes: None,
            memory: BufferMemory::default(),
            last_key_offset: 0,
            acked_offset: 0,
            sent_offset: 0,
            released_offset: 0,
            pending_release: None,
            last_progress: now,
            last_response: now,
            is_retransmitting: false,
            next_ping: now,
            round_trips: 0,
            shortest_round_trip_ms: u64::MAX,
            write_credit: WINDOW_BYTES as i64,
        }
    }

    #[cfg(test)]
    pub(crate) fn unacked(&self) -> Vec<u8> {
        self.unacked.clone().into()
    }

    /// Returns the number of bytes that the target has yet to acknowledge.
    pub(super) fn len(&self) -> usize {
        self.unacked.len() + self.queued_bytes as usize
    }

    pub(super) fn acked_offset(&self) -> u64 {
        self.acked_offset
    }

    /// Returns true once per ping interval.
    pub(super) fn take_ping_due(&mut self, now: MonoMs) -> bool {
        let is_due = now >= self.next_ping;
        if is_due {
            self.next_ping = now.plus_ms(PING_INTERVAL_MS);
        }
        is_due
    }

    pub(super) fn record_round_trip(&mut self, ms: u64) {
        self.round_trips += 1;
        self.shortest_round_trip_ms = self.shortest_round_trip_ms.min(ms);
        self.fill();
    }

    /// Returns 0 until the round trip is known.
    fn round_trip_ms(&self) -> u64 {
        if self.round_trips < ROUND_TRIPS_MIN { 0 } else { self.shortest_round_trip_ms }
    }

    pub(super) fn capacity(&self) -> usize {
        let factor = self.round_trip_ms() / ROUND_TRIP_PER_WINDOW_MS;
        WINDOW_BYTES * factor.clamp(1, MAX_WINDOW_FACTOR) as usize
    }

    pub(super) fn has_space(&self) -> bool {
        self.len() < self.capacity()
    }

    pub(super) fn has_unacked_keys(&self) -> bool {
        self.acked_offset < self.last_key_offset
    }

    pub(crate) fn end_offset(&self) -> u64 {
        self.acked_offset + self.len() as u64
    }

    /// Returns the number of unacknowledged bytes after the last key's RESTORE or DEL command. These bytes
    /// are forwarded writes. Key data is excluded, so that one large value does not count as lag.
    pub(super) fn lag_bytes(&self) -> u64 {
        let held_bytes = self.held_writes.as_ref().map_or(0, |held| held.len()) as u64;
        self.end_offset() - self.last_key_offset.max(self.acked_offset) + held_bytes
    }

    fn append(&mut self, bytes: Bytes) {
        self.queued_bytes += bytes.len() as u64;
        self.queued.push_back(bytes);
        self.fill();
    }

    fn fill(&mut self) {
        while let room @ 1.. = self.capacity().saturating_sub(self.unacked.len())
            && let Some(first) = self.queued.front_mut()
        {
            let part = first.split_to(room.min(first.len()));
            self.unacked.extend(&part[..]);
            self.queued_bytes -= part.len() as u64;
            self.queued.pop_front_if(|first| first.is_empty());
        }
        self.memory.set_allocation(self.unacked.capacity());
    }

    /// Holds later writes back until the next [`SendWindow::push_key`].
    pub(super) fn reserve_key(&mut self) {
        self.held_writes = Some(Buffer::default());
    }

    /// Appends the RESTORE or DEL command for a key.
    pub(super) fn push_key(&mut self, command: Bytes) {
        self.append(command);
        self.last_key_offset = self.end_offset();
        if let Some(writes) = self.held_writes.take() {
            self.append(writes.into());
        }
    }

    /// Appends a forwarded write.
    pub(super) fn push<'a>(&mut self, args: impl ExactSizeIterator<Item = &'a [u8]>) {
        let mut bytes = Vec::new();
        push_request(&mut bytes, args);
        self.write_credit -= bytes.len() as i64;
        match &mut self.held_writes {
            Some(held) => held.extend_from_slice(&bytes),
            None => self.append(Buffer::from(bytes).into()),
        }
    }

    pub(super) fn is_target_silent(&self, now: MonoMs, timing: Timing) -> bool {
        now > self.last_response.plus_ms(timing.scale(SILENCE_TIMEOUT_MS))
    }

    /// Returns true if writers must wait, because the export could otherwise never catch up with them. They
    /// do not wait for a target that is silent, or for the serialization of a key.
    pub(super) fn check_write_credit(&mut self, has_keys_left: bool, now: MonoMs, timing: Timing) -> bool {
        let is_behind = has_keys_left || !self.has_space();
        if !is_behind || self.held_writes.is_some() || self.is_target_silent(now, timing) {
            self.write_credit = self.write_credit.max(0);
        }
        self.write_credit < 0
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
    pub(super) fn maybe_rewind(&mut self, now: MonoMs, timing: Timing) {
        let interval_ms = timing.scale(RETRANSMIT_INTERVAL_MS) + 2 * self.round_trip_ms();
        if self.sent_offset == self.acked_offset {
            self.last_progress = now;
        } else if now >= self.last_progress.plus_ms(interval_ms) {
            self.sent_offset = self.acked_offset;
            self.last_progress = now;
            self.is_retransmitting = true;
        }
    }

    /// Returns the offset and the bytes of the next chunk that the window allows, and marks the chunk as
    /// sent.
    pub(super) fn next_chunk(&mut self) -> Option<(u64, Bytes)> {
        let offset = self.sent_offset;
        let start = (offset - self.acked_offset) as usize;
        let released =
            (self.released_offset.saturating_sub(self.acked_offset) as usize).min(self.unacked.len());
        if start >= released.min(if self.is_retransmitting { WINDOW_BYTES } else { self.capacity() }) {
            return None;
        }
        let (front, back) = self.unacked.as_slices();
        let unsent = if start < front.len() { &front[start..] } else { &back[start - front.len()..] };
        let bytes = Buffer::from(unsent[..unsent.len().min(CHUNK_BYTES).min(released - start)].to_vec());
        self.sent_offset += bytes.len() as u64;
        Some((offset, bytes.into()))
    }

    /// Discards the stream up to `offset`. Ignores offsets that are stale or beyond the end.
    pub(crate) fn ack(&mut self, offset: u64, now: MonoMs) {
        self.last_response = now;
        let count = offset.saturating_sub(self.acked_offset) as usize;
        if !(1..=self.unacked.len()).contains(&count) {
            return;
        }
        self.unacked.drain(..count);
        self.acked_offset = offset;
        self.sent_offset = self.sent_offset.max(offset);
        (self.last_progress, self.is_retransmitting) = (now, false);
        self.write_credit = (self.write_credit + count.div_ceil(2) as i64).min(self.capacity() as i64);
        self.fill();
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
        window.push_key("first".into());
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

    /// Sends what the window allows, and acknowledges it at `ms`. Returns the number of bytes.
    fn exchange(window: &mut SendWindow, ms: u64) -> usize {
        window.release_committed(ReplOffset(0), ReplOffset(0));
        let bytes = sendable_bytes(window);
        window.ack(window.sent_offset, MonoMs::from_ms(ms));
        bytes
    }

    #[test]
    fn window_grows_with_the_shortest_ping_and_not_with_slow_acknowledgments() {
        for (pings_ms, factor) in [(&[900, 900][..], 1), (&[900, 1, 900], 1), (&[40; 3], 4), (&[900; 3], 16)]
        {
            let mut window = SendWindow::new(MonoMs::default());
            window.push_key(vec![0; 10 << 20].into());
            assert_eq!(exchange(&mut window, 900), WINDOW_BYTES);
            for ms in pings_ms {
                window.record_round_trip(*ms);
            }
            assert_eq!(exchange(&mut window, 1_800), factor * WINDOW_BYTES);
        }
    }

    #[test]
    fn writers_get_half_of_the_throughput_while_the_target_responds() {
        let (mut window, timing) = (SendWindow::new(MonoMs::default()), Timing::default());
        window.push_key(vec![0; 10 * WINDOW_BYTES].into());
        let (value, mut written, mut acked) = (vec![0; 10_000], 0, 0);
        for _ in 0..8 {
            while !window.check_write_credit(true, MonoMs::default(), timing) {
                window.push([&value[..]].into_iter());
                written += value.len();
            }
            acked += exchange(&mut window, 0);
        }
        assert!((acked / 2..=acked / 2 + WINDOW_BYTES).contains(&written), "{written} of {acked}");
        window.push([&vec![0; WINDOW_BYTES][..]].into_iter());
        let must_wait = [1_000, 1_001].map(|ms| window.check_write_credit(true, MonoMs::from_ms(ms), timing));
        assert_eq!(must_wait, [true, false]);
    }

    #[test]
    fn writes_follow_the_key_that_was_reserved_before_them() {
        let mut window = SendWindow::new(MonoMs::default());
        window.reserve_key();
        window.push([&b"W"[..]].into_iter());
        assert_eq!(window.len(), 0);
        window.push_key("key".into());
        assert_eq!(window.unacked(), b"key*1\r\n$1\r\nW\r\n");
    }
}
