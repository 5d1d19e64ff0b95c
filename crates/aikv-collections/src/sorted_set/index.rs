//! The index from a member to its leaf: a multiset of pairs of a [`Fingerprint`] and a leaf's ID.
//!
//! Each *segment* is a sorted array of the pairs whose fingerprints have one prefix, which is not stored.
//! The index grows and shrinks by linear hashing, one segment at a time, and reads no member for that. When
//! the set doubles, the IDs gain a bit and so do the prefixes. A pair therefore takes 4 bytes at any size,
//! unless the leaves have few members.

use super::LeafId;
use super::packed::{self, max_of_width, read_word, width_of};
use crate::defrag::defrag_vec;
use crate::dict::{CursorFormat, DictStats};
use crate::hash::next_table_seed;
use crate::prefetch;
use crate::shared::{Share, Shared, SharedVec};
use aikv_sys::defrag::Defragger;
use std::ops::Range;

/// A lookup searches one needless leaf for every 2^28 members of the set.
pub(super) const FINGERPRINT_BITS: u32 = 28;
/// Limits for the average number of pairs per segment. The fullest segment has about 1.4 times as many.
const MAX_LOAD: usize = 160;
const MIN_LOAD: usize = 60;

/// The top bits of a member's hash, remixed with the seed of the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fingerprint(pub(super) u32);

impl Fingerprint {
    /// Returns the byte by which a leaf finds the member.
    #[inline(always)]
    pub(super) fn tag(self) -> u8 {
        self.0 as u8
    }
}

/// Each pair is `leaf << suffix_bits | suffix` in `width` bytes. The pairs are ordered by suffix.
#[derive(Clone, Default)]
struct Segment {
    pairs: Vec<u8>,
    len: u32,
    suffix_bits: u8,
    width: u8,
}

impl Share for Segment {
    fn share(&self) -> Segment {
        Segment { pairs: self.pairs.share(), ..*self }
    }

    fn retire(&self) -> usize {
        self.pairs.retire()
    }
}

impl Segment {
    /// Keeps only the last `suffix_bits` of each fingerprint. Leaves room for the ID `coming`.
    fn new(suffix_bits: u8, pairs: &[(u32, LeafId)], coming: LeafId) -> Segment {
        let highest = pairs.iter().fold(coming.0 | 1, |bits, (_, leaf)| bits | leaf.0);
        let width = width_of(u64::from(highest) << suffix_bits);
        let (bytes, len) = (pairs.len() * width, pairs.len() as u32);
        let mut segment = Segment { pairs: packed::buffer(bytes), len, suffix_bits, width: width as u8 };
        segment.pairs.resize(bytes, 0);
        for (at, (print, leaf)) in pairs.iter().enumerate() {
            segment.set(at, *print, *leaf);
        }
        segment
    }

    #[inline(always)]
    fn suffix(&self, print: u32) -> u32 {
        print & ((1 << self.suffix_bits) - 1)
    }

    #[inline(always)]
    fn get(&self, at: usize) -> (u32, LeafId) {
        let word = read_word(&self.pairs, at * usize::from(self.width)) & max_of_width(self.width.into());
        (self.suffix(word as u32), LeafId((word >> self.suffix_bits) as u32))
    }

    #[inline(always)]
    fn set(&mut self, at: usize, print: u32, leaf: LeafId) {
        let word = u64::from(leaf.0) << self.suffix_bits | u64::from(self.suffix(print));
        packed::write(&mut self.pairs, at * usize::from(self.width), self.width.into(), word);
    }

    #[inline(always)]
    fn pairs_from(&self, at: usize) -> impl Iterator<Item = (u32, LeafId)> {
        (at..self.len as usize).map(|at| self.get(at))
    }

    /// Suffixes are nearly uniform, so a pair is usually within a few places of this estimate.
    #[inline(always)]
    fn estimate(&self, print: u32) -> usize {
        ((u64::from(self.suffix(print)) * u64::from(self.len)) >> self.suffix_bits) as usize
    }

    #[inline(always)]
    fn prefetch(&self, print: u32) {
        let estimate = self.pairs.as_ptr().wrapping_add(self.estimate(print) * usize::from(self.width));
        prefetch(estimate.wrapping_sub(32));
        prefetch(estimate.wrapping_add(32));
    }

    /// Returns the number of pairs with a lower fingerprint.
    #[inline(always)]
    fn count_before(&self, print: u32) -> usize {
        const WINDOW: usize = 8;
        let (suffix, mut at, len) = (self.suffix(print), self.estimate(print), self.len as usize);
        // A second estimate and a count around it nearly always suffice, and have no branch to mispredict.
        if len > WINDOW {
            let error = ((i64::from(suffix) - i64::from(self.get(at).0)) * len as i64) >> self.suffix_bits;
            at = (at as i64 + error + 1 - WINDOW as i64 / 2).clamp(0, (len - WINDOW) as i64) as usize;
            let lower = (0..WINDOW).filter(|step| self.get(at + step).0 < suffix).count();
            at += lower;
            if lower % WINDOW != 0 {
                return at;
            }
        }
        while at > 0 && self.get(at - 1).0 >= suffix {
            at -= 1;
        }
        while at < len && self.get(at).0 < suffix {
            at += 1;
        }
        at
    }

