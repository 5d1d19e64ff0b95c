//! CLUSTER subcommands that report nodes, shards, slots and the keys in a slot.

use super::cluster_state;
use crate::cluster::address::ShownAddress;
use crate::cluster::state::ClusterState;
use crate::server::{Server, ServerCtx};
use aikv_cluster::health::{ClusterHealth, ReplicaHealth};
use aikv_cluster::ids::{NodeId, ShardId, SlotRange};
use aikv_cluster::topology::{ClusterNode, NodeAddress, Shard, Topology};
use aikv_config::{Config, EndpointType};
use aikv_db::command::Outcome;
use aikv_db::command::args;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::resp::Reply;
use aikv_metrics::info::{Info, InfoValue};
use aikv_sys::util::hash_slot::{self, SLOTS};
use std::fmt::Write;
use std::sync::atomic::Ordering;

const BAD_SLOT: CmdError = CmdError::new("ERR Invalid or out of range slot");

const HELP: &[&str] = &[
    "CLUSTER <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "ADDSLOTS <slot> [<slot> ...]",
    "    Assign slots to this node.",
    "ADDSLOTSRANGE <first> <last> [<first> <last> ...]",
    "    Assign ranges of slots to this node.",
    "CANCELSLOTMIGRATIONS",
    "    Cancel the slot migrations from this shard. The slots stay here.",
    "COUNTKEYSINSLOT <slot>",
    "    Return the number of keys in <slot> on this node.",
    "DELSLOTS <slot> [<slot> ...]",
    "    Unassign slots.",
    "DELSLOTSRANGE <first> <last> [<first> <last> ...]",
    "    Unassign ranges of slots.",
    "FAILOVER [FORCE|TAKEOVER]",
    "    Promote this replica to primary of its shard.",
    "FLUSHSLOT <slot> [ASYNC|SYNC]",
    "    Delete all keys in a slot.",
    "FLUSHSLOTS",
    "    Unassign all slots of this node.",
    "FORGET <node> [FORCE]",
    "    Remove a node from the cluster. FORCE does so even if a quorum needs the node.",
    "GETKEYSINSLOT <slot> <count>",
    "    Return up to <count> key names in <slot> on this node.",
    "GETSLOTMIGRATIONS",
    "    List the atomic slot migrations to and from this shard.",
    "INFO",
    "    Return the state of the cluster.",
    "KEYSLOT <key>",
    "    Return the hash slot of <key>.",
    "LINKS",
    "    List the links between this node and other nodes.",
    "MEET <ip> <port> [<cluster-port>]",
    "    Join this node and another node into one cluster.",
    "MIGRATESLOTS SLOTSRANGE <first> <last> [<first> <last> ...] NODE <node> [SLOTSRANGE ...]",
    "    Atomically migrate slots to another shard.",
    "MIGRATION (IMPORT <first> <last> [<first> <last> ...]|CANCEL (ID <id>|ALL)|STATUS (ID <id>|ALL))",
    "    Atomically import slots from another shard, or cancel or list migrations.",
    "MYID",
    "    Return the ID of this node.",
    "MYSHARDID",
    "    Return the ID of this node's shard.",
    "NODES [INTERNAL]",
    "    List all nodes, one per line. INTERNAL ignores the cluster-announce-client-* options.",
    "RAFT",
    "    List the Raft groups with their state, voters and witnesses.",
    "REPLICAS <node>",
    "    List the replicas of a primary.",
    "REPLICATE <node>",
    "    Make this node a replica of a primary.",
    "RESET [HARD|SOFT] [FORCE]",
    "    Reset this node to an empty single-node cluster. HARD also changes its ID.",
    "SETSLOT <slot> (IMPORTING <node>|MIGRATING <node>|STABLE|NODE <node>)",
    "    Set the migration state or the owner of a slot.",
    "SHARDS",
    "    List the shards with their slots and nodes.",
    "SLOT-STATS SLOTSRANGE <first> <last>",
    "    Return key counts per slot, and CPU and network usage if cluster-slot-stats-enabled is set.",
    "SLOT-STATS ORDERBY <metric> [LIMIT <limit>] [ASC|DESC]",
    "    Return the same statistics for the top slots by <metric>.",
    "SLOTS",
    "    List the slot ranges with their nodes.",
    "HELP",
    "    Print this help.",
];

