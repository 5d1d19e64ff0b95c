//! Trains compression dictionaries on the values that are being frozen. The scan takes those in hash order,
//! so they are a random sample. Less than 2 MiB of cold data gets no dictionary, which would not pay off.

use crate::value::cold::ColdValue;
use crate::value::cold::codec::{ActiveDictionary, Compressor, Dictionary};
use aikv_sys::alloc::ledger::TransitMemory;
use aikv_sys::clock::MonoMs;
use std::sync::{Arc, Weak};

/// Training on this much takes about half a second.
const SAMPLE_BYTES: usize = 2 << 20;
/// The rest of a longer value finds its matches in the value itself.
const MAX_BYTES_PER_SAMPLE: usize = 16 << 10;
/// This fraction of the samples is not used for training, but to judge the result.
const TEST_DIVISOR: usize = 8;
const TRAINING_INTERVAL_MS: u64 = 3_600_000;
/// At this number, the oldest dictionary is retired, and training stops until it is gone.
const MAX_DICTIONARIES: usize = 16;

#[derive(Default)]
struct Samples {
    bytes: Vec<u8>,
    lengths: Vec<usize>,
}

#[derive(Default, PartialEq, Eq)]
enum TrainingState {
    #[default]
    Idle,
    Running,
    /// The samples of the running job must be forgotten, and so must its result.
    Canceled,
}

#[derive(Default)]
pub(super) struct Dictionaries {
    active: Option<Arc<ActiveDictionary>>,
    /// All dictionaries, oldest first. The values that use one keep it alive.
    all: Vec<Weak<Dictionary>>,
    samples: Samples,
    /// The samples, while they are collected and while a job trains on them.
    sample_memory: TransitMemory,
    state: TrainingState,
    trained_at: Option<MonoMs>,
}

/// A job that tries to beat the active dictionary.
pub(super) struct Training {
    samples: Samples,
    active: Option<Arc<ActiveDictionary>>,
}

/// A dictionary that makes values at least 10% smaller than before, if training found one.
pub(super) struct Trained(Option<ActiveDictionary>);

impl Training {
    pub(super) fn run(self) -> Trained {
        let Samples { bytes, lengths } = &self.samples;
        let (test_lengths, lengths) = lengths.split_at(lengths.len() / TEST_DIVISOR);
        let (test_bytes, bytes) = bytes.split_at(test_lengths.iter().sum());
        let size_with = |dictionary: Option<&ActiveDictionary>| -> usize {
            let (mut compressor, mut rest) = (Compressor::new(dictionary), test_bytes);
            let samples = test_lengths.iter().filter_map(|len| rest.split_off(..*len));
            samples.map(|sample| compressor.compress(sample).unwrap_or(sample).len()).sum()
        };
        let is_better =
            |new: &ActiveDictionary| size_with(Some(new)) * 10 <= size_with(self.active.as_deref()) * 9;
        Trained(ActiveDictionary::train(bytes, lengths).filter(is_better))
    }
}

impl Dictionaries {
    pub(super) fn active(&self) -> Option<Arc<ActiveDictionary>> {
        self.active.clone()
    }

    fn alive(&self) -> impl Iterator<Item = Arc<Dictionary>> {
        self.all.iter().filter_map(Weak::upgrade)
    }

    pub(super) fn count(&self) -> usize {
        self.alive().count()
    }

    pub(super) fn has_retired(&self) -> bool {
        self.alive().next().is_some_and(|oldest| oldest.is_retired())
    }

    pub(super) fn has_trained(&self) -> bool {
        self.trained_at.is_some()
    }

    /// Returns true if values that are compressed now would soon have to be compressed again.
    pub(super) fn is_training_first(&self) -> bool {
        self.state == TrainingState::Running && !self.has_trained()
    }

    /// Returns true if the value should be compressed again.
    pub(super) fn is_outdated(&self, value: &ColdValue<'_>) -> bool {
        match value.dictionary() {
            Some(dictionary) => dictionary.is_retired(),
            None => self.active.is_some() && value.is_compressed_in_memory(),
        }
    }

    /// Collects a sample if training is due, and returns the job once there are enough.
    pub(super) fn add_sample(&mut self, value: &[u8], now: MonoMs) -> Option<Training> {
        let is_recent = self.trained_at.is_some_and(|at| now.ms_since(at) < TRAINING_INTERVAL_MS);
        if is_recent || self.state != TrainingState::Idle || self.count() >= MAX_DICTIONARIES {
            return None;
        }
        let Samples { bytes, lengths } = &mut self.samples;
        let len = value.len().min(MAX_BYTES_PER_SAMPLE).min(SAMPLE_BYTES - bytes.len());
        bytes.reserve_exact((bytes.len() + len).next_power_of_two() - bytes.len());
        bytes.extend_from_slice(&value[..len]);
        lengths.push(len);
        self.sample_memory.set(bytes.capacity());
        if bytes.len() < SAMPLE_BYTES {
            return None;
        }
        self.state = TrainingState::Running;
        Some(Training { samples: std::mem::take(&mut self.samples), active: self.active() })
    }

    pub(super) fn install(&mut self, Trained(better): Trained, now: MonoMs) {
        self.sample_memory.set(0);
        if std::mem::take(&mut self.state) == TrainingState::Canceled {
            return;
        }
        self.trained_at = Some(now);
        let Some(better) = better else { return };
        self.all.push(Arc::downgrade(better.dictionary()));
        self.active = Some(Arc::new(better));
        self.all.retain(|dictionary| dictionary.strong_count() > 0);
        if self.all.len() >= MAX_DICTIONARIES {
            for oldest in self.alive().take(1) {
                oldest.retire();
            }
        }
    }

    /// Retires all dictionaries and drops all samples.
    pub(super) fn reset(&mut self) {
        for dictionary in self.alive() {
            dictionary.retire();
        }
        (self.active, self.samples, self.trained_at) = Default::default();
        if self.state == TrainingState::Idle {
            self.sample_memory.set(0);
        } else {
            self.state = TrainingState::Canceled;
        }
    }

    /// Takes over the dictionaries of a keyspace whose data moves here.
    pub(super) fn adopt(&mut self, other: &mut Dictionaries) {
        self.all.append(&mut other.all);
        (self.active, self.trained_at) = (other.active.take(), other.trained_at);
    }
}
