//! Scenarios in which the operator changes the membership: concurrent MEETs, merges, resets and new
//! addresses.

use super::checks::{append_to_all, final_check};
use super::operator::{NO_REPLY, wait_for_reply};
use super::operator::{call, make_cluster, make_clusters, node_id_of, send_command, shard_primary_of};
use super::{RECOVERY_TIMEOUT, ScenarioConfig, run_in_world};
use crate::node::{PORT, host, set_host};
use crate::run_seeds;
use crate::world::{SimEvent, SimStats, World, step_until, world};
use std::time::Duration;

/// A `CLUSTER MEET` that `from` receives.
#[derive(Clone, Copy, Debug)]
struct Meet {
    from: usize,
    to: usize,
}

fn layout(shards: usize, members: usize) -> ScenarioConfig {
    ScenarioConfig { shards, members, everysec: false, ..ScenarioConfig::from_seed(0) }
}

fn random_below(limit: usize) -> usize {
    world(|world| world.rng.below(limit as u64)) as usize
}

fn pause_ms(ms: usize) {
    step_until(Duration::from_millis(ms as u64), || false);
}

fn shuffled<T>(mut items: Vec<T>) -> Vec<T> {
    for index in 1..items.len() {
        items.swap(index, random_below(index + 1));
    }
    items
}

/// Returns MEETs that connect all nodes: a star, a chain or a random tree, and `extra` random ones.
fn connecting_meets(size: usize, extra: usize) -> Vec<Meet> {
    let (nodes, shape, direction) = (shuffled((0..size).collect()), random_below(3), random_below(3));
    let tree = (1..size).map(|child| (child, [0, child - 1, random_below(child)][shape]));
    let edges = tree.chain((0..extra).map(|_| (random_below(size), random_below(size))));
    let meet = |(a, b): (usize, usize)| {
        let is_reversed = direction == 0 || (direction == 1 && random_below(2) == 0);
        let (from, to) = if is_reversed { (b, a) } else { (a, b) };
        Meet { from: nodes[from], to: nodes[to] }
    };
    shuffled(edges.map(meet).collect())
}

/// Sends all MEETs, with up to `spread_ms` between them, and only then reads the replies. Returns the MEETs
/// that failed.
fn meet_concurrently(meets: &[Meet], spread_ms: usize) -> Vec<(Meet, String)> {
    let send = |meet: &Meet| {
        pause_ms(random_below(spread_ms + 1));
        send_command(meet.from, &["CLUSTER", "MEET", &host(meet.to), &PORT.to_string()])
    };
    let connections: Vec<u64> = meets.iter().map(send).collect();
    let failure = |(meet, conn_id): (&Meet, u64)| {
        Some((*meet, wait_for_reply(conn_id, meet.from, &["CLUSTER", "MEET"]).err()?))
    };
    meets.iter().zip(connections).filter_map(failure).collect()
}

fn meet_all(meets: &[Meet], spread_ms: usize) -> Result<(), String> {
    match &meet_concurrently(meets, spread_ms)[..] {
        [] => Ok(()),
        failed => Err(format!("{failed:?}\n{}", world(|world| world.describe()))),
    }
}

/// Waits until every node lists every node as healthy, at its current address.
fn wait_for_one_cluster(size: usize) -> Result<(), String> {
    let lists = |world: &World, idx: usize, other: usize| {
        let topology = world.topology_of(idx).filter(|topology| topology.merging_into.is_none());
        let node = topology.and_then(|topology| topology.nodes.get(&world.nodes[other].node_id));
        node.is_some_and(|node| !node.failed && node.address.host == host(other))
    };
    let pairs = || (0..size).flat_map(|idx| (0..size).map(move |other| (idx, other)));
    let missing = || world(|world| pairs().find(|(idx, other)| !lists(world, *idx, *other)));
    for _ in 0..RECOVERY_TIMEOUT.as_millis() / 50 {
        if missing().is_none() {
            return Ok(());
        }
        pause_ms(50);
    }
    Err(format!("the first node does not list the second: {:?}\n{}", missing(), world(|w| w.describe())))
}

fn add_slots_command(idx: usize, size: usize) -> u64 {
    let (first, last) = (16384 * idx / size, 16384 * (idx + 1) / size - 1);
    send_command(idx, &["CLUSTER", "ADDSLOTSRANGE", &first.to_string(), &last.to_string()])
}

