//! The RedisJSON commands, with both JSONPath and legacy path syntax. Replies, errors and keyspace events
//! match RedisJSON 2.8, the version that ships with Redis 7.4.

mod common;
mod modify;
mod precision;
mod read;
mod write;

use aikv_db::command::DataFn;
use aikv_db::command::spec::{Acl, Flags, KeySpec, READS_KEY, SPEC, Spec, access, key, keyword, range};
use aikv_db::resp::{Args, Reply};
use aikv_db::value::json::{Node, PrintOptions};

const JSON: Spec = Spec {
    flags: Flags::MODULE,
    group: "json",
    complexity: "O(N) where N is the size of the values that the path visits and matches.",
    ..SPEC
};
/// Key specs of a command that modifies a document. The flags include ACCESS, because some of these commands
/// also return data from the document.
const CHANGES: &[KeySpec] = &[key(1, access::RW | access::ACCESS | access::UPDATE)];
const DELETE_ACCESS: u32 = access::RW | access::DELETE;
const SET_ACCESS: u32 = access::RW | access::UPDATE;
const DELETES: &[KeySpec] = &[key(1, DELETE_ACCESS)];
const SETS: &[KeySpec] = &[key(1, SET_ACCESS)];
/// Spec defaults for read-only commands.
const READ: Spec =
    Spec { flags: JSON.flags.with(Flags::READONLY), acl: Acl::JSON.with(Acl::READ), keys: READS_KEY, ..JSON };
/// Spec defaults for write commands.
const WRITES: Spec =
    Spec { flags: JSON.flags.with(Flags::WRITE), acl: Acl::JSON.with(Acl::WRITE), keys: CHANGES, ..JSON };
