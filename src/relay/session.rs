//! One connection to the service port, from its accept until it is passed to the main thread or closed.

use super::origin::ClientOrigin;
use super::pipe::{Closing, ParkedLink, Pipe, Socket};
use super::{
    DetachedSession, Follower, Link, LinkId, Network, Peer, Readiness, Response, Route, ServiceConn,
};
use crate::server::ha::sessions::PendingBytes;
use aikv_sys::clock::MonoMs;
use std::io::{self, ErrorKind};

/// A shorter delay is no wait, because each new connection has one.
const MIN_WAIT_MS: u64 = 100;

/// The progress of a session. Requests are read from the client only in `Relaying` and `Draining`, so a
/// session in any other stage can safely start over with another leader.
pub(super) enum Stage<N: Network> {
    /// The TLS handshake with the client is in progress.
    Handshaking,
    /// The session has no connection to a leader.
    Waiting,
    /// The node handshake with the leader is in progress, and fails at the given time.
    Dialing(N::Dial, MonoMs),
    /// The leader has the preamble, and its main thread has not yet accepted the client.
    Confirming(Socket<N::Link>),
    Relaying(Pipe<N::Link>),
    /// The connection to the leader is half-closed. The leader may return the session after its last replies.
    Draining(Pipe<N::Link>),
    /// This node is handing over leadership, and `client` is the connection from the given follower.
    Parked(ParkedLink, Follower),
    /// The moved session does not continue after this response.
    Refused(Response),
    Closing(Closing),
}

/// Why a session has not reached the leader.
pub(super) enum DialError {
    /// The node has closed the connection without a response, as a new leader does for a moment.
    NotServing,
    Io(io::Error),
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> DialError {
        DialError::Io(error)
    }
}

pub(super) struct Session<N: Network> {
    pub client: Socket<N::Link>,
    pub origin: ClientOrigin,
    pub stage: Stage<N>,
    /// Empty unless the session is moving and has no leader yet.
    pub pending: PendingBytes,
    /// The time limit for the current stage, unless the session is relaying.
    pub deadline: MonoMs,
    /// When the session last began to wait for a leader.
    pub waiting_since: MonoMs,
}

impl<N: Network> Session<N> {
    /// Records for the leader that the client has left during the wait, so that its requests take no data.
    pub(super) fn check_for_hangup(&mut self, now: MonoMs) {
        let wait_ms = now.ms_since(self.waiting_since);
        if wait_ms >= MIN_WAIT_MS && self.client.link.has_peer_closed() {
            self.origin.hangup_after_ms = Some(wait_ms);
        }
    }

    pub(super) fn on_event(&mut self, id: LinkId, readiness: Readiness) {
        match (id, &mut self.stage) {
            (LinkId::Client(_), _) => self.client.on_event(readiness),
            (_, Stage::Confirming(leader)) => leader.on_event(readiness),
            (_, Stage::Relaying(pipe) | Stage::Draining(pipe)) => pipe.leader.on_event(readiness),
            _ => {}
        }
    }

    /// Returns true if the next leader may have to pause for this session. Only its trailer shows whether a
    /// session receives pushes, but a client that does not read must not make all others wait.
    pub(super) fn may_be_awaited(&self) -> bool {
        match &self.stage {
            Stage::Draining(pipe) => !pipe.is_waiting_for_client(),
            Stage::Waiting | Stage::Dialing(..) | Stage::Confirming(_) => self.origin.is_awaited,
            Stage::Handshaking | Stage::Relaying(_) | Stage::Parked(..) => false,
            Stage::Refused(_) | Stage::Closing(_) => false,
        }
    }

    /// Advances the connection to the leader as far as possible, up to [`Stage::Relaying`] or
    /// [`Stage::Refused`].
    ///
    /// # Errors
    /// Fails if the connection breaks or the other node does not serve clients.
    pub(super) fn connect(&mut self, net: &mut N) -> Result<(), DialError> {
        if let Stage::Dialing(dial, _) = &mut self.stage
            && net.advance(dial)?
            && let Some(link) = self.take_leader_link()
        {
            self.stage = Stage::Confirming(Socket::new(link));
        }
        if let Stage::Confirming(leader) = &mut self.stage
            && let Some(response) = read_response(&mut leader.link)?
            && let Stage::Confirming(leader) = std::mem::replace(&mut self.stage, Stage::Waiting)
        {
            let can_relay = match (self.origin.session.take(), response) {
                (None, Response::Accepted) | (Some(_), Response::Resumed) => true,
                (Some(_), Response::ResumedBlocked) => !self.client.link.has_peer_closed(),
                _ => false,
            };
            self.stage = if can_relay {
                Stage::Relaying(Pipe::new(leader, std::mem::take(&mut self.pending)))
            } else {
                Stage::Refused(response)
            };
        }
        Ok(())
    }

    /// Returns to [`Stage::Waiting`], and returns the connection to the leader if there is one.
    pub(super) fn take_leader_link(&mut self) -> Option<N::Link> {
        match std::mem::replace(&mut self.stage, Stage::Waiting) {
            Stage::Handshaking | Stage::Waiting | Stage::Parked(..) => None,
            Stage::Refused(_) | Stage::Closing(_) => None,
            Stage::Dialing(dial, _) => Some(dial.into()),
            Stage::Confirming(leader) => Some(leader.link),
            Stage::Relaying(pipe) | Stage::Draining(pipe) => Some(pipe.leader.link),
        }
    }

    /// If the session is relaying, half-closes its connection to the leader and moves the session to
    /// [`Stage::Draining`].
    pub(super) fn drain(&mut self, deadline: MonoMs, backlog_max: usize) {
        self.stage = match std::mem::replace(&mut self.stage, Stage::Waiting) {
            Stage::Relaying(mut pipe) => {
                pipe.end_requests(backlog_max);
                self.deadline = deadline;
                Stage::Draining(pipe)
            }
            other => other,
        };
    }

    /// Removes the replies that the peer has not taken yet, and drops the requests that have not run.
    pub(super) fn take_last_replies(&mut self) -> Closing {
        let pending = std::mem::take(&mut self.pending);
        let (replies, peer) = match &mut self.stage {
            Stage::Relaying(pipe) | Stage::Draining(pipe) => (pipe.take_replies(), Peer::Client),
            Stage::Parked(link, _) => (link.take_pending().output, Peer::Follower),
            _ => (pending.output, Peer::Client),
        };
        Closing::new([replies.into()], peer)
    }

    /// Converts a waiting or parked session for the main thread.
    pub(super) fn into_service_conn(self) -> ServiceConn<N::Link> {
        let (route, pending) = match self.stage {
            Stage::Parked(mut link, follower) => (Route::Accepted(follower), link.take_pending()),
            _ => (Route::Direct, self.pending),
        };
        ServiceConn {
            link: self.client.link,
            session: DetachedSession { origin: self.origin, route, pending },
        }
    }
}

/// Returns `None` if the leader has not responded yet.
pub(super) fn read_response(leader: &mut impl Link) -> Result<Option<Response>, DialError> {
    let mut byte = [0];
    match leader.read(&mut byte) {
        Ok(1) if byte[0] == Response::Accepted as u8 => Ok(Some(Response::Accepted)),
        Ok(1) if byte[0] == Response::Resumed as u8 => Ok(Some(Response::Resumed)),
        Ok(1) if byte[0] == Response::ResumedBlocked as u8 => Ok(Some(Response::ResumedBlocked)),
        Ok(1) => Ok(Some(Response::Refused)),
        Ok(_) => Err(DialError::NotServing),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error.into()),
    }
}
