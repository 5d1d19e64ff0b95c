//! The one rule for a connection that its peer has closed or lost, whichever thread owns the socket. See "The
//! end of a connection" in `docs/design/request-handling.md`.

use super::Server;
use super::exec::checks::LOADING;
use super::exec::request::BatchResult;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{BlockReason, Client, ClientRole, CloseMode};
use aikv_db::client_id::ClientIndex;
use aikv_persistence::replication::PrimaryLink;

/// The state of the client's end of a connection. The state changes only to a later variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerState {
    /// The client can send and receive.
    Open,
    /// The client has closed its sending side. Some of its input may be unread.
    Closing,
    /// All input has been read. The client may still receive.
    HalfClosed,
    /// Nothing more can be written. Some input may be unread.
    Reset,
    /// Nothing more can be read or written.
    Broken,
}

impl PeerState {
    /// Returns the state in which both `self` and `other` hold.
    #[inline]
    pub(crate) fn and(self, other: PeerState) -> PeerState {
        match self.max(other) {
            PeerState::Reset if self.min(other) == PeerState::HalfClosed => PeerState::Broken,
            later => later,
        }
    }

    #[inline]
    pub(crate) fn can_read(self) -> bool {
        !matches!(self, PeerState::HalfClosed | PeerState::Broken)
    }

    #[inline]
    pub(crate) fn can_write(self) -> bool {
        self < PeerState::Reset
    }
}

/// The work that remains for a client after a batch, apart from the input in its socket.
#[derive(Clone, Copy)]
enum Remaining {
    /// Everything that has been read has run.
    Nothing,
    /// Requests that can run now.
    Requests,
    /// Requests that wait where Redis would have run them.
    DelayedRequests,
    /// The reply to a command that would not block in Redis.
    Reply,
    /// Work that must not continue, so that a dead client in BLPOP takes no element.
    Canceled,
    /// `Nothing`, on the link to a primary.
    IdlePrimary,
    /// `Nothing`, on the link to a replica or on a link that a disk error has stalled.
    IdleLink,
    /// `Requests`, on such a link. Running them after a reset is useless or impossible.
    LinkRequests,
    /// `Canceled`, on any replication link.
    BlockedLink,
}

/// The next step for a client whose peer has closed or lost the connection.
#[derive(Clone, Copy)]
enum Ending {
    /// The remaining input is read and runs.
    Run,
    /// The client waits for work of this server, and is woken afterward.
    Wait,
    /// Nothing more runs. The connection is closed once the replies have been sent.
    Flush,
    Close,
}

fn decide_ending(remaining: Remaining, peer: PeerState) -> Ending {
    use Ending::*;
    #[rustfmt::skip]
    let                               [closing, half_closed, reset, broken] = match remaining {
        Remaining::Nothing         => [Run,     Flush,       Run,   Close],
        Remaining::Requests        => [Run,     Run,         Run,   Run],
        Remaining::DelayedRequests => [Wait,    Wait,        Wait,  Wait],
        Remaining::Reply           => [Wait,    Wait,        Wait,  Close],
        Remaining::Canceled        => [Flush,   Flush,       Close, Close],
        Remaining::IdlePrimary     => [Run,     Close,       Run,   Close],
        Remaining::IdleLink        => [Run,     Close,       Close, Close],
        Remaining::LinkRequests    => [Run,     Run,         Close, Close],
        Remaining::BlockedLink     => [Close,   Close,       Close, Close],
    };
    match peer {
        PeerState::Open => unreachable!("the peer has closed the connection"),
        PeerState::Closing => closing,
        PeerState::HalfClosed => half_closed,
        PeerState::Reset => reset,
        PeerState::Broken => broken,
    }
}

impl Remaining {
    fn of(client: &Client, link: Option<&PrimaryLink>) -> Remaining {
        if client.close.is_some() {
            Remaining::Canceled
        } else if matches!(client.role, ClientRole::Replica | ClientRole::Primary) {
            Remaining::of_link(client, link)
        } else if let Some(reason) = client.blocked.as_deref() {
            Remaining::of_blocked(client, reason)
        } else if client.query_buf.needs_processing() {
            Remaining::Requests
        } else {
            Remaining::Nothing
        }
    }

