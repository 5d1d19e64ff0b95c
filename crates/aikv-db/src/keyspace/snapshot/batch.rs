//! Captured entries on their way to the snapshot writer. Capturing an entry does not serialize it. Short
//! values are copied, and blobs and objects are shared with the writer.

use crate::value::cold::ColdCopy;
use crate::value::{self, Entry, Object};
use aikv_collections::entry::{MAX_INLINE, NewPayload, Payload};
use std::io;

/// An object is copied if its free effort (roughly its number of allocations) is within this limit and its
/// size is within `TINY_BYTES`. A larger object is shared with the writer. This sharing is called a *loan*.
/// Tiny objects are not shared, because a loan moves the object to a larger allocation, where it stays even
/// after the snapshot ends.
const TINY_EFFORT: usize = 64;
const TINY_BYTES: usize = 16 << 10;
/// A value counts as large if its free effort exceeds this or its size exceeds `LARGE_BYTES`. Copying such a
/// value would delay other clients noticeably.
const LARGE_EFFORT: usize = 1000;
const LARGE_BYTES: usize = 1 << 20;
/// Assumed size of one key and its value. A batch uses it to estimate how many records to reserve.
const BYTES_PER_RECORD: usize = 64;

/// How a value is captured.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SizeClass {
    /// Copied, or shared if it is a blob.
    Small,
    /// An object that is shared with the writer. If a command modifies the object before the writer has saved
    /// it, the command makes a copy.
    Medium,
    /// A value that is shared with the writer and saved ahead of the other batches. A command that would
    /// modify the value waits until the writer has saved it.
    Large,
}

impl SizeClass {
    #[inline]
    pub(super) fn of(entry: &Entry) -> SizeClass {
        if entry.is_cold() || Batch::can_copy(entry) { SizeClass::Small } else { Weight::of(entry).class }
    }
}

/// The size of an entry, as far as a snapshot is concerned.
#[derive(Clone, Copy)]
pub(super) struct Weight {
    pub(crate) class: SizeClass,
    /// Estimated memory usage.
    pub(crate) bytes: usize,
}

impl Weight {
    pub(super) fn of(entry: &Entry) -> Weight {
        let has_few_parts = !value::free_effort_exceeds(entry, TINY_EFFORT);
        let bytes =
            if has_few_parts { value::memory_bytes_sampled(entry, 0) } else { value::memory_bytes(entry) };
        let class = match entry.payload() {
            Payload::Blob(blob) if blob.len() > LARGE_BYTES => SizeClass::Large,
            Payload::Inline(_) | Payload::Int(_) | Payload::Blob(_) => SizeClass::Small,
            Payload::Object(_) if has_few_parts && bytes <= TINY_BYTES => SizeClass::Small,
            Payload::Object(_) if bytes > LARGE_BYTES => SizeClass::Large,
            Payload::Object(_) if value::free_effort_exceeds(entry, LARGE_EFFORT) => SizeClass::Large,
            Payload::Object(_) => SizeClass::Medium,
        };
        Weight { class, bytes }
    }
}

/// The address of a blob or object. Entries that share a value have the same address.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ValueAddress(usize);

impl ValueAddress {
    pub(super) fn of_object(object: &Object) -> ValueAddress {
        ValueAddress(std::ptr::from_ref(object).addr())
    }

    pub(super) fn of(entry: &Entry) -> Option<ValueAddress> {
        match entry.payload() {
            Payload::Blob(blob) => Some(ValueAddress(blob.as_slice().as_ptr().addr())),
            Payload::Object(object) => Some(ValueAddress::of_object(object)),
            Payload::Inline(_) | Payload::Int(_) => None,
        }
    }
}

/// An entry whose key and value are in [`Batch::text`].
struct Record {
    expiry: Option<i64>,
    value: RecordValue,
    clock: u32,
    key_len: u16,
    kind: u8,
}

enum RecordValue {
    Inline { len: u16 },
    Int(i64),
}

