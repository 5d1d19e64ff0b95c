//! The AOF manifest and the layout of the AOF directory. The manifest is a small text file that is replaced
//! atomically, so it always describes a complete set of files.
//!
//! Each line has the form `file <name> seq <number> type <b|i|h>`. Type `b` is the base file, `i` is an incr
//! file, and `h` is a history file, which awaits deletion. Incr files are listed in load order. Unknown
//! key-value pairs are ignored.

use super::journal::log_path;
use aikv_sys::file::{self, LockProbe};
use aikv_sys::log;
use aikv_sys::util::{num, quote};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// Replaces the extension of the manifest in [`AofDir::rdb_list_path`].
pub(crate) const RDB_LIST_EXTENSION: &str = "rdb-files";

/// Line length limit, including the newline.
const MAX_LINE_BYTES: usize = 1024;
const SEALED_PREFIX: &str = "# sealed-bytes ";

/// The role of a file in a multi-part AOF.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AofFileKind {
    /// The complete dataset at one point in time.
    Base,
    /// The commands executed since the previous file.
    Incr,
    /// Superseded by a rewrite and awaiting deletion.
    History,
}

impl AofFileKind {
    const ALL: [(AofFileKind, &'static [u8]); 3] =
        [(AofFileKind::Base, b"b"), (AofFileKind::Incr, b"i"), (AofFileKind::History, b"h")];

    fn type_code(self) -> &'static [u8] {
        AofFileKind::ALL[self as usize].1
    }
}

/// One entry of the manifest (`aofInfo` in Redis).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AofFile {
    /// File name within the AOF directory.
    pub name: String,
    /// Sequence number. Base and incr files are numbered separately.
    pub(crate) seq: u64,
    pub(crate) kind: AofFileKind,
}

/// The encoding of a base file, selected by `aof-use-rdb-preamble`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BaseFormat {
    Rdb,
    Commands,
}

/// The list of files that make up a multi-part AOF (`aofManifest` in Redis).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    pub(crate) base: Option<AofFile>,
    /// Incr files, oldest first.
    pub incrs: Vec<AofFile>,
    /// Files awaiting deletion, newest first.
    pub history: Vec<AofFile>,
    /// Highest sequence number used for a base file.
    base_seq: u64,
    /// Highest sequence number used for an incr file.
    incr_seq: u64,
}

/// A syntax or consistency error in a manifest.
#[derive(Debug, PartialEq, Eq)]
pub struct ManifestError {
    /// One-based line number, or 0 if the error concerns the whole file.
    pub(crate) line: usize,
    /// The first 100 characters of that line.
    pub(crate) text: String,
    /// The message that Redis uses for this error.
    pub(crate) reason: &'static str,
}

impl fmt::Display for ManifestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => f.write_str(self.reason),
            line => write!(f, "line {line} ({:?}): {}", self.text, self.reason),
        }
    }
}

/// The error returned by [`Manifest::load`].
#[derive(Debug)]
pub enum ManifestLoadError {
    /// The file exists, but cannot be read.
    Io(io::Error),
    /// The file was read, but is not a valid manifest.
    Invalid(ManifestError),
}

impl Manifest {
    /// Returns the manifest's file name for the given `appendfilename`.
    pub(crate) fn file_name(aof_name: &str) -> String {
        format!("{aof_name}.manifest")
    }

