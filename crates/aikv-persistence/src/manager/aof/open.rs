//! Opens the AOF at startup and for `DEBUG LOADAOF`: reads the manifest, upgrades a single-file AOF, creates
//! the first base if needed and opens the last incr file for appending.

use super::foreign::StoredManifest;
use super::load::{AofSource, sources};
use super::record::AofRecord;
use crate::aof::manifest::{AofDir, BaseFormat, Manifest, ManifestLoadError, archived_path};
use crate::aof::reader::ReplAnnotation;
use crate::aof::rewrite::RewriteOptions;
use crate::manager::backup::remove_stale_temp_aof;
use crate::manager::error::LoadError;
use crate::manager::rdb::save::{rdb_options, repl_aux_fields};
use crate::manager::snapshot_file::{SnapshotFile, SnapshotFormat};
use crate::manager::{AofFailure, AofState, PersistCtx, Persistence};
use crate::rdb::RdbPurpose;
use aikv_config::Config;
use aikv_db::propagation::{SinkAck, SinkKind};
use aikv_sys::file;
use aikv_sys::log;
use aikv_sys::util::text::io_error_text;
use std::path::{Path, PathBuf};

/// Returns the configured AOF location within `data_dir`.
pub fn aof_dir_in(data_dir: PathBuf, config: &Config) -> AofDir {
    AofDir { data_dir, dir_name: config.appenddirname.clone(), aof_name: config.appendfilename.clone() }
}

impl Persistence {
    /// Selects the configured AOF at startup, and reads its manifest.
    pub(in crate::manager) fn enter_aof_dir(&mut self, ctx: &PersistCtx<'_>) -> Result<(), LoadError> {
        self.aof.files.set_dir(self.configured_aof_dir(ctx)?);
        if ctx.config.appendonly {
            self.aof.state = AofState::On;
        }
        remove_stale_temp_aof(self.aof.files.dir(), ctx).map_err(LoadError::StaleBackup)?;
        self.aof.files.set_manifest(self.load_or_init_manifest(ctx)?);
        Ok(())
    }

    /// Forgets the AOF at startup, so that its files count as foreign. Returns true if it was loaded.
    pub(in crate::manager) fn leave_aof_dir(&mut self) -> bool {
        !std::mem::take(&mut self.aof.files).manifest().is_empty()
    }

    /// Returns the path of the base file if its length is zero.
    fn empty_base(&self) -> Option<PathBuf> {
        let path = self.aof.files.dir().file(&self.aof.files.manifest().base.as_ref()?.name);
        std::fs::metadata(&path).is_ok_and(|file| file.len() == 0).then_some(path)
    }

    /// Fails if the base file has lost its content. Only Redis writes an empty base, and only in command
    /// format. When AiKv first opens such an AOF, [`Persistence::open_aof`] drops the empty base from the
    /// manifest. An empty base is therefore corrupt if it is in RDB format or if AiKv has used the AOF
    /// before.
    pub(in crate::manager) fn check_base_not_emptied(&self) -> Result<(), LoadError> {
        let aof_dir = self.aof.files.dir();
        match self.empty_base() {
            Some(path)
                if path.extension() == Some("rdb".as_ref())
                    || file::exists(&aof_dir.rdb_list_path()).unwrap_or(true) =>
            {
                let damage = format!(
                    "the AOF base file is empty. Restore a backup with aikv restore FILE. To start without \
                     the keys of that file, remove its line from {}",
                    aof_dir.manifest_path().display()
                );
                Err(LoadError::Corrupt(path, damage))
            }
            _ => Ok(()),
        }
    }

    /// Returns the configured AOF location within the current working directory.
    pub(crate) fn configured_aof_dir(&self, ctx: &PersistCtx<'_>) -> Result<AofDir, LoadError> {
        let data_dir = std::env::current_dir().map_err(|e| LoadError::Io("data_dir".into(), e))?;
        Ok(aof_dir_in(data_dir, ctx.config))
    }

    fn read_manifest(&self) -> Result<Option<Manifest>, LoadError> {
        let path = self.aof.files.dir().manifest_path();
        match Manifest::load(&path) {
            Ok(manifest) => Ok(manifest),
            Err(ManifestLoadError::Io(error)) => Err(LoadError::OpenManifest(path, error)),
            Err(ManifestLoadError::Invalid(error)) => {
                log::error!("*** FATAL AOF MANIFEST FILE ERROR *** {}", path.display());
                Err(LoadError::Corrupt(path, error.to_string()))
            }
        }
    }