    fn position(&self, print: u32, leaf: LeafId) -> usize {
        let (start, pair) = (self.count_before(print), (self.suffix(print), leaf));
        start + self.pairs_from(start).position(|other| other == pair).expect("every member is in the index")
    }

    fn widen_for(&mut self, leaf: LeafId) {
        if u64::from(leaf.0) << self.suffix_bits > max_of_width(self.width.into()) {
            *self = Segment::new(self.suffix_bits, &Vec::from_iter(self.pairs_from(0)), leaf);
        }
    }

    fn memory_bytes(&self) -> usize {
        Shared::<Segment>::BLOCK_BYTES + self.pairs.capacity()
    }
}

/// See the module's description.
pub(super) struct MemberIndex {
    /// Never empty. A split leaves the lower half in its place, and appends the upper half.
    segments: SharedVec<Shared<Segment>>,
    seed: u64,
    segment_bytes: usize,
    len: u32,
    peak_depth: u8,
}

impl Default for MemberIndex {
    fn default() -> MemberIndex {
        let first = Segment::new(FINGERPRINT_BITS as u8, &[], LeafId(0));
        let (segment_bytes, segments) = (first.memory_bytes(), vec![Shared::new(first)].into());
        MemberIndex { segments, seed: next_table_seed(), segment_bytes, len: 0, peak_depth: 0 }
    }
}

/// Returns the place of the segment for a prefix of `bits` bits. Trailing zeros do not change the place.
#[inline(always)]
fn place_of(prefix: u32, bits: u32) -> usize {
    let marked = prefix | 1 << bits;
    (marked >> (marked.trailing_zeros() + 1)) as usize
}

/// Returns the place of the segment whose upper half is, or will be, at `upper`.
fn lower_half_of(upper: usize) -> usize {
    place_of(upper as u32 ^ 1 << upper.ilog2(), upper.ilog2())
}

impl MemberIndex {
    pub(super) fn share(&self) -> MemberIndex {
        MemberIndex { segments: self.segments.share(), ..*self }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len as usize
    }

    /// The lowest fingerprints are twice as frequent as the highest, as in spiral hashing. The next segment
    /// to split is then the fullest, and each size class keeps its share of the segments. Equal segments
    /// would all leave a class together, and the last ones would pin its slabs.
    #[inline(always)]
    pub(super) fn fingerprint(&self, hash: u64) -> Fingerprint {
        let uniform = hash.wrapping_mul(self.seed) >> 32;
        let skewed = (2 * uniform + ((uniform * uniform) >> 32)) / 3;
        Fingerprint((skewed >> (32 - FINGERPRINT_BITS)) as u32)
    }

    #[inline(always)]
    fn place(&self, print: u32) -> usize {
        let count = self.segments.len();
        let bits = count.ilog2() + 1;
        let prefix = print >> (FINGERPRINT_BITS - bits);
        let is_split = (prefix as usize >> 1) + (1 << (bits - 1)) < count;
        place_of(prefix & !u32::from(!is_split), bits)
    }

    /// Iterates over the leaves that have a member with this fingerprint.
    #[inline(always)]
    pub(super) fn leaves(&self, Fingerprint(print): Fingerprint) -> impl Iterator<Item = LeafId> {
        let segment = &*self.segments[self.place(print)];
        segment.prefetch(print);
        let suffix = segment.suffix(print);
        segment.pairs_from(segment.count_before(print)).take_while(move |pair| pair.0 == suffix).map(|p| p.1)
    }

    /// Appends the pairs in a range of fingerprints to `found`.
    pub(super) fn collect(&self, mut prints: Range<u32>, found: &mut Vec<(u32, LeafId)>) {
        while !prints.is_empty() {
            let segment = &*self.segments[self.place(prints.start)];
            let prefix = prints.start - segment.suffix(prints.start);
            let pairs = segment.pairs_from(segment.count_before(prints.start));
            found.extend(pairs.map(|(suffix, id)| (prefix | suffix, id)).take_while(|p| p.0 < prints.end));
            prints.start = prefix + (1 << segment.suffix_bits);
        }
    }

    #[inline]
    pub(super) fn prefetch_segment(&self, Fingerprint(print): Fingerprint) {
        prefetch::<Segment>(&*self.segments[self.place(print)]);
    }

    #[inline]
    pub(super) fn prefetch_pairs(&self, Fingerprint(print): Fingerprint) {
        self.segments[self.place(print)].prefetch(print);
    }

    #[inline(always)]
    fn edit(&mut self, place: usize, change: impl FnOnce(&mut Segment)) {
        let segment = self.segments[place].make_mut();
        self.segment_bytes -= segment.memory_bytes();
        change(segment);
        self.segment_bytes += segment.memory_bytes();
    }

