//! Removes old entries from the files of a member, also from a segment that has newer entries too.

use super::file_system::{FileSystem, OsFiles};
use super::node_dir::{list_member_dirs, member_at, name_of};
use super::record::{RecordType, read_record};
use super::replay::SegmentData;
use super::{Segment, Wal, list_segments, member_kind};
use crate::ids::{LogIndex, ShardId};
use crate::raft_group::{LogId, MemberKind};
use aikv_sys::clock::UnixMs;
use aikv_sys::file;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

/// Returns when the oldest segment of a shard member in the node directory `dir` was started.
pub fn oldest_segment_time(dir: &Path) -> Option<UnixMs> {
    let mut member_dirs = list_member_dirs(dir).ok()?;
    member_dirs.retain(|member_dir| member_kind(member_dir) != Some(MemberKind::Meta));
    let segments = member_dirs.iter().filter_map(|member_dir| list_segments(&OsFiles, member_dir).ok());
    file::oldest_time(segments.flatten().map(|segment| segment.path))
}

impl Wal {
    /// Returns for each shard the index up to which the node directory `dir` has no entries.
    ///
    /// # Errors
    /// Fails if a directory cannot be listed.
    pub fn log_starts(dir: &Path) -> io::Result<BTreeMap<ShardId, LogIndex>> {
        let mut starts = BTreeMap::new();
        for member_dir in list_member_dirs(dir)? {
            let Some(shard) = member_at(&member_dir).and_then(|it| it.group_id.shard_id()) else { continue };
            for segment in list_segments(&OsFiles, &member_dir)? {
                let start = starts.entry(shard).or_insert(segment.prev.index);
                *start = segment.prev.index.min(*start);
            }
        }
        Ok(starts)
    }
}

/// Deletes the segments for which `is_obsolete` holds, and what a crash has left of their temporary files.
/// Goes by the directory, because [`erase_entries`] changes the name of a segment.
pub(super) fn remove_segments(
    files: &impl FileSystem,
    member_dir: &Path,
    is_obsolete: impl Fn(&Segment) -> bool,
) -> io::Result<()> {
    let mut paths = files.list(member_dir)?;
    paths.retain(|path| {
        Segment::at(Path::new(file::final_name(path))).is_some_and(|found| is_obsolete(&found))
    });
    paths.sort_by_key(|path| Segment::at(path).map(|segment| segment.seq));
    paths.iter().try_for_each(|path| files.remove(path))
}

/// Replaces the segment that has the entry `last` with a copy of its later records, and deletes the segments
/// before it. The stored snapshot must cover `last`, and the segments before `active_seq` must be durable.
///
/// The copy has the number of the original. A crash can leave both, which replay accepts in either order,
/// because the snapshot covers the start of each.
pub(super) fn erase_entries(
    files: &impl FileSystem,
    member_dir: &Path,
    last: LogId,
    active_seq: u64,
) -> io::Result<()> {
    // The names do not show where the entry is, because a leader can have overwritten it in a later segment.
    for segment in list_segments(files, member_dir)?.iter().rev().filter(|segment| segment.seq < active_seq) {
        let data = SegmentData::load(files, &segment.path)?;
        if let Some(end) = end_of_entries(&data.bytes, last.index) {
            let name = format!("log.{}.{}.{}", segment.seq, last.index, last.term);
            files.write_atomically(&member_dir.join(&name), &data.bytes[end..])?;
            let is_obsolete = |other: &Segment| other.seq <= segment.seq && name_of(&other.path) != name;
            remove_segments(files, member_dir, is_obsolete)?;
            break;
        }
    }
    files.fsync_dir(member_dir)
}

/// Returns the end of the last record of an entry up to `index`, or `None` if there is no such record.
fn end_of_entries(records: &[u8], index: LogIndex) -> Option<usize> {
    let (mut offset, mut end) = (0, None);
    while let Ok(record) = read_record(&records[offset..]) {
        offset += record.size;
        if record.header.record_type != RecordType::Commit && record.header.log_id.index <= index {
            end = Some(offset);
        }
    }
    end
}
