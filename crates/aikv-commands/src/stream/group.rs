//! Consumer groups: XGROUP, XACK and XPENDING.

use super::id;
use super::{NONDETERMINISTIC, STREAM, record_metadata_change};
use aikv_db::command::args::{ArgCursor, int, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, SPEC, Spec, WRITES_FAST, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::resp::{OwnedArgs, Reply};
use aikv_db::value::ValueType;
use aikv_db::value::stream::{self, ConsumerGroup, PendingEntry, Stream, StreamId, StreamMeta};

const CREATE: KeyspaceEvent = KeyspaceEvent::new(EventClass::STREAM, "xgroup-create");
const SETID: KeyspaceEvent = KeyspaceEvent::new(EventClass::STREAM, "xgroup-setid");
const DESTROY: KeyspaceEvent = KeyspaceEvent::new(EventClass::STREAM, "xgroup-destroy");
const DELETE_CONSUMER: KeyspaceEvent = KeyspaceEvent::new(EventClass::STREAM, "xgroup-delconsumer");
pub(crate) const CREATE_CONSUMER: KeyspaceEvent =
    KeyspaceEvent::new(EventClass::STREAM, "xgroup-createconsumer");

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "xgroup",
            arity: -2,
            flags: Flags::CONTAINER,
            group: "stream",
            since: "5.0.0",
            summary: "Manages consumer groups.",
            complexity: "Depends on subcommand.",
            ..SPEC
        },
        aikv_db::command::container,
    ),
    (
        Spec {
            name: "xgroup|create",
            arity: -5,
            flags: Flags::WRITE.with(Flags::DENYOOM),
            keys: &[key(2, access::RW | access::INSERT)],
            summary: "Adds a consumer group that reads the entries after an ID.",
            usage: "key group <id | $> [MKSTREAM] [ENTRIESREAD entries-read]",
            history: &[("7.0.0", "Added the `entries_read` named argument.")],
            ..STREAM
        },
        create,
    ),
    (
        Spec {
            name: "xgroup|setid",
            arity: -5,
            flags: Flags::WRITE,
            keys: &[key(2, access::RW | access::UPDATE)],
            summary: "Changes the ID after which a consumer group continues to read.",
            usage: "key group <id | $> [ENTRIESREAD entries-read]",
            history: &[("7.0.0", "Added the optional `entries_read` argument.")],
            ..STREAM
        },
        set_id,
    ),
    (
        Spec {
            name: "xgroup|destroy",
            arity: 4,
            flags: Flags::WRITE,
            keys: &[key(2, access::RW | access::DELETE)],
            summary: "Removes a consumer group with its consumers and pending entries.",
            complexity: "O(N) where N is the number of entries in the group's pending entries list (PEL).",
            usage: "key group",
            ..STREAM
        },
        destroy,
    ),
    (
        Spec {
            name: "xgroup|createconsumer",
            arity: 5,
            flags: Flags::WRITE.with(Flags::DENYOOM),
            keys: &[key(2, access::RW | access::INSERT)],
            since: "6.2.0",
            summary: "Adds a consumer to a group before its first read.",
            usage: "key group consumer",
            ..STREAM
        },
        create_consumer,
    ),
    (
        Spec {
            name: "xgroup|delconsumer",
            arity: 5,
            flags: Flags::WRITE,
            keys: &[key(2, access::RW | access::DELETE)],
            summary: "Removes a consumer and its pending entries from a group.",
            usage: "key group consumer",
            ..STREAM
        },
        delete_consumer,
    ),
    (
        Spec {
            name: "xgroup|help",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE),
            summary: "Returns help for the subcommands.",
            ..STREAM
        },
        help,
    ),
    (
        Spec {
            name: "xack",
            arity: -4,
            flags: WRITES_FAST,
            keys: &[key(1, access::RW | access::UPDATE)],
            summary: "Acknowledges pending entries and returns the number acknowledged.",
            complexity: "O(1) for each ID.",
            usage: "key group id [id ...]",
            ..STREAM
        },
        xack,
    ),
    (
        Spec {
            name: "xpending",
            arity: -3,
            flags: Flags::READONLY,
            keys: &[key(1, access::RO | access::ACCESS)],
            summary: "Returns a summary or the entries of a group's pending entries list.",
            complexity: "O(N) for N entries returned, or O(M) for M entries scanned with IDLE. The summary \
                form is O(N) for N consumers.",
            usage: "key group [[IDLE min-idle-time] start end count [consumer]]",
            tips: NONDETERMINISTIC,
            history: &[("6.2.0", "Added the `IDLE` option and exclusive range intervals.")],
            ..STREAM
        },
        xpending,
    ),
];

