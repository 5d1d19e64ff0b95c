//! The request parser: cuts a client's input into requests (multibulk and inline), remembers where it
//! stopped inside an unfinished one, and enforces the protocol's limits. Knows no command.
//! Texts and limits are those of Redis' protocol (`Protocol error: ...`).

#[cfg(test)]
mod tests;

use super::args::{Arg, Args};
use crate::collections::blob::{Blob, zeroed};
use crate::util::{num, quote};
use std::borrow::Cow;
use std::mem::MaybeUninit;

/// Arguments from this size on are read into a buffer of their own and moved, not copied.
pub const BIG_ARG_BYTES: usize = 32 * 1024;
/// Bytes of a big argument that one read takes at most: half a millisecond for others to wait at worst, and
/// few turns of the loop for who sends megabytes.
const BIG_READ_BYTES: usize = 1 << 20;
/// What ends an argument. It is read into a big argument's buffer and cut off: to come back for two bytes
/// would cost a turn of the loop.
const END_BYTES: usize = 2;
/// Memory promised to a big argument before its bytes have come.
const BIG_ARG_ADVANCE_BYTES: usize = 16 << 20;
/// Afterwards it may have room for this many times what has come: 16 MiB are moved on the way to 512 MiB, for
/// which others wait some milliseconds. Memory that nobody has touched costs nothing but its addresses.
const BIG_ARG_ROOM: usize = 32;
/// Bytes of one request that are kept in the buffer: offsets are 32 bits wide.
const INPUT_BYTES_MAX: usize = u32::MAX as usize - 2 * BIG_ARG_BYTES;
/// Bytes of requests that were run are cut off at the latest when there are so many.
const FRONT_BYTES_MAX: usize = 1 << 30;
/// Unread input up to this size is copied into a lent buffer; a client with more reads into its own.
const LEND_BYTES_MAX: usize = 16 * 1024;
/// Room that a read finds at least.
const READ_BYTES_MIN: usize = 16 * 1024;
/// Longest inline request and longest header line without an end of line.
const INLINE_BYTES_MAX: usize = 64 * 1024;
/// Requests parsed ahead in one go: enough to hide memory latency, few enough to stay fair.
pub const BATCH_REQUESTS_MAX: usize = 64;
/// How a client begins that wants to speak TLS.
const TLS_HELLO: &[u8] = &[0x16, 0x03];
/// What it is told. Its owner will rather read the log.
pub const TLS_UNEXPECTED: &str = "Protocol error: this port speaks no TLS; tls-port does";
/// A client that has not authenticated may send this many arguments of this size.
const UNAUTHENTICATED_ARGS_MAX: i64 = 10;
const UNAUTHENTICATED_BULK_MAX: i64 = 16384;

/// What is allowed in a request right now.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// `proto-max-bulk-len`, in bytes.
    pub bulk_bytes_max: u64,
    /// Whether the client still has to authenticate (much smaller requests are taken then).
    pub unauthenticated: bool,
}

/// A violation of the protocol. It is answered, then the connection is closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProtocolError(pub String);

/// Bytes read at first after a big argument: the beginning of a request up to where the next one begins.
const HEAD_BYTES: usize = 256;

/// One parsed request: a run of the batch's arguments.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    first: u32,
    argc: u32,
    /// Offset in the input just behind the request.
    end: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// At the first byte of a request.
    Start,
    /// Inside a multibulk request: this many arguments are missing.
    Bulks(i64),
    /// Reading an argument of this length; its bytes begin at `scan`.
    Body { left: i64, len: usize },
    /// The same, but the bytes go to the last buffer of `big`.
    BigBody { left: i64, len: usize },
}

/// Where input comes from: a function that reads into a buffer, or who can do better.
pub trait Feed {
    /// Why nothing comes.
    type Error;

    /// Puts bytes at the beginning of the buffer: how many.
    fn read(&mut self, buf: &mut [u8]) -> Result<usize, Self::Error>;

    /// Puts bytes at the beginning of memory that nobody has written yet, and gives that part.
    fn read_new<'a>(&mut self, room: &'a mut [MaybeUninit<u8>]) -> Result<&'a mut [u8], Self::Error>;
}

