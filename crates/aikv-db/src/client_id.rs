//! The two ways to refer to a client. These types are defined outside `aikv-clients`, so that persistence
//! and replication can use them without depending on that crate.

use std::fmt;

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

/// A client's position in the client registry and in the table of connections. A lookup by index is cheaper
/// than one by [`ClientId`], but the index is reused after the client has been removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientIndex(usize);

impl ClientIndex {
    /// The index of internal clients, which have no connection and are not in the registry.
    pub const INTERNAL: ClientIndex = ClientIndex(usize::MAX);

    /// Wraps a position in the client registry.
    #[inline]
    pub const fn new(index: usize) -> ClientIndex {
        ClientIndex(index)
    }

    /// Returns the position in the client registry.
    #[inline]
    pub const fn get(self) -> usize {
        self.0
    }
}
