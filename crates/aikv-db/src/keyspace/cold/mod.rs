//! Decides when values become cold (*freezing*) and hot again (*thawing*). Neither counts as a change: the
//! snapshot epoch, the LRU or LFU field and the change log are not touched. See `docs/design/cold-values.md`.
//!
//! - `scan`: finds idle values.
//! - `control`: when the scan runs, and whether writers wait for it or `maxmemory-policy` applies.
//! - `batch`: the work of the `aikv-cold` threads, and the installation of its results.
//! - `dictionaries`: training and retirement.
//! - `thaw`: thawing, and reading ahead of commands.

mod batch;
mod control;
mod dictionaries;
mod scan;
mod thaw;

pub use crate::value::cold::tier::{SEGMENTS, probe_dir};
pub use scan::IsIndexed;
pub use thaw::Fetch;

use super::{HashedKey, Keyspace};
use crate::value::cold::ColdStats;
use crate::value::cold::tier::Tier;
use aikv_config::{Config, MaxmemoryPolicy, ValueCompression};
use aikv_sys::alloc::ledger::TransitMemory;
use aikv_sys::background::{PoolHost, WorkerPool};
use aikv_sys::clock::MonoMs;
use aikv_sys::{alloc, fork};
use batch::{Batch, Finished};
use control::{Control, TierRoom};
use dictionaries::Dictionaries;
use scan::Scan;
use std::os::fd::RawFd;
use std::sync::Arc;
use thaw::ThawState;

/// One thread compresses about 100 MB/s. Further threads start only if memory is short.
const MAX_THREADS: usize = 8;
/// Without `maxmemory`, a load compresses values once it has used this much memory.
const UNLIMITED_LOAD_BYTES: usize = 64 << 20;
/// The interval at which a failing tier is tried again.
const TIER_RETRY_MS: u64 = 5000;
/// See [`Keyspace::track_exempt_keys`].
const ONLY_EXEMPT_MS: u64 = 10_000;
/// The size of the tier for `debug-cold-values`, unless one is configured.
const DEBUG_TIER_BYTES: usize = 256 << 20;

/// The options that control cold values.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Settings {
    is_enabled: bool,
    compression: ValueCompression,
    idle_ms: u64,
    /// `None` without `maxmemory`.
    max_bytes: Option<usize>,
    can_evict: bool,
    /// Values that are read repeatedly stay hot up to this size, rather than go to disk.
    hot_set_bytes: usize,
    /// `debug-cold-values`.
    is_forced: bool,
}

impl Settings {
    const OFF: Settings = Settings {
        is_enabled: false,
        compression: ValueCompression::No,
        idle_ms: 0,
        max_bytes: None,
        can_evict: false,
        hot_set_bytes: 0,
        is_forced: false,
    };

    fn compresses(&self) -> bool {
        self.compression != ValueCompression::No
    }

    /// Returns the memory usage above which values are frozen before they have been idle for `idle_ms`.
    fn target_bytes(&self) -> Option<usize> {
        self.max_bytes.map(|max| max / 10 * 9)
    }

    /// Returns the least amount of memory that a pass over all keys must free to be worth its cost.
    fn min_gain_bytes(&self) -> usize {
        (self.max_bytes.unwrap_or(UNLIMITED_LOAD_BYTES) / 64).max(64 << 10)
    }
}

/// How short memory is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pressure {
    None,
    /// Above [`Settings::target_bytes`].
    High,
    /// Commands or a load are waiting for memory.
    Critical,
}

/// When [`Keyspace::freeze_step`] should run next.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ColdWork {
    /// After the next event.
    Waiting,
    /// At a pace that leaves most of the time to clients.
    Background,
    /// Immediately.
    Urgent,
}

