//! BLESS: protects keys from eviction.

use super::scan::{MAX_INLINE_COUNT, is_listed, parse_cursor, reply_scan};
use aikv_config::ClusterVersion;
use aikv_db::command::args::{int_in, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, SPEC, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};

const BLESS: Spec = Spec { since: "8.12.0", ..SPEC };
const CHANGE: Spec = Spec {
    arity: 4,
    flags: Flags::WRITE.with(Flags::FAST).with(Flags::IGNORES_VALUES),
    acl: Acl::DANGEROUS,
    keys: &[key(2, access::RW)],
    usage: "key NO-EVICT",
    min_cluster_version: ClusterVersion::V7,
    ..BLESS
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "bless",
            arity: -2,
            flags: Flags::CONTAINER,
            summary: "A container for commands that protect keys from eviction.",
            complexity: "Depends on subcommand.",
            ..BLESS
        },
        aikv_db::command::container,
    ),
    (
        Spec {
            name: "bless|set",
            flags: CHANGE.flags.with(Flags::DENYOOM),
            summary: "Protects a key from eviction.",
            ..CHANGE
        },
        |ctx| change(ctx, true),
    ),
    (Spec { name: "bless|clear", summary: "Lets a key be evicted again.", ..CHANGE }, |ctx| {
        change(ctx, false)
    }),
    (
        Spec {
            name: "bless|get",
            arity: 3,
            flags: Flags::FAST.with(Flags::REVEALS_DATA).with(Flags::IGNORES_VALUES),
            acl: Acl::KEYSPACE,
            keys: &[key(2, access::RO)],
            summary: "Returns the protections of a key.",
            usage: "key",
            ..BLESS
        },
        get,
    ),
    (
        Spec {
            name: "bless|scan",
            arity: -4,
            flags: Flags::REVEALS_DATA.with(Flags::LISTS_KEYS),
            acl: Acl::KEYSPACE,
            summary: "Iterates incrementally over the protected keys in the database.",
            complexity: "O(1) per call; O(N) for a full iteration over N protected keys.",
            usage: "cursor NO-EVICT [COUNT count]",
            tips: &["nondeterministic_output", "request_policy:special", "response_policy:special"],
            ..BLESS
        },
        scan,
    ),
];

const BLESSED: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "bless");
const UNBLESSED: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "unbless");
const NO_EVICT: &str = "no-evict";
const DEFAULT_SCAN_COUNT: usize = 1024;
const BAD_COUNT: CmdError =
    CmdError::new("ERR value is out of range, value must between 1 and 9223372036854775807");

fn change(ctx: &mut Ctx<'_>, is_blessed: bool) -> CmdResult {
    if !is_keyword(ctx.args.get(3), NO_EVICT) {
        return Err(error::SYNTAX);
    }
    let (db, key) = (ctx.db, ctx.key(2));
    let has_changed = ctx.ks.touch(db, key).ok_or(error::NO_SUCH_KEY)?.is_blessed() != is_blessed;
    if has_changed {
        ctx.ks.set_blessed(db, key, is_blessed);
        ctx.ks.record_expiry_write(db, key.bytes, if is_blessed { BLESSED } else { UNBLESSED });
    }
    ctx.reply.int(i64::from(has_changed));
    Ok(Outcome::Done)
}

fn get(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(2);
    let is_blessed = ctx.ks.read_untouched(ctx.db, key).ok_or(error::NO_SUCH_KEY)?.is_blessed();
    ctx.reply.array(usize::from(is_blessed));
    if is_blessed {
        ctx.reply.bulk(b"NO-EVICT");
    }
    Ok(Outcome::Done)
}

fn scan(ctx: &mut Ctx<'_>) -> CmdResult {
    let (cursor, args) = (parse_cursor(ctx.args.get(2))?, ctx.args);
    let count = match args.len() {
        _ if !is_keyword(args.get(3), NO_EVICT) => return Err(error::SYNTAX),
        4 => DEFAULT_SCAN_COUNT,
        6 if is_keyword(args.get(4), "count") => int_in(args.get(5), 1, i64::MAX, BAD_COUNT)? as usize,
        _ => return Err(error::SYNTAX),
    };
    reply_scan(ctx.reply, |reply| {
        let mut found = 0;
        let next = ctx.ks.scan_blessed(ctx.db, cursor, count.min(MAX_INLINE_COUNT), &mut |key| {
            if is_listed(ctx.readable_keys, key) {
                reply.bulk(key);
                found += 1;
            }
        });
        (next, found)
    });
    Ok(Outcome::Done)
}
