//! Finds the values to freeze with the CLOCK algorithm. A cursor, the *hand*, makes *passes* over all keys.
//! It marks each value as idle, and takes those that still have the mark from the previous pass. Unlike the
//! LRU or LFU field, the marks work under every `maxmemory-policy` and at any time scale.
//!
//! Under a stream of writes, passes follow each other faster than even a hot key is read. The hand therefore
//! spares the *hot set*: the values that were used again after it had marked them. If those outgrow their
//! share of the memory, one pass marks them all as idle.
//!
//! The hand moves while memory is short, once per `cold-after-seconds`, and while the tier needs compaction.
//! After a pass that left little to gain, the hand *rests* until the hot data has grown again. Only then does
//! `maxmemory-policy` apply.

use super::batch::{Action, MAX_BATCH_BYTES, Source};
use super::{ColdState, Pressure, UNLIMITED_LOAD_BYTES};
use crate::keyspace::lru_lfu::AccessClock;
use crate::keyspace::{HashedKey, Keyspace};
use crate::value::cold::plain::{Plain, eligible_bytes};
use crate::value::cold::{ColdValue, is_on_disk};
use crate::value::{Entry, Object};
use aikv_collections::entry::{Mark, PinnedEntry};
use aikv_sys::clock::MonoMs;

/// Smaller values gain too little, in memory or on disk.
pub(super) const MIN_COLD_BYTES: usize = 128;
const KEYS_PER_STEP: usize = 24;
/// At most 4 MiB is in flight.
const MAX_BATCHES_IN_FLIGHT: usize = (4 << 20) / MAX_BATCH_BYTES;
/// The pause between two passes if memory is not short.
const MIN_PAUSE_MS: u64 = 100;
/// A value needs up to three passes to be marked, compressed and moved to disk.
const MAX_FUTILE_PASSES: u32 = 3;
/// A cache without room in a tier evicts instead of waiting once the hand has passed this many keys, in about
/// 30 ms, without taking a value.
const MAX_FRUITLESS_KEYS: usize = 1 << 20;
/// Such a cache keeps up to this fraction of `maxmemory` hot. It would otherwise freeze its busiest keys.
const HOT_CACHE_DIVISOR: usize = 8;
/// A value that has been idle for this long is taken without a mark while commands wait, and leaves the hot
/// set once per `cold-after-seconds`.
const RECENT_SECONDS: u32 = 2;
/// The number of compressed values over which their idleness is averaged.
const IDLENESS_WINDOW: u64 = 16;

/// Returns true if a search index covers a key, which is given with its database.
pub type IsIndexed<'a> = &'a dyn Fn(usize, &[u8]) -> bool;

#[derive(Default)]
pub(super) struct Scan {
    /// `None` between passes.
    pass: Option<Pass>,
    rest: Option<Rest>,
    /// The lowest [`Keyspace::hot_usage`] since the last pass started.
    lowest_usage: usize,
    /// Consecutive passes under pressure that freed neither much memory nor a segment.
    futile_passes: u32,
    fruitless_keys: usize,
    /// The size of the hot values that the last pass found.
    hot_bytes: usize,
    /// True if the last pass found a hot set that was too large to be spared.
    is_hot_set_full: bool,
    /// The moving average of the idleness of compressed values, times `IDLENESS_WINDOW`.
    idleness_sum: u64,
    ended_at: MonoMs,
    aged_at: MonoMs,
}

#[derive(Default)]
struct Pass {
    db: usize,
    cursor: u64,
    has_visited_all: bool,
    /// True if the room in the tier has limited what the pass could take.
    has_lacked_room: bool,
    /// True if `cold-after-seconds` had passed, so that the pass marks and compresses without pressure.
    is_aging: bool,
    /// The size of the hot values that are of a type and size to be frozen.
    hot_bytes: usize,
    /// The part of `hot_bytes` that belongs to the hot set.
    reused_bytes: usize,
    /// The size of the values that had somewhere to go, whether they were taken or not.
    movable_bytes: usize,
    freed_bytes: usize,
}

