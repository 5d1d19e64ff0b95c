//! The main thread's side of `FAILOVER` on the service port. The Raft thread runs the handover.

use crate::cluster::state::ClusterState;
use aikv_cluster::health::{MemberState, node_name};
use aikv_cluster::ids::{MemberId, NodeId};
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_config::Config;
use aikv_db::command::CmdError;
use aikv_persistence::replication::failover::{IN_PROGRESS, NO_REPLICAS, ReplicaAddress, UNKNOWN_TARGET};

impl ClusterState {
    /// Starts handing over to `target`, or to any fit follower.
    ///
    /// # Errors
    /// Fails if the previous change has not ended, or if no such follower is fit to lead.
    pub(crate) fn start_leader_change(
        &mut self,
        config: &Config,
        target: Option<&ReplicaAddress>,
    ) -> Result<(), CmdError> {
        if self.is_changing_leader {
            return Err(IN_PROGRESS);
        }
        let successor = self.find_successor(target)?;
        let timeout_us = self.manual_failover_timeout_us(config);
        self.send(ClusterRequest::ChangeLeader { to: target.map(|_| successor), timeout_us });
        self.is_changing_leader = true;
        Ok(())
    }

    pub(crate) fn on_leader_change_ended(&mut self) {
        self.is_changing_leader = false;
    }

    /// Returns `master_failover_state`, or `None` if no change is in progress.
    pub(crate) fn leader_change_state(&self) -> Option<&'static str> {
        self.is_changing_leader
            .then(|| if self.is_primary() { "waiting-for-sync" } else { "failover-in-progress" })
    }

    pub(crate) fn manual_failover_timeout_us(&self, config: &Config) -> u64 {
        self.raft_status.timing().scale(u64::from(config.cluster_manual_failover_timeout) * 1000)
    }

    fn find_successor(&self, target: Option<&ReplicaAddress>) -> Result<MemberId, CmdError> {
        let (_, shard) = self.topology().shard_of(self.my_id()).ok_or(NO_REPLICAS)?;
        let is_target = |id: &NodeId| {
            let Some(node) = self.topology().nodes.get(id) else { return false };
            id != self.my_id() && target.is_none_or(|(host, port)| node.has_address(host, *port))
        };
        let mut refusals = Vec::new();
        for (member_id, node_id) in shard.members.iter().filter(|(_, id)| is_target(id)) {
            let Some(reason) = self.obstacle_to_leading(node_id) else { return Ok(*member_id) };
            let name = node_name(self.topology(), node_id);
            refusals.push(format!("node {name} is unfit to lead, because {reason}"));
        }
        if refusals.is_empty() {
            return Err(if target.is_some() { UNKNOWN_TARGET } else { NO_REPLICAS });
        }
        Err(CmdError::text(format!("ERR FAILOVER rejected: {}", refusals.join("; "))))
    }

    fn obstacle_to_leading(&self, node_id: &NodeId) -> Option<String> {
        let (health, node) = (self.raft_status.health(), &self.topology().nodes[node_id]);
        let group = health.groups.get(&node.shard_id.group_id());
        match group.and_then(|group| group.voters().find(|voter| voter.node_id == *node_id)) {
            _ if node.no_failover => Some("it has cluster-replica-no-failover".to_owned()),
            None => Some("it is still joining".to_owned()),
            Some(voter) if voter.state != MemberState::Online => {
                Some(format!("its state is {}", voter.state.name()))
            }
            Some(voter) if voter.is_stopping => Some("it is shutting down".to_owned()),
            Some(_) => health.unfit_nodes.get(node_id).map(ToString::to_string),
        }
    }
}
