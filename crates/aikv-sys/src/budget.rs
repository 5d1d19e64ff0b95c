//! [`Budget`], the limit for work and memory. Work is counted in steps of about 10 ns, so no clock is needed.
//!
//! | Limited thing | Created with | Counted with | At the limit |
//! |---|---|---|---|
//! | A request | [`Budget::new`] | `charge`, `reserve` | An error |
//! | A query, or one document | [`Budget::with_quota`] | `charge`, `allocate` | An error |
//! | A time slice of a task | [`Budget::with_steps`] | `spend`, `is_exhausted` | The task pauses |
//!
//! The memory of a request is read from the allocator. That is impossible for work that spans time slices,
//! because other requests allocate in between. Such work counts its own bytes against a quota.

use crate::alloc::{thread_net_allocated, used_memory};
use crate::util::glob::{self, Case};
use std::cell::Cell;

/// Each command of a transaction adds this many steps to the budget, so that a transaction can have any
/// number of cheap commands.
const STEPS_PER_COMMAND: usize = 5_000;
/// A transaction gets this many bytes of extra memory for each byte that it has queued. The extra memory pays
/// for storing and propagating its writes.
const FREE_BYTES_PER_QUEUED_BYTE: usize = 16;
/// [`Budget::charge`] checks the memory limit each time this many steps have been charged.
const MEMORY_CHECK_STEPS: usize = 4096;
/// For each byte of the text, a glob match may make this many comparisons without charging the budget.
/// Ordinary patterns need one or two comparisons per byte.
const FREE_COMPARISONS_PER_BYTE: usize = 32;
const COMPARISONS_PER_STEP: usize = 4;
/// Bytes of output that can be written in one step, including the growth of the buffer.
const OUTPUT_BYTES_PER_STEP: usize = 8;
/// Output of up to this multiple of the used memory costs no steps, so that all data can be read at once.
const FREE_OUTPUT_MULTIPLE: usize = 2;
/// [`Budget::check_block`] accepts this size without a system call. It is the default limit of a string.
const UNCHECKED_BLOCK_BYTES: usize = 512 << 20;

/// The limit that a request has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exceeded {
    /// `request-memory-limit`.
    Memory,
    /// `request-work-limit`.
    Work,
}

impl Exceeded {
    /// Returns the error reply.
    pub const fn message(self) -> &'static str {
        match self {
            Exceeded::Memory => "ERR the request needs more memory than request-memory-limit allows",
            Exceeded::Work => "ERR the request needs more work than request-work-limit allows",
        }
    }
}

/// The limits of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BudgetLimits {
    /// By how much the request may increase the used memory.
    pub memory_bytes: usize,
    /// The work, in steps of about 10 ns. `usize::MAX` sets no limit.
    pub steps: usize,
}

/// The memory and work that a request or a task may still use. The methods for handlers take `&self`, so that
/// callbacks can share the budget.
#[derive(Debug)]
pub struct Budget {
    limits: BudgetLimits,
    /// Set while the server runs a command that came from the AOF or from a primary. Such a command must not
    /// fail.
    is_exempt: bool,
    /// Number of failed calls to [`Budget::check_block`].
    refused_blocks: Cell<u32>,
    steps_left: Cell<usize>,
    spent_steps: Cell<usize>,
    /// The bytes that [`Budget::allocate`] may still take.
    quota_bytes: Cell<usize>,
    /// The used memory at the request's first memory check. Stays `None` for an ordinary command, which makes
    /// no such check.
    baseline_bytes: Cell<Option<usize>>,
    /// The value of the thread's allocation counter at which [`Budget::command_bytes`] is zero.
    command_origin: Cell<i64>,
    /// Whether the request can still use [`Budget::free_pass`].
    has_free_pass: Cell<bool>,
    /// The limit that the running command has reached.
    exceeded: Cell<Option<Exceeded>>,
}

