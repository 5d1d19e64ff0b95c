//! Nodes that cannot apply a committed entry. With `rename-command`, some nodes know `NEWINCR`, which the
//! others lack, as if they ran an older release.

use super::checks::final_check;
use super::disasters::{layout, pause, random};
use super::failures::start_workers_and_faults;
use super::liveness::{expect_within, sleep_ms, start_cluster};
use super::operator::{call, owner_of, send_command, shard_primary_of};
use super::promises::expect_error;
use super::run_in_world;
use crate::run_seeds;
use crate::world::faults::Direction;
use crate::world::{SimStats, World, step_until, world};
use aikv_sys::util::hash_slot::key_slot;
use std::time::Duration;

/// Raises two counters in one transaction. Only the second write needs the new command.
const COUNT: &[&str] =
    &["EVAL", "redis.call('INCRBY', '{c}old', 1) return redis.call('NEWINCR', '{c}new')", "1", "{c}old"];

fn add_new_command(idx: usize) {
    world(|world| {
        world.expects_halts = true;
        world.nodes[idx].renamed_commands = vec![("incr".to_owned(), "newincr".to_owned())];
    });
}

/// Runs a scenario on three nodes, of which the first `new_nodes` have the command. Node 0 is the primary.
fn run_in_mixed_trio(
    seed: u64,
    new_nodes: usize,
    run: fn() -> Result<(), String>,
) -> Result<SimStats, String> {
    run_in_world(seed, &layout(1, 3, true), &|config, size| {
        for idx in 0..new_nodes {
            add_new_command(idx);
        }
        start_cluster(seed, config, size)?;
        run()
    })
}

fn is_halted(idx: usize) -> bool {
    world(|world| world.halted_index(idx).is_some())
}

pub fn raft_field(idx: usize, name: &str) -> Option<u64> {
    let info = call(idx, &["INFO", "raft"]).ok()?.text();
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok())
}

/// Returns both counters, which only the primary serves.
fn counters(idx: usize) -> Option<[u64; 2]> {
    let read = |key| call(idx, &["GET", key]).ok()?.text().parse().ok();
    Some([read("{c}old")?, read("{c}new")?])
}

/// Counts to 40 in 8 seconds. The old nodes then wait for about 7 seconds before their next request.
fn count_until_backoff() -> Result<(), String> {
    for _ in 0..40 {
        call(0, COUNT)?;
        sleep_ms(200);
    }
    Ok(())
}

fn expect_equal_data(nodes: &[usize]) -> Result<(), String> {
    let digest = |idx: usize| call(idx, &["DEBUG", "DIGEST"]).map(|reply| reply.text()).ok();
    expect_within(30_000, "equal data", || {
        nodes.iter().all(|idx| !is_halted(*idx) && digest(*idx).is_some() && digest(*idx) == digest(nodes[0]))
    })
}

#[test]
fn halted_follower_serves_no_data_until_a_snapshot_repairs_it() {
    run_seeds(4, |seed| {
        run_in_mixed_trio(seed, 2, || {
            let loads = raft_field(2, "raft_snapshots_loaded").unwrap();
            count_until_backoff()?;
            assert_eq!(
                raft_field(2, "raft_snapshots_loaded"),
                Some(loads + 4),
                "after 0, 1, 3 and 7 seconds"
            );
            assert_eq!(raft_field(2, "raft_snapshots_saved"), Some(0));
            for request in [&["KEYS", "*"][..], &["DBSIZE"], &["SAVE"], &["BGSAVE"], &["CLUSTER", "FAILOVER"]]
            {
                expect_error(call(2, request), "cannot apply the Raft entry")?;
            }
            expect_error(call(2, &["GET", "{c}old"]), "MOVED")?;
            call(2, &["PING"])?;
            let raft = call(0, &["CLUSTER", "RAFT"])?.text();
            assert!(
                raft.contains("voter halted") && raft.contains("available=3 failures_tolerated=0"),
                "{raft}"
            );
            expect_equal_data(&[0, 1, 2])?;
            expect_within(3_000, "failover", || call(2, &["CLUSTER", "FAILOVER"]).is_ok())?;
            assert_eq!(counters(2), Some([40, 40]));
            Ok(())
        })
    });
}

#[test]
fn halted_node_with_the_newest_log_passes_it_on() {
    run_seeds(4, |seed| {
        run_in_mixed_trio(seed, 2, || {
            world(|world| world.isolate(1, Direction::Both));
            count_until_backoff()?;
            assert!(is_halted(2));
            world(|world| {
                world.kill(0);
                world.network.cut_links.clear();
            });
            expect_within(5_000, "successor", || counters(1) == Some([40, 40]))
        })
    });
}

#[test]
fn leader_of_halted_followers_serves_beyond_their_backlog_limit() {
    run_seeds(4, |seed| {
        run_in_mixed_trio(seed, 1, || {
            count_until_backoff()?;
            let snapshot_index = raft_field(1, "raft_snapshot_index");
            for _ in 0..200 {
                call(0, COUNT)?;
                sleep_ms(10);
            }
            assert!(raft_field(1, "raft_snapshot_index") > snapshot_index, "the follower's log is bounded");
            assert_eq!(counters(0), Some([240, 240]));
            Ok(())
        })
    });
}

