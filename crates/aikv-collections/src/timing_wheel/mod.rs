//! A hierarchical timing wheel (Varghese and Lauck, 1987) that stores only a 64-bit key hash per item.
//!
//! When the wheel reaches an item, it calls back to its owner to *resolve* the item. The owner reports
//! whether the key still exists and when the key expires. A TTL can therefore be extended or removed without
//! touching the wheel. An item whose key no longer exists or no longer has a deadline is *stale*, and stays
//! in the wheel until it is resolved or discarded.
//!
//! - Level 0 has slots of 1 ms, and a slot of each higher level spans 128 slots of the level below. Six
//!   levels of 256 slots cover 278 years; anything later is kept in one overflow list. The items of a slot or
//!   of the overflow list are stored in a *chain*, which is a linked list of fixed-size chunks.
//! - An item is scheduled in the lowest level in which its deadline is fewer than 256 slots ahead.
//! - The items of a higher-level slot *cascade*, which means that they move to a lower level. The cascade
//!   runs during the time span of the preceding slot. Two adjacent slots span exactly as much time as all 256
//!   slots of the level below, so the items fit in the lower level as soon as the cascade starts. The work
//!   can be spread over the whole time span of the preceding slot, so even a cascade of a million items
//!   finishes long before the items are due.
//! - All work is counted in items and limited by the caller's budget.
//!
//! The owner must schedule an item when a key without an item gets a deadline. If a key's deadline changes to
//! a time before the scheduled time of its existing item, the owner must schedule another item. A hash may be
//! scheduled more than once; [`TimingWheel::compact`] removes the duplicates in a pass over all items, called
//! a *sweep*.

mod chain;
mod defrag;
#[cfg(test)]
mod tests;

pub use defrag::WheelDefragCursor;

use chain::{CHUNK_BYTES, Chain, ChunkDelta};
use std::collections::VecDeque;

const LEVELS: usize = 6;
const SLOTS: usize = 256;
/// A slot of level `k` spans `2^(k * LEVEL_SHIFT)` ms.
const LEVEL_SHIFT: u32 = 7;
/// If the clock moves back by at most this much, the wheel's time stays unchanged. After a larger jump, the
/// wheel resolves all items again.
const BACKWARD_TOLERANCE_MS: i64 = 1000;
/// Overflow items are rechecked after the time span of this many top-level slots. An overflow item is at
/// least 256 such slots ahead when it is scheduled, so the recheck comes well before the item is due.
const OVERFLOW_RECHECK_SLOTS: i64 = 128;

/// 2^64 divided by the golden ratio. Multiplying by it spreads small numbers over all bits.
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// Whether a budgeted call on a [`TimingWheel`] finished its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WheelProgress {
    /// Nothing is left to do now.
    Idle,
    /// The budget ran out before the work was done. Call again soon.
    More,
}

/// The slots of one level.
struct Level {
    slots: [Chain; SLOTS],
    /// Bitmap of the non-empty slots.
    occupied: [u64; SLOTS / 64],
}

impl Level {
    fn new() -> Box<Level> {
        Box::new(Level { slots: [Chain::EMPTY; SLOTS], occupied: [0; SLOTS / 64] })
    }

    fn mark(&mut self, slot: usize) {
        self.occupied[slot / 64] |= 1 << (slot % 64);
    }

    fn unmark(&mut self, slot: usize) {
        self.occupied[slot / 64] &= !(1 << (slot % 64));
    }

    /// Returns the distance from `from` to the first occupied slot, wrapping around.
    fn distance_from(&self, from: usize) -> Option<usize> {
        let words = self.occupied.len();
        for step in 0..=words {
            let word = (from / 64 + step) % words;
            let mut bits = self.occupied[word];
            if step == 0 {
                bits &= u64::MAX << (from % 64);
            }
            if bits != 0 {
                let slot = word * 64 + bits.trailing_zeros() as usize;
                return Some((slot + SLOTS - from) % SLOTS);
            }
        }
        None
    }
}

/// Chains that were removed from their slots to be resolved and rescheduled. During compaction, this queue
/// also tracks which hashes have already been handled.
#[derive(Default)]
struct RescheduleQueue {
    /// Each chain with the time at which it must be processed, earliest first.
    chains: VecDeque<(i64, Chain)>,
    seen: Option<Box<SeenHashes>>,
}

