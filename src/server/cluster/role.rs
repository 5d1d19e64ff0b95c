//! Every change of a node's role in its shard, with all steps that the main thread takes for it. The Raft
//! thread decides who leads, and reports that in apply tasks. A node starts as a replica.
//!
//! ```text
//! replica --on_elected--> promoting --begin_term--> primary --pause_for_transfer--> transferring
//!    ^                                               |   ^                            |   |
//!    |                                               |   +--------resume_term---------+   |
//!    +-------------------step_down-------------------+------------------------------------+
//! ```
//!
//! After a crash of the primary, its successor runs `on_elected` and `begin_term`. In a planned change, the
//! primary first runs `pause_for_transfer`, which ends the log with a [`Handover`], and then `step_down`.
//! The state that ends with a term belongs in [`PrimaryTerm`], where it needs no step here.
//!
//! [`PrimaryTerm`]: crate::cluster::state::primary_term::PrimaryTerm

// A part of an `EndedTerm` or a `Handover` without its step must not compile.
#![deny(unused_variables, unused_must_use, dead_code)]

use crate::cluster::ha::session_move::CloseReason;
use crate::cluster::handover::Handover;
use crate::cluster::private_record::PrivateRecord;
use crate::cluster::settings::options::OptionValues;
use crate::cluster::state::ClusterState;
use crate::cluster::state::messages::Continuity;
use crate::cluster::state::primary_term::EndedTerm;
use crate::cluster::state::proposals::Purpose;
use crate::cluster::state::shard::RoleKey;
use crate::lifecycle::{Pause, PauseReason};
use crate::server::Server;
use crate::server::commands::diagnostics::hotkeys::cpu_time;
use crate::server::settings::options::put_into_effect;
use aikv_clients::client::{BlockReason, Client};
use aikv_cluster::ids::{MemberId, Term};
use aikv_cluster::raft_group::{ApplyResult, ApplyTask};
use aikv_cluster::topology::TopologyChange;
use aikv_db::propagation::{SinkAck, SinkKind};
use aikv_sys::clock::MonoMs;

/// The error for a busy script that is aborted because this node becomes or stops being the primary.
const PRIMARY_CHANGED: &str = "Script aborted: the primary of this shard has changed";

/// Keeps the [`RoleKey`] where only this file can use it.
pub(in crate::server) struct RoleOwner {
    key: RoleKey,
}

impl RoleOwner {
    pub(in crate::server) fn new(key: RoleKey) -> RoleOwner {
        RoleOwner { key }
    }
}

impl Server {
    /// Runs when an apply task for `member_id` arrives. Ends a busy script that would delay a change of role,
    /// and follows a move to another shard.
    pub(super) fn prepare_role_for(&mut self, member_id: MemberId, task: &ApplyTask) {
        let node = self.cluster.expect_node();
        let changes_primary = match task {
            ApplyTask::BecomePrimary(_) => !node.is_primary(),
            ApplyTask::StepDown(_) | ApplyTask::LoadSnapshot(_) => true,
            _ => false,
        };
        let changes_shard = node.shard.member_id() != member_id;
        let stuck_ms = self.time.now.mono().ms_since(self.cron.progress_at);
        let loses_leadership = matches!(task, ApplyTask::StepDown(_)) && node.shard.term().is_some();
        let is_stuck = (1..=stuck_ms).contains(&self.config.cluster_stuck_timeout);
        if loses_leadership && (is_stuck || self.lifecycle.is_shutting_down()) {
            self.scripting.undo_suspended();
        }
        if changes_shard || changes_primary {
            self.scripting.kill_suspended(PRIMARY_CHANGED);
        }
        if changes_shard {
            node.shard.switch_member(&self.role.key, member_id);
            self.cluster.read_rounds_mut().reset();
            self.step_down();
        }
    }

    // ---- becoming primary ----

    /// Runs when this node leads in `term` and has applied all earlier entries, or when its transfer fails.
    pub(super) fn on_elected(&mut self, term: Term) {
        if self.cluster.expect_node().shard.term() == Some(term) {
            self.resume_term(term);
        } else {
            self.propose_promotion(term);
        }
    }

    /// Proposes recording this node as the shard's primary for `term`.
    ///
    /// A new leader must wait for this proposal before it serves clients, for two reasons. First, the
    /// leader's copy of the topology may lack changes that the shard's committed entries depend on. Applying
    /// the proposal brings that copy up to date. Second, once the proposal is applied, a previous primary can
    /// no longer give slots away.
    fn propose_promotion(&mut self, term: Term) {
        let node = self.cluster.expect_node();
        let change = match node.shard_id() {
            Some(shard_id) => {
                TopologyChange::SetPrimary { shard_id, member_id: node.shard.member_id(), term }
            }
            None => TopologyChange::Noop,
        };
        node.propose_for(Purpose::Promotion, change);
        node.shard.begin_promotion(&self.role.key, term);
    }

