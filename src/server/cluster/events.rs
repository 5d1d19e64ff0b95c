//! Handles events from the Raft thread, and replies to the clients that wait for a proposal.

use crate::cluster::Cluster;
use crate::cluster::ha::check_topology_mode;
use crate::cluster::state::ClusterState;
use crate::cluster::state::messages::Continuity;
use crate::cluster::state::proposals::Purpose;
use crate::cluster::version::check_release;
use crate::lifecycle::{Pause, PauseReason};
use crate::server::Server;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{BlockReason, Client};
use aikv_clients::pubsub::SubscriptionKind;
use aikv_cluster::ids::{MemberId, NodeId, ProposalId};
use aikv_cluster::message::MessageBatch;
use aikv_cluster::multi_raft::ClusterEvent;
use aikv_cluster::raft_group::ApplyTask;
use aikv_cluster::topology::{Topology, TopologyError};
use aikv_db::client_id::ClientId;
use aikv_db::command::CmdError;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use std::sync::Arc;

impl Server {
    /// Handles one event from the Raft thread.
    pub fn handle_cluster_event(&mut self, event: ClusterEvent) {
        let Some(node) = self.cluster.node_mut() else { return };
        match event {
            ClusterEvent::Topology(topology) => self.on_topology_change(topology),
            ClusterEvent::TopologyCaughtUp => self.on_topology_caught_up(),
            ClusterEvent::ProposalResult { proposal_id, result } => {
                self.on_proposal_result(proposal_id, &result)
            }
            ClusterEvent::ObservedAddress(host) => {
                self.with_node(|node, ctx| node.announce_at(ctx, Some(host)))
            }
            ClusterEvent::FallbackHost(host) => {
                self.with_node(|node, ctx| node.announce_first_host(ctx, host))
            }
            ClusterEvent::Publish { from, batch } => self.on_message_batch(from, &batch),
            ClusterEvent::IndexesUsed(indexes) => {
                for (db, name) in indexes {
                    self.search.restart_idle_timer(db, &name.0);
                }
            }
            ClusterEvent::MessagesForwarded => {
                node.on_messages_forwarded();
                self.waits().wake(WaitCause::Throttle);
            }
            ClusterEvent::MigrationChunk { from, chunk } => self.handle_import_chunk(&from, chunk),
            ClusterEvent::MigrationAck { migration_id, stream_id, status } => {
                node.handle_import_ack(self.time.now.mono(), migration_id, stream_id, status)
            }
            ClusterEvent::Settings { from, digests } => {
                node.on_settings(from, &digests, self.time.now.mono())
            }
            ClusterEvent::Pong(sent) => node.handle_pong(self.time.now.mono().ms_since(sent)),
            ClusterEvent::FanOut { from, message } => self.cluster.fan_out_mut().receive(from, message),
            ClusterEvent::FollowersAdvanced => self.process_replica_waits(),
            ClusterEvent::WalFsynced(offsets) => self.on_wal_fsynced(offsets),
            ClusterEvent::WriteStall(is_stalled) => self.set_write_stall(is_stalled),
            ClusterEvent::OutOfSpace(is_out_of_space) => {
                node.is_out_of_space = is_out_of_space;
                self.refresh_derived_state();
            }
            ClusterEvent::LeaderChangeEnded => node.on_leader_change_ended(),
            ClusterEvent::RaiseFormat(format) => {
                node.raise_format(format);
                self.refresh_derived_state();
            }
            ClusterEvent::Fatal(error) => self.exit_with_error(error),
            ClusterEvent::ApplyTask { member_id, task } => self.on_apply_task(member_id, task),
        }
    }

    /// Starts or ends the wait of writes for a Raft log that has fallen behind.
    pub fn set_write_stall(&mut self, is_stalled: bool) {
        if is_stalled {
            self.begin_pause(PauseReason::Backpressure, Pause { all: false, until: MonoMs::MAX });
        } else {
            self.end_pause(PauseReason::Backpressure);
        }
    }

    fn on_message_batch(&mut self, from: NodeId, batch: &MessageBatch) {
        // The cached time can precede the arrival of the batch.
        let now = MonoMs::from_ms(self.time.clock.mono_ns() / 1_000_000);
        if let Some(sent_at) = self.cluster.expect_node().find_link_gap(from, batch, now) {
            self.close_subscribers(|client| client.info.created_at <= sent_at);
        }
        if self.cluster.expect_node().on_message_batch(batch) == Continuity::Gap {
            self.close_reader_subscribers();
        }
        let kind = if batch.is_sharded { SubscriptionKind::Shard } else { SubscriptionKind::Channel };
        for message in batch.messages() {
            self.publish_from_node(kind, message.channel, message.text);
        }
    }

