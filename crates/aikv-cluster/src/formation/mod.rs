//! Declarative bootstrap (`cluster-seeds`): how empty nodes create a cluster or join one without an
//! operator's command. An *empty* node has no Raft members yet. See `docs/design/bootstrap.md`.
//!
//! A node probes all of its seeds, waits for every reply and then decides. That is one [`Round`]. A probe
//! never changes an empty node, so the only writer of a node's state is the node itself.
//!
//! - `probe`: the request, the response, and the result of a round.
//! - `empty_node`: the decisions of a node that belongs to no cluster.
//! - `plan`: a proposed cluster, and its first topology and Raft members.
//! - `join`: how a member responds to a node that asks to join.
//! - `wait_reason`: the explanations for the operator.
//! - `plan_file`: the persistent state of an empty node.
//! - `seeds_file`: keeps a copied directory out of its original's cluster. Only these two parts do I/O.

mod empty_node;
mod join;
mod plan;
pub mod plan_file;
mod probe;
pub mod seeds_file;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
mod wait_reason;

pub use empty_node::{Decision, EmptyNode};
pub(crate) use join::provisional_member_id;
pub use join::{JoinDecision, Membership, provisional_members};
pub use plan::Plan;
pub(crate) use probe::JoinRequest;
pub use probe::{
    JoinStatus, NodeProfile, NodeState, ProbeRequest, ProbeResponse, Round, SeedReply, Settings,
};
pub use wait_reason::WaitReason;
