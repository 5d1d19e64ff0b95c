//! Process-level queries and settings for INFO and startup: memory, CPU time, resource limits, the process
//! title and daemonizing.

pub use crate::platform::{POLLER_NAME, boot_id, disable_thp, rss_bytes, set_oom_score_adj, wait_readable};

use crate::platform;
use std::ffi::CString;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::OnceLock;

/// The number of CPUs that an affinity mask has room for.
pub(crate) const MAX_CPUS: usize = 1024;

/// Returns the ID of this process.
pub fn pid() -> u32 {
    std::process::id()
}

/// Returns the page size in bytes.
pub(crate) fn page_size() -> u64 {
    // SAFETY: `sysconf` takes no pointers and has no side effects.
    u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096)
}

/// Returns the text of a file in `/proc` or `/sys`, which is empty if the system lacks that file.
pub(crate) fn kernel_text(path: &str) -> String {
    platform::read_kernel_file(path.as_ref()).unwrap_or_default()
}

/// If the calling thread may use only one core, leaves three quarters of that core to a busy event loop.
pub fn lower_priority_on_single_core() {
    const NICE_STEPS: i32 = 5;
    if std::thread::available_parallelism().is_ok_and(|cores| cores.get() == 1) {
        platform::lower_thread_priority(NICE_STEPS);
    }
}

/// Returns true under a seccomp filter. The Redis units of distributions have one that kills the process for
/// a change of priority or ownership, and nothing reveals what a filter allows.
pub(crate) fn has_syscall_filter() -> bool {
    let status = kernel_text("/proc/self/status");
    status.lines().find_map(|line| line.strip_prefix("Seccomp:")).is_some_and(|mode| mode.trim() != "0")
}

/// Returns the size of the private dirty pages in bytes, or 0 if it is unavailable. In a fork child, this is
/// the copy-on-write cost so far. Takes time proportional to the mapped memory.
pub fn private_dirty_bytes() -> u64 {
    kib_field(&kernel_text("/proc/self/smaps_rollup"), "Private_Dirty:")
}

/// Returns the host's physical memory in bytes, or 0 if it is unavailable.
pub fn total_system_memory() -> u64 {
    // SAFETY: `sysconf` takes no pointers and has no side effects.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    u64::try_from(pages).unwrap_or(0) * page_size()
}

/// Returns the value of a `Name:  123 kB` line in a `/proc` file, in bytes.
pub(crate) fn kib_field(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.and_then(|rest| rest.split_whitespace().next()).and_then(|field| field.parse().ok());
    kib.unwrap_or(0u64) * 1024
}

/// CPU time used so far, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuUsage {
    /// User time of all threads.
    pub user_us: u64,
    /// System time of all threads.
    pub sys_us: u64,
    /// User time of reaped children.
    pub children_user_us: u64,
    /// System time of reaped children.
    pub children_sys_us: u64,
    /// User time of the calling thread.
    pub thread_user_us: u64,
    /// System time of the calling thread.
    pub thread_sys_us: u64,
}

/// Returns the CPU time of the process, its children and, where the system reports it, the calling thread.
pub fn cpu_usage() -> CpuUsage {
    let (user_us, sys_us) = usage_of(libc::RUSAGE_SELF);
    let (children_user_us, children_sys_us) = usage_of(libc::RUSAGE_CHILDREN);
    let (thread_user_us, thread_sys_us) = platform::THREAD_USAGE.map(usage_of).unwrap_or_default();
    CpuUsage { user_us, sys_us, children_user_us, children_sys_us, thread_user_us, thread_sys_us }
}

/// Returns the CPU time of the calling thread, or 0 if the system does not report it.
pub fn thread_cpu_us() -> u64 {
    platform::THREAD_USAGE.map(usage_of).map_or(0, |(user_us, sys_us)| user_us + sys_us)
}

