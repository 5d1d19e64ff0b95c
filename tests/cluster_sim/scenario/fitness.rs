//! Nodes that should not lead, settings that differ between nodes, and the other warnings about a cluster.

use super::disasters::{layout, random};
use super::liveness::{begin_outage, expect_within, run_in_trio, sleep_ms, start_cluster};
use super::operator::{call, node_id_of, send_command, shard_primary_of};
use super::promises::expect_error;
use super::run_in_world;
use crate::run_seeds;
use crate::world::faults::Direction;
use crate::world::outages::Outage;
use crate::world::{World, world};
use std::collections::BTreeSet;

pub fn has_risk(idx: usize, text: &str) -> bool {
    let is_risk = |line: &str| line.starts_with("risk:") && line.contains(text);
    call(idx, &["CLUSTER", "RAFT"]).is_ok_and(|raft| raft.text().lines().any(is_risk))
}

/// Returns the kinds of a node's warnings.
pub fn warnings(idx: usize) -> BTreeSet<String> {
    let info = call(idx, &["INFO", "health"]).expect("the node responds").text();
    let kind = |line: &str| {
        Some(line.strip_prefix("health_warning")?.split_once(':')?.1.split_once(' ')?.0.to_owned())
    };
    info.lines().filter_map(kind).collect()
}

/// Waits until node 0 has exactly these warnings.
pub fn expect_warnings(expected: &[&str]) -> Result<(), String> {
    let expected = BTreeSet::from_iter(expected.iter().map(|kind| (*kind).to_owned()));
    expect_within(10_000, "warnings", || warnings(0) == expected)
        .map_err(|error| format!("node 0 has {:?}, not {expected:?}: {error}", warnings(0)))
}

#[test]
fn warnings_about_other_nodes_begin_and_end() {
    run_seeds(1, |seed| {
        run_in_trio(seed, || {
            skew_node_1()?;
            expect_warnings(&["unfit_node"])?;
            world(|world| world.nodes[1].jump_clock(-7_200_000));
            expect_warnings(&[])?;
            world(|world| world.kill(2));
            expect_warnings(&["node_impaired"])?;
            world(|world| world.boot(2));
            expect_warnings(&[])?;
            for (zones, expected) in [(["a", "a"], &["critical_failure_domain"][..]), (["a", "b"], &[])] {
                for (idx, zone) in zones.into_iter().enumerate() {
                    call(idx, &["CONFIG", "SET", "cluster-zone", zone])?;
                }
                expect_warnings(expected)?;
            }
            Ok(())
        })
    });
}

#[test]
fn open_slot_and_stalled_migration_are_reported_after_a_minute() {
    let has_warning = |text: &str| call(0, &["INFO", "health"]).unwrap().text().contains(text);
    let warnings = || ["open_slot slot 7 and 1 more have", "migration_stalled"].map(has_warning);
    run_seeds(1, |seed| {
        run_in_world(seed, &layout(3, 1, true), &|config, size| {
            start_cluster(seed, config, size)?;
            call(0, &["CLUSTER", "SETSLOT", "7", "MIGRATING", &node_id_of(2)])?;
            call(2, &["CLUSTER", "SETSLOT", "8", "IMPORTING", &node_id_of(0)])?;
            begin_outage(1, Outage::StuckMainThread);
            call(0, &["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "100", "200", "NODE", &node_id_of(1)])?;
            sleep_ms(55_000);
            assert_eq!(warnings(), [false, false]);
            sleep_ms(10_000);
            assert_eq!(warnings(), [true, true]);
            call(0, &["CLUSTER", "CANCELSLOTMIGRATIONS"])?;
            call(0, &["CLUSTER", "SETSLOT", "7", "STABLE"])?;
            call(2, &["CLUSTER", "SETSLOT", "8", "STABLE"])?;
            expect_within(3_000, "repair", || !has_warning("open_slot") && !has_warning("migration_stalled"))
        })
    });
}

/// Waits until all nodes report that the shard tolerates this many failures.
pub fn expect_tolerance(failures: usize) -> Result<(), String> {
    let is_expected =
        |line: &str| line.contains("slots=16384") && line.ends_with(&format!("tolerated={failures}"));
    expect_within(5_000, "tolerance", || {
        (0..3)
            .all(|idx| call(idx, &["CLUSTER", "RAFT"]).is_ok_and(|raft| raft.text().lines().any(is_expected)))
    })
}

#[test]
fn shard_tolerates_no_failure_while_its_followers_could_not_elect_a_leader() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            expect_tolerance(1)?;
            for links in [&[(1, 2), (2, 1)][..], &[(1, 2)]] {
                world(|world| world.network.cut_links.extend(links));
                expect_tolerance(0)?;
                let is_reported = || has_risk(0, "3:7000 gets no messages from node 10.0.0.2");
                assert!(!is_reported(), "a short silence can be a restart");
                expect_within(4_000, "risk", is_reported)?;
                world(|world| world.network.cut_links.clear());
                expect_tolerance(1)?;
                expect_warnings(&[])?;
            }
            for (idx, failures) in [(0, 1), (1, 1), (2, 0)] {
                call(idx, &["CONFIG", "SET", "cluster-replica-no-failover", "yes"])?;
                sleep_ms(500);
                expect_tolerance(failures)?;
            }
            Ok(())
        })
    });
}

