//! Delivers pub/sub messages and ends subscriptions.

use super::Notifier;
use crate::server::Server;
use crate::server::effects::Effects;
use aikv_clients::client::push::{EncodedPush, Push};
use aikv_clients::client::{AdmissionFlags, Client};
use aikv_clients::pubsub::{Subscribers, SubscriptionKind};
use aikv_sys::util::hash_slot::key_slot;

impl Server {
    /// Publishes a message forwarded by another cluster node. Such a message cannot reveal local writes, so
    /// it is never held.
    pub(crate) fn publish_from_node(&mut self, kind: SubscriptionKind, channel: &[u8], text: &[u8]) {
        let held_before = self.unit.pushes_to_hold.len();
        self.enter_unit();
        self.notifier().publish(kind, channel, text, None);
        self.unit.pushes_to_hold.truncate(held_before);
        self.leave_unit();
    }
}

impl Notifier<'_> {
    /// Publishes a message and returns the number of deliveries. A client gets one delivery for each of its
    /// subscriptions that matches. `reveals` is a database and a key, which each receiver must be allowed to
    /// read.
    pub(super) fn publish(
        &mut self,
        kind: SubscriptionKind,
        channel: &[u8],
        text: &[u8],
        reveals: Option<(usize, &[u8])>,
    ) -> usize {
        // Delivering a push modifies clients but never subscriptions, so the subscriptions can be moved out
        // meanwhile.
        let pubsub = std::mem::take(self.pubsub);
        let mut receivers = 0;
        let mut deliver = |pattern: Option<&[u8]>, subscribers: &Subscribers| {
            let mut message = EncodedPush::new(Push::Message { kind, pattern, channel, text });
            let Some((db, key)) = reveals else {
                receivers += subscribers.len();
                return self.push_to_all(subscribers.indexes(), &mut message);
            };
            for index in subscribers.indexes() {
                if !self.clients.is_key_hidden(index, db, key) {
                    receivers += 1;
                    self.push_to(index, &mut message);
                }
            }
        };
        if let Some(subscribers) = pubsub.get(kind, channel) {
            deliver(None, subscribers);
        }
        if kind == SubscriptionKind::Channel {
            pubsub.for_each_matching(channel, |pattern, subscribers| deliver(Some(pattern), subscribers));
        }
        *self.pubsub = pubsub;
        receivers
    }

    /// Publishes a client's message. Outside a transaction or script, delivery waits until that client's own
    /// writes are durable. Inside a transaction or script, delivery waits for all writes up to the end of the
    /// execution unit, because the message may contain data that the unit has read.
    pub(crate) fn publish_from_client(
        &mut self,
        client: &Client,
        kind: SubscriptionKind,
        channel: &[u8],
        text: &[u8],
    ) -> usize {
        let receivers = self.publish(kind, channel, text, None);
        if !self.unit.deny_blocking {
            self.holds().hold_pushes(client.strict_write_offset);
        }
        receivers
    }

    /// Unsubscribes clients from shard channels whose slot has moved to another shard. Each client gets a
    /// `sunsubscribe` push, so that it can resubscribe there. Shard channels carry no keyspace events, so
    /// the derived state stays the same.
    pub(crate) fn end_moved_subscriptions(&mut self) {
        let Some(cluster) = self.cluster.node() else { return };
        let moved = self.pubsub.active(SubscriptionKind::Shard, |name| !cluster.owns_slot(key_slot(name)));
        for name in moved.into_iter().cloned().collect::<Vec<_>>() {
            let subscribers = self.pubsub.get(SubscriptionKind::Shard, &name);
            for index in subscribers.map_or(Vec::new(), |subscribers| subscribers.indexes().collect()) {
                let Some(client) = self.clients.get_mut(index) else { continue };
                let Some(subscriptions) = &mut client.subscriptions else { continue };
                self.pubsub.unsubscribe(subscriptions, index, SubscriptionKind::Shard, &name);
                let remaining = subscriptions.reply_count(SubscriptionKind::Shard);
                if subscriptions.is_empty() {
                    client.subscriptions = None;
                    client.set_check(AdmissionFlags::SUBSCRIBED, false);
                }
                self.push_to(index, &mut EncodedPush::new(Push::Moved { channel: &name, remaining }));
            }
        }
    }

    /// Removes all subscriptions of a client without notifying it.
    pub(super) fn end_subscriptions(&mut self, client: &mut Client, effects: &mut Effects) {
        let Some(mut subscriptions) = client.subscriptions.take() else { return };
        self.pubsub.unsubscribe_all(&mut subscriptions, client.index);
        client.set_check(AdmissionFlags::SUBSCRIBED, false);
        effects.refresh_change_observers();
    }
}