    /// Reads the manifest. If there is none, renames any existing AOF files so that new files cannot
    /// overwrite them, and returns an empty manifest.
    pub(crate) fn load_or_init_manifest(&self, ctx: &PersistCtx<'_>) -> Result<Manifest, LoadError> {
        if let Some(manifest) = self.read_manifest()? {
            return Ok(manifest);
        }
        // The files of the next AOF get the same names. A start replaces the whole record anyway.
        let _best_effort = AofRecord::forget_clean_stop(&self.aof.files.dir().rdb_list_path());
        let archived = self.aof.files.dir().archive_orphans(ctx.now.wall_ms / 1000);
        archived.map_err(|e| LoadError::Io("renaming AOF files that have no manifest".into(), e))?;
        Ok(Manifest::default())
    }

    /// Renames the manifest, so that the next start loads the RDB file instead of the incomplete AOF. Returns
    /// false on failure.
    pub fn archive_incomplete_aof(&mut self, ctx: &mut PersistCtx<'_>) -> bool {
        let archived = self.configured_aof_dir(ctx).map_err(|error| error.to_string()).and_then(|aof_dir| {
            let all = [aof_dir.manifest_path(), aof_dir.legacy_file()];
            let renamed = all
                .iter()
                .try_for_each(|path| if file::is_file(path)? { archive_file(path) } else { Ok(()) });
            renamed.map_err(|error| io_error_text(&error))
        });
        if let Err(error) = &archived {
            log::error!("Failed to archive the incomplete AOF: {error}");
        }
        archived.is_ok()
    }

    /// Starts the upgrade of a pre-Redis 7 single-file AOF by writing a manifest that lists it as the base.
    /// The manifest is written first, so that `finish_upgrade` can resume after a crash.
    pub(in crate::manager) fn upgrade_legacy_aof(&mut self) -> Result<(), LoadError> {
        let aof_dir = self.aof.files.dir();
        let failed = |e| LoadError::Io(format!("upgrading {}", aof_dir.aof_name), e);
        if !file::is_file(&aof_dir.legacy_file()).map_err(failed)? {
            return Ok(());
        }
        let manifest = Manifest::for_legacy_file(&aof_dir.aof_name);
        self.locks.claim_aof_dir(aof_dir).map_err(failed)?;
        manifest.store(&aof_dir.manifest_path()).map_err(failed)?;
        self.aof.files.set_manifest(manifest);
        Ok(())
    }

    /// Moves a single-file AOF into the AOF directory, if the manifest already lists it.
    pub(in crate::manager) fn finish_upgrade(&mut self) -> Result<(), LoadError> {
        let aof_dir = self.aof.files.dir();
        let (old, new) = (aof_dir.legacy_file(), aof_dir.file(&aof_dir.aof_name));
        let failed = |e| LoadError::Io(format!("moving {} to {}", old.display(), new.display()), e);
        if !aof_dir.is_upgrade_unfinished(self.aof.files.manifest()).map_err(failed)? {
            return Ok(());
        }
        file::rename_durably(&old, &new).map_err(failed)?;
        log::info!(
            "Successfully migrated an old-style AOF configuration ({}) into the AOF \
            directory ({}).",
            aof_dir.aof_name,
            aof_dir.dir_name
        );
        Ok(())
    }

    pub(in crate::manager) fn aof_sources(&self) -> Result<Vec<AofSource>, LoadError> {
        let sources = sources(self.aof.files.manifest().files(), |name| self.aof.files.dir().file(name))?;
        if sources.iter().all(|source| source.length == 0) {
            return Ok(Vec::new());
        }
        Ok(sources)
    }

