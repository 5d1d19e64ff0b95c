//! Storage for packed encodings (listpacks, intsets and shaped hashes). Small values are stored inline in the
//! entry, which saves an allocation and a cache and TLB miss. Larger ones move to a blob. [`PackedBuffer`]
//! presents both as a [`Buffer`].
//!
//! In Redis, one long element turns a set, hash or sorted set into a table for good, whose fixed cost would
//! dwarf a few elements. A small one stays packed here, as a *stand-in*, which is reported and saved as that
//! table. A [`Tag`] byte after the listpack marks it. The tag is part of the payload, so every copy has it.

use super::{Entry, ListpackValue, Object};
use aikv_collections::blob::Blob;
use aikv_collections::buffer::Buffer;
use aikv_collections::entry::{NewPayload, OwnedPayload, Payload, PayloadMut};
use aikv_collections::hash::hash_bytes;
use aikv_collections::{listpack, prefetch_bytes};
use std::collections::HashSet;

/// Maximum size of a collection stored inline, in bytes.
const INLINE_MAX: usize = 2048;
/// A blob that shrinks to this size moves back inline. The gap to `INLINE_MAX` prevents moving back and
/// forth.
const MOVE_INLINE_MAX: usize = INLINE_MAX / 4 * 3;

/// The limits of a stand-in, which keep a lookup or a change about as fast as in a table.
const STAND_IN_LEN_MAX: usize = 16;
pub(super) const STAND_IN_BYTES_MAX: usize = INLINE_MAX;

/// Returns true if a collection of `len` elements in about `bytes` can be a stand-in. A
/// `*-max-listpack-entries` of 0 selects real tables.
#[inline]
pub(super) fn can_stand_in(max_listpack_entries: usize, len: usize, bytes: usize) -> bool {
    max_listpack_entries > 0 && len <= STAND_IN_LEN_MAX && bytes <= STAND_IN_BYTES_MAX
}

bitflags::bitflags! {
    /// The optional byte after the listpack of a set, hash or sorted set.
    #[derive(Clone, Copy)]
    pub(super) struct Tag: u8 {
        /// Set in every tag, as in the terminator of a listpack. Clear in the last byte of a shaped hash.
        const LISTPACK = 0x80;
        /// The collection is a stand-in. A shaped hash has this bit in its last byte too.
        const STAND_IN = 0x40;
        /// The listpack has the encoding `listpackex`.
        const FIELD_TTLS = 0x20;
    }
}

/// Splits packed bytes into their listpack and its tag, which is empty if the bytes have none.
#[inline(always)]
pub(super) fn split_tag(bytes: &[u8]) -> (&[u8], Tag) {
    match bytes {
        [lp @ .., tag] if lp.len() == listpack::total_bytes(bytes) => (lp, Tag::from_bits_retain(*tag)),
        _ => (bytes, Tag::empty()),
    }
}

/// Returns true if an entry, which must hold a listpack or an [`Object`], has a large encoding in Redis.
#[inline]
pub(super) fn is_large(entry: &Entry) -> bool {
    bytes(entry).is_none_or(|bytes| split_tag(bytes).1.contains(Tag::STAND_IN))
}

/// Makes the listpack of an entry a stand-in.
pub(super) fn tag_as_stand_in(entry: &mut Entry) {
    let mut buffer = PackedBuffer(entry);
    let (lp, old) = split_tag(buffer.bytes());
    if !old.contains(Tag::STAND_IN) {
        let (at, new) = (lp.len(), old | Tag::LISTPACK | Tag::STAND_IN);
        buffer.splice(at, usize::from(!old.is_empty()), 1)[at] = new.bits();
    }
}

