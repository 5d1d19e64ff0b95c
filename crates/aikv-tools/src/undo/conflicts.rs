//! Lists the conflicts of an undo: the selected keys that had no TTL, and now exist with other contents or
//! with a TTL. The undo cannot know which key hands out IDs, but a counter that has restarted makes the
//! application use old names again.

use super::Existing;
use super::compare::{Difference, State};
use super::integers::{Fall, Place};
use crate::connection::{Access, Address};
use crate::transfer::outcomes::SHOWN_KEYS;
use crate::transfer::target::show;
use crate::{count, report};
use aikv_persistence::manager::kept::shell_word;
use aikv_sys::util::quote::{needs_quotes, push_quoted};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

/// Most integers with a TTL are rate limits, so only a few are shown.
const SHOWN_EXPIRING: usize = 3;

#[derive(Clone)]
pub(super) struct KeyOnTarget {
    pub db: u64,
    pub name: Vec<u8>,
    pub owner: Address,
}

impl KeyOnTarget {
    fn describe(&self, state: &str) -> String {
        format!("    '{}' in database {}{state}", show(&self.name), self.db)
    }

    /// Returns a line for the shell that runs `command` with this key and `args`.
    fn redis_cli(&self, access: &Access, command: &str, args: &[&[u8]]) -> String {
        let (mut option, mut words) = ("", Vec::new());
        for arg in [&self.name[..]].iter().chain(args) {
            let mut word = Vec::new();
            if needs_quotes(arg) {
                option = " --quoted-input";
                push_quoted(&mut word, arg);
            } else {
                word.extend(*arg);
            }
            words.push(shell_word(Path::new(&*String::from_utf8_lossy(&word))));
        }
        access.redis_cli(&self.owner, &format!("-n {}{option} {command} {}", self.db, words.join(" ")))
    }
}

struct LowInteger {
    key: KeyOnTarget,
    fall: Fall,
}

impl LowInteger {
    fn describe(&self) -> String {
        let place = match &self.fall.place {
            Place::String => String::new(),
            Place::Field(name) => format!(", field '{}'", show(name)),
            Place::JsonPath(path) => format!(", path {path}"),
        };
        let value = |value: Option<i64>| value.map_or("missing".to_owned(), |it| it.to_string());
        self.key.describe(&format!("{place}: was {}, is {}", value(self.fall.old), value(self.fall.current)))
    }

    /// Unlike SET, an increment cannot lower a counter that the application has raised in the meantime.
    fn raise_command(&self, access: &Access) -> String {
        let deficit = self.fall.deficit.to_string().into_bytes();
        match &self.fall.place {
            Place::String => self.key.redis_cli(access, "INCRBY", &[&deficit]),
            Place::Field(name) => self.key.redis_cli(access, "HINCRBY", &[name, &deficit]),
            Place::JsonPath(path) => {
                self.key.redis_cli(access, "JSON.NUMINCRBY", &[path.as_bytes(), &deficit])
            }
        }
    }
}

/// Returns the largest falls. A counter in use exists again, so the missing fields come last.
fn largest(integers: &[LowInteger], limit: usize) -> Vec<&LowInteger> {
    let mut sorted = Vec::from_iter(integers);
    sorted.sort_by_key(|it| (it.fall.old.and(it.fall.current).is_none(), Reverse(it.fall.deficit)));
    sorted.truncate(limit);
    sorted
}

#[derive(Default)]
pub(super) struct Conflicts {
    existing: Existing,
    total: u64,
    /// Complete, because `--replace` destroys the only other record of their values.
    low_integers: Vec<LowInteger>,
    first_others: Vec<String>,
    /// The integers in keys that had a TTL. Like the excluded keys, they do not count as conflicts.
    expiring: Vec<LowInteger>,
    excluded_with_ttl: Vec<KeyOnTarget>,
}

impl Conflicts {
    pub(super) fn new(existing: Existing) -> Conflicts {
        Conflicts { existing, ..Conflicts::default() }
    }

    pub(super) fn add(&mut self, key: KeyOnTarget, state: State, falls: Vec<Fall>) {
        self.total += u64::from(matches!(state, State::Conflict(_)));
        let integers = falls.into_iter().map(|fall| LowInteger { key: key.clone(), fall });
        match state {
            State::HadTtl => self.expiring.extend(integers),
            State::ExcludedWithTtl => self.excluded_with_ttl.push(key),
            State::Conflict(_) if integers.len() > 0 => self.low_integers.extend(integers),
            State::Conflict(difference) if self.first_others.len() < SHOWN_KEYS => {
                self.first_others.push(key.describe(match difference {
                    Difference::Contents => ": has other contents",
                    Difference::Ttl => ": has a TTL",
                    Difference::Unknown => ": is too large to compare, or cannot be read",
                }));
            }
            _ => {}
        }
    }

    pub(super) fn total(&self) -> u64 {
        self.total
    }

    /// Returns the number of integers that `--replace` lowers.
    pub(super) fn lowered(&self) -> u64 {
        if self.existing == Existing::Replace { self.low_integers.len() as u64 } else { 0 }
    }

    /// Lists the first conflicts, starting with the integers that lose the most, and then the other findings.
    pub(super) fn report(&self, access: &Access) {
        let integers = largest(&self.low_integers, SHOWN_KEYS);
        let others = Vec::from_iter(self.first_others.iter().take(SHOWN_KEYS - integers.len()).cloned());
        let shown =
            BTreeSet::from_iter(integers.iter().map(|it| (it.key.db, &it.key.name))).len() + others.len();
        let heading = format!("Found {} with the keys that exist now:", count(self.total, "conflict"));
        report_list(&heading, integers.iter().map(|it| it.describe()).chain(others));
        if let more @ 1.. = self.total - shown as u64 {
            report(&format!("    and {more} more"));
        }
        if let lowered @ 1.. = self.lowered() {
            report(&format!(
                "--replace LOWERS {}, listed first. Leave out a counter of IDs with --exclude.",
                count(lowered, "integer")
            ));
        }
        let expiring = largest(&self.expiring, SHOWN_EXPIRING);
        let heading = "Of the integers that had a TTL, and so are no conflicts, these lose the most:";
        report_list(heading, expiring.iter().map(|it| it.describe()));
        if self.existing != Existing::Replace {
            let commands = integers.iter().chain(&expiring).map(|it| it.raise_command(access));
            report_list("To raise an integer by what it has lost, run its command once:", commands);
        }
        let commands = self.excluded_with_ttl.iter().map(|key| key.redis_cli(access, "PERSIST", &[]));
        report_list("These excluded keys had no TTL, and will now EXPIRE. To prevent that, run:", commands);
    }

    /// Prints a command for each integer that `--replace` has lowered.
    pub(super) fn report_lowered(&self, access: &Access) {
        if self.existing == Existing::Replace {
            let integers = self.low_integers.iter().chain(largest(&self.expiring, SHOWN_EXPIRING));
            let heading = "To return a lowered integer to its value before the undo, run its command once:";
            report_list(heading, integers.map(|it| it.raise_command(access)));
        }
    }
}

/// Prints nothing if there are no `lines`.
fn report_list(heading: &str, lines: impl Iterator<Item = String>) {
    for (index, line) in lines.enumerate() {
        report(&if index == 0 { format!("{heading}\n{line}") } else { line });
    }
}
