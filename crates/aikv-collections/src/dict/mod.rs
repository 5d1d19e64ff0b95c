//! [`Dict`], the server's hash table, which uses extendible hashing (Fagin et al., 1979).
//!
//! The top bits of a hash are an index into a directory, whose entries (*directory words*) point to segments.
//! A segment normally has at most 63 buckets, and a bucket is one cache line. There is no table-wide rehash
//! as in Redis. A full segment grows by one size class or splits in two, and the elements of other segments
//! do not move, so no operation stalls the server. The table stores 8-byte handles and needs only the key and
//! hash of an element.
//!
//! - A lookup touches one directory word, one bucket and the element.
//! - Elements are laid out in hash order. A scan cursor is therefore a position in hash space and stays valid
//!   when segments grow, split, merge or shrink.
//! - Cursors reveal where elements are, which could help a client craft collisions. Each table therefore
//!   remixes hashes with its own seed, so that information from one table is useless against another. A
//!   client can still use a table's own cursors to pick elements that cluster in one segment. Such a segment
//!   is rehashed with a random salt.
//!
//! Read `segment` first: it defines the bit layouts and the terms lane, slot word, window and home bucket.
//! `read_views` and `barrier` let other threads read a read view of a table while its successor
//! changes.

mod barrier;
mod cursor;
mod defrag;
mod handle;
mod layout;
mod prefetch;
mod read_views;
mod scan;
mod segment;
#[cfg(test)]
mod tests;

pub(crate) use cursor::CursorFormat;
pub use cursor::{CursorScope, ScanPosition};
pub use handle::{DictElement, DictLookup, DictMut, DictRef, Sharing};
pub use prefetch::PREFETCH_BATCH_SIZE;
pub use scan::{DictIter, DictStats, ScanFrontier};

use crate::hash::next_table_seed;
use crate::{keys_equal, prefetch};
use aikv_sys::throttle;
use handle::borrow_element;
use read_views::LinkCell;
use segment::{
    MAX_DEPTH, MAX_REGULAR_LENGTH, Segment, SegmentMut, home, length_for, next_length, slot_address,
    slot_window, slot_word, window,
};
use std::marker::PhantomData;
use std::ptr::NonNull;

/// Sibling segments merge when together they hold at most this many elements. This is about half the count at
/// which a segment splits, so merges and splits cannot alternate.
const MAX_MERGED_LEN: u32 = 224;
/// `reserve` plans for at most this many elements per segment. The value is below the capacity of a segment,
/// because hashes are not spread evenly. With this margin, most segments can hold their elements without
/// splitting.
const MAX_RESERVED_PER_SEGMENT: u32 = 410;
/// The directory is halved when it has at least this many words per segment and every segment has a lower
/// depth than the directory.
const SPARSE_DIRECTORY: usize = 8;
/// Prefetch distance, in buckets, when all elements of a segment are rehashed.
const REHASH_PREFETCH_DISTANCE: u32 = 6;

/// A hash table of pointer-sized owning handles `E`. The caller computes each hash and passes it in. That
/// hash must equal [`DictElement::hash`] of the element.
pub struct Dict<E: DictElement> {
    /// 2^depth directory words, each made by `Segment::pack`. Empty until the first insertion.
    directory: Vec<u64>,
    /// `63 - depth`; see `index`.
    shift: u8,
    /// The greatest depth that the table has had with this seed.
    peak_depth: u8,
    len: usize,
    segments: usize,
    /// Number of segments whose depth equals the depth of the directory.
    full_depth_segments: u32,
    segment_bytes: usize,
    /// Odd multiplier that remixes hashes for this table. 0 until the first allocation.
    seed: u64,
    /// Address of the slot word of the current [`DictMut`]. Keeps the guard within two registers.
    borrowed_word: usize,
    /// Set in a read view, and in its successor until the first write after the last read view has ended.
    link: LinkCell<E>,
    elements: PhantomData<E>,
}

/// The position of an element found by a lookup.
struct LanePosition<S = Segment> {
    segment: S,
    bucket: u32,
    lane: u32,
}

impl LanePosition {
    #[inline(always)]
    fn word(&self) -> u64 {
        self.segment.bucket(self.bucket).words[self.lane as usize]
    }
}

