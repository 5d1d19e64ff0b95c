//! Runs the apply tasks of the Raft thread in their order, and applies committed entries on a replica.

use crate::cluster::handover::Handover;
use crate::server::Server;
use aikv_clients::client::{Client, ClientRole, Clients};
use aikv_cluster::ids::LogIndex;
use aikv_cluster::raft_group::{ApplyResult, ApplyTask, Payload};
use aikv_db::propagation::ReplOffset;
use aikv_db::propagation::ReplStream;
use aikv_db::resp::QueryBuffer;
use aikv_sys::clock::MonoMs;

/// A larger Raft entry goes to the parser in parts.
const PARSED_PART_BYTES: usize = 256 << 10;

impl Server {
    /// Runs the queued apply tasks. Stops while data is loading or a busy script is suspended.
    pub(crate) fn run_apply_tasks(&mut self) {
        // No event reports that a follower has caught up. Without this check, a new change of a user would
        // count as one that the node has missed while it was down, and a read round would not end.
        self.with_users(|users| users.update_stored_users());
        while !self.lifecycle.is_loading()
            && !self.scripting.is_suspended()
            && let Some(task) = self.cluster.node_mut().and_then(|node| node.shard.pop_apply_task())
        {
            match task {
                ApplyTask::Apply { .. } | ApplyTask::BecomePrimary(_) | ApplyTask::Pause(_)
                    if self.cluster.is_halted() => {}
                ApplyTask::Apply { payloads, last_index } => self.apply_entries(&payloads, last_index),
                ApplyTask::Committed(offset) => self.on_writes_committed(ReplOffset(offset)),
                ApplyTask::ServeReads(result) => self.end_read_round(result),
                ApplyTask::BecomePrimary(term) => self.on_elected(term),
                ApplyTask::Pause(term) => self.pause_for_transfer(term),
                ApplyTask::StepDown(term) => self.on_deposed(term),
                ApplyTask::LoadSnapshot(snapshot) => self.load_raft_snapshot(&snapshot),
                ApplyTask::SaveSnapshot(request_id) => {
                    self.cluster.expect_node().snapshots.request(request_id)
                }
            }
        }
        self.with_users(|users| users.update_stored_users());
    }

    /// Applies the commands in committed Raft entries and forwards them to this node's replication stream.
    /// Stops at an entry that halts the node.
    fn apply_entries(&mut self, entries: &[Payload], last_index: LogIndex) {
        let (mut client, mut input) =
            (new_log_client(&self.repl_stream, self.time.now.mono()), QueryBuffer::new());
        for entry in entries {
            self.cluster.expect_node().shard.record_applied(entry.index - 1);
            *self.cluster.handover_mut() = Handover::default();
            // In parts, a transaction is not buffered twice, and a big argument becomes the value itself.
            let mut parts = entry.data.chunks(PARSED_PART_BYTES);
            while client.close.is_none() {
                if !input.has_more() {
                    let Some(part) = parts.next() else { break };
                    input.feed(part);
                }
                self.apply_replicated_batch(&mut client, &mut input);
            }
            let is_complete = client.close.is_none() && client.multi.is_none() && !input.needs_processing();
            if !is_complete && !self.cluster.is_halted() {
                let cause = "a command or a transaction is incomplete".to_owned();
                self.with_cluster(|cluster, ctx| cluster.try_skip_write(ctx, cause));
            }
            if self.cluster.is_halted() {
                return self.with_primary(|primary| primary.close_replicas());
            }
            self.repl_stream.forward(&entry.data, client.db);
            if !is_complete {
                // The rest of a skipped entry must not affect the next one.
                (client, input) =
                    (new_log_client(&self.repl_stream, self.time.now.mono()), QueryBuffer::new());
            }
        }
        self.repl_stream.trim();
        let node = self.cluster.expect_node();
        node.shard.record_applied(last_index);
        node.send_apply_result(ApplyResult::Applied(last_index));
    }

    /// Reports to the Raft thread whether a client would notice if this node applied the log late.
    pub(in crate::server) fn observers_cron(&mut self) {
        let Some(node) = self.cluster.node_mut() else { return };
        let has_observer = self.pubsub.client_count() > 0
            || self.tracking.client_count() > 0
            || !self.replication.replicas.is_empty()
            || (self.lifecycle.is_replica() && !self.blocked.has_no_blocked_keys())
            || self.clients.iter().any(|client| client.flags.readonly);
        if has_observer {
            node.record_observer(self.time.now.mono());
        } else {
            node.expire_observers(self.time.now.mono());
        }
    }
}

/// Returns a client for the commands of the Raft log. It continues in the database that the previous
/// entry selected, because an entry need not start with a SELECT.
fn new_log_client(stream: &ReplStream, now: MonoMs) -> Box<Client> {
    let mut client = Clients::internal(now);
    client.role = ClientRole::Primary;
    client.db = stream.selected_db();
    client
}
