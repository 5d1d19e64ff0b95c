//! The memory of requests that have not run yet, for the memory guard.

use super::{Client, ClientRole, CloseMode};
use aikv_db::resp::QueryBuffer;

impl Client {
    /// Returns the received bytes that [`Client::discard_input`] would free. The input of a replication link
    /// does not count, because it must not be dropped. Nor does that of a closed client, whose session may be
    /// moving to another node.
    pub fn input_bytes(&self) -> usize {
        if !matches!(self.role, ClientRole::Normal | ClientRole::Monitor)
            || self.close == Some(CloseMode::Now)
        {
            return 0;
        }
        self.query_buf.pending_bytes() + self.multi.as_ref().map_or(0, |multi| multi.queue.used_bytes())
    }

    /// Returns the memory of the input that the ledger does not have as unsent output. A big argument has its
    /// whole allocation from its first byte on.
    pub fn input_memory_bytes(&self) -> usize {
        let queued_bytes = self.multi.as_ref().map_or(0, |multi| multi.queue.memory_bytes());
        let bytes = self.query_buf.memory_bytes() + self.query_buf.big_rounding_bytes() + queued_bytes;
        bytes.saturating_sub(self.buffer_stats.delayed_input.bytes())
    }

    /// Returns the bytes that would exist twice for a moment if `more_bytes` of requests arrived.
    pub fn input_bytes_copied_by(&self, more_bytes: usize) -> usize {
        let queued_bytes = self.multi.as_ref().map_or(0, |multi| multi.queue.bytes_copied_by(more_bytes));
        self.query_buf.bytes_copied_by(more_bytes) + queued_bytes
    }

    /// Frees the requests of a closed client now, instead of at the end of the iteration.
    pub fn discard_input(&mut self) {
        assert!(self.close == Some(CloseMode::Now), "no later request may run");
        self.query_buf = QueryBuffer::new();
        self.multi = None;
    }
}