impl LanePosition<SegmentMut> {
    #[inline(always)]
    fn word_ptr(&self) -> NonNull<u64> {
        let first = self.segment.bucket_ptr(self.bucket).cast::<u64>();
        // SAFETY: `words` is the only field of a bucket, and `lane` is an index into it.
        unsafe { first.add(self.lane as usize) }
    }
}

/// Probes linearly from the home bucket. Stops at a matching element, or after the first bucket that has an
/// empty lane.
#[inline(always)]
fn probe(
    (segment, window, home): (Segment, u64, u32),
    mut is_match: impl FnMut(NonNull<u8>) -> bool,
) -> Option<LanePosition> {
    let mut index = home;
    loop {
        let bucket = segment.bucket(index);
        for lane in bucket.lanes_with(window) {
            if is_match(slot_address(bucket.words[lane as usize])) {
                return Some(LanePosition { segment, bucket: index, lane });
            }
        }
        if !bucket.is_full() {
            return None;
        }
        index = segment.next_bucket(index);
        if index == home {
            return None;
        }
    }
}

impl<E: DictElement> Default for Dict<E> {
    fn default() -> Self {
        Dict::new()
    }
}

impl<E: DictElement> Dict<E> {
    /// Creates an empty table without allocating.
    pub const fn new() -> Self {
        Dict {
            directory: Vec::new(),
            shift: 63,
            peak_depth: 0,
            len: 0,
            segments: 0,
            full_depth_segments: 0,
            segment_bytes: 0,
            seed: 0,
            borrowed_word: 0,
            link: LinkCell::new(),
            elements: PhantomData,
        }
    }

    /// Returns the number of elements.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if there are no elements.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the bytes allocated for the directory and segments, excluding the elements.
    pub fn memory_bytes(&self) -> usize {
        self.segment_bytes + crate::size_class(self.directory.capacity() * size_of::<u64>())
    }

