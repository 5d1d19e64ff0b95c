//! A run of consecutive members with their scores, in one buffer of four columns:
//!
//! ```text
//! tags: 1 byte each | lengths: 1 byte each | scores: 0 to 8 bytes each | the bytes of the members
//! ```
//!
//! The first three columns have room for a multiple of [`ROW_STEP`] members. Most writes therefore move only
//! the members after their own, and none at the end of the leaf.
//!
//! A tag is a byte of the member's hash, so a lookup compares few members. The length 0 marks an *external*
//! member, which has its own allocation: an empty one, or one whose length does not fit in a byte.

use super::Probe;
use super::packed::{self, max_of_width, partition_point, read_word, width_of};
use crate::defrag::{defrag_slice, defrag_vec};
use crate::hash::hash_bytes;
use crate::shared::{Share, Shared};
use crate::{allocation_bytes, keys_equal, prefetch, prefetch_bytes};
use aikv_sys::defrag::Defragger;
use aikv_sys::prefetch::LINE;
use aikv_sys::throttle;
use std::mem::take;
use std::ops::Range;

/// A leaf is full at either limit. Larger leaves save memory, but a write moves more bytes.
pub(super) const MAX_MEMBERS: usize = packed::WINDOW;
const MAX_BYTES: usize = 3584;
const ROW_STEP: usize = 8;
/// A tag, a length and the widest score.
const MAX_ROW_OVERHEAD: usize = 10;

/// The hash and the bytes of a member. Neither is read again when the member moves to another leaf.
type External = Shared<(u64, Box<[u8]>)>;
const EXTERNAL_BYTES: usize = size_of::<External>() + External::BLOCK_BYTES;

/// A score as an integer with the same order. -0 becomes 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ScoreKey(u64);

impl ScoreKey {
    #[inline(always)]
    pub(super) fn new(score: f64) -> ScoreKey {
        // Negating, unlike inverting, keeps the low zero bits of a negative score.
        let bits = score.to_bits();
        ScoreKey(if bits >> 63 == 0 { bits | 1 << 63 } else { bits.wrapping_neg() })
    }

    #[inline(always)]
    pub(super) fn score(self) -> f64 {
        f64::from_bits(if self.0 >> 63 == 1 { self.0 ^ 1 << 63 } else { self.0.wrapping_neg() })
    }
}

/// A leaf stores `(key - base) >> shift` in `width` bytes. Neighboring scores share their high bits, and
/// integers also their low bits.
#[derive(Clone, Copy, Default)]
#[repr(Rust, packed(1))]
struct ScoreFormat {
    base: u64,
    shift: u8,
    width: u8,
}

impl ScoreFormat {
    /// Returns the narrowest format for `keys`, with as much room below them as above.
    fn fitting(keys: impl Iterator<Item = ScoreKey>) -> ScoreFormat {
        let (mut min, mut max, mut bits) = (u64::MAX, 0, 0);
        for ScoreKey(key) in keys {
            (min, max, bits) = (min.min(key), max.max(key), bits | key);
        }
        let shift = bits.trailing_zeros().min(63);
        let span = max.saturating_sub(min) >> shift;
        let width = width_of(span);
        let room_below = ((max_of_width(width) - span) / 2).min(min >> shift);
        ScoreFormat { base: min - (room_below << shift), shift: shift as u8, width: width as u8 }
    }

    /// Returns `None` if the key needs another format.
    #[inline(always)]
    fn encode(self, key: ScoreKey) -> Option<u64> {
        let distance = key.0.checked_sub(self.base)?;
        let code = distance >> self.shift;
        (code << self.shift == distance && code <= max_of_width(self.width.into())).then_some(code)
    }
}

/// See the module's description. Members are ordered by score and then by their bytes.
#[derive(Clone, Default)]
pub(super) struct Leaf {
    columns: Vec<u8>,
    /// In the order of their slots.
    externals: Box<[External]>,
    format: ScoreFormat,
    len: u8,
}

