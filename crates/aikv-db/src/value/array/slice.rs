//! [`Slice`], one part of an array. The indexes of all elements in a slice have the same high bits. The low
//! bits of an index are its offset within the slice.

use super::cells::Cells;
use super::{ArrayLimits, visit_all};
use crate::value::{Direction, ListpackValue};
use aikv_collections::defrag::defrag_vec;
use aikv_collections::json_node::{JsonNode, JsonNodeView, ObjectMembers};
use aikv_collections::shared::{Share, Shared};
use aikv_collections::{allocation_bytes, size_class};
use aikv_sys::defrag::Defragger;
use std::mem::{replace, take};
use std::ops::Range;

/// A slice becomes dense only if that would take at most this many cells per element, counting the holes.
const NEW_WINDOW_SPREAD_MAX: usize = 4;
/// A dense slice becomes sparse if it has more than this many cells per element. This bounds the memory that
/// one element can occupy.
const WINDOW_SPREAD_MAX: usize = 16;
/// A longer value is shared with read views by itself, so that a write to its slice does not copy it. That
/// takes 64 more bytes, which is too much for shorter values.
const COPIED_BYTES_MAX: usize = 4 << 10;

type LongValue = Shared<Box<[u8]>>;

/// A value or a hole, in 8 bytes. A cell reuses the node type of JSON documents, which stores integers and
/// short strings without an allocation. A cell holds an integer, a string, null, or an object without
/// members that carries a [`LongValue`].
#[derive(Clone)]
pub(super) struct Cell(JsonNode<LongValue>);

impl Share for Cell {
    fn share(&self) -> Cell {
        self.long_value().map_or_else(|| self.clone(), |value| Cell::long(value.share()))
    }

    fn retire(&self) -> usize {
        self.0.block_bytes() + self.long_value().map_or(0, Share::retire)
    }

    fn copied_bytes(&self) -> usize {
        self.0.block_bytes()
    }
}

impl Cell {
    pub(super) const HOLE: Cell = Cell(JsonNode::NULL);

    #[inline]
    pub(super) fn new(value: ListpackValue<'_>) -> Cell {
        Cell(match value {
            ListpackValue::Int(number) => JsonNode::int(number),
            ListpackValue::Str(bytes) if bytes.len() <= COPIED_BYTES_MAX => JsonNode::text(bytes),
            ListpackValue::Str(bytes) => return Cell::long(Shared::new(bytes.into())),
        })
    }

    fn long(value: LongValue) -> Cell {
        Cell(JsonNode::object(ObjectMembers::with_capacity(value, 0)))
    }

    #[inline]
    fn long_value(&self) -> Option<&LongValue> {
        let JsonNodeView::JsonObjectView(object) = self.0.view() else { return None };
        Some(object.extra)
    }

    /// Returns `None` for a hole.
    #[inline]
    fn value(&self) -> Option<ListpackValue<'_>> {
        match self.0.view() {
            JsonNodeView::Int(number) => Some(ListpackValue::Int(number)),
            JsonNodeView::Text(bytes) => Some(ListpackValue::Str(bytes)),
            JsonNodeView::JsonObjectView(object) => Some(ListpackValue::Str(object.extra)),
            _ => None,
        }
    }

    #[inline]
    pub(super) fn is_used(&self) -> bool {
        self.value().is_some()
    }

    pub(super) fn defrag(&mut self, defragger: &mut Defragger) {
        self.0.defrag(defragger);
    }

    /// Returns the size of the value's allocation, or 0 if the value is stored in the cell.
    #[inline]
    pub(super) fn allocated_bytes(&self) -> usize {
        let long_bytes = |value: &LongValue| LongValue::BLOCK_BYTES + allocation_bytes(value.len());
        match self.0.block_bytes() {
            0 => 0,
            bytes => bytes + self.long_value().map_or(0, long_bytes),
        }
    }
}

#[derive(Clone)]
pub(super) struct Element {
    offset: usize,
    cell: Cell,
}

impl Share for Element {
    fn share(&self) -> Element {
        Element { offset: self.offset, cell: self.cell.share() }
    }

    fn retire(&self) -> usize {
        self.cell.retire()
    }
}

/// The storage of a dense slice: cells for consecutive offsets. The last cell is never a hole.
#[derive(Clone)]
pub(super) struct Window {
    /// The offset of the first cell.
    start: u32,
    /// Number of cells that are not holes.
    count: u32,
    cells: Cells,
}

