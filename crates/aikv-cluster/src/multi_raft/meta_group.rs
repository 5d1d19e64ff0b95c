//! This node's member of the metadata group, and its state machine, the topology.

use super::{GroupMember, RecoveredMember};
use crate::ids::{GroupId, LogIndex, MemberId, NodeId};
use crate::raft_group::{
    ApplyResult, ApplyTask, GroupReady, GroupSnapshot, MemberKind, MemberLog, RaftGroup, SnapshotSource,
};
use crate::topology::{Topology, TopologyChange, TopologyError};
use raft::eraftpb::EntryType;
use std::sync::Arc;

/// An applied proposal.
pub(super) struct ProposalOutcome {
    /// The proposing node.
    pub node_id: NodeId,
    pub seq: u64,
    pub result: Result<(), TopologyError>,
}

/// This node's member of the metadata group, together with its state machine, the topology.
pub(super) struct MetaGroup {
    pub id: GroupId,
    pub group: RaftGroup,
    topology: Arc<Topology>,
    applied_index: LogIndex,
}

impl MetaGroup {
    pub(super) fn new(id: GroupId, group: RaftGroup) -> MetaGroup {
        MetaGroup::with_topology(id, group, Topology::default())
    }

    /// Creates a group whose topology is known before its snapshot is loaded.
    pub(super) fn with_topology(id: GroupId, group: RaftGroup, topology: Topology) -> MetaGroup {
        MetaGroup { id, group, topology: Arc::new(topology), applied_index: LogIndex::ZERO }
    }

    pub(super) fn member(&self) -> GroupMember {
        GroupMember { group_id: self.id, member_id: self.group.id() }
    }

    pub(super) fn topology(&self) -> &Arc<Topology> {
        &self.topology
    }

    /// Returns the index up to which the topology reflects the log.
    pub(super) fn applied_index(&self) -> LogIndex {
        self.applied_index
    }

    /// Returns the node ID of the metadata leader, if known.
    pub(super) fn leader_node(&self) -> Option<&NodeId> {
        let leader_id = self.group.leader_id()?;
        self.topology
            .nodes
            .iter()
            .find(|(_, node)| node.meta_member_id == leader_id)
            .map(|(node_id, _)| node_id)
    }

    /// Runs the group's apply tasks on the topology. Returns whether the topology changed, and the results of
    /// the applied proposals.
    pub(super) fn run_apply_tasks(&mut self, out: &mut GroupReady) -> (bool, Vec<ProposalOutcome>) {
        let (mut changed, mut results) = (false, Vec::new());
        for task in std::mem::take(&mut out.apply_tasks) {
            match task {
                ApplyTask::Apply { payloads, last_index } => {
                    for entry in &payloads {
                        let outcome = apply_entry(Arc::make_mut(&mut self.topology), entry);
                        // A rejected change must not publish a topology. On every new topology, the main
                        // thread proposes the changes that it still needs, so a rejected change would be
                        // proposed again forever.
                        changed |= outcome.as_ref().is_some_and(|outcome| outcome.result.is_ok());
                        results.extend(outcome);
                    }
                    self.applied_index = last_index;
                }
                ApplyTask::LoadSnapshot(snapshot) => {
                    let text = String::from_utf8_lossy(&snapshot.data);
                    self.topology = Arc::new(Topology::decode(&text).unwrap_or_default());
                    self.applied_index = snapshot.last_included.index;
                    changed = true;
                    self.group.on_apply_result(ApplyResult::SnapshotLoaded, out);
                }
                ApplyTask::SaveSnapshot(seq) => {
                    let source = SnapshotSource::Applied(self.applied_index);
                    self.group.on_apply_result(ApplyResult::SnapshotStarted { seq, source }, out);
                    self.group.on_apply_result(
                        ApplyResult::SnapshotFinished { seq, data: Some(self.topology.encode().into()) },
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
        None => Err(TopologyError::UnknownChange),
    };
    if let Some(node) = topology.nodes.get_mut(node_id) {
        node.last_proposal_seq = seq;
    }
    Some(ProposalOutcome { node_id: node_id.into(), seq, result })
}

/// Returns the last committed topology that the recovered members contain, or `None` if there is no metadata
/// member.
pub fn recover_topology(members: &[RecoveredMember]) -> Option<Topology> {
    replay_topology(current_meta_member(members)?)
}

/// Returns the current metadata member. A crash during a join or takeover can leave two. The member with the
/// higher group ID is current. If the IDs are equal, the member whose topology has more nodes is current.
pub(super) fn current_meta_member(members: &[RecoveredMember]) -> Option<&RecoveredMember> {
    let nodes =
        |recovered: &RecoveredMember| replay_topology(recovered).map_or(0, |topology| topology.nodes.len());
    members
        .iter()
        .filter(|recovered| recovered.group_id.is_meta())
        .max_by_key(|recovered| (recovered.group_id, nodes(recovered)))
}

fn replay_topology(recovered: &RecoveredMember) -> Option<Topology> {
    let log = &recovered.log;
    let mut topology = Topology::decode(&String::from_utf8_lossy(&log.snapshot.data))?;
    let indexes = (log.snapshot.last_included.index.0 + 1..=log.hard_state.commit).map(LogIndex);
    let committed = indexes.filter_map(|index| log.entry(index));
    for entry in committed.filter(|entry| entry.get_entry_type() == EntryType::EntryNormal) {
        apply_entry(&mut topology, &entry.data);
    }
    Some(topology)
}

/// Returns the initial members of a new single-node cluster: one for the metadata group and one for the
/// shard.
pub fn bootstrap_members(node_id: &NodeId, topology: &Topology) -> Vec<RecoveredMember> {
    let (shard_id, shard) = topology.shard_of(node_id).expect("the node is in its own topology");
    let member_id = *shard.members.keys().next().expect("a shard has members");
    let meta_member = topology.nodes[node_id].meta_member_id;
    let initial_log = |id: MemberId, data: String| {
        let mut log = MemberLog::bootstrap(&[id]);
        let snapshot = GroupSnapshot { data: data.into(), ..(*log.snapshot).clone() };
        log.snapshot = Arc::new(snapshot);
        log
    };
    vec![
        RecoveredMember {
            group_id: GroupId::INITIAL_META,
            member_id: meta_member,
            kind: MemberKind::Meta,
            log: initial_log(meta_member, topology.encode()),
        },
        RecoveredMember {
            group_id: shard_id.group_id(),
            member_id,
            kind: MemberKind::Data,
            log: initial_log(member_id, String::new()),
        },
    ]
}
