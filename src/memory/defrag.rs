//! Active defragmentation (`activedefrag`). Once per second, this module decides whether allocator
//! fragmentation justifies a pass over the data. It also sets the *effort*, which is the share of CPU time
//! that the pass may use. A pass moves keys and values, channel names and script bodies in time slices
//! between event loop iterations. `Defragger` decides which allocations to move, and `Keyspace::defrag_step`
//! traverses the data. No state is allocated while defragmentation is off.
//!
//! Slices run between commands, when no entry is borrowed. They do not run while a script is suspended. They
//! also do not run while a fork child exists, because the moves would trigger copy-on-write of all pages.
//! During a snapshot on a thread, they run only for a [`ForcedDefrag`].

use super::forced_defrag::ForcedDefrag;
use crate::scripting::cache::ScriptCache;
use aikv_clients::client::registry::Clients;
use aikv_clients::pubsub::{ChannelName, Pubsub, SubscriptionKind};
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_db::keyspace::Keyspace;
use aikv_db::keyspace::defrag::KeyspaceDefrag;
use aikv_sys::alloc;
use aikv_sys::alloc::headroom::MemoryGuard;
use aikv_sys::alloc::limit::fragmented_bytes;
use aikv_sys::clock::Clock;
use aikv_sys::defrag::Defragger;
use aikv_sys::log;

/// Maximum length of a time slice. Once slices have this length, a higher effort makes them more frequent
/// instead of longer.
const MAX_SLICE_NS: u64 = 2_000_000;
/// Minimum length of a time slice. Shorter slices would be inefficient, because starting a slice costs 50
/// microseconds. Once slices have this length, a lower effort makes them less frequent instead of shorter.
const MIN_SLICE_NS: u64 = 500_000;
/// Maximum length of a time slice during AOF loading. Slices can be longer then, because clients are already
/// waiting for the load, and event loop iterations are far apart. A forced pass must get its share of long
/// iterations too.
const MAX_URGENT_SLICE_NS: u64 = 20_000_000;
/// Interval between fragmentation checks.
const CHECK_INTERVAL_NS: u64 = 1_000_000_000;
/// Interval between fragmentation checks during AOF loading, which may finish within a second.
const LOADING_CHECK_INTERVAL_NS: u64 = 50_000_000;
/// Pause after a pass that moved almost nothing. Such a pass shows that the remaining allocations cannot be
/// moved.
const BACKOFF_NS: u64 = 10_000_000_000;
/// A pass that moved fewer allocations than this triggers the pause.
const BACKOFF_THRESHOLD: u64 = 100;
/// Channel names processed per step.
const NAMES_PER_STEP: usize = 32;
const KINDS: [SubscriptionKind; 3] =
    [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard];

/// The scheduling state and statistics of active defragmentation.
#[derive(Default)]
pub struct DefragState {
    /// Target CPU usage in percent, or 0 if no pass is running (`active_defrag_running` in INFO).
    pub cpu_percent: u32,
    /// Counters since startup or CONFIG RESETSTAT.
    pub stats: DefragStats,
    /// Monotonic time at which the current run started.
    running_since_ns: u64,
    /// Monotonic time at which the last slice started.
    last_slice_ns: u64,
    /// Monotonic time of the last fragmentation check. Set to a future time to delay the next check.
    last_check_ns: u64,
    pass: Option<Box<DefragPass>>,
    forced: ForcedDefrag,
}

/// The `active_defrag_*` counters of INFO.
#[derive(Clone, Copy, Debug, Default)]
pub struct DefragStats {
    /// Allocations moved.
    pub hits: u64,
    /// Allocations examined but not moved.
    pub misses: u64,
    /// Keys with at least one moved allocation.
    pub key_hits: u64,
    /// Keys with no moved allocation.
    pub key_misses: u64,
    /// Total duration of completed runs, in microseconds.
    total_us: u64,
}

/// The `active-defrag-*` options that determine the effort. Pairs are (lower, upper).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DefragSettings {
    ignore_bytes: u64,
    threshold: (u32, u32),
    cycle: (u32, u32),
}

