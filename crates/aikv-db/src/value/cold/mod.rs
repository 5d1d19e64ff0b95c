//! Cold values: values that are compressed, on disk, or both. `keyspace::cold` decides which values become
//! cold. See `docs/design/cold-values.md`.
//!
//! A cold entry holds a [`Stub`], a reference to a [`Store`], and its *frame* unless that is on disk. The
//! frame is the value's [`Plain`] form, compressed or not. Decoding takes no lock, so any thread and a fork
//! child can do it.

pub(crate) mod codec;
pub(crate) mod plain;
mod stored;
pub(crate) mod tier;

pub use stored::{StoredEntry, StoredRef};

use super::Entry;
use aikv_collections::blob::Blob;
use aikv_collections::entry::{ColdOwner, SharedOwner};
use codec::Dictionary;
use plain::{Format, Plain};
use std::any::Any;
use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use tier::{Extent, Record, Segment};

/// The bytes of a cold entry apart from its key, its stub and its frame.
const ENTRY_OVERHEAD_BYTES: usize = 17;
const MEMORY_STUB_BYTES: usize = 7;
/// With a key of 16 bytes, an entry whose value is on disk fills a size class of 48 bytes.
const DISK_STUB_BYTES: usize = 15;

/// A number that any thread can change. It orders no other memory, so it is only for statistics and limits.
#[derive(Debug, Default)]
pub struct Count(AtomicUsize);

impl Count {
    /// Returns the current value.
    #[inline]
    pub fn get(&self) -> usize {
        self.0.load(Relaxed)
    }

    pub(crate) fn add(&self, amount: usize) {
        self.0.fetch_add(amount, Relaxed);
    }

    fn subtract(&self, amount: usize) {
        self.0.fetch_sub(amount, Relaxed);
    }
}

/// The `cold_*` and `tier_*` fields of INFO. Sizes exclude the names of the keys.
#[derive(Debug, Default)]
pub struct ColdStats {
    /// Values that are compressed or on disk.
    pub keys: Count,
    /// The memory that the cold values used before they became cold.
    pub original_bytes: Count,
    /// The memory that they use now.
    pub memory_bytes: Count,
    /// Values that an access has made hot again.
    pub thaws: Count,
    /// Values on disk.
    pub tier_keys: Count,
    /// The size of their records.
    pub tier_live_bytes: Count,
    /// The size of the tier's files.
    pub tier_disk_bytes: Count,
    /// Records read for any purpose, including snapshots and compaction.
    pub tier_reads: Count,
    /// Records that a command read while all other clients waited.
    pub tier_blocking_reads: Count,
    /// Failed writes of a batch of records.
    pub tier_write_errors: Count,
}

impl ColdStats {
    /// Returns how much more memory the cold values would need if they were hot.
    pub fn saved_bytes(&self) -> usize {
        self.original_bytes.get().saturating_sub(self.memory_bytes.get())
    }

    /// Resets the counters of events (CONFIG RESETSTAT).
    pub fn reset(&self) {
        for counter in [&self.thaws, &self.tier_reads, &self.tier_blocking_reads, &self.tier_write_errors] {
            counter.0.store(0, Relaxed);
        }
    }
}

/// Describes a frame.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stub {
    format: Format,
    /// A frame is compressed if and only if it is shorter than this.
    plain_len: usize,
    hot_bytes: usize,
    /// `None` if the frame is in memory.
    extent: Option<Extent>,
}

impl Stub {
    const ON_DISK: u8 = 0x80;

    fn encoded_len(self) -> usize {
        if self.extent.is_some() { DISK_STUB_BYTES } else { MEMORY_STUB_BYTES }
    }

    /// The layout is `format 8 | plain_len 24 | hot_bytes 24 | length 24 | offset 40`, in bits.
    fn encode(self) -> [u8; 16] {
        let extent = self.extent.map_or(0, |Extent { offset, len }| {
            u128::from(Stub::ON_DISK) | (len as u128) << 56 | u128::from(offset) << 80
        });
        assert!(self.plain_len.max(self.hot_bytes) < 1 << 24 && extent < 1 << 120);
        let sizes = (self.plain_len as u128) << 8 | (self.hot_bytes as u128) << 32;
        (self.format as u128 | sizes | extent).to_le_bytes()
    }

