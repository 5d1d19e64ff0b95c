//! The CLUSTER command, plus ASKING, READONLY and READWRITE. Outside cluster mode they return an error, by
//! which clients detect the mode; as in Redis, that includes CLUSTER HELP. The exceptions are CLUSTER MEET,
//! INVITE, ADDSLOTS and ADDSLOTSRANGE, which switch an empty standalone server to cluster mode.
//!
//! - `info`: subcommands that report the cluster's state.
//! - `admin`: subcommands that change the topology.
//! - `migration`: atomic slot migration.
//! - `slot_stats`: CLUSTER SLOT-STATS.

mod admin;
mod info;
mod migration;
mod slot_stats;

pub use info::{info_text, parse_slot};

use crate::client::admission_flags;
use crate::command::Outcome;
use crate::command::error::{CmdError, CmdResult};
use crate::command::spec::{Acl, Deprecated, Flags, SPEC, Spec};
use crate::server::cluster::state::ClusterState;
use crate::server::{ServerCtx, ServerFn, ServerHandler};

const TOPOLOGY_WRITE: Flags = Flags::ADMIN.with(Flags::STALE).with(Flags::NO_ASYNC_LOADING);
const TOPOLOGY_READ: Flags = Flags::STALE;
const LOADING: Flags = Flags::LOADING.with(Flags::STALE);
const ADMIN: Flags = Flags::ADMIN.with(Flags::STALE);
const CLIENT: Flags = Flags::FAST.with(Flags::LOADING).with(Flags::STALE);

/// Command tip for replies that differ between nodes.
const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];

/// Defaults shared by all specs in this file.
const CLUSTER: Spec = Spec { group: "cluster", since: "3.0.0", ..SPEC };

const fn command_spec(
    name: &'static str,
    arity: i32,
    flags: Flags,
    usage: &'static str,
    summary: &'static str,
    run: ServerFn,
) -> (Spec, ServerHandler) {
    (Spec { name, arity, flags, usage, summary, ..CLUSTER }, ServerHandler::Server(run))
}

/// Sets the version that introduced the command.
const fn since(version: &'static str, (spec, handler): (Spec, ServerHandler)) -> (Spec, ServerHandler) {
    (Spec { since: version, ..spec }, handler)
}

/// Sets the command tips.
const fn with_tips(
    with_tips: &'static [&'static str],
    (spec, handler): (Spec, ServerHandler),
) -> (Spec, ServerHandler) {
    (Spec { tips: with_tips, ..spec }, handler)
}

/// Sets the documented time complexity.
const fn with_complexity(
    complexity: &'static str,
    (spec, handler): (Spec, ServerHandler),
) -> (Spec, ServerHandler) {
    (Spec { complexity, ..spec }, handler)
}

/// Marks the command as deprecated.
const fn deprecated(
    since: &'static str,
    replaced_by: &'static str,
    (spec, handler): (Spec, ServerHandler),
) -> (Spec, ServerHandler) {
    (Spec { deprecated: Some(Deprecated { since, replaced_by }), ..spec }, handler)
}

/// Puts the command in the `@connection` ACL category.
const fn connection_category((spec, handler): (Spec, ServerHandler)) -> (Spec, ServerHandler) {
    (Spec { acl: Acl::CONNECTION, ..spec }, handler)
}

const O_SLOTS: &str = "O(N) where N is the number of slots specified.";
const O_NODES: &str = "O(N) where N is the number of nodes.";

