//! Appends to an incr file. [`AofWriter`] owns the open file, [`AofBuffer`] collects the bytes to append, and
//! [`Annotator`] generates the `#TS` and `#CRC` lines. `manager::aof` decides when to write and fsync.
//!
//! After a partial write, the file is truncated to its previous length and remains usable. The file becomes
//! permanently *broken* in three cases: that truncation fails, an fsync fails, or the file is deleted. Every
//! write and fsync of a broken file fails, so a rewrite must replace the file.

mod commit;

pub(crate) use commit::CommitMethod;

use super::reader::{CHECKSUM_PREFIX, TIMESTAMP_PREFIX};
use aikv_collections::append_block::BlockSlice;
use aikv_sys::alloc::ledger::{Buffer, BufferMemory};
use aikv_sys::file;
use aikv_sys::util::checksum::Crc64;
use aikv_sys::util::num;
use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Number of bytes after which the next checksum annotation is due.
pub(crate) const CHECKSUM_INTERVAL_BYTES: u64 = 4096;

/// An AOF file open for appending. The main thread and the fsync thread share it, but only one of them writes
/// at a time.
pub(crate) struct AofWriter {
    file: File,
    /// The file's device and inode.
    identity: (u64, u64),
    durability: commit::Durability,
    /// Current path. Only the fsync thread renames the file.
    path: Mutex<PathBuf>,
    /// Length in bytes after the last successful write.
    size: AtomicU64,
    /// Incremented before and after each write, so the number is odd while `size` may be out of date.
    write_sequence: AtomicU64,
    broken: AtomicBool,
    /// Set by a failed write. Later writes are refused until `resume` is called. Otherwise their bytes would
    /// reach the file before those of the failed write.
    halted: AtomicBool,
}

impl AofWriter {
    /// Creates the file, or truncates an existing one.
    pub(crate) fn create(path: &Path) -> io::Result<AofWriter> {
        drop(file::create(path)?);
        AofWriter::open(path, 0)
    }

    /// Opens a file for appending. `size` must be its current length.
    pub(crate) fn open(path: &Path, size: u64) -> io::Result<AofWriter> {
        let file = file::open_append(path)?;
        let opened = file.metadata().map_err(file::error_at("stat", path))?;
        Ok(AofWriter {
            file,
            identity: (opened.dev(), opened.ino()),
            durability: commit::Durability::new(path),
            path: Mutex::new(path.to_owned()),
            size: AtomicU64::new(size),
            write_sequence: AtomicU64::new(0),
            broken: AtomicBool::new(false),
            halted: AtomicBool::new(false),
        })
    }

    /// Returns true if another process has put a different file at this file's path, or has changed the
    /// length of this file, as `cp` does.
    pub(crate) fn is_replaced(&self) -> bool {
        let path = self.path.lock().unwrap_or_else(PoisonError::into_inner);
        let sequence = self.write_sequence.load(Ordering::SeqCst);
        let Ok(found) = std::fs::metadata(&*path) else { return false };
        // The kernel's read of the length must not move behind the second read of the sequence.
        std::sync::atomic::fence(Ordering::Acquire);
        let is_resized = found.len() != self.size()
            && sequence.is_multiple_of(2)
            && sequence == self.write_sequence.load(Ordering::SeqCst);
        is_resized || !file::is_at_path(&self.file, &path)
    }

    pub(crate) fn rename(&self, to: &Path) -> io::Result<()> {
        let mut path = self.path.lock().unwrap_or_else(PoisonError::into_inner);
        file::rename(&path, to)?;
        *path = to.to_owned();
        Ok(())
    }

    /// Checks that the file is still at its path, where a restart would look for it. If the file was deleted
    /// or its directory moved, marks it as broken and returns an error.
    pub(crate) fn check_path(&self) -> io::Result<()> {
        let path = self.path.lock().unwrap_or_else(PoisonError::into_inner);
        // This runs for each commit, so the usual case takes only one system call.
        if file::identity_at(&path) == Some(self.identity) || file::is_at_path(&self.file, &path) {
            return Ok(());
        }
        self.broken.store(true, Ordering::Release);
        let text = format!("{} was deleted or moved", path.display());
        Err(io::Error::new(io::ErrorKind::NotFound, text))
    }

    /// Returns the length in bytes after the last successful write.
    pub(crate) fn size(&self) -> u64 {
        self.size.load(Ordering::Acquire)
    }

