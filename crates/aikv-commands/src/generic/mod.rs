//! Commands on keys of any type: DEL, UNLINK, EXISTS, TOUCH, TYPE, RENAME, COPY and MOVE.

pub(crate) mod bless;
pub(crate) mod database;
pub(crate) mod expire;
pub(crate) mod object;
pub(crate) mod scan;
pub(crate) mod sort;

use aikv_db::budget::Exceeded;
use aikv_db::command::args::{ArgCursor, db_index, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, DbAccess, Flags, READS_FAST, SPEC, Spec, access, key, range};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, event};
use aikv_db::keyspace::{DeleteReason, HashedKey};
use aikv_db::value::memory_bytes_sampled;
use aikv_sys::alloc::used_memory;

const RENAME_FROM: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "rename_from");
const RENAME_TO: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "rename_to");
const MOVE_FROM: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "move_from");
const MOVE_TO: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "move_to");
const COPY_TO: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "copy_to");

/// Command tips: a cluster client splits the keys by shard and sums the replies.
const SUM_OVER_SHARDS: &[&str] = &["request_policy:multi_shard", "response_policy:agg_sum"];

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "del",
            arity: -2,
            flags: Flags::WRITE.with(Flags::IGNORES_VALUES),
            acl: Acl::KEYSPACE,
            keys: &[range(1, -1, 1, access::RM | access::DELETE)],
            summary: "Removes keys, and returns how many of them existed.",
            complexity: "O(N) where N is the number of keys. A key with M elements counts as M.",
            usage: "key [key ...]",
            tips: SUM_OVER_SHARDS,
            ..SPEC
        },
        del,
    ),
    (
        Spec {
            name: "unlink",
            arity: -2,
            flags: Flags::WRITE.with(Flags::FAST).with(Flags::IGNORES_VALUES),
            acl: Acl::KEYSPACE,
            keys: &[range(1, -1, 1, access::RM | access::DELETE)],
            since: "4.0.0",
            summary: "Deletes one or more keys and frees large values in a background thread.",
            complexity: "O(1) per key, plus O(M) in a background thread for a value with M elements.",
            usage: "key [key ...]",
            tips: SUM_OVER_SHARDS,
            ..SPEC
        },
        unlink,
    ),
    (
        Spec {
            name: "exists",
            arity: -2,
            flags: READS_FAST.with(Flags::IGNORES_VALUES),
            acl: Acl::KEYSPACE,
            keys: &[range(1, -1, 1, access::RO)],
            summary: "Counts how many of the keys exist.",
            complexity: "O(N) for N keys.",
            usage: "key [key ...]",
            tips: SUM_OVER_SHARDS,
            history: &[("3.0.3", "Accepts multiple `key` arguments.")],
            ..SPEC
        },
        exists,
    ),
    (
        Spec {
            name: "touch",
            arity: -2,
            flags: READS_FAST,
            acl: Acl::KEYSPACE,
            keys: &[range(1, -1, 1, access::RO)],
            since: "3.2.1",
            summary: "Updates the last access time of keys and returns how many of them exist.",
            complexity: "O(N) for N keys.",
            usage: "key [key ...]",
            tips: SUM_OVER_SHARDS,
            ..SPEC
        },
        touch,
    ),
    (
        Spec {
            name: "type",
            arity: 2,
            flags: READS_FAST.with(Flags::IGNORES_VALUES),
            acl: Acl::KEYSPACE,
            keys: &[key(1, access::RO)],
            summary: "Returns the type of the value at a key.",
            usage: "key",
            ..SPEC
        },
        type_of,
    ),
    (
        Spec {
            name: "rename",
            arity: 3,
            flags: Flags::WRITE.with(Flags::IGNORES_VALUES),
            acl: Acl::KEYSPACE,
            keys: &[
                key(1, access::RW | access::ACCESS | access::DELETE),
                key(2, access::OW | access::UPDATE),
            ],
            summary: "Renames a key, overwriting the destination if it exists.",
            usage: "key newkey",
            ..SPEC
        },
        rename,
    ),
    (
        Spec {
            name: "renamenx",
            arity: 3,
            flags: Flags::WRITE.with(Flags::FAST).with(Flags::IGNORES_VALUES),
            acl: Acl::KEYSPACE,
            keys: &[
                key(1, access::RW | access::ACCESS | access::DELETE),
                key(2, access::OW | access::INSERT),
            ],
            summary: "Renames a key only if the destination does not exist.",
            usage: "key newkey",
            history: &[("3.2.0", "Renaming a key to itself is no longer an error.")],
            ..SPEC
        },
        renamenx,
    ),
    (
        Spec {
            name: "copy",
            arity: -3,
            flags: Flags::WRITE.with(Flags::DENYOOM),
            acl: Acl::KEYSPACE,
            keys: &[key(1, access::RO | access::ACCESS), key(2, access::OW | access::UPDATE)],
            since: "6.2.0",
            summary: "Copies the value and TTL of a key to another key.",
            complexity: "O(N) for a value of N elements, O(1) for strings.",
            usage: "source destination [DB destination-db] [REPLACE]",
            databases: DbAccess::DestinationOption,
            ..SPEC
        },
        copy,
    ),
    (
        Spec {
            name: "move",
            arity: -3,
            flags: Flags::WRITE.with(Flags::FAST).with(Flags::CARRIES_LINKS).with(Flags::IGNORES_VALUES),
            acl: Acl::KEYSPACE,
            keys: &[key(1, access::RW | access::ACCESS | access::UPDATE)],
            summary: "Transfers a key to a database that does not have it yet.",
            usage: "key db [REPLACE]",
            history: &[("valkey 9.2.0", "Added the `REPLACE` option.")],
            databases: DbAccess::Destination,
            ..SPEC
        },
        move_to_db,
    ),
];