/// The place of a member in a leaf. Finding it from the slot alone takes a sum of lengths.
#[derive(Clone, Copy, Default)]
pub(super) struct LeafCursor {
    pub(super) slot: usize,
    offset: usize,
    external: usize,
}

impl Share for Leaf {
    fn share(&self) -> Leaf {
        Leaf { columns: self.columns.share(), externals: self.externals.share(), ..*self }
    }

    fn retire(&self) -> usize {
        self.columns.retire() + self.externals.retire()
    }
}

impl Drop for Leaf {
    fn drop(&mut self) {
        throttle::record_work(2 + 2 * self.externals.len());
    }
}

/// Returns the memory that a member has outside of its leaf.
#[inline]
pub(super) fn external_bytes(member: &[u8]) -> usize {
    if inline_len(member) > 0 { 0 } else { EXTERNAL_BYTES + allocation_bytes(member.len()) }
}

/// Returns the number of members that the columns of a leaf with `len` members have room for.
#[inline(always)]
fn rows_for(len: usize) -> usize {
    (len + ROW_STEP - 1) & !(ROW_STEP - 1)
}

#[inline]
fn inline_len(member: &[u8]) -> u8 {
    u8::try_from(member.len()).unwrap_or(0)
}

#[cold]
#[inline(never)]
fn count_externals(lengths: &[u8]) -> usize {
    lengths.iter().filter(|len| **len == 0).count()
}

impl Leaf {
    #[inline(always)]
    pub(super) fn len(&self) -> usize {
        self.len.into()
    }

    pub(super) fn is_full(&self) -> bool {
        self.len() >= MAX_MEMBERS || self.columns.len() >= MAX_BYTES
    }

    pub(super) fn is_sparse(&self) -> bool {
        self.len() < MAX_MEMBERS / 3 && self.columns.len() < MAX_BYTES / 3
    }

    /// Returns true if the two leaves together are far from full.
    pub(super) fn can_merge_with(&self, other: &Leaf) -> bool {
        self.len() + other.len() <= MAX_MEMBERS * 7 / 8
            && self.columns.len() + other.columns.len() <= MAX_BYTES * 3 / 4
    }

    /// Returns the memory of the leaf, without [`external_bytes`].
    #[inline]
    pub(super) fn memory_bytes(&self) -> usize {
        Shared::<Leaf>::BLOCK_BYTES + self.columns.capacity()
    }

    /// Prefetches the tags and the lengths, so that a lookup waits for them only once.
    #[inline(always)]
    pub(super) fn prefetch_lookup(&self) {
        for line in 0..=2 * MAX_MEMBERS / LINE {
            prefetch(self.columns.as_ptr().wrapping_add(line * LINE));
        }
    }

    /// Prefetches everything that a write may move.
    pub(super) fn prefetch_all(&self) {
        prefetch_bytes(&self.columns);
    }

    #[inline(always)]
    fn width(&self) -> usize {
        self.format.width.into()
    }

    #[inline(always)]
    fn score_offset(&self, slot: usize) -> usize {
        2 * rows_for(self.len()) + slot * self.width()
    }

    /// Returns the start of the tags, the lengths and the scores, each with its bytes per member.
    #[inline(always)]
    fn fixed_columns(&self) -> [(usize, usize); 3] {
        [(0, 1), (rows_for(self.len()), 1), (self.score_offset(0), self.width())]
    }

    #[inline(always)]
    fn start(&self) -> LeafCursor {
        LeafCursor { slot: 0, offset: self.score_offset(rows_for(self.len())), external: 0 }
    }

    #[inline(always)]
    fn end(&self) -> LeafCursor {
        LeafCursor { slot: self.len(), offset: self.columns.len(), external: self.externals.len() }
    }

    #[inline(always)]
    pub(super) fn key(&self, slot: usize) -> ScoreKey {
        self.keys()(slot)
    }

