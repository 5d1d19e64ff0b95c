//! The scalable Bloom filter (Almeida et al., 2007). When the newest sub-filter has reached its capacity, a
//! larger one with half the error rate is added, so that the sum of all error rates stays within the
//! requested rate.
//!
//! The RDB type `MBbloom--` has the number of items and of sub-filters, the options and the expansion. Each
//! sub-filter has the fields of [`Shape`], its bits and its number of items.

use super::filter::{Filter, check_total, emit_chunks};
use super::{
    Failure, Limits, Modulus, Sketch, emit_numbers, load, read_array, read_number, take, zeroed_array,
};
use crate::value::ValueType;
use crate::value::module_type::{FieldReader, ModuleField, ModuleType};
use crate::value::murmur::{murmur32, murmur64a};
use aikv_collections::defrag::defrag_vec;
use aikv_collections::prefetch;
use aikv_collections::shared::{PagedBytes, Share};
use aikv_sys::defrag::Defragger;

pub(crate) static TYPE: ModuleType = ModuleType {
    kind: ValueType::BloomFilter,
    name: "MBbloom--",
    newest_version: BloomFilter::VERSION,
    load: load::<BloomFilter>,
};

/// Option flag: the size of a sub-filter is not rounded up to a power of two. Old filters lack this flag, so
/// their sizes are powers of two.
const EXACT_SIZE: u32 = 1;
/// Option flag: hashes have 64 bits. Old filters lack this flag and use 32-bit hashes.
const HASH_64: u32 = 4;
const NON_SCALING: u32 = 8;

/// The rounded constants of RedisBloom. They must match exactly, because the saved form of a filter includes
/// a number that is computed from them.
#[expect(clippy::approx_constant, reason = "the exact constant would change the saved bytes")]
const LN_2: f64 = 0.693_147_180_559_945;
const LN_2_SQUARED: f64 = 0.480_453_013_918_201;

/// Any error rate underflows to 0 before it has been halved this many times. Each new sub-filter halves the
/// error rate, so this bounds the number of sub-filters and the number of hashes.
const MAX_HALVINGS: usize = 1100;
/// The highest capacity or item count that a loaded sub-filter may have. This limit keeps the sums over all
/// sub-filters from overflowing.
const MAX_COUNT: u64 = 1 << 48;
/// The bits of a sub-filter are prefetched only if the sub-filter has at least this size. A prefetch requires
/// hashing the item a second time. That does not pay off for a smaller sub-filter, which is probably in the
/// CPU cache.
const MIN_PREFETCHED_BYTES: usize = 256 << 10;

/// The parameters of a new filter.
#[derive(Clone, Copy)]
pub struct BloomOptions {
    /// The intended probability of a false positive.
    pub error_rate: f64,
    /// Number of items for which the first sub-filter is sized.
    pub capacity: u64,
    /// The capacity of each further sub-filter, as a multiple of the previous one. 0 disables scaling.
    pub expansion: u32,
    /// False for `NONSCALING`.
    pub can_scale: bool,
}

/// The fixed properties of a sub-filter.
#[derive(Clone, Copy)]
pub struct Shape {
    /// Number of items at which the sub-filter is full.
    pub capacity: u64,
    /// The intended probability of a false positive.
    pub error_rate: f64,
    /// Number of bits that each item sets.
    pub hashes: u32,
    bits_per_item: f64,
    /// The length of the bit array.
    pub bits: u64,
    /// Bit positions are reduced modulo `2 ^ modulus_log2`. If this field is 0, they are reduced modulo
    /// `bits` instead.
    modulus_log2: u8,
}

fn hashes_for(bits_per_item: f64) -> u32 {
    (LN_2 * bits_per_item).ceil() as u32
}