fn del(ctx: &mut Ctx<'_>) -> CmdResult {
    remove_keys(ctx, DeleteReason::User)
}

fn unlink(ctx: &mut Ctx<'_>) -> CmdResult {
    remove_keys(ctx, DeleteReason::Unlink)
}

fn remove_keys(ctx: &mut Ctx<'_>, free: DeleteReason) -> CmdResult {
    let mut removed = 0;
    ctx.for_each_key(1, 1, |ctx, _, key| {
        if ctx.ks.remove(ctx.db, key, free) {
            ctx.ks.record_write(ctx.db, key.bytes, event::DEL);
            removed += 1;
        }
        Ok(())
    })?;
    ctx.reply.int(removed);
    Ok(Outcome::Done)
}

fn exists(ctx: &mut Ctx<'_>) -> CmdResult {
    let mut found = 0;
    ctx.for_each_key(1, 1, |ctx, _, key| {
        found += i64::from(ctx.ks.read_untouched(ctx.db, key).is_some());
        Ok(())
    })?;
    ctx.reply.int(found);
    Ok(Outcome::Done)
}

fn touch(ctx: &mut Ctx<'_>) -> CmdResult {
    // TOUCH updates access times even under CLIENT NO-TOUCH.
    let touching = std::mem::replace(&mut ctx.ks.touch_on_access, true);
    let mut found = 0;
    ctx.for_each_key(1, 1, |ctx, _, key| {
        found += i64::from(ctx.ks.read(ctx.db, key).is_some());
        Ok(())
    })?;
    ctx.ks.touch_on_access = touching;
    ctx.reply.int(found);
    Ok(Outcome::Done)
}

fn type_of(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    let name = ctx.ks.read_untouched(ctx.db, key).map_or("none", |entry| entry.value_type().name());
    ctx.reply.simple(name);
    Ok(Outcome::Done)
}

/// How a rename treats an existing destination key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfExists {
    Replace,
    Skip,
}

fn rename(ctx: &mut Ctx<'_>) -> CmdResult {
    rename_key(ctx, IfExists::Replace)?;
    ctx.reply.ok();
    Ok(Outcome::Done)
}

fn renamenx(ctx: &mut Ctx<'_>) -> CmdResult {
    let renamed = rename_key(ctx, IfExists::Skip)?;
    ctx.reply.int(i64::from(renamed));
    Ok(Outcome::Done)
}

