//! The fsync policy and WAITAOF on a cluster node, where the Raft WAL takes the place of the AOF. The primary
//! appends an *fsync barrier* to the Raft log, and each member fsyncs its WAL before it acknowledges the
//! barrier. See `FSYNC_BARRIER` in `aikv-cluster`.

use super::Cluster;
use super::state::ClusterState;
use aikv_cluster::raft_group::FsyncedOffsets;
use aikv_cluster::wal::FsyncPolicy;
use aikv_config::{Appendfsync, ClusterVersion, Config};
use aikv_db::propagation::{ReplOffset, ReplStream};

/// The primary's record of the fsyncs in its shard.
#[derive(Default)]
pub(crate) struct WalFsyncs {
    /// True if a client waits for an fsync, and no fsync barrier has been appended for it yet.
    needs_barrier: bool,
    offsets: FsyncedOffsets,
}

impl WalFsyncs {
    /// Requests that all members of the shard fsync all writes made so far.
    pub(crate) fn request_barrier(&mut self) {
        self.needs_barrier = true;
    }
}

impl ClusterState {
    /// Returns when and how the WAL must be fsynced.
    pub(crate) fn wanted_fsync_policy(&self, config: &Config) -> FsyncPolicy {
        if self.versions.format >= ClusterVersion::V7 && config.wants_journal(|| self.suits_journal) {
            FsyncPolicy::Journal
        } else if config.appendfsync == Appendfsync::Always {
            FsyncPolicy::Always
        } else {
            FsyncPolicy::EverySecond
        }
    }

    /// Appends a requested barrier. Must run immediately before the writes are submitted, so that the barrier
    /// is the last command of a Raft entry.
    pub(super) fn append_fsync_barrier(&mut self, repl_stream: &mut ReplStream) {
        let Some(primary) = self.shard.primary_term_mut() else { return };
        if std::mem::take(&mut primary.wal_fsyncs.needs_barrier) && self.is_primary() {
            repl_stream.append_control_command(&[b"PING", b"fsync"]);
        }
    }
}

impl Cluster {
    /// Ignores a late report for a term that has ended.
    pub(crate) fn record_wal_fsync(&mut self, offsets: FsyncedOffsets) {
        if let Some(primary) = self.primary_term_mut().filter(|primary| primary.term() == offsets.term) {
            primary.wal_fsyncs.offsets = offsets;
        }
    }

    fn fsynced_offsets(&self) -> Option<&FsyncedOffsets> {
        Some(&self.primary_term()?.wal_fsyncs.offsets)
    }

    /// Returns the offset up to which this node's WAL is known to be fsynced.
    pub(crate) fn wal_fsynced_offset(&self) -> ReplOffset {
        ReplOffset(self.fsynced_offsets().map_or(0, |offsets| offsets.primary))
    }

    /// Counts the replicas of the shard whose WAL is known to be fsynced up to `offset`.
    pub(crate) fn count_fsynced_shard_replicas(&self, offset: ReplOffset) -> usize {
        let replicas = self.fsynced_offsets().into_iter().flat_map(|offsets| &offsets.replicas);
        replicas.filter(|fsynced| **fsynced >= offset.0).count()
    }
}
