//! A segment of the hash table: one header line followed by buckets of one cache line each. This module
//! defines the bit layouts (directory word, slot word, bucket) and the operations within a segment.
//!
//! A bucket has eight *lanes*. Each lane holds a *slot word*, which consists of a 48-bit element address and
//! a *window*: 16 consecutive bits of the element's hash.
//!
//! The top `depth` bits of a hash select the segment. The following bits, read as a fraction between 0 and 1,
//! are multiplied by the segment's length to select the *home* bucket. The buckets are therefore in hash
//! order. The window starts at hash bit `n`, where `n` is `depth` rounded down to a multiple of four. A
//! lookup compares windows first, which rules out nearly all non-matching elements in a bucket. After a
//! resize, and in three out of four splits, the window also determines an element's new position. The element
//! itself then need not be read.
//!
//! All buckets between an element's home and its actual bucket are full, so a lookup stops at the first
//! bucket with an empty lane. Removal preserves this invariant by shifting elements back (Knuth's algorithm
//! 6.4R), so there are no tombstones.
//!
//! A segment is *clustered* if its elements are, on average, too far from their home buckets. In practice,
//! only crafted keys cause clustering. A clustered segment is rehashed with a random multiplier of its own,
//! the *salt*. The segment's slot words then hold 16 bits of the salted hash. A *salted* segment is no longer
//! in hash order, so a scan visits it in one call. Segments above the regular maximum length are always
//! salted.

use super::read_views::{Block, TableVersion};
use aikv_sys::defrag::Defragger;
use std::alloc::{Layout, alloc_zeroed, handle_alloc_error};
use std::ops::{Deref, Range};
use std::ptr::NonNull;

/// Slot words per bucket.
pub(super) const LANES: u32 = 8;
/// Buckets in the longest regular segment, which takes exactly 4096 bytes including its header. A segment
/// grows longer only if `depth_limit` forbids it to split.
pub(super) const MAX_REGULAR_LENGTH: u32 = 63;
/// Maximum directory depth. At a greater depth, the 48-bit scan cursor could not distinguish two buckets.
pub(super) const MAX_DEPTH: u32 = 32;

/// Regular segment lengths in buckets. Including its header line, a segment of any of these lengths exactly
/// fills a jemalloc size class.
const LENGTHS: [u32; 13] = [1, 2, 3, 5, 7, 11, 15, 23, 31, 39, 47, 55, MAX_REGULAR_LENGTH];
pub(super) const CACHE_LINE: usize = 64;
const ADDRESS_MASK: u64 = (1 << 48) - 1;
/// The slot word of an empty lane.
const FREE: u64 = 0;
/// The directory word of a salted segment stores this marker instead of the length. The real length and the
/// salt are in the header.
const SALTED: u32 = 0xffff;
/// A segment is clustered if its mean probe distance exceeds this many buckets. Good hashes almost never
/// reach that: the mean in a full segment is below half a bucket.
const MAX_MEAN_PROBE_DISTANCE: i64 = 2;

/// Returns the first hash bit, counted from the top, of the window in a segment of this depth.
#[inline(always)]
pub(super) fn window_start(depth: u32) -> u32 {
    depth & !3
}

/// Returns the 16 hash bits that a slot word stores in a segment of this depth.
#[inline(always)]
pub(super) fn window(hash: u64, depth: u32) -> u64 {
    (hash << window_start(depth)) >> 48
}

/// Returns how many window bits (13 to 16) remain after removing those that select the segment.
#[inline(always)]
pub(super) fn fraction_bits(depth: u32) -> u32 {
    16 - (depth & 3)
}

/// Returns the window without its leading bits that select the segment.
#[inline(always)]
pub(super) fn fraction(window: u64, depth: u32) -> u64 {
    window & ((1 << fraction_bits(depth)) - 1)
}

/// Returns the home bucket for a window. The result is monotonic in the hash.
#[inline(always)]
pub(super) fn home(window: u64, depth: u32, length: u32) -> u32 {
    ((fraction(window, depth) * u64::from(length)) >> fraction_bits(depth)) as u32
}

