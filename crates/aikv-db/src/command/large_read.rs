//! Reads whose reply is built while other clients are served. See "Large reads" in
//! `docs/design/request-handling.md`.
//!
//! A handler does its lookups and checks as usual, which is the moment at which the read takes effect. The
//! handler passes the function that writes its reply to [`InlineLimit::reply_from`]. If the work is too
//! large, the result is [`Outcome::Defer`]. The server then lends the values to another thread, which calls
//! the function.

use super::metering::pass_bytes;
use super::{CmdError, CmdResult, Ctx, Outcome};
use crate::budget::{Budget, BudgetLimits, Exceeded};
use crate::keyspace::listing::KeyQuery;
use crate::keyspace::snapshot::{LARGE_BYTES, LentKey};
use crate::keyspace::{HashedKey, Keyspace, KeyspaceStats};
use crate::resp::{Args, OwnedArgs, Proto, Reply};
use crate::value::{self, Entry};
use aikv_collections::entry::Payload;
use aikv_config::Config;
use aikv_sys::alloc::ledger::OutputMemory;
use aikv_sys::clock::Clock;
use bytes::Bytes;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

/// The steps of the request budget that count as one element.
const STEPS_PER_ELEMENT: usize = 10;
/// Lending a value costs the main thread more than reading a small one, so a read of more keys is inline.
const MAX_LENT_KEYS: usize = 256;

/// The request for which a function writes the reply, on either thread.
pub struct ReadCtx<'a> {
    /// One value for each key. `None` stands for a missing key.
    pub values: &'a [Option<&'a Entry>],
    /// The arguments, including the command name.
    pub args: Args<'a>,
    /// The buffer for the reply.
    pub reply: &'a mut Reply,
    /// The memory and work that the read may still use.
    pub budget: &'a Budget,
}

impl<'a> ReadCtx<'a> {
    /// Returns the value of a read that has one key, which exists.
    #[inline(always)]
    pub fn value(&self) -> &'a Entry {
        self.values[0].expect("the key exists")
    }
}

/// Decides whether a command writes its reply now.
#[derive(Clone, Copy)]
pub struct InlineLimit<'a> {
    /// The number of elements from which a read is deferred. `usize::MAX` if it never is.
    elements: usize,
    args: Args<'a>,
    budget: &'a Budget,
}

impl<'a> InlineLimit<'a> {
    /// `may_defer` is false in a transaction or script.
    #[inline(always)]
    pub fn new(config: &Config, may_defer: bool, args: Args<'a>, budget: &'a Budget) -> InlineLimit<'a> {
        let limit = config.debug_large_read_elements;
        let elements = if may_defer && limit < i32::MAX as usize { limit } else { usize::MAX };
        InlineLimit { elements, args, budget }
    }

    /// Replies from `values`, which the handler must have looked up once each. Defers `write` if `is_large`
    /// says that it visits at least the given number of elements. Also does so if `write` turns out to need
    /// as many steps of the budget, or to write over a megabyte.
    ///
    /// # Errors
    /// Returns the error of `write`, if that runs now.
    #[inline(always)]
    pub fn reply_from(
        self,
        values: &[Option<&Entry>],
        kind: ReplyKind,
        reply: &mut Reply,
        is_large: impl FnOnce(usize) -> bool,
        write: impl Fn(ReadCtx<'_>) -> Result<(), CmdError> + Send + 'static,
    ) -> CmdResult {
        let is_tiny = matches!(values, [Some(entry)] if matches!(entry.payload(), Payload::Inline(_)));
        let is_limited =
            self.elements != usize::MAX && values.len() <= MAX_LENT_KEYS && !(is_tiny && self.elements > 0);
        if is_limited && (self.elements == 0 || is_large(self.elements)) {
            return Ok(defer(values, kind, Box::new(write)));
        }
        let (args, budget) = (self.args, self.budget);
        match self.attempt(is_limited, reply, |reply| write(ReadCtx { values, args, reply, budget })) {
            Some(result) => result.map(|()| Outcome::Done),
            None => Ok(defer(values, kind, Box::new(write))),
        }
    }

    /// Calls `write`, which lists `keys` keys, unless the handler must call [`defer_listing`]. Returns false
    /// then, and leaves the reply unchanged.
    #[inline(always)]
    pub fn try_list(self, keys: usize, reply: &mut Reply, write: impl FnOnce(&mut Reply)) -> bool {
        keys < self.elements && self.attempt(self.elements != usize::MAX, reply, write).is_some()
    }

    /// Returns `None`, and undoes `write`, if that was too much work. A few elements can be large. Trying
    /// finds that out exactly, and costs nothing if they are not.
    #[inline(always)]
    fn attempt<T>(
        self,
        is_limited: bool,
        reply: &mut Reply,
        write: impl FnOnce(&mut Reply) -> T,
    ) -> Option<T> {
        let mark = reply.mark();
        let (mut outer_limit, mut outer_steps) = (None, None);
        if is_limited {
            outer_limit = reply.lower_limit(LARGE_BYTES);
            outer_steps = Some(self.budget.steps_left()).filter(|left| *left > self.steps());
            if outer_steps.is_some() {
                self.budget.reset_steps(self.steps());
            }
        }
        let result = write(reply);
        let is_too_large = (outer_limit.is_some() && reply.is_full())
            || (outer_steps.is_some() && self.budget.status() == Err(Exceeded::Work));
        if let Some(limit) = outer_limit {
            reply.restore_limit(limit);
        }
        if !is_too_large {
            return Some(result);
        }
        if let Some(steps) = outer_steps {
            self.budget.reset_steps(steps);
        }
        reply.discard_since(mark);
        None
    }

    #[inline(always)]
    fn steps(self) -> usize {
        self.elements * STEPS_PER_ELEMENT
    }
}