pub(super) fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    cluster_state(ctx)?;
    ctx.client.reply.array(HELP.len());
    for line in HELP {
        ctx.client.reply.simple(line);
    }
    Ok(Outcome::Done)
}

/// Parses a hash slot argument.
pub(crate) fn parse_slot(arg: &[u8]) -> Result<u16, CmdError> {
    let slot = aikv_sys::util::num::parse_i64(arg).and_then(|slot| u16::try_from(slot).ok());
    slot.filter(|slot| *slot < SLOTS).ok_or(BAD_SLOT)
}

pub(super) fn key_slot(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.client.reply.int(i64::from(hash_slot::key_slot(ctx.args.get(2))));
    Ok(Outcome::Done)
}

/// Parses the slot argument of COUNTKEYSINSLOT or GETKEYSINSLOT. Only a primary may reply for a slot that is
/// migrating key by key. A resharding tool treats an empty result as the end of the migration, and a stale
/// replica could return an empty result too early.
fn parse_key_query_slot(ctx: &ServerCtx<'_>) -> Result<u16, CmdError> {
    let (cluster, slot) = (super::sharded_state(ctx)?, parse_slot(ctx.args.get(2))?);
    let is_open = cluster.topology().migrating.contains_key(&slot) || cluster.is_importing(slot);
    if is_open && !cluster.is_primary() {
        Err(CmdError::text(format!("TRYAGAIN Slot {slot} is migrating; query its primary")))
    } else {
        Ok(slot)
    }
}

pub(super) fn count_keys_in_slot(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let slot = parse_key_query_slot(ctx)?;
    let keyspace = &ctx.server.keyspace;
    let count = if keyspace.is_slot_invisible(slot) { 0 } else { keyspace.db(0).slot_len(slot) };
    ctx.client.reply.len_int(count);
    Ok(Outcome::Done)
}

pub(super) fn get_keys_in_slot(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (slot, count) = (parse_key_query_slot(ctx)?, args::int(ctx.args.get(3))?);
    let count = usize::try_from(count).map_err(|_| CmdError::new("ERR Invalid number of keys"))?;
    let count = if ctx.server.keyspace.is_slot_invisible(slot) { 0 } else { count };
    let keys = ctx.server.keyspace.db(0).slot_keys(slot, count);
    ctx.client.reply.array(keys.len());
    for key in &keys {
        ctx.client.reply.bulk(key);
    }
    Ok(Outcome::Done)
}

pub(super) fn my_id(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let name = cluster_state(ctx)?.my_id().clone();
    ctx.client.reply.bulk_str(&name);
    Ok(Outcome::Done)
}

/// Formats a shard ID or migration ID as clients see it: 40 hex digits.
pub(super) fn format_id(id: impl std::fmt::LowerHex) -> String {
    format!("{id:040x}")
}

pub(super) fn my_shard_id(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let name = format_id(cluster_state(ctx)?.raft_status.shard_id.load(Ordering::Relaxed));
    ctx.client.reply.bulk_str(&name);
    Ok(Outcome::Done)
}

// ---- nodes ----

