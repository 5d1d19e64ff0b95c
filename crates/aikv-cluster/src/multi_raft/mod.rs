//! All Raft groups of this node: the metadata group, the node's shard, and the shards for which it is a
//! witness.
//!
//! [`MultiRaft`] routes messages to these groups, applies the metadata log to the topology, and starts and
//! stops members as the topology requires. It does no I/O. The server runs it on the Raft thread, so that a
//! slow command on the main thread does not look like a node failure.
//!
//! - `api`: requests, events and shared status.
//! - `pass`: the order in which the Raft thread handles inputs and output.
//! - `groups`, `meta_group`: the local members.
//! - `reconcile`: reactions to topology changes.
//! - `proposals`: pending topology proposals.
//! - `status`: refreshes the shared status.
//! - `health`: exchanges the reports from which the health of all groups is derived.
//! - `failover`: `CLUSTER FAILOVER`.
//! - `leader_change`: `FAILOVER` on the service port.
//! - `takeover`: forced recovery after the permanent loss of a quorum.
//! - `failure_detector`: node liveness and the metadata leader's periodic checks.
//! - `backpressure`: write stalls and failover from a slow disk.
//! - `vitals`: a stuck main thread, and a lack of disk space.
//! - `snapshot_gc`: removal of RDB files that no log adopted.
//! - `merge`: requests to merge into another cluster.
//! - `upgrade`: raises the cluster version.

mod api;
mod backpressure;
mod failover;
mod failure_detector;
mod forgotten;
mod groups;
mod health;
mod leader_change;
mod merge;
mod meta_group;
mod pass;
mod proposals;
mod reconcile;
mod snapshot_gc;
mod status;
mod takeover;
#[cfg(test)]
mod tests;
mod upgrade;
mod vitals;

use crate::address_book::host_of;
use crate::ids::{GroupId, LogIndex, MemberId, NodeId, ProposalId, Term};
use crate::message::{ClusterMessage, MessageBatch, SentCounts};
use crate::raft_group::safety_rules::SafetyRules;
use crate::raft_group::storage::MAX_ENTRY_BYTES;
use crate::raft_group::{
    ApplyResult, GroupEvent, GroupParams, GroupReady, InvalidMessage, LeaderView, MemberKind, MemberLog,
    RaftConfig, RaftGroup, RaftMessage,
};
use crate::timing::Timing;
use crate::topology::{ClusterNode, Topology, TopologyChange};
use aikv_sys::alloc::ledger::BufferMemory;
use aikv_sys::clock::UnixMs;
use aikv_sys::util::rng::Rng;
pub use api::{
    ClusterEvent, ClusterRequest, FailoverMode, FailoverOverride, FailoverWait, GroupMember, MemberBatch,
    MultiRaftReady, SharedRaftStatus,
};
use bytes::Bytes;
use failover::PendingFailover;
use failure_detector::FailureDetector;
use groups::Groups;
use leader_change::PendingLeaderChange;
use meta_group::MetaGroup;
pub use meta_group::{bootstrap_members, recover_topology};
pub use pass::{DriverState, LocalInput, RaftDriver, WalCompletion, WalJob, run_pass};
use proposals::Proposals;
use status::StatusTimes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use takeover::PendingTakeover;
pub use vitals::{Vitals, disk_reserve_bytes};

/// Time without a leader after which a group's local state is considered stale.
const LEADERLESS_TIMEOUT_US: u64 = 3_000_000;

/// If the gap between two ticks is longer than this threshold, the Raft thread was paused. Such a gap does
/// not count toward the timeouts of other nodes.
const PAUSE_THRESHOLD_US: u64 = 100_000;

/// The longest sleep of the Raft thread. Health reports and the periodic checks do not depend on the timing.
const MAX_SLEEP_TICKS: u64 = 15;

/// Interval of the periodic cluster checks.
const CRON_INTERVAL_US: u64 = 250_000;

/// Minimum interval between warnings about invalid messages.
const INVALID_WARNING_INTERVAL_US: u64 = 10_000_000;

/// A Raft member as loaded from disk.
#[derive(Clone, Debug)]
pub struct RecoveredMember {
    /// The group to which the member belongs.
    pub group_id: GroupId,
    /// The member's ID within its group.
    pub member_id: MemberId,
    /// Whether the member holds a dataset, the topology or only a log.
    pub kind: MemberKind,
    /// The hard state, snapshot and entries that were recovered.
    pub log: MemberLog,
}

