//! Child processes for RDB saves and AOF rewrites. A fork child sees a copy-on-write snapshot of memory, in
//! which all other threads have stopped forever. Safe code cannot reach what those threads were changing, but
//! hangs if it waits for them. A child must therefore take no lock that another thread might have held. This
//! rules out `println!` and channels; the server log is safe.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use crate::platform;
use crate::process::{self, check, kernel_text};

/// The most that Linux grants an unprivileged process by default (`fs.pipe-max-size`).
const TRANSFER_PIPE_BYTES: usize = 1 << 20;

/// A child's process id.
pub type Pid = i32;

/// The exit status of a fork child.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChildExit {
    /// The child exited with this status (0 to 255).
    Exited(i32),
    /// The child was terminated by this signal.
    Killed(i32),
}

static IN_CHILD: AtomicBool = AtomicBool::new(false);
/// In a fork child, the process that has created it.
static PARENT: AtomicU32 = AtomicU32::new(0);

/// Exit status of a child that panicked.
pub(crate) const PANIC_STATUS: i32 = 101;

/// Returns true in a child created by [`fork`], where taking locks is forbidden.
pub fn in_child() -> bool {
    IN_CHILD.load(Ordering::Relaxed)
}

/// Forks a process that runs `child` and exits with the returned status, without running exit handlers. The
/// child ignores SIGINT and SIGHUP, because the terminal sends them to the whole process group and the server
/// decides when to stop the child. SIGTERM and SIGUSR1 terminate the child immediately. The child also
/// ends with the server: on Linux when the forking thread exits, and elsewhere soon after the process does.
///
/// # Errors
/// Fails if the kernel cannot create the process, for example for lack of memory.
pub fn fork(child: impl FnOnce() -> i32) -> io::Result<Pid> {
    let parent = process::pid();
    // SAFETY: jemalloc and glibc make their locks usable in the child through `pthread_atfork`. Another lock
    // that was held stays held, so the data that it guards is unreachable. The child never returns, so no
    // borrow by another thread ends. The io_uring queues, the only writable shared memory, are not inherited.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => {
            become_child(parent);
            let status = std::panic::catch_unwind(std::panic::AssertUnwindSafe(child));
            // SAFETY: `_exit` takes no pointers and terminates only the child.
            unsafe { libc::_exit(status.unwrap_or(PANIC_STATUS)) }
        }
        pid => Ok(pid),
    }
}

fn become_child(parent: u32) {
    IN_CHILD.store(true, Ordering::Relaxed);
    PARENT.store(parent, Ordering::Relaxed);
    let actions = [
        (libc::SIGINT, libc::SIG_IGN),
        (libc::SIGHUP, libc::SIG_IGN),
        (libc::SIGTERM, libc::SIG_DFL),
        (libc::SIGUSR1, libc::SIG_DFL),
        (libc::SIGALRM, libc::SIG_IGN),
    ];
    for (signal, action) in actions {
        // SAFETY: `SIG_IGN` and `SIG_DFL` are always valid. These actions replace the server's handlers,
        // which would wake the parent through the shared pipe.
        unsafe { libc::signal(signal, action) };
    }
    platform::end_with_parent();
    exit_if_orphaned();
}

/// Ends this fork child if its parent has ended.
pub(crate) fn exit_if_orphaned() {
    if std::os::unix::process::parent_id() != PARENT.load(Ordering::Relaxed) {
        // SAFETY: `_exit` takes no pointers and terminates only the child.
        unsafe { libc::_exit(1) }
    }
}

/// Creates a pipe from a child to its parent. The read end is non-blocking.
///
/// # Errors
/// Fails if the OS cannot create the pipe, for example at the limit of open files.
pub fn report_pipe() -> io::Result<(io::PipeReader, io::PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    rustix::io::ioctl_fionbio(&reader, true)?;
    Ok((reader, writer))
}

/// Like [`report_pipe`], with room for 1 MiB instead of 64 KiB. The event loop may get no more than the
/// pipe's content per iteration, so the capacity limits the transfer rate of a busy server.
///
/// # Errors
/// Fails like [`report_pipe`]. If the kernel refuses the capacity, the pipe keeps its default.
pub fn transfer_pipe() -> io::Result<(io::PipeReader, io::PipeWriter)> {
    let (reader, writer) = report_pipe()?;
    platform::enlarge_pipe(&reader, TRANSFER_PIPE_BYTES);
    Ok((reader, writer))
}

/// Closes all inherited files and sockets in a child, except the standard streams and `keep`. Otherwise, a
/// connection that the parent closes would stay open for the client until the child exits.
///
/// The descriptors still have owners, so their numbers must not be reused. Each is replaced by a descriptor
/// on which all I/O fails. If no descriptor is free for that, the files stay open.
///
/// # Panics
/// Panics outside a fork child.
pub fn close_inherited(keep: &[RawFd]) {
    assert!(in_child(), "close_inherited may only be called in a fork child");
    let Ok(inert) = File::options().read(true).custom_flags(platform::INERT_FLAGS).open("/") else { return };
    for fd in (3..descriptor_table_size()).filter(|fd| !keep.contains(fd)) {
        // SAFETY: the calls take no pointers, and the set of open descriptors does not change.
        unsafe {
            if libc::fcntl(fd, libc::F_GETFD) != -1 {
                libc::dup2(inert.as_raw_fd(), fd);
            }
        }
    }
}

