//! The cuckoo filter (Fan et al., 2014), which stores a one-byte fingerprint of each item in one of two
//! buckets. Unlike a Bloom filter, it can count and delete items.
//!
//! The RDB type `MBbloomCF` has four counts (sub-filters, buckets, items and deletions), followed by the
//! bucket size, the maximum iterations and the expansion. Each sub-filter has its number of buckets and its
//! slots.

use super::filter::{Filter, check_total, emit_chunks};
use super::{Failure, Limits, Sketch, emit_numbers, load, read_array, read_number, take, zeroed_array};
use crate::value::ValueType;
use crate::value::module_type::{FieldReader, ModuleField, ModuleType};
use crate::value::murmur::murmur64a;
use aikv_collections::defrag::defrag_vec;
use aikv_collections::shared::{PagedBytes, Share};
use aikv_sys::defrag::Defragger;
use std::mem::swap;
use std::ops::Range;

pub(crate) static TYPE: ModuleType = ModuleType {
    kind: ValueType::CuckooFilter,
    name: "MBbloomCF",
    newest_version: CuckooFilter::VERSION,
    load: load::<CuckooFilter>,
};

/// The content of an unused slot.
const FREE: u8 = 0;
const MAX_SUB_FILTERS: usize = u16::MAX as usize;
/// A filter is compacted when the deletions exceed this fraction of the items.
const COMPACTION_THRESHOLD: f64 = 0.1;
/// A deletion triggers a compaction only if the compaction needs at most this many probes in the worst case.
/// The limit must be the same on every replica, because a compaction changes the filter's bytes.
const MAX_AUTOMATIC_COMPACTION_PROBES: usize = 1 << 24;
/// Number of slots that can be searched in the time of one probe.
const SLOTS_PER_PROBE: usize = 16;

/// The fixed properties of a filter.
#[derive(Clone, Copy)]
pub struct Shape {
    /// Number of buckets in the first sub-filter. A power of two.
    pub buckets: u64,
    /// Number of fingerprints per bucket.
    pub bucket_size: u8,
    /// Number of fingerprints that an insertion may displace.
    pub max_iterations: u16,
    /// The size of each further sub-filter, as a multiple of the previous one. A power of two, or 0.
    pub expansion: u16,
}

impl Shape {
    /// Returns the number of buckets in a sub-filter. Saturates instead of overflowing.
    fn buckets_at(&self, index: usize) -> u64 {
        self.buckets.saturating_mul(u64::from(self.expansion).saturating_pow(index as u32))
    }

    fn bytes_at(&self, index: usize) -> u64 {
        self.buckets_at(index).saturating_mul(self.bucket_size.into())
    }

    fn is_valid(&self, sub_filters: usize) -> bool {
        let is_valid_expansion = match self.expansion {
            0 => sub_filters == 1,
            expansion => expansion.is_power_of_two(),
        };
        is_valid_expansion
            && (1..=MAX_SUB_FILTERS).contains(&sub_filters)
            && self.buckets.is_power_of_two()
            && self.bucket_size > 0
            && self.max_iterations > 0
    }

    fn probes_per_bucket(&self) -> usize {
        1 + usize::from(self.bucket_size) / SLOTS_PER_PROBE
    }
}

/// A fingerprint and one of its two buckets. Each sub-filter uses only the low bits of the bucket number.
#[derive(Clone, Copy)]
struct Placement {
    fingerprint: u8,
    bucket: u64,
}

impl Placement {
    fn of(item: &[u8]) -> Placement {
        let hash = murmur64a(item, 0);
        Placement { fingerprint: (hash % 255) as u8 + 1, bucket: hash }
    }

    /// Returns the same fingerprint with its other bucket.
    fn alternate(self) -> Placement {
        Placement { bucket: self.bucket ^ (u64::from(self.fingerprint) * 0x5bd1_e995), ..self }
    }
}

#[derive(Clone)]
struct SubFilter {
    slots: PagedBytes,
    bucket_size: usize,
    /// The number of buckets minus 1.
    mask: u64,
}

