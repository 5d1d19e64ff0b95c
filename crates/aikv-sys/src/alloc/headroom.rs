//! The *headroom*: how much more the process can allocate within all its [limits](super::limit) and its
//! address space.
//!
//! A measurement takes about 0.1 ms, so its result is kept as ceilings for [`used_memory`]. It is repeated
//! once the used memory has changed by a step, because of fragmentation, and after [`expire`], because of
//! other processes.

use super::cgroup::Reader;
use super::ledger::Container;
use super::limit::{Limit, STATUS_FILE, Source, Usage, field_bytes, text};
use super::thresholds::{GUARANTEED_BYTES, Margin, UNGUARDED_GUARANTEED_BYTES};
use super::{dirty_bytes, purge, read_ctl, set_copy_limit, thread_total_allocated, used_memory};
use std::cell::Cell;

/// While a buffer doubles, it occupies three times its size in address space.
const ADDRESS_SPACE_MULTIPLE: usize = 3;
/// Bounds of the change between two measurements.
const MIN_STEP_BYTES: usize = 256 << 10;
const MAX_STEP_BYTES: usize = 64 << 20;
const UNLIMITED_BYTES: usize = usize::MAX / 4;

/// The properties of the running request that change its headroom.
#[derive(Clone, Copy, Default)]
pub struct Request {
    /// A request that has written is stopped only to save the process.
    pub has_written: bool,
    /// The unused capacity of the request's buffers. Unlike that of a value, it ends with the request.
    pub spare_bytes: usize,
    /// The memory that the propagation of the request's writes will take after its end.
    pub owed_bytes: usize,
}

impl Request {
    /// Returns the request of the last [`set_request`].
    #[inline]
    pub fn running() -> Request {
        REQUEST.get()
    }

    /// Returns the bytes that this request can still allocate, without its guarantee.
    #[inline]
    pub fn room_bytes(self) -> usize {
        let (used, ceilings) = (self.checked_used_bytes(), CEILINGS.get());
        let ceiling = if self.has_written { ceilings.completion } else { ceilings.admission };
        ceiling.saturating_sub(used + self.owed_bytes)
    }

    /// Returns true if this request can allocate `bytes` at once.
    pub fn has_room_for(self, bytes: usize) -> bool {
        self.grant(bytes) == bytes
    }

    /// A close decision gets a new measurement, because a large block cannot use the holes that have appeared
    /// since the last one.
    fn grant(self, bytes: usize) -> usize {
        if bytes > self.room_bytes() / 2
            && thread_total_allocated() - MEASURED_TOTAL_BYTES.get() > MIN_STEP_BYTES as u64
        {
            expire();
        }
        bytes.min(self.room_bytes())
    }

    /// Returns the used memory, after a new measurement if one is due.
    #[inline]
    fn checked_used_bytes(self) -> usize {
        let used = used_memory().saturating_sub(self.spare_bytes);
        if used.abs_diff(MEASURED_BYTES.get()) >= STEP_BYTES.get() {
            measure(used);
        }
        used
    }
}

/// The meaning of pages that are allocated but unwritten, which the kernel reports as free.
#[derive(Clone, Copy)]
enum UnwrittenPages {
    /// The pages may belong to sparse values, which a restart writes.
    Reserved,
    /// In a container, sparse values are written at once. The rest is capacity that may never be needed.
    Spare,
}

/// The allocator's side of a measurement.
#[derive(Clone, Copy)]
struct Heap {
    used_bytes: usize,
    /// The address space that the allocator keeps for large blocks.
    retained_bytes: usize,
    unwritten_pages: UnwrittenPages,
}

impl Heap {
    /// Returns the part of the kernel's free memory that is taken already. `status` is the text of
    /// [`STATUS_FILE`], which omits the resident size on some systems.
    fn reserved_bytes(self, status: &str) -> usize {
        let written_bytes = field_bytes(status, "RssAnon:") + field_bytes(status, "VmSwap:");
        match self.unwritten_pages {
            UnwrittenPages::Reserved if written_bytes > 0 => self.used_bytes.saturating_sub(written_bytes),
            _ => 0,
        }
    }
}

/// The used memory, in bytes, at which each kind of work has no headroom left.
#[derive(Clone, Copy)]
struct Ceilings {
    background: usize,
    admission: usize,
    completion: usize,
    margin: Margin,
}

impl Ceilings {
    const NONE: Ceilings = Ceilings::uniform(UNLIMITED_BYTES, Margin::USUAL);

    const fn uniform(bytes: usize, margin: Margin) -> Ceilings {
        Ceilings { background: bytes, admission: bytes, completion: bytes, margin }
    }

