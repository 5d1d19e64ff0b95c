//! Key expiration: EXPIRE, TTL, PERSIST and their variants. Relative times are propagated as absolute times,
//! so that replaying the AOF later yields the same expire times.

use aikv_db::command::args;
use aikv_db::command::error::{CmdError, CmdResult, invalid_expire};
use aikv_db::command::spec::{Acl, Flags, READS_KEY, SPEC, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::keyspace::DeleteReason;
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, event};

const EXPIRE: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "expire");
const PERSIST: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "persist");

/// The reply of TTL and its variants for a key without a TTL.
const NO_EXPIRY: i64 = -1;
/// The reply of TTL and its variants for a missing key.
const NO_KEY: i64 = -2;

const SET_TTL: Spec = Spec {
    arity: -3,
    flags: Flags::WRITE.with(Flags::FAST).with(Flags::IGNORES_VALUES),
    acl: Acl::KEYSPACE,
    keys: &[key(1, access::RW | access::UPDATE)],
    history: &[("7.0.0", "Added options: `NX`, `XX`, `GT` and `LT`.")],
    ..SPEC
};
const GET_EXPIRE_TIME: Spec = Spec {
    arity: 2,
    flags: Flags::READONLY.with(Flags::FAST).with(Flags::IGNORES_VALUES),
    acl: Acl::KEYSPACE,
    keys: READS_KEY,
    usage: "key",
    ..SPEC
};
const GET_TTL: Spec = Spec {
    tips: &["nondeterministic_output"],
    history: &[("2.8.0", "Added the -2 reply.")],
    ..GET_EXPIRE_TIME
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "expire",
            summary: "Sets the time to live of a key in seconds.",
            usage: "key seconds [NX | XX | GT | LT]",
            ..SET_TTL
        },
        |ctx| expire(ctx, Unit::Seconds, Base::Now),
    ),
    (
        Spec {
            name: "pexpire",
            since: "2.6.0",
            summary: "Sets the time to live of a key in milliseconds.",
            usage: "key milliseconds [NX | XX | GT | LT]",
            ..SET_TTL
        },
        |ctx| expire(ctx, Unit::Milliseconds, Base::Now),
    ),
    (
        Spec {
            name: "expireat",
            since: "1.2.0",
            summary: "Sets the Unix time in seconds at which a key expires.",
            usage: "key unix-time-seconds [NX | XX | GT | LT]",
            ..SET_TTL
        },
        |ctx| expire(ctx, Unit::Seconds, Base::Epoch),
    ),
    (
        Spec {
            name: "pexpireat",
            since: "2.6.0",
            summary: "Sets the Unix time in milliseconds at which a key expires.",
            usage: "key unix-time-milliseconds [NX | XX | GT | LT]",
            ..SET_TTL
        },
        |ctx| expire(ctx, Unit::Milliseconds, Base::Epoch),
    ),
    (
        Spec {
            name: "persist",
            arity: 2,
            flags: Flags::WRITE.with(Flags::FAST).with(Flags::IGNORES_VALUES),
            acl: Acl::KEYSPACE,
            keys: &[key(1, access::RW | access::UPDATE)],
            since: "2.2.0",
            summary: "Removes the time to live of a key.",
            usage: "key",
            ..SPEC
        },
        persist,
    ),
    (Spec { name: "ttl", summary: "Returns the time to live of a key in seconds.", ..GET_TTL }, |ctx| {
        reply_ttl(ctx, Unit::Seconds, Base::Now)
    }),
    (
        Spec {
            name: "pttl",
            since: "2.6.0",
            summary: "Returns the time to live of a key in milliseconds.",
            ..GET_TTL
        },
        |ctx| reply_ttl(ctx, Unit::Milliseconds, Base::Now),
    ),
    (
        Spec {
            name: "expiretime",
            since: "7.0.0",
            summary: "Returns the Unix time in seconds at which a key expires.",
            ..GET_EXPIRE_TIME
        },
        |ctx| reply_ttl(ctx, Unit::Seconds, Base::Epoch),
    ),
    (
        Spec {
            name: "pexpiretime",
            since: "7.0.0",
            summary: "Returns the Unix time in milliseconds at which a key expires.",
            ..GET_EXPIRE_TIME
        },
        |ctx| reply_ttl(ctx, Unit::Milliseconds, Base::Epoch),
    ),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    Seconds,
    Milliseconds,
}

/// Whether a time is relative to now or to the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Base {
    Now,
    Epoch,
}

