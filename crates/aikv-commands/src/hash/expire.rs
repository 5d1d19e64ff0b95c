//! Hash field expiration: HEXPIRE, HTTL and their variants, HPERSIST, HGETEX, HGETDEL and HSETEX.
//! The logic that sets have too is in [`crate::field_ttl`].

use std::collections::{BTreeMap, BTreeSet};

use super::{HASH, HDEL, HSET, STORES, UPDATES, modify_or_create};
use crate::field_ttl::{Family, FieldChange, Syntax, TtlOption};
use crate::field_ttl::{MILLISECONDS_FROM_NOW, SECONDS_FROM_NOW, UNIX_MILLISECONDS, UNIX_SECONDS};
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, KeySpec, READS_FAST, READS_KEY, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::keyspace::HashedKey;
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, event};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_db::value::hash::{self, FieldTtl};
use aikv_db::value::{self, ValueType};

const HASHES: Family = Family {
    kind: ValueType::Hash,
    nouns: ["field", "Field"],
    removed: HDEL,
    expire_set: KeyspaceEvent::new(EventClass::HASH, "hexpire"),
    persisted: KeyspaceEvent::new(EventClass::HASH, "hpersist"),
};

const SET_TTL: Spec = Spec {
    arity: -6,
    flags: Flags::WRITE.with(Flags::FAST),
    keys: UPDATES,
    since: "7.4.0",
    complexity: "O(N) for N specified fields.",
    ..HASH
};
const GET_TTL: Spec = Spec {
    arity: -5,
    flags: READS_FAST,
    keys: READS_KEY,
    since: "7.4.0",
    complexity: "O(N) for N specified fields.",
    usage: "key FIELDS numfields field [field ...]",
    ..HASH
};
const GET_REMAINING: Spec = Spec { tips: &["nondeterministic_output"], ..GET_TTL };
const GET_AND_MODIFY: Spec = Spec {
    arity: -5,
    flags: Flags::WRITE.with(Flags::FAST),
    since: "8.0.0",
    complexity: "O(N) for N specified fields.",
    ..HASH
};
const GETEX_KEY: &[KeySpec] = &[key(1, access::RW | access::ACCESS | access::UPDATE)];

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "hexpire",
            summary: "Sets the time to live of fields in seconds.",
            usage: "key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
            ..SET_TTL
        },
        |ctx| HASHES.expire(ctx, SECONDS_FROM_NOW),
    ),
    (
        Spec {
            name: "hpexpire",
            summary: "Sets the time to live of fields in milliseconds.",
            usage: "key milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
            ..SET_TTL
        },
        |ctx| HASHES.expire(ctx, MILLISECONDS_FROM_NOW),
    ),
    (
        Spec {
            name: "hexpireat",
            summary: "Sets the Unix time in seconds at which fields expire.",
            usage: "key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
            ..SET_TTL
        },
        |ctx| HASHES.expire(ctx, UNIX_SECONDS),
    ),
    (
        Spec {
            name: "hpexpireat",
            summary: "Sets the Unix time in milliseconds at which fields expire.",
            usage: "key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
            ..SET_TTL
        },
        |ctx| HASHES.expire(ctx, UNIX_MILLISECONDS),
    ),
    (
        Spec { name: "httl", summary: "Returns the time to live of fields in seconds.", ..GET_REMAINING },
        |ctx| HASHES.reply_ttls(ctx, SECONDS_FROM_NOW),
    ),
    (
        Spec {
            name: "hpttl",
            summary: "Returns the time to live of fields in milliseconds.",
            ..GET_REMAINING
        },
        |ctx| HASHES.reply_ttls(ctx, MILLISECONDS_FROM_NOW),
    ),
    (
        Spec {
            name: "hexpiretime",
            summary: "Returns the Unix time in seconds at which fields expire.",
            ..GET_TTL
        },
        |ctx| HASHES.reply_ttls(ctx, UNIX_SECONDS),
    ),
    (
        Spec {
            name: "hpexpiretime",
            summary: "Returns the Unix time in milliseconds at which fields expire.",
            ..GET_TTL
        },
        |ctx| HASHES.reply_ttls(ctx, UNIX_MILLISECONDS),
    ),
    (
        Spec {
            name: "hpersist",
            flags: Flags::WRITE.with(Flags::FAST),
            keys: UPDATES,
            summary: "Removes the time to live of fields.",
            ..GET_TTL
        },
        |ctx| HASHES.persist(ctx),
    ),
    (
        Spec {
            name: "hgetex",
            keys: GETEX_KEY,
            summary: "Returns the values of fields and sets or removes their time to live.",
            usage: "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | \
                    PXAT unix-time-milliseconds | PERSIST] FIELDS numfields field [field ...]",
            ..GET_AND_MODIFY
        },
        hgetex,
    ),
    (
        Spec {
            name: "hgetdel",
            flags: GET_AND_MODIFY.flags.with(Flags::TAKES_DATA),
            keys: &[key(1, access::RW | access::ACCESS | access::DELETE)],
            summary: "Returns the values of fields and deletes them. Deletes the hash if no fields remain.",
            usage: "key FIELDS numfields field [field ...]",
            ..GET_AND_MODIFY
        },
        hgetdel,
    ),
    (
        Spec {
            name: "hsetex",
            arity: -6,
            flags: STORES,
            keys: UPDATES,
            summary: "Sets the values of fields and optionally their time to live.",
            usage: "key [NX | XX] [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | \
                    PXAT unix-time-milliseconds | KEEPTTL] FIELDS numfields field value [field value ...]",
            history: &[("valkey 9.1.0", "Added the `NX` and `XX` options.")],
            ..GET_AND_MODIFY
        },
        hsetex,
    ),
];