/// The conditions under which the hand began to rest. A change can end the rest.
#[derive(Default)]
struct Rest {
    had_room: bool,
    was_compacting: bool,
    /// True if another pass must run before `maxmemory-policy` applies, because many values may still be hot.
    is_tentative: bool,
    /// The memory that eviction has freed while the tier had room.
    evicted_bytes: usize,
    /// True if eviction has come across a value that could move to the tier.
    has_seen_movable: bool,
}

/// Returns true for a value in memory that is worth moving to disk.
pub(super) fn is_movable(entry: &Entry) -> bool {
    match ColdValue::of(entry) {
        Some(value) => !value.is_on_disk() && value.memory_bytes() >= MIN_COLD_BYTES / 2,
        None => eligible_bytes(entry) >= Some(MIN_COLD_BYTES),
    }
}

impl Scan {
    /// Forgets what earlier passes found.
    pub(super) fn restart(&mut self) {
        *self = Scan { aged_at: self.aged_at, ..Scan::default() };
    }

    pub(super) fn record_freed(&mut self, bytes: usize) {
        if let Some(pass) = &mut self.pass {
            pass.freed_bytes += bytes;
        }
    }

    pub(super) fn is_resting(&self) -> bool {
        self.rest.is_some()
    }

    pub(super) fn record_eviction(&mut self, bytes: usize, has_seen_movable: bool) {
        if let Some(rest) = &mut self.rest {
            rest.evicted_bytes += bytes;
            rest.has_seen_movable |= has_seen_movable;
        }
    }

    pub(super) fn record_progress(&mut self) {
        self.futile_passes = 0;
    }
}

impl ColdState {
    pub(super) fn batch_bytes(&self) -> usize {
        (self.settings.slack_bytes() / 4).min(MAX_BATCH_BYTES)
    }

    /// Returns true if the tier has room for more than the values that are on their way.
    fn can_write(&self) -> bool {
        self.tier.has_room(self.in_flight_bytes + self.batch.bytes())
    }

    pub(super) fn must_wait_for_workers(&self, pressure: Pressure) -> bool {
        let max_batches = if pressure == Pressure::None { 1 } else { MAX_BATCHES_IN_FLIGHT };
        // A pass ends only when its results are in, so no value is in flight twice.
        let is_ending = self.scan.pass.as_ref().is_some_and(|pass| pass.has_visited_all);
        self.in_flight_bytes >= if is_ending { 1 } else { max_batches * self.batch_bytes() }
            || (pressure != Pressure::Critical && self.dictionaries.is_training_first())
    }
}

impl Keyspace {
    /// Returns the counted memory apart from cold values.
    fn hot_usage(&self) -> usize {
        self.counted_bytes().saturating_sub(self.cold_stats().memory_bytes.get())
    }

    pub(super) fn track_lowest_usage(&mut self) {
        // The values in flight are not counted, but may turn out to stay hot.
        let usage = self.hot_usage() + self.cold.in_flight_bytes;
        self.cold.scan.lowest_usage = self.cold.scan.lowest_usage.min(usage);
    }

    /// Notes the memory that the previous command has freed, so that values that refill it count as growth. A
    /// cache need not, because its evictions come across the new values.
    #[inline]
    pub fn track_usage_between_commands(&mut self) {
        if self.uses_cold_values && !self.cold.can_evict() {
            self.track_lowest_usage();
        }
    }

