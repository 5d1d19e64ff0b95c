//! Compares recovered keys with those that the target has now, and decides which are conflicts.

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
    value: OldValue,
}

enum OldValue {
    WithTtl,
    TooLarge,
    /// A payload like that of DUMP.
    Comparable(Vec<u8>),
}

/// The state of an [`OldKey`] on the target.
#[derive(Clone, Copy)]
pub(super) enum State {
    Missing,
    /// The key exists. It was meant to expire, so its contents do not matter.
    HadTtl,
    Equal,
    Conflict(Difference),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Difference {
    /// Both values are strings that hold integers.
    Integer {
        old: i64,
        current: i64,
    },
    Contents,
    Ttl,
    /// A value is too large, or cannot be read.
    Unknown,
}

pub(super) struct Compared {
    pub key: OldKey,
    pub state: State,
}

/// Collects keys of the target's selected database, so that their commands can be pipelined.
#[derive(Default)]
pub(super) struct Pipeline {
    keys: Vec<OldKey>,
    bytes: usize,
}

impl Pipeline {
    pub(super) fn push(&mut self, entry: &Entry) {
        let (name, bytes) = (entry.key(), value::memory_bytes(entry));
        let value = if entry.expiry().is_some() {
            OldValue::WithTtl
        } else if bytes > MAX_COMPARED_BYTES {
            OldValue::TooLarge
        } else {
            OldValue::Comparable(dump::dump(entry, Compression::Off))
        };
        self.bytes += bytes;
        let (footprint, collection) = (Footprint::of(entry), Collection::of(entry));
        self.keys.push(OldKey { name: name.to_vec(), footprint, collection, value });
    }

    pub(super) fn is_full(&self) -> bool {
        self.keys.len() >= PIPELINE_KEYS || self.bytes >= PIPELINE_BYTES
    }

    pub(super) fn compare(self, target: &mut Target) -> ToolResult<Vec<Compared>> {
        let ttls = target.call_for_each(&[b"PTTL"], self.keys.iter().map(|key| &key.name[..]))?;
        let mut results = Vec::with_capacity(self.keys.len());
        for (key, ttl) in self.keys.into_iter().zip(ttls) {
            let state = match (ttl, &key.value) {
                (Value::Error(error), _) => return Err(target.describe_rejected_key(&key.name, &error)),
                (Value::Int(-2), _) => State::Missing,
                (_, OldValue::WithTtl) => State::HadTtl,
                (Value::Int(-1), _) => State::Conflict(Difference::Unknown),
                _ => State::Conflict(Difference::Ttl),
            };
            results.push(Compared { key, state });
        }
        compare_values(&mut results, target)?;
        Ok(results)
    }
}

/// Clears or explains each presumed conflict whose values are small enough.
fn compare_values(results: &mut [Compared], target: &mut Target) -> ToolResult<()> {
    let suspects = Vec::from_iter(results.iter_mut().filter(|result| {
        matches!((result.state, &result.key.value), (State::Conflict(_), OldValue::Comparable(_)))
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
            compare_dumps(std::mem::take(&mut group), target)?;
            group_bytes = 0;
        }
    }
    compare_dumps(group, target)
}

fn names<'a>(suspects: &'a [&mut Compared]) -> impl Iterator<Item = &'a [u8]> {
    suspects.iter().map(|suspect| &suspect.key.name[..])
}

fn compare_dumps(suspects: Vec<&mut Compared>, target: &mut Target) -> ToolResult<()> {
    let limits = EncodingLimits::from_config(&Config::default());
    let payloads = target.call_for_each(&[b"DUMP"], names(&suspects))?;
    for (Compared { key, state }, payload) in suspects.into_iter().zip(payloads) {
        let OldValue::Comparable(old) = &key.value else { unreachable!("only these keys are suspects") };
        let difference = match payload {
            Value::Nil => {
                *state = State::Missing;
                continue;
            }
            Value::Bytes(current) => find_difference(old, &current, &limits),
            _ => Some(Difference::Unknown),
        };
        match difference {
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

/// Returns `None` if two payloads have equal contents. Their bytes can still differ, by encoding or by order.
fn find_difference(old: &[u8], current: &[u8], limits: &EncodingLimits) -> Option<Difference> {
    if old == current {
        return None;
    }
    let (Some(old), Some(current)) = (&decode(old, limits), &decode(current, limits)) else {
        return Some(Difference::Unknown);
    };
    if [old, current].map(value::entry_type) != [ValueType::String; 2] {
        return (value_digest(old) != value_digest(current)).then_some(Difference::Contents);
    }
    // Two digests of a small string would take longer than the rest of its comparison.
    if string::bytes(old, &mut Digits::default()) == string::bytes(current, &mut Digits::default()) {
        return None;
    }
    Some(match (string::as_int(old), string::as_int(current)) {
        (Some(old), Some(current)) => Difference::Integer { old, current },
        _ => Difference::Contents,
    })
}
