//! The cursors of FT.AGGREGATE and FT.HYBRID. A cursor is an aggregation that waits for FT.CURSOR READ.
//!
//! Cursors belong to one node, and are neither saved nor replicated. While a client reads from a cursor, the
//! cursor is temporarily removed from `Cursors`.

use super::IndexId;
use super::aggregation::Aggregation;
use crate::budget::{Budget, NoTemporaryMemory};
use aikv_collections::hash::hash_bytes;
use aikv_sys::util::digest::sha1_hex;
use std::collections::BTreeMap;

/// The ID that clients see. An ID is never 0, because 0 in a reply marks the end of the result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CursorId(pub i64);

/// The options of WITHCURSOR.
#[derive(Clone, Copy, Debug)]
pub struct CursorOptions {
    /// The number of rows in one reply.
    pub page_rows: usize,
    /// MAXIDLE: the cursor expires after this time without a read.
    pub max_idle_ms: u64,
    /// The time limit of each read. `None` sets no limit.
    pub timeout_ms: Option<u64>,
}

/// An unfinished aggregation that FT.CURSOR READ continues.
pub struct Cursor {
    /// The source of the remaining rows.
    pub aggregation: Aggregation,
    /// The page size and the time limits.
    pub options: CursorOptions,
}

struct IdleCursor {
    cursor: Cursor,
    expiry_unix_ms: i64,
}

/// The cursors that are waiting for their next read.
#[derive(Default)]
pub struct Cursors {
    idle: BTreeMap<CursorId, IdleCursor>,
    allocated: i64,
}

impl Cursors {
    /// Returns an unpredictable ID of 52 bits, which JavaScript can represent. An ID from before a restart or
    /// from another node therefore matches no cursor.
    pub fn allocate_id(&mut self, now_unix_ms: i64) -> CursorId {
        self.allocated += 1;
        // The digest hides the secret seed of the hash function.
        let hash = hash_bytes([self.allocated, now_unix_ms].map(i64::to_le_bytes).as_flattened());
        let digits = sha1_hex(&hash.to_le_bytes()).map(|digit| char::from(digit).to_digit(16).unwrap_or(0));
        CursorId(digits[..13].iter().fold(0, |id, digit| id << 4 | i64::from(*digit)).max(1))
    }

    /// Adds `bytes` to the memory of an aggregation that is about to be stored as a cursor.
    ///
    /// # Errors
    /// Fails if the cursors would hold more than half of the limit for temporary memory. The other half keeps
    /// queries working while abandoned cursors wait for their expiry.
    pub fn reserve(
        &self,
        aggregation: &mut Aggregation,
        bytes: usize,
        budget: &Budget,
    ) -> Result<(), NoTemporaryMemory> {
        let own_bytes = aggregation.memory.bytes() + bytes;
        let others = self.idle.values().map(|idle| idle.cursor.aggregation.memory.bytes());
        if bytes > 0 && own_bytes + others.sum::<usize>() > budget.memory_limit() / 2 {
            return Err(NoTemporaryMemory);
        }
        aggregation.memory.set(own_bytes);
        Ok(())
    }

    /// Stores a cursor until its next read, and starts its idle time.
    pub fn insert(&mut self, id: CursorId, mut cursor: Cursor, now_unix_ms: i64) {
        cursor.aggregation.close_view();
        let expiry_unix_ms = now_unix_ms.saturating_add_unsigned(cursor.options.max_idle_ms);
        self.idle.insert(id, IdleCursor { cursor, expiry_unix_ms });
    }

    /// Removes and returns a cursor, provided that it belongs to `index`. A cursor of another index is
    /// refused, because the ACL check covers only the index that the command names.
    pub fn take(&mut self, id: CursorId, index: IndexId, now_unix_ms: i64) -> Option<Cursor> {
        self.idle
            .get(&id)
            .filter(|idle| idle.cursor.aggregation.index() == index && idle.expiry_unix_ms > now_unix_ms)?;
        self.idle.remove(&id).map(|idle| idle.cursor)
    }

    /// Returns the number of idle cursors of all indexes.
    pub fn len(&self) -> usize {
        self.idle.len()
    }

    /// Returns true if no cursor is idle.
    pub fn is_empty(&self) -> bool {
        self.idle.is_empty()
    }

    /// Returns the number of idle cursors of one index. Visits every cursor.
    pub fn count_of(&self, index: IndexId) -> usize {
        self.idle.values().filter(|idle| idle.cursor.aggregation.index() == index).count()
    }

    /// Closes the cursors that have been idle for too long, and returns their number.
    pub fn expire(&mut self, now_unix_ms: i64) -> usize {
        let before = self.idle.len();
        self.idle.retain(|_, idle| idle.expiry_unix_ms > now_unix_ms);
        before - self.idle.len()
    }

    pub(super) fn close_all_of(&mut self, index: IndexId) {
        self.idle.retain(|_, idle| idle.cursor.aggregation.index() != index);
    }
}
