//! The write-ahead log (WAL) of each Raft member, with its state and snapshot files. At run time only the WAL
//! thread calls [`Wal`], so the Raft thread and the main thread never wait for its I/O.
//!
//! ```text
//! cluster/<group>-<member>/state                   member kind, term, vote, lost-tail flag
//!                         /snapshot                log ID, membership, and the data or its RDB path
//!                         /log.<n>.<index>.<term>  WAL segment n, which follows that log ID
//! ```
//!
//! Segments are append-only. When a leader overwrites entries, the new entries are appended, and the later
//! record for an index wins on replay. A segment is deleted once a snapshot covers all of its entries. Each
//! record has a header line that starts with `#`, and the payload of a shard entry is a sequence of RESP
//! commands, so AOF tools can read a shard's segments.

mod fsync_times;
#[cfg(test)]
mod tests;

pub use fsync_times::take_fsync_times_us;

use crate::ids::{GroupId, LogIndex, MemberId, Term};
use crate::multi_raft::RecoveredMember;
use crate::node_file::{DiskIntegrity, LOCK_FILE, PORT_FILE, corruption_error, mark_possible_loss};
use crate::raft_group::storage::LogId;
use crate::raft_group::{GroupSnapshot, MemberKind, MemberLog, WalBatch};
use crate::version::FORMAT_FILE;
use aikv_sys::log;
use aikv_sys::util::checksum::crc64;
use aikv_sys::{file, mmap};
use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, IoSlice, Write as _};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Record types in WAL header lines: a normal entry, a configuration change and a commit index update.
const RECORD_NORMAL: &str = "did";
const RECORD_CONF_CHANGE: &str = "members";
const RECORD_COMMIT: &str = "commit";

/// Minimum number of WAL bytes to map at once when offloading entries. Each batch uses one memory mapping,
/// and the kernel limits their number per process.
const OFFLOAD_BATCH_BYTES: u64 = 8 << 20;

/// One WAL file. `prev` is the last log ID at the time the segment was created.
struct Segment {
    seq: u64,
    prev: LogId,
    path: PathBuf,
}

/// The contents of a member's state file, apart from its kind.
#[derive(Clone, Copy, PartialEq, Eq)]
struct MemberState {
    term: Term,
    vote: Option<MemberId>,
    lost_tail: bool,
}

impl MemberState {
    fn new(hard_state: &HardState, lost_tail: bool) -> MemberState {
        MemberState { term: Term(hard_state.term), vote: MemberId::from_raw(hard_state.vote), lost_tail }
    }
}

/// The position of an entry's payload in the active segment.
struct PayloadLocation {
    log_id: LogId,
    offset: u64,
    length: usize,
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
pub struct Wal {
    member_dir: PathBuf,
    kind: MemberKind,
    segments: Vec<Segment>,
    /// The active segment.
    file: Arc<File>,
    /// Valid bytes in the active segment.
    size: u64,
    /// A failed write left bytes beyond `size`.
    has_torn_write: bool,
    last: LogId,
    commit: LogIndex,
    /// The commit index last recorded in the active segment.
    written_commit: LogIndex,
    state: MemberState,
    /// The state file exists. A member directory without one is ignored at startup.
    has_state_file: bool,
    unsynced: bool,
    /// Data was written since the segment was last submitted for a background fsync.
    needs_background_sync: bool,
    /// Written entries whose payloads are still on the heap.
    pending_offload: Vec<PayloadLocation>,
    /// Payloads that are backed by a mapping of the segment and can replace their heap copies.
    offloaded: Vec<(LogId, Bytes)>,
}

fn member_dir_path(dir: &Path, group: GroupId, member: MemberId) -> PathBuf {
    dir.join(format!("{group:x}-{member:x}"))
}

fn kind_name(kind: MemberKind) -> &'static str {
    match kind {
        MemberKind::Data => "data",
        MemberKind::Meta => "map",
        MemberKind::Witness => "witness",
    }
}

