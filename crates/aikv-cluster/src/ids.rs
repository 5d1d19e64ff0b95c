//! Identifiers and positions in a cluster. Each has its own type, so the compiler rejects code that mixes
//! them up. They become plain integers only in the codecs and at the boundary to the `raft` crate.

use aikv_sys::util::hash_slot::SLOTS;
use aikv_sys::util::rng::Rng;
use serde::{Deserialize, Serialize};
use std::borrow::Borrow;
use std::fmt;
use std::num::{NonZeroU64, ParseIntError};
use std::ops::{Add, Deref, RangeInclusive, Sub};
use std::str::FromStr;
use std::sync::Arc;

pub use aikv_sys::version::ClusterVersion;

/// Defines a newtype that is printed and parsed like the integer that it wraps.
macro_rules! integer_newtype {
    ($(#[$attribute:meta])* $name:ident($visibility:vis $inner:ty)) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name($visibility $inner);

        integer_newtype!(@format $name: Debug, Display, LowerHex);

        impl FromStr for $name {
            type Err = ParseIntError;

            fn from_str(text: &str) -> Result<$name, ParseIntError> {
                text.parse().map($name)
            }
        }
    };
    (@format $name:ident: $($format:ident),+) => {
        $(impl fmt::$format for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::$format::fmt(&self.0, f)
            }
        })+
    };
}

integer_newtype! {
    /// A Raft term (Raft paper, section 5.1).
    #[derive(Default)]
    Term(pub u64)
}

integer_newtype! {
    /// The position of an entry in a Raft log. The first entry has index 1.
    #[derive(Default)]
    LogIndex(pub u64)
}

integer_newtype! {
    /// Counts the times that a follower has dropped all of its relayed connections. The count starts at the
    /// Unix time in milliseconds, so that it also grows at a restart.
    #[derive(Default)]
    RelayDrops(pub u64)
}

integer_newtype! {
    /// Identifies a Raft group. Metadata groups have even IDs, and a shard's group has the shard's odd ID.
    GroupId(pub u64)
}

integer_newtype! {
    /// Identifies a shard. Never 0, so that an `Option<ShardId>` in a slot table takes no extra space.
    ShardId(NonZeroU64)
}

integer_newtype! {
    /// Identifies a member of a Raft group. IDs are never reused, even after a member is removed.
    #[derive(Default)]
    MemberId(pub u64)
}

integer_newtype! {
    /// Matches the result of a topology proposal to its request. Local to the proposing node.
    ProposalId(pub u64)
}

integer_newtype! {
    /// Identifies an atomic slot migration.
    MigrationId(pub u64)
}

integer_newtype! {
    /// Identifies one attempt to merge a cluster into another.
    MergeId(pub u64)
}

integer_newtype! {
    /// Tells one cluster from another. Random, and shown as 16 hexadecimal digits.
    ClusterId(pub u64)
}

integer_newtype! {
    /// The version of the definitions in the topology, such as search indexes. Increases with each change to
    /// them.
    #[derive(Default)]
    Revision(pub u64)
}

integer_newtype! {
    /// Identifies a request to all shards. The ID is random, so that a response to a request from before a
    /// restart does not match a new request.
    GatherId(pub u64)
}

impl LogIndex {
    /// The position before the first entry, which is the last index of an empty log.
    pub(crate) const ZERO: LogIndex = LogIndex(0);

    /// Returns the index `count` entries earlier, but at least [`LogIndex::ZERO`].
    pub(crate) const fn saturating_sub(self, count: u64) -> LogIndex {
        LogIndex(self.0.saturating_sub(count))
    }

    /// Returns the number of entries after `earlier` up to this index, or 0 if `earlier` is later.
    pub const fn entries_since(self, earlier: LogIndex) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<u64> for LogIndex {
    type Output = LogIndex;

    fn add(self, count: u64) -> LogIndex {
        LogIndex(self.0 + count)
    }
}

impl Sub<u64> for LogIndex {
    type Output = LogIndex;

    fn sub(self, count: u64) -> LogIndex {
        LogIndex(self.0 - count)
    }
}

impl GroupId {
    /// The metadata group of a new cluster. A forced takeover creates one with a higher ID.
    pub const INITIAL_META: GroupId = GroupId(0);

    /// Returns true if this is the ID of a metadata group.
    pub const fn is_meta(self) -> bool {
        self.0.is_multiple_of(2)
    }

    /// Returns the shard that this group replicates, or `None` for a metadata group.
    pub fn shard_id(self) -> Option<ShardId> {
        ShardId::from_raw(self.0).filter(|_| !self.is_meta())
    }

