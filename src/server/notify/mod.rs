//! Delivery of pushes: pub/sub messages, keyspace events, client-side caching invalidations and MONITOR
//! output. The `pubsub` and `tracking` modules determine the receivers, and `client::push` encodes the
//! messages.

use super::Server;
use crate::client::admission_flags;
use crate::client::push::{EncodedPush, Push};
use crate::client::state::{Client, ClientRole, HeldReply};
use crate::command::key_specs::find_keys;
use crate::command::redact::redact;
use crate::command::spec::{Flags, access};
use crate::command::table::Command;
use crate::config::NotifyFlags;
use crate::keyspace::change_log::{ChangeKind, KeyspaceChange, KeyspaceEvent, event};
use crate::pubsub::{ChannelName, SubscriptionKind};
use crate::resp::Args;
use crate::tracking::{ClientId, TrackingMode};
use aikv_sys::log;
use aikv_sys::util::hash_slot::key_slot;
use aikv_sys::util::quote::push_quoted;

/// Prefetch distances, in receivers, for client structs and for their output buffers.
const PREFETCH_CLIENTS_AHEAD: usize = 8;
const PREFETCH_BUFFERS_AHEAD: usize = 4;
/// Up to this many receivers stay in the CPU cache. Prefetching them would add 5% to the cost of a PUBLISH.
const NO_PREFETCH_MAX_RECEIVERS: usize = 256;

// ---- Pushes ----

impl Server {
    /// Sends a push to a client. A checked-out client receives it after the reply to its current command.
    fn push_to(&mut self, index: usize, push: &mut EncodedPush<'_>) {
        let start = self.clients.push(index, push);
        if let Some(start) = start.filter(|_| self.repl_stream.is_holding_replies()) {
            self.hold_push(index, start);
        }
    }

