//! Finds, verifies and expires the backups in a store.

use super::create::Created;
use super::manifest::{
    BackupName, FileHasher, FileInfo, MANIFEST_FILE, Manifest, is_backup_file, source_tag,
};
use super::store::{self, Store, is_remote, join};
use crate::tools::ToolResult;
use aikv_sys::util::sort::ColdSort;
use jiff::Timestamp;
use std::fmt;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

const MAX_MANIFEST_BYTES: u64 = 16 << 20;

fn list(store: &dyn Store, dir: &str) -> ToolResult<Vec<String>> {
    let mut names = store.list(dir).map_err(|error| store.error("list", dir, &error))?;
    names.cold_sort();
    Ok(names)
}

pub(super) fn is_complete(store: &dyn Store, name: &str) -> ToolResult<bool> {
    Ok(list(store, name)?.iter().any(|file| file == MANIFEST_FILE))
}

/// Returns the names of the complete backups of one source or of all sources, oldest first.
pub(super) fn complete_names(store: &dyn Store, source: Option<&str>) -> ToolResult<Vec<String>> {
    let is_wanted = |name: BackupName<'_>| source.is_none_or(|source| source_tag(source) == name.source_tag);
    let mut names = Vec::new();
    for name in list(store, "")? {
        if BackupName::parse(&name).is_some_and(is_wanted) && is_complete(store, &name)? {
            names.push(name);
        }
    }
    Ok(names)
}

/// Checks that the store has all files of a backup. Their contents are verified when they are read.
pub(super) fn check_files(store: &dyn Store, name: &str, manifest: &Manifest) -> ToolResult<()> {
    let stored = list(store, name)?;
    match manifest.files().find(|file| !stored.iter().any(|part| part.starts_with(&file.name))) {
        Some(file) => Err(format!("{} is missing", store.describe(&join(name, &file.name)))),
        None => Ok(()),
    }
}

pub(super) fn read_manifest(store: &dyn Store, name: &str) -> ToolResult<Manifest> {
    let path = join(name, MANIFEST_FILE);
    let read =
        || Manifest::parse(io::read_to_string(store.read(&path)?.take(MAX_MANIFEST_BYTES))?.as_bytes());
    let manifest = read().map_err(|error| store.error("read", &path, &error))?;
    check_files(store, name, &manifest).map(|()| manifest)
}

/// Deletes a backup, starting with its manifest. Files that someone else has added stay.
pub(super) fn delete(store: &dyn Store, name: &str) -> ToolResult<()> {
    let mut files = list(store, name)?;
    files.cold_sort_by_key(|file| file != MANIFEST_FILE);
    let mut paths = files.iter().filter(|file| is_backup_file(file)).map(|file| join(name, file));
    paths.try_for_each(|path| store.delete(&path).map_err(|error| store.error("delete", &path, &error)))
}

/// Deletes what killed runs have left, so that it cannot fill the disk. Fails only if the store is unusable.
pub(super) fn delete_abandoned(store: &dyn Store, source: &str, before: Timestamp) -> ToolResult<()> {
    let is_old = |name: BackupName<'_>| name.source_tag == source_tag(source) && name.started < before;
    for name in list(store, "")? {
        if BackupName::parse(&name).is_some_and(is_old) && is_complete(store, &name) == Ok(false) {
            let _credentials_may_forbid_it = delete(store, &name);
        }
    }
    Ok(())
}

/// Keeps `keep` backups of the source, counting back from `newest`, and also the latest one that has keys.
/// Later backups, from an overlapping run or a wrong clock, and unreadable ones are neither counted nor
/// deleted. Returns the number of deleted backups.
pub(super) fn expire(store: &dyn Store, newest: &Created, keep: usize) -> ToolResult<usize> {
    let source = &newest.manifest.source;
    let (mut kept, mut deleted, mut has_keys) = (1, 0, newest.manifest.keys() > 0);
    for name in complete_names(store, Some(source))?.iter().rev().filter(|name| **name < newest.name) {
        let Some(manifest) = read_manifest(store, name).ok().filter(|found| found.source == *source) else {
            continue;
        };
        if kept < keep || (!has_keys && manifest.keys() > 0) {
            kept += 1;
            has_keys |= manifest.keys() > 0;
        } else {
            delete(store, name)?;
            deleted += 1;
        }
    }
    Ok(deleted)
}

