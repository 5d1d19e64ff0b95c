//! The queue of requests that have not started, and of tasks that must be admitted again. Each entry names
//! its cause, and `Waits::wake` retries the entries of one cause in their order. See "Waiting" in
//! `docs/design/request-handling.md`.

use super::wait_meter::WaitMeter;
use super::{Client, ReplyMode, RequestId};
use aikv_db::client_id::ClientId;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::resp::QueryBuffer;
use aikv_sys::clock::MonoMs;
use std::cell::Cell;
use std::collections::BTreeMap;

/// An EOF may be a half-close, whose client still expects its replies. After a wait of this length, a timeout
/// of the client is more likely.
const LONG_WAIT_MS: u64 = 1000;

/// The thing that a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitCause {
    /// CLIENT PAUSE, FAILOVER or SHUTDOWN.
    Pause,
    /// A standalone primary has only just started to load its data.
    Loading,
    /// Work that Redis does not have must catch up: the Raft log, a slot migration, moving sessions,
    /// published messages, the AOF of a promoted replica, or a snapshot that has used up the memory.
    Throttle,
    /// An election, a handover or the cutover of a slot migration.
    Routing,
    /// A follower must learn and apply what the leader has committed.
    ReadIndex,
    /// The KEYS or SCAN of another client.
    Listing,
    /// The large reads of other clients, of which only a few are admitted at a time.
    LargeRead,
    /// Other values must become cold, or the memory guard must reclaim memory.
    Memory,
    /// The request's values are being read from the disk tier.
    Disk,
}

/// The properties of a [`WaitCause`]. A planned leader change moves the request, whatever its cause.
pub struct CauseProperties {
    /// The name in INFO.
    pub name: &'static str,
    /// True if the client counts toward `blocked_clients` in INFO.
    pub counts_as_blocked: bool,
}

impl WaitCause {
    /// All causes, in the order of INFO.
    pub const ALL: [WaitCause; 9] = [
        Self::Pause,
        Self::Loading,
        Self::Throttle,
        Self::Routing,
        Self::ReadIndex,
        Self::Listing,
        Self::LargeRead,
        Self::Memory,
        Self::Disk,
    ];

    /// Returns the row of this cause in the table of properties.
    pub const fn properties(self) -> CauseProperties {
        let (name, counts_as_blocked) = match self {
            WaitCause::Pause => ("pause", true),
            WaitCause::Loading => ("loading", false),
            WaitCause::Throttle => ("throttle", false),
            WaitCause::Routing => ("routing", false),
            WaitCause::ReadIndex => ("read_index", false),
            WaitCause::Listing => ("listing", false),
            WaitCause::LargeRead => ("large_read", false),
            WaitCause::Memory => ("memory", false),
            WaitCause::Disk => ("disk", false),
        };
        CauseProperties { name, counts_as_blocked }
    }
}

/// The waits of one request.
#[derive(Clone, Copy)]
pub(super) struct WaitHistory {
    request: RequestId,
    since: MonoMs,
    /// The highest cause so far.
    cause: WaitCause,
    last_cause: WaitCause,
}

/// Whether a client has closed its connection, and how long its remaining requests have waited. A request
/// shares the waits of those before it, so the state changes only to a later variant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hangup {
    None,
    WithoutWait,
    WithShortWait,
    WithLongWait,
}

/// Records that some input of a client had arrived before a read round started.
#[derive(Clone, Copy, Default)]
pub(super) struct ReadStamp {
    round: u64,
    /// The value of [`Client::bytes_in`] at that time.
    bytes_in: u64,
    /// The current request lies within this many bytes of the client's input.
    request_end: u64,
    /// A request within that input. It keeps its round when more input arrives, so that it cannot starve.
    pub(super) request: Option<RequestId>,
    /// A request has passed the wait, so the node has all changes of users from before the connection.
    is_login_confirmed: bool,
}

