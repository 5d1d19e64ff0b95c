//! How far ahead the wheel of a database knows deadlines. Where many keys expire, as sessions and caches do,
//! it holds only those of the next minutes, which saves 8 bytes a key; a walk through the table fetches the
//! next ones in time. Where they are few or rare, a walk would cost more than it saves, and the wheel has
//! all. Knows neither table nor wheel: it says when to walk, and what to file.

use super::tables::Counts;

/// How far ahead a new horizon lies.
pub(super) const REACH_MS: i64 = 15 * 60_000;
/// A walk begins so long before the horizon is reached: enough for 600 million keys.
const LEAD_MS: i64 = 5 * 60_000;
/// Entries of a step, of which there is one in a millisecond.
pub(super) const STEP_ENTRIES: usize = 2000;
/// Fewer volatile keys are not worth a horizon.
pub(super) const MANY: usize = 4096;
/// There is a horizon once one key in so many is volatile, until they are half as frequent. Eviction asks the
/// wheel only for rarer ones.
const ONE_IN: usize = 4;
/// No horizon.
const ENDLESS: i64 = i64::MAX;

/// Each entry with a deadline up to the horizon has an item in the wheel, or the walk is still to come to it.
#[derive(Clone, Copy)]
pub(super) struct Horizon {
    at_ms: i64,
    walk: Option<Walk>,
}

/// A walk that files what a horizon has come to cover.
#[derive(Clone, Copy)]
pub(super) struct Walk {
    /// The horizon before: deadlines up to it are filed.
    pub from_ms: i64,
    /// Where it goes on, as a scan does.
    pub cursor: u64,
    /// When it goes on.
    due_ms: i64,
}

impl Default for Horizon {
    fn default() -> Horizon {
        Horizon { at_ms: ENDLESS, walk: None }
    }
}

fn are_rare(all: Counts) -> bool {
    all.volatile * 2 * ONE_IN <= all.keys
}

impl Horizon {
    /// Whether a deadline belongs in the wheel.
    #[inline]
    pub fn covers(&self, deadline_ms: i64) -> bool {
        deadline_ms <= self.at_ms
    }

    /// Whether the wheel has all deadlines.
    #[inline]
    pub fn is_endless(&self) -> bool {
        self.at_ms == ENDLESS && self.walk.is_none()
    }

    /// Comes near if that pays with these keys.
    #[inline]
    pub fn draw_near(&mut self, all: Counts, now_ms: i64) {
        if self.is_endless() && all.volatile >= MANY && all.volatile * ONE_IN >= all.keys {
            self.at_ms = now_ms + REACH_MS;
        }
    }

    /// When the next step of a walk is due, not before `now_ms`.
    #[inline]
    pub fn due_ms(&self, all: Counts, now_ms: i64) -> Option<i64> {
        match self.walk {
            // Any other time has passed, or the clock has gone back.
            Some(walk) => Some(if walk.due_ms == now_ms + 1 { walk.due_ms } else { now_ms }),
            None if self.at_ms == ENDLESS => None,
            None if are_rare(all) => Some(now_ms),
            None => Some(now_ms.max(self.at_ms - LEAD_MS)),
        }
    }

    /// Whether the wheel is to have all deadlines, and does not yet.
    pub fn is_receding(&self, all: Counts) -> bool {
        !self.is_endless() && are_rare(all)
    }

    /// The walk; with its first step the horizon moves on. It begins anew if volatile keys have become rare.
    pub fn begin_step(&mut self, all: Counts, now_ms: i64) -> Walk {
        if let Some(walk) = &mut self.walk
            && self.at_ms != ENDLESS
            && are_rare(all)
        {
            (self.at_ms, walk.cursor) = (ENDLESS, 0);
        }
        *self.walk.get_or_insert_with(|| {
            let to_ms = if are_rare(all) { ENDLESS } else { now_ms + REACH_MS };
            Walk { from_ms: std::mem::replace(&mut self.at_ms, to_ms), cursor: 0, due_ms: now_ms }
        })
    }

    /// The step has come as far as `cursor`; 0: to the end. A walk that is late does not rest.
    pub fn end_step(&mut self, walk: Walk, cursor: u64, now_ms: i64) {
        let due_ms = now_ms + i64::from(now_ms < walk.from_ms);
        self.walk = (cursor != 0).then_some(Walk { cursor, due_ms, ..walk });
    }
}
