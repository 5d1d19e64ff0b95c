//! Finds the data directory of a server, and checks that its log is that of this server. The path proves
//! nothing, because every machine with the package uses the same one.

use crate::connection::Connection;
use crate::layout::Info;
use crate::replay::datasets;
use crate::{ToolResult, count};
use aikv_cluster::node_file;
use aikv_cluster::wal::OpenedMember;
use aikv_config::Config;
use aikv_persistence::manager::aof::record::AofRecord;
use aikv_sys::file;
use aikv_sys::util::text::io_error_text;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

const ADVICE: &str = "Run this on the server's machine with sudo, or name the directory with --data-dir";
/// A healthy node can store an entry shortly after a majority has committed it.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);

pub(super) struct DataDir {
    path: PathBuf,
    /// The reason why the log may not be the right one.
    doubt: Option<String>,
}

impl DataDir {
    /// Fails for the directory of another server, unless the operator has `named` it. Copying from the disk
    /// of an old server is legitimate.
    pub(super) fn find(
        server: &mut Connection,
        named: Option<&PathBuf>,
        config: &Config,
    ) -> ToolResult<DataDir> {
        let address = server.address().clone();
        let path = match named {
            Some(path) => path.clone(),
            None => PathBuf::from(server.option("dir")?),
        };
        if path.as_os_str().is_empty() {
            return Err(format!(
                "{address} does not allow CONFIG GET dir. Name its data directory with --data-dir, or log in \
                 as a user with +config|get"
            ));
        }
        let path = std::fs::read_dir(&path).and_then(|_| path.canonicalize()).map_err(|error| {
            format!("Cannot read {}: {}. {ADVICE}", path.display(), io_error_text(&error))
        })?;
        let path = if named.is_some() { path } else { narrow_to_own_aof(server, path, config)? };
        let mut dir = DataDir { path, doubt: None };
        let logs = datasets::find_logs(&dir.path, config).map_err(|error| dir.explain(&error))?;
        // The replay reports a directory without a log.
        let Some(log) = logs.last() else { return Ok(dir) };
        let is_member = file::is_dir(log).map_err(|error| io_error_text(&error))?;
        let section: &[u8] = if is_member { b"raft" } else { b"server" };
        let info = Info::from(server.call(&[b"INFO", section])?.into_text());
        if !is_log_of(log, &info) {
            let owner = if is_member { "the cluster and shard of" } else { "the running server" };
            let mismatch = format!("the log in {} does not belong to {owner} {address}", dir.path.display());
            if named.is_none() {
                return Err(format!(
                    "On this machine, {mismatch}. Run the undo on the server's machine. To copy keys from \
                     another server's log on purpose, name its directory with --data-dir"
                ));
            }
            dir.doubt = Some(mismatch);
        } else if is_member {
            dir.doubt = find_lag(log, &info).map(|lag| {
                format!("the node of {} {lag}, so its log may end before the mistake", dir.path.display())
            });
        }
        Ok(dir)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn warn_of_doubt(&self) {
        if let Some(doubt) = &self.doubt {
            crate::warn(doubt);
        }
    }

    /// Completes an error of the logs, and prints a doubt that may explain it.
    pub(super) fn explain(&self, error: &io::Error) -> String {
        self.warn_of_doubt();
        let advice =
            if error.kind() == ErrorKind::PermissionDenied { ADVICE } else { "Nothing was changed." };
        format!("Cannot undo from {}: {}\n{advice}", self.path.display(), io_error_text(error))
    }
}

/// In a directory that several servers share, only the server knows which AOF is its own.
fn narrow_to_own_aof(server: &mut Connection, dir: PathBuf, config: &Config) -> ToolResult<PathBuf> {
    if datasets::find_logs(&dir, config).is_ok() {
        return Ok(dir);
    }
    let aof_dir = dir.join(server.option("appenddirname")?);
    Ok(if datasets::find_logs(&aof_dir, config).is_ok_and(|logs| !logs.is_empty()) { aof_dir } else { dir })
}

/// `log` is the manifest of an AOF, or the directory `GROUP-MEMBER` of a Raft member. The ID of a shard is
/// random, and so identifies the cluster too.
fn is_log_of(log: &Path, server: &Info) -> bool {
    if log.extension().is_some_and(|end| end == "manifest") {
        return AofRecord::is_opened_by(log, server.field("run_id"));
    }
    let name = log.file_name().unwrap_or_default().to_string_lossy();
    name.split_once('-').is_some_and(|(shard, _)| shard == server.field("raft_shard"))
}

/// Describes a node that has stopped, or whose log ends before the commit index of `server`.
fn find_lag(member_dir: &Path, server: &Info) -> Option<String> {
    if node_file::is_unused(file::directory_of(member_dir)) {
        return Some("is not running".to_owned());
    }
    let missing_entries = || {
        let member = OpenedMember::open(member_dir, None).ok()?;
        let last_index = member.snapshot_index().0 + member.entry_count();
        server.number("raft_commit_index").checked_sub(last_index).filter(|entries| *entries > 0)
    };
    missing_entries()?;
    std::thread::sleep(CATCH_UP_TIME);
    Some(format!("lags by {}", count(missing_entries()?, "entry")))
}
