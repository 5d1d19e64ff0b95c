//! Cluster consensus: the Raft groups of a node and the cluster topology that they replicate.
//!
//! Apart from the WAL and the node's files, this code is a set of deterministic state machines without I/O,
//! threads or clocks. The server's Raft thread drives them and carries their messages, the WAL thread
//! persists their logs, and the main thread executes commands. See `docs/design/cluster.md`.
//!
//! [`multi_raft::MultiRaft`] is the entry point, and [`topology::Topology`] is the state that all nodes
//! share. The writes in a shard's log are opaque bytes: this crate knows no keyspace, client or socket.
//!
//! - `ids`: the identifier types.
//! - `topology`: nodes, shards and slot owners, with slot migration, cluster merge and the JSON encoding.
//! - `raft_group`: this node's member of one Raft group.
//! - `multi_raft`: all Raft groups of this node, reconciled with the topology.
//! - `meet`: the `CLUSTER MEET` protocol.
//! - `formation`: creating and joining a cluster through `cluster-seeds`.
//! - `address_book`: finds nodes whose address has changed.
//! - `health`: the state of every group, derived from the reports of the nodes.
//! - `fan_out`: requests that cover the keys of all shards.
//! - `message`: the node-to-node wire format. `byte_string`: binary data in JSON.
//! - `wal`, `node_file`: the persistent state.
//! - `timing`: the option from which the timeouts derive.
//! - `version`: the protocol and format versions.
//! - `sim`: a deterministic simulator for `raft_group`, built only for tests.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::disallowed_methods))] // Tests may use `Path::exists`.

pub mod address_book;
pub mod byte_string;
pub mod fan_out;
#[cfg(test)]
mod format_tests;
pub mod formation;
pub mod health;
pub mod ids;
#[cfg(any(test, feature = "test-util"))]
pub mod linearizability;
pub mod meet;
pub mod message;
pub mod multi_raft;
pub mod node_file;
pub mod raft_group;
#[cfg(test)]
mod sim;
pub mod timing;
pub mod topology;
pub mod version;
pub mod wal;