/// Loads all Raft members that are stored in the node directory.
pub fn load_members(dir: &Path, integrity: DiskIntegrity) -> io::Result<Vec<RecoveredMember>> {
    let mut members = Vec::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(members),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let number = |text: &str| u64::from_str_radix(text, 16).ok();
        let Some((group_id, member_id)) =
            name.split_once('-').and_then(|(g, m)| Some((GroupId(number(g)?), MemberId(number(m)?))))
        else {
            continue;
        };
        if entry.path().join("state").exists() {
            let (kind, log) = read_member(&entry.path(), integrity)?;
            members.push(RecoveredMember { group_id, member_id, kind, log });
        }
    }
    Ok(members)
}

/// Removes RDB files that no member's snapshot refers to. A crash can leave such files.
pub fn remove_orphan_snapshots(dir: &Path, members: &[RecoveredMember]) -> io::Result<()> {
    let is_needed = |path: &Path| {
        let name = path.as_os_str().as_encoded_bytes();
        members.iter().any(|member| member.log.snapshot.data[..] == *name)
    };
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if is_rdb_file(&path) && !is_needed(&path) {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// Deletes the cluster state (`CLUSTER RESET`).
pub fn reset_cluster_state(dir: &Path, mode: ResetMode) -> io::Result<()> {
    // Remove the members first. After a crash, what remains is not a valid node, and the next start finishes
    // the reset.
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            remove_member_dir(&path)?;
        }
    }
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let keep = path.ends_with(LOCK_FILE)
            || path.ends_with(PORT_FILE)
            || path.ends_with(FORMAT_FILE)
            || (path.ends_with("node") && mode == ResetMode::Soft);
        if !keep {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// Removes a member's directory, and its RDB file unless another member refers to it.
pub fn remove_member_files(dir: &Path, group: GroupId, member: MemberId) -> io::Result<()> {
    let member_dir = member_dir_path(dir, group, member);
    let data = rdb_path_of(&member_dir);
    remove_member_dir(&member_dir)?;
    // After a forced takeover, the new member starts from the same RDB file.
    let mut others = fs::read_dir(dir)?.flatten().map(|entry| rdb_path_of(&entry.path()));
    if data.is_some() && !others.any(|other| other == data) {
        data.iter().for_each(|data| remove_rdb_file(data));
    }
    Ok(())
}

/// Returns the path of the RDB file that a member's snapshot refers to, if any.
fn rdb_path_of(member_dir: &Path) -> Option<PathBuf> {
    let snapshot = read_snapshot(&member_dir.join("snapshot")).ok()?;
    Some(resolve_rdb_path(member_dir, &snapshot.data)).filter(|path| is_rdb_file(path))
}

fn is_rdb_file(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "rdb")
}

/// Removes an RDB file that is no longer referenced. A failure is only logged.
pub fn remove_rdb_file(path: &Path) {
    if let Err(error) = file::remove(path) {
        log::warn!("Failed to remove snapshot file {}: {error}", path.display());
    }
}

/// Converts the `data` field of a shard snapshot to the path of its RDB file.
pub fn snapshot_data_path(data: &[u8]) -> PathBuf {
    PathBuf::from(OsStr::from_bytes(data))
}

/// Removes the state file first, so that a crash cannot leave a partial member that would still be loaded.
fn remove_member_dir(member_dir: &Path) -> io::Result<()> {
    for removed in [fs::remove_file(member_dir.join("state")), fs::remove_dir_all(member_dir)] {
        removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

// ---- reading ----

fn read_member(member_dir: &Path, integrity: DiskIntegrity) -> io::Result<(MemberKind, MemberLog)> {
    let path = member_dir.join("state");
    let text = fs::read_to_string(&path)?;
    let fields: Vec<&str> = text.split_whitespace().collect();
    let number = |pos: usize| fields.get(pos).and_then(|field| field.parse::<u64>().ok());
    let kind = match fields.first() {
        Some(&"data") => MemberKind::Data,
        Some(&"map") => MemberKind::Meta,
        Some(&"witness") => MemberKind::Witness,
        _ => return Err(corruption_error(&path, "invalid state file: unknown member kind")),
    };
    let (Some(term), Some(vote), Some(lost_tail)) = (number(1), number(2), number(3)) else {
        return Err(corruption_error(&path, "invalid state file: term or vote is missing"));
    };
    let mut log = MemberLog::default();
    // The metadata group fsyncs entries before it acknowledges them, so a power loss cannot lose any.
    let always_syncs = kind == MemberKind::Meta;
    log.lost_tail = lost_tail != 0
        || integrity == DiskIntegrity::Copied
        || (integrity == DiskIntegrity::PowerLoss && !always_syncs);
    log.hard_state.term = term;
    log.hard_state.vote = vote;
    let mut snapshot = read_snapshot(&member_dir.join("snapshot"))?;
    if kind == MemberKind::Data && !snapshot.data.is_empty() {
        // The node directory may have been renamed since the snapshot was written.
        snapshot.data =
            resolve_rdb_path(member_dir, &snapshot.data).into_os_string().into_encoded_bytes().into();
    }
    log.snapshot = Arc::new(snapshot);
    let segments = list_segments(member_dir)?;
    log.base = segments.first().map_or(log.snapshot.last_included, |segment| segment.prev);
    for segment in &segments {
        if segment.prev.index > log.last_id().index.max(log.snapshot.last_included.index) {
            log::error!(
                "Raft WAL has a gap before {}; discarding that segment and all later ones",
                segment.path.display()
            );
            log.lost_tail = true;
            store_state(member_dir, kind, MemberState::new(&log.hard_state, true))?;
            // Entries after a gap are unusable.
            for later in segments.iter().filter(|later| later.seq >= segment.seq) {
                file::remove(&later.path)?;
            }
            break;
        }
        if segment.prev.index > log.last_id().index {
            // An installed snapshot replaced the earlier segments, and a crash prevented their removal.
            log.install_snapshot(Arc::clone(&log.snapshot));
            log.base = segment.prev;
        }
        let is_complete = replay_segment(&segment.path, &mut log)?;
        // Only a truncation in the last segment sets the lost-tail flag. A previous start has already handled
        // any truncation in an earlier segment, because every start persists the flag before it opens a new
        // segment.
        log.lost_tail |=
            !is_complete && !always_syncs && segment.seq == segments.last().map_or(0, |last| last.seq);
    }
    log.recover(kind);
    Ok((kind, log))
}

/// Returns the current path of a snapshot's RDB file: the recorded file name, in the node directory.
fn resolve_rdb_path(member_dir: &Path, data: &[u8]) -> PathBuf {
    let path = snapshot_data_path(data);
    match (member_dir.parent(), path.file_name()) {
        (Some(dir), Some(name)) => dir.join(name),
        _ => path,
    }
}

fn list_segments(member_dir: &Path) -> io::Result<Vec<Segment>> {
    let mut segments = Vec::new();
    for entry in fs::read_dir(member_dir)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let numbers =
            name.strip_prefix("log.").map(|rest| rest.split('.').map_while(|n| n.parse().ok()).collect());
        if let Some([seq, index, term]) = numbers.as_ref().map(|numbers: &Vec<u64>| &numbers[..]) {
            segments.push(Segment {
                seq: *seq,
                prev: LogId { term: Term(*term), index: LogIndex(*index) },
                path,
            });
        }
    }
    segments.sort_by_key(|segment| segment.seq);
    Ok(segments)
}

fn read_snapshot(path: &Path) -> io::Result<GroupSnapshot> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(GroupSnapshot::default()),
        bytes => bytes?,
    };
    let end = bytes
        .iter()
        .position(|byte| *byte == b'\n')
        .ok_or_else(|| corruption_error(path, "snapshot file is truncated"))?;
    let (line, data) = (String::from_utf8_lossy(&bytes[..end]).into_owned(), &bytes[end + 1..]);
    let fields: Vec<&str> = line.split(' ').collect();
    let ids = |field: &str| field.split(',').filter_map(|id| id.parse().ok()).collect::<Vec<u64>>();
    let [index, term, voters, learners, outgoing, next, auto, crc] = fields[..] else {
        return Err(corruption_error(path, "invalid snapshot header"));
    };
    if crc.parse() != Ok(crc64(data)) {
        return Err(corruption_error(path, "snapshot checksum mismatch"));
    }
    let last_included =
        LogId { term: term.parse().unwrap_or_default(), index: index.parse().unwrap_or_default() };
    let conf_state = ConfState {
        voters: ids(voters),
        learners: ids(learners),
        voters_outgoing: ids(outgoing),
        learners_next: ids(next),
        auto_leave: auto == "1",
        ..ConfState::default()
    };
    Ok(GroupSnapshot { last_included, conf_state, data: data.to_vec().into() })
}

