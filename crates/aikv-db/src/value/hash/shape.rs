//! A *shape* is an ordered list of field names, stored once and shared by all hashes that have exactly those
//! fields. Many hashes have the same fields when they represent an application's objects.
//!
//! Shapes are immutable and never freed, and a hash refers to its shape by ID. Any thread can therefore read
//! or free a hash without reference counting. To bound memory, a field list becomes a shape only after it was
//! requested several times in quick succession, and the number and size of shapes are limited. A hash without
//! a shape stays a listpack.
//!
//! Some applications invent field names forever, such as the time of a counter. The fuller the registry is,
//! the more requests a shape therefore takes, so that room remains for the lists that more hashes share.

use crate::value::packed::hash_value;
use aikv_collections::listpack::{ListpackValue, headerless};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU16, AtomicU64, AtomicUsize};

/// Maximum number of shapes. IDs fit in 12 bits.
const SHAPES_MAX: usize = 1 << 12;
/// Maximum total memory of all shapes, in bytes.
const BYTES_MAX: usize = 4 << 20;
/// Maximum number of field names in a shape.
const NAMES_MAX: usize = 128;
/// Maximum encoded size of a shape's names, in bytes.
const NAMES_BYTES_MAX: usize = 8192;
/// A field list becomes one of the first [`CHEAP_SHAPES`] after this many requests.
const PROMOTION_THRESHOLD: u32 = 4;
const CHEAP_SHAPES: usize = SHAPES_MAX / 4;
/// Beyond those, the threshold doubles after this many shapes. The last ones take 33 million requests each.
const SHAPES_PER_DOUBLING: usize = 128;
/// The bits of a candidate slot that hold its request count.
const REQUEST_COUNT_MASK: u64 = u32::MAX as u64;
/// Number of slots that track candidate field lists.
const CANDIDATE_SLOTS: usize = 4096;
/// Number of slots in the shape lookup table, which is at most half full.
const LOOKUP_SLOTS: usize = 2 * SHAPES_MAX;
/// Number of slots in the cache of recently used shapes.
const RECENT_SLOTS: usize = 64;
/// Marks an empty slot in a shape's name index.
const EMPTY_SLOT: u8 = u8::MAX;

/// An immutable list of field names that is shared between hashes.
pub(super) struct Shape {
    id: u16,
    /// Hash code of all names, in order.
    hash: u64,
    /// The names, as consecutive headerless listpack elements.
    names: Box<[u8]>,
    /// Offset of each name in `names`.
    starts: Box<[u16]>,
    /// Open-addressing index of the names. Each slot holds an 8-bit hash tag and the position of the name.
    index: Box<[(u8, u8)]>,
}

