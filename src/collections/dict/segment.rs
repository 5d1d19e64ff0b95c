//! A segment of the hash table: one header line and a run of buckets, each one cache line. This file holds
//! the bit layouts (directory word, slot word, bucket) and the operations inside one segment. It does not
//! know the directory, nor what an element is beyond its address. A reader comes here to see what a lookup
//! touches and why moving elements between segments needs no look at the elements.
//!
//! Bits of a hash, from the top: `depth` bits choose the segment, the next bits say where in the segment
//! (as a fraction of its length, so the order in a segment is the order of the hashes). A slot keeps the 16
//! hash bits of a window that starts at `depth` rounded down to a multiple of four: enough to tell nearly all
//! others of its bucket from it, and to find the place again after a regrowth or three splits out of four.
//!
//! All buckets between an element's home and its place are full, so a lookup ends at the first that is not.
//! A removal keeps that true by moving elements back (Knuth's algorithm 6.4R): no marks stay behind.
//!
//! A segment whose elements crowd together, as only chosen ones do, is *scattered*: its elements lie where a
//! salt of its own puts them, and their slots keep 16 bits of the salted hash. Then its order is no longer
//! that of the hashes, and a scan takes it as a whole. Segments longer than regular ones are always
//! scattered.

use crate::sys::defrag::Mover;
use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ops::Range;
use std::ptr::NonNull;

/// Slots of a bucket.
pub(super) const LANES: u32 = 8;
/// Buckets of the longest regular segment; it and its header fill 4096 bytes. Only a segment that may not
/// be split (see `depth_limit`) grows longer.
pub(super) const LONGEST: u32 = 63;
/// The deepest directory: beyond it the 48-bit scan cursor could not tell two buckets apart.
pub(super) const DEEPEST: u32 = 32;

/// Lengths of segments: with the header line each fills a size class of jemalloc.
const LENGTHS: [u32; 13] = [1, 2, 3, 5, 7, 11, 15, 23, 31, 39, 47, 55, LONGEST];
pub(super) const LINE: usize = 64;
const POINTER: u64 = (1 << 48) - 1;
/// The slot word of a lane without an element.
const FREE: u64 = 0;
/// In a directory word: the segment is scattered, its length and salt stand in the header.
const SCATTERED: u32 = 0xffff;
/// A segment is crowded when its elements are on average more than so many buckets away from home. Good
/// hashes hardly ever do that: in a full segment it is less than half a bucket.
const CROWDED_STEPS: i64 = 2;

/// First bit (from the top) of the window of hash bits kept in the slots of a segment of this depth.
#[inline(always)]
pub(super) fn window_start(depth: u32) -> u32 {
    depth & !3
}

/// The 16 hash bits a slot keeps in a segment of this depth.
#[inline(always)]
pub(super) fn window(hash: u64, depth: u32) -> u64 {
    (hash << window_start(depth)) >> 48
}

/// How many bits of the window are below the depth: 13 to 16.
#[inline(always)]
pub(super) fn fraction_bits(depth: u32) -> u32 {
    16 - (depth & 3)
}

/// The part of a window that is below the depth.
#[inline(always)]
pub(super) fn fraction(window: u64, depth: u32) -> u64 {
    window & ((1 << fraction_bits(depth)) - 1)
}

/// The bucket an element of this window belongs to; it grows with the hash.
#[inline(always)]
pub(super) fn home(window: u64, depth: u32, length: u32) -> u32 {
    ((fraction(window, depth) * u64::from(length)) >> fraction_bits(depth)) as u32
}

/// A slot word: address below, window above.
#[inline(always)]
pub(super) fn slot_word(address: NonNull<u8>, window: u64) -> u64 {
    let address = address.as_ptr().expose_provenance() as u64;
    // Holds for user space on x86-64 and arm64 unless a program asks for 5-level addresses.
    assert!(address & !POINTER == 0, "an element lives above 2^48");
    address | window << 48
}

