//! The vector set commands of Redis 8. As in Redis, they send no keyspace events.

mod read;
mod similar;
mod write;

use aikv_db::command::args::{ArgCursor, is_keyword};
use aikv_db::command::spec::{Acl, Flags, READS_KEY, SPEC, Spec, access, key};
use aikv_db::command::{CmdError, DataFn, error};
use aikv_db::value::vectorset::VectorSet;
use aikv_db::value::{Entry, module_type};
use aikv_sys::util::num::{parse_f64, parse_i64};
use aikv_vector::MAX_DIMENSIONS;
use std::ops::RangeInclusive;

const READ: Spec = Spec {
    flags: Flags::MODULE.with(Flags::READONLY),
    acl: Acl::READ,
    keys: READS_KEY,
    group: "vector-set",
    since: "8.0.0",
    ..SPEC
};
const READ_FAST: Spec = Spec { flags: READ.flags.with(Flags::FAST), ..READ };
const WRITE: Spec = Spec {
    flags: Flags::MODULE.with(Flags::WRITE),
    acl: Acl::WRITE,
    keys: &[key(1, access::RW | access::ACCESS | access::UPDATE)],
    ..READ
};
const LOGARITHMIC: &str = "O(log(N)) where N is the number of elements.";

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "vadd",
            arity: -5,
            flags: WRITE.flags.with(Flags::DENYOOM).with(Flags::YIELDS),
            summary: "Adds an element to a vector set, or replaces its vector.",
            complexity: LOGARITHMIC,
            usage: "key [REDUCE dim] <FP32 vector | VALUES num component [component ...]> element [CAS] \
                    [NOQUANT | Q8 | BIN] [EF build-exploration-factor] [SETATTR attributes] [M numlinks]",
            ..WRITE
        },
        write::vadd,
    ),
    (
        Spec {
            name: "vrem",
            arity: 3,
            summary: "Removes an element from a vector set. Deletes the key if it was the last element.",
            complexity: LOGARITHMIC,
            usage: "key element",
            ..WRITE
        },
        write::vrem,
    ),
    (
        Spec {
            name: "vsetattr",
            arity: 4,
            flags: WRITE.flags.with(Flags::FAST),
            summary: "Sets or removes the JSON attributes of an element of a vector set.",
            complexity: LOGARITHMIC,
            usage: "key element attributes",
            ..WRITE
        },
        write::vsetattr,
    ),
    (
        Spec {
            name: "vsim",
            arity: -4,
            flags: READ.flags.with(Flags::YIELDS),
            summary: "Returns the elements of a vector set that are most similar to a vector or an element.",
            complexity: "O(log(N)) where N is the number of elements. O(N) with TRUTH or a selective filter.",
            usage: "key <ELE element | FP32 vector | VALUES num component [component ...]> [WITHSCORES] \
                    [WITHATTRIBS] [COUNT count] [EPSILON delta] [EF search-exploration-factor] \
                    [FILTER expression] [FILTER-EF max-filtering-effort] [TRUTH] [NOTHREAD]",
            ..READ
        },
        similar::vsim,
    ),
    (
        Spec {
            name: "vcard",
            arity: 2,
            summary: "Returns the number of elements in a vector set.",
            usage: "key",
            ..READ_FAST
        },
        read::vcard,
    ),
    (
        Spec {
            name: "vdim",
            arity: 2,
            summary: "Returns the dimension of the vectors in a vector set.",
            usage: "key",
            ..READ_FAST
        },
        read::vdim,
    ),
    (
        Spec {
            name: "vemb",
            arity: -3,
            summary: "Returns the stored vector of an element of a vector set.",
            complexity: LOGARITHMIC,
            usage: "key element [RAW]",
            ..READ_FAST
        },
        read::vemb,
    ),
    (
        Spec {
            name: "vgetattr",
            arity: 3,
            summary: "Returns the JSON attributes of an element of a vector set.",
            complexity: LOGARITHMIC,
            usage: "key element",
            ..READ_FAST
        },
        read::vgetattr,
    ),
    (
        Spec {
            name: "vinfo",
            arity: 2,
            summary: "Returns information about a vector set.",
            usage: "key",
            ..READ_FAST
        },
        read::vinfo,
    ),
    (
        Spec {
            name: "vismember",
            arity: 3,
            since: "8.2.0",
            summary: "Determines whether an element belongs to a vector set.",
            complexity: LOGARITHMIC,
            usage: "key element",
            ..READ
        },
        read::vismember,
    ),
    (
        Spec {
            name: "vlinks",
            arity: -3,
            summary: "Returns the neighbors of an element on each level of the graph of a vector set.",
            complexity: LOGARITHMIC,
            usage: "key element [WITHSCORES]",
            ..READ_FAST
        },
        read::vlinks,
    ),
    (
        Spec {
            name: "vrandmember",
            arity: -2,
            summary: "Returns random elements of a vector set.",
            complexity: "O(N) for N elements returned.",
            usage: "key [count]",
            ..READ
        },
        read::vrandmember,
    ),
    (
        Spec {
            name: "vrange",
            arity: -4,
            since: "8.4.0",
            summary: "Returns the elements of a vector set in a lexicographical range.",
            complexity: "O(log(N)+M) for a set of N elements and M elements returned.",
            usage: "key min max [count]",
            ..READ
        },
        read::vrange,
    ),
];

