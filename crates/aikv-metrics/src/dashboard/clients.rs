//! The rows of the dashboard's lists of clients and hosts.

use crate::HttpAccess;
use aikv_clients::client::{Client, ClientRole, Clients};
use aikv_sys::clock::MonoMs;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Client, user and library names are truncated to this length, because they can be arbitrarily long.
const TEXT_MAX_BYTES: usize = 64;
const MAX_LISTED_HOSTS: usize = 5;

/// The connections from one host.
#[derive(Serialize)]
pub struct HostRow {
    /// An IP address, or the path of the Unix socket.
    pub host: String,
    /// Includes the connections that followers relay to this node, but not those that this node relays.
    pub connections: usize,
}

/// Returns the hosts with the most connections, in descending order. Visits all clients.
pub fn busiest_hosts(clients: &Clients) -> Vec<HostRow> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for (host, _port) in clients.iter().filter_map(|client| client.conn.addr.rsplit_once(':')) {
        *counts.entry(host).or_default() += 1;
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, connections)| Reverse(*connections));
    counts.truncate(MAX_LISTED_HOSTS);
    counts.into_iter().map(|(host, connections)| HostRow { host: host.to_owned(), connections }).collect()
}

/// One row of the table of clients.
#[derive(Serialize)]
pub struct ClientRow {
    id: u64,
    /// `None` unless `HttpAccess::show_keys` is set. That flag protects client identities as well as key
    /// names.
    identity: Option<ClientIdentity>,
    /// `None` for an ordinary client that is not waiting for anything.
    state: Option<&'static str>,
    last_command: Option<&'static str>,
    commands: u64,
    idle_s: u64,
    memory_bytes: usize,
}

#[derive(Serialize)]
struct ClientIdentity {
    address: String,
    name: String,
    user: String,
    library: String,
}

impl ClientRow {
    /// Describes a client, without the details that `access` hides.
    pub fn new(client: &Client, now: MonoMs, access: &HttpAccess) -> ClientRow {
        ClientRow {
            id: client.id.get(),
            identity: access.show_keys.then(|| ClientIdentity {
                address: client.conn.addr.clone(),
                name: shorten(&client.info.name),
                user: client.user().map(|user| shorten(&user.name)).unwrap_or_default(),
                library: shorten(&client.info.lib_name),
            }),
            state: state_name(client),
            last_command: client.last_command.map(|command| command.spec.name),
            commands: client.completed_commands(),
            idle_s: now.ms_since(client.info.last_active_at) / 1000,
            memory_bytes: client.memory_bytes(),
        }
    }
}

fn state_name(client: &Client) -> Option<&'static str> {
    let states = [
        (client.role == ClientRole::Replica, "replica"),
        (client.role == ClientRole::Primary, "primary"),
        (client.role == ClientRole::Monitor, "monitor"),
        (client.blocked.is_some(), "blocked"),
        (client.subscriptions.is_some(), "subscribed"),
        (client.multi.is_some(), "in MULTI"),
    ];
    states.into_iter().find_map(|(applies, name)| applies.then_some(name))
}

fn shorten(text: &[u8]) -> String {
    let start = String::from_utf8_lossy(&text[..text.len().min(TEXT_MAX_BYTES)]);
    if text.len() > TEXT_MAX_BYTES { format!("{start}…") } else { start.into_owned() }
}