/// Builds a slot word: the address in the low 48 bits and the window in the high 16.
#[inline(always)]
pub(super) fn slot_word(address: NonNull<u8>, window: u64) -> u64 {
    let address = address.as_ptr().expose_provenance() as u64;
    // True for user space on x86-64 and arm64, unless the process opts in to 5-level paging addresses.
    assert!(address & !ADDRESS_MASK == 0, "element address exceeds 48 bits");
    address | window << 48
}

/// Extracts the address from the slot word of an occupied lane.
#[inline(always)]
pub(super) fn slot_address(word: u64) -> NonNull<u8> {
    let address = std::ptr::with_exposed_provenance_mut((word & ADDRESS_MASK) as usize);
    debug_assert!(word & ADDRESS_MASK != 0);
    // SAFETY: callers pass words of occupied lanes, which were made from a `NonNull` by `slot_word`.
    unsafe { NonNull::new_unchecked(address) }
}

#[inline(always)]
pub(super) fn slot_window(word: u64) -> u64 {
    word >> 48
}

/// One cache line of slot words. The occupied lanes always form a prefix.
#[repr(C, align(64))]
pub(super) struct Bucket {
    pub(super) words: [u64; LANES as usize],
}

/// A bit mask of lanes, iterated from the lowest.
#[derive(Clone, Copy)]
struct Lanes(u8);

impl Iterator for Lanes {
    type Item = u32;

    #[inline(always)]
    fn next(&mut self) -> Option<u32> {
        if self.0 == 0 {
            return None;
        }
        let lane = self.0.trailing_zeros();
        self.0 &= self.0 - 1;
        Some(lane)
    }
}

impl Bucket {
    /// Returns the occupied lanes that have this window.
    #[inline(always)]
    pub(super) fn lanes_with(&self, window: u64) -> impl Iterator<Item = u32> {
        // Empty lanes also match window 0.
        self.compare(window).take_while(|&lane| self.words[lane as usize] != FREE)
    }

    /// Returns the lanes whose top 16 bits equal `window`. Uses SIMD, because a branch per lane would often
    /// be mispredicted.
    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    fn compare(&self, window: u64) -> Lanes {
        use core::arch::x86_64::*;
        // SAFETY: SSE2 is available on every x86-64 CPU, and any bit pattern is a valid vector.
        unsafe {
            let [a, b, c, d] = std::mem::transmute::<[u64; LANES as usize], [__m128; 4]>(self.words);
            let tops = |x, y| _mm_srai_epi32::<16>(_mm_castps_si128(_mm_shuffle_ps::<0b11_01_11_01>(x, y)));
            let windows = _mm_packs_epi32(tops(a, b), tops(c, d));
            let same = _mm_cmpeq_epi16(windows, _mm_set1_epi16(window as i16));
            Lanes(_mm_movemask_epi8(_mm_packs_epi16(same, same)) as u8)
        }
    }

    #[cfg(all(target_arch = "aarch64", target_endian = "little"))]
    #[inline(always)]
    fn compare(&self, window: u64) -> Lanes {
        use core::arch::aarch64::*;
        const LANE_BITS: [u16; LANES as usize] = [1, 2, 4, 8, 16, 32, 64, 128];
        // SAFETY: NEON is available on every arm64 CPU, and the loads read exactly the two arrays.
        unsafe {
            // The load de-interleaves the four quarters of each word. The last quarter is the window.
            let windows = vld4q_u16(self.words.as_ptr().cast()).3;
            let same = vceqq_u16(windows, vdupq_n_u16(window as u16));
            Lanes(vaddvq_u16(vandq_u16(same, vld1q_u16(LANE_BITS.as_ptr()))) as u8)
        }
    }

    #[cfg(not(any(target_arch = "x86_64", all(target_arch = "aarch64", target_endian = "little"))))]
    #[inline(always)]
    fn compare(&self, window: u64) -> Lanes {
        self.lanes_where(|word| slot_window(word) == window)
    }

    /// Returns the lanes whose word satisfies `accepts`, which is also called for empty lanes.
    #[inline(always)]
    fn lanes_where(&self, accepts: impl Fn(u64) -> bool) -> Lanes {
        Lanes(self.words.iter().rev().fold(0, |lanes, &word| lanes << 1 | u8::from(accepts(word))))
    }

    /// Returns the range of occupied lanes.
    #[inline(always)]
    pub(super) fn occupied(&self) -> Range<u32> {
        0..self.first_free() as u32 + u32::from(self.is_full())
    }

