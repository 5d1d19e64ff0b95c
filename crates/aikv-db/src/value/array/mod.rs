//! The array type, a sparse map from indexes to strings with a cursor for insertions. Read arrays through
//! [`view`]. The caller must delete a key whose array has become empty.
//!
//! A small array is a listpack that holds the cursor, followed by the index and the value of each element in
//! ascending order. Listpack integers are signed, so each `u64` index is cast to `i64`. A larger array is a
//! [`SlicedArray`].

mod cells;
mod slice;
mod sliced;
#[cfg(test)]
mod tests;

pub use sliced::{SliceStats, SlicedArray};

use super::packed::{self, PackedBuffer};
use super::{Direction, Entry, ListpackValue, Object, ValueType, empty_entry};
use aikv_collections::buffer::Buffer;
use aikv_collections::entry::{NewPayload, Payload, PayloadMut};
use aikv_collections::listpack;
use aikv_config::Config;
use aikv_sys::util::num;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The highest index. The cursor can be one higher, in which case no insertion is possible.
pub const INDEX_MAX: u64 = u64::MAX - 1;
const PACKED_ELEMENTS_MAX: usize = 32;
const PACKED_VALUE_BYTES_MAX: usize = 64;

static WERE_USED: AtomicBool = AtomicBool::new(false);

/// Returns true if this process has ever created an array. If so, a streamed RDB must use an RDB version that
/// supports arrays. The version cannot depend on the keys that are actually saved, because the header that
/// contains the version is sent before the keys.
pub fn were_arrays_used() -> bool {
    WERE_USED.load(Ordering::Relaxed)
}

/// The `array-*` options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArrayLimits {
    /// Number of indexes per slice, a power of two. Changing the option does not affect arrays that already
    /// have slices.
    pub(crate) slice_size: u32,
    /// A slice can become dense once it has more elements than this.
    pub(crate) sparse_kmax: usize,
    /// A dense slice becomes sparse when it shrinks to this number of elements.
    pub(crate) sparse_kmin: usize,
}

impl ArrayLimits {
    /// Reads the `array-*` options.
    #[inline]
    pub fn from_config(config: &Config) -> ArrayLimits {
        ArrayLimits {
            slice_size: config.array_slice_size,
            sparse_kmax: config.array_sparse_kmax,
            sparse_kmin: config.array_sparse_kmin,
        }
    }
}

/// An inclusive range of indexes, and the order in which to visit them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexRange {
    low: u64,
    high: u64,
    direction: Direction,
}

impl IndexRange {
    pub(crate) const ALL: IndexRange = IndexRange::between(0, INDEX_MAX);

    /// Returns the range from `start` to `end`, which runs backward if `start` is the higher index.
    pub const fn between(start: u64, end: u64) -> IndexRange {
        if start <= end {
            IndexRange { low: start, high: end, direction: Direction::Forward }
        } else {
            IndexRange { low: end, high: start, direction: Direction::Backward }
        }
    }

    /// Returns the number of indexes. Neither bound may exceed [`INDEX_MAX`].
    pub fn width(self) -> u64 {
        self.high - self.low + 1
    }

    /// Returns how many indexes of the range come before `index`.
    pub fn position_of(self, index: u64) -> u64 {
        match self.direction {
            Direction::Forward => index - self.low,
            Direction::Backward => self.high - index,
        }
    }

    fn contains(self, index: u64) -> bool {
        (self.low..=self.high).contains(&index)
    }
}

/// Calls `each` for the items in `direction` until it returns false. Returns true if `each` never returned
/// false.
#[inline]
fn visit_all<I: DoubleEndedIterator>(
    mut items: I,
    direction: Direction,
    each: impl FnMut(I::Item) -> bool,
) -> bool {
    match direction {
        Direction::Forward => items.all(each),
        Direction::Backward => items.rev().all(each),
    }
}

/// A read-only view of an array in either encoding.
#[derive(Clone, Copy)]
pub enum ArrayView<'a> {
    /// A small array in one listpack.
    Packed(&'a [u8]),
    /// An array that is divided into slices.
    Sliced(&'a SlicedArray),
}

/// Returns a view of the array in `entry`, which must hold an array.
#[inline]
pub fn view(entry: &Entry) -> ArrayView<'_> {
    match entry.payload() {
        Payload::Object(Object::Array(array)) => ArrayView::Sliced(array),
        _ => ArrayView::Packed(packed::bytes(entry).expect("an array is packed or sliced")),
    }
}