impl Shape {
    fn new(mut capacity: u64, error_rate: f64, options: u32) -> Result<Shape, Failure> {
        if capacity == 0 || error_rate <= 0.0 {
            return Err(Failure::Invalid);
        }
        let bits_per_item = -error_rate.ln() / LN_2_SQUARED;
        let needed_bits = capacity as f64 * bits_per_item;
        if needed_bits > MAX_COUNT as f64 {
            return Err(Failure::OverLimit);
        }
        let (mut bits, mut modulus_log2) = ((needed_bits as u64).max(1), 0);
        if options & EXACT_SIZE == 0 {
            modulus_log2 = bits.ilog2() as u8 + 1;
            bits = 1 << modulus_log2;
            capacity += ((bits as f64 - needed_bits).floor() / bits_per_item) as u64;
        }
        let (hashes, bits) = (hashes_for(bits_per_item), bits.next_multiple_of(64));
        Ok(Shape { capacity, error_rate, hashes, bits_per_item, bits, modulus_log2 })
    }

    fn is_valid(&self) -> bool {
        self.capacity <= MAX_COUNT
            && (self.error_rate > 0.0 && self.error_rate < 1.0)
            && self.hashes == hashes_for(self.bits_per_item)
            && (1..MAX_HALVINGS).contains(&(self.hashes as usize))
            && self.bits.is_multiple_of(8)
            && self.bits.checked_shr(self.modulus_log2.into()).is_some_and(|rest| rest > 0)
    }

    /// Returns the size of the bit array in bytes.
    pub fn bytes(&self) -> u64 {
        self.bits / 8
    }
}

/// The two hashes of an item, from which all of its positions follow (Kirsch and Mitzenmacher, 2006).
#[derive(Clone, Copy)]
struct ItemHash {
    start: u64,
    step: u64,
}

/// One bit array of a [`BloomFilter`], with a fixed capacity.
#[derive(Clone)]
pub struct SubFilter {
    shape: Shape,
    modulus: Modulus,
    items: u64,
    array: PagedBytes,
}

impl Share for SubFilter {
    fn share(&self) -> SubFilter {
        SubFilter { array: self.array.share(), ..*self }
    }
}

impl SubFilter {
    fn new(shape: Shape, items: u64, array: PagedBytes) -> SubFilter {
        let modulus = if shape.modulus_log2 == 0 { shape.bits } else { 1 << shape.modulus_log2 };
        SubFilter { shape, modulus: Modulus::new(modulus), items, array }
    }

    fn allocate(shape: Shape, items: u64, limits: &dyn Limits) -> Result<SubFilter, Failure> {
        Ok(SubFilter::new(shape, items, zeroed_array(shape.bytes(), limits)?))
    }

    /// Returns the properties that were fixed at creation.
    pub fn shape(&self) -> &Shape {
        &self.shape
    }

    /// Returns the number of items that were added to this sub-filter.
    pub fn items(&self) -> u64 {
        self.items
    }

    #[inline]
    fn positions(&self, hash: ItemHash) -> impl Iterator<Item = usize> + use<> {
        let modulus = self.modulus;
        (0..u64::from(self.shape.hashes))
            .map(move |i| modulus.reduce(hash.start.wrapping_add(i.wrapping_mul(hash.step))))
    }

    fn contains(&self, hash: ItemHash) -> bool {
        self.positions(hash).all(|bit| self.array[bit / 8] & (1 << (bit % 8)) != 0)
    }

    /// Sets the item's bits and returns true if the item is new. The loop does not branch on the bits that it
    /// reads, so the CPU can overlap the cache misses.
    #[inline(always)]
    fn insert(&mut self, hash: ItemHash) -> bool {
        let mut new_bits = 0;
        for bit in self.positions(hash) {
            let (byte, mask) = (&mut self.array[bit / 8], 1u8 << (bit % 8));
            new_bits |= !*byte & mask;
            *byte |= mask;
        }
        self.items += u64::from(new_bits != 0);
        new_bits != 0
    }

