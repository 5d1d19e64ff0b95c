//! Tests of single decisions, of the first topology and of admission. The simulator covers their interplay.

use super::*;
use crate::ids::{ClusterId, NodeId};
use crate::meet::MeetError;
use crate::topology::merge::NodeSecret;
use crate::topology::{NodeAddress, Topology, TopologyChange, TopologyError, TopologyMode};
use crate::version::PROTOCOL_VERSION;

fn settings(initial_nodes: usize, shards: usize) -> Settings {
    let (mode, protocol_version) = (TopologyMode::Sharded, PROTOCOL_VERSION);
    Settings { mode, initial_nodes, shards, protocol_version }
}

/// Describes node `n{n}` on the machine `m{n}`. The node does not know its own IP address.
fn profile(n: usize) -> NodeProfile {
    NodeProfile {
        node_id: format!("n{n}").into(),
        address: NodeAddress { port: 7000, ..NodeAddress::default() },
        machine: format!("m{n}"),
        zone: String::new(),
        secret: NodeSecret::default(),
        has_data: false,
    }
}

/// Returns the reply of an empty node at 10.0.0.`n`.
fn reply(n: usize, profile: NodeProfile, settings: Settings) -> SeedReply {
    let (state, prober_host) = (NodeState::Empty { plan: None }, "10.0.0.0".to_owned());
    let result = Ok(ProbeResponse { profile, settings, state, prober_host });
    SeedReply { seed_index: n, host: format!("10.0.0.{n}"), port: 7000, result }
}

fn replies(nodes: &[usize], settings: Settings) -> Vec<SeedReply> {
    nodes.iter().map(|n| reply(*n, profile(*n), settings)).collect()
}

/// Returns the first topology of a cluster that has one node per letter in `zones`. The letter is the node's
/// zone.
fn founded(zones: &str, shards: usize) -> Topology {
    let settings = settings(zones.len(), shards);
    let node = |n: usize| NodeProfile { zone: zones[n..=n].to_owned(), ..profile(n) };
    let round = Round::new((0..zones.len()).map(|n| reply(n, node(n), settings)).collect());
    Plan::new(ClusterId(7), &node(0), &settings, &round).topology()
}

#[test]
fn node_with_several_addresses_counts_once() {
    let settings = settings(3, 1);
    let round = Round::new([replies(&[0, 1], settings), vec![reply(9, profile(1), settings)]].concat());
    let missing = WaitReason::MissingNodes { needed: 3, found: 2, failures: Vec::new() };
    assert_eq!(
        EmptyNode::new(Vec::new(), 1).on_round(&profile(0), &settings, &round),
        Decision::Wait(missing)
    );
}

#[test]
fn founding_needs_an_answer_from_one_address_of_every_seed() {
    let settings = settings(3, 1);
    let decide = |seed_index| {
        let result = Err(MeetError::Disconnected(String::new()));
        let silent = SeedReply { seed_index, result, ..reply(9, profile(9), settings) };
        let round = Round::new([replies(&[0, 1, 2], settings), vec![silent]].concat());
        EmptyNode::new(Vec::new(), 1).on_round(&profile(0), &settings, &round)
    };
    assert_eq!(decide(2), Decision::Accept);
    assert!(matches!(decide(3), Decision::Wait(WaitReason::SilentSeeds { .. })));
}

#[test]
fn nodes_with_more_shards_than_founders_found_no_cluster() {
    let (settings, mut node) = (settings(2, 3), EmptyNode::new(Vec::new(), 1));
    let decision = node.on_round(&profile(0), &settings, &Round::new(replies(&[0, 1], settings)));
    assert_eq!(decision, Decision::Wait(WaitReason::TooManyShards { failures: Vec::new() }));
}

#[test]
fn plan_is_replaced_only_while_a_majority_of_its_founders_remains() {
    let (settings, mut node) = (settings(3, 1), EmptyNode::new(Vec::new(), 1));
    let mut decide = |nodes| node.on_round(&profile(0), &settings, &Round::new(replies(nodes, settings)));
    assert_eq!(decide(&[0, 1, 2]), Decision::Accept);
    assert_eq!(decide(&[0, 1, 2]), Decision::Wait(WaitReason::Acceptance));
    assert_eq!(decide(&[0, 1, 3]), Decision::Accept);
    assert!(matches!(decide(&[0, 3, 4]), Decision::Wait(WaitReason::LostFounders(_))));
    assert_eq!(decide(&[1, 2, 3]), Decision::Wait(WaitReason::NotInSeeds));
}

#[test]
fn proposer_does_not_record_its_loopback_alias() {
    let settings = settings(2, 1);
    let mut replies = replies(&[0, 1], settings);
    "127.0.1.1".clone_into(&mut replies[0].host);
    let topology = Plan::new(ClusterId(7), &profile(0), &settings, &Round::new(replies)).topology();
    assert_eq!(topology.nodes["n0"].address.host, "10.0.0.0");
}

