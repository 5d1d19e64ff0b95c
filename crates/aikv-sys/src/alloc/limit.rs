//! The memory limits of this process, and the one measurement of how close it is to each. The request budget,
//! the memory guard, the warning in the log and `maxmemory` in percent all use this module.

use super::cgroup::{self, Group, Reader};
use super::thresholds::Margin;
use crate::platform::read_kernel_file;
use crate::process::{kib_field, total_system_memory};
use std::cell::Cell;
use std::path::Path;

thread_local! {
    static SIMULATED: Cell<Option<Usage>> = const { Cell::new(None) };
    static SIMULATED_FRAGMENTATION: Cell<usize> = const { Cell::new(0) };
}

/// The origin of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The physical memory.
    Machine,
    /// The limit of cgroup v1, which does not cover socket buffers.
    CgroupV1,
    /// The limit at which cgroup v2 kills a process.
    CgroupMax,
    /// The limit at which cgroup v2 throttles a process to a standstill.
    CgroupHigh,
}

impl Source {
    /// Returns the kernel's name for the limit.
    pub fn name(self) -> &'static str {
        match self {
            Source::Machine => "MemTotal",
            Source::CgroupV1 => "memory.limit_in_bytes",
            Source::CgroupMax => "memory.max",
            Source::CgroupHigh => "memory.high",
        }
    }
}

/// One measurement against a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The limit, without swap.
    pub limit_bytes: usize,
    /// The memory that is unused or reclaimable, and the swap that the kernel would use. Includes the margin.
    pub(super) free_bytes: usize,
    /// The anonymous memory of this process.
    pub(super) own_bytes: usize,
    /// The socket buffers that a cgroup is charged for.
    pub socket_bytes: usize,
}

impl Usage {
    /// Returns the thresholds for the free memory.
    pub fn margin(&self) -> Margin {
        Margin::of(self.limit_bytes)
    }
}

/// A memory limit. It can change while the process runs, so look it up again periodically.
pub struct MemoryLimit {
    bytes: usize,
    source: Source,
    /// `None` for the machine.
    group: Option<Group>,
    has_swap: bool,
}

impl MemoryLimit {
    /// Looks up the lowest limit. If that belongs to a cgroup, the cgroup is the *container*.
    pub fn lowest() -> MemoryLimit {
        MemoryLimit::all(&read_kernel_file).swap_remove(0)
    }

    /// Returns the limits in ascending order. That of the machine is the last one.
    pub(super) fn all(read: Reader<'_>) -> Vec<MemoryLimit> {
        let machine = text(read, "/proc/meminfo");
        let total_bytes = match field_bytes(&machine, "MemTotal:") {
            0 => total_system_memory() as usize,
            bytes => bytes,
        };
        let (mut limits, has_swap) = (Vec::new(), field_bytes(&machine, "SwapTotal:") > 0);
        for group in cgroup::groups(read) {
            for &source in group.sources() {
                // Some runtimes show the container's limit as the machine's memory.
                let bytes = group.limit(read, source.name()).filter(|bytes| *bytes <= total_bytes);
                limits.extend(bytes.map(|bytes| MemoryLimit {
                    bytes,
                    source,
                    group: Some(group.clone()),
                    has_swap,
                }));
            }
        }
        limits.sort_by_key(MemoryLimit::bytes);
        limits.push(MemoryLimit { bytes: total_bytes, source: Source::Machine, group: None, has_swap });
        limits
    }

    /// Returns the size of the limit, which never includes swap.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the origin of the limit.
    pub fn source(&self) -> Source {
        self.source
    }

    /// Returns `None` for the machine. Otherwise reads two files, and a few more on a machine with swap.
    pub fn measure_container(&self) -> Option<Usage> {
        let (read, is_container) = (&read_kernel_file, self.group.is_some());
        SIMULATED.get().or_else(|| is_container.then(|| self.measure(read, &text(read, STATUS_FILE)))?)
    }