    fn decode(input: &mut dyn FieldReader) -> Option<SubFilter> {
        let shape = Shape {
            capacity: input.unsigned()?,
            error_rate: input.double()?,
            hashes: read_number(input)?,
            bits_per_item: input.double()?,
            bits: input.unsigned()?,
            modulus_log2: read_number(input)?,
        };
        let (array, items) = (read_array(input, shape.bytes())?, input.unsigned()?);
        (shape.is_valid() && items <= MAX_COUNT).then(|| SubFilter::new(shape, items, array))
    }
}

/// A scalable Bloom filter, which adds a sub-filter when the newest one is full.
#[derive(Clone)]
pub struct BloomFilter {
    /// Oldest first. Never empty.
    sub_filters: Vec<SubFilter>,
    options: u32,
    expansion: u32,
}

impl Share for BloomFilter {
    fn share(&self) -> BloomFilter {
        BloomFilter { sub_filters: self.sub_filters.share(), ..*self }
    }
}

impl BloomFilter {
    /// Creates a filter with one empty sub-filter.
    ///
    /// # Errors
    /// Fails if the parameters are invalid or the filter would exceed a limit.
    pub fn new(request: BloomOptions, limits: &dyn Limits) -> Result<BloomFilter, Failure> {
        let (options, error_rate) = if request.can_scale && request.expansion > 0 {
            (EXACT_SIZE | HASH_64, request.error_rate / 2.0)
        } else {
            (EXACT_SIZE | HASH_64 | NON_SCALING, request.error_rate)
        };
        let first = SubFilter::allocate(Shape::new(request.capacity, error_rate, options)?, 0, limits)?;
        Ok(BloomFilter { sub_filters: vec![first], options, expansion: request.expansion })
    }

    /// Returns the sub-filters, oldest first.
    pub fn sub_filters(&self) -> &[SubFilter] {
        &self.sub_filters
    }

    /// Returns the number of items in all sub-filters.
    pub fn items(&self) -> u64 {
        self.sub_filters.iter().map(SubFilter::items).sum()
    }

    /// Returns the number of items that the existing sub-filters can hold in total.
    pub fn capacity(&self) -> u64 {
        self.sub_filters.iter().map(|sub_filter| sub_filter.shape.capacity).sum()
    }

    /// Returns `None` if the filter does not scale.
    pub fn expansion(&self) -> Option<u32> {
        (self.options & NON_SCALING == 0).then_some(self.expansion)
    }

    /// Returns the width of the hash function: 64, or 32 for some loaded filters.
    pub fn hash_bits(&self) -> u32 {
        if self.options & HASH_64 == 0 { 32 } else { 64 }
    }

    fn hash(&self, item: &[u8]) -> ItemHash {
        if self.options & HASH_64 == 0 {
            let start = murmur32(item, 0x9747_b28c);
            return ItemHash { start: start.into(), step: murmur32(item, start).into() };
        }
        let start = murmur64a(item, 0xc6a4_a793_5bd1_e995);
        ItemHash { start, step: murmur64a(item, start) }
    }

    /// Prefetches the bits of an item in the newest sub-filter, which is the largest one.
    pub fn prefetch(&self, item: &[u8]) {
        if let Some(newest) = self.sub_filters.last().filter(|sub| sub.array.len() >= MIN_PREFETCHED_BYTES) {
            for bit in newest.positions(self.hash(item)) {
                prefetch(&raw const newest.array[bit / 8]);
            }
        }
    }

    /// Adds an item unless the filter seems to contain it. Returns true if it was added.
    ///
    /// # Errors
    /// Fails if the filter is full and cannot grow, or if a limit would be exceeded.
    pub fn add(&mut self, item: &[u8], limits: &dyn Limits) -> Result<bool, Failure> {
        let hash = self.hash(item);
        let (newest, older) = self.sub_filters.split_last_mut().expect("there is a sub-filter");
        if older.iter().rev().any(|sub_filter| sub_filter.contains(hash)) {
            return Ok(false);
        }
        if newest.items < newest.shape.capacity {
            return Ok(newest.insert(hash));
        }
        if newest.contains(hash) {
            return Ok(false);
        }
        let previous = newest.shape;
        let mut next = SubFilter::allocate(self.next_shape(&previous, self.sub_filters.len())?, 0, limits)?;
        next.insert(hash);
        self.sub_filters.reserve_exact(1);
        self.sub_filters.push(next);
        Ok(true)
    }

