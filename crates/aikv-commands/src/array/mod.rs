//! The array commands (`AR*`): their specs, and the arguments and replies that they share.

mod aggregate;
mod grep;
mod read;
mod regex;
mod write;

use aikv_db::command::DataFn;
use aikv_db::command::error::CmdError;
use aikv_db::command::spec::{
    Acl, Flags, KeySpec, READS_FAST, READS_KEY, SPEC, Spec, WRITE_DENYOOM, WRITES_FAST, access, key,
};
use aikv_db::resp::{Args, Reply};
use aikv_db::value::array::{INDEX_MAX, IndexRange};
use aikv_sys::util::num;

const ARRAY: Spec = Spec { acl: Acl::ARRAY, keys: READS_KEY, group: "array", since: "8.8.0", ..SPEC };
const GROWS_FAST: Flags = WRITE_DENYOOM.with(Flags::FAST);
const UPDATES_KEY: &[KeySpec] = &[key(1, access::RW | access::UPDATE)];
const DELETES_FROM_KEY: &[KeySpec] = &[key(1, access::RW | access::DELETE)];

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "arcount",
            arity: 2,
            flags: READS_FAST,
            summary: "Returns the number of elements in an array.",
            usage: "key",
            ..ARRAY
        },
        read::arcount,
    ),
    (
        Spec {
            name: "ardel",
            arity: -3,
            flags: WRITES_FAST,
            keys: DELETES_FROM_KEY,
            summary: "Deletes the elements at the given indexes of an array.",
            complexity: "O(N) for N indexes.",
            usage: "key index [index ...]",
            ..ARRAY
        },
        write::ardel,
    ),
    (
        Spec {
            name: "ardelrange",
            arity: -4,
            flags: Flags::WRITE,
            keys: DELETES_FROM_KEY,
            summary: "Deletes the elements in one or more index ranges of an array.",
            complexity: "O(N + M) for N ranges and M deleted elements.",
            usage: "key start end [start end ...]",
            ..ARRAY
        },
        write::ardelrange,
    ),
    (
        Spec {
            name: "arget",
            arity: 3,
            flags: READS_FAST,
            summary: "Returns the element at an index of an array.",
            complexity: "O(log N) for N slices.",
            usage: "key index",
            ..ARRAY
        },
        read::arget,
    ),
    (
        Spec {
            name: "argetrange",
            arity: 4,
            flags: Flags::READONLY,
            summary: "Returns each position in an index range of an array, with null for unused ones.",
            complexity: "O(N) for N indexes in the range.",
            usage: "key start end",
            ..ARRAY
        },
        read::argetrange,
    ),
    (
        Spec {
            name: "argrep",
            arity: -6,
            flags: Flags::READONLY,
            summary: "Returns the indexes of the array elements that match text predicates.",
            complexity: "O(N * P) for N elements in the range and P predicates.",
            usage: "key start end <EXACT string | MATCH string | GLOB pattern | RE pattern> ... \
                    [AND | OR] [LIMIT limit] [WITHVALUES] [NOCASE]",
            ..ARRAY
        },
        grep::argrep,
    ),
    (
        Spec {
            name: "arinfo",
            arity: -2,
            flags: Flags::READONLY,
            summary: "Returns information about an array and its slices.",
            complexity: "O(N) for N slices.",
            usage: "key [FULL]",
            ..ARRAY
        },
        read::arinfo,
    ),
    (
        Spec {
            name: "arinsert",
            arity: -3,
            flags: GROWS_FAST,
            keys: UPDATES_KEY,
            summary: "Writes values at the cursor of an array, and advances the cursor.",
            complexity: "O(N) for N values.",
            usage: "key value [value ...]",
            ..ARRAY
        },
        write::arinsert,
    ),
    (
        Spec {
            name: "arlastitems",
            arity: -3,
            flags: Flags::READONLY,
            summary: "Returns the positions of an array that precede its cursor.",
            complexity: "O(N) for N returned positions.",
            usage: "key count [REV]",
            ..ARRAY
        },
        read::arlastitems,
    ),
    (
        Spec {
            name: "arlen",
            arity: 2,
            flags: READS_FAST,
            summary: "Returns the highest index of an array plus one.",
            complexity: "O(log N) for N slices.",
            usage: "key",
            ..ARRAY
        },
        read::arlen,
    ),
    (
        Spec {
            name: "armget",
            arity: -3,
            flags: READS_FAST,
            summary: "Returns the elements at several indexes of an array.",
            complexity: "O(N) for N indexes.",
            usage: "key index [index ...]",
            ..ARRAY
        },
        read::armget,
    ),
    (
        Spec {
            name: "armset",
            arity: -4,
            flags: GROWS_FAST,
            keys: UPDATES_KEY,
            summary: "Writes values at several indexes of an array.",
            complexity: "O(N) for N values.",
            usage: "key index value [index value ...]",
            ..ARRAY
        },
        write::armset,
    ),
    (
        Spec {
            name: "arnext",
            arity: 2,
            flags: READS_FAST,
            summary: "Returns the index at which ARINSERT writes next.",
            usage: "key",
            ..ARRAY
        },
        read::arnext,
    ),
    (
        Spec {
            name: "arop",
            arity: -5,
            flags: Flags::READONLY,
            summary: "Aggregates the elements in an index range of an array.",
            complexity: "O(N) for N elements in the range.",
            usage: "key start end <SUM | MIN | MAX | AND | OR | XOR | MATCH value | USED>",
            ..ARRAY
        },
        aggregate::arop,
    ),
    (
        Spec {
            name: "arring",
            arity: -4,
            flags: WRITE_DENYOOM,
            keys: UPDATES_KEY,
            summary: "Writes values to an array that serves as a ring buffer of the given size.",
            complexity: "O(N) for N values, plus O(M) for M elements if the size changes.",
            usage: "key size value [value ...]",
            ..ARRAY
        },
        write::arring,
    ),
    (
        Spec {
            name: "arscan",
            arity: -4,
            flags: Flags::READONLY,
            summary: "Returns the elements in an index range of an array, with their indexes.",
            complexity: "O(N) for N returned elements.",
            usage: "key start end [LIMIT limit]",
            ..ARRAY
        },
        read::arscan,
    ),
    (
        Spec {
            name: "arseek",
            arity: 3,
            flags: WRITES_FAST,
            keys: UPDATES_KEY,
            summary: "Sets the index at which ARINSERT and ARRING write next.",
            usage: "key index",
            ..ARRAY
        },
        write::arseek,
    ),
    (
        Spec {
            name: "arset",
            arity: -4,
            flags: GROWS_FAST,
            keys: UPDATES_KEY,
            summary: "Writes values at consecutive indexes of an array.",
            complexity: "O(N) for N values.",
            usage: "key index value [value ...]",
            ..ARRAY
        },
        write::arset,
    ),
];