    /// Returns [`Self::key`] for use in a loop.
    #[inline(always)]
    fn keys(&self) -> impl Fn(usize) -> ScoreKey + Copy {
        let (columns, start, ScoreFormat { base, shift, .. }) =
            (&self.columns[..], self.score_offset(0), self.format);
        let (width, mask) = (self.width(), max_of_width(self.width()));
        #[inline(always)]
        move |slot| ScoreKey(base + ((read_word(columns, start + slot * width) & mask) << shift))
    }

    /// `slot` may be the length of the leaf.
    #[inline(always)]
    pub(super) fn cursor(&self, slot: usize) -> LeafCursor {
        let lengths = &self.columns[rows_for(self.len())..];
        let before = packed::sum_of_first(lengths, slot);
        let external = if self.externals.is_empty() { 0 } else { count_externals(&lengths[..slot]) };
        LeafCursor { slot, offset: self.start().offset + before, external }
    }

    #[inline(always)]
    fn stored_len(&self, slot: usize) -> usize {
        self.columns[rows_for(self.len()) + slot].into()
    }

    #[inline(always)]
    fn member_at(&self, at: LeafCursor) -> &[u8] {
        match self.stored_len(at.slot) {
            0 => &self.externals[at.external].1,
            len => &self.columns[at.offset..at.offset + len],
        }
    }

    #[inline]
    pub(super) fn member(&self, slot: usize) -> &[u8] {
        self.member_at(self.cursor(slot))
    }

    #[inline]
    pub(super) fn first_member(&self) -> &[u8] {
        self.member_at(self.start())
    }

    /// Returns the place of the member after that at the cursor.
    #[inline(always)]
    pub(super) fn after(&self, at: LeafCursor) -> LeafCursor {
        let len = self.stored_len(at.slot);
        LeafCursor {
            slot: at.slot + 1,
            offset: at.offset + len,
            external: at.external + usize::from(len == 0),
        }
    }

    /// Returns the member at the cursor, and moves the cursor past it.
    #[inline(always)]
    pub(super) fn next(&self, at: &mut LeafCursor) -> (&[u8], f64) {
        let pair = (self.member_at(*at), self.key(at.slot).score());
        *at = self.after(*at);
        pair
    }

    /// Moves the cursor back by one member, and returns that member.
    #[inline(always)]
    pub(super) fn previous(&self, at: &mut LeafCursor) -> (&[u8], f64) {
        at.slot -= 1;
        let len = self.stored_len(at.slot);
        at.offset -= len;
        at.external -= usize::from(len == 0);
        (self.member_at(*at), self.key(at.slot).score())
    }

    /// Iterates over the hashes and members in `slots`.
    #[inline]
    pub(super) fn rows(&self, slots: Range<usize>) -> impl Iterator<Item = (u64, &[u8])> {
        let mut at = self.cursor(slots.start);
        slots.map(move |_| {
            let hash = self.hash_at(at);
            (hash, self.next(&mut at).0)
        })
    }

    #[inline(always)]
    pub(super) fn hash_at(&self, at: LeafCursor) -> u64 {
        match self.stored_len(at.slot) {
            0 => self.externals[at.external].0,
            _ => hash_bytes(self.member_at(at)),
        }
    }

    /// Iterates over the slots with this tag.
    #[inline(always)]
    pub(super) fn slots_with(&self, tag: u8) -> impl Iterator<Item = usize> + Clone {
        let mut hits = packed::positions_of(&self.columns, tag);
        std::iter::from_fn(move || {
            let slot = hits.trailing_zeros() as usize;
            hits &= hits.wrapping_sub(1);
            (slot < self.len()).then_some(slot)
        })
    }

    /// Returns the place of a member.
    #[inline(always)]
    pub(super) fn find(&self, tag: u8, member: &[u8]) -> Option<LeafCursor> {
        self.prefetch_lookup();
        for slot in self.slots_with(tag) {
            let at = self.cursor(slot);
            if keys_equal(self.member_at(at), member) {
                return Some(at);
            }
        }
        None
    }

