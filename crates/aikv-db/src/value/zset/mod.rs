//! The sorted set type. A sorted set is a listpack while it has few and short members. Beyond that it is a B+
//! tree with a hash index, which `OBJECT ENCODING` reports as `btree`. Removing members never converts it
//! back. A listpack can stand in for a small tree; see [`packed`].
//!
//! All range operations work on ranks: [`ZsetView::ranks`] converts a pair of score or lexicographic bounds
//! to a rank range, which is then counted, read or removed. Read sorted sets through [`view`]. The caller
//! must delete a key whose sorted set has become empty.

mod pairs;
#[cfg(test)]
mod tests;

pub use aikv_collections::sorted_set::{BoundSide, SortedBound, SortedSet};

use super::packed::{self, DuplicateChecker, TaggedBuffer};
use super::{CorruptValue, Direction, Entry, ListpackValue, NewKey, Object, ValueType};
use aikv_collections::entry::{NewPayload, Payload, PayloadMut};
use aikv_collections::hash::hash_bytes;
use aikv_collections::listpack::{self, DigitBuffer};
use aikv_collections::sorted_set;
use aikv_sys::util::rng::Rng;
use std::collections::HashSet;
use std::ops::Range;

/// The thresholds at which a sorted set converts to a tree (the `zset-max-listpack-*` options).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ZsetLimits {
    /// The most members that a listpack may have.
    pub max_listpack_entries: usize,
    /// Maximum length of a listpack member, in bytes.
    pub max_listpack_value: usize,
}

/// A read-only view of a sorted set in either encoding.
#[derive(Clone, Copy)]
pub enum ZsetView<'a> {
    /// Alternating members and scores.
    Listpack(&'a [u8]),
    /// A B+ tree with a hash index.
    Skiplist(&'a SortedSet),
}

/// Returns a view of the sorted set in `entry`, which must hold a sorted set.
#[inline]
pub fn view(entry: &Entry) -> ZsetView<'_> {
    match entry.payload() {
        Payload::Object(Object::Zset(set)) => ZsetView::Skiplist(set),
        _ => ZsetView::Listpack(
            packed::split_tag(packed::bytes(entry).expect("a sorted set is packed or a tree")).0,
        ),
    }
}

/// Returns true if the sorted set is reported and saved as a skiplist, as it would be in Redis.
pub fn is_skiplist(entry: &Entry) -> bool {
    packed::is_large(entry)
}