    /// `status` is the text of [`STATUS_FILE`]. Returns `None` if the system does not report free memory.
    pub(super) fn measure(&self, read: Reader<'_>, status: &str) -> Option<Usage> {
        let (limit_bytes, own_bytes) = (self.bytes, field_bytes(status, "RssAnon:"));
        let Some(group) = &self.group else {
            let machine = read(Path::new("/proc/meminfo")).filter(|text| text.contains("MemAvailable:"))?;
            let free_bytes = field_bytes(&machine, "MemAvailable:") + field_bytes(&machine, "SwapFree:");
            return Some(Usage { limit_bytes, free_bytes, own_bytes, socket_bytes: 0 });
        };
        let stat = group.stat(read);
        let used_bytes = group.unreclaimable_bytes(&stat, own_bytes) + field_bytes(status, "VmPTE:");
        let mut free_bytes = limit_bytes.saturating_sub(used_bytes);
        if self.has_swap {
            free_bytes +=
                field_bytes(&text(read, "/proc/meminfo"), "SwapFree:").min(cgroup::swap_room_bytes(read));
        }
        Some(Usage { limit_bytes, free_bytes, own_bytes, socket_bytes: cgroup::sum_fields(&stat, &["sock"]) })
    }
}

impl Default for MemoryLimit {
    fn default() -> MemoryLimit {
        MemoryLimit::lowest()
    }
}

pub(super) const STATUS_FILE: &str = "/proc/self/status";

pub(super) fn text(read: Reader<'_>, path: &str) -> String {
    read(Path::new(path)).unwrap_or_default()
}

pub(super) fn field_bytes(text: &str, name: &str) -> usize {
    kib_field(text, name) as usize
}

/// Makes [`MemoryLimit::measure_container`] return these values on the calling thread. Used by tests.
pub fn simulate(limit_bytes: usize, free_bytes: usize, own_bytes: usize) {
    SIMULATED.set(Some(Usage { limit_bytes, free_bytes, own_bytes, socket_bytes: 0 }));
}

/// Sets the fragmentation of a simulated container. The allocator's own figure includes other tests.
pub fn simulate_fragmentation(bytes: usize) {
    SIMULATED_FRAGMENTATION.set(bytes);
}

