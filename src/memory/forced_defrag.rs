//! Decides when the memory guard defragments, whatever `activedefrag` says. Such a pass is a *forced pass*.

use aikv_sys::alloc::headroom::Pressure;
use aikv_sys::alloc::thresholds::Margin;

const SHORT_CPU_PERCENT: u32 = 25;
const OUT_CPU_PERCENT: u32 = 75;
/// A pass that frees less than this fraction of the fragmentation that starts it has gained nothing.
const MIN_GAIN_DIVISOR: usize = 16;
/// The rest after such a pass lasts this many times as long as the pass.
const REST_MULTIPLE: u64 = 10;

#[derive(Clone, Copy, Default)]
pub(super) enum ForcedDefrag {
    #[default]
    Idle,
    /// The pass continues when the pressure ends. A new pass would start at the same keys again.
    Running { cpu_percent: u32, started_ns: u64, missing_gain_bytes: usize },
    /// Ends early if the fragmentation grows, because the new holes may be of another kind.
    Resting { until_ns: u64, fragmented_bytes: usize },
}

impl ForcedDefrag {
    /// Returns the share of the CPU that the running forced pass gets.
    pub(super) fn cpu_percent(self) -> Option<u32> {
        if let ForcedDefrag::Running { cpu_percent, .. } = self { Some(cpu_percent) } else { None }
    }

    /// Follows a measurement of the container. `fragmented` is slow, and returns bytes.
    pub(super) fn update(
        &mut self,
        pressure: Pressure,
        margin: Margin,
        now_ns: u64,
        fragmented: impl Fn() -> usize,
    ) {
        // Writes are blocked, or soon will be. A refused write makes no further holes, so the fragmentation
        // would never reach a high threshold.
        let (share, threshold_bytes) = if pressure >= Pressure::Out {
            (OUT_CPU_PERCENT, margin.step())
        } else {
            (SHORT_CPU_PERCENT, margin.critical())
        };
        let start_bytes = match self {
            ForcedDefrag::Running { cpu_percent, .. } => {
                *cpu_percent = share;
                return;
            }
            ForcedDefrag::Resting { until_ns, fragmented_bytes } if now_ns < *until_ns => {
                threshold_bytes.max(*fragmented_bytes + threshold_bytes / 2)
            }
            ForcedDefrag::Resting { .. } | ForcedDefrag::Idle => threshold_bytes,
        };
        if pressure >= Pressure::Short && fragmented() > start_bytes {
            let missing_gain_bytes = threshold_bytes / MIN_GAIN_DIVISOR;
            *self = ForcedDefrag::Running { cpu_percent: share, started_ns: now_ns, missing_gain_bytes };
        }
    }

    /// Records the pages that one slice has freed. Between slices, writes can add holes just as fast.
    pub(super) fn record_gain(&mut self, bytes: usize) {
        if let ForcedDefrag::Running { missing_gain_bytes, .. } = self {
            *missing_gain_bytes = missing_gain_bytes.saturating_sub(bytes);
        }
    }

    pub(super) fn finish_pass(&mut self, now_ns: u64, fragmented_bytes: usize) {
        match *self {
            ForcedDefrag::Running { missing_gain_bytes: 0, .. } => *self = ForcedDefrag::Idle,
            ForcedDefrag::Running { started_ns, .. } => {
                let until_ns = now_ns + REST_MULTIPLE * now_ns.saturating_sub(started_ns);
                *self = ForcedDefrag::Resting { until_ns, fragmented_bytes };
            }
            ForcedDefrag::Idle | ForcedDefrag::Resting { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share(
        forced: &mut ForcedDefrag,
        pressure: Pressure,
        now_ns: u64,
        fragmented_mib: usize,
    ) -> Option<u32> {
        forced.update(pressure, Margin::USUAL, now_ns, || fragmented_mib << 20);
        forced.cpu_percent()
    }

    #[test]
    fn forced_defrag_needs_pressure_and_fragmentation_and_then_completes_its_pass() {
        let forced = &mut ForcedDefrag::Idle;
        assert_eq!([share(forced, Pressure::Ample, 0, 99), share(forced, Pressure::Short, 0, 8)], [None; 2]);
        let shares = [Pressure::Short, Pressure::Out, Pressure::Ample].map(|it| share(forced, it, 0, 9));
        assert_eq!(shares, [25, 75, 25].map(Some));
    }

    #[test]
    fn useless_pass_is_repeated_only_after_a_rest_or_for_new_holes() {
        for (gain_bytes, now_ns, mib, expected) in [
            (9, 1099, 20, None),
            (9, 1100, 20, Some(75)),
            (9, 100, 25, Some(75)),
            (1 << 20, 100, 20, Some(75)),
        ] {
            let forced = &mut ForcedDefrag::Idle;
            share(forced, Pressure::Out, 0, 20);
            forced.record_gain(gain_bytes);
            forced.finish_pass(100, 20 << 20);
            assert_eq!(share(forced, Pressure::Out, now_ns, mib), expected);
        }
    }
}
