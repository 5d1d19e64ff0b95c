//! WAITAOF on a cluster node, where the Raft WAL takes the place of the AOF. The primary appends an *fsync
//! barrier* to the Raft log, and each member fsyncs its WAL before it acknowledges the barrier. See
//! [`aikv_cluster::raft_group::FSYNC_BARRIER`].

use crate::server::Server;
use aikv_cluster::raft_group::FsyncedOffsets;
use aikv_db::propagation::ReplOffset;

/// The primary's record of the fsyncs in its shard.
#[derive(Default)]
pub(crate) struct WalFsyncs {
    /// True if a client waits for an fsync, and no fsync barrier has been appended for it yet.
    needs_barrier: bool,
    offsets: FsyncedOffsets,
}

impl Server {
    /// Returns true if `appendonly` is in effect: through the AOF or, on a cluster node, through the WAL.
    pub(crate) fn has_append_only_log(&self) -> bool {
        let has_aof = self.persistence.aof.state() != aikv_persistence::persistence::AofState::Off;
        has_aof || (self.cluster.is_some() && self.config.appendonly)
    }

    /// Requests that all members of the shard fsync all writes made so far. Does nothing outside cluster
    /// mode.
    pub(crate) fn request_wal_fsync(&mut self) {
        self.with_cluster(|cluster| cluster.wal_fsyncs.needs_barrier = true);
    }

    /// Appends a requested barrier. Must run immediately before the writes are submitted, so that the barrier
    /// is the last command of a Raft entry.
    pub(super) fn append_fsync_barrier(&mut self) {
        if let Some(cluster) = &mut self.cluster
            && std::mem::take(&mut cluster.wal_fsyncs.needs_barrier)
            && cluster.is_primary()
        {
            self.repl_stream.append_control_command(&[b"PING", b"fsync"]);
        }
    }

    pub(super) fn on_wal_fsynced(&mut self, offsets: FsyncedOffsets) {
        self.with_cluster(|cluster| cluster.wal_fsyncs.offsets = offsets);
        self.process_aof_waits();
        self.process_replica_waits();
    }

    fn fsynced_offsets(&self) -> Option<&FsyncedOffsets> {
        let cluster = self.cluster.as_ref()?;
        Some(&cluster.wal_fsyncs.offsets).filter(|offsets| cluster.shard.term() == Some(offsets.term))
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
