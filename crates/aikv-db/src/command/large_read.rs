//! Reads whose reply is built while other clients are served. See "Large reads" in
//! `docs/design/request-handling.md`.
//!
//! A handler does its lookups and checks as usual, which is the moment at which the read takes effect. The
//! handler writes its reply with one function, which it first offers to [`InlineLimit`]. If the work is too
//! large, the handler returns [`Outcome::Defer`], and another thread calls the function on lent values.

use super::metering::pass_bytes;
use super::{CmdError, CmdResult, Ctx, Outcome};
use crate::budget::{Budget, BudgetLimits, Exceeded};
use crate::keyspace::listing::KeyQuery;
use crate::keyspace::snapshot::{LARGE_BYTES, LentKey, PendingRead};
use crate::keyspace::{HashedKey, Keyspace, KeyspaceStats};
use crate::resp::{Proto, Reply};
use crate::value::{self, Entry};
use aikv_collections::entry::Payload;
use aikv_config::Config;
use aikv_sys::alloc::ledger::OutputMemory;
use aikv_sys::clock::Clock;
use bytes::Bytes;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

/// The steps of the request budget that count as one element.
const STEPS_PER_ELEMENT: usize = 10;
/// Lending a value costs the main thread more than reading a small one, so a read of more keys is inline.
const MAX_LENT_KEYS: usize = 256;

/// The number of elements from which a read is deferred.
#[derive(Clone, Copy)]
pub struct InlineLimit(usize);

impl InlineLimit {
    const NONE: InlineLimit = InlineLimit(usize::MAX);

    /// `may_defer` is false in a transaction or script.
    #[inline]
    pub fn new(config: &Config, may_defer: bool) -> InlineLimit {
        let elements = config.debug_large_read_elements;
        if may_defer && elements < i32::MAX as usize { InlineLimit(elements) } else { InlineLimit::NONE }
    }

    /// Returns the limit, which is `usize::MAX` if there is none.
    pub fn elements(self) -> usize {
        self.0
    }

    /// Returns true if a command that processes the whole value must be deferred.
    pub fn excludes(self, entry: &Entry) -> bool {
        self.0 != usize::MAX && (value::len(entry) >= self.0 || value::memory_bytes(entry) > LARGE_BYTES)
    }

    /// Calls `write`, unless the read must be deferred. Returns false then, and leaves the reply unchanged.
    #[inline(always)]
    pub fn try_write(self, elements: usize, reply: &mut Reply, write: impl FnOnce(&mut Reply)) -> bool {
        elements < self.0 && write_within(self.0 != usize::MAX, reply, write)
    }

    /// Like [`InlineLimit::try_write`], and cheaper for a value that is stored in its entry.
    #[inline(always)]
    pub fn try_write_value(
        self,
        entry: &Entry,
        elements: impl FnOnce() -> usize,
        reply: &mut Reply,
        write: impl FnOnce(&Entry, &mut Reply),
    ) -> bool {
        let is_small = self.0 == usize::MAX || (self.0 > 0 && matches!(entry.payload(), Payload::Inline(_)));
        (is_small || elements() < self.0) && write_within(!is_small, reply, |reply| write(entry, reply))
    }

    /// Like [`InlineLimit::try_write`], for a `write` that charges its work to `budget`. Returns `None` if
    /// the read must be deferred.
    #[inline(always)]
    pub fn try_write_metered<T>(
        self,
        budget: &Budget,
        reply: &mut Reply,
        write: impl FnOnce(&mut Reply) -> T,
    ) -> Option<T> {
        let (mark, steps, steps_left) =
            (reply.mark(), self.0.saturating_mul(STEPS_PER_ELEMENT), budget.steps_left());
        if steps < steps_left {
            budget.reset_steps(steps);
        }
        let result = write(reply);
        if steps >= steps_left || (steps > 0 && budget.status() != Err(Exceeded::Work)) {
            return Some(result);
        }
        budget.reset_steps(steps_left);
        reply.discard_since(mark);
        None
    }
}