/// Parameters for [`MultiRaft::new`].
pub struct MultiRaftParams {
    /// The ID of this node.
    pub node_id: NodeId,
    /// The node's incarnation, which increases with every start.
    pub incarnation: u64,
    /// The members loaded from disk, or those from [`bootstrap_members`] on the first start.
    pub members: Vec<RecoveredMember>,
    /// Configuration for all groups.
    pub config: RaftConfig,
    /// Time without contact after which a node is marked as failed (`cluster-node-timeout`).
    pub node_timeout_us: u64,
    /// This node's `cluster-election-timeout`.
    pub timing: Timing,
    /// The safety rules in force. Only tests can disable a rule.
    pub rules: SafetyRules,
    /// Random seed, which makes the behavior reproducible.
    pub seed: u64,
    /// The current time on the clock that is passed to [`MultiRaft::tick`].
    pub now_us: u64,
}

/// All Raft groups of this node. See the module documentation.
pub struct MultiRaft {
    node_id: NodeId,
    incarnation: u64,
    config: RaftConfig,
    /// This node's `cluster-election-timeout`.
    own_timing: Timing,
    /// See [`MultiRaft::timing`].
    timing: Timing,
    rules: SafetyRules,
    rng: Rng,
    groups: Groups,
    /// The lists of entries of all groups. Each payload is in the ledger by itself.
    log_memory: BufferMemory,
    proposals: Proposals,
    detector: FailureDetector,
    /// The topology has been up to date at least once since startup.
    topology_is_current: bool,
    /// The cluster has removed this node.
    is_forgotten: bool,
    /// The local groups whose shards were dissolved after the cluster had removed this node.
    dissolved_groups: BTreeSet<GroupId>,
    /// The data member, if its shard has removed it. That member keeps running until it is replaced.
    removed_data_member: Option<MemberId>,
    /// False if the data member's shard had no keys in the last topology that listed the shard.
    may_have_keys: bool,
    /// The node from which each member last sent a message. Used to reach members that are not in the
    /// topology.
    routes: BTreeMap<MemberId, NodeId>,
    /// The last topology whose witnesses this node, as the metadata leader, has found to be in place.
    placed_topology: Option<Arc<Topology>>,
    /// RDB files that no log has adopted as its snapshot yet.
    unclaimed_files: Vec<Bytes>,
    /// The highest term for which this node has proposed itself as primary.
    announced_term: Term,
    /// When a pending merge may be requested again.
    next_merge_request_us: u64,
    pending_failover: Option<PendingFailover>,
    pending_leader_change: Option<PendingLeaderChange>,
    pending_takeover: Option<PendingTakeover>,
    /// The term of the last [`ClusterMessage::HandoverStarted`], and when that message arrived.
    announced_handover: Option<(Term, u64)>,
    sent_messages: SentCounts,
    /// The node started from a copy of its directory, such as a backup. The copy lacks any members that the
    /// node created after the copy was taken.
    is_restored: bool,
    /// When this node proposed to replace its metadata member, if that is in progress.
    meta_replacement_us: Option<u64>,
    last_cron_us: u64,
    /// When an invalid message may be logged again.
    next_invalid_warning_us: u64,
    now_us: u64,
    status_times: StatusTimes,
    vitals: vitals::VitalsState,
    health: health::HealthState,
    upgrade: upgrade::UpgradeState,
    /// The last value sent in [`ClusterEvent::WalFsynced`].
    reported_fsyncs: crate::raft_group::FsyncedOffsets,
    /// When this node was last a replica, or `None` if it has not been one since startup.
    last_replica_us: Option<u64>,
    /// The last value sent in [`ClusterEvent::WriteStall`].
    writes_stalled: bool,
    /// When a write stall was last logged.
    last_stall_log_us: u64,
    /// The number of WAL batches that [`run_pass`] has submitted, and that are not completed yet.
    pending_batches: usize,
    /// An upper bound for the size of the WAL write in progress, for which all groups wait.
    largest_write_bytes: u64,
    /// Empty lists whose allocations the next output of a member reuses.
    spare_output: GroupReady,
}

