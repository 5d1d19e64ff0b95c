//! Scenarios in which an operator repairs the cluster: after an interrupted resharding, after the loss of a
//! majority, and after the loss of one node. Every acknowledged key must be reachable afterwards.

use super::operator::{call, make_cluster, node_id_of, owner_of, shard_primary_of};
use super::{RECOVERY_TIMEOUT, REPLY_TIMEOUT, ScenarioConfig, run_in_world};
use crate::client::RespReply;
use crate::node::{PORT, host};
use crate::run_seeds;
use crate::world::faults::Direction;
use crate::world::{ConnOwner, SimEvent, SimStats, World, step_until, world};
use aikv_cluster::topology::Topology;
use aikv_sys::util::hash_slot::{SLOTS, key_slot};
use aikv_testkit::encode_request;
use std::sync::Arc;
use std::time::Duration;

const SHARDS: usize = 3;
const KEYS_PER_SLOT: usize = 7;

fn run(
    seed: u64,
    members: usize,
    scenario: impl Fn(usize) -> Result<(), String>,
) -> Result<SimStats, String> {
    let config = ScenarioConfig { merges: false, shards: SHARDS, members, ..ScenarioConfig::from_seed(seed) };
    run_in_world(seed, &config, &|config, size| {
        make_cluster(config, size)?;
        scenario(size).map_err(|error| format!("{error}\n{}", world(|world| world.describe())))
    })
}

fn random(bound: usize) -> usize {
    world(|world| world.rng.below(bound as u64)) as usize
}

fn pause(ms: u64) {
    step_until(Duration::from_millis(ms), || false);
}

fn retry<T>(mut action: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let until = world(|world| world.now) + RECOVERY_TIMEOUT.as_micros() as u64;
    loop {
        let result = action();
        if result.is_ok() || world(|world| world.now > until || world.failure.is_some()) {
            return result;
        }
        pause(100);
    }
}

fn topology() -> Result<Arc<Topology>, String> {
    world(|world| world.newest_topology()).ok_or_else(|| "all nodes are down".to_owned())
}

/// Returns the current primary of a shard. `shard` is the index of the node that was its first primary.
fn primary(shard: usize) -> Result<usize, String> {
    let size = world(|world| world.nodes.len());
    (shard..size)
        .step_by(SHARDS)
        .find_map(shard_primary_of)
        .ok_or_else(|| format!("shard {shard} has no primary"))
}

/// A slot and its acknowledged keys.
struct Slot {
    number: u16,
    tag: usize,
}

impl Slot {
    /// Writes keys to a slot of a shard.
    fn fill(shard: usize) -> Result<Slot, String> {
        let slots = (0..).map(|tag: usize| Slot { number: key_slot(tag.to_string().as_bytes()), tag });
        let mut of_shard =
            slots.filter(|slot| usize::from(slot.number) * SHARDS / usize::from(SLOTS) == shard);
        let slot = of_shard.next().ok_or("no slot")?;
        slot.keys().try_for_each(|key| retry(|| slot.call_owner(&["SET", &key, &key])).map(drop))?;
        Ok(slot)
    }

    fn keys(&self) -> impl Iterator<Item = String> {
        (0..KEYS_PER_SLOT).map(|index| format!("{{{}}}{index}", self.tag))
    }

    fn call_owner(&self, args: &[&str]) -> Result<RespReply, String> {
        call(owner_of(self.number).ok_or("the slot has no owner")?, args)
    }

    fn check_reachable(&self) -> Result<(), String> {
        self.keys().try_for_each(|key| match retry(|| self.call_owner(&["GET", &key]))?.text() {
            value if value == key => Ok(()),
            value => Err(format!("the key {key} in slot {} reads as {value}", self.number)),
        })
    }

    fn migrate_atomically(&self, to: usize) -> Result<(), String> {
        let number = self.number.to_string();
        retry(|| {
            let target = primary(to)?;
            if owner_of(self.number) == Some(target) {
                return Ok(());
            }
            self.call_owner(&[
                "CLUSTER",
                "MIGRATESLOTS",
                "SLOTSRANGE",
                &number,
                &number,
                "NODE",
                &node_id_of(target),
            ])?;
            Err("the migration has not finished".to_owned())
        })
    }
}

