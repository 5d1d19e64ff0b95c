//! Slot assignment and key-by-key migration: `CLUSTER ADDSLOTS`, `DELSLOTS` and `SETSLOT`.
//!
//! In Redis, these commands edit the view of one node, and gossip reconciles the views. Tools such as
//! `redis-cli --cluster fix` rely on that. Here, each command therefore produces the state that Redis reaches
//! once the views have converged. See "Slot commands" in `docs/design/cluster.md`.

use super::slot_migration::{MigrationState, ranges_contain};
use super::{SlotState, Topology, TopologyChange, TopologyError, slots_in, unknown_node_error};
use crate::ids::{NodeId, ShardId, SlotRange};
use std::collections::BTreeMap;

/// The slots of all shards. A loop over the shards uses this, and so scans the slot table only once.
pub struct ShardSlots(BTreeMap<ShardId, Vec<SlotRange>>);

impl ShardSlots {
    /// Returns the slots of a shard in ascending order.
    pub fn ranges(&self, shard: ShardId) -> &[SlotRange] {
        self.0.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// Returns the number of slots that a shard owns.
    pub fn count(&self, shard: ShardId) -> usize {
        self.ranges(shard).iter().map(|range| usize::from(range.last - range.first) + 1).sum()
    }

    /// Iterates over the shards that own slots.
    pub fn owners(&self) -> impl ExactSizeIterator<Item = ShardId> {
        self.0.keys().copied()
    }
}

/// Returns the number of leading entries that equal `owner`. Each search on shards scans the slot table.
fn run_len(owners: &[Option<ShardId>], owner: Option<ShardId>) -> usize {
    const BLOCK: usize = 32;
    // Without an early exit, the compiler compares several entries at once.
    let is_same = |block: &&[_; BLOCK]| block.iter().fold(true, |all, other| all & (*other == owner));
    let skipped = BLOCK * owners.as_chunks().0.iter().take_while(is_same).count();
    skipped + owners[skipped..].iter().take_while(|other| **other == owner).count()
}

fn owner_runs(owners: &[Option<ShardId>]) -> impl Iterator<Item = (SlotRange, Option<ShardId>)> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let (first, owner) = (end, *owners.get(end)?);
        end += run_len(&owners[first..], owner);
        Some((SlotRange::new(first as u16, end as u16 - 1), owner))
    })
}

pub(super) fn ranges_by_owner(owners: &[Option<ShardId>]) -> BTreeMap<ShardId, Vec<SlotRange>> {
    let mut ranges = BTreeMap::<ShardId, Vec<SlotRange>>::new();
    for (range, owner) in owner_runs(owners) {
        if let Some(owner) = owner {
            ranges.entry(owner).or_default().push(range);
        }
    }
    ranges
}

impl Topology {
    /// Scans the slot table.
    pub fn shard_slots(&self) -> ShardSlots {
        ShardSlots(ranges_by_owner(&self.slot_owners))
    }

    /// Iterates over the longest ranges of slots that have one owner, or none.
    pub(crate) fn owner_runs(&self) -> impl Iterator<Item = (SlotRange, Option<ShardId>)> {
        owner_runs(&self.slot_owners)
    }

    /// Returns true if `shard` owns all slots of `range`.
    pub(crate) fn owns_range(&self, shard: ShardId, range: SlotRange) -> bool {
        let owners = &self.slot_owners[usize::from(range.first)..=usize::from(range.last)];
        run_len(owners, Some(shard)) == owners.len()
    }

    /// Applies the changes of one transaction. As in Redis, a rejected change does not stop the others.
    ///
    /// `DELSLOTS` does not unassign the slots of another shard whose primary is working. However, a later
    /// `ADDSLOTS` in the same transaction may take those slots from that shard. This is how `redis-cli`
    /// assigns a slot to a new owner.
    pub(super) fn apply_batch(
        &mut self,
        version: u64,
        changes: &[TopologyChange],
    ) -> Result<(), TopologyError> {
        let (mut deleted, mut results) = (Vec::new(), Vec::new());
        for change in changes {
            let result = match change {
                TopologyChange::AddSlots { shard_id, slots } => self.add_slots(*shard_id, slots, &deleted),
                _ => self.apply_change(version, change),
            };
            if let (TopologyChange::DelSlots { slots, .. }, Ok(())) = (change, &result) {
                deleted.extend_from_slice(slots);
            }
            results.push(result);
        }
        if results.iter().all(Result::is_ok) { Ok(()) } else { Err(TopologyError::InBatch(results)) }
    }