impl Client {
    /// Returns the first read round that is known to start after the arrival of the current request.
    /// `next_round` must not have started yet. All requests that have arrived by now share that round, even
    /// if more input follows before they run.
    pub fn read_round(&self, next_round: u64) -> u64 {
        let cell = self.read_stamp.get_or_init(|| {
            let stamp = ReadStamp { is_login_confirmed: true, ..ReadStamp::default() };
            Box::new(Cell::new(ReadStamp { round: next_round, bytes_in: self.bytes_in, ..stamp }))
        });
        let (mut stamp, request) = (cell.get(), Some(self.current_request()));
        if stamp.request != request && stamp.request_end > stamp.bytes_in {
            (stamp.round, stamp.bytes_in) = (next_round, self.bytes_in);
        }
        cell.set(ReadStamp { request, ..stamp });
        stamp.round
    }

    /// Records the position of the request that was last taken from `input`, for [`Client::read_round`].
    #[inline]
    pub fn locate_request(&mut self, input: &QueryBuffer) {
        if let Some(cell) = self.read_stamp.get_mut() {
            cell.get_mut().request_end = self.bytes_in.saturating_sub(input.min_untaken_bytes() as u64);
        }
    }

    /// Records that a request of the reader port has seen the current users.
    pub fn confirm_login(&self) {
        if let Some(cell) = self.read_stamp.get() {
            cell.set(ReadStamp { is_login_confirmed: true, ..cell.get() });
        }
    }

    /// Returns true for a reader that was logged in when it connected, by users that may have been outdated.
    pub fn has_unconfirmed_login(&self) -> bool {
        self.read_stamp.get().is_some_and(|cell| !cell.get().is_login_confirmed)
    }

    /// Records that the peer has sent EOF or a reset. Must be repeated before each batch of requests.
    #[cold]
    pub fn record_hangup(&mut self, now: MonoMs) {
        let wait = self.wait_history.filter(|history| history.request == self.current_request());
        self.record_hangup_after(wait.map(|history| now.ms_since(history.since)));
    }

    /// Records a hangup whose remaining requests have waited for `wait_ms`, here or in a relay.
    pub fn record_hangup_after(&mut self, wait_ms: Option<u64>) {
        self.hangup = self.hangup.max(match wait_ms {
            None => Hangup::WithoutWait,
            Some(..LONG_WAIT_MS) => Hangup::WithShortWait,
            Some(_) => Hangup::WithLongWait,
        });
    }

    /// Returns true if the peer has sent EOF or a reset.
    #[inline]
    pub fn has_hung_up(&self) -> bool {
        self.hangup != Hangup::None
    }

    /// Returns true if running `command` now would take data for a client that has stopped waiting for it, or
    /// would run a request of such a client that Redis would have refused with `LOADING`.
    #[cold]
    pub fn has_abandoned(&self, command: &Command) -> bool {
        if self.is_blocking_pop(command) || self.has_waited_for_load() {
            return self.hangup >= Hangup::WithShortWait;
        }
        let takes_data = match &self.multi {
            Some(multi) => {
                command.has_flag(Flags::EXEC)
                    && multi.queue.iter().any(|(queued, _)| queued.has_flag(Flags::TAKES_DATA))
            }
            None => command.has_flag(Flags::TAKES_DATA),
        };
        takes_data && self.hangup == Hangup::WithLongWait && self.reply_mode == ReplyMode::On
    }

    /// Nothing blocks inside a transaction.
    pub(super) fn is_blocking_pop(&self, command: &Command) -> bool {
        command.has_flag(Flags::TAKES_DATA | Flags::BLOCKING) && self.multi.is_none()
    }

    /// Returns true if the current request waits for the load at startup, or has just been woken from that.
    #[inline]
    pub(super) fn has_waited_for_load(&self) -> bool {
        self.last_wait_cause() == Some(WaitCause::Loading)
    }

