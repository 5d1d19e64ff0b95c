//! The state that a primary passes to its successor in a planned leader change, in either cluster mode.

use crate::cluster::ha::session_move::Announcement;

/// The records with which the shard's log ends. Any later entry or snapshot voids them. The primary that
/// appends them keeps them too, because it may serve again, and does not apply its own entries.
#[derive(Default)]
pub(crate) struct Handover {
    /// The sessions for which the successor must pause.
    pub sessions: Option<Announcement>,
    /// `import-mode` is on.
    pub is_importing: bool,
}
