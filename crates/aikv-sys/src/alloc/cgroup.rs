//! Reads the files of the process' control group, which is how containers and systemd limit memory.

use super::limit::Source;
use std::path::{Path, PathBuf};

/// Returns the contents of a file, or `None` if it does not exist.
pub(super) type Reader<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// The names that differ between the two versions of the interface.
struct Interface {
    limits: &'static [Source],
    /// Version 2 uses the setting of the machine.
    swappiness_file: &'static str,
    /// The fields of `memory.stat` for the heaps and stacks of processes, and for all else that the kernel
    /// cannot drop.
    anonymous: &'static str,
    pinned: &'static [&'static str],
    /// For a file with a limit, the field of `memory.stat` that has the lowest such limit of all ancestors.
    inherited_limits: &'static [(&'static str, &'static str)],
    /// Returns the swap that a group may still use, or `None` if the group does not limit that.
    swap_room: fn(&Group, Reader<'_>) -> Option<usize>,
}

const V1: Interface = Interface {
    limits: &[Source::CgroupV1],
    swappiness_file: "memory.swappiness",
    anonymous: "total_rss",
    pinned: &["total_shmem"],
    inherited_limits: &[
        ("memory.limit_in_bytes", "hierarchical_memory_limit"),
        ("memory.memsw.limit_in_bytes", "hierarchical_memsw_limit"),
    ],
    swap_room: |group, read| {
        let memory = group.limit(read, Source::CgroupV1.name())?;
        // A group without limits has the same huge number in both files.
        let both = group.limit(read, "memory.memsw.limit_in_bytes").filter(|bytes| *bytes < 1 << 62)?;
        Some(both.saturating_sub(memory + sum_fields(&group.stat(read), &["total_swap"])))
    },
};
const V2: Interface = Interface {
    limits: &[Source::CgroupMax, Source::CgroupHigh],
    swappiness_file: "/proc/sys/vm/swappiness",
    anonymous: "anon",
    pinned: &["shmem", "sock", "kernel_stack", "slab_unreclaimable", "percpu", "vmalloc", "zswap"],
    inherited_limits: &[],
    swap_room: |group, read| {
        let limit = group.number(read, "memory.swap.max")?;
        Some(limit.saturating_sub(group.number(read, "memory.swap.current").unwrap_or(0)))
    },
};

/// The cgroup of this process, or one of its ancestors.
#[derive(Clone)]
pub(super) struct Group {
    dir: PathBuf,
    interface: &'static Interface,
    is_mount_point: bool,
}

impl Group {
    /// Returns the kinds of limits that the group can have. The name of each is that of its file.
    pub(super) fn sources(&self) -> &'static [Source] {
        self.interface.limits
    }

    /// Returns the memory in `stat` that the kernel cannot drop, without page tables. The kernel updates its
    /// counters lazily, so the anonymous memory of this process, `own_bytes`, serves as a lower bound.
    ///
    /// The usage minus the page cache would be too high at times: the two are not read at one instant, and
    /// version 1 does not tell how much of its slab is reclaimable.
    pub(super) fn unreclaimable_bytes(&self, stat: &str, own_bytes: usize) -> usize {
        sum_fields(stat, &[self.interface.anonymous]).max(own_bytes) + sum_fields(stat, self.interface.pinned)
    }

    /// Returns the limit in `file`. The topmost visible group also stands for its hidden ancestors, on one of
    /// which ECS puts the limit of a task.
    pub(super) fn limit(&self, read: Reader<'_>, file: &str) -> Option<usize> {
        // Only the machine's root group has `release_agent`, and its `memory.stat` is slow to read.
        let has_hidden_ancestors = || self.is_mount_point && read(&self.dir.join("release_agent")).is_none();
        let field = self.interface.inherited_limits.iter().find(|(name, _)| *name == file);
        let inherited = field
            .filter(|_| has_hidden_ancestors())
            .map(|(_, field)| sum_fields(&self.stat(read), &[*field]));
        self.number(read, file).into_iter().chain(inherited.filter(|bytes| *bytes > 0)).min()
    }

    fn number(&self, read: Reader<'_>, file: &str) -> Option<usize> {
        read(&self.dir.join(file))?.trim().parse().ok()
    }

    pub(super) fn stat(&self, read: Reader<'_>) -> String {
        read(&self.dir.join("memory.stat")).unwrap_or_default()
    }
}

pub(super) fn sum_fields(stat: &str, names: &[&str]) -> usize {
    let fields = stat.lines().filter_map(|line| line.split_once(' '));
    fields.filter(|(name, _)| names.contains(name)).filter_map(|(_, bytes)| bytes.parse::<usize>().ok()).sum()
}

/// Returns the process' cgroup, followed by its ancestors. A container often has its own group mounted as the
/// root, so that only the last one exists.
pub(super) fn groups(read: Reader<'_>) -> Vec<Group> {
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
        let mount = Path::new("/sys/fs/cgroup").join(controllers);
        groups.extend(Path::new(path).ancestors().map(|path| Group {
            dir: mount.join(path),
            interface,
            is_mount_point: path.as_os_str().is_empty(),
        }));
    }
    groups
}

/// Returns the swap that the process' cgroups still allow when one of them reaches its limit.
pub(super) fn swap_room_bytes(read: Reader<'_>) -> usize {
    let groups = groups(read);
    if groups.iter().find_map(|group| group.number(read, group.interface.swappiness_file)) == Some(0) {
        return 0;
    }
    groups.iter().filter_map(|group| (group.interface.swap_room)(group, read)).min().unwrap_or(usize::MAX)
}