/// The hashes that a compaction sweep has already resolved. The item for each of these hashes was either
/// rescheduled or discarded as stale, so any further item with the same hash is a duplicate.
///
/// The set is direct-mapped and lossy: a collision evicts the earlier hash. A duplicate of an evicted hash
/// survives until the next sweep, which maps hashes to buckets differently.
struct SeenHashes {
    buckets: Vec<u64>,
    /// Odd multiplier that differs in each sweep.
    factor: u64,
}

impl SeenHashes {
    fn bucket_of(&self, hash: u64) -> usize {
        (hash.wrapping_mul(self.factor) >> 32) as usize & (self.buckets.len() - 1)
    }
}

impl RescheduleQueue {
    fn mark_seen(&mut self, hash: u64) {
        if let Some(seen) = &mut self.seen {
            let bucket = seen.bucket_of(hash);
            seen.buckets[bucket] = hash;
        }
    }

    /// Returns true if an item with this hash is a duplicate. Hash 0 marks an empty bucket.
    fn is_duplicate(&self, hash: u64) -> bool {
        self.seen.as_ref().is_some_and(|seen| hash != 0 && seen.buckets[seen.bucket_of(hash)] == hash)
    }
}

/// A timing wheel of key hashes with 1 ms resolution. Times are non-negative milliseconds since any epoch.
pub struct TimingWheel {
    /// The wheel's current time. Everything due earlier has been resolved.
    now: i64,
    /// No slot needs processing before this time.
    next_event: i64,
    levels: [Option<Box<Level>>; LEVELS],
    overflow: Chain,
    overflow_event: i64,
    rescheduling: RescheduleQueue,
    /// Number of compaction sweeps started.
    sweeps: u64,
    len: usize,
    chunks: usize,
}

impl TimingWheel {
    /// Creates an empty wheel without allocating.
    pub fn new(now_ms: i64) -> Self {
        TimingWheel {
            now: now_ms.max(0),
            next_event: i64::MAX,
            levels: [const { None }; LEVELS],
            overflow: Chain::EMPTY,
            overflow_event: i64::MAX,
            rescheduling: RescheduleQueue::default(),
            sweeps: 0,
            len: 0,
            chunks: 0,
        }
    }

    /// Returns the number of items, including duplicates and stale ones.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if nothing is scheduled.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the size of the wheel's heap allocations.
    pub fn memory_bytes(&self) -> usize {
        let levels = self.levels.iter().flatten().count() * size_of::<Level>();
        let chains = self.rescheduling.chains.capacity() * size_of::<(i64, Chain)>();
        let seen = self.rescheduling.seen.as_ref().map_or(0, |seen| seen.buckets.len() * size_of::<u64>());
        self.chunks * CHUNK_BYTES + levels + chains + seen
    }

    /// Visits up to `n` items from random positions, including stale ones. Fast but only roughly uniform;
    /// used for eviction and estimates.
    pub fn sample(&self, random: &mut dyn FnMut() -> u64, n: usize, visit: &mut dyn FnMut(u64)) {
        const PER_SLOT: usize = 4;
        /// Sampling skips a random number of chunks in a chain, up to `2^MAX_SKIP_BITS`. Small numbers are
        /// far more likely. This keeps the mean cost low, but still reaches items deep in a chain
        /// occasionally.
        const MAX_SKIP_BITS: u64 = 12;
        let mut remaining = n;
        let mut sample_chain = |chain: &Chain, random: &mut dyn FnMut() -> u64| {
            let skip = random() & ((1 << (random() % (MAX_SKIP_BITS + 1))) - 1);
            let items = chain.chunk_items(skip as usize);
            let start = random() as usize % items.len().max(1);
            let count = PER_SLOT.min(items.len()).min(remaining);
            for i in 0..count {
                visit(items[(start + i) % items.len()]);
            }
            remaining -= count;
            remaining > 0
        };
        let first = random() as usize;
        for level in (0..LEVELS).filter_map(|i| self.levels[(first + i) % LEVELS].as_ref()) {
            let from = random() as usize % SLOTS;
            let mut offset = 0;
            while offset < SLOTS {
                let Some(distance) = level.distance_from((from + offset) % SLOTS) else { break };
                offset += distance;
                if offset >= SLOTS || !sample_chain(&level.slots[(from + offset) % SLOTS], random) {
                    break;
                }
                offset += 1;
            }
        }
        let others =
            std::iter::once(&self.overflow).chain(self.rescheduling.chains.iter().map(|(_, chain)| chain));
        for chain in others {
            if !sample_chain(chain, random) {
                return;
            }
        }
    }

