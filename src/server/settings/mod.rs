//! Puts the options and users that are set for the whole cluster into effect. In HA mode, they travel in the
//! shard's log, and on shards in the topology. The state is in `cluster::settings`.
//!
//! - `options`: options that are set on the service port.
//! - `users`: changes of users, and the node's stored copy of them.
//! - `unknown_users`: limits the clients of a node that has not caught up with those changes.
//! - `shards`: the users and options in the topology of a sharded cluster.

pub(super) mod options;
mod shards;
pub(super) mod unknown_users;
pub(super) mod users;
