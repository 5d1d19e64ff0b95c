//! [`Budget`], the limit for work and memory. Work is counted in steps of about 10 ns, so no clock is needed.
//!
//! | Limited thing | Created with | Counted with | At the limit |
//! |---|---|---|---|
//! | A command | [`Budget::new`] | `charge`, `reserve` | An error |
//! | A query, or one document | [`Budget::with_quota`] | `charge`, `allocate` | An error |
//! | A time slice of a task | [`Budget::with_steps`] | `spend`, `is_exhausted` | The task pauses |
//!
//! The memory of a command is read from the allocator. That is impossible for work that spans time slices,
//! because other requests allocate in between. Such work counts its own bytes against a quota.

use crate::alloc::ledger::RetainedMemory;
use crate::alloc::thresholds::GROWTH_DIVISOR;
use crate::alloc::{headroom, thread_net_allocated, used_memory};
use crate::util::glob::{self, Case};
use std::cell::Cell;

/// The free steps for each byte of linear work. The most expensive single pass is a write to every node of a
/// JSON document, which costs about a hundred steps for each node of 8 bytes.
const STEPS_PER_LINEAR_BYTE: usize = 16;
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
    /// `maxmemory`, for a value whose size is given by the arguments.
    Maxmemory,
}

impl Exceeded {
    /// Returns the error reply.
    pub const fn message(self) -> &'static str {
        match self {
            Exceeded::Memory => "ERR the request needs more memory than request-memory-limit allows",
            Exceeded::Work => "ERR the request needs more work than request-work-limit allows",
            Exceeded::Maxmemory => {
                "OOM Insufficient memory: maxmemory leaves no room for a value of this size"
            }
        }
    }
}

/// The limits of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BudgetLimits {
    /// By how much a command, transaction or script may increase the used memory. `None` allows what the
    /// [`headroom`] does.
    pub memory_bytes: Option<usize>,
    /// The work of each command, in steps of about 10 ns. `usize::MAX` sets no limit.
    pub steps: usize,
}

/// The memory that one command may allocate without another look at the headroom.
#[derive(Clone, Copy, Debug)]
struct Grant {
    /// The used memory before the command.
    baseline_bytes: usize,
    bytes: usize,
}

/// The memory and work that a request or a task may still use. The methods for handlers take `&self`, so that
/// callbacks can share the budget.
#[derive(Debug)]
pub struct Budget {
    limits: BudgetLimits,
    /// The multiple of `limits.steps` that the running command gets.
    work_factor: usize,
    /// Set while the server runs a command that came from the AOF or from a primary. Such a command must not
    /// fail.
    is_exempt: bool,
    /// Number of failed calls to [`Budget::check_block`].
    refused_allocations: Cell<u32>,
    steps_left: Cell<usize>,
    spent_steps: Cell<usize>,
    /// The steps that [`Budget::allow_pass`] has added.
    free_steps: Cell<usize>,
    /// The bytes that [`Budget::allocate`] may still take.
    quota_bytes: Cell<usize>,
    /// The configured memory limit, or the last one that was derived from the headroom.
    memory_limit: Cell<usize>,
    /// Set at the command's first memory check. Stays `None` for an ordinary command, which makes none.
    grant: Cell<Option<Grant>>,
    /// The net allocations of all calls to [`Budget::without_counting_memory`]. Wraps around.
    exempt_bytes: Cell<usize>,
    /// The value of the thread's allocation counter at which [`Budget::command_bytes`] is zero.
    command_origin: Cell<i64>,
    /// See [`Budget::in_background`].
    other_threads_bytes: Option<i64>,
    /// The limit that the running command has reached.
    exceeded: Cell<Option<Exceeded>>,
}

/// The interface for handlers.
impl Budget {
    /// Counts work that is about to be done, or a small amount that was just done.
    ///
    /// # Errors
    /// Fails if the command has too few steps left, or has allocated too much.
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

    /// Checks that the command may allocate `bytes` more.
    ///
    /// # Errors
    /// Fails if these bytes and the command's allocations so far exceed the limit.
    pub fn reserve(&self, bytes: usize) -> Result<(), Exceeded> {
        let fits = self.allocated_bytes().saturating_add(bytes) <= self.grant().bytes;
        if fits || self.has_headroom_for(bytes) { Ok(()) } else { self.exceed(Exceeded::Memory) }
    }

