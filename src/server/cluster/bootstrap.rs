//! Starts a cluster node: from its directory, as a new single-node cluster, or through `cluster-seeds`.

use super::node_dir::ClusterModeSource;
use crate::cluster::bootstrap::{NodeBootstrap, load_node_dir};
use crate::cluster::data_files::{check_files_of_service_ports, check_files_of_standalone_server};
use crate::cluster::formation::initial_data::copy_initial_data;
use crate::cluster::settings::options::OptionValues;
use crate::environment::NetOp;
use crate::lifecycle::PauseReason;
use crate::server::Server;
use crate::server::persistence::startup::log_standalone_data_of_other_ports;
use crate::server::settings::options::adopt_options;
use aikv_cluster::formation::{SeedReply, plan_file};
use std::io;
use std::path::PathBuf;

impl Server {
    /// Starts this server in cluster mode.
    ///
    /// # Errors
    /// Fails if the node directory is unusable. Also fails if the node is new and would not load a standalone
    /// server's data, in its data directory or in that of its service port, or would lose its overrides.
    pub(crate) fn start_as_node(&mut self) -> Result<(), String> {
        check_files_of_service_ports(&self.config)?;
        self.check_overrides_are_saved().map_err(|reason| format!("Refusing to start, because {reason}"))?;
        if !self.config.cluster_seeds.is_empty() {
            let dir = self.with_node_dir(|dir| dir.lock(ClusterModeSource::Config))?;
            self.with_mode_switch(|switch| switch.enter_cluster_mode(&dir));
            return self.open_node_with_seeds(dir);
        }
        check_files_of_standalone_server(&self.config)?;
        let source =
            if self.config.cluster_enabled { ClusterModeSource::Config } else { ClusterModeSource::Command };
        let bootstrap = self.with_node_dir(|dir| dir.claim(source))?;
        self.with_mode_switch(|switch| switch.enter_cluster_mode(&bootstrap.dir));
        self.start_cluster_node(bootstrap);
        if source == ClusterModeSource::Command {
            self.if_node(|node, _| node.mark_resumed_implicitly());
        }
        Ok(())
    }

    /// Creates the node's state and the Raft groups, and requests that the network layer start the Raft
    /// thread. The node starts as a replica.
    pub fn start_cluster_node(&mut self, bootstrap: NodeBootstrap) {
        let params = self.with_cluster(|cluster, ctx| cluster.create_node(ctx, bootstrap));
        adopt_options(self, OptionValues::default());
        self.with_users(|users| users.recover_stored_users(&params.dir));
        self.follow_settings();
        // End any write stall left from before a CLUSTER RESET.
        self.end_pause(PauseReason::Backpressure);
        self.lifecycle.set_replica(true);
        self.with_cluster(|cluster, ctx| cluster.update_waiting_for_topology(ctx));
        self.refresh_derived_state();
        self.env.request(NetOp::StartRaftThread(Box::new(params)));
    }

    /// Starts the node in `dir`, at startup or after `CLUSTER RESET`.
    pub(super) fn open_node_with_seeds(&mut self, dir: PathBuf) -> Result<(), String> {
        let path = self.config.dir.join(&dir);
        let describe = |error: io::Error| format!("{}: {error}", path.display());
        let (bootstrap, integrity) = load_node_dir(&self.config, &self.time.clock, dir).map_err(describe)?;
        if !bootstrap.recovered.is_empty() {
            plan_file::remove(&bootstrap.dir).map_err(describe)?;
            check_files_of_standalone_server(&self.config)?;
            self.start_cluster_node(bootstrap);
            return Ok(());
        }
        let has_data = copy_initial_data(&self.config, &bootstrap)?;
        if !has_data && self.config.is_ha_mode() {
            log_standalone_data_of_other_ports(&self.config);
        }
        self.with_cluster(|cluster, ctx| cluster.create_empty_node(ctx, bootstrap, integrity, has_data))
            .map_err(describe)?;
        self.lifecycle.set_replica(true);
        self.refresh_derived_state();
        Ok(())
    }

    /// Handles the result of a [`NetOp::ProbeSeeds`].
    pub(crate) fn on_seed_replies(&mut self, replies: Vec<SeedReply>) {
        let round = self.with_cluster(|cluster, ctx| cluster.finish_round(ctx, replies));
        match self.with_cluster(|cluster, ctx| cluster.decide(ctx, &round)) {
            Ok(None) => {}
            Ok(Some(bootstrap)) => self.start_cluster_node(bootstrap),
            Err(error) => {
                let dir = self.config.dir.display();
                return self.exit_with_error(format!("Cannot write to the node directory in {dir}: {error}"));
            }
        }
        self.with_cluster(|cluster, ctx| cluster.find_members(ctx, &round));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::address::{cluster_port, default_cluster_port};
    use crate::testing::TestServer;
    use aikv_cluster::ids::NodeId;
    use aikv_cluster::node_file::{NodeIdentity, save_cluster_port};
    use aikv_cluster::raft_group::RaftConfig;
    use aikv_cluster::raft_group::safety_rules::SafetyRules;
    use aikv_config::Config;

    fn start_node(config: Config, dir: &std::path::Path) -> Server {
        let mut server = TestServer::new(config).into_inner();
        server.start_cluster_node(NodeBootstrap {
            identity: NodeIdentity { node_id: NodeId::from("a".repeat(40)), ..NodeIdentity::default() },
            recovered: Vec::new(),
            dir: dir.to_owned(),
            format: aikv_cluster::version::PROTOCOL_VERSION,
            raft_config: RaftConfig::default(),
            rules: SafetyRules::default(),
            seed: 7,
        });
        server
    }

    /// No Raft thread runs here, so the node never applies its log.
    #[test]
    fn reset_keeps_the_member_of_a_single_node_that_has_not_applied_its_log() {
        let dir = tempfile::tempdir().expect("create a directory");
        let server = start_node(Config::default(), dir.path());
        let node = server.cluster.node().expect("a node");
        let kept = node.member_to_keep(&server.keyspace).expect("a member to keep");
        assert!(kept.member_id == node.shard.member_id() && !kept.group_id.is_meta());
    }

    /// `tls-cluster` was enabled at runtime on all nodes. After a restart, each node must keep its cluster
    /// port.
    #[test]
    fn cluster_port_survives_enabling_tls_cluster() {
        let dir = tempfile::tempdir().expect("create a directory");
        let port_with_tls = || {
            let config = Config { port: 7000, tls_port: 7100, tls_cluster: true, ..Config::default() };
            let mut server = start_node(config, dir.path());
            server.with_cluster(|_, ctx| cluster_port(ctx))
        };
        assert_eq!(port_with_tls(), default_cluster_port(7100));
        save_cluster_port(dir.path(), default_cluster_port(7000)).expect("write the file");
        assert_eq!(port_with_tls(), default_cluster_port(7000));
    }
}
