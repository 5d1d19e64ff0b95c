//! Crash-safe file operations: atomic replacement, fsync of files and directories, and locking. Tests can
//! inject disk faults into them through [`DiskFault`]. Each error names the operation and the path.

mod capability;
pub mod direct;
mod error;
mod inspect;
mod lock;
#[cfg(feature = "test-util")]
mod sync_probe;
mod user_text;

pub use crate::platform::{identity_at, is_on_tmpfs};
pub use capability::{
    Capability, DiskSpace, PRIVATE_MODE, copy_durably, disk_space, hard_link, is_at_path, link_or_copy,
    make_private, make_umask_private, privileged_free_bytes, set_mode, socket_mode,
};
pub use error::{cause_of, error_at, error_in, is_space_error, record_space_error, take_space_error};
pub use inspect::{exists, if_present, is_dir, is_file, list, metadata, oldest_time, read_text};
pub use lock::{LockAttempt, LockProbe, NameLock, lock_until_exit, try_lock};
#[cfg(feature = "test-util")]
pub use sync_probe::SyncProbe;
pub use user_text::{decode_user_text, marked_encoding, read_user_text};

use crate::log;
use crate::platform::{drop_cache, sync_range};
use error::error_between;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, IoSlice, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI32, AtomicI64, AtomicU8, AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

/// The mode of an ordinary new file, before the umask.
const DEFAULT_MODE: u32 = 0o666;
/// No supported system has a higher process ID (`PID_MAX_LIMIT` of Linux). A date such as 20270104 is higher.
const MAX_PID: u32 = 1 << 22;

/// Replaces the file at `path` so that a crash leaves either the complete old or the complete new contents.
/// The steps are: write a temporary file, fsync it, rename it, and fsync the directory. An error before the
/// rename leaves the old file untouched. The owner and mode are preserved where possible, and the new file
/// never grants wider access than the old one. If `path` is a symbolic link, its target is replaced.
///
/// # Errors
/// Returns the error of the first step that fails.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_atomically(path, |file| append(file, 0, bytes).1)
}

/// Like [`write_atomically`], but `write` produces the contents and has access to the new file.
///
/// # Errors
/// Returns the error of `write`, or of the first file operation that fails.
pub fn replace_atomically(path: &Path, write: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    replace_with_mode(path, None, write)
}

/// Like [`replace_atomically`], for a file with secrets, which only its owner should be able to read.
///
/// # Errors
/// Returns the error of `write`, or of the first file operation that fails.
pub fn replace_privately(path: &Path, write: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    replace_with_mode(path, Some(PRIVATE_MODE), write)
}

/// Gives `file` the owner and group of `old`, which can fail unless this process runs as root. Returns the
/// mode for `file`. A different group must not get the old group's permissions.
fn inherit_owner(file: &File, old: &fs::Metadata) -> u32 {
    let differs = file.metadata().is_ok_and(|new| new.uid() != old.uid() || new.gid() != old.gid());
    // Root has a filter in a container, and that one allows the call.
    if differs && (rustix::process::geteuid().is_root() || !crate::process::has_syscall_filter()) {
        let _checked_below = fchown(file, Some(old.uid()), Some(old.gid()));
    }
    let has_group = file.metadata().is_ok_and(|new| new.gid() == old.gid());
    if has_group { old.mode() } else { old.mode() & !0o070 }
}

/// Without a `mode`, the file keeps its old one.
fn replace_with_mode(
    path: &Path,
    mode: Option<u32>,
    write: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<()> {
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let (temporary, old) = (temp_path(&path), fs::metadata(&path).ok());
    // Start private, so that a refused `chmod` exposes nothing.
    let first_mode = if old.is_some() || mode.is_some() { PRIVATE_MODE } else { DEFAULT_MODE };
    let written = create_with_mode(&temporary, first_mode).and_then(|file| {
        let old_mode = old.map(|old| inherit_owner(&file, &old));
        if let Some(mode) = mode.or(old_mode) {
            set_mode(&file, mode);
        }
        write(&file)?;
        fsync(&file)?;
        rename_durably(&temporary, &path)
    });
    if written.is_err() {
        // Report the original error, not a cleanup failure.
        let _ = remove(&temporary);
    }
    written
}

/// Returns a file's creation time as Unix time in ns, which distinguishes the file from its copies. Returns 0
/// if the file system does not record creation times.
///
/// # Errors
/// Fails if the file's metadata cannot be read.
pub fn creation_time_ns(file: &File) -> io::Result<u128> {
    let created = file.metadata().map_err(error_in("stat", file))?.created().ok();
    Ok(created.and_then(|at| at.duration_since(UNIX_EPOCH).ok()).map_or(0, |since| since.as_nanos()))
}

/// Returns a temporary path that is unique to this process. It is in the same directory as `path`, so that a
/// rename is atomic.
pub fn temp_path(path: &Path) -> PathBuf {
    temp_path_for_pid(path, std::process::id())
}

/// Returns the temporary path that process `pid` uses for `path`.
pub fn temp_path_for_pid(path: &Path, pid: u32) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}.{pid}.tmp"))
}

