//! Swarm testing (Groce et al., ISSTA 2012): each seed picks its own mode, options, commands, kinds of faults
//! and latencies. A run that leaves most features out uses the rest more often, and so reaches states that a
//! uniform mix does not.

use super::checks::final_check;
use super::disasters::{layout, pause, random};
use super::failures::start_workers_and_faults;
use super::operator::{Conn, Operator, SlotMove, call, make_cluster, owner_of, shard_primary_of};
use super::role_changes::{BUSY_OPTION, during_migration, start_busy_script};
use super::run_in_world;
use super::sessions::Connection;
use crate::client::{CLIENT_TIMEOUT_US, KEYS, RETRYABLE_ERRORS, RespReply, command_for, numbers};
use crate::run_seeds;
use crate::world::faults::{COMMON_FAULTS, Fault};
use crate::world::{SimStats, World, world};
use aikv_clients::client::PortKind;
use aikv_cluster::linearizability::{Op, Reply};
use aikv_sys::util::hash_slot::key_slot;
use std::collections::VecDeque;

/// The commands whose replies are not checked. `@` stands for one of [`TAGS`], and `#` for a random digit.
pub const COMMANDS: [&str; 27] = [
    "SET @s# v# PX #00",
    "SET @s# v# EX #000",
    "INCRBYFLOAT @f 0.#",
    "PEXPIRE @set #00",
    "SADD @set a# b# c#",
    "SPOP @set",
    "HSET @h f# v#",
    "HPEXPIRE @h #00 FIELDS 1 f#",
    "XADD @x MAXLEN ~ 2# * f v#",
    "XGROUP CREATE @x g 0 MKSTREAM",
    "XREADGROUP GROUP g c# COUNT 2 BLOCK 300 STREAMS @x >",
    "XREADGROUP GROUP g c# BLOCK 300 CLAIM #0 STREAMS @x >",
    "XAUTOCLAIM @x g c# 10 0",
    "RPUSH @q j#",
    "BLMOVE @q @done LEFT RIGHT 0.5",
    "ZINCRBY @z # m#",
    "BZPOPMIN @z 0.3",
    "RENAME @s# @s#",
    "COPY @h @s# REPLACE",
    "MULTI\r\nINCR @a\r\nINCR @b\r\nEXEC",
    "EVAL \"redis.call('incr', KEYS[1]) redis.call('incr', KEYS[2])\" 2 @a @b",
    "JSON.SET @j $ [#]",
    "SCAN 0 COUNT 100",
    "RANDOMKEY",
    "PUBLISH news #",
    "ACL SETUSER app ~#",
    "WAITAOF 1 1 200",
];
/// These hash tags share the slots of the workers' keys, which the operator migrates.
const TAGS: [&str; 3] = ["{alpha}", "{beta}", "{delta}"];
/// The workers, whose writes must never be lost, use the databases below 4.
const CACHE_OPTION: (&str, &str) = ("cache-databases", "9");
const HA_OPTIONS: [(&str, &str); 3] =
    [("reader-port", "6390"), ("notify-keyspace-events", "KEA"), CACHE_OPTION];
const SHARD_OPTIONS: [(&str, &str); 2] =
    [("cluster-consistent-reads", "yes"), ("cluster-wide-settings", "yes")];
const FAULT_DURATION_US: u64 = 12_000_000;
/// The oldest connection is closed beyond this number, even if its command is still blocked.
const OPEN_CONNECTIONS_MAX: usize = 30;

/// Keeps each item with a probability of two thirds.
pub fn pick_some<T>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    items.into_iter().filter(|_| random(3) > 0).collect()
}

/// Sends random commands to the owners of their keys.
pub struct Background {
    commands: Vec<&'static str>,
    open: VecDeque<Conn>,
}

impl Background {
    pub fn new(commands: Vec<&'static str>) -> Background {
        Background { commands, open: VecDeque::new() }
    }

    pub fn send_command(&mut self) {
        self.send_command_to(owner_of);
    }