    /// Reads and parses a manifest. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub fn load(path: &Path) -> Result<Option<Manifest>, ManifestLoadError> {
        match std::fs::read(path) {
            Ok(text) => Manifest::parse(&text).map(Some).map_err(ManifestLoadError::Invalid),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(ManifestLoadError::Io(error)),
        }
    }

    /// Parses the contents of a manifest file.
    ///
    /// # Errors
    /// Returns the first problem in the text.
    pub fn parse(text: &[u8]) -> Result<Manifest, ManifestError> {
        let mut manifest = Manifest::default();
        let mut rest = text;
        let mut line_number = 0;
        while !rest.is_empty() {
            line_number += 1;
            let length = rest.iter().position(|byte| *byte == b'\n').map_or(rest.len(), |at| at + 1);
            let (line, after) = rest.split_at(length);
            rest = after;
            let excerpt = || String::from_utf8_lossy(line).trim_end().chars().take(100).collect();
            manifest.parse_line(line).map_err(|reason| ManifestError {
                line: line_number,
                text: excerpt(),
                reason,
            })?;
        }
        if line_number == 0 {
            return Err(ManifestError {
                line: 0,
                text: String::new(),
                reason: "Found an empty AOF manifest",
            });
        }
        Ok(manifest)
    }

    fn parse_line(&mut self, line: &[u8]) -> Result<(), &'static str> {
        const INVALID: &str = "Invalid AOF manifest file format";
        if line.first() == Some(&b'#') {
            return Ok(());
        }
        if line.len() >= MAX_LINE_BYTES {
            return Err("The AOF manifest file contains too long line");
        }
        let line = line.strip_suffix(b"\n").ok_or(INVALID)?;
        let tokens = quote::split_args(line).ok_or(INVALID)?;
        if tokens.len() < 6 || tokens.len() % 2 == 1 {
            return Err(INVALID);
        }
        let (mut name, mut seq, mut kind) = (None, None, None);
        for pair in tokens.chunks(2) {
            match pair[0].to_ascii_lowercase().as_slice() {
                b"file" => name = Some(parse_file_name(&pair[1])?),
                b"seq" => seq = Some(num::parse_u64(&pair[1]).filter(|n| *n > 0).ok_or(INVALID)?),
                b"type" => {
                    let found = AofFileKind::ALL.iter().find(|(_, code)| pair[1] == *code);
                    kind = Some(found.ok_or("Unknown AOF file type")?.0);
                }
                _ => {}
            }
        }
        match (name, seq, kind) {
            (Some(name), Some(seq), Some(kind)) => self.add(AofFile { name, seq, kind }),
            _ => Err(INVALID),
        }
    }

    fn add(&mut self, entry: AofFile) -> Result<(), &'static str> {
        match entry.kind {
            AofFileKind::Base if self.base.is_some() => return Err("Found duplicate base file information"),
            AofFileKind::Base => {
                self.base_seq = self.base_seq.max(entry.seq);
                self.base = Some(entry);
            }
            AofFileKind::Incr if self.incrs.last().is_some_and(|last| last.seq >= entry.seq) => {
                return Err("Found a non-monotonic sequence number");
            }
            AofFileKind::Incr => {
                self.incr_seq = self.incr_seq.max(entry.seq);
                self.incrs.push(entry);
            }
            AofFileKind::History => {
                // Count history files toward the sequence numbers too. Such a file may still exist, so a new
                // file must not reuse its name.
                self.base_seq = self.base_seq.max(entry.seq);
                self.incr_seq = self.incr_seq.max(entry.seq);
                self.history.push(entry);
            }
        }
        Ok(())
    }

    /// Serializes the manifest.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for entry in self.base.iter().chain(&self.history).chain(&self.incrs) {
            out.extend_from_slice(b"file ");
            if quote::needs_quotes(entry.name.as_bytes()) {
                quote::push_quoted(&mut out, entry.name.as_bytes())
            } else {
                out.extend_from_slice(entry.name.as_bytes())
            }
            out.extend_from_slice(b" seq ");
            num::push_u64(&mut out, entry.seq);
            out.extend_from_slice(b" type ");
            out.extend_from_slice(entry.kind.type_code());
            out.push(b'\n');
        }
        out
    }

    /// Replaces the manifest file atomically.
    ///
    /// # Errors
    /// After an error, the file contains either the old or the new manifest.
    pub fn store(&self, path: &Path) -> io::Result<()> {
        store_text(path, &self.to_bytes())
    }

    /// Stores the manifest of a backup, with the total size of its files in a comment. Without the size, a
    /// file that was cut between two commands would look complete.
    pub(crate) fn store_sealed(&self, path: &Path) -> io::Result<()> {
        let comment = format!("{SEALED_PREFIX}{}\n", self.bytes_in(file::directory_of(path)));
        store_text(path, &[self.to_bytes(), comment.into_bytes()].concat())
    }

    /// Returns by how much the files in `dir` are shorter than the manifest at `path` records. Returns 0 if
    /// that is not the manifest of a sealed backup.
    pub fn bytes_lost_since_seal(path: &Path, dir: &Path) -> u64 {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        let sealed = text.lines().find_map(|line| line.strip_prefix(SEALED_PREFIX)?.parse::<u64>().ok());
        let found = Manifest::parse(text.as_bytes()).map_or(0, |manifest| manifest.bytes_in(dir));
        sealed.unwrap_or(0).saturating_sub(found)
    }

    fn bytes_in(&self, dir: &Path) -> u64 {
        self.files().flat_map(|entry| dir.join(&entry.name).metadata()).map(|file| file.len()).sum()
    }

    /// Returns true if the file at `path` contains this manifest. That can be the case even after
    /// [`Manifest::store`] failed, although the new file might then not survive a power failure.
    ///
    /// # Errors
    /// Fails if the file cannot be read. The files of both the old and the new manifest must then be kept.
    pub(crate) fn is_stored_at(&self, path: &Path) -> io::Result<bool> {
        Ok(file::if_present(file::read(path))?.is_some_and(|text| text == self.to_bytes()))
    }

    /// Returns the base and incr files in load order.
    pub fn files(&self) -> impl Iterator<Item = &AofFile> {
        self.base.iter().chain(&self.incrs)
    }

    /// Returns true if the manifest lists the file, including as history.
    fn contains(&self, name: &str) -> bool {
        self.files().chain(&self.history).any(|entry| entry.name == name)
    }

    /// Returns the sequence number of the base, which each rewrite increments.
    pub fn base_seq(&self) -> u64 {
        self.base_seq
    }

    /// Returns true if there is no file to load.
    pub fn is_empty(&self) -> bool {
        self.base.is_none() && self.incrs.is_empty()
    }

    /// Adds a new base file, moves the old one to the history and returns the new file name.
    pub(crate) fn new_base(&mut self, aof_name: &str, format: BaseFormat) -> String {
        self.retire_base();
        self.base_seq += 1;
        let name = base_name(aof_name, self.base_seq, format);
        self.base = Some(AofFile { name: name.clone(), seq: self.base_seq, kind: AofFileKind::Base });
        name
    }

    /// Returns a copy of this manifest in which the base file awaits deletion.
    pub(crate) fn without_base(&self) -> Manifest {
        let mut manifest = self.clone();
        manifest.retire_base();
        manifest
    }

    fn retire_base(&mut self) {
        if let Some(old) = self.base.take() {
            self.history.insert(0, AofFile { kind: AofFileKind::History, ..old });
        }
    }

    /// Adds a new incr file and returns its name.
    pub fn new_incr(&mut self, aof_name: &str) -> String {
        self.incr_seq += 1;
        let name = incr_name(aof_name, self.incr_seq);
        self.incrs.push(AofFile { name: name.clone(), seq: self.incr_seq, kind: AofFileKind::Incr });
        name
    }

    /// Moves all but the last `keep` incr files to the history, once a new base contains their data.
    pub(crate) fn retire_incrs(&mut self, keep: usize) {
        let retired = self.incrs.len().saturating_sub(keep);
        for entry in self.incrs.drain(..retired) {
            self.history.insert(0, AofFile { kind: AofFileKind::History, ..entry });
        }
    }

    /// Returns a manifest whose base is the single-file AOF written by Redis before version 7.
    pub fn for_legacy_file(aof_name: &str) -> Manifest {
        let base = AofFile { name: aof_name.to_owned(), seq: 1, kind: AofFileKind::Base };
        Manifest { base: Some(base), base_seq: 1, ..Manifest::default() }
    }

    /// Recreates a lost manifest from the base file at `path` and the incr files in the same directory.
    /// Returns `None` if a manifest already lists the base file. Also returns `None` if there is a second
    /// unlisted base file, or if the incr files are missing or not numbered consecutively.
    pub fn for_unlisted_base(path: &Path) -> Option<Manifest> {
        let name = path.file_name()?.to_str()?;
        let (aof_name, seq) = name.rsplit_once(".base.")?.0.rsplit_once('.')?;
        let data_dir = file::directory_of(path).to_owned();
        let aof_dir = AofDir { data_dir, dir_name: String::new(), aof_name: aof_name.to_owned() };
        let listed = Manifest::load(&aof_dir.manifest_path()).ok().flatten().unwrap_or_default();
        let mut others = aof_dir.orphans(&listed).ok()?;
        others.swap_remove(others.iter().position(|other| other == name)?);
        let incr = |name: String| {
            let seq = name.strip_suffix(".incr.aof")?.rsplit_once('.')?.1.parse().ok()?;
            Some(AofFile { name, seq, kind: AofFileKind::Incr })
        };
        let mut incrs: Vec<AofFile> = others.into_iter().map(incr).collect::<Option<_>>()?;
        incrs.sort_by_key(|entry| entry.seq);
        let (first_seq, incr_seq) = (incrs.first()?.seq, incrs.last()?.seq);
        let has_no_gap = incr_seq - first_seq == incrs.len() as u64 - 1;
        let base_seq = seq.parse().ok()?;
        let base = Some(AofFile { name: name.to_owned(), seq: base_seq, kind: AofFileKind::Base });
        has_no_gap.then_some(Manifest { base, incrs, history: Vec::new(), base_seq, incr_seq })
    }
}