/// The state of freezing and thawing in one keyspace.
pub(super) struct ColdState {
    settings: Settings,
    host: PoolHost,
    tier: Arc<Tier>,
    dictionaries: Dictionaries,
    scan: Scan,
    control: Control,
    thaws: ThawState,
    workers: WorkerPool<Finished>,
    /// The values that have not been submitted yet.
    batch: Batch,
    /// The size of the batches that have been submitted but not installed.
    in_flight: TransitMemory,
    /// The counted memory after the last [`Keyspace::wait_for_freezing`].
    last_counted_bytes: usize,
    /// The time of the last [`Keyspace::cold_cron`].
    now: MonoMs,
    tier_retried_at: MonoMs,
    /// When only exempt keys were left, if that was recently.
    only_exempt_at: Option<MonoMs>,
    is_compacting: bool,
    /// With `debug-cold-values`, the keys to freeze after the execution unit.
    forced_keys: Vec<(usize, Box<[u8]>)>,
}

impl ColdState {
    pub(super) fn new(host: PoolHost) -> Box<ColdState> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Box::new(ColdState {
            settings: Settings::OFF,
            tier: Arc::default(),
            dictionaries: Dictionaries::default(),
            scan: Scan::default(),
            control: Control::default(),
            thaws: ThawState::new(host.clone()),
            // Training must not hold up the batches, even on one core.
            workers: WorkerPool::new("aikv-cold", cores.clamp(2, MAX_THREADS), host.clone()),
            host,
            batch: Batch::default(),
            in_flight: TransitMemory::default(),
            last_counted_bytes: usize::MAX,
            now: MonoMs::default(),
            tier_retried_at: MonoMs::default(),
            is_compacting: false,
            forced_keys: Vec::new(),
            only_exempt_at: None,
        })
    }

    /// Returns the state for a keyspace that is loaded beside this one, and shares its tier.
    pub(super) fn for_temp_keyspace(&self) -> Box<ColdState> {
        let (settings, tier, now) = (self.settings, Arc::clone(&self.tier), self.now);
        Box::new(ColdState { settings, tier, now, ..*ColdState::new(self.host.clone()) })
    }

    /// Called when all data is replaced by that of `source`, or by nothing. Dictionaries contain pieces of
    /// the old values, so they must go too.
    pub(super) fn on_data_replaced(&mut self, source: Option<&mut ColdState>) {
        self.dictionaries.reset();
        if let Some(source) = source {
            self.dictionaries.adopt(&mut source.dictionaries);
        }
        // The option may have changed during the load.
        if self.settings.compression != ValueCompression::Yes {
            self.dictionaries.reset();
        }
        self.batch = Batch::default();
        self.restart_scan();
    }

    fn restart_scan(&mut self) {
        self.scan.restart();
        self.control = Control::default();
    }

    /// Returns `maxmemory`, if it is set.
    pub(super) fn max_bytes(&self) -> Option<usize> {
        self.settings.max_bytes
    }

    /// Returns false under `noeviction`.
    pub(super) fn has_eviction_policy(&self) -> bool {
        self.settings.can_evict
    }

    /// Returns false if the scan cannot leave any work to eviction.
    fn can_evict(&self) -> bool {
        self.settings.can_evict && self.only_exempt_at.is_none()
    }
}

impl Keyspace {
    /// Makes the scan work as under `noeviction` while only exempt keys are left, and for a while afterward.
    /// A cache whose memory the exempt keys are taking over would otherwise restart the scan with each key.
    pub(super) fn track_exempt_keys(&mut self) {
        let now = self.cold.now;
        if !self.uses_cold_values || !self.has_only_exempt_keys() {
            self.cold.only_exempt_at.take_if(|at| now.ms_since(*at) >= ONLY_EXEMPT_MS);
        } else if self.cold.only_exempt_at.replace(now).is_none() {
            self.cold.restart_scan();
        }
    }

