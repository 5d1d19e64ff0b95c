//! Read-only traversal of a table: SCAN, iteration, random sampling and statistics. SCAN relies on the
//! elements of a segment being in hash order.

use super::Dict;
use super::handle::{DictElement, DictRef};
use super::segment::{
    LANES, MAX_REGULAR_LENGTH, Segment, fraction, fraction_bits, home, slot_window, window, window_start,
};

/// Width of a scan cursor. A cursor is a position in hash space, given as the top 48 bits of a seeded hash.
pub(super) const CURSOR_BITS: u32 = 48;
/// A scan call stops after this many buckets per requested element, because a table can be sparse.
const MAX_SCAN_BUCKETS_PER_ELEMENT: usize = 10;
/// After this many rejected draws, `random` gives up on a uniform choice and takes the first element that
/// follows a random position.
const MAX_RANDOM_TRIES: u32 = 200;

/// Structural statistics of a table, for DEBUG HTSTATS and tests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DictStats {
    /// Number of stored elements.
    pub entries: usize,
    /// Total lanes in all segments.
    pub slots: usize,
    /// Number of allocated segments.
    pub segments: usize,
    /// The directory has 2^depth words.
    pub depth: u32,
    /// Buckets in the longest segment. Exceeds 63 only if hashes collide in their top bits.
    pub longest_segment: u32,
    /// Elements that are not in their home bucket.
    pub displaced: usize,
    /// Sum of all probe distances, in buckets.
    pub(crate) total_probe_distance: usize,
    /// Longest probe distance, in buckets. 0 if every element is in its home bucket.
    pub max_chain: u32,
    /// Bytes allocated for the table, excluding the elements.
    pub bytes: usize,
}

impl DictStats {
    /// Combines the statistics of two tables.
    pub fn merge(self, other: DictStats) -> DictStats {
        DictStats {
            entries: self.entries + other.entries,
            slots: self.slots + other.slots,
            segments: self.segments + other.segments,
            depth: self.depth.max(other.depth),
            longest_segment: self.longest_segment.max(other.longest_segment),
            displaced: self.displaced + other.displaced,
            total_probe_distance: self.total_probe_distance + other.total_probe_distance,
            max_chain: self.max_chain.max(other.max_chain),
            bytes: self.bytes + other.bytes,
        }
    }
}

/// See [`Dict::frontier`]. Stays valid while the table changes. The default is the start of any table.
#[derive(Clone, Copy, Default)]
pub struct ScanFrontier {
    seed: u64,
    cursor: u64,
}

impl ScanFrontier {
    /// Returns true if the scan has yet to visit an element with this hash.
    pub fn is_ahead(self, hash: u64) -> bool {
        hash.wrapping_mul(self.seed) >> (64 - CURSOR_BITS) >= self.cursor
    }
}

/// A position in a traversal of all buckets in directory order.
#[derive(Clone, Copy, Default)]
struct BucketPosition {
    index: usize,
    bucket: u32,
}

/// An iterator over all elements of a [`Dict`], bucket by bucket and therefore roughly in hash order.
pub struct DictIter<'a, E: DictElement> {
    dict: &'a Dict<E>,
    at: BucketPosition,
    lane: u32,
}

impl<'a, E: DictElement> Iterator for DictIter<'a, E> {
    type Item = DictRef<'a, E>;

    fn next(&mut self) -> Option<DictRef<'a, E>> {
        self.advance(|dict, at| dict.prefetch_ahead(at.index, at.bucket))
    }
}

impl<'a, E: DictElement> DictIter<'a, E> {
    #[inline]
    fn advance(&mut self, on_next_bucket: impl Fn(&Dict<E>, BucketPosition)) -> Option<DictRef<'a, E>> {
        loop {
            let segment = self.dict.segment_at(self.at.index)?;
            let bucket = segment.bucket(self.at.bucket);
            let lane = self.lane;
            if bucket.occupied().contains(&lane) {
                self.lane += 1;
                // SAFETY: the lane is occupied, and the guard borrows the table.
                return Some(unsafe { DictRef::new(bucket.words[lane as usize]) });
            }
            self.lane = 0;
            self.at = self.dict.next_position(self.at, segment);
            on_next_bucket(self.dict, self.at);
        }
    }
}

impl<'a, E: DictElement> IntoIterator for &'a Dict<E> {
    type Item = DictRef<'a, E>;
    type IntoIter = DictIter<'a, E>;

    fn into_iter(self) -> DictIter<'a, E> {
        self.iter()
    }
}