    /// Returns the first item, stale or not, that satisfies `is_match`. Traverses the entire wheel if none
    /// does.
    pub fn find(&self, is_match: &mut dyn FnMut(u64) -> bool) -> Option<u64> {
        let slots = self.levels.iter().flatten().flat_map(|level| &level.slots);
        let chains =
            slots.chain([&self.overflow]).chain(self.rescheduling.chains.iter().map(|(_, chain)| chain));
        chains.flat_map(Chain::iter).find(|hash| is_match(*hash))
    }

    /// Discards stale items in the same order as `find` visits them, and stops at the first live item. If a
    /// caller repeatedly calls `find` and deletes the matching key, each deletion leaves a stale item in the
    /// wheel. Without this function, each `find` would have to skip more stale items than the previous one.
    pub fn discard_leading_stale(&mut self, is_stale: &mut dyn FnMut(u64) -> bool) {
        let mut drain_stale = |chain: &mut Chain| {
            while chain.chunk_items(0).last().is_some_and(|hash| is_stale(*hash)) {
                self.chunks -= usize::from(matches!(chain.pop(), Some((_, ChunkDelta::Freed))));
                self.len -= 1;
            }
            chain.is_empty()
        };
        for level in self.levels.iter_mut().flatten() {
            while let Some(slot) = level.distance_from(0) {
                if !drain_stale(&mut level.slots[slot]) {
                    return;
                }
                level.unmark(slot);
            }
        }
        let waiting = self.rescheduling.chains.iter_mut().map(|(_, chain)| chain);
        std::iter::once(&mut self.overflow).chain(waiting).all(drain_stale);
    }

    /// Schedules an item. If the deadline has passed, the item is due at the next `advance`.
    pub fn schedule(&mut self, hash: u64, deadline_ms: i64) {
        self.len += 1;
        let deadline = deadline_ms.max(self.now);
        for level in 0..LEVELS {
            let unit = deadline >> (LEVEL_SHIFT * level as u32);
            if unit - self.unit(level) < SLOTS as i64 {
                let change = self.push(level, unit, hash);
                self.track_chunks(change);
                self.next_event = self.next_event.min(event_of(level, unit));
                return;
            }
        }
        if self.overflow.is_empty() {
            self.overflow_event =
                (self.unit(LEVELS - 1) + OVERFLOW_RECHECK_SLOTS) << (LEVEL_SHIFT * (LEVELS as u32 - 1));
            self.next_event = self.next_event.min(self.overflow_event);
        }
        let change = self.overflow.push(hash);
        self.track_chunks(change);
    }

    /// Returns the earliest time at which `advance` has work, or `None` if the wheel is empty. The result is
    /// often earlier than the first deadline in the wheel. The result can be later than that deadline only if
    /// the deadline had already passed at the last call to `advance`.
    pub fn next_due_ms(&self) -> Option<i64> {
        let rescheduling = self.rescheduling.chains.front().map_or(i64::MAX, |&(event, _)| event);
        if self.is_empty() { None } else { Some(self.next_event.min(rescheduling)) }
    }