/// Sends the commands of `redis-cli --cluster` for one slot, and is interrupted after `budget` of them.
struct Tool {
    slot: u16,
    budget: usize,
    /// The primaries that the tool found when it started.
    primaries: Vec<usize>,
}

impl Tool {
    fn start(slot: &Slot, budget: usize) -> Tool {
        Tool {
            slot: slot.number,
            budget,
            primaries: (0..SHARDS).filter_map(|shard| primary(shard).ok()).collect(),
        }
    }

    fn spend(&mut self) -> Result<(), String> {
        self.budget = self.budget.checked_sub(1).ok_or("interrupted")?;
        Ok(())
    }

    fn cluster(&mut self, node: usize, subcommand: &str, args: &[&str]) -> Result<RespReply, String> {
        self.spend()?;
        call(node, &[&["CLUSTER", subcommand, &self.slot.to_string()], args].concat())
    }

    fn set_slot(&mut self, node: usize, state: &str, other: usize) -> Result<(), String> {
        self.cluster(node, "SETSLOT", &[state, &node_id_of(other)]).map(drop)
    }

    fn move_keys(&mut self, from: usize, to: usize) -> Result<(), String> {
        while let RespReply::Array(keys) = self.cluster(from, "GETKEYSINSLOT", &["1"])? {
            let Some(key) = keys.first().map(RespReply::text) else { break };
            call(from, &["MIGRATE", &host(to), &PORT.to_string(), &key, "0", "800", "REPLACE"])?;
        }
        Ok(())
    }

    /// Moves the slot like `redis-cli --cluster reshard`.
    fn reshard(&mut self, from: usize, to: usize) -> Result<(), String> {
        self.set_slot(to, "IMPORTING", from)?;
        self.set_slot(from, "MIGRATING", to)?;
        self.move_keys(from, to)?;
        let others = self.primaries.clone().into_iter().filter(|node| ![from, to].contains(node));
        [to, from].into_iter().chain(others).try_for_each(|node| self.set_slot(node, "NODE", to))
    }

    /// Takes the slot with DELSLOTS and ADDSLOTS in one transaction.
    fn claim(&mut self, node: usize) -> Result<(), String> {
        self.spend()?;
        let slot = self.slot.to_string();
        let commands: [&[&str]; 4] =
            [&["MULTI"], &["CLUSTER", "DELSLOTS", &slot], &["CLUSTER", "ADDSLOTS", &slot], &["EXEC"]];
        let conn_id = world(|world| world.connect(node, ConnOwner::Operator));
        world(|world| world.send_request(conn_id, commands.map(encode_request).concat()));
        let succeeded = step_until(REPLY_TIMEOUT, || {
            world(|world| {
                world.connections.get(&conn_id).is_none_or(|conn| conn.ended || conn.input.contains(&b'*'))
            })
        }) && world(|world| {
            world.connections.get(&conn_id).is_some_and(|conn| conn.input.ends_with(b"+OK\r\n"))
        });
        world(|world| world.close_connection(conn_id));
        if succeeded { Ok(()) } else { Err(format!("node {node} did not take slot {slot}")) }
    }

    /// Repairs the slot like `redis-cli --cluster fix`. A slot that is neither migrating nor importing is
    /// skipped unless `search_owners` is set.
    fn fix(&mut self, search_owners: bool) -> Result<(), String> {
        let (topology, slot) = (topology()?, self.slot);
        let is_importing = |node: &usize| {
            topology
                .nodes
                .get(&node_id_of(*node)[..])
                .is_some_and(|node| topology.is_importing(slot, node.shard_id))
        };
        let importing: Vec<usize> = self.primaries.iter().copied().filter(is_importing).collect();
        let is_migrating = topology.migrating.contains_key(&slot);
        if importing.is_empty() && !is_migrating && !search_owners {
            return Ok(());
        }
        let owner = owner_of(slot).ok_or("the slot has no owner")?;
        let mut holders = Vec::new();
        for node in self.primaries.clone() {
            match self.cluster(node, "COUNTKEYSINSLOT", &[])? {
                RespReply::Int(keys) if keys > 0 || node == owner => holders.push((keys, node)),
                _ => {}
            }
        }
        match (holders.iter().max(), importing.first()) {
            (Some((_, new_owner)), _) if holders.len() > 1 => {
                self.cluster(*new_owner, "SETSLOT", &["STABLE"])?;
                self.claim(*new_owner)?;
                for (_, node) in holders.iter().filter(|(_, node)| node != new_owner) {
                    self.cluster(*node, "DELSLOTS", &[])?;
                    self.set_slot(*node, "NODE", *new_owner)?;
                    self.set_slot(*node, "IMPORTING", *new_owner)?;
                    self.move_keys(*node, *new_owner)?;
                    self.cluster(*node, "SETSLOT", &["STABLE"])?;
                }
                Ok(())
            }
            (_, Some(target)) if is_migrating => self.reshard(owner, *target),
            (_, open) => self.cluster(*open.unwrap_or(&owner), "SETSLOT", &["STABLE"]).map(drop),
        }
    }

