//! Keeps the files of a data member that is about to be discarded, although it may have acknowledged writes
//! that no other node has. The copy consists of hard links, so making it needs neither time nor disk space.
//!
//! ```text
//! kept-shard-<group>-<member>/member/   the member's directory
//!                            /*.rdb     the data of its snapshot
//! ```

use super::file_system::OsFiles;
use super::member_files::MemberState;
use super::replay::replay_member;
use super::{member_dir_path, rdb_path_of};
use crate::multi_raft::GroupMember;
use crate::node_file::DiskIntegrity;
use crate::raft_group::MemberLog;
use aikv_sys::{file, log};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

const MEMBER_DIR: &str = "member";

/// Copies a member of the node directory `dir` to a directory next to `dir`, and logs a warning. Does nothing
/// if the member has no files or has already been copied.
///
/// # Errors
/// Returns the first I/O error. The member must then not be deleted.
pub fn keep_member(dir: &Path, GroupMember { group_id, member_id }: GroupMember) -> io::Result<()> {
    let member_dir = member_dir_path(dir, group_id, member_id);
    let kept = std::path::absolute(dir)?.with_file_name(format!("kept-shard-{group_id:x}-{member_id:x}"));
    if kept.exists() || !member_dir.exists() {
        return Ok(());
    }
    let partial = kept.with_extension("partial");
    if partial.exists() {
        fs::remove_dir_all(&partial)?;
    }
    // As in the node directory, the files can contain password hashes.
    DirBuilder::new().recursive(true).mode(0o700).create(partial.join(MEMBER_DIR))?;
    for entry in fs::read_dir(&member_dir)? {
        link_into(&entry?.path(), &partial.join(MEMBER_DIR))?;
    }
    if let Some(rdb) = rdb_path_of(&member_dir).filter(|rdb| rdb.exists()) {
        link_into(&rdb, &partial)?;
    }
    [&partial.join(MEMBER_DIR), &partial].into_iter().try_for_each(|dir| file::fsync_dir(dir))?;
    file::rename_durably(&partial, &kept)?;
    log::warn!(
        "Discarding this node's data of shard {group_id:x}, which may include acknowledged writes that no \
         other node has. A copy is in {0}; delete it when you no longer need it. To convert it to an RDB \
         file, run: aikv --data-dir rescued --restore {0}",
        kept.display()
    );
    Ok(())
}

/// Falls back to copying on a file system without hard links.
fn link_into(path: &Path, dir: &Path) -> io::Result<()> {
    let link = dir.join(path.file_name().unwrap_or_default());
    fs::hard_link(path, &link).or_else(|_| fs::copy(path, &link).map(drop))?;
    file::fsync(&File::open(link)?)
}

/// Returns true if [`keep_member`] has created the directory `kept`.
pub fn is_kept_member(kept: &Path) -> bool {
    kept.join(MEMBER_DIR).join("state").exists()
}

/// Reads the log in a directory that [`keep_member`] has created.
///
/// # Errors
/// Fails if a file is missing or corrupt.
pub fn read_kept_member(kept: &Path) -> io::Result<MemberLog> {
    let member_dir = kept.join(MEMBER_DIR);
    Ok(replay_member(
        &OsFiles,
        &member_dir,
        MemberState::read(&OsFiles, &member_dir)?,
        DiskIntegrity::Copied,
    )?
    .log)
}
