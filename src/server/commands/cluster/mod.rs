//! The CLUSTER command, plus ASKING, READONLY and READWRITE. Outside cluster mode these commands return an
//! error, which clients use to detect the mode. As in Redis, even CLUSTER HELP returns that error. However,
//! CLUSTER MEET, INVITE, ADDSLOTS and ADDSLOTSRANGE can switch an empty standalone server to cluster mode
//! instead of returning the error. As in Valkey, CLUSTER KEYSLOT works in every mode.
//!
//! - `info`: subcommands that report the cluster's state.
//! - `admin`: subcommands that change the topology.
//! - `migration`: atomic slot migration.
//! - `raft`: CLUSTER RAFT and INFO raft.
//! - `slot_stats`: CLUSTER SLOT-STATS.

mod admin;
mod info;
mod migration;
pub(crate) mod raft;
mod scan;
mod slot_stats;

pub(crate) use info::{add_info_fields, parse_slot};

use crate::cluster::route_error::{DISABLED, topology_error};
use crate::cluster::route_error::{DISABLED_TEXT, USE_FAILOVER};
use crate::cluster::state::ClusterState;
use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::client::AdmissionFlags;
use aikv_db::command::Outcome;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::{Acl, DbAccess, Deprecated, Flags, SPEC, Scope, Spec, access, key};

const TOPOLOGY_WRITE: Flags =
    Flags::ADMIN.with(Flags::STALE).with(Flags::NO_ASYNC_LOADING).with(Flags::WITHOUT_USERS);
const TOPOLOGY_READ: Flags = Flags::LOADING.with(Flags::STALE).with(Flags::WITHOUT_USERS);
const SLOT_KEYS_READ: Flags = Flags::STALE.with(Flags::REVEALS_DATA);
const ADMIN: Flags = Flags::ADMIN.with(TOPOLOGY_READ);
const CLIENT: Flags = Flags::FAST.with(TOPOLOGY_READ);

/// Command tip for replies that differ between nodes.
const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];

/// Defaults shared by all specs in this file.
const CLUSTER: Spec = Spec {
    scope: Some(Scope::Node),
    service_port_error: Some(DISABLED_TEXT),
    group: "cluster",
    since: "3.0.0",
    ..SPEC
};

