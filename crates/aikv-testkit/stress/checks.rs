//! Compares two measurements. The thresholds find cliffs, and ignore differences of a few times.

use crate::actors::Role;
use crate::measure::{ActorMeasurement, Measurement};
use crate::options::CONTAINER_MB;
use std::fmt;

const WAIT_FACTOR: f64 = 4.0;
const MIN_WAIT_MS: f64 = 100.0;
const MIN_LAG_MS: f64 = 250.0;
const SNAPSHOT_FACTOR: f64 = 3.0;
const MIN_SNAPSHOT_MS: f64 = 1_000.0;
/// For the numbers of evicted and of expired keys.
const KEYS_FACTOR: f64 = 4.0;
const MIN_EVICTED_KEYS: f64 = 1_000.0;
const MIN_EXPIRED_KEYS: f64 = 20_000.0;
const MIN_ERROR_BATCHES: usize = 100;
const MIN_OVERFILL_MB: f64 = 24.0;
const RATE_FACTOR: f64 = 5.0;
const RECOVERY_FACTOR: f64 = 3.0;
/// A rate from fewer batches is too coarse to show a recovery.
const MIN_RECOVERY_BATCHES: usize = 20;
const RSS_FACTOR: f64 = 2.0;
const MIN_RSS_MB: u64 = 50;
const HIT_POINTS: f64 = 40.0;
const FILL_FACTOR: f64 = 2.0;
/// Once the memory is full, each further write evicts, so the evictions are comparable only at the same rate.
const EVICTION_FILL_FACTOR: f64 = 1.05;
/// The hot set, the other actors and the allocator's size classes can take the rest of the free memory.
const MIN_FILLED_SHARE: f64 = 0.5;
/// A finding that exceeds its threshold this many times is printed even if it does not repeat.
const VERY_LARGE: f64 = 5.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    Wait,
    Lag,
    Snapshot,
    Rate,
    Recovery,
    Memory,
    Overfill,
    Evictions,
    Expiry,
    HotKeys,
    NoReply,
    Error,
    Close,
    Counter,
    Partial,
    Divergence,
    Resync,
    Crash,
}

#[derive(Clone)]
pub struct Finding {
    pub check: Check,
    /// The name of an actor, or `server`.
    pub victim: String,
    /// True if the subject has started a snapshot, for any reason.
    pub took_snapshot: bool,
    /// The multiple of the threshold. Infinite for a wrong result, a hang or a crash.
    severity: f64,
    details: String,
}

impl Finding {
    pub fn is_very_large(&self) -> bool {
        self.severity >= VERY_LARGE
    }

    /// Returns true if no noise can cause the finding, so that it counts even if it does not repeat.
    pub fn is_certain(&self) -> bool {
        matches!(self.check, Check::Crash | Check::Divergence | Check::Partial)
    }

    pub fn is_like(&self, other: &Finding) -> bool {
        self.check == other.check && self.victim == other.victim
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {}: {}", self.check, self.victim, self.details)
    }
}

/// Returns the ways in which `subject` is much worse than `control`, the most severe first. The control may
/// have more actors.
pub fn compare(subject: &Measurement, control: &Measurement) -> Vec<Finding> {
    let mut comparison = Comparison { subject, control, findings: vec![] };
    comparison.check_servers();
    comparison.check_memory();
    // The counters of a cluster start again after a fault.
    if !subject.is_cluster {
        comparison.check_keys();
    }
    for ours in &subject.actors {
        let theirs = control.actors.iter().find(|actor| actor.name == ours.name).expect("the same actors");
        comparison.check_results(ours, theirs);
        comparison.check_recovery(ours, theirs);
        // The writes of a cluster cost more by design, and its faults close connections.
        if !subject.is_cluster {
            comparison.check_speed(ours, theirs);
            comparison.check_failures(ours, theirs);
        }
    }
    comparison.findings.sort_by(|a, b| b.severity.total_cmp(&a.severity));
    comparison.findings
}

