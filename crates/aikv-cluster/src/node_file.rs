//! The node directory and the node file, which holds the node's identity. At startup, the node file also
//! shows whether the Raft logs in the directory may have lost data.

use crate::ids::{ClusterVersion, NodeId};
use crate::version::FORMAT_FILE;
use crate::wal::list_member_dirs;
use aikv_sys::{file, log};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Default node directory, relative to the data directory.
const DEFAULT_DIR: &str = "cluster";
/// Lock file that keeps other processes out of the node directory.
const LOCK_FILE: &str = "lock";
/// Replaces the boot ID in the node file when unsynced WAL data may have been lost. The marker stays until
/// every Raft member on this node has persisted its lost-tail flag. That flag records that the end of the
/// member's log may be missing.
const LOST_MARKER: &str = "lost";
/// Like [`LOST_MARKER`], for a node directory that was copied or restored from a backup.
const COPIED_MARKER: &str = "copied";
/// An empty file that records a failed fsync, or `EIO` from a write, until the next start.
pub(crate) const FAILED_FSYNC_FILE: &str = "fsync-failed";
/// File in the default directory. Holds the client port of the server that owns the directory.
const PORT_FILE: &str = "port";
/// File that holds the cluster port on which the node last listened.
pub(crate) const CLUSTER_PORT_FILE: &str = "link-port";
/// Lists the end of each member's log, also while the node runs. The recovery guide shows this name.
pub(crate) const LOG_ENDS_FILE: &str = "clean-stop";
/// Holds a new node's first Raft snapshot. Only a node that starts with functions or initial data has one.
pub const INITIAL_SNAPSHOT: &str = "initial.rdb";
/// See [`crate::formation::plan_file`].
pub(crate) const PLAN_FILE: &str = "plans";
/// See [`crate::formation::seeds_file`].
pub(crate) const SEEDS_FILE: &str = "seeds";
/// Lists the RDB files that this server has saved. A reset of the node does not delete the RDB files, because
/// they are outside the node directory. The reset therefore keeps this list too.
pub const RDB_LIST_FILE: &str = "rdb-files";
/// File in which a node with `cluster-mode ha` stores its latest copy of the replicated ACL users, one
/// per line.
pub const USERS_FILE: &str = "users";
/// Marks a node that an operator has removed, so that the node does not join again through `cluster-seeds`.
/// A hard reset deletes the file.
pub const FORGOTTEN_FILE: &str = "forgotten";
/// The disk space that a new node needs, with a wide margin.
const NEW_NODE_BYTES: usize = 1 << 20;
/// An exiting server closes its ports first, and holds its lock until the kernel has freed its memory.
const LOCK_ATTEMPTS: u32 = 40;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the port-specific node directory. A server uses this directory unless `lock_node_dir` gives it the
/// default one.
fn dir_for_port(port: u16) -> PathBuf {
    PathBuf::from(format!("{DEFAULT_DIR}-{port}"))
}

/// Returns the port in the name of a node directory, or `None` for any other name.
pub fn port_of(dir: &Path) -> Option<u16> {
    dir.file_name()?.to_str()?.strip_prefix(DEFAULT_DIR)?.strip_prefix('-')?.parse().ok()
}

/// Returns true if the port-specific directory has a node file or members. A server can become a cluster node
/// at run time, without `cluster-enabled yes`. When such a server restarts, it uses this check to find out
/// that it is a cluster node.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn has_node(port: u16) -> io::Result<bool> {
    let dir = dir_for_port(port);
    let check = || Ok(file::exists(&dir.join("node"))? || !list_member_dirs(&dir)?.is_empty());
    check().map_err(advise_put_back)
}

/// Returns true if it is certain that no process uses the node directory.
pub fn is_unused(dir: &Path) -> bool {
    matches!(file::LockProbe::of(&dir.join(LOCK_FILE)), file::LockProbe::Free(_))
}

/// A node directory in the data directory.
pub struct FoundNodeDir {
    /// The location of the node directory.
    pub path: PathBuf,
    /// The port in the name of the directory. `None` for the default directory, which only a server with
    /// `cluster-enabled yes` uses.
    pub port: Option<u16>,
}

