//! The most frequent items of a stream, found with HeavyKeeper (Gong et al., 2018). Each cell belongs to one
//! item and holds its count. When another item hashes to the cell, the count is decremented with the
//! probability `decay ^ count`. If the count reaches 0, the other item takes over the cell. A min-heap holds
//! the k items with the highest counts.
//!
//! The RDB type `TopK-TYPE` has k, the width, the depth, the decay, the cells, the heap, and the k items as
//! NUL-terminated strings. A saved heap entry has the item's fingerprint, the item's length, a pointer, the
//! count and four bytes of padding. AiKv writes 0 as the pointer, and keeps [`TopK::sequence`] in the padding
//! of the first heap entry.

use super::{
    Failure, Grid, Limits, Sketch, check_size, emit_numbers, load, read_array, read_number, zeroed_array,
};
use crate::value::ValueType;
use crate::value::module_type::{FieldReader, ModuleField, ModuleType, read_terminated, terminated};
use crate::value::murmur::murmur32;
use aikv_collections::defrag::defrag_slice;
use aikv_collections::shared::{PagedBytes, Share};
use aikv_sys::defrag::Defragger;
use aikv_sys::util::rng::Rng;
use std::cmp::Reverse;

pub(crate) static TYPE: ModuleType = ModuleType {
    kind: ValueType::TopK,
    name: "TopK-TYPE",
    newest_version: TopK::VERSION,
    load: load::<TopK>,
};

/// The largest increment that TOPK.INCRBY accepts.
pub const MAX_INCREMENT: u32 = 100_000;
const FINGERPRINT_SEED: u32 = 1919;
const CELL_BYTES: usize = 8;
/// Number of heap entries that can be searched in the time of one probe.
const ENTRIES_PER_PROBE: usize = 8;

/// A saved heap entry consists of six 32-bit words. The constants below are their indexes.
const ENTRY_BYTES: usize = 24;
const FINGERPRINT_WORD: usize = 0;
const LENGTH_WORD: usize = 1;
const COUNT_WORD: usize = 4;
const PADDING_WORD: usize = 5;

#[derive(Clone, Copy, Default)]
struct Counter {
    fingerprint: u32,
    count: u32,
}

#[derive(Clone, Default)]
struct HeapEntry {
    counter: Counter,
    /// `None` if the entry is still unused. A new heap consists of k unused entries.
    item: Option<Box<[u8]>>,
}

impl HeapEntry {
    fn decode(saved: &[u8; ENTRY_BYTES], input: &mut dyn FieldReader) -> Option<HeapEntry> {
        let counter = Counter { fingerprint: word(saved, FINGERPRINT_WORD), count: word(saved, COUNT_WORD) };
        let mut item = read_terminated(input)?;
        let is_used = !item.is_empty() || counter.fingerprint != 0 || counter.count != 0;
        // The saved length can exceed the length of the string, because Redis cuts an item at a NUL byte.
        // Truncating then does nothing.
        item.truncate(word(saved, LENGTH_WORD) as usize);
        Some(HeapEntry { counter, item: is_used.then(|| item.into()) })
    }

    fn item_bytes(&self) -> usize {
        self.item.as_ref().map_or(0, |item| item.len())
    }
}

fn word(saved: &[u8], index: usize) -> u32 {
    u32::from_le_bytes(saved.as_chunks().0[index])
}

/// An item of the top k.
pub struct Ranked<'a> {
    /// The item as it was added.
    pub item: &'a [u8],
    /// The estimated number of occurrences.
    pub count: u32,
}

/// Tracks the k most frequent items with the HeavyKeeper algorithm.
#[derive(Clone)]
pub struct TopK {
    grid: Grid,
    decay: f64,
    ln_decay: f64,
    /// The number of additions so far, which seeds the random numbers of the next addition. Seeding from the
    /// cells alone would not work. If an addition changed no cell, every repetition of it would draw the same
    /// numbers and change nothing either.
    sequence: u32,
    /// The little-endian fingerprint and count of each cell, in row order.
    cells: PagedBytes,
    /// Has k entries. As in RedisBloom, an entry whose count decreases does not move toward the root.
    heap: Box<[HeapEntry]>,
}

/// The heap is copied. An addition takes time in proportion to k too.
impl Share for TopK {
    fn share(&self) -> TopK {
        TopK { cells: self.cells.share(), heap: self.heap.clone(), ..*self }
    }
}

impl TopK {
    /// Returns true if `decay` is above 0 and at most 1.
    pub fn is_valid_decay(decay: f64) -> bool {
        decay > 0.0 && decay <= 1.0
    }

