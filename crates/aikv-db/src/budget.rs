//! The request budget, which limits the work of each command, and keeps a command, transaction or script
//! from exhausting the memory.
//!
//! Most handlers need no budget code, because their cost is proportional to the size of their arguments plus
//! the size of the data that they read. For some handlers, the cost can be the product of those two sizes.
//! The shared path charges for repeated keys and for the reply, and makes linear work free
//! (`command::metering`). For any other product, a handler must use [`Budget`] before it changes anything:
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
use aikv_sys::alloc::limit::MemoryLimit;
use std::sync::LazyLock;

pub use aikv_sys::alloc::ledger::TemporaryMemory;
pub use aikv_sys::budget::{Budget, BudgetLimits, Exceeded};

/// Bytes that can be allocated and filled in one step.
pub const BYTES_PER_STEP: usize = 16;

/// Returns the memory limit of the process as of the first call.
fn host_memory_bytes() -> u64 {
    static BYTES: LazyLock<u64> = LazyLock::new(|| MemoryLimit::lowest().bytes() as u64);
    *BYTES
}

/// Scales a buffer limit that suits 2 GiB of memory down to this server's memory, by up to 8 times. That
/// memory is at most twice `maxmemory`, as the guides recommend.
pub fn scale_buffer(config: &Config, bytes: usize) -> usize {
    const FULL_SIZE_MIB: u64 = 2048;
    let allowed =
        if config.maxmemory.bytes() == 0 { u64::MAX } else { config.maxmemory.bytes().saturating_mul(2) };
    let memory_mib = (host_memory_bytes().min(allowed) >> 20).clamp(FULL_SIZE_MIB / 8, FULL_SIZE_MIB);
    (bytes as u64 * memory_mib / FULL_SIZE_MIB) as usize
}

/// Reads `request-memory-limit`, where 0 means automatic, and `request-work-limit`, where 0 means no limit.
pub fn request_limits(config: &Config) -> BudgetLimits {
    let memory_bytes = Some(config.request_memory_limit as usize).filter(|bytes| *bytes > 0);
    let steps = match config.request_work_limit {
        0 => usize::MAX,
        steps => steps as usize,
    };
    BudgetLimits { memory_bytes, steps }
}

/// The tasks and cursors of all clients hold too much memory.
pub struct NoTemporaryMemory;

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
