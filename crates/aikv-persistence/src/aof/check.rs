//! Implements `aikv check aof`, the counterpart of `redis-check-aof`. Validates an AOF and optionally
//! truncates it at the first error or at a timestamp. The path may be a manifest, a directory that contains
//! one, or a single-file AOF from before Redis 7.

use super::journal;
use super::manifest::{AofFile, AofFileKind, Manifest, ManifestLoadError, lock_unused};
use super::reader::{
    AofChecksumMode, AofError, AofErrorKind, AofItem, AofReader, FilePosition, TailState, classify_tail,
};
use super::truncation_report::{KeyCounter, count_commands_after, find_best_rdb, save_tail};
use crate::progress_bar::ProgressReader;
use crate::rdb;
use crate::rdb::format::{MAGIC_MAX_LEN, has_rdb_signature};
use aikv_config::Config;
use aikv_db::resp::OwnedArgs;
use aikv_db::value::EncodingLimits;
use aikv_sys::file;
use aikv_sys::journal::{CompletedLog, LogFit};
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

/// The action that `aikv check aof` takes in addition to validating.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckMode {
    /// Changes nothing.
    ReadOnly,
    /// Truncates the last file at the first error (`--fix`).
    Fix,
    /// Removes the commands written after this Unix time in seconds (`--truncate-to-timestamp`).
    TruncateTo(i64),
}

/// The result of `aikv check aof`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// The AOF is valid, or was repaired.
    Valid,
    /// The AOF is invalid and was not repaired.
    Invalid,
}

/// The role of a file, which determines its label in the report.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileRole {
    Legacy,
    Base,
    Incr,
}

/// A file's position among the files of an AOF.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileOrder {
    Earlier,
    Last,
}

impl FileRole {
    fn title(self) -> &'static str {
        match self {
            FileRole::Legacy => "AOF",
            FileRole::Base => "BASE AOF",
            FileRole::Incr => "INCR AOF",
        }
    }
}

/// Validates one AOF and optionally truncates it.
pub struct AofChecker<'a> {
    pub(crate) mode: CheckMode,
    /// Receives the report.
    pub(crate) out: &'a mut dyn Write,
    /// Reads the operator's confirmation before `--fix` truncates a file.
    pub(crate) confirm: &'a mut dyn FnMut() -> bool,
    /// The keys seen in the files read so far.
    keys_seen: KeyCounter,
}

/// The result of scanning one file.
struct FileScan {
    length: u64,
    /// Length of the valid prefix in bytes.
    valid_up_to: u64,
    line: u64,
    error: Option<AofError>,
    /// True if the RDB preamble is corrupt. Truncation cannot repair that.
    bad_preamble: bool,
    /// File offset of the first timestamp annotation later than the requested time.
    first_late_offset: Option<u64>,
}