    /// Opens the AOF for appending after loading. For a new AOF, first writes the current dataset as the
    /// base, so that the AOF is complete from the start.
    ///
    /// # Errors
    /// Fails if the base, the incr file or the manifest cannot be written.
    pub fn open_aof(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), LoadError> {
        if !ctx.config.appendonly {
            return Ok(());
        }
        self.aof.state = AofState::On;
        let path = self.aof.files.dir().path();
        let failed =
            |e| LoadError::Io(format!("Failed to persist data: opening the AOF in {}", path.display()), e);
        let loaded = self.aof.files.manifest().clone();
        if loaded.is_empty() {
            self.locks.claim_aof_dir(self.aof.files.dir()).map_err(failed)?;
            // Store the list of the server's own RDB files before the manifest. Otherwise, after a crash
            // between the two steps, the next start would treat the RDB file as foreign.
            self.store_own_rdb_files(ctx);
            self.record_new_aof();
            file::remove_if_exists(&self.aof.files.dir().broken_marker());
            self.create_first_base(ctx).map_err(failed)?;
        } else if let Err(error) = self.keep_orphans(ctx) {
            if loaded.incrs.is_empty() {
                // Fail the startup, because creating the first incr file could overwrite a file that the
                // manifest does not list and that was not moved aside.
                return Err(failed(error));
            }
            log::warn!("Failed to move unlisted AOF files aside: {}", io_error_text(&error));
        }
        if self.empty_base().is_some() {
            self.aof.files.set_manifest(loaded.without_base());
        }
        self.open_last_incr(ctx, &loaded).map_err(failed)?;
        self.store_own_rdb_files(ctx);
        self.delete_history(ctx);
        if !ctx.config.aof_disable_auto_gc {
            self.aof.files.dir().remove_temp_files();
        }
        if loaded.is_empty() && file::is_file(Path::new(&ctx.config.dbfilename)).map_err(failed)? {
            self.aof.files.dir().remove_archived();
        }
        self.aof.files.reset_rewrite_base_size();
        self.date_loaded_aof(ctx);
        self.update_durability(ctx);
        if !loaded.is_empty() {
            self.make_loaded_aof_durable(ctx);
            self.aof.record = AofRecord::load(&self.aof.files.dir().rdb_list_path());
            self.aof.record.note_declined_rdb(self.rdb.declined);
        }
        self.record_aof_in_use(ctx);
        Ok(())
    }

    /// Ensures that the loaded commands are on the disk, and not only in the page cache. If an fsync failed
    /// in an earlier run, only a rewrite can ensure that. Client writes are then rejected until the rewrite
    /// succeeds.
    fn make_loaded_aof_durable(&mut self, ctx: &mut PersistCtx<'_>) {
        let Some(writer) = self.aof.files.writer() else { return };
        let synced = if file::exists(&self.aof.files.dir().broken_marker()).unwrap_or(true) {
            writer.mark_broken();
            Err(std::io::Error::other("an fsync failed before the restart"))
        } else {
            writer.fsync()
        };
        if let Err(error) = synced {
            self.on_aof_failure(ctx, AofFailure::Broken(error));
        }
    }

    fn create_first_base(&mut self, ctx: &mut PersistCtx<'_>) -> std::io::Result<()> {
        let format = self.base_format(ctx);
        let name = self.aof.files.add_first_base(format);
        let aof_dir = self.aof.files.dir();
        // Write under a temporary name. If a crash left a partial base under its final name, the next startup
        // would rename it to `lost-*` and never delete it.
        let temporary = aof_dir.temporary_base();
        let size = base_file(ctx, format)
            .save(&temporary, &*ctx.keyspace, &mut ())
            .and_then(|size| file::rename(&temporary, &aof_dir.file(&name)).map(|()| size))
            .inspect_err(|_| file::remove_if_exists(&temporary))?;
        self.aof.files.on_first_base_written(size);
        self.aof.room.record_current_base(ctx, size);
        log::info!("Creating AOF base file {name} on server start");
        Ok(())
    }

    /// Returns the base format selected by `aof-use-rdb-preamble`.
    pub(crate) fn base_format(&self, ctx: &PersistCtx<'_>) -> BaseFormat {
        if ctx.config.aof_use_rdb_preamble { BaseFormat::Rdb } else { BaseFormat::Commands }
    }

    /// Opens the last incr file, or creates the first one, and starts reading the replication stream.
    fn open_last_incr(&mut self, ctx: &mut PersistCtx<'_>, loaded: &Manifest) -> std::io::Result<()> {
        assert!(self.aof.queue.is_empty(), "buffered commands belong to the previous file");
        let name = self.aof.files.open_last_incr(loaded)?;
        self.attach_aof_sink(ctx);
        log::info!("Opening AOF incr file {name} on server start");
        Ok(())
    }