    fn on_topology_change(&mut self, topology: Arc<Topology>) {
        if let Err(error) =
            check_topology_mode(&self.config, &topology).and(check_release(&self.config, &topology))
        {
            return self.exit_with_error(error);
        }
        let node = self.cluster.expect_node();
        let lost_slots = node.set_topology(topology);
        node.propose_trim_barrier();
        self.follow_settings();
        if self.keyspace.cluster_version != self.cluster.version() {
            log::info!("The cluster version is {}", self.cluster.version().0);
            self.refresh_derived_state();
        }
        for slot in &lost_slots {
            self.stats.slots.reset_slot(*slot);
        }
        self.notifier().invalidate_slots(&lost_slots);
        self.with_cluster(|cluster, ctx| cluster.update_waiting_for_topology(ctx));
        self.reconcile_slot_migrations();
        self.with_node(|node, ctx| node.record_failed_migrations(ctx));
        self.with_node(ClusterState::follow_definitions);
        self.follow_libraries();
        self.cluster.recheck_shard_jobs(&self.lifecycle);
        self.with_node(|node, ctx| node.announce(ctx));
        self.notifier().end_moved_subscriptions();
        self.redirect_blocked_clients();
        self.with_cluster(Cluster::resume_meets);
        self.waits().resume_postponed_clients();
    }

    fn on_topology_caught_up(&mut self) {
        let knew_users = self.knows_users();
        self.cluster.expect_node().on_topology_caught_up();
        self.follow_settings();
        if !knew_users {
            self.waits().resume_postponed_clients();
        }
    }

    fn on_proposal_result(&mut self, proposal_id: ProposalId, result: &Result<(), TopologyError>) {
        // An applied proposal is a read barrier. So a new primary never serves with outdated users.
        if result.is_ok() {
            self.on_topology_caught_up();
        }
        // Without a quorum, the proposal may or may not have been applied.
        let is_unknown = *result == Err(TopologyError::NoQuorum);
        let node = self.cluster.expect_node();
        let Some(purpose) = node.proposals.take(proposal_id) else { return };
        match purpose {
            Purpose::Migration(client_id, name) if result.is_ok() => {
                self.unblock_with_reply(client_id, is_proposer, |_, client, _| client.reply.bulk_str(&name));
            }
            Purpose::Forget(client_id) if result.is_ok() => {
                node.on_forget_applied(client_id, self.time.now.mono());
            }
            Purpose::Command(client_id) | Purpose::Migration(client_id, _) | Purpose::Forget(client_id) => {
                self.reply_to_proposer(client_id, &result.clone().map_err(|error| error.to_string()));
            }
            Purpose::Transaction(reply) => self.complete_transaction(&reply, result),
            Purpose::Definition(change) => self.on_definition_result(*change, result),
            Purpose::Libraries(call, reply) => match result {
                Ok(()) => self.with_cluster(|cluster, ctx| cluster.confirm_libraries(ctx, *call, reply)),
                Err(error) => self.reply_to_proposer(call.client_id, &Err(error.to_string())),
            },
            // After a failure, `follow_libraries` proposes the adoption again.
            Purpose::Adoption => {}
            Purpose::Settings(attempt) => self.on_settings_result(attempt, result),
            Purpose::Promotion => self.on_promotion_result(result.is_ok()),
            Purpose::TrimBarrier if result.is_ok() => self.trim_migrated_slots(),
            // The next topology change proposes another barrier.
            Purpose::TrimBarrier => {}
            Purpose::ResetBarrier => node.on_reset_barrier(),
            Purpose::Cutover => {
                if self.with_node(|node, ctx| node.on_cutover_result(ctx, is_unknown)) {
                    self.waits().resume_postponed_clients();
                }
            }
            Purpose::CutoverAbort => {
                if self.with_node(|node, ctx| node.on_abort_result(ctx, is_unknown)) {
                    self.waits().resume_postponed_clients();
                }
            }
        }
    }

    fn on_apply_task(&mut self, member_id: MemberId, task: ApplyTask) {
        self.prepare_role_for(member_id, &task);
        self.cluster.expect_node().shard.push_apply_task(task);
        self.run_apply_tasks();
    }

    /// Replies to `CLUSTER FORGET` once the Raft groups have removed the node.
    pub(crate) fn forget_cron(&mut self) {
        let Some(node) = self.cluster.node_mut() else { return };
        for client_id in node.take_due_forgets(self.time.now.mono()) {
            self.reply_to_proposer(client_id, &Ok(()));
        }
    }

    pub(super) fn reply_to_proposer(&mut self, id: ClientId, result: &Result<(), String>) {
        let write = |server: &mut Server, client: &mut Client, _: &BlockReason| match result {
            Ok(()) => client.reply.ok(),
            Err(error) => server.reply_error(client, &CmdError::text(error.clone())),
        };
        self.unblock_with_reply(id, is_proposer, write);
    }
}

pub(super) fn is_proposer(reason: &BlockReason) -> bool {
    matches!(reason, BlockReason::Cluster)
}
