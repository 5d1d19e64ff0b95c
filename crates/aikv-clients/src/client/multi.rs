//! The command queue of a transaction.

use aikv_db::command::KeyHashHint;
use aikv_db::command::args::db_index;
use aikv_db::command::spec::DbAccess;
use aikv_db::command::table::Command;
use aikv_db::propagation::CommandCount;
use aikv_db::resp::{Args, OwnedArgs};

/// A queue that uses more memory than this is not reused for the next transaction.
const REUSE_MAX_BYTES: usize = 64 * 1024;

/// The commands queued by MULTI. Their arguments share one buffer.
#[derive(Default)]
pub struct MultiQueue {
    /// The arguments of all commands, concatenated.
    args: OwnedArgs,
    commands: Vec<QueuedCommand>,
    /// Index of the next command to run.
    next: usize,
    /// The argument of the last SELECT.
    selected_db: Option<usize>,
}

struct QueuedCommand {
    command: &'static Command,
    hash_hint: KeyHashHint,
    /// Index just past the command's last argument.
    end: usize,
}

impl MultiQueue {
    /// Queues a command with a copy of its arguments.
    pub fn push(&mut self, command: &'static Command, args: &Args<'_>, hash_hint: KeyHashHint) {
        self.args.extend(args);
        self.commands.push(QueuedCommand { command, hash_hint, end: self.args.len() });
        if command.spec.databases == DbAccess::Selects {
            self.selected_db = db_index(args.get(1), usize::MAX).ok().or(self.selected_db);
        }
    }

    /// Returns the database that the last SELECT in the queue names. That database may not exist.
    pub(crate) fn selected_db(&self) -> Option<usize> {
        self.selected_db
    }

    /// Returns the number of queued commands.
    pub fn len(&self) -> usize {
        self.commands.len()
    }

    /// Returns true if no command is queued.
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    fn get(&self, index: usize) -> Option<(&'static Command, Args<'_>, KeyHashHint)> {
        let QueuedCommand { command, hash_hint, end } = self.commands.get(index)?;
        let start = index.checked_sub(1).map_or(0, |previous| self.commands[previous].end);
        Some((command, self.args.slice(start..*end), *hash_hint))
    }

    /// Iterates over all commands and their arguments.
    pub fn iter(&self) -> impl Iterator<Item = (&'static Command, Args<'_>)> {
        (0..self.len()).filter_map(|index| self.get(index)).map(|(command, args, _)| (command, args))
    }

    /// Returns the next command to run and advances past it.
    pub fn take_next(&mut self) -> Option<(&'static Command, Args<'_>, KeyHashHint)> {
        self.next += 1;
        self.get(self.next - 1)
    }

    /// Returns the total size of all arguments.
    pub(crate) fn args_bytes(&self) -> usize {
        self.args.bytes()
    }

    /// Returns the memory in use, excluding spare capacity.
    pub fn used_bytes(&self) -> usize {
        self.commands.len() * size_of::<QueuedCommand>()
            + self.args.len() * size_of::<usize>()
            + self.args.bytes()
    }

    /// Returns an upper bound of the bytes by which a queue of these commands exceeds their size in RESP.
    #[inline]
    pub fn overhead_bytes(count: CommandCount) -> usize {
        const MIN_FRAMING_BYTES: usize = "$0\r\n\r\n".len();
        count.commands * size_of::<QueuedCommand>() + count.args * (size_of::<usize>() - MIN_FRAMING_BYTES)
    }

    /// Returns the allocated bytes that hold no command.
    pub fn spare_bytes(&self) -> usize {
        self.args.spare_bytes() + (self.commands.capacity() - self.len()) * size_of::<QueuedCommand>()
    }

    /// Returns the heap usage, including spare capacity.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.commands.capacity() * size_of::<QueuedCommand>() + self.args.memory_bytes()
    }

    /// Returns an empty queue that reuses this one's allocations unless they are large.
    pub fn recycle(mut self) -> MultiQueue {
        if self.memory_bytes() > REUSE_MAX_BYTES {
            return MultiQueue::default();
        }
        self.args.clear();
        self.commands.clear();
        self.next = 0;
        self.selected_db = None;
        self
    }
}
