//! The Linux implementation.

mod aio;
mod stack;
mod uring;

pub(crate) use aio::read_in_parallel;
pub(crate) use stack::{locate_code, thread_stack};
pub use uring::UringBatch;

use super::NameClaim;
use crate::process::{self, check};
use rustix::fs::{Advice, AtFlags, OFlags, StatxFlags};
use rustix::thread::CpuSet;
use std::fs::{self, File};
use std::io;
use std::io::Read;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::path::Path;
use std::time::Duration;

/// A clock that is never stepped, and that includes time spent suspended.
pub(crate) const BOOT_CLOCK: libc::clockid_t = libc::CLOCK_BOOTTIME;
/// The argument with which `getrusage` reports on the calling thread.
pub(crate) const THREAD_USAGE: Option<libc::c_int> = Some(libc::RUSAGE_THREAD);
/// True if jemalloc can return free pages from a thread of its own.
pub(crate) const HAS_PURGE_THREAD: bool = true;
/// True if a full receive buffer makes a socket readable even below `SO_RCVLOWAT`.
pub(crate) const HAS_LOW_WATERMARK: bool = true;
/// With these flags, opening a directory gives a descriptor that can be neither read nor written.
pub(crate) const INERT_FLAGS: libc::c_int = libc::O_PATH;

/// Reads a file in `/proc` or `/sys`. Each caller has a fallback for a system without that file.
pub(crate) fn read_kernel_file(path: &Path) -> Option<String> {
    // These files report no size, so `fs::read_to_string` would ask for it and then read in small steps.
    let mut text = String::with_capacity(4096);
    fs::File::open(path).ok()?.take(u64::MAX).read_to_string(&mut text).ok()?;
    Some(text)
}

/// Returns true if `path` is on tmpfs, whose files count toward the memory of a container.
pub fn is_on_tmpfs(path: &Path) -> bool {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    rustix::fs::statfs(path).is_ok_and(|stats| stats.f_type == TMPFS_MAGIC)
}

/// Returns true if `path` is on a file system where a journal gains: one that overwrites blocks in place, and
/// needs more writes for an append.
pub fn suits_journal(path: &Path) -> bool {
    const EXT4_MAGIC: rustix::fs::FsWord = 0xef53;
    const XFS_MAGIC: rustix::fs::FsWord = 0x5846_5342;
    const OVERLAYFS_MAGIC: rustix::fs::FsWord = 0x794c_7630;
    rustix::fs::statfs(path).is_ok_and(|stats| match stats.f_type {
        EXT4_MAGIC | XFS_MAGIC => true,
        // The other fields are those of the file system below, and btrfs reports no inodes.
        OVERLAYFS_MAGIC => stats.f_files > 0,
        _ => false,
    })
}

