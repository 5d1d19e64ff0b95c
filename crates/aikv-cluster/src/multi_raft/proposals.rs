//! This node's pending topology proposals. Each proposal is sent to the metadata leader and retried until
//! this node applies it. Applying the proposal determines its result. A per-node sequence number makes the
//! retries idempotent.

use super::meta_group::{MetaGroup, encode_entry};
use super::{ClusterEvent, MultiRaftReady};
use crate::ids::{MemberId, NodeId, ProposalId};
use crate::message::ClusterMessage;
use crate::raft_group::request_id_base;
use crate::topology::{Topology, TopologyChange, TopologyError};

/// Interval at which a pending proposal is resent.
const PROPOSAL_RETRY_US: u64 = 200_000;
/// Time after which a pending proposal fails with [`TopologyError::NoQuorum`].
pub(super) const PROPOSAL_TIMEOUT_US: u64 = 10_000_000;

/// A topology proposal of this node that has not been applied yet.
struct InFlightProposal {
    /// Increases across restarts. Duplicates in the metadata log are detected by this number.
    seq: u64,
    /// The main thread's ID for the result, or `None` if no result is wanted.
    proposal_id: Option<ProposalId>,
    change: TopologyChange,
    /// The encoded log entry.
    entry: String,
    created_us: u64,
    sent_us: u64,
    /// The leader to which the proposal was last sent.
    sent_to: Option<MemberId>,
}

/// The queue of pending proposals.
pub(super) struct Proposals {
    in_flight: Vec<InFlightProposal>,
    last_seq: u64,
    /// Proposals that were rejected because a merge had sealed the topology, each with its rejection error.
    /// They are proposed again after the merge.
    deferred: Vec<(InFlightProposal, TopologyError)>,
}

impl Proposals {
    pub(super) fn new(incarnation: u64) -> Proposals {
        Proposals { in_flight: Vec::new(), last_seq: request_id_base(incarnation), deferred: Vec::new() }
    }

    /// Queues a proposal of the local node `node_id`.
    pub(super) fn push(
        &mut self,
        node_id: &NodeId,
        proposal_id: Option<ProposalId>,
        change: &TopologyChange,
        now_us: u64,
    ) {
        self.last_seq += 1;
        let seq = self.last_seq;
        let entry = encode_entry(node_id, seq, change);
        self.in_flight.push(InFlightProposal {
            seq,
            proposal_id,
            change: change.clone(),
            entry,
            created_us: now_us,
            sent_us: 0,
            sent_to: None,
        });
    }

