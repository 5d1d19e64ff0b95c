//! XDEL, XLEN, XRANGE, XREVRANGE, XSETID and the constants and helpers that the stream commands share.

pub(crate) mod add;
pub(crate) mod claim;
pub(crate) mod group;
pub(crate) mod id;
pub(crate) mod idmp;
pub(crate) mod info;
pub(crate) mod read;
pub(crate) mod refs;

use aikv_db::command::args::ArgCursor;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::large_read::{ReadCtx, ReplyKind};
use aikv_db::command::spec::{Acl, Flags, KeySpec, READS_KEY, SPEC, Spec, WRITES_FAST, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::Keyspace;
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::resp::Reply;
use aikv_db::value::stream::{self, StreamEntry, StreamId};
use aikv_db::value::{self, Direction, ValueType};

pub(super) const XDEL: KeyspaceEvent = KeyspaceEvent::new(EventClass::STREAM, "xdel");
const XSETID: KeyspaceEvent = KeyspaceEvent::new(EventClass::STREAM, "xsetid");

/// Spec defaults for stream commands.
pub(super) const STREAM: Spec = Spec { group: "stream", acl: Acl::STREAM, since: "5.0.0", ..SPEC };
/// Command tips for a reply that is not determined by the dataset and the arguments alone.
pub(super) const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];

const PER_RETURNED: &str = "O(N) with N being the number of entries returned.";
const ADDED_EXCLUSIVE: &[(&str, &str)] = &[("6.2.0", "Added exclusive ranges.")];
const DELETES: &[KeySpec] = &[key(1, access::RW | access::DELETE)];
const UPDATES: &[KeySpec] = &[key(1, access::RW | access::UPDATE)];

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "xdel",
            arity: -3,
            flags: WRITES_FAST,
            keys: DELETES,
            summary: "Deletes entries from a stream and returns the number deleted.",
            complexity: "O(1) for each entry, regardless of the length of the stream.",
            usage: "key id [id ...]",
            ..STREAM
        },
        xdel,
    ),
    (
        Spec {
            name: "xlen",
            arity: 2,
            flags: Flags::READONLY.with(Flags::FAST),
            keys: &[key(1, access::RO)],
            summary: "Returns the number of entries in a stream.",
            usage: "key",
            ..STREAM
        },
        xlen,
    ),
    (
        Spec {
            name: "xrange",
            arity: -4,
            flags: Flags::READONLY,
            keys: READS_KEY,
            summary: "Returns the entries of a stream within a range of IDs.",
            complexity: PER_RETURNED,
            usage: "key start end [COUNT count]",
            history: ADDED_EXCLUSIVE,
            ..STREAM
        },
        |ctx| xrange(ctx, Direction::Forward),
    ),
    (
        Spec {
            name: "xrevrange",
            arity: -4,
            flags: Flags::READONLY,
            keys: READS_KEY,
            summary: "Returns the entries of a stream within a range of IDs, in reverse order.",
            complexity: PER_RETURNED,
            usage: "key end start [COUNT count]",
            history: ADDED_EXCLUSIVE,
            ..STREAM
        },
        |ctx| xrange(ctx, Direction::Backward),
    ),
    (
        Spec {
            name: "xsetid",
            arity: -3,
            flags: Flags::WRITE.with(Flags::DENYOOM).with(Flags::FAST),
            keys: UPDATES,
            summary: "Sets the last ID of a stream. Used internally for replication.",
            usage: "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]",
            history: &[("7.0.0", "Added the `entries_added` and `max_deleted_entry_id` arguments.")],
            ..STREAM
        },
        xsetid,
    ),
];

// ---- shared helpers ----

/// Writes an entry as its ID followed by a flat array of fields and values.
#[inline]
pub(super) fn reply_entry(reply: &mut Reply, item: &StreamEntry<'_>) {
    reply.array(2);
    reply_item(reply, item);
}

/// Returns the approximate size of the fields and values of an entry in a reply.
fn reply_bytes(item: &StreamEntry<'_>) -> usize {
    item.fields().map(|(field, value)| value::reply_bytes(field) + value::reply_bytes(value)).sum()
}

/// Writes an entry followed by its idle time and its previous delivery count, for XREADGROUP CLAIM.
pub(super) fn reply_claimed(reply: &mut Reply, item: &StreamEntry<'_>, idle_ms: i64, deliveries: i64) {
    reply.array(4);
    reply_item(reply, item);
    reply.int(idle_ms);
    reply.int(deliveries);
}

#[inline]
fn reply_item(reply: &mut Reply, item: &StreamEntry<'_>) {
    id::reply(reply, item.id);
    let fields = item.fields();
    reply.array(2 * fields.len());
    for (field, value) in fields {
        value::reply(field, reply);
        value::reply(value, reply);
    }
}

