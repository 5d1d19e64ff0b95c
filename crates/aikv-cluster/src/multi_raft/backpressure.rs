//! Node-level reaction to a slow or full disk: a replica takes over from the primary, or client writes stall.
//! Without this reaction, unpersisted entries would fill the memory.

use super::{ClusterEvent, MultiRaft, MultiRaftReady};
use crate::ids::{LogIndex, MemberId, NodeId};
use crate::message::{ClusterMessage, EntrySpan};
use crate::raft_group::{Chunk, RaftGroup};

/// Minimum interval between log messages about write stalls.
const STALL_LOG_INTERVAL_US: u64 = 10_000_000;

impl MultiRaft {
    /// Reports that a member's WAL batch was written. All groups share one WAL thread, so any completed write
    /// resets the disk stall timer of every group.
    pub fn on_persisted(&mut self, member: MemberId, ready_number: Option<u64>, ready: &mut MultiRaftReady) {
        self.with_member(member, ready, |group, out| group.on_persisted(ready_number, out));
        for group in self.groups.filter_mut(RaftGroup::has_pending_write) {
            group.reset_disk_stall_timer();
        }
        let unpersisted = self.groups.current().map(|(_, group)| group.unpersisted_bytes());
        self.largest_write_bytes = self.largest_write_bytes.min(unpersisted.sum());
    }

    /// Reports that a member's own snapshot at `index` is durable.
    pub fn on_snapshot_durable(&mut self, member: MemberId, index: LogIndex) {
        if let Some((_, group)) = self.groups.find_mut(member) {
            group.on_snapshot_durable(index);
        }
    }

    /// Returns true if reading the entries may block, because they are memory-mapped from the WAL.
    pub fn is_offloaded(&self, span: EntrySpan) -> bool {
        self.groups
            .current()
            .any(|(id, group)| id == span.group_id && group.log().is_offloaded(span.first_index))
    }

    /// Replaces a member's entries on the heap with their locations in the WAL.
    pub(super) fn offload(&mut self, member: MemberId, chunks: Vec<Chunk>) {
        if !chunks.is_empty()
            && let Some((_, group)) = self.groups.find_mut(member)
        {
            group.offload(chunks);
        }
    }

    /// Notifies the main thread when client writes must stall or may resume.
    pub(super) fn update_write_stall(&mut self, ready: &mut MultiRaftReady) {
        let stall = self.groups.data().should_stall_writes(self.writes_stalled);
        if std::mem::replace(&mut self.writes_stalled, stall) == stall {
            return;
        }
        ready.events.push(ClusterEvent::WriteStall(stall));
        if stall && self.now_us > self.last_stall_log_us + STALL_LOG_INTERVAL_US {
            self.last_stall_log_us = self.now_us;
            ready
                .log_lines
                .push("Stalling writes until this node's disk or its replicas catch up".to_owned());
        }
    }

    /// Invites replicas to take over if this primary's disk is stalled or much slower than theirs. All
    /// suitable replicas are invited in turn, because some may still be loading their data.
    pub(super) fn invite_faster_successors(&mut self, ready: &mut MultiRaftReady) {
        let group = self.groups.data_mut();
        let successors = group.apply_priorities(group.faster_successors());
        self.invite(successors, ready);
    }

    /// Invites members of this shard to take over. The first one that accepts becomes the primary.
    pub(super) fn invite(&mut self, members: Vec<MemberId>, ready: &mut MultiRaftReady) {
        self.groups.data_mut().record_invitations(&members);
        let shard_id = self.groups.shard_id();
        let node_of = |member| self.groups.meta().topology().shards.get(&shard_id)?.node_of(member);
        let targets = members.into_iter().filter_map(|member| Some((node_of(member)?.clone(), member)));
        ready.messages.extend(targets.map(|(node_id, member_id)| {
            (node_id, ClusterMessage::TransferLeadership { shard_id, member_id, failover: None })
        }));
    }

    /// Accepts the primary's invitation to take over, if this replica is ready to serve.
    pub(super) fn on_failover_invitation(&mut self, primary: &NodeId, ready: &mut MultiRaftReady) {
        let (shard_id, group) = (self.groups.shard_id(), self.groups.data_mut());
        if group.is_ready_to_lead() && !self.health.is_stopping {
            group.accept_leadership();
            ready.log_lines.push("Requesting a failover at the primary's invitation".to_owned());
            ready.messages.push((
                primary.clone(),
                ClusterMessage::TransferLeadership { shard_id, member_id: group.id(), failover: None },
            ));
        }
    }
}
