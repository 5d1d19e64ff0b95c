//! All Raft groups of this node: the metadata group, the node's shard, and the shards for which it is a
//! witness.
//!
//! [`MultiRaft`] routes messages to these groups, applies the metadata log to the topology, and starts and
//! stops members as the topology requires. It does no I/O. The server runs it on the Raft thread, so that a
//! slow command on the main thread does not look like a node failure.
//!
//! A topology proposal is sent to the metadata leader and retried until this node applies it, which yields
//! the result. A per-node sequence number makes the retries idempotent.
//!
//! - `api`: requests, events and shared status.
//! - `takeover`: forced recovery after the permanent loss of a quorum.
//! - `failure_detector`: node liveness and the metadata leader's periodic checks.
//! - `backpressure`: write stalls and failover from a slow disk.
//! - `snapshot_gc`: removal of RDB files that no log adopted.
//! - `merge`: when to switch to another cluster's metadata group.

mod api;
mod backpressure;
mod failure_detector;
mod merge;
mod snapshot_gc;
mod takeover;
#[cfg(test)]
mod tests;

use crate::message::{ClusterMessage, INITIAL_META_GROUP, is_meta_group};
use crate::raft_group::safety_rules::SafetyRules;
use crate::raft_group::{
    ApplyResult, ApplyTask, Follower, GroupEvent, GroupParams, GroupReady, GroupSnapshot, MemberKind,
    MemberLog, RaftConfig, RaftGroup, RaftMessage, SnapshotSource,
};
use crate::raft_group::{DesiredMembership, request_id_base};
use crate::topology::{ClusterNode, NodeId, Shard, Topology, TopologyChange, TopologyError};
use aikv_sys::util::rng::Rng;
pub use api::{ClusterEvent, ClusterRequest, FailoverMode, MultiRaftReady, SharedRaftStatus};
use bytes::Bytes;
use failure_detector::FailureDetector;
use raft::eraftpb::EntryType;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

/// Interval at which a pending proposal is resent.
const PROPOSAL_RETRY_US: u64 = 200_000;
/// Time without a leader after which a group's local state is considered stale.
const LEADERLESS_TIMEOUT_US: u64 = 3_000_000;
/// Time without a message from any node after which this node assumes that it is partitioned. Equals the
/// default election timeout, so the others may have elected a new leader by then.
const PARTITION_TIMEOUT_US: u64 = 400_000;
/// A longer gap between ticks means that this thread was paused. The gap does not count against other nodes.
const PAUSE_THRESHOLD_US: u64 = 100_000;
/// Interval at which the shared status is refreshed while the main thread is not watching the followers.
const STATUS_INTERVAL_US: u64 = 10_000;
/// Time after which a pending proposal fails with [`NO_QUORUM`].
const PROPOSAL_TIMEOUT_US: u64 = 10_000_000;
/// How long a single node withholds proposals while it waits for the topology of the cluster that it is
/// joining.
const JOIN_TIMEOUT_US: u64 = 5_000_000;
/// Delay before switching clusters in a merge, so that all nodes learn that the decision is committed.
const MERGE_DELAY_US: u64 = 500_000;
/// Interval of the periodic cluster checks.
const CRON_INTERVAL_US: u64 = 250_000;
/// Error for a proposal that timed out. The change may still be committed later.
pub const NO_QUORUM: &str =
    "ERR Timed out waiting for a majority of the cluster nodes; the change was probably not applied";

/// A Raft member as loaded from disk.
#[derive(Clone, Debug)]
pub struct RecoveredMember {
    /// The group ID.
    pub group_id: u64,
    /// The member ID.
    pub member_id: u64,
    pub kind: MemberKind,
    pub log: MemberLog,
}

/// Parameters for [`MultiRaft::new`].
pub struct MultiRaftParams {
    pub node_id: NodeId,
    /// The node's incarnation, which increases with every start.
    pub incarnation: u64,
    /// The members loaded from disk, or those from [`bootstrap_members`] on the first start.
    pub members: Vec<RecoveredMember>,
    /// Configuration for all groups.
    pub config: RaftConfig,
    /// Time without contact after which a node is marked as failed (`cluster-node-timeout`).
    pub node_timeout_us: u64,
    pub rules: SafetyRules,
    /// Random seed, which makes the behavior reproducible.
    pub seed: u64,
    /// The current time on the clock that is passed to [`MultiRaft::tick`].
    pub now_us: u64,
}

/// A topology proposal of this node that has not been applied yet.
struct InFlightProposal {
    /// Increases across restarts. Duplicates in the metadata log are detected by this number.
    seq: u64,
    /// The main thread's ID for the result, or 0 if no result is wanted.
    proposal_id: u64,
    /// The encoded log entry.
    entry: String,
    created_us: u64,
    sent_us: u64,
    /// Member ID of the leader to which the proposal was last sent.
    sent_to: u64,
}

/// Progress of merging this cluster into another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MergeState {
    Idle,
    /// The merge is committed, but all nodes must learn of it first: the two clusters use different secrets,
    /// so a node that misses it would be left behind. The leader waits until every healthy node has the log
    /// up to `index`, and the followers wait until the leader has left.
    Waiting {
        switch_at_us: u64,
        leader: u64,
        index: u64,
        /// The leader stops waiting for other nodes at this time, because one may have a full disk.
        deadline_us: u64,
    },
    /// The main thread was notified, and this node accepts the other cluster's metadata group.
    Switching,
}

/// An applied proposal: the proposing node, its sequence number and the result.
type ProposalOutcome = (NodeId, u64, Result<(), TopologyError>);

