//! Distinguishes the server's own RDB file from a *foreign* one, such as a backup that an operator copied
//! into the data directory. A file is the server's own if this process loaded or wrote exactly that content.
//! A save moves a foreign file aside instead of replacing it.
//!
//! The server recognizes its own files by their fingerprints. A server that starts from its AOF does not load
//! the RDB file, but must still recognize that file. A list of the fingerprints is therefore also stored next
//! to the AOF manifest. That list identifies the RDB files that the AOF supersedes. The same file holds
//! the [`AofRecord`].

use crate::manager::aof::record::AofRecord;
use crate::manager::child::ChildKind;
use crate::manager::kept::{KeptDir, KeptRdb};
use crate::manager::{AofState, PersistCtx, Persistence};
use aikv_config::{Config, Engine};
use aikv_sys::util::text::io_error_text;
use aikv_sys::{file, log, process};
use std::fmt;
use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Number of bytes that a fingerprint covers at each end of the file.
const SAMPLE_BYTES: u64 = 4096;
/// How long an HA node leaves the file from `SAVE` or `BGSAVE` in place.
const REQUESTED_RDB_LIFETIME_S: u64 = 3600;

/// A hash of an RDB file's length, its header (which has the creation time) and its end (which has the
/// checksum of the whole file). Unlike an inode number, the fingerprint stays the same when the data
/// directory is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint(pub NonZeroU64);

impl Fingerprint {
    /// Stands for a file that has not been saved yet.
    const UNSAVED: Fingerprint = Fingerprint(NonZeroU64::MIN);

    pub(crate) fn of(path: &Path) -> io::Result<Fingerprint> {
        let file = file::open(path)?;
        let length = file.metadata()?.len();
        let mut sample = vec![0; length.min(SAMPLE_BYTES) as usize];
        let mut hash = length;
        for offset in [0, length - sample.len() as u64] {
            file.read_exact_at(&mut sample, offset)?;
            hash = xxh3_64_with_seed(&sample, hash);
        }
        Ok(Fingerprint(NonZeroU64::new(hash).unwrap_or(NonZeroU64::MIN)))
    }

    pub(crate) fn parse(hex: &str) -> Option<Fingerprint> {
        NonZeroU64::new(u64::from_str_radix(hex, 16).ok()?).map(Fingerprint)
    }

