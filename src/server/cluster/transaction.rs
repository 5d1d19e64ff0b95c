//! Transactions that change the topology. EXEC collects the topology changes, and runs all other commands as
//! usual. The changes are then proposed as one batch. When the batch has been decided, the result of each
//! change is inserted into the EXEC reply, and the reply is sent.

use crate::cluster::state::transactions::{DataAccess, DeferredReply};
use crate::rejection::reveals_data;
use crate::server::Server;
use aikv_clients::client::multi::MultiQueue;
use aikv_clients::client::{BlockReason, Client, CloseMode};
use aikv_cluster::ids::ProposalId;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::topology::{TopologyChange, TopologyError};
use aikv_db::client_id::ClientId;
use aikv_db::command::{CmdError, Outcome};

impl Server {
    /// Runs a transaction, and blocks the client if the transaction has changed the topology.
    #[cold]
    pub(crate) fn exec_topology_transaction(&mut self, client: &mut Client, queue: MultiQueue) -> Outcome {
        let accesses_data = queue.iter().any(|(command, _)| reveals_data(command));
        let start = client.reply.mark();
        self.cluster.expect_node().transactions.begin(start, accesses_data);
        client.reply.array(queue.len());
        let outcome = self.exec_queue(client, queue);
        let node = self.cluster.expect_node();
        let Some(transaction) = node.transactions.end() else { return outcome };
        if self.unit.interruption().is_some_and(|interruption| !interruption.is_configured) {
            // The transaction will be undone.
            return outcome;
        }
        let change = TopologyChange::Batch(transaction.changes);
        if client.close.is_some() {
            // The client is closing. Drop the reply, because the output buffer limit may already have
            // discarded part of it.
            client.reply.clear();
            if transaction.reset.is_none() {
                node.propose(change);
            }
            return outcome;
        }
        let access = DataAccess { term: node.shard.term(), end_offset: self.repl_stream.end_offset() };
        let reply = DeferredReply {
            client_id: client.id,
            bytes: client.reply.copy_since(start),
            result_offsets: transaction.result_offsets,
            data_access: accesses_data.then_some(access),
        };
        client.reply.rewind(start);
        let proposal_id = node.proposals.add(client.id);
        node.transactions.defer(proposal_id, reply);
        match transaction.reset {
            Some(request) => self.with_node(|node, ctx| node.begin_reset(ctx, request, proposal_id)),
            None => node.send(ClusterRequest::Propose { proposal_id: Some(proposal_id), change }),
        }
        self.blocked.block(client, BlockReason::Cluster);
        outcome
    }

    /// Sends the EXEC reply that waits for this proposal. Returns false if there is none.
    pub(super) fn complete_transaction(
        &mut self,
        proposal_id: ProposalId,
        result: &Result<(), TopologyError>,
    ) -> bool {
        let node = self.cluster.expect_node();
        let Some(reply) = node.transactions.take_deferred(proposal_id) else { return false };
        node.proposals.take(proposal_id);
        if reply.data_access.is_some_and(|access| access.term != node.shard.term()) {
            // This node's role or term has changed since EXEC, so it is unknown whether the transaction's
            // writes have committed. Disconnect the client, like any other client whose reply still waits for
            // a commit when the primary steps down.
            if let Some(index) = self.clients.index_of(reply.client_id) {
                self.close_client(index, CloseMode::Now);
            }
            return true;
        }
        let write = |server: &mut Server, client: &mut Client, _: &BlockReason| {
            server.write_exec_reply(client, &reply, |index| {
                let own_result = match result {
                    Err(TopologyError::InBatch(results)) => &results[index],
                    same_for_all => same_for_all,
                };
                own_result.as_ref().map_err(ToString::to_string).copied()
            });
            if let Some(access) = reply.data_access {
                // After the client is unblocked, the server holds the reply until the replication stream is
                // durable up to `client.write_offset`.
                client.write_offset = client.write_offset.max(access.end_offset);
            }
        };
        self.unblock_with_reply(reply.client_id, |reason| matches!(reason, BlockReason::Cluster), write);
        true
    }

    /// Sends the result of a `CLUSTER RESET`, as part of the EXEC reply if it ran in a transaction.
    pub(super) fn reply_to_reset(
        &mut self,
        client_id: ClientId,
        exec_reply: Option<DeferredReply>,
        result: &Result<(), String>,
    ) {
        let Some(reply) = exec_reply else { return self.reply_to_proposer(client_id, result) };
        let write = |server: &mut Server, client: &mut Client, _: &BlockReason| {
            server.write_exec_reply(client, &reply, |_| result.clone());
        };
        self.unblock_with_reply(client_id, |reason| matches!(reason, BlockReason::Cluster), write);
    }

    /// Writes the deferred EXEC reply, and inserts the result of each topology change. `result_of` returns
    /// the result of the change with the given index.
    fn write_exec_reply(
        &mut self,
        client: &mut Client,
        reply: &DeferredReply,
        result_of: impl Fn(usize) -> Result<(), String>,
    ) {
        let mut written = 0;
        for (index, offset) in reply.result_offsets.iter().enumerate() {
            client.reply.raw(&reply.bytes[written..*offset]);
            written = *offset;
            match result_of(index) {
                Ok(()) => client.reply.ok(),
                Err(error) => self.reply_error(client, &CmdError::text(error)),
            }
        }
        client.reply.raw(&reply.bytes[written..]);
    }
}
