//! The state of the *memory guard*, which keeps the server inside its container. `server::memory_guard` acts
//! on that state. See `docs/design/memory-guard.md`.

use aikv_sys::alloc::limit::{Limit, Source, Usage};
use aikv_sys::alloc::thresholds::SMALL_REQUEST_BYTES;
use aikv_sys::alloc::{self, headroom, ledger};
use aikv_sys::clock::MonoMs;
use aikv_sys::process::rss_bytes;

/// The next measurement is due when growth at this rate would reach the threshold. Clients can fill the last
/// tenth of a small container between two cron runs.
const FAST_GROWTH_BYTES_PER_MS: u64 = 2 << 20;
pub(crate) const MIN_INTERVAL_MS: u64 = 2;
const MAX_INTERVAL_MS: u64 = 1000;
/// The time after which the container is measured even if the resident size of this process is unchanged.
const MAX_AGE_MS: u64 = 100;
/// A process rarely gets its first limit while it runs, and each search opens a file for each cgroup.
const CONTAINER_SEARCH_MS: u64 = 10_000;
const READ_AHEAD_DIVISOR: usize = 16;
/// Commands wait for as long as each period of this length frees memory.
const PROGRESS_PERIOD_MS: u64 = 1000;
/// Episodes that follow each other within this time share their lines in the log.
const LOG_INTERVAL_MS: u64 = 60_000;

/// Returns the time until memory must be measured again, if `room_bytes` are left below a threshold.
pub(crate) fn measurement_interval_ms(room_bytes: u64) -> u64 {
    (room_bytes / FAST_GROWTH_BYTES_PER_MS).clamp(MIN_INTERVAL_MS, MAX_INTERVAL_MS)
}

/// How close the container is to its limit. The levels are the thresholds of its `Margin`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    /// There is no container, or `memory-guard` is off.
    #[default]
    Off,
    Ample,
    Short,
    /// This level and the later ones apply only while this process uses over half of the limit.
    Out,
    Critical,
    Exhausted,
}

/// Determines whether, and how early, a server refuses growth.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum GuardRole {
    /// `memory-guard` is off.
    #[default]
    Off,
    Primary,
    RaftLeader,
    /// A replica, a follower or a loading server, whose writes have been accepted already.
    Applier,
}

