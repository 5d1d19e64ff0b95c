//! Clocks. All time in the server comes from this module, and Clippy rejects other sources. Monotonic
//! time is used for durations, timers and latencies; wall time is used for expiry and logs. Tests and
//! simulations use a fake clock that moves only when it is advanced.
//!
//! "TSC" stands for the CPU's time-stamp counter on x86-64, and for the virtual counter `CNTVCT_EL0` on
//! arm64.

mod timestamp;

use std::cell::Cell;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

pub use timestamp::{MonoMs, UnixMs};

/// A point in time for measurements in benchmarks.
#[expect(clippy::disallowed_types, reason = "benchmarks measure real time")]
pub type Moment = std::time::Instant;

/// A source of time. Clones of a real clock are independent; clones of a fake clock share the same time.
#[derive(Clone, Debug)]
pub enum Clock {
    /// The clocks of the machine.
    Real(RealClock),
    /// A clock that only moves by [`Clock::advance`].
    Fake(Arc<FakeClock>),
}

impl Clock {
    /// Returns a real clock. The first call spends about 2 ms calibrating the time-stamp counter (TSC).
    pub fn real() -> Clock {
        Clock::Real(RealClock::new())
    }

    /// Returns a fake clock. Its wall time starts at `start_wall_ms` (Unix time in ms), and its monotonic
    /// time starts at 1 s.
    pub fn fake(start_wall_ms: i64) -> Clock {
        let wall_offset_us = start_wall_ms * 1_000 - 1_000_000;
        Clock::Fake(Arc::new(FakeClock {
            mono_ns: AtomicU64::new(1_000_000_000),
            wall_offset_us: AtomicI64::new(wall_offset_us),
        }))
    }

    /// Returns monotonic nanoseconds since an arbitrary origin. Costs about one TSC read.
    #[inline]
    pub fn mono_ns(&self) -> u64 {
        match self {
            Clock::Real(clock) => clock.mono_ns(),
            Clock::Fake(clock) => clock.mono_ns.load(Ordering::Relaxed),
        }
    }

    /// Returns microseconds since boot from a clock that is consistent across threads. See [`boot_time_us`].
    pub fn boot_time_us(&self) -> u64 {
        match self {
            Clock::Real(_) => boot_time_us(),
            Clock::Fake(clock) => clock.mono_ns.load(Ordering::Relaxed) / 1_000,
        }
    }

    /// Returns Unix time in microseconds. The wall clock may jump.
    #[inline]
    pub fn wall_us(&self) -> i64 {
        match self {
            Clock::Real(_) => system_wall_us(),
            Clock::Fake(clock) => {
                let mono_us = (clock.mono_ns.load(Ordering::Relaxed) / 1_000) as i64;
                mono_us + clock.wall_offset_us.load(Ordering::Relaxed)
            }
        }
    }

    /// Returns Unix time in ms.
    #[inline]
    pub fn wall_ms(&self) -> i64 {
        self.wall_us() / 1_000
    }

    /// Recalibrates the TSC against the kernel clock, so that this clock follows the kernel's frequency
    /// corrections. Call this about once per second. Calls within 100 ms of the last calibration do nothing.
    pub fn recalibrate(&self) {
        if let Clock::Real(clock) = self {
            clock.recalibrate();
        }
    }

    /// Blocks the calling thread for `ns` (`DEBUG SLEEP`). A fake clock advances instead.
    pub fn sleep(&self, ns: u64) {
        match self {
            Clock::Real(_) => std::thread::sleep(std::time::Duration::from_nanos(ns)),
            Clock::Fake(_) => self.advance(ns),
        }
    }

    /// Advances the monotonic and wall time of a fake clock by `ns`.
    ///
    /// # Panics
    /// Panics on a real clock.
    pub fn advance(&self, ns: u64) {
        self.expect_fake().mono_ns.fetch_add(ns, Ordering::Relaxed);
    }

