//! The request budget, which limits the memory and the work of one command, transaction or script.
//!
//! Most handlers need no budget code, because their cost is proportional to the size of their arguments plus
//! the size of the data that they read. For some handlers, the cost can be the product of those two sizes.
//! Such a handler must use [`Budget`] before it changes anything:
//!
//! - [`Budget::charge`] counts work, in steps of about 10 ns.
//! - [`Budget::reserve`] checks that an allocation fits, before it is made.
//! - [`Estimate`] adds up work and memory for changes that are planned first and applied afterward.
//!
//! The budget reads the current memory usage from the allocator, so a handler never has to release a
//! reservation. A handler also does not have to limit the size of its reply, because the server does that
//! (`server::exec::limits`). If a read-only command exceeds its budget, the server replaces the command's
//! reply with the budget error. So in a read-only command, a callback that has no way to return an error can
//! simply stop when the budget is exceeded.

use aikv_config::Config;
use aikv_sys::alloc::used_memory;
use aikv_sys::process::total_system_memory;
use aikv_sys::util::glob::{self, Case};
use std::cell::Cell;
use std::sync::LazyLock;

/// The automatic memory limit is this multiple of `maxmemory`. The multiple is above 1 because a reply is
/// larger than the compact encoding of its data. While a request's buffers grow, they can temporarily occupy
/// five times as much address space as the limit.
const MAXMEMORY_MULTIPLE: u64 = 3;
/// Lower bound of the automatic memory limit.
const AUTOMATIC_MIN_BYTES: u64 = 256 << 20;
/// Each command of a transaction adds this many steps to the budget, so that a transaction can have any
/// number of cheap commands.
const STEPS_PER_COMMAND: usize = 5_000;
/// A transaction gets this many bytes of extra memory for each byte that it has queued. The extra memory pays
/// for storing and propagating its writes.
const FREE_BYTES_PER_QUEUED_BYTE: usize = 16;
/// [`Budget::charge`] checks the memory limit each time this many steps have been charged.
const MEMORY_CHECK_STEPS: usize = 4096;
/// Bytes that can be allocated and filled in one step.
pub const BYTES_PER_STEP: usize = 16;
/// Number of copies of written data that can exist at once: in the command, in the stored value, in the
/// propagated command and in the replication stream.
pub const COPIES_OF_A_WRITE: usize = 4;
/// For each byte of the text, a glob match may make this many comparisons without charging the budget.
/// Ordinary patterns need one or two comparisons per byte.
const FREE_COMPARISONS_PER_BYTE: usize = 32;
const COMPARISONS_PER_STEP: usize = 4;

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
    pub(crate) memory_bytes: usize,
    /// The work, in steps of about 10 ns. `usize::MAX` sets no limit.
    pub(crate) steps: usize,
}

impl BudgetLimits {
    /// Reads `request-memory-limit`, where 0 means automatic, and `request-work-limit`, where 0 means no
    /// limit.
    pub fn from_config(config: &Config) -> BudgetLimits {
        static SYSTEM_BYTES: LazyLock<u64> = LazyLock::new(total_system_memory);
        let automatic = match config.maxmemory {
            0 => *SYSTEM_BYTES / 2,
            bytes => bytes.saturating_mul(MAXMEMORY_MULTIPLE).min(*SYSTEM_BYTES / 2),
        };
        let memory_bytes = match config.request_memory_limit {
            0 => automatic.max(AUTOMATIC_MIN_BYTES),
            bytes => bytes,
        };
        let steps = match config.request_work_limit {
            0 => usize::MAX,
            steps => steps as usize,
        };
        BudgetLimits { memory_bytes: memory_bytes as usize, steps }
    }
}

/// The memory and work that the running request may still use. The methods for handlers take `&self`, so that
/// callbacks can share the budget.
#[derive(Debug)]
pub struct Budget {
    limits: BudgetLimits,
    /// Set while the server runs a command that came from the AOF or from a primary. Such a command must not
    /// fail.
    is_exempt: bool,
    steps_left: Cell<usize>,
    /// The used memory at the request's first memory check. Stays `None` for an ordinary command, which makes
    /// no such check.
    baseline_bytes: Cell<Option<usize>>,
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

    /// Returns how many more bytes the request may allocate.
    pub fn bytes_left(&self) -> usize {
        self.memory_limit().saturating_sub(self.allocated_bytes())
    }

    /// Returns the steps that can still be charged, or `usize::MAX` for an exempt command.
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
        let before = used_memory();
        let result = work();
        let baseline = self.baseline_bytes.get();
        self.baseline_bytes.set(baseline.map(|bytes| (bytes + used_memory()).saturating_sub(before)));
        result
    }

    /// Matches a glob pattern and charges for excessive backtracking. Returns false once the budget is
    /// exceeded.
    pub fn matches_glob(&self, pattern: &[u8], text: &[u8]) -> bool {
        self.matches_glob_as(pattern, text, Case::Sensitive)
    }

    /// Like [`Budget::matches_glob`], but can ignore case.
    pub fn matches_glob_as(&self, pattern: &[u8], text: &[u8], case: Case) -> bool {
        if self.status().is_err() {
            return false;
        }
        let free = FREE_COMPARISONS_PER_BYTE * (text.len() + 8);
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
    pub fn new(limits: BudgetLimits) -> Budget {
        Budget {
            limits,
            is_exempt: false,
            steps_left: Cell::new(limits.steps),
            baseline_bytes: Cell::new(None),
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

/// The cost of changes that are planned but not yet applied.
pub struct Estimate<'b> {
    budget: &'b Budget,
    bytes: usize,
}

impl<'b> Estimate<'b> {
    /// Starts an estimate without any changes.
    pub fn new(budget: &'b Budget) -> Estimate<'b> {
        Estimate { budget, bytes: 0 }
    }

    /// Adds a change that takes `steps` and allocates `bytes`. Also charges the steps needed to fill the
    /// allocated memory.
    ///
    /// # Errors
    /// Fails if the changes so far do not fit in the budget.
    pub fn add(&mut self, steps: usize, bytes: usize) -> Result<(), Exceeded> {
        self.bytes = self.bytes.saturating_add(bytes);
        self.budget.reserve(self.bytes)?;
        self.budget.charge(steps.saturating_add(bytes / BYTES_PER_STEP))
    }
}