/// The address in a slot word of an occupied lane.
#[inline(always)]
pub(super) fn slot_address(word: u64) -> NonNull<u8> {
    let address = std::ptr::with_exposed_provenance_mut((word & POINTER) as usize);
    debug_assert!(word & POINTER != 0);
    // SAFETY: callers pass words of occupied lanes, which were made from a `NonNull` by `slot_word`.
    unsafe { NonNull::new_unchecked(address) }
}

/// The window in a slot word.
#[inline(always)]
pub(super) fn slot_window(word: u64) -> u64 {
    word >> 48
}

/// One cache line of slot words. Lanes are filled from the first on.
#[repr(C, align(64))]
pub(super) struct Bucket {
    pub(super) words: [u64; LANES as usize],
}

/// Lanes of a bucket, a bit each, lowest first.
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
    /// The lanes that hold an element with this window.
    #[inline(always)]
    pub(super) fn lanes_with(&self, window: u64) -> impl Iterator<Item = u32> {
        // Free lanes look like window 0.
        self.compare(window).take_while(|&lane| self.words[lane as usize] != FREE)
    }

    /// The lanes whose top 16 bits are these, all at once: a branch for each would mostly be guessed wrong.
    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    fn compare(&self, window: u64) -> Lanes {
        use core::arch::x86_64::*;
        // SAFETY: every x86-64 has SSE2, and all bits are valid as vectors.
        unsafe {
            let [a, b, c, d] = std::mem::transmute::<[u64; LANES as usize], [__m128; 4]>(self.words);
            let tops = |x, y| _mm_srai_epi32::<16>(_mm_castps_si128(_mm_shuffle_ps::<0b11_01_11_01>(x, y)));
            let windows = _mm_packs_epi32(tops(a, b), tops(c, d));
            let same = _mm_cmpeq_epi16(windows, _mm_set1_epi16(window as i16));
            Lanes(_mm_movemask_epi8(_mm_packs_epi16(same, same)) as u8)
        }
    }

    #[cfg(not(target_arch = "x86_64"))]
    #[inline(always)]
    fn compare(&self, window: u64) -> Lanes {
        self.lanes_where(|word| slot_window(word) == window)
    }

    /// The lanes whose word `accepts` says yes to; it is asked for free ones, too.
    #[inline(always)]
    fn lanes_where(&self, accepts: impl Fn(u64) -> bool) -> Lanes {
        Lanes(self.words.iter().rev().fold(0, |lanes, &word| lanes << 1 | u8::from(accepts(word))))
    }

    /// The lanes that hold an element.
    #[inline(always)]
    pub(super) fn occupied(&self) -> Range<u32> {
        0..self.first_free() as u32 + u32::from(self.is_full())
    }

    /// Whether elements that are at home here, or before, may lie behind it.
    #[inline(always)]
    pub(super) fn is_full(&self) -> bool {
        self.words[LANES as usize - 1] != FREE
    }

    /// By halves; the last lane of a full bucket.
    #[inline(always)]
    fn first_free(&self) -> usize {
        let skip = |lane: usize, step: usize| lane + step * usize::from(self.words[lane + step - 1] != FREE);
        skip(skip(skip(0, 4), 2), 1)
    }

    /// Takes the word out of an occupied lane; that of the last one takes its place.
    #[inline(always)]
    pub(super) fn vacate(&mut self, lane: u32) -> u64 {
        let last = self.occupied().end as usize - 1;
        self.words.swap(lane as usize, last);
        std::mem::replace(&mut self.words[last], FREE)
    }
}

/// The first line of a segment. Lookups never read it.
#[repr(C, align(64))]
pub(super) struct Header {
    /// Elements in the segment.
    pub(super) count: u32,
    /// At this count the segment must become longer (or be split) before the next insertion.
    pub(super) limit: u32,
    /// Below this count the segment should become shorter.
    pub(super) low: u32,
    length: u32,
    /// Steps that may be added between the elements and their homes before the segment is crowded.
    pub(super) slack: i64,
    /// What scatters the elements; 0 if they are in order.
    salt: u64,
}

