//! Scenarios with machine and network failures. In the main one, an operator creates a cluster and then
//! migrates slots and triggers failovers while clients run and faults are injected. Finally all faults
//! are healed and the result is checked.

use super::checks::{append_to_all, call_key, call_key_at, check_agreement, final_check};
use super::operator::{
    Operator, call, make_cluster, make_clusters, node_id_of, send_command, shard_primary_of, wait_for_reply,
};
use super::{RECOVERY_TIMEOUT, ScenarioConfig, run_in_world};
use crate::client::{KEYS, WORKERS, numbers};
use crate::node::{PORT, host};
use crate::world::faults::Direction;
use crate::world::{SimEvent, SimStats, World, step_until, world};
use aikv_cluster::linearizability::{Op, Reply};
use aikv_cluster::multi_raft::MultiRaft;
use std::time::Duration;

/// Runs the main scenario. The error describes the violated property.
pub fn run(seed: u64) -> Result<SimStats, String> {
    run_in_world(seed, &ScenarioConfig::from_seed(seed), &main_scenario)
}

/// Runs the main scenario with `appendfsync always`, which [`run`] uses only for some later seeds.
pub fn run_with_fsync_always(seed: u64) -> Result<SimStats, String> {
    run_in_world(seed, &ScenarioConfig { everysec: false, ..ScenarioConfig::from_seed(seed) }, &main_scenario)
}

/// Runs clients in several databases and a replica against three nodes with `cluster-mode ha`, under faults
/// and failovers.
pub fn run_ha_mode(seed: u64) -> Result<SimStats, String> {
    let config = ScenarioConfig { merges: false, shards: 1, members: 3, ..ScenarioConfig::from_seed(seed) };
    run_in_world(seed, &config, &|config, size| {
        world(|world| world.is_ha_mode = true);
        make_cluster(config, size)?;
        world(|world| world.attach_replica(None));
        check_faults_and_failovers(size, config.fault_duration)
    })
}

pub fn check_faults_and_failovers(size: usize, duration: Duration) -> Result<(), String> {
    start_workers_and_faults();
    let until = world(|world| world.now) + duration.as_micros() as u64;
    while world(|world| world.now < until && world.failure.is_none()) {
        step_until(Duration::from_secs(1), || false);
        let _may_fail = call(world(|world| world.rng.below(size as u64)) as usize, &["CLUSTER", "FAILOVER"]);
    }
    world(World::heal);
    final_check(size)
}

/// Transfers leadership repeatedly in HA mode, without faults. Every write that takes effect must get its
/// reply.
pub fn run_ha_mode_handovers(seed: u64) -> Result<SimStats, String> {
    let config = ScenarioConfig { merges: false, shards: 1, members: 3, ..ScenarioConfig::from_seed(seed) };
    run_in_world(seed, &config, &|config, size| {
        world(|world| world.is_ha_mode = true);
        make_cluster(config, size)?;
        step_until(Duration::from_secs(2), || false);
        world(|world| {
            for worker in 0..WORKERS {
                world.schedule(1_000, SimEvent::StartOp(worker));
            }
        });
        for successor in (1..=6).map(|round| round % size) {
            step_until(Duration::from_millis(300), || false);
            // Delay all disks except the successor's, so that the successor stores the last entries before
            // they are committed.
            for idx in (0..size).filter(|idx| *idx != successor) {
                world(|world| world.delay_disk(idx, 60_000));
            }
            step_until(Duration::from_millis(10), || false);
            call(successor, &["CLUSTER", "FAILOVER"])?;
        }
        world(World::heal);
        final_check(size)?;
        let lists: Result<Vec<_>, _> = (0..KEYS.len() as u8).map(|key| call_key(key, None)).collect();
        let written: Vec<u32> = lists?.iter().filter_map(numbers).flatten().collect();
        let has_no_reply = |op: &&Op| {
            op.reply == Some(Reply::Unknown) && op.append.is_some_and(|value| written.contains(&value))
        };
        let unanswered = world(|world| world.ops.iter().find(has_no_reply).cloned());
        unanswered.map_or(Ok(()), |op| Err(format!("a handover dropped the reply to {op:?}")))
    })
}

