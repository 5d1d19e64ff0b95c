//! The state of the *memory guard*, which keeps the server inside its container. `server::memory_guard` acts
//! on that state. See `docs/design/memory-guard.md`.

use super::cache_limit::LOWERING_INTERVAL_MS;
use aikv_sys::alloc::container::{self, Container, Usage};
use aikv_sys::alloc::{self, headroom, ledger};
use aikv_sys::clock::MonoMs;

/// The next measurement is due when growth at this rate would reach the threshold. Clients can fill the last
/// tenth of a small container between two cron runs.
const FAST_GROWTH_BYTES_PER_MS: u64 = 2 << 20;
pub(crate) const MIN_INTERVAL_MS: u64 = 2;
const MAX_INTERVAL_MS: u64 = 1000;
/// A change of less than this fraction of the margin is noise.
const STEP_DIVISOR: usize = 16;
const READ_AHEAD_DIVISOR: usize = 16;
/// A Raft leader leaves a second margin for its followers, but at most this fraction of the limit.
const FOLLOWER_RESERVE_DIVISOR: usize = 16;
/// Commands wait for as long as each period of this length frees memory.
const PROGRESS_PERIOD_MS: u64 = 1000;
/// Episodes that follow each other within this time share their lines in the log.
const LOG_INTERVAL_MS: u64 = 60_000;

/// Returns the time until memory must be measured again, if `room_bytes` are left below a threshold.
pub(crate) fn measurement_interval_ms(room_bytes: u64) -> u64 {
    (room_bytes / FAST_GROWTH_BYTES_PER_MS).clamp(MIN_INTERVAL_MS, MAX_INTERVAL_MS)
}

fn step_bytes(usage: Usage) -> usize {
    usage.margin_bytes() / STEP_DIVISOR
}

/// How close the container is to its limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    /// There is no container, or `memory-guard` is off.
    #[default]
    Off,
    Ample,
    /// Less than twice the margin is free.
    Short,
    /// Less than the margin is free, and this process uses over half of the limit. An *episode* is a period
    /// in this state.
    Out,
}

/// Determines whether, and how early, a server refuses growth.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Duty {
    /// `memory-guard` is off.
    None,
    Primary,
    RaftLeader,
    /// A replica, a follower or a loading server, whose writes have been accepted already.
    Applier,
}

/// The treatment of commands that need memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Growth {
    #[default]
    Allowed,
    /// Memory is being reclaimed. `free_bytes` were free at `since`.
    Waiting { since: MonoMs, free_bytes: usize },
    /// The effective `maxmemory` was lowered at `since`. Writes continue with up to half of the margin,
    /// because they mostly fill the holes that evicted keys leave.
    Shrinking { since: MonoMs },
    /// Lasts until the episode ends.
    Refused,
}

/// The `memory_guard_*` counters of INFO.
#[derive(Default)]
pub(crate) struct GuardStats {
    pub disconnections: u64,
    pub refusals: u64,
}

#[derive(Default)]
pub(crate) struct MemoryGuard {
    pub stats: GuardStats,
    container: Container,
    /// The last measurement. On a Raft leader, the reserve for followers does not count as free.
    usage: Option<Usage>,
    pressure: Pressure,
    growth: Growth,
    /// Monotonic time of the next measurement.
    due_ns: u64,
    /// The used memory at the last measurement.
    used_bytes: usize,
    /// The free memory when the headroom was last invalidated.
    headroom_basis_bytes: usize,
    has_stopped_purge_thread: bool,
    /// The actions that the log has named recently, and when each last applied.
    logged: Vec<(&'static str, MonoMs)>,
}

impl MemoryGuard {
    pub(crate) fn usage(&self) -> Option<Usage> {
        self.usage
    }

    pub(crate) fn pressure(&self) -> Pressure {
        self.pressure
    }

