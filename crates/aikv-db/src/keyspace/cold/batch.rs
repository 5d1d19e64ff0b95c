//! Batches of values on their way through the `aikv-cold` threads. Commands keep running in the meantime. A
//! result is installed only if its key still has the bytes from which the result was made, so no command has
//! to cancel or invalidate anything.

use super::ColdState;
use super::dictionaries::Trained;
use crate::keyspace::{HashedKey, Keyspace};
use crate::value::Entry;
use crate::value::cold::codec::{ActiveDictionary, Compressor};
use crate::value::cold::plain::Plain;
use crate::value::cold::tier::Tier;
use crate::value::cold::{ColdValue, Store, load_all, write_all};
use aikv_collections::entry::{Mark, SharedOwner};
use aikv_collections::hash::hash_bytes;
use aikv_config::ValueCompression;
use std::sync::Arc;

/// Installing a batch of this size takes about 0.1 ms.
pub(super) const MAX_BATCH_BYTES: usize = 256 << 10;

/// The value that a key had when it joined a batch.
pub(super) enum Source {
    Hot(Plain),
    Cold(ColdValue<'static>),
}

impl Source {
    fn is_in(&self, entry: &Entry) -> bool {
        match self {
            Source::Hot(plain) => plain.is_in(entry),
            Source::Cold(value) => value.is_in(entry),
        }
    }

    fn memory_bytes(&self) -> usize {
        match self {
            Source::Hot(plain) => plain.hot_bytes(),
            Source::Cold(value) => value.memory_bytes(),
        }
    }
}

/// What a thread does with a value. To write is to append to the tier.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Compress,
    /// Writes the value if compression saves too little.
    CompressOrWrite,
    CompressAndWrite,
    Write,
}

struct Item {
    db: usize,
    key: Box<[u8]>,
    source: Source,
    action: Action,
}

#[derive(Default)]
pub(super) struct Batch {
    items: Vec<Item>,
    /// The new form of each item's value, if the action produced one.
    results: Vec<Option<ColdValue<'static>>>,
    bytes: usize,
    /// False if a later attempt may compress better, because the first dictionary is still to come.
    is_final: bool,
    /// True if even values that were accessed in the meantime must become cold.
    pub(super) is_mandatory: bool,
}

/// The result of a job.
pub(super) enum Finished {
    Batch(Batch),
    Training(Trained),
}

/// Turns the sources of one batch into cold values in memory.
struct Encoder<'a> {
    compressor: Compressor<'a>,
    compressed: &'a SharedOwner,
    uncompressed: &'a SharedOwner,
}

impl<'a> Encoder<'a> {
    fn encode(&mut self, item: &'a Item) -> ColdValue<'a> {
        match (&item.source, item.action) {
            (Source::Hot(plain), Action::Write) => {
                ColdValue::new(plain, plain.bytes().into(), self.uncompressed)
            }
            (Source::Cold(value), Action::Write) => value.clone(),
            (Source::Hot(plain), _) => self.compress(plain),
            (Source::Cold(value), _) => self.compress(&load_all(&[value])[0]),
        }
    }

    fn compress(&mut self, plain: &Plain) -> ColdValue<'a> {
        match self.compressor.compress(plain.bytes()) {
            Some(frame) => ColdValue::new(plain, frame.to_vec().into(), self.compressed),
            None => ColdValue::new(plain, plain.bytes().to_vec().into(), self.uncompressed),
        }
    }
}

impl Batch {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Computes the results. `is_small` decides whether a hot value has shrunk enough to be kept that way.
    fn run(
        &mut self,
        dictionary: Option<&ActiveDictionary>,
        tier: &Tier,
        is_small: fn(&ColdValue<'_>) -> bool,
    ) {
        let compressed =
            &Store::in_memory(tier.stats(), dictionary.map(|active| Arc::clone(active.dictionary())));
        let uncompressed = &Store::in_memory(tier.stats(), None);
        let mut encoder = Encoder { compressor: Compressor::new(dictionary), compressed, uncompressed };
        let mut to_write = Vec::new();
        self.results = vec![None; self.items.len()];
        for (item, result) in self.items.iter().zip(&mut self.results) {
            let value = encoder.encode(item);
            let fits = matches!(item.source, Source::Cold(_)) || is_small(&value);
            match item.action {
                Action::Compress | Action::CompressOrWrite if fits => *result = Some(value.into_owned()),
                Action::Compress => {}
                _ => to_write.push((value, result)),
            }
        }
        let written = write_all(&Vec::from_iter(to_write.iter().map(|(value, _)| value)), tier);
        for (value, (_, result)) in written.into_iter().flatten().zip(to_write) {
            *result = Some(value);
        }
    }
}

/// Dropping the padding of a size class is no saving, because the cold entry gets padding too.
fn saves_an_eighth(value: &ColdValue<'_>) -> bool {
    aikv_collections::size_class(value.memory_bytes()) <= value.hot_bytes() - value.hot_bytes() / 8
}

impl ColdState {
    pub(super) fn add_to_batch(&mut self, db: usize, key: &[u8], source: Source, action: Action) {
        let value_bytes = match &source {
            Source::Hot(plain) => {
                self.add_sample(plain);
                plain.bytes().len()
            }
            Source::Cold(value) => value.memory_bytes() + value.disk_bytes(),
        };
        self.batch.bytes += size_of::<Item>() + key.len() + value_bytes;
        self.batch.items.push(Item { db, key: key.into(), source, action });
    }

