//! Loads an AOF incrementally, file by file. RDB content is inserted directly into the keyspace, and commands
//! are returned one at a time for the server to execute. A truncated tail is removed if `aof-load-truncated`
//! allows it. Corruption fails the load, unless `corrupt_tail` has removed it.

use super::corrupt_tail::{ScanStep, TailScan, remove_tail};
use crate::aof::manifest::{AofFile, AofFileKind};
use crate::aof::reader::{
    AofChecksumMode, AofError, AofErrorKind, AofItem, AofReader, ReplAnnotation, TailState, classify_tail,
};
use crate::manager::error::LoadError;
use crate::manager::rdb::load::{DuplicateKeyPolicy, RdbLoad, StepLimit};
use crate::manager::{PersistCtx, Persistence, StoredReplPosition};
use crate::rdb::RdbLoadStatus;
use crate::rdb::format::{MAGIC_MAX_LEN, has_rdb_signature};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_sys::clock::{Now, UnixMs};
use aikv_sys::file;
use aikv_sys::log;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

/// Deleting a command by hand is the usual way to undo it in Redis, and invalidates all later checksums.
const AFTER_EDIT: &str = "If you have edited the file, do not repair it: load it once with --aof-checksum \
    no, and then run BGREWRITEAOF";

/// An AOF file to be loaded.
#[derive(Debug)]
pub struct AofSource {
    pub(crate) path: PathBuf,
    /// File size in bytes.
    pub(crate) length: u64,
    /// True for the last file in the manifest.
    pub(crate) last: bool,
    /// True if all later files are empty. Only then can a crash explain a truncated tail in this file.
    pub(crate) may_be_truncated: bool,
    pub(crate) kind: AofFileKind,
}

/// An AOF load in progress.
pub struct AofLoader {
    remaining: VecDeque<AofSource>,
    current: Option<OpenFile>,
    /// The search for a corrupt tail in the next file.
    scan: Option<Box<TailScan>>,
    args: OwnedArgs,
    /// File offset of the last command read.
    command_offset: u64,
    in_transaction: bool,
    /// File offset of the open transaction's `MULTI`.
    multi_offset: u64,
    /// The replication ID and offset reached so far. The ID is empty if unknown.
    repl_position: StoredReplPosition,
    /// The database selected at that offset.
    stream_db: usize,
    /// True if the current commands were forwarded from a primary.
    pub forwarded: bool,
    /// True if the next command is the `SELECT` that follows a [`ReplAnnotation`]. That `SELECT` does not
    /// count toward the replication offset.
    skip_next_in_offset: bool,
    /// Number of bytes read in the open transaction. This number is added to the replication offset only
    /// after `EXEC`.
    transaction_bytes: u64,
    /// Total size of the files already loaded.
    done_bytes: u64,
    /// Total size of all files.
    pub total_bytes: u64,
    /// When the load began.
    pub started: Now,
    /// True once a file has been opened.
    pub opened_any: bool,
    /// The last `#TS` annotation.
    written_at: Option<UnixMs>,
    timed_since: Option<UnixMs>,
}

struct OpenFile {
    source: AofSource,
    content: Section,
}

/// The parser for the current section of a file.
enum Section {
    /// An RDB base or preamble.
    Rdb(Box<RdbLoad>),
    Commands(Box<AofReader<File>>),
}

/// The result of one call to [`Persistence::step_aof_load`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AofLoadStep {
    /// A new file was opened. The caller must select database 0.
    NewFile,
    /// The caller must execute the command in [`AofLoader::args`].
    Command,
    /// The byte limit for this step was reached.
    Yield,
    /// All files are loaded.
    Done,
}

impl AofLoader {
    /// Creates a loader that reads `sources` in order. No file is opened yet.
    pub fn new(sources: Vec<AofSource>, now: Now) -> AofLoader {
        AofLoader {
            total_bytes: sources.iter().map(|source| source.length).sum(),
            remaining: sources.into(),
            current: None,
            scan: None,
            args: OwnedArgs::default(),
            command_offset: 0,
            in_transaction: false,
            multi_offset: 0,
            repl_position: Default::default(),
            stream_db: 0,
            forwarded: false,
            skip_next_in_offset: false,
            transaction_bytes: 0,
            done_bytes: 0,
            started: now,
            opened_any: false,
            written_at: None,
            timed_since: None,
        }
    }