#[test]
fn first_topology_covers_all_slots_and_survives_the_loss_of_a_zone() {
    for (zones, shards) in [("abc", 1), ("aabbcc", 3), ("abcabc", 3), ("aaabbbccc", 3), ("cbacba", 2)] {
        let topology = founded(zones, shards);
        assert!(!topology.slot_owners.contains(&None));
        assert!(topology.shards.values().all(|shard| shard.members.len() == zones.len() / shards));
        assert_eq!((topology.shards.len(), topology.failure_risks()), (shards, Vec::new()), "{zones}");
    }
}

/// Lets `n0` answer the join request of the new node `id` on `machine` at `host`, and applies the change that
/// `n0` proposes. The nodes in `silent` are down.
fn admit(topology: &mut Topology, id: &str, machine: &str, host: &str, silent: &[&str]) -> WaitReason {
    let mut profile = NodeProfile { node_id: id.into(), machine: machine.to_owned(), ..profile(0) };
    host.clone_into(&mut profile.address.host);
    let running: Vec<NodeId> =
        topology.nodes.keys().filter(|id| !silent.contains(&&***id)).cloned().collect();
    let (sponsor, responders) = (NodeId::from("n0"), Default::default());
    let member =
        Membership { node_id: &sponsor.clone(), topology, has_leader: true, running_nodes: &running };
    let join = JoinRequest {
        sponsor,
        profile,
        protocol_version: PROTOCOL_VERSION,
        responders,
        waited_ms: 20_000,
        shards: 1,
    };
    let JoinDecision { state, proposal } = member.respond(&ProbeRequest { join: Some(join) });
    if let Some(change) = proposal {
        assert_eq!(TopologyChange::decode(&change.encode()).as_ref(), Some(&change));
        assert_eq!(topology.apply(topology.version + 1, &change), Ok(()));
        assert_eq!(topology.apply(topology.version + 1, &change), Err(TopologyError::OutdatedAdmission));
    }
    match state {
        NodeState::Member { join: Some(JoinStatus::Waiting(reason)), .. } => reason,
        other => panic!("unexpected state {other:?}"),
    }
}

#[test]
fn wiped_node_replaces_its_silent_predecessor_in_the_same_shard() {
    let mut topology = founded("aabbcc", 3);
    let shard_id = topology.nodes["n4"].shard_id;
    assert_eq!(admit(&mut topology, "new", "m4", "10.9.9.9", &[]), WaitReason::Predecessor("n4".into()));
    admit(&mut topology, "new", "m4", "10.9.9.9", &["n4", "n5"]);
    assert_eq!((topology.nodes["new"].shard_id, &topology.forgotten[..]), (shard_id, &["n4".into()][..]));
}

#[test]
fn node_is_not_added_beside_a_predecessor_that_is_slow_to_time_out() {
    let mut topology = founded("abc", 1);
    assert_eq!(admit(&mut topology, "new", "m2", "10.0.0.2", &[]), WaitReason::Predecessor("n2".into()));
    assert_eq!(topology.nodes.len(), 3);
}

#[test]
fn other_machine_at_a_known_address_replaces_only_a_failed_node() {
    let mut topology = founded("abc", 1);
    let reason = admit(&mut topology, "new", "other", "10.0.0.2", &["n2"]);
    assert_eq!(reason, WaitReason::Predecessor("n2".into()));
    topology.nodes.get_mut("n2").expect("a founder").failed = true;
    admit(&mut topology, "new", "other", "10.0.0.2", &["n2"]);
    assert_eq!(topology.forgotten, ["n2".into()]);
}

#[test]
fn additional_node_joins_the_weakest_shard_and_removes_no_node() {
    let mut topology = founded("aabbcc", 3);
    topology.nodes.get_mut("n5").expect("a founder").failed = true;
    admit(&mut topology, "new", "other", "10.9.9.9", &["n5"]);
    assert_eq!((topology.nodes["new"].shard_id, topology.nodes.len()), (topology.nodes["n5"].shard_id, 7));
}

#[test]
fn lost_slots_are_not_silently_served_empty() {
    let mut topology = founded("abc", 3);
    assert_eq!(admit(&mut topology, "new", "m2", "10.0.0.2", &["n2"]), WaitReason::OnlyCopyLost("n2".into()));
    topology.nodes.get_mut("n2").expect("a founder").failed = true;
    assert_eq!(topology.apply(9, &TopologyChange::ForgetNode("n2".into())), Ok(()));
    admit(&mut topology, "new", "m2", "10.0.0.2", &[]);
    assert!(topology.is_primary(&"new".into()) && topology.slot_owners.contains(&None));
}