impl<'a> ArrayView<'a> {
    /// Returns the number of elements.
    pub fn count(self) -> usize {
        match self {
            ArrayView::Packed(bytes) => listpack::len(bytes) / 2,
            ArrayView::Sliced(array) => array.count(),
        }
    }

    /// Returns the highest index in use plus one, or 0 if the array is empty.
    pub fn length(self) -> u64 {
        let last = match self {
            ArrayView::Packed(bytes) => packed_elements(bytes).last().map(|element| element.index),
            ArrayView::Sliced(array) => array.last_index(),
        };
        last.map_or(0, |index| index + 1)
    }

    /// Returns the index at which `ARINSERT` writes next.
    pub fn cursor(self) -> u64 {
        match self {
            ArrayView::Packed(bytes) => unpack_index(listpack::get(bytes, cursor_offset(bytes))),
            ArrayView::Sliced(array) => array.cursor(),
        }
    }

    /// Returns the element at `index`, or `None` if that position is empty.
    #[inline]
    pub fn get(self, index: u64) -> Option<ListpackValue<'a>> {
        match self {
            ArrayView::Packed(bytes) => {
                packed_elements(bytes).find(|element| element.index == index).map(|element| element.value)
            }
            ArrayView::Sliced(array) => array.get(index),
        }
    }

    /// Calls `each` for the elements in `range` until it returns false. The cost depends on the number of
    /// elements, and not on the width of the range.
    #[inline]
    pub fn visit(self, range: IndexRange, mut each: impl FnMut(u64, ListpackValue<'a>) -> bool) {
        match self {
            ArrayView::Packed(bytes) => {
                let elements: Vec<_> =
                    packed_elements(bytes).filter(|element| range.contains(element.index)).collect();
                visit_all(elements.iter(), range.direction, |element| each(element.index, element.value));
            }
            ArrayView::Sliced(array) => array.visit(range, each),
        }
    }

    /// Calls `each` for all elements in ascending order.
    pub fn for_each(self, mut each: impl FnMut(u64, ListpackValue<'a>)) {
        self.visit(IndexRange::ALL, |index, value| {
            each(index, value);
            true
        });
    }

    /// Returns the statistics for `ARINFO`. A packed array has no slices, so its statistics are computed from
    /// a temporary `SlicedArray` with the same elements.
    pub fn slice_stats(self, limits: &ArrayLimits) -> SliceStats {
        match self {
            ArrayView::Packed(_) => self.to_sliced(limits).stats(),
            ArrayView::Sliced(array) => array.stats(),
        }
    }

    fn to_sliced(self, limits: &ArrayLimits) -> SlicedArray {
        let mut array = SlicedArray::new(limits);
        array.set_cursor(self.cursor());
        self.for_each(|index, value| {
            array.set(index, value, limits);
        });
        array
    }
}

struct PackedElement<'a> {
    /// The offset of the index in the listpack.
    at: usize,
    index: u64,
    value: ListpackValue<'a>,
}

fn pack_index(index: u64) -> ListpackValue<'static> {
    ListpackValue::Int(index as i64)
}

fn unpack_index(index: ListpackValue<'_>) -> u64 {
    index.as_int().expect("indexes are packed as integers") as u64
}

fn cursor_offset(bytes: &[u8]) -> usize {
    listpack::first(bytes).expect("a packed array starts with its cursor")
}

fn packed_elements(bytes: &[u8]) -> impl Iterator<Item = PackedElement<'_>> {
    let mut next = listpack::after(bytes, cursor_offset(bytes));
    std::iter::from_fn(move || {
        let at = Some(next).filter(|at| *at < listpack::end(bytes))?;
        let (index, value_at) = listpack::get_with_end_offset(bytes, at);
        let (value, end) = listpack::get_with_end_offset(bytes, value_at);
        next = end;
        Some(PackedElement { at, index: unpack_index(index), value })
    })
}

/// Returns the payload of an empty array.
pub fn empty() -> NewPayload<'static, Object> {
    static EMPTY: LazyLock<Vec<u8>> = LazyLock::new(|| listpack::from_values([pack_index(0)]));
    WERE_USED.store(true, Ordering::Relaxed);
    NewPayload::Inline(&EMPTY)
}

#[inline]
fn as_sliced(entry: &mut Entry) -> Option<&mut SlicedArray> {
    match entry.payload_mut() {
        PayloadMut::Object(Object::Array(array)) => Some(array),
        _ => None,
    }
}