/// This node's member of the metadata group, together with its state machine, the topology.
struct MetaGroup {
    /// The group ID.
    id: u64,
    group: RaftGroup,
    topology: Arc<Topology>,
    applied_index: u64,
}

/// All Raft groups of this node. See the module documentation.
pub struct MultiRaft {
    node_id: NodeId,
    incarnation: u64,
    config: RaftConfig,
    rules: SafetyRules,
    node_timeout_us: u64,
    rng: Rng,
    meta: MetaGroup,
    /// A metadata group that will replace `meta` once its topology lists this node, after a join or a
    /// takeover.
    next_meta: Option<MetaGroup>,
    /// The ID of this node's shard, and the member that holds the node's data.
    data_group: (u64, RaftGroup),
    /// Members without data, with their shard IDs: witnesses, and former data members that await removal.
    other_groups: Vec<(u64, RaftGroup)>,
    /// The topology has been up to date at least once since startup.
    topology_is_current: bool,
    /// The cluster has removed this node.
    is_forgotten: bool,
    /// Member IDs that the topology has assigned to this node since startup. Any other local member may be
    /// newer than the topology replayed so far, and must not be dropped.
    seen_members: BTreeSet<u64>,
    /// The node from which each member last sent a message. Used for members that are not in the topology.
    routes: BTreeMap<u64, NodeId>,
    /// RDB files that no log has adopted yet.
    unclaimed_files: Vec<Bytes>,
    proposals: Vec<InFlightProposal>,
    proposal_count: u64,
    /// The highest term for which this node has proposed itself as primary.
    announced_term: u64,
    merge_state: MergeState,
    /// The proposal ID and the due time of a pending forced takeover. ID 0 means that the client already has
    /// its result, and only the metadata group may still need to be replaced.
    pending_takeover: Option<(u64, u64)>,
    /// Proposals are withheld until this time while this single node joins another cluster.
    join_deadline_us: u64,
    detector: FailureDetector,
    last_cron_us: u64,
    now_us: u64,
    /// When the shared status was last refreshed.
    last_status_us: u64,
    /// When the metadata group and the shard, respectively, last had a reachable leader.
    meta_leader_seen_us: u64,
    shard_leader_seen_us: u64,
    /// When this node was last a replica, or `None` if it has not been one since startup.
    last_replica_us: Option<u64>,
    /// The last value sent in [`ClusterEvent::WriteStall`].
    writes_stalled: bool,
    /// When a write stall was last logged.
    last_stall_log_us: u64,
}

impl MetaGroup {
    fn new(id: u64, group: RaftGroup) -> MetaGroup {
        MetaGroup { id, group, topology: Arc::new(Topology::default()), applied_index: 0 }
    }

    /// Returns the node ID of the metadata leader, if known.
    fn leader_node(&self) -> Option<&NodeId> {
        let leader_id = self.group.leader_id();
        self.topology
            .nodes
            .iter()
            .find(|(_, node)| node.meta_member_id == leader_id)
            .map(|(node_id, _)| node_id)
    }

    /// Runs the group's apply tasks on the topology. Returns whether the topology changed, and the results of
    /// the applied proposals.
    fn run_apply_tasks(&mut self, out: &mut GroupReady) -> (bool, Vec<ProposalOutcome>) {
        let (mut changed, mut results) = (false, Vec::new());
        for task in std::mem::take(&mut out.apply_tasks) {
            match task {
                ApplyTask::Apply(entries, last_index) => {
                    for entry in &entries {
                        let outcome = apply_entry(Arc::make_mut(&mut self.topology), entry);
                        // A rejected change must not publish a topology. The main thread reproposes whatever
                        // it still needs on every new topology, so that would loop forever.
                        changed |= outcome.as_ref().is_some_and(|(_, _, result)| result.is_ok());
                        results.extend(outcome);
                    }
                    self.applied_index = last_index;
                }
                ApplyTask::LoadSnapshot(snapshot) => {
                    let text = String::from_utf8_lossy(&snapshot.data);
                    self.topology = Arc::new(Topology::decode(&text).unwrap_or_default());
                    (self.applied_index, changed) = (snapshot.last_included.index, true);
                    self.group.on_apply_result(ApplyResult::SnapshotLoaded, out);
                }
                ApplyTask::SaveSnapshot(seq) => {
                    let source = SnapshotSource::Applied(self.applied_index);
                    self.group.on_apply_result(ApplyResult::SnapshotStarted(seq, source), out);
                    self.group.on_apply_result(
                        ApplyResult::SnapshotFinished(seq, Some(self.topology.encode().into())),
                        out,
                    );
                }
                ApplyTask::Committed(_)
                | ApplyTask::BecomePrimary(_)
                | ApplyTask::Pause(_)
                | ApplyTask::StepDown(_) => {}
            }
        }
        (changed, results)
    }
}

/// Applies one metadata log entry. Returns `None` if the entry is malformed or a duplicate. Sequence numbers
/// make each proposal take effect at most once (Raft dissertation, section 6.3).
fn apply_entry(topology: &mut Topology, entry: &[u8]) -> Option<ProposalOutcome> {
    let (node_id, rest) = std::str::from_utf8(entry).ok()?.split_once(' ')?;
    let (seq, change) = rest.split_once(' ')?;
    let seq = seq.parse::<u64>().ok()?;
    if topology.nodes.get(node_id).is_some_and(|node| node.last_proposal_seq >= seq) {
        return None;
    }
    let result = match TopologyChange::decode(change) {
        Some(change) => topology.apply(topology.version + 1, &change),
        None => Err("ERR Unknown topology change; it may come from a newer version".to_owned()),
    };
    if let Some(node) = topology.nodes.get_mut(node_id) {
        node.last_proposal_seq = seq;
    }
    Some((node_id.to_owned(), seq, result))
}

