//! Compares recovered keys with those that the target has now, and decides which are conflicts.

use super::Existing;
use super::integers::{self, Fall};
use crate::ToolResult;
use crate::connection::Value;
use crate::transfer::outcomes::Collection;
use crate::transfer::room::Footprint;
use crate::transfer::target::Target;
use aikv_config::Config;
use aikv_db::value::digest::value_digest;
use aikv_db::value::string::{self, Digits};
use aikv_db::value::{self, EncodingLimits, Entry, ValueType};
use aikv_persistence::rdb::Compression;
use aikv_persistence::rdb::dump::{self, PayloadChecksum};

/// A value that takes more memory is not compared, because its DUMP would burden the server.
const MAX_COMPARED_BYTES: usize = 1 << 20;
/// Limits the values that the undo holds at once, and the replies that the server may have to buffer.
const PIPELINE_BYTES: usize = 4 * MAX_COMPARED_BYTES;
const PIPELINE_KEYS: usize = 4096;

/// A selected key as it was at the chosen moment.
pub(super) struct OldKey {
    pub name: Vec<u8>,
    pub footprint: Footprint,
    pub collection: Option<Collection>,
    has_ttl: bool,
    value: OldValue,
}

enum OldValue {
    /// Left out by `--exclude`, so only a new TTL matters.
    Excluded,
    /// Too large, or with a TTL and without integers.
    NotCompared,
    /// A payload like that of DUMP.
    Comparable(Vec<u8>),
}

/// The state of an [`OldKey`] on the target.
#[derive(Clone, Copy)]
pub(super) enum State {
    Missing,
    /// The key exists. It was meant to expire, so its contents are no conflict.
    HadTtl,
    /// The old value has nothing that the current one lacks.
    Equal,
    Excluded,
    /// An excluded key that has gained a TTL.
    ExcludedWithTtl,
    Conflict(Difference),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Difference {
    Contents,
    Ttl,
    /// A value is too large, or cannot be read.
    Unknown,
}

pub(super) struct Compared {
    pub key: OldKey,
    pub state: State,
    pub falls: Vec<Fall>,
}

/// Collects keys of the target's selected database, so that their commands can be pipelined.
#[derive(Default)]
pub(super) struct Pipeline {
    keys: Vec<OldKey>,
    bytes: usize,
}

impl Pipeline {
    pub(super) fn push(&mut self, entry: &Entry) {
        let bytes = value::memory_bytes(entry);
        self.bytes += bytes;
        if bytes > MAX_COMPARED_BYTES || (entry.expiry().is_some() && integers::list(entry).is_empty()) {
            self.add(entry, OldValue::NotCompared);
        } else {
            self.add(entry, OldValue::Comparable(dump::dump(entry, Compression::Off)));
        }
    }

    pub(super) fn push_excluded(&mut self, entry: &Entry) {
        if entry.expiry().is_none() {
            self.add(entry, OldValue::Excluded);
        }
    }

    fn add(&mut self, entry: &Entry, value: OldValue) {
        let (footprint, collection) = (Footprint::of(entry), Collection::of(entry));
        let (name, has_ttl) = (entry.key().to_vec(), entry.expiry().is_some());
        self.keys.push(OldKey { name, footprint, collection, has_ttl, value });
    }

    pub(super) fn is_full(&self) -> bool {
        self.keys.len() >= PIPELINE_KEYS || self.bytes >= PIPELINE_BYTES
    }

