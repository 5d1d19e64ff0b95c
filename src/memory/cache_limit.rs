//! The two ways in which the memory guard changes how much a cache evicts.

use aikv_clients::client::{Client, Clients};
use aikv_config::{Config, MaxmemoryPolicy};
use aikv_db::keyspace::Keyspace;
use aikv_sys::alloc::headroom::{MemoryGuard, Pressure};
use aikv_sys::alloc::ledger::{DeletedMemory, InputMemory, RetainedMemory};
use aikv_sys::alloc::limit::Usage;
use aikv_sys::alloc::thresholds::*;
use aikv_sys::alloc::used_memory;
use aikv_sys::clock::MonoMs;

#[derive(Clone, Copy)]
struct Cap {
    bytes: usize,
    /// Half of the first cap. If that does not help, the keys are not what fills the container.
    min_bytes: usize,
    /// False if the evictable keys are too few to get down to the cap, which then admits no write.
    is_reachable: bool,
}

/// Lowers the *effective* `maxmemory` of a cache whose configured one does not fit in the container.
#[derive(Default)]
pub(crate) struct CacheLimit {
    /// `None` while the configured value applies.
    cap: Option<Cap>,
    next_attempt: MonoMs,
    next_lowering: MonoMs,
    expires_at: MonoMs,
}

impl CacheLimit {
    /// Returns true if writes evict keys instead of taking more memory.
    pub(crate) fn is_capped(&self) -> bool {
        self.cap.is_some_and(|cap| cap.is_reachable)
    }

    /// Sets the cap once memory is out, and lifts it when memory is ample, or has not been out for a minute.
    pub(crate) fn follow_guard(
        &mut self,
        guard: &MemoryGuard,
        keyspace: &mut Keyspace,
        config: &Config,
        now: MonoMs,
    ) {
        let Some(usage) = guard.usage().filter(|_| guard.can_refuse()) else {
            self.restore(keyspace, config);
            return;
        };
        if let Some(least_bytes) = guard.least_counted_bytes().filter(|_| guard.pressure() >= Pressure::Out) {
            self.expires_at = now.plus_ms(CAP_LIFETIME_MS);
            if !self.is_capped() && now >= self.next_attempt {
                self.next_attempt = now.plus_ms(CAP_RETRY_MS);
                self.try_cap(usage, least_bytes, keyspace, config);
            }
        } else if guard.pressure() <= Pressure::Ample || now >= self.expires_at {
            self.restore(keyspace, config);
        }
    }

    fn try_cap(&mut self, usage: Usage, least_bytes: usize, keyspace: &mut Keyspace, config: &Config) {
        let evictable_bytes = if can_evict(config) { keyspace.estimate_evictable_bytes() } else { 0 };
        if evictable_bytes == 0 {
            return;
        }
        let counted_bytes = keyspace.counted_bytes();
        let bytes = if evictable_bytes > usage.margin().bytes() {
            // New keys may take the place of the values that are about to be freed.
            counted_bytes + DeletedMemory::total_bytes() + RetainedMemory::total_bytes()
        } else {
            // This cap ends whenever the few keys are gone, and must not come back higher each time.
            least_bytes + usage.margin().step()
        };
        let is_reachable = counted_bytes < bytes + evictable_bytes;
        self.set(Cap { bytes, min_bytes: bytes / 2, is_reachable }, keyspace, config);
    }

    /// Lowers the cap by the margin. Returns false if that is not allowed now.
    pub(crate) fn lower(
        &mut self,
        usage: Usage,
        keyspace: &mut Keyspace,
        config: &Config,
        now: MonoMs,
    ) -> bool {
        let Some(cap) = self.cap.filter(|cap| cap.bytes > cap.min_bytes && now >= self.next_lowering) else {
            return false;
        };
        self.next_lowering = now.plus_ms(CAP_LOWERING_MS);
        let bytes = cap.bytes.min(keyspace.counted_bytes()).saturating_sub(usage.margin().bytes());
        self.set(Cap { bytes, ..cap }, keyspace, config);
        true
    }

    fn set(&mut self, cap: Cap, keyspace: &mut Keyspace, config: &Config) {
        self.cap = Some(Cap { bytes: cap.bytes.max(cap.min_bytes), ..cap });
        self.apply(keyspace, config);
    }

    /// Returns to the configured value. Returns false if that has applied already.
    pub(crate) fn restore(&mut self, keyspace: &mut Keyspace, config: &Config) -> bool {
        let was_lowered = self.cap.take().is_some();
        if was_lowered {
            keyspace.configure_cold_values(config);
        }
        was_lowered
    }

    /// Passes the limit to the keyspace. Must follow each change of the options.
    pub(crate) fn apply(&mut self, keyspace: &mut Keyspace, config: &Config) {
        match self.cap.filter(|_| can_evict(config)) {
            Some(cap) => keyspace.set_maxmemory_bytes(cap.bytes.min(config.maxmemory.bytes() as usize)),
            None => _ = self.restore(keyspace, config),
        }
    }
}

pub(crate) fn can_evict(config: &Config) -> bool {
    config.maxmemory.bytes() > 0
        && config.maxmemory_policy != MaxmemoryPolicy::Noeviction
        && !config.import_mode
}

/// Keeps a burst of uploads from emptying a cache. A running total of all input would cost each request, so
/// the input is added up only before it could cause many evictions.
#[derive(Default)]
pub(crate) struct UncountedInput {
    uncounted: InputMemory,
    /// The counted memory after the last round of eviction.
    counted_bytes: usize,
    /// The sum of the changes between rounds since the input was added up.
    changed_bytes: usize,
}

impl UncountedInput {
    /// Called before a round of eviction, if there is a container.
    pub(crate) fn before_eviction(&mut self, usage: Usage, clients: &Clients, keyspace: &Keyspace) {
        self.changed_bytes += keyspace.counted_bytes().abs_diff(self.counted_bytes);
        if self.changed_bytes > keyspace.maxmemory_bytes().unwrap_or(0) / RECOUNT_DIVISOR {
            self.recount(Some(usage), clients, keyspace);
        }
    }

    pub(crate) fn after_eviction(&mut self, keyspace: &Keyspace) {
        self.counted_bytes = keyspace.counted_bytes();
    }

    /// Ends the share of requests that have run or were dropped.
    pub(crate) fn follow_guard(&mut self, guard: &MemoryGuard, clients: &Clients, keyspace: &Keyspace) {
        if self.uncounted.bytes() > 0 {
            self.recount(guard.usage(), clients, keyspace);
        }
    }

    fn recount(&mut self, usage: Option<Usage>, clients: &Clients, keyspace: &Keyspace) {
        self.changed_bytes = 0;
        // The resident size does not have the buffers of uploads that have only begun.
        let is_guarded = usage.is_some_and(|usage| used_memory() > usage.limit_bytes / 2);
        self.uncounted.set(keyspace.maxmemory_bytes().filter(|_| is_guarded).map_or(0, |max_bytes| {
            let input_bytes: usize = clients.iter().map(Client::input_memory_bytes).sum();
            input_bytes.saturating_sub(max_bytes / COUNTED_INPUT_DIVISOR)
        }));
    }
}
