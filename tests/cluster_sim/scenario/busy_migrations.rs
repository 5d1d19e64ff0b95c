//! Slot migrations between distant nodes that always have writes in flight. No faults are injected, so each
//! migration must end at its first cutover attempt after the last flush, while the load continues.

use super::checks::check_settled;
use super::disasters::{layout, pause, random, wait_for_placement};
use super::liveness::{expect_within, sleep_ms};
use super::operator::{Conn, call, make_cluster, node_id_of, owner_of, shard_primary_of};
use super::run_in_world;
use super::swarm::{Background, check_counters, pick_some};
use crate::client::RespReply;
use crate::node::{PORT, host};
use crate::run_seeds;
use crate::world::{SimStats, World, step_until, world};
use aikv_clients::client::PortKind;
use aikv_cluster::raft_group::RaftConfig;
use aikv_sys::util::hash_slot::key_slot;
use std::time::Duration;

/// The hash tag of the slot that moves. [`Background`] writes to this slot and to two others.
const TAG: &str = "{alpha}";
const KEPT_KEYS: usize = 20;
const CLAIMING_WORKERS: usize = 20;
const MIGRATION_TIMEOUT_US: u64 = 5_000_000;

/// The load, in the notation of [`Background`].
const COMMANDS: [&str; 10] = [
    "SET @s# v# PX #0",
    "HSETEX @h PX #0 FIELDS 1 f# v#",
    "SADDEX @set PX #0 MEMBERS 1 m#",
    "RPUSH @q j#",
    "BLMOVE @q @done LEFT RIGHT 0.2",
    "XREADGROUP GROUP g c# BLOCK 300 CLAIM #0 STREAMS @jobs >",
    "MULTI\r\nINCR @a\r\nINCR @b\r\nEXEC",
    "SCAN 0 COUNT 1000",
    "RANDOMKEY",
    EVICT,
];
/// All nodes share the memory of the test process, so no realistic limit would evict reproducibly. This
/// pipeline evicts every volatile key that can be evicted.
const EVICT: &str = "CONFIG SET maxmemory 1\r\nPING\r\nCONFIG SET maxmemory 0";

/// Creates the kept keys, a pending job, and keys and fields that expire every few milliseconds.
const FILL_SCRIPT: &str = "
    local tag = KEYS[1]
    for i = 1, ARGV[1] do redis.call('SET', tag .. 'kept' .. i, i) end
    for i = 1, 100 do
        redis.call('SET', tag .. 'volatile' .. i, i, 'PX', 6 * i)
        redis.call('HSETEX', tag .. 'fields', 'PX', 6 * i + 3, 'FIELDS', 1, i, i)
    end
    redis.pcall('XGROUP', 'CREATE', tag .. 'jobs', 'g', 0, 'MKSTREAM')
    redis.call('XADD', tag .. 'jobs', '*', 'job', 1)
    redis.call('XREADGROUP', 'GROUP', 'g', 'c0', 'STREAMS', tag .. 'jobs', '>')";

fn slot() -> u16 {
    key_slot(TAG.as_bytes())
}

/// The primaries of a migration in a cluster of two shards.
#[derive(Clone, Copy)]
struct Ends {
    source: usize,
    target: usize,
}

impl Ends {
    fn find() -> Result<Ends, String> {
        let source = owner_of(slot()).ok_or("no owner")?;
        let target = (0..2).filter_map(shard_primary_of).find(|primary| *primary != source);
        Ok(Ends { source, target: target.ok_or("no other shard")? })
    }
}

/// A flush that one end of a migration gets once the target has some keys.
#[derive(Clone, Copy)]
struct Flush {
    node: usize,
    command: &'static str,
}

impl Flush {
    /// Sends the flush, followed by a request that reveals whether the node owned the slot at that time.
    fn send(self) -> Conn {
        Conn::open(self.node, PortKind::Node).send(&format!("{} SYNC\r\nEXISTS {TAG}", self.command))
    }
}

fn stored_keys(idx: usize) -> usize {
    world(|world| world.server(idx).map_or(0, |server| server.keyspace.db(0).slot_len(slot())))
}

fn aborted_cutovers(world: &mut World) -> u64 {
    let topology = world.newest_topology().expect("a topology");
    topology.migrations.iter().max_by_key(|migration| migration.start_time).expect("a migration").attempt
}

