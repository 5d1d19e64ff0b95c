//! Creates and deletes members and snapshots. Only names that AiKv generates are ever deleted.
//!
//! A first start and a reset pass through states in which a member is missing. The marker file `unfinished`
//! exists during both, so that the next start can distinguish those states from a lost member.

use super::file_system::OsFiles;
use super::journal::JOURNAL_FILE;
use super::{ResetMode, Segment, Wal, member_dir_path, rdb_path_of, remove_rdb_file};
use crate::ids::{GroupId, MemberId, NodeId};
use crate::multi_raft::{GroupMember, RecoveredMember};
use crate::node_file::{
    CLUSTER_PORT_FILE, FAILED_FSYNC_FILE, FORGOTTEN_FILE, INITIAL_SNAPSHOT, LOG_ENDS_FILE, PLAN_FILE,
    USERS_FILE, corruption_error,
};
use aikv_sys::file;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Holds the mode of the reset that finishes the work, and the members that this reset may delete.
const MARKER_FILE: &str = "unfinished";
/// The file in a member's directory that holds the ID of its node.
pub(super) const OWNER_FILE: &str = "owner";

pub(super) fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

pub(super) fn join_names<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> String {
    paths.into_iter().map(|path| name_of(path)).collect::<Vec<_>>().join(" ")
}

/// The inverse of [`member_dir_path`].
pub(super) fn member_at(path: &Path) -> Option<GroupMember> {
    let (group, member) = name_of(path).split_once('-')?;
    let [group, member] = [group, member].map(|text| u64::from_str_radix(text, 16).ok());
    let (group_id, member_id) = (GroupId(group?), MemberId(member?));
    let is_generated = path.ends_with(member_dir_path(Path::new(""), group_id, member_id));
    is_generated.then_some(GroupMember { group_id, member_id })
}

/// Returns the files that AiKv has written to a member's directory.
pub(super) fn list_member_files(member_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = file::list(member_dir)?;
    paths.retain(|path| {
        let name = file::final_name(path);
        ["state", "snapshot", OWNER_FILE, JOURNAL_FILE].contains(&name)
            || Segment::at(Path::new(name)).is_some()
    });
    Ok(paths)
}

/// Returns the directories that have the name of a member and at least one of its files.
pub(crate) fn list_member_dirs(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in file::list(dir)? {
        if member_at(&path).is_some() && !list_member_files(&path)?.is_empty() {
            found.push(path);
        }
    }
    Ok(found)
}

/// Returns the RDB files that the node has saved or received as snapshots, including incomplete ones.
pub(super) fn list_snapshots(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let is_number = |text: &str| text.parse::<u64>().is_ok_and(|number| number.to_string() == text);
    let is_generated = |stem: &str| match stem.split('-').collect::<Vec<_>>()[..] {
        ["saved" | "received", time, count] => is_number(time) && is_number(count),
        _ => INITIAL_SNAPSHOT.strip_suffix(".rdb") == Some(stem),
    };
    let mut paths = file::list(dir)?;
    paths.retain(|path| {
        let name = file::final_name(path);
        name.strip_suffix(".part.rdb").or(name.strip_suffix(".rdb")).is_some_and(is_generated)
    });
    Ok(paths)
}

fn write_marker(dir: &Path, mode: ResetMode, member_dirs: &[PathBuf]) -> io::Result<()> {
    let mode = if mode == ResetMode::Hard { "hard" } else { "soft" };
    file::write_atomically(&dir.join(MARKER_FILE), format!("{mode} {}\n", join_names(member_dirs)).as_bytes())
}

/// Durably removes a file, if it exists.
pub(super) fn remove_durably(path: &Path) -> io::Result<()> {
    match file::if_present(fs::symlink_metadata(path))? {
        Some(_) => file::remove(path).and_then(|()| file::fsync_dir(file::directory_of(path))),
        None => Ok(()),
    }
}