/// The `is_large` of a read that processes a whole value before it writes anything.
pub fn is_large_value(entry: &Entry, elements: usize) -> bool {
    value::len(entry) >= elements || value::memory_bytes(entry) > LARGE_BYTES
}

/// The RESP type of a reply that is not written yet.
#[derive(Clone, Copy)]
pub enum ReplyKind {
    /// [`Reply::array`].
    Array,
    /// [`Reply::map`].
    Map,
    /// [`Reply::set`].
    Set,
    /// [`Reply::bulk`].
    Bulk,
    /// The value can make the command fail.
    Unknown,
}

/// A read that has taken effect, and whose reply is still to be written.
pub struct LargeRead {
    kind: ReplyKind,
    /// The remaining work.
    pub source: ReadSource,
}

/// The data from which a large read builds its reply.
pub enum ReadSource {
    /// Lent values, on another thread.
    Values(ValueRead),
    /// The keys of the selected database, in time slices.
    Keys(KeyQuery),
}

type WriteReply = dyn Fn(ReadCtx<'_>) -> Result<(), CmdError> + Send;

/// The keys of a read, and the function that writes its reply.
pub struct ValueRead {
    /// `None` for a missing key.
    keys: Vec<Option<Box<[u8]>>>,
    write: Box<WriteReply>,
}

#[cold]
fn defer(values: &[Option<&Entry>], kind: ReplyKind, write: Box<WriteReply>) -> Outcome {
    let keys = values.iter().map(|entry| entry.map(|entry| entry.key().into())).collect();
    Outcome::Defer(Box::new(LargeRead { kind, source: ReadSource::Values(ValueRead { keys, write }) }))
}

/// Makes the server list the keys in time slices.
///
/// # Errors
/// Never fails. The return type is that of a handler.
pub fn defer_listing(query: KeyQuery) -> CmdResult {
    let kind = if query.sample.is_some() { ReplyKind::Unknown } else { ReplyKind::Array };
    Ok(Outcome::Defer(Box::new(LargeRead { kind, source: ReadSource::Keys(query) })))
}

impl<'a> Ctx<'a> {
    /// Returns the limit through which this command replies from a value that may be large.
    #[inline(always)]
    pub fn inline_limit(&self) -> InlineLimit<'a> {
        InlineLimit::new(self.config, self.may_defer, self.args, self.budget)
    }
}

impl LargeRead {
    /// Returns the first byte of the reply, if that is known. Only a limit can make it differ.
    pub fn first_byte(&self, proto: Proto) -> Option<u8> {
        match (self.kind, proto) {
            (ReplyKind::Unknown, _) => None,
            (ReplyKind::Bulk, _) => Some(b'$'),
            (ReplyKind::Array, _) | (_, Proto::Resp2) => Some(b'*'),
            (ReplyKind::Map, _) => Some(b'%'),
            (ReplyKind::Set, _) => Some(b'~'),
        }
    }

    /// Drops the read and uncounts its lookups, because the command will run again.
    pub fn withdraw(self, stats: &mut KeyspaceStats) {
        let ReadSource::Values(read) = self.source else { return };
        let found = read.keys.iter().flatten().count();
        stats.hits -= found as u64;
        stats.misses -= (read.keys.len() - found) as u64;
    }
}

/// A [`ValueRead`] with all that another thread needs to run it.
struct LentRead {
    values: Vec<Option<LentKey>>,
    args: OwnedArgs,
    write: Box<WriteReply>,
    clock: Clock,
}

impl LentRead {
    /// As in `Ctx::run`, linear work is measured only once the budget has run out.
    fn run(&self, limits: &ReadLimits, is_canceled: &Arc<AtomicBool>) -> ReadResult {
        let entries = Vec::from_iter(self.values.iter().map(|lent| lent.as_ref().map(|lent| lent.entry())));
        let attempt = |budget: &Budget| {
            let mut reply = limits.reply(Arc::clone(is_canceled));
            let args = self.args.as_args();
            let result = (self.write)(ReadCtx { values: &entries, args, reply: &mut reply, budget });
            budget.status().map_err(CmdError::from).and(result).map_err(ReadFailure::Error)?;
            reply.into_chunks().ok_or(ReadFailure::TooLarge)
        };
        let budget = limits.budget();
        let result = attempt(&budget);
        if budget.status() != Err(Exceeded::Work) {
            return result;
        }
        let budget = limits.budget();
        budget
            .allow_pass(self.args.bytes() + entries.iter().copied().flatten().map(pass_bytes).sum::<usize>());
        attempt(&budget)
    }
}