    /// Returns true if all lanes are occupied, so that elements may have overflowed into later buckets.
    #[inline(always)]
    pub(super) fn is_full(&self) -> bool {
        self.words[LANES as usize - 1] != FREE
    }

    /// Finds the first empty lane by binary search. Returns the last lane if the bucket is full.
    #[inline(always)]
    fn first_free(&self) -> usize {
        let skip = |lane: usize, step: usize| lane + step * usize::from(self.words[lane + step - 1] != FREE);
        skip(skip(skip(0, 4), 2), 1)
    }

    /// Removes and returns the word of an occupied lane, filling the gap with the last occupied lane.
    #[inline(always)]
    pub(super) fn vacate(&mut self, lane: u32) -> u64 {
        let last = self.occupied().end as usize - 1;
        self.words.swap(lane as usize, last);
        std::mem::replace(&mut self.words[last], FREE)
    }
}

/// The first cache line of a segment. Lookups read it only in salted segments.
#[repr(C, align(64))]
pub(super) struct Header {
    /// Number of elements.
    pub(super) count: u32,
    /// At this count, the segment must grow or split before the next insertion.
    pub(super) limit: u32,
    /// Below this count, the segment should shrink.
    pub(super) shrink_below: u32,
    length: u32,
    /// The sum of the elements' probe distances may grow by this many buckets before the segment counts as
    /// clustered.
    pub(super) slack: i64,
    /// Multiplier for salted hashes, or 0 if the segment is in hash order.
    salt: u64,
    pub(super) born: TableVersion,
}

/// Returns the element capacity of a segment: 29/32 of its lanes. In measurements, higher load factors made
/// probes long and lower ones wasted memory. A segment with only one bucket has no overflow to probe, so it
/// may fill completely.
const fn limit_of(length: u32) -> u32 {
    if length == 1 { LANES } else { ((length as u64 * LANES as u64 * 29) / 32) as u32 }
}

/// Returns the number of buckets for `count` elements, with a sixteenth more as headroom. The result is the
/// shortest of the regular `LENGTHS` that is large enough. If all of them are too short, the result is a
/// longer, irregular length.
pub(super) fn length_for(count: u32) -> u32 {
    let required = count + count / 16 + 1;
    let irregular = || (u64::from(required) * 32).div_ceil(29 * u64::from(LANES)) as u32 + 1;
    LENGTHS.into_iter().find(|&length| limit_of(length) >= required).unwrap_or_else(irregular)
}

/// Returns the next length for a full segment that grows instead of splitting.
pub(super) fn next_length(length: u32) -> u32 {
    let regular = LENGTHS.into_iter().find(|&next| next > length);
    regular.unwrap_or_else(|| length.checked_add(length / 2).expect("segment length exceeds u32"))
}

/// An unpacked directory word: the address, length in buckets and depth of a segment. This is a non-owning
/// copy; the table owns the memory and releases it with `into_block`.
#[derive(Clone, Copy)]
pub(super) struct Segment {
    base: NonNull<u8>,
    pub(super) length: u32,
    pub(super) depth: u32,
    /// Copy of the salt in the header.
    salt: u64,
}

impl Segment {
    /// Allocates an empty segment, which is salted unless `salt` is 0.
    pub(super) fn alloc(length: u32, depth: u32, salt: u64, born: TableVersion) -> SegmentMut {
        let layout = Segment::layout(length);
        // SAFETY: the layout has a size of at least two lines.
        let base = unsafe { alloc_zeroed(layout) };
        let Some(base) = NonNull::new(base) else { handle_alloc_error(layout) };
        let mut segment = SegmentMut(Segment { base, length, depth, salt });
        let shrink_below = if length == 1 { 0 } else { length * LANES / 2 - 2 };
        let limit = limit_of(length);
        *segment.header_mut() = Header { count: 0, limit, shrink_below, length, slack: 0, salt, born };
        segment
    }

    /// Returns the allocation, which frees the segment without dropping its elements.
    ///
    /// # Safety
    /// As for [`Block::new`]. No copy of this value may be used afterward.
    pub(super) unsafe fn into_block(self) -> Block {
        // SAFETY: `alloc` allocated the block with the same layout.
        unsafe { Block::new(self.base, Segment::layout(self.length)) }
    }