impl MultiRaft {
    /// Starts all members of a node.
    ///
    /// # Panics
    /// Panics unless the members include a metadata member and a data member.
    pub fn new(params: MultiRaftParams) -> MultiRaft {
        let MultiRaftParams { node_id, incarnation, members, config, timing, rules, now_us, .. } = params;
        let mut rng = Rng::from_seed(params.seed);
        let start = |recovered: RecoveredMember| {
            let RecoveredMember { member_id: id, kind, log, .. } = recovered;
            RaftGroup::new(GroupParams { id, kind, log, incarnation, config, rules, seed: rng.next_u64() })
        };
        let mut groups = Groups::recover(members, start);
        let is_restored = groups.meta().group.log().lost_tail;
        if is_restored {
            for (_, group) in groups.iter_mut() {
                group.mark_restored();
            }
        }
        MultiRaft {
            node_id,
            incarnation,
            config,
            own_timing: timing,
            timing,
            rules,
            rng,
            groups,
            log_memory: BufferMemory::default(),
            proposals: Proposals::new(incarnation),
            detector: FailureDetector::new(params.node_timeout_us, now_us),
            topology_is_current: false,
            is_forgotten: false,
            dissolved_groups: BTreeSet::new(),
            removed_data_member: None,
            may_have_keys: true,
            routes: BTreeMap::new(),
            placed_topology: None,
            unclaimed_files: Vec::new(),
            announced_term: Term::default(),
            next_merge_request_us: 0,
            pending_failover: None,
            pending_leader_change: None,
            pending_takeover: None,
            announced_handover: None,
            sent_messages: SentCounts::default(),
            is_restored,
            meta_replacement_us: None,
            last_cron_us: 0,
            next_invalid_warning_us: 0,
            now_us,
            status_times: StatusTimes::new(now_us),
            vitals: vitals::VitalsState::default(),
            health: health::HealthState::default(),
            upgrade: upgrade::UpgradeState::default(),
            reported_fsyncs: Default::default(),
            last_replica_us: None,
            writes_stalled: false,
            last_stall_log_us: 0,
            pending_batches: 0,
            largest_write_bytes: 0,
            spare_output: GroupReady::default(),
        }
    }

    /// Returns the topology as applied on this node.
    pub fn topology(&self) -> &Arc<Topology> {
        self.groups.meta().topology()
    }

    /// Returns the timing in effect, which is the largest `cluster-election-timeout` of any node. The value
    /// travels in the health reports and not in the topology, so that it can be raised without a leader.
    pub fn timing(&self) -> Timing {
        self.timing
    }

    /// Converts a timeout for something that needs round trips and fsyncs, such as a topology change.
    fn extend_timeout_us(&self, default_us: u64) -> u64 {
        self.timing.scale(default_us) + self.groups.data().disk_allowance_ticks() * self.config.tick_us
    }

    /// Returns the ID of the member that holds this node's data.
    pub fn data_member_id(&self) -> MemberId {
        self.groups.data().id()
    }

    /// Returns true if this node leads the shard whose data it holds.
    pub(crate) fn is_shard_leader(&self) -> bool {
        self.groups.data().is_leader()
    }

    /// Returns true if the metadata group or this node's shard has fewer than two voters. The committed
    /// entries of such a group may exist on only one node.
    pub fn has_single_voter(&self) -> bool {
        [&self.groups.meta().group, self.groups.data()]
            .iter()
            .any(|group| group.conf_state().voters.len() < 2)
    }

    /// Returns true if no witness change is due, and all local groups have the planned voters and a leader.
    #[cfg(any(test, feature = "test-util"))]
    pub fn is_placement_done(&self) -> bool {
        let is_done = |group: &RaftGroup| group.has_desired_membership() && group.has_leader();
        self.topology().next_placement_change(MemberId::default()).is_none()
            && self.groups.current().all(|(_, group)| is_done(group))
    }

    /// Returns one status line per group, for debugging.
    pub fn describe(&self) -> Vec<String> {
        self.groups.current().map(|(id, group)| format!("group {id}: {}", group.describe())).collect()
    }

    // ---- inputs ----

