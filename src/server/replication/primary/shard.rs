//! Lets the replicas of a cluster node continue with a partial resync on any other node of its shard. All
//! members already have the same stream, so they only need its replication ID and a backlog. See "Replicas of
//! a cluster" in `docs/design/replication.md`.

use super::{Primary, new_repl_id};
use crate::cluster::private_record::PrivateRecord;
use aikv_clients::client::CloseMode;
use aikv_db::propagation::{ReplId, ReplIds, ReplOffset};
use aikv_persistence::replication::BacklogUse;

impl Primary<'_> {
    /// Gives the stream of a new leader its own replication ID.
    pub(crate) fn begin_term(&mut self) {
        self.switch_repl_id(new_repl_id(), self.repl_stream.end_offset());
        self.repl_stream.set_skipped_writes(0);
        // The replicas of the previous leader get all of `repl-backlog-ttl` to return.
        self.replication.no_replicas_since = self.now;
    }

    /// Appends the replication ID to the log. The record must start an entry, because a follower compares the
    /// offset with its own before it has added that entry to its stream.
    pub(crate) fn log_repl_id(&mut self) {
        let replid = self.repl_stream.repl_ids().replid.clone();
        let record = PrivateRecord::ReplId { replid: &replid, offset: self.repl_stream.end_offset() };
        record.append_to(self.repl_stream);
    }

    /// Continues the stream under the ID of a new term, which starts at `offset`. The earlier IDs stay valid
    /// up to their ends, unless this node's offset or data may differ from what they identify.
    pub(crate) fn switch_repl_id(&mut self, replid: ReplId, offset: ReplOffset) {
        // A replica learns the new ID when it reconnects. A backup takes no stream, and so can finish.
        let streams = self.replication.replicas.iter().filter(|(_, replica)| replica.filter.stream);
        for id in Vec::from_iter(streams.map(|(id, _)| id)) {
            self.close_replica(id, CloseMode::Now);
        }
        if self.repl_stream.end_offset() == offset && self.repl_stream.skipped_writes() == 0 {
            self.repl_stream.push_repl_id(replid);
        } else {
            self.close_replicas();
            self.repl_stream.reset(ReplIds { replid, previous: None }, offset);
            self.clients.clamp_write_offsets(offset);
        }
    }

    /// Records the most demanding replica since the backlog was created.
    pub(super) fn update_backlog_use(&mut self) {
        let replicas = self.replication.replicas.iter().filter(|(_, replica)| replica.filter.stream);
        let uses =
            replicas.map(|(_, it)| if it.is_standby() { BacklogUse::Standby } else { BacklogUse::Replicas });
        let highest = uses.fold(self.replication.backlog_use, Ord::max);
        self.set_backlog_use(if self.repl_stream.backlog_size() == 0 { BacklogUse::None } else { highest });
    }

    /// Makes the followers keep the same backlog as this leader.
    pub(crate) fn set_backlog_use(&mut self, backlog_use: BacklogUse) {
        if std::mem::replace(&mut self.replication.backlog_use, backlog_use) != backlog_use && self.is_node {
            PrivateRecord::Backlog(backlog_use).append_to(self.repl_stream);
        }
    }
}
