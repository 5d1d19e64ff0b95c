//! Links that carry heartbeats on their old connections, but no new connections or no large messages.

use super::checks::final_check;
use super::disasters::{layout, wait_for_placement};
use super::fitness::{expect_tolerance, expect_warnings, has_risk, set_priorities, warnings};
use super::liveness::{begin_outage, expect_within, sleep_ms};
use super::operator::{call, info_field, make_cluster, send_command, shard_primary_of};
use super::promises::expect_error;
use super::{run_in_ha_cluster, run_in_world};
use crate::node::STUCK_TIMEOUT_MS;
use crate::run_seeds;
use crate::world::outages::Outage;
use crate::world::{World, world};

/// Covers three probes.
const DETECTION_MS: u64 = 33_000;

/// Runs a scenario on three nodes in HA mode, whose clocks do not drift apart in its minutes. Node 0 leads.
fn run(scenario: fn() -> Result<(), String>) {
    run_seeds(2, |seed| run_in_ha_cluster(seed, 3, World::stop_clock_drift, scenario));
}

fn close_port(idx: usize) {
    world(|world| world.close_cluster_port(idx));
}

fn leader() -> usize {
    shard_primary_of(0).expect("the shard has a primary")
}

fn cannot_relay(idx: usize) -> bool {
    world(|world| {
        let node = world.server(idx).unwrap().cluster.node().unwrap();
        let shard_id = world.newest_topology().unwrap().nodes[&world.nodes[idx].node_id].shard_id;
        node.raft_status.health().should_shed_clients(shard_id, &world.nodes[idx].node_id)
    })
}

fn write_large_value() {
    send_command(0, &["SET", "large", &"x".repeat(2_000)]);
}

#[test]
fn follower_with_a_closed_port_is_unfit_and_no_spare_until_it_opens() {
    run(|| {
        close_port(1);
        sleep_ms(15_000);
        assert!(warnings(0).is_empty(), "two failures are too few");
        sleep_ms(DETECTION_MS - 15_000);
        expect_warnings(&["broken_link", "unfit_node"])?;
        assert!(has_risk(2, "1:7000 cannot connect to the cluster-port of node 10.0.0.2:7000: timed out"));
        expect_tolerance(0)?;
        expect_error(call(1, &["CLUSTER", "FAILOVER"]), "cluster-port")?;
        world(World::heal);
        sleep_ms(10_000);
        expect_warnings(&[])?;
        expect_tolerance(1)
    });
}

#[test]
fn stopping_leader_waits_for_a_busy_follower_instead_of_one_with_a_closed_port() {
    run(|| {
        close_port(1);
        sleep_ms(DETECTION_MS);
        world(|world| world.nodes[2].paused_until = world.now + 1_800_000);
        send_command(0, &["SHUTDOWN", "NOSAVE", "FAILOVER"]);
        expect_within(5_000, "handover", || leader() != 0)?;
        assert_eq!(leader(), 2);
        Ok(())
    });
}

#[test]
fn leader_with_a_closed_port_hands_over_once_and_leaves_its_followers_ready() {
    run(|| {
        set_priorities([100, 0, 100])?;
        close_port(0);
        expect_within(DETECTION_MS, "handover", || {
            assert!(!cannot_relay(1) && !cannot_relay(2));
            leader() != 0
        })?;
        assert_eq!(leader(), 2);
        call(0, &["CLUSTER", "FAILOVER", "FORCE"])?;
        sleep_ms(5_000);
        assert_eq!(leader(), 0, "the next handover must wait for ten minutes");
        Ok(())
    });
}

#[test]
fn leader_with_a_closed_port_stays_if_no_other_node_is_fit_and_willing() {
    run(|| {
        set_priorities([100, 0, 100])?;
        let term = info_field(0, "raft_term");
        close_port(0);
        close_port(2);
        sleep_ms(DETECTION_MS + 3_000);
        assert!(has_risk(0, "10.0.0.1:7000 is unfit"));
        assert_eq!((leader(), info_field(0, "raft_term")), (0, term));
        Ok(())
    });
}

#[test]
fn leader_that_can_neither_dial_nor_be_dialed_hands_over_once() {
    run(|| {
        world(|world| world.block_new_connections(0));
        expect_within(DETECTION_MS, "handover", || {
            assert!(!cannot_relay(1) && !cannot_relay(2));
            leader() != 0
        })?;
        let (successor, term) = (leader(), info_field(leader(), "raft_term"));
        sleep_ms(DETECTION_MS);
        assert_eq!((leader(), info_field(successor, "raft_term")), (successor, term));
        assert_eq!([0, 1, 2].map(cannot_relay), [true, false, false]);
        call(successor, &["SET", "small", "1"]).map(drop)
    });
}

#[test]
fn followers_are_unready_while_an_undialable_leader_stays() {
    run(|| {
        set_priorities([100, 0, 0])?;
        world(|world| world.block_new_connections(0));
        sleep_ms(DETECTION_MS + 10_000);
        assert_eq!((leader(), [0, 1, 2].map(cannot_relay)), (0, [false, true, true]));
        world(World::heal);
        expect_within(11_000, "readiness", || !cannot_relay(1) && !cannot_relay(2))
    });
}