pub fn start_workers_and_faults() {
    world(|world| {
        world.log_trace(|| "cluster created".to_owned());
        for worker in 0..WORKERS {
            world.schedule(1_000, SimEvent::StartOp(worker));
        }
        world.schedule(300_000, SimEvent::Fault);
    });
}

/// Powers off all primaries and forces a takeover on the replicas. The old primaries then restart and must
/// rejoin.
pub fn run_forced_takeover(seed: u64) -> Result<SimStats, String> {
    let config = ScenarioConfig {
        merges: false,
        shards: 3,
        members: 2,
        everysec: seed.is_multiple_of(2),
        fault_duration: Duration::ZERO,
    };
    run_in_world(seed, &config, &forced_takeover_scenario)
}

/// Cuts the power on all nodes while replicas are being added. Unsynced writes may be lost, but all nodes
/// must converge.
pub fn run_power_loss(seed: u64) -> Result<SimStats, String> {
    let config = ScenarioConfig {
        merges: false,
        shards: 3,
        members: 2,
        everysec: true,
        fault_duration: Duration::ZERO,
    };
    run_in_world(seed, &config, &|config, size| {
        make_cluster(config, size)?;
        for _ in 0..world(|world| world.rng.below(12)) {
            append_to_all(0)?;
            let pause = world(|world| world.rng.below(40_000));
            step_until(Duration::from_micros(pause), || false);
        }
        // The new replicas have just fsynced their logs, but the primaries have not.
        for idx in config.shards..size {
            world(|world| world.sync(idx));
        }
        for idx in 0..size {
            world(|world| world.cut_power(idx));
        }
        for idx in 0..size {
            world(|world| world.boot_after(idx, 500_000));
        }
        step_until(Duration::from_secs(1), || false);
        check_agreement(size)
    })
}

/// Breaks the link between the metadata leader and one other node, which must not affect the cluster.
pub fn run_with_broken_link(seed: u64) -> Result<SimStats, String> {
    let config = ScenarioConfig {
        merges: false,
        shards: 3,
        members: 2,
        everysec: true,
        fault_duration: Duration::ZERO,
    };
    run_in_world(seed, &config, &|config, size| {
        make_cluster(config, size)?;
        let is_meta_leader = |world: &World, idx: usize| {
            let groups = world.nodes[idx].raft.as_deref().map(MultiRaft::describe).unwrap_or_default();
            groups[0].contains("Meta Leader")
        };
        let leader =
            world(|world| (0..size).find(|idx| is_meta_leader(world, *idx))).ok_or("no metadata leader")?;
        let other = (leader + 1 + world(|world| world.rng.below(size as u64 - 1)) as usize) % size;
        world(|world| world.network.cut_links.extend([(leader, other), (other, leader)]));
        let is_marked = || {
            world(|world| {
                world.newest_topology().is_none_or(|topology| {
                    topology.nodes.get(&world.nodes[other].node_id).is_none_or(|n| n.failed)
                })
            })
        };
        if step_until(Duration::from_secs(8), is_marked) {
            return Err(format!(
                "node {other} was marked as failed because of its broken link to node {leader}"
            ));
        }
        // The node must still be able to change the topology.
        call(other, &["CLUSTER", "SETSLOT", "0", "STABLE"])?;
        append_to_all(other)
    })
}

/// Merges two clusters while one node of each is partitioned for less than the node timeout.
pub fn run_merge_with_partition(seed: u64) -> Result<SimStats, String> {
    let config = ScenarioConfig {
        merges: true,
        shards: 2,
        members: 3,
        everysec: true,
        fault_duration: Duration::ZERO,
    };
    run_in_world(seed, &config, &|config, size| {
        for idx in 0..size {
            world(|world| world.boot(idx));
        }
        make_clusters(config, size)?;
        step_until(Duration::from_secs(2), || false);
        for idx in size - 2..size {
            world(|world| world.isolate(idx, Direction::Both));
        }
        let conn_id = send_command(1, &["CLUSTER", "MEET", &host(0), &PORT.to_string()]);
        step_until(Duration::from_millis(1_200), || false);
        world(World::heal);
        wait_for_reply(conn_id, 1, &["CLUSTER", "MEET"])?;
        final_check(size)
    })
}

