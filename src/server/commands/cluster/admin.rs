//! CLUSTER subcommands that change the topology. The client gets its reply once the change has been applied
//! to this node's copy of the topology.

use super::info::parse_slot;
use super::{DISABLED, cluster_state, sharded_state, topology_error};
use crate::cluster::reset::ResetRequest;
use crate::cluster::state::ClusterState;
use crate::cluster::state::proposals::Purpose;
use crate::server::ServerCtx;
use aikv_clients::client::BlockReason;
use aikv_cluster::ids::{NodeId, ShardId, SlotRange};
use aikv_cluster::meet::auth::{MAX_ARGUMENT_BYTES, MAX_REQUEST_BYTES};
use aikv_cluster::multi_raft::{ClusterRequest, FailoverMode, FailoverOverride, FailoverWait};
use aikv_cluster::topology::{SlotState, TopologyChange, TopologyError};
use aikv_cluster::wal::ResetMode;
use aikv_config::PrimaryAddress;
use aikv_db::command::args::{is_keyword, timeout_in_ms};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::{Outcome, Propagate};
use aikv_db::keyspace::change_log::event;
use aikv_db::keyspace::{DeleteReason, HashedKey};
use aikv_db::resp::OwnedArgs;
use aikv_sys::util::num;

/// Switches a standalone server to cluster mode.
fn ensure_cluster_mode(ctx: &mut ServerCtx<'_>) -> Result<(), CmdError> {
    ctx.server.try_enable_cluster_mode(ctx.client).map_err(CmdError::text)
}

/// Proposes a topology change and blocks the client until the result is known. Inside a transaction, the
/// change is only recorded, and EXEC proposes it and waits. A script cannot wait, so it gets an error.
pub(super) fn propose(ctx: &mut ServerCtx<'_>, change: TopologyChange) -> CmdResult {
    let Some(cluster) = ctx.server.cluster.node_mut() else { return Err(DISABLED) };
    if ctx.server.unit.deny_blocking {
        cluster.transactions.record(change, &ctx.client.reply)?;
    } else {
        propose_and_block(ctx, Purpose::Command(ctx.client.id), change);
    }
    Ok(Outcome::Done)
}

pub(super) fn propose_and_block(ctx: &mut ServerCtx<'_>, purpose: Purpose, change: TopologyChange) {
    ctx.server.cluster.expect_node().propose_for(purpose, change);
    ctx.server.blocked.block(ctx.client, BlockReason::Cluster);
}

/// Returns this node's shard. Fails if the node was removed with `CLUSTER FORGET`, because it then belongs to
/// no shard and cannot change slots.
fn my_shard(ctx: &ServerCtx<'_>) -> Result<ShardId, CmdError> {
    cluster_state(ctx)?.shard_id().ok_or_else(|| topology_error(TopologyError::NodeMoved))
}

fn node_id_arg(ctx: &ServerCtx<'_>, index: usize) -> NodeId {
    string_arg(ctx, index).into()
}

fn string_arg(ctx: &ServerCtx<'_>, index: usize) -> String {
    String::from_utf8_lossy(ctx.args.get(index)).into_owned()
}

// ---- slots ----

/// Parses the slot arguments as sorted single-slot ranges. A repeated slot is an error.
fn single_slots(ctx: &ServerCtx<'_>) -> Result<Vec<SlotRange>, CmdError> {
    let slots: Result<Vec<u16>, CmdError> =
        (2..ctx.args.len()).map(|index| parse_slot(ctx.args.get(index))).collect();
    sorted_disjoint(slots?.into_iter().map(|slot| SlotRange::new(slot, slot)))
}