    /// Applies the options. Values that are cold stay cold until they are accessed.
    pub fn configure_cold_values(&mut self, config: &Config) {
        let is_forced = config.debug_cold_values;
        let settings = Settings {
            is_enabled: config.has_cold_values(),
            compression: if is_forced { ValueCompression::Yes } else { config.value_compression },
            idle_ms: u64::from(config.cold_after_seconds) * 1000,
            max_bytes: Some(config.maxmemory.bytes() as usize).filter(|max| *max > 0),
            can_evict: config.maxmemory_policy != MaxmemoryPolicy::Noeviction,
            hot_set_bytes: if config.tier_max_size > 0 { config.maxmemory.bytes() as usize / 4 } else { 0 },
            is_forced,
        };
        let tier_bytes = match config.tier_max_size {
            0 if is_forced => DEBUG_TIER_BYTES,
            bytes => bytes as usize,
        };
        let cold = &mut self.cold;
        cold.tier.configure(config.tier_path(), tier_bytes, settings.min_gain_bytes());
        if settings.compression != ValueCompression::Yes {
            cold.dictionaries.reset();
        }
        if std::mem::replace(&mut cold.settings, settings) != settings {
            cold.restart_scan();
            cold.last_counted_bytes = usize::MAX;
        }
        self.uses_cold_values |= settings.is_enabled || is_forced;
    }

    /// Returns the effective `maxmemory`, or `None` if there is no limit.
    #[inline]
    pub fn maxmemory_bytes(&self) -> Option<usize> {
        self.cold.settings.max_bytes
    }

    /// Replaces `maxmemory` for eviction and freezing, until the options are applied again.
    pub fn set_maxmemory_bytes(&mut self, bytes: usize) {
        self.cold.settings.max_bytes = Some(bytes);
        self.cold.restart_scan();
    }

    /// Returns false if no value has ever been able to become cold. The other functions then have no work.
    #[inline]
    pub fn uses_cold_values(&self) -> bool {
        self.uses_cold_values
    }

    /// Returns the counters for INFO.
    pub fn cold_stats(&self) -> &ColdStats {
        self.cold.tier.stats()
    }

    /// Returns the number of compression dictionaries in memory.
    pub fn dictionary_count(&self) -> usize {
        self.cold.dictionaries.count()
    }

    /// Returns true if the last write to the disk tier failed.
    pub fn is_tier_failing(&self) -> bool {
        self.cold.tier.is_failing()
    }

    /// Starts to remove the deleted and outdated values from the files of the disk tier.
    pub fn erase_tier_garbage(&mut self) {
        self.cold.tier.erase_garbage();
    }

    /// Returns true until [`Keyspace::erase_tier_garbage`] has finished.
    pub fn is_erasing_tier_garbage(&self) -> bool {
        self.cold.tier.is_erasing()
    }

    /// Returns the descriptors that a fork child needs in order to read values. Call this before the fork.
    pub fn tier_descriptors(&self) -> Vec<RawFd> {
        self.cold.tier.descriptors()
    }

    fn pressure(&self) -> Pressure {
        let settings = &self.cold.settings;
        match settings.max_bytes.zip(settings.target_bytes()) {
            Some((max, _)) if self.exceeds(max) => Pressure::Critical,
            Some((_, target)) if self.exceeds(target) => Pressure::High,
            _ => Pressure::None,
        }
    }

    fn exceeds(&self, limit_bytes: usize) -> bool {
        // The first comparison is cheaper, and usually decides.
        alloc::used_memory() > limit_bytes && self.counted_bytes() > limit_bytes
    }

    /// Blocks while [`Keyspace::is_freezing_behind`]. For replicated commands, which cannot be postponed.
    /// Waits only for the growth since the last call, because freeing a large excess can take minutes.
    pub fn wait_for_freezing(&mut self) {
        self.undo_transient_thaws();
        self.freeze_growth();
    }

    /// Like [`Keyspace::wait_for_freezing`], between the commands of a transaction or script. The values that
    /// the commands have just read stay hot.
    pub fn freeze_growth(&mut self) {
        while self.counted_bytes() > self.cold.last_counted_bytes
            && self.is_freezing_behind()
            && !fork::in_child()
        {
            self.freeze_and_wait();
        }
        self.cold.last_counted_bytes = self.counted_bytes();
    }

