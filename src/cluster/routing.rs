//! Cluster request routing, the counterpart of `getNodeByQuery` in Redis. Decides from a request's hash slot
//! whether this node serves it, postpones it, or replies with MOVED, ASK, TRYAGAIN, CROSSSLOT or CLUSTERDOWN.
//! The check is inactive outside cluster mode.

use super::address::ShownAddress;
use super::route_error::{Redirect, RouteError};
use super::state::ClusterState;
use super::state::data_state::DataUse;
use crate::cluster::ha::reader_port::check_reader_command;
use crate::cluster::ha::{log_node_port_write, require_node_port};
use crate::cluster::read_rounds::ReadRounds;
use crate::lifecycle::Lifecycle;
use crate::rejection::{Rejection, queued_commands, reveals_data};
use crate::scripting::Scripts;
use aikv_clients::client::multi::MultiQueue;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{BlockReason, Client, ClientRole};
use aikv_cluster::ids::NodeId;
use aikv_config::{Config, WriteAcks};
use aikv_db::command::CmdError;
use aikv_db::command::key_specs::{KeyRef, effective_access, find_keys, single_key_index};
use aikv_db::command::spec::access::{NOT_KEY, RO};
use aikv_db::command::spec::{Flags, Scope, Spec};
use aikv_db::command::table::Command;
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::resp::Args;
use aikv_db::value::timeseries;
use aikv_sys::clock::CachedClock;
use aikv_sys::util::hash_slot::key_slot;
use std::iter::once;
use std::sync::atomic::Ordering;

/// How long requests are postponed while the shard elects a primary, before they are rejected.
const ELECTION_WAIT_MS: u64 = 2_000;
/// How long to wait for the topology to name the new primary before redirecting to the Raft leader.
const TOPOLOGY_WAIT_MS: u64 = 150;

/// The hash slots that the keys of a request map to.
enum KeySlots {
    None,
    One(u16),
    /// Several slots. The value is the slot of the first key.
    Multiple(u16),
}

/// How a request uses its slot.
#[derive(Clone, Copy)]
enum SlotAccess {
    Write,
    Read,
    /// Sharded Pub/Sub, which every member of the shard can serve.
    Channel,
}

/// Describes the distinct keys of a request for a slot that is migrating key by key.
struct KeyCounts {
    /// True if the request writes to a time series whose linked key is missing on this node. A linked key is
    /// the other end of a compaction rule. That key may already be on the other shard of the migration, where
    /// the rule could not update it.
    splits_rule: bool,
    /// Number of keys that do not exist on this node.
    missing: usize,
    total: usize,
}

/// A command and its arguments.
type Call<'a> = (&'a Command, Args<'a>);

/// The request that is being routed.
#[derive(Clone, Copy)]
struct RoutedRequest<'a> {
    client: &'a Client,
    command: &'a Command,
    args: &'a Args<'a>,
}

impl<'a> RoutedRequest<'a> {
    /// Returns the command and, for EXEC, the queued commands.
    fn calls(self) -> impl Iterator<Item = Call<'a>> {
        let queued = queued_commands(self.client, self.command).into_iter().flat_map(MultiQueue::iter);
        once((self.command, *self.args)).chain(queued.map(|(command, args)| -> Call<'a> { (command, args) }))
    }

    fn access(self) -> SlotAccess {
        let any = |predicate: fn(&Command) -> bool| self.calls().any(|(command, _)| predicate(command));
        if any(|command| command.has_flag(Flags::WRITE)) {
            SlotAccess::Write
        } else if any(|command| has_shard_channels(command.spec)) {
            SlotAccess::Channel
        } else {
            SlotAccess::Read
        }
    }
}

/// Computes the hash slot shared by all keys of `calls`.
fn slot_of<'a>(calls: impl Iterator<Item = Call<'a>>) -> KeySlots {
    let mut found: Option<u16> = None;
    let mut keys: Vec<KeyRef> = Vec::new();
    for (command, args) in calls {
        if let Some(index) = single_key_index(command.spec).filter(|_| found.is_none()) {
            found = args.try_get(index).map(key_slot);
            continue;
        }
        if command.has_flag(Flags::NOT_ROUTED) {
            continue;
        }
        keys.clear();
        // Ignore malformed arguments here. The command itself rejects them.
        find_keys(command.spec, &args, &mut keys);
        for (index, _) in &keys {
            let slot = key_slot(args.get(*index));
            if let Some(first) = found.filter(|first| *first != slot) {
                return KeySlots::Multiple(first);
            }
            found = Some(slot);
        }
    }
    found.map_or(KeySlots::None, KeySlots::One)
}

