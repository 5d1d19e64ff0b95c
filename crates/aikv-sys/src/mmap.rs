//! Read-only memory maps of append-only files. The memory belongs to the page cache: the kernel reads it on
//! demand and reclaims it under memory pressure.

use crate::file;
use bytes::Bytes;
use memmap2::{MmapOptions, MmapRaw};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// A mapping extends beyond the end of the file to reach this size, and then also serves the next ranges. The
/// kernel limits the number of mappings per process.
const MIN_MAPPING_BYTES: usize = 8 << 20;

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
    /// Not a slice, because it can extend beyond the end of the file.
    memory: MmapRaw,
    /// The file offset of the first byte.
    offset: u64,
}

impl Mapping {
    /// Maps at least the bytes `from..to`.
    fn new(file: &File, from: u64, to: u64) -> io::Result<Mapping> {
        let length = ((to - from) as usize).max(MIN_MAPPING_BYTES);
        Ok(Mapping {
            memory: MmapOptions::new().offset(from).len(length).map_raw_read_only(file)?,
            offset: from,
        })
    }

    fn covers(&self, from: u64, to: u64) -> bool {
        self.offset <= from && to <= self.offset + self.memory.len() as u64
    }
}

/// A part of a mapping that lies within the file.
struct MappedBytes {
    mapping: Arc<Mapping>,
    range: Range<usize>,
}

impl AsRef<[u8]> for MappedBytes {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `range` is within the mapping, which lives as long as `self`, and within the file.
        // `AppendOnlyFile` neither overwrites nor truncates those bytes.
        unsafe {
            std::slice::from_raw_parts(self.mapping.memory.as_ptr().add(self.range.start), self.range.len())
        }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        mapped_ranges().remove(&self.memory.as_ptr().addr());
    }
}

/// A file that can be mapped, because no handle of this type can overwrite or truncate mapped bytes. Deleting
/// the file is safe. The file must be in a directory that this process has locked, and must not be written by
/// other means.
pub struct AppendOnlyFile {
    file: File,
    id: FileId,
    last_mapping: Mutex<Weak<Mapping>>,
}

impl AppendOnlyFile {
    /// Opens or creates the file.
    ///
    /// # Errors
    /// See [`file::open_append`].
    pub fn open(path: &Path) -> io::Result<AppendOnlyFile> {
        let file = file::open_append(path)?;
        let metadata = file.metadata()?;
        let id = FileId { device: metadata.dev(), inode: metadata.ino() };
        Ok(AppendOnlyFile { file, id, last_mapping: Mutex::default() })
    }

    /// See [`file::append_vectored`].
    pub fn append(&self, file_len: u64, slices: &mut [IoSlice<'_>]) -> (usize, io::Result<()>) {
        file::append_vectored(&self.file, file_len, slices)
    }

    /// Reads exactly the bytes of `out` from `offset`.
    ///
    /// # Errors
    /// Returns the OS error.
    pub fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset).map_err(file::error_in("read", &self.file))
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
        let mut last_mapping = self.last_mapping.lock().unwrap_or_else(PoisonError::into_inner);
        let mapping = match last_mapping.upgrade() {
            Some(mapping) if mapping.covers(from, to) => mapping,
            _ => Arc::new(Mapping::new(file, from, to)?),
        };
        *last_mapping = Arc::downgrade(&mapping);
        mapped_ranges()
            .entry(mapping.memory.as_ptr().addr())
            .and_modify(|range| range.end = range.end.max(to))
            .or_insert(MappedRange { file_id: self.id, end: to });
        let range = (from - mapping.offset) as usize..(to - mapping.offset) as usize;
        Ok(Bytes::from_owner(MappedBytes { mapping, range }))
    }
}
