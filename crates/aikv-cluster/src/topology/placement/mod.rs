//! Placement of voters and witnesses: which nodes vote in the metadata group and in each shard, so that a
//! quorum survives the loss of one zone or host where possible. For nodes without `cluster-zone`, each host
//! counts as a zone.

use super::{ClusterNode, Shard, Topology, TopologyChange};
use crate::ids::{MemberId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

#[cfg(test)]
mod tests;

/// Maximum number of voters in the metadata group. All other nodes are learners.
const MAX_META_VOTERS: usize = 5;
/// Size of the largest cluster that can be spread over three zones with at most two nodes per zone.
const MAX_NODES_IN_PAIRS: usize = 6;

/// A node with its failure domains, which are numbered so that comparing them is cheap.
struct Site<'a> {
    node_id: &'a NodeId,
    node: &'a ClusterNode,
    zone: usize,
    host: usize,
    /// Hosts in one subnet are probably in one zone. The subnet only breaks ties.
    subnet: usize,
    /// Number of shards for which the node is a witness.
    load: usize,
}

/// Chooses the witnesses of the shards in one topology.
struct WitnessPlanner<'a> {
    topology: &'a Topology,
    /// All nodes, ordered by node ID.
    sites: Vec<Site<'a>>,
    /// True if the cluster is small, no node has a configured zone, and no two nodes share a host. Such a
    /// cluster is probably spread over three unnamed zones with up to two nodes each. The planner must then
    /// assume that any two nodes can fail together.
    assumes_pairs: bool,
}

/// Returns the /24 network of an IPv4 address. For an IPv6 address, returns all but the last group.
fn subnet_of(host: &str) -> &str {
    host.rsplit_once(['.', ':']).map_or(host, |(network, _)| network)
}

/// Returns the number assigned to `name`. A new name gets the next unused number.
fn number_of<K: Ord>(numbers: &mut BTreeMap<K, usize>, name: K) -> usize {
    let next = numbers.len();
    *numbers.entry(name).or_insert(next)
}

/// Returns how often this function has been called with `domain`, including this call.
fn count_up(counts: &mut BTreeMap<usize, usize>, domain: usize) -> usize {
    *counts.entry(domain).and_modify(|count| *count += 1).or_insert(1)
}

