//! Reads an RDB as a sequence of [`Item`]s, for code that examines or forwards a file without loading it.
//! [`ItemReader`] has no type parameters, so the decoder is compiled once, at this crate's `opt-level`.

use super::format::RdbType;
use super::input::RdbResult;
use super::read::{ChecksumMode, RejectReason};
use super::{AccessInfo, RdbLoadStatus, RdbLoader, RdbVisitor};
use aikv_db::search::saved::SavedCatalog;
use aikv_db::value::{EncodingLimits, Entry};
use std::io::Read;

/// One part of an RDB. A key of an unknown module type is no item, and fails the read.
#[derive(Clone, Copy)]
pub enum Item<'a> {
    /// An aux field, except those that define search indexes.
    Aux {
        /// The name, such as `ctime`.
        name: &'a [u8],
        /// The value, whose format depends on the name.
        value: &'a [u8],
    },
    /// The start of a database's keys. The number is not checked.
    Database(u64),
    /// A key, which may have expired. Empty collections, which old Redis versions could write, are left out.
    Key {
        /// The number of the database.
        db: u64,
        /// The name, the value and the expire time.
        entry: &'a Entry,
    },
    /// The source code of a function library.
    Library(&'a [u8]),
    /// The search indexes and dictionaries, if there are any. Comes last, and is not validated.
    Search(&'a SavedCatalog),
    /// The name of an unknown module that has stored data outside of any key.
    ModuleData(&'a str),
}

/// Receives the items in file order. An error ends the read as [`super::RdbErrorKind::Rejected`].
pub type Consumer<'a> = &'a mut dyn FnMut(Item<'_>) -> Result<(), String>;

/// An incremental reader of items.
pub struct ItemReader<'a> {
    loader: RdbLoader<Box<dyn Read + 'a>>,
    progress: Progress,
}

#[derive(Default)]
struct Progress {
    db: u64,
    key_records: u64,
}

impl<'a> ItemReader<'a> {
    /// `source` does not need its own buffering, and `limits` selects the encodings of the values.
    pub fn new(source: impl Read + 'a, limits: EncodingLimits, checksum: ChecksumMode) -> Self {
        let source: Box<dyn Read + 'a> = Box::new(source);
        ItemReader { loader: RdbLoader::new(source, limits, checksum), progress: Progress::default() }
    }

    /// With true, a large set or hash is only a sequence of members, which is fit for forwarding but not for
    /// lookups. Duplicates go undetected, so the RDB must come straight from a server.
    pub fn set_skips_indexes(&mut self, skips_indexes: bool) {
        self.loader.skips_indexes = skips_indexes;
    }

    /// Reads about `budget_bytes`. A budget of 1 yields at most one item.
    ///
    /// # Errors
    /// Fails on unreadable, corrupt or rejected data. The reader must not be used after an error.
    pub fn step(&mut self, budget_bytes: u64, consume: Consumer<'_>) -> RdbResult<RdbLoadStatus> {
        self.loader.step(&mut Adapter { progress: &mut self.progress, consume }, budget_bytes)
    }

    /// Reads up to the end of the RDB.
    ///
    /// # Errors
    /// See [`ItemReader::step`].
    pub fn read_to_end(&mut self, consume: Consumer<'_>) -> RdbResult<()> {
        while self.step(u64::MAX, consume)? == RdbLoadStatus::More {}
        Ok(())
    }

    /// Returns true if the source continues after the complete RDB, as an AOF with an RDB preamble does.
    ///
    /// # Errors
    /// Fails if the source is unreadable.
    pub fn has_trailing_bytes(&mut self) -> RdbResult<bool> {
        self.loader.is_at_end().map(|is_at_end| !is_at_end)
    }

    /// Counts the keys read so far as a backup's manifest does, which includes empty collections.
    pub fn key_records(&self) -> u64 {
        self.progress.key_records
    }
}

struct Adapter<'a> {
    progress: &'a mut Progress,
    consume: Consumer<'a>,
}

impl Adapter<'_> {
    fn pass(&mut self, item: Item<'_>) -> Result<(), RejectReason> {
        (self.consume)(item).map_err(RejectReason::Other)
    }
}

