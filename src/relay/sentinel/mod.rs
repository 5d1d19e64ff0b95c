//! The Sentinel port, as a state machine on bytes and time. It names the leader's service port to the
//! libraries that are configured for Redis Sentinel. An outdated answer is safe, because every service port
//! leads to the leader. See "The Sentinel port" in `docs/design/high-availability.md`.
//!
//! - `directory`: the addresses of the nodes.
//! - `commands`: the requests, replies and events of one connection.
//!
//! This file has the connections, with their deadlines and limits. No client needs a password, so each
//! limit is small.

mod commands;
mod directory;
#[cfg(test)]
mod tests;

use super::machine::TLS_HANDSHAKE_TIMEOUT_MS;
use super::pipe::Socket;
use super::{Link, MainThreadState};
use crate::server::connections::PROTECTED_MODE;
use aikv_clients::client::ConnInfo;
use aikv_cluster::topology::ClusterNode;
use aikv_config::{Config, EndpointType};
use aikv_db::resp::QueryBuffer;
use aikv_db::resp::request::RequestLimits;
use aikv_sys::alloc::ledger::InputMemory;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use commands::{Asker, Facts};
pub(crate) use directory::Directory;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::sync::Arc;

/// How long the port names the last leader. Without an end, clients would keep asking a partitioned node.
const LEADERLESS_MS: u64 = 2_000;
/// Delay of `+switch-master`. ioredis stops for good if that event arrives during its own lookup.
const EVENT_DELAY_MS: u64 = 1_000;
/// The buffers that each connection may keep between its turns, which suffice for a library's subscriptions.
const OWN_BUFFER_BYTES: usize = 1024;
/// Limit of what all connections together keep beyond [`OWN_BUFFER_BYTES`].
const SHARED_BUFFER_BYTES: usize = 4 << 20;
/// Estimate of a connection's addresses and of its entries in the tables.
const ENTRY_BYTES: usize = 256;
/// Estimate of the state of an idle TLS connection.
const TLS_STATE_BYTES: usize = 4096;
const REQUEST_BYTES_MAX: usize = 4096;
/// Limit of the output that a client has not received, including the part in the socket.
const OUTPUT_BYTES_MAX: usize = 16 * 1024;
/// The relay gets its turn after this many reads, each of at most [`READ_BYTES`].
const READS_PER_RUN: usize = 8;
const READ_BYTES: usize = 1024;

/// Identifies a connection. IDs are not reused, and an older connection has a lower one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AskerId(pub usize);

/// The options that the replies depend on.
struct Settings {
    master_name: String,
    version: String,
    endpoint_type: EndpointType,
    /// Protected mode rejects remote clients.
    is_protected: bool,
}

/// A leader change that has not been published yet.
struct Switch {
    former: ClusterNode,
    due: MonoMs,
}

/// The state of a connection after its turn.
enum Progress {
    Idle,
    MayHaveInput,
    Ended,
}

struct Connection<L> {
    socket: Socket<L>,
    input: QueryBuffer,
    asker: Asker,
    is_queued: bool,
    /// The former leader, until this connection's next turn publishes the change. Otherwise, the events of
    /// all connections would be in memory at once.
    unpublished: Option<Arc<ClusterNode>>,
    /// This connection's part of [`SHARED_BUFFER_BYTES`].
    shared_bytes: usize,
    /// Keeps a stranger's connection from evicting keys.
    memory: InputMemory,
}

/// The connections of the Sentinel port. Dropping a link must end its events.
pub(crate) struct Responder<L> {
    settings: Settings,
    /// `None` while the port is closed.
    directory: Option<Directory>,
    /// When the port closes. `None` while this node knows a leader.
    close_at: Option<MonoMs>,
    switch: Option<Switch>,
    connections: BTreeMap<AskerId, Box<Connection<L>>>,
    connections_max: usize,
    /// The sum of [`Connection::shared_bytes`].
    shared_bytes: usize,
    by_host: BTreeMap<String, BTreeSet<AskerId>>,
    /// The deadlines of the TLS handshakes, which are in the order of their IDs.
    handshakes: BTreeMap<AskerId, MonoMs>,
    ready: VecDeque<AskerId>,
    last_id: AskerId,
}

impl<L: Link> Responder<L> {
    pub(crate) fn new(config: &Config) -> Responder<L> {
        Responder {
            settings: Settings {
                master_name: config.sentinel_master_name.clone(),
                version: config.announced_version().to_owned(),
                endpoint_type: config.cluster_preferred_endpoint_type,
                is_protected: true,
            },
            directory: None,
            close_at: None,
            switch: None,
            connections: BTreeMap::new(),
            connections_max: config.maxclients as usize,
            shared_bytes: 0,
            by_host: BTreeMap::new(),
            handshakes: BTreeMap::new(),
            ready: VecDeque::new(),
            last_id: AskerId(0),
        }
    }

