//! Reads a data member whose node may be running, and changes nothing. `replay` cannot do that: it maps the
//! segments, which needs write access and fails if the node truncates one, or else loads them into memory.

use super::file_system::{FileSystem, OsFiles};
use super::journal::JOURNAL_FILE;
use super::member_files::{FsyncPolicy, MemberState, corrupt, read_snapshot};
use super::record::{RecordError, RecordType, fetch_record, read_record};
use super::{Segment, first_segment_after, list_segments, resolve_rdb_path};
use crate::ids::LogIndex;
use crate::raft_group::{LogId, MemberKind};
use crate::topology::Topology;
use aikv_sys::journal::CompletedLog;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::Path;

/// Returns `None` unless `member_dir` has a valid state file.
pub fn member_kind(member_dir: &Path) -> Option<MemberKind> {
    MemberState::read(&OsFiles, member_dir).ok().map(|state| state.kind)
}

/// Returns true if the node directory is known to belong to a sharded cluster.
pub fn is_sharded_node(dir: &Path) -> bool {
    // The mode never changes, so a snapshot of the topology is enough.
    let read_topology = |member_dir: &Path| {
        member_kind(member_dir).filter(|kind| *kind == MemberKind::Meta)?;
        let snapshot = read_snapshot(&OsFiles, &member_dir.join("snapshot")).ok()?;
        Topology::decode(&String::from_utf8_lossy(&snapshot.data))
    };
    let member_dirs = OsFiles.list(dir).unwrap_or_default();
    member_dirs.iter().filter_map(|dir| read_topology(dir)).any(|topology| topology.mode.is_sharded())
}

struct OpenedSegment {
    segment: Segment,
    log: CompletedLog,
}

/// The location of an entry's commands.
struct Payload {
    segment: usize,
    offset: u64,
    length: usize,
}

/// The entries after a snapshot.
#[derive(Default)]
struct EntryIndex {
    snapshot: LogId,
    entries: Vec<Payload>,
    /// The log conflicts with the snapshot, whose installation is not finished.
    is_superseded: bool,
}

/// The snapshot and the log of a data member at one moment.
pub struct OpenedMember {
    rdb: Option<File>,
    segments: Vec<OpenedSegment>,
    index: EntryIndex,
    /// The reason why the log cannot be read beyond the indexed entries.
    damage: Option<String>,
}

impl OpenedMember {
    /// Opens the member's files, and indexes the entries up to `last_index`, or all of them. That includes
    /// entries beyond the stored commit index, which lags behind the acknowledged writes.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or if the snapshot has changed meanwhile.
    pub fn open(member_dir: &Path, last_index: Option<LogIndex>) -> io::Result<OpenedMember> {
        let state = MemberState::read(&OsFiles, member_dir)?;
        if state.was_discarded {
            return Err(corrupt(member_dir, "the node has discarded a corrupt log; use another node"));
        }
        let snapshot_path = member_dir.join("snapshot");
        let snapshot = read_snapshot(&OsFiles, &snapshot_path)?;
        let rdb_path = (!snapshot.data.is_empty()).then(|| resolve_rdb_path(member_dir, &snapshot.data));
        let rdb = rdb_path.as_deref().map(aikv_sys::file::open).transpose()?;
        let listed = list_segments(&OsFiles, member_dir)?;
        let first = first_segment_after(&listed, snapshot.last_included.index)
            .ok_or_else(|| corrupt(member_dir, "the WAL segments after the snapshot are missing"))?;
        let (mut segments, newest, ring) = (Vec::new(), listed.len() - 1, member_dir.join(JOURNAL_FILE));
        for (number, segment) in listed.into_iter().enumerate().skip(first) {
            let ring = (number == newest && state.policy == FsyncPolicy::Journal).then_some(ring.as_path());
            let log = CompletedLog::open(&segment.path, ring)?;
            segments.push(OpenedSegment { segment, log });
        }
        if read_snapshot(&OsFiles, &snapshot_path)?.last_included != snapshot.last_included {
            return Err(io::Error::other("the node is storing a snapshot; try again"));
        }
        let mut index = EntryIndex { snapshot: snapshot.last_included, ..EntryIndex::default() };
        let mut indexed = segments.iter().enumerate().try_for_each(|(number, file)| index.add(number, file));
        if index.is_superseded {
            index.entries.clear();
        }
        if let Some(last) = last_index {
            index.truncate_after(last);
            if index.last() < last {
                indexed = indexed.and(Err(corrupt(member_dir, format!("the WAL ends before entry {last}"))));
            }
        }
        Ok(OpenedMember { rdb, segments, index, damage: indexed.err().map(|error| error.to_string()) })
    }