#[test]
fn restarted_node_has_no_broken_link() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            // The other follower reconnects a second later than the leader.
            world(|world| world.kill(2));
            sleep_ms(5_000);
            world(|world| {
                world.network.cut_links.extend([(1, 2), (2, 1)]);
                world.boot(2);
            });
            for step in 0..50 {
                if step == 10 {
                    world(|world| world.network.cut_links.clear());
                }
                sleep_ms(100);
                assert!((0..3).all(|idx| !has_risk(idx, "gets no messages")));
            }
            expect_tolerance(1)
        })
    });
}

#[test]
fn node_that_cannot_write_its_wal_reports_a_failed_aof_write() {
    run_seeds(1, |seed| {
        run_in_trio(seed, || {
            begin_outage(2, Outage::FullDisk);
            call(0, &["SET", "key", "value"])?;
            expect_within(20_000, "status", || {
                call(2, &["INFO"]).is_ok_and(|info| info.text().contains("aof_last_write_status:err"))
            })
        })
    });
}

/// Sets node 1 two hours ahead, which would expire the key `session`.
fn skew_node_1() -> Result<(), String> {
    call(0, &["SET", "session", "1", "EX", "3600"])?;
    world(|world| world.nodes[1].jump_clock(7_200_000));
    expect_within(10_000, "warning", || (0..3).all(|idx| has_risk(idx, "10.0.0.2:7000 is unfit")))
}

fn expect_session_on(idx: usize, bound_ms: u64) -> Result<(), String> {
    expect_within(bound_ms, "successor", || shard_primary_of(idx) == Some(idx))?;
    assert_eq!(call(idx, &["GET", "session"])?.text(), "1");
    Ok(())
}

#[test]
fn stopping_leader_chooses_the_node_with_the_right_time() {
    run_seeds(8, |seed| {
        run_in_trio(seed, || {
            skew_node_1()?;
            // Node 1 would otherwise accept the invitation first.
            world(|world| world.nodes[2].paused_until = world.now + 150_000);
            send_command(0, &["SHUTDOWN", "NOSAVE", "FAILOVER"]);
            expect_session_on(2, 2_000)
        })
    });
}

#[test]
fn unfit_node_with_the_newest_log_hands_over_before_it_serves() {
    run_seeds(8, |seed| {
        run_in_trio(seed, || {
            skew_node_1()?;
            world(|world| world.isolate(2, Direction::Both));
            call(0, &["SET", "last", "value"])?;
            world(|world| {
                world.kill(0);
                world.network.cut_links.clear();
            });
            expect_session_on(2, 3_000)?;
            assert_eq!(call(2, &["GET", "last"])?.text(), "value");
            Ok(())
        })
    });
}

#[test]
fn unfit_node_hands_over_to_a_node_that_has_just_restarted() {
    run_seeds(8, |seed| {
        run_in_trio(seed, || {
            skew_node_1()?;
            world(|world| world.kill(2));
            sleep_ms(1_500);
            call(0, &["SET", "last", "value"])?;
            world(|world| {
                world.kill(0);
                world.boot(2);
            });
            expect_session_on(2, 3_000)
        })
    });
}

#[test]
fn stopping_leader_hands_over_to_an_unfit_node_if_the_other_is_busy() {
    run_seeds(4, |seed| {
        run_in_trio(seed, || {
            skew_node_1()?;
            begin_outage(2, Outage::StuckMainThread);
            sleep_ms(3_500);
            send_command(0, &["SHUTDOWN", "NOSAVE", "FAILOVER"]);
            expect_within(4_000, "successor", || shard_primary_of(1) == Some(1))
        })
    });
}

#[test]
fn unfit_node_serves_if_no_other_can() {
    run_seeds(8, |seed| {
        run_in_trio(seed, || {
            skew_node_1()?;
            begin_outage(2, Outage::StuckMainThread);
            sleep_ms(3_500);
            world(|world| world.kill(0));
            expect_within(3_000, "write", || call(1, &["SET", "new", "1"]).is_ok())
        })
    });
}