/// Fsyncs the directory first. Otherwise a power failure could keep the manifest, but lose a name in it.
fn store_text(path: &Path, text: &[u8]) -> io::Result<()> {
    file::fsync_dir(file::directory_of(path))?;
    file::write_atomically(path, text)
}

/// Returns the lock file of the AOF to which the file `path` belongs.
fn lock_path_of(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    // The remaining extension is `manifest`, or the sequence number.
    let stem = [".incr.aof", ".base.aof", ".base.rdb"].iter().find_map(|suffix| name.strip_suffix(suffix));
    path.with_file_name(stem.unwrap_or(&name)).with_extension("lock")
}

/// Returns the manifest of the AOF to which the manifest, base or incr file `path` belongs.
pub fn manifest_path_of(path: &Path) -> PathBuf {
    lock_path_of(path).with_extension("manifest")
}

/// Keeps servers from opening the AOF of the manifest or incr file `path`, until the result is dropped.
///
/// # Errors
/// Fails if a running server uses that AOF.
pub(crate) fn lock_unused(path: &Path) -> io::Result<LockProbe> {
    match LockProbe::of(&lock_path_of(path)) {
        LockProbe::Busy => Err(in_use_error(path)),
        probe => Ok(probe),
    }
}

pub(crate) fn in_use_error(path: &Path) -> io::Error {
    let text = format!("{} is in use by a running server: stop it first", path.display());
    io::Error::new(io::ErrorKind::ResourceBusy, text)
}

