//! Commands on the members of a single set, and SMOVE.
//!
//! An expired member is deleted lazily when a command tests for it. SADD, SPOP and SRANDMEMBER first delete
//! all expired members, and commands that list members skip them. Only SCARD and SREM still count them.

pub(crate) mod expire;
pub(crate) mod ops;

use self::expire::SETS;
use crate::generic::scan::scan_value;
use aikv_db::command::args::{ArgCursor, PICK_STEPS, int, is_keyword, parse_random_count, repeated_count};
use aikv_db::command::error::{self, CmdError, CmdResult, WRONG_TYPE};
use aikv_db::command::large_read::{ReadCtx, ReplyKind};
use aikv_db::command::spec::{
    Acl, Flags, KeySpec, READS_FAST, READS_KEY, SPEC, Spec, WRITES_FAST, access, key,
};
use aikv_db::command::{Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, event};
use aikv_db::keyspace::{DeleteReason, HashedKey, IfMissing, Modified, WrongType};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_db::value::set::{self, Probe};
use aikv_db::value::{self, DigitBuffer, EncodingLimits, Entry, ListpackValue, ValueType};

/// Spec defaults for set commands.
pub(super) const SET: Spec = Spec { group: "set", acl: Acl::SET, ..SPEC };

const SADD: KeyspaceEvent = KeyspaceEvent::new(EventClass::SET, "sadd");
const SREM: KeyspaceEvent = KeyspaceEvent::new(EventClass::SET, "srem");
const SPOP: KeyspaceEvent = KeyspaceEvent::new(EventClass::SET, "spop");

