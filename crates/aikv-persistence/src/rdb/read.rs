//! Loads a complete RDB incrementally and passes its contents to an [`RdbVisitor`], which may reject them.
//! `RdbLoader::read_record` shows the top-level structure of the format.

use super::RdbErrorKind;
use super::compressed::{Input, Source};
use super::decode::PartialValue;
use super::format::{
    HEADER_BYTES, RdbFlavor, RdbFormat, RdbType, VERSION_ARRAYS, VERSION_CHECKSUM, kind as types, module,
    opcode,
};
use super::input::{RdbInput, RdbResult};
use super::module_value::{self, module_name};
use super::search_data::SearchData;
use super::template::{self, Templates};
use super::unsupported;
use aikv_db::search::saved::SavedCatalog;
use aikv_db::search::saved::codec::AuxField;
use aikv_db::value::{EncodingLimits, Entry, NewKey, is_empty};
use aikv_sys::crash::{Excerpt, with_key};
use std::io::Read;

/// The reason why a visitor rejected an item. A rejection aborts the load.
#[derive(Debug, thiserror::Error)]
pub enum RejectReason {
    /// A key, and the database in which that key already exists.
    #[error("RDB has duplicated key '{0}' in DB {1}")]
    DuplicateKey(String, usize),
    /// The selected database, and the number of databases.
    #[error("Data of database {0}, but there are only {1} databases")]
    MissingDb(u64, usize),
    /// A key, and the name of its module type.
    #[error("The key '{0}' holds a value of the module type '{1}', which AiKv does not have")]
    UnknownModule(String, String),
    /// A reason that is defined outside this crate, such as a Lua error.
    #[error("{0}")]
    Other(String),
}

impl RejectReason {
    /// Returns [`RejectReason::Other`] with the text of `reason`.
    pub fn other(reason: impl ToString) -> RejectReason {
        RejectReason::Other(reason.to_string())
    }
}

impl From<RejectReason> for RdbErrorKind {
    fn from(reason: RejectReason) -> RdbErrorKind {
        RdbErrorKind::Rejected(reason.to_string())
    }
}

/// The LRU or LFU data stored with a key, if the RDB has any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AccessInfo {
    /// LRU idle time.
    pub(crate) idle_seconds: Option<u64>,
    /// LFU counter.
    pub(crate) frequency: Option<u8>,
}

/// Receives the contents of an RDB in file order. Callbacks for metadata do nothing by default.
pub trait RdbVisitor {
    /// If false, values are skipped, and only `on_key_start` is called for a key.
    const NEEDS_VALUES: bool = true;

    /// Called after the header is read.
    fn on_header(&mut self, _format: RdbFormat) {}

    /// Called for each aux field.
    ///
    /// # Errors
    /// Fails if the visitor does not accept the field.
    fn on_aux_field(&mut self, _name: &[u8], _value: &[u8]) -> Result<(), RejectReason> {
        Ok(())
    }

    /// Selects the database for the following keys.
    ///
    /// # Errors
    /// Fails if the visitor does not accept the database.
    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason>;

    /// Receives a sizing hint for the current database: the total number of keys, and the number of keys that
    /// have a TTL.
    fn on_resize_db(&mut self, _keys: u64, _volatile: u64) {}

    /// Called before a key's value is decoded, so that an error report can name the key.
    fn on_key_start(&mut self, _rdb_type: RdbType, _key: &[u8]) {}

    /// Receives a decoded key, which may already be expired.
    ///
    /// # Errors
    /// Fails if the visitor does not accept the key.
    fn on_entry(&mut self, entry: Entry, access: AccessInfo) -> Result<(), RejectReason>;

    /// Called for a key that is skipped because it holds an empty collection. Old Redis versions could write
    /// such keys.
    fn on_empty_key(&mut self, key: &[u8]);

    /// Receives the source code of a function library.
    ///
    /// # Errors
    /// Fails if the visitor does not accept the library.
    fn on_function_library(&mut self, source: &[u8]) -> Result<(), RejectReason>;

    /// Receives the search indexes and dictionaries after the whole RDB has been read. Not called if the RDB
    /// has neither.
    ///
    /// # Errors
    /// Fails if the visitor does not accept the definitions.
    fn on_search_catalog(&mut self, _catalog: SavedCatalog) -> Result<(), RejectReason> {
        Ok(())
    }

    /// Called for skipped module data that is not attached to a key.
    ///
    /// # Errors
    /// Fails if the visitor does not accept the loss of the data.
    fn on_module_aux(&mut self, module: &str) -> Result<(), RejectReason>;

