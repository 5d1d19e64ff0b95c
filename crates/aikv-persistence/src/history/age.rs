//! Decides when a log is replaced for its age. The history keeps that log for the same time again, so deleted
//! data leaves the disk within twice `history-max-age`.

use aikv_config::Config;
use aikv_db::keyspace::Keyspace;
use aikv_sys::clock::UnixMs;

/// A server is early by up to this many thousandths of the age. The nodes of a cluster have the same writes,
/// and would otherwise all take their snapshots at once.
const MAX_LEAD_PERMILLE: i64 = 100;

/// The age at which one server replaces its log.
#[derive(Clone, Copy)]
pub struct AgeLimit {
    ms: i64,
}

impl AgeLimit {
    /// Returns `None` if logs are not replaced for their age. The random `run_id` decides the lead.
    pub fn of(config: &Config, run_id: &str) -> Option<AgeLimit> {
        let random = run_id.get(..4).and_then(|hex| i64::from_str_radix(hex, 16).ok()).unwrap_or(0);
        let permille = 1000 - random % (MAX_LEAD_PERMILLE + 1);
        config.has_own_rewrites().then(|| AgeLimit { ms: i64::from(config.history_max_age) * permille })
    }

    /// Returns true if the limit has passed between `since` and `now`.
    pub fn has_passed(self, since: UnixMs, now: UnixMs) -> bool {
        now.ms_since(since) >= self.ms
    }
}

/// The time of the oldest change of the dataset in a log. Other records, such as a PING, do not count.
#[derive(Default)]
pub struct LogAge {
    /// The last result of [`count_changes`].
    changes: u64,
    /// `None` while the log has no change.
    oldest: Option<UnixMs>,
    /// Like `oldest`, for the log that follows the base which is being written.
    oldest_after_base: Option<UnixMs>,
}

/// Expiry and eviction do not raise the dirty counter.
fn count_changes(keyspace: &Keyspace) -> u64 {
    keyspace.changes.dirty() + keyspace.stats.expired + keyspace.stats.expired_fields + keyspace.stats.evicted
}

impl LogAge {
    /// Starts with a loaded log, whose `oldest` change is `None` if it is empty.
    pub fn loaded(keyspace: &Keyspace, oldest: Option<UnixMs>) -> LogAge {
        LogAge { changes: count_changes(keyspace), oldest, oldest_after_base: None }
    }

    /// Gives the changes since the last call the time `at`. No time stays later than `at`, so a clock that is
    /// set back postpones nothing by more than the limit.
    pub fn record_changes(&mut self, keyspace: &Keyspace, at: UnixMs) {
        let changes = count_changes(keyspace);
        let has_changed = std::mem::replace(&mut self.changes, changes) != changes;
        for oldest in [&mut self.oldest, &mut self.oldest_after_base] {
            *oldest = oldest.map(|time| time.min(at)).or(has_changed.then_some(at));
        }
    }

    /// Records the start of a rewrite or snapshot, which can still fail.
    pub fn record_base_start(&mut self, keyspace: &Keyspace, now: UnixMs) {
        self.record_changes(keyspace, now);
        self.oldest_after_base = None;
    }

    /// Records that the last base has replaced the log before it.
    pub fn record_base_stored(&mut self) {
        self.oldest = self.oldest_after_base;
    }

    /// Returns true if the log must be replaced.
    pub fn is_over(&self, limit: AgeLimit, now: UnixMs) -> bool {
        self.oldest.is_some_and(|oldest| limit.has_passed(oldest, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_config::Defaults;

    #[test]
    fn limit_differs_between_servers_and_needs_automatic_rewrites_and_own_defaults() {
        let limit_ms = |config: &Config, run_id| AgeLimit::of(config, run_id).map(|limit| limit.ms);
        let mut config = Config::with_defaults(Defaults::Aikv);
        assert_eq!(["0000", "0064"].map(|id| limit_ms(&config, id)), [Some(86_400_000), Some(77_760_000)]);
        config.auto_aof_rewrite_percentage = 0;
        assert_eq!(limit_ms(&config, "0000"), None);
        assert_eq!(limit_ms(&Config::with_defaults(Defaults::Redis), "0000"), None);
    }
}