/// Returns the file name of `path`. For a [`temp_path`], returns the name of the file that it was to replace.
pub fn final_name(path: &Path) -> &str {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let parts = name.strip_prefix('.').and_then(|rest| rest.strip_suffix(".tmp")?.rsplit_once('.'));
    match parts {
        Some((replaced, pid)) if pid.parse().is_ok_and(|pid: u32| pid <= MAX_PID) => replaced,
        _ => name,
    }
}

/// Deletes the temporary files in `directory` that were left behind by killed processes. `path_for_pid`
/// returns the file that a given process writes. Files of other running processes are kept. Files with this
/// process's PID are deleted. This function runs at startup, so such files must come from an earlier run with
/// the same PID, which is usual in a container.
pub fn remove_stale_temp_files(directory: &Path, path_for_pid: impl Fn(u32) -> PathBuf) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let text = name.to_string_lossy();
        let mut numbers = text.split(|c: char| !c.is_ascii_digit()).filter_map(|digits| digits.parse().ok());
        let Some(pid) = numbers.find(|pid| *pid <= MAX_PID && path_for_pid(*pid).file_name() == Some(&name))
        else {
            continue;
        };
        if pid != std::process::id() && crate::fork::is_running(pid) {
            continue;
        }
        log::info!("Removing temporary file {text} left by process {pid}");
        if let Err(error) = fs::remove_file(entry.path()) {
            log::warn!("Failed to remove {text}: {error}");
        }
    }
}

/// Renames a file that has already been fsynced, and fsyncs the target directory.
///
/// # Errors
/// Fails if either step fails. After a failed fsync, the file already has its new name.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    rename(from, to)?;
    fsync_dir(directory_of(to))
}

/// Creates or truncates a file for writing.
///
/// # Errors
/// Returns the OS error or an injected [`DiskFault`].
pub fn create(path: &Path) -> io::Result<File> {
    create_with_mode(path, DEFAULT_MODE)
}

fn create_with_mode(path: &Path, mode: u32) -> io::Result<File> {
    open_for_writing(path, File::options().write(true).truncate(true).mode(mode))
}

fn open_for_writing(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    DiskFault::run(FileOperation::Create, || options.create(true).open(path))
        .map_err(error_at("open for writing", path))
}

/// Opens a file or directory for reading.
///
/// # Errors
/// Returns the OS error.
pub fn open(path: &Path) -> io::Result<File> {
    File::open(path).map_err(error_at("open", path))
}

/// Reads a whole file.
///
/// # Errors
/// Returns the OS error.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    fs::read(path).map_err(error_at("read", path))
}

/// Lists a directory.
///
/// # Errors
/// Returns the OS error.
pub fn read_dir(path: &Path) -> io::Result<fs::ReadDir> {
    fs::read_dir(path).map_err(error_at("list", path))
}

/// Deletes a directory with its contents, without fsyncing its parent.
///
/// # Errors
/// Returns the OS error.
pub fn remove_dir_all(path: &Path) -> io::Result<()> {
    fs::remove_dir_all(path).map_err(error_at("remove", path))
}

/// Opens a file for appending and reading, creating it if necessary.
///
/// # Errors
/// Returns the OS error or an injected [`DiskFault`].
pub fn open_append(path: &Path) -> io::Result<File> {
    open_for_writing(path, File::options().append(true).read(true))
}