    /// Advances all groups by one tick and runs the periodic work that is due.
    pub fn tick(&mut self, now_us: u64, ready: &mut MultiRaftReady) {
        let gap_us = now_us.saturating_sub(self.now_us);
        if gap_us > PAUSE_THRESHOLD_US {
            self.detector.skip_pause(gap_us);
            self.health.monitor.skip_pause(gap_us, now_us);
            self.upgrade.skip_pause(gap_us);
        }
        if gap_us > self.timing.scale(LEADERLESS_TIMEOUT_US) {
            self.groups.data_mut().reset_staleness_probe();
            self.groups.meta_mut().group.reset_staleness_probe();
        }
        self.now_us = now_us;
        self.groups.align_heartbeats();
        let has_meta_leader = self.groups.meta().group.has_leader();
        for (_, group) in self.groups.iter_mut() {
            group.set_has_meta_leader(has_meta_leader);
            group.set_timing(self.timing);
            group.allow_for_write(self.largest_write_bytes);
        }
        // The loop above has made all members dirty.
        self.for_each_dirty_member(ready, |group, out| group.tick(now_us, out));
        let data_group = self.groups.data();
        if !data_group.is_leader() && (data_group.leader_id().is_some() || self.last_replica_us.is_some()) {
            self.last_replica_us = Some(now_us);
        }
        self.proposals.send(self.groups.meta_mut(), self.now_us, ready);
        let applied_seq = self.topology().nodes.get(&self.node_id).map_or(0, |node| node.last_proposal_seq);
        let cutoff_us = now_us.saturating_sub(self.extend_timeout_us(proposals::PROPOSAL_TIMEOUT_US));
        self.proposals.expire(applied_seq, cutoff_us, ready);
        if self.groups.meta_mut().take_caught_up() {
            self.reconcile_with_topology(ready);
            ready.events.push(ClusterEvent::TopologyCaughtUp);
        }
        self.send_merge_request(ready);
        self.advance_failover(ready);
        self.advance_leader_change(ready);
        self.advance_takeover(ready);
        self.send_leader_probe(ready);
        if now_us >= self.last_cron_us + CRON_INTERVAL_US {
            self.last_cron_us = now_us;
            if !self.topology_is_current {
                self.reconcile_with_topology(ready);
            }
            self.reset_conflicting_witnesses(ready);
            self.replace_conflicting_members(ready);
            self.replace_conflicting_meta_member(ready);
            self.observe_recorded_term(ready);
            self.advance_upgrade(ready);
            self.invite_faster_successors(ready);
            self.hand_over_if_forgotten(ready);
            self.links_cron(ready);
            self.meta_leader_cron();
        }
    }

    /// Returns the number of ticks for which the caller may sleep, which is 1 unless all groups are idle. The
    /// caller must make up for the skipped ticks before it passes in anything else.
    pub fn ticks_until_due(&self) -> u64 {
        let is_busy = self.pending_failover.is_some()
            || self.pending_leader_change.is_some()
            || self.pending_takeover.is_some();
        self.groups
            .current()
            .map(|(_, group)| group.ticks_until_due().min(MAX_SLEEP_TICKS))
            .min()
            .filter(|_| !is_busy)
            .unwrap_or(1)
    }

    /// Returns when the delayed appends must be sent, or `None` if there are none.
    pub fn appends_due_us(&self) -> Option<u64> {
        self.groups.data().appends_due_us()
    }

    /// Returns true if the caller must pass in progress reports at once: those for which
    /// [`LocalInput::is_progress_report`] holds. Otherwise they lead to no message and no task, and need not
    /// wake the Raft thread.
    pub fn awaits_local_progress(&self) -> bool {
        self.writes_stalled || self.groups.shards().any(|local| local.group.awaits_local_progress())
    }

    /// Handles a message from the node `from`.
    pub fn handle_message(&mut self, from: &NodeId, message: ClusterMessage, ready: &mut MultiRaftReady) {
        if is_sign_of_life(&message) {
            self.detector.record_message(from, self.now_us);
        }
        self.track_file_in_message(&message);
        match message {
            ClusterMessage::Raft { group_id, envelope } => {
                self.routes.insert(envelope.from, from.clone());
                self.report_dissolved_shard(from, group_id, ready);
                if let Err(error) = self.handle_raft_message(group_id, envelope, ready) {
                    self.warn_about_message(from, error, ready);
                }
            }
            ClusterMessage::Propose(entry) => {
                // If the proposal is dropped, its sender retries.
                let _proposed = self.groups.meta_mut().group.propose(entry.as_bytes());
            }
            ClusterMessage::TransferLeadership { member_id, .. } if member_id == self.groups.data().id() => {
                self.on_failover_invitation(from, ready)
            }
            ClusterMessage::TransferLeadership { shard_id, member_id, failover } => {
                let local = self.groups.shards().filter(|local| local.shard_id == shard_id);
                for id in local.map(|local| local.group.id()).collect::<Vec<_>>() {
                    self.with_member(id, ready, |group, out| match failover {
                        Some(failover) => group.transfer_manually(member_id, failover, out),
                        None => group.transfer_if_invited(member_id, out),
                    });
                }
                let has_failed =
                    |failover: &_| self.groups.data().has_failed_to_transfer(member_id, *failover);
                if let Some(failover) = failover.filter(has_failed) {
                    ready.messages.push((from.clone(), ClusterMessage::TransferFailed(failover.id)));
                }
            }
            ClusterMessage::TransferFailed(id) => self.on_transfer_failed(id, ready),
            ClusterMessage::HandoverStarted(term) => self.announced_handover = Some((term, self.now_us)),
            ClusterMessage::Settings(digests) => {
                ready.events.push(ClusterEvent::Settings { from: from.clone(), digests })
            }
            ClusterMessage::LeaderProbe { node_id, proposal } => {
                self.on_leader_probe(from, node_id, proposal, ready)
            }
            ClusterMessage::TakeoverIntent(position) => self.on_takeover_intent(from, position, ready),
            ClusterMessage::TopologyOffer { position, topology } => {
                self.on_topology_offer(position, &topology)
            }
            ClusterMessage::MetaLeaderAlive(group_id) => self.on_meta_leader_alive(group_id),
            ClusterMessage::ShardDissolved(group_id) => self.on_shard_dissolved(group_id),
            ClusterMessage::NodeReport(report) => self.on_node_report(from, report, ready),
            ClusterMessage::MergeRequest(topology) => self.on_merge_request(from, topology, ready),
            ClusterMessage::MergeRejected(id) => self.on_merge_rejected(id, ready),
            // The transport passes the addresses of the other nodes to its address book.
            ClusterMessage::MovedNodes(moves) => {
                let own = moves.iter().find(|(node_id, _)| *node_id == self.node_id);
                ready.events.extend(own.map(|(_, address)| ClusterEvent::FallbackHost(host_of(*address))));
            }
            ClusterMessage::ObservedAddress(host) => ready.events.push(ClusterEvent::ObservedAddress(host)),
            ClusterMessage::Publish(batch) => {
                ready.events.push(ClusterEvent::Publish { from: from.clone(), batch })
            }
            ClusterMessage::IndexesUsed(indexes) => ready.events.push(ClusterEvent::IndexesUsed(indexes)),
            ClusterMessage::MigrationChunk(chunk) => {
                ready.events.push(ClusterEvent::MigrationChunk { from: from.clone(), chunk })
            }
            ClusterMessage::MigrationAck { migration_id, stream_id, status } => {
                ready.events.push(ClusterEvent::MigrationAck { migration_id, stream_id, status })
            }
            ClusterMessage::Ping(sent) => ready.messages.push((from.clone(), ClusterMessage::Pong(sent))),
            ClusterMessage::Pong(sent) => ready.events.push(ClusterEvent::Pong(sent)),
            ClusterMessage::FanOut(message) => {
                ready.events.push(ClusterEvent::FanOut { from: from.clone(), message })
            }
        }
    }

