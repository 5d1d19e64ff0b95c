//! The versions of this node and of its cluster. `aikv_cluster::version` explains them.

use super::Cluster;
use super::state::ClusterState;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::topology::Topology;
use aikv_cluster::version::{NodeVersions, PROTOCOL_VERSION, write_format};
use aikv_config::{ClusterVersion, Config};
use aikv_sys::log;

/// Returns the newest version that this server announces.
pub(crate) fn release_version(config: &Config) -> ClusterVersion {
    config.debug.release.unwrap_or(PROTOCOL_VERSION)
}

/// Fails if the cluster uses features that this release lacks. The format of the directory normally prevents
/// that, unless the directory is an old copy.
pub(crate) fn check_release(config: &Config, topology: &Topology) -> Result<(), String> {
    let (release, required) = (release_version(config), topology.cluster_version());
    if release >= required {
        return Ok(());
    }
    Err(format!(
        "The cluster has version {required}, and this release supports only version {release}. Start this \
         node with the release of the other nodes"
    ))
}

impl ClusterState {
    /// Records the versions, and passes them on for the node's reports.
    pub(super) fn set_versions(&mut self, versions: NodeVersions) {
        self.versions = versions;
        self.send(ClusterRequest::SetVersions(versions));
    }

    pub(crate) fn versions(&self) -> NodeVersions {
        self.versions
    }

    /// Closes the directory to older releases. Blocks for two fsyncs, once per upgrade.
    pub(crate) fn raise_format(&mut self, format: ClusterVersion) {
        if format <= self.versions.format {
            return;
        }
        let dir = self.dir().display();
        if let Err(error) = write_format(self.dir(), format) {
            log::limited!(
                Warn,
                "format errors",
                "The upgrade waits until the file {dir}/format can be written: {error}"
            );
            return;
        }
        log::info!("All nodes run version {format}. Older releases no longer start on the directory {dir}");
        self.set_versions(NodeVersions { format, ..self.versions });
    }
}

impl Cluster {
    /// Returns the version whose features this server may use.
    pub(crate) fn version(&self) -> ClusterVersion {
        self.node.as_ref().map_or(ClusterVersion::STANDALONE, |node| node.topology().cluster_version())
    }

    /// Returns true if this release has features that the cluster may not use yet.
    pub(crate) fn is_upgrading(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.topology().cluster_version() < node.versions.release)
    }
}