const INVALID_VECTOR: CmdError = CmdError::new("ERR invalid vector specification");
const INVALID_EF: CmdError = CmdError::new("ERR invalid EF");
const EF_RANGE: RangeInclusive<usize> = 1..=1_000_000;

/// Returns the set in an entry that was looked up, or WRONGTYPE if the key has another type.
fn set_of(entry: Option<&Entry>) -> Result<Option<&VectorSet>, CmdError> {
    entry.map(|entry| module_type::view(entry).ok_or(error::WRONG_TYPE)).transpose()
}

/// Mutable version of [`set_of`].
fn set_of_mut(entry: Option<&mut Entry>) -> Result<Option<&mut VectorSet>, CmdError> {
    entry.map(|entry| module_type::view_mut(entry).ok_or(error::WRONG_TYPE)).transpose()
}

fn parse_in(bytes: &[u8], range: RangeInclusive<usize>) -> Option<usize> {
    usize::try_from(parse_i64(bytes)?).ok().filter(|number| range.contains(number))
}

/// Consumes `FP32 blob` or `VALUES num component ...`.
fn parse_vector(cursor: &mut ArgCursor<'_>) -> Result<Vec<f32>, CmdError> {
    let mut take = || cursor.take().ok();
    let mut parse = || -> Option<Vec<f32>> {
        let (format, argument) = (take()?, take()?);
        if is_keyword(format, "FP32") {
            let (components, rest) = argument.as_chunks();
            let is_valid = rest.is_empty() && (1..=MAX_DIMENSIONS).contains(&components.len());
            return is_valid.then(|| components.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect());
        }
        let dim = parse_in(argument, 1..=MAX_DIMENSIONS).filter(|_| is_keyword(format, "VALUES"))?;
        (0..dim).map(|_| Some(parse_f64(take()?)? as f32)).collect()
    };
    check_finite(parse().ok_or(INVALID_VECTOR)?)
}

fn check_finite(vector: Vec<f32>) -> Result<Vec<f32>, CmdError> {
    if vector.iter().all(|x| x.is_finite()) { Ok(vector) } else { Err(INVALID_VECTOR) }
}

fn dimension_mismatch(got: usize, set: &VectorSet) -> CmdError {
    CmdError::text(format!("ERR Vector dimension mismatch - got {got} but set has {}", set.shape().dim))
}

fn input_dimension_mismatch(got: usize, expected: usize) -> CmdError {
    CmdError::text(format!(
        "ERR Input dimension mismatch for projection - got {got} but projection expects {expected}"
    ))
}