/// The interface for handlers.
impl Budget {
    /// Counts work that is about to be done, or a small amount that was just done.
    ///
    /// # Errors
    /// Fails if the request has too few steps left, or has allocated too much.
    #[inline]
    pub fn charge(&self, steps: usize) -> Result<(), Exceeded> {
        let before = self.steps_left.get();
        match before.checked_sub(steps) {
            Some(left) => {
                self.steps_left.set(left);
                if left / MEMORY_CHECK_STEPS == before / MEMORY_CHECK_STEPS {
                    Ok(())
                } else {
                    self.reserve(0)
                }
            }
            None => self.exceed(Exceeded::Work),
        }
    }

    /// Checks that the request may allocate `bytes` more.
    ///
    /// # Errors
    /// Fails if these bytes and the request's allocations so far exceed the limit.
    pub fn reserve(&self, bytes: usize) -> Result<(), Exceeded> {
        let fits = self.allocated_bytes().saturating_add(bytes) <= self.limits.memory_bytes;
        if fits { Ok(()) } else { self.exceed(Exceeded::Memory) }
    }

    /// Checks the size of a value that is given by a number in the arguments. This is the only check that
    /// also applies to an exempt command, because the allocation would end the process.
    ///
    /// # Errors
    /// Fails if the machine has less memory than `bytes`.
    pub fn check_block(&self, bytes: usize) -> Result<(), Exceeded> {
        if bytes <= UNCHECKED_BLOCK_BYTES || bytes as u64 <= crate::process::total_system_memory() {
            return Ok(());
        }
        self.refused_blocks.set(self.refused_blocks.get().wrapping_add(1));
        Err(Exceeded::Memory)
    }

    /// Returns a number that changes whenever [`Budget::check_block`] fails.
    #[inline]
    pub fn refused_blocks(&self) -> u32 {
        self.refused_blocks.get()
    }

    /// Returns how many more bytes the request may allocate.
    #[inline]
    pub fn bytes_left(&self) -> usize {
        self.memory_limit().saturating_sub(self.allocated_bytes())
    }

    /// Returns the size of the largest output that the work limit allows. Only a command that repeats or
    /// expands stored data can reach this size.
    pub fn max_output_bytes(&self) -> usize {
        let stored_bytes = used_memory().saturating_sub(self.allocated_bytes());
        let paid_bytes = self.work_limit().saturating_mul(OUTPUT_BYTES_PER_STEP);
        paid_bytes.saturating_add(FREE_OUTPUT_MULTIPLE * stored_bytes)
    }

    /// Checks the total size of output that is built outside the reply buffer.
    ///
    /// # Errors
    /// Fails if `bytes` exceeds [`Budget::max_output_bytes`].
    pub fn check_output(&self, bytes: usize) -> Result<(), Exceeded> {
        if bytes <= self.max_output_bytes() { Ok(()) } else { self.exceed(Exceeded::Work) }
    }

    /// Returns the steps that can still be charged, or `usize::MAX` for an exempt command.
    #[inline]
    pub fn steps_left(&self) -> usize {
        if self.is_exempt { usize::MAX } else { self.steps_left.get() }
    }

    /// Returns an error if the running command has reached a limit.
    ///
    /// # Errors
    /// The error names the limit that was reached last.
    #[inline]
    pub fn status(&self) -> Result<(), Exceeded> {
        self.exceeded.get().map_or(Ok(()), Err)
    }

    /// Runs one pass over a stored value. The first such pass in a request is not charged any steps, so that
    /// a value of any size can be read. The memory that the pass allocates is still counted.
    pub fn free_pass<T>(&self, pass: impl FnOnce() -> T) -> T {
        if !self.has_free_pass.replace(false) {
            return pass();
        }
        let steps_left = self.steps_left.replace(usize::MAX);
        let result = pass();
        self.steps_left.set(steps_left);
        result
    }

    /// Runs work whose allocations belong to the dataset and not to the request, such as building an index.
    pub fn without_counting_memory<T>(&self, work: impl FnOnce() -> T) -> T {
        let (before, thread_before) = (used_memory(), thread_net_allocated());
        let result = work();
        self.command_origin.set(self.command_origin.get() + thread_net_allocated() - thread_before);
        let baseline = self.baseline_bytes.get();
        self.baseline_bytes.set(baseline.map(|bytes| (bytes + used_memory()).saturating_sub(before)));
        result
    }