    /// Makes all later writes and fsyncs fail.
    pub(crate) fn mark_broken(&self) {
        self.broken.store(true, Ordering::Release);
    }

    /// Returns true if the file can no longer be written or fsynced.
    pub(crate) fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Acquire)
    }

    /// Appends the entire buffer or nothing. A partial write is undone by truncation; if that fails too, the
    /// file is broken.
    pub(crate) fn write(&self, buffer: &AofBuffer) -> io::Result<()> {
        if self.is_broken() || self.halted.load(Ordering::Acquire) {
            return Err(broken_error());
        }
        let size = self.size();
        self.write_sequence.fetch_add(1, Ordering::SeqCst);
        let (written, result) = file::append_vectored(&self.file, size, &mut buffer.slices());
        self.halted.store(result.is_err(), Ordering::Release);
        if result.is_ok() {
            self.size.store(size + written as u64, Ordering::Release);
        } else if written > 0 && file::truncate(&self.file, size).is_err() {
            self.size.store(size + written as u64, Ordering::Release);
            self.broken.store(true, Ordering::Release);
        }
        self.write_sequence.fetch_add(1, Ordering::SeqCst);
        result
    }

    /// Allows writes again after a failed write.
    pub(crate) fn resume(&self) {
        self.halted.store(false, Ordering::Release);
    }
}

fn broken_error() -> io::Error {
    io::Error::from_raw_os_error(libc::EIO)
}

/// Bytes waiting to be appended to the AOF: shared views of the replication stream, interleaved with
/// annotations.
#[derive(Debug, Default)]
pub(crate) struct AofBuffer {
    chunks: Vec<Chunk>,
    bytes: usize,
    /// The memory of the list. Each chunk is in the ledger by itself.
    list_memory: BufferMemory,
}

#[derive(Debug)]
enum Chunk {
    Commands(BlockSlice),
    Annotation(Buffer),
}

impl Chunk {
    fn bytes(&self) -> &[u8] {
        match self {
            Chunk::Commands(view) => view,
            Chunk::Annotation(line) => line,
        }
    }
}

impl AofBuffer {
    /// Appends a view of the replication stream without copying it.
    pub(crate) fn push_commands(&mut self, view: BlockSlice) {
        self.push(Chunk::Commands(view));
    }

    fn push(&mut self, chunk: Chunk) {
        self.bytes += chunk.bytes().len();
        self.chunks.push(chunk);
        self.count_memory();
    }

    fn count_memory(&mut self) {
        self.list_memory.set(self.chunks.capacity() * size_of::<Chunk>());
    }

    /// Appends an annotation, unless it is `None` or empty.
    pub(crate) fn push_annotation(&mut self, line: Option<Vec<u8>>) {
        if let Some(line) = line.filter(|line| !line.is_empty()) {
            self.push(Chunk::Annotation(line.into()));
        }
    }

    /// Moves the contents of `other` to the end of this buffer.
    pub(crate) fn append(&mut self, other: &mut AofBuffer) {
        self.bytes += std::mem::take(&mut other.bytes);
        self.chunks.append(&mut other.chunks);
        self.count_memory();
    }

    pub(crate) fn clear(&mut self) {
        self.chunks.clear();
        self.bytes = 0;
    }

    /// Returns the length in bytes.
    pub(crate) fn len(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    fn slices(&self) -> Vec<IoSlice<'_>> {
        self.chunks.iter().map(|chunk| IoSlice::new(chunk.bytes())).collect()
    }
}

/// One write and fsync to be performed by the fsync thread. If the write fails, the main thread takes the
/// buffer back and retries.
pub(crate) struct WriteBatch {
    pub(crate) file: Arc<AofWriter>,
    pub(crate) buffer: AofBuffer,
    /// The length of the file with this batch. Only a journal needs it, whose batches never overlap.
    pub(crate) length: u64,
    pub(crate) method: CommitMethod,
    /// Artificial delay before the write (`DEBUG AOF-FLUSH-SLEEP`).
    pub(crate) delay: Duration,
}

/// The outcome of a [`WriteBatch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteResult {
    /// The bytes are on disk.
    Fsynced,
    /// None of the bytes were written.
    WriteFailed,
    /// The bytes were written, but may not have reached the disk.
    FsyncFailed,
}