    /// Returns the ID for a metadata group that replaces this one. The high 32 bits count takeovers. The
    /// random low bits break the tie between two concurrent takeovers.
    pub(crate) fn next_meta(self, rng: &mut Rng) -> GroupId {
        GroupId((((self.0 >> 32) + 1) << 32) | (rng.next_u64() & 0xffff_fffe))
    }
}

impl ShardId {
    /// # Panics
    /// Panics if `id` is 0.
    pub const fn new(id: u64) -> ShardId {
        ShardId(NonZeroU64::new(id).expect("a shard ID is not 0"))
    }

    /// Converts an encoded ID, in which 0 means no shard.
    pub(crate) fn from_raw(id: u64) -> Option<ShardId> {
        NonZeroU64::new(id).map(ShardId)
    }

    /// Draws a new ID. It is odd, so that the shard's group is not taken for a metadata group.
    pub fn random(rng: &mut Rng) -> ShardId {
        ShardId::new(rng.next_u64() | 1)
    }

    /// Returns the ID as an integer, which is never 0.
    pub const fn get(self) -> u64 {
        self.0.get()
    }

    /// Returns the ID of the shard's Raft group.
    pub const fn group_id(self) -> GroupId {
        GroupId(self.get())
    }
}

impl MemberId {
    /// Converts an ID from the `raft` crate or from an encoding, in which 0 means no member.
    pub(crate) fn from_raw(id: u64) -> Option<MemberId> {
        (id != 0).then_some(MemberId(id))
    }

    /// The inverse of [`MemberId::from_raw`].
    pub(crate) fn to_raw(id: Option<MemberId>) -> u64 {
        id.map_or(0, |id| id.0)
    }

    /// Draws a new ID. It is odd, and therefore never 0.
    pub fn random(rng: &mut Rng) -> MemberId {
        MemberId(rng.next_u64() | 1)
    }

    /// Returns the next ID of this metadata member. The ID changes when the member's cluster merges into
    /// another, or when its log must be discarded. The new ID is predictable, so that a node can detect a
    /// merge that it has missed entirely: if another metadata group addresses the node by the new ID, that
    /// group has absorbed the node's cluster.
    pub(crate) fn successor(self) -> MemberId {
        MemberId(self.0.wrapping_add(2))
    }

    /// Returns true if this ID results from `earlier` by one or more merges.
    pub(crate) fn succeeds(self, earlier: MemberId) -> bool {
        /// A generous limit on the number of merges. A cluster merges only into another cluster that is at
        /// least as large, so a node rarely takes part in more than a few merges.
        const MAX_MERGES: u64 = 1 << 16;
        (1..=2 * MAX_MERGES).contains(&self.0.wrapping_sub(earlier.0))
    }
}

/// Identifies a node: 40 hexadecimal digits, as in Redis Cluster.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct NodeId(Arc<str>);

impl From<NodeId> for String {
    fn from(id: NodeId) -> String {
        id.to_string()
    }
}

impl From<String> for NodeId {
    fn from(id: String) -> NodeId {
        NodeId(id.into())
    }
}

impl From<&str> for NodeId {
    fn from(id: &str) -> NodeId {
        NodeId(id.into())
    }
}

impl Deref for NodeId {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for NodeId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// An inclusive range of hash slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "[u16; 2]", into = "[u16; 2]")]
pub struct SlotRange {
    /// The lowest slot.
    pub first: u16,
    /// The highest slot, which belongs to the range.
    pub last: u16,
}

/// Error: a range ends before its start or after the last slot.
#[derive(Debug, thiserror::Error)]
#[error("invalid slot range")]
pub struct InvalidSlotRange;

impl TryFrom<[u16; 2]> for SlotRange {
    type Error = InvalidSlotRange;

    fn try_from([first, last]: [u16; 2]) -> Result<SlotRange, InvalidSlotRange> {
        if first <= last && last < SLOTS { Ok(SlotRange { first, last }) } else { Err(InvalidSlotRange) }
    }
}

impl From<SlotRange> for [u16; 2] {
    fn from(range: SlotRange) -> [u16; 2] {
        [range.first, range.last]
    }
}

impl SlotRange {
    /// Creates the range `first..=last` without validating it.
    pub const fn new(first: u16, last: u16) -> SlotRange {
        SlotRange { first, last }
    }

    #[inline]
    pub(crate) fn contains(self, slot: u16) -> bool {
        self.slots().contains(&slot)
    }

    #[inline]
    pub(crate) const fn slots(self) -> RangeInclusive<u16> {
        self.first..=self.last
    }
}