/// The NX, XX, GT and LT options. EXPIRE applies only if all the given conditions are met.
#[derive(Clone, Copy, Default)]
struct Conditions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl Conditions {
    fn parse(ctx: &Ctx<'_>) -> Result<Conditions, CmdError> {
        let mut set = Conditions::default();
        for option in ctx.args.iter().skip(3) {
            let flags = [("nx", &mut set.nx), ("xx", &mut set.xx), ("gt", &mut set.gt), ("lt", &mut set.lt)];
            let Some((_, flag)) = flags.into_iter().find(|(name, _)| args::is_keyword(option, name)) else {
                let mut text = b"ERR Unsupported option ".to_vec();
                text.extend_from_slice(option);
                return Err(CmdError::text(text));
            };
            *flag = true;
        }
        if set.nx && (set.xx || set.gt || set.lt) {
            return Err(NX_WITH_OTHERS);
        }
        if set.gt && set.lt {
            return Err(GT_WITH_LT);
        }
        Ok(set)
    }

    /// Returns true if the expire time may change from `old` to `new`. A key without a TTL (`old` is `None`)
    /// is treated as having an infinite TTL.
    fn are_met(self, old: Option<i64>, new: i64) -> bool {
        !(self.nx && old.is_some()
            || self.xx && old.is_none()
            || self.gt && old.is_none_or(|old| new <= old)
            || self.lt && old.is_some_and(|old| new >= old))
    }
}

const NX_WITH_OTHERS: CmdError =
    CmdError::new("ERR NX and XX, GT or LT options at the same time are not compatible");
const GT_WITH_LT: CmdError = CmdError::new("ERR GT and LT options at the same time are not compatible");

fn expire(ctx: &mut Ctx<'_>, unit: Unit, base: Base) -> CmdResult {
    let conditions = Conditions::parse(ctx)?;
    let time = ctx.int(2)?;
    let ms = if unit == Unit::Seconds { time.checked_mul(1000) } else { Some(time) };
    let base_ms = if base == Base::Now { ctx.now_ms() } else { 0 };
    let at = ms.and_then(|ms| ms.checked_add(base_ms)).ok_or_else(|| invalid_expire(ctx.name))?;
    let (db, key) = (ctx.db, ctx.key(1));
    let Some(entry) = ctx.ks.touch(db, key) else {
        ctx.reply.int(0);
        return Ok(Outcome::Done);
    };
    if !conditions.are_met(entry.expiry(), at) {
        ctx.reply.int(0);
        return Ok(Outcome::Done);
    }
    drop(entry);
    // A time in the past deletes the key. During AOF loading and on a replica, the key stays until the
    // propagated deletion arrives.
    if ctx.ks.should_expire_now(at) {
        ctx.ks.remove(db, key, DeleteReason::Expired);
        ctx.ks.record_write(db, key.bytes, event::DEL);
        let command = ctx.ks.expire_command();
        ctx.propagate_as(&[command, key.bytes]);
    } else {
        ctx.ks.set_expiry(db, key, Some(at));
        ctx.ks.record_expiry_write(db, key.bytes, EXPIRE);
        let mut digits = itoa::Buffer::new();
        let mut argv: Vec<&[u8]> = vec![b"PEXPIREAT", key.bytes, digits.format(at).as_bytes()];
        argv.extend(ctx.args.iter().skip(3));
        ctx.propagate_as(&argv);
    }
    ctx.reply.int(1);
    Ok(Outcome::Done)
}

fn persist(ctx: &mut Ctx<'_>) -> CmdResult {
    let (db, key) = (ctx.db, ctx.key(1));
    let volatile = ctx.ks.touch(db, key).is_some_and(|entry| entry.expiry().is_some());
    if volatile {
        ctx.ks.set_expiry(db, key, None);
        ctx.ks.record_expiry_write(db, key.bytes, PERSIST);
    }
    ctx.reply.int(i64::from(volatile));
    Ok(Outcome::Done)
}

/// Implements TTL, PTTL, EXPIRETIME and PEXPIRETIME.
fn reply_ttl(ctx: &mut Ctx<'_>, unit: Unit, base: Base) -> CmdResult {
    let (now_ms, key) = (ctx.now_ms(), ctx.key(1));
    let found = ctx.ks.read_untouched(ctx.db, key).map(|entry| entry.expiry());
    let result = match found {
        None => NO_KEY,
        Some(None) => NO_EXPIRY,
        Some(Some(at)) => {
            let ms = if base == Base::Now { at.saturating_sub(now_ms) } else { at }.max(0);
            if unit == Unit::Seconds { ms.saturating_add(500) / 1000 } else { ms }
        }
    };
    ctx.reply.int(result);
    Ok(Outcome::Done)
}
