//! This node's member of the metadata group. The group's state machine is the topology.

use super::{GroupMember, RecoveredMember};
use crate::ids::{ClusterVersion, GroupId, LogIndex, MemberId, NodeId};
use crate::message::MetaPosition;
use crate::raft_group::{
    ApplyResult, ApplyTask, GroupReady, GroupSnapshot, LogId, MemberKind, MemberLog, RaftGroup,
    SnapshotSource,
};
use crate::topology::{Topology, TopologyChange, TopologyError};
use raft::eraftpb::EntryType;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// An applied proposal.
pub(super) struct ProposalOutcome {
    /// The proposing node.
    pub(crate) node_id: NodeId,
    pub(crate) seq: u64,
    pub(crate) result: Result<(), TopologyError>,
}

/// This node's member of the metadata group, together with its state machine, the topology.
pub(super) struct MetaGroup {
    pub(crate) id: GroupId,
    pub(crate) group: RaftGroup,
    topology: Arc<Topology>,
    /// The index up to which the topology reflects the log.
    applied_index: LogIndex,
    /// The end of the log at startup, until [`MetaGroup::take_caught_up`] has returned true.
    recovered_index: Option<LogIndex>,
}

impl MetaGroup {
    pub(super) fn new(id: GroupId, group: RaftGroup) -> MetaGroup {
        MetaGroup::with_topology(id, group, Topology::default())
    }

    /// Creates a group whose topology is known before its snapshot is loaded.
    pub(super) fn with_topology(id: GroupId, group: RaftGroup, topology: Topology) -> MetaGroup {
        let recovered_index = Some(group.last_index());
        MetaGroup { id, group, topology: Arc::new(topology), applied_index: LogIndex::ZERO, recovered_index }
    }

    /// Returns true once, when the member is current and has applied all that it had before its restart. A
    /// delayed heartbeat could satisfy the first condition alone.
    pub(super) fn take_caught_up(&mut self) -> bool {
        let is_applied = |index: LogIndex| self.applied_index >= index.min(self.group.last_index());
        let is_caught_up = self.recovered_index.is_some_and(is_applied) && self.group.is_current();
        self.recovered_index.take_if(|_| is_caught_up).is_some()
    }

    /// Returns true if the topology includes every change on which this node has acted before its restart.
    pub(super) fn has_replayed_log(&self) -> bool {
        self.recovered_index.is_none()
    }

    pub(super) fn member(&self) -> GroupMember {
        GroupMember { group_id: self.id, member_id: self.group.id() }
    }

    pub(super) fn topology(&self) -> &Arc<Topology> {
        &self.topology
    }

    /// Returns the end of this member's log.
    pub(super) fn position(&self) -> MetaPosition {
        let LogId { term, index } = self.group.log().last_id();
        MetaPosition { group_id: self.id, term, index }
    }

    /// Returns the topology at the end of the log, including the entries that are not known to be committed.
    /// Returns `None` while a snapshot has yet to be loaded.
    pub(super) fn topology_at_end_of_log(&self) -> Option<Topology> {
        let log = self.group.log();
        if self.applied_index < log.snapshot.last_included.index {
            return None;
        }
        let mut topology = Topology::clone(&self.topology);
        apply_entries(&mut topology, log, self.applied_index.0 + 1..=log.last_id().index.0);
        Some(topology)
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
                        let outcome = apply_entry(Arc::make_mut(&mut self.topology), &entry.data);
                        // A rejected change must not count as a new topology. On every new topology, the main
                        // thread proposes the changes that it still needs, so it would propose the rejected
                        // change again forever.
                        changed |= outcome.as_ref().is_some_and(|outcome| {
                            outcome.result.as_ref().err().is_none_or(TopologyError::is_partial)
                        });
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
                | ApplyTask::ServeReads(_)
                | ApplyTask::BecomePrimary(_)
                | ApplyTask::Pause(_)
                | ApplyTask::StepDown(_) => {}
            }
        }
        (changed, results)
    }
}

/// An entry of the metadata log. Every release can read all fields but `change`.
#[derive(Serialize, Deserialize)]
struct MetaEntry<Change> {
    /// The proposing node.
    node_id: NodeId,
    seq: u64,
    /// See [`TopologyChange::required_version`].
    requires: ClusterVersion,
    change: Change,
}

/// Encodes a proposal of the local node as a metadata log entry. `seq` is the proposal's sequence number.
pub(super) fn encode_entry(node_id: &NodeId, seq: u64, change: &TopologyChange) -> String {
    let requires = change.required_version();
    let entry = MetaEntry { node_id: node_id.clone(), seq, requires, change };
    serde_json::to_string(&entry).expect("all map keys are strings or integers")
}

