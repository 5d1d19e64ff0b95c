//! Lets the replicas of a cluster node continue with a partial resync on any other node of its shard. All
//! members already have the same stream, so they only need its replication ID and a backlog. See "Replicas of
//! a cluster" in `docs/design/replication.md`.

use super::{Primary, new_repl_id};
use crate::cluster::private_record::PrivateRecord;
use aikv_clients::client::CloseMode;
use aikv_db::propagation::{ReplId, ReplIds, ReplOffset};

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

    /// Continues the stream under the ID of a new term, which starts at `offset`. The previous ID stays valid
    /// up to that offset, unless this node's offset or data may differ from what that ID identifies.
    pub(crate) fn switch_repl_id(&mut self, replid: ReplId, offset: ReplOffset) {
        // A replica learns the new ID when it reconnects. A backup takes no stream, and so can finish.
        let streams = self.replication.replicas.iter().filter(|(_, replica)| replica.filter.stream);
        for id in Vec::from_iter(streams.map(|(id, _)| id)) {
            self.close_replica(id, CloseMode::Now);
        }
        if self.repl_stream.end_offset() == offset && self.repl_stream.skipped_writes() == 0 {
            let previous = Some((self.repl_stream.repl_ids().replid.clone(), offset));
            self.repl_stream.set_repl_ids(ReplIds { replid, previous }, offset);
        } else {
            self.close_replicas();
            self.repl_stream.reset(ReplIds { replid, previous: None }, offset);
            self.clients.clamp_write_offsets(offset);
        }
    }

    /// Makes the followers keep a backlog from the leader's first replica on, until the leader frees its own.
    pub(super) fn log_backlog_change(&mut self) {
        let was_kept = self.replication.is_backlog_on_followers;
        let is_kept = if was_kept {
            self.repl_stream.backlog_size() > 0
        } else {
            self.replication.replicas.iter().any(|(_, replica)| replica.filter.stream)
        };
        if is_kept != was_kept {
            self.replication.is_backlog_on_followers = is_kept;
            PrivateRecord::Backlog { is_kept }.append_to(self.repl_stream);
        }
    }

    /// Starts the backlog on all members, for a replica that has not connected yet.
    pub(crate) fn keep_backlog(&mut self) {
        self.apply_backlog_change(true);
        self.replication.no_replicas_since = self.now;
        PrivateRecord::Backlog { is_kept: true }.append_to(self.repl_stream);
    }

    /// Applies [`PrivateRecord::Backlog`] on a follower, which may also have replicas of its own.
    pub(crate) fn apply_backlog_change(&mut self, is_kept: bool) {
        self.replication.is_backlog_on_followers = is_kept;
        let is_needed = is_kept || !self.replication.replicas.is_empty();
        self.repl_stream.set_backlog_size(if is_needed { self.config.repl_backlog_size } else { 0 });
    }
}
