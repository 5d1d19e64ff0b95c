//! Hot-key tracking. A HOTKEYS session examines all commands or a random sample. Independently of any
//! session, the server samples keys while the dashboard is open, by examining the commands in some of the
//! event-loop iterations. Tracking costs nothing while it is off, because it needs no check of its own. The
//! server already compares the duration of each command with an internal threshold, to find candidates for
//! the slow log. To see every command, tracking lowers that threshold to 0.

use super::top_k::{TopK, WeightedKey};
use aikv_sys::clock::{MonoMs, Now, UnixMs};
use aikv_sys::util::hash_slot::key_slot;
use aikv_sys::util::rng::Rng;

/// Number of counters in a session's `TopK` sketch for each key that the session reports.
const COUNTERS_PER_KEY: usize = 8;
/// Number of counters in the dashboard's sketch.
const SAMPLE_COUNTERS: usize = 128;
/// Number of keys reported to the dashboard.
const SAMPLE_TOP_KEYS: usize = 10;
/// A key with fewer recent samples than this may have been picked by chance, and is not reported.
const MIN_SAMPLES: u64 = 5;
/// On average, the dashboard samples one in this many event-loop iterations.
const SAMPLE_INTERVAL_ITERATIONS: u64 = 32;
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
    /// The index of the database on which the command ran.
    pub db: usize,
    /// The command's key arguments.
    pub keys: &'a [&'a [u8]],
    /// Execution time.
    pub ns: u64,
    /// Size of the request plus the reply.
    pub bytes: u64,
}

/// The total cost of a set of commands.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommandCost {
    /// Execution time.
    pub ns: u64,
    /// Size of the requests plus the replies.
    pub bytes: u64,
}

impl CommandCost {
    fn add(&mut self, ns: u64, bytes: u64) {
        self.ns += ns;
        self.bytes += bytes;
    }
}

/// The running totals of a HOTKEYS session.
#[derive(Clone, Copy, Debug, Default)]
pub struct SessionTotals {
    /// All commands, on any slot.
    pub all: CommandCost,
    /// The commands on the selected slots.
    pub selected: CommandCost,
    /// The sampled commands on the selected slots.
    pub sampled: CommandCost,
}

/// CPU time of the process.
#[derive(Clone, Copy, Debug)]
pub struct CpuTime {
    /// Time spent in user mode.
    pub user_us: u64,
    /// Time spent in the kernel.
    pub sys_us: u64,
}

/// A HOTKEYS tracking session and its results.
#[derive(Debug)]
pub struct HotkeysSession {
    options: HotkeysOptions,
    started_unix: UnixMs,
    started: MonoMs,
    ended: Option<MonoMs>,
    /// While the session runs, this field holds a baseline: the CPU time that the process had used before the
    /// session started. After the session ends, the field holds the CPU time used during the session.
    cpu_time: CpuTime,
    totals: SessionTotals,
    by_ns: TopK,
    by_bytes: TopK,
    rng: Rng,
    /// Whether the command being recorded was selected for the sample.
    in_sample: bool,
}

impl HotkeysSession {
    fn new(options: HotkeysOptions, now: Now, cpu_time: CpuTime) -> HotkeysSession {
        let capacity = (options.count * COUNTERS_PER_KEY).max(SAMPLE_COUNTERS);
        HotkeysSession {
            started_unix: now.unix(),
            started: now.mono(),
            ended: None,
            cpu_time,
            totals: SessionTotals::default(),
            by_ns: TopK::new(capacity),
            by_bytes: TopK::new(capacity),
            rng: Rng::from_seed(now.wall_ms as u64),
            in_sample: false,
            options,
        }
    }

    /// Returns the options of HOTKEYS START.
    pub fn options(&self) -> &HotkeysOptions {
        &self.options
    }

    /// Returns when the session started.
    pub fn start_time(&self) -> UnixMs {
        self.started_unix
    }

    /// Returns the cost of the commands so far.
    pub fn totals(&self) -> SessionTotals {
        self.totals
    }

    /// Returns true if the session is running. Ends it first if its duration has elapsed.
    fn is_active(&mut self, now: MonoMs, cpu_time: CpuTime) -> bool {
        let deadline = self.started.plus_ms(self.options.duration_s * 1000);
        if self.ended.is_none() && self.options.duration_s > 0 && now >= deadline {
            self.end(deadline, cpu_time);
        }
        self.ended.is_none()
    }

    /// Ends the session and keeps its results.
    fn end(&mut self, now: MonoMs, cpu_time: CpuTime) {
        self.cpu_time = self.cpu_time_used(cpu_time);
        self.ended = Some(now);
    }

    /// Returns the CPU time used during the session, given the current total of the process.
    pub fn cpu_time_used(&self, current: CpuTime) -> CpuTime {
        if self.ended.is_some() {
            return self.cpu_time;
        }
        CpuTime {
            user_us: current.user_us.saturating_sub(self.cpu_time.user_us),
            sys_us: current.sys_us.saturating_sub(self.cpu_time.sys_us),
        }
    }

    /// Returns how long the session has been running, or ran.
    pub fn duration_ms(&self, now: MonoMs) -> u64 {
        self.ended.unwrap_or(now).ms_since(self.started)
    }

