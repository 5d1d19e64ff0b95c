//! The state of a planned leader change in HA mode, during which the sessions of the service port move to
//! the next leader. The steps are in `server::ha::sessions`.

use aikv_clients::tracking::Redirect;
use aikv_cluster::ids::{NodeId, Term};
use aikv_cluster::timing::Timing;
use aikv_sys::clock::MonoMs;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The number of handovers whose scripts a node remembers. A session may wait through several.
const REMEMBERED_HANDOVERS: usize = 8;
/// How long a session may take to reach the next leader, whose election may depend on a slow disk.
pub(crate) const MOVE_WAIT_MS: u64 = 10_000;
/// A node stops waiting for moving sessions once none has made progress for this long.
pub(crate) const MOVE_SILENCE_MS: u64 = 2_000;

/// A random number that identifies one attempt to transfer leadership.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandoverId(pub u64);

/// Asks the next leader to pause commands until the sessions that receive pushes have arrived.
#[derive(Clone)]
pub(crate) struct Announcement {
    pub id: HandoverId,
    /// The nodes that have accepted the connections of these sessions.
    pub relays: BTreeSet<NodeId>,
}

/// The scripts that EVAL has sent to a leader that hands over.
pub(crate) struct MovedScripts<'a> {
    pub id: HandoverId,
    /// Least recently used first.
    pub bodies: Vec<&'a [u8]>,
}

/// A leader's wait for the sessions of an [`Announcement`].
pub(crate) struct SessionPause {
    pub announcement: Announcement,
    pub started_at: MonoMs,
    /// When the pause began, or when the last session arrived.
    pub progress_at: MonoMs,
    /// The term of a leadership transfer that starts when the pause ends.
    pub next_transfer: Option<Term>,
    /// The redirects whose targets have arrived.
    pub redirects: Vec<Redirect>,
}

impl SessionPause {
    /// Returns true if each announced relay has reported to the leader of `term`.
    pub(crate) fn is_complete(&self, moves: &SessionMoves, term: Term) -> bool {
        self.announcement.relays.iter().all(|relay| moves.reports.get(relay) == Some(&term))
    }

    pub(crate) fn is_overdue(&self, now: MonoMs, timing: Timing) -> bool {
        now.ms_since(self.progress_at) >= timing.scale(MOVE_SILENCE_MS)
            || now.ms_since(self.started_at) >= timing.scale(MOVE_WAIT_MS)
    }
}

#[derive(Default)]
pub(crate) struct SessionMoves {
    /// The last term for which each relay has reported that it has no awaited session left to move. A
    /// report can arrive before this node serves.
    pub reports: BTreeMap<NodeId, Term>,
    /// The number of sessions that this node has continued.
    pub resumed: u64,
    /// The last handovers whose scripts this node has, oldest first.
    scripts_of: VecDeque<HandoverId>,
}

impl SessionMoves {
    pub(crate) fn record_scripts_of(&mut self, id: HandoverId) {
        if self.scripts_of.len() == REMEMBERED_HANDOVERS {
            self.scripts_of.pop_front();
        }
        self.scripts_of.push_back(id);
    }

    pub(crate) fn has_scripts_of(&self, id: HandoverId) -> bool {
        self.scripts_of.contains(&id)
    }
}

/// Why a leader change or a shutdown has closed a connection to the service port.
#[derive(Clone, Copy)]
pub(crate) enum CloseReason {
    /// The leader change was not planned, or a node did not respond in time.
    LeaderChange,
    /// The session has state that cannot move, as after MONITOR.
    State,
    /// The user is missing on the new leader, or has other rules there.
    User,
    /// The session may have missed a push, because it arrived after the pause.
    Late,
    /// The node that holds the connection is stopping.
    Drain,
}

impl CloseReason {
    pub(super) const ALL: [CloseReason; 5] = [
        CloseReason::LeaderChange,
        CloseReason::State,
        CloseReason::User,
        CloseReason::Late,
        CloseReason::Drain,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            CloseReason::LeaderChange => "leader_change",
            CloseReason::State => "state",
            CloseReason::User => "user",
            CloseReason::Late => "late",
            CloseReason::Drain => "drain",
        }
    }
}
