//! The operator, who sends commands, creates clusters, migrates slots and triggers failovers.

use super::{RECOVERY_TIMEOUT, REPLY_TIMEOUT, ScenarioConfig};
use crate::client::{KEYS, RespReply};
use crate::node::{PORT, host};
use crate::world::{ConnOwner, World, step_until, world};
use aikv_clients::client::PortKind;
use aikv_cluster::ids::ShardId;
use aikv_sys::util::hash_slot::key_slot;
use aikv_testkit::encode_request;
use std::ops::Range;
use std::time::Duration;

/// Sends a command to a node and waits for the reply.
pub fn call(idx: usize, args: &[&str]) -> Result<RespReply, String> {
    wait_for_reply(send_command(idx, args), idx, args)
}

/// Returns a field of a node's INFO.
pub fn info_field(idx: usize, field: &str) -> String {
    let info = call(idx, &["INFO"]).expect("the node responds").text();
    info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).expect(field).to_owned()
}

/// Part of the error text for a missing reply.
pub const NO_REPLY: &str = "did not reply to";

/// Sends a command on a new connection and returns the connection ID.
pub fn send_command(idx: usize, args: &[&str]) -> u64 {
    world(|world| {
        let conn_id = world.connect(idx, ConnOwner::Operator);
        world.send_request(conn_id, encode_request(args));
        conn_id
    })
}