    /// Allocates a segment that has the same elements in the same lanes.
    pub(super) fn copy(self, born: TableVersion) -> SegmentMut {
        let mut copy = Segment::alloc(self.length, self.depth, self.salt, born);
        // SAFETY: these are two distinct live blocks with the same layout.
        unsafe { copy.base.copy_from_nonoverlapping(self.base, Segment::layout(self.length).size()) };
        copy.header_mut().born = born;
        copy
    }

    fn layout(length: u32) -> Layout {
        Layout::from_size_align((length as usize + 1) * CACHE_LINE, CACHE_LINE)
            .expect("segment size overflow")
    }

    /// Returns the size of the allocation in bytes.
    pub(super) fn bytes(self) -> usize {
        crate::size_class(Segment::layout(self.length).size())
    }

    /// Encodes the directory word. The top 16 bits hold the length, and the low 48 bits hold the address. The
    /// depth is stored in the low 6 bits of the address, which the 64-byte alignment leaves free.
    pub(super) fn pack(self) -> u64 {
        let address = self.base.as_ptr().expose_provenance() as u64;
        assert!(address & !ADDRESS_MASK == 0, "segment address exceeds 48 bits");
        let length = if self.is_salted() { SALTED } else { self.length };
        address | u64::from(self.depth) | u64::from(length) << 48
    }

    /// Decodes a directory word.
    ///
    /// # Safety
    /// `word` must come from `pack`, and the segment must not have been freed.
    #[inline(always)]
    pub(super) unsafe fn unpack(word: u64) -> Segment {
        let address = std::ptr::with_exposed_provenance_mut((word & ADDRESS_MASK & !0x3f) as usize);
        // SAFETY: the caller guarantees that the word holds the address of a segment, which is not null.
        let base = unsafe { NonNull::new_unchecked(address) };
        let mut segment = Segment { base, length: (word >> 48) as u32, depth: word as u32 & 0x3f, salt: 0 };
        if segment.length == SALTED {
            let Header { length, salt, .. } = *segment.header();
            segment.length = length;
            segment.salt = salt;
        }
        segment
    }

    #[inline(always)]
    pub(super) fn header(&self) -> &Header {
        // SAFETY: the segment is alive (see `unpack`) and starts with an initialized header.
        unsafe { self.base.cast().as_ref() }
    }

    #[inline(always)]
    pub(super) fn bucket_ptr(&self, index: u32) -> NonNull<Bucket> {
        debug_assert!(index < self.length);
        // SAFETY: the block has `length` lines after the header, and `index < length`.
        unsafe { self.base.add((index as usize + 1) * CACHE_LINE).cast() }
    }

    #[inline(always)]
    pub(super) fn bucket(&self, index: u32) -> &Bucket {
        // SAFETY: the line is inside a live segment and was zero-initialized, which is a valid bucket.
        unsafe { self.bucket_ptr(index).as_ref() }
    }

    /// Returns the bucket after `index`, wrapping around at the end.
    #[inline(always)]
    pub(super) fn next_bucket(&self, index: u32) -> u32 {
        if index + 1 == self.length { 0 } else { index + 1 }
    }

    /// Returns true if the elements are positioned by a salted hash instead of in hash order.
    #[inline(always)]
    pub(super) fn is_salted(&self) -> bool {
        self.salt != 0
    }

    /// Returns true if probe distances are so long that the segment must be rehashed with a new salt.
    #[inline(always)]
    pub(super) fn is_clustered(&self) -> bool {
        self.header().slack < 0
    }

    /// Returns true if an empty segment would become clustered on the way, when it gets the elements of this
    /// one in bucket order, starting after the bucket `last`.
    pub(super) fn has_clustered_prefix(&self, last: u32) -> bool {
        let mut slack = 0;
        for index in (last + 1..self.length).chain(0..=last) {
            for &word in self.bucket(index).words.iter().take_while(|&&word| word != FREE) {
                slack += MAX_MEAN_PROBE_DISTANCE - i64::from(self.probe_distance(word, index));
                if slack < 0 {
                    return true;
                }
            }
        }
        false
    }

