//! How a command without keys runs in a sharded cluster, where no node has all the data.

use super::{CmdResult, Ctx, DataFn};
use crate::resp::Args;
use bytes::Bytes;
use std::rc::Rc;

/// Returns true if a key may be included in a result, or in one shard's partial result.
pub type KeyFilter = Rc<dyn Fn(&[u8]) -> bool>;

/// The nodes that take part in a command.
#[derive(Clone, Copy, Debug)]
pub enum ClusterScope {
    /// The command runs only on the node that receives it.
    Node,
    /// The command needs the keys of all shards but cannot combine their results, so it is rejected.
    Unsupported,
    /// The command runs on all shards.
    Shards(&'static Distributed),
    /// The command changes the definitions of search indexes, which are stored in the cluster topology. The
    /// handler has no access to keys. It runs on a copy of only the indexes and dictionaries that its first
    /// two arguments name, directly or by an alias. Of a dictionary, that copy has only the words among the
    /// arguments.
    Definitions {
        /// Returns a handler that every shard must run before the definitions change, or `None` if no
        /// preparation is needed. The handler produces no result to merge.
        prepare: fn(&Args<'_>) -> Option<DataFn>,
    },
    /// Like `Definitions`, for a command that creates the index that its first argument names. The flush of
    /// one shard cannot drop an index, so this command first drops one that all shards have flushed.
    NewIndex {
        /// Runs on every shard if the index exists, and fails unless a flush has emptied it there.
        check_flushed: DataFn,
    },
}

/// The two handlers of a command that runs on all shards: `part` computes a partial result on each shard, and
/// `merge` combines those results. Both see the original arguments, and both may return a
/// [task](super::task).
#[derive(Debug)]
pub struct Distributed {
    /// Computes the partial result for the keys that pass `Ctx::key_filter`, and writes it with `Reply::raw`.
    /// The result is sent between nodes, so changing its encoding changes the node protocol.
    pub part: DataFn,
    /// Writes the reply from all partial results. A shard can contribute several partial results, but each
    /// key is covered by only one partial result.
    pub merge: fn(&mut Ctx<'_>, &[Bytes]) -> CmdResult,
}

impl Distributed {
    /// Pairs the two handlers.
    pub const fn new(part: DataFn, merge: fn(&mut Ctx<'_>, &[Bytes]) -> CmdResult) -> Distributed {
        Distributed { part, merge }
    }
}

impl ClusterScope {
    /// Returns the handler that runs on each shard, if there is one.
    pub fn shard_handler(self, args: &Args<'_>) -> Option<DataFn> {
        match self {
            ClusterScope::Node | ClusterScope::Unsupported => None,
            ClusterScope::Shards(distributed) => Some(distributed.part),
            ClusterScope::Definitions { prepare } => prepare(args),
            ClusterScope::NewIndex { check_flushed } => Some(check_flushed),
        }
    }
}

/// The error for a partial result that [`Distributed::merge`] cannot decode.
pub const INVALID_PART: super::CmdError = super::CmdError::new(
    "ERR A shard sent a result that does not match the request; check that all nodes have the same options",
);