    /// Returns the likely place of a member, and prefetches its bytes and its score.
    #[inline]
    pub(super) fn guess(&self, tag: u8, member: &[u8]) -> LeafCursor {
        self.prefetch_slot(self.slots_with(tag).find(|&at| self.stored_len(at) == member.len()).unwrap_or(0))
    }

    /// Returns the place of the member in `slot`, and prefetches its bytes and its score.
    #[inline(always)]
    pub(super) fn prefetch_slot(&self, slot: usize) -> LeafCursor {
        let at = self.cursor(slot);
        for offset in [self.score_offset(at.slot), at.offset, at.offset + self.stored_len(at.slot)] {
            prefetch(self.columns.as_ptr().wrapping_add(offset));
        }
        at
    }

    /// Returns the number of members before `probe`.
    pub(super) fn count_before(&self, probe: Probe<'_>) -> usize {
        let key = self.keys();
        let start = probe.key.map_or(0, |own| partition_point(self.len(), |slot| key(slot) < own));
        probe.skip_ties(start..self.len(), key, |slot| self.member(slot))
    }

    /// Returns the slot for a new member.
    #[inline(always)]
    pub(super) fn slot_for(&self, key: ScoreKey, member: &[u8]) -> usize {
        let is_last = self.key(self.len() - 1) < key;
        if is_last { self.len() } else { self.count_before(Probe::after_member(key, member)) }
    }

    /// Returns true if the first member stays the same, the new score is inside the leaf's range, and the
    /// format fits.
    #[inline(always)]
    pub(super) fn can_rescore(&self, slot: usize, key: ScoreKey) -> bool {
        self.format.encode(key).is_some() && key < self.key(self.len() - 1) && self.key(0) < key && slot > 0
    }

    /// Changes a score. [`Self::can_rescore`] must be true.
    pub(super) fn rescore(&mut self, slot: usize, member: &[u8], key: ScoreKey) {
        let code = self.format.encode(key).expect("the format fits");
        let to = self.count_before(Probe::after_member(key, member));
        let (at, width) = (self.score_offset(slot), self.width());
        packed::write(&mut self.columns, at, width, code);
        if to < slot {
            self.swap_runs([to, slot, slot + 1]);
        } else if to > slot + 1 {
            self.swap_runs([slot, slot + 1, to]);
        }
    }

    /// Exchanges the two adjacent runs of members between these three slots.
    fn swap_runs(&mut self, slots: [usize; 3]) {
        let cursors = slots.map(|slot| self.cursor(slot));
        let [tags, lengths, scores] =
            self.fixed_columns().map(|(start, width)| slots.map(|at| start + at * width));
        for [start, middle, end] in [tags, lengths, scores, cursors.map(|at| at.offset)] {
            self.columns[start..end].rotate_left(middle - start);
        }
        let [start, middle, end] = cursors.map(|at| at.external);
        self.externals[start..end].rotate_left(middle - start);
    }

    /// Returns true if [`Self::prepend`] accepts `member` after `count` others of `bytes` in all.
    #[inline]
    pub(super) fn has_room(&self, count: usize, bytes: usize, member: &[u8]) -> bool {
        self.len() + count < MAX_MEMBERS
            && self.columns.len() + count * MAX_ROW_OVERHEAD + bytes < MAX_BYTES
            && inline_len(member) > 0
    }

    /// Puts members before the first one. `rows` has their tags, bytes and scores in descending order.
    pub(super) fn prepend(&mut self, rows: &[(u8, &[u8], ScoreKey)]) {
        let mut columns = Vec::with_capacity(MAX_BYTES + usize::from(u8::MAX) + ROW_STEP * MAX_ROW_OVERHEAD);
        let room = rows_for(rows.len());
        columns.resize(room * MAX_ROW_OVERHEAD, 0);
        for (slot, (tag, member, key)) in rows.iter().rev().enumerate() {
            (columns[slot], columns[room + slot]) = (*tag, inline_len(member));
            packed::write(&mut columns, 2 * room + 8 * slot, 8, key.0);
            columns.extend_from_slice(member);
        }
        let format = ScoreFormat { base: 0, shift: 0, width: 8 };
        let mut front = Leaf { columns, externals: Box::default(), format, len: rows.len() as u8 };
        *self = Leaf::merge(&mut front, self);
    }

