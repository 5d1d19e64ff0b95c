//! Decides who may allocate now. The *headroom* is what the process can still allocate within its
//! [limits](super::limit) and its address space. See `docs/design/memory-guard.md`.
//!
//! | Caller | Function |
//! |---|---|
//! | A request | [`for_request`], [`for_script`], or [`grant`] for one allocation |
//! | A request that has used its guarantee | [`for_large_request`], or [`Request::can_allocate`] |
//! | A buffer that outlasts a request | [`for_buffers`] |
//! | Any thread | [`pressure`] |
//!
//! Free memory has two readings. That of a thread covers all limits, and is repeated once the used memory has
//! changed by a step. That of the [`MemoryGuard`] covers only the container, and follows the clock.

use super::cgroup::Reader;
use super::ledger::{self, Ledger};
use super::limit::{MemoryLimit, STATUS_FILE, Source, Usage, field_bytes, text};
use super::thresholds::*;
use super::{dirty_bytes, purge, read_ctl, set_copy_limit, thread_total_allocated, used_memory};
use crate::clock::MonoMs;
use crate::process::rss_bytes;
use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;

const UNLIMITED_BYTES: usize = usize::MAX / 4;

/// The properties of the running request that change its headroom.
#[derive(Clone, Copy, Default)]
pub struct Request {
    /// A request that has written is stopped only to save the process.
    pub has_written: bool,
    /// The unused capacity of the request's buffers. Unlike that of a value, it ends with the request.
    pub spare_bytes: usize,
    /// The memory that the propagation of the request's writes will take after its end.
    pub owed_bytes: usize,
}

impl Request {
    /// Returns the request of the last [`set_request`].
    #[inline]
    pub fn running() -> Request {
        REQUEST.get()
    }

    /// Returns the bytes that this request can still allocate, without its guarantee.
    #[inline]
    pub fn headroom_bytes(self) -> usize {
        let (used, max_used) = (self.checked_used_bytes(), MAX_USED.get());
        let max_bytes = if self.has_written { max_used.completion } else { max_used.admission };
        max_bytes.saturating_sub(used + self.owed_bytes)
    }

    /// Returns true if this request can allocate `bytes` at once.
    pub fn can_allocate(self, bytes: usize) -> bool {
        self.grant(bytes) == bytes
    }

    /// A close decision gets a new measurement, because a large block cannot use the holes that have appeared
    /// since the last one.
    fn grant(self, bytes: usize) -> usize {
        if bytes > self.headroom_bytes() / 2
            && thread_total_allocated() - MEASURED_TOTAL_BYTES.get() > MIN_STEP_BYTES as u64
        {
            expire();
        }
        bytes.min(self.headroom_bytes())
    }

    /// Returns the used memory, after a new measurement if one is due.
    #[inline]
    fn checked_used_bytes(self) -> usize {
        let used = used_memory().saturating_sub(self.spare_bytes);
        if used.abs_diff(MEASURED_BYTES.get()) >= STEP_BYTES.get() {
            measure(used);
        }
        used
    }
}

/// The allocator's side of a measurement.
#[derive(Clone, Copy)]
struct Heap {
    used_bytes: usize,
    /// The address space that the allocator keeps for large blocks.
    retained_bytes: usize,
    pressure: Pressure,
}

/// The used memory, in bytes, at which each kind of work has no headroom left.
#[derive(Clone, Copy)]
struct MaxUsed {
    buffers: usize,
    admission: usize,
    completion: usize,
    margin: Margin,
}

impl MaxUsed {
    const NONE: MaxUsed = MaxUsed::uniform(UNLIMITED_BYTES, Margin::USUAL);

    const fn uniform(bytes: usize, margin: Margin) -> MaxUsed {
        MaxUsed { buffers: bytes, admission: bytes, completion: bytes, margin }
    }

