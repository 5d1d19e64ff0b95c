//! Joins and planned stops in a cluster whose links have latency, and whose primaries always have entries in
//! flight, because a key expires in each millisecond.

use super::checks::check_history;
use super::disasters::layout;
use super::liveness::expect_within;
use super::operator::{Conn, call, make_cluster, node_id_of, send_command, shard_primary_of};
use super::run_in_world;
use crate::node::{PORT, host};
use crate::run_seeds;
use crate::world::{SimStats, World, world};
use aikv_clients::client::PortKind;
use aikv_cluster::raft_group::RaftConfig;

/// A key in a slot of node 0.
const KEY: &str = "{b}";
const EXPIRY_LOAD: &str = "for ms = 1, 10000 do redis.call('SET', KEYS[1] .. ms, 1, 'PX', ms) end";

fn is_placed(world: &mut World) -> bool {
    world.nodes.iter().all(|node| node.raft.as_ref().is_some_and(|raft| raft.is_placement_done()))
}

/// Adds the replicas to busy primaries, checks that `WAIT` counts them, and stops node 0.
fn run(seed: u64, shards: usize, members: usize, set_delays: fn(&mut World)) -> Result<SimStats, String> {
    run_in_world(seed, &layout(shards, members, true), &|config, size| {
        world(|world| (world.is_ha_mode, world.raft_config) = (shards == 1, Some(RaftConfig::default())));
        world(set_delays);
        make_cluster(config, shards)?;
        call(0, &["EVAL", EXPIRY_LOAD, "1", KEY])?;
        for idx in shards..size {
            world(|world| world.boot(idx));
            call(idx, &["CLUSTER", "MEET", &host(0), &PORT.to_string()])?;
            call(idx, &["CLUSTER", "REPLICATE", &node_id_of(idx % shards)])?;
        }
        expect_within(5_000, "promotion of all members", || world(is_placed))?;
        let (conn, replicas) = (Conn::open(0, PortKind::Node), members - 1);
        assert_eq!(conn.ask(&format!("SET {KEY} value")), "OK");
        assert_eq!(conn.ask(&format!("WAIT {replicas} 500")), format!("Int({replicas})"));
        send_command(0, &["SHUTDOWN", "NOSAVE", "FAILOVER"]);
        expect_within(2_000, "handover", || shard_primary_of(0).is_some_and(|idx| idx != 0))?;
        let last_key = format!("{KEY}10000");
        let has_load =
            || call(shard_primary_of(0).unwrap(), &["GET", &last_key]).is_ok_and(|it| it.text() == "1");
        expect_within(1_000, "key that has yet to expire", has_load)?;
        world(|world| world.kill(0));
        world(World::heal);
        // The cluster does not come to rest while the keys expire.
        check_history(size)
    })
}

/// Makes the round trip to `idx` take 120 ms, which the default election timeout just allows.
fn move_far_away(world: &mut World, idx: usize) {
    for other in 0..world.nodes.len() {
        world.link_us.extend([((idx, other), 60_000), ((other, idx), 60_000)]);
    }
}

#[test]
fn distant_replica_votes_counts_for_wait_and_takes_over() {
    run_seeds(2, |seed| run(seed, 2, 2, |world| move_far_away(world, 2)));
}

pub fn run_with_random_links(seed: u64) -> Result<SimStats, String> {
    let (shards, members) = [(2, 2), (1, 3), (3, 2), (2, 3)][seed as usize % 4];
    run(seed, shards, members, World::randomize_link_delays)
}

#[test]
fn joins_and_stops_end_with_any_latency_between_zones() {
    run_seeds(4, run_with_random_links);
}