    /// Steps the wall time of a fake clock forward or backward by `ms`, simulating a change of the system
    /// date.
    ///
    /// # Panics
    /// Panics on a real clock.
    pub fn jump_wall_ms(&self, ms: i64) {
        self.expect_fake().wall_offset_us.fetch_add(ms * 1_000, Ordering::Relaxed);
    }

    fn expect_fake(&self) -> &FakeClock {
        match self {
            Clock::Fake(clock) => clock,
            Clock::Real(_) => panic!("only a fake clock can be moved"),
        }
    }

    /// Returns the `monotonic_clock` field of INFO.
    pub fn name(&self) -> String {
        match self {
            Clock::Real(RealClock { source: ClockSource::Tsc { frequency, .. } }) => {
                let counter = if cfg!(target_arch = "aarch64") { "ARM CNTVCT" } else { "X86 TSC" };
                format!("{counter} @ {} ticks/us", frequency / 1_000_000)
            }
            Clock::Real(_) => "POSIX clock_gettime".to_owned(),
            Clock::Fake(_) => "fake".to_owned(),
        }
    }
}

/// Returns microseconds since boot, including time spent suspended. All threads see the same clock.
pub fn boot_time_us() -> u64 {
    system_ns(REFERENCE_CLOCK) as u64 / 1000
}

/// State of a fake clock.
#[derive(Debug)]
pub struct FakeClock {
    mono_ns: AtomicU64,
    wall_offset_us: AtomicI64,
}

/// The real monotonic clock, backed by the TSC where possible and by `clock_gettime` otherwise.
#[derive(Clone, Debug)]
pub struct RealClock {
    source: ClockSource,
}

#[derive(Clone, Debug)]
enum ClockSource {
    /// The CPU's time-stamp counter, mapped linearly to the kernel's monotonic time.
    Tsc { mapping: Cell<TscMapping>, calibrated: Cell<CalibrationPoint>, frequency: u64 },
    /// `clock_gettime`, which usually runs in the vDSO without entering the kernel.
    System,
}

/// Converts TSC counts to time: `ns = base_ns + (count - base_count) * ns_per_count / 2^32`.
#[derive(Clone, Copy, Debug)]
struct TscMapping {
    base_count: u64,
    base_ns: u64,
    /// 32.32 fixed point.
    ns_per_count: u64,
}

impl TscMapping {
    #[inline]
    fn at(self, count: u64) -> u64 {
        // The counters of different cores may be slightly skewed, so `count` can be below `base_count`.
        let elapsed = count.saturating_sub(self.base_count);
        self.base_ns + ((u128::from(elapsed) * u128::from(self.ns_per_count)) >> 32) as u64
    }
}

/// A simultaneous reading of the TSC and the kernel clock.
#[derive(Clone, Copy, Debug)]
struct CalibrationPoint {
    count: u64,
    system_ns: u64,
}

/// The kernel clock used as the reference. It is never stepped and includes time spent suspended.
const REFERENCE_CLOCK: libc::clockid_t = crate::platform::BOOT_CLOCK;

/// Maximum TSC skew between cores. If the counter goes back by more than this many ticks, it is assumed to
/// have been reset by a system suspend.
const MAX_TSC_SKEW: u64 = 1_000_000;

/// Minimum interval between calibrations. Over shorter intervals, measurement overhead would dominate.
const MIN_CALIBRATION_INTERVAL_NS: u64 = 100_000_000;

/// If the TSC clock lags behind the kernel clock by more than this, the cause is a suspend or a VM migration
/// and not drift. The TSC clock then steps forward.
const STEP_THRESHOLD_NS: i64 = 50_000_000;