    /// Advances the wheel to `now_ms`, which must be below 2^62, and resolves up to `budget` items that are
    /// due or must cascade. `resolve(hash)` returns the key's current deadline to reschedule the item, or
    /// `None` to discard the item. `None` means that the key no longer exists, no longer has a deadline, or
    /// has just been expired.
    pub fn advance(
        &mut self,
        now_ms: i64,
        budget: usize,
        resolve: &mut dyn FnMut(u64) -> Option<i64>,
    ) -> WheelProgress {
        if now_ms < self.now - BACKWARD_TOLERANCE_MS {
            self.reset_to(now_ms.max(0));
        }
        let now = now_ms.max(self.now);
        if self.next_due_ms().is_none_or(|due| due > now) {
            self.now = now;
            return WheelProgress::Idle;
        }
        let mut remaining = budget;
        // Process due items first, in time order.
        loop {
            if !self.drain_slots(0, now, &mut remaining, resolve) {
                return WheelProgress::More;
            }
            let next = self.earliest_slot_time(start_of);
            if next > now {
                break;
            }
            self.now = next;
        }
        self.now = now;
        if self.overflow_event <= now {
            self.rescheduling.seen = None;
            self.rescheduling.chains.push_front((now, std::mem::take(&mut self.overflow)));
            self.overflow_event = i64::MAX;
        }
        // Then cascade items that are not due yet. The wheel's time has already advanced, even if the budget
        // runs out here.
        if !self.reschedule_until(now, now + 1, &mut remaining, resolve)
            || !self.drain_slots(1, now, &mut remaining, resolve)
        {
            return WheelProgress::More;
        }
        self.next_event = self.earliest_slot_time(event_of).min(self.overflow_event);
        WheelProgress::Idle
    }

    /// Returns about the items that [`TimingWheel::advance`] resolves first at `now_ms`, for prefetching.
    pub fn upcoming(&self, now_ms: i64) -> impl Iterator<Item = u64> {
        let due = (self.now..=now_ms).take(SLOTS).map(|unit| (0, unit));
        due.chain([(1, (now_ms >> LEVEL_SHIFT) + 1)])
            .filter_map(|(level, unit)| Some(self.levels[level].as_ref()?.slots[slot_of(unit)].iter()))
            .flatten()
    }

    /// Resolves and reschedules all items and removes duplicates, up to `budget` items per call. Call this
    /// function when the number of items is more than twice the number of keys that have a deadline.
    ///
    /// The first call starts a sweep, which is finished when a call returns `Idle`. `advance` may be called
    /// in between. A sweep temporarily needs up to 8 more bytes per item.
    pub fn compact(&mut self, budget: usize, resolve: &mut dyn FnMut(u64) -> Option<i64>) -> WheelProgress {
        if self.rescheduling.seen.is_none() && self.rescheduling.chains.is_empty() {
            self.take_all(None);
            self.sweeps += 1;
            self.rescheduling.seen = Some(Box::new(SeenHashes {
                buckets: vec![0; (self.len / 2 + 1).next_power_of_two()],
                factor: self.sweeps.wrapping_mul(GOLDEN) | 1,
            }));
        }
        let mut remaining = budget;
        if self.reschedule_until(i64::MAX, self.now, &mut remaining, resolve) {
            WheelProgress::Idle
        } else {
            WheelProgress::More
        }
    }

    /// Takes each chain from the reschedule queue if its processing time is at or before `until`, and
    /// reschedules the items of that chain. No item is scheduled earlier than `earliest`. Returns false if
    /// the budget ran out first.
    fn reschedule_until(
        &mut self,
        until: i64,
        earliest: i64,
        remaining: &mut usize,
        resolve: &mut dyn FnMut(u64) -> Option<i64>,
    ) -> bool {
        while let Some((event, chain)) = self.rescheduling.chains.front_mut() {
            if *event > until {
                return true;
            }
            if *remaining == 0 {
                return false;
            }
            *remaining -= 1;
            match chain.pop() {
                None => drop(self.rescheduling.chains.pop_front()),
                Some((hash, change)) => {
                    self.track_chunks(change);
                    self.len -= 1;
                    if !self.rescheduling.is_duplicate(hash) {
                        self.resolve_item(hash, earliest, resolve);
                    }
                }
            }
        }
        self.rescheduling = RescheduleQueue::default();
        true
    }

    /// Drains one slot per level, lowest level first. If `ahead` is 0, drains the current slot of each level.
    /// If `ahead` is 1, drains the next slot of each level except level 0. Returns false if the budget ran
    /// out first.
    fn drain_slots(
        &mut self,
        ahead: i64,
        now: i64,
        remaining: &mut usize,
        resolve: &mut dyn FnMut(u64) -> Option<i64>,
    ) -> bool {
        for level in ahead as usize..LEVELS {
            let slot = slot_of(self.unit(level) + ahead);
            while let Some(slots) = &mut self.levels[level] {
                let chain = &mut slots.slots[slot];
                if *remaining == 0 && !chain.is_empty() {
                    return false;
                }
                let Some((hash, change)) = chain.pop() else { break };
                if chain.is_empty() {
                    slots.unmark(slot);
                }
                *remaining -= 1;
                self.track_chunks(change);
                self.len -= 1;
                // Reschedule the item for `now + 1` at the earliest. Otherwise, if `resolve` kept returning a
                // past deadline, `advance` could loop forever.
                self.resolve_item(hash, now + 1, resolve);
            }
        }
        true
    }