    pub(crate) fn growth(&self) -> Growth {
        self.growth
    }

    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self.growth, Growth::Waiting { .. })
    }

    /// Returns true if growth that cannot wait must fail. During a wait, it may take half of the margin.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.growth == Growth::Refused || (self.is_waiting() && self.usage.is_some_and(is_critical))
    }

    /// Returns the value of `memory_guard_state` in INFO.
    pub(crate) fn state_name(&self) -> &'static str {
        match self.pressure {
            _ if self.growth == Growth::Refused => "refusing",
            Pressure::Off => "off",
            Pressure::Ample => "ok",
            Pressure::Short => "short",
            Pressure::Out => "out",
        }
    }

    /// Returns true if there is at least this pressure, and other processes are not its main cause.
    pub(crate) fn has_caused(&self, pressure: Pressure) -> bool {
        self.pressure >= pressure && self.usage.is_some_and(is_main_consumer)
    }

    /// Reads the container's limit again, and makes a measurement due.
    pub(crate) fn find_container(&mut self) {
        self.container = Container::find();
        self.request_measurement();
    }

    pub(crate) fn request_measurement(&mut self) {
        self.due_ns = 0;
    }

    #[inline]
    pub(crate) fn is_due(&self, now_ns: u64) -> bool {
        now_ns >= self.due_ns
    }

    /// Returns true if commands have allocated or freed much since the last measurement.
    pub(crate) fn is_outdated(&self) -> bool {
        self.usage.is_some_and(|usage| alloc::used_memory().abs_diff(self.used_bytes) > 2 * step_bytes(usage))
    }

    /// Returns how much of big arguments the I/O threads may read ahead, for all clients together. That input
    /// is copied several times before the next measurement.
    pub(crate) fn read_ahead_bytes(&self) -> usize {
        self.usage
            .map_or(usize::MAX, |it| it.free_bytes.saturating_sub(it.margin_bytes()) / READ_AHEAD_DIVISOR)
    }

    /// Returns the memory that must become free for an episode to end.
    pub(crate) fn missing_bytes(&self) -> usize {
        self.usage.map_or(0, |it| (it.margin_bytes() + step_bytes(it)).saturating_sub(it.free_bytes))
    }

    /// Returns false if taking `bytes` at once would get the process killed. Measures the container.
    pub(crate) fn has_room_for(&self, bytes: usize) -> bool {
        let fits = || self.container.measure().is_none_or(|it| bytes + 2 * step_bytes(it) < it.free_bytes);
        self.pressure == Pressure::Off || fits() || (alloc::purge() && fits())
    }

    /// Measures the container, and updates the pressure.
    pub(crate) fn measure(&mut self, duty: Duty, now: MonoMs) {
        self.usage = self.read_usage(duty);
        if self.usage.is_some_and(should_purge) && alloc::purge() {
            self.usage = self.read_usage(duty);
        }
        if self.usage.is_some_and(|usage| self.classify(usage) == Pressure::Out) && stop_purge_thread() {
            self.has_stopped_purge_thread = true;
            self.usage = self.read_usage(duty);
        }
        self.used_bytes = alloc::used_memory();
        let pressure = self.usage.map_or(Pressure::Off, |usage| self.classify(usage));
        if std::mem::replace(&mut self.pressure, pressure) != pressure {
            container::set_short(pressure >= Pressure::Short);
        }
        let Some(usage) = self.usage else {
            self.due_ns = u64::MAX;
            return;
        };
        let room_bytes = usage.free_bytes.saturating_sub(usage.margin_bytes());
        self.due_ns = now.plus_ms(measurement_interval_ms(room_bytes as u64)).as_ms() * 1_000_000;
        // The headroom follows the used memory, which fragmentation does not change.
        if usage.free_bytes.abs_diff(self.headroom_basis_bytes) > step_bytes(usage).max(room_bytes / 4) {
            self.headroom_basis_bytes = usage.free_bytes;
            headroom::invalidate();
        }
    }

    /// Counts a buffer as free until the next measurement, up to half of the margin.
    pub(crate) fn tolerate_buffer(&mut self, bytes: usize) {
        if let Some(mut usage) = self.usage {
            usage.free_bytes += bytes.min(usage.margin_bytes() / 2);
            (self.usage, self.pressure) = (Some(usage), self.classify(usage));
        }
    }

    /// Returns true if only a request of this size keeps memory out. Its values are allocated already.
    pub(crate) fn tolerates_request(&self, bytes: usize) -> bool {
        bytes > headroom::GUARANTEED_BYTES.max(self.missing_bytes()) && !self.usage.is_some_and(is_critical)
    }

    /// Undoes [`stop_purge_thread`] once memory is no longer short.
    pub(crate) fn restore_purge_thread(&mut self, config: &aikv_config::Config) {
        if self.pressure < Pressure::Short && std::mem::take(&mut self.has_stopped_purge_thread) {
            alloc::set_background_thread(config.jemalloc_bg_thread);
        }
    }

    fn read_usage(&self, duty: Duty) -> Option<Usage> {
        if duty == Duty::None {
            return None;
        }
        let mut usage = self.container.measure()?;
        if duty == Duty::RaftLeader {
            // The leader's own buffers may use the reserve, because the followers get only the data.
            let reserve_bytes = usage.margin_bytes().min(usage.limit_bytes / FOLLOWER_RESERVE_DIVISOR);
            usage.free_bytes =
                usage.free_bytes.saturating_sub(reserve_bytes.saturating_sub(ledger::total_bytes()));
        }
        Some(usage)
    }

    fn classify(&self, usage: Usage) -> Pressure {
        let hysteresis_bytes = if self.pressure == Pressure::Out { step_bytes(usage) } else { 0 };
        if usage.free_bytes < usage.margin_bytes() + hysteresis_bytes && is_main_consumer(usage) {
            Pressure::Out
        } else if is_short(usage) {
            Pressure::Short
        } else {
            Pressure::Ample
        }
    }

    /// Decides how commands that need memory are treated until the next measurement.
    pub(crate) fn update_growth(&mut self, duty: Duty, is_reclaiming: bool, now: MonoMs) {
        let Some(usage) = self.usage.filter(|_| self.pressure == Pressure::Out && duty != Duty::Applier)
        else {
            self.growth = Growth::Allowed;
            return;
        };
        // The ledger's memory ends by itself: writes reach the disk, and deleted values are freed.
        let can_improve = is_reclaiming || ledger::total_bytes() > usage.margin_bytes() / 4;
        let new_wait = Growth::Waiting { since: now, free_bytes: usage.free_bytes };
        self.growth = match self.growth {
            Growth::Shrinking { since }
                if now.ms_since(since) < LOWERING_INTERVAL_MS && !is_critical(usage) =>
            {
                self.growth
            }
            _ if !can_improve => Growth::Refused,
            Growth::Allowed | Growth::Shrinking { .. } => new_wait,
            Growth::Waiting { since, .. } if now.ms_since(since) < PROGRESS_PERIOD_MS => self.growth,
            Growth::Waiting { free_bytes, .. } if usage.free_bytes > free_bytes + step_bytes(usage) / 4 => {
                new_wait
            }
            Growth::Waiting { .. } | Growth::Refused => Growth::Refused,
        };
    }

    /// Ends a refusal, because the effective `maxmemory` has been lowered.
    pub(crate) fn begin_shrinking(&mut self, now: MonoMs) {
        self.growth = Growth::Shrinking { since: now };
    }

    /// Records that `action` applies now. Returns true if that is news for the log.
    pub(crate) fn record_action(&mut self, action: &'static str, now: MonoMs) -> bool {
        let last = self.logged.iter().position(|(other, _)| *other == action);
        let last_at = last.map(|index| self.logged.swap_remove(index).1);
        self.logged.push((action, now));
        last_at.is_none_or(|at| now.ms_since(at) >= LOG_INTERVAL_MS)
    }
}