    /// Returns true if the port should be open.
    pub(crate) fn accepts_clients(&self) -> bool {
        self.directory.is_some()
    }

    /// Returns when [`Responder::run`] has work, or `None` if only an event can cause any.
    pub(crate) fn next_due(&self) -> Option<MonoMs> {
        let at_once = self.ready.front().map(|_| MonoMs::default());
        let switch = self.switch.as_ref().map(|switch| switch.due);
        [at_once, self.close_at, switch, self.handshakes.values().next().copied()].into_iter().flatten().min()
    }

    pub(crate) fn set_main_state(&mut self, state: MainThreadState) {
        self.settings.endpoint_type = state.endpoint_type.unwrap_or(self.settings.endpoint_type);
        self.settings.is_protected = state.is_protected;
        self.connections_max = state.maxclients.unwrap_or(self.connections_max);
    }

    /// Must be called whenever the leader or the topology changes. `None` means that there is no leader.
    pub(crate) fn set_directory(&mut self, directory: Option<Directory>, now: MonoMs) {
        let Some(new) = directory else {
            self.close_at.get_or_insert(now.plus_ms(LEADERLESS_MS));
            return;
        };
        if let Some(old) = self.directory.as_ref().filter(|old| !old.has_same_master(&new)) {
            self.switch =
                Some(Switch { former: old.master().node.clone(), due: now.plus_ms(EVENT_DELAY_MS) });
        }
        self.directory = Some(new);
        self.close_at = None;
    }

    /// Adds a client. A TLS link must be before its handshake. `watch` arranges the calls of
    /// [`Responder::on_event`].
    ///
    /// # Errors
    /// Returns the error of `watch`.
    pub(crate) fn accept(
        &mut self,
        mut link: L,
        conn: ConnInfo,
        now: MonoMs,
        watch: impl FnOnce(&mut L, AskerId) -> io::Result<()>,
    ) -> io::Result<()> {
        self.last_id.0 += 1;
        let id = self.last_id;
        watch(&mut link, id)?;
        if link.is_tls() {
            self.handshakes.insert(id, now.plus_ms(TLS_HANDSHAKE_TIMEOUT_MS));
        }
        let is_denied = self.settings.is_protected && !conn.is_local;
        let mut asker = Asker::new(id, conn);
        if is_denied {
            asker.end_with(PROTECTED_MODE);
        }
        self.by_host.entry(asker.host().to_owned()).or_default().insert(id);
        self.connections.insert(id, Box::new(Connection::new(link, asker)));
        self.on_event(id);
        if self.connections.len() > self.connections_max {
            self.make_room();
        }
        Ok(())
    }

    /// Closes the oldest connection of the host that has the most, so that a leak on one host locks out
    /// no other.
    fn make_room(&mut self) {
        let busiest = self.by_host.iter().max_by_key(|(_, ids)| (ids.len(), Reverse(ids.first())));
        let (host, ids) = busiest.expect("there are connections");
        log::limited!(
            Warn,
            "the limit of the Sentinel port",
            "The Sentinel port has {} connections, so the oldest from {host} is closed. Look for leaked \
             connections there, or raise maxclients",
            self.connections_max
        );
        self.close(*ids.first().expect("a listed host has a connection"));
    }

    /// Notes that a link has become readable or writable. A spurious event is harmless.
    pub(crate) fn on_event(&mut self, id: AskerId) {
        if let Some(connection) = self.connections.get_mut(&id).filter(|it| !it.is_queued) {
            connection.is_queued = true;
            self.ready.push_back(id);
        }
    }

    /// Does a bounded part of the work that is due.
    pub(crate) fn run(&mut self, now: MonoMs) {
        if self.close_at.take_if(|at| now >= *at).is_some() {
            self.directory = None;
            self.ready.clear();
            while let Some(id) = self.connections.keys().next() {
                self.close(*id);
            }
        }
        while let Some((id, _)) = self.handshakes.first_key_value().filter(|(_, at)| now >= **at) {
            self.close(*id);
        }
        if let Some(switch) = self.switch.take_if(|switch| now >= switch.due) {
            self.publish_switch(&Arc::new(switch.former));
        }
        for _ in 0..READS_PER_RUN {
            let Some(id) = self.ready.pop_front() else { break };
            match self.serve(id) {
                Progress::Idle => {}
                Progress::MayHaveInput => self.on_event(id),
                Progress::Ended => self.close(id),
            }
        }
    }

    fn publish_switch(&mut self, former: &Arc<ClusterNode>) {
        for connection in self.connections.values_mut() {
            connection.unpublished = Some(Arc::clone(former));
        }
        for id in Vec::from_iter(self.connections.keys().copied()) {
            self.on_event(id);
        }
    }

