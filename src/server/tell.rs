//! What clients are told without having asked: published messages, events of keys, invalidations of what they
//! have cached, and the commands of others (MONITOR). Who is told what is known by `pubsub/` and `tracking/`,
//! the form of a message by `session/push.rs`.

use super::Server;
use crate::command::keys::find_keys;
use crate::command::redact::redact;
use crate::command::spec::{Flags, access};
use crate::command::table::Command;
use crate::config::NotifyFlags;
use crate::keyspace::change::{Change, Effect, Event, event};
use crate::pubsub::{Kind, Name};
use crate::resp::Args;
use crate::session::client::{Client, Held, Role};
use crate::session::gates;
use crate::session::push::{Encoded, Push};
use crate::tracking::{ClientId, Mode};
use crate::util::crc::key_slot;
use crate::util::quote::push_quoted;

/// How many receivers ahead clients are fetched, and their output buffers.
const CLIENTS_AHEAD: usize = 8;
const BUFFERS_AHEAD: usize = 4;
/// So many receivers stay in the processor's cache: to fetch them ahead would cost a twentieth of a PUBLISH.
const CACHED_MAX: usize = 256;

// ---- pushes ----

impl Server {
    /// Pushes to a client. One that is running gets it behind the reply to its command.
    fn push_to(&mut self, slot: usize, push: &mut Encoded<'_>) {
        let start = self.clients.push(slot, push);
        if let Some(start) = start.filter(|_| self.effects.is_holding()) {
            self.gate_push(slot, start);
        }
    }

    /// Pushes to many clients, whose memory is fetched some ahead: nobody has touched it for long.
    fn push_to_all(&mut self, slots: impl Iterator<Item = usize> + Clone, push: &mut Encoded<'_>) {
        if slots.size_hint().0 <= CACHED_MAX {
            return slots.for_each(|slot| self.push_to(slot, push));
        }
        let (mut clients, mut buffers) = (slots.clone(), slots.clone().skip(BUFFERS_AHEAD));
        clients.by_ref().take(CLIENTS_AHEAD).for_each(|slot| self.clients.prefetch(slot));
        for slot in slots {
            clients.next().into_iter().for_each(|slot| self.clients.prefetch(slot));
            buffers.next().into_iter().for_each(|slot| self.clients.prefetch_output(slot));
            self.push_to(slot, push);
        }
    }

    /// Gives a running client what was pushed to it meanwhile. Called between its commands.
    #[inline]
    pub(super) fn take_letters(&mut self, client: &mut Client) {
        if self.clients.has_letters() {
            self.append_letters(client);
        }
    }

    #[cold]
    fn append_letters(&mut self, client: &mut Client) {
        let start = client.output_end();
        let position = match client.last_command {
            // Its own message comes back to it.
            Some(command) if command.is(Flags::PUBSUB) => client.log_position,
            _ => self.effects.end(),
        };
        let Some(letters) = self.clients.letters_for(client.slot) else {
            log::warn!(
                target: "aikv",
                "Client id={} addr={} closed: what it ran has sent it more than it may be sent",
                client.id,
                client.peer.addr
            );
            self.clients.counts.output_limit += 1;
            return client.close_now();
        };
        letters.iter().for_each(|letter| letter.write_to(client));
        if client.output_end() > start {
            self.gate_from(client, Held { start, position, wrote: false });
        }
    }

    // ---- messages and events ----

    /// Publishes a message and says how many clients receive it; one that is subscribed in several ways is
    /// counted, and gets it, for each.
    pub(super) fn publish(&mut self, kind: Kind, channel: &[u8], text: &[u8]) -> usize {
        // Pushing changes clients, never subscriptions.
        let pubsub = std::mem::take(&mut self.pubsub);
        let mut receivers = 0;
        if let Some(subscribers) = pubsub.get(kind, channel) {
            let mut message = Encoded::new(Push::Message { kind, pattern: None, channel, text });
            self.push_to_all(subscribers.slots(), &mut message);
            receivers += subscribers.len();
        }
        if kind == Kind::Channel {
            for (pattern, subscribers) in pubsub.matching(channel) {
                let pattern = Some(&**pattern);
                let mut message = Encoded::new(Push::Message { kind, pattern, channel, text });
                self.push_to_all(subscribers.slots(), &mut message);
                receivers += subscribers.len();
            }
        }
        self.pubsub = pubsub;
        receivers
    }

