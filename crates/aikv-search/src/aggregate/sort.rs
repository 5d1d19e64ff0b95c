//! Sorts rows and keeps only the best ones, meaning those that sort first. The rows are in a heap, so the
//! caller can pause after adding or removing any row.

use super::steps::parse_list;
use super::value::cell;
use super::{AggregateError, Row, Value, row_bytes};
use crate::args::{ArgError, Arguments, Code};
use crate::exec::Direction;
use crate::query::lossy;
use aikv_sys::budget::Budget;
use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::sync::Arc;

/// A sort criterion. `P` identifies a property: by name after parsing, and by column number after planning.
#[derive(Clone, Debug)]
pub(super) struct SortKey<P> {
    pub(crate) property: P,
    pub(crate) direction: Direction,
}

impl SortKey<String> {
    /// Consumes the arguments of SORTBY: a count, and properties with optional directions.
    pub(super) fn parse_list(args: &mut Arguments<'_>) -> Result<Vec<Self>, AggregateError> {
        let mut list = parse_list(args, "SORTBY")?;
        let mut keys = Vec::new();
        while let Some(arg) = list.take() {
            let name = arg.strip_prefix(b"@").ok_or_else(|| AggregateError::SortDirection(lossy(arg)))?;
            keys.push(SortKey::with_direction(lossy(name), &mut list));
        }
        Ok(keys)
    }

    pub(super) fn with_direction(property: String, args: &mut Arguments<'_>) -> Self {
        let is_descending = !args.take_keyword("ASC") && args.take_keyword("DESC");
        SortKey {
            property,
            direction: if is_descending { Direction::Descending } else { Direction::Ascending },
        }
    }
}

/// The rows that LIMIT keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The number of rows to skip.
    pub offset: usize,
    /// The maximum number of rows to keep after those.
    pub count: usize,
}

impl Window {
    pub(super) const ALL: Window = Window { offset: 0, count: usize::MAX };

    /// Consumes the two arguments of LIMIT.
    ///
    /// # Errors
    /// Fails unless two non-negative integers follow, or if an empty window has an offset.
    pub fn parse(args: &mut Arguments<'_>) -> Result<Window, ArgError> {
        if args.rest().len() < 2 {
            return Err(ArgError::Malformed("LIMIT requires two arguments"));
        }
        match (args.count("LIMIT", 0), args.count("LIMIT", 0)) {
            (Ok(1..), Ok(0)) => Err(Code::Limit.error("The `offset` of the LIMIT must be 0 when `num` is 0")),
            (Ok(offset), Ok(count)) => Ok(Window { offset, count }),
            _ => Err(ArgError::Malformed("LIMIT needs two numeric arguments")),
        }
    }

    pub(super) fn end(self) -> usize {
        self.offset.saturating_add(self.count)
    }
}

/// A row that lacks the sort property comes last, for both ASC and DESC. Null is different: it counts as a
/// value, and is less than all other values. GROUPBY uses null as the key for rows that lack the grouped
/// property. `left` returns the value for a position in `keys`.
fn compare_rows<'a>(
    keys: &[SortKey<usize>],
    left: impl Fn(usize) -> Option<&'a Value>,
    right: &Row,
) -> Ordering {
    let mut orderings = keys.iter().enumerate().map(|(position, key)| {
        let (left, right) = (left(position), cell(right, key.property));
        match (left, right, key.direction) {
            (Some(left), Some(right), Direction::Ascending) => left.cmp(right),
            (Some(left), Some(right), Direction::Descending) => right.cmp(left),
            _ => left.is_none().cmp(&right.is_none()),
        }
    });
    orderings.find(|ordering| ordering.is_ne()).unwrap_or(Ordering::Equal)
}

/// A row in the heap. Each entry refers to the sort keys, because `Ord` takes no context.
struct Entry {
    keys: Arc<[SortKey<usize>]>,
    /// The position in the input, which breaks ties.
    sequence: usize,
    row: Row,
}

impl Ord for Entry {
    fn cmp(&self, other: &Entry) -> Ordering {
        let left = |key: usize| cell(&self.row, self.keys[key].property);
        compare_rows(&self.keys, left, &other.row).then(self.sequence.cmp(&other.sequence))
    }
}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Entry) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.sequence == other.sequence
    }
}

impl Eq for Entry {}

/// A stable sort that keeps only the first `window.end()` rows of the sorted order.
pub(super) struct Sorter {
    keys: Arc<[SortKey<usize>]>,
    window: Window,
    /// The worst row is on top.
    heap: BinaryHeap<Entry>,
    /// The rows that have left the heap, worst first.
    reversed: Vec<Row>,
    input_rows: usize,
}

impl Sorter {
    pub(super) fn new(keys: Arc<[SortKey<usize>]>, window: Window) -> Sorter {
        Sorter { keys, window, heap: BinaryHeap::new(), reversed: Vec::new(), input_rows: 0 }
    }

    pub(super) fn columns(&self) -> impl Iterator<Item = usize> {
        self.keys.iter().map(|key| key.property)
    }

    pub(super) fn input_rows(&self) -> usize {
        self.input_rows
    }

    /// Returns true if a row is not among the best so far. `value` returns its value for the nth sort key.
    pub(super) fn rejects<'a>(&self, value: impl Fn(usize) -> Option<&'a Value>) -> bool {
        self.heap.len() >= self.window.end()
            && self.heap.peek().is_none_or(|worst| compare_rows(&self.keys, value, &worst.row).is_ge())
    }

    /// Takes `row` only if it is among the best so far, so that the caller can reuse the others.
    pub(super) fn push(&mut self, row: &mut Row, memory: &Budget) -> Result<(), AggregateError> {
        self.input_rows += 1;
        if self.rejects(|key| cell(row, self.keys[key].property)) {
            return Ok(());
        }
        if self.heap.len() >= self.window.end() {
            memory.release(self.heap.pop().map_or(0, |worst| size_of::<Entry>() + row_bytes(&worst.row)));
        }
        let row = std::mem::take(row);
        memory.allocate(size_of::<Entry>() + row_bytes(&row))?;
        self.heap.push(Entry { keys: self.keys.clone(), sequence: self.input_rows, row });
        Ok(())
    }

    /// Moves one row to its final position. Returns false when all rows of the window are in place.
    pub(super) fn settle(&mut self) -> bool {
        let has_work = self.heap.len() > self.window.offset;
        if has_work {
            self.reversed.extend(self.heap.pop().map(|entry| entry.row));
        }
        has_work
    }

    /// Returns the next row of the window. [`Sorter::settle`] must have returned false.
    pub(super) fn pop(&mut self) -> Option<Row> {
        self.reversed.pop()
    }

    pub(super) fn into_rows(mut self) -> impl Iterator<Item = Row> {
        while self.settle() {}
        self.reversed.into_iter().rev()
    }
}