/// How many elements a segment of this length takes: 29/32 of its slots. Measured: fuller segments make
/// probes long, emptier ones cost memory. A single bucket has no one to pass on to and may be full.
const fn limit_of(length: u32) -> u32 {
    if length == 1 { LANES } else { ((length as u64 * LANES as u64 * 29) / 32) as u32 }
}

/// The shortest regular length that takes `count` elements with room for a few more (a sixteenth).
/// A count beyond all regular lengths gives a longer one.
pub(super) fn length_for(count: u32) -> u32 {
    let wanted = count + count / 16 + 1;
    let irregular = || (u64::from(wanted) * 32).div_ceil(29 * u64::from(LANES)) as u32 + 1;
    LENGTHS.into_iter().find(|&length| limit_of(length) >= wanted).unwrap_or_else(irregular)
}

/// The next length for a segment that is full and stays whole.
pub(super) fn longer(length: u32) -> u32 {
    let regular = LENGTHS.into_iter().find(|&next| next > length);
    regular.unwrap_or_else(|| length.checked_add(length / 2).expect("a segment has under 2^32 buckets"))
}

/// A segment in hand: address, length in buckets and depth, which is also what a directory word holds.
/// The value is a plain copy; the table owns the memory and frees it with `free`.
#[derive(Clone, Copy)]
pub(super) struct Segment {
    base: NonNull<u8>,
    pub(super) length: u32,
    pub(super) depth: u32,
    /// As in the header.
    salt: u64,
}

impl Segment {
    /// A new empty segment; it is scattered unless `salt` is 0.
    pub(super) fn alloc(length: u32, depth: u32, salt: u64) -> Segment {
        let layout = Segment::layout(length);
        // SAFETY: the layout has a size of at least two lines.
        let base = unsafe { alloc_zeroed(layout) };
        let Some(base) = NonNull::new(base) else { handle_alloc_error(layout) };
        let mut segment = Segment { base, length, depth, salt };
        let low = if length == 1 { 0 } else { length * LANES / 2 - 2 };
        let limit = limit_of(length);
        *segment.header_mut() = Header { count: 0, limit, low, length, slack: 0, salt };
        segment
    }

    /// Gives the memory back. The elements are not touched.
    ///
    /// # Safety
    /// The segment is alive, and neither this nor any other copy of the value is used afterwards.
    pub(super) unsafe fn free(self) {
        // SAFETY: `alloc` made the block with the same layout.
        unsafe { dealloc(self.base.as_ptr(), Segment::layout(self.length)) }
    }

    /// Moves the block for active defragmentation; true if it has another address, which the directory has to
    /// be told. The holder has the table exclusively (contract of `unpack`).
    pub(super) fn relocate(&mut self, mover: &mut Mover) -> bool {
        // SAFETY: `alloc` made the block with this layout; its other pointers are the directory's words.
        let moved = unsafe { mover.moved(self.base, Segment::layout(self.length)) };
        self.base = moved.unwrap_or(self.base);
        moved.is_some()
    }

    fn layout(length: u32) -> Layout {
        Layout::from_size_align((length as usize + 1) * LINE, LINE).expect("a segment fits the address space")
    }

    /// Bytes the allocator spends on the segment.
    pub(super) fn bytes(self) -> usize {
        super::super::size_class(Segment::layout(self.length).size())
    }

    /// The directory word: address (aligned to 64, so its low 6 bits are free) with the depth in these
    /// bits, and the length in the top 16.
    pub(super) fn pack(self) -> u64 {
        let address = self.base.as_ptr().expose_provenance() as u64;
        assert!(address & !POINTER == 0, "a segment lives above 2^48");
        let length = if self.is_scattered() { SCATTERED } else { self.length };
        address | u64::from(self.depth) | u64::from(length) << 48
    }

