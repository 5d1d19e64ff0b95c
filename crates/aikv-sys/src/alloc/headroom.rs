//! The *headroom*: how much more the process can allocate before the kernel ends it or refuses an allocation.
//! The limits are those of the machine, the cgroup and the address space. Reclaimable page cache is free.
//!
//! A measurement reads several files and takes about 0.1 ms. Its result is kept as a ceiling for
//! [`used_memory`]. It is repeated once the used memory has changed by a step, because of fragmentation, and
//! after [`expire`], because of other processes.

use super::{dirty_bytes, purge, read_ctl, used_memory};
use crate::clock::MonoMs;
use crate::process::kib_field;
use crate::util::cgroup;
use std::cell::Cell;
use std::path::Path;

/// A request may always allocate this much, so that a server with no headroom still serves ordinary requests.
pub const GUARANTEED_BYTES: usize = 8 << 20;
/// The part of each limit that is left for guaranteed allocations, other threads and socket buffers.
const MARGIN_DIVISOR: u64 = 32;
const MIN_MARGIN_BYTES: u64 = 2 * GUARANTEED_BYTES as u64;
/// While a buffer doubles, it occupies three times its size in address space.
const ADDRESS_SPACE_MULTIPLE: u64 = 3;
/// Bounds of the change between two measurements.
const MIN_STEP_BYTES: usize = 1 << 20;
const MAX_STEP_BYTES: usize = 64 << 20;
const MAX_AGE_MS: u64 = 1000;

thread_local! {
    /// The used memory at which the headroom is 0.
    static CEILING_BYTES: Cell<usize> = const { Cell::new(0) };
    /// The used memory at the last measurement, and the change that calls for the next one.
    static MEASURED_BYTES: Cell<usize> = const { Cell::new(0) };
    static STEP_BYTES: Cell<usize> = const { Cell::new(0) };
    static EXPIRED_AT: Cell<Option<MonoMs>> = const { Cell::new(None) };
    static SIMULATED_CEILING_BYTES: Cell<usize> = const { Cell::new(usize::MAX) };
}

/// Returns the headroom in bytes.
#[inline]
pub fn available_bytes() -> usize {
    let used = used_memory();
    if used.abs_diff(MEASURED_BYTES.get()) >= STEP_BYTES.get() {
        measure(used);
    }
    CEILING_BYTES.get().saturating_sub(used)
}

/// Discards a measurement that is too old. Call this periodically.
pub fn expire(now: MonoMs) {
    if EXPIRED_AT.get().is_none_or(|at| now.ms_since(at) >= MAX_AGE_MS) {
        EXPIRED_AT.set(Some(now));
        STEP_BYTES.set(0);
    }
}

/// Discards the measurement, because the free memory has changed although the used memory may not have.
pub fn invalidate() {
    STEP_BYTES.set(0);
}

pub(super) fn margin_bytes(limit_bytes: u64) -> u64 {
    MIN_MARGIN_BYTES.max(limit_bytes / MARGIN_DIVISOR)
}

/// Acts as if the process could allocate at most `bytes` more than it has now. Used by tests.
pub fn simulate(bytes: usize) {
    SIMULATED_CEILING_BYTES.set(used_memory().saturating_add(bytes));
    STEP_BYTES.set(0);
}

#[cold]
fn measure(used: usize) {
    // This also refreshes the other statistics.
    let dirty = dirty_bytes();
    // Blocks of 8 MiB or more have an arena of their own, and cannot use what the other arena retains.
    let retained = read_ctl::<usize>(c"stats.arenas.1.retained").unwrap_or(0);
    let free = || free_bytes(used, retained, crate::platform::read_kernel_file);
    let mut headroom = free();
    // The kernel counts freed pages as used until the allocator returns them.
    if dirty > MIN_STEP_BYTES.max(headroom / 4) && purge() {
        headroom = free();
    }
    CEILING_BYTES.set(used.saturating_add(headroom).min(SIMULATED_CEILING_BYTES.get()));
    MEASURED_BYTES.set(used);
    STEP_BYTES.set((headroom / 4).clamp(MIN_STEP_BYTES, MAX_STEP_BYTES));
}

