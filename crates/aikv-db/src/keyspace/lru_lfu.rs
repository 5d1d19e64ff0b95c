//! The 24-bit LRU or LFU field of an entry. Under LRU, it holds the time of the last access, in seconds.
//! Under LRM (least recently modified), it holds the time of the last modification. Under LFU, it holds a
//! time in minutes and a logarithmic counter. The semantics, including `lfu-log-factor` and `lfu-decay-time`,
//! are those of Redis. Under the `*-hits` policies, it holds a count and the time of the last access.

use super::Keyspace;
use aikv_config::{Config, MaxmemoryPolicy};
use aikv_sys::clock::MonoMs;
use aikv_sys::util::rng::Rng;

/// Maximum value of the LRU clock, after which it wraps around.
const LRU_CLOCK_MAX: u32 = (1 << 24) - 1;
/// Initial LFU counter, so that a new key is not evicted first (`LFU_INIT_VAL` in Redis).
const LFU_INIT: u32 = 5;
/// The `*-hits` policies keep the low bits of the LRU clock, so idle times survive a switch from LRU.
const HITS_CLOCK_BITS: u32 = 20;
const HITS_CLOCK_MAX: u32 = (1 << HITS_CLOCK_BITS) - 1;
const HITS_COUNT_MAX: u32 = LRU_CLOCK_MAX >> HITS_CLOCK_BITS;
/// About 6 days. Longer idle times are reset to this one before their clock wraps around.
const HITS_IDLE_SECONDS_MAX: u32 = HITS_CLOCK_MAX / 2;
/// The fixed-point scale of the idle time per hit.
const HITS_SCALE: u64 = 256;
/// The pause between two passes of a [`ClockSweep`].
const SWEEP_INTERVAL_MS: u64 = 86_400_000;
/// At ten slices per second, a sweep can visit over 800 million keys per day.
const SWEEP_SLICE_KEYS: usize = 1000;

/// The meaning of an entry's LRU or LFU field. Derived from `maxmemory-policy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessPolicy {
    /// Time of the last access, in seconds.
    Lru,
    /// Time of the last modification, in seconds.
    Lrm,
    /// Time of the last access, and the number of different seconds in which the key was accessed.
    Hits,
    /// Access frequency with decay.
    Lfu {
        /// `lfu-log-factor`. A higher value makes the counter grow more slowly.
        log_factor: u32,
        /// `lfu-decay-time`: minutes per decrement of the counter. 0 disables decay.
        decay_minutes: u32,
    },
}

impl AccessPolicy {
    /// Derives the policy from `maxmemory-policy` and the `lfu-*` options.
    pub fn from_config(config: &Config) -> AccessPolicy {
        match config.maxmemory_policy {
            MaxmemoryPolicy::AllkeysLfu | MaxmemoryPolicy::VolatileLfu => {
                AccessPolicy::Lfu { log_factor: config.lfu_log_factor, decay_minutes: config.lfu_decay_time }
            }
            MaxmemoryPolicy::AllkeysLrm | MaxmemoryPolicy::VolatileLrm => AccessPolicy::Lrm,
            MaxmemoryPolicy::AllkeysHits | MaxmemoryPolicy::VolatileHits => AccessPolicy::Hits,
            _ => AccessPolicy::Lru,
        }
    }
}

/// Computes and interprets the LRU or LFU field of entries for the current time and policy.
#[derive(Clone, Copy, Debug)]
pub struct AccessClock {
    /// Determines the meaning of the entries' field. Change it with [`AccessClock::set_policy`].
    pub policy: AccessPolicy,
    seconds: u32,
    /// The Unix time in minutes of the switch from another policy to LFU, or 0.
    lfu_since_minutes: u32,
}

impl AccessClock {
    /// Creates a clock set to `now_ms` (Unix time in ms).
    pub fn new(policy: AccessPolicy, now_ms: i64) -> Self {
        let mut clock = AccessClock { policy, seconds: 0, lfu_since_minutes: 0 };
        clock.set_now(now_ms);
        clock
    }

    /// Switches to `policy`. The fields of the entries stay as they are.
    pub fn set_policy(&mut self, policy: AccessPolicy) {
        let is_lfu = |policy| matches!(policy, AccessPolicy::Lfu { .. });
        if is_lfu(policy) && !is_lfu(self.policy) {
            self.lfu_since_minutes = self.seconds / 60;
        }
        self.policy = policy;
    }

    /// Sets the current time (Unix time in ms).
    #[inline]
    pub(crate) fn set_now(&mut self, now_ms: i64) {
        self.seconds = (now_ms / 1000) as u32;
    }

    /// Returns the current LRU clock (`lru_clock` in INFO).
    pub fn lru(&self) -> u32 {
        self.seconds & LRU_CLOCK_MAX
    }

