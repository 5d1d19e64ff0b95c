//! [`SavedCatalog`], the part of a [`Catalog`] that cannot be rebuilt from the keys. RDB files, rewritten
//! AOFs and `aikv import` all go through it.
//!
//! - `codec`: AiKv's own encoding, in RDB aux fields.
//! - `redisearch`: the module data `ft_index0`, for exchanging files with Redis.
//! - `shared`: the entries in the topology of a sharded cluster.

pub mod codec;
pub mod redisearch;
mod shared;

pub use shared::AliasUse;

use super::backlog::ScanReason;
use super::{Catalog, CatalogEntry, Definition, IndexId, SearchError, definition, dictionary_rdb};
use crate::keyspace::Keyspace;
use aikv_config::Config;
use aikv_search::index::SavedGraph;
use aikv_search::schema::{FieldId, IndexFlags};
use aikv_search::spelling::Dictionaries;
use aikv_sys::log;
use std::collections::{BTreeMap, BTreeSet};

/// Limits the size of a command in a rewritten AOF.
const WORDS_PER_COMMAND: usize = 64;

/// The words of each synonym group, by the ID of the group.
pub(crate) type SynonymGroups = BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>;

/// A command with its arguments.
pub type CommandLine = Vec<Vec<u8>>;

/// The definitions of all indexes, their vector graphs, and the spelling dictionaries.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SavedCatalog {
    /// The indexes of all databases.
    pub indexes: Vec<SavedIndex>,
    /// The word lists of FT.DICTADD.
    pub dictionaries: Dictionaries,
}

/// One index without its documents.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SavedIndex {
    /// The database whose keys are indexed.
    pub db: usize,
    /// The name given to FT.CREATE.
    pub name: Vec<u8>,
    pub(crate) definition: Definition,
    pub(crate) aliases: BTreeSet<Vec<u8>>,
    pub(crate) synonyms: SynonymGroups,
    /// The graph of each HNSW field. A graph is only a cache: without it, the links between the vectors are
    /// computed again.
    pub(crate) graphs: BTreeMap<FieldId, SavedGraph>,
}

/// The reason why a saved index cannot be created. `Display` writes a message for the operator.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The server lacks the database of the index.
    #[error(
        "Cannot create the search index '{}': it is in database {db}, but there are only {databases}",
        .name.escape_ascii()
    )]
    NoDatabase {
        /// The name of the index.
        name: Vec<u8>,
        /// The database of the index.
        db: usize,
        /// The server's number of databases.
        databases: usize,
    },
    /// The definition is invalid or conflicts with the catalog.
    #[error("Cannot create the search index '{}': {reason}", .name.escape_ascii())]
    Rejected {
        /// The name of the index.
        name: Vec<u8>,
        /// The error that FT.CREATE would return.
        reason: SearchError,
    },
}

impl Catalog {
    /// Returns true if this catalog has an index or a dictionary to store in a [`SavedCatalog`].
    pub fn has_definitions(&self) -> bool {
        !self.is_empty() || !self.dictionaries.is_empty()
    }
}

impl SavedCatalog {
    /// Copies everything except the graphs.
    pub fn definitions_of(catalog: &Catalog) -> SavedCatalog {
        let indexes = catalog.iter().map(SavedIndex::definition_of).collect();
        SavedCatalog { indexes, dictionaries: catalog.dictionaries.clone() }
    }

    /// Copies everything. The graphs are copied on write, so this is quick even for large indexes.
    pub fn with_graphs_of(catalog: &Catalog) -> SavedCatalog {
        let mut saved = SavedCatalog::definitions_of(catalog);
        for (saved, entry) in saved.indexes.iter_mut().zip(catalog.iter()) {
            saved.graphs = entry.index().save_graphs();
        }
        saved
    }

    /// Returns true if there is neither an index nor a dictionary.
    pub fn is_empty(&self) -> bool {
        self.indexes.is_empty() && self.dictionaries.is_empty()
    }

    /// Checks that a server with this number of databases can create the indexes.
    ///
    /// # Errors
    /// Returns an error that names the index.
    pub fn validate(&self, databases: usize) -> Result<(), RestoreError> {
        for index in &self.indexes {
            if index.db >= databases {
                return Err(RestoreError::NoDatabase { name: index.name.clone(), db: index.db, databases });
            }
            definition::parse(&index.definition).map_err(|error| index.rejected(error.into()))?;
        }
        Ok(())
    }

    /// Installs the saved dictionaries and indexes in `catalog`. All existing dictionaries are replaced, but
    /// an existing index is replaced only by a saved index with the same name and database. A background scan
    /// then indexes the keys.
    ///
    /// # Errors
    /// Returns an error that names the first index that cannot be created.
    pub fn install(
        &self,
        catalog: &mut Catalog,
        keyspace: &mut Keyspace,
        config: &Config,
    ) -> Result<(), RestoreError> {
        // Apply the pending changes first. Otherwise an earlier flush would remove what is installed here.
        catalog.sync(keyspace);
        catalog.dictionaries.clone_from(&self.dictionaries);
        for index in &self.indexes {
            if let Some(old) = catalog.find_name(index.db, &index.name) {
                catalog.remove(keyspace, old);
            }
            let id = index.create(catalog, keyspace, config).map_err(|error| index.rejected(error))?;
            index.add_aliases(catalog, id);
            catalog.start_scan(id, ScanReason::Loaded);
        }
        Ok(())
    }