pub fn wait_for_reply(conn_id: u64, idx: usize, args: &[&str]) -> Result<RespReply, String> {
    let reply = || {
        world(|world| world.connections.get(&conn_id).map(|c| (c.ended, RespReply::parse(&mut &c.input[..]))))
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

/// The result of [`Conn::reply`] after the server has closed the connection.
pub const CLOSED: &str = "closed";

/// A connection that stays open between requests.
#[derive(Clone, Copy)]
pub struct Conn(u64);

impl Conn {
    pub fn open(idx: usize, port: PortKind) -> Conn {
        Conn(world(|world| world.connect_to_port(idx, port, ConnOwner::Operator)))
    }

    /// Connects to the node port, and not through loopback.
    pub fn open_from(host: &str, idx: usize) -> Conn {
        let conn = Conn::open(idx, PortKind::Node);
        world(|world| world.connections.get_mut(&conn.0).unwrap().remote_host = Some(host.to_owned()));
        conn
    }

    pub fn send(self, lines: &str) -> Conn {
        world(|world| world.send_request(self.0, format!("{lines}\r\n").into_bytes()));
        self
    }

    pub fn close(self) {
        world(|world| world.close_connection(self.0));
    }

    pub fn is_closed(self) -> bool {
        world(|world| world.connections[&self.0].ended)
    }

    pub fn reply(self) -> String {
        assert!(step_until(REPLY_TIMEOUT, || self.has_input() || self.is_closed()), "no reply");
        world(|world| {
            let input = &mut world.connections.get_mut(&self.0).unwrap().input;
            let mut rest = &input[..];
            let reply = RespReply::parse(&mut rest).map_or(CLOSED.to_owned(), |reply| reply.text());
            *input = rest.to_vec();
            reply
        })
    }

    pub fn has_input(self) -> bool {
        world(|world| !world.connections[&self.0].input.is_empty())
    }

    /// Sends a last command, and closes the connection like [`call`].
    pub fn finish(self, line: &str) -> Result<RespReply, String> {
        wait_for_reply(self.send(line).0, world(|world| world.connections[&self.0].to), &[line])
    }

    pub fn ask(self, line: &str) -> String {
        self.send(line).reply()
    }
}

/// Creates a separate cluster for each shard.
pub fn make_clusters(config: &ScenarioConfig, size: usize) -> Result<(), String> {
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
pub fn merge_clusters(config: &ScenarioConfig, size: usize) -> Result<(), String> {
    for idx in 1..config.shards {
        call(idx, &["CLUSTER", "MEET", &host(0), &PORT.to_string()])?;
    }
    wait_for_cluster_info("cluster_state:ok", 0..size)?;
    wait_for_cluster_info(&format!("cluster_known_nodes:{size}"), 0..size)?;
    wait_for_cluster_info(&format!("cluster_size:{}", config.shards), 0..size)
}

/// Starts all nodes and forms a cluster.
pub fn make_cluster(config: &ScenarioConfig, size: usize) -> Result<(), String> {
    for idx in 0..size {
        world(|world| world.boot(idx));
    }
    if config.merges {
        make_clusters(config, size)?;
        return merge_clusters(config, size);
    }
    form_cluster(config.shards, 0..size)
}

/// Forms a cluster of running nodes. The first ones become the primaries.
pub fn form_cluster(shards: usize, nodes: Range<usize>) -> Result<(), String> {
    for idx in nodes.clone().skip(1) {
        call(nodes.start, &["CLUSTER", "MEET", &host(idx), &PORT.to_string()])?;
    }
    for shard in 0..shards {
        let (first, last) = (16384 * shard / shards, 16384 * (shard + 1) / shards - 1);
        call(nodes.start + shard, &["CLUSTER", "ADDSLOTSRANGE", &first.to_string(), &last.to_string()])?;
    }
    wait_for_cluster_info("cluster_state:ok", nodes.clone())?;
    for (rank, idx) in nodes.clone().enumerate().skip(shards) {
        call(idx, &["CLUSTER", "REPLICATE", &node_id_of(nodes.start + rank % shards)])?;
    }
    wait_for_cluster_info(&format!("cluster_size:{shards}"), nodes)
}

/// Waits until CLUSTER INFO contains `expected` on all `nodes`.
fn wait_for_cluster_info(expected: &str, nodes: Range<usize>) -> Result<(), String> {
    let reports =
        |idx: usize| call(idx, &["CLUSTER", "INFO"]).is_ok_and(|info| info.text().contains(expected));
    if (0..100).any(|_| nodes.clone().all(reports) || step_until(Duration::from_millis(20), || false)) {
        Ok(())
    } else {
        Err(format!("not all nodes report {expected}"))
    }
}

pub fn node_id_of(idx: usize) -> String {
    world(|world| world.nodes[idx].node_id.to_string())
}

/// A slot migration by the operator. It names shards, because a node can change its shard meanwhile.
#[derive(Clone, Copy, Debug)]
pub struct SlotMove {
    slot: u16,
    /// Use atomic slot migration instead of moving key by key.
    atomic: bool,
    from: ShardId,
    to: ShardId,
}

impl SlotMove {
    /// Describes a move from the shard of node `from` to the shard of node `to`. Returns `None` if one of the
    /// nodes is in no shard.
    pub fn new(slot: u16, atomic: bool, from: usize, to: usize) -> Option<SlotMove> {
        Some(SlotMove { slot, atomic, from: shard_of(from)?, to: shard_of(to)? })
    }
}

pub struct Operator {
    pub moving: Option<SlotMove>,
}

fn shard_of(idx: usize) -> Option<ShardId> {
    world(|world| Some(world.newest_topology_around(idx)?.nodes.get(&world.nodes[idx].node_id)?.shard_id))
}

/// Returns the primary of a shard in the region of node `near`.
fn primary_of(near: usize, shard_id: ShardId) -> Option<usize> {
    world(|world| {
        let topology = world.newest_topology_around(near)?;
        let primary = topology.primary_of(shard_id)?;
        world.nodes.iter().position(|node| node.node_id == *primary)
    })
}

/// Returns the primary of a node's shard, according to the newest topology.
pub fn shard_primary_of(idx: usize) -> Option<usize> {
    primary_of(idx, shard_of(idx)?)
}

pub fn owner_of(slot: u16) -> Option<usize> {
    world(|world| {
        let topology = world.newest_topology()?;
        let primary = topology.primary_of_slot(slot)?;
        world.nodes.iter().position(|node| node.node_id == *primary)
    })
}

impl Operator {
    pub fn act(&mut self) {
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
                    self.moving = SlotMove::new(slot, atomic, from, to);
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

    /// Completes the current migration, once the faults have ended.
    pub fn finish_migration(&mut self) -> Result<(), String> {
        let deadline = world(|world| world.now) + RECOVERY_TIMEOUT.as_micros() as u64;
        while let Some(moving) = self.moving {
            if world(|world| world.now > deadline || world.failure.is_some()) {
                return Err(format!("{moving:?} did not finish\n{}", world(|world| world.describe())));
            }
            self.advance_migration();
        }
        Ok(())
    }

    /// Advances an atomic slot migration, restarting it if it has failed.
    pub fn advance_atomic_migration(&mut self, slot: u16, from: usize, to: usize) {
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
    pub fn advance_migration(&mut self) {
        let Some(moving) = self.moving else { return };
        let (Some(from), Some(to)) = (primary_of(0, moving.from), primary_of(0, moving.to)) else {
            // A shard without slots ends when its last node has joined another one.
            let has_ended = |world: &mut World| {
                let topology = world.newest_topology();
                topology
                    .is_some_and(|it| [moving.from, moving.to].iter().any(|id| !it.shards.contains_key(id)))
            };
            self.moving = self.moving.filter(|_| !world(has_ended));
            step_until(Duration::from_millis(50), || false);
            return;
        };
        if moving.atomic {
            return self.advance_atomic_migration(moving.slot, from, to);
        }
        let slot = moving.slot.to_string();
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