    /// `k` must be positive, and `decay` valid.
    ///
    /// # Errors
    /// Returns [`Failure::OverLimit`] if the sketch would be too large.
    pub fn new(k: u32, grid: Grid, decay: f64, limits: &dyn Limits) -> Result<TopK, Failure> {
        let cell_bytes = grid.bytes(CELL_BYTES);
        check_size(cell_bytes.saturating_add(u64::from(k) * size_of::<HeapEntry>() as u64), limits)?;
        let (cells, heap) =
            (zeroed_array(cell_bytes, limits)?, vec![HeapEntry::default(); k as usize].into());
        Ok(TopK { grid, decay, ln_decay: decay.ln(), sequence: 0, cells, heap })
    }

    /// Returns the number of items that the sketch can rank.
    pub fn k(&self) -> usize {
        self.heap.len()
    }

    /// Returns the width and depth.
    pub fn grid(&self) -> Grid {
        self.grid
    }

    /// Returns the base of the probability with which a collision decrements a counter.
    pub fn decay(&self) -> f64 {
        self.decay
    }

    /// Returns the approximate number of probes for an addition with this increment. For a lookup, pass 1.
    pub fn probes(&self, increment: u32) -> usize {
        let mut decrements = 1;
        if increment > 1 && self.decay < 1.0 {
            // If a cell's count is above `highest_count`, even `increment` occurrences are unlikely to
            // decrement it.
            let highest_count = f64::from(increment).ln() / -self.ln_decay;
            decrements += increment.min(highest_count as u32) as usize;
        }
        self.grid.depth() as usize * decrements + self.k() / ENTRIES_PER_PROBE
    }

    #[inline(always)]
    fn cell(&self, index: usize) -> Counter {
        let bytes = &self.cells.page_from(index * CELL_BYTES)[..CELL_BYTES];
        Counter { fingerprint: word(bytes, 0), count: word(bytes, 1) }
    }

    #[inline(always)]
    fn set_cell(&mut self, index: usize, cell: Counter) {
        let packed = u64::from(cell.count) << 32 | u64::from(cell.fingerprint);
        self.cells.page_from_mut(index * CELL_BYTES).as_chunks_mut().0[0] = packed.to_le_bytes();
    }

    /// Searches from the end, where the frequent items are.
    fn heap_position(&self, item: &[u8], fingerprint: u32) -> Option<usize> {
        let is_match = |entry: &HeapEntry| {
            entry.counter.fingerprint == fingerprint && entry.item.as_deref() == Some(item)
        };
        self.heap.iter().rposition(is_match)
    }

    /// Returns true if `item` is currently among the top k.
    pub fn contains(&self, item: &[u8]) -> bool {
        self.heap_position(item, murmur32(item, FINGERPRINT_SEED)).is_some()
    }

    /// Returns the estimated count of any item. If the item is in the top k, ignores cells whose count is
    /// below the lowest count in the heap.
    pub fn count(&self, item: &[u8]) -> u32 {
        let fingerprint = murmur32(item, FINGERPRINT_SEED);
        let lowest = self.heap_position(item, fingerprint).map_or(0, |_| self.heap[0].counter.count);
        let cells = self.grid.cells(item).map(|index| self.cell(index));
        let owned = cells.filter(|cell| cell.fingerprint == fingerprint && cell.count >= lowest);
        owned.map(|cell| cell.count).max().unwrap_or(0)
    }

