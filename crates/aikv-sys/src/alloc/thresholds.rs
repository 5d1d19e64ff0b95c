//! All thresholds of the memory policy. `docs/design/memory-guard.md` has the rules that use them.

/// A request that needs less is never refused or stopped. The guard limits the sum of such requests.
pub const GUARANTEED_BYTES: usize = 1 << 20;
/// The guarantee where the guard is inactive. Other processes may then have taken the memory, and refusing
/// ordinary requests would not bring it back.
pub const UNGUARDED_GUARANTEED_BYTES: usize = 8 << 20;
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
pub const READER_ALLOWANCE_BYTES: usize = 20 << 20;
/// The share of the limit above which the log warns. The alert `AiKvOutOfMemorySoon` and the dashboard use
/// the same one.
pub const WARNING_PERCENT: u64 = 90;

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
    pub fn allowance(self) -> usize {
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
