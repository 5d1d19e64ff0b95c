//! Finds the values to freeze with the CLOCK algorithm. A scan makes *passes* over all keys. It marks each
//! value as idle, and takes those that still have the mark from the previous pass. Unlike the LRU or LFU
//! field, the marks work under every `maxmemory-policy` and at any time scale.
//!
//! Under a stream of writes, passes follow each other faster than even a hot key is read. The scan therefore
//! spares the *hot set*: the values that were used again after it had marked them. If those outgrow their
//! share of the memory, one pass marks them all as idle.
//!
//! The scan runs once per `cold-after-seconds`, while the tier needs compaction, and as `control` decides
//! while memory is short.

use super::batch::{Action, MAX_BATCH_BYTES, Source};
use super::{ColdState, Pressure};
use crate::keyspace::lru_lfu::AccessClock;
use crate::keyspace::{HashedKey, Keyspace};
use crate::value::cold::plain::{Plain, eligible_bytes};
use crate::value::cold::{ColdValue, is_on_disk};
use crate::value::{Entry, Object};
use aikv_collections::entry::{Mark, PinnedEntry};
use aikv_sys::clock::MonoMs;

/// Smaller values gain too little, in memory or on disk.
const MIN_COLD_BYTES: usize = 128;
const KEYS_PER_STEP: usize = 24;
/// At most 4 MiB is in flight.
const MAX_BATCHES_IN_FLIGHT: usize = (4 << 20) / MAX_BATCH_BYTES;
/// The pause between two passes if memory is not short.
const MIN_PAUSE_MS: u64 = 100;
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
}

impl ColdState {
    pub(super) fn batch_bytes(&self) -> usize {
        (self.settings.min_gain_bytes() / 4).min(MAX_BATCH_BYTES)
    }

    /// Returns the size of the values that are on their way.
    pub(super) fn queued_bytes(&self) -> usize {
        self.in_flight.bytes() + self.batch.bytes()
    }

    fn can_write(&self) -> bool {
        self.tier.has_room(self.queued_bytes())
    }

    pub(super) fn must_wait_for_workers(&self, pressure: Pressure) -> bool {
        let max_batches = if pressure == Pressure::None { 1 } else { MAX_BATCHES_IN_FLIGHT };
        // A pass ends only when its results are in, so no value is in flight twice.
        let is_ending = self.scan.pass.as_ref().is_some_and(|pass| pass.has_visited_all);
        self.in_flight.bytes() >= if is_ending { 1 } else { max_batches * self.batch_bytes() }
            || (pressure != Pressure::Critical && self.dictionaries.is_training_first())
    }
}

impl Keyspace {
    /// Freezing leaves holes that only defragmentation closes, and that pauses during a snapshot.
    fn is_aging_due(&self) -> bool {
        let ColdState { settings, scan, now, .. } = &*self.cold;
        settings.is_enabled
            && now.ms_since(scan.aged_at) >= settings.idle_ms
            && !(self.has_snapshot() || self.has_fork_child)
    }

    /// Returns the pressure under which the scan should run now, or `None` if it should not.
    pub(super) fn scan_pressure(&self) -> Option<Pressure> {
        let (cold, pressure) = (&self.cold, self.pressure());
        if pressure != Pressure::None && self.can_free_by_freezing() {
            return Some(pressure);
        }
        let has_paused = cold.now.ms_since(cold.scan.ended_at) >= MIN_PAUSE_MS;
        (has_paused && (cold.is_compacting || self.is_aging_due())).then_some(Pressure::None)
    }

    /// Advances the scan. Returns false if it must wait for the workers.
    pub(super) fn scan_step(&mut self, pressure: Pressure, is_indexed: IsIndexed<'_>) -> bool {
        if self.cold.must_wait_for_workers(pressure) {
            return false;
        }
        let mut pass = self.cold.scan.pass.take().unwrap_or_else(|| self.start_pass());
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
        self.on_pass_started();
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
            visited_keys: 0,
            keys_to_thaw: Vec::new(),
        };
        let next = self.dbs[db].step_with(cursor, |table, at| {
            table.scan_pinned(at, KEYS_PER_STEP, &mut |entry| visitor.visit(entry))
        });
        let Visitor { visited_keys, keys_to_thaw, .. } = visitor;
        for key in keys_to_thaw {
            let mut entry =
                self.dbs[db].get_unchanged(HashedKey::new(&key)).expect("the key was just visited");
            self.cold.on_access(db, &mut entry);
        }
        self.on_keys_visited(visited_keys, pressure);
        pass.cursor = next;
        pass.db += usize::from(next == 0);
    }

    fn finish_pass(&mut self, pass: &Pass, pressure: Pressure) {
        self.cold.thaws.clamp_thawed_bytes(pass.hot_bytes);
        self.on_pass_finished(
            pass.freed_bytes,
            pass.movable_bytes.saturating_sub(pass.freed_bytes),
            pressure,
        );
        let ColdState { settings, scan, now, .. } = &mut *self.cold;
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
    /// Unlike `pressure`, this is also set while the scan backs off.
    is_memory_short: bool,
    has_room: bool,
    checks_disk_values: bool,
    is_indexed: IsIndexed<'a>,
    visited_keys: usize,
    keys_to_thaw: Vec<Box<[u8]>>,
}

impl Visitor<'_> {
    fn visit(&mut self, entry: PinnedEntry<'_, Object>) {
        self.visited_keys += 1;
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
        let is_mandatory = self.pressure == Pressure::Critical && self.cold.control.is_last_pass();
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
            self.cold.add_to_batch(self.pass.db, entry.key(), Source::Hot(plain), action);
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
        self.cold.add_to_batch(self.pass.db, entry.key(), Source::Cold(value.into_owned()), action);
    }

    /// Moves the idler half of the compressed values to disk, once they take more memory than is left to
    /// gain from hot values.
    fn should_write(&mut self, entry: &Entry, value: &ColdValue<'_>) -> bool {
        if !self.has_room || value.memory_bytes() < MIN_COLD_BYTES / 2 {
            return false;
        }
        self.pass.movable_bytes += value.memory_bytes();
        let (scan, idleness) = (&mut self.cold.scan, self.access.idleness(entry.clock()));
        scan.idleness_sum = scan.idleness_sum - scan.idleness_sum / IDLENESS_WINDOW + idleness;
        let is_worth_writing = idleness >= scan.idleness_sum / IDLENESS_WINDOW
            && self.cold.tier.stats().memory_bytes.get() > 2 * scan.hot_bytes;
        self.pressure != Pressure::None
            && (is_worth_writing || self.cold.control.is_last_pass())
            && self.cold.can_write()
    }
}
