//! A simulated machine: its disk, and the process that runs on it.

use super::member::{Member, MemberFiles};
use crate::formation::{
    EmptyNode, JoinDecision, Membership, NodeProfile, Plan, ProbeRequest, ProbeResponse, SeedReply, Settings,
};
use crate::ids::{ClusterId, NodeId};
use crate::multi_raft::{ClusterRequest, RecoveredMember};
use crate::topology::NodeAddress;
use crate::topology::merge::NodeSecret;
use std::sync::atomic::Ordering;

pub(super) const PORT: u16 = 6379;

/// The state that survives a crash.
#[derive(Default)]
pub(super) struct Disk {
    /// Empty before the first start.
    pub(crate) node_id: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) plans: Vec<Plan>,
    pub(crate) members: MemberFiles,
    /// The cluster to which the members belong.
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) has_rdb_file: bool,
}

impl Disk {
    /// Replaces the plans with the first members.
    pub(super) fn create_members(&mut self, cluster_id: ClusterId, members: Vec<RecoveredMember>) {
        self.members = members.into_iter().map(|member| (member.member_id, member)).collect();
        self.cluster_id = Some(cluster_id);
        self.plans.clear();
    }

    pub(super) fn has_state_of(&self, cluster_id: ClusterId) -> bool {
        self.cluster_id == Some(cluster_id) || self.plans.iter().any(|plan| plan.cluster_id() == cluster_id)
    }
}

pub(super) enum Role {
    Empty(Box<EmptyNode>),
    Member(Box<Member>),
}

/// A round of probes in progress.
pub(super) struct OpenRound {
    pub(crate) request: ProbeRequest,
    pub(crate) unprobed_hosts: Vec<String>,
    pub(crate) replies: Vec<SeedReply>,
}

pub(super) struct Process {
    pub(crate) role: Role,
    pub(crate) started_us: u64,
    pub(crate) round: Option<OpenRound>,
    pub(crate) next_round_us: u64,
    /// The process does nothing until this time.
    pub(crate) paused_until_us: u64,
}

pub(super) struct Machine {
    pub(crate) name: String,
    pub(crate) zone: String,
    pub(crate) host: String,
    pub(crate) disk: Disk,
    /// `None` while the machine is down.
    pub(crate) process: Option<Process>,
    pub(crate) boot_us: u64,
}

impl Machine {
    pub(super) fn profile(&self) -> NodeProfile {
        NodeProfile {
            node_id: self.disk.node_id.clone(),
            address: NodeAddress { port: PORT, ..NodeAddress::default() },
            machine: self.name.clone(),
            zone: self.zone.clone(),
            secret: NodeSecret { value: self.disk.node_id.to_string(), incarnation: 1 },
            has_data: self.disk.has_rdb_file && self.disk.members.is_empty(),
        }
    }

    /// Returns the process unless it is down or paused.
    pub(super) fn running(&mut self, now_us: u64) -> Option<&mut Process> {
        self.process.as_mut().filter(|process| now_us >= process.paused_until_us)
    }

    pub(super) fn member(&self) -> Option<&Member> {
        match &self.process.as_ref()?.role {
            Role::Member(member) => Some(member),
            Role::Empty(_) => None,
        }
    }

    pub(super) fn running_member(&mut self, now_us: u64) -> Option<&mut Member> {
        match &mut self.running(now_us)?.role {
            Role::Member(member) => Some(member),
            Role::Empty(_) => None,
        }
    }

    /// Responds to a probe as the real server does. Returns `None` if the process does not run.
    pub(super) fn respond(
        &mut self,
        request: &ProbeRequest,
        prober_host: String,
        settings: Settings,
        now_us: u64,
    ) -> Option<ProbeResponse> {
        let profile = self.profile();
        let state = match &mut self.running(now_us)?.role {
            Role::Empty(node) => node.state(),
            Role::Member(member) => {
                let JoinDecision { state, proposal } = Membership {
                    node_id: &profile.node_id,
                    topology: &member.topology,
                    has_leader: !member.status.is_topology_stale.load(Ordering::Relaxed),
                    running_nodes: &member.status.health().running_nodes(),
                }
                .respond(request);
                if let Some(change) = proposal {
                    member.request(ClusterRequest::Propose { proposal_id: None, change });
                }
                state
            }
        };
        Some(ProbeResponse { profile, settings, state, prober_host })
    }
}