impl<E: DictElement> Dict<E> {
    /// Visits elements from `cursor` onward and returns the next cursor; 0 is both the start and the end.
    /// Visits entire buckets until it has seen `count` elements or `10 * count` buckets. A salted segment is
    /// visited in one call.
    ///
    /// An element that is present for the entire scan is visited exactly once, no matter how the table
    /// changes between calls.
    pub fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(DictRef<'_, E>)) -> u64 {
        let count = count.max(1);
        let mut at = cursor & ((1 << CURSOR_BITS) - 1);
        let mut visited = 0;
        for _ in 0..count.saturating_mul(MAX_SCAN_BUCKETS_PER_ELEMENT) {
            let Some(segment) = self.segment(at << (64 - CURSOR_BITS)) else { return 0 };
            visited += if segment.is_salted() {
                self.scan_salted(segment, at, visit)
            } else {
                self.scan_bucket(segment, at, visit)
            };
            at = if segment.is_salted() {
                next_segment_cursor(segment, at)
            } else {
                next_bucket_cursor(segment, at)
            };
            if at == 1 << CURSOR_BITS {
                return 0;
            }
            if visited >= count {
                break;
            }
        }
        at
    }

    /// Returns the border between the elements that a [`Dict::scan`] at `cursor` has passed and the others.
    pub fn frontier(&self, cursor: u64) -> ScanFrontier {
        ScanFrontier { seed: self.seed, cursor }
    }

    /// Visits the elements of a salted segment. Skips elements whose hash is below the cursor `at`. Returns
    /// the number of visited elements.
    fn scan_salted(&self, segment: Segment, at: u64, visit: &mut dyn FnMut(DictRef<'_, E>)) -> usize {
        let mut visited = 0;
        segment.for_each(|word| {
            if self.seeded_hash_of(word) >> (64 - CURSOR_BITS) >= at {
                visited += 1;
                // SAFETY: the lane is occupied, and the guard borrows the table.
                visit(unsafe { DictRef::new(word) });
            }
        });
        visited
    }

    /// Visits the elements of one home bucket: the bucket that cursor `at` points to. Skips elements whose
    /// hash is below the cursor. Returns the number of visited elements.
    fn scan_bucket(&self, segment: Segment, at: u64, visit: &mut dyn FnMut(DictRef<'_, E>)) -> usize {
        let depth = segment.depth;
        let at_window = window(at << (64 - CURSOR_BITS), depth);
        let at_fraction = fraction(at_window, depth);
        let home_index = home(at_window, depth, segment.length);
        // A cursor can have bits set beyond the end of the window, if it was issued when the segment was
        // deeper. In that case, an element with the same window as the cursor must be compared by its full
        // hash.
        let finer = at & ((1 << (CURSOR_BITS - 16 - window_start(depth))) - 1) != 0;
        let mut visited = 0;
        let mut index = home_index;
        self.prefetch_ahead(self.index(at << (64 - CURSOR_BITS)), index);
        loop {
            let bucket = segment.bucket(index);
            for lane in bucket.occupied() {
                let word = bucket.words[lane as usize];
                let fraction = fraction(slot_window(word), depth);
                if segment.home_of(word) != home_index || fraction < at_fraction {
                    continue;
                }
                // SAFETY: the lane is occupied, and the guard borrows the table.
                let element = unsafe { DictRef::<E>::new(word) };
                if finer && fraction == at_fraction && self.seeded_hash_of(word) >> (64 - CURSOR_BITS) < at {
                    continue;
                }
                visited += 1;
                visit(element);
            }
            if !bucket.is_full() {
                return visited;
            }
            index = segment.next_bucket(index);
            if index == home_index {
                return visited;
            }
        }
    }

    /// Iterates over all elements, in no defined order.
    pub fn iter(&self) -> DictIter<'_, E> {
        DictIter { dict: self, at: BucketPosition::default(), lane: 0 }
    }

    /// Returns a uniformly random element; heavy hash collisions can bias the choice. `random` must return 64
    /// random bits per call.
    pub fn random(&self, random: &mut dyn FnMut() -> u64) -> Option<DictRef<'_, E>> {
        self.iter_from_random(random)?.next().or_else(|| self.iter().next())
    }

