//! Tests that drive a complete `Server` without sockets.
//!
//! - `aof`: normal AOF operation and disk errors. Also defines the shared `TestEnv`.
//! - `aof_durability`: blocked fsyncs, and restarts from the fsynced bytes alone.
//! - `aof_expiry`: loading an AOF after the TTLs in it have passed.
//! - `aof_faults`: crashes, leftover files and deleted directories.
//! - `aof_room`: rewrites, dumps and writes on a volume that is short of space.
//! - `cutover`: expiry, eviction and blocked commands in paused slots.
//! - `defrag`: active defragmentation must not change any reply.
//! - `health`: warnings, waits and the metrics for alerts.
//! - `metrics`: hot keys, big keys and indexing failures.
//! - `options`: the effects of `CONFIG SET`.
//! - `primary` and `replica`: the two sides of replication.
//! - `routing`: request routing in cluster mode.
//! - `shards`: client addresses, and the comparison of settings between shards.
//! - `versions`: commands that wait for the cluster version.

mod aof;
mod aof_durability;
mod aof_expiry;
mod aof_faults;
mod aof_journal;
mod aof_room;
mod cache_databases;
mod cutover;
mod defrag;
mod health;
mod metrics;
mod options;
mod primary;
mod read_dependencies;
mod replica;
mod routing;
mod shards;
pub(super) mod versions;