/// A complete backup in a store.
pub(in crate::tools) struct Backup {
    pub location: String,
    pub shards: Vec<StoredFile>,
    pub users: Option<StoredFile>,
    pub options: Option<StoredFile>,
}

impl Backup {
    /// Returns the backup that `location` names, or the newest one in it. Returns `None` for a local path
    /// that `aikv --backup` has not written to.
    pub(in crate::tools) fn find(location: &Path) -> ToolResult<Option<Backup>> {
        let text = location.to_string_lossy();
        if !is_remote(&text) && !Path::new(&*text).is_dir() {
            return Ok(None);
        }
        let store = store::open(&text)?;
        let mut name = String::new();
        if !is_complete(&*store, &name)? {
            let mut names = list(&*store, "")?;
            names.extend(location.file_name().map(|name| name.to_string_lossy().into_owned()));
            if !is_remote(&text) && !names.iter().any(|name| BackupName::parse(name).is_some()) {
                return Ok(None);
            }
            name = newest_name(&*store)?;
        }
        let manifest = read_manifest(&*store, &name)?;
        let file =
            |info: FileInfo| StoredFile { store: Arc::clone(&store), path: join(&name, &info.name), info };
        Ok(Some(Backup {
            location: store.describe(&name),
            shards: manifest.shards.into_iter().map(|shard| file(shard.file)).collect(),
            users: manifest.users.map(file),
            options: manifest.options.map(file),
        }))
    }
}

fn newest_name(store: &dyn Store) -> ToolResult<String> {
    let (names, location) = (complete_names(store, None)?, store.describe(""));
    let newest = names.last().ok_or_else(|| format!("{location} has no complete backup"))?;
    let tag = |name| BackupName::parse(name).map(|name| name.source_tag);
    if names.iter().any(|name| tag(name) != tag(newest)) {
        return Err(format!(
            "{location} has backups of several sources. Name one from aikv --list-backups, such as {}",
            store.describe(newest)
        ));
    }
    Ok(newest.clone())
}

/// A file of a backup, which can only be read with verification.
#[derive(Clone)]
pub(in crate::tools) struct StoredFile {
    store: Arc<dyn Store>,
    path: String,
    info: FileInfo,
}

impl StoredFile {
    /// Returns a reader that fails at its end if the file differs from the manifest.
    pub(in crate::tools) fn open(&self) -> io::Result<impl Read + '_> {
        Ok(Verifier {
            input: self.store.read(&self.path)?,
            expected: &self.info,
            hasher: FileHasher::default(),
        })
    }

    pub(in crate::tools) fn copy_to(&self, output: &mut impl io::Write) -> ToolResult<()> {
        let copied = self.open().and_then(|mut input| io::copy(&mut input, output));
        copied.and_then(|_| output.flush()).map_err(|error| self.store.error("copy", &self.path, &error))
    }
}

impl fmt::Display for StoredFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.store.describe(&self.path))
    }
}

struct Verifier<'a> {
    input: Box<dyn Read + 'a>,
    expected: &'a FileInfo,
    hasher: FileHasher,
}

impl Read for Verifier<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(out)?;
        self.hasher.update(&out[..count]);
        if count == 0 && !out.is_empty() && self.hasher.info(&self.expected.name) != *self.expected {
            return Err(io::Error::other(
                "the size or checksum differs from the manifest. Use another backup",
            ));
        }
        Ok(count)
    }
}
