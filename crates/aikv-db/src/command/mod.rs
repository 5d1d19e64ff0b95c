//! The command framework. The data commands themselves are in `aikv-commands`.
//!
//! A data command is a `fn(&mut Ctx) -> CmdResult` declared next to its [`Spec`]. Through [`Ctx`], the
//! handler can reach the keyspace, its arguments, its reply and the configuration, but no client.

pub mod args;
pub mod cluster_scope;
pub mod ctx;
pub mod docs;
pub mod error;
pub mod key_specs;
pub mod large_read;
pub mod metering;
pub mod redact;
pub mod script_flags;
pub mod spec;
pub mod table;
pub mod task;
pub mod usage;

pub use ctx::{Ctx, KeyHashHint, Propagate};
pub use error::{CmdError, CmdResult};
pub use spec::Spec;

use crate::resp::OwnedArgs;
use crate::value::{Entry, ValueType, has_type};

/// The handler of a data command.
pub type DataFn = fn(&mut Ctx<'_>) -> CmdResult;

/// The result of a command that did not fail.
pub enum Outcome {
    /// The command finished and wrote its reply.
    Done,
    /// The client must block. No reply was written, and the command runs again when one of its keys is ready.
    Block(Box<BlockOn>),
    /// A script, possibly inside a transaction, exceeded `busy-reply-threshold`. The script resumes later,
    /// and other clients get `-BUSY` until it finishes.
    Suspend,
    /// The command finished and left a value to free. The server replies `+OK` once that value is freed.
    /// Normally the client blocks while a background thread frees the value. Inside MULTI and scripts, the
    /// main thread frees it.
    FreeThenReply(Box<Garbage>),
    /// The command returned a task, which does the rest of the work in time slices and writes the reply. See
    /// [`task::continue_with`].
    Continue(Box<Box<dyn task::Task>>),
    /// The command is a read that has taken effect. The client blocks while its large reply is written.
    Defer(Box<large_read::LargeRead>),
}

/// A value that is expensive to drop, such as a flushed database.
pub struct Garbage {
    /// The value to drop, possibly on another thread.
    pub value: Box<dyn std::any::Any + Send>,
    /// Number of elements in the value, as an estimate of the cost of freeing it.
    pub free_effort: usize,
}

/// The keys and the timeout on which a command blocks.
#[derive(Clone)]
pub struct BlockOn {
    /// The keys, in argument order.
    pub keys: Vec<Vec<u8>>,
    /// The value type that wakes the client. With `None`, any write to a key wakes it.
    pub kind: Option<ValueType>,
    /// Timeout in milliseconds. 0 blocks indefinitely.
    pub timeout_ms: i64,
    /// Replacement arguments for the next run of the command, or `None` to reuse the original arguments. For
    /// example, XREAD replaces `$` with an explicit ID. Otherwise, the next run would resolve `$` to a later
    /// ID and miss the new entries.
    pub args: Option<Box<OwnedArgs>>,
    /// Delay in milliseconds after which the command runs again even if no key has changed.
    pub retry_after_ms: Option<i64>,
}

/// Checks the type of an entry that was looked up. A missing entry passes the check.
///
/// # Errors
/// Returns WRONGTYPE if the entry has another type.
#[inline]
pub fn check_type<E: std::ops::Deref<Target = Entry>>(
    entry: Option<E>,
    expected: ValueType,
) -> Result<Option<E>, CmdError> {
    match entry {
        Some(entry) if !has_type(&entry, expected) => Err(error::WRONG_TYPE),
        entry => Ok(entry),
    }
}

/// Placeholder handler for a container command such as OBJECT. Only subcommands are executed.
///
/// # Errors
/// Returns no error, because a call is a bug and panics.
pub fn container(_: &mut Ctx<'_>) -> CmdResult {
    unreachable!("container commands are rejected before execution")
}

/// Writes the reply to a HELP subcommand, like `addReplyHelp` in Redis.
pub fn help(reply: &mut crate::resp::Reply, container: &str, lines: &[&str]) {
    reply.array(lines.len() + 3);
    reply.simple(&format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    for line in lines {
        reply.simple(line);
    }
    reply.simple("HELP");
    reply.simple("    Print this help.");
}