#[test]
fn nothing_changes_if_no_node_can_dial() {
    run(|| {
        let term = info_field(0, "raft_term");
        for idx in 0..3 {
            close_port(idx);
        }
        sleep_ms(DETECTION_MS + 10_000);
        assert_eq!((leader(), info_field(0, "raft_term")), (0, term));
        assert_eq!([0, 1, 2].map(cannot_relay), [false; 3]);
        Ok(())
    });
}

#[test]
fn undialable_node_stays_unfit_through_restarts_of_its_peers() {
    run(|| {
        let is_unfit_for = |idx| has_risk(idx, "10.0.0.2:7000 is unfit");
        close_port(1);
        sleep_ms(DETECTION_MS);
        for (restarted, other) in [(2, 0), (0, 2)] {
            world(|world| world.kill(restarted));
            world(|world| world.boot(restarted));
            for _ in 0..12 {
                sleep_ms(500);
                assert!(is_unfit_for(1) && is_unfit_for(other), "after the restart of node {restarted}");
            }
            expect_error(call(1, &["CLUSTER", "FAILOVER"]), "cluster-port")?;
        }
        assert_ne!(leader(), 1);
        world(World::heal);
        expect_within(11_000, "fitness", || !(0..3).any(is_unfit_for))
    });
}

#[test]
fn only_the_follower_that_cannot_dial_the_leader_is_unready() {
    run(|| {
        world(|world| world.network.blocked_dials.insert((1, 0)));
        sleep_ms(DETECTION_MS);
        assert_eq!([cannot_relay(1), cannot_relay(2)], [true, false]);
        assert_eq!(leader(), 0);
        expect_warnings(&["broken_link"])?;
        expect_tolerance(1)
    });
}

#[test]
fn link_in_a_shard_counts_until_it_fails_in_both_directions() {
    run_seeds(1, |seed| {
        run_in_world(seed, &layout(1, 3, true), &|config, size| {
            world(World::stop_clock_drift);
            make_cluster(config, size)?;
            wait_for_placement()?;
            close_port(1);
            sleep_ms(DETECTION_MS);
            expect_warnings(&["broken_link"])?;
            expect_tolerance(1)?;
            close_port(2);
            sleep_ms(DETECTION_MS);
            expect_tolerance(0)
        })
    });
}

#[test]
fn follower_that_no_entries_reach_is_no_spare() {
    run(|| {
        world(|world| world.network.small_mtu = Some(2));
        write_large_value();
        sleep_ms(STUCK_TIMEOUT_MS - 500);
        assert!(warnings(0).is_empty());
        expect_warnings(&["node_impaired"])?;
        expect_tolerance(0)?;
        world(World::heal);
        expect_tolerance(1)?;
        assert_eq!(leader(), 0);
        Ok(())
    });
}

#[test]
fn leader_whose_entries_reach_no_quorum_is_replaced() {
    run(|| {
        world(|world| world.network.small_mtu = Some(0));
        write_large_value();
        sleep_ms(STUCK_TIMEOUT_MS - 500);
        assert_eq!(leader(), 0);
        expect_within(3_000, "new leader", || leader() != 0)?;
        call(leader(), &["SET", "small", "1"])?;
        world(World::heal);
        final_check(3)
    });
}

#[test]
fn leader_stays_while_a_large_entry_arrives_slowly() {
    run(|| {
        world(|world| world.network.small_mtu = Some(0));
        write_large_value();
        for _ in 0..2 * STUCK_TIMEOUT_MS / 500 {
            world(|world| {
                let sender = world.nodes[0].node_id.clone();
                for follower in &mut world.nodes[1..] {
                    follower.raft.as_mut().expect("the node runs").on_partial_delivery(&sender);
                }
            });
            sleep_ms(500);
        }
        assert_eq!(leader(), 0);
        Ok(())
    });
}

#[test]
fn leader_whose_entries_wait_stays_without_a_successor_a_timeout_or_a_network_fault() {
    fn expect_no_leader_change() -> Result<(), String> {
        let term = info_field(0, "raft_term");
        write_large_value();
        sleep_ms(3 * STUCK_TIMEOUT_MS);
        assert_eq!((leader(), info_field(0, "raft_term")), (0, term));
        Ok(())
    }
    run(|| {
        begin_outage(2, Outage::Absent);
        world(|world| world.network.small_mtu = Some(0));
        expect_no_leader_change()
    });
    run(|| {
        call(0, &["CONFIG", "SET", "cluster-stuck-timeout", "0"])?;
        world(|world| world.network.small_mtu = Some(0));
        expect_no_leader_change()
    });
    run(|| {
        for idx in 1..3 {
            world(|world| {
                world.nodes[idx].fsync_us = 5_000_000;
                world.delay_disk(idx, 2_900_000);
            });
        }
        expect_no_leader_change()
    });
}
