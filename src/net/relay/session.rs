//! One connection to the service port, from its accept until it is passed to the main thread or closed.

use super::pipe::{ParkedLink, Pipe, Socket};
use super::{ClientOrigin, Response, Route, ServiceConn};
use crate::net::cluster::{RelayDial, RelayTarget};
use crate::net::connection::Stream;
use crate::server::cluster::sessions::PendingBytes;
use aikv_cluster::ids::NodeId;
use aikv_sys::clock::MonoMs;
use mio::event::Event;
use std::io::{self, ErrorKind};

/// The progress of a session. Requests are read from the client only in `Relaying` and `Draining`, so a
/// session in any other stage can safely start over with another leader.
pub(super) enum Stage {
    /// The TLS handshake with the client is in progress.
    Handshaking,
    /// The session has no connection to a leader.
    Waiting,
    /// The node handshake with the leader is in progress, and fails at the given time.
    Dialing(RelayDial, MonoMs),
    /// The leader has the preamble, and its main thread has not yet accepted the client.
    Confirming(Socket),
    Relaying(Pipe),
    /// The connection to the leader is half-closed. The leader may return the session after its last replies.
    Draining(Pipe),
    /// This node is handing over leadership, and `client` is the connection from the given follower.
    Parked(ParkedLink, NodeId),
    /// The moved session does not continue after this response.
    Refused(Response),
}

/// One of the two sockets of a session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Leader,
}

pub(super) struct Session {
    pub client: Socket,
    pub origin: ClientOrigin,
    pub stage: Stage,
    /// Empty unless the session is moving and has no leader yet.
    pub pending: PendingBytes,
    /// The time limit for the current stage, unless the session is relaying.
    pub deadline: MonoMs,
    /// The session is on the thread's ready list.
    pub is_queued: bool,
}

impl Session {
    pub(super) fn on_event(&mut self, side: Side, event: &Event) {
        match (side, &mut self.stage) {
            (Side::Client, _) => self.client.on_event(event),
            (Side::Leader, Stage::Confirming(leader)) => leader.on_event(event),
            (Side::Leader, Stage::Relaying(pipe) | Stage::Draining(pipe)) => pipe.leader.on_event(event),
            (Side::Leader, _) => {}
        }
    }

    /// Advances the connection to the leader as far as possible, up to [`Stage::Relaying`] or
    /// [`Stage::Refused`].
    ///
    /// # Errors
    /// Fails if the connection breaks or the other node does not serve clients.
    pub(super) fn connect(&mut self, target: &RelayTarget) -> io::Result<()> {
        if let Stage::Dialing(dial, _) = &mut self.stage
            && dial.advance(target)?
            && let Some(stream) = self.take_leader_stream()
        {
            self.stage = Stage::Confirming(Socket::new(stream));
        }
        if let Stage::Confirming(leader) = &mut self.stage
            && let Some(response) = read_response(&mut leader.stream)?
            && let Stage::Confirming(leader) = std::mem::replace(&mut self.stage, Stage::Waiting)
        {
            let can_relay = match (self.origin.session.take(), response) {
                (None, Response::Accepted) | (Some(_), Response::Resumed) => true,
                (Some(_), Response::ResumedBlocked) => !self.client.stream.has_peer_closed(),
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
    pub(super) fn take_leader_stream(&mut self) -> Option<Stream> {
        match std::mem::replace(&mut self.stage, Stage::Waiting) {
            Stage::Handshaking | Stage::Waiting | Stage::Parked(..) | Stage::Refused(_) => None,
            Stage::Dialing(dial, _) => Some(dial.into_stream()),
            Stage::Confirming(leader) => Some(leader.stream),
            Stage::Relaying(pipe) | Stage::Draining(pipe) => Some(pipe.leader.stream),
        }
    }

    /// If the session is relaying, half-closes its connection to the leader and moves the session to
    /// [`Stage::Draining`].
    pub(super) fn drain(&mut self, deadline: MonoMs) {
        self.stage = match std::mem::replace(&mut self.stage, Stage::Waiting) {
            Stage::Relaying(mut pipe) => {
                pipe.end_requests();
                self.deadline = deadline;
                Stage::Draining(pipe)
            }
            other => other,
        };
    }

    /// Converts a waiting or parked session for the main thread.
    pub(super) fn into_service_conn(self) -> ServiceConn {
        let (route, pending) = match self.stage {
            Stage::Parked(link, node_id) => (Route::Accepted(node_id), link.into_pending()),
            _ => (Route::Direct, self.pending),
        };
        ServiceConn { stream: self.client.stream, origin: self.origin, route, pending, duplicate: None }
    }
}

/// Returns `None` if the leader has not responded yet.
fn read_response(leader: &mut Stream) -> io::Result<Option<Response>> {
    let mut byte = [0];
    match leader.read(&mut byte) {
        Ok(1) if byte[0] == Response::Accepted as u8 => Ok(Some(Response::Accepted)),
        Ok(1) if byte[0] == Response::Resumed as u8 => Ok(Some(Response::Resumed)),
        Ok(1) if byte[0] == Response::ResumedBlocked as u8 => Ok(Some(Response::ResumedBlocked)),
        Ok(1) => Ok(Some(Response::Refused)),
        Ok(_) => Err(io::Error::other("that node does not serve clients now")),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error),
    }
}