    /// Returns the second in which the last command was written, if the AOF has times.
    pub fn written_at(&self) -> Option<UnixMs> {
        self.written_at
    }

    /// Returns the time of the base, or of the first annotation if commands without a time precede that.
    pub fn timed_since(&self) -> Option<UnixMs> {
        self.timed_since
    }

    /// Returns the number of bytes loaded so far, over all files.
    pub fn loaded_bytes(&self) -> u64 {
        self.done_bytes
            + self.current.as_ref().map_or(0, |current| match &current.content {
                Section::Rdb(rdb_load) => rdb_load.position(),
                Section::Commands(reader) => reader.position(),
            })
    }

    /// Returns the `used-mem` aux field of the RDB being loaded, or 0.
    pub fn used_memory(&self) -> u64 {
        match self.current.as_ref().map(|current| &current.content) {
            Some(Section::Rdb(rdb_load)) => rdb_load.used_memory(),
            _ => 0,
        }
    }

    /// Returns the replication ID and offset reached so far. The ID is empty if unknown.
    pub fn repl_position(&self) -> StoredReplPosition {
        self.repl_position.clone()
    }

    /// Returns the database selected at the replication offset reached so far.
    pub fn stream_db(&self) -> usize {
        self.stream_db
    }

    /// Returns the last command read.
    pub fn args(&self) -> Args<'_> {
        self.args.as_args()
    }

    /// Returns some of the bytes that follow the last command. They have not been validated.
    pub fn upcoming_bytes(&self) -> &[u8] {
        match self.current.as_ref().map(|current| &current.content) {
            Some(Section::Commands(reader)) => reader.buffered(),
            _ => &[],
        }
    }

    /// Returns the file path and file offset of the last command read.
    pub fn command_location(&self) -> (String, u64) {
        let path = self.current.as_ref().map(|current| current.source.path.display().to_string());
        (path.unwrap_or_default(), self.command_offset)
    }

    /// Advances the replication offset past the command just executed. `db` and `in_transaction` describe the
    /// loading client after the command.
    pub fn command_executed(&mut self, db: usize, in_transaction: bool) {
        let Some(OpenFile { source, content: Section::Commands(reader) }) = &self.current else { return };
        self.stream_db = db;
        if std::mem::take(&mut self.skip_next_in_offset) {
            return;
        }
        self.transaction_bytes += reader.position() - self.command_offset;
        if in_transaction && !self.in_transaction {
            self.multi_offset = self.command_offset;
        }
        self.in_transaction = in_transaction;
        if !in_transaction && source.kind == AofFileKind::Incr {
            self.repl_position.offset += std::mem::take(&mut self.transaction_bytes);
        }
    }

    /// Switches to parsing commands once the RDB section is done. A single-file AOF has commands after its
    /// preamble.
    fn finish_rdb_section(&mut self) {
        let is_done = |current: &mut OpenFile| match &current.content {
            Section::Rdb(rdb_load) => rdb_load.is_done(),
            Section::Commands(_) => false,
        };
        let Some(OpenFile { source, content: Section::Rdb(rdb_load) }) = self.current.take_if(is_done) else {
            return;
        };
        let offset = rdb_load.position();
        if offset < source.length {
            log::info!("Reading the remaining AOF tail...");
        }
        let (file, buffered) = rdb_load.into_source();
        let content =
            Section::Commands(Box::new(AofReader::starting_at(file, buffered, offset, source.length)));
        self.current = Some(OpenFile { source, content });
    }
}