    pub(super) fn on_promotion_result(&mut self, is_applied: bool) {
        match self.cluster.expect_node().shard.promotion_term() {
            Some(term) if is_applied => self.begin_term(term),
            Some(term) => self.propose_promotion(term),
            // This node has stepped down in the meantime.
            None => {}
        }
    }

    fn begin_term(&mut self, term: Term) {
        self.lifecycle.set_replica(false);
        self.with_primary(|primary| primary.begin_term());
        let sink = self.add_sink(SinkKind::RaftGroup);
        self.cluster.expect_node().shard.begin_term(
            &self.role.key,
            term,
            sink,
            self.repl_stream.end_offset(),
        );
        self.with_node(ClusterState::update_quorum_durability);
        self.with_primary(|primary| primary.log_repl_id());
        if self.config.is_ha_mode()
            && self.cluster.expect_node().begin_message_stream(term) == Continuity::Gap
        {
            self.close_reader_subscribers();
        }
        self.cluster.expect_node().send_message_position();
        self.cluster.expect_node().find_slots_to_trim(&self.keyspace);
        self.with_users(|users| users.update_stored_users());
        self.open_standby_link();
        self.start_serving(term);
    }

    /// Undoes [`Server::pause_for_transfer`] after the transfer has failed.
    fn resume_term(&mut self, term: Term) {
        let node = self.cluster.expect_node();
        node.shard.cancel_transfer(&self.role.key);
        node.send_message_position();
        // Replies that were held during the transfer wait for the next commit.
        node.append_lease_probe(&mut self.repl_stream);
        self.with_sessions(|sessions| sessions.cancel_handover());
        self.start_serving(term);
    }

    /// Takes over from the handover, which may be this node's own, and lets the clients in.
    fn start_serving(&mut self, term: Term) {
        let Handover { sessions: announced, is_importing } = std::mem::take(self.cluster.handover_mut());
        self.continue_import(is_importing);
        if let Some(announcement) = announced {
            self.with_sessions(|sessions| sessions.begin_session_pause(announcement));
        }
        self.check_session_pause();
        self.refresh_derived_state();
        self.follow_libraries();
        self.end_pause(PauseReason::Failover);
        self.waits().resume_postponed_clients();
        self.cluster.expect_node().send_apply_result(ApplyResult::BecamePrimary(term));
    }

    /// Takes over `import-mode`, before a key can expire or be evicted. Without that mode, an import that has
    /// stayed connected since an earlier term must not write.
    fn continue_import(&mut self, is_importing: bool) {
        if is_importing {
            let option = (&b"import-mode"[..], &b"yes"[..]);
            put_into_effect(self, &OptionValues::from_pairs([option].into_iter()));
        }
        self.fence_imports();
    }

    // ---- handing over ----

    /// Pauses for a leadership transfer. The subscribers of the previous transfer must have arrived first,
    /// because they could not be announced to the next leader.
    pub(super) fn pause_for_transfer(&mut self, term: Term) {
        if let Some(pause) = self.cluster.session_pause_mut() {
            pause.next_transfer = Some(term);
            return;
        }
        self.cluster.expect_node().shard.begin_transfer(&self.role.key, term);
        // The Raft thread limits the transfer, and ends it with `StepDown` or `BecomePrimary`.
        self.begin_pause(PauseReason::Failover, Pause { all: true, until: MonoMs::MAX });
        let departures = self.config.is_ha_mode().then(|| {
            self.cluster.expect_node().send_message_position();
            self.announce_handover()
        });
        if self.config.import_mode {
            PrivateRecord::ImportMode.append_to(&mut self.repl_stream);
            self.cluster.handover_mut().is_importing = true;
        }
        self.cluster.expect_primary_term().seal_log(self.repl_stream.end_offset(), departures);
        self.submit_executed_writes();
        self.with_node(|node, ctx| node.maybe_report_pause(ctx));
    }

    /// Ends the wait for the predecessor's sessions if that is due, and starts a postponed transfer.
    pub(crate) fn check_session_pause(&mut self) {
        let Some(pause) = self.take_due_session_pause() else { return };
        self.end_session_pause(&pause);
        if let Some(term) = pause.next_transfer.filter(|_| self.cluster.expect_node().is_primary()) {
            self.pause_for_transfer(term);
        }
    }

