//! Hot-key tracking. A HOTKEYS session examines all commands or a random sample. Separately, while the
//! dashboard is open, the commands of a fraction of the event-loop iterations are sampled. Both use the slow
//! log's hook, so they cost nothing when off.

use super::top_k::{TopK, WeightedKey};
use aikv_sys::util::checksum::key_slot;
use aikv_sys::util::rng::Rng;

/// Sketch counters per reported key.
const COUNTERS_PER_KEY: usize = 8;
/// Number of counters in the dashboard's sketch.
const SAMPLE_COUNTERS: usize = 128;
/// Number of keys reported to the dashboard.
const SAMPLE_TOP_KEYS: usize = 10;
/// Interval at which the dashboard's weights are halved.
const DECAY_INTERVAL_MS: u64 = 15_000;

/// The options of HOTKEYS START.
#[derive(Clone, Debug, Default)]
pub struct HotkeysOptions {
    /// Whether to track CPU time per key.
    pub cpu: bool,
    /// Whether to track network bytes per key.
    pub net: bool,
    /// Number of keys to report.
    pub count: usize,
    /// The session stops after this time. 0 means no limit.
    pub duration_s: u64,
    /// Sampling ratio: one in this many commands is examined.
    pub sample: u64,
    /// The hash slots to track, sorted. Empty means all.
    pub slots: Vec<u16>,
}

/// The keys and cost of one executed command.
pub struct CommandUsage<'a> {
    pub db: usize,
    pub keys: &'a [&'a [u8]],
    /// Execution time.
    pub ns: u64,
    /// Size of the request plus the reply.
    pub bytes: u64,
}

/// A HOTKEYS tracking session and its results.
#[derive(Debug)]
pub struct HotkeysSession {
    pub options: HotkeysOptions,
    /// Start time, as Unix time in ms.
    pub started_ms: i64,
    started_mono_ms: u64,
    ended_ms: Option<u64>,
    /// User and system CPU time: the process total at the start while the session runs, and the session's
    /// usage after it has ended.
    cpu_us: (u64, u64),
    /// Total execution time of all commands.
    pub all_ns: u64,
    /// Total request and reply size of all commands.
    pub all_bytes: u64,
    /// Nanoseconds and bytes of the commands on the selected slots.
    pub selected: (u64, u64),
    /// Nanoseconds and bytes of the sampled commands on the selected slots.
    pub sampled: (u64, u64),
    by_ns: TopK,
    by_bytes: TopK,
    rng: Rng,
    /// Whether the command being recorded was selected for the sample.
    in_sample: bool,
}

impl HotkeysSession {
    /// Starts a session. `now_ms` is monotonic, and `cpu_us` is the user and system CPU time of the process.
    pub fn new(options: HotkeysOptions, wall_ms: i64, now_ms: u64, cpu_us: (u64, u64)) -> HotkeysSession {
        let capacity = (options.count * COUNTERS_PER_KEY).max(SAMPLE_COUNTERS);
        HotkeysSession {
            started_ms: wall_ms,
            started_mono_ms: now_ms,
            ended_ms: None,
            cpu_us,
            all_ns: 0,
            all_bytes: 0,
            selected: (0, 0),
            sampled: (0, 0),
            by_ns: TopK::new(capacity),
            by_bytes: TopK::new(capacity),
            rng: Rng::from_seed(wall_ms as u64),
            in_sample: false,
            options,
        }
    }

    /// Returns true if the session is running. Ends it first if its duration has elapsed.
    pub fn is_active(&mut self, now_ms: u64, cpu_us: (u64, u64)) -> bool {
        let ends_ms = self.started_mono_ms + self.options.duration_s * 1000;
        if self.ended_ms.is_none() && self.options.duration_s > 0 && now_ms >= ends_ms {
            self.end(ends_ms, cpu_us);
        }
        self.ended_ms.is_none()
    }

    /// Ends the session and keeps its results.
    pub fn end(&mut self, now_ms: u64, cpu_us: (u64, u64)) {
        self.cpu_us = self.used_us(cpu_us);
        self.ended_ms = Some(now_ms);
    }

    /// Returns the user and system CPU time used during the session.
    pub fn used_us(&self, now: (u64, u64)) -> (u64, u64) {
        let since = |now: u64, then: u64| now.saturating_sub(then);
        match self.ended_ms {
            Some(_) => self.cpu_us,
            None => (since(now.0, self.cpu_us.0), since(now.1, self.cpu_us.1)),
        }
    }