const READS_METADATA: &[KeySpec] = &[key(1, access::RO)];
const PER_MEMBER: &str = "O(N) for N specified members.";

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "sadd",
            member: 2,
            arity: -3,
            flags: WRITES_FAST.with(Flags::DENYOOM),
            keys: &[key(1, access::RW | access::INSERT)],
            summary: "Adds members to a set and returns the number of new members.",
            complexity: PER_MEMBER,
            usage: "key member [member ...]",
            history: &[("2.4.0", "Accepts multiple `member` arguments.")],
            ..SET
        },
        sadd,
    ),
    (
        Spec {
            name: "srem",
            member: 2,
            arity: -3,
            flags: WRITES_FAST,
            keys: &[key(1, access::RW | access::DELETE)],
            summary: "Removes members from a set. Deletes the set if no members remain.",
            complexity: PER_MEMBER,
            usage: "key member [member ...]",
            history: &[("2.4.0", "Accepts multiple `member` arguments.")],
            ..SET
        },
        srem,
    ),
    (
        Spec {
            name: "smove",
            arity: 4,
            flags: WRITES_FAST,
            keys: &[
                key(1, access::RW | access::ACCESS | access::DELETE),
                key(2, access::RW | access::INSERT),
            ],
            summary: "Takes a member out of the source set and adds it to the destination set.",
            usage: "source destination member",
            ..SET
        },
        smove,
    ),
    (
        Spec {
            name: "sismember",
            member: 2,
            arity: -3,
            flags: READS_FAST,
            keys: READS_METADATA,
            summary: "Checks whether a member belongs to a set.",
            usage: "key member [XX]",
            history: &[("valkey 9.2.0", "Added the `XX` option, which returns -1 for a missing key.")],
            ..SET
        },
        |ctx| {
            let missing = match ctx.args.len() {
                3 => 0,
                4 if is_keyword(ctx.args.get(3), "xx") => -1,
                _ => return Err(error::SYNTAX),
            };
            let (key, member, cutoff_ms) = (ctx.key(1), Probe::new(ctx.args.get(2)), ctx.expiry_cutoff_ms());
            let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::Set)?;
            let set = entry.as_ref().map(|entry| set::view_at(entry, cutoff_ms));
            let result = set.map_or(missing, |set| i64::from(set.contains(&member)));
            ctx.reply.int(result);
            if result == 0 && set.is_some_and(set::SetView::has_expired_members) {
                ctx.ks.expire_fields(ctx.db, key, [member.bytes()]);
            }
            Ok(Outcome::Done)
        },
    ),
    (
        Spec {
            name: "smismember",
            member: 2,
            arity: -3,
            flags: READS_FAST,
            keys: READS_KEY,
            since: "6.2.0",
            summary: "Checks whether each of the given members belongs to a set.",
            complexity: PER_MEMBER,
            usage: "key member [member ...]",
            ..SET
        },
        smismember,
    ),
    (
        Spec {
            name: "scard",
            arity: 2,
            flags: READS_FAST,
            keys: READS_METADATA,
            summary: "Returns the number of members.",
            usage: "key",
            ..SET
        },
        |ctx| {
            let key = ctx.key(1);
            let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::Set)?;
            ctx.reply.len_int(entry.map_or(0, |entry| set::view(&entry).len()));
            Ok(Outcome::Done)
        },
    ),
    (
        Spec {
            name: "smembers",
            arity: 2,
            flags: Flags::READONLY,
            keys: READS_KEY,
            summary: "Returns all members.",
            complexity: "O(N) for N members of the set.",
            usage: "key",
            tips: &["nondeterministic_output_order"],
            ..SET
        },
        smembers,
    ),
    (
        Spec {
            name: "srandmember",
            arity: -2,
            flags: Flags::READONLY,
            keys: READS_KEY,
            summary: "Returns random members.",
            complexity: "O(N) for N members returned.",
            usage: "key [count]",
            tips: &["nondeterministic_output"],
            history: &[("2.6.0", "Added the optional `count` argument.")],
            ..SET
        },
        srandmember,
    ),
    (
        Spec {
            name: "spop",
            arity: -2,
            flags: WRITES_FAST.with(Flags::TAKES_DATA),
            keys: &[key(1, access::RW | access::ACCESS | access::DELETE)],
            summary: "Removes and returns random members from a set.",
            complexity: "O(N) for N members removed.",
            usage: "key [count]",
            tips: &["nondeterministic_output"],
            history: &[("3.2.0", "Added the `count` argument.")],
            ..SET
        },
        spop,
    ),
    (
        Spec {
            name: "sscan",
            arity: -3,
            flags: Flags::READONLY,
            keys: READS_KEY,
            since: "2.8.0",
            summary: "Iterates incrementally over the members of a set.",
            complexity: "O(1) per call; O(N) for a full iteration over N members.",
            usage: "key cursor [MATCH pattern] [COUNT count]",
            tips: &["nondeterministic_output"],
            ..SET
        },
        sscan,
    ),
];

// ---- writing ----

/// Calls the closure with the set at `key`, which then has no expired members; see
/// `Keyspace::modify_live_set`.
#[inline]
fn modify_live<R>(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    if_missing: IfMissing,
    touched: Option<Args<'_>>,
    modify: impl FnOnce(&mut Entry) -> R,
) -> Result<Option<Modified<R>>, CmdError> {
    ctx.ks.modify_live_set(ctx.db, key, if_missing, touched, modify).map_err(|WrongType| WRONG_TYPE)
}

/// Like [`modify_live`], but the set keeps its expired members.
#[inline]
fn modify<R>(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    if_missing: IfMissing,
    modify: impl FnOnce(&mut Entry) -> R,
) -> Result<Option<Modified<R>>, CmdError> {
    ctx.ks.modify_fields(ctx.db, key, ValueType::Set, if_missing, modify).map_err(|WrongType| WRONG_TYPE)
}

