//! The format of one stream node: a listpack of entries, byte for byte the same as in Redis. IDs are stored
//! relative to the node's first ID, the *master* ID.
//!
//! - The header (Redis: master entry) has the number of live entries, the number of deleted entries, the
//!   number of fields in the first entry, the names of those fields, and a 0.
//! - Each entry has flags and the deltas of its ID from the master ID. If the entry has the same field names
//!   as the header, only the values follow; otherwise the field count and the field-value pairs follow. The
//!   last element of the entry holds the number of the entry's other elements, which allows backward
//!   iteration.
//! - A deleted entry stays in place with a flag set. Its contents are blanked when the node is saved.

use super::id::StreamId;
use aikv_collections::buffer::Buffer;
use aikv_collections::listpack::{self, Appender, ListpackValue};
use std::borrow::Cow;

const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;
/// Number of elements for the flags and the two ID deltas.
const FIXED_ELEMENTS: usize = 3;

/// The entry counts in a node's header, and the offsets of its parts.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeHeader {
    /// Number of entries that are not deleted.
    pub(crate) live: u64,
    /// Number of entries marked as deleted.
    pub(crate) deleted: u64,
    deleted_at: usize,
    fields: usize,
    fields_at: usize,
}

/// Reads the header without scanning its field names.
#[inline]
pub(super) fn header(lp: &[u8]) -> NodeHeader {
    let live_at = listpack::first(lp).expect("a node has a header");
    let (live, deleted_at) = int(lp, live_at);
    let (deleted, fields_count_at) = int(lp, deleted_at);
    let (fields, fields_at) = int(lp, fields_count_at);
    NodeHeader { live: live as u64, deleted: deleted as u64, deleted_at, fields: fields as usize, fields_at }
}

/// Returns the integer at offset `at` and the offset of the next element.
#[inline]
fn int(lp: &[u8], at: usize) -> (i64, usize) {
    let (value, after) = listpack::get_with_end_offset(lp, at);
    match value {
        ListpackValue::Int(n) => (n, after),
        ListpackValue::Str(_) => panic!("expected an integer in a stream node"),
    }
}

/// A stream entry, borrowed from its node.
#[derive(Clone, Copy)]
pub struct StreamEntry<'a> {
    /// The ID that XADD gave the entry.
    pub id: StreamId,
    lp: &'a [u8],
    /// Offset of the flags.
    at: usize,
    flags: i64,
    fields: usize,
    /// Offset of the first field name in the header. Used only with `SAME_FIELDS`.
    names_at: usize,
    /// With `SAME_FIELDS`, the offset of the first value. Otherwise, the offset of the first field-value
    /// pair.
    data_at: usize,
}

impl<'a> StreamEntry<'a> {
    /// Decodes the entry at offset `at`.
    #[inline]
    fn read(lp: &'a [u8], header: &NodeHeader, master: StreamId, at: usize) -> StreamEntry<'a> {
        let (flags, ms_at) = int(lp, at);
        let (ms, seq_at) = int(lp, ms_at);
        let (seq, data_at) = int(lp, seq_at);
        let id = StreamId { ms: master.ms.wrapping_add(ms as u64), seq: master.seq.wrapping_add(seq as u64) };
        let (fields, data_at) = if flags & SAME_FIELDS != 0 {
            (header.fields, data_at)
        } else {
            let (fields, data_at) = int(lp, data_at);
            (fields as usize, data_at)
        };
        StreamEntry { id, lp, at, flags, fields, names_at: header.fields_at, data_at }
    }

    #[inline]
    fn is_deleted(&self) -> bool {
        self.flags & DELETED != 0
    }

    /// Returns the number of listpack elements that hold field names and values.
    #[inline]
    fn data_len(&self) -> usize {
        if self.flags & SAME_FIELDS != 0 { self.fields } else { 2 * self.fields }
    }

    /// Returns the offset just past the entry.
    #[inline]
    fn end(&self) -> usize {
        listpack::advance(self.lp, self.data_at, self.data_len() + 1).0
    }

    /// Iterates over the fields and values.
    #[inline]
    pub fn fields(&self) -> EntryFields<'a> {
        let names_at = (self.flags & SAME_FIELDS != 0).then_some(self.names_at);
        EntryFields { lp: self.lp, names_at, data_at: self.data_at, left: self.fields }
    }
}