    /// Returns the commands that recreate the definitions, each with its database.
    pub fn commands(&self) -> Vec<(usize, CommandLine)> {
        let mut commands = Vec::new();
        for index in &self.indexes {
            commands.push((index.db, index.create_command()));
            commands.extend(index.follow_up_commands().into_iter().map(|command| (index.db, command)));
        }
        let dictionaries = dictionary_rdb::rewrite_commands(&self.dictionaries);
        commands.extend(dictionaries.into_iter().map(|command| (0, command)));
        commands
    }
}

impl SavedIndex {
    fn definition_of(entry: &CatalogEntry) -> SavedIndex {
        let mut synonyms = SynonymGroups::new();
        for (word, groups) in entry.index().synonyms().iter() {
            for group in groups {
                synonyms.entry(group.clone()).or_default().insert(word.to_vec());
            }
        }
        SavedIndex {
            db: entry.db(),
            name: entry.name().to_vec(),
            definition: entry.definition().to_vec(),
            aliases: entry.aliases().clone(),
            synonyms,
            graphs: BTreeMap::new(),
        }
    }

    /// Creates the index without its aliases.
    fn create(
        &self,
        catalog: &mut Catalog,
        keyspace: &mut Keyspace,
        config: &Config,
    ) -> Result<IndexId, SearchError> {
        let id = catalog.create(keyspace, self.db, &self.name, self.definition.clone(), config)?;
        self.add_synonyms(catalog, id);
        let Some(index) = catalog.get_mut(id).map(CatalogEntry::index_mut) else { return Ok(id) };
        for (field, graph) in &self.graphs {
            if index.load_graph(*field, graph).is_err() {
                let name = self.name.escape_ascii();
                log::warn!("A saved graph of the search index '{name}' is invalid and will be rebuilt");
            }
        }
        // Scan even if the definition has SKIPINITIALSCAN. That option applied only to the keys that existed
        // when the index was first created.
        catalog.start_scan(id, ScanReason::Incomplete);
        Ok(id)
    }

    fn add_synonyms(&self, catalog: &mut Catalog, id: IndexId) {
        let Some(index) = catalog.get_mut(id).map(CatalogEntry::index_mut) else { return };
        for (group, words) in &self.synonyms {
            index.add_synonyms(group, &words.iter().map(Vec::as_slice).collect::<Vec<_>>());
        }
    }

    fn add_aliases(&self, catalog: &mut Catalog, id: IndexId) {
        for alias in &self.aliases {
            catalog.remove_alias(self.db, alias);
            catalog.add_alias(id, alias).expect("the index exists and the alias is unused");
        }
    }

    fn rejected(&self, reason: SearchError) -> RestoreError {
        RestoreError::Rejected { name: self.name.clone(), reason }
    }

    /// Returns the FT.CREATE command, which includes the fields that FT.ALTER has added.
    pub fn create_command(&self) -> CommandLine {
        [&[b"FT.CREATE".to_vec(), self.name.clone()], self.definition.as_slice()].concat()
    }

    /// Like [`SavedIndex::create_command`], for a server that already has the keys. SKIPINITIALSCAN would
    /// leave them out, so it is removed. The same word can also be a prefix or a field.
    pub fn create_command_with_scan(&self) -> CommandLine {
        let is_word = |at: &usize| self.definition[*at].eq_ignore_ascii_case(b"SKIPINITIALSCAN");
        let skips = |words: &[Vec<u8>]| {
            definition::parse(words).is_ok_and(|schema| schema.flags.contains(IndexFlags::SKIP_INITIAL_SCAN))
        };
        let without = |at: usize| [&self.definition[..at], &self.definition[at + 1..]].concat();
        let mut candidates =
            (0..self.definition.len()).filter(|at| is_word(at) && skips(&self.definition)).map(without);
        match candidates.find(|words| definition::parse(words).is_ok() && !skips(words)) {
            Some(words) => [vec![b"FT.CREATE".to_vec(), self.name.clone()], words].concat(),
            None => self.create_command(),
        }
    }

    /// Returns the commands that add the synonyms and aliases. Repeating them has no further effect.
    pub fn follow_up_commands(&self) -> Vec<CommandLine> {
        let mut commands = Vec::new();
        for (group, words) in &self.synonyms {
            let head = [b"FT.SYNUPDATE".to_vec(), self.name.clone(), group.clone()];
            let words: Vec<Vec<u8>> = words.iter().cloned().collect();
            for words in words.chunks(WORDS_PER_COMMAND) {
                // If the first word would be parsed as the option, send the word twice.
                let option = &words[..usize::from(words[0].eq_ignore_ascii_case(b"SKIPINITIALSCAN"))];
                commands.push([&head, option, words].concat());
            }
        }
        let alias_command =
            |alias: &Vec<u8>| vec![b"FT.ALIASUPDATE".to_vec(), alias.clone(), self.name.clone()];
        commands.extend(self.aliases.iter().map(alias_command));
        commands
    }
}
