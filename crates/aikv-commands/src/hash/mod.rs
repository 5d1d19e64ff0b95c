//! Hash commands that set, get and delete fields.
//!
//! An expired field is deleted lazily when a command accesses it by name. Commands that list the entire hash
//! skip expired fields. Only HLEN still counts expired fields. A read deletes nothing from a hash that is
//! lent to another thread, because that would wait for the thread.

pub(crate) mod expire;
pub(crate) mod incr;
pub(crate) mod random;
pub(crate) mod scan;

use aikv_db::command::error::{CmdError, CmdResult, WRONG_TYPE, wrong_arity};
use aikv_db::command::large_read::{ReadCtx, ReplyKind};
use aikv_db::command::spec::{
    Acl, Deprecated, Flags, KeySpec, READS_FAST, READS_KEY, SPEC, Spec, access, key,
};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, Subscribers, event};
use aikv_db::keyspace::{HashedKey, IfMissing, Modified, WrongType};
use aikv_db::resp::Reply;
use aikv_db::value::hash::{self, FieldTtl};
use aikv_db::value::{self, EncodingLimits, Entry, ListpackValue, ValueType};

/// Spec defaults for hash commands.
pub(super) const HASH: Spec = Spec { group: "hash", acl: Acl::HASH, since: "2.0.0", ..SPEC };
/// Key specs of a command that returns only metadata, such as a length.
pub(super) const READS_METADATA: &[KeySpec] = &[key(1, access::RO)];
/// Key specs of a command that modifies its hash.
pub(super) const UPDATES: &[KeySpec] = &[key(1, access::RW | access::UPDATE)];
/// Flags of a fast command that may allocate memory.
pub(super) const STORES: Flags = Flags::WRITE.with(Flags::DENYOOM).with(Flags::FAST).with(Flags::SETS_FIELDS);

pub(super) const HSET: KeyspaceEvent = KeyspaceEvent::new(EventClass::HASH, "hset");
pub(super) const HDEL: KeyspaceEvent = KeyspaceEvent::new(EventClass::HASH, "hdel");

const PER_FIELD: &str = "O(N) for N fields.";
const PER_HASH_FIELD: &str = "O(N) for N fields in the hash.";
const UNORDERED: &[&str] = &["nondeterministic_output_order"];

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "hset",
            member: 2,
            arity: -4,
            flags: STORES,
            keys: UPDATES,
            summary: "Sets fields of a hash and returns the number of new fields.",
            complexity: PER_FIELD,
            usage: "key field value [field value ...]",
            history: &[("4.0.0", "Accepts multiple `field` and `value` arguments.")],
            ..HASH
        },
        |ctx| {
            let created = set_fields(ctx)?;
            ctx.reply.len_int(created);
            Ok(Outcome::Done)
        },
    ),
    (
        Spec {
            name: "hmset",
            member: 2,
            arity: -4,
            flags: STORES,
            keys: UPDATES,
            summary: "Sets fields of a hash.",
            complexity: PER_FIELD,
            usage: "key field value [field value ...]",
            deprecated: Some(Deprecated {
                since: "4.0.0",
                replaced_by: "`HSET` with multiple field-value pairs",
            }),
            ..HASH
        },
        |ctx| {
            set_fields(ctx)?;
            ctx.reply.ok();
            Ok(Outcome::Done)
        },
    ),
    (
        Spec {
            name: "hsetnx",
            member: 2,
            arity: 4,
            flags: STORES,
            keys: &[key(1, access::RW | access::INSERT)],
            summary: "Sets a field of a hash only if the field does not exist.",
            usage: "key field value",
            ..HASH
        },
        hsetnx,
    ),
    (
        Spec {
            name: "hget",
            member: 2,
            arity: 3,
            flags: READS_FAST,
            keys: READS_KEY,
            summary: "Returns the value of a field.",
            usage: "key field",
            ..HASH
        },
        |ctx| {
            with_field(ctx, |value, reply| match value {
                Some(value) => value::reply(value, reply),
                None => reply.null(),
            })
        },
    ),
    (
        Spec {
            name: "hexists",
            member: 2,
            arity: 3,
            flags: READS_FAST,
            keys: READS_METADATA,
            summary: "Checks whether a field exists in a hash.",
            usage: "key field",
            ..HASH
        },
        |ctx| with_field(ctx, |value, reply| reply.int(i64::from(value.is_some()))),
    ),
    (
        Spec {
            name: "hstrlen",
            member: 2,
            arity: 3,
            flags: READS_FAST,
            keys: READS_METADATA,
            since: "3.2.0",
            summary: "Returns the length of a field's value.",
            usage: "key field",
            ..HASH
        },
        |ctx| with_field(ctx, |value, reply| reply.len_int(value.map_or(0, ListpackValue::len))),
    ),
    (
        Spec {
            name: "hmget",
            member: 2,
            arity: -3,
            flags: READS_FAST,
            keys: READS_KEY,
            summary: "Returns the values of one or more fields.",
            complexity: PER_FIELD,
            usage: "key field [field ...]",
            ..HASH
        },
        hmget,
    ),
    (
        Spec {
            name: "hdel",
            member: 2,
            arity: -3,
            flags: Flags::WRITE.with(Flags::FAST),
            keys: &[key(1, access::RW | access::DELETE)],
            summary: "Deletes fields from a hash. Deletes the hash if no fields remain.",
            complexity: PER_FIELD,
            usage: "key field [field ...]",
            history: &[("2.4.0", "Accepts multiple `field` arguments.")],
            ..HASH
        },
        hdel,
    ),
    (
        Spec {
            name: "hlen",
            arity: 2,
            flags: READS_FAST,
            keys: READS_METADATA,
            summary: "Returns the number of fields.",
            usage: "key",
            ..HASH
        },
        hlen,
    ),
    (
        Spec {
            name: "hgetall",
            arity: 2,
            flags: Flags::READONLY,
            keys: READS_KEY,
            summary: "Returns all fields with their values.",
            complexity: PER_HASH_FIELD,
            usage: "key",
            tips: UNORDERED,
            ..HASH
        },
        hgetall,
    ),
    (
        Spec {
            name: "hkeys",
            arity: 2,
            flags: Flags::READONLY,
            keys: READS_KEY,
            summary: "Returns all fields.",
            complexity: PER_HASH_FIELD,
            usage: "key",
            tips: UNORDERED,
            ..HASH
        },
        |ctx| reply_all(ctx, |item| item.field),
    ),
    (
        Spec {
            name: "hvals",
            arity: 2,
            flags: Flags::READONLY,
            keys: READS_KEY,
            summary: "Returns the values of all fields.",
            complexity: PER_HASH_FIELD,
            usage: "key",
            tips: UNORDERED,
            ..HASH
        },
        |ctx| reply_all(ctx, |item| item.value),
    ),
];