    fn warn_about_message(&mut self, from: &NodeId, error: InvalidMessage, ready: &mut MultiRaftReady) {
        if self.now_us >= self.next_invalid_warning_us {
            self.next_invalid_warning_us = self.now_us + INVALID_WARNING_INTERVAL_US;
            ready.log_warnings.push(format!(
                "Ignoring a Raft message from node {from}: {error}. Check that node's version and server log"
            ));
        }
    }

    fn handle_raft_message(
        &mut self,
        group_id: GroupId,
        envelope: RaftMessage,
        ready: &mut MultiRaftReady,
    ) -> Result<(), InvalidMessage> {
        let topology = envelope.snapshot_data().filter(|_| group_id.is_meta());
        if topology.is_some_and(|data| Topology::decode(&String::from_utf8_lossy(data)).is_none()) {
            return Err(InvalidMessage::Snapshot);
        }
        let (member_id, mut out) = (envelope.to, std::mem::take(&mut self.spare_output));
        let receiver = if group_id.is_meta() {
            self.meta_receiver(GroupMember { group_id, member_id })
        } else {
            self.groups.find_shard_member(member_id)
        };
        let Some(group) = receiver else { return Ok(()) };
        let kind = group.kind();
        group.step(envelope, &mut out);
        let result = out.invalid_message.take().map_or(Ok(()), Err);
        self.collect_output(group_id, member_id, kind, out, ready);
        result
    }

    /// Returns the metadata member that receives a message, or `None` if the message must be ignored.
    ///
    /// This node may not have that member yet, because a merge or a takeover has replaced the
    /// metadata group. In that case a new member is created. The new member replaces the old one once the new
    /// group's topology lists this node.
    fn meta_receiver(&mut self, to: GroupMember) -> Option<&mut RaftGroup> {
        let meta = self.groups.meta();
        if meta.member() == to {
            return Some(&mut self.groups.meta_mut().group);
        }
        let is_merged = to.member_id.succeeds(meta.group.id());
        let is_taken_over = to.group_id > meta.id && !meta.group.id().succeeds(to.member_id);
        let is_superseded =
            self.groups.next_meta_mut().is_some_and(|next| next.group.id().succeeds(to.member_id));
        if !(is_merged || is_taken_over) || is_superseded {
            return None;
        }
        if self.groups.next_meta_mut().is_none_or(|next_meta| next_meta.member() != to) {
            let group = self.create_member(to.member_id, MemberKind::Meta, MemberLog::default());
            self.groups.set_next_meta(MetaGroup::new(to.group_id, group));
        }
        self.groups.next_meta_mut().map(|next_meta| &mut next_meta.group)
    }