/// Formats one line of CLUSTER NODES.
fn node_line(
    cluster: &ClusterState,
    name: &NodeId,
    node: &ClusterNode,
    address: &ShownAddress<'_>,
    slots: &[SlotRange],
    now_ms: i64,
) -> String {
    let topology = cluster.topology();
    let mut line = format!("{name} {}:{}@{}", address.ip, address.port, node.address.cluster_port);
    if !address.hostname.is_empty() {
        line.push_str(&format!(",{}", address.hostname));
    }
    let is_primary = topology.is_primary(name);
    // The node that replies is not dead.
    let is_failed = node.failed
        || (name != cluster.my_id()
            && health_of(topology, &cluster.raft_status.health(), name, node) == ReplicaHealth::Fail);
    let has_slot_in = |slots: &std::collections::BTreeMap<u16, NodeId>| {
        is_primary && slots.keys().any(|slot| topology.owner_of(*slot) == Some(node.shard_id))
    };
    let mut flags = vec![];
    let mut flag = |on: bool, flag_name: &'static str| flags.extend(on.then_some(flag_name));
    flag(name == cluster.my_id(), "myself");
    flag(is_primary, "master");
    flag(!is_primary, "slave");
    flag(is_failed, "fail");
    flag(node.no_failover, "nofailover");
    flag(has_slot_in(&topology.migrating), "migrating");
    let importing = || topology.shards.get(&node.shard_id).into_iter().flat_map(|shard| &shard.importing);
    flag(is_primary && importing().next().is_some(), "importing");
    let primary = if is_primary { None } else { topology.primary_of(node.shard_id) };
    let epoch = topology.shards.get(&node.shard_id).map_or(0, |shard| shard.epoch);
    let state = if is_failed { "disconnected" } else { "connected" };
    // AiKv does not record when each node last answered a ping, so report the current time, rounded down to a
    // second. Unreachable nodes are marked by the `fail` flag instead.
    let pong_received_ms = if name == cluster.my_id() { 0 } else { now_ms / 1000 * 1000 };
    let primary = primary.map_or("-", |name| &name[..]);
    write!(line, " {} {primary} 0 {pong_received_ms} {epoch} {state}", flags.join(","))
        .expect("writing to a String cannot fail");
    if is_primary {
        for SlotRange { first, last } in slots {
            line.push_str(&if first == last { format!(" {first}") } else { format!(" {first}-{last}") });
        }
    }
    if name == cluster.my_id() && is_primary {
        let is_owned = |slot: &u16| topology.owner_of(*slot) == Some(node.shard_id);
        for (s, to) in topology.migrating.iter().filter(|(s, _)| is_owned(s)) {
            line.push_str(&format!(" [{s}->-{to}]"));
        }
        for (slot, source) in importing() {
            line.push_str(&format!(" [{slot}-<-{source}]"));
        }
    }
    line
}

pub(super) fn nodes(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let address_of = match ctx.args.len() {
        2 => ShownAddress::for_client,
        3 if args::is_keyword(ctx.args.get(2), "internal") => ShownAddress::internal,
        _ => return Err(error::SYNTAX),
    };
    let cluster = cluster_state(ctx)?;
    let now_ms = ctx.server.time.now.wall_ms;
    let slots = cluster.topology().shard_slots();
    let lines = cluster.topology().nodes.iter().map(|(name, node)| {
        node_line(
            cluster,
            name,
            node,
            &address_of(node, &ctx.client.conn),
            slots.ranges(node.shard_id),
            now_ms,
        ) + "\n"
    });
    let text: String = lines.collect();
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

pub(super) fn replicas(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let cluster = cluster_state(ctx)?;
    let name = NodeId::from(String::from_utf8_lossy(ctx.args.get(2)).into_owned());
    let Some(node) = cluster.topology().nodes.get(&name) else {
        return Err(CmdError::text(format!("ERR Unknown node {name}")));
    };
    if !cluster.topology().is_primary(&name) {
        return Err(CmdError::new("ERR The specified node is not a master"));
    }
    let now_ms = ctx.server.time.now.wall_ms;
    let others = cluster
        .topology()
        .nodes
        .iter()
        .filter(|(other, info)| info.shard_id == node.shard_id && **other != name);
    let address_of = |node| ShownAddress::for_client(node, &ctx.client.conn);
    let lines: Vec<String> =
        others.map(|(name, node)| node_line(cluster, name, node, &address_of(node), &[], now_ms)).collect();
    ctx.client.reply.array(lines.len());
    for line in &lines {
        ctx.client.reply.bulk_str(line);
    }
    Ok(Outcome::Done)
}

pub(super) fn failure_reports(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let cluster = cluster_state(ctx)?;
    let name = NodeId::from(String::from_utf8_lossy(ctx.args.get(2)).into_owned());
    let node = cluster
        .topology()
        .nodes
        .get(&name)
        .ok_or_else(|| CmdError::text(format!("ERR Unknown node {name}")))?;
    let count = i64::from(node.failed);
    ctx.client.reply.int(count);
    Ok(Outcome::Done)
}

// ---- slots and shards ----

/// Returns the nodes of a shard, primary first.
fn nodes_primary_first<'a>(topology: &'a Topology, shard: &'a Shard) -> Vec<(&'a NodeId, &'a ClusterNode)> {
    let mut members: Vec<_> = shard.members.iter().collect();
    members.sort_by_key(|(member, _)| **member != shard.primary);
    members.into_iter().filter_map(|(_, name)| Some((name, topology.nodes.get(name)?))).collect()
}