/// Returns an [encoding](super::encoding) by the name that it has in the announced version of Redis.
pub fn announced_encoding(encoding: &'static str, config: &aikv_config::Config) -> &'static str {
    if encoding == "skiplist" && config.is_announced_at_least(8, 12) { "btree" } else { encoding }
}

/// An iterator over members and scores in rank order.
pub enum ZsetIter<'a> {
    /// A position in a listpack, and the direction in which it moves.
    Listpack(listpack::ListpackIter<'a>, Direction),
    /// A position in the tree, which OBJECT ENCODING calls `btree`.
    Skiplist(sorted_set::SortedSetIter<'a>),
}

impl<'a> ZsetIter<'a> {
    /// Returns the next member without its score, which a listpack would have to parse.
    #[inline(always)]
    pub fn next_member(&mut self) -> Option<ListpackValue<'a>> {
        match self {
            ZsetIter::Listpack(values, Direction::Forward) => Some(values.next().zip(values.next())?.0),
            ZsetIter::Listpack(values, Direction::Backward) => values.nth_back(1),
            ZsetIter::Skiplist(members) => members.next().map(|(bytes, _)| ListpackValue::Str(bytes)),
        }
    }
}

impl<'a> Iterator for ZsetIter<'a> {
    type Item = (ListpackValue<'a>, f64);

    // Always inlined. A real call would return each item through memory instead of registers, which would be
    // a large part of the cost of `ZRANGE`.
    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        match self {
            ZsetIter::Listpack(values, Direction::Forward) => {
                let member = values.next()?;
                Some((member, pairs::score(values.next()?)))
            }
            ZsetIter::Listpack(values, Direction::Backward) => {
                let score = pairs::score(values.next_back()?);
                Some((values.next_back()?, score))
            }
            ZsetIter::Skiplist(members) => {
                members.next().map(|(bytes, score)| (ListpackValue::Str(bytes), score))
            }
        }
    }
}

impl<'a> ZsetView<'a> {
    /// Returns the number of members.
    #[inline]
    pub fn len(self) -> usize {
        match self {
            ZsetView::Listpack(bytes) => listpack::len(bytes) / 2,
            ZsetView::Skiplist(set) => set.len(),
        }
    }

    /// Returns true if there are no members.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Returns the score of `member`, or `None` if it is absent.
    #[inline]
    pub fn score(self, member: &[u8]) -> Option<f64> {
        match self {
            ZsetView::Listpack(bytes) => pairs::find(bytes, member).map(|at| pairs::get(bytes, at).1),
            ZsetView::Skiplist(set) => set.score(hash_bytes(member), member),
        }
    }

    /// Returns a member's zero-based rank and its score.
    pub fn rank(self, member: &[u8]) -> Option<(usize, f64)> {
        match self {
            ZsetView::Listpack(bytes) => pairs::rank(bytes, member),
            ZsetView::Skiplist(set) => set.rank(hash_bytes(member), member),
        }
    }

    /// Returns the number of members before `bound`.
    pub fn count_before(self, bound: SortedBound<'_>) -> usize {
        match self {
            ZsetView::Listpack(bytes) => pairs::count_before(bytes, &bound),
            ZsetView::Skiplist(set) => set.count_before(bound),
        }
    }

    /// Returns the ranks of the members between two bounds. The range is empty if the bounds are inverted.
    pub fn ranks(self, from: SortedBound<'_>, to: SortedBound<'_>) -> Range<usize> {
        let start = self.count_before(from);
        start..self.count_before(to).max(start)
    }

    /// Iterates over the members with these ranks, clamped to the length.
    pub fn range(self, ranks: Range<usize>, direction: Direction) -> ZsetIter<'a> {
        match self {
            ZsetView::Skiplist(set) => ZsetIter::Skiplist(set.range(ranks, direction)),
            ZsetView::Listpack(bytes) => {
                let front = pairs::seek(bytes, ranks.start);
                let (back, _) = listpack::advance(bytes, front, 2 * ranks.len().min(self.len()));
                ZsetIter::Listpack(pairs::range(bytes, front, back), direction)
            }
        }
    }

    /// Iterates over all members in ascending order.
    pub fn iter(self) -> ZsetIter<'a> {
        self.range(0..self.len(), Direction::Forward)
    }

    /// Iterates over the members of a listpack, each with its score in the form of a reply. Returns `None`
    /// for a tree.
    pub fn stored_pairs(self) -> Option<impl Iterator<Item = (ListpackValue<'a>, ListpackValue<'a>)>> {
        match self {
            ZsetView::Listpack(bytes) => Some(pairs::iter(bytes)),
            ZsetView::Skiplist(_) => None,
        }
    }

    /// Returns a uniformly random member with its score.
    pub fn random(self, rng: &mut Rng) -> Option<(ListpackValue<'a>, f64)> {
        match self {
            _ if self.is_empty() => None,
            ZsetView::Skiplist(set) => {
                let rank = rng.below(set.len() as u64) as usize;
                self.range(rank..rank + 1, Direction::Forward).next()
            }
            ZsetView::Listpack(bytes) => {
                let index = rng.below(self.len() as u64) as usize;
                Some(pairs::get(bytes, pairs::seek(bytes, index)))
            }
        }
    }

    /// Calls `each` for `count` distinct random members, or for all members if there are fewer.
    pub fn sample(self, count: usize, rng: &mut Rng, each: &mut dyn FnMut(ListpackValue<'a>, f64)) {
        let len = self.len();
        match self {
            ZsetView::Skiplist(_) if count < len / 3 => {
                let mut seen = HashSet::with_capacity(count);
                while seen.len() < count {
                    let Some((ListpackValue::Str(bytes), score)) = self.random(rng) else { return };
                    if seen.insert(bytes.as_ptr()) {
                        each(ListpackValue::Str(bytes), score);
                    }
                }
            }
            _ => super::sample_in_order(self.iter(), len, count, rng, &mut |(member, score)| {
                each(member, score)
            }),
        }
    }

    /// Calls `each` for some members from `cursor` and returns the next cursor; see `Dict::scan`. For a
    /// listpack, one call visits all members.
    pub fn scan(self, cursor: u64, count: usize, each: &mut dyn FnMut(ListpackValue<'_>, f64)) -> u64 {
        match self {
            ZsetView::Skiplist(set) => {
                set.scan(cursor, count, &mut |bytes, score| each(ListpackValue::Str(bytes), score))
            }
            ZsetView::Listpack(_) => {
                for (member, score) in self.iter() {
                    each(member, score);
                }
                0
            }
        }
    }
}

/// Returns the payload of an empty sorted set.
pub fn empty() -> NewPayload<'static, Object> {
    NewPayload::Inline(&listpack::EMPTY)
}