    /// Handles a request from the main thread.
    pub fn handle_request(&mut self, request: ClusterRequest, ready: &mut MultiRaftReady) {
        self.track_file_in_request(&request);
        match request {
            ClusterRequest::ApplyResult { member_id, result } => {
                if self.data_member_id() == member_id {
                    ready.log_warnings.extend(self.describe_failure(&result));
                    self.with_data_group(ready, |group, out| group.on_apply_result(result, out));
                }
            }
            ClusterRequest::SnapshotMissing { member_id, data } => {
                self.on_snapshot_missing(member_id, &data, ready)
            }
            ClusterRequest::Propose { proposal_id, change } => {
                if let TopologyChange::SetPrimary { term, .. } = change {
                    self.announced_term = self.announced_term.max(term);
                }
                self.propose(proposal_id, &change);
            }
            ClusterRequest::Send { to, message } => ready.messages.push((to, message)),
            ClusterRequest::SetNodeTimeout(us) => self.detector.set_node_timeout(us),
            ClusterRequest::SetTiming(timing) => self.own_timing = timing,
            ClusterRequest::SetVersions(versions) => self.upgrade.own = Some(versions),
            ClusterRequest::AwaitReplicas => self.groups.data_mut().request_apply_reports(),
            ClusterRequest::ReadIndex(round) => self.groups.data_mut().request_read_index(round),
            ClusterRequest::Failover(mode) => self.start_failover(mode, ready),
            ClusterRequest::HandOver => {
                let successors = self.successors_before_stop();
                self.invite(successors, ready);
            }
            ClusterRequest::YieldToFitMember => {
                let successors = self.groups.data_mut().preferred_successors();
                self.invite(successors, ready);
            }
            ClusterRequest::ChangeLeader { to, timeout_us } => {
                self.start_leader_change(to, timeout_us, ready)
            }
            ClusterRequest::TakeSnapshot => self.groups.data_mut().schedule_snapshot(),
            ClusterRequest::EraseLogs(number) => self.erase_logs(number),
            ClusterRequest::SweepLogs => self.sweep_logs(),
            ClusterRequest::RepairFollowers => self.groups.data_mut().repair_halted_members(),
            ClusterRequest::ConfirmMessages => ready.events.push(ClusterEvent::MessagesForwarded),
            ClusterRequest::Publish(batch) => self.forward_messages(&batch, ready),
            ClusterRequest::CountAsLost(lost) => self.forward_messages(&lost, &mut MultiRaftReady::default()),
        }
    }

    /// An empty batch goes only to the nodes for which it has a position to repeat.
    fn forward_messages(&mut self, batch: &MessageBatch, ready: &mut MultiRaftReady) {
        let topology = self.groups.meta().topology();
        if batch.count == 0 {
            self.sent_messages.retain(|node_id| topology.nodes.contains_key(node_id));
        }
        let is_recipient = |node: &ClusterNode| !batch.is_sharded || node.shard_id == self.groups.shard_id();
        for (to, _) in topology.nodes.iter().filter(|(id, node)| **id != self.node_id && is_recipient(node)) {
            let link = self.sent_messages.advance(to, batch.count, self.now_us);
            if batch.position.is_some() || link.is_some() {
                let message = ClusterMessage::Publish(MessageBatch { link, ..batch.clone() });
                ready.messages.push((to.clone(), message));
            }
        }
    }

    /// Returns the warning about a result that ends this member's service.
    fn describe_failure(&self, result: &ApplyResult) -> Option<String> {
        match result {
            ApplyResult::Halted { index, cause } => Some(self.describe_halt(*index, cause)),
            ApplyResult::ProposeWrites { commands, .. } if commands.len() > MAX_ENTRY_BYTES => Some(format!(
                "Stepping down to undo a write of {} bytes, which exceeds the limit of {MAX_ENTRY_BYTES} \
                 bytes for a Raft entry. Split the command, transaction or script",
                commands.len()
            )),
            _ => None,
        }
    }

    fn describe_halt(&self, index: LogIndex, cause: &str) -> String {
        let last = self.groups.data().last_index().max(index);
        format!(
            "Cannot apply the committed Raft entry {index}: {cause}. This node serves no data until it has a \
             snapshot from a node that has applied the entry. Upgrade this node, or start it with the \
             earlier configuration. If no node can apply the log, CONFIG SET \
             cluster-skip-entries {index}-{last} on one node port drops the failing commands for good"
        )
    }

