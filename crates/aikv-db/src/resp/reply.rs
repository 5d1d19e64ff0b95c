//! The reply writer, which encodes RESP2 or RESP3 directly into a client's output buffer. Large values are
//! not copied: they are kept in a separate list, each with the buffer offset at which it is to be sent.

use super::encode::{push_arg, push_line};
use aikv_sys::alloc::headroom;
use aikv_sys::alloc::ledger::OutputMemory;
use aikv_sys::budget::Exceeded;
use aikv_sys::prefetch::{LINE, prefetch};
use aikv_sys::util::num::DoubleText;
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Values of at least this size are shared with the keyspace instead of copied into the buffer.
pub const SHARED_BYTES_MIN: usize = 16 * 1024;

/// Push messages below this size are always copied, which is cheaper than tracking a shared reference.
const PUSH_SHARED_BYTES_MIN: usize = 128;

/// A reply of up to this size is accepted regardless of the reply limit.
const ALWAYS_ALLOWED_BYTES: usize = 16 * 1024;

/// Maximum size of the framing of a value, or of a line that holds a number.
const FRAME_BYTES_MAX: usize = 32;

/// A buffer of at least this capacity is shrunk when a reply is discarded.
const SHRINK_MIN_BYTES: usize = 1 << 20;

/// This much of a buffer counts as the fixed cost of a client, as in Redis. The rest is unsent output.
const FIXED_BYTES: usize = 16 * 1024;

/// Unsent bytes from which [`Reply::seal`] starts a new buffer.
const SEAL_MIN_BYTES: usize = 1 << 20;

/// The size of the parts of [`Reply::in_chunks`].
const CHUNK_BYTES: usize = 64 << 10;

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Proto {
    /// The default for new connections.
    #[default]
    Resp2,
    /// Selected by `HELLO 3`.
    Resp3,
}

impl Proto {
    /// Returns the version as HELLO reports it: 2 or 3.
    pub fn number(self) -> u64 {
        match self {
            Proto::Resp2 => 2,
            Proto::Resp3 => 3,
        }
    }
}

/// A position in a [`Reply`] to rewind to or measure from. The default is the start of the buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplyMark {
    len: usize,
    shared: usize,
}

/// A limit that [`Reply::lower_limit`] has replaced.
pub(crate) struct ReplyLimit(u32);

/// A contiguous part of a [`Reply`].
pub enum OutputPart<'a> {
    /// Bytes that are valid only while the reply is borrowed.
    Borrowed(&'a [u8]),
    /// At least [`SHARED_BYTES_MIN`] bytes of a shared value.
    Shared(Bytes),
}

impl OutputPart<'_> {
    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        match self {
            OutputPart::Borrowed(bytes) => bytes.len(),
            OutputPart::Shared(bytes) => bytes.len(),
        }
    }

    /// Returns true if [`Self::len`] is 0.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A client's output buffer, with methods that append RESP values. Most output is copied into the inline
/// buffer, `buf`. Large values are held by reference in `shared`.
pub struct Reply {
    buf: Vec<u8>,
    /// Bytes of `buf` already sent.
    sent: usize,
    /// Shared values as `(offset, value)`. Each is sent immediately before `buf[offset]`.
    shared: VecDeque<(usize, Bytes)>,
    shared_bytes: usize,
    memory: OutputMemory,
    /// The RESP version in which further values are encoded.
    pub proto: Proto,
    /// The maximum size of `buf` in KiB. When a write is dropped because it would exceed this limit, the
    /// field is set to 0 to mark the reply as full. Counting in KiB lets the field be a `u32`, which fits in
    /// the struct's padding.
    limit_kib: u32,
    /// Buffers up to this size count as the fixed cost of a client, and not as unsent output.
    fixed_bytes: u16,
    /// See [`Reply::allow_loss`].
    may_be_lost: bool,
    /// `None` except for [`Reply::in_chunks`].
    chunks: Option<Box<Chunks>>,
}

/// The output that precedes the buffer.
struct Chunks {
    full: Vec<Vec<u8>>,
    /// The total length of `full`.
    len: usize,
    is_canceled: Arc<AtomicBool>,
}