    /// Publishes what a client sends. In a transaction or script it may tell of all that these have seen.
    pub(super) fn publish_of(&mut self, client: &Client, kind: Kind, channel: &[u8], text: &[u8]) -> usize {
        let receivers = self.publish(kind, channel, text);
        if !self.unit.no_waiting {
            self.gate_pushes(client.log_position);
        }
        receivers
    }

    /// Publishes what another node of the cluster sends: it tells of nothing done here.
    pub(super) fn publish_of_node(&mut self, kind: Kind, channel: &[u8], text: &[u8]) {
        let waiting = self.unit.pushed.len();
        self.enter_unit();
        self.publish(kind, channel, text);
        self.unit.pushed.truncate(waiting);
        self.leave_unit();
    }

    /// Publishes an event of a key on the channels that `notify-keyspace-events` asks for.
    pub(super) fn notify(&mut self, db: usize, key: &[u8], event: Event) {
        let flags = self.config.notify_keyspace_events;
        if flags.published() & event.class == 0 {
            return;
        }
        let name = event.name.as_bytes();
        if flags.contains(NotifyFlags::KEYSPACE) {
            let channel = [format!("__keyspace@{db}__:").as_bytes(), key].concat();
            self.publish(Kind::Channel, &channel, name);
        }
        if flags.contains(NotifyFlags::KEYEVENT) {
            let channel = [format!("__keyevent@{db}__:").as_bytes(), name].concat();
            self.publish(Kind::Channel, &channel, key);
        }
    }

    /// Publishes what happened to fields of a hash, on four kinds of channels.
    pub(super) fn notify_fields(&mut self, db: usize, key: &[u8], event: Event, fields: &[Box<[u8]>]) {
        let flags = self.config.notify_keyspace_events;
        let name = event.name.as_bytes();
        let with_len = |text: &[u8]| [text.len().to_string().as_bytes(), b":", text].concat();
        let all = fields.iter().map(|field| with_len(field)).collect::<Vec<_>>().join(&b',');
        let channel = |kind: &str, rest: &[u8]| [format!("__{kind}@{db}__:").as_bytes(), rest].concat();
        if flags.contains(NotifyFlags::SUBKEYSPACE) {
            self.publish(Kind::Channel, &channel("subkeyspace", key), &[name, b"|", &all].concat());
        }
        if flags.contains(NotifyFlags::SUBKEYEVENT) {
            let payload = [&*with_len(key), b"|", &all].concat();
            self.publish(Kind::Channel, &channel("subkeyevent", name), &payload);
        }
        if flags.contains(NotifyFlags::SUBKEYSPACEITEM) {
            for field in fields {
                self.publish(Kind::Channel, &channel("subkeyspaceitem", &[key, b"\n", field].concat()), name);
            }
        }
        if flags.contains(NotifyFlags::SUBKEYSPACEEVENT) {
            self.publish(Kind::Channel, &channel("subkeyspaceevent", &[name, b"|", key].concat()), &all);
        }
    }

    /// Ends subscriptions to shard channels whose slot another shard has got, and tells their clients, who go
    /// there.
    pub(super) fn end_moved_subscriptions(&mut self) {
        let Some(seat) = &self.seat else { return };
        let has_moved = |name: &&Name| seat.map.owners[usize::from(key_slot(name))] != seat.shard;
        let moved = self.pubsub.active(Kind::Shard, None).into_iter().filter(has_moved);
        for name in moved.cloned().collect::<Vec<_>>() {
            let subscribers = self.pubsub.get(Kind::Shard, &name);
            for slot in subscribers.map_or(Vec::new(), |subscribers| subscribers.slots().collect()) {
                let Some(client) = self.clients.get_mut(slot) else { continue };
                let Some(own) = &mut client.subscriptions else { continue };
                self.pubsub.unsubscribe(own, slot, Kind::Shard, &name);
                let left = own.count_shown(Kind::Shard);
                if own.is_empty() {
                    client.subscriptions = None;
                    client.set_gate(gates::SUBSCRIBED, false);
                }
                self.push_to(slot, &mut Encoded::new(Push::Moved { channel: &name, left }));
            }
        }
        self.listen();
    }