/// Converts to a tree or its stand-in in advance if the new members would not fit in a listpack. `adding` is
/// their number, and `longest` is the length of the longest one in bytes.
pub fn prepare(entry: &mut Entry, limits: &ZsetLimits, adding: usize, longest: usize) {
    let new = view(entry).is_empty();
    if adding > limits.max_listpack_entries || (new && longest > limits.max_listpack_value) {
        make_stand_in_or_tree(entry, limits, adding, longest);
    }
}

/// Adds a member or updates its score, which must not be NaN. Returns the previous score, if any.
pub fn set(entry: &mut Entry, limits: &ZsetLimits, member: &[u8], score: f64) -> Option<f64> {
    // A listpack stores -0 as 0. Adding 0.0 turns -0 into 0 for a tree too. Replies then do not depend on the
    // encoding, which may differ on a replica or after a restart.
    let score = score + 0.0;
    if let ZsetView::Listpack(bytes) = view(entry) {
        let found = pairs::find(bytes, member);
        if let Some(at) = found {
            let old = pairs::get(bytes, at).1;
            if old != score {
                pairs::insert(&mut TaggedBuffer::new(entry), found, member, score);
            }
            return Some(old);
        }
        let fits = !is_skiplist(entry)
            && listpack::len(bytes) / 2 < limits.max_listpack_entries
            && member.len() <= limits.max_listpack_value
            && listpack::can_grow_by(bytes, member.len());
        if !fits {
            make_stand_in_or_tree(entry, limits, 1, member.len());
        }
        if let ZsetView::Listpack(_) = view(entry) {
            pairs::insert(&mut TaggedBuffer::new(entry), None, member, score);
            return None;
        }
    }
    make_tree(entry).insert(hash_bytes(member), member, score)
}

/// Estimates the memory of a member in a large sorted set, with its score and its pair in the index.
pub fn member_bytes(member: &[u8]) -> usize {
    member.len() + member.len() / 8 + 18
}

/// Adds distinct members in ascending order to an empty sorted set.
pub fn fill<M: AsRef<[u8]>>(entry: &mut Entry, limits: &ZsetLimits, members: &[(M, f64)]) {
    prepare(entry, limits, members.len(), members.first().map_or(0, |(member, _)| member.as_ref().len()));
    if let ZsetView::Listpack(_) = view(entry) {
        for (member, score) in members {
            set(entry, limits, member.as_ref(), *score);
        }
        return;
    }
    let descending = members.iter().rev().map(|(member, score)| (member.as_ref(), *score));
    assert!(make_tree(entry).load(descending), "the members are distinct");
}

/// Removes a member and returns its score, or `None` if it does not exist.
pub fn remove(entry: &mut Entry, member: &[u8]) -> Option<f64> {
    match view(entry) {
        ZsetView::Listpack(bytes) => {
            let at = pairs::find(bytes, member)?;
            let score = pairs::get(bytes, at).1;
            pairs::remove(&mut TaggedBuffer::new(entry), at);
            Some(score)
        }
        ZsetView::Skiplist(_) => make_tree(entry).remove(hash_bytes(member), member),
    }
}

