//! The pairs with the tag `pressure`: background work beside a slow disk, a full memory or a saturated
//! server. Each has its own options and sizes, and so its own servers.

use crate::actors::{self, ActorKind, Stage};
use crate::command_table::CommandTable;
use crate::datasets::{DATA_TYPES, Dataset};
use crate::disturbances::{DISTURBANCES, Disturbance};
use crate::draw::Draw;
use crate::options::{Feature, MemoryLimit, Options};
use crate::scenario::Scenario;
use std::time::Duration;

struct Pair {
    data_type: &'static str,
    len: usize,
    value_bytes: usize,
    features: &'static [Feature],
    memory_limit: Option<MemoryLimit>,
    actors: &'static [ActorKind],
    /// The name and the milliseconds.
    disturbance: Option<(&'static str, u64)>,
    phase_ms: u64,
}

const KEYS: Pair = Pair {
    data_type: "keys",
    len: 2_000,
    value_bytes: 16,
    features: &[],
    memory_limit: None,
    actors: &[],
    disturbance: None,
    phase_ms: 700,
};

const QUEUE: Pair = Pair { data_type: "list", len: 60_000, value_bytes: 1_000, ..KEYS };

const SLOW_SNAPSHOT: Option<(&str, u64)> = Some(("slow-snapshot", 2_000));

const fn limit(maxmemory_mb: usize, free_mb: usize, policy: &'static str) -> Option<MemoryLimit> {
    Some(MemoryLimit { maxmemory: maxmemory_mb << 20, free_bytes: free_mb << 20, policy })
}

/// A cache that is nearly full, at 75% of its container.
const CONTAINED: Pair = Pair {
    len: 22_000,
    value_bytes: 4_000,
    features: &[Feature::Container],
    memory_limit: limit(96, 4, "allkeys-lru"),
    actors: &[actors::full_cache],
    ..KEYS
};

const PAIRS: &[Pair] = &[
    // A snapshot must keep what is changed, overwritten, expired or evicted before the disk has taken it.
    Pair { actors: &[actors::plain_writer, actors::overwrites], disturbance: SLOW_SNAPSHOT, ..QUEUE },
    Pair { actors: &[actors::expiring_pages], disturbance: SLOW_SNAPSHOT, phase_ms: 1_200, ..QUEUE },
    Pair {
        len: 20_000,
        value_bytes: 4_000,
        memory_limit: limit(88, 8, "allkeys-lru"),
        actors: &[actors::full_cache],
        disturbance: SLOW_SNAPSHOT,
        ..KEYS
    },
    Pair {
        features: &[Feature::Replica],
        actors: &[actors::plain_writer],
        disturbance: Some(("slow-replica-snapshot", 1_000)),
        ..QUEUE
    },
    // A snapshot neither lifts `maxmemory` nor evicts keys.
    Pair {
        memory_limit: limit(68, 8, "noeviction"),
        actors: &[actors::full_cache],
        disturbance: SLOW_SNAPSHOT,
        ..QUEUE
    },
    Pair {
        len: 30_000,
        value_bytes: 980,
        memory_limit: limit(34, 1, "allkeys-lru"),
        disturbance: Some(("canceled-resync", 1_000)),
        ..KEYS
    },
    // A reader that goes away, and readers that never do.
    Pair {
        data_type: "sorted-set",
        len: 1_000_000,
        actors: &[actors::plain_writer],
        disturbance: Some(("canceled-resync", 60)),
        ..KEYS
    },
    Pair {
        data_type: "hash",
        len: 500_000,
        actors: &[actors::whole_value, actors::plain_writer],
        phase_ms: 2_000,
        ..KEYS
    },
    // Background work must keep up when the iterations of the event loop are long.
    Pair { len: 500_000, actors: &[actors::busy_scripts, actors::snapshot], phase_ms: 5_000, ..KEYS },
    Pair { actors: &[actors::busy_scripts, actors::short_lived_keys], phase_ms: 3_000, ..KEYS },
    Pair {
        features: &[Feature::Replica],
        actors: &[actors::busy_scripts, actors::small_writes],
        phase_ms: 4_000,
        ..KEYS
    },
    // The memory guard disconnects a stalled replica, and no other client.
    Pair { disturbance: Some(("canceled-resync", 3_000)), ..CONTAINED },
    // Large values replace small ones.
    Pair { len: 200_000, value_bytes: 400, phase_ms: 4_000, ..CONTAINED },
    // A cache as large as its container, and one that uploads must not empty.
    Pair { memory_limit: limit(128, 4, "allkeys-lru"), phase_ms: 4_000, ..CONTAINED },
    Pair { disturbance: Some(("stalled-uploads", 1_000)), ..CONTAINED },
    // No transaction or script is applied in part, and an undo loses no other write.
    Pair {
        features: &[Feature::Container, Feature::Aof],
        actors: &[actors::transfers],
        phase_ms: 3_000,
        ..KEYS
    },
];

pub fn pairs(commands: &CommandTable) -> Vec<Scenario> {
    PAIRS.iter().map(|pair| pair.scenario(commands).expect("the parts of a pair exist and fit")).collect()
}

impl Pair {
    fn scenario(&self, commands: &CommandTable) -> Option<Scenario> {
        let data_type = DATA_TYPES.iter().find(|data_type| data_type.name == self.data_type)?;
        let dataset = Dataset { data_type, len: self.len, value_bytes: self.value_bytes };
        let options = Options { memory_limit: self.memory_limit, ..Options::standalone(self.features) };
        let mut stage = Stage { draw: &mut Draw::Typical, dataset, options: &options, commands };
        let mut actors = vec![];
        for kind in self.actors {
            actors.extend(kind(&mut stage)?);
        }
        actors.extend(actors::bystanders(&options));
        let mut disturbances = vec![];
        if let Some((name, millis)) = self.disturbance {
            let kind = DISTURBANCES.iter().find(|kind| kind.name == name)?;
            disturbances.push(Disturbance { kind, duration: Duration::from_millis(millis) });
        }
        let pressure_phase = Some(Duration::from_millis(self.phase_ms));
        Some(Scenario { dataset, options, actors, disturbances, pressure_phase })
    }
}