impl Chunks {
    fn insert(&mut self, mut offset: usize, bytes: Vec<u8>) {
        self.len += bytes.len();
        for chunk in &mut self.full {
            if offset <= chunk.len() {
                chunk.reserve_exact(bytes.len());
                chunk.splice(offset..offset, bytes);
                return;
            }
            offset -= chunk.len();
        }
        unreachable!("the offset is within the chunks");
    }
}

impl Default for Reply {
    fn default() -> Self {
        Reply::new(Proto::default())
    }
}

impl Reply {
    /// Creates an empty buffer without a size limit. Allocates nothing.
    pub fn new(proto: Proto) -> Self {
        Reply {
            buf: Vec::new(),
            sent: 0,
            shared: VecDeque::new(),
            shared_bytes: 0,
            memory: OutputMemory::default(),
            proto,
            limit_kib: u32::MAX,
            fixed_bytes: FIXED_BYTES as u16,
            may_be_lost: false,
            chunks: None,
        }
    }

    /// Returns the number of unsent bytes.
    #[inline]
    pub fn pending_bytes(&self) -> usize {
        self.buf.len() - self.sent + self.shared_bytes
    }

    /// Returns the address of the next byte to be written, for CPU prefetch.
    #[inline]
    pub fn write_ptr(&self) -> *const u8 {
        self.buf.as_ptr_range().end
    }

    /// Returns true if no output is waiting to be sent.
    pub fn is_empty(&self) -> bool {
        self.pending_bytes() == 0
    }

    /// Returns the heap usage in bytes, including shared values.
    pub fn memory_bytes(&self) -> usize {
        self.buf.capacity() + self.shared_bytes
    }

    /// Makes small buffers count as unsent output too, so that a replica causes no eviction.
    pub fn count_all_as_output(&mut self) {
        self.fixed_bytes = 0;
        self.count_memory();
    }

    fn capacities(&self) -> [usize; 2] {
        [self.buf.capacity(), self.shared.capacity() * size_of::<(usize, Bytes)>()]
    }

    /// Returns the capacity of the inline buffer in bytes.
    pub fn buffer_capacity(&self) -> usize {
        self.buf.capacity()
    }

    /// Returns the number of unsent bytes in shared values. The rest of [`Reply::pending_bytes`] is in the
    /// inline buffer.
    pub fn shared_bytes(&self) -> usize {
        self.shared_bytes
    }

    /// Returns the number of shared values that are not completely sent.
    pub fn shared_count(&self) -> usize {
        self.shared.len()
    }

    /// Returns the current write position.
    #[inline]
    pub fn mark(&self) -> ReplyMark {
        ReplyMark { len: self.buffer_offset() + self.buf.len(), shared: self.shared.len() }
    }

    /// Returns true if anything was written since `mark`.
    pub fn wrote_since(&self, mark: ReplyMark) -> bool {
        self.mark() != mark
    }

    /// Returns the number of bytes written since `mark`.
    pub fn bytes_since(&self, mark: ReplyMark) -> usize {
        let shared: usize = self.shared.iter().skip(mark.shared).map(|(_, bytes)| bytes.len()).sum();
        self.mark().len.saturating_sub(mark.len) + shared
    }

    /// Returns true if the first reply written since `mark` is an error.
    pub fn is_error_since(&self, mark: ReplyMark) -> bool {
        self.buf.get(mark.len) == Some(&b'-')
    }

    /// Discards everything written since `mark`.
    pub fn rewind(&mut self, mark: ReplyMark) {
        self.buf.truncate(mark.len);
        while self.shared.len() > mark.shared {
            let (_, bytes) = self.shared.pop_back().expect("the queue is longer than the mark");
            self.shared_bytes -= bytes.len();
        }
    }

    /// Discards all but the first `len` pending bytes. The cut must be between two replies.
    pub fn truncate(&mut self, len: usize) {
        let mut mark = ReplyMark { len: self.sent.saturating_add(len), shared: 0 };
        for (position, bytes) in &self.shared {
            if *position >= mark.len {
                break;
            }
            mark = ReplyMark {
                len: mark.len.saturating_sub(bytes.len()).max(*position),
                shared: mark.shared + 1,
            };
        }
        self.rewind(mark);
    }