    /// Sends a push to many clients. Subscribers are mostly idle and not in the CPU cache, so they are
    /// prefetched.
    fn push_to_all(&mut self, indexes: impl Iterator<Item = usize> + Clone, push: &mut EncodedPush<'_>) {
        if indexes.size_hint().0 <= NO_PREFETCH_MAX_RECEIVERS {
            return indexes.for_each(|index| self.push_to(index, push));
        }
        let (mut clients, mut buffers) = (indexes.clone(), indexes.clone().skip(PREFETCH_BUFFERS_AHEAD));
        clients.by_ref().take(PREFETCH_CLIENTS_AHEAD).for_each(|index| self.clients.prefetch(index));
        for index in indexes {
            clients.next().into_iter().for_each(|index| self.clients.prefetch(index));
            buffers.next().into_iter().for_each(|index| self.clients.prefetch_output(index));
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
            // The client is receiving a message that it published itself.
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
        pushes.iter().for_each(|push| push.write_to(client));
        if client.output_end() > start {
            self.hold_output(client, HeldReply { output_offset: start, repl_offset: offset, wrote: false });
        }
    }

    // ---- Pub/sub and keyspace events ----

    /// Publishes a message and returns the number of deliveries. A client with several matching subscriptions
    /// gets one for each.
    pub(super) fn publish(&mut self, kind: SubscriptionKind, channel: &[u8], text: &[u8]) -> usize {
        // Pushing modifies clients but never subscriptions, so the registry can be taken out.
        let pubsub = std::mem::take(&mut self.pubsub);
        let mut receivers = 0;
        if let Some(subscribers) = pubsub.get(kind, channel) {
            let mut message = EncodedPush::new(Push::Message { kind, pattern: None, channel, text });
            self.push_to_all(subscribers.indexes(), &mut message);
            receivers += subscribers.len();
        }
        if kind == SubscriptionKind::Channel {
            for (pattern, subscribers) in pubsub.matching(channel) {
                let pattern = Some(&**pattern);
                let mut message = EncodedPush::new(Push::Message { kind, pattern, channel, text });
                self.push_to_all(subscribers.indexes(), &mut message);
                receivers += subscribers.len();
            }
        }
        self.pubsub = pubsub;
        receivers
    }

    /// Publishes a client's message. At top level, delivery waits only for that client's writes. In a
    /// transaction or script it waits for the whole unit, because the message may contain data read there.
    pub(super) fn publish_from_client(
        &mut self,
        client: &Client,
        kind: SubscriptionKind,
        channel: &[u8],
        text: &[u8],
    ) -> usize {
        let receivers = self.publish(kind, channel, text);
        if !self.unit.deny_blocking {
            self.hold_pushes(client.write_offset);
        }
        receivers
    }

    /// Publishes a message forwarded by another cluster node. It cannot reveal local writes, so it is never
    /// held.
    pub(super) fn publish_from_node(&mut self, kind: SubscriptionKind, channel: &[u8], text: &[u8]) {
        let held_before = self.unit.pushes_to_hold.len();
        self.enter_unit();
        self.publish(kind, channel, text);
        self.unit.pushes_to_hold.truncate(held_before);
        self.leave_unit();
    }

    /// Publishes a keyspace event on the channels enabled by `notify-keyspace-events`.
    pub(super) fn notify_keyspace_event(&mut self, db: usize, key: &[u8], event: KeyspaceEvent) {
        let flags = self.config.notify_keyspace_events;
        if flags.published() & event.class == 0 {
            return;
        }
        let name = event.name.as_bytes();
        if flags.contains(NotifyFlags::KEYSPACE) {
            let channel = [format!("__keyspace@{db}__:").as_bytes(), key].concat();
            self.publish(SubscriptionKind::Channel, &channel, name);
        }
        if flags.contains(NotifyFlags::KEYEVENT) {
            let channel = [format!("__keyevent@{db}__:").as_bytes(), name].concat();
            self.publish(SubscriptionKind::Channel, &channel, key);
        }
    }

    /// Publishes an event for hash fields on the four kinds of subkey channels.
    pub(super) fn notify_field_event(
        &mut self,
        db: usize,
        key: &[u8],
        event: KeyspaceEvent,
        fields: &[Box<[u8]>],
    ) {
        let flags = self.config.notify_keyspace_events;
        let name = event.name.as_bytes();
        let with_len = |text: &[u8]| [text.len().to_string().as_bytes(), b":", text].concat();
        let all = fields.iter().map(|field| with_len(field)).collect::<Vec<_>>().join(&b',');
        let channel = |kind: &str, rest: &[u8]| [format!("__{kind}@{db}__:").as_bytes(), rest].concat();
        if flags.contains(NotifyFlags::SUBKEYSPACE) {
            self.publish(
                SubscriptionKind::Channel,
                &channel("subkeyspace", key),
                &[name, b"|", &all].concat(),
            );
        }
        if flags.contains(NotifyFlags::SUBKEYEVENT) {
            let payload = [&*with_len(key), b"|", &all].concat();
            self.publish(SubscriptionKind::Channel, &channel("subkeyevent", name), &payload);
        }
        if flags.contains(NotifyFlags::SUBKEYSPACEITEM) {
            for field in fields {
                self.publish(
                    SubscriptionKind::Channel,
                    &channel("subkeyspaceitem", &[key, b"\n", field].concat()),
                    name,
                );
            }
        }
        if flags.contains(NotifyFlags::SUBKEYSPACEEVENT) {
            self.publish(
                SubscriptionKind::Channel,
                &channel("subkeyspaceevent", &[name, b"|", key].concat()),
                &all,
            );
        }
    }

    /// Unsubscribes clients from shard channels whose slot has moved to another shard. Each client gets a
    /// `sunsubscribe` push, so that it can resubscribe there.
    pub(super) fn end_moved_subscriptions(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        let has_moved =
            |name: &&ChannelName| cluster.topology.slot_owners[usize::from(key_slot(name))] != cluster.shard;
        let moved = self.pubsub.active(SubscriptionKind::Shard, None).into_iter().filter(has_moved);
        for name in moved.cloned().collect::<Vec<_>>() {
            let subscribers = self.pubsub.get(SubscriptionKind::Shard, &name);
            for index in subscribers.map_or(Vec::new(), |subscribers| subscribers.indexes().collect()) {
                let Some(client) = self.clients.get_mut(index) else { continue };
                let Some(subscriptions) = &mut client.subscriptions else { continue };
                self.pubsub.unsubscribe(subscriptions, index, SubscriptionKind::Shard, &name);
                let remaining = subscriptions.reply_count(SubscriptionKind::Shard);
                if subscriptions.is_empty() {
                    client.subscriptions = None;
                    client.set_check(admission_flags::SUBSCRIBED, false);
                }
                self.push_to(index, &mut EncodedPush::new(Push::Moved { channel: &name, remaining }));
            }
        }
        self.refresh_change_observers();
    }

    /// Removes all subscriptions of a client without notifying it.
    pub(super) fn end_subscriptions(&mut self, client: &mut Client) {
        let Some(mut subscriptions) = client.subscriptions.take() else { return };
        self.pubsub.unsubscribe_all(&mut subscriptions, client.index);
        client.set_check(admission_flags::SUBSCRIBED, false);
        self.refresh_change_observers();
    }
}

// ---- Client-side caching ----

/// The receiver of an invalidation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InvalidationTarget {
    /// The tracking client.
    Direct,
    /// The client named by its REDIRECT option.
    Redirected,
}