    /// Called for a skipped key of an unknown module type.
    ///
    /// # Errors
    /// Fails if the visitor does not accept the loss of the key.
    fn on_unknown_module_value(&mut self, module: &str, key: &[u8]) -> Result<(), RejectReason>;
}

/// The result of one step of loading an RDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RdbLoadStatus {
    /// The end of the RDB has not been reached.
    More,
    /// The RDB was read to its end and passed the checksum verification, if any.
    Done,
}

/// Whether the checksum at the end of an RDB is verified, set by `rdbchecksum`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChecksumMode {
    /// Verify the checksum if the file has one.
    Verify,
    /// Accepts any checksum.
    Skip,
}

/// An incremental, pull-style RDB loader. Redis: `rdbLoadRio`.
pub struct RdbLoader<R: Read> {
    pub(super) input: Input<R>,
    limits: EncodingLimits,
    pub(super) skips_indexes: bool,
    /// `None` until the header has been read.
    format: Option<RdbFormat>,
    expiry: Option<i64>,
    access: AccessInfo,
    is_blessed: bool,
    partial: Option<PartialValue>,
    key: Vec<u8>,
    has_checksum: bool,
    is_from_dragonfly: bool,
    search: SearchData,
    templates: Templates,
}

impl<R: Read> RdbLoader<R> {
    /// Creates a loader. `source` does not need its own buffering, and `limits` selects the encodings of the
    /// loaded values.
    pub fn new(source: R, limits: EncodingLimits, verify: ChecksumMode) -> Self {
        let input = RdbInput::new(Source::Plain(source));
        let input = if verify == ChecksumMode::Skip { input.without_checksum() } else { input };
        let (expiry, access) = (None, AccessInfo::default());
        RdbLoader {
            input,
            limits,
            skips_indexes: false,
            format: None,
            expiry,
            access,
            is_blessed: false,
            partial: None,
            key: Vec::new(),
            has_checksum: false,
            is_from_dragonfly: false,
            search: SearchData::default(),
            templates: Templates::default(),
        }
    }

    /// Returns the number of bytes of the source that have been consumed so far.
    pub fn position(&self) -> u64 {
        self.input.file_position()
    }

    /// Returns true if the RDB ended with a nonzero checksum. Meaningful only after loading has finished.
    pub(crate) fn has_checksum(&self) -> bool {
        self.has_checksum
    }

    /// Returns the source and the bytes that were buffered past the end of the RDB.
    ///
    /// # Panics
    /// Can panic if the load is not done.
    pub fn into_source(self) -> (R, Vec<u8>) {
        let (Source::Plain(source), buffered) = self.input.into_source() else {
            unreachable!("a finished load has left its frame")
        };
        (source, buffered)
    }

    /// Loads about `budget` bytes.
    ///
    /// # Errors
    /// Fails on unreadable, corrupt or rejected data. The loader must not be used after an error.
    pub fn step(&mut self, visitor: &mut impl RdbVisitor, budget: u64) -> RdbResult<RdbLoadStatus> {
        let until = self.input.position().saturating_add(budget);
        if self.format.is_none() {
            let format = self.read_header()?;
            self.format = Some(format);
            visitor.on_header(format);
        }
        loop {
            if self.read_record(visitor, until)? == RdbLoadStatus::Done {
                return Ok(RdbLoadStatus::Done);
            }
            if self.input.position() >= until {
                return Ok(RdbLoadStatus::More);
            }
        }
    }

    fn read_header(&mut self) -> RdbResult<RdbFormat> {
        self.has_checksum = self.input.enter_frame()?;
        let header: [u8; HEADER_BYTES] = self.input.array()?;
        match RdbFormat::from_header(&header) {
            None => Err(self.input.corrupt("Wrong signature trying to load DB from file")),
            Some(format) => {
                format.map_err(|digits| self.input.error(RdbErrorKind::unknown("format version", digits)))
            }
        }
    }

    fn rejection(&self, text: &str) -> super::RdbError {
        self.input.error(RdbErrorKind::Rejected(text.to_owned()))
    }

    fn flavor(&self) -> RdbFlavor {
        self.format.map_or(RdbFlavor::Redis, |format| format.flavor)
    }

