//! The journal: a small ring of blocks that makes appends to one log file durable.
//!
//! An fsync after an append must also commit the file's new length, which takes one or two more writes to the
//! device. An fsync after an overwrite does not. The owner of a log therefore appends as usual, but copies
//! the new bytes into a ring that was written in advance, and fsyncs only the ring. It fsyncs the log beside
//! those commits, which frees the ring. After a power cut, [`JournalTail`] completes the log.
//!
//! A ring is *open* from its first record until [`Journal::close`]. A ring belongs to one file, and is never
//! used again after a restart. `docs/design/journal.md` has the format and the reasons.

mod completed;
mod frame;
mod recovery;
#[cfg(test)]
mod tests;

pub use crate::platform::suits_journal;
pub use completed::CompletedLog;
pub use recovery::{JournalTail, LogFit};

use crate::{file, log, process};
use frame::{BLOCK_BYTES, Frame, Secret};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

/// The size of a ring.
pub const RING_BYTES: u64 = 4 << 20;
/// A batch may fill this fraction of the ring. Writing a larger one twice costs more than the ring saves.
const LARGEST_BATCH_DIVISOR: u64 = 16;
/// A ring is not created with less free space, so that it never takes room that the log needs.
const MIN_FREE_BYTES: u64 = 16 * RING_BYTES;

static IS_UNAVAILABLE: AtomicBool = AtomicBool::new(false);

/// Reads exactly the given bytes of a log, from an offset.
pub type ReadLog<'a> = &'a dyn Fn(u64, &mut [u8]) -> io::Result<()>;

/// The file of a ring. A simulation replaces it, to tear and lose its writes.
pub trait RingFile {
    /// Overwrites whole blocks, and makes them durable.
    ///
    /// # Errors
    /// Fails if the write or the fsync does. Any of the blocks may have changed.
    fn store(&self, offset: u64, blocks: &[u8]) -> io::Result<()>;
}

impl RingFile for File {
    fn store(&self, offset: u64, blocks: &[u8]) -> io::Result<()> {
        file::write_at(self, offset, blocks).and_then(|()| file::fdatasync(self))
    }
}

/// The journal of one log file, which is created when it is first needed.
#[derive(Default)]
pub enum JournalSlot<R = File> {
    /// No batch has needed a ring yet, or there was no room.
    #[default]
    Absent,
    /// The ring exists.
    Ready(Journal<R>),
    /// The creation has failed, and is not repeated for this file.
    Failed,
}

impl<R> JournalSlot<R> {
    /// Returns the journal for a commit of `batch_bytes`. Calls `create` only if the batch would gain from a
    /// ring, so that a bulk load pays for none.
    pub fn get_or_create(
        &mut self,
        batch_bytes: u64,
        create: impl FnOnce() -> io::Result<Option<Journal<R>>>,
    ) -> Option<&mut Journal<R>> {
        if matches!(self, JournalSlot::Absent)
            && (1..=RING_BYTES / LARGEST_BATCH_DIVISOR).contains(&batch_bytes)
        {
            *self = create()
                .map_or(JournalSlot::Failed, |made| made.map_or(JournalSlot::Absent, JournalSlot::Ready));
        }
        if let JournalSlot::Ready(journal) = self { Some(journal) } else { None }
    }
}

/// Returns true if this process's latest attempt to create a ring has found no room, or has failed.
pub fn is_unavailable() -> bool {
    IS_UNAVAILABLE.load(Ordering::Relaxed)
}

/// Durably creates a ring of [`RING_BYTES`] zeros. Returns `None` if the disk is nearly full, which is cheap
/// to find out again.
///
/// # Errors
/// Logs and returns the first error. The caller can continue with fsyncs of its log.
pub fn create_ring(path: &Path) -> io::Result<Option<File>> {
    let create = || {
        let dir = file::directory_of(path);
        if file::disk_space(&file::open(dir)?).is_some_and(|space| space.available_bytes < MIN_FREE_BYTES) {
            return Ok(None);
        }
        let (ring, zeros) = (file::create(path)?, vec![0; 64 << 10]);
        for offset in (0..RING_BYTES).step_by(zeros.len()) {
            file::write_at(&ring, offset, &zeros)?;
        }
        file::fsync(&ring)?;
        // The cache would otherwise keep large folios, each of which a commit would write as a whole.
        crate::platform::drop_cache(&ring);
        file::fsync_dir(dir).map(|()| Some(ring))
    };
    let created = create().inspect_err(|error: &io::Error| {
        file::remove_if_exists(path);
        log::warn!("Continuing without the journal, with an fsync of the log for each commit: {error}");
    });
    IS_UNAVAILABLE.store(!matches!(created, Ok(Some(_))), Ordering::Relaxed);
    created
}