/// Returns each node directory in the data directory that has Raft members, or cannot be read. Directories
/// without members are omitted, because they hold no data. A server leaves such a directory behind if it
/// fails to start or never reaches its cluster.
///
/// # Errors
/// Fails if the data directory cannot be listed for another reason than its mode.
pub fn find_node_dirs() -> io::Result<Vec<FoundNodeDir>> {
    let inspect = |path: &PathBuf| {
        let path = PathBuf::from(path.file_name()?);
        let port = if path == Path::new(DEFAULT_DIR) { None } else { Some(port_of(&path)?) };
        may_have_members(&path).then_some(FoundNodeDir { path, port })
    };
    let paths = match file::list(Path::new(".")) {
        // Redis runs in a directory that it may only enter.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => vec![DEFAULT_DIR.into()],
        paths => paths?,
    };
    Ok(paths.iter().filter_map(inspect).collect())
}

fn may_have_members(dir: &Path) -> bool {
    !list_member_dirs(dir).is_ok_and(|member_dirs| member_dirs.is_empty())
}

/// Undoes a failed attempt to become a cluster node, so that the next start is standalone. The directory must
/// have had no node before the attempt.
pub fn abandon_node_dir(dir: &Path) {
    for name in ["node", INITIAL_SNAPSHOT, SEEDS_FILE, FORMAT_FILE, LOCK_FILE] {
        file::remove_if_exists(&dir.join(name));
    }
    let _has_other_files = fs::remove_dir(dir);
}

/// Checks that the data directory has room for the files of a new node. A server that runs out of space
/// halfway through its switch to cluster mode could neither continue nor go back.
///
/// # Errors
/// Returns the error of a trial write.
pub fn check_free_space() -> io::Result<()> {
    let path = file::temp_path(Path::new(DEFAULT_DIR));
    let written = file::create(&path).and_then(|trial| {
        file::append(&trial, 0, &vec![1; NEW_NODE_BYTES]).1?;
        file::fsync(&trial)
    });
    file::remove_if_exists(&path);
    written
}

/// Chooses a node directory, locks it for the life of the process and returns its path.
///
/// Several servers may share one data directory. A server with `cluster_enabled` uses the default directory
/// unless that belongs to another server. In all other cases the server uses the port-specific directory.
///
/// # Errors
/// Fails if another process has locked the directory that belongs to `port`, or if the chosen directory has
/// a format that the version `release` does not support.
pub fn lock_node_dir(port: u16, cluster_enabled: bool, release: ClusterVersion) -> io::Result<PathBuf> {
    let try_lock = |dir: &Path| -> io::Result<bool> {
        file::create_dirs_durably(dir)?;
        let is_locked = file::lock_until_exit(&dir.join(LOCK_FILE))?;
        if is_locked {
            // A directory of another format must stay unchanged, including its port file.
            crate::version::check_format(dir, release)?;
        }
        Ok(is_locked)
    };
    let (port_dir, default_dir) = (dir_for_port(port), Path::new(DEFAULT_DIR));
    let lock_own = |dir: &Path| {
        for _ in 0..LOCK_ATTEMPTS {
            if try_lock(dir)? {
                return Ok(dir.to_owned());
            }
            std::thread::sleep(LOCK_RETRY_INTERVAL);
        }
        Err(io::Error::other(format!("{} is in use by another server", dir.display())))
    };
    if !cluster_enabled || file::exists(&port_dir)? {
        return lock_own(&port_dir);
    }
    let last_port =
        file::read_text(&default_dir.join(PORT_FILE)).map_err(advise_put_back)?.unwrap_or_default();
    // A node must not start empty in another directory because its previous process has not exited yet.
    if last_port == port.to_string() {
        return lock_own(default_dir);
    }
    if (last_port.is_empty() || !has_port_dirs()?) && try_lock(default_dir)? {
        file::write_atomically(&default_dir.join(PORT_FILE), port.to_string().as_bytes())?;
        return Ok(default_dir.to_owned());
    }
    lock_own(&port_dir)
}

/// Without a port-specific directory, there is presumably only one server, whose port may have changed.
fn has_port_dirs() -> io::Result<bool> {
    let prefix = format!("{DEFAULT_DIR}-");
    Ok(file::list(Path::new("."))?.iter().any(|path| file::final_name(path).starts_with(&prefix)))
}