fn sadd(ctx: &mut Ctx<'_>) -> CmdResult {
    let (args, key) = (ctx.args, ctx.key(1));
    let limits = EncodingLimits::from_config(ctx.config).set;
    let add_all = |entry: &mut Entry| {
        if args.len() > 3 || set::view(entry).is_empty() {
            set::prepare(entry, &limits, args.get(2), args.len() - 2);
        }
        set::add_all(entry, &limits, (2..args.len()).map(|at| args.get(at)))
    };
    let added =
        modify_live(ctx, key, IfMissing::Create, Some(args.skip(2)), add_all)?.map_or(0, |set| set.result);
    if added > 0 {
        ctx.ks.record_writes(ctx.db, key.bytes, SADD, added);
    }
    ctx.reply.len_int(added);
    Ok(Outcome::Done)
}

fn srem(ctx: &mut Ctx<'_>) -> CmdResult {
    let (args, key) = (ctx.args, ctx.key(1));
    let found = modify(ctx, key, IfMissing::Skip, |entry| {
        args.iter().skip(2).filter(|member| set::remove(entry, &Probe::new(member))).count()
    })?;
    let (removed, is_deleted) = found.map_or((0, false), |set| (set.result, set.is_deleted));
    if removed > 0 {
        ctx.ks.record_writes(ctx.db, key.bytes, SREM, removed);
        record_deletion(ctx, key, is_deleted);
    }
    ctx.reply.len_int(removed);
    Ok(Outcome::Done)
}

/// Records that a set has been deleted with its last member. The caller has already recorded that removal.
fn record_deletion(ctx: &mut Ctx<'_>, key: HashedKey<'_>, is_deleted: bool) {
    if is_deleted {
        ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
    }
}

/// The member keeps its expire time, which replaces the one that it has in the destination.
fn smove(ctx: &mut Ctx<'_>) -> CmdResult {
    let (from, to, cutoff_ms) = (ctx.key(1), ctx.key(2), ctx.expiry_cutoff_ms());
    let member = Probe::new(ctx.args.get(3));
    let limits = EncodingLimits::from_config(ctx.config).set;
    let Some(source) = check_type(ctx.ks.write(ctx.db, from), ValueType::Set)? else {
        ctx.reply.int(0);
        return Ok(Outcome::Done);
    };
    let set = set::view_at(&source, cutoff_ms);
    let (found, may_be_expired) = (set.item(&member).map(|item| item.expiry), set.has_expired_members());
    drop(source);
    let destination = check_type(ctx.ks.write(ctx.db, to), ValueType::Set)?;
    let has_expired = destination.is_some_and(|it| set::view_at(&it, cutoff_ms).has_expired_members());
    ctx.reply.int(i64::from(found.is_some()));
    let Some(expiry) = found.filter(|_| from.bytes != to.bytes) else {
        if may_be_expired {
            ctx.ks.expire_fields(ctx.db, from, [member.bytes()]);
        }
        return Ok(Outcome::Done);
    };
    if has_expired {
        ctx.ks.expire_fields(ctx.db, to, [member.bytes()]);
    }
    let source = modify(ctx, from, IfMissing::Skip, |entry| set::remove(entry, &member))?;
    ctx.ks.record_write(ctx.db, from.bytes, SREM);
    record_deletion(ctx, from, source.is_some_and(|set| set.is_deleted));
    let destination = modify(ctx, to, IfMissing::Create, |entry| {
        if set::view(entry).is_empty() {
            set::prepare(entry, &limits, member.bytes(), 1);
        }
        set::put(entry, &limits, &member, expiry)
    })?;
    match (destination.and_then(|set| set.result), expiry) {
        (None, _) => {
            ctx.ks.record_write(ctx.db, to.bytes, SADD);
            if expiry.is_some() {
                ctx.ks.record_event(ctx.db, to.bytes, SETS.expire_set);
            }
        }
        (Some(_), Some(_)) => ctx.ks.record_write(ctx.db, to.bytes, SETS.expire_set),
        (Some(Some(_)), None) => ctx.ks.record_write(ctx.db, to.bytes, SETS.persisted),
        (Some(None), None) => {}
    }
    Ok(Outcome::Done)
}

// ---- SPOP ----

/// Maximum number of members in one propagated SREM.
const SREM_BATCH: usize = 1024;