/// Moves the slot to the other shard, and checks that exactly the keys that were not flushed have arrived.
fn migrate(mut load: Option<&mut Background>, ends: Ends, flush: Option<Flush>) -> Result<(), String> {
    call(ends.source, &["EVAL", FILL_SCRIPT, "1", TAG, &KEPT_KEYS.to_string()])?;
    let number = slot().to_string();
    // The target may not know yet that the previous migration has ended.
    let start = || call(ends.target, &["CLUSTER", "MIGRATION", "IMPORT", &number, &number]).is_ok();
    expect_within(1_000, "start of the migration", start)?;
    // These workers take the pending job from each other, so that a claim is always about to become due.
    let claim = format!("XREADGROUP GROUP g worker BLOCK 1000 CLAIM 20 STREAMS {TAG}jobs >");
    for _ in 0..if load.is_some() { CLAIMING_WORKERS } else { 0 } {
        Conn::open(ends.source, PortKind::Node).send(&claim);
    }
    let (deadline, mut flusher) = (world(|world| world.now) + MIGRATION_TIMEOUT_US, None);
    while owner_of(slot()) != Some(ends.target) {
        if world(|world| world.now > deadline || world.failure.is_some()) {
            return Err(format!("the slot has not moved after {} attempts", world(aborted_cutovers)));
        }
        if let Some(load) = &mut load {
            load.send_command();
        }
        let is_flush_due = || flush.is_some() && flusher.is_none() && stored_keys(ends.target) > 0;
        if step_until(Duration::from_millis(5), is_flush_due) {
            // Under load, the flush may also meet the cutover.
            pause(if load.is_some() { 40 } else { 1 });
            flusher = flush.map(Flush::send);
        }
    }
    // The source learns of a flush of the target only from a response, and may have paused by then.
    let aborts_max = u64::from(flush.is_some_and(|flush| flush.node == ends.target));
    let aborts = world(aborted_cutovers);
    if aborts > aborts_max {
        return Err(format!("{aborts} cutover attempts were aborted"));
    }
    assert_eq!(flusher.is_some(), flush.is_some());
    let is_owner_flushed = flusher.is_some_and(|flusher| {
        assert_eq!(flusher.reply(), "OK");
        !flusher.reply().contains("MOVED")
    });
    check_kept_keys(ends, if is_owner_flushed { 0 } else { KEPT_KEYS })
}

fn check_kept_keys(ends: Ends, expected: usize) -> Result<(), String> {
    expect_within(2_000, "trim of the source", || stored_keys(ends.source) == 0)?;
    expect_within(2_000, "new owner", || call(ends.target, &["EXISTS", TAG]).is_ok())?;
    let keys = Vec::from_iter((1..=KEPT_KEYS).map(|number| format!("{TAG}kept{number}")));
    let args = Vec::from_iter(std::iter::once("EXISTS").chain(keys.iter().map(String::as_str)));
    let found = call(ends.target, &args)?;
    if found == RespReply::Int(expected as i64) {
        Ok(())
    } else {
        Err(format!("{found:?} keys, not {expected}"))
    }
}

/// Runs a scenario on two shards with a replica each, whose links have random delays.
fn run_on_distant_shards(
    seed: u64,
    write_acks: &'static str,
    scenario: impl Fn() -> Result<(), String>,
) -> Result<SimStats, String> {
    run_in_world(seed, &layout(2, 2, true), &|config, size| {
        let options = [("cluster-write-acks", write_acks), ("maxmemory-policy", "volatile-random")];
        world(|world| world.options = options.into());
        // The usual small limits would stall writes all the time, and a stalled target drops chunks.
        world(|world| world.raft_config = Some(RaftConfig::default()));
        make_cluster(config, size)?;
        wait_for_placement()?;
        world(World::randomize_link_delays);
        world(World::keep_messages_in_order);
        scenario()?;
        // Digests agree only once the last key has expired.
        sleep_ms(600);
        check_settled(size)?;
        check_counters()
    })
}

pub fn run(seed: u64) -> Result<SimStats, String> {
    run_on_distant_shards(seed, if seed.is_multiple_of(3) { "local" } else { "quorum" }, || {
        for round in 0..3 {
            let ends = Ends::find()?;
            let commands = if round == 0 { COMMANDS.into() } else { pick_some(COMMANDS) };
            let mut load = Background::new([commands, vec!["GET @s#"]].concat());
            let node = [ends.source, ends.target][random(2)];
            let flush = Flush { node, command: ["FLUSHDB", "FLUSHALL"][random(2)] };
            migrate(Some(&mut load), ends, (round == 1).then_some(flush))?;
        }
        Ok(())
    })
}

#[test]
fn busy_slot_moves_at_the_first_cutover_attempt_after_the_last_flush() {
    run_seeds(6, run);
}