    /// Resolves an item that was removed from its slot and reschedules it if its key still has a deadline.
    fn resolve_item(&mut self, hash: u64, earliest: i64, resolve: &mut dyn FnMut(u64) -> Option<i64>) {
        // Mark the hash as seen for the compaction sweep. Doing this in `schedule` would be wrong: the owner
        // may schedule a second item with a later deadline while the first item is still needed. If
        // scheduling the second item marked the hash, the sweep would drop the first item as a duplicate.
        self.rescheduling.mark_seen(hash);
        if let Some(deadline) = resolve(hash) {
            self.schedule(hash, deadline.max(earliest));
        }
    }

    /// Queues all items to be resolved again. The clock has moved back, so the slot positions are invalid.
    fn reset_to(&mut self, now: i64) {
        self.take_all(Some(i64::MIN));
        self.rescheduling.seen = None;
        for (event, _) in &mut self.rescheduling.chains {
            *event = i64::MIN;
        }
        self.now = now;
    }

    /// Moves all chains from their slots to the reschedule queue, ordered by the time at which they must be
    /// processed. If `at` is given, every chain gets `at` as its processing time.
    fn take_all(&mut self, at: Option<i64>) {
        let mut chains = Vec::new();
        for level in 0..LEVELS {
            let unit = self.unit(level);
            let Some(mut slots) = self.levels[level].take() else { continue };
            while let Some(distance) = slots.distance_from(slot_of(unit)) {
                let unit = unit + distance as i64;
                slots.unmark(slot_of(unit));
                let chain = std::mem::take(&mut slots.slots[slot_of(unit)]);
                chains.push((at.unwrap_or(event_of(level, unit)), chain));
            }
        }
        if !self.overflow.is_empty() {
            chains.push((at.unwrap_or(self.overflow_event), std::mem::take(&mut self.overflow)));
        }
        chains.sort_by_key(|&(event, _)| event);
        self.rescheduling.chains.extend(chains);
        self.overflow_event = i64::MAX;
        self.next_event = i64::MAX;
    }

    /// Returns the minimum of `time_of(level, unit)` over all occupied slots.
    fn earliest_slot_time(&self, time_of: fn(usize, i64) -> i64) -> i64 {
        let first = |level: usize| {
            let unit = self.unit(level);
            let distance = self.levels[level].as_ref()?.distance_from(slot_of(unit))?;
            Some(time_of(level, unit + distance as i64))
        };
        (0..LEVELS).filter_map(first).min().unwrap_or(i64::MAX)
    }

    fn push(&mut self, level: usize, unit: i64, hash: u64) -> ChunkDelta {
        let slots = self.levels[level].get_or_insert_with(Level::new);
        let slot = slot_of(unit);
        slots.mark(slot);
        slots.slots[slot].push(hash)
    }

    /// Returns the wheel's time divided by the slot duration of `level`. Parameters named `unit` use this
    /// scale.
    fn unit(&self, level: usize) -> i64 {
        self.now >> (LEVEL_SHIFT * level as u32)
    }

    fn track_chunks(&mut self, change: ChunkDelta) {
        match change {
            ChunkDelta::Unchanged => {}
            ChunkDelta::Allocated => self.chunks += 1,
            ChunkDelta::Freed => self.chunks -= 1,
        }
    }
}

fn slot_of(unit: i64) -> usize {
    unit as usize % SLOTS
}

/// Returns the start time of a slot. The wheel must empty the slot before it can advance past that time.
fn start_of(level: usize, unit: i64) -> i64 {
    unit << (LEVEL_SHIFT * level as u32)
}

/// Returns the time at which a slot must be processed. A slot of level 0 is processed at its own start time.
/// A slot of a higher level is processed at the start time of the preceding slot.
fn event_of(level: usize, unit: i64) -> i64 {
    if level == 0 { unit } else { start_of(level, unit - 1) }
}
