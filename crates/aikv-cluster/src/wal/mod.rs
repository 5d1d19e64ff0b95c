//! The write-ahead log (WAL) of each Raft member, with its state and snapshot files. A [`Wal`] write can
//! block, so the server writes to a WAL only where blocking cannot delay heartbeats or the main thread.
//!
//! ```text
//! cluster/<group>-<member>/state                   member kind, term, vote and recovery flags
//!                         /owner                   the ID of the member's node
//!                         /snapshot                log ID, membership, and the data or its RDB path
//!                         /log.<n>.<index>.<term>  WAL segment n, which follows that log ID
//!                         /journal                 the ring of the newest segment, while the node runs
//! ```
//!
//! The name of a segment ends with `.early` if the segment was started before the previous ones were durable.
//!
//! Segments are append-only. When a leader overwrites entries, the new entries are appended, and the later
//! record for an index wins on replay. A segment is deleted once a snapshot covers all of its entries. Each
//! record has a header line that starts with `#`, and the payload of a shard entry is a sequence of RESP
//! commands, so AOF tools can read a shard's segments.
//!
//! - `log_ends`: records the end of each log, and checks it at the next start.
//! - `durability`: fsyncs and local snapshots, which can run on other threads.
//! - `erasure`: removes old entries from the disk by a deadline.
//! - `file_system`: the file operations, which the simulator replaces.
//! - `journal`: makes the active segment durable through a ring, and completes it after a power loss.
//! - `node_dir`: creates and deletes members.
//! - `offload`: indexes the written entries, so that the log can drop its copies.
//! - `record`: the format of WAL records.
//! - `member_files`: the formats of the state and snapshot files.
//! - `kept`: keeps a copy of a member that is discarded, or of a log that a snapshot replaces.
//! - `opened`: reads a member whose node may be running, for the tools.
//! - `replay`: reads one member's files, and distinguishes a torn tail (an incomplete write at the end of the
//!   log) from corruption.
//! - `load`: reads all members at startup, and sets corrupt files aside if the other nodes of the shard can
//!   replace their contents.

mod durability;
mod erasure;
pub(crate) mod file_system;
mod fsync_times;
#[cfg(test)]
mod index_tests;
mod journal;
mod kept;
mod load;
mod log_ends;
mod member_files;
mod node_dir;
mod offload;
mod opened;
mod record;
mod replay;
#[cfg(test)]
mod tests;

pub use durability::{SnapshotJob, SyncTarget, WalPosition, sync_or_exit};
pub use erasure::oldest_segment_time;
pub use fsync_times::{latest_fsync_time_us, running_fsync_time_us, take_fsync_times_us};
pub use kept::{ReplacedLog, is_member_empty, keep_member};
pub use log_ends::{LogEndRecorder, record_clean_stop};
pub(crate) use node_dir::list_member_dirs;
pub use node_dir::{create_members, remove_member_files, reset_cluster_state};
pub use opened::{OpenedMember, is_sharded_node, member_kind};
pub use record::read_payloads;

use crate::ids::{GroupId, LogIndex, MemberId, Term};
use crate::raft_group::storage::LogId;
use crate::raft_group::{Chunk, GroupSnapshot, MemberKind, MemberLog, WalBatch};
use aikv_sys::file;
use aikv_sys::journal::JournalSlot;
use aikv_sys::log;
use file_system::{FileSystem, OsFiles};
#[cfg(test)]
pub(crate) use load::load_member;
pub use load::{InspectedDir, inspect_node_dir};
pub use member_files::{FsyncPolicy, SharedFsyncPolicy, read_rdb_file};
use member_files::{MemberState, read_snapshot};
use offload::Offloader;
use raft::eraftpb::Entry;
use record::RecordHeader;
use std::ffi::OsStr;
use std::io::{self, IoSlice};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Size at which a new segment starts. Compaction frees disk space only in whole segments.
const SEGMENT_BYTES: u64 = 64 << 20;

const EARLY_SUFFIX: &str = ".early";

/// One WAL file. `prev` is the last log ID at the time the segment was created.
struct Segment {
    seq: u64,
    prev: LogId,
    path: PathBuf,
}

impl Segment {
    /// Returns `None` unless `path` has the name of a segment.
    fn at(path: &Path) -> Option<Segment> {
        let name = node_dir::name_of(path);
        let numbers = name.strip_suffix(EARLY_SUFFIX).unwrap_or(name).strip_prefix("log.")?.split('.');
        let numbers: Vec<u64> = numbers.map(|text| text.parse().ok()).collect::<Option<_>>()?;
        let [seq, index, term] = numbers[..] else { return None };
        Some(Segment { seq, prev: LogId { term: Term(term), index: LogIndex(index) }, path: path.to_owned() })
    }