/// The progress of a defrag pass over the keyspace, subscriptions and scripts.
pub(crate) struct DefragPass {
    pub defragger: Defragger,
    settings: DefragSettings,
    stage: DefragStage,
    keyspace: KeyspaceDefrag,
    started_ns: u64,
    hits_at_start: u64,
}

enum DefragStage {
    Keyspace,
    Subscriptions {
        /// Indexes of the clients that remain to be processed.
        client_indexes: Vec<ClientIndex>,
        kind: usize,
        /// The last name processed.
        after: Option<ChannelName>,
    },
    Scripts(usize),
}

/// Whether a defrag pass has more work after a step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DefragProgress {
    /// More steps remain.
    More,
    /// The pass is complete.
    Done,
}

impl DefragState {
    /// Returns the duration of the current run in microseconds, or 0 if defragmentation is not running.
    pub(crate) fn current_run_us(&self, now_ns: u64) -> u64 {
        if self.cpu_percent > 0 { now_ns.saturating_sub(self.running_since_ns) / 1000 } else { 0 }
    }

    /// Returns the total running time in microseconds, including the current run.
    pub(crate) fn total_run_us(&self, now_ns: u64) -> u64 {
        self.stats.total_us + self.current_run_us(now_ns)
    }

    /// Resets the statistics (CONFIG RESETSTAT).
    pub(super) fn reset_stats(&mut self, now_ns: u64) {
        self.stats = DefragStats::default();
        self.running_since_ns = now_ns;
        if let Some(pass) = &mut self.pass {
            pass.hits_at_start = 0;
        }
    }

    /// Returns the milliseconds until the next slice, or `None` if no pass is running.
    pub(crate) fn next_slice_in_ms(&self, now_ns: u64, hz: u32) -> Option<u64> {
        let due_ns = || self.last_slice_ns + period_ns(self.cpu_percent, hz);
        // Return at least 1 ms. Otherwise the event loop would spin while a slice is due but not allowed to
        // run.
        (self.cpu_percent > 0).then(|| (due_ns().saturating_sub(now_ns) / 1_000_000).max(1))
    }

    /// Returns true if [`DefragState::run`] may start a pass, or must drop the last pass and its pause
    /// because defragmentation was turned off.
    pub(crate) fn needs_polling(&self, config: &Config) -> bool {
        config.activedefrag || (self.pass.is_some() && !is_enabled(config))
    }

    fn set_cpu_percent(&mut self, cpu_percent: u32, now_ns: u64) {
        if self.cpu_percent == 0 {
            self.running_since_ns = now_ns;
        }
        if cpu_percent == 0 {
            self.stats.total_us = self.total_run_us(now_ns);
        }
        self.cpu_percent = cpu_percent;
    }
}

/// Returns the interval between slices for a target of `cpu_percent`.
fn period_ns(cpu_percent: u32, hz: u32) -> u64 {
    let of_slice = |slice_ns: u64| slice_ns * 100 / u64::from(cpu_percent.max(1));
    (1_000_000_000 / u64::from(hz.max(1))).clamp(of_slice(MIN_SLICE_NS), of_slice(MAX_SLICE_NS))
}

/// Returns the target CPU usage in percent. It rises linearly with fragmentation between the two thresholds,
/// as in `computeDefragCycles` in Redis.
fn effort(settings: &DefragSettings, fragmented_percent: f64) -> u32 {
    let ((lower, upper), (min_percent, max_percent)) = (settings.threshold, settings.cycle);
    let slope = (f64::from(max_percent) - f64::from(min_percent)) / (f64::from(upper) - f64::from(lower));
    let target = f64::from(min_percent) + (fragmented_percent - f64::from(lower)) * slope;
    // Equal thresholds produce NaN; use the maximum then. The maximum also wins if it is set below the
    // minimum.
    let target = if target.is_nan() { f64::from(max_percent) } else { target };
    target.max(f64::from(min_percent)).min(f64::from(max_percent)) as u32
}