/// Given the hash code of a name list, returns the hash code of that list with `name` appended.
#[inline]
fn chain_hash(hash: u64, name: ListpackValue<'_>) -> u64 {
    (hash.rotate_left(5) ^ hash_value(name)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Returns the tag for a name's hash code: the top 8 bits, which play no part in selecting the index slot.
#[inline]
fn tag(hash: u64) -> u8 {
    (hash >> 56) as u8
}

impl Shape {
    /// Returns `None` if the list of names is empty, exceeds `NAMES_MAX` or `NAMES_BYTES_MAX`, or contains a
    /// duplicate.
    fn new(id: u16, hash: u64, names: Vec<u8>) -> Option<Shape> {
        if names.len() > NAMES_BYTES_MAX {
            return None;
        }
        let mut starts = Vec::new();
        let mut at = 0;
        while at < names.len() {
            starts.push(at as u16);
            at = headerless::after(&names, at);
        }
        if !(1..=NAMES_MAX).contains(&starts.len()) {
            return None;
        }
        let index = vec![(0, EMPTY_SLOT); (2 * starts.len()).next_power_of_two()].into();
        let mut shape = Shape { id, hash, names: names.into(), starts: starts.into(), index };
        for field_index in 0..shape.len() {
            let name = shape.name(field_index);
            if shape.position(name).is_some() {
                return None;
            }
            let hash = hash_value(name);
            let slot = shape.probe_slots(hash).find(|slot| shape.index[*slot].1 == EMPTY_SLOT)?;
            shape.index[slot] = (tag(hash), field_index as u8);
        }
        Some(shape)
    }

    /// Returns the ID that hashes store to refer to this shape.
    #[inline]
    pub(super) fn id(&self) -> u16 {
        self.id
    }

    /// Returns the number of names.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.starts.len()
    }

    /// Returns the names as consecutive headerless listpack elements.
    #[inline]
    pub(super) fn names(&self) -> &[u8] {
        &self.names
    }

    #[inline]
    pub(super) fn name(&self, field_index: usize) -> ListpackValue<'_> {
        headerless::get(&self.names, usize::from(self.starts[field_index]))
    }

    /// Returns the position of `name` in the shape.
    #[inline]
    pub(super) fn position(&self, name: ListpackValue<'_>) -> Option<usize> {
        let hash = hash_value(name);
        for slot in self.probe_slots(hash) {
            let (slot_tag, field_index) = self.index[slot];
            if field_index == EMPTY_SLOT {
                return None;
            }
            if slot_tag == tag(hash) && self.name(usize::from(field_index)) == name {
                return Some(usize::from(field_index));
            }
        }
        None
    }

    /// Returns the index slots to probe for a name's hash, in probe order.
    #[inline]
    fn probe_slots(&self, hash: u64) -> impl Iterator<Item = usize> + use<> {
        let mask = self.index.len() - 1;
        (0..=mask).map(move |step| (hash as usize).wrapping_add(step) & mask)
    }

    fn has_names<'n>(&self, mut names: impl Iterator<Item = ListpackValue<'n>>) -> bool {
        (0..self.len()).all(|field_index| names.next() == Some(self.name(field_index)))
            && names.next().is_none()
    }

    /// Returns true if this shape consists of the encoded names `other` followed by `name`.
    fn is_extension_of(&self, other: &[u8], name: ListpackValue<'_>) -> bool {
        self.names.len() == other.len() + headerless::size(name)
            && self.names.starts_with(other)
            && headerless::get(&self.names, other.len()) == name
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Shape>() + self.names.len() + 2 * self.starts.len() + 2 * self.index.len()
    }
}

/// The process-wide registry of shapes. In a server, only the main thread creates shapes. In tests, several
/// threads do. If two threads race for the same ID, the loser gets no shape. An ID is stored with `Release`,
/// so that a thread that loads it also finds its shape.
struct ShapeRegistry {
    shapes: [OnceLock<Box<Shape>>; SHAPES_MAX],
    count: AtomicUsize,
    bytes: AtomicUsize,
    /// Open-addressing table that finds a shape by its hash code. A slot holds the shape's ID plus one, or 0
    /// if the slot is empty. Entries are never removed.
    lookup: [AtomicU16; LOOKUP_SLOTS],
    /// Field lists that are not shapes yet. Each slot holds some hash bits and a request count.
    candidates: [AtomicU64; CANDIDATE_SLOTS],
    /// Cache of recently used shapes. A slot holds the shape's ID plus one, or 0 if the slot is empty. See
    /// [`recent_shape`].
    recent: [AtomicU16; RECENT_SLOTS],
    /// Maximum number of shapes.
    limit: usize,
}

static SHAPES: ShapeRegistry = ShapeRegistry::new(SHAPES_MAX);

impl ShapeRegistry {
    const fn new(limit: usize) -> ShapeRegistry {
        ShapeRegistry {
            shapes: [const { OnceLock::new() }; SHAPES_MAX],
            count: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            lookup: [const { AtomicU16::new(0) }; LOOKUP_SLOTS],
            candidates: [const { AtomicU64::new(0) }; CANDIDATE_SLOTS],
            recent: [const { AtomicU16::new(0) }; RECENT_SLOTS],
            limit,
        }
    }

    #[inline]
    fn find(&self, hash: u64, is_match: impl Fn(&Shape) -> bool) -> Option<&Shape> {
        let mut slot = hash as usize % LOOKUP_SLOTS;
        loop {
            let id = usize::from(self.lookup[slot].load(Acquire)).checked_sub(1)?;
            let shape = self.shapes.get(id)?.get()?;
            if shape.hash == hash && is_match(shape) {
                return Some(shape);
            }
            slot = (slot + 1) % LOOKUP_SLOTS;
        }
    }

    /// Returns the number of requests that the next shape takes.
    fn threshold(&self) -> u64 {
        let used = self.count.load(Relaxed).max(self.bytes.load(Relaxed) / (BYTES_MAX / SHAPES_MAX));
        u64::from(PROMOTION_THRESHOLD) << (used.saturating_sub(CHEAP_SHAPES) / SHAPES_PER_DOUBLING)
    }