/// The state of a log at a commit.
#[derive(Clone, Copy)]
pub struct LogState<'a> {
    /// The length that the log is known to have on the disk, under a durable name.
    pub synced: u64,
    /// The length that must become durable.
    pub length: u64,
    /// Reads the bytes that were appended.
    pub read: ReadLog<'a>,
}

/// The result of [`Journal::commit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Commit {
    /// The log's bytes survive a power cut.
    Durable,
    /// The ring cannot take the batch. Before it acknowledges the batch, the caller must fsync the log. A
    /// caller that relies on [`JournalTail::end`] must then also call [`Journal::close`].
    NeedsLogSync,
}

/// The records since the ring was last closed.
#[derive(Clone)]
struct Run {
    secret: Secret,
    /// The length of the log before the first record.
    start: u64,
    /// The length of the log after the last record.
    end: u64,
    /// The unused part of the current half of the ring.
    free: Range<u64>,
    /// Where the records in the other half end in the log.
    other_half_end: u64,
}

/// Writes the ring of one log file.
pub struct Journal<R = File> {
    ring: R,
    ring_bytes: u64,
    /// `None` only if the ring on the disk is known to be closed.
    run: Option<Run>,
    buffer: Vec<u8>,
}

impl<R: RingFile> Journal<R> {
    /// `ring` must durably consist of `ring_bytes` zeros.
    ///
    /// # Panics
    /// Panics unless the size is a multiple of 64 KiB.
    pub fn new(ring: R, ring_bytes: u64) -> Journal<R> {
        assert!(ring_bytes > 0 && ring_bytes.is_multiple_of(LARGEST_BATCH_DIVISOR * BLOCK_BYTES));
        Journal { ring, ring_bytes, run: None, buffer: Vec::new() }
    }

    /// Returns the file of the ring.
    pub fn ring(&self) -> &R {
        &self.ring
    }

    /// Makes the log durable up to its length, including earlier bytes for which nobody has waited.
    ///
    /// # Errors
    /// Fails if the log cannot be read, or the ring cannot be written. Earlier records are unharmed.
    pub fn commit(&mut self, log: LogState<'_>) -> io::Result<Commit> {
        let end = self.run.as_ref().map_or(log.synced, |run| run.end);
        if end >= log.length {
            return Ok(Commit::Durable);
        }
        let offset = end.max(log.synced);
        // Nothing would tie a ring to an empty log, so another empty log could be taken for it.
        if offset == 0 || log.length - offset > self.ring_bytes / LARGEST_BATCH_DIVISOR {
            return Ok(Commit::NeedsLogSync);
        }
        let first_half = BLOCK_BYTES..self.ring_bytes / 2;
        let run = self.run.get_or_insert_with(|| {
            let secret = Secret::new(process::os_random_u64());
            Run { secret, start: offset, end: offset, free: first_half.clone(), other_half_end: 0 }
        });
        let (mut next, size) = (run.clone(), Frame::size(log.length - offset));
        if next.free.start + size > next.free.end {
            if log.synced < next.other_half_end {
                return Ok(Commit::NeedsLogSync);
            }
            next.free =
                if next.free.end == self.ring_bytes { first_half } else { first_half.end..self.ring_bytes };
            next.other_half_end = next.end;
        }
        self.buffer.clear();
        if next.end == next.start {
            // The header precedes the first record, so opening the ring takes no write of its own.
            frame::push_header(&mut self.buffer, next.secret, next.start, log.read)?;
        }
        let at = next.free.start - self.buffer.len() as u64;
        frame::push_record(&mut self.buffer, next.secret, offset, log)?;
        self.ring.store(at, &self.buffer)?;
        next.free.start += size;
        *run = Run { end: log.length, ..next };
        Ok(Commit::Durable)
    }

    /// Returns true if the ring has bytes that a log with this fsynced length may lack after a power cut.
    pub fn has_unsynced_bytes(&self, synced: u64) -> bool {
        self.run.as_ref().is_some_and(|run| synced < run.end)
    }

    /// Returns true if the log should be fsynced now, so that the next half of the ring is free in time.
    pub fn is_log_sync_due(&self, synced: u64) -> bool {
        self.run.as_ref().is_some_and(|run| synced < run.other_half_end)
    }

    /// Durably invalidates all records. The log then stands alone, and may be changed by other programs.
    ///
    /// # Errors
    /// Fails if the ring cannot be written.
    ///
    /// # Panics
    /// Panics if the log, whose fsynced length is `synced`, still needs the ring.
    pub fn close(&mut self, synced: u64) -> io::Result<()> {
        assert!(!self.has_unsynced_bytes(synced), "the log must be fsynced first");
        if let Some(run) = &mut self.run {
            // If the write fails, the header may be gone. The next commit then writes it again.
            *run = Run { start: run.end, free: BLOCK_BYTES..self.ring_bytes / 2, other_half_end: 0, ..*run };
            self.ring.store(0, &[0; BLOCK_BYTES as usize])?;
        }
        self.run = None;
        Ok(())
    }
}
