//! Failure domains: the sets of nodes that can fail together, and what the loss of each one would stop.

use super::{ClusterNode, Shard, Topology};
use crate::ids::{NodeId, ShardId};
use std::collections::BTreeSet;
use std::fmt;

/// A set of nodes that can fail together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureDomain {
    /// The nodes with this `cluster-zone`.
    Zone(String),
    /// The nodes with this IP address.
    Host(String),
}

impl FailureDomain {
    pub(crate) fn contains(&self, node: &ClusterNode) -> bool {
        match self {
            FailureDomain::Zone(zone) => node.zone == *zone,
            FailureDomain::Host(host) => node.address.host == *host,
        }
    }
}

impl fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FailureDomain::Zone(zone) => write!(f, "zone {zone}"),
            FailureDomain::Host(host) => write!(f, "host {host}"),
        }
    }
}

/// The groups that the loss of one failure domain would stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailureRisk {
    /// The zone or host whose loss is assumed.
    pub domain: FailureDomain,
    /// The shards that would lose their quorum, or would lose every voter that holds their data. Only shards
    /// that own slots are listed.
    pub shards: Vec<ShardId>,
    /// The metadata group would lose its quorum, so that no shard could fail over.
    pub stops_meta_group: bool,
}

impl Topology {
    /// Returns each zone and host whose loss would stop a shard or the metadata group, given the placement of
    /// the voters. Only the voters in that zone or host count as lost, even if other voters have already
    /// failed.
    pub fn failure_risks(&self) -> Vec<FailureRisk> {
        let meta_ids = self.meta_voters();
        let meta_voters: Vec<&ClusterNode> =
            self.nodes.values().filter(|node| meta_ids.contains(&node.meta_member_id)).collect();
        let mut risks: Vec<FailureRisk> = fatal_domains(&meta_voters, &[])
            .map(|domain| FailureRisk { domain, shards: Vec::new(), stops_meta_group: true })
            .collect();
        let slots = self.shard_slots();
        for (shard_id, shard) in self.shards.iter().filter(|(shard_id, _)| slots.count(**shard_id) > 0) {
            let data_voters = self.nodes_of(self.data_voter_nodes(shard));
            for domain in fatal_domains(&data_voters, &self.nodes_of(shard.witnesses.values())) {
                match risks.iter_mut().find(|risk| risk.domain == domain) {
                    Some(risk) => risk.shards.push(*shard_id),
                    None => {
                        risks.push(FailureRisk { domain, shards: vec![*shard_id], stops_meta_group: false })
                    }
                }
            }
        }
        risks.sort_by(|a, b| a.domain.cmp(&b.domain));
        risks
    }

    /// Returns the number of nodes without `cluster-zone`. [`Topology::failure_risks`] cannot tell which of
    /// their hosts fail together.
    pub fn nodes_without_zone(&self) -> usize {
        self.nodes.values().filter(|node| node.zone.is_empty()).count()
    }

    pub(super) fn data_voter_nodes<'a>(
        &self,
        shard: &'a Shard,
    ) -> impl Iterator<Item = &'a NodeId> + use<'a> {
        self.data_voters(shard).into_iter().filter_map(|id| shard.members.get(&id))
    }

    fn nodes_of<'a>(&self, node_ids: impl Iterator<Item = &'a NodeId>) -> Vec<&ClusterNode> {
        node_ids.filter_map(|node_id| self.nodes.get(node_id)).collect()
    }
}

/// Takes the voters of one group, and returns the domains that are fatal to that group. A domain is fatal if
/// the group would have no quorum or no copy of its data after losing the domain.
fn fatal_domains(
    data_voters: &[&ClusterNode],
    witnesses: &[&ClusterNode],
) -> impl Iterator<Item = FailureDomain> + use<> {
    let voters = || data_voters.iter().chain(witnesses);
    let zones =
        voters().filter(|node| !node.zone.is_empty()).map(|node| FailureDomain::Zone(node.zone.clone()));
    // A node learns its own address only from its first peer.
    let hosts = voters().map(|node| node.address.host.clone()).filter(|host| !host.is_empty());
    let mut domains: BTreeSet<FailureDomain> = zones.chain(hosts.map(FailureDomain::Host)).collect();
    domains.retain(|domain| {
        let lost = voters().filter(|node| domain.contains(node)).count();
        2 * lost >= voters().count() || data_voters.iter().all(|node| domain.contains(node))
    });
    domains.into_iter()
}