impl Share for SubFilter {
    fn share(&self) -> SubFilter {
        SubFilter { slots: self.slots.share(), ..*self }
    }
}

impl SubFilter {
    fn new(shape: &Shape, slots: PagedBytes) -> SubFilter {
        let bucket_size = usize::from(shape.bucket_size);
        SubFilter { mask: (slots.len() / bucket_size) as u64 - 1, bucket_size, slots }
    }

    fn allocate(shape: &Shape, index: usize, limits: &dyn Limits) -> Result<SubFilter, Failure> {
        Ok(SubFilter::new(shape, zeroed_array(shape.bytes_at(index), limits)?))
    }

    fn bucket(&self, placement: Placement) -> Range<usize> {
        let start = (placement.bucket & self.mask) as usize * self.bucket_size;
        start..start + self.bucket_size
    }

    /// Searches both buckets and returns the indexes of the slots that hold `content`. If the two buckets are
    /// the same, each slot appears twice, as in RedisBloom.
    fn matches(&self, placement: Placement, content: u8) -> impl Iterator<Item = usize> {
        let both = self.bucket(placement).chain(self.bucket(placement.alternate()));
        both.filter(move |slot| self.slots[*slot] == content)
    }

    /// Changes the first slot that contains `old`. Returns false if neither bucket has such a slot.
    fn replace(&mut self, placement: Placement, old: u8, new: u8) -> bool {
        let slot = self.matches(placement, old).next();
        slot.map(|slot| self.slots[slot] = new).is_some()
    }

    /// Stores the fingerprint in a free slot of either bucket, and returns that slot.
    fn place(&mut self, placement: Placement) -> Option<usize> {
        let slot = self.matches(placement, FREE).next()?;
        self.slots[slot] = placement.fingerprint;
        Some(slot)
    }

    /// Swaps the fingerprint in `placement` with one that is stored in the placement's bucket. `iteration`
    /// selects the slot within the bucket.
    fn exchange(&mut self, placement: &mut Placement, iteration: usize) {
        let slot = self.bucket(*placement).start + iteration % self.bucket_size;
        swap(&mut self.slots[slot], &mut placement.fingerprint);
    }

    /// Makes room by moving fingerprints to their other buckets. Returns the slot that was free, and the
    /// number of moves. If no free slot is reached, undoes the moves and returns `None`.
    fn displace(&mut self, mut placement: Placement, max_iterations: usize) -> Option<(usize, usize)> {
        for iteration in 0..max_iterations {
            self.exchange(&mut placement, iteration);
            placement = placement.alternate();
            if let Some(slot) = self.bucket(placement).find(|slot| self.slots[*slot] == FREE) {
                self.slots[slot] = placement.fingerprint;
                return Some((slot, iteration + 1));
            }
        }
        self.undo_moves(placement, max_iterations);
        None
    }

    /// `placement` is the fingerprint that the last move displaced, with the bucket to which it was sent.
    fn undo_moves(&mut self, mut placement: Placement, moves: usize) {
        for iteration in (0..moves).rev() {
            placement = placement.alternate();
            self.exchange(&mut placement, iteration);
        }
    }

    /// Moves as many fingerprints as possible to `older`. Returns true if none remains. The original hashes
    /// are not needed. An older sub-filter never has more buckets than this one, so a fingerprint's current
    /// bucket number contains all the hash bits needed to place it there.
    fn drain_into(&mut self, older: &mut [SubFilter]) -> bool {
        let mut is_empty = true;
        for index in 0..self.slots.len() {
            let fingerprint = self.slots[index];
            if fingerprint == FREE {
                continue;
            }
            let placement = Placement { fingerprint, bucket: (index / self.bucket_size) as u64 };
            if older.iter_mut().any(|sub_filter| sub_filter.place(placement).is_some()) {
                self.slots[index] = FREE;
            } else {
                is_empty = false;
            }
        }
        is_empty
    }
}

/// The extent of a compaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Compaction {
    /// Stops at the first sub-filter that cannot be removed.
    WhileShrinking,
    /// Continues past sub-filters that cannot be removed.
    Complete,
}