/// Appends `bytes` to a file whose current length is `file_len`. Returns the number of bytes written, and the
/// error if the write was incomplete.
pub fn append(file: &File, file_len: u64, bytes: &[u8]) -> (usize, io::Result<()>) {
    append_vectored(file, file_len, &mut [IoSlice::new(bytes)])
}

/// Vectored version of [`append`].
pub fn append_vectored(
    mut file: &File,
    file_len: u64,
    slices: &mut [IoSlice<'_>],
) -> (usize, io::Result<()>) {
    /// `IOV_MAX`.
    const SLICES_MAX: usize = 1024;
    let (mut written, mut rest) = (0, slices);
    while !rest.is_empty() {
        let batch = &rest[..rest.len().min(SLICES_MAX)];
        let batch_len = batch.iter().map(|slice| slice.len()).sum();
        let result = DiskFault::allowed_write_len(file_len + written as u64, batch_len).and_then(|allowed| {
            if allowed == batch_len {
                file.write_vectored(batch)
            } else {
                file.write(&batch[0][..allowed.min(batch[0].len())])
            }
        });
        match result {
            Ok(0) if batch_len > 0 => {
                return (written, Err(error_in("write", file)(io::ErrorKind::WriteZero.into())));
            }
            Ok(n) => {
                written += n;
                IoSlice::advance_slices(&mut rest, n);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return (written, Err(error_in("write", file)(error))),
        }
    }
    (written, Ok(()))
}

/// Creates a file and unlinks it immediately. The returned handle can read and write at any offset.
///
/// # Errors
/// Fails if the file cannot be created or unlinked.
pub fn create_unlinked(path: &Path) -> io::Result<File> {
    let file = open_for_writing(path, File::options().truncate(true).read(true).write(true))?;
    remove(path).map(|()| file)
}

/// Writes all of `bytes` at `offset`.
///
/// # Errors
/// Returns the OS error or an injected [`DiskFault`]. Some bytes may have been written.
pub fn write_at(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let mut written = 0;
    while written < bytes.len() {
        let at = offset + written as u64;
        let allowed =
            DiskFault::allowed_write_len(at, bytes.len() - written).map_err(error_in("write", file))?;
        file.write_all_at(&bytes[written..][..allowed], at).map_err(error_in("write", file))?;
        written += allowed;
    }
    Ok(())
}

/// Sets the length of a file, in bytes.
///
/// # Errors
/// Returns the OS error or an injected [`DiskFault`].
pub fn truncate(file: &File, length: u64) -> io::Result<()> {
    DiskFault::run(FileOperation::Truncate, || file.set_len(length)).map_err(error_in("truncate", file))
}

/// Renames a file without fsyncing the directory. The caller must fsync the directory later.
///
/// # Errors
/// Returns the OS error or an injected [`DiskFault`].
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    DiskFault::run(FileOperation::Rename, || fs::rename(from, to)).map_err(error_between("rename", from, to))
}

/// Unlinks a file without fsyncing the directory.
///
/// # Errors
/// Returns the OS error or an injected [`DiskFault`].
pub fn remove(path: &Path) -> io::Result<()> {
    DiskFault::run(FileOperation::Remove, || fs::remove_file(path)).map_err(error_at("remove", path))
}

/// Deletes a file if it exists, and logs a warning on failure.
pub fn remove_if_exists(path: &Path) {
    match remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            log::warn!("Failed to remove {}: {}", path.display(), cause_of(&error));
        }
        _ => {}
    }
}

/// Flushes a file's data and metadata to disk. On macOS, where fsync(2) leaves the data in the disk's cache,
/// the standard library uses `F_FULLFSYNC` here and in [`fdatasync`].
///
/// # Errors
/// Returns the OS error or an injected [`DiskFault`].
pub fn fsync(file: &File) -> io::Result<()> {
    DiskFault::run(FileOperation::Sync, || file.sync_all()).map_err(error_in("fsync", file))
}

/// Flushes a file's data, and the metadata needed to read it back, to disk.
///
/// # Errors
/// Returns the OS error or an injected [`DiskFault`].
pub fn fdatasync(file: &File) -> io::Result<()> {
    let sync = || file.sync_data();
    #[cfg(feature = "test-util")]
    let sync = || sync_probe::observe(file, sync);
    DiskFault::run(FileOperation::Sync, sync).map_err(error_in("fsync", file))
}