impl RdbVisitor for Adapter<'_> {
    fn on_aux_field(&mut self, name: &[u8], value: &[u8]) -> Result<(), RejectReason> {
        self.pass(Item::Aux { name, value })
    }

    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason> {
        self.progress.db = db;
        self.pass(Item::Database(db))
    }

    fn on_key_start(&mut self, _: RdbType, _: &[u8]) {
        self.progress.key_records += 1;
    }

    fn on_entry(&mut self, entry: Entry, _: AccessInfo) -> Result<(), RejectReason> {
        self.pass(Item::Key { db: self.progress.db, entry: &entry })
    }

    fn on_empty_key(&mut self, _: &[u8]) {}

    fn on_function_library(&mut self, source: &[u8]) -> Result<(), RejectReason> {
        self.pass(Item::Library(source))
    }

    fn on_search_catalog(&mut self, catalog: SavedCatalog) -> Result<(), RejectReason> {
        self.pass(Item::Search(&catalog))
    }

    fn on_module_aux(&mut self, module: &str) -> Result<(), RejectReason> {
        self.pass(Item::ModuleData(module))
    }

    // The text can reach INFO and the health report, so it does not name the key.
    fn on_unknown_module_value(&mut self, module: &str, _: &[u8]) -> Result<(), RejectReason> {
        Err(RejectReason::Other(format!(
            "A key has the module type {module}, which AiKv does not have. On the source, SCAN 0 TYPE \
             {module} finds such keys"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rdb::RdbErrorKind;
    use crate::rdb::module_value::module_id;
    use aikv_config::Config;

    fn rdb(records: &[&[u8]]) -> Vec<u8> {
        [&b"REDIS0012"[..], &records.concat(), b"\xff", &[0; 8]].concat()
    }

    fn module(name: &str) -> Vec<u8> {
        [&[0x81][..], &module_id(name, 1).to_be_bytes()].concat()
    }

    fn reader(file: &[u8]) -> ItemReader<'_> {
        ItemReader::new(file, EncodingLimits::from_config(&Config::default()), ChecksumMode::Verify)
    }

    fn sample() -> Vec<u8> {
        let expiring = [&b"\xfc"[..], &5_u64.to_le_bytes(), b"\x00\x01b\x01w"].concat();
        let module_data = [&b"\xf7"[..], &module("GearsType"), b"\x02\x01\x00"].concat();
        let (aux, library, empty_set) = (b"\xfa\x05ctime\x017", b"\xf5\x03lua", b"\x02\x01e\x00");
        rdb(&[aux, library, &module_data, b"\x00\x01a\x01v", b"\xfe\x03", empty_set, &expiring])
    }

    const SAMPLE_ITEMS: [&str; 6] =
        ["ctime=7", "library lua", "module GearsType", "0 a None", "database 3", "3 b Some(5)"];

    fn describe(item: Item<'_>) -> String {
        match item {
            Item::Aux { name, value } => format!("{}={}", name.escape_ascii(), value.escape_ascii()),
            Item::Database(db) => format!("database {db}"),
            Item::Key { db, entry } => format!("{db} {} {:?}", entry.key().escape_ascii(), entry.expiry()),
            Item::Library(source) => format!("library {}", source.escape_ascii()),
            Item::Search(_) => "search".to_owned(),
            Item::ModuleData(module) => format!("module {module}"),
        }
    }

    #[test]
    fn items_come_in_file_order_with_any_budget() {
        let file = sample();
        for budget in [1, 10, u64::MAX] {
            let (mut reader, mut items) = (reader(&file), Vec::new());
            let mut collect = |item: Item<'_>| {
                items.push(describe(item));
                Ok(())
            };
            while reader.step(budget, &mut collect).unwrap() == RdbLoadStatus::More {}
            assert_eq!(items, SAMPLE_ITEMS);
            assert_eq!((reader.key_records(), reader.loader.position()), (3, file.len() as u64));
            assert!(!reader.has_trailing_bytes().unwrap());
        }
    }

    #[test]
    fn consumer_can_reject_every_item() {
        for rejected in SAMPLE_ITEMS {
            let result = reader(&sample()).read_to_end(&mut |item| match describe(item) {
                text if text == rejected => Err(text),
                _ => Ok(()),
            });
            assert!(matches!(result.unwrap_err().kind, RdbErrorKind::Rejected(text) if text == rejected));
        }
    }

    #[test]
    fn key_of_an_unknown_module_fails_the_read_without_its_name() {
        let file = rdb(&[b"\x07\x06secret", &module("GearsType"), b"\x00"]);
        let error = reader(&file).read_to_end(&mut |_| Ok(())).unwrap_err().to_string();
        assert!(error.contains("module type GearsType") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn bytes_after_the_rdb_are_reported() {
        let file = [sample(), b"*".to_vec()].concat();
        let mut reader = reader(&file);
        reader.read_to_end(&mut |_| Ok(())).unwrap();
        assert!(reader.has_trailing_bytes().unwrap());
    }
}
