//! All thresholds of the memory policy. `docs/design/memory-guard.md` has the rules that use them.

/// A request that needs less is never refused or stopped. The guard limits the sum of such requests.
pub const GUARANTEED_BYTES: usize = 1 << 20;
/// The guarantee where the guard is inactive. Other processes may then have taken the memory, and refusing
/// ordinary requests would not bring it back.
pub(super) const UNGUARDED_GUARANTEED_BYTES: usize = 8 << 20;
/// The heartbeats and acknowledgments of a queue's workers have fewer bytes of arguments than this.
pub const SMALL_REQUEST_BYTES: usize = 1 << 10;
/// Any pipeline has this much input at times. The copies of such a request are within the guarantee.
pub const ORDINARY_INPUT_BYTES: usize = 128 << 10;
/// The unfinished input of all clients that have not authenticated. It holds thousands of AUTH requests that
/// arrive in parts.
pub const ANONYMOUS_INPUT_BYTES: usize = 2 << 20;
/// The unsent bytes that a client's socket may hold, where the kernel charges them to the container.
pub const SOCKET_BACKLOG_BYTES: u32 = 16 << 10;
/// Snapshots and large reads may keep this much alive without a pause, so an ordinary snapshot causes none.
pub const READER_GUARANTEED_BYTES: usize = 20 << 20;
/// The share of the limit above which the log warns. The alert `AiKvOutOfMemorySoon` and the dashboard use
/// the same one.
pub const WARNING_PERCENT: u64 = 90;

/// Unsent output may be this many times larger than the headroom, which the next requests need.
pub const MAX_HEADROOM_MULTIPLE: usize = 3;
/// A cap falls at most this often. Defragmentation needs time to turn evicted keys into free pages.
pub const CAP_LOWERING_MS: u64 = 10_000;
/// An attempt to set a cap samples keys, so each measurement cannot make one.
pub const CAP_RETRY_MS: u64 = 100;
/// A cap ends once memory has not been out for this long.
pub const CAP_LIFETIME_MS: u64 = 60_000;
/// Input counts toward `maxmemory` up to this fraction of it.
pub const COUNTED_INPUT_DIVISOR: usize = 4;
/// The input of all clients is added up once the counted memory has grown by this fraction of `maxmemory`.
pub const RECOUNT_DIVISOR: usize = 64;

/// A result that grows must leave this fraction of its size free, because a table may double between checks.
pub const GROWTH_DIVISOR: usize = 4;

/// A script that has allocated this much may be in an endless loop, which would use up all free memory.
pub(super) const LARGE_SCRIPT_BYTES: usize = 16 << 20;
/// The extra memory that a script above `LARGE_SCRIPT_BYTES` must leave free. Docker starts each health
/// check inside the container, which takes about 3 MiB, and the kernel would kill the server for it.
pub(super) const HEALTH_CHECK_BYTES: usize = 4 << 20;
/// While a buffer doubles, it occupies three times its size in address space.
pub(super) const ADDRESS_SPACE_MULTIPLE: usize = 3;
/// Bounds of the change of the used memory between two measurements of a thread.
pub(super) const MIN_STEP_BYTES: usize = 256 << 10;
pub(super) const MAX_STEP_BYTES: usize = 64 << 20;
/// The next measurement is due when growth at this rate would reach the threshold. Clients can fill the last
/// tenth of a small container between two cron runs.
pub(super) const FAST_GROWTH_BYTES_PER_MS: u64 = 2 << 20;
/// The least time between two measurements of the container.
pub const MIN_INTERVAL_MS: u64 = 2;
pub(super) const MAX_INTERVAL_MS: u64 = 1000;
/// The time after which the container is measured even if the resident size of this process is unchanged.
pub(super) const MAX_AGE_MS: u64 = 100;
/// A process rarely gets its first limit while it runs, and each search opens a file for each cgroup.
pub(super) const CONTAINER_SEARCH_MS: u64 = 10_000;
pub(super) const READ_AHEAD_DIVISOR: usize = 16;
/// Commands wait for as long as each period of this length frees memory.
pub(super) const PROGRESS_PERIOD_MS: u64 = 1000;

/// A margin covers the growth between two measurements, which does not depend on the limit.
const USUAL_MARGIN_BYTES: usize = 16 << 20;
/// A larger server has more clients, and larger tables to resize.
const LARGE_LIMIT_DIVISOR: usize = 32;
const MAX_MARGIN_BYTES: usize = 256 << 20;
/// With a larger share, a healthy cache with `maxmemory 75%` would be short of memory.
const SMALL_LIMIT_DIVISOR: usize = 16;

/// The part of a memory limit that ordinary writes leave free. Each method returns an amount of free memory,
/// in bytes, unless it says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Margin(usize);

impl Margin {
    /// The margin of a limit from 256 to 512 MiB.
    pub const USUAL: Margin = Margin(USUAL_MARGIN_BYTES);

    /// Returns the margin of a limit.
    pub fn of(limit_bytes: usize) -> Margin {
        let bytes = (limit_bytes / LARGE_LIMIT_DIVISOR).clamp(USUAL_MARGIN_BYTES, MAX_MARGIN_BYTES);
        Margin(bytes.min(limit_bytes / SMALL_LIMIT_DIVISOR))
    }

    /// Returns the margin for [`Margin::exhausted`] and [`Margin::fatal`] in the request budget. The kernel
    /// needs as much in a container of 64 MiB as in one of 128 MiB.
    pub const fn for_requests(self) -> Margin {
        if self.0 < USUAL_MARGIN_BYTES / 2 { Margin(USUAL_MARGIN_BYTES / 2) } else { self }
    }

    /// Reclaiming starts here, so that it has time to work before anything is refused.
    pub const fn short(self) -> usize {
        2 * self.0
    }

    /// The margin itself. The dataset stops growing here.
    pub const fn bytes(self) -> usize {
        self.0
    }

    /// Small requests continue down to here, so that workers can drain a queue. A cache then shrinks.
    pub const fn critical(self) -> usize {
        self.0 / 2
    }

    /// No request is admitted to go below this, so that it can finish even if its estimate was low.
    pub const fn exhausted(self) -> usize {
        self.0 / 4
    }

    /// Even a unit that has written stops here. The kernel needs the rest for code and for file writes.
    pub const fn fatal(self) -> usize {
        self.0 / 8
    }

    /// The growth that ordinary writes may still cause once memory is out.
    pub const fn tolerated_growth(self) -> usize {
        self.0 / 8
    }

    /// The size of a change that is noise.
    pub const fn step(self) -> usize {
        self.0 / 16
    }

    /// The total size of buffers for which no client is closed or delayed, because that would gain little.
    pub fn tolerated_buffers(self) -> usize {
        self.min(Margin::USUAL).critical()
    }
}

const _: () = {
    let margin = Margin::USUAL;
    assert!(margin.short() > margin.bytes() && margin.bytes() > margin.critical() + margin.step());
    assert!(margin.critical() > margin.exhausted() + margin.step() && margin.exhausted() > margin.fatal());
    assert!(margin.fatal() > margin.step() && Margin(0).for_requests().fatal() >= GUARANTEED_BYTES);
    assert!(SMALL_REQUEST_BYTES < ORDINARY_INPUT_BYTES && 8 * ORDINARY_INPUT_BYTES <= GUARANTEED_BYTES);
};
