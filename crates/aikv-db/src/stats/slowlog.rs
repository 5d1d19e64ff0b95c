//! The command logs: slow commands (`slowlog-log-slower-than`), large requests and large replies.

use crate::command::spec::Flags;
use aikv_config::Config;
use std::collections::VecDeque;

/// Maximum number of bytes of the client's name stored per entry.
const NAME_BYTES_MAX: usize = 128;

/// An entry of a command log.
#[derive(Clone, Debug)]
pub struct SlowLogEntry {
    /// Unique and increasing. Assigned by [`SlowLog::add`].
    pub id: u64,
    /// When the command was logged.
    pub unix_seconds: i64,
    /// Duration in µs for the slow log, or size in bytes for the other logs.
    pub value: u64,
    /// The main thread's CPU time for a slow command, or 0 if it was not measured.
    pub cpu_us: u64,
    /// The arguments, truncated and with secrets redacted.
    pub args: Vec<Vec<u8>>,
    /// The flags of the command, which determine who may see the arguments.
    pub flags: Flags,
    /// The original number of arguments.
    pub argc: usize,
    /// The address of the client that sent the command.
    pub client_addr: String,
    /// The client's name, truncated.
    pub client_name: Vec<u8>,
}

/// A reading of the main thread's CPU time, from which that of a slow command is estimated.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuSample {
    /// When the sample was taken, on the monotonic clock.
    pub mono_ns: u64,
    /// The CPU time since the thread started.
    pub cpu_us: u64,
}

impl CpuSample {
    /// Returns the most CPU time that a command of `duration_us`, which has ended at `end`, can have used.
    /// Returns 0 if this sample was taken after the command began.
    pub fn cpu_us_until(self, end: CpuSample, duration_us: u64) -> u64 {
        if end.mono_ns.saturating_sub(self.mono_ns) / 1000 < duration_us {
            return 0;
        }
        // A sleeping command can get no tick of the system's clock, but 0 means "not measured".
        end.cpu_us.saturating_sub(self.cpu_us).max(end.cpu_us.min(1)).min(duration_us)
    }
}

/// A bounded log of commands, newest first.
#[derive(Default)]
pub struct SlowLog {
    entries: VecDeque<SlowLogEntry>,
    next_id: u64,
    /// The latest sample. Only the slow log has one.
    pub cpu_sample: CpuSample,
}

impl SlowLog {
    /// Adds an entry and trims the log to `max` entries.
    pub fn add(&mut self, mut entry: SlowLogEntry, max: usize) {
        entry.id = self.next_id;
        self.next_id += 1;
        self.entries.push_front(entry);
        self.trim(max);
    }

    /// Drops the oldest entries beyond `max`.
    pub(crate) fn trim(&mut self, max: usize) {
        self.entries.truncate(max);
    }

    /// Iterates over the entries, newest first.
    pub fn iter(&self) -> impl Iterator<Item = &SlowLogEntry> {
        self.entries.iter()
    }

    /// Returns the number of entries in the log.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns true if the log has no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Removes all entries. Entry IDs are not reused.
    pub fn reset(&mut self) {
        self.entries.clear();
    }
}

/// Truncates arguments as Redis does, with `... (N more arguments)` and `... (N more bytes)`.
pub fn truncate_args<'a>(args: impl ExactSizeIterator<Item = &'a [u8]>, config: &Config) -> Vec<Vec<u8>> {
    let (len, max_args) = (args.len(), config.slowlog_entry_max_argc);
    let mut out = Vec::with_capacity(len.min(max_args));
    for (i, arg) in args.enumerate() {
        if len > max_args && i == max_args - 1 {
            out.push(format!("... ({} more arguments)", len - max_args + 1).into_bytes());
            break;
        }
        out.push(truncate(arg, config.slowlog_entry_max_string_len));
    }
    out
}

/// Copies a name, shortened to the length that an entry may keep.
pub fn truncate_name(name: &[u8]) -> Vec<u8> {
    truncate(name, NAME_BYTES_MAX)
}

fn truncate(arg: &[u8], max_bytes: usize) -> Vec<u8> {
    let Some(more) = arg.len().checked_sub(max_bytes).filter(|more| *more > 0) else {
        return arg.to_vec();
    };
    [&arg[..max_bytes], format!("... ({more} more bytes)").as_bytes()].concat()
}