pub(super) fn slots(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let cluster = ctx.server.cluster.node().ok_or(super::DISABLED)?;
    let (topology, server, reply) = (cluster.topology(), &*ctx.server, &mut ctx.client.reply);
    let health = cluster.raft_status.health();
    let mut ranges: Vec<(SlotRange, ShardId)> = Vec::new();
    let slots = topology.shard_slots();
    for id in slots.owners() {
        ranges.extend(slots.ranges(id).iter().map(|range| (*range, id)));
    }
    ranges.sort_unstable();
    reply.array(ranges.len());
    for (SlotRange { first, last }, id) in ranges {
        let mut nodes = nodes_primary_first(topology, &topology.shards[&id]);
        // Clients read from any replica that is listed.
        nodes.retain(|(name, node)| {
            topology.is_primary(name) || health_of(topology, &health, name, node) == ReplicaHealth::Online
        });
        reply.array(2 + nodes.len());
        reply.int(i64::from(first));
        reply.int(i64::from(last));
        for (name, node) in nodes {
            let address = ShownAddress::for_client(node, &ctx.client.conn);
            reply.array(4);
            match address.endpoint(&server.config) {
                "" => reply.null(),
                endpoint => reply.bulk_str(endpoint),
            }
            reply.int(i64::from(address.port));
            reply.bulk_str(name);
            // The metadata map lists the endpoints other than the preferred one.
            let ShownAddress { ip, hostname, .. } = address;
            let endpoints = [("ip", ip, EndpointType::Ip), ("hostname", hostname, EndpointType::Hostname)];
            let preferred = server.config.cluster_preferred_endpoint_type;
            let others = endpoints.iter().filter(|(_, value, kind)| *kind != preferred && !value.is_empty());
            reply.map(others.clone().count());
            for (name, value, _) in others {
                reply.bulk_str(name);
                reply.bulk_str(value);
            }
        }
    }
    Ok(Outcome::Done)
}

pub(super) fn shards(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let cluster = ctx.server.cluster.node().ok_or(super::DISABLED)?;
    let (topology, server, reply) = (cluster.topology(), &*ctx.server, &mut ctx.client.reply);
    let health = cluster.raft_status.health();
    let slots = topology.shard_slots();
    reply.array(topology.shards.len());
    for (id, shard) in &topology.shards {
        let ranges = slots.ranges(*id);
        reply.map(2);
        reply.bulk_str("slots");
        reply.array(2 * ranges.len());
        for slot in ranges.iter().flat_map(|range| [range.first, range.last]) {
            reply.int(i64::from(slot));
        }
        reply.bulk_str("nodes");
        let nodes = nodes_primary_first(topology, shard);
        reply.array(nodes.len());
        for (name, node) in nodes {
            let report = health.nodes.get(name);
            let (mut is_loading, mut repl_offset) =
                report.map_or((false, 0), |report| (report.is_loading, report.repl_offset));
            if name == cluster.my_id() {
                (is_loading, repl_offset) = (server.is_loading(), server.repl_stream.end_offset().0);
            }
            let is_primary = topology.is_primary(name);
            let health = match health_of(topology, &health, name, node) {
                ReplicaHealth::Fail => "fail",
                ReplicaHealth::Online if !is_loading => "online",
                _ => "loading",
            };
            let state =
                NodeState { role: if is_primary { "master" } else { "replica" }, health, repl_offset };
            let address = ShownAddress::for_client(node, &ctx.client.conn);
            write_shard_node(&server.config, &address, name, node, &state, reply);
        }
    }
    Ok(Outcome::Done)
}

fn write_shard_node(
    config: &Config,
    address: &ShownAddress<'_>,
    name: &str,
    node: &ClusterNode,
    state: &NodeState,
    reply: &mut Reply,
) {
    let NodeAddress { hostname, port, tls_port, .. } = &node.address;
    let ports = [
        (*port > 0).then(|| ("port", node.client_port(false))),
        (*tls_port > 0).then(|| ("tls-port", node.client_port(true))),
    ];
    let ports = ports.into_iter().flatten();
    reply.map(6 + ports.clone().count() + usize::from(!hostname.is_empty()));
    let mut field = |name: &str, value: &str| {
        reply.bulk_str(name);
        reply.bulk_str(value);
    };
    field("id", name);
    field("ip", address.ip);
    field("endpoint", address.endpoint(config));
    if !hostname.is_empty() {
        field("hostname", hostname);
    }
    field("role", state.role);
    field("health", state.health);
    for (name, port) in ports {
        reply.bulk_str(name);
        reply.int(i64::from(port));
    }
    reply.bulk_str("replication-offset");
    reply.int(state.repl_offset as i64);
}