// ---- shared helpers ----

/// Returns the error for a missing key or group.
pub(crate) fn no_group(key: &[u8], group: &[u8]) -> CmdError {
    CmdError::text([b"NOGROUP No such key '", key, b"' or consumer group '", group, b"'"].concat())
}

/// Returns the error for a missing group in an existing key.
pub(crate) fn no_such_group(key: &[u8], group: &[u8]) -> CmdError {
    CmdError::text([b"NOGROUP No such consumer group '", group, b"' for key name '", key, b"'"].concat())
}

/// Builds the XGROUP SETID that replicates the last delivered ID and the read counter of a group.
pub(crate) fn set_id_command(key: &[u8], group: &ConsumerGroup) -> OwnedArgs {
    let mut digits = itoa::Buffer::new();
    let read = group.entries_read.map_or(-1, |read| read as i64);
    OwnedArgs::from_slices(&[
        b"XGROUP",
        b"SETID",
        key,
        group.name(),
        &group.last_id.text(),
        b"ENTRIESREAD",
        digits.format(read).as_bytes(),
    ])
}

/// Builds the XGROUP CREATECONSUMER that replicates a consumer created implicitly by XREADGROUP, XCLAIM or
/// XAUTOCLAIM.
pub(crate) fn create_consumer_command(key: &[u8], group: &[u8], consumer: &[u8]) -> OwnedArgs {
    OwnedArgs::from_slices(&[b"XGROUP", b"CREATECONSUMER", key, group, consumer])
}

// ---- XGROUP ----

const NO_KEY: CmdError = CmdError::new(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
     MKSTREAM option to create an empty stream automatically.",
);
const BUSY_GROUP: CmdError = CmdError::new("BUSYGROUP Consumer Group name already exists");
const NEGATIVE_READ: CmdError = CmdError::new("ERR value for ENTRIESREAD must be positive or -1");

/// Calls the closure with the group named in the arguments of an XGROUP subcommand.
fn with_group<T>(
    ctx: &mut Ctx<'_>,
    f: impl FnOnce(&mut ConsumerGroup, StreamMeta) -> Result<T, CmdError>,
) -> Result<T, CmdError> {
    let (key, name) = (ctx.key(2), ctx.args.get(3));
    let mut entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)?.ok_or(NO_KEY)?;
    let stream = stream::view_mut(&mut entry);
    let meta = stream.meta();
    let group = stream.group_mut(name).ok_or_else(|| no_such_group(key.bytes, name))?;
    f(group, meta)
}

/// The options that a subcommand accepts. The discriminant is the maximum number of arguments.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AllowedOptions {
    /// ENTRIESREAD only.
    EntriesRead = 7,
    /// ENTRIESREAD and MKSTREAM.
    Mkstream = 8,
}

/// Parses the options of CREATE and SETID. Returns whether MKSTREAM was given, and the ENTRIESREAD value.
fn create_options(ctx: &Ctx<'_>, allowed: AllowedOptions) -> Result<(bool, Option<u64>), CmdError> {
    let (mut mkstream, mut entries_read) = (false, None);
    if ctx.args.len() > allowed as usize {
        return Err(error::wrong_subcommand(&ctx.args));
    }
    let mut options = ArgCursor::new(ctx.args, 5);
    while !options.is_done() {
        if allowed == AllowedOptions::Mkstream && options.take_keyword("MKSTREAM") {
            mkstream = true;
        } else if options.remaining() > 1 && options.take_keyword("ENTRIESREAD") {
            entries_read = match options.int()? {
                -1 => None,
                read => Some(u64::try_from(read).map_err(|_| NEGATIVE_READ)?),
            };
        } else {
            return Err(error::wrong_subcommand(&ctx.args));
        }
    }
    Ok((mkstream, entries_read))
}

