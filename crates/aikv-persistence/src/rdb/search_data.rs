//! Search indexes in an RDB. Search data belongs to no key and is stored in three places. The first is AiKv's
//! aux fields. The other two use the format of RediSearch's module data: index definitions before the keys,
//! and dictionaries after the keys.

use super::input::{RdbInput, RdbResult};
use super::module_value::{self, AuxPosition};
use super::output::RdbOutput;
use aikv_db::search::dictionary_rdb;
use aikv_db::search::saved::{SavedCatalog, SavedIndex, redisearch};
use std::io::{Read, Write};

/// Writes the definitions that RediSearch can load.
pub(super) fn write_before_keys<W: Write>(out: &mut RdbOutput<W>, catalog: &SavedCatalog) {
    if let Some(fields) = redisearch::save(&catalog.indexes) {
        let id = module_value::module_id(redisearch::TYPE_NAME, redisearch::VERSION);
        module_value::write_aux(out, id, AuxPosition::BeforeKeys, |emit| {
            for field in fields {
                emit(field);
            }
        });
    }
}

pub(super) fn write_after_keys<W: Write>(out: &mut RdbOutput<W>, catalog: &SavedCatalog) {
    if !catalog.dictionaries.is_empty() {
        let id = module_value::module_id(dictionary_rdb::TYPE_NAME, dictionary_rdb::VERSION);
        module_value::write_aux(out, id, AuxPosition::AfterKeys, |emit| {
            dictionary_rdb::save(&catalog.dictionaries, emit)
        });
    }
}

/// Collects the search data of an RDB while it is read.
#[derive(Default)]
pub(super) struct SearchData {
    pub(crate) catalog: SavedCatalog,
    redisearch_indexes: Vec<SavedIndex>,
}

impl SearchData {
    /// Reads module data up to and including its end marker. Returns false if the data was skipped, because
    /// its type or its contents are unknown.
    pub(super) fn read_module_aux<R: Read>(
        &mut self,
        input: &mut RdbInput<R>,
        id: u64,
        position: u64,
    ) -> RdbResult<bool> {
        let version = module_value::encoding_version(id);
        Ok(match module_value::module_name(id).as_str() {
            redisearch::TYPE_NAME => {
                module_value::read_aux(input, |fields| redisearch::load(version, fields))?
                    .map(|indexes| self.redisearch_indexes = indexes)
                    .is_some()
            }
            dictionary_rdb::TYPE_NAME if position == AuxPosition::AfterKeys as u64 => {
                module_value::read_aux(input, dictionary_rdb::load)?
                    .map(|dictionaries| self.catalog.dictionaries = dictionaries)
                    .is_some()
            }
            // RediSearch also writes this type before the keys, without any fields.
            dictionary_rdb::TYPE_NAME => module_value::read_aux(input, |_| Some(()))?.is_some(),
            _ => module_value::skip(input).map(|()| false)?,
        })
    }

    /// Returns the collected catalog. RediSearch's module data for indexes (`ft_index0`) is used only if the
    /// aux fields define no index. In a file that AiKv wrote, that module data only repeats part of the aux
    /// fields.
    pub(super) fn finish(self) -> SavedCatalog {
        let SearchData { mut catalog, redisearch_indexes } = self;
        if catalog.indexes.is_empty() {
            catalog.indexes = redisearch_indexes;
        }
        catalog
    }
}