    /// Ends all subscriptions of a client, without a word to it.
    pub(super) fn end_subscriptions(&mut self, client: &mut Client) {
        let Some(mut own) = client.subscriptions.take() else { return };
        self.pubsub.unsubscribe_all(&mut own, client.slot);
        client.set_gate(gates::SUBSCRIBED, false);
        self.listen();
    }
}

// ---- client-side caching ----

/// Who gets an invalidation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    /// The client that tracks.
    Itself,
    /// The client it redirects to.
    Another,
}

/// The same message for clients that track for themselves and for those that redirect.
struct Invalidation<'a> {
    itself: Encoded<'a>,
    another: Encoded<'a>,
}

impl<'a> Invalidation<'a> {
    fn new(keys: Option<&'a [&'a [u8]]>) -> Self {
        let push = |redirected| Encoded::new(Push::Invalidate { keys, redirected });
        Invalidation { itself: push(false), another: push(true) }
    }
}

impl Server {
    /// Remembers the keys that a command has read for the client that tracks.
    #[cold]
    pub(super) fn remember_reads(&mut self, command: &Command, args: Args<'_>) {
        let id = self.unit.client;
        let wants = self.tracking.get(id).is_some_and(|tracker| tracker.wants_reads());
        // A script reads through its inner commands.
        if !wants || !command.is(Flags::READONLY) || command.is(Flags::SCRIPT_RUNNER) {
            return;
        }
        // What changed before the read is not news to who read it.
        self.tell_changes();
        let mut keys = Vec::new();
        find_keys(command.spec, &args, &mut keys);
        for (index, _) in keys.iter().filter(|(_, flags)| flags & access::NOT_KEY == 0) {
            self.tracking.remember(id, args.get(*index));
        }
    }

    /// CLIENT CACHING counts for one command, or for one transaction.
    #[cold]
    pub(super) fn end_caching(&mut self, client: &Client, command: Option<&Command>) {
        if client.multi.is_none()
            && !command.is_some_and(|command| command.is(Flags::KEEPS_CACHING))
            && let Some(tracker) = self.tracking.get_mut(client.id)
        {
            tracker.caching = false;
        }
    }

    /// Tells the clients that track of one change.
    pub(super) fn track_change(&mut self, change: &Change) {
        match change {
            Change::Key { key, effect, event, .. }
                if !matches!(effect, Effect::EventOnly | Effect::Aside) =>
            {
                // Nobody's command made the time of a key or field run out.
                let ran_out = *effect == Effect::Expired || *event == event::FIELDS_EXPIRED;
                let by = if ran_out { 0 } else { self.unit.client };
                self.tracking.note(key, by);
                let ids = self.tracking.take(key);
                self.invalidate(key, ids, by);
            }
            Change::Key { .. } | Change::Fields { .. } => {}
            Change::Flush(_) | Change::Swap(..) => {
                self.tracking.clear();
                let mut all = Invalidation::new(None);
                self.tracking.ids().into_iter().for_each(|id| self.send_invalidation(id, &mut all));
            }
        }
    }

    /// Tells clients in the default modes that a key which they may have cached was changed by a client (0:
    /// by none).
    fn invalidate(&mut self, key: &[u8], ids: impl IntoIterator<Item = ClientId>, by: ClientId) {
        let keys = [key];
        let mut message = Invalidation::new(Some(&keys));
        for id in ids {
            match self.tracking.get(id) {
                None => {}
                Some(tracker) if tracker.mode == Mode::Broadcast => {}
                // It knows what it has written, and wants to hear of what others write after that.
                Some(tracker) if tracker.noloop && id == by => self.tracking.remember(id, key),
                Some(_) => self.send_invalidation(id, &mut message),
            }
        }
    }

    fn send_invalidation(&mut self, id: ClientId, message: &mut Invalidation<'_>) {
        let Some(tracker) = self.tracking.get_mut(id) else { return };
        let (target, to) = match tracker.redirect {
            None => (id, Target::Itself),
            Some(other) => (other, Target::Another),
        };
        match (self.clients.slot_of(target), to) {
            (Some(slot), Target::Itself) => self.push_to(slot, &mut message.itself),
            (Some(slot), Target::Another) => self.push_to(slot, &mut message.another),
            (None, _) => {
                tracker.broken = true;
                if let Some(slot) = self.clients.slot_of(id) {
                    self.push_to(slot, &mut Encoded::new(Push::RedirectBroken(target)));
                }
            }
        }
    }