/// Stores `value` at `index`, which must not exceed [`INDEX_MAX`]. Returns true if the index was unused.
#[inline]
pub fn set(entry: &mut Entry, limits: &ArrayLimits, index: u64, value: ListpackValue<'_>) -> bool {
    match as_sliced(entry) {
        Some(array) => array.set(index, value, limits),
        None => set_packed(entry, limits, index, value),
    }
}

fn set_packed(entry: &mut Entry, limits: &ArrayLimits, index: u64, value: ListpackValue<'_>) -> bool {
    let mut buffer = PackedBuffer(entry);
    let bytes = buffer.bytes();
    let successor = packed_elements(bytes).find(|element| element.index >= index);
    let is_new = successor.as_ref().is_none_or(|element| element.index != index);
    let at = successor.map_or(listpack::end(bytes), |element| element.at);
    let is_full = is_new && ArrayView::Packed(bytes).count() == PACKED_ELEMENTS_MAX;
    if is_full || value.len() > PACKED_VALUE_BYTES_MAX {
        let mut array = view(entry).to_sliced(limits);
        array.set(index, value, limits);
        let object = Box::new(Object::Array(Box::new(array)));
        entry.set_payload(ValueType::Array.tag(), NewPayload::Object(object));
    } else if is_new {
        listpack::splice(&mut buffer, at, 0, &[pack_index(index), value]);
    } else {
        let value_at = listpack::after(bytes, at);
        listpack::replace(&mut buffer, value_at, value);
    }
    is_new
}

/// Sets the index at which `ARINSERT` writes next.
#[inline]
pub fn set_cursor(entry: &mut Entry, cursor: u64) {
    if let Some(array) = as_sliced(entry) {
        return array.set_cursor(cursor);
    }
    let mut buffer = PackedBuffer(entry);
    let at = cursor_offset(buffer.bytes());
    listpack::replace(&mut buffer, at, pack_index(cursor));
}

/// Removes the elements in `range` and returns their number.
pub fn remove(entry: &mut Entry, limits: &ArrayLimits, range: IndexRange) -> usize {
    if let Some(array) = as_sliced(entry) {
        return array.remove(range, limits);
    }
    let mut buffer = PackedBuffer(entry);
    let found = || packed_elements(buffer.bytes()).filter(|element| range.contains(element.index));
    let Some(at) = found().next().map(|element| element.at) else { return 0 };
    let count = found().count();
    listpack::delete(&mut buffer, at, 2 * count);
    count
}

/// Prepares an array for use as a ring of `size` indexes.
///
/// The elements are renumbered in two cases: the array is longer than `size`, or the array was used as a
/// smaller ring and its cursor has wrapped around. Renumbering walks backward from the newest element and
/// keeps up to `size` elements, stopping at the first unused index. The oldest element that is kept moves to
/// index 0.
#[inline]
pub fn resize_ring(entry: &mut Entry, limits: &ArrayLimits, size: u64) {
    let (length, cursor) = (view(entry).length(), view(entry).cursor());
    if size < length || (size > length && (1..length).contains(&cursor)) {
        renumber_ring(entry, limits, size.min(length));
    }
}

fn renumber_ring(entry: &mut Entry, limits: &ArrayLimits, max_count: u64) {
    let old = view(entry);
    let length = old.length();
    let newest = old.cursor().checked_sub(1).map_or(length - 1, |index| index % length);
    let newest_first: Vec<_> = (0..=newest)
        .rev()
        .chain((0..length).rev())
        .take(max_count as usize)
        .map_while(|index| old.get(index))
        .collect();
    let mut ring = empty_entry(ValueType::Array);
    for (index, value) in (0..).zip(newest_first.iter().rev()) {
        set(&mut ring, limits, index, *value);
    }
    set_cursor(&mut ring, newest_first.len() as u64);
    entry.set_payload(ValueType::Array.tag(), ring.take_payload().into_new_payload(&mut Vec::new()));
}

/// Returns the text of an element that Redis stores as a double. A whole number ends in `.0`, unlike in the
/// text of a sorted set score.
pub fn double_text(number: f64) -> Vec<u8> {
    let mut text = Vec::new();
    num::push_f64(&mut text, number);
    if text.iter().all(|byte| byte.is_ascii_digit() || *byte == b'-') {
        text.extend_from_slice(b".0");
    }
    text
}