    /// Returns how long the session has been running, or ran.
    pub fn duration_ms(&self, now_ms: u64) -> u64 {
        self.ended_ms.unwrap_or(now_ms).saturating_sub(self.started_mono_ms)
    }

    fn record(&mut self, usage: &CommandUsage<'_>) {
        let Some(first) = usage.keys.first() else { return };
        if !self.options.slots.is_empty() {
            if self.options.slots.binary_search(&key_slot(first)).is_err() {
                return;
            }
            let add = |(ns, bytes): &mut (u64, u64)| (*ns, *bytes) = (*ns + usage.ns, *bytes + usage.bytes);
            add(&mut self.selected);
            if self.in_sample {
                add(&mut self.sampled);
            }
        }
        if !self.in_sample {
            return;
        }
        let share = |all: u64| all * self.options.sample / usage.keys.len() as u64;
        let (ns, bytes) = (share(usage.ns), share(usage.bytes));
        for key in usage.keys {
            if self.options.cpu {
                self.by_ns.add(usage.db, key, ns);
            }
            if self.options.net {
                self.by_bytes.add(usage.db, key, bytes);
            }
        }
    }

    /// Returns the top keys by execution time in nanoseconds.
    pub fn by_ns(&self) -> Vec<WeightedKey> {
        self.by_ns.top(self.options.count)
    }

    /// Returns the top keys by network bytes.
    pub fn by_bytes(&self) -> Vec<WeightedKey> {
        self.by_bytes.top(self.options.count)
    }

    /// Returns the bytes attributed to all keys together.
    pub fn key_bytes(&self) -> u64 {
        self.by_bytes.total
    }
}

/// Hot-key state: the HOTKEYS session and the dashboard's sampling.
#[derive(Debug, Default)]
pub struct HotKeys {
    /// The current or most recent HOTKEYS session.
    pub session: Option<HotkeysSession>,
    /// The keys sampled for the dashboard. `None` while sampling is off.
    samples: Option<TopK>,
    decayed_ms: u64,
    /// Whether a session is running, and so needs every command.
    pub tracking: bool,
}

impl HotKeys {
    /// Returns true while sampling for the dashboard is on.
    #[inline]
    pub fn is_sampling(&self) -> bool {
        self.samples.is_some()
    }

    /// Turns sampling for the dashboard on or off. While it is on, also applies the periodic decay.
    pub fn set_sampling(&mut self, on: bool, now_ms: u64) {
        match (on, &mut self.samples) {
            (false, samples) => *samples = None,
            (true, None) => (self.samples, self.decayed_ms) = (Some(TopK::new(SAMPLE_COUNTERS)), now_ms),
            (true, Some(samples)) if now_ms.saturating_sub(self.decayed_ms) >= DECAY_INTERVAL_MS => {
                samples.decay();
                self.decayed_ms = now_ms;
            }
            _ => {}
        }
    }

    /// Counts a command. Returns true if the caller must also pass its keys to `record_keys`.
    pub fn count(&mut self, ns: u64, bytes: u64, now_ms: u64) -> bool {
        let Some(session) = self.session.as_mut().filter(|_| self.tracking) else {
            return self.is_sampling();
        };
        session.all_ns += ns;
        session.all_bytes += bytes;
        session.in_sample = session.options.sample == 1 || session.rng.below(session.options.sample) == 0;
        // Only stop counting here. `is_active` records the end of the session.
        let max_duration_ms = session.options.duration_s * 1000;
        self.tracking = max_duration_ms == 0 || session.duration_ms(now_ms) < max_duration_ms;
        session.in_sample || !session.options.slots.is_empty() || self.samples.is_some()
    }

    /// Records the keys of the command that was just counted.
    pub fn record_keys(&mut self, usage: &CommandUsage<'_>) {
        if let Some(samples) = &mut self.samples {
            usage.keys.iter().for_each(|key| samples.add(usage.db, key, SAMPLE_WEIGHT));
        }
        if let Some(session) = self.session.as_mut().filter(|_| self.tracking) {
            session.record(usage);
        }
    }

    /// Returns the hottest recently sampled keys, each with its share of key accesses in percent.
    pub fn hottest(&self) -> Vec<(WeightedKey, f64)> {
        let Some(samples) = &self.samples else { return Vec::new() };
        let share = |entry: WeightedKey| {
            let percent = entry.weight as f64 * 100.0 / samples.total.max(1) as f64;
            (entry, percent)
        };
        samples.top(SAMPLE_TOP_KEYS).into_iter().map(share).collect()
    }
}

/// The weight of one sample. It is large so that it survives several halvings in integer arithmetic.
const SAMPLE_WEIGHT: u64 = 256;
