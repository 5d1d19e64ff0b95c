//! Tests of topology changes and of voter and witness placement.

use super::slot_migration::{Cutover, MigrationEndpoint, MigrationState};
use super::*;
use crate::ids::{MemberId, MigrationId, NodeId, ShardId, SlotRange, Term};
use aikv_sys::clock::UnixMs;

fn migration(id: u64, slots: Vec<SlotRange>, state: MigrationState) -> SlotMigration {
    let source = MigrationEndpoint { shard_id: ShardId::new(10), node_id: "a".into() };
    let target = MigrationEndpoint { shard_id: ShardId::new(20), node_id: "b".into() };
    SlotMigration {
        id: MigrationId(id),
        source,
        target,
        slots,
        attempt: 0,
        state,
        start_time: UnixMs::from_ms(5),
        end_time: UnixMs::from_ms(5),
    }
}

fn node_and_slot_changes() -> Vec<TopologyChange> {
    let name = || NodeId::from("a");
    vec![
        TopologyChange::AddNode(JoiningNode::example(
            "b",
            2,
            vec![SlotRange::new(0, 5), SlotRange::new(7, 7)],
        )),
        TopologyChange::ForgetNode(name()),
        TopologyChange::AddSlots { shard_id: ShardId::new(10), slots: vec![SlotRange::new(100, 200)] },
        TopologyChange::DelSlots { shard_id: ShardId::new(10), slots: vec![] },
        TopologyChange::SetSlot {
            slot: 16383,
            node_id: name(),
            state: SlotState::Migrating(("b".to_owned()).into()),
        },
        TopologyChange::SetSlot {
            slot: 5,
            node_id: name(),
            state: SlotState::Importing(("b".to_owned()).into()),
        },
        TopologyChange::SetSlot {
            slot: 5,
            node_id: name(),
            state: SlotState::Owner(("b".to_owned()).into()),
        },
        TopologyChange::SetSlot { slot: 5, node_id: name(), state: SlotState::Stable },
        TopologyChange::SetPrimary { shard_id: ShardId::new(10), member_id: MemberId(100), term: Term(7) },
        TopologyChange::AddReplica {
            node_id: name(),
            primary_id: ("b".to_owned()).into(),
            member_id: MemberId(9),
        },
        TopologyChange::ForceNewShard {
            node_id: name(),
            old_shard_id: ShardId::new(10),
            new_shard_id: ShardId::new(11),
            member_id: MemberId(13),
        },
        TopologyChange::AddWitness {
            shard_id: ShardId::new(10),
            node_id: ("b".to_owned()).into(),
            member_id: MemberId(8),
        },
        TopologyChange::RemoveWitness { shard_id: ShardId::new(10), member_id: MemberId(8) },
        TopologyChange::ReplaceMember {
            shard_id: ShardId::new(10),
            old_member_id: MemberId(9),
            new_member_id: MemberId(11),
        },
        TopologyChange::SetFailed { node_id: name(), failed: true },
        TopologyChange::SetNoFailover { node_id: name(), no_failover: true },
        TopologyChange::SetAddress {
            node_id: name(),
            address: NodeAddress { hostname: "h".to_owned(), tls_port: 7, ..NodeAddress::default() },
        },
    ]
}

fn migration_changes() -> Vec<TopologyChange> {
    vec![
        TopologyChange::StartMigrations(vec![
            migration(1, vec![SlotRange::new(0, 1)], MigrationState::InProgress),
            migration(2, vec![SlotRange::new(3, 3), SlotRange::new(5, 5)], MigrationState::InProgress),
        ]),
        TopologyChange::BeginImport(MigrationId(1)),
        TopologyChange::NewCutoverAttempt { migration_id: MigrationId(1), attempt: 3 },
        TopologyChange::Cutover {
            migration_id: MigrationId(1),
            cutover: Cutover { attempt: 3, member: MemberId(100), term: Term(8) },
            time: UnixMs::from_ms(-1),
        },
        TopologyChange::CancelMigrations {
            migration_ids: vec![MigrationId(2), MigrationId(3)],
            time: UnixMs::from_ms(7),
        },
        TopologyChange::CancelMigrations { migration_ids: vec![], time: UnixMs::from_ms(7) },
    ]
}