/// Computes the headroom. `retained` is the address space that the allocator keeps for large blocks, and
/// `read` returns the contents of a file. A limit that cannot be read does not apply.
fn free_bytes(used: usize, retained: usize, read: impl Fn(&Path) -> Option<String>) -> usize {
    let text = |path: &str| read(Path::new(path)).unwrap_or_default();
    let (machine, status) = (text("/proc/meminfo"), text("/proc/self/status"));
    let less_margin = |free: u64, limit: u64| free.saturating_sub(margin_bytes(limit));
    let total = Some(kib_field(&machine, "MemTotal:")).filter(|_| machine.contains("MemAvailable:"));
    let available = kib_field(&machine, "MemAvailable:") + kib_field(&machine, "SwapFree:");
    let groups = cgroup::groups(&read).into_iter().filter(|group| group.limit < total.unwrap_or(u64::MAX));
    let physical = groups
        .map(|group| less_margin(group.free_bytes(&read), group.limit))
        .chain(total.map(|total| less_margin(available, total)));
    // Allocated pages that have not been written yet are still free for the kernel.
    let written = kib_field(&status, "RssAnon:") + kib_field(&status, "VmSwap:");
    let unwritten = if written == 0 { 0 } else { (used as u64).saturating_sub(written) };
    let mappable = address_space_limit(&text("/proc/self/limits")).map(|limit| {
        // Retained ranges can be too small for a large block.
        let free = (limit + retained as u64 / 2).saturating_sub(kib_field(&status, "VmSize:"));
        less_margin(free, limit) / ADDRESS_SPACE_MULTIPLE
    });
    let lowest = physical.map(|free| free.saturating_sub(unwritten)).chain(mappable).min();
    lowest.map_or(isize::MAX as usize, |bytes| bytes as usize)
}

fn address_space_limit(limits: &str) -> Option<u64> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max address space"))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const MACHINE: &[(&str, &str)] = &[
        ("/proc/meminfo", "MemTotal: 1048576 kB\nMemAvailable: 512000 kB\nSwapFree: 102400 kB\n"),
        ("/proc/self/status", "VmSize: 102400 kB\nRssAnon: 51200 kB\n"),
        ("/proc/self/limits", "Max address space  unlimited  unlimited  bytes\n"),
    ];

    fn free_mib(used_mib: usize, files: &[(&str, &str)]) -> usize {
        let find = |path: &Path| files.iter().chain(MACHINE).find(|file| Path::new(file.0) == path);
        free_bytes(used_mib * MIB, 0, |path| Some(find(path)?.1.to_owned())) / MIB
    }

    #[test]
    fn machine_limit_counts_swap_and_pages_that_are_not_written_yet() {
        assert_eq!((free_mib(40, &[]), free_mib(150, &[])), (600 - 32, 500 - 32));
    }

    #[test]
    fn tightest_cgroup_applies_and_its_page_cache_is_free() {
        let v2 = [
            ("/proc/self/cgroup", "0::/pod/app"),
            ("/sys/fs/cgroup/pod/app/memory.max", "max"),
            ("/sys/fs/cgroup/pod/memory.max", "268435456"),
            ("/sys/fs/cgroup/pod/memory.current", "268435456"),
            ("/sys/fs/cgroup/pod/memory.stat", "file 9\ninactive_file 104857600\nactive_file 1048576\n"),
        ];
        let v1 = [
            ("/proc/self/cgroup", "5:cpu:/a\n4:memory:/docker/id\n0::/"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "268435456"),
            ("/sys/fs/cgroup/memory/memory.usage_in_bytes", "268435456"),
            ("/sys/fs/cgroup/memory/memory.stat", "inactive_file 9\ntotal_inactive_file 105906176\n"),
        ];
        assert_eq!([free_mib(40, &v2), free_mib(40, &v1)], [101 - 16; 2]);
    }

    #[test]
    fn address_space_limit_applies() {
        let limits = [("/proc/self/limits", "Max address space  436207616  unlimited  bytes\n")];
        assert_eq!(free_mib(40, &limits), (416 - 100 - 16) / 3);
    }
}
