//! Eviction under `maxmemory`, like `performEvictions` in Redis. Keys are evicted until used memory is within
//! the limit or the time limit for one command is reached. If time runs out, eviction continues in later
//! event loop iterations. `Keyspace::evict_one` selects the keys.

use aikv_config::{Config, MaxmemoryPolicy};
use aikv_db::keyspace::Keyspace;
use aikv_db::keyspace::evict::{EvictionOrder, EvictionScope};
use aikv_db::search::Catalog;
use aikv_sys::clock::Clock;
use aikv_sys::log;

/// Writers wait while eviction in the background is behind by more than this fraction of `maxmemory`.
const MAX_EXCESS_DIVISOR: usize = 32;

/// Evictions between clock reads.
const EVICTIONS_PER_TIME_CHECK: usize = 16;
/// The fruitless searches among blessed keys after which a write is rejected. The next round searches on.
const MAX_SEARCH_STEPS: usize = 16;
/// Used memory may grow by this fraction while eviction waits for the search indexes to free memory.
const GROWTH_DIVISOR: usize = 8;
/// The warning that only exempt keys are left is repeated only if that has not happened for this long.
const EXEMPT_EPISODE_GAP_NS: u64 = 600_000_000_000;

/// Returns the longest time that one round of eviction may delay a command. `tenacity` is the value of
/// `maxmemory-eviction-tenacity`. As in Redis, the time grows linearly up to a tenacity of 10 and by 15% per
/// step above that. At 100, there is no limit.
fn eviction_time_limit_ns(tenacity: u32) -> u64 {
    match tenacity {
        0..=10 => 50_000 * u64::from(tenacity),
        11..=99 => (500_000.0 * 1.15f64.powi(tenacity as i32 - 10)) as u64,
        _ => u64::MAX,
    }
}

/// Returns which keys a policy may evict and in what order, or `None` for `noeviction`.
fn scope_and_order(policy: MaxmemoryPolicy) -> Option<(EvictionScope, EvictionOrder)> {
    use MaxmemoryPolicy as P;
    Some(match policy {
        P::Noeviction => return None,
        P::AllkeysLru | P::AllkeysLrm | P::AllkeysLfu => (EvictionScope::AllKeys, EvictionOrder::Idleness),
        P::VolatileLru | P::VolatileLrm | P::VolatileLfu => {
            (EvictionScope::Volatile, EvictionOrder::Idleness)
        }
        P::AllkeysHits => (EvictionScope::AllKeys, EvictionOrder::Hits),
        P::VolatileHits => (EvictionScope::Volatile, EvictionOrder::Hits),
        P::AllkeysRandom => (EvictionScope::AllKeys, EvictionOrder::Random),
        P::VolatileRandom => (EvictionScope::Volatile, EvictionOrder::Random),
        P::VolatileTtl => (EvictionScope::Volatile, EvictionOrder::Ttl),
    })
}

/// Passes the options that decide which keys can be evicted to the keyspace.
pub(crate) fn configure(keyspace: &mut Keyspace, config: &Config) {
    let scope = scope_and_order(config.maxmemory_policy).map(|(scope, _)| scope);
    keyspace.configure_eviction(scope, &config.exempt_databases());
}

/// Estimates the share of `maxmemory` that neither eviction nor freezing can free. Returns `None` below
/// `min_percent`, and samples no keys while all data is below that.
pub(crate) fn unevictable_percent(keyspace: &mut Keyspace, config: &Config, min_percent: u64) -> Option<u64> {
    let (max_bytes, counted_bytes) = (keyspace.maxmemory_bytes()?, keyspace.counted_bytes());
    let percent = |bytes: usize| (bytes * 100 / max_bytes.max(1)) as u64;
    if percent(counted_bytes) < min_percent || keyspace.can_free_by_freezing() {
        return None;
    }
    let bytes = match scope_and_order(config.maxmemory_policy) {
        Some((EvictionScope::AllKeys, _)) => keyspace.estimate_exempt_bytes(),
        _ => counted_bytes.saturating_sub(keyspace.estimate_evictable_bytes()),
    };
    Some(percent(bytes)).filter(|percent| *percent >= min_percent)
}

/// The outcome of a round of eviction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EvictionResult {
    /// Used memory is within the limit and the allowance for blessed keys, or will be after lazy free.
    WithinLimit,
    /// The time limit was reached with memory still above the limit.
    OutOfTime,
    /// Memory is above the limit, but no key can be evicted.
    NothingLeft,
}