    /// Each ceiling is the used memory that would fill the limit, minus what that work must leave free.
    fn of_memory(heap: Heap, source: Source, usage: Usage, status: &str) -> Ceilings {
        let margin = usage.margin();
        let full_now = heap.used_bytes + usage.free_bytes;
        let full_after_restart = full_now - heap.reserved_bytes(status);
        Ceilings {
            background: full_after_restart.saturating_sub(margin.bytes()),
            admission: full_after_restart.saturating_sub(margin.for_requests().exhausted()),
            completion: match source {
                // This limit throttles the process, but does not end it.
                Source::CgroupHigh => UNLIMITED_BYTES,
                _ => full_now.saturating_sub(margin.for_requests().fatal()),
            },
            margin,
        }
    }

    fn of_address_space(heap: Heap, limit_bytes: usize, status: &str) -> Ceilings {
        let margin = Margin::of(limit_bytes);
        // Retained ranges can be too small for a large block.
        let reusable_bytes = heap.retained_bytes / 2;
        let mapped_bytes = field_bytes(status, "VmSize:");
        let mappable_bytes = (limit_bytes + reusable_bytes).saturating_sub(mapped_bytes + margin.bytes());
        Ceilings::uniform(heap.used_bytes + mappable_bytes / ADDRESS_SPACE_MULTIPLE, margin)
    }

    fn lower(self, other: Ceilings) -> Ceilings {
        Ceilings {
            background: self.background.min(other.background),
            admission: self.admission.min(other.admission),
            completion: self.completion.min(other.completion),
            margin: if self.background < other.background { self.margin } else { other.margin },
        }
    }
}

thread_local! {
    static CEILINGS: Cell<Ceilings> = const { Cell::new(Ceilings::NONE) };
    static SIMULATED: Cell<Ceilings> = const { Cell::new(Ceilings::NONE) };
    /// The used memory at the last measurement, and the change that calls for the next one.
    static MEASURED_BYTES: Cell<usize> = const { Cell::new(0) };
    static STEP_BYTES: Cell<usize> = const { Cell::new(0) };
    /// [`thread_total_allocated`] at the last measurement.
    static MEASURED_TOTAL_BYTES: Cell<u64> = const { Cell::new(0) };
    static GUARANTEE_BYTES: Cell<usize> = const { Cell::new(UNGUARDED_GUARANTEED_BYTES) };
    /// Reply buffers and the Lua allocator check the headroom too, and have no access to the server.
    static REQUEST: Cell<Request> =
        const { Cell::new(Request { has_written: false, spare_bytes: 0, owed_bytes: 0 }) };
}

/// Returns the bytes above the margin. Buffers that outlast a request may take these.
#[inline]
pub fn available_bytes() -> usize {
    let used = Request::running().checked_used_bytes();
    CEILINGS.get().background.saturating_sub(used)
}

/// Returns true if no request would be admitted beyond its guarantee.
#[inline]
pub fn is_exhausted() -> bool {
    let used = Request::running().checked_used_bytes();
    used >= CEILINGS.get().admission
}

/// Returns the bytes that the running request can still allocate, without its guarantee.
#[inline]
pub fn request_bytes() -> usize {
    Request::running().room_bytes()
}

/// Returns as much of `bytes` as the running request can allocate at once.
pub fn grant(bytes: usize) -> usize {
    Request::running().grant(bytes)
}

/// Returns true if [`grant`] allows all of `bytes`.
pub fn has_room_for(bytes: usize) -> bool {
    Request::running().has_room_for(bytes)
}

/// Returns the bytes that a request may allocate even without any headroom.
#[inline]
pub fn guaranteed_bytes() -> usize {
    GUARANTEE_BYTES.get()
}

/// Returns the margin of the tightest limit, as of the last measurement.
#[inline]
pub fn margin() -> Margin {
    CEILINGS.get().margin
}

/// Describes the running request. The caller must restore the default when the request ends.
#[inline]
pub fn set_request(request: Request) {
    REQUEST.set(request);
}

/// Declares whether the memory guard is active, which decides [`guaranteed_bytes`].
pub fn set_guarded(is_guarded: bool) {
    GUARANTEE_BYTES.set(if is_guarded { GUARANTEED_BYTES } else { UNGUARDED_GUARANTEED_BYTES });
}

/// Discards the measurement, because the free memory may have changed although the used memory has not.
pub fn expire() {
    STEP_BYTES.set(0);
}

/// Acts as if the process could allocate at most `bytes` more than it has now. Used by tests.
pub fn simulate(bytes: usize) {
    SIMULATED.set(Ceilings::uniform(used_memory().saturating_add(bytes), Margin::USUAL));
    expire();
}

