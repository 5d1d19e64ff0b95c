//! Starts a node that has `cluster-seeds` and no Raft state. The node starts empty, and creates its Raft
//! members when it forms or joins a cluster.

use super::EmptyState;
use super::responder::{formation_settings, profile_of};
use crate::cluster::bootstrap::{NodeBootstrap, random_hex};
use crate::cluster::state::ClusterState;
use crate::cluster::{Cluster, ClusterCtx};
use aikv_cluster::formation::{EmptyNode, Plan, WaitReason, plan_file};
use aikv_cluster::ids::MemberId;
use aikv_cluster::multi_raft::RecoveredMember;
use aikv_cluster::node_file::{DiskIntegrity, FORGOTTEN_FILE};
use aikv_cluster::wal;
use aikv_sys::util::rng::Rng;
use aikv_sys::{file, log};
use std::io;

impl Cluster {
    /// Creates the state of an empty node. `has_data` is true if its directory has the initial data.
    pub(crate) fn create_empty_node(
        &mut self,
        ctx: &ClusterCtx<'_>,
        mut bootstrap: NodeBootstrap,
        integrity: DiskIntegrity,
        has_data: bool,
    ) -> io::Result<()> {
        let accepted = resume_or_renew_identity(&mut bootstrap, integrity)?;
        let (identity, settings) = (&bootstrap.identity, formation_settings(ctx.config));
        log::info!("Starting as an empty cluster node with node ID {}", identity.node_id);
        let topology = profile_of(ctx, identity, has_data).lone_topology(&settings);
        let rng = Rng::from_seed(bootstrap.seed);
        let state = ClusterState::new(identity, MemberId::default(), topology, bootstrap.dir.clone(), rng);
        self.node = Some(Box::new(state));
        let is_forgotten = file::exists(&bootstrap.dir.join(FORGOTTEN_FILE))?;
        let reason = if is_forgotten { WaitReason::Forgotten } else { WaitReason::FirstRound };
        let node = EmptyNode::new(accepted, bootstrap.seed);
        self.formation.empty = Some(Box::new(EmptyState { node, bootstrap, has_data, first_round: None }));
        self.set_wait_reason(ctx.time.now.mono(), Some(reason));
        Ok(())
    }

    /// Creates the first Raft members of an empty node. The members are written to disk before
    /// they run. Otherwise, a member could vote and then be recreated after a restart, with no record of
    /// its vote.
    pub(super) fn create_first_members(
        &mut self,
        members: Vec<RecoveredMember>,
    ) -> io::Result<Option<NodeBootstrap>> {
        if let Some(EmptyState { bootstrap, .. }) = self.formation.empty.as_deref() {
            wal::create_members(&bootstrap.dir, &bootstrap.identity.node_id, &members)?;
            plan_file::remove(&bootstrap.dir)?;
        }
        Ok(self.formation.empty.take().map(|empty| NodeBootstrap { recovered: members, ..empty.bootstrap }))
    }
}

/// Returns the plans that an empty node accepted before a restart. The node keeps its ID only if its plan
/// file still exists. That file is deleted before the first Raft member runs, so its presence proves that the
/// ID was never used in a Raft group. In a copied directory, the file proves nothing, because the original
/// node may have used the ID since the copy was made. A node in such a directory gets a new ID.
fn resume_or_renew_identity(
    bootstrap: &mut NodeBootstrap,
    integrity: DiskIntegrity,
) -> io::Result<Vec<Plan>> {
    let NodeBootstrap { identity, dir, .. } = bootstrap;
    if let Some(plans) = plan_file::load(dir)?.filter(|_| integrity != DiskIntegrity::Copied) {
        return identity.write(dir).map(|()| plans);
    }
    plan_file::remove(dir)?;
    (identity.node_id, identity.cluster_secret) = (random_hex(20).into(), random_hex(32));
    identity.write(dir)?;
    plan_file::store(dir, &[]).map(|()| Vec::new())
}