#[test]
fn changes_and_topologies_round_trip() {
    let changes = [node_and_slot_changes(), migration_changes()].concat();
    let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 5)]));
    for (i, change) in changes.iter().enumerate() {
        assert_eq!(TopologyChange::decode(&change.encode()).as_ref(), Some(change));
        // Some of these changes are rejected. The topology must round-trip either way.
        let _result = topology.apply(i as u64 + 2, change);
        assert_eq!(Topology::decode(&topology.encode()).as_ref(), Some(&topology), "{}", topology.encode());
    }
    for wrong in [
        "",
        r#""add_node""#,
        r#"{"add_slots":{"shard_id":0,"slots":[[1,2]]}}"#,
        r#"{"add_slots":{"shard_id":1,"slots":[[2,1]]}}"#,
        r#"{"add_slots":{"shard_id":1,"slots":[[0,16384]]}}"#,
        r#"{"set_slot":{"slot":16384,"node_id":"a","state":"stable"}}"#,
        r#"{"set_primary":{"shard_id":1,"member_id":2}}"#,
    ] {
        assert_eq!(TopologyChange::decode(wrong), None, "{wrong}");
    }
    for (field, value) in [
        ("migrating", r#"{"SLOT":"a"}"#),
        (
            "shards",
            concat!(
                r#"{"1":{"members":{},"witnesses":{},"primary":1,"term":1,"epoch":1,"#,
                r#""migrated_slots":[],"importing":{"SLOT":"a"}}}"#
            ),
        ),
        ("slot_owners", r#"{"1":[[5,SLOT]]}"#),
    ] {
        let decode = |slot: &str| {
            let filled = format!(r#""{field}":{}"#, value.replace("SLOT", slot));
            Topology::decode(&Topology::default().encode().replace(&format!(r#""{field}":{{}}"#), &filled))
        };
        assert!(decode("16383").is_some() && decode("16384").is_none(), "{field}");
    }
}

#[test]
fn slot_cannot_be_assigned_to_two_shards() {
    let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 100)]));
    assert!(
        topology
            .apply(2, &TopologyChange::AddNode(JoiningNode::example("b", 2, vec![SlotRange::new(100, 101)])))
            .is_err()
    );
    assert!(
        topology
            .apply(3, &TopologyChange::AddNode(JoiningNode::example("b", 2, vec![SlotRange::new(101, 200)])))
            .is_ok()
    );
    assert_eq!(
        topology
            .apply(
                4,
                &TopologyChange::AddSlots {
                    shard_id: ShardId::new(20),
                    slots: vec![SlotRange::new(100, 100)]
                }
            )
            .map_err(|error| error.to_string()),
        Err("ERR Slot 100 is already busy".to_owned())
    );
    assert_eq!(topology.slot_ranges(ShardId::new(20)), [SlotRange::new(101, 200)]);
    let to_b = TopologyChange::SetSlot {
        slot: 5,
        node_id: ("a".to_owned()).into(),
        state: SlotState::Owner(("b".to_owned()).into()),
    };
    assert!(topology.apply(5, &to_b).is_ok());
    assert_eq!(
        (topology.slot_ranges(ShardId::new(10)), topology.slot_ranges(ShardId::new(20))),
        (
            vec![SlotRange::new(0, 4), SlotRange::new(6, 100)],
            vec![SlotRange::new(5, 5), SlotRange::new(101, 200)]
        )
    );
    assert!(topology.apply(6, &TopologyChange::AddNode(JoiningNode::example("c", 3, vec![]))).is_ok());
    assert!(
        topology
            .apply(
                7,
                &TopologyChange::AddReplica {
                    node_id: ("c".to_owned()).into(),
                    primary_id: ("a".to_owned()).into(),
                    member_id: MemberId(7)
                }
            )
            .is_ok()
    );
    assert!(
        topology
            .apply(
                8,
                &TopologyChange::AddSlots {
                    shard_id: ShardId::new(30),
                    slots: vec![SlotRange::new(300, 300)]
                }
            )
            .is_err(),
        "shard 30 no longer exists"
    );
    assert_eq!(topology.slot_owners[300], None);
}

#[test]
fn recorded_primary_loses_its_fail_flag() {
    let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 16383)]));
    assert_eq!(topology.apply(2, &TopologyChange::SetFailed { node_id: "a".into(), failed: true }), Ok(()));
    let (shard_id, member_id) = (ShardId::new(10), MemberId(100));
    assert_eq!(topology.apply(3, &TopologyChange::SetPrimary { shard_id, member_id, term: Term(2) }), Ok(()));
    assert_eq!(topology.failed_slot_count(), 0);
}