/// One invalidation, encoded for direct and for redirected delivery.
struct Invalidation<'a> {
    direct: EncodedPush<'a>,
    redirected: EncodedPush<'a>,
}

impl<'a> Invalidation<'a> {
    fn new(keys: Option<&'a [&'a [u8]]>) -> Self {
        let push = |redirected| EncodedPush::new(Push::Invalidate { keys, redirected });
        Invalidation { direct: push(false), redirected: push(true) }
    }
}

impl Server {
    /// Records the keys that a tracking client's command has read.
    #[cold]
    pub(super) fn remember_reads(&mut self, command: &Command, args: Args<'_>) {
        let id = self.unit.client_id;
        let should_track = self.tracking.get(id).is_some_and(|tracker| tracker.should_track_reads());
        // A script's reads are recorded by the commands that it calls.
        if !should_track || !command.has_flag(Flags::READONLY) || command.has_flag(Flags::SCRIPT_RUNNER) {
            return;
        }
        // Notify earlier changes first, so that they do not invalidate this read.
        self.notify_pending_changes();
        let mut keys = Vec::new();
        find_keys(command.spec, &args, &mut keys);
        for (index, _) in keys.iter().filter(|(_, flags)| flags & access::NOT_KEY == 0) {
            self.tracking.remember(id, args.get(*index));
        }
    }

    /// Clears CLIENT CACHING, which applies to one command or one transaction.
    #[cold]
    pub(super) fn end_caching(&mut self, client: &Client, command: Option<&Command>) {
        if client.multi.is_none()
            && !command.is_some_and(|command| command.has_flag(Flags::KEEPS_CACHING))
            && let Some(tracker) = self.tracking.get_mut(client.id)
        {
            tracker.caching = false;
        }
    }

    /// Sends the invalidations for one change.
    pub(super) fn track_change(&mut self, change: &KeyspaceChange) {
        match change {
            KeyspaceChange::Key { key, kind: effect, event, .. }
                if !matches!(effect, ChangeKind::EventOnly | ChangeKind::MetadataOnly) =>
            {
                // An expiry is not attributed to any client, so NOLOOP does not suppress it.
                let expired = *effect == ChangeKind::Expired || *event == event::FIELDS_EXPIRED;
                let writer = if expired { 0 } else { self.unit.client_id };
                self.tracking.record_change(key, writer);
                let ids = self.tracking.take(key);
                self.invalidate(key, ids, writer);
            }
            KeyspaceChange::Key { .. } | KeyspaceChange::Fields { .. } => {}
            KeyspaceChange::Flush(_) | KeyspaceChange::Swap(..) => {
                self.tracking.clear();
                let mut all = Invalidation::new(None);
                self.tracking.ids().into_iter().for_each(|id| self.send_invalidation(id, &mut all));
            }
        }
    }

    /// Invalidates a key for the listed clients, except those in BCAST mode. `writer` is the client that
    /// changed the key, or 0.
    fn invalidate(&mut self, key: &[u8], ids: impl IntoIterator<Item = ClientId>, writer: ClientId) {
        let keys = [key];
        let mut message = Invalidation::new(Some(&keys));
        for id in ids {
            match self.tracking.get(id) {
                None => {}
                Some(tracker) if tracker.mode == TrackingMode::Broadcast => {}
                // A NOLOOP client knows its own write, but must be notified of the next one.
                Some(tracker) if tracker.noloop && id == writer => self.tracking.remember(id, key),
                Some(_) => self.send_invalidation(id, &mut message),
            }
        }
    }

    fn send_invalidation(&mut self, id: ClientId, message: &mut Invalidation<'_>) {
        let Some(tracker) = self.tracking.get_mut(id) else { return };
        let (target, to) = match tracker.redirect {
            None => (id, InvalidationTarget::Direct),
            Some(other) => (other, InvalidationTarget::Redirected),
        };
        match (self.clients.index_of(target), to) {
            (Some(index), InvalidationTarget::Direct) => self.push_to(index, &mut message.direct),
            (Some(index), InvalidationTarget::Redirected) => self.push_to(index, &mut message.redirected),
            (None, _) => {
                tracker.redirect_broken = true;
                if let Some(index) = self.clients.index_of(id) {
                    self.push_to(index, &mut EncodedPush::new(Push::RedirectBroken(target)));
                }
            }
        }
    }

