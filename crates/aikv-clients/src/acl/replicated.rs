//! The record of the cluster-wide ACL commands, which is part of the replicated state: those on the service
//! port of `cluster-mode ha`, or with `cluster-wide-settings` in a sharded cluster. `sources` decides which
//! users follow from it.

use aikv_config::role_name;
use aikv_sys::util::quote::{join_delimited, split_args};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The number of recent records without rules that a node remembers although its own files do not need them.
/// A secret manager can create and delete users without end.
pub(super) const RECENT_DELETIONS: usize = 1024;
/// The first word of the line that holds the [`CommandCounts`].
const COUNTS: &str = "counts";

/// The result of the latest cluster-wide command for one user or role.
#[derive(Clone, PartialEq, Eq)]
pub enum UserRecord {
    /// The complete rules as in ACL LIST, which contain password hashes and no passwords.
    Rules(Vec<u8>),
    /// The user stays deleted even if a file declares it.
    Deleted,
    /// ACL UNSET has returned the user to the files. Without a record, a node could not tell that from an
    /// old deletion which the cluster has forgotten.
    Unset,
}

impl UserRecord {
    /// Returns the form that the Raft log and the files have. A user's rules start with `on` or `off`.
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            UserRecord::Rules(rules) => rules,
            UserRecord::Deleted => b"",
            UserRecord::Unset => b"unset",
        }
    }

    /// Reverses [`UserRecord::as_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> UserRecord {
        let is_match = |record: &UserRecord| record.as_bytes() == bytes;
        let without_rules = [UserRecord::Deleted, UserRecord::Unset].into_iter().find(is_match);
        without_rules.unwrap_or_else(|| UserRecord::Rules(bytes.to_vec()))
    }

    fn has_rules(&self) -> bool {
        matches!(self, UserRecord::Rules(_))
    }
}

/// Counts the cluster-wide commands that have an effect even if they change no record.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct CommandCounts {
    /// The commands that have set the passwords of the default user.
    pub password_changes: u64,
    /// The ACL LOAD commands.
    pub loads: u64,
}

/// The record of each user that a cluster-wide command has named.
#[derive(Clone, Default)]
pub struct ReplicatedUsers {
    pub(super) records: BTreeMap<Vec<u8>, UserRecord>,
    /// The names of the recent records without rules, oldest first. Any other such record is a deletion.
    recent: VecDeque<Vec<u8>>,
    /// The source of the records is known to have dropped old deletions.
    pub lacks_old_deletions: bool,
    /// The numbers of the latest commands.
    pub counts: CommandCounts,
}

/// Each node keeps a copy of the replicated users in a file in its directory. This enum describes how that
/// copy compares with the user changes that the node has applied.
pub enum StoredUsers {
    /// The node has started and not yet caught up with its cluster. The users in the copy take precedence
    /// over the users in the replicated state. Otherwise, older versions of the users would take effect while
    /// the node loads the snapshot and replays the log.
    Recovering(ReplicatedUsers),
    /// The copy must be written again.
    Outdated,
    /// The copy lacks only the records of these users, and the counts.
    Lacks(BTreeSet<Vec<u8>>),
    /// The copy has all applied changes.
    Current,
}

/// Tells a record from the second word of a longer line that a power cut has truncated.
fn is_record(bytes: &[u8]) -> bool {
    matches!(bytes.split(|byte| *byte == b' ').next(), Some(b"on" | b"off" | b"unset" | b""))
}

impl ReplicatedUsers {
    /// Decodes the lines of [`ReplicatedUsers::encode`], and skips all others. Of two lines, the later wins.
    pub fn decode(lines: &[String]) -> ReplicatedUsers {
        let number = |word: &[u8]| String::from_utf8_lossy(word).parse().unwrap_or(0);
        let mut users = ReplicatedUsers::default();
        for words in lines.iter().filter_map(|line| split_args(line.as_bytes())) {
            match &words[..] {
                [name, record] if is_record(record) || role_name(name).is_some() => {
                    users.insert(name, UserRecord::from_bytes(record))
                }
                [first, passwords, loads] if first == COUNTS.as_bytes() => {
                    users.counts =
                        CommandCounts { password_changes: number(passwords), loads: number(loads) };
                }
                _ => {}
            }
        }
        users
    }

    /// Returns one line per user and one for the counts, for a Raft snapshot.
    pub fn encode(&self) -> Vec<String> {
        let recent = BTreeSet::from_iter(&self.recent);
        let older = self.records.keys().filter(|name| !recent.contains(name));
        let records = older.chain(&self.recent).filter_map(|name| self.encode_record(name));
        records.chain(self.encode_counts()).collect()
    }

    pub(super) fn encode_record(&self, name: &[u8]) -> Option<String> {
        Some(join_delimited(&[name], self.records.get(name)?.as_bytes()))
    }

    pub(super) fn encode_counts(&self) -> Option<String> {
        let CommandCounts { password_changes, loads } = self.counts;
        (self.counts != CommandCounts::default()).then(|| format!("{COUNTS} {password_changes} \"{loads}\""))
    }

    /// Replaces the record of a user. Records without rules must arrive in the order in which they were made.
    pub fn insert(&mut self, name: &[u8], record: UserRecord) {
        let has_rules = record.has_rules();
        if self.records.insert(name.to_vec(), record).is_some_and(|old| !old.has_rules()) {
            self.recent.retain(|other| other != name);
        }
        if !has_rules {
            self.recent.push_back(name.to_vec());
        }
    }

    /// Forgets the records without rules that are no longer recent, except for the deletions of the users
    /// that `is_declared`. Returns the forgotten names.
    pub(super) fn forget_old_records(&mut self, is_declared: impl Fn(&[u8]) -> bool) -> Vec<Vec<u8>> {
        let old_count = self.recent.len().saturating_sub(RECENT_DELETIONS);
        let mut names = Vec::from_iter(self.recent.drain(..old_count));
        names.retain(|name| self.records[name] != UserRecord::Deleted || !is_declared(name));
        for name in &names {
            self.records.remove(name);
        }
        names
    }

    /// Forgets the old deletions that [`ReplicatedUsers::forget_old_records`] would no longer keep.
    pub(super) fn forget_undeclared(&mut self, is_declared: impl Fn(&[u8]) -> bool) {
        let recent = BTreeSet::from_iter(&self.recent);
        self.records.retain(|name, record| record.has_rules() || recent.contains(name) || is_declared(name));
    }

    /// Keeps the deletions in `earlier` that this node needs, and that the node from which a snapshot came
    /// may have forgotten. In a snapshot with few deletions, a missing one was never committed instead.
    pub(super) fn keep_deletions(&mut self, earlier: &ReplicatedUsers, is_declared: impl Fn(&[u8]) -> bool) {
        // Users that were created again have shortened the list.
        let without_rules = self.records.values().filter(|record| !record.has_rules()).count();
        if without_rules < RECENT_DELETIONS / 2 && !self.lacks_old_deletions {
            return;
        }
        for (name, _) in earlier.records.iter().filter(|(_, record)| **record == UserRecord::Deleted) {
            if is_declared(name) {
                self.records.entry(name.clone()).or_insert(UserRecord::Deleted);
            }
        }
    }
}