    /// Tells the clients in broadcast mode of the keys that changed in this turn: for each prefix one
    /// message.
    pub(super) fn broadcast_invalidations(&mut self) {
        if self.tracking.prefixes() == 0 {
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
                let others = broadcast.keys.iter().filter(|(_, by)| *by != id);
                let others: Vec<&[u8]> = others.map(|(key, _)| &**key).collect();
                if !others.is_empty() {
                    self.send_invalidation(id, &mut Invalidation::new(Some(&others)));
                }
            }
        }
    }

    /// Keeps the table of tracked keys at its limit: clients are told to forget the keys it drops.
    pub(super) fn limit_tracking_table(&mut self) {
        let max = self.config.tracking_table_max_keys;
        if self.tracking.keys() <= max {
            // Also where there is no limit; forgets that the table was too large.
            self.tracking.shrink(max, &mut self.keyspace.rng);
            return;
        }
        for (key, ids) in self.tracking.shrink(max, &mut self.keyspace.rng) {
            self.invalidate(&key, ids, 0);
        }
    }

    /// Ends a client's tracking.
    pub(super) fn end_tracking(&mut self, client: &mut Client) {
        if client.tracks {
            client.tracks = false;
            self.tracking.disable(client.id);
            self.rearm();
        }
    }
}

// ---- MONITOR ----

impl Server {
    /// Makes a monitoring client a normal one again.
    pub(super) fn end_monitoring(&mut self, client: &mut Client) {
        if client.role == Role::Monitor {
            self.clients.monitor(client, false);
            self.rearm();
        }
    }

    /// Shows a command that ran to the clients that monitor: `+time [db address] "name" "argument" ...`.
    /// Operators' commands are not shown; secrets are cut.
    #[cold]
    pub(super) fn feed_monitors(&mut self, client: &mut Client, command: &Command, args: Args<'_>) {
        if !command.is(Flags::SKIP_MONITOR) {
            self.show_to_monitors(client, command, args);
        }
    }

    /// Shows a command that monitors are not shown by itself: one that runs a script shows itself, so that it
    /// comes before the commands of the script.
    pub(super) fn show_to_monitors(&mut self, client: &mut Client, command: &Command, args: Args<'_>) {
        if command.is(Flags::ADMIN) || self.is_loading() {
            return;
        }
        let us = self.time.clock.wall_us();
        let mut line = format!("+{}.{:06} [{} ", us / 1_000_000, us % 1_000_000, client.db).into_bytes();
        line.extend_from_slice(source_of(client).as_bytes());
        line.push(b']');
        for arg in redact(command, args) {
            line.push(b' ');
            push_quoted(&mut line, &arg);
        }
        line.extend_from_slice(b"\r\n");
        for slot in self.clients.monitors() {
            if slot != client.slot {
                self.clients.send(slot, &line);
            } else if client.close.is_none() {
                client.reply.raw(&line);
            }
        }
    }
}