/// Captured entries of one database.
pub(super) struct Batch {
    /// The number that the database had when the snapshot started.
    pub(crate) db: usize,
    records: Vec<Record>,
    /// The keys and inline values of `records`. With a single buffer, the event loop does not have to
    /// allocate for each key.
    text: Vec<u8>,
    entries: Vec<Entry>,
    cold: Vec<ColdCopy>,
    /// Estimated memory that this batch keeps alive.
    bytes: usize,
}

impl Batch {
    /// Creates an empty batch without allocating.
    pub(super) fn new(db: usize) -> Batch {
        Batch { db, records: Vec::new(), text: Vec::new(), entries: Vec::new(), cold: Vec::new(), bytes: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.records.len() + self.entries.len() + self.cold.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if [`Batch::copy`] accepts the entry.
    #[inline]
    pub(super) fn can_copy(entry: &Entry) -> bool {
        matches!(entry.payload(), Payload::Inline(_) | Payload::Int(_)) && entry.key().len() <= MAX_INLINE
    }

    /// Allocates space for `text_bytes` of copied keys and values, unless the batch already has some.
    #[inline]
    pub(super) fn reserve(&mut self, text_bytes: usize) {
        if self.records.capacity() == 0 {
            self.text.reserve_exact(text_bytes);
            self.records.reserve_exact(text_bytes / BYTES_PER_RECORD);
            self.bytes += text_bytes + self.records.capacity() * size_of::<Record>();
        }
    }

    /// Returns true if copying the entry would exceed the reserved space.
    #[inline]
    pub(super) fn is_too_full_for(&self, entry: &Entry) -> bool {
        !self.records.is_empty()
            && (self.records.len() == self.records.capacity()
                || self.text.len() + entry.allocated_bytes() > self.text.capacity())
    }

    #[inline]
    pub(super) fn copy(&mut self, entry: &Entry) {
        let key = entry.key();
        self.text.extend_from_slice(key);
        let value = match entry.payload() {
            Payload::Int(n) => RecordValue::Int(n),
            Payload::Inline(bytes) => {
                self.text.extend_from_slice(bytes);
                RecordValue::Inline { len: bytes.len() as u16 }
            }
            Payload::Blob(_) | Payload::Object(_) => unreachable!("the caller checks `can_copy`"),
        };
        let (expiry, clock, kind) = (entry.expiry(), entry.clock(), entry.kind());
        self.records.push(Record { expiry, value, clock, key_len: key.len() as u16, kind });
    }

    /// Adds an entry that keeps `bytes` of memory alive.
    pub(super) fn push(&mut self, entry: Entry, bytes: usize) {
        self.entries.push(entry);
        self.bytes += bytes;
    }

    pub(super) fn push_cold(&mut self, copy: ColdCopy) {
        self.bytes += copy.memory_bytes();
        self.cold.push(copy);
    }

    /// Removes the cold entries, which [`Batch::for_each`] does not visit.
    pub(super) fn take_cold(&mut self) -> impl Iterator<Item = ColdCopy> {
        self.cold.drain(..)
    }

    /// Returns the address of the first blob or object.
    pub(super) fn value_address(&self) -> Option<ValueAddress> {
        self.entries.first().and_then(ValueAddress::of)
    }

    pub(super) fn for_each(&self, mut visit: impl FnMut(&Entry) -> io::Result<()>) -> io::Result<()> {
        let mut text = &self.text[..];
        let mut take = |len: u16| text.split_off(..usize::from(len)).expect("the text covers all records");
        for record in &self.records {
            let key = take(record.key_len);
            let payload: NewPayload<'_, Object> = match record.value {
                RecordValue::Inline { len } => NewPayload::Inline(take(len)),
                RecordValue::Int(n) => NewPayload::Int(n),
            };
            let mut entry = Entry::new(key, record.kind, payload, record.expiry);
            entry.set_clock(record.clock);
            visit(&entry)?;
        }
        self.entries.iter().try_for_each(visit)
    }
}
