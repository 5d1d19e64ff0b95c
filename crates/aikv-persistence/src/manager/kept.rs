//! Moves data files out of the way instead of overwriting or deleting them. The files go to a new directory
//! named `kept-<Unix time>`. That directory has the layout of a data directory, so `aikv restore` accepts
//! it. The server never deletes a `kept-<Unix time>` directory. It does delete old `kept-resync-*`
//! directories, which the `resync_copy` module creates, and replaces the newest [`KeptRdb`].

use super::rdb::ownership::Fingerprint;
use crate::aof::manifest::{AofDir, Manifest, RDB_LIST_EXTENSION};
use aikv_config::{Config, KEPT_DIR_PREFIX};
use aikv_sys::{file, process};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// A directory for kept files. The directory is created when the first file is moved.
pub struct KeptDir {
    data_dir: PathBuf,
    name: String,
    path: Option<PathBuf>,
}

impl KeptDir {
    /// Names the directory after the Unix time `now_s`. The directory is created when a file is kept.
    pub fn new(data_dir: &Path, now_s: i64) -> KeptDir {
        KeptDir::with_prefix(data_dir, KEPT_DIR_PREFIX, now_s)
    }

    pub(super) fn with_prefix(data_dir: &Path, prefix: &str, now_s: i64) -> KeptDir {
        KeptDir { data_dir: data_dir.to_owned(), name: format!("{prefix}{now_s}"), path: None }
    }

    /// Returns `None` if no file was moved.
    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Moves a file into this directory. `relative` is the file's path within the data directory. Does
    /// nothing if there is no such file.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or the file cannot be moved.
    pub fn keep_file(&mut self, relative: &Path) -> io::Result<()> {
        let from = self.data_dir.join(relative);
        if !file::is_file(&from)? {
            return Ok(());
        }
        let to = self.target(relative)?;
        match file::rename_durably(&from, &to) {
            // The AOF directory can be a mount point or a link to another disk.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                file::copy_durably(&from, &to).and_then(|()| file::remove(&from))
            }
            renamed => renamed,
        }
    }

    /// Like [`KeptDir::keep_file`], for a file that the caller replaces with a rename. The file also stays in
    /// place, so that a crash leaves the old or the new one. It is moved only if it can be neither linked nor
    /// copied. Linux refuses to link a file of another user, such as a backup that root has copied.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or the file cannot be moved.
    pub fn keep_until_replaced(&mut self, name: &Path) -> io::Result<()> {
        self.link_or_copy(name).or_else(|_| self.keep_file(name))
    }

    /// Like [`KeptDir::keep_until_replaced`], for a complete AOF that is no longer open.
    pub(super) fn keep_aof_until_replaced(
        &mut self,
        aof_dir: &AofDir,
        manifest: &Manifest,
    ) -> io::Result<()> {
        let dir = Path::new(&aof_dir.dir_name);
        let manifest_path = dir.join(Manifest::file_name(&aof_dir.aof_name));
        let files = manifest.files().map(|entry| dir.join(&entry.name));
        // The manifest comes last, so that a crash leaves no manifest without its files.
        let mut paths = files.chain([manifest_path.with_extension(RDB_LIST_EXTENSION), manifest_path]);
        paths.try_for_each(|path| self.link_or_copy(&path)).or_else(|_| self.keep_aof(aof_dir))
    }

    /// Does nothing if there is no file at `relative`.
    fn link_or_copy(&mut self, relative: &Path) -> io::Result<()> {
        let from = self.data_dir.join(relative);
        if !file::is_file(&from)? {
            return Ok(());
        }
        let to = self.target(relative)?;
        file::link_or_copy(&from, &to)?;
        file::fsync_dir(file::directory_of(&to))
    }

    /// Moves the manifest and all files of a multi-part AOF. All files are hard-linked into the new directory
    /// before any is removed from the old one. After a crash, a manifest in either directory therefore still
    /// has all of its files next to it.
    ///
    /// # Errors
    /// Fails if a file cannot be moved.
    pub fn keep_aof(&mut self, aof_dir: &AofDir) -> io::Result<()> {
        let manifest = Manifest::load(&aof_dir.manifest_path()).ok().flatten().unwrap_or_default();
        let dir = Path::new(&aof_dir.dir_name);
        let listed = manifest.files().chain(&manifest.history).map(|entry| entry.name.clone());
        let journals =
            aof_dir.journals(&manifest)?.into_iter().map(|path| file::final_name(&path).to_owned());
        let paths = listed.chain(aof_dir.orphans(&manifest)?).chain(journals).map(|name| dir.join(name));
        let (linked, others): (Vec<_>, Vec<_>) = paths.partition(|path| self.link_file(path).is_ok());
        let manifest_path = dir.join(Manifest::file_name(&aof_dir.aof_name));
        if !manifest.is_empty() {
            // Without the list, a restore can at worst ask which of the kept datasets is meant.
            let _ = self.link_file(&manifest_path.with_extension(RDB_LIST_EXTENSION));
        }
        self.keep_file(&manifest_path)?;
        linked.iter().try_for_each(|path| file::remove(&self.data_dir.join(path)))?;
        others.iter().try_for_each(|path| self.keep_file(path))
    }

    /// Creates a durable hard link to the file at `relative`. Fails on file systems that do not support hard
    /// links.
    fn link_file(&mut self, relative: &Path) -> io::Result<()> {
        let from = self.data_dir.join(relative);
        if !file::is_file(&from)? {
            return Err(io::ErrorKind::NotFound.into());
        }
        let to = self.target(relative)?;
        file::hard_link(&from, &to)?;
        file::fsync_dir(file::directory_of(&to))
    }

    /// Returns the new path of the file at `relative`, and creates the directories for it.
    fn target(&mut self, relative: &Path) -> io::Result<PathBuf> {
        let to = self.create()?.join(relative);
        file::create_dirs_durably(file::directory_of(&to))?;
        Ok(to)
    }

    fn create(&mut self) -> io::Result<PathBuf> {
        let mut suffix = 0;
        loop {
            if let Some(path) = &self.path {
                return Ok(path.clone());
            }
            let path = self.data_dir.join(match suffix {
                0 => self.name.clone(),
                _ => format!("{}-{suffix}", self.name),
            });
            match fs::create_dir(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => suffix += 1,
                created => {
                    created
                        .map_err(file::error_at("mkdir", &path))
                        .and_then(|()| file::fsync_dir(&self.data_dir))?;
                    self.path = Some(path);
                }
            }
        }
    }
}

