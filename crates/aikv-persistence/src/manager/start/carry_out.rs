//! The last stage of a start: changes the files as the [`Plan`] says, or explains a refusal. The server loads
//! the files, and then calls [`Persistence::open_aof`].

use super::Start;
use super::decide::{AofFate, Plan, RdbKind, Refusal};
use crate::aof::journal;
use crate::manager::aof::foreign::keep_aof;
use crate::manager::aof::load::AofSource;
use crate::manager::error::LoadError;
use crate::manager::kept::{KeptDir, restore_command, shell_word};
use crate::manager::rdb::ownership::OwnRdbFiles;
use crate::manager::{PersistCtx, Persistence};
use aikv_config::Config;
use aikv_sys::util::text::io_error_text;
use aikv_sys::{file, log};
use std::path::Path;

impl Persistence {
    /// Returns the files of the AOF, because the decision needs its contents.
    ///
    /// # Errors
    /// Fails if the manifest is unusable, a listed file is missing, or a repair fails.
    pub fn prepare_aof_load(&mut self, ctx: &mut PersistCtx<'_>) -> Result<Vec<AofSource>, LoadError> {
        self.enter_aof_dir(ctx)?;
        self.repair_aof()?;
        self.check_base_not_emptied()?;
        self.aof_sources()
    }

    /// The only step that may change the files of an AOF before they are loaded.
    fn repair_aof(&mut self) -> Result<(), LoadError> {
        if self.aof.files().manifest().is_empty() {
            self.upgrade_legacy_aof()?;
        }
        self.finish_upgrade()?;
        self.recover_journals()
    }

    /// Completes the incr files that a power cut has shortened. Afterward, there is no ring that a new file
    /// of the same name could overwrite.
    fn recover_journals(&self) -> Result<(), LoadError> {
        let aof_dir = self.aof.files().dir();
        let failed = |error| {
            LoadError::Io(format!("recovering from the journal in {}", aof_dir.path().display()), error)
        };
        let rings = aof_dir.journals(self.aof.files().manifest()).map_err(failed)?;
        for path in rings.iter().filter_map(|ring| journal::log_path(ring)) {
            for change in journal::recover(&path).map_err(failed)? {
                log::warn!("{change}");
            }
        }
        Ok(())
    }

    /// Sets aside the file that `plan` has not chosen.
    ///
    /// # Errors
    /// Returns the text for the operator if the plan is a refusal, or if a file cannot be moved.
    pub fn carry_out(&mut self, ctx: &mut PersistCtx<'_>, start: &Start, plan: &Plan) -> Result<(), String> {
        match plan {
            Plan::Aof(kind) => self.prefer_aof(ctx, start, *kind),
            Plan::Rdb(fate) => self.prefer_rdb(ctx, *fate).map_err(|error| error.to_string()),
            Plan::Refuse(refusal) => Err(explain(refusal, start, ctx)),
        }
    }

    fn prefer_rdb(&mut self, ctx: &mut PersistCtx<'_>, fate: AofFate) -> Result<(), LoadError> {
        if self.leave_aof_dir() {
            ctx.clear_dataset();
        }
        let aof_dir = self.configured_aof_dir(ctx)?;
        match fate {
            AofFate::Skipped if self.has_save_points(ctx.config) => self.record_aof_skipped(&aof_dir),
            AofFate::Skipped | AofFate::Ignored => {}
            AofFate::MovedAside => {
                let reason = format!("Loading {}, which was not saved with the AOF", ctx.config.dbfilename);
                let kept = keep_aof(&aof_dir, ctx, &reason);
                kept.map_err(|error| {
                    LoadError::Io(format!("moving {} aside", aof_dir.path().display()), error)
                })?;
            }
        }
        if ctx.config.appendonly {
            self.enter_aof_dir(ctx).and_then(|()| self.recover_journals())
        } else {
            Ok(())
        }
    }

