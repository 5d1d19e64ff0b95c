//! The query buffer and its incremental parser. The parser splits input into multibulk and inline requests,
//! resumes in the middle of an incomplete request and enforces the protocol limits. The limits and the
//! `Protocol error: ...` texts match Redis.

#[cfg(test)]
mod tests;

use super::args::{Arg, Args};
use super::encode::{push_arg, push_header, push_line, push_request, request_len};
use aikv_collections::blob::{Blob, zeroed};
use aikv_sys::util::{num, quote};
use std::borrow::Cow;
use std::mem::MaybeUninit;

/// Arguments of at least this size are read into their own buffer, which can then be stored without a copy.
pub(crate) const BIG_ARG_BYTES: usize = 32 * 1024;
/// Maximum number of bytes to read at a time while receiving a big argument. A read of this size delays other
/// clients by at most half a millisecond, and a value of several megabytes still needs only a few event-loop
/// iterations.
const BIG_READ_BYTES: usize = 1 << 20;
/// Length of the CRLF after an argument. The CRLF after a big argument is read into the argument's buffer and
/// then removed, because a separate read would cost an event-loop iteration.
const CRLF_BYTES: usize = 2;
/// Maximum memory allocated for a big argument before its data arrives.
const BIG_ARG_PREALLOC_BYTES: usize = 16 << 20;
/// Growth factor of a big argument's buffer once it exceeds [`BIG_ARG_PREALLOC_BYTES`]. A 512 MiB argument
/// then needs one copy of 16 MiB, which delays other clients by a few milliseconds. Untouched capacity costs
/// only address space.
const BIG_ARG_GROWTH_FACTOR: usize = 32;
/// Maximum buffered size of one request, because argument offsets are 32 bits wide.
const INPUT_BYTES_MAX: usize = u32::MAX as usize - 2 * BIG_ARG_BYTES;
/// The consumed prefix of the buffer is always discarded once it exceeds this size.
const CONSUMED_BYTES_MAX: usize = 1 << 30;
/// Clients take turns reading into one shared query buffer. Before a read, up to this many bytes of a
/// client's leftover input are copied into that buffer. A client with more leftover input reads into its own
/// buffer.
const SHARED_COPY_BYTES_MAX: usize = 16 * 1024;
/// Spare capacity beyond this stays unwritten, so that it takes no physical memory.
const ZEROED_BYTES_MAX: usize = 256 * 1024;
/// Minimum free space made available for a read.
const READ_BYTES_MIN: usize = 16 * 1024;
/// Maximum length of an inline request or an unterminated header line (`PROTO_INLINE_MAX_SIZE` in Redis).
const INLINE_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of requests parsed per batch: enough to hide memory latency, and few enough to be fair to
/// other clients.
pub(crate) const BATCH_REQUESTS_MAX: usize = 64;
/// The first bytes of a TLS ClientHello.
const TLS_HELLO: &[u8] = &[0x16, 0x03];
/// Limits on the argument count and argument length before authentication, as in Redis.
const UNAUTHENTICATED_ARGS_MAX: i64 = 10;
const UNAUTHENTICATED_BULK_MAX: i64 = 16384;

/// The request size limits that currently apply to a client.
#[derive(Clone, Copy, Debug)]
pub struct RequestLimits {
    /// `proto-max-bulk-len`, in bytes.
    pub bulk_bytes_max: u64,
    /// True if the client has yet to authenticate, in which case much smaller limits apply.
    pub unauthenticated: bool,
}

/// A protocol violation. The server sends the text as an error reply and closes the connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// A malformed or oversized request. Holds the complete error text.
    #[error("{0}")]
    Invalid(String),
    /// A TLS client on a plaintext port. The client cannot decode the reply, so operators see the text in the
    /// server log.
    #[error("Protocol error: TLS handshake on a plaintext port; connect to tls-port instead")]
    UnexpectedTls,
}

impl From<&str> for ProtocolError {
    fn from(text: &str) -> ProtocolError {
        ProtocolError::Invalid(text.to_owned())
    }
}

/// Size of the first read after a big argument. The next request may have a big argument too. A read of this
/// size is enough to reach the start of that argument.
const READ_AFTER_BIG_BYTES: usize = 256;

/// A handle to one parsed request in a [`QueryBuffer`]. [`QueryBuffer::args`] returns its arguments.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    first: u32,
    argc: u32,
    /// Buffer offset just past the end of the request.
    end: u32,
}

/// The result of [`QueryBuffer::peek_request`].
pub struct RequestStart<'a> {
    /// The command name.
    pub name: &'a [u8],
    /// Argument 1, which is usually a key.
    pub key: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ParseState {
    /// At the first byte of a request.
    Start,
    /// Inside a multibulk request, with this many arguments remaining.
    Bulks(i64),
    /// Reading an argument of `len` bytes that starts at `parse_pos`.
    Body { left: i64, len: usize },
    /// Reading a big argument of `len` bytes into the last buffer in `big`.
    BigBody { left: i64, len: usize },
}