    pub(super) fn compare(self, existing: Existing, target: &mut Target) -> ToolResult<Vec<Compared>> {
        let ttls = target.call_for_each(&[b"PTTL"], self.keys.iter().map(|key| &key.name[..]))?;
        let mut results = Vec::with_capacity(self.keys.len());
        for (key, ttl) in self.keys.into_iter().zip(ttls) {
            let state = match (ttl, &key.value) {
                (Value::Int(0..), OldValue::Excluded) => State::ExcludedWithTtl,
                (_, OldValue::Excluded) => State::Excluded,
                (Value::Error(error), _) => return Err(target.describe_rejected_key(&key.name, &error)),
                (Value::Int(-2), _) => State::Missing,
                _ if key.has_ttl => State::HadTtl,
                (Value::Int(-1), _) => State::Conflict(Difference::Unknown),
                _ => State::Conflict(Difference::Ttl),
            };
            results.push(Compared { key, state, falls: Vec::new() });
        }
        compare_values(&mut results, existing, target)?;
        Ok(results)
    }
}

/// Clears or explains each presumed conflict whose values are small enough, and finds the fallen integers.
fn compare_values(results: &mut [Compared], existing: Existing, target: &mut Target) -> ToolResult<()> {
    let suspects = Vec::from_iter(results.iter_mut().filter(|result| {
        matches!(
            (result.state, &result.key.value),
            (State::Conflict(_) | State::HadTtl, OldValue::Comparable(_))
        )
    }));
    let sizes = target.call_for_each(&[b"MEMORY", b"USAGE"], names(&suspects))?;
    let (mut group, mut group_bytes) = (Vec::new(), 0);
    for (suspect, size) in suspects.into_iter().zip(sizes) {
        match size {
            Value::Nil => suspect.state = State::Missing,
            Value::Int(bytes) if bytes as usize <= MAX_COMPARED_BYTES => {
                group.push(suspect);
                group_bytes += bytes as usize;
            }
            _ => {}
        }
        if group_bytes >= PIPELINE_BYTES {
            compare_dumps(std::mem::take(&mut group), existing, target)?;
            group_bytes = 0;
        }
    }
    compare_dumps(group, existing, target)
}

fn names<'a>(suspects: &'a [&mut Compared]) -> impl Iterator<Item = &'a [u8]> {
    suspects.iter().map(|suspect| &suspect.key.name[..])
}

fn compare_dumps(suspects: Vec<&mut Compared>, existing: Existing, target: &mut Target) -> ToolResult<()> {
    let limits = EncodingLimits::from_config(&Config::default());
    let payloads = target.call_for_each(&[b"DUMP"], names(&suspects))?;
    for (Compared { key, state, falls }, payload) in suspects.into_iter().zip(payloads) {
        let OldValue::Comparable(old) = &key.value else { unreachable!("only these keys are suspects") };
        let difference = match payload {
            Value::Nil => {
                *state = State::Missing;
                continue;
            }
            Value::Bytes(current) if *old == current => None,
            Value::Bytes(current)
                if let Some((old, new)) = decode(old, &limits).zip(decode(&current, &limits)) =>
            {
                *falls = integers::find_falls(&old, &new, existing);
                has_changed(&old, &new, existing).then_some(Difference::Contents)
            }
            _ => Some(Difference::Unknown),
        };
        match difference {
            _ if key.has_ttl => {}
            Some(difference) => *state = State::Conflict(difference),
            None if matches!(state, State::Conflict(Difference::Ttl)) => {}
            None => *state = State::Equal,
        }
    }
    Ok(())
}

fn decode(payload: &[u8], limits: &EncodingLimits) -> Option<Entry> {
    if !dump::verify(payload, PayloadChecksum::Verify) {
        return None;
    }
    dump::restore(payload, b"", None, limits).ok()?
}

/// Equal contents can have different payloads, by encoding or by order. An integer string that has grown and
/// is kept counts as unchanged, because it hands out no ID twice.
fn has_changed(old: &Entry, current: &Entry, existing: Existing) -> bool {
    if [old, current].map(value::entry_type) != [ValueType::String; 2] {
        return value_digest(old) != value_digest(current);
    }
    match (string::as_int(old), string::as_int(current)) {
        (Some(old), Some(current)) if existing != Existing::Replace => current < old,
        // Two digests of a small string would take longer than the rest of its comparison.
        _ => string::bytes(old, &mut Digits::default()) != string::bytes(current, &mut Digits::default()),
    }
}