    /// Reads one opcode or key. A large value is suspended at offset `until` and resumed by the next call.
    fn read_record<V: RdbVisitor>(&mut self, visitor: &mut V, until: u64) -> RdbResult<RdbLoadStatus> {
        if V::NEEDS_VALUES && self.partial.is_some() {
            self.resume_value(visitor, until)?;
            return Ok(RdbLoadStatus::More);
        }
        let input = &mut self.input;
        match input.byte()? {
            number @ opcode::HASH_TEMPLATE if is_template(self.format, number) => {
                self.templates.read_definition(input)?
            }
            opcode::EXPIRE_SECONDS => {
                self.expiry = Some(i64::from(i32::from_le_bytes(input.array()?)) * 1000);
            }
            opcode::EXPIRE_MS => self.expiry = Some(input.fixed64()? as i64),
            opcode::FREQUENCY => self.access.frequency = Some(input.byte()?),
            opcode::IDLE => self.access.idle_seconds = Some(input.length()?),
            opcode::KEY_NO_EVICT if can_have_blessings(self.format) => self.is_blessed = true,
            opcode::SELECT => {
                let db = input.length()?;
                visitor.on_select_db(db).map_err(|reason| input.error(reason.into()))?;
            }
            opcode::RESIZE_DB => visitor.on_resize_db(input.length()?, input.length()?),
            opcode::SLOT_INFO => {
                for _ in 0..3 {
                    input.length()?;
                }
            }
            opcode::AUX => self.read_aux_field(visitor)?,
            opcode::FUNCTION => {
                let result = visitor.on_function_library(&input.string()?.bytes());
                result.map_err(|reason| input.error(reason.into()))?;
            }
            opcode::FUNCTION_PRE_GA => {
                let text = "Functions saved by release candidates of Redis 7.0 are not supported";
                return Err(input.error(RdbErrorKind::Rejected(text.to_string())));
            }
            opcode::MODULE_AUX => self.read_module_aux(visitor)?,
            opcode::VALKEY_SLOT_IMPORT if self.flavor() == RdbFlavor::Valkey => {
                let text = "The RDB was saved during a slot import and has incomplete slots; save a new one \
                            after the import completes";
                return Err(self.rejection(text));
            }
            opcode::EOF => {
                self.read_footer()?;
                self.input.leave_frame()?;
                let catalog = std::mem::take(&mut self.search).finish();
                if !catalog.is_empty() {
                    let result = visitor.on_search_catalog(catalog);
                    result.map_err(|reason| self.input.error(reason.into()))?;
                }
                return Ok(RdbLoadStatus::Done);
            }
            rdb_type => self.start_key(visitor, rdb_type, until)?,
        }
        Ok(RdbLoadStatus::More)
    }

    fn start_key<V: RdbVisitor>(&mut self, visitor: &mut V, number: u8, until: u64) -> RdbResult<()> {
        let feature = match self.format {
            _ if self.is_from_dragonfly => unsupported::describe_dragonfly(number),
            format => format.and_then(|format| unsupported::describe(format, number)),
        };
        if let Some(text) = feature {
            return Err(self.rejection(&text));
        }
        let rdb_type = RdbType { number, flavor: self.flavor() };
        let RdbLoader { input, key, limits, .. } = self;
        input.string_into(key)?;
        visitor.on_key_start(rdb_type, key);
        let new_key = NewKey { key, expiry: self.expiry };
        if is_template(self.format, number) {
            let entry = read_value_of(key, || self.templates.read_hash(input, number, new_key, limits))?;
            self.partial = V::NEEDS_VALUES.then(|| PartialValue::complete(entry, number));
            return self.resume_value(visitor, until);
        }
        if !V::NEEDS_VALUES {
            return read_value_of(key, || super::skim::skip_value(input, rdb_type));
        }
        if matches!(number, types::MODULE_PRE_GA | types::MODULE_2) {
            return self.read_module_value(visitor, number);
        }
        let partial = read_value_of(key, || PartialValue::start(input, rdb_type, new_key, limits))?;
        self.partial = Some(if self.skips_indexes { partial.without_index() } else { partial });
        self.resume_value(visitor, until)
    }

    fn resume_value(&mut self, visitor: &mut impl RdbVisitor, until: u64) -> RdbResult<()> {
        let Some(partial) = &mut self.partial else { return Ok(()) };
        if !read_value_of(&self.key, || partial.step(&mut self.input, &self.limits, until))? {
            return Ok(());
        }
        let mut entry = self.partial.take().expect("a partial value has just been completed").into_entry();
        entry.set_blessed(self.is_blessed);
        let access = self.take_attributes();
        if is_empty(&entry) {
            visitor.on_empty_key(entry.key());
            return Ok(());
        }
        visitor.on_entry(entry, access).map_err(|reason| self.input.error(reason.into()))
    }

    /// Resets the attributes that apply to one key only, and returns the access info.
    fn take_attributes(&mut self) -> AccessInfo {
        (self.expiry, self.is_blessed) = (None, false);
        std::mem::take(&mut self.access)
    }