/// A membership filter that stores fingerprints, and therefore supports deletion.
#[derive(Clone)]
pub struct CuckooFilter {
    shape: Shape,
    items: u64,
    /// Number of deletions since the last compaction.
    deletions: u64,
    /// Oldest first. Never empty.
    sub_filters: Vec<SubFilter>,
}

/// The parameters of a new filter.
#[derive(Clone, Copy)]
pub struct CuckooOptions {
    /// Number of items for which the first sub-filter is sized.
    pub capacity: u64,
    /// Number of fingerprints per bucket.
    pub bucket_size: u8,
    /// Number of fingerprints that an insertion may displace.
    pub max_iterations: u16,
    /// At most 32,768.
    pub expansion: u16,
}

impl CuckooOptions {
    /// Returns true if the capacity is enough for two buckets. Every item needs two buckets to choose from.
    pub fn has_two_buckets(&self) -> bool {
        self.capacity >= 2 * u64::from(self.bucket_size)
    }
}

/// The changes that [`CuckooFilter::add`] has made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addition {
    sub_filter: usize,
    /// The slot that was free.
    slot: usize,
    /// Number of fingerprints that were displaced.
    moves: usize,
    has_grown: bool,
}

impl Share for CuckooFilter {
    fn share(&self) -> CuckooFilter {
        CuckooFilter { sub_filters: self.sub_filters.share(), ..*self }
    }
}

impl CuckooFilter {
    /// Creates a filter with one empty sub-filter.
    ///
    /// # Errors
    /// Fails if the parameters are invalid or the filter would exceed a limit.
    pub fn new(options: CuckooOptions, limits: &dyn Limits) -> Result<CuckooFilter, Failure> {
        if !options.has_two_buckets() {
            return Err(Failure::Invalid);
        }
        let shape = Shape {
            buckets: (options.capacity / u64::from(options.bucket_size)).next_power_of_two(),
            bucket_size: options.bucket_size,
            max_iterations: options.max_iterations,
            expansion: if options.expansion == 0 { 0 } else { options.expansion.next_power_of_two() },
        };
        let sub_filters = vec![SubFilter::allocate(&shape, 0, limits)?];
        Ok(CuckooFilter { shape, items: 0, deletions: 0, sub_filters })
    }

    /// Returns the properties that were fixed at creation.
    pub fn shape(&self) -> &Shape {
        &self.shape
    }

    /// Returns the number of stored items, including duplicates.
    pub fn items(&self) -> u64 {
        self.items
    }

    /// Returns the number of deletions since the last compaction.
    pub fn deletions(&self) -> u64 {
        self.deletions
    }

    /// Returns the number of sub-filters, which is at least 1.
    pub fn sub_filter_count(&self) -> usize {
        self.sub_filters.len()
    }

    /// Returns how often the item was added. The result can be too high, but not too low.
    pub fn count(&self, item: &[u8]) -> usize {
        let placement = Placement::of(item);
        self.sub_filters.iter().map(|sub| sub.matches(placement, placement.fingerprint).count()).sum()
    }

    /// Adds an item, even if the filter already contains it. A failure changes nothing.
    ///
    /// # Errors
    /// Fails if the filter is full and cannot grow, or if a limit would be exceeded.
    pub fn add(&mut self, item: &[u8], limits: &dyn Limits) -> Result<Addition, Failure> {
        let placement = Placement::of(item);
        let placed = self.sub_filters.iter_mut().enumerate().rev().find_map(|(index, sub_filter)| {
            Some(Addition {
                sub_filter: index,
                slot: sub_filter.place(placement)?,
                moves: 0,
                has_grown: false,
            })
        });
        let addition = placed.map_or_else(|| self.add_to_full_buckets(placement, limits), Ok)?;
        self.items = self.items.saturating_add(1);
        Ok(addition)
    }

