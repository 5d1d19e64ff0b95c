//! Compares the recovered keys with the target, for the plan of an undo. Writes nothing.

use super::Existing;
use super::compare::{Compared, Pipeline, State};
use super::conflicts::{Conflicts, KeyOnTarget};
use crate::replay::has_expired;
use crate::transfer::outcomes::{KeyId, Outcomes};
use crate::transfer::room::Room;
use crate::transfer::selection::Selection;
use crate::transfer::snapshot::can_be_queue;
use crate::transfer::source::RdbFile;
use crate::transfer::target::Target;
use crate::{ToolResult, count, report};
use aikv_db::value::Entry;
use aikv_persistence::rdb::items::Item;
use aikv_sys::clock::Clock;
use aikv_sys::util::hash_slot::key_slot;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem::take;

/// Numbers of keys.
#[derive(Default)]
pub(super) struct Counts {
    pub missing: u64,
    pub existing: u64,
    /// The existing keys that have their old contents or a higher integer, and no TTL.
    pub equal: u64,
    /// Left out by `--exclude`.
    pub excluded: u64,
    /// The excluded keys of a type from which workers take jobs.
    pub excluded_queues: u64,
    /// Left out by `--match`.
    pub unmatched: u64,
}

#[derive(Default)]
pub(super) struct Survey {
    databases: BTreeMap<u64, Counts>,
    existing: Existing,
    pipeline: Pipeline,
    conflicts: Conflicts,
    /// The existing keys that had a TTL.
    with_ttl: Outcomes,
    /// The existing keys that had no TTL.
    compared: HashSet<KeyId>,
    /// The memory of each primary, with its missing keys.
    rooms: Vec<Room>,
    /// The positions of the primaries that own selected keys.
    owners: BTreeSet<usize>,
    /// Whether a selected key has a type from which workers take jobs.
    may_have_queues: bool,
    /// Whether search indexes, dictionaries or functions are selected.
    has_definitions: bool,
}

impl Survey {
    /// Considers only the keys for which `is_wanted` returns true.
    pub(super) fn take(
        file: &RdbFile,
        selection: &Selection,
        existing: Existing,
        is_wanted: impl Fn(KeyId) -> bool,
        target: &mut Target,
    ) -> ToolResult<Survey> {
        let (rooms, conflicts) = (Room::fetch_all(target)?, Conflicts::new(existing));
        let mut survey = Survey { existing, rooms, conflicts, ..Survey::default() };
        let (now_ms, mut has_definitions) = (Clock::real().wall_ms(), false);
        file.read(&selection.without_patterns(), &mut |item| {
            match item {
                Item::Key { entry, .. } if has_expired(entry, now_ms) => {}
                Item::Key { db, entry } if is_wanted(KeyId::new(db, entry.key())) => {
                    survey.may_have_queues |= can_be_queue(entry) && selection.has_key(entry.key());
                    survey.add(db, entry, selection, target)?;
                }
                Item::Library(_) => has_definitions = true,
                Item::Search(catalog) => {
                    has_definitions |= !catalog.indexes.is_empty() || !catalog.dictionaries.is_empty();
                }
                Item::Key { .. } | Item::Aux { .. } | Item::Database(_) | Item::ModuleData(_) => {}
            }
            Ok(())
        })?;
        survey.has_definitions = has_definitions && !selection.has_patterns();
        survey.run_pipeline(target)?;
        Ok(survey)
    }

    fn add(&mut self, db: u64, entry: &Entry, selection: &Selection, target: &mut Target) -> ToolResult<()> {
        if db != target.selected_db() || self.pipeline.is_full() {
            self.run_pipeline(target)?;
            target.select(db)?;
        }
        let counts = self.databases.entry(db).or_default();
        if !selection.is_matched(entry.key()) {
            counts.unmatched += 1;
        } else if selection.is_excluded(entry.key()) {
            counts.excluded += 1;
            counts.excluded_queues += u64::from(can_be_queue(entry));
            self.pipeline.push_excluded(entry);
        } else {
            self.pipeline.push(entry);
        }
        Ok(())
    }

    fn run_pipeline(&mut self, target: &mut Target) -> ToolResult<()> {
        let db = target.selected_db();
        for Compared { key, state, falls } in take(&mut self.pipeline).compare(self.existing, target)? {
            let counts = self.databases.entry(db).or_default();
            let owner = target.owner_of(key_slot(&key.name));
            let on_target =
                KeyOnTarget { db, name: key.name.clone(), owner: target.address_of(owner).clone() };
            self.conflicts.add(on_target, state, falls);
            match state {
                State::Excluded | State::ExcludedWithTtl => continue,
                State::Missing => {
                    counts.missing += 1;
                    self.rooms[owner].add(db, key.footprint);
                }
                State::HadTtl => self.with_ttl.record_skipped(db, &key.name, key.collection),
                State::Equal | State::Conflict(_) => {
                    counts.equal += u64::from(matches!(state, State::Equal));
                    self.compared.insert(KeyId::new(db, &key.name));
                }
            }
            counts.existing += u64::from(!matches!(state, State::Missing));
            self.owners.insert(owner);
        }
        Ok(())
    }

    pub(super) fn total(&self, number: fn(&Counts) -> u64) -> u64 {
        self.databases.values().map(number).sum()
    }

    pub(super) fn conflicts(&self) -> &Conflicts {
        &self.conflicts
    }

    /// Returns the keys that the copy has skipped, although this survey has found them missing.
    pub(super) fn find_new_keys(&self, copied: &Outcomes) -> HashSet<KeyId> {
        copied.skipped_without_ttl.iter().copied().filter(|id| !self.compared.contains(id)).collect()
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

    pub(super) fn has_definitions(&self) -> bool {
        self.has_definitions
    }

    pub(super) fn report_keys_with_ttl(&self) {
        if let keys @ 1.. = self.with_ttl.existing() {
            report(&format!("Keeping the new contents of {} that had a TTL.", count(keys, "existing key")));
            self.with_ttl.report_collections();
        }
    }

    pub(super) fn report(&self) {
        for (db, Counts { missing, existing, excluded, unmatched, .. }) in &self.databases {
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