    #[cold]
    fn has_headroom_for(&self, bytes: usize) -> bool {
        self.limits.memory_bytes.is_none()
            && headroom::Request::running()
                .can_allocate(bytes.saturating_add(self.allocated_bytes() / GROWTH_DIVISOR))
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
        self.refused_allocations.set(self.refused_allocations.get().wrapping_add(1));
        Err(Exceeded::Memory)
    }

    /// Returns a number that changes whenever [`Budget::check_block`] fails.
    #[inline]
    pub fn refused_allocations(&self) -> u32 {
        self.refused_allocations.get()
    }

    /// Returns how many more bytes the command may allocate for a result that it then copies to the reply.
    #[inline]
    pub fn bytes_left(&self) -> usize {
        if self.is_exempt { usize::MAX } else { self.grant().bytes.saturating_sub(self.allocated_bytes()) }
    }

    /// Returns the size of the largest output that the work limit allows. Only a command that repeats or
    /// expands stored data can reach this size.
    pub fn max_output_bytes(&self) -> usize {
        let stored_bytes = self.used_bytes().saturating_sub(self.allocated_bytes());
        let steps = self.work_limit().saturating_add(self.free_steps.get());
        steps.saturating_mul(OUTPUT_BYTES_PER_STEP).saturating_add(FREE_OUTPUT_MULTIPLE * stored_bytes)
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

    /// Adds the steps for one pass over `bytes` of stored data or arguments, because linear work is free.
    pub fn allow_pass(&self, bytes: usize) {
        let steps = bytes.saturating_mul(STEPS_PER_LINEAR_BYTE);
        self.steps_left.set(self.steps_left.get().saturating_add(steps));
        self.free_steps.set(self.free_steps.get().saturating_add(steps));
    }

    /// Runs work whose allocations belong to the dataset and not to the request, such as building an index or
    /// thawing a value.
    pub fn without_counting_memory<T>(&self, work: impl FnOnce() -> T) -> T {
        let (before, thread_before) = (self.used_bytes(), thread_net_allocated());
        let result = work();
        self.command_origin.set(self.command_origin.get() + thread_net_allocated() - thread_before);
        self.exempt_bytes.set(self.exempt_bytes.get().wrapping_add(self.used_bytes().wrapping_sub(before)));
        result
    }

    /// Matches a glob pattern and charges for excessive backtracking. Returns false once the budget is
    /// exceeded.
    #[inline]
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
        (comparisons <= free || self.charge((comparisons - free).div_ceil(COMPARISONS_PER_STEP)).is_ok())
            && is_match
    }