/// Every MEET must succeed, and so must an ADDSLOTS that arrives at any time in between.
fn run_concurrent_meets(seed: u64) -> Result<SimStats, String> {
    run_in_world(seed, &layout(3 + seed as usize % 6, 1), &|_, size| {
        for idx in 0..size {
            world(|world| world.boot(idx));
        }
        let meets = connecting_meets(size, random_below(size));
        let send = |meet: &Meet| {
            let conn_id = send_command(meet.from, &["CLUSTER", "MEET", &host(meet.to), &PORT.to_string()]);
            (meet.from, conn_id)
        };
        let mut sent: Vec<(usize, u64)> = meets.iter().map(send).collect();
        for idx in 0..size {
            pause_ms(random_below(30));
            sent.push((idx, add_slots_command(idx, size)));
        }
        for (idx, conn_id) in sent {
            match wait_for_reply(conn_id, idx, &["CLUSTER"]) {
                // The slots were added just before the node switched clusters.
                Err(error) if error.contains("check whether the change was applied") => {}
                reply => drop(reply?),
            }
        }
        wait_for_one_cluster(size)?;
        final_check(size)
    })
}

/// The operator repeats the MEETs that fail during the faults.
pub fn run_meets_under_faults(seed: u64) -> Result<SimStats, String> {
    run_in_world(seed, &layout(3 + seed as usize % 5, 1), &|_, size| {
        for idx in 0..size {
            world(|world| world.boot(idx));
        }
        for idx in 0..size {
            wait_for_reply(add_slots_command(idx, size), idx, &["CLUSTER", "ADDSLOTSRANGE"])?;
        }
        world(|world| world.schedule(1_000, SimEvent::Fault));
        let failed = meet_concurrently(&connecting_meets(size, random_below(size)), 300);
        world(World::heal);
        pause_ms(1_000);
        meet_all(&failed.into_iter().map(|(meet, _)| meet).collect::<Vec<_>>(), 0)?;
        wait_for_one_cluster(size)?;
        final_check(size)
    })
}

/// Starts a MEET between the nodes 0 and 1, sent to the node whose cluster absorbs the other. Returns when the
/// other node has started the merge, but its response has not arrived. The initiator learns its own address
/// from that response.
fn start_meet_without_response() -> Result<Meet, String> {
    let rank = |idx: usize| world(|world| world.topology_of(idx).map(|topology| topology.merge_rank()));
    let meet = if rank(0) > rank(1) { Meet { from: 0, to: 1 } } else { Meet { from: 1, to: 0 } };
    send_command(meet.from, &["CLUSTER", "MEET", &host(meet.to), &PORT.to_string()]);
    let has_started = step_until(RECOVERY_TIMEOUT, || world(|world| world.has_link(meet.to, meet.from)));
    has_started.then_some(meet).ok_or_else(|| "the handshake never started".to_owned())
}

/// A node gains a peer before it has recorded its own address. Either the node crashes and forgets the
/// address, or its main thread stalls while its cluster merges into a larger one.
fn run_merge_without_address(seed: u64) -> Result<SimStats, String> {
    run_in_world(seed, &layout(5, 1), &|_, size| {
        for idx in 0..size {
            world(|world| world.boot(idx));
        }
        for idx in 0..size {
            wait_for_reply(add_slots_command(idx, size), idx, &["CLUSTER", "ADDSLOTSRANGE"])?;
        }
        meet_all(&[Meet { from: 3, to: 2 }, Meet { from: 4, to: 2 }], 0)?;
        let first = start_meet_without_response()?;
        if seed.is_multiple_of(2) {
            world(|world| world.kill(first.from));
            world(|world| world.boot(first.from));
        } else {
            world(|world| world.nodes[first.from].busy_until = world.now + 3_000_000);
        }
        pause_ms(1_000);
        meet_all(&[Meet { from: first.to, to: 2 + random_below(3) }], 0)?;
        wait_for_one_cluster(size)?;
        final_check(size)
    })
}