fn is_short(usage: Usage) -> bool {
    usage.free_bytes < 2 * usage.margin_bytes()
}

fn is_critical(usage: Usage) -> bool {
    usage.free_bytes < usage.margin_bytes() / 2
}

fn is_main_consumer(usage: Usage) -> bool {
    usage.own_bytes > usage.limit_bytes / 2
}

/// A purge does nothing while the allocator's own thread is in the middle of one, and that thread has a low
/// priority. Waits for its end, and purges. Returns false if the thread is not running.
fn stop_purge_thread() -> bool {
    let is_running = alloc::control_value(c"background_thread") == Some(1);
    if is_running {
        alloc::set_background_thread(false);
        alloc::purge();
    }
    is_running
}

/// The kernel counts freed pages as used until the allocator returns them.
fn should_purge(usage: Usage) -> bool {
    is_short(usage) && alloc::dirty_bytes() > step_bytes(usage) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_leader_leaves_a_reserve_that_only_its_buffers_may_use() {
        ledger::isolate_thread();
        container::simulate(Usage { limit_bytes: 256 << 20, free_bytes: 24 << 20, own_bytes: 230 << 20 });
        let pressure = |duty| {
            let mut guard = MemoryGuard::default();
            guard.measure(duty, MonoMs::default());
            guard.pressure()
        };
        assert_eq!([Duty::Primary, Duty::RaftLeader].map(pressure), [Pressure::Short, Pressure::Out]);
        let _log = ledger::BufferMemory::new(10 << 20);
        assert_eq!(pressure(Duty::RaftLeader), Pressure::Short);
    }
}
