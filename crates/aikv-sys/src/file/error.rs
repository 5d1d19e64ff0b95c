//! Adds the operation and the path to file errors, as in `Permission denied (create data/dump.rdb)`. The
//! system's text comes first, because operators search for Redis' messages, which end with that text.
//!
//! The errors of all logs and snapshots pass through here, so this module also records a full disk or quota.

use crate::util::text::io_error_text;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

/// The device of the latest space error that has not been taken.
static FULL_DEVICE: AtomicU64 = AtomicU64::new(NO_DEVICE);
const NO_DEVICE: u64 = u64::MAX;

#[derive(Debug)]
struct FileError {
    action: String,
    cause: io::Error,
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", io_error_text(&self.cause), self.action)
    }
}

impl std::error::Error for FileError {}

/// Returns true for `ENOSPC` and `EDQUOT`.
pub fn is_space_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Records that a full disk or quota has failed a write to `path`. [`error_at`] and [`error_in`] do that
/// by themselves.
pub fn record_space_error(path: &Path) {
    if let Ok(dir) = fs::metadata(super::directory_of(path)) {
        FULL_DEVICE.store(dir.dev(), Ordering::Relaxed);
    }
}

/// Returns true if the latest space error since the previous call was on the file system of `dir`. Only such
/// an error reveals a quota, which the free space need not show.
pub fn take_space_error(dir: &Path) -> bool {
    let device = FULL_DEVICE.swap(NO_DEVICE, Ordering::Relaxed);
    device != NO_DEVICE && fs::metadata(dir).is_ok_and(|dir| dir.dev() == device)
}

fn with_action(cause: io::Error, path: &Path, action: String) -> io::Error {
    if is_space_error(&cause) {
        record_space_error(path);
    }
    io::Error::new(cause.kind(), FileError { action, cause })
}

/// Returns a function for `map_err` that names `operation` and `path`. The error keeps its kind.
pub fn error_at(operation: &str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |cause| with_action(cause, path, format!("{operation} {}", path.display()))
}

pub(super) fn error_between(operation: &str, from: &Path, to: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |cause| with_action(cause, to, format!("{operation} {} to {}", from.display(), to.display()))
}

/// Like [`error_at`], for an open file.
pub fn error_in(operation: &str, file: &File) -> impl FnOnce(io::Error) -> io::Error {
    move |cause| error_at(operation, &path_of(file))(cause)
}

/// Returns the error of the system without the operation and the path. Only that error has an `errno`.
pub fn cause_of(error: &io::Error) -> &io::Error {
    let wrapper = error.get_ref().and_then(|inner| inner.downcast_ref::<FileError>());
    wrapper.map_or(error, |wrapper| cause_of(&wrapper.cause))
}

/// Returns the current path of `file`, or a placeholder on a system without `/proc`.
pub(super) fn path_of(file: &File) -> PathBuf {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap_or_else(|_| "an open file".into())
}
