//! The state of a planned leader change in single mode, during which the sessions of the service port move to
//! the next leader. The steps are in `server::cluster::sessions`.

use aikv_cluster::timing::Timing;
use aikv_db::resp::Args;
use aikv_sys::clock::MonoMs;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The start of the Raft log record of an [`Announcement`]. Older releases and Redis replicas ignore it.
const RECORD_PREFIX: [&[u8]; 3] = [b"REPLCONF", b"ACK", b"aikv-handover"];
/// The start of the Raft log record of [`MovedScripts`].
const SCRIPTS_PREFIX: [&[u8]; 3] = [b"REPLCONF", b"ACK", b"aikv-scripts"];
/// The number of handovers whose scripts a node remembers. A session may wait through several.
const REMEMBERED_HANDOVERS: usize = 8;
/// How long a session may take to reach the next leader, whose election may depend on a slow disk.
pub(crate) const MOVE_WAIT_MS: u64 = 10_000;
/// A node stops waiting for moving sessions once none has made progress for this long.
pub(crate) const MOVE_SILENCE_MS: u64 = 2_000;

/// A random number that identifies one attempt to transfer leadership.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandoverId(pub u64);

/// Asks the next leader to hold commands until the sessions that receive pushes have arrived.
#[derive(Clone, Copy)]
pub(crate) struct Announcement {
    pub id: HandoverId,
    /// The number of these sessions that have not arrived yet.
    pub awaited: u64,
}

impl Announcement {
    /// Decodes the result of [`Announcement::to_record`]. Returns `None` for any other command.
    pub(crate) fn from_record(args: Args<'_>) -> Option<Announcement> {
        let args: Vec<&[u8]> = args.iter().collect();
        let [id, awaited] = args.strip_prefix(&RECORD_PREFIX)? else { return None };
        Some(Announcement { id: HandoverId(number(id)?), awaited: number(awaited)? })
    }

    pub(crate) fn to_record(self) -> Vec<Vec<u8>> {
        let numbers = [self.id.0, self.awaited].map(|number| number.to_string().into_bytes());
        RECORD_PREFIX.map(<[u8]>::to_vec).into_iter().chain(numbers).collect()
    }
}

/// The scripts that EVAL has sent to a leader that hands over.
pub(crate) struct MovedScripts<'a> {
    pub id: HandoverId,
    /// Least recently used first.
    pub bodies: Vec<&'a [u8]>,
}

impl<'a> MovedScripts<'a> {
    /// Decodes the record of [`MovedScripts::with_record`]. Returns `None` for any other command.
    pub(crate) fn from_record(args: Args<'a>) -> Option<MovedScripts<'a>> {
        let args: Vec<&[u8]> = args.iter().collect();
        let (id, bodies) = args.strip_prefix(&SCRIPTS_PREFIX)?.split_first()?;
        let bodies = bodies.iter().copied().filter(|body| !body.is_empty()).collect();
        Some(MovedScripts { id: HandoverId(number(id)?), bodies })
    }

    pub(crate) fn with_record(&self, append: impl FnOnce(&[&[u8]])) {
        let id = self.id.0.to_string();
        let mut record = [&SCRIPTS_PREFIX[..], &[id.as_bytes()], &self.bodies].concat();
        // REPLCONF takes pairs of arguments.
        if record.len().is_multiple_of(2) {
            record.push(b"");
        }
        append(&record);
    }
}

fn number(digits: &[u8]) -> Option<u64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// A leader's wait for the sessions of an [`Announcement`].
pub(crate) struct Hold {
    pub announcement: Announcement,
    pub started_at: MonoMs,
    /// When the hold began, or when the last session arrived.
    pub progress_at: MonoMs,
}

impl Hold {
    pub(crate) fn is_overdue(&self, now: MonoMs, timing: Timing) -> bool {
        now.ms_since(self.progress_at) >= timing.scale(MOVE_SILENCE_MS)
            || now.ms_since(self.started_at) >= timing.scale(MOVE_WAIT_MS)
    }
}

#[derive(Default)]
pub(crate) struct SessionMoves {
    /// The handover for which this leader has paused, until the sessions have left.
    pub outgoing: Option<HandoverId>,
    /// The announcement with which the log ends, if there is one.
    pub announced: Option<Announcement>,
    pub hold: Option<Hold>,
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
    /// The session may have missed a push, because it arrived after the hold.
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
