//! Keeps the AOF within its volume, by one rule: the log leaves room for the base that will replace it.
//!
//! The *slack* is the free space beyond that base and a small reserve. A rewrite starts once the log has
//! grown by as much as the slack that is left, so the other half remains for the writes during the rewrite.
//! If those use it up, writes wait for the end of the rewrite.

use crate::manager::{AofState, PersistCtx, Persistence};
use aikv_sys::alloc::ledger;

/// This fraction of the capacity covers one iteration's writes, and the deletions in [`RoomState::Full`].
const RESERVE_DIVISOR: u64 = 32;
/// A rewrite for room waits until the log has grown by this fraction of the reserve.
const MIN_GROWTH_DIVISOR: u64 = 4;
const MAX_RESERVE_BYTES: u64 = 16 << 20;

/// The operations for which the volume has enough free space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RoomState {
    /// A new base fits, or the rule does not apply.
    #[default]
    Enough,
    /// The running child needs the remaining space, or delays the rewrite that needs it. Writes must wait.
    Claimed,
    /// A new base does not fit, so the log keeps growing.
    NoRewrite,
    /// Only the reserve is left. Writes that add data must be rejected.
    Full,
}

/// The size of a base, and the memory of the dataset from which it was written.
#[derive(Clone, Copy, Default)]
struct BaseSize {
    file_bytes: u64,
    dataset_bytes: u64,
}

impl BaseSize {
    /// Estimates the base of a dataset that now takes `dataset_bytes`. New data may not compress at all.
    fn scaled_to(self, dataset_bytes: u64) -> u64 {
        match dataset_bytes.checked_sub(self.dataset_bytes) {
            Some(added_bytes) => self.file_bytes + added_bytes,
            None => (self.file_bytes as f64 * dataset_bytes as f64 / self.dataset_bytes as f64) as u64,
        }
    }
}

/// The measurements from which the room follows.
#[derive(Default)]
pub(super) struct AofRoom {
    /// The free space plus the size of the AOF, or `None` before a measurement. Neither writes nor rewrites
    /// change that sum, so the free space is known between measurements.
    capacity_bytes: Option<u64>,
    state: RoomState,
    last_base: BaseSize,
    /// The memory of the dataset when the latest rewrite child started.
    child_dataset_bytes: u64,
}

impl AofRoom {
    pub(super) fn record_base_start(&mut self, ctx: &PersistCtx<'_>) {
        self.child_dataset_bytes = dataset_bytes(ctx);
    }

    pub(super) fn record_base_stored(&mut self, file_bytes: u64) {
        self.last_base = BaseSize { file_bytes, dataset_bytes: self.child_dataset_bytes };
    }

    /// Learns how well the data compresses from a base that a start has just loaded or written.
    pub(super) fn record_current_base(&mut self, ctx: &PersistCtx<'_>, file_bytes: u64) {
        if ctx.keyspace.has_keys() {
            self.last_base = BaseSize { file_bytes, dataset_bytes: dataset_bytes(ctx) };
        }
    }
}

/// Returns the memory that the dataset would take without cold values.
fn dataset_bytes(ctx: &PersistCtx<'_>) -> u64 {
    let hot_bytes = ledger::counted_bytes().saturating_sub(ctx.stats.memory.startup);
    (hot_bytes + ctx.keyspace.cold_stats().saved_bytes()) as u64
}

/// The room at one moment. The temporary file of a child counts as free.
#[derive(Clone, Copy)]
struct Room {
    free_bytes: u64,
    /// The expected size of the next base or dump.
    base_bytes: u64,
    reserve_bytes: u64,
}

impl Room {
    fn slack_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(self.base_bytes + self.reserve_bytes)
    }

    fn fits_base(self) -> bool {
        self.base_bytes < self.free_bytes
    }

    /// A child that has started without room claims none, because a wait would not save it.
    fn state_after(self, previous: RoomState, is_saving: bool) -> RoomState {
        match previous {
            _ if self.slack_bytes() > 0 => RoomState::Enough,
            RoomState::Enough | RoomState::Claimed if is_saving => RoomState::Claimed,
            _ if self.free_bytes <= self.reserve_bytes => RoomState::Full,
            _ if self.fits_base() => RoomState::Enough,
            _ => RoomState::NoRewrite,
        }
    }
}

impl Persistence {
    /// Returns the state as of the last flush of the AOF or run of the cron.
    #[inline]
    pub fn room_state(&self) -> RoomState {
        self.aof.room.state
    }

