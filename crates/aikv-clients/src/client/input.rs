//! The memory of requests that have not run yet, for the memory guard and for the limit before AUTH.

use super::{AdmissionFlags, Client, ClientRole, Clients, CloseMode};
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::resp::QueryBuffer;
use aikv_sys::alloc::ledger::InputMemory;
use aikv_sys::alloc::spare_bytes;
use aikv_sys::alloc::thresholds::{ANONYMOUS_INPUT_BYTES, ORDINARY_INPUT_BYTES};
use aikv_sys::log;
use std::collections::BTreeMap;

/// Input of the clients that have not authenticated, which causes no eviction. An unfinished request is
/// small, but thousands of them would fill a container, so they share one budget.
#[derive(Default)]
pub(super) struct AnonymousInput {
    /// The oldest connection comes first.
    bytes: BTreeMap<ClientId, usize>,
    total: InputMemory,
}

impl AnonymousInput {
    pub(super) fn set(&mut self, id: ClientId, bytes: usize) {
        let old = if bytes == 0 { self.bytes.remove(&id) } else { self.bytes.insert(id, bytes) };
        self.total.set(self.total.bytes() + bytes - old.unwrap_or(0));
    }
}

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

    /// Returns the unused bytes of the query buffer whose requests are running.
    #[inline]
    pub fn spare_input_bytes(&self) -> usize {
        spare_bytes(self.buffer_stats.saved_query_capacity, self.buffer_stats.saved_query_len)
    }

    /// Frees the requests of a closed client now, instead of at the end of the iteration.
    pub fn discard_input(&mut self) {
        assert!(self.close == Some(CloseMode::Now), "no later request may run");
        self.query_buf = QueryBuffer::new();
        self.multi = None;
    }
}

impl Clients {
    /// Keeps the input of a client without authentication from causing evictions until its next batch.
    #[cold]
    pub fn count_anonymous_backlog(&mut self, index: ClientIndex) {
        let Some(client) = self.get(index) else { return };
        let (id, bytes) = (client.id, client.query_buf.memory_bytes());
        self.anonymous_input.set(id, 0);
        self.anonymous_backlog.set(id, bytes);
    }

    /// Counts the unfinished request of a client that began its batch without authentication, and closes the
    /// oldest holders beyond the budget.
    #[cold]
    pub fn limit_anonymous_input(&mut self, index: ClientIndex) {
        let Some(client) = self.get_mut(index) else { return };
        let (id, mut unfinished_bytes, mut backlog_bytes) = (client.id, 0, 0);
        if !client.is_authenticated() {
            if client.query_buf.has_more() {
                backlog_bytes = client.query_buf.memory_bytes();
            } else {
                client.query_buf.shrink();
                unfinished_bytes = client.query_buf.memory_bytes();
            }
        }
        self.anonymous_backlog.set(id, backlog_bytes);
        self.anonymous_input.set(id, unfinished_bytes);
        while self.anonymous_input.total.bytes() > ANONYMOUS_INPUT_BYTES
            && let Some((&oldest, _)) = self.anonymous_input.bytes.first_key_value()
        {
            self.anonymous_input.set(oldest, 0);
            self.close_anonymous(oldest);
        }
    }

    fn close_anonymous(&mut self, id: ClientId) {
        let Some(mut client) = self.check_out_by_id(id) else { return };
        // The client may have logged in while the server had no password.
        if !client.is_authenticated() {
            log::limited!(
                Warn,
                "input before AUTH",
                "Closing client from {}: too many connections have an unfinished request and no login. Block \
                 that address unless it is yours",
                client.conn.addr
            );
            self.limit_stats.query_limit_disconnects += 1;
            client.close_now();
            client.discard_input();
        }
        self.check_in(client);
    }

    /// Records that a client has more than [`ORDINARY_INPUT_BYTES`] of input.
    #[cold]
    pub(super) fn mark_large_input(&mut self, index: ClientIndex) {
        self.get_mut(index).expect("the client has input").set_check(AdmissionFlags::LARGE_INPUT, true);
        self.large_inputs.insert(index);
    }

    /// Frees the large requests that have run, and unmarks the clients whose input is ordinary again. A
    /// client that is checked out keeps its mark.
    pub fn prune_large_inputs(&mut self) {
        for index in std::mem::take(&mut self.large_inputs) {
            if let Some(client) = self.get_mut(index) {
                client.query_buf.compact();
                if client.input_bytes() <= ORDINARY_INPUT_BYTES {
                    client.set_check(AdmissionFlags::LARGE_INPUT, false);
                    continue;
                }
            }
            self.large_inputs.insert(index);
        }
    }

    /// Returns the clients that have much input, without visiting the others.
    pub fn with_large_input(&self) -> impl Iterator<Item = &Client> {
        self.large_inputs.iter().filter_map(|index| self.get(*index))
    }
}