/// Returns the contents of a segment, and true if the segment was large enough to be memory-mapped.
fn load_segment_bytes(path: &Path) -> io::Result<(Bytes, bool)> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    if length >= OFFLOAD_BATCH_BYTES
        && let Ok(mapping) = mmap::map_range(&file, 0, length)
    {
        return Ok((mapping, true));
    }
    Ok((fs::read(path)?.into(), false))
}

/// Replays a segment into `log`. Returns false if replay stopped early at a truncated or corrupt record.
fn replay_segment(path: &Path, log: &mut MemberLog) -> io::Result<bool> {
    let (bytes, is_mapped) = load_segment_bytes(path)?;
    let mut rest = &bytes[..];
    while let Some((line, body)) = rest.iter().position(|b| *b == b'\n').map(|end| rest.split_at(end + 1)) {
        let line = String::from_utf8_lossy(line);
        let fields: Vec<&str> = line.trim_end().trim_start_matches("#RAFT:").split(' ').collect();
        let number = |pos: usize| fields.get(pos).and_then(|field| field.parse::<u64>().ok());
        let (Some(commit), Some(index), Some(term), Some(length), Some(crc)) =
            (number(1), number(2), number(3), number(4), number(5))
        else {
            break;
        };
        let Some((data, after)) =
            body.split_at_checked(length as usize).filter(|(data, _)| crc64(data) == crc)
        else {
            break;
        };
        log.hard_state.commit = log.hard_state.commit.max(commit);
        if fields[0] != RECORD_COMMIT {
            let data: Bytes = if is_mapped { bytes.slice_ref(data) } else { data.to_vec().into() };
            let mut entry = Entry { index, term, data: data.clone(), ..Entry::default() };
            if fields[0] == RECORD_CONF_CHANGE {
                entry.set_entry_type(EntryType::EntryConfChangeV2);
            }
            let log_id = LogId::of(&entry);
            if log_id.index > log.last_id().index + 1 {
                return Err(corruption_error(
                    path,
                    &format!("WAL entry {index} does not follow entry {}", log.last_id().index),
                ));
            }
            if log_id.index == log.base.index {
                // This record overwrites the entry that the segment's file name refers to.
                log.base.term = log_id.term;
            }
            log.append(&[entry]);
            if is_mapped {
                log.offload(vec![(log_id, data)]);
            }
        }
        rest = after;
    }
    if !rest.is_empty() {
        log::warn!(
            "Raft WAL segment {}: ignoring {} truncated or corrupt bytes at the end",
            path.display(),
            rest.len()
        );
    }
    Ok(rest.is_empty())
}