/// After a forced takeover or a restore from a backup, the shard's term may be lower than the recorded
/// one.
#[test]
fn shard_term_may_restart_after_takeover_or_restore() {
    let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 16383)]));
    assert!(topology.apply(2, &TopologyChange::AddNode(JoiningNode::example("b", 2, vec![]))).is_ok());
    assert!(
        topology
            .apply(
                3,
                &TopologyChange::AddReplica {
                    node_id: ("b".to_owned()).into(),
                    primary_id: ("a".to_owned()).into(),
                    member_id: MemberId(7)
                }
            )
            .is_ok()
    );
    let set_primary = |topology: &mut Topology, shard: u64, member: u64, term: u64| {
        assert!(
            topology
                .apply(
                    9,
                    &TopologyChange::SetPrimary {
                        shard_id: ShardId::new(shard),
                        member_id: MemberId(member),
                        term: Term(term)
                    }
                )
                .is_ok()
        );
        let shard = &topology.shards[&ShardId::new(shard)];
        (shard.primary.0, shard.term.0)
    };
    assert_eq!(set_primary(&mut topology, 10, 100, 8), (100, 8));
    assert_eq!(
        set_primary(&mut topology, 10, 7, 7),
        (100, 8),
        "a former primary with an older term is ignored"
    );
    assert_eq!(
        set_primary(&mut topology, 10, 100, 2),
        (100, 2),
        "the current primary was restored from a backup"
    );
    assert_eq!(set_primary(&mut topology, 10, 100, 8), (100, 8));
    assert!(
        topology
            .apply(
                10,
                &TopologyChange::ForceNewShard {
                    node_id: ("b".to_owned()).into(),
                    old_shard_id: ShardId::new(10),
                    new_shard_id: ShardId::new(11),
                    member_id: MemberId(13)
                }
            )
            .is_ok()
    );
    let MemberId(other) = *topology.shards[&ShardId::new(11)]
        .members
        .keys()
        .find(|member| member.0 != 13)
        .expect("the old primary is still a member");
    assert_eq!(set_primary(&mut topology, 11, other, 4), (other, 4));
}

#[test]
fn two_data_members_get_a_witness() {
    let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 16383)]));
    for (number, name) in [(2, "b"), (3, "c"), (4, "d")] {
        assert!(
            topology
                .apply(number, &TopologyChange::AddNode(JoiningNode::example(name, number, vec![])))
                .is_ok()
        );
    }
    assert_eq!((topology.next_placement_change(MemberId(9)), topology.meta_voters().len()), (None, 3));
    assert!(
        topology
            .apply(
                5,
                &TopologyChange::AddReplica {
                    node_id: ("b".to_owned()).into(),
                    primary_id: ("a".to_owned()).into(),
                    member_id: MemberId(7)
                }
            )
            .is_ok()
    );
    let witness = topology.next_placement_change(MemberId(9)).expect("a witness is needed");
    assert_eq!(
        witness,
        TopologyChange::AddWitness {
            shard_id: ShardId::new(10),
            node_id: ("c".to_owned()).into(),
            member_id: MemberId(9)
        }
    );
    assert!(topology.apply(6, &witness).is_ok() && topology.next_placement_change(MemberId(9)).is_none());
    assert!(
        topology
            .apply(7, &TopologyChange::SetFailed { node_id: ("c".to_owned()).into(), failed: true })
            .is_ok()
    );
    for number in [8, 12].map(MemberId) {
        let (mut topology, witness) = (
            topology.clone(),
            TopologyChange::AddWitness {
                shard_id: ShardId::new(10),
                node_id: ("d".to_owned()).into(),
                member_id: number,
            },
        );
        assert_eq!(topology.next_placement_change(number), Some(witness.clone()));
        assert!(topology.apply(8, &witness).is_ok());
        assert_eq!(
            topology.next_placement_change(MemberId(13)),
            Some(TopologyChange::RemoveWitness { shard_id: ShardId::new(10), member_id: MemberId(9) }),
            "the failed witness is removed"
        );
    }
}

fn raw_ids(ids: Vec<MemberId>) -> Vec<u64> {
    ids.into_iter().map(|id| id.0).collect()
}

/// Creates single-node shards `n1`, `n2`, ... on the given hosts.
fn on_hosts(hosts: &[u64]) -> Topology {
    let node = |(number, host): (u64, &u64)| {
        let mut joining = JoiningNode::example(&format!("n{number}"), number, vec![]);
        joining.address.host = format!("10.0.0.{host}");
        joining
    };
    let mut topology = Topology::default();
    for joining in (1..).zip(hosts).map(node) {
        assert!(topology.apply(topology.version + 1, &TopologyChange::AddNode(joining)).is_ok());
    }
    topology
}