fn spop(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    if ctx.args.len() > 2 {
        return spop_many(ctx, key);
    }
    let (mut rng, mut popped) = (ctx.ks.rng.clone(), Vec::new());
    let pop = |entry: &mut Entry| set::pop(entry, &mut rng, &mut |member| popped = member.to_vec());
    let Some(set) = modify_live(ctx, key, IfMissing::Skip, None, pop)? else {
        ctx.reply.null();
        return Ok(Outcome::Done);
    };
    ctx.reply.bulk(&popped);
    ctx.ks.rng = rng;
    ctx.ks.record_write(ctx.db, key.bytes, SPOP);
    record_deletion(ctx, key, set.is_deleted);
    ctx.propagate_as(&[b"SREM", key.bytes, &popped]);
    Ok(Outcome::Done)
}

fn spop_many(ctx: &mut Ctx<'_>, key: HashedKey<'_>) -> CmdResult {
    if ctx.args.len() > 3 {
        return Err(error::SYNTAX);
    }
    let count = int(ctx.args.get(2)).ok().and_then(|count| usize::try_from(count).ok());
    let count = count.ok_or(error::OUT_OF_RANGE_POSITIVE)?;
    let (mut rng, bytes_per_batch) = (ctx.ks.rng.clone(), ctx.propagation_bytes(key.bytes.len()));
    let found = modify_live(ctx, key, IfMissing::Skip, None, |entry| set::view(entry).len())?;
    let (Some(Modified { result: len, .. }), 1..) = (found, count) else {
        ctx.reply.set(0);
        return Ok(Outcome::Done);
    };
    let entry = ctx.ks.peek(ctx.db, key).expect("the set exists");
    if count >= len {
        ctx.reply.set(len);
        for member in set::view(&entry).iter() {
            value::reply(member, ctx.reply);
        }
        ctx.reply.check_complete()?;
        drop(entry);
        ctx.ks.record_writes(ctx.db, key.bytes, SPOP, len);
        ctx.ks.remove(ctx.db, key, DeleteReason::Server);
        record_deletion(ctx, key, true);
        let command: &[u8] = if ctx.ks.lazy_free.server_del { b"UNLINK" } else { b"DEL" };
        ctx.propagate_as(&[command, key.bytes]);
        return Ok(Outcome::Done);
    }
    ctx.budget.reserve(count * size_of::<Vec<u8>>() + count / SREM_BATCH * bytes_per_batch)?;
    let mut popped: Vec<Vec<u8>> = Vec::with_capacity(count);
    ctx.reply.set(count);
    set::view(&entry).sample(count, &mut rng, &mut |member| {
        if ctx.budget.status().and_then(|()| ctx.budget.reserve(value::reply_bytes(member))).is_ok() {
            value::reply(member, ctx.reply);
            popped.push(member.to_vec());
        }
    });
    ctx.budget.status().and(ctx.reply.check_complete())?;
    drop(entry);
    modify(ctx, key, IfMissing::Skip, |entry| {
        for member in &popped {
            set::remove(entry, &Probe::new(member));
        }
    })?;
    ctx.ks.rng = rng;
    ctx.ks.record_writes(ctx.db, key.bytes, SPOP, count);
    if ctx.is_propagating() {
        let removals = popped.chunks(SREM_BATCH).map(|members| {
            let mut args = OwnedArgs::from_slices(&[b"SREM", key.bytes]);
            for member in members {
                args.push(member);
            }
            args
        });
        ctx.propagate = Propagate::As(removals.collect());
    }
    Ok(Outcome::Done)
}

// ---- reading ----