impl Topology {
    /// Returns the member IDs that should vote in the metadata group.
    ///
    /// The count is odd and at most [`MAX_META_VOTERS`]. Healthy nodes are preferred. Among the healthy
    /// nodes, every zone gets one voter before any zone gets a second, and likewise for hosts and subnets.
    /// Remaining ties go to the oldest node. If one zone would hold a majority of the voters, the count is
    /// reduced, provided that a smaller count avoids such a majority.
    pub(crate) fn meta_voters(&self) -> Vec<MemberId> {
        let sites = self.sites();
        let mut ranked: Vec<(usize, &Site<'_>)> = sites.iter().map(|site| (0, site)).collect();
        ranked
            .sort_by_key(|(_, site)| (site.node.failed, site.node.joined_version, site.node.meta_member_id));
        // The sort is stable, so the last pass has the highest priority.
        let domains: [fn(&Site<'_>) -> usize; 3] = [|site| site.subnet, |site| site.host, |site| site.zone];
        for domain_of in domains {
            let mut counts = BTreeMap::new();
            for (nth, site) in &mut ranked {
                *nth = count_up(&mut counts, domain_of(site));
            }
            ranked.sort_by_key(|(nth, site)| (site.node.failed, *nth));
        }
        let is_spread = |count: &usize| ranked[..*count].iter().all(|(nth, _)| 2 * nth < *count);
        let mut counts =
            (1..=ranked.len().min(MAX_META_VOTERS)).rev().filter(|count| !count.is_multiple_of(2));
        let count = counts.clone().find(is_spread).or_else(|| counts.next()).unwrap_or(0);
        ranked[..count].iter().map(|(_, site)| site.node.meta_member_id).collect()
    }

    /// Returns the next automatic witness change, if one is needed. New witnesses are added before the ones
    /// that they replace are removed. `new_member_id` is the ID for a new witness.
    ///
    /// Ranks all nodes for each shard, so the Raft thread calls this only after the topology has changed.
    pub(crate) fn next_placement_change(&self, new_member_id: MemberId) -> Option<TopologyChange> {
        let planner = WitnessPlanner::new(self);
        self.shards.iter().find_map(|(&shard_id, shard)| {
            let mut planned = planner.plan(shard);
            if let Some(node_id) = first_missing(&planned, shard).cloned() {
                return Some(TopologyChange::AddWitness { shard_id, node_id, member_id: new_member_id });
            }
            // If a planned node has two witnesses in this shard, the second one is surplus.
            let mut is_surplus = |node_id: &NodeId| planned.extract_if(.., |id| *id == node_id).count() == 0;
            let (&member_id, _) = shard.witnesses.iter().find(|(_, node_id)| is_surplus(node_id))?;
            Some(TopologyChange::RemoveWitness { shard_id, member_id })
        })
    }

    /// Returns the node that should become the shard's next witness. Returns `None` if the shard needs
    /// neither an additional witness nor a better placed one, or if no node qualifies.
    pub(crate) fn next_witness(&self, shard: &Shard) -> Option<&NodeId> {
        first_missing(&WitnessPlanner::new(self).plan(shard), shard)
    }

    /// Returns true if the shard has an even number of voters, and some node can become its witness now or
    /// after returning from a failure.
    pub(crate) fn lacks_witness(&self, shard: &Shard) -> bool {
        (self.data_voters(shard).len() + shard.witnesses.len()).is_multiple_of(2)
            && self.nodes.len() > shard.members.len() + shard.witnesses.len()
    }

    /// Returns true if a node is unknown or marked as failed.
    fn is_failed(&self, node_id: &NodeId) -> bool {
        self.nodes.get(node_id).is_none_or(|node| node.failed)
    }

    /// Returns the data members of a shard that should vote. One failed member becomes a learner if that
    /// leaves an odd number of at least three voters, with the help of a witness if necessary. Those voters
    /// tolerate another failure, and every majority of the shard's nodes is still a quorum. With fewer
    /// voters, a majority that includes a returning member could not elect a leader.
    pub(crate) fn data_voters(&self, shard: &Shard) -> Vec<MemberId> {
        let mut members: Vec<_> =
            shard.members.iter().map(|(id, node_id)| (self.is_failed(node_id), *id)).collect();
        members.sort();
        let can_be_witness = |(node_id, node): (&NodeId, &ClusterNode)| {
            !node.failed && !shard.members.values().any(|member| member == node_id)
        };
        let has_witness = || !shard.witnesses.is_empty() || self.nodes.iter().any(can_be_witness);
        let count = members.len();
        members.pop_if(|(failed, _)| *failed && count > 2 && (count.is_multiple_of(2) || has_witness()));
        members.into_iter().map(|(_, id)| id).collect()
    }

    fn sites(&self) -> Vec<Site<'_>> {
        let mut loads = BTreeMap::<&NodeId, usize>::new();
        let witnesses = self.shards.values().flat_map(|shard| shard.witnesses.values());
        for node_id in witnesses {
            *loads.entry(node_id).or_default() += 1;
        }
        let (mut zones, mut hosts, mut subnets) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let sites = self.nodes.iter().map(|(node_id, node)| {
            let (zone, host) = (node.zone.as_str(), node.address.host.as_str());
            Site {
                node_id,
                node,
                zone: number_of(&mut zones, (zone, if zone.is_empty() { host } else { "" })),
                host: number_of(&mut hosts, host),
                subnet: number_of(&mut subnets, subnet_of(host)),
                load: loads.get(node_id).copied().unwrap_or(0),
            }
        });
        sites.collect()
    }
}

fn first_missing<'a>(planned: &[&'a NodeId], shard: &Shard) -> Option<&'a NodeId> {
    planned.iter().copied().find(|node_id| !shard.witnesses.values().any(|witness| witness == *node_id))
}