    /// Each field is the used memory that would fill the limit, minus what that work must leave free.
    fn of_memory(heap: Heap, source: Source, usage: Usage, status: &str) -> MaxUsed {
        let margin = usage.margin();
        // Unwritten pages may belong to sparse values, which a restart writes. Under the guard, those are
        // written at once, and the rest is spare capacity. Some systems do not report the resident size.
        let written_bytes = field_bytes(status, "RssAnon:") + field_bytes(status, "VmSwap:");
        let is_reserved = heap.pressure == Pressure::Off && written_bytes > 0;
        let unwritten_bytes = if is_reserved { heap.used_bytes.saturating_sub(written_bytes) } else { 0 };
        let full_now = heap.used_bytes + usage.free_bytes;
        let full_after_restart = full_now - unwritten_bytes;
        MaxUsed {
            buffers: full_after_restart.saturating_sub(margin.bytes()),
            admission: full_after_restart.saturating_sub(margin.for_requests().exhausted()),
            completion: match source {
                // This limit throttles the process, but does not end it.
                Source::CgroupHigh => UNLIMITED_BYTES,
                _ => full_now.saturating_sub(margin.for_requests().fatal()),
            },
            margin,
        }
    }

    fn of_address_space(heap: Heap, limit_bytes: usize, status: &str) -> MaxUsed {
        let margin = Margin::of(limit_bytes);
        // Retained ranges can be too small for a large block.
        let reusable_bytes = heap.retained_bytes / 2;
        let mapped_bytes = field_bytes(status, "VmSize:");
        let mappable_bytes = (limit_bytes + reusable_bytes).saturating_sub(mapped_bytes + margin.bytes());
        MaxUsed::uniform(heap.used_bytes + mappable_bytes / ADDRESS_SPACE_MULTIPLE, margin)
    }

    fn lower(self, other: MaxUsed) -> MaxUsed {
        MaxUsed {
            buffers: self.buffers.min(other.buffers),
            admission: self.admission.min(other.admission),
            completion: self.completion.min(other.completion),
            margin: if self.buffers < other.buffers { self.margin } else { other.margin },
        }
    }
}

thread_local! {
    /// The result of the last measurement, which takes about 0.1 ms.
    static MAX_USED: Cell<MaxUsed> = const { Cell::new(MaxUsed::NONE) };
    static SIMULATED: Cell<MaxUsed> = const { Cell::new(MaxUsed::NONE) };
    /// The used memory at the last measurement, and the change that calls for the next one.
    static MEASURED_BYTES: Cell<usize> = const { Cell::new(0) };
    static STEP_BYTES: Cell<usize> = const { Cell::new(0) };
    /// [`thread_total_allocated`] at the last measurement.
    static MEASURED_TOTAL_BYTES: Cell<u64> = const { Cell::new(0) };
    static GUARANTEE_BYTES: Cell<usize> = const { Cell::new(UNGUARDED_GUARANTEED_BYTES) };
    /// Reply buffers and the Lua allocator check the headroom too, and have no access to the server.
    static REQUEST: Cell<Request> =
        const { Cell::new(Request { has_written: false, spare_bytes: 0, owed_bytes: 0 }) };
}

/// Returns the bytes that the running request can still allocate, if it has taken `held_bytes` so far.
#[inline]
pub fn for_request(held_bytes: usize) -> usize {
    for_large_request().max(GUARANTEE_BYTES.get().saturating_sub(held_bytes))
}

/// Like [`for_request`], for a script.
#[inline]
pub fn for_script(held_bytes: usize) -> usize {
    if held_bytes > LARGE_SCRIPT_BYTES {
        return for_large_request().saturating_sub(HEALTH_CHECK_BYTES);
    }
    for_request(held_bytes)
}

/// Like [`for_request`], without the guarantee.
#[inline]
pub fn for_large_request() -> usize {
    Request::running().headroom_bytes()
}

/// Returns the bytes above the margin. Buffers that outlast a request may take these.
#[inline]
pub fn for_buffers() -> usize {
    let used = Request::running().checked_used_bytes();
    MAX_USED.get().buffers.saturating_sub(used)
}

/// Returns as much of `bytes` as the running request can allocate at once, for a result of `total_bytes`.
pub fn grant(bytes: usize, total_bytes: usize) -> usize {
    if is_small(total_bytes) { bytes } else { Request::running().grant(bytes) }
}

/// Returns true if a request of this size is never refused, so that it needs no check.
#[inline]
pub fn is_small(bytes: usize) -> bool {
    bytes <= GUARANTEE_BYTES.get()
}

/// Returns the part of `bytes` that a new request may allocate before its first check.
#[inline]
pub fn unchecked_part(bytes: usize) -> usize {
    bytes.min(GUARANTEE_BYTES.get())
}

/// Returns true if no large request would be admitted.
#[inline]
pub fn is_exhausted() -> bool {
    Request::running().checked_used_bytes() >= MAX_USED.get().admission
}

