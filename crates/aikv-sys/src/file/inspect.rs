//! Tests for files that distinguish a failed read from an absent file. Their namesakes on [`Path`] return
//! false for both, so Clippy rejects those.

use super::{error_at, read_dir};
use crate::clock::UnixMs;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// Turns the error for an absent file into `None`.
///
/// # Errors
/// Returns any other error.
pub fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns `None` if nothing is at `path`. Follows symbolic links.
///
/// # Errors
/// Fails if the answer is unknown.
pub fn metadata(path: &Path) -> io::Result<Option<Metadata>> {
    if_present(fs::metadata(path)).map_err(error_at("stat", path))
}

/// Returns the earliest known time at which one of the files was created or modified.
pub fn oldest_time(paths: impl Iterator<Item = PathBuf>) -> Option<UnixMs> {
    let times = paths.flat_map(fs::metadata).flat_map(|found| [found.created(), found.modified()]).flatten();
    // Some file systems report 0 instead of an error.
    let unix_ms = times.filter_map(|time| time.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok());
    unix_ms.filter(|ms| *ms > 0).min().map(UnixMs::from_ms)
}

/// Returns true if anything is at `path`.
///
/// # Errors
/// Fails if the answer is unknown.
pub fn exists(path: &Path) -> io::Result<bool> {
    Ok(metadata(path)?.is_some())
}

/// Returns true if a regular file is at `path`.
///
/// # Errors
/// Fails if the answer is unknown.
pub fn is_file(path: &Path) -> io::Result<bool> {
    Ok(metadata(path)?.is_some_and(|found| found.is_file()))
}

/// Returns true if a directory is at `path`.
///
/// # Errors
/// Fails if the answer is unknown.
pub fn is_dir(path: &Path) -> io::Result<bool> {
    Ok(metadata(path)?.is_some_and(|found| found.is_dir()))
}

/// Reads a text file. Returns `None` if the file is absent. Invalid UTF-8 is replaced.
///
/// # Errors
/// Returns the OS error.
pub fn read_text(path: &Path) -> io::Result<Option<String>> {
    Ok(if_present(super::read(path))?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Returns the sorted paths in a directory. An absent directory has none.
///
/// # Errors
/// Fails unless the list is complete.
pub fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in if_present(read_dir(dir))?.into_iter().flatten() {
        paths.push(entry.map_err(error_at("list", dir))?.path());
    }
    paths.sort();
    Ok(paths)
}