    // ---- stepping down ----

    /// Runs when this node no longer leads in `term`.
    pub(super) fn on_deposed(&mut self, term: Term) {
        self.step_down();
        self.cluster.expect_node().send_apply_result(ApplyResult::SteppedDown(term));
    }

    /// Stops serving at once, because the keyspace has writes of a unit that is being undone.
    pub(in crate::server) fn abandon_term(&mut self, term: Term) {
        self.cluster.expect_node().shard.mark_partial_unit();
        // The step-down would still send the messages whose writes are committed.
        if let Some(primary) = self.cluster.primary_term_mut() {
            primary.held_messages.withhold();
        }
        self.step_down();
        self.cluster.expect_node().send_apply_result(ApplyResult::Diverged(term));
    }

    /// Makes this node a replica, whatever its role is. `CLUSTER RESET` does that before it removes the node.
    pub(super) fn step_down(&mut self) {
        self.submit_executed_writes();
        let acks = self.config.cluster_write_acks;
        match self.cluster.expect_node().shard.end_term(&self.role.key, &self.repl_stream, acks) {
            Some(ended) => self.clean_up_term(ended),
            None => self.with_sessions(|sessions| sessions.close_service_clients(CloseReason::LeaderChange)),
        }
        self.lifecycle.set_replica(true);
        self.refresh_derived_state();
        self.unblock_clients_on_role_change();
        // Clients paused for a leadership transfer are now redirected to the new primary.
        self.end_pause(PauseReason::Failover);
    }

    /// Removes the traces of a term from the other subsystems.
    fn clean_up_term(&mut self, ended: EndedTerm) {
        let EndedTerm {
            sink,
            held_messages,
            migrations,
            session_pause,
            standby,
            is_planned,
            has_unresolved_writes,
        } = ended;
        migrations.end(&mut self.keyspace);
        self.end_standby_link(standby);
        self.cluster.expect_node().drop_held_messages(held_messages);
        self.close_clients_of_term(has_unresolved_writes);
        self.end_temporary_modes();
        self.repl_stream.ack(sink, SinkAck::Closed);
        self.with_node(ClusterState::update_quorum_durability);
        let reason = if is_planned { CloseReason::State } else { CloseReason::LeaderChange };
        self.with_sessions(|sessions| sessions.close_service_clients(reason));
        if let Some(pause) = session_pause {
            self.end_session_pause(&pause);
        }
    }

    /// Disconnects the clients that depend on a primary's term, before the primary stops holding output. Held
    /// replies, unfinished commands and replication streams may contain writes that never commit.
    fn close_clients_of_term(&mut self, has_unresolved_writes: bool) {
        let is_unfinished = |client: &&Client| {
            if client.conn.is_reader() && !has_unresolved_writes {
                return false;
            }
            matches!(client.blocked.as_deref(), Some(BlockReason::Task(_) | BlockReason::LazyFree))
        };
        let mut indexes = self.clients.held_indexes();
        indexes.extend(self.clients.iter().filter(is_unfinished).map(|client| client.index));
        for index in indexes {
            self.with_sessions(|sessions| sessions.close_after_released_replies(index));
        }
        self.with_primary(|primary| primary.close_replicas());
    }

    /// Ends the temporary modes of a primary that steps down. The request that would end such a mode goes to
    /// the next primary, so the mode would still be on when this node is elected again.
    fn end_temporary_modes(&mut self) {
        self.stats.hot_keys.stop_session(self.time.now.mono(), cpu_time());
        // In a sharded cluster, DEBUG always addresses a particular node.
        if self.config.is_ha_mode() {
            self.config.debug = Default::default();
            self.keyspace.list_plain_threshold = 0;
        }
        self.end_pause(PauseReason::Client);
        let values = self.cluster.options().values_after_leadership();
        put_into_effect(self, &values);
    }
}

/// Changes of role without their effects on the other subsystems.
#[cfg(test)]
impl Server {
    pub(in crate::server) fn force_primary(&mut self) {
        let sink = self.add_sink(SinkKind::RaftGroup);
        let shard = &mut self.cluster.expect_node().shard;
        shard.begin_promotion(&self.role.key, Term(1));
        shard.begin_term(&self.role.key, Term(1), sink, self.repl_stream.end_offset());
    }

    pub(in crate::server) fn force_replica(&mut self) {
        let acks = self.config.cluster_write_acks;
        let _ = self.cluster.expect_node().shard.end_term(&self.role.key, &self.repl_stream, acks);
    }
}