/// Returns the last pressure that the guard of this thread's server has found.
#[inline]
pub fn pressure() -> Pressure {
    use Pressure::*;
    [Off, Ample, Short, Out, Critical, Exhausted][usize::from(Ledger::current().pressure.load(Relaxed))]
}

/// Returns true if the guard is on, and its container is charged for socket buffers.
pub fn is_charged_for_sockets() -> bool {
    Ledger::current().is_charged_for_sockets.load(Relaxed)
}

/// Returns the margin of the tightest limit, as of the last measurement.
#[inline]
pub fn margin() -> Margin {
    MAX_USED.get().margin
}

/// Describes the running request. The caller must restore the default when the request ends.
#[inline]
pub fn set_request(request: Request) {
    REQUEST.set(request);
}

/// Discards the measurement, because the free memory may have changed although the used memory has not.
pub fn expire() {
    STEP_BYTES.set(0);
}

/// Acts as if the process could allocate at most `bytes` more than it has now. Used by tests.
pub fn simulate(bytes: usize) {
    SIMULATED.set(MaxUsed::uniform(used_memory().saturating_add(bytes), Margin::USUAL));
    expire();
}

#[cold]
fn measure(used: usize) {
    // This also refreshes the other statistics.
    let dirty = dirty_bytes();
    // Blocks of 8 MiB or more have an arena of their own, and cannot use what the other arena retains.
    let retained_bytes = read_ctl::<usize>(c"stats.arenas.1.retained").unwrap_or(0);
    let heap = Heap { used_bytes: used, retained_bytes, pressure: pressure() };
    let read = || read_max_used(heap, &crate::platform::read_kernel_file).lower(SIMULATED.get());
    let mut max_used = read();
    // The kernel counts freed pages as used until the allocator returns them.
    if dirty > MIN_STEP_BYTES.max(max_used.admission.saturating_sub(used) / 16) && purge() {
        max_used = read();
    }
    MAX_USED.set(max_used);
    MEASURED_BYTES.set(used);
    MEASURED_TOTAL_BYTES.set(thread_total_allocated());
    STEP_BYTES.set((max_used.admission.saturating_sub(used) / 4).clamp(MIN_STEP_BYTES, MAX_STEP_BYTES));
    set_copy_limit(max_used.margin.step());
}

/// Returns the lowest values of all limits. A limit that cannot be read does not apply.
fn read_max_used(heap: Heap, read: Reader<'_>) -> MaxUsed {
    let status = text(read, STATUS_FILE);
    let mut lowest = MaxUsed::NONE;
    for limit in MemoryLimit::all(read) {
        if let Some(usage) = limit.measure(read, &status) {
            lowest = lowest.lower(MaxUsed::of_memory(heap, limit.source(), usage, &status));
        }
    }
    if let Some(limit_bytes) = address_space_limit(&text(read, "/proc/self/limits")) {
        lowest = lowest.lower(MaxUsed::of_address_space(heap, limit_bytes, &status));
    }
    lowest
}

fn address_space_limit(limits: &str) -> Option<usize> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max address space"))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Returns the time until memory must be measured again, if `free_bytes` are left below a threshold.
pub fn measurement_interval_ms(free_bytes: u64) -> u64 {
    (free_bytes / FAST_GROWTH_BYTES_PER_MS).clamp(MIN_INTERVAL_MS, MAX_INTERVAL_MS)
}

/// How close the container is to its limit. The levels are the thresholds of its `Margin`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "`Margin` describes the levels")]
pub enum Pressure {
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
pub enum GuardRole {
    /// `memory-guard` is off.
    #[default]
    Off,
    /// A primary outside a cluster.
    Primary,
    /// Leaves a second margin for its followers.
    RaftLeader,
    /// A replica, a follower or a loading server, whose writes have been accepted already.
    Applier,
}

/// The treatment of the requests for which the pressure is too high.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Growth {
    /// No request is blocked.
    #[default]
    Allowed,
    /// Memory is being reclaimed. `free_bytes` were free at `since`.
    #[expect(missing_docs, reason = "described above")]
    Waiting { since: MonoMs, free_bytes: usize },
    /// Lasts until the pressure rises again, or blocks no request.
    Refused,
}