impl WriteBatch {
    /// Writes the buffer and makes the file durable. Blocks the calling thread.
    pub(crate) fn write_and_fsync(&self) -> (WriteResult, io::Result<()>) {
        if !self.delay.is_zero() {
            std::thread::sleep(self.delay);
        }
        // The main thread may write beside the commit of an empty batch.
        if !self.buffer.is_empty()
            && let Err(error) = self.file.write(&self.buffer)
        {
            return (WriteResult::WriteFailed, Err(error));
        }
        match self.file.commit(self.method, self.length) {
            Ok(()) => (WriteResult::Fsynced, Ok(())),
            Err(error) => (WriteResult::FsyncFailed, Err(error)),
        }
    }
}

/// Generates the annotations of one AOF file and maintains its running checksum.
#[derive(Debug)]
pub(crate) struct Annotator {
    /// File length in bytes, including buffered bytes that are not written yet.
    pub(crate) length: u64,
    /// Checksum of the whole file. `None` if unknown, which disables checksum annotations.
    crc: Option<Crc64>,
    /// Number of bytes since the last checksum annotation.
    bytes_since_checksum: u64,
    /// Unix time in seconds of the last timestamp annotation.
    last_timestamp_s: i64,
}

impl Annotator {
    /// Creates an annotator for a file that already contains `length` bytes with the given checksum.
    pub(crate) fn new(length: u64, checksum: Option<u64>) -> Annotator {
        Annotator { length, crc: checksum.map(Crc64::resume), bytes_since_checksum: 0, last_timestamp_s: 0 }
    }

    /// Adds bytes to the length and the checksum. Every byte appended to the file must pass through here.
    pub(crate) fn update(&mut self, bytes: &[u8]) {
        if let Some(sum) = &mut self.crc {
            sum.update(bytes);
        }
        self.length += bytes.len() as u64;
        self.bytes_since_checksum += bytes.len() as u64;
    }

    /// Adds `line`, an annotation that the caller built, to the length and the checksum. Returns `line` for
    /// the caller to append.
    pub(crate) fn custom_line(&mut self, line: Vec<u8>) -> Option<Vec<u8>> {
        self.update(&line);
        Some(line)
    }

    /// Returns a `#TS` line to append, or `None` if `unix_seconds` equals the last timestamp. Unlike in
    /// Redis, the lines continue after the clock has been set back.
    pub(crate) fn timestamp_line(&mut self, unix_seconds: i64) -> Option<Vec<u8>> {
        if unix_seconds == self.last_timestamp_s {
            return None;
        }
        self.last_timestamp_s = unix_seconds;
        let mut line = TIMESTAMP_PREFIX.to_vec();
        num::push_i64(&mut line, unix_seconds);
        line.extend_from_slice(b"\r\n");
        self.update(&line);
        Some(line)
    }

    /// Returns the number of bytes since the last checksum annotation.
    pub(crate) fn bytes_since_checksum(&self) -> u64 {
        self.bytes_since_checksum
    }

