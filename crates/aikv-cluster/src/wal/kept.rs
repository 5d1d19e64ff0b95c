//! Keeps the files of a data member that is about to be discarded, although it may have acknowledged writes
//! that no other node has. The copy consists of hard links, so making it needs neither time nor disk space.
//!
//! ```text
//! kept-shard-<group>-<member>/member/   the member's directory
//!                            /*.rdb     the data of its snapshot
//! ```
//!
//! A generation of the history has the same layout.

use super::file_system::OsFiles;
use super::member_files::read_snapshot;
use super::node_dir::{list_member_files, list_snapshots};
use super::{OpenedMember, Wal, first_segment_after, list_segments, member_dir_path, rdb_path_of};
use crate::ids::LogIndex;
use crate::multi_raft::GroupMember;
use crate::raft_group::{MemberKind, WalBatch};
use aikv_sys::{file, log};
use std::io;
use std::path::{Path, PathBuf};

const MEMBER_DIR: &str = "member";

/// Copies a member of the node directory `dir` to a directory next to `dir`, and logs a warning. Does nothing
/// if the member has no files or has already been copied.
///
/// # Errors
/// Returns the first I/O error. The member must then not be deleted.
pub fn keep_member(dir: &Path, GroupMember { group_id, member_id }: GroupMember) -> io::Result<()> {
    let member_dir = member_dir_path(dir, group_id, member_id);
    let kept = std::path::absolute(dir)?.with_file_name(format!("kept-shard-{group_id:x}-{member_id:x}"));
    if file::exists(&kept)? || !file::exists(&member_dir)? {
        return Ok(());
    }
    let partial = kept.with_extension("partial");
    if file::exists(&partial)? {
        file::remove_dir_all(&partial)?;
    }
    // As in the node directory, the files can contain password hashes.
    file::create_private_dirs(&partial.join(MEMBER_DIR))?;
    for path in list_member_files(&member_dir)? {
        link_into(&path, &partial.join(MEMBER_DIR))?;
    }
    let snapshots = match rdb_path_of(&member_dir) {
        // A corrupt snapshot file cannot name its data, and a retry would not help.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => list_snapshots(dir)?,
        rdb => rdb?.into_iter().collect(),
    };
    for rdb in snapshots {
        if file::exists(&rdb)? {
            link_into(&rdb, &partial)?;
        }
    }
    [&partial.join(MEMBER_DIR), &partial].into_iter().try_for_each(|dir| file::fsync_dir(dir))?;
    file::rename_durably(&partial, &kept)?;
    log::warn!(
        "Discarding this node's data of shard {group_id:x}, which may include acknowledged writes that no \
         other node has. A copy is in {0}; delete it when you no longer need it. To convert it to an RDB \
         file, run: aikv restore {0} --data-dir rescued",
        kept.display()
    );
    Ok(())
}

/// Returns true if a data member is known to have never had a write.
pub fn is_member_empty(dir: &Path, GroupMember { group_id, member_id }: GroupMember) -> bool {
    let opened = OpenedMember::open(&member_dir_path(dir, group_id, member_id), None);
    opened.is_ok_and(|member| member.is_empty() && member.read_entries(&mut |_| Ok(())).is_ok())
}

fn link_into(path: &Path, dir: &Path) -> io::Result<()> {
    let link = dir.join(path.file_name().unwrap_or_default());
    file::link_or_copy(path, &link)?;
    file::fsync(&file::open(&link)?)
}

/// The snapshot and log of a data member, which a newer snapshot is about to replace.
pub struct ReplacedLog {
    member_dir: PathBuf,
    /// Every snapshot starts a new segment, so the segments up to this one no longer grow.
    last_segment_seq: u64,
    /// The index of the new snapshot. `None` if that comes from the leader, and does not continue this log.
    pub last_index: Option<LogIndex>,
}

impl Wal {
    /// Returns the log that `batch` replaces, if any. Call this before writing the batch.
    pub fn log_replaced_by(&self, batch: &WalBatch) -> Option<ReplacedLog> {
        let last_index = match (&batch.install_snapshot, &batch.snapshot) {
            (Some(_), _) => None,
            (None, Some(snapshot)) if batch.last_erased.is_none() => Some(snapshot.last_included.index),
            (None, _) => return None,
        };
        (self.state.kind == MemberKind::Data && self.last.index > LogIndex::ZERO).then(|| ReplacedLog {
            member_dir: self.member_dir.clone(),
            last_segment_seq: self.position().segment_seq,
            last_index,
        })
    }
}

impl ReplacedLog {
    /// Hard-links the files into the directory `kept`. Must run after the member's earlier snapshots have
    /// been stored, and before the new one.
    ///
    /// # Errors
    /// Returns the first I/O error. Nothing is ever copied.
    pub fn link_into(&self, kept: &Path) -> io::Result<()> {
        let link =
            |path: &Path, dir: &Path| file::hard_link(path, &dir.join(path.file_name().unwrap_or_default()));
        let (kept_member, snapshot) = (kept.join(MEMBER_DIR), self.member_dir.join("snapshot"));
        file::create_dirs_durably(&kept_member)?;
        let mut segments = list_segments(&OsFiles, &self.member_dir)?;
        segments.retain(|segment| segment.seq <= self.last_segment_seq);
        let first = first_segment_after(&segments, read_snapshot(&OsFiles, &snapshot)?.last_included.index);
        for segment in &segments[first.unwrap_or(0)..] {
            link(&segment.path, &kept_member)?;
        }
        link(&self.member_dir.join("state"), &kept_member)?;
        if file::exists(&snapshot)? {
            link(&snapshot, &kept_member)?;
        }
        if let Some(rdb) = rdb_path_of(&self.member_dir)? {
            link(&rdb, kept)?;
        }
        file::fsync_dir(&kept_member)
    }
}