    /// Empties the dataset for `DEBUG LOADAOF` and returns the files to load. A running rewrite is killed and
    /// rescheduled, because it could delete the files being read or capture a partial dataset.
    ///
    /// # Errors
    /// Fails if the manifest is unusable or a listed file is missing. The dataset is already empty then.
    pub fn prepare_aof_reload(&mut self, ctx: &mut PersistCtx<'_>) -> Result<Vec<AofSource>, LoadError> {
        if self.aof.rewrite.is_running() {
            self.kill_rewrite(ctx);
            self.aof.rewrite.schedule();
        }
        if self.aof.state == AofState::On {
            self.flush_aof_blocking(ctx);
        }
        if self.aof.state == AofState::Off {
            self.aof.files.set_dir(self.configured_aof_dir(ctx)?);
        }
        self.rdb.mark_reloading();
        ctx.clear_dataset();
        self.aof.files.set_manifest(self.read_manifest()?.unwrap_or_default());
        self.delete_history(ctx);
        self.aof_sources()
    }

    /// Writes out the replication stream, and returns the files from which a load restores the dataset as of
    /// its end. Returns `None` if the AOF is off or lacks a write. A running rewrite is killed and
    /// rescheduled, because it could delete those files.
    pub fn complete_aof_sources(&mut self, ctx: &mut PersistCtx<'_>) -> Option<Vec<AofSource>> {
        let aof = &self.aof;
        if !ctx.config.writes_aof()
            || aof.state != AofState::On
            || aof.is_incomplete()
            || aof.failure.is_some()
        {
            return None;
        }
        if self.aof.rewrite.is_running() {
            self.kill_rewrite(ctx);
            self.aof.rewrite.schedule();
        }
        let is_intact = self.flush_aof_blocking(ctx)
            && StoredManifest::compare(self.aof.files.dir(), self.aof.files.manifest())
                == StoredManifest::Own;
        self.aof_sources().ok().filter(|_| is_intact)
    }
}

/// Renames a manifest or single-file AOF, so that the next start loads the RDB file instead.
fn archive_file(path: &Path) -> std::io::Result<()> {
    let to = archived_path(path.to_owned());
    file::rename_durably(path, &to)?;
    log::info!(
        "The AOF is incomplete, so the next start will load the RDB file. Renamed {} to {}",
        path.display(),
        to.display()
    );
    Ok(())
}

/// Returns the description of an AOF base for the current dataset.
pub(super) fn base_file(ctx: &PersistCtx<'_>, format: BaseFormat) -> SnapshotFile {
    let format = match format {
        BaseFormat::Rdb => {
            let mut options = rdb_options(ctx, RdbPurpose::AofBase);
            options.aux_fields = repl_aux_fields(ctx.repl_stream);
            SnapshotFormat::Rdb(options)
        }
        BaseFormat::Commands => SnapshotFormat::Commands(RewriteOptions {
            repl_position: ReplAnnotation {
                replid: ctx.repl_stream.repl_ids().replid.clone(),
                offset: ctx.repl_stream.end_offset().0,
                db: ctx.repl_stream.is_forwarding().then(|| ctx.repl_stream.selected_db()),
            },
            unix_seconds: ctx.config.has_aof_timestamps().then_some(ctx.now.wall_ms / 1000),
            checksums: ctx.config.aof_checksum,
            search: Default::default(),
        }),
    };
    SnapshotFile::new(ctx, format)
}

impl Persistence {
    /// Registers the AOF as a sink at the end of the replication stream.
    pub(crate) fn attach_aof_sink(&mut self, ctx: &mut PersistCtx<'_>) {
        self.aof.files.on_sink_attached(ctx.repl_stream.selected_db());
        self.aof.sink = Some(
            ctx.repl_stream
                .add_sink(SinkKind::Aof, ctx.repl_stream.end_offset())
                .expect("the end offset is always available"),
        );
    }

    /// Closes the incr file and removes the AOF sink. Unwritten commands are discarded.
    pub(crate) fn detach_aof_sink(&mut self, ctx: &mut PersistCtx<'_>) {
        let aof = &mut self.aof;
        aof.files.close_incr();
        aof.queue.clear();
        aof.fsync.forget_jobs();
        ctx.repl_stream.set_aof_write_deferred(false);
        if let Some(sink) = aof.sink.take() {
            ctx.repl_stream.ack(sink, SinkAck::Closed);
        }
    }
}