    pub(super) fn insert(&mut self, Fingerprint(print): Fingerprint, leaf: LeafId) {
        self.len = self.len.checked_add(1).expect("sorted set length exceeds u32");
        self.edit(self.place(print), |segment| {
            segment.widen_for(leaf);
            let (at, width, end) =
                (segment.count_before(print), usize::from(segment.width), segment.pairs.len());
            packed::resize(&mut segment.pairs, end + width);
            segment.pairs.copy_within(at * width..end, (at + 1) * width);
            segment.len += 1;
            segment.set(at, print, leaf);
        });
        self.grow();
    }

    pub(super) fn remove(&mut self, Fingerprint(print): Fingerprint, leaf: LeafId) {
        self.len -= 1;
        self.edit(self.place(print), |segment| {
            let (at, width, end) =
                (segment.position(print, leaf), usize::from(segment.width), segment.pairs.len());
            segment.pairs.copy_within((at + 1) * width..end, at * width);
            packed::resize(&mut segment.pairs, end - width);
            segment.len -= 1;
        });
        self.shrink();
    }

    /// Fills an empty index.
    pub(super) fn fill(&mut self, mut pairs: Vec<(u32, LeafId)>) {
        pairs.sort_unstable_by_key(|pair| pair.0);
        self.len = pairs.len() as u32;
        self.grow();
        for own in Vec::from_iter(pairs.chunk_by(|a, b| self.place(a.0) == self.place(b.0))) {
            self.edit(self.place(own[0].0), |part| *part = Segment::new(part.suffix_bits, own, LeafId(0)));
        }
    }

    /// Removes the pairs of all leaves that fail `keep`. Reads the whole index, but no member.
    pub(super) fn retain(&mut self, keep: impl Fn(LeafId) -> bool) {
        for place in 0..self.segments.len() {
            let mut kept = Vec::from_iter(self.segments[place].pairs_from(0));
            kept.retain(|pair| keep(pair.1));
            self.len -= self.segments[place].len - kept.len() as u32;
            self.edit(place, |segment| *segment = Segment::new(segment.suffix_bits, &kept, LeafId(0)));
        }
        self.shrink();
    }

    /// Records that a member has moved to another leaf.
    pub(super) fn relocate(&mut self, Fingerprint(print): Fingerprint, from: LeafId, to: LeafId) {
        self.edit(self.place(print), |segment| {
            segment.widen_for(to);
            segment.set(segment.position(print, from), print, to);
        });
    }

    fn grow(&mut self) {
        while self.len() > self.segments.len() * MAX_LOAD {
            let place = lower_half_of(self.segments.len());
            let pairs = Vec::from_iter(self.segments[place].pairs_from(0));
            let bits = self.segments[place].suffix_bits - 1;
            let (lower, upper) = pairs.split_at(pairs.partition_point(|(suffix, _)| suffix >> bits == 0));
            self.edit(place, |segment| *segment = Segment::new(bits, lower, LeafId(0)));
            let upper = Segment::new(bits, upper, LeafId(0));
            self.segment_bytes += upper.memory_bytes();
            self.segments.push(Shared::new(upper));
            self.peak_depth = self.peak_depth.max(self.segments.len().ilog2() as u8);
        }
    }

    fn shrink(&mut self) {
        while self.len() < (self.segments.len() - 1) * MIN_LOAD {
            let upper = self.segments.pop().expect("the index has several segments");
            self.segment_bytes -= upper.memory_bytes();
            let bits = upper.suffix_bits;
            self.edit(lower_half_of(self.segments.len()), |lower| {
                let moved = upper.pairs_from(0).map(|(suffix, leaf)| (suffix | 1 << bits, leaf));
                let pairs = Vec::from_iter(lower.pairs_from(0).chain(moved));
                *lower = Segment::new(bits + 1, &pairs, LeafId(0));
            });
        }
    }

    pub(super) fn cursor_format(&self) -> CursorFormat {
        let depth = self.segments.len().ilog2();
        CursorFormat { seed: self.seed, len: self.len(), depth, peak_depth: self.peak_depth }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.segment_bytes + self.segments.memory_bytes()
    }

    pub(super) fn stats(&self) -> DictStats {
        let slots = self.segments.iter().map(|part| part.pairs.capacity() / usize::from(part.width)).sum();
        let (segments, bytes) = (self.segments.len(), self.memory_bytes());
        DictStats {
            entries: self.len(),
            slots,
            segments,
            depth: segments.ilog2(),
            bytes,
            ..DictStats::default()
        }
    }

    /// Moves one segment. Returns true if there is a later one.
    pub(super) fn defrag(&mut self, place: usize, defragger: &mut Defragger) -> bool {
        if place == 0 {
            self.segments.defrag(defragger);
        }
        if let Some(segment) = self.segments.get_unshared(place).and_then(|shared| shared.defrag(defragger)) {
            defrag_vec(&mut segment.pairs, defragger);
        }
        place + 1 < self.segments.len()
    }
}