    fn add_to_full_buckets(
        &mut self,
        placement: Placement,
        limits: &dyn Limits,
    ) -> Result<Addition, Failure> {
        let (count, max_iterations) = (self.sub_filters.len(), self.shape.max_iterations.into());
        let displaced = self.sub_filters[count - 1].displace(placement, max_iterations);
        let moves = displaced.map_or(2 * max_iterations, |(_, moves)| moves);
        limits.record_probes(moves * self.shape.probes_per_bucket());
        match displaced {
            Some((slot, moves)) => Ok(Addition { sub_filter: count - 1, slot, moves, has_grown: false }),
            None if self.shape.expansion == 0 => Err(Failure::Full),
            None if count == MAX_SUB_FILTERS => Err(Failure::OverLimit),
            None => {
                let mut next = SubFilter::allocate(&self.shape, count, limits)?;
                let slot = next.place(placement).expect("a new sub-filter is empty");
                self.sub_filters.push(next);
                Ok(Addition { sub_filter: count, slot, moves: 0, has_grown: true })
            }
        }
    }

    /// Restores the exact state before the last addition that has not been undone.
    pub fn undo(&mut self, addition: Addition) {
        self.items -= 1;
        if addition.has_grown {
            return self.sub_filters.truncate(addition.sub_filter);
        }
        let sub_filter = &mut self.sub_filters[addition.sub_filter];
        let fingerprint = std::mem::replace(&mut sub_filter.slots[addition.slot], FREE);
        let bucket = (addition.slot / sub_filter.bucket_size) as u64;
        sub_filter.undo_moves(Placement { fingerprint, bucket }, addition.moves);
    }

    fn is_compaction_due(&self) -> bool {
        self.sub_filters.len() > 1
            && self.deletions as f64 > self.items as f64 * COMPACTION_THRESHOLD
            && self.compaction_probes() <= MAX_AUTOMATIC_COMPACTION_PROBES
    }

    /// Returns the cost of a compaction in the worst case, in which no fingerprint finds a free slot.
    pub fn compaction_probes(&self) -> usize {
        let lookups = self.arrays().enumerate().map(|(older, slots)| older.saturating_mul(slots.len()));
        lookups.fold(0, usize::saturating_add).saturating_mul(self.shape.probes_per_bucket())
    }

    /// Removes one occurrence of the item. Returns false if there is none.
    pub fn remove(&mut self, item: &[u8]) -> bool {
        let placement = Placement::of(item);
        if !self.sub_filters.iter_mut().rev().any(|sub| sub.replace(placement, placement.fingerprint, FREE)) {
            return false;
        }
        self.items = self.items.saturating_sub(1);
        self.deletions = self.deletions.saturating_add(1);
        if self.is_compaction_due() {
            self.compact(Compaction::WhileShrinking);
        }
        true
    }

    /// Moves fingerprints to older sub-filters, and frees the newest ones if they become empty.
    pub fn compact(&mut self, extent: Compaction) {
        for index in (1..self.sub_filters.len()).rev() {
            let (older, rest) = self.sub_filters.split_at_mut(index);
            if rest[0].drain_into(older) && rest.len() == 1 {
                self.sub_filters.pop();
            } else if extent == Compaction::WhileShrinking {
                break;
            }
        }
        self.deletions = 0;
    }

    /// Parses a SCANDUMP header. Returns a filter that has no sub-filters yet, and the number of sub-filters
    /// in the header.
    fn parse_header(mut header: &[u8]) -> Option<(CuckooFilter, usize)> {
        let input = &mut header;
        let [items, buckets, deletions, count] =
            [take(input)?, take(input)?, take(input)?, take(input)?].map(u64::from_le_bytes);
        let [bucket_size, max_iterations, expansion] =
            [take(input)?, take(input)?, take(input)?].map(u16::from_le_bytes);
        let shape = Shape { buckets, bucket_size: bucket_size.try_into().ok()?, max_iterations, expansion };
        let filter = CuckooFilter { shape, items, deletions, sub_filters: Vec::new() };
        (input.is_empty() && shape.is_valid(count as usize)).then_some((filter, count as usize))
    }
}