const O_SLOTS: &str = "O(N) where N is the number of slots specified.";
const O_NODES: &str = "O(N) where N is the number of nodes.";

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "asking",
            arity: 1,
            flags: Flags::FAST,
            acl: Acl::CONNECTION,
            usage: "",
            summary: "Marks the next command as following an ASK redirect.",
            ..CLUSTER
        },
        ServerHandler::Server(asking),
    ),
    (
        Spec {
            name: "readonly",
            arity: 1,
            flags: CLIENT,
            acl: Acl::CONNECTION,
            usage: "",
            summary: "Allows the connection to read from a cluster replica.",
            ..CLUSTER
        },
        ServerHandler::Server(readonly),
    ),
    (
        Spec {
            name: "readwrite",
            arity: 1,
            flags: CLIENT,
            acl: Acl::CONNECTION,
            usage: "",
            summary: "Reverts READONLY.",
            ..CLUSTER
        },
        ServerHandler::Server(readwrite),
    ),
    (
        Spec {
            name: "cluster",
            arity: -2,
            flags: Flags::CONTAINER,
            summary: "Inspects and changes the nodes and the slots of a cluster.",
            complexity: "Depends on subcommand.",
            ..CLUSTER
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "cluster|addslots",
            arity: -3,
            flags: TOPOLOGY_WRITE,
            usage: "slot [slot ...]",
            summary: "Assigns hash slots to this node.",
            complexity: O_SLOTS,
            ..CLUSTER
        },
        ServerHandler::Server(admin::add_slots),
    ),
    (
        Spec {
            name: "cluster|addslotsrange",
            arity: -4,
            flags: TOPOLOGY_WRITE,
            since: "7.0.0",
            usage: "start-slot end-slot [start-slot end-slot ...]",
            summary: "Assigns ranges of hash slots to this node.",
            complexity: O_SLOTS,
            ..CLUSTER
        },
        ServerHandler::Server(admin::add_ranges),
    ),
    (
        Spec {
            name: "cluster|bumpepoch",
            arity: 2,
            flags: TOPOLOGY_WRITE,
            usage: "",
            summary: "Returns the config epoch unchanged.",
            tips: NONDETERMINISTIC,
            ..CLUSTER
        },
        ServerHandler::Server(admin::bump_epoch),
    ),
    (
        Spec {
            name: "cluster|cancelslotmigrations",
            arity: 2,
            flags: TOPOLOGY_WRITE,
            since: "valkey 9.0.0",
            usage: "",
            summary: "Cancels the atomic slot migrations from this shard.",
            databases: DbAccess::All,
            ..CLUSTER
        },
        ServerHandler::Server(migration::cancel_migrations),
    ),
    (
        Spec {
            name: "cluster|count-failure-reports",
            arity: 3,
            flags: ADMIN,
            usage: "node-id",
            summary: "Returns 1 if a node is marked as failed, and 0 otherwise.",
            complexity: "O(N) where N is the number of failure reports.",
            tips: NONDETERMINISTIC,
            ..CLUSTER
        },
        ServerHandler::Server(info::failure_reports),
    ),
    (
        Spec {
            name: "cluster|countkeysinslot",
            arity: 3,
            flags: SLOT_KEYS_READ,
            usage: "slot",
            summary: "Counts the keys in a slot.",
            databases: DbAccess::Selected,
            ..CLUSTER
        },
        ServerHandler::Server(info::count_keys_in_slot),
    ),
    (
        Spec {
            name: "cluster|delslots",
            arity: -3,
            flags: TOPOLOGY_WRITE,
            usage: "slot [slot ...]",
            summary: "Unassigns hash slots.",
            complexity: O_SLOTS,
            ..CLUSTER
        },
        ServerHandler::Server(admin::remove_slots),
    ),
    (
        Spec {
            name: "cluster|delslotsrange",
            arity: -4,
            flags: TOPOLOGY_WRITE,
            since: "7.0.0",
            usage: "start-slot end-slot [start-slot end-slot ...]",
            summary: "Unassigns ranges of hash slots.",
            complexity: O_SLOTS,
            ..CLUSTER
        },
        ServerHandler::Server(admin::remove_ranges),
    ),
    (
        Spec {
            name: "cluster|failover",
            service_port_error: Some(USE_FAILOVER),
            arity: -2,
            flags: TOPOLOGY_WRITE,
            usage: "[FORCE | TAKEOVER]",
            summary: "Promotes a replica to primary of its shard.",
            ..CLUSTER
        },
        ServerHandler::Server(admin::failover),
    ),
    (
        Spec {
            name: "cluster|flushslot",
            arity: -3,
            flags: Flags::WRITE.with(Flags::ADMIN).with(Flags::NO_ASYNC_LOADING).with(Flags::WRITES_ALL_KEYS),
            acl: Acl::KEYSPACE,
            since: "valkey 9.0.0",
            usage: "slot [ASYNC | SYNC]",
            summary: "Deletes all keys in a hash slot.",
            complexity: "O(N) where N is the number of keys in the slot.",
            ..CLUSTER
        },
        ServerHandler::Server(admin::delete_slot_keys),
    ),
    (
        Spec {
            name: "cluster|flushslots",
            arity: 2,
            flags: TOPOLOGY_WRITE,
            usage: "",
            summary: "Unassigns all slots of this node.",
            ..CLUSTER
        },
        ServerHandler::Server(admin::flush_slots),
    ),
    (
        Spec {
            name: "cluster|forget",
            arity: -3,
            flags: TOPOLOGY_WRITE,
            usage: "node-id [FORCE]",
            summary: "Removes a node from the cluster.",
            ..CLUSTER
        },
        ServerHandler::Server(admin::forget),
    ),
    (
        Spec {
            name: "cluster|getkeysinslot",
            arity: 4,
            // A resharding tool would take a filtered reply for all keys of the slot.
            flags: SLOT_KEYS_READ.with(Flags::READS_ALL_KEYS),
            usage: "slot count",
            summary: "Returns the names of keys in a hash slot.",
            complexity: "O(N) where N is the number of keys requested.",
            tips: NONDETERMINISTIC,
            databases: DbAccess::Selected,
            ..CLUSTER
        },
        ServerHandler::Server(info::get_keys_in_slot),
    ),
    (
        Spec {
            name: "cluster|getslotmigrations",
            arity: 2,
            flags: TOPOLOGY_READ,
            since: "valkey 9.0.0",
            usage: "",
            summary: "Lists the atomic slot migrations to and from this shard.",
            tips: NONDETERMINISTIC,
            ..CLUSTER
        },
        ServerHandler::Server(migration::get_migrations),
    ),
    (
        Spec {
            name: "cluster|help",
            arity: 2,
            flags: TOPOLOGY_READ,
            since: "5.0.0",
            usage: "",
            summary: "Describes the subcommands.",
            ..CLUSTER
        },
        ServerHandler::Server(info::help),
    ),
    (
        Spec {
            name: "cluster|invite",
            arity: -3,
            flags: TOPOLOGY_WRITE
                .with(Flags::SENSITIVE)
                .with(Flags::SKIP_SLOWLOG)
                .with(Flags::NO_AUTH)
                .with(Flags::NOSCRIPT)
                .with(Flags::NO_MULTI),
            usage: "<CHALLENGE | PROVE nonce proofs | REQUEST nonce request>",
            summary: "Internal command that nodes send to each other during CLUSTER MEET.",
            since: "aikv 0.1.0",
            ..CLUSTER
        },
        ServerHandler::Server(admin::invite),
    ),
    (
        Spec {
            name: "cluster|info",
            arity: 2,
            flags: TOPOLOGY_READ,
            usage: "",
            summary: "Returns the state of the cluster.",
            tips: NONDETERMINISTIC,
            ..CLUSTER
        },
        ServerHandler::Server(info::info),
    ),
    (
        Spec {
            name: "cluster|keyslot",
            scope: None,
            service_port_error: None,
            arity: 3,
            flags: TOPOLOGY_READ,
            usage: "key",
            summary: "Returns the hash slot of a key.",
            complexity: "O(N) where N is the length of the key.",
            ..CLUSTER
        },
        ServerHandler::Server(info::key_slot),
    ),
    (
        Spec {
            name: "cluster|links",
            arity: 2,
            flags: TOPOLOGY_READ,
            since: "7.0.0",
            usage: "",
            summary: "Lists the links to other nodes.",
            complexity: O_NODES,
            tips: NONDETERMINISTIC,
            ..CLUSTER
        },
        ServerHandler::Server(info::links),
    ),
    (
        Spec {
            name: "cluster|meet",
            arity: -4,
            flags: TOPOLOGY_WRITE,
            usage: "ip port [cluster-bus-port]",
            summary: "Joins this node and another node into one cluster.",
            ..CLUSTER
        },
        ServerHandler::Server(admin::meet),
    ),
    (
        Spec {
            name: "cluster|migrateslots",
            arity: -7,
            flags: TOPOLOGY_WRITE,
            since: "valkey 9.0.0",
            usage: "SLOTSRANGE start-slot end-slot [start-slot end-slot ...] NODE node-id",
            summary: "Atomically migrates hash slots to another shard.",
            complexity: O_SLOTS,
            databases: DbAccess::All,
            ..CLUSTER
        },
        ServerHandler::Server(migration::migrate_slots),
    ),
    (
        Spec {
            name: "cluster|migration",
            arity: -4,
            flags: TOPOLOGY_WRITE,
            since: "8.4.0",
            usage: "<IMPORT start-slot end-slot [start-slot end-slot ...] | CANCEL <ID task-id | ALL> | \
                 STATUS <ID task-id | ALL>>",
            summary: "Starts, cancels or lists atomic slot migrations.",
            complexity: O_SLOTS,
            databases: DbAccess::All,
            ..CLUSTER
        },
        ServerHandler::Server(migration::migration_command),
    ),
    (
        Spec {
            name: "cluster|myid",
            arity: 2,
            flags: TOPOLOGY_READ,
            usage: "",
            summary: "Returns the ID of this node.",
            ..CLUSTER
        },
        ServerHandler::Server(info::my_id),
    ),
    (
        Spec {
            name: "cluster|myshardid",
            arity: 2,
            flags: TOPOLOGY_READ,
            since: "7.2.0",
            usage: "",
            summary: "Returns this node's shard ID.",
            tips: NONDETERMINISTIC,
            ..CLUSTER
        },
        ServerHandler::Server(info::my_shard_id),
    ),
    (
        Spec {
            name: "cluster|nodes",
            arity: -2,
            flags: TOPOLOGY_READ,
            usage: "[INTERNAL]",
            summary: "Lists all nodes and their slots.",
            complexity: O_NODES,
            tips: NONDETERMINISTIC,
            ..CLUSTER
        },
        ServerHandler::Server(info::nodes),
    ),
    (
        Spec {
            name: "cluster|raft",
            scope: Some(Scope::Leader),
            service_port_error: None,
            arity: 2,
            flags: TOPOLOGY_READ,
            summary: "Returns the voters, witnesses and state of each Raft group. Specific to AiKv.",
            complexity: O_NODES,
            tips: NONDETERMINISTIC,
            since: "aikv 0.1.0",
            ..CLUSTER
        },
        ServerHandler::Server(raft::raft),
    ),
    (
        Spec {
            name: "cluster|replicas",
            arity: 3,
            flags: ADMIN,
            since: "5.0.0",
            usage: "node-id",
            summary: "Lists the replicas of a primary.",
            complexity: O_NODES,
            tips: NONDETERMINISTIC,
            ..CLUSTER
        },
        ServerHandler::Server(info::replicas),
    ),
    (
        Spec {
            name: "cluster|replicate",
            arity: -3,
            flags: TOPOLOGY_WRITE,
            usage: "<node-id | NO ONE>",
            summary: "Makes this node a replica of a primary.",
            ..CLUSTER
        },
        ServerHandler::Server(admin::replicate),
    ),
    (
        Spec {
            name: "cluster|reset",
            arity: -2,
            flags: Flags::ADMIN
                .with(Flags::NOSCRIPT)
                .with(Flags::STALE)
                .with(Flags::RESETS_NODE)
                .with(Flags::WITHOUT_USERS),
            usage: "[HARD | SOFT] [FORCE]",
            summary: "Resets this node to an empty single-node cluster.",
            complexity: O_NODES,
            ..CLUSTER
        },
        ServerHandler::Server(admin::reset),
    ),
    (
        Spec {
            name: "cluster|saveconfig",
            arity: 2,
            flags: TOPOLOGY_WRITE,
            usage: "",
            summary: "Does nothing, because the cluster state is always on disk.",
            ..CLUSTER
        },
        ServerHandler::Server(admin::save_config),
    ),
    (
        Spec {
            name: "cluster|set-config-epoch",
            arity: 3,
            flags: TOPOLOGY_WRITE,
            usage: "config-epoch",
            summary: "Accepted on a new node for compatibility; has no effect.",
            ..CLUSTER
        },
        ServerHandler::Server(admin::set_epoch),
    ),
    (
        Spec {
            name: "cluster|setslot",
            arity: -4,
            flags: TOPOLOGY_WRITE,
            usage: "slot <IMPORTING node-id | MIGRATING node-id | NODE node-id | STABLE> [TIMEOUT timeout]",
            summary: "Sets the state or the owner of a slot.",
            ..CLUSTER
        },
        ServerHandler::Server(admin::set_slot),
    ),
    (
        Spec {
            name: "cluster|shards",
            arity: 2,
            flags: TOPOLOGY_READ,
            since: "7.0.0",
            usage: "",
            summary: "Lists the shards and their nodes.",
            complexity: O_NODES,
            tips: NONDETERMINISTIC,
            ..CLUSTER
        },
        ServerHandler::Server(info::shards),
    ),
    (
        Spec {
            name: "cluster|slaves",
            arity: 3,
            flags: ADMIN,
            usage: "node-id",
            summary: "Lists the replicas of a primary (deprecated name).",
            complexity: O_NODES,
            tips: NONDETERMINISTIC,
            deprecated: Some(Deprecated { since: "5.0.0", replaced_by: "`CLUSTER REPLICAS`" }),
            ..CLUSTER
        },
        ServerHandler::Server(info::replicas),
    ),
    (
        Spec {
            name: "cluster|slot-stats",
            arity: -4,
            flags: TOPOLOGY_READ,
            since: "8.2.0",
            usage: "<SLOTSRANGE start-slot end-slot | ORDERBY metric [LIMIT limit] [ASC | DESC]>",
            summary: "Returns key counts and usage statistics per hash slot.",
            complexity: "O(N) where N is the number of slots, or O(N*log(N)) with ORDERBY.",
            tips: &["nondeterministic_output", "request_policy:all_shards"],
            ..CLUSTER
        },
        ServerHandler::Server(slot_stats::slot_stats),
    ),
    (
        Spec {
            name: "cluster|slots",
            arity: 2,
            flags: TOPOLOGY_READ,
            usage: "",
            summary: "Lists the slots and their nodes.",
            complexity: O_NODES,
            tips: NONDETERMINISTIC,
            deprecated: Some(Deprecated { since: "7.0.0", replaced_by: "`CLUSTER SHARDS`" }),
            ..CLUSTER
        },
        ServerHandler::Server(info::slots),
    ),
    (
        Spec {
            name: "cluster|trimslots",
            arity: -6,
            flags: TOPOLOGY_WRITE.with(Flags::WRITE).with(Flags::WRITES_ALL_KEYS),
            usage: "RANGES numranges start-slot end-slot [start-slot end-slot ...]",
            summary: "Deletes the keys in hash slots that this node does not serve.",
            complexity: O_SLOTS,
            since: "aikv 0.1.0",
            ..CLUSTER
        },
        ServerHandler::Server(migration::trim_slots),
    ),
    (
        Spec {
            name: "clusterscan",
            arity: -2,
            flags: Flags::READONLY.with(Flags::LISTS_KEYS).with(Flags::TOUCHES_ARBITRARY_KEYS),
            scope: None,
            acl: Acl::KEYSPACE,
            keys: &[key(1, access::NOT_KEY)],
            since: "valkey 9.1.0",
            summary: "Iterates incrementally over the keys of all shards.",
            complexity: "O(1) per call; O(N) for a full iteration over N keys.",
            usage: "cursor [MATCH pattern] [COUNT count] [TYPE type] [SLOT slot]",
            tips: &["nondeterministic_output", "request_policy:special", "response_policy:special"],
            ..CLUSTER
        },
        ServerHandler::Server(scan::clusterscan),
    ),
];