/// Returns true for a write without keys, such as FLUSHALL, which may affect every slot.
fn is_keyless_write(command: &Command, args: Args<'_>) -> bool {
    command.has_flag(Flags::WRITE) && matches!(slot_of(once((command, args))), KeySlots::None)
}

/// Returns true if the command reads, changes or saves the dataset.
fn needs_dataset(command: &Command) -> bool {
    reveals_data(command) || !command.spec.flags.any(Flags::STALE | Flags::LOADING | Flags::HEALTH_CHECK)
}

/// Returns true if the command can read data on a replica. A shard channel is no key.
fn reads_data(command: &Command) -> bool {
    command.spec.flags.any(Flags::READONLY | Flags::SCRIPT_RUNNER | Flags::REVEALS_DATA)
        || !(command.spec.keys.is_empty() || has_shard_channels(command.spec))
}

/// Returns true if the command's key arguments are shard channels.
fn has_shard_channels(spec: &Spec) -> bool {
    spec.flags.has(Flags::PUBSUB) && !spec.keys.is_empty()
}

#[cold]
fn reject(error: RouteError<'_>) -> Rejection {
    Rejection::Error(error.into())
}

/// A node together with the server state that routing reads. Routing runs for every command, so it does not
/// use the larger `ClusterCtx`.
pub(crate) struct Router<'a> {
    pub node: &'a mut ClusterState,
    pub read_rounds: &'a ReadRounds,
    pub config: &'a Config,
    pub time: &'a CachedClock,
    pub keyspace: &'a Keyspace,
    pub lifecycle: &'a Lifecycle,
    pub scripts: &'a mut Scripts,
}

impl ClusterState {
    /// Returns true if every slot has a working primary, or if `cluster-require-full-coverage` is off.
    pub(super) fn is_cluster_up(&self, config: &Config) -> bool {
        self.routing.has_full_coverage() || !config.cluster_require_full_coverage
    }

    /// Returns true if `cluster-consistent-reads` is set on this node or for the cluster. Only then does a
    /// replica turn away the reads that no round can confirm.
    fn has_explicit_consistent_reads(&self, config: &Config) -> bool {
        config.sources.is_consistent_reads_explicit
            || self.topology().settings.options().any(|(name, _)| name == b"cluster-consistent-reads")
    }

    /// Returns the error for a blocked client whose slot is no longer served here.
    pub(crate) fn reroute_blocked(&self, config: &Config, client: &Client) -> Option<RouteError<'_>> {
        let BlockReason::Keys(waiting) = client.blocked.as_deref()? else { return None };
        let call = (waiting.command, waiting.args.as_args());
        let KeySlots::One(slot) = slot_of(once(call)) else { return None };
        if !self.is_cluster_up(config) {
            return Some(RouteError::ClusterDown);
        }
        (!self.owns_or_imports(slot)).then(|| self.redirect_to_owner(config, slot, client))
    }

    /// Returns true if a slot of this shard is migrating to another one, key by key or atomically.
    fn is_moving_away(&self, slot: u16) -> bool {
        !self.routing.is_slot_stable(slot)
            || self.topology().active_migrations().any(|migration| migration.contains(slot))
    }

    /// Returns the MOVED error for a slot of another shard, or CLUSTERDOWN if that shard has no primary.
    fn redirect_to_owner(&self, config: &Config, slot: u16, client: &Client) -> RouteError<'_> {
        let primary = self.topology().primary_of_slot(slot);
        primary.map_or(RouteError::SlotNotServed, |primary| {
            self.redirect(config, RouteError::Moved, slot, primary, client)
        })
    }

    /// Returns a redirect of the given kind to a node, or CLUSTERDOWN if the node is unknown.
    fn redirect<'a>(
        &'a self,
        config: &Config,
        kind: fn(Redirect<'a>) -> RouteError<'a>,
        slot: u16,
        to: &NodeId,
        client: &Client,
    ) -> RouteError<'a> {
        let Some(node) = self.topology().nodes.get(to) else { return RouteError::SlotNotServed };
        let address = ShownAddress::for_client(node, &client.conn);
        kind(Redirect { slot, endpoint: address.endpoint(config), port: address.port })
    }
}