    /// Returns the 16 hash bits that a slot word stores in this segment.
    #[inline(always)]
    pub(super) fn window(&self, hash: u64) -> u64 {
        if self.is_salted() { hash.wrapping_mul(self.salt) >> 48 } else { window(hash, self.depth) }
    }

    /// Returns the home bucket for a window.
    #[inline(always)]
    pub(super) fn home(&self, window: u64) -> u32 {
        if self.is_salted() {
            ((window * u64::from(self.length)) >> 16) as u32
        } else {
            home(window, self.depth, self.length)
        }
    }

    /// Decodes a directory word and returns the segment with the window and home bucket of `hash`.
    ///
    /// # Safety
    /// As for [`Segment::unpack`].
    #[inline(always)]
    pub(super) unsafe fn locate(word: u64, hash: u64) -> (Segment, u64, u32) {
        #[cold]
        #[inline(never)]
        fn locate_salted(word: u64, hash: u64) -> (Segment, u64, u32) {
            // SAFETY: only `locate` calls this, and its caller guarantees a valid directory word.
            let segment = unsafe { Segment::unpack(word) };
            let window = segment.window(hash);
            (segment, window, segment.home(window))
        }
        let (length, depth) = ((word >> 48) as u32, word as u32 & 0x3f);
        if length == SALTED {
            return locate_salted(word, hash);
        }
        let address = std::ptr::with_exposed_provenance_mut((word & ADDRESS_MASK & !0x3f) as usize);
        // SAFETY: the caller guarantees that the word holds the address of a segment, which is not null.
        let base = unsafe { NonNull::new_unchecked(address) };
        let window = window(hash, depth);
        (Segment { base, length, depth, salt: 0 }, window, home(window, depth, length))
    }

    /// Returns the home bucket of a slot word.
    #[inline(always)]
    pub(super) fn home_of(&self, word: u64) -> u32 {
        self.home(slot_window(word))
    }

    /// Returns the number of buckets from the home of `word` to the bucket `index`.
    #[inline(always)]
    pub(super) fn probe_distance(&self, word: u64, index: u32) -> u32 {
        let home = self.home_of(word);
        index + if index < home { self.length } else { 0 } - home
    }

    /// Finds the first element that overflowed past the bucket with index `passed`. Returns its bucket, its
    /// lane and its distance from `passed`.
    #[inline(always)]
    fn find_overflowed(&self, passed: u32) -> Option<(u32, u32, u32)> {
        let (mut index, mut distance) = (passed, 1);
        while self.bucket(index).is_full() && distance < self.length {
            index = self.next_bucket(index);
            let has_passed = |word| (word != FREE) & (self.probe_distance(word, index) >= distance);
            if let Some(lane) = self.bucket(index).lanes_where(has_passed).next() {
                return Some((index, lane, distance));
            }
            distance += 1;
        }
        None
    }

    /// Calls `each` with the slot word of every element, in bucket order.
    #[inline(always)]
    pub(super) fn for_each(&self, mut each: impl FnMut(u64)) {
        for index in 0..self.length {
            for &word in self.bucket(index).words.iter().take_while(|&&word| word != FREE) {
                each(word);
            }
        }
    }
}

/// A segment that may be written: a new one, or one that has passed the barrier.
#[derive(Clone, Copy)]
pub(super) struct SegmentMut(Segment);

impl Deref for SegmentMut {
    type Target = Segment;

    #[inline(always)]
    fn deref(&self) -> &Segment {
        &self.0
    }
}

impl SegmentMut {
    /// # Safety
    /// The table must be mutably borrowed while the result is used, and no read view may reach the segment.
    #[inline(always)]
    pub(super) unsafe fn new(segment: Segment) -> SegmentMut {
        SegmentMut(segment)
    }

    /// Moves the segment for active defragmentation. Returns true if it moved, in which case the caller must
    /// update the directory.
    pub(super) fn defrag(&mut self, defragger: &mut Defragger) -> bool {
        // SAFETY: `alloc` allocated the block with this layout. The only other pointers to it are directory
        // words, which the caller updates.
        let moved = unsafe { defragger.maybe_move(self.base, Segment::layout(self.length)) };
        self.0.base = moved.unwrap_or(self.base);
        moved.is_some()
    }

    #[inline(always)]
    pub(super) fn header_mut(&mut self) -> &mut Header {
        // SAFETY: as in `header`, and access is exclusive (see `new`).
        unsafe { self.base.cast().as_mut() }
    }

