//! Protects AOF files that this server neither loaded nor wrote, such as a backup that was extracted into the
//! data directory. A rewrite would overwrite or delete them, so they are moved aside first.

use crate::aof::manifest::{AofDir, Manifest, ManifestLoadError};
use crate::manager::kept::KeptDir;
use crate::manager::{AofFailure, AofState, PersistCtx, Persistence};
use aikv_sys::clock::MonoMs;
use aikv_sys::util::text::io_error_text;
use aikv_sys::{file, log};
use std::io;
use std::path::Path;

/// The pause before each move of one [`Conflict`]. The last pause lets a rolling update end.
const MOVE_DELAYS_MS: [u64; 3] = [0, 0, 60_000];
/// A conflict is over once the AOF has not been found replaced for this long.
const CONFLICT_TIMEOUT_MS: u64 = 600_000;
const KEEPS_BEING_REPLACED: &str = "another process keeps replacing the AOF, probably a second server on a \
    volume without locks. Stop that process, and run BGREWRITEAOF";

/// Limits how often a replaced AOF is moved aside. Where no lock works, two servers would otherwise move each
/// other's files until the disk is full.
#[derive(Default)]
pub(super) struct Conflict {
    moves: usize,
    last_move: MonoMs,
    last_seen: MonoMs,
}

impl Conflict {
    /// Runs `move_aside`, unless that has succeeded too often.
    fn resolve(&mut self, now: MonoMs, move_aside: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if now.ms_since(self.last_seen) >= CONFLICT_TIMEOUT_MS {
            self.moves = 0;
        }
        self.last_seen = now;
        if MOVE_DELAYS_MS.get(self.moves).is_none_or(|delay_ms| now.ms_since(self.last_move) < *delay_ms) {
            return Err(io::Error::other(KEEPS_BEING_REPLACED));
        }
        move_aside()?;
        self.moves += 1;
        self.last_move = now;
        Ok(())
    }
}

/// How the manifest on disk relates to the one in memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StoredManifest {
    /// Both manifests list the same base and incr files, or the manifest on disk cannot be read at the
    /// moment.
    Own,
    Missing,
    Foreign,
}

impl StoredManifest {
    pub(super) fn compare(aof_dir: &AofDir, own: &Manifest) -> StoredManifest {
        match Manifest::load(&aof_dir.manifest_path()) {
            Ok(None) => StoredManifest::Missing,
            Ok(Some(stored)) if stored.files().eq(own.files()) => StoredManifest::Own,
            Err(ManifestLoadError::Io(_)) => StoredManifest::Own,
            Ok(Some(_)) | Err(ManifestLoadError::Invalid(_)) => StoredManifest::Foreign,
        }
    }
}

/// Moves the AOF aside, and logs `reason` and the new location.
pub(crate) fn keep_aof(aof_dir: &AofDir, ctx: &PersistCtx<'_>, reason: &str) -> io::Result<()> {
    let mut kept = KeptDir::new(&aof_dir.data_dir, ctx.now.wall_ms / 1000);
    let result = kept.keep_aof(aof_dir);
    if let Some(path) = kept.path() {
        log::warn!(
            "{reason}, so the AOF files in {} were moved to {}. To load them, stop the server and run \
             aikv restore with that directory.",
            aof_dir.path().display(),
            path.display()
        );
    }
    result
}

impl Persistence {
    /// Returns true if the manifest on disk is the server's own, and no file is missing or replaced.
    pub(crate) fn has_own_aof_files(&self) -> bool {
        let files = &self.aof.files;
        StoredManifest::compare(files.dir(), files.manifest()) == StoredManifest::Own
            && files
                .manifest()
                .files()
                .all(|entry| file::is_file(&files.dir().file(&entry.name)).unwrap_or(false))
            && !files.writer().is_some_and(|writer| writer.is_replaced())
    }

    /// Moves the whole AOF aside if its manifest or its open incr file was replaced. Otherwise moves aside
    /// only the files that the manifest does not list. Called before the server changes the manifest.
    pub(crate) fn keep_foreign_aof_files(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), String> {
        let files = &self.aof.files;
        // The lock file may have been deleted or replaced too, and another server may hold the new one.
        self.locks.claim_aof_dir(files.dir()).map_err(|error| error.to_string())?;
        let failed = |error: io::Error| format!("moving foreign AOF files aside: {}", io_error_text(&error));
        let is_replaced = files.writer().is_some_and(|writer| writer.is_replaced())
            || StoredManifest::compare(files.dir(), files.manifest()) == StoredManifest::Foreign;
        if !is_replaced {
            return self.keep_orphans(ctx).map_err(failed);
        }
        let move_aside = || keep_aof(files.dir(), ctx, "This server did not write or load the AOF");
        let kept = self.aof.conflict.resolve(ctx.now.mono(), move_aside).map_err(failed);
        if self.aof.state == AofState::On {
            self.aof.files.writer().inspect(|writer| writer.mark_broken());
            self.on_aof_failure(ctx, AofFailure::Broken(io::Error::other("the AOF was replaced")));
        }
        kept
    }

    /// Moves aside the base and incr files that the manifest does not list. Such files may be mere leftovers
    /// of a crash. They may also hold real data: an operator may have overwritten their manifest with the
    /// manifest of a backup. Empty files are deleted.
    pub(super) fn keep_orphans(&self, ctx: &PersistCtx<'_>) -> io::Result<()> {
        let aof_dir = self.aof.files.dir();
        let mut kept = KeptDir::new(&aof_dir.data_dir, ctx.now.wall_ms / 1000);
        for name in aof_dir.orphans(self.aof.files.manifest())? {
            let path = aof_dir.file(&name);
            if std::fs::metadata(&path).map_err(file::error_at("stat", &path))?.len() == 0 {
                file::remove_if_exists(&path);
                continue;
            }
            kept.keep_file(&Path::new(&aof_dir.dir_name).join(&name))?;
            if let Some(to) = kept.path() {
                log::warn!("The AOF manifest does not list {}. Moved it to {}", path.display(), to.display());
            }
        }
        Ok(())
    }
}