    /// Records that the running command has reached a limit.
    ///
    /// # Errors
    /// Fails unless the command is exempt.
    #[cold]
    pub fn exceed(&self, limit: Exceeded) -> Result<(), Exceeded> {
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
            work_factor: 1,
            is_exempt: false,
            refused_allocations: Cell::new(0),
            steps_left: Cell::new(limits.steps),
            spent_steps: Cell::new(0),
            quota_bytes: Cell::new(usize::MAX),
            free_steps: Cell::new(0),
            memory_limit: Cell::new(
                limits.memory_bytes.unwrap_or_else(|| headroom::unchecked_part(usize::MAX)),
            ),
            grant: Cell::new(None),
            exempt_bytes: Cell::new(0),
            command_origin: Cell::new(0),
            other_threads_bytes: None,
            exceeded: Cell::new(None),
        }
    }

    /// Like [`Budget::new`], for the calling thread, which does not see the main thread's allocations.
    /// `used_bytes` is the used memory that the main thread has read. Only this thread's changes count.
    pub fn in_background(limits: BudgetLimits, used_bytes: usize) -> Budget {
        Budget {
            other_threads_bytes: Some(used_bytes as i64 - thread_net_allocated()),
            ..Budget::new(limits)
        }
    }

    /// Replaces the limits after CONFIG SET. The remaining steps of the running request do not change.
    pub fn set_limits(&mut self, limits: BudgetLimits) {
        self.limits = limits;
        self.refresh_memory_limit();
    }

    /// Returns `request-memory-limit`, or `None` if the limit follows the headroom.
    #[inline]
    pub fn configured_memory_limit(&self) -> Option<usize> {
        self.limits.memory_bytes
    }

    /// Adapts [`Budget::memory_limit`] to the current headroom.
    #[inline]
    pub fn refresh_memory_limit(&self) {
        self.memory_limit.set(self.limits.memory_bytes.unwrap_or_else(|| headroom::for_request(0)));
    }

    /// Restores the full limits at the start of an execution unit.
    #[inline]
    pub fn begin_request(&mut self) {
        self.work_factor = 1;
        self.renew_work();
        self.grant.set(None);
    }

    /// Starts a command of a transaction or script, which may allocate `bytes`. Its work limit is
    /// `work_factor` times the one that it would have alone.
    #[inline]
    pub fn begin_nested_command(&mut self, bytes: usize, work_factor: usize) {
        self.work_factor = work_factor;
        self.renew_work();
        self.begin_grant(bytes);
    }

    /// Restores the full work limit, for a command or for a step of a task.
    #[inline]
    pub fn renew_work(&self) {
        self.steps_left.set(self.limits.steps.saturating_mul(self.work_factor));
        self.free_steps.set(0);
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

    /// Returns the memory limit of a command that runs alone, or `usize::MAX` for an exempt command.
    #[inline]
    pub fn memory_limit(&self) -> usize {
        if self.is_exempt { usize::MAX } else { self.memory_limit.get() }
    }

    /// Returns by how much the reply to a write may exceed the limit, because the write cannot be undone.
    /// Without a configured limit, only the headroom at the time of its growth limits such a reply.
    #[inline]
    pub fn write_grace_bytes(&self) -> usize {
        self.limits.memory_bytes.map_or(u32::MAX as usize, |bytes| bytes / 2)
    }

    /// Like [`Budget::memory_limit`], even if the last command was exempt.
    pub fn client_memory_limit(&self) -> usize {
        self.memory_limit.get()
    }

    /// Returns the work limit in steps, or `usize::MAX` for an exempt command.
    #[inline]
    pub fn work_limit(&self) -> usize {
        if self.is_exempt { usize::MAX } else { self.limits.steps.saturating_mul(self.work_factor) }
    }

    /// Starts to measure [`Budget::command_bytes`]. A task passes the bytes that its earlier slices left
    /// allocated.
    #[inline]
    pub fn measure_command(&self, held_bytes: usize) {
        self.command_origin.set(thread_net_allocated() - held_bytes as i64);
    }

    /// Returns the memory that the measured command holds. Unlike [`Budget::allocated_bytes`], the result
    /// does not depend on other threads, and includes the earlier slices of a task.
    pub fn command_bytes(&self) -> usize {
        usize::try_from(thread_net_allocated() - self.command_origin.get()).unwrap_or(0)
    }

    /// Returns by how much the command has increased the used memory since its first memory check.
    #[inline]
    pub fn allocated_bytes(&self) -> usize {
        self.growth_since(self.grant().baseline_bytes).max(0) as usize
    }

    /// Returns a reading of the used memory for [`Budget::growth_since`].
    #[inline]
    pub fn counted_bytes(&self) -> usize {
        self.used_bytes().wrapping_sub(self.exempt_bytes.get())
    }

    #[inline]
    fn used_bytes(&self) -> usize {
        match self.other_threads_bytes {
            // A request must not pay for the copies that it makes because a reader has the originals.
            None => used_memory().saturating_sub(RetainedMemory::total_bytes()),
            Some(bytes) => (bytes + thread_net_allocated()).max(0) as usize,
        }
    }

    /// Returns the change of the used memory, apart from [`Budget::without_counting_memory`].
    #[inline]
    pub fn growth_since(&self, counted_bytes: usize) -> isize {
        self.counted_bytes().wrapping_sub(counted_bytes) as isize
    }

    #[inline]
    fn grant(&self) -> Grant {
        self.grant.get().unwrap_or_else(|| {
            self.refresh_memory_limit();
            self.begin_grant(self.memory_limit.get())
        })
    }

    #[inline]
    fn begin_grant(&self, mut bytes: usize) -> Grant {
        if self.limits.memory_bytes.is_none() {
            bytes = headroom::unchecked_part(bytes).max(bytes / 2);
        }
        let grant = Grant { baseline_bytes: self.counted_bytes(), bytes };
        self.grant.set(Some(grant));
        grant
    }

    /// Returns the limit that the last command reached, and clears it for the next command.
    pub fn take_exceeded(&self) -> Option<Exceeded> {
        self.exceeded.take()
    }
}

/// The interface for tasks, and for parts of a request that have their own limits.
impl Budget {
    /// Creates a budget of `steps`, with a quota of `bytes` for [`Budget::allocate`].
    #[inline]
    pub fn with_quota(steps: usize, bytes: usize) -> Budget {
        let limits = BudgetLimits { memory_bytes: Some(usize::MAX), steps };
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