/// Returns the bytes that defragmentation could free at best. This is slow.
pub fn fragmented_bytes() -> usize {
    if SIMULATED.get().is_some() { SIMULATED_FRAGMENTATION.get() } else { super::stats().fragmented }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Files<'a> = &'a [(&'a str, &'a str)];

    const MACHINE: Files<'_> = &[
        ("/proc/meminfo", "MemTotal: 1048576 kB\nSwapTotal: 0 kB\n"),
        ("/proc/self/status", "RssAnon: 51200 kB\nRssFile: 90000 kB\nVmPTE: 1024 kB\n"),
    ];
    /// In both versions, 100 MiB are anonymous, 5 MiB are pinned, and the rest of 256 MiB is reclaimable.
    const V1: Files<'_> = &[
        ("/proc/self/cgroup", "5:cpu:/a\n4:memory:/docker/id\n0::/"),
        ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "268435456\n"),
        (
            "/sys/fs/cgroup/memory/memory.stat",
            "rss 9\ntotal_cache 150000000\ntotal_rss 104857600\ntotal_rss_huge 2097152\n\
             total_shmem 5242880\ntotal_swap 2097152\n",
        ),
    ];
    const V2: Files<'_> = &[
        ("/proc/self/cgroup", "0::/pods/pod/app\n"),
        ("/sys/fs/cgroup/pods/pod/app/memory.max", "max\n"),
        ("/sys/fs/cgroup/pods/pod/memory.max", "268435456\n"),
        ("/sys/fs/cgroup/pods/memory.max", "536870912\n"),
        ("/sys/fs/cgroup/pods/pod/memory.swap.current", "2097152\n"),
        (
            "/sys/fs/cgroup/pods/pod/memory.stat",
            "anon 104857600\nfile 140000000\nkernel 12097152\npagetables 1048576\nsock 3145728\n\
             shmem 1048576\nanon_thp 2097152\nslab_reclaimable 10000000\nslab_unreclaimable 1048576\n",
        ),
    ];

    fn free_mib(version: Files<'_>, changes: Files<'_>) -> Option<usize> {
        let files = [changes, version, MACHINE].concat();
        let read = |path: &Path| Some(files.iter().find(|file| Path::new(file.0) == path)?.1.to_owned());
        MemoryLimit::all(&read)[0]
            .measure(&read, &text(&read, STATUS_FILE))
            .map(|usage| usage.free_bytes >> 20)
    }

    #[test]
    fn only_unreclaimable_memory_counts_against_the_lowest_limit() {
        assert_eq!([free_mib(V1, &[]), free_mib(V2, &[])], [Some(150); 2]);
    }

    #[test]
    fn own_memory_counts_before_the_cgroup_shows_it() {
        assert_eq!(free_mib(V2, &[("/proc/self/status", "RssAnon: 204800 kB\n")]), Some(51));
    }

    #[test]
    fn group_without_a_limit_is_no_container() {
        let v1 = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n")];
        let v2 = [("/proc/self/cgroup", "0::/\n"), ("/sys/fs/cgroup/memory.max", "max\n")];
        assert_eq!([free_mib(V1, &v1), free_mib(V2, &v2), free_mib(&[], &[])], [None; 3]);
    }

    #[test]
    fn limit_of_a_hidden_ancestor_applies_with_its_swap() {
        let stat = (
            "/sys/fs/cgroup/memory/memory.stat",
            "hierarchical_memory_limit 209715200\nhierarchical_memsw_limit 220200960\ntotal_rss 104857600\n",
        );
        let own = |bytes| ("/sys/fs/cgroup/memory/memory.limit_in_bytes", bytes);
        let free = |bytes| free_mib(V1, &[stat, own(bytes)]);
        assert_eq!(["9223372036854771712", "268435456", "134217728"].map(free), [99, 99, 27].map(Some));
        let swap = ("/proc/meminfo", "MemTotal: 1048576 kB\nSwapTotal: 99999 kB\nSwapFree: 30720 kB\n");
        assert_eq!(free_mib(V1, &[stat, swap]), Some(109));
    }

    #[test]
    fn swap_is_free_as_far_as_the_group_and_the_machine_have_it() {
        let swap = ("/proc/meminfo", "MemTotal: 1048576 kB\nSwapTotal: 99999 kB\nSwapFree: 30720 kB\n");
        let v1 = |limit| ("/sys/fs/cgroup/memory/memory.memsw.limit_in_bytes", limit);
        let v2 = |limit| ("/sys/fs/cgroup/pods/pod/memory.swap.max", limit);
        for (version, file, swap_mib) in [
            (V1, v1("268435456"), 0),
            (V1, v1("278921216"), 8),
            (V1, v1("536870912"), 30),
            (V1, ("/sys/fs/cgroup/memory/memory.swappiness", "0"), 0),
            (V2, v2("0"), 0),
            (V2, v2("10485760"), 8),
            (V2, v2("max"), 30),
            (V2, ("/proc/sys/vm/swappiness", "0"), 0),
            (V2, ("/sys/fs/cgroup/pods/pod/app/memory.swap.max", "0"), 0),
            (V2, ("/sys/fs/cgroup/pods/memory.swap.max", "1048576"), 1),
        ] {
            assert_eq!(free_mib(version, &[file, swap]), Some(150 + swap_mib), "{file:?}");
            assert_eq!(free_mib(version, &[file]), Some(150), "{file:?}");
        }
    }

    #[test]
    fn throttling_limit_applies_if_it_is_the_lowest() {
        let free = |bytes| free_mib(V2, &[("/sys/fs/cgroup/pods/pod/memory.high", bytes)]);
        assert_eq!(["134217728", "300000000", "max"].map(free), [22, 150, 150].map(Some));
    }

    #[test]
    fn limit_of_a_group_that_is_mounted_as_the_root_applies() {
        let root = [("/proc/self/cgroup", "0::/\n"), ("/sys/fs/cgroup/memory.max", "268435456\n")];
        assert_eq!(free_mib(V2, &root), Some(205));
    }

    #[test]
    fn margin_is_bounded_in_small_and_large_containers() {
        let margin_mib = |mib: usize| Margin::of(mib << 20).bytes() >> 20;
        assert_eq!([64, 128, 256, 2048, 65536].map(margin_mib), [4, 8, 16, 64, 256]);
    }
}
