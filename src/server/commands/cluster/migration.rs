//! Commands for atomic slot migration. Valkey 9's CLUSTER MIGRATESLOTS is sent to the source, and Redis 8.4's
//! CLUSTER MIGRATION IMPORT is sent to the target. Both start the same kind of migration.

use super::cluster_state;
use super::info::{format_id, parse_slot};
use super::topology_error;
use crate::cluster::state::ClusterState;
use crate::cluster::state::proposals::Purpose;
use crate::server::ServerCtx;
use aikv_clients::client::ClientRole;
use aikv_cluster::ids::{MigrationId, NodeId, SlotRange};
use aikv_cluster::topology::slot_migration::{MigrationEndpoint, MigrationState, SlotMigration};
use aikv_cluster::topology::{Topology, TopologyChange, slots_in};
use aikv_db::command::Outcome;
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::keyspace::change_log::event;
use aikv_db::keyspace::{DeleteReason, HashedKey, Keyspace};
use aikv_db::resp::Reply;
use aikv_sys::util::hash_slot::{SLOTS, key_slot};
use aikv_sys::util::num;

const NOT_PRIMARY: CmdError = CmdError::new("ERR Slot migrations can only be started on a primary");
const IMPORT_ON_REPLICA: CmdError = CmdError::new("ERR slot migration not allowed on replica.");
const SEVERAL_SOURCES: CmdError = CmdError::new("ERR slots belong to different source nodes");
const ALREADY_OWNER: CmdError = CmdError::new("ERR this node is already the owner of the slot range");
const UNKNOWN_ARGUMENT: CmdError = CmdError::new("ERR unknown argument");
const NO_SLOTS: CmdError = CmdError::new("ERR No slot ranges specified");

/// Parses slot ranges starting at argument `index`, up to the first non-numeric argument, and advances
/// `index` past them.
fn parse_ranges(ctx: &ServerCtx<'_>, index: &mut usize) -> Result<Vec<SlotRange>, CmdError> {
    let mut ranges = Vec::new();
    while ctx.args.try_get(*index).is_some_and(|arg| num::parse_i64(arg).is_some()) {
        let first = parse_slot(ctx.args.get(*index))?;
        let last = parse_slot(ctx.args.try_get(*index + 1).unwrap_or_default())?;
        if first > last {
            let text = format!("ERR start slot number {first} is greater than end slot number {last}");
            return Err(CmdError::text(text));
        }
        ranges.push(SlotRange { first, last });
        *index += 2;
    }
    if ranges.is_empty() { Err(NO_SLOTS) } else { Ok(ranges) }
}

/// Builds a migration of `slots` between the primaries `from` and `to`.
fn new_migration(
    ctx: &mut ServerCtx<'_>,
    from: &NodeId,
    to: &NodeId,
    slots: Vec<SlotRange>,
) -> Result<SlotMigration, CmdError> {
    let now = ctx.server.time.now.unix();
    let cluster = ctx.server.cluster.node_mut().ok_or(super::DISABLED)?;
    let id = MigrationId(cluster.random_id());
    let shard = |name: &NodeId| match cluster.topology().nodes.get(name) {
        Some(node) if cluster.topology().is_primary(name) => {
            Ok(MigrationEndpoint { shard_id: node.shard_id, node_id: name.clone() })
        }
        Some(_) => Err(CmdError::text(format!("ERR Node {name} is not a primary"))),
        None => Err(CmdError::text(format!("ERR Unknown node {name}"))),
    };
    Ok(SlotMigration {
        id,
        source: shard(from)?,
        target: shard(to)?,
        slots,
        attempt: 0,
        state: MigrationState::InProgress,
        start_time: now,
        end_time: now,
    })
}