/// The length of a SCANDUMP header.
pub const HEADER_BYTES: usize = 4 * size_of::<u64>() + 3 * size_of::<u16>();

impl Sketch for CuckooFilter {
    const TYPE: &'static ModuleType = &TYPE;
    const VERSION: u16 = 4;

    fn decode(version: u16, input: &mut dyn FieldReader) -> Option<CuckooFilter> {
        let (count, buckets) = (read_number(input)?, input.unsigned()?);
        let (items, deletions) = (input.unsigned()?, input.unsigned()?);
        let shape = Shape {
            buckets,
            bucket_size: read_number(input)?,
            max_iterations: read_number(input)?,
            expansion: read_number(input)?,
        };
        if version != Self::VERSION || !shape.is_valid(count) {
            return None;
        }
        let sub_filters = (0..count).map(|index| {
            input.unsigned().filter(|buckets| *buckets == shape.buckets_at(index))?;
            Some(SubFilter::new(&shape, read_array(input, shape.bytes_at(index))?))
        });
        Some(CuckooFilter { shape, items, deletions, sub_filters: sub_filters.collect::<Option<_>>()? })
    }

    fn encode(&self, emit: &mut dyn FnMut(ModuleField<'_>)) {
        let Shape { buckets, bucket_size, max_iterations, expansion } = self.shape;
        emit_numbers(emit, &[self.sub_filters.len() as u64, buckets, self.items, self.deletions]);
        emit_numbers(emit, &[bucket_size.into(), max_iterations.into(), expansion.into()]);
        for sub_filter in &self.sub_filters {
            emit(ModuleField::Unsigned(sub_filter.mask + 1));
            emit(ModuleField::PagedString(&sub_filter.slots));
        }
    }

    fn heap_bytes(&self) -> usize {
        self.arrays().map(|slots| size_of::<SubFilter>() + slots.len()).sum()
    }

    fn parts(&self) -> usize {
        self.sub_filters.len()
    }

    fn defrag_part(&mut self, index: usize, defragger: &mut Defragger) {
        if index == 0 {
            defrag_vec(&mut self.sub_filters, defragger);
        }
        self.sub_filters[index].slots.defrag(defragger);
    }

    fn emit_commands(&self, key: &[u8], emit: &mut dyn FnMut(&[&[u8]])) {
        emit_chunks(self, key, emit);
    }
}

impl Filter for CuckooFilter {
    const LOAD_COMMAND: &'static str = "CF.LOADCHUNK";

    fn contains(&self, item: &[u8]) -> bool {
        let placement = Placement::of(item);
        self.sub_filters.iter().any(|sub| sub.matches(placement, placement.fingerprint).next().is_some())
    }

    fn probes(&self) -> usize {
        self.sub_filters.len() * self.shape.probes_per_bucket()
    }

    fn header(&self) -> Vec<u8> {
        let Shape { buckets, bucket_size, max_iterations, expansion } = self.shape;
        let counts =
            [self.items, buckets, self.deletions, self.sub_filters.len() as u64].map(u64::to_le_bytes);
        let options = [bucket_size.into(), max_iterations, expansion].map(u16::to_le_bytes);
        [counts.as_flattened(), options.as_flattened()].concat()
    }

    fn from_header(header: &[u8], limits: &dyn Limits) -> Result<CuckooFilter, Failure> {
        let (mut filter, count) = CuckooFilter::parse_header(header).ok_or(Failure::Invalid)?;
        check_total((0..count).map(|index| filter.shape.bytes_at(index)), limits)?;
        for index in 0..count {
            filter.sub_filters.push(SubFilter::allocate(&filter.shape, index, limits)?);
        }
        Ok(filter)
    }

    fn arrays(&self) -> impl Iterator<Item = &PagedBytes> {
        self.sub_filters.iter().map(|sub_filter| &sub_filter.slots)
    }

    fn arrays_mut(&mut self) -> impl Iterator<Item = &mut PagedBytes> {
        self.sub_filters.iter_mut().map(|sub_filter| &mut sub_filter.slots)
    }
}