    fn prefer_aof(&mut self, ctx: &PersistCtx<'_>, start: &Start, kind: RdbKind) -> Result<(), String> {
        let (config, name, rdb) = (ctx.config, &ctx.config.dbfilename, start.survey.rdb.path.display());
        self.rdb.own_files = OwnRdbFiles::load(&self.aof.files().dir().rdb_list_path());
        if start.survey.has_second_aof {
            let path = config.dir.join(&config.appendfilename);
            log_declined_file(start, config, &path, RdbKind::Foreign, &path);
        }
        let mut kept = KeptDir::new(&config.dir, start.now_ms / 1000);
        match kind {
            RdbKind::Missing => {}
            RdbKind::Own => {
                self.rdb.own_files.adopt(name);
                log::info!("Not loading {rdb}, because the AOF is newer");
            }
            // After an accidental FLUSHDB, the file may be the only copy. The next save would overwrite it.
            RdbKind::Flushed => match kept.keep_file(Path::new(name)) {
                Ok(()) => {
                    log::warn!("The keys in {name} were deleted after it was saved. Moved the file aside.")
                }
                Err(error) => log::warn!("Failed to move {name} aside: {}", io_error_text(&error)),
            },
            // At the next start, the AOF is this server's own, and the file would look like a backup.
            RdbKind::Superseded => {
                kept.keep_file(Path::new(name)).map_err(|error| {
                    format!(
                        "Failed to move {rdb} aside: {}. The AOF supersedes that file, so move it away and \
                         start again",
                        io_error_text(&error)
                    )
                })?;
                log::warn!(
                    "Loaded the AOF of another server, which supersedes {rdb}. Moved that file to {}, which \
                     you can delete or pass to aikv restore.",
                    kept.path().unwrap_or(&config.dir).display()
                );
            }
            RdbKind::BesideShortLog
            | RdbKind::CopiedLater
            | RdbKind::Foreign
            | RdbKind::WithoutKeys
            | RdbKind::Damaged => {
                self.rdb.own_files.disown(name);
                log_declined_file(start, config, &start.survey.rdb.path, kind, &self.decline_rdb(config));
            }
        }
        Ok(())
    }
}

/// Warns about a data file that competes with the loaded AOF, and that is at `kept` after a shutdown.
fn log_declined_file(start: &Start, config: &Config, path: &Path, kind: RdbKind, kept: &Path) {
    let mut text = format!(
        "Not loading {}, {}, because the AOF {} takes precedence. The file will not be overwritten.",
        path.display(),
        kind.describe(),
        start.survey.aof.path.display()
    );
    if kind.is_worth_restoring() {
        text += &format!(" To load it, stop the server and run: {}", restore_command(config, kept));
    }
    log::warn!("{text}");
}

fn explain(refusal: &Refusal, start: &Start, ctx: &PersistCtx<'_>) -> String {
    let (config, aof, rdb) = (ctx.config, &start.survey.aof.path, &start.survey.rdb.path);
    match refusal {
        Refusal::LostManifest(text) => text.clone(),
        Refusal::AofElsewhere(manifest) => format!(
            "This server would start without its AOF {}. Start it with the dbfilename, appenddirname and \
             appendfilename of its last run, stop any other server that uses those files, and move away a \
             dump-port*.rdb that this port has left. To start without that data, choose another \
             --data-dir, or move {} out of the data directory",
            manifest.display(),
            file::directory_of(manifest).display()
        ),
        Refusal::AofTaken(manifest) => format!(
            "The AOF {} belongs to port {}, but a server on another port is using it. Stop that server, or \
             give this one its own directory with --data-dir",
            manifest.display(),
            config.identifying_port()
        ),
        Refusal::ShortLog(bytes) => format!(
            "The AOF {} has lost {bytes} bytes since the server stopped, as in an interrupted copy. Copy it \
             again, or restore a backup or {} with aikv restore. If you have edited the AOF, load it once \
             with --aof-checksum no.\nTo accept the loss:\n    aikv check aof --fix {}",
            aof.display(),
            config.dbfilename,
            shell_word(aof)
        ),
        Refusal::UnsavedWrites(kind) => format!(
            "This server is set to keep no AOF, but the AOF {} has other data than {}, {}. To continue the \
             AOF, start with --appendonly yes. To leave it unchanged and start without its writes, use \
             --appendonly no",
            aof.display(),
            rdb.display(),
            kind.describe()
        ),
        Refusal::TwoDatasets(kind) => two_datasets_text(start, ctx, &config.dbfilename, *kind),
        Refusal::TwoAofs => two_datasets_text(start, ctx, &config.appendfilename, RdbKind::Foreign),
    }
}

fn two_datasets_text(start: &Start, ctx: &PersistCtx<'_>, name: &str, kind: RdbKind) -> String {
    let (path, keys) = (start.survey.rdb.path.with_file_name(name), ctx.keyspace.total_keys());
    let unused = format!("{}.unused-{}", path.display(), start.now_ms / 1000);
    let mut text = format!(
        "The data directory has two datasets: {}, {}, and the AOF {} with {keys} keys. Choose one, then \
         start the server again.\nTo use the AOF:\n    mv {} {}",
        path.display(),
        kind.describe(),
        start.survey.aof.path.display(),
        shell_word(&path),
        shell_word(Path::new(&unused))
    );
    if kind.is_worth_restoring() {
        let restore = restore_command(ctx.config, &path);
        text += &format!("\nTo use {name} and move the AOF aside:\n    {restore}");
    }
    text
}
