//! Index definitions in the topology of a sharded cluster. Each index and each dictionary is one entry, and
//! every node makes its catalog match the entries.

use super::{RestoreError, SavedCatalog, SavedIndex};
use crate::keyspace::Keyspace;
use crate::resp::byte_list::{decode_list, encode_list};
use crate::search::{Catalog, CatalogEntry, IndexId, SearchError};
use aikv_config::Config;
use std::collections::BTreeMap;

const INDEX_PREFIX: &[u8] = b"index:";
const DICTIONARY_PREFIX: &[u8] = b"dictionary:";

/// Whether the entries agree on the index of each alias.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AliasUse {
    /// Each alias belongs to one index.
    Unique,
    /// Several indexes list the same alias, which a merge of two clusters can cause. The index that was
    /// imposed last has the alias.
    Contested,
}

impl SavedCatalog {
    /// Returns the name of the entry that holds an index with its aliases and synonyms.
    pub fn index_entry_name(index: &[u8]) -> Vec<u8> {
        [INDEX_PREFIX, index].concat()
    }

    /// Returns the size of the sorted list with which an entry ends: the words of a dictionary, or the ID and
    /// the words of each synonym group of an index. Returns 0 for an entry of an unknown form.
    pub fn list_bytes(name: &[u8], contents: &[u8]) -> usize {
        if name.starts_with(DICTIONARY_PREFIX) {
            return contents.len();
        }
        if let Some([_, _, _, _, synonyms]) = decode_list(contents).as_deref() { synonyms.len() } else { 0 }
    }

    /// Returns the names of the entries that an argument can refer to, as an index, an alias or a dictionary.
    pub fn entry_names_for<'a>(argument: &'a [u8], catalog: &'a Catalog) -> impl Iterator<Item = Vec<u8>> {
        let target = catalog.find_alias(0, argument).and_then(|id| catalog.get(id)).map(CatalogEntry::name);
        let indexes = [Some(argument), target].into_iter().flatten().map(SavedCatalog::index_entry_name);
        indexes.chain([[DICTIONARY_PREFIX, argument].concat()])
    }

    /// Returns the name and the contents of an entry for each index and each dictionary.
    pub fn entries_of(catalog: &Catalog) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let entry = |prefix: &[u8], name: &[u8], contents| ([prefix, name].concat(), contents);
        let indexes = catalog.iter().map(SavedIndex::definition_of);
        let indexes = indexes.map(move |index| entry(INDEX_PREFIX, &index.name, index.encode()));
        let dictionaries = catalog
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
                catalog.dictionaries.add(name.strip_prefix(DICTIONARY_PREFIX)?, decode_list(contents)?);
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
        self,
        catalog: &mut Catalog,
        keyspace: &mut Keyspace,
        config: &Config,
    ) -> Result<AliasUse, RestoreError> {
        // Apply the pending changes first, because a flush among them would invalidate the index IDs that are
        // collected below.
        catalog.sync(keyspace);
        catalog.dictionaries = self.dictionaries;
        let old = Vec::from_iter(catalog.iter().map(SavedIndex::definition_of));
        update_indexes(&old, &self.indexes, catalog, keyspace);
        create_indexes(&self.indexes, catalog, keyspace, config)
    }

    /// Like [`SavedCatalog::impose_on`], but replaces only the indexes and words `old`, and keeps all others.
    /// Both may leave out the words and synonym groups that they share. Returns false if an index must be
    /// created again, is rejected or contests an alias. The caller must then impose all definitions.
    pub fn impose_entries_on(
        self,
        old: &SavedCatalog,
        catalog: &mut Catalog,
        keyspace: &mut Keyspace,
        config: &Config,
    ) -> bool {
        catalog.sync(keyspace);
        for (name, words) in old.dictionaries.iter() {
            catalog.dictionaries.remove(name, words.iter().map(Vec::as_slice));
        }
        for (name, words) in self.dictionaries.iter() {
            catalog.dictionaries.add(name, words.iter().map(Vec::as_slice));
        }
        update_indexes(&old.indexes, &self.indexes, catalog, keyspace)
            && matches!(create_indexes(&self.indexes, catalog, keyspace, config), Ok(AliasUse::Unique))
    }
}

/// Extends or drops each index of `current`, and removes its aliases. Returns false if one that is still
/// wanted is gone.
fn update_indexes(
    current: &[SavedIndex],
    wanted: &[SavedIndex],
    catalog: &mut Catalog,
    keyspace: &mut Keyspace,
) -> bool {
    let by_name = BTreeMap::from_iter(wanted.iter().map(|index| (&index.name, index)));
    for old in current {
        let Some(id) = catalog.find_name(old.db, &old.name) else { continue };
        for alias in &old.aliases {
            catalog.remove_alias(old.db, alias);
        }
        let new = by_name.get(&old.name).filter(|new| new.extends(old));
        if new.is_none_or(|new| new.add_difference(old, catalog, id).is_err()) {
            catalog.remove(keyspace, id);
        }
    }
    current
        .iter()
        .all(|old| !by_name.contains_key(&old.name) || catalog.find_name(old.db, &old.name).is_some())
}

/// Creates the missing indexes, and adds the aliases of all.
fn create_indexes(
    wanted: &[SavedIndex],
    catalog: &mut Catalog,
    keyspace: &mut Keyspace,
    config: &Config,
) -> Result<AliasUse, RestoreError> {
    let mut alias_use = AliasUse::Unique;
    for index in wanted {
        let id = match catalog.find_name(index.db, &index.name) {
            Some(id) => id,
            None => index.create(catalog, keyspace, config).map_err(|error| index.rejected(error))?,
        };
        if index.aliases.iter().any(|alias| catalog.find_alias(index.db, alias).is_some()) {
            alias_use = AliasUse::Contested;
        }
        index.add_aliases(catalog, id);
    }
    Ok(alias_use)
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