fn base_name(aof_name: &str, seq: u64, format: BaseFormat) -> String {
    let suffix = match format {
        BaseFormat::Rdb => "rdb",
        BaseFormat::Commands => "aof",
    };
    format!("{aof_name}.{seq}.base.{suffix}")
}

fn incr_name(aof_name: &str, seq: u64) -> String {
    format!("{aof_name}.{seq}.incr.aof")
}

/// Returns true if `name` has the form of a base or incr file of the AOF `aof_name`.
fn is_aof_file_name(aof_name: &str, name: &str) -> bool {
    let Some(rest) = name.strip_prefix(aof_name).and_then(|rest| rest.strip_prefix('.')) else {
        return false;
    };
    let Some(seq) = rest.split('.').next().and_then(|digits| digits.parse().ok()) else { return false };
    let bases = [BaseFormat::Rdb, BaseFormat::Commands].map(|format| base_name(aof_name, seq, format));
    name == incr_name(aof_name, seq) || bases.iter().any(|base| base == name)
}

/// Parses a file name from the manifest, rejecting paths.
fn parse_file_name(bytes: &[u8]) -> Result<String, &'static str> {
    let name = std::str::from_utf8(bytes).map_err(|_| "File name is not valid UTF-8")?;
    if name.is_empty() || name.contains('/') || name == ".." {
        return Err("File can't be a path, just a filename");
    }
    Ok(name.to_owned())
}