/// A source of bytes for a [`QueryBuffer`]. A closure can be a source, but uninitialized memory must be
/// zeroed before the closure reads into it. Sockets have their own implementation, which avoids the zeroing.
pub trait ByteSource {
    /// The reason why a read failed.
    type Error;

    /// Reads into `buf` and returns the number of bytes read.
    ///
    /// # Errors
    /// Fails if the source cannot deliver bytes now, for example because a socket would block.
    fn read(&mut self, buf: &mut [u8]) -> Result<usize, Self::Error>;

    /// Reads into uninitialized memory and returns the initialized prefix.
    ///
    /// # Errors
    /// Fails if the source cannot deliver bytes now, for example because a socket would block.
    fn read_uninit<'a>(&mut self, spare: &'a mut [MaybeUninit<u8>]) -> Result<&'a mut [u8], Self::Error>;
}

impl<E, F: FnMut(&mut [u8]) -> Result<usize, E>> ByteSource for F {
    type Error = E;

    fn read(&mut self, buf: &mut [u8]) -> Result<usize, E> {
        self(buf)
    }

    fn read_uninit<'a>(&mut self, spare: &'a mut [MaybeUninit<u8>]) -> Result<&'a mut [u8], E> {
        let buf = zeroed(spare);
        let n = self(buf)?;
        Ok(&mut buf[..n])
    }
}

/// A client's query buffer: unparsed bytes, the current batch of parsed requests, and the parser state.
///
/// `buf` is initialized over its whole length, so reads need no zeroing. The live input is
/// `buf[front..filled]`. Consumed bytes are discarded only if doing so is cheap or if space is needed. This
/// avoids moving the rest of a long pipeline to the start of `buf` after every batch.
pub struct QueryBuffer {
    buf: Vec<u8>,
    /// Length of the consumed prefix of `buf`, whose requests have been executed.
    front: usize,
    filled: usize,
    /// Offset at which parsing resumes.
    parse_pos: usize,
    state: ParseState,
    args: Vec<Arg>,
    /// Index in `args` of the first argument of the incomplete request.
    partial: usize,
    requests: Vec<Request>,
    /// Index in `requests` of the next request to run.
    next: usize,
    big: Vec<Blob>,
    /// Total length of the buffers in `big`.
    big_bytes: usize,
    error: Option<ProtocolError>,
    /// True if the last read completed a big argument. Another big argument may follow. The next read is
    /// therefore kept short, because any part of that argument that lands in `buf` must be copied to the
    /// argument's own buffer.
    follows_big: bool,
    /// True if the parser ended the last batch before reaching the end of the input, so more requests may be
    /// buffered.
    has_unparsed_requests: bool,
    /// Peak input size in bytes since the last call to `take_peak`.
    peak: usize,
    /// Total bytes copied within or between buffers.
    #[cfg(test)]
    moved: usize,
}

impl Default for QueryBuffer {
    fn default() -> Self {
        Self::new()
    }
}

impl QueryBuffer {
    /// Creates an empty query buffer without allocating.
    pub const fn new() -> Self {
        QueryBuffer {
            buf: Vec::new(),
            front: 0,
            filled: 0,
            parse_pos: 0,
            state: ParseState::Start,
            args: Vec::new(),
            partial: 0,
            requests: Vec::new(),
            next: 0,
            big: Vec::new(),
            big_bytes: 0,
            error: None,
            follows_big: false,
            has_unparsed_requests: false,
            peak: 0,
            #[cfg(test)]
            moved: 0,
        }
    }

    /// Appends bytes that are already in memory. Sockets use [`QueryBuffer::read_from`] instead.
    pub fn feed(&mut self, mut bytes: &[u8]) {
        while let Some(missing) = self.big_arg_remaining() {
            let n = missing.min(bytes.len());
            self.append_to_big_arg(&bytes[..n]);
            bytes = &bytes[n..];
            if n < missing || bytes.is_empty() {
                break;
            }
        }
        self.ensure_space(bytes.len());
        self.buf[self.filled..self.filled + bytes.len()].copy_from_slice(bytes);
        self.filled += bytes.len();
    }

    /// Ensures space for `extra` more bytes. The buffer at least doubles, so the total cost of copying is
    /// linear.
    fn ensure_space(&mut self, extra: usize) {
        if self.buf.len() - self.filled < extra {
            self.discard_consumed();
        }
        if self.buf.len() - self.filled < extra {
            if self.buf.capacity() - self.filled < extra {
                self.count_moved(self.filled);
                self.buf.reserve_exact(self.filled + extra.max(self.filled) - self.buf.len());
            }
            let len = self.buf.capacity().min(self.filled + extra.max(ZEROED_BYTES_MAX));
            aikv_sys::util::resize_zeroed(&mut self.buf, len);
        }
    }