impl<E, F: FnMut(&mut [u8]) -> Result<usize, E>> Feed for F {
    type Error = E;

    fn read(&mut self, buf: &mut [u8]) -> Result<usize, E> {
        self(buf)
    }

    fn read_new<'a>(&mut self, room: &'a mut [MaybeUninit<u8>]) -> Result<&'a mut [u8], E> {
        let buf = zeroed(room);
        let n = self(buf)?;
        Ok(&mut buf[..n])
    }
}

/// A client's input: unread bytes, requests parsed from them, and the parser's place.
///
/// `buf` is kept initialised over its whole length, so that reads need no zeroing; the input itself is
/// `buf[front..filled]`. What has been run is cut off only when that is cheap or room is needed, so that a
/// long pipeline is not moved once per batch.
pub struct Input {
    buf: Vec<u8>,
    /// Bytes at the start of `buf` that belong to requests that were run.
    front: usize,
    filled: usize,
    /// Where the parser goes on.
    scan: usize,
    state: State,
    args: Vec<Arg>,
    /// First argument (index into `args`) of the unfinished request.
    partial: usize,
    requests: Vec<Request>,
    /// Next request to run.
    next: usize,
    big: Vec<Blob>,
    /// Bytes in `big`.
    big_bytes: usize,
    error: Option<ProtocolError>,
    /// Whether the last read was the end of a big argument: another may come, and its bytes are not to go
    /// through `buf`.
    follows_big: bool,
    /// Whether the last batch ended before the input did: there may be more requests in it.
    held: bool,
    /// Bytes of the requests that were parsed and run, for statistics.
    peak: usize,
    /// Bytes that were moved from one place to another.
    #[cfg(test)]
    moved: usize,
}

impl Default for Input {
    fn default() -> Self {
        Self::new()
    }
}

impl Input {
    /// An empty input; buffers are allocated when bytes come.
    pub const fn new() -> Self {
        Input {
            buf: Vec::new(),
            front: 0,
            filled: 0,
            scan: 0,
            state: State::Start,
            args: Vec::new(),
            partial: 0,
            requests: Vec::new(),
            next: 0,
            big: Vec::new(),
            big_bytes: 0,
            error: None,
            follows_big: false,
            held: false,
            peak: 0,
            #[cfg(test)]
            moved: 0,
        }
    }

    /// Adds bytes that arrived (tests, in-process links). Sockets use [`Input::read_target`].
    pub fn feed(&mut self, mut bytes: &[u8]) {
        while let Some(missing) = self.big_missing() {
            let n = missing.min(bytes.len());
            self.fill_big(&bytes[..n]);
            bytes = &bytes[n..];
            if n < missing || bytes.is_empty() {
                break;
            }
        }
        self.make_room(bytes.len());
        self.buf[self.filled..self.filled + bytes.len()].copy_from_slice(bytes);
        self.filled += bytes.len();
    }

    /// Makes the buffer long enough for `extra` more bytes; doubles for long requests, so that copying stays
    /// linear.
    fn make_room(&mut self, extra: usize) {
        if self.buf.len() - self.filled < extra {
            self.cut_front();
        }
        if self.buf.len() - self.filled < extra {
            let target = self.filled + extra.max(self.filled);
            self.note_moved(self.filled);
            self.buf.reserve_exact(target - self.buf.len());
            self.buf.resize(target, 0);
        }
    }

    /// Removes `range` of the input by moving what is behind it.
    fn cut(&mut self, range: std::ops::Range<usize>) {
        self.note_moved(self.filled - range.end);
        self.buf.copy_within(range.end..self.filled, range.start);
        self.filled -= range.len();
    }

    /// Tests count what is moved: it must stay in proportion to what comes, whatever the client's pace.
    fn note_moved(&mut self, _bytes: usize) {
        #[cfg(test)]
        {
            self.moved += _bytes;
        }
    }

    /// Lends a scratch buffer to an input that holds little: most requests are read, run and forgotten, and
    /// an idle client then holds no more than the start of a request.
    pub fn lend(&mut self, scratch: &mut Vec<u8>) {
        if self.filled <= LEND_BYTES_MAX && self.buf.len() < scratch.len() {
            scratch[..self.filled].copy_from_slice(&self.buf[..self.filled]);
            self.buf = std::mem::take(scratch);
        }
    }

