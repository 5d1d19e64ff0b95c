//! The time of the last successful backup. The time has a small file of its own, because a server without
//! writes may never save its dataset again. An RDB aux field carries the time to new replicas.
//!
//! The file also has the ID by which the retention recognizes this server's backups. The ID stays out of RDB
//! files, so that a server that was restored elsewhere cannot expire the backups of the original. For the
//! same reason, it also depends on the inode of the data directory, which a copy does not have.

use aikv_config::Config;
use aikv_sys::clock::UnixMs;
use aikv_sys::util::num::parse_i64;
use aikv_sys::{file, log, process};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) const AUX_FIELD: &str = "aikv-last-backup";

/// The time of the last `BACKUP RECORD`.
#[derive(Default)]
pub struct LastBackup {
    time: Option<UnixMs>,
    /// Random until the first backup is recorded.
    source_id: u64,
    /// A hash of the data directory's inode number and creation time.
    directory_hash: u64,
    /// `None` on a server without a data directory, as in simulations.
    path: Option<PathBuf>,
}

impl LastBackup {
    /// Reads the file in the data directory. A missing or damaged file counts as no backup.
    pub fn open(config: &Config) -> LastBackup {
        // Servers that share a directory differ in `dbfilename`.
        let path = PathBuf::from(format!(".{}.last-backup", config.dbfilename));
        let text = fs::read_to_string(&path).unwrap_or_default();
        let (time, id) = text.split_once(' ').unwrap_or_default();
        let source_id = u64::from_str_radix(id, 16).unwrap_or_else(|_| process::os_random_u64());
        let directory_hash = fs::metadata(".").map_or(0, |dir| {
            let created = dir.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            xxh3_64_with_seed(&created.unwrap_or_default().as_nanos().to_le_bytes(), dir.ino())
        });
        LastBackup { time: LastBackup::parse(time.as_bytes()), source_id, directory_hash, path: Some(path) }
    }

    /// Returns the ID of a standalone server as a source of backups.
    pub fn source_id(&self) -> u64 {
        self.source_id ^ self.directory_hash
    }

    /// Parses a positive Unix time in milliseconds.
    pub fn parse(text: &[u8]) -> Option<UnixMs> {
        parse_i64(text).filter(|ms| *ms > 0).map(UnixMs::from_ms)
    }

    /// Returns `None` if no backup has been recorded.
    pub fn time(&self) -> Option<UnixMs> {
        self.time
    }

    /// Accepts an earlier time too, so that the next backup corrects a time from a wrong clock.
    pub fn set(&mut self, time: UnixMs) {
        self.time = Some(time);
        if let Some(path) = &self.path
            && let Err(error) = store(path, &format!("{} {:016x}", time.as_ms(), self.source_id))
        {
            log::warn!("Cannot write {}: {error}. A restart may forget the last backup", path.display());
        }
    }

    /// Adopts the time from an RDB file, unless a later backup is known.
    pub(super) fn merge(&mut self, loaded: Option<UnixMs>) {
        if let Some(time) = loaded.filter(|_| loaded > self.time) {
            self.set(time);
        }
    }

    pub(super) fn aux_field(&self) -> Option<(&'static str, String)> {
        self.time.map(|time| (AUX_FIELD, time.as_ms().to_string()))
    }
}

/// Omits the fsync, which would block the main thread. A power failure can only make the backup look older,
/// or keep the retention from deleting earlier backups.
fn store(path: &Path, text: &str) -> std::io::Result<()> {
    let temporary = path.with_extension("last-backup-new");
    file::write_at(&file::create(&temporary)?, 0, text.as_bytes())?;
    file::rename(&temporary, path)
}