/// The treatment of the requests for which the pressure is too high.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Growth {
    #[default]
    Allowed,
    /// Memory is being reclaimed. `free_bytes` were free at `since`.
    Waiting { since: MonoMs, free_bytes: usize },
    /// Lasts until the pressure rises again, or blocks no request.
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
    limit: Limit,
    /// When a process without a container next looks for one.
    search_due: MonoMs,
    role: GuardRole,
    /// True if writes evict keys instead of taking more memory.
    is_capped: bool,
    /// The least counted memory since memory ran out. `None` unless it is out on a server that can refuse
    /// writes. The resident size has no such mark, because fragmentation is no growth.
    low_water_bytes: Option<usize>,
    /// True if the last measurement was near `low_water_bytes`.
    is_steady: bool,
    /// The unfinished requests of the clients with much input.
    input_bytes: usize,
    /// The last measurement. On a Raft leader, the reserve for followers does not count as free.
    usage: Option<Usage>,
    pressure: Pressure,
    growth: Growth,
    /// The pressure for which `growth` was decided.
    growth_pressure: Pressure,
    /// The pressure that blocks the running request.
    blocking_pressure: Pressure,
    /// Monotonic time of the next measurement.
    due_ns: u64,
    /// The time from which a measurement cannot be skipped.
    expires_at: MonoMs,
    /// The used and the resident memory at the last measurement.
    used_bytes: usize,
    rss_bytes: u64,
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

    pub(crate) fn limit(&self) -> &Limit {
        &self.limit
    }

    /// Returns false on a server whose writes have been accepted already.
    pub(crate) fn can_refuse(&self) -> bool {
        self.role != GuardRole::Applier
    }

    /// Returns the least counted memory since memory ran out, or `None` if memory is not out.
    pub(crate) fn low_water_bytes(&self) -> Option<usize> {
        self.low_water_bytes
    }

    fn is_near_low_water(&self) -> bool {
        self.low_water_bytes
            .zip(self.usage)
            .is_some_and(|(mark, usage)| ledger::counted_bytes() < mark + usage.margin().tolerated_growth())
    }

    /// Returns the pressure below which no request is blocked. Writes that add no data only make holes, and
    /// defragmentation has the range from `Critical` to `Exhausted` to reclaim those before a write waits.
    fn lowest_blocking_pressure(&self) -> Pressure {
        if self.is_capped || self.is_steady { Pressure::Exhausted } else { Pressure::Out }
    }

    /// Returns the pressure for defragmentation. A server that takes all writes can stay at `Out` for good.
    pub(crate) fn background_pressure(&self) -> Pressure {
        match self.pressure {
            Pressure::Out if self.lowest_blocking_pressure() > Pressure::Out => Pressure::Short,
            pressure => pressure,
        }
    }

    /// Starts a request that needs memory, and that has `bytes` of arguments. Returns true if it must wait.
    pub(crate) fn begin_request(&mut self, bytes: usize, has_waited: bool) -> bool {
        self.blocking_pressure = match self.usage {
            _ if self.is_capped => Pressure::Exhausted,
            // Only the request itself keeps memory out, so the request budget decides.
            Some(usage) if bytes > usage.margin().allowance().max(self.missing_bytes()) => {
                Pressure::Exhausted
            }
            // Other clients must not starve a request that has waited.
            _ if bytes < SMALL_REQUEST_BYTES || (has_waited && self.is_waiting()) => Pressure::Critical,
            _ => Pressure::Out,
        };
        self.blocks_request() && self.is_waiting()
    }

    /// Returns true if the request of [`MemoryGuard::begin_request`] must not add data.
    pub(crate) fn blocks_request(&self) -> bool {
        self.growth != Growth::Allowed && self.pressure >= self.blocking_pressure
    }

    /// Returns true if growth that can neither wait nor be evicted must fail.
    pub(crate) fn is_full(&self) -> bool {
        self.growth == Growth::Refused || self.pressure >= Pressure::Critical
    }

    /// Returns true if the pressure would be critical even without the memory that ends by itself.
    pub(crate) fn is_lastingly_critical(&self) -> bool {
        let is_critical = |it: Usage| {
            let buffer_bytes = ledger::total_bytes().saturating_sub(self.follower_reserve_bytes(it));
            it.free_bytes + it.socket_bytes + buffer_bytes < it.margin().critical()
        };
        self.pressure >= Pressure::Critical && self.usage.is_some_and(is_critical)
    }

    /// Returns the value of `memory_guard_state` in INFO.
    pub(crate) fn state_name(&self) -> &'static str {
        match self.pressure {
            _ if self.growth == Growth::Refused => "refusing",
            Pressure::Off => "off",
            Pressure::Ample => "ok",
            Pressure::Short => "short",
            Pressure::Out | Pressure::Critical | Pressure::Exhausted => "out",
        }
    }

    /// Returns true if there is at least this pressure, and other processes are not its main cause.
    pub(crate) fn has_caused(&self, pressure: Pressure) -> bool {
        self.pressure >= pressure && self.usage.is_some_and(is_main_consumer)
    }

    /// Reads the container's limit again, and makes a measurement due.
    pub(crate) fn find_container(&mut self, now: MonoMs) {
        if self.limit.source() != Source::Machine || now >= self.search_due {
            self.limit = Limit::lowest();
            self.search_due = now.plus_ms(CONTAINER_SEARCH_MS);
        }
        self.request_measurement();
    }

    pub(crate) fn request_measurement(&mut self) {
        (self.due_ns, self.expires_at) = (0, MonoMs::default());
    }

    #[inline]
    pub(crate) fn is_due(&self, now_ns: u64) -> bool {
        now_ns >= self.due_ns
    }

    /// Returns true if commands have allocated or freed much since the last measurement, or have used up the
    /// tolerated growth.
    pub(crate) fn is_outdated(&self) -> bool {
        let changed_bytes = alloc::used_memory().abs_diff(self.used_bytes);
        self.usage.is_some_and(|usage| changed_bytes > 2 * usage.margin().step())
            || (self.is_steady && !self.is_near_low_water())
    }

    /// Returns how much of big arguments the I/O threads may read ahead, for all clients together. That input
    /// is copied several times before the next measurement.
    pub(crate) fn read_ahead_bytes(&self) -> usize {
        self.usage.map_or(usize::MAX, |it| room_bytes(it) / READ_AHEAD_DIVISOR)
    }

    /// Returns the memory that must become free for memory to be no longer out.
    pub(crate) fn missing_bytes(&self) -> usize {
        self.usage.map_or(0, |it| (it.margin().bytes() + it.margin().step()).saturating_sub(it.free_bytes))
    }

    /// Puts off a measurement that is due, if this process has not changed its size. The resident size is far
    /// cheaper to read than the files of a cgroup. Returns true if it has done so.
    pub(crate) fn try_skip_measurement(&mut self, now: MonoMs) -> bool {
        let is_unchanged = |it: Usage| rss_bytes().abs_diff(self.rss_bytes) < it.margin().step() as u64 / 2;
        let can_skip = now < self.expires_at
            && !self.is_waiting()
            && !self.is_outdated()
            && self.usage.is_some_and(is_unchanged);
        if can_skip {
            self.schedule_measurement(now);
        }
        can_skip
    }

    fn schedule_measurement(&mut self, now: MonoMs) {
        let due = |usage| now.plus_ms(measurement_interval_ms(room_bytes(usage) as u64));
        self.due_ns = self.usage.map_or(u64::MAX, |usage| due(usage).as_ms() * 1_000_000);
    }

    /// Measures the container, and updates the pressure.
    pub(crate) fn measure(&mut self, role: GuardRole, now: MonoMs) {
        self.role = role;
        self.usage = self.read_usage();
        if self.usage.is_some_and(should_purge) && alloc::purge() {
            self.usage = self.read_usage();
        }
        if self.usage.is_some_and(|usage| self.classify(usage) >= Pressure::Out) && stop_purge_thread() {
            self.has_stopped_purge_thread = true;
            self.usage = self.read_usage();
        }
        let pressure = self.usage.map_or(Pressure::Off, |usage| self.classify(usage));
        if std::mem::replace(&mut self.pressure, pressure) != pressure {
            ledger::Container::Short.set(pressure >= Pressure::Short);
        }
        self.update_low_water();
        let charges_sockets = matches!(self.limit.source(), Source::CgroupMax | Source::CgroupHigh);
        ledger::Container::ChargesSockets.set(charges_sockets && self.usage.is_some());
        ledger::Container::Guarded.set(self.usage.is_some());
        headroom::set_guarded(self.has_caused(Pressure::Ample));
        self.schedule_measurement(now);
        let Some(usage) = self.usage else { return };
        (self.used_bytes, self.rss_bytes) = (alloc::used_memory(), rss_bytes());
        self.expires_at = now.plus_ms(MAX_AGE_MS);
        // The headroom follows the used memory, which fragmentation does not change.
        if usage.free_bytes.abs_diff(self.headroom_basis_bytes)
            > usage.margin().step().max(room_bytes(usage) / 4)
        {
            self.headroom_basis_bytes = usage.free_bytes;
            headroom::expire();
        }
    }

    /// A loading server or a replica has no mark, so it gets its first one when it starts to take writes.
    fn update_low_water(&mut self) {
        let lowest_bytes = ledger::counted_bytes().min(self.low_water_bytes.unwrap_or(usize::MAX));
        self.low_water_bytes = (self.pressure >= Pressure::Out && self.can_refuse()).then_some(lowest_bytes);
        self.is_steady = self.is_near_low_water();
    }

    /// Counts a buffer as free until the next measurement, up to half of the margin.
    pub(crate) fn tolerate_buffer(&mut self, bytes: usize) {
        if let Some(mut usage) = self.usage {
            usage.free_bytes += bytes.min(usage.margin().critical());
            (self.usage, self.pressure) = (Some(usage), self.classify(usage));
        }
    }

    /// Undoes [`stop_purge_thread`] once memory is no longer short.
    pub(crate) fn restore_purge_thread(&mut self, config: &aikv_config::Config) {
        if self.pressure < Pressure::Short && std::mem::take(&mut self.has_stopped_purge_thread) {
            alloc::set_background_thread(config.jemalloc_bg_thread);
        }
    }

    /// A Raft leader leaves a second margin for its followers.
    fn follower_reserve_bytes(&self, usage: Usage) -> usize {
        if self.role == GuardRole::RaftLeader { usage.margin().bytes() } else { 0 }
    }

    fn read_usage(&self) -> Option<Usage> {
        if self.role == GuardRole::Off {
            return None;
        }
        let usage = self.limit.measure_container()?;
        // The leader's own buffers may use the reserve, because the followers get only the data.
        let buffer_bytes = ledger::total_bytes() + self.input_bytes;
        let reserve_bytes = self.follower_reserve_bytes(usage).saturating_sub(buffer_bytes);
        Some(Usage { free_bytes: usage.free_bytes.saturating_sub(reserve_bytes), ..usage })
    }

    fn classify(&self, usage: Usage) -> Pressure {
        let margin = usage.margin();
        for (level, bytes) in [
            (Pressure::Exhausted, margin.exhausted()),
            (Pressure::Critical, margin.critical()),
            (Pressure::Out, margin.bytes()),
        ] {
            let hysteresis_bytes = if self.pressure >= level { margin.step() } else { 0 };
            if usage.free_bytes < bytes + hysteresis_bytes && is_main_consumer(usage) {
                return level;
            }
        }
        if is_short(usage) { Pressure::Short } else { Pressure::Ample }
    }

    pub(crate) fn set_input_bytes(&mut self, bytes: usize) {
        self.input_bytes = bytes;
    }

    pub(crate) fn set_capped(&mut self, is_capped: bool) {
        self.is_capped = is_capped;
    }

    /// Decides how commands that need memory are treated until the next measurement.
    pub(crate) fn update_growth(&mut self, is_reclaiming: bool, now: MonoMs) {
        if self.pressure > std::mem::replace(&mut self.growth_pressure, self.pressure) {
            // The requests that only this level blocks have not had their wait yet.
            self.end_refusal();
        }
        let lowest = self.lowest_blocking_pressure();
        let Some(usage) = self.usage.filter(|_| self.pressure >= lowest && self.can_refuse()) else {
            self.growth = Growth::Allowed;
            return;
        };
        // The ledger's memory ends by itself: writes reach the disk, and deleted values are freed.
        let can_improve = is_reclaiming || ledger::total_bytes() > usage.margin().exhausted();
        let new_wait = Growth::Waiting { since: now, free_bytes: usage.free_bytes };
        self.growth = match self.growth {
            _ if !can_improve => Growth::Refused,
            Growth::Allowed => new_wait,
            Growth::Waiting { since, .. } if now.ms_since(since) < PROGRESS_PERIOD_MS => self.growth,
            Growth::Waiting { free_bytes, .. }
                if usage.free_bytes > free_bytes + usage.margin().step() / 4 =>
            {
                new_wait
            }
            Growth::Waiting { .. } | Growth::Refused => Growth::Refused,
        };
    }

    /// Lets blocked requests wait again, if the next measurement finds that memory is being freed.
    pub(crate) fn end_refusal(&mut self) {
        if self.growth == Growth::Refused {
            self.growth = Growth::Allowed;
        }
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
    usage.free_bytes < usage.margin().short()
}