/// Applies one metadata log entry. Returns `None` if the entry is malformed or a duplicate. Sequence numbers
/// make each proposal take effect at most once (Raft dissertation, section 6.3).
fn apply_entry(topology: &mut Topology, entry: &[u8]) -> Option<ProposalOutcome> {
    let MetaEntry::<serde_json::Value> { node_id, seq, requires, change } =
        serde_json::from_slice(entry).ok()?;
    if topology.nodes.get(&node_id).is_some_and(|node| node.last_proposal_seq >= seq) {
        return None;
    }
    // Check the version before decoding, so that the result does not depend on what this release can decode.
    let result = topology
        .check_version(requires)
        .and_then(|()| serde_json::from_value(change).map_err(|_| TopologyError::UnknownChange))
        .and_then(|change| topology.apply(topology.version + 1, &change));
    if let Some(node) = topology.nodes.get_mut(&node_id) {
        node.last_proposal_seq = seq;
    }
    Some(ProposalOutcome { node_id, seq, result })
}

/// Returns the last committed topology that the recovered members contain, or `None` if there is no metadata
/// member.
pub fn recover_topology(members: &[RecoveredMember]) -> Option<Topology> {
    replay_topology(current_meta_member(members)?)
}

/// Returns the current metadata member. A crash during a merge or takeover can leave several metadata members
/// on disk. This function first excludes each member that a merge has replaced, provided that the replacement
/// has a topology. Among the remaining members, those that have a topology take precedence, and the highest
/// group ID breaks a tie.
pub(super) fn current_meta_member(members: &[RecoveredMember]) -> Option<&RecoveredMember> {
    let metas = || members.iter().filter(|recovered| recovered.group_id.is_meta());
    let has_topology = |recovered: &RecoveredMember| !recovered.log.snapshot.data.is_empty();
    let is_merged =
        |old: &RecoveredMember| metas().any(|new| new.member_id.succeeds(old.member_id) && has_topology(new));
    metas()
        .filter(|old| !is_merged(old))
        .max_by_key(|recovered| (has_topology(recovered), recovered.group_id))
}

fn replay_topology(recovered: &RecoveredMember) -> Option<Topology> {
    let log = &recovered.log;
    let mut topology = Topology::decode(&String::from_utf8_lossy(&log.snapshot.data))?;
    apply_entries(&mut topology, log, log.snapshot.last_included.index.0 + 1..=log.hard_state.commit);
    Some(topology)
}

fn apply_entries(topology: &mut Topology, log: &MemberLog, indexes: RangeInclusive<u64>) {
    let entries = indexes.filter_map(|index| log.entry(LogIndex(index)));
    for entry in entries.filter(|entry| entry.get_entry_type() == EntryType::EntryNormal) {
        apply_entry(topology, &entry.data);
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::JoiningNode;

    fn apply(topology: &mut Topology, entry: &str) -> Result<(), TopologyError> {
        apply_entry(topology, entry.as_bytes()).expect("a new entry").result
    }

    #[test]
    fn entry_encoding_is_stable() {
        let entry = r#"{"node_id":"a","seq":5,"requires":1,"change":"noop"}"#;
        assert_eq!(encode_entry(&"a".into(), 5, &TopologyChange::Noop), entry);
    }

    #[test]
    fn change_of_newer_release_waits_until_all_nodes_are_upgraded() {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![]));
        let add = |name, n| TopologyChange::AddNode(JoiningNode::example(name, n, vec![]));
        topology.apply(2, &add("b", 2)).expect("valid change");
        let entry = |node: &str, seq: u64, requires: u32, change: &str| {
            let header = format!(r#""node_id":"{node}","seq":{seq},"requires":{requires}"#);
            format!(r#"{{{header},"change":{change}}}"#)
        };
        let new_field = r#"{"set_failed":{"node_id":"b","failed":true,"reason":"disk"}}"#;
        let too_old = |name: &str| Err(TopologyError::NodeTooOld(name.into()));
        let (current, required) = (ClusterVersion(5), ClusterVersion(6));
        let too_early = Err(TopologyError::ClusterTooOld { current, required });
        let raise = |nodes| format!(r#"{{"raise_version":{{"version":6,"nodes":[{nodes}]}}}}"#);
        assert_eq!(apply(&mut topology, &entry("a", 1, 6, r#"{"new_change":1}"#)), too_early);
        assert_eq!(apply(&mut topology, &entry("a", 2, 6, new_field)), too_early);
        assert_eq!((topology.version, topology.nodes["b"].failed), (2, false));
        assert_eq!(apply(&mut topology, &entry("b", 1, 1, &raise(r#""b""#))), too_old("a"));
        assert_eq!(topology.cluster_version(), current);
        assert_eq!(apply(&mut topology, &entry("b", 2, 1, &raise(r#""a","b""#))), Ok(()));
        assert_eq!(apply(&mut topology, &entry("a", 3, 6, new_field)), Ok(()));
        assert_eq!(topology.apply(9, &add("c", 3)), too_old("c"));
        let old_cluster = Topology::single_node(JoiningNode::example("c", 3, vec![]));
        assert_eq!(topology.check_merge(&old_cluster), too_early);
    }
}
