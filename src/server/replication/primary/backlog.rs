//! The larger backlog of a source that has had a standby. Without it, a second without a link would cost the
//! standby a full copy, for which an operator must consent. See `docs/design/standby.md`.

use crate::server::Server;
use aikv_persistence::replication::BacklogUse;
use aikv_sys::alloc::headroom::Pressure;
use aikv_sys::alloc::thresholds::WARNING_PERCENT;

const MAX_BYTES: u64 = 256 << 20;
const MEMORY_DIVISOR: u64 = 16;

impl Server {
    /// Applies `aikv-backlog` on a follower, which may also have replicas of its own.
    pub(crate) fn apply_backlog_use(&mut self, backlog_use: BacklogUse) {
        self.replication.backlog_use = backlog_use;
        let is_needed = backlog_use != BacklogUse::None || !self.replication.replicas.is_empty();
        self.repl_stream.set_backlog_size(if is_needed { self.config.repl_backlog_size } else { 0 });
        self.fit_standby_backlog();
    }

    /// Follows the options and the free memory.
    pub(crate) fn fit_standby_backlog(&mut self) {
        let is_wanted = self.replication.backlog_use == BacklogUse::Standby
            && self.memory.guard.pressure() < Pressure::Out
            && !self.cluster.options().has_backlog_size(&self.config);
        let bytes = if is_wanted {
            let other_bytes = self.stats.memory.rss.saturating_sub(self.repl_stream.memory_bytes() as u64);
            standby_backlog_bytes(
                self.resources.memory_limit_bytes(),
                self.config.maxmemory.bytes(),
                other_bytes,
            )
        } else {
            0
        };
        self.repl_stream.set_extended_backlog_size(bytes);
    }
}

/// This memory does not count toward `maxmemory`, so it takes at most half of what the rest of the process,
/// which has `other_bytes`, leaves free.
fn standby_backlog_bytes(limit_bytes: u64, maxmemory_bytes: u64, other_bytes: u64) -> u64 {
    let memory_bytes = if maxmemory_bytes == 0 { limit_bytes } else { limit_bytes.min(maxmemory_bytes) };
    let free_bytes = (limit_bytes / 100 * WARNING_PERCENT).saturating_sub(other_bytes);
    MAX_BYTES.min(memory_bytes / MEMORY_DIVISOR).min(free_bytes / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_backlog_is_a_sixteenth_of_the_memory_and_yields_to_the_data() {
        let mib = |limit: u64, max: u64, other: u64| {
            standby_backlog_bytes(limit << 20, max << 20, other << 20) >> 20
        };
        assert_eq!([mib(64_000, 0, 100), mib(1600, 0, 100), mib(1600, 1200, 1250)], [256, 100, 75]);
        assert_eq!([mib(1600, 0, 1400), mib(1600, 0, 1500)], [20, 0]);
    }
}
