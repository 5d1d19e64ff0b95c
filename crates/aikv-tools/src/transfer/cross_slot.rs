//! Counts the writes and the time series rules of a source that span slots. The import emulates such writes,
//! but a sharded target refuses them once the clients have switched.

use super::target::show;
use crate::{describe_duration, report, warn};
use aikv_db::value::{Entry, timeseries};
use aikv_sys::clock::boot_time_us;
use aikv_sys::util::hash_slot::key_slot;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

const REMEDY: &str = "Give keys that are used together the same hash tag, as in {jobs}:new and {jobs}:done.";

/// The treatment of refused writes by a cutover with `--yes`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CrossSlotWrites {
    Refuse,
    /// `--allow-cross-slot`.
    Allow,
}

/// The effect on the target of a write or rule that spans slots. The most serious one is first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    Refused,
    RuleLost,
    /// A command such as DEL or MSET.
    SplitByClients,
    /// A transaction that expiry or eviction may have caused.
    OnlyDeletions,
}

impl Effect {
    fn describe(self) -> &'static str {
        match self {
            Effect::Refused => "The target will refuse this with CROSSSLOT",
            Effect::RuleLost => "The rule has no effect on the target",
            Effect::SplitByClients => "This works if the cluster client splits it, but is then not atomic",
            Effect::OnlyDeletions => "This is harmless if it comes from expiry or eviction",
        }
    }
}

/// One line of the report. The number of subjects is limited by the number of commands.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Subject {
    pub effect: Effect,
    pub name: String,
}

struct Tally {
    count: u64,
    example: String,
}

#[derive(Default)]
struct State {
    tallies: BTreeMap<Subject, Tally>,
    /// The start of the replication streams, in microseconds since boot. `None` without `--follow`.
    watched_since_us: Option<u64>,
}

/// The findings of all sources. Clones share them.
#[derive(Clone, Default)]
pub(super) struct CrossSlotLog(Arc<Mutex<State>>);

impl CrossSlotLog {
    fn lock(&self) -> MutexGuard<'_, State> {
        super::lock(&self.0)
    }

    /// Records that a source's replication stream starts now.
    pub(super) fn start_watching(&self) {
        self.lock().watched_since_us = Some(boot_time_us());
    }

    /// Counts an occurrence, and prints the first one of each subject. `keys` are in different slots.
    pub(super) fn record(&self, subject: Subject, keys: [&[u8]; 2]) {
        let mut state = self.lock();
        let tally = state.tallies.entry(subject).or_insert_with_key(|Subject { effect, name }| {
            let example = format!("'{}' and '{}'", show(keys[0]), show(keys[1]));
            warn(&format!("{name} spans slots, with {example}. {}. {REMEDY}", effect.describe()));
            Tally { count: 0, example }
        });
        tally.count += 1;
    }

    /// Records the rules of a time series whose destination is in another slot.
    pub(super) fn check_rules(&self, entry: &Entry) {
        let Some(series) = timeseries::view(entry) else { return };
        for rule in series.rules() {
            if key_slot(rule.destination()) != key_slot(entry.key()) {
                let subject = Subject { effect: Effect::RuleLost, name: "TS.CREATERULE".to_owned() };
                self.record(subject, [entry.key(), rule.destination()]);
            }
        }
    }

    /// Returns true if something was seen that cannot work on the target.
    pub(super) fn has_refusals(&self) -> bool {
        self.lock().tallies.keys().any(|subject| matches!(subject.effect, Effect::Refused | Effect::RuleLost))
    }

    pub(super) fn has_lost_rules(&self) -> bool {
        self.lock().tallies.keys().any(|subject| subject.effect == Effect::RuleLost)
    }

    /// Prints the counts, and with `--follow` also the limits of what the import can see.
    pub(super) fn report(&self) {
        let state = self.lock();
        if !state.tallies.is_empty() {
            report("These span slots:");
            for (Subject { effect, name }, Tally { count, example }) in &state.tallies {
                report(&format!("  {count} x {name}, such as {example}. {}.", effect.describe()));
            }
            report(REMEDY);
        }
        if let Some(since_us) = state.watched_since_us {
            let duration = describe_duration(boot_time_us().saturating_sub(since_us) / 1_000_000);
            report(&format!(
                "The import has watched for writes that span slots for {duration}. It cannot see reads, \
                 WATCH,\na script's declared keys, or a pop from several lists, such as BRPOP a b."
            ));
        }
    }
}
