//! Derives the state of a Raft group from the topology and the reports of its members.

use super::{
    Dialability, GroupHealth, LinkReport, MemberHealth, MemberReport, MemberState, NodeReport, RaftRole,
    SLOW_FSYNC_MS, node_name,
};
use crate::ids::{GroupId, MemberId, NodeId};
use crate::topology::Topology;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A report that is older than this no longer shows that its sender is alive. A group counts as down once
/// this much time has passed since the last report that showed the group serving. The timeout is several
/// times the duration of a failover.
pub(super) const REPORT_TIMEOUT_US: u64 = 2_000_000;

pub(super) struct ReceivedReport {
    pub(crate) report: Arc<NodeReport>,
    pub(crate) received_us: u64,
}

/// The members of one group that any node has reported, with their nodes.
type ReportedMembers<'a> = BTreeMap<MemberId, &'a NodeId>;

/// Sorts the reported members by group, so that assessing one group does not visit every report.
pub(super) fn members_by_group(
    reports: &BTreeMap<NodeId, ReceivedReport>,
) -> BTreeMap<GroupId, ReportedMembers<'_>> {
    let mut groups = BTreeMap::<GroupId, ReportedMembers<'_>>::new();
    for (node_id, received) in reports {
        for member in &received.report.members {
            groups.entry(member.group_id).or_default().entry(member.member_id).or_insert(node_id);
        }
    }
    groups
}

/// A member and its last report.
struct Member<'a> {
    id: MemberId,
    node_id: &'a NodeId,
    /// The topology lists the member.
    is_listed: bool,
    is_witness: bool,
    report: Option<&'a MemberReport>,
    /// When the report was received. `None` if there is none or it has timed out.
    received_us: Option<u64>,
    is_loading: bool,
    /// The report of the member's node, unless it has timed out.
    node: Option<&'a NodeReport>,
    priority: Option<u32>,
}

impl<'a> Member<'a> {
    fn recent_report(&self) -> Option<&'a MemberReport> {
        self.received_us.and(self.report)
    }
}

/// The members of one group.
pub(super) struct GroupView<'a> {
    topology: &'a Topology,
    group_id: GroupId,
    members: Vec<Member<'a>>,
}

