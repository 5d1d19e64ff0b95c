//! Merging two multi-node clusters. The larger cluster adds the nodes and shards of the smaller one to its
//! topology, and the smaller one then switches to the larger one's metadata group. Shard groups are not
//! affected.

use super::{JoinTarget, NodeId, Shard, Topology, TopologyError};
use aikv_sys::util::checksum::crc64;
use aikv_sys::util::rng::Rng;
use std::collections::BTreeMap;

/// Error that a node returns to `CLUSTER MEET` while a join is in progress. The requesting node retries.
pub const JOIN_IN_PROGRESS: &str = "TRYAGAIN This node is just joining a cluster";

impl Topology {
    /// Returns the key that decides the direction of a merge: the cluster with the higher rank absorbs the
    /// other.
    pub fn merge_rank(&self) -> (usize, Option<&NodeId>) {
        (self.nodes.len(), self.nodes.keys().next())
    }

    /// Returns a copy of this topology in which every node has a new member ID for the absorbing cluster's
    /// metadata group.
    pub fn with_new_meta_ids(&self, rng: &mut Rng) -> Topology {
        let mut topology = self.clone();
        topology.nodes.values_mut().for_each(|node| node.meta_member_id = rng.next_u64() | 1);
        topology
    }

    /// Returns a checksum of everything that the absorbing cluster must know. Volatile state such as
    /// primaries and `fail` flags is excluded.
    pub fn checksum(&self) -> u64 {
        let mut topology = Topology { version: 0, merging_into: None, ..self.clone() };
        for node in topology.nodes.values_mut() {
            (node.meta_member_id, node.failed, node.last_proposal_seq, node.joined_version) =
                (0, false, 0, 0);
        }
        for shard in topology.shards.values_mut() {
            (shard.primary, shard.term, shard.epoch) = (0, 0, 0);
            // Older versions do not have this field.
            shard.migrated_slots.clear();
        }
        crc64(topology.encode().as_bytes())
    }

    /// Returns true if this topology already includes the current state of `incoming`.
    pub fn includes(&self, incoming: &Topology) -> bool {
        // Keys in migrated slots may be deleted, so this copy must not list a slot that `incoming` does not.
        let is_safe = |(id, incoming_shard): (&u64, &Shard)| {
            self.shards
                .get(id)
                .is_none_or(|local| local.migrated_slots.is_subset(&incoming_shard.migrated_slots))
        };
        let mut merged = self.clone();
        incoming.shards.iter().all(is_safe)
            && merged.merge_in(self.version, incoming).is_ok()
            && merged.checksum() == self.checksum()
    }

    /// Returns the shards that an earlier merge step copied from `incoming`.
    fn previously_merged_shards(&self, incoming: &Topology) -> BTreeMap<u64, Shard> {
        let is_incoming = |node_id: &NodeId| incoming.nodes.contains_key(node_id);
        let merged_shards = self.shards.iter().filter(|(_, shard)| shard.members.values().all(is_incoming));
        merged_shards.map(|(id, shard)| (*id, shard.clone())).collect()
    }

    /// Checks that `incoming` can be merged into this topology.
    ///
    /// # Errors
    /// Fails if an incoming node is marked as failed or if both clusters own the same slot.
    pub fn check_merge(&self, incoming: &Topology) -> Result<(), TopologyError> {
        if let Some(node_id) = incoming.nodes.iter().find(|(_, node)| node.failed).map(|(node_id, _)| node_id)
        {
            return Err(format!(
                "ERR Node {node_id} is unreachable; all nodes must be online to merge clusters"
            ));
        }
        let owners = self.slot_owners.iter().zip(&incoming.slot_owners);
        let merged_shards = self.previously_merged_shards(incoming);
        let is_conflict = |(local, other): (&u64, &u64)| {
            *local != 0 && *other != 0 && local != other && !merged_shards.contains_key(local)
        };
        match owners.enumerate().find(|(_, owners)| is_conflict(*owners)) {
            Some((slot, _)) => {
                Err(format!("ERR Slot {slot} is assigned in both clusters; delete it from one of them first"))
            }
            None => Ok(()),
        }
    }