/// An iterator over the fields and values of a stream entry.
#[derive(Clone)]
pub struct EntryFields<'a> {
    lp: &'a [u8],
    names_at: Option<usize>,
    data_at: usize,
    left: usize,
}

impl<'a> Iterator for EntryFields<'a> {
    type Item = (ListpackValue<'a>, ListpackValue<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1)?;
        let name_at = self.names_at.unwrap_or(self.data_at);
        let (name, after_name) = listpack::get_with_end_offset(self.lp, name_at);
        let value_at = match &mut self.names_at {
            Some(at) => {
                *at = after_name;
                self.data_at
            }
            None => after_name,
        };
        let (value, after_value) = listpack::get_with_end_offset(self.lp, value_at);
        self.data_at = after_value;
        Some((name, value))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl ExactSizeIterator for EntryFields<'_> {}

/// A cursor over the entries of a node, including deleted ones, in one direction.
#[derive(Clone)]
pub(super) struct NodeCursor<'a> {
    lp: &'a [u8],
    header: NodeHeader,
    master: StreamId,
    /// The cursor's offset, which lies between entries. `next` reads the entry that starts here, and `prev`
    /// reads the entry that ends here.
    at: usize,
}

impl<'a> NodeCursor<'a> {
    /// Starts before the first entry.
    pub(super) fn forward(lp: &'a [u8], master: StreamId) -> Self {
        let header = header(lp);
        let (at, _) = listpack::advance(lp, header.fields_at, header.fields + 1);
        NodeCursor { lp, header, master, at }
    }

    /// Starts after the last entry.
    pub(crate) fn backward(lp: &'a [u8], master: StreamId) -> Self {
        NodeCursor { lp, header: header(lp), master, at: listpack::end(lp) }
    }

    /// Returns the next entry, even if it is deleted.
    #[inline]
    pub(super) fn next(&mut self) -> Option<StreamEntry<'a>> {
        if self.at == listpack::end(self.lp) {
            return None;
        }
        let item = StreamEntry::read(self.lp, &self.header, self.master, self.at);
        self.at = item.end();
        Some(item)
    }

    /// Returns the next live entry.
    #[inline]
    pub(crate) fn next_live(&mut self) -> Option<StreamEntry<'a>> {
        loop {
            let item = self.next()?;
            if !item.is_deleted() {
                return Some(item);
            }
        }
    }

    /// Returns the previous live entry.
    #[inline]
    pub(crate) fn prev_live(&mut self) -> Option<StreamEntry<'a>> {
        loop {
            let item = self.prev()?;
            if !item.is_deleted() {
                return Some(item);
            }
        }
    }

    /// Returns the previous entry, even if it is deleted.
    #[inline]
    pub(crate) fn prev(&mut self) -> Option<StreamEntry<'a>> {
        let mut at = listpack::prev(self.lp, self.at)?;
        let (elements, _) = int(self.lp, at);
        if elements == 0 {
            return None;
        }
        for _ in 0..elements {
            at = listpack::prev(self.lp, at).expect("the entry's element count is valid");
        }
        self.at = at;
        Some(StreamEntry::read(self.lp, &self.header, self.master, at))
    }
}

/// Returns the live entry with this ID.
pub(super) fn find<'a>(lp: &'a [u8], master: StreamId, id: StreamId) -> Option<StreamEntry<'a>> {
    let mut cursor = NodeCursor::forward(lp, master);
    loop {
        let item = cursor.next()?;
        if item.id >= id {
            return (item.id == id && !item.is_deleted()).then_some(item);
        }
    }
}

