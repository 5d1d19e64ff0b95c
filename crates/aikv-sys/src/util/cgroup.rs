//! Reads the memory limits of the process' control group, which is how containers and systemd limit memory.
//! Each function takes `read`, which returns the contents of a file.

use std::path::{Path, PathBuf};

/// The names that differ between the two versions of the interface.
struct Interface {
    limit_file: &'static str,
    usage_file: &'static str,
    /// The fields of `memory.stat` that the kernel reclaims before it ends a process.
    reclaimable: &'static [&'static str],
}

const V1: Interface = Interface {
    limit_file: "memory.limit_in_bytes",
    usage_file: "memory.usage_in_bytes",
    reclaimable: &["total_inactive_file", "total_active_file"],
};
const V2: Interface = Interface {
    limit_file: "memory.max",
    usage_file: "memory.current",
    reclaimable: &["inactive_file", "active_file", "slab_reclaimable"],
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
        let usage = read_number(&read, &self.dir.join(self.interface.usage_file)).unwrap_or(0);
        let stat = read(&self.dir.join("memory.stat")).unwrap_or_default();
        let fields = stat.lines().filter_map(|line| line.split_once(' '));
        let reclaimable = fields.filter(|(name, _)| self.interface.reclaimable.contains(name));
        let reclaimable: u64 = reclaimable.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum();
        self.limit.saturating_sub(usage.saturating_sub(reclaimable))
    }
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
