//! Handles shutdown and log-reopen signals. The handler sets a flag and writes to a pipe; the event loop
//! then collects the signals, and the server decides how to act on them.

use std::ffi::CString;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU8, AtomicU64, Ordering};

use crate::clock::boot_time_us;
use signal_hook::low_level;

/// A signal the server acts on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// SIGINT: Ctrl-C.
    Interrupt,
    /// SIGTERM: graceful shutdown.
    Terminate,
    /// SIGHUP: reopen the log.
    Hangup,
    /// SIGUSR1: reopen the log.
    User1,
}

const HANDLED: [(Signal, libc::c_int); 4] = [
    (Signal::Interrupt, libc::SIGINT),
    (Signal::Terminate, libc::SIGTERM),
    (Signal::Hangup, libc::SIGHUP),
    (Signal::User1, libc::SIGUSR1),
];

static PENDING: [AtomicBool; HANDLED.len()] = [const { AtomicBool::new(false) }; HANDLED.len()];

/// When the last SIGINT or SIGTERM arrived, in [`boot_time_us`]. 0 if there was none.
static SHUTDOWN_AT_US: AtomicU64 = AtomicU64::new(0);

/// Returns how long ago the last SIGINT or SIGTERM arrived, or 0 if there was none. A busy event loop
/// collects a signal late.
pub fn shutdown_age_ms() -> u64 {
    match SHUTDOWN_AT_US.load(Ordering::Relaxed) {
        0 => 0,
        at_us => boot_time_us().saturating_sub(at_us) / 1000,
    }
}

/// The signal handler's own reaction to SIGINT and SIGTERM. In some modes, the handler exits without waiting
/// for the event loop, which may be busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum SignalMode {
    /// Leave the signal to the event loop.
    Normal = 0,
    /// The dataset is still loading, so there is nothing to save. Exit immediately with status 0.
    Loading = 1,
    /// A shutdown is in progress. Another SIGINT exits immediately with status 1.
    ShuttingDown = 2,
}

static MODE: AtomicU8 = AtomicU8::new(SignalMode::Normal as u8);

/// Sets how SIGINT and SIGTERM are handled from now on.
pub fn set_mode(mode: SignalMode) {
    MODE.store(mode as u8, Ordering::Relaxed);
}

/// The temporary file to delete if a second SIGINT interrupts a shutdown. Null if no file has been set.
static TEMP_FILE_TO_UNLINK: AtomicPtr<libc::c_char> = AtomicPtr::new(std::ptr::null_mut());

/// Sets the temporary file to delete if a second SIGINT interrupts a shutdown.
pub fn set_temp_file_to_unlink(path: &std::path::Path) {
    let Ok(path) = CString::new(path.as_os_str().as_bytes()) else { return };
    // The previous path is leaked, because the handler may be reading it.
    TEMP_FILE_TO_UNLINK.store(path.into_raw(), Ordering::Release);
}

/// The server's signal handlers and their pipe. The handlers stay installed for the life of the process.
#[derive(Debug)]
pub struct Signals {
    pipe: &'static WakePipe,
}

impl Signals {
    /// Installs handlers for SIGINT, SIGTERM, SIGHUP and SIGUSR1. Also ignores SIGPIPE, so that a closed
    /// connection appears as a write error. Call this once.
    ///
    /// # Errors
    /// Fails if the pipe cannot be created or a handler cannot be registered.
    pub fn install() -> io::Result<Signals> {
        let pipe = &*Box::leak(Box::new(WakePipe::new()?));
        ignore(libc::SIGPIPE);
        // The parent process may have set SIGCHLD to be ignored, which would discard the exit status of
        // children.
        // SAFETY: `SIG_DFL` is always valid and installs no handler.
        unsafe { libc::signal(libc::SIGCHLD, libc::SIG_DFL) };
        for (index, (_, number)) in HANDLED.into_iter().enumerate() {
            // SAFETY: the handler uses only atomics, clock_gettime(2), write(2), unlink(2) and _exit(2).
            unsafe { low_level::register(number, move || on_signal(index, number, pipe)) }?;
        }
        Ok(Signals { pipe })
    }