fn rename_key(ctx: &mut Ctx<'_>, if_exists: IfExists) -> Result<bool, CmdError> {
    let (db, from, to) = (ctx.db, ctx.key(1), ctx.key(2));
    if ctx.ks.touch(db, from).is_none() {
        return Err(error::NO_SUCH_KEY);
    }
    if from.bytes == to.bytes || (if_exists == IfExists::Skip && ctx.ks.exists(db, to)) {
        return Ok(false);
    }
    super::timeseries::charge_rename(ctx, from, to.bytes)?;
    let old_kind = ctx.ks.type_before_overwrite(db, to);
    ctx.ks.move_key((db, from), (db, to));
    ctx.ks.record_write(db, from.bytes, RENAME_FROM);
    ctx.ks.record_related_write(db, to.bytes, RENAME_TO);
    ctx.ks.record_overwrite(db, to, old_kind);
    super::timeseries::follow_rename(ctx, from.bytes, to);
    Ok(true)
}

fn copy(ctx: &mut Ctx<'_>) -> CmdResult {
    let (mut to_db, mut replace) = (ctx.db, false);
    let mut cursor = ArgCursor::new(ctx.args, 3);
    while !cursor.is_done() {
        if cursor.take_keyword("replace") {
            replace = true;
        } else if cursor.remaining() >= 2 && cursor.take_keyword("db") {
            to_db = db_index(cursor.take()?, ctx.ks.databases())?;
        } else {
            return Err(error::SYNTAX);
        }
    }
    let (from, to) = (ctx.key(1), ctx.key(2));
    if ctx.db == to_db && from.bytes == to.bytes {
        return Err(error::SAME_OBJECT);
    }
    if replace || ctx.ks.peek(to_db, to).is_none() {
        reserve_copy(ctx, from)?;
    }
    let copied = copy_key(ctx, from, to_db, to, replace);
    ctx.reply.int(i64::from(copied));
    Ok(Outcome::Done)
}

/// Only objects are copied, because keys can share a string. A sample could be far too high, and measuring
/// takes a pass, which is skipped if even all data would fit.
fn reserve_copy(ctx: &Ctx<'_>, key: HashedKey<'_>) -> Result<(), Exceeded> {
    match ctx.ks.peek(ctx.db, key).filter(|entry| entry.object().is_some()) {
        Some(entry) if used_memory() > ctx.budget.bytes_left() => {
            ctx.budget.reserve(memory_bytes_sampled(&entry, 0))
        }
        _ => Ok(()),
    }
}

fn copy_key(ctx: &mut Ctx<'_>, from: HashedKey<'_>, to_db: usize, to: HashedKey<'_>, replace: bool) -> bool {
    if ctx.ks.read(ctx.db, from).is_none() {
        return false;
    }
    let old_kind = ctx.ks.type_before_overwrite(to_db, to);
    if ctx.ks.exists(to_db, to) {
        if !replace {
            return false;
        }
        ctx.ks.remove(to_db, to, DeleteReason::Server);
    }
    ctx.ks.copy((ctx.db, from), (to_db, to));
    super::timeseries::unlink_copy(ctx, to_db, to);
    ctx.ks.record_write(to_db, to.bytes, COPY_TO);
    ctx.ks.record_overwrite(to_db, to, old_kind);
    true
}

fn move_to_db(ctx: &mut Ctx<'_>) -> CmdResult {
    let replace = match ctx.args.len() {
        3 => false,
        4 if is_keyword(ctx.args.get(3), "replace") => true,
        _ => return Err(error::SYNTAX),
    };
    let (db, key) = (ctx.db, ctx.key(1));
    let to_db = db_index(ctx.args.get(2), ctx.ks.databases())?;
    if to_db == db {
        return Err(error::SAME_OBJECT);
    }
    let dest_exists = ctx.ks.exists(to_db, key);
    let should_move = ctx.ks.touch(db, key).is_some() && (replace || !dest_exists);
    if should_move && replace {
        // Propagate without REPLACE, which Redis and older Valkey versions do not support.
        if dest_exists {
            ctx.ks.changes.record_removal(to_db, key.bytes, b"DEL");
        }
        ctx.propagate_as(&[b"MOVE", key.bytes, ctx.args.get(2)]);
    }
    if should_move {
        ctx.ks.move_key((db, key), (to_db, key));
        ctx.ks.record_write(db, key.bytes, MOVE_FROM);
        ctx.ks.record_related_write(to_db, key.bytes, MOVE_TO);
    }
    ctx.reply.int(i64::from(should_move));
    Ok(Outcome::Done)
}