    /// Returns false while the hand rests, and if values have nowhere to go.
    pub(super) fn can_free_memory(&self) -> bool {
        let ColdState { settings, scan, .. } = &*self.cold;
        let (has_room, awaits_compaction) = (self.cold.tier.has_room(0), self.cold.awaits_compaction());
        if !(settings.compresses() || has_room || awaits_compaction) {
            return false;
        }
        let Some(rest) = &scan.rest else { return true };
        // Far above the limit, as on a replica, the time for passes must still be proportional to the data.
        let excess = self.counted_bytes().saturating_sub(settings.max_bytes.unwrap_or(UNLIMITED_LOAD_BYTES));
        self.hot_usage() > scan.lowest_usage + settings.slack_bytes().max(excess / 16)
            || (has_room && !rest.had_room)
            || (has_room && rest.has_seen_movable && rest.evicted_bytes > settings.slack_bytes())
            || (awaits_compaction && !rest.was_compacting)
            || (rest.is_tentative && self.pressure() == Pressure::Critical)
    }

    /// Returns true if freezing is expected to free memory soon, so that `maxmemory-policy` must not apply.
    pub fn can_make_room(&self) -> bool {
        let is_slow = || self.cold.scan.fruitless_keys > MAX_FRUITLESS_KEYS && self.may_evict_early();
        self.cold.settings.is_enabled && !is_slow() && self.can_free_memory()
    }

    /// Returns true if evicting is preferred to freezing the last few values.
    fn may_evict_early(&self) -> bool {
        self.cold.settings.can_evict && !self.must_move_before_evicting()
    }

    /// Freezing leaves holes that only defragmentation closes, and that pauses during a snapshot.
    fn is_aging_due(&self) -> bool {
        let ColdState { settings, scan, now, .. } = &*self.cold;
        settings.is_enabled
            && now.ms_since(scan.aged_at) >= settings.idle_ms
            && !(self.has_snapshot() || self.has_fork_child)
    }

    /// Returns the pressure under which the hand should move now, or `None` if it should not.
    pub(super) fn scan_pressure(&self) -> Option<Pressure> {
        let (cold, pressure) = (&self.cold, self.pressure());
        if pressure != Pressure::None && cold.settings.is_enabled && self.can_free_memory() {
            return Some(pressure);
        }
        let has_paused = cold.now.ms_since(cold.scan.ended_at) >= MIN_PAUSE_MS;
        (has_paused && (cold.is_compacting || self.is_aging_due())).then_some(Pressure::None)
    }

    /// Advances the hand. Returns false if it must wait for the workers.
    pub(super) fn scan_step(&mut self, pressure: Pressure, is_indexed: IsIndexed<'_>) -> bool {
        if self.cold.must_wait_for_workers(pressure) {
            return false;
        }
        if pressure != Pressure::None && self.cold.scan.rest.take().is_some() {
            (self.cold.scan.futile_passes, self.cold.scan.fruitless_keys) = (0, 0);
        }
        let mut pass = self.cold.scan.pass.take().unwrap_or_else(|| self.start_pass());
        self.track_lowest_usage();
        if pass.has_visited_all {
            self.finish_pass(&pass, pressure);
            return true;
        }
        if pass.db < self.dbs.len() {
            self.visit_keys(&mut pass, pressure, is_indexed);
        }
        pass.has_visited_all = pass.db >= self.dbs.len();
        if pass.has_visited_all || self.cold.batch.bytes() >= self.cold.batch_bytes() {
            self.cold.submit_batch();
        }
        self.cold.scan.pass = Some(pass);
        true
    }

    fn start_pass(&mut self) -> Pass {
        if self.cold.scan.rest.is_none() {
            self.cold.scan.lowest_usage = usize::MAX;
        }
        Pass { is_aging: self.is_aging_due(), ..Pass::default() }
    }

