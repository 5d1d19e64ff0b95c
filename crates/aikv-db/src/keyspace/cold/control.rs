//! Decides when the scan runs while memory is short, and when writers wait for it:
//!
//! 1. Above 90% of `maxmemory`, the scan makes passes over all keys.
//! 2. The scan *backs off* after a pass that leaves little to move, or after [`MAX_UNPRODUCTIVE_PASSES`] in a
//!    row that free little.
//! 3. The backoff ends when enough new data has arrived, or when the tier gains room.
//! 4. While the scan runs, writers may exceed `maxmemory` in step with its progress. Beyond that, they wait.
//! 5. `maxmemory-policy` applies only during the backoff.

use super::{ColdState, Pressure, UNLIMITED_LOAD_BYTES};
use crate::keyspace::Keyspace;

/// A value needs up to three passes to be marked, compressed and moved to disk. The last of these passes runs
/// only above `maxmemory`, and takes values that are in use too, so that readers cannot keep writers waiting.
const MAX_UNPRODUCTIVE_PASSES: u32 = 3;
/// Writers may exceed `maxmemory` by one byte for this many visited keys. A writer thus waits in proportion
/// to what was written, and not for a whole pass.
const VISITS_PER_EXCESS_BYTE: usize = 2;
/// The limit of that excess, as a multiple of `Settings::min_gain_bytes`. The limit is enough for three
/// passes over keys of 48 bytes.
const MAX_EXCESS_FACTOR: usize = 2;
/// A *cache*, which is a server with an eviction policy, evicts instead of making a pass that would gain less
/// than this per key.
const CACHE_BYTES_PER_KEY: usize = 8;
/// In a cache without room in a tier, the scan backs off with up to this fraction of `maxmemory` hot. Passes
/// that follow each other at once would freeze its busiest keys.
const HOT_CACHE_DIVISOR: usize = 8;

/// Whether the tier takes values.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TierRoom {
    #[default]
    None,
    AfterCompaction,
    Available,
}

#[derive(Default)]
pub(super) struct Control {
    /// Consecutive passes that have freed less than `Settings::min_gain_bytes` each. The scan backs off at
    /// [`MAX_UNPRODUCTIVE_PASSES`].
    unproductive_passes: u32,
    /// The [`Keyspace::hot_usage`] above which data counts as new since the start of the last pass.
    baseline_bytes: usize,
    /// The least room that the tier has had since then.
    least_room: TierRoom,
    /// The keys visited since memory was last within `maxmemory`.
    visited_keys: usize,
    /// The excess over `maxmemory` that eviction has left to the scan. Writers need not wait for that.
    inherited_bytes: usize,
}

impl Control {
    /// Returns true if the scan must take values that are in use.
    pub(super) fn is_last_pass(&self) -> bool {
        self.unproductive_passes >= MAX_UNPRODUCTIVE_PASSES - 1
    }

    /// Records that the scan or eviction has freed memory, so that data which refills it counts as new.
    pub(super) fn record_freed(&mut self, hot_bytes: usize) {
        self.baseline_bytes = self.baseline_bytes.saturating_sub(hot_bytes);
    }

    /// Records that compaction has freed a segment, so the passes so far count as productive.
    pub(super) fn record_compaction(&mut self) {
        self.unproductive_passes = 0;
    }
}

impl ColdState {
    /// Returns the room that is left after `queued_bytes` have been written.
    pub(super) fn tier_room(&self, queued_bytes: usize) -> TierRoom {
        if self.tier.has_room(queued_bytes) {
            TierRoom::Available
        } else if self.is_compacting && !self.tier.has_room(0) && !self.tier.is_full() {
            TierRoom::AfterCompaction
        } else {
            TierRoom::None
        }
    }

    /// Returns true if the policy may evict for what the scan leaves hot. It must not evict for thawed
    /// values.
    fn prefers_eviction(&self) -> bool {
        self.can_evict() && self.thaws.thawed_bytes() < 2 * self.settings.min_gain_bytes()
    }
}

impl Keyspace {
    /// Returns the counted memory apart from cold values. That includes the values in flight, which may turn
    /// out to stay hot.
    fn hot_usage(&self) -> usize {
        let cold_bytes = self.cold_stats().memory_bytes.get();
        (self.counted_bytes() + self.cold.in_flight.bytes()).saturating_sub(cold_bytes)
    }

    /// Lowers the baseline by the memory that commands have freed, so that data which refills it counts as
    /// new.
    pub(super) fn track_usage(&mut self) {
        self.cold.control.baseline_bytes = self.cold.control.baseline_bytes.min(self.hot_usage());
    }

    /// Calls [`Keyspace::track_usage`] between commands. A cache skips the call, because what it evicts
    /// counts as new too.
    #[inline]
    pub fn track_usage_between_commands(&mut self) {
        if self.uses_cold_values && !self.cold.can_evict() {
            self.track_usage();
        }
    }

