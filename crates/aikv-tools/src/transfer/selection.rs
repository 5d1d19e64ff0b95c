//! Decides which parts of a snapshot an import copies, and where it puts the keys.

use super::ToolResult;
use crate::command_line::option;
use crate::connection::{Connection, SCAN_COUNT, Value};
use crate::loss::Loss;
use crate::replay::describe_module_data;
use aikv_db::search::saved::SavedCatalog;
use aikv_db::value::{self, timeseries};
use aikv_persistence::progress_bar::ProgressBar;
use aikv_persistence::rdb::items::{Consumer, Item};
use aikv_sys::util::glob::{self, Case};
use clap::{Arg, ArgAction, ArgMatches, value_parser};
use std::ffi::OsString;

/// The values of `--db`, `--match`, `--exclude`, `--to-db`, `--prefix` and `--accept-loss`.
#[derive(Clone)]
pub(crate) struct Selection {
    pub db: Option<u64>,
    patterns: Vec<Vec<u8>>,
    exclusions: Vec<Vec<u8>>,
    to_db: Option<u64>,
    /// Empty without `--prefix`.
    prefix: Vec<u8>,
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
            to_db: matches.try_get_one("to-db").ok().flatten().copied(),
            prefix: matches
                .try_get_one::<String>("prefix")
                .ok()
                .flatten()
                .cloned()
                .unwrap_or_default()
                .into(),
            loss: Loss::from_flag(matches!(matches.try_get_one("accept-loss"), Ok(Some(true)))),
        }
    }

    pub(crate) fn without_patterns(&self) -> Selection {
        Selection { patterns: Vec::new(), exclusions: Vec::new(), ..self.clone() }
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

    /// Passes the selected keys of each SCAN to `visit`, with a progress bar. The connection must be new, or
    /// in a lower database.
    pub(crate) fn scan(
        &self,
        server: &mut Connection,
        db: u64,
        visit: &mut impl FnMut(&mut Connection, Vec<Vec<u8>>) -> ToolResult<()>,
    ) -> ToolResult<()> {
        if db != 0 {
            server.call(&[b"SELECT", db.to_string().as_bytes()])?;
        }
        let total =
            if let Value::Int(keys) = server.try_call(&[b"DBSIZE"])? { keys.unsigned_abs() } else { 0 };
        let (mut cursor, mut bar, mut scanned) = (b"0".to_vec(), ProgressBar::default(), 0);
        loop {
            bar.draw(scanned, total);
            scanned += SCAN_COUNT;
            let mut keys = server.scan(&mut cursor, self.scan_pattern())?;
            keys.retain(|key| self.has_key(key));
            visit(server, keys)?;
            if cursor == b"0" {
                return Ok(());
            }
        }
    }

    /// Returns true with `--db`, `--match` or `--prefix`. `--exclude` leaves out nothing but its keys.
    pub(crate) fn is_filtered(&self) -> bool {
        self.db.is_some() || self.has_only_keys()
    }

    /// Returns true if the keys get another database or other names.
    fn is_relocating(&self) -> bool {
        self.to_db.is_some() || !self.prefix.is_empty()
    }

    /// Replacing one key must not rebuild the indexes, and a copy beside the live data must not replace them.
    pub(crate) fn has_only_keys(&self) -> bool {
        self.has_patterns() || self.is_relocating()
    }

    /// Returns the database of the target for a selected database of the source.
    pub(crate) fn target_db(&self, db: u64) -> u64 {
        self.to_db.unwrap_or(db)
    }

    pub(crate) fn has_db(&self, db: u64) -> bool {
        self.db.is_none_or(|selected| selected == db)
    }

    pub(crate) fn has_indexes_of(&self, db: u64) -> bool {
        !self.has_only_keys() && self.has_db(db)
    }

    pub(crate) fn is_matched(&self, key: &[u8]) -> bool {
        !self.has_patterns() || matches_any(&self.patterns, key)
    }

    pub(crate) fn is_excluded(&self, key: &[u8]) -> bool {
        matches_any(&self.exclusions, key)
    }

    pub(crate) fn has_key(&self, key: &[u8]) -> bool {
        self.is_matched(key) && !self.is_excluded(key)
    }

    /// Passes on the selected part of `item`, as the target is to get it. Functions and dictionaries belong
    /// to no database or key, so any filter leaves them out.
    pub(crate) fn pass(&self, item: Item<'_>, consume: Consumer<'_>) -> ToolResult<()> {
        match item {
            Item::Key { db, entry } if !self.has_db(db) || !self.has_key(entry.key()) => Ok(()),
            Item::Key { db, entry } if self.is_relocating() => {
                let mut copy = value::duplicate(entry, &[&self.prefix, entry.key()].concat());
                // A link to a key that is not copied would point at live data.
                timeseries::prefix_links(&mut copy, &self.prefix, |peer| self.has_key(peer));
                consume(Item::Key { db: self.target_db(db), entry: &copy })
            }
            Item::Aux { .. } | Item::Database(_) => Ok(()),
            Item::Library(_) if self.is_filtered() => Ok(()),
            Item::Search(catalog) if self.is_filtered() => {
                let indexes = catalog.indexes.iter().filter(|index| self.has_indexes_of(index.db as u64));
                consume(Item::Search(&SavedCatalog {
                    indexes: indexes.cloned().collect(),
                    ..Default::default()
                }))
            }
            Item::ModuleData(_) if self.has_only_keys() => Ok(()),
            Item::ModuleData(module) if self.loss == Loss::Refuse => {
                self.loss.omit(&describe_module_data(module))
            }
            item => consume(item),
        }
    }
}

/// As in KEYS and SCAN, `*` also matches the empty name.
fn matches_any(patterns: &[Vec<u8>], key: &[u8]) -> bool {
    patterns.iter().any(|pattern| pattern == b"*" || glob::matches(pattern, key, Case::Sensitive))
}