    /// Takes the scratch buffer back; unfinished input moves to a buffer of its own.
    pub fn give_back(&mut self, scratch: &mut Vec<u8>) {
        self.compact();
        if !scratch.is_empty() || self.buf.is_empty() {
            return;
        }
        self.cut_front();
        let rest = self.buf[..self.filled].to_vec();
        *scratch = std::mem::replace(&mut self.buf, rest);
    }

    /// Bytes still missing of the big argument that is being read and of its end, if there is one.
    pub fn big_missing(&self) -> Option<usize> {
        match self.state {
            State::BigBody { len, .. } => {
                let have = self.big.last().map_or(0, Blob::len);
                (have < len + END_BYTES).then(|| len + END_BYTES - have)
            }
            _ => None,
        }
    }

    fn fill_big(&mut self, bytes: &[u8]) {
        self.growing_big(bytes.len()).extend_from_slice(bytes);
        self.big_bytes += bytes.len();
    }

    /// The big argument that is being read, with room for `extra` more bytes. It grows by a factor (but never
    /// beyond its announced length), so that copying stays linear.
    fn growing_big(&mut self, extra: usize) -> &mut Blob {
        let State::BigBody { len, .. } = self.state else { unreachable!("a big argument is being read") };
        let blob = self.big.last().expect("a big argument is being read");
        let have = blob.len();
        if blob.capacity() < have + extra {
            self.resize_big((len + END_BYTES).min((BIG_ARG_ROOM * have).max(have + extra)));
        }
        self.big.last_mut().expect("a big argument is being read")
    }

    /// Gives the last big argument another capacity.
    fn resize_big(&mut self, capacity: usize) {
        let blob = self.big.last_mut().expect("a big argument is being read");
        let mut other = Blob::with_capacity(capacity);
        other.extend_from_slice(blob.as_slice());
        let have = blob.len();
        *blob = other;
        self.note_moved(have);
    }

    /// Reads once from `source`, to where its next bytes belong: how many came, and how many were asked for.
    /// At most `budget` bytes are, but for those of a big argument.
    pub fn read_from<S: Feed>(&mut self, budget: usize, mut source: S) -> Result<(usize, usize), S::Error> {
        if let Some(missing) = self.big_missing() {
            let want = missing.min(budget.max(BIG_READ_BYTES));
            let n = self.growing_big(want).append_with(want, |room| source.read_new(room))?;
            self.big_bytes += n;
            self.follows_big = n == missing;
            return Ok((n, want));
        }
        self.compact();
        self.make_room(budget.min(READ_BYTES_MIN));
        let mut want = budget.min(self.buf.len() - self.filled);
        if self.follows_big {
            want = want.min(HEAD_BYTES);
        }
        let n = source.read(&mut self.buf[self.filled..self.filled + want])?;
        // Not before: a read that finds nothing comes between nearly any two big arguments.
        self.follows_big = false;
        self.filled += n;
        self.peak = self.peak.max(self.filled - self.front);
        Ok((n, want))
    }

    /// Bytes waiting, parsed or not.
    pub fn pending_bytes(&self) -> usize {
        self.filled - self.front + self.big_bytes
    }

    /// Capacity of the big arguments: only the one that is being read has room to spare.
    fn big_capacity(&self) -> usize {
        let spare = self.big.last().map_or(0, |blob| blob.capacity() - blob.len());
        self.big_bytes + spare
    }

    /// The second word of the request that is to be parsed next, as far as a glance tells: mostly a key.
    pub fn likely_key(&self) -> Option<&[u8]> {
        let bytes = &self.buf[..self.filled];
        let (_, at) = short_header(bytes, self.scan, b'*')?;
        let (name_len, at) = short_header(bytes, at, b'$')?;
        let (len, at) = short_header(bytes, at + name_len + END_BYTES, b'$')?;
        bytes.get(at..at + len)
    }