impl MultiRaft {
    /// Starts all members of a node.
    ///
    /// # Panics
    /// Panics unless the members include a metadata member and a data member.
    pub fn new(params: MultiRaftParams) -> MultiRaft {
        let MultiRaftParams {
            node_id,
            incarnation,
            members: found,
            config: settings,
            node_timeout_us,
            rules,
            seed,
            now_us,
        } = params;
        let mut rng = Rng::from_seed(seed);
        let mut start = |recovered: RecoveredMember| {
            let RecoveredMember { member_id: id, kind, log, .. } = recovered;
            RaftGroup::new(GroupParams {
                id,
                kind,
                log,
                incarnation,
                config: settings,
                rules,
                seed: rng.next_u64(),
            })
        };
        let (mut meta, mut data_group, mut other_groups): (Option<MetaGroup>, _, _) =
            (None, None, Vec::new());
        let meta_member = current_meta_member(&found).map(|recovered| recovered.member_id);
        for recovered in found {
            match (recovered.group_id, recovered.kind) {
                (id, _) if is_meta_group(id) => {
                    if meta_member == Some(recovered.member_id) {
                        meta = Some(MetaGroup::new(id, start(recovered)));
                    }
                }
                (shard, MemberKind::Witness) => other_groups.push((shard, start(recovered))),
                // A crash during a shard change can leave several data members. The topology decides later.
                (shard, _) => other_groups.extend(data_group.replace((shard, start(recovered)))),
            }
        }
        MultiRaft {
            node_id,
            incarnation,
            config: settings,
            rules,
            node_timeout_us,
            rng,
            meta: meta.expect("a node has a metadata member"),
            next_meta: None,
            data_group: data_group.expect("a node has a data member"),
            other_groups,
            topology_is_current: false,
            is_forgotten: false,
            seen_members: BTreeSet::new(),
            routes: BTreeMap::new(),
            unclaimed_files: Vec::new(),
            proposals: Vec::new(),
            proposal_count: 0,
            announced_term: 0,
            merge_state: MergeState::Idle,
            pending_takeover: None,
            join_deadline_us: 0,
            detector: FailureDetector::new(now_us),
            last_cron_us: 0,
            now_us,
            last_status_us: 0,
            meta_leader_seen_us: now_us,
            shard_leader_seen_us: now_us,
            last_replica_us: None,
            writes_stalled: false,
            last_stall_log_us: 0,
        }
    }

    /// Returns the topology as applied on this node.
    pub fn topology(&self) -> &Arc<Topology> {
        &self.meta.topology
    }

    /// Returns the ID of the member that holds this node's data.
    pub fn data_member_id(&self) -> u64 {
        self.data_group.1.id()
    }

    /// Returns when the shard's leader lease expires, or 0 if this node holds no lease.
    pub fn lease_expiry_us(&self) -> u64 {
        self.data_group.1.lease_expiry_us()
    }

    /// Refreshes the status that the main thread reads, and emits events for write stalls and follower
    /// progress.
    pub fn publish_status(&mut self, status: &SharedRaftStatus, ready: &mut MultiRaftReady) {
        status.lease_expiry_us.store(self.lease_expiry_us(), Ordering::Release);
        let groups =
            self.other_groups.iter().map(|(_, group)| group).chain([&self.data_group.1, &self.meta.group]);
        status.log_bytes.store(groups.map(|group| group.log().heap_bytes()).sum(), Ordering::Relaxed);
        self.data_group.1.set_snapshot_bytes(status.snapshot_bytes.load(Ordering::Relaxed));
        self.update_write_stall(ready);
        let is_watched = status.watch_followers.load(Ordering::SeqCst);
        if is_watched || self.now_us >= self.last_status_us + STATUS_INTERVAL_US {
            self.last_status_us = self.now_us;
            // A node with a stalled disk cannot apply topology changes.
            if self.meta.group.has_leader() && !self.meta.group.is_disk_stalled() {
                self.meta_leader_seen_us = self.now_us;
            }
            status
                .is_topology_stale
                .store(self.now_us > self.meta_leader_seen_us + LEADERLESS_TIMEOUT_US, Ordering::Relaxed);
            if self.data_group.1.has_leader() {
                self.shard_leader_seen_us = self.now_us;
            }
            let is_stale = self.now_us > self.shard_leader_seen_us + LEADERLESS_TIMEOUT_US;
            status.is_stale.store(is_stale, Ordering::Relaxed);
            if is_stale {
                self.data_group.1.reset_staleness_probe();
            }
            status.leader_id.store(self.data_group.1.live_leader_id(), Ordering::Relaxed);
            let nodes = &self.meta.topology.nodes;
            let is_other = |node_id: &NodeId| *node_id != self.node_id && nodes.contains_key(node_id);
            let others = self.detector.last_seen_us.iter().filter(|(node_id, _)| is_other(node_id));
            let seen_us = others.map(|(_, seen_us)| seen_us).max();
            let is_partitioned = seen_us.is_some_and(|seen_us| self.now_us > seen_us + PARTITION_TIMEOUT_US);
            status.is_partitioned.store(is_partitioned, Ordering::Relaxed);
            status.is_voter.store(self.data_group.1.is_voter(), Ordering::Relaxed);
            status.is_forgotten.store(self.is_forgotten, Ordering::Relaxed);
            status.has_caught_up.store(self.data_group.1.has_caught_up(), Ordering::Relaxed);
            let followers = self.data_group.1.followers();
            let mut published = status.followers.lock().unwrap_or_else(PoisonError::into_inner);
            let has_advanced = |(old, new): (&Follower, &Follower)| old.acked_offset != new.acked_offset;
            if is_watched
                && (published.len() != followers.len() || published.iter().zip(&followers).any(has_advanced))
            {
                ready.events.push(ClusterEvent::FollowersAdvanced);
            }
            *published = followers;
        }
    }