    /// Returns a `#CRC` line to append, or `None` if there are no new bytes or the checksum is unknown.
    pub(crate) fn checksum_line(&mut self) -> Option<Vec<u8>> {
        let sum = self.crc.as_ref().filter(|_| self.bytes_since_checksum > 0)?;
        let mut line = CHECKSUM_PREFIX.to_vec();
        line.extend_from_slice(format!("{:016x}@", sum.value()).as_bytes());
        num::push_u64(&mut line, self.length);
        line.extend_from_slice(b"\r\n");
        self.update(&line);
        self.bytes_since_checksum = 0;
        Some(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::aof::reader::{
        AofChecksumMode, AofError, AofErrorKind, AofItem, AofReader, TailState, classify_tail,
    };
    use aikv_db::resp::OwnedArgs;
    use aikv_sys::file::{DiskFault, FileOperation, exclusive};
    use aikv_sys::util::rng::{Rng, test_size};
    use std::io::Cursor;

    /// Returns a small AOF with timestamp annotations and a checksum after every command.
    fn sample() -> Vec<u8> {
        let mut out = Vec::new();
        let mut annotator = Annotator::new(0, Some(0));
        for i in 0..6 {
            out.extend(annotator.timestamp_line(1_600_000_000 + i / 2).unwrap_or_default());
            let value = "v".repeat(i as usize * 5);
            let text = format!("*3\r\n$3\r\nSET\r\n$1\r\n{i}\r\n${}\r\n{value}\r\n", value.len());
            annotator.update(text.as_bytes());
            out.extend_from_slice(text.as_bytes());
            out.extend(annotator.checksum_line().unwrap());
        }
        out
    }

    /// Returns the commands of a file and the error that stopped reading, if any.
    fn read_all(bytes: &[u8], verify: AofChecksumMode) -> (Vec<Vec<u8>>, Option<AofError>) {
        let mut reader = AofReader::new(bytes, bytes.len() as u64, verify);
        let (mut args, mut commands) = (OwnedArgs::default(), Vec::new());
        loop {
            match reader.read(&mut args) {
                Ok(AofItem::Command) => commands.push(args.as_args().iter().collect::<Vec<_>>().join(&b' ')),
                Ok(AofItem::Eof) => return (commands, None),
                Ok(_) => {}
                Err(error) => return (commands, Some(error)),
            }
        }
    }

    #[test]
    fn reader_returns_written_commands() {
        let bytes = sample();
        let (commands, error) = read_all(&bytes, AofChecksumMode::Verify);
        assert!(error.is_none() && commands.len() == 6, "{error:?}");
        assert_eq!(commands[1], b"SET 1 vvvvv");
        assert_eq!(String::from_utf8(bytes).unwrap().matches("#TS:").count(), 3);
    }

    #[test]
    fn timestamps_continue_after_the_clock_was_set_back() {
        let mut annotator = Annotator::new(0, None);
        let is_marked = [100, 100, 50, 50, 51].map(|second| annotator.timestamp_line(second).is_some());
        assert_eq!(is_marked, [true, false, true, false, true]);
    }

    #[test]
    fn bit_flip_is_detected_or_harmless() {
        let bytes = sample();
        let (expected, _) = read_all(&bytes, AofChecksumMode::Verify);
        for at in 0..bytes.len() {
            for bit in 0..8 {
                let mut corrupt = bytes.clone();
                corrupt[at] ^= 1 << bit;
                let (commands, error) = read_all(&corrupt, AofChecksumMode::Verify);
                let Some(error) = error else {
                    assert_eq!(commands, expected, "byte {at} bit {bit}: undetected corruption");
                    continue;
                };
                assert!(
                    error.valid_up_to <= at as u64 + 128 && error.valid_up_to <= error.detected_at,
                    "{at}: {error}"
                );
                let tail = classify_tail(Cursor::new(&corrupt), &error).unwrap();
                // Corruption can be mistaken for truncation only in the last command or its checksum.
                let last = bytes.len() - 90;
                assert!(tail == TailState::Corrupt || at >= last, "byte {at} bit {bit}: {error}");
            }
        }
    }

    /// Returns the commands that remain after a repair.
    fn repair(bytes: &[u8]) -> Vec<Vec<u8>> {
        let mut reader = AofReader::new(bytes, bytes.len() as u64, AofChecksumMode::Verify);
        let length = loop {
            match reader.read(&mut OwnedArgs::default()) {
                Ok(AofItem::Eof) => break bytes.len(),
                Ok(_) => {}
                Err(error) => break reader.repair_point(Cursor::new(bytes), &error).unwrap().offset as usize,
            }
        };
        let (commands, error) = read_all(&bytes[..length], AofChecksumMode::Verify);
        assert!(error.is_none(), "{error:?}");
        commands
    }

    #[test]
    fn repair_after_bit_flip_keeps_only_original_commands() {
        let bytes = sample();
        let expected = repair(&bytes);
        for (at, bit) in (0..bytes.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= 1 << bit;
            assert!(expected.starts_with(&repair(&corrupt)), "byte {at} bit {bit}");
        }
    }

    #[test]
    fn repair_keeps_the_commands_that_no_failed_checksum_covers() {
        const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
        let mut annotator = Annotator::new(0, Some(0));
        let head = [&sample(), PING].concat();
        annotator.update(&[&head, PING].concat());
        let checksum = annotator.checksum_line().unwrap();
        let damaged = [&head, &b"garbage\r\n"[..], PING].concat();
        assert_eq!(repair(&damaged).len(), 7);
        assert_eq!(repair(&[damaged, checksum].concat()).len(), 6);
    }

    #[test]
    fn repair_of_a_truncated_file_keeps_what_loading_keeps() {
        let bytes =
            [&sample(), &b"*1\r\n$4\r\nPING\r\n*1\r\n$99\r\n\r\n#CRC:0123456789abcdef@999999\r\n"[..]]
                .concat();
        for length in 0..=bytes.len() {
            let torn = &bytes[..length];
            assert_eq!(repair(torn), read_all(torn, AofChecksumMode::Verify).0, "{length} bytes");
        }
    }

    #[test]
    fn truncation_at_any_offset_is_classified_as_truncated() {
        let bytes = sample();
        let (expected, _) = read_all(&bytes, AofChecksumMode::Verify);
        for length in 0..bytes.len() {
            let (commands, error) = read_all(&bytes[..length], AofChecksumMode::Verify);
            assert_eq!(commands, expected[..commands.len()]);
            if let Some(error) = error {
                assert!(matches!(error.kind, AofErrorKind::UnexpectedEof), "{length}: {error}");
                assert_eq!(
                    classify_tail(Cursor::new(&bytes[..length]), &error).unwrap(),
                    TailState::Truncated
                );
                let (reread, error) = read_all(&bytes[..error.valid_up_to as usize], AofChecksumMode::Verify);
                assert!(error.is_none() && reread == commands);
            }
            // Some file systems leave a zero-filled tail after a power failure.
            let mut zeros = bytes[..length].to_vec();
            zeros.resize(length + 5000, 0);
            let (_, error) = read_all(&zeros, AofChecksumMode::Verify);
            let error = error.expect("zeros must not parse as a command");
            assert_eq!(
                classify_tail(Cursor::new(&zeros), &error).unwrap(),
                TailState::Truncated,
                "{length}: {error}"
            );
        }
    }

    #[test]
    fn random_corruption_does_not_panic() {
        let seed = 11;
        let mut rng = Rng::from_seed(seed);
        let bytes = sample();
        for _ in 0..test_size(4_000, 20_000) {
            let mut corrupt = bytes.clone();
            for _ in 0..1 + rng.below(4) {
                let at = rng.below(corrupt.len() as u64) as usize;
                match rng.below(4) {
                    0 => corrupt[at] = rng.next_u64() as u8,
                    1 => corrupt.truncate(at.max(1)),
                    2 => drop(corrupt.splice(at..at, *b"$99999999999999999999\r\n")),
                    _ => drop(corrupt.drain(at..(at + 9).min(corrupt.len()))),
                }
                if corrupt.is_empty() {
                    break;
                }
            }
            for verify in [AofChecksumMode::Verify, AofChecksumMode::Skip] {
                if let (_, Some(error)) = read_all(&corrupt, verify) {
                    classify_tail(Cursor::new(&corrupt), &error).unwrap();
                }
            }
        }
    }

    fn buffer_of(text: &str) -> AofBuffer {
        let mut buffer = AofBuffer::default();
        let (first, second) = text.split_at(1);
        buffer.push_annotation(Some(first.into()));
        buffer.push_annotation(Some(second.into()));
        buffer
    }

    fn inject_enospc(operation: FileOperation, after_bytes: u64) {
        DiskFault::inject(Some(DiskFault { operation, errno: libc::ENOSPC, after_bytes }));
    }

    #[test]
    fn failed_write_is_undone_and_failed_fsync_breaks_file() {
        let _guard = exclusive();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let file = Arc::new(AofWriter::open(&path, 0).unwrap());
        file.write(&buffer_of("one")).unwrap();
        inject_enospc(FileOperation::Write, 5);
        let (buffer, method) = (buffer_of("four"), CommitMethod::File);
        let length = file.size() + buffer.len() as u64;
        let batch = WriteBatch { file: Arc::clone(&file), buffer, length, method, delay: Duration::ZERO };
        assert_eq!(batch.write_and_fsync().0, WriteResult::WriteFailed);
        assert_eq!(std::fs::read(&path).unwrap(), b"one");
        DiskFault::inject(None);
        assert_eq!(batch.write_and_fsync().0, WriteResult::WriteFailed, "writes must fail until resume");
        file.resume();
        assert_eq!(batch.write_and_fsync().0, WriteResult::Fsynced);
        assert_eq!((std::fs::read(&path).unwrap().as_slice(), file.size()), (&b"onefour"[..], 7));
        inject_enospc(FileOperation::Sync, 0);
        assert_eq!(batch.write_and_fsync().0, WriteResult::FsyncFailed);
        DiskFault::inject(None);
        assert!(file.is_broken() && file.fsync().is_err() && file.write(&buffer_of("x")).is_err());
    }
}