// ---- HGETDEL and HGETEX ----

/// Replies with the values of `fields`. Deletes those that have expired, and applies `change` to the others.
/// Returns the changed fields, and whether `change` emptied the hash, which is then deleted.
fn get_and_modify<'a>(
    ctx: &mut Ctx<'a>,
    key: HashedKey<'_>,
    fields: Args<'a>,
    change: FieldChange,
) -> Result<(Vec<&'a [u8]>, bool), CmdError> {
    let cutoff_ms = ctx.expiry_cutoff_ms();
    // Expire first. Otherwise the expiry could delete the hash before the caller has recorded its event.
    if ctx.ks.peek(ctx.db, key).is_some_and(|entry| hash::view(&entry, cutoff_ms).has_expired_fields()) {
        ctx.ks.expire_fields(ctx.db, key, fields.iter());
    }
    ctx.reply.array(fields.len());
    let mut reply = std::mem::take(ctx.reply);
    let mut changed = Vec::with_capacity(fields.len());
    let found = HASHES.apply(ctx, key, change, fields, |field, item| {
        let Some(item) = item else {
            reply.null();
            return false;
        };
        value::reply(item.value, &mut reply);
        let is_affected = change.affects(&item);
        if is_affected {
            changed.push(field);
        }
        is_affected
    });
    *ctx.reply = reply;
    let Some(hash) = found? else {
        for _ in 0..fields.len() {
            ctx.reply.null();
        }
        return Ok((changed, false));
    };
    Ok((changed, hash.is_deleted))
}

fn hgetdel(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    HASHES.check_type(ctx, key)?;
    let fields = HASHES.parse_fields(ctx.args)?;
    let (removed, empty) = get_and_modify(ctx, key, fields, FieldChange::Remove)?;
    if removed.is_empty() {
        return Ok(Outcome::Done);
    }
    ctx.ks.record_writes(ctx.db, key.bytes, HDEL, removed.len());
    ctx.ks.record_field_event(ctx.db, key.bytes, HDEL, removed.iter().copied());
    if empty {
        ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
    }
    let mut argv: Vec<&[u8]> = vec![b"HDEL", key.bytes];
    argv.extend(removed);
    ctx.propagate_as(&argv);
    Ok(Outcome::Done)
}