    /// Returns the top items, highest count first.
    pub fn list(&self) -> Vec<Ranked<'_>> {
        let counted = self.heap.iter().filter(|entry| entry.counter.count > 0);
        let mut list: Vec<_> = counted
            .filter_map(|entry| Some(Ranked { item: entry.item.as_deref()?, count: entry.counter.count }))
            .collect();
        list.sort_by_key(|ranked| Reverse(ranked.count));
        list
    }

    /// Counts `increment` occurrences of an item. If this pushes another item out of the top k, returns that
    /// other item.
    pub fn add(&mut self, item: &[u8], increment: u32) -> Option<Box<[u8]>> {
        let fingerprint = murmur32(item, FINGERPRINT_SEED);
        let mut rng = Rng::from_seed(u64::from(self.sequence) << 32 | u64::from(fingerprint));
        self.sequence = self.sequence.wrapping_add(1);
        let mut count = 0;
        for index in self.grid.cells(item) {
            let mut cell = self.cell(index);
            if cell.count == 0 || cell.fingerprint == fingerprint {
                cell = Counter { fingerprint, count: cell.count.saturating_add(increment) };
            } else {
                cell = self.contest(cell, Counter { fingerprint, count: increment }, &mut rng);
            }
            self.set_cell(index, cell);
            if cell.fingerprint == fingerprint {
                count = count.max(cell.count);
            }
        }
        if count < self.heap[0].counter.count {
            return None;
        }
        let position = self.heap_position(item, fingerprint);
        let expelled = if position.is_none() { self.heap[0].item.replace(item.into()) } else { None };
        self.update_heap(position.unwrap_or(0), Counter { fingerprint, count });
        expelled
    }

    /// Returns the content of a cell after `challenger.count` occurrences of another item. Each occurrence
    /// may decrement the owner's count. If that count reaches 0, the challenger takes over the cell. The
    /// cell's count is then 1 for the occurrence that caused the takeover, plus the number of occurrences
    /// that remain.
    fn contest(&self, mut owner: Counter, mut challenger: Counter, rng: &mut Rng) -> Counter {
        if self.decay == 1.0 {
            let certain = challenger.count.min(owner.count - 1);
            owner.count -= certain;
            challenger.count -= certain;
        }
        while challenger.count > 0 {
            let (probability, draw) = ((f64::from(owner.count) * self.ln_decay).exp(), rng.next_f64());
            if draw >= probability {
                if challenger.count == 1 || probability == 0.0 {
                    break;
                }
                // The number of occurrences before the next decrement has a geometric distribution.
                let failures = (-draw).ln_1p() / (-probability).ln_1p();
                if failures >= f64::from(challenger.count) {
                    break;
                }
                challenger.count -= failures as u32;
            }
            owner.count -= 1;
            if owner.count == 0 {
                return challenger;
            }
            challenger.count -= 1;
        }
        owner
    }

    /// Sets the counter of an entry and moves the entry down the heap. If several items have equal counts,
    /// clients can see which one is expelled, so ties must be resolved as in RedisBloom. The entry swaps with
    /// a child of equal count only in its first move.
    fn update_heap(&mut self, start: usize, counter: Counter) {
        self.heap[start].counter = counter;
        let mut position = start;
        loop {
            let children = 2 * position + 1..self.heap.len().min(2 * position + 3);
            let Some(child) = children.min_by_key(|child| self.heap[*child].counter.count) else { return };
            let child_count = self.heap[child].counter.count;
            if child_count > counter.count || (child_count == counter.count && position != start) {
                return;
            }
            self.heap.swap(position, child);
            position = child;
        }
    }
}

impl Sketch for TopK {
    const TYPE: &'static ModuleType = &TYPE;
    const VERSION: u16 = 0;

    fn decode(_version: u16, input: &mut dyn FieldReader) -> Option<TopK> {
        let k = read_number::<u32>(input).filter(|k| *k > 0)?;
        let grid = Grid::new(input.unsigned()?, input.unsigned()?)?;
        let decay = input.double().filter(|decay| TopK::is_valid_decay(*decay))?;
        let cells = read_array(input, grid.bytes(CELL_BYTES))?;
        let saved_heap = input.string().filter(|heap| heap.len() == k as usize * ENTRY_BYTES)?;
        let entries = saved_heap.as_chunks().0.iter().map(|saved| HeapEntry::decode(saved, input));
        let (heap, sequence) = (entries.collect::<Option<_>>()?, word(&saved_heap, PADDING_WORD));
        Some(TopK { grid, decay, ln_decay: decay.ln(), sequence, cells, heap })
    }

    fn encode(&self, emit: &mut dyn FnMut(ModuleField<'_>)) {
        emit_numbers(emit, &[self.k() as u64, self.grid.width(), self.grid.depth()]);
        emit(ModuleField::Double(self.decay));
        emit(ModuleField::PagedString(&self.cells));
        let mut saved_heap = vec![0; self.k() * ENTRY_BYTES];
        for (saved, entry) in saved_heap.as_chunks_mut::<ENTRY_BYTES>().0.iter_mut().zip(&self.heap) {
            let words = saved.as_chunks_mut().0;
            words[FINGERPRINT_WORD] = entry.counter.fingerprint.to_le_bytes();
            words[LENGTH_WORD] = (entry.item_bytes() as u32).to_le_bytes();
            words[COUNT_WORD] = entry.counter.count.to_le_bytes();
        }
        saved_heap.as_chunks_mut().0[PADDING_WORD] = self.sequence.to_le_bytes();
        emit(ModuleField::String(saved_heap.into()));
        for entry in &self.heap {
            emit(match entry.item.as_deref() {
                None => terminated(b""),
                // Save an empty item as two NUL bytes. Redis would treat a single NUL as an unused entry, and
                // would crash when it lists the item.
                Some([]) => terminated(b"\0"),
                Some(item) => terminated(item),
            });
        }
    }

    fn heap_bytes(&self) -> usize {
        self.cells.len()
            + size_of_val(&*self.heap)
            + self.heap.iter().map(HeapEntry::item_bytes).sum::<usize>()
    }

    fn parts(&self) -> usize {
        self.k()
    }

    fn defrag_part(&mut self, index: usize, defragger: &mut Defragger) {
        if index == 0 {
            self.cells.defrag(defragger);
            defrag_slice(&mut self.heap, defragger);
        }
        if let Some(item) = &mut self.heap[index].item {
            defrag_slice(item, defragger);
        }
    }
}
