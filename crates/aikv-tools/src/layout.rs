//! Uses INFO and CLUSTER NODES to find the primaries of a server or cluster, and the slots that each primary
//! owns.

use super::ToolResult;
use crate::connection::{Address, AddressKind, Connection};
use aikv_sys::util::hash_slot::SLOTS;
use std::ops::RangeInclusive;

/// The reply of INFO.
#[derive(Clone)]
pub(super) struct Info(String);

impl From<String> for Info {
    fn from(reply: String) -> Info {
        Info(reply)
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct KeyCounts {
    pub keys: u64,
    /// Number of keys that have a TTL, plus the number of hashes that have a field with a TTL.
    pub volatile: u64,
    /// Number of keys that were evicted so far.
    pub evicted: u64,
    /// Number of keys and hash fields that have expired so far.
    pub expired: u64,
}

impl Info {
    pub(super) fn fetch(connection: &mut Connection) -> ToolResult<Info> {
        Ok(Info(connection.call(&[b"INFO"])?.into_text()))
    }

    /// Fetches the fields about search, which the default sections of AiKv lack.
    pub(super) fn fetch_search(connection: &mut Connection) -> ToolResult<Info> {
        Ok(Info(connection.try_call(&[b"INFO", b"modules"])?.into_text()))
    }

    /// Returns the value of a field, or an empty string if it is missing.
    pub(super) fn field(&self, name: &str) -> &str {
        self.values(name).next().unwrap_or_default()
    }

    /// Returns the values of a field that can repeat.
    pub(super) fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    /// Returns the value of a field, or 0 if it is missing.
    pub(super) fn number(&self, name: &str) -> u64 {
        self.field(name).parse().unwrap_or(0)
    }

    pub(super) fn is_aikv(&self) -> bool {
        !self.field("aikv_version").is_empty()
    }

    /// In an exempt database, `maxmemory_policy` hides the policy of the other databases.
    pub(super) fn eviction_policy(&self) -> &str {
        match self.field("configured_eviction_policy") {
            "" => self.field("maxmemory_policy"),
            policy => policy,
        }
    }

    pub(super) fn repl_offset(&self) -> u64 {
        self.number("master_repl_offset")
    }

    /// Returns true if the data has changed since `earlier`. A save lowers the counter, and expiry leaves it.
    pub(super) fn has_writes_since(&self, earlier: &Info) -> bool {
        self.number("rdb_changes_since_last_save") > earlier.number("rdb_changes_since_last_save")
    }

    /// Returns true if a pause has held since `earlier`. A service port keeps the connection when the leader
    /// changes, which ends the pause.
    pub(super) fn is_still_paused(&self, earlier: &Info) -> bool {
        !self.has_writes_since(earlier) && self.field("run_id") == earlier.field("run_id")
    }

    /// Returns the connected replicas, without tools such as an import, which announce no port.
    pub(super) fn replica_addresses(&self) -> impl Iterator<Item = Address> {
        self.0.lines().filter_map(|line| {
            let (host, rest) = line.strip_prefix("slave")?.split_once(":ip=")?.1.split_once(",port=")?;
            let port = rest.split(',').next()?.parse().ok().filter(|port| *port != 0)?;
            Some(Address { host: host.to_owned(), port })
        })
    }

    /// Returns the address of a replica's primary.
    pub(super) fn primary_address(&self) -> Option<Address> {
        let port = self.field("master_port").parse().ok()?;
        Some(Address { host: self.field("master_host").to_owned(), port })
    }

    pub(super) fn is_primary(&self) -> bool {
        self.field("role") == "master"
    }

    /// Returns true on any port of a standby cluster.
    pub(super) fn is_standby(&self) -> bool {
        !self.field("standby_source").is_empty()
    }

    /// Returns true while the server waits for its replicas or a successor, before it exits.
    pub(super) fn is_shutting_down(&self) -> bool {
        !self.field("shutdown_in_milliseconds").is_empty()
    }

    /// Returns the offset up to which this server shares the history `replid`, or `None` for another history.
    pub(super) fn end_of_history(&self, replid: &str) -> Option<u64> {
        if self.field("master_replid") == replid {
            return Some(self.repl_offset());
        }
        self.number("second_repl_offset").checked_sub(1).filter(|_| self.field("master_replid2") == replid)
    }

    /// Returns the databases that have keys.
    pub(super) fn databases(&self) -> impl Iterator<Item = u64> {
        self.0.lines().filter_map(|line| line.strip_prefix("db")?.split_once(":keys=")?.0.parse().ok())
    }

    pub(super) fn key_counts(&self) -> KeyCounts {
        let expired =
            ["expired_keys", "expired_subkeys", "expired_fields"].map(|name| self.number(name)).iter().sum();
        let mut counts = KeyCounts { evicted: self.number("evicted_keys"), expired, ..KeyCounts::default() };
        for db in self.databases() {
            for (name, value) in self.field(&format!("db{db}")).split(',').filter_map(|s| s.split_once('=')) {
                match name {
                    "keys" => counts.keys += value.parse().unwrap_or(0),
                    "expires" | "subexpiry" | "keys_with_volatile_items" => {
                        counts.volatile += value.parse().unwrap_or(0)
                    }
                    _ => {}
                }
            }
        }
        counts
    }
}

/// A standalone server, or the primary of a shard.
#[derive(Clone, Debug)]
pub(super) struct Primary {
    /// The node ID. Empty for a standalone server.
    pub id: String,
    pub address: Address,
    /// The configuration epoch. 0 for a standalone server.
    pub epoch: u64,
    slots: Vec<RangeInclusive<u16>>,
}

impl Primary {
    /// Returns the standalone server at `address` that has taken over from this one.
    pub(super) fn at(&self, address: Address) -> Primary {
        Primary { address, ..self.clone() }
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = u16> {
        self.slots.iter().cloned().flatten()
    }

    pub(super) fn slot_ranges(&self) -> &[RangeInclusive<u16>] {
        &self.slots
    }

    pub(super) fn has_slot(&self, slot: u16) -> bool {
        self.slots.iter().any(|range| range.contains(&slot))
    }

    pub(super) fn has_slots(&self) -> bool {
        !self.slots.is_empty()
    }
}

/// The primaries of a cluster as one node sees them. A standalone server is one primary with all slots.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    pub is_cluster: bool,
    /// The cluster refuses requests that span slots. A node port in HA mode accepts them.
    pub is_sharded: bool,
    pub is_valkey: bool,
    /// Sorted by node ID.
    pub primaries: Vec<Primary>,
    /// All nodes of a cluster, including the replicas.
    pub nodes: Vec<Node>,
    /// A slot that the node is migrating or importing.
    open_slot: Option<String>,
}

/// A line of CLUSTER NODES.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub id: String,
    /// The address that the node announces.
    pub address: Address,
    /// The ID of the shard's primary, which may be this node.
    pub primary_id: String,
}

impl Node {
    fn parse(line: &str, kind: AddressKind) -> Option<Node> {
        let [id, endpoint, _, primary_id, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let primary_id = if primary_id == "-" { id } else { primary_id }.to_owned();
        Some(Node { id: id.to_owned(), address: parse_endpoint(endpoint, kind)?, primary_id })
    }
}

impl Layout {
    /// Fetches the layout from a server.
    ///
    /// # Errors
    /// Fails if the server takes part in a slot migration, during which a key may be on either node.
    pub(super) fn fetch(connection: &mut Connection) -> ToolResult<Layout> {
        let layout = Layout::fetch_even_if_resharding(connection)?;
        match &layout.open_slot {
            None => Ok(layout),
            Some(slot) => Err(format!(
                "The cluster of {} is resharding (slot {slot}). Wait until that has ended, or run redis-cli \
                 --cluster fix, and run this command again",
                connection.address()
            )),
        }
    }