/// Returns the cluster port on which this node last listened, or `None` if none is recorded.
pub fn last_cluster_port(dir: &Path) -> Option<u16> {
    fs::read_to_string(dir.join(CLUSTER_PORT_FILE)).ok()?.parse().ok()
}

/// Records the cluster port on which this node now listens.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn save_cluster_port(dir: &Path, port: u16) -> io::Result<()> {
    if last_cluster_port(dir) == Some(port) {
        return Ok(());
    }
    file::write_atomically(&dir.join(CLUSTER_PORT_FILE), port.to_string().as_bytes())
}

/// The persistent identity of this node, stored in the node file `cluster/node`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeIdentity {
    /// 40 hexadecimal digits.
    pub node_id: NodeId,
    /// Authenticates connections to this node. The other nodes read the secret from the topology.
    pub cluster_secret: String,
    /// 1 on the first start. Strictly increases with every later start.
    pub incarnation: u64,
    /// The kernel's boot ID while the node runs. Empty after a clean shutdown that synced everything.
    pub boot_id: String,
}

/// Describes how much of the node's acknowledged state is certain to be in the node directory at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskIntegrity {
    /// Everything: the node shut down cleanly.
    Intact,
    /// Everything: the process ended abruptly, perhaps within a write, but no fsync failed and the page cache
    /// survived because the host did not reboot.
    Crashed,
    /// Only fsynced data: an fsync failed, or the host may have rebooted without a clean shutdown.
    PowerLoss,
    /// No guarantee: the directory is a copy or a restored backup of unknown age.
    Copied,
}

impl DiskIntegrity {
    /// Returns true if completed writes may be missing.
    pub fn may_have_lost_writes(self) -> bool {
        matches!(self, DiskIntegrity::PowerLoss | DiskIntegrity::Copied)
    }
}

impl NodeIdentity {
    /// Reads the node file and advances the incarnation. If the file is missing, creates it with the node ID
    /// and cluster secret that `generate_ids` returns. `wall_ms` is the Unix time in milliseconds.
    ///
    /// # Errors
    /// Fails if the directory is inaccessible, or if the node file is corrupt.
    pub fn open(
        dir: &Path,
        wall_ms: i64,
        generate_ids: impl FnOnce() -> (NodeId, String),
    ) -> io::Result<(NodeIdentity, DiskIntegrity)> {
        NodeIdentity::open_in_boot(
            dir,
            boot_id_or_marker(aikv_sys::process::boot_id()),
            wall_ms,
            generate_ids,
        )
    }

    fn open_in_boot(
        dir: &Path,
        boot_id: String,
        wall_ms: i64,
        generate_ids: impl FnOnce() -> (NodeId, String),
    ) -> io::Result<(NodeIdentity, DiskIntegrity)> {
        // Restrict access, because the metadata log contains the secrets of all nodes. Ignore a failure,
        // because some volumes do not support permissions.
        let _best_effort = fs::set_permissions(dir, Permissions::from_mode(0o700));
        let Some((mut identity, integrity)) = NodeIdentity::read_in_boot(dir, &boot_id)? else {
            let (node_id, cluster_secret) = generate_ids();
            let identity = NodeIdentity { node_id, cluster_secret, incarnation: 1, boot_id };
            identity.write(dir)?;
            return Ok((identity, DiskIntegrity::Intact));
        };
        // A restored backup has an old incarnation. Using the wall clock as a minimum keeps the new
        // incarnation above any that were used after the backup was taken.
        identity.incarnation = (identity.incarnation + 1).max(wall_ms.try_into().unwrap_or(0));
        // Keep the marker on disk until every member has persisted its lost-tail flag. `NodeIdentity::write`
        // then replaces it with the boot ID.
        match integrity {
            DiskIntegrity::Intact | DiskIntegrity::Crashed => {}
            DiskIntegrity::PowerLoss => LOST_MARKER.clone_into(&mut identity.boot_id),
            DiskIntegrity::Copied => identity.mark_copied(),
        }
        identity.write(dir)?;
        file::remove_if_exists(&dir.join(FAILED_FSYNC_FILE));
        identity.boot_id = boot_id;
        Ok((identity, integrity))
    }

