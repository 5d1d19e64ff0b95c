//! Closes the sessions that a leader change or a shutdown ends, without losing a reply that may be sent.

use super::{Sessions, service_clients};
use crate::cluster::ha::reader_port::reader_clients;
use crate::cluster::ha::session_move::CloseReason;
use crate::server::Server;
use crate::server::ha::reader_port::CANNOT_READ;
use aikv_clients::client::{BlockReason, Client, CloseMode, PortKind};
use aikv_cluster::ids::NodeId;
use aikv_db::client_id::ClientIndex;
use aikv_db::resp::reply::OutputPart;

/// A connection that has been silent for this long is quiet.
const QUIET_MS: u64 = 300;
/// After this much of a drain, a connection is closed between any two requests.
const CLOSE_BUSY_AFTER_MS: u64 = 3_000;

impl Server {
    /// Closes the REDIRECT target of a client that ends, if the cause may have spared that target: the
    /// failure of a follower, or a read that this node could not confirm. Must precede the end of tracking.
    pub(crate) fn on_client_ending(&mut self, index: ClientIndex) {
        let (service, Some(client)) = (self.cluster.service(), self.clients.get(index)) else { return };
        let Some(target) = self.tracking.get(client.id).and_then(|it| it.redirect) else { return };
        let follower_of = |id| service.relayed_by(id).map(|by| &by.node_id);
        if follower_of(client.id).is_some_and(|follower| follower_of(target) != Some(follower))
            || (client.conn.is_reader() && self.cluster.read_rounds().has_timed_out())
        {
            self.with_sessions(|sessions| sessions.close_redirect_target(index));
        }
    }
}

impl Sessions<'_> {
    /// Closes the quiet connections that `node_id` relays. That node has been draining for `drain_ms`.
    pub(crate) fn close_quiet_clients(&mut self, node_id: &NodeId, drain_ms: u64) {
        let service = self.cluster.service();
        let is_due = |client: &&Client| {
            service.relayed_by(client.id).is_some_and(|by| by.node_id == *node_id)
                && self.is_quiet(client, drain_ms)
        };
        for index in
            service_clients(self.clients).filter(is_due).map(|client| client.index).collect::<Vec<_>>()
        {
            self.close_service_client(index, CloseReason::Drain);
        }
    }

    /// Closes the quiet connections of the reader port. This node has been draining for `drain_ms`.
    pub(crate) fn close_quiet_readers(&mut self, drain_ms: u64) {
        let quiet = reader_clients(self.clients).filter(|client| self.is_quiet(client, drain_ms));
        for index in Vec::from_iter(quiet.map(|client| client.index)) {
            self.close_with_redirect_target(index, CloseMode::AfterReply);
        }
    }

    fn is_quiet(&self, client: &Client, drain_ms: u64) -> bool {
        let is_in_transaction = client.multi.is_some() || self.blocked.watching(client.id).is_some();
        let silent_ms = self.now.ms_since(client.info.last_active_at);
        if is_in_transaction || client.has_pending_input() || client.has_held_output() {
            return false;
        }
        match client.blocked.as_deref() {
            Some(reason) => matches!(reason, BlockReason::Keys(_)),
            // The blocked connections go first. A worker that has just popped a task may still need another
            // connection, which has been silent for a long time, to record that task.
            None => drain_ms >= CLOSE_BUSY_AFTER_MS || drain_ms.min(silent_ms) >= QUIET_MS,
        }
    }

    /// A closing client pops no element, and still gets the replies that it has not read.
    pub(super) fn close_service_client(&mut self, index: ClientIndex, reason: CloseReason) {
        self.cluster.service().relay_status().count_closed(reason);
        self.close_after_released_replies(index);
    }

    /// Disconnects the clients of the service port whose sessions have not moved. Their pending replies are
    /// sent first, except for replies that are held back, for example until a write commits.
    pub(in crate::server) fn close_service_clients(&mut self, reason: CloseReason) {
        let service = self.cluster.service();
        let mut indexes = Vec::new();
        for client in service_clients(self.clients) {
            indexes.push(client.index);
            // A follower counts its own connections at a leader change.
            if !matches!(reason, CloseReason::LeaderChange) || service.relayed_by(client.id).is_none() {
                service.relay_status().count_closed(reason);
            }
        }
        for index in indexes {
            self.close_after_released_replies(index);
        }
    }

    /// Closes a client at once. If it belongs to the service port, the relay still sends the replies that are
    /// not held, because its library would send each request without a reply again.
    /// A reader gets those replies too, and then an error for its next request, because some libraries hang
    /// after a bare close.
    pub(in crate::server) fn close_after_released_replies(&mut self, index: ClientIndex) {
        let is_open =
            |client: &&mut Client| client.conn.port != PortKind::Node && client.close != Some(CloseMode::Now);
        let mut mode = CloseMode::Now;
        if let Some(client) = self.clients.get_mut(index).filter(is_open) {
            let released = client.sendable_bytes(self.repl_stream.durable_offset());
            let is_reply_held = is_reply_at(client, released);
            client.reply.truncate(released);
            if client.conn.is_service() {
                self.cluster.service_mut().owed_replies.insert(client.id);
            } else if matches!(client.blocked.as_deref(), None | Some(BlockReason::Waiting(_))) {
                if is_reply_held || client.blocked.is_some() {
                    client.reply.error(CANNOT_READ.as_bytes());
                }
                mode = CloseMode::AfterReply;
            }
        }
        self.close_with_redirect_target(index, mode);
    }

    /// Closes a client because of an event in the cluster.
    pub(crate) fn close_with_redirect_target(&mut self, index: ClientIndex, mode: CloseMode) {
        self.effects.close_client(self.clients, index, mode);
        self.close_redirect_target(index);
    }

    /// The application watches only the target, and would otherwise keep its cache for good.
    fn close_redirect_target(&mut self, tracker: ClientIndex) {
        let Some(client) = self.clients.get(tracker) else { return };
        let target = self.tracking.get(client.id).and_then(|it| it.redirect);
        let target = target.filter(|id| self.is_own_target(client, *id));
        if let Some(index) = target.and_then(|id| self.open_index_of(id)) {
            self.close_after_released_replies(index);
        }
    }
}

/// Returns true if a reply, and not a push, certainly starts at `offset` of the client's pending output.
fn is_reply_at(client: &Client, offset: usize) -> bool {
    // In RESP2, a push looks like a reply.
    if offset >= client.reply.pending_bytes() || client.subscriptions.is_some() {
        return false;
    }
    let mut is_push = false;
    client.reply.for_each_part(offset..offset + 1, |part| match part {
        OutputPart::Shared(bytes) => is_push |= bytes.starts_with(b">"),
        OutputPart::Borrowed(bytes) => is_push |= bytes.starts_with(b">"),
    });
    !is_push
}
