//! The TS.* commands of RedisTimeSeries.
//!
//! - `create`, `write`: creating series and changing their samples.
//! - `rules`: compaction rules, and the links between their keys.
//! - `read`, `info`: queries that take keys as arguments.
//! - `multi`: queries that select series by label, on all shards.
//! - `options`, `reply`: arguments and replies that several commands share.

mod create;
mod info;
mod multi;
mod options;
mod read;
mod reply;
mod rules;
mod write;

pub(super) use rules::{charge_rename, follow_rename, unlink_copy};

use aikv_db::command::spec::{
    Acl, Flags, KeySpec, OnTimeout, READS_KEY, SPEC, Spec, access, key, keynum, range,
};
use aikv_db::command::{CmdError, DataFn};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::value::{Entry, module_type};
use aikv_timeseries::Series;

const UPDATES: u32 = access::RW | access::UPDATE;
/// The source and the destination of a compaction rule. The user also needs read access to the source,
/// because the rule passes data from the source to the destination.
const RULE_KEYS: &[KeySpec] = &[key(1, UPDATES | access::ACCESS), key(2, UPDATES)];

const READ: Spec = Spec {
    flags: Flags::MODULE.with(Flags::READONLY),
    acl: Acl::TIMESERIES.with(Acl::READ),
    keys: READS_KEY,
    group: "timeseries",
    since: "1.0.0",
    ..SPEC
};
const WRITE: Spec = Spec {
    flags: Flags::MODULE.with(Flags::WRITE),
    acl: Acl::TIMESERIES.with(Acl::WRITE),
    keys: &[key(1, UPDATES)],
    ..READ
};
const GROW: Spec = Spec { flags: WRITE.flags.with(Flags::DENYOOM), ..WRITE };
const SELECT: Spec = Spec {
    flags: READ.flags.with(Flags::READS_OTHER_KEYS),
    keys: &[],
    complexity: "O(N*log(N)) where N is the number of series that match the most selective expression.",
    ..READ
};

const PER_RULE: &str = "O(R) for R rules. An out-of-order sample also recomputes one bucket per rule.";
const PER_SAMPLE: &str = "O(log(N)+M) for N samples, M of them in the range.";

/// Appends the options of a new series to a usage line.
macro_rules! with_settings {
    ($start:literal) => {
        concat!(
            $start,
            " [RETENTION retention] [ENCODING <COMPRESSED | UNCOMPRESSED>] [CHUNK_SIZE chunk-size] \
             [DUPLICATE_POLICY policy] [IGNORE max-time-diff max-value-diff] \
             [LABELS label label-value [label label-value ...]]"
        )
    };
}

/// Builds the usage line of a range query.
macro_rules! range_usage {
    ($keys:literal, $aggregators:literal, $end:literal) => {
        concat!(
            $keys,
            "from-timestamp to-timestamp [LATEST] [FILTER_BY_TS timestamp [timestamp ...]] \
             [FILTER_BY_VALUE min-value max-value] [COUNT count] [ALIGN alignment] [AGGREGATION ",
            $aggregators,
            " bucket-duration [BUCKETTIMESTAMP position] [EMPTY]]",
            $end
        )
    };
}