#[test]
fn meta_voters_avoid_a_single_host_majority() {
    let voters = |hosts: &[u64]| raw_ids(on_hosts(hosts).meta_voters());
    assert_eq!(voters(&[1, 1, 1, 2, 2, 2, 3, 3, 3]), [1, 4, 7, 2, 5]);
    assert_eq!(voters(&[1, 1, 1, 2, 3]), [1, 4, 5], "with five voters, host 1 would have three");
    assert_eq!(voters(&[1, 1, 2, 2]), [1, 3, 2], "two hosts cannot be balanced");
    assert_eq!(voters(&[1, 1, 1, 1, 1, 1]), [1, 2, 3, 4, 5]);
    assert_eq!(voters(&[1, 2, 3, 4, 5, 6]), [1, 2, 3, 4, 5]);
    let mut topology = on_hosts(&[1, 1, 2, 2, 3, 3]);
    assert!(
        topology
            .apply(7, &TopologyChange::SetFailed { node_id: ("n5".to_owned()).into(), failed: true })
            .is_ok()
    );
    assert_eq!(raw_ids(topology.meta_voters()), [1, 3, 6, 2, 4]);
}

#[test]
fn last_live_member_of_a_shard_with_slots_cannot_be_forgotten() {
    let mut topology = on_hosts(&[1, 2, 3]);
    let mut apply = |change| topology.apply(topology.version + 1, &change);
    let set_failed = |failed| TopologyChange::SetFailed { node_id: "n2".into(), failed };
    let follow =
        TopologyChange::AddReplica { node_id: "n2".into(), primary_id: "n1".into(), member_id: MemberId(7) };
    let slots = TopologyChange::AddSlots { shard_id: ShardId::new(10), slots: vec![SlotRange::new(9, 9)] };
    for change in [follow, slots, set_failed(true)] {
        assert_eq!(apply(change), Ok(()));
    }
    assert_eq!(apply(TopologyChange::ForgetNode("n1".into())), Err(TopologyError::NodeHasSlots("n1".into())));
    assert_eq!(apply(set_failed(false)), Ok(()));
    assert_eq!(apply(TopologyChange::ForgetNode("n1".into())), Ok(()));
}

#[test]
fn witness_is_placed_on_a_host_without_data_members() {
    let mut topology = on_hosts(&[1, 1, 2, 2]);
    let follow = TopologyChange::AddReplica {
        node_id: ("n3".to_owned()).into(),
        primary_id: ("n1".to_owned()).into(),
        member_id: MemberId(7),
    };
    assert!(topology.apply(5, &follow).is_ok());
    let bad = TopologyChange::AddWitness {
        shard_id: ShardId::new(10),
        node_id: ("n2".to_owned()).into(),
        member_id: MemberId(9),
    };
    assert_eq!(
        topology.next_placement_change(MemberId(9)).as_ref(),
        Some(&bad),
        "every host has a data member"
    );
    assert!(topology.apply(6, &bad).is_ok() && topology.next_placement_change(MemberId(11)).is_none());
    let mut joining = JoiningNode::example("n5", 5, vec![]);
    joining.address.host = "10.0.0.3".to_owned();
    assert!(topology.apply(7, &TopologyChange::AddNode(joining)).is_ok());
    let good = TopologyChange::AddWitness {
        shard_id: ShardId::new(10),
        node_id: ("n5".to_owned()).into(),
        member_id: MemberId(11),
    };
    assert_eq!(topology.next_placement_change(MemberId(11)).as_ref(), Some(&good));
    let mut without = topology.clone();
    assert!(
        without
            .apply(8, &TopologyChange::SetFailed { node_id: ("n3".to_owned()).into(), failed: true })
            .is_ok()
    );
    assert_eq!(
        without.next_placement_change(MemberId(11)),
        None,
        "a new witness could not start while a member is down"
    );
    assert!(topology.apply(8, &good).is_ok());
    assert_eq!(
        topology.next_placement_change(MemberId(13)),
        Some(TopologyChange::RemoveWitness { shard_id: ShardId::new(10), member_id: MemberId(9) })
    );
    assert!(
        topology
            .apply(9, &TopologyChange::RemoveWitness { shard_id: ShardId::new(10), member_id: MemberId(9) })
            .is_ok()
            && topology.next_placement_change(MemberId(13)).is_none()
    );
}