    fn of_link(client: &Client, link: Option<&PrimaryLink>) -> Remaining {
        if client.blocked.is_some() {
            return Remaining::BlockedLink;
        }
        // Buffered writes are applied even if the connection has ended, so that a partial resync can follow.
        if link.is_some_and(|link| link.client == Some(client.id) && link.buffered_bytes() > 0) {
            return Remaining::Requests;
        }
        let is_stalled = link.is_some_and(|link| link.stalled_on_disk);
        let applies_writes = client.role == ClientRole::Primary && !is_stalled;
        match (applies_writes, client.query_buf.needs_processing()) {
            (true, true) => Remaining::Requests,
            (true, false) => Remaining::IdlePrimary,
            (false, true) => Remaining::LinkRequests,
            (false, false) => Remaining::IdleLink,
        }
    }

    fn of_blocked(client: &Client, reason: &BlockReason) -> Remaining {
        use BlockReason::*;
        match reason {
            Keys(_) | Acks(..) | Script | Promotion | Shutdown => Remaining::Canceled,
            Waiting(ticket) => Remaining::of_waiting(client, ticket.cause()),
            LazyFree | Loading | AofRewrite | Cluster | Task(_) | LargeRead(_) => {
                let has_requests = client.has_pending_input() || client.has_delayed_requests();
                if has_requests { Remaining::DelayedRequests } else { Remaining::Reply }
            }
        }
    }

    fn of_waiting(client: &Client, cause: WaitCause) -> Remaining {
        use WaitCause::*;
        let has_run_in_redis = match cause {
            Pause | Loading => false,
            Routing => client.has_delayed_requests(),
            Throttle | ReadIndex | Listing | LargeRead | Memory | Disk => true,
        };
        let is_abandoned = client.last_command.is_some_and(|next| client.has_abandoned(next));
        if has_run_in_redis && !is_abandoned { Remaining::DelayedRequests } else { Remaining::Canceled }
    }
}

impl Server {
    /// Replaces [`Server::process_input`] for a client whose `peer` is not open. After the batch, whose
    /// parsing shows whether requests remain, takes the next step toward the end of the connection.
    #[cold]
    pub fn wind_down(&mut self, index: ClientIndex, peer: PeerState) -> BatchResult {
        if let Some(client) = self.clients.get_mut(index) {
            client.record_hangup(self.time.now.mono());
        }
        let result = self.process_input(index);
        // A client that is checked out for a busy script is woken when the script ends.
        let is_open = |client: &&Client| client.close != Some(CloseMode::Now);
        let Some(client) = self.clients.get(index).filter(is_open) else { return result };
        // The rest of a pipeline that has received `LOADING` would otherwise run once the load ends.
        let has_given_up = !peer.can_write() && self.lifecycle.is_in_startup_wait();
        let remaining =
            if has_given_up { Remaining::Canceled } else { Remaining::of(client, self.primary_link()) };
        match decide_ending(remaining, peer) {
            Ending::Run => self.clients.end_backpressure(index),
            Ending::Wait => self.clients.probe_after_eof(index),
            Ending::Flush => {
                self.on_client_ending(index);
                let mut client = self.clients.check_out(index).expect("the client was just found");
                // A health check with `nc` closes only its sending side, and reads on.
                if let Some(BlockReason::Waiting(ticket)) = client.blocked.as_deref()
                    && ticket.cause() == WaitCause::Loading
                {
                    client.reply.error(LOADING.as_bytes());
                }
                self.clear_blocked_state(&mut client);
                self.end_observing(&mut client);
                self.clients.check_in(client);
                self.close_client(index, CloseMode::AfterReply);
            }
            Ending::Close => self.close_client(index, CloseMode::Now),
        }
        if let Some(client) = self.clients.get_mut(index).filter(|it| it.close.is_none() && !peer.can_write())
        {
            client.discard_output();
        }
        result
    }
}
