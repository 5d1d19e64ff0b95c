//! The topology proposals whose results this node waits for, each with its [`Purpose`].

use super::transactions::DeferredReply;
use crate::cluster::fan_out::coordinator::ClusterCall;
use crate::cluster::fan_out::definitions::ProposedChange;
use crate::cluster::settings::changes::Attempt;
use aikv_cluster::ids::ProposalId;
use aikv_db::client_id::ClientId;
use std::collections::BTreeMap;
use std::mem::discriminant;

/// Why a proposal was made. `Server::on_proposal_result` has the next step for each purpose.
pub(crate) enum Purpose {
    /// A command that replies with OK.
    Command(ClientId),
    /// A command that starts a slot migration, and replies with this ID of the migration.
    Migration(ClientId, String),
    /// `CLUSTER FORGET`, whose reply also waits for the Raft groups.
    Forget(ClientId),
    /// The topology changes of a transaction.
    Transaction(DeferredReply),
    /// A change of the index definitions.
    Definition(Box<ProposedChange>),
    /// A command that changes the function libraries, with its reply.
    Libraries(Box<ClusterCall>, Vec<u8>),
    /// Hands this shard's earlier function libraries to the topology.
    Adoption,
    /// The first command in the queue of changes to users and options.
    Settings(Attempt),
    /// Records this node as the primary of its shard.
    Promotion,
    /// A no-op that precedes the deletion of the keys in migrated slots.
    TrimBarrier,
    /// A no-op after which the topology shows any `CLUSTER FORGET` from before a `CLUSTER RESET`.
    ResetBarrier,
    /// Gives the slots of the running import to this shard.
    Cutover,
    /// Invalidates the cutover attempt of the running export.
    CutoverAbort,
}

impl Purpose {
    /// Returns `None` for the purposes of which a node pursues only one at a time.
    pub(crate) fn client_id(&self) -> Option<ClientId> {
        match self {
            Purpose::Command(id) | Purpose::Migration(id, _) | Purpose::Forget(id) => Some(*id),
            Purpose::Transaction(reply) => Some(reply.client_id),
            Purpose::Definition(change) => Some(change.client_id()),
            Purpose::Libraries(call, _) => Some(call.client_id),
            Purpose::Settings(_)
            | Purpose::Adoption
            | Purpose::Promotion
            | Purpose::TrimBarrier
            | Purpose::ResetBarrier
            | Purpose::Cutover
            | Purpose::CutoverAbort => None,
        }
    }
}

#[derive(Default)]
pub(crate) struct PendingProposals {
    purposes: BTreeMap<ProposalId, Purpose>,
    last_id: u64,
}

impl PendingProposals {
    /// Returns the ID for a new proposal. A proposal without a client supersedes an earlier one with the same
    /// purpose. So the late result for an abandoned promotion, reset or cutover cannot advance the next one.
    pub(crate) fn add(&mut self, purpose: Purpose) -> ProposalId {
        if purpose.client_id().is_none() {
            self.purposes.retain(|_, earlier| discriminant(earlier) != discriminant(&purpose));
        }
        self.last_id += 1;
        self.purposes.insert(ProposalId(self.last_id), purpose);
        ProposalId(self.last_id)
    }

    /// Returns `None` if the proposal has been superseded.
    pub(crate) fn take(&mut self, proposal_id: ProposalId) -> Option<Purpose> {
        self.purposes.remove(&proposal_id)
    }

    pub(crate) fn purposes(&self) -> impl Iterator<Item = &Purpose> {
        self.purposes.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_proposal_without_a_client_supersedes_its_predecessor() {
        let (mut proposals, command) =
            (PendingProposals::default(), |id| Purpose::Command(ClientId::new(id)));
        let ids = [Purpose::Promotion, Purpose::Cutover, command(1), command(2), Purpose::Promotion]
            .map(|purpose| proposals.add(purpose));
        assert_eq!(ids.map(|id| proposals.take(id).is_some()), [false, true, true, true, true]);
    }
}
