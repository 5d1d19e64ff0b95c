//! Transactions that change the topology. All other commands run during EXEC as usual. The changes are then
//! proposed as one batch, and the client gets the reply once their results have been inserted into it.

use crate::client::multi::MultiQueue;
use crate::client::{BlockReason, Client, CloseMode};
use crate::command::Outcome;
use crate::command::error::CmdError;
use crate::command::spec::Flags;
use crate::server::Server;
use crate::server::cluster::state::transactions::{DataAccess, DeferredReply};
use crate::server::exec::held_replies::reveals_data;
use aikv_cluster::ids::ProposalId;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::topology::{TopologyChange, TopologyError};

impl Server {
    /// Returns true if a transaction must run through [`Server::exec_topology_transaction`]. A transaction
    /// with a script cannot, because a busy script sends the first part of the reply.
    #[inline]
    pub(crate) fn may_change_topology(&self, queue: &MultiQueue) -> bool {
        let has = |flag| queue.iter().any(|(command, _)| command.has_flag(flag));
        self.cluster.is_some() && has(Flags::ADMIN) && !has(Flags::SCRIPT_RUNNER)
    }

    /// Runs a transaction, and blocks the client if it has changed the topology.
    #[cold]
    pub(crate) fn exec_topology_transaction(&mut self, client: &mut Client, queue: MultiQueue) -> Outcome {
        let accesses_data = queue.iter().any(|(command, _)| reveals_data(command));
        let start = client.reply.mark();
        self.with_cluster(|cluster| cluster.transactions.begin(start));
        client.reply.array(queue.len());
        let outcome = self.exec_queue(client, queue);
        let Some(cluster) = &mut self.cluster else { return outcome };
        let Some(transaction) = cluster.transactions.end() else { return outcome };
        let change = TopologyChange::Batch(transaction.changes);
        if client.close.is_some() {
            // The output buffer limit may have discarded a part of the reply.
            client.reply.clear();
            cluster.propose(change);
            return outcome;
        }
        let access = DataAccess { term: cluster.shard.term(), end_offset: self.repl_stream.end_offset() };
        let reply = DeferredReply {
            client_id: client.id,
            bytes: client.reply.copy_since(start),
            result_offsets: transaction.result_offsets,
            data_access: accesses_data.then_some(access),
        };
        client.reply.rewind(start);
        let proposal_id = cluster.proposals.add(client.id);
        cluster.transactions.defer(proposal_id, reply);
        cluster.send(ClusterRequest::Propose { proposal_id: Some(proposal_id), change });
        self.blocked.block(client, BlockReason::Cluster);
        outcome
    }

    /// Sends the EXEC reply that waits for this proposal. Returns false if there is none.
    pub(super) fn complete_transaction(
        &mut self,
        proposal_id: ProposalId,
        result: &Result<(), TopologyError>,
    ) -> bool {
        let Some(cluster) = &mut self.cluster else { return false };
        let Some(reply) = cluster.transactions.take_deferred(proposal_id) else { return false };
        cluster.proposals.take(proposal_id);
        if reply.data_access.is_some_and(|access| access.term != cluster.shard.term()) {
            // As with a held reply, it is unknown whether the transaction's writes have committed.
            if let Some(index) = self.clients.index_of(reply.client_id) {
                self.close_client(index, CloseMode::Now);
            }
            return true;
        }
        let write = |server: &mut Server, client: &mut Client, _: &BlockReason| {
            let start = client.output_end();
            server.write_exec_reply(client, &reply, result);
            if let Some(access) = reply.data_access {
                // The reply of an unblocked client is held until its write offset is durable.
                client.write_offset = client.write_offset.max(access.end_offset);
                let exec = client.last_command;
                server.hold_reply_without_lease(client, start, exec.into_iter());
            }
        };
        self.unblock_with_reply(reply.client_id, |reason| matches!(reason, BlockReason::Cluster), write);
        true
    }

    fn write_exec_reply(
        &mut self,
        client: &mut Client,
        reply: &DeferredReply,
        result: &Result<(), TopologyError>,
    ) {
        let mut written = 0;
        for (index, offset) in reply.result_offsets.iter().enumerate() {
            client.reply.raw(&reply.bytes[written..*offset]);
            written = *offset;
            let own_result = match result {
                Err(TopologyError::InBatch(results)) => &results[index],
                same_for_all => same_for_all,
            };
            match own_result {
                Ok(()) => client.reply.ok(),
                Err(error) => self.reply_error(client, &CmdError::text(error.to_string())),
            }
        }
        client.reply.raw(&reply.bytes[written..]);
    }
}
