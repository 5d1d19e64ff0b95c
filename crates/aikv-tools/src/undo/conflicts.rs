//! Lists the conflicts of an undo: the selected keys that had no TTL, and now exist with other contents or
//! with a TTL. The undo cannot know which key hands out IDs, but a counter that has restarted makes the
//! application use old names again.

use super::Existing;
use super::compare::Difference;
use crate::connection::{Access, Address};
use crate::transfer::outcomes::SHOWN_KEYS;
use crate::transfer::target::show;
use crate::{count, report};
use aikv_persistence::manager::kept::shell_word;
use aikv_sys::util::quote::{needs_quotes, push_quoted};
use std::cmp::Reverse;
use std::path::Path;

pub(super) struct Conflict {
    pub db: u64,
    pub name: Vec<u8>,
    pub difference: Difference,
    pub owner: Address,
}

impl Conflict {
    fn describe(&self) -> String {
        let difference = match self.difference {
            Difference::Integer { old, current } => &format!("was {old}, is {current}"),
            Difference::Contents => "has other contents",
            Difference::Ttl => "has a TTL",
            Difference::Unknown => "is too large to compare, or cannot be read",
        };
        format!("    '{}' in database {}: {difference}", show(&self.name), self.db)
    }
}

/// An integer that the undo leaves at the lower of its two values.
struct LowInteger {
    conflict: Conflict,
    deficit: i64,
}

impl LowInteger {
    /// Unlike SET, INCRBY cannot lower a counter that the application has raised in the meantime.
    fn raise_command(&self, access: &Access) -> String {
        let Conflict { db, name, owner, .. } = &self.conflict;
        let (mut options, mut key) = (format!("-n {db}"), Vec::new());
        if needs_quotes(name) {
            options += " --quoted-input";
            push_quoted(&mut key, name);
        } else {
            key.extend(name);
        }
        let key = shell_word(Path::new(&*String::from_utf8_lossy(&key)));
        access.redis_cli(owner, &format!("{options} INCRBY {key} {}", self.deficit))
    }
}

#[derive(Default)]
pub(super) struct Conflicts {
    existing: Existing,
    total: u64,
    /// Complete, because `--replace` destroys the only other record of their values.
    low_integers: Vec<LowInteger>,
    first_others: Vec<Conflict>,
}

impl Conflicts {
    pub(super) fn new(existing: Existing) -> Conflicts {
        Conflicts { existing, ..Conflicts::default() }
    }

    pub(super) fn add(&mut self, conflict: Conflict) {
        self.total += 1;
        let deficit = match (conflict.difference, self.existing) {
            (Difference::Integer { old, current }, Existing::Replace) => current.saturating_sub(old),
            (Difference::Integer { old, current }, _) => old.saturating_sub(current),
            _ => 0,
        };
        if deficit > 0 {
            self.low_integers.push(LowInteger { conflict, deficit });
        } else if self.first_others.len() < SHOWN_KEYS {
            self.first_others.push(conflict);
        }
    }

    pub(super) fn total(&self) -> u64 {
        self.total
    }

    /// Returns the number of integers that `--replace` lowers.
    pub(super) fn lowered(&self) -> u64 {
        if self.existing == Existing::Replace { self.low_integers.len() as u64 } else { 0 }
    }

    /// Lists the first conflicts, starting with the integers that lose the most.
    pub(super) fn report(&self, access: &Access) {
        if self.total == 0 {
            return;
        }
        let mut integers = Vec::from_iter(&self.low_integers);
        integers.sort_by_key(|integer| Reverse(integer.deficit));
        integers.truncate(SHOWN_KEYS);
        report(&format!("Found {} with the keys that exist now:", count(self.total, "conflict")));
        let conflicts = integers.iter().map(|integer| &integer.conflict).chain(&self.first_others);
        for conflict in conflicts.take(SHOWN_KEYS) {
            report(&conflict.describe());
        }
        if let more @ 1.. = self.total.saturating_sub(SHOWN_KEYS as u64) {
            report(&format!("    and {more} more"));
        }
        if let lowered @ 1.. = self.lowered() {
            report(&format!(
                "--replace LOWERS {}, listed first. Leave out a counter of IDs with --exclude.",
                count(lowered, "integer")
            ));
        } else if !integers.is_empty() {
            report("To raise an integer by what it has lost, run its command once:");
            for integer in integers {
                report(&integer.raise_command(access));
            }
        }
    }

    /// Prints a command for each integer that `--replace` has lowered.
    pub(super) fn report_lowered(&self, access: &Access) {
        if self.lowered() == 0 {
            return;
        }
        report("To return a lowered integer to its value before the undo, run its command once:");
        for integer in &self.low_integers {
            report(&integer.raise_command(access));
        }
    }
}