/// Returns the device and the inode of the file at `path`, or `None` after any error.
///
/// Unlike `stat`, this does not ask for the file's times. Since Linux 6.13, a time that was read makes the
/// next write store a finer one. The fsync of any file in the same block of inodes may then write that block.
pub fn identity_at(path: &Path) -> Option<(u64, u64)> {
    let found = rustix::fs::statx(rustix::fs::CWD, path, AtFlags::empty(), StatxFlags::INO).ok()?;
    Some((rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
}

/// Sleeps until `fd` is readable, for at most `timeout`. Unlike a poll of mio, this does not round up to a
/// millisecond. A signal or an error ends the sleep early.
pub fn wait_readable(fd: RawFd, timeout: Duration) {
    let mut source = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
    let timeout = libc::timespec { tv_sec: timeout.as_secs() as _, tv_nsec: timeout.subsec_nanos().into() };
    // SAFETY: both pointers are valid during the call, and a null mask leaves the signals as they are.
    unsafe { libc::ppoll(&raw mut source, 1, &raw const timeout, std::ptr::null()) };
}

/// Returns a text that changes with each boot of the machine.
pub fn boot_id() -> Option<String> {
    read_kernel_file("/proc/sys/kernel/random/boot_id".as_ref())
}

/// Returns the resident set size in bytes, or 0 if it is unavailable. Mapped files, such as the Raft WAL, do
/// not count, because the kernel can drop their pages.
pub fn rss_bytes() -> u64 {
    let statm = process::kernel_text("/proc/self/statm");
    let pages = |at| statm.split(' ').nth(at).and_then(|field| field.parse::<u64>().ok()).unwrap_or(0);
    let (resident, file_backed) = (pages(1), pages(2));
    resident.saturating_sub(file_backed) * process::page_size()
}

/// Sets the OOM killer adjustment, from -1000 (never kill) to 1000.
///
/// # Errors
/// Fails if the system lacks the setting. Lowering the score can require privileges.
pub fn set_oom_score_adj(score: i32) -> io::Result<()> {
    fs::write("/proc/self/oom_score_adj", score.to_string())
}

/// Disables transparent huge pages for this process. With huge pages, a one-byte write after a fork would
/// copy 2 MiB.
///
/// # Errors
/// Returns the error of `prctl`.
pub fn disable_thp() -> io::Result<()> {
    Ok(rustix::thread::disable_transparent_huge_pages(true)?)
}

/// Restricts the calling thread to `cpus`, which must be below [`process::MAX_CPUS`].
pub(crate) fn set_cpu_affinity(cpus: &[usize]) -> io::Result<()> {
    let mut set = CpuSet::new();
    for cpu in cpus {
        set.set(*cpu);
    }
    Ok(rustix::thread::sched_setaffinity(None, &set)?)
}

/// Adds `steps` to the nice value of the calling thread. Only on Linux does each thread have such a value.
pub(crate) fn lower_thread_priority(steps: i32) {
    if !process::has_syscall_filter() {
        let _best_effort = rustix::process::nice(steps);
    }
}

/// Has the kernel kill this fork child when the thread that forked it exits.
pub(crate) fn end_with_parent() {
    let _best_effort = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
}

pub(crate) fn enlarge_pipe(pipe: &io::PipeReader, bytes: usize) {
    let _best_effort = rustix::pipe::fcntl_setpipe_size(pipe, bytes);
}

/// Takes the lock for the name with this `hash` in `dir`, and creates no file.
///
/// A directory can be opened only for reading, which permits only shared locks. This function therefore takes
/// a shared lock on one byte of the directory, at an offset that comes from the hash. To make the lock
/// exclusive, it then checks that there is no other lock on that byte. The lock extends over as many further
/// bytes as its owner's tag, so the same check reveals the tag of a competitor.
pub(crate) fn lock_name(dir: &File, hash: u64, tag: u16) -> io::Result<NameClaim> {
    let fcntl = |command, l_type: libc::c_int, l_len| {
        let (l_type, l_whence) = (l_type as libc::c_short, libc::SEEK_SET as libc::c_short);
        let mut lock = libc::flock { l_type, l_whence, l_start: (hash >> 2) as libc::off_t, l_len, l_pid: 0 };
        // SAFETY: the descriptor is open, and `lock` outlives the call.
        check(unsafe { libc::fcntl(dir.as_raw_fd(), command, &raw mut lock) })?;
        io::Result::Ok(lock)
    };
    fcntl(libc::F_OFD_SETLK, libc::F_RDLCK, 1 + libc::off_t::from(tag))?;
    let other = fcntl(libc::F_OFD_GETLK, libc::F_WRLCK, 1)?;
    let is_free = libc::c_int::from(other.l_type) == libc::F_UNLCK;
    Ok(if is_free { NameClaim::Held(None) } else { NameClaim::Busy((other.l_len - 1) as u16) })
}

/// Starts writeback of a byte range without flushing metadata, so that the final fsync of a large file has
/// little left to do. This is only a hint, which a sandbox such as gVisor may refuse. An I/O error must be
/// returned, because the kernel would not report it again to the fsync.
pub(crate) fn sync_range(file: &File, offset: u64, length: u64) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    let (offset, length) = (offset as libc::off64_t, length as libc::off64_t);
    // SAFETY: the descriptor is open, and the call takes no pointers.
    let result = check(unsafe { libc::sync_file_range(file.as_raw_fd(), offset, length, flags) });
    result.or_else(|error| match error.raw_os_error() {
        Some(libc::ENOSYS | libc::EOPNOTSUPP | libc::EINVAL | libc::EPERM) => Ok(()),
        _ => Err(error),
    })
}

/// Advises the kernel to drop the file's pages from the page cache. A snapshot file is read at most once, so
/// caching it would waste memory.
pub(crate) fn drop_cache(file: &File) {
    let _best_effort = rustix::fs::fadvise(file, 0, None, Advice::DontNeed);
}

/// Enables direct I/O. Returns false if the system or the file system does not support it.
pub fn bypass_page_cache(file: &File) -> bool {
    rustix::fs::fcntl_setfl(file, OFlags::DIRECT).is_ok()
}

/// Returns true if the peer has closed or reset the connection. Reads nothing.
pub fn has_peer_closed(socket: BorrowedFd<'_>) -> bool {
    crate::blocking_socket::BlockingSocket::new(socket.as_raw_fd()).wait(libc::POLLRDHUP, 0).unwrap_or(true)
}

/// Sets for how long sent data may stay unacknowledged before TCP closes the connection. `None` restores the
/// default.
///
/// # Errors
/// Returns the error of `setsockopt`.
pub fn set_delivery_timeout(socket: BorrowedFd<'_>, timeout: Option<Duration>) -> io::Result<()> {
    socket2::SockRef::from(&socket).set_tcp_user_timeout(timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_pipe_holds_a_mebibyte() {
        let (reader, _writer) = crate::fork::transfer_pipe().unwrap();
        assert_eq!(rustix::pipe::fcntl_getpipe_size(&reader), Ok(1 << 20));
    }

    #[test]
    fn identity_is_that_of_the_metadata() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let expected = dir.path().metadata().unwrap();
        assert_eq!(identity_at(dir.path()), Some((expected.dev(), expected.ino())));
        assert_eq!(identity_at(&dir.path().join("missing")), None);
    }

    #[test]
    fn thread_loses_priority_only_if_it_has_a_single_core() {
        let nice = || rustix::process::getpriority_process(None).unwrap();
        let (before, has_several) = (nice(), std::thread::available_parallelism().unwrap().get() > 1);
        let thread = std::thread::spawn(move || {
            if has_several {
                process::lower_priority_on_single_core();
                assert_eq!(nice(), before);
            }
            set_cpu_affinity(&[rustix::thread::sched_getcpu()]).unwrap();
            process::lower_priority_on_single_core();
            nice()
        });
        assert_eq!(thread.join().unwrap() > before, before < 19 && !process::has_syscall_filter());
        assert_eq!(nice(), before);
    }

    #[test]
    fn kernel_files_are_found() {
        assert!(process::private_dirty_bytes() > 0 && process::oom_score_adj().is_some());
        assert!(boot_id().is_some_and(|id| id.len() > 30));
    }
}
