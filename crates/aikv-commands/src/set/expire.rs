//! TTLs of set members: SEXPIRE, STTL and their variants, SPERSIST and SADDEX. The logic that hashes have too
//! is in [`crate::field_ttl`].

use super::{PER_MEMBER, SADD, SET, SREM, modify_live, record_deletion};
use crate::field_ttl::{Family, FieldChange, Syntax, TtlOption};
use crate::field_ttl::{MILLISECONDS_FROM_NOW, SECONDS_FROM_NOW, UNIX_MILLISECONDS, UNIX_SECONDS};
use aikv_config::ClusterVersion;
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::{Flags, READS_FAST, READS_KEY, Spec, WRITES_FAST, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::keyspace::IfMissing;
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::value::set::{self, Probe};
use aikv_db::value::{EncodingLimits, ValueType};

pub(super) const SETS: Family = Family {
    kind: ValueType::Set,
    nouns: ["member", "Member"],
    removed: SREM,
    expire_set: KeyspaceEvent::new(EventClass::SET, "sexpire"),
    persisted: KeyspaceEvent::new(EventClass::SET, "spersist"),
};

const GET_TTL: Spec = Spec {
    arity: -5,
    flags: READS_FAST,
    keys: READS_KEY,
    since: "8.12.0",
    complexity: PER_MEMBER,
    usage: "key MEMBERS nummembers member [member ...]",
    ..SET
};
const GET_REMAINING: Spec = Spec { tips: &["nondeterministic_output"], ..GET_TTL };
const SET_TTL: Spec = Spec {
    arity: -6,
    flags: WRITES_FAST,
    keys: &[key(1, access::RW | access::UPDATE)],
    min_cluster_version: ClusterVersion::V7,
    ..GET_TTL
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "sexpire",
            summary: "Sets the time to live of members in seconds.",
            usage: "key seconds [NX | XX | GT | LT] MEMBERS nummembers member [member ...]",
            ..SET_TTL
        },
        |ctx| SETS.expire(ctx, SECONDS_FROM_NOW),
    ),
    (
        Spec {
            name: "spexpire",
            summary: "Sets the time to live of members in milliseconds.",
            usage: "key milliseconds [NX | XX | GT | LT] MEMBERS nummembers member [member ...]",
            ..SET_TTL
        },
        |ctx| SETS.expire(ctx, MILLISECONDS_FROM_NOW),
    ),
    (
        Spec {
            name: "sexpireat",
            summary: "Sets the Unix time in seconds at which members expire.",
            usage: "key unix-time-seconds [NX | XX | GT | LT] MEMBERS nummembers member [member ...]",
            ..SET_TTL
        },
        |ctx| SETS.expire(ctx, UNIX_SECONDS),
    ),
    (
        Spec {
            name: "spexpireat",
            summary: "Sets the Unix time in milliseconds at which members expire.",
            usage: "key unix-time-milliseconds [NX | XX | GT | LT] MEMBERS nummembers member [member ...]",
            ..SET_TTL
        },
        |ctx| SETS.expire(ctx, UNIX_MILLISECONDS),
    ),
    (
        Spec { name: "sttl", summary: "Returns the time to live of members in seconds.", ..GET_REMAINING },
        |ctx| SETS.reply_ttls(ctx, SECONDS_FROM_NOW),
    ),
    (
        Spec {
            name: "spttl",
            summary: "Returns the time to live of members in milliseconds.",
            ..GET_REMAINING
        },
        |ctx| SETS.reply_ttls(ctx, MILLISECONDS_FROM_NOW),
    ),
    (
        Spec {
            name: "sexpiretime",
            summary: "Returns the Unix time in seconds at which members expire.",
            ..GET_TTL
        },
        |ctx| SETS.reply_ttls(ctx, UNIX_SECONDS),
    ),
    (
        Spec {
            name: "spexpiretime",
            summary: "Returns the Unix time in milliseconds at which members expire.",
            ..GET_TTL
        },
        |ctx| SETS.reply_ttls(ctx, UNIX_MILLISECONDS),
    ),
    (
        Spec { name: "spersist", arity: -5, summary: "Removes the time to live of members.", ..SET_TTL },
        |ctx| SETS.persist(ctx),
    ),
    (
        Spec {
            name: "saddex",
            // The position in the usual form, which has a time and no condition.
            member: 6,
            arity: -5,
            flags: WRITES_FAST.with(Flags::DENYOOM),
            summary: "Adds members to a set and optionally sets their time to live.",
            usage: "key [MNX | MXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | \
                    PXAT unix-time-milliseconds | KEEPTTL] MEMBERS nummembers member [member ...]",
            ..SET_TTL
        },
        saddex,
    ),
];

const ONE_CONDITION: CmdError = CmdError::new("ERR Only one of MXX or MNX arguments can be specified");

fn saddex(ctx: &mut Ctx<'_>) -> CmdResult {
    // With MXX, all members must exist. With MNX, none may.
    let (mut must_exist, mut ttl) = (None, TtlOption::default());
    let members = SETS.parse_options(ctx, Syntax::Names, |keyword, cursor| {
        if !is_keyword(keyword, "mxx") && !is_keyword(keyword, "mnx") {
            return ttl.parse(ctx, "KEEPTTL", keyword, cursor);
        }
        must_exist.replace(is_keyword(keyword, "mxx")).map_or(Ok(()), |_| Err(ONE_CONDITION))
    })?;
    let (key, limits) = (ctx.key(1), EncodingLimits::from_config(ctx.config).set);
    let is_past = ttl.expire_at.is_some_and(|at| FieldChange::for_time(ctx, at) == FieldChange::Remove);
    let if_missing = if is_past || must_exist == Some(true) { IfMissing::Skip } else { IfMissing::Create };
    let mut changed = Vec::with_capacity(members.len());
    let found = modify_live(ctx, key, if_missing, Some(members), |entry| {
        let set = set::view(entry);
        if must_exist.is_some_and(|wanted| members.iter().any(|it| set.contains(&Probe::new(it)) != wanted)) {
            return;
        }
        if set.is_empty() {
            set::prepare(entry, &limits, members.get(0), members.len());
        }
        changed.extend(members.iter().filter(|member| match &Probe::new(member) {
            member if is_past => set::remove(entry, member),
            member if ttl.has_flag => set::add(entry, &limits, member),
            member => set::put(entry, &limits, member, ttl.expire_at) != Some(ttl.expire_at),
        }));
    })?;
    ctx.reply.int(i64::from(!changed.is_empty()));
    if is_past {
        SETS.report(ctx, key.bytes, FieldChange::Remove, &changed, None);
        record_deletion(ctx, key, found.is_some_and(|set| set.is_deleted));
    } else if !changed.is_empty() {
        ctx.ks.record_writes(ctx.db, key.bytes, SADD, changed.len());
        ctx.ks.record_field_event(ctx.db, key.bytes, SADD, changed.iter().copied());
        if let Some(at) = ttl.expire_at {
            ctx.ks.record_event(ctx.db, key.bytes, SETS.expire_set);
            ctx.ks.record_field_event(ctx.db, key.bytes, SETS.expire_set, changed);
            if ctx.is_propagating() {
                let (args, mut time) = (ctx.args, itoa::Buffer::new());
                let mut argv = Vec::from_iter(args.iter());
                (argv[ttl.time_index - 1], argv[ttl.time_index]) = (b"PXAT", time.format(at).as_bytes());
                ctx.propagate_as(&argv);
            }
        }
    }
    Ok(Outcome::Done)
}