/// Returns the CPU time of a process in nanoseconds, including that of threads which have exited. Returns
/// `None` if there is no such process.
#[cfg(feature = "test-util")]
pub fn cpu_time_ns(pid: u32) -> Option<u64> {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: the calls write only to `clock` and `time`.
    let is_ok = unsafe {
        libc::clock_getcpuclockid(pid as i32, &mut clock) == 0 && libc::clock_gettime(clock, &mut time) == 0
    };
    is_ok.then(|| time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

fn usage_of(target: libc::c_int) -> (u64, u64) {
    // SAFETY: all-zero is a valid `rusage`.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the call writes only to `usage`.
    unsafe { libc::getrusage(target, &mut usage) };
    let us = |time: libc::timeval| time.tv_sec as u64 * 1_000_000 + time.tv_usec as u64;
    (us(usage.ru_utime), us(usage.ru_stime))
}

/// Raises the open file limit to the hard limit, or beyond it to `wanted` if that is permitted. Returns the
/// resulting limit.
pub fn raise_open_files(wanted: u64) -> u64 {
    let Some(limit) = open_files_limit() else {
        return 1024;
    };
    // Only root can raise the hard limit. macOS reports none, but refuses an infinite soft limit.
    for soft in [limit.rlim_max.max(wanted), limit.rlim_max, wanted] {
        let new = libc::rlimit { rlim_cur: soft, rlim_max: limit.rlim_max.max(soft) };
        // SAFETY: the call only reads `new`.
        if soft > limit.rlim_cur && unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &new) } == 0 {
            return soft;
        }
    }
    limit.rlim_cur
}

fn open_files_limit() -> Option<libc::rlimit> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the call writes only to `limit`.
    (unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) } == 0).then_some(limit)
}

/// The memory from which the kernel reads the command line for `ps`: the arguments, followed by the
/// environment.
#[derive(Clone, Copy)]
struct TitleArea {
    start: usize,
    length: usize,
}

static TITLE_AREA: OnceLock<Option<TitleArea>> = OnceLock::new();

/// Frees up space for [`set_title`] by copying the environment strings to the heap. Call this once at the
/// start of `main`, after reading the arguments and before starting other threads.
pub fn prepare_title() {
    TITLE_AREA.get_or_init(|| {
        let stat = kernel_text("/proc/self/stat");
        // Fields 48 to 51 of proc(5) are arg_start, arg_end, env_start and env_end. Field 2, the name in
        // parentheses, may contain spaces, so start counting after it.
        let fields: Vec<&str> = stat[stat.rfind(')')? + 1..].split_whitespace().collect();
        let address = |field: usize| fields.get(field - 3)?.parse::<usize>().ok();
        let (start, arg_end, env_start, env_end) = (address(48)?, address(49)?, address(50)?, address(51)?);
        if start == 0 || arg_end <= start || env_start != arg_end || env_end < env_start {
            return None;
        }
        move_environment(env_start, env_end)?;
        Some(TitleArea { start, length: env_end - start })
    });
}

unsafe extern "C" {
    static mut environ: *mut *mut libc::c_char;
}

/// Replaces each environment string in the given address range with a leaked heap copy.
fn move_environment(area_start: usize, area_end: usize) -> Option<()> {
    // SAFETY: the contract of `prepare_title` guarantees that no other thread is running. `environ` is a
    // null-terminated array of C strings, and replacing an element with a copy preserves that.
    unsafe {
        let mut entry = environ;
        while !entry.is_null() && !(*entry).is_null() {
            if (area_start..area_end).contains(&(*entry).addr()) {
                let copy = libc::strdup(*entry);
                if copy.is_null() {
                    return None;
                }
                *entry = copy;
            }
            entry = entry.add(1);
        }
    }
    Some(())
}

/// Sets the title shown by `ps` and `top`, truncated to the available space. Does nothing unless
/// [`prepare_title`] has succeeded. Must not run while another thread reads `std::env::args`.
pub fn set_title(title: &str) {
    if let Some(Some(area)) = TITLE_AREA.get() {
        let length = title.len().min(area.length - 1);
        let start = std::ptr::with_exposed_provenance_mut::<u8>(area.start);
        // SAFETY: the kernel placed this writable area on the initial stack for the arguments and the
        // environment. The environment has been copied out, no other thread is reading the arguments, and
        // nothing else points into the area. `length` is less than `area.length`.
        unsafe {
            start.write_bytes(0, area.length);
            start.copy_from_nonoverlapping(title.as_ptr(), length);
        }
    }
}

