//! Cluster consensus: the Raft groups of a node and the cluster topology that they replicate.
//!
//! Apart from the WAL and the node file, this code is a set of deterministic state machines without I/O,
//! threads or clocks. The server's Raft thread drives them and carries their messages, the WAL thread
//! persists their logs, and the main thread executes commands. See `docs/design/cluster.md`.
//!
//! - `topology`: nodes, shards and slot owners, with slot migration, cluster merge and the text encoding.
//! - `raft_group`: this node's member of one Raft group.
//! - `multi_raft`: all Raft groups of this node, reconciled with the topology.
//! - `message`: the node-to-node wire format.
//! - `wal`, `node_file`: the persistent state.
//! - `sim`: a deterministic simulator for `raft_group`, built only for tests.

pub mod disk;
pub mod group;
pub mod map;
pub mod packet;
pub mod peer;
pub mod seat;
#[cfg(test)]
mod sim;
pub mod transfer;
pub mod unite;
mod words;
