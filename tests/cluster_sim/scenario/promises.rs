//! Scenarios that check what a reply promises: to a write, a read, `PUBLISH`, `CLUSTER FAILOVER` and `WAIT`.

use super::disasters::{layout, wait_for_placement};
use super::liveness::sleep_ms;
use super::operator::{
    CLOSED, Conn, NO_REPLY, call, make_cluster, node_id_of, owner_of, send_command, shard_primary_of,
    wait_for_reply,
};
use super::{ScenarioConfig, run_in_ha_cluster, run_in_world};
use crate::client::RespReply;
use crate::run_seeds;
use crate::world::faults::Direction;
use crate::world::{SimStats, World, step_until, world};
use aikv_clients::client::PortKind;
use aikv_cluster::ids::ClusterVersion;
use aikv_sys::util::hash_slot::key_slot;
use aikv_testkit::encode_request;
use std::time::Duration;

/// Runs a scenario in a cluster with one shard, whose primary is node 0.
fn run_in_shard(seed: u64, members: usize, scenario: fn() -> Result<(), String>) -> Result<SimStats, String> {
    let config =
        ScenarioConfig { merges: false, shards: 1, members, everysec: true, fault_duration: Duration::ZERO };
    run_in_world(seed, &config, &|config, size| {
        make_cluster(config, size)?;
        step_until(Duration::from_secs(2), || false);
        scenario()
    })
}

pub fn expect_error(result: Result<RespReply, String>, part: &str) -> Result<(), String> {
    match result {
        Err(error) if error.contains(part) => Ok(()),
        other => Err(format!("expected an error with {part:?}, got {other:?}")),
    }
}

/// Sends two commands on one connection and returns the second reply. The first must be `OK`.
fn call_after(idx: usize, first: &[&str], second: &[&str]) -> Result<RespReply, String> {
    let conn_id = send_command(idx, first);
    let has_reply =
        || world(|world| world.connections.get(&conn_id).is_some_and(|conn| !conn.input.is_empty()));
    step_until(Duration::from_secs(1), has_reply);
    world(|world| {
        let input = std::mem::take(&mut world.connections.get_mut(&conn_id).unwrap().input);
        assert_eq!(String::from_utf8_lossy(&input), "+OK\r\n", "{first:?}");
        world.send_request(conn_id, encode_request(second));
    });
    wait_for_reply(conn_id, idx, second)
}

/// Checks that `idx` is the primary now and stays so.
fn expect_primary(idx: usize) -> Result<(), String> {
    call(idx, &["SET", "key", "new"])?;
    step_until(Duration::from_secs(2), || false);
    let primary = shard_primary_of(idx);
    if primary == Some(idx) { Ok(()) } else { Err(format!("the primary is {primary:?}, not {idx}")) }
}

#[test]
fn write_on_one_disk_of_three_is_not_acknowledged() {
    run_seeds(2, |seed| {
        run_in_shard(seed, 3, || {
            world(|world| world.stall_disk(0));
            world(|world| world.nodes[2].paused_until = u64::MAX / 2);
            expect_error(call(0, &["SET", "key", "value"]), NO_REPLY)
        })
    });
}

#[test]
fn primary_that_sleeps_through_an_election_returns_no_stale_value() {
    run_seeds(2, |seed| {
        run_in_shard(seed, 3, || {
            call(0, &["SET", "key", "old"])?;
            // A pause counts as one tick, so the node awakes as a primary whose lease lies in the past.
            world(|world| world.isolate(0, Direction::Both));
            world(|world| world.nodes[0].paused_until = world.now + 3_000_000);
            sleep_ms(2_900);
            call(shard_primary_of(1).ok_or("no primary")?, &["SET", "key", "new"])?;
            expect_error(call(0, &["GET", "key"]), NO_REPLY)
        })
    });
}

#[test]
fn transaction_that_changes_the_topology_reveals_no_uncommitted_write() {
    run_seeds(2, |seed| {
        let config = layout(2, 3, false);
        run_in_world(seed, &config, &|config, size| {
            make_cluster(config, size)?;
            sleep_ms(2_000);
            let slot = key_slot(b"key");
            let owner = owner_of(slot).ok_or("no owner")?;
            for idx in (0..size).filter(|idx| *idx != owner && shard_primary_of(*idx) == Some(owner)) {
                world(|world| world.nodes[idx].fsync_us = 400_000);
            }
            let writer = Conn::open(owner, PortKind::Node).send("SET key new");
            sleep_ms(10);
            let reader = Conn::open(owner, PortKind::Node);
            for request in ["MULTI", "GET key", &format!("CLUSTER SETSLOT {slot} STABLE")] {
                reader.ask(request);
            }
            assert!(reader.ask("EXEC").contains("new"));
            sleep_ms(5);
            assert!(writer.has_input(), "the write was revealed before its commit");
            Ok(())
        })
    });
}