/// The state of eviction under `maxmemory`.
#[derive(Debug, Default)]
pub struct EvictionState {
    /// True if, at the last command, memory was above the limit and no key could be evicted.
    pub out_of_memory: bool,
    /// True while eviction is not allowed, for example during loading or a client pause.
    pub eviction_paused: bool,
    /// By how much a slot import may exceed the limit before keys are evicted.
    pub import_bytes: usize,
    /// Whether eviction continues in the next event loop iteration.
    evicting: bool,
    /// Monotonic time at which the current round started.
    round_started_ns: u64,
    /// Monotonic time since which used memory has been above the limit.
    exceeded_since_ns: Option<u64>,
    /// Total duration of completed periods above the limit.
    exceeded_us: u64,
    /// The lowest counted memory at the start of a round, in the current period above the limit.
    lowest_bytes: Option<usize>,
    /// Monotonic time before which it is no news that only exempt keys are left.
    exempt_warning_ns: u64,
}

impl EvictionState {
    fn excess_bytes(&self, keyspace: &Keyspace) -> usize {
        keyspace.excess_bytes(0).saturating_sub(self.import_bytes)
    }

    /// Returns true if a write would be rejected with OOM. The field `out_of_memory` is updated only by
    /// commands, so it can be stale on an idle server. This function also checks the current memory usage.
    pub(crate) fn is_out_of_memory(&self, keyspace: &Keyspace, config: &Config) -> bool {
        let cannot_evict = self.out_of_memory
            || scope_and_order(config.maxmemory_policy).is_none()
            || keyspace.has_only_exempt_keys();
        cannot_evict
            && self.excess_bytes(keyspace) > keyspace.blessed_allowance_bytes()
            && !keyspace.can_free_by_freezing()
    }

    /// Returns true if an `allkeys-*` policy is in effect.
    pub(crate) fn can_evict_any_key(&self, keyspace: &Keyspace, config: &Config) -> bool {
        matches!(scope_and_order(config.maxmemory_policy), Some((EvictionScope::AllKeys, _)))
            && config.maxmemory.bytes() > 0
            && !self.eviction_paused
            && !keyspace.has_only_exempt_keys()
    }

    /// Schedules eviction for the end of this event loop iteration, for example after `maxmemory` changed.
    pub(crate) fn schedule_eviction(&mut self) {
        self.evicting = true;
    }

    /// Returns true if eviction continues in the next event loop iteration.
    #[inline]
    pub fn is_evicting(&self) -> bool {
        self.evicting
    }

    /// Returns true if commands leave the rest of an eviction to the event loop. A key on disk frees little,
    /// so one large write can evict thousands, which must not delay every command.
    pub(crate) fn is_evicting_in_background(&self, keyspace: &Keyspace) -> bool {
        self.is_evicting() && keyspace.cold_stats().tier_keys.get() > 0
    }

    /// Returns true if commands that need memory must wait for freezing or eviction.
    pub(crate) fn is_reclaim_behind(&self, keyspace: &Keyspace, config: &Config) -> bool {
        let max_excess_bytes = config.maxmemory.bytes() as usize / MAX_EXCESS_DIVISOR;
        keyspace.is_freezing_behind()
            || (self.is_evicting_in_background(keyspace) && keyspace.excess_bytes(0) > max_excess_bytes)
    }

    /// Starts a round if keys must be evicted. If this returns true, call
    /// [`EvictionState::perform_evictions`] in an execution unit and then [`EvictionState::finish_round`].
    #[inline]
    pub(crate) fn start_round(&mut self, keyspace: &Keyspace, clock: &Clock) -> bool {
        if self.excess_bytes(keyspace) == 0 {
            self.mark_within_limit(clock);
            return false;
        }
        if self.eviction_paused {
            self.evicting = false;
            return false;
        }
        self.round_started_ns = clock.mono_ns();
        self.exceeded_since_ns.get_or_insert(self.round_started_ns);
        true
    }

    /// Evicts keys until used memory is within `maxmemory` or the time limit is reached. Returns false if
    /// memory is still above the limit and no key can be evicted.
    pub(crate) fn perform_evictions(
        &mut self,
        keyspace: &mut Keyspace,
        search: &mut Catalog,
        config: &Config,
        clock: &Clock,
    ) -> bool {
        let result = match scope_and_order(config.maxmemory_policy) {
            Some((scope, order)) => self.evict_by(scope, order, keyspace, search, config, clock),
            None => EvictionResult::NothingLeft,
        };
        self.evicting = result == EvictionResult::OutOfTime;
        if result == EvictionResult::NothingLeft && keyspace.has_only_exempt_keys() {
            self.warn_of_exempt_keys();
        }
        result != EvictionResult::NothingLeft
    }

    fn warn_of_exempt_keys(&mut self) {
        let now_ns = self.round_started_ns;
        if now_ns >= std::mem::replace(&mut self.exempt_warning_ns, now_ns + EXEMPT_EPISODE_GAP_NS) {
            log::warn!(
                "Rejecting writes: maxmemory is reached, and nothing is left to evict outside of \
                 maxmemory-exempt-databases, or in cache-databases, except blessed keys. Raise maxmemory, or \
                 delete keys"
            );
        }
    }

