//! The two ways in which the memory guard changes how much a cache evicts.

use super::guard::{MemoryGuard, Pressure};
use aikv_clients::client::{Client, Clients};
use aikv_config::Config;
use aikv_db::keyspace::Keyspace;
use aikv_sys::alloc::container::Usage;
use aikv_sys::alloc::ledger::InputMemory;
use aikv_sys::alloc::used_memory;
use aikv_sys::clock::MonoMs;

/// Defragmentation needs time to turn evicted keys into free pages.
pub(super) const LOWERING_INTERVAL_MS: u64 = 10_000;
/// An attempt samples keys, so each refused command cannot make one.
const RETRY_INTERVAL_MS: u64 = 100;
const RAISING_INTERVAL_MS: u64 = 60_000;
/// Input counts toward `maxmemory` up to this fraction of it.
const COUNTED_INPUT_DIVISOR: usize = 4;
/// The input of all clients is added up once the counted memory has grown by this fraction of `maxmemory`.
const RECOUNT_DIVISOR: usize = 64;

/// Lowers the *effective* `maxmemory` of a cache whose configured one does not fit in the container.
#[derive(Default)]
pub(crate) struct CacheLimit {
    /// `None` while the configured value applies.
    lowered_bytes: Option<usize>,
    next_lowering: MonoMs,
    next_raising: MonoMs,
}

impl CacheLimit {
    /// Lowers the limit instead of refusing a command. Returns false if that is not allowed now.
    pub(crate) fn lower(
        &mut self,
        usage: Usage,
        keyspace: &mut Keyspace,
        config: &Config,
        now: MonoMs,
    ) -> bool {
        if now < self.next_lowering || !is_cache(keyspace, config) {
            return false;
        }
        self.next_lowering = now.plus_ms(RETRY_INTERVAL_MS);
        let counted_bytes = keyspace.counted_bytes().min(keyspace.maxmemory_bytes().unwrap_or(0));
        let bytes = counted_bytes.saturating_sub(usage.margin_bytes()).max(usage.limit_bytes / 2);
        if bytes >= counted_bytes || keyspace.estimate_exempt_bytes() > bytes {
            return false;
        }
        self.next_lowering = now.plus_ms(LOWERING_INTERVAL_MS);
        self.lowered_bytes = Some(bytes);
        self.apply(keyspace, config);
        true
    }

    /// Raises the limit by the margin for each minute in which memory has not been short.
    pub(crate) fn follow_guard(
        &mut self,
        guard: &MemoryGuard,
        keyspace: &mut Keyspace,
        config: &Config,
        now: MonoMs,
    ) {
        if guard.pressure() >= Pressure::Short {
            self.next_raising = now.plus_ms(RAISING_INTERVAL_MS);
        }
        match (self.lowered_bytes, guard.usage()) {
            (Some(_), None) => _ = self.restore(keyspace, config),
            (Some(bytes), Some(usage)) if now >= self.next_raising => {
                self.next_raising = now.plus_ms(RAISING_INTERVAL_MS);
                self.lowered_bytes = Some(bytes + usage.margin_bytes());
                self.apply(keyspace, config);
            }
            _ => {}
        }
    }

    /// Returns to the configured value. Returns false if that has applied already.
    pub(crate) fn restore(&mut self, keyspace: &mut Keyspace, config: &Config) -> bool {
        let was_lowered = self.lowered_bytes.take().is_some();
        if was_lowered {
            keyspace.configure_cold_values(config);
        }
        was_lowered
    }

    /// Passes the limit to the keyspace. Must follow each change of the options.
    pub(crate) fn apply(&mut self, keyspace: &mut Keyspace, config: &Config) {
        match self.lowered_bytes {
            Some(bytes) if is_cache(keyspace, config) && (bytes as u64) < config.maxmemory.bytes() => {
                keyspace.set_maxmemory_bytes(bytes);
            }
            _ => _ = self.restore(keyspace, config),
        }
    }
}

fn is_cache(keyspace: &Keyspace, config: &Config) -> bool {
    config.maxmemory.bytes() > 0
        && super::eviction::can_evict_most_keys(keyspace, config)
        && !config.import_mode
}

/// Keeps a burst of uploads from emptying a cache. A running total of all input would cost each request, so
/// the input is added up only before it could cause many evictions.
#[derive(Default)]
pub(crate) struct InputAllowance {
    uncounted: InputMemory,
    /// The counted memory after the last round of eviction.
    counted_bytes: usize,
    /// The sum of the changes between rounds since the input was added up.
    changed_bytes: usize,
}

impl InputAllowance {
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

    /// Ends the allowance of requests that have run or were dropped.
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