    /// Looks up the element with `key`. `hash` must be the hash of `key`.
    #[inline]
    pub fn get(&self, hash: u64, key: &[u8]) -> Option<DictRef<'_, E>> {
        let found = self.find(hash, |element| keys_equal(element.key(), key))?;
        // SAFETY: the lane is occupied, and the guard borrows the table.
        Some(unsafe { DictRef::new(found.word()) })
    }

    /// Like [`Dict::get`], but returns a handle through which the element can be changed.
    #[inline]
    pub fn get_mut(&mut self, hash: u64, key: &[u8]) -> Option<DictMut<'_, E>> {
        self.get_mut_with(hash, key, Self::copy_element)
    }

    /// Like [`Dict::get_mut`]. If a read view reaches the element, `copy` makes its replacement, which must
    /// have the same key. The replacement can leave out what the caller is about to overwrite.
    #[inline]
    pub fn get_mut_with(
        &mut self,
        hash: u64,
        key: &[u8],
        copy: impl FnOnce(&E) -> E,
    ) -> Option<DictMut<'_, E>> {
        let found = self.find(hash, |element| keys_equal(element.key(), key))?;
        let found = self.lane_mut(self.seeded(hash), found, copy);
        // SAFETY: the lane is occupied and has passed the barrier, and the guard borrows the table mutably.
        Some(unsafe { DictMut::new(self, found.word_ptr()) })
    }

    /// Returns true if an element has `key`. `hash` must be the hash of `key`.
    #[inline]
    pub fn contains(&self, hash: u64, key: &[u8]) -> bool {
        self.find(hash, |element| keys_equal(element.key(), key)).is_some()
    }

    /// Compares the bits of [`DictElement::HASH_MASK`].
    #[inline]
    pub fn has_hash(element: &E, hash: u64) -> bool {
        (element.hash() ^ hash) & E::HASH_MASK == 0
    }

    /// Returns the first element that has this hash and satisfies `pred`.
    pub fn get_by_hash(&self, hash: u64, mut pred: impl FnMut(&E) -> bool) -> Option<DictRef<'_, E>> {
        let found = self.find(hash, |element| Self::has_hash(element, hash) && pred(element))?;
        // SAFETY: the lane is occupied, and the guard borrows the table.
        Some(unsafe { DictRef::new(found.word()) })
    }

    /// Inserts an element whose key must not be in the table. `hash` must be the element's hash.
    #[inline]
    pub fn insert_new(&mut self, hash: u64, element: E) -> DictMut<'_, E> {
        debug_assert!(element.hash() == hash, "hash does not match the element's key");
        debug_assert!(!self.contains(hash, element.key()), "duplicate key");
        let (segment, window, home) = match self.locate(hash) {
            Some(location) if location.0.header().count < location.0.header().limit => location,
            _ => self.grow_for(hash),
        };
        let mut segment = self.segment_mut(self.seeded(hash), segment);
        let word = slot_word(element.into_ptr(), window);
        let (mut word_ptr, distance) = segment.insert(home, word);
        segment.update_counts(1, distance);
        self.len += 1;
        if segment.is_clustered() {
            word_ptr = self.rehash_and_find(self.seeded(hash), *segment, word);
        }
        // SAFETY: the lane was just filled, and the guard borrows the table mutably.
        unsafe { DictMut::new(self, word_ptr) }
    }

    /// Looks up an element for modification. If `is_dead` returns true for the element, the element is
    /// removed from the table and returned instead. The removal reuses the lookup, so lazy expiry needs no
    /// second probe.
    #[inline(always)]
    pub fn get_live(&mut self, hash: u64, key: &[u8], is_dead: impl FnOnce(&E) -> bool) -> DictLookup<'_, E> {
        let Some(found) = self.find(hash, |element| keys_equal(element.key(), key)) else {
            return DictLookup::Missing;
        };
        let address = slot_address(found.word());
        // SAFETY: a found lane holds the address of a live element.
        if is_dead(unsafe { borrow_element::<E>(&address) }) {
            return DictLookup::Dead(self.take(hash, found));
        }
        let found = self.lane_mut(self.seeded(hash), found, Self::copy_element);
        // SAFETY: the lane is occupied and has passed the barrier, and the guard borrows the table mutably.
        DictLookup::Live(unsafe { DictMut::new(self, found.word_ptr()) })
    }

    /// Removes and returns the element with this key. If a read view reaches the element, the result is a
    /// copy, which [`Dict::delete`] avoids.
    #[inline]
    pub fn remove(&mut self, hash: u64, key: &[u8]) -> Option<E> {
        let found = self.find(hash, |element| keys_equal(element.key(), key))?;
        Some(self.take(hash, found))
    }

    /// Removes and returns the first element that has this hash and satisfies `pred`.
    pub fn remove_by_hash(&mut self, hash: u64, mut pred: impl FnMut(&E) -> bool) -> Option<E> {
        let found = self.find(hash, |element| Self::has_hash(element, hash) && pred(element))?;
        Some(self.take(hash, found))
    }

    /// Passes the element with this key to `inspect`, and then removes and drops it.
    #[inline]
    pub fn delete<T>(&mut self, hash: u64, key: &[u8], inspect: impl FnOnce(&E) -> T) -> Option<T> {
        self.delete_matching(hash, |element| keys_equal(element.key(), key), inspect)
    }

    /// Like [`Dict::delete`], for the first element with this hash that satisfies `is_match`. `is_match` is
    /// also called for some elements that have other hashes.
    #[inline]
    pub fn delete_matching<T>(
        &mut self,
        hash: u64,
        is_match: impl FnMut(&E) -> bool,
        inspect: impl FnOnce(&E) -> T,
    ) -> Option<T> {
        let has_read_views = self.begin_write();
        let found = self.find(hash, is_match)?;
        let address = slot_address(found.word());
        // SAFETY: a found lane holds the address of a live element.
        let result = inspect(unsafe { borrow_element(&address) });
        if has_read_views {
            self.delete_shared(hash, found.bucket, found.lane);
        } else {
            drop(self.take(hash, found));
        }
        Some(result)
    }

    /// Drops all elements. Use [`Dict::drain_some`] to do this incrementally.
    pub(crate) fn clear(&mut self) {
        const BATCH_SIZE: usize = 1000;
        while !self.drain_some(BATCH_SIZE) {
            throttle::record_work(BATCH_SIZE);
        }
    }

    /// Drops up to `max` elements. Returns true once the table is empty and can be reused. Until then, do not
    /// use the table except to drain it further or drop it. `max` does not apply while the table has read
    /// views.
    fn drain_some(&mut self, max: usize) -> bool {
        self.begin_write();
        let mut remaining = max;
        while let Some(&word) = self.directory.last() {
            // SAFETY: every directory word refers to a live segment, and `self` is mutably borrowed.
            let segment = unsafe { Segment::unpack(word) };
            if self.begin_write() {
                // SAFETY: the segment is dropped below.
                unsafe { self.drop_elements(segment) };
            } else {
                // SAFETY: the table is mutably borrowed and has no read views.
                remaining -= self.drain_segment(unsafe { SegmentMut::new(segment) }, remaining);
                if segment.header().count > 0 {
                    return false;
                }
            }
            let words = 1 << (self.depth() - segment.depth);
            self.directory.truncate(self.directory.len() - words);
            self.drop_segment(segment);
        }
        debug_assert!(self.len == 0 && self.segments == 0);
        self.directory = Vec::new();
        self.set_depth(0);
        self.full_depth_segments = 0;
        true
    }

    /// Drops up to `max` elements of one segment and returns how many were dropped.
    fn drain_segment(&mut self, mut segment: SegmentMut, max: usize) -> usize {
        let mut dropped = 0;
        for index in 0..segment.length {
            for lane in segment.bucket(index).occupied().rev() {
                if dropped == max {
                    return dropped;
                }
                let address = slot_address(segment.bucket_mut(index).vacate(lane));
                segment.header_mut().count -= 1;
                self.len -= 1;
                dropped += 1;
                // SAFETY: the lane was occupied and has been vacated, so this is the only owner.
                drop(unsafe { E::from_ptr(address) });
            }
        }
        dropped
    }

    #[inline(always)]
    fn depth(&self) -> u32 {
        63 - u32::from(self.shift)
    }

    fn set_depth(&mut self, depth: u32) {
        self.shift = 63 - depth as u8;
        self.peak_depth = self.peak_depth.max(depth as u8);
    }

    /// Remixes a hash with this table's seed. Parameters named `seeded` take the result.
    #[inline(always)]
    fn seeded(&self, hash: u64) -> u64 {
        (hash & E::HASH_MASK).wrapping_mul(self.seed)
    }

    /// Returns the seeded hash of the element in a slot word.
    fn seeded_hash_of(&self, word: u64) -> u64 {
        let address = slot_address(word);
        // SAFETY: callers pass words of occupied lanes, which hold live elements, and the table is borrowed.
        self.seeded(unsafe { borrow_element::<E>(&address) }.hash())
    }

    /// Returns the directory index for a hash: its top `depth` bits. Uses two shifts, because a single shift
    /// by `64 - depth` would overflow when `depth` is 0.
    #[inline(always)]
    fn index(&self, seeded: u64) -> usize {
        ((seeded >> 1) >> self.shift) as usize
    }

    /// Returns the segment for a hash, or `None` if the table is unallocated.
    #[inline(always)]
    fn segment(&self, seeded: u64) -> Option<Segment> {
        let word = *self.directory.get(self.index(seeded))?;
        // SAFETY: every directory word refers to a live segment.
        Some(unsafe { Segment::unpack(word) })
    }

    /// Returns the segment, window and home bucket for a hash, or `None` if the table is unallocated.
    #[inline(always)]
    fn locate(&self, hash: u64) -> Option<(Segment, u64, u32)> {
        let seeded = self.seeded(hash);
        let word = *self.directory.get(self.index(seeded))?;
        // SAFETY: as in `segment`.
        Some(unsafe { Segment::locate(word, seeded) })
    }

    #[inline(always)]
    fn find(&self, hash: u64, mut is_match: impl FnMut(&E) -> bool) -> Option<LanePosition> {
        // SAFETY: an occupied lane holds a live element, and the table is borrowed.
        probe(self.locate(hash)?, |address| is_match(unsafe { borrow_element(&address) }))
    }

    #[inline(always)]
    fn take(&mut self, hash: u64, found: LanePosition) -> E {
        let found = self.lane_mut(self.seeded(hash), found, Self::copy_element);
        // SAFETY: the element has passed the barrier and is removed from its lane, so this is the only owner.
        unsafe { E::from_ptr(self.vacate(hash, found)) }
    }

    /// Removes an element from its lane, and returns its address.
    #[inline(always)]
    fn vacate(&mut self, hash: u64, found: LanePosition<SegmentMut>) -> NonNull<u8> {
        let mut segment = found.segment;
        let word = segment.take(found.bucket, found.lane);
        let header = segment.header();
        self.len -= 1;
        // Checking the sibling segment costs a cache miss, so try to merge only when the element count is a
        // multiple of 8.
        if header.count < header.shrink_below
            || (header.count.is_multiple_of(8) && header.count <= MAX_MERGED_LEN / 2)
        {
            self.shrink(self.seeded(hash), *segment);
        } else if segment.is_clustered() {
            self.rehash_with_salt(self.seeded(hash), *segment);
        }
        slot_address(word)
    }

    /// Pre-sizes an unallocated table for `elements` elements, so that it need not grow step by step. Does
    /// nothing if the table is already in use.
    pub fn reserve(&mut self, elements: usize) {
        if !self.directory.is_empty() || elements <= MAX_RESERVED_PER_SEGMENT as usize {
            return;
        }
        self.begin_write();
        let depth = (elements / MAX_RESERVED_PER_SEGMENT as usize).ilog2() + 1;
        let length = length_for((elements >> depth) as u32);
        let segments = 1usize << depth;
        self.init_seed();
        self.directory.reserve_exact(segments);
        for _ in 0..segments {
            let segment = self.new_segment(length, depth);
            self.directory.push(segment.pack());
        }
        self.set_depth(depth);
        self.full_depth_segments = segments as u32;
    }

    /// Returns the maximum segment depth. The limit lets the directory grow to eight times the size that it
    /// would have with well-distributed hashes. Even with crafted hashes, the directory cannot grow beyond
    /// half a byte per element.
    fn depth_limit(&self) -> u32 {
        self.len.max(1).ilog2().saturating_sub(4).min(MAX_DEPTH)
    }

    fn init_seed(&mut self) {
        if self.seed == 0 {
            self.seed = next_table_seed();
        }
    }

    /// Grows or splits segments until an element with this hash fits. Returns the same tuple as `locate`.
    #[cold]
    #[inline(never)]
    fn grow_for(&mut self, hash: u64) -> (Segment, u64, u32) {
        self.begin_write();
        if self.directory.is_empty() {
            self.init_seed();
            let first = self.new_segment(1, 0);
            self.directory.push(first.pack());
            self.set_depth(0);
            self.full_depth_segments = 1;
        }
        assert!(
            self.directory.len() == 1 << self.depth(),
            "cannot insert into a table that is being drained"
        );
        let seeded = self.seeded(hash);
        loop {
            let segment = self.segment(seeded).expect("directory must cover every hash");
            if segment.header().count < segment.header().limit {
                let window = segment.window(seeded);
                return (segment, window, segment.home(window));
            }
            if segment.length >= MAX_REGULAR_LENGTH && segment.depth < self.depth_limit() {
                self.split(seeded, segment);
            } else {
                self.resize(seeded, segment, next_length(segment.length));
            }
        }
    }

    /// Moves all elements of a segment to a new segment of `length` buckets.
    fn resize(&mut self, seeded: u64, segment: Segment, length: u32) {
        let new = self.new_segment(length, segment.depth);
        self.replace(seeded, segment, new);
    }

    /// Rehashes a clustered segment with a new salt, so that clients cannot predict the positions.
    #[cold]
    #[inline(never)]
    fn rehash_with_salt(&mut self, seeded: u64, segment: Segment) {
        let new = self.salted_segment(segment.length, segment.depth);
        self.replace(seeded, segment, new);
    }

    /// Calls `rehash_with_salt` after an insertion and returns the new location of the inserted `word`.
    #[cold]
    #[inline(never)]
    fn rehash_and_find(&mut self, seeded: u64, segment: Segment, word: u64) -> NonNull<u64> {
        self.rehash_with_salt(seeded, segment);
        let segment = self.segment(seeded).expect("directory must cover every hash");
        let segment = self.segment_mut(seeded, segment);
        let mut index = segment.home(segment.window(seeded));
        loop {
            let bucket = segment.bucket(index);
            let is_match = |&lane: &u32| slot_address(bucket.words[lane as usize]) == slot_address(word);
            if let Some(lane) = bucket.occupied().find(is_match) {
                return LanePosition { segment, bucket: index, lane }.word_ptr();
            }
            index = segment.next_bucket(index);
        }
    }

    /// Moves all elements of `segment` to `new` and replaces `segment` with `new` in the directory. Both
    /// segments must have the same depth.
    fn replace(&mut self, seeded: u64, segment: Segment, mut new: SegmentMut) {
        let mut distance = 0;
        if segment.is_salted() || new.is_salted() {
            self.check_positions(segment);
            segment.for_each(|word| distance += self.insert_rehashed(&mut new, word));
        } else {
            let (depth, length) = (new.depth, new.length);
            segment.for_each(|word| {
                distance += new.insert(home(slot_window(word), depth, length), word).1;
            });
        }
        new.update_counts(segment.header().count as i32, distance);
        self.install_segment(seeded, new);
        self.drop_segment(segment);
    }

    /// Inserts an element from another segment, recomputing its window from the key. Returns the probe
    /// distance.
    #[inline(always)]
    fn insert_rehashed(&self, new: &mut SegmentMut, word: u64) -> i64 {
        let window = new.window(self.seeded_hash_of(word));
        new.insert(new.home(window), slot_word(slot_address(word), window)).1
    }

    /// Publishes a newly filled segment in the directory. A clustered segment is then rehashed with a salt.
    /// If the clustered segment already has a salt, its clustering threshold is raised instead.
    fn install_segment(&mut self, seeded: u64, mut segment: SegmentMut) {
        self.update_directory(seeded, *segment);
        if segment.is_clustered() {
            if segment.is_salted() {
                segment.raise_threshold();
            } else {
                self.rehash_with_salt(seeded, *segment);
            }
        }
    }

    /// Splits a segment in two. All hashes in the segment share their top `depth` bits, and the next bit
    /// selects the half. The windows in the slot words usually determine the new positions. The elements must
    /// be read and hashed in two cases. First, if the new depth is a multiple of four, the window starts at a
    /// later hash bit. Second, if the segment or one of its halves is salted, the old windows do not apply to
    /// the halves.
    fn split(&mut self, seeded: u64, segment: Segment) {
        let depth = segment.depth;
        if depth == self.depth() {
            self.double_directory();
        }
        let side_of = |table: &Self, word: u64| {
            if segment.is_salted() {
                (table.seeded_hash_of(word) >> (63 - depth) & 1) as usize
            } else {
                (slot_window(word) >> (15 - (depth & 3)) & 1) as usize
            }
        };
        let mut counts = [0u32; 2];
        segment.for_each(|word| counts[side_of(self, word)] += 1);
        let mut halves = counts.map(|count| self.new_segment(length_for(count), depth + 1));
        let mut distance = [0; 2];
        let salted = segment.is_salted() || halves.iter().any(|half| half.is_salted());
        if salted || (depth + 1).is_multiple_of(4) {
            self.split_rehashed(segment, &mut halves, &mut distance, |word| side_of(self, word));
            self.check_positions(segment);
        } else {
            let lengths = [halves[0].length, halves[1].length];
            segment.for_each(|word| {
                let side = (slot_window(word) >> (15 - (depth & 3)) & 1) as usize;
                let home = home(slot_window(word), depth + 1, lengths[side]);
                distance[side] += halves[side].insert(home, word).1;
            });
        }
        if depth + 1 == self.depth() {
            self.full_depth_segments += 2;
        }
        // This hash bit distinguishes the two halves in the directory.
        let bit = 1u64 << (63 - depth);
        for (side, mut half) in halves.into_iter().enumerate() {
            half.update_counts(counts[side] as i32, distance[side]);
            self.install_segment(if side == 0 { seeded & !bit } else { seeded | bit }, half);
        }
        self.drop_segment(segment);
    }

    /// Distributes the elements of a splitting segment to its halves, recomputing windows from the keys.
    fn split_rehashed(
        &self,
        segment: Segment,
        halves: &mut [SegmentMut; 2],
        distance: &mut [i64; 2],
        side_of: impl Fn(u64) -> usize,
    ) {
        let prefetch_bucket = |index: u32| {
            if index < segment.length {
                let bucket = segment.bucket(index);
                for lane in bucket.occupied() {
                    prefetch(slot_address(bucket.words[lane as usize]).as_ptr());
                }
            }
        };
        for bucket in 0..REHASH_PREFETCH_DISTANCE {
            prefetch_bucket(bucket);
        }
        for index in 0..segment.length {
            prefetch_bucket(index + REHASH_PREFETCH_DISTANCE);
            let bucket = segment.bucket(index);
            for lane in bucket.occupied() {
                let word = bucket.words[lane as usize];
                let side = side_of(word);
                distance[side] += self.insert_rehashed(&mut halves[side], word);
            }
        }
    }

    /// Releases memory after a removal. First merges a nearly empty segment with its sibling, repeatedly if
    /// possible. Then shortens the resulting segment, and halves the directory if the directory is sparse.
    #[cold]
    #[inline(never)]
    fn shrink(&mut self, seeded: u64, mut segment: Segment) {
        while let Some(merged) = self.merge(seeded, segment) {
            segment = merged;
        }
        let header = segment.header();
        if header.count < header.shrink_below {
            let length = length_for(header.count + header.count / 8);
            if length < segment.length {
                self.resize(seeded, segment, length);
            }
        }
        if self.full_depth_segments == 0
            && self.depth() > 0
            && self.directory.len() >= SPARSE_DIRECTORY * self.segments
        {
            self.halve_directory();
        }
    }

    /// Merges a segment with its sibling if both have the same depth and few enough elements. Returns the
    /// merged segment.
    fn merge(&mut self, seeded: u64, segment: Segment) -> Option<Segment> {
        let depth = segment.depth;
        if depth == 0 {
            return None;
        }
        let other_seeded = seeded ^ (1 << (64 - depth));
        let other = self.segment(other_seeded).expect("directory must cover every hash");
        let count = segment.header().count + other.header().count;
        if other.depth != depth || count > MAX_MERGED_LEN {
            return None;
        }
        let mut merged = self.new_segment(length_for(count), depth - 1);
        let mut distance = 0;
        for (half, half_seeded) in [(segment, seeded), (other, other_seeded)] {
            self.check_positions(half);
            // If `depth` is a multiple of four, the window of the merged segment starts four hash bits
            // earlier than the window of the two siblings. The slot words do not contain those bits. Within
            // each of the two siblings, all elements have the same value in those bits, so take them from
            // `half_seeded`.
            let regained =
                if depth.is_multiple_of(4) { Some(window(half_seeded, depth - 1) & 0xf000) } else { None };
            half.for_each(|word| {
                let window = match regained {
                    _ if half.is_salted() => merged.window(self.seeded_hash_of(word)),
                    Some(bits) => bits | slot_window(word) >> 4,
                    None => slot_window(word),
                };
                distance += merged.insert(merged.home(window), slot_word(slot_address(word), window)).1;
            });
        }
        merged.update_counts(count as i32, distance);
        if depth == self.depth() {
            self.full_depth_segments -= 2;
        }
        self.install_segment(seeded, merged);
        self.drop_segment(segment);
        self.drop_segment(other);
        self.segment(seeded)
    }

    /// Stores the segment in every directory word whose index starts with the top `segment.depth` bits of
    /// `seeded`.
    fn update_directory(&mut self, seeded: u64, segment: Segment) {
        let words = 1usize << (self.depth() - segment.depth);
        let first = self.index(seeded) & !(words - 1);
        self.directory[first..first + words].fill(segment.pack());
    }

    fn double_directory(&mut self) {
        let old = self.directory.len();
        self.directory.reserve_exact(old);
        self.directory.resize(old * 2, 0);
        for i in (0..old).rev() {
            let word = self.directory[i];
            self.directory[2 * i..2 * i + 2].fill(word);
        }
        self.set_depth(self.depth() + 1);
        self.full_depth_segments = 0;
    }

    fn halve_directory(&mut self) {
        let half = self.directory.len() / 2;
        for i in 0..half {
            self.directory[i] = self.directory[2 * i];
        }
        self.directory.truncate(half);
        self.directory.shrink_to_fit();
        self.set_depth(self.depth() - 1);
        let depth = self.depth();
        // SAFETY: every directory word refers to a live segment.
        let is_deepest = |&&word: &&u64| unsafe { Segment::unpack(word) }.depth == depth;
        // A segment at the depth of the directory has exactly one directory word.
        self.full_depth_segments = self.directory.iter().filter(is_deepest).count() as u32;
    }

    fn new_segment(&mut self, length: u32, depth: u32) -> SegmentMut {
        if length > MAX_REGULAR_LENGTH {
            return self.salted_segment(length, depth);
        }
        self.track_segment(Segment::alloc(length, depth, 0, self.version()))
    }

    /// Allocates a segment with a new salt.
    fn salted_segment(&mut self, length: u32, depth: u32) -> SegmentMut {
        self.track_segment(Segment::alloc(length, depth, next_table_seed(), self.version()))
    }

    fn track_segment(&mut self, segment: SegmentMut) -> SegmentMut {
        self.segments += 1;
        self.segment_bytes += segment.bytes();
        segment
    }
}

impl<E: DictElement> Drop for Dict<E> {
    fn drop(&mut self) {
        match self.link.get() {
            Some(link) if link.is_read_view() => link.end_read_view(),
            _ => self.clear(),
        }
    }
}