    /// Called after a key was evicted, which has freed `disk_bytes` and `memory_bytes`.
    pub(in crate::keyspace) fn on_evicted(&mut self, disk_bytes: usize, memory_bytes: usize) {
        let cold = &self.cold;
        if disk_bytes > 0 && !(cold.tier.is_full() || cold.tier.has_room(0) || cold.is_compacting) {
            // The room may need a compaction, without which more keys would be evicted.
            self.maintain_tier();
        }
        if self.cold.tier_room(0) != TierRoom::None {
            self.cold.control.record_freed(memory_bytes);
        }
        self.cold.control.inherited_bytes = self.excess_bytes(0);
    }

    /// Returns the least gain in bytes that justifies a pass at the current memory usage and key count. Far
    /// above the limit, as on a replica, the time for passes must still be proportional to the data.
    fn scaled_min_gain_bytes(&self) -> usize {
        let settings = &self.cold.settings;
        let excess = self.counted_bytes().saturating_sub(settings.max_bytes.unwrap_or(UNLIMITED_LOAD_BYTES));
        let key_bytes =
            if self.cold.prefers_eviction() { CACHE_BYTES_PER_KEY * self.total_keys() } else { 0 };
        settings.min_gain_bytes().max(excess / 16).max(key_bytes)
    }

    fn has_new_work(&self) -> bool {
        let new_bytes = self.hot_usage().saturating_sub(self.cold.control.baseline_bytes);
        self.cold.tier_room(0) > self.cold.control.least_room
            // The first comparison is cheaper, and usually decides.
            || (new_bytes > self.cold.settings.min_gain_bytes() && new_bytes > self.scaled_min_gain_bytes())
    }

    /// Returns true if freezing is expected to free memory, so that `maxmemory-policy` must not apply.
    /// Returns false during the backoff, and if values have nowhere to go.
    pub fn can_free_by_freezing(&self) -> bool {
        let ColdState { settings, control, .. } = &*self.cold;
        let has_pass_left = || {
            !control.is_last_pass()
                || (control.unproductive_passes < MAX_UNPRODUCTIVE_PASSES
                    && self.pressure() == Pressure::Critical)
        };
        settings.is_enabled
            && (settings.compresses() || self.cold.tier_room(0) != TierRoom::None)
            && (has_pass_left() || self.has_new_work())
    }

    /// Returns true if memory is too far above `maxmemory` for the progress of the scan, and freezing is
    /// expected to change that. Commands that need memory should then wait.
    pub fn is_freezing_behind(&self) -> bool {
        let ColdState { settings, control, .. } = &*self.cold;
        let allowed_bytes = (control.visited_keys / VISITS_PER_EXCESS_BYTE)
            .min(MAX_EXCESS_FACTOR * settings.min_gain_bytes());
        settings.is_enabled
            && settings
                .max_bytes
                .is_some_and(|max| self.exceeds(max + control.inherited_bytes + allowed_bytes))
            && self.can_free_by_freezing()
    }

    pub(super) fn on_pass_started(&mut self) {
        if self.has_new_work() {
            self.cold.control.unproductive_passes = 0;
        }
        (self.cold.control.baseline_bytes, self.cold.control.least_room) =
            (self.hot_usage(), TierRoom::Available);
    }

    pub(super) fn on_keys_visited(&mut self, count: usize, pressure: Pressure) {
        self.track_usage();
        let (room, excess_bytes) = (self.cold.tier_room(self.cold.queued_bytes()), self.excess_bytes(0));
        let control = &mut self.cold.control;
        control.inherited_bytes = control.inherited_bytes.min(excess_bytes);
        control.least_room = control.least_room.min(room);
        control.visited_keys = if pressure == Pressure::Critical { control.visited_keys + count } else { 0 };
    }

    /// Decides whether another pass follows one that has freed `freed_bytes`, and left `movable_bytes`.
    pub(super) fn on_pass_finished(&mut self, freed_bytes: usize, movable_bytes: usize, pressure: Pressure) {
        let is_unproductive = pressure != Pressure::None && freed_bytes < self.cold.settings.min_gain_bytes();
        self.cold.control.unproductive_passes =
            if is_unproductive { self.cold.control.unproductive_passes + 1 } else { 0 };
        self.maintain_tier();
        let min_bytes = 2 * self.scaled_min_gain_bytes();
        let backoff_below_bytes = match (self.cold.tier_room(0), self.cold.settings.max_bytes) {
            (TierRoom::AfterCompaction, _) => 0,
            (TierRoom::None, Some(max)) if self.cold.prefers_eviction() => {
                min_bytes.max(max / HOT_CACHE_DIVISOR)
            }
            _ => min_bytes,
        };
        let control = &mut self.cold.control;
        if movable_bytes < backoff_below_bytes || control.unproductive_passes >= MAX_UNPRODUCTIVE_PASSES {
            (control.unproductive_passes, control.visited_keys) = (MAX_UNPRODUCTIVE_PASSES, 0);
        }
    }
}