    /// Whether a request is half read.
    pub fn is_mid_request(&self) -> bool {
        self.state != State::Start || self.scan < self.filled
    }

    /// Heap bytes held.
    pub fn memory_bytes(&self) -> usize {
        self.buf.capacity()
            + self.args.capacity() * size_of::<Arg>()
            + self.requests.capacity() * size_of::<Request>()
            + self.big_capacity()
    }

    /// Capacity of the buffers (CLIENT LIST's qbuf + qbuf-free).
    pub fn buffer_capacity(&self) -> usize {
        self.buf.capacity() + self.big_capacity()
    }

    /// Longest the input has been since the last call. A big argument that is being read counts in full.
    pub fn take_peak(&mut self) -> usize {
        let coming = if let State::BigBody { len, .. } = self.state { len } else { 0 };
        std::mem::replace(&mut self.peak, self.filled - self.front).max(coming)
    }

    /// Gives back memory that an idle client does not need: what is mostly unused. What is used at least in
    /// part stays as it is, for more may come: cut to size again and again, a long request would be copied
    /// whole each time.
    pub fn shrink(&mut self) {
        self.compact();
        if self.filled - self.front < self.buf.capacity() / 2 {
            self.cut_front();
        }
        if self.filled < self.buf.capacity() / 2 {
            self.note_moved(self.filled);
            self.buf.truncate(self.filled);
            self.buf.shrink_to_fit();
        }
        if self.big.last().is_some_and(|blob| blob.len() < blob.capacity() / BIG_ARG_ROOM) {
            self.resize_big(self.big.last().map_or(0, Blob::len));
        }
        if self.requests.is_empty() {
            self.requests = Vec::new();
            if self.args.len() < self.args.capacity() / 2 {
                self.args.shrink_to_fit();
            }
        }
    }

    /// Bytes that are no requests: what a primary says before it sends any. Nothing may be parsed yet.
    pub fn unparsed(&self) -> &[u8] {
        debug_assert!(self.state == State::Start && self.requests.is_empty());
        &self.buf[self.scan..self.filled]
    }

    /// Passes over so many of them.
    pub fn pass(&mut self, bytes: usize) {
        self.scan += bytes;
        assert!(self.scan <= self.filled, "only what came is passed over");
        self.compact();
    }

    /// Keeps more from being read until [`Input::parse`]: what is here cannot be used yet.
    pub fn hold(&mut self, held: bool) {
        self.held = held;
    }

    /// Makes room for big reads: from somebody who sends a lot at once.
    pub fn widen(&mut self, bytes: usize) {
        self.make_room(bytes);
    }