/// Records a change to consumer groups or stream metadata. As in Redis, this emits a keyspace event but does
/// not affect WATCH.
pub(super) fn record_metadata_change(ks: &mut Keyspace, db: usize, key: &[u8], event: KeyspaceEvent) {
    ks.record_metadata_writes(db, key, 1);
    ks.record_event(db, key, event);
}

// ---- XDEL, XLEN, XRANGE and XSETID ----

fn xdel(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    let args = ctx.args;
    let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)? else {
        ctx.reply.int(0);
        return Ok(Outcome::Done);
    };
    let ids = (2..args.len()).map(|i| id::strict(args.get(i), 0)).collect::<Result<Vec<_>, _>>()?;
    let stream = stream::view_mut(&mut entry);
    let deleted = ids.into_iter().filter(|id| stream.delete(*id)).count();
    if deleted > 0 {
        stream.update_first_id();
    }
    drop(entry);
    if deleted > 0 {
        ctx.ks.record_writes(ctx.db, key.bytes, XDEL, deleted);
    }
    ctx.reply.int(deleted as i64);
    Ok(Outcome::Done)
}

fn xlen(ctx: &mut Ctx<'_>) -> CmdResult {
    let entry = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Stream)?;
    ctx.reply.int(entry.map_or(0, |entry| stream::view(&entry).len() as i64));
    Ok(Outcome::Done)
}

fn xrange(ctx: &mut Ctx<'_>, direction: Direction) -> CmdResult {
    let (start_at, end_at) = match direction {
        Direction::Forward => (2, 3),
        Direction::Backward => (3, 2),
    };
    let (start, end) = (id::start(ctx.args.get(start_at))?, id::end(ctx.args.get(end_at))?);
    let mut count = None;
    let mut options = ArgCursor::new(ctx.args, 4);
    while !options.is_done() {
        if options.remaining() < 2 || !options.take_keyword("COUNT") {
            return Err(error::SYNTAX);
        }
        count = Some(options.int()?.max(0) as usize);
    }
    let inline = ctx.inline_limit();
    let Some(entry) = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Stream)? else {
        ctx.reply.array(0);
        return Ok(Outcome::Done);
    };
    if count == Some(0) {
        ctx.reply.null_array();
        return Ok(Outcome::Done);
    }
    let count = count.unwrap_or(usize::MAX);
    let write = move |read: ReadCtx<'_>| {
        let (mark, mut found) = (read.reply.mark(), 0);
        for item in stream::view(read.value()).range(start, end, direction).take(count) {
            reply_entry(read.reply, &item);
            found += 1;
        }
        read.reply.insert_header(mark, |reply| reply.array(found));
        Ok(())
    };
    let is_large = |limit| count >= limit && stream::view(&entry).spans(start, end, limit);
    inline.reply_from(&[Some(&entry)], ReplyKind::Array, ctx.reply, is_large, write)
}

const NEGATIVE_ADDED: CmdError = CmdError::new("ERR entries_added must be positive");
const BELOW_GIVEN_DELETED: CmdError =
    CmdError::new("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id");
const BELOW_DELETED: CmdError =
    CmdError::new("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id");
const BELOW_LAST: CmdError =
    CmdError::new("ERR The ID specified in XSETID is smaller than the target stream top item");
const ADDED_BELOW_LEN: CmdError =
    CmdError::new("ERR The entries_added specified in XSETID is smaller than the target stream length");

fn xsetid(ctx: &mut Ctx<'_>) -> CmdResult {
    let id = id::strict(ctx.args.get(2), 0)?;
    let (mut added, mut max_deleted) = (None, StreamId::MIN);
    let mut options = ArgCursor::new(ctx.args, 3);
    while !options.is_done() {
        if options.remaining() < 2 {
            return Err(error::SYNTAX);
        }
        if options.take_keyword("ENTRIESADDED") {
            added = Some(u64::try_from(options.int()?).map_err(|_| NEGATIVE_ADDED)?);
        } else if options.take_keyword("MAXDELETEDID") {
            max_deleted = id::strict(options.take()?, 0)?;
            if id < max_deleted {
                return Err(BELOW_GIVEN_DELETED);
            }
        } else {
            return Err(error::SYNTAX);
        }
    }
    let key = ctx.key(1);
    let mut entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)?.ok_or(error::NO_SUCH_KEY)?;
    let stream = stream::view_mut(&mut entry);
    if id < stream.meta().max_deleted_id {
        return Err(BELOW_DELETED);
    }
    if stream.last_entry_id().is_some_and(|last| id < last) {
        return Err(BELOW_LAST);
    }
    if added.is_some_and(|added| stream.len() > added) {
        return Err(ADDED_BELOW_LEN);
    }
    stream.set_id(id, added, Some(max_deleted).filter(|id| *id != StreamId::MIN));
    drop(entry);
    ctx.reply.ok();
    record_metadata_change(ctx.ks, ctx.db, key.bytes, XSETID);
    Ok(Outcome::Done)
}