impl RealClock {
    fn new() -> RealClock {
        let Some(frequency) = tsc_frequency() else {
            return RealClock { source: ClockSource::System };
        };
        let (count, system_ns) = read_both();
        let ns_per_count = ((1_000_000_000u128 << 32) / u128::from(frequency)) as u64;
        let mapping = Cell::new(TscMapping { base_count: count, base_ns: system_ns, ns_per_count });
        let calibrated = Cell::new(CalibrationPoint { count, system_ns });
        RealClock { source: ClockSource::Tsc { mapping, calibrated, frequency } }
    }

    #[inline]
    fn mono_ns(&self) -> u64 {
        match &self.source {
            ClockSource::Tsc { mapping, calibrated, .. } => {
                let count = read_tsc();
                if count + MAX_TSC_SKEW < mapping.get().base_count {
                    rebase_after_tsc_reset(mapping, calibrated);
                }
                mapping.get().at(count)
            }
            ClockSource::System => system_ns(REFERENCE_CLOCK) as u64,
        }
    }

    fn recalibrate(&self) {
        let ClockSource::Tsc { mapping, calibrated, .. } = &self.source else {
            return;
        };
        let (count, system_ns) = read_both();
        let last = calibrated.get();
        if system_ns.saturating_sub(last.system_ns) >= MIN_CALIBRATION_INTERVAL_NS && count > last.count {
            mapping.set(adjust_mapping(mapping.get(), last, count, system_ns));
            calibrated.set(CalibrationPoint { count, system_ns });
        }
    }
}

/// Rebases the mapping on the kernel clock after the TSC was reset. The base time never moves backward.
#[cold]
fn rebase_after_tsc_reset(mapping: &Cell<TscMapping>, calibrated: &Cell<CalibrationPoint>) {
    let (count, system_ns) = read_both();
    let old = mapping.get();
    mapping.set(TscMapping { base_count: count, base_ns: system_ns.max(old.base_ns), ..old });
    calibrated.set(CalibrationPoint { count, system_ns });
}

/// Returns the mapping to use from `count` on. The new mapping uses the TSC rate measured since the last
/// calibration. That rate is adjusted by at most 10%, so that the current offset from the kernel clock
/// disappears over about one more calibration interval. Time never steps backward.
fn adjust_mapping(mapping: TscMapping, last: CalibrationPoint, count: u64, system_ns: u64) -> TscMapping {
    let (counts, ns) = (count - last.count, system_ns - last.system_ns);
    let current_ns = mapping.at(count);
    let error = current_ns as i64 - system_ns as i64; // positive if the TSC clock is ahead
    if error < -STEP_THRESHOLD_NS {
        // The counter may have paused, so this interval does not measure its rate.
        return TscMapping { base_count: count, base_ns: system_ns, ..mapping };
    }
    let slewed_ns = (ns as i64 - error).clamp(ns as i64 * 9 / 10, ns as i64 * 11 / 10) as u64;
    let ns_per_count = ((u128::from(slewed_ns) << 32) / u128::from(counts)) as u64;
    TscMapping { base_count: count, base_ns: current_ns, ns_per_count }
}

/// Returns Unix time in microseconds for the logger, which has no [`Clock`].
pub(super) fn system_wall_us() -> i64 {
    system_ns(libc::CLOCK_REALTIME) / 1_000
}

/// Returns Unix time in seconds for callers without a [`Clock`], such as the certificate expiry check.
pub fn wall_seconds() -> i64 {
    system_wall_us() / 1_000_000
}

/// Reads a kernel clock, in nanoseconds.
fn system_ns(clock: libc::clockid_t) -> i64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only to `time`. It cannot fail for the clocks used here.
    unsafe { libc::clock_gettime(clock, &mut time) };
    time.tv_sec * 1_000_000_000 + time.tv_nsec
}