// ---- writing ----

/// Calls the closure with the hash at `key`, creating the hash if needed; see `Keyspace::modify_fields`.
#[inline]
pub(super) fn modify_or_create<R>(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    modify: impl FnOnce(&mut Entry, &hash::HashLimits) -> R,
) -> Result<Modified<R>, CmdError> {
    let limits = EncodingLimits::from_config(ctx.config).hash;
    let modified =
        ctx.ks.modify_fields(ctx.db, key, ValueType::Hash, IfMissing::Create, |entry| modify(entry, &limits));
    Ok(modified.map_err(|WrongType| WRONG_TYPE)?.expect("a missing hash is created"))
}

/// Like [`modify_or_create`], but returns `None` if the key does not exist.
pub(super) fn modify_existing<R>(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    modify: impl FnOnce(&mut Entry) -> R,
) -> Result<Option<Modified<R>>, CmdError> {
    ctx.ks
        .modify_fields(ctx.db, key, ValueType::Hash, IfMissing::Skip, modify)
        .map_err(|WrongType| WRONG_TYPE)
}

/// Implements HSET and HMSET. Sets the field-value pairs, which start at argument 2, and returns the number
/// of new fields.
///
/// # Errors
/// Fails if a field has no value, or if the key holds another type.
pub fn set_fields(ctx: &mut Ctx<'_>) -> Result<usize, CmdError> {
    let args = ctx.args;
    let (pairs, rest) = ((args.len() - 2) / 2, args.len() % 2);
    if rest != 0 {
        return Err(wrong_arity(ctx.name));
    }
    let key = ctx.key(1);
    let created = modify_or_create(ctx, key, |entry, limits| hash::set_all(entry, limits, args.skip(2)))?;
    ctx.ks.record_writes(ctx.db, key.bytes, HSET, pairs);
    ctx.ks.record_field_event(ctx.db, key.bytes, HSET, args.iter().skip(2).step_by(2));
    Ok(created.result)
}

fn hsetnx(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, field, value) = (ctx.key(1), ctx.args.get(2), ctx.args.get(3));
    if get_field_for_write(ctx, key, field, |value| value.is_some())? {
        ctx.reply.int(0);
        return Ok(Outcome::Done);
    }
    modify_or_create(ctx, key, |entry, limits| hash::set(entry, limits, field, value, FieldTtl::Clear))?;
    ctx.ks.record_write(ctx.db, key.bytes, HSET);
    ctx.ks.record_field_event(ctx.db, key.bytes, HSET, [field]);
    ctx.reply.int(1);
    Ok(Outcome::Done)
}

