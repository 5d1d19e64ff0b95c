//! Writes a complete RDB: the header, aux fields, function libraries, each database key by key, and the EOF
//! opcode with the checksum.

use super::encode::{rdb_type_for, write_value};
use super::format::{HEADER_BYTES, MAGIC, VERSION_BLESSED, VERSION_DEFAULT, VERSION_MAX, kind, opcode};
use super::output::{Compression, RdbOutput};
use super::search_data;
use aikv_db::keyspace::dataset::{Dataset, DatasetKey, DbSize};
use aikv_db::search::saved::SavedCatalog;
use aikv_sys::util::checksum::{self, crc64};
use aikv_sys::version::AIKV_VERSION;
use std::io::{self, Seek, SeekFrom, Write};
use std::ops::ControlFlow;

/// The aux field that identifies an RDB of AiKv. Redis and Valkey skip the field, and do not write it back.
pub(super) const AIKV_AUX_FIELD: &str = "aikv-ver";

/// Selects the RDB version to write, set by `rdb-version`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionPolicy {
    /// The lowest version that represents the data without loss. The header may be rewritten at the end, so
    /// the sink must support seeking.
    Lowest,
    /// A fixed version, which needs no seeking. Values of the stream type are written in an older format if
    /// necessary. Any other data that needs a later version causes an error.
    Pinned(u16),
}

/// The role of an RDB file, recorded in the `aof-base` aux field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RdbPurpose {
    /// A standalone snapshot.
    Snapshot,
    /// The base file of an AOF.
    AofBase,
}

/// Selects the data to include in an RDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RdbContent {
    /// True to include the keys.
    pub keys: bool,
    /// True to include the function libraries.
    pub functions: bool,
}

impl RdbContent {
    /// The complete dataset.
    pub const ALL: RdbContent = RdbContent { keys: true, functions: true };
}

/// Wraps a writer that cannot seek, so that it can be passed to `write`. Every seek fails, so the version
/// must be [`VersionPolicy::Pinned`].
pub(crate) struct Unseekable<W: Write>(pub W);

