//! The decisions of a node that belongs to no cluster.
//!
//! If any seed belongs to a cluster, the node joins that one. Otherwise, the empty nodes create a cluster and
//! become its *founders*. That takes three steps. Each step needs a round of probes in which exactly
//! `cluster-initial-nodes` empty nodes respond, all with equal settings, and no seed is silent:
//!
//! 1. The node with the lowest ID proposes a [`Plan`].
//! 2. Each node durably accepts that plan.
//! 3. When a node sees that all nodes have accepted the plan, it *starts* the plan by starting its Raft
//!    members. From then on, the node responds to probes as a member of the cluster. One such response is
//!    enough for another founder to start its own Raft members.
//!
//! Two nodes cannot start different plans. A node changes its accepted plan only between rounds, and every
//! round of step 3 includes every node. Suppose that X starts plan P and Y starts plan Q. In its last round,
//! Y saw that X had accepted Q. X must have switched to P after that response, and before X's own last round
//! began. Y's last round therefore began before X's. By the same argument, X's last round began before Y's,
//! which is a contradiction.

use super::probe::{Difference, Peer};
use super::{
    JoinRequest, JoinStatus, NodeProfile, NodeState, Plan, ProbeRequest, Round, Settings, WaitReason,
};
use crate::ids::ClusterId;
use aikv_sys::util::rng::Rng;

/// The result of one round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The node can neither found nor join a cluster yet.
    Wait(WaitReason),
    /// [`EmptyNode::accepted_plans`] has changed, and must be durable before the node responds to a probe.
    Accept,
    /// Start the Raft members of this plan.
    Found(Plan),
    /// The cluster has admitted this node. Start the [provisional members](super::provisional_members).
    Join(ClusterId),
}

/// The state of a node without Raft members.
pub struct EmptyNode {
    /// All plans that this node has accepted, with the current one last. Earlier plans are kept, because
    /// another node may have started an earlier plan just before this node accepted a newer one.
    accepted: Vec<Plan>,
    /// The request for the next round.
    join: Option<JoinRequest>,
    rng: Rng,
    /// Lets a majority of the nodes create a cluster, so that the simulator can show why that is unsafe.
    #[cfg(test)]
    pub(super) founds_with_majority: bool,
}

/// The input of one decision.
#[derive(Clone, Copy)]
struct View<'a> {
    profile: &'a NodeProfile,
    settings: &'a Settings,
    round: &'a Round,
}

impl EmptyNode {
    /// `accepted` is the last durable value of [`EmptyNode::accepted_plans`].
    pub fn new(accepted: Vec<Plan>, seed: u64) -> EmptyNode {
        EmptyNode {
            accepted,
            join: None,
            rng: Rng::from_seed(seed),
            #[cfg(test)]
            founds_with_majority: false,
        }
    }

    /// Returns the plans for a new cluster that this node has accepted.
    pub fn accepted_plans(&self) -> &[Plan] {
        &self.accepted
    }

    /// Returns the state with which this node responds to a probe.
    pub fn state(&self) -> NodeState {
        NodeState::Empty { plan: self.accepted.last().cloned() }
    }

    /// Returns the request for the next round. `waited_ms` is the time since the first round.
    pub fn request(&self, waited_ms: u64) -> ProbeRequest {
        ProbeRequest { join: self.join.clone().map(|join| JoinRequest { waited_ms, ..join }) }
    }

    /// Decides the next step. The round must have started after the previous call returned.
    pub fn on_round(&mut self, profile: &NodeProfile, settings: &Settings, round: &Round) -> Decision {
        let view = View { profile, settings, round };
        self.join = None;
        let decision = match round.peers.values().find_map(|peer| Some((peer, peer.cluster_id()?))) {
            Some((member, cluster_id)) => self.follow_cluster(view, member, cluster_id),
            None => self.check_founders(view).and_then(|()| self.advance_founding(view)),
        };
        decision.unwrap_or_else(Decision::Wait)
    }

    // ---- joining ----

    fn follow_cluster(
        &mut self,
        view: View<'_>,
        member: &Peer,
        cluster_id: ClusterId,
    ) -> Result<Decision, WaitReason> {
        if let Some((other, second_id)) = view.round.member_of_other_cluster(cluster_id) {
            let (first, second) = (member.name.clone(), other.name.clone());
            return Err(WaitReason::TwoClusters { first, first_id: cluster_id, second, second_id });
        }
        if let Some(difference) = view.settings.difference_for_joining(&member.response.settings) {
            return Err(mismatch(difference, member));
        }
        let plan = self.accepted.iter().find(|plan| plan.cluster_id() == cluster_id);
        let is_data_source = plan.and_then(Plan::data_source) == Some(&view.profile.node_id);
        match plan {
            _ if view.profile.has_data && !is_data_source => Err(WaitReason::UnwantedData(cluster_id)),
            _ if !view.profile.has_data && is_data_source => Err(WaitReason::MissingData(cluster_id)),
            Some(plan) => Ok(Decision::Found(plan.clone())),
            None => self.request_admission(view, cluster_id),
        }
    }