/// Daemonizes the process. The parent exits with status 0, and the child starts a new session with its
/// standard streams redirected to `/dev/null`. Must be called before any other thread is started.
///
/// # Errors
/// Fails if the fork fails or `/dev/null` cannot be opened.
pub fn daemonize() -> io::Result<()> {
    // SAFETY: the process is single-threaded, so the child can continue without restrictions.
    match unsafe { libc::fork() } {
        -1 => return Err(io::Error::last_os_error()),
        0 => {}
        // SAFETY: `_exit` takes no pointers. It skips the exit handlers, which now belong to the child.
        _ => unsafe { libc::_exit(0) },
    }
    // SAFETY: the call takes no pointers.
    unsafe { libc::setsid() };
    let null = fs::File::options().read(true).write(true).open("/dev/null")?;
    for stream in 0..=2 {
        // SAFETY: `null` is open. `dup2` replaces the standard stream, or opens it if it was closed.
        unsafe { libc::dup2(std::os::fd::AsRawFd::as_raw_fd(&null), stream) };
    }
    Ok(())
}

/// Writes the PID and a newline to `path`.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_pidfile(path: &Path) -> io::Result<()> {
    fs::write(path, format!("{}\n", pid()))
}

/// Removes the PID file. A missing file is not an error.
///
/// # Errors
/// Fails if the file exists and cannot be removed.
pub fn remove_pidfile(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Sets the CPU affinity of the calling thread and of the threads that it starts later. For example,
/// `0,2,4-8:2` selects CPUs 0, 2, 4, 6 and 8. An empty list changes nothing.
///
/// # Errors
/// Fails if the list is malformed or the kernel rejects the CPUs.
pub fn set_cpu_list(list: &str) -> io::Result<()> {
    let cpus = parse_cpu_list(list)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, format!("bad cpu list {list:?}")))?;
    if cpus.is_empty() { Ok(()) } else { platform::set_cpu_affinity(&cpus) }
}

