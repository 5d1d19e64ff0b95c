//! The ACL log: recent denials, with similar ones merged into one entry.

use aikv_sys::clock::UnixMs;
use std::collections::VecDeque;

/// The check that failed. The variants are in the order of the checks. If several selectors deny a command,
/// the reason that comes last in this order is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DenialReason {
    /// The user may not access one of the databases.
    Database,
    /// The user may not run the command.
    Command,
    /// The user may not access one of the keys.
    Key,
    /// Wrong user name or password.
    Auth,
    /// The user may not access one of the channels.
    Channel,
}

impl DenialReason {
    /// Returns the `reason` field of ACL LOG.
    pub fn name(self) -> &'static str {
        match self {
            DenialReason::Database => "database",
            DenialReason::Command => "command",
            DenialReason::Key => "key",
            DenialReason::Auth => "auth",
            DenialReason::Channel => "channel",
        }
    }
}

/// Where a denied command was issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DenialContext {
    /// Directly by the client.
    Toplevel,
    /// Inside a transaction.
    Multi,
    /// In a script or function.
    Lua,
}

impl DenialContext {
    /// Returns the `context` field of ACL LOG.
    pub fn name(self) -> &'static str {
        match self {
            DenialContext::Toplevel => "toplevel",
            DenialContext::Multi => "multi",
            DenialContext::Lua => "lua",
        }
    }
}

/// The details of one denial, as shown by ACL LOG.
#[derive(Clone, Debug)]
pub struct DenialEvent {
    /// The check that failed.
    pub reason: DenialReason,
    /// Where the command was issued.
    pub context: DenialContext,
    /// The denied command, key, channel or database. For a failed login, the command (AUTH or HELLO).
    pub object: Vec<u8>,
    /// The name of the user who was denied.
    pub user: Vec<u8>,
    /// The client's CLIENT LIST line.
    pub client: Vec<u8>,
}

/// An entry of the ACL log, which covers one or more similar denials.
#[derive(Clone, Debug)]
pub struct AclLogEntry {
    /// Unique and increasing.
    pub id: u64,
    /// Number of denials merged into this entry.
    pub count: u64,
    /// The most recent of the merged denials.
    pub event: DenialEvent,
    /// Time of the first denial.
    pub created_at: UnixMs,
    /// Time of the most recent denial.
    pub updated_at: UnixMs,
}

/// The entries of ACL LOG, newest first.
#[derive(Default)]
pub struct AclLog {
    entries: VecDeque<AclLogEntry>,
    next_id: u64,
}

/// Number of recent entries that are searched for a similar denial.
const GROUPING_MAX_ENTRIES: usize = 10;
/// Denials further apart than this get separate entries.
const GROUPING_MAX_AGE_MS: i64 = 60_000;

impl AclLog {
    /// Records a denial and trims the log to `max` entries.
    pub fn add(&mut self, event: DenialEvent, now: UnixMs, max: usize) {
        if max == 0 {
            return self.entries.clear();
        }
        let similar = |e: &AclLogEntry| {
            let old = &e.event;
            now.ms_since(e.updated_at) <= GROUPING_MAX_AGE_MS
                && (old.reason, old.context) == (event.reason, event.context)
                && old.object == event.object
                && old.user == event.user
        };
        let index = self.entries.iter().take(GROUPING_MAX_ENTRIES).position(similar);
        let entry = match index.and_then(|at| self.entries.remove(at)) {
            Some(old) => AclLogEntry { count: old.count + 1, updated_at: now, event, ..old },
            None => {
                self.next_id += 1;
                let id = self.next_id - 1;
                AclLogEntry { id, count: 1, event, created_at: now, updated_at: now }
            }
        };
        self.entries.push_front(entry);
        self.entries.truncate(max);
    }

    /// Iterates over the entries, newest first.
    pub fn iter(&self) -> impl Iterator<Item = &AclLogEntry> {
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
