//! The state of the options and users that are set for the whole cluster. `server::settings` puts them into
//! effect.
//!
//! - `options`: the cluster's values of options, and the node's own values that they override.
//! - `changes`: proposes a change of users or options to the topology of a sharded cluster.
//! - `drift`: reports the settings in which the nodes of a shard, or the shards, differ.

pub(crate) mod changes;
pub(crate) mod drift;
pub(crate) mod options;