    /// Returns the shape of the sub-filter at `index`, which follows `previous`.
    #[cold]
    fn next_shape(&self, previous: &Shape, index: usize) -> Result<Shape, Failure> {
        let capacity = previous.capacity.saturating_mul(self.expansion().ok_or(Failure::Full)?.into());
        if index >= MAX_HALVINGS {
            return Err(Failure::OverLimit);
        }
        Shape::new(capacity, previous.error_rate / 2.0, self.options)
    }

    /// Returns the bytes that adding `items` allocates if all of them are new.
    pub fn growth_bytes(&self, items: usize) -> usize {
        let newest = self.sub_filters.last().expect("there is a sub-filter");
        let (mut shape, mut index, mut bytes) = (newest.shape, self.sub_filters.len(), 0);
        let mut room = shape.capacity.saturating_sub(newest.items);
        while room < items as u64
            && let Ok(next) = self.next_shape(&shape, index)
            && next.bytes() <= super::MAX_ARRAY_BYTES
        {
            (shape, index) = (next, index + 1);
            room += next.capacity;
            bytes += next.bytes() as usize;
        }
        bytes
    }

    /// Returns true if the fields that precede the sub-filters are valid.
    fn is_valid_start(sub_filters: usize, options: u32) -> bool {
        (1..=MAX_HALVINGS).contains(&sub_filters) && options & !(EXACT_SIZE | HASH_64 | NON_SCALING) == 0
    }
}

impl Sketch for BloomFilter {
    const TYPE: &'static ModuleType = &TYPE;
    const VERSION: u16 = 4;

    fn decode(version: u16, input: &mut dyn FieldReader) -> Option<BloomFilter> {
        let (items, count) = (input.unsigned()?, read_number(input)?);
        let options = if version >= 2 { read_number(input)? } else { 0 };
        let expansion = if version >= 4 { read_number(input)? } else { 2 };
        if version == 0 || !BloomFilter::is_valid_start(count, options) {
            return None;
        }
        let mut sub_filters: Vec<_> = (0..count).map(|_| SubFilter::decode(input)).collect::<Option<_>>()?;
        sub_filters.shrink_to_fit();
        Some(BloomFilter { sub_filters, options, expansion }).filter(|filter| filter.items() == items)
    }