    /// Unassigns the slots that belong to `shard` or to a failed primary. A slot of any other shard keeps its
    /// owner, because in Redis that shard's working primary would announce the slot again.
    pub(super) fn del_slots(&mut self, shard: ShardId, ranges: &[SlotRange]) -> Result<(), TopologyError> {
        if let Some(slot) = slots_in(ranges).find(|slot| self.owner_of(*slot).is_none()) {
            return Err(TopologyError::SlotUnassigned(slot));
        }
        for slot in slots_in(ranges) {
            if self.owner_of(slot).is_some_and(|owner| owner == shard || self.has_failed_primary(owner)) {
                self.set_owner(slot, None);
                self.migrating.remove(&slot);
            }
        }
        Ok(())
    }

    /// Assigns slots to `shard`. Each slot must be unassigned, with one exception: a slot may be taken from
    /// another shard if `deleted` lists the slot. `deleted` holds the slots that `DELSLOTS` has named earlier
    /// in the current transaction. A previous owner keeps its keys.
    pub(super) fn add_slots(
        &mut self,
        shard: ShardId,
        ranges: &[SlotRange],
        deleted: &[SlotRange],
    ) -> Result<(), TopologyError> {
        self.check_mode_allows_slots(ranges)?;
        let primary = self.shards.get(&shard).and_then(|shard| shard.members.values().next());
        let primary = self.primary_of(shard).or(primary).ok_or(TopologyError::NodeMoved)?.clone();
        let is_busy = |slot: &u16| {
            self.owner_of(*slot).is_some_and(|owner| owner == shard || !ranges_contain(deleted, *slot))
        };
        if let Some(slot) = slots_in(ranges).find(is_busy) {
            return Err(TopologyError::SlotBusy(slot));
        }
        for slot in slots_in(ranges) {
            if let Some(owner) = self.owner_of(slot).filter(|_| self.migrating.contains_key(&slot)) {
                // The previous owner still has keys in the slot. Mark that shard as importing the slot, so
                // that the next run of `redis-cli --cluster fix` finds those keys if the current run is
                // interrupted.
                self.set_importing(slot, owner, Some(&primary));
            }
            self.assign_slot(slot, shard);
        }
        Ok(())
    }

    /// Makes `shard` the new owner of a slot. Other shards that import the slot are not affected.
    fn assign_slot(&mut self, slot: u16, shard: ShardId) {
        self.set_owner(slot, Some(shard));
        self.set_migrated(slot, shard, false);
        self.set_importing(slot, shard, None);
        self.migrating.remove(&slot);
    }

    /// Records whether the keys that `shard` may hold in `slot` are only copies of another shard's keys.
    pub(super) fn set_migrated(&mut self, slot: u16, shard: ShardId, is_migrated: bool) {
        let Some(shard) = self.shards.get_mut(&shard) else { return };
        let _known =
            if is_migrated { shard.migrated_slots.insert(slot) } else { shard.migrated_slots.remove(&slot) };
    }

    fn set_importing(&mut self, slot: u16, shard: ShardId, source: Option<&NodeId>) {
        let Some(shard) = self.shards.get_mut(&shard) else { return };
        let _previous = match source {
            Some(source) => shard.importing.insert(slot, source.clone()),
            None => shard.importing.remove(&slot),
        };
    }

    /// Returns true if any shard has `slot` in the `MIGRATING` or `IMPORTING` state.
    pub(super) fn is_slot_open(&self, slot: u16) -> bool {
        self.migrating.contains_key(&slot) || self.shards.keys().any(|shard| self.is_importing(slot, *shard))
    }

