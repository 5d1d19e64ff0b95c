//! Replica migration (`cluster-allow-replica-migration`). A node moves to another shard in two cases. First,
//! when a shard gives its last slot to another shard, its nodes become replicas in the receiving shard.
//! Second, a primary whose replicas have all failed is *orphaned*, and gets a replica from another shard.

use super::ClusterCtx;
use super::state::ClusterState;
use aikv_cluster::ids::NodeId;
use aikv_cluster::topology::{Shard, Topology, TopologyChange};
use aikv_sys::log;
use std::sync::Arc;

/// How long a primary must be orphaned before a replica migrates to it. Most failed replicas return sooner.
const REPLICA_MIGRATION_DELAY_MS: u64 = 5_000;

/// A replica that should move to the shard of an orphaned primary.
#[derive(Debug, PartialEq, Eq)]
struct ReplicaMigration<'a> {
    replica: &'a NodeId,
    primary: &'a NodeId,
}

/// Returns the replicas of `shard` that are not marked as failed.
fn healthy_replicas<'a>(topology: &'a Topology, shard: &'a Shard) -> impl Iterator<Item = &'a NodeId> {
    let is_healthy = |name: &NodeId| topology.nodes.get(name).is_some_and(|node| !node.failed);
    let others = shard.members.iter().filter(|(member, _)| **member != shard.primary);
    others.map(|(_, name)| name).filter(move |name| is_healthy(name))
}

/// Returns the replica that should migrate and the orphaned primary that it should replicate. The replica
/// comes from the shard with the most replicas. That shard must keep at least `max(barrier, 1)` replicas;
/// otherwise no replica migrates.
fn next_replica_migration(topology: &Topology, barrier: usize) -> Option<ReplicaMigration<'_>> {
    let slots = topology.shard_slots();
    let with_slots = || slots.owners().filter_map(|id| topology.shards.get(&id));
    let is_healthy = |name: &&NodeId| topology.nodes.get(*name).is_some_and(|node| !node.failed);
    let is_orphaned =
        |shard: &&Shard| shard.members.len() > 1 && healthy_replicas(topology, shard).next().is_none();
    let mut orphaned = with_slots().filter(is_orphaned);
    let primary = orphaned.find_map(|shard| shard.members.get(&shard.primary).filter(is_healthy))?;
    let donor = with_slots().max_by_key(|shard| healthy_replicas(topology, shard).count())?;
    let has_spare = healthy_replicas(topology, donor).count() > barrier.max(1);
    let replica = healthy_replicas(topology, donor).min().filter(|_| has_spare)?;
    Some(ReplicaMigration { replica, primary })
}

impl ClusterState {
    /// Proposes moving this node to another shard if replica migration selects it. Called once per second.
    pub(crate) fn replica_migration_cron(&mut self, ctx: &ClusterCtx<'_>) {
        if !ctx.config.cluster_allow_replica_migration {
            return;
        }
        let (barrier, now) = (ctx.config.cluster_migration_barrier as usize, ctx.time.now.mono());
        let topology = Arc::clone(self.topology());
        let is_idle = self.shard_id().is_some_and(|id| topology.is_idle(id));
        let mut new_shard = self.replica_migration.take_last_slot_target().filter(|_| is_idle);
        if ctx.keyspace.has_keys() {
            // Changing shards would discard this node's keys, so wait until the node has no keys. If a slot
            // was released with DELSLOTS, this node may have the only copy of that slot's keys.
            self.replica_migration.set_last_slot_target(new_shard.take());
        }
        let primary = new_shard.and_then(|shard| topology.primary_of(shard)).or_else(|| {
            let migration = next_replica_migration(&topology, barrier);
            let Some(migration) = migration.filter(|migration| migration.replica == self.my_id()) else {
                self.replica_migration.deselect();
                return None;
            };
            (self.replica_migration.select(now) >= REPLICA_MIGRATION_DELAY_MS).then_some(migration.primary)
        });
        if let Some(primary) = primary {
            log::info!("Replica migration: becoming a replica of {primary}");
            let member_id = self.random_member_id();
            self.replica_migration.deselect();
            self.propose(TopologyChange::AddReplica {
                node_id: self.my_id().clone(),
                primary_id: primary.clone(),
                member_id,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_cluster::ids::{MemberId, SlotRange};
    use aikv_cluster::topology::JoiningNode;

    #[test]
    fn orphaned_shard_gets_replica_from_shard_with_most() {
        let joining_node = JoiningNode::example;
        let mut topology = Topology::single_node(joining_node("a", 1, vec![SlotRange::new(0, 100)]));
        let apply = |topology: &mut Topology, change: TopologyChange| {
            topology.apply(topology.version + 1, &change).expect("the change is valid")
        };
        apply(&mut topology, TopologyChange::AddNode(joining_node("b", 2, vec![SlotRange::new(101, 200)])));
        for (name, number, of) in [("c", 3, "a"), ("d", 4, "a"), ("e", 5, "b")] {
            apply(&mut topology, TopologyChange::AddNode(joining_node(name, number, vec![])));
            apply(
                &mut topology,
                TopologyChange::AddReplica {
                    node_id: name.into(),
                    primary_id: of.into(),
                    member_id: MemberId(number),
                },
            );
        }
        assert_eq!(next_replica_migration(&topology, 1), None);
        apply(&mut topology, TopologyChange::SetFailed { node_id: "e".into(), failed: true });
        assert_eq!(
            next_replica_migration(&topology, 1),
            Some(ReplicaMigration { replica: &"c".into(), primary: &"b".into() })
        );
        assert_eq!(next_replica_migration(&topology, 2), None);
        apply(
            &mut topology,
            TopologyChange::AddReplica {
                node_id: "c".into(),
                primary_id: "b".into(),
                member_id: MemberId(9),
            },
        );
        assert_eq!(next_replica_migration(&topology, 1), None);
    }
}