/// CLUSTER MIGRATESLOTS SLOTSRANGE first last [first last ...] NODE id [SLOTSRANGE ...]
pub(super) fn migrate_slots(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let cluster = cluster_state(ctx)?;
    let my_id = cluster.my_id().clone();
    if !cluster.is_primary() {
        return Err(NOT_PRIMARY);
    }
    let (mut migrations, mut index) = (Vec::new(), 2);
    while index < ctx.args.len() {
        // `valkey-cli` 9.1 sends a NUL byte after the keyword.
        let keyword = ctx.args.get(index);
        if !is_keyword(keyword.strip_suffix(b"\0").unwrap_or(keyword), "slotsrange") {
            return Err(error::SYNTAX);
        }
        index += 1;
        let slots = parse_ranges(ctx, &mut index)?;
        let to = ctx
            .args
            .try_get(index + 1)
            .filter(|_| is_keyword(ctx.args.get(index), "node"))
            .ok_or(error::SYNTAX)?;
        let to = NodeId::from(String::from_utf8_lossy(to).into_owned());
        index += 2;
        migrations.push(new_migration(ctx, &my_id, &to, slots)?);
    }
    super::admin::propose(ctx, TopologyChange::StartMigrations(migrations))
}

/// Returns this shard's migrations, newest first, each with a flag that is true for an export.
fn shard_migrations(ctx: &ServerCtx<'_>) -> Result<Vec<(SlotMigration, bool)>, CmdError> {
    let cluster = cluster_state(ctx)?;
    let Some(shard_id) = cluster.shard_id() else { return Ok(Vec::new()) };
    let newest_first = cluster.topology().migrations.iter().rev();
    let of_shard = newest_first
        .filter(|migration| [migration.source.shard_id, migration.target.shard_id].contains(&shard_id));
    Ok(of_shard.map(|migration| (migration.clone(), migration.source.shard_id == shard_id)).collect())
}

/// Formats even a single slot as a range, because `valkey-cli` finds its migration by this text.
fn ranges_text(migration: &SlotMigration) -> String {
    let ranges = migration.slots.iter().map(|SlotRange { first, last }| format!("{first}-{last}"));
    ranges.collect::<Vec<_>>().join(" ")
}

fn write_strings(reply: &mut Reply, fields: &[(&str, &str)]) {
    for (name, value) in fields {
        reply.bulk_str(name);
        reply.bulk_str(value);
    }
}

fn write_integers(reply: &mut Reply, fields: &[(&str, i64)]) {
    for (name, value) in fields {
        reply.bulk_str(name);
        reply.int(*value);
    }
}

pub(super) fn get_migrations(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let all = shard_migrations(ctx)?;
    let remaining = cluster_state(ctx)?.migrations().and_then(|running| running.export_progress());
    let reply = &mut ctx.client.reply;
    reply.array(all.len());
    for (migration, is_export) in &all {
        let progress = remaining.filter(|(id, _)| *id == migration.id);
        let state = if migration.state == MigrationState::InProgress {
            "replicating"
        } else {
            migration.state.as_str()
        };
        reply.map(12);
        write_strings(
            reply,
            &[
                ("name", &format_id(migration.id)),
                ("operation", if *is_export { "EXPORT" } else { "IMPORT" }),
                ("slot_ranges", &ranges_text(migration)),
                ("target_node", &migration.target.node_id),
                ("source_node", &migration.source.node_id),
            ],
        );
        let times =
            [("create_time", migration.start_time.as_ms()), ("last_update_time", migration.end_time.as_ms())];
        write_integers(reply, &times.map(|(name, ms)| (name, ms / 1000)));
        write_integers(reply, &[("last_ack_time", migration.end_time.as_ms() / 1000)]);
        write_strings(
            reply,
            &[("state", state), ("message", error_message(ctx.server.cluster.node(), migration))],
        );
        let bytes = progress.map_or(0, |(_, bytes)| bytes as i64);
        write_integers(reply, &[("cow_size", 0), ("remaining_repl_size", bytes)]);
    }
    Ok(Outcome::Done)
}

fn error_message<'a>(node: Option<&'a ClusterState>, migration: &SlotMigration) -> &'a str {
    match migration.state {
        MigrationState::Failed => "The slot ownership or one of the two shards changed during the migration",
        MigrationState::InProgress | MigrationState::Cancelled => {
            node.and_then(|node| node.slot_migrations.last_error(migration.id)).unwrap_or_default()
        }
        MigrationState::Succeeded => "",
    }
}

