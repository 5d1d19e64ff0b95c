//! The sessions of the service port, as a state machine on bytes and time. On the leader, the relay passes
//! each connection to the main thread. On a follower, it opens one connection per client to the leader, and
//! copies bytes in both directions. `net::relay` runs it on real sockets, and the cluster simulation on
//! simulated ones. See `docs/design/high-availability.md`.
//!
//! - `machine`: all sessions, with their deadlines and limits.
//! - `session`: the stages of one connection.
//! - `pipe`: copies the bytes.
//! - `origin`: the preamble that describes the client to the leader.
//! - `notice`: the other messages to the leader.
//! - `trailer`: the format in which a leader returns a session to a follower.
//! - `admit`: the main thread's side.
//! - `sentinel`: the Sentinel port, which shares the relay's thread.

mod admit;
mod machine;
mod notice;
mod origin;
mod pipe;
pub(crate) mod sentinel;
mod session;
mod trailer;

use crate::server::ha::sessions::PendingBytes;
pub use admit::{Admission, Arrival, MainThreadState, admit, closed_session, take_departures};
use aikv_cluster::ids::{NodeId, Term};
use aikv_cluster::multi_raft::MultiRaft;
use aikv_cluster::timing::Timing;
use aikv_config::TlsAuthClientsUser;
use aikv_sys::clock::MonoMs;
pub use machine::Relay;
use origin::ClientOrigin;
use pipe::Closing;
use std::io;
use std::net::SocketAddr;

/// Size of one read. A connection buffers at most this many bytes in each direction.
pub const BUFFER_BYTES: usize = 32 * 1024;
/// The number of transfers in one [`Network::forward`].
pub const BATCH_MAX: usize = 32;

/// A non-blocking TCP connection. The default methods are those of a connection without TLS.
pub trait Link {
    /// # Errors
    /// As [`io::Read::read`]. Bytes that arrived before a reset can still be read.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize>;

    /// # Errors
    /// As [`io::Write::write`].
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize>;

    /// Sends EOF after the bytes that have been written.
    fn end_writes(&mut self);

    /// Makes dropping the link reset the connection, which leaves neither end in `TIME_WAIT`.
    fn reset_on_drop(&mut self);

    /// Returns true if EOF has arrived, even behind unread bytes.
    fn has_peer_closed(&self) -> bool;

    /// Returns how many written bytes a reset would discard. Returns 0 if the connection is broken.
    fn undelivered_bytes(&self) -> usize;

    /// Returns the descriptor that CLIENT LIST shows.
    fn fd(&self) -> i32;

    /// Returns true if the link is encrypted.
    fn is_tls(&self) -> bool {
        false
    }

    /// Returns true if there may be bytes to read that no event will report.
    fn may_have_more(&self) -> bool {
        false
    }

    /// Advances the TLS handshake. Returns true once it is complete.
    ///
    /// # Errors
    /// Fails with `ConnectionAborted` if the peer closed without sending anything.
    fn handshake(&mut self) -> io::Result<bool> {
        Ok(true)
    }

    /// Returns the names in `field` of the peer's certificate.
    fn peer_names(&self, _field: TlsAuthClientsUser) -> Vec<Vec<u8>> {
        Vec::new()
    }
}

/// Everything that a [`Relay`] needs from outside.
pub trait Network {
    /// A connection to a client or to another node.
    type Link: Link;
    /// A connection to the leader whose node handshake is in progress.
    type Dial: Into<Self::Link>;

    /// Returns the time on a clock that keeps running while the host is suspended.
    fn now(&self) -> MonoMs;

    /// Arranges that [`Relay::on_event`] is called whenever `link` becomes readable or writable.
    ///
    /// # Errors
    /// Fails if the system is out of resources.
    fn watch(&mut self, link: &mut Self::Link, id: LinkId) -> io::Result<()>;

    /// Undoes [`Network::watch`].
    fn unwatch(&mut self, link: &mut Self::Link);

    /// Starts a watched connection to the current leader.
    ///
    /// # Errors
    /// Fails if there is no leader, or if the system is out of ports or descriptors.
    fn dial(&mut self, preamble: Vec<u8>, id: LinkId) -> io::Result<Self::Dial>;

    /// Continues the node handshake. Returns true once the preamble has been sent.
    ///
    /// # Errors
    /// Fails if the connection breaks or the leader does not authenticate.
    fn advance(&mut self, dial: &mut Self::Dial) -> io::Result<bool>;

    /// Passes a connection to the main thread.
    fn serve(&mut self, conn: ServiceConn<Self::Link>);

    /// Passes an [`Arrival::Report`] to the main thread, behind the connections.
    fn report(&mut self, term: Term);

    /// Returns true if [`Network::forward`] is available.
    fn can_batch(&self) -> bool {
        false
    }