    pub(super) fn fetch_even_if_resharding(connection: &mut Connection) -> ToolResult<Layout> {
        let address = connection.address().clone();
        let info = Info::fetch(connection)?;
        let is_valkey = info.field("server_name") == "valkey";
        if info.field("cluster_enabled") != "1" {
            let server = Primary { id: String::new(), address, epoch: 0, slots: vec![0..=SLOTS - 1] };
            let (primaries, nodes, open_slot) = (vec![server], Vec::new(), None);
            return Ok(Layout {
                is_cluster: false,
                is_sharded: false,
                is_valkey,
                primaries,
                nodes,
                open_slot,
            });
        }
        let (nodes, kind) = fetch_nodes(connection, &info)?;
        let open = nodes.split_whitespace().find_map(|word| word.strip_prefix('['));
        let open_slot = open.and_then(|open| open.split('-').next()).map(str::to_owned);
        let lines = nodes.lines();
        let nodes: Vec<_> = lines.clone().filter_map(|line| Node::parse(line, kind)).collect();
        // The dialed address is known to work, whereas a Redis node may not know its own. In front of several
        // shards, however, it can be a load balancer, whose next connection would reach another shard.
        let has_shards = nodes.iter().filter(|node| node.id == node.primary_id).count() > 1;
        let own_address = if has_shards && info.is_aikv() { None } else { Some(&address) };
        let mut primaries: Vec<_> = lines.filter_map(|line| parse_primary(line, kind, own_address)).collect();
        primaries.sort_by(|a, b| a.id.cmp(&b.id));
        let is_sharded = !is_ha_mode(connection, &info)?;
        Ok(Layout { is_cluster: true, is_sharded, is_valkey, primaries, nodes, open_slot })
    }

