//! Makes the written bytes of an incr file durable: with an fsync of the file, or through its journal.
//!
//! Any failure breaks the file permanently. The kernel may have dropped the dirty pages, so a later
//! successful fsync would prove nothing. The ring of a broken file is left alone, because it may have the
//! only durable copy of acknowledged writes until a rewrite has replaced both.

use super::{AofWriter, broken_error};
use crate::aof::journal::ring_path;
use aikv_config::Config;
use aikv_sys::journal::{self, Commit, Journal, JournalSlot, LogState, RING_BYTES};
use aikv_sys::{background, file, log};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// How a batch becomes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitMethod {
    /// With [`AofWriter::fsync`].
    File,
    /// Through the journal if possible. A durable manifest must list the file.
    Journal,
}

#[derive(Default)]
pub(super) struct Durability {
    suits_journal: bool,
    /// False if the manifest has given the file a name from which that of a ring does not follow.
    can_have_journal: bool,
    /// The length of the file at the start of its last successful fsync.
    synced: AtomicU64,
    /// Held during an fsync of the file. The kernel would report an error to only one of two fsyncs.
    fsync_lock: Mutex<()>,
    has_background_fsync: AtomicBool,
    journal: Mutex<JournalSlot>,
}

impl Durability {
    pub(super) fn new(path: &Path) -> Durability {
        let (suits_journal, can_have_journal) = (journal::suits_journal(path), ring_path(path).is_some());
        Durability { suits_journal, can_have_journal, ..Durability::default() }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl AofWriter {
    /// Returns true if the commits of this file should use [`CommitMethod::Journal`].
    pub(crate) fn wants_journal(&self, config: &Config) -> bool {
        self.durability.can_have_journal && config.wants_journal(|| self.durability.suits_journal)
    }

    /// Makes the first `length` bytes durable, and checks that the file is still at its path. The journal
    /// gets no later bytes, so that its last record ends at a checksum.
    pub(crate) fn commit(self: &Arc<Self>, method: CommitMethod, length: u64) -> io::Result<()> {
        match method {
            CommitMethod::File => self.fsync(),
            CommitMethod::Journal => {
                self.break_on_error(|| self.commit_through_journal(length)).and_then(|()| self.check_path())
            }
        }
    }

    /// Like [`AofWriter::commit`], but the file then stands alone, and has no ring with old values.
    pub(crate) fn fsync(&self) -> io::Result<()> {
        self.fsync_file()?;
        let mut slot = lock(&self.durability.journal);
        if let JournalSlot::Ready(journal) = &mut *slot {
            self.break_on_error(|| journal.close(self.synced()))?;
            file::remove_if_exists(&self.ring_path());
            *slot = JournalSlot::Absent;
        }
        self.check_path()
    }

    /// Runs once per second. Has the file catch up with its ring, and closes the ring of an idle file. Also
    /// reports the failure of a background fsync.
    pub(crate) fn maintain_journal(self: &Arc<Self>) -> io::Result<()> {
        let mut slot = lock(&self.durability.journal);
        let JournalSlot::Ready(journal) = &mut *slot else { return Ok(()) };
        self.break_on_error(|| {
            if journal.has_unsynced_bytes(self.synced()) {
                self.fsync_in_background();
                return Ok(());
            }
            journal.close(self.synced())
        })?;
        if !file::is_at_path(journal.ring(), &self.ring_path()) {
            log::warn!("The journal {} was deleted. Creating a new one", self.ring_path().display());
            *slot = JournalSlot::Absent;
            return self.fsync_file();
        }
        Ok(())
    }

    fn commit_through_journal(self: &Arc<Self>, length: u64) -> io::Result<()> {
        let synced = self.synced().min(length);
        let create =
            || Ok(journal::create_ring(&self.ring_path())?.map(|ring| Journal::new(ring, RING_BYTES)));
        let mut slot = lock(&self.durability.journal);
        let Some(journal) = slot.get_or_create(length - synced, create) else { return self.fsync_file() };
        let log = LogState { synced, length, read: &|offset, out| self.file.read_exact_at(out, offset) };
        if journal.commit(log)? == Commit::NeedsLogSync {
            self.fsync_file()?;
            return journal.close(self.synced());
        }
        if journal.is_log_sync_due(self.synced()) {
            self.fsync_in_background();
        }
        Ok(())
    }

    fn fsync_file(&self) -> io::Result<()> {
        let (_guard, length) = (lock(&self.durability.fsync_lock), self.size());
        self.break_on_error(|| file::fdatasync(&self.file))?;
        self.durability.synced.store(length, Ordering::Release);
        Ok(())
    }

    /// Without a thread, the ring fills, and a commit fsyncs the file itself.
    fn fsync_in_background(self: &Arc<Self>) {
        if self.durability.has_background_fsync.swap(true, Ordering::AcqRel) {
            return;
        }
        let writer = Arc::clone(self);
        let work = move || {
            if let Err(error) = writer.fsync_file() {
                log::error!("Failed to fsync the AOF in the background: {error}");
            }
            writer.durability.has_background_fsync.store(false, Ordering::Release);
        };
        if background::spawn_thread("aikv-sync-aof", work).is_err() {
            self.durability.has_background_fsync.store(false, Ordering::Release);
        }
    }

    fn break_on_error(&self, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if self.is_broken() {
            return Err(broken_error());
        }
        work().inspect_err(|_| self.mark_broken())
    }

    fn synced(&self) -> u64 {
        self.durability.synced.load(Ordering::Acquire)
    }

    fn ring_path(&self) -> PathBuf {
        ring_path(&lock(&self.path)).expect("only an incr file has a journal")
    }
}