    /// Returns true if the metadata group or this node's shard has fewer than two voters, so that no other
    /// node is guaranteed to have its committed entries.
    pub fn has_single_voter(&self) -> bool {
        [&self.meta.group, &self.data_group.1].iter().any(|group| group.conf_state().voters.len() < 2)
    }

    /// Returns one status line per group, for debugging.
    pub fn describe(&self) -> Vec<String> {
        let groups = [(self.meta.id, &self.meta.group), (self.data_group.0, &self.data_group.1)];
        let others = self.other_groups.iter().map(|(id, group)| (*id, group));
        groups
            .into_iter()
            .chain(others)
            .map(|(id, group)| format!("group {id}: {}", group.describe()))
            .collect()
    }

    // ---- inputs ----

    /// Advances all groups by one tick and runs the periodic work that is due.
    pub fn tick(&mut self, now_us: u64, ready: &mut MultiRaftReady) {
        let gap_us = now_us.saturating_sub(self.now_us);
        if gap_us > PAUSE_THRESHOLD_US {
            self.detector.last_seen_us.values_mut().for_each(|seen_us| *seen_us += gap_us);
        }
        if gap_us > LEADERLESS_TIMEOUT_US {
            self.data_group.1.reset_staleness_probe();
        }
        self.now_us = now_us;
        self.for_each_member(ready, |group, out| group.tick(now_us, out));
        let data_group = &self.data_group.1;
        if !data_group.is_leader() && (data_group.leader_id() != 0 || self.last_replica_us.is_some()) {
            self.last_replica_us = Some(now_us);
        }
        self.send_proposals(ready);
        self.expire_proposals(ready);
        if let Some(target) = self.meta.topology.merging_into.clone()
            && self.should_switch_cluster()
        {
            self.merge_state = MergeState::Switching;
            ready.events.push(ClusterEvent::JoinCluster(target));
        }
        self.advance_takeover(ready);
        self.send_leader_probe(ready);
        if now_us >= self.last_cron_us + CRON_INTERVAL_US {
            self.last_cron_us = now_us;
            if !self.topology_is_current {
                self.reconcile_with_topology(ready);
            }
            self.replace_conflicting_members(ready);
            self.invite_faster_successors(ready);
            self.meta_leader_cron();
        }
    }

    /// Handles a message from the node `from`.
    pub fn handle_message(&mut self, from: &str, message: ClusterMessage, ready: &mut MultiRaftReady) {
        self.detector.last_seen_us.insert(from.to_owned(), self.now_us);
        self.track_file_in_message(&message);
        match message {
            ClusterMessage::Raft(group, envelope) => {
                self.routes.insert(envelope.from, from.to_owned());
                self.handle_raft_message(group, envelope, ready);
            }
            ClusterMessage::Propose(entry) => {
                // If the proposal is dropped, its sender retries.
                let _proposed = self.meta.group.propose(entry.as_bytes());
            }
            ClusterMessage::TransferLeadership(_, member) if member == self.data_group.1.id() => {
                self.on_failover_invitation(from, ready)
            }
            ClusterMessage::TransferLeadership(shard, member) => {
                let groups = self.other_groups.iter().chain([&self.data_group]);
                let local = groups.filter(|(id, _)| *id == shard).map(|(_, group)| group.id());
                for id in local.collect::<Vec<_>>() {
                    self.with_member(id, ready, |group, out| group.transfer_leadership(member, out));
                }
            }
            ClusterMessage::LeaderProbe(node_id, request) => {
                self.on_leader_probe(from, node_id, request, ready)
            }
            ClusterMessage::TakeoverIntent => self.on_takeover_intent(from),
            ClusterMessage::ObservedAddress(host) => ready.events.push(ClusterEvent::ObservedAddress(host)),
            ClusterMessage::Publish(channel, message, is_sharded) => {
                ready.events.push(ClusterEvent::Publish(channel, message, is_sharded));
            }
            ClusterMessage::MigrationChunk(chunk) => {
                ready.events.push(ClusterEvent::MigrationChunk(from.to_owned(), chunk))
            }
            ClusterMessage::MigrationAck(id, stream_id, offset) => {
                ready.events.push(ClusterEvent::MigrationAck(id, stream_id, offset))
            }
        }
    }

    fn handle_raft_message(&mut self, group: u64, envelope: RaftMessage, ready: &mut MultiRaftReady) {
        if is_meta_group(group) && (group, envelope.to) != (self.meta.id, self.meta.group.id()) {
            return self.handle_new_meta_message(group, envelope, ready);
        }
        let mut out = GroupReady::default();
        let receiver = match group {
            _ if is_meta_group(group) => Some(&mut self.meta.group),
            _ if self.data_group.1.id() == envelope.to => Some(&mut self.data_group.1),
            _ => self.other_groups.iter_mut().map(|(_, group)| group).find(|group| group.id() == envelope.to),
        };
        let Some(member) = receiver else { return };
        let (id, kind) = (member.id(), member.kind());
        member.step(envelope, &mut out);
        self.collect_output(group, id, kind, out, ready);
    }

