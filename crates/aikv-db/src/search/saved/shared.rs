//! Index definitions in the topology of a sharded cluster. Each index and each dictionary is one entry, and
//! every node makes its catalog match the entries.

use super::codec::decode_strings;
use super::{RestoreError, SavedCatalog, SavedIndex};
use crate::keyspace::Keyspace;
use crate::resp::byte_list::encode_list;
use crate::search::{Catalog, IndexId, SearchError};
use aikv_config::Config;

const INDEX_PREFIX: &[u8] = b"index:";
const DICTIONARY_PREFIX: &[u8] = b"dictionary:";

impl SavedCatalog {
    /// Returns the name of the entry that holds an index with its aliases and synonyms.
    pub fn index_entry_name(index: &[u8]) -> Vec<u8> {
        [INDEX_PREFIX, index].concat()
    }

    /// Returns the name and the contents of each entry.
    pub fn to_entries(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let entry = |prefix: &[u8], name: &[u8], contents| ([prefix, name].concat(), contents);
        let indexes = self.indexes.iter().map(move |index| entry(INDEX_PREFIX, &index.name, index.encode()));
        let dictionaries = self
            .dictionaries
            .iter()
            .map(move |(name, words)| entry(DICTIONARY_PREFIX, name, encode_list(words)));
        indexes.chain(dictionaries)
    }

    /// Returns `None` if an entry is invalid.
    pub fn from_entries<'a>(entries: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Option<SavedCatalog> {
        let mut catalog = SavedCatalog::default();
        for (name, contents) in entries {
            if name.starts_with(INDEX_PREFIX) {
                catalog.indexes.push(SavedIndex::decode(contents).filter(|index| index.db == 0)?);
            } else {
                let words: Vec<Vec<u8>> = decode_strings(contents)?;
                catalog
                    .dictionaries
                    .add(name.strip_prefix(DICTIONARY_PREFIX)?, words.iter().map(Vec::as_slice));
            }
        }
        Some(catalog)
    }

    /// Makes `catalog` have exactly these definitions. An existing index keeps its documents and graphs if
    /// its definition is unchanged or only gains fields or synonyms. Any other existing index is dropped.
    ///
    /// # Errors
    /// Returns an error that names the first index that cannot be created.
    pub fn impose_on(
        &self,
        catalog: &mut Catalog,
        keyspace: &mut Keyspace,
        config: &Config,
    ) -> Result<(), RestoreError> {
        // Apply the pending changes first, because a flush among them would invalidate the index IDs that are
        // collected below.
        catalog.sync(keyspace);
        catalog.dictionaries.clone_from(&self.dictionaries);
        let existing: Vec<_> =
            catalog.iter().map(|entry| (entry.id(), SavedIndex::definition_of(entry))).collect();
        for (id, old) in existing {
            for alias in &old.aliases {
                catalog.remove_alias(old.db, alias);
            }
            let new = self.indexes.iter().find(|new| new.extends(&old));
            if new.is_none_or(|new| new.add_difference(&old, catalog, id).is_err()) {
                catalog.remove(keyspace, id);
            }
        }
        for index in &self.indexes {
            let id = match catalog.find_name(index.db, &index.name) {
                Some(id) => id,
                None => index.create(catalog, keyspace, config).map_err(|error| index.rejected(error))?,
            };
            index.add_aliases(catalog, id);
        }
        Ok(())
    }
}

impl SavedIndex {
    /// Returns true if this index has the same name and database as `old`, and differs from it at most by
    /// added fields or synonyms. Aliases are not compared.
    fn extends(&self, old: &SavedIndex) -> bool {
        let is_kept = |(group, words)| self.synonyms.get(group).is_some_and(|new| new.is_superset(words));
        (self.db, &self.name) == (old.db, &old.name)
            && self.definition.starts_with(&old.definition)
            && old.synonyms.iter().all(|(group, words): (&Vec<u8>, _)| is_kept((group, words)))
    }

    fn add_difference(
        &self,
        old: &SavedIndex,
        catalog: &mut Catalog,
        id: IndexId,
    ) -> Result<(), SearchError> {
        let added_fields = &self.definition[old.definition.len()..];
        if !added_fields.is_empty() {
            catalog.alter(id, added_fields)?;
            catalog.rescan(id);
        }
        if self.synonyms != old.synonyms {
            self.add_synonyms(catalog, id);
            catalog.rescan(id);
        }
        Ok(())
    }
}
