//! [`Cells`], the storage of a dense slice. With its values, a slice can have megabytes. A large slice is
//! therefore divided into shared pages, of which a write during a snapshot copies one.

use super::slice::Cell;
use aikv_collections::defrag::{defrag_box, defrag_vec};
use aikv_collections::shared::{Share, Shared};
use aikv_collections::size_class;
use aikv_sys::defrag::Defragger;
use std::mem::take;
use std::ops::Range;

/// A page and its values take between half and all of this. Its own cost is then below 2%.
const PAGE_BYTES: usize = 8 << 10;
/// Number of cells at the end from which the average size is estimated.
const SAMPLES: usize = 16;

type Page = Shared<Vec<Cell>>;

/// A vector of cells. The size of its pages follows the values that it has when its capacity grows.
#[derive(Clone)]
pub(super) enum Cells {
    Flat(Vec<Cell>),
    Paged(Box<Pages>),
}

#[derive(Clone)]
pub(super) struct Pages {
    /// Each page has `1 << bits` cells. The cells from `len` on are holes.
    pages: Vec<Page>,
    bits: u32,
    len: usize,
    /// The capacity that a flat vector would have, so that `ARINFO` does not depend on the values.
    capacity: usize,
}

impl Pages {
    #[inline]
    fn offset(&self, position: usize) -> usize {
        position & ((1 << self.bits) - 1)
    }

    #[inline]
    fn resize(&mut self, len: usize) {
        let (page_len, count) = (1 << self.bits, (len + (1 << self.bits) - 1) >> self.bits);
        if count != self.pages.len() {
            self.pages.resize_with(count, || Shared::new(Vec::from_iter((0..page_len).map(|_| Cell::HOLE))));
        }
        self.len = len;
    }
}

/// Estimates the size of a cell with its value.
fn average_bytes<'a>(cells: impl DoubleEndedIterator<Item = &'a Cell>) -> usize {
    size_of::<Cell>() + cells.rev().take(SAMPLES).map(Cell::copied_bytes).sum::<usize>() / SAMPLES
}

fn page_bits(cell_bytes: usize) -> u32 {
    (PAGE_BYTES / cell_bytes).max(1).ilog2()
}

impl Cells {
    /// Divides `cells` into pages if their capacity is more than two pages.
    pub(super) fn new(cells: Vec<Cell>) -> Cells {
        let cell_bytes = average_bytes(cells.iter());
        let (len, capacity) = (cells.len(), cells.capacity());
        if capacity * cell_bytes <= 2 * PAGE_BYTES {
            return Cells::Flat(cells);
        }
        let (bits, mut cells) = (page_bits(cell_bytes), cells.into_iter());
        let next_page =
            |_| Shared::new(Vec::from_iter((0..1usize << bits).map(|_| cells.next().unwrap_or(Cell::HOLE))));
        let pages = (0..len.div_ceil(1 << bits)).map(next_page).collect();
        Cells::Paged(Box::new(Pages { pages, bits, len, capacity }))
    }