    /// Returns true if the file at `path` is readable and has this fingerprint.
    pub(crate) fn matches(self, path: &Path) -> bool {
        Fingerprint::of(path).is_ok_and(|found| found == self)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[derive(Clone, PartialEq, Eq)]
struct OwnFile {
    /// The file name, escaped to fit on one line.
    name: String,
    fingerprint: Fingerprint,
}

impl OwnFile {
    fn new(name: &str, fingerprint: Fingerprint) -> OwnFile {
        OwnFile { name: name.escape_debug().to_string(), fingerprint }
    }

    fn parse(line: &str) -> Option<OwnFile> {
        let (hash, name) = line.split_once(' ')?;
        let fingerprint = Fingerprint::parse(hash)?;
        Some(OwnFile { name: name.to_owned(), fingerprint })
    }
}

/// The RDB files that the server may replace. There are several only after `CONFIG SET dbfilename`.
#[derive(Clone, Default)]
pub struct OwnRdbFiles {
    files: Vec<OwnFile>,
}

/// Returns false only if `path` is known to be no file, or an empty one.
pub(in crate::manager) fn may_have_content(path: &Path) -> bool {
    file::metadata(path).map_or(true, |found| found.is_some_and(|found| found.is_file() && found.len() > 0))
}

impl OwnRdbFiles {
    /// Reads the list that was stored with an AOF. Without a readable list, every RDB file is foreign.
    pub fn load(path: &Path) -> OwnRdbFiles {
        OwnRdbFiles::parse(&fs::read_to_string(path).unwrap_or_default())
    }

    pub(crate) fn parse(text: &str) -> OwnRdbFiles {
        OwnRdbFiles { files: text.lines().filter_map(OwnFile::parse).collect() }
    }

    /// Stores the list, and preserves the stored record, which can change while a child saves.
    fn store(&self, path: &Path) -> io::Result<()> {
        self.store_with(&AofRecord::load(path), path)
    }

    /// Stores the list and `record`, unless they are unchanged or the AOF directory is gone.
    pub(crate) fn store_with(&self, record: &AofRecord, path: &Path) -> io::Result<()> {
        let line = |file: &OwnFile| format!("{} {}\n", file.fingerprint, file.name);
        let text: String = self.files.iter().map(line).chain([record.to_string()]).collect();
        if !file::is_dir(file::directory_of(path))? || fs::read_to_string(path).is_ok_and(|old| old == text) {
            return Ok(());
        }
        file::write_atomically(path, text.as_bytes())
    }

    /// Returns true if the file `name` in the working directory exists and is the server's own.
    pub fn is_own(&self, name: &str) -> bool {
        self.is_own_at(Path::new(name), name)
    }

    /// Like [`OwnRdbFiles::is_own`], for the file at `path`.
    pub fn is_own_at(&self, path: &Path, name: &str) -> bool {
        let is_listed = |found| self.files.contains(&OwnFile::new(name, found));
        file::is_file(path).unwrap_or(false) && Fingerprint::of(path).is_ok_and(is_listed)
    }

    /// Returns true if the list has files, and the file `name` is none of them, even after a rename. The
    /// AOF then belongs to a server with another `dbfilename`.
    pub fn is_unrelated_to(&self, name: &str) -> bool {
        !self.files.is_empty() && !self.has_name(name) && !self.is_renamed_to(Path::new(name), name)
    }

    /// Returns true if a listed file has got the new name `name`, and is at `path`. A copy does not count,
    /// because it may be meant for a second server.
    pub(crate) fn is_renamed_to(&self, path: &Path, name: &str) -> bool {
        let is_moved = |file: &OwnFile| {
            file.fingerprint.matches(path) && !may_have_content(&path.with_file_name(&file.name))
        };
        !self.has_name(name) && self.files.iter().any(is_moved)
    }

    pub(crate) fn has_name(&self, name: &str) -> bool {
        let escaped = name.escape_debug().to_string();
        self.files.iter().any(|file| file.name == escaped)
    }

    /// Lists `name` even before its first save, so that the list shows whose AOF it belongs to.
    fn claim(&mut self, name: &str) {
        if !self.has_name(name) {
            self.files.push(OwnFile::new(name, Fingerprint::UNSAVED));
        }
    }

    /// Returns true if the file `name` in the working directory has content that the server did not load or
    /// write.
    pub fn is_foreign(&self, name: &str) -> bool {
        self.is_foreign_at(Path::new(name), name)
    }

    /// Returns the fingerprint of the file `name` in the working directory, if that file is foreign.
    pub(crate) fn foreign_fingerprint(&self, name: &str) -> Option<Fingerprint> {
        if self.is_foreign(name) { Fingerprint::of(Path::new(name)).ok() } else { None }
    }

    fn is_foreign_at(&self, path: &Path, name: &str) -> bool {
        may_have_content(path) && !self.is_own_at(path, name)
    }

    /// Makes `fingerprint` the only version of the file `name` that counts as the server's own. From now on,
    /// an earlier version of the file counts as foreign, like any other backup.
    fn set(&mut self, name: &str, fingerprint: Fingerprint) {
        let new = OwnFile::new(name, fingerprint);
        self.files.retain(|file| file.name != new.name);
        self.files.push(new);
    }

    /// Makes the file `name` foreign, even if it is listed.
    pub(crate) fn disown(&mut self, name: &str) {
        self.set(name, Fingerprint::UNSAVED);
    }

    /// Records the file `name` as the server's own. Called when the server loads either that file or an AOF
    /// that supersedes the file.
    pub fn adopt(&mut self, name: &str) {
        if let Ok(fingerprint) = Fingerprint::of(Path::new(name)) {
            self.set(name, fingerprint);
        }
    }
}

/// Everything that a child or the main thread needs to put a new RDB file in place.
pub(super) struct RdbInstaller {
    /// The data directory at the start of the save. `CONFIG SET dir` may change it while a thread saves.
    dir: PathBuf,
    name: String,
    own_files: OwnRdbFiles,
    /// The path at which the list of own files is stored. `None` if no AOF supersedes the new file.
    list_path: Option<PathBuf>,
    /// The foreign file that the start did not load.
    declined: Option<Fingerprint>,
}

impl RdbInstaller {
    /// Renames the complete file `temp` to `dbfilename`. A foreign file of that name is kept.
    pub(super) fn install(mut self, temp: &Path, fingerprint: Fingerprint) -> io::Result<()> {
        let Some(list_path) = self.list_path.take() else { return self.replace_file(temp) };
        // List both the old and the new version of the file, because a crash around the rename can leave
        // either one.
        self.own_files.files.push(OwnFile::new(&self.name, fingerprint));
        self.own_files.store(&list_path)?;
        self.replace_file(temp)?;
        // Store the final list here, so that the main thread finds it unchanged and does not wait for its
        // fsyncs. After a failure, the main thread tries again and logs the error.
        self.own_files.set(&self.name, fingerprint);
        let _ = self.own_files.store(&list_path);
        Ok(())
    }

    fn replace_file(&self, temp: &Path) -> io::Result<()> {
        let target = self.dir.join(&self.name);
        if self.own_files.is_foreign_at(&target, &self.name) {
            let place = match self.declined.filter(|declined| declined.matches(&target)) {
                Some(declined) => KeptRdb::declined(&self.dir, &self.name, declined),
                None => KeptRdb::appeared(&self.dir, &self.name)?,
            };
            let kept = place.keep()?;
            log::warn!(
                "This server did not write or load {}, so the file was moved to {} before saving. To load \
                 it, stop the server and run aikv restore with that file.",
                self.name,
                kept.display()
            );
        }
        file::rename_durably(temp, &target)
    }
}

impl Persistence {
    /// Records that the start does not load a foreign RDB file, which is therefore kept for good. Returns a
    /// path at which the file will be after a shutdown. With save points, that cannot be its present path.
    pub fn decline_rdb(&mut self, config: &Config) -> PathBuf {
        let name = &config.dbfilename;
        self.rdb.declined = self.rdb.own_files.foreign_fingerprint(name);
        let kept = match self.rdb.declined {
            Some(declined) if self.has_save_points(config) => {
                KeptRdb::declined(&config.dir, name, declined).keep()
            }
            // No save could recognize a file that is unreadable, so move it now.
            None if self.rdb.own_files.is_foreign(name) => {
                let stand_in = Fingerprint(NonZeroU64::MIN | process::os_random_u64());
                KeptRdb::declined(&config.dir, name, stand_in).keep()
            }
            _ => return config.dir.join(name),
        };
        kept.unwrap_or_else(|error| {
            log::warn!("Failed to keep {name}: {}. The next save retries", io_error_text(&error));
            config.dir.join(name)
        })
    }

    pub(super) fn rdb_installer(&mut self, ctx: &PersistCtx<'_>) -> RdbInstaller {
        // An AOF that is off must not count as in use once a newer RDB file exists.
        self.retry_aof_record();
        let dir = std::env::current_dir().unwrap_or_default();
        RdbInstaller {
            name: ctx.config.dbfilename.clone(),
            own_files: self.rdb.own_files.clone(),
            list_path: self.rdb_list_path(ctx).map(|path| dir.join(path)),
            declined: self.rdb.declined,
            dir,
        }
    }

    /// Makes the complete file `temp` the server's RDB file. Stops any running `BGSAVE`, which would
    /// otherwise later replace that file with older data.
    ///
    /// # Errors
    /// Fails if the current RDB file cannot be replaced.
    pub fn install_rdb(&mut self, ctx: &PersistCtx<'_>, temp: &Path) -> io::Result<()> {
        let fingerprint = Fingerprint::of(temp)?;
        if self.is_saving_rdb() {
            self.kill_child_now();
        }
        let installed = self.rdb_installer(ctx).install(temp, fingerprint);
        self.adopt_if_installed(&ctx.config.dbfilename, fingerprint);
        self.store_own_rdb_files(ctx);
        installed
    }

    /// Moves the RDB file of an HA node aside. The service port refuses `BGSAVE`, and a backup job
    /// that ignores this error would otherwise copy the same old file every night.
    ///
    /// The node's own file replaces its predecessor, as in a save. A foreign file, such as the cluster's
    /// initial data, is kept for good. Only the first call moves a foreign file, because a file that appears
    /// later may be part of a restore.
    pub fn retire_outdated_rdb(&mut self, ctx: &mut PersistCtx<'_>) {
        let (name, now_s) = (&ctx.config.dbfilename, ctx.now.wall_ms / 1000);
        let is_wanted =
            self.rdb.is_requested && now_s.abs_diff(self.rdb.last_save_s) < REQUESTED_RDB_LIFETIME_S;
        if self.rdb.node_list_path.is_none() || is_wanted || self.rdb.scheduled || self.is_saving_rdb() {
            return;
        }
        self.rdb.is_requested = false;
        let is_first_call = !std::mem::replace(&mut self.rdb.has_checked_foreign, true);
        let moved = if !self.rdb.own_files.files.is_empty() && self.rdb.own_files.is_own(name) {
            self.rdb.own_files.files.clear();
            let target = PathBuf::from(format!("{name}.outdated"));
            // Closing the last handle frees the blocks of the replaced file, which can take long.
            let replaced = File::open(&target);
            let renamed = fs::rename(name, &target);
            ctx.keyspace.drop_later(Box::new(replaced), 1);
            renamed.map(|()| target)
        } else if is_first_call && self.rdb.own_files.is_foreign(name) {
            let mut kept = KeptDir::new(Path::new("."), now_s);
            kept.keep_file(Path::new(name)).map(|()| kept.path().map(Path::to_owned).unwrap_or_default())
        } else {
            return;
        };
        match moved {
            Ok(target) => log::warn!(
                "Moved {name} to {}, because a node does not keep that file current. For backups, use \
                 aikv backup",
                target.display()
            ),
            Err(error) => log::warn!(
                "Failed to move the outdated {name} aside: {}. Do not use it as a backup",
                io_error_text(&error)
            ),
        }
    }

    pub(in crate::manager) fn is_saving_rdb(&self) -> bool {
        self.child.as_ref().is_some_and(|child| child.kind == ChildKind::Rdb)
    }

    /// Records the file `name` as the server's own if it has this fingerprint. Even a save that failed or was
    /// killed may have renamed its temporary file to `name`.
    pub(crate) fn adopt_if_installed(&mut self, name: &str, fingerprint: Fingerprint) {
        if fingerprint.matches(Path::new(name)) {
            self.rdb.own_files.set(name, fingerprint);
        }
    }

    /// Stores the list of own files with the AOF. A failure is only logged: its worst result is that the next
    /// start treats the RDB file as foreign.
    pub fn store_own_rdb_files(&mut self, ctx: &PersistCtx<'_>) {
        if ctx.config.writes_aof() {
            self.rdb.own_files.claim(&ctx.config.dbfilename);
        }
        // Do not overwrite the stored list during a BGSAVE. The child adds its RDB file to the stored list,
        // but the list in memory gets that entry only when the child exits. Storing the in-memory list now
        // would remove the entry from disk.
        if let Some(path) = self.rdb_list_path(ctx)
            && !(self.is_saving_rdb() && file::exists(&path).unwrap_or(true))
            && let Err(error) = self.store_rdb_list(&path)
        {
            log::warn!("Failed to write {}: {}", path.display(), io_error_text(&error));
        }
        self.retry_aof_record();
    }

    fn store_rdb_list(&self, path: &Path) -> io::Result<()> {
        // Take the lock, because a snapshot thread may be storing the list under the same temporary name.
        let _child_files = self.lock_child_files();
        self.rdb.own_files.store(path)
    }

    /// Makes a cluster node store the list of own files at `path` from now on. A cluster node never loads its
    /// RDB file, so only the stored list can identify that file as the node's own. Without the list, the node
    /// would move the file aside after every restart.
    pub fn store_rdb_list_at(&mut self, path: PathBuf) {
        self.rdb.own_files.files.extend(OwnRdbFiles::load(&path).files);
        self.rdb.node_list_path = Some(path);
    }

    /// Returns where the list of own files is stored. A cluster node uses the path that was passed to
    /// `store_rdb_list_at`, and other servers use the AOF directory. A list in the AOF directory declares
    /// that the AOF is at least as new as the listed RDB files. This function therefore returns `None` while
    /// the AOF on disk may be older than a new RDB file. A full resync is an exception, because a replica can
    /// safely restart from either file. Under `aidb`, an AOF is otherwise older only if it was turned off.
    fn rdb_list_path(&self, ctx: &PersistCtx<'_>) -> Option<PathBuf> {
        // An empty AOF must not supersede the received file.
        let is_resync = self.rdb.is_reloading()
            && ctx.keyspace.total_keys() > 0
            && file::exists(&self.aof.files().dir().manifest_path()).unwrap_or(false);
        let is_current = self.aof.state() == AofState::On
            || is_resync
            || (ctx.config.storage_engine == Engine::Aidb && !self.was_aof_turned_off());
        let in_aof_dir =
            (ctx.config.appendonly && is_current).then(|| self.aof.files().dir().rdb_list_path());
        self.rdb.node_list_path.clone().or(in_aof_dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn installer_stores_the_list_that_the_main_thread_would_store() {
        let dir = tempfile::tempdir().unwrap();
        let (temp, list_path) = (dir.path().join("temp.rdb"), dir.path().join("list"));
        let mut own_files = OwnRdbFiles::default();
        for content in ["first", "second"] {
            fs::write(&temp, content).unwrap();
            let fingerprint = Fingerprint::of(&temp).unwrap();
            let installer = RdbInstaller {
                dir: dir.path().to_owned(),
                name: "dump.rdb".to_owned(),
                own_files: own_files.clone(),
                list_path: Some(list_path.clone()),
                declined: None,
            };
            installer.install(&temp, fingerprint).unwrap();
            own_files.set("dump.rdb", fingerprint);
            assert!(OwnRdbFiles::load(&list_path).files == own_files.files, "after the {content} save");
        }
    }

    #[test]
    fn foreign_file_stays_in_place_until_it_is_replaced() {
        let _guard = file::exclusive();
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("dump.rdb"), "foreign").unwrap();
        let installer = RdbInstaller {
            dir: dir.path().to_owned(),
            name: "dump.rdb".to_owned(),
            own_files: OwnRdbFiles::default(),
            list_path: None,
            declined: None,
        };
        // The failed rename leaves the state that a crash before it would leave.
        assert!(installer.install(&dir.path().join("missing"), Fingerprint(NonZeroU64::MIN)).is_err());
        for path in ["dump.rdb", "kept-dump.rdb-first/dump.rdb"] {
            assert_eq!(fs::read_to_string(dir.path().join(path)).unwrap(), "foreign");
        }
    }
}