/// Creates a node with one entry, whose ID becomes the master ID.
pub(super) fn create<'a>(
    id: StreamId,
    pairs: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    capacity: usize,
) -> Vec<u8> {
    let mut lp = Vec::with_capacity(capacity);
    lp.extend_from_slice(&listpack::EMPTY);
    let mut to = Appender::new(&mut lp);
    for n in &[1, 0, pairs.clone().count() as i64] {
        to.push(ListpackValue::Int(*n));
    }
    for (field, _) in pairs.clone() {
        to.push(ListpackValue::new(field));
    }
    to.push(ListpackValue::Int(0));
    to.finish();
    append_entry(&mut lp, id, id, pairs, FieldNames::InHeader);
    lp
}

/// Appends an entry, whose ID must be greater than all IDs in the node.
pub(super) fn append<'a>(
    lp: &mut Vec<u8>,
    master: StreamId,
    id: StreamId,
    pairs: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
) {
    let live = header(lp).live;
    let live_at = listpack::first(lp).expect("a node has a header");
    listpack::set_int(lp, live_at, live as i64 + 1);
    let header = header(lp);
    let mut at = header.fields_at;
    let mut fields = 0;
    let mut same = pairs.clone().all(|(field, _)| {
        fields += 1;
        let (name, after) = listpack::get_with_end_offset(lp, at);
        at = after;
        fields <= header.fields && name == ListpackValue::new(field)
    });
    same &= fields == header.fields;
    append_entry(lp, master, id, pairs, if same { FieldNames::InHeader } else { FieldNames::InEntry });
}

/// The location of an entry's field names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldNames {
    InHeader,
    InEntry,
}

fn append_entry<'a>(
    lp: &mut Vec<u8>,
    master: StreamId,
    id: StreamId,
    pairs: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    names: FieldNames,
) {
    let mut to = Appender::new(lp);
    to.push(ListpackValue::Int(if names == FieldNames::InHeader { SAME_FIELDS } else { 0 }));
    to.push(ListpackValue::Int(id.ms.wrapping_sub(master.ms) as i64));
    to.push(ListpackValue::Int(id.seq.wrapping_sub(master.seq) as i64));
    let mut elements = FIXED_ELEMENTS;
    if names == FieldNames::InEntry {
        to.push(ListpackValue::Int(pairs.clone().count() as i64));
        elements += 1;
    }
    for (field, value) in pairs {
        if names == FieldNames::InEntry {
            to.push(ListpackValue::new(field));
            elements += 1;
        }
        to.push(ListpackValue::new(value));
        elements += 1;
    }
    to.push(ListpackValue::Int(elements as i64));
    to.finish();
}

/// Marks an entry as deleted. Returns the number of live entries left, or `None` if no live entry has this
/// ID.
pub(super) fn delete(lp: &mut impl Buffer, master: StreamId, id: StreamId) -> Option<u64> {
    let item = find(lp.bytes(), master, id)?;
    let (at, flags) = (item.at, item.flags);
    listpack::set_int(lp, at, flags | DELETED);
    Some(record_deletions(lp, 1))
}

/// Marks entries as deleted from the front until `stop` returns true. `stop` receives an entry's ID and the
/// number marked so far. Returns the number marked.
pub(super) fn delete_front(
    lp: &mut impl Buffer,
    master: StreamId,
    mut stop: impl FnMut(StreamId, u64) -> bool,
) -> u64 {
    let mut marks = Vec::new();
    let mut cursor = NodeCursor::forward(lp.bytes(), master);
    while let Some(item) = cursor.next() {
        if stop(item.id, marks.len() as u64) {
            break;
        }
        if !item.is_deleted() {
            marks.push((item.at, item.flags));
        }
    }
    // Setting the flag never changes the size of the element, so the offsets stay valid.
    for (at, flags) in &marks {
        listpack::set_int(lp, *at, flags | DELETED);
    }
    if !marks.is_empty() {
        record_deletions(lp, marks.len() as u64);
    }
    marks.len() as u64
}

