//! Cluster request routing, the counterpart of `getNodeByQuery` in Redis. Decides from a request's hash slot
//! whether this node serves it, postpones it, or replies with MOVED, ASK, TRYAGAIN, CROSSSLOT or CLUSTERDOWN.
//! The check is inactive outside cluster mode.

use crate::client::multi::MultiQueue;
use crate::client::{BlockReason, Client, ClientRole};
use crate::command::error::CmdError;
use crate::command::key_specs::{KeyRef, find_keys, single_key_index};
use crate::command::spec::access::NOT_KEY;
use crate::command::spec::{Flags, Spec};
use crate::command::table::Command;
use crate::config::EndpointType;
use crate::keyspace::HashedKey;
use crate::resp::Args;
use crate::server::Server;
use crate::server::cluster::state::ClusterState;
use crate::server::exec::admission::{Rejection, queued_commands};
use aikv_cluster::topology::NodeAddress;
use aikv_sys::util::hash_slot::key_slot;
use std::iter::once;
use std::sync::atomic::Ordering;

const CROSS_SLOT: CmdError = CmdError::new("CROSSSLOT Keys in request don't hash to the same slot");
const TRY_AGAIN: CmdError = CmdError::new("TRYAGAIN Multiple keys request during rehashing of slot");
const CROSS_SLOT_IN_SCRIPT: CmdError =
    CmdError::new("ERR Script attempted to access keys that do not hash to the same slot");
const DOWN: CmdError = CmdError::new("CLUSTERDOWN The cluster is down");
const NO_OWNER: CmdError = CmdError::new("CLUSTERDOWN Hash slot not served");
const NO_PRIMARY: CmdError =
    CmdError::new("CLUSTERDOWN The shard is electing a new primary, try again shortly");
/// How long requests are postponed while the shard elects a primary, before they are rejected.
const ELECTION_WAIT_MS: u64 = 2_000;
/// How long to wait for the topology to name the new primary before redirecting to the Raft leader.
const TOPOLOGY_WAIT_MS: u64 = 150;
/// A script accessed an undeclared key that this node does not serve.
const NOT_LOCAL: CmdError = CmdError::new("ERR Script attempted to access a non local key in a cluster node");
const DOWN_IN_SCRIPT: CmdError =
    CmdError::new("ERR Script attempted to execute a command while the cluster is down");

/// The hash slots that the keys of a request map to.
enum KeySlots {
    None,
    One(u16),
    Multiple,
}

/// How a request uses its slot.
#[derive(Clone, Copy)]
enum SlotAccess {
    Write,
    Read,
    /// Sharded Pub/Sub, which every member of the shard can serve.
    Channel,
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
        match () {
            () if any(|command| command.has_flag(Flags::WRITE)) => SlotAccess::Write,
            () if any(|command| has_shard_channels(command.spec)) => SlotAccess::Channel,
            () => SlotAccess::Read,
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
        keys.clear();
        // Ignore malformed arguments here. The command itself rejects them.
        find_keys(command.spec, &args, &mut keys);
        for (index, _) in &keys {
            let slot = key_slot(args.get(*index));
            if found.is_some_and(|other| other != slot) {
                return KeySlots::Multiple;
            }
            found = Some(slot);
        }
    }
    found.map_or(KeySlots::None, KeySlots::One)
}

/// Returns true for a write without keys, such as FLUSHALL, which may affect every slot.
fn is_keyless_write((command, args): Call<'_>) -> bool {
    command.has_flag(Flags::WRITE) && matches!(slot_of(once((command, args))), KeySlots::None)
}

/// Returns true if the command's key arguments are shard channels.
fn has_shard_channels(spec: &Spec) -> bool {
    spec.keys.first().is_some_and(|key| key.access & NOT_KEY != 0)
}

