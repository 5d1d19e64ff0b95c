//! The dataset, and the framework through which commands reach it.
//!
//! [`keyspace::Keyspace`] owns the databases, whose entries hold the types of [`value`]. [`search::Catalog`]
//! keeps the indexes up to date with them. A data command receives a [`command::Ctx`], writes a
//! [`resp::Reply`] and charges its cost to a [`budget::Budget`]. Its write is encoded once, into the
//! [`propagation::ReplStream`].
//!
//! Expire times change only through `Keyspace`, and each write calls `Keyspace::record_write` once. This
//! crate knows no connection, data file, Lua or Raft.
#![forbid(unsafe_code)]

pub mod budget;
pub mod client_id;
pub mod command;
pub mod handle;
pub mod keyspace;
pub mod propagation;
pub mod resp;
pub mod search;
pub mod stats;
pub mod value;