    /// The segment of a directory word.
    ///
    /// # Safety
    /// `word` was made by `pack` and the segment has not been freed. While the value is used through its
    /// `_mut` methods nothing else may use the segment: the holder has the table exclusively.
    #[inline(always)]
    pub(super) unsafe fn unpack(word: u64) -> Segment {
        let address = std::ptr::with_exposed_provenance_mut((word & POINTER & !0x3f) as usize);
        // SAFETY: by contract the word holds the address of a block, which is not null.
        let base = unsafe { NonNull::new_unchecked(address) };
        let mut segment = Segment { base, length: (word >> 48) as u32, depth: word as u32 & 0x3f, salt: 0 };
        if segment.length == SCATTERED {
            let Header { length, salt, .. } = *segment.header();
            (segment.length, segment.salt) = (length, salt);
        }
        segment
    }

    #[inline(always)]
    pub(super) fn header(&self) -> &Header {
        // SAFETY: a live segment (contract of `unpack`) begins with an initialised header.
        unsafe { self.base.cast().as_ref() }
    }

    #[inline(always)]
    pub(super) fn header_mut(&mut self) -> &mut Header {
        // SAFETY: as in `header`; the caller has the table exclusively (contract of `unpack`).
        unsafe { self.base.cast().as_mut() }
    }

    #[inline(always)]
    pub(super) fn bucket_ptr(&self, index: u32) -> NonNull<Bucket> {
        debug_assert!(index < self.length);
        // SAFETY: the block has `length` lines after the header and index is below it.
        unsafe { self.base.add((index as usize + 1) * LINE).cast() }
    }

    #[inline(always)]
    pub(super) fn bucket(&self, index: u32) -> &Bucket {
        // SAFETY: the line is inside a live segment and was zeroed at first, which is a valid bucket.
        unsafe { self.bucket_ptr(index).as_ref() }
    }

    #[inline(always)]
    pub(super) fn bucket_mut(&mut self, index: u32) -> &mut Bucket {
        // SAFETY: as in `bucket`; the caller has the table exclusively (contract of `unpack`).
        unsafe { self.bucket_ptr(index).as_mut() }
    }

    /// The bucket after `index`, around the end.
    #[inline(always)]
    pub(super) fn after(&self, index: u32) -> u32 {
        if index + 1 == self.length { 0 } else { index + 1 }
    }

    /// Whether the elements lie in an order of their own.
    #[inline(always)]
    pub(super) fn is_scattered(&self) -> bool {
        self.salt != 0
    }

    /// Counts elements that came (or went), and the steps between them and their homes.
    #[inline(always)]
    pub(super) fn count(&mut self, elements: i32, steps: i64) {
        let header = self.header_mut();
        header.count = header.count.wrapping_add_signed(elements);
        header.slack += CROWDED_STEPS * i64::from(elements) - steps;
    }

    /// Whether the elements are so far from their homes that the segment has to be scattered (again).
    #[inline(always)]
    pub(super) fn is_crowded(&self) -> bool {
        self.header().slack < 0
    }

    /// Takes the segment as it is, until it is twice as bad: nothing helps against hashes that are the same.
    pub(super) fn endure(&mut self) {
        let header = self.header_mut();
        header.slack = 2 * CROWDED_STEPS * i64::from(header.count) - header.slack;
    }

    /// The 16 hash bits that a slot of this segment keeps.
    #[inline(always)]
    pub(super) fn window(&self, hash: u64) -> u64 {
        if self.is_scattered() { hash.wrapping_mul(self.salt) >> 48 } else { window(hash, self.depth) }
    }

    /// The home bucket of the element with this window.
    #[inline(always)]
    pub(super) fn home(&self, window: u64) -> u32 {
        if self.is_scattered() {
            ((window * u64::from(self.length)) >> 16) as u32
        } else {
            home(window, self.depth, self.length)
        }
    }