/// Slows down a primary's disk. Its replica must take over before much data accumulates in memory.
pub fn run_with_slow_disk(seed: u64) -> Result<SimStats, String> {
    let config = ScenarioConfig {
        merges: false,
        shards: 3,
        members: 2,
        everysec: true,
        fault_duration: Duration::ZERO,
    };
    run_in_world(seed, &config, &|config, size| {
        make_cluster(config, size)?;
        append_to_all(0)?;
        step_until(Duration::from_secs(3), || false);
        let slow = world(|world| world.rng.below(config.shards as u64)) as usize;
        world(|world| world.nodes[slow].slow_disk_until = u64::MAX);
        for _ in 0..100 {
            append_to_all(slow)?;
            if shard_primary_of(slow) != Some(slow) {
                world(|world| world.clear_node_faults(slow));
                world(|world| world.nodes[slow].slow_disk_until = 0);
                return final_check(size);
            }
        }
        Err(format!("node {slow} is still the primary\n{}", world(|world| world.describe())))
    })
}

/// Stalls the disk of a primary, which may also be the metadata leader. Its replica must take over, and no
/// other node may report the cluster as down. If no replica can be elected, the primary must keep serving
/// reads.
pub fn run_with_stalled_disk(seed: u64) -> Result<SimStats, String> {
    // With only two nodes, neither can be elected without the other's vote.
    let (shards, members) = [(3, 1), (1, 2), (3, 2), (3, 2)][(seed % 4) as usize];
    let is_replaced = shards * members > 3;
    let config =
        ScenarioConfig { merges: false, shards, members, everysec: true, fault_duration: Duration::ZERO };
    run_in_world(seed, &config, &|config, size| {
        make_cluster(config, size)?;
        append_to_all(0)?;
        step_until(Duration::from_secs(3), || false);
        let stalled = world(|world| world.rng.below(config.shards as u64)) as usize;
        world(|world| world.stall_disk(stalled));
        if is_replaced {
            append_to_all(stalled)?;
        } else {
            // A node notices a stalled disk only once it has something to write.
            send_command(stalled, &["FUNCTION", "FLUSH"]);
        }
        const LAST_ROUND: usize = 49;
        for round in 0..=LAST_ROUND {
            for idx in (0..size).filter(|idx| *idx != stalled && config.shards > 1) {
                let info = call(idx, &["CLUSTER", "INFO"])?.text();
                let is_marked_failed =
                    !is_replaced && call(idx, &["CLUSTER", "NODES"])?.text().contains("fail");
                // If no replica can take over, the stalled primary acknowledges no write. The other nodes
                // must eventually report that the cluster is down.
                let is_ok = info.contains("cluster_state:ok");
                if is_marked_failed || (is_ok != is_replaced && (is_replaced || round == LAST_ROUND)) {
                    return Err(format!("node {idx}, while the disk of node {stalled} is stalled: {info}"));
                }
            }
            let start = world(|world| world.now);
            (0..KEYS.len() as u8).try_for_each(|key| call_key_at(stalled, key, None).map(drop))?;
            if !is_replaced && world(|world| world.now) > start + 1_000_000 {
                return Err(format!("node {stalled} does not serve reads"));
            }
            step_until(Duration::from_millis(200), || false);
        }
        if call(stalled, &["CLUSTER", "INFO"])?.text().contains("cluster_state:ok") {
            return Err(format!("node {stalled} reports state ok despite a stale topology"));
        }
        if is_replaced == (shard_primary_of(stalled) == Some(stalled)) {
            return Err(format!("node {stalled} has the wrong role\n{}", world(|world| world.describe())));
        }
        world(|world| world.clear_node_faults(stalled));
        final_check(size)
    })
}

