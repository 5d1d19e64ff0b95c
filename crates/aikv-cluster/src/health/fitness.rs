//! Finds the nodes that would do harm as the leader. Each node assesses all nodes, including itself.

use super::{ClusterHealth, HealthLog, node_name};
use crate::ids::NodeId;
use crate::topology::Topology;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A suspicion affects elections at once, but is reported only after this time. A changed password reaches
/// the nodes at different moments, and the first report of a clock may have been delayed.
const CONFIRM_US: u64 = 1_000_000;

/// Why a node should not lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfitness {
    /// Keys would expire too early or too late.
    #[error("its clock disagrees with the clocks of the majority")]
    Clock,
    /// The node serves no data, because it would admit anonymous clients.
    #[error("its default user needs no password, unlike that of another node")]
    NoPassword,
    /// The followers could relay no new clients to it.
    #[error("no other node can connect to its cluster-port")]
    Undialable,
}

/// The state of the `default` user on one node of a cluster that shares its users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultUser {
    /// New connections must authenticate.
    pub needs_password: bool,
    /// The node has applied the replicated users. Until then, it reports those that it has started with.
    pub is_current: bool,
}

struct Suspicion {
    reason: Unfitness,
    /// The time of the first current report that showed the reason.
    since_us: u64,
}

#[derive(Default)]
pub(crate) struct Fitness {
    suspicions: BTreeMap<NodeId, Suspicion>,
    /// The result of the last [`Fitness::assess`].
    confirmed: BTreeMap<NodeId, Unfitness>,
}

impl Fitness {
    /// Returns why a node seems unfit, even if that is not confirmed yet.
    pub(crate) fn suspicion(&self, node_id: &NodeId) -> Option<Unfitness> {
        self.suspicions.get(node_id).map(|suspicion| suspicion.reason)
    }

    /// Updates the suspicions against the running nodes.
    pub(crate) fn update(&mut self, health: &ClusterHealth, skewed: &[NodeId], now_us: u64) {
        let running = health.running_nodes();
        let user_of = |node_id: &NodeId| health.nodes.get(node_id)?.default_user;
        let protected = || running.iter().filter_map(user_of).filter(|user| user.needs_password);
        let (has_password, has_current_password) =
            (protected().count() > 0, protected().any(|user| user.is_current));
        // A node that is alone must remember its suspicion, because it can win the election as soon as a
        // second node returns.
        let is_alone = running.iter().filter_map(user_of).count() == 1 && health.nodes.len() > 1;
        let suspect = |node_id: &NodeId| {
            let has_password =
                has_password || (is_alone && self.suspicion(node_id) == Some(Unfitness::NoPassword));
            let (reason, is_current) = match user_of(node_id) {
                _ if skewed.contains(node_id) => (Unfitness::Clock, true),
                Some(user) if has_password && !user.needs_password => {
                    (Unfitness::NoPassword, user.is_current && has_current_password)
                }
                _ if health.is_undialable(node_id) => (Unfitness::Undialable, true),
                _ => return None,
            };
            let earlier = self.suspicions.get(node_id).filter(|old| is_current && old.reason == reason);
            Some((
                node_id.clone(),
                Suspicion { reason, since_us: earlier.map_or(now_us, |old| old.since_us) },
            ))
        };
        self.suspicions = running.iter().filter_map(suspect).collect();
    }

    /// Returns the nodes whose suspicion is confirmed, and logs the changes.
    pub(crate) fn assess(
        &mut self,
        topology: &Topology,
        now_us: u64,
        log: &mut HealthLog,
    ) -> BTreeMap<NodeId, Unfitness> {
        let lasting =
            self.suspicions.iter().filter(|(_, suspicion)| now_us >= suspicion.since_us + CONFIRM_US);
        let confirmed: BTreeMap<_, _> =
            lasting.map(|(id, suspicion)| (id.clone(), suspicion.reason)).collect();
        for (node_id, reason) in
            confirmed.iter().filter(|(id, reason)| self.confirmed.get(*id) != Some(*reason))
        {
            let advice = match reason {
                Unfitness::Clock => "Synchronize the clocks with NTP",
                Unfitness::NoPassword => "Give all nodes the same requirepass or aclfile",
                Unfitness::Undialable => "Check its firewall and its certificate",
            };
            let name = node_name(topology, node_id);
            log.warnings.push(format!("Node {name} is unfit to lead, because {reason}. {advice}"));
        }
        self.confirmed.clone_from(&confirmed);
        confirmed
    }
}