/// The server state that active defragmentation borrows.
pub struct DefragCtx<'a> {
    pub keyspace: &'a mut Keyspace,
    /// Clients hold references to the names of their channels.
    pub clients: &'a mut Clients,
    /// Holds the other references to channel names.
    pub pubsub: &'a mut Pubsub,
    /// Holds the script bodies.
    pub scripts: &'a mut ScriptCache,
    pub config: &'a Config,
    pub clock: &'a Clock,
}

/// Other activity in the process that affects active defragmentation.
#[derive(Clone, Copy, Debug)]
pub struct DefragConditions {
    /// A snapshot is being written.
    pub has_child: bool,
    /// That snapshot's process shares the memory pages.
    pub has_fork: bool,
    /// The AOF is being loaded.
    pub is_loading_aof: bool,
}

/// Values that become cold leave holes between the hot ones. Without defragmentation, RSS would grow.
fn is_enabled(config: &Config) -> bool {
    config.activedefrag || config.has_cold_values()
}

impl DefragSettings {
    /// With `activedefrag`, the `active-defrag-*` options apply instead, but cannot ignore more bytes.
    const FOR_COLD_VALUES: DefragSettings =
        DefragSettings { ignore_bytes: 2 << 20, threshold: (8, 30), cycle: (2, 25) };

    fn from_config(config: &Config) -> DefragSettings {
        if !config.activedefrag {
            return DefragSettings::FOR_COLD_VALUES;
        }
        let max_ignored_bytes =
            if config.has_cold_values() { DefragSettings::FOR_COLD_VALUES.ignore_bytes } else { u64::MAX };
        DefragSettings {
            ignore_bytes: config.active_defrag_ignore_bytes.min(max_ignored_bytes),
            threshold: (config.active_defrag_threshold_lower, config.active_defrag_threshold_upper),
            cycle: (config.active_defrag_cycle_min, config.active_defrag_cycle_max),
        }
    }
}

impl DefragState {
    /// Starts or adjusts a forced pass after the guard has measured.
    pub(crate) fn follow_guard(&mut self, guard: &MemoryGuard, config: &Config, now_ns: u64) {
        let was_running = self.is_forced();
        match guard.usage().map(|usage| usage.margin()) {
            Some(margin) => self.forced.update(guard.background_pressure(), margin, now_ns, fragmented_bytes),
            None => self.forced = ForcedDefrag::Idle,
        }
        let Some(cpu_percent) = self.forced.cpu_percent() else { return };
        if !was_running {
            // The rest of a running pass would not show what a whole pass gains.
            let pass = DefragPass::new(Defragger::default(), config, now_ns);
            self.pass = Some(Box::new(DefragPass { hits_at_start: self.stats.hits, ..pass }));
            self.last_slice_ns = now_ns.saturating_sub(period_ns(cpu_percent, config.hz));
        }
        self.set_cpu_percent(cpu_percent, now_ns);
    }

    pub(crate) fn is_forced(&self) -> bool {
        self.forced.cpu_percent().is_some()
    }

    /// Runs a time slice if one is due and returns its duration in ms.
    pub fn run(&mut self, ctx: &mut DefragCtx<'_>, conditions: DefragConditions) -> Option<u64> {
        let now_ns = ctx.clock.mono_ns();
        let is_forced = self.is_forced();
        if !is_enabled(ctx.config) && !is_forced {
            self.set_cpu_percent(0, now_ns);
            self.pass = None;
            self.last_check_ns = 0;
            return None;
        }
        let elapsed_ns = now_ns.saturating_sub(self.last_slice_ns);
        if elapsed_ns < period_ns(self.cpu_percent, ctx.config.hz) {
            return None;
        }
        self.last_slice_ns = now_ns;
        if conditions.has_fork || (conditions.has_child && !is_forced) {
            return None;
        }
        self.update_effort(ctx.config, conditions, now_ns);
        if self.cpu_percent == 0 {
            return None;
        }
        let max_slice_ns =
            if conditions.is_loading_aof || is_forced { MAX_URGENT_SLICE_NS } else { MAX_SLICE_NS };
        // A slice that starts late runs longer, so that the pass still reaches its target CPU usage.
        let share_ns = elapsed_ns.min(CHECK_INTERVAL_NS) * u64::from(self.cpu_percent) / 100;
        self.run_slice(ctx, conditions, now_ns, share_ns.min(max_slice_ns))
    }

