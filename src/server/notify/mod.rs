//! Delivery of pushes: pub/sub messages, keyspace events, client-side caching invalidations and MONITOR
//! output. The `pubsub` and `tracking` modules determine the receivers, and `client::push` encodes the
//! messages.
//!
//! The work is done by a [`Notifier`], which runs no command and changes no key.

mod keyspace_events;
mod monitor;
mod pubsub;
#[cfg(test)]
mod tests;
pub(super) mod tracking;

pub(super) use keyspace_events::names_key;

use super::Server;
use super::effects::Effects;
use super::exec::held_replies::Holds;
use super::exec::state::ExecutionUnit;
use crate::cluster::Cluster;
use crate::lifecycle::Lifecycle;
use aikv_clients::client::push::EncodedPush;
use aikv_clients::client::{Client, Clients, HeldReply};
use aikv_clients::pubsub::Pubsub;
use aikv_clients::tracking::Tracking;
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_db::command::spec::Flags;
use aikv_db::keyspace::change_log::{ChangeKind, KeyspaceChange};
use aikv_db::propagation::ReplStream;
use aikv_sys::alloc::headroom::MemoryGuard;
use aikv_sys::clock::CachedClock;
use aikv_sys::log;
use aikv_sys::util::rng::Rng;

/// While sending a push, the server prefetches the client struct of the receiver this many positions ahead.
const PREFETCH_CLIENTS_AHEAD: usize = 8;
/// While sending a push, the server prefetches the output buffer of the receiver this many positions ahead.
const PREFETCH_BUFFERS_AHEAD: usize = 4;
/// Nothing is prefetched if a push has at most this many receivers. Such a small number of clients stays in
/// the CPU cache anyway, and prefetching them would add 5% to the cost of a PUBLISH.
const NO_PREFETCH_MAX_RECEIVERS: usize = 256;

/// The parts of the server that the delivery of pushes can access.
pub(super) struct Notifier<'a> {
    clients: &'a mut Clients,
    pubsub: &'a mut Pubsub,
    tracking: &'a mut Tracking,
    unit: &'a mut ExecutionUnit,
    rng: &'a mut Rng,
    repl_stream: &'a ReplStream,
    cluster: &'a Cluster,
    lifecycle: &'a Lifecycle,
    guard: &'a MemoryGuard,
    config: &'a Config,
    time: &'a CachedClock,
}

impl Server {
    #[inline]
    pub(super) fn notifier(&mut self) -> Notifier<'_> {
        Notifier {
            clients: &mut self.clients,
            pubsub: &mut self.pubsub,
            tracking: &mut self.tracking,
            unit: &mut self.unit,
            rng: &mut self.keyspace.rng,
            repl_stream: &self.repl_stream,
            cluster: &self.cluster,
            lifecycle: &self.lifecycle,
            guard: &self.memory.guard,
            config: &self.config,
            time: &self.time,
        }
    }

    /// Appends the pushes that were queued while the client was checked out. Called between its commands.
    #[inline]
    pub(super) fn flush_pending_pushes(&mut self, client: &mut Client) {
        if self.clients.has_pending_pushes() {
            self.notifier().append_pending_pushes(client);
        }
    }

    /// Ends a client's MONITOR feed, subscriptions, tracking and watches.
    pub(super) fn end_observing(&mut self, client: &mut Client) {
        let (mut notifier, mut effects) = (self.notifier(), Effects::default());
        notifier.end_feeds(client, &mut effects);
        notifier.end_tracking(client, &mut effects);
        self.blocked.unwatch(client.id);
        effects.refresh_change_observers();
        self.apply_effects(effects);
    }
}

impl Notifier<'_> {
    fn holds(&mut self) -> Holds<'_> {
        Holds { clients: self.clients, unit: self.unit, repl_stream: self.repl_stream }
    }

    /// Sends the invalidations and the keyspace events for one change.
    pub(super) fn notify_change(&mut self, change: &KeyspaceChange) {
        if !self.tracking.is_empty() {
            self.track_change(change);
        }
        match change {
            KeyspaceChange::Key { kind: ChangeKind::Silent | ChangeKind::MetadataOnly, .. } => {}
            KeyspaceChange::Key { db, key, event, .. } => self.notify_keyspace_event(*db, key, *event),
            KeyspaceChange::Fields { db, key, event, fields } => {
                self.notify_field_event(*db, key, *event, fields)
            }
            KeyspaceChange::Flush(_) | KeyspaceChange::Trim(_) | KeyspaceChange::Swap(..) => {}
        }
    }

    /// Ends a client's MONITOR feed and subscriptions, without notifying it.
    pub(super) fn end_feeds(&mut self, client: &mut Client, effects: &mut Effects) {
        self.end_monitoring(client, effects);
        self.end_subscriptions(client, effects);
    }

    /// Sends a push to a client. If the client is checked out because its own command is running, the push
    /// follows the reply to that command.
    fn push_to(&mut self, index: ClientIndex, push: &mut EncodedPush<'_>) {
        let Some(start) = self.clients.push(index, push) else { return };
        if self.unit.is_transaction_or_script()
            && let Some(client) = self.clients.get(index)
        {
            self.unit.messages.record_push(client, start);
        }
        if self.repl_stream.is_holding_replies() {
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

    #[cold]
    fn append_pending_pushes(&mut self, client: &mut Client) {
        let start = client.output_end();
        let offset = match client.last_command {
            // The client is receiving a message that it published itself. Hold the message only until the
            // client's own writes are durable, because it depends on no other writes.
            Some(command) if command.has_flag(Flags::PUBSUB) => client.strict_write_offset,
            _ => self.repl_stream.strict_end(),
        };
        let Some(pushes) = self.clients.take_pending_pushes(client.index) else {
            log::warn!(
                "Client id={} ({}) closed: pushes caused by its own command exceeded the output limit",
                client.id,
                client.log_label()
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