impl<'a> WitnessPlanner<'a> {
    fn new(topology: &'a Topology) -> WitnessPlanner<'a> {
        let sites = topology.sites();
        let hosts: BTreeSet<usize> = sites.iter().map(|site| site.host).collect();
        let assumes_pairs = sites.len() <= MAX_NODES_IN_PAIRS
            && hosts.len() == sites.len()
            && topology.nodes_without_zone() == sites.len();
        WitnessPlanner { topology, sites, assumes_pairs }
    }

    /// Returns the nodes that should be the shard's witnesses.
    ///
    /// A shard with an even number of data voters gets one witness, so that it keeps a quorum when half of
    /// the data voters fail. If one zone would then hold a majority of the voters, the shard gets two more
    /// witnesses, provided that no zone holds a majority afterward. If the zones are unknown, any single
    /// witness may share a zone with a data member. In a small cluster, a shard with two data members
    /// therefore gets three witnesses, because five voters survive the loss of any two nodes.
    fn plan(&self, shard: &Shard) -> Vec<&'a NodeId> {
        let mut voters = self.positions(self.topology.data_voter_nodes(shard));
        let data_count = voters.len();
        if data_count < 2 {
            return Vec::new();
        }
        let odd_count = data_count | 1;
        self.add_witnesses(shard, &mut voters, odd_count);
        let wants_five = self.assumes_pairs && data_count == 2;
        let spans_zones =
            voters[..data_count].iter().any(|pos| self.sites[*pos].zone != self.sites[voters[0]].zone);
        if wants_five || (spans_zones && self.has_zone_majority(&voters)) {
            self.add_witnesses(shard, &mut voters, odd_count + 2);
            let is_healthy = voters.iter().all(|pos| !self.sites[*pos].node.failed);
            let helps = wants_five || (is_healthy && !self.has_zone_majority(&voters));
            if voters.len() < odd_count + 2 || !helps {
                voters.truncate(odd_count);
            }
        }
        voters[data_count..].iter().map(|pos| self.sites[*pos].node_id).collect()
    }

    /// Adds the best remaining nodes to `voters` until there are `count` voters. Each element of `voters` is
    /// a position in `sites`.
    fn add_witnesses(&self, shard: &Shard, voters: &mut Vec<usize>, count: usize) {
        let (members, current) =
            (self.positions(shard.members.values()), self.positions(shard.witnesses.values()));
        // A new witness can start voting only when all data members are up to date, so do not replace a
        // working witness while a data member is down.
        let can_replace = !members.iter().any(|pos| self.sites[*pos].node.failed);
        while voters.len() < count {
            let rank = |pos: usize| {
                let (site, nth_current) = (&self.sites[pos], current.iter().position(|other| *other == pos));
                let is_new = nth_current.is_none();
                if members.contains(&pos) || voters.contains(&pos) || (site.node.failed && is_new) {
                    return None;
                }
                let mut shared = [0, 0, 0];
                for other in voters.iter().map(|voter| &self.sites[*voter]) {
                    shared[0] += usize::from(other.zone == site.zone);
                    shared[1] += usize::from(other.host == site.host);
                    shared[2] += usize::from(other.subnet == site.subnet);
                }
                Some((site.node.failed, is_new && !can_replace, shared, is_new, nth_current, site.load, pos))
            };
            let Some((.., best)) = (0..self.sites.len()).filter_map(rank).min() else { return };
            voters.push(best);
        }
    }

    /// Returns true if the loss of one zone would leave these voters without a quorum.
    fn has_zone_majority(&self, voters: &[usize]) -> bool {
        let mut counts = BTreeMap::new();
        voters.iter().any(|pos| 2 * count_up(&mut counts, self.sites[*pos].zone) >= voters.len())
    }

    fn positions<'b>(&self, node_ids: impl Iterator<Item = &'b NodeId>) -> Vec<usize> {
        node_ids
            .filter_map(|node_id| self.sites.binary_search_by(|site| site.node_id.cmp(node_id)).ok())
            .collect()
    }
}