    fn visit_keys(&mut self, pass: &mut Pass, pressure: Pressure, is_indexed: IsIndexed<'_>) {
        let (db, cursor, has_room) = (pass.db, pass.cursor, self.cold.tier.has_room(0));
        let mut visitor = Visitor {
            is_aging: pressure != Pressure::None || (pass.is_aging && self.is_aging_due()),
            is_memory_short: pressure != Pressure::None || self.pressure() != Pressure::None,
            has_room,
            checks_disk_values: self.cold.is_compacting || self.cold.dictionaries.has_retired(),
            cold: &mut self.cold,
            access: self.access,
            pass,
            pressure,
            is_indexed,
            keys_to_thaw: Vec::new(),
        };
        let next = self.dbs[db].step_with(cursor, |table, at| {
            table.scan_pinned(at, KEYS_PER_STEP, &mut |entry| visitor.visit(entry))
        });
        for key in visitor.keys_to_thaw {
            let mut entry =
                self.dbs[db].get_unchanged(HashedKey::new(&key)).expect("the key was just visited");
            self.cold.on_access(db, &mut entry);
        }
        pass.has_lacked_room |= !self.cold.can_write();
        pass.cursor = next;
        pass.db += usize::from(next == 0);
    }

    fn finish_pass(&mut self, pass: &Pass, pressure: Pressure) {
        let slack = self.cold.settings.slack_bytes();
        if pass.freed_bytes >= slack || pressure == Pressure::None {
            self.cold.scan.record_progress();
        } else {
            self.cold.scan.futile_passes += 1;
        }
        self.maintain_tier();
        let (was_compacting, may_evict) = (self.cold.awaits_compaction(), self.may_evict_early());
        let ColdState { settings, scan, thaws, tier, now, .. } = &mut *self.cold;
        let thawed_bytes = thaws.settle(pass.hot_bytes);
        let hot_cache_bytes = settings.max_bytes.filter(|_| may_evict).unwrap_or(0) / HOT_CACHE_DIVISOR;
        let kept_bytes = if thawed_bytes < 2 * slack { hot_cache_bytes.max(2 * slack) } else { 2 * slack };
        let has_more = pass.movable_bytes.saturating_sub(pass.freed_bytes) >= kept_bytes || was_compacting;
        let should_rest = !has_more || scan.futile_passes >= MAX_FUTILE_PASSES;
        // A tier that has only just gained room has not been offered any values yet.
        let had_room = tier.has_room(0) && !pass.has_lacked_room;
        let has_spared_values = has_more && pressure != Pressure::Critical;
        // Commands can refill freed memory behind the hand, without any growth of the usage.
        let may_have_missed_values = pass.freed_bytes >= slack && !may_evict;
        let is_tentative = has_spared_values || may_have_missed_values;
        scan.rest = should_rest.then_some(Rest { had_room, was_compacting, is_tentative, ..Rest::default() });
        (scan.hot_bytes, scan.ended_at) = (pass.hot_bytes, *now);
        scan.is_hot_set_full = pass.reused_bytes > settings.hot_set_bytes;
        if pass.is_aging {
            scan.aged_at = *now;
        }
    }
}

/// Decides what happens to the entries of one step.
struct Visitor<'a> {
    cold: &'a mut ColdState,
    pass: &'a mut Pass,
    access: AccessClock,
    pressure: Pressure,
    is_aging: bool,
    /// Unlike `pressure`, this is also set while the hand rests.
    is_memory_short: bool,
    has_room: bool,
    checks_disk_values: bool,
    is_indexed: IsIndexed<'a>,
    keys_to_thaw: Vec<Box<[u8]>>,
}

