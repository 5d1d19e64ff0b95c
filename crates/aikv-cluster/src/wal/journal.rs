//! The journal of a member's active segment. `aikv_sys::journal` has the ring.
//!
//! The ring counts only while the state file records [`FsyncPolicy::Journal`]. That policy is stored after
//! the ring is durable, and is withdrawn after an fsync of the segment and before the next segment starts. A
//! ring that counts therefore belongs to the newest segment.

use super::file_system::FileSystem;
use super::member_files::{FsyncPolicy, MemberState};
use super::{Wal, list_segments};
use crate::node_file::DiskIntegrity;
use crate::raft_group::MemberKind;
use aikv_sys::file;
use aikv_sys::journal::{Commit, JournalSlot, JournalTail, LogFit, LogState};
use std::io;
use std::path::{Path, PathBuf};

/// The name of the ring in a member's directory.
pub(super) const JOURNAL_FILE: &str = "journal";
const HEADER_SECTOR_BYTES: usize = 512;

impl<F: FileSystem> Wal<F> {
    /// Makes the written records durable through the ring, which is created if needed. Returns false, and
    /// does nothing, if this segment cannot have a ring now.
    pub(super) fn commit_through_journal(&mut self) -> io::Result<bool> {
        let is_name_durable = self.synced.segment_seq == self.position().segment_seq;
        if self.state.kind == MemberKind::Meta || !self.has_state_file || !is_name_durable {
            return Ok(false);
        }
        let (files, synced, length) = (&self.files, self.synced.offset, self.size);
        let create = || files.create_journal(&self.member_dir.join(JOURNAL_FILE));
        let Some(journal) = self.journal.get_or_create(length - synced, create) else { return Ok(false) };
        let log = LogState { synced, length, read: &|offset, out| files.read_at(&self.file, offset, out) };
        if self.state.policy != FsyncPolicy::Journal
            || self.is_sync_due
            || journal.commit(log)? == Commit::NeedsLogSync
        {
            // The ring stays open, because replay does not take its end for the end of the acknowledged
            // entries.
            self.sync()?;
        }
        self.store_state(MemberState { policy: FsyncPolicy::Journal, ..self.state }).map(|()| true)
    }

    /// Returns true if the background fsync should start now, to free a part of the ring.
    pub fn is_sync_urgent(&self) -> bool {
        matches!(&self.journal, JournalSlot::Ready(journal) if journal.is_log_sync_due(self.synced.offset))
    }

    /// Makes the active segment stand alone, and deletes its ring with the entries in it.
    ///
    /// # Errors
    /// Returns the first I/O error.
    pub fn remove_journal(&mut self) -> io::Result<()> {
        if let JournalSlot::Ready(_) = self.journal {
            self.sync()?;
            self.store_state(MemberState { policy: FsyncPolicy::Always, ..self.state })?;
            remove_ring(&self.files, &self.member_dir)?;
            self.journal = JournalSlot::Absent;
        }
        Ok(())
    }
}

/// Deletes a ring that no longer counts, if there is one.
pub(super) fn remove_ring(files: &impl FileSystem, member_dir: &Path) -> io::Result<()> {
    file::if_present(files.remove(&member_dir.join(JOURNAL_FILE))).map(drop)
}

/// The state of a member's ring at startup.
pub(super) enum FoundJournal {
    /// The segments have every acknowledged entry.
    Unneeded,
    /// The newest segment, at this path, may lack some of these bytes on the disk.
    Completes(PathBuf, JournalTail),
    /// The ring at this path was in use, but is missing, damaged or does not fit. Acknowledged entries may be
    /// lost.
    Unusable(PathBuf),
}

/// Compares a member's ring with its newest segment, and changes nothing.
pub(super) fn inspect<F: FileSystem>(
    files: &F,
    member_dir: &Path,
    state: MemberState,
    integrity: DiskIntegrity,
) -> io::Result<FoundJournal> {
    let newest = list_segments(files, member_dir)?.pop();
    let Some(segment) = newest.filter(|_| state.policy == FsyncPolicy::Journal) else {
        return Ok(FoundJournal::Unneeded);
    };
    let path = member_dir.join(JOURNAL_FILE);
    let ring = file::if_present(files.read(&path))?.filter(|ring| ring.len() as u64 == F::RING_BYTES);
    let Some(ring) = ring else { return Ok(FoundJournal::Unusable(path)) };
    let Some(tail) = JournalTail::decode(&ring).map_err(file::error_at("read", &path))? else {
        // A WAL never closes its ring, so a ring without a valid header is new or damaged.
        let is_new = ring[..HEADER_SECTOR_BYTES].iter().all(|byte| *byte == 0);
        return Ok(if is_new { FoundJournal::Unneeded } else { FoundJournal::Unusable(path) });
    };
    Ok(match files.compare(&segment.path, &tail)? {
        // The page cache can keep bytes whose fsync has failed.
        LogFit::Complete if !integrity.may_have_lost_writes() => FoundJournal::Unneeded,
        LogFit::Complete | LogFit::Incomplete => FoundJournal::Completes(segment.path, tail),
        LogFit::Conflict => FoundJournal::Unusable(path),
    })
}
