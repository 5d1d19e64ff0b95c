//! State of the `CLUSTER MEET` handshakes. The protocol is in `server::cluster::meet`.

use crate::config::PrimaryAddress;
use aikv_cluster::ids::ProposalId;
use aikv_sys::clock::MonoMs;

/// After agreeing to join a cluster, a node rejects other handshakes for this long.
const JOIN_EXCLUSION_MS: u64 = 5_000;

/// The handshakes of this node. Each is identified by its proposal ID.
#[derive(Default)]
pub struct MeetState {
    /// Handshakes in progress, each with the other server's client address.
    handshakes: Vec<(ProposalId, PrimaryAddress)>,
    /// Handshakes to repeat, each with the time to do so.
    retries: Vec<(ProposalId, MonoMs)>,
    joining_until: Option<MonoMs>,
}

impl MeetState {
    pub fn begin(&mut self, proposal_id: ProposalId, to: PrimaryAddress) {
        self.handshakes.push((proposal_id, to));
    }

    /// Returns the other server's address, or `None` if the handshake is not in progress.
    pub(crate) fn address(&self, proposal_id: ProposalId) -> Option<&PrimaryAddress> {
        self.handshakes.iter().find(|(id, _)| *id == proposal_id).map(|(_, to)| to)
    }

    /// Ends a handshake. A retry that is still scheduled then does nothing.
    pub fn end(&mut self, proposal_id: ProposalId) {
        self.handshakes.retain(|(id, _)| *id != proposal_id);
    }

    pub(crate) fn schedule_retry(&mut self, proposal_id: ProposalId, at: MonoMs) {
        self.retries.push((proposal_id, at));
    }

    /// Removes the retries that are due and returns their proposal IDs.
    pub(crate) fn take_due_retries(&mut self, now: MonoMs) -> Vec<ProposalId> {
        self.retries.extract_if(.., |(_, at)| *at <= now).map(|(id, _)| id).collect()
    }

    /// Records that this node has agreed to join another cluster.
    pub(crate) fn begin_join(&mut self, now: MonoMs) {
        self.joining_until = Some(now.plus_ms(JOIN_EXCLUSION_MS));
    }

    /// Returns true if this node has recently agreed to join a cluster and must reject other handshakes.
    pub(crate) fn is_joining(&self, now: MonoMs) -> bool {
        self.joining_until.is_some_and(|until| now < until)
    }
}