    /// Handles a message for a metadata member that this node does not have yet, because it is joining a
    /// cluster or a takeover has replaced the metadata group. The new member replaces the old one once its
    /// topology lists this node.
    fn handle_new_meta_message(&mut self, id: u64, envelope: RaftMessage, ready: &mut MultiRaftReady) {
        if self.meta.topology.nodes.len() > 1
            && id <= self.meta.id
            && self.merge_state != MergeState::Switching
        {
            return;
        }
        if self
            .next_meta
            .as_ref()
            .is_none_or(|next_meta| (next_meta.id, next_meta.group.id()) != (id, envelope.to))
        {
            let group = self.new_member(envelope.to, MemberKind::Meta);
            self.next_meta = Some(MetaGroup::new(id, group));
        }
        let Some(next_meta) = &mut self.next_meta else { return };
        let (group_id, id, mut out) = (next_meta.id, next_meta.group.id(), GroupReady::default());
        next_meta.group.step(envelope, &mut out);
        self.collect_output(group_id, id, MemberKind::Meta, out, ready);
    }

    fn new_member(&mut self, id: u64, kind: MemberKind) -> RaftGroup {
        self.create_member(id, kind, MemberLog::default())
    }

    /// Handles a request from the main thread.
    pub fn handle_request(&mut self, request: ClusterRequest, ready: &mut MultiRaftReady) {
        self.track_file_in_request(&request);
        match request {
            ClusterRequest::ApplyResult(member, result) => {
                if self.data_group.1.id() == member {
                    self.with_data_group(ready, |group, out| group.on_apply_result(result, out));
                }
            }
            ClusterRequest::Propose(proposal_id, change) => {
                if let TopologyChange::SetPrimary(_, _, term) = change {
                    self.announced_term = self.announced_term.max(term);
                }
                self.propose(proposal_id, &change);
            }
            ClusterRequest::Send(node_id, message) => ready.messages.push((node_id, message)),
            ClusterRequest::JoinPending => self.join_deadline_us = self.now_us + JOIN_TIMEOUT_US,
            ClusterRequest::SetNodeTimeout(us) => self.node_timeout_us = us,
            ClusterRequest::Failover(mode) => self.start_failover(mode, ready),
            ClusterRequest::Publish { channel, message, is_sharded } => {
                let shard = self.data_group.0;
                let is_recipient = |node: &ClusterNode| !is_sharded || node.shard_id == shard;
                let to = self
                    .meta
                    .topology
                    .nodes
                    .iter()
                    .filter(|(node_id, node)| **node_id != self.node_id && is_recipient(node));
                let publish = ClusterMessage::Publish(channel, message.into(), is_sharded);
                ready.messages.extend(to.map(|(node_id, _)| (node_id.clone(), publish.clone())));
            }
        }
    }

    /// Reports whether the transfer of a snapshot from the local member `from` to the member `to` succeeded.
    pub fn report_snapshot(&mut self, from: u64, to: u64, succeeded: bool, ready: &mut MultiRaftReady) {
        self.with_member(from, ready, |group, _| group.report_snapshot(to, succeeded));
    }

    // ---- groups ----

    fn with_data_group(
        &mut self,
        ready: &mut MultiRaftReady,
        action: impl FnOnce(&mut RaftGroup, &mut GroupReady),
    ) {
        let mut out = GroupReady::default();
        let (shard, group) = &mut self.data_group;
        action(group, &mut out);
        let (shard, id, kind) = (*shard, group.id(), group.kind());
        self.collect_output(shard, id, kind, out, ready);
    }

    fn with_member(
        &mut self,
        id: u64,
        ready: &mut MultiRaftReady,
        action: impl FnOnce(&mut RaftGroup, &mut GroupReady),
    ) {
        let Some((shard, group)) = self.find_member(id) else { return };
        let mut out = GroupReady::default();
        action(group, &mut out);
        let kind = group.kind();
        self.collect_output(shard, id, kind, out, ready);
    }

    fn groups(&mut self) -> impl Iterator<Item = (u64, &mut RaftGroup)> {
        let metas = [Some(&mut self.meta), self.next_meta.as_mut()].into_iter().flatten();
        let groups =
            metas.map(|meta| (meta.id, &mut meta.group)).chain([(self.data_group.0, &mut self.data_group.1)]);
        groups.chain(self.other_groups.iter_mut().map(|(shard, group)| (*shard, group)))
    }

    fn find_member(&mut self, id: u64) -> Option<(u64, &mut RaftGroup)> {
        self.groups().find(|(_, group)| group.id() == id)
    }

    fn for_each_member(
        &mut self,
        ready: &mut MultiRaftReady,
        action: impl Fn(&mut RaftGroup, &mut GroupReady),
    ) {
        for id in self.member_ids() {
            self.with_member(id, ready, |group, out| action(group, out));
        }
    }

    fn member_ids(&self) -> Vec<u64> {
        let metas =
            [Some(&self.meta), self.next_meta.as_ref()].into_iter().flatten().map(|meta| meta.group.id());
        metas
            .chain([self.data_group.1.id()])
            .chain(self.other_groups.iter().map(|(_, group)| group.id()))
            .collect()
    }

    /// Moves the output of one member into `ready`, after applying the tasks of a metadata group.
    fn collect_output(
        &mut self,
        shard: u64,
        id: u64,
        kind: MemberKind,
        mut out: GroupReady,
        ready: &mut MultiRaftReady,
    ) {
        if is_meta_group(shard) {
            self.apply_meta_output(id, &mut out, ready);
        }
        for envelope in out.messages {
            self.route(shard, envelope, ready);
        }
        ready.wal_batches.extend(out.wal_batches.into_iter().map(|batch| (shard, id, kind, batch)));
        if id == self.data_group.1.id() {
            ready.events.extend(out.apply_tasks.into_iter().map(|task| ClusterEvent::ApplyTask(id, task)));
        }
        for event in out.events {
            self.log_event(shard, event, ready);
            if is_meta_group(shard) && matches!(event, GroupEvent::Elected { .. }) {
                self.detector.leader_since_us = self.now_us;
            }
            if event == GroupEvent::Removed && is_meta_group(shard) {
                // Keep the metadata member's files: a node cannot start without a topology.
                self.is_forgotten = true;
            } else if event == GroupEvent::Removed {
                self.other_groups.retain(|(_, group)| group.id() != id);
                ready.dropped_members.push((shard, id));
            }
        }
    }