#[test]
fn stopping_leader_repairs_its_halted_followers() {
    run_seeds(4, |seed| {
        run_in_mixed_trio(seed, 1, || {
            count_until_backoff()?;
            assert!(is_halted(1) && is_halted(2));
            send_command(0, &["SHUTDOWN", "NOSAVE", "FAILOVER"]);
            expect_within(3_000, "successor", || shard_primary_of(0) != Some(0))?;
            expect_within(1_000, "all writes", || shard_primary_of(0).and_then(counters) == Some([40, 40]))
        })
    });
}

/// Each snapshot ends a halt for a moment, and the leader learns of the next halt only with a delay.
#[test]
fn leader_can_be_rolled_back_between_a_repair_and_the_next_halt() {
    run_seeds(16, |seed| {
        run_in_mixed_trio(seed, 1, || {
            let mut writes = 0;
            let mut write = || {
                writes += 1;
                call(0, COUNT).is_ok()
            };
            let is_reported =
                || call(0, &["INFO", "health"]).unwrap().text().contains("no follower can apply");
            expect_within(3_000, "report of the halts", || write() && is_reported())?;
            expect_within(3_000, "repair", || !is_reported())?;
            assert!(write());
            pause(100);
            send_command(0, &["SHUTDOWN", "NOSAVE"]);
            let has_exited = || world(|world| world.nodes[0].exits > 0);
            assert!(step_until(Duration::from_secs(5), has_exited), "the shutdown ends before its timeout");
            world(|world| {
                world.kill(0);
                world.nodes[0].renamed_commands.clear();
                world.heal();
            });
            expect_within(10_000, "all writes", || {
                shard_primary_of(1).and_then(counters) == Some([writes; 2])
            })
        })
    });
}

#[test]
fn override_ends_an_outage_in_which_no_node_can_apply_the_log() {
    run_seeds(4, |seed| {
        run_in_mixed_trio(seed, 3, || {
            call(0, &["SET", "{c}new", "0"])?;
            call(0, COUNT)?;
            call(0, COUNT)?;
            let restart_all = |world: &mut World| {
                for idx in 0..3 {
                    world.kill(idx);
                    world.nodes[idx].renamed_commands.clear();
                }
                world.heal();
            };
            world(restart_all);
            sleep_ms(5_000);
            let term = raft_field(0, "raft_term");
            sleep_ms(3_000);
            assert_eq!(
                raft_field(0, "raft_term"),
                term,
                "the halted nodes do not pass the leadership around"
            );
            assert!(call(0, &["CLUSTER", "RAFT"])?.text().contains("a voter that can apply the log"));
            let first = raft_field(1, "raft_halted_index").unwrap();
            let skip =
                |idx, last| call(idx, &["CONFIG", "SET", "cluster-skip-entries", &format!("{first}-{last}")]);
            skip(1, first)?;
            expect_within(1_000, "second halt", || raft_field(1, "raft_halted_index") > Some(first))?;
            skip(1, first + 9)?;
            skip(2, first + 9)?;
            let has_one_replay = || shard_primary_of(0).and_then(counters) == Some([2, 0]);
            expect_within(10_000, "primary", has_one_replay)?;
            expect_equal_data(&[0, 1, 2])?;
            let has_snapshot = |idx| raft_field(idx, "raft_snapshot_index") > Some(first);
            expect_within(5_000, "snapshots", || (0..3).all(has_snapshot))?;
            world(restart_all);
            expect_within(10_000, "primary without the override", has_one_replay)
        })
    });
}

pub fn run_under_faults(seed: u64) -> Result<SimStats, String> {
    let (shards, members) = [(1, 3), (2, 2), (1, 5)][seed as usize % 3];
    run_in_world(seed, &layout(shards, members, seed % 4 < 2), &|config, size| {
        for idx in (0..size).filter(|idx| *idx < shards || random(3) == 0) {
            add_new_command(idx);
        }
        start_cluster(seed, config, size)?;
        let primary = || owner_of(key_slot(b"c")).unwrap();
        call(primary(), COUNT)?;
        start_workers_and_faults();
        let (mut acknowledged, until) = (1, world(|world| world.now) + 5_000_000);
        while world(|world| world.now < until && world.failure.is_none()) {
            pause(400);
            let idx = primary();
            if world(|world| !world.nodes[idx].renamed_commands.is_empty()) {
                acknowledged += u64::from(call(idx, COUNT).is_ok());
            }
        }
        world(World::heal);
        final_check(size)?;
        let [old, new] = counters(primary()).ok_or("no counters")?;
        assert!(old == new && new >= acknowledged, "{old} and {new}, of {acknowledged} acknowledged");
        expect_equal_data(&Vec::from_iter((0..size).filter(|idx| shard_primary_of(*idx) == Some(primary()))))
    })
}

#[test]
fn mixed_nodes_lose_no_write_under_faults() {
    run_seeds(8, run_under_faults);
}
