//! String commands that get and set entire values. GET and SET are the hot path: each does one lookup and
//! allocates only the stored value.

pub(crate) mod compare;
pub(crate) mod condition;
pub(crate) mod incr;
pub(crate) mod increx;
pub(crate) mod lcs;
pub(crate) mod options;
pub(crate) mod range;

use aikv_db::command::args::{int_in, is_keyword};
use aikv_db::command::error::{CmdError, CmdResult, wrong_arity};
use aikv_db::command::spec::{
    Acl, BeginSearch, Deprecated, FindKeys, Flags, KeySpec, READS_FAST, READS_KEY, SPEC, Spec, WRITE_DENYOOM,
    access, key, range,
};
use aikv_db::command::{Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, event};
use aikv_db::keyspace::{DeleteReason, HashedKey, TtlUpdate};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_db::value::{ValueType, entry_type, string};
use condition::ValueCondition;
use options::{
    ExpireArg, MILLISECONDS, SECONDS, SetCommand, SetCondition, SetOptions, TimeUnit, propagate_set,
    set_command,
};
use std::ops::Range;

const SET_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::STRING, "set");
const EXPIRE_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "expire");
const PERSIST_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "persist");

/// Spec defaults for string commands.
pub(super) const STRING: Spec = Spec { group: "string", acl: Acl::STRING, ..SPEC };
/// Key specs of a command that reads and modifies a single key.
pub(super) const UPDATES_KEY: &[KeySpec] = &[key(1, access::RW | access::ACCESS | access::UPDATE)];

/// The flags of a command that stores an argument as a string.
const STORES: Flags = WRITE_DENYOOM.with(Flags::ADOPTS_BLOBS);
const OVERWRITES_KEY: &[KeySpec] = &[key(1, access::OW | access::UPDATE)];
const PER_KEY_SET: &str = "O(N) where N is the number of keys to set.";
const MULTI_SHARD: &str = "request_policy:multi_shard";

