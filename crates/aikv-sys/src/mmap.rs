//! Read-only memory maps of append-only files. The memory belongs to the page cache: the kernel reads it on
//! demand and reclaims it under memory pressure.

use crate::file;
use crate::process::page_size;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::ptr::null_mut;
use std::sync::{Mutex, MutexGuard, PoisonError};

#[derive(Clone, Copy, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

/// A file must keep at least the size `end` while one of its ranges is mapped.
struct MappedRange {
    file_id: FileId,
    end: u64,
}

/// Returns all mappings of this process, by address.
fn mapped_ranges() -> MutexGuard<'static, BTreeMap<usize, MappedRange>> {
    static RANGES: Mutex<BTreeMap<usize, MappedRange>> = Mutex::new(BTreeMap::new());
    RANGES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps a new mapping and a truncation from overlapping in time. Dropping a mapping does not take this lock,
/// and so never waits for the disk.
static RESIZE_LOCK: Mutex<()> = Mutex::new(());

struct Mapping {
    start: *mut libc::c_void,
    length: usize,
    /// Number of bytes mapped before the requested range, because a mapping must start on a page boundary.
    padding: usize,
}

// SAFETY: the mapping is read-only, and only its owner unmaps it.
unsafe impl Send for Mapping {}

impl AsRef<[u8]> for Mapping {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `length` bytes at `start` stay mapped until `self` is dropped, and `padding` is less than
        // `length`. `AppendOnlyFile` neither overwrites nor truncates those bytes.
        unsafe {
            std::slice::from_raw_parts(self.start.cast::<u8>().add(self.padding), self.length - self.padding)
        }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        mapped_ranges().remove(&self.start.addr());
        // SAFETY: `start` and `length` describe this value's mapping, and no references into it remain.
        unsafe { libc::munmap(self.start, self.length) };
    }
}

/// A file that can be mapped, because no handle of this type can overwrite or truncate mapped bytes. Deleting
/// the file is safe. The file must be in a directory that this process has locked, and must not be written by
/// other means.
pub struct AppendOnlyFile {
    file: File,
    id: FileId,
}

impl AppendOnlyFile {
    /// Opens or creates the file.
    ///
    /// # Errors
    /// See [`file::open_append`].
    pub fn open(path: &Path) -> io::Result<AppendOnlyFile> {
        let file = file::open_append(path)?;
        let metadata = file.metadata()?;
        Ok(AppendOnlyFile { file, id: FileId { device: metadata.dev(), inode: metadata.ino() } })
    }

    /// See [`file::append_vectored`].
    pub fn append(&self, file_len: u64, slices: &mut [IoSlice<'_>]) -> (usize, io::Result<()>) {
        file::append_vectored(&self.file, file_len, slices)
    }

    /// Flushes the data and the size to disk.
    ///
    /// # Errors
    /// See [`file::fdatasync`].
    pub fn sync(&self) -> io::Result<()> {
        file::fdatasync(&self.file)
    }

    /// Sets the length, in bytes.
    ///
    /// # Errors
    /// Fails with `ResourceBusy` if bytes beyond `length` are mapped. See also [`file::truncate`].
    pub fn truncate(&self, length: u64) -> io::Result<()> {
        let _guard = RESIZE_LOCK.lock();
        if mapped_ranges().values().any(|range| range.file_id == self.id && range.end > length) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        file::truncate(&self.file, length)
    }

    /// Maps the bytes `from..to`. An I/O error on access terminates the process with SIGBUS.
    ///
    /// # Errors
    /// Fails if the range is empty or exceeds the file, or if `mmap` fails.
    pub fn map_range(&self, from: u64, to: u64) -> io::Result<Bytes> {
        let (file, _guard) = (&self.file, RESIZE_LOCK.lock());
        if file.metadata()?.len() < to || from >= to {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let padding = from % page_size();
        let length = (to - from + padding) as usize;
        let (protection, at) = (libc::PROT_READ, (from - padding) as libc::off_t);
        // SAFETY: without `MAP_FIXED`, the new mapping cannot replace existing memory.
        let start =
            unsafe { libc::mmap(null_mut(), length, protection, libc::MAP_SHARED, file.as_raw_fd(), at) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        mapped_ranges().insert(start.addr(), MappedRange { file_id: self.id, end: to });
        Ok(Bytes::from_owner(Mapping { start, length, padding: padding as usize }))
    }
}