/// With local acknowledgments and without blocked clients, nothing subscribes to the change log.
#[test]
fn flush_without_subscribers_restarts_the_migration() {
    run_seeds(2, |seed| {
        run_on_distant_shards(seed, "local", || {
            let Ends { source, target } = Ends::find()?;
            // The slot moves there and back, so the same node is flushed as the target and as the source.
            let flush = Some(Flush { node: target, command: "FLUSHDB" });
            migrate(None, Ends { source, target }, flush)?;
            migrate(None, Ends { source: target, target: source }, flush)
        })
    });
}

#[test]
fn blocked_reader_follows_its_stream_through_a_migration_by_key() {
    run_seeds(1, |seed| {
        run_on_distant_shards(seed, "quorum", || {
            let (Ends { source, target }, number) = (Ends::find()?, slot().to_string());
            let read = format!("XREADGROUP GROUP g c BLOCK 0 STREAMS {TAG} >");
            call(source, &["XGROUP", "CREATE", TAG, "g", "$", "MKSTREAM"])?;
            let reader = Conn::open(source, PortKind::Node).send(&read);
            call(target, &["CLUSTER", "SETSLOT", &number, "IMPORTING", &node_id_of(source)])?;
            call(source, &["CLUSTER", "SETSLOT", &number, "MIGRATING", &node_id_of(target)])?;
            call(source, &["MIGRATE", &host(target), &PORT.to_string(), TAG, "0", "800"])?;
            let reply = reader.reply();
            if !reply.contains(&format!("ASK {number} {}:{PORT}", host(target))) {
                return Err(format!("the reader got {reply}"));
            }

            // ASKING still applies when the command runs again.
            let [reader, writer] = [(); 2].map(|()| Conn::open(target, PortKind::Node));
            assert_eq!([reader.ask("ASKING"), writer.ask("ASKING")], ["OK"; 2]);
            reader.send(&read);
            sleep_ms(100);
            assert_eq!(writer.ask(&format!("XADD {TAG} 1-1 job first")), "1-1");
            let reply = reader.reply();
            assert!(reply.contains("first"), "{reply}");
            call(target, &["CLUSTER", "SETSLOT", &number, "NODE", &node_id_of(target)])?;
            Ok(())
        })
    });
}

#[test]
fn member_ttls_survive_both_kinds_of_migration_and_a_failover() {
    const FILL: &str = "
        for i = 1, ARGV[1] do redis.call('SADDEX', KEYS[1], 'PX', 15000 + i, 'MEMBERS', 1, i) end
        redis.call('SADD', KEYS[1], 'lasting')";
    run_seeds(1, |seed| {
        run_on_distant_shards(seed, "quorum", || {
            let (Ends { source, target }, number) = (Ends::find()?, slot().to_string());
            let keys = ["small", "large"].map(|size| format!("{TAG}{size}"));
            for (key, len) in keys.iter().zip(["2", "300"]) {
                call(source, &["EVAL", FILL, "1", key, len])?;
            }
            let read = |node| -> Result<Vec<_>, String> {
                keys.iter()
                    .map(|key| call(node, &["SPEXPIRETIME", key, "MEMBERS", "2", "2", "lasting"]))
                    .collect()
            };
            let times = read(source)?;
            migrate(None, Ends { source, target }, None)?;
            assert_eq!(read(target)?, times);

            call(source, &["CLUSTER", "SETSLOT", &number, "IMPORTING", &node_id_of(target)])?;
            call(target, &["CLUSTER", "SETSLOT", &number, "MIGRATING", &node_id_of(source)])?;
            while let RespReply::Array(found) = call(target, &["CLUSTER", "GETKEYSINSLOT", &number, "1"])?
                && let Some(key) = found.first().map(RespReply::text)
            {
                call(target, &["MIGRATE", &host(source), &PORT.to_string(), &key, "0", "800"])?;
            }
            call(source, &["CLUSTER", "SETSLOT", &number, "NODE", &node_id_of(source)])?;
            expect_within(2_000, "times on the first owner", || read(source).as_ref() == Ok(&times))?;

            let is_replica = |node: &usize| *node != source && shard_primary_of(*node) == Some(source);
            let replica = (0..4).find(is_replica).ok_or("no replica")?;
            call(replica, &["CLUSTER", "FAILOVER"])?;
            expect_within(2_000, "times on the new primary", || read(replica).as_ref() == Ok(&times))?;
            // SCARD counts expired members until active expiry has deleted them.
            sleep_ms(16_000);
            for key in &keys {
                assert_eq!(call(replica, &["SCARD", key])?, RespReply::Int(1));
            }
            Ok(())
        })
    });
}