const fn since_2_6_12(replaced_by: &'static str) -> Option<Deprecated> {
    Some(Deprecated { since: "2.6.12", replaced_by })
}

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "get",
            arity: 2,
            flags: READS_FAST,
            keys: READS_KEY,
            summary: "Reads a string, or nil for a missing key.",
            usage: "key",
            ..STRING
        },
        get,
    ),
    (
        Spec {
            name: "set",
            arity: -3,
            flags: STORES,
            keys: &[KeySpec {
                notes: "RW and ACCESS due to the optional `GET` argument",
                ..key(1, access::RW | access::ACCESS | access::UPDATE | access::VARIABLE_FLAGS)
            }],
            summary: "Writes a string in place of whatever the key holds.",
            usage: "key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET] \
                    [EX seconds | PX milliseconds | EXAT unix-time-seconds | \
                    PXAT unix-time-milliseconds | KEEPTTL]",
            history: &[
                ("2.6.12", "Added the `EX`, `PX`, `NX` and `XX` options."),
                ("6.0.0", "Added the `KEEPTTL` option."),
                ("6.2.0", "Added the `GET`, `EXAT` and `PXAT` option."),
                ("7.0.0", "Allowed the `NX` and `GET` options to be used together."),
                ("8.4.0", "Added the `IFEQ`, `IFNE`, `IFDEQ` and `IFDNE` options."),
            ],
            get_keys: Some(set_keys),
            ..STRING
        },
        set,
    ),
    (
        Spec {
            name: "setnx",
            arity: 3,
            flags: STORES.with(Flags::FAST),
            keys: &[key(1, access::OW | access::INSERT)],
            summary: "Writes a string unless the key exists.",
            usage: "key value",
            deprecated: since_2_6_12("`SET` with the `NX` argument"),
            ..STRING
        },
        setnx,
    ),
    (
        Spec {
            name: "setex",
            arity: 4,
            flags: STORES,
            keys: OVERWRITES_KEY,
            since: "2.0.0",
            summary: "Writes a string that expires after a number of seconds.",
            usage: "key seconds value",
            deprecated: since_2_6_12("`SET` with the `EX` argument"),
            ..STRING
        },
        |ctx| set_with_time(ctx, SECONDS),
    ),
    (
        Spec {
            name: "psetex",
            arity: 4,
            flags: STORES,
            keys: OVERWRITES_KEY,
            since: "2.6.0",
            summary: "Writes a string that expires after a number of milliseconds.",
            usage: "key milliseconds value",
            deprecated: since_2_6_12("`SET` with the `PX` argument"),
            ..STRING
        },
        |ctx| set_with_time(ctx, MILLISECONDS),
    ),
    (
        Spec {
            name: "getset",
            arity: 3,
            flags: STORES.with(Flags::FAST),
            keys: UPDATES_KEY,
            summary: "Replaces a string, and returns the old one.",
            usage: "key value",
            deprecated: Some(Deprecated { since: "6.2.0", replaced_by: "`SET` with the `!GET` argument" }),
            ..STRING
        },
        getset,
    ),
    (
        Spec {
            name: "getex",
            arity: -2,
            flags: Flags::WRITE.with(Flags::FAST),
            keys: &[KeySpec {
                notes: "RW and UPDATE because it changes the TTL",
                ..key(1, access::RW | access::ACCESS | access::UPDATE)
            }],
            since: "6.2.0",
            summary: "Reads a string, and sets or removes its expiration time.",
            usage: "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | \
                    PXAT unix-time-milliseconds | PERSIST]",
            ..STRING
        },
        getex,
    ),
    (
        Spec {
            name: "getdel",
            arity: 2,
            flags: Flags::WRITE.with(Flags::FAST).with(Flags::TAKES_DATA),
            keys: &[key(1, access::RW | access::ACCESS | access::DELETE)],
            since: "6.2.0",
            summary: "Reads a string and deletes its key.",
            usage: "key",
            ..STRING
        },
        getdel,
    ),
    (
        Spec {
            name: "mget",
            arity: -2,
            flags: READS_FAST,
            keys: &[range(1, -1, 1, access::RO | access::ACCESS)],
            summary: "Reads several strings in one step.",
            complexity: "O(N) where N is the number of keys to retrieve.",
            usage: "key [key ...]",
            tips: &[MULTI_SHARD],
            ..STRING
        },
        mget,
    ),
    (
        Spec {
            name: "mset",
            arity: -3,
            flags: STORES,
            keys: &[range(1, -1, 2, access::OW | access::UPDATE)],
            since: "1.0.1",
            summary: "Writes several strings in one step.",
            complexity: PER_KEY_SET,
            usage: "key value [key value ...]",
            tips: &[MULTI_SHARD, "response_policy:all_succeeded"],
            ..STRING
        },
        mset,
    ),
    (
        Spec {
            name: "msetnx",
            arity: -3,
            flags: STORES,
            keys: &[range(1, -1, 2, access::OW | access::INSERT)],
            since: "1.0.1",
            summary: "Writes several strings in one step, unless any of the keys exists.",
            complexity: PER_KEY_SET,
            usage: "key value [key value ...]",
            ..STRING
        },
        msetnx,
    ),
    (
        Spec {
            name: "msetex",
            arity: -4,
            flags: STORES,
            keys: &[KeySpec {
                begin: BeginSearch::Index(1),
                find: FindKeys::KeyNum { at: 0, first: 1, step: 2 },
                access: access::OW | access::UPDATE,
                notes: "",
            }],
            since: "8.4.0",
            summary: "Atomically sets multiple keys with a shared time to live.",
            complexity: PER_KEY_SET,
            usage: "numkeys key value [key value ...] [NX | XX] [EX seconds | PX milliseconds | \
                    EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]",
            tips: &[MULTI_SHARD, "response_policy:all_succeeded"],
            ..STRING
        },
        msetex,
    ),
];

// ---- getting ----

fn get(ctx: &mut Ctx<'_>) -> CmdResult {
    reply_value(ctx, ctx.key(1))?;
    Ok(Outcome::Done)
}

/// Replies with the value of a key, or null. Returns true if the key exists.
#[inline]
fn reply_value(ctx: &mut Ctx<'_>, key: HashedKey<'_>) -> Result<bool, CmdError> {
    match check_type(ctx.ks.read(ctx.db, key), ValueType::String)? {
        Some(entry) => {
            string::reply(&entry, ctx.reply);
            Ok(true)
        }
        None => {
            ctx.reply.null();
            Ok(false)
        }
    }
}

