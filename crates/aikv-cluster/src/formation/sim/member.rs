//! A simulated node that has Raft members: a real [`MultiRaft`], with stand-ins for the disk and the main
//! thread. The stand-ins only acknowledge the work that they receive.

use super::TICK_US;
use crate::ids::{ClusterId, LogIndex, MemberId, NodeId, ShardId, Term};
use crate::message::ClusterMessage;
use crate::multi_raft::{
    ClusterEvent, ClusterRequest, MemberBatch, MultiRaft, MultiRaftParams, MultiRaftReady, RecoveredMember,
    SharedRaftStatus, recover_topology,
};
use crate::raft_group::safety_rules::SafetyRules;
use crate::raft_group::{ApplyResult, ApplyTask, MemberLog, RaftConfig, SnapshotSource};
use crate::topology::Topology;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The default of `cluster-node-timeout`.
const NODE_TIMEOUT_US: u64 = 15_000_000;

pub(super) type MemberFiles = BTreeMap<MemberId, RecoveredMember>;

enum DiskJob {
    Write(Box<MemberBatch>),
    Remove(MemberId),
}

/// A write that a shard has committed.
pub(super) struct AcceptedWrite {
    pub(crate) cluster_id: ClusterId,
    pub(crate) shard_id: ShardId,
}

pub(super) struct Member {
    node_id: NodeId,
    pub(crate) raft: MultiRaft,
    pub(crate) status: SharedRaftStatus,
    /// The main thread's copy of the topology.
    pub(crate) topology: Arc<Topology>,
    /// The hosts at which probes have found other nodes.
    pub(crate) found_at: BTreeMap<NodeId, String>,
    ready: MultiRaftReady,
    disk_jobs: VecDeque<DiskJob>,
    primary_term: Option<Term>,
    applied_index: LogIndex,
    written_offset: u64,
    /// Writes that have committed since the simulator last took them.
    pub(crate) accepted_writes: Vec<AcceptedWrite>,
}

impl Member {
    pub(super) fn start(node_id: &NodeId, files: &MemberFiles, incarnation: u64, now_us: u64) -> Member {
        let members: Vec<RecoveredMember> = files.values().cloned().collect();
        let topology = Arc::new(recover_topology(&members).expect("a member has a topology"));
        // Use the real timeouts, but with longer ticks, so that fewer ticks must be simulated.
        let config = RaftConfig {
            tick_us: TICK_US,
            heartbeat_ticks: 2,
            election_ticks: 8,
            max_election_ticks: 14,
            ..RaftConfig::default()
        };
        let raft = MultiRaft::new(MultiRaftParams {
            node_id: node_id.clone(),
            incarnation,
            members,
            config,
            node_timeout_us: NODE_TIMEOUT_US,
            timing: Default::default(),
            rules: SafetyRules::default(),
            seed: files.keys().fold(now_us, |seed, id| seed ^ id.0),
            now_us,
        });
        Member {
            node_id: node_id.clone(),
            raft,
            status: SharedRaftStatus::default(),
            topology,
            found_at: BTreeMap::new(),
            ready: MultiRaftReady::default(),
            disk_jobs: VecDeque::new(),
            primary_term: None,
            applied_index: LogIndex::ZERO,
            written_offset: 0,
            accepted_writes: Vec::new(),
        }
    }

    /// Returns true if this node would dial `node_id` at `host`.
    pub(super) fn knows(&self, node_id: &NodeId, host: &str) -> bool {
        self.topology.nodes.get(node_id).is_some_and(|node| node.address.host == host)
            || self.found_at.get(node_id).is_some_and(|found| found == host)
    }

    pub(super) fn receive(&mut self, from: &NodeId, message: ClusterMessage) {
        self.raft.handle_message(from, message, &mut self.ready);
    }

    pub(super) fn request(&mut self, request: ClusterRequest) {
        self.raft.handle_request(request, &mut self.ready);
    }

    /// Executes a write if this node is a primary with slots.
    pub(super) fn try_write(&mut self) {
        if let Some(term) = self.primary_term.filter(|_| self.served_shard().is_some()) {
            self.written_offset += 1;
            let (commands, end_offset) = (Bytes::from_static(b"w"), self.written_offset);
            self.report(ApplyResult::ProposeWrites { term, commands, end_offset });
        }
    }