    fn record(&mut self, usage: &CommandUsage<'_>) {
        let Some(first) = usage.keys.first() else { return };
        if !self.options.slots.is_empty() {
            if self.options.slots.binary_search(&key_slot(first)).is_err() {
                return;
            }
            self.totals.selected.add(usage.ns, usage.bytes);
            if self.in_sample {
                self.totals.sampled.add(usage.ns, usage.bytes);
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
        self.by_bytes.total()
    }
}

/// Hot-key state: the HOTKEYS session and the dashboard's sampling.
#[derive(Debug, Default)]
pub struct HotKeys {
    /// The current or most recent HOTKEYS session.
    session: Option<HotkeysSession>,
    /// The keys sampled for the dashboard. `None` while sampling is off.
    samples: Option<TopK>,
    last_decay: MonoMs,
    /// Whether the dashboard samples the current event-loop iteration. Slow commands are reported in every
    /// iteration, so counting all reported commands would overstate their keys.
    is_iteration_sampled: bool,
    /// Whether a session is running, and so needs every command.
    tracking: bool,
}

impl HotKeys {
    /// Returns true while a HOTKEYS session needs every command.
    #[inline]
    pub fn is_tracking(&self) -> bool {
        self.tracking
    }

    /// Returns the current or most recent session.
    pub fn session(&self) -> Option<&HotkeysSession> {
        self.session.as_ref()
    }

    /// Returns true if a session is running. Ends it first if its duration has elapsed.
    pub fn has_active_session(&mut self, now: MonoMs, cpu_time: CpuTime) -> bool {
        self.session.as_mut().is_some_and(|session| session.is_active(now, cpu_time))
    }

    /// Starts a session and discards the results of the previous one.
    pub fn start_session(&mut self, options: HotkeysOptions, now: Now, cpu_time: CpuTime) {
        self.session = Some(HotkeysSession::new(options, now, cpu_time));
        self.tracking = true;
    }

    /// Stops tracking and keeps the results. Returns false if no session was running.
    pub fn stop_session(&mut self, now: MonoMs, cpu_time: CpuTime) -> bool {
        self.tracking = false;
        let was_active = self.has_active_session(now, cpu_time);
        if was_active && let Some(session) = &mut self.session {
            session.end(now, cpu_time);
        }
        was_active
    }

    /// Discards the results of a session that has ended.
    pub fn discard_session(&mut self) {
        self.session = None;
    }

    /// Returns true while sampling for the dashboard is on.
    #[inline]
    pub fn is_sampling(&self) -> bool {
        self.samples.is_some()
    }

    /// Decides whether to sample the next iteration. The choice is random, because a fixed interval would
    /// always hit the same keys of a client that repeats a sequence of commands.
    pub fn begin_iteration(&mut self, iteration: u64) {
        self.is_iteration_sampled = Rng::from_seed(iteration).below(SAMPLE_INTERVAL_ITERATIONS) == 0;
    }

    /// Returns true during a HOTKEYS session, and in an iteration that the dashboard samples. The server's
    /// slow-command threshold depends on this value, and must be recomputed when the value changes.
    #[inline]
    pub fn needs_all_commands(&self) -> bool {
        self.tracking || self.is_iteration_sampled
    }

    /// Turns sampling for the dashboard on or off. While it is on, also applies the periodic decay.
    pub fn set_sampling(&mut self, on: bool, now: MonoMs) {
        match (on, &mut self.samples) {
            (false, samples) => (*samples, self.is_iteration_sampled) = (None, false),
            (true, None) => {
                self.samples = Some(TopK::new(SAMPLE_COUNTERS));
                self.last_decay = now;
            }
            (true, Some(samples)) if now.ms_since(self.last_decay) >= DECAY_INTERVAL_MS => {
                samples.decay();
                self.last_decay = now;
            }
            _ => {}
        }
    }

    /// Counts a command. Returns true if the caller must also pass its keys to `record_keys`.
    pub fn count(&mut self, ns: u64, bytes: u64, now: MonoMs) -> bool {
        let Some(session) = self.session.as_mut().filter(|_| self.tracking) else {
            return self.is_iteration_sampled;
        };
        session.totals.all.add(ns, bytes);
        session.in_sample = session.options.sample == 1 || session.rng.below(session.options.sample) == 0;
        // If the session has run for its full duration, stop counting, but do not mark the session as ended.
        // `is_active` does that later.
        let max_duration_ms = session.options.duration_s * 1000;
        self.tracking = max_duration_ms == 0 || session.duration_ms(now) < max_duration_ms;
        session.in_sample || !session.options.slots.is_empty() || self.is_iteration_sampled
    }

    /// Records the keys of the command that was just counted.
    pub fn record_keys(&mut self, usage: &CommandUsage<'_>) {
        if let Some(samples) = self.samples.as_mut().filter(|_| self.is_iteration_sampled) {
            for key in usage.keys {
                samples.add(usage.db, key, SAMPLE_WEIGHT);
            }
        }
        if let Some(session) = self.session.as_mut().filter(|_| self.tracking) {
            session.record(usage);
        }
    }

    /// Returns the hottest recently sampled keys, each with its share of key accesses in percent.
    pub fn hottest(&self) -> Vec<(WeightedKey, f64)> {
        let Some(samples) = &self.samples else { return Vec::new() };
        let share = |entry: WeightedKey| {
            let percent = entry.weight as f64 * 100.0 / samples.total().max(1) as f64;
            (entry, percent)
        };
        let is_hot = |entry: &WeightedKey| entry.weight - entry.inherited >= MIN_SAMPLES * SAMPLE_WEIGHT;
        samples.top(SAMPLE_TOP_KEYS).into_iter().filter(is_hot).map(share).collect()
    }
}

/// The weight of one sample. It is large so that it survives several halvings in integer arithmetic.
const SAMPLE_WEIGHT: u64 = 256;
