//! The file operations with which a member's WAL is written and replayed. The simulator implements them in
//! memory, so that it can tear and lose the writes of the real WAL code.

use super::durability::exit_after_failed_fsync;
use super::{SyncTarget, fsync_times};
use aikv_sys::file;
use aikv_sys::journal::{self, Journal, JournalTail, LogFit, RingFile};
use aikv_sys::mmap::AppendOnlyFile;
use bytes::Bytes;
use std::fs;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The methods behave like their namesakes in `aikv_sys::file` and `std::fs`.
pub trait FileSystem: Clone {
    type File;
    type Ring: RingFile;
    const RING_BYTES: u64 = journal::RING_BYTES;

    fn exists(&self, path: &Path) -> io::Result<bool>;
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// Maps a whole file. Returns `None` if the file is smaller than `min_bytes` or cannot be mapped.
    fn map(&self, path: &Path, min_bytes: u64) -> Option<Bytes>;
    fn map_range(&self, file: &Self::File, from: u64, to: u64) -> Option<Bytes>;
    fn verify_rdb(&self, path: &Path) -> io::Result<()>;
    /// Creates a member's directory, or deletes the member's files in an existing one.
    fn create_empty_dir(&self, dir: &Path) -> io::Result<()>;
    fn fsync_dir(&self, dir: &Path) -> io::Result<()>;
    fn write_atomically(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    fn open_append(&self, path: &Path) -> io::Result<Self::File>;
    fn append(&self, file: &Self::File, size: u64, slices: &mut [IoSlice<'_>]) -> (usize, io::Result<()>);
    fn truncate(&self, file: &Self::File, size: u64) -> io::Result<()>;
    fn sync_or_exit(&self, targets: &[SyncTarget<Self::File>]) -> io::Result<()>;
    fn read_at(&self, file: &Self::File, offset: u64, out: &mut [u8]) -> io::Result<()>;
    /// See [`journal::create_ring`].
    fn create_journal(&self, path: &Path) -> io::Result<Option<Journal<Self::Ring>>>;
    /// See [`JournalTail::fit`].
    fn compare(&self, segment: &Path, tail: &JournalTail) -> io::Result<LogFit>;
    /// See [`JournalTail::write_to`]. The segment must not be mapped.
    fn complete(&self, segment: &Path, tail: &JournalTail) -> io::Result<()>;
}

/// The file system of the operating system.
#[derive(Clone)]
pub struct OsFiles;

impl FileSystem for OsFiles {
    type File = AppendOnlyFile;
    type Ring = OsRing;

    fn exists(&self, path: &Path) -> io::Result<bool> {
        file::exists(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        file::list(dir)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        file::read(path)
    }

    fn map(&self, path: &Path, min_bytes: u64) -> Option<Bytes> {
        let length = Some(path.metadata().ok()?.len()).filter(|length| *length >= min_bytes)?;
        AppendOnlyFile::open(path).ok()?.map_range(0, length).ok()
    }

    fn map_range(&self, file: &AppendOnlyFile, from: u64, to: u64) -> Option<Bytes> {
        file.map_range(from, to).ok()
    }

    fn verify_rdb(&self, path: &Path) -> io::Result<()> {
        super::read_rdb_file(path, |_| Ok(()))
    }

    fn create_empty_dir(&self, dir: &Path) -> io::Result<()> {
        super::node_dir::remove_member_dir(dir)?;
        fs::create_dir_all(dir).map_err(file::error_at("mkdir", dir))
    }

    fn fsync_dir(&self, dir: &Path) -> io::Result<()> {
        file::fsync_dir(dir)
    }

    fn write_atomically(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        fsync_times::measure(2, || file::write_atomically(path, bytes))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        file::remove(path)
    }

    fn open_append(&self, path: &Path) -> io::Result<AppendOnlyFile> {
        AppendOnlyFile::open(path)
    }

    fn append(
        &self,
        file: &AppendOnlyFile,
        size: u64,
        slices: &mut [IoSlice<'_>],
    ) -> (usize, io::Result<()>) {
        file.append(size, slices)
    }

    fn truncate(&self, file: &AppendOnlyFile, size: u64) -> io::Result<()> {
        file.truncate(size)
    }

    fn sync_or_exit(&self, targets: &[SyncTarget<AppendOnlyFile>]) -> io::Result<()> {
        super::sync_or_exit(targets)
    }

    fn read_at(&self, file: &AppendOnlyFile, offset: u64, out: &mut [u8]) -> io::Result<()> {
        file.read_at(offset, out)
    }

    fn create_journal(&self, path: &Path) -> io::Result<Option<Journal<OsRing>>> {
        let member_dir = file::directory_of(path).to_owned();
        Ok(journal::create_ring(path)?
            .map(|file| Journal::new(OsRing { file, member_dir }, journal::RING_BYTES)))
    }

    fn compare(&self, segment: &Path, tail: &JournalTail) -> io::Result<LogFit> {
        let file = file::open(segment)?;
        tail.fit(file.metadata()?.len(), &|offset, out| file.read_exact_at(out, offset))
    }

    fn complete(&self, segment: &Path, tail: &JournalTail) -> io::Result<()> {
        tail.write_to(segment)
    }
}

/// A ring whose fsync is measured like that of a segment, and whose failure is as final.
pub struct OsRing {
    file: fs::File,
    member_dir: PathBuf,
}

impl RingFile for OsRing {
    fn store(&self, offset: u64, blocks: &[u8]) -> io::Result<()> {
        file::write_at(&self.file, offset, blocks)?;
        fsync_times::measure(1, || file::fdatasync(&self.file))
            .or_else(|error| exit_after_failed_fsync(file::directory_of(&self.member_dir), &error))
    }
}