    /// Decides whether to start a pass, and sets the effort. This check runs once per second and whenever the
    /// options change. A running pass lowers fragmentation, which would in turn lower its effort. To prevent
    /// that, the effort can decrease during a pass only if the options change.
    fn update_effort(&mut self, config: &Config, conditions: DefragConditions, now_ns: u64) {
        if !is_enabled(config) || self.forced.cpu_percent().is_some() {
            return;
        }
        let settings = DefragSettings::from_config(config);
        let changed = self.pass.as_ref().is_some_and(|pass| pass.settings != settings);
        let period_ns = if conditions.is_loading_aof { LOADING_CHECK_INTERVAL_NS } else { CHECK_INTERVAL_NS };
        if !changed && now_ns.saturating_sub(self.last_check_ns) < period_ns {
            return;
        }
        self.last_check_ns = now_ns;
        let stats = alloc::stats();
        let percent = stats.fragmented_percent();
        let pass =
            self.pass.get_or_insert_with(|| Box::new(DefragPass::new(Defragger::default(), config, now_ns)));
        pass.settings = settings;
        let fragmented =
            percent >= f64::from(settings.threshold.0) && stats.fragmented as u64 >= settings.ignore_bytes;
        if self.cpu_percent == 0 && !fragmented {
            return;
        }
        let effort = effort(&settings, percent);
        if effort > self.cpu_percent || changed {
            if self.cpu_percent == 0 {
                pass.started_ns = now_ns;
                pass.hits_at_start = self.stats.hits;
            }
            self.set_cpu_percent(effort, now_ns);
            log::debug!(
                "Active defragmentation: fragmentation {percent:.0}% ({} bytes), target CPU usage {effort}%",
                stats.fragmented
            );
        }
    }

    /// Moves allocations until the slice or the pass ends. Returns the elapsed time in ms.
    fn run_slice(
        &mut self,
        ctx: &mut DefragCtx<'_>,
        conditions: DefragConditions,
        start_ns: u64,
        length_ns: u64,
    ) -> Option<u64> {
        let mut pass = self.pass.take()?;
        pass.defragger.begin_slice();
        let fragmented_before = self.forced.cpu_percent().map(|_| fragmented_bytes());
        let step = loop {
            let step = pass.step(ctx);
            if step == DefragProgress::Done || ctx.clock.mono_ns() - start_ns >= length_ns {
                break step;
            }
        };
        if let Some(before) = fragmented_before {
            let after = fragmented_bytes();
            self.forced.record_gain(before.saturating_sub(after));
            if step == DefragProgress::Done {
                self.forced.finish_pass(ctx.clock.mono_ns(), after);
            }
        }
        pass.defragger.end_slice();
        let stats = &mut self.stats;
        stats.hits += std::mem::take(&mut pass.defragger.hits);
        stats.misses += std::mem::take(&mut pass.defragger.misses);
        stats.key_hits += std::mem::take(&mut pass.keyspace.key_hits);
        stats.key_misses += std::mem::take(&mut pass.keyspace.key_misses);
        let now_ns = ctx.clock.mono_ns();
        let slice_ms = (now_ns - start_ns) / 1_000_000;
        let (moved, ms) = (self.stats.hits - pass.hits_at_start, (now_ns - pass.started_ns) / 1_000_000);
        self.pass = Some(pass);
        if step == DefragProgress::Done {
            log::debug!("Active defragmentation finished in {ms} ms, {moved} allocations moved");
            self.set_cpu_percent(0, now_ns);
            if moved < BACKOFF_THRESHOLD && !conditions.is_loading_aof {
                self.last_check_ns = now_ns + BACKOFF_NS;
            } else {
                // Check immediately whether another pass is needed.
                self.last_check_ns = 0;
                self.update_effort(ctx.config, conditions, now_ns);
            }
        }
        Some(slice_ms)
    }
}