impl Visitor<'_> {
    fn visit(&mut self, entry: PinnedEntry<'_, Object>) {
        self.cold.scan.fruitless_keys += usize::from(self.pressure == Pressure::Critical);
        if is_on_disk(&entry) && !self.checks_disk_values {
            return;
        }
        match ColdValue::of(&entry) {
            Some(value) => self.visit_cold(&entry, value),
            None => self.visit_hot(entry),
        }
    }

    /// A query may read any number of indexed keys, so they stay hot while memory allows it.
    fn should_be_hot(&self, entry: &Entry) -> bool {
        !self.is_memory_short && (self.is_indexed)(self.pass.db, entry.key())
    }

    /// Returns true if the value belongs to the hot set, and that has room for it.
    fn add_to_hot_set(&mut self, entry: &Entry, bytes: usize) -> bool {
        let may_be_stale =
            || self.pass.is_aging && !self.access.was_read_within(entry.clock(), RECENT_SECONDS);
        if entry.mark() != Mark::Reused || self.cold.scan.is_hot_set_full || may_be_stale() {
            return false;
        }
        self.pass.reused_bytes += bytes;
        self.pass.reused_bytes <= self.cold.settings.hot_set_bytes
    }

    fn visit_hot(&mut self, mut entry: PinnedEntry<'_, Object>) {
        let Some(bytes) = eligible_bytes(&entry).filter(|bytes| *bytes >= MIN_COLD_BYTES) else { return };
        let can_compress = self.cold.settings.compresses() && entry.mark() != Mark::Incompressible;
        self.pass.hot_bytes += bytes;
        let is_spared = self.add_to_hot_set(&entry, bytes);
        if is_spared && self.cold.can_evict() {
            return;
        }
        self.pass.movable_bytes += if can_compress || self.has_room { bytes } else { 0 };
        if !self.is_aging || self.should_be_hot(&entry) {
            return;
        }
        // Readers must not be able to keep writers waiting.
        let is_mandatory = self.pressure == Pressure::Critical && self.cold.scan.futile_passes > 1;
        if is_spared && !is_mandatory {
            return;
        }
        if !entry.mark().is_idle() {
            entry.set_mark(Mark::Idle);
            let is_stale = || self.access.is_unread_for(entry.clock(), RECENT_SECONDS);
            if !(is_mandatory || (self.pressure == Pressure::Critical && is_stale())) {
                return;
            }
        }
        let action = match (can_compress, self.pressure != Pressure::None && self.cold.can_write()) {
            (true, true) => Action::CompressOrWrite,
            (true, false) => Action::Compress,
            (false, true) => Action::Write,
            (false, false) => return,
        };
        if let Some(plain) = Plain::of(&entry) {
            self.cold.batch.is_mandatory |= is_mandatory;
            self.take(&entry, Source::Hot(plain), action);
        }
    }

    fn visit_cold(&mut self, entry: &Entry, value: ColdValue<'_>) {
        let is_outdated = self.cold.settings.compresses() && self.cold.dictionaries.is_outdated(&value);
        let goes_to_disk = if value.is_on_disk() {
            (self.cold.is_compacting && value.must_move()) || (is_outdated && self.cold.can_write())
        } else if self.is_aging && self.should_be_hot(entry) {
            return self.keys_to_thaw.push(entry.key().into());
        } else {
            self.should_write(entry, &value)
        };
        let action = match (is_outdated, goes_to_disk) {
            (true, true) => Action::CompressAndWrite,
            (true, false) if !value.is_on_disk() => Action::Compress,
            (false, true) => Action::Write,
            _ => return,
        };
        self.take(entry, Source::Cold(value.into_owned()), action);
    }

    /// Moves the idler half of the compressed values to disk, once they take more memory than is left to
    /// gain from hot values.
    fn should_write(&mut self, entry: &Entry, value: &ColdValue<'_>) -> bool {
        if !self.has_room || !is_movable(entry) {
            return false;
        }
        self.pass.movable_bytes += value.memory_bytes();
        let (scan, idleness) = (&mut self.cold.scan, self.access.idleness(entry.clock()));
        scan.idleness_sum = scan.idleness_sum - scan.idleness_sum / IDLENESS_WINDOW + idleness;
        let is_ripe = idleness >= scan.idleness_sum / IDLENESS_WINDOW
            && self.cold.tier.stats().memory_bytes.get() > 2 * scan.hot_bytes;
        self.pressure != Pressure::None && (is_ripe || scan.futile_passes > 1) && self.cold.can_write()
    }

    fn take(&mut self, entry: &Entry, source: Source, action: Action) {
        self.cold.scan.fruitless_keys = 0;
        self.cold.add_to_batch(self.pass.db, entry.key(), source, action);
    }
}
