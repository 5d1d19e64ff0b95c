//! Compares the recovered keys with the target, for the plan of an undo. Writes nothing.

use crate::connection::Value;
use crate::transfer::keys::{Key, integer_of};
use crate::transfer::outcomes::Outcomes;
use crate::transfer::room::Room;
use crate::transfer::selection::Selection;
use crate::transfer::snapshot::Item;
use crate::transfer::source::RdbFile;
use crate::transfer::target::{KeyReply, Target};
use crate::{ToolResult, count, report};
use aikv_db::value::Entry;
use aikv_sys::clock::Clock;
use aikv_sys::util::hash_slot::key_slot;
use std::collections::{BTreeMap, BTreeSet};

/// Numbers of keys.
#[derive(Default)]
pub(super) struct Counts {
    pub missing: u64,
    pub existing: u64,
    /// Left out by `--exclude`.
    pub excluded: u64,
    /// Left out by `--match`.
    pub unmatched: u64,
}

#[derive(Default)]
pub(super) struct Survey {
    databases: BTreeMap<u64, Counts>,
    existing: Outcomes,
    /// The memory of each primary, with its missing keys.
    rooms: Vec<Room>,
    /// The positions of the primaries that own selected keys.
    owners: BTreeSet<usize>,
    /// Whether a selected key has a type from which workers take jobs.
    may_have_queues: bool,
    is_sharded: bool,
    /// Whether `--match` leaves out an integer without a TTL.
    has_unmatched_counter: bool,
}

impl Survey {
    pub(super) fn take(file: &RdbFile, selection: &Selection, target: &mut Target) -> ToolResult<Survey> {
        let is_sharded = target.owners().len() > 1;
        let mut survey = Survey { rooms: Room::fetch_all(target)?, is_sharded, ..Survey::default() };
        let now_ms = Clock::real().wall_ms();
        file.read(&selection.without_patterns(), &mut |item| match item {
            Item::Key { db, entry } if entry.expiry().is_none_or(|at| at > now_ms) => {
                survey.may_have_queues |= item.can_be_queue() && selection.has_key(entry.key());
                survey.add(db, entry, selection, target)
            }
            _ => Ok(()),
        })?;
        target.sync()?;
        survey.count_replies(target)?;
        Ok(survey)
    }

    fn add(&mut self, db: u64, entry: &Entry, selection: &Selection, target: &mut Target) -> ToolResult<()> {
        if db != target.selected_db() {
            target.sync()?;
            self.count_replies(target)?;
            target.select(db)?;
        }
        let counts = self.databases.entry(db).or_default();
        if !selection.is_matched(entry.key()) {
            counts.unmatched += 1;
            self.has_unmatched_counter |= entry.expiry().is_none() && integer_of(entry).is_some();
        } else if selection.is_excluded(entry.key()) {
            counts.excluded += 1;
        } else {
            target.push_exists(Key::measure(entry))?;
        }
        self.count_replies(target)
    }

    fn count_replies(&mut self, target: &mut Target) -> ToolResult<()> {
        let db = target.selected_db();
        for KeyReply { key, reply } in std::mem::take(&mut target.replies().keys) {
            let counts = self.databases.entry(db).or_default();
            let owner = target.owner_of(key_slot(key.name()));
            self.owners.insert(owner);
            match reply {
                Value::Error(error) => return Err(target.describe_rejected_key(key.name(), &error)),
                Value::Int(0) => {
                    counts.missing += 1;
                    self.rooms[owner].add(db, key.footprint());
                }
                _ => {
                    counts.existing += 1;
                    self.existing.record_skipped(db, &key);
                    self.existing.record_integer(db, &key);
                }
            }
        }
        Ok(())
    }

    pub(super) fn total(&self, number: fn(&Counts) -> u64) -> u64 {
        self.databases.values().map(number).sum()
    }

    /// Returns the selected keys that the target has.
    pub(super) fn existing(&self) -> &Outcomes {
        &self.existing
    }

    /// Returns the evictions so far, without those of the shards that the undo does not write to.
    pub(super) fn evicted_keys(&self, target: &mut Target) -> ToolResult<u64> {
        let infos = target.infos()?;
        Ok(self
            .owners
            .iter()
            .filter_map(|owner| infos.get(*owner))
            .map(|info| info.key_counts().evicted)
            .sum())
    }

    pub(super) fn rooms(&self) -> &[Room] {
        &self.rooms
    }

    pub(super) fn may_have_queues(&self) -> bool {
        self.may_have_queues
    }

    /// Describes the dry runs that check the counters outside this survey. `None` if there are none.
    pub(super) fn wider_scope(&self) -> Option<&'static str> {
        match (self.is_sharded, self.has_unmatched_counter) {
            (true, _) => Some("on EACH shard, without --match"),
            (false, true) => Some("without --match"),
            (false, false) => None,
        }
    }

    pub(super) fn report(&self) {
        for (db, Counts { missing, existing, excluded, unmatched }) in &self.databases {
            let mut line =
                format!("  Database {db}: {} missing, {existing} existing", count(*missing, "key"));
            if *excluded > 0 {
                line += &format!(", {excluded} excluded");
            }
            if *unmatched > 0 {
                line += &format!(", {unmatched} not matched");
            }
            report(&line);
        }
    }
}