// ---- writing ----

impl Wal {
    /// Opens or creates the WAL of a member and starts a new segment. Existing segments are fsynced first, so
    /// that the member never acknowledges recovered entries that are only in the page cache.
    pub fn open(
        dir: &Path,
        group: GroupId,
        member: MemberId,
        kind: MemberKind,
        log: &MemberLog,
    ) -> io::Result<Wal> {
        let member_dir = member_dir_path(dir, group, member);
        fs::create_dir_all(&member_dir)?;
        // A member exists once its first batch has written the state file. Discard any partial earlier
        // attempt.
        let has_state_file = member_dir.join("state").exists();
        if !has_state_file {
            fs::remove_dir_all(&member_dir)?;
            fs::create_dir(&member_dir)?;
        }
        let segments = list_segments(&member_dir)?;
        for segment in &segments {
            file::fsync(&File::open(&segment.path)?)?;
        }
        let last = log.last_id();
        let state = MemberState::new(&log.hard_state, log.lost_tail);
        if has_state_file {
            // Persist the lost-tail flag first: once a newer segment exists, replay no longer reports a
            // truncation in the previous one.
            store_state(&member_dir, kind, state)?;
        }
        let (file, segment) = create_segment(&member_dir, &segments, last)?;
        let mut wal = Wal {
            member_dir,
            kind,
            segments,
            file: Arc::new(file),
            size: 0,
            last,
            commit: LogIndex(log.hard_state.commit),
            written_commit: LogIndex::ZERO,
            state,
            has_state_file,
            unsynced: false,
            needs_background_sync: false,
            pending_offload: Vec::new(),
            offloaded: Vec::new(),
            has_torn_write: false,
        };
        wal.segments.push(segment);
        if log.snapshot.last_included.index > LogIndex(0) && !wal.member_dir.join("snapshot").exists() {
            wal.write_snapshot(&log.snapshot)?;
        }
        file::fsync_dir(&wal.member_dir)?;
        if log.base == last && log.snapshot.last_included == last {
            // Finish a snapshot installation that a crash may have interrupted.
            wal.remove_old_segments()?;
        }
        Ok(wal)
    }