impl<'a> GroupView<'a> {
    pub(super) fn new(
        topology: &'a Topology,
        group_id: GroupId,
        reports: &'a BTreeMap<NodeId, ReceivedReport>,
        mut reported: ReportedMembers<'a>,
        is_recent: impl Fn(u64) -> bool,
    ) -> GroupView<'a> {
        let shard = group_id.shard_id().and_then(|id| topology.shards.get(&id));
        let member = |(id, node_id): (&MemberId, &'a NodeId)| {
            let received = reports.get(node_id);
            let is_this = |report: &&MemberReport| report.group_id == group_id && report.member_id == *id;
            let report = received.and_then(|received| received.report.members.iter().find(is_this));
            let received_us = report.and(received).map(|received| received.received_us);
            let received_us = received_us.filter(|at_us| is_recent(*at_us));
            let has_data = shard.is_some_and(|shard| shard.members.contains_key(id));
            let is_loading = has_data && received.is_some_and(|received| received.report.is_loading);
            Member {
                id: *id,
                node_id,
                is_listed: true,
                is_witness: shard.is_some() && !has_data,
                report,
                received_us,
                is_loading,
                node: received_us.and(received).map(|received| &*received.report),
                priority: received.filter(|_| has_data).and_then(|received| received.report.priority),
            }
        };
        let mut members: Vec<Member<'a>> = match shard {
            Some(shard) => shard.members.iter().chain(&shard.witnesses).map(member).collect(),
            None => topology.nodes.iter().map(|(id, node)| member((&node.meta_member_id, id))).collect(),
        };
        // Include members that the topology no longer lists. Such a member may still vote until its group
        // removes it, and that removal needs a quorum.
        for listed in &members {
            reported.remove(&listed.id);
        }
        for (id, node_id) in reported {
            members.push(Member { is_listed: false, ..member((&id, node_id)) });
        }
        GroupView { topology, group_id, members }
    }

    /// Returns the time of the latest report that shows the group serving.
    pub(super) fn last_served_us(&self) -> Option<u64> {
        let shard = self.group_id.shard_id().and_then(|id| self.topology.shards.get(&id));
        let silent = self.members.iter().filter(|member| member.received_us.is_none());
        let silent = BTreeSet::from_iter(silent.map(|member| member.id));
        // The primary's reports may be missing only because its link to this node is broken. A follower that
        // is in contact with that primary therefore also counts as evidence that the group serves.
        let follows_silent_primary = |report: &MemberReport| {
            let is_primary = |id| shard.is_none_or(|shard| shard.primary == id && shard.term == report.term);
            report.leader.is_some_and(|id| silent.contains(&id) && is_primary(id))
        };
        let shows_serving = |member: &&Member<'_>| {
            member.recent_report().is_some_and(|report| report.is_serving || follows_silent_primary(report))
        };
        self.members.iter().filter(shows_serving).filter_map(|member| member.received_us).max()
    }

    /// Returns the group's health. `is_up` is whether the group has served recently, and `is_meta_up` is
    /// whether the metadata group has served recently.
    pub(super) fn health(&self, is_up: bool, is_meta_up: bool) -> GroupHealth {
        let recent = || self.members.iter().filter_map(Member::recent_report);
        let newest = self.members.iter().filter_map(|member| member.report);
        let newest = newest.max_by_key(|report| (report.commit_index, report.term));
        let term = recent().chain(newest).map(|report| report.term).max().unwrap_or_default();
        let leader_id = recent().filter(|report| report.term == term).find_map(|report| report.leader);
        let leader_report = recent().find(|report| report.term == term && report.role == RaftRole::Leader);
        let voters = leader_report.or(newest).map(|report| &report.voters);
        let is_voter = |member: &Member<'_>| voters.is_none_or(|voters| voters.contains(&member.id));
        let running_voters =
            Vec::from_iter(self.members.iter().filter(|it| is_voter(it) && it.node.is_some()));
        let leader_links = self.members.iter().find(|it| leader_report.is_some_and(|r| r.member_id == it.id));
        let leader_links = leader_links.and_then(|leader| Some(&leader.node?.links));
        let health = |member: &Member<'_>| MemberHealth {
            node_id: member.node_id.clone(),
            is_voter: is_voter(member),
            failed_dialers: failed_dialers(member, &running_voters),
            dialability: if is_voter(member) && !self.topology.mode.is_sharded() {
                dialability(member, &running_voters)
            } else {
                Dialability::Dialable
            },
            is_witness: member.is_witness,
            can_take_over: !member.is_witness && !self.is_no_failover(member),
            silent_nodes: member.node.map(|node| node.silent_nodes.clone()).unwrap_or_default(),
            is_stopping: member.node.is_some_and(|node| node.is_stopping),
            state: member_state(member, leader_report, leader_links),
            lag_entries: leader_report.and_then(|leader| leader.lag_entries.get(&member.id).copied()),
            priority: member.priority,
            report: member.report.cloned(),
        };
        let leader = self.members.iter().find(|member| Some(member.id) == leader_id);
        let is_member =
            |member: &&Member<'_>| member.is_listed || voters.is_some_and(|ids| ids.contains(&member.id));
        let unknown_voters =
            voters.into_iter().flatten().filter(|id| self.members.iter().all(|m| m.id != **id));
        let mut health = GroupHealth {
            term,
            leader: leader.map(|member| member.node_id.clone()),
            members: self
                .members
                .iter()
                .filter(is_member)
                .map(health)
                .chain(unknown_voters.map(|id| self.unknown_voter(*id)))
                .collect(),
            waiting_for: None,
            keeps_undialable_leader: false,
        };
        health.waiting_for = (!is_up).then(|| self.waiting_for(&health, is_meta_up));
        health
    }

    /// Describes a voter whose node is not known.
    fn unknown_voter(&self, id: MemberId) -> MemberHealth {
        MemberHealth {
            node_id: format!("member-{id:x}").into(),
            is_voter: true,
            is_witness: !self.group_id.is_meta(),
            can_take_over: false,
            silent_nodes: BTreeSet::new(),
            failed_dialers: BTreeSet::new(),
            dialability: Dialability::Unproven,
            is_stopping: false,
            state: MemberState::Unreachable,
            lag_entries: None,
            priority: None,
            report: None,
        }
    }

    /// The option affects neither the metadata group nor the reelection of the recorded primary.
    fn is_no_failover(&self, member: &Member<'_>) -> bool {
        !self.group_id.is_meta()
            && self.topology.nodes.get(member.node_id).is_some_and(|node| node.no_failover)
            && !self.topology.is_primary(member.node_id)
    }

    fn waiting_for(&self, health: &GroupHealth, is_meta_up: bool) -> String {
        let describe = |member: &MemberHealth| {
            format!("{} is {}", node_name(self.topology, &member.node_id), member.state.name())
        };
        let impaired = health.voters().filter(|member| member.state != MemberState::Online);
        let impaired = impaired.map(describe).collect::<Vec<_>>().join(", ");
        let (voters, available) = (health.voters().count(), health.available_voters().count());
        let leader = health.members.iter().find(|member| Some(&member.node_id) == health.leader.as_ref());
        let is_recovering = |member: &MemberHealth| member.state == MemberState::Recovering;
        let cause = match leader {
            _ if available < health.quorum() => {
                format!("a quorum, with {available} of {voters} voters available")
            }
            _ if health.available_voters().all(|member| member.is_witness) => {
                "a voter that has the data".to_owned()
            }
            _ if !health.voters().any(MemberHealth::is_applying) => {
                "a voter that can apply the log".to_owned()
            }
            Some(leader) if leader.is_witness => "a data member to take over from the witness".to_owned(),
            Some(leader)
                if leader.state == MemberState::Online && !is_meta_up && !self.group_id.is_meta() =>
            {
                "the metadata group, which must record the new primary".to_owned()
            }
            Some(leader) => {
                format!("its leader {} to apply the log", node_name(self.topology, &leader.node_id))
            }
            None if available < voters && health.voters().any(is_recovering) => {
                "more voters, because the available ones may have lost acknowledged writes".to_owned()
            }
            None => "an election".to_owned(),
        };
        // The text omits the duration, because each change of the text is logged.
        let is_slow =
            self.members.iter().filter_map(|member| member.node).any(|node| node.fsync_ms >= SLOW_FSYNC_MS);
        let cause =
            if is_slow && available >= health.quorum() { cause + ", with slow fsyncs" } else { cause };
        if impaired.is_empty() { cause } else { format!("{cause} ({impaired})") }
    }
}