impl Router<'_> {
    /// The cluster admission check: rejects or postpones a request that this node cannot serve now.
    #[inline]
    pub(crate) fn route(
        &mut self,
        client: &Client,
        command: &Command,
        args: &Args<'_>,
    ) -> Result<(), Rejection> {
        if !matches!(client.role, ClientRole::Normal | ClientRole::Monitor) {
            return Ok(());
        }
        if command.has_flag(Flags::MODULE) {
            super::fan_out::check_cluster_scope(self.config, client, command).map_err(Rejection::Error)?;
        }
        let request = RoutedRequest { client, command, args };
        if self.node.must_publishers_wait()
            && request.calls().any(|(command, _)| command.has_flag(Flags::MAY_REPLICATE))
        {
            return Err(Rejection::Wait(WaitCause::Throttle));
        }
        if self.config.is_ha_mode() {
            return self.route_in_ha_mode(request);
        }
        let first_key = self.node.routing.first_key();
        if queued_commands(client, command).is_none_or(MultiQueue::is_empty)
            && let Some((index, slot)) = first_key
            && single_key_index(command.spec) == Some(index)
        {
            let access = if command.has_flag(Flags::WRITE) { SlotAccess::Write } else { SlotAccess::Read };
            return self.route_slot(request, slot, access);
        }
        let slot = match slot_of(request.calls()) {
            KeySlots::None => None,
            KeySlots::Multiple(_) => return Err(reject(RouteError::CrossSlot)),
            KeySlots::One(slot) => Some(slot),
        };
        self.route_request(request, slot)
    }

    /// Routes a blocked command before it runs again on a shard. This can happen between the admission and
    /// the start of another request, so the slots that are cached for that request are neither read nor set.
    /// The command must wait only if its slot is paused.
    pub(crate) fn route_blocked(
        &mut self,
        client: &Client,
        command: &Command,
        args: &Args<'_>,
    ) -> Result<(), Rejection> {
        if self.config.is_ha_mode() {
            return Ok(());
        }
        let request = RoutedRequest { client, command, args };
        let KeySlots::One(slot) = slot_of(request.calls()) else { return Ok(()) };
        if self.node.is_slot_paused(slot) {
            return Err(Rejection::Wait(WaitCause::Routing));
        }
        match self.route_slot(request, slot, request.access()) {
            // The other waits delay only new requests.
            Err(Rejection::Wait(_)) => Ok(()),
            result => result,
        }
    }

    /// Routes a request whose keys are in `slot`, or which has no keys.
    fn route_request(&mut self, request: RoutedRequest<'_>, slot: Option<u16>) -> Result<(), Rejection> {
        self.node.routing.set_script_slot(slot);
        let Some(slot) = slot else { return self.route_keyless_request(request) };
        self.route_keyless_write(request)?;
        self.route_slot(request, slot, request.access())
    }

    /// Rejects a request that the state of the data cannot serve. A request with keys is redirected instead.
    fn route_keyless_request(&mut self, request: RoutedRequest<'_>) -> Result<(), Rejection> {
        if self.node.shard.is_halted() && request.calls().any(|(command, _)| needs_dataset(command)) {
            return Err(reject(
                self.node.shard.halted_index().map_or(RouteError::ClusterDown, RouteError::Halted),
            ));
        }
        self.route_keyless_write(request)?;
        if !self.node.shard.data().allows(DataUse::LocalRead) && reveals_data(request.command) {
            return Err(reject(RouteError::ClusterDown));
        }
        Ok(())
    }

    /// Routes a request with `cluster-mode ha`, where the primary serves any combination of keys.
    fn route_in_ha_mode(&mut self, request: RoutedRequest<'_>) -> Result<(), Rejection> {
        let RoutedRequest { client, command, .. } = request;
        if client.conn.is_reader() {
            return check_reader_command(command).map_err(Rejection::Error);
        }
        // The service port imitates a standalone server, so reject cluster commands. Client libraries use
        // this error to detect standalone mode.
        if client.conn.is_service()
            && let Some(error) = command.spec.service_port_error
        {
            return Err(Rejection::Error(CmdError::new(error)));
        }
        if command.spec.scope == Some(Scope::Node) {
            require_node_port(client, command.spec.name).map_err(Rejection::Error)?;
        }
        if self.node.serves_data() {
            self.check_for_node_port_write(client, command);
            return Ok(());
        }
        if client.conn.is_service() {
            // Leadership is being transferred. Postpone the request, which moves with its session.
            return Err(Rejection::Wait(WaitCause::Routing));
        }
        match slot_of(request.calls()) {
            KeySlots::None => self.route_request(request, None),
            KeySlots::One(slot) | KeySlots::Multiple(slot) => self.route_request(request, Some(slot)),
        }
    }

    /// Logs the first write to a key that bypasses the service port.
    #[inline]
    fn check_for_node_port_write(&mut self, client: &Client, command: &Command) {
        if !client.conn.is_service()
            && command.has_flag(Flags::WRITE)
            && !command.spec.keys.is_empty()
            && !std::mem::replace(&mut self.node.has_logged_node_port_write, true)
        {
            log_node_port_write(self.config, client);
        }
    }

    /// Admits a request for `slot`, postpones it, or returns the error to reply with.
    fn route_slot(
        &mut self,
        request: RoutedRequest<'_>,
        slot: u16,
        access: SlotAccess,
    ) -> Result<(), Rejection> {
        let is_up = self.node.is_cluster_up(self.config);
        if self.node.migrations().is_some_and(|running| running.is_delaying_writes())
            && self.must_wait_for_export(request)
        {
            return Err(Rejection::Wait(WaitCause::Throttle));
        }
        if self.node.is_slot_paused(slot) {
            return Err(Rejection::Wait(WaitCause::Routing));
        }
        if is_up && self.node.serves_stable_slot(slot) {
            return Ok(());
        }
        let mut result =
            self.check_cluster_state(access).and_then(|()| self.check_slot_owner(request, slot, access));
        if result.is_ok() && self.needs_read_round(request) {
            let (client, rounds) = (request.client, self.read_rounds);
            if !self.can_round_confirm(slot) || rounds.has_timed_out() {
                result = Err(self.pass_read_to_primary(client, slot));
            } else if !rounds.confirms(client, self.node, self.lifecycle) {
                return Err(Rejection::Wait(WaitCause::ReadIndex));
            }
        }
        match result {
            Ok(()) => Ok(()),
            Err(RouteError::NoPrimary) => Err(self.wait_for_primary()),
            // Other nodes keep the exact text of Redis.
            Err(RouteError::ClusterDown) if self.node.implicit_mode_hint().is_some() => {
                Err(self.reject_with_reason(RouteError::ClusterDown))
            }
            Err(error) => Err(reject(error)),
        }
    }

    /// Postpones a replica's read until a round has confirmed it. Covers the requests without keys, which
    /// cannot be redirected. The others have passed the same round in [`Router::route_slot`].
    pub(crate) fn confirm_read(
        &self,
        client: &Client,
        command: &Command,
        args: &Args<'_>,
    ) -> Result<(), Rejection> {
        if client.role != ClientRole::Normal
            || client.conn.is_reader()
            || self.config.cluster_write_acks == WriteAcks::Local
            || !self.needs_read_round(RoutedRequest { client, command, args })
            || self.read_rounds.confirms(client, self.node, self.lifecycle)
        {
            Ok(())
        } else if self.read_rounds.has_timed_out() {
            Err(reject(RouteError::Unconfirmed))
        } else {
            Err(Rejection::Wait(WaitCause::ReadIndex))
        }
    }

    /// Returns true if `cluster-consistent-reads` applies to a request.
    fn needs_read_round(&self, request: RoutedRequest<'_>) -> bool {
        self.config.has_consistent_reads()
            && !self.node.is_primary()
            && request.calls().any(|(command, _)| reads_data(command))
            && (self.config.cluster_write_acks == WriteAcks::Quorum
                || self.node.has_explicit_consistent_reads(self.config))
            && !self.serves_reads_while_cut_off()
    }

    /// Returns false if the slot can have acknowledged writes that the shard's committed log lacks.
    fn can_round_confirm(&self, slot: u16) -> bool {
        self.config.cluster_write_acks == WriteAcks::Quorum && !self.node.is_moving_away(slot)
    }

    /// Returns true if `cluster-allow-reads-when-down` applies. A replica that only lags is not cut off.
    fn serves_reads_while_cut_off(&self) -> bool {
        let has_lost_leader =
            || self.read_rounds.has_timed_out() && self.node.raft_status.leader_id().is_none();
        self.config.cluster_allow_reads_when_down && (self.node.is_stale() || has_lost_leader())
    }

    /// Returns true if the request may write to a key whose writers a slot export is delaying.
    #[cold]
    fn must_wait_for_export(&mut self, request: RoutedRequest<'_>) -> bool {
        request.calls().any(|(command, args)| {
            let mut keys: Vec<KeyRef> = Vec::new();
            find_keys(command.spec, &args, &mut keys);
            command.spec.flags.any(Flags::WRITE | Flags::MAY_REPLICATE | Flags::SCRIPT_RUNNER)
                && keys.iter().any(|(index, access)| {
                    effective_access(command.spec, *access) & RO == 0
                        && self.node.postpone_write(args.get(*index))
                })
        })
    }

    /// Handles a write that affects all keys. The write is postponed during the cutover (the final step) of a
    /// slot migration, and while it is unclear which node is primary.
    fn route_keyless_write(&mut self, request: RoutedRequest<'_>) -> Result<(), Rejection> {
        let is_primary = self.node.is_primary();
        if (is_primary && !self.node.is_in_cutover())
            || !request.calls().any(|(command, args)| is_keyless_write(command, args))
        {
            return Ok(());
        }
        if is_primary {
            return Err(Rejection::Wait(WaitCause::Routing));
        }
        let may_be_primary = self.node.recorded_primary().is_none_or(|name| name == self.node.my_id());
        if may_be_primary { Err(self.wait_for_primary()) } else { Ok(()) }
    }

    /// Postpones a request while the shard elects a primary. Rejects the request instead if this node is
    /// partitioned, or once [`ELECTION_WAIT_MS`] has passed.
    #[cold]
    fn wait_for_primary(&mut self) -> Rejection {
        let (now, wait_ms) = (self.time.now.mono(), self.node.raft_status.timing().scale(ELECTION_WAIT_MS));
        if now < self.node.shard.mark_leaderless(now).plus_ms(wait_ms)
            && !self.node.raft_status.is_partitioned.load(Ordering::Relaxed)
        {
            return Rejection::Wait(WaitCause::Routing);
        }
        self.reject_with_reason(RouteError::NoPrimary)
    }

    /// Returns a CLUSTERDOWN error that says why this node's shard is down, or `fallback` if that is unknown.
    #[cold]
    fn reject_with_reason(&self, fallback: RouteError<'_>) -> Rejection {
        let health = self.node.raft_status.health();
        let outage = self.node.shard_id().and_then(|id| self.node.shard_outage(&health, id));
        let details: Vec<&str> =
            outage.as_deref().into_iter().chain(self.node.implicit_mode_hint()).collect();
        if details.is_empty() {
            reject(fallback)
        } else {
            reject(RouteError::DownBecause(&details.join(". ")))
        }
    }

    /// Returns CLUSTERDOWN if the cluster is down and no option allows this kind of access in that state.
    fn check_cluster_state(&self, access: SlotAccess) -> Result<(), RouteError<'static>> {
        let allowed = match access {
            SlotAccess::Write => false,
            SlotAccess::Read => self.config.cluster_allow_reads_when_down,
            SlotAccess::Channel => self.config.cluster_allow_pubsubshard_when_down,
        };
        if allowed || self.node.is_cluster_up(self.config) { Ok(()) } else { Err(RouteError::ClusterDown) }
    }

    fn check_slot_owner(
        &self,
        request: RoutedRequest<'_>,
        slot: u16,
        access: SlotAccess,
    ) -> Result<(), RouteError<'_>> {
        let RoutedRequest { client, command, .. } = request;
        let topology = self.node.topology();
        let owner = topology.owner_of(slot);
        if owner.is_none() {
            return Err(RouteError::SlotNotServed);
        }
        if !self.node.is_primary() {
            return if owner == self.node.shard_id() {
                self.route_on_replica(client, slot, access)
            } else {
                Err(self.node.redirect_to_owner(self.config, slot, client))
            };
        }
        // Also allow MIGRATE for stray keys, which are keys in a slot that this node does not serve.
        // `redis-cli` moves such keys to the slot's owner without first setting the slot to `MIGRATING`.
        let has_keys = || !self.keyspace.is_slot_invisible(slot) && self.keyspace.db(0).slot_len(slot) > 0;
        if command.has_flag(Flags::MOVES_KEYS) && (self.node.owns_or_imports(slot) || has_keys()) {
            return Ok(());
        }
        if owner == self.node.shard_id() {
            let Some(to) = topology.migrating.get(&slot) else { return Ok(()) };
            return match self.count_keys(request) {
                KeyCounts { missing: 0, splits_rule: false, .. } => Ok(()),
                KeyCounts { missing, total, splits_rule: false } if missing == total => {
                    // The target shard's primary may have changed since the migration started.
                    let primary = topology.nodes.get(to).and_then(|node| topology.primary_of(node.shard_id));
                    Err(self.node.redirect(self.config, RouteError::Ask, slot, primary.unwrap_or(to), client))
                }
                _ => Err(RouteError::TryAgain),
            };
        }
        if self.node.is_importing(slot) && (client.is_asking() || command.has_flag(Flags::ASKING)) {
            let KeyCounts { missing, total, splits_rule } = self.count_keys(request);
            return if splits_rule || (total > 1 && missing > 0) {
                Err(RouteError::TryAgain)
            } else {
                Ok(())
            };
        }
        Err(self.node.redirect_to_owner(self.config, slot, client))
    }

    /// Routes a request for one of this shard's slots on a replica.
    fn route_on_replica(&self, client: &Client, slot: u16, access: SlotAccess) -> Result<(), RouteError<'_>> {
        let is_replica_read = matches!(access, SlotAccess::Read)
            && client.flags.readonly
            && self.node.shard.data().allows(DataUse::ReplicaRead);
        let is_stale = self.node.is_stale();
        if is_replica_read && is_stale && !self.config.cluster_allow_reads_when_down {
            return Err(RouteError::ClusterDown);
        }
        match access {
            SlotAccess::Channel => Ok(()),
            _ if !is_replica_read => Err(self.redirect_to_primary(RouteError::Moved, client, slot)),
            // A stale replica gets here only with `cluster-allow-reads-when-down`, and then serves data of
            // any age.
            _ if is_stale || self.node.has_caught_up() => Ok(()),
            _ => Err(self.pass_read_to_primary(client, slot)),
        }
    }

    /// Redirects a READONLY read. After MOVED, a client would reload its slot map and ask a replica again.
    fn pass_read_to_primary(&self, client: &Client, slot: u16) -> RouteError<'_> {
        self.redirect_to_primary(RouteError::Ask, client, slot)
    }

    /// Returns a redirect of the given kind from a replica to its primary.
    fn redirect_to_primary<'a>(
        &'a self,
        kind: fn(Redirect<'a>) -> RouteError<'a>,
        client: &Client,
        slot: u16,
    ) -> RouteError<'a> {
        let is_other =
            |primary: &&NodeId| *primary != self.node.my_id() && self.node.shard.promotion_term().is_none();
        let primary = self.node.recorded_primary().filter(is_other).or_else(|| self.unannounced_leader());
        primary.map_or(RouteError::NoPrimary, |to| self.node.redirect(self.config, kind, slot, to, client))
    }

    /// Returns the shard's Raft leader if the topology is late in naming a new primary. This happens when
    /// this node still receives messages but its outgoing messages are lost.
    fn unannounced_leader(&self) -> Option<&NodeId> {
        let since = self.node.shard.leaderless_since()?;
        let leader = self.node.raft_status.leader_id()?;
        let is_late = self.time.now.mono() >= since.plus_ms(TOPOLOGY_WAIT_MS);
        let members = &self.node.topology().shards.get(&self.node.shard_id()?)?.members;
        members.get(&leader).filter(|name| is_late && *name != self.node.my_id())
    }

    fn count_keys(&self, request: RoutedRequest<'_>) -> KeyCounts {
        let mut keys: Vec<&[u8]> = Vec::new();
        let mut found: Vec<KeyRef> = Vec::new();
        for (command, args) in request.calls() {
            found.clear();
            find_keys(command.spec, &args, &mut found);
            found.retain(|(_, access)| access & NOT_KEY == 0);
            keys.extend(found.iter().map(|(index, _)| args.get(*index)));
        }
        keys.sort_unstable();
        keys.dedup();
        // A script's declared keys never count as missing. They were present when the script started, so only
        // the script itself can have deleted them.
        let run = self.scripts.run.as_ref().filter(|_| request.client.role == ClientRole::Script);
        let is_declared =
            |key: &[u8]| run.is_some_and(|run| run.keys.iter().any(|declared| **declared == *key));
        let exists = |key: &[u8]| {
            let entry = self.keyspace.peek(0, HashedKey::new(key));
            entry.is_some_and(|entry| entry.expiry().is_none_or(|at| at > self.time.now.wall_ms))
        };
        let is_missing = |key: &&&[u8]| !exists(key) && !is_declared(key);
        let has_missing_peer = |key: &&[u8]| {
            let entry = self.keyspace.peek(0, HashedKey::new(key));
            let series = entry.as_ref().and_then(|entry| timeseries::view(entry.hot()?));
            series.is_some_and(|series| series.linked_keys().any(|peer| is_missing(&&peer)))
        };
        // RESTORE-ASKING is exempt from the check for linked keys. MIGRATE moves keys with this command, so
        // the command must be able to replace a series whose linked key is missing.
        let is_client_write =
            matches!(request.access(), SlotAccess::Write) && !request.command.has_flag(Flags::ASKING);
        KeyCounts {
            splits_rule: is_client_write && keys.iter().any(has_missing_peer),
            missing: keys.iter().filter(is_missing).count(),
            total: keys.len(),
        }
    }

    /// Records the slot of a script that is starting. If that slot is `MIGRATING` or is not owned by this
    /// shard, also records the script's declared keys.
    pub(crate) fn record_script_keys(&mut self, command: &Command, args: &Args<'_>) {
        let Some(run) = &mut self.scripts.run else { return };
        run.slot = self.node.routing.script_slot();
        if run.slot.is_some_and(|slot| !self.node.routing.is_slot_stable(slot)) {
            let mut found: Vec<KeyRef> = Vec::new();
            find_keys(command.spec, args, &mut found);
            run.keys = found.iter().map(|(index, _)| args.get(*index).into()).collect();
        }
    }

    /// Checks that a command called by a script may access its keys on this node. Once the script has written
    /// (`wrote`), the cluster state is no longer checked, so that the script is not aborted halfway.
    pub(crate) fn route_in_script(
        &mut self,
        client: &Client,
        command: &Command,
        args: &Args<'_>,
        wrote: bool,
    ) -> Result<(), RouteError<'static>> {
        if client.role == ClientRole::Primary {
            return Ok(());
        }
        if self.config.is_ha_mode() && self.node.serves_data() {
            self.check_for_node_port_write(client, command);
            return Ok(());
        }
        let request = RoutedRequest { client, command, args };
        let slot = match slot_of(request.calls()) {
            KeySlots::None if command.has_flag(Flags::WRITE) && self.node.is_in_cutover() => {
                return Err(RouteError::TryAgain);
            }
            KeySlots::None => return Ok(()),
            KeySlots::Multiple(_) if !self.config.is_ha_mode() => {
                return Err(RouteError::CrossSlotInScript);
            }
            KeySlots::One(slot) | KeySlots::Multiple(slot) => slot,
        };
        let access = request.access();
        if !wrote && self.check_cluster_state(access).is_err() {
            return Err(RouteError::ClusterDownInScript);
        }
        // The script's round covers the whole shard, but admission has checked only the declared slot.
        let is_declared = || self.scripts.run.as_ref().is_some_and(|run| run.slot == Some(slot));
        if self.node.is_slot_paused(slot)
            || (self.needs_read_round(request) && !is_declared() && !self.can_round_confirm(slot))
            || !(self.node.serves_stable_slot(slot) || self.check_slot_owner(request, slot, access).is_ok())
        {
            return Err(RouteError::NotLocalInScript);
        }
        let run = self.scripts.run.as_mut().filter(|run| run.single_slot && !self.config.is_ha_mode());
        let script_slot = run.map_or(slot, |run| *run.slot.get_or_insert(slot));
        if script_slot == slot { Ok(()) } else { Err(RouteError::CrossSlotInScript) }
    }
}