    /// Returns true if slots are moving, or have moved since `earlier`. A failover is no resharding.
    pub(super) fn has_resharded_since(&self, earlier: &Layout) -> bool {
        let is_known = |slots| earlier.owners().any(|(_, known)| known == slots);
        self.open_slot.is_some() || !self.owners().all(|(_, slots)| is_known(slots))
    }

    pub(super) fn owner_of(&self, slot: u16) -> Option<&Primary> {
        self.primaries.iter().find(|primary| primary.has_slot(slot))
    }

    /// Records that `primary` has taken over from the one with the same slots.
    pub(super) fn replace_primary(&mut self, primary: Primary) {
        self.primaries.retain(|old| old.slots != primary.slots);
        self.primaries.push(primary);
        self.primaries.sort_by(|a, b| a.id.cmp(&b.id));
    }

    /// Returns the primary of the shard to which a node belongs.
    pub(super) fn primary_of(&self, node_id: &str) -> Option<&Primary> {
        let node = self.nodes.iter().find(|node| node.id == node_id)?;
        self.primaries.iter().find(|primary| primary.id == node.primary_id)
    }

    /// Returns true if every slot has the same primary in both layouts.
    pub(super) fn has_same_owners(&self, other: &Layout) -> bool {
        self.owners().eq(other.owners())
    }

    fn owners(&self) -> impl Iterator<Item = (&str, &[RangeInclusive<u16>])> {
        let owners = self.primaries.iter().filter(|primary| primary.has_slots());
        owners.map(|primary| (primary.id.as_str(), primary.slots.as_slice()))
    }
}

/// Returns true for any port of a node in HA mode. `info` is the server's default INFO, in which a service
/// port looks like a standalone server.
pub(super) fn is_ha_mode(connection: &mut Connection, info: &Info) -> ToolResult<bool> {
    if !info.is_aikv() || info.field("cluster_enabled") == "1" {
        return Ok(!info.field("service_state").is_empty());
    }
    Ok(!Info(connection.call(&[b"INFO", b"raft"])?.into_text()).field("raft_node_id").is_empty())
}

/// Returns the reply of CLUSTER NODES, and the kind of its addresses. Only AiKv knows the argument INTERNAL.
fn fetch_nodes(connection: &mut Connection, info: &Info) -> ToolResult<(String, AddressKind)> {
    let for_clients = connection.call(&[b"CLUSTER", b"NODES"])?.into_text();
    let internal = if info.is_aikv() {
        connection.call(&[b"CLUSTER", b"NODES", b"INTERNAL"])?.into_text()
    } else {
        for_clients.clone()
    };
    let reply_for = |kind| if kind == AddressKind::Client { &for_clients } else { &internal };
    let kind = connection.address_kind(|kind| {
        reply_for(kind).lines().filter_map(|line| Some(Node::parse(line, kind)?.address)).collect()
    });
    Ok((reply_for(kind).clone(), kind))
}

/// Parses `IP:PORT@CLUSTER_PORT[,HOSTNAME[,...]]`.
fn parse_endpoint(endpoint: &str, kind: AddressKind) -> Option<Address> {
    let address = Address::parse(endpoint.split('@').next()?)?;
    let hostname = endpoint.split(',').nth(1).filter(|name| kind == AddressKind::Client && !name.is_empty());
    Some(Address { host: hostname.map_or(address.host, str::to_owned), port: address.port })
}

/// Parses a line of CLUSTER NODES. `own_address` replaces the address of the node that sent the reply.
/// Returns `None` for a replica, and for a primary that has no slots and cannot be reached.
fn parse_primary(line: &str, kind: AddressKind, own_address: Option<&Address>) -> Option<Primary> {
    const EPOCH_FIELD: usize = 6;
    /// Index of the first slot range in the line.
    const SLOTS_FIELD: usize = 8;
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [id, endpoint, flags, ..] = fields[..] else { return None };
    let has_flag = |flag: &str| flags.split(',').any(|found| found == flag);
    let parse_range = |text: &&str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse::<u16>().ok()?.min(SLOTS - 1))
    };
    let slots: Vec<_> = fields.iter().skip(SLOTS_FIELD).filter_map(parse_range).collect();
    let is_unreachable = ["fail", "noaddr", "handshake"].into_iter().any(has_flag);
    if !has_flag("master") || (slots.is_empty() && is_unreachable) {
        return None;
    }
    let address = match own_address {
        Some(address) if has_flag("myself") => address.clone(),
        _ => parse_endpoint(endpoint, kind)?,
    };
    Some(Primary { id: id.to_owned(), address, epoch: fields.get(EPOCH_FIELD)?.parse().ok()?, slots })
}