impl Persistence {
    /// Continues loading. Returns when the caller has to act, or when the total number of bytes loaded from
    /// all files reaches `until`.
    ///
    /// # Errors
    /// Fails if a file is unreadable or corrupt, or has a truncated tail that cannot be removed.
    pub fn step_aof_load(
        &mut self,
        ctx: &mut PersistCtx<'_>,
        loader: &mut AofLoader,
        until: u64,
    ) -> Result<AofLoadStep, LoadError> {
        loop {
            if loader.loaded_bytes() >= until {
                return Ok(AofLoadStep::Yield);
            }
            let Some(current) = &mut loader.current else {
                if !scan_next(ctx, loader, until - loader.done_bytes)? {
                    return Ok(AofLoadStep::Yield);
                }
                return Ok(if open_next(ctx, loader)? { AofLoadStep::NewFile } else { AofLoadStep::Done });
            };
            if let Section::Rdb(rdb_load) = &mut current.content {
                self.load_rdb_section(ctx, rdb_load, &current.source, until - loader.done_bytes)?;
                loader.repl_position = rdb_load.repl_position();
                loader.stream_db = rdb_load.stream_db();
                loader.timed_since = rdb_load.created_s().and_then(stored_time);
                loader.finish_rdb_section();
            } else if self.read_command(ctx, loader)? {
                return Ok(AofLoadStep::Command);
            }
        }
    }

    /// Continues loading the RDB section of a file, up to the file offset `until`.
    fn load_rdb_section(
        &mut self,
        ctx: &mut PersistCtx<'_>,
        rdb_load: &mut RdbLoad,
        source: &AofSource,
        until: u64,
    ) -> Result<(), LoadError> {
        let budget = until.saturating_sub(rdb_load.position()).max(1);
        let path = source.path.display();
        match rdb_load.step(ctx, StepLimit::bytes(budget), DuplicateKeyPolicy::Reject) {
            Ok(RdbLoadStatus::More) => Ok(()),
            Ok(RdbLoadStatus::Done) => {
                self.record_load_stats(rdb_load);
                self.aof.room.record_current_base(ctx, rdb_load.position());
                Ok(())
            }
            Err(error) => {
                log::error!("Bad file format reading the append only file {path}: RDB preamble: {error}");
                Err(LoadError::RdbSection(source.path.clone(), error))
            }
        }
    }

    /// Reads the next command of the current file. Returns false at the end of the file.
    fn read_command(&mut self, ctx: &PersistCtx<'_>, loader: &mut AofLoader) -> Result<bool, LoadError> {
        let Some(OpenFile { source, content: Section::Commands(reader) }) = &mut loader.current else {
            unreachable!("the current section must contain commands");
        };
        loop {
            let at = reader.position();
            match reader.read(&mut loader.args) {
                Ok(AofItem::Command)
                    if source.path.as_os_str().as_encoded_bytes().ends_with(b".base.rdb") =>
                {
                    let reason = format!("command at offset {at}, but the file is not named like an AOF");
                    return Err(LoadError::Corrupt(source.path.clone(), reason));
                }
                Ok(AofItem::Command) => {
                    loader.command_offset = at;
                    loader.timed_since = loader.written_at.and(loader.timed_since);
                    return Ok(true);
                }
                Ok(AofItem::UnknownAnnotation) => {
                    log::warn!("{}: ignoring unknown annotation at offset {at}", source.path.display())
                }
                Ok(AofItem::ReplPosition(ReplAnnotation { replid, offset, db })) => {
                    loader.skip_next_in_offset = db.is_some();
                    loader.stream_db = db.unwrap_or(loader.stream_db);
                    loader.repl_position = StoredReplPosition { replid, offset };
                    loader.forwarded = db.is_some();
                    loader.transaction_bytes = 0;
                }
                Ok(AofItem::Timestamp(second)) => {
                    loader.written_at = stored_time(second);
                    loader.timed_since = loader.timed_since.or(loader.written_at);
                }
                Ok(AofItem::Checksum) => {}
                Ok(AofItem::Eof) if loader.in_transaction => {
                    let kind = AofErrorKind::UnexpectedEof;
                    let error = AofError {
                        valid_up_to: loader.multi_offset,
                        detected_at: at,
                        line: reader.line(),
                        kind,
                    };
                    return self.handle_parse_error(ctx, loader, &error).map(|()| false);
                }
                Ok(AofItem::Eof) => {
                    let (length, checksum) = (reader.position(), reader.checksum());
                    loader.done_bytes += source.length;
                    self.aof.files.record_loaded_file(source, length, checksum);
                    loader.current = None;
                    return Ok(false);
                }
                Err(error) => return self.handle_parse_error(ctx, loader, &error).map(|()| false),
            }
        }
    }