    /// Inserts a member. The leaf must have fewer than [`MAX_MEMBERS`].
    #[inline(always)]
    pub(super) fn insert(&mut self, slot: usize, tag: u8, hash: u64, member: &[u8], key: ScoreKey) {
        let code = self.format.encode(key).unwrap_or_else(|| self.change_format(key));
        let (len, stored_len) = (self.len(), inline_len(member));
        let inline = &member[..stored_len.into()];
        self.set_len(len + 1);
        let end = self.end();
        packed::reserve(&mut self.columns, inline.len());
        self.columns.extend_from_slice(inline);
        let at = if slot == len { end } else { self.cursor(slot) };
        let [(tags, _), (lengths, _), (scores, width)] = self.fixed_columns();
        if slot < len {
            for (start, width) in self.fixed_columns() {
                self.columns
                    .copy_within(start + slot * width..start + len * width, start + (slot + 1) * width);
            }
            self.columns.copy_within(at.offset..end.offset, at.offset + inline.len());
            self.columns[at.offset..][..inline.len()].copy_from_slice(inline);
        }
        (self.columns[tags + slot], self.columns[lengths + slot]) = (tag, stored_len);
        packed::write(&mut self.columns, scores + slot * width, width, code);
        if stored_len == 0 {
            let mut externals = take(&mut self.externals).into_vec();
            externals.reserve_exact(1);
            externals.insert(at.external, Shared::new((hash, member.into())));
            self.externals = externals.into();
        }
    }

    /// Changes to a format that also fits `coming`, and returns the code of that score.
    #[cold]
    fn change_format(&mut self, coming: ScoreKey) -> u64 {
        let externals = take(&mut self.externals);
        *self = Leaf::join(&[(&*self, 0..self.len())], Some(coming), externals);
        self.format.encode(coming).expect("the format was made for this score")
    }

    /// Sets the number of members, and moves the columns if that changes their room.
    #[inline(always)]
    fn set_len(&mut self, len: usize) {
        if rows_for(len) != rows_for(self.len()) {
            self.move_columns(rows_for(self.len()), rows_for(len));
        }
        self.len = len as u8;
    }

    #[inline(never)]
    fn move_columns(&mut self, old: usize, new: usize) {
        let (kept, row_bytes, end) = (old.min(new), 2 + self.width(), self.columns.len());
        let new_end = end + new * row_bytes - old * row_bytes;
        let mut moves = [
            (old..old + kept, new),
            (2 * old..2 * old + kept * self.width(), 2 * new),
            (old * row_bytes..end, new * row_bytes),
        ];
        if new > old {
            packed::reserve(&mut self.columns, new_end - end);
            self.columns.resize(new_end, 0);
            moves.reverse();
        }
        for (from, to) in moves {
            self.columns.copy_within(from, to);
        }
        self.columns.truncate(new_end);
    }

    /// Removes the members between two cursors.
    #[inline(always)]
    pub(super) fn remove(&mut self, Range { start: from, end: to }: Range<LeafCursor>) {
        let len = self.len();
        if to.slot < len {
            for (start, width) in self.fixed_columns() {
                self.columns
                    .copy_within(start + to.slot * width..start + len * width, start + from.slot * width);
            }
            self.columns.copy_within(to.offset.., from.offset);
        }
        self.columns.truncate(self.columns.len() - (to.offset - from.offset));
        self.set_len(len - (to.slot - from.slot));
        packed::trim(&mut self.columns);
        if from.external < to.external {
            let mut externals = take(&mut self.externals).into_vec();
            externals.drain(from.external..to.external);
            self.externals = externals.into();
        }
    }

