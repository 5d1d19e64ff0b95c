//! The command framework and the data commands.
//!
//! A data command is a `fn(&mut Ctx) -> CmdResult` declared next to its [`Spec`]. Through [`Ctx`], the
//! handler can reach the keyspace, its arguments, its reply and the configuration, but no client.

pub mod args;
pub mod bitfield;
pub mod bitmap;
pub mod ctx;
pub mod database;
pub mod docs;
pub mod error;
pub mod expire;
pub mod generic;
pub mod geo;
pub mod geo_search;
pub mod hash;
pub mod hash_more;
pub mod hash_ttl;
pub mod hyperloglog;
pub mod json;
pub mod keys;
pub mod lcs;
pub mod list;
pub mod list_move;
pub mod list_movem;
pub mod object;
pub mod redact;
pub mod scan;
pub mod script_flags;
pub mod set;
pub mod set_algebra;
pub mod sort;
pub mod spec;
pub mod stream;
pub mod stream_claim;
pub mod stream_group;
mod stream_id;
pub mod stream_idmp;
pub mod stream_info;
pub mod stream_read;
pub mod stream_refs;
pub mod string;
pub mod string_compare;
pub mod string_increx;
pub mod string_number;
mod string_options;
pub mod string_range;
pub mod table;
pub mod usage;
pub mod zset;
pub mod zset_algebra;
pub mod zset_move;
pub mod zset_pop;
pub mod zset_range;

pub use ctx::{Ctx, KeyHashHint, Propagate};
pub use error::{CmdError, CmdResult};
pub use spec::Spec;

use crate::resp::OwnedArgs;
use crate::value::{Entry, ValueType, entry_type};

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
    /// The command finished, and the server replies `+OK` once the value is freed. A background thread frees
    /// it while the client blocks. Inside MULTI and scripts, the main thread frees it.
    FreeThenReply(Box<Garbage>),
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
    /// Replacement arguments for the retry, if the original ones would change their meaning (`$` in XREAD).
    pub args: Option<Box<OwnedArgs>>,
    /// Delay in milliseconds after which the command runs again even if no key has changed.
    pub retry_after_ms: Option<i64>,
}

/// The specs and handlers of all data commands, by command group.
pub const COMMAND_GROUPS: &[&[(Spec, DataFn)]] = &[
    generic::COMMANDS,
    expire::COMMANDS,
    scan::COMMANDS,
    object::COMMANDS,
    database::COMMANDS,
    string::COMMANDS,
    string_range::COMMANDS,
    string_number::COMMANDS,
    string_increx::COMMANDS,
    string_compare::COMMANDS,
    lcs::COMMANDS,
    bitmap::COMMANDS,
    bitfield::COMMANDS,
    stream::COMMANDS,
    stream_read::COMMANDS,
    stream_group::COMMANDS,
    stream_claim::COMMANDS,
    stream_info::COMMANDS,
    stream_refs::COMMANDS,
    stream_idmp::COMMANDS,
    hash::COMMANDS,
    hash_more::COMMANDS,
    hash_ttl::COMMANDS,
    set::COMMANDS,
    set_algebra::COMMANDS,
    zset::COMMANDS,
    zset_range::COMMANDS,
    zset_algebra::COMMANDS,
    zset_pop::COMMANDS,
    zset_move::COMMANDS,
    geo::COMMANDS,
    geo_search::COMMANDS,
    hyperloglog::COMMANDS,
    list::COMMANDS,
    list_move::COMMANDS,
    list_movem::COMMANDS,
    sort::COMMANDS,
    json::COMMANDS,
];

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
        Some(entry) if entry_type(&entry) != expected => Err(error::WRONG_TYPE),
        entry => Ok(entry),
    }
}

/// Placeholder handler for a container command such as OBJECT. Only subcommands are executed.
pub fn container(_: &mut Ctx<'_>) -> CmdResult {
    unreachable!("container commands are rejected before execution")
}

/// Writes the reply to a HELP subcommand, like `addReplyHelp` in Redis.
pub fn help(reply: &mut crate::resp::Reply, container: &str, lines: &[&str]) {
    reply.array(lines.len() + 3);
    reply.simple(&format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    lines.iter().for_each(|line| reply.simple(line));
    reply.simple("HELP");
    reply.simple("    Print this help.");
}
