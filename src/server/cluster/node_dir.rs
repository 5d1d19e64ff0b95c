//! Claims a node's directory and recovers its contents. These are the only steps of entering cluster mode
//! that can fail, and they change nothing in the server.

use crate::cluster::address::identifying_port;
use crate::cluster::bootstrap::{NodeBootstrap, load_node_dir, random_hex};
use crate::cluster::version::release_version;
use crate::server::Server;
use aikv_cluster::formation::plan_file;
use aikv_cluster::node_file::{self, INITIAL_SNAPSHOT};
use aikv_persistence::manager::{PersistCtx, Persistence};
use std::io;
use std::path::{Path, PathBuf};

/// The origin of a request for cluster mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterModeSource {
    /// The `cluster-enabled` option.
    Config,
    /// A command such as `CLUSTER MEET`, in this run or an earlier one.
    Command,
}

/// The parts of the server that opening the node directory can read.
pub(super) struct NodeDir<'a, 'ctx> {
    /// The dataset, for the first Raft snapshot.
    ctx: &'a PersistCtx<'ctx>,
    /// The port that identifies the directory.
    port: u16,
}

impl Server {
    pub(super) fn with_node_dir<R>(&mut self, work: impl FnOnce(&NodeDir<'_, '_>) -> R) -> R {
        let port = identifying_port(&self.config, &self.env.process);
        self.with_persistence(|_, ctx| work(&NodeDir { ctx, port }))
    }
}

impl NodeDir<'_, '_> {
    /// Locks the directory, and returns its path relative to the data directory.
    pub(super) fn lock(&self, source: ClusterModeSource) -> Result<PathBuf, String> {
        node_file::lock_node_dir(
            self.port,
            source == ClusterModeSource::Config,
            release_version(self.ctx.config),
        )
        .map_err(|error| format!("{}: {error}", self.ctx.config.dir.display()))
    }

    /// Locks and recovers the directory. After an error, the server keeps its previous mode, including at its
    /// next start.
    pub(super) fn claim(&self, source: ClusterModeSource) -> Result<NodeBootstrap, String> {
        self.ctx.config.check_bus_protection().map_err(|conflict| conflict.reason)?;
        let was_node = node_file::has_node(self.port).map_err(|error| error.to_string())?;
        let dir = self.lock(source)?;
        self.recover(dir.clone()).inspect_err(|_| {
            if source == ClusterModeSource::Command && !was_node {
                node_file::abandon_node_dir(&dir);
            }
        })
    }

    /// Recovers the node identity and Raft members from `dir`. Creates a new identity if the directory has
    /// none.
    pub(super) fn recover(&self, dir: PathBuf) -> Result<NodeBootstrap, String> {
        let path = self.ctx.config.dir.join(&dir);
        let describe = |error: io::Error| format!("{}: {error}", path.display());
        let (mut bootstrap, _) = load_node_dir(self.ctx.config, self.ctx.clock, dir).map_err(describe)?;
        let NodeBootstrap { identity, recovered, dir, .. } = &mut bootstrap;
        plan_file::remove(dir).map_err(describe)?;
        if recovered.is_empty() {
            // After a reset, the nodes of the former cluster must be unable to connect to this one.
            identity.cluster_secret = random_hex(32);
            identity.write(dir).map_err(describe)?;
            self.save_initial_snapshot(dir).map_err(describe)?;
        }
        Ok(bootstrap)
    }

    /// Saves the functions and search indexes of a server that becomes a new node. A node loads only its Raft
    /// snapshot and log, so the functions and indexes would otherwise be lost.
    fn save_initial_snapshot(&self, dir: &Path) -> io::Result<()> {
        if self.ctx.functions.sources().is_empty() && !self.ctx.search.has_definitions() {
            return Ok(());
        }
        Persistence::save_first_raft_snapshot(self.ctx, &dir.join(INITIAL_SNAPSHOT))
    }
}