    /// Moves the last 30% to 70% of the bytes to a new leaf. A tag picks the share at random. Equal halves
    /// would make all leaves pass through the size classes together, and leave half-empty slabs behind.
    pub(super) fn split_off(&mut self) -> Leaf {
        let (len, start) = (self.len(), self.start().offset);
        let bytes_before = |slot| self.cursor(slot).offset - start + slot * (2 + self.width());
        let left_bytes = self.columns.len() * (192 + usize::from(self.columns[len / 2])) / 640;
        let middle = partition_point(len, |slot| bytes_before(slot) < left_bytes).clamp(1, len - 1);
        let external = self.cursor(middle).external;
        let mut externals = take(&mut self.externals).into_vec();
        let right = Leaf::join(&[(&*self, middle..len)], None, externals.split_off(external).into());
        *self = Leaf::join(&[(&*self, 0..middle)], None, externals.into());
        right
    }

    /// Returns a leaf with the members of `left` and then those of `right`. Both must be dropped afterward.
    pub(super) fn merge(left: &mut Leaf, right: &mut Leaf) -> Leaf {
        let externals = take(&mut left.externals).into_iter().chain(take(&mut right.externals)).collect();
        Leaf::join(&[(&*left, 0..left.len()), (&*right, 0..right.len())], None, externals)
    }

    /// Copies the members in `slots` for another set. `tag_of` returns the tag there for each member's hash.
    pub(super) fn copy(&self, slots: Range<usize>, mut tag_of: impl FnMut(u64) -> u8) -> Leaf {
        let externals = &self.externals[self.cursor(slots.start).external..self.cursor(slots.end).external];
        let mut copy = Leaf::join(&[(self, slots.clone())], None, externals.into());
        for (tag, (hash, _)) in copy.columns.iter_mut().zip(self.rows(slots)) {
            *tag = tag_of(hash);
        }
        copy
    }

    /// Returns the sum of [`external_bytes`] for all members.
    pub(super) fn external_bytes(&self) -> usize {
        self.externals.iter().map(|external| external_bytes(&external.1)).sum()
    }

    /// Builds a leaf from parts of others, in a format that also fits the score `coming`.
    fn join(parts: &[(&Leaf, Range<usize>)], coming: Option<ScoreKey>, externals: Box<[External]>) -> Leaf {
        let mut keys = Vec::with_capacity(MAX_MEMBERS);
        for (leaf, slots) in parts {
            keys.extend(slots.clone().map(leaf.keys()));
        }
        let bytes = |leaf: &Leaf, slots: &Range<usize>| {
            leaf.cursor(slots.start).offset..leaf.cursor(slots.end).offset
        };
        let format = ScoreFormat::fitting(keys.iter().copied().chain(coming));
        let (len, width) = (keys.len(), usize::from(format.width));
        let member_bytes: usize = parts.iter().map(|(leaf, slots)| bytes(leaf, slots).len()).sum();
        let room = rows_for(len);
        let mut columns = packed::buffer(room * (2 + width) + member_bytes);
        for column in 0..2 {
            for (leaf, slots) in parts {
                columns.extend_from_slice(&leaf.columns[column * rows_for(leaf.len())..][slots.clone()]);
            }
            columns.resize(room + column * room * (1 + width), 0);
        }
        for (leaf, slots) in parts {
            columns.extend_from_slice(&leaf.columns[bytes(leaf, slots)]);
        }
        for (slot, key) in keys.iter().enumerate() {
            packed::write(
                &mut columns,
                2 * room + slot * width,
                width,
                (key.0 - format.base) >> format.shift,
            );
        }
        Leaf { columns, externals, format, len: len as u8 }
    }

    pub(super) fn defrag(&mut self, defragger: &mut Defragger) {
        defrag_vec(&mut self.columns, defragger);
        defrag_slice(&mut self.externals, defragger);
        for external in &mut self.externals {
            if let Some((_, member)) = external.defrag(defragger) {
                defrag_slice(member, defragger);
            }
        }
    }
}
