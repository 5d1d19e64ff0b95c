//! Loads the members of a node at startup. [`inspect_node_dir`] only reads, and fails unless it understands
//! the whole directory. [`InspectedDir::repair`] then makes the changes.
//!
//! If another node holds the shard's data, a corrupt shard member starts with an empty log and fetches the
//! data from the other members. The corrupt member's files are moved aside, not deleted. In every other case,
//! and whenever a file is missing or unreadable, the node stops and changes nothing.

use super::file_system::{FileSystem, OsFiles};
use super::journal::FoundJournal;
use super::member_files::{MemberState, missing};
use super::node_dir::{
    OWNER_FILE, join_names, list_member_dirs, list_member_files, list_snapshots, member_at, name_of,
    read_marker, remove_durably, remove_member_dir, reset_cluster_state,
};
use super::replay::{ReplayedLog, TornTail, replay_member};
use super::{ResetMode, log_ends, member_dir_path, snapshot_data_path};
use crate::multi_raft::{GroupMember, RecoveredMember, recover_topology};
use crate::node_file::{
    CLUSTER_PORT_FILE, DiskIntegrity, FORGOTTEN_FILE, LOG_ENDS_FILE, NodeIdentity, advise_put_back,
    corruption_error,
};
use crate::raft_group::MemberKind;
use crate::topology::Topology;
use aikv_sys::{file, log};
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

/// The contents of a node directory, and the changes that it needs before the node can start.
#[derive(Default)]
pub struct InspectedDir {
    dir: PathBuf,
    /// The reset that removes what an interrupted first start or reset has left.
    reset: Option<ResetMode>,
    intact: Vec<RecoveredMember>,
    journals: Vec<FoundJournal>,
    /// Each tail, with the state that its member has after the truncation.
    torn_tails: Vec<(TornTail, MemberState)>,
    corrupt: Vec<CorruptMember>,
    /// The member directories without a state file. A crash leaves one while a member is created or removed.
    stateless: Vec<PathBuf>,
    /// The snapshots to which no intact member refers.
    unused_snapshots: Vec<PathBuf>,
}

/// Reads a node directory, and changes nothing.
///
/// # Errors
/// Fails if a file or member is missing or unreadable, or belongs to another node. Also fails if a file is
/// corrupt and no other node can replace it.
pub fn inspect_node_dir(dir: &Path) -> io::Result<InspectedDir> {
    let mut found = InspectedDir { dir: dir.to_owned(), ..InspectedDir::default() };
    found.inspect().map_err(advise_put_back).map(|()| found)
}

impl InspectedDir {
    fn inspect(&mut self) -> io::Result<()> {
        let dir = &self.dir.clone();
        let member_dirs = list_member_dirs(dir)?;
        self.reset = read_marker(dir, &member_dirs)?;
        if self.reset.is_some() {
            return Ok(());
        }
        let stored = NodeIdentity::read(dir)?;
        // The port is first recorded when the members run, and only a reset deletes it.
        let has_run = file::read_text(&dir.join(CLUSTER_PORT_FILE))?.is_some();
        if member_dirs.is_empty() && !has_run {
            self.unused_snapshots = list_snapshots(dir)?;
            return Ok(());
        }
        let (identity, integrity) =
            stored.ok_or_else(|| missing(&dir.join("node"), "the node file is missing"))?;
        let has_owners = check_owners(dir, &member_dirs, &identity)?;
        log_ends::check_ends(dir, &identity)?;
        self.read_members(member_dirs, integrity)?;
        let Some(topology) = self.topology() else {
            return Err(self.missing_member("metadata member"));
        };
        let kinds = self.intact.iter().map(|member| member.kind);
        if kinds
            .chain(self.corrupt.iter().map(|member| member.state.kind))
            .any(|kind| kind == MemberKind::Data)
        {
            return Ok(());
        }
        // The builds that recorded no owners deleted the data member as soon as its shard had removed it.
        let is_removed =
            !topology.nodes.contains_key(&identity.node_id) || file::exists(&dir.join(FORGOTTEN_FILE))?;
        if has_owners || !is_removed || !self.stateless.is_empty() || !self.unused_snapshots.is_empty() {
            let shard = topology.shard_of(&identity.node_id).map(|(id, _)| format!(" {id:x}-*"));
            return Err(self.missing_member(&format!("data member{}", shard.unwrap_or_default())));
        }
        self.reset = Some(ResetMode::Soft);
        self.intact.clear();
        Ok(())
    }

    fn missing_member(&self, member: &str) -> io::Error {
        match self.stateless.first() {
            Some(member_dir) => missing(&member_dir.join("state"), "the state file is missing"),
            None => missing(&self.dir, format!("the directory of the {member} is missing")),
        }
    }

