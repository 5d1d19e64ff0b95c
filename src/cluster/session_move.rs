//! The state of a planned leader change in single mode, during which the sessions of the service port move to
//! the next leader. The steps are in `server::cluster::sessions`.

use aikv_db::resp::Args;
use aikv_sys::clock::MonoMs;
use serde::{Deserialize, Serialize};

/// The start of the Raft log record of an [`Announcement`]. Older releases and Redis replicas ignore it.
const RECORD_PREFIX: [&[u8]; 3] = [b"REPLCONF", b"ACK", b"aikv-handover"];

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
        let number = |digits: &[u8]| std::str::from_utf8(digits).ok()?.parse().ok();
        Some(Announcement { id: HandoverId(number(id)?), awaited: number(awaited)? })
    }

    pub(crate) fn to_record(self) -> Vec<Vec<u8>> {
        let numbers = [self.id.0, self.awaited].map(|number| number.to_string().into_bytes());
        RECORD_PREFIX.map(<[u8]>::to_vec).into_iter().chain(numbers).collect()
    }
}

/// A leader's wait for the sessions of an [`Announcement`].
pub(crate) struct Hold {
    pub announcement: Announcement,
    /// When the hold began, or when the last session arrived.
    pub progress_at: MonoMs,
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
}

/// Why a leader change or a shutdown has closed a connection to the service port.
#[derive(Clone, Copy)]
pub(crate) enum CloseReason {
    /// The leader change was not planned, or a node did not respond in time or runs an older release.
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
