//! A primary's side of the Raft log: submits executed writes, and releases what waits for their commit.

use crate::server::Server;
use aikv_cluster::raft_group::FsyncedOffsets;
use aikv_db::propagation::{ReplOffset, SinkAck};

impl Server {
    /// Submits newly executed writes to the Raft thread as log entries, and starts a requested Raft snapshot.
    /// Called once per event loop iteration, and only in cluster mode.
    pub(crate) fn submit_executed_writes(&mut self) {
        self.forward_unit_messages();
        self.with_node(|node, ctx| {
            node.submit_writes(ctx);
            node.release_messages(ctx);
        });
        let node = self.cluster.expect_node();
        node.replay_cost.add_writes(std::mem::take(&mut self.unit.write_ns));
        if node.snapshots.is_requested() && !self.persistence.has_child() && !self.scripting.is_suspended() {
            self.start_raft_snapshot();
        }
    }

    /// Releases the replies that were waiting for the replication stream to commit up to `offset`.
    pub(super) fn on_writes_committed(&mut self, offset: ReplOffset) {
        let node = self.cluster.expect_node();
        let Some(primary) = node.shard.primary_term_mut() else { return };
        let latency_ns =
            primary.commit_times.on_committed(offset, self.time.now.mono_ns, &mut node.stats.commits);
        self.repl_stream.ack(primary.sink(), SinkAck::Fsynced(offset));
        self.record_latency("raft-commit", latency_ns / 1_000_000);
        self.clients.release_held_replies(self.repl_stream.durable_offset());
        self.process_aof_waits();
        self.with_node(|node, ctx| {
            node.release_messages(ctx);
            node.maybe_propose_cutover(ctx);
            node.maybe_report_pause(ctx);
        });
    }

    pub(super) fn on_wal_fsynced(&mut self, offsets: FsyncedOffsets) {
        self.cluster.record_wal_fsync(offsets);
        self.process_aof_waits();
        self.process_replica_waits();
    }
}