    /// Removes and returns all cells.
    pub(super) fn take(&mut self) -> Vec<Cell> {
        match std::mem::replace(self, Cells::Flat(Vec::new())) {
            Cells::Flat(cells) => cells,
            Cells::Paged(mut paged) => {
                let mut cells = Vec::with_capacity(paged.capacity);
                cells.extend(paged.pages.iter_mut().flat_map(|page| take(page.make_mut())).take(paged.len));
                cells
            }
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        match self {
            Cells::Flat(cells) => cells.len(),
            Cells::Paged(paged) => paged.len,
        }
    }

    pub(super) fn capacity(&self) -> usize {
        match self {
            Cells::Flat(cells) => cells.capacity(),
            Cells::Paged(paged) => paged.capacity,
        }
    }

    /// Returns `None` or a hole for a position past the end.
    #[inline]
    pub(super) fn get(&self, position: usize) -> Option<&Cell> {
        match self {
            Cells::Flat(cells) => cells.get(position),
            Cells::Paged(paged) => paged.pages.get(position >> paged.bits)?.get(paged.offset(position)),
        }
    }

    /// Returns the cells from `position`, which must exist, to the end of its page.
    #[inline]
    pub(super) fn run_mut(&mut self, position: usize) -> &mut [Cell] {
        match self {
            Cells::Flat(cells) => &mut cells[position..],
            Cells::Paged(paged) => {
                let offset = paged.offset(position);
                &mut paged.pages[position >> paged.bits].make_mut()[offset..]
            }
        }
    }

    /// Iterates over the contiguous parts of `positions`, each with its first position.
    #[inline]
    pub(super) fn runs(&self, positions: Range<usize>) -> impl DoubleEndedIterator<Item = (usize, &[Cell])> {
        let Range { start, end } = positions;
        let numbers = match self {
            Cells::Flat(_) => 0..1,
            Cells::Paged(paged) => start >> paged.bits..end.div_ceil(1 << paged.bits),
        };
        numbers.map(move |number| match self {
            Cells::Flat(cells) => (start, &cells[start..end]),
            Cells::Paged(paged) => {
                let (page, base) = (&paged.pages[number], number << paged.bits);
                (start.max(base), &page[start.saturating_sub(base)..page.len().min(end - base)])
            }
        })
    }

    /// Appends holes up to `len` cells, and raises the capacity to at least `capacity`.
    #[inline]
    pub(super) fn grow(&mut self, len: usize, capacity: usize) {
        match self {
            Cells::Flat(cells) if capacity <= cells.capacity() => cells.resize_with(len, || Cell::HOLE),
            Cells::Flat(cells) => {
                cells.reserve_exact(capacity - cells.len());
                cells.resize_with(len, || Cell::HOLE);
                *self = Cells::new(take(cells));
            }
            Cells::Paged(paged) if capacity <= paged.capacity => paged.resize(len),
            Cells::Paged(paged) => {
                paged.capacity = capacity;
                paged.resize(len);
                let bits = paged.bits;
                self.divide_again_if_unsuitable(bits);
            }
        }
    }

    /// Tolerates a factor of two, because dividing again copies all cells that a snapshot shares.
    #[cold]
    fn divide_again_if_unsuitable(&mut self, bits: u32) {
        let cell_bytes = average_bytes(self.runs(0..self.len()).flat_map(|(_, cells)| cells));
        if page_bits(cell_bytes).abs_diff(bits) > 1 {
            *self = Cells::new(self.take());
        }
    }

    /// Removes the holes at the end.
    pub(super) fn trim(&mut self) {
        let last = (0..self.len()).rfind(|position| self.get(*position).is_some_and(Cell::is_used));
        let len = last.map_or(0, |last| last + 1);
        match self {
            Cells::Flat(cells) => cells.truncate(len),
            Cells::Paged(paged) => paged.resize(len),
        }
    }

    /// Returns the heap memory, without the values.
    pub(super) fn allocated_bytes(&self) -> usize {
        let Cells::Paged(paged) = self else { return size_class(self.capacity() * size_of::<Cell>()) };
        size_of::<Pages>()
            + paged.pages.capacity() * size_of::<Page>()
            + paged.pages.len() * (Page::BLOCK_BYTES + (size_of::<Cell>() << paged.bits))
    }

    pub(super) fn defrag(&mut self, defragger: &mut Defragger) {
        match self {
            Cells::Flat(cells) => defrag_cells(cells, defragger),
            Cells::Paged(paged) => {
                defrag_box(paged, defragger);
                defrag_vec(&mut paged.pages, defragger);
                for page in &mut paged.pages {
                    if let Some(cells) = page.defrag(defragger) {
                        defrag_cells(cells, defragger);
                    }
                }
            }
        }
    }
}

fn defrag_cells(cells: &mut Vec<Cell>, defragger: &mut Defragger) {
    defrag_vec(cells, defragger);
    for cell in cells {
        cell.defrag(defragger);
    }
}

impl Share for Cells {
    fn share(&self) -> Cells {
        match self {
            Cells::Flat(cells) => Cells::Flat(cells.share()),
            Cells::Paged(paged) => Cells::Paged(Box::new(Pages { pages: paged.pages.share(), ..**paged })),
        }
    }

    fn retire(&self) -> usize {
        match self {
            Cells::Flat(cells) => cells.retire(),
            Cells::Paged(paged) => size_class(size_of::<Pages>()) + paged.pages.retire(),
        }
    }
}