    /// Returns a contiguous copy of everything written since `mark`, including shared values.
    pub fn copy_since(&self, mark: ReplyMark) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.buf.len() - mark.len);
        let mut offset = mark.len;
        for (position, bytes) in self.shared.iter().skip(mark.shared) {
            out.extend_from_slice(&self.buf[offset..*position]);
            out.extend_from_slice(bytes);
            offset = *position;
        }
        out.extend_from_slice(&self.buf[offset..]);
        out
    }

    /// Removes and returns all pending bytes. Used by scripts and tests.
    pub fn take(&mut self) -> Vec<u8> {
        let out = self.copy_since(ReplyMark { len: self.sent, shared: 0 });
        self.clear();
        out
    }

    /// Discards all pending output and keeps the buffer's capacity.
    pub fn clear(&mut self) {
        self.buf.clear();
        self.sent = 0;
        self.shared.clear();
        self.shared_bytes = 0;
    }

    /// Appends slices of the pending output to `out`, for `writev`. Stops after `max` slices or `limit`
    /// bytes.
    pub fn slices<'a>(&'a self, max: usize, mut limit: usize, out: &mut Vec<std::io::IoSlice<'a>>) {
        let mut add = |out: &mut Vec<_>, bytes: &'a [u8]| {
            let bytes = &bytes[..bytes.len().min(limit)];
            limit -= bytes.len();
            if !bytes.is_empty() {
                out.push(std::io::IoSlice::new(bytes));
            }
        };
        let mut offset = self.sent;
        for (position, bytes) in &self.shared {
            if out.len() + 2 > max {
                return;
            }
            if *position > offset {
                add(out, &self.buf[offset..*position]);
                offset = *position;
            }
            add(out, bytes);
        }
        if self.buf.len() > offset && out.len() < max {
            add(out, &self.buf[offset..]);
        }
    }

    /// Passes `range` of the pending bytes to `visit`, in order and without empty parts.
    #[inline]
    pub fn for_each_part(&self, range: Range<usize>, mut visit: impl FnMut(OutputPart<'_>)) {
        // `start` is the position of `bytes` in the pending output.
        let mut add = |start: usize, bytes: &[u8], shared: Option<&Bytes>| {
            let [from, to] = [range.start, range.end].map(|at| at.saturating_sub(start).min(bytes.len()));
            match shared {
                Some(value) if to - from >= SHARED_BYTES_MIN => {
                    visit(OutputPart::Shared(value.slice(from..to)))
                }
                _ if to > from => visit(OutputPart::Borrowed(&bytes[from..to])),
                _ => {}
            }
            start + bytes.len()
        };
        let (mut start, mut offset) = (0, self.sent);
        for (position, value) in &self.shared {
            if start >= range.end {
                return;
            }
            start = add(start, &self.buf[offset..*position], None);
            start = add(start, value, Some(value));
            offset = *position;
        }
        add(start, &self.buf[offset..], None);
    }

    /// Returns the pending bytes as one slice, or `None` if there are shared values.
    #[inline]
    pub fn as_contiguous(&self) -> Option<&[u8]> {
        self.shared.is_empty().then(|| &self.buf[self.sent..])
    }

    /// Marks the first `n` pending bytes as sent.
    pub fn advance(&mut self, mut n: usize) {
        while n > 0 {
            let Some((position, bytes)) = self.shared.front_mut() else {
                self.sent += n;
                break;
            };
            if *position > self.sent {
                let step = n.min(*position - self.sent);
                self.sent += step;
                n -= step;
                continue;
            }
            let step = n.min(bytes.len());
            self.shared_bytes -= step;
            n -= step;
            if step == bytes.len() {
                self.shared.pop_front();
            } else {
                bytes::Buf::advance(bytes, step);
            }
        }
        assert!(self.sent <= self.buf.len(), "advanced past the end of the output");
        if self.sent == self.buf.len() && self.shared.is_empty() {
            self.buf.clear();
            self.sent = 0;
        } else if self.sent > RECLAIM_SENT_BYTES && self.sent > self.buf.len() / 2 {
            self.reclaim();
        }
    }

    /// Moves the unsent bytes to the front of the buffer.
    fn reclaim(&mut self) {
        self.buf.drain(..self.sent);
        for (position, _) in &mut self.shared {
            *position -= self.sent;
        }
        self.sent = 0;
    }

    /// Replaces the buffer with one of `capacity` bytes.
    ///
    /// # Panics
    /// Panics if output is pending.
    pub fn resize_buffer(&mut self, capacity: usize) {
        assert!(self.is_empty(), "only an empty buffer is replaced");
        self.clear();
        self.buf = Vec::with_capacity(capacity);
        self.shared.shrink_to(FIXED_BYTES / size_of::<(usize, Bytes)>());
        self.count_memory();
    }

    /// Discards all pending output and frees its memory.
    pub fn release(&mut self) {
        self.clear();
        self.resize_buffer(0);
    }

    /// Turns a large inline buffer into shared values, without copying it. Further output goes to a new
    /// buffer. A backlog is thus never copied to grow, and is freed as it is sent. Invalidates all marks.
    #[inline]
    pub fn seal(&mut self) {
        if self.buffered_bytes() >= SEAL_MIN_BYTES {
            self.seal_buffer();
        }
    }

    #[cold]
    fn seal_buffer(&mut self) {
        let (capacity, end) = (self.buf.capacity(), (self.buf.len(), Bytes::new()));
        let sealed = OutputMemory::share(std::mem::take(&mut self.buf), capacity);
        let mut start = std::mem::take(&mut self.sent);
        self.shared_bytes += sealed.len() - start;
        // The values at offset 0 precede the whole buffer. They include those that were sealed before.
        let later = self.shared.split_off(self.shared.partition_point(|(position, _)| *position == 0));
        for (position, value) in later.into_iter().chain([end]) {
            let parts = [sealed.slice(start..position), value];
            self.shared.extend(parts.into_iter().filter(|part| !part.is_empty()).map(|part| (0, part)));
            start = position;
        }
        self.count_memory();
    }

    /// Must follow each change of a capacity.
    fn count_memory(&mut self) {
        self.memory.set(self.capacities().into_iter().filter(|bytes| *bytes > self.fixed_bytes.into()).sum());
    }

    fn push_shared(&mut self, bytes: Bytes) {
        let must_grow = self.shared.len() == self.shared.capacity();
        self.shared_bytes += bytes.len();
        self.shared.push_back((self.buf.len(), bytes));
        if must_grow {
            self.count_memory();
        }
    }

    /// Removes the pending output, and returns it for [`Reply::encoded`] of other replies.
    pub fn take_shared(&mut self) -> Bytes {
        let bytes = self.take();
        match bytes.capacity() {
            // The receivers copy such a message at once.
            ..PUSH_SHARED_BYTES_MIN => bytes.into(),
            capacity => OutputMemory::share(bytes, capacity),
        }
    }

    // ---- chunks ----

    /// Creates a buffer for one large reply, which is never copied to grow and is freed as it is sent. The
    /// reply becomes full at about `max_bytes`, or once `is_canceled` is set. It cannot be rewound or read.
    pub(crate) fn in_chunks(proto: Proto, max_bytes: usize, is_canceled: Arc<AtomicBool>) -> Reply {
        let mut reply = Reply::new(proto);
        reply.chunks = Some(Box::new(Chunks { full: Vec::new(), len: 0, is_canceled }));
        reply.set_limit(max_bytes);
        reply
    }

    /// Returns the length of the chunks that precede the inline buffer. A mark includes them.
    #[inline]
    fn buffer_offset(&self) -> usize {
        self.chunks.as_ref().map_or(0, |chunks| chunks.len)
    }

    /// Returns the approximate memory of the chunks, which does not count as unsent output yet.
    pub(crate) fn chunk_bytes(&self) -> usize {
        self.chunks.as_ref().map_or(0, |chunks| chunks.full.len() * CHUNK_BYTES) + self.buf.capacity()
    }

    /// Returns the parts of the reply for [`Reply::encoded`], or `None` if the reply is full.
    pub(crate) fn into_chunks(self) -> Option<Vec<Bytes>> {
        let is_full = self.is_full();
        let parts = self.chunks.filter(|_| !is_full)?.full.into_iter().chain([self.buf]);
        let share = |part: Vec<u8>| {
            let capacity = part.capacity();
            OutputMemory::share(part, capacity)
        };
        Some(parts.filter(|part| !part.is_empty()).map(share).collect())
    }

    fn start_chunk(&mut self, bytes: usize) -> bool {
        let chunks = self.chunks.as_mut().expect("the reply is built in chunks");
        self.limit_kib = self.limit_kib.saturating_sub(self.buf.len().div_ceil(1024) as u32);
        if bytes / 1024 >= self.limit_kib as usize || chunks.is_canceled.load(Ordering::Relaxed) {
            self.limit_kib = 0;
            return false;
        }
        chunks.len += self.buf.len();
        chunks.full.push(std::mem::replace(&mut self.buf, Vec::with_capacity(bytes.max(CHUNK_BYTES))));
        true
    }

    // ---- limits ----

    /// Returns the number of unsent bytes in the inline buffer.
    #[inline]
    pub fn buffered_bytes(&self) -> usize {
        self.buf.len() - self.sent
    }

    /// Returns the unused capacity of the inline buffer in bytes.
    #[inline]
    pub fn spare_bytes(&self) -> usize {
        self.buf.capacity() - self.buf.len()
    }

    /// Allows about `bytes` more in the inline buffer. A write is dropped if it would grow the buffer beyond
    /// the limit. The caller must check [`Reply::is_full`] afterward, and discard the reply if that returns
    /// true.
    #[inline]
    pub fn set_limit(&mut self, bytes: usize) {
        let end = self.buf.len().saturating_add(bytes.max(ALWAYS_ALLOWED_BYTES));
        self.limit_kib = u32::try_from(end / 1024 + 2).unwrap_or(u32::MAX);
    }

    /// Allows at most about `bytes` more in the inline buffer, and returns the previous limit. Returns
    /// `None`, and changes nothing, if the current limit is lower.
    pub(crate) fn lower_limit(&mut self, bytes: usize) -> Option<ReplyLimit> {
        let old_kib = self.limit_kib;
        self.set_limit(bytes);
        self.limit_kib = self.limit_kib.min(old_kib);
        (self.limit_kib < old_kib).then_some(ReplyLimit(old_kib))
    }

    /// Undoes [`Reply::lower_limit`], even if the reply is full.
    pub(crate) fn restore_limit(&mut self, limit: ReplyLimit) {
        self.limit_kib = limit.0;
    }

    /// Lets the output grow to any size.
    #[inline]
    pub fn remove_limit(&mut self) {
        self.limit_kib = u32::MAX;
        self.may_be_lost = false;
    }

    /// Lets [`Reply::check_complete`] pass until the limit is removed. The caller must close the client if
    /// the reply becomes full.
    #[inline]
    pub fn allow_loss(&mut self) {
        self.may_be_lost = true;
    }

    /// Returns true if the reply has reached its limit. Some commands can produce a reply that is much larger
    /// than the data they read. Such a command should call this method in its loop and stop once the reply is
    /// full.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.buf.len() / 1024 >= self.limit_kib as usize
    }

    /// Checks that nothing was dropped. A command calls this before it deletes what it has replied with.
    ///
    /// # Errors
    /// Fails if the reply [is full](Reply::is_full), and may not be lost.
    #[inline]
    pub fn check_complete(&self) -> Result<(), Exceeded> {
        if self.is_full() && !self.may_be_lost { Err(Exceeded::Memory) } else { Ok(()) }
    }

    /// Returns the total size of the shared values since `mark`, except for the largest one. The largest is
    /// exempt from the reply limit, so that a client can read one value of any size.
    pub fn repeated_shared_bytes(&self, mark: ReplyMark) -> usize {
        let sizes = self.shared.iter().skip(mark.shared).map(|(_, bytes)| bytes.len());
        sizes.clone().sum::<usize>() - sizes.max().unwrap_or(0)
    }

    /// Like [`Reply::rewind`], but also frees the memory of a large reply.
    #[cold]
    pub fn discard_since(&mut self, mark: ReplyMark) {
        self.rewind(mark);
        if self.buf.capacity() >= SHRINK_MIN_BYTES && self.buf.len() < self.buf.capacity() / 2 {
            self.buf.shrink_to_fit();
            self.count_memory();
        }
    }

    /// Makes room for `bytes` more bytes. Returns false if the limit does not allow that.
    #[inline]
    fn make_room(&mut self, bytes: usize) -> bool {
        bytes <= self.spare_bytes() || self.grow(bytes)
    }

    /// Doubles the buffer as `Vec` does, but not beyond the limit. A limited reply must also fit in the
    /// headroom, of which its command may have used a part.
    #[cold]
    fn grow(&mut self, bytes: usize) -> bool {
        if self.chunks.is_some() {
            return self.start_chunk(bytes);
        }
        let (needed, limit) = (self.buf.len() + bytes, self.limit_kib as usize * 1024);
        // A buffer beyond the fixed size counts as unsent output even while it is empty, so avoid that.
        let limit = if needed <= FIXED_BYTES { limit.min(FIXED_BYTES) } else { limit };
        let mut capacity = (2 * self.buf.capacity()).max(needed).min(limit);
        if self.limit_kib != u32::MAX {
            let new_bytes = capacity.saturating_sub(self.buf.len() + ALWAYS_ALLOWED_BYTES);
            let granted = headroom::grant(capacity.saturating_sub(self.buf.capacity()), new_bytes);
            capacity = capacity.min(self.buf.capacity() + granted);
        }
        if needed > capacity {
            self.limit_kib = 0;
            return false;
        }
        self.buf.reserve_exact(capacity - self.buf.len());
        self.count_memory();
        true
    }

    // ---- writing ----

    /// Appends bytes that are already RESP-encoded.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        if self.make_room(bytes.len()) {
            self.buf.extend_from_slice(bytes);
        }
    }

    /// Appends an encoded push message that is sent to many clients. The message is stored by reference if it
    /// is large or if copying it would grow the buffer. If clients fall behind, they therefore share one copy
    /// of each waiting message. That copy is freed as soon as it has been sent to all of them.
    pub fn encoded(&mut self, bytes: &Bytes) {
        let spare = self.spare_bytes();
        if bytes.len() < PUSH_SHARED_BYTES_MIN || bytes.len() <= spare && bytes.len() < SHARED_BYTES_MIN {
            if !self.buf.is_empty() {
                // Prefetch the part of the buffer that this client's next push will use. The prefetch has
                // time to complete, because all other subscribers are served first. The prefetch makes a
                // pipelined PUBLISH to 100 subscribers take a sixth less time.
                let next = self.write_ptr().wrapping_add(bytes.len());
                for distance in [LINE, 2 * LINE] {
                    prefetch(next.wrapping_add(distance));
                }
            }
            return self.raw(bytes);
        }
        self.push_shared(bytes.clone());
    }

    /// Appends `+OK`.
    #[inline]
    pub fn ok(&mut self) {
        self.raw(b"+OK\r\n");
    }

    /// Appends a simple string. `text` must not contain CR or LF.
    pub fn simple(&mut self, text: &str) {
        debug_assert!(!text.contains(['\r', '\n']));
        self.raw(b"+");
        self.raw(text.as_bytes());
        self.raw(b"\r\n");
    }

    /// Appends a simple string from untrusted text. CR and LF are replaced with spaces.
    pub fn status(&mut self, text: &[u8]) {
        self.sanitized_line(b'+', text);
    }

    /// Appends an error. `text` includes the error code but not the leading `-`.
    pub fn error(&mut self, text: &[u8]) {
        self.sanitized_line(b'-', text);
    }

    /// Appends a line with CR and LF replaced by spaces, so that client-supplied text cannot forge a reply.
    fn sanitized_line(&mut self, first: u8, text: &[u8]) {
        if !self.make_room(text.len() + FRAME_BYTES_MAX) {
            return;
        }
        self.raw(&[first]);
        let start = self.buf.len();
        self.raw(text);
        for byte in &mut self.buf[start..] {
            if matches!(*byte, b'\r' | b'\n') {
                *byte = b' ';
            }
        }
        self.raw(b"\r\n");
    }

    /// Appends an integer reply.
    #[inline]
    pub fn int(&mut self, n: i64) {
        self.header(b':', n);
    }

    /// Appends a length or count as an integer.
    #[inline]
    pub fn len_int(&mut self, n: usize) {
        self.int(n as i64);
    }

    /// Appends a bulk string by copying it.
    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        if bytes.len() + FRAME_BYTES_MAX <= self.spare_bytes() {
            push_arg(&mut self.buf, bytes);
        } else {
            self.grow_for_bulk(bytes);
        }
    }

    #[cold]
    fn grow_for_bulk(&mut self, bytes: &[u8]) {
        if self.chunks.is_none() {
            if self.grow(bytes.len() + FRAME_BYTES_MAX) {
                push_arg(&mut self.buf, bytes);
            }
            return;
        }
        self.header(b'$', bytes.len() as i64);
        self.raw_in_parts(bytes);
        self.raw(b"\r\n");
    }

    fn raw_in_parts(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && self.make_room(1) {
            let (part, rest) = bytes.split_at(bytes.len().min(self.spare_bytes()));
            self.buf.extend_from_slice(part);
            bytes = rest;
        }
    }

    /// Appends a bulk string that `write` produces, so that it needs no buffer of its own.
    pub fn bulk_with(&mut self, write: impl FnOnce(&mut dyn std::io::Write)) {
        let mark = self.mark();
        write(self);
        let len = self.bytes_since(mark);
        self.insert_header(mark, |head| head.header(b'$', len as i64));
        self.raw(b"\r\n");
    }

    /// Appends a bulk string, without copying it if it has at least [`SHARED_BYTES_MIN`] bytes.
    pub(crate) fn bulk_shared(&mut self, bytes: Bytes) {
        if bytes.len() < SHARED_BYTES_MIN || self.chunks.is_some() {
            return self.bulk(&bytes);
        }
        self.header(b'$', bytes.len() as i64);
        self.push_shared(bytes);
        self.raw(b"\r\n");
    }

    /// Appends an integer formatted as a bulk string.
    pub fn bulk_int(&mut self, n: i64) {
        let mut digits = itoa::Buffer::new();
        self.bulk(digits.format(n).as_bytes());
    }

    /// Appends `text` as a bulk string.
    pub fn bulk_str(&mut self, text: &str) {
        self.bulk(text.as_bytes());
    }

    /// Appends an array of bulk strings.
    pub fn bulk_array<'a>(&mut self, texts: impl Iterator<Item = &'a [u8]>) {
        let texts = Vec::from_iter(texts);
        self.array(texts.len());
        for text in texts {
            self.bulk(text);
        }
    }

    /// Appends a null (RESP2: a null bulk string).
    #[inline]
    pub fn null(&mut self) {
        match self.proto {
            Proto::Resp2 => self.raw(b"$-1\r\n"),
            Proto::Resp3 => self.raw(b"_\r\n"),
        }
    }

    /// Appends a null (RESP2: a null array).
    pub fn null_array(&mut self) {
        match self.proto {
            Proto::Resp2 => self.raw(b"*-1\r\n"),
            Proto::Resp3 => self.raw(b"_\r\n"),
        }
    }

    /// Appends the header of an array of `n` elements.
    pub fn array(&mut self, n: usize) {
        self.header(b'*', n as i64);
    }

    /// Appends the header of a map of `n` pairs (RESP2: an array of `2 * n` elements).
    pub fn map(&mut self, n: usize) {
        match self.proto {
            Proto::Resp2 => self.header(b'*', 2 * n as i64),
            Proto::Resp3 => self.header(b'%', n as i64),
        }
    }

    /// Appends the header of a set of `n` elements (RESP2: an array).
    pub fn set(&mut self, n: usize) {
        match self.proto {
            Proto::Resp2 => self.array(n),
            Proto::Resp3 => self.header(b'~', n as i64),
        }
    }

    /// Appends the header of an attribute of `n` pairs. RESP3 only.
    pub fn attribute(&mut self, n: usize) {
        debug_assert_eq!(self.proto, Proto::Resp3);
        self.header(b'|', n as i64);
    }

    /// Appends the header of a push of `n` elements (RESP2: an array).
    pub fn push(&mut self, n: usize) {
        match self.proto {
            Proto::Resp2 => self.array(n),
            Proto::Resp3 => self.header(b'>', n as i64),
        }
    }

    /// Appends a double (RESP2: a bulk string).
    pub fn double(&mut self, value: f64) {
        self.number_text(DoubleText::new(value).as_bytes());
    }

    /// Appends a preformatted double, which may have more precision than an `f64` (RESP2: a bulk string).
    #[inline]
    pub fn number_text(&mut self, text: &[u8]) {
        if self.proto == Proto::Resp2 {
            return self.bulk(text);
        }
        self.raw(b",");
        self.raw(text);
        self.raw(b"\r\n");
    }

    /// Appends a double as RedisTimeSeries does (RESP2: a simple string, with the spelling of Java for NaN
    /// and infinity).
    #[inline]
    pub fn simple_double(&mut self, value: f64) {
        if self.proto == Proto::Resp3 {
            self.double(value);
        } else if !value.is_finite() {
            self.simple(if value.is_nan() {
                "NaN"
            } else if value > 0.0 {
                "Infinity"
            } else {
                "-Infinity"
            });
        } else if value.abs() > 1.0 && value.fract() != 0.0 {
            // `DoubleText` would give 12345.6789012 an exponent. `zmij` uses none from 1 to 10^16, and no
            // larger double has a fraction.
            self.simple(zmij::Buffer::new().format_finite(value));
        } else {
            self.raw(b"+");
            self.raw(DoubleText::new(value).as_bytes());
            self.raw(b"\r\n");
        }
    }

    /// Appends a boolean (RESP2: the integer 0 or 1).
    pub fn bool(&mut self, value: bool) {
        self.raw(match (self.proto, value) {
            (Proto::Resp2, true) => b":1\r\n",
            (Proto::Resp2, false) => b":0\r\n",
            (Proto::Resp3, true) => b"#t\r\n",
            (Proto::Resp3, false) => b"#f\r\n",
        });
    }

    /// Appends a big number from its decimal digits (RESP2: a bulk string).
    pub fn big_number(&mut self, digits: &[u8]) {
        match self.proto {
            Proto::Resp2 => self.bulk(digits),
            Proto::Resp3 => self.sanitized_line(b'(', digits),
        }
    }

    /// Appends a verbatim string with a three-character format such as `txt` (RESP2: a bulk string).
    pub fn verbatim(&mut self, format: &str, text: &[u8]) {
        match self.proto {
            Proto::Resp2 => self.bulk(text),
            Proto::Resp3 => {
                self.header(b'=', text.len() as i64 + 4);
                self.raw(&format.as_bytes()[..3]);
                self.raw(b":");
                self.raw(text);
                self.raw(b"\r\n");
            }
        }
    }

    /// Calls `head` to encode a header and inserts that header at `mark`. Used for an aggregate whose length
    /// is known only after its elements are written. The counterpart of Redis' `setDeferredArrayLen`.
    pub fn insert_header(&mut self, mark: ReplyMark, head: impl FnOnce(&mut Reply)) {
        const HEADER_BYTES: usize = 128;
        let mut tmp = Reply::new(self.proto);
        tmp.buf.reserve_exact(HEADER_BYTES);
        head(&mut tmp);
        let added = tmp.buf.len();
        if !self.make_room(added) {
            return;
        }
        if let Some(chunks) = self.chunks.as_mut().filter(|chunks| mark.len < chunks.len) {
            return chunks.insert(mark.len, tmp.buf);
        }
        let offset = mark.len - self.buffer_offset();
        let end = self.buf.len();
        self.buf.extend_from_slice(&tmp.buf);
        self.buf.copy_within(offset..end, offset + added);
        self.buf[offset..offset + added].copy_from_slice(&tmp.buf);
        for (position, _) in self.shared.iter_mut().skip(mark.shared) {
            *position += added;
        }
    }

    /// Appends a type byte, a number and CRLF.
    #[inline]
    fn header(&mut self, kind: u8, n: i64) {
        if self.make_room(FRAME_BYTES_MAX) {
            push_line(&mut self.buf, kind, n);
        }
    }
}

/// Appends raw bytes. A full reply drops them.
impl std::io::Write for Reply {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.raw_in_parts(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// A partly sent buffer is compacted only after more than this many of its bytes have been sent.
const RECLAIM_SENT_BYTES: usize = 64 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_that_fits_the_fixed_size_does_not_grow_the_buffer_beyond_it() {
        let mut reply = Reply::new(Proto::Resp2);
        reply.bulk(&[0; 9000]);
        reply.bulk(&[0; 100]);
        assert_eq!(reply.buffer_capacity(), FIXED_BYTES);
        reply.bulk(&[0; 9000]);
        assert_eq!(reply.buffer_capacity(), 2 * FIXED_BYTES);
    }
}