    /// The bytes of the requests that were taken of this batch, as they came, for whoever hands them on.
    pub fn taken(&self) -> Cow<'_, [u8]> {
        let Some(last) = self.next.checked_sub(1) else { return Cow::Borrowed(&[]) };
        let request = self.requests[last];
        if self.big.is_empty() || last + 1 < self.requests.len() {
            return Cow::Borrowed(&self.buf[self.front..request.end as usize]);
        }
        // Big arguments were taken out of the buffer; they are those of the last request.
        let before = last.checked_sub(1).map_or(self.front, |before| self.requests[before].end as usize);
        let mut bytes = self.buf[self.front..before].to_vec();
        crate::resp::push_request(&mut bytes, self.args(request).iter());
        Cow::Owned(bytes)
    }

    /// The next parsed request, if one is ready. It stays valid until the input is changed.
    #[inline]
    pub fn next_request(&mut self) -> Option<Request> {
        let request = *self.requests.get(self.next)?;
        self.next += 1;
        Some(request)
    }

    /// Puts the last request back (the client may not go on: paused).
    pub fn unget(&mut self) {
        assert!(self.next > 0, "a request was taken");
        self.next -= 1;
    }

    /// All requests that are parsed and not yet run.
    pub fn ready(&self) -> &[Request] {
        &self.requests[self.next..]
    }

    /// Whether requests wait, parsed or in bytes that the last batch had no room for: another turn is due.
    pub fn has_more(&self) -> bool {
        self.held || self.next < self.requests.len()
    }

    /// The arguments of a request.
    #[inline]
    pub fn args(&self, request: Request) -> Args<'_> {
        let first = request.first as usize;
        Args::new(&self.buf, &self.args[first..first + request.argc as usize], &self.big)
    }

    /// The protocol error at which parsing ended, once everything before it was run.
    pub fn take_error(&mut self) -> Option<ProtocolError> {
        if self.next < self.requests.len() { None } else { self.error.take() }
    }

    /// Drops what has been run from the buffers. Must not be called while a request is borrowed.
    pub fn compact(&mut self) {
        if self.next < self.requests.len() {
            return;
        }
        self.next = 0;
        if let Some(request) = self.requests.last() {
            self.front = request.end as usize;
        } else if self.state == State::Start {
            // Empty lines and frames without a request are consumed as they are passed over.
            self.front = self.scan;
        }
        self.requests.clear();
        if self.partial > 0 {
            self.args.drain(..self.partial);
            self.partial = 0;
            self.drop_run_bigs();
        }
        if self.front >= self.filled - self.front || self.front > FRONT_BYTES_MAX {
            self.cut_front();
        }
    }

    /// Moves the input to the start of the buffer. Does nothing while parsed requests wait.
    fn cut_front(&mut self) {
        let front = self.front;
        if front == 0 || !self.requests.is_empty() {
            return;
        }
        self.cut(0..front);
        self.front = 0;
        self.scan -= front;
        for arg in self.args.iter_mut().filter(|a| a.start != Arg::BIG) {
            arg.start -= front as u32;
        }
    }

    /// Drops big arguments of requests that were run and renumbers those of the unfinished one.
    fn drop_run_bigs(&mut self) {
        if self.big.is_empty() {
            return;
        }
        let mut kept = Vec::new();
        let reading = matches!(self.state, State::BigBody { .. });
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

    /// Parses until the batch is full, the input ends or the protocol is violated. [`Input::has_more`] tells
    /// afterwards whether to come back although nothing new has arrived.
    pub fn parse(&mut self, limits: Limits) {
        self.compact();
        self.held = false;
        // Until a client has authenticated, each request may change what is allowed in the next one.
        let batch_max = if limits.unauthenticated { 1 } else { BATCH_REQUESTS_MAX };
        while self.error.is_none() {
            // A request with big arguments ends the batch: what follows waits for its turn.
            let has_big = !self.big.is_empty() && self.state == State::Start;
            if self.requests.len() >= batch_max || (has_big && !self.requests.is_empty()) {
                self.held = self.scan < self.filled;
                return;
            }
            if self.state == State::Start && !limits.unauthenticated && self.whole_request(limits) {
                continue;
            }
            match self.step(limits) {
                Ok(true) => {}
                Ok(false) => return,
                Err(text) => self.error = Some(ProtocolError(text)),
            }
        }
    }

    /// Takes a request of small arguments that has come as a whole: the common case, which needs no stop
    /// between its parts. Whatever is otherwise (unfinished, long or faulty) is left as it is for
    /// [`Input::step`], and is false.
    #[inline]
    fn whole_request(&mut self, limits: Limits) -> bool {
        if self.scan > INPUT_BYTES_MAX || limits.bulk_bytes_max < SHORT_MAX as u64 {
            return false;
        }
        let bytes = &self.buf[..self.filled];
        let Some((argc @ 1.., mut at)) = short_header(bytes, self.scan, b'*') else { return false };
        for _ in 0..argc {
            let header = short_header(bytes, at, b'$');
            let Some((len, begin)) = header.filter(|(len, begin)| begin + len + 2 <= bytes.len()) else {
                self.args.truncate(self.partial);
                return false;
            };
            self.args.push(Arg { start: begin as u32, len: len as u32 });
            at = begin + len + 2;
        }
        self.scan = at;
        self.end_of_request();
        true
    }

    /// One step of the state machine; false when more input is needed.
    #[inline]
    fn step(&mut self, limits: Limits) -> Result<bool, String> {
        if self.scan > INPUT_BYTES_MAX {
            return Err("Protocol error: too long request".into());
        }
        match self.state {
            State::Start => self.start(limits),
            State::Bulks(left) => self.bulk_header(left, limits),
            State::Body { left, len } => Ok(self.body(left, len)),
            State::BigBody { left, len } => Ok(self.big_body(left, len)),
        }
    }

    fn start(&mut self, limits: Limits) -> Result<bool, String> {
        match self.buf[..self.filled].get(self.scan) {
            None => Ok(false),
            Some(b'*') => self.multibulk_header(limits),
            Some(_) => self.inline(),
        }
    }

    fn multibulk_header(&mut self, limits: Limits) -> Result<bool, String> {
        let Some((line, next)) = self.line("Protocol error: too big mbulk count string")? else {
            return Ok(false);
        };
        let count = parse_header_number(&self.buf[line])
            .filter(|n| *n <= i32::MAX as i64)
            .ok_or("Protocol error: invalid multibulk length")?;
        if limits.unauthenticated && count > UNAUTHENTICATED_ARGS_MAX {
            return Err("Protocol error: unauthenticated multibulk length".into());
        }
        self.scan = next;
        if count > 0 {
            self.state = State::Bulks(count);
        } else if let Some(last) = self.requests.last_mut() {
            // Nothing to answer: the frame goes with the request before it.
            last.end = next as u32;
        }
        Ok(true)
    }

    #[inline]
    fn bulk_header(&mut self, left: i64, limits: Limits) -> Result<bool, String> {
        let Some((line, next)) = self.line("Protocol error: too big bulk count string")? else {
            return Ok(false);
        };
        let first = self.buf[self.scan];
        if first != b'$' {
            return Err(format!("Protocol error: expected '$', got '{}'", printable(first)));
        }
        let len = parse_header_number(&self.buf[line])
            .filter(|n| *n >= 0 && *n as u64 <= limits.bulk_bytes_max)
            .ok_or("Protocol error: invalid bulk length")?;
        if limits.unauthenticated && len > UNAUTHENTICATED_BULK_MAX {
            return Err("Protocol error: unauthenticated bulk length".into());
        }
        self.scan = next;
        let len = len as usize;
        let end = next + len + 2;
        // What has come as a whole is read where it is, like everything short: to take it out would move all
        // that is behind it, which can be a long pipeline that has waited.
        if len >= BIG_ARG_BYTES && (end > self.filled || end > INPUT_BYTES_MAX) {
            self.begin_big(left, len);
        } else {
            self.state = State::Body { left, len };
        }
        Ok(true)
    }

    /// Moves what has come of a big argument into a buffer of its exact size.
    fn begin_big(&mut self, left: i64, len: usize) {
        let have = (self.filled - self.scan).min(len + END_BYTES);
        let mut blob = Blob::with_capacity((len + END_BYTES).min(have + BIG_ARG_ADVANCE_BYTES));
        blob.extend_from_slice(&self.buf[self.scan..self.scan + have]);
        self.cut(self.scan..self.scan + have);
        self.big.push(blob);
        self.big_bytes += have;
        if self.requests.is_empty() && self.args.is_empty() {
            // Nothing refers to the bytes before: only the argument itself is held.
            self.front = self.scan;
        }
        self.state = State::BigBody { left, len };
    }

    #[inline]
    fn body(&mut self, left: i64, len: usize) -> bool {
        // The two bytes behind the body are skipped unread, as Redis does.
        if self.filled - self.scan < len + 2 {
            return false;
        }
        self.args.push(Arg { start: self.scan as u32, len: len as u32 });
        self.end_of_arg(left, self.scan + len + 2);
        true
    }

    fn big_body(&mut self, left: i64, len: usize) -> bool {
        let Some(blob) = self.big.last_mut().filter(|blob| blob.len() == len + END_BYTES) else {
            return false;
        };
        blob.truncate(len);
        self.big_bytes -= END_BYTES;
        self.args.push(Arg { start: Arg::BIG, len: self.big.len() as u32 - 1 });
        self.end_of_arg(left, self.scan);
        true
    }

    #[inline]
    fn end_of_arg(&mut self, left: i64, next: usize) {
        self.scan = next;
        if left > 1 {
            self.state = State::Bulks(left - 1);
        } else {
            self.end_of_request();
        }
    }

    fn end_of_request(&mut self) {
        self.state = State::Start;
        let argc = self.args.len() - self.partial;
        self.requests.push(Request { first: self.partial as u32, argc: argc as u32, end: self.scan as u32 });
        self.partial = self.args.len();
    }

    fn inline(&mut self) -> Result<bool, String> {
        let rest = &self.buf[self.scan..self.filled];
        if rest.starts_with(TLS_HELLO) {
            return Err(TLS_UNEXPECTED.into());
        }
        let Some(end) = rest.iter().position(|b| *b == b'\n') else {
            if rest.len() > INLINE_BYTES_MAX {
                return Err("Protocol error: too big inline request".into());
            }
            return Ok(false);
        };
        let line = rest[..end].strip_suffix(b"\r").unwrap_or(&rest[..end]).to_vec();
        let words = quote::split_args(&line).ok_or("Protocol error: unbalanced quotes in request")?;
        let next = self.scan + end + 1;
        if words.is_empty() {
            self.scan = next;
            if let Some(last) = self.requests.last_mut() {
                last.end = next as u32;
            }
            return Ok(true);
        }
        // The words, unquoted, are never longer than the line: they are written over it.
        let mut at = self.scan;
        for word in &words {
            self.buf[at..at + word.len()].copy_from_slice(word);
            self.args.push(Arg { start: at as u32, len: word.len() as u32 });
            at += word.len();
        }
        assert!(at <= next, "unquoting never makes a line longer");
        self.scan = next;
        self.end_of_request();
        Ok(true)
    }

    /// The header line at `scan` without its first byte, and where the next line begins.
    #[inline]
    fn line(&self, too_long: &str) -> Result<Option<(std::ops::Range<usize>, usize)>, String> {
        let rest = &self.buf[self.scan..self.filled];
        // Nearly all header lines are short: look close by before a search is set up.
        let near = rest.len().min(8);
        let at = match rest[..near].iter().position(|b| *b == b'\r') {
            Some(at) => Some(at),
            None => rest[near..].iter().position(|b| *b == b'\r').map(|at| near + at),
        };
        match at {
            Some(at) if at + 1 < rest.len() => {
                Ok(Some((self.scan + 1..self.scan + at.max(1), self.scan + at + 2)))
            }
            Some(_) => Ok(None),
            None if rest.len() > INLINE_BYTES_MAX => Err(too_long.into()),
            None => Ok(None),
        }
    }
}