fn create(ctx: &mut Ctx<'_>) -> CmdResult {
    let (mkstream, entries_read) = create_options(ctx, AllowedOptions::Mkstream)?;
    let (key, name, id) = (ctx.key(2), ctx.args.get(3), ctx.args.get(4));
    let parse = |last_id| if id == b"$" { Ok(last_id) } else { id::strict(id, 0) };
    if let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)? {
        let stream = stream::view_mut(&mut entry);
        let id = parse(stream.meta().last_id)?;
        stream.create_group(name, id, entries_read).ok_or(BUSY_GROUP)?;
    } else if mkstream {
        let mut stream = Stream::default();
        stream.create_group(name, parse(StreamId::MIN)?, entries_read);
        ctx.ks.insert(ctx.db, key, ValueType::Stream, stream::payload(stream), None);
        ctx.ks.record_silent_writes(ctx.db, key.bytes, 0);
    } else {
        return Err(NO_KEY);
    }
    ctx.reply.ok();
    record_metadata_change(ctx.ks, ctx.db, key.bytes, CREATE);
    Ok(Outcome::Done)
}

fn set_id(ctx: &mut Ctx<'_>) -> CmdResult {
    let (_, entries_read) = create_options(ctx, AllowedOptions::EntriesRead)?;
    let id = ctx.args.get(4);
    with_group(ctx, |group, meta| {
        group.last_id = if id == b"$" { meta.last_id } else { id::any(id, 0)? };
        group.entries_read = entries_read.map(|read| read.min(meta.entries_added));
        Ok(())
    })?;
    ctx.reply.ok();
    record_metadata_change(ctx.ks, ctx.db, ctx.args.get(2), SETID);
    Ok(Outcome::Done)
}

fn destroy(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, name) = (ctx.key(2), ctx.args.get(3));
    let mut entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)?.ok_or(NO_KEY)?;
    let removed = stream::view_mut(&mut entry).remove_group(name);
    drop(entry);
    ctx.reply.int(i64::from(removed.is_some()));
    if removed.is_some() {
        // Signal the key as modified, so that clients blocked in XREADGROUP wake up and find the group
        // deleted.
        ctx.ks.record_write(ctx.db, key.bytes, DESTROY);
    }
    Ok(Outcome::Done)
}

fn create_consumer(ctx: &mut Ctx<'_>) -> CmdResult {
    let (now_ms, name) = (ctx.now_ms(), ctx.args.get(4));
    let created = with_group(ctx, |group, _| Ok(group.create_consumer(name, now_ms).is_some()))?;
    ctx.reply.int(i64::from(created));
    if created {
        record_metadata_change(ctx.ks, ctx.db, ctx.args.get(2), CREATE_CONSUMER);
    }
    Ok(Outcome::Done)
}

fn delete_consumer(ctx: &mut Ctx<'_>) -> CmdResult {
    let name = ctx.args.get(4);
    let removed = with_group(ctx, |group, _| {
        let consumer = group.find_consumer(name);
        Ok(consumer.map(|consumer| group.remove_consumer(consumer)))
    })?;
    ctx.reply.len_int(removed.unwrap_or(0));
    if removed.is_some() {
        record_metadata_change(ctx.ks, ctx.db, ctx.args.get(2), DELETE_CONSUMER);
    }
    Ok(Outcome::Done)
}

fn help(ctx: &mut Ctx<'_>) -> CmdResult {
    aikv_db::command::help(
        ctx.reply,
        "XGROUP",
        &[
            "CREATE <key> <groupname> <id|$> [option]",
            "    Create a group that starts after the given ID, or after the last entry ($). Options:",
            "    * MKSTREAM",
            "      Create an empty stream if the key does not exist.",
            "    * ENTRIESREAD entries_read",
            "      The number of entries the group has read (internal use).",
            "CREATECONSUMER <key> <groupname> <consumer>",
            "    Create a consumer in a group.",
            "DELCONSUMER <key> <groupname> <consumer>",
            "    Remove a consumer and its pending entries.",
            "DESTROY <key> <groupname>",
            "    Remove a group.",
            "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
            "    Set the last delivered ID of a group and, optionally, its entries-read counter.",
        ],
    );
    Ok(Outcome::Done)
}

// ---- XACK ----