    fn served_shard(&self) -> Option<ShardId> {
        let (shard_id, shard) = self.topology.shard_of(&self.node_id)?;
        // Each shard of a simulated cluster has slots, unless it is provisional.
        let is_member = shard.members.contains_key(&self.raft.data_member_id());
        (is_member && !self.topology.is_provisional()).then_some(shard_id)
    }

    /// Runs one tick, and returns the messages to send. The disk completes the writes of the previous tick.
    pub(super) fn tick(&mut self, now_us: u64, files: &mut MemberFiles) -> Vec<(NodeId, ClusterMessage)> {
        self.run_disk_jobs(usize::MAX, files);
        self.raft.tick(now_us, &mut self.ready);
        self.raft.handle_ready(now_us, &mut self.ready);
        self.raft.publish_status(&self.status, &mut self.ready);
        let ready = std::mem::take(&mut self.ready);
        self.disk_jobs.extend(ready.wal_batches.into_iter().map(|batch| DiskJob::Write(Box::new(batch))));
        self.disk_jobs.extend(ready.dropped_members.iter().map(|member| DiskJob::Remove(member.member_id)));
        for event in ready.events {
            match event {
                ClusterEvent::Topology(topology) => self.topology = topology,
                ClusterEvent::ApplyTask { member_id, task } if member_id == self.raft.data_member_id() => {
                    self.apply(task)
                }
                _ => {}
            }
        }
        for (_, message) in &ready.messages {
            if let ClusterMessage::Raft { envelope, .. } = message
                && envelope.snapshot_data().is_some()
            {
                self.raft.report_snapshot(envelope.from, envelope.to, true, &mut self.ready);
            }
        }
        ready.messages
    }

    /// Completes up to `count` of the pending writes, in order.
    pub(super) fn run_disk_jobs(&mut self, count: usize, files: &mut MemberFiles) {
        for job in self.disk_jobs.drain(..count.min(self.disk_jobs.len())) {
            let MemberBatch { group_id, member_id, kind, batch } = match job {
                DiskJob::Write(batch) => *batch,
                DiskJob::Remove(member_id) => {
                    files.remove(&member_id);
                    continue;
                }
            };
            let new_member = || RecoveredMember { group_id, member_id, kind, log: MemberLog::default() };
            files.entry(member_id).or_insert_with(new_member).log.apply_batch(&batch);
            self.raft.on_persisted(member_id, batch.ready_number, &mut self.ready);
            for message in batch.messages {
                self.raft.route(group_id, message, &mut self.ready);
            }
        }
    }

    fn apply(&mut self, task: ApplyTask) {
        match task {
            ApplyTask::Apply { last_index, .. } => {
                self.applied_index = last_index;
                self.report(ApplyResult::Applied(last_index));
            }
            ApplyTask::LoadSnapshot(snapshot) => {
                (self.applied_index, self.primary_term) = (snapshot.last_included.index, None);
                self.report(ApplyResult::SnapshotLoaded);
            }
            ApplyTask::SaveSnapshot(seq) => {
                let applied = SnapshotSource::Applied(self.applied_index);
                let source = self.primary_term.map_or(applied, SnapshotSource::Primary);
                self.report(ApplyResult::SnapshotStarted { seq, source });
                self.report(ApplyResult::SnapshotFinished { seq, data: Some(Bytes::from_static(b"x.rdb")) });
            }
            ApplyTask::BecomePrimary(term) => {
                self.primary_term = Some(term);
                self.report(ApplyResult::BecamePrimary(term));
            }
            ApplyTask::Pause(term) => {
                self.primary_term = None;
                self.report(ApplyResult::Paused(term));
            }
            ApplyTask::StepDown(term) => {
                self.primary_term = None;
                self.report(ApplyResult::SteppedDown(term));
            }
            ApplyTask::ServeReads(_) => unreachable!("this state machine starts no read round"),
            ApplyTask::Committed(offset) => {
                let cluster_id = self.topology.cluster_id();
                let write = self.served_shard().map(|shard_id| AcceptedWrite { cluster_id, shard_id });
                self.accepted_writes.extend(write.filter(|_| offset > 0));
            }
        }
    }

    fn report(&mut self, result: ApplyResult) {
        self.request(ClusterRequest::ApplyResult { member_id: self.raft.data_member_id(), result });
    }
}