    /// Matches a glob pattern and charges for excessive backtracking. Returns false once the budget is
    /// exceeded.
    pub fn matches_glob(&self, pattern: &[u8], text: &[u8]) -> bool {
        self.matches_glob_as(pattern, text, Case::Sensitive, FREE_COMPARISONS_PER_BYTE)
    }

    /// Like [`Budget::matches_glob`], but can ignore case and sets the number of free comparisons.
    pub fn matches_glob_as(&self, pattern: &[u8], text: &[u8], case: Case, free_per_byte: usize) -> bool {
        if self.status().is_err() {
            return false;
        }
        let free = free_per_byte * (text.len() + 8);
        let max = self.steps_left().saturating_mul(COMPARISONS_PER_STEP).saturating_add(free);
        let (is_match, comparisons) = glob::matches_within(pattern, text, case, max);
        let steps = comparisons.saturating_sub(free).div_ceil(COMPARISONS_PER_STEP);
        self.charge(steps).is_ok() && is_match
    }

    #[cold]
    fn exceed(&self, limit: Exceeded) -> Result<(), Exceeded> {
        if self.is_exempt {
            return Ok(());
        }
        self.exceeded.set(Some(limit));
        Err(limit)
    }
}

/// The interface for the server.
impl Budget {
    /// Creates an unused budget.
    #[inline]
    pub fn new(limits: BudgetLimits) -> Budget {
        Budget {
            limits,
            is_exempt: false,
            refused_blocks: Cell::new(0),
            steps_left: Cell::new(limits.steps),
            spent_steps: Cell::new(0),
            quota_bytes: Cell::new(usize::MAX),
            baseline_bytes: Cell::new(None),
            command_origin: Cell::new(0),
            has_free_pass: Cell::new(true),
            exceeded: Cell::new(None),
        }
    }

    /// Replaces the limits after CONFIG SET. The remaining steps of the running request do not change.
    pub fn set_limits(&mut self, limits: BudgetLimits) {
        self.limits = limits;
    }

    /// Restores the full limits at the start of an execution unit.
    #[inline]
    pub fn begin_request(&mut self) {
        self.renew_work();
        self.baseline_bytes.set(None);
    }

    /// Resets the remaining steps to the full limit. Called for each request and for each command of a
    /// script. The budget does not limit the total running time of a script, because `busy-reply-threshold`
    /// handles long scripts.
    #[inline]
    pub fn renew_work(&mut self) {
        self.steps_left.set(self.limits.steps);
        self.spent_steps.set(0);
        self.has_free_pass.set(true);
    }

    /// Starts a transaction whose queued commands have a total size of `queued_bytes`. The transaction gets
    /// extra memory in proportion to that size, so that a large transaction of ordinary writes can run to its
    /// end.
    pub fn begin_transaction(&mut self, queued_bytes: usize) {
        self.baseline_bytes.set(Some(used_memory() + queued_bytes * FREE_BYTES_PER_QUEUED_BYTE));
    }

    /// Gives a transaction `STEPS_PER_COMMAND` more steps for one of its commands. The remaining steps never
    /// exceed the work limit.
    #[inline]
    pub fn add_command_steps(&mut self) {
        let steps = self.steps_left.get().saturating_add(STEPS_PER_COMMAND);
        self.steps_left.set(steps.min(self.limits.steps));
    }

    /// Suspends or restores the limits. Commands from the AOF or from a primary are exempt.
    #[inline]
    pub fn set_exempt(&mut self, is_exempt: bool) {
        self.is_exempt = is_exempt;
    }

    /// Returns true while the limits are suspended.
    #[inline]
    pub fn is_exempt(&self) -> bool {
        self.is_exempt
    }

    /// Returns the memory limit in bytes, or `usize::MAX` for an exempt command.
    #[inline]
    pub fn memory_limit(&self) -> usize {
        if self.is_exempt { usize::MAX } else { self.limits.memory_bytes }
    }

    /// Returns the work limit in steps, or `usize::MAX` for an exempt command.
    #[inline]
    pub fn work_limit(&self) -> usize {
        if self.is_exempt { usize::MAX } else { self.limits.steps }
    }