/// Removes the members with these ranks, and returns their number.
pub fn remove_range(entry: &mut Entry, ranks: Range<usize>) -> usize {
    let ZsetView::Listpack(bytes) = view(entry) else { return make_tree(entry).remove_range(ranks) };
    let front = pairs::seek(bytes, ranks.start);
    let removed = ranks.end.min(view(entry).len()).saturating_sub(ranks.start);
    listpack::delete(&mut TaggedBuffer::new(entry), front, 2 * removed);
    removed
}

/// Converts a sorted set from the tree encoding to a listpack if the set is within `limits`. `longest` is the
/// length of the longest member. Redis: `zsetConvertToListpackIfNeeded`.
#[cfg(test)]
pub(crate) fn maybe_convert_to_listpack(entry: &mut Entry, limits: &ZsetLimits, longest: usize) {
    let ZsetView::Skiplist(set) = view(entry) else { return };
    if set.len() > limits.max_listpack_entries || longest > limits.max_listpack_value {
        return;
    }
    let mut lp = listpack::EMPTY.to_vec();
    for (bytes, score) in set.range(0..set.len(), Direction::Forward) {
        pairs::insert(&mut lp, None, bytes, score);
    }
    entry.set_payload(ValueType::Zset as u8, packed::payload(&lp));
}

/// Builds a sorted set from an RDB listpack. See [`super::load`].
pub(super) fn load(new_key: NewKey<'_>, limits: &ZsetLimits, bytes: &[u8]) -> Result<Entry, CorruptValue> {
    let (mut members, mut count, mut fits, mut long) = (DuplicateChecker::new(), 0usize, true, false);
    let lp = listpack::validate_and_normalize_with(bytes, |value| {
        if count.is_multiple_of(2) {
            members.add(value);
            long |= value.len() > limits.max_listpack_value;
        } else {
            fits &= pairs::is_score(value);
        }
        count += 1;
    });
    let lp = lp.filter(|_| fits && count.is_multiple_of(2)).ok_or(CorruptValue)?;
    if !members.are_all_distinct(listpack::iter(&lp).step_by(2)) {
        return Err(CorruptValue);
    }
    let mut entry = new_key.entry(ValueType::Zset, packed::payload(&lp));
    if !is_sorted(&lp) {
        make_tree(&mut entry);
    } else if long || count / 2 > limits.max_listpack_entries {
        make_stand_in_or_tree(&mut entry, limits, 0, 0);
    }
    Ok(entry)
}

/// Returns true if a listpack is sorted by score and member. If a loaded listpack is unsorted, the loader
/// sorts it by converting it to a tree.
fn is_sorted(lp: &[u8]) -> bool {
    let mut before: Option<(ListpackValue<'_>, f64)> = None;
    ZsetIter::Listpack(listpack::iter(lp), Direction::Forward).all(|(member, score)| {
        let mut digits = DigitBuffer::default();
        let bound = SortedBound::Member(score, member.bytes(&mut digits));
        let is_ordered = before.is_none_or(|(other, score)| pairs::is_before(other, score, &bound));
        before = Some((member, score));
        is_ordered
    })
}

/// Makes the set a stand-in with room for `adding` more members of `adding_bytes` in all, or else a tree.
fn make_stand_in_or_tree(entry: &mut Entry, limits: &ZsetLimits, adding: usize, adding_bytes: usize) {
    let Some(bytes) = packed::bytes(entry) else { return };
    let len = view(entry).len().saturating_add(adding);
    if packed::can_stand_in(limits.max_listpack_entries, len, bytes.len() + adding_bytes) {
        packed::tag_as_stand_in(entry);
    } else {
        make_tree(entry);
    }
}

/// Converts the sorted set to the tree encoding if necessary, and returns the tree.
pub fn make_tree(entry: &mut Entry) -> &mut SortedSet {
    if let ZsetView::Listpack(_) = view(entry) {
        let mut set = SortedSet::new();
        let mut digits = DigitBuffer::default();
        for (member, score) in view(entry).iter() {
            let bytes = member.bytes(&mut digits);
            set.insert(hash_bytes(bytes), bytes, score);
        }
        entry.set_payload(ValueType::Zset as u8, NewPayload::Object(Box::new(Object::Zset(set))));
    }
    match entry.payload_mut() {
        PayloadMut::Object(Object::Zset(set)) => set,
        _ => unreachable!("the sorted set was made a tree"),
    }
}