/// One server's reading of its container, and the decisions about writes that follow from it.
#[derive(Default)]
pub struct MemoryGuard {
    limit: MemoryLimit,
    /// When a process without a container next looks for one.
    search_due: MonoMs,
    role: GuardRole,
    /// True if writes evict keys instead of taking more memory.
    is_capped: bool,
    /// The least counted memory since memory ran out. `None` unless it is out on a server that can refuse
    /// writes. The resident size is not used, because fragmentation is no growth.
    least_counted_bytes: Option<usize>,
    /// True if the last measurement was near `least_counted_bytes`.
    is_steady: bool,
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
    /// The free memory when the thread's reading was last discarded.
    headroom_basis_bytes: usize,
    has_stopped_purge_thread: bool,
}

impl MemoryGuard {
    /// Returns the last measurement, or `None` if the guard is off.
    #[inline]
    pub fn usage(&self) -> Option<Usage> {
        self.usage
    }

    /// Returns the pressure at the last measurement.
    #[inline]
    pub fn pressure(&self) -> Pressure {
        self.pressure
    }

    /// Returns the treatment of blocked requests.
    pub fn growth(&self) -> Growth {
        self.growth
    }

    /// Returns true while blocked requests wait for memory.
    #[inline]
    pub fn is_waiting(&self) -> bool {
        matches!(self.growth, Growth::Waiting { .. })
    }

    /// Returns the lowest limit.
    pub fn limit(&self) -> &MemoryLimit {
        &self.limit
    }

    /// Returns false on a server whose writes have been accepted already.
    pub fn can_refuse(&self) -> bool {
        self.role != GuardRole::Applier
    }

    /// Returns the least counted memory since memory ran out, or `None` if memory is not out.
    pub fn least_counted_bytes(&self) -> Option<usize> {
        self.least_counted_bytes
    }

    fn is_within_tolerated_growth(&self) -> bool {
        self.least_counted_bytes
            .zip(self.usage)
            .is_some_and(|(least, usage)| ledger::counted_bytes() < least + usage.margin().tolerated_growth())
    }

    /// Returns the pressure below which no request is blocked. Writes that add no data only make holes, and
    /// defragmentation has the range from `Critical` to `Exhausted` to reclaim those before a write waits.
    fn lowest_blocking_pressure(&self) -> Pressure {
        if self.is_capped || self.is_steady { Pressure::Exhausted } else { Pressure::Out }
    }

    /// Returns the pressure for defragmentation. A server that takes all writes can stay at `Out` for good.
    pub fn background_pressure(&self) -> Pressure {
        match self.pressure {
            Pressure::Out if self.lowest_blocking_pressure() > Pressure::Out => Pressure::Short,
            pressure => pressure,
        }
    }

    /// Starts a request that needs memory, and that has `bytes` of arguments. Returns true if it must wait.
    pub fn begin_request(&mut self, bytes: usize, has_waited: bool) -> bool {
        self.blocking_pressure = match self.usage {
            _ if self.is_capped => Pressure::Exhausted,
            // Only the request itself keeps memory out, so the request budget decides.
            Some(usage) if bytes > usage.margin().tolerated_buffers().max(self.missing_bytes()) => {
                Pressure::Exhausted
            }
            // Other clients must not starve a request that has waited.
            _ if bytes < SMALL_REQUEST_BYTES || (has_waited && self.is_waiting()) => Pressure::Critical,
            _ => Pressure::Out,
        };
        self.blocks_request() && self.is_waiting()
    }

    /// Returns true if the request of [`MemoryGuard::begin_request`] must not add data.
    pub fn blocks_request(&self) -> bool {
        self.growth != Growth::Allowed && self.pressure >= self.blocking_pressure
    }

    /// Returns true if growth that can neither wait nor be evicted must fail.
    pub fn is_full(&self) -> bool {
        self.growth == Growth::Refused || self.pressure >= Pressure::Critical
    }

    /// Returns true if the pressure would be critical even without the memory that ends by itself.
    pub fn is_lastingly_critical(&self) -> bool {
        let is_critical = |it: Usage| {
            let buffer_bytes = ledger::total_bytes().saturating_sub(self.follower_reserve_bytes(it));
            it.free_bytes + it.socket_bytes + buffer_bytes < it.margin().critical()
        };
        self.pressure >= Pressure::Critical && self.usage.is_some_and(is_critical)
    }

