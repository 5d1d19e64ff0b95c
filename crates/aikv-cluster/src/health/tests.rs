//! Tests of the health assessment, with hand-written reports for one shard.

use super::*;
use crate::ids::{ShardId, SlotRange};
use crate::topology::{JoiningNode, NodeAddress};

const SHARD: ShardId = ShardId::new(1);
const PRIMARY: u64 = 1;
const REPLICA: u64 = 2;
const WITNESS: u64 = 3;

fn node_id(member: u64) -> NodeId {
    member.to_string().into()
}

fn topology() -> Topology {
    let mut topology = Topology::single_node(JoiningNode {
        node_id: node_id(PRIMARY),
        address: NodeAddress::default(),
        meta_member_id: MemberId(9),
        protocol_version: crate::version::PROTOCOL_VERSION,
        shard_id: SHARD,
        member_id: MemberId(PRIMARY),
        slots: vec![SlotRange { first: 0, last: 0 }],
    });
    let shard = topology.shards.get_mut(&SHARD).unwrap();
    shard.term = Term(1);
    shard.members.insert(MemberId(REPLICA), node_id(REPLICA));
    shard.witnesses.insert(MemberId(WITNESS), node_id(WITNESS));
    topology
}

/// Returns the report of a member whose leader is `leader`.
fn member(id: u64, leader: Option<u64>) -> MemberReport {
    MemberReport {
        group_id: SHARD.group_id(),
        member_id: MemberId(id),
        role: if leader == Some(id) { RaftRole::Leader } else { RaftRole::Follower },
        term: Term(1),
        leader: leader.map(MemberId),
        voters: [PRIMARY, REPLICA, WITNESS].map(MemberId).to_vec(),
        silent_members: Vec::new(),
        is_newly_elected: false,
        lag_entries: BTreeMap::new(),
        last_index: LogIndex(1),
        commit_index: LogIndex(1),
        snapshot_index: LogIndex::ZERO,
        is_serving: leader == Some(id) && id == PRIMARY,
        is_recovering: false,
        is_disk_stalled: false,
        is_disk_full: false,
        is_stuck: false,
        halted_index: None,
    }
}

fn assess(monitor: &mut HealthMonitor, members: &[MemberReport], now_us: u64) -> GroupHealth {
    for member in members {
        let report = NodeReport { members: vec![member.clone()], ..NodeReport::default() };
        monitor.record(&node_id(member.member_id.0), report.into(), now_us);
    }
    let health = monitor.assess(&topology(), &node_id(0), now_us, &mut HealthLog::default());
    health.groups[&SHARD.group_id()].clone()
}

#[test]
fn stuck_shard_names_what_it_is_waiting_for() {
    let waiting_for =
        |members: &[MemberReport]| assess(&mut HealthMonitor::default(), members, 1).waiting_for;
    let recovering = MemberReport { is_recovering: true, ..member(PRIMARY, None) };
    let stalled = MemberReport { is_disk_stalled: true, ..member(REPLICA, None) };
    let cases = [
        (vec![member(PRIMARY, None)], "a quorum, with 1 of 3 voters available (2 is unreachable, 3 is"),
        (vec![member(PRIMARY, None), stalled], "a quorum, with 1 of 3 voters available (2 is disk-stalled"),
        (vec![recovering, member(WITNESS, None)], "more voters, because"),
        (vec![member(REPLICA, None), member(WITNESS, Some(WITNESS))], "a data member to take over"),
        (vec![member(REPLICA, Some(REPLICA))], "the metadata group"),
        (vec![member(REPLICA, None), member(WITNESS, None)], "an election"),
    ];
    for (members, expected) in cases {
        let found = waiting_for(&members).unwrap();
        assert!(found.starts_with(expected), "{found}");
    }
    assert_eq!(waiting_for(&[member(REPLICA, Some(PRIMARY))]), None, "only one link is broken");
}

#[test]
fn own_report_shows_a_member_as_reachable_under_a_new_leader() {
    let states = |is_newly_elected| {
        let silent_members = [REPLICA, WITNESS].map(MemberId).to_vec();
        let leader = MemberReport { silent_members, is_newly_elected, ..member(PRIMARY, Some(PRIMARY)) };
        let health = assess(&mut HealthMonitor::default(), &[leader, member(REPLICA, None)], 1);
        health.members.iter().map(|member| member.state.name()).collect::<Vec<_>>()
    };
    assert_eq!(states(true), ["online", "online", "unreachable"]);
    assert_eq!(states(false), ["online", "unreachable", "unreachable"]);
}

#[test]
fn shard_stays_up_during_failover_and_pause_but_not_longer() {
    let mut monitor = HealthMonitor::default();
    assert_eq!(assess(&mut monitor, &[member(PRIMARY, Some(PRIMARY))], 1).failures_tolerated(), 1);
    let degraded = MemberReport { silent_members: vec![MemberId(WITNESS)], ..member(PRIMARY, Some(PRIMARY)) };
    assert_eq!(assess(&mut monitor, &[degraded], 2).failures_tolerated(), 0);
    monitor.skip_pause(10_000_000, 10_000_002);
    assert!(assess(&mut monitor, &[member(PRIMARY, None)], 11_000_000).is_up());
    assert!(!assess(&mut monitor, &[member(PRIMARY, None)], 13_000_000).is_up());
}

#[test]
fn report_encoding_is_stable_and_can_be_extended() {
    use crate::message::ClusterMessage;
    let report = NodeReport {
        members: vec![MemberReport { last_index: LogIndex(9), ..member(REPLICA, Some(PRIMARY)) }],
        repl_offset: 7,
        election_timeout_ms: 100,
        priority: Some(10),
        links: LinkReport { starved_members: [MemberId(WITNESS)].into(), ..LinkReport::default() },
        ..NodeReport::default()
    };
    let links = [0, 0, 1, 3, 0];
    let member = [1, 2, 2, 1, 1, 1, 3, 1, 2, 3, 0, 0, 0, 9, 1, 0, 0, 0, 0, 0, 0, 0];
    let mut bytes = [&b"R\x01"[..], &member, &[0, 7, 0, 0, 0, 0, 100, 0, 0, 0, 1, 10, 0, 0], &links].concat();
    let decode = |bytes: &[u8]| match ClusterMessage::decode(&bytes.to_vec().into()) {
        Some(ClusterMessage::NodeReport(decoded)) => Arc::unwrap_or_clone(decoded),
        other => panic!("{other:?}"),
    };
    assert_eq!(ClusterMessage::NodeReport(report.clone().into()).encode().to_vec(), bytes);
    bytes.extend(b"the fields of a later release");
    assert_eq!(decode(&bytes), report);
}
