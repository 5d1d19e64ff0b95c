//! Puts the options and users that are set for the whole cluster into effect. In HA mode, they travel in the
//! shard's log, and on shards in the topology. The state is in `cluster::settings`.
//!
//! - `options`: options that are set on the service port.
//! - `users`: changes of users.
//! - `stored_copy`: the file in which the node keeps those users for its next start.
//! - `declarations`: reads the node's own files again for ACL UNSET.
//! - `unknown_users`: limits the clients of a node that may have missed those changes.
//! - `shards`: the users and options in the topology of a sharded cluster.
//! - `standalone`, `overrides_file`: the overrides of a standalone server, and their file.

pub(super) mod declarations;
pub(super) mod options;
pub(super) mod overrides_file;
mod shards;
pub(super) mod standalone;
mod stored_copy;
pub(super) mod unknown_users;
pub(super) mod users;