    /// Returns the value of `memory_guard_state` in INFO.
    pub fn state_name(&self) -> &'static str {
        match self.pressure {
            _ if self.growth == Growth::Refused => "refusing",
            Pressure::Off => "off",
            Pressure::Ample => "ok",
            Pressure::Short => "short",
            Pressure::Out | Pressure::Critical | Pressure::Exhausted => "out",
        }
    }

    /// Returns true if there is at least this pressure, and other processes are not its main cause.
    pub fn has_caused(&self, pressure: Pressure) -> bool {
        self.pressure >= pressure && self.usage.is_some_and(is_main_consumer)
    }

    /// Reads the container's limit again, and discards both readings, because of other processes.
    pub fn find_container(&mut self, now: MonoMs) {
        if self.limit.source() != Source::Machine || now >= self.search_due {
            self.limit = MemoryLimit::lowest();
            self.search_due = now.plus_ms(CONTAINER_SEARCH_MS);
        }
        self.request_measurement();
        expire();
    }

    /// Makes a measurement due that cannot be skipped.
    pub fn request_measurement(&mut self) {
        (self.due_ns, self.expires_at) = (0, MonoMs::default());
    }

    /// Returns true if a measurement is due at this monotonic time.
    #[inline]
    pub fn is_due(&self, now_ns: u64) -> bool {
        now_ns >= self.due_ns
    }

    /// Returns true if commands have allocated or freed much since the last measurement, or have used up the
    /// tolerated growth.
    #[inline]
    pub fn is_outdated(&self) -> bool {
        let changed_bytes = used_memory().abs_diff(self.used_bytes);
        self.usage.is_some_and(|usage| changed_bytes > 2 * usage.margin().step())
            || (self.is_steady && !self.is_within_tolerated_growth())
    }

    /// Returns how much of big arguments the I/O threads may read ahead, for all clients together. That input
    /// is copied several times before the next measurement.
    pub fn read_ahead_bytes(&self) -> usize {
        self.usage.map_or(usize::MAX, |it| bytes_above_margin(it) / READ_AHEAD_DIVISOR)
    }

    /// Returns the memory that must become free for memory to be no longer out.
    pub fn missing_bytes(&self) -> usize {
        self.usage.map_or(0, |it| (it.margin().bytes() + it.margin().step()).saturating_sub(it.free_bytes))
    }

    /// Puts off a measurement that is due, if this process has not changed its size. The resident size is far
    /// cheaper to read than the files of a cgroup. Returns true if it has done so.
    pub fn try_skip_measurement(&mut self, now: MonoMs) -> bool {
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
        let due = |usage| now.plus_ms(measurement_interval_ms(bytes_above_margin(usage) as u64));
        self.due_ns = self.usage.map_or(u64::MAX, |usage| due(usage).as_ms() * 1_000_000);
    }

    /// Measures the container, and updates the pressure. `input_bytes` are the large unfinished requests.
    pub fn measure(&mut self, role: GuardRole, input_bytes: usize, now: MonoMs) {
        self.role = role;
        self.usage = self.read_usage(input_bytes);
        if self.usage.is_some_and(should_purge) && purge() {
            self.usage = self.read_usage(input_bytes);
        }
        if self.usage.is_some_and(|usage| self.classify(usage) >= Pressure::Out) && stop_purge_thread() {
            self.has_stopped_purge_thread = true;
            self.usage = self.read_usage(input_bytes);
        }
        self.update_pressure();
        let lowest_bytes = ledger::counted_bytes().min(self.least_counted_bytes.unwrap_or(usize::MAX));
        self.least_counted_bytes =
            (self.pressure >= Pressure::Out && self.can_refuse()).then_some(lowest_bytes);
        self.is_steady = self.is_within_tolerated_growth();
        let charges_sockets = matches!(self.limit.source(), Source::CgroupMax | Source::CgroupHigh);
        Ledger::current().is_charged_for_sockets.store(charges_sockets && self.usage.is_some(), Relaxed);
        let is_active = self.has_caused(Pressure::Ample);
        GUARANTEE_BYTES.set(if is_active { GUARANTEED_BYTES } else { UNGUARDED_GUARANTEED_BYTES });
        self.schedule_measurement(now);
        let Some(usage) = self.usage else { return };
        (self.used_bytes, self.rss_bytes) = (used_memory(), rss_bytes());
        self.expires_at = now.plus_ms(MAX_AGE_MS);
        // The thread's reading follows the used memory, which fragmentation does not change.
        if usage.free_bytes.abs_diff(self.headroom_basis_bytes)
            > usage.margin().step().max(bytes_above_margin(usage) / 4)
        {
            self.headroom_basis_bytes = usage.free_bytes;
            expire();
        }
    }

    /// Counts a buffer as free until the next measurement, up to half of the margin.
    pub fn tolerate_buffer(&mut self, bytes: usize) {
        if let Some(usage) = &mut self.usage {
            usage.free_bytes += bytes.min(usage.margin().critical());
            self.update_pressure();
        }
    }

    fn update_pressure(&mut self) {
        self.pressure = self.usage.map_or(Pressure::Off, |usage| self.classify(usage));
        Ledger::current().pressure.store(self.pressure as u8, Relaxed);
    }

    /// Starts the allocator's own thread again once memory is no longer short, if the guard has stopped it.
    pub fn restore_purge_thread(&mut self, is_configured: bool) {
        if self.pressure < Pressure::Short && std::mem::take(&mut self.has_stopped_purge_thread) {
            super::set_background_thread(is_configured);
        }
    }

    /// A Raft leader leaves a second margin for its followers.
    fn follower_reserve_bytes(&self, usage: Usage) -> usize {
        if self.role == GuardRole::RaftLeader { usage.margin().bytes() } else { 0 }
    }

    fn read_usage(&self, input_bytes: usize) -> Option<Usage> {
        if self.role == GuardRole::Off {
            return None;
        }
        let usage = self.limit.measure_container()?;
        // The leader's own buffers may use the reserve, because the followers get only the data.
        let buffer_bytes = ledger::total_bytes() + input_bytes;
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

    /// Declares whether writes evict keys instead of taking more memory.
    pub fn set_capped(&mut self, is_capped: bool) {
        self.is_capped = is_capped;
    }

    /// Decides how commands that need memory are treated until the next measurement.
    pub fn update_growth(&mut self, is_reclaiming: bool, now: MonoMs) {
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
    pub fn end_refusal(&mut self) {
        if self.growth == Growth::Refused {
            self.growth = Growth::Allowed;
        }
    }
}

fn is_short(usage: Usage) -> bool {
    usage.free_bytes < usage.margin().short()
}

/// Returns the free memory above the margin.
fn bytes_above_margin(usage: Usage) -> usize {
    usage.free_bytes.saturating_sub(usage.margin().bytes())
}

fn is_main_consumer(usage: Usage) -> bool {
    usage.own_bytes > usage.limit_bytes / 2
}

/// A purge does nothing while the allocator's own thread is in the middle of one, and that thread has a low
/// priority. Waits for its end, and purges. Returns false if the thread is not running.
fn stop_purge_thread() -> bool {
    let is_running = super::control_value(c"background_thread") == Some(1);
    if is_running {
        super::set_background_thread(false);
        purge();
    }
    is_running
}

/// Returns the free pages to the kernel if a buffer of `bytes` would make memory short, for work that cannot
/// wait for the next measurement.
pub fn purge_for_buffer(bytes: usize) {
    if for_buffers() < bytes + margin().bytes() {
        purge();
        if dirty_bytes() > margin().step() && stop_purge_thread() {
            super::set_background_thread(true);
        }
    }
}

/// The kernel counts freed pages as used until the allocator returns them.
fn should_purge(usage: Usage) -> bool {
    is_short(usage) && dirty_bytes() > usage.margin().step() / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alloc::limit;
    use std::path::Path;

    const MIB: usize = 1 << 20;
    const MACHINE: &[(&str, &str)] = &[
        ("/proc/meminfo", "MemTotal: 1048576 kB\nMemAvailable: 512000 kB\nSwapFree: 102400 kB\n"),
        ("/proc/self/status", "VmSize: 102400 kB\nRssAnon: 51200 kB\n"),
        ("/proc/self/limits", "Max address space  unlimited  unlimited  bytes\n"),
    ];
    const FULL_PARENT: &[(&str, &str)] = &[
        ("/proc/self/cgroup", "0::/pod/app"),
        ("/sys/fs/cgroup/pod/app/memory.max", "209715200"),
        ("/sys/fs/cgroup/pod/memory.max", "268435456"),
        ("/sys/fs/cgroup/pod/memory.stat", "anon 209715200\nfile 50000000\n"),
    ];
    const THROTTLED: &[(&str, &str)] = &[
        ("/proc/self/cgroup", "0::/"),
        ("/sys/fs/cgroup/memory.high", "134217728"),
        ("/sys/fs/cgroup/memory.max", "268435456"),
    ];

    #[test]
    fn tightest_limit_applies_to_each_kind_of_work() {
        let ulimit = [("/proc/self/limits", "Max address space  436207616  unlimited  bytes\n")];
        for (case, files, pressure, used_mib, free_mib) in [
            ("swap is free", &[][..], Pressure::Off, 40, [600 - 32, 600 - 8, 600 - 4]),
            ("unwritten pages stop no unit", &[], Pressure::Off, 150, [500 - 32, 500 - 8, 600 - 4]),
            ("the guard ignores those pages", &[], Pressure::Ample, 150, [600 - 32, 600 - 8, 600 - 4]),
            ("the fullest cgroup applies", FULL_PARENT, Pressure::Off, 40, [56 - 16, 56 - 4, 56 - 2]),
            ("throttling stops no unit", THROTTLED, Pressure::Off, 50, [78 - 8, 78 - 2, 206 - 2]),
            ("the address space applies", &ulimit, Pressure::Off, 40, [(416 - 100 - 16) / 3; 3]),
        ] {
            let heap = Heap { used_bytes: used_mib * MIB, retained_bytes: 0, pressure };
            let find = |path: &Path| files.iter().chain(MACHINE).find(|file| Path::new(file.0) == path);
            let max = read_max_used(heap, &|path| Some(find(path)?.1.to_owned()));
            let found = [max.buffers, max.admission, max.completion].map(|bytes| bytes / MIB - used_mib);
            assert_eq!(found, free_mib, "{case}");
        }
    }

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
        limit::simulate(limit * MIB, free * MIB, own * MIB);
        let mut writes = || {
            guard.measure(role, 0, now);
            guard.update_growth(false, now);
            String::from_iter([100, 4096, 100 * MIB].map(|bytes| {
                guard.begin_request(bytes, false);
                if guard.blocks_request() { '-' } else { 'R' }
            }))
        };
        let steady = writes();
        let _data = std::hint::black_box(Vec::<u8>::with_capacity(40 * MIB));
        let grown = writes();
        let published = match pressure() {
            Pressure::Off => "off",
            Pressure::Ample => "on",
            _ => "short",
        };
        simulate(headroom * MIB);
        let bytes = [for_request(0), for_large_request(), for_buffers()];
        let [request, large, buffer] = bytes.map(|bytes| (bytes + MIB / 2) / MIB);
        format!("{:?}, {published}, {request}/{large}/{buffer} MiB, {steady}, {grown}", guard.pressure())
    }

    #[test]
    #[cfg_attr(feature = "sanitizer", ignore = "needs jemalloc")]
    fn decisions_match_the_table() {
        ledger::isolate_thread();
        for (role, mib, expected) in DECISIONS {
            assert_eq!(answers(*role, *mib), *expected, "{mib:?}");
        }
    }

    #[test]
    fn raft_leader_leaves_a_reserve_that_only_its_buffers_may_use() {
        ledger::isolate_thread();
        limit::simulate(256 << 20, 24 << 20, 230 << 20);
        let pressure = |input_bytes| {
            let mut guard = MemoryGuard::default();
            guard.measure(GuardRole::RaftLeader, input_bytes, MonoMs::default());
            guard.pressure()
        };
        assert_eq!([0, 10 << 20].map(pressure), [Pressure::Out, Pressure::Short]);
        let _log = ledger::BufferMemory::new(10 << 20);
        assert_eq!(pressure(0), Pressure::Short);
    }

    #[test]
    #[cfg_attr(feature = "sanitizer", ignore = "needs jemalloc")]
    fn growth_counts_from_the_end_of_a_load() {
        ledger::isolate_thread();
        let mut guard = MemoryGuard::default();
        for (role, free_mib, expected) in [
            (GuardRole::Applier, 15, Growth::Allowed),
            (GuardRole::Primary, 12, Growth::Allowed),
            (GuardRole::Primary, 9, Growth::Refused),
        ] {
            let _data = std::hint::black_box(Vec::<u8>::with_capacity((16 - free_mib) << 20));
            limit::simulate(256 << 20, free_mib << 20, (256 - free_mib) << 20);
            guard.measure(role, 0, MonoMs::default());
            guard.update_growth(false, MonoMs::default());
            assert_eq!(guard.growth(), expected);
        }
    }
}