    /// Returns true if a power loss can have left this segment and removed the end of the previous ones.
    fn is_early(&self) -> bool {
        self.path.as_os_str().as_bytes().ends_with(EARLY_SUFFIX.as_bytes())
    }
}

/// The variant of `CLUSTER RESET`, for [`reset_cluster_state`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetMode {
    /// `CLUSTER RESET SOFT`: the node keeps its ID.
    Soft,
    /// `CLUSTER RESET HARD`: also deletes the node file, and thus the node ID.
    Hard,
}

/// The write-ahead log of one Raft member, together with its state and snapshot files.
pub struct Wal<F: FileSystem = OsFiles> {
    files: F,
    member_dir: PathBuf,
    segments: Vec<Segment>,
    /// The active segment.
    file: Arc<F::File>,
    /// Valid bytes in the active segment.
    size: u64,
    /// The records and the segments up to this position are known to be durable.
    synced: WalPosition,
    /// The earlier segments that still need an fsync, each with its end.
    unsynced_segments: Vec<(WalPosition, Arc<F::File>)>,
    /// The ring of the active segment, which can make records beyond `synced` survive a power loss.
    journal: JournalSlot<F::Ring>,
    /// A batch with `must_sync` was written. Consecutive batches share one fsync.
    is_sync_due: bool,
    /// A failed write left bytes beyond `size`.
    has_torn_write: bool,
    last: LogId,
    commit: LogIndex,
    /// The commit index last recorded in the active segment.
    written_commit: LogIndex,
    state: MemberState,
    /// The state file exists. A member directory without one is set aside at startup.
    has_state_file: bool,
    offloader: Offloader,
}

fn member_dir_path(dir: &Path, group: GroupId, member: MemberId) -> PathBuf {
    dir.join(format!("{group:x}-{member:x}"))
}

/// Returns the path of the RDB file that a member's snapshot refers to, if any.
fn rdb_path_of(member_dir: &Path) -> io::Result<Option<PathBuf>> {
    let snapshot = read_snapshot(&OsFiles, &member_dir.join("snapshot"))?;
    let path = resolve_rdb_path(member_dir, &snapshot.data);
    Ok(path.extension().is_some_and(|end| end == "rdb").then_some(path))
}

/// Removes an RDB file that is no longer referenced. A failure is only logged.
pub fn remove_rdb_file(path: &Path) {
    remove_rdb_file_in(&OsFiles, path);
}

fn remove_rdb_file_in(files: &impl FileSystem, path: &Path) {
    if let Err(error) = files.remove(path) {
        log::warn!("Failed to remove snapshot file {}: {error}", path.display());
    }
}

/// Converts the `data` field of a shard snapshot to the path of its RDB file.
pub fn snapshot_data_path(data: &[u8]) -> PathBuf {
    PathBuf::from(OsStr::from_bytes(data))
}

/// Returns the current path of a snapshot's RDB file. The node directory may have been renamed, so only the
/// file name is taken from the recorded path.
fn resolve_rdb_path(member_dir: &Path, data: &[u8]) -> PathBuf {
    let path = snapshot_data_path(data);
    match (member_dir.parent(), path.file_name()) {
        (Some(dir), Some(name)) => dir.join(name),
        _ => path,
    }
}

fn list_segments(files: &impl FileSystem, member_dir: &Path) -> io::Result<Vec<Segment>> {
    let mut segments: Vec<_> = files.list(member_dir)?.iter().filter_map(|path| Segment::at(path)).collect();
    segments.sort_by_key(|segment| segment.seq);
    Ok(segments)
}

/// Returns the position of the first segment that is needed to read the entries after `index`.
fn first_segment_after(segments: &[Segment], index: LogIndex) -> Option<usize> {
    segments.iter().rposition(|segment| segment.prev.index <= index)
}

// ---- writing ----

impl Wal {
    /// Opens or creates the WAL of a member and starts a new segment. Existing segments are fsynced first, so
    /// that the member never acknowledges recovered entries that are only in the page cache.
    ///
    /// # Errors
    /// Fails if the member's files cannot be created, read or fsynced.
    pub fn open(
        dir: &Path,
        group: GroupId,
        member: MemberId,
        kind: MemberKind,
        log: &MemberLog,
    ) -> io::Result<Wal> {
        Wal::open_in(OsFiles, member_dir_path(dir, group, member), kind, log)
    }
}

