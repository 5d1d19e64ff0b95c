//! Per-command statistics, for INFO commandstats and latencystats.

use super::histogram::Histogram;

/// The statistics of one command.
#[derive(Clone, Default)]
pub struct CommandCounters {
    /// Calls that were executed.
    pub calls: u64,
    /// Total duration of the executed calls.
    pub ns: u64,
    /// Calls rejected before execution.
    pub rejected: u64,
    /// Calls that were executed and returned an error.
    pub failed: u64,
    /// The latency histogram, created once `latency-tracking` is on.
    pub durations: Option<Histogram>,
}

/// The statistics of all commands, indexed by command ID.
pub struct CommandStats(Vec<CommandCounters>);

impl CommandStats {
    /// Creates zeroed counters for `commands` commands.
    pub(crate) fn new(commands: usize) -> Self {
        CommandStats(vec![CommandCounters::default(); commands])
    }

    /// Counts an executed call. If `track` is set, also records its duration in the histogram.
    #[inline]
    pub fn record_call(&mut self, id: usize, ns: u64, track: bool) {
        let c = &mut self.0[id];
        c.calls += 1;
        c.ns += ns;
        if track {
            c.durations.get_or_insert_default().record(ns);
        }
    }

    /// Counts a call that ran and returned an error (`failed_calls`).
    pub fn record_failure(&mut self, id: usize) {
        self.0[id].failed += 1;
    }

    /// Counts a call that was refused before it ran (`rejected_calls`).
    pub fn record_rejection(&mut self, id: usize) {
        self.0[id].rejected += 1;
    }

    /// Returns the counters of the command that has `id` in the command table.
    pub fn get(&self, id: usize) -> &CommandCounters {
        &self.0[id]
    }

    /// Resets all counters and histograms.
    pub(crate) fn reset(&mut self) {
        for c in &mut self.0 {
            *c = CommandCounters::default();
        }
    }
}
