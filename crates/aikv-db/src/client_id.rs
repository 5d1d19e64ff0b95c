//! The two ways to refer to a client. These types are defined outside `aikv-clients`, so that persistence
//! and replication can use them without depending on that crate.

use crate::handle::{Handle, HandleTable};
use std::fmt;

/// The client name of `aikv import --follow`, whose `import-mode` ends with its connections.
pub const IMPORT_CLIENT_NAME: &[u8] = b"aikv-import";

/// A client's ID, as reported by CLIENT ID. IDs increase and are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(u64);

impl ClientId {
    /// The ID of internal clients and of work that the server does by itself. No connection has this ID.
    pub const INTERNAL: ClientId = ClientId(0);
    /// The upper bound for range queries.
    pub const MAX: ClientId = ClientId(u64::MAX);

    /// Wraps a number as shown by CLIENT ID.
    #[inline]
    pub const fn new(id: u64) -> ClientId {
        ClientId(id)
    }

    /// Returns the number that CLIENT ID shows.
    #[inline]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl Default for ClientId {
    fn default() -> ClientId {
        ClientId::INTERNAL
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The kind of the handles that the client registry issues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OfClient {}

/// A client's handle in the client registry and in the tables of connections. A lookup by index is cheaper
/// than one by [`ClientId`]. The index of a removed client finds nothing.
pub type ClientIndex = Handle<OfClient>;

/// A value for some of the clients, and a queue of those clients.
pub type ClientTable<T> = HandleTable<OfClient, T>;