/// Flushes a directory's entries to disk. As in Redis, `EINVAL` and `EBADF` are ignored, because they mean
/// that the file system does not support fsync on directories.
///
/// # Errors
/// Returns the OS error or an injected [`DiskFault`].
pub fn fsync_dir(directory: &Path) -> io::Result<()> {
    match DiskFault::run(FileOperation::Sync, || File::open(directory)?.sync_all()) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EBADF)) => Ok(()),
        result => result.map_err(error_at("fsync", directory)),
    }
}

/// A kind of access to a file or directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Reading a file or listing a directory.
    Read,
    /// Modifying a file or the entries of a directory.
    Write,
    /// Listing a directory and creating files in it.
    CreateFiles,
}

/// Checks that the current user has `access` to `path`, without opening it.
///
/// # Errors
/// Returns the error that an actual access would cause, such as `EROFS` for a write to a read-only file
/// system.
pub fn check_access(path: &Path, access: Access) -> io::Result<()> {
    use rustix::fs::Access as Mode;
    let mode = match access {
        Access::Read => Mode::READ_OK,
        Access::Write => Mode::WRITE_OK,
        Access::CreateFiles => Mode::READ_OK | Mode::WRITE_OK | Mode::EXEC_OK,
    };
    Ok(rustix::fs::access(path, mode)?)
}

/// Returns the parent directory of `path`, or `.` if it has none.
pub fn directory_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// Creates a directory and its missing parents, and fsyncs the parent of each directory that was created.
///
/// # Errors
/// Fails if a directory cannot be created or fsynced.
pub fn create_dirs_durably(path: &Path) -> io::Result<()> {
    create_dirs_with_mode(path, 0o777)
}

/// Like [`create_dirs_durably`], but only the owner can use the new directories.
///
/// # Errors
/// Fails if a directory cannot be created or fsynced.
pub fn create_private_dirs(path: &Path) -> io::Result<()> {
    create_dirs_with_mode(path, 0o700)
}

fn create_dirs_with_mode(path: &Path, mode: u32) -> io::Result<()> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && matches!(exists(dir), Ok(false));
    let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    DirBuilder::new().recursive(true).mode(mode).create(path).map_err(error_at("mkdir", path))?;
    let synced = missing.iter().try_for_each(|dir| fsync_dir(directory_of(dir)));
    if synced.is_err() {
        // A retry would take an existing directory for a durable one.
        let _best_effort = missing.iter().try_for_each(fs::remove_dir);
    }
    synced
}

/// A sequentially written file. Writeback can be started along the way, so that the final fsync has little
/// left to do.
#[derive(Debug)]
pub struct SequentialFile {
    file: File,
    written_bytes: u64,
    writeback_offset: u64,
    writeback_interval: u64,
}

/// Number of bytes between incremental writebacks.
const WRITEBACK_BYTES: u64 = 4 << 20;

/// When a [`SequentialFile`] starts writeback. See `rdb-save-incremental-fsync` and
/// `aof-rewrite-incremental-fsync`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritebackMode {
    /// After every 4 MiB written.
    Incremental,
    /// Only at the final fsync.
    AtEnd,
}

impl SequentialFile {
    /// Creates or truncates the file.
    ///
    /// # Errors
    /// Returns the OS error or an injected [`DiskFault`].
    pub fn create(path: &Path, mode: WritebackMode) -> io::Result<SequentialFile> {
        let writeback_interval = if mode == WritebackMode::Incremental { WRITEBACK_BYTES } else { u64::MAX };
        Ok(SequentialFile { file: create(path)?, written_bytes: 0, writeback_offset: 0, writeback_interval })
    }

    /// Fsyncs the file.
    ///
    /// # Errors
    /// Returns the OS error or an injected [`DiskFault`].
    pub fn sync(&self) -> io::Result<()> {
        fsync(&self.file)
    }

    /// Fsyncs the file and drops it from the page cache.
    ///
    /// # Errors
    /// Returns the OS error or an injected [`DiskFault`].
    pub fn finish(self) -> io::Result<()> {
        self.sync()?;
        drop_cache(&self.file);
        Ok(())
    }
}