/// Encodes a temporary listpack. The vector has room for any inline value, so that it rarely grows.
pub(super) fn build_listpack(fill: impl FnOnce(&mut listpack::Appender<'_>)) -> Vec<u8> {
    let mut lp = Vec::with_capacity(INLINE_MAX);
    lp.extend_from_slice(&listpack::EMPTY);
    let mut appender = listpack::Appender::new(&mut lp);
    fill(&mut appender);
    appender.finish();
    lp
}

/// Returns the packed bytes, or `None` if the value is an [`Object`].
#[inline(always)]
pub(super) fn bytes(entry: &Entry) -> Option<&[u8]> {
    match entry.payload() {
        Payload::Inline(bytes) => Some(bytes),
        Payload::Blob(blob) => Some(blob.as_slice()),
        Payload::Object(_) => None,
        Payload::Int(_) => unreachable!("a collection is never stored as an integer"),
    }
}

/// Number of bytes to prefetch. The hardware prefetcher takes over after that.
const PREFETCH_BYTES: usize = 512;

/// Prefetches the start of a packed value.
#[inline]
pub(super) fn prefetch(bytes: &[u8]) {
    prefetch_bytes(&bytes[..bytes.len().min(PREFETCH_BYTES)]);
}

/// Returns a payload for packed bytes: inline if they are small enough, otherwise a blob.
pub(super) fn payload(bytes: &[u8]) -> NewPayload<'_, Object> {
    match bytes.len() {
        0..=INLINE_MAX => NewPayload::Inline(bytes),
        _ => NewPayload::Blob(Blob::from_slice(bytes)),
    }
}

/// Hashes a normalized listpack element. Integers are hashed in binary form. A hash table uses the hash of an
/// integer's decimal text instead, so the two hashes differ.
#[inline]
pub(super) fn hash_value(value: ListpackValue<'_>) -> u64 {
    match value {
        ListpackValue::Int(n) => hash_bytes(&i64::to_le_bytes(n)),
        ListpackValue::Str(bytes) => hash_bytes(bytes),
    }
}

/// Number of leading members whose fingerprints are checked without allocating.
const INLINE_FINGERPRINTS: usize = 32;

/// Detects duplicates in a sequence of members. Hashes are compared first; the members themselves are
/// compared only if two hashes collide.
pub(super) struct DuplicateChecker {
    /// A 64-bit Bloom filter of the hashes so far, which usually avoids scanning `fingerprints`.
    filter: u64,
    /// The fingerprints of the first members. A fingerprint is the low 32 bits of a member's hash.
    fingerprints: [u32; INLINE_FINGERPRINTS],
    count: usize,
    /// The hashes of the remaining members.
    overflow: Vec<u64>,
    /// Set when two fingerprints are equal.
    has_collision: bool,
}

impl DuplicateChecker {
    pub(super) fn new() -> DuplicateChecker {
        DuplicateChecker {
            filter: 0,
            fingerprints: [0; INLINE_FINGERPRINTS],
            count: 0,
            overflow: Vec::new(),
            has_collision: false,
        }
    }

    /// Adds a normalized listpack element.
    #[inline]
    pub(super) fn add(&mut self, member: ListpackValue<'_>) {
        let hash = hash_value(member);
        if self.count == INLINE_FINGERPRINTS {
            self.overflow.push(hash);
            return;
        }
        let fingerprint = hash as u32;
        let bit = 1 << (hash >> 58);
        if self.filter & bit != 0 {
            self.has_collision |= self.fingerprints[..self.count].contains(&fingerprint);
        }
        self.filter |= bit;
        self.fingerprints[self.count] = fingerprint;
        self.count += 1;
    }

    /// Returns true if all added members are distinct. `members` must yield the same members that were added.
    /// The iterator is read only if two hashes collided.
    pub(super) fn are_all_distinct<'a>(mut self, members: impl Iterator<Item = ListpackValue<'a>>) -> bool {
        if !self.overflow.is_empty() {
            self.overflow.sort_unstable();
            self.has_collision |= self.overflow.windows(2).any(|pair| pair[0] == pair[1]);
            let mut fingerprints: Vec<u32> = self.overflow.iter().map(|hash| *hash as u32).collect();
            fingerprints.sort_unstable();
            self.has_collision |=
                self.fingerprints.iter().any(|fingerprint| fingerprints.binary_search(fingerprint).is_ok());
        }
        let mut seen = HashSet::new();
        !self.has_collision || members.into_iter().all(|member| seen.insert(member))
    }
}

/// A mutable [`Buffer`] over the packed bytes of an entry, which moves them between inline and blob storage
/// as they change size.
pub(super) struct PackedBuffer<'a>(pub(super) &'a mut Entry);

impl PackedBuffer<'_> {
    fn blob(&mut self) -> Option<&mut Blob> {
        match self.0.payload_mut() {
            PayloadMut::Blob(blob) => Some(blob),
            _ => None,
        }
    }

    /// Moves the inline bytes to a blob with capacity for `len` bytes.
    fn move_to_blob(&mut self, len: usize) {
        let mut blob = Blob::new();
        blob.reserve_size_class(len);
        blob.extend_from_slice(self.bytes());
        self.0.set_payload(self.0.kind(), NewPayload::Blob(blob));
    }

    fn move_inline(&mut self) {
        if let OwnedPayload::Blob(blob) = self.0.take_payload() {
            self.0.set_payload(self.0.kind(), NewPayload::Inline(blob.as_slice()));
        }
    }
}

