//! Decides which parts of a snapshot an import copies.

use super::ToolResult;
use super::snapshot::{Consumer, Item};
use crate::generation::Loss;
use crate::restore::UNKNOWN_INDEXES;
use aikv_db::search::saved::{SavedCatalog, redisearch};
use aikv_sys::util::glob::{self, Case};

/// The values of `--db`, `--match` and `--accept-loss`.
#[derive(Clone)]
pub(super) struct Selection {
    pub db: Option<u64>,
    pub pattern: Option<Vec<u8>>,
    pub loss: Loss,
}

impl Selection {
    pub(super) fn is_filtered(&self) -> bool {
        self.db.is_some() || self.pattern.is_some()
    }

    pub(super) fn has_db(&self, db: u64) -> bool {
        self.db.is_none_or(|selected| selected == db)
    }

    /// A pattern selects only keys, so that replacing one key does not rebuild the indexes.
    pub(super) fn has_indexes_of(&self, db: u64) -> bool {
        self.pattern.is_none() && self.has_db(db)
    }

    fn has_key(&self, key: &[u8]) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, key, Case::Sensitive))
    }

    /// Passes on the selected part of `item`. Functions and dictionaries belong to no database or key, so
    /// any filter leaves them out.
    pub(super) fn pass(&self, item: Item<'_>, consume: Consumer<'_>) -> ToolResult<()> {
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