/// Parses the arguments from index `start` on as sorted ranges. A repeated slot is an error.
pub(super) fn slot_ranges(ctx: &ServerCtx<'_>, start: usize) -> Result<Vec<SlotRange>, CmdError> {
    if !(ctx.args.len() - start).is_multiple_of(2) {
        let name = format!("cluster|{}", string_arg(ctx, 1).to_lowercase());
        return Err(error::wrong_arity(&name));
    }
    let pair = |index: usize| {
        let (first, last) = (parse_slot(ctx.args.get(index))?, parse_slot(ctx.args.get(index + 1))?);
        if first > last {
            let text = format!("ERR start slot number {first} is greater than end slot number {last}");
            return Err(CmdError::text(text));
        }
        Ok(SlotRange { first, last })
    };
    let pairs: Result<Vec<SlotRange>, CmdError> = (start..ctx.args.len()).step_by(2).map(pair).collect();
    sorted_disjoint(pairs?.into_iter())
}

fn sorted_disjoint(ranges: impl Iterator<Item = SlotRange>) -> Result<Vec<SlotRange>, CmdError> {
    let mut ranges: Vec<SlotRange> = ranges.collect();
    ranges.sort_unstable();
    match ranges.windows(2).find(|pair| pair[0].last >= pair[1].first) {
        Some(pair) => Err(CmdError::text(format!("ERR Slot {} specified multiple times", pair[1].first))),
        None => Ok(ranges),
    }
}

pub(super) fn add_slots(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let slots = single_slots(ctx)?;
    ensure_cluster_mode(ctx)?;
    let shard_id = my_shard(ctx)?;
    propose(ctx, TopologyChange::AddSlots { shard_id, slots })
}

pub(super) fn add_ranges(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let slots = slot_ranges(ctx, 2)?;
    ensure_cluster_mode(ctx)?;
    let shard_id = my_shard(ctx)?;
    propose(ctx, TopologyChange::AddSlots { shard_id, slots })
}

pub(super) fn remove_slots(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let shard_id = my_shard(ctx)?;
    let slots = single_slots(ctx)?;
    propose(ctx, TopologyChange::DelSlots { shard_id, slots })
}

pub(super) fn remove_ranges(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let shard_id = my_shard(ctx)?;
    let slots = slot_ranges(ctx, 2)?;
    propose(ctx, TopologyChange::DelSlots { shard_id, slots })
}

pub(super) fn flush_slots(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let shard_id = my_shard(ctx)?;
    if ctx.server.keyspace.has_keys() {
        return Err(CmdError::new("ERR DB must be empty to perform CLUSTER FLUSHSLOTS."));
    }
    let slots = cluster_state(ctx)?.topology().slot_ranges(shard_id);
    propose(ctx, TopologyChange::DelSlots { shard_id, slots })
}

/// Number of keys in each command that propagates CLUSTER FLUSHSLOT.
const FLUSH_BATCH_KEYS: usize = 1024;

