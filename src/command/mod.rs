//! The command framework and the data commands.
//!
//! A data command is a `fn(&mut Ctx) -> CmdResult` declared next to its [`Spec`]. Through [`Ctx`], the
//! handler can reach the keyspace, its arguments, its reply and the configuration, but no client.

pub(crate) mod args;
pub(crate) mod array;
pub(crate) mod bitmap;
pub(crate) mod cluster_scope;
pub(crate) mod ctx;
pub(crate) mod docs;
pub(crate) mod error;
pub(crate) mod generic;
pub(crate) mod geo;
pub(crate) mod hash;
pub(crate) mod hyperloglog;
pub(crate) mod json;
pub(crate) mod key_specs;
pub(crate) mod list;
pub(crate) mod redact;
pub(crate) mod script_flags;
pub(crate) mod search;
pub(crate) mod set;
pub(crate) mod sketch;
pub(crate) mod spec;
pub(crate) mod stream;
pub(crate) mod string;
pub(crate) mod table;
pub(crate) mod task;
pub(crate) mod timeseries;
pub(crate) mod usage;
pub(crate) mod vectorset;
pub(crate) mod zset;

pub(crate) use ctx::{Ctx, KeyHashHint, Propagate};
pub(crate) use error::{CmdError, CmdResult};
pub(crate) use spec::Spec;

use crate::resp::OwnedArgs;
use crate::value::{Entry, ValueType, has_type};

/// The handler of a data command.
pub(crate) type DataFn = fn(&mut Ctx<'_>) -> CmdResult;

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
}

/// A value that is expensive to drop, such as a flushed database.
pub struct Garbage {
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

/// The specs and handlers of all data commands, by command group.
pub(crate) const COMMAND_GROUPS: &[&[(Spec, DataFn)]] = &[
    generic::COMMANDS,
    generic::expire::COMMANDS,
    generic::scan::COMMANDS,
    generic::object::COMMANDS,
    generic::database::COMMANDS,
    string::COMMANDS,
    string::range::COMMANDS,
    string::incr::COMMANDS,
    string::increx::COMMANDS,
    string::compare::COMMANDS,
    string::lcs::COMMANDS,
    bitmap::COMMANDS,
    bitmap::bitfield::COMMANDS,
    stream::add::COMMANDS,
    stream::COMMANDS,
    stream::read::COMMANDS,
    stream::group::COMMANDS,
    stream::claim::COMMANDS,
    stream::info::COMMANDS,
    stream::refs::COMMANDS,
    stream::idmp::COMMANDS,
    hash::COMMANDS,
    hash::incr::COMMANDS,
    hash::random::COMMANDS,
    hash::scan::COMMANDS,
    hash::expire::COMMANDS,
    set::COMMANDS,
    set::ops::COMMANDS,
    zset::COMMANDS,
    zset::range::COMMANDS,
    zset::ops::COMMANDS,
    zset::pop::COMMANDS,
    zset::zmove::COMMANDS,
    geo::COMMANDS,
    geo::search::COMMANDS,
    hyperloglog::COMMANDS,
    list::COMMANDS,
    list::lmove::COMMANDS,
    list::blocking::COMMANDS,
    list::lmovem::COMMANDS,
    array::COMMANDS,
    generic::sort::COMMANDS,
    vectorset::COMMANDS,
    json::COMMANDS,
    timeseries::COMMANDS,
    sketch::bloom::COMMANDS,
    sketch::cuckoo::COMMANDS,
    sketch::count_min::COMMANDS,
    sketch::top_k::COMMANDS,
    sketch::t_digest::COMMANDS,
    search::manage::COMMANDS,
    search::info::COMMANDS,
    search::query::COMMANDS,
    search::aggregate::COMMANDS,
    search::hybrid::COMMANDS,
    search::explain::COMMANDS,
    search::extras::dictionary::COMMANDS,
    search::extras::documents::COMMANDS,
    search::extras::profile::COMMANDS,
    search::extras::spellcheck::COMMANDS,
    search::extras::suggest::COMMANDS,
    search::extras::vocabulary::COMMANDS,
];

/// Checks the type of an entry that was looked up. A missing entry passes the check.
///
/// # Errors
/// Returns WRONGTYPE if the entry has another type.
#[inline]
pub(crate) fn check_type<E: std::ops::Deref<Target = Entry>>(
    entry: Option<E>,
    expected: ValueType,
) -> Result<Option<E>, CmdError> {
    match entry {
        Some(entry) if !has_type(&entry, expected) => Err(error::WRONG_TYPE),
        entry => Ok(entry),
    }
}

/// Placeholder handler for a container command such as OBJECT. Only subcommands are executed.
pub(crate) fn container(_: &mut Ctx<'_>) -> CmdResult {
    unreachable!("container commands are rejected before execution")
}

/// Writes the reply to a HELP subcommand, like `addReplyHelp` in Redis.
pub(crate) fn help(reply: &mut crate::resp::Reply, container: &str, lines: &[&str]) {
    reply.array(lines.len() + 3);
    reply.simple(&format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    lines.iter().for_each(|line| reply.simple(line));
    reply.simple("HELP");
    reply.simple("    Print this help.");
}
