//! The list type. A list is a single listpack as long as it fits in one quicklist node. A larger list is a
//! quicklist, which converts back to a listpack when it shrinks to half the size limit of a node. Read lists
//! through [`view`]. The caller must delete a key whose list has become empty.

use super::packed::{self, PackedBuffer};
use super::{CorruptValue, Direction, Entry, ListpackValue, NewKey, Object, ValueType};
use aikv_collections::buffer::Buffer;
use aikv_collections::entry::{NewPayload, Payload, PayloadMut};
use aikv_collections::listpack;
pub use aikv_collections::quicklist::ListEnd;
pub use aikv_collections::quicklist::{Quicklist, QuicklistLimits};

/// A read-only view of a list in either encoding.
#[derive(Clone, Copy, Debug)]
pub enum ListView<'a> {
    /// A small list in one listpack.
    Listpack(&'a [u8]),
    /// A list that is divided into nodes.
    Quicklist(&'a Quicklist),
}

/// Returns a view of the list in `entry`, which must hold a list.
#[inline]
pub fn view(entry: &Entry) -> ListView<'_> {
    match entry.payload() {
        Payload::Object(Object::List(list)) => ListView::Quicklist(list),
        _ => ListView::Listpack(packed::bytes(entry).expect("a list is packed or a quicklist")),
    }
}

impl<'a> ListView<'a> {
    /// Returns the number of elements.
    #[inline]
    pub fn len(self) -> usize {
        match self {
            ListView::Listpack(bytes) => listpack::len(bytes),
            ListView::Quicklist(list) => list.len(),
        }
    }

    /// Returns true if there are no elements.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Returns the name for `OBJECT ENCODING`.
    pub(crate) fn encoding(self) -> &'static str {
        match self {
            ListView::Listpack(_) => "listpack",
            ListView::Quicklist(_) => "quicklist",
        }
    }

    /// Returns the element at `index`. A compressed node is decompressed into `scratch`.
    pub fn get(self, index: usize, scratch: &'a mut Vec<u8>) -> Option<ListpackValue<'a>> {
        match self {
            ListView::Listpack(bytes) => listpack::seek(bytes, index).map(|at| listpack::get(bytes, at)),
            ListView::Quicklist(list) => list.get(index, scratch),
        }
    }

    /// Calls `each` for the elements from `index` in `direction`, until it returns false.
    #[inline]
    pub fn visit_from(
        self,
        index: usize,
        direction: Direction,
        each: &mut impl FnMut(ListpackValue<'_>) -> bool,
    ) {
        match self {
            ListView::Quicklist(list) => list.visit_from(index, direction, each),
            ListView::Listpack(bytes) => {
                let Some(at) = listpack::seek(bytes, index) else { return };
                match direction {
                    Direction::Forward => {
                        listpack::iter_between(bytes, at, listpack::end(bytes)).all(each);
                    }
                    Direction::Backward => {
                        let first = listpack::first(bytes).unwrap_or(at);
                        listpack::iter_between(bytes, first, listpack::after(bytes, at)).rev().all(each);
                    }
                }
            }
        }
    }

    /// Calls `each` for up to `count` elements from `index` in `direction`.
    #[inline]
    pub fn range(
        self,
        index: usize,
        count: usize,
        direction: Direction,
        each: &mut impl FnMut(ListpackValue<'_>),
    ) {
        let mut left = count.min(self.len());
        if left > 0 {
            self.visit_from(index, direction, &mut |value| {
                each(value);
                left -= 1;
                left > 0
            });
        }
    }
}

/// Returns the payload of an empty list.
pub fn empty() -> NewPayload<'static, Object> {
    NewPayload::Inline(&listpack::EMPTY)
}

/// Pushes elements one after another. If `end` is the front, the last of `elements` becomes the head of the
/// list, as with `LPUSH`.
pub fn push<'a>(
    entry: &mut Entry,
    limits: &QuicklistLimits,
    end: ListEnd,
    elements: impl Iterator<Item = &'a [u8]> + Clone,
) {
    let (count, bytes) = elements.clone().fold((0, 0), |(count, bytes), e| (count + 1, bytes + e.len()));
    if maybe_convert_to_quicklist(entry, limits, count, bytes) {
        let list = quicklist(entry);
        for element in elements {
            list.push(end, element, limits);
        }
        return;
    }
    let mut lp = PackedBuffer(entry);
    let front = listpack::first(lp.bytes()).filter(|_| end == ListEnd::Front);
    let at = front.unwrap_or(listpack::end(lp.bytes()));
    let mut values = elements.map(ListpackValue::new);
    if count == 1 {
        return listpack::splice(&mut lp, at, 0, values.next().as_slice());
    }
    // Insert all at once, because each separate insertion would resize the listpack.
    let mut values = Vec::from_iter(values);
    if end == ListEnd::Front {
        values.reverse();
    }
    listpack::splice(&mut lp, at, 0, &values);
}

/// Inserts before the element at `index`, or at the tail if `index` equals the length.
pub fn insert(entry: &mut Entry, limits: &QuicklistLimits, index: usize, element: &[u8]) {
    if maybe_convert_to_quicklist(entry, limits, 1, element.len()) {
        return quicklist(entry).insert(index, element, limits);
    }
    let mut lp = PackedBuffer(entry);
    let at = listpack::seek(lp.bytes(), index).unwrap_or(listpack::end(lp.bytes()));
    listpack::insert(&mut lp, at, ListpackValue::new(element));
}

