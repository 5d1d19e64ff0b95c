//! Finds, verifies and expires the backups in a store.

use super::archive::part_name;
use super::create::Created;
use super::manifest::{
    BackupName, FileHasher, FileInfo, INCOMPLETE_FILE, MANIFEST_FILE, Manifest, is_backup_file, source_tag,
};
use super::store::{self, Listed, Store, is_remote, join, write_file};
use crate::{ToolResult, warn};
use aikv_persistence::progress_bar::ProgressReader;
use aikv_sys::clock::UnixMs;
use jiff::{SignedDuration, Timestamp};
use std::fmt;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

const MAX_MANIFEST_BYTES: u64 = 16 << 20;
/// How far the clock of the machine that made a backup may be ahead of the one that restores it.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(1);

/// For this long after most keys have disappeared, a restore does not choose the newest backup by itself.
const RECENT_LOSS: SignedDuration = SignedDuration::from_hours(7 * 24);

/// Returns true if the key counts of two backups suggest a flush between them, after which the application
/// has continued to write.
fn has_lost_most_keys(earlier: &Manifest, later: &Manifest) -> bool {
    const MIN_KEYS: u64 = 100;
    const MIN_RATIO: u64 = 10;
    earlier.keys() >= MIN_KEYS.max(later.keys().saturating_mul(MIN_RATIO))
}

fn list_with_sizes(store: &dyn Store, dir: &str) -> ToolResult<Vec<Listed>> {
    store.list(dir).map_err(|error| store.error("list", dir, &error))
}

fn list(store: &dyn Store, dir: &str) -> ToolResult<Vec<String>> {
    let mut names: Vec<String> = list_with_sizes(store, dir)?.into_iter().map(|file| file.name).collect();
    names.sort();
    Ok(names)
}

/// The contents of a directory that has the name of a backup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Complete,
    /// This tool has not finished writing or deleting it.
    Incomplete,
    /// Someone else has removed or renamed the manifest.
    Altered,
    /// No file of a backup is left.
    Deleted,
}

fn state_of(store: &dyn Store, name: &str) -> ToolResult<State> {
    let files = list(store, name)?;
    let has_file = |start: &str| files.iter().any(|file| file.starts_with(start));
    Ok(if files.iter().any(|file| file == MANIFEST_FILE) {
        State::Complete
    } else if files.iter().any(|file| is_backup_file(file) && file.starts_with(INCOMPLETE_FILE)) {
        State::Incomplete
    } else if has_file(MANIFEST_FILE) || has_file(&super::manifest::shard_file(0)) {
        State::Altered
    } else {
        State::Deleted
    })
}

pub(super) fn is_complete(store: &dyn Store, name: &str) -> ToolResult<bool> {
    Ok(state_of(store, name)? == State::Complete)
}

/// Returns the names of the directories that are named like backups, oldest first.
fn backup_names(store: &dyn Store) -> ToolResult<Vec<String>> {
    let dirs = list_with_sizes(store, "")?.into_iter().filter(|entry| entry.bytes.is_none());
    let mut names: Vec<String> =
        dirs.map(|dir| dir.name).filter(|name| BackupName::parse(name).is_some()).collect();
    names.sort();
    Ok(names)
}

/// Returns the names of the complete backups, oldest first.
pub(super) fn complete_names(store: &dyn Store) -> ToolResult<Vec<String>> {
    let mut names = Vec::new();
    for name in backup_names(store)? {
        if is_complete(store, &name)? {
            names.push(name);
        }
    }
    Ok(names)
}

/// Checks that the store has all files of a backup, with the right sizes. Their contents are verified when
/// they are read.
pub(super) fn check_files(store: &dyn Store, name: &str, manifest: &Manifest) -> ToolResult<()> {
    let stored = list_with_sizes(store, name)?;
    let size_of = |name: &str| stored.iter().find(|file| file.name == name).and_then(|file| file.bytes);
    for file in manifest.files() {
        let parts = (0..).map_while(|index| size_of(&part_name(&file.name, index)));
        let problem = match parts.reduce(u64::saturating_add).or(size_of(&file.name)) {
            None => "is missing",
            Some(bytes) if bytes != file.bytes => "has a size that differs from the manifest",
            Some(_) => continue,
        };
        return Err(format!("{} {problem}", store.describe(&join(name, &file.name))));
    }
    Ok(())
}

/// Returns the manifest of an intact backup.
pub(super) fn read_manifest(store: &dyn Store, name: &str) -> ToolResult<Manifest> {
    let path = join(name, MANIFEST_FILE);
    let read =
        || Manifest::parse(io::read_to_string(store.read(&path)?.take(MAX_MANIFEST_BYTES))?.as_bytes());
    let manifest = read().map_err(|error| store.error("read", &path, &error))?;
    check_files(store, name, &manifest).map(|()| manifest)
}