fn mget(ctx: &mut Ctx<'_>) -> CmdResult {
    ctx.reply.array(ctx.args.len() - 1);
    ctx.for_each_key(1, 1, |ctx, _, key| {
        match ctx.ks.read(ctx.db, key).filter(|entry| entry_type(entry) == ValueType::String) {
            Some(entry) => string::reply(&entry, ctx.reply),
            None => ctx.reply.null(),
        }
        Ok(())
    })?;
    Ok(Outcome::Done)
}

fn getset(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    reply_value(ctx, key)?;
    store(ctx, key, 2, TtlUpdate::Clear);
    ctx.propagate_as(&[b"SET", key.bytes, ctx.args.get(2)]);
    Ok(Outcome::Done)
}

fn getdel(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    if reply_value(ctx, key)? {
        ctx.ks.remove(ctx.db, key, DeleteReason::Server);
        ctx.ks.record_write(ctx.db, key.bytes, event::DEL);
        ctx.propagate_as(&[b"DEL", key.bytes]);
    }
    Ok(Outcome::Done)
}

fn getex(ctx: &mut Ctx<'_>) -> CmdResult {
    let options = SetOptions::parse(ctx.args, 2, SetCommand::Getex)?;
    let key = ctx.key(1);
    let Some(entry) = check_type(ctx.ks.read(ctx.db, key), ValueType::String)? else {
        ctx.reply.null();
        return Ok(Outcome::Done);
    };
    let had_expiry = entry.expiry().is_some();
    string::reply(&entry, ctx.reply);
    let at = options.expire_time_ms(ctx)?;
    match at {
        Some(at) if ctx.ks.should_expire_now(at) => delete_as_expired(ctx, key),
        Some(at) => {
            ctx.ks.set_expiry(ctx.db, key, Some(at));
            ctx.ks.record_write(ctx.db, key.bytes, EXPIRE_EVENT);
            ctx.propagate_as(&[b"PEXPIREAT", key.bytes, itoa::Buffer::new().format(at).as_bytes()]);
        }
        None if options.persist && had_expiry => {
            ctx.ks.set_expiry(ctx.db, key, None);
            ctx.ks.record_write(ctx.db, key.bytes, PERSIST_EVENT);
            ctx.propagate_as(&[b"PERSIST", key.bytes]);
        }
        None => {}
    }
    Ok(Outcome::Done)
}

/// Handles an expire time that has already passed: deletes the key, if it exists, instead of writing it.
fn delete_as_expired(ctx: &mut Ctx<'_>, key: HashedKey<'_>) {
    if ctx.ks.remove(ctx.db, key, DeleteReason::Expired) {
        ctx.ks.record_write(ctx.db, key.bytes, event::DEL);
        ctx.propagate_as(&[ctx.ks.expire_command(), key.bytes]);
    }
}

// ---- setting ----

/// Handles a SET whose expire time has passed. The new value counts as expired, and the old one as replaced.
#[cold]
fn overwrite_with_expired(ctx: &mut Ctx<'_>, key: HashedKey<'_>) {
    ctx.ks.stats.expired += 1;
    if ctx.ks.remove(ctx.db, key, DeleteReason::Server) {
        ctx.ks.record_write(ctx.db, key.bytes, event::DEL);
        let command = if ctx.config.lazyfree_lazy_server_del { "UNLINK" } else { "DEL" };
        ctx.propagate_as(&[command.as_bytes(), key.bytes]);
    }
}

fn set(ctx: &mut Ctx<'_>) -> CmdResult {
    if ctx.args.len() > 3 {
        return set_with_options(ctx);
    }
    store(ctx, ctx.key(1), 2, TtlUpdate::Clear);
    ctx.reply.ok();
    Ok(Outcome::Done)
}

/// Stores the argument at index `value` under `key` and records the change.
#[inline]
fn store(ctx: &mut Ctx<'_>, key: HashedKey<'_>, value: usize, ttl: TtlUpdate) {
    let payload = string::payload(ctx.args.get(value), ctx.args.blob(value));
    ctx.ks.set(ctx.db, key, ValueType::String, payload, ttl);
    ctx.ks.record_write(ctx.db, key.bytes, SET_EVENT);
}