/// The limits that the command had when it ran.
pub struct ReadLimits {
    /// The protocol of the client.
    pub proto: Proto,
    /// From the request budget and `client-output-buffer-limit`.
    pub reply_bytes: usize,
    /// `Budget::bytes_left`.
    pub memory_bytes: usize,
    /// `Budget::work_limit`.
    pub steps: usize,
    /// The used memory of the server.
    pub used_bytes: usize,
    /// The unsent output of all clients that would use up the headroom. The replies that are built while the
    /// read is queued count toward it.
    pub total_output_bytes: usize,
}

impl ReadLimits {
    fn reply(&self, is_canceled: Arc<AtomicBool>) -> Reply {
        let room = self.total_output_bytes.saturating_sub(OutputMemory::total_bytes());
        Reply::in_chunks(self.proto, self.reply_bytes.min(room), is_canceled)
    }

    fn budget(&self) -> Budget {
        let limits = BudgetLimits { memory_bytes: Some(self.memory_bytes), steps: self.steps };
        Budget::in_background(limits, self.used_bytes)
    }

    /// Starts the listing of `query`. A keyspace has at most one listing.
    pub fn start_listing(&self, ks: &mut Keyspace, db: usize, query: KeyQuery) {
        ks.start_listing(db, query, self.reply(Arc::default()), Budget::with_steps(self.steps));
    }
}

/// The parts of a reply, for [`Reply::encoded`].
pub type ReadResult = Result<Vec<Bytes>, ReadFailure>;

/// Why a large read has no reply.
pub enum ReadFailure {
    /// The error reply.
    Error(CmdError),
    /// The reply has reached its limit.
    TooLarge,
}

/// Continues the listing until `must_pause` returns true. Returns the result once the listing has ended.
pub fn advance_listing(ks: &mut Keyspace, must_pause: &mut dyn FnMut() -> bool) -> Option<ReadResult> {
    let reply = ks.advance_listing(must_pause)?.map_err(|limit| ReadFailure::Error(limit.into()));
    Some(reply.and_then(|reply| reply.into_chunks().ok_or(ReadFailure::TooLarge)))
}

/// A read that the main thread shares with the thread that runs it.
pub struct ReadJob {
    /// `None` once the job has started or was canceled.
    queued: Mutex<Option<LentRead>>,
    limits: ReadLimits,
    start_ns: OnceLock<u64>,
    duration_ns: OnceLock<u64>,
    is_canceled: Arc<AtomicBool>,
}

impl ReadJob {
    /// Lends the values of `read`. Must be called in the execution unit of its command.
    pub fn new(
        read: ValueRead,
        mut lend: impl FnMut(HashedKey<'_>) -> Option<LentKey>,
        args: Args<'_>,
        limits: ReadLimits,
        clock: Clock,
    ) -> Arc<ReadJob> {
        let values = read.keys.iter().map(|key| lend(HashedKey::new(key.as_ref()?))).collect();
        Arc::new(ReadJob {
            queued: Mutex::new(Some(LentRead { values, args: args.to_owned(), write: read.write, clock })),
            limits,
            start_ns: OnceLock::new(),
            duration_ns: OnceLock::new(),
            is_canceled: Arc::default(),
        })
    }

    fn take_queued(&self) -> Option<LentRead> {
        self.queued.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Writes the reply and returns the loans. Returns `None` if the job is canceled.
    pub fn run(&self) -> Option<ReadResult> {
        let read = self.take_queued()?;
        let start_ns = *self.start_ns.get_or_init(|| read.clock.mono_ns());
        let result = read.run(&self.limits, &self.is_canceled);
        self.duration_ns.get_or_init(|| read.clock.mono_ns().saturating_sub(start_ns));
        (!self.is_canceled.load(Ordering::Relaxed)).then_some(result)
    }

    /// Returns for how long the job has run, once it has finished.
    pub fn duration_ns(&self) -> Option<u64> {
        self.duration_ns.get().copied()
    }

    /// Returns for how long the job has run at the monotonic time `now_ns`.
    pub fn elapsed_ns(&self, now_ns: u64) -> u64 {
        let running_ns = || self.start_ns.get().map_or(0, |start_ns| now_ns.saturating_sub(*start_ns));
        self.duration_ns().unwrap_or_else(running_ns)
    }

    /// A queued job returns its loans at once. A running job stops writing at the end of its chunk.
    pub fn cancel(&self) {
        self.is_canceled.store(true, Ordering::Relaxed);
        drop(self.take_queued());
    }
}