    /// Reads once from the source of each of up to [`BATCH_MAX`] plaintext transfers, and writes the bytes to
    /// its sink, with two system calls in all. A failed read or write counts as one of zero bytes.
    fn forward(&mut self, _transfers: &[Transfer<'_, Self::Link>]) -> Vec<Forwarded<'_>> {
        Vec::new()
    }
}

/// One direction of a relayed session.
pub struct Transfer<'a, L> {
    /// The link that has become readable.
    pub source: &'a L,
    /// The link that gets the bytes.
    pub sink: &'a L,
}

/// The result of one [`Transfer`].
pub struct Forwarded<'a> {
    /// At most [`BUFFER_BYTES`].
    pub received: &'a [u8],
    /// The number of those bytes that the sink has accepted.
    pub sent: usize,
}

/// Identifies a watched link. The number is the token of its session's key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkId {
    /// The connection that this node has accepted.
    Client(usize),
    /// The connection to the leader.
    Leader(usize),
    /// The connection of a notice.
    Notice,
    /// A client of the Sentinel port, by its ID.
    Sentinel(usize),
}

/// The state of a link's input after an event.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// The link has only become writable.
    NoInput,
    /// Bytes have arrived.
    Readable,
    /// EOF or an error has arrived, possibly behind other input.
    Closed,
}

/// The node to which a follower relays its clients.
#[derive(Clone)]
pub struct Leader {
    /// The term in which it leads.
    pub term: Term,
    /// Its ID.
    pub node_id: NodeId,
    /// Its cluster port, for log messages.
    pub address: SocketAddr,
    /// The connections to it are encrypted.
    pub is_tls: bool,
    /// The cluster's timing, which scales the relay's timeouts.
    pub timing: Timing,
    /// How many clients may dial at the same time. Each dial takes two round trips, or more with TLS.
    pub dials_max: usize,
}

impl Leader {
    /// Returns true if the connections to `earlier` may stay open now that `self` replaces it.
    fn continues(&self, earlier: &Leader) -> bool {
        self.term == earlier.term && self.node_id == earlier.node_id && (earlier.is_tls || !self.is_tls)
    }
}

/// How the term of a follower's former leader has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LeaderChange {
    /// That leader has announced a handover, so it will return the sessions, even if it is slow.
    Planned,
    /// That leader may be down, stuck or cut off.
    Unplanned,
}

impl LeaderChange {
    /// Returns how the leader of `term` is replaced, if the relay has had a leader.
    pub fn after(term: Option<Term>, raft: &MultiRaft) -> LeaderChange {
        let is_planned = term.is_some_and(|term| raft.is_handover_announced(term));
        if is_planned { LeaderChange::Planned } else { LeaderChange::Unplanned }
    }
}

/// The leader's one-byte response to a preamble. A node that does not serve clients closes the connection
/// instead, and the follower tries again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Response {
    /// The client starts with a new session.
    Accepted = 0,
    /// The leader continues the moved session.
    Resumed = 1,
    /// The moved session cannot continue.
    Refused = 2,
    /// Like `Resumed`, but the first request had blocked. It must not run for a client that has disconnected,
    /// because it could pop an element that no application receives.
    ResumedBlocked = 3,
}

/// The other end of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Peer {
    Client,
    Follower,
}

/// A follower that takes this node for the leader of `term`.
struct Follower {
    node_id: NodeId,
    term: Term,
}

/// The state of a [`ServiceConn`].
enum Route {
    /// The peer is the client itself.
    Direct,
    /// The peer is a follower that waits for the [`Response`].
    Dialed(NodeId),
    /// The peer is a follower that has been accepted.
    Accepted(Follower),
    /// The session is over, and only its last replies remain to be sent.
    Closed(Closing),
}

/// A session on its way between the relay and the main thread, without its link.
pub struct DetachedSession {
    origin: ClientOrigin,
    route: Route,
    /// Empty unless the session is moving.
    pub(crate) pending: PendingBytes,
}

impl DetachedSession {
    /// Records that an I/O thread has sent the first `len` bytes of the output.
    pub(crate) fn skip_output(&mut self, len: usize) {
        match &mut self.route {
            Route::Closed(closing) => closing.skip(len),
            _ => drop(self.pending.output.drain(..len)),
        }
    }
}

/// A session on its way between the relay and the main thread. Any TLS handshake is complete.
pub struct ServiceConn<L> {
    /// The connection, which no thread watches.
    pub link: L,
    /// Everything else.
    pub session: DetachedSession,
}

impl<L> ServiceConn<L> {
    /// Returns true if the link leads to the client itself.
    pub(crate) fn is_direct(&self) -> bool {
        matches!(self.session.route, Route::Direct)
    }
}