    fn read_aux_field<V: RdbVisitor>(&mut self, visitor: &mut V) -> RdbResult<()> {
        self.input.string_into(&mut self.key)?;
        if V::NEEDS_VALUES && self.key == unsupported::KEYDB_MEMBER_FIELD {
            return Err(self.rejection(unsupported::KEYDB_MEMBER_TTLS));
        }
        self.is_from_dragonfly |= self.key == unsupported::DRAGONFLY_FIELD;
        let value = self.input.string()?.bytes().into_owned();
        match self.search.catalog.read_aux_field(&self.key, &value) {
            AuxField::Consumed => Ok(()),
            AuxField::Other => {
                visitor.on_aux_field(&self.key, &value).map_err(|reason| self.input.error(reason.into()))
            }
            AuxField::Corrupt => Err(self.input.corrupt("Invalid definition of a search index")),
        }
    }

    fn read_module_aux(&mut self, visitor: &mut impl RdbVisitor) -> RdbResult<()> {
        let input = &mut self.input;
        let id = input.length()?;
        if input.length()? != module::UNSIGNED {
            return Err(input.corrupt("Module aux data has an invalid 'when' opcode"));
        }
        let position = input.length()?;
        if self.search.read_module_aux(input, id, position)? {
            return Ok(());
        }
        visitor.on_module_aux(&module_name(id)).map_err(|reason| input.error(reason.into()))
    }

    fn read_module_value(&mut self, visitor: &mut impl RdbVisitor, rdb_type: u8) -> RdbResult<()> {
        let input = &mut self.input;
        if rdb_type == types::MODULE_PRE_GA {
            let text = "Module values saved before Redis 4.0 are not supported";
            return Err(input.error(RdbErrorKind::Rejected(text.to_string())));
        }
        let id = input.length()?;
        if module_value::find(id).is_some() {
            let new_key = NewKey { key: &self.key, expiry: self.expiry };
            let entry = read_value_of(&self.key, || module_value::read(input, id, new_key))?;
            self.partial = Some(PartialValue::complete(entry, rdb_type));
            return self.resume_value(visitor, u64::MAX);
        }
        let name = module_name(id);
        module_value::skip(input)?;
        visitor.on_unknown_module_value(&name, &self.key).map_err(|reason| input.error(reason.into()))?;
        self.take_attributes();
        Ok(())
    }

    /// Skips zeros, with which some storage fills the last block of a file.
    pub(super) fn is_at_end(&mut self) -> RdbResult<bool> {
        while self.input.buffered() > 0 || !self.input.is_at_end()? {
            if self.input.byte()? != 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn expect_end(&mut self) -> RdbResult<()> {
        if self.is_at_end()? {
            Ok(())
        } else {
            Err(self.input.corrupt("Trailing bytes after the end of the RDB"))
        }
    }

    fn read_footer(&mut self) -> RdbResult<()> {
        if self.format.is_some_and(|format| format.version < VERSION_CHECKSUM) {
            // Versions before `VERSION_CHECKSUM` have no checksum, so the input must end here. Without this
            // check, a corrupted version number in a newer file would disable checksum verification.
            return self.expect_end();
        }
        let computed = self.input.checksum();
        let stored = self.input.fixed64()?;
        // A zero checksum means that the writer had checksums disabled.
        self.has_checksum |= stored != 0;
        if stored == 0 || !self.input.is_checksum_enabled() || stored == computed {
            return Ok(());
        }
        let text = format!("RDB CRC error: computed {computed:016x}, but the file has {stored:016x}");
        Err(self.input.error(RdbErrorKind::Corrupt(text.into())))
    }
}

fn can_have_blessings(format: Option<RdbFormat>) -> bool {
    format.is_some_and(|format| format.flavor == RdbFlavor::Redis && format.version > VERSION_ARRAYS)
}

fn is_template(format: Option<RdbFormat>, number: u8) -> bool {
    format.is_some_and(|format| template::is_record(format, number))
}

/// Names `key` in an error or a crash of `read`.
fn read_value_of<T>(key: &[u8], read: impl FnOnce() -> RdbResult<T>) -> RdbResult<T> {
    with_key(key, read)
        .map_err(|error| super::RdbError { key: Excerpt::unless_hidden(key).map(Box::new), ..error })
}

/// Loads a complete RDB in one call.
#[cfg(test)]
pub(crate) fn read<R: Read>(
    source: R,
    limits: EncodingLimits,
    verify: ChecksumMode,
    visitor: &mut impl RdbVisitor,
) -> Result<(), super::RdbError> {
    let mut loader = RdbLoader::new(source, limits, verify);
    while loader.step(visitor, u64::MAX)? == RdbLoadStatus::More {}
    Ok(())
}