    fn request_admission(&mut self, view: View<'_>, cluster_id: ClusterId) -> Result<Decision, WaitReason> {
        let (mut sponsors, mut reason) = (Vec::new(), None);
        for (node_id, peer) in &view.round.peers {
            match &peer.response.state {
                NodeState::Member { join: Some(JoinStatus::Admitted), .. } => {
                    return Ok(Decision::Join(cluster_id));
                }
                NodeState::Member { has_quorum: true, join, .. } => {
                    sponsors.push(node_id);
                    if let Some(JoinStatus::Waiting(obstacle)) = join {
                        reason.get_or_insert_with(|| obstacle.clone());
                    }
                }
                _ => {}
            }
        }
        if sponsors.is_empty() {
            return Err(WaitReason::NoQuorum(cluster_id));
        }
        // Choose the member that will propose the admission. The choice is random, because a fixed choice
        // could keep picking a member that cannot reach the metadata leader.
        let sponsor = sponsors[self.rng.below(sponsors.len() as u64) as usize].clone();
        self.join = Some(JoinRequest {
            sponsor,
            profile: view.round.locate_prober(view.profile),
            protocol_version: view.settings.protocol_version,
            responders: view.round.peers.keys().cloned().collect(),
            waited_ms: 0,
            shards: view.settings.shards,
        });
        Err(reason.unwrap_or(WaitReason::Admission(cluster_id)))
    }

    // ---- founding ----

    /// Checks that the responders, which are all empty, may create a cluster.
    fn check_founders(&self, view: View<'_>) -> Result<(), WaitReason> {
        let View { profile, settings, round } = view;
        let (needed, found) = (settings.initial_nodes, round.peers.len());
        if needed == 0 {
            return Err(WaitReason::NoCluster { failures: round.describe_failures() });
        }
        if settings.shards > needed {
            return Err(WaitReason::TooManyShards { failures: round.describe_failures() });
        }
        for peer in round.peers.values() {
            if let Some(difference) = settings.difference_for_founding(&peer.response.settings) {
                return Err(mismatch(difference, peer));
            }
        }
        let mut with_data = round.peers.values().filter(|peer| peer.response.profile.has_data);
        if let (Some(first), Some(second)) = (with_data.next(), with_data.next()) {
            return Err(WaitReason::SeveralDatasets {
                first: first.name.clone(),
                second: second.name.clone(),
            });
        }
        if found < self.minimum_founders(needed) {
            return Err(WaitReason::MissingNodes { needed, found, failures: round.describe_failures() });
        }
        if found > needed {
            return Err(WaitReason::TooManyNodes { needed, found });
        }
        if !round.peers.contains_key(&profile.node_id) {
            return Err(WaitReason::NotInSeeds);
        }
        if round.has_silent_seed {
            return Err(WaitReason::SilentSeeds { failures: round.describe_failures() });
        }
        Ok(())
    }

    fn minimum_founders(&self, initial_nodes: usize) -> usize {
        #[cfg(test)]
        if self.founds_with_majority {
            return initial_nodes / 2 + 1;
        }
        initial_nodes
    }

    fn advance_founding(&mut self, view: View<'_>) -> Result<Decision, WaitReason> {
        let View { profile, settings, round } = view;
        // Wait unless every accepted plan has a majority of its founders among the responders. Another node
        // may already have started any of the accepted plans. The resulting cluster can accept writes only if
        // a majority of its founders have started. If a majority responded as empty, that cluster had
        // accepted no writes, so its plan can be abandoned safely. Otherwise, the missing founders may have
        // accepted writes.
        if let Some(plan) = self.accepted.iter().find(|plan| !plan.has_majority_in(round)) {
            return Err(WaitReason::LostFounders(plan.cluster_id()));
        }
        let fits = |plan: &&Plan| plan.fits(settings, round);
        let current = self.accepted.last();
        if let Some(plan) = current.filter(fits)
            && round.peers.values().all(|peer| accepted_by(peer) == Some(plan))
        {
            return Ok(Decision::Found(plan.clone()));
        }
        let (proposer_id, proposer) = round.peers.first_key_value().expect("the round includes this node");
        let proposal = if *proposer_id == profile.node_id {
            let earlier = self.accepted.iter().rfind(fits).cloned();
            earlier.unwrap_or_else(|| Plan::new(ClusterId(self.rng.next_u64()), profile, settings, round))
        } else {
            accepted_by(proposer).filter(fits).ok_or(WaitReason::Acceptance)?.clone()
        };
        if current == Some(&proposal) {
            return Err(WaitReason::Acceptance);
        }
        self.accepted.retain(|plan| *plan != proposal);
        self.accepted.push(proposal);
        Ok(Decision::Accept)
    }
}

fn accepted_by(peer: &Peer) -> Option<&Plan> {
    match &peer.response.state {
        NodeState::Empty { plan } => plan.as_ref(),
        NodeState::Member { .. } => None,
    }
}

fn mismatch(difference: Difference, peer: &Peer) -> WaitReason {
    let Difference { option, mine, theirs } = difference;
    WaitReason::Mismatch { option: option.to_owned(), mine, theirs, peer: peer.name.clone() }
}