/// Returns the longest time that a topology change takes to reach all nodes of a large cluster.
pub fn measure_propagation(shards: usize) -> Result<Duration, String> {
    let config =
        ScenarioConfig { merges: false, shards, members: 2, everysec: true, fault_duration: Duration::ZERO };
    let longest = std::cell::Cell::new(Duration::ZERO);
    run_in_world(1, &config, &|config, size| {
        make_cluster(config, size)?;
        for idx in 0..20 {
            // The reply arrives once node 0 has applied the change.
            let began = world(|world| world.now);
            let state = if idx % 2 == 0 { "MIGRATING" } else { "STABLE" };
            let other = node_id_of(1);
            let args = ["CLUSTER", "SETSLOT", "0", state, &other];
            call(0, &args[..if idx % 2 == 0 { 5 } else { 4 }])?;
            let newest = world(|world| world.newest_topology().map_or(0, |topology| topology.version));
            let all_have = || {
                world(|world| {
                    (0..size).all(|idx| world.topology_of(idx).is_some_and(|m| m.version >= newest))
                })
            };
            if !step_until(RECOVERY_TIMEOUT, all_have) {
                return Err("a change does not reach all nodes".to_owned());
            }
            let took = Duration::from_micros(world(|world| world.now) - began);
            longest.set(longest.get().max(took));
        }
        Ok(())
    })?;
    Ok(longest.get())
}

pub fn main_scenario(config: &ScenarioConfig, size: usize) -> Result<(), String> {
    make_cluster(config, size)?;
    start_workers_and_faults();
    let until = world(|world| world.now) + config.fault_duration.as_micros() as u64;
    let mut operator = Operator { moving: None };
    while world(|world| world.now < until && world.failure.is_none()) {
        operator.act();
        let pause = world(|world| 50_000 + world.rng.below(400_000));
        step_until(Duration::from_micros(pause), || false);
    }
    world(World::heal);
    operator.finish_migration()?;
    final_check(size)
}

fn forced_takeover_scenario(config: &ScenarioConfig, size: usize) -> Result<(), String> {
    make_cluster(config, size)?;
    append_to_all(0)?;
    // Let the replicas receive and fsync the data. An empty replica cannot take over.
    step_until(Duration::from_secs(3), || false);
    for idx in 0..config.shards {
        world(|world| world.cut_power(idx));
    }
    let survivors = config.shards..size;
    let (args, at_once) = (["CLUSTER", "FAILOVER", "TAKEOVER"], world(|world| world.rng.below(2) == 0));
    let mut connections: Vec<u64> = Vec::new();
    if at_once {
        connections = survivors.clone().map(|idx| send_command(idx, &args)).collect();
    }
    for idx in survivors.clone() {
        let reply = match connections.get(idx - config.shards) {
            Some(conn_id) => wait_for_reply(*conn_id, idx, &args),
            None => call(idx, &args),
        };
        match reply {
            // The replica may already have been elected with the vote of a witness.
            Err(error) if error.ends_with("to a replica") => {}
            reply => drop(reply?),
        }
    }
    for idx in survivors.clone() {
        let info = call(idx, &["CLUSTER", "INFO"])?.text();
        let is_up = || call(idx, &["CLUSTER", "INFO"]).is_ok_and(|info| info.text().contains("state:ok"));
        if !(0..100).any(|_| is_up() || step_until(Duration::from_millis(20), || false)) {
            return Err(format!("node {idx} reports {info}"));
        }
    }
    append_to_all(config.shards)?;
    for idx in 0..config.shards {
        world(|world| world.boot(idx));
    }
    let same = || world(|world| (1..size).all(|idx| world.topology_of(idx) == world.topology_of(0)));
    if !step_until(RECOVERY_TIMEOUT, same) {
        return Err(format!(
            "the nodes did not converge on one topology\n{}",
            world(|world| world.describe())
        ));
    }
    final_check(size)
}