impl<'a> AofChecker<'a> {
    /// Creates a checker that reports to `out`, and calls `confirm` to ask whether it may repair a file.
    pub fn new(
        mode: CheckMode,
        out: &'a mut dyn Write,
        confirm: &'a mut dyn FnMut() -> bool,
    ) -> AofChecker<'a> {
        AofChecker { mode, out, confirm, keys_seen: KeyCounter::default() }
    }

    /// Checks the AOF at `path`. Returns `Ok(CheckResult::Invalid)` if the content is invalid and was not
    /// repaired.
    ///
    /// # Errors
    /// Fails if a file could not be found, locked, read or written.
    pub fn run(&mut self, path: &Path) -> io::Result<CheckResult> {
        let path = resolve_path(path)?;
        let _lock = (self.mode != CheckMode::ReadOnly).then(|| lock_unused(&path)).transpose()?;
        if is_manifest(&path)? {
            self.check_multi_part(&path)
        } else {
            writeln!(self.out, "Start checking Old-Style AOF")?;
            self.check_file(&path, FileRole::Legacy, FileOrder::Last)
        }
    }

    fn check_multi_part(&mut self, path: &Path) -> io::Result<CheckResult> {
        writeln!(self.out, "Start checking Multi Part AOF")?;
        let manifest = match Manifest::load(path) {
            Ok(Some(manifest)) => manifest,
            Ok(None) => return Err(io::ErrorKind::NotFound.into()),
            Err(ManifestLoadError::Io(error)) => return Err(error),
            Err(ManifestLoadError::Invalid(error)) => {
                writeln!(self.out, "*** FATAL AOF MANIFEST FILE ERROR ***")?;
                writeln!(self.out, "{}: {error}", path.display())?;
                return Ok(CheckResult::Invalid);
            }
        };
        let dir = file::directory_of(path).to_owned();
        let aof_files: Vec<AofFile> = manifest.files().cloned().collect();
        for (i, aof_file) in aof_files.iter().enumerate() {
            let role = if aof_file.kind == AofFileKind::Base { FileRole::Base } else { FileRole::Incr };
            let file = dir.join(&aof_file.name);
            match role {
                FileRole::Base => {
                    let format = if has_preamble(&file)? { "RDB" } else { "RESP" };
                    writeln!(self.out, "Start to check BASE AOF ({format} format).")?;
                }
                _ if i == 0 || aof_files[i - 1].kind == AofFileKind::Base => {
                    writeln!(self.out, "Start to check INCR files.")?;
                }
                _ => {}
            }
            let order = if i + 1 == aof_files.len() { FileOrder::Last } else { FileOrder::Earlier };
            if self.check_file(&file, role, order)? == CheckResult::Invalid {
                return Ok(CheckResult::Invalid);
            }
        }
        writeln!(self.out, "All AOF files and manifest are valid")?;
        Ok(CheckResult::Valid)
    }

    /// Checks one file. Only the last file of an AOF may be truncated.
    fn check_file(&mut self, path: &Path, role: FileRole, order: FileOrder) -> io::Result<CheckResult> {
        let (name, title) = (path.display(), role.title());
        let log = self.open_file(path)?;
        let scan = self.scan_file(path, &log)?;
        if scan.length == 0 {
            writeln!(self.out, "{title} {name} is empty")?;
            return Ok(CheckResult::Valid);
        }
        if scan.bad_preamble {
            return Ok(CheckResult::Invalid);
        }
        if let (CheckMode::TruncateTo(seconds), None) = (self.mode, &scan.error) {
            return self.truncate_to(path, role, &scan, seconds, order);
        }
        let Some(error) = &scan.error else {
            self.print_analysis(path, &scan)?;
            writeln!(self.out, "{title} {name} is valid")?;
            return Ok(CheckResult::Valid);
        };
        match error.kind {
            AofErrorKind::UnexpectedEof => {
                writeln!(self.out, "Unexpected end of file reading {name}: {error}")?
            }
            _ => writeln!(self.out, "Corrupted data file {name}: {error}")?,
        }
        self.print_analysis(path, &scan)?;
        if self.mode != CheckMode::Fix {
            writeln!(self.out, "{title} {name} is not valid. Use the --fix option to try fixing it.")?;
            return Ok(CheckResult::Invalid);
        }
        if order != FileOrder::Last {
            writeln!(self.out, "Failed to truncate AOF {name} because it is not the last file")?;
            return Ok(CheckResult::Invalid);
        }
        self.confirm_and_truncate(path, &scan, error)
    }

    /// Opens a file as a start would load it. A mode that can cut the file first completes it and removes its
    /// journal, which could otherwise bring the removed bytes back.
    fn open_file(&mut self, path: &Path) -> io::Result<CompletedLog> {
        if self.mode != CheckMode::ReadOnly {
            for change in journal::recover(path)? {
                writeln!(self.out, "{change}")?;
            }
        }
        let log = journal::open_completed(path)?;
        if log.fit() == LogFit::Conflict {
            writeln!(self.out, "{}.", journal::describe_conflict(path))?;
        } else if log.fit() == LogFit::Incomplete || log.length() < log.file().metadata()?.len() {
            let name = path.display();
            writeln!(
                self.out,
                "The end of {name} needs its journal. A start of AiKv, or --fix, applies it."
            )?;
        }
        Ok(log)
    }

    fn print_analysis(&mut self, path: &Path, scan: &FileScan) -> io::Result<()> {
        writeln!(
            self.out,
            "AOF analyzed: filename={}, size={}, ok_up_to={}, ok_up_to_line={}, diff={}",
            path.display(),
            scan.length,
            scan.valid_up_to,
            scan.line,
            scan.length - scan.valid_up_to
        )
    }

    fn confirm_and_truncate(
        &mut self,
        path: &Path,
        scan: &FileScan,
        error: &AofError,
    ) -> io::Result<CheckResult> {
        let lost = scan.length - scan.valid_up_to;
        if classify_tail(file::open(path)?, error)? == TailState::Corrupt {
            writeln!(
                self.out,
                "The file is corrupt in the middle: all data after the corruption would be lost."
            )?;
        }
        self.print_truncation_report(path, scan)?;
        writeln!(
            self.out,
            "This will shrink the AOF {} from {} bytes, with {lost} bytes, to {} bytes",
            path.display(),
            scan.length,
            scan.valid_up_to
        )?;
        write!(self.out, "Continue? [y/N]: ")?;
        self.out.flush()?;
        if !(self.confirm)() {
            writeln!(self.out, "Aborting...")?;
            return Ok(CheckResult::Invalid);
        }
        self.truncate_with_backup(path, scan.valid_up_to)?;
        writeln!(self.out, "Successfully truncated AOF {}", path.display())?;
        Ok(CheckResult::Valid)
    }

    /// Reports what truncation would keep and lose, and whether an RDB file contains more keys.
    fn print_truncation_report(&mut self, path: &Path, scan: &FileScan) -> io::Result<()> {
        let (kept, lost) = (self.keys_seen.count(), count_commands_after(path, scan.valid_up_to)?);
        writeln!(
            self.out,
            "The valid part of the AOF refers to {kept} keys. About {lost} commands would be removed."
        )?;
        let Some(rdb_file) = find_best_rdb(path) else { return Ok(()) };
        let (name, keys) = (rdb_file.path.display(), rdb_file.keys);
        writeln!(self.out, "The RDB file {name} contains {keys} keys.")?;
        if keys > kept {
            let aof_dir = file::directory_of(path).display();
            writeln!(
                self.out,
                "The RDB file has more keys. To use it instead, reply no, move {aof_dir} elsewhere and start \
                 the server. The server then creates a new AOF from the RDB file."
            )?;
        }
        Ok(())
    }

    /// Truncates a file to `length` bytes after saving a copy of the removed tail.
    fn truncate_with_backup(&mut self, path: &Path, length: u64) -> io::Result<()> {
        let tail = save_tail(path, length, path)?;
        writeln!(self.out, "The removed bytes were saved to {}", tail.display())?;
        let file = File::options().write(true).open(path).map_err(file::error_at("open", path))?;
        file::truncate(&file, length)?;
        file::fsync(&file)
    }

    fn truncate_to(
        &mut self,
        path: &Path,
        role: FileRole,
        scan: &FileScan,
        seconds: i64,
        order: FileOrder,
    ) -> io::Result<CheckResult> {
        let name = path.display();
        let Some(offset) = scan.first_late_offset else {
            if order == FileOrder::Last {
                writeln!(self.out, "Truncate nothing in AOF {name} to timestamp {seconds}")?
            } else {
                writeln!(self.out, "{} {name} is valid", role.title())?
            }
            return Ok(CheckResult::Valid);
        };
        if order != FileOrder::Last {
            writeln!(
                self.out,
                "Failed to truncate AOF {name} to timestamp {seconds} because it is not the last file"
            )?;
            return Ok(CheckResult::Invalid);
        }
        if offset == 0 {
            writeln!(self.out, "AOF {name} has nothing before timestamp {seconds}, aborting...")?;
            return Ok(CheckResult::Invalid);
        }
        self.truncate_with_backup(path, offset)?;
        writeln!(self.out, "Successfully truncated AOF {name} to timestamp {seconds}")?;
        Ok(CheckResult::Valid)
    }

    /// Checks the RDB preamble. Returns a reader for the commands after it, or `None` if the preamble is
    /// corrupt.
    fn check_preamble(
        &mut self,
        file: ProgressReader<CompletedLog>,
        length: u64,
    ) -> io::Result<Option<AofReader<ProgressReader<CompletedLog>>>> {
        writeln!(self.out, "The AOF appears to start with an RDB preamble.")?;
        writeln!(self.out, "Checking the RDB preamble to start:")?;
        let limits = EncodingLimits::from_config(&Config::default());
        let mut loader = rdb::RdbLoader::new(file, limits, rdb::read::ChecksumMode::Verify);
        loop {
            match loader.step(&mut self.keys_seen, u64::MAX) {
                Ok(rdb::RdbLoadStatus::More) => {}
                Ok(rdb::RdbLoadStatus::Done) => break,
                Err(error) => {
                    writeln!(self.out, "{}: {error}", error.headline())?;
                    writeln!(self.out, "RDB preamble of AOF file is not sane, aborting.")?;
                    return Ok(None);
                }
            }
        }
        writeln!(self.out, "RDB preamble is OK, proceeding with AOF tail...")?;
        let offset = loader.position();
        let (file, buffered) = loader.into_source();
        Ok(Some(AofReader::starting_at(file, buffered, offset, length)))
    }

    fn scan_file(&mut self, path: &Path, log: &CompletedLog) -> io::Result<FileScan> {
        let length = log.length();
        let file = ProgressReader::new(log.at(0), length);
        let mut scan = FileScan {
            length,
            valid_up_to: 0,
            line: 1,
            error: None,
            bad_preamble: false,
            first_late_offset: None,
        };
        let mut reader = if !has_preamble(path)? {
            AofReader::new(file, length, AofChecksumMode::Verify)
        } else {
            let Some(reader) = self.check_preamble(file, length)? else {
                scan.bad_preamble = true;
                return Ok(scan);
            };
            reader
        };
        let mut args = OwnedArgs::default();
        // Position of the open `MULTI`, if any.
        let mut multi: Option<FilePosition> = None;
        loop {
            let (at, line) = (reader.position(), reader.line());
            let item = match reader.read(&mut args) {
                Ok(item) => item,
                Err(AofError { kind: AofErrorKind::Io(error), .. }) => return Err(error),
                Err(error) => {
                    let valid_end = reader.repair_point(log.at(0), &error)?;
                    let end = multi.map_or(valid_end, |start| start.min(valid_end));
                    scan.valid_up_to = end.offset;
                    scan.line = end.line;
                    scan.error = Some(error);
                    return Ok(scan);
                }
            };
            match item {
                AofItem::Command => {
                    self.keys_seen.record(args.as_args().try_get(1));
                    let name = args.as_args().get(0).to_ascii_lowercase();
                    match name.as_slice() {
                        b"multi" if multi.is_none() => multi = Some(FilePosition { offset: at, line }),
                        b"exec" => multi = None,
                        _ => {}
                    }
                }
                AofItem::Timestamp(seconds) => {
                    if let CheckMode::TruncateTo(limit) = self.mode
                        && seconds > limit
                    {
                        scan.first_late_offset.get_or_insert(at);
                    }
                }
                AofItem::UnknownAnnotation => {
                    writeln!(self.out, "{}: unknown annotation at offset {at}", path.display())?
                }
                AofItem::Checksum | AofItem::ReplPosition(..) => {}
                AofItem::Eof => break,
            }
        }
        let end = multi.unwrap_or(FilePosition { offset: length, line: reader.line() });
        scan.valid_up_to = end.offset;
        scan.line = end.line;
        if multi.is_some() {
            writeln!(self.out, "Reached EOF before reading EXEC for MULTI")?;
            let kind = AofErrorKind::UnexpectedEof;
            scan.error =
                Some(AofError { valid_up_to: scan.valid_up_to, detected_at: length, line: scan.line, kind });
        }
        Ok(scan)
    }
}