    /// Starts to measure [`Budget::command_bytes`]. A task passes the bytes that its earlier slices left
    /// allocated.
    #[inline]
    pub fn measure_command(&self, held_bytes: usize) {
        self.command_origin.set(thread_net_allocated() - held_bytes as i64);
    }

    /// Returns the memory that the measured command holds. Unlike [`Budget::allocated_bytes`], the result
    /// depends neither on other threads nor on the earlier commands of a transaction.
    pub fn command_bytes(&self) -> usize {
        usize::try_from(thread_net_allocated() - self.command_origin.get()).unwrap_or(0)
    }

    /// Returns by how much the request has increased the used memory.
    #[inline]
    pub fn allocated_bytes(&self) -> usize {
        self.allocated_bytes_with(0)
    }

    /// Like [`Budget::allocated_bytes`], but includes allocations that the request will make later.
    #[inline]
    pub fn allocated_bytes_with(&self, later_bytes: usize) -> usize {
        let used = used_memory();
        let baseline = self.baseline_bytes.get().unwrap_or(used);
        self.baseline_bytes.set(Some(baseline));
        (used + later_bytes).saturating_sub(baseline)
    }

    /// Returns the limit that the last command reached, and clears it for the next command.
    pub fn take_exceeded(&mut self) -> Option<Exceeded> {
        self.exceeded.take()
    }
}

/// The interface for tasks, and for parts of a request that have their own limits.
impl Budget {
    /// Creates a budget of `steps`, with a quota of `bytes` for [`Budget::allocate`].
    #[inline]
    pub fn with_quota(steps: usize, bytes: usize) -> Budget {
        let limits = BudgetLimits { memory_bytes: usize::MAX, steps };
        Budget { quota_bytes: Cell::new(bytes), ..Budget::new(limits) }
    }

    /// Creates a budget that limits only work.
    #[inline]
    pub fn with_steps(steps: usize) -> Budget {
        Budget::with_quota(steps, usize::MAX)
    }

    /// Creates a budget that lets a task run to its end.
    #[inline]
    pub fn unlimited() -> Budget {
        Budget::with_steps(usize::MAX)
    }

    /// Counts work that is done, even if too few steps are left. A task checks [`Budget::is_exhausted`]
    /// before a piece of work and spends afterward, so it makes progress with any budget above zero.
    #[inline]
    pub fn spend(&self, steps: usize) {
        self.steps_left.set(self.steps_left.get().saturating_sub(steps));
        self.spent_steps.set(self.spent_steps.get().saturating_add(steps));
    }

    /// Returns the sum of all calls of [`Budget::spend`], including the steps beyond the limit.
    #[inline]
    pub fn spent_steps(&self) -> usize {
        self.spent_steps.get()
    }

    /// Call this before work whose cost is known only afterward. The steps that each command adds to a
    /// transaction do not pay for such work.
    ///
    /// # Errors
    /// Fails if [`Budget::spent_steps`] exceeds the work limit.
    pub fn check_spent(&self) -> Result<(), Exceeded> {
        if self.spent_steps() > self.limits.steps { self.exceed(Exceeded::Work) } else { Ok(()) }
    }

    /// Returns true if no step is left, so that a task must pause.
    #[inline]
    pub fn is_exhausted(&self) -> bool {
        self.steps_left.get() == 0
    }

    /// Sets the remaining steps and clears [`Budget::status`].
    pub fn reset_steps(&self, steps: usize) {
        self.steps_left.set(steps);
        self.exceeded.set(None);
    }

    /// Takes `bytes` from the quota.
    ///
    /// # Errors
    /// Fails if fewer bytes are left. The quota is unchanged then.
    #[inline]
    pub fn allocate(&self, bytes: usize) -> Result<(), Exceeded> {
        self.quota_bytes.set(self.quota_bytes.get().checked_sub(bytes).ok_or(Exceeded::Memory)?);
        Ok(())
    }

    /// Gives back bytes that [`Budget::allocate`] has taken.
    #[inline]
    pub fn release(&self, bytes: usize) {
        self.quota_bytes.set(self.quota_bytes.get() + bytes);
    }

    /// Returns the unused bytes of the quota.
    #[inline]
    pub fn quota_bytes(&self) -> usize {
        self.quota_bytes.get()
    }
}