    /// Returns the node file as the last run has left it, or `None` if the file is absent. Writes nothing.
    pub(crate) fn read(dir: &Path) -> io::Result<Option<(NodeIdentity, DiskIntegrity)>> {
        NodeIdentity::read_in_boot(dir, aikv_sys::process::boot_id().unwrap_or_default().trim())
    }

    fn read_in_boot(dir: &Path, boot_id: &str) -> io::Result<Option<(NodeIdentity, DiskIntegrity)>> {
        let path = dir.join("node");
        let Some(text) = file::read_text(&path)? else { return Ok(None) };
        let fields: Vec<&str> = text.trim_end_matches('\n').split(' ').collect();
        let [node_id, cluster_secret, incarnation, last_boot_id, inode, birth] = fields[..] else {
            return Err(corruption_error(
                &path,
                "invalid node file: wrong number of fields; restore it from a backup",
            ));
        };
        let (Ok(incarnation), Ok(inode)) = (incarnation.parse::<u64>(), inode.parse::<u64>()) else {
            return Err(corruption_error(&path, "invalid node file: bad number; restore it from a backup"));
        };
        let actual_birth = file::creation_time_ns(&file::open(&path)?)?.to_string();
        let integrity = match last_boot_id {
            _ if inode != inode_of(dir)? || birth != actual_birth => DiskIntegrity::Copied,
            COPIED_MARKER => DiskIntegrity::Copied,
            LOST_MARKER => DiskIntegrity::PowerLoss,
            _ if file::exists(&dir.join(FAILED_FSYNC_FILE))? => DiskIntegrity::PowerLoss,
            "" => DiskIntegrity::Intact,
            old if old == boot_id => DiskIntegrity::Crashed,
            _ => DiskIntegrity::PowerLoss,
        };
        let (cluster_secret, boot_id) = (cluster_secret.to_owned(), last_boot_id.to_owned());
        Ok(Some((NodeIdentity { node_id: node_id.into(), cluster_secret, incarnation, boot_id }, integrity)))
    }

    /// Writes the node file. The write clears the marker of possible data loss that [`NodeIdentity::open`]
    /// may have left. At startup, call this function only after the WALs of all members are open.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        let NodeIdentity { node_id, cluster_secret, incarnation, boot_id, .. } = self;
        write_node_file(dir, [node_id, cluster_secret, &incarnation.to_string(), boot_id])
    }

    /// Marks a clean shutdown, to be persisted by [`NodeIdentity::write`]. All WALs must already be synced.
    pub fn mark_clean_shutdown(&mut self) {
        self.boot_id.clear();
    }

    /// Marks the directory as a copy for the next start. The mark takes effect only after the caller writes
    /// the node file.
    pub fn mark_copied(&mut self) {
        COPIED_MARKER.clone_into(&mut self.boot_id);
    }
}

/// Returns the inode number of a directory, which is used to detect a copy. A copy usually has a different
/// inode number. File systems reuse these numbers, however, so the birth time of the node file is checked as
/// well.
fn inode_of(dir: &Path) -> io::Result<u64> {
    use std::os::unix::fs::MetadataExt;
    Ok(fs::metadata(dir).map_err(file::error_at("stat", dir))?.ino())
}

/// Adds the next step to the error for a missing or unreadable file. Other errors already have one.
pub(crate) fn advise_put_back(error: io::Error) -> io::Error {
    if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::Other) {
        return error;
    }
    let advice = "Put the file back and make it readable. If it is lost, and other nodes have the shard's \
                  data, move the node's directory away to replace the node; see \"Repair corrupt files\" in \
                  docs/guides/cluster-recovery.md";
    io::Error::new(error.kind(), format!("{error}. {advice}"))
}

pub(crate) fn corruption_error(path: &Path, reason: &str) -> io::Error {
    io::Error::other(format!("{}: {reason}", path.display()))
}

/// Returns the kernel's boot ID. Without one, a crash cannot be distinguished from a power loss, so the
/// result is [`LOST_MARKER`].
fn boot_id_or_marker(boot_id: Option<String>) -> String {
    if let Some(boot_id) = boot_id.as_deref().map(str::trim).filter(|id| !id.is_empty()) {
        return boot_id.to_owned();
    }
    log::warn!(
        "Cannot read a boot ID, so each unclean stop of this node counts as a power loss. On Linux, make \
         /proc/sys/kernel/random/boot_id readable"
    );
    LOST_MARKER.to_owned()
}