/// The location and naming of an AOF's files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AofDir {
    pub(crate) data_dir: PathBuf,
    /// `appenddirname`.
    pub(crate) dir_name: String,
    /// `appendfilename`.
    pub aof_name: String,
}

impl AofDir {
    /// Returns the path of a file in the AOF directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.path().join(name)
    }

    /// Returns the path of the AOF directory.
    pub fn path(&self) -> PathBuf {
        self.data_dir.join(&self.dir_name)
    }

    /// Returns the path of the manifest.
    pub fn manifest_path(&self) -> PathBuf {
        self.file(&Manifest::file_name(&self.aof_name))
    }

    /// Returns the path of the list of RDB files that this AOF supersedes. Only AiKv writes this file.
    pub fn rdb_list_path(&self) -> PathBuf {
        self.manifest_path().with_extension(RDB_LIST_EXTENSION)
    }

    /// Returns the path of an empty marker file. The server creates the marker when the AOF breaks, as after
    /// a failed fsync, and deletes it after the next successful rewrite.
    pub(crate) fn broken_marker(&self) -> PathBuf {
        self.file(&format!("{}.needs-rewrite", self.aof_name))
    }

    /// Returns the path of the empty file that a server locks while it uses this AOF.
    pub(crate) fn lock_path(&self) -> PathBuf {
        lock_path_of(&self.manifest_path())
    }

    /// Checks that no server uses this AOF.
    ///
    /// # Errors
    /// Fails if a running server holds the lock.
    pub fn check_unused(&self) -> io::Result<()> {
        lock_unused(&self.manifest_path()).map(drop)
    }

    /// Returns the path of a pre-Redis 7 AOF, which is a single file in the data directory.
    pub fn legacy_file(&self) -> PathBuf {
        self.data_dir.join(&self.aof_name)
    }

    /// Returns true if `manifest` lists the single-file AOF, which has not been moved into the directory yet.
    pub(crate) fn is_upgrade_unfinished(&self, manifest: &Manifest) -> io::Result<bool> {
        Ok(manifest.base.as_ref().is_some_and(|base| base.name == self.aof_name)
            && !file::exists(&self.file(&self.aof_name))?
            && file::is_file(&self.legacy_file())?)
    }

    /// Returns the path of the incr file that is used while the AOF's first base file is being written.
    pub(crate) fn temporary_incr(&self) -> PathBuf {
        self.file(&format!("temp-{}.incr.aof", self.aof_name))
    }

    /// Returns the temporary path at which the AOF's first base file is written.
    pub(crate) fn temporary_base(&self) -> PathBuf {
        self.file(&format!("temp-{}.base", self.aof_name))
    }

    /// Returns the names of this AOF's base and incr files that exist but are not in the manifest.
    pub(crate) fn orphans(&self, manifest: &Manifest) -> io::Result<Vec<String>> {
        let paths = file::list(&self.path())?;
        let names = paths.iter().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()));
        Ok(names.filter(|name| is_aof_file_name(&self.aof_name, name) && !manifest.contains(name)).collect())
    }

    /// Returns the paths of this AOF's journals. `manifest` can list files with any names.
    pub(crate) fn journals(&self, manifest: &Manifest) -> io::Result<Vec<PathBuf>> {
        let is_own = |log: PathBuf| {
            let name = file::final_name(&log);
            is_aof_file_name(&self.aof_name, name) || manifest.contains(name)
        };
        Ok(file::list(&self.path())?.into_iter().filter(|path| log_path(path).is_some_and(is_own)).collect())
    }

    /// Returns true if `path` has a name that AiKv gives to a file of this AOF, other than its lock.
    pub(crate) fn has_generated_name(&self, path: &Path) -> bool {
        let log = log_path(path);
        let name = file::final_name(log.as_deref().unwrap_or(path));
        let temporary = [self.temporary_incr(), self.temporary_base()];
        let fixed = [self.manifest_path(), self.rdb_list_path(), self.broken_marker()];
        is_aof_file_name(&self.aof_name, name)
            || fixed.iter().chain(&temporary).any(|own| own.ends_with(name))
    }

    /// Returns true if `manifest` lists a base or incr file that does not exist.
    pub(crate) fn has_lost_file(&self, manifest: &Manifest) -> bool {
        manifest.files().any(|entry| matches!(self.file(&entry.name).try_exists(), Ok(false)))
    }

    /// Deletes the temporary files left in the AOF directory by servers that crashed.
    pub(crate) fn remove_temp_files(&self) {
        for path in [self.manifest_path(), self.rdb_list_path()] {
            file::remove_stale_temp_files(&self.path(), |pid| file::temp_path_for_pid(&path, pid));
        }
        for path in [self.temporary_incr(), self.temporary_base()]
            .into_iter()
            .filter(|path| file::exists(path).unwrap_or(false))
        {
            log::info!("Removing {}, which is not listed in the AOF manifest", path.display());
            file::remove_if_exists(&path);
        }
    }

    /// Returns the path of the archived manifest. When the RDB file is more complete than the AOF, the server
    /// archives the manifest by renaming it, so that the next start loads the RDB file.
    pub(crate) fn archived_manifest(&self) -> PathBuf {
        archived_path(self.manifest_path())
    }

    /// Deletes the archived AOF. Called after a new AOF has been created from the RDB file.
    pub(crate) fn remove_archived(&self) {
        let Ok(Some(old)) = Manifest::load(&self.archived_manifest()) else { return };
        let files = old.files().chain(&old.history).map(|entry| self.file(&archived_name(&entry.name)));
        // A file that does not exist was never archived.
        for path in files.chain([self.archived_manifest()]).filter(|path| file::exists(path).unwrap_or(false))
        {
            log::info!("Removing {}, which the RDB file has superseded", path.display());
            file::remove_if_exists(&path);
        }
    }

    /// Renames the AOF files in a directory that has no manifest. These files may be the only copy of the
    /// data. Under their old names, they would be overwritten or deleted as orphans. A file gets the prefix
    /// `old-` if it is listed in the archived manifest, and `lost-<now_s>-` otherwise.
    pub(crate) fn archive_orphans(&self, now_s: i64) -> io::Result<()> {
        let old = Manifest::load(&self.archived_manifest()).ok().flatten().unwrap_or_default();
        // If `old-<name>` exists, the original file is already archived. The file now called `name` is then a
        // different one, created by an interrupted startup.
        let is_archived = |name: &String| {
            old.contains(name) && matches!(file::exists(&self.file(&archived_name(name))), Ok(false))
        };
        let (old, lost): (Vec<_>, Vec<_>) =
            self.orphans(&Manifest::default())?.into_iter().partition(is_archived);
        for name in old {
            file::rename(&self.file(&name), &self.file(&archived_name(&name)))?;
            log::info!("Archived AOF file {name}, which the RDB file has superseded");
        }
        for name in lost {
            let new_path = self.file(&format!("lost-{now_s}-{name}"));
            file::rename(&self.file(&name), &new_path)?;
            log::warn!(
                "There is no AOF manifest, so {name} is not loaded. It was renamed to {}. To load this \
                 AOF, stop the server and run aikv restore with the renamed base file.",
                new_path.display()
            );
        }
        Ok(())
    }
}