    /// Returns the size of the AOF, to be added to a measurement of the free space. Returns `None` while the
    /// AOF is incomplete or the file of a child would distort that measurement.
    pub fn aof_bytes_at_rest(&self) -> Option<u64> {
        let is_at_rest = self.aof.state == AofState::On && self.aof.is_open() && !self.is_saving();
        is_at_rest.then(|| self.aof.files.current_size())
    }

    /// Records the sum of the free space and [`Persistence::aof_bytes_at_rest`].
    pub fn set_aof_capacity(&mut self, bytes: u64) {
        self.aof.room.capacity_bytes = Some(bytes);
    }

    fn is_saving(&self) -> bool {
        self.has_child() || self.aof.rewrite.is_running()
    }

    fn room(&self, ctx: &PersistCtx<'_>) -> Option<Room> {
        let capacity_bytes = self.aof.room.capacity_bytes.filter(|_| ctx.config.has_own_rewrites())?;
        let aof_bytes = self.aof.files.current_size();
        Some(Room {
            free_bytes: capacity_bytes.saturating_sub(aof_bytes),
            base_bytes: self.aof.room.last_base.scaled_to(dataset_bytes(ctx)).min(aof_bytes),
            reserve_bytes: (capacity_bytes / RESERVE_DIVISOR).min(MAX_RESERVE_BYTES),
        })
    }

    /// Returns true if a rewrite by growth or age may start. Those wait for the first measurement.
    pub(super) fn has_room_for_rewrite(&self, ctx: &PersistCtx<'_>) -> bool {
        self.room(ctx).map_or(!ctx.config.has_own_rewrites(), Room::fits_base)
    }

    /// Returns true if a rewrite must start now, because it would not fit later.
    pub(super) fn is_rewrite_due_for_room(&self, ctx: &PersistCtx<'_>) -> bool {
        let Some(room) = self.room(ctx) else { return false };
        let aof_bytes = self.aof.files.current_size();
        let growth_bytes = aof_bytes.saturating_sub(self.aof.files.rewrite_base_size());
        // Without slack, each write would otherwise cause a rewrite. A start counts the whole loaded log as
        // the base.
        let can_shrink = growth_bytes > room.reserve_bytes / MIN_GROWTH_DIVISOR
            || aof_bytes > room.base_bytes + room.reserve_bytes;
        growth_bytes >= room.slack_bytes() && can_shrink && room.fits_base() && !self.backup.blocks_rewrite()
    }

    /// Returns true if a dump fits, and leaves room for a rewrite once it has replaced the previous dump.
    pub(in crate::manager) fn has_room_for_dump(&self, ctx: &PersistCtx<'_>) -> bool {
        self.room(ctx).is_none_or(|room| {
            let old_bytes = || std::fs::metadata(&ctx.config.dbfilename).map_or(0, |dump| dump.len());
            room.slack_bytes() > room.base_bytes.saturating_sub(old_bytes())
        })
    }

    pub(super) fn update_room_state(&mut self, ctx: &PersistCtx<'_>) {
        if self.aof.state != AofState::On {
            self.aof.room.capacity_bytes = None;
        }
        let state = self.room(ctx).map(|room| room.state_after(self.aof.room.state, self.is_saving()));
        self.aof.room.state = state.unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::RoomState::{Claimed, Enough, Full, NoRewrite};
    use super::*;

    #[test]
    fn only_a_child_that_had_room_makes_writes_wait() {
        for (free_bytes, previous, is_saving, expected) in [
            (23, Full, true, Enough),
            (22, Enough, false, Enough),
            (22, Enough, true, Claimed),
            (0, Claimed, true, Claimed),
            (20, Claimed, false, NoRewrite),
            (20, NoRewrite, true, NoRewrite),
            (2, NoRewrite, true, Full),
        ] {
            let room = Room { free_bytes, base_bytes: 20, reserve_bytes: 2 };
            assert_eq!(room.state_after(previous, is_saving), expected, "{free_bytes} {previous:?}");
        }
    }

    #[test]
    fn estimate_keeps_the_known_compression_and_assumes_none_for_new_data() {
        let last = BaseSize { file_bytes: 10, dataset_bytes: 100 };
        assert_eq!([0, 50, 100, 150].map(|bytes| last.scaled_to(bytes)), [0, 5, 10, 60]);
        assert_eq!([0, 70].map(|bytes| BaseSize::default().scaled_to(bytes)), [0, 70]);
    }
}