/// CLUSTER FLUSHSLOT: deletes the keys one by one, so that search indexes, WATCH and tracking see each of
/// them. Propagates UNLINK.
pub(super) fn delete_slot_keys(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (cluster, slot) = (sharded_state(ctx)?, parse_slot(ctx.args.get(2))?);
    let reason = match (ctx.args.len(), ctx.args.get(ctx.args.len() - 1)) {
        (3, _) => DeleteReason::User,
        (4, mode) if is_keyword(mode, "sync") => DeleteReason::User,
        (4, mode) if is_keyword(mode, "async") => DeleteReason::Unlink,
        _ => return Err(error::SYNTAX),
    };
    let is_migrating = cluster.topology().active_migrations().any(|migration| migration.contains(slot));
    let keyspace = &mut ctx.server.keyspace;
    if is_migrating || keyspace.is_slot_invisible(slot) {
        return Err(CmdError::text(format!("TRYAGAIN Slot {slot} is being migrated")));
    }
    let mut keys = keyspace.db(0).slot_keys(slot, usize::MAX);
    keys.retain(|key| keyspace.remove(0, HashedKey::new(key), reason));
    let mut commands = Vec::new();
    for batch in keys.chunks(FLUSH_BATCH_KEYS) {
        let mut command = OwnedArgs::from_slices(&[b"UNLINK"]);
        for key in batch {
            keyspace.record_write(0, key, event::DEL);
            command.push(key);
        }
        commands.push(command);
    }
    ctx.log_change(&[&slot.to_string()]);
    ctx.propagate = Propagate::As(commands);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

/// Returns the number of arguments of CLUSTER SETSLOT without Valkey's option TIMEOUT, which limits the wait
/// for replicas. The option has no effect, because Raft has committed the change before the reply.
fn count_without_timeout(ctx: &ServerCtx<'_>) -> Result<usize, CmdError> {
    let count = ctx.args.len();
    let Some(index) = (4..count).find(|index| is_keyword(ctx.args.get(*index), "timeout")) else {
        return Ok(count);
    };
    let timeout = ctx.args.try_get(index + 1).ok_or(CmdError::new("ERR Missing timeout value"))?;
    timeout_in_ms(timeout, ctx.server.time.now.wall_ms)?;
    Ok(if index + 2 == count { index } else { count })
}

fn parse_slot_state(ctx: &ServerCtx<'_>) -> Result<SlotState, CmdError> {
    let action = ctx.args.get(3);
    match count_without_timeout(ctx)? {
        4 if is_keyword(action, "stable") => Ok(SlotState::Stable),
        5 if is_keyword(action, "migrating") => Ok(SlotState::Migrating(node_id_arg(ctx, 4))),
        5 if is_keyword(action, "importing") => Ok(SlotState::Importing(node_id_arg(ctx, 4))),
        5 if is_keyword(action, "node") => Ok(SlotState::Owner(node_id_arg(ctx, 4))),
        _ => {
            Err(CmdError::new("ERR Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP"))
        }
    }
}

/// The meaning of `SETSLOT NODE` for the shard that receives it.
enum Assignment {
    /// This shard owns the slot, and keeps it.
    Keep,
    /// This shard owns the slot, and another shard gets it.
    GiveAway,
    /// Another shard owns the slot, and keeps it.
    Confirm,
    /// The slot is not this shard's, and gets a new owner.
    Reassign,
}

impl Assignment {
    /// Returns `None` for another action of SETSLOT, and for an unknown node.
    fn of(cluster: &ClusterState, slot: u16, state: &SlotState) -> Option<Assignment> {
        let SlotState::Owner(node_id) = state else { return None };
        let new_owner = cluster.topology().nodes.get(node_id)?.shard_id;
        let owner = cluster.topology().owner_of(slot);
        let (is_mine, is_unchanged) = (owner == cluster.shard_id(), owner == Some(new_owner));
        Some(match (is_mine, is_unchanged) {
            (true, true) => Assignment::Keep,
            (true, false) => Assignment::GiveAway,
            (false, true) => Assignment::Confirm,
            (false, false) => Assignment::Reassign,
        })
    }
}

/// CLUSTER SETSLOT. The rules that depend on this node's keys are here. `Topology::set_slot` checks the
/// proposal when it is applied, and also rejects an unknown node.
pub(super) fn set_slot(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let cluster = cluster_state(ctx)?;
    let (node_id, topology) = (cluster.my_id().clone(), cluster.topology());
    let slot = parse_slot(ctx.args.get(2))?;
    let state = parse_slot_state(ctx)?;
    if let SlotState::Owner(other) | SlotState::Migrating(other) | SlotState::Importing(other) = &state
        && topology.nodes.contains_key(other)
        && !topology.is_primary(other)
    {
        return Err(CmdError::new("ERR Target node is not a master"));
    }
    let has_keys = || ctx.server.keyspace.db(0).slot_len(slot) > 0;
    match Assignment::of(cluster, slot, &state) {
        Some(Assignment::GiveAway) if has_keys() => Err(CmdError::text(format!(
            "ERR Can't assign hashslot {slot} to a different node while I still hold keys for this hash slot."
        ))),
        // As in Redis, this ends the migration of a slot that has no keys here.
        Some(Assignment::Keep) if topology.migrating.contains_key(&slot) && !has_keys() => {
            propose(ctx, TopologyChange::SetSlot { slot, node_id, state: SlotState::Stable })
        }
        // Resharding tools send the same command to every primary, which needs no further proposal. In a
        // transaction, the topology does not show the changes of the earlier commands yet.
        Some(Assignment::Confirm) if !ctx.server.unit.deny_blocking && cluster.has_current_topology() => {
            ctx.client.reply.ok();
            Ok(Outcome::Done)
        }
        _ => propose(ctx, TopologyChange::SetSlot { slot, node_id, state }),
    }
}

// ---- nodes ----

/// Returns Redis' error for a subcommand with too many arguments.
fn unknown_arguments(ctx: &ServerCtx<'_>) -> CmdError {
    let name = string_arg(ctx, 1);
    CmdError::text(format!(
        "ERR unknown subcommand or wrong number of arguments for '{name}'. Try CLUSTER HELP."
    ))
}

pub(super) fn meet(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.args.len() > 5 {
        return Err(unknown_arguments(ctx));
    }
    let host = string_arg(ctx, 2);
    let port =
        num::parse_i64(ctx.args.get(3)).and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0);
    let cluster_port = match ctx.args.try_get(4) {
        Some(arg) => num::parse_i64(arg).and_then(|port| u16::try_from(port).ok()),
        None => Some(0),
    };
    let Some(port) = port else {
        return Err(CmdError::text(format!("ERR Invalid base port specified: {}", string_arg(ctx, 3))));
    };
    if cluster_port.is_none() {
        return Err(CmdError::text(format!("ERR Invalid bus port specified: {}", string_arg(ctx, 4))));
    }
    if host.parse::<std::net::IpAddr>().is_err() {
        return Err(CmdError::text(format!("ERR Invalid node address specified: {host}:{port}")));
    }
    ctx.server.start_meet(ctx.client, PrimaryAddress { host, port }).map_err(CmdError::text)?;
    Ok(Outcome::Done)
}