    fn minutes(&self) -> u32 {
        (self.seconds / 60) & 0xffff
    }

    /// Returns the field value for a new entry.
    #[inline]
    pub fn initial(&self) -> u32 {
        match self.policy {
            AccessPolicy::Lru | AccessPolicy::Lrm => self.lru(),
            AccessPolicy::Hits => self.encode_hits(1, 0),
            AccessPolicy::Lfu { .. } => self.minutes() << 8 | LFU_INIT,
        }
    }

    /// Returns the new field value for an entry that is being modified.
    #[inline]
    pub(crate) fn after_write(&self, old: u32, rng: &mut Rng) -> u32 {
        match self.policy {
            AccessPolicy::Lru | AccessPolicy::Lrm => self.lru(),
            AccessPolicy::Hits => self.hits_after_access(old),
            AccessPolicy::Lfu { log_factor, .. } => self.lfu_after_access(old, log_factor, rng),
        }
    }

    /// Returns the new field value for an entry that is being read.
    #[inline]
    pub(crate) fn after_read(&self, old: u32, rng: &mut Rng) -> u32 {
        match self.policy {
            AccessPolicy::Lru => self.lru(),
            AccessPolicy::Lrm => old,
            AccessPolicy::Hits => self.hits_after_access(old),
            AccessPolicy::Lfu { log_factor, .. } => self.lfu_after_access(old, log_factor, rng),
        }
    }

    #[inline]
    fn lfu_after_access(&self, old: u32, log_factor: u32, rng: &mut Rng) -> u32 {
        self.minutes() << 8 | increment(self.frequency(old), log_factor, rng)
    }

    /// A burst of accesses within one second says little about the future, so it counts once.
    #[inline]
    fn hits_after_access(&self, old: u32) -> u32 {
        let is_new_second = (old ^ self.seconds) & HITS_CLOCK_MAX != 0;
        if is_new_second { self.encode_hits((hit_count(old) + 1).min(HITS_COUNT_MAX), 0) } else { old }
    }

    #[inline]
    fn encode_hits(&self, count: u32, idle_seconds: u32) -> u32 {
        let accessed = self.seconds.wrapping_sub(idle_seconds.min(HITS_IDLE_SECONDS_MAX));
        count << HITS_CLOCK_BITS | accessed & HITS_CLOCK_MAX
    }

    /// Returns a replacement for a field value whose time will wrap around, or `None` if none is needed.
    fn clamped(&self, clock: u32) -> Option<u32> {
        (self.policy == AccessPolicy::Hits && self.idle_seconds(clock) > HITS_IDLE_SECONDS_MAX)
            .then(|| self.encode_hits(hit_count(clock), HITS_IDLE_SECONDS_MAX))
    }

    /// Returns the idle time of an entry (OBJECT IDLETIME).
    pub fn idle_seconds(&self, clock: u32) -> u32 {
        let max = if self.policy == AccessPolicy::Hits { HITS_CLOCK_MAX } else { LRU_CLOCK_MAX };
        self.lru().wrapping_sub(clock) & max
    }

    /// Returns true if the field proves that its entry was not accessed in the last `seconds` or so.
    pub(super) fn is_unread_for(&self, clock: u32, seconds: u32) -> bool {
        self.records_read_times() && self.idle_seconds(clock) >= seconds
    }

    /// Returns true if the field proves that its entry was accessed in the last `seconds` or so.
    pub(super) fn was_read_within(&self, clock: u32, seconds: u32) -> bool {
        self.records_read_times() && self.idle_seconds(clock) < seconds
    }

    fn records_read_times(&self) -> bool {
        matches!(self.policy, AccessPolicy::Lru | AccessPolicy::Hits)
    }

    /// Returns the LFU counter of an entry after decay (OBJECT FREQ).
    pub fn frequency(&self, clock: u32) -> u32 {
        let mut counter = clock & 0xff;
        let AccessPolicy::Lfu { decay_minutes, .. } = self.policy else { return counter };
        let mut elapsed = self.minutes().wrapping_sub(clock >> 8) & 0xffff;
        if elapsed > (self.seconds / 60).saturating_sub(self.lfu_since_minutes) {
            // The field predates the switch, so it holds the time of an access. Treat that as the first one.
            (counter, elapsed) = (LFU_INIT, (self.seconds.wrapping_sub(clock) & HITS_CLOCK_MAX) / 60);
        }
        let periods = elapsed.checked_div(decay_minutes).unwrap_or(0);
        counter.saturating_sub(periods)
    }

    /// Returns the eviction score of an entry. Entries with higher scores are evicted first.
    pub(crate) fn idleness(&self, clock: u32) -> u64 {
        match self.policy {
            AccessPolicy::Lru | AccessPolicy::Lrm => u64::from(self.idle_seconds(clock)),
            AccessPolicy::Hits => {
                let idle_seconds = self.idle_seconds(clock).min(HITS_IDLE_SECONDS_MAX);
                u64::from(idle_seconds + 1) * HITS_SCALE / u64::from(hit_count(clock))
            }
            AccessPolicy::Lfu { .. } => u64::from(255 - self.frequency(clock)),
        }
    }

