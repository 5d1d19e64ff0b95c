//! Transactions that change the topology. EXEC collects the topology changes, and runs all other commands as
//! usual. The changes are then proposed as one batch. When the batch has been decided, the result of each
//! change is inserted into the EXEC reply, and the reply is sent.

use super::events::is_proposer;
use crate::cluster::state::proposals::Purpose;
use crate::cluster::state::transactions::{DataAccess, DeferredReply};
use crate::rejection::reveals_data;
use crate::server::Server;
use aikv_clients::client::multi::MultiQueue;
use aikv_clients::client::{BlockReason, Client, CloseMode};
use aikv_cluster::topology::{TopologyChange, TopologyError};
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
        let purpose = Purpose::Transaction(reply);
        match transaction.reset {
            Some(request) => self.with_node(|node, ctx| node.begin_reset(ctx, request, purpose)),
            None => node.propose_for(purpose, change),
        }
        self.blocked.block(client, BlockReason::Cluster);
        outcome
    }

    /// Sends the EXEC reply once the transaction's topology changes have been decided.
    pub(super) fn complete_transaction(&mut self, reply: &DeferredReply, result: &Result<(), TopologyError>) {
        let node = self.cluster.expect_node();
        if reply.data_access.is_some_and(|access| access.term != node.shard.term()) {
            // This node's role or term has changed since EXEC, so it is unknown whether the transaction's
            // writes have committed. Disconnect the client, like any other client whose reply still waits for
            // a commit when the primary steps down.
            if let Some(index) = self.clients.index_of(reply.client_id) {
                self.close_client(index, CloseMode::Now);
            }
            return;
        }
        let write = |server: &mut Server, client: &mut Client, _: &BlockReason| {
            server.write_exec_reply(client, reply, |index| {
                let own_result = match result {
                    Err(TopologyError::InBatch(results)) => &results[index],
                    same_for_all => same_for_all,
                };
                own_result.as_ref().map_err(ToString::to_string).copied()
            });
            if let Some(access) = reply.data_access {
                // After the client is unblocked, the server holds the reply until the replication stream is
                // durable up to `client.strict_write_offset`.
                client.write_offset = client.write_offset.max(access.end_offset);
                client.strict_write_offset = client.strict_write_offset.max(access.end_offset);
            }
        };
        self.unblock_with_reply(reply.client_id, is_proposer, write);
    }

    /// Sends the result of a `CLUSTER RESET`, as part of the EXEC reply if it ran in a transaction.
    pub(super) fn reply_to_reset(&mut self, purpose: Option<Purpose>, result: &Result<(), String>) {
        if let Some(Purpose::Transaction(reply)) = &purpose {
            let write = |server: &mut Server, client: &mut Client, _: &BlockReason| {
                server.write_exec_reply(client, reply, |_| result.clone());
            };
            self.unblock_with_reply(reply.client_id, is_proposer, write);
        } else if let Some(client_id) = purpose.as_ref().and_then(Purpose::client_id) {
            self.reply_to_proposer(client_id, result);
        }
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