impl DefragPass {
    /// Creates a pass that starts with the keyspace.
    pub(crate) fn new(defragger: Defragger, config: &Config, now_ns: u64) -> DefragPass {
        let settings = DefragSettings::from_config(config);
        DefragPass {
            defragger,
            settings,
            stage: DefragStage::Keyspace,
            keyspace: KeyspaceDefrag::default(),
            started_ns: now_ns,
            hits_at_start: 0,
        }
    }

    /// Runs one step, which takes a few microseconds.
    pub(crate) fn step(&mut self, ctx: &mut DefragCtx<'_>) -> DefragProgress {
        match &mut self.stage {
            DefragStage::Keyspace => {
                let max_fields = ctx.config.active_defrag_max_scan_fields;
                if !ctx.keyspace.defrag_step(&mut self.keyspace, max_fields, &mut self.defragger) {
                    self.stage = DefragStage::Subscriptions {
                        client_indexes: ctx.clients.indexes(),
                        kind: 0,
                        after: None,
                    };
                }
            }
            DefragStage::Subscriptions { client_indexes, kind, after } => match client_indexes.last() {
                None => self.stage = DefragStage::Scripts(0),
                Some(&index) if *kind < KINDS.len() => {
                    *after = ctx.defrag_names(index, KINDS[*kind], after.take(), &mut self.defragger);
                    *kind += usize::from(after.is_none());
                }
                Some(_) => {
                    client_indexes.pop();
                    *kind = 0;
                }
            },
            DefragStage::Scripts(from) => match ctx.scripts.defrag_step(*from, &mut self.defragger) {
                Some(next) => *from = next,
                None => {
                    self.stage = DefragStage::Keyspace;
                    return DefragProgress::Done;
                }
            },
        }
        DefragProgress::More
    }
}

impl DefragCtx<'_> {
    /// Reallocates a batch of the channel names or patterns that a client subscribes to. Updates all
    /// subscribers of a moved name to refer to its new allocation. Returns the name to resume after, or
    /// `None` when done.
    fn defrag_names(
        &mut self,
        index: ClientIndex,
        kind: SubscriptionKind,
        after: Option<ChannelName>,
        defragger: &mut Defragger,
    ) -> Option<ChannelName> {
        let subscriptions = self.clients.get_mut(index)?.subscriptions.as_deref_mut()?;
        if after.is_none() && kind == KINDS[0] {
            subscriptions.defrag(defragger);
        }
        let names = subscriptions.names_after(kind, after.as_ref(), NAMES_PER_STEP);
        // A client that is checked out of the registry cannot be updated here. It keeps its reference to the
        // old allocation of the name, which remains valid.
        for name in &names {
            let Some((new, client_indexes)) = self.pubsub.defrag_name(kind, name, defragger) else {
                continue;
            };
            for index in client_indexes {
                let client = self.clients.get_mut(index).and_then(|client| client.subscriptions.as_mut());
                if let Some(subscriptions) = client {
                    subscriptions.replace_name(kind, &new);
                }
            }
        }
        if names.len() < NAMES_PER_STEP { None } else { names.last().cloned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effort_rises_linearly_between_thresholds() {
        let settings = DefragSettings { ignore_bytes: 1, threshold: (10, 100), cycle: (1, 25) };
        let efforts = [0.0, 10.0, 55.0, 100.0, 500.0].map(|percent| effort(&settings, percent));
        assert_eq!(efforts, [1, 1, 13, 25, 25]);
        let equal = DefragSettings { threshold: (10, 10), ..settings };
        assert_eq!([effort(&equal, 10.0), effort(&equal, 11.0)], [25, 25]);
        let fixed = DefragSettings { cycle: (1, 1), ..settings };
        assert_eq!(effort(&fixed, 80.0), 1);
    }

    #[test]
    fn slice_period_matches_target_cpu_share() {
        for (cpu_percent, hz, period_us) in
            [(1, 10, 100_000), (25, 10, 8_000), (75, 100, 2_666), (10, 100, 10_000), (1, 500, 50_000)]
        {
            assert_eq!(period_ns(cpu_percent, hz) / 1000, period_us);
        }
    }
}
