//! Data files and the state of replication.
//!
//! [`rdb`] and [`aof`] implement the file formats. [`manager::Persistence`] decides when the files are
//! written, and borrows the dataset through a [`manager::PersistCtx`]. [`replication`] tracks the
//! replicas and the link to the primary.
//!
//! Every file is untrusted input, and data that was not loaded is never overwritten. This crate knows no
//! command handler, client or socket: the server executes the commands of an AOF, and moves replication data.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::disallowed_methods))] // Tests may use `Path::exists`.

pub mod aof;
pub mod contains;
pub mod history;
pub mod manager;
pub mod progress_bar;
pub mod rdb;
pub mod replication;
