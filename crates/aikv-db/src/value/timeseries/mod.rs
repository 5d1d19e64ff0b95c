//! Implements time series as a module type. The series and its RDB encoding are in `aikv-timeseries`.

use super::module_type::{self, FieldReader, ModuleField, ModuleType, ModuleValue};
use super::{Entry, Object, ValueType};
use aikv_collections::shared::Share;
use aikv_sys::defrag::Defragger;
use aikv_timeseries::Series;
use aikv_timeseries::file::{self, FieldSink, FieldSource};

pub(crate) static TYPE: ModuleType =
    ModuleType { kind: ValueType::TimeSeries, name: "TSDB-TYPE", newest_version: file::NEWEST_VERSION, load };

/// Returns the series in an entry, or `None` if the entry holds another type. The type tag is checked first,
/// so rejecting a core type such as a string does not read the value.
#[inline]
pub fn view(entry: &Entry) -> Option<&Series> {
    if entry.kind() == ValueType::TimeSeries.tag() { module_type::view(entry) } else { None }
}

/// Puts `prefix` before the names of the keys to which a series is linked, and removes the links for which
/// `is_kept` returns false. Leaves an entry of another type unchanged.
pub fn prefix_links(entry: &mut Entry, prefix: &[u8], is_kept: impl Fn(&[u8]) -> bool) {
    if view(entry).is_none() {
        return;
    }
    let Some(series) = module_type::view_mut::<Series>(entry) else { return };
    series.retain_links(is_kept);
    let mut peers = Vec::from_iter(series.linked_keys().filter(|_| !prefix.is_empty()).map(Vec::from));
    // The longest come first, because the new name of one key can be the old name of another.
    peers.sort_by_key(|peer| std::cmp::Reverse(peer.len()));
    for peer in peers {
        series.rename_link(&peer, &[prefix, &peer].concat());
    }
}

fn load(version: u16, input: &mut dyn FieldReader) -> Option<Object> {
    Some(Object::Module(Box::new(file::load(version, &mut Source(input))?)))
}

struct Source<'a>(&'a mut dyn FieldReader);

impl FieldSource for Source<'_> {
    fn unsigned(&mut self) -> Option<u64> {
        self.0.unsigned()
    }

    fn double(&mut self) -> Option<f64> {
        self.0.double()
    }

    fn string(&mut self) -> Option<Vec<u8>> {
        self.0.string()
    }
}

struct Sink<'a>(&'a mut dyn FnMut(ModuleField<'_>));

impl FieldSink for Sink<'_> {
    fn unsigned(&mut self, number: u64) {
        (self.0)(ModuleField::Unsigned(number));
    }

    fn double(&mut self, number: f64) {
        (self.0)(ModuleField::Double(number));
    }

    fn string(&mut self, bytes: &[u8]) {
        (self.0)(ModuleField::String(bytes.into()));
    }
}

impl ModuleValue for Series {
    fn module_type(&self) -> &'static ModuleType {
        &TYPE
    }

    fn element_count(&self) -> Option<usize> {
        Some(self.sample_count())
    }

    fn duplicate(&self) -> Object {
        Object::Module(Box::new(self.clone()))
    }

    fn share(&self) -> Object {
        Object::Module(Box::new(Share::share(self)))
    }

    fn memory_bytes(&self) -> usize {
        Series::memory_bytes(self)
    }

    fn free_effort_exceeds(&self, threshold: usize) -> bool {
        self.block_count() + self.rules().len() > threshold
    }

    fn defrag_step(&mut self, cursor: u64, defragger: &mut Defragger) -> Option<u64> {
        Series::defrag_step(self, cursor as usize, defragger).map(|next| next as u64)
    }

    fn encoding_version(&self) -> u16 {
        file::version(self)
    }

    /// Unlike in Redis, a `DUMP` payload includes the compaction rules of the series. AOF rewrites, slot
    /// migrations and imports consist of such payloads, and would otherwise lose the rules.
    fn save(&self, key: &[u8], emit: &mut dyn FnMut(ModuleField<'_>)) {
        file::save(self, key, &mut Sink(emit));
    }

    fn saved_bytes(&self) -> usize {
        file::saved_bytes(self)
    }
}