    /// Returns the data of the snapshot, or `None` if the log starts with an empty dataset.
    pub fn rdb(&self) -> Option<&File> {
        self.rdb.as_ref()
    }

    /// Returns the index of the last entry that the snapshot includes.
    pub fn snapshot_index(&self) -> LogIndex {
        self.index.snapshot.index
    }

    /// Returns the number of entries after the snapshot.
    pub fn entry_count(&self) -> u64 {
        self.index.entries.len() as u64
    }

    /// Returns true if the member has never had a write.
    pub fn is_empty(&self) -> bool {
        self.rdb.is_none() && self.index.entries.iter().all(|payload| payload.length == 0)
    }

    /// Passes the commands of each entry to `visit`.
    ///
    /// # Errors
    /// Returns the error of `visit` or of a read. Fails with the kind `InvalidData` on reaching damage other
    /// than an incomplete last record.
    pub fn read_entries(&self, visit: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut commands = Vec::new();
        for Payload { segment, offset, length } in &self.index.entries {
            aikv_sys::util::resize_zeroed(&mut commands, *length);
            self.segments[*segment].log.at(*offset).read_exact(&mut commands)?;
            visit(&commands)?;
            commands.clear();
        }
        self.damage.clone().map_or(Ok(()), |damage| Err(io::Error::new(ErrorKind::InvalidData, damage)))
    }
}

impl EntryIndex {
    fn last(&self) -> LogIndex {
        self.snapshot.index + self.entries.len() as u64
    }

    fn truncate_after(&mut self, index: LogIndex) {
        self.entries.truncate(index.0.saturating_sub(self.snapshot.index.0) as usize);
    }

    /// Adds the records of the next segment. As in `replay`, the later record for an index wins.
    fn add(&mut self, number: usize, opened: &OpenedSegment) -> io::Result<()> {
        let Segment { prev, path, .. } = &opened.segment;
        if number > 0 && prev.index != self.last() {
            return Err(corrupt(path, "the WAL entries before this segment are missing"));
        }
        self.is_superseded |= prev.index == self.snapshot.index && *prev != self.snapshot;
        let mut input = BufReader::new(opened.log.at(0));
        let (mut bytes, mut end) = (Vec::new(), 0);
        loop {
            fetch_record(&mut input, &mut bytes)?;
            let record = match read_record(&bytes) {
                Ok(record) if record.header.log_id.index <= self.last() + 1 => record,
                Err(RecordError::Truncated) => return Ok(()),
                _ => return Err(corrupt(path, format!("the WAL record at offset {end} is corrupt"))),
            };
            end += record.size as u64;
            let length = match record.header.record_type {
                RecordType::Normal => record.payload.len(),
                RecordType::ConfChange => 0,
                RecordType::Commit => continue,
            };
            let id = record.header.log_id;
            self.truncate_after(LogIndex(id.index.0.saturating_sub(1)));
            if id.index > self.snapshot.index {
                self.entries.push(Payload { segment: number, offset: end - length as u64, length });
            } else {
                self.is_superseded = id != self.snapshot;
            }
        }
    }
}