    /// The segment of a directory word with the window and the home of a hash in it.
    ///
    /// # Safety
    /// As for [`Segment::unpack`].
    #[inline(always)]
    pub(super) unsafe fn spot(word: u64, hash: u64) -> (Segment, u64, u32) {
        #[cold]
        #[inline(never)]
        fn in_scattered(word: u64, hash: u64) -> (Segment, u64, u32) {
            // SAFETY: by the contract of `spot`, which alone calls this.
            let segment = unsafe { Segment::unpack(word) };
            let window = segment.window(hash);
            (segment, window, segment.home(window))
        }
        let (length, depth) = ((word >> 48) as u32, word as u32 & 0x3f);
        if length == SCATTERED {
            return in_scattered(word, hash);
        }
        let address = std::ptr::with_exposed_provenance_mut((word & POINTER & !0x3f) as usize);
        // SAFETY: by contract the word holds the address of a block, which is not null.
        let base = unsafe { NonNull::new_unchecked(address) };
        let window = window(hash, depth);
        (Segment { base, length, depth, salt: 0 }, window, home(window, depth, length))
    }

    /// The home bucket of a slot word in this segment.
    #[inline(always)]
    pub(super) fn home_of(&self, word: u64) -> u32 {
        self.home(slot_window(word))
    }

    /// Puts an element in the first free lane from its home on, and gives the place of its word and the steps
    /// to it. The segment must have a free lane; counting is left to the caller.
    #[inline(always)]
    pub(super) fn place(&mut self, home: u32, word: u64) -> (NonNull<u64>, i64) {
        let mut index = home;
        let mut steps = 0;
        loop {
            let bucket = self.bucket_mut(index);
            if !bucket.is_full() {
                let place = &mut bucket.words[bucket.first_free()];
                *place = word;
                return (NonNull::from(place), steps);
            }
            index = self.after(index);
            steps += 1;
        }
    }

    /// Buckets between the home of a slot word and the bucket `index`.
    #[inline(always)]
    pub(super) fn steps(&self, word: u64, index: u32) -> u32 {
        let home = self.home_of(word);
        index + if index < home { self.length } else { 0 } - home
    }

    /// Takes an element out of its lane and out of the counts. Others may move.
    #[inline]
    pub(super) fn take(&mut self, mut index: u32, mut lane: u32) -> u64 {
        let word = self.bucket(index).words[lane as usize];
        let mut steps = i64::from(self.steps(word, index));
        while let Some((from, from_lane, nearer)) = self.passer_of(index) {
            self.bucket_mut(index).words[lane as usize] = self.bucket(from).words[from_lane as usize];
            (index, lane) = (from, from_lane);
            steps += i64::from(nearer);
        }
        self.bucket_mut(index).vacate(lane);
        self.count(-1, -steps);
        word
    }

    /// The first element that found the bucket `passed` full: its bucket, its lane and the steps from there.
    #[inline(always)]
    fn passer_of(&self, passed: u32) -> Option<(u32, u32, u32)> {
        let (mut index, mut steps) = (passed, 1);
        while self.bucket(index).is_full() && steps < self.length {
            index = self.after(index);
            let has_passed = |word| (word != FREE) & (self.steps(word, index) >= steps);
            if let Some(lane) = self.bucket(index).lanes_where(has_passed).next() {
                return Some((index, lane, steps));
            }
            steps += 1;
        }
        None
    }

    /// Hands the word of every element to `each`, bucket by bucket.
    #[inline(always)]
    pub(super) fn for_each(&self, mut each: impl FnMut(u64)) {
        for index in 0..self.length {
            self.bucket(index).words.iter().take_while(|&&word| word != FREE).for_each(|&word| each(word));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_fill_their_size_classes() {
        for length in LENGTHS {
            let bytes = Segment::layout(length).size();
            assert_eq!(bytes, crate::collections::size_class(bytes));
            assert!(length_for(limit_of(length)) > length);
        }
        assert_eq!(size_of::<Bucket>(), LINE);
        assert_eq!(size_of::<Header>(), LINE);
        assert_eq!(limit_of(LONGEST), 456);
    }

    #[test]
    fn windows_match_exactly() {
        let windows = [0xffff, 0, 0x8000, 7, 0x7fff, 7, 0x0700, 0];
        let mut bucket = Bucket { words: windows.map(|window| window << 48 | POINTER) };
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
    fn homes_keep_the_order_of_hashes() {
        for depth in 0..=DEEPEST {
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