/// The place of a foreign RDB file, in a directory `kept-<dbfilename>-<suffix>`. The names are the only
/// state, so they apply to fork children, to other servers and across restarts.
pub(super) struct KeptRdb {
    from: PathBuf,
    to: PathBuf,
}

impl KeptRdb {
    fn new(data_dir: &Path, name: &str, suffix: &str) -> KeptRdb {
        let to = data_dir.join(format!("{KEPT_DIR_PREFIX}{name}-{suffix}")).join(name);
        KeptRdb { from: data_dir.join(name), to }
    }

    /// Returns the permanent place of a file that a start did not load.
    pub(super) fn declined(data_dir: &Path, name: &str, fingerprint: Fingerprint) -> KeptRdb {
        KeptRdb::new(data_dir, name, &fingerprint.to_string())
    }

    /// Returns the place of a file that appeared while the server ran. A cron job or a second server can
    /// write one before every save, so only the first and the newest have a place.
    pub(super) fn appeared(data_dir: &Path, name: &str) -> io::Result<KeptRdb> {
        let first = KeptRdb::new(data_dir, name, "first");
        Ok(if file::exists(&first.to)? && !first.is_kept() {
            KeptRdb::new(data_dir, name, "newest")
        } else {
            first
        })
    }

    fn is_kept(&self) -> bool {
        Fingerprint::of(&self.to).is_ok_and(|kept| kept.matches(&self.from))
    }

    /// Keeps the file like [`KeptDir::keep_until_replaced`], and returns its new path.
    pub(super) fn keep(self) -> io::Result<PathBuf> {
        if !self.is_kept() {
            file::create_dirs_durably(file::directory_of(&self.to))?;
            // A copy that a crash has cut short must not take the place of the first file.
            let temp = self.to.with_file_name(".partial");
            file::remove_if_exists(&temp);
            // The previous file makes room for a copy.
            file::remove_if_exists(&self.to);
            file::link_or_copy(&self.from, &temp)
                .and_then(|()| file::rename(&temp, &self.to))
                .or_else(|_| file::rename(&self.from, &self.to))?;
        }
        file::fsync_dir(file::directory_of(&self.to))?;
        Ok(self.to)
    }
}

/// Returns the shell command that restores `backup` into the data directory of a server with `config`.
pub fn restore_command(config: &Config, backup: &Path) -> String {
    let mut words = vec![shell_word(Path::new(&process::executable()))];
    words.push(format!("restore {}", shell_word(backup)));
    words.extend(config.config_file.as_deref().map(|file| format!("--config {}", shell_word(file))));
    words.push(format!("--data-dir {}", shell_word(&config.dir)));
    let default = Config::default();
    for (option, value, default) in [
        ("dbfilename", &config.dbfilename, &default.dbfilename),
        ("appenddirname", &config.appenddirname, &default.appenddirname),
        ("appendfilename", &config.appendfilename, &default.appendfilename),
    ] {
        if value != default {
            words.push(format!("--{option} {}", shell_word(Path::new(value))));
        }
    }
    words.join(" ")
}

/// Quotes a path for a POSIX shell, if necessary.
pub fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.chars().all(|c| c.is_alphanumeric() || "/._-+:".contains(c)) {
        text.into_owned()
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}