impl Write for SequentialFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = DiskFault::allowed_write_len(self.written_bytes, bytes.len())
            .and_then(|allowed| self.file.write(&bytes[..allowed]))
            .map_err(error_in("write", &self.file))?;
        self.written_bytes += written as u64;
        if self.written_bytes - self.writeback_offset >= self.writeback_interval {
            sync_range(&self.file, self.writeback_offset, self.written_bytes - self.writeback_offset)
                .map_err(error_in("write back", &self.file))?;
            self.writeback_offset = self.written_bytes;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for SequentialFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

/// A kind of file operation that a [`DiskFault`] can make fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FileOperation {
    /// Writing past [`DiskFault::after_bytes`].
    Write = 1,
    /// An fsync of a file or directory.
    Sync = 2,
    /// [`rename`] or [`rename_durably`].
    Rename = 3,
    /// Creating a file, or opening it for writing.
    Create = 4,
    /// A call to [`truncate`].
    Truncate = 5,
    /// A call to [`remove`].
    Remove = 6,
}

/// An injected disk fault for tests (`DEBUG DISK-FAULT`). It applies to this process and to children forked
/// afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskFault {
    /// The kind of operation that fails.
    pub operation: FileOperation,
    /// The `errno` to return. For writes, 0 causes short writes instead of errors.
    pub errno: i32,
    /// The file size up to which writes still succeed.
    pub after_bytes: u64,
}

/// Maximum size of an injected short write, in bytes.
const SHORT_WRITE_BYTES: usize = 7;

static FAULT_OPERATION: AtomicU8 = AtomicU8::new(0);
static FAULT_ERRNO: AtomicI32 = AtomicI32::new(0);
static FAULT_AFTER: AtomicU64 = AtomicU64::new(0);
/// The number of operations that remain before [`DiskFault::fail_nth`] causes the first failure.
static NTH: AtomicI64 = AtomicI64::new(i64::MAX);
/// The number of consecutive operations that then fail.
static NTH_COUNT: AtomicI64 = AtomicI64::new(0);

impl DiskFault {
    /// Installs a fault, or clears it with `None`.
    pub fn inject(fault: Option<DiskFault>) {
        FAULT_ERRNO.store(fault.map_or(0, |fault| fault.errno), Ordering::Relaxed);
        FAULT_AFTER.store(fault.map_or(0, |fault| fault.after_bytes), Ordering::Relaxed);
        FAULT_OPERATION.store(fault.map_or(0, |fault| fault.operation as u8), Ordering::Release);
    }

    /// Makes `count` consecutive file operations of any kind fail, starting with the `nth` (zero-based).
    /// Failing all remaining operations leaves the files as if the process had been killed at that point.
    pub fn fail_nth(nth: i64, count: i64) {
        NTH_COUNT.store(count, Ordering::Relaxed);
        NTH.store(nth, Ordering::Release);
    }

    /// Returns the number of operations before the first failure. The result turns negative at that failure
    /// and keeps decreasing by one per operation.
    pub fn until_nth() -> i64 {
        NTH.load(Ordering::Acquire)
    }

    /// Counts one operation and returns `EIO` if [`DiskFault::fail_nth`] selected it.
    fn count_operation() -> io::Result<()> {
        if NTH.load(Ordering::Acquire) == i64::MAX {
            return Ok(());
        }
        let left = NTH.fetch_sub(1, Ordering::AcqRel);
        if left <= 0 && -left < NTH_COUNT.load(Ordering::Relaxed) {
            Err(io::Error::from_raw_os_error(libc::EIO))
        } else {
            Ok(())
        }
    }

    fn is_injected(operation: FileOperation) -> bool {
        FAULT_OPERATION.load(Ordering::Acquire) == operation as u8
    }

    /// Returns the injected error for `operation`, or else the result of `call`.
    fn run<T>(operation: FileOperation, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        DiskFault::count_operation()?;
        if DiskFault::is_injected(operation) {
            Err(io::Error::from_raw_os_error(FAULT_ERRNO.load(Ordering::Relaxed)))
        } else {
            call()
        }
    }