/// Like [`store`], for a key that is known not to exist.
fn store_new(ctx: &mut Ctx<'_>, key: HashedKey<'_>, value: usize, ttl: TtlUpdate) {
    let payload = string::payload(ctx.args.get(value), ctx.args.blob(value));
    let expiry = if let TtlUpdate::At(at) = ttl { Some(at) } else { None };
    ctx.ks.insert(ctx.db, key, ValueType::String, payload, expiry);
    ctx.ks.record_write(ctx.db, key.bytes, SET_EVENT);
}

fn set_with_options(ctx: &mut Ctx<'_>) -> CmdResult {
    let options = SetOptions::parse(ctx.args, 3, SetCommand::Set)?;
    let ttl = options.ttl(ctx)?;
    let key = ctx.key(1);
    let mut found = if options.get { Some(reply_value(ctx, key)?) } else { None };
    let condition_met = match options.condition {
        SetCondition::Always => true,
        SetCondition::If(compare) => {
            let entry = check_type(ctx.ks.write(ctx.db, key), ValueType::String)?;
            found = Some(entry.is_some());
            entry.map_or(Ok(compare.allows_missing()), |entry| compare.is_met(&entry))?
        }
        condition => {
            let found = *found.get_or_insert_with(|| ctx.ks.touch(ctx.db, key).is_some());
            found == (condition == SetCondition::IfPresent)
        }
    };
    if !condition_met {
        if !options.get {
            ctx.reply.null();
        }
        return Ok(Outcome::Done);
    }
    if !options.get {
        ctx.reply.ok();
    }
    if matches!(ttl, TtlUpdate::At(at) if ctx.ks.should_expire_now(at)) {
        overwrite_with_expired(ctx, key);
        return Ok(Outcome::Done);
    }
    match found {
        Some(false) => store_new(ctx, key, 2, ttl),
        _ => store(ctx, key, 2, ttl),
    }
    if let TtlUpdate::At(_) = ttl {
        ctx.ks.record_event(ctx.db, key.bytes, EXPIRE_EVENT);
        if options.get || options.needs_redis_8() || options.time.is_some_and(|time| !time.is_pxat()) {
            propagate_set(ctx, key.bytes, 2, ttl);
        }
    } else if options.needs_redis_8() {
        propagate_set(ctx, key.bytes, 2, ttl);
    } else if options.get {
        propagate_without_get(ctx);
    }
    Ok(Outcome::Done)
}

fn setnx(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    let found = ctx.ks.touch(ctx.db, key).is_some();
    if !found {
        store_new(ctx, key, 2, TtlUpdate::Clear);
    }
    ctx.reply.int(i64::from(!found));
    Ok(Outcome::Done)
}

/// Implements SETEX and PSETEX.
fn set_with_time(ctx: &mut Ctx<'_>, unit: TimeUnit) -> CmdResult {
    let ttl =
        TtlUpdate::At(ExpireArg::from_now(ctx.args.get(2), unit).expire_time_ms(ctx.now_ms(), ctx.name)?);
    let key = ctx.key(1);
    store(ctx, key, 3, ttl);
    ctx.ks.record_event(ctx.db, key.bytes, EXPIRE_EVENT);
    propagate_set(ctx, key.bytes, 3, ttl);
    ctx.reply.ok();
    Ok(Outcome::Done)
}

fn mset(ctx: &mut Ctx<'_>) -> CmdResult {
    check_pairs(ctx)?;
    store_pairs(ctx)?;
    ctx.reply.ok();
    Ok(Outcome::Done)
}

fn msetnx(ctx: &mut Ctx<'_>) -> CmdResult {
    check_pairs(ctx)?;
    let mut found = false;
    ctx.for_each_key(1, 2, |ctx, _, key| {
        found = found || ctx.ks.touch(ctx.db, key).is_some();
        Ok(())
    })?;
    if !found {
        store_pairs(ctx)?;
    }
    ctx.reply.int(i64::from(!found));
    Ok(Outcome::Done)
}

