//! [`Series`], the value of a time series key.

use crate::block::MAX_BLOCK_SAMPLES;
use crate::reader::Reader;
use crate::samples::{Samples, allocated_bytes};
use crate::{Aggregator, BlockInfo, Change, Compaction, Direction, Labels, Rule, Sample, Span};
use aikv_collections::defrag::{defrag_box, defrag_slice};
use aikv_collections::shared::Share;
use aikv_sys::defrag::Defragger;
use std::convert::Infallible;
use std::ops::RangeInclusive;

/// The ENCODING option of a series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// Values are stored as scaled integers or with XOR compression.
    Compressed,
    /// Values take eight bytes each.
    Uncompressed,
}

/// The value to keep if a sample has the timestamp of an existing one. RDB files number the variants in this
/// order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DuplicatePolicy {
    /// The new sample is rejected.
    Block,
    /// The new value replaces the stored one.
    Last,
    /// The stored value is kept.
    First,
    /// The smaller value is kept.
    Min,
    /// The larger value is kept.
    Max,
    /// The new value is added to the stored one.
    Sum,
}

impl DuplicatePolicy {
    /// All policies with their names, in the order of the variants.
    pub const NAMES: &[(&str, DuplicatePolicy)] = &[
        ("block", DuplicatePolicy::Block),
        ("last", DuplicatePolicy::Last),
        ("first", DuplicatePolicy::First),
        ("min", DuplicatePolicy::Min),
        ("max", DuplicatePolicy::Max),
        ("sum", DuplicatePolicy::Sum),
    ];

    fn resolve(self, old: f64, new: f64) -> Result<f64, AddError> {
        use DuplicatePolicy::*;
        Ok(match self {
            Block => return Err(AddError::Duplicate),
            Min | Max | Sum if old.is_nan() != new.is_nan() => return Err(AddError::Duplicate),
            _ if new.is_nan() => old,
            _ if old.is_nan() => new,
            First => old,
            Min if old < new => old,
            Max if old > new => old,
            Last | Min | Max => new,
            Sum => old + new,
        })
    }
}

/// The options of TS.CREATE, apart from the labels.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Settings {
    /// The maximum age of a sample, relative to the newest sample. 0 keeps all samples.
    pub retention_ms: u64,
    /// The size of the chunks in files.
    pub chunk_bytes: u32,
    /// Whether values are compressed.
    pub encoding: Encoding,
    /// `None` selects the server's default. A series loaded from a Redis Stack RDB file can have `None` here.
    pub duplicate_policy: Option<DuplicatePolicy>,
    /// Under [`DuplicatePolicy::Last`], a new sample is ignored if it is close to the newest sample in both
    /// time and value. This field is the limit for the time, and `ignore_value_diff` is the limit for the
    /// value.
    pub ignore_time_diff_ms: u64,
    /// The limit for the value (see `ignore_time_diff_ms`).
    pub ignore_value_diff: f64,
}

impl Settings {
    /// A chunk size must also be a multiple of 8.
    pub const CHUNK_BYTES: RangeInclusive<u32> = 48..=1_048_576;
}

/// The outcome of a write that was not rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Added {
    /// The sample was inserted, or merged according to the duplicate policy.
    Stored,
    /// The new sample was ignored because it is too close to the newest stored sample. Holds the timestamp of
    /// that stored sample.
    Ignored(u64),
}

/// The reason why a sample was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddError {
    /// The sample is older than the retention period.
    TooOld,
    /// The duplicate policy rejects the sample.
    Duplicate,
}

/// The key names of this series' compaction source and destinations. Such a key can be deleted or replaced at
/// any time, which leaves a stale name here. A rule therefore takes effect only if both sides agree: the
/// `source` field of the destination must name this series.
#[derive(Clone, Default)]
struct Links {
    source: Option<Box<[u8]>>,
    rules: Vec<Rule>,
}

/// A time series. Samples outside the retention period are invisible at once, and are freed block by block.
#[derive(Clone)]
pub struct Series {
    settings: Settings,
    labels: Labels,
    pub(crate) samples: Samples,
    links: Option<Box<Links>>,
}

impl Share for Series {
    fn share(&self) -> Series {
        Series {
            settings: self.settings,
            labels: self.labels.clone(),
            samples: self.samples.share(),
            links: self.links.clone(),
        }
    }
}

impl Series {
    /// Creates a series without samples or rules.
    pub fn new(settings: Settings, labels: Labels) -> Series {
        Series { settings, labels, samples: Samples::default(), links: None }
    }

    /// Returns the options from TS.CREATE and TS.ALTER.
    #[inline]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Changes all settings except the encoding.
    pub fn configure(&mut self, settings: Settings) {
        self.purge_expired();
        self.settings = Settings { encoding: self.settings.encoding, ..settings };
        self.samples.drop_blocks_before(self.retained().from);
    }

