//! The work that makes a WAL durable. It is handed out as jobs, so that other threads can wait for the disk
//! while the WAL keeps appending.

use super::file_system::{FileSystem, OsFiles};
use super::member_files::{encode_snapshot, read_snapshot};
use super::{Wal, erasure, fsync_times, remove_rdb_file_in, resolve_rdb_path};
use crate::ids::LogIndex;
use crate::node_file::mark_possible_loss;
use crate::raft_group::{GroupSnapshot, LogId, MemberKind, WalBatch};
use aikv_sys::mmap::AppendOnlyFile;
use aikv_sys::{background, file, log};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;

/// A point in a member's WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WalPosition {
    pub(super) segment_seq: u64,
    pub(super) offset: u64,
}

/// Something that needs an fsync.
pub enum SyncTarget<File> {
    /// A segment with new records, and the directory of its member.
    Segment(Arc<File>, PathBuf),
    /// A member's directory with new segments.
    Directory(PathBuf),
}

/// Stores a member's own snapshot, and then deletes the files that the snapshot replaces. The jobs of a
/// member must run in order, and must be finished before a snapshot is installed or the member is removed.
pub struct SnapshotJob<F: FileSystem = OsFiles> {
    files: F,
    member_dir: PathBuf,
    kind: MemberKind,
    /// The log up to the snapshot. Replay relies on its being durable before the snapshot.
    log: Vec<SyncTarget<F::File>>,
    snapshot: Arc<GroupSnapshot>,
    /// The numbers of the segments that stay, without the active one.
    closed_segments: Range<u64>,
    /// See [`WalBatch::last_erased`].
    last_erased: Option<LogId>,
}

impl<F: FileSystem> SnapshotJob<F> {
    /// Returns the index of the snapshot once it is durable.
    ///
    /// # Errors
    /// Returns the first I/O error. The job can then be run again.
    pub fn run(&self) -> io::Result<LogIndex> {
        self.files.sync_or_exit(&self.log)?;
        write_snapshot(&self.files, &self.member_dir, self.kind, &self.snapshot)?;
        let Range { start: first_seq, end: active_seq } = self.closed_segments;
        erasure::remove_segments(&self.files, &self.member_dir, |segment| segment.seq < first_seq)?;
        if let Some(last) = self.last_erased {
            erasure::erase_entries(&self.files, &self.member_dir, last, active_seq)?;
        }
        Ok(self.snapshot.last_included.index)
    }
}

pub(super) fn write_snapshot(
    files: &impl FileSystem,
    member_dir: &Path,
    kind: MemberKind,
    snapshot: &GroupSnapshot,
) -> io::Result<()> {
    let path = member_dir.join("snapshot");
    let old = read_snapshot(files, &path).unwrap_or_default();
    files.write_atomically(&path, &encode_snapshot(snapshot))?;
    // The recorded paths of one file differ if the node directory was renamed.
    let [old_rdb, new_rdb] = [&old.data, &snapshot.data].map(|data| resolve_rdb_path(member_dir, data));
    if kind == MemberKind::Data && old_rdb != new_rdb && !old.data.is_empty() {
        remove_rdb_file_in(files, &old_rdb);
    }
    Ok(())
}

impl<F: FileSystem> Wal<F> {
    /// Returns the end of the written records.
    pub fn position(&self) -> WalPosition {
        WalPosition { segment_seq: self.segments.last().map_or(0, |segment| segment.seq), offset: self.size }
    }

    /// Returns true if the WAL is known to be durable up to `position`.
    pub fn is_synced(&self, position: WalPosition) -> bool {
        position <= self.synced
    }

    /// Returns what must be fsynced to make the WAL durable up to its current position.
    pub fn sync_targets(&self) -> Vec<SyncTarget<F::File>> {
        let position = self.position();
        let active = Some(&self.file).filter(|_| self.size > 0 && !self.is_synced(position));
        let files = self.unsynced_segments.iter().map(|(_, file)| file).chain(active);
        let segments = files.map(|file| SyncTarget::Segment(Arc::clone(file), self.member_dir.clone()));
        let has_new_segment = position.segment_seq > self.synced.segment_seq;
        segments.chain(has_new_segment.then(|| SyncTarget::Directory(self.member_dir.clone()))).collect()
    }

    /// Records that the targets which were returned at `position` have been fsynced.
    pub fn on_synced(&mut self, position: WalPosition) {
        self.synced = self.synced.max(position);
        self.unsynced_segments.retain(|(end, _)| *end > position);
    }

    /// Makes everything durable that has been written.
    ///
    /// # Errors
    /// See [`sync_or_exit`].
    pub fn sync(&mut self) -> io::Result<()> {
        if !self.is_synced(self.position()) {
            self.files.sync_or_exit(&self.sync_targets())?;
            self.on_synced(self.position());
        }
        self.is_sync_due = false;
        Ok(())
    }

    /// Starts a new segment, and gives up the segments that contain no entry after `batch.compact_index`.
    pub(super) fn begin_snapshot(
        &mut self,
        snapshot: &Arc<GroupSnapshot>,
        batch: &WalBatch,
    ) -> io::Result<SnapshotJob<F>> {
        self.roll_segment()?;
        let count =
            self.segments[1..].iter().take_while(|next| next.prev.index <= batch.compact_index).count();
        self.segments.drain(..count);
        Ok(SnapshotJob {
            files: self.files.clone(),
            member_dir: self.member_dir.clone(),
            kind: self.state.kind,
            log: self.sync_targets(),
            snapshot: Arc::clone(snapshot),
            closed_segments: self.segments[0].seq..self.position().segment_seq,
            last_erased: batch.last_erased,
        })
    }
}

/// Fsyncs the targets in parallel, so that several of them take no longer than one.
///
/// Exits the process if the fsync of a segment fails. The kernel reports a writeback error only once and may
/// then drop the dirty pages, so a successful retry would prove nothing. The other nodes continue, and this
/// node recovers the missing entries from them after a restart.
///
/// # Errors
/// Fails if a directory cannot be fsynced.
pub fn sync_or_exit(targets: &[SyncTarget<AppendOnlyFile>]) -> io::Result<()> {
    let Some((first, others)) = targets.split_first() else { return Ok(()) };
    let (sender, results) = channel();
    for target in others {
        let (copy, sender) = (target.duplicate(), sender.clone());
        if background::spawn_thread("aikv-log-sync", move || drop(sender.send(copy.sync()))).is_err() {
            target.sync()?;
        }
    }
    drop(sender);
    first.sync()?;
    results.iter().collect()
}

impl SyncTarget<AppendOnlyFile> {
    fn duplicate(&self) -> Self {
        match self {
            SyncTarget::Segment(file, dir) => SyncTarget::Segment(Arc::clone(file), dir.clone()),
            SyncTarget::Directory(dir) => SyncTarget::Directory(dir.clone()),
        }
    }

    fn sync(&self) -> io::Result<()> {
        fsync_times::measure(1, || match self {
            SyncTarget::Segment(file, member_dir) => {
                file.sync().or_else(|error| exit_after_failed_fsync(file::directory_of(member_dir), &error))
            }
            SyncTarget::Directory(dir) => file::fsync_dir(dir),
        })
    }
}

pub(super) fn exit_after_failed_fsync(node_dir: &Path, error: &io::Error) -> ! {
    if let Err(error) = mark_possible_loss(node_dir) {
        log::error!("Failed to record the fsync failure in {}: {error}", node_dir.display());
    }
    log::error!("Failed to fsync the Raft WAL: {error}. Exiting because the on-disk state is unknown");
    std::process::exit(1);
}