fn xack(ctx: &mut Ctx<'_>) -> CmdResult {
    let (args, key) = (ctx.args, ctx.key(1));
    let mut entry = check_type(ctx.ks.read_mut(ctx.db, key), ValueType::Stream)?;
    let group = entry.as_deref_mut().and_then(|entry| stream::view_mut(entry).group_mut(args.get(2)));
    let Some(group) = group else {
        ctx.reply.int(0);
        return Ok(Outcome::Done);
    };
    let ids = (3..args.len()).map(|i| id::strict(args.get(i), 0)).collect::<Result<Vec<_>, _>>()?;
    let acked = ids.into_iter().filter(|id| group.acknowledge(*id).is_some()).count();
    drop(entry);
    ctx.ks.record_metadata_writes(ctx.db, key.bytes, acked);
    ctx.reply.len_int(acked);
    Ok(Outcome::Done)
}

// ---- XPENDING ----

/// The arguments of the extended form of XPENDING.
struct PendingQuery<'a> {
    min_idle_ms: i64,
    start: StreamId,
    end: StreamId,
    count: usize,
    consumer: Option<&'a [u8]>,
}

impl<'a> PendingQuery<'a> {
    fn parse(ctx: &Ctx<'a>) -> Result<PendingQuery<'a>, CmdError> {
        let args = ctx.args;
        if !(6..=9).contains(&args.len()) {
            return Err(error::SYNTAX);
        }
        let (mut at, mut min_idle_ms) = (3, 0);
        if is_keyword(args.get(3), "IDLE") {
            min_idle_ms = int(args.get(4))?;
            if args.len() < 8 {
                return Err(error::SYNTAX);
            }
            at += 2;
        }
        let count = int(args.get(at + 2))?.max(0) as usize;
        let (start, end) = (id::start(args.get(at))?, id::end(args.get(at + 1))?);
        Ok(PendingQuery { min_idle_ms, start, end, count, consumer: args.try_get(at + 3) })
    }
}

fn xpending(ctx: &mut Ctx<'_>) -> CmdResult {
    let query = match ctx.args.len() {
        3 => None,
        _ => Some(PendingQuery::parse(ctx)?),
    };
    let (key, name, now_ms) = (ctx.key(1), ctx.args.get(2), ctx.now_ms());
    let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::Stream)?;
    let group = entry.as_deref().and_then(|entry| stream::view(entry).group(name));
    let group = group.ok_or_else(|| no_group(key.bytes, name))?;
    let reply = &mut *ctx.reply;
    let Some(query) = query else {
        reply.array(4);
        reply.len_int(group.pending_len());
        let Some((first, last)) = group.pending_bounds() else {
            reply.null();
            reply.null();
            reply.null_array();
            return Ok(Outcome::Done);
        };
        id::reply(reply, first);
        id::reply(reply, last);
        let with_pending = || group.consumers().filter(|consumer| consumer.pending_len() > 0);
        reply.array(with_pending().count());
        for consumer in with_pending() {
            reply.array(2);
            reply.bulk(consumer.name());
            reply.bulk_int(consumer.pending_len() as i64);
        }
        return Ok(Outcome::Done);
    };
    reply_selection(reply, group, &query, now_ms);
    Ok(Outcome::Done)
}

fn reply_selection(reply: &mut Reply, group: &ConsumerGroup, query: &PendingQuery<'_>, now_ms: i64) {
    let reported_idle =
        |pending: &PendingEntry, idle: i64| if pending.consumer().is_some() { idle.max(0) } else { -1 };
    let select = |(id, pending): (StreamId, &PendingEntry)| {
        let idle = pending.idle_ms(now_ms);
        (query.min_idle_ms == 0 || idle >= query.min_idle_ms).then_some((
            id,
            *pending,
            reported_idle(pending, idle),
        ))
    };
    let consumer = match query.consumer.map(|name| group.find_consumer(name)) {
        None => None,
        Some(Some(consumer)) => Some(group.consumer(consumer)),
        Some(None) => return reply.array(0),
    };
    let entries: Vec<_> = match consumer {
        None => group
            .pending(query.start)
            .take_while(|(id, _)| *id <= query.end)
            .filter_map(select)
            .take(query.count)
            .collect(),
        Some(consumer) => consumer
            .pending(query.start)
            .take_while(|id| *id <= query.end)
            .filter_map(|id| select((id, group.get_pending(id)?)))
            .take(query.count)
            .collect(),
    };
    reply.array(entries.len());
    for (id, pending, idle_ms) in entries {
        reply.array(4);
        id::reply(reply, id);
        reply.bulk(group.owner(&pending));
        reply.int(idle_ms);
        reply.int(pending.deliveries as i64);
    }
}