fn hgetex(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    HASHES.check_type(ctx, key)?;
    let mut ttl = TtlOption::default();
    let fields = HASHES
        .parse_options(ctx, Syntax::Names, |keyword, cursor| ttl.parse(ctx, "PERSIST", keyword, cursor))?;
    let without_time = if ttl.has_flag { FieldChange::Persist } else { FieldChange::None };
    let change = ttl.expire_at.map_or(without_time, |at| FieldChange::for_time(ctx, at));
    if let Some(entry) = ctx.ks.peek(ctx.db, key).filter(|_| fields.len() > 1) {
        // Check that the reply fits in the budget before the first change. Repeating a field can make the
        // reply much larger than the hash.
        let view = hash::view(&entry, ctx.expiry_cutoff_ms());
        let values = view.items_of(fields.iter()).flatten().map(|item| item.value);
        ctx.budget.reserve(values.map(value::reply_bytes).sum())?;
    }
    let (changed, empty) = get_and_modify(ctx, key, fields, change)?;
    HASHES.report(ctx, key.bytes, change, &changed, None);
    if empty {
        ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
    }
    Ok(Outcome::Done)
}

// ---- HSETEX ----

/// The FNX or FXX option of HSETEX.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldCondition {
    /// FNX: set the fields only if none of them exists.
    None,
    /// FXX: set the fields only if all of them exist.
    All,
}

/// The parsed arguments of HSETEX.
struct SetExArgs<'a> {
    /// Whether the key must exist (XX) or must not exist (NX).
    key_must_exist: Option<bool>,
    condition: Option<FieldCondition>,
    keep_ttl: bool,
    expire_at: Option<i64>,
    /// Fields and their values, alternating.
    pairs: Args<'a>,
}

const ONE_CONDITION: CmdError = CmdError::new("ERR Only one of FXX or FNX arguments can be specified");

impl<'a> SetExArgs<'a> {
    fn parse(ctx: &Ctx<'a>) -> Result<SetExArgs<'a>, CmdError> {
        let (mut key_must_exist, mut condition, mut ttl) = (None, None, TtlOption::default());
        let pairs = HASHES.parse_options(ctx, Syntax::NamesAndValues, |keyword, cursor| {
            let conditions = [("fnx", FieldCondition::None), ("fxx", FieldCondition::All)];
            if is_keyword(keyword, "nx") || is_keyword(keyword, "xx") {
                let must_exist = is_keyword(keyword, "xx");
                if key_must_exist.replace(must_exist) == Some(!must_exist) {
                    return Err(error::SYNTAX);
                }
            } else if let Some((_, new)) = conditions.iter().find(|(name, _)| is_keyword(keyword, name)) {
                if condition.replace(*new).is_some() {
                    return Err(ONE_CONDITION);
                }
            } else {
                ttl.parse(ctx, "KEEPTTL", keyword, cursor)?;
            }
            Ok(())
        })?;
        Ok(SetExArgs { key_must_exist, condition, keep_ttl: ttl.has_flag, expire_at: ttl.expire_at, pairs })
    }
}

fn hsetex(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, cutoff_ms) = (ctx.key(1), ctx.expiry_cutoff_ms());
    let set = SetExArgs::parse(ctx)?;
    let fields: Vec<&[u8]> = set.pairs.iter().step_by(2).collect();
    let entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Hash)?;
    let hash = entry.as_ref().map(|entry| hash::view(entry, cutoff_ms));
    let exists = |field: &&[u8]| hash.is_some_and(|hash| hash.item(field).is_some());
    let fields_fit = match set.condition {
        None => true,
        Some(FieldCondition::None) => !fields.iter().any(exists),
        Some(FieldCondition::All) => fields.iter().all(exists),
    };
    let key_fits = |must_exist| must_exist == hash.is_some_and(|hash| hash.live_len() > 0);
    let condition_met = fields_fit && set.key_must_exist.is_none_or(key_fits);
    let has_expired = hash.is_some_and(|hash| hash.has_expired_fields());
    let expiry = |field: &&[u8]| hash.filter(|_| set.keep_ttl)?.item(field)?.expiry;
    let kept_expiries: BTreeSet<i64> = fields.iter().filter_map(expiry).collect();
    drop(entry);
    if kept_expiries.len() > 1 {
        // Each expire time is propagated in its own command, which repeats the key.
        ctx.budget.reserve(kept_expiries.len() * ctx.propagation_bytes(key.bytes.len()))?;
    }
    if has_expired {
        ctx.ks.expire_fields(ctx.db, key, fields.iter().copied());
    }
    ctx.reply.int(i64::from(condition_met));
    if !condition_met {
        return Ok(Outcome::Done);
    }
    let change = set.expire_at.map_or(FieldChange::None, |at| FieldChange::for_time(ctx, at));
    let ttl = match change {
        _ if set.keep_ttl => FieldTtl::Keep,
        FieldChange::ExpireAt(at) => FieldTtl::At(at),
        _ => FieldTtl::Clear,
    };
    let modified = modify_or_create(ctx, key, |entry, limits| {
        hash::prepare(entry, limits, fields.len(), set.pairs.iter());
        for (i, field) in fields.iter().enumerate() {
            hash::set(entry, limits, field, set.pairs.get(2 * i + 1), ttl);
            if change == FieldChange::Remove {
                hash::remove(entry, field);
            }
        }
    })?;
    ctx.ks.record_writes(ctx.db, key.bytes, HSET, fields.len());
    ctx.ks.record_field_event(ctx.db, key.bytes, HSET, fields.iter().copied());
    report_set(ctx, key, &set, change, &fields);
    if modified.is_deleted {
        ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
    }
    Ok(Outcome::Done)
}

