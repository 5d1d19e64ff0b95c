//! Proposal IDs, and the clients that wait for the result of a topology proposal.

use crate::client_id::ClientId;
use aikv_cluster::ids::{NodeId, ProposalId};
use aikv_cluster::topology::Topology;
use aikv_sys::clock::MonoMs;

/// A request that is complete once its topology proposal is applied or rejected.
struct PendingProposal {
    id: ProposalId,
    /// The blocked client, or `None` if no client expects a reply.
    client: Option<ClientId>,
    /// For `CLUSTER MEET`: the node that must appear in the topology before the client gets its reply, and
    /// the deadline for that. Takes precedence over `deadline`.
    awaited_node: Option<(NodeId, MonoMs)>,
    /// When the client gets a timeout error. `None` sets no deadline here.
    deadline: Option<MonoMs>,
}

/// Allocates proposal IDs and tracks the requests that wait for a result.
#[derive(Default)]
pub struct PendingProposals {
    pending: Vec<PendingProposal>,
    last_id: u64,
}

impl PendingProposals {
    /// Allocates a proposal ID. IDs start at 1.
    pub(super) fn next_id(&mut self) -> ProposalId {
        self.last_id += 1;
        ProposalId(self.last_id)
    }

    /// Registers `client` as waiting for a proposal result and returns the new proposal ID.
    pub fn add(&mut self, client: ClientId) -> ProposalId {
        self.push(Some(client), None)
    }

    /// Like [`PendingProposals::add`], for a request that times out and may have no blocked client.
    pub(crate) fn add_with_deadline(&mut self, client: Option<ClientId>, deadline: MonoMs) -> ProposalId {
        self.push(client, Some(deadline))
    }

    fn push(&mut self, client: Option<ClientId>, deadline: Option<MonoMs>) -> ProposalId {
        let id = self.next_id();
        self.pending.push(PendingProposal { id, client, awaited_node: None, deadline });
        id
    }

    /// Makes a request wait until `node_id` is in the topology, instead of for its proposal result.
    pub(crate) fn await_node(&mut self, proposal_id: ProposalId, node_id: NodeId, deadline: MonoMs) {
        if let Some(pending) = self.pending.iter_mut().find(|pending| pending.id == proposal_id) {
            pending.awaited_node = Some((node_id, deadline));
        }
    }

    /// Removes the requests that are complete and returns their clients. A request that waits for a node is
    /// complete once that node is in the topology. Any other request is complete if its proposal ID matches.
    pub(super) fn take_completed(
        &mut self,
        proposal_id: Option<ProposalId>,
        topology: &Topology,
    ) -> Vec<ClientId> {
        let is_complete = |pending: &mut PendingProposal| match &pending.awaited_node {
            Some((node_id, _)) => topology.nodes.contains_key(node_id),
            None => proposal_id == Some(pending.id),
        };
        self.pending.extract_if(.., is_complete).filter_map(|pending| pending.client).collect()
    }

    /// Returns the proposal IDs of the requests whose deadline has passed. These requests stop waiting for a
    /// node, and the caller must complete them.
    pub(crate) fn time_out(&mut self, now: MonoMs) -> Vec<ProposalId> {
        let mut timed_out = Vec::new();
        for pending in &mut self.pending {
            let deadline = pending.awaited_node.as_ref().map(|(_, deadline)| *deadline).or(pending.deadline);
            if deadline.is_some_and(|deadline| deadline <= now) {
                pending.awaited_node = None;
                timed_out.push(pending.id);
            }
        }
        timed_out
    }

    /// Returns the proposal ID and the client of every request that has a blocked client.
    pub(crate) fn blocked_clients(&self) -> impl Iterator<Item = (ProposalId, ClientId)> {
        self.pending.iter().filter_map(|pending| Some((pending.id, pending.client?)))
    }
}