    fn log_event(&self, shard: u64, event: GroupEvent, ready: &mut MultiRaftReady) {
        let group_name =
            if is_meta_group(shard) { "the metadata group".to_owned() } else { format!("shard {shard:x}") };
        ready.log_lines.extend(match event {
            GroupEvent::Elected { term, may_have_lost_writes: false } => Some(format!("Elected leader of {group_name} in term {term}")),
            GroupEvent::Elected { term, may_have_lost_writes: true } => Some(format!(
                "Elected leader of {group_name} in term {term} after a majority lost power; up to 2 seconds of \
                 acknowledged writes may be missing"
            )),
            GroupEvent::SteppedDown { term } => Some(format!("Stepped down as leader of {group_name} in term {term}")),
            GroupEvent::Removed => None,
        });
    }

    /// Addresses a Raft message to the node that hosts its receiver. Drops the message if that node is
    /// unknown.
    pub fn route(&self, group: u64, mut envelope: RaftMessage, ready: &mut MultiRaftReady) {
        let topology = &self.meta.topology;
        let node = match group {
            _ if is_meta_group(group) => topology
                .nodes
                .iter()
                .find(|(_, node)| node.meta_member_id == envelope.to)
                .map(|(node_id, _)| node_id),
            _ => topology.shards.get(&group).and_then(|shard| shard.node_of(envelope.to)),
        };
        if envelope.snapshot_data().is_some()
            && topology.shards.get(&group).is_some_and(|s| s.witnesses.contains_key(&envelope.to))
        {
            // A witness needs only the snapshot's metadata.
            envelope.set_snapshot_data(Bytes::new());
        }
        if let Some(node_id) = node.or_else(|| self.routes.get(&envelope.to)) {
            ready.messages.push((node_id.clone(), ClusterMessage::Raft(group, envelope)));
        }
    }

    // ---- topology ----

    /// Applies the committed entries of a metadata member, reacts to the new topology and reports proposal
    /// results.
    fn apply_meta_output(&mut self, id: u64, out: &mut GroupReady, ready: &mut MultiRaftReady) {
        let is_next = self.next_meta.as_ref().is_some_and(|next_meta| next_meta.group.id() == id);
        let meta = if is_next {
            self.next_meta.as_mut().expect("is_next implies a next group")
        } else {
            &mut self.meta
        };
        let (changed, results) = meta.run_apply_tasks(out);
        if is_next {
            let lists_this_node =
                meta.topology.nodes.get(&self.node_id).is_some_and(|node| node.meta_member_id == id);
            if !changed || !lists_this_node {
                return;
            }
            let next_meta = self.next_meta.take().expect("is_next implies a next group");
            let old = std::mem::replace(&mut self.meta, next_meta);
            // The new topology does not yet record the term in which this node is primary.
            (self.announced_term, self.merge_state, self.is_forgotten) = (0, MergeState::Idle, false);
            ready.dropped_members.push((old.id, old.group.id()));
            ready.log_lines.push(format!("Joined a cluster of {} nodes", self.meta.topology.nodes.len()));
        }
        if changed {
            if self.meta.topology.merging_into.is_some() && self.merge_state == MergeState::Idle {
                let (leader, index) = (self.meta.group.live_leader_id(), self.meta.applied_index);
                let deadline_us = self.now_us + 2 * self.node_timeout_us;
                self.merge_state = MergeState::Waiting {
                    switch_at_us: self.now_us + MERGE_DELAY_US,
                    leader,
                    index,
                    deadline_us,
                };
            }
            self.reconcile_with_topology(ready);
            ready.events.push(ClusterEvent::Topology(Arc::clone(&self.meta.topology)));
        }
        for (node_id, seq, result) in results {
            if node_id == self.node_id
                && let Some(pos) = self.proposals.iter().position(|proposal| proposal.seq == seq)
            {
                let proposal = self.proposals.swap_remove(pos);
                if proposal.proposal_id > 0 {
                    ready.events.push(ClusterEvent::ProposalResult(proposal.proposal_id, result));
                }
            }
        }
    }