/// The cluster admission check: rejects or postpones a request that this node cannot serve now.
pub(crate) fn route(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    if !matches!(client.role, ClientRole::Normal | ClientRole::Monitor) {
        return Ok(());
    }
    let request = RoutedRequest { client, command, args };
    let first_key = server.cluster.as_ref().map_or((0, 0), |cluster| cluster.first_key);
    if queued_commands(client, command).is_none_or(MultiQueue::is_empty)
        && first_key.0 > 0
        && single_key_index(command.spec) == Some(first_key.0 as usize)
    {
        let access = if command.has_flag(Flags::WRITE) { SlotAccess::Write } else { SlotAccess::Read };
        return server.route_slot(request, first_key.1, access);
    }
    let slot = match slot_of(request.calls()) {
        KeySlots::None => None,
        KeySlots::Multiple => return Err(Rejection::Error(CROSS_SLOT)),
        KeySlots::One(slot) => Some(slot),
    };
    if let Some(cluster) = &mut server.cluster {
        cluster.script_slot = slot;
    }
    server.route_keyless_write(request)?;
    slot.map_or(Ok(()), |slot| server.route_slot(request, slot, request.access()))
}

impl Server {
    /// Returns true unless `cluster-require-full-coverage` is set and some slot has no working primary.
    pub(crate) fn is_cluster_up(&self) -> bool {
        let has_full_coverage = self.cluster.as_ref().is_some_and(|cluster| cluster.has_full_coverage);
        has_full_coverage || !self.config.cluster_require_full_coverage
    }

    /// Admits a request for `slot`, postpones it, or returns the error to reply with.
    fn route_slot(
        &mut self,
        request: RoutedRequest<'_>,
        slot: u16,
        access: SlotAccess,
    ) -> Result<(), Rejection> {
        let is_up = self.is_cluster_up();
        let Some(cluster) = &mut self.cluster else { return Ok(()) };
        if cluster.is_slot_paused(slot) {
            cluster.has_postponed_clients = true;
            return Err(Rejection::Postpone);
        }
        if is_up && cluster.serves_stable_slot(slot) {
            return Ok(());
        }
        let result =
            self.check_cluster_state(access).and_then(|()| self.check_slot_owner(request, slot, access));
        result.or_else(|error| self.postpone_or_reject(error))
    }

    /// Postpones a write that affects all keys during a cutover, or while it is unclear which node is
    /// primary.
    fn route_keyless_write(&mut self, request: RoutedRequest<'_>) -> Result<(), Rejection> {
        let Some(cluster) = &mut self.cluster else { return Ok(()) };
        let is_primary = cluster.is_primary();
        if (is_primary && !cluster.is_in_cutover()) || !request.calls().any(is_keyless_write) {
            return Ok(());
        }
        if is_primary {
            cluster.has_postponed_clients = true;
            return Err(Rejection::Postpone);
        }
        let may_be_primary =
            cluster.topology.primary_of(cluster.shard).is_none_or(|name| *name == cluster.my_id);
        if may_be_primary { self.postpone_or_reject(NO_PRIMARY) } else { Ok(()) }
    }

    /// Rejects the request with `error`, unless the error is an election in progress. In that case the
    /// request is postponed, for up to [`ELECTION_WAIT_MS`] and only if this node is not partitioned.
    #[cold]
    fn postpone_or_reject(&mut self, error: CmdError) -> Result<(), Rejection> {
        let now_ms = self.time.now.mono_ms();
        if let Some(cluster) = self.cluster.as_mut().filter(|_| error.as_bytes() == NO_PRIMARY.as_bytes())
            && now_ms < *cluster.leaderless_since_ms.get_or_insert(now_ms) + ELECTION_WAIT_MS
            && !cluster.raft_status.is_partitioned.load(Ordering::Relaxed)
        {
            cluster.has_postponed_clients = true;
            return Err(Rejection::Postpone);
        }
        Err(Rejection::Error(error))
    }

    /// Resumes the postponed clients. Their requests are routed again and may be postponed again.
    pub(crate) fn resume_postponed_clients(&mut self) {
        if self.cluster.as_mut().is_some_and(|cluster| std::mem::take(&mut cluster.has_postponed_clients)) {
            self.unblock_postponed_clients();
        }
    }

    /// Returns CLUSTERDOWN if the cluster is down and no option allows this kind of access in that state.
    fn check_cluster_state(&self, access: SlotAccess) -> Result<(), CmdError> {
        let allowed = match access {
            SlotAccess::Write => false,
            SlotAccess::Read => self.config.cluster_allow_reads_when_down,
            SlotAccess::Channel => self.config.cluster_allow_pubsubshard_when_down,
        };
        if allowed || self.is_cluster_up() { Ok(()) } else { Err(DOWN) }
    }

