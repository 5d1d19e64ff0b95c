//! A log-linear histogram of durations, like HdrHistogram: each range between two consecutive powers of two
//! is divided into equal buckets. The relative error is bounded, and recording a value is one array
//! increment.

/// Each range between two powers of two has `2^SUB_BITS` = 32 buckets, which gives an error of about 3%.
const SUB_BITS: u32 = 5;
const SUB: usize = 1 << SUB_BITS;
/// Number of powers of two covered, up to 2^40 ns (about 18 minutes). Longer durations fall in the last
/// bucket.
const POWERS: usize = 41 - SUB_BITS as usize;

/// A histogram of durations in nanoseconds.
#[derive(Clone)]
pub struct Histogram {
    counts: Box<[u32]>,
    total: u64,
}

/// A histogram together with the exact sum of its values.
#[derive(Clone, Default)]
pub struct Durations {
    /// The distribution of the durations.
    pub counts: Histogram,
    /// The total of all durations, without the rounding of the buckets.
    pub sum_ns: u64,
}

impl Durations {
    /// Adds one duration, in nanoseconds.
    pub fn record(&mut self, ns: u64) {
        self.counts.record(ns);
        self.sum_ns += ns;
    }
}

impl Default for Histogram {
    fn default() -> Self {
        Histogram { counts: vec![0; POWERS * SUB].into_boxed_slice(), total: 0 }
    }
}

impl Histogram {
    #[inline]
    pub(crate) fn record(&mut self, ns: u64) {
        let i = index(ns);
        self.counts[i] = self.counts[i].saturating_add(1);
        self.total += 1;
    }

    /// Merges another histogram into this one.
    pub fn add(&mut self, other: &Histogram) {
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count = count.saturating_add(*more);
        }
        self.total += other.total;
    }

    /// Returns the values recorded since `earlier`, an older copy of this histogram. Returns all values if
    /// there was a reset in between.
    pub fn since(&self, earlier: &Histogram) -> Histogram {
        if self.total < earlier.total {
            return self.clone();
        }
        let pairs = self.counts.iter().zip(&earlier.counts);
        let counts: Box<[u32]> = pairs.map(|(now, then)| now.saturating_sub(*then)).collect();
        Histogram { total: counts.iter().map(|count| u64::from(*count)).sum(), counts }
    }

    /// Returns the number of recorded values.
    pub fn count(&self) -> u64 {
        self.total
    }

    /// Returns the duration at the given percentile, in nanoseconds. `percent` ranges from 0 to 100.
    pub fn percentile(&self, percent: f64) -> u64 {
        let rank = ((percent / 100.0 * self.total as f64).ceil() as u64).clamp(1, self.total.max(1));
        let mut seen = 0;
        for (i, count) in self.counts.iter().enumerate() {
            seen += u64::from(*count);
            if seen >= rank {
                return upper_bound(i);
            }
        }
        0
    }

    /// Returns pairs of a limit in µs and the number of values at or below that limit. The limits are powers
    /// of two. The list starts at the first limit with a nonzero count and ends at the first that covers all
    /// values.
    pub fn powers_of_two_us(&self) -> Vec<(u64, u64)> {
        let mut out = Vec::new();
        let (mut seen, mut i, mut limit_us) = (0, 0, 1u64);
        while seen < self.total {
            while i < self.counts.len() && upper_bound(i) <= limit_us * 1000 {
                seen += u64::from(self.counts[i]);
                i += 1;
            }
            if seen > 0 {
                out.push((limit_us, seen));
            }
            if i == self.counts.len() {
                break;
            }
            limit_us *= 2;
        }
        out
    }
}

#[inline]
fn index(ns: u64) -> usize {
    if ns < SUB as u64 {
        return ns as usize;
    }
    let power = 63 - ns.leading_zeros();
    let shift = power - SUB_BITS;
    let i = ((shift as usize + 1) << SUB_BITS) + ((ns >> shift) as usize & (SUB - 1));
    i.min(POWERS * SUB - 1)
}

/// Returns the largest duration in bucket `i`.
fn upper_bound(i: usize) -> u64 {
    let (row, sub) = (i >> SUB_BITS, (i & (SUB - 1)) as u64);
    if row == 0 {
        return sub;
    }
    let shift = row - 1;
    ((SUB as u64 + sub + 1) << shift) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_is_within_its_bucket_bounds() {
        for ns in (0..100_000u64).chain((17..40).map(|p| (1 << p) + 12345)) {
            let i = index(ns);
            assert!(upper_bound(i) >= ns, "{ns}");
            assert!(i == 0 || upper_bound(i - 1) < ns, "{ns}");
            assert!((upper_bound(i) - ns) as f64 <= 0.032 * ns as f64 + 1.0, "{ns}");
        }
    }

    #[test]
    fn percentiles_are_within_error_bound() {
        let mut h = Histogram::default();
        for us in 1..=1000u64 {
            h.record(us * 1000);
        }
        for (percent, us) in [(50.0, 500.0), (99.0, 990.0), (99.9, 999.0), (100.0, 1000.0)] {
            let got = h.percentile(percent) as f64 / 1000.0;
            assert!((got - us).abs() / us < 0.04, "{percent}: {got}");
        }
        assert_eq!(h.powers_of_two_us().last().map(|(_, n)| *n), Some(1000));
        let before = h.clone();
        for _ in 0..10 {
            h.record(5_000_000);
        }
        let recent = h.since(&before);
        assert_eq!((recent.count(), recent.percentile(1.0)), (10, h.percentile(100.0)));
        let mut sum = before.clone();
        sum.add(&recent);
        assert_eq!((sum.count(), sum.percentile(99.5)), (h.count(), h.percentile(99.5)));
    }
}