    /// Sends the keys changed in this iteration to clients in BCAST mode, in one message per prefix.
    pub(super) fn broadcast_invalidations(&mut self) {
        if self.tracking.prefix_count() == 0 {
            return;
        }
        for broadcast in self.tracking.take_broadcasts() {
            let all: Vec<&[u8]> = broadcast.keys.iter().map(|(key, _)| &**key).collect();
            let mut to_all = Invalidation::new(Some(&all));
            for id in broadcast.clients {
                if !self.tracking.get(id).is_some_and(|tracker| tracker.noloop) {
                    self.send_invalidation(id, &mut to_all);
                    continue;
                }
                let others = broadcast.keys.iter().filter(|(_, changed_by)| *changed_by != id);
                let others: Vec<&[u8]> = others.map(|(key, _)| &**key).collect();
                if !others.is_empty() {
                    self.send_invalidation(id, &mut Invalidation::new(Some(&others)));
                }
            }
        }
    }

    /// Enforces `tracking-table-max-keys` by invalidating random keys.
    pub(super) fn limit_tracking_table(&mut self) {
        let max = self.config.tracking_table_max_keys;
        if self.tracking.key_count() <= max {
            // Evicts nothing here, but resets the effort counter.
            self.tracking.shrink(max, &mut self.keyspace.rng);
            return;
        }
        for (key, ids) in self.tracking.shrink(max, &mut self.keyspace.rng) {
            self.invalidate(&key, ids, 0);
        }
    }

    /// Disables tracking for a client.
    pub(super) fn end_tracking(&mut self, client: &mut Client) {
        if client.is_tracking {
            client.is_tracking = false;
            self.tracking.disable(client.id);
            self.refresh_derived_state();
        }
    }
}

// ---- MONITOR ----

impl Server {
    /// Turns a monitor back into a normal client.
    pub(super) fn end_monitoring(&mut self, client: &mut Client) {
        if client.role == ClientRole::Monitor {
            self.clients.set_monitor(client, false);
            self.refresh_derived_state();
        }
    }

    /// Sends a command to all monitors as `+time [db address] "name" "argument" ...`. Admin commands are
    /// skipped and secrets are redacted.
    #[cold]
    pub(super) fn feed_monitors(&mut self, client: &mut Client, command: &Command, args: Args<'_>) {
        if !command.has_flag(Flags::SKIP_MONITOR) {
            self.show_to_monitors(client, command, args);
        }
    }

    /// Like `feed_monitors`, but ignores SKIP_MONITOR. EVAL and FCALL call this before the script starts, so
    /// that they appear before its commands.
    pub(super) fn show_to_monitors(&mut self, client: &mut Client, command: &Command, args: Args<'_>) {
        if command.has_flag(Flags::ADMIN) || self.is_loading() {
            return;
        }
        let us = self.time.clock.wall_us();
        let mut line = format!("+{}.{:06} [{} ", us / 1_000_000, us % 1_000_000, client.db).into_bytes();
        line.extend_from_slice(monitor_source(client).as_bytes());
        line.push(b']');
        for arg in redact(command, args) {
            line.push(b' ');
            push_quoted(&mut line, &arg);
        }
        line.extend_from_slice(b"\r\n");
        for index in self.clients.monitors() {
            if index != client.index {
                self.clients.send(index, &line);
            } else if client.close.is_none() {
                client.reply.raw(&line);
            }
        }
    }
}