#[test]
fn deposed_primary_never_releases_a_held_reply() {
    run_seeds(2, |seed| {
        run_in_shard(seed, 3, || {
            world(|world| world.isolate(0, Direction::Both));
            let args = ["SET", "key", "lost"];
            let conn_id = send_command(0, &args);
            sleep_ms(2_000);
            call(shard_primary_of(1).ok_or("no primary")?, &["SET", "key", "another value"])?;
            world(World::heal);
            expect_error(wait_for_reply(conn_id, 0, &args), NO_REPLY)
        })
    });
}

#[test]
fn forced_failover_promotes_the_replica_that_received_it() {
    run_seeds(6, |seed| {
        run_in_shard(seed, 3, || {
            let (replica, is_killed) =
                world(|world| (1 + world.rng.below(2) as usize, world.rng.below(2) == 0));
            world(|world| if is_killed { world.kill(0) } else { world.nodes[0].busy_until = u64::MAX / 2 });
            call(replica, &["CLUSTER", "FAILOVER", "FORCE"])?;
            expect_primary(replica)
        })
    });
}

#[test]
fn failover_of_two_nodes_succeeds_or_returns_an_error() {
    run_seeds(2, |seed| {
        run_in_shard(seed, 2, || {
            expect_error(call(1, &["CLUSTER", "FAILOVER", "FORCE", "NOW"]), "wrong number of arguments")?;
            call(1, &["CLUSTER", "FAILOVER", "FORCE"])?;
            expect_error(call(0, &["SET", "key", "old"]), "MOVED")?;
            expect_primary(1)?;
            call(0, &["CLUSTER", "FAILOVER"])?;
            expect_error(call(1, &["SET", "key", "old"]), "MOVED")?;
            world(|world| world.kill(0));
            expect_error(call(1, &["CLUSTER", "FAILOVER", "FORCE"]), "majority")
        })
    });
}

#[test]
fn write_is_readable_on_the_replicas_that_wait_counted() {
    run_seeds(2, |seed| {
        run_in_shard(seed, 3, || {
            let mut has_timed_out = false;
            for value in 0..30 {
                let value = value.to_string();
                let count = call_after(0, &["SET", "key", &value], &["WAIT", "2", "20"])?;
                let read = call_after(1, &["READONLY"], &["GET", "key"])?;
                // The simulated network can reorder messages, so one replica may miss the short timeout once.
                if count == RespReply::Int(1) && !std::mem::replace(&mut has_timed_out, true) {
                    continue;
                }
                if count != RespReply::Int(2) || read.text() != value {
                    return Err(format!("WAIT returned {count:?} for {value}, and the replica has {read:?}"));
                }
            }
            world(|world| world.nodes[1].busy_until = world.now + 1_000_000);
            match call_after(0, &["SET", "key", "last"], &["WAIT", "2", "300"])? {
                RespReply::Int(1) => Ok(()),
                count => Err(format!("WAIT returned {count:?} while a replica could not apply the write")),
            }
        })
    });
}

#[test]
fn uncommitted_library_is_never_listed() {
    const LIBRARY: &str = "#!lua name=lib\nredis.register_function('f', function() end)";
    run_seeds(1, |seed| {
        run_in_world(seed, &layout(1, 3, true), &|config, size| {
            // From version 7, shards load a library only after the topology has committed it.
            for idx in 0..size {
                world(|world| world.nodes[idx].release = ClusterVersion::V6);
            }
            make_cluster(config, size)?;
            sleep_ms(2_000);
            world(|world| world.isolate(0, Direction::Both));
            send_command(0, &["FUNCTION", "LOAD", LIBRARY]);
            step_until(Duration::from_millis(10), || false);
            // The primary holds the reply, and closes the connection when it steps down.
            expect_error(call(0, &["FUNCTION", "LIST"]), "did not reply")?;
            expect_error(call(0, &["FUNCTION", "DUMP"]), "CLUSTERDOWN")
        })
    });
}

#[test]
fn waitaof_does_not_count_a_leader_whose_disk_is_busy() {
    run_seeds(1, |seed| {
        run_in_ha_cluster(
            seed,
            3,
            |world| world.options.push(("appendonly", "yes")),
            || {
                world(|world| world.delay_disk(0, 150_000));
                let conn = Conn::open(0, PortKind::Service);
                assert_eq!(conn.ask("SET key value"), "OK");
                assert_eq!(conn.ask("WAITAOF 1 0 50"), "Array([Int(0), Int(2)])");
                Ok(())
            },
        )
    });
}