/// Declares that the files in the directory `name` may be deleted unless there is a manifest.
pub(super) fn mark_incomplete(store: &dyn Store, name: &str) -> ToolResult<()> {
    write_file(store, name, INCOMPLETE_FILE, b"").map(drop)
}

/// Deletes the files for which `is_own` holds, the manifest first and the mark last. Other files stay.
pub(super) fn delete(store: &dyn Store, name: &str, is_own: impl Fn(&str) -> bool) -> ToolResult<()> {
    let mut files = list(store, name)?;
    files.sort_by_key(|file| (file != MANIFEST_FILE, file == INCOMPLETE_FILE));
    for file in files {
        let path = join(name, &file);
        if is_own(&file) {
            store.delete(&path).map_err(|error| store.error("delete", &path, &error))?;
        } else {
            warn(&format!("Keeping {}, which aikv backup has not written", store.describe(&path)));
        }
    }
    Ok(())
}

/// Deletes what killed runs have left, so that it cannot fill the disk. Fails only if the store is unusable.
pub(super) fn delete_abandoned(store: &dyn Store, source: &str, before: Timestamp) -> ToolResult<()> {
    let is_old = |name: BackupName<'_>| name.source_tag == source_tag(source) && name.started < before;
    for name in backup_names(store)? {
        if BackupName::parse(&name).is_some_and(is_old) && state_of(store, &name) == Ok(State::Incomplete) {
            let _credentials_may_forbid_it = delete(store, &name, is_backup_file);
        }
    }
    Ok(())
}

/// Returns the manifest of a backup of `source` that is still as this tool wrote it. Warns about other
/// states.
fn own_manifest(store: &dyn Store, name: &str, source: &str) -> Option<Manifest> {
    let check = || match state_of(store, name)? {
        State::Incomplete | State::Deleted => Ok(None),
        State::Altered => Err("it has no manifest".to_owned()),
        State::Complete => {
            let (manifest, stored) = (read_manifest(store, name)?, list(store, name)?);
            if manifest.files().any(|file| !stored.contains(&file.name)) {
                return Err("it was extracted from an archive".to_owned());
            }
            Ok(Some(manifest).filter(|manifest| manifest.source == source))
        }
    };
    let checked = if BackupName::parse(name).is_some() { check() } else { Err("it was renamed".to_owned()) };
    checked.unwrap_or_else(|reason| {
        warn(&format!("--keep neither counts nor deletes {}: {reason}", store.describe(name)));
        None
    })
}

/// Keeps `keep` intact backups of the source, counting back from `newest`, and also the latest one that has
/// keys and the latest one from before the loss of most keys. Later backups, from an overlapping run or a
/// wrong clock, are neither counted nor deleted. Returns the number of deleted backups.
pub(super) fn expire(store: &dyn Store, newest: &Created, keep: usize) -> ToolResult<usize> {
    let source = &newest.manifest.source;
    let (tag, names) = (format!("-{}-", source_tag(source)), list(store, "")?);
    let (mut kept, mut deleted, mut has_keys) = (1, 0, newest.manifest.keys() > 0);
    let mut has_lost_keys = false;
    for name in names.iter().rev().filter(|name| name.contains(&tag) && **name < newest.name) {
        let Some(manifest) = own_manifest(store, name, source) else { continue };
        let precedes_loss = has_lost_most_keys(&manifest, &newest.manifest);
        if kept < keep || (!has_keys && manifest.keys() > 0) || (!has_lost_keys && precedes_loss) {
            has_lost_keys |= precedes_loss;
            kept += 1;
            has_keys |= manifest.keys() > 0;
            continue;
        }
        let is_own = |file: &str| {
            file == MANIFEST_FILE
                || (file.starts_with(INCOMPLETE_FILE) && is_backup_file(file))
                || manifest.files().any(|listed| listed.name == file)
        };
        let _fails_if_left_over = mark_incomplete(store, name);
        delete(store, name, is_own)?;
        deleted += 1;
    }
    Ok(deleted)
}

/// A complete backup in a store.
pub(crate) struct Backup {
    pub location: String,
    /// The ID of the server, or else its address.
    pub source_id: String,
    /// `None` if the manifest has no valid time.
    pub time: Option<UnixMs>,
    /// The number of keys that the manifest states, including expired ones.
    pub keys: u64,
    pub shards: Vec<StoredFile>,
    pub users: Option<StoredFile>,
    pub options: Option<StoredFile>,
}

impl Backup {
    /// Returns true if `path` is named like the directory of one backup.
    pub(crate) fn has_backup_name(path: &Path) -> bool {
        path.file_name().and_then(|name| BackupName::parse(name.to_str()?)).is_some()
    }