impl Window {
    /// Builds a window from sorted elements, of which there must be at least one.
    fn new(elements: Vec<Element>) -> Window {
        let (start, count) = (elements[0].offset, elements.len());
        let mut cells = vec![Cell::HOLE; elements[count - 1].offset - start + 1];
        for Element { offset, cell } in elements {
            cells[offset - start] = cell;
        }
        Window { start: start as u32, count: count as u32, cells: Cells::new(cells) }
    }

    #[inline]
    fn offsets(&self) -> Range<usize> {
        self.start as usize..self.start as usize + self.cells.len()
    }

    /// Converts `offsets` to positions in `cells`, leaving out the offsets that lie outside the window.
    fn positions(&self, offsets: &Range<usize>) -> Range<usize> {
        let position = |offset: usize| offset.saturating_sub(self.start as usize).min(self.cells.len());
        position(offsets.start)..position(offsets.end)
    }

    fn take_elements(&mut self) -> Vec<Element> {
        let cells = self.offsets().zip(self.cells.take());
        cells.filter(|(_, cell)| cell.is_used()).map(|(offset, cell)| Element { offset, cell }).collect()
    }

    /// Extends the window to `offset`. Returns false and changes nothing if the window would then have too
    /// many holes (see `WINDOW_SPREAD_MAX`). The allocation doubles whether the window grows at the front or
    /// at the back, so filling a slice takes linear time.
    fn extend_to(&mut self, offset: usize, slice_size: usize) -> bool {
        let Range { start, end } = self.offsets();
        let width = end.max(offset + 1) - start.min(offset);
        if width > WINDOW_SPREAD_MAX * self.count as usize {
            return false;
        }
        if offset < start {
            let added = start - offset.min(start.saturating_sub(self.cells.len()));
            let mut cells = self.cells.take();
            cells.reserve_exact(added);
            cells.splice(0..0, std::iter::repeat_n(Cell::HOLE, added));
            self.cells = Cells::new(cells);
            self.start -= added as u32;
        } else {
            let capacity = width.next_power_of_two().min(slice_size - start);
            self.cells.grow(width, capacity);
        }
        true
    }
}

/// The size of a slice's allocation, in elements or cells.
pub(super) enum Capacity {
    Sparse(usize),
    Dense(usize),
}

#[derive(Clone)]
pub(super) enum Slice {
    /// Elements sorted by offset.
    Sparse(Vec<Element>),
    Dense(Window),
}

impl Default for Slice {
    fn default() -> Slice {
        Slice::Sparse(Vec::new())
    }
}

impl Share for Slice {
    fn share(&self) -> Slice {
        match self {
            Slice::Sparse(elements) => Slice::Sparse(elements.share()),
            Slice::Dense(window) => Slice::Dense(Window { cells: window.cells.share(), ..*window }),
        }
    }

    fn retire(&self) -> usize {
        match self {
            Slice::Sparse(elements) => elements.retire(),
            Slice::Dense(window) => window.cells.retire(),
        }
    }
}

/// Returns the positions of the elements that have one of these offsets.
fn sparse_positions(elements: &[Element], offsets: &Range<usize>) -> Range<usize> {
    let position = |offset: usize| elements.partition_point(|element| element.offset < offset);
    position(offsets.start)..position(offsets.end)
}

impl Slice {
    pub(super) fn new() -> Slice {
        // Most slices of an array with scattered indexes never get a second element.
        Slice::Sparse(Vec::with_capacity(1))
    }

    /// Selects the representation for sorted elements.
    fn from_elements(elements: Vec<Element>, limits: &ArrayLimits) -> Slice {
        let count = elements.len();
        let is_dense = count > limits.sparse_kmax
            && elements[count - 1].offset - elements[0].offset < NEW_WINDOW_SPREAD_MAX * count;
        if is_dense { Slice::Dense(Window::new(elements)) } else { Slice::Sparse(elements) }
    }

    pub(super) fn count(&self) -> usize {
        match self {
            Slice::Sparse(elements) => elements.len(),
            Slice::Dense(window) => window.count as usize,
        }
    }

    pub(super) fn last_offset(&self) -> Option<usize> {
        match self {
            Slice::Sparse(elements) => elements.last().map(|element| element.offset),
            Slice::Dense(window) => window.offsets().next_back(),
        }
    }