    /// Removes `range` by moving the following bytes toward the start of the buffer.
    fn remove_range(&mut self, range: std::ops::Range<usize>) {
        self.count_moved(self.filled - range.end);
        self.buf.copy_within(range.end..self.filled, range.start);
        self.filled -= range.len();
    }

    /// Counts copied bytes. Tests check that copying stays proportional to the input, however slowly it
    /// arrives.
    fn count_moved(&mut self, _bytes: usize) {
        #[cfg(test)]
        {
            self.moved += _bytes;
        }
    }

    /// Takes the shared query buffer for the next read. Does nothing if this client has too much leftover
    /// input to copy, or if the client's own buffer is at least as large as the shared one. Most requests are
    /// executed right after they are read. Between reads, a client therefore needs a buffer of its own only
    /// for a partial request.
    pub fn borrow_shared(&mut self, shared: &mut Vec<u8>) {
        if self.filled <= SHARED_COPY_BYTES_MAX && self.buf.len() < shared.len() {
            shared[..self.filled].copy_from_slice(&self.buf[..self.filled]);
            self.buf = std::mem::take(shared);
        }
    }

    /// Copies any remaining input to a new buffer that is just large enough, and moves the old buffer into
    /// `shared`. If `shared` already holds a buffer, this method only calls [`QueryBuffer::compact`].
    pub fn return_shared(&mut self, shared: &mut Vec<u8>) {
        self.compact();
        if !shared.is_empty() || self.buf.is_empty() {
            return;
        }
        self.discard_consumed();
        let rest = self.buf[..self.filled].to_vec();
        *shared = std::mem::replace(&mut self.buf, rest);
    }

    /// Discards the executed requests, and trims the buffer if it is larger than `kept_bytes` and mostly
    /// unused. A client whose input arrives through `feed` then holds as little memory as a client that uses
    /// the shared query buffer.
    #[inline]
    pub fn release_spare(&mut self, kept_bytes: usize) {
        self.compact();
        // Trim only if the buffer is less than a quarter full. A buffer that has just doubled is at least
        // half full, so a long request is not copied repeatedly while it arrives.
        if self.buf.len() > kept_bytes && self.filled < self.buf.len() / 4 {
            self.return_shared(&mut Vec::new());
        }
    }

    /// Returns the number of bytes still missing from the current big argument, including its CRLF. Returns
    /// `None` if no big argument is incomplete.
    pub fn big_arg_remaining(&self) -> Option<usize> {
        match self.state {
            ParseState::BigBody { len, .. } => {
                let received = self.big.last().map_or(0, Blob::len);
                (received < len + CRLF_BYTES).then(|| len + CRLF_BYTES - received)
            }
            _ => None,
        }
    }

    fn append_to_big_arg(&mut self, bytes: &[u8]) {
        self.reserve_big_arg(bytes.len()).extend_from_slice(bytes);
        self.big_bytes += bytes.len();
    }

    /// Returns the buffer of the current big argument with space for `extra` more bytes. The buffer grows
    /// geometrically, up to the announced length, so the total cost of copying is linear.
    fn reserve_big_arg(&mut self, extra: usize) -> &mut Blob {
        let ParseState::BigBody { len, .. } = self.state else {
            unreachable!("a big argument is being read")
        };
        let blob = self.big.last().expect("a big argument is being read");
        let received = blob.len();
        if blob.capacity() < received + extra {
            // The buffer grows shortly before it is full. A step that ends just short of the argument would
            // have to be followed by a copy of almost all of it.
            let filled = if 2 * received >= blob.capacity() { blob.capacity() } else { received };
            self.resize_big_arg(
                (len + CRLF_BYTES).min((BIG_ARG_GROWTH_FACTOR * filled).max(received + extra)),
            );
        }
        self.big.last_mut().expect("a big argument is being read")
    }

    /// Reallocates the last big argument with the given capacity.
    fn resize_big_arg(&mut self, capacity: usize) {
        let blob = self.big.last_mut().expect("a big argument is being read");
        let mut other = Blob::with_capacity(capacity);
        other.extend_from_slice(blob.as_slice());
        let received = blob.len();
        *blob = other;
        self.count_moved(received);
    }