    /// If the slot has no owner, assigns it to the primary with the most keys. An interrupted repair can
    /// leave a slot without an owner, because DELSLOTS takes a slot from a primary that is marked as failed.
    fn cover(&mut self) -> Result<(), String> {
        if topology()?.owner_of(self.slot).is_some() {
            return Ok(());
        }
        let mut counts = Vec::new();
        for node in self.primaries.clone() {
            if let RespReply::Int(keys) = self.cluster(node, "COUNTKEYSINSLOT", &[])? {
                counts.push((keys, node));
            }
        }
        let (_, node) = counts.into_iter().max().ok_or("no primary responds")?;
        self.cluster(node, "ADDSLOTS", &[]).map(drop)
    }
}

fn repair_and_check(slots: &[Slot], search_owners: bool) -> Result<(), String> {
    slots.iter().try_for_each(|slot| retry(|| Tool::start(slot, usize::MAX).cover()))?;
    for slot in slots {
        retry(|| Tool::start(slot, usize::MAX).fix(search_owners))?;
        slot.check_reachable()?;
    }
    Ok(())
}

fn fill_all() -> Result<Vec<Slot>, String> {
    let slots = (0..SHARDS).map(Slot::fill).collect();
    // Let the replicas receive and fsync the keys, and the witnesses start.
    pause(3_000);
    slots
}

fn interrupted_resharding(size: usize, seed: u64) -> Result<(), String> {
    let slots = fill_all()?;
    // Under faults, MIGRATE can leave a key on both nodes. That may mislead the tool into clearing the slot's
    // migration state, so these runs repair with `search_owners`.
    let has_faults = seed.is_multiple_of(2);
    if has_faults {
        world(|world| world.schedule(10_000, SimEvent::Fault));
    }
    for slot in slots.iter().cycle().take(2 * SHARDS) {
        if let (Some(from), Ok(to)) = (owner_of(slot.number), primary(random(SHARDS)))
            && from != to
        {
            let _interrupted = Tool::start(slot, 1 + random(KEYS_PER_SLOT + 4)).reshard(from, to);
        }
        for _ in 0..random(3) {
            let _rejected_by_primary = call(random(size), &["CLUSTER", "FAILOVER"]);
            pause(200);
            let _interrupted = Tool::start(slot, 3 + random(10)).fix(false);
        }
        if has_faults && retry(|| Tool::start(slot, usize::MAX).fix(true)).is_err() {
            break;
        }
        if !has_faults {
            repair_and_check(std::slice::from_ref(slot), false)?;
        }
    }
    world(World::heal);
    pause(3_000);
    repair_and_check(&slots, has_faults)
}

fn take_over(node: usize) -> Result<(), String> {
    retry(|| match call(node, &["CLUSTER", "FAILOVER", "TAKEOVER"]) {
        Err(error) if !error.ends_with("to a replica") => Err(format!("takeover on node {node}: {error}")),
        _ => Ok(()),
    })
}