    /// Returns the excess up to which this round waits for the search indexes. A sweep can take seconds, in
    /// which writes would otherwise add any amount of data.
    fn update_tolerated_excess(&mut self, excess_bytes: usize, config: &Config) -> usize {
        let max_bytes = config.maxmemory.bytes() as usize;
        let lowest_bytes = self.lowest_bytes.unwrap_or(usize::MAX).min(max_bytes + excess_bytes);
        self.lowest_bytes = Some(lowest_bytes);
        (lowest_bytes + lowest_bytes / GROWTH_DIVISOR).saturating_sub(max_bytes)
    }

    fn evict_by(
        &mut self,
        scope: EvictionScope,
        order: EvictionOrder,
        keyspace: &mut Keyspace,
        search: &mut Catalog,
        config: &Config,
        clock: &Clock,
    ) -> EvictionResult {
        let samples = config.maxmemory_samples as usize;
        let time_limit_ns = eviction_time_limit_ns(config.maxmemory_eviction_tenacity);
        let (to_free, mut freed, mut evictions) = (self.excess_bytes(keyspace), 0, 0);
        let mut searches = 0;
        let tolerated_bytes = self.update_tolerated_excess(to_free, config);
        loop {
            // The indexes free the memory of an evicted key later and in steps. Without waiting for that,
            // eviction would take far too many keys.
            let has_reclaimed = !search.is_empty() && {
                search.sync(keyspace);
                self.excess_bytes(keyspace) <= tolerated_bytes && search.reclaim(keyspace)
            };
            // Evicting a value from a full tier frees little memory, but lets another value take its place.
            if freed >= to_free || self.excess_bytes(keyspace) == 0 || keyspace.can_free_by_freezing() {
                return EvictionResult::WithinLimit;
            }
            let evicted_bytes =
                if has_reclaimed { Some(0) } else { keyspace.evict_one(scope, order, samples) };
            let Some(bytes) = evicted_bytes else {
                // Pending lazy frees may still bring memory below the limit, and so may freezing the values
                // that were spared in favor of eviction.
                let pending = keyspace.free_thread().pending_objects() > 0 || keyspace.can_free_by_freezing();
                let allowance_bytes = keyspace.blessed_allowance_bytes();
                // A limit that the memory guard has lowered leaves no room for an allowance.
                let is_allowed = self.excess_bytes(keyspace) <= allowance_bytes
                    && keyspace.maxmemory_bytes() == Some(config.maxmemory.bytes() as usize);
                if pending || is_allowed {
                    return EvictionResult::WithinLimit;
                }
                // The search among blessed keys goes in steps, and may have more to find.
                if allowance_bytes > 0 && keyspace.has_evictable_keys() && searches < MAX_SEARCH_STEPS {
                    searches += 1;
                    continue;
                }
                return EvictionResult::NothingLeft;
            };
            freed += bytes;
            evictions += 1;
            if (has_reclaimed || evictions % EVICTIONS_PER_TIME_CHECK == 0)
                && clock.mono_ns() - self.round_started_ns > time_limit_ns
            {
                return EvictionResult::OutOfTime;
            }
        }
    }

    /// Finishes a round and returns its duration in ms.
    pub(crate) fn finish_round(&mut self, keyspace: &Keyspace, clock: &Clock) -> u64 {
        if self.excess_bytes(keyspace) == 0 {
            self.mark_within_limit(clock);
        }
        (clock.mono_ns() - self.round_started_ns) / 1_000_000
    }

    #[inline]
    pub(crate) fn mark_within_limit(&mut self, clock: &Clock) {
        self.evicting = false;
        self.lowest_bytes = None;
        if let Some(since_ns) = self.exceeded_since_ns.take() {
            self.exceeded_us += (clock.mono_ns() - since_ns) / 1000;
        }
    }

    /// Returns the microseconds since memory usage rose above `maxmemory`, or 0 if it is within the limit.
    pub(crate) fn current_exceeded_us(&self, now_ns: u64) -> u64 {
        // The subtraction saturates, because memory may have exceeded the limit after the caller read
        // `now_ns`.
        self.exceeded_since_ns.map_or(0, |since| now_ns.saturating_sub(since) / 1000)
    }

    /// Returns the total microseconds spent above `maxmemory`, including the current period.
    pub(crate) fn total_exceeded_us(&self, now_ns: u64) -> u64 {
        self.exceeded_us + self.current_exceeded_us(now_ns)
    }

    /// Resets the statistics (CONFIG RESETSTAT).
    pub(super) fn reset_stats(&mut self) {
        self.exceeded_since_ns = None;
        self.exceeded_us = 0;
    }
}
