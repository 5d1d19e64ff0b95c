//! One connection to the service port, from its accept until it is passed to the main thread or closed.

use super::pipe::{Pipe, Socket};
use super::{ACCEPTED, ClientOrigin};
use crate::net::cluster::{RelayDial, RelayTarget};
use crate::net::connection::Stream;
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
    /// Only the replies that are already on their way are still forwarded.
    Draining(Pipe),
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
    /// The time limit for the current stage, if the session is handshaking, waiting for a leader or draining.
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

    /// Advances the connection to the leader as far as possible, up to [`Stage::Relaying`].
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
            && read_confirmation(&mut leader.stream)?
            && let Stage::Confirming(leader) = std::mem::replace(&mut self.stage, Stage::Waiting)
        {
            self.stage = Stage::Relaying(Pipe::new(leader));
        }
        Ok(())
    }

    /// Returns to [`Stage::Waiting`], and returns the connection to the leader if there is one.
    pub(super) fn take_leader_stream(&mut self) -> Option<Stream> {
        match std::mem::replace(&mut self.stage, Stage::Waiting) {
            Stage::Handshaking | Stage::Waiting => None,
            Stage::Dialing(dial, _) => Some(dial.into_stream()),
            Stage::Confirming(leader) => Some(leader.stream),
            Stage::Relaying(pipe) | Stage::Draining(pipe) => Some(pipe.leader.stream),
        }
    }

    /// If the session is relaying, calls `stop_requests` on its pipe and moves the session to
    /// [`Stage::Draining`].
    pub(super) fn drain(&mut self, stop_requests: fn(&mut Pipe), deadline: MonoMs) {
        self.stage = match std::mem::replace(&mut self.stage, Stage::Waiting) {
            Stage::Relaying(mut pipe) => {
                stop_requests(&mut pipe);
                self.deadline = deadline;
                Stage::Draining(pipe)
            }
            other => other,
        };
    }
}

/// Returns true if the leader has accepted the client, and false if it has not responded yet.
fn read_confirmation(leader: &mut Stream) -> io::Result<bool> {
    let mut response = [0];
    match leader.read(&mut response) {
        Ok(1) if response == ACCEPTED => Ok(true),
        Ok(_) => Err(io::Error::other("that node does not serve clients now")),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
        Err(error) => Err(error),
    }
}