/// Returns the reset that finishes an interrupted first start or reset, or `None` if there is no marker.
///
/// # Errors
/// Fails if `member_dirs` has a member that the marker does not name.
pub(super) fn read_marker(dir: &Path, member_dirs: &[PathBuf]) -> io::Result<Option<ResetMode>> {
    let path = dir.join(MARKER_FILE);
    let Some(text) = file::read_text(&path)? else { return Ok(None) };
    let words: Vec<&str> = text.split_whitespace().collect();
    let (mode, named) = match &words[..] {
        ["soft", named @ ..] => (ResetMode::Soft, named),
        ["hard", named @ ..] => (ResetMode::Hard, named),
        _ => return Err(corruption_error(&path, "the marker is corrupt. Move the directory away")),
    };
    let others = join_names(member_dirs.iter().filter(|member_dir| !named.contains(&name_of(member_dir))));
    if others.is_empty() {
        return Ok(Some(mode));
    }
    let reason = format!(
        "an interrupted first start or reset has left the members [{}], but [{others}] are here too. To use \
         the latter, move this file and the former away",
        named.join(" ")
    );
    Err(corruption_error(&path, &reason))
}

/// Durably creates the first members of a node. After a crash, the next start finds all of them or none.
///
/// # Errors
/// Returns the first I/O error.
pub fn create_members(dir: &Path, node_id: &NodeId, members: &[RecoveredMember]) -> io::Result<()> {
    let path_of = |member: &RecoveredMember| member_dir_path(dir, member.group_id, member.member_id);
    write_marker(dir, ResetMode::Soft, &members.iter().map(path_of).collect::<Vec<_>>())?;
    for RecoveredMember { group_id, member_id, kind, log } in members {
        let wal = Wal::open(dir, *group_id, *member_id, *kind, log)?;
        wal.record_owner(node_id)?;
        wal.state.store(&OsFiles, &wal.member_dir)?;
    }
    remove_durably(&dir.join(MARKER_FILE))
}

impl Wal {
    /// Records the member's node, unless the member already has that record.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn record_owner(&self, node_id: &NodeId) -> io::Result<()> {
        let path = self.member_dir.join(OWNER_FILE);
        if file::exists(&path)? {
            Ok(())
        } else {
            file::write_atomically(&path, node_id.to_string().as_bytes())
        }
    }
}

/// Deletes the cluster state (`CLUSTER RESET`).
///
/// # Errors
/// Returns the first I/O error. If a file has been deleted by then, the next start finishes the reset.
pub fn reset_cluster_state(dir: &Path, mode: ResetMode) -> io::Result<()> {
    let member_dirs = list_member_dirs(dir)?;
    write_marker(dir, mode, &member_dirs)?;
    member_dirs.iter().try_for_each(|member_dir| remove_member_dir(member_dir))?;
    let mut names = vec![LOG_ENDS_FILE, CLUSTER_PORT_FILE, FAILED_FSYNC_FILE, USERS_FILE];
    if mode == ResetMode::Hard {
        names.extend(["node", PLAN_FILE, FORGOTTEN_FILE]);
    }
    let files = file::list(dir)?.into_iter().filter(|path| names.contains(&file::final_name(path)));
    files.chain(list_snapshots(dir)?).try_for_each(|path| file::remove(&path))?;
    file::fsync_dir(dir)?;
    remove_durably(&dir.join(MARKER_FILE))
}

/// Removes a member's directory. Also removes the member's RDB file, unless another member refers to that
/// file.
///
/// # Errors
/// Fails if a file cannot be read or removed.
pub fn remove_member_files(dir: &Path, group: GroupId, member: MemberId) -> io::Result<()> {
    let member_dir = member_dir_path(dir, group, member);
    // If the snapshot file is unreadable, the next start deletes the RDB file as a leftover.
    let rdb = rdb_path_of(&member_dir).unwrap_or(None);
    remove_member_dir(&member_dir)?;
    let Some(rdb) = rdb else { return Ok(()) };
    for other in list_member_dirs(dir)? {
        // After a forced takeover, the new member starts from the same RDB file.
        if rdb_path_of(&other)?.as_ref() == Some(&rdb) {
            return Ok(());
        }
    }
    remove_rdb_file(&rdb);
    Ok(())
}

/// Removes the state file first, so that a crash cannot leave a partial member that would still be loaded.
/// The directory stays if it has other files than ours.
pub(super) fn remove_member_dir(member_dir: &Path) -> io::Result<()> {
    remove_durably(&member_dir.join("state"))?;
    list_member_files(member_dir)?.iter().try_for_each(|path| file::remove(path))?;
    match fs::remove_dir(member_dir) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty) => Ok(()),
        removed => removed.map_err(file::error_at("remove", member_dir)),
    }
}