/// Largest number that [`short_header`] reads: what is not big is short.
const SHORT_MAX: usize = BIG_ARG_BYTES - 1;

/// The number of the header line at `at` if it is of this kind and not above [`SHORT_MAX`], and where the
/// next line begins.
#[inline(always)]
fn short_header(bytes: &[u8], at: usize, kind: u8) -> Option<(usize, usize)> {
    let line: &[u8; 4] = bytes.get(at..)?.first_chunk()?;
    let digit = |byte: u8| Some(usize::from(byte.wrapping_sub(b'0'))).filter(|digit| *digit <= 9);
    let first = digit(line[1]).filter(|_| line[0] == kind)?;
    if line[2] == b'\r' {
        return Some((first, at + 4));
    }
    let mut number = first * 10 + digit(line[2]).filter(|_| first > 0)?;
    let mut end = at + 3;
    while bytes.get(end) != Some(&b'\r') {
        number = number * 10 + digit(*bytes.get(end)?)?;
        if number > SHORT_MAX {
            return None;
        }
        end += 1;
    }
    Some((number, end + 2))
}

/// The number of a header line: one or two digits nearly always.
#[inline]
fn parse_header_number(digits: &[u8]) -> Option<i64> {
    match *digits {
        [d @ b'0'..=b'9'] => Some(i64::from(d - b'0')),
        [t @ b'1'..=b'9', d @ b'0'..=b'9'] => Some(i64::from(t - b'0') * 10 + i64::from(d - b'0')),
        _ => num::parse_i64(digits),
    }
}

/// The offending byte as it may stand in an error line.
fn printable(byte: u8) -> char {
    if byte.is_ascii_control() || !byte.is_ascii() { ' ' } else { byte as char }
}
