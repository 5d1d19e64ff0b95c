//! The old leader's side of a handover: announces the sessions, and turns them into records.

use super::{MovedSession, OutgoingSession, PendingBytes, Sessions, moved_bytes_max, service_clients};
use crate::cluster::ha::session_move::{Announcement, HandoverId, MovedScripts};
use crate::cluster::private_record::PrivateRecord;
use crate::cluster::state::primary_term::PrimaryTerm;
use crate::server::Server;
use aikv_clients::client::{BlockReason, Client, CloseMode};
use aikv_clients::tracking::{KeyNames, Redirect};
use aikv_db::client_id::ClientId;
use aikv_db::resp::reply::OutputPart;
use std::collections::{HashMap, HashSet};

/// A record exists in up to this many forms at once: as a struct, as JSON, and in a trailer or preamble.
const RECORD_COPIES: usize = 4;
/// Limit of the names of cached keys in a handover. These are about 100,000 names, which lengthen the pause.
const CACHED_KEYS_BYTES_MAX: usize = 4 << 20;
/// Limit of the scripts that move with the leadership.
const MOVED_SCRIPT_BYTES_MAX: usize = 16 << 20;

/// The state that the sessions of one handover share.
struct Departures {
    id: HandoverId,
    receivers: HashSet<ClientId>,
    redirects: Vec<Redirect>,
    /// `None` if the names would take too long to move.
    cached_keys: Option<HashMap<ClientId, KeyNames>>,
}

impl Server {
    /// Prepares a leadership transfer. Must run before the pause is reported, while the log may still grow.
    pub(in crate::server) fn announce_handover(&mut self) -> Announcement {
        // These commands have taken effect, and only their replies are delayed.
        let has_succeeded = |reason: &BlockReason| match reason {
            BlockReason::LazyFree => true,
            BlockReason::Task(task) => task.run.task.has_succeeded(),
            _ => false,
        };
        for id in Vec::from_iter(service_clients(&self.clients).map(|client| client.id)) {
            self.unblock_with_reply(id, has_succeeded, |_, client, _| client.reply.ok());
        }
        let id = HandoverId(self.keyspace.rng.next_u64());
        self.with_sessions(|sessions| sessions.announce(id))
    }
}