    /// Starts and drops local members to match the topology, and sets the desired membership of each group.
    fn reconcile_with_topology(&mut self, ready: &mut MultiRaftReady) {
        let topology = Arc::clone(&self.meta.topology);
        let local_member = |members: &BTreeMap<u64, NodeId>| {
            members.iter().find(|(_, node_id)| **node_id == self.node_id).map(|(member, _)| *member)
        };
        let data_member = topology
            .shard_of(&self.node_id)
            .and_then(|(id, shard)| Some((id, local_member(&shard.members)?)));
        let witness_roles: Vec<(u64, u64)> = topology
            .shards
            .iter()
            .filter_map(|(id, shard)| Some((*id, local_member(&shard.witnesses)?)))
            .collect();
        self.seen_members.extend(witness_roles.iter().chain(&data_member).map(|(_, member)| *member));
        self.seen_members.extend(topology.shards.values().map(|shard| shard.seeded_from));
        // After a restart, the topology may be outdated. Until it is current, do not start witnesses or
        // change shard memberships based on it.
        let group = &self.meta.group;
        self.topology_is_current |=
            if group.is_leader() { group.is_serving() } else { group.has_caught_up() };
        let topology_is_current = self.topology_is_current;
        if let Some((shard, member)) = data_member
            && self.data_group.1.id() != member
            // A crash during a shard change leaves both members, and the topology may no longer list the old
            // one.
            && (self.seen_members.contains(&self.data_group.1.id())
                || (topology_is_current && self.other_groups.iter().any(|(_, group)| group.id() == member)))
        {
            self.switch_shard(shard, member, ready);
        }
        for (shard, member) in witness_roles.into_iter().filter(|_| topology_is_current) {
            if self.other_groups.iter().all(|(_, group)| group.id() != member) {
                let group = self.new_member(member, MemberKind::Witness);
                self.other_groups.push((shard, group));
            }
        }
        let seen_members = &self.seen_members;
        self.other_groups.retain(|(shard, group)| {
            let needed = topology.shards.contains_key(shard) || !seen_members.contains(&group.id());
            if !needed {
                ready.dropped_members.push((*shard, group.id()));
            }
            needed
        });
        let voters: BTreeSet<u64> = topology.meta_voters().into_iter().collect();
        let learners = topology
            .nodes
            .values()
            .map(|node| node.meta_member_id)
            .filter(|id| !voters.contains(id))
            .collect();
        self.meta.group.set_desired_membership(DesiredMembership {
            data_voters: voters,
            learners,
            ..DesiredMembership::default()
        });
        if !self.topology_is_current {
            return;
        }
        for (id, group) in
            self.other_groups.iter_mut().chain([&mut self.data_group]).map(|(id, group)| (*id, group))
        {
            if let Some(shard) = topology.shards.get(&id) {
                let (data, witnesses) = (&shard.members, &shard.witnesses);
                // `no_failover` does not apply to the recorded primary: its reelection is not a failover.
                let is_no_failover = |id: u64, node_id: &NodeId| {
                    id != shard.primary && topology.nodes.get(node_id).is_some_and(|node| node.no_failover)
                };
                let no_failover =
                    data.iter().filter(|(id, node_id)| is_no_failover(**id, node_id)).map(|(id, _)| *id);
                let voters = topology.data_voters(shard);
                group.set_desired_membership(DesiredMembership {
                    learners: data.keys().copied().filter(|id| !voters.contains(id)).collect(),
                    data_voters: voters.into_iter().collect(),
                    witnesses: witnesses.keys().copied().collect(),
                    witness_pending: topology.next_witness(shard).is_some(),
                    no_failover: no_failover.collect(),
                });
            }
        }
    }

    /// Makes `member` of `shard` this node's data member. The previous one stays as a witness until its group
    /// removes it.
    fn switch_shard(&mut self, shard: u64, member: u64, ready: &mut MultiRaftReady) {
        let existing = self.other_groups.iter().position(|(_, group)| group.id() == member);
        let mut new = match existing {
            Some(pos) => self.other_groups.swap_remove(pos).1,
            None if self.should_seed_shard(shard) => self.seed_shard(shard, member, ready),
            None => {
                self.create_persisted_member(shard, (member, MemberKind::Data), MemberLog::default(), ready)
            }
        };
        new.reload_state_machine();
        let (old_shard, mut old) = std::mem::replace(&mut self.data_group, (shard, new));
        self.announced_term = 0;
        if self.meta.topology.shards.contains_key(&old_shard) {
            old.demote_to_witness();
            self.other_groups.push((old_shard, old));
        } else {
            ready.dropped_members.push((old_shard, old.id()));
        }
    }

    // ---- proposals ----

    /// Queues a topology proposal. `proposal_id` identifies the result for the main thread; 0 requests no
    /// result.
    fn propose(&mut self, proposal_id: u64, change: &TopologyChange) {
        self.proposal_count += 1;
        let seq = request_id_base(self.incarnation) + self.proposal_count;
        let entry = format!("{} {seq} {}", self.node_id, change.encode());
        self.proposals.push(InFlightProposal {
            seq,
            proposal_id,
            entry,
            created_us: self.now_us,
            sent_us: 0,
            sent_to: 0,
        });
    }

    fn send_proposals(&mut self, ready: &mut MultiRaftReady) {
        if self.meta.topology.nodes.len() == 1 && self.now_us < self.join_deadline_us {
            return;
        }
        let (leader_id, now_us) = (self.meta.group.leader_id(), self.now_us);
        // Send one proposal at a time, in order. One that is overtaken by a later one would be taken for a
        // duplicate.
        let Some(proposal) = self.proposals.iter_mut().min_by_key(|proposal| proposal.seq) else { return };
        if proposal.sent_to == leader_id && now_us < proposal.sent_us + PROPOSAL_RETRY_US {
            return;
        }
        if self.meta.group.is_leader() {
            if self.meta.group.propose(proposal.entry.as_bytes()) {
                (proposal.sent_us, proposal.sent_to) = (now_us, leader_id);
            }
        } else if let Some(node_id) = self.meta.leader_node() {
            (proposal.sent_us, proposal.sent_to) = (now_us, leader_id);
            ready.messages.push((node_id.clone(), ClusterMessage::Propose(proposal.entry.clone())));
        }
    }

    fn expire_proposals(&mut self, ready: &mut MultiRaftReady) {
        let now_us = self.now_us;
        let overdue = |proposal: &mut InFlightProposal| now_us > proposal.created_us + PROPOSAL_TIMEOUT_US;
        for proposal in self.proposals.extract_if(.., overdue).filter(|proposal| proposal.proposal_id > 0) {
            ready.events.push(ClusterEvent::ProposalResult(proposal.proposal_id, Err(NO_QUORUM.to_owned())));
        }
    }