    /// Like [`Background::send_command`], with another way to find the owner of a slot.
    pub fn send_command_to(&mut self, find_owner: impl FnOnce(u16) -> Option<usize>) {
        let tag = TAGS[random(TAGS.len())];
        let Some(owner) = find_owner(key_slot(tag.as_bytes())) else { return };
        let mut line = self.commands[random(self.commands.len())].replace('@', tag);
        while line.contains('#') {
            line = line.replacen('#', &(1 + random(9)).to_string(), 1);
        }
        if world(|world| world.options.contains(&CACHE_OPTION)) && random(2) == 0 {
            line.insert_str(0, &format!("SELECT {}\r\n", CACHE_OPTION.1));
        }
        let port = if world(|world| world.is_ha_mode) { PortKind::Service } else { PortKind::Node };
        self.open.push_back(Conn::open(owner, port).send(&line));
        if self.open.len() > OPEN_CONNECTIONS_MAX {
            self.open.pop_front().unwrap().close();
        }
    }
}

/// A worker that connects to the relay of a random node. The other workers bypass the relays.
#[derive(Default)]
struct RelayedWorker {
    connection: Option<Connection>,
    /// The index in `World::ops` of the operation in progress.
    op: Option<usize>,
}

impl RelayedWorker {
    fn advance(&mut self, size: usize) -> Result<(), String> {
        self.connection = self.connection.take().or_else(|| Connection::open(random(size)));
        let Some(connection) = &mut self.connection else { return Ok(()) };
        let op = *self.op.get_or_insert_with(|| start_op(connection));
        connection.exchange(1 << 16);
        // Skip the reply to SELECT.
        let reply = std::iter::from_fn(|| connection.take_reply()).find(|reply| reply.text() != "OK");
        let is_late = world(|world| world.now > world.ops[op].began + CLIENT_TIMEOUT_US);
        match reply {
            Some(RespReply::Int(_)) => self.end_op(Reply::Done),
            Some(RespReply::Error(error)) if RETRYABLE_ERRORS.iter().any(|code| error.starts_with(code)) => {
                self.disconnect();
            }
            Some(other) => {
                self.end_op(Reply::Value(numbers(&other).ok_or(format!("the relay sent {other:?}"))?))
            }
            None if connection.has_ended || is_late => self.disconnect(),
            None => {}
        }
        Ok(())
    }

    fn disconnect(&mut self) {
        self.connection = None;
        self.end_op(Reply::Unknown);
    }

    fn end_op(&mut self, reply: Reply) {
        let Some(op) = self.op.take() else { return };
        world(|world| {
            world.stats.relayed_replies += u64::from(reply != Reply::Unknown);
            (world.ops[op].ended, world.ops[op].reply) = (world.now, Some(reply));
        });
    }
}

/// Sends an append or a read, and returns its index in `World::ops`.
fn start_op(connection: &mut Connection) -> usize {
    let (key, append) = (random(KEYS.len()) as u8, (random(2) == 0).then(|| world(World::next_value)));
    connection.send(&["SELECT", &world(|world| world.db_of(KEYS[key as usize])).to_string()]);
    connection.send(&Vec::from_iter(command_for(key, append).iter().map(String::as_str)));
    world(|world| {
        world.ops.push(Op { key, append, began: world.now, ended: u64::MAX, reply: None });
        world.ops.len() - 1
    })
}

/// Picks what must be known before the nodes start.
fn pick_features(is_ha_mode: bool) {
    let mut options = if is_ha_mode { pick_some(HA_OPTIONS) } else { pick_some(SHARD_OPTIONS) };
    options.push(BUSY_OPTION);
    let faults =
        COMMON_FAULTS.into_iter().chain([Fault::ClosedPort, Fault::NoNewConnections, Fault::SmallMtu]);
    let mut faults = Vec::from_iter(faults.filter(|_| random(2) == 0));
    faults.push(Fault::Reconnect);
    let (skips_ticks, has_relays, loses_majority) = (random(2) == 0, random(2) == 0, random(2) == 0);
    world(|world| {
        if loses_majority && !world.everysec {
            faults.push(Fault::PowerLossOfMajority);
        }
        if has_relays && is_ha_mode {
            world.open_service_ports();
        }
        world.log_trace(|| format!("{options:?}, {faults:?}, skips ticks: {skips_ticks}"));
        (world.is_ha_mode, world.skips_ticks) = (is_ha_mode, skips_ticks);
        (world.options, world.faults) = (options, faults);
    });
}

