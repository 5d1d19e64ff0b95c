//! Finds the data files that no rewrite or save replaces. Each can be the last copy of acknowledged writes,
//! so an erasure only lists them.

use super::{AofState, Persistence, aof_dir_in};
use aikv_config::{Config, KEPT_DIR_PREFIX};
use aikv_sys::file;
use std::io;
use std::path::PathBuf;

impl Persistence {
    /// Returns the files that were moved aside or are not in use, apart from the history and the Raft logs.
    ///
    /// # Errors
    /// Fails if a directory cannot be listed.
    pub fn list_leftovers(&self, config: &Config) -> io::Result<Vec<PathBuf>> {
        let (aof_dir, dump) = (aof_dir_in(config.dir.clone(), config), &config.dbfilename);
        let mut found = file::list(&config.dir)?;
        found.retain(|path| {
            let name = file::final_name(path);
            name.starts_with(KEPT_DIR_PREFIX)
                || name.starts_with(&format!("{}.cut-", aof_dir.aof_name))
                || name == aof_dir.aof_name
                || name == format!("{dump}.outdated")
                // A running save installs its file before the server records that file as its own.
                || (name == dump && !self.is_saving_rdb() && self.rdb.own_files.is_foreign(dump))
        });
        found.extend(file::list(&config.dir.join(&config.backupdirname))?);
        let (manifest, is_on) = (self.aof.files().manifest(), self.aof.state() != AofState::Off);
        for path in file::list(&aof_dir.path())? {
            let name = file::final_name(&path);
            // `aof-disable-auto-gc` leaves the replaced files in the manifest.
            let is_replaced = manifest.history.iter().any(|entry| entry.name == name);
            let is_live = is_on
                && !is_replaced
                && (aof_dir.has_generated_name(&path) || manifest.files().any(|entry| entry.name == name));
            if !is_live && path != aof_dir.lock_path() && name.contains(&aof_dir.aof_name) {
                found.push(path);
            }
        }
        Ok(found)
    }
}
