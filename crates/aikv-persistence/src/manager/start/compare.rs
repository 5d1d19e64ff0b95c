//! Compares an RDB file with the data of a loaded AOF. Whatever cannot be compared differs.

use crate::manager::FunctionStore;
use crate::rdb::Compression;
use crate::rdb::dump::{dump, dump_without_consumer_times};
use crate::rdb::items::{Item, ItemReader};
use crate::rdb::read::ChecksumMode;
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::search::Catalog;
use aikv_db::search::saved::SavedCatalog;
use aikv_db::value::digest::value_digest;
use aikv_db::value::{EncodingLimits, Entry, ValueType, entry_type, fields};
use std::collections::BTreeSet;
use std::fs::File;

/// The data that an AOF has produced.
pub struct LoadedAof<'a> {
    /// The keys.
    pub keyspace: &'a Keyspace,
    /// The function libraries.
    pub functions: &'a dyn FunctionStore,
    /// The search indexes and dictionaries.
    pub search: &'a Catalog,
    /// The Unix time that determines which keys have expired.
    pub now_ms: i64,
}

impl LoadedAof<'_> {
    pub(super) fn is_empty(&self) -> bool {
        !self.keyspace.has_keys() && self.functions.sources().is_empty() && !self.search.has_definitions()
    }

    fn has_key(&self, db: u64, entry: &Entry) -> bool {
        db < self.keyspace.databases() as u64
            && (self.keyspace.db(db as usize).find(HashedKey::new(entry.key())))
                .is_some_and(|loaded| is_same_entry(&loaded, entry))
    }
}

/// Returns true if `rdb` is intact, and has the same functions, indexes and unexpired keys as `aof`.
pub(super) fn has_same_data(rdb: File, aof: &LoadedAof<'_>, limits: EncodingLimits) -> bool {
    let is_live = |expiry: Option<i64>| expiry.is_none_or(|at_ms| at_ms > aof.now_ms);
    let (mut keys, mut libraries, mut definitions) = (0, BTreeSet::new(), BTreeSet::new());
    let read = ItemReader::new(rdb, limits, ChecksumMode::Verify).read_to_end(&mut |item| {
        match item {
            Item::Aux { .. } | Item::Database(_) => {}
            Item::Key { entry, .. } if !is_live(entry.expiry()) => {}
            Item::Key { db, entry } if aof.has_key(db, entry) => keys += 1,
            Item::Key { .. } | Item::ModuleData(_) => return Err(String::new()),
            Item::Library(source) => libraries.extend([source.to_vec()]),
            Item::Search(catalog) => definitions.extend(catalog.commands()),
        }
        Ok(())
    });
    let entries = (0..aof.keyspace.databases()).flat_map(|db| aof.keyspace.entries(db));
    read.is_ok()
        && libraries == aof.functions.sources().into_iter().map(<[u8]>::to_vec).collect()
        && definitions == SavedCatalog::definitions_of(aof.search).commands().into_iter().collect()
        && keys == entries.filter(|entry| is_live(entry.expiry())).count()
}

/// A digest does not depend on the encoding, but omits expire times, consumer groups and an array's cursor.
fn is_same_entry(a: &Entry, b: &Entry) -> bool {
    let serialize = |entry| dump(entry, Compression::from_enabled(false));
    (a.expiry(), a.is_blessed()) == (b.expiry(), b.is_blessed())
        && value_digest(a) == value_digest(b)
        && match entry_type(a) {
            ValueType::Stream => dump_without_consumer_times(a) == dump_without_consumer_times(b),
            ValueType::Array => serialize(a) == serialize(b),
            ValueType::Hash | ValueType::Set => field_expiries(a) == field_expiries(b),
            _ => true,
        }
}

fn field_expiries(entry: &Entry) -> BTreeSet<(i64, Vec<u8>)> {
    fields::expiries(entry).map(|(field, at_ms)| (at_ms, field.to_vec())).collect()
}