/// Returns true if the last argument is FORCE, and its index is at least `first`.
fn ends_with_force(ctx: &ServerCtx<'_>, first: usize) -> bool {
    ctx.args.len() > first && is_keyword(ctx.args.get(ctx.args.len() - 1), "force")
}

pub(super) fn forget(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let is_forced = ends_with_force(ctx, 3);
    if ctx.args.len() - usize::from(is_forced) > 3 {
        return Err(error::wrong_arity("cluster|forget"));
    }
    let cluster = cluster_state(ctx)?;
    let name = node_id_arg(ctx, 2);
    if name == *cluster.my_id() {
        return Err(CmdError::new("ERR I tried hard but I can't forget myself..."));
    }
    if !cluster.topology().is_primary(cluster.my_id())
        && cluster.topology().shard_of(cluster.my_id()).and_then(|(id, _)| cluster.topology().primary_of(id))
            == Some(&name)
    {
        return Err(CmdError::new("ERR Can't forget my master!"));
    }
    if !is_forced {
        cluster.check_can_forget(&name).map_err(|error| CmdError::text(error.to_string()))?;
    }
    if is_forced || ctx.server.unit.deny_blocking || !cluster.topology().nodes.contains_key(&name) {
        return propose(ctx, TopologyChange::ForgetNode(name));
    }
    propose_and_block(ctx, Purpose::Forget(ctx.client.id), TopologyChange::ForgetNode(name));
    Ok(Outcome::Done)
}