    /// Handles a parse error. If `aof-load-truncated` is set, removes a truncated tail from the last
    /// non-empty file, together with any incomplete transaction. Every other error fails the load.
    fn handle_parse_error(
        &mut self,
        ctx: &PersistCtx<'_>,
        loader: &mut AofLoader,
        error: &AofError,
    ) -> Result<(), LoadError> {
        let OpenFile { source, .. } = loader.current.take().expect("a file is open");
        let in_transaction = std::mem::take(&mut loader.in_transaction);
        let offset =
            if in_transaction { loader.multi_offset.min(error.valid_up_to) } else { error.valid_up_to };
        let path = source.path.display();
        let tail = File::open(&source.path).and_then(|file| classify_tail(file, error));
        let truncated =
            tail.map_err(|e| LoadError::Io(format!("reading {path}"), e))? == TailState::Truncated;
        if truncated && source.may_be_truncated && ctx.config.aof_load_truncated {
            let (cut, whole) = (source.length - offset, offset);
            log::warn!("!!! Warning: short read while loading the AOF file {path}!!!");
            truncate_file(&source.path, offset)
                .map_err(|e| LoadError::Truncate(source.path.clone(), offset, e))?;
            log::warn!(
                "AOF loaded anyway because aof-load-truncated is enabled: the last {cut} bytes of {path} \
                 contained an incomplete {} and were removed; the first {whole} bytes were kept.",
                if in_transaction { "transaction" } else { "command" }
            );
            loader.done_bytes += source.length;
            self.aof.files.record_loaded_file(&source, offset, checksum_of(&source.path).ok());
            return Ok(());
        }
        let manifest = self.aof.files.dir().manifest_path();
        let repair =
            format!("Make a backup of the AOF, then run aikv check aof --fix {}", manifest.display());
        match &error.kind {
            AofErrorKind::Io(cause) => {
                log::error!("Unrecoverable error reading the AOF file {path}: {error}");
                let cause = io::Error::new(cause.kind(), cause.to_string());
                return Err(LoadError::Io(format!("reading {path}"), cause));
            }
            AofErrorKind::Checksum => {
                log::error!(
                    "Bad file format reading the append only file {path}: {error}. {AFTER_EDIT}. If not, the \
                     file is damaged. {repair}"
                );
                return Err(LoadError::Corrupt(source.path.clone(), format!("{error}. {AFTER_EDIT}")));
            }
            _ if truncated && !source.may_be_truncated => log::error!(
                "Unexpected end of file reading the append only file {path}: {error}. Fatal error: the \
                 truncated file is not the last file, so data in the middle of the AOF is missing. Restore a \
                 backup with aikv restore FILE."
            ),
            _ if truncated => log::error!(
                "Unexpected end of file reading the append only file {path}: {error}. {repair}; or set \
                 aof-load-truncated to yes and start again."
            ),
            _ => log::error!("Bad file format reading the append only file {path}: {error}. {repair}"),
        }
        Err(LoadError::Corrupt(source.path.clone(), error.to_string()))
    }
}

/// Converts a Unix time in seconds, which a foreign file can set to any value.
fn stored_time(second: i64) -> Option<UnixMs> {
    u32::try_from(second).ok().map(|second| UnixMs::from_ms(i64::from(second) * 1000))
}

fn checksum_mode(ctx: &PersistCtx<'_>) -> AofChecksumMode {
    if ctx.config.debug.skip_checksums || !ctx.config.aof_checksum {
        AofChecksumMode::Skip
    } else {
        AofChecksumMode::Verify
    }
}

