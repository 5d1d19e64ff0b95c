//! The time of the last successful backup. The time has a small file of its own, because a server without
//! writes may never save its dataset again. An RDB aux field carries the time to new replicas.

use aikv_config::Config;
use aikv_sys::clock::UnixMs;
use aikv_sys::util::num::parse_i64;
use aikv_sys::{file, log};
use std::fs;
use std::path::{Path, PathBuf};

pub(super) const AUX_FIELD: &str = "aikv-last-backup";

/// The time of the last `BACKUP RECORD`.
#[derive(Default)]
pub struct LastBackup {
    time: Option<UnixMs>,
    /// `None` on a server without a data directory, as in simulations.
    path: Option<PathBuf>,
}

impl LastBackup {
    /// Reads the file in the data directory. A missing or damaged file counts as no backup.
    pub fn open(config: &Config) -> LastBackup {
        // Servers that share a directory differ in `dbfilename`.
        let path = PathBuf::from(format!(".{}.last-backup", config.dbfilename));
        let time = fs::read(&path).ok().and_then(|text| LastBackup::parse(&text));
        LastBackup { time, path: Some(path) }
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
            && let Err(error) = store(path, time)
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

/// Omits the fsync, which would block the main thread. A power failure can only make the backup look older.
fn store(path: &Path, time: UnixMs) -> std::io::Result<()> {
    let temporary = path.with_extension("last-backup-new");
    file::write_at(&file::create(&temporary)?, 0, time.as_ms().to_string().as_bytes())?;
    file::rename(&temporary, path)
}