#[test]
fn majority_that_lost_power_waits_for_the_intact_node() {
    run_seeds(1, |seed| {
        run_in_shard(seed, 3, || {
            call(0, &["SET", "key", "value"])?;
            sleep_ms(2);
            world(|world| {
                world.isolate(2, Direction::Both);
                for idx in 0..2 {
                    world.cut_power(idx);
                    world.boot_after(idx, 100_000);
                }
            });
            sleep_ms(5_000);
            world(World::heal);
            sleep_ms(3_000);
            assert_eq!(call(shard_primary_of(0).ok_or("no primary")?, &["GET", "key"])?.text(), "value");
            Ok(())
        })
    });
}

/// Runs a scenario on two shards of two nodes. Node 1 is the primary that has `key`.
fn run_in_two_shards(scenario: fn() -> Result<(), String>) {
    run_seeds(1, |seed| {
        run_in_world(seed, &layout(2, 2, true), &|config, size| {
            make_cluster(config, size)?;
            wait_for_placement()?;
            assert_eq!(owner_of(key_slot(b"key")), Some(1));
            scenario()
        })
    });
}

#[test]
fn publish_that_precedes_an_spublish_reaches_another_shard() {
    run_in_two_shards(|| {
        let subscriber = Conn::open(0, PortKind::Node);
        subscriber.ask("SUBSCRIBE news");
        Conn::open(1, PortKind::Node).ask("PUBLISH news hello\r\nSPUBLISH key other");
        assert!(subscriber.reply().contains("message"));
        Ok(())
    });
}

fn subscribe(idx: usize) -> Conn {
    let conn = Conn::open(idx, PortKind::Node);
    assert!(conn.ask("SUBSCRIBE news").contains("subscribe"));
    conn
}

#[test]
fn lost_message_closes_the_subscribers_that_were_owed_it() {
    run_in_two_shards(|| {
        world(World::keep_messages_in_order);
        for has_later_message in [true, false] {
            let [cut_off, other] = [3, 2].map(subscribe);
            world(|world| world.isolate(3, Direction::Both));
            call(0, &["PUBLISH", "news", "missed"])?;
            sleep_ms(100);
            let newcomer = subscribe(3);
            world(World::heal);
            if has_later_message {
                call(0, &["PUBLISH", "news", "later"])?;
            }
            assert!(cut_off.reply() == CLOSED && other.reply().contains("missed"));
            assert!(!other.is_closed() && !newcomer.is_closed());
        }
        assert!(call(3, &["CLUSTER", "INFO"])?.text().contains("buffer_limit_exceeded:1"));
        Ok(())
    });
}

#[test]
fn neither_a_restart_nor_a_shard_channel_is_a_gap_in_the_messages() {
    run_in_two_shards(|| {
        world(World::keep_messages_in_order);
        let stayer = subscribe(0);
        for restarted in [2, 3] {
            call(3, &["SPUBLISH", "key", "other"])?;
            call(3, &["PUBLISH", "news", "before"])?;
            assert!(stayer.reply().contains("before"));
            sleep_ms(100);
            world(|world| {
                world.kill(restarted);
                world.boot(restarted);
            });
            let conn = subscribe(2);
            sleep_ms(3_000);
            call(3, &["PUBLISH", "news", "after"])?;
            assert!(conn.reply().contains("after") && stayer.reply().contains("after"));
        }
        Ok(())
    });
}

/// A failover of the source could still undo that write.
#[test]
fn migration_forwards_a_write_only_after_its_commit() {
    run_in_two_shards(|| {
        let (slot, list) = (key_slot(b"key").to_string(), |idx| world(|world| world.list(idx, "key")));
        call(1, &["RPUSH", "key", "1"])?;
        // The cutover starts only when the target's acknowledgment has arrived.
        world(|world| world.network.slow_link = Some((0, 1)));
        send_command(1, &["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &slot, &slot, "NODE", &node_id_of(0)]);
        assert!(step_until(Duration::from_secs(2), || list(0) == [1]));
        for idx in 0..4 {
            world(|world| world.delay_disk(idx, 100_000));
        }
        send_command(1, &["RPUSH", "key", "2"]);
        sleep_ms(50);
        assert_eq!([list(1), list(0)], [vec![1, 2], vec![1]]);
        assert!(step_until(Duration::from_secs(1), || list(0) == [1, 2]));
        Ok(())
    });
}