/// Passes the current value of a field to the closure before a write. If the field has expired, the closure
/// receives `None` and the field is deleted.
pub(super) fn get_field_for_write<R>(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    field: &[u8],
    inspect: impl FnOnce(Option<ListpackValue<'_>>) -> R,
) -> Result<R, CmdError> {
    let cutoff_ms = ctx.expiry_cutoff_ms();
    let Some(entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::Hash)? else {
        return Ok(inspect(None));
    };
    let hash = hash::view(&entry, cutoff_ms);
    let (result, has_expired) = (inspect(hash.get(field)), hash.has_expired_fields());
    drop(entry);
    if has_expired {
        ctx.ks.expire_fields(ctx.db, key, [field]);
    }
    Ok(result)
}

fn hdel(ctx: &mut Ctx<'_>) -> CmdResult {
    let (args, key) = (ctx.args, ctx.key(1));
    let (track_fields, mut removed_fields) =
        (ctx.ks.changes.subscriptions.contains(Subscribers::FIELDS), Vec::new());
    let found = modify_existing(ctx, key, |entry| {
        let mut removed = 0;
        for field in args.iter().skip(2) {
            let found = hash::remove(entry, field);
            removed += usize::from(found);
            if found && track_fields {
                removed_fields.push(field);
            }
            if removed > 0 && hash::view_with_expired(entry).is_empty() {
                break;
            }
        }
        removed
    })?;
    let removed = found.as_ref().map_or(0, |hash| hash.result);
    if removed > 0 {
        ctx.ks.record_writes(ctx.db, key.bytes, HDEL, removed);
        ctx.ks.record_field_event(ctx.db, key.bytes, HDEL, removed_fields);
        if found.is_some_and(|hash| hash.is_deleted) {
            ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
        }
    }
    ctx.reply.len_int(removed);
    Ok(Outcome::Done)
}

// ---- reading ----

/// Looks up the field named by argument 2 and calls the closure, which writes the reply. If the field has
/// expired, the closure receives `None` and the field is deleted.
#[inline]
fn with_field(
    ctx: &mut Ctx<'_>,
    write_reply: impl FnOnce(Option<ListpackValue<'_>>, &mut Reply),
) -> CmdResult {
    let (cutoff_ms, key, field) = (ctx.expiry_cutoff_ms(), ctx.key(1), ctx.args.get(2));
    let Some(entry) = check_type(ctx.ks.read(ctx.db, key), ValueType::Hash)? else {
        write_reply(None, ctx.reply);
        return Ok(Outcome::Done);
    };
    let hash = hash::view(&entry, cutoff_ms);
    let value = hash.get(field);
    let maybe_expired = value.is_none() && hash.has_expired_fields();
    write_reply(value, ctx.reply);
    if maybe_expired {
        ctx.ks.expire_fields(ctx.db, key, [field]);
    }
    Ok(Outcome::Done)
}

fn hmget(ctx: &mut Ctx<'_>) -> CmdResult {
    let (args, cutoff_ms, key) = (ctx.args, ctx.expiry_cutoff_ms(), ctx.key(1));
    let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::Hash)?;
    let hash = entry.as_ref().map(|entry| hash::view(entry, cutoff_ms));
    ctx.reply.array(args.len() - 2);
    for field in args.iter().skip(2) {
        match hash.and_then(|hash| hash.get(field)) {
            Some(value) => value::reply(value, ctx.reply),
            None => ctx.reply.null(),
        }
    }
    let has_expired = hash.is_some_and(|hash| hash.has_expired_fields());
    if has_expired {
        ctx.ks.expire_fields(ctx.db, key, args.iter().skip(2));
    }
    Ok(Outcome::Done)
}

fn hlen(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::Hash)?;
    ctx.reply.len_int(entry.map_or(0, |entry| hash::view_with_expired(&entry).len()));
    Ok(Outcome::Done)
}

fn hgetall(ctx: &mut Ctx<'_>) -> CmdResult {
    let (cutoff_ms, key, inline) = (ctx.expiry_cutoff_ms(), ctx.key(1), ctx.inline_limit());
    let Some(entry) = check_type(ctx.ks.read(ctx.db, key), ValueType::Hash)? else {
        ctx.reply.map(0);
        return Ok(Outcome::Done);
    };
    let write = move |read: ReadCtx<'_>| {
        let hash = hash::view(read.value(), cutoff_ms);
        read.reply.map(hash.live_len());
        for item in hash.iter() {
            value::reply(item.field, read.reply);
            value::reply(item.value, read.reply);
        }
        Ok(())
    };
    inline.reply_from(&[Some(&entry)], ReplyKind::Map, ctx.reply, |limit| value::len(&entry) >= limit, write)
}

/// Implements HKEYS and HVALS.
fn reply_all(
    ctx: &mut Ctx<'_>,
    select: impl Fn(hash::FieldEntry<'_>) -> ListpackValue<'_> + Send + 'static,
) -> CmdResult {
    let (cutoff_ms, key, inline) = (ctx.expiry_cutoff_ms(), ctx.key(1), ctx.inline_limit());
    let Some(entry) = check_type(ctx.ks.read(ctx.db, key), ValueType::Hash)? else {
        ctx.reply.array(0);
        return Ok(Outcome::Done);
    };
    let write = move |read: ReadCtx<'_>| {
        let hash = hash::view(read.value(), cutoff_ms);
        read.reply.array(hash.live_len());
        for item in hash.iter() {
            value::reply(select(item), read.reply);
        }
        Ok(())
    };
    inline.reply_from(
        &[Some(&entry)],
        ReplyKind::Array,
        ctx.reply,
        |limit| value::len(&entry) >= limit,
        write,
    )
}
