//! The state that exists only while this node is the primary of its shard.

use super::messages::HeldMessages;
use crate::cluster::ha::session_move::{Announcement, SessionPause};
use crate::cluster::ha::standby_link::StandbyLink;
use crate::cluster::health::CommitTimes;
use crate::cluster::slot_migration::state::RunningMigrations;
use crate::cluster::wal_fsync::WalFsyncs;
use aikv_cluster::ids::Term;
use aikv_db::propagation::{ReplOffset, ReplStream, SinkId};

/// One term as primary. A step-down drops this value, so none of it can leak into a later term.
pub(crate) struct PrimaryTerm {
    term: Term,
    /// Feeds the shard's Raft log.
    sink: SinkId,
    start_offset: ReplOffset,
    transfer: Option<Transfer>,
    pub commit_times: CommitTimes,
    pub wal_fsyncs: WalFsyncs,
    pub held_messages: HeldMessages,
    pub migrations: RunningMigrations,
    pub session_pause: Option<SessionPause>,
    /// Unused unless the cluster is a standby.
    pub standby: StandbyLink,
    /// A client has blocked in WAIT or WAITAOF during this iteration.
    pub has_new_replica_wait: bool,
    /// The last result of `Cluster::has_had_halted_followers`.
    pub has_had_halted_followers: bool,
}

/// A transfer of the leadership, during which the clients are paused.
#[derive(Default)]
struct Transfer {
    /// Where the replication stream must end. `None` until the last record has been appended.
    sealed_offset: Option<ReplOffset>,
    is_pause_reported: bool,
    /// The announcement for the sessions of the service port, until those have left.
    departures: Option<Announcement>,
}

/// The parts of a [`PrimaryTerm`] that have left traces in other subsystems. Each needs a last step.
#[must_use]
pub(crate) struct EndedTerm {
    pub sink: SinkId,
    pub held_messages: HeldMessages,
    pub migrations: RunningMigrations,
    pub session_pause: Option<SessionPause>,
    pub standby: StandbyLink,
    /// The term has ended in a transfer whose pause was complete.
    pub is_planned: bool,
    /// Replies wait for writes that may never commit.
    pub has_unresolved_writes: bool,
}

impl PrimaryTerm {
    pub(super) fn new(term: Term, sink: SinkId, start_offset: ReplOffset) -> PrimaryTerm {
        PrimaryTerm {
            term,
            sink,
            start_offset,
            transfer: None,
            commit_times: CommitTimes::default(),
            wal_fsyncs: WalFsyncs::default(),
            held_messages: HeldMessages::default(),
            migrations: RunningMigrations::default(),
            session_pause: None,
            standby: StandbyLink::default(),
            has_new_replica_wait: false,
            has_had_halted_followers: false,
        }
    }

    pub(super) fn end(self, has_unresolved_writes: bool) -> EndedTerm {
        let is_planned = self.is_pause_reported();
        // The pattern has no `..`, so that a new field needs a decision: is dropping it enough?
        let PrimaryTerm {
            sink,
            held_messages,
            migrations,
            session_pause,
            standby,
            term: _,
            start_offset: _,
            transfer: _,
            commit_times: _,
            wal_fsyncs: _,
            has_new_replica_wait: _,
            has_had_halted_followers: _,
        } = self;
        EndedTerm {
            sink,
            held_messages,
            migrations,
            session_pause,
            standby,
            is_planned,
            has_unresolved_writes,
        }
    }

    #[inline]
    pub(crate) fn term(&self) -> Term {
        self.term
    }

    pub(crate) fn sink(&self) -> SinkId {
        self.sink
    }

    pub(crate) fn start_offset(&self) -> ReplOffset {
        self.start_offset
    }

    pub(crate) fn has_uncommitted_writes(&self, repl_stream: &ReplStream) -> bool {
        repl_stream.fsynced_offset(self.sink) < repl_stream.end_offset()
    }

    // ---- leadership transfer ----

    #[inline]
    pub(super) fn is_transferring(&self) -> bool {
        self.transfer.is_some()
    }

    pub(super) fn begin_transfer(&mut self) {
        assert!(!self.is_transferring(), "only a serving primary pauses");
        self.transfer = Some(Transfer::default());
    }

    pub(super) fn cancel_transfer(&mut self) {
        self.transfer = None;
    }

    /// Records that the last record of the transfer ends at `offset`. Raft could drop a later entry, after
    /// which this node would reload its dataset.
    pub(crate) fn seal_log(&mut self, offset: ReplOffset, departures: Option<Announcement>) {
        let transfer = self.transfer.as_mut().expect("the log ends only for a transfer");
        (transfer.sealed_offset, transfer.departures) = (Some(offset), departures);
    }

    pub(crate) fn can_log_reach(&self, offset: ReplOffset) -> bool {
        self.transfer.as_ref().and_then(|transfer| transfer.sealed_offset).is_none_or(|end| offset <= end)
    }

    /// Returns true once per transfer, so that the caller reports the clients' pause only once.
    pub(crate) fn take_unreported_pause(&mut self) -> bool {
        self.transfer.as_mut().is_some_and(|it| !std::mem::replace(&mut it.is_pause_reported, true))
    }

    pub(super) fn is_pause_reported(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.is_pause_reported)
    }

    /// Returns true from the moment when all writes of a transfer are committed, until the sessions leave.
    pub(crate) fn are_departures_due(&self) -> bool {
        self.transfer.as_ref().is_some_and(|it| it.is_pause_reported && it.departures.is_some())
    }

    pub(crate) fn take_due_departures(&mut self) -> Option<Announcement> {
        self.transfer.as_mut().filter(|transfer| transfer.is_pause_reported)?.departures.take()
    }
}