    /// Returns a descriptor that becomes readable when a signal arrives. [`Signals::take`] clears it.
    pub fn fd(&self) -> RawFd {
        self.pipe.fd()
    }

    /// Returns the signals received since the last call, without duplicates.
    pub fn take(&self) -> Vec<Signal> {
        self.pipe.drain();
        let received = |index: usize| PENDING[index].swap(false, Ordering::AcqRel);
        HANDLED
            .iter()
            .enumerate()
            .filter(|(index, _)| received(*index))
            .map(|(_, (signal, _))| *signal)
            .collect()
    }
}

/// Returns true if SIGINT or SIGTERM was received and has not been collected yet.
pub(crate) fn is_shutdown_pending() -> bool {
    let is_shutdown = |signal: Signal| matches!(signal, Signal::Interrupt | Signal::Terminate);
    HANDLED
        .iter()
        .zip(&PENDING)
        .any(|((signal, _), received)| is_shutdown(*signal) && received.load(Ordering::Acquire))
}

pub(crate) fn ignore(signal: libc::c_int) {
    // SAFETY: `SIG_IGN` is always valid and installs no handler.
    unsafe { libc::signal(signal, libc::SIG_IGN) };
}

/// Runs in signal context.
fn on_signal(index: usize, number: libc::c_int, pipe: &WakePipe) {
    let mode = MODE.load(Ordering::Relaxed);
    let is_shutdown = matches!(number, libc::SIGINT | libc::SIGTERM);
    if mode == SignalMode::Loading as u8 && is_shutdown {
        crate::logging::write_raw(b"Received shutdown signal during loading, exiting now.\n");
        low_level::exit(0);
    }
    if mode == SignalMode::ShuttingDown as u8 && number == libc::SIGINT {
        crate::logging::write_raw(b"You insist... exiting now.\n");
        let temp_file = TEMP_FILE_TO_UNLINK.load(Ordering::Acquire);
        if !temp_file.is_null() {
            // SAFETY: the pointer refers to a NUL-terminated string that is never freed, and unlink(2) is
            // async-signal-safe.
            unsafe { libc::unlink(temp_file) };
        }
        low_level::exit(1);
    }
    if is_shutdown {
        SHUTDOWN_AT_US.store(boot_time_us(), Ordering::Relaxed);
    }
    PENDING[index].store(true, Ordering::Release);
    pipe.wake();
}

/// A pipe through which a signal handler or another thread wakes the event loop.
#[derive(Debug)]
pub(super) struct WakePipe {
    reader: PipeReader,
    writer: PipeWriter,
}

impl WakePipe {
    pub(super) fn new() -> io::Result<WakePipe> {
        let (reader, writer) = crate::fork::report_pipe()?;
        rustix::io::ioctl_fionbio(&writer, true)?;
        Ok(WakePipe { reader, writer })
    }

    /// Returns the descriptor that is readable from [`WakePipe::wake`] until [`WakePipe::drain`].
    pub(super) fn fd(&self) -> RawFd {
        self.reader.as_raw_fd()
    }

    /// Async-signal-safe.
    pub(super) fn wake(&self) {
        let _already_readable_if_full = (&self.writer).write(&[1]);
    }

    pub(super) fn drain(&self) {
        let mut bytes = [0; 256];
        while (&self.reader).read(&mut bytes).is_ok_and(|count| count == bytes.len()) {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_signals_are_reported_once() {
        let signals = Signals::install().unwrap();
        assert_eq!(signals.take(), []);
        low_level::raise(libc::SIGUSR1).unwrap();
        low_level::raise(libc::SIGUSR1).unwrap();
        low_level::raise(libc::SIGHUP).unwrap();
        low_level::raise(libc::SIGPIPE).unwrap();
        let mut poll = libc::pollfd { fd: signals.fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: `poll` is one valid `pollfd`.
        assert_eq!(unsafe { libc::poll(&mut poll, 1, 1_000) }, 1);
        assert_eq!(signals.take(), [Signal::Hangup, Signal::User1]);
        assert_eq!(signals.take(), []);
        // SAFETY: `poll` is one valid `pollfd`.
        assert_eq!(unsafe { libc::poll(&mut poll, 1, 0) }, 0);
    }
}
