//! The latency monitor, which keeps the recent spikes of each event. A spike is a duration of at least
//! `latency-monitor-threshold`.

use aikv_config::Config;
use aikv_sys::clock::Now;
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of samples kept per event.
const SAMPLES_MAX: usize = 160;

/// One latency spike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LatencySample {
    /// When the spike occurred.
    pub unix_seconds: i64,
    /// Duration of the spike.
    pub ms: u64,
}

/// The latency history of one event.
#[derive(Clone, Debug, Default)]
pub struct LatencySeries {
    /// The all-time maximum.
    pub max_ms: u64,
    /// The most recent samples, oldest first.
    pub samples: VecDeque<LatencySample>,
}

/// Latency histories by event name, for the LATENCY command.
#[derive(Default)]
pub struct LatencyMonitor {
    events: BTreeMap<&'static str, LatencySeries>,
}

impl LatencyMonitor {
    /// Records an event's duration if it reaches the threshold.
    pub fn record(&mut self, event: &'static str, config: &Config, now: Now, ms: u64) {
        let threshold_ms = config.latency_monitor_threshold;
        if threshold_ms > 0 && ms >= threshold_ms {
            self.add(event, now.wall_ms / 1000, ms);
        }
    }

    /// Adds a sample. Within one second, only the maximum is kept.
    fn add(&mut self, event: &'static str, unix_seconds: i64, ms: u64) {
        let series = self.events.entry(event).or_default();
        series.max_ms = series.max_ms.max(ms);
        if let Some(last) = series.samples.back_mut()
            && last.unix_seconds == unix_seconds
        {
            last.ms = last.ms.max(ms);
            return;
        }
        if series.samples.len() == SAMPLES_MAX {
            series.samples.pop_front();
        }
        series.samples.push_back(LatencySample { unix_seconds, ms });
    }

    /// Iterates over all events, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, &LatencySeries)> {
        self.events.iter().map(|(name, series)| (*name, series))
    }

    /// Returns the spikes of an event, or `None` if none is recorded.
    pub fn get(&self, event: &str) -> Option<&LatencySeries> {
        self.events.get(event)
    }

    /// Resets one event, or all if `event` is `None`. Returns the number of events removed.
    pub fn reset(&mut self, event: Option<&str>) -> usize {
        match event {
            Some(event) => usize::from(self.events.remove(event).is_some()),
            None => std::mem::take(&mut self.events).len(),
        }
    }
}