/// Makes the next start assume that unsynced data was lost. The disk has just failed, so this needs no data
/// block, and takes effect even if its own fsync fails.
///
/// # Errors
/// Fails if the marker cannot be created.
pub fn mark_possible_loss(dir: &Path) -> io::Result<()> {
    let marker = dir.join(FAILED_FSYNC_FILE);
    File::create(&marker).map_err(file::error_at("create", &marker))?;
    let _best_effort = file::fsync_dir(dir);
    Ok(())
}

/// Atomically writes the node file. `fields` are the node ID, cluster secret, incarnation and boot ID. The
/// inode of the directory and the birth time of the file are appended in order to detect copies.
fn write_node_file(dir: &Path, fields: [&str; 4]) -> io::Result<()> {
    let inode = inode_of(dir)?;
    // The file contains the cluster secret.
    file::replace_privately(&dir.join("node"), |node| {
        let line = format!("{} {inode} {}\n", fields.join(" "), file::creation_time_ns(node)?);
        file::append(node, 0, line.as_bytes()).1
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn power_loss_marker_persists_until_node_file_is_rewritten() {
        let dir = tempfile::tempdir().expect("temp dir");
        let open =
            || NodeIdentity::open(dir.path(), 0, || ("name".into(), "key".into())).expect("open node file");
        let (mut identity, integrity) = open();
        assert_eq!((integrity, open().1), (DiskIntegrity::Intact, DiskIntegrity::Crashed));
        identity.mark_clean_shutdown();
        identity.write(dir.path()).expect("write");
        assert_eq!((open().1, open().1), (DiskIntegrity::Intact, DiskIntegrity::Intact));
        identity.boot_id = "earlier".into();
        identity.write(dir.path()).expect("write");
        assert_eq!(open().1, DiskIntegrity::PowerLoss);
        // The previous process exited before its members had persisted the loss.
        let (identity, integrity) = open();
        assert_eq!(integrity, DiskIntegrity::PowerLoss);
        identity.write(dir.path()).expect("write");
        assert_eq!(open().1, DiskIntegrity::Crashed);
        // Simulate a failed fsync.
        mark_possible_loss(dir.path()).expect("mark node file");
        let (identity, integrity) = open();
        assert_eq!((integrity, open().1), (DiskIntegrity::PowerLoss, DiskIntegrity::PowerLoss));
        identity.write(dir.path()).expect("write");
        assert_eq!(open().1, DiskIntegrity::Crashed);
    }

    #[test]
    fn unclean_stop_without_a_boot_id_counts_as_a_power_loss() {
        let dir = tempfile::tempdir().expect("temp dir");
        let open = || {
            let (boot_id, new) = (boot_id_or_marker(None), || ("name".into(), "key".into()));
            NodeIdentity::open_in_boot(dir.path(), boot_id, 0, new).expect("open node file")
        };
        let mut identity = open().0;
        assert_eq!(open().1, DiskIntegrity::PowerLoss);
        identity.mark_clean_shutdown();
        identity.write(dir.path()).expect("write");
        assert_eq!(open().1, DiskIntegrity::Intact);
    }

    /// Restoring in place keeps the directory's inode, so only the birth time reveals the copy.
    #[test]
    fn restored_node_file_is_detected_as_copy() {
        let dir = tempfile::tempdir().expect("temp dir");
        let open = |wall_ms: i64| {
            let new = || ("name".into(), "key".into());
            let (identity, integrity) = NodeIdentity::open(dir.path(), wall_ms, new).expect("open node file");
            (identity.incarnation, integrity)
        };
        let node = dir.path().join("node");
        assert_eq!(open(1000), (1, DiskIntegrity::Intact));
        let backup = fs::read(&node).expect("read file");
        assert_eq!(
            (open(2000), open(2000)),
            ((2000, DiskIntegrity::Crashed), (2001, DiskIntegrity::Crashed))
        );
        fs::write(&node, &backup).expect("restore backup");
        // The incarnation must still increase, because other nodes have seen the earlier ones.
        assert_eq!((open(3000), open(0)), ((3000, DiskIntegrity::Copied), (3001, DiskIntegrity::Copied)));
    }
}