    /// Returns true if clients can reach a shard's keys in `slot`: the shard owns the slot, or the slot's
    /// owner redirects clients to the shard with ASK.
    pub fn is_slot_routed_to(&self, slot: u16, shard: ShardId) -> bool {
        let target = || self.nodes.get(self.migrating.get(&slot)?).map(|node| node.shard_id);
        self.owner_of(slot) == Some(shard) || (target() == Some(shard) && self.is_importing(slot, shard))
    }

    /// Returns the slots that a shard owns in this topology but not in `new`.
    pub fn slots_lost_in(&self, new: &Topology, shard: ShardId) -> Vec<u16> {
        let owners = (0..).zip(self.slot_owners.iter().zip(&new.slot_owners));
        owners.filter(|(_, (old, new))| old != new && **old == Some(shard)).map(|(slot, _)| slot).collect()
    }

    fn shard_id_of(&self, node_id: &NodeId) -> Result<ShardId, TopologyError> {
        self.nodes.get(node_id).map(|node| node.shard_id).ok_or_else(|| unknown_node_error(node_id))
    }

    pub(super) fn set_slot(
        &mut self,
        slot: u16,
        node_id: &NodeId,
        state: &SlotState,
    ) -> Result<(), TopologyError> {
        let local_shard = self.shard_id_of(node_id)?;
        let is_owner = self.owner_of(slot) == Some(local_shard);
        let starts_migration = matches!(state, SlotState::Migrating(_) | SlotState::Importing(_));
        if starts_migration && self.active_migrations().any(|migration| migration.contains(slot)) {
            return Err(TopologyError::SlotMigrating(slot));
        }
        match state {
            SlotState::Migrating(_) if !is_owner => return Err(TopologyError::NotSlotOwner(slot)),
            // Redis accepts a migration to the node itself, and some tools send one. Nothing has to move.
            SlotState::Migrating(to) if to == node_id => {}
            SlotState::Migrating(to) => {
                if self.shard_id_of(to)? == local_shard {
                    return Err(TopologyError::TargetNotPrimary);
                }
                self.migrating.insert(slot, to.clone());
            }
            SlotState::Importing(_) if is_owner => return Err(TopologyError::AlreadySlotOwner(slot)),
            SlotState::Importing(from) => {
                self.shard_id_of(from)?;
                self.set_importing(slot, local_shard, Some(from));
                // The imported keys will exist only on this shard.
                self.set_migrated(slot, local_shard, false);
            }
            SlotState::Owner(new) => self.change_owner(slot, local_shard, self.shard_id_of(new)?),
            SlotState::Stable if is_owner => drop(self.migrating.remove(&slot)),
            SlotState::Stable => self.set_importing(slot, local_shard, None),
        }
        Ok(())
    }

    /// Applies `SETSLOT NODE`, as executed on `local_shard`.
    ///
    /// The previous owner deletes its keys in one case, as in Redis: `local_shard` takes the slot for itself
    /// from a working primary, and no key-by-key migration of the slot is in progress. In all other cases the
    /// previous owner keeps its keys, because they may be the only copy.
    fn change_owner(&mut self, slot: u16, local_shard: ShardId, new: ShardId) {
        let owner = self.owner_of(slot);
        if owner == Some(new) {
            return;
        }
        if let Some(owner) = owner
            && local_shard == new
            && !self.is_slot_open(slot)
            && !self.has_failed_primary(owner)
        {
            self.set_migrated(slot, owner, true);
        }
        self.assign_slot(slot, new);
    }

