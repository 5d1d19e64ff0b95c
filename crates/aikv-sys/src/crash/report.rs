//! The text of a crash report. Formatting uses fixed buffers, because it can run in a signal handler or after
//! an allocation has failed.

use super::{activity, stack};
use crate::logging;
use crate::version::AIKV_VERSION;
use std::fmt::{self, Display};
use std::io::{Cursor, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};

/// Longer lines are cut. The signal stacks of background threads have only a few kilobytes.
const LINE_BYTES: usize = 1024;
const EXCERPT_BYTES: usize = 96;
const INFO_BYTES: usize = 32 << 10;
const REDACTED: &str = "(redacted)";

/// The Git commit of the binary.
pub(super) static COMMIT: OnceLock<&str> = OnceLock::new();
static HIDES_USER_DATA: AtomicBool = AtomicBool::new(false);
/// A crash cannot render INFO, because the server's state may be in the middle of a change. The copy is not
/// on the heap, which may be corrupt.
static INFO: Mutex<Cursor<[u8; INFO_BYTES]>> = Mutex::new(Cursor::new([0; INFO_BYTES]));

/// Replaces the INFO text that a report includes.
pub fn set_info(text: &str) {
    if let Ok(mut info) = INFO.lock() {
        info.set_position(0);
        let _cut_if_full = info.write_all(text.as_bytes());
    }
}

/// Applies `hide-user-data-from-log`.
pub fn hide_user_data(is_hidden: bool) {
    HIDES_USER_DATA.store(is_hidden, Ordering::Relaxed);
}

/// Returns the value of `hide-user-data-from-log`, for code that has no access to the options.
#[inline]
pub fn is_user_data_hidden() -> bool {
    HIDES_USER_DATA.load(Ordering::Relaxed)
}

/// Returns a key name or other user data for a message that can reach the server log: escaped, or replaced
/// under `hide-user-data-from-log`.
pub fn loggable(bytes: &[u8]) -> String {
    if is_user_data_hidden() { REDACTED.to_owned() } else { bytes.escape_ascii().to_string() }
}

/// A copy of the start of a name or value. An activity uses this for data that it cannot keep borrowed.
/// `Display` quotes and escapes the bytes.
#[derive(Debug)]
pub struct Excerpt {
    start: [u8; EXCERPT_BYTES],
    full_len: usize,
}

impl Excerpt {
    /// Copies the start of `bytes`.
    #[inline]
    pub fn new(bytes: &[u8]) -> Excerpt {
        let (mut start, len) = ([0; EXCERPT_BYTES], bytes.len().min(EXCERPT_BYTES));
        start[..len].copy_from_slice(&bytes[..len]);
        Excerpt { start, full_len: bytes.len() }
    }

    /// Like [`Excerpt::new`], but returns `None` if `hide-user-data-from-log` is set.
    pub fn unless_hidden(bytes: &[u8]) -> Option<Excerpt> {
        (!is_user_data_hidden()).then(|| Excerpt::new(bytes))
    }
}

impl Display for Excerpt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.start.get(..self.full_len) {
            Some(all) => write!(f, "\"{}\"", all.escape_ascii()),
            None => write!(f, "\"{}\"... ({} bytes)", self.start.escape_ascii(), self.full_len),
        }
    }
}

/// Writes the lines of a crash report to the server log.
pub struct Report {
    write_line: fn(fmt::Arguments<'_>),
}

impl Report {
    /// Writes bare lines. Async-signal-safe.
    pub(super) const RAW: Report = Report { write_line: write_raw_line };
    /// Writes lines in the configured log format, which allocates.
    pub(super) const FORMATTED: Report = Report { write_line: logging::log_without_lock };

    /// Adds a line, which must not contain keys, values or secrets.
    pub fn line(&self, text: impl Display) {
        (self.write_line)(format_args!("{text}"));
    }

    /// Adds a line with the start of a key or value, unless `hide-user-data-from-log` is set.
    pub fn user_data(&self, label: impl Display, bytes: &[u8]) {
        if is_user_data_hidden() {
            self.line(format_args!("{label}: {REDACTED}"));
        } else {
            self.line(format_args!("{label}: {}", Excerpt::new(bytes)));
        }
    }

    pub(super) fn begin(&self, event: impl Display) {
        self.line("=== AIKV BUG REPORT START ===");
        self.line(format_args!("aikv {AIKV_VERSION} ({}) {event}", COMMIT.get().unwrap_or(&"unknown")));
    }

    /// Adds the name, the stack trace and the activities of the calling thread.
    pub(super) fn describe_thread(&self) {
        let mut name = [0u8; 16];
        // SAFETY: the call writes at most `name.len()` bytes. It takes no lock for the calling thread.
        unsafe { libc::pthread_getname_np(libc::pthread_self(), name.as_mut_ptr().cast(), name.len()) };
        let name = std::ffi::CStr::from_bytes_until_nul(&name).unwrap_or_default();
        self.line(format_args!("Thread: {}", name.to_bytes().escape_ascii()));
        self.line("------ STACK TRACE ------");
        stack::for_each_frame(&mut |frame| self.line(frame));
        self.line("------ STACK TRACE DONE ------");
        activity::describe_all(self);
    }

    pub(super) fn finish(&self) {
        // `try_lock` is a single atomic operation. It fails if the crash happens during `set_info`.
        if let Some(info) = INFO.try_lock().ok().filter(|info| info.position() > 0) {
            self.line("------ INFO OUTPUT ------");
            let text = info.get_ref()[..info.position() as usize].utf8_chunks();
            for line in text.flat_map(|chunk| chunk.valid().lines()) {
                self.line(line);
            }
        }
        self.line("=== AIKV BUG REPORT END ===");
    }
}

fn write_raw_line(text: fmt::Arguments<'_>) {
    let mut line = [b'\n'; LINE_BYTES];
    let mut cursor = Cursor::new(&mut line[..LINE_BYTES - 1]);
    let _cut_if_full = cursor.write_fmt(text);
    let len = cursor.position() as usize;
    logging::write_without_lock(&line[..=len]);
}