/// A few elements can be large. Trying finds that out exactly, and costs nothing if they are not.
#[inline(always)]
fn write_within(is_limited: bool, reply: &mut Reply, write: impl FnOnce(&mut Reply)) -> bool {
    let (mark, outer_limit) = (reply.mark(), if is_limited { reply.lower_limit(LARGE_BYTES) } else { None });
    write(reply);
    let Some(limit) = outer_limit else { return true };
    let fits = !reply.is_full();
    reply.restore_limit(limit);
    if !fits {
        reply.discard_since(mark);
    }
    fits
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

type WriteReply = dyn Fn(&[Option<&Entry>], &mut Reply, &Budget) -> Result<(), CmdError> + Send;

/// The values of a read, and the function that writes its reply.
pub struct ValueRead {
    /// `None` for a missing key.
    values: Vec<Option<Arc<LentKey>>>,
    write: Box<WriteReply>,
}

/// Lends the values of `keys` to `write`. The handler must have looked up each key once.
///
/// # Errors
/// Never fails. The return type is that of a handler.
#[cold]
pub fn defer<'k>(
    ks: &mut Keyspace,
    db: usize,
    keys: impl IntoIterator<Item = HashedKey<'k>>,
    kind: ReplyKind,
    write: Box<WriteReply>,
) -> CmdResult {
    let values = keys.into_iter().map(|key| ks.lend(db, key)).collect();
    Ok(Outcome::Defer(Box::new(LargeRead { kind, source: ReadSource::Values(ValueRead { values, write }) })))
}

/// Makes the server list the keys in time slices.
///
/// # Errors
/// Never fails. The return type is that of a handler.
pub fn defer_listing(query: KeyQuery) -> CmdResult {
    Ok(Outcome::Defer(Box::new(LargeRead { kind: ReplyKind::Array, source: ReadSource::Keys(query) })))
}

/// Adapts a function of one value for [`defer`].
pub fn of_one_value(
    write: impl Fn(&Entry, &mut Reply, &Budget) -> Result<(), CmdError> + Send + 'static,
) -> Box<WriteReply> {
    Box::new(move |values, reply, budget| write(values[0].expect("the key exists"), reply, budget))
}

impl Ctx<'_> {
    /// Returns the size from which this command defers its reply.
    #[inline]
    pub fn inline_limit(&self) -> InlineLimit {
        InlineLimit::new(self.config, self.may_defer)
    }

    /// Like [`defer`], for the existing key in argument 1.
    ///
    /// # Errors
    /// Never fails. The return type is that of a handler.
    #[cold]
    pub fn defer_value(
        &mut self,
        kind: ReplyKind,
        write: impl Fn(&Entry, &mut Reply) + Send + 'static,
    ) -> CmdResult {
        let write = of_one_value(move |entry, reply, _| {
            write(entry, reply);
            Ok(())
        });
        defer(self.ks, self.db, [self.key(1)], kind, write)
    }

    /// Calls `write` now or defers it, depending on `elements`. The handler must have looked up each key.
    ///
    /// # Errors
    /// Never fails. The return type is that of a handler.
    pub fn reply_from_values(
        &mut self,
        keys: Range<usize>,
        kind: ReplyKind,
        elements: impl FnOnce(&[Option<&Entry>]) -> usize,
        write: impl Fn(&[Option<&Entry>], &mut Reply) + Send + 'static,
    ) -> CmdResult {
        let limit = InlineLimit::new(self.config, self.may_defer && keys.len() <= MAX_LENT_KEYS);
        let keys = keys.map(|at| HashedKey::new(self.args.get(at)));
        let stored = Vec::from_iter(keys.clone().map(|key| self.ks.peek(self.db, key)));
        let entries = Vec::from_iter(stored.iter().map(Option::as_deref));
        if limit.try_write(elements(&entries), self.reply, |reply| write(&entries, reply)) {
            return Ok(Outcome::Done);
        }
        drop(stored);
        let write = move |entries: &[Option<&Entry>], reply: &mut Reply, _: &Budget| {
            write(entries, reply);
            Ok(())
        };
        defer(self.ks, self.db, keys, kind, Box::new(write))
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
        let found = read.keys().count();
        stats.hits -= found as u64;
        stats.misses -= (read.values.len() - found) as u64;
    }
}

