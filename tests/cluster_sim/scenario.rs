//! Scenarios of the cluster simulation. In the main one, an operator creates a cluster and then migrates
//! slots and triggers failovers while clients run and faults are injected. Finally all faults are healed and
//! the result is checked.

use crate::client::{KEYS, RespReply, WORKERS, Worker, command_for, request};
use crate::node::{PORT, host};
use crate::world::{self, ConnOwner, Network, SimEvent, SimStats, World, step_until, world};
use aikv_cluster::linearizability::{Op, Reply, check_key};
use aikv_cluster::multi_raft::MultiRaft;
use aikv_cluster::topology::Topology;
use aikv_sys::util::hash_slot::key_slot;
use std::sync::Arc;
use std::time::Duration;

/// How long the operator waits for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(12);
/// How long the cluster may take to recover after the faults end.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The cluster layout of a run, and the duration of its fault phase.
struct ScenarioConfig {
    /// Each shard starts as a separate cluster, and these are then merged.
    merges: bool,
    shards: usize,
    members: usize,
    everysec: bool,
    fault_duration: Duration,
}

impl ScenarioConfig {
    fn from_seed(seed: u64) -> ScenarioConfig {
        let (shards, members) = [(2, 2), (3, 2), (3, 1), (2, 3)][(seed % 4) as usize];
        let fault_duration = Duration::from_millis(3_000 + seed / 4 % 4 * 1_000);
        ScenarioConfig {
            merges: seed % 11 == 5,
            shards,
            members,
            everysec: (seed / 16).is_multiple_of(2),
            fault_duration,
        }
    }
}