/// If `path` is a directory, returns the manifest in that directory or in its `appendonlydir` subdirectory.
/// Any other path is returned unchanged.
///
/// # Errors
/// Fails unless a directory has exactly one manifest.
pub fn resolve_path(path: &Path) -> io::Result<PathBuf> {
    if !file::is_dir(path)? {
        return Ok(path.to_owned());
    }
    for dir in [path.to_owned(), path.join("appendonlydir")] {
        let Ok(entries) = std::fs::read_dir(&dir) else { continue };
        let mut manifests: Vec<PathBuf> = entries
            .filter_map(|entry| Some(entry.ok()?.path()))
            .filter(|path| path.extension().is_some_and(|extension| extension == "manifest"))
            .collect();
        manifests.sort();
        match manifests.as_slice() {
            [] => {}
            [one] => return Ok(one.clone()),
            _ => {
                let text = format!("{} contains several AOF manifests; pass the path of one", dir.display());
                return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
            }
        }
    }
    Err(io::Error::new(io::ErrorKind::NotFound, "no AOF manifest found in the directory"))
}

/// Returns true if the file has the extension `.manifest` or starts like a manifest.
fn is_manifest(path: &Path) -> io::Result<bool> {
    if path.extension().is_some_and(|extension| extension == "manifest") {
        return Ok(true);
    }
    Ok(first_bytes(path, 5)? == b"file ")
}

fn has_preamble(path: &Path) -> io::Result<bool> {
    Ok(has_rdb_signature(&first_bytes(path, MAGIC_MAX_LEN as u64)?))
}

fn first_bytes(path: &Path, count: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = file::open(path)?;
    file.rewind()?;
    file.take(count).read_to_end(&mut bytes)?;
    Ok(bytes)
}