impl ValueRead {
    /// Returns the names of the lent values.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.values.iter().flatten().map(|lent| lent.entry().key())
    }

    /// As in `Ctx::run`, linear work is measured only once the budget has run out.
    fn run(&self, limits: &ReadLimits, is_canceled: &Arc<AtomicBool>) -> ReadResult {
        let entries = Vec::from_iter(self.values.iter().map(|lent| lent.as_ref().map(|lent| lent.entry())));
        let attempt = |budget: &Budget| {
            let mut reply = limits.reply(Arc::clone(is_canceled));
            let result = (self.write)(&entries, &mut reply, budget);
            budget.status().map_err(CmdError::from).and(result).map_err(ReadFailure::Error)?;
            reply.into_chunks().ok_or(ReadFailure::TooLarge)
        };
        let budget = limits.budget();
        let result = attempt(&budget);
        if budget.status() != Err(Exceeded::Work) {
            return result;
        }
        let budget = limits.budget();
        budget.allow_pass(
            limits.request_bytes + entries.iter().copied().flatten().map(pass_bytes).sum::<usize>(),
        );
        attempt(&budget)
    }
}

/// The limits that the command had when it ran.
pub struct ReadLimits {
    /// The protocol of the client.
    pub proto: Proto,
    /// From the request budget and `client-output-buffer-limit`.
    pub reply_bytes: usize,
    /// `Budget::memory_limit`.
    pub memory_bytes: usize,
    /// `Budget::work_limit`.
    pub steps: usize,
    /// The used memory of the server.
    pub used_bytes: usize,
    /// The size of the arguments.
    pub request_bytes: usize,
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

/// A [`ValueRead`] that the main thread shares with the thread that runs it. The main thread runs the job
/// itself if it must change one of the values first.
pub struct ReadJob {
    /// Locked for as long as the job runs.
    state: Mutex<JobState>,
    limits: ReadLimits,
    start_ns: OnceLock<u64>,
    duration_ns: OnceLock<u64>,
    is_canceled: Arc<AtomicBool>,
}

enum JobState {
    Queued(ValueRead, Clock),
    /// `None` if the job was canceled or its result was taken.
    Finished(Option<ReadResult>),
}

impl PendingRead for ReadJob {
    fn finish(&self) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let JobState::Queued(read, clock) = &*state {
            let start_ns = *self.start_ns.get_or_init(|| clock.mono_ns());
            let result = (!self.is_canceled()).then(|| read.run(&self.limits, &self.is_canceled));
            self.duration_ns.get_or_init(|| clock.mono_ns().saturating_sub(start_ns));
            *state = JobState::Finished(result);
        }
    }
}

impl ReadJob {
    /// Creates a job that has not started.
    pub fn new(read: ValueRead, limits: ReadLimits, clock: Clock) -> Arc<ReadJob> {
        let values = read.values.clone();
        let job = Arc::new(ReadJob {
            state: Mutex::new(JobState::Queued(read, clock)),
            limits,
            start_ns: OnceLock::new(),
            duration_ns: OnceLock::new(),
            is_canceled: Arc::default(),
        });
        for lent in values.iter().flatten() {
            lent.add_read(Arc::<ReadJob>::downgrade(&job));
        }
        job
    }

    fn is_canceled(&self) -> bool {
        self.is_canceled.load(Ordering::Relaxed)
    }

    /// Writes the reply and returns the loans, unless that has been done. Returns `None` if the job is
    /// canceled.
    pub fn take_result(&self) -> Option<ReadResult> {
        self.finish();
        match &mut *self.state.lock().unwrap_or_else(PoisonError::into_inner) {
            JobState::Finished(result) => result.take().filter(|_| !self.is_canceled()),
            JobState::Queued(..) => unreachable!("the job has finished"),
        }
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
        if let Ok(mut state) = self.state.try_lock() {
            *state = JobState::Finished(None);
        }
    }
}