/// Proposes canceling this shard's active migrations that match `filter`. Returns their number.
fn cancel(ctx: &mut ServerCtx<'_>, filter: impl Fn(&SlotMigration, bool) -> bool) -> Result<usize, CmdError> {
    let all = shard_migrations(ctx)?.into_iter();
    let all = all.filter(|(migration, is_export)| {
        migration.state == MigrationState::InProgress && filter(migration, *is_export)
    });
    let migration_ids: Vec<MigrationId> = all.map(|(migration, _)| migration.id).collect();
    let (count, time) = (migration_ids.len(), ctx.server.time.now.unix());
    if let Some(cluster) = ctx.server.cluster.node_mut().filter(|_| count > 0) {
        cluster.propose(TopologyChange::CancelMigrations { migration_ids, time });
    }
    Ok(count)
}

pub(super) fn cancel_migrations(ctx: &mut ServerCtx<'_>) -> CmdResult {
    cancel(ctx, |_, is_export| is_export)?;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

/// CLUSTER MIGRATION IMPORT first last [...] | CANCEL <ID id | ALL> | STATUS <ID id | ALL>
pub(super) fn migration_command(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let arg = ctx.args.get(2);
    if is_keyword(arg, "import") {
        return import(ctx);
    }
    let id = match (ctx.args.try_get(3), ctx.args.try_get(4)) {
        (Some(id), Some(name)) if is_keyword(id, "id") && ctx.args.len() == 5 => {
            Some(String::from_utf8_lossy(name).to_lowercase())
        }
        (Some(all), None) if is_keyword(all, "all") => None,
        (Some(filter), _) if is_keyword(filter, "id") || is_keyword(filter, "all") => {
            return Err(error::wrong_arity("cluster|migration"));
        }
        _ => return Err(UNKNOWN_ARGUMENT),
    };
    let is_selected = |migration: &SlotMigration| id.as_ref().is_none_or(|id| *id == format_id(migration.id));
    if is_keyword(arg, "cancel") {
        let count = cancel(ctx, |migration, _| is_selected(migration))?;
        ctx.client.reply.len_int(count);
        return Ok(Outcome::Done);
    }
    if !is_keyword(arg, "status") {
        return Err(UNKNOWN_ARGUMENT);
    }
    let all: Vec<_> =
        shard_migrations(ctx)?.into_iter().filter(|(migration, _)| is_selected(migration)).collect();
    let reply = &mut ctx.client.reply;
    reply.array(all.len());
    for (migration, is_export) in &all {
        let state = match migration.state {
            MigrationState::InProgress => "streaming",
            MigrationState::Succeeded => "completed",
            MigrationState::Cancelled => "canceled",
            MigrationState::Failed => "failed",
        };
        let end_ms =
            if migration.state == MigrationState::InProgress { 0 } else { migration.end_time.as_ms() };
        reply.map(12);
        write_strings(
            reply,
            &[
                ("id", &format_id(migration.id)),
                ("slots", &ranges_text(migration)),
                ("source", &migration.source.node_id),
                ("dest", &migration.target.node_id),
                ("operation", if *is_export { "migrate" } else { "import" }),
                ("state", state),
                ("last_error", error_message(ctx.server.cluster.node(), migration)),
            ],
        );
        let start_ms = migration.start_time.as_ms();
        write_integers(reply, &[("retries", migration.attempt as i64), ("create_time", start_ms)]);
        write_integers(reply, &[("start_time", start_ms), ("end_time", end_ms), ("write_pause_ms", 0)]);
    }
    Ok(Outcome::Done)
}

/// Returns the primary from which this node can import `slots`, or the error that Redis gives.
fn import_source(cluster: &ClusterState, slots: &[SlotRange]) -> Result<NodeId, CmdError> {
    if !cluster.is_primary() {
        return Err(IMPORT_ON_REPLICA);
    }
    let mut source = None;
    for slot in slots_in(slots) {
        let owner = cluster.topology().primary_of_slot(slot);
        let owner = owner.ok_or_else(|| CmdError::text(format!("ERR slot has no owner: {slot}")))?;
        if *source.get_or_insert(owner) != owner {
            return Err(SEVERAL_SOURCES);
        }
    }
    source.filter(|source| *source != cluster.my_id()).cloned().ok_or(ALREADY_OWNER)
}

fn import(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let mut slots: Vec<SlotRange> = Vec::new();
    for range in super::admin::slot_ranges(ctx, 3)? {
        match slots.last_mut() {
            Some(previous) if previous.last + 1 == range.first => previous.last = range.last,
            _ => slots.push(range),
        }
    }
    let cluster = cluster_state(ctx)?;
    let (source, my_id) = (import_source(cluster, &slots)?, cluster.my_id().clone());
    let migration = new_migration(ctx, &source, &my_id, slots)?;
    let name = format_id(migration.id);
    let change = TopologyChange::StartMigrations(vec![migration]);
    if ctx.server.unit.deny_blocking {
        // This reply cannot report that the proposal was rejected, so validate the change on a copy.
        let mut topology = Topology::clone(cluster_state(ctx)?.topology());
        topology.apply(topology.version + 1, &change).map_err(topology_error)?;
        ctx.server.cluster.expect_node().propose(change);
        ctx.client.reply.bulk_str(&name);
    } else {
        // A client that finds no active migration after the reply concludes that the slots have moved.
        super::admin::propose_and_block(ctx, Purpose::Migration(ctx.client.id, name), change);
    }
    Ok(Outcome::Done)
}

/// CLUSTER TRIMSLOTS: deletes all keys in the given slots. A primary propagates this command after a
/// migration. An ordinary client may not trim a slot that this node serves, or a slot whose keys are hidden
/// because of a migration.
pub(super) fn trim_slots(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let mut index = 4;
    if !is_keyword(ctx.args.get(2), "ranges") {
        return Err(error::SYNTAX);
    }
    let ranges = parse_ranges(ctx, &mut index)?;
    if index < ctx.args.len() || num::parse_i64(ctx.args.get(3)) != i64::try_from(ranges.len()).ok() {
        return Err(error::SYNTAX);
    }
    let slots: Vec<u16> = slots_in(&ranges).collect();
    if ctx.client.role == ClientRole::Internal && !ctx.server.cluster.is_enabled() {
        replay_trim(&mut ctx.server.keyspace, &slots);
        ctx.client.reply.ok();
        return Ok(Outcome::Done);
    }
    let cluster = super::sharded_state(ctx)?;
    if matches!(ctx.client.role, ClientRole::Normal | ClientRole::Script)
        && let Some(slot) = slots
            .iter()
            .find(|slot| cluster.owns_or_imports(**slot) || cluster.invisible_slots().contains(slot))
    {
        return Err(CmdError::text(format!("ERR Slot {slot} is served or being migrated by this node")));
    }
    ctx.log_change(&[]);
    ctx.server.if_node(|node, cluster_ctx| node.delete_slot_keys(cluster_ctx, &slots));
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

/// Applies CLUSTER TRIMSLOTS when `aikv undo` or `aikv restore` replays the log of a node. Without a cluster,
/// the keys are not stored by slot, so this visits all of them.
fn replay_trim(keyspace: &mut Keyspace, slots: &[u16]) {
    let mut is_trimmed = vec![false; usize::from(SLOTS)];
    for slot in slots {
        is_trimmed[usize::from(*slot)] = true;
    }
    let trimmed = keyspace.entries(0).filter(|entry| is_trimmed[usize::from(key_slot(entry.key()))]);
    let keys: Vec<Box<[u8]>> = trimmed.map(|entry| entry.key().into()).collect();
    for key in keys {
        keyspace.remove(0, HashedKey::new(&key), DeleteReason::Server);
        keyspace.record_write(0, &key, event::DEL);
    }
}