/// Searches about `bytes` more of the next file for a corrupt tail that may be removed. Returns true once the
/// file can be loaded.
fn scan_next(ctx: &PersistCtx<'_>, loader: &mut AofLoader, bytes: u64) -> Result<bool, LoadError> {
    let is_enabled = ctx.config.aof_load_corrupt_tail_max_size > 0;
    let Some(source) = loader.remaining.front_mut().filter(|source| is_enabled && source.may_be_truncated)
    else {
        loader.scan = None;
        return Ok(true);
    };
    let cannot_read = |error| LoadError::OpenAof(source.path.clone(), error);
    let mut scan = match loader.scan.take() {
        Some(scan) => scan,
        None => {
            let file = File::open(&source.path).map_err(cannot_read)?;
            if starts_with_rdb(&file).map_err(cannot_read)? {
                return Ok(true);
            }
            Box::new(TailScan::new(file, source, checksum_mode(ctx)))
        }
    };
    match scan.step(source, bytes).map_err(cannot_read)? {
        ScanStep::More => loader.scan = Some(scan),
        ScanStep::Done => {}
        ScanStep::Corrupt(offset) => remove_tail(ctx.config, source, offset)?,
    }
    Ok(loader.scan.is_none())
}

/// Opens the next file. Returns false if there is none.
fn open_next(ctx: &PersistCtx<'_>, loader: &mut AofLoader) -> Result<bool, LoadError> {
    let Some(source) = loader.remaining.pop_front() else { return Ok(false) };
    let cannot_open = |error| LoadError::OpenAof(source.path.clone(), error);
    let file = File::open(&source.path).map_err(cannot_open)?;
    log::info!("Loading AOF file {} ({} bytes)", source.path.display(), source.length);
    let content = if starts_with_rdb(&file).map_err(cannot_open)? {
        Section::Rdb(Box::new(RdbLoad::open(&source.path, ctx).map_err(cannot_open)?))
    } else {
        Section::Commands(Box::new(AofReader::new(file, source.length, checksum_mode(ctx))))
    };
    loader.current = Some(OpenFile { source, content });
    loader.opened_any = true;
    Ok(true)
}

/// Returns the files to load, with their sizes. Fails with the name of any file that is missing.
pub(crate) fn sources<'a>(
    entries: impl Iterator<Item = &'a AofFile>,
    file: impl Fn(&str) -> PathBuf,
) -> Result<Vec<AofSource>, LoadError> {
    let mut sources = Vec::new();
    for entry in entries {
        let path = file(&entry.name);
        let length = std::fs::metadata(&path).map_err(|e| LoadError::OpenAof(path.clone(), e))?.len();
        sources.push(AofSource { path, length, last: false, may_be_truncated: false, kind: entry.kind });
    }
    if let Some(last) = sources.last_mut() {
        last.last = true;
    }
    let last_nonempty = sources.iter().rposition(|source| source.length > 0).unwrap_or(0);
    for source in sources.iter_mut().skip(last_nonempty) {
        source.may_be_truncated = true;
    }
    Ok(sources)
}

/// Returns true if the file starts with an RDB signature, and rewinds the file.
fn starts_with_rdb(mut file: &File) -> io::Result<bool> {
    let mut head = Vec::new();
    file.take(MAGIC_MAX_LEN as u64).read_to_end(&mut head)?;
    file.rewind()?;
    Ok(has_rdb_signature(&head))
}

pub(super) fn truncate_file(path: &Path, length: u64) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    file::truncate(&file, length)?;
    file::fsync(&file)
}

/// Computes the CRC-64 of an entire file.
fn checksum_of(path: &Path) -> io::Result<u64> {
    let mut checksum = aikv_sys::util::checksum::Crc64::new();
    let mut source = File::open(path)?;
    let mut chunk = vec![0; 1 << 20];
    loop {
        match Read::read(&mut source, &mut chunk)? {
            0 => return Ok(checksum.value()),
            n => checksum.update(&chunk[..n]),
        }
    }
}