    #[inline(always)]
    pub(super) fn bucket_mut(&mut self, index: u32) -> &mut Bucket {
        // SAFETY: as in `bucket`, and access is exclusive (see `new`).
        unsafe { self.bucket_ptr(index).as_mut() }
    }

    /// Records an insertion or a removal in the header. `elements` is the change in the element count, and
    /// `distance` is the change in the sum of the probe distances.
    #[inline(always)]
    pub(super) fn update_counts(&mut self, elements: i32, distance: i64) {
        let header = self.header_mut();
        header.count = header.count.wrapping_add_signed(elements);
        header.slack += MAX_MEAN_PROBE_DISTANCE * i64::from(elements) - distance;
    }

    /// Accepts the current clustering until the total probe distance has at least doubled. Call this for a
    /// segment that is still clustered after salting. Salting it again would not help, because no salt can
    /// separate identical hashes.
    pub(super) fn raise_threshold(&mut self) {
        let header = self.header_mut();
        header.slack = 2 * MAX_MEAN_PROBE_DISTANCE * i64::from(header.count) - header.slack;
    }

    /// Stores `word` in the first empty lane at or after `home`. Returns a pointer to the lane and the probe
    /// distance. The segment must have an empty lane, and the caller must call `update_counts`.
    #[inline(always)]
    pub(super) fn insert(&mut self, home: u32, word: u64) -> (NonNull<u64>, i64) {
        let mut index = home;
        let mut distance = 0;
        loop {
            let bucket = self.bucket_mut(index);
            if !bucket.is_full() {
                let lane = &mut bucket.words[bucket.first_free()];
                *lane = word;
                return (NonNull::from(lane), distance);
            }
            index = self.next_bucket(index);
            distance += 1;
        }
    }

    /// Removes an element and returns its slot word. Elements that had overflowed into later buckets shift
    /// back toward their home buckets, and the counts are updated.
    #[inline]
    pub(super) fn take(&mut self, mut index: u32, mut lane: u32) -> u64 {
        let word = self.bucket(index).words[lane as usize];
        let mut distance = i64::from(self.probe_distance(word, index));
        while let Some((from, from_lane, shift)) = self.find_overflowed(index) {
            self.bucket_mut(index).words[lane as usize] = self.bucket(from).words[from_lane as usize];
            index = from;
            lane = from_lane;
            distance += i64::from(shift);
        }
        self.bucket_mut(index).vacate(lane);
        self.update_counts(-1, -distance);
        word
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regular_lengths_fill_size_classes() {
        for length in LENGTHS {
            let bytes = Segment::layout(length).size();
            assert_eq!(bytes, crate::size_class(bytes));
            assert!(length_for(limit_of(length)) > length);
        }
        assert_eq!(size_of::<Bucket>(), CACHE_LINE);
        assert_eq!(size_of::<Header>(), CACHE_LINE);
        assert_eq!(limit_of(MAX_REGULAR_LENGTH), 456);
    }

    #[test]
    fn lanes_with_matches_exact_window() {
        let windows = [0xffff, 0, 0x8000, 7, 0x7fff, 7, 0x0700, 0];
        let mut bucket = Bucket { words: windows.map(|window| window << 48 | ADDRESS_MASK) };
        for len in (0..=LANES).rev() {
            assert_eq!((bucket.occupied(), bucket.is_full()), (0..len, len == LANES));
            for window in windows.into_iter().chain([1]) {
                let lanes = (0..len).filter(|&lane| slot_window(bucket.words[lane as usize]) == window);
                assert!(bucket.lanes_with(window).eq(lanes), "{window:x} among {len}");
            }
            if len > 0 {
                assert_ne!(bucket.vacate(len / 3), FREE);
            }
        }
    }

    #[test]
    fn home_bucket_is_monotonic_in_hash() {
        for depth in 0..=MAX_DEPTH {
            for length in [1, 2, 3, 7, 63, 1000] {
                let mut last = 0;
                for step in 0..4096u64 {
                    let hash = (step << 52) >> depth;
                    let home = home(window(hash, depth), depth, length);
                    assert!(home >= last && home < length);
                    last = home;
                }
            }
        }
    }
}