    /// Writes a batch. Term, vote and snapshots are durable on return. Entries are durable on return if the
    /// batch sets `must_sync`, and otherwise after the next [`Wal::sync`].
    pub fn write(&mut self, batch: &WalBatch) -> io::Result<()> {
        if let Some(snapshot) = &batch.install_snapshot {
            self.write_snapshot(snapshot)?;
            self.start_segment(snapshot.last_included)?;
            self.remove_old_segments()?;
        }
        if let Some(state) = &batch.hard_state {
            self.commit = LogIndex(state.commit);
        }
        self.append(batch)?;
        if batch.must_sync {
            self.sync();
        }
        let lost_tail = batch.lost_tail.unwrap_or(self.state.lost_tail);
        let state = match &batch.hard_state {
            Some(hard_state) => MemberState::new(hard_state, lost_tail),
            None => MemberState { lost_tail, ..self.state },
        };
        if state != self.state || !self.has_state_file {
            if (self.state.lost_tail && !lost_tail) || !self.has_state_file {
                self.sync();
            }
            store_state(&self.member_dir, self.kind, state)?;
            self.state = state;
            self.has_state_file = true;
        }
        if let Some(snapshot) = &batch.snapshot {
            self.sync();
            self.write_snapshot(snapshot)?;
            self.start_segment(self.last)?;
            self.remove_compacted_segments(batch.compact_index)?;
        }
        Ok(())
    }

