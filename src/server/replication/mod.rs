//! Connects the replication state to clients, persistence and the network, for both roles.

pub(crate) mod failover;
mod handover;
pub(crate) mod primary;
pub(crate) mod replica;