/// Replaces the element at `index`, which must exist.
pub fn replace(entry: &mut Entry, limits: &QuicklistLimits, index: usize, element: &[u8]) {
    if maybe_convert_to_quicklist(entry, limits, 1, element.len()) {
        quicklist(entry).replace(index, element, limits);
        return maybe_convert_to_listpack(entry, limits);
    }
    let mut lp = PackedBuffer(entry);
    let at = listpack::seek(lp.bytes(), index).expect("the index is in the list");
    listpack::replace(&mut lp, at, ListpackValue::new(element));
}

/// Removes up to `count` elements starting at `index`, and returns the number removed.
pub fn remove_range(entry: &mut Entry, limits: &QuicklistLimits, index: usize, count: usize) -> usize {
    if let Some(list) = try_quicklist(entry) {
        let removed = list.remove_range(index, count, limits);
        maybe_convert_to_listpack(entry, limits);
        return removed;
    }
    let mut lp = PackedBuffer(entry);
    let Some(at) = listpack::seek(lp.bytes(), index) else { return 0 };
    let before = listpack::len(lp.bytes());
    listpack::delete(&mut lp, at, count);
    count.min(before - index)
}

/// Removes up to `max` occurrences of `element`, searching in `direction`, and returns the number removed.
pub fn remove_equal(
    entry: &mut Entry,
    limits: &QuicklistLimits,
    element: &[u8],
    max: usize,
    direction: Direction,
) -> usize {
    if let Some(list) = try_quicklist(entry) {
        let removed = list.remove_equal(element, max, direction, limits);
        maybe_convert_to_listpack(entry, limits);
        return removed;
    }
    let mut lp = PackedBuffer(entry);
    let (bytes, wanted) = (lp.bytes(), ListpackValue::new(element));
    let mut found: Vec<usize> =
        listpack::offsets(bytes).filter(|at| listpack::get(bytes, *at) == wanted).collect();
    match direction {
        Direction::Forward => found.truncate(max),
        Direction::Backward => drop(found.drain(..found.len().saturating_sub(max))),
    }
    // Delete from the back, so that the remaining offsets stay valid.
    for at in found.iter().rev() {
        listpack::delete(&mut lp, *at, 1);
    }
    found.len()
}

/// Builds a list from an RDB listpack. See [`super::load`].
pub(super) fn load(
    new_key: NewKey<'_>,
    limits: &QuicklistLimits,
    bytes: &[u8],
) -> Result<Entry, CorruptValue> {
    let lp = listpack::validate_and_normalize(bytes).ok_or(CorruptValue)?;
    let mut entry = new_key.entry(ValueType::List, packed::payload(&lp));
    maybe_convert_to_quicklist(&mut entry, limits, 0, 0);
    Ok(entry)
}

/// Converts the list to a quicklist, so that a loader can append nodes. Call [`finish_load`] afterwards.
pub fn make_quicklist(entry: &mut Entry) -> &mut Quicklist {
    if try_quicklist(entry).is_none() {
        let mut list = Quicklist::new();
        list.push_listpack(packed::bytes(entry).expect("the list is packed").to_vec());
        entry.set_payload(ValueType::List as u8, NewPayload::Object(Box::new(Object::List(list))));
    }
    quicklist(entry)
}

/// Applies compression and selects the encoding for a list that was built node by node.
pub fn finish_load(entry: &mut Entry, limits: &QuicklistLimits) {
    if let Some(list) = try_quicklist(entry) {
        list.recompress_all(limits);
        let (bytes, count) = limits.sizes();
        convert_to_listpack_within(entry, bytes, count);
    } else {
        maybe_convert_to_quicklist(entry, limits, 0, 0);
    }
}

fn try_quicklist(entry: &mut Entry) -> Option<&mut Quicklist> {
    match entry.payload_mut() {
        PayloadMut::Object(Object::List(list)) => Some(list),
        _ => None,
    }
}

fn quicklist(entry: &mut Entry) -> &mut Quicklist {
    try_quicklist(entry).expect("the list is a quicklist")
}

/// Converts to a quicklist if `count` more elements with `bytes` more bytes would not fit in a listpack.
/// Returns true if the list is now a quicklist.
fn maybe_convert_to_quicklist(
    entry: &mut Entry,
    limits: &QuicklistLimits,
    count: usize,
    bytes: usize,
) -> bool {
    let ListView::Listpack(lp) = view(entry) else { return true };
    if !limits.is_exceeded_by(lp.len() + bytes, listpack::len(lp) + count) {
        return false;
    }
    make_quicklist(entry);
    true
}

/// Converts a quicklist back to a listpack if it has shrunk to half the node limit.
fn maybe_convert_to_listpack(entry: &mut Entry, limits: &QuicklistLimits) {
    let (bytes, count) = limits.sizes();
    convert_to_listpack_within(entry, bytes / 2, count / 2);
}

fn convert_to_listpack_within(entry: &mut Entry, max_bytes: usize, max_count: usize) {
    let ListView::Quicklist(list) = view(entry) else { return };
    let lp = match list.single_listpack() {
        Some(lp) if lp.len() <= max_bytes && list.len() <= max_count => lp.to_vec(),
        None if list.is_empty() => listpack::EMPTY.to_vec(),
        _ => return,
    };
    entry.set_payload(ValueType::List as u8, packed::payload(&lp));
}