/// Spec defaults for write commands that may allocate memory.
const WRITES_DENYOOM: Spec = Spec { flags: WRITES.flags.with(Flags::DENYOOM), ..WRITES };

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "json.set",
            arity: -4,
            keys: SETS,
            get_keys: Some(set_keys),
            summary: "Sets the value at a path, or creates a document.",
            usage: "key path value [NX | XX] [FORMAT format] [FPHA <BF16 | FP16 | FP32 | FP64>]",
            ..WRITES_DENYOOM
        },
        write::set,
    ),
    (
        Spec {
            name: "json.get",
            arity: -2,
            summary: "Returns the values at one or more paths as serialized JSON.",
            usage: "key [INDENT indent] [NEWLINE newline] [SPACE space] [FORMAT format] [path [path ...]]",
            ..READ
        },
        read::get,
    ),
    (
        Spec {
            name: "json.mget",
            arity: -3,
            flags: READ.flags.with(Flags::READS_PARTS),
            keys: &[range(1, -2, 1, access::RO | access::ACCESS)],
            summary: "Returns the values at a path from multiple documents.",
            usage: "key [key ...] path",
            ..READ
        },
        read::mget,
    ),
    (
        Spec {
            name: "json.mset",
            arity: -4,
            keys: &[range(1, -1, 3, SET_ACCESS)],
            get_keys: Some(mset_keys),
            since: "2.6.0",
            summary: "Sets values in multiple documents.",
            usage: "key path value [key path value ...]",
            ..WRITES_DENYOOM
        },
        write::mset,
    ),
    (
        Spec {
            name: "json.merge",
            arity: -4,
            keys: SETS,
            get_keys: Some(set_keys),
            since: "2.6.0",
            summary: "Merges a JSON value into the values at a path.",
            usage: "key path value [FORMAT format]",
            ..WRITES_DENYOOM
        },
        write::merge,
    ),
    (
        Spec {
            name: "json.del",
            arity: -2,
            keys: DELETES,
            get_keys: Some(delete_keys),
            summary: "Deletes the values at a path, or the entire document.",
            usage: "key [path]",
            ..WRITES
        },
        write::del,
    ),
    (
        Spec {
            name: "json.forget",
            arity: -2,
            keys: DELETES,
            get_keys: Some(delete_keys),
            summary: "Deletes the values at a path, or the entire document. Alias of JSON.DEL.",
            usage: "key [path]",
            ..WRITES
        },
        write::del,
    ),
    (
        Spec {
            name: "json.clear",
            arity: -2,
            keys: SETS,
            get_keys: Some(set_keys),
            since: "2.0.0",
            summary: "Empties arrays and objects and sets numbers to zero.",
            usage: "key [path]",
            ..WRITES
        },
        modify::clear,
    ),
    (
        Spec {
            name: "json.type",
            arity: -2,
            summary: "Returns the types of the values at a path.",
            usage: "key [path]",
            ..READ
        },
        read::type_of,
    ),
    (
        Spec {
            name: "json.numincrby",
            arity: 4,
            summary: "Increments the numbers at a path.",
            usage: "key path value",
            ..WRITES
        },
        |ctx| modify::number(ctx, &modify::ADD),
    ),
    (
        Spec {
            name: "json.nummultby",
            arity: 4,
            summary: "Multiplies the numbers at a path.",
            usage: "key path value",
            ..WRITES
        },
        |ctx| modify::number(ctx, &modify::MULTIPLY),
    ),
    (
        Spec {
            name: "json.numpowby",
            arity: 4,
            summary: "Raises the numbers at a path to a power.",
            usage: "key path value",
            ..WRITES
        },
        |ctx| modify::number(ctx, &modify::POWER),
    ),
    (
        Spec {
            name: "json.toggle",
            arity: 3,
            since: "2.0.0",
            summary: "Toggles the Boolean values at a path.",
            usage: "key path",
            ..WRITES
        },
        modify::toggle,
    ),
    (
        Spec {
            name: "json.strappend",
            arity: -3,
            summary: "Appends a string to the strings at a path.",
            usage: "key [path] value",
            ..WRITES_DENYOOM
        },
        modify::strappend,
    ),
    (
        Spec {
            name: "json.strlen",
            arity: -2,
            summary: "Returns the lengths of the strings at a path.",
            usage: "key [path]",
            ..READ
        },
        read::strlen,
    ),
    (
        Spec {
            name: "json.arrappend",
            arity: -3,
            summary: "Appends values to the arrays at a path.",
            usage: "key [path] value [value ...]",
            ..WRITES_DENYOOM
        },
        modify::arrappend,
    ),
    (
        Spec {
            name: "json.arrindex",
            arity: -4,
            summary: "Returns the index of the first occurrence of a value in the arrays at a path.",
            usage: "key path value [start [stop]]",
            ..READ
        },
        read::arrindex,
    ),
    (
        Spec {
            name: "json.arrinsert",
            arity: -5,
            summary: "Inserts values into the arrays at a path.",
            usage: "key path index value [value ...]",
            ..WRITES_DENYOOM
        },
        modify::arrinsert,
    ),
    (
        Spec {
            name: "json.arrlen",
            arity: -2,
            summary: "Returns the lengths of the arrays at a path.",
            usage: "key [path]",
            ..READ
        },
        read::arrlen,
    ),
    (
        Spec {
            name: "json.arrpop",
            flags: WRITES.flags.with(Flags::TAKES_DATA),
            arity: -2,
            summary: "Removes and returns an element from each array at a path.",
            usage: "key [path [index]]",
            ..WRITES
        },
        modify::arrpop,
    ),
    (
        Spec {
            name: "json.arrtrim",
            arity: 5,
            summary: "Trims the arrays at a path to a range of elements.",
            usage: "key path start stop",
            ..WRITES
        },
        modify::arrtrim,
    ),
    (
        Spec {
            name: "json.objkeys",
            arity: -2,
            summary: "Returns the keys of the objects at a path.",
            usage: "key [path]",
            ..READ
        },
        read::objkeys,
    ),
    (
        Spec {
            name: "json.objlen",
            arity: -2,
            summary: "Returns the number of keys in the objects at a path.",
            usage: "key [path]",
            ..READ
        },
        read::objlen,
    ),
    (
        Spec {
            name: "json.resp",
            arity: -2,
            summary: "Returns the values at a path as RESP types.",
            usage: "key [path]",
            ..READ
        },
        read::resp,
    ),
    (
        Spec {
            name: "json.debug",
            arity: -2,
            keys: &[keyword("MEMORY", 1, access::RO | access::ACCESS)],
            summary: "Reports the memory usage of the values at a path.",
            usage: "<MEMORY key [path] | HELP>",
            ..READ
        },
        read::debug,
    ),
];

/// Returns the key at index `at` with its access flags. A path that contains `?` may have a filter, such as
/// `[?(@.a > 1)]`. If such a path follows the key, the user also needs permission to read the key, because
/// the reply reveals whether the filter matched.
fn key_before_path(args: &Args<'_>, at: usize, flags: u32) -> (usize, u32) {
    let has_filter = args.try_get(at + 1).is_some_and(|path| path.contains(&b'?'));
    (at, if has_filter { flags | access::ACCESS } else { flags })
}

fn set_keys(args: &Args<'_>, out: &mut Vec<(usize, u32)>) -> bool {
    out.push(key_before_path(args, 1, SET_ACCESS));
    true
}

fn delete_keys(args: &Args<'_>, out: &mut Vec<(usize, u32)>) -> bool {
    out.push(key_before_path(args, 1, DELETE_ACCESS));
    true
}

fn mset_keys(args: &Args<'_>, out: &mut Vec<(usize, u32)>) -> bool {
    out.extend((1..args.len()).step_by(3).map(|at| key_before_path(args, at, SET_ACCESS)));
    true
}

/// Writes a value as native RESP3 types at every level, as `FORMAT EXPAND` requests.
pub(super) fn write_expanded(node: &Node, reply: &mut Reply) {
    read::expand(node, common::ReplyFormat::Expand, &PrintOptions::default(), reply);
}