#[inline]
fn read_tsc() -> u64 {
    cfg_select! {
        all(target_arch = "x86_64", not(miri)) => {
            // SAFETY: every x86-64 CPU has RDTSC, and Linux and macOS allow it in user space.
            unsafe { core::arch::x86_64::_rdtsc() }
        }
        all(target_arch = "aarch64", not(miri)) => {
            let count;
            // SAFETY: every arm64 CPU has this register, and Linux and macOS let user space read it.
            unsafe {
                core::arch::asm!("mrs {}, cntvct_el0", out(reg) count, options(nostack, preserves_flags));
            }
            count
        }
        _ => { 0 }
    }
}

/// Reads the TSC and the kernel clock as close together as possible, taking the best of three attempts.
fn read_both() -> (u64, u64) {
    let tries = (0..3).map(|_| {
        let before = read_tsc();
        let ns = system_ns(REFERENCE_CLOCK) as u64;
        let gap = read_tsc().wrapping_sub(before);
        (gap, before.wrapping_add(gap / 2), ns)
    });
    tries.min_by_key(|(gap, ..)| *gap).map(|(_, count, ns)| (count, ns)).expect("there are three attempts")
}

/// Returns the TSC frequency in Hz, measured once per process, or `None` if the TSC is unreliable.
fn tsc_frequency() -> Option<u64> {
    static FREQUENCY: OnceLock<Option<u64>> = OnceLock::new();
    *FREQUENCY.get_or_init(|| {
        if !is_tsc_reliable() {
            return None;
        }
        let (start_count, start_ns) = read_both();
        let mut now = read_both();
        while now.1.saturating_sub(start_ns) < 2_000_000 {
            now = read_both();
        }
        let counts = u128::from(now.0.checked_sub(start_count)?);
        let frequency = (counts * 1_000_000_000 / u128::from(now.1 - start_ns)) as u64;
        // The counter of an arm64 CPU can be as slow as 24 MHz.
        (10_000_000..10_000_000_000).contains(&frequency).then_some(frequency)
    })
}

/// Returns true if the TSC runs at a constant rate in all power states, and the kernel trusts it. The kernel
/// is assumed to trust the TSC if its clock source is based on it, or if the name of that source cannot be
/// read.
fn is_tsc_reliable() -> bool {
    const TSC_SOURCES: [&str; 6] =
        ["tsc", "kvm-clock", "hyperv_clocksource_tsc_page", "xen", "arch_sys_counter", ""];
    let has_constant_rate = cfg_select! {
        all(target_arch = "x86_64", not(miri)) => {{
            use core::arch::x86_64::__cpuid;
            __cpuid(0x8000_0000).eax >= 0x8000_0007 && __cpuid(0x8000_0007).edx & (1 << 8) != 0
        }}
        _ => { cfg!(all(target_arch = "aarch64", not(miri))) }
    };
    let source = "/sys/devices/system/clocksource/clocksource0/current_clocksource";
    has_constant_rate && TSC_SOURCES.contains(&crate::process::kernel_text(source).trim())
}

/// A reading of the monotonic and wall clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// Monotonic nanoseconds.
    pub mono_ns: u64,
    /// Unix time in ms.
    pub wall_ms: i64,
}

impl Now {
    /// Returns the monotonic time, for deadlines and durations.
    #[inline]
    pub fn mono(&self) -> MonoMs {
        MonoMs::from_ms(self.mono_ms())
    }

    /// Returns the wall-clock time, which can jump.
    #[inline]
    pub fn unix(&self) -> UnixMs {
        UnixMs::from_ms(self.wall_ms)
    }

    /// Returns the monotonic time in ms.
    #[inline]
    pub fn mono_ms(&self) -> u64 {
        self.mono_ns / 1_000_000
    }
}

/// A clock with its latest reading cached, so that everything in one command, transaction or script sees the
/// same time.
pub struct CachedClock {
    /// The source of the readings. Reading it directly bypasses the cache.
    pub clock: Clock,
    /// The latest reading.
    pub now: Now,
    /// Wall time minus monotonic time, sampled at the start of this event-loop iteration.
    wall_offset_ns: i64,
}