pub const COMMANDS: &[(Spec, ServerHandler)] = &[
    connection_category(command_spec(
        "asking",
        1,
        Flags::FAST,
        "",
        "Marks the next command as following an ASK redirect.",
        asking,
    )),
    connection_category(command_spec(
        "readonly",
        1,
        CLIENT,
        "",
        "Allows the connection to read from a cluster replica.",
        readonly,
    )),
    connection_category(command_spec("readwrite", 1, CLIENT, "", "Reverts READONLY.", readwrite)),
    (
        Spec {
            name: "cluster",
            arity: -2,
            flags: Flags::CONTAINER,
            summary: "A container for cluster commands.",
            complexity: "Depends on subcommand.",
            ..CLUSTER
        },
        ServerHandler::Container,
    ),
    with_complexity(
        O_SLOTS,
        command_spec(
            "cluster|addslots",
            -3,
            TOPOLOGY_WRITE,
            "slot [slot ...]",
            "Assigns hash slots to this node.",
            admin::add_slots,
        ),
    ),
    with_complexity(
        O_SLOTS,
        since(
            "7.0.0",
            command_spec(
                "cluster|addslotsrange",
                -4,
                TOPOLOGY_WRITE,
                "start-slot end-slot [start-slot end-slot ...]",
                "Assigns ranges of hash slots to this node.",
                admin::add_ranges,
            ),
        ),
    ),
    with_tips(
        NONDETERMINISTIC,
        command_spec(
            "cluster|bumpepoch",
            2,
            TOPOLOGY_WRITE,
            "",
            "Returns the config epoch unchanged.",
            admin::bump_epoch,
        ),
    ),
    since(
        "valkey 9.0.0",
        command_spec(
            "cluster|cancelslotmigrations",
            2,
            TOPOLOGY_WRITE,
            "",
            "Cancels the atomic slot migrations from this shard.",
            migration::cancel_migrations,
        ),
    ),
    with_complexity(
        "O(N) where N is the number of failure reports.",
        with_tips(
            NONDETERMINISTIC,
            command_spec(
                "cluster|count-failure-reports",
                3,
                ADMIN,
                "node-id",
                "Returns 1 if a node is marked as failed, and 0 otherwise.",
                info::failure_reports,
            ),
        ),
    ),
    command_spec(
        "cluster|countkeysinslot",
        3,
        TOPOLOGY_READ,
        "slot",
        "Counts the keys in a slot.",
        info::count_keys_in_slot,
    ),
    with_complexity(
        O_SLOTS,
        command_spec(
            "cluster|delslots",
            -3,
            TOPOLOGY_WRITE,
            "slot [slot ...]",
            "Unassigns hash slots.",
            admin::remove_slots,
        ),
    ),
    with_complexity(
        O_SLOTS,
        since(
            "7.0.0",
            command_spec(
                "cluster|delslotsrange",
                -4,
                TOPOLOGY_WRITE,
                "start-slot end-slot [start-slot end-slot ...]",
                "Unassigns ranges of hash slots.",
                admin::remove_ranges,
            ),
        ),
    ),
    command_spec(
        "cluster|failover",
        -2,
        TOPOLOGY_WRITE,
        "[FORCE | TAKEOVER]",
        "Promotes a replica to primary of its shard.",
        admin::failover,
    ),
    command_spec(
        "cluster|flushslots",
        2,
        TOPOLOGY_WRITE,
        "",
        "Unassigns all slots of this node.",
        admin::flush_slots,
    ),
    command_spec(
        "cluster|forget",
        3,
        TOPOLOGY_WRITE,
        "node-id",
        "Removes a node from the cluster.",
        admin::forget,
    ),
    with_complexity(
        "O(N) where N is the number of keys requested.",
        with_tips(
            NONDETERMINISTIC,
            command_spec(
                "cluster|getkeysinslot",
                4,
                TOPOLOGY_READ,
                "slot count",
                "Returns the names of keys in a hash slot.",
                info::get_keys_in_slot,
            ),
        ),
    ),
    since(
        "valkey 9.0.0",
        with_tips(
            NONDETERMINISTIC,
            command_spec(
                "cluster|getslotmigrations",
                2,
                TOPOLOGY_READ,
                "",
                "Lists the atomic slot migrations to and from this shard.",
                migration::get_migrations,
            ),
        ),
    ),
    since("5.0.0", command_spec("cluster|help", 2, LOADING, "", "Describes the subcommands.", info::help)),
    command_spec(
        "cluster|invite",
        -5,
        TOPOLOGY_WRITE.with(Flags::SENSITIVE),
        "node key nodes [map]",
        "Internal command that nodes send to each other during CLUSTER MEET.",
        admin::invite,
    ),
    with_tips(
        NONDETERMINISTIC,
        command_spec("cluster|info", 2, TOPOLOGY_READ, "", "Returns the state of the cluster.", info::info),
    ),
    with_complexity(
        "O(N) where N is the length of the key.",
        command_spec(
            "cluster|keyslot",
            3,
            TOPOLOGY_READ,
            "key",
            "Returns the hash slot of a key.",
            info::key_slot,
        ),
    ),
    with_complexity(
        O_NODES,
        since(
            "7.0.0",
            with_tips(
                NONDETERMINISTIC,
                command_spec(
                    "cluster|links",
                    2,
                    TOPOLOGY_READ,
                    "",
                    "Lists the links to other nodes.",
                    info::links,
                ),
            ),
        ),
    ),
    command_spec(
        "cluster|meet",
        -4,
        TOPOLOGY_WRITE,
        "ip port [cluster-bus-port]",
        "Joins this node and another node into one cluster.",
        admin::meet,
    ),
    with_complexity(
        O_SLOTS,
        since(
            "valkey 9.0.0",
            command_spec(
                "cluster|migrateslots",
                -7,
                TOPOLOGY_WRITE,
                "SLOTSRANGE start-slot end-slot [start-slot end-slot ...] NODE node-id",
                "Atomically migrates hash slots to another shard.",
                migration::migrate_slots,
            ),
        ),
    ),
    with_complexity(
        O_SLOTS,
        since(
            "8.4.0",
            command_spec(
                "cluster|migration",
                -4,
                TOPOLOGY_WRITE,
                "<IMPORT start-slot end-slot [start-slot end-slot ...] | CANCEL <ID task-id | ALL> | \
                 STATUS <ID task-id | ALL>>",
                "Starts, cancels or lists atomic slot migrations.",
                migration::migration_command,
            ),
        ),
    ),
    command_spec("cluster|myid", 2, TOPOLOGY_READ, "", "Returns the ID of this node.", info::my_id),
    since(
        "7.2.0",
        with_tips(
            NONDETERMINISTIC,
            command_spec(
                "cluster|myshardid",
                2,
                TOPOLOGY_READ,
                "",
                "Returns this node's shard ID.",
                info::my_shard_id,
            ),
        ),
    ),
    with_complexity(
        O_NODES,
        with_tips(
            NONDETERMINISTIC,
            command_spec(
                "cluster|nodes",
                2,
                TOPOLOGY_READ,
                "",
                "Lists all nodes and their slots.",
                info::nodes,
            ),
        ),
    ),
    with_complexity(
        O_NODES,
        since(
            "5.0.0",
            with_tips(
                NONDETERMINISTIC,
                command_spec(
                    "cluster|replicas",
                    3,
                    ADMIN,
                    "node-id",
                    "Lists the replicas of a primary.",
                    info::replicas,
                ),
            ),
        ),
    ),
    command_spec(
        "cluster|replicate",
        3,
        TOPOLOGY_WRITE,
        "node-id",
        "Makes this node a replica of a primary.",
        admin::replicate,
    ),
    with_complexity(
        O_NODES,
        command_spec(
            "cluster|reset",
            -2,
            Flags::ADMIN.with(Flags::NOSCRIPT).with(Flags::STALE),
            "[HARD | SOFT]",
            "Resets this node to an empty single-node cluster.",
            admin::reset,
        ),
    ),
    command_spec(
        "cluster|saveconfig",
        2,
        TOPOLOGY_WRITE,
        "",
        "Does nothing, because the cluster state is always on disk.",
        admin::save_config,
    ),
    command_spec(
        "cluster|set-config-epoch",
        3,
        TOPOLOGY_WRITE,
        "config-epoch",
        "Accepted on a new node for compatibility; has no effect.",
        admin::set_epoch,
    ),
    command_spec(
        "cluster|setslot",
        -4,
        TOPOLOGY_WRITE,
        "slot <IMPORTING node-id | MIGRATING node-id | NODE node-id | STABLE>",
        "Sets the state or the owner of a slot.",
        admin::set_slot,
    ),
    with_complexity(
        O_NODES,
        since(
            "7.0.0",
            with_tips(
                NONDETERMINISTIC,
                command_spec(
                    "cluster|shards",
                    2,
                    LOADING,
                    "",
                    "Lists the shards and their nodes.",
                    info::shards,
                ),
            ),
        ),
    ),
    deprecated(
        "5.0.0",
        "`CLUSTER REPLICAS`",
        with_complexity(
            O_NODES,
            with_tips(
                NONDETERMINISTIC,
                command_spec(
                    "cluster|slaves",
                    3,
                    ADMIN,
                    "node-id",
                    "Lists the replicas of a primary (deprecated name).",
                    info::replicas,
                ),
            ),
        ),
    ),
    with_complexity(
        "O(N) where N is the number of slots, or O(N*log(N)) with ORDERBY.",
        since(
            "8.2.0",
            with_tips(
                &["nondeterministic_output", "request_policy:all_shards"],
                command_spec(
                    "cluster|slot-stats",
                    -4,
                    LOADING,
                    "<SLOTSRANGE start-slot end-slot | ORDERBY metric [LIMIT limit] [ASC | DESC]>",
                    "Returns key counts and usage statistics per hash slot.",
                    slot_stats::slot_stats,
                ),
            ),
        ),
    ),
    deprecated(
        "7.0.0",
        "`CLUSTER SHARDS`",
        with_complexity(
            O_NODES,
            with_tips(
                NONDETERMINISTIC,
                command_spec(
                    "cluster|slots",
                    2,
                    LOADING,
                    "",
                    "Lists the slots and their nodes.",
                    info::slots,
                ),
            ),
        ),
    ),
    with_complexity(
        O_SLOTS,
        since(
            "8.4.0",
            command_spec(
                "cluster|trimslots",
                -6,
                TOPOLOGY_WRITE.with(Flags::WRITE),
                "RANGES numranges start-slot end-slot [start-slot end-slot ...]",
                "Deletes the keys in hash slots that this node does not serve.",
                migration::trim_slots,
            ),
        ),
    ),
];

const DISABLED: CmdError = CmdError::new("ERR This instance has cluster support disabled");

/// Returns the cluster state, or an error outside cluster mode.
fn cluster_state<'a>(ctx: &'a ServerCtx<'_>) -> Result<&'a ClusterState, CmdError> {
    ctx.server.cluster.as_deref().ok_or(DISABLED)
}

/// ASKING: allows the next command to access a slot that is being imported. If that command is MULTI, the
/// flag lasts for the whole transaction.
fn asking(ctx: &mut ServerCtx<'_>) -> CmdResult {
    cluster_state(ctx)?;
    ctx.client.asking_until = ctx.client.commands + 1;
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
    // In standalone mode, the setting applies to clients that have enabled redirects from replicas to the
    // primary.
    if ctx.client.active_checks & admission_flags::REDIRECT == 0 {
        cluster_state(ctx)?;
    }
    ctx.client.readonly = enabled;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}