/// Emits the expiration event of HSETEX. Propagates HSETEX as commands that older servers support. If the
/// expire time is in the past, propagates HDEL. Otherwise propagates HSET, followed by HPEXPIREAT for the
/// fields that have a TTL.
fn report_set(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    set: &SetExArgs<'_>,
    change: FieldChange,
    fields: &[&[u8]],
) {
    if change != FieldChange::None {
        let event = if change == FieldChange::Remove { HDEL } else { HASHES.expire_set };
        ctx.ks.record_event(ctx.db, key.bytes, event);
        ctx.ks.record_field_event(ctx.db, key.bytes, event, fields.iter().copied());
        if change == FieldChange::Remove {
            return HASHES.report_past_time(ctx, key.bytes, fields);
        }
    }
    if !ctx.is_propagating() {
        return;
    }
    let mut argv: Vec<&[u8]> = vec![b"HSET", key.bytes];
    argv.extend(set.pairs.iter());
    let mut commands = vec![OwnedArgs::from_slices(&argv)];
    // The propagated HSET clears the TTLs of its fields, so further commands must set the TTLs.
    let mut fields_by_expire_time: BTreeMap<i64, Vec<&[u8]>> = BTreeMap::new();
    if let FieldChange::ExpireAt(at) = change {
        fields_by_expire_time.insert(at, fields.to_vec());
    } else if set.keep_ttl
        && let Some(entry) = ctx.ks.peek(ctx.db, key)
    {
        let hash = hash::view_with_expired(&entry);
        for field in fields {
            if let Some(at) = hash.item(field).and_then(|item| item.expiry) {
                fields_by_expire_time.entry(at).or_default().push(field);
            }
        }
    }
    for (at, fields) in fields_by_expire_time {
        let (at, count) = (at.to_string(), fields.len().to_string());
        let mut argv: Vec<&[u8]> = vec![b"HPEXPIREAT", key.bytes, at.as_bytes(), b"FIELDS", count.as_bytes()];
        argv.extend(fields);
        commands.push(OwnedArgs::from_slices(&argv));
    }
    ctx.propagate = Propagate::As(commands);
}
