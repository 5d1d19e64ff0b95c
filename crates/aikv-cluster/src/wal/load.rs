//! Loads the members of a node at startup, and decides what happens to a member whose files are corrupt.
//!
//! If another node holds the shard's data, a corrupt shard member starts with an empty log and fetches the
//! data from the other members. The corrupt member's files are moved aside, not deleted. In every other case
//! the node stops and changes nothing.

use super::file_system::{FileSystem, OsFiles};
use super::member_files::MemberState;
use super::replay::{ReplayedLog, TornTail, replay_member};
use super::{is_rdb_file, member_dir_path, snapshot_data_path};
use crate::ids::{GroupId, MemberId};
use crate::multi_raft::{GroupMember, RecoveredMember, recover_topology};
use crate::node_file::DiskIntegrity;
use crate::raft_group::MemberKind;
use aikv_sys::{file, log};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Advice for the operator if corruption has made the node's identity unusable.
const REPLACE_NODE: &str = "Restore the node from a backup, or replace it with a new node; see \"Repair \
                            corrupt files\" in docs/guides/cluster-recovery.md";
/// Advice for the operator if the only copy of a shard's data is corrupt.
const RESTORE_DATA: &str = "No other node has this shard's data. Restore the node from a backup, or keep the \
                            writes before the damage; see \"Repair corrupt files\" in \
                            docs/guides/cluster-recovery.md";

/// A member whose snapshot or WAL is corrupt.
struct CorruptMember {
    member: GroupMember,
    state: MemberState,
    cause: io::Error,
}

/// Loads all Raft members that are stored in the node directory, and removes torn tails from their WALs.
///
/// # Errors
/// Fails if a file cannot be read. Also fails if a file is corrupt and no other node can replace it.
pub fn load_members(dir: &Path, integrity: DiskIntegrity) -> io::Result<Vec<RecoveredMember>> {
    let (mut members, mut torn_tails, mut corrupt_members) = (Vec::new(), Vec::new(), Vec::new());
    for member in list_members(dir)? {
        let GroupMember { group_id, member_id } = member;
        let member_dir = member_dir_path(dir, group_id, member_id);
        let state =
            MemberState::read(&OsFiles, &member_dir).map_err(|error| with_advice(&error, REPLACE_NODE))?;
        match replay_member(&OsFiles, &member_dir, state, integrity) {
            Ok(ReplayedLog { log, torn_tail }) => {
                let state = MemberState { lost_tail: log.lost_tail, ..state };
                torn_tails.extend(torn_tail.map(|tail| (tail, state)));
                members.push(RecoveredMember { group_id, member_id, kind: state.kind, log });
            }
            Err(cause) if cause.kind() == ErrorKind::InvalidData => {
                corrupt_members.push(CorruptMember { member, state, cause })
            }
            Err(error) => return Err(error),
        }
    }
    // If the metadata member is corrupt, report that error first. The checks of the other members need the
    // topology, which the metadata member stores.
    corrupt_members.sort_by_key(|corrupt| corrupt.state.kind != MemberKind::Meta);
    corrupt_members.iter().try_for_each(|corrupt| corrupt.check_repairable(&members))?;
    torn_tails.iter().try_for_each(|(tail, state)| remove_torn_tail(&OsFiles, tail, *state))?;
    for corrupt in corrupt_members {
        let empty = corrupt.set_aside(dir, &members)?;
        members.push(empty);
    }
    Ok(members)
}

/// Loads one member as [`load_members`] does, but treats corruption as an error.
#[cfg(test)]
pub(crate) fn load_member(
    files: &impl FileSystem,
    member_dir: &Path,
    integrity: DiskIntegrity,
) -> io::Result<crate::raft_group::MemberLog> {
    let state = MemberState::read(files, member_dir)?;
    let ReplayedLog { log, torn_tail } = replay_member(files, member_dir, state, integrity)?;
    let state = MemberState { lost_tail: log.lost_tail, ..state };
    torn_tail.map_or(Ok(()), |tail| remove_torn_tail(files, &tail, state)).map(|()| log)
}

/// Returns the members that have a directory with a state file.
fn list_members(dir: &Path) -> io::Result<Vec<GroupMember>> {
    let entries = match file::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let parse = |entry: &fs::DirEntry| {
        let name = entry.file_name();
        let (group, member) = name.to_str()?.split_once('-')?;
        let [group, member] = [group, member].map(|text| u64::from_str_radix(text, 16).ok());
        Some(GroupMember { group_id: GroupId(group?), member_id: MemberId(member?) })
    };
    Ok(entries.iter().filter(|entry| entry.path().join("state").exists()).filter_map(parse).collect())
}

