//! Starts a node that is configured with `cluster-seeds`. If its directory holds Raft state, the node rejoins
//! its cluster. Otherwise it starts empty, and creates its Raft members when it forms or joins a cluster.

use super::EmptyState;
use crate::server::Server;
use crate::server::cluster::NodeBootstrap;
use crate::server::cluster::bootstrap::random_hex;
use crate::server::cluster::state::ClusterState;
use aikv_cluster::formation::{EmptyNode, Plan, WaitReason, plan_file};
use aikv_cluster::ids::MemberId;
use aikv_cluster::multi_raft::RecoveredMember;
use aikv_cluster::node_file::{self, DiskIntegrity};
use aikv_cluster::wal;
use aikv_sys::log;
use aikv_sys::util::rng::Rng;
use std::io;
use std::path::PathBuf;

impl Server {
    /// Starts this server as a node with `cluster-seeds`.
    ///
    /// # Errors
    /// Fails if the node directory is unusable, or the data directory has data that the node cannot load.
    pub(crate) fn start_with_seeds(&mut self) -> Result<(), String> {
        let dir = node_file::lock_node_dir(self.identifying_port(), true);
        let dir = dir.map_err(|error| format!("{}: {error}", self.config.dir.display()))?;
        self.prepare_for_cluster_mode(&dir);
        self.open_node_with_seeds(dir)
    }

    /// Starts the node in `dir`, at startup or after `CLUSTER RESET`.
    pub(in crate::server::cluster) fn open_node_with_seeds(&mut self, dir: PathBuf) -> Result<(), String> {
        let path = self.config.dir.join(&dir);
        let describe = |error: io::Error| format!("{}: {error}", path.display());
        let (mut bootstrap, integrity) = self.load_node_dir(dir).map_err(describe)?;
        if !bootstrap.recovered.is_empty() {
            plan_file::remove(&bootstrap.dir).map_err(describe)?;
            self.check_files_of_standalone_server()?;
            self.start_cluster_node(bootstrap);
            return Ok(());
        }
        let has_data = self.copy_initial_data(&bootstrap)?;
        if !has_data && self.config.is_single_mode() {
            self.log_standalone_data_of_other_ports();
        }
        let accepted = resume_or_renew_identity(&mut bootstrap, integrity).map_err(describe)?;
        let (identity, settings) = (&bootstrap.identity, self.formation_settings());
        log::info!("Starting as an empty cluster node with node ID {}", identity.node_id);
        let topology = self.profile_of(identity, has_data).lone_topology(&settings);
        let rng = Rng::from_seed(bootstrap.seed);
        let cluster = ClusterState::new(identity, MemberId::default(), topology, bootstrap.dir.clone(), rng);
        self.cluster = Some(Box::new(cluster));
        self.lifecycle.set_replica(true);
        let node = EmptyNode::new(accepted, bootstrap.seed);
        self.formation.empty = Some(Box::new(EmptyState { node, bootstrap, has_data, first_round: None }));
        self.set_wait_reason(Some(WaitReason::FirstRound));
        self.refresh_derived_state();
        Ok(())
    }

    /// Creates and starts the first Raft members of an empty node. The members are written to disk before
    /// they run. Otherwise, a member could vote and then be recreated after a restart, with no record of
    /// its vote.
    pub(super) fn start_first_members(&mut self, members: Vec<RecoveredMember>) -> io::Result<()> {
        if let Some(EmptyState { bootstrap, .. }) = self.formation.empty.as_deref() {
            wal::create_members(&bootstrap.dir, &members)?;
            plan_file::remove(&bootstrap.dir)?;
        }
        if let Some(empty) = self.formation.empty.take() {
            self.start_cluster_node(NodeBootstrap { recovered: members, ..empty.bootstrap });
        }
        Ok(())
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