    fn add_sample(&mut self, plain: &Plain) {
        if self.settings.compression == ValueCompression::Yes
            && let Some(training) = self.dictionaries.add_sample(plain.bytes(), self.now)
        {
            self.workers.submit(move || Finished::Training(training.run()));
        }
    }

    pub(super) fn submit_batch(&mut self) {
        let mut batch = std::mem::take(&mut self.batch);
        if batch.items.is_empty() {
            return;
        }
        batch.is_final =
            self.settings.compression != ValueCompression::Yes || self.dictionaries.has_trained();
        self.in_flight.add(batch.bytes);
        let (dictionary, tier) = (self.dictionaries.active(), Arc::clone(&self.tier));
        self.workers.submit(move || {
            batch.run(dictionary.as_deref(), &tier, saves_an_eighth);
            // The thread may now sleep for long, and its cached blocks would keep their pages resident.
            aikv_sys::alloc::flush_thread_cache();
            Finished::Batch(batch)
        });
    }
}

impl Keyspace {
    pub(super) fn install(&mut self, finished: Finished) {
        match finished {
            Finished::Training(trained) => self.cold.dictionaries.install(trained, self.cold.now),
            Finished::Batch(batch) => {
                self.cold.in_flight.set(self.cold.in_flight.bytes() - batch.bytes);
                self.install_batch(batch);
                if !self.cold.is_compacting && !self.cold.tier.has_room(0) {
                    // Do not wait for the cron, because commands would be rejected until then.
                    self.maintain_tier();
                }
            }
        }
    }

    fn install_batch(&mut self, batch: Batch) {
        let (mut freed_bytes, mut hot_bytes) = (0, 0);
        let is_wanted = |entry: &Entry| batch.is_mandatory || entry.is_cold() || entry.mark().is_idle();
        for (item, result) in batch.items.into_iter().zip(batch.results) {
            let entry = self.dbs.get_mut(item.db).and_then(|db| db.get_unchanged(HashedKey::new(&item.key)));
            let Some(mut entry) = entry.filter(|entry| is_wanted(entry) && item.source.is_in(entry)) else {
                continue;
            };
            match result {
                Some(value) => {
                    freed_bytes += item.source.memory_bytes().saturating_sub(value.memory_bytes());
                    hot_bytes += if entry.is_cold() { 0 } else { item.source.memory_bytes() };
                    value.store_in(&mut entry);
                }
                None if batch.is_final && item.action != Action::Write => {
                    entry.set_mark(Mark::Incompressible)
                }
                None => {}
            }
        }
        self.cold.scan.record_freed(freed_bytes);
        self.cold.control.record_freed(hot_bytes);
        self.cold.thaws.record_freed(freed_bytes);
    }

    /// Freezes one value on this thread, for `debug-cold-values`.
    pub(super) fn force_cold(&mut self, db: usize, key: HashedKey<'_>) {
        let entry = self.dbs.get_mut(db).and_then(|db| db.get_unchanged(key));
        let Some(plain) = entry.filter(|entry| !entry.is_cold()).and_then(|entry| Plain::of(&entry)) else {
            return;
        };
        let goes_to_disk = (hash_bytes(plain.bytes()) ^ key.hash) >> 63 == 0 && self.cold.tier.has_room(0);
        let action = if goes_to_disk { Action::CompressAndWrite } else { Action::Compress };
        self.cold.add_sample(&plain);
        let item = Item { db, key: key.bytes.into(), source: Source::Hot(plain), action };
        let mut batch = Batch { items: vec![item], is_mandatory: true, ..Batch::default() };
        batch.run(self.cold.dictionaries.active().as_deref(), &self.cold.tier, |_| true);
        self.install_batch(batch);
    }
}