    /// Reads once from `source` into the query buffer or the current big argument. Returns `(bytes read,
    /// bytes requested)`. At most `budget` bytes are requested, except for a big argument.
    ///
    /// # Errors
    /// Returns the error of `source`. The buffered input is kept.
    pub fn read_from<S: ByteSource>(
        &mut self,
        budget: usize,
        mut source: S,
    ) -> Result<(usize, usize), S::Error> {
        if let Some(missing) = self.big_arg_remaining() {
            let requested = missing.min(budget.max(BIG_READ_BYTES));
            let n =
                self.reserve_big_arg(requested).append_with(requested, |spare| source.read_uninit(spare))?;
            self.big_bytes += n;
            self.follows_big = n == missing;
            return Ok((n, requested));
        }
        self.compact();
        self.ensure_space(budget.min(READ_BYTES_MIN));
        let mut requested = budget.min(self.buf.len() - self.filled);
        if self.follows_big {
            requested = requested.min(READ_AFTER_BIG_BYTES);
        }
        let n = source.read(&mut self.buf[self.filled..self.filled + requested])?;
        // Clear the flag only after a successful read. After a big argument, the first read almost always
        // returns `WouldBlock`. The flag must stay set until a read returns data.
        self.follows_big = false;
        self.filled += n;
        self.peak = self.peak.max(self.filled - self.front);
        Ok((n, requested))
    }

    /// Returns the number of buffered bytes, parsed or not.
    pub fn pending_bytes(&self) -> usize {
        self.filled - self.front + self.big_bytes
    }

    /// Returns the number of bytes behind the last request that was taken, without any big arguments.
    pub fn min_untaken_bytes(&self) -> usize {
        self.filled - self.requests[..self.next].last().map_or(self.front, |request| request.end as usize)
    }

    /// Returns the bytes that the allocator adds to the big arguments, which can be a quarter of their size.
    pub fn big_rounding_bytes(&self) -> usize {
        self.big.iter().map(|blob| blob.allocated_bytes().saturating_sub(blob.capacity())).sum()
    }

    /// Returns the total capacity of the big arguments. Only the last one can have spare capacity.
    fn big_capacity(&self) -> usize {
        let spare = self.big.last().map_or(0, |blob| blob.capacity() - blob.len());
        self.big_bytes + spare
    }

