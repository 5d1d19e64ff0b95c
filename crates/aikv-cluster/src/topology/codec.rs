//! JSON encoding of [`Topology`] and [`TopologyChange`], used in the metadata log, in its snapshots and
//! between nodes.
//!
//! The names of the fields and variants are persisted, so renaming one needs `#[serde(rename)]`. Unknown
//! fields are ignored, and a new field needs `#[serde(default)]`. See [`crate::version`] for the rules that
//! keep a rolling upgrade deterministic. Decoding validates slot numbers, because they are used as array
//! indexes.

use super::{Topology, TopologyChange, slots_in, to_ranges};
use crate::ids::{ShardId, SlotRange};
use aikv_sys::clock::UnixMs;
use aikv_sys::util::hash_slot::SLOTS;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};

macro_rules! json_codec {
    ($($name:ident),+) => {
        $(impl $name {
            /// Encodes the value as one line of JSON.
            pub fn encode(&self) -> String {
                serde_json::to_string(self).expect("all map keys are strings or integers")
            }

            /// Decodes the output of [`Self::encode`]. Returns `None` if the text is malformed or names an
            /// unknown variant.
            pub fn decode(text: &str) -> Option<$name> {
                serde_json::from_str(text).ok()
            }
        })+
    };
}

json_codec!(Topology, TopologyChange);

fn check_slot<E: Error>(slot: u16) -> Result<u16, E> {
    if slot < SLOTS { Ok(slot) } else { Err(E::custom("invalid slot")) }
}

/// Reads a slot number.
pub(super) fn slot<'de, D: Deserializer<'de>>(input: D) -> Result<u16, D::Error> {
    check_slot(u16::deserialize(input)?)
}

/// Reads a map whose keys are slot numbers.
pub(super) fn slot_map<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<BTreeMap<u16, T>, D::Error> {
    let map = BTreeMap::<u16, T>::deserialize(input)?;
    map.into_iter().map(|(slot, value)| Ok((check_slot::<D::Error>(slot)?, value))).collect()
}

/// Encodes a set of slots as a list of ranges.
pub(super) mod slot_set {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(slots: &BTreeSet<u16>, output: S) -> Result<S::Ok, S::Error> {
        to_ranges(slots.iter().copied()).serialize(output)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeSet<u16>, D::Error> {
        let ranges = Vec::<SlotRange>::deserialize(input)?;
        Ok(slots_in(&ranges).collect())
    }
}

/// Encodes the slot table as the ranges of each shard.
pub(super) mod slot_owners {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(owners: &[Option<ShardId>], output: S) -> Result<S::Ok, S::Error> {
        crate::topology::slots::ranges_by_owner(owners).serialize(output)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<Option<ShardId>>, D::Error> {
        let mut owners = vec![None; usize::from(SLOTS)];
        for (shard_id, ranges) in BTreeMap::<ShardId, Vec<SlotRange>>::deserialize(input)? {
            for slot in slots_in(&ranges) {
                owners[usize::from(slot)] = Some(shard_id);
            }
        }
        Ok(owners)
    }
}

/// Encodes a time as Unix milliseconds.
pub(super) mod unix_ms {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(time: &UnixMs, output: S) -> Result<S::Ok, S::Error> {
        time.as_ms().serialize(output)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<UnixMs, D::Error> {
        i64::deserialize(input).map(UnixMs::from_ms)
    }
}