struct Comparison<'a> {
    subject: &'a Measurement,
    control: &'a Measurement,
    findings: Vec<Finding>,
}

impl Comparison<'_> {
    /// Records a finding if `severity` is at least 1.
    fn report(&mut self, check: Check, victim: &str, severity: f64, ours: String, theirs: String) {
        if severity >= 1.0 {
            let details = format!("{ours}; on {}, {theirs}", self.control.program);
            let (victim, took_snapshot) = (victim.to_owned(), self.subject.took_snapshot);
            self.findings.push(Finding { check, victim, took_snapshot, severity, details });
        }
    }

    /// Records a failure that the control does not have.
    fn report_failure(&mut self, check: Check, victim: &str, severity: f64, what: String) {
        self.report(check, victim, severity, what, "none".to_owned());
    }

    /// Returns false if one side has had less work, because it refused writes or evicted the dataset.
    fn has_same_work(&self) -> bool {
        let has_refused = |actor: &ActorMeasurement| actor.errors.iter().any(|error| error.contains("OOM"));
        [self.subject, self.control]
            .iter()
            .all(|side| !side.evicted_dataset && !side.actors.iter().any(has_refused))
    }

    /// Returns true if the control was too slow for the writes that evict keys, and so has kept more of them.
    fn has_filled_faster(&self, factor: f64) -> bool {
        let rate = |side: &Measurement| {
            side.actors.iter().find(|actor| actor.name == "filler").map_or(0.0, |filler| filler.rate)
        };
        rate(self.subject) > factor * rate(self.control)
    }

    /// Returns true if the actor may wait for cold values, or in place of an OOM kill.
    fn may_wait(&self, actor: &ActorMeasurement) -> bool {
        let only_reads_small_key = actor.role == Role::Bystander && !actor.name.starts_with("writing");
        (self.subject.has_cold_values || self.subject.has_container) && !only_reads_small_key
    }

    /// Returns true if the actor's longest wait depends on whether a full resync happens to meet the slow
    /// disk. As in Redis, the main thread of the replica then waits for several fsyncs.
    fn may_wait_for_resync(&self, actor: &ActorMeasurement) -> bool {
        actor.name == "replica-bystander" && self.subject.had_slow_disk && self.subject.unforced_resyncs() > 0
    }

    fn check_servers(&mut self) {
        let (subject, control) = (self.subject, self.control);
        if let Some(log) = &subject.crash {
            self.report_failure(Check::Crash, "server", f64::INFINITY, log.clone());
        }
        if let Some(log) = &control.crash {
            self.report(Check::Crash, "control", f64::INFINITY, "not compared".to_owned(), log.clone());
        }
        if let (Some(fingerprints), None) = (&subject.divergence, &control.divergence) {
            self.report_failure(Check::Divergence, "server", f64::INFINITY, fingerprints.clone());
        }
        if subject.imbalance != 0 {
            let text = format!("the balances of the transfers add up to {}", subject.imbalance);
            self.report_failure(Check::Partial, "server", f64::INFINITY, text);
        }
        if subject.unforced_resyncs() > 2 * control.unforced_resyncs() {
            let text = |side: &Measurement| format!("{} full resyncs", side.unforced_resyncs());
            self.report(Check::Resync, "server", 1.0, text(subject), text(control));
        }
    }

    fn check_memory(&mut self) {
        let (subject, control) = (self.subject, self.control);
        // With as many writes as the subject, the control would have grown up to `maxmemory` too.
        let filled_mb = if self.has_filled_faster(FILL_FACTOR) { subject.maxmemory_mb } else { 0 };
        for (position, ours) in subject.memory.iter().enumerate() {
            if subject.has_container && ours.peak_mb >= CONTAINER_MB {
                let text = format!("server {position} took {} of {CONTAINER_MB} MiB", ours.peak_mb);
                self.report(Check::Memory, "server", 1.0, text, "no limit".to_owned());
            }
            let theirs = control.memory.get(position).unwrap_or(&control.memory[0]);
            // A replica that lags does not have the data of its primary yet.
            let caught_up_mb = (theirs.peak_mb + control.replica_lag_mb).min(control.memory[0].peak_mb);
            let expected_mb = theirs.peak_mb.max(caught_up_mb).max(filled_mb);
            // Memory that an earlier pair has left behind is not a finding of this one.
            if ours.peak_mb > ours.start_mb.max(expected_mb) + MIN_RSS_MB {
                let severity = ours.peak_mb as f64 / expected_mb.max(1) as f64 / RSS_FACTOR;
                let text = format!(
                    "the RSS of server {position} grew from {} to {} MiB",
                    ours.start_mb, ours.peak_mb
                );
                self.report(Check::Memory, "server", severity, text, format!("{} MiB", theirs.peak_mb));
            }
        }
    }

    fn check_keys(&mut self) {
        let (subject, control) = (self.subject, self.control);
        let severity =
            |ours: u64, theirs: u64, min: f64| ours as f64 / (KEYS_FACTOR * theirs as f64).max(min);

        let text = |side: &Measurement| format!("{} expired keys were still stored", side.overdue_keys);
        let expiry = severity(subject.overdue_keys, control.overdue_keys, MIN_EXPIRED_KEYS);
        self.report(Check::Expiry, "server", expiry, text(subject), text(control));

        let text = |side: &Measurement| format!("{} MiB above maxmemory", side.overfill_mb);
        let overfill = severity(subject.overfill_mb, control.overfill_mb, MIN_OVERFILL_MB);
        self.report(Check::Overfill, "server", overfill, text(subject), text(control));

        if self.has_same_work() && !self.has_filled_faster(EVICTION_FILL_FACTOR) {
            let text = |side: &Measurement| format!("{} evicted keys", side.evicted_keys);
            let evictions = severity(subject.evicted_keys, control.evicted_keys, MIN_EVICTED_KEYS);
            self.report(Check::Evictions, "server", evictions, text(subject), text(control));
        }
    }

    fn check_results(&mut self, ours: &ActorMeasurement, theirs: &ActorMeasurement) {
        if ours.timeouts > 0 && theirs.timeouts == 0 {
            self.report_failure(
                Check::NoReply,
                &ours.name,
                f64::INFINITY,
                format!("{} timeouts", ours.timeouts),
            );
        }
        // A fault of a cluster loses the requests of a client that does not wait for replies.
        let may_lose = self.subject.is_cluster && ours.batches == 0 && ours.lost_writes > 0;
        if ours.lost_writes != 0 && theirs.lost_writes == 0 && !may_lose {
            let text = format!("the counter differs from the writes by {}", -ours.lost_writes);
            self.report_failure(Check::Counter, &ours.name, f64::INFINITY, text);
        }
    }

    fn check_recovery(&mut self, ours: &ActorMeasurement, theirs: &ActorMeasurement) {
        let slowdown = |actor: &ActorMeasurement| actor.rate_before / actor.rate_after.max(0.5);
        let is_comparable = self.subject.was_disturbed && self.has_same_work() && !self.may_wait(ours);
        // A control that was slow from the start has nothing to recover, but is no better for that.
        let is_slower = ours.rate_after < theirs.rate_after;
        if is_comparable
            && is_slower
            && ours.role != Role::LagProbe
            && ours.batches_before >= MIN_RECOVERY_BATCHES
        {
            let severity = slowdown(ours) / slowdown(theirs).max(1.0) / RECOVERY_FACTOR;
            let text = |actor: &ActorMeasurement| {
                format!("{:.0}/s, then {:.1}/s", actor.rate_before, actor.rate_after)
            };
            self.report(Check::Recovery, &ours.name, severity, text(ours), text(theirs));
        }
    }

    fn check_speed(&mut self, ours: &ActorMeasurement, theirs: &ActorMeasurement) {
        if ours.role == Role::HotReader && ours.rate_after > 0.0 && !self.has_filled_faster(FILL_FACTOR) {
            let severity = (theirs.hit_percent - ours.hit_percent + ours.disk_percent) / HIT_POINTS;
            let text = |actor: &ActorMeasurement| {
                format!("{:.0}% found, {:.0}% on disk", actor.hit_percent, actor.disk_percent)
            };
            self.report(Check::HotKeys, &ours.name, severity, text(ours), text(theirs));
        }
        if self.may_wait(ours) {
            return;
        }
        self.check_wait(ours, theirs);
        // A control that does not keep up with a client gives no rate to compare with.
        let has_rates = theirs.timeouts == 0 && theirs.closes == 0 && ours.timeouts == 0;
        if self.has_same_work() && has_rates && ours.role != Role::LagProbe {
            let severity = theirs.rate / ours.rate.max(0.01) / RATE_FACTOR;
            let text = |actor: &ActorMeasurement| format!("{:.1}/s", actor.rate);
            self.report(Check::Rate, &ours.name, severity, text(ours), text(theirs));
        }
    }

    fn check_wait(&mut self, ours: &ActorMeasurement, theirs: &ActorMeasurement) {
        let (check, factor, min_ms) = match ours.role {
            Role::Bystander if !self.may_wait_for_resync(ours) => (Check::Wait, WAIT_FACTOR, MIN_WAIT_MS),
            Role::DatasetWriter if self.has_same_work() => (Check::Wait, WAIT_FACTOR, MIN_WAIT_MS),
            Role::Job if self.has_same_work() => (Check::Snapshot, SNAPSHOT_FACTOR, MIN_SNAPSHOT_MS),
            // After a full resync, the first acknowledgment depends on a timer of one second.
            Role::LagProbe if self.subject.full_resyncs == 0 => (Check::Lag, WAIT_FACTOR, MIN_LAG_MS),
            _ => return,
        };
        let severity = ours.longest_wait_ms / (factor * theirs.longest_wait_ms).max(min_ms);
        let text = |actor: &ActorMeasurement| format!("waited {:.0} ms", actor.longest_wait_ms);
        self.report(check, &ours.name, severity, text(ours), text(theirs));
    }

    fn check_failures(&mut self, ours: &ActorMeasurement, theirs: &ActorMeasurement) {
        if ours.role == Role::Transfer {
            return;
        }
        if ours.closes > 0 && theirs.closes == 0 {
            self.report_failure(Check::Close, &ours.name, 1.0, format!("{} closed connections", ours.closes));
        }
        // A control that starves the actor may never get the request that fails.
        if theirs.batches < MIN_ERROR_BATCHES && theirs.batches < ours.batches / 10 {
            return;
        }
        // A control that has stored less does not show that the subject had room for more.
        let is_full = self.subject.filled_share > self.control.filled_share.max(MIN_FILLED_SHARE);
        let is_new = |error: &&String| {
            let mut expected = self.control.actors.iter().flat_map(|actor| &actor.errors);
            // These depend on the instant at which a request arrives, on any server.
            let is_chance = ["LOADING", "BUSY"].contains(&error_kind(error)) || error.contains("in progress");
            let is_due = is_full && error_kind(error) == "OOM";
            !is_chance && !is_due && !expected.any(|other| error_kind(other) == error_kind(error))
        };
        if let Some(error) = ours.errors.iter().find(is_new).filter(|_| !self.subject.evicted_dataset) {
            self.report_failure(Check::Error, &ours.name, 1.0, error.clone());
        }
    }
}

/// Returns the code of an error, or its whole text if the code is the generic one.
fn error_kind(error: &str) -> &str {
    error.split(' ').next().filter(|code| *code != "ERR").unwrap_or(error)
}