    /// Reports whether the transfer of a snapshot from the local member `from` to the member `to` succeeded.
    pub fn report_snapshot(
        &mut self,
        from: MemberId,
        to: MemberId,
        succeeded: bool,
        ready: &mut MultiRaftReady,
    ) {
        self.with_member(from, ready, |group, _| group.report_snapshot(to, succeeded));
    }

    // ---- groups ----

    fn with_data_group(
        &mut self,
        ready: &mut MultiRaftReady,
        action: impl FnOnce(&mut RaftGroup, &mut GroupReady),
    ) {
        self.with_member(self.data_member_id(), ready, action);
    }

    fn with_member(
        &mut self,
        id: MemberId,
        ready: &mut MultiRaftReady,
        action: impl FnOnce(&mut RaftGroup, &mut GroupReady),
    ) {
        let Some((group_id, group)) = self.groups.find_mut(id) else { return };
        let mut out = std::mem::take(&mut self.spare_output);
        action(group, &mut out);
        let kind = group.kind();
        self.collect_output(group_id, id, kind, out, ready);
    }

    fn for_each_dirty_member(
        &mut self,
        ready: &mut MultiRaftReady,
        action: impl Fn(&mut RaftGroup, &mut GroupReady),
    ) {
        let ids: Vec<MemberId> =
            self.groups.filter_mut(RaftGroup::is_dirty).map(|group| group.id()).collect();
        for id in ids {
            self.with_member(id, ready, |group, out| action(group, out));
        }
    }

    /// Moves the output of one member into `ready`. For a metadata member, first runs its apply tasks on the
    /// topology.
    fn collect_output(
        &mut self,
        group_id: GroupId,
        member_id: MemberId,
        kind: MemberKind,
        mut out: GroupReady,
        ready: &mut MultiRaftReady,
    ) {
        if group_id.is_meta() && !out.apply_tasks.is_empty() {
            self.apply_meta_output(member_id, &mut out, ready);
        }
        for envelope in out.messages.drain(..) {
            self.route(group_id, envelope, ready);
        }
        let entries = out.wal_batches.iter().flat_map(|batch| &batch.entries);
        let write_bytes = entries.map(|entry| entry.data.len() as u64).sum();
        self.largest_write_bytes = self.largest_write_bytes.max(write_bytes);
        let batches = out.wal_batches.drain(..);
        ready.wal_batches.extend(batches.map(|batch| MemberBatch { group_id, member_id, kind, batch }));
        if member_id == self.data_member_id() {
            let tasks = out.apply_tasks.drain(..);
            ready.events.extend(tasks.map(|task| ClusterEvent::ApplyTask { member_id, task }));
        }
        out.apply_tasks.clear();
        let events = std::mem::take(&mut out.events);
        self.spare_output = out;
        for event in events {
            self.log_event(group_id, event, ready);
            match event {
                GroupEvent::Elected { .. } if group_id.is_meta() => {
                    self.detector.on_meta_elected(self.now_us)
                }
                // Keep the metadata member's files: a node cannot start without a topology.
                GroupEvent::Removed if group_id.is_meta() => self.is_forgotten = true,
                // A node cannot start without a data member either, so its files stay until it is replaced.
                GroupEvent::Removed if member_id == self.data_member_id() => {
                    if self.groups.data().has_log_conflict() {
                        self.keep_data_member(ready);
                    }
                    self.removed_data_member = Some(member_id);
                }
                GroupEvent::Removed => {
                    self.groups.remove_other(member_id);
                    ready.dropped_members.push(GroupMember { group_id, member_id });
                }
                GroupEvent::Paused { term } => {
                    self.record_handover(ready);
                    self.announce_handover(term, ready);
                }
                GroupEvent::Elected { .. } | GroupEvent::SteppedDown { .. } | GroupEvent::SeeksReelection => {
                }
            }
        }
    }

    fn log_event(&self, group_id: GroupId, event: GroupEvent, ready: &mut MultiRaftReady) {
        let group_name = crate::health::group_name(group_id);
        let line = match event {
            GroupEvent::Elected { term, may_have_lost_writes: false } => {
                format!("Elected leader of {group_name} in term {term}")
            }
            GroupEvent::Elected { term, may_have_lost_writes: true } => {
                return ready.log_warnings.push(format!(
                    "Elected leader of {group_name} in term {term} after a majority lost power or was \
                     restored from copies; the last acknowledged writes may be missing"
                ));
            }
            GroupEvent::SteppedDown { term } => {
                format!("Stepped down as leader of {group_name} in term {term}")
            }
            GroupEvent::SeeksReelection => {
                format!("A handover of {group_name} has failed. Starting a new term as its leader")
            }
            GroupEvent::Paused { .. } | GroupEvent::Removed => return,
        };
        ready.log_lines.push(line);
    }