    /// Peeks at the next unparsed request. It is not validated, so the result is only a prefetch hint.
    pub fn peek_request(&self) -> Option<RequestStart<'_>> {
        let bytes = &self.buf[..self.filled];
        let (_, offset) = short_header(bytes, self.parse_pos, b'*')?;
        let (name_len, offset) = short_header(bytes, offset, b'$')?;
        let name = bytes.get(offset..offset + name_len)?;
        let (len, offset) = short_header(bytes, offset + name_len + CRLF_BYTES, b'$')?;
        Some(RequestStart { name, key: bytes.get(offset..offset + len)? })
    }

    /// Returns true if the buffer holds unparsed bytes or a partly parsed request.
    pub fn is_mid_request(&self) -> bool {
        self.state != ParseState::Start || self.parse_pos < self.filled
    }

    /// Returns the heap usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.buf.capacity()
            + self.args.capacity() * size_of::<Arg>()
            + self.requests.capacity() * size_of::<Request>()
            + self.big_capacity()
    }

    /// Returns the capacity of the buffers in bytes (`qbuf` + `qbuf-free` in CLIENT LIST).
    pub fn buffer_capacity(&self) -> usize {
        self.buf.capacity() + self.big_capacity()
    }

    /// Returns and resets the peak input size in bytes. If a big argument is still arriving, the result is at
    /// least the length announced in that argument's header.
    pub fn take_peak(&mut self) -> usize {
        let announced = if let ParseState::BigBody { len, .. } = self.state { len } else { 0 };
        std::mem::replace(&mut self.peak, self.filled - self.front).max(announced)
    }

    /// Releases the buffers that are mostly unused. Fuller buffers are left alone, because they may hold a
    /// long request that is still arriving. Shrinking such a buffer on every call would copy the request each
    /// time.
    pub fn shrink(&mut self) {
        self.compact();
        if self.filled - self.front < self.buf.capacity() / 2 {
            self.discard_consumed();
        }
        if self.filled < self.buf.capacity() / 2 {
            self.count_moved(self.filled);
            self.buf.truncate(self.filled);
            self.buf.shrink_to_fit();
        }
        if self.big.last().is_some_and(|blob| blob.len() < blob.capacity() / BIG_ARG_GROWTH_FACTOR) {
            self.resize_big_arg(self.big.last().map_or(0, Blob::len));
        }
        if self.requests.is_empty() {
            self.requests = Vec::new();
            if self.args.len() < self.args.capacity() / 2 {
                self.args.shrink_to_fit();
            }
        }
    }

    /// Returns the unparsed bytes, for data that is not a request, such as the primary's handshake replies.
    /// The buffer must not hold a parsed or partly parsed request.
    pub fn unparsed(&self) -> &[u8] {
        debug_assert!(self.state == ParseState::Start && self.requests.is_empty());
        &self.buf[self.parse_pos..self.filled]
    }

    /// Consumes the first `bytes` bytes of [`QueryBuffer::unparsed`].
    pub fn consume(&mut self, bytes: usize) {
        self.parse_pos += bytes;
        assert!(self.parse_pos <= self.filled, "cannot consume more bytes than are buffered");
        self.compact();
    }

    /// Pauses or resumes reads from the connection, for example when buffered input cannot be used yet. While
    /// reads are paused, `has_more` returns true. [`QueryBuffer::parse`] ends the pause.
    pub fn set_read_paused(&mut self, is_paused: bool) {
        self.has_unparsed_requests = is_paused;
    }

    /// Reserves space for `bytes` more bytes, for a peer that sends in bulk.
    pub fn reserve(&mut self, bytes: usize) {
        self.ensure_space(bytes);
    }

    /// Returns the encoded bytes of the requests taken from the current batch, for forwarding to replicas and
    /// the AOF.
    pub fn taken_bytes(&self) -> Cow<'_, [u8]> {
        let mut bytes = Cow::Borrowed(self.taken_small_requests());
        if let Some(args) = self.taken_big_request() {
            push_request(bytes.to_mut(), args.iter());
        }
        bytes
    }

    /// Returns the length of [`QueryBuffer::taken_bytes`], without copying a big argument.
    pub fn taken_len(&self) -> usize {
        self.taken_small_requests().len()
            + self.taken_big_request().map_or(0, |args| request_len(args.iter()))
    }

    fn taken_small_requests(&self) -> &[u8] {
        let count = self.next - usize::from(self.taken_big_request().is_some());
        let end = self.requests[..count].last().map_or(self.front, |request| request.end as usize);
        &self.buf[self.front..end]
    }

    /// Big arguments are not in `buf`, so the request that has them must be encoded again. That request is
    /// always the last one in the batch.
    fn taken_big_request(&self) -> Option<Args<'_>> {
        let last = self.requests.last().filter(|_| !self.big.is_empty() && self.next == self.requests.len());
        last.map(|request| self.args(*request))
    }

    /// Returns the input that has not been taken, in a form that another parser can continue. The last
    /// request may be incomplete. A protocol error consumes nothing, so the other parser finds it too.
    pub fn untaken_bytes(&self) -> Vec<u8> {
        // Parsing rewrites inline requests and moves big arguments, so the parsed part is encoded again.
        let mut bytes = Vec::new();
        for request in self.parsed_requests() {
            push_request(&mut bytes, self.args(*request).iter());
        }
        if let ParseState::Bulks(left) | ParseState::Body { left, .. } | ParseState::BigBody { left, .. } =
            self.state
        {
            let args = Args::new(&self.buf, &self.args[self.partial..], &self.big);
            push_header(&mut bytes, args.len() + left as usize);
            for arg in args.iter() {
                push_arg(&mut bytes, arg);
            }
        }
        if let ParseState::Body { len, .. } | ParseState::BigBody { len, .. } = self.state {
            push_line(&mut bytes, b'$', len as i64);
        }
        if let (ParseState::BigBody { .. }, Some(received)) = (self.state, self.big.last()) {
            bytes.extend_from_slice(received.as_slice());
        }
        bytes.extend_from_slice(&self.buf[self.parse_pos..self.filled]);
        bytes
    }

    /// Takes the next parsed request. The handle is valid until the buffer is modified.
    #[inline]
    pub fn next_request(&mut self) -> Option<Request> {
        let request = *self.requests.get(self.next)?;
        self.next += 1;
        Some(request)
    }

    /// Puts the last request back, for example because the client is paused.
    pub fn unget(&mut self) {
        assert!(self.next > 0, "no request was taken");
        self.next -= 1;
    }

    /// Returns the parsed requests that have not been taken yet.
    pub fn parsed_requests(&self) -> &[Request] {
        &self.requests[self.next..]
    }

    /// Returns true if more requests may be available without another read. Such requests are either already
    /// parsed, or still in the buffer because they did not fit in the last batch.
    pub fn has_more(&self) -> bool {
        self.has_unparsed_requests || self.next < self.requests.len()
    }

    /// Returns the arguments of a request in the current batch.
    #[inline]
    pub fn args(&self, request: Request) -> Args<'_> {
        let first = request.first as usize;
        Args::new(&self.buf, &self.args[first..first + request.argc as usize], &self.big)
    }

    /// Like [`QueryBuffer::has_more`], but also true while a protocol error waits for its reply. An EOF must
    /// not be handled before either.
    #[inline]
    pub fn needs_processing(&self) -> bool {
        self.has_more() || self.error.is_some()
    }

    /// Takes the protocol error at which parsing stopped, but only after all earlier requests have been
    /// taken.
    pub fn take_error(&mut self) -> Option<ProtocolError> {
        if self.next < self.requests.len() { None } else { self.error.take() }
    }

    /// Discards the executed requests and invalidates their handles. Does nothing until every request in the
    /// batch has been taken.
    pub fn compact(&mut self) {
        if self.next < self.requests.len() {
            return;
        }
        self.next = 0;
        if let Some(request) = self.requests.last() {
            self.front = request.end as usize;
        } else if self.state == ParseState::Start {
            // Empty lines and empty multibulk frames are consumed as soon as they are parsed.
            self.front = self.parse_pos;
        }
        self.requests.clear();
        if self.partial > 0 {
            self.args.drain(..self.partial);
            self.partial = 0;
            self.drop_executed_big_args();
        }
        if self.front >= self.filled - self.front || self.front > CONSUMED_BYTES_MAX {
            self.discard_consumed();
        }
    }

    /// Moves the live input to the start of the buffer. Does nothing while the batch holds parsed requests.
    fn discard_consumed(&mut self) {
        let front = self.front;
        if front == 0 || !self.requests.is_empty() {
            return;
        }
        self.remove_range(0..front);
        self.front = 0;
        self.parse_pos -= front;
        for arg in self.args.iter_mut().filter(|a| a.start != Arg::BIG) {
            arg.start -= front as u32;
        }
    }

    /// Drops the big arguments of executed requests and renumbers those of the incomplete request.
    fn drop_executed_big_args(&mut self) {
        if self.big.is_empty() {
            return;
        }
        let mut kept = Vec::new();
        let reading = matches!(self.state, ParseState::BigBody { .. });
        let last = self.big.len() - 1;
        let mut old: Vec<Option<Blob>> = self.big.drain(..).map(Some).collect();
        for arg in self.args.iter_mut().filter(|a| a.start == Arg::BIG) {
            let blob = old[arg.len as usize].take().expect("each big argument is referred to once");
            arg.len = kept.len() as u32;
            kept.push(blob);
        }
        if reading && let Some(blob) = old[last].take() {
            kept.push(blob);
        }
        self.big_bytes = kept.iter().map(Blob::len).sum();
        self.big = kept;
    }

    /// Parses until the batch is full, the input ends or a protocol error occurs. Afterward,
    /// [`QueryBuffer::has_more`] reports whether to call again without new input.
    pub fn parse(&mut self, limits: RequestLimits) {
        self.compact();
        self.has_unparsed_requests = false;
        // Before authentication, parse one request at a time, because AUTH changes the limits for the next
        // one.
        let batch_max = if limits.unauthenticated { 1 } else { BATCH_REQUESTS_MAX };
        while self.error.is_none() {
            // A request with big arguments ends the batch.
            let has_big = !self.big.is_empty() && self.state == ParseState::Start;
            if self.requests.len() >= batch_max || (has_big && !self.requests.is_empty()) {
                self.has_unparsed_requests = self.parse_pos < self.filled;
                return;
            }
            if self.state == ParseState::Start
                && !limits.unauthenticated
                && self.parse_complete_request(limits)
            {
                continue;
            }
            match self.step(limits) {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => self.error = Some(error),
            }
        }
    }

    /// Fast path for the common case: a complete multibulk request with only small arguments. Returns false
    /// without consuming anything if the request is incomplete, large or malformed; [`QueryBuffer::step`]
    /// handles those.
    #[inline]
    fn parse_complete_request(&mut self, limits: RequestLimits) -> bool {
        if self.parse_pos > INPUT_BYTES_MAX || limits.bulk_bytes_max < SHORT_MAX as u64 {
            return false;
        }
        let bytes = &self.buf[..self.filled];
        let Some((argc @ 1.., mut offset)) = short_header(bytes, self.parse_pos, b'*') else { return false };
        for _ in 0..argc {
            let header = short_header(bytes, offset, b'$');
            let Some((len, start)) = header.filter(|(len, start)| start + len + 2 <= bytes.len()) else {
                self.args.truncate(self.partial);
                return false;
            };
            self.args.push(Arg { start: start as u32, len: len as u32 });
            offset = start + len + 2;
        }
        self.parse_pos = offset;
        self.finish_request();
        true
    }

    /// Runs one step of the state machine. Returns false if more input is needed.
    #[inline]
    fn step(&mut self, limits: RequestLimits) -> Result<bool, ProtocolError> {
        if self.parse_pos > INPUT_BYTES_MAX {
            return Err("Protocol error: too long request".into());
        }
        match self.state {
            ParseState::Start => self.parse_start(limits),
            ParseState::Bulks(left) => self.parse_bulk_header(left, limits),
            ParseState::Body { left, len } => Ok(self.parse_body(left, len)),
            ParseState::BigBody { left, len } => Ok(self.parse_big_body(left, len)),
        }
    }

    fn parse_start(&mut self, limits: RequestLimits) -> Result<bool, ProtocolError> {
        match self.buf[..self.filled].get(self.parse_pos) {
            None => Ok(false),
            Some(b'*') => self.parse_multibulk_header(limits),
            Some(_) => self.parse_inline(),
        }
    }

    fn parse_multibulk_header(&mut self, limits: RequestLimits) -> Result<bool, ProtocolError> {
        let Some((line, next)) = self.header_line("Protocol error: too big mbulk count string")? else {
            return Ok(false);
        };
        let count = parse_header_number(&self.buf[line])
            .filter(|n| *n <= i32::MAX as i64)
            .ok_or("Protocol error: invalid multibulk length")?;
        if limits.unauthenticated && count > UNAUTHENTICATED_ARGS_MAX {
            return Err("Protocol error: unauthenticated multibulk length".into());
        }
        self.parse_pos = next;
        if count > 0 {
            self.state = ParseState::Bulks(count);
        } else if let Some(last) = self.requests.last_mut() {
            // An empty multibulk gets no reply. Its bytes are consumed with the preceding request.
            last.end = next as u32;
        }
        Ok(true)
    }

    #[inline]
    fn parse_bulk_header(&mut self, left: i64, limits: RequestLimits) -> Result<bool, ProtocolError> {
        let Some((line, next)) = self.header_line("Protocol error: too big bulk count string")? else {
            return Ok(false);
        };
        let first = self.buf[self.parse_pos];
        if first != b'$' {
            return Err(ProtocolError::Invalid(format!(
                "Protocol error: expected '$', got '{}'",
                printable(first)
            )));
        }
        let len = parse_header_number(&self.buf[line])
            .filter(|n| *n >= 0 && *n as u64 <= limits.bulk_bytes_max)
            .ok_or("Protocol error: invalid bulk length")?;
        if limits.unauthenticated && len > UNAUTHENTICATED_BULK_MAX {
            return Err("Protocol error: unauthenticated bulk length".into());
        }
        self.parse_pos = next;
        let len = len as usize;
        let end = next + len + 2;
        // If a big argument has already arrived in full, it stays in `buf`. Extracting it would move all
        // following bytes, which could be a long pipeline.
        if len >= BIG_ARG_BYTES && (end > self.filled || end > INPUT_BYTES_MAX) {
            self.start_big_arg(left, len);
        } else {
            self.state = ParseState::Body { left, len };
        }
        Ok(true)
    }

    /// Moves the received prefix of a big argument into its own buffer.
    fn start_big_arg(&mut self, left: i64, len: usize) {
        let received = (self.filled - self.parse_pos).min(len + CRLF_BYTES);
        let mut capacity = len + CRLF_BYTES;
        if capacity > received + BIG_ARG_PREALLOC_BYTES {
            // The buffer is copied when it grows, so make it only as large as one growth step requires.
            capacity = received + capacity.div_ceil(BIG_ARG_GROWTH_FACTOR).min(BIG_ARG_PREALLOC_BYTES);
        }
        let mut blob = Blob::with_capacity(capacity);
        blob.extend_from_slice(&self.buf[self.parse_pos..self.parse_pos + received]);
        self.remove_range(self.parse_pos..self.parse_pos + received);
        self.big.push(blob);
        self.big_bytes += received;
        if self.requests.is_empty() && self.args.is_empty() {
            // No argument refers to the earlier bytes, so they can be discarded.
            self.front = self.parse_pos;
        }
        self.state = ParseState::BigBody { left, len };
    }

    #[inline]
    fn parse_body(&mut self, left: i64, len: usize) -> bool {
        // As in Redis, the two bytes after the argument are skipped without checking that they are CRLF.
        if self.filled - self.parse_pos < len + 2 {
            return false;
        }
        self.args.push(Arg { start: self.parse_pos as u32, len: len as u32 });
        self.finish_arg(left, self.parse_pos + len + 2);
        true
    }

    fn parse_big_body(&mut self, left: i64, len: usize) -> bool {
        let Some(blob) = self.big.last_mut().filter(|blob| blob.len() == len + CRLF_BYTES) else {
            return false;
        };
        blob.truncate(len);
        self.big_bytes -= CRLF_BYTES;
        self.args.push(Arg { start: Arg::BIG, len: self.big.len() as u32 - 1 });
        self.finish_arg(left, self.parse_pos);
        true
    }

    #[inline]
    fn finish_arg(&mut self, left: i64, next: usize) {
        self.parse_pos = next;
        if left > 1 {
            self.state = ParseState::Bulks(left - 1);
        } else {
            self.finish_request();
        }
    }

    fn finish_request(&mut self) {
        self.state = ParseState::Start;
        let argc = self.args.len() - self.partial;
        self.requests.push(Request {
            first: self.partial as u32,
            argc: argc as u32,
            end: self.parse_pos as u32,
        });
        self.partial = self.args.len();
    }

    fn parse_inline(&mut self) -> Result<bool, ProtocolError> {
        let rest = &self.buf[self.parse_pos..self.filled];
        if rest.starts_with(TLS_HELLO) {
            return Err(ProtocolError::UnexpectedTls);
        }
        let Some(end) = rest.iter().position(|b| *b == b'\n') else {
            if rest.len() > INLINE_BYTES_MAX {
                return Err("Protocol error: too big inline request".into());
            }
            return Ok(false);
        };
        let line = rest[..end].strip_suffix(b"\r").unwrap_or(&rest[..end]).to_vec();
        let args = quote::split_args(&line).ok_or("Protocol error: unbalanced quotes in request")?;
        let next = self.parse_pos + end + 1;
        if args.is_empty() {
            self.parse_pos = next;
            if let Some(last) = self.requests.last_mut() {
                last.end = next as u32;
            }
            return Ok(true);
        }
        // Removing quotes and escapes never makes the arguments longer than the line, so they can overwrite
        // the line in place.
        let mut offset = self.parse_pos;
        for arg in &args {
            self.buf[offset..offset + arg.len()].copy_from_slice(arg);
            self.args.push(Arg { start: offset as u32, len: arg.len() as u32 });
            offset += arg.len();
        }
        assert!(offset <= next, "unquoting never makes a line longer");
        self.parse_pos = next;
        self.finish_request();
        Ok(true)
    }

    /// Returns the range of the header line at `parse_pos`, excluding its type byte. Also returns the offset
    /// of the next line. Returns `None` if the line is incomplete.
    #[inline]
    fn header_line(&self, too_long: &str) -> Result<Option<(std::ops::Range<usize>, usize)>, ProtocolError> {
        let rest = &self.buf[self.parse_pos..self.filled];
        // Nearly all header lines are short, so check the first 8 bytes before starting a general search.
        let near = rest.len().min(8);
        let offset = match rest[..near].iter().position(|b| *b == b'\r') {
            Some(offset) => Some(offset),
            None => rest[near..].iter().position(|b| *b == b'\r').map(|offset| near + offset),
        };
        match offset {
            Some(offset) if offset + 1 < rest.len() => {
                Ok(Some((self.parse_pos + 1..self.parse_pos + offset.max(1), self.parse_pos + offset + 2)))
            }
            Some(_) => Ok(None),
            None if rest.len() > INLINE_BYTES_MAX => Err(too_long.into()),
            None => Ok(None),
        }
    }
}