const INVALID_INDEX: CmdError = CmdError::new("ERR invalid array index");

#[inline]
fn parse_index(text: &[u8]) -> Result<u64, CmdError> {
    num::parse_u64_lax(text).filter(|index| *index <= INDEX_MAX).ok_or(INVALID_INDEX)
}

/// Parses every `step`th argument after the key as an index.
fn parse_indexes(args: Args<'_>, step: usize) -> Result<Vec<u64>, CmdError> {
    args.iter().skip(2).step_by(step).map(parse_index).collect()
}

/// Parses the two arguments after the key.
fn parse_range(args: Args<'_>) -> Result<IndexRange, CmdError> {
    Ok(IndexRange::between(parse_index(args.get(2))?, parse_index(args.get(3))?))
}

fn parse_limit(text: &[u8]) -> Result<usize, CmdError> {
    match aikv_db::command::args::int(text)? {
        limit @ 1.. => Ok(limit as usize),
        _ => Err(CmdError::new("ERR LIMIT must be positive")),
    }
}

/// Writes an index or a length. RESP integers are signed, so a value above `i64::MAX` is sent as a big
/// number.
#[inline]
fn reply_index(reply: &mut Reply, index: u64) {
    match i64::try_from(index) {
        Ok(index) => reply.int(index),
        Err(_) => reply.big_number(index.to_string().as_bytes()),
    }
}