    /// Commits this cluster to joining `target`, provided that the target's copy of this topology is current.
    pub(crate) fn join_cluster(&mut self, target: &JoinTarget, checksum: u64) -> Result<(), TopologyError> {
        if checksum != self.checksum() {
            return Err("TRYAGAIN The cluster topology changed during the merge".to_owned());
        }
        self.merging_into = Some(target.clone());
        Ok(())
    }

    /// Adds the nodes and shards of `incoming`, or updates the copies that an earlier call added.
    pub(crate) fn merge_in(&mut self, version: u64, incoming: &Topology) -> Result<(), TopologyError> {
        self.check_merge(incoming)?;
        let merged_shards = self.previously_merged_shards(incoming);
        for (node_id, node) in &incoming.nodes {
            let mut node = node.clone();
            // On a repeated merge, keep the member ID that the node may already be using.
            node.meta_member_id =
                self.nodes.get(node_id).map_or(node.meta_member_id, |known| known.meta_member_id);
            node.joined_version = version;
            self.nodes.insert(node_id.clone(), node);
        }
        self.migrating.retain(|slot, _| !merged_shards.contains_key(&self.slot_owners[*slot as usize]));
        self.migrating.extend(incoming.migrating.clone());
        self.importing.retain(|_, (into, _)| !incoming.nodes.contains_key(into));
        self.importing.extend(incoming.importing.clone());
        self.migrations.retain(|known| incoming.migrations.iter().all(|other| other.id != known.id));
        self.migrations.extend(incoming.migrations.clone());
        let owners = self.slot_owners.iter_mut().zip(&incoming.slot_owners);
        for (local, other) in
            owners.filter(|(local, other)| **other != 0 || merged_shards.contains_key(local))
        {
            *local = *other;
        }
        self.shards.retain(|id, _| !merged_shards.contains_key(id));
        let epoch_of = |id: &u64| merged_shards.get(id).map_or(version, |shard| shard.epoch);
        let with_epoch = |(id, shard): (&u64, &Shard)| (*id, Shard { epoch: epoch_of(id), ..shard.clone() });
        self.shards.extend(incoming.shards.iter().map(with_epoch));
        for (id, shard) in merged_shards {
            // Keep a witness that this cluster assigned to a shard that had none.
            let known = self.shards.get_mut(&id).filter(|known| known.witnesses.is_empty());
            known.into_iter().for_each(|known| known.witnesses.clone_from(&shard.witnesses));
        }
        self.forgotten.retain(|node_id| !incoming.nodes.contains_key(node_id));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::TopologyChange;
    use crate::topology::{JoiningNode, SlotState};

    #[test]
    fn merge_adds_incoming_shards_and_is_idempotent() {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![(0, 100)]));
        let mut other = Topology::single_node(JoiningNode::example("b", 2, vec![(100, 200)]));
        assert!(topology.check_merge(&other).is_err_and(|error| error.starts_with("ERR Slot 100 ")));
        assert!(other.apply(2, &TopologyChange::DelSlots(20, vec![(100, 100)])).is_ok());
        assert!(other.apply(3, &TopologyChange::AddNode(JoiningNode::example("c", 3, vec![]))).is_ok());
        let checksum = other.checksum();
        assert!(other.apply(4, &TopologyChange::SetPrimary(20, 200, 7)).is_ok());
        assert_eq!(other.checksum(), checksum, "the primary does not affect the checksum");
        let incoming = TopologyChange::MergeIn(Box::new(other.with_new_meta_ids(&mut Rng::from_seed(1))));
        assert_eq!(TopologyChange::decode(&incoming.encode()).as_ref(), Some(&incoming));
        assert!(!topology.includes(&other));
        assert!(topology.apply(2, &incoming).is_ok());
        assert!(topology.includes(&other));
        let merged = topology.clone();
        assert!(topology.apply(3, &incoming).is_ok(), "a repeated merge must succeed");
        assert_eq!(
            (topology.nodes.len(), topology.slot_ranges(10), topology.slot_ranges(20)),
            (3, vec![(0, 100)], vec![(101, 200)])
        );
        assert_eq!((&topology.shards, &topology.slot_owners), (&merged.shards, &merged.slot_owners));
        assert!(other.apply(5, &TopologyChange::ForgetNode("c".to_owned())).is_ok());
        assert_ne!(other.checksum(), checksum);
    }

    #[test]
    fn repeated_merge_picks_up_incoming_changes() {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![(0, 100)]));
        let mut other = Topology::single_node(JoiningNode::example("b", 2, vec![(101, 200)]));
        assert!(other.apply(2, &TopologyChange::AddNode(JoiningNode::example("c", 3, vec![]))).is_ok());
        assert!(topology.apply(2, &TopologyChange::MergeIn(Box::new(other.clone()))).is_ok());
        assert!(topology.apply(3, &TopologyChange::AddWitness(20, "a".to_owned(), 99)).is_ok());
        assert!(topology.includes(&other), "a witness added here does not outdate the copy");
        assert!(other.apply(3, &TopologyChange::AddReplica("c".to_owned(), "b".to_owned(), 77)).is_ok());
        assert!(other.apply(4, &TopologyChange::DelSlots(20, vec![(150, 200)])).is_ok());
        assert!(!topology.includes(&other));
        assert!(topology.apply(4, &TopologyChange::MergeIn(Box::new(other.clone()))).is_ok());
        assert!(topology.includes(&other));
        assert_eq!(topology.shards.keys().copied().collect::<Vec<_>>(), [10, 20]);
        assert_eq!(topology.slot_ranges(20), [(101, 149)]);
        assert_eq!(topology.shards[&20].witnesses.len(), 1);
    }

    #[test]
    fn topology_is_frozen_after_committing_to_join() {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![(0, 100)]));
        let join = TopologyChange::JoinCluster(JoinTarget::default(), topology.checksum());
        assert!(topology.apply(2, &TopologyChange::AddSlots(10, vec![(101, 101)])).is_ok());
        assert!(topology.apply(3, &join).is_err_and(|error| error.starts_with("TRYAGAIN ")));
        assert!(
            topology
                .apply(4, &TopologyChange::JoinCluster(JoinTarget::default(), topology.checksum()))
                .is_ok()
        );
        assert!(topology.apply(5, &TopologyChange::AddSlots(10, vec![(102, 102)])).is_err());
        assert!(topology.apply(6, &TopologyChange::SetPrimary(10, 100, 3)).is_ok());
    }

    /// A key-by-key import back to the previous owner is started and then aborted.
    #[test]
    fn merge_updates_migrated_slots_after_aborted_import() {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![(0, 100)]));
        let mut other = Topology::single_node(JoiningNode::example("b", 2, vec![(101, 200)]));
        let name = |name: &str| name.to_owned();
        assert!(other.apply(2, &TopologyChange::AddNode(JoiningNode::example("c", 3, vec![]))).is_ok());
        assert!(
            other.apply(3, &TopologyChange::SetSlot(150, name("b"), SlotState::Owner(name("c")))).is_ok()
        );
        assert!(topology.apply(2, &TopologyChange::MergeIn(Box::new(other.clone()))).is_ok());
        assert!(topology.includes(&other) && topology.can_trim_slot(150, 20));
        assert!(
            other.apply(4, &TopologyChange::SetSlot(150, name("b"), SlotState::Importing(name("c")))).is_ok()
        );
        assert!(other.apply(5, &TopologyChange::SetSlot(150, name("b"), SlotState::Stable)).is_ok());
        assert!(!topology.includes(&other));
        assert!(topology.apply(3, &TopologyChange::MergeIn(Box::new(other.clone()))).is_ok());
        assert!(topology.includes(&other) && !topology.can_trim_slot(150, 20));
    }
}