    /// Addresses a Raft message to the node that hosts its receiver. Drops the message if that node is
    /// unknown.
    pub fn route(&self, group_id: GroupId, mut envelope: RaftMessage, ready: &mut MultiRaftReady) {
        let topology = self.groups.meta().topology();
        let shard = group_id.shard_id().and_then(|shard_id| topology.shards.get(&shard_id));
        let node = if group_id.is_meta() {
            // The last route is tried first, because the leader would search all nodes for each heartbeat.
            let last_route = self.routes.get(&envelope.to).and_then(|id| topology.nodes.get_key_value(id));
            last_route
                .into_iter()
                .chain(&topology.nodes)
                .find(|(_, node)| node.meta_member_id == envelope.to)
                .map(|(node_id, _)| node_id)
        } else {
            shard.and_then(|shard| shard.node_of(envelope.to))
        };
        if envelope.snapshot_data().is_some()
            && shard.is_some_and(|shard| shard.witnesses.contains_key(&envelope.to))
        {
            // A witness needs only the snapshot's metadata.
            envelope.set_snapshot_data(Bytes::new());
        }
        if let Some(node_id) = node.or_else(|| self.routes.get(&envelope.to)) {
            ready.messages.push((node_id.clone(), ClusterMessage::Raft { group_id, envelope }));
        }
    }

    // ---- proposals ----

    /// Queues a topology proposal. `proposal_id` identifies the result for the main thread. With `None`, no
    /// result is reported.
    fn propose(&mut self, proposal_id: Option<ProposalId>, change: &TopologyChange) {
        self.proposals.push(&self.node_id, proposal_id, change, self.now_us);
    }

    /// Proposes recording this node as its shard's primary, once per term.
    fn announce_primary(&mut self) {
        let group = self.groups.data();
        if group.is_serving() && self.announced_term < group.term() {
            let change = TopologyChange::SetPrimary {
                shard_id: self.groups.shard_id(),
                member_id: group.id(),
                term: group.term(),
            };
            self.announced_term = group.term();
            self.propose(None, &change);
        }
    }

    /// Collects the pending work of all groups into `ready`. Call this after each batch of inputs, and at
    /// [`MultiRaft::appends_due_us`]. `now_us` is on the clock of [`MultiRaft::tick`], and must have been
    /// read after those inputs, because the lease is checked against it.
    pub fn handle_ready(&mut self, now_us: u64, ready: &mut MultiRaftReady) {
        self.announce_primary();
        if !self.proposals.is_empty() {
            self.proposals.send(self.groups.meta_mut(), self.now_us, ready);
        }
        if self.appends_due_us().is_some_and(|due_us| now_us >= due_us) {
            self.groups.data_mut().mark_dirty();
        }
        // A second round, because applied topology changes may have created work for any group.
        for _ in 0..2 {
            let view = self.view_for_reads(now_us);
            self.for_each_dirty_member(ready, |group, out| {
                group.handle_ready(out);
                if let Some(view) = view {
                    group.respond_to_reads(now_us, view, out);
                }
                group.pace_appends(now_us, out);
            });
        }
        if cfg!(debug_assertions) {
            self.groups.assert_nothing_skipped();
        }
        self.collect_obsolete_files(ready);
    }

    /// Returns `None` if this node must confirm no read of a follower. Only the recorded primary is sure to
    /// know of each slot that has left its shard: it has either allowed the cutover, or was recorded after
    /// it.
    fn view_for_reads(&self, now_us: u64) -> Option<LeaderView> {
        let (topology, group) = (self.topology(), self.groups.data());
        let is_recorded = || {
            let shard = topology.shards.get(&self.groups.shard_id());
            shard.is_some_and(|shard| shard.primary == group.id() && shard.term == group.term())
        };
        let may_confirm = !self.health.has_local_acks && (!topology.mode.is_sharded() || is_recorded());
        let time = UnixMs::from_ms(self.health.wall_ms(now_us).filter(|_| may_confirm)?);
        Some(LeaderView { time, topology_version: topology.version })
    }
}

/// The failure detector ignores health reports. A node with a stalled disk still sends them, but must be
/// marked as failed. The detector also ignores the heartbeat responses of that node.
fn is_sign_of_life(message: &ClusterMessage) -> bool {
    match message {
        ClusterMessage::Raft { envelope, .. } => !envelope.is_from_stalled_disk(),
        ClusterMessage::NodeReport(_) | ClusterMessage::Pong(_) | ClusterMessage::Settings(_) => false,
        ClusterMessage::Publish(batch) => batch.count > 0 || batch.position.is_some(),
        _ => true,
    }
}