    /// Counts a request for a field list. Returns true if the count has reached the threshold and the
    /// registry has capacity.
    fn should_create(&self, hash: u64) -> bool {
        let slot = &self.candidates[(hash >> 20) as usize % CANDIDATE_SLOTS];
        let (old, this) = (slot.load(Relaxed), hash & !REQUEST_COUNT_MASK);
        let (is_same, old_times) = (old & !REQUEST_COUNT_MASK == this, old & REQUEST_COUNT_MASK);
        if !is_same && old_times >= u64::from(PROMOTION_THRESHOLD) {
            // If any rare list could take the slot, no list would reach a high threshold.
            slot.store(old - 1, Relaxed);
            return false;
        }
        let times = if is_same { old_times + 1 } else { 1 };
        let promote = times >= self.threshold();
        slot.store(if promote { 0 } else { this | times }, Relaxed);
        promote && self.count.load(Relaxed) < self.limit && self.bytes.load(Relaxed) < BYTES_MAX
    }

    fn create(&self, hash: u64, names: Vec<u8>) -> Option<&Shape> {
        let id = self.count.load(Relaxed);
        let shape = Shape::new(id as u16, hash, names)?;
        let bytes = shape.memory_bytes();
        self.shapes.get(id)?.set(Box::new(shape)).ok()?;
        self.count.store(id + 1, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
        let mut slot = hash as usize % LOOKUP_SLOTS;
        while self.lookup[slot].compare_exchange(0, id as u16 + 1, Release, Relaxed).is_err() {
            slot = (slot + 1) % LOOKUP_SLOTS;
        }
        self.shapes[id].get().map(Box::as_ref)
    }

    fn for_names<'n>(&self, names: impl Iterator<Item = ListpackValue<'n>> + Clone) -> Option<&Shape> {
        let hash = names.clone().fold(0, chain_hash);
        self.find(hash, |shape| shape.has_names(names.clone())).or_else(|| {
            let list = || headerless::pack(names.clone());
            self.should_create(hash).then(list).and_then(|list| self.create(hash, list))
        })
    }

    #[inline]
    fn with_name(&self, shape: Option<&Shape>, name: ListpackValue<'_>) -> Option<&Shape> {
        let (hash, names) = shape.map_or((0, &[][..]), |shape| (shape.hash, shape.names()));
        let hash = chain_hash(hash, name);
        self.find(hash, |other| other.is_extension_of(names, name)).or_else(|| {
            let list = || [names, &headerless::pack([name].into_iter())].concat();
            self.should_create(hash).then(list).and_then(|list| self.create(hash, list))
        })
    }
}

/// Returns the number of shapes (`hash_shapes` in INFO).
pub fn shape_count() -> usize {
    SHAPES.count.load(Relaxed)
}

/// Returns the shape with this ID, which must come from an existing hash.
#[inline]
pub(super) fn by_id(id: u16) -> &'static Shape {
    SHAPES.shapes[usize::from(id) % SHAPES_MAX].get().expect("shapes are never freed")
}

/// Returns the shape with these names in this order, creating it if the list has been requested often enough.
/// Returns `None` if the list still has no shape. A list with duplicates never gets one.
pub(super) fn for_names<'n>(
    names: impl Iterator<Item = ListpackValue<'n>> + Clone,
) -> Option<&'static Shape> {
    SHAPES.for_names(names)
}

/// Returns the shape last recorded in the cache slot for `key`, a hash code of the first field name and the
/// listpack length. The result is only a guess, because different field lists can map to the same slot. The
/// caller must verify that the shape matches.
pub(super) fn recent_shape(key: u64) -> Option<&'static Shape> {
    let id = SHAPES.recent[key as usize % RECENT_SLOTS].load(Acquire).checked_sub(1)?;
    Some(by_id(id))
}

/// Records `shape` as the result of [`recent_shape`] for `key`.
pub(super) fn record_recent_shape(key: u64, shape: &Shape) {
    SHAPES.recent[key as usize % RECENT_SLOTS].store(shape.id + 1, Release);
}