fn pick_latencies() {
    let (distance_us, fsync_us) = ([0, 2_000, 20_000, 60_000][random(4)], [0, 0, 5_000][random(3)]);
    world(|world| {
        world.log_trace(|| format!("one-way delay {distance_us} us, fsync {fsync_us} us"));
        world.distance_us = distance_us;
        if world.rng.below(2) == 0 {
            world.randomize_link_delays();
        }
        for node in &mut world.nodes {
            node.fsync_us = fsync_us;
        }
    });
}

/// Makes a primary busy, so that the operator's next step or a fault can end its term within a script.
fn run_busy_script() {
    let tag = TAGS[random(TAGS.len())];
    if let Some(owner) = owner_of(key_slot(tag.as_bytes())) {
        start_busy_script(owner, tag, random(1_500));
        pause(100);
    }
}

/// Lets a replica serve for a moment, and then returns the shard to its primary.
fn fail_over_and_back(size: usize, primary: usize) {
    let replicas =
        Vec::from_iter((0..size).filter(|idx| *idx != primary && shard_primary_of(*idx) == Some(primary)));
    if !replicas.is_empty() && call(replicas[random(replicas.len())], &["CLUSTER", "FAILOVER"]).is_ok() {
        pause(300);
        let _may_fail = call(primary, &["CLUSTER", "FAILOVER"]);
    }
}

/// Fails over and back, if possible on one end of a new slot migration.
fn run_failback(size: usize, operator: &mut Operator) {
    let slot = key_slot(KEYS[random(KEYS.len())].as_bytes());
    let Some(from) = owner_of(slot) else { return };
    let others = Vec::from_iter((0..size).filter_map(shard_primary_of).filter(|idx| *idx != from));
    if others.is_empty() || operator.moving.is_some() {
        return fail_over_and_back(size, from);
    }
    let to = others[random(others.len())];
    operator.moving = SlotMove::new(slot, true, from, to);
    during_migration(slot, from, to, || fail_over_and_back(size, [from, from, to][random(3)]));
}

fn run_fault_phase(size: usize, operator: &mut Operator) -> Result<(), String> {
    let mut background = Background::new(pick_some(COMMANDS));
    let relayed_count = if world(|world| world.service.is_some()) { 2 } else { 0 };
    let mut relayed = Vec::from_iter((0..relayed_count).map(|_| RelayedWorker::default()));
    let (has_busy_scripts, has_failbacks) = (random(3) > 0, random(3) > 0);
    start_workers_and_faults();
    let until = world(|world| world.now) + FAULT_DURATION_US;
    while world(|world| world.now < until && world.failure.is_none()) {
        for _ in 0..20 {
            background.send_command();
            for worker in &mut relayed {
                worker.advance(size)?;
            }
            pause(20);
        }
        // These commands arrive during the operator's step.
        for _ in 0..5 {
            background.send_command();
        }
        if has_busy_scripts && random(4) == 0 {
            run_busy_script();
        }
        if has_failbacks && random(3) == 0 {
            run_failback(size, operator);
        } else {
            operator.act();
        }
    }
    for worker in &mut relayed {
        worker.disconnect();
    }
    Ok(())
}

/// Checks that no transaction or script ran in part.
pub fn check_counters() -> Result<(), String> {
    for tag in TAGS {
        let owner = owner_of(key_slot(tag.as_bytes())).ok_or("no owner")?;
        let [a, b] = ["a", "b"].map(|name| call(owner, &["GET", &format!("{tag}{name}")]));
        if a.as_ref()? != b.as_ref()? {
            return Err(format!("the counters of {tag} are {a:?} and {b:?}"));
        }
    }
    Ok(())
}

pub fn run(seed: u64) -> Result<SimStats, String> {
    let (shards, members) = [(1, 3), (2, 2), (1, 5), (3, 2), (1, 3), (2, 3), (2, 2)][seed as usize % 7];
    run_in_world(seed, &layout(shards, members, seed.is_multiple_of(2)), &|config, size| {
        pick_features(shards == 1);
        make_cluster(config, size)?;
        pick_latencies();
        if shards == 1 && random(2) == 0 {
            world(|world| world.attach_replica(None));
        }
        let mut operator = Operator { moving: None };
        run_fault_phase(size, &mut operator)?;
        world(World::heal);
        operator.finish_migration()?;
        final_check(size)?;
        check_counters()
    })
}

#[test]
fn random_features_commands_and_faults_keep_the_data_consistent() {
    let total = run_seeds(14, run);
    assert!(total.faults > 0 && total.succeeded > 0);
}
