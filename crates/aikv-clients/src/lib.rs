//! The state of clients: buffers, blocking, permissions, subscriptions and tracked keys.
//!
//! [`client::Clients`] owns every [`client::Client`], and holds replies until their writes are durable.
//! [`acl`], [`pubsub`] and [`tracking`] refer to clients only by ID or index.
//!
//! A client that is checked out of `Clients` is absent from it until it is checked back in. This crate knows
//! no socket, data file or command handler.
#![forbid(unsafe_code)]

pub mod acl;
pub mod client;
mod pattern_index;
pub mod pubsub;
pub mod tracking;