/// Returns the cluster state, or an error outside cluster mode.
fn cluster_state<'a>(ctx: &'a ServerCtx<'_>) -> Result<&'a ClusterState, CmdError> {
    ctx.server.cluster.node().ok_or(DISABLED)
}

/// Like [`cluster_state`], for the subcommands that need keys to be stored by slot.
fn sharded_state<'a>(ctx: &'a ServerCtx<'_>) -> Result<&'a ClusterState, CmdError> {
    if ctx.server.config.is_ha_mode() {
        return Err(CmdError::new("ERR With cluster-mode ha, keys are not stored by slot"));
    }
    cluster_state(ctx)
}

/// ASKING: allows the next command to access a slot that is being imported. If that command is MULTI, the
/// flag lasts for the whole transaction.
fn asking(ctx: &mut ServerCtx<'_>) -> CmdResult {
    cluster_state(ctx)?;
    ctx.client.set_asking();
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn readonly(ctx: &mut ServerCtx<'_>) -> CmdResult {
    set_replica_reads(ctx, true)
}

fn readwrite(ctx: &mut ServerCtx<'_>) -> CmdResult {
    set_replica_reads(ctx, false)
}

fn set_replica_reads(ctx: &mut ServerCtx<'_>, enabled: bool) -> CmdResult {
    // In standalone mode, READONLY and READWRITE are allowed only for clients with the `redirect` capability.
    // A replica redirects such a client to the primary, and READONLY lets the client read from the replica
    // instead.
    if !ctx.client.active_checks().contains(AdmissionFlags::REDIRECT) {
        cluster_state(ctx)?;
    }
    if let Some(node) = ctx.server.cluster.node_mut().filter(|_| enabled) {
        node.record_observer(ctx.server.time.now.mono());
    }
    ctx.client.flags.readonly = enabled;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}