/// Parses a comma-separated list of `n`, `a-b` and `a-b:step`. Returns `None` if the list is malformed.
pub(crate) fn parse_cpu_list(list: &str) -> Option<Vec<usize>> {
    let number = |text: &str| {
        let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse().ok().filter(|cpu: &usize| digits && *cpu < MAX_CPUS)
    };
    let mut cpus = Vec::new();
    for part in list.split(',').map(str::trim) {
        if part.is_empty() {
            continue;
        }
        let (range, step) = part.split_once(':').unwrap_or((part, "1"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last, step) = (number(first)?, number(last)?, number(step)?);
        if first > last || step == 0 {
            return None;
        }
        cpus.extend((first..=last).step_by(step));
    }
    Some(cpus)
}

/// Returns the current OOM killer adjustment.
pub fn oom_score_adj() -> Option<i32> {
    kernel_text("/proc/self/oom_score_adj").trim().parse().ok()
}

/// Returns the `os` field of INFO, such as `Linux 6.1.0-18-amd64 x86_64`.
pub fn uname() -> String {
    let names = rustix::system::uname();
    [names.sysname(), names.release(), names.machine()].map(|name| name.to_string_lossy()).join(" ")
}

/// Changes the group of a file. An empty name changes nothing. Call this only from the main thread, because
/// `getgrnam` is not reentrant.
///
/// # Errors
/// Fails if the group does not exist or `chown` fails.
pub fn set_file_group(path: &Path, name: &str) -> io::Result<()> {
    if name.is_empty() {
        return Ok(());
    }
    let c_name = CString::new(name)?;
    // SAFETY: `c_name` is NUL-terminated. The result is null or points to a static record, which the next
    // `getgrnam` call overwrites. Only the main thread calls `getgrnam`, so the record is read before that
    // can happen.
    let group = unsafe { libc::getgrnam(c_name.as_ptr()).as_ref() };
    let missing = || io::Error::other(format!("there is no group '{name}'"));
    std::os::unix::fs::chown(path, None, Some(group.ok_or_else(missing)?.gr_gid))
}

/// Returns the host name, or an empty string if there is none.
pub fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns `argv[0]`, for use in the process title.
pub fn argv0() -> String {
    std::env::args_os().next().map_or_else(|| "aikv".into(), |name| name.to_string_lossy().into_owned())
}

/// Returns the absolute path of the running binary, or an empty string if it is unknown.
pub fn executable() -> String {
    std::env::current_exe().map(|path| path.to_string_lossy().into_owned()).unwrap_or_default()
}

/// Shuts down both directions of a connection without closing its descriptor.
pub fn shutdown_socket(fd: i32) {
    // SAFETY: the call takes no pointers. It has no effect on a descriptor that is not a socket.
    unsafe { libc::shutdown(fd, libc::SHUT_RDWR) };
}

/// Changes the working directory (CONFIG SET dir).
///
/// # Errors
/// Fails if `path` is not an accessible directory.
pub fn chdir(path: &Path) -> io::Result<()> {
    std::env::set_current_dir(path)
}

/// Fills `bytes` from the kernel's random generator, for seeds, run IDs and secrets.
///
/// # Panics
/// Panics if `getrandom` fails, because continuing with predictable seeds would be worse.
pub fn os_random(bytes: &mut [u8]) {
    getrandom::getrandom(bytes).unwrap_or_else(|error| panic!("getrandom failed: {error}"));
}

/// Returns a `u64` from the kernel's random generator.
pub fn os_random_u64() -> u64 {
    let mut bytes = [0; 8];
    os_random(&mut bytes);
    u64::from_le_bytes(bytes)
}

/// Converts the -1 result of a failed system call to an error.
pub(super) fn check(result: libc::c_int) -> io::Result<()> {
    if result == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Ends the process with status 1 from any thread or from a fork child, without running exit handlers.
pub fn exit_after_fault() -> ! {
    // SAFETY: `_exit` takes no pointers.
    unsafe { libc::_exit(1) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_stats_are_plausible() {
        assert!(rss_bytes() > 64 << 10 && rss_bytes() < total_system_memory());
        let usage = cpu_usage();
        assert!(usage.user_us + usage.sys_us >= usage.thread_user_us);
        assert!(uname().starts_with("Linux ") && !hostname().is_empty());
        assert!(executable().contains("aikv"));
        assert_ne!(os_random_u64(), os_random_u64());
    }

    #[test]
    fn parses_proc_kib_fields() {
        assert_eq!(kib_field("Rss: 10 kB\nPrivate_Dirty:      12 kB\n", "Private_Dirty:"), 12 * 1024);
        assert_eq!(kib_field("", "Private_Dirty:"), 0);
    }

    #[test]
    fn parses_cpu_lists() {
        assert_eq!(parse_cpu_list("0,2,4-8:2"), Some(vec![0, 2, 4, 6, 8]));
        assert_eq!(parse_cpu_list("1-3"), Some(vec![1, 2, 3]));
        assert_eq!(parse_cpu_list(""), Some(vec![]));
        for bad in ["a", "1-", "-1", "3-1", "1-3:0", "1:2:3", "99999", "+1"] {
            assert_eq!(parse_cpu_list(bad), None, "{bad}");
        }
        assert!(set_cpu_list("x").is_err());
    }

    #[test]
    fn open_files_limit_rises_to_the_hard_limit() {
        assert_eq!(raise_open_files(1), open_files_limit().unwrap().rlim_max);
    }

    #[test]
    fn pidfile_is_written_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("aikv.pid");
        write_pidfile(&path).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), format!("{}\n", pid()));
        remove_pidfile(&path).unwrap();
        remove_pidfile(&path).unwrap();
    }

    #[test]
    fn set_title_without_prepare_is_harmless() {
        set_title("aikv 127.0.0.1:6379");
    }
}