impl Buffer for PackedBuffer<'_> {
    #[inline]
    fn bytes(&self) -> &[u8] {
        bytes(self.0).expect("the encoding is packed")
    }

    #[inline]
    fn bytes_mut(&mut self) -> &mut [u8] {
        match self.0.payload_mut() {
            PayloadMut::Inline(bytes) => bytes,
            PayloadMut::Blob(blob) => blob.make_mut(),
            _ => unreachable!("the encoding is packed"),
        }
    }

    fn splice(&mut self, at: usize, removed: usize, inserted: usize) -> &mut [u8] {
        let len = self.bytes().len() + inserted - removed;
        if self.blob().is_none() {
            if len <= INLINE_MAX {
                return self.0.splice_inline(at, removed, inserted);
            }
            self.move_to_blob(len);
        }
        let blob = self.blob().expect("the bytes are in a blob");
        blob.splice(at, removed, inserted);
        if len <= MOVE_INLINE_MAX {
            self.move_inline();
        }
        self.bytes_mut()
    }
}

/// Like [`PackedBuffer`], for a listpack that may have a [`Tag`]. Hides the tag, and keeps it.
pub(super) struct TaggedBuffer<'a> {
    buffer: PackedBuffer<'a>,
    /// The length without the tag.
    len: usize,
}

impl<'a> TaggedBuffer<'a> {
    #[inline]
    pub(super) fn new(entry: &'a mut Entry) -> Self {
        let buffer = PackedBuffer(entry);
        TaggedBuffer { len: split_tag(buffer.bytes()).0.len(), buffer }
    }
}

impl Buffer for TaggedBuffer<'_> {
    #[inline]
    fn bytes(&self) -> &[u8] {
        &self.buffer.bytes()[..self.len]
    }

    #[inline]
    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.buffer.bytes_mut()[..self.len]
    }

    #[inline]
    fn splice(&mut self, at: usize, removed: usize, inserted: usize) -> &mut [u8] {
        self.len = self.len + inserted - removed;
        &mut self.buffer.splice(at, removed, inserted)[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_checker_finds_duplicates_at_any_position() {
        for count in [1, 2, 10, 31, 32, 33, 34, 200, 5_000] {
            let names: Vec<String> = (0..count).map(|i| format!("member:{i}")).collect();
            let distinct = |names: &[String]| {
                let values = || names.iter().map(|name| ListpackValue::new(name.as_bytes()));
                let mut distinct = DuplicateChecker::new();
                for value in values() {
                    distinct.add(value);
                }
                distinct.are_all_distinct(values())
            };
            assert!(distinct(&names), "{count}");
            for (from, to) in [(0, count - 1), (count / 2, 0), (count - 1, count / 2)] {
                let mut twice = names.clone();
                twice[to] = names[from].clone();
                assert_eq!(distinct(&twice), from == to, "{count}: member {from} copied to {to}");
            }
        }
    }

    #[test]
    fn bytes_move_between_entry_and_blob() {
        let mut entry = Entry::new(b"key", 2, payload(b"abc"), Some(7));
        let mut packed = PackedBuffer(&mut entry);
        packed.splice(1, 1, INLINE_MAX)[1..=INLINE_MAX].fill(b'x');
        assert!(matches!(entry.payload(), Payload::Blob(_)));
        let copy = crate::value::duplicate(&entry, b"copy");
        let mut packed = PackedBuffer(&mut entry);
        packed.splice(1, 100, 0);
        assert!(matches!(packed.0.payload(), Payload::Blob(_)));
        packed.splice(1, INLINE_MAX - MOVE_INLINE_MAX, 0);
        assert!(matches!(packed.0.payload(), Payload::Inline(_)));
        packed.splice(1, MOVE_INLINE_MAX - 101, 0);
        assert_eq!(packed.bytes(), b"axc");
        packed.bytes_mut()[1] = b'b';
        assert_eq!((bytes(&entry), entry.key(), entry.expiry()), (Some(&b"abc"[..]), &b"key"[..], Some(7)));
        assert_eq!(bytes(&copy).map(<[u8]>::len), Some(INLINE_MAX + 2));
    }
}
