//! Decides whether the server is healthy. `INFO health`, the health checks and the dashboard report the
//! result. See `docs/reference/monitoring.md`.

mod durability_wait;
mod migrations;
pub(super) mod overrides;
mod replicas;
pub(super) mod risks;
mod source;
pub(super) mod warnings;

use super::Server;
use crate::cluster::Cluster;
use crate::lifecycle::Lifecycle;
use aikv_clients::client::AdmissionFlags;
use aikv_db::propagation::ReplStream;
use aikv_metrics::health::Health;
use aikv_sys::alloc::headroom::Growth;

impl Server {
    /// Returns the current failures, and the warnings of the last second.
    pub(super) fn health(&self) -> Health {
        let relay = self.cluster.service().relay_status();
        Health {
            unready_reason: self.unready_reason().or_else(|| relay.port_failure()),
            cluster_failure: self.cluster.cluster_failure(&self.config),
            capacity_failure: self.capacity_failure(),
            replication_failure: replication_failure(&self.cluster, &self.lifecycle, &self.repl_stream),
            warnings: self.warnings.current().to_vec(),
        }
    }

    /// Returns the age of the running fsync of the Raft log or the AOF, or 0 if none is running.
    pub(super) fn running_fsync_us(&self) -> u64 {
        if self.cluster.is_enabled() {
            return aikv_cluster::wal::running_fsync_time_us();
        }
        self.persistence.aof.running_fsync_us(self.time.now.mono_ns)
    }

    /// Returns why this server has no room for new data. Reads and deletions still work in that state.
    fn capacity_failure(&self) -> Option<&'static str> {
        if self.search.lacks_memory() {
            return Some("a search index needs more memory than maxmemory or the container allows");
        }
        let is_out_of_memory = self.active_checks.contains(AdmissionFlags::MEMORY)
            && self.memory.eviction.is_out_of_memory(&self.keyspace, &self.config);
        if is_out_of_memory {
            return Some("used memory exceeds maxmemory, and no key can be evicted");
        }
        if self.memory.guard.growth() == Growth::Refused {
            return Some("the container has no memory for new data");
        }
        let is_disk_full =
            self.is_out_of_space() || self.cluster.node().is_some_and(|node| node.is_disk_full());
        is_disk_full.then_some("not enough disk space for new data")
    }

    /// Returns why this server rejects requests that it normally serves, or `None` if it is ready.
    pub(crate) fn unready_reason(&self) -> Option<String> {
        if let Some(load) = self.load.as_ref().filter(|_| self.is_loading()) {
            let progress = load.progress();
            let percent = progress.loaded_bytes * 100 / progress.total_bytes.max(1);
            return Some(format!("loading data, {percent}% done"));
        }
        if let Some(error) = self.persistence.write_rejection(&self.config) {
            return Some(error.trim_start_matches("MISCONF ").to_owned());
        }
        let reasons = [
            (self.is_loading(), "loading data"),
            (self.lifecycle.pending_shutdown().is_some(), "shutting down"),
            (self.scripting.scripts.is_busy(), "a script has exceeded busy-reply-threshold"),
            (!self.replication.is_primary_or_connected(), "the link to the primary is down"),
            (
                !self.lifecycle.is_replica()
                    && !self.lifecycle.is_standby()
                    && self.write_rejection().is_some(),
                "fewer replicas are connected than min-replicas-to-write requires",
            ),
        ];
        let reason = reasons.into_iter().find(|(applies, _)| *applies).map(|(_, reason)| reason.to_owned());
        reason
            .or_else(|| self.cluster.node_failure(&self.config, &self.lifecycle))
            .or_else(|| self.users_doubt().map(|doubt| doubt.reason().to_owned()))
            .or_else(|| self.search.unready_reason().map(str::to_owned))
    }
}

/// Returns why a copy of the data is incomplete, although this server serves its clients.
fn replication_failure(cluster: &Cluster, lifecycle: &Lifecycle, stream: &ReplStream) -> Option<String> {
    if cluster.lacks_applying_follower() {
        return Some("no follower can apply this leader's writes; see their server logs".to_owned());
    }
    let count = stream.skipped_writes();
    (count > 0 && lifecycle.is_replica())
        .then(|| format!("this replica skipped {count} of the primary's writes; see the server log"))
}