    fn serve(&mut self, id: AskerId) -> Progress {
        let (Some(connection), Some(directory)) = (self.connections.get_mut(&id), &self.directory) else {
            return Progress::Ended;
        };
        connection.is_queued = false;
        if self.handshakes.contains_key(&id) {
            match connection.socket.link.handshake() {
                Ok(true) => drop(self.handshakes.remove(&id)),
                Ok(false) => return Progress::Idle,
                Err(error) => {
                    log_handshake_failure(connection.asker.host(), &error);
                    return Progress::Ended;
                }
            }
        }
        let progress = connection.serve(Facts {
            settings: &self.settings,
            directory,
            has_leader: self.close_at.is_none(),
        });
        let before = connection.shared_bytes;
        connection.count_memory();
        self.shared_bytes = self.shared_bytes - before + connection.shared_bytes;
        if self.shared_bytes > SHARED_BUFFER_BYTES {
            log::limited!(
                Warn,
                "the buffers of the Sentinel port",
                "The buffers of the Sentinel port are full, so a connection from {} is closed. Allow only \
                 applications to reach that port",
                connection.asker.host()
            );
            return Progress::Ended;
        }
        progress
    }

    fn close(&mut self, id: AskerId) {
        let Some(connection) = self.connections.remove(&id) else { return };
        let Connection { asker, is_queued, shared_bytes, .. } = *connection;
        self.shared_bytes -= shared_bytes;
        self.handshakes.remove(&id);
        if is_queued {
            self.ready.retain(|other| *other != id);
        }
        let ids = self.by_host.get_mut(asker.host()).expect("each connection is listed");
        ids.remove(&id);
        if ids.is_empty() {
            self.by_host.remove(asker.host());
        }
    }
}

fn log_handshake_failure(host: &str, error: &io::Error) {
    // A peer that closes without sending anything was only checking that the port is open.
    if error.kind() != ErrorKind::ConnectionAborted {
        let reason = aikv_tls::describe_error(error);
        log::limited!(Warn, "TLS on the Sentinel port", "TLS handshake with {host} failed: {reason}");
    }
}

impl<L: Link> Connection<L> {
    fn new(link: L, asker: Asker) -> Connection<L> {
        let mut connection = Connection {
            socket: Socket::new(link),
            input: QueryBuffer::new(),
            asker,
            is_queued: false,
            unpublished: None,
            shared_bytes: 0,
            memory: InputMemory::default(),
        };
        connection.memory.set(connection.fixed_bytes());
        connection
    }

    fn fixed_bytes(&self) -> usize {
        size_of::<Self>() + ENTRY_BYTES + if self.socket.link.is_tls() { TLS_STATE_BYTES } else { 0 }
    }

    fn count_memory(&mut self) {
        let buffer_bytes = self.input.memory_bytes() + self.asker.buffer_bytes();
        self.shared_bytes = buffer_bytes.saturating_sub(OWN_BUFFER_BYTES);
        self.memory.set(self.fixed_bytes() + buffer_bytes);
    }

    /// Reads once, and sends the replies.
    fn serve(&mut self, facts: Facts<'_>) -> Progress {
        if let Some(former) = self.unpublished.take() {
            self.asker.publish_switch(facts, &former);
        }
        let mut buffer = [0; READ_BYTES];
        let progress = match self.socket.link.read(&mut buffer).map_err(|error| error.kind()) {
            Ok(len @ 1..) => {
                self.input.feed(&buffer[..len]);
                self.run_requests(facts);
                Progress::MayHaveInput
            }
            Err(ErrorKind::Interrupted) => Progress::MayHaveInput,
            Err(ErrorKind::WouldBlock) => Progress::Idle,
            Ok(0) | Err(_) => Progress::Ended,
        };
        if self.flush() && !self.asker.has_ended() { progress } else { Progress::Ended }
    }

    fn run_requests(&mut self, facts: Facts<'_>) {
        const LIMITS: RequestLimits =
            RequestLimits { bulk_bytes_max: REQUEST_BYTES_MAX as u64, unauthenticated: false };
        while !self.asker.has_ended() {
            self.input.parse(LIMITS);
            if let Some(request) = self.input.next_request() {
                self.asker.run(facts, self.input.args(request));
            } else if self.input.take_error().is_some() || self.input.pending_bytes() > REQUEST_BYTES_MAX {
                self.asker.end_with(b"-ERR Protocol error: invalid or oversized request\r\n");
            } else {
                break;
            }
        }
        self.input.shrink();
    }

    /// Returns false if the connection is broken, or if the client does not read.
    fn flush(&mut self) -> bool {
        let reply = self.asker.output();
        if reply.is_empty() {
            return true;
        }
        let bytes = reply.take();
        reply.release();
        let backlog = self.socket.link.undelivered_bytes();
        let Some(sent) = self.socket.send(&bytes) else { return false };
        reply.raw(&bytes[sent..]);
        let is_reading = backlog + reply.pending_bytes() <= OUTPUT_BYTES_MAX;
        if !is_reading {
            self.socket.link.reset_on_drop();
        }
        is_reading
    }
}
