//! WAITAOF on a cluster node, where the Raft WAL takes the place of the AOF. The primary appends an *fsync
//! barrier* to the Raft log, and each member fsyncs its WAL before it acknowledges the barrier. See
//! `FSYNC_BARRIER` in `aikv-cluster`.

use super::Cluster;
use super::state::ClusterState;
use aikv_cluster::raft_group::FsyncedOffsets;
use aikv_db::propagation::{ReplOffset, ReplStream};

/// The primary's record of the fsyncs in its shard.
#[derive(Default)]
pub(crate) struct WalFsyncs {
    /// True if a client waits for an fsync, and no fsync barrier has been appended for it yet.
    needs_barrier: bool,
    offsets: FsyncedOffsets,
}

impl ClusterState {
    /// Requests that all members of the shard fsync all writes made so far.
    pub(crate) fn request_wal_fsync(&mut self) {
        self.wal_fsyncs.needs_barrier = true;
    }

    /// Appends a requested barrier. Must run immediately before the writes are submitted, so that the barrier
    /// is the last command of a Raft entry.
    pub(super) fn append_fsync_barrier(&mut self, repl_stream: &mut ReplStream) {
        if std::mem::take(&mut self.wal_fsyncs.needs_barrier) && self.is_primary() {
            repl_stream.append_control_command(&[b"PING", b"fsync"]);
        }
    }

    pub(crate) fn record_wal_fsync(&mut self, offsets: FsyncedOffsets) {
        self.wal_fsyncs.offsets = offsets;
    }
}

impl Cluster {
    fn fsynced_offsets(&self) -> Option<&FsyncedOffsets> {
        let node = self.node.as_ref()?;
        Some(&node.wal_fsyncs.offsets).filter(|offsets| node.shard.term() == Some(offsets.term))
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