    /// Blocks until freezing has caught up with a load, whose data may not fit in memory while it is hot.
    #[inline]
    pub fn wait_for_freezing_in_load(&mut self) {
        if self.cold.settings.is_forced {
            self.freeze_forced_keys();
        }
        if !self.cold.settings.is_enabled {
            return;
        }
        self.undo_transient_thaws();
        let target_bytes = self.cold.settings.target_bytes().unwrap_or(UNLIMITED_LOAD_BYTES);
        while self.counted_bytes() > target_bytes && self.can_free_by_freezing() {
            self.freeze_and_wait();
        }
    }

    fn freeze_and_wait(&mut self) {
        if !self.scan_step(Pressure::Critical, &|_, _| false) {
            let finished = self.cold.workers.take().expect("the scan waits only for the workers");
            self.install(finished);
        }
    }

    /// Returns true if [`Keyspace::install_frozen`] or [`Keyspace::poll_fetches`] has work that no thread
    /// will signal.
    pub fn has_unsignaled_cold_work(&self) -> bool {
        self.cold.workers.has_inline_result() || self.cold.thaws.has_work()
    }

    /// Returns true if a thread has a job whose result has not been taken.
    pub fn has_cold_jobs(&self) -> bool {
        !self.cold.workers.is_idle() || self.cold.thaws.buffer_bytes() > 0
    }

    /// Returns when the next [`Keyspace::freeze_step`] is due.
    pub fn cold_work(&self) -> ColdWork {
        match self.scan_pressure() {
            Some(pressure) if self.cold.must_wait_for_workers(pressure) => ColdWork::Waiting,
            Some(Pressure::None) => ColdWork::Background,
            Some(_) => ColdWork::Urgent,
            None => ColdWork::Waiting,
        }
    }

    /// Installs a finished batch, if there is one, and returns true in that case.
    pub fn install_frozen(&mut self) -> bool {
        self.undo_transient_thaws();
        self.cold.workers.try_take().map(|finished| self.install(finished)).is_some()
    }

    /// Visits a few dozen keys, and passes their idle values to the threads. Returns false if there is
    /// nothing to do now.
    pub fn freeze_step(&mut self, is_indexed: IsIndexed<'_>) -> bool {
        self.scan_pressure().is_some_and(|pressure| self.scan_step(pressure, is_indexed))
    }

    /// Advances the timers and maintains the tier. Call this about ten times per second.
    pub fn cold_cron(&mut self, now: MonoMs) {
        self.cold.now = now;
        if !self.cold.tier.is_suspended() || now.ms_since(self.cold.tier_retried_at) >= TIER_RETRY_MS {
            self.cold.tier_retried_at = now;
            self.cold.tier.resume();
        }
        self.maintain_tier();
        self.track_exempt_keys();
        self.track_usage();
    }

    fn maintain_tier(&mut self) {
        let was_blocked = self.cold.tier_room(0) == TierRoom::AfterCompaction;
        let unused = self.cold.tier.take_unused();
        if !unused.is_empty() {
            if was_blocked {
                self.cold.control.record_compaction();
            }
            self.drop_later(Box::new(unused), 0);
        }
        self.cold.is_compacting = self.cold.tier.plan_compaction(self.cold.in_flight.bytes());
    }

    /// With `debug-cold-values`, queues a key that may be hot for [`Keyspace::freeze_forced_keys`].
    #[inline]
    pub fn queue_forced_freeze(&mut self, db: usize, key: &[u8]) {
        if self.cold.settings.is_forced {
            self.cold.forced_keys.push((db, key.into()));
        }
    }

    /// Makes the values of the queued keys cold, however small they are. About half go to disk.
    #[cold]
    pub fn freeze_forced_keys(&mut self) {
        let mut keys = std::mem::take(&mut self.cold.forced_keys);
        keys.sort_unstable();
        keys.dedup();
        for (db, key) in keys.into_iter().filter(|_| !fork::in_child()) {
            self.force_cold(db, HashedKey::new(&key));
        }
    }
}