    fn append(&mut self, batch: &WalBatch) -> io::Result<()> {
        let (mut lines, commit) = (Vec::new(), self.commit);
        let mut line = |kind: &str, index: u64, term: u64, data| {
            let (length, crc) = (<[u8]>::len(data), crc64(data));
            lines.push((format!("#RAFT:{kind} {commit} {index} {term} {length} {crc}\r\n"), data));
        };
        for entry in &batch.entries {
            let is_normal = entry.get_entry_type() == EntryType::EntryNormal;
            line(
                if is_normal { RECORD_NORMAL } else { RECORD_CONF_CHANGE },
                entry.index,
                entry.term,
                &entry.data,
            );
        }
        if batch.entries.is_empty() && batch.must_sync && commit > self.written_commit {
            line(RECORD_COMMIT, commit.0, 0, &[]);
        }
        if lines.is_empty() {
            return Ok(());
        }
        self.truncate_torn_write()?;
        let parts = lines.iter().flat_map(|(head, data)| [head.as_bytes(), data]);
        let mut slices: Vec<IoSlice<'_>> = parts.map(IoSlice::new).collect();
        let (written, result) = file::append_vectored(&self.file, self.size, &mut slices);
        if let Err(error) = result {
            self.has_torn_write |= written > 0;
            self.truncate_torn_write()?;
            return Err(error);
        }
        let mut offset = self.size;
        for ((head, data), entry) in lines.iter().zip(&batch.entries) {
            offset += head.len() as u64;
            self.pending_offload.push(PayloadLocation {
                log_id: LogId::of(entry),
                offset,
                length: data.len(),
            });
            offset += data.len() as u64;
        }
        self.size += written as u64;
        self.written_commit = commit;
        self.unsynced = true;
        self.needs_background_sync = true;
        if let Some(entry) = batch.entries.last() {
            self.last = LogId::of(entry);
        }
        Ok(())
    }

    /// Truncates the bytes that a failed write left. Replay would stop at them, and the recorded offsets of
    /// later entries would be wrong.
    fn truncate_torn_write(&mut self) -> io::Result<()> {
        if self.has_torn_write {
            file::truncate(&self.file, self.size)?;
            self.has_torn_write = false;
        }
        Ok(())
    }

    /// Returns memory-mapped payloads of written entries, for `MemberLog::offload`. The result is empty until
    /// enough bytes have accumulated.
    pub fn take_offloaded(&mut self) -> Vec<(LogId, Bytes)> {
        self.map_pending_payloads(OFFLOAD_BATCH_BYTES);
        std::mem::take(&mut self.offloaded)
    }

    /// Maps the payloads in `pending_offload` if they span at least `min_bytes` of the active segment.
    fn map_pending_payloads(&mut self, min_bytes: u64) {
        let Some(from) = self.pending_offload.first().map(|payload| payload.offset) else { return };
        if self.size < from + min_bytes {
            return;
        }
        let pending_offload = std::mem::take(&mut self.pending_offload);
        // If the file system does not support mmap, the payloads stay on the heap.
        let Ok(mapping) = mmap::map_range(&self.file, from, self.size) else { return };
        for PayloadLocation { log_id, offset, length } in pending_offload {
            let start = (offset - from) as usize;
            self.offloaded.push((log_id, mapping.slice(start..start + length)));
        }
    }

    /// Fsyncs the active segment if it has unsynced data. Exits the process on failure; see [`sync_or_exit`].
    pub fn sync(&mut self) {
        if self.unsynced {
            sync_or_exit(&self.file, self.member_dir.parent().unwrap_or(&self.member_dir));
            self.unsynced = false;
            self.needs_background_sync = false;
        }
    }

    /// Returns the active segment if it needs a background fsync. [`Wal::sync`] does not rely on that fsync.
    pub fn file_to_sync(&self) -> Option<Arc<File>> {
        self.needs_background_sync.then(|| Arc::clone(&self.file))
    }

    /// Records that the data written so far was submitted for a background fsync.
    pub fn mark_sync_submitted(&mut self) {
        self.needs_background_sync = false;
    }

    /// Deletes all segments except the active one, after a snapshot has replaced the whole log.
    fn remove_old_segments(&mut self) -> io::Result<()> {
        let old = self.segments.len() - 1;
        self.segments.drain(..old).try_for_each(|old| file::remove(&old.path))
    }

