//! The recent time that replies have waited for the disk or the quorum, which command latencies omit.
//! A periodic job derives it from counters that the server keeps anyway.

use crate::server::Server;
use std::collections::VecDeque;

/// The number of intervals, of one second each, that the averages cover.
const WINDOW_INTERVALS: usize = 10;
/// A shorter wait is comparable to a round trip in a data center, and never dominates.
const MIN_DOMINANT_US: u64 = 1000;

/// The counters at one moment.
#[derive(Clone, Copy, Default)]
struct Totals {
    /// The waits in progress.
    held: u64,
    waits: u64,
    wait_us: u64,
    /// Reads from client sockets, which stand for round trips.
    round_trips: u64,
    command_us: u64,
    /// The fsyncs of the AOF, or the Raft commits.
    commits: u64,
    commit_us: u64,
}

/// The waits of held replies in the last [`WINDOW_INTERVALS`] seconds.
#[derive(Default)]
pub(in crate::server) struct DurabilityWait {
    /// Oldest first.
    samples: VecDeque<Totals>,
}

impl DurabilityWait {
    fn add(&mut self, totals: Totals) {
        // CONFIG RESETSTAT lowers the counters.
        let was_reset = |last: &Totals| totals.wait_us < last.wait_us || totals.waits < last.waits;
        if self.samples.back().is_some_and(was_reset) {
            self.samples.clear();
        } else if self.samples.len() > WINDOW_INTERVALS {
            self.samples.pop_front();
        }
        self.samples.push_back(totals);
    }

    fn growth(&self, counter: fn(&Totals) -> u64) -> u64 {
        let [oldest, newest] = [self.samples.front(), self.samples.back()].map(|it| it.map_or(0, counter));
        newest.saturating_sub(oldest)
    }

    /// Returns the mean wait of the replies that were held, or 0 if none was.
    pub(in crate::server) fn mean_us(&self) -> u64 {
        // During a stall, the time grows although no wait begins.
        let waits = self.growth(|it| it.waits).max(self.samples.front().map_or(0, |it| it.held));
        self.growth(|it| it.wait_us).checked_div(waits).unwrap_or(0)
    }

    /// Returns true if the wait is most of the latency of the average request, held or not. The commits must
    /// be slow too, because a busy event loop also keeps replies held.
    pub(in crate::server) fn is_dominant(&self) -> bool {
        let wait_us = self.growth(|it| it.wait_us);
        wait_us > self.growth(|it| it.command_us)
            && wait_us >= self.growth(|it| it.round_trips) * MIN_DOMINANT_US
            && self.growth(|it| it.commit_us) >= self.growth(|it| it.commits) * MIN_DOMINANT_US
    }
}

impl Server {
    /// Runs once per second.
    pub(super) fn sample_durability_wait(&mut self) {
        let (meter, counters) = (&self.clients.held_replies, &self.stats.counters);
        let fsyncs = &self.persistence.aof.stats.fsync_durations;
        let commits = self.cluster.node().map_or(fsyncs, |node| &node.stats.commits);
        self.warnings.durability_wait.add(Totals {
            held: meter.current(),
            waits: meter.count(),
            wait_us: meter.total_us(),
            round_trips: counters.reads,
            command_us: counters.loop_command_us,
            commits: commits.counts.count(),
            commit_us: commits.sum_ns / 1000,
        });
    }

    /// Returns the options that let replies skip the wait, separated by commas, the safest first.
    pub(in crate::server) fn durability_wait_options(&self) -> &'static str {
        if self.cluster.is_sharded(&self.config) {
            "cluster-write-acks"
        } else if self.cluster.is_enabled() {
            "cache-databases,cluster-write-acks"
        } else {
            "cache-databases,appendfsync"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One second in which a single client writes to a disk whose fsyncs take 5 ms.
    const SLOW_DISK: Totals = Totals {
        held: 0,
        waits: 200,
        wait_us: 1_000_000,
        round_trips: 200,
        command_us: 1000,
        commits: 200,
        commit_us: 1_000_000,
    };

    fn window(samples: &[Totals]) -> (u64, bool) {
        let mut wait = DurabilityWait::default();
        for totals in samples {
            wait.add(*totals);
        }
        (wait.mean_us(), wait.is_dominant())
    }

    #[test]
    fn wait_dominates_only_if_commits_are_slow_and_delay_the_average_request() {
        let after = |totals| window(&[Totals::default(), totals]);
        assert_eq!(after(SLOW_DISK), (5000, true));
        assert_eq!(after(Totals { commit_us: 20_000, ..SLOW_DISK }), (5000, false), "a fast disk");
        assert_eq!(after(Totals { round_trips: 20_000, ..SLOW_DISK }), (5000, false), "mostly reads");
        assert_eq!(after(Totals { command_us: 2_000_000, ..SLOW_DISK }), (5000, false), "slow commands");
        assert_eq!(after(Totals::default()), (0, false));
        assert_eq!(window(&[]), (0, false));
    }

    #[test]
    fn stall_shows_although_no_wait_begins_or_ends() {
        let start = Totals { held: 2, ..SLOW_DISK };
        assert_eq!(window(&[start, Totals { wait_us: 3_000_000, ..start }]), (1_000_000, true));
    }

    #[test]
    fn waits_leave_the_window_with_age_or_a_reset() {
        let after_idle =
            |seconds: usize| window(&[vec![Totals::default()], vec![SLOW_DISK; seconds]].concat());
        assert_eq!([WINDOW_INTERVALS, WINDOW_INTERVALS + 1].map(after_idle), [(5000, true), (0, false)]);
        let later = Totals { waits: 1, wait_us: 100, round_trips: 1, ..Totals::default() };
        assert_eq!(window(&[SLOW_DISK, Totals::default(), later]), (100, false));
    }
}
