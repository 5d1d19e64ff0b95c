//! The count-min sketch (Cormode and Muthukrishnan, 2005). Adding an item increments one counter in each row.
//! The smallest of those counters is an upper bound of the item's count.
//!
//! The RDB type `CMSk-TYPE` has the width, the depth, the total and the counters.

use super::{Failure, Grid, Limits, Sketch, emit_numbers, load, read_array, zeroed_array};
use crate::value::ValueType;
use crate::value::module_type::{FieldReader, ModuleField, ModuleType};
use aikv_collections::shared::{PagedBytes, Share};
use aikv_sys::defrag::Defragger;

pub(crate) static TYPE: ModuleType = ModuleType {
    kind: ValueType::CountMinSketch,
    name: "CMSk-TYPE",
    newest_version: VERSION_CELL_SIZE,
    load: load::<CountMinSketch>,
};

/// The encoding of Redis 8.12, which has the size of a counter after the total. AiKv only reads it.
const VERSION_CELL_SIZE: u16 = 1;
const COUNTER_BYTES: usize = size_of::<u32>();
/// A merge adds up this many counters at a time, which never span two pages.
const SUMMED_COUNTERS: usize = 256;
const _: () = assert!(PagedBytes::PAGE_BYTES.is_multiple_of(SUMMED_COUNTERS * COUNTER_BYTES));

/// Estimates how often each item was added, with one counter per item in each row of a grid.
#[derive(Clone)]
pub struct CountMinSketch {
    grid: Grid,
    /// The sum of all increments. Wraps around, as in RedisBloom.
    total: u64,
    /// Little-endian counters in row order. This is the saved form, so saving needs no copy.
    counters: PagedBytes,
}

/// A source of a merge.
pub struct Weighted<'a> {
    /// The sketch whose counters are added.
    pub sketch: &'a CountMinSketch,
    /// The factor for each counter (`WEIGHTS`).
    pub weight: i64,
}

impl Share for CountMinSketch {
    fn share(&self) -> CountMinSketch {
        CountMinSketch { counters: self.counters.share(), ..*self }
    }
}

impl CountMinSketch {
    /// Creates a sketch whose counters are all 0.
    ///
    /// # Errors
    /// Returns [`Failure::OverLimit`] if the sketch would be too large.
    pub fn new(grid: Grid, limits: &dyn Limits) -> Result<CountMinSketch, Failure> {
        Ok(CountMinSketch { grid, total: 0, counters: zeroed_array(grid.bytes(COUNTER_BYTES), limits)? })
    }

    /// Returns the width and depth.
    pub fn grid(&self) -> Grid {
        self.grid
    }

    /// Returns the sum of all increments, which wraps around.
    pub fn total(&self) -> u64 {
        self.total
    }

    #[inline(always)]
    fn counter(&self, cell: usize) -> u32 {
        u32::from_le_bytes(self.counters.page_from(cell * COUNTER_BYTES).as_chunks().0[0])
    }

    #[inline(always)]
    fn counter_mut(&mut self, cell: usize) -> &mut [u8; COUNTER_BYTES] {
        &mut self.counters.page_from_mut(cell * COUNTER_BYTES).as_chunks_mut().0[0]
    }

    /// Estimates the count of `item`. Collisions can make the result too high.
    pub fn count(&self, item: &[u8]) -> u32 {
        self.grid.cells(item).map(|cell| self.counter(cell)).fold(u32::MAX, u32::min)
    }

    /// Returns the new count of the item. Counters saturate.
    pub fn add(&mut self, item: &[u8], increment: u64) -> u32 {
        self.total = self.total.wrapping_add(increment);
        let increment = u32::try_from(increment).unwrap_or(u32::MAX);
        let mut smallest = u32::MAX;
        for cell in self.grid.cells(item) {
            let counter = self.counter_mut(cell);
            let count = u32::from_le_bytes(*counter).saturating_add(increment);
            *counter = count.to_le_bytes();
            smallest = smallest.min(count);
        }
        smallest
    }

    /// Returns the weighted sum of sketches that all have this grid, or `None` if a counter would be negative
    /// or would overflow.
    pub fn sum(grid: Grid, sources: &[Weighted<'_>]) -> Option<CountMinSketch> {
        let add_total = |sum: i64, source: &Weighted<'_>| {
            sum.checked_add((i128::from(source.sketch.total) * i128::from(source.weight)).try_into().ok()?)
        };
        let total = sources.iter().try_fold(0, add_total)?.try_into().ok()?;
        let mut counters = PagedBytes::filled(0, grid.bytes(COUNTER_BYTES) as usize);
        for at in (0..counters.len()).step_by(SUMMED_COUNTERS * COUNTER_BYTES) {
            let mut sums = [0i64; SUMMED_COUNTERS];
            for &Weighted { sketch, weight } in sources {
                for (sum, counter) in sums.iter_mut().zip(sketch.counters.page_from(at).as_chunks().0) {
                    *sum = sum.checked_add(weight.checked_mul(u32::from_le_bytes(*counter).into())?)?;
                }
            }
            for (counter, sum) in counters.page_from_mut(at).as_chunks_mut().0.iter_mut().zip(&sums) {
                *counter = u32::try_from(*sum).ok()?.to_le_bytes();
            }
        }
        Some(CountMinSketch { grid, total, counters })
    }
}

impl Sketch for CountMinSketch {
    const TYPE: &'static ModuleType = &TYPE;
    const VERSION: u16 = 0;

    fn decode(version: u16, input: &mut dyn FieldReader) -> Option<CountMinSketch> {
        let (grid, total) = (Grid::new(input.unsigned()?, input.unsigned()?)?, input.unsigned()?);
        if version >= VERSION_CELL_SIZE && input.unsigned()? != COUNTER_BYTES as u64 {
            return None;
        }
        Some(CountMinSketch { grid, total, counters: read_array(input, grid.bytes(COUNTER_BYTES))? })
    }

    fn encode(&self, emit: &mut dyn FnMut(ModuleField<'_>)) {
        emit_numbers(emit, &[self.grid.width(), self.grid.depth(), self.total]);
        emit(ModuleField::PagedString(&self.counters));
    }

    fn heap_bytes(&self) -> usize {
        self.counters.len()
    }

    fn parts(&self) -> usize {
        1
    }

    fn defrag_part(&mut self, _index: usize, defragger: &mut Defragger) {
        self.counters.defrag(defragger);
    }
}