/// Where a command came from, as a line names it.
fn source_of(client: &Client) -> String {
    match client.role {
        Role::Internal | Role::Script => "lua".to_owned(),
        _ if client.peer.is_unix => format!("unix:{}", client.peer.addr.trim_end_matches(":0")),
        _ => client.peer.addr.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::session::Peer;
    use crate::sys::background::Background;
    use crate::sys::clock::Clock;

    /// Runs inline requests of a client.
    fn send(server: &mut Server, slot: usize, request: &str) {
        server.begin_turn();
        server.clients.get_mut(slot).expect("it is there").input.feed(request.as_bytes());
        server.run(slot);
    }

    fn server_with(clients: usize) -> (Server, Vec<usize>) {
        let config = Config { maxclients: clients as u32, ..Config::default() };
        let server = Server::new(config, Clock::fake(1_767_225_600_000), 7, Background::inline());
        let mut server = server.unwrap();
        let mut accept = |_| server.accept(Peer { is_local: true, ..Peer::default() }).unwrap();
        let slots = (0..clients).map(&mut accept).collect();
        (server, slots)
    }

    #[test]
    fn a_message_to_ten_thousand_lies_in_memory_once() {
        const SUBSCRIBERS: usize = 10_000;
        let (mut server, mut slots) = server_with(SUBSCRIBERS + 1);
        let publisher = slots.pop().unwrap();
        for slot in &slots {
            send(&mut server, *slot, "SUBSCRIBE news\r\n");
            server.clients.get_mut(*slot).unwrap().reply.clear();
        }
        // One long message, then many of a size that a buffer would be filled with.
        for (len, times) in [(1_000_000, 1), (1000, 50)] {
            let text = "m".repeat(len);
            for _ in 0..times {
                let request = format!("*3\r\n$7\r\nPUBLISH\r\n$4\r\nnews\r\n${len}\r\n{text}\r\n");
                send(&mut server, publisher, &request);
            }
            let reply = server.clients.get_mut(publisher).unwrap().reply.take();
            assert_eq!(reply, format!(":{SUBSCRIBERS}\r\n").repeat(times).into_bytes());
            let framed = len + format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n${len}\r\n\r\n").len();
            let mut places = None;
            for slot in &slots {
                let reply = &mut server.clients.get_mut(*slot).unwrap().reply;
                assert_eq!(reply.pending_bytes(), framed * times);
                // Nothing is copied, and where the bytes lie is the same for all.
                assert_eq!(reply.shared_bytes(), framed * times);
                assert!(reply.buffer_capacity() < 1024, "{}", reply.buffer_capacity());
                let mut slices = Vec::new();
                reply.slices(100, usize::MAX, &mut slices);
                let lies_at: Vec<usize> = slices.iter().map(|slice| slice.as_ptr() as usize).collect();
                assert_eq!(lies_at.len(), times);
                assert_eq!(*places.get_or_insert(lies_at.clone()), lies_at);
                drop(slices);
                reply.clear();
            }
        }
    }

    #[test]
    fn a_field_runs_out_by_nobodys_doing() {
        let (mut server, slots) = server_with(1);
        send(&mut server, slots[0], "HELLO 3\r\nHSET h f 1 g 2\r\nHPEXPIRE h 10 FIELDS 1 f\r\n");
        send(&mut server, slots[0], "CLIENT TRACKING ON NOLOOP\r\nHGETALL h\r\n");
        server.clients.get_mut(slots[0]).unwrap().reply.clear();
        server.time.clock.advance(20_000_000);
        send(&mut server, slots[0], "HGET h f\r\n");
        let reply = server.clients.get_mut(slots[0]).unwrap().reply.take();
        assert!(String::from_utf8(reply).unwrap().contains("invalidate"), "its copy of all fields is old");
    }

    #[test]
    fn events_and_messages_of_a_unit_come_in_their_order() {
        let (mut server, slots) = server_with(2);
        send(&mut server, slots[0], "CONFIG SET notify-keyspace-events KEA\r\n");
        send(&mut server, slots[1], "SUBSCRIBE news __keyevent@0__:set __keyevent@0__:del\r\n");
        let told = |server: &mut Server, request: &str| {
            server.clients.get_mut(slots[1]).unwrap().reply.clear();
            send(server, slots[0], request);
            let pushed = String::from_utf8(server.clients.get_mut(slots[1]).unwrap().reply.take()).unwrap();
            let lines: Vec<&str> = pushed.lines().collect();
            lines.chunks(7).map(|message| message[6]).collect::<Vec<_>>().join(" ")
        };
        let unit = "MULTI\r\nSET a 1\r\nPUBLISH news one\r\nDEL a\r\nSET b 1\r\nPUBLISH news two\r\nEXEC\r\n";
        assert_eq!(told(&mut server, unit), "a one a b two");
        let script = "redis.call('set','c',1) redis.call('publish','news','x') redis.call('del','c')";
        assert_eq!(told(&mut server, &format!("EVAL \"{script}\" 0\r\n")), "c x c");
        assert_eq!(told(&mut server, "SET d 1\r\nPUBLISH news y\r\nSET e 1\r\n"), "d y e");
    }
}
