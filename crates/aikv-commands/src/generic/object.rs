//! OBJECT: the encoding, reference count, idle time and access frequency of a key. These lookups do not count
//! as accesses.

use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, SPEC, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::keyspace::lru_lfu::AccessPolicy;
use aikv_db::value::cold::StoredRef;
use aikv_db::value::{encoding, zset};

const INSPECT: Spec = Spec {
    arity: 3,
    flags: Flags::READONLY.with(Flags::IGNORES_VALUES),
    acl: Acl::KEYSPACE,
    keys: &[key(2, access::RO)],
    since: "2.2.3",
    usage: "key",
    tips: &["nondeterministic_output"],
    ..SPEC
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "object",
            arity: -2,
            flags: Flags::CONTAINER,
            since: "2.2.3",
            summary: "A container for commands that inspect the internals of a value.",
            complexity: "Depends on subcommand.",
            ..SPEC
        },
        aikv_db::command::container,
    ),
    (
        Spec {
            name: "object|encoding",
            flags: Flags::READONLY,
            summary: "Returns the name of a value's encoding.",
            ..INSPECT
        },
        object_encoding,
    ),
    (
        Spec { name: "object|refcount", summary: "Returns the number of references to a value.", ..INSPECT },
        object_refcount,
    ),
    (
        Spec { name: "object|idletime", summary: "Returns the idle time of a key in seconds.", ..INSPECT },
        object_idletime,
    ),
    (
        Spec {
            name: "object|freq",
            since: "4.0.0",
            summary: "Returns the logarithmic access frequency counter of a key.",
            ..INSPECT
        },
        object_freq,
    ),
    (
        Spec {
            name: "object|help",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE),
            acl: Acl::KEYSPACE,
            since: "6.2.0",
            summary: "Returns help for the subcommands.",
            ..SPEC
        },
        object_help,
    ),
];

const NO_IDLE_TIME: CmdError = CmdError::new(
    "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when switching between \
     policies at runtime LRU and LFU data will take some time to adjust.",
);
const NO_FREQUENCY: CmdError = CmdError::new(
    "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when \
     switching between policies at runtime LRU and LFU data will take some time to adjust.",
);

/// Applies the closure to the entry at argument 2. For a missing key, replies with null and returns `None`.
fn inspect<T>(ctx: &mut Ctx<'_>, inspect: impl FnOnce(&StoredRef<'_>) -> T) -> Option<T> {
    let key = ctx.key(2);
    let found = ctx.ks.inspect(ctx.db, key).map(|entry| inspect(&entry));
    if found.is_none() {
        ctx.reply.null();
    }
    found
}

fn object_encoding(ctx: &mut Ctx<'_>) -> CmdResult {
    if let Some(name) = inspect(ctx, |entry| encoding(entry)) {
        ctx.reply.bulk_str(zset::announced_encoding(name, ctx.config));
    }
    Ok(Outcome::Done)
}

/// As in Redis 8.8, no two keys share a value.
fn object_refcount(ctx: &mut Ctx<'_>) -> CmdResult {
    if let Some(count) = inspect(ctx, |_| 1) {
        ctx.reply.int(count);
    }
    Ok(Outcome::Done)
}

fn object_idletime(ctx: &mut Ctx<'_>) -> CmdResult {
    if let Some(clock) = inspect(ctx, |entry| entry.clock()) {
        if matches!(ctx.ks.access.policy, AccessPolicy::Lfu { .. }) {
            return Err(NO_IDLE_TIME);
        }
        ctx.reply.int(i64::from(ctx.ks.access.idle_seconds(clock)));
    }
    Ok(Outcome::Done)
}

fn object_freq(ctx: &mut Ctx<'_>) -> CmdResult {
    if let Some(clock) = inspect(ctx, |entry| entry.clock()) {
        if !matches!(ctx.ks.access.policy, AccessPolicy::Lfu { .. }) {
            return Err(NO_FREQUENCY);
        }
        ctx.reply.int(i64::from(ctx.ks.access.frequency(clock)));
    }
    Ok(Outcome::Done)
}

fn object_help(ctx: &mut Ctx<'_>) -> CmdResult {
    aikv_db::command::help(
        ctx.reply,
        "OBJECT",
        &[
            "ENCODING <key>",
            "    Return the internal encoding of the value at <key>.",
            "FREQ <key>",
            "    Return the access frequency counter of <key>. The counter is logarithmic.",
            "IDLETIME <key>",
            "    Return the number of seconds since <key> was last accessed.",
            "REFCOUNT <key>",
            "    Return the reference count of the value at <key>.",
        ],
    );
    Ok(Outcome::Done)
}