const INCREMENT: Spec = Spec {
    arity: -3,
    keys: &[key(1, UPDATES | access::ACCESS)],
    complexity: PER_RULE,
    usage: with_settings!("key delta [TIMESTAMP timestamp]"),
    ..GROW
};
const RANGE: Spec = Spec {
    arity: -4,
    flags: READ.flags.with(Flags::YIELDS),
    complexity: PER_SAMPLE,
    usage: range_usage!("key ", "aggregators", ""),
    history: &[
        ("8.6.0", "Added the `countNaN` and `countAll` aggregators."),
        ("8.8.0", "Accepts several aggregators, separated by commas."),
    ],
    ..READ
};
const NRANGE: Spec = Spec {
    flags: READ.flags.with(Flags::READS_PARTS),
    arity: -5,
    keys: &[keynum(1, access::RO | access::ACCESS)],
    since: "8.10.0",
    complexity: "O(K*M) for K keys and M rows.",
    usage: range_usage!("numkeys key [key ...] ", "aggregators [aggregators ...]", ""),
    history: &[],
    ..RANGE
};
const MRANGE: Spec = Spec {
    arity: -5,
    complexity: "O(M*log(M)) where M is the number of samples in the range, over all matching series.",
    usage: range_usage!(
        "",
        "aggregators",
        " [WITHLABELS | SELECTED_LABELS label [label ...]] [EXCLUDEEMPTY] FILTER filter [filter ...] \
         [GROUPBY label REDUCE reducer]"
    ),
    history: &[("8.10.0", "Added the `EXCLUDEEMPTY` option.")],
    ..SELECT
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "ts.create",
            arity: -2,
            acl: WRITE.acl.with(Acl::FAST),
            summary: "Creates a time series.",
            usage: with_settings!("key"),
            ..GROW
        },
        create::create,
    ),
    (
        Spec {
            name: "ts.alter",
            arity: -2,
            summary: "Changes the settings or the labels of a time series.",
            usage: "key [RETENTION retention] [CHUNK_SIZE chunk-size] [DUPLICATE_POLICY policy] \
                    [IGNORE max-time-diff max-value-diff] [LABELS label label-value [label label-value ...]]",
            ..GROW
        },
        create::alter,
    ),
    (
        Spec {
            name: "ts.add",
            arity: -4,
            summary: "Adds a sample to a time series. Creates the key if it does not exist.",
            complexity: PER_RULE,
            usage: with_settings!("key timestamp value [ON_DUPLICATE policy]"),
            history: &[("8.6.0", "Accepts NaN as a value.")],
            ..GROW
        },
        write::add,
    ),
    (
        Spec {
            name: "ts.madd",
            arity: -4,
            keys: &[range(1, -1, 3, UPDATES)],
            summary: "Adds samples to existing time series.",
            complexity: "O(N) for N samples.",
            usage: "key timestamp value [key timestamp value ...]",
            ..GROW
        },
        write::madd,
    ),
    (
        Spec {
            name: "ts.incrby",
            summary: "Adds a sample whose value is the last value plus a number.",
            ..INCREMENT
        },
        write::incrby,
    ),
    (
        Spec {
            name: "ts.decrby",
            summary: "Adds a sample whose value is the last value minus a number.",
            ..INCREMENT
        },
        write::decrby,
    ),
    (
        Spec {
            name: "ts.del",
            arity: 4,
            keys: &[key(1, access::RW | access::DELETE)],
            since: "1.6.0",
            summary: "Deletes the samples of a time series in a range.",
            complexity: PER_SAMPLE,
            usage: "key from-timestamp to-timestamp",
            ..WRITE
        },
        write::del,
    ),
    (
        Spec {
            name: "ts.createrule",
            arity: -6,
            flags: WRITE.flags.with(Flags::FAST),
            keys: RULE_KEYS,
            summary: "Creates a rule that writes aggregates of one time series to another.",
            usage: "source destination AGGREGATION aggregator bucket-duration [alignment]",
            ..WRITE
        },
        rules::createrule,
    ),
    (
        Spec {
            name: "ts.deleterule",
            arity: 3,
            acl: WRITE.acl.with(Acl::FAST),
            keys: RULE_KEYS,
            summary: "Deletes a compaction rule.",
            usage: "source destination",
            ..WRITE
        },
        rules::deleterule,
    ),
    (
        Spec {
            name: "ts.get",
            arity: -2,
            acl: READ.acl.with(Acl::FAST),
            summary: "Returns the newest sample of a time series.",
            usage: "key [LATEST]",
            ..READ
        },
        read::get,
    ),
    (
        Spec {
            name: "ts.info",
            arity: -2,
            acl: READ.acl.with(Acl::FAST),
            summary: "Returns information about a time series.",
            complexity: "O(N) where N is the number of blocks.",
            usage: "key [DEBUG]",
            ..READ
        },
        info::info,
    ),
    (
        Spec {
            name: "ts.range",
            summary: "Returns the samples of a time series in a range, or aggregates of them.",
            ..RANGE
        },
        read::range,
    ),
    (
        Spec {
            name: "ts.revrange",
            since: "1.4.0",
            summary: "Returns the samples or aggregates in a range, newest first.",
            ..RANGE
        },
        read::revrange,
    ),
    (
        Spec {
            name: "ts.nrange",
            summary: "Returns a range of several time series, with one row per timestamp.",
            ..NRANGE
        },
        read::nrange,
    ),
    (
        Spec {
            name: "ts.nrevrange",
            summary: "Returns a range of several time series in rows, newest first.",
            ..NRANGE
        },
        read::nrevrange,
    ),
    (
        Spec {
            name: "ts.read",
            arity: -3,
            flags: READ.flags.with(Flags::BLOCKING),
            since: "8.10.0",
            summary: "Returns the samples from a timestamp onward. Can block until there are enough of them.",
            complexity: PER_SAMPLE,
            usage: "key timestamp [BLOCK milliseconds min-count] [MAX_COUNT count]",
            on_timeout: OnTimeout::Rerun {
                blocking_args: read::BLOCKING_ARGS,
                refusal: "TSDB: blocking TS.READ (with BLOCK) is not allowed inside MULTI, EVAL, or a \
                          deny-blocking context",
            },
            ..READ
        },
        read::read,
    ),
    (
        Spec {
            name: "ts.mget",
            arity: -3,
            summary: "Returns the newest sample of each time series that matches a filter.",
            usage: "[LATEST] [WITHLABELS | SELECTED_LABELS label [label ...]] FILTER filter [filter ...]",
            cluster_scope: multi::scope::<multi::Mget>(),
            ..SELECT
        },
        multi::select::<multi::Mget>,
    ),
    (
        Spec {
            name: "ts.mrange",
            summary: "Returns a range of each time series that matches a filter.",
            cluster_scope: multi::scope::<multi::Mrange>(),
            ..MRANGE
        },
        multi::select::<multi::Mrange>,
    ),
    (
        Spec {
            name: "ts.mrevrange",
            since: "1.4.0",
            summary: "Returns a range of each time series that matches a filter, newest first.",
            cluster_scope: multi::scope::<multi::Mrevrange>(),
            ..MRANGE
        },
        multi::select::<multi::Mrevrange>,
    ),
    (
        Spec {
            name: "ts.queryindex",
            arity: -2,
            summary: "Returns the keys of the time series that match a filter.",
            usage: "filter [filter ...]",
            cluster_scope: multi::scope::<multi::QueryIndex>(),
            ..SELECT
        },
        multi::select::<multi::QueryIndex>,
    ),
    (
        Spec {
            name: "ts.querylabels",
            arity: -2,
            since: "8.10.0",
            summary: "Returns the label names of time series, or the values of one label.",
            usage: "<LABELS | VALUES label> [FILTER filter [filter ...]]",
            cluster_scope: multi::scope::<multi::QueryLabels>(),
            ..SELECT
        },
        multi::select::<multi::QueryLabels>,
    ),
];

const NO_SUCH_KEY: CmdError = CmdError::new("ERR TSDB: the key does not exist");
/// RedisTimeSeries puts `ERR` before the usual WRONGTYPE text.
const WRONG_TYPE: CmdError =
    CmdError::new("ERR WRONGTYPE Operation against a key holding the wrong kind of value");

const fn event(name: &'static str) -> KeyspaceEvent {
    KeyspaceEvent::new(EventClass::MODULE, name)
}

/// Returns the series in an entry that was looked up.
///
/// # Errors
/// Fails if the key is missing or has another type.
fn series_of(entry: Option<&Entry>) -> Result<&Series, CmdError> {
    module_type::view(entry.ok_or(NO_SUCH_KEY)?).ok_or(WRONG_TYPE)
}

/// Mutable version of [`series_of`].
fn series_of_mut(entry: Option<&mut Entry>) -> Result<&mut Series, CmdError> {
    module_type::view_mut(entry.ok_or(NO_SUCH_KEY)?).ok_or(WRONG_TYPE)
}