/// Two nodes with the same slots join a cluster at the same time. Both pass the handshake, so the cluster
/// must reject one of the two merges. Afterward, the rejected node must accept topology changes again.
fn run_conflicting_meets(seed: u64) -> Result<SimStats, String> {
    run_in_world(seed, &layout(4, 1), &|_, size| {
        for idx in 0..size {
            world(|world| world.boot(idx));
        }
        meet_all(&[Meet { from: 0, to: 1 }], 0)?;
        for idx in [2, 3] {
            call(idx, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"])?;
        }
        let failed = meet_concurrently(&[Meet { from: 2, to: 0 }, Meet { from: 3, to: 1 }], 0);
        let rejected = match &failed[..] {
            [(meet, error)] if error.contains("assigned in both clusters") => *meet,
            other => return Err(format!("expected one slot conflict, not {other:?}")),
        };
        call(rejected.from, &["CLUSTER", "FLUSHSLOTS"])?;
        meet_all(&[rejected], 0)?;
        wait_for_one_cluster(size)?;
        final_check(size)
    })
}

/// One node of each cluster is down during a series of merges. It stays down for longer than the node
/// timeout.
fn run_merge_with_absent_nodes(seed: u64) -> Result<SimStats, String> {
    run_in_world(seed, &layout(3 - seed as usize % 2, 3), &|config, size| {
        for idx in 0..size {
            world(|world| world.boot(idx));
        }
        make_clusters(config, size)?;
        pause_ms(2_000);
        for idx in size - config.shards..size {
            world(|world| world.kill(idx));
        }
        pause_ms(random_below(3_000));
        meet_all(&connecting_meets(config.shards, 0), 500)?;
        append_to_all(0)?;
        pause_ms(4_000);
        world(World::heal);
        wait_for_one_cluster(size)?;
        final_check(size)
    })
}

/// Waits until `CLUSTER RAFT` on node `idx` shows that every group can lose a node. A reset deletes the
/// votes of a node, so two resets in quick succession could otherwise destroy the quorum of a group.
fn wait_for_redundancy(idx: usize) -> Result<(), String> {
    for _ in 0..RECOVERY_TIMEOUT.as_millis() / 50 {
        if !call(idx, &["CLUSTER", "RAFT"])?.text().contains("failures_tolerated=0") {
            return Ok(());
        }
        pause_ms(50);
    }
    Err(format!("a group still tolerates no failure\n{}", world(|world| world.describe())))
}

/// Resets a replica, and adds it to its shard again. `forget` sends FORGET before the reset (0), after it (1)
/// or never (2).
fn reset_and_rejoin(size: usize, forget: usize) -> Result<(), String> {
    // The health reports need up to 2.5 seconds to show the votes that an earlier reset has deleted.
    pause_ms(3_000);
    let replicas = shuffled((0..size).filter(|idx| shard_primary_of(*idx) != Some(*idx)).collect());
    let (idx, old_id) = (replicas[0], node_id_of(replicas[0]));
    let primary = shard_primary_of(idx).ok_or("no primary")?;
    if size > 2 {
        wait_for_redundancy(primary)?;
    }
    let mode = ["SOFT", "HARD"][random_below(2)];
    let forget_at = |time: usize| (forget == time).then(|| call(primary, &["CLUSTER", "FORGET", &old_id]));
    forget_at(0).transpose()?;
    // The simulator restarts the process in order to reset it, so there is no reply.
    let _no_reply = call(idx, &["CLUSTER", "RESET", mode]);
    pause_ms(100 + random_below(3_000));
    forget_at(1).transpose()?;
    if world(|world| world.topology_of(idx).is_none_or(|topology| topology.nodes.len() != 1)) {
        return Err(format!("the reset of node {idx} was undone"));
    }
    let other = (idx + 1 + random_below(size - 1)) % size;
    meet_all(&[[Meet { from: idx, to: other }, Meet { from: other, to: idx }][random_below(2)]], 0)?;
    call(idx, &["CLUSTER", "REPLICATE", &node_id_of(primary)])?;
    wait_for_one_cluster(size)?;
    final_check(size)
}

fn run_resets(seed: u64) -> Result<SimStats, String> {
    let (shards, members) = [(1, 3), (2, 2), (1, 2), (3, 2)][seed as usize % 4];
    run_in_world(seed, &layout(shards, members), &|config, size| {
        make_cluster(config, size)?;
        append_to_all(0)?;
        // One of the default seeds covers FORGET followed by RESET in a cluster of two nodes.
        reset_and_rejoin(size, (seed as usize / 4) % 3)?;
        reset_and_rejoin(size, random_below(3))
    })
}

/// Removes a primary or a replica as `redis-cli --cluster del-node` does, while some nodes are briefly slow.
/// With even seeds, the primary of a removed replica dissolves the shard, as it does after a drain.
fn run_node_removal(seed: u64) -> Result<SimStats, String> {
    run_in_world(seed, &layout(2 + seed as usize % 3, 2), &|config, size| {
        make_cluster(config, size)?;
        pause_ms(2_000);
        wait_for_redundancy(0)?;
        let nodes = shuffled((0..size).collect());
        let (removed, primary) = (nodes[0], shard_primary_of(nodes[0]).ok_or("no primary")?);
        let other = (primary + 1) % config.shards;
        let is_dissolved = seed.is_multiple_of(2) && removed != primary;
        if is_dissolved {
            let (first, end) = (16384 * primary / config.shards, 16384 * (primary + 1) / config.shards);
            call(primary, &["CLUSTER", "DELSLOTSRANGE", &first.to_string(), &(end - 1).to_string()])?;
        }
        let forget = ["CLUSTER", "FORGET", &node_id_of(removed)];
        let request = send_command(other, &forget);
        if is_dissolved {
            pause_ms(random_below(300));
            call(primary, &["CLUSTER", "REPLICATE", &node_id_of(other)])?;
        }
        for idx in [removed, random_below(size), removed, random_below(size)] {
            let (kind, duration_us) = (random_below(4), random_below(400_000) as u64);
            world(|world| match kind {
                0 => world.nodes[idx].paused_until = world.now + duration_us,
                1 => world.nodes[idx].slow_disk_until = world.now + duration_us,
                2 => world.network.cut_links.extend((0..size).map(|from| (from, idx))),
                _ => {}
            });
            pause_ms(random_below(250));
            world(|world| world.network.cut_links.clear());
        }
        wait_for_reply(request, other, &forget)?;
        match call(removed, &["CLUSTER", "RESET", "HARD"]) {
            // The simulator restarts the process in order to reset it, so there is no reply.
            Err(error) if !error.contains(NO_REPLY) => {
                Err(format!("node {removed}: {error}\n{}", world(|world| world.describe())))
            }
            _ => Ok(()),
        }
    })
}

/// Any subset of the nodes restarts at new addresses or swaps addresses. MEETs are sent only if no node can
/// find another by itself.
fn run_address_changes(seed: u64) -> Result<SimStats, String> {
    run_in_world(seed, &layout(3 + seed as usize / 3 % 2, 2), &|config, size| {
        make_cluster(config, size)?;
        append_to_all(0)?;
        pause_ms(2_000);
        let count = [1 + random_below(size), size, size - 1][seed as usize % 3];
        let moved = &shuffled((0..size).collect())[..count];
        let is_swap = random_below(4) == 0;
        let new_host = |idx: &usize| if is_swap { host(*idx) } else { format!("10.0.2.{}", idx + 1) };
        for (idx, new_host) in moved.iter().zip(shuffled(moved.iter().map(new_host).collect())) {
            world(|world| world.kill(*idx));
            set_host(*idx, new_host);
        }
        if count < size {
            pause_ms(random_below(3_000));
        }
        world(World::heal);
        if count == size && !is_swap {
            meet_all(&connecting_meets(size, 0), 100)?;
        }
        wait_for_one_cluster(size)?;
        final_check(size)
    })
}

#[test]
fn concurrent_meets_form_one_cluster() {
    run_seeds(4, run_concurrent_meets);
}

#[test]
fn meets_under_faults_form_one_cluster() {
    run_seeds(2, run_meets_under_faults);
}

#[test]
fn node_without_recorded_address_is_found_after_a_merge() {
    run_seeds(5, run_merge_without_address);
}

#[test]
fn one_of_two_conflicting_meets_is_rejected() {
    run_seeds(2, run_conflicting_meets);
}

#[test]
fn merge_leaves_no_absent_node_behind() {
    run_seeds(1, run_merge_with_absent_nodes);
}

#[test]
fn reset_node_rejoins_with_or_without_forget() {
    run_seeds(2, run_resets);
}

#[test]
fn nodes_find_each_other_at_new_addresses() {
    run_seeds(2, run_address_changes);
}

#[test]
fn forgotten_node_hands_over_its_votes() {
    run_seeds(8, run_node_removal);
    // These seeds cover a dissolved shard, and a primary that misses its own removal.
    for seed in [2, 10] {
        run_node_removal(seed).unwrap();
    }
}
