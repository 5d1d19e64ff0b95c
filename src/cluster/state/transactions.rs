//! Tracks the topology changes that a transaction makes. Its EXEC reply waits for their results.

use crate::cluster::reset::ResetRequest;
use aikv_cluster::ids::Term;
use aikv_cluster::topology::TopologyChange;
use aikv_db::client_id::ClientId;
use aikv_db::command::error::CmdError;
use aikv_db::propagation::ReplOffset;
use aikv_db::resp::{Reply, ReplyMark};

const CANNOT_WAIT: CmdError = CmdError::new(
    "ERR The cluster topology cannot be changed by a script, or by a transaction that runs a script",
);
const RESET_NOT_ALONE: CmdError = CmdError::new(
    "ERR CLUSTER RESET cannot share a transaction with commands that access data or change the topology",
);

/// The changes that the running transaction has made so far.
pub(crate) struct OpenTransaction {
    /// The start of the EXEC reply.
    start: ReplyMark,
    accesses_data: bool,
    pub changes: Vec<TopologyChange>,
    /// Set if the transaction has run `CLUSTER RESET`. Such a transaction may make no other topology change.
    pub reset: Option<ResetRequest>,
    /// For each change, the offset in the EXEC reply at which the change's result must be inserted.
    pub result_offsets: Vec<usize>,
}

/// The state of the shard at the time when a transaction accessed keys.
#[derive(Clone, Copy)]
pub(crate) struct DataAccess {
    /// The term in which this node was primary, or `None` on a replica.
    pub term: Option<Term>,
    pub end_offset: ReplOffset,
}

/// An EXEC reply without the results of its topology changes.
pub(crate) struct DeferredReply {
    pub client_id: ClientId,
    pub bytes: Vec<u8>,
    /// See [`OpenTransaction::result_offsets`].
    pub result_offsets: Vec<usize>,
    pub data_access: Option<DataAccess>,
}

#[derive(Default)]
pub(crate) struct Transactions {
    open: Option<OpenTransaction>,
}

impl Transactions {
    /// Starts to collect the changes of a transaction whose reply starts at `start`.
    pub(crate) fn begin(&mut self, start: ReplyMark, accesses_data: bool) {
        let (changes, result_offsets) = (Vec::new(), Vec::new());
        self.open = Some(OpenTransaction { start, accesses_data, changes, reset: None, result_offsets });
    }

    /// Adds a change whose result belongs at the current end of `reply`.
    ///
    /// # Errors
    /// Fails if [`Transactions::begin`] was not called, or if the transaction already contains a reset.
    pub(crate) fn record(&mut self, change: TopologyChange, reply: &Reply) -> Result<(), CmdError> {
        let open = self.open.as_mut().ok_or(CANNOT_WAIT)?;
        if open.reset.is_some() {
            return Err(RESET_NOT_ALONE);
        }
        open.changes.push(change);
        open.result_offsets.push(reply.bytes_since(open.start));
        Ok(())
    }

    /// Adds a `CLUSTER RESET` whose result belongs at the current end of `reply`.
    ///
    /// # Errors
    /// Fails if the transaction accesses data or changes the topology, because the node would leave the
    /// cluster before the transaction's other effects have committed.
    pub(crate) fn record_reset(&mut self, request: ResetRequest, reply: &Reply) -> Result<(), CmdError> {
        let open = self.open.as_mut().ok_or(CANNOT_WAIT)?;
        if open.accesses_data || !open.result_offsets.is_empty() {
            return Err(RESET_NOT_ALONE);
        }
        open.reset = Some(request);
        open.result_offsets.push(reply.bytes_since(open.start));
        Ok(())
    }

    /// Returns true if the running transaction has executed `CLUSTER RESET`.
    pub(crate) fn has_reset(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.reset.is_some())
    }

    /// Ends the transaction. Returns `None` if it made no change.
    pub(crate) fn end(&mut self) -> Option<OpenTransaction> {
        self.open.take().filter(|open| !open.result_offsets.is_empty())
    }
}