fn failed_dialers(target: &Member<'_>, running_voters: &[&Member<'_>]) -> BTreeSet<NodeId> {
    let fails = |voter: &&&Member<'_>| voter.node.is_some_and(|node| node.cannot_dial(target.node_id));
    running_voters.iter().filter(fails).map(|voter| voter.node_id.clone()).collect()
}

/// Judges only the current reports. The monitor adds the history.
fn dialability(target: &Member<'_>, running_voters: &[&Member<'_>]) -> Dialability {
    let others = running_voters.iter().filter(|voter| voter.node_id != target.node_id);
    if others.filter_map(|voter| voter.node).any(|node| node.can_dial(target.node_id)) {
        Dialability::Dialable
    } else if failed_dialers(target, running_voters).is_empty() {
        Dialability::Unproven
    } else {
        Dialability::Undialable
    }
}

/// Returns a member's state. If the leader has sent a report, that report determines whether the member is
/// reachable, because only the leader's links matter for the quorum. A new leader has received no responses
/// yet, so a member's own report also counts then.
fn member_state(
    member: &Member<'_>,
    leader: Option<&MemberReport>,
    leader_links: Option<&LinkReport>,
) -> MemberState {
    let report = member.recent_report();
    let is_reachable = leader.map_or(report.is_some(), |leader| {
        let is_known = report.is_some() || leader.voters.contains(&member.id);
        let is_in_contact = is_known && !leader.silent_members.contains(&member.id);
        is_in_contact || (leader.is_newly_elected && report.is_some())
    });
    match report {
        Some(report) if report.is_disk_stalled => MemberState::DiskStalled,
        _ if !is_reachable => MemberState::Unreachable,
        Some(report) if report.is_stuck => MemberState::Stuck,
        Some(report) if report.halted_index.is_some() => MemberState::Halted,
        _ if leader_links.is_some_and(|links| links.starved_members.contains(&member.id)) => {
            MemberState::Starved
        }
        Some(report) if report.is_recovering => MemberState::Recovering,
        Some(_) if member.is_loading => MemberState::Loading,
        Some(report) if report.is_disk_full => MemberState::DiskFull,
        _ => MemberState::Online,
    }
}
