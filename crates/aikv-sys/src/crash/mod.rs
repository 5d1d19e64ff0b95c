//! Crash reports for fatal signals (SIGSEGV, SIGBUS, SIGFPE, SIGILL, SIGABRT), and the software watchdog
//! (SIGALRM). The handlers run in signal context, so they never lock or allocate, and they log directly with
//! write(2). Resolve the addresses in a stack trace with `addr2line -e aikv ADDRESS`.

mod activity;
pub mod panic;
mod report;
mod stack;

pub use activity::{with_activity, with_key};
pub use report::{Excerpt, Report, hide_user_data, is_user_data_hidden, loggable, set_info};
pub(crate) use stack::Frame;

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::process::check;

const FATAL_SIGNALS: [c_int; 5] = [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGABRT];

/// Size of the alternate signal stack, which lets the handler run after a stack overflow.
const STACK_BYTES: usize = 128 * 1024;

/// Set by the first crash. A second crash during the report terminates the process without another report.
static REPORTING: AtomicBool = AtomicBool::new(false);

/// A report that hangs, for example on a log pipe that nobody reads, must not keep the process alive.
const REPORT_TIMEOUT_S: u32 = 30;

static IS_INSTALLED: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The size in bytes of the last allocation that failed on this thread.
    static FAILED_ALLOCATION: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Returns the allocator's result, and records a failure for the report of the abort that normally follows.
#[inline(always)]
pub(crate) fn note_allocation(block: *mut c_void, bytes: usize) -> *mut u8 {
    if block.is_null() {
        FAILED_ALLOCATION.set(Some(bytes));
    }
    block.cast()
}

/// Returns true if fatal signals are reported.
pub fn is_handler_installed() -> bool {
    IS_INSTALLED.load(Ordering::Relaxed)
}

/// Installs handlers that log a crash report before a fatal signal terminates the process, and a handler that
/// logs a stack trace on SIGALRM. Also sets up an alternate signal stack for the calling thread.
///
/// # Errors
/// Fails if the kernel rejects the signal stack or a handler.
pub fn install_crash_handler() -> io::Result<()> {
    if IS_INSTALLED.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    let stack = Box::leak(vec![0u8; STACK_BYTES].into_boxed_slice());
    let stack = libc::stack_t { ss_sp: stack.as_mut_ptr().cast(), ss_flags: 0, ss_size: stack.len() };
    // SAFETY: the stack is leaked, so it stays valid for the life of the process.
    check(unsafe { libc::sigaltstack(&stack, std::ptr::null_mut()) })?;
    // The first backtrace loads the unwinder, which allocates. The signal handler must not allocate, so take
    // the first backtrace now.
    stack::for_each_frame(&mut drop);
    for signal in FATAL_SIGNALS {
        set_handler(signal, on_fatal)?;
    }
    set_handler(libc::SIGALRM, on_alarm)
}