impl CachedClock {
    /// Wraps `clock`. The cached reading is zero until the first update.
    pub fn new(clock: Clock) -> CachedClock {
        CachedClock { clock, now: Now::default(), wall_offset_ns: 0 }
    }

    /// Reads both clocks. Called once per event-loop iteration.
    pub fn begin_iteration(&mut self) {
        self.wall_offset_ns = self.clock.wall_us() * 1000 - self.clock.mono_ns() as i64;
        self.refresh();
    }

    /// Reads the monotonic clock and derives the wall time from it. Called once per command.
    #[inline]
    pub fn refresh(&mut self) {
        let mono_ns = self.clock.mono_ns();
        let wall_ms = ((mono_ns as i64 + self.wall_offset_ns) as u64 / 1_000_000) as i64;
        self.now = Now { mono_ns, wall_ms };
    }

    /// Converts a monotonic time in this iteration to Unix time in microseconds.
    pub fn wall_us_at(&self, mono_ns: u64) -> i64 {
        (mono_ns as i64 + self.wall_offset_ns) / 1000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fake_clock_moves_only_when_advanced() {
        let clock = Clock::fake(1_700_000_000_000);
        let shared = clock.clone();
        assert_eq!(clock.wall_ms(), 1_700_000_000_000);
        let start = clock.mono_ns();
        shared.advance(1_500_000_000);
        assert_eq!((clock.mono_ns() - start, clock.wall_ms()), (1_500_000_000, 1_700_000_001_500));
        clock.jump_wall_ms(-10_000);
        assert_eq!((clock.mono_ns() - start, clock.wall_us()), (1_500_000_000, 1_699_999_991_500_000));
    }

    #[test]
    fn real_clock_tracks_kernel_clock() {
        let clock = Clock::real();
        assert!(!cfg!(target_arch = "aarch64") || clock.name().starts_with("ARM CNTVCT"), "{}", clock.name());
        let mut last = clock.mono_ns();
        let start = system_ns(REFERENCE_CLOCK) as u64;
        let mut next_tick = start;
        loop {
            let system = system_ns(REFERENCE_CLOCK) as u64;
            let now = clock.mono_ns();
            assert!(now >= last, "went back by {} ns", last - now);
            last = now;
            if system > next_tick {
                clock.recalibrate();
                next_tick += 50_000_000;
            }
            if system > start + 400_000_000 {
                break;
            }
        }
        let error = clock.mono_ns() as i64 - system_ns(REFERENCE_CLOCK);
        assert!(error.abs() < 2_000_000, "{error} ns off; {}", clock.name());
        let wall = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
        assert!((clock.wall_ms() - wall).abs() < 1_000);
    }

    #[test]
    fn calibration_removes_drift_without_stepping_back() {
        // The counter runs 0.1% faster than the assumed 1 count per ns.
        let mut mapping = TscMapping { base_count: 0, base_ns: 0, ns_per_count: 1 << 32 };
        let mut last = CalibrationPoint { count: 0, system_ns: 0 };
        for second in 1..=20u64 {
            let (count, system_ns) = (second * 1_001_000_000, second * 1_000_000_000);
            let before = mapping.at(count);
            mapping = adjust_mapping(mapping, last, count, system_ns);
            assert_eq!(mapping.at(count), before);
            last = CalibrationPoint { count, system_ns };
        }
        let error = mapping.at(20 * 1_001_000_000) as i64 - 20_000_000_000;
        assert!(error.abs() < 1_000, "{error}");
        // After a suspend the kernel clock is far ahead, so the mapping must step.
        let jumped = adjust_mapping(mapping, last, last.count + 1_000, last.system_ns + 60_000_000_000);
        assert_eq!(jumped.at(last.count + 1_000), last.system_ns + 60_000_000_000);
        assert_eq!(jumped.ns_per_count, mapping.ns_per_count);
    }
}
