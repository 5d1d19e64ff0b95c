//! Decides which parts of a snapshot an import copies.

use super::ToolResult;
use super::snapshot::{Consumer, Item};
use crate::command_line::option;
use crate::replay::UNKNOWN_INDEXES;
use crate::replay::generation::Loss;
use aikv_db::search::saved::{SavedCatalog, redisearch};
use aikv_sys::util::glob::{self, Case};
use clap::{Arg, ArgAction, ArgMatches, value_parser};
use std::ffi::OsString;

/// The values of `--db`, `--match`, `--exclude` and `--accept-loss`.
#[derive(Clone)]
pub(crate) struct Selection {
    pub db: Option<u64>,
    patterns: Vec<Vec<u8>>,
    exclusions: Vec<Vec<u8>>,
    pub loss: Loss,
}

impl Selection {
    /// Returns `--match` and `--exclude`.
    pub(crate) fn args() -> [Arg; 2] {
        let pattern =
            |name| option(name, "PATTERN").action(ArgAction::Append).value_parser(value_parser!(OsString));
        [
            pattern("match").help("Copy only the matching keys, and no functions or indexes. Can repeat"),
            pattern("exclude").help("Leave out the matching keys. Can repeat"),
        ]
    }

    /// Reads those of the options that the command has.
    pub(crate) fn parse(matches: &ArgMatches) -> Selection {
        let list = |name: &str| -> Vec<Vec<u8>> {
            let values = matches.try_get_many::<OsString>(name).ok().flatten().into_iter().flatten();
            values.map(|text| text.as_encoded_bytes().to_vec()).collect()
        };
        Selection {
            db: matches.try_get_one("db").ok().flatten().copied(),
            patterns: list("match"),
            exclusions: list("exclude"),
            loss: Loss::from_flag(matches.get_flag("accept-loss")),
        }
    }

    pub(crate) fn without_patterns(&self) -> Selection {
        Selection { patterns: Vec::new(), exclusions: Vec::new(), ..*self }
    }

    pub(crate) fn has_patterns(&self) -> bool {
        !self.patterns.is_empty()
    }

    pub(crate) fn has_exclusions(&self) -> bool {
        !self.exclusions.is_empty()
    }

    /// Returns a pattern for SCAN that covers all selected keys.
    pub(crate) fn scan_pattern(&self) -> &[u8] {
        if let [only] = &self.patterns[..] { only } else { b"*" }
    }

    /// Returns true with `--db` or `--match`. `--exclude` leaves out nothing but its keys.
    pub(crate) fn is_filtered(&self) -> bool {
        self.db.is_some() || self.has_patterns()
    }

    pub(crate) fn has_db(&self, db: u64) -> bool {
        self.db.is_none_or(|selected| selected == db)
    }

    /// A pattern selects only keys, so that replacing one key does not rebuild the indexes.
    pub(crate) fn has_indexes_of(&self, db: u64) -> bool {
        !self.has_patterns() && self.has_db(db)
    }

    pub(crate) fn is_matched(&self, key: &[u8]) -> bool {
        !self.has_patterns()
            || self.patterns.iter().any(|pattern| glob::matches(pattern, key, Case::Sensitive))
    }

    pub(crate) fn is_excluded(&self, key: &[u8]) -> bool {
        self.exclusions.iter().any(|pattern| glob::matches(pattern, key, Case::Sensitive))
    }

    pub(crate) fn has_key(&self, key: &[u8]) -> bool {
        self.is_matched(key) && !self.is_excluded(key)
    }

    /// Passes on the selected part of `item`. Functions and dictionaries belong to no database or key, so
    /// any filter leaves them out.
    pub(crate) fn pass(&self, item: Item<'_>, consume: Consumer<'_>) -> ToolResult<()> {
        match item {
            Item::Key { db, entry } if !self.has_db(db) || !self.has_key(entry.key()) => Ok(()),
            Item::Library(_) if self.is_filtered() => Ok(()),
            Item::Search(catalog) if self.is_filtered() => {
                let indexes = catalog.indexes.iter().filter(|index| self.has_indexes_of(index.db as u64));
                consume(Item::Search(&SavedCatalog {
                    indexes: indexes.cloned().collect(),
                    ..Default::default()
                }))
            }
            Item::ModuleData(redisearch::TYPE_NAME) if self.loss == Loss::Refuse => {
                self.loss.report(UNKNOWN_INDEXES)
            }
            item => consume(item),
        }
    }
}