/// Updates the header after `more` entries were marked as deleted. Returns the number of live entries left.
fn record_deletions(lp: &mut impl Buffer, more: u64) -> u64 {
    let before = header(lp.bytes());
    let live = before.live - more;
    listpack::set_int(lp, before.deleted_at, (before.deleted + more) as i64);
    let live_at = listpack::first(lp.bytes()).expect("a node has a header");
    listpack::set_int(lp, live_at, live as i64);
    live
}

/// Returns the node with zeros in place of the fields and values that only deleted entries have. The size and
/// the counts stay, so a server that loads the node starts its next node at the same entry as this one.
pub(super) fn without_deleted_data(lp: &[u8]) -> Cow<'_, [u8]> {
    if header(lp).deleted == 0 {
        return Cow::Borrowed(lp);
    }
    let mut cursor = NodeCursor::forward(lp, StreamId::MIN);
    let (mut runs, mut are_names_used) = (vec![(cursor.header.fields_at, cursor.header.fields)], false);
    while let Some(item) = cursor.next() {
        if item.is_deleted() {
            runs.push((item.data_at, item.data_len()));
        } else {
            are_names_used |= item.flags & SAME_FIELDS != 0;
        }
    }
    let mut blanked = lp.to_vec();
    // Back to front, because an element from another server can have a longer encoding than ours.
    for (mut at, count) in runs.into_iter().skip(usize::from(are_names_used)).rev() {
        for _ in 0..count {
            let len = match listpack::get_with_end_offset(&blanked, at) {
                (ListpackValue::Str(text), _) => text.len(),
                // A short string has one byte before its contents, and one after them.
                (ListpackValue::Int(_), after) => after - at - 2,
            };
            listpack::replace(&mut blanked, at, ListpackValue::Str(&vec![0; len]));
            at = listpack::after(&blanked, at);
        }
    }
    Cow::Owned(blanked)
}

/// A checked reader for a valid listpack that may not be a valid node.
struct CheckedReader<'a> {
    lp: &'a [u8],
    at: usize,
}

impl CheckedReader<'_> {
    fn is_done(&self) -> bool {
        self.at == listpack::end(self.lp)
    }

    fn int(&mut self) -> Option<i64> {
        if self.is_done() {
            return None;
        }
        let (value, after) = listpack::get_with_end_offset(self.lp, self.at);
        self.at = after;
        match value {
            ListpackValue::Int(n) => Some(n),
            ListpackValue::Str(_) => None,
        }
    }

    fn count(&mut self) -> Option<usize> {
        usize::try_from(self.int()?).ok()
    }

    fn skip(&mut self, count: usize) -> Option<()> {
        let (at, passed) = listpack::advance(self.lp, self.at, count);
        self.at = at;
        (passed == count).then_some(())
    }
}

/// Validates a node's header, entries, counts and ID order. Returns the highest ID, or `None` if the node is
/// invalid.
pub(super) fn validate(lp: &[u8], master: StreamId) -> Option<StreamId> {
    let mut reader = CheckedReader { lp, at: listpack::first(lp)? };
    let (live, deleted, fields) = (reader.count()?, reader.count()?, reader.count()?);
    reader.skip(fields)?;
    if reader.int()? != 0 {
        return None;
    }
    let (mut found, mut found_deleted, mut last) = (0, 0, None);
    while !reader.is_done() {
        let flags = reader.int()?;
        let (ms, seq) = (reader.int()? as u64, reader.int()? as u64);
        let id = StreamId { ms: master.ms.wrapping_add(ms), seq: master.seq.wrapping_add(seq) };
        if id < master || last.is_some_and(|last| id <= last) {
            return None;
        }
        last = Some(id);
        let (data, own_count) =
            if flags & SAME_FIELDS != 0 { (fields, 0) } else { (reader.count()?.checked_mul(2)?, 1) };
        reader.skip(data)?;
        if reader.count()? != FIXED_ELEMENTS + data + own_count {
            return None;
        }
        found += 1;
        found_deleted += usize::from(flags & DELETED != 0);
    }
    let counts = found_deleted == deleted && live.checked_add(deleted) == Some(found);
    last.filter(|_| counts)
}
