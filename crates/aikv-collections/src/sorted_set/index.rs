//! The index from a member to its leaf: a multiset of pairs of a [`Fingerprint`] and a leaf's ID.
//!
//! Each *segment* is a sorted array of the pairs whose fingerprints have one prefix, which is not stored.
//! The index grows and shrinks by linear hashing, one segment at a time, and reads no member for that. When
//! the set doubles, the IDs gain a bit and so do the prefixes. A pair therefore takes 4 bytes at any size,
//! unless the leaves have few members.

use super::LeafId;
use super::packed;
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

/// Where the pairs with a fingerprint are, or would be. Valid until a pair is added or removed.
#[derive(Clone, Copy)]
pub(super) struct Bucket {
    pub(super) print: Fingerprint,
    place: usize,
    start: usize,
}

/// Each of the first `len` words is a pair: the suffix of the fingerprint, and then `id_bits` of the ID. They
/// are ordered by suffix. Once an ID has needed more bits, `len` more words have the high bits of each ID.
#[derive(Clone, Default)]
struct Segment {
    words: Vec<u32>,
    len: u32,
    id_bits: u8,
}

impl Share for Segment {
    fn share(&self) -> Segment {
        Segment { words: self.words.share(), ..*self }
    }

    fn retire(&self) -> usize {
        self.words.retire()
    }
}

impl Segment {
    /// Keeps only the last `suffix_bits` of each fingerprint.
    fn new(suffix_bits: u32, pairs: &[(u32, LeafId)]) -> Segment {
        let (len, id_bits) = (pairs.len() as u32, (u32::BITS - suffix_bits) as u8);
        let mut segment = Segment { words: packed::buffer(pairs.len()), len, id_bits };
        segment.words.resize(pairs.len(), 0);
        for (at, (print, leaf)) in pairs.iter().enumerate() {
            segment.set(at, *print, *leaf);
        }
        segment
    }

    #[inline(always)]
    fn len(&self) -> usize {
        self.len as usize
    }

    fn suffix_bits(&self) -> u32 {
        u32::BITS - u32::from(self.id_bits)
    }

    /// Returns the lowest word with this fingerprint.
    #[inline(always)]
    fn first_word(&self, print: u32) -> u32 {
        print << self.id_bits
    }

    #[inline(always)]
    fn suffix(&self, print: u32) -> u32 {
        self.first_word(print) >> self.id_bits
    }

    #[inline(always)]
    fn get(&self, at: usize) -> (u32, LeafId) {
        let (word, high) = (self.words[at], self.words.get(self.len() + at).map_or(0, |high| *high));
        let suffix = word >> self.id_bits;
        (suffix, LeafId(word ^ (suffix ^ high) << self.id_bits))
    }

    #[inline(always)]
    fn set(&mut self, at: usize, print: u32, LeafId(id): LeafId) {
        let high = id >> self.id_bits;
        self.words[at] = id ^ (print ^ high) << self.id_bits;
        if high > 0 || self.words.len() > self.len() {
            self.set_high_bits(at, high);
        }
    }

    #[cold]
    fn set_high_bits(&mut self, at: usize, high: u32) {
        let (len, missing) = (self.len(), 2 * self.len() - self.words.len());
        packed::reserve(&mut self.words, missing);
        self.words.resize(2 * len, 0);
        self.words[len + at] = high;
    }

    #[inline(always)]
    fn pairs_from(&self, at: usize) -> impl Iterator<Item = (u32, LeafId)> {
        (at..self.len()).map(|at| self.get(at))
    }

    /// Suffixes are nearly uniform, so a pair is usually within a few places of this estimate.
    #[inline(always)]
    fn estimate(&self, print: u32) -> usize {
        ((u64::from(self.first_word(print)) * u64::from(self.len)) >> u32::BITS) as usize
    }

    #[inline(always)]
    fn prefetch(&self, print: u32) {
        let estimate = self.words.as_ptr().wrapping_add(self.estimate(print));
        prefetch(estimate.wrapping_sub(8));
        prefetch(estimate.wrapping_add(8));
    }

    /// Returns the number of pairs with a lower fingerprint.
    #[inline(always)]
    fn count_before(&self, print: u32) -> usize {
        const WINDOW: usize = 8;
        let (words, first, mut at) =
            (&self.words[..self.len()], self.first_word(print), self.estimate(print));
        // A second estimate and a count around it nearly always suffice, and have no branch to mispredict.
        if let Some(last_start) = words.len().checked_sub(WINDOW) {
            let error = ((i64::from(first) - i64::from(words[at])) * words.len() as i64) >> u32::BITS;
            at = ((at as i64 + error + 1 - WINDOW as i64 / 2).max(0) as usize).min(last_start);
            let lower = words[at..at + WINDOW].iter().map(|word| u32::from(*word < first)).sum::<u32>();
            at += lower as usize;
            if !(lower as usize).is_multiple_of(WINDOW) {
                return at;
            }
        }
        at -= words[..at].iter().rev().take_while(|word| **word >= first).count();
        at + words[at..].iter().take_while(|word| **word < first).count()
    }

    #[inline(always)]
    fn position(&self, Bucket { print, start, .. }: Bucket, leaf: LeafId) -> usize {
        let at = start + self.pairs_from(start).position(|pair| pair.1 == leaf).expect("the pair exists");
        debug_assert_eq!(self.get(at).0, self.suffix(print.0));
        at
    }

    fn insert(&mut self, at: usize, print: u32, leaf: LeafId) {
        let len = self.len();
        if self.words.len() > len {
            packed::reserve(&mut self.words, 1);
            self.words.insert(len + at, 0);
        }
        packed::reserve(&mut self.words, 1);
        self.words.insert(at, 0);
        self.len += 1;
        self.set(at, print, leaf);
    }

