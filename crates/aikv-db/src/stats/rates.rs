//! Moving averages of counter rates, for the `instantaneous_*` fields of INFO.

/// Number of samples averaged. One is taken about every 100 ms.
const SAMPLES: usize = 16;

/// The value of a counter at one point in time.
#[derive(Clone, Copy, Debug)]
struct Reading {
    mono_ns: u64,
    value: u64,
}

/// The recent rate of one counter.
#[derive(Clone, Debug, Default)]
pub struct Rate {
    last: Option<Reading>,
    samples: [u64; SAMPLES],
    next: usize,
}

impl Rate {
    /// Samples a monotonically increasing counter.
    pub fn sample(&mut self, now_ns: u64, value: u64) {
        if let Some(last) = self.last {
            let elapsed = now_ns.saturating_sub(last.mono_ns);
            if elapsed == 0 {
                return;
            }
            let grown = u128::from(value.saturating_sub(last.value)) * 1_000_000_000;
            self.samples[self.next] = (grown / u128::from(elapsed)) as u64;
            self.next = (self.next + 1) % SAMPLES;
        }
        self.last = Some(Reading { mono_ns: now_ns, value });
    }

    /// Returns the mean rate per second over the recent samples.
    pub fn per_second(&self) -> u64 {
        self.samples.iter().sum::<u64>() / SAMPLES as u64
    }
}

/// The rates reported by INFO.
#[derive(Clone, Debug, Default)]
pub struct Rates {
    /// Commands per second.
    pub commands: Rate,
    /// Bytes received per second.
    pub input_bytes: Rate,
    /// Bytes sent per second.
    pub output_bytes: Rate,
    /// Values read from the disk tier per second.
    pub tier_reads: Rate,
    /// Event-loop iterations.
    pub iterations: Rate,
    /// Microseconds spent in iterations. Divide by `iterations` for the mean duration.
    pub iteration_us: Rate,
}