/// Returns the free memory above the margin.
fn room_bytes(usage: Usage) -> usize {
    usage.free_bytes.saturating_sub(usage.margin().bytes())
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

/// Returns the free pages to the kernel, for work that cannot wait for the next measurement.
pub(crate) fn purge_now() {
    alloc::purge();
    if alloc::dirty_bytes() > headroom::margin().step() && stop_purge_thread() {
        alloc::set_background_thread(true);
    }
}

/// The kernel counts freed pages as used until the allocator returns them.
fn should_purge(usage: Usage) -> bool {
    is_short(usage) && alloc::dirty_bytes() > usage.margin().step() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// The role; the limit, the free memory, the own memory and the headroom in MiB; and the [`answers`].
    const DECISIONS: &[(GuardRole, [usize; 4], &str)] = &[
        (GuardRole::Off, [256, 2, 250, 0], "Off, off, 8/0/0 MiB, RRR, RRR"),
        (GuardRole::Off, [256, 2, 250, 20], "Off, off, 20/20/20 MiB, RRR, RRR"),
        (GuardRole::Primary, [256, 32, 220, 16], "Ample, on, 16/16/16 MiB, RRR, RRR"),
        (GuardRole::Primary, [256, 31, 220, 4], "Short, short, 4/4/4 MiB, RRR, RRR"),
        (GuardRole::Primary, [256, 16, 240, 0], "Short, short, 1/0/0 MiB, RRR, RRR"),
        (GuardRole::Primary, [256, 15, 240, 0], "Out, short, 1/0/0 MiB, RRR, R-R"),
        (GuardRole::Primary, [256, 8, 240, 0], "Out, short, 1/0/0 MiB, RRR, R-R"),
        (GuardRole::Primary, [256, 7, 240, 0], "Critical, short, 1/0/0 MiB, RRR, --R"),
        (GuardRole::Primary, [256, 3, 240, 0], "Exhausted, short, 1/0/0 MiB, ---, ---"),
        (GuardRole::Primary, [256, 3, 128, 4], "Short, short, 8/4/4 MiB, RRR, RRR"),
        (GuardRole::Primary, [64, 8, 50, 4], "Ample, on, 4/4/4 MiB, RRR, RRR"),
        (GuardRole::Primary, [64, 3, 50, 0], "Out, short, 1/0/0 MiB, RRR, R-R"),
        (GuardRole::Primary, [2048, 63, 1900, 0], "Out, short, 1/0/0 MiB, RRR, R-R"),
        (GuardRole::Primary, [65536, 256, 65000, 0], "Short, short, 1/0/0 MiB, RRR, RRR"),
        (GuardRole::RaftLeader, [256, 48, 200, 16], "Ample, on, 16/16/16 MiB, RRR, RRR"),
        (GuardRole::RaftLeader, [256, 31, 220, 4], "Out, short, 4/4/4 MiB, RRR, R-R"),
        (GuardRole::RaftLeader, [256, 19, 220, 4], "Exhausted, short, 4/4/4 MiB, ---, ---"),
        (GuardRole::Applier, [256, 3, 240, 0], "Exhausted, short, 1/0/0 MiB, RRR, RRR"),
    ];

    /// Returns the pressure, what other threads see of it, the memory for a request, a large request and a
    /// buffer, and which writes of 100 bytes, 4 KiB and 100 MiB run (`R`), before and after the data grows.
    fn answers(role: GuardRole, [limit, free, own, headroom]: [usize; 4]) -> String {
        let (mut guard, now) = (MemoryGuard::default(), MonoMs::default());
        alloc::limit::simulate(limit * MIB, free * MIB, own * MIB);
        let mut writes = || {
            guard.measure(role, now);
            guard.update_growth(false, now);
            String::from_iter([100, 4096, 100 * MIB].map(|bytes| {
                guard.begin_request(bytes, false);
                if guard.blocks_request() { '-' } else { 'R' }
            }))
        };
        let steady = writes();
        let _data = std::hint::black_box(Vec::<u8>::with_capacity(40 * MIB));
        let grown = writes();
        let published = match (ledger::Container::Guarded.is_set(), ledger::Container::Short.is_set()) {
            (false, _) => "off",
            (true, false) => "on",
            (true, true) => "short",
        };
        headroom::simulate(headroom * MIB);
        let large = headroom::request_bytes();
        let bytes = [large.max(headroom::guaranteed_bytes()), large, headroom::available_bytes()];
        let [request, large, buffer] = bytes.map(|bytes| (bytes + MIB / 2) / MIB);
        format!("{:?}, {published}, {request}/{large}/{buffer} MiB, {steady}, {grown}", guard.pressure())
    }

    #[test]
    fn decisions_match_the_table() {
        ledger::isolate_thread();
        for (role, mib, expected) in DECISIONS {
            assert_eq!(answers(*role, *mib), *expected, "{mib:?}");
        }
    }

    #[test]
    fn raft_leader_leaves_a_reserve_that_only_its_buffers_may_use() {
        ledger::isolate_thread();
        alloc::limit::simulate(256 << 20, 24 << 20, 230 << 20);
        let pressure = |role| {
            let mut guard = MemoryGuard::default();
            guard.measure(role, MonoMs::default());
            guard.pressure()
        };
        assert_eq!(
            [GuardRole::Primary, GuardRole::RaftLeader].map(pressure),
            [Pressure::Short, Pressure::Out]
        );
        let mut uploading = MemoryGuard::default();
        uploading.set_input_bytes(10 << 20);
        uploading.measure(GuardRole::RaftLeader, MonoMs::default());
        assert_eq!(uploading.pressure(), Pressure::Short);
        let _log = ledger::BufferMemory::new(10 << 20);
        assert_eq!(pressure(GuardRole::RaftLeader), Pressure::Short);
    }

    #[test]
    fn growth_counts_from_the_end_of_a_load() {
        ledger::isolate_thread();
        let mut guard = MemoryGuard::default();
        for (role, free_mib, expected) in [
            (GuardRole::Applier, 15, Growth::Allowed),
            (GuardRole::Primary, 12, Growth::Allowed),
            (GuardRole::Primary, 9, Growth::Refused),
        ] {
            let _data = std::hint::black_box(Vec::<u8>::with_capacity((16 - free_mib) << 20));
            alloc::limit::simulate(256 << 20, free_mib << 20, (256 - free_mib) << 20);
            guard.measure(role, MonoMs::default());
            guard.update_growth(false, MonoMs::default());
            assert_eq!(guard.growth(), expected);
        }
    }
}