    fn write_snapshot(&self, snapshot: &GroupSnapshot) -> io::Result<()> {
        let ids = |ids: &[u64]| ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
        let GroupSnapshot { last_included, conf_state, data } = snapshot;
        let mut bytes = Vec::new();
        writeln!(
            bytes,
            "{} {} {} {} {} {} {} {}",
            last_included.index,
            last_included.term,
            ids(&conf_state.voters),
            ids(&conf_state.learners),
            ids(&conf_state.voters_outgoing),
            ids(&conf_state.learners_next),
            u8::from(conf_state.auto_leave),
            crc64(data)
        )?;
        bytes.extend_from_slice(data);
        let path = self.member_dir.join("snapshot");
        let old = read_snapshot(&path).unwrap_or_default();
        file::write_atomically(&path, &bytes)?;
        if self.kind == MemberKind::Data && old.data != snapshot.data && !old.data.is_empty() {
            // The previous snapshot's RDB file is no longer referenced.
            remove_rdb_file(&resolve_rdb_path(&self.member_dir, &old.data));
        }
        Ok(())
    }

    /// Starts a new segment whose first entry follows `prev`.
    fn start_segment(&mut self, prev: LogId) -> io::Result<()> {
        let (file, segment) = create_segment(&self.member_dir, &self.segments, prev)?;
        file::fsync_dir(&self.member_dir)?;
        self.map_pending_payloads(OFFLOAD_BATCH_BYTES / 8);
        self.pending_offload.clear();
        self.file = Arc::new(file);
        self.size = 0;
        self.last = prev;
        self.written_commit = LogIndex::ZERO;
        self.has_torn_write = false;
        self.segments.push(segment);
        Ok(())
    }

    /// Deletes the segments that contain no entry after `compact_index`.
    fn remove_compacted_segments(&mut self, compact_index: LogIndex) -> io::Result<()> {
        while self.segments.len() > 1 && self.segments[1].prev.index <= compact_index {
            file::remove(&self.segments.remove(0).path)?;
        }
        Ok(())
    }
}

/// Fsyncs a WAL segment of the node in `dir`, and exits the process if that fails.
///
/// The kernel reports a writeback error only once and may then drop the dirty pages, so a successful retry
/// would prove nothing. The other nodes continue, and this node recovers the missing entries from them after
/// a restart.
pub fn sync_or_exit(segment: &File, dir: &Path) {
    let started_us = aikv_sys::clock::boot_time_us();
    let result = file::fdatasync(segment);
    fsync_times::record(aikv_sys::clock::boot_time_us() - started_us);
    if let Err(error) = result {
        if let Err(error) = mark_possible_loss(dir) {
            log::error!("Failed to record the fsync failure in {}: {error}", dir.join("node").display());
        }
        log::error!("Failed to fsync the Raft WAL: {error}. Exiting because the on-disk state is unknown");
        std::process::exit(1);
    }
}

/// Atomically writes a member's state file: kind, term, vote and lost-tail flag.
fn store_state(member_dir: &Path, kind: MemberKind, state: MemberState) -> io::Result<()> {
    let MemberState { term, vote, lost_tail } = state;
    let vote = MemberId::to_raw(vote);
    let text = format!("{} {term} {vote} {}\n", kind_name(kind), u8::from(lost_tail));
    file::write_atomically(&member_dir.join("state"), text.as_bytes())
}

fn create_segment(member_dir: &Path, existing: &[Segment], prev: LogId) -> io::Result<(File, Segment)> {
    let seq = existing.last().map_or(1, |segment| segment.seq + 1);
    let path = member_dir.join(format!("log.{seq}.{}.{}", prev.index, prev.term));
    Ok((file::open_append(&path)?, Segment { seq, prev, path }))
}
