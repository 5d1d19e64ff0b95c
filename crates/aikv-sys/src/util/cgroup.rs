//! Reads the memory limit of the process' control group, which is how containers and systemd limit memory.

use std::path::Path;

/// Returns the lowest memory limit of the process' cgroup and its ancestors, in bytes. `read` returns the
/// contents of a file. Without a limit, the result is `None` on cgroup v2 and a huge number on v1.
pub fn memory_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let limit_of = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let file = match controllers {
            "" => "memory.max",
            _ if controllers.split(',').any(|name| name == "memory") => "memory.limit_in_bytes",
            _ => return None,
        };
        // A container often has its own group mounted as the root, so that only the last ancestor exists.
        let mount = Path::new("/sys/fs/cgroup").join(controllers);
        let files = Path::new(group).ancestors().map(|group| mount.join(group).join(file));
        files.filter_map(|path| read(&path)?.trim().parse::<u64>().ok()).min()
    };
    read(Path::new("/proc/self/cgroup"))?.lines().filter_map(limit_of).min()
}
