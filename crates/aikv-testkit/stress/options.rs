//! The server options of a scenario, and their arguments for each kind of server.

use crate::draw::Draw;
use std::fmt;

/// An option that is on or off.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// The shipped `config.toml`, or its equivalent on Redis.
    Aof,
    Replica,
    IoThreads,
    UnixSocket,
    Tls,
    Compression,
    Tier,
    /// AiKv sees a cgroup of [`CONTAINER_MB`]. Nothing enforces that limit, so the control survives.
    Container,
}

pub const CONTAINER_MB: u64 = 128;

impl Feature {
    pub fn name(self) -> &'static str {
        match self {
            Feature::Aof => "aof",
            Feature::Replica => "replica",
            Feature::IoThreads => "io-threads",
            Feature::UnixSocket => "unix-socket",
            Feature::Tls => "tls",
            Feature::Compression => "compression",
            Feature::Tier => "tier",
            Feature::Container => "container",
        }
    }
}

#[derive(Clone, Copy)]
pub struct MemoryLimit {
    pub maxmemory: usize,
    /// The part of `maxmemory` that the dataset leaves free, at least.
    pub free_bytes: usize,
    pub policy: &'static str,
}

/// The usual policies appear twice.
const POLICIES: &[&str] = &[
    "noeviction",
    "noeviction",
    "allkeys-lru",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-lfu",
    "allkeys-random",
    "volatile-lru",
    "volatile-lfu",
    "volatile-random",
    "volatile-ttl",
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    Standalone,
    /// Three nodes with `cluster-mode ha`. A control has one server instead.
    Ha,
}

#[derive(Clone)]
pub struct Options {
    pub topology: Topology,
    pub features: Vec<Feature>,
    pub memory_limit: Option<MemoryLimit>,
    /// The hard limit for the output buffer of a replica.
    pub replica_buffer_mb: usize,
}

impl Options {
    pub fn standalone(features: &[Feature]) -> Options {
        let (topology, features) = (Topology::Standalone, features.to_vec());
        Options { topology, features, memory_limit: None, replica_buffer_mb: 256 }
    }

    pub fn draw(draw: &mut Draw, topology: Topology, dataset_bytes: usize) -> Options {
        let memory_limit = draw.chance(0.35).then(|| {
            let free_bytes = draw.within(8 << 20..=64 << 20);
            MemoryLimit { maxmemory: dataset_bytes + free_bytes, free_bytes, policy: draw.pick(POLICIES) }
        });
        let standalone = if topology == Topology::Standalone { 1.0 } else { 0.0 };
        let limited = if memory_limit.is_some() { 1.0 } else { 0.0 };
        let chances = [
            (Feature::Aof, 0.7 * standalone),
            (Feature::Replica, 0.35 * standalone),
            (Feature::IoThreads, 0.15),
            (Feature::UnixSocket, 0.15 * standalone),
            (Feature::Tls, 0.1 * standalone),
            (Feature::Compression, 0.25 * limited),
            (Feature::Tier, 0.55 * limited),
        ];
        let features = chances.iter().filter(|(_, chance)| draw.chance(*chance)).map(|(feature, _)| *feature);
        Options {
            topology,
            features: features.collect(),
            memory_limit,
            replica_buffer_mb: draw.within(32..=256),
        }
    }

    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub fn has_replica(&self) -> bool {
        self.has(Feature::Replica)
    }

    /// Returns true if clients may have to wait for compression or for the tier.
    pub fn has_cold_values(&self) -> bool {
        self.memory_limit.is_some() && (self.has(Feature::Compression) || self.has(Feature::Tier))
    }

    pub fn names(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.features.iter().map(|feature| feature.name()).collect();
        if let Some(limit) = self.memory_limit {
            names.extend(["maxmemory", limit.policy]);
        }
        names.extend((self.topology == Topology::Ha).then_some("ha-mode"));
        names
    }

    /// Returns the arguments that all servers understand, except for addresses.
    pub fn common_args(&self) -> String {
        // The default save points would start a snapshot during an unrelated pair.
        let mut args = "--save 3600 1 --enable-debug-command yes --repl-diskless-sync-delay 0".to_owned();
        args += &format!(" --client-output-buffer-limit replica {}mb 0 0", self.replica_buffer_mb);
        if let Some(MemoryLimit { maxmemory, policy, .. }) = self.memory_limit {
            args += &format!(" --maxmemory {maxmemory} --maxmemory-policy {policy}");
        }
        if self.has(Feature::IoThreads) {
            args += " --io-threads 2";
        }
        args
    }

    /// Returns the arguments for the optimizations of AiKv that are off by default.
    pub fn cold_value_args(&self) -> String {
        let mut args = String::new();
        if self.has_cold_values() && self.has(Feature::Compression) {
            args += " --value-compression yes";
        }
        if self.has_cold_values() && self.has(Feature::Tier) {
            args += " --tier-max-size 2gb";
        }
        args
    }
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}]", self.names().join(", "))?;
        if let Some(limit) = self.memory_limit {
            write!(f, ", maxmemory {} MiB", limit.maxmemory >> 20)?;
        }
        if self.has_replica() {
            write!(f, ", replica buffer {} MiB", self.replica_buffer_mb)?;
        }
        Ok(())
    }
}
