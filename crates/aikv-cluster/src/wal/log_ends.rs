//! The record of where each member's log ends. Nothing else shows that the newest segment is missing or has
//! been shortened, or that a witness is missing.
//!
//! ```text
//! <node ID> <incarnation>
//! <group>-<member> <number of the newest segment> <its length>
//! ```
//!
//! Only a clean stop knows the lengths. A running node writes 0 for them, and for the incarnation.

use super::file_system::OsFiles;
use super::member_files::missing;
use super::node_dir::{list_member_dirs, name_of, remove_durably};
use super::{Wal, WalPosition, list_segments};
use crate::ids::NodeId;
use crate::node_file::{LOG_ENDS_FILE, NodeIdentity, corruption_error};
use aikv_sys::{file, log};
use std::io;
use std::path::{Path, PathBuf};

/// Keeps the record current while the node runs. The record may lag behind the logs, but never lists a
/// segment that a power loss can remove.
pub struct LogEndRecorder {
    path: PathBuf,
    node_id: NodeId,
    /// The segment numbers in the record, in the order of the members.
    recorded: Vec<u64>,
}

impl LogEndRecorder {
    /// Leaves the record of the last run in place until the first update.
    pub fn new(dir: &Path, node_id: NodeId) -> LogEndRecorder {
        LogEndRecorder { path: dir.join(LOG_ENDS_FILE), node_id, recorded: Vec::new() }
    }

    /// Records the newest durable segment of each of the node's members, if one has changed. Waits for no
    /// fsync, and only logs a failure, because an old or empty record is merely weaker.
    pub fn update<'a>(&mut self, wals: impl Iterator<Item = &'a Wal> + Clone) {
        let members = wals.filter(|wal| wal.has_state_file);
        let segments = members.clone().map(|wal| wal.synced.segment_seq);
        if segments.clone().eq(self.recorded.iter().copied()) {
            return;
        }
        self.recorded = segments.collect();
        let mut text = format!("{} 0\n", self.node_id);
        for wal in members {
            text += &format!("{} {} 0\n", name_of(&wal.member_dir), wal.synced.segment_seq);
        }
        let temporary = file::temp_path(&self.path);
        let written = file::create(&temporary).and_then(|new| file::append(&new, 0, text.as_bytes()).1);
        if let Err(error) = written.and_then(|()| file::rename(&temporary, &self.path)) {
            file::remove_if_exists(&temporary);
            log::warn!("Failed to record the end of the Raft logs: {error}");
        }
    }

    /// Removes the record until the next update. Must precede the removal of a member.
    ///
    /// # Errors
    /// Fails if the file cannot be removed durably.
    pub fn withdraw(&mut self) -> io::Result<()> {
        self.recorded.clear();
        remove_durably(&self.path)
    }
}

fn end_of_log(member_dir: &Path) -> io::Result<Option<WalPosition>> {
    let Some(newest) = list_segments(&OsFiles, member_dir)?.pop() else { return Ok(None) };
    let end = |found: std::fs::Metadata| WalPosition { segment_seq: newest.seq, offset: found.len() };
    Ok(file::metadata(&newest.path)?.map(end))
}

/// Writes the record with the lengths. All WALs must be fsynced and closed.
///
/// # Errors
/// Returns the first I/O error.
pub fn record_clean_stop(dir: &Path, identity: &NodeIdentity) -> io::Result<()> {
    let mut text = format!("{} {}\n", identity.node_id, identity.incarnation);
    for member_dir in list_member_dirs(dir)? {
        if let Some(WalPosition { segment_seq, offset }) = end_of_log(&member_dir)? {
            text += &format!("{} {segment_seq} {offset}\n", name_of(&member_dir));
        }
    }
    file::write_atomically(&dir.join(LOG_ENDS_FILE), text.as_bytes())
}

/// Fails if a log ends earlier than recorded. `identity` is the content of the node file. The lengths prove
/// nothing unless that file is from the same stop. A backup that is copied over this directory may leave the
/// record, and bring shorter segments with the node file of another run, or of this run before the stop.
pub(super) fn check_ends(dir: &Path, identity: &NodeIdentity) -> io::Result<()> {
    let path = dir.join(LOG_ENDS_FILE);
    let text = file::read_text(&path)?.unwrap_or_default();
    // A power loss can cut off the record of a running node.
    let mut lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    let header = lines.next().and_then(|header| header.strip_prefix(&format!("{} ", identity.node_id)));
    let Some(incarnation) = header else { return Ok(()) };
    let is_same_stop = identity.boot_id.is_empty() && incarnation == identity.incarnation.to_string();
    for line in lines {
        let invalid = || corruption_error(&path, "the file is corrupt. Put it back, or delete it");
        let [name, seq, length] = line.split(' ').collect::<Vec<_>>()[..] else { return Err(invalid()) };
        let (Ok(segment_seq), Ok(length)) = (seq.parse(), length.parse()) else { return Err(invalid()) };
        let recorded = WalPosition { segment_seq, offset: if is_same_stop { length } else { 0 } };
        let member_dir = dir.join(name);
        if !file::exists(&member_dir)? {
            return Err(missing(&member_dir, "the member's directory is missing"));
        }
        let problem = match end_of_log(&member_dir)? {
            Some(end) if end >= recorded => continue,
            Some(end) if end.segment_seq == segment_seq => {
                format!("has only {} bytes, but had {length} when the node stopped", end.offset)
            }
            _ => "is missing".to_owned(),
        };
        let reason = format!(
            "the newest WAL segment {problem}. Put the file back. If its end is lost or was truncated on \
             purpose, and no other node has the shard's data, delete {} to start with the earlier writes. \
             Otherwise replace the node; see \"Repair corrupt files\" in docs/guides/cluster-recovery.md",
            path.display()
        );
        return Err(corruption_error(&member_dir.join(format!("log.{seq}.*")), &reason));
    }
    Ok(())
}