fn smismember(ctx: &mut Ctx<'_>) -> CmdResult {
    let (args, key, cutoff_ms) = (ctx.args, ctx.key(1), ctx.expiry_cutoff_ms());
    let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::Set)?;
    let set = entry.as_ref().map(|entry| set::view_at(entry, cutoff_ms));
    ctx.reply.array(args.len() - 2);
    for member in args.iter().skip(2) {
        let is_member = set.is_some_and(|set| set.contains(&Probe::new(member)));
        ctx.reply.int(i64::from(is_member));
    }
    if set.is_some_and(set::SetView::has_expired_members) {
        ctx.ks.expire_fields(ctx.db, key, args.iter().skip(2));
    }
    Ok(Outcome::Done)
}

fn smembers(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, inline, cutoff_ms) = (ctx.key(1), ctx.inline_limit(), ctx.expiry_cutoff_ms());
    let Some(entry) = check_type(ctx.ks.read(ctx.db, key), ValueType::Set)? else {
        ctx.reply.set(0);
        return Ok(Outcome::Done);
    };
    let write = move |read: ReadCtx<'_>| {
        let set = set::view_at(read.value(), cutoff_ms);
        read.reply.set(set.live_len());
        for member in set.iter() {
            value::reply(member, read.reply);
        }
        Ok(())
    };
    inline.reply_from(&[Some(&entry)], ReplyKind::Set, ctx.reply, |limit| value::len(&entry) >= limit, write)
}

fn parse_count(ctx: &Ctx<'_>) -> Result<Option<i64>, CmdError> {
    let mut cursor = ArgCursor::new(ctx.args, 2);
    if cursor.is_done() {
        return Ok(None);
    }
    if cursor.remaining() > 1 {
        return Err(error::SYNTAX);
    }
    parse_random_count(cursor.take()?).map(Some)
}

fn srandmember(ctx: &mut Ctx<'_>) -> CmdResult {
    let (count, key, cutoff_ms) = (parse_count(ctx)?, ctx.key(1), ctx.expiry_cutoff_ms());
    let mut rng = ctx.ks.rng.clone();
    let swept;
    let found = check_type(ctx.ks.read(ctx.db, key), ValueType::Set)?;
    let mut set = found.as_ref().map(|entry| set::view_at(entry, cutoff_ms));
    if set.is_some_and(set::SetView::has_expired_members) {
        ctx.ks.expire_any_fields(ctx.db, key, usize::MAX);
        swept = ctx.ks.peek(ctx.db, key);
        // A replica only hides the expired members.
        set = swept
            .as_ref()
            .map(|entry| set::view_at(entry, cutoff_ms))
            .filter(|set| set.iter().next().is_some());
    }
    let Some(set) = set else {
        match count {
            None => ctx.reply.null(),
            Some(_) => ctx.reply.array(0),
        }
        return Ok(Outcome::Done);
    };
    let one = |rng: &mut _| set.random(rng).expect("the set has a live member");
    match count {
        None => value::reply(one(&mut rng), ctx.reply),
        Some(count @ 0..) => {
            let count = usize::try_from(count).unwrap_or(usize::MAX).min(set.live_len());
            ctx.reply.array(count);
            set.sample(count, &mut rng, &mut |member| value::reply(member, ctx.reply));
        }
        Some(count) => {
            let picks = repeated_count(count)?;
            ctx.reply.array(picks);
            for _ in 0..picks {
                if ctx.reply.is_full() {
                    break;
                }
                ctx.budget.charge(PICK_STEPS)?;
                value::reply(one(&mut rng), ctx.reply);
            }
        }
    }
    ctx.ks.rng = rng;
    Ok(Outcome::Done)
}

fn sscan(ctx: &mut Ctx<'_>) -> CmdResult {
    let cutoff_ms = ctx.expiry_cutoff_ms();
    scan_value(ctx, ValueType::Set, |entry, cursor, options, reply| {
        let mut found = 0;
        let is_match =
            |member: ListpackValue<'_>| options.is_match(member.bytes(&mut DigitBuffer::default()));
        let next = set::view_at(entry, cutoff_ms).scan(cursor, options.count, &mut |member| {
            if is_match(member) {
                value::reply(member, reply);
                found += 1;
            }
        });
        (next, found)
    })
}