    fn remove(&mut self, at: usize) {
        if self.words.len() > self.len() {
            self.words.remove(self.len() + at);
        }
        self.words.remove(at);
        self.len -= 1;
        packed::trim(&mut self.words);
    }

    #[inline(always)]
    fn memory_bytes(&self) -> usize {
        Shared::<Segment>::BLOCK_BYTES + self.words.capacity() * size_of::<u32>()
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
        let first = Segment::new(FINGERPRINT_BITS, &[]);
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

    /// Returns the bucket of a member, and the leaves that have a member with its fingerprint.
    #[inline(always)]
    pub(super) fn find(&self, hash: u64) -> (Bucket, impl Iterator<Item = LeafId>) {
        let print = self.fingerprint(hash);
        let place = self.place(print.0);
        let segment = &*self.segments[place];
        segment.prefetch(print.0);
        let (start, suffix) = (segment.count_before(print.0), segment.suffix(print.0));
        let pairs = segment.pairs_from(start).take_while(move |pair| pair.0 == suffix);
        (Bucket { print, place, start }, pairs.map(|pair| pair.1))
    }

    pub(super) fn bucket(&self, hash: u64) -> Bucket {
        self.find(hash).0
    }

    /// Returns the bucket of a member if no member has its fingerprint.
    pub(super) fn find_unused(&self, hash: u64) -> Option<Bucket> {
        let (bucket, mut leaves) = self.find(hash);
        leaves.next().is_none().then_some(bucket)
    }

    /// Appends the pairs in a range of fingerprints to `found`.
    pub(super) fn collect(&self, mut prints: Range<u32>, found: &mut Vec<(u32, LeafId)>) {
        while !prints.is_empty() {
            let segment = &*self.segments[self.place(prints.start)];
            let prefix = prints.start - segment.suffix(prints.start);
            let pairs = segment.pairs_from(segment.count_before(prints.start));
            found.extend(pairs.map(|(suffix, id)| (prefix | suffix, id)).take_while(|p| p.0 < prints.end));
            prints.start = prefix + (1 << segment.suffix_bits());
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

    pub(super) fn insert(&mut self, bucket: Bucket, leaf: LeafId) {
        self.len = self.len.checked_add(1).expect("sorted set length exceeds u32");
        self.edit(bucket.place, |segment| segment.insert(bucket.start, bucket.print.0, leaf));
        self.grow();
    }

    pub(super) fn remove(&mut self, bucket: Bucket, leaf: LeafId) {
        self.len -= 1;
        self.edit(bucket.place, |segment| segment.remove(segment.position(bucket, leaf)));
        self.shrink();
    }

    /// Fills an empty index.
    pub(super) fn fill(&mut self, mut pairs: Vec<(u32, LeafId)>) {
        pairs.sort_unstable_by_key(|pair| pair.0);
        self.len = pairs.len() as u32;
        self.grow();
        for own in Vec::from_iter(pairs.chunk_by(|a, b| self.place(a.0) == self.place(b.0))) {
            self.edit(self.place(own[0].0), |part| *part = Segment::new(part.suffix_bits(), own));
        }
    }

    /// Removes the pairs of all leaves that fail `keep`. Reads the whole index, but no member.
    pub(super) fn retain(&mut self, keep: impl Fn(LeafId) -> bool) {
        for place in 0..self.segments.len() {
            let mut kept = Vec::from_iter(self.segments[place].pairs_from(0));
            kept.retain(|pair| keep(pair.1));
            self.len -= self.segments[place].len - kept.len() as u32;
            self.edit(place, |segment| *segment = Segment::new(segment.suffix_bits(), &kept));
        }
        self.shrink();
    }

    /// Records that a member has moved to another leaf.
    #[inline(always)]
    pub(super) fn relocate(&mut self, bucket: Bucket, from: LeafId, to: LeafId) {
        self.edit(
            bucket.place,
            #[inline(always)]
            |segment| segment.set(segment.position(bucket, from), bucket.print.0, to),
        );
    }

    fn grow(&mut self) {
        while self.len() > self.segments.len() * MAX_LOAD {
            let place = lower_half_of(self.segments.len());
            let pairs = Vec::from_iter(self.segments[place].pairs_from(0));
            let bits = self.segments[place].suffix_bits() - 1;
            let (lower, upper) = pairs.split_at(pairs.partition_point(|(suffix, _)| suffix >> bits == 0));
            self.edit(place, |segment| *segment = Segment::new(bits, lower));
            let upper = Segment::new(bits, upper);
            self.segment_bytes += upper.memory_bytes();
            self.segments.push(Shared::new(upper));
            self.peak_depth = self.peak_depth.max(self.segments.len().ilog2() as u8);
        }
    }

    fn shrink(&mut self) {
        while self.len() < (self.segments.len() - 1) * MIN_LOAD {
            let upper = self.segments.pop().expect("the index has several segments");
            self.segment_bytes -= upper.memory_bytes();
            let bits = upper.suffix_bits();
            self.edit(lower_half_of(self.segments.len()), |lower| {
                let moved = upper.pairs_from(0).map(|(suffix, leaf)| (suffix | 1 << bits, leaf));
                let pairs = Vec::from_iter(lower.pairs_from(0).chain(moved));
                *lower = Segment::new(bits + 1, &pairs);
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
        let slots = self.segments.iter().map(|part| part.words.capacity()).sum();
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
            defrag_vec(&mut segment.words, defragger);
        }
        place + 1 < self.segments.len()
    }
}
