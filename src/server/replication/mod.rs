//! Connects the replication state to clients, persistence and the network, for both roles.

pub mod failover;
pub mod primary;
pub mod replica;
