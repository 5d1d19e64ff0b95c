//! Requests that cover the keys of all shards, such as a search. The node to which the client is connected is
//! the *coordinator*. The coordinator sends each primary a request for the slots of its shard, and collects
//! one *part* of the result from each primary.
//!
//! Every request names its slots, and a primary returns a part only if it serves all of those slots. Each key
//! therefore appears in exactly one part, even if the nodes have different topologies. The requests and the
//! parts are opaque here. See "Requests to all shards" in `docs/design/sharding.md`.
//!
//! This file defines the messages, and the checks that a primary makes on a request. `gather` is the
//! coordinator's state machine.

mod gather;
#[cfg(test)]
mod tests;

use crate::byte_string::ByteString;
use crate::ids::{GatherId, NodeId, Revision, ShardId, SlotRange};
use crate::topology::slot_migration::ranges_contain;
use crate::topology::{Topology, slots_in};
use bytes::Bytes;
pub use gather::{Audience, Gather, GatherError, Outgoing};
use serde::{Deserialize, Serialize};

/// Interval at which a node reports that it is still working on a request.
pub const PROGRESS_INTERVAL_MS: u64 = 250;

/// Matches a response to its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId {
    /// The gather that sent the request.
    pub gather: GatherId,
    /// Numbers the requests that one [`Gather`] sends. The numbering continues across retries.
    pub seq: u64,
}

/// The keys that a request covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// No keys. The receiver need not be a primary. The receiver responds with an empty part once its
    /// definitions have reached the request's revision.
    Node,
    /// Like [`Scope::Node`], but the revision is that of the shared users and options.
    Settings,
    /// The keys of slots that the receiver's shard owns.
    Owned(Vec<SlotRange>),
    /// The keys that have moved to the receiver's shard in a key-by-key migration. These are all keys of the
    /// slot except those in `covered`, which the migration's source has already included in its own part.
    Imported {
        /// The migrating slot, as a range of one slot.
        slot: SlotRange,
        /// The names of the keys to leave out.
        covered: Vec<ByteString>,
    },
}

/// How a node schedules the work for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pacing {
    /// In time slices, between which the node serves its clients.
    Sliced,
    /// In one step, so that no key or slot can move in the meantime.
    Atomic,
}

/// A coordinator's request, without its payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The keys that the receiver must cover.
    pub scope: Scope,
    /// The revision of the topology's definitions, such as search indexes. All parts must be computed under
    /// this revision.
    pub revision: Revision,
    /// Whether the receiver may compute its part in several steps.
    pub pacing: Pacing,
}

/// A slot that is migrating key by key. The fields describe the moment at which the migration's source
/// computed its part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSlot {
    /// The migrating slot, as a range of one slot.
    pub slot: SlotRange,
    pub(crate) target: NodeId,
    /// The keys that the source still had.
    pub covered: Vec<ByteString>,
}

/// The reason why a node cannot serve a request now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// The node is not serving as the primary of its shard.
    #[error("is not serving as a primary")]
    NotPrimary,
    /// The node's shard does not hold all slots of the scope.
    #[error("is moving slots")]
    SlotsMoved,
    /// The node has another revision of the index definitions than the coordinator.
    #[error("has other index definitions")]
    OtherRevision,
    /// The node has too many requests in progress.
    #[error("has too many requests in progress")]
    Overloaded,
}

/// The meaning of a [`FanOutMessage`] and of its payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Body {
    /// The payload describes the work.
    Request(Request),
    /// The node is still working on the request.
    Progress,
    /// The coordinator should start over.
    Refused(Refusal),
    /// The payload is an error for the client.
    Failed,
    /// The payload is the node's part of the result.
    Part {
        /// The slots of the scope that are migrating away key by key.
        open_slots: Vec<OpenSlot>,
    },
}

/// A message between a coordinator and the main thread of another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FanOutMessage {
    /// The request to which the message belongs.
    pub id: RequestId,
    /// The kind of message, which determines the meaning of the payload.
    pub body: Body,
    /// On the wire, the payload follows the JSON encoding of the other fields.
    #[serde(skip)]
    pub payload: Bytes,
}

impl Scope {
    /// Returns the slots of the scope. Empty if it has no keys.
    pub fn slots(&self) -> &[SlotRange] {
        match self {
            Scope::Node | Scope::Settings => &[],
            Scope::Owned(ranges) => ranges,
            Scope::Imported { slot, .. } => std::slice::from_ref(slot),
        }
    }

    /// Checks that the primary of `shard_id` can cover this scope. Returns the slots that are migrating away
    /// key by key, with empty lists of keys for the caller to fill in.
    ///
    /// # Errors
    /// Returns [`Refusal::SlotsMoved`] if the shard does not hold all slots of the scope.
    pub fn check(&self, topology: &Topology, shard_id: ShardId) -> Result<Vec<OpenSlot>, Refusal> {
        let is_owned = |slot: u16| topology.owner_of(slot) == Some(shard_id);
        // If the import has finished, refuse a slot that is already migrating to yet another shard, because
        // some of its keys may have left this shard again.
        let is_imported = |slot: u16| {
            if is_owned(slot) {
                !topology.migrating.contains_key(&slot)
            } else {
                topology.is_importing(slot, shard_id)
            }
        };
        let is_held = match self {
            Scope::Imported { .. } => slots_in(self.slots()).all(is_imported),
            Scope::Node | Scope::Settings | Scope::Owned(_) => {
                self.slots().iter().all(|range| topology.owns_range(shard_id, *range))
            }
        };
        if !is_held {
            return Err(Refusal::SlotsMoved);
        }
        let is_open = |slot: u16| is_owned(slot) && ranges_contain(self.slots(), slot);
        let open = topology.migrating.iter().filter(|(slot, _)| is_open(**slot));
        let describe = |(slot, target): (&u16, &NodeId)| OpenSlot {
            slot: SlotRange::new(*slot, *slot),
            target: target.clone(),
            covered: Vec::new(),
        };
        Ok(open.map(describe).collect())
    }
}