/// The changing fields of a node in CLUSTER SHARDS.
struct NodeState {
    role: &'static str,
    health: &'static str,
    repl_offset: u64,
}

/// The judgment that all topology commands share. Only the topology can mark a primary as failed.
fn health_of(
    topology: &Topology,
    health: &ClusterHealth,
    name: &NodeId,
    node: &ClusterNode,
) -> ReplicaHealth {
    if node.failed {
        ReplicaHealth::Fail
    } else if topology.is_primary(name) {
        ReplicaHealth::Online
    } else {
        health.replica_health(node.shard_id, name)
    }
}

pub(super) fn links(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let cluster = ctx.server.cluster.node().ok_or(super::DISABLED)?;
    let reply = &mut ctx.client.reply;
    let others =
        cluster.topology().nodes.iter().filter(|(name, node)| *name != cluster.my_id() && !node.failed);
    let others: Vec<_> = others.map(|(name, _)| name).collect();
    reply.array(2 * others.len());
    for (name, direction) in others.iter().flat_map(|name| [(name, "to"), (name, "from")]) {
        reply.map(6);
        for (field, value) in [("direction", direction), ("node", &name[..])] {
            reply.bulk_str(field);
            reply.bulk_str(value);
        }
        reply.bulk_str("create-time");
        reply.int(ctx.server.env.process.started_unix.as_ms());
        reply.bulk_str("events");
        reply.bulk_str(if direction == "to" { "rw" } else { "r" });
        for field in ["send-buffer-allocated", "send-buffer-used"] {
            reply.bulk_str(field);
            reply.int(0);
        }
    }
    Ok(Outcome::Done)
}

pub(super) fn info(ctx: &mut ServerCtx<'_>) -> CmdResult {
    cluster_state(ctx)?;
    let mut info = Info::default();
    info.begin_section("");
    add_info_fields(ctx.server, &mut info);
    let text = info.to_text();
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

/// Adds the fields of CLUSTER INFO, or none outside cluster mode.
pub(crate) fn add_info_fields(server: &Server, info: &mut Info) {
    let Some(cluster) = server.cluster.node() else { return };
    let topology = cluster.topology();
    let assigned = topology.slot_owners.iter().filter(|owner| owner.is_some()).count();
    let failing = cluster.failed_slot_count();
    let is_ok = server.cluster.cluster_failure(&server.config).is_none();
    let size = topology.shard_slots().owners().len();
    let epoch = topology.shards.values().map(|shard| shard.epoch).max().unwrap_or(0);
    let my_epoch = topology.shard_of(cluster.my_id()).map_or(0, |(_, shard)| shard.epoch);
    info.add("cluster_state", InfoValue::state(is_ok, "ok", "fail"));
    info.add("cluster_slots_assigned", assigned);
    info.add("cluster_slots_ok", assigned - failing);
    info.add("cluster_slots_pfail", 0);
    info.add("cluster_slots_fail", failing);
    info.add("cluster_known_nodes", topology.nodes.len());
    info.add("cluster_size", size);
    info.add("cluster_current_epoch", epoch);
    info.add("cluster_my_epoch", my_epoch);
    info.add("cluster_stray_keys", cluster.stray_key_count(&server.keyspace));
    info.add(
        "total_cluster_links_buffer_limit_exceeded",
        cluster.raft_status.dropped_messages.load(Ordering::Relaxed),
    );
    let endpoints = topology.active_migrations().flat_map(|migration| [&migration.source, &migration.target]);
    let migrations = endpoints.filter(|endpoint| Some(endpoint.shard_id) == cluster.shard_id()).count();
    info.add("cluster_slot_migration_active_tasks", migrations);
    let is_trimming = cluster.is_primary() && cluster.has_slots_to_trim();
    info.add("cluster_slot_migration_active_trim_running", u8::from(is_trimming));
    match server.cluster.wait_reason() {
        // redis-py fails to parse the reply if a line has a second colon.
        Some(reason) => info.add("cluster_waiting_for", reason.to_string().replace(':', " ")),
        None => info.add("cluster_id", format!("{:016x}", topology.cluster_id())),
    }
}