/// Returns the shape that consists of the names of `shape` followed by `name`. If `shape` is `None`, `name`
/// is the only name. Creates the resulting shape if it has been requested often enough.
#[inline]
pub(super) fn with_name(shape: Option<&Shape>, name: ListpackValue<'_>) -> Option<&'static Shape> {
    SHAPES.with_name(shape, name)
}

/// Returns the existing shape, if any, that has all names of `shape` except the one at `field_index`.
pub(super) fn without_name(shape: &Shape, field_index: usize) -> Option<&'static Shape> {
    let names =
        (0..shape.len()).filter(|other| *other != field_index).map(|field_index| shape.name(field_index));
    SHAPES.find(names.clone().fold(0, chain_hash), |shape| shape.has_names(names.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(count: usize) -> Vec<String> {
        (0..count)
            .map(
                |field_index| {
                    if field_index % 3 == 0 { field_index.to_string() } else { format!("name {field_index}") }
                },
            )
            .collect()
    }

    fn request(shapes: &ShapeRegistry, times: u32, names: &[String]) -> Option<u16> {
        let request = || shapes.for_names(names.iter().map(|name| ListpackValue::new(name.as_bytes())));
        for _ in 1..times {
            request();
        }
        request().map(Shape::id)
    }

    #[test]
    fn field_list_becomes_shape_after_repeated_requests() {
        static SHAPES: ShapeRegistry = ShapeRegistry::new(4);
        assert_eq!(request(&SHAPES, PROMOTION_THRESHOLD - 1, &names(5)), None);
        assert_eq!(request(&SHAPES, 1, &names(5)), Some(0));
        assert_eq!(request(&SHAPES, PROMOTION_THRESHOLD, &names(NAMES_MAX)), Some(1));
        assert_eq!(request(&SHAPES, 2 * PROMOTION_THRESHOLD, &names(NAMES_MAX + 1)), None, "too many");
        assert_eq!(
            request(&SHAPES, 2 * PROMOTION_THRESHOLD, &["x".repeat(NAMES_BYTES_MAX)]),
            None,
            "too long"
        );
        assert_eq!(
            request(&SHAPES, 2 * PROMOTION_THRESHOLD, &["a".into(), "b".into(), "a".into()]),
            None,
            "duplicate name"
        );
        assert_eq!(request(&SHAPES, 1, &names(5)), Some(0));
        let five = SHAPES.shapes[0].get().unwrap();
        let longer = || SHAPES.with_name(Some(five), ListpackValue::new(b"5")).map(Shape::id);
        assert_eq!([longer(), longer(), longer(), longer(), longer()], [None, None, None, Some(2), Some(2)]);
        assert_eq!(request(&SHAPES, PROMOTION_THRESHOLD, &names(7)), Some(3));
        assert_eq!(request(&SHAPES, 3 * PROMOTION_THRESHOLD, &names(8)), None, "the registry is full");
        for field_index in 0..4 {
            let shape = SHAPES.shapes[field_index].get().unwrap();
            let all = names(shape.len());
            for (at, name) in all.iter().enumerate() {
                if *name != names(6)[5] || shape.len() != 6 {
                    assert_eq!(shape.position(ListpackValue::new(name.as_bytes())), Some(at));
                }
            }
            assert_eq!(shape.position(ListpackValue::new(b"other")), None);
        }
    }

    #[test]
    fn endless_new_field_names_leave_room_for_a_common_list() {
        static SHAPES: [ShapeRegistry; 2] = [const { ShapeRegistry::new(SHAPES_MAX) }; 2];
        for (shapes, name_bytes) in SHAPES.iter().zip([10, 2000]) {
            for minute in 0..SHAPES_MAX {
                request(shapes, 40, &[format!("{minute:x>name_bytes$}")]);
            }
            assert_eq!(shapes.threshold(), 64);
            assert!(request(shapes, 2 * 64, &names(10)).is_some());
        }
    }

    #[test]
    fn rare_lists_in_the_same_slot_do_not_reset_a_common_one() {
        static SHAPES: ShapeRegistry = ShapeRegistry::new(SHAPES_MAX);
        SHAPES.count.store(SHAPES_MAX / 2, Relaxed);
        assert!((1..2000).any(|i| SHAPES.should_create(if i % 10 == 0 { i << 32 } else { 1 << 32 })));
    }

    #[test]
    fn unique_field_lists_create_almost_no_shapes() {
        static SHAPES: ShapeRegistry = ShapeRegistry::new(SHAPES_MAX);
        for field_index in 0..100_000 {
            request(&SHAPES, 1, &[format!("id {field_index}"), "count".into()]);
        }
        assert!(SHAPES.count.load(Relaxed) < 5);
    }
}
