//! Finds the counters that a flush has restarted. An application that takes IDs from such a counter would
//! overwrite the restored records.

use crate::command_line::Endpoint;
use crate::connection::{Address, Connection, Value};
use crate::transfer::outcomes::{SHOWN_KEYS, SkippedInteger};
use crate::transfer::target::{Target, show};
use crate::{ToolResult, count, report};
use aikv_persistence::manager::kept::shell_word;
use aikv_sys::util::num::parse_i64;
use aikv_sys::util::quote::{needs_quotes, push_quoted};
use std::path::Path;

const PIPELINE_KEYS: usize = 256;
/// An integer has at most 20 characters, so a range up to this index shows that a string is longer.
const LAST_INDEX: &[u8] = b"20";

/// A string without a TTL whose integer value is lower than the recovered one.
struct LowCounter {
    recovered: SkippedInteger,
    current: i64,
    owner: Address,
}

impl LowCounter {
    fn deficit(&self) -> i64 {
        self.recovered.value.saturating_sub(self.current)
    }

    /// Returns the arguments of redis-cli. Unlike SET, INCRBY cannot lower a counter that the application has
    /// raised in the meantime.
    fn raise_command(&self) -> String {
        let SkippedInteger { db, name, .. } = &self.recovered;
        let (mut options, mut key) = (format!("-n {db}"), Vec::new());
        if needs_quotes(name) {
            options += " --quoted-input";
            push_quoted(&mut key, name);
        } else {
            key.extend(name);
        }
        let key = shell_word(Path::new(&*String::from_utf8_lossy(&key)));
        format!("{options} INCRBY {key} {}", self.deficit())
    }
}

#[derive(Default)]
pub(super) struct LowCounters {
    total: u64,
    /// Those that have lost the most, in that order.
    shown: Vec<LowCounter>,
}

impl LowCounters {
    /// Compares the recovered integers with the values that the target has now.
    pub(super) fn find(integers: &[SkippedInteger], target: &mut Target) -> ToolResult<LowCounters> {
        let mut counters = LowCounters::default();
        let databases = integers.chunk_by(|a, b| a.db == b.db);
        for pipeline in databases.flat_map(|integers| integers.chunks(PIPELINE_KEYS)) {
            target.select(pipeline[0].db)?;
            for SkippedInteger { name, .. } in pipeline {
                let connection = target.connection_for(name)?;
                connection.send(&[b"GETRANGE", name, b"0", LAST_INDEX])?;
                connection.send(&[b"PTTL", name])?;
            }
            for recovered in pipeline {
                let connection = target.connection_for(&recovered.name)?;
                if let Some(current) = read_counter(connection)?.filter(|value| *value < recovered.value) {
                    let owner = connection.address().clone();
                    counters.add(LowCounter { recovered: recovered.clone(), current, owner });
                }
            }
        }
        Ok(counters)
    }

    fn add(&mut self, counter: LowCounter) {
        self.total += 1;
        let rank = self.shown.partition_point(|other| other.deficit() >= counter.deficit());
        self.shown.insert(rank, counter);
        self.shown.truncate(SHOWN_KEYS);
    }

    /// Returns `None` if there is no such counter.
    pub(super) fn summary(&self) -> Option<String> {
        (self.total > 0).then(|| format!("{} went backward", count(self.total, "counter")))
    }

    pub(super) fn report(&self, endpoint: &Endpoint) {
        let Some(summary) = self.summary() else { return };
        report(&format!("{summary} with the flush:"));
        for LowCounter { recovered: SkippedInteger { db, name, value }, current, .. } in &self.shown {
            report(&format!("    '{}' in database {db}: was {value}, is {current}", show(name)));
        }
        if let more @ 1.. = self.total - self.shown.len() as u64 {
            report(&format!("    and {more} more, which the undo lists once these are raised or excluded"));
        }
        report("If a counter hands out IDs, they are used again, and new records OVERWRITE restored ones.");
        report("To raise a counter by what it has lost, run its command once:");
        for counter in &self.shown {
            report(&endpoint.access.redis_cli(&counter.owner, &counter.raise_command()));
        }
    }
}

/// Reads the replies to GETRANGE and PTTL. Returns `None` unless the key is an integer without a TTL.
fn read_counter(connection: &mut Connection) -> ToolResult<Option<i64>> {
    match (connection.read_value()?, connection.read_value()?) {
        (Value::Error(error), _) | (_, Value::Error(error)) if !error.starts_with("WRONGTYPE") => {
            Err(format!("Cannot check the counters of {}: {error}", connection.address()))
        }
        (Value::Bytes(text), Value::Int(-1)) => Ok(parse_i64(&text)),
        _ => Ok(None),
    }
}