    #[inline]
    pub(super) fn get(&self, offset: usize) -> Option<ListpackValue<'_>> {
        match self {
            Slice::Sparse(elements) => {
                elements[elements.binary_search_by_key(&offset, |element| element.offset).ok()?].cell.value()
            }
            Slice::Dense(window) => window.cells.get(offset.checked_sub(window.start as usize)?)?.value(),
        }
    }

    /// Calls `each` for the elements at `offsets` until it returns false. Returns true if `each` never
    /// returned false.
    #[inline]
    pub(super) fn visit<'a>(
        &'a self,
        offsets: Range<usize>,
        direction: Direction,
        mut each: impl FnMut(usize, ListpackValue<'a>) -> bool,
    ) -> bool {
        let mut visit_cell =
            move |offset, cell: &'a Cell| cell.value().is_none_or(|value| each(offset, value));
        match self {
            Slice::Sparse(elements) => {
                let elements = elements[sparse_positions(elements, &offsets)].iter();
                visit_all(elements, direction, |element| visit_cell(element.offset, &element.cell))
            }
            Slice::Dense(window) => {
                visit_all(window.cells.runs(window.positions(&offsets)), direction, |(position, cells)| {
                    let (first, visit_cell) = (window.start as usize + position, &mut visit_cell);
                    visit_all(cells.iter().enumerate(), direction, move |(at, cell)| {
                        visit_cell(first + at, cell)
                    })
                })
            }
        }
    }

    /// Stores a value and returns the one that it replaces.
    #[inline]
    pub(super) fn set(
        &mut self,
        offset: usize,
        cell: Cell,
        slice_size: usize,
        limits: &ArrayLimits,
    ) -> Option<Cell> {
        let mut elements = match self {
            Slice::Sparse(elements) => take(elements),
            Slice::Dense(window) => {
                if window.offsets().contains(&offset) || window.extend_to(offset, slice_size) {
                    let old = replace(&mut window.cells.run_mut(offset - window.start as usize)[0], cell);
                    window.count += u32::from(!old.is_used());
                    return old.is_used().then_some(old);
                }
                window.take_elements()
            }
        };
        let old = match elements.binary_search_by_key(&offset, |element| element.offset) {
            Ok(position) => Some(replace(&mut elements[position].cell, cell)),
            Err(position) => {
                elements.insert(position, Element { offset, cell });
                None
            }
        };
        *self = Slice::from_elements(elements, limits);
        old
    }

    /// Removes the elements at `offsets` and passes their values to `on_removed`.
    pub(super) fn remove(
        &mut self,
        offsets: Range<usize>,
        limits: &ArrayLimits,
        mut on_removed: impl FnMut(Cell),
    ) {
        match self {
            Slice::Sparse(elements) => {
                let positions = sparse_positions(elements, &offsets);
                for element in elements.drain(positions) {
                    on_removed(element.cell);
                }
                if elements.len() < elements.capacity() / 4 {
                    elements.shrink_to_fit();
                }
            }
            Slice::Dense(window) => {
                let mut positions = window.positions(&offsets);
                while !positions.is_empty() {
                    let run = window.cells.run_mut(positions.start);
                    let len = run.len().min(positions.len());
                    for cell in run[..len].iter_mut().filter(|cell| cell.is_used()) {
                        on_removed(replace(cell, Cell::HOLE));
                        window.count -= 1;
                    }
                    positions.start += len;
                }
                if positions.end == window.cells.len() {
                    window.cells.trim();
                }
                let count = window.count as usize;
                let is_small = count <= limits.sparse_kmin.min(limits.sparse_kmax);
                if is_small || window.cells.capacity() > 2 * WINDOW_SPREAD_MAX * count {
                    *self = Slice::from_elements(window.take_elements(), limits);
                }
            }
        }
    }

    pub(super) fn capacity(&self) -> Capacity {
        match self {
            Slice::Sparse(elements) => Capacity::Sparse(elements.capacity()),
            Slice::Dense(window) => Capacity::Dense(window.cells.capacity()),
        }
    }

    /// Returns the size of the slice's allocation, excluding the separate allocations of its values.
    pub(super) fn allocated_bytes(&self) -> usize {
        match self {
            Slice::Sparse(elements) => size_class(elements.capacity() * size_of::<Element>()),
            Slice::Dense(window) => window.cells.allocated_bytes(),
        }
    }

    /// Returns the size of the separate allocations of the values.
    pub(super) fn value_bytes(&self) -> usize {
        match self {
            Slice::Sparse(elements) => elements.iter().map(|element| element.cell.allocated_bytes()).sum(),
            Slice::Dense(Window { cells, .. }) => {
                cells.runs(0..cells.len()).flat_map(|(_, run)| run).map(Cell::allocated_bytes).sum()
            }
        }
    }

    pub(super) fn defrag(&mut self, defragger: &mut Defragger) {
        match self {
            Slice::Sparse(elements) => {
                defrag_vec(elements, defragger);
                for element in elements.iter_mut() {
                    element.cell.defrag(defragger);
                }
            }
            Slice::Dense(window) => window.cells.defrag(defragger),
        }
    }
}
