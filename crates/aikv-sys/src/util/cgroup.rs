//! Reads the memory limits of the process' control group, which is how containers and systemd limit memory.
//! Each function takes `read`, which returns the contents of a file.

use std::path::{Path, PathBuf};

pub(crate) type Reader<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// The names that differ between the two versions of the interface.
struct Interface {
    limit_file: &'static str,
    usage_file: &'static str,
    /// The fields of `memory.stat` that the kernel reclaims before it ends a process.
    reclaimable: &'static [&'static str],
    /// The fields of `memory.stat` for the heaps and stacks of processes, and for all else that the kernel
    /// cannot drop.
    anonymous: &'static str,
    pinned: &'static [&'static str],
    /// Returns the swap that a group may still use, or `None` if only the machine limits that.
    swap_room: fn(&Group, Reader<'_>) -> Option<u64>,
}

const V1: Interface = Interface {
    limit_file: "memory.limit_in_bytes",
    usage_file: "memory.usage_in_bytes",
    reclaimable: &["total_inactive_file", "total_active_file"],
    anonymous: "total_rss",
    pinned: &["total_shmem"],
    swap_room: |group, read| {
        if group.number(read, "memory.swappiness") == Some(0) {
            return Some(0);
        }
        let limit = group.number(read, "memory.memsw.limit_in_bytes")?.saturating_sub(group.limit);
        Some(limit.saturating_sub(sum_fields(&group.stat(read), &["total_swap"])))
    },
};
const V2: Interface = Interface {
    limit_file: "memory.max",
    usage_file: "memory.current",
    reclaimable: &["inactive_file", "active_file", "slab_reclaimable"],
    anonymous: "anon",
    pinned: &["shmem", "sock", "kernel_stack", "slab_unreclaimable", "percpu", "vmalloc", "zswap"],
    swap_room: |group, read| {
        let limit = group.number(read, "memory.swap.max")?;
        Some(limit.saturating_sub(group.number(read, "memory.swap.current").unwrap_or(0)))
    },
};

/// A cgroup with a memory limit.
pub(crate) struct Group {
    dir: PathBuf,
    interface: &'static Interface,
    /// In bytes. Version 1 reports a huge number instead of no limit.
    pub(crate) limit: u64,
}

impl Group {
    /// Returns the part of the limit that is unused or reclaimable.
    pub(crate) fn free_bytes(&self, read: impl Fn(&Path) -> Option<String>) -> u64 {
        let usage = self.number(&read, self.interface.usage_file).unwrap_or(0);
        let reclaimable = sum_fields(&self.stat(&read), self.interface.reclaimable);
        self.limit.saturating_sub(usage.saturating_sub(reclaimable))
    }

    /// Returns the memory that the kernel cannot drop, without page tables. The kernel updates these counters
    /// lazily, so the anonymous memory of this process, `own_bytes`, serves as a lower bound.
    ///
    /// The usage minus the page cache would be too high at times: the two are not read at one instant, and
    /// version 1 does not tell how much of its slab is reclaimable.
    pub(crate) fn unreclaimable_bytes(&self, read: Reader<'_>, own_bytes: u64) -> u64 {
        let stat = self.stat(read);
        sum_fields(&stat, &[self.interface.anonymous]).max(own_bytes)
            + sum_fields(&stat, self.interface.pinned)
    }

    /// Returns the swap that the group may still use, or `None` if only the machine limits that.
    pub(crate) fn swap_room_bytes(&self, read: Reader<'_>) -> Option<u64> {
        (self.interface.swap_room)(self, read)
    }

    fn number(&self, read: Reader<'_>, file: &str) -> Option<u64> {
        read_number(read, &self.dir.join(file))
    }

    fn stat(&self, read: Reader<'_>) -> String {
        read(&self.dir.join("memory.stat")).unwrap_or_default()
    }
}

fn sum_fields(stat: &str, names: &[&str]) -> u64 {
    let fields = stat.lines().filter_map(|line| line.split_once(' '));
    fields.filter(|(name, _)| names.contains(name)).filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum()
}

fn read_number(read: impl Fn(&Path) -> Option<String>, path: &Path) -> Option<u64> {
    read(path)?.trim().parse().ok()
}

/// Returns the process' cgroup and its ancestors, as far as they have a memory limit.
pub(crate) fn groups(read: impl Fn(&Path) -> Option<String>) -> Vec<Group> {
    let mut groups = Vec::new();
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let Some((controllers, path)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(":/"))
        else {
            continue;
        };
        let interface = match controllers {
            "" => &V2,
            _ if controllers.split(',').any(|name| name == "memory") => &V1,
            _ => continue,
        };
        // A container often has its own group mounted as the root, so that only the last ancestor exists.
        let mount = Path::new("/sys/fs/cgroup").join(controllers);
        for dir in Path::new(path).ancestors().map(|path| mount.join(path)) {
            let limit = read_number(&read, &dir.join(interface.limit_file));
            groups.extend(limit.map(|limit| Group { dir, interface, limit }));
        }
    }
    groups
}

/// Returns the lowest memory limit of the process' cgroup and its ancestors, in bytes. Without a limit, the
/// result is `None` on cgroup v2 and a huge number on v1.
pub fn memory_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    groups(read).iter().map(|group| group.limit).min()
}