impl<F: FileSystem> Wal<F> {
    pub(crate) fn open_in(
        files: F,
        member_dir: PathBuf,
        kind: MemberKind,
        log: &MemberLog,
    ) -> io::Result<Wal<F>> {
        // A member exists once its first batch has written the state file. If that file is missing, discard
        // any files left by an interrupted attempt to create the member.
        let has_state_file = files.exists(&member_dir.join("state"))?;
        if !has_state_file {
            files.create_empty_dir(&member_dir)?;
            files.fsync_dir(file::directory_of(&member_dir))?;
        }
        let segments = list_segments(&files, &member_dir)?;
        for segment in &segments {
            let file = Arc::new(files.open_append(&segment.path)?);
            files.sync_or_exit(&[SyncTarget::Segment(file, member_dir.clone())])?;
        }
        if segments.iter().any(Segment::is_early) {
            files.fsync_dir(&member_dir)?;
        }
        let last = log.last_id();
        let state = MemberState::of(kind, log);
        if has_state_file {
            // Persist the lost-tail flag now. The flag means that acknowledged entries may be missing. The
            // node file records a power loss only until all WALs are open. After that, the flag is the only
            // record of the loss.
            state.store(&files, &member_dir)?;
        }
        journal::remove_ring(&files, &member_dir)?;
        let (file, segment) = create_segment(&files, &member_dir, &segments, last, "")?;
        let mut wal = Wal {
            files,
            member_dir,
            segments,
            file: Arc::new(file),
            size: 0,
            synced: WalPosition { segment_seq: segment.seq, offset: 0 },
            unsynced_segments: Vec::new(),
            journal: JournalSlot::Absent,
            is_sync_due: false,
            last,
            commit: LogIndex(log.hard_state.commit),
            written_commit: LogIndex::ZERO,
            state,
            has_state_file,
            offloader: Offloader::default(),
            has_torn_write: false,
        };
        wal.segments.push(segment);
        if log.snapshot.last_included.index > LogIndex(0)
            && !wal.files.exists(&wal.member_dir.join("snapshot"))?
        {
            wal.write_snapshot(&log.snapshot)?;
        }
        wal.files.fsync_dir(&wal.member_dir)?;
        if log.base == last && log.snapshot.last_included == last {
            // Finish a snapshot installation that a crash may have interrupted.
            wal.remove_old_segments()?;
        }
        Ok(wal)
    }

    /// Writes a batch. Term, vote and a snapshot from the leader are durable on return. For the entries, see
    /// [`Wal::prepare_acks`]. Returns a job if the batch has a local snapshot.
    ///
    /// # Errors
    /// Returns the first I/O error. Part of the batch may have been written.
    pub fn write(&mut self, batch: &WalBatch) -> io::Result<Option<SnapshotJob<F>>> {
        if let Some(snapshot) = &batch.install_snapshot {
            // Replay accepts a torn tail only at the end of the log, and the new segment will follow it.
            self.sync()?;
            self.write_snapshot(snapshot)?;
            self.start_segment(snapshot.last_included, "")?;
            self.files.fsync_dir(&self.member_dir)?;
            self.on_synced(self.position());
            self.remove_old_segments()?;
        } else if self.size >= SEGMENT_BYTES {
            self.roll_segment()?;
        }
        if let Some(state) = &batch.hard_state {
            self.commit = LogIndex(state.commit);
        }
        for chunk in &batch.copied_chunks {
            self.append(&chunk.entries_from(LogIndex::ZERO).collect::<Vec<_>>())?;
        }
        if !batch.entries.is_empty() || (batch.must_sync && self.commit > self.written_commit) {
            self.append(&batch.entries)?;
        }
        self.is_sync_due |= batch.must_sync;
        let state = self.state.after(batch);
        if (self.state.lost_tail && !state.lost_tail) || !self.has_state_file {
            self.sync()?;
        }
        self.store_state(state)?;
        batch.snapshot.as_ref().map(|snapshot| self.begin_snapshot(snapshot, batch)).transpose()
    }

    /// Makes the written batches as durable as `policy` and their `must_sync` demand. Call this before
    /// acknowledging them.
    ///
    /// The state file records the policy, so that the next start knows whether a power loss can have removed
    /// acknowledged entries. The recorded policy changes to [`FsyncPolicy::Always`] only after an fsync. The
    /// recorded policy changes away from `Always` before any entry is acknowledged without an fsync.
    ///
    /// # Errors
    /// Fails if the state file or the journal cannot be written.
    pub fn prepare_acks(&mut self, policy: FsyncPolicy) -> io::Result<()> {
        let policy = match policy {
            FsyncPolicy::Journal if self.commit_through_journal()? => return Ok(()),
            FsyncPolicy::Journal => FsyncPolicy::Always,
            other => other,
        };
        self.remove_journal()?;
        if policy == FsyncPolicy::Always || self.is_sync_due {
            self.sync()?;
        }
        if self.has_state_file { self.store_state(MemberState { policy, ..self.state }) } else { Ok(()) }
    }

