//! Scenarios with a replica that is attached to an HA cluster through `PSYNC`.

use super::checks::{append_to_all, check_agreement, final_check};
use super::failures::start_workers_and_faults;
use super::liveness::sleep_ms;
use super::operator::{call, info_field, send_command};
use super::run_in_ha_cluster;
use crate::client::KEYS;
use crate::run_seeds;
use crate::world::faults::Direction;
use crate::world::{SimEvent, World, world};

fn attach_to_leader() {
    world(|world| world.attach_replica(Some(0)));
    sleep_ms(1_000);
}

fn reconnect_to(idx: usize) {
    world(|world| world.replica.as_mut().unwrap().target = Some(idx));
}

fn use_local_acks(world: &mut World) {
    world.options.push(("cluster-write-acks", "local"));
}

fn on_all_nodes(field: &str) -> [String; 3] {
    [0, 1, 2].map(|idx| info_field(idx, field))
}

#[test]
fn rolling_restart_needs_no_full_resync() {
    let scenario = || {
        attach_to_leader();
        world(|world| world.schedule(0, SimEvent::StartOp(0)));
        for (leader, successor) in [(0, 1), (1, 2), (2, 0), (0, 1)] {
            let old_id = info_field(leader, "master_replid");
            reconnect_to(successor);
            call(successor, &["CLUSTER", "FAILOVER"])?;
            assert_ne!(info_field(successor, "master_replid"), old_id);
            world(|world| world.kill(leader));
            world(|world| world.boot(leader));
            sleep_ms(1_500);
        }
        world(World::heal);
        final_check(3)?;
        assert_eq!(world(|world| (world.stats.full_resyncs, world.stats.partial_resyncs)), (1, 4));
        Ok(())
    };
    run_seeds(2, |seed| run_in_ha_cluster(seed, 3, |_| {}, scenario));
}

#[test]
fn followers_keep_a_backlog_only_while_there_are_replicas() {
    let scenario = || {
        assert_eq!(on_all_nodes("repl_backlog_active"), ["0"; 3]);
        let replica = send_command(0, &["PSYNC", &info_field(0, "master_replid"), &next_offset(0)]);
        sleep_ms(3_000);
        assert_eq!(on_all_nodes("repl_backlog_active"), ["1"; 3]);
        world(|world| world.close_connection(replica));
        call(1, &["CLUSTER", "FAILOVER"])?;
        sleep_ms(1_000);
        assert_eq!(on_all_nodes("repl_backlog_active"), ["1"; 3]);
        sleep_ms(2_000);
        assert_eq!(on_all_nodes("repl_backlog_active"), ["0"; 3]);
        Ok(())
    };
    let prepare = |world: &mut World| world.options.push(("repl-backlog-ttl", "2"));
    run_seeds(1, |seed| run_in_ha_cluster(seed, 3, prepare, scenario));
}

#[test]
fn replica_resumes_after_three_missed_terms_but_not_after_seventeen() {
    let scenario = || {
        let resyncs = |idx| ["sync_partial_ok", "sync_full"].map(|field| info_field(idx, field));
        let (id, offset) = (info_field(0, "master_replid"), next_offset(0));
        let replica = send_command(0, &["PSYNC", &id, &offset]);
        sleep_ms(500);
        world(|world| world.close_connection(replica));
        for term in 1..=17 {
            let leader = term % 3;
            call(leader, &["CLUSTER", "FAILOVER"])?;
            append_to_all(leader)?;
            if let Some(expected) =
                [(3, ["2", "0"]), (16, ["1", "0"]), (17, ["0", "1"])].iter().find(|it| it.0 == term)
            {
                send_command(leader, &["PSYNC", &id, &offset]);
                sleep_ms(100);
                assert_eq!(resyncs(leader), expected.1, "after {term} terms");
            }
        }
        Ok(())
    };
    run_seeds(1, |seed| run_in_ha_cluster(seed, 3, |_| {}, scenario));
}

fn next_offset(idx: usize) -> String {
    (info_field(idx, "master_repl_offset").parse::<u64>().unwrap() + 1).to_string()
}

#[test]
fn replica_with_lost_writes_gets_a_full_resync() {
    let scenario = || {
        attach_to_leader();
        reconnect_to(1);
        world(|world| world.isolate(0, Direction::Both));
        call(0, &["RPUSH", KEYS[1], "1000000"])?;
        sleep_ms(50);
        assert_eq!(world(|world| world.list_on_replica(KEYS[1])), Some(vec![1_000_000]));
        // The replica stays connected until the new leader's stream is longer than its own.
        world(|world| world.nodes[0].paused_until = u64::MAX / 2);
        sleep_ms(2_000);
        append_to_all(1)?;
        world(World::heal);
        sleep_ms(2_000);
        check_agreement(3)?;
        assert_eq!(world(|world| world.stats.full_resyncs), 2);
        sleep_ms(2_000);
        let offsets = on_all_nodes("master_repl_offset");
        assert!(offsets.iter().all(|offset| *offset == offsets[0]), "{offsets:?}");
        Ok(())
    };
    run_seeds(1, |seed| run_in_ha_cluster(seed, 3, use_local_acks, scenario));
}

#[test]
fn replica_converges_under_faults_that_lose_writes() {
    let scenario = || {
        attach_to_leader();
        world(|world| world.replica.as_mut().unwrap().target = None);
        start_workers_and_faults();
        sleep_ms(5_000);
        world(World::heal);
        // A deposed leader would acknowledge the last writes, and lose them.
        sleep_ms(3_000);
        check_agreement(3)
    };
    run_seeds(4, |seed| run_in_ha_cluster(seed, 3, use_local_acks, scenario));
}