impl<W: Write> Write for Unseekable<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl<W: Write> Seek for Unseekable<W> {
    fn seek(&mut self, _: SeekFrom) -> io::Result<u64> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The access data saved with each key, which depends on `maxmemory-policy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessInfoKind {
    /// Neither idle times nor access frequencies are saved.
    None,
    /// LRU idle time in seconds.
    Idle,
    /// LFU counter.
    Frequency,
}

/// Options for [`write()`].
#[derive(Clone, Debug)]
pub struct RdbWriteOptions {
    /// Whether strings are compressed (`rdbcompression`).
    pub compression: Compression,
    /// If false, the checksum is written as 0, which disables verification on load.
    pub checksum: bool,
    /// Selects the RDB version in the header.
    pub version: VersionPolicy,
    /// The use for which the RDB is written.
    pub purpose: RdbPurpose,
    /// The parts of the dataset to write.
    pub content: RdbContent,
    /// The LRU or LFU data to save with each key.
    pub access_info: AccessInfoKind,
    /// The `redis-ver` aux field.
    pub server_version: &'static str,
    /// The `ctime` aux field, as Unix time in seconds.
    pub created_s: i64,
    /// The `used-mem` aux field, in bytes.
    pub used_memory: u64,
    /// Additional aux fields, as name and value.
    pub aux_fields: Vec<(&'static str, String)>,
    /// The search indexes, which are written only together with the keys.
    pub search: SavedCatalog,
}

/// Receives progress while an RDB is written, and can abort the write.
pub trait SaveObserver {
    /// Called after each key, with the number of keys saved so far. Returning `Break` aborts the write.
    fn key_saved(&mut self, saved: u64) -> ControlFlow<()>;
}

/// The no-op observer.
impl SaveObserver for () {
    fn key_saved(&mut self, _: u64) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}

/// The version, size and key count of a written RDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RdbWriteStats {
    pub(crate) version: u16,
    pub(crate) bytes: u64,
    pub(crate) keys: u64,
}

/// Writes all databases and function libraries as an RDB. `sink` does not need its own buffering, and the
/// caller is responsible for fsync. Redis: `rdbSaveRio`.
///
/// # Errors
/// Fails if the sink fails or the data does not fit a pinned version. Returns `Interrupted` if the observer
/// aborts.
pub fn write<W: Write + Seek>(
    mut sink: W,
    dataset: &dyn Dataset,
    libraries: &[&[u8]],
    options: &RdbWriteOptions,
    observer: &mut dyn SaveObserver,
) -> io::Result<(W, RdbWriteStats)> {
    let initial_version = match options.version {
        VersionPolicy::Lowest => VERSION_DEFAULT,
        VersionPolicy::Pinned(version) => version.clamp(VERSION_DEFAULT, VERSION_MAX),
    };
    let start = match options.version {
        VersionPolicy::Lowest => sink.stream_position()?,
        VersionPolicy::Pinned(_) => 0,
    };
    sink.write_all(&header(initial_version))?;
    let mut writer =
        Writer { out: RdbOutput::new(sink, options.compression), options, version: initial_version, keys: 0 };
    writer.write_aux_fields();
    for library in libraries.iter().filter(|_| options.content.functions) {
        writer.out.byte(opcode::FUNCTION);
        writer.out.string(library);
    }
    if options.content.keys {
        options.search.write_aux_fields(&mut |name, value| writer.write_aux_field(name, value));
        search_data::write_before_keys(&mut writer.out, &options.search);
        writer.write_keys(dataset, observer)?;
        search_data::write_after_keys(&mut writer.out, &options.search);
    }
    writer.out.byte(opcode::EOF);
    let Writer { out, version, keys, .. } = writer;
    let body = out.position();
    let (mut sink, body_checksum) = out.finish()?;
    if version != initial_version {
        let end = sink.stream_position()?;
        sink.seek(SeekFrom::Start(start))?;
        sink.write_all(&header(version))?;
        sink.seek(SeekFrom::Start(end))?;
    }
    let checksum = checksum::crc64_combine(crc64(&header(version)), body_checksum.value(), body);
    sink.write_all(&if options.checksum { checksum } else { 0 }.to_le_bytes())?;
    Ok((sink, RdbWriteStats { version, bytes: HEADER_BYTES as u64 + body + 8, keys }))
}

fn header(version: u16) -> [u8; HEADER_BYTES] {
    let mut header = [b'0'; HEADER_BYTES];
    header[..MAGIC.len()].copy_from_slice(MAGIC);
    let digits = format!("{version:04}");
    header[MAGIC.len()..].copy_from_slice(digits.as_bytes());
    header
}

struct Writer<'a, W: Write> {
    out: RdbOutput<W>,
    options: &'a RdbWriteOptions,
    /// The lowest version that represents everything written so far.
    version: u16,
    keys: u64,
}

impl<W: Write> Writer<'_, W> {
    fn write_aux_fields(&mut self) {
        let options = self.options;
        let base = i64::from(options.purpose == RdbPurpose::AofBase);
        self.write_aux_field("redis-ver", options.server_version.as_bytes());
        self.write_aux_field("redis-bits", b"64");
        self.write_aux_field(AIKV_AUX_FIELD, AIKV_VERSION.as_bytes());
        self.write_aux_field("ctime", options.created_s.to_string().as_bytes());
        self.write_aux_field("used-mem", options.used_memory.to_string().as_bytes());
        for (name, value) in &options.aux_fields {
            self.write_aux_field(name, value.as_bytes());
        }
        self.write_aux_field("aof-base", base.to_string().as_bytes());
    }

    fn write_aux_field(&mut self, name: &str, value: &[u8]) {
        self.out.byte(opcode::AUX);
        self.out.string(name.as_bytes());
        self.out.string(value);
    }

    fn write_keys(&mut self, dataset: &dyn Dataset, observer: &mut dyn SaveObserver) -> io::Result<()> {
        // A database can be selected several times. Its size is written only the first time.
        let mut sizes: Vec<Option<DbSize>> = dataset.sizes().into_iter().map(Some).collect();
        let mut selected = None;
        dataset.for_each_key(&mut |key| {
            if selected.replace(key.db) != Some(key.db) {
                self.write_select(key.db, sizes[key.db].take());
            }
            self.write_key(key)?;
            self.keys += 1;
            if observer.key_saved(self.keys).is_break() {
                return Err(io::Error::from(io::ErrorKind::Interrupted));
            }
            self.out.take_error().map_or(Ok(()), Err)
        })
    }

    fn write_select(&mut self, db: usize, size: Option<DbSize>) {
        self.out.byte(opcode::SELECT);
        self.out.length(db as u64);
        if let Some(size) = size {
            self.out.byte(opcode::RESIZE_DB);
            self.out.length(size.keys as u64);
            self.out.length(size.volatile as u64);
        }
    }

    fn write_key(
        &mut self,
        DatasetKey { entry, large_string, access, .. }: DatasetKey<'_>,
    ) -> io::Result<()> {
        let mut rdb_type = rdb_type_for(entry, self.version);
        while let Some(older) = super::stream::older_type(rdb_type).filter(|_| self.is_pinned_below(rdb_type))
        {
            rdb_type = older;
        }
        self.require_version(kind::min_version(rdb_type))?;
        if let Some(at) = entry.expiry() {
            self.out.byte(opcode::EXPIRE_MS);
            self.out.fixed64(at as u64);
        }
        match self.options.access_info {
            AccessInfoKind::None => {}
            AccessInfoKind::Idle => {
                self.out.byte(opcode::IDLE);
                self.out.length(u64::from(access.idle_seconds(entry.clock())));
            }
            AccessInfoKind::Frequency => {
                let frequency = access.frequency(entry.clock()) as u8;
                self.out.bytes(&[opcode::FREQUENCY, frequency]);
            }
        }
        if entry.is_blessed() {
            self.require_version(VERSION_BLESSED)?;
            self.out.byte(opcode::KEY_NO_EVICT);
        }
        self.out.byte(rdb_type);
        self.out.string(entry.key());
        match large_string {
            Some(view) => self.out.string_in_parts(view.len_bytes(), &|visit| view.for_each_part(visit)),
            None => write_value(&mut self.out, entry, rdb_type),
        }
        Ok(())
    }

    fn is_pinned_below(&self, rdb_type: u8) -> bool {
        matches!(self.options.version, VersionPolicy::Pinned(pinned) if pinned < kind::min_version(rdb_type))
    }

    /// Raises the file's version to at least `version`. Fails if the version is pinned below that.
    fn require_version(&mut self, version: u16) -> io::Result<()> {
        if version <= self.version {
            return Ok(());
        }
        if let VersionPolicy::Pinned(pinned) = self.options.version {
            let text = format!("the data requires RDB version {version}, but rdb-version is {pinned}");
            return Err(io::Error::other(text));
        }
        self.version = version;
        Ok(())
    }
}