    /// Returns an iterator that starts at a uniformly random element, or `None` if the table is empty.
    fn iter_from_random(&self, random: &mut dyn FnMut() -> u64) -> Option<DictIter<'_, E>> {
        if self.is_empty() {
            return None;
        }
        // Rejection sampling over lanes. Two rules make all lanes equally likely. First, several directory
        // words can point to one segment, so a draw counts only if it hits the first of those words. Second,
        // segments differ in length, so the bucket is drawn from the same range for every segment, and a
        // bucket past the end is rejected.
        let range = if self.directory.len() == 1 { self.segment_at(0)?.length } else { MAX_REGULAR_LENGTH };
        for _ in 0..MAX_RANDOM_TRIES {
            let bits = random();
            let index = (bits >> 32) as usize & (self.directory.len() - 1);
            let segment = self.segment_at(index)?;
            let bucket = ((u64::from(bits as u32 >> 3) * u64::from(range.max(segment.length))) >> 29) as u32;
            if bucket >= segment.length || index & (self.words_of(segment) - 1) != 0 {
                continue;
            }
            let lane = bits as u32 % LANES;
            if segment.bucket(bucket).occupied().contains(&lane) {
                return Some(DictIter { dict: self, at: BucketPosition { index, bucket }, lane });
            }
        }
        Some(DictIter { dict: self, at: self.random_position(random)?, lane: 0 })
    }

    /// Visits up to `count` adjacent elements, starting at a random one, so that every element is equally
    /// likely to be visited. Causes fewer cache misses than `count` calls to [`Dict::random`].
    pub fn sample<'a>(
        &'a self,
        random: &mut dyn FnMut() -> u64,
        count: usize,
        visit: &mut dyn FnMut(DictRef<'a, E>),
    ) {
        let Some(mut start) = self.iter_from_random(random) else { return };
        // Only a sample of several buckets benefits from prefetching, and only up to its own end.
        if let Some(segment) = self.segment_at(start.at.index).filter(|_| count > LANES as usize) {
            for bucket in (start.at.bucket..segment.length).take(count / (LANES as usize - 2) + 1) {
                self.prefetch_elements(segment, bucket);
            }
        }
        let to_end = std::iter::from_fn(|| start.advance(|_, _| {}));
        for item in to_end.chain(self).take(count.min(self.len)) {
            visit(item);
        }
    }

    /// Computes statistics by traversing the entire table.
    pub fn stats(&self) -> DictStats {
        let mut stats = DictStats {
            entries: self.len,
            segments: self.segments,
            depth: self.depth(),
            bytes: self.memory_bytes(),
            ..DictStats::default()
        };
        let mut at = BucketPosition::default();
        while let Some(segment) = self.segment_at(at.index) {
            if at.bucket == 0 {
                stats.slots += (segment.length * LANES) as usize;
                stats.longest_segment = stats.longest_segment.max(segment.length);
            }
            let bucket = segment.bucket(at.bucket);
            for lane in bucket.occupied() {
                let chain = segment.probe_distance(bucket.words[lane as usize], at.bucket);
                stats.displaced += usize::from(chain > 0);
                stats.total_probe_distance += chain as usize;
                stats.max_chain = stats.max_chain.max(chain);
            }
            at = self.next_position(at, segment);
        }
        stats
    }

    pub(super) fn segment_at(&self, index: usize) -> Option<Segment> {
        let word = *self.directory.get(index)?;
        // SAFETY: every directory word refers to a live segment.
        Some(unsafe { Segment::unpack(word) })
    }

    /// Returns the number of directory words that point to the segment.
    fn words_of(&self, segment: Segment) -> usize {
        1 << (self.depth() - segment.depth)
    }

    fn next_position(&self, at: BucketPosition, segment: Segment) -> BucketPosition {
        if at.bucket + 1 < segment.length {
            return BucketPosition { index: at.index, bucket: at.bucket + 1 };
        }
        let words = self.words_of(segment);
        BucketPosition { index: (at.index & !(words - 1)) + words, bucket: 0 }
    }

    fn random_position(&self, random: &mut dyn FnMut() -> u64) -> Option<BucketPosition> {
        let bits = random();
        let index = (bits >> 32) as usize & self.directory.len().checked_sub(1)?;
        let segment = self.segment_at(index)?;
        let bucket = (((bits & 0xffff_ffff) * u64::from(segment.length)) >> 32) as u32;
        Some(BucketPosition { index, bucket })
    }
}

/// Returns the first cursor of the next segment, or 2^48 at the end of the table.
pub(super) fn next_segment_cursor(segment: Segment, at: u64) -> u64 {
    let span = 1 << (CURSOR_BITS - segment.depth);
    (at & !(span - 1)) + span
}

/// Returns the first cursor whose home bucket comes after the home bucket of `at`. Returns 2^48 at the end of
/// the table.
pub(super) fn next_bucket_cursor(segment: Segment, at: u64) -> u64 {
    let depth = segment.depth;
    let bits = fraction_bits(depth);
    let at_window = window(at << (64 - CURSOR_BITS), depth);
    let home_index = u64::from(home(at_window, depth, segment.length));
    let next = ((home_index + 1) << bits).div_ceil(u64::from(segment.length));
    let start = at & !((1 << (CURSOR_BITS - depth)) - 1);
    start + (next << (CURSOR_BITS - depth - bits))
}