/// Restores the default action for fatal signals (`crash-log-enabled no`).
pub fn remove_crash_handler() {
    IS_INSTALLED.store(false, Ordering::Relaxed);
    for signal in FATAL_SIGNALS {
        // SAFETY: the default action is always valid.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

/// Arms the watchdog, which logs a stack trace unless this function is called again within `period_ms`. Zero
/// disarms it. The server cron calls this on every run.
pub fn set_watchdog(period_ms: u64) {
    // Without a handler, SIGALRM would terminate the process.
    if period_ms > 0 && set_handler(libc::SIGALRM, on_alarm).is_err() {
        return;
    }
    let value = libc::timeval { tv_sec: (period_ms / 1_000) as _, tv_usec: (period_ms % 1_000 * 1_000) as _ };
    let once = libc::timeval { tv_sec: 0, tv_usec: 0 };
    let timer = libc::itimerval { it_interval: once, it_value: value };
    // SAFETY: the call only reads `timer`, and the old-value pointer may be null.
    unsafe { libc::setitimer(libc::ITIMER_REAL, &timer, std::ptr::null_mut()) };
}

/// Raises SIGSEGV by writing to read-only memory (`DEBUG SEGFAULT`).
pub fn segfault() {
    // SAFETY: the write targets a new read-only mapping, so it faults as intended and modifies no memory.
    unsafe {
        let (protection, flags) = (libc::PROT_READ, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        let page = libc::mmap(std::ptr::null_mut(), 4096, protection, flags, -1, 0);
        page.cast::<u8>().write_volatile(b'x');
    }
}

/// Aborts without a crash report, because the panic hook has already written one.
pub(super) fn abort_without_report() -> ! {
    // SAFETY: the default action is always valid.
    unsafe { libc::signal(libc::SIGABRT, libc::SIG_DFL) };
    std::process::abort()
}

type Handler = extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);

fn set_handler(signal: c_int, handler: Handler) -> io::Result<()> {
    // SAFETY: all-zero is a valid `sigaction`, and its fields are set below. The handlers use only operations
    // that are allowed in signal context.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handler as *const () as libc::sighandler_t;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_RESTART;
        libc::sigemptyset(&mut action.sa_mask);
        check(libc::sigaction(signal, &action, std::ptr::null_mut()))
    }
}

extern "C" fn on_fatal(signal: c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    if !REPORTING.swap(true, Ordering::Relaxed) {
        // SAFETY: with `SA_SIGINFO`, the kernel passes a valid `siginfo_t`.
        report_fatal(signal, unsafe { &*info });
    }
    // SAFETY: both calls are async-signal-safe. With the default action restored, the signal terminates the
    // process when the handler returns.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}

/// Makes SIGALRM terminate the process after [`REPORT_TIMEOUT_S`]. This replaces the watchdog's timer.
fn limit_report_time() {
    // SAFETY: both calls are async-signal-safe, and the default action is always valid.
    unsafe {
        libc::alarm(REPORT_TIMEOUT_S);
        libc::signal(libc::SIGALRM, libc::SIG_DFL);
    }
}

fn report_fatal(signal: c_int, info: &libc::siginfo_t) {
    limit_report_time();
    let report = Report::RAW;
    report.line("");
    report.begin(format_args!("crashed by signal: {signal}, si_code: {}", info.si_code));
    // SAFETY: `si_code <= 0` means that a process sent the signal, so `si_pid` is set.
    let sender = (info.si_code <= 0).then(|| unsafe { info.si_pid() } as u32);
    let is_own_abort = signal == libc::SIGABRT && sender == Some(std::process::id());
    if is_own_abort && let Some(bytes) = FAILED_ALLOCATION.get() {
        report.line(format_args!("Out Of Memory allocating {bytes} bytes!"));
    } else if let Some(sender) = sender {
        report.line(format_args!("Sent by process {sender}"));
    } else {
        // SAFETY: the kernel sets `si_addr` for fatal signals that are caused by a CPU fault.
        report.line(format_args!("Address: {:p}", unsafe { info.si_addr() }));
    }
    report.describe_thread();
    report.finish();
}

extern "C" fn on_alarm(_signal: c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    // Preserve `errno`. The interrupted code continues after this handler, and may be about to read it.
    let errno = errno::errno();
    // SAFETY: with `SA_SIGINFO`, the kernel passes a valid `siginfo_t`. `si_pid` is 0 if no process sent the
    // signal.
    let from_timer = unsafe { (*info).si_pid() } == 0;
    Report::RAW.line(if from_timer { "\n--- WATCHDOG TIMER EXPIRED ---" } else { "\nReceived SIGALRM" });
    Report::RAW.describe_thread();
    errno::set_errno(errno);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fork::{ChildExit, fork, wait};
    use crate::logging::report_fd;
    use std::io::Read;
    use std::os::fd::AsRawFd;

    /// Runs `action` in a fork child and returns its crash report and exit status.
    fn run_in_child(action: impl FnOnce()) -> (String, ChildExit) {
        let (mut reader, writer) = std::io::pipe().unwrap();
        let child = fork(|| {
            // SAFETY: both descriptors are open.
            unsafe { libc::dup2(writer.as_raw_fd(), report_fd()) };
            install_crash_handler().unwrap();
            action();
            0
        });
        drop(writer);
        let mut report = String::new();
        reader.read_to_string(&mut report).unwrap();
        (report, wait(child.unwrap()).unwrap())
    }

    #[test]
    fn segfault_writes_crash_report() {
        // SAFETY: this write is deliberately invalid. It runs in a fork child that is expected to crash.
        let (report, end) =
            run_in_child(|| unsafe { std::ptr::without_provenance_mut::<u8>(64).write_volatile(1) });
        assert_eq!(end, ChildExit::Killed(libc::SIGSEGV));
        for part in ["BUG REPORT START", "crashed by signal: 11, si_code: 1", "Address: 0x40"] {
            assert!(report.contains(part), "{part} missing in {report}");
        }
        assert!(report.ends_with("=== AIKV BUG REPORT END ===\n"), "{report}");
        assert_eq!(report.matches("STACK TRACE -").count(), 1);
    }

    #[test]
    fn sigalrm_handler_preserves_errno() {
        let (_, end) = run_in_child(|| {
            // SAFETY: the calls take no pointers. Closing the descriptor makes the handler's writes fail.
            unsafe {
                libc::close(report_fd());
                errno::set_errno(errno::Errno(libc::EAGAIN));
                libc::raise(libc::SIGALRM);
                libc::_exit(errno::errno().0);
            }
        });
        assert_eq!(end, ChildExit::Exited(libc::EAGAIN));
    }

    #[test]
    fn sigalrm_logs_stack_trace_without_exiting() {
        let (report, end) = run_in_child(|| {
            signal_hook::low_level::raise(libc::SIGALRM).unwrap();
            set_watchdog(20);
            std::thread::sleep(std::time::Duration::from_millis(200));
        });
        assert_eq!(end, ChildExit::Exited(0));
        assert!(report.contains("Received SIGALRM") && report.contains("WATCHDOG TIMER EXPIRED"), "{report}");
    }
}