    /// Returns how many of `len` bytes may be written to a file of length `file_len`, or the injected error.
    pub(crate) fn allowed_write_len(file_len: u64, len: usize) -> io::Result<usize> {
        DiskFault::count_operation()?;
        if !DiskFault::is_injected(FileOperation::Write) {
            return Ok(len);
        }
        let remaining = FAULT_AFTER.load(Ordering::Relaxed).saturating_sub(file_len);
        match FAULT_ERRNO.load(Ordering::Relaxed) {
            0 => Ok(len.min(SHORT_WRITE_BYTES)),
            _ if remaining > 0 => Ok(len.min(usize::try_from(remaining).unwrap_or(usize::MAX))),
            errno => Err(io::Error::from_raw_os_error(errno)),
        }
    }
}

/// Serializes tests that inject disk faults or could be hit by them, because faults are process-wide.
#[cfg(any(test, feature = "test-util"))]
pub fn exclusive() -> std::sync::MutexGuard<'static, ()> {
    static LOCK: std::sync::Mutex<()> = std::sync::Mutex::new(());
    LOCK.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn disk_fault_leaves_old_file_intact() {
        let _guard = exclusive();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        write_atomically(&path, b"old").unwrap();
        for operation in
            [FileOperation::Create, FileOperation::Write, FileOperation::Sync, FileOperation::Rename]
        {
            DiskFault::inject(Some(DiskFault { operation, errno: libc::ENOSPC, after_bytes: 1 }));
            let error = write_atomically(&path, b"new").unwrap_err();
            assert_eq!(cause_of(&error).raw_os_error(), Some(libc::ENOSPC));
            assert_eq!(fs::read(&path).unwrap(), b"old");
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "{operation:?}");
        }
        DiskFault::inject(None);
        let file = open_append(&path).unwrap();
        DiskFault::inject(Some(DiskFault {
            operation: FileOperation::Write,
            errno: libc::ENOSPC,
            after_bytes: 5,
        }));
        let (written, result) = append(&file, 3, b"1234");
        DiskFault::inject(None);
        assert!(written == 2 && result.is_err());
        truncate(&file, 3).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"old");
    }

    #[test]
    fn atomic_write_keeps_mode_and_symlink_and_cleans_up() {
        let _guard = exclusive();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        write_atomically(&path, b"one").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        write_atomically(&link, b"two").unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
        fs::remove_file(&link).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        // The target is a directory, so the rename fails and the temporary file must be removed.
        let taken = dir.path().join("taken");
        fs::create_dir(&taken).unwrap();
        assert!(write_atomically(&taken, b"x").is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        assert!(write_atomically(&dir.path().join("no/such/dir"), b"x").is_err());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn file_system_without_a_size_does_not_look_full() {
        assert!(disk_space(&File::open("/proc").unwrap()).is_none());
    }

    #[test]
    fn try_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        assert!(!LockProbe::of(&path).is_busy() && !exists(&path).unwrap());
        let held = try_lock(&path).unwrap();
        assert!(held.is_some() && LockProbe::of(&path).is_busy());
        assert!(try_lock(&path).unwrap().is_none());
        drop(held);
        // A child forked by a concurrent test may hold the lock a little longer.
        let is_free = |_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            try_lock(&path).unwrap().is_some()
        };
        assert!((0..2_000).any(is_free));
    }

    #[test]
    fn name_lock_shows_the_tag_of_its_owner_and_outlasts_other_descriptors() {
        let _guard = exclusive();
        let dir = tempfile::tempdir().unwrap();
        let attempt = |name, tag| NameLock::try_new(dir.path(), name, tag).unwrap();
        let held = attempt("a", 6379);
        assert!(matches!((&held, attempt("b", 1)), (LockAttempt::Locked(_), LockAttempt::Locked(_))));
        fsync_dir(dir.path()).unwrap();
        assert!(matches!(attempt("a", 1), LockAttempt::Busy { tag: 6379 }));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn path_and_fsync_helpers_succeed() {
        let _guard = exclusive();
        assert_eq!(directory_of(Path::new("a")), Path::new("."));
        assert_eq!(directory_of(Path::new("/a/b")), Path::new("/a"));
        let dir = tempfile::tempdir().unwrap();
        let mut file = File::create(dir.path().join("f")).unwrap();
        file.write_all(&[1; 10_000]).unwrap();
        sync_range(&file, 0, 10_000).unwrap();
        fdatasync(&file).unwrap();
        fsync(&file).unwrap();
        drop_cache(&file);
    }
}