fn with_advice(error: &io::Error, advice: &str) -> io::Error {
    io::Error::new(error.kind(), format!("{error}. {advice}"))
}

/// Truncates the torn tail of a segment, so that any later damage in the segment is recognized as corruption.
/// The state file, whose `lost_tail` flag records that entries may be missing, is written first. Otherwise a
/// crash right after the truncation would leave no evidence that entries were lost.
fn remove_torn_tail(files: &impl FileSystem, tail: &TornTail, state: MemberState) -> io::Result<()> {
    let TornTail { path, offset, later_segments } = tail;
    log::warn!("Removing an incomplete write at offset {offset} of the Raft WAL segment {}", path.display());
    state.store(files, file::directory_of(path))?;
    if !later_segments.is_empty() {
        later_segments.iter().rev().try_for_each(|segment| files.remove(segment))?;
        files.fsync_dir(file::directory_of(path))?;
    }
    files.truncate(&files.open_append(path)?, *offset)
}

impl CorruptMember {
    /// Fails unless other nodes can replace this member's log.
    fn check_repairable(&self, intact: &[RecoveredMember]) -> io::Result<()> {
        match self.state.kind {
            // Without its topology, a node cannot find the others.
            MemberKind::Meta => Err(with_advice(&self.cause, REPLACE_NODE)),
            MemberKind::Data if !self.has_other_data_member(intact) => {
                Err(with_advice(&self.cause, RESTORE_DATA))
            }
            MemberKind::Data | MemberKind::Witness => Ok(()),
        }
    }

    fn has_other_data_member(&self, intact: &[RecoveredMember]) -> bool {
        let mut metas: Vec<_> = intact.iter().filter(|member| member.group_id.is_meta()).cloned().collect();
        // Treat the whole log as committed. The commit index on disk lags, and the last entry may be the one
        // that added a replica.
        for meta in &mut metas {
            meta.log.hard_state.commit = meta.log.last_id().index.0;
        }
        let Some(topology) = recover_topology(&metas) else { return false };
        let shard = self.member.group_id.shard_id().and_then(|shard_id| topology.shards.get(&shard_id));
        shard.is_some_and(|shard| shard.members.keys().any(|id| *id != self.member.member_id))
    }

    /// Moves the member's snapshot and WAL to a new directory, and returns the member with an empty log. Even
    /// the valid entries before the corruption are discarded, because the last membership that they record
    /// may be outdated.
    fn set_aside(self, dir: &Path, intact: &[RecoveredMember]) -> io::Result<RecoveredMember> {
        let GroupMember { group_id, member_id } = self.member;
        let member_dir = member_dir_path(dir, group_id, member_id);
        let state = MemberState { lost_tail: true, was_discarded: true, ..self.state };
        state.store(&OsFiles, &member_dir)?;
        let target = create_corrupt_dir(dir)?;
        let is_in_use =
            |path: &Path| intact.iter().any(|member| snapshot_data_path(&member.log.snapshot.data) == path);
        for entry in file::read_dir(&member_dir)?.chain(file::read_dir(dir)?) {
            let entry = entry?;
            let path = entry.path();
            let is_log_file = path.starts_with(&member_dir) && path != member_dir && !path.ends_with("state");
            if is_log_file || (state.kind == MemberKind::Data && is_rdb_file(&path) && !is_in_use(&path)) {
                file::rename(&path, &target.join(entry.file_name()))?;
            }
        }
        [&target, &member_dir, dir].into_iter().try_for_each(file::fsync_dir)?;
        log::error!(
            "{}. Fetching the log of shard {group_id:x} from its other nodes. The old files are in {}; \
             delete that directory once this node has caught up",
            self.cause,
            target.display()
        );
        Ok(RecoveredMember { group_id, member_id, kind: state.kind, log: state.to_empty_log() })
    }
}

/// Creates the directory `corrupt.<n>` with the first unused number.
fn create_corrupt_dir(dir: &Path) -> io::Result<PathBuf> {
    let mut paths = (1u64..).map(|number| dir.join(format!("corrupt.{number}")));
    let path = paths.find(|path| !path.exists()).expect("the numbers do not end");
    file::create_dirs_durably(&path).map(|()| path)
}
