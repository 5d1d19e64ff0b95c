//! This node's pending topology proposals. Each proposal is sent to the metadata leader and retried until
//! this node applies it. Applying the proposal determines its result. A per-node sequence number makes the
//! retries idempotent.

use super::meta_group::{MetaGroup, encode_entry};
use super::{ClusterEvent, MultiRaftReady};
use crate::ids::{MemberId, NodeId, ProposalId};
use crate::message::ClusterMessage;
use crate::raft_group::request_id_base;
use crate::topology::{TopologyChange, TopologyError};

/// Interval at which a pending proposal is resent.
const PROPOSAL_RETRY_US: u64 = 200_000;
/// Time after which a pending proposal fails with [`TopologyError::NoQuorum`].
pub(super) const PROPOSAL_TIMEOUT_US: u64 = 10_000_000;
/// How long a node that is alone in its cluster withholds proposals while it waits for the topology of the
/// cluster that it is joining.
const JOIN_TIMEOUT_US: u64 = 5_000_000;

/// A topology proposal of this node that has not been applied yet.
struct InFlightProposal {
    /// Increases across restarts. Duplicates in the metadata log are detected by this number.
    seq: u64,
    /// The main thread's ID for the result, or `None` if no result is wanted.
    proposal_id: Option<ProposalId>,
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
    /// Proposals are withheld until this time while this node joins another cluster.
    withheld_until_us: Option<u64>,
}

impl Proposals {
    pub(super) fn new(incarnation: u64) -> Proposals {
        Proposals { in_flight: Vec::new(), last_seq: request_id_base(incarnation), withheld_until_us: None }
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
            entry,
            created_us: now_us,
            sent_us: 0,
            sent_to: None,
        });
    }

    /// Withholds proposals until this node has joined another cluster, or the join times out.
    pub(super) fn withhold_for_join(&mut self, now_us: u64) {
        self.withheld_until_us = Some(now_us + JOIN_TIMEOUT_US);
    }

    /// Returns true if a background proposal is pending, that is, one whose result is not reported. The
    /// periodic checks propose nothing in the meantime, because they would repeat the pending change.
    pub(super) fn has_background_proposal(&self) -> bool {
        self.in_flight.iter().any(|proposal| proposal.proposal_id.is_none())
    }

    /// Returns the log entry of the oldest pending proposal.
    pub(super) fn oldest_entry(&self) -> Option<&str> {
        self.in_flight.iter().min_by_key(|proposal| proposal.seq).map(|proposal| proposal.entry.as_str())
    }

    /// Sends the oldest proposal to the metadata leader, unless it was recently sent to the same leader.
    pub(super) fn send(&mut self, meta: &mut MetaGroup, now_us: u64, ready: &mut MultiRaftReady) {
        if meta.topology().nodes.len() == 1
            && self.withheld_until_us.is_some_and(|until_us| now_us < until_us)
        {
            return;
        }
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

    /// Removes an applied proposal. Returns the ID under which its result must be reported, if any.
    pub(super) fn complete(&mut self, seq: u64) -> Option<ProposalId> {
        let pos = self.in_flight.iter().position(|proposal| proposal.seq == seq)?;
        self.in_flight.swap_remove(pos).proposal_id
    }

    /// Fails all proposals, as if they had timed out.
    pub(super) fn fail_all(&mut self, ready: &mut MultiRaftReady) {
        self.expire(0, u64::MAX, ready);
    }

    /// Removes the proposals that have timed out and reports that their outcome is unknown. This includes the
    /// proposals up to `applied_seq`, which reached this node inside a snapshot and so have no result.
    pub(super) fn expire(&mut self, applied_seq: u64, now_us: u64, ready: &mut MultiRaftReady) {
        let overdue = |proposal: &mut InFlightProposal| {
            proposal.seq <= applied_seq || now_us > proposal.created_us + PROPOSAL_TIMEOUT_US
        };
        for proposal_id in self.in_flight.extract_if(.., overdue).filter_map(|proposal| proposal.proposal_id)
        {
            ready
                .events
                .push(ClusterEvent::ProposalResult { proposal_id, result: Err(TopologyError::NoQuorum) });
        }
    }
}