/// The largest number that [`short_header`] accepts. Any longer argument is a big argument.
const SHORT_MAX: usize = BIG_ARG_BYTES - 1;

/// Parses the header line at `offset` if it has the type byte `kind` and a number of at most [`SHORT_MAX`].
/// Returns the number and the offset of the next line.
#[inline(always)]
fn short_header(bytes: &[u8], offset: usize, kind: u8) -> Option<(usize, usize)> {
    let line: &[u8; 4] = bytes.get(offset..)?.first_chunk()?;
    let digit = |byte: u8| Some(usize::from(byte.wrapping_sub(b'0'))).filter(|digit| *digit <= 9);
    let first = digit(line[1]).filter(|_| line[0] == kind)?;
    if line[2] == b'\r' {
        return Some((first, offset + 4));
    }
    let mut number = first * 10 + digit(line[2]).filter(|_| first > 0)?;
    let mut end = offset + 3;
    while bytes.get(end) != Some(&b'\r') {
        number = number * 10 + digit(*bytes.get(end)?)?;
        if number > SHORT_MAX {
            return None;
        }
        end += 1;
    }
    Some((number, end + 2))
}

/// Parses the number in a header line, with a fast path for one or two digits.
#[inline]
fn parse_header_number(digits: &[u8]) -> Option<i64> {
    match *digits {
        [d @ b'0'..=b'9'] => Some(i64::from(d - b'0')),
        [t @ b'1'..=b'9', d @ b'0'..=b'9'] => Some(i64::from(t - b'0') * 10 + i64::from(d - b'0')),
        _ => num::parse_i64(digits),
    }
}

/// Returns `byte` as a character that is safe to include in an error reply.
fn printable(byte: u8) -> char {
    if byte.is_ascii_control() || !byte.is_ascii() { ' ' } else { byte as char }
}