/// Returns the archive path for a manifest or legacy AOF. Moving the file there makes the next start load the
/// RDB file. The server later deletes the archived AOF. The suffix is deliberately unusual, so that the
/// server does not delete an operator's manual backup by mistake.
pub(crate) fn archived_path(path: PathBuf) -> PathBuf {
    let mut path = path.into_os_string();
    path.push(".replaced-by-snapshot");
    path.into()
}

/// Returns the name of an archived AOF file, which is kept until the new AOF has been created.
pub(crate) fn archived_name(name: &str) -> String {
    format!("old-{name}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(text: &str) -> &'static str {
        Manifest::parse(text.as_bytes()).unwrap_err().reason
    }

    #[test]
    fn manifest_round_trips() {
        let mut manifest = Manifest::default();
        assert_eq!(manifest.new_base("a b", BaseFormat::Rdb), "a b.1.base.rdb");
        assert_eq!(manifest.new_incr("a b"), "a b.1.incr.aof");
        assert_eq!(manifest.new_base("a b", BaseFormat::Commands), "a b.2.base.aof");
        manifest.new_incr("a b");
        manifest.retire_incrs(1);
        let text = String::from_utf8(manifest.to_bytes()).unwrap();
        assert_eq!(
            text,
            "file \"a b.2.base.aof\" seq 2 type b\nfile \"a b.1.incr.aof\" seq 1 type h\n\
             file \"a b.1.base.rdb\" seq 1 type h\nfile \"a b.2.incr.aof\" seq 2 type i\n"
        );
        assert_eq!(Manifest::parse(text.as_bytes()).unwrap(), manifest);
        let old = Manifest::for_legacy_file("x.aof");
        assert_eq!(Manifest::parse(&old.to_bytes()).unwrap(), old);
    }

    #[test]
    fn parse_ignores_comments_and_unknown_keys() {
        let text = b"#x\nfile a seq 3 type i more 1\nfile b seq 7 type i\n";
        let mut manifest = Manifest::parse(text).unwrap();
        assert_eq!(manifest.files().map(|p| p.seq).collect::<Vec<_>>(), [3, 7]);
        assert_eq!(manifest.new_incr("n"), "n.8.incr.aof");
    }

    #[test]
    fn new_files_do_not_reuse_history_sequence_numbers() {
        let text = b"file n.4.base.rdb seq 4 type b\nfile n.7.incr.aof seq 7 type h\n";
        assert_eq!(Manifest::parse(text).unwrap().new_incr("n"), "n.8.incr.aof");
        let text = b"file n.4.base.rdb seq 4 type h\nfile n.2.incr.aof seq 2 type i\n";
        assert_eq!(Manifest::parse(text).unwrap().new_base("n", BaseFormat::Rdb), "n.5.base.rdb");
    }

    #[test]
    fn is_stored_at_ignores_sequence_counters() {
        let _guard = file::exclusive();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("manifest");
        let mut manifest = Manifest::default();
        manifest.new_incr("n");
        manifest.new_base("n", BaseFormat::Rdb);
        manifest.retire_incrs(0);
        manifest.history.clear();
        manifest.store(&path).unwrap();
        assert!(manifest.is_stored_at(&path).unwrap());
    }

    #[test]
    fn parse_rejects_invalid_manifests_with_redis_messages() {
        assert_eq!(reason(""), "Found an empty AOF manifest");
        for text in [
            "\n",
            "file a seq 1\n",
            "file a seq 1 type i x\n",
            "filx a seq 1 type i\n",
            "file a seq 1 type i",
        ] {
            assert_eq!(reason(text), "Invalid AOF manifest file format", "{text:?}");
        }
        assert_eq!(reason("file a seq 0 type i\n"), "Invalid AOF manifest file format");
        assert_eq!(reason("file a/b seq 1 type i\n"), "File can't be a path, just a filename");
        assert_eq!(reason("file a seq 1 type x\n"), "Unknown AOF file type");
        assert_eq!(
            reason("file a seq 1 type b\nfile b seq 2 type b\n"),
            "Found duplicate base file information"
        );
        assert_eq!(
            reason("file a seq 2 type i\nfile b seq 2 type i\n"),
            "Found a non-monotonic sequence number"
        );
        let long = format!("file {} seq 1 type i\n", "x".repeat(1100));
        assert_eq!(reason(&long), "The AOF manifest file contains too long line");
        let error = Manifest::parse(b"file a seq 1 type b\n\n").unwrap_err();
        assert_eq!(error.line, 2);
    }
}