    /// Clears every shard's `migrated_slots`, so that no shard deletes keys. A forced takeover needs this,
    /// because the takeover may continue from an outdated topology that does not show where the keys are now.
    /// Also marks the atomic migrations in progress as failed. Such a migration may in fact have completed,
    /// and restarting it would delete the migrated keys on its target.
    pub(crate) fn protect_all_keys(&mut self) {
        for shard in self.shards.values_mut() {
            shard.migrated_slots.clear();
        }
        for migration in &mut self.migrations {
            if migration.state == MigrationState::InProgress {
                migration.state = MigrationState::Failed;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::MemberId;
    use crate::topology::JoiningNode;

    const A: ShardId = ShardId::new(10);
    const B: ShardId = ShardId::new(20);
    const C: ShardId = ShardId::new(30);

    fn apply(topology: &mut Topology, change: TopologyChange) -> Result<(), TopologyError> {
        topology.apply(topology.version + 1, &change)
    }

    fn set_slot(topology: &mut Topology, node: &str, state: SlotState) {
        apply(topology, TopologyChange::SetSlot { slot: 5, node_id: node.into(), state })
            .expect("valid change");
    }

    fn del_and_add(shard_id: ShardId) -> [TopologyChange; 2] {
        let slots = vec![SlotRange::new(5, 5)];
        [
            TopologyChange::DelSlots { shard_id, slots: slots.clone() },
            TopologyChange::AddSlots { shard_id, slots },
        ]
    }

    /// Returns three shards, of which the first owns slot 5.
    fn three_shards() -> Topology {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 9)]));
        for (name, n) in [("b", 2), ("c", 3)] {
            apply(&mut topology, TopologyChange::AddNode(JoiningNode::example(name, n, vec![])))
                .expect("add");
        }
        topology
    }

    fn migrating_to_b() -> Topology {
        let mut topology = three_shards();
        set_slot(&mut topology, "b", SlotState::Importing("a".into()));
        set_slot(&mut topology, "a", SlotState::Migrating("b".into()));
        topology
    }

    #[test]
    fn stable_closes_the_slot_on_one_shard_only() {
        let mut topology = migrating_to_b();
        set_slot(&mut topology, "c", SlotState::Importing("a".into()));
        assert!(topology.is_slot_routed_to(5, B) && !topology.is_slot_routed_to(5, C));
        set_slot(&mut topology, "c", SlotState::Stable);
        assert!(topology.is_slot_routed_to(5, B) && !topology.is_importing(5, C));
        set_slot(&mut topology, "a", SlotState::Stable);
        assert!(topology.is_importing(5, B) && !topology.is_slot_routed_to(5, B));
    }

    #[test]
    fn slot_of_working_primary_is_taken_only_in_a_transaction() {
        let mut topology = migrating_to_b();
        let [del, add] = del_and_add(B);
        assert_eq!(apply(&mut topology, del.clone()), Ok(()));
        assert_eq!(apply(&mut topology, add.clone()), Err(TopologyError::SlotBusy(5)));
        let results = vec![Ok(()), Ok(()), Err(TopologyError::SlotBusy(5))];
        let batch = TopologyChange::Batch(vec![del, add.clone(), add]);
        assert_eq!(apply(&mut topology, batch), Err(TopologyError::InBatch(results)));
        assert_eq!(topology.owner_of(5), Some(B));
        assert!(topology.is_importing(5, A) && !topology.can_trim_slot(5, A));
    }

    #[test]
    fn failed_primary_loses_its_slots_but_not_its_keys() {
        let mut topology = three_shards();
        let forget = TopologyChange::ForgetNode("a".into());
        assert_eq!(apply(&mut topology, forget.clone()), Err(TopologyError::NodeHasSlots("a".into())));
        apply(&mut topology, TopologyChange::SetFailed { node_id: "a".into(), failed: true }).expect("flag");
        let mut taken = topology.clone();
        set_slot(&mut taken, "b", SlotState::Owner("b".into()));
        assert!(!taken.can_trim_slot(5, A));
        for change in del_and_add(B) {
            apply(&mut topology, change).expect("valid change");
        }
        apply(&mut topology, forget).expect("the node has failed");
        assert_eq!((topology.owner_of(5), topology.owner_of(6)), (Some(B), None));
    }

    #[test]
    fn unfinished_migration_keeps_the_keys_of_its_source() {
        let mut topology = migrating_to_b();
        set_slot(&mut topology, "b", SlotState::Owner("b".into()));
        assert!(topology.owner_of(5) == Some(B) && !topology.can_trim_slot(5, A));
    }

    #[test]
    fn migration_survives_the_removal_of_the_node_that_started_it() {
        let mut topology = migrating_to_b();
        let member_id = MemberId(7);
        for change in [
            TopologyChange::AddReplica { node_id: "c".into(), primary_id: "b".into(), member_id },
            TopologyChange::ForgetNode("b".into()),
        ] {
            apply(&mut topology, change).expect("valid change");
        }
        assert!(topology.is_slot_routed_to(5, B));
    }
}