    /// Returns the backup that `location` names, or the newest one in it. Returns `None` for a local path
    /// that `aikv backup` has not written to.
    pub(crate) fn find(location: &Path) -> ToolResult<Option<Backup>> {
        let text = location.to_string_lossy();
        if !is_remote(&text) && !aikv_sys::file::is_dir(location).map_err(|error| error.to_string())? {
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
            keys: manifest.keys(),
            source_id: manifest.source_id.unwrap_or(manifest.source),
            time: manifest.time.parse().ok().map(|time: Timestamp| UnixMs::from_ms(time.as_millisecond())),
            shards: manifest.shards.into_iter().map(|shard| file(shard.file)).collect(),
            users: manifest.users.map(file),
            options: manifest.options.map(file),
        }))
    }
}

/// Returns the newest backup, unless the operator may have meant another one. Every error then names the
/// likely candidates.
fn newest_name(store: &dyn Store) -> ToolResult<String> {
    let (names, location) = (complete_names(store)?, store.describe(""));
    let newest = names.last().ok_or_else(|| format!("{location} has no complete backup"))?;
    let has_keys = |name: &&String| read_manifest(store, name).is_ok_and(|manifest| manifest.keys() > 0);
    let best = names.iter().rev().find(has_keys).unwrap_or(newest);
    let (tag, path) = (|name| BackupName::parse(name).map(|name| name.source_tag), store.describe(best));
    // An unnamed backup has the tag of its source's ID. A clone shares that ID, so two names conflict.
    let unnamed_tag = read_manifest(store, newest).ok().and_then(|it| it.source_id).map(|id| source_tag(&id));
    if names.iter().any(|name| tag(name) != tag(newest) && tag(name) != unnamed_tag.as_deref()) {
        return Err(format!(
            "{location} has backups of several sources. Name one from aikv backups, such as {path}"
        ));
    }
    let latest_time = super::now() + MAX_CLOCK_SKEW;
    let is_past = |name: &&String| BackupName::parse(name).is_some_and(|name| name.started <= latest_time);
    if !is_past(&newest)
        && let [.., previous, _] = &names[..]
    {
        return Err(format!(
            "The backup {} is dated in the future, so it may be older than {}. Check the clocks, and name \
             the backup to restore",
            store.describe(newest),
            store.describe(names.iter().rfind(is_past).unwrap_or(previous))
        ));
    }
    let later = backup_names(store)?.into_iter().filter(|name| name > newest);
    if let Some(altered) = later.rev().find(|name| state_of(store, name) == Ok(State::Altered)) {
        return Err(format!(
            "The newest backup, {}, has no {MANIFEST_FILE}. Decompress or decrypt its files, or name the \
             earlier backup {path}",
            store.describe(&altered)
        ));
    }
    check_for_lost_keys(store, &names, newest)?;
    if best != newest && read_manifest(store, newest)?.keys() == 0 {
        return Err(format!(
            "The newest backup has no keys. To restore the last one that has keys, name {path}. To restore \
             the empty one, name {}",
            store.describe(newest)
        ));
    }
    Ok(newest.clone())
}

/// Fails if a recent backup has far more keys than `newest`. An older one causes a warning.
fn check_for_lost_keys(store: &dyn Store, names: &[String], newest: &str) -> ToolResult<()> {
    let manifest = read_manifest(store, newest)?;
    let precedes_loss =
        |name: &&String| read_manifest(store, name).is_ok_and(|found| has_lost_most_keys(&found, &manifest));
    let Some(larger) = names.iter().rfind(precedes_loss) else { return Ok(()) };
    let finding = format!(
        "The newest backup, {}, has only {} keys, and {} has {}",
        store.describe(newest),
        manifest.keys(),
        store.describe(larger),
        read_manifest(store, larger)?.keys()
    );
    let started = |name| BackupName::parse(name).map(|name| name.started).unwrap_or_default();
    if started(newest).duration_since(started(larger)) <= RECENT_LOSS {
        return Err(format!("{finding}. Name the one to restore"));
    }
    warn(&finding);
    Ok(())
}

/// A file of a backup, which can only be read with verification.
#[derive(Clone)]
pub(crate) struct StoredFile {
    store: Arc<dyn Store>,
    path: String,
    info: FileInfo,
}

impl StoredFile {
    /// Returns a reader that fails at its end if the file differs from the manifest.
    pub(crate) fn open(&self) -> io::Result<impl Read + '_> {
        Ok(Verifier {
            input: self.store.read(&self.path)?,
            expected: &self.info,
            hasher: FileHasher::default(),
        })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.info.bytes
    }

    pub(crate) fn copy_to(&self, output: &mut impl io::Write) -> ToolResult<()> {
        let copied =
            self.open().and_then(|input| io::copy(&mut ProgressReader::new(input, self.bytes()), output));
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