/// Runs the main scenario. The error describes the violated property.
pub fn run(seed: u64) -> Result<SimStats, String> {
    run_in_world(seed, &ScenarioConfig::from_seed(seed), &main_scenario)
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
        (config.shards..size).for_each(|idx| world(|world| world.sync(idx)));
        (0..size).for_each(|idx| world(|world| world.cut_power(idx)));
        (0..size).for_each(|idx| world(|world| world.boot_after(idx, 500_000)));
        step_until(Duration::from_secs(1), || false);
        append_to_all(0)?;
        let list = |key| call_key(key, None)?.numbers().ok_or_else(|| "no list".to_owned());
        let lists = (0..KEYS.len() as u8).map(list).collect::<Result<Vec<_>, _>>()?;
        check_convergence(size, &lists)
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
            let groups = world.nodes[idx].raft.as_ref().map(MultiRaft::describe).unwrap_or_default();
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
        (0..size).for_each(|idx| world(|world| world.boot(idx)));
        make_clusters(config, size)?;
        step_until(Duration::from_secs(2), || false);
        (size - 2..size).for_each(|idx| world(|world| world.isolate(idx, Direction::Both)));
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
        }
        for _ in 0..50 {
            for idx in (0..size).filter(|idx| *idx != stalled && config.shards > 1) {
                let info = call(idx, &["CLUSTER", "INFO"])?.text();
                if !info.contains("cluster_state:ok") {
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

fn run_in_world(
    seed: u64,
    config: &ScenarioConfig,
    scenario: &dyn Fn(&ScenarioConfig, usize) -> Result<(), String>,
) -> Result<SimStats, String> {
    let dir = tempfile::tempdir_in(if std::path::Path::new("/dev/shm").exists() { "/dev/shm" } else { "." });
    let dir = dir.expect("temp dir");
    let size = config.shards * config.members;
    world::set_world(Some(World::new(seed, size, config.everysec, dir.path().to_owned())));
    let outcome = scenario(config, size);
    let (failure, stats) = world(|world| (world.failure.take(), world.stats));
    world::set_world(None);
    match failure {
        Some(failure) => Err(failure),
        None => outcome.map(|()| stats),
    }
}

fn main_scenario(config: &ScenarioConfig, size: usize) -> Result<(), String> {
    make_cluster(config, size)?;
    world(|world| {
        world.log_trace(|| "cluster created".to_owned());
        (0..WORKERS).for_each(|worker| world.schedule(1_000, SimEvent::StartOp(worker)));
        world.schedule(300_000, SimEvent::Fault);
    });
    let until = world(|world| world.now) + config.fault_duration.as_micros() as u64;
    let mut operator = Operator { moving: None };
    while world(|world| world.now < until && world.failure.is_none()) {
        operator.act();
        let pause = world(|world| 50_000 + world.rng.below(400_000));
        step_until(Duration::from_micros(pause), || false);
    }
    world(World::heal);
    while operator.moving.is_some() {
        if world(|world| world.now > until + RECOVERY_TIMEOUT.as_micros() as u64 || world.failure.is_some()) {
            let groups = world(|world| world.describe());
            return Err(format!("slot migration did not finish: {:?}\n{groups}", operator.moving));
        }
        operator.advance_migration();
    }
    final_check(size)
}

fn forced_takeover_scenario(config: &ScenarioConfig, size: usize) -> Result<(), String> {
    make_cluster(config, size)?;
    append_to_all(0)?;
    // Let the replicas receive and fsync the data. An empty replica cannot take over.
    step_until(Duration::from_secs(3), || false);
    (0..config.shards).for_each(|idx| world(|world| world.cut_power(idx)));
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
    (0..config.shards).for_each(|idx| world(|world| world.boot(idx)));
    let same = || world(|world| (1..size).all(|idx| world.topology_of(idx) == world.topology_of(0)));
    if !step_until(RECOVERY_TIMEOUT, same) {
        return Err(format!(
            "the nodes did not converge on one topology\n{}",
            world(|world| world.describe())
        ));
    }
    final_check(size)
}

// ---- the operator ----

/// Sends a command to a node and waits for the reply.
fn call(idx: usize, args: &[&str]) -> Result<RespReply, String> {
    wait_for_reply(send_command(idx, args), idx, args)
}

/// Part of the error text for a missing reply.
const NO_REPLY: &str = "did not reply to";

/// Sends a command on a new connection and returns the connection ID.
fn send_command(idx: usize, args: &[&str]) -> u64 {
    world(|world| {
        let conn_id = world.connect(idx, ConnOwner::Operator);
        world.send_request(conn_id, request(args));
        conn_id
    })
}

fn wait_for_reply(conn_id: u64, idx: usize, args: &[&str]) -> Result<RespReply, String> {
    let reply = || {
        world(|world| {
            world
                .connections
                .get(&conn_id)
                .map(|c| (c.ended, RespReply::parse(&c.input).map(|(reply, _)| reply)))
        })
    };
    step_until(REPLY_TIMEOUT, || reply().is_none_or(|(ended, reply)| ended || reply.is_some()));
    let reply = reply().and_then(|(_, reply)| reply);
    world(|world| {
        world.close_connection(conn_id);
        world.log_trace(|| format!("node {idx}, {}: {reply:?}", args.join(" ")));
    });
    match reply {
        None => Err(format!("node {idx} {NO_REPLY} {args:?}")),
        Some(RespReply::Error(error)) => Err(error),
        Some(reply) => Ok(reply),
    }
}

/// Creates a separate cluster for each shard.
fn make_clusters(config: &ScenarioConfig, size: usize) -> Result<(), String> {
    for idx in 0..config.shards {
        let (first, last) = (16384 * idx / config.shards, 16384 * (idx + 1) / config.shards - 1);
        call(idx, &["CLUSTER", "ADDSLOTSRANGE", &first.to_string(), &last.to_string()])?;
        for replica in (idx + config.shards..size).step_by(config.shards) {
            call(replica, &["CLUSTER", "MEET", &host(idx), &PORT.to_string()])?;
            call(replica, &["CLUSTER", "REPLICATE", &node_id_of(idx)])?;
        }
    }
    Ok(())
}

/// Merges the per-shard clusters into one.
fn merge_clusters(config: &ScenarioConfig, size: usize) -> Result<(), String> {
    for idx in 1..config.shards {
        call(idx, &["CLUSTER", "MEET", &host(0), &PORT.to_string()])?;
    }
    wait_for_cluster_info("cluster_state:ok", size)?;
    wait_for_cluster_info(&format!("cluster_known_nodes:{size}"), size)?;
    wait_for_cluster_info(&format!("cluster_size:{}", config.shards), size)
}

/// Starts all nodes and forms a cluster.
fn make_cluster(config: &ScenarioConfig, size: usize) -> Result<(), String> {
    (0..size).for_each(|idx| world(|world| world.boot(idx)));
    if config.merges {
        make_clusters(config, size)?;
        return merge_clusters(config, size);
    }
    for idx in 1..size {
        call(0, &["CLUSTER", "MEET", &host(idx), &PORT.to_string()])?;
    }
    for idx in 0..config.shards {
        let (first, last) = (16384 * idx / config.shards, 16384 * (idx + 1) / config.shards - 1);
        call(idx, &["CLUSTER", "ADDSLOTSRANGE", &first.to_string(), &last.to_string()])?;
    }
    wait_for_cluster_info("cluster_state:ok", size)?;
    for idx in config.shards..size {
        let primary = node_id_of(idx % config.shards);
        call(idx, &["CLUSTER", "REPLICATE", &primary])?;
    }
    wait_for_cluster_info(&format!("cluster_size:{}", config.shards), size)
}

/// Waits until CLUSTER INFO contains `expected` on all nodes.
fn wait_for_cluster_info(expected: &str, size: usize) -> Result<(), String> {
    let reports =
        |idx: usize| call(idx, &["CLUSTER", "INFO"]).is_ok_and(|info| info.text().contains(expected));
    if (0..100).any(|_| (0..size).all(reports) || step_until(Duration::from_millis(20), || false)) {
        Ok(())
    } else {
        Err(format!("not all nodes report {expected}"))
    }
}

fn node_id_of(idx: usize) -> String {
    world(|world| world.nodes[idx].node_id.to_string())
}

/// A slot migration by the operator. `from` and `to` are nodes of the source and the target shard.
#[derive(Debug)]
struct SlotMove {
    slot: u16,
    /// Use atomic slot migration instead of moving key by key.
    atomic: bool,
    from: usize,
    to: usize,
}

struct Operator {
    moving: Option<SlotMove>,
}

/// Returns the primary of a node's shard, according to the newest topology.
fn shard_primary_of(idx: usize) -> Option<usize> {
    world(|world| {
        let topology = world.newest_topology()?;
        let shard = topology.nodes.get(&world.nodes[idx].node_id)?.shard_id;
        let primary = topology.primary_of(shard)?;
        world.nodes.iter().position(|node| node.node_id == *primary)
    })
}

fn owner_of(slot: u16) -> Option<usize> {
    world(|world| {
        let topology = world.newest_topology()?;
        let primary = topology.primary_of_slot(slot)?;
        world.nodes.iter().position(|node| node.node_id == *primary)
    })
}

impl Operator {
    fn act(&mut self) {
        if self.moving.is_some() {
            return self.advance_migration();
        }
        let (kind, key, any, atomic) = world(|world| {
            let (size, rng) = (world.nodes.len() as u64, &mut world.rng);
            (rng.below(8), rng.below(KEYS.len() as u64), rng.below(size) as usize, rng.below(2) == 0)
        });
        let slot = key_slot(KEYS[key as usize].as_bytes());
        match kind {
            0..=4 => {
                let (Some(from), Some(to)) = (owner_of(slot), shard_primary_of(any)) else { return };
                if from != to {
                    self.moving = Some(SlotMove { slot, atomic, from, to });
                    self.advance_migration();
                }
            }
            5 | 6 => {
                let done = call(any, &["CLUSTER", "FAILOVER"]);
                world(|world| world.stats.failovers += u64::from(done.is_ok()));
            }
            _ => {
                let _result = call(any, &["CLUSTER", "FAILOVER", "FORCE"]);
            }
        }
    }

    /// Advances an atomic slot migration, restarting it if it has failed.
    fn advance_atomic_migration(&mut self, slot: u16, from: usize, to: usize) {
        if owner_of(slot) == Some(to) {
            world(|world| world.stats.atomic_migrations += 1);
            self.moving = None;
            return;
        }
        let in_progress = |world: &mut World| {
            world.newest_topology().is_some_and(|topology| {
                topology.active_migrations().any(|migration| migration.contains(slot))
            })
        };
        if !world(in_progress) {
            let (slot, target) = (slot.to_string(), node_id_of(to));
            let args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &slot, &slot, "NODE", &target];
            let _retried_later = call(from, &args);
        }
        step_until(Duration::from_millis(50), || false);
    }

    /// Advances the current migration. A key-by-key migration follows the steps of `redis-cli`, and is
    /// retried on the next call if one fails.
    fn advance_migration(&mut self) {
        let Some(moving) = &self.moving else { return };
        if moving.atomic {
            let (slot, from, to) = (moving.slot, shard_primary_of(moving.from), shard_primary_of(moving.to));
            match from.zip(to) {
                Some((from, to)) => return self.advance_atomic_migration(slot, from, to),
                None => {
                    step_until(Duration::from_millis(50), || false);
                    return;
                }
            }
        }
        let slot = moving.slot.to_string();
        let (Some(from), Some(to)) = (shard_primary_of(moving.from), shard_primary_of(moving.to)) else {
            step_until(Duration::from_millis(50), || false);
            return;
        };
        let (source, target) = (node_id_of(from), node_id_of(to));
        let moved = (|| {
            if owner_of(moving.slot) != Some(to) {
                call(to, &["CLUSTER", "SETSLOT", &slot, "IMPORTING", &source])?;
                call(from, &["CLUSTER", "SETSLOT", &slot, "MIGRATING", &target])?;
                while let RespReply::Array(keys) = call(from, &["CLUSTER", "GETKEYSINSLOT", &slot, "1"])? {
                    let Some(key) = keys.first().map(RespReply::text) else { break };
                    let (host, port) = (host(to), PORT.to_string());
                    call(from, &["MIGRATE", &host, &port, "", "0", "800", "REPLACE", "KEYS", &key])?;
                }
            }
            call(to, &["CLUSTER", "SETSLOT", &slot, "NODE", &target])?;
            call(from, &["CLUSTER", "SETSLOT", &slot, "NODE", &target])
        })();
        match moved {
            Ok(_) => {
                world(|world| world.stats.key_migrations += 1);
                self.moving = None;
            }
            Err(error) => {
                world(|world| world.log_trace(|| format!("moving slot {slot}: {error}")));
                step_until(Duration::from_millis(50), || false);
            }
        }
    }
}

// ---- faults ----

/// Which of an isolated node's messages are dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Incoming,
    Outgoing,
    Both,
}

impl World {
    /// Returns the newest topology that any running node has.
    fn newest_topology(&self) -> Option<Arc<Topology>> {
        let topologies =
            self.nodes.iter().filter_map(|node| Some(Arc::clone(node.raft.as_ref()?.topology())));
        topologies.max_by_key(|topology| topology.version)
    }

    fn topology_of(&self, idx: usize) -> Option<&Arc<Topology>> {
        self.nodes[idx].raft.as_ref().map(MultiRaft::topology)
    }

    /// Returns the status of all Raft groups on all nodes.
    fn describe(&self) -> String {
        let lines = |(idx, node): (usize, &world::SimNode)| {
            let groups = node.raft.as_ref().map(|peer| peer.describe().join("\n")).unwrap_or_default();
            format!("node {idx}\n{groups}\n")
        };
        self.nodes.iter().enumerate().map(lines).collect()
    }

    /// Injects or heals a random fault, and schedules the next one.
    pub fn inject_fault(&mut self) {
        if self.healed {
            return;
        }
        let size = self.nodes.len();
        let victim = self.rng.below(size as u64) as usize;
        let kind = self.rng.below(20);
        self.log_trace(|| format!("fault {kind} for node {victim}"));
        match kind {
            0 | 1 => self.isolate(victim, Direction::Both),
            2 => self.isolate(victim, Direction::Incoming),
            3 => self.isolate(victim, Direction::Outgoing),
            4 => {
                let side = self.rng.next_u64();
                for (a, b) in (0..size).flat_map(|a| (0..size).map(move |b| (a, b))) {
                    if (side >> a) & 1 != (side >> b) & 1 {
                        self.network.cut_links.insert((a, b));
                    }
                }
            }
            5..=8 => self.network.cut_links.clear(),
            9..=11 => {
                self.kill(victim);
                self.boot_after(victim, 700_000);
            }
            12 if !self.any_lost_tail() && self.nodes[victim].up && !self.holds_only_copy(victim) => {
                self.cut_power(victim);
                self.boot_after(victim, 300_000);
            }
            13 | 14 => {
                let max_us = [100_000, 500_000, 2_000_000][self.rng.below(3) as usize];
                self.nodes[victim].paused_until = self.now + self.rng.below(max_us);
            }
            15 | 16 => self.nodes[victim].busy_until = self.now + self.rng.below(2_000_000),
            17 => self.nodes[victim].slow_disk_until = self.now + 800_000,
            18 => {
                self.network.loss_rate = [0, 20, 150][self.rng.below(3) as usize];
                self.network.delay_rate = [0, 20, 150][self.rng.below(3) as usize];
            }
            _ => {
                let ms = self.rng.below(7_200_000) as i64 - 3_600_000;
                self.nodes[victim].jump_clock(ms);
            }
        }
        let after = 50_000 + self.rng.below(500_000);
        self.schedule(after, SimEvent::Fault);
    }

    /// Returns true if a power loss on this node could destroy the only copy of acknowledged writes.
    fn holds_only_copy(&self, idx: usize) -> bool {
        self.everysec && self.nodes[idx].raft.as_ref().is_none_or(MultiRaft::has_single_voter)
    }

    fn boot_after(&mut self, idx: usize, max_us: u64) {
        let after = 5_000 + self.rng.below(max_us);
        self.schedule(after, SimEvent::Boot(idx));
    }

    fn isolate(&mut self, idx: usize, direction: Direction) {
        for other in (0..self.nodes.len()).filter(|other| *other != idx) {
            if direction != Direction::Incoming {
                self.network.cut_links.insert((idx, other));
            }
            if direction != Direction::Outgoing {
                self.network.cut_links.insert((other, idx));
            }
        }
    }

    fn heal(&mut self) {
        self.log_trace(|| "all faults healed".to_owned());
        self.healed = true;
        self.network = Network::default();
        for idx in 0..self.nodes.len() {
            self.clear_node_faults(idx);
            self.boot(idx);
        }
    }
}

// ---- final checks ----

/// Appends to or reads a key, following redirects and retrying until the cluster has recovered.
fn call_key(key: u8, append: Option<u32>) -> Result<RespReply, String> {
    call_key_at(0, key, append)
}

fn call_key_at(first: usize, key: u8, append: Option<u32>) -> Result<RespReply, String> {
    let args = command_for(key, append);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let start = world(|world| world.now);
    let mut idx = first;
    while world(|world| world.now < start + RECOVERY_TIMEOUT.as_micros() as u64) {
        match call(idx, &args) {
            Ok(reply) => return Ok(reply),
            Err(error) if error.starts_with("MOVED") => {
                let address = error.rsplit(' ').next().unwrap_or_default();
                let host = address.rsplit_once(':').map_or("", |(host, _)| host);
                idx = world(|world| world.node_at(host)).ok_or(error)?;
            }
            Err(error) if append.is_some() && error.contains(NO_REPLY) => return Err(error),
            Err(_) => {
                step_until(Duration::from_millis(20), || false);
            }
        }
        if let Some(failure) = world(|world| world.failure.clone()) {
            return Err(failure);
        }
    }
    let groups = world(|world| world.describe());
    Err(format!("no node serves {} after all faults have ended\n{groups}", KEYS[key as usize]))
}

/// Appends one value to every list, starting each request at node `first`.
fn append_to_all(first: usize) -> Result<(), String> {
    for key in 0..KEYS.len() as u8 {
        let mut reply = Reply::Unknown;
        while reply == Reply::Unknown {
            let (value, began) = world(|world| (world.next_value(), world.now));
            reply = match call_key_at(first, key, Some(value)) {
                Ok(_) => Reply::Done,
                // The append may have taken effect, so retry with a new value.
                Err(error) if error.contains(NO_REPLY) => Reply::Unknown,
                Err(error) => return Err(error),
            };
            let (ended, reply) = (world(|world| world.now), Some(reply.clone()));
            world(|world| world.ops.push(Op { key, append: Some(value), began, ended, reply }));
        }
    }
    Ok(())
}

fn final_check(size: usize) -> Result<(), String> {
    step_until(REPLY_TIMEOUT, || world(|world| world.workers.iter().all(Worker::is_idle)));
    let mut lists = Vec::new();
    append_to_all(0)?;
    for key in 0..KEYS.len() as u8 {
        lists.push(call_key(key, None)?.numbers().ok_or("no list")?);
    }
    step_until(Duration::from_secs(2), || false);
    world(|world| {
        for (key, last) in lists.iter().enumerate() {
            let ops: Vec<&Op> = world.ops.iter().filter(|op| op.key as usize == key).collect();
            check_key(&ops, last, |_| false).map_err(|error| format!("{}: {error}", KEYS[key]))?;
        }
        // Replica reads may be stale, but must be prefixes of the final list.
        let is_invalid =
            |(key, _, _, seen): &&(u8, usize, u64, Vec<u32>)| !lists[*key as usize].starts_with(seen);
        match world.replica_reads.iter().find(is_invalid) {
            Some(read) => Err(format!("a replica returned a state that never existed: {read:?}")),
            None => Ok(()),
        }
    })?;
    check_convergence(size, &lists)
}

/// Checks that all nodes converge on one topology, and all members of a shard on the expected lists.
fn check_convergence(size: usize, lists: &[Vec<u32>]) -> Result<(), String> {
    let differs = || {
        world(|world| {
            let topology = |idx: usize| world.nodes[idx].raft.as_ref().map(MultiRaft::topology);
            (1..size).find(|idx| topology(*idx) != topology(0))
        })
    };
    if !step_until(RECOVERY_TIMEOUT, || differs().is_none()) {
        let groups = world(|world| world.describe());
        return Err(format!("nodes 0 and {:?} have different topologies\n{groups}", differs()));
    }
    for (key, list) in lists.iter().enumerate() {
        let slot = key_slot(KEYS[key].as_bytes());
        let owner = owner_of(slot).ok_or("a slot without an owner")?;
        for idx in (0..size).filter(|idx| shard_primary_of(*idx) == Some(owner)) {
            let found = || world(|world| world.list(idx, KEYS[key]));
            step_until(RECOVERY_TIMEOUT, || found() == *list);
            let found = found();
            if found != *list {
                let groups = world(|world| world.describe());
                return Err(format!(
                    "node {idx} has {} in {}, not {}: {found:?}\n{groups}",
                    found.len(),
                    KEYS[key],
                    list.len()
                ));
            }
        }
    }
    Ok(())
}