/// Returns a number that is above every open descriptor.
fn descriptor_table_size() -> RawFd {
    let status = kernel_text("/proc/self/status");
    let size = status.lines().find_map(|line| line.strip_prefix("FDSize:")?.trim().parse().ok());
    // The limit may be infinite, but no system allows more than this by default.
    size.unwrap_or_else(|| process::raise_open_files(0).min(1 << 20) as RawFd)
}

/// Reaps the child without blocking. Returns `None` if it is still running.
///
/// # Errors
/// Returns `ECHILD` if there is no such child, for example because it was already reaped.
pub fn try_wait(pid: Pid) -> io::Result<Option<ChildExit>> {
    wait_with(pid, libc::WNOHANG)
}

/// Blocks until the child exits. Use this only at shutdown and in tests.
///
/// # Errors
/// Fails if `pid` is not a child of this process or has already been reaped.
pub fn wait(pid: Pid) -> io::Result<ChildExit> {
    loop {
        match wait_with(pid, 0) {
            Ok(Some(end)) => return Ok(end),
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
    }
}

fn wait_with(pid: Pid, options: libc::c_int) -> io::Result<Option<ChildExit>> {
    assert!(pid > 0, "pid {pid} would address a process group");
    let mut status = 0;
    // SAFETY: the call writes only to `status`.
    let found = unsafe { libc::waitpid(pid, &mut status, options) };
    check(found)?;
    Ok(match found {
        0 => None,
        _ if libc::WIFSIGNALED(status) => Some(ChildExit::Killed(libc::WTERMSIG(status))),
        _ => Some(ChildExit::Exited(libc::WEXITSTATUS(status))),
    })
}

/// Returns true if process `pid` is running. Zombies do not count, because the init process of a container
/// may never reap them. Only `/proc` reveals a zombie, but the init process of macOS reaps them at once.
pub fn is_running(pid: u32) -> bool {
    let Some(id) = Pid::try_from(pid).ok().and_then(rustix::process::Pid::from_raw) else { return false };
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit(')').next().unwrap_or_default().trim_start();
    !state.starts_with(['Z', 'X']) && rustix::process::test_kill_process(id) != Err(rustix::io::Errno::SRCH)
}

/// Sends a signal (`libc::SIGKILL`, ...) to one process.
///
/// # Errors
/// Fails if the process does not exist or may not be signaled.
pub fn kill(pid: Pid, signal: i32) -> io::Result<()> {
    assert!(pid > 0, "pid {pid} would address a process group");
    // SAFETY: the call takes no pointers.
    check(unsafe { libc::kill(pid, signal) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};

    #[test]
    fn child_sees_parent_memory_and_returns_status() {
        let (mut reader, mut writer) = std::io::pipe().unwrap();
        let data: Vec<u8> = (0..100).collect();
        let pid = fork(|| {
            let copied = data.clone();
            i32::from(!in_child() || writer.write_all(&copied).is_err()) + 3
        })
        .unwrap();
        drop(writer);
        let mut got = Vec::new();
        reader.read_to_end(&mut got).unwrap();
        assert_eq!(got, data);
        assert_eq!(wait(pid).unwrap(), ChildExit::Exited(3));
        assert!(try_wait(pid).is_err() && !in_child());
    }

    #[test]
    fn close_inherited_keeps_only_listed_descriptors() {
        let (mut reader, mut writer) = report_pipe().unwrap();
        assert_eq!(reader.read(&mut [0; 8]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        let (_keep, mut other) = io::pipe().unwrap();
        let pid = fork(|| {
            close_inherited(&[writer.as_raw_fd()]);
            // None of these files may get the descriptor of `other`.
            let _new: Vec<_> = (0..other.as_raw_fd()).map(|_| File::create("/dev/null")).collect();
            i32::from(writer.write_all(b"report").is_err()) + 2 * i32::from(other.write_all(b"x").is_ok())
        });
        assert_eq!(wait(pid.unwrap()).unwrap(), ChildExit::Exited(0));
        let mut report = [0; 8];
        assert_eq!(reader.read(&mut report).unwrap(), 6);
    }

    #[test]
    fn child_ends_with_its_parent() {
        let (mut reader, mut writer) = io::pipe().unwrap();
        let parent = fork(|| {
            let child = fork(|| {
                writer.write_all(b"started").unwrap();
                std::thread::sleep(std::time::Duration::from_secs(60));
                i32::from(writer.write_all(b"survived").is_err())
            });
            i32::from(child.and_then(wait).is_err())
        });
        drop(writer);
        reader.read_exact(&mut [0; 7]).unwrap();
        kill(*parent.as_ref().unwrap(), libc::SIGKILL).unwrap();
        wait(parent.unwrap()).unwrap();
        assert_eq!(io::read_to_string(reader).unwrap(), "");
    }

    #[test]
    fn child_can_be_killed() {
        let pid = fork(|| {
            loop {
                // SAFETY: `pause` takes no arguments and only waits for a signal.
                unsafe { libc::pause() };
            }
        })
        .unwrap();
        assert_eq!(try_wait(pid).unwrap(), None);
        kill(pid, libc::SIGKILL).unwrap();
        assert_eq!(wait(pid).unwrap(), ChildExit::Killed(libc::SIGKILL));
        assert_eq!([process::pid(), pid as u32, 0, u32::MAX].map(is_running), [true, false, false, false]);
    }
}