    /// Returns the cause of the current request's latest wait.
    #[inline]
    fn last_wait_cause(&self) -> Option<WaitCause> {
        let history = self.wait_history.filter(|history| history.request == self.current_request())?;
        Some(history.last_cause)
    }

    /// Returns the start of the current request's first wait.
    fn record_wait(&mut self, cause: WaitCause, now: MonoMs) -> MonoMs {
        let request = self.current_request();
        self.wait_history.take_if(|history| history.request != request);
        let history =
            self.wait_history.get_or_insert(WaitHistory { request, since: now, cause, last_cause: cause });
        history.last_cause = cause;
        history.cause = history.cause.max(cause);
        history.since
    }

    /// Returns true if the current request has waited for `cause`, or for a cause that is listed after it. A
    /// request waits once for `Memory` and then once for `Disk`, so other clients cannot starve it.
    #[inline]
    pub fn has_waited_for(&self, cause: WaitCause) -> bool {
        self.wait_history
            .is_some_and(|history| history.request == self.current_request() && history.cause >= cause)
    }
}

/// A place in the [`WaitQueue`]. Tickets of one cause are ordered by arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    cause: WaitCause,
    number: u64,
}

impl Ticket {
    /// Returns the cause for which the ticket was issued.
    pub fn cause(self) -> WaitCause {
        self.cause
    }
}

/// An entry of the [`WaitQueue`].
#[derive(Clone, Copy)]
pub struct Waiter {
    /// The client whose next request or task waits.
    pub client_id: ClientId,
    /// The start of the request's first wait.
    pub since: MonoMs,
}

/// The waiting clients. `BlockedClients` adds and removes an entry together with the client's [`Ticket`].
#[derive(Default)]
pub struct WaitQueue {
    entries: BTreeMap<Ticket, Waiter>,
    last_number: u64,
    /// Indexed by cause.
    pub(super) meters: [WaitMeter; WaitCause::ALL.len()],
    /// True if a request has waited since the meters last advanced.
    has_unmeasured_waits: bool,
}

impl WaitQueue {
    pub(super) fn push(&mut self, client: &mut Client, cause: WaitCause, now: MonoMs) -> Ticket {
        // Some causes retry their requests periodically, which is still one wait.
        if client.last_wait_cause() == Some(cause) {
            self.meters[cause as usize].resume();
        } else {
            self.meters[cause as usize].begin();
        }
        self.has_unmeasured_waits = true;
        let waiter = Waiter { client_id: client.id, since: client.record_wait(cause, now) };
        self.last_number += 1;
        let ticket = Ticket { cause, number: self.last_number };
        self.entries.insert(ticket, waiter);
        ticket
    }

    pub(super) fn remove(&mut self, ticket: Ticket) {
        assert!(self.entries.remove(&ticket).is_some(), "a waiting client is in the queue");
        let meter = &mut self.meters[ticket.cause as usize];
        meter.set_current(meter.current() - 1);
    }

    /// Runs twice in each iteration, so it costs only one branch while no request waits.
    #[inline]
    pub(super) fn advance_meters(&mut self, elapsed_us: u64) {
        if self.has_unmeasured_waits {
            for meter in &mut self.meters {
                meter.advance(elapsed_us);
            }
            self.has_unmeasured_waits = !self.entries.is_empty();
        }
    }

    /// Returns the statistics of the waits for `cause`.
    pub fn meter(&self, cause: WaitCause) -> &WaitMeter {
        &self.meters[cause as usize]
    }

    /// Returns the clients that wait for `cause`, in the order of their arrival.
    pub fn of(&self, cause: WaitCause) -> impl Iterator<Item = Waiter> {
        let tickets = Ticket { cause, number: 0 }..=Ticket { cause, number: u64::MAX };
        self.entries.range(tickets).map(|(_, waiter)| *waiter)
    }

    /// Returns true if any client waits for `cause`.
    #[inline]
    pub fn has(&self, cause: WaitCause) -> bool {
        !self.entries.is_empty() && self.of(cause).next().is_some()
    }
}
