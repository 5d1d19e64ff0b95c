//! Captured entries on their way to the snapshot writer. Capturing an entry does not serialize it. Short
//! values are copied, and blobs and objects are shared with the writer.

use crate::value::cold::ColdCopy;
use crate::value::string_view::{StringView, StringViews};
use crate::value::{self, Entry, Object};
use aikv_collections::entry::{LentEntry, MAX_INLINE, NewPayload, Payload, PinnedEntry};
use aikv_sys::alloc::ledger::RetainedMemory;
use aikv_sys::alloc::thread_net_allocated;
use std::io;
use std::sync::Arc;

/// An object is copied if its free effort (roughly its number of allocations) is within this limit and its
/// size is within `TINY_BYTES`. A larger object is shared with the writer. This sharing is called a *loan*.
/// Tiny objects are not shared, because a loan moves the object to a larger allocation, where it stays even
/// after the snapshot ends.
const TINY_EFFORT: usize = 64;
const TINY_BYTES: usize = 16 << 10;
/// Assumed size of one key and its value. A batch uses it to estimate how many records to reserve.
const BYTES_PER_RECORD: usize = 64;

/// An entry whose key and value are in [`Batch::text`].
struct Record {
    expiry: Option<i64>,
    value: RecordValue,
    clock: u32,
    key_len: u16,
    kind: u8,
    is_blessed: bool,
}

enum RecordValue {
    Inline { len: u16 },
    Int(i64),
}

struct LargeString {
    /// The key and its metadata, without the value.
    shell: Entry,
    view: Arc<StringView>,
}

/// Captured entries of one database.
pub(super) struct Batch {
    /// The number that the database had when the snapshot started.
    pub(crate) db: usize,
    records: Vec<Record>,
    /// The keys and inline values of `records`. With a single buffer, the event loop does not have to
    /// allocate for each key.
    text: Vec<u8>,
    entries: Vec<LentEntry<Object>>,
    strings: Vec<LargeString>,
    cold: Vec<ColdCopy>,
    /// Estimated size of the contents, including borrowed values.
    bytes: usize,
    /// The memory that the batch has allocated. A borrowed value enters the ledger by itself.
    memory: RetainedMemory,
}

impl Batch {
    /// Creates an empty batch without allocating.
    pub(super) fn new(db: usize) -> Batch {
        let (records, text, entries, strings, cold) = Default::default();
        Batch { db, records, text, entries, strings, cold, bytes: 0, memory: RetainedMemory::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.records.len() + self.entries.len() + self.strings.len() + self.cold.len()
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
            self.count_allocations(|batch| {
                batch.text.reserve_exact(text_bytes);
                batch.records.reserve_exact(text_bytes / BYTES_PER_RECORD);
            });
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
        let (key_len, is_blessed) = (key.len() as u16, entry.is_blessed());
        self.records.push(Record { expiry, value, clock, key_len, kind, is_blessed });
    }

    /// Adds an entry that [`Batch::copy`] does not accept.
    pub(super) fn push(&mut self, mut entry: PinnedEntry<'_, Object>, views: &mut StringViews) {
        self.count_allocations(|batch| {
            if let Some(copy) = ColdCopy::of(batch.db, &entry) {
                batch.bytes += copy.memory_bytes();
                return batch.cold.push(copy);
            }
            if let Some(view) = views.capture(&entry) {
                let shell = entry.without_value(entry.key());
                batch.bytes += value::memory_bytes(&entry);
                return batch.strings.push(LargeString { shell, view });
            }
            let has_few_allocations = !value::free_effort_exceeds(&entry, TINY_EFFORT);
            let bytes = if has_few_allocations {
                value::memory_bytes_sampled(&entry, 0)
            } else {
                value::memory_bytes(&entry)
            };
            batch.bytes += bytes;
            if entry.object().is_some() && has_few_allocations && bytes <= TINY_BYTES {
                let mut copy = value::duplicate(&entry, entry.key());
                copy.set_clock(entry.clock());
                batch.entries.push(LentEntry::from_copy(copy));
            } else {
                batch.entries.push(entry.lend());
            }
        });
    }

    fn count_allocations(&mut self, work: impl FnOnce(&mut Batch)) {
        let before = thread_net_allocated();
        work(self);
        self.memory
            .set(self.memory.bytes().saturating_add_signed((thread_net_allocated() - before) as isize));
    }

    /// Removes the cold entries, which [`Batch::for_each`] does not visit.
    pub(super) fn take_cold(&mut self) -> impl Iterator<Item = ColdCopy> {
        self.cold.drain(..)
    }

    pub(super) fn for_each(
        &self,
        mut visit: impl FnMut(&Entry, Option<&StringView>) -> io::Result<()>,
    ) -> io::Result<()> {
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
            entry.set_blessed(record.is_blessed);
            visit(&entry, None)?;
        }
        self.entries.iter().try_for_each(|entry| visit(entry, None))?;
        self.strings.iter().try_for_each(|string| visit(&string.shell, Some(&string.view)))
    }
}