#[test]
fn unfit_node_takes_over_only_by_force_and_then_stays() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            skew_node_1()?;
            expect_error(call(1, &["CLUSTER", "FAILOVER"]), "its clock disagrees")?;
            call(1, &["CLUSTER", "FAILOVER", "FORCE"])?;
            sleep_ms(6_000);
            assert_eq!(shard_primary_of(0), Some(1));
            world(|world| world.nodes[1].jump_clock(-7_200_000));
            expect_within(2_000, "correction", || (0..3).all(|idx| !has_risk(idx, "unfit")))
        })
    });
}

pub fn set_priorities(priorities: [u32; 3]) -> Result<(), String> {
    for (idx, priority) in priorities.into_iter().enumerate() {
        call(idx, &["CONFIG", "SET", "replica-priority", &priority.to_string()])?;
    }
    sleep_ms(500);
    Ok(())
}

/// Waits until node 1 or 2 is the primary, and checks which one was first.
fn expect_successor(idx: usize) -> Result<(), String> {
    expect_within(5_000, "successor", || matches!(shard_primary_of(idx), Some(1 | 2)))?;
    assert_eq!(shard_primary_of(idx), Some(idx));
    Ok(())
}

#[test]
fn stopping_leader_chooses_the_lowest_priority_above_zero() {
    run_seeds(6, |seed| {
        run_in_trio(seed, || {
            set_priorities([1, if random(2) == 0 { 0 } else { 30 }, 20])?;
            // Node 1 would otherwise accept the invitation first.
            world(|world| world.nodes[2].paused_until = world.now + 150_000);
            send_command(0, &["SHUTDOWN", "NOSAVE", "FAILOVER"]);
            expect_successor(2)
        })
    });
}

#[test]
fn stopping_leader_invites_the_next_priority_if_the_best_declines() {
    run_seeds(2, |seed| {
        run_in_trio(seed, || {
            call(2, &["CONFIG", "SET", "cluster-stuck-timeout", "0"])?;
            set_priorities([1, 0, 1])?;
            begin_outage(2, Outage::StuckMainThread);
            sleep_ms(2_500);
            send_command(0, &["SHUTDOWN", "NOSAVE", "FAILOVER"]);
            expect_within(1_500, "successor", || shard_primary_of(1) == Some(1))
        })
    });
}

#[test]
fn node_with_priority_zero_and_the_newest_log_hands_over_before_it_serves() {
    run_seeds(4, |seed| {
        run_in_trio(seed, || {
            set_priorities([100, 0, 100])?;
            world(|world| world.isolate(2, Direction::Both));
            call(0, &["SET", "last", "value"])?;
            world(|world| {
                world.kill(0);
                world.network.cut_links.clear();
            });
            expect_successor(2)
        })
    });
}

#[test]
fn node_with_priority_zero_leads_instead_of_an_unfit_or_stuck_one() {
    run_seeds(8, |seed| {
        run_in_trio(seed, || {
            set_priorities([100, 1, 0])?;
            if random(2) == 0 {
                skew_node_1()?;
            } else {
                begin_outage(1, Outage::StuckMainThread);
                sleep_ms(3_500);
            }
            if random(2) == 0 {
                world(|world| world.kill(0));
            } else {
                send_command(0, &["SHUTDOWN", "NOSAVE", "FAILOVER"]);
            }
            expect_successor(2)
        })
    });
}

#[test]
fn settings_that_differ_for_minutes_are_reported_without_their_values() {
    run_seeds(1, |seed| {
        run_in_world(seed, &layout(1, 3, true), &|config, size| {
            world(World::stop_clock_drift);
            start_cluster(seed, config, size)?;
            call(2, &["CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "loglevel", "debug"])?;
            call(2, &["CONFIG", "SET", "protected-mode", "no"])?;
            call(2, &["ACL", "SETUSER", "app", ">secret"])?;
            sleep_ms(150_000);
            assert!(!has_risk(0, "differs"));
            sleep_ms(70_000);
            let info = call(0, &["INFO", "raft"])?.text();
            let reported: Vec<_> = info.lines().filter(|line| line.starts_with("raft_difference")).collect();
            let expected = [
                "raft_difference0:node=10.0.0.3:7000,setting=maxmemory-policy",
                "raft_difference1:node=10.0.0.3:7000,setting=protected-mode",
                "raft_difference2:node=10.0.0.3:7000,setting=users",
            ];
            assert_eq!(reported, expected);
            expect_warnings(&["setting_differs"])?;
            assert!(has_risk(2, "'users' differs between the nodes 10.0.0.3:7000 and 10.0.0.1:7000"));
            call(2, &["CONFIG", "SET", "maxmemory-policy", "noeviction", "protected-mode", "yes"])?;
            call(2, &["ACL", "DELUSER", "app"])?;
            expect_within(35_000, "agreement", || !has_risk(0, "differs") && !has_risk(2, "differs"))?;
            expect_warnings(&[])
        })
    });
}
