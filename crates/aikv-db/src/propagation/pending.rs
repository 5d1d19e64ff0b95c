//! Buffers the commands that the running execution unit propagates. When the unit ends, the commands are
//! prefixed with `SELECT` and wrapped in `MULTI`/`EXEC` as needed. The Redis counterpart is
//! `propagatePendingCommands`.

use super::dependencies::UnitKind;
use crate::command::Propagate;
use crate::command::spec::{Acl, Flags};
use crate::command::table::Command;
use crate::keyspace::change_log::ChangeLog;
use crate::resp::{Args, push_request};
use aikv_sys::alloc::ledger::Buffer;

/// Buffer capacity retained between execution units. The stream takes over the buffer of a larger unit.
pub(super) const MAX_RETAINED_CAPACITY: usize = 1 << 20;

/// Whether the commands of an execution unit must be applied atomically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Atomicity {
    /// Two or more commands are wrapped in `MULTI`/`EXEC`.
    Transaction,
    /// If the unit contains only deletions caused by expiry or eviction, they are propagated without
    /// `MULTI`/`EXEC`. If the unit also propagates any other command, this variant behaves like
    /// `Transaction`.
    Individual,
}

/// A number of commands, and of all their arguments.
#[derive(Clone, Copy, Default)]
pub struct CommandCount {
    /// The number of commands.
    pub commands: usize,
    /// The number of arguments, including the names of the commands.
    pub args: usize,
}

/// The commands that the running execution unit has queued for propagation.
#[derive(Default)]
pub(super) struct PendingCommands {
    /// The commands in RESP. A leading `MULTI` or `SELECT` is inserted only when the unit ends.
    buffer: Buffer,
    /// The contents of `buffer`.
    pub(super) count: CommandCount,
    pub(super) kind: UnitKind,
    /// The databases of the first and the last command.
    first_db: usize,
    last_db: usize,
    /// The database selected at the end of the stream. `None` forces a `SELECT` before the next command.
    pub(crate) selected_db: Option<usize>,
}

impl PendingCommands {
    /// See [`super::ReplStream::propagate`].
    #[inline]
    pub(crate) fn propagate(
        &mut self,
        changes: &mut ChangeLog,
        db: usize,
        command: &Command,
        args: Args<'_>,
        how: Propagate,
    ) {
        match how {
            // The commands inside a transaction or script have already been propagated individually.
            Propagate::Verbatim
                if command.has_flag(Flags::EXEC) || command.has_flag(Flags::SCRIPT_RUNNER) =>
            {
                return;
            }
            Propagate::Never => return,
            Propagate::Verbatim | Propagate::Always => {
                self.push_implicit_deletes(changes);
                self.push(db, args);
            }
            Propagate::As(commands) | Propagate::AlwaysAs(commands) => {
                self.push_implicit_deletes(changes);
                for args in &commands {
                    self.push(db, args.as_args());
                }
            }
        }
        if command.spec.keys.is_empty()
            && !self.is_empty()
            && !command.has_flag(Flags::PUBSUB)
            && !command.acl.has(Acl::KEYSPACE)
        {
            self.kind = UnitKind::ChangesDefinitions;
        }
    }

    /// Queues a command, preceded by `SELECT` if the database changed.
    pub(super) fn push(&mut self, db: usize, args: Args<'_>) {
        if self.is_empty() {
            self.first_db = db;
        } else if db != self.last_db {
            self.buffer.edit(|buffer| push_select(buffer, db));
            self.count.commands += 1;
            self.count.args += 2;
        }
        self.buffer.edit(|buffer| push_request(buffer, args.iter()));
        self.count.commands += 1;
        self.count.args += args.len();
        self.last_db = db;
    }

    /// Queues the deletions that the keyspace made on its own through expiry or eviction.
    #[inline]
    fn push_implicit_deletes(&mut self, changes: &mut ChangeLog) {
        for (db, args) in changes.take_implicit_deletes() {
            self.push(db, args.as_args());
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.count.commands == 0
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.buffer.len()
    }

    #[inline]
    pub(super) fn spare_bytes(&self) -> usize {
        aikv_sys::alloc::spare_bytes(self.buffer.capacity(), self.buffer.len())
    }

    /// Drops the queued commands and the remaining keyspace deletions, and frees the buffer.
    pub(super) fn discard(&mut self, changes: &mut ChangeLog) {
        drop(changes.take_implicit_deletes());
        *self = PendingCommands { selected_db: self.selected_db, ..PendingCommands::default() };
    }

    /// Queues any remaining keyspace deletions. Then, if any commands are queued, calls `emit` and empties
    /// the buffer, and returns the unit's kind. `emit` receives the encoded commands and the database of the
    /// last command.
    pub(super) fn flush(
        &mut self,
        changes: &mut ChangeLog,
        atomicity: Atomicity,
        emit: impl FnOnce(&mut Buffer, usize),
    ) -> Option<UnitKind> {
        let individual = self.is_empty() && atomicity == Atomicity::Individual;
        // Expiry and eviction store nothing that the unit has read.
        let kind = if self.is_empty() { UnitKind::ReadsCache } else { std::mem::take(&mut self.kind) };
        self.push_implicit_deletes(changes);
        if self.is_empty() {
            return None;
        }
        let mut prefix = Vec::new();
        if std::mem::take(&mut self.count).commands > 1 && !individual {
            push_request(&mut prefix, [&b"MULTI"[..]].into_iter());
            self.buffer.edit(|buffer| push_request(buffer, [&b"EXEC"[..]].into_iter()));
        }
        if self.selected_db.replace(self.last_db) != Some(self.first_db) {
            push_select(&mut prefix, self.first_db);
        }
        if !prefix.is_empty() {
            self.buffer.edit(|buffer| drop(buffer.splice(..0, prefix)));
        }
        emit(&mut self.buffer, self.last_db);
        self.buffer.truncate(0);
        if self.buffer.capacity() > MAX_RETAINED_CAPACITY {
            self.buffer.edit(|buffer| buffer.shrink_to(MAX_RETAINED_CAPACITY));
        }
        Some(kind)
    }
}

fn push_select(out: &mut Vec<u8>, db: usize) {
    push_request(out, [&b"SELECT"[..], db.to_string().as_bytes()].into_iter());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::OwnedArgs;

    #[test]
    fn large_unit_does_not_retain_buffer_capacity() {
        let (mut pending, mut emitted) = (PendingCommands::default(), 0);
        let set = OwnedArgs::from_slices(&[b"SET", b"k", &[b'v'; 1000]]);
        for _ in 0..5000 {
            pending.push(0, set.as_args());
        }
        pending.flush(&mut ChangeLog::default(), Atomicity::Transaction, |bytes, _| emitted = bytes.len());
        assert!(emitted > 5_000_000 && pending.is_empty());
        assert!(pending.buffer.capacity() <= MAX_RETAINED_CAPACITY);
    }
}