    /// Queues the deferred proposals again, with their original deadlines.
    pub(super) fn resume_deferred(&mut self, node_id: &NodeId) {
        for (proposal, _) in std::mem::take(&mut self.deferred) {
            self.push(node_id, proposal.proposal_id, &proposal.change, proposal.created_us);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Returns true if a pending change satisfies `predicate`.
    pub(super) fn any(&self, predicate: impl Fn(&TopologyChange) -> bool) -> bool {
        self.in_flight.iter().any(|proposal| predicate(&proposal.change))
    }

    /// Returns true if a background proposal is pending. A background proposal is one whose result is not
    /// reported to the main thread. While one is pending, the periodic checks propose nothing, because they
    /// would repeat its change.
    pub(super) fn has_background_proposal(&self) -> bool {
        self.in_flight.iter().any(|proposal| proposal.proposal_id.is_none())
    }

    /// Returns the log entry of the oldest pending proposal.
    pub(super) fn oldest_entry(&self) -> Option<&str> {
        self.in_flight.iter().min_by_key(|proposal| proposal.seq).map(|proposal| proposal.entry.as_str())
    }

    /// Sends the oldest proposal to the metadata leader, unless it was recently sent to the same leader.
    pub(super) fn send(&mut self, meta: &mut MetaGroup, now_us: u64, ready: &mut MultiRaftReady) {
        let leader_id = meta.group.leader_id();
        // Send one proposal at a time, in order. If a later proposal reached the log first, the earlier one
        // would be discarded as a duplicate.
        let Some(proposal) = self.in_flight.iter_mut().min_by_key(|proposal| proposal.seq) else { return };
        if proposal.sent_to == leader_id && now_us < proposal.sent_us + PROPOSAL_RETRY_US {
            return;
        }
        if meta.group.is_leader() {
            if !meta.group.propose(proposal.entry.as_bytes()) {
                return;
            }
        } else {
            let Some(node_id) = meta.leader_node() else { return };
            ready.messages.push((node_id.clone(), ClusterMessage::Propose(proposal.entry.clone())));
        }
        proposal.sent_us = now_us;
        proposal.sent_to = leader_id;
    }

    /// Removes an applied proposal and reports its result. If the proposal was rejected because a merge is in
    /// progress, and the main thread awaits the result, defers the proposal instead.
    pub(super) fn complete(
        &mut self,
        seq: u64,
        result: Result<(), TopologyError>,
        ready: &mut MultiRaftReady,
    ) {
        let Some(pos) = self.in_flight.iter().position(|proposal| proposal.seq == seq) else { return };
        let proposal = self.in_flight.swap_remove(pos);
        match result {
            Err(error @ TopologyError::Merging(_)) if proposal.proposal_id.is_some() => {
                self.deferred.push((proposal, error));
            }
            result => proposal.report(result, ready),
        }
    }

    /// Reports success for the proposals up to `seq` whose success is evident from `topology`. A snapshot
    /// contains no results, and after a takeover, the other nodes start from one.
    pub(super) fn complete_from_snapshot(
        &mut self,
        seq: u64,
        topology: &Topology,
        ready: &mut MultiRaftReady,
    ) {
        let has_succeeded = |change: &TopologyChange| match change {
            // A topology that is sealed for a merge rejects even this change.
            TopologyChange::Noop => topology.merging_into.is_none(),
            TopologyChange::ForceNewShard { new_shard_id, .. } => topology.shards.contains_key(new_shard_id),
            _ => false,
        };
        for proposal in self.in_flight.extract_if(.., |it| it.seq <= seq && has_succeeded(&it.change)) {
            proposal.report(Ok(()), ready);
        }
    }

    /// Removes the proposals up to `seq` after this node has switched to another metadata group. The old
    /// group applied them, but this node will never see their results.
    pub(super) fn abandon_up_to(&mut self, seq: u64, ready: &mut MultiRaftReady) {
        for proposal in self.in_flight.extract_if(.., |proposal| proposal.seq <= seq) {
            proposal.report(Err(TopologyError::ChangedDuringMerge), ready);
        }
    }

    /// Fails all proposals, as if they had timed out.
    pub(super) fn fail_all(&mut self, ready: &mut MultiRaftReady) {
        self.expire(0, u64::MAX, ready);
    }

    /// Removes the proposals from before `cutoff_us` and reports their outcome as unknown. Also removes the
    /// proposals up to `applied_seq`, and reports their outcome as unknown too. Their effects reached this
    /// node inside a snapshot, so this node never saw their results.
    pub(super) fn expire(&mut self, applied_seq: u64, cutoff_us: u64, ready: &mut MultiRaftReady) {
        let is_overdue = |proposal: &InFlightProposal| proposal.created_us < cutoff_us;
        for proposal in
            self.in_flight.extract_if(.., |proposal| proposal.seq <= applied_seq || is_overdue(proposal))
        {
            proposal.report(Err(TopologyError::NoQuorum), ready);
        }
        for (proposal, error) in self.deferred.extract_if(.., |(proposal, _)| is_overdue(proposal)) {
            proposal.report(Err(error), ready);
        }
    }
}

impl InFlightProposal {
    fn report(self, result: Result<(), TopologyError>, ready: &mut MultiRaftReady) {
        let event = |proposal_id| ClusterEvent::ProposalResult { proposal_id, result };
        ready.events.extend(self.proposal_id.map(event));
    }
}
