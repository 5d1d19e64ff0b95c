//! Passes the files that a rewrite replaces to the [`History`], and tracks the age of the AOF.

use crate::aof::manifest::{Manifest, archived_name};
use crate::history::{AgeLimit, History, LiveLog, LogAge};
use crate::manager::{AofState, PersistCtx, Persistence, aof_dir_in};
use aikv_config::Config;
use aikv_sys::clock::UnixMs;
use aikv_sys::file;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

impl Persistence {
    /// Returns the history of the AOF, with the current options.
    pub fn aof_history(&self, config: &Config, now: UnixMs) -> History {
        let manifest = config.writes_aof().then(|| aof_dir_in(PathBuf::new(), config).manifest_path());
        self.history.configure(config, manifest.as_deref().map(LiveLog::Aof), now);
        self.history.clone()
    }

    /// Dates the loaded commands, so that restarts do not postpone the rewrite by age.
    pub(super) fn date_loaded_aof(&mut self, ctx: &PersistCtx<'_>) {
        let (aof_dir, manifest) = (self.aof.files.dir(), self.aof.files.manifest());
        let has_commands = |name: &str| aof_dir.file(name).metadata().is_ok_and(|found| found.len() > 0);
        let has_log = manifest.incrs.iter().any(|incr| has_commands(&incr.name));
        let oldest = file::oldest_time(manifest.files().map(|entry| aof_dir.file(&entry.name)));
        self.aof.rewrite.log_age = LogAge::loaded(ctx.keyspace, oldest.filter(|_| has_log));
    }

    /// Returns true if the AOF should be rewritten for its age now.
    pub(super) fn is_aof_old(&self, ctx: &PersistCtx<'_>) -> bool {
        let is_over = |limit| self.aof.rewrite.log_age.is_over(limit, ctx.now.unix());
        self.aof.state == AofState::On
            && !self.backup.blocks_rewrite()
            && AgeLimit::of(ctx.config, ctx.run_id).is_some_and(is_over)
    }

    /// Returns a job for the fsync thread, which keeps the files that the finishing rewrite replaces. The job
    /// must run before the new manifest is stored, so that a crash leaves no gap.
    pub(super) fn history_job(&self, ctx: &PersistCtx<'_>) -> impl FnOnce() + Send + use<> {
        let history = self.aof_history(ctx.config, ctx.now.unix());
        let (aof_dir, mut replaced) = (self.aof.files.dir().clone(), self.aof.files.manifest().clone());
        let is_on = self.aof.state == AofState::On;
        if is_on {
            // The open file follows the new base.
            replaced.incrs.pop();
        }
        let is_complete = is_on && self.aof.failure.is_none() && !self.aof.is_missing_writes();
        move || {
            // A full resync archives the AOF, and starts another one.
            let is_archived = replaced.is_empty();
            if is_archived {
                let Ok(Some(archived)) = Manifest::load(&aof_dir.archived_manifest()) else { return };
                replaced = archived;
            }
            replaced.history.clear();
            history.keep(is_complete.then(|| replaced.base_seq() + 1), |dir| {
                for entry in replaced.files() {
                    let name = if is_archived { archived_name(&entry.name) } else { entry.name.clone() };
                    file::hard_link(&aof_dir.file(&name), &dir.join(&entry.name))?;
                }
                for incr in &replaced.incrs {
                    let _only_saves_space = release_reserved_blocks(&dir.join(&incr.name));
                }
                replaced.store(&dir.join(aof_dir.manifest_path().file_name().unwrap_or_default()))
            });
        }
    }
}

/// Frees the space beyond the end of a closed incr file, which can be as large as the file itself.
fn release_reserved_blocks(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    file.set_len(file.metadata()?.len())
}
