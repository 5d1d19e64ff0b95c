//! The checks at the end of a scenario: the history is linearizable, all nodes agree, and nothing is left over.

use super::liveness::expect_within;
use super::operator::{NO_REPLY, call, owner_of, shard_primary_of};
use super::{RECOVERY_TIMEOUT, REPLY_TIMEOUT};
use crate::client::{KEYS, RespReply, Worker, command_for, numbers};
use crate::world::{step_until, world};
use aikv_cluster::linearizability::{Op, Reply, check_key};
use aikv_cluster::multi_raft::MultiRaft;
use aikv_sys::util::hash_slot::key_slot;
use std::time::Duration;

/// The fields of INFO and CLUSTER INFO that are 0 in a cluster at rest.
const LEFTOVER_FIELDS: [&str; 5] = [
    "held_replies",
    "waiting_requests",
    "cluster_stray_keys",
    "cluster_slot_migration_active_tasks",
    "cluster_slot_migration_active_trim_running",
];

/// Appends to or reads a key, following redirects and retrying until the cluster has recovered.
pub fn call_key(key: u8, append: Option<u32>) -> Result<RespReply, String> {
    call_key_at(0, key, append)
}

pub fn call_key_at(first: usize, key: u8, append: Option<u32>) -> Result<RespReply, String> {
    let mut args = command_for(key, append);
    let db = world(|world| world.db_of(&args[1]));
    if db != 0 {
        // The operator sends only one request per connection, so a script must both select the database and
        // run the command.
        let script = format!("redis.call('select', {db}) return redis.call(unpack(ARGV))");
        args = [vec!["EVAL".to_owned(), script, "1".to_owned(), args[1].clone()], args].concat();
    }
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let start = world(|world| world.now);
    let mut idx = first;
    while world(|world| world.now < start + RECOVERY_TIMEOUT.as_micros() as u64) {
        if let Some(failure) = world(|world| world.failure.clone()) {
            return Err(failure);
        }
        match call(idx, &args) {
            Ok(reply) => return Ok(reply),
            Err(error) if error.starts_with("MOVED") => {
                let address = error.rsplit(' ').next().unwrap_or_default();
                let host = address.rsplit_once(':').map_or("", |(host, _)| host);
                idx = world(|world| world.node_at(host)).ok_or(error)?;
            }
            Err(error) if append.is_some() && error.contains(NO_REPLY) => return Err(error),
            Err(_) => {
                // The redirect may have led to a node that is cut off.
                idx = first;
                step_until(Duration::from_millis(20), || false);
            }
        }
    }
    let groups = world(|world| world.describe());
    Err(format!("no node serves {} after all faults have ended\n{groups}", KEYS[key as usize]))
}

/// Appends one value to every list, starting each request at node `first`.
pub fn append_to_all(first: usize) -> Result<(), String> {
    for key in 0..KEYS.len() as u8 {
        let mut reply = Reply::Unknown;
        let deadline = world(|world| world.now) + RECOVERY_TIMEOUT.as_micros() as u64;
        while reply == Reply::Unknown {
            if world(|world| world.now) > deadline {
                let groups = world(|world| world.describe());
                return Err(format!("no write to {} gets a reply\n{groups}", KEYS[key as usize]));
            }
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

pub fn final_check(size: usize) -> Result<(), String> {
    check_history(size)?;
    check_settled(size)
}

/// Checks that the history of the workers is linearizable, and that all nodes converge on their lists.
pub fn check_history(size: usize) -> Result<(), String> {
    check_convergence(size, &check_linearizable(0)?)
}

/// Reads every list, starting each request at node `first`.
pub fn read_lists(first: usize) -> Result<Vec<Vec<u32>>, String> {
    let list = |key| numbers(&call_key_at(first, key, None)?).ok_or_else(|| "no list".to_owned());
    (0..KEYS.len() as u8).map(list).collect()
}

/// Checks the history of the workers against the lists in the cluster of node `first`, and returns those.
pub fn check_linearizable(first: usize) -> Result<Vec<Vec<u32>>, String> {
    step_until(REPLY_TIMEOUT, || world(|world| world.workers.iter().all(Worker::is_idle)));
    append_to_all(first)?;
    let lists = read_lists(first)?;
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
    Ok(lists)
}

/// Checks that all members of a shard reach the same data, and that no node keeps a pause or unfinished work.
pub fn check_settled(size: usize) -> Result<(), String> {
    let mut last_result = Ok(());
    let settled = expect_within(5_000, "cluster at rest", || {
        last_result = (0..size).try_for_each(check_node_at_rest);
        last_result.is_ok()
    });
    last_result.and(settled)
}

fn check_node_at_rest(idx: usize) -> Result<(), String> {
    // A node of any role accepts PUBLISH, and a pause of any kind delays it.
    call(idx, &["PUBLISH", "unpaused", ""])?;
    let info = [call(idx, &["INFO", "clients"])?.text(), call(idx, &["CLUSTER", "INFO"])?.text()].concat();
    for field in LEFTOVER_FIELDS {
        let value = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).expect(field);
        if value != "0" {
            return Err(format!("node {idx} still has {field}:{value}"));
        }
    }
    let primary = shard_primary_of(idx).ok_or("a shard without a primary")?;
    let (own, expected) = (summarize_data(idx)?, summarize_data(primary)?);
    if own != expected {
        return Err(format!("node {idx} has {own}, and its primary {primary} has {expected}"));
    }
    Ok(())
}

/// The count includes the keys that are hidden from commands.
pub fn summarize_data(idx: usize) -> Result<String, String> {
    let digest = call(idx, &["DEBUG", "DIGEST"])?.text();
    let keys = world(|world| world.server(idx).map_or(0, |server| server.keyspace.total_keys()));
    Ok(format!("{keys} keys with the digest {digest}"))
}

/// Like [`final_check`], for a scenario that may lose acknowledged writes.
pub fn check_agreement(size: usize) -> Result<(), String> {
    step_until(REPLY_TIMEOUT, || world(|world| world.workers.iter().all(Worker::is_idle)));
    append_to_all(0)?;
    check_convergence(size, &read_lists(0)?)
}

/// Checks that all nodes converge on one topology, and all members of a shard and any attached replica on
/// the expected lists.
pub fn check_convergence(size: usize, lists: &[Vec<u32>]) -> Result<(), String> {
    let differs = || {
        world(|world| {
            let topology = |idx: usize| world.nodes[idx].raft.as_deref().map(MultiRaft::topology);
            (1..size).find(|idx| topology(*idx) != topology(0))
        })
    };
    if !step_until(RECOVERY_TIMEOUT, || differs().is_none()) {
        let groups = world(|world| world.describe());
        return Err(format!("nodes 0 and {:?} have different topologies\n{groups}", differs()));
    }
    for (key, list) in lists.iter().enumerate() {
        let copy = || world(|world| world.list_on_replica(KEYS[key]));
        if !step_until(RECOVERY_TIMEOUT, || copy().is_none_or(|copy| copy == *list)) {
            return Err(format!("the attached replica has {:?} in {}, not {list:?}", copy(), KEYS[key]));
        }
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
