//! Reads the files of one member, without changing them, and distinguishes a torn tail from corruption.
//!
//! A crash can cut off the last record of the last segment. A power loss can also damage or remove any part
//! of the log that had not been fsynced, which can span segments. Both cases count as a torn tail. Damage
//! anywhere else is corruption, because it affects entries that were already durable.

use super::file_system::FileSystem;
use super::journal::{self, FoundJournal};
use super::member_files::{FsyncPolicy, MemberState, corrupt, missing, read_snapshot};
use super::record::{Record, RecordError, RecordType, read_record, scan_records};
use super::{Segment, list_segments, resolve_rdb_path};
use crate::node_file::DiskIntegrity;
use crate::raft_group::storage::EntryLocation;
use crate::raft_group::{GroupSnapshot, MemberKind, MemberLog};
use aikv_sys::alloc::ledger::Buffer;
use aikv_sys::journal::JournalTail;
use bytes::Bytes;
use raft::eraftpb::EntryType;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A smaller segment is read to the heap. Each start adds a segment, and the number of mappings is limited.
const MIN_MAPPED_BYTES: u64 = 16 << 10;

/// The end of a log that a crash or a power loss left incomplete.
pub(super) struct TornTail {
    pub(crate) path: PathBuf,
    /// The size of the valid part of the segment.
    pub(crate) offset: u64,
    /// The segments after `path`, which no longer continue the log.
    pub(crate) later_segments: Vec<PathBuf>,
}

/// The result of reading a member's files.
pub(super) struct ReplayedLog {
    pub(crate) log: MemberLog,
    pub(crate) journal: FoundJournal,
    /// Refers to the log as the journal completes it.
    pub(crate) torn_tail: Option<TornTail>,
}

/// The contents of a segment.
pub(super) struct SegmentData {
    pub(super) bytes: Bytes,
    is_mapped: bool,
}

/// Reads a member's snapshot and replays its WAL.
///
/// # Errors
/// Fails with the kind `InvalidData` if a file is corrupt, and with `NotFound` if one is missing.
pub(super) fn replay_member(
    files: &impl FileSystem,
    member_dir: &Path,
    state: MemberState,
    integrity: DiskIntegrity,
) -> io::Result<ReplayedLog> {
    let mut log = state.to_empty_log();
    // The metadata group always fsyncs entries before it acknowledges them.
    let syncs_acks = state.kind == MemberKind::Meta || state.policy != FsyncPolicy::EverySecond;
    log.lost_tail |= match integrity {
        DiskIntegrity::Intact | DiskIntegrity::Crashed => false,
        DiskIntegrity::PowerLoss => !syncs_acks,
        DiskIntegrity::Copied => true,
    };
    let journal = journal::inspect(files, member_dir, state, integrity)?;
    log.lost_tail |= matches!(journal, FoundJournal::Unusable(_));
    log.install_snapshot(Arc::new(read_checked_snapshot(files, member_dir, state.kind)?));
    let segments = list_segments(files, member_dir)?;
    if segments.is_empty() && !state.was_discarded {
        return Err(missing(member_dir, "the WAL segments are missing"));
    }
    let (mut torn_tail, mut has_predecessor) = (None, false);
    for (pos, segment) in segments.iter().enumerate() {
        // A crash can leave any subset of the segments that a snapshot has made obsolete.
        let is_covered = |segment: &Segment| segment.prev.index <= log.snapshot.last_included.index;
        let replaces_log = is_covered(segment) && segment.prev != log.last_id();
        if !has_predecessor || replaces_log || segment.prev.index > log.last_id().index {
            if !is_covered(segment) && segments[pos..].iter().any(is_covered) {
                has_predecessor = false;
                continue;
            }
            restart_log_at(segment, segments[..pos].last(), &mut log)?;
        }
        let later = &segments[pos + 1..];
        let may_end_here =
            later.is_empty() || (integrity.may_have_lost_writes() && later.iter().all(Segment::is_early));
        let data = match &journal {
            FoundJournal::Completes(path, tail) if *path == segment.path => {
                SegmentData::load_completed(files, path, tail)?
            }
            _ => SegmentData::load(files, &segment.path)?,
        };
        let valid = if may_end_here { data.map_before_damage(files, &segment.path)? } else { None };
        let offset = valid.as_ref().unwrap_or(&data).replay(&segment.path, &mut log)?;
        has_predecessor = offset == data.bytes.len();
        let is_continued = later.first().is_none_or(|next| !next.is_early() || next.prev == log.last_id());
        let is_covered =
            later.first().is_some_and(|next| next.prev.index <= log.snapshot.last_included.index);
        if (has_predecessor && is_continued) || is_covered {
            continue;
        }
        if may_end_here && data.is_torn_at(offset, integrity) && !has_synced_records(files, later)? {
            let is_interrupted_write = later.is_empty() && data.is_cut_off_at(offset);
            log.lost_tail |= !(is_interrupted_write && can_interrupt_write(state.kind, integrity));
            let later_segments = later.iter().map(|segment| segment.path.clone()).collect();
            torn_tail = Some(TornTail { path: segment.path.clone(), offset: offset as u64, later_segments });
            break;
        }
        if !has_predecessor {
            return Err(corrupt(&segment.path, format!("the WAL record at offset {offset} is corrupt")));
        }
    }
    log.recover();
    Ok(ReplayedLog { log, journal, torn_tail })
}