/// Placement runs on the Raft thread, which must not delay heartbeats.
#[test]
fn placement_check_is_fast_with_600_nodes() {
    let mut topology = on_hosts(&[1; 600]);
    for primary in (1..600).step_by(2) {
        let name = |number: u64| format!("n{}", number % 600 + 1);
        let follow = TopologyChange::AddReplica {
            node_id: name(primary).into(),
            primary_id: name(primary - 1).into(),
            member_id: MemberId(10_000 + primary),
        };
        assert!(topology.apply(topology.version + 1, &follow).is_ok());
        let witness = TopologyChange::AddWitness {
            shard_id: ShardId::new(10 * primary),
            node_id: name(primary + 1).into(),
            member_id: MemberId(20_000 + primary),
        };
        assert!(topology.apply(topology.version + 1, &witness).is_ok());
    }
    let used_us = || aikv_sys::process::cpu_usage().thread_user_us;
    let before_us = used_us();
    assert_eq!(topology.next_placement_change(MemberId(9)), None);
    assert!(used_us() - before_us < 500_000);
}

#[test]
fn shards_span_three_hosts_after_each_host_fails() {
    let mut topology = on_hosts(&[1, 1, 2, 2, 3, 3]);
    let mut change = |change: TopologyChange| {
        assert!(topology.apply(topology.version + 1, &change).is_ok());
        while let Some(change) = topology.next_placement_change(MemberId(1001 + 2 * topology.version)) {
            assert!(
                topology.apply(topology.version + 1, &change).is_ok() && topology.version < 100,
                "placement does not converge"
            );
        }
        topology.clone()
    };
    for (replica, primary) in [("n4", "n1"), ("n6", "n3"), ("n2", "n5")] {
        change(TopologyChange::AddReplica {
            node_id: replica.into(),
            primary_id: primary.into(),
            member_id: MemberId(7),
        });
    }
    for host in [["n1", "n2"], ["n3", "n4"], ["n5", "n6"]] {
        for name in &host {
            drop(change(TopologyChange::SetFailed { node_id: (*name).into(), failed: true }))
        }
        for name in &host {
            drop(change(TopologyChange::SetFailed { node_id: (*name).into(), failed: false }))
        }
        let topology = change(TopologyChange::Noop);
        for shard in topology.shards.values() {
            let names = shard.members.values().chain(shard.witnesses.values());
            let hosts: BTreeSet<_> = names.map(|name| &topology.nodes[name].address.host).collect();
            assert_eq!((shard.members.len(), shard.witnesses.len(), hosts.len()), (2, 1, 3));
        }
    }
}

#[test]
fn failed_member_stops_voting_if_two_others_are_healthy() {
    let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 16383)]));
    for (number, name) in [(2, "b"), (3, "c"), (4, "d")] {
        assert!(
            topology
                .apply(number, &TopologyChange::AddNode(JoiningNode::example(name, number, vec![])))
                .is_ok()
        );
    }
    for (number, name) in [(5, "b"), (6, "c")] {
        assert!(
            topology
                .apply(
                    number,
                    &TopologyChange::AddReplica {
                        node_id: name.into(),
                        primary_id: ("a".to_owned()).into(),
                        member_id: MemberId(number)
                    }
                )
                .is_ok()
        );
    }
    let voters = |topology: &Topology| raw_ids(topology.data_voters(&topology.shards[&ShardId::new(10)]));
    assert_eq!((voters(&topology), topology.next_placement_change(MemberId(9))), (vec![5, 6, 100], None));
    assert!(
        topology
            .apply(7, &TopologyChange::SetFailed { node_id: ("b".to_owned()).into(), failed: true })
            .is_ok()
    );
    assert_eq!(voters(&topology), [6, 100]);
    let witness = TopologyChange::AddWitness {
        shard_id: ShardId::new(10),
        node_id: ("d".to_owned()).into(),
        member_id: MemberId(9),
    };
    assert_eq!(topology.next_placement_change(MemberId(9)), Some(witness.clone()));
    assert!(topology.apply(8, &witness).is_ok());
    assert!(
        topology
            .apply(9, &TopologyChange::SetFailed { node_id: ("c".to_owned()).into(), failed: true })
            .is_ok()
    );
    assert_eq!(
        (voters(&topology).len(), topology.next_placement_change(MemberId(9))),
        (2, None),
        "one failed member remains a voter"
    );
    assert!(
        topology
            .apply(10, &TopologyChange::SetFailed { node_id: ("b".to_owned()).into(), failed: false })
            .is_ok()
    );
    assert!(
        topology
            .apply(11, &TopologyChange::SetFailed { node_id: ("c".to_owned()).into(), failed: false })
            .is_ok()
    );
    let change = topology.next_placement_change(MemberId(9));
    assert!(matches!(change, Some(TopologyChange::RemoveWitness { shard_id, .. }) if shard_id.get() == 10));
}
