//! FT.DROPINDEX DD on a large index. The command deletes the documents in steps and then drops the index.
//!
//! Other clients and the replicas see the documents disappear gradually. If the connection breaks or the
//! server stops accepting writes, the deletion stops. The index and its remaining documents then stay, and
//! the client can repeat the command.

use super::manage::{Documents, del_commands, drop_now};
use super::{build_index, index_entry};
use aikv_db::command::task::{Progress, Task};
use aikv_db::command::{CmdError, Ctx};
use aikv_db::search::{Goal, IndexId, Readiness, delete_keys};
use aikv_search::index::DocId;

/// An index with at most this many documents is dropped with its documents in one atomic step.
const MAX_ATOMIC_DOCUMENTS: usize = 250;
/// The work of deleting a key and removing its document.
const DOCUMENT_WORK: usize = 400;

const INTERRUPTED: CmdError = CmdError::new(
    "ERR The server stopped accepting writes before all documents were deleted; repeat the command",
);

pub(super) struct Deletion {
    id: IndexId,
    last: Option<DocId>,
    /// Number of documents that later steps may still delete, or `None` until the index is ready. Without
    /// this limit, clients that keep adding documents could prevent the command from finishing.
    remaining: Option<usize>,
}

/// Returns true on a primary whose writes are not paused. Only such a server deletes expired keys on its own,
/// so checking the expire policy is enough.
fn accepts_writes(ctx: &Ctx<'_>) -> bool {
    ctx.ks.expire_policy.deletes_on_access()
}

impl Deletion {
    /// Returns `None` if the index must be dropped at once.
    pub(super) fn new(ctx: &Ctx<'_>, id: IndexId) -> Option<Deletion> {
        let entry = ctx.search.get(id)?;
        let is_large = entry.index().len() > MAX_ATOMIC_DOCUMENTS
            || (entry.is_building() && ctx.ks.db(ctx.db).len() > MAX_ATOMIC_DOCUMENTS);
        (is_large && accepts_writes(ctx) && !ctx.is_applying).then_some(Deletion {
            id,
            last: None,
            remaining: None,
        })
    }
}

impl Task for Deletion {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        if !accepts_writes(ctx) {
            return Err(INTERRUPTED);
        }
        if build_index(ctx, self.id, Goal::Complete)? == Readiness::Building {
            return Ok(Progress::Pending);
        }
        let entry = index_entry(ctx, self.id)?;
        // Stop if SWAPDB has moved the index to another database. The DEL commands would still apply to the
        // client's database, where they would delete the wrong keys.
        if entry.db() != ctx.db {
            return Err(super::INDEX_DROPPED);
        }
        let index = entry.index();
        let remaining = self.remaining.get_or_insert(index.len());
        let count = ctx.search.step_work().div_ceil(DOCUMENT_WORK).min(*remaining);
        // Documents move to lower IDs while the index shrinks.
        let first = index.next_document(self.last).or_else(|| index.next_document(None));
        let ids = std::iter::successors(first, |id| index.next_document(Some(*id)));
        let ids = ids.take(count).inspect(|id| self.last = Some(*id));
        let keys: Vec<_> = ids.map(|id| index.key(id).to_vec()).collect();
        // A transaction cannot pause, and dropping the index is cheaper than removing each document.
        if keys.is_empty() || ctx.search.is_deferring() {
            return drop_now(ctx, self.id, Documents::Delete).map(|_| Progress::Done);
        }
        *remaining -= keys.len();
        let deleted = delete_keys(ctx.ks, ctx.db, keys);
        ctx.propagate.extend(del_commands(ctx.config, &deleted));
        Ok(Progress::Pending)
    }
}