    /// Returns the field value for an entry restored with an idle time.
    pub fn encode_idle_seconds(&self, seconds: u32) -> u32 {
        match self.policy {
            AccessPolicy::Hits => self.encode_hits(1, seconds),
            _ => self.lru().wrapping_sub(seconds) & LRU_CLOCK_MAX,
        }
    }

    /// Returns the field value for an entry restored with an LFU counter.
    pub fn encode_frequency(&self, counter: u8) -> u32 {
        self.minutes() << 8 | u32::from(counter)
    }
}

/// A daily pass over all keys under the `*-hits` policies, which limits their idle times. The clock of a key
/// that no pass visits for 6 days can wrap around.
#[derive(Default)]
pub struct ClockSweep {
    /// When the current or the next pass is due.
    due_at: MonoMs,
    db: usize,
    cursor: u64,
}

impl ClockSweep {
    /// Returns true if [`ClockSweep::run_slice`] should be called.
    pub fn is_due(&self, keyspace: &Keyspace, now: MonoMs) -> bool {
        // Each change would make the kernel copy a page, but one fork may follow another forever.
        let delay_ms = if keyspace.has_fork_child { SWEEP_INTERVAL_MS } else { 0 };
        keyspace.access.policy == AccessPolicy::Hits && now >= self.due_at.plus_ms(delay_ms)
    }

    /// Visits the next keys. Must run inside an execution unit, which sets the time of the keyspace.
    pub fn run_slice(&mut self, keyspace: &mut Keyspace, now: MonoMs) {
        let (access, mut work) = (keyspace.access, 0);
        while work < SWEEP_SLICE_KEYS && self.db < keyspace.databases() {
            self.cursor = keyspace.db_mut(self.db).step_with(self.cursor, |table, at| {
                table.scan_pinned(at, SWEEP_SLICE_KEYS - work, &mut |mut entry| {
                    work += 1;
                    if let Some(clock) = access.clamped(entry.clock()) {
                        entry.set_clock(clock);
                    }
                })
            });
            work += 1;
            self.db += usize::from(self.cursor == 0);
        }
        if self.db >= keyspace.databases() {
            *self = ClockSweep { due_at: now.plus_ms(SWEEP_INTERVAL_MS), db: 0, cursor: 0 };
        }
    }
}

/// A field that another policy wrote can have a count of 0.
#[inline]
fn hit_count(clock: u32) -> u32 {
    (clock >> HITS_CLOCK_BITS).max(1)
}

/// Increments the counter with a probability that decreases as it grows (`LFULogIncr` in Redis).
fn increment(counter: u32, log_factor: u32, rng: &mut Rng) -> u32 {
    if counter >= 255 {
        return 255;
    }
    let base = f64::from(counter.saturating_sub(LFU_INIT));
    let p = 1.0 / (base * f64::from(log_factor) + 1.0);
    let r = (rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
    counter + u32::from(r < p)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_switch_to_lfu_old_keys_rank_by_their_last_access() {
        for (from, start_s) in [(AccessPolicy::Lru, 1_767_225_600), (AccessPolicy::Hits, 1_800_000_001)] {
            let mut access = AccessClock::new(from, start_s * 1000);
            let idle = access.initial();
            access.set_now((start_s + 180) * 1000);
            let busy = access.initial();
            access.set_policy(AccessPolicy::Lfu { log_factor: 10, decay_minutes: 1 });
            let used = access.after_read(busy, &mut Rng::from_seed(1));
            assert_eq!(
                [idle, busy, access.initial(), used].map(|clock| access.frequency(clock)),
                [2, 5, 5, 6]
            );
        }
    }

    #[test]
    fn hits_count_once_per_second_and_old_times_do_not_wrap() {
        let (mut access, mut rng) = (AccessClock::new(AccessPolicy::Hits, 0), Rng::from_seed(1));
        let mut clock = access.initial();
        for second in 0..20 {
            access.set_now(second * 1000);
            clock = access.after_write(access.after_read(clock, &mut rng), &mut rng);
            assert_eq!(i64::from(hit_count(clock)), (second + 1).min(15));
        }
        assert_eq!(access.idleness(clock), HITS_SCALE / 15);
        for day in 7..40 {
            access.set_now(day * 86_400_000);
            clock = access.clamped(clock).unwrap();
            assert_eq!((access.idle_seconds(clock), hit_count(clock)), (HITS_IDLE_SECONDS_MAX, 15));
        }
        assert_eq!(access.idle_seconds(access.encode_idle_seconds(77)), 77);
    }
}