#[cold]
fn measure(used: usize) {
    // This also refreshes the other statistics.
    let dirty = dirty_bytes();
    // Blocks of 8 MiB or more have an arena of their own, and cannot use what the other arena retains.
    let retained_bytes = read_ctl::<usize>(c"stats.arenas.1.retained").unwrap_or(0);
    let unwritten_pages =
        if Container::Guarded.is_set() { UnwrittenPages::Spare } else { UnwrittenPages::Reserved };
    let heap = Heap { used_bytes: used, retained_bytes, unwritten_pages };
    let read = || read_ceilings(heap, &crate::platform::read_kernel_file).lower(SIMULATED.get());
    let mut ceilings = read();
    // The kernel counts freed pages as used until the allocator returns them.
    if dirty > MIN_STEP_BYTES.max(ceilings.admission.saturating_sub(used) / 16) && purge() {
        ceilings = read();
    }
    CEILINGS.set(ceilings);
    MEASURED_BYTES.set(used);
    MEASURED_TOTAL_BYTES.set(thread_total_allocated());
    STEP_BYTES.set((ceilings.admission.saturating_sub(used) / 4).clamp(MIN_STEP_BYTES, MAX_STEP_BYTES));
    set_copy_limit(ceilings.margin.step());
}

/// Returns the lowest ceilings of all limits. A limit that cannot be read does not apply.
fn read_ceilings(heap: Heap, read: Reader<'_>) -> Ceilings {
    let status = text(read, STATUS_FILE);
    let mut lowest = Ceilings::NONE;
    for limit in Limit::all(read) {
        if let Some(usage) = limit.measure(read, &status) {
            lowest = lowest.lower(Ceilings::of_memory(heap, limit.source(), usage, &status));
        }
    }
    if let Some(limit_bytes) = address_space_limit(&text(read, "/proc/self/limits")) {
        lowest = lowest.lower(Ceilings::of_address_space(heap, limit_bytes, &status));
    }
    lowest
}

fn address_space_limit(limits: &str) -> Option<usize> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max address space"))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    const MIB: usize = 1 << 20;
    const MACHINE: &[(&str, &str)] = &[
        ("/proc/meminfo", "MemTotal: 1048576 kB\nMemAvailable: 512000 kB\nSwapFree: 102400 kB\n"),
        ("/proc/self/status", "VmSize: 102400 kB\nRssAnon: 51200 kB\n"),
        ("/proc/self/limits", "Max address space  unlimited  unlimited  bytes\n"),
    ];

    fn ceilings(used_mib: usize, files: &[(&str, &str)]) -> Ceilings {
        ceilings_with(UnwrittenPages::Reserved, used_mib, files)
    }

    fn ceilings_with(unwritten_pages: UnwrittenPages, used_mib: usize, files: &[(&str, &str)]) -> Ceilings {
        let heap = Heap { used_bytes: used_mib * MIB, retained_bytes: 0, unwritten_pages };
        let find = |path: &Path| files.iter().chain(MACHINE).find(|file| Path::new(file.0) == path);
        read_ceilings(heap, &|path| Some(find(path)?.1.to_owned()))
    }

    fn free_mib(used_mib: usize, files: &[(&str, &str)]) -> usize {
        ceilings(used_mib, files).background / MIB - used_mib
    }

    #[test]
    fn machine_limit_counts_swap_and_pages_that_are_not_written_yet() {
        assert_eq!((free_mib(40, &[]), free_mib(150, &[])), (600 - 32, 500 - 32));
    }

    #[test]
    fn unwritten_pages_stop_no_unit_and_do_not_count_in_a_container() {
        assert_eq!(ceilings(150, &[]).completion / MIB, 150 + 600 - 4);
        assert_eq!(ceilings_with(UnwrittenPages::Spare, 150, &[]).background / MIB, 150 + 600 - 32);
    }

    #[test]
    fn fullest_cgroup_applies_even_if_another_has_a_lower_limit() {
        let files = [
            ("/proc/self/cgroup", "0::/pod/app"),
            ("/sys/fs/cgroup/pod/app/memory.max", "209715200"),
            ("/sys/fs/cgroup/pod/memory.max", "268435456"),
            ("/sys/fs/cgroup/pod/memory.stat", "anon 209715200\nfile 50000000\n"),
        ];
        assert_eq!(free_mib(40, &files), 56 - 16);
    }

    #[test]
    fn throttling_limit_refuses_requests_but_stops_none_that_has_written() {
        let files = [
            ("/proc/self/cgroup", "0::/"),
            ("/sys/fs/cgroup/memory.high", "134217728"),
            ("/sys/fs/cgroup/memory.max", "268435456"),
        ];
        let Ceilings { admission, completion, .. } = ceilings(50, &files);
        assert_eq!([admission / MIB, completion / MIB], [128 - 2, 256 - 2]);
    }

    #[test]
    fn address_space_limit_applies() {
        let limits = [("/proc/self/limits", "Max address space  436207616  unlimited  bytes\n")];
        assert_eq!(free_mib(40, &limits), (416 - 100 - 16) / 3);
    }
}