impl Sessions<'_> {
    /// Appends the records that the next leader needs before the sessions arrive.
    fn announce(&mut self, id: HandoverId) -> Announcement {
        let receivers = self.push_receivers();
        self.move_scripts(id);
        let my_id = self.cluster.expect_node().my_id().clone();
        let relay_of = |client: &Client| {
            self.cluster.service().relayed_by(client.id).map_or(&my_id, |by| &by.node_id).clone()
        };
        let awaited = service_clients(self.clients).filter(|client| receivers.contains(&client.id));
        let announcement = Announcement { id, relays: awaited.map(relay_of).collect() };
        if !announcement.relays.is_empty() {
            PrivateRecord::Handover(announcement.clone()).append_to(self.repl_stream);
        }
        announcement
    }

    /// Returns the clients within [`moved_bytes_max`]. A few large sessions must not take the room of many
    /// small ones.
    fn clients_that_fit(&self) -> Vec<&Client> {
        let cost = |client: &Client| {
            let pending = client.query_buf.pending_bytes() + client.reply.pending_bytes();
            pending + RECORD_COPIES * client.session_bytes(self.tracking)
        };
        let mut clients: Vec<_> = service_clients(self.clients).collect();
        clients.sort_by_cached_key(|client| cost(client));
        let (room, mut total) = (moved_bytes_max(self.config), 0);
        clients.retain(|client| {
            total += cost(client);
            total <= room
        });
        clients
    }

    /// Appends the scripts from EVAL to the log. A library may send a script only once per connection, and
    /// cannot recover from NOSCRIPT inside a transaction.
    fn move_scripts(&mut self, id: HandoverId) {
        let scripts = MovedScripts { id, bodies: self.scripting.scripts.cache.evictable_bodies().collect() };
        let is_needed = !scripts.bodies.is_empty()
            || service_clients(self.clients).any(|client| client.flags.has_sent_eval);
        if is_needed && scripts.bodies.iter().map(|body| body.len()).sum::<usize>() <= MOVED_SCRIPT_BYTES_MAX
        {
            PrivateRecord::Scripts(scripts).append_to(self.repl_stream);
            self.cluster.service_mut().moves.record_scripts_of(id);
        }
    }

    /// Removes the sessions that can move, if they are due. The others stay until this node steps down.
    pub(crate) fn take_departures(&mut self) -> Vec<OutgoingSession> {
        let Some(announcement) = self.cluster.primary_term_mut().and_then(PrimaryTerm::take_due_departures)
        else {
            return Vec::new();
        };
        // The names must leave most of the room to the sessions.
        let name_bytes = CACHED_KEYS_BYTES_MAX.min(moved_bytes_max(self.config) / (4 * RECORD_COPIES));
        let mut handover = Departures {
            id: announcement.id,
            receivers: self.push_receivers(),
            redirects: self.tracking.redirects(),
            cached_keys: self.tracking.keys_by_client(name_bytes),
        };
        let depart = |client| self.departure_of(client, &mut handover);
        let departures = Vec::from_iter(self.clients_that_fit().into_iter().filter_map(depart));
        for departure in &departures {
            self.effects.close_client(self.clients, departure.index, CloseMode::Now);
        }
        // If the transfer fails, the sessions come back to this node.
        self.cluster.service_mut().moves.reports.clear();
        self.cluster.handover_mut().sessions = (!announcement.relays.is_empty()).then_some(announcement);
        departures
    }

    /// Returns `None` if the session cannot move.
    fn departure_of(&self, client: &Client, handover: &mut Departures) -> Option<OutgoingSession> {
        let scripts_of = client.flags.has_sent_eval.then_some(handover.id);
        // The record lacks the options of REPLCONF, without which a replica would not learn the next ID.
        let is_replica = self.replicas.get(client.id).is_some();
        if is_replica || client.has_held_output() || !self.has_scripts(scripts_of) {
            return None;
        }
        let awaited_in = handover.receivers.contains(&client.id).then_some(handover.id);
        let cached_keys =
            handover.cached_keys.as_mut().map(|keys| keys.remove(&client.id).unwrap_or_default());
        let record = client.session_record(self.tracking, cached_keys, self.blocked, self.now)?;
        let mut pending = PendingBytes { input: client.unexecuted_input()?, output: Vec::new() };
        client.reply.for_each_part(0..client.reply.pending_bytes(), |part| match part {
            OutputPart::Shared(bytes) => pending.output.extend_from_slice(&bytes),
            OutputPart::Borrowed(bytes) => pending.output.extend_from_slice(bytes),
        });
        let first = handover.redirects.partition_point(|it| it.target < client.id);
        let redirects = handover.redirects[first..].iter().take_while(|it| it.target == client.id);
        let trackers = redirects.filter_map(|it| self.client_of(it.tracker));
        let trackers =
            trackers.filter(|it| self.is_own_target(it, client.id)).map(|it| it.id.get()).collect();
        let session = MovedSession { record, awaited_in, scripts_of, trackers };
        let session = serde_json::to_string(&session).expect("a record has no maps");
        Some(OutgoingSession { index: client.index, session, is_awaited: awaited_in.is_some(), pending })
    }

    /// Returns the clients that the commands of other clients send pushes to.
    fn push_receivers(&self) -> HashSet<ClientId> {
        let subscribers = self.clients.iter().filter(|client| client.subscriptions.is_some());
        let targets = self.tracking.redirects().into_iter().map(|redirect| redirect.target);
        subscribers.map(|client| client.id).chain(targets).chain(self.tracking.ids()).collect()
    }

    /// Undoes a transfer that has failed within its term. The followers see no new leader and do not report,
    /// but this node's relay still has all sessions.
    pub(in crate::server) fn cancel_handover(&mut self) {
        let my_id = self.cluster.expect_node().my_id().clone();
        if let Some(announcement) = &mut self.cluster.handover_mut().sessions {
            announcement.relays = [my_id].into();
        }
        if let Some(pause) = self.cluster.session_pause_mut() {
            pause.next_transfer = None;
        }
    }
}
