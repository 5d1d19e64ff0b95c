//! Tests of placement across zones, and of the report of the remaining risks.

use crate::ids::{MemberId, NodeId, SlotRange};
use crate::topology::{FailureDomain, JoiningNode, Topology, TopologyChange};
use aikv_sys::util::rng::Rng;

fn node_id(n: usize) -> NodeId {
    format!("n{n}").into()
}

/// Applies a change and then all automatic witness changes.
fn apply(topology: &mut Topology, change: TopologyChange) {
    let (mut next, limit) = (Some(change), topology.version + 50);
    while let Some(change) = next {
        topology.apply(topology.version + 1, &change).expect("valid change");
        assert!(topology.version < limit, "placement does not converge: {change:?}");
        next = topology.next_placement_change(MemberId(100_001 + 2 * topology.version));
    }
}

/// Creates a cluster with one node per character of `zones`. Node `n` has its own host and belongs to shard
/// `n % shards`. Character `n` names the node's zone, and a space stands for no zone.
fn cluster(shards: usize, zones: &str) -> Topology {
    let mut topology = Topology::default();
    for (n, zone) in zones.chars().enumerate() {
        let slots = Vec::from_iter((n < shards).then_some(SlotRange::new(n as u16, n as u16)));
        let mut joining = JoiningNode::example(&node_id(n), n as u64 + 1, slots);
        joining.address.host = format!("10.0.0.{n}");
        apply(&mut topology, TopologyChange::AddNode(joining));
        if n >= shards {
            let (primary_id, member_id) = (node_id(n % shards), MemberId(10_000 + n as u64));
            apply(&mut topology, TopologyChange::AddReplica { node_id: node_id(n), primary_id, member_id });
        }
        let zone = zone.to_string().trim().to_owned();
        apply(&mut topology, TopologyChange::SetZone { node_id: node_id(n), zone });
    }
    topology
}

fn witness_counts(topology: &Topology) -> Vec<usize> {
    topology.shards.values().map(|shard| shard.witnesses.len()).collect()
}

#[test]
fn three_zones_leave_no_risk() {
    for (shards, zones, witnesses) in [
        (3, "abccab", vec![1, 1, 1]),
        (3, "abcbca", vec![1, 1, 1]),
        // The five oldest nodes would give zone a the majority of the metadata group.
        (5, "aaabbbccca", vec![1; 5]),
        (2, "aabbcc", vec![0, 0]),
        // The first shard has two of its three data members in zone a.
        (3, "abcacbbac", vec![2, 0, 2]),
    ] {
        let topology = cluster(shards, zones);
        assert_eq!((witness_counts(&topology), topology.failure_risks()), (witnesses, Vec::new()), "{zones}");
    }
}

#[test]
fn risks_name_the_domain_and_what_it_stops() {
    let summary = |topology: Topology| -> Vec<String> {
        let risks = topology.failure_risks().into_iter();
        risks.map(|risk| format!("{} {:?} {}", risk.domain, risk.shards, risk.stops_meta_group)).collect()
    };
    assert_eq!(summary(cluster(3, "abcacb")), ["zone a [10] false"], "both copies are in one zone");
    assert_eq!(summary(cluster(2, "  "))[1], "host 10.0.0.1 [20] false", "the shard has no replica");
    assert!(cluster(2, "abba").failure_risks().iter().any(|risk| risk.stops_meta_group), "two zones");
}

/// The zones exist, but the operator has not named them.
#[test]
fn six_nodes_without_zones_survive_both_usual_layouts() {
    for zones in ["abccab", "abcbca"] {
        let mut topology = cluster(3, "      ");
        assert_eq!((witness_counts(&topology), topology.nodes_without_zone()), (vec![3, 3, 3], 6));
        for (node, zone) in topology.nodes.values_mut().zip(zones.chars()) {
            node.zone = zone.into();
        }
        assert_eq!(topology.failure_risks(), [], "{zones}");
    }
}

#[test]
fn subnets_stand_in_for_zones_in_a_larger_cluster() {
    let (mut topology, zones) = (cluster(4, "        "), [0, 0, 1, 2, 1, 2, 0, 1]);
    for (n, zone) in zones.iter().enumerate() {
        let mut address = topology.nodes[&node_id(n)].address.clone();
        address.host = format!("10.0.{zone}.{n}");
        apply(&mut topology, TopologyChange::SetAddress { node_id: node_id(n), address });
    }
    for (node, zone) in topology.nodes.values_mut().zip(zones) {
        node.zone = zone.to_string();
    }
    assert_eq!((witness_counts(&topology), topology.failure_risks()), (vec![1; 4], Vec::new()));
}

#[test]
fn placement_converges_and_recovers_after_random_failures() {
    for seed in 1..100 {
        println!("seed {seed}");
        let mut rng = Rng::from_seed(seed);
        let (shards, members) = (2 + rng.below(2) as usize, 2 + rng.below(2) as usize);
        let letters = [['a', 'b', 'c'], [' ', ' ', ' '], ['a', 'b', ' ']][rng.below(3) as usize];
        let zones: String = (0..shards * members).map(|_| letters[rng.below(3) as usize]).collect();
        let mut topology = cluster(shards, &zones);
        let domains = |topology: &Topology| -> Vec<FailureDomain> {
            topology.failure_risks().into_iter().map(|risk| risk.domain).collect()
        };
        let was_safe = domains(&topology).is_empty();
        let victims: Vec<usize> = (0..3).map(|_| rng.below(zones.len() as u64) as usize).collect();
        for (failed, n) in
            [true, false].into_iter().flat_map(|failed| victims.iter().map(move |n| (failed, *n)))
        {
            apply(&mut topology, TopologyChange::SetFailed { node_id: node_id(n), failed });
        }
        assert_eq!(domains(&topology).is_empty(), was_safe, "{zones:?}");
    }
}