    fn check_slot_owner(
        &self,
        request: RoutedRequest<'_>,
        slot: u16,
        access: SlotAccess,
    ) -> Result<(), CmdError> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        let RoutedRequest { client, command, .. } = request;
        let (topology, owner) = (&cluster.topology, cluster.topology.slot_owners[usize::from(slot)]);
        if owner == 0 {
            return Err(NO_OWNER);
        }
        if !cluster.is_primary() {
            return if owner == cluster.shard {
                self.route_on_replica(cluster, client, slot, access)
            } else {
                Err(self.redirect_to_owner(cluster, slot, client))
            };
        }
        if command.has_flag(Flags::MOVES_KEYS) && cluster.owns_or_imports(slot) {
            return Ok(());
        }
        if owner == cluster.shard {
            let Some(to) = topology.migrating.get(&slot) else { return Ok(()) };
            return match self.missing_keys(request) {
                (0, _) => Ok(()),
                (missing, total) if missing == total => {
                    // Another node may lead its shard by now.
                    let primary = topology.nodes.get(to).and_then(|node| topology.primary_of(node.shard_id));
                    Err(self.redirect("ASK", slot, primary.unwrap_or(to), client))
                }
                _ => Err(TRY_AGAIN),
            };
        }
        if topology.is_importing(slot, cluster.shard)
            && (client.commands < client.asking_until || command.has_flag(Flags::ASKING))
        {
            let (missing, total) = self.missing_keys(request);
            return if total > 1 && missing > 0 { Err(TRY_AGAIN) } else { Ok(()) };
        }
        Err(self.redirect_to_owner(cluster, slot, client))
    }

    /// Routes a request for one of this shard's slots on a replica.
    fn route_on_replica(
        &self,
        cluster: &ClusterState,
        client: &Client,
        slot: u16,
        access: SlotAccess,
    ) -> Result<(), CmdError> {
        let is_replica_read =
            matches!(access, SlotAccess::Read) && client.readonly && !cluster.has_uncommitted_writes;
        let is_stale = cluster.is_stale();
        if is_replica_read && is_stale && !self.config.cluster_allow_reads_when_down {
            return Err(DOWN);
        }
        // A stale replica gets here only with `cluster-allow-reads-when-down`, and then serves data of any
        // age.
        let may_read = matches!(access, SlotAccess::Channel)
            || (is_replica_read && (is_stale || cluster.has_caught_up()));
        match cluster.topology.primary_of(cluster.shard) {
            _ if may_read => Ok(()),
            Some(primary) if *primary != cluster.my_id && cluster.pending_promotion.is_none() => {
                Err(self.redirect("MOVED", slot, primary, client))
            }
            _ => {
                let leader = self.unannounced_leader(cluster);
                Err(leader.map_or(NO_PRIMARY, |to| self.redirect("MOVED", slot, to, client)))
            }
        }
    }

    /// Returns the shard's Raft leader if the topology is late in naming a new primary. This happens when
    /// this node receives messages but its own are lost.
    fn unannounced_leader<'a>(&self, cluster: &'a ClusterState) -> Option<&'a str> {
        let since_ms = cluster.leaderless_since_ms?;
        let leader = cluster.raft_status.leader_id.load(Ordering::Relaxed);
        let is_late = self.time.now.mono_ms() >= since_ms + TOPOLOGY_WAIT_MS;
        let members = &cluster.topology.shards.get(&cluster.shard)?.members;
        members.get(&leader).filter(|name| is_late && **name != cluster.my_id).map(|name| &**name)
    }

    /// Returns the MOVED error for a slot of another shard, or CLUSTERDOWN if that shard has no primary.
    fn redirect_to_owner(&self, cluster: &ClusterState, slot: u16, client: &Client) -> CmdError {
        let primary = cluster.topology.primary_of(cluster.topology.slot_owners[slot as usize]);
        primary.map_or(NO_OWNER, |primary| self.redirect("MOVED", slot, primary, client))
    }

    /// Unblocks the clients that are blocked on keys of a slot that has moved, with MOVED. If the cluster is
    /// down, unblocks all clients blocked on keys, with CLUSTERDOWN.
    pub(crate) fn redirect_blocked_clients(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        let is_up = self.is_cluster_up();
        let moved = |client: &Client| {
            let Some(BlockReason::Keys(waiting)) = client.blocked.as_deref() else { return None };
            let call = (waiting.command, waiting.args.as_args());
            let KeySlots::One(slot) = slot_of(once(call)) else { return None };
            if !is_up {
                return Some((client.id, DOWN));
            }
            (!cluster.owns_or_imports(slot))
                .then(|| (client.id, self.redirect_to_owner(cluster, slot, client)))
        };
        let redirects: Vec<_> = self.clients.iter().filter_map(moved).collect();
        for (id, error) in redirects {
            self.unblock(id, Some(&error));
        }
    }

    /// Returns how many of the request's distinct keys are missing on this node, and their total number.
    fn missing_keys(&self, request: RoutedRequest<'_>) -> (usize, usize) {
        let (mut keys, mut found) = (Vec::<&[u8]>::new(), Vec::<KeyRef>::new());
        for (command, args) in request.calls() {
            found.clear();
            find_keys(command.spec, &args, &mut found);
            found.retain(|(_, access)| access & NOT_KEY == 0);
            keys.extend(found.iter().map(|(index, _)| args.get(*index)));
        }
        keys.sort_unstable();
        keys.dedup();
        // A script's declared keys were present when it started, so only the script itself can have deleted
        // them.
        let run = self.scripting.scripts.run.as_ref().filter(|_| request.client.role == ClientRole::Script);
        let is_declared =
            |key: &[u8]| run.is_some_and(|run| run.keys.iter().any(|declared| **declared == *key));
        let exists = |key: &[u8]| {
            let entry = self.keyspace.peek(0, HashedKey::new(key));
            entry.is_some_and(|entry| entry.expiry().is_none_or(|at| at > self.time.now.wall_ms))
        };
        let is_missing = |key: &&&[u8]| !exists(key) && !is_declared(key);
        (keys.iter().filter(is_missing).count(), keys.len())
    }

    fn redirect(&self, kind: &str, slot: u16, to: &str, client: &Client) -> CmdError {
        let address = self
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.topology.nodes.get(to))
            .map(|node| &node.address);
        let Some(address) = address else { return NO_OWNER };
        let port = address.port_for(client.conn.is_tls);
        CmdError::text(format!("{kind} {slot} {}:{port}", self.endpoint(address)))
    }

    /// Returns the endpoint to give to clients, according to `cluster-preferred-endpoint-type`.
    pub(crate) fn endpoint<'a>(&self, address: &'a NodeAddress) -> &'a str {
        match self.config.cluster_preferred_endpoint_type {
            EndpointType::Ip => &address.host,
            EndpointType::Hostname if address.hostname.is_empty() => "?",
            EndpointType::Hostname => &address.hostname,
            EndpointType::UnknownEndpoint => "",
        }
    }

    /// Records the slot of a starting script and, unless the slot is stable, its declared keys.
    pub(crate) fn record_script_keys(&mut self, command: &Command, args: &Args<'_>) {
        let (Some(cluster), Some(run)) = (&self.cluster, &mut self.scripting.scripts.run) else { return };
        run.slot = cluster.script_slot;
        if run.slot.is_some_and(|slot| !cluster.stable_slots[usize::from(slot)]) {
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
    ) -> Result<(), CmdError> {
        let is_applying = client.role == ClientRole::Primary || self.lifecycle.is_applying();
        let Some(cluster) = self.cluster.as_ref().filter(|_| !is_applying) else { return Ok(()) };
        let request = RoutedRequest { client, command, args };
        let slot = match slot_of(request.calls()) {
            KeySlots::None if command.has_flag(Flags::WRITE) && cluster.is_in_cutover() => {
                return Err(TRY_AGAIN);
            }
            KeySlots::None => return Ok(()),
            KeySlots::Multiple => return Err(CROSS_SLOT_IN_SCRIPT),
            KeySlots::One(slot) => slot,
        };
        let access = request.access();
        if !wrote && self.check_cluster_state(access).is_err() {
            return Err(DOWN_IN_SCRIPT);
        }
        if cluster.is_slot_paused(slot)
            || !(cluster.serves_stable_slot(slot) || self.check_slot_owner(request, slot, access).is_ok())
        {
            return Err(NOT_LOCAL);
        }
        let run = self.scripting.scripts.run.as_mut().filter(|run| run.single_slot);
        let script_slot = run.map_or(slot, |run| *run.slot.get_or_insert(slot));
        if script_slot == slot { Ok(()) } else { Err(CROSS_SLOT_IN_SCRIPT) }
    }
}
