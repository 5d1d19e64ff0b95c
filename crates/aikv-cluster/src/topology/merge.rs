//! Merging two multi-node clusters. The larger cluster adds the nodes and shards of the smaller one to its
//! topology, and the smaller one then switches to the larger one's metadata group. Shard groups are not
//! affected.

use super::{JoinTarget, Shard, Topology, TopologyError};
use crate::ids::{MemberId, NodeId, ShardId, Term};
use aikv_sys::util::checksum::crc64;
use aikv_sys::util::rng::Rng;
use std::collections::BTreeMap;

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
        topology.nodes.values_mut().for_each(|node| node.meta_member_id = MemberId::random(rng));
        topology
    }

    /// Returns a checksum of everything that the absorbing cluster must know. Volatile state such as
    /// primaries and `fail` flags is excluded.
    pub fn checksum(&self) -> u64 {
        let mut topology = Topology { version: 0, merging_into: None, ..self.clone() };
        for node in topology.nodes.values_mut() {
            node.meta_member_id = MemberId::default();
            node.failed = false;
            node.last_proposal_seq = 0;
            node.joined_version = 0;
        }
        for shard in topology.shards.values_mut() {
            shard.primary = MemberId::default();
            shard.term = Term::default();
            shard.epoch = 0;
            // `Topology::includes` compares this field separately.
            shard.migrated_slots.clear();
        }
        crc64(topology.encode().as_bytes())
    }

    /// Returns true if this topology already includes the current state of `incoming`.
    pub fn includes(&self, incoming: &Topology) -> bool {
        // Keys in migrated slots may be deleted. The local copy of a shard must therefore list a slot as
        // migrated only if `incoming` does too.
        let is_safe = |(id, incoming_shard): (&ShardId, &Shard)| {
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
    fn previously_merged_shards(&self, incoming: &Topology) -> BTreeMap<ShardId, Shard> {
        let is_incoming = |node_id: &NodeId| incoming.nodes.contains_key(node_id);
        let merged_shards = self.shards.iter().filter(|(_, shard)| shard.members.values().all(is_incoming));
        merged_shards.map(|(id, shard)| (*id, shard.clone())).collect()
    }

    /// Checks that `incoming` can be merged into this topology.
    ///
    /// # Errors
    /// Fails if an incoming node is marked as failed, the cluster versions differ, or both clusters own the
    /// same slot.
    pub fn check_merge(&self, incoming: &Topology) -> Result<(), TopologyError> {
        if let Some(node_id) = incoming.nodes.iter().find(|(_, node)| node.failed).map(|(node_id, _)| node_id)
        {
            return Err(TopologyError::NodeUnreachable(node_id.clone()));
        }
        // Either cluster may already use the features of its version.
        self.cluster_version().map_or(Ok(()), |version| incoming.check_version(version))?;
        incoming.cluster_version().map_or(Ok(()), |version| self.check_version(version))?;
        let owners = self.slot_owners.iter().zip(&incoming.slot_owners);
        let merged_shards = self.previously_merged_shards(incoming);
        let is_conflict = |owners: (&Option<ShardId>, &Option<ShardId>)| match owners {
            (Some(local), Some(other)) => local != other && !merged_shards.contains_key(local),
            _ => false,
        };
        match (0..).zip(owners).find(|(_, owners)| is_conflict(*owners)) {
            Some((slot, _)) => Err(TopologyError::SlotInBothClusters(slot)),
            None => Ok(()),
        }
    }

    /// Commits this cluster to joining `target`, provided that the target's copy of this topology is current.
    pub(crate) fn join_cluster(&mut self, target: &JoinTarget, checksum: u64) -> Result<(), TopologyError> {
        if checksum != self.checksum() {
            return Err(TopologyError::ChangedDuringMerge);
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
        let is_merged = |owner: Option<ShardId>| owner.is_some_and(|id| merged_shards.contains_key(&id));
        self.migrating.retain(|slot, _| !is_merged(self.slot_owners[usize::from(*slot)]));
        self.migrating.extend(incoming.migrating.clone());
        self.migrations.retain(|known| incoming.migrations.iter().all(|other| other.id != known.id));
        self.migrations.extend(incoming.migrations.clone());
        let owners = self.slot_owners.iter_mut().zip(&incoming.slot_owners);
        for (local, other) in owners.filter(|(local, other)| other.is_some() || is_merged(**local)) {
            *local = *other;
        }
        self.shards.retain(|id, _| !merged_shards.contains_key(id));
        let epoch_of = |id: &ShardId| merged_shards.get(id).map_or(version, |shard| shard.epoch);
        let with_epoch =
            |(id, shard): (&ShardId, &Shard)| (*id, Shard { epoch: epoch_of(id), ..shard.clone() });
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
    use crate::ids::SlotRange;
    use crate::topology::TopologyChange;
    use crate::topology::{JoiningNode, SlotState};

    #[test]
    fn merge_adds_incoming_shards_and_is_idempotent() {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 100)]));
        let mut other = Topology::single_node(JoiningNode::example("b", 2, vec![SlotRange::new(100, 200)]));
        assert!(
            topology.check_merge(&other).is_err_and(|error| error.to_string().starts_with("ERR Slot 100 "))
        );
        assert!(
            other
                .apply(
                    2,
                    &TopologyChange::DelSlots {
                        shard_id: ShardId::new(20),
                        slots: vec![SlotRange::new(100, 100)]
                    }
                )
                .is_ok()
        );
        assert!(other.apply(3, &TopologyChange::AddNode(JoiningNode::example("c", 3, vec![]))).is_ok());
        let checksum = other.checksum();
        assert!(
            other
                .apply(
                    4,
                    &TopologyChange::SetPrimary {
                        shard_id: ShardId::new(20),
                        member_id: MemberId(200),
                        term: Term(7)
                    }
                )
                .is_ok()
        );
        assert_eq!(other.checksum(), checksum, "the primary does not affect the checksum");
        let incoming = TopologyChange::MergeIn(Box::new(other.with_new_meta_ids(&mut Rng::from_seed(1))));
        assert_eq!(TopologyChange::decode(&incoming.encode()).as_ref(), Some(&incoming));
        assert!(!topology.includes(&other));
        assert!(topology.apply(2, &incoming).is_ok());
        assert!(topology.includes(&other));
        let merged = topology.clone();
        assert!(topology.apply(3, &incoming).is_ok(), "a repeated merge must succeed");
        assert_eq!(
            (
                topology.nodes.len(),
                topology.slot_ranges(ShardId::new(10)),
                topology.slot_ranges(ShardId::new(20))
            ),
            (3, vec![SlotRange::new(0, 100)], vec![SlotRange::new(101, 200)])
        );
        assert_eq!((&topology.shards, &topology.slot_owners), (&merged.shards, &merged.slot_owners));
        assert!(other.apply(5, &TopologyChange::ForgetNode(("c".to_owned()).into())).is_ok());
        assert_ne!(other.checksum(), checksum);
    }

    #[test]
    fn repeated_merge_picks_up_incoming_changes() {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 100)]));
        let mut other = Topology::single_node(JoiningNode::example("b", 2, vec![SlotRange::new(101, 200)]));
        assert!(other.apply(2, &TopologyChange::AddNode(JoiningNode::example("c", 3, vec![]))).is_ok());
        assert!(topology.apply(2, &TopologyChange::MergeIn(Box::new(other.clone()))).is_ok());
        assert!(
            topology
                .apply(
                    3,
                    &TopologyChange::AddWitness {
                        shard_id: ShardId::new(20),
                        node_id: ("a".to_owned()).into(),
                        member_id: MemberId(99)
                    }
                )
                .is_ok()
        );
        assert!(topology.includes(&other), "a witness added here does not outdate the copy");
        assert!(
            other
                .apply(
                    3,
                    &TopologyChange::AddReplica {
                        node_id: ("c".to_owned()).into(),
                        primary_id: ("b".to_owned()).into(),
                        member_id: MemberId(77)
                    }
                )
                .is_ok()
        );
        assert!(
            other
                .apply(
                    4,
                    &TopologyChange::DelSlots {
                        shard_id: ShardId::new(20),
                        slots: vec![SlotRange::new(150, 200)]
                    }
                )
                .is_ok()
        );
        assert!(!topology.includes(&other));
        assert!(topology.apply(4, &TopologyChange::MergeIn(Box::new(other.clone()))).is_ok());
        assert!(topology.includes(&other));
        assert_eq!(topology.shards.keys().copied().collect::<Vec<_>>(), [10, 20].map(ShardId::new));
        assert_eq!(topology.slot_ranges(ShardId::new(20)), [SlotRange::new(101, 149)]);
        assert_eq!(topology.shards[&ShardId::new(20)].witnesses.len(), 1);
    }

    #[test]
    fn topology_is_frozen_after_committing_to_join() {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 100)]));
        let join =
            TopologyChange::JoinCluster { target: JoinTarget::default(), checksum: topology.checksum() };
        assert!(
            topology
                .apply(
                    2,
                    &TopologyChange::AddSlots {
                        shard_id: ShardId::new(10),
                        slots: vec![SlotRange::new(101, 101)]
                    }
                )
                .is_ok()
        );
        assert!(topology.apply(3, &join).is_err_and(|error| error.to_string().starts_with("TRYAGAIN ")));
        assert!(
            topology
                .apply(
                    4,
                    &TopologyChange::JoinCluster {
                        target: JoinTarget::default(),
                        checksum: topology.checksum()
                    }
                )
                .is_ok()
        );
        assert!(
            topology
                .apply(
                    5,
                    &TopologyChange::AddSlots {
                        shard_id: ShardId::new(10),
                        slots: vec![SlotRange::new(102, 102)]
                    }
                )
                .is_err()
        );
        assert!(
            topology
                .apply(
                    6,
                    &TopologyChange::SetPrimary {
                        shard_id: ShardId::new(10),
                        member_id: MemberId(100),
                        term: Term(3)
                    }
                )
                .is_ok()
        );
    }

    /// A key-by-key import back to the previous owner is started and then aborted.
    #[test]
    fn merge_updates_migrated_slots_after_aborted_import() {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 100)]));
        let mut other = Topology::single_node(JoiningNode::example("b", 2, vec![SlotRange::new(101, 200)]));
        let name = |name: &str| NodeId::from(name);
        assert!(other.apply(2, &TopologyChange::AddNode(JoiningNode::example("c", 3, vec![]))).is_ok());
        assert!(
            other
                .apply(
                    3,
                    &TopologyChange::SetSlot {
                        slot: 150,
                        node_id: name("c"),
                        state: SlotState::Owner(name("c"))
                    }
                )
                .is_ok()
        );
        assert!(topology.apply(2, &TopologyChange::MergeIn(Box::new(other.clone()))).is_ok());
        assert!(topology.includes(&other) && topology.can_trim_slot(150, ShardId::new(20)));
        assert!(
            other
                .apply(
                    4,
                    &TopologyChange::SetSlot {
                        slot: 150,
                        node_id: name("b"),
                        state: SlotState::Importing(name("c"))
                    }
                )
                .is_ok()
        );
        assert!(
            other
                .apply(
                    5,
                    &TopologyChange::SetSlot { slot: 150, node_id: name("b"), state: SlotState::Stable }
                )
                .is_ok()
        );
        assert!(!topology.includes(&other));
        assert!(topology.apply(3, &TopologyChange::MergeIn(Box::new(other.clone()))).is_ok());
        assert!(topology.includes(&other) && !topology.can_trim_slot(150, ShardId::new(20)));
    }
}