    fn store_state(&mut self, state: MemberState) -> io::Result<()> {
        if state != self.state || !self.has_state_file {
            state.store(&self.files, &self.member_dir)?;
            self.state = state;
            self.has_state_file = true;
        }
        Ok(())
    }

    /// Writes a record for each entry, or a commit record if there are no entries.
    fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
        let is_active_synced = self.synced.segment_seq == self.position().segment_seq;
        let (commit, synced_size) = (self.commit, if is_active_synced { self.synced.offset } else { 0 });
        let record = |entry| RecordHeader::new(entry, commit, synced_size).encode();
        let mut lines: Vec<(String, &[u8])> =
            entries.iter().map(|entry| (record(Some(entry)), &entry.data[..])).collect();
        if entries.is_empty() {
            lines.push((record(None), &[]));
        }
        self.truncate_torn_write()?;
        let parts = lines.iter().flat_map(|(head, data)| [head.as_bytes(), data]);
        let mut slices: Vec<IoSlice<'_>> = parts.map(IoSlice::new).collect();
        let (written, result) = self.files.append(&self.file, self.size, &mut slices);
        if let Err(error) = result {
            self.has_torn_write |= written > 0;
            self.truncate_torn_write()?;
            return Err(error);
        }
        let mut offset = self.size;
        for ((head, data), entry) in lines.iter().zip(entries) {
            offset += head.len() as u64;
            self.offloader.add(entry, offset);
            offset += data.len() as u64;
        }
        self.size += written as u64;
        self.written_commit = commit;
        if let Some(entry) = entries.last() {
            self.last = LogId::of(entry);
        }
        Ok(())
    }

    /// Truncates the bytes that a failed write left behind. Otherwise replay would stop at those bytes, and
    /// the recorded offsets of later entries would be wrong.
    fn truncate_torn_write(&mut self) -> io::Result<()> {
        if self.has_torn_write {
            self.files.truncate(&self.file, self.size)?;
            self.has_torn_write = false;
        }
        Ok(())
    }

    /// Returns the index of newly written entries, for `MemberLog::offload`. The result is empty until enough
    /// entries have accumulated.
    pub fn take_offloaded(&mut self) -> Vec<Chunk> {
        if self.offloader.is_due(self.size) {
            self.map_written_entries();
        }
        self.offloader.take_mapped()
    }

    fn map_written_entries(&mut self) {
        self.offloader.map_until(self.size, |from| self.files.map_range(&self.file, from, self.size));
    }

    /// Deletes all segments except the active one, after a snapshot has replaced the whole log.
    fn remove_old_segments(&mut self) -> io::Result<()> {
        let active_seq = self.position().segment_seq;
        self.segments.retain(|segment| segment.seq == active_seq);
        erasure::remove_segments(&self.files, &self.member_dir, |segment| segment.seq < active_seq)
    }

    fn write_snapshot(&self, snapshot: &GroupSnapshot) -> io::Result<()> {
        durability::write_snapshot(&self.files, &self.member_dir, self.state.kind, snapshot)
    }

    /// Continues the log in a new segment. Waits for the disk only if the acknowledgments do so anyway.
    fn roll_segment(&mut self) -> io::Result<()> {
        self.truncate_torn_write()?;
        if self.is_sync_due || self.state.policy != FsyncPolicy::EverySecond {
            self.sync()?;
        }
        let (end, file) = (self.position(), Arc::clone(&self.file));
        if self.is_synced(end) {
            return self.start_segment(self.last, "");
        }
        self.start_segment(self.last, EARLY_SUFFIX)?;
        self.unsynced_segments.push((end, file));
        Ok(())
    }

    /// Starts a new segment whose first entry follows `prev`.
    fn start_segment(&mut self, prev: LogId, suffix: &str) -> io::Result<()> {
        self.remove_journal()?;
        self.journal = JournalSlot::Absent;
        let (file, segment) = create_segment(&self.files, &self.member_dir, &self.segments, prev, suffix)?;
        self.map_written_entries();
        self.offloader.start_segment();
        self.file = Arc::new(file);
        self.size = 0;
        self.last = prev;
        self.written_commit = LogIndex::ZERO;
        self.has_torn_write = false;
        self.segments.push(segment);
        Ok(())
    }
}

fn create_segment<F: FileSystem>(
    files: &F,
    member_dir: &Path,
    existing: &[Segment],
    prev: LogId,
    suffix: &str,
) -> io::Result<(F::File, Segment)> {
    let seq = existing.last().map_or(1, |segment| segment.seq + 1);
    let path = member_dir.join(format!("log.{seq}.{}.{}{suffix}", prev.index, prev.term));
    Ok((files.open_append(&path)?, Segment { seq, prev, path }))
}