    fn encode(&self, emit: &mut dyn FnMut(ModuleField<'_>)) {
        let count = self.sub_filters.len() as u64;
        emit_numbers(emit, &[self.items(), count, self.options.into(), self.expansion.into()]);
        for SubFilter { shape, items, array, .. } in &self.sub_filters {
            emit(ModuleField::Unsigned(shape.capacity));
            emit(ModuleField::Double(shape.error_rate));
            emit(ModuleField::Unsigned(shape.hashes.into()));
            emit(ModuleField::Double(shape.bits_per_item));
            emit_numbers(emit, &[shape.bits, shape.modulus_log2.into()]);
            emit(ModuleField::PagedString(array));
            emit(ModuleField::Unsigned(*items));
        }
    }

    fn heap_bytes(&self) -> usize {
        self.arrays().map(|array| size_of::<SubFilter>() + array.len()).sum()
    }

    fn parts(&self) -> usize {
        self.sub_filters.len()
    }

    fn defrag_part(&mut self, index: usize, defragger: &mut Defragger) {
        if index == 0 {
            defrag_vec(&mut self.sub_filters, defragger);
        }
        self.sub_filters[index].array.defrag(defragger);
    }

    fn emit_commands(&self, key: &[u8], emit: &mut dyn FnMut(&[&[u8]])) {
        emit_chunks(self, key, emit);
    }
}

/// The contents of a SCANDUMP header.
struct Header {
    options: u32,
    expansion: u32,
    sub_filters: Vec<SubHeader>,
}

struct SubHeader {
    shape: Shape,
    items: u64,
}

impl Header {
    fn parse(mut bytes: &[u8]) -> Option<Header> {
        let input = &mut bytes;
        let (items, count) = (u64::from_le_bytes(take(input)?), u32::from_le_bytes(take(input)?));
        let (options, expansion) = (u32::from_le_bytes(take(input)?), u32::from_le_bytes(take(input)?));
        if !BloomFilter::is_valid_start(count as usize, options) {
            return None;
        }
        let sub_filters: Vec<_> = (0..count).map(|_| SubHeader::parse(input)).collect::<Option<_>>()?;
        let is_valid = input.is_empty() && sub_filters.iter().map(|sub| sub.items).sum::<u64>() == items;
        is_valid.then_some(Header { options, expansion, sub_filters })
    }
}

impl SubHeader {
    fn parse(input: &mut &[u8]) -> Option<SubHeader> {
        let [bytes, bits, items] = [take(input)?, take(input)?, take(input)?].map(u64::from_le_bytes);
        let shape = Shape {
            bits,
            error_rate: f64::from_le_bytes(take(input)?),
            bits_per_item: f64::from_le_bytes(take(input)?),
            hashes: u32::from_le_bytes(take(input)?),
            capacity: u64::from_le_bytes(take(input)?),
            modulus_log2: u8::from_le_bytes(take(input)?),
        };
        (shape.is_valid() && bytes == shape.bytes() && items <= MAX_COUNT)
            .then_some(SubHeader { shape, items })
    }
}

impl Filter for BloomFilter {
    const LOAD_COMMAND: &'static str = "BF.LOADCHUNK";

    fn contains(&self, item: &[u8]) -> bool {
        let hash = self.hash(item);
        self.sub_filters.iter().rev().any(|sub_filter| sub_filter.contains(hash))
    }

    /// Counts only about a quarter of the hashes of each sub-filter, because a lookup stops at the first
    /// clear bit.
    fn probes(&self) -> usize {
        // A lookup leaves most sub-filters early, but an insertion sets all bits in the last one.
        let hashes = self.sub_filters.iter().map(|sub_filter| sub_filter.shape.hashes as usize);
        hashes.clone().next_back().unwrap_or(0).max(hashes.map(|count| 1 + count / 4).sum())
    }

    fn header(&self) -> Vec<u8> {
        let mut header = self.items().to_le_bytes().to_vec();
        let count = self.sub_filters.len() as u32;
        header.extend([count, self.options, self.expansion].map(u32::to_le_bytes).as_flattened());
        for SubFilter { shape, items, .. } in &self.sub_filters {
            header.extend([shape.bytes(), shape.bits, *items].map(u64::to_le_bytes).as_flattened());
            header.extend([shape.error_rate, shape.bits_per_item].map(f64::to_le_bytes).as_flattened());
            header.extend(shape.hashes.to_le_bytes());
            header.extend(shape.capacity.to_le_bytes());
            header.push(shape.modulus_log2);
        }
        header
    }

    fn from_header(header: &[u8], limits: &dyn Limits) -> Result<BloomFilter, Failure> {
        let Header { options, expansion, sub_filters } = Header::parse(header).ok_or(Failure::Invalid)?;
        check_total(sub_filters.iter().map(|sub| sub.shape.bytes()), limits)?;
        let allocated = sub_filters.iter().map(|sub| SubFilter::allocate(sub.shape, sub.items, limits));
        let mut sub_filters: Vec<_> = allocated.collect::<Result<_, _>>()?;
        sub_filters.shrink_to_fit();
        Ok(BloomFilter { sub_filters, options, expansion })
    }

    fn arrays(&self) -> impl Iterator<Item = &PagedBytes> {
        self.sub_filters.iter().map(|sub_filter| &sub_filter.array)
    }

    fn arrays_mut(&mut self) -> impl Iterator<Item = &mut PagedBytes> {
        self.sub_filters.iter_mut().map(|sub_filter| &mut sub_filter.array)
    }
}