    fn decode(bytes: &[u8]) -> Stub {
        let field =
            |at: usize, len| bytes[at..at + len].iter().rfold(0, |n, byte| n << 8 | usize::from(*byte));
        let extent = || Extent { len: field(7, 3), offset: field(10, 5) as u64 };
        Stub {
            format: Format::ALL[usize::from(bytes[0] & !Stub::ON_DISK)],
            plain_len: field(1, 3),
            hot_bytes: field(4, 3),
            extent: (bytes[0] & Stub::ON_DISK != 0).then(extent),
        }
    }
}

/// Everything that a batch of cold values needs in order to be decoded. Their references to the store keep
/// the dictionary and the file alive.
#[derive(Clone)]
pub(crate) struct Store {
    stats: Arc<ColdStats>,
    dictionary: Option<Arc<Dictionary>>,
    segment: Option<Arc<Segment>>,
}

impl Store {
    pub(crate) fn in_memory(stats: &Arc<ColdStats>, dictionary: Option<Arc<Dictionary>>) -> SharedOwner {
        Arc::new(Box::new(Store { stats: Arc::clone(stats), dictionary, segment: None }))
    }

    fn account(&self, bytes: &[u8], change: fn(&Count, usize)) {
        let stub = Stub::decode(bytes);
        change(&self.stats.keys, 1);
        change(&self.stats.original_bytes, stub.hot_bytes);
        change(&self.stats.memory_bytes, ENTRY_OVERHEAD_BYTES + bytes.len());
        if let Some((segment, extent)) = self.segment.as_ref().zip(stub.extent) {
            change(&self.stats.tier_keys, 1);
            change(&self.stats.tier_live_bytes, extent.len);
            change(segment.live_bytes(), extent.len);
        }
    }
}

impl ColdOwner for Store {
    fn retain(&self, bytes: &[u8]) {
        self.account(bytes, Count::add);
    }

    fn release(&self, bytes: &[u8]) {
        self.account(bytes, Count::subtract);
    }
}

/// Returns true if the entry's value is in the disk tier.
#[inline]
pub fn is_on_disk(entry: &Entry) -> bool {
    entry.cold().is_some_and(|cold| cold.bytes[0] & Stub::ON_DISK != 0)
}

/// A cold value that is borrowed from an entry, or that is independent of all entries.
#[derive(Clone)]
pub(crate) struct ColdValue<'a> {
    stub: Stub,
    owner: Cow<'a, SharedOwner>,
    /// Empty if the frame is on disk.
    frame: Cow<'a, [u8]>,
}

impl<'a> ColdValue<'a> {
    /// Creates a value in memory. `frame` is either `plain` itself, or a shorter compressed form that needs
    /// the dictionary of `owner`.
    pub(crate) fn new(plain: &Plain, frame: Cow<'a, [u8]>, owner: &'a SharedOwner) -> Self {
        let (format, plain_len, hot_bytes) = (plain.format, plain.bytes().len(), plain.hot_bytes());
        ColdValue {
            stub: Stub { format, plain_len, hot_bytes, extent: None },
            owner: Cow::Borrowed(owner),
            frame,
        }
    }

    /// Returns the entry's value if it is cold.
    #[inline]
    pub(crate) fn of(entry: &'a Entry) -> Option<Self> {
        let cold = entry.cold()?;
        let stub = Stub::decode(cold.bytes);
        Some(ColdValue {
            stub,
            owner: Cow::Borrowed(cold.owner),
            frame: cold.bytes[stub.encoded_len()..].into(),
        })
    }