/// Returns the client address for a MONITOR line.
fn monitor_source(client: &Client) -> String {
    match client.role {
        ClientRole::Internal | ClientRole::Script => "lua".to_owned(),
        _ if client.conn.is_unix => format!("unix:{}", client.conn.addr.trim_end_matches(":0")),
        _ => client.conn.addr.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ConnInfo;
    use crate::config::Config;
    use aikv_sys::background::Background;
    use aikv_sys::clock::Clock;

    /// Runs inline requests for a client.
    fn send(server: &mut Server, index: usize, request: &str) {
        server.begin_iteration();
        server.clients.get_mut(index).expect("the client exists").query_buf.feed(request.as_bytes());
        server.process_input(index);
    }

    fn server_with(clients: usize) -> (Server, Vec<usize>) {
        let config = Config { maxclients: clients as u32, ..Config::default() };
        let server = Server::new(config, Clock::fake(1_767_225_600_000), 7, Background::inline());
        let mut server = server.unwrap();
        let mut accept = |_| server.accept(ConnInfo { is_local: true, ..ConnInfo::default() }).unwrap();
        let indexes = (0..clients).map(&mut accept).collect();
        (server, indexes)
    }

    #[test]
    fn message_to_many_subscribers_is_stored_once() {
        const SUBSCRIBERS: usize = 10_000;
        let (mut server, mut indexes) = server_with(SUBSCRIBERS + 1);
        let publisher = indexes.pop().unwrap();
        for index in &indexes {
            send(&mut server, *index, "SUBSCRIBE news\r\n");
            server.clients.get_mut(*index).unwrap().reply.clear();
        }
        // One large message, then many that are small enough to be copied into a buffer.
        for (len, times) in [(1_000_000, 1), (1000, 50)] {
            let text = "m".repeat(len);
            for _ in 0..times {
                let request = format!("*3\r\n$7\r\nPUBLISH\r\n$4\r\nnews\r\n${len}\r\n{text}\r\n");
                send(&mut server, publisher, &request);
            }
            let reply = server.clients.get_mut(publisher).unwrap().reply.take();
            assert_eq!(reply, format!(":{SUBSCRIBERS}\r\n").repeat(times).into_bytes());
            let framed = len + format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n${len}\r\n\r\n").len();
            let mut first_addresses = None;
            for index in &indexes {
                let reply = &mut server.clients.get_mut(*index).unwrap().reply;
                assert_eq!(reply.pending_bytes(), framed * times);
                // Nothing is copied: all subscribers refer to the same memory.
                assert_eq!(reply.shared_bytes(), framed * times);
                assert!(reply.buffer_capacity() < 1024, "{}", reply.buffer_capacity());
                let mut slices = Vec::new();
                reply.slices(100, usize::MAX, &mut slices);
                let addresses: Vec<usize> = slices.iter().map(|slice| slice.as_ptr() as usize).collect();
                assert_eq!(addresses.len(), times);
                assert_eq!(*first_addresses.get_or_insert(addresses.clone()), addresses);
                drop(slices);
                reply.clear();
            }
        }
    }

    #[test]
    fn field_expiry_invalidates_noloop_client() {
        let (mut server, indexes) = server_with(1);
        send(&mut server, indexes[0], "HELLO 3\r\nHSET h f 1 g 2\r\nHPEXPIRE h 10 FIELDS 1 f\r\n");
        send(&mut server, indexes[0], "CLIENT TRACKING ON NOLOOP\r\nHGETALL h\r\n");
        server.clients.get_mut(indexes[0]).unwrap().reply.clear();
        server.time.clock.advance(20_000_000);
        send(&mut server, indexes[0], "HGET h f\r\n");
        let reply = server.clients.get_mut(indexes[0]).unwrap().reply.take();
        assert!(String::from_utf8(reply).unwrap().contains("invalidate"), "the cached hash is stale");
    }

    #[test]
    fn events_and_messages_in_one_unit_keep_their_order() {
        let (mut server, indexes) = server_with(2);
        send(&mut server, indexes[0], "CONFIG SET notify-keyspace-events KEA\r\n");
        send(&mut server, indexes[1], "SUBSCRIBE news __keyevent@0__:set __keyevent@0__:del\r\n");
        let received = |server: &mut Server, request: &str| {
            server.clients.get_mut(indexes[1]).unwrap().reply.clear();
            send(server, indexes[0], request);
            let pushed = String::from_utf8(server.clients.get_mut(indexes[1]).unwrap().reply.take()).unwrap();
            let lines: Vec<&str> = pushed.lines().collect();
            lines.chunks(7).map(|message| message[6]).collect::<Vec<_>>().join(" ")
        };
        let unit = "MULTI\r\nSET a 1\r\nPUBLISH news one\r\nDEL a\r\nSET b 1\r\nPUBLISH news two\r\nEXEC\r\n";
        assert_eq!(received(&mut server, unit), "a one a b two");
        let script = "redis.call('set','c',1) redis.call('publish','news','x') redis.call('del','c')";
        assert_eq!(received(&mut server, &format!("EVAL \"{script}\" 0\r\n")), "c x c");
        assert_eq!(received(&mut server, "SET d 1\r\nPUBLISH news y\r\nSET e 1\r\n"), "d y e");
    }
}