    fn read_members(&mut self, member_dirs: Vec<PathBuf>, integrity: DiskIntegrity) -> io::Result<()> {
        for member_dir in member_dirs {
            if file::exists(&member_dir.join("state"))? {
                self.read_member(&member_dir, integrity)?;
            } else {
                self.stateless.push(member_dir);
            }
        }
        // If the metadata member is corrupt, report that error first. The checks of the other members need
        // the topology, which the metadata member stores.
        self.corrupt.sort_by_key(|corrupt| corrupt.state.kind != MemberKind::Meta);
        self.corrupt.iter().try_for_each(|corrupt| corrupt.check_repairable(&self.intact))?;
        self.unused_snapshots = list_snapshots(&self.dir)?;
        for member in &self.intact {
            self.unused_snapshots.retain(|path| *path != snapshot_data_path(&member.log.snapshot.data));
        }
        Ok(())
    }

    fn read_member(&mut self, member_dir: &Path, integrity: DiskIntegrity) -> io::Result<()> {
        let member = member_at(member_dir).expect("the directory was listed by its name");
        let state = MemberState::read(&OsFiles, member_dir).map_err(|error| match error.kind() {
            ErrorKind::InvalidData => with_advice(&error, REPLACE_NODE),
            _ => error,
        })?;
        match replay_member(&OsFiles, member_dir, state, integrity) {
            Ok(ReplayedLog { log, journal, torn_tail }) => {
                self.journals.push(journal);
                let state = MemberState { lost_tail: log.lost_tail, ..state };
                self.torn_tails.extend(torn_tail.map(|tail| (tail, state)));
                let GroupMember { group_id, member_id } = member;
                self.intact.push(RecoveredMember { group_id, member_id, kind: state.kind, log });
            }
            // The files of a discarded log are missing if a crash came while they were being set aside.
            Err(cause)
                if cause.kind() == ErrorKind::InvalidData
                    || (cause.kind() == ErrorKind::NotFound && state.was_discarded) =>
            {
                self.corrupt.push(CorruptMember { member, state, cause });
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns the last committed topology, or `None` if the node starts without members.
    pub fn topology(&self) -> Option<Topology> {
        recover_topology(&self.intact)
    }

    /// Removes what a crash has left, sets damaged members aside, and returns the members.
    ///
    /// # Errors
    /// Returns the first I/O error.
    pub fn repair(self) -> io::Result<Vec<RecoveredMember>> {
        let InspectedDir {
            dir,
            reset,
            mut intact,
            journals,
            torn_tails,
            corrupt,
            stateless,
            unused_snapshots,
        } = self;
        if let Some(mode) = reset {
            log::warn!("Discarding cluster state of an interrupted first start or reset");
            return reset_cluster_state(&dir, mode).map(|()| Vec::new());
        }
        // The record stays if it can, so that it also outlasts a start that fails, as on a full disk.
        if !(torn_tails.is_empty() && corrupt.is_empty() && stateless.is_empty()) {
            remove_durably(&dir.join(LOG_ENDS_FILE))?;
        }
        for member in intact.iter().filter(|member| member.log.was_discarded) {
            log::warn!(
                "This node has set its log of shard {:x} aside, and waits for another node to refill it. \
                 Keep corrupt.N until then. If no node can, see \"If every copy was set aside\" in \
                 docs/guides/cluster-recovery.md",
                member.group_id
            );
        }
        journals.iter().try_for_each(|journal| apply_journal(&dir, journal))?;
        torn_tails.iter().try_for_each(|(tail, state)| remove_torn_tail(&OsFiles, tail, *state))?;
        // A node without members has no snapshot but its copy of the initial data, unless files are lost.
        let is_initial = |path: &PathBuf| file::final_name(path).starts_with("initial.");
        let has_lost_members = intact.is_empty() && !unused_snapshots.iter().all(is_initial);
        if corrupt.is_empty() && stateless.is_empty() && !has_lost_members {
            // Until a discarded log is refilled, an unused snapshot may be the last copy of its data.
            if !intact.iter().any(|member| member.log.was_discarded) {
                unused_snapshots.iter().try_for_each(|path| file::remove(path))?;
            }
            return Ok(intact);
        }
        let target = create_corrupt_dir(&dir)?;
        corrupt.iter().try_for_each(|member| member.mark_discarded(&dir))?;
        // The snapshots go first. Once the members are gone, a start would take them for leftovers.
        move_files(&unused_snapshots, &dir, &target)?;
        if has_lost_members {
            log::warn!("Moved the snapshots of unknown members to {}", target.display());
        }
        for member_dir in stateless {
            move_files(&list_member_files(&member_dir)?, &member_dir, &target.join(name_of(&member_dir)))?;
            remove_member_dir(&member_dir)?;
            log::warn!(
                "Moved {}, which has no state file, to {}. A crash while a member is created or removed \
                 leaves such files. Delete them once this node has caught up",
                member_dir.display(),
                target.display()
            );
        }
        for member in corrupt {
            intact.push(member.set_aside(&dir, &target)?);
        }
        Ok(intact)
    }
}

/// Fails if a member belongs to another node than `identity`. Returns false if no member records its node.
fn check_owners(dir: &Path, member_dirs: &[PathBuf], identity: &NodeIdentity) -> io::Result<bool> {
    let (mut own, mut foreign, mut has_owners) = (Vec::new(), Vec::new(), false);
    for member_dir in member_dirs {
        let owner = file::read_text(&member_dir.join(OWNER_FILE))?;
        has_owners |= owner.is_some();
        let is_own = owner.is_none_or(|owner| owner == identity.node_id.to_string());
        if is_own { own.push(member_dir) } else { foreign.push(member_dir) }
    }
    if foreign.is_empty() {
        return Ok(has_owners);
    }
    let reason = format!(
        "this file and the members [{}] belong to node {}, but the members [{}] name another node in their \
         file {OWNER_FILE}, as after a copy over an earlier start. Move the directory away, and copy the \
         files of one node into an empty one; see \"Repair corrupt files\" in \
         docs/guides/cluster-recovery.md",
        join_names(own),
        identity.node_id,
        join_names(foreign)
    );
    Err(corruption_error(&dir.join("node"), &reason))
}

/// Durably moves `paths` from the directory `from` to the directory `to`.
fn move_files(paths: &[PathBuf], from: &Path, to: &Path) -> io::Result<()> {
    file::create_dirs_durably(to)?;
    paths.iter().try_for_each(|path| file::rename(path, &to.join(name_of(path))))?;
    [to, from].into_iter().try_for_each(file::fsync_dir)
}

/// Loads and repairs the members in `dir`, which need not form a node.
#[cfg(test)]
pub(super) fn load_members(dir: &Path, integrity: DiskIntegrity) -> io::Result<Vec<RecoveredMember>> {
    let mut found = InspectedDir { dir: dir.to_owned(), ..InspectedDir::default() };
    found.read_members(list_member_dirs(dir)?, integrity)?;
    found.repair()
}

/// Loads one member as [`load_members`] does, but treats corruption as an error.
#[cfg(test)]
pub(crate) fn load_member(
    files: &impl FileSystem,
    member_dir: &Path,
    integrity: DiskIntegrity,
) -> io::Result<crate::raft_group::MemberLog> {
    let state = MemberState::read(files, member_dir)?;
    let ReplayedLog { log, journal, torn_tail } = replay_member(files, member_dir, state, integrity)?;
    if let FoundJournal::Completes(segment, tail) = journal {
        files.complete(&segment, &tail)?;
    }
    let state = MemberState { lost_tail: log.lost_tail, ..state };
    torn_tail.map_or(Ok(()), |tail| remove_torn_tail(files, &tail, state)).map(|()| log)
}

/// Completes a segment, or sets a ring aside that does not fit. The state file still records the journal
/// until the WAL is opened, so the next start would come to the same result.
fn apply_journal(dir: &Path, journal: &FoundJournal) -> io::Result<()> {
    match journal {
        FoundJournal::Unneeded => Ok(()),
        FoundJournal::Completes(segment, tail) => {
            log::info!("Completing the Raft WAL segment {} from its journal", segment.display());
            OsFiles.complete(segment, tail)
        }
        FoundJournal::Unusable(ring) => {
            log::warn!(
                "The journal {} is missing, damaged or does not fit, as in a copy of a running node. This \
                 node assumes that its log has lost entries",
                ring.display()
            );
            if !file::exists(ring)? {
                return Ok(());
            }
            let target = create_corrupt_dir(dir)?;
            log::warn!("Moving that journal to {}. Delete it once this node has caught up", target.display());
            move_files(std::slice::from_ref(ring), file::directory_of(ring), &target)
        }
    }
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

    fn discarded_state(&self) -> MemberState {
        MemberState { lost_tail: true, was_discarded: true, ..self.state }
    }

    /// Must precede the move of any of the member's files.
    fn mark_discarded(&self, dir: &Path) -> io::Result<()> {
        let member_dir = member_dir_path(dir, self.member.group_id, self.member.member_id);
        self.discarded_state().store(&OsFiles, &member_dir)
    }

    /// Moves the member's snapshot file and WAL into `target`, and returns the member with an empty log. Even
    /// the valid entries before the corruption are discarded, because the last membership that they record
    /// may be outdated.
    fn set_aside(self, dir: &Path, target: &Path) -> io::Result<RecoveredMember> {
        let GroupMember { group_id, member_id } = self.member;
        let member_dir = member_dir_path(dir, group_id, member_id);
        let mut paths = list_member_files(&member_dir)?;
        paths.retain(|path| !["state", OWNER_FILE].contains(&name_of(path)));
        move_files(&paths, &member_dir, &member_dir_path(target, group_id, member_id))?;
        log::error!(
            "{}. Fetching the log of shard {group_id:x} from its other nodes. The old files are in {}; \
             delete that directory once this node has caught up",
            self.cause,
            target.display()
        );
        let state = self.discarded_state();
        Ok(RecoveredMember { group_id, member_id, kind: state.kind, log: state.to_empty_log() })
    }
}

/// Creates the directory `corrupt.<n>` with the first unused number.
fn create_corrupt_dir(dir: &Path) -> io::Result<PathBuf> {
    let taken = file::list(dir)?;
    let mut paths = (1u64..).map(|number| dir.join(format!("corrupt.{number}")));
    let path = paths.find(|path| !taken.contains(path)).expect("the numbers do not end");
    file::create_dirs_durably(&path).map(|()| path)
}
