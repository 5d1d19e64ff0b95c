//! Measures how close the *container*, which is the cgroup with the lowest limit, is to an OOM kill. Unlike
//! the [`headroom`], this ignores the machine, the address space, and pages that have not been written yet.

use super::headroom;
use super::ledger::Ledger;
use crate::platform::read_kernel_file;
use crate::process::kib_field;
use crate::util::cgroup::{self, Group, Reader};
use std::cell::Cell;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

const MAX_MARGIN_DIVISOR: usize = 8;
const MAX_MARGIN_BYTES: usize = 256 << 20;

thread_local! {
    static SIMULATED: Cell<Option<Usage>> = const { Cell::new(None) };
}

/// One measurement of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The limit, without swap.
    pub limit_bytes: usize,
    /// The memory that is unused or reclaimable, and the swap that the container can still get.
    pub free_bytes: usize,
    /// The anonymous memory of this process.
    pub own_bytes: usize,
}

impl Usage {
    /// Returns the memory that must stay free for reads, deletions, snapshots and socket buffers.
    pub fn margin_bytes(&self) -> usize {
        let bytes = headroom::margin_bytes(self.limit_bytes as u64) as usize;
        bytes.min(self.limit_bytes / MAX_MARGIN_DIVISOR).min(MAX_MARGIN_BYTES)
    }
}

/// The container of this process, if it has one. Its limit can change, so look it up again periodically.
#[derive(Default)]
pub struct Container {
    group: Option<Group>,
    has_swap: bool,
}

impl Container {
    /// Looks up the container. A limit above the machine's memory does not count.
    pub fn find() -> Container {
        Container::find_in(&read_kernel_file)
    }

    fn find_in(read: Reader<'_>) -> Container {
        let machine = text(read, "/proc/meminfo");
        // Some runtimes show the container's limit as the machine's memory.
        let is_limited = |group: &Group| group.limit <= kib_field(&machine, "MemTotal:");
        let group = cgroup::groups(read).into_iter().filter(is_limited).min_by_key(|group| group.limit);
        Container { group, has_swap: kib_field(&machine, "SwapTotal:") > 0 }
    }

    /// Returns `None` without a container. Otherwise reads two files, and a few more on a machine with swap.
    pub fn measure(&self) -> Option<Usage> {
        SIMULATED.get().or_else(|| self.measure_in(&read_kernel_file))
    }

    fn measure_in(&self, read: Reader<'_>) -> Option<Usage> {
        let group = self.group.as_ref()?;
        let status = text(read, "/proc/self/status");
        let own_bytes = kib_field(&status, "RssAnon:");
        let used_bytes = group.unreclaimable_bytes(read, own_bytes) + kib_field(&status, "VmPTE:");
        let mut free_bytes = group.limit.saturating_sub(used_bytes);
        if self.has_swap {
            let machine_bytes = kib_field(&text(read, "/proc/meminfo"), "SwapFree:");
            free_bytes += machine_bytes.min(group.swap_room_bytes(read).unwrap_or(u64::MAX));
        }
        Some(Usage {
            limit_bytes: group.limit as usize,
            free_bytes: free_bytes as usize,
            own_bytes: own_bytes as usize,
        })
    }
}

fn text(read: Reader<'_>, path: &str) -> String {
    read(Path::new(path)).unwrap_or_default()
}

/// Makes each measurement of the calling thread return `usage`. Used by tests.
pub fn simulate(usage: Usage) {
    SIMULATED.set(Some(usage));
}

/// Returns true while the container is short of memory, so that no thread should let a buffer grow.
pub fn is_short() -> bool {
    Ledger::current().is_short.load(Relaxed)
}

/// Sets the result of [`is_short`] for all threads of this server.
pub fn set_short(is_short: bool) {
    Ledger::current().is_short.store(is_short, Relaxed);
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
        Container::find_in(&read).measure_in(&read).map(|usage| usage.free_bytes >> 20)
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
        ] {
            assert_eq!(free_mib(version, &[file, swap]), Some(150 + swap_mib), "{file:?}");
            assert_eq!(free_mib(version, &[file]), Some(150), "{file:?}");
        }
    }

    #[test]
    fn margin_is_bounded_in_small_and_large_containers() {
        let usage = |mib: usize| Usage { limit_bytes: mib << 20, free_bytes: 0, own_bytes: 0 };
        assert_eq!([64, 256, 2048, 65536].map(|mib| usage(mib).margin_bytes() >> 20), [8, 16, 64, 256]);
    }
}