fn check_pairs(ctx: &Ctx<'_>) -> Result<(), CmdError> {
    if ctx.args.len() % 2 == 1 { Ok(()) } else { Err(wrong_arity(ctx.name)) }
}

fn store_pairs(ctx: &mut Ctx<'_>) -> Result<(), CmdError> {
    ctx.for_each_key(1, 2, |ctx, at, key| {
        store(ctx, key, at + 1, TtlUpdate::Clear);
        Ok(())
    })
}

const NUMKEYS: CmdError = CmdError::new("ERR invalid numkeys value");
const PAIRS: CmdError = CmdError::new("ERR wrong number of key-value pairs");

fn msetex(ctx: &mut Ctx<'_>) -> CmdResult {
    let count = int_in(ctx.args.get(1), 1, i64::from(i32::MAX), NUMKEYS).map_err(|_| NUMKEYS)? as usize;
    let end = 2 + 2 * count;
    if end > ctx.args.len() {
        return Err(PAIRS);
    }
    let options = SetOptions::parse(ctx.args, end, SetCommand::Msetex)?;
    let ttl = options.ttl(ctx)?;
    let mut condition_met = true;
    if options.condition != SetCondition::Always {
        let must_exist = options.condition == SetCondition::IfPresent;
        ctx.for_each_key_in(2..end, 2, |ctx, _, key| {
            condition_met = condition_met && ctx.ks.touch(ctx.db, key).is_some() == must_exist;
            Ok(())
        })?;
    }
    ctx.reply.int(i64::from(condition_met));
    if !condition_met {
        return Ok(Outcome::Done);
    }
    ctx.for_each_key_in(2..end, 2, |ctx, at, key| {
        let payload = string::payload(ctx.args.get(at + 1), ctx.args.blob(at + 1));
        ctx.ks.set(ctx.db, key, ValueType::String, payload, ttl);
        // In Redis, MSETEX publishes the `expire` event before `set`, whereas SET uses the opposite order.
        if let TtlUpdate::At(_) = ttl {
            ctx.ks.record_event(ctx.db, key.bytes, EXPIRE_EVENT);
        }
        ctx.ks.record_write(ctx.db, key.bytes, SET_EVENT);
        Ok(())
    })?;
    propagate_pairs(ctx, 2..end, ttl);
    Ok(Outcome::Done)
}

// ---- propagation ----

/// Propagates MSETEX as MSET or, with a TTL option, as one SET per key, because older servers do not support
/// MSETEX.
fn propagate_pairs(ctx: &mut Ctx<'_>, pairs: Range<usize>, ttl: TtlUpdate) {
    if !ctx.is_propagating() {
        return;
    }
    let commands = if ttl == TtlUpdate::Clear {
        let mut argv = OwnedArgs::from_slices(&[b"MSET"]);
        for at in pairs {
            argv.push_from(&ctx.args, at);
        }
        vec![argv]
    } else {
        let command = |at| set_command(ctx.args.get(at), |argv| argv.push_from(&ctx.args, at + 1), ttl);
        pairs.step_by(2).map(command).collect()
    };
    ctx.propagate = Propagate::As(commands);
}

/// Propagates SET without the GET option, because the old value is not needed on replay.
fn propagate_without_get(ctx: &mut Ctx<'_>) {
    if !ctx.is_propagating() {
        return;
    }
    let mut argv = OwnedArgs::default();
    let keep = |i: &usize| *i < 3 || !is_keyword(ctx.args.get(*i), "get");
    for i in (0..ctx.args.len()).filter(keep) {
        argv.push_from(&ctx.args, i);
    }
    ctx.propagate = Propagate::As(vec![argv]);
}

/// Finds the key of SET. Read access is required only with GET or a condition on the value.
fn set_keys(args: &Args<'_>, out: &mut Vec<(usize, u32)>) -> bool {
    let reads = |i| is_keyword(args.get(i), "get") || ValueCondition::is_condition_keyword(args.get(i));
    let flags = if (3..args.len()).any(reads) { access::RW | access::ACCESS } else { access::OW };
    out.push((1, flags | access::UPDATE));
    true
}
