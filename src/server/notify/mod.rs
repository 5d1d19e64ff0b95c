//! Delivery of pushes: pub/sub messages, keyspace events, client-side caching invalidations and MONITOR
//! output. The `pubsub` and `tracking` modules determine the receivers, and `client::push` encodes the
//! messages.
//!
//! Entry points:
//! - Pub/sub: `publish_from_client`, `publish_from_node`, `end_subscriptions`, `end_moved_subscriptions`.
//! - Keyspace events: `notify_keyspace_event`, `notify_field_event`.
//! - Tracking: `remember_reads`, `track_change`, `broadcast_invalidations`, `limit_tracking_table`,
//!   `end_caching`, `end_tracking`.
//! - MONITOR: `feed_monitors`, `show_to_monitors`, `end_monitoring`.
//! - Between the commands of a client: `flush_pending_pushes`.

mod keyspace_events;
mod monitor;
mod pubsub;
#[cfg(test)]
mod tests;
pub(super) mod tracking;

use super::Server;
use aikv_clients::client::push::EncodedPush;
use aikv_clients::client::{Client, HeldReply};
use aikv_db::client_id::ClientIndex;
use aikv_db::command::spec::Flags;
use aikv_sys::log;

/// While sending a push, the server prefetches the client struct of the receiver this many positions ahead.
const PREFETCH_CLIENTS_AHEAD: usize = 8;
/// While sending a push, the server prefetches the output buffer of the receiver this many positions ahead.
const PREFETCH_BUFFERS_AHEAD: usize = 4;
/// Nothing is prefetched if a push has at most this many receivers. Such a small number of clients stays in
/// the CPU cache anyway, and prefetching them would add 5% to the cost of a PUBLISH.
const NO_PREFETCH_MAX_RECEIVERS: usize = 256;

impl Server {
    /// Sends a push to a client. If the client is checked out because its own command is running, the push
    /// follows the reply to that command.
    fn push_to(&mut self, index: ClientIndex, push: &mut EncodedPush<'_>) {
        let start = self.clients.push(index, push);
        if let Some(start) = start.filter(|_| self.repl_stream.is_holding_replies()) {
            self.holds().hold_push(index, start);
        }
    }

    /// Sends a push to many clients. Subscribers are mostly idle and not in the CPU cache, so they are
    /// prefetched.
    fn push_to_all(
        &mut self,
        indexes: impl Iterator<Item = ClientIndex> + Clone,
        push: &mut EncodedPush<'_>,
    ) {
        if indexes.size_hint().0 <= NO_PREFETCH_MAX_RECEIVERS {
            for index in indexes {
                self.push_to(index, push);
            }
            return;
        }
        let (mut clients, mut buffers) = (indexes.clone(), indexes.clone().skip(PREFETCH_BUFFERS_AHEAD));
        for index in clients.by_ref().take(PREFETCH_CLIENTS_AHEAD) {
            self.clients.prefetch(index);
        }
        for index in indexes {
            if let Some(index) = clients.next() {
                self.clients.prefetch(index);
            }
            if let Some(index) = buffers.next() {
                self.clients.prefetch_output(index);
            }
            self.push_to(index, push);
        }
    }

    /// Appends the pushes that were queued while the client was checked out. Called between its commands.
    #[inline]
    pub(super) fn flush_pending_pushes(&mut self, client: &mut Client) {
        if self.clients.has_pending_pushes() {
            self.append_pending_pushes(client);
        }
    }

    #[cold]
    fn append_pending_pushes(&mut self, client: &mut Client) {
        let start = client.output_end();
        let offset = match client.last_command {
            // The client is receiving a message that it published itself. Hold the message only until the
            // client's own writes are durable, because it depends on no other writes.
            Some(command) if command.has_flag(Flags::PUBSUB) => client.write_offset,
            _ => self.repl_stream.end_offset(),
        };
        let Some(pushes) = self.clients.take_pending_pushes(client.index) else {
            log::warn!(
                "Client id={} addr={} closed: pushes caused by its own command exceeded the output limit",
                client.id,
                client.conn.addr
            );
            self.clients.limit_stats.output_limit_disconnects += 1;
            return client.close_now();
        };
        for push in &pushes {
            push.write_to(client);
        }
        if client.output_end() > start {
            self.holds()
                .hold_output(client, HeldReply { output_offset: start, repl_offset: offset, wrote: false });
        }
    }
}