pub(super) fn replicate(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let cluster = cluster_state(ctx)?;
    if ctx.args.len() > 3 {
        return replicate_no_one(ctx);
    }
    let (my_id, primary) = (cluster.my_id().clone(), node_id_arg(ctx, 2));
    if !cluster.topology().nodes.contains_key(&primary) {
        return Err(CmdError::text(format!("ERR Unknown node {primary}")));
    }
    if primary == my_id {
        return Err(CmdError::new("ERR Can't replicate myself"));
    }
    if !cluster.topology().is_primary(&primary) {
        return Err(CmdError::new("ERR I can only replicate a master, not a replica."));
    }
    let has_data = ctx.server.keyspace.has_keys();
    if cluster.topology().is_primary(&my_id) && (has_data || cluster.topology().has_slots(my_shard(ctx)?)) {
        let text = "ERR To set a master the node must be empty and without assigned slots.";
        return Err(CmdError::new(text));
    }
    if cluster.topology().shard_of(&primary).map(|(id, _)| id) != cluster.shard_id() {
        let refuse = |error| CmdError::text(format!("ERR {error}. Restart the shard's other nodes first"));
        cluster.check_other_copy(&ctx.server.keyspace).map_err(refuse)?;
    }
    let member_id = ctx.server.cluster.node_mut().ok_or(DISABLED)?.random_member_id();
    propose(ctx, TopologyChange::AddReplica { node_id: my_id, primary_id: primary, member_id })
}