    pub(crate) fn into_owned(self) -> ColdValue<'static> {
        let (owner, frame) = (Cow::Owned(self.owner.into_owned()), self.frame.into_owned().into());
        ColdValue { stub: self.stub, owner, frame }
    }

    /// Makes this the value of `entry`.
    pub(crate) fn store_in(&self, entry: &mut Entry) {
        entry.set_cold(&self.owner, &[&self.stub.encode()[..self.stub.encoded_len()], &self.frame]);
    }

    /// Returns true if `entry` has this value in exactly this form.
    pub(crate) fn is_in(&self, entry: &Entry) -> bool {
        ColdValue::of(entry).is_some_and(|other| {
            Arc::ptr_eq(&self.owner, &other.owner) && self.stub == other.stub && self.frame == other.frame
        })
    }

    fn store(&self) -> &Store {
        (&***self.owner as &dyn Any).downcast_ref().expect("all owners are stores")
    }

    pub(crate) fn dictionary(&self) -> Option<&Dictionary> {
        self.store().dictionary.as_deref()
    }

    fn record(&self) -> Option<Record<'_>> {
        Some(Record { extent: self.stub.extent?, segment: self.store().segment.as_deref()? })
    }

    /// Returns true if the value is in a segment that is being compacted.
    pub(crate) fn must_move(&self) -> bool {
        self.record().is_some_and(|record| record.segment.is_compacting())
    }

    pub(crate) fn is_on_disk(&self) -> bool {
        self.stub.extent.is_some()
    }

    pub(crate) fn is_compressed_in_memory(&self) -> bool {
        !self.is_on_disk() && self.frame.len() < self.stub.plain_len
    }

    pub(crate) fn disk_bytes(&self) -> usize {
        self.stub.extent.map_or(0, |extent| extent.len)
    }

    /// Returns the memory of a cold entry with this value, without the key.
    pub(crate) fn memory_bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.stub.encoded_len() + self.frame.len()
    }

    /// Returns the memory of a hot entry with this value, without the key.
    pub(crate) fn hot_bytes(&self) -> usize {
        self.stub.hot_bytes
    }

    /// Decodes the value's frame, which [`read_frames`] provides.
    pub(crate) fn decode(&self, frame: &[u8]) -> Plain {
        let Stub { format, plain_len, hot_bytes, .. } = self.stub;
        let bytes = if frame.len() < plain_len {
            codec::decompress(frame, self.dictionary(), plain_len)
        } else {
            Blob::from_slice(frame)
        };
        Plain { format, bytes, hot_bytes }
    }

    /// Decodes the value, and waits for the disk if necessary.
    pub(crate) fn load(&self) -> Plain {
        if !self.is_on_disk() {
            return self.decode(&self.frame);
        }
        self.store().stats.tier_blocking_reads.add(1);
        load_all(&[self]).pop().expect("one result per value")
    }
}

/// Calls `visit` with the index and the frame of each value, in the order that suits the disk.
pub(crate) fn read_frames(values: &[&ColdValue<'_>], visit: &mut dyn FnMut(usize, &[u8])) {
    let mut records = Vec::new();
    for (index, value) in values.iter().enumerate() {
        match value.record() {
            Some(record) => records.push((record, index)),
            None => visit(index, &value.frame),
        }
    }
    tier::read_records(&mut records, visit);
}

/// Decodes values with parallel reads, and returns them in the same order.
pub(crate) fn load_all(values: &[&ColdValue<'_>]) -> Vec<Plain> {
    let mut loaded = vec![None; values.len()];
    read_frames(values, &mut |index, frame| loaded[index] = Some(values[index].decode(frame)));
    loaded.into_iter().map(|plain| plain.expect("every frame was visited")).collect()
}

/// Writes values to the end of the tier, wherever they are now, and returns their new forms in the same
/// order. Returns `None` if the write fails.
pub(crate) fn write_all(values: &[&ColdValue<'_>], tier: &tier::Tier) -> Option<Vec<ColdValue<'static>>> {
    let mut frames: Vec<Cow<'_, [u8]>> = values.iter().map(|value| Cow::Borrowed(&*value.frame)).collect();
    read_frames(values, &mut |index, frame| {
        if values[index].is_on_disk() {
            frames[index] = frame.to_vec().into();
        }
    });
    let (segment, extents) = tier.append(&frames)?;
    let mut owners = std::collections::BTreeMap::<_, SharedOwner>::new();
    let moved = values.iter().zip(extents).map(|(value, extent)| {
        let owner = owners.entry(value.dictionary().map(std::ptr::from_ref)).or_insert_with(|| {
            Arc::new(Box::new(Store { segment: Some(Arc::clone(&segment)), ..value.store().clone() }))
        });
        let stub = Stub { extent: Some(extent), ..value.stub };
        ColdValue { stub, owner: Cow::Owned(Arc::clone(owner)), frame: Cow::default() }
    });
    Some(moved.collect())
}

/// A copy of a cold entry, which the statistics do not count.
pub(crate) struct ColdCopy {
    pub(crate) db: usize,
    /// The key and the metadata.
    pub(crate) shell: Entry,
    pub(crate) value: ColdValue<'static>,
}

impl ColdCopy {
    /// Returns `None` if the entry is hot.
    #[inline]
    pub(crate) fn of(db: usize, entry: &Entry) -> Option<ColdCopy> {
        let value = ColdValue::of(entry)?.into_owned();
        Some(ColdCopy { db, shell: entry.without_value(entry.key()), value })
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<ColdCopy>() + self.shell.allocated_bytes() + self.value.frame.len()
    }
}
