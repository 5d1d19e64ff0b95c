//! An entry of the tracking table, in a single allocation.

use aikv_collections::element::HashField;
use aikv_db::client_id::ClientId;
use std::collections::BTreeSet;

/// A client ID in big-endian order, so that the bytes sort like the IDs.
pub(super) type PackedId = [u8; 8];

pub(super) fn pack(id: ClientId) -> PackedId {
    id.get().to_be_bytes()
}

pub(super) fn unpack(id: PackedId) -> ClientId {
    ClientId::new(u64::from_be_bytes(id))
}

/// Returns the sorted IDs that make up the value of an entry.
pub(super) fn packed_ids(entry: &HashField) -> &[PackedId] {
    entry.value().as_chunks().0
}

/// A key that has left the tracking table.
pub struct TrackedKey {
    pub(super) entry: HashField,
    /// The clients of a key that has too many for `entry`, which then holds none.
    pub(super) crowd: BTreeSet<ClientId>,
}

impl TrackedKey {
    /// Returns the name of the key.
    pub fn name(&self) -> &[u8] {
        self.entry.name()
    }

    /// Returns the clients that may have cached the key, in ascending order.
    pub fn clients(&self) -> impl Iterator<Item = ClientId> {
        packed_ids(&self.entry).iter().copied().map(unpack).chain(self.crowd.iter().copied())
    }
}