/// CLUSTER REPLICATE NO ONE. A member of a Raft group cannot become the primary of a new shard in one step.
fn replicate_no_one(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.args.len() != 4 || !is_keyword(ctx.args.get(2), "no") || !is_keyword(ctx.args.get(3), "one") {
        return Err(error::SYNTAX);
    }
    let cluster = cluster_state(ctx)?;
    if !cluster.topology().is_primary(cluster.my_id()) {
        let text = "ERR To turn a replica into an empty primary, send it CLUSTER RESET SOFT, and then add it \
            again with CLUSTER MEET";
        return Err(CmdError::new(text));
    }
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

/// CLUSTER FAILOVER: blocks the client until this node is the primary or the attempt has failed.
pub(super) fn failover(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let has_option = |option: &str| ctx.args.len() == 3 && is_keyword(ctx.args.get(2), option);
    let (is_forced, is_takeover) = (has_option("force"), has_option("takeover"));
    let can_block = !ctx.server.unit.deny_blocking;
    let cluster = ctx.server.cluster.node_mut().ok_or(DISABLED)?;
    if ctx.args.len() > 3 {
        return Err(error::wrong_subcommand(&ctx.args));
    }
    if ctx.args.len() == 3 && !is_forced && !is_takeover {
        return Err(error::SYNTAX);
    }
    // TAKEOVER is also allowed on a primary, because the operator may need TAKEOVER on that node to restore
    // the quorum of the metadata group.
    if cluster.is_primary() && !is_takeover {
        return Err(topology_error(TopologyError::AlreadyPrimary));
    }
    if cluster.has_failed_primary() && !is_forced && !is_takeover {
        return Err(CmdError::new("ERR Master is down or failed, please use CLUSTER FAILOVER FORCE"));
    }
    if !can_block {
        return Err(CmdError::new("ERR CLUSTER FAILOVER is not allowed inside a transaction"));
    }
    let proposal_id = cluster.proposals.add(Purpose::Command(ctx.client.id));
    let timeout_us = cluster.manual_failover_timeout_us(&ctx.server.config);
    let overrides = if is_forced {
        FailoverOverride::RunningCommand
    } else if ctx.server.config.cluster_ignore_replicated_acl {
        FailoverOverride::Unfitness
    } else {
        FailoverOverride::Nothing
    };
    cluster.send(ClusterRequest::Failover(if is_takeover {
        FailoverMode::Takeover(proposal_id)
    } else {
        FailoverMode::Elect(FailoverWait { proposal_id, timeout_us, overrides })
    }));
    ctx.server.blocked.block(ctx.client, BlockReason::Cluster);
    Ok(Outcome::Done)
}

pub(super) fn reset(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let node = cluster_state(ctx)?;
    let is_forced = ends_with_force(ctx, 2);
    let arg_count = ctx.args.len() - usize::from(is_forced);
    if arg_count > 3 {
        return Err(unknown_arguments(ctx));
    }
    let mode = match ctx.args.try_get(2).filter(|_| arg_count == 3) {
        None => ResetMode::Soft,
        Some(arg) if is_keyword(arg, "soft") => ResetMode::Soft,
        Some(arg) if is_keyword(arg, "hard") => ResetMode::Hard,
        Some(_) => return Err(error::SYNTAX),
    };
    node.check_can_reset(&ctx.server.config, &ctx.server.keyspace, mode).map_err(CmdError::new)?;
    if node.has_pending_reset() && !is_forced {
        return Err(CmdError::new("ERR A reset is already in progress on this node; wait for its result"));
    }
    let request = ResetRequest { mode, is_forced };
    if ctx.server.unit.deny_blocking {
        ctx.server
            .cluster
            .node_mut()
            .ok_or(DISABLED)?
            .transactions
            .record_reset(request, &ctx.client.reply)?;
        return Ok(Outcome::Done);
    }
    let purpose = Purpose::Command(ctx.client.id);
    ctx.server.if_node(|node, cluster_ctx| node.begin_reset(cluster_ctx, request, purpose));
    ctx.server.blocked.block(ctx.client, BlockReason::Cluster);
    Ok(Outcome::Done)
}

/// CLUSTER SAVECONFIG: a no-op, because topology changes are persisted before they are acknowledged.
pub(super) fn save_config(ctx: &mut ServerCtx<'_>) -> CmdResult {
    cluster_state(ctx)?;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

/// CLUSTER SET-CONFIG-EPOCH: validates its argument as Redis does and changes nothing. The cluster assigns
/// epochs itself.
pub(super) fn set_epoch(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let cluster = cluster_state(ctx)?;
    let is_single_node = cluster.topology().nodes.len() == 1 || cluster.transactions.has_reset();
    if num::parse_i64(ctx.args.get(2)).is_none_or(|epoch| epoch < 0) {
        return Err(CmdError::text(format!("ERR Invalid config epoch specified: {}", string_arg(ctx, 2))));
    }
    if !is_single_node {
        let text = "ERR The user can assign a config epoch only when the node does not know any other node.";
        return Err(CmdError::new(text));
    }
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

pub(super) fn bump_epoch(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let cluster = cluster_state(ctx)?;
    let epoch = cluster.topology().shard_of(cluster.my_id()).map_or(0, |(_, shard)| shard.epoch);
    ctx.client.reply.simple(&format!("STILL {epoch}"));
    Ok(Outcome::Done)
}

/// CLUSTER INVITE: the receiving side of the `CLUSTER MEET` handshake (see `cluster::meet`).
pub(super) fn invite(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let is_request = is_keyword(ctx.args.get(2), "request");
    let limit = |index: usize| if is_request && index == 4 { MAX_REQUEST_BYTES } else { MAX_ARGUMENT_BYTES };
    if ctx.args.len() > 5 {
        return Err(error::SYNTAX);
    }
    if (2..ctx.args.len()).any(|index| ctx.args.get(index).len() > limit(index)) {
        return Err(CmdError::new("ERR CLUSTER INVITE argument is too long"));
    }
    let args: Vec<String> = (2..ctx.args.len()).map(|index| string_arg(ctx, index)).collect();
    let is_step = |name: &str| is_keyword(args[0].as_bytes(), name);
    let reply = match &args[1..] {
        [] if is_step("challenge") => Ok(ctx.server.cluster.meets_mut().invite_challenge(ctx.client)),
        [nonce, proofs] if is_step("prove") => ctx.server.with_cluster(|cluster, cluster_ctx| {
            cluster.meets_mut().invite_prove(cluster_ctx, ctx.client, nonce, proofs)
        }),
        [nonce, sealed] if is_step("request") => ctx.server.invite_request(ctx.client, nonce, sealed),
        _ => return Err(error::SYNTAX),
    };
    ctx.client.reply.simple(&reply.map_err(CmdError::new)?);
    Ok(Outcome::Done)
}