    fn start_failover(&mut self, mode: FailoverMode, ready: &mut MultiRaftReady) {
        let (shard, member) = (self.data_group.0, self.data_group.1.id());
        let topology = &self.meta.topology;
        let (leader_id, primary) = (self.data_group.1.live_leader_id(), topology.primary_of(shard));
        let leader = topology.shards.get(&shard).and_then(|s| s.node_of(leader_id));
        // If all replicas have `no_failover` set, a witness becomes leader. It transfers leadership on
        // request, but this node would miss that while campaigning.
        let leader_is_interim = leader.is_some() && leader != primary;
        let primary = leader.or(primary).filter(|node_id| **node_id != self.node_id);
        let sent_request = primary.is_some();
        ready.messages.extend(
            primary.map(|node_id| (node_id.clone(), ClusterMessage::TransferLeadership(shard, member))),
        );
        if !self.data_group.1.is_leader()
            && !leader_is_interim
            && (mode != FailoverMode::Graceful || !sent_request)
        {
            self.with_data_group(ready, |group, _| group.campaign());
        }
        if let FailoverMode::Takeover(proposal_id) = mode {
            self.schedule_takeover(proposal_id, ready);
        }
    }

    /// Proposes replacing each local member whose committed log conflicts with its leader's.
    fn replace_conflicting_members(&mut self, ready: &mut MultiRaftReady) {
        let groups =
            self.other_groups.iter().chain([&self.data_group]).filter(|(_, group)| group.has_log_conflict());
        let members = groups.map(|(shard, group)| (*shard, group.id())).collect::<Vec<_>>();
        for (shard, member) in members {
            let is_listed = |s: &Shard| s.members.contains_key(&member) || s.witnesses.contains_key(&member);
            if self.meta.topology.shards.get(&shard).is_some_and(is_listed)
                && self.proposals.iter().all(|proposal| proposal.proposal_id > 0)
            {
                ready.log_lines.push(format!(
                    "Shard {shard:x} lost entries in a power failure that this node had committed; \
                     discarding the local copy and resynchronizing"
                ));
                let new_member_id = self.rng.next_u64() | 1;
                self.propose(0, &TopologyChange::ReplaceMember(shard, member, new_member_id));
            }
        }
    }

    /// Proposes recording this node as its shard's primary, once per term.
    fn announce_primary(&mut self) {
        let (shard, group) = &self.data_group;
        if group.is_serving() && self.announced_term < group.term() {
            let change = TopologyChange::SetPrimary(*shard, group.id(), group.term());
            self.announced_term = group.term();
            self.propose(0, &change);
        }
    }

    /// Collects the pending work of all groups into `ready`. Call this after each batch of inputs.
    pub fn handle_ready(&mut self, ready: &mut MultiRaftReady) {
        self.announce_primary();
        self.send_proposals(ready);
        let now_us = self.now_us;
        self.for_each_member(ready, |group, out| group.handle_ready(now_us, out));
        // Run a second pass, because applied topology changes may have created work for any group.
        self.for_each_member(ready, |group, out| group.handle_ready(now_us, out));
        self.collect_obsolete_files(ready);
    }
}

/// Returns the last committed topology that the recovered members contain, or `None` if there is no metadata
/// member.
pub fn recover_topology(members: &[RecoveredMember]) -> Option<Topology> {
    replay_topology(current_meta_member(members)?)
}

/// Returns the current metadata member. A crash during a join or takeover can leave two; the higher group ID
/// wins, then the larger cluster.
fn current_meta_member(members: &[RecoveredMember]) -> Option<&RecoveredMember> {
    let nodes =
        |recovered: &RecoveredMember| replay_topology(recovered).map_or(0, |topology| topology.nodes.len());
    members
        .iter()
        .filter(|recovered| is_meta_group(recovered.group_id))
        .max_by_key(|recovered| (recovered.group_id, nodes(recovered)))
}

fn replay_topology(recovered: &RecoveredMember) -> Option<Topology> {
    let log = &recovered.log;
    let mut topology = Topology::decode(&String::from_utf8_lossy(&log.snapshot.data))?;
    let committed =
        (log.snapshot.last_included.index + 1..=log.hard_state.commit).filter_map(|index| log.entry(index));
    for entry in committed.filter(|entry| entry.get_entry_type() == EntryType::EntryNormal) {
        apply_entry(&mut topology, &entry.data);
    }
    Some(topology)
}

/// Returns the initial members of a new single-node cluster: one for the metadata group and one for the
/// shard.
pub fn bootstrap_members(node_id: &str, topology: &Topology) -> Vec<RecoveredMember> {
    let (shard, shard_entry) = topology.shard_of(node_id).expect("the node is in its own topology");
    let member_id = *shard_entry.members.keys().next().expect("a shard has members");
    let meta_member = topology.nodes[node_id].meta_member_id;
    let initial_log = |id: u64, data: String| {
        let mut log = MemberLog::bootstrap(&[id]);
        let snapshot = GroupSnapshot { data: data.into(), ..(*log.snapshot).clone() };
        log.snapshot = Arc::new(snapshot);
        log
    };
    vec![
        RecoveredMember {
            group_id: INITIAL_META_GROUP,
            member_id: meta_member,
            kind: MemberKind::Meta,
            log: initial_log(meta_member, topology.encode()),
        },
        RecoveredMember {
            group_id: shard,
            member_id,
            kind: MemberKind::Data,
            log: initial_log(member_id, String::new()),
        },
    ]
}