/// One node is down while slots migrate between the two shards that it does not belong to. One node of each
/// shard is then lost.
fn takeover_with_stale_node(size: usize, seed: u64) -> Result<(), String> {
    let slots = fill_all()?;
    let stale = SHARDS + random(SHARDS);
    let (a, b) = ((stale + 1) % SHARDS, (stale + 2) % SHARDS);
    slots[b].migrate_atomically(a)?;
    pause(500);
    world(|world| world.kill(stale));
    slots[a].migrate_atomically(b)?;
    slots[b].migrate_atomically(b)?;
    // Wait until the stale node is flagged as failed.
    pause(2_000);
    let mut survivors = [stale, a + SHARDS * random(2), b + SHARDS * random(2)];
    let lost: Vec<usize> = (0..size).filter(|node| !survivors.contains(node)).collect();
    for node in &lost {
        world(|world| world.kill(*node));
    }
    pause(1_000);
    // A node that cannot reach any other node must continue with its old topology. No key may be deleted even
    // then.
    let is_isolated = seed.is_multiple_of(3);
    if is_isolated {
        world(|world| world.isolate(stale, Direction::Both));
    } else {
        survivors.rotate_left(random(SHARDS));
    }
    world(|world| world.boot(stale));
    pause(random(2_000) as u64);
    for node in survivors {
        take_over(node)?;
        world(|world| world.network.cut_links.clear());
        pause(1_000);
    }
    repair_and_check(&slots, is_isolated)?;
    world(World::heal);
    let agree = || world(|world| (1..size).all(|node| world.topology_of(node) == world.topology_of(0)));
    if !step_until(RECOVERY_TIMEOUT, agree) {
        return Err("the nodes did not converge on one topology".to_owned());
    }
    slots.iter().try_for_each(Slot::check_reachable)
}

/// A node is lost and forgotten in the middle of a resharding. If that node has no replica, its keys are
/// lost.
fn forget_lost_node(size: usize) -> Result<(), String> {
    let mut slots = fill_all()?;
    let (from, lost) = (random(SHARDS), random(size));
    let (lost, to) =
        if size == SHARDS { ((from + 2) % SHARDS, (from + 1) % SHARDS) } else { (lost, (from + 1) % SHARDS) };
    let _interrupted =
        Tool::start(&slots[from], 2 + random(KEYS_PER_SLOT)).reshard(primary(from)?, primary(to)?);
    pause(random(500) as u64);
    world(|world| world.kill(lost));
    pause(random(3_000) as u64);
    let survivor = (lost + 1 + random(size - 1)) % size;
    retry(|| call(survivor, &["CLUSTER", "FORGET", &node_id_of(lost)]))?;
    if size == SHARDS {
        slots.remove(lost);
        let [first, end] = [lost, lost + 1].map(|shard| usize::from(SLOTS) * shard / SHARDS);
        call(survivor, &["CLUSTER", "ADDSLOTSRANGE", &first.to_string(), &(end - 1).to_string()])?;
    }
    retry(|| {
        (0..SHARDS)
            .filter(|shard| size > SHARDS || *shard != lost)
            .try_for_each(|shard| primary(shard).map(drop))
    })?;
    repair_and_check(&slots, false)
}

#[test]
fn interrupted_resharding_is_repaired() {
    run_seeds(2, |seed| run(seed, 2, |size| interrupted_resharding(size, seed)));
}

#[test]
fn takeover_on_any_node_keeps_the_keys_of_other_shards() {
    run_seeds(4, |seed| run(seed, 2, |size| takeover_with_stale_node(size, seed)));
}

#[test]
fn forgetting_a_lost_node_keeps_all_other_keys() {
    run_seeds(2, |seed| run(seed, 1 + (seed % 2) as usize, forget_lost_node));
}

/// An operator takes the reply as the signal that the next node may be stopped.
#[test]
fn forgotten_node_counts_toward_no_quorum_after_the_reply() {
    run_seeds(2, |seed| {
        run(seed, 2, |size| {
            pause(3_000);
            let (lost, survivor) = (SHARDS + random(size - SHARDS), random(SHARDS));
            let id = node_id_of(lost);
            world(|world| world.kill(lost));
            retry(|| call(survivor, &["CLUSTER", "FORGET", &id]))?;
            let groups = call(survivor, &["CLUSTER", "RAFT"])?.text();
            assert!(groups.contains("failures_tolerated"), "{groups}");
            if groups.contains(&id) || groups.contains("member-") { Err(groups) } else { Ok(()) }
        })
    });
}

/// Each commit costs an fsync on every node, so the number of commits determines how long a resharding takes.
#[test]
fn resharding_a_slot_takes_three_commits() {
    run_seeds(1, |seed| {
        run(seed, 2, |_| {
            let slots = fill_all()?;
            let before = topology()?.version;
            Tool::start(&slots[0], usize::MAX).reshard(0, 1)?;
            pause(500);
            match topology()?.version - before {
                3 => slots[0].check_reachable(),
                commits => Err(format!("{commits} commits")),
            }
        })
    });
}