    /// Returns the labels by which filters select this series.
    pub fn labels(&self) -> Labels<&[u8]> {
        self.labels.view()
    }

    /// Returns the old labels. The caller must update the label index.
    pub fn replace_labels(&mut self, labels: Labels) -> Labels {
        std::mem::replace(&mut self.labels, labels)
    }

    // ---- Reading ----

    /// Returns a copy that may lack samples, but has the newest one and all in `span`.
    pub fn excerpt(&self, span: Option<Span>) -> Series {
        let (labels, links) = (self.labels.clone(), self.links.clone());
        Series { settings: self.settings, labels, samples: self.samples.excerpt(span), links }
    }

    /// Returns the timestamps that are within the retention period.
    #[inline]
    pub fn retained(&self) -> Span {
        let last = self.last().filter(|_| self.settings.retention_ms > 0);
        Span {
            from: last.map_or(0, |last| last.timestamp.saturating_sub(self.settings.retention_ms)),
            ..Span::ALL
        }
    }

    pub(crate) fn reader(&self) -> Reader<'_> {
        Reader::new(&self.samples, self.retained())
    }

    /// Returns the oldest sample within the retention period.
    pub fn first(&self) -> Option<Sample> {
        self.reader().find(Span::ALL, Direction::Forward, |_| true)
    }

    /// Returns the sample with the highest timestamp.
    #[inline]
    pub fn last(&self) -> Option<Sample> {
        self.samples.last()
    }

    /// Takes time in proportion to the number of blocks.
    pub fn sample_count(&self) -> usize {
        self.reader().count(Aggregator::CountAll)
    }

    /// Returns the number of blocks, counting the uncompressed newest samples (the tail) as one block.
    pub fn block_count(&self) -> usize {
        self.samples.blocks().len() + 1
    }

    /// Describes the storage for `TS.INFO DEBUG`, oldest block first.
    pub fn describe_blocks(&self) -> impl Iterator<Item = BlockInfo> {
        self.samples.describe_blocks()
    }

    // ---- Writing ----

    /// Adds a sample, and records the resulting updates of the destination series in `compaction`.
    ///
    /// # Errors
    /// Fails if the sample is too old, or if it is a duplicate that `policy` rejects. The series is then
    /// unchanged.
    #[inline]
    pub fn add(
        &mut self,
        sample: Sample,
        policy: DuplicatePolicy,
        compaction: &mut Compaction,
    ) -> Result<Added, AddError> {
        match self.last() {
            Some(last) if policy == DuplicatePolicy::Last && self.is_negligible(last, sample) => {
                return Ok(Added::Ignored(last.timestamp));
            }
            Some(last) if sample.timestamp <= last.timestamp => {
                self.upsert(sample, policy, last.timestamp, compaction)?;
            }
            _ => {
                self.append(sample);
                let rules = self.links.iter_mut().flat_map(|links| &mut links.rules);
                for rule in rules {
                    rule.on_append(sample, &mut compaction.updates);
                }
            }
        }
        Ok(Added::Stored)
    }

    fn is_negligible(&self, last: Sample, new: Sample) -> bool {
        new.timestamp.checked_sub(last.timestamp).is_some_and(|ms| ms <= self.settings.ignore_time_diff_ms)
            && (new.value - last.value).abs() <= self.settings.ignore_value_diff
    }

    #[inline]
    fn append(&mut self, sample: Sample) {
        if self.samples.push(sample, self.settings.encoding) {
            self.samples.drop_blocks_before(self.retained().from);
        }
    }

    fn upsert(
        &mut self,
        sample: Sample,
        policy: DuplicatePolicy,
        newest: u64,
        compaction: &mut Compaction,
    ) -> Result<(), AddError> {
        if !self.retained().contains(sample.timestamp) {
            return Err(AddError::TooOld);
        }
        self.samples.upsert(sample, self.settings.encoding, |old| policy.resolve(old, sample.value))?;
        self.for_each_rule(|rule, reader| {
            rule.on_upsert(reader, sample.timestamp, newest, &mut compaction.updates);
        });
        Ok(())
    }

    fn for_each_rule(&mut self, mut update: impl FnMut(&mut Rule, &mut Reader<'_>)) {
        let mut reader = Reader::new(&self.samples, self.retained());
        for rule in self.links.iter_mut().flat_map(|links| &mut links.rules) {
            update(rule, &mut reader);
        }
    }

    /// Deletes the samples in `span` and returns their number. Records the resulting updates of the
    /// destination series in `compaction`.
    pub fn delete(&mut self, span: Span, compaction: &mut Compaction) -> usize {
        let Some(last) = self.last() else { return 0 };
        self.purge_expired();
        let deleted = self.samples.delete(span, self.settings.encoding);
        if deleted > 0 {
            let span = Span { to: span.to.min(last.timestamp), ..span };
            let newest = self.last().map(|last| last.timestamp);
            self.for_each_rule(|rule, reader| rule.on_delete(reader, span, newest, &mut compaction.updates));
        }
        deleted
    }

    /// Deletes the samples that are outside the retention period but have not been freed yet. Call this
    /// before a change that could bring them back into that period. Otherwise they could reappear here, but
    /// not on a replica that has already freed them.
    fn purge_expired(&mut self) {
        if let Some(to) = self.retained().from.checked_sub(1) {
            self.samples.delete(Span { from: 0, to }, self.settings.encoding);
        }
    }

    /// Applies a change from the rule of another series. The duplicate policy does not apply to such a
    /// change.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Put(sample) if self.last().is_none_or(|last| last.timestamp < sample.timestamp) => {
                self.append(sample);
            }
            Change::Put(sample) => {
                let replace = |_| Ok::<f64, Infallible>(sample.value);
                let Ok(()) = self.samples.upsert(sample, self.settings.encoding, replace);
            }
            Change::Delete(span) => {
                self.purge_expired();
                self.samples.delete(span, self.settings.encoding);
            }
        }
    }

    // ---- Rules ----

    /// Returns the key whose rule writes to this series.
    pub fn source(&self) -> Option<&[u8]> {
        self.links.as_ref()?.source.as_deref()
    }

    /// Returns the compaction rules that have this series as their source.
    pub fn rules(&self) -> &[Rule] {
        self.links.as_ref().map_or(&[], |links| &links.rules)
    }

    /// Finds the rule that writes to the key `destination`.
    pub fn rule_to(&self, destination: &[u8]) -> Option<&Rule> {
        self.rules().iter().find(|rule| rule.destination() == destination)
    }

    /// Returns an upper bound of the size of the samples without compression.
    pub fn decoded_bytes(&self) -> usize {
        (self.samples.blocks().len() + 1) * MAX_BLOCK_SAMPLES * size_of::<Sample>()
    }

    /// Returns the source and all destinations.
    pub fn linked_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.source().into_iter().chain(self.rules().iter().map(Rule::destination))
    }

    fn change_links(&mut self, change: impl FnOnce(&mut Links)) {
        change(self.links.get_or_insert_default());
        self.links.take_if(|links| links.source.is_none() && links.rules.is_empty());
    }

    /// Records the key whose rule writes to this series. `None` removes the link.
    pub fn set_source(&mut self, source: Option<&[u8]>) {
        self.change_links(|links| links.source = source.map(Box::from));
    }

    /// Appends a rule. The caller must validate the destination and call [`Series::set_source`] on it.
    pub fn add_rule(&mut self, rule: Rule) {
        self.change_links(|links| {
            if links.rules.is_empty() {
                links.rules.reserve_exact(1);
            }
            links.rules.push(rule);
        });
    }

    /// Calls `is_kept` with the source key and with each destination key. If the call returns false, removes
    /// the link to that key.
    pub fn retain_links(&mut self, is_kept: impl Fn(&[u8]) -> bool) {
        self.change_links(|links| {
            links.source.take_if(|source| !is_kept(source));
            links.rules.retain(|rule| is_kept(rule.destination()));
        });
    }

    /// Updates the links after the source or a destination has been renamed.
    pub fn rename_link(&mut self, from: &[u8], to: &[u8]) {
        self.retain_links(|key| key != to);
        self.change_links(|links| {
            let keys =
                links.source.iter_mut().chain(links.rules.iter_mut().map(|rule| &mut rule.destination));
            for key in keys.filter(|key| ***key == *from) {
                *key = to.into();
            }
        });
    }

    // ---- Memory ----

    /// Includes the `Series` struct itself, but not the series' entries in the label index.
    pub fn memory_bytes(&self) -> usize {
        let links = self
            .links
            .iter()
            .flat_map(|links| [size_of::<Links>(), links.rules.capacity() * size_of::<Rule>()]);
        let sizes = links
            .chain(self.linked_keys().map(<[u8]>::len))
            .chain([size_of::<Series>(), self.labels.0.len()]);
        self.samples.memory_bytes() + sizes.map(allocated_bytes).sum::<usize>()
    }

    /// Defragments part of the series, starting at `cursor` (initially 0). Returns the next cursor, or `None`
    /// when done.
    pub fn defrag_step(&mut self, cursor: usize, defragger: &mut Defragger) -> Option<usize> {
        defrag_slice(&mut self.labels.0, defragger);
        if let Some(links) = &mut self.links {
            defrag_box(links, defragger);
        }
        self.samples.defrag_step(cursor, defragger)
    }
}