/// Returns true if a last record that is cut off was never acknowledged, or if the log is flagged anyway. The
/// kernel ends a large write early when the process is killed. After a clean shutdown, no write was running.
fn can_interrupt_write(kind: MemberKind, integrity: DiskIntegrity) -> bool {
    kind == MemberKind::Meta || integrity != DiskIntegrity::Intact
}

/// Returns true if a record in `segments` shows that all segments before them had been fsynced.
fn has_synced_records(files: &impl FileSystem, segments: &[Segment]) -> io::Result<bool> {
    for segment in segments {
        let data = SegmentData::load(files, &segment.path)?;
        if scan_records(&data.bytes).any(|record| record.header.synced_size > 0) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn read_checked_snapshot(
    files: &impl FileSystem,
    member_dir: &Path,
    kind: MemberKind,
) -> io::Result<GroupSnapshot> {
    let mut snapshot = read_snapshot(files, &member_dir.join("snapshot"))?;
    if kind == MemberKind::Data && !snapshot.data.is_empty() {
        // The node directory may have been renamed since the snapshot was written.
        let path = resolve_rdb_path(member_dir, &snapshot.data);
        if !files.exists(&path)? {
            return Err(missing(&path, "the snapshot's data file is missing"));
        }
        files.verify_rdb(&path)?;
        snapshot.data = path.into_os_string().into_encoded_bytes().into();
    }
    Ok(snapshot)
}

/// Drops the entries read so far and continues with `segment`. The snapshot must cover all entries before
/// `segment`.
fn restart_log_at(segment: &Segment, previous: Option<&Segment>, log: &mut MemberLog) -> io::Result<()> {
    if segment.prev.index > log.snapshot.last_included.index {
        let reason = "the WAL entries before this segment are missing";
        return Err(match previous {
            Some(previous) if previous.seq + 1 == segment.seq => corrupt(&segment.path, reason),
            _ => missing(&segment.path, format!("{reason}, with an earlier segment or the file snapshot")),
        });
    }
    log.install_snapshot(Arc::clone(&log.snapshot));
    log.base = segment.prev;
    Ok(())
}

impl SegmentData {
    /// Reads a small segment into memory, and maps a large one.
    pub(super) fn load(files: &impl FileSystem, path: &Path) -> io::Result<SegmentData> {
        if let Some(bytes) = files.map(path, MIN_MAPPED_BYTES) {
            return Ok(SegmentData { bytes, is_mapped: true });
        }
        Ok(SegmentData { bytes: Buffer::from(files.read(path)?).into(), is_mapped: false })
    }

    /// Reads a segment into memory, with the bytes that only its journal has.
    fn load_completed(files: &impl FileSystem, path: &Path, tail: &JournalTail) -> io::Result<SegmentData> {
        let mut bytes = files.read(path)?;
        let missing_bytes = (tail.end() as usize).saturating_sub(bytes.len());
        bytes.reserve_exact(missing_bytes);
        bytes.resize(bytes.len() + missing_bytes, 0);
        tail.overlay(0, &mut bytes);
        Ok(SegmentData { bytes: Buffer::from(bytes).into(), is_mapped: false })
    }

    /// Returns only the valid records if the segment is mapped and damaged. The log keeps its records mapped,
    /// and a torn tail could then not be truncated.
    fn map_before_damage(&self, files: &impl FileSystem, path: &Path) -> io::Result<Option<SegmentData>> {
        if !self.is_mapped {
            return Ok(None);
        }
        let mut size = 0;
        while let Ok(record) = read_record(&self.bytes[size..]) {
            size += record.size;
        }
        if size == self.bytes.len() {
            return Ok(None);
        }
        Ok(Some(match files.map_range(&files.open_append(path)?, 0, size as u64) {
            Some(bytes) => SegmentData { bytes, is_mapped: true },
            None => SegmentData { bytes: Buffer::from(self.bytes[..size].to_vec()).into(), is_mapped: false },
        }))
    }

    /// Replays the records into `log` up to the first invalid one. Returns the size of the valid records.
    fn replay(&self, path: &Path, log: &mut MemberLog) -> io::Result<usize> {
        let mut offset = 0;
        while let Ok(record) = read_record(&self.bytes[offset..]) {
            let (index, last) = (record.header.log_id.index, log.last_id().index);
            if index > last + 1 {
                return Err(corrupt(
                    path,
                    format!("WAL entry {index} at offset {offset} follows entry {last}"),
                ));
            }
            if record.header.record_type != RecordType::Commit {
                self.append_entry(&record, offset, log);
            }
            // A record has the commit index of its whole batch, whose later records may be lost.
            let commit = record.header.commit.min(log.last_id().index);
            log.hard_state.commit = log.hard_state.commit.max(commit.0);
            offset += record.size;
        }
        Ok(offset)
    }

    fn append_entry(&self, record: &Record<'_>, offset: usize, log: &mut MemberLog) {
        let log_id = record.header.log_id;
        let is_conf_change = record.header.record_type == RecordType::ConfChange;
        let entry_type = if is_conf_change { EntryType::EntryConfChangeV2 } else { EntryType::EntryNormal };
        if log_id.index == log.base.index {
            // This record overwrites the entry that the segment's file name refers to.
            log.base.term = log_id.term;
        }
        let end = offset + record.size;
        let payload = end - record.payload.len()..end;
        log.append_record(&self.bytes, &EntryLocation { log_id, entry_type, payload });
    }

    /// Returns true if the segment ends within the record at `offset`. Trailing zeros are treated as
    /// unwritten, because a file system may persist the size of a file before its data.
    fn is_cut_off_at(&self, offset: usize) -> bool {
        let rest = &self.bytes[offset..];
        let length = rest.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        read_record(&rest[..length]).err() == Some(RecordError::Truncated)
    }

    /// Returns true if a crash or a power loss explains the invalid record at `offset`.
    fn is_torn_at(&self, offset: usize, integrity: DiskIntegrity) -> bool {
        let rest = &self.bytes[offset..];
        if !integrity.may_have_lost_writes() {
            return read_record(rest).err() == Some(RecordError::Truncated);
        }
        !scan_records(rest).any(|later| later.header.synced_size > offset as u64)
    }
}
