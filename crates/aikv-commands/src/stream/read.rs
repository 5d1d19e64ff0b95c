//! XREAD and XREADGROUP, with optional blocking.
//!
//! XREADGROUP advances the group and adds the delivered entries to the pending entries list. The command is
//! propagated as equivalent XCLAIM and XGROUP commands.

use super::group::{CREATE_CONSUMER, create_consumer_command, set_id_command};
use super::{STREAM, record_metadata_change, reply_claimed, reply_entry};
use super::{claim, id};
use aikv_db::budget::Exceeded;
use aikv_db::command::args::{int, is_keyword, timeout_in_ms};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::large_read::{ReadCtx, ReplyKind};
use aikv_db::command::spec::{BeginSearch, FindKeys, Flags, KeySpec, OnTimeout, Spec, access};
use aikv_db::command::{BlockOn, Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::keyspace::HashedKey;
use aikv_db::resp::reply::ReplyMark;
use aikv_db::resp::{Args, OwnedArgs, Proto, Reply};
use aikv_db::value::stream::{self, ConsumerId, DeliveryCountUpdate, Stream, StreamId};
use aikv_db::value::{Direction, Entry, ValueType};
use aikv_sys::alloc::headroom::{self, Pressure, Request};

/// Returns the key spec for the first half of the arguments after STREAMS. The second half holds the IDs.
const fn after_streams(from: i32) -> KeySpec {
    KeySpec {
        begin: BeginSearch::Keyword("STREAMS", from),
        find: FindKeys::Range { last: -1, step: 1, limit: 2 },
        access: access::RO | access::ACCESS,
        notes: "",
    }
}

const LIMITS_HISTORY: (&str, &str) = ("8.10.0", "Added the `MAXCOUNT` and `MAXSIZE` options.");

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "xread",
            arity: -4,
            flags: Flags::READONLY.with(Flags::BLOCKING).with(Flags::READS_PARTS),
            keys: &[after_streams(1)],
            summary: "Returns entries with IDs greater than the given ones from one or more streams. \
                Optionally blocks until an entry is available.",
            complexity: "O(N) with N being the number of entries returned.",
            usage: "[COUNT count] [MAXCOUNT count] [MAXSIZE bytes] [BLOCK milliseconds] STREAMS \
                    key [key ...] id [id ...]",
            history: &[LIMITS_HISTORY],
            on_timeout: OnTimeout::NullArray,
            get_keys: Some(keys),
            ..STREAM
        },
        |ctx| {
            let read = ReadArgs::parse(ctx.args, ctx.name, ReadCommand::Xread, ctx.now_ms())?;
            xread(ctx, &read)
        },
    ),
    (
        Spec {
            name: "xreadgroup",
            arity: -7,
            flags: Flags::WRITE.with(Flags::BLOCKING).with(Flags::READS_PARTS),
            keys: &[after_streams(4)],
            summary: "Returns new or pending entries from one or more streams for a consumer in a group. \
                Optionally blocks until an entry is available.",
            complexity: "O(N) with N being the number of entries returned.",
            usage: "GROUP group consumer [COUNT count] [MAXCOUNT count] [MAXSIZE bytes] [BLOCK milliseconds] \
                    [CLAIM min-idle-time] [NOACK] STREAMS key [key ...] id [id ...]",
            history: &[("8.4.0", "Added the `CLAIM` option."), LIMITS_HISTORY],
            on_timeout: OnTimeout::NullArray,
            get_keys: Some(keys),
            ..STREAM
        },
        |ctx| {
            let read = ReadArgs::parse(ctx.args, ctx.name, ReadCommand::Xreadgroup, ctx.now_ms())?;
            xreadgroup(ctx, &read)
        },
    ),
];

const GROUP_IN_XREAD: CmdError =
    CmdError::new("ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.");
const NOACK_IN_XREAD: CmdError =
    CmdError::new("ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.");
const CLAIM_IN_XREAD: CmdError =
    CmdError::new("ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.");
const IDLE_NOT_INTEGER: CmdError = CmdError::new("ERR min-idle-time is not an integer or out of range");
const IDLE_NEGATIVE: CmdError = CmdError::new("ERR min-idle-time must be a positive integer");
const BAD_MAXCOUNT: CmdError = CmdError::new("ERR MAXCOUNT must be a positive integer");
const BAD_MAXSIZE: CmdError = CmdError::new("ERR MAXSIZE must be a positive integer");
const MAXCOUNT_BELOW: CmdError = CmdError::new("ERR MAXCOUNT must be greater than or equal to COUNT");
const NO_GROUP_OPTION: CmdError = CmdError::new("ERR Missing GROUP option for XREADGROUP");
const DOLLAR_IN_GROUP: CmdError = CmdError::new(
    "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this \
     consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return \
     an empty result set.",
);
const PLUS_IN_GROUP: CmdError = CmdError::new(
    "ERR The + ID is meaningless in the context of XREADGROUP: you want to read the history of this \
     consumer by specifying a proper ID, or use the > ID to get new messages. The + ID would just return \
     an empty result set.",
);
const GREATER_IN_XREAD: CmdError = CmdError::new(
    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
);

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadCommand {
    Xread,
    Xreadgroup,
}

/// The parsed arguments of XREAD and XREADGROUP.
struct ReadArgs<'a> {
    /// The group name and the consumer name.
    group: Option<(&'a [u8], &'a [u8])>,
    /// Maximum number of entries per stream, or 0 for no limit.
    count: usize,
    max: ReplyLimits,
    /// The CLAIM option: minimum idle time of the pending entries to claim.
    claim_ms: Option<i64>,
    block_ms: Option<i64>,
    noack: bool,
    /// Index of the first key.
    first: usize,
    /// Number of keys, which equals the number of IDs after them.
    streams: usize,
}

impl<'a> ReadArgs<'a> {
    fn parse(
        args: Args<'a>,
        name: &str,
        command: ReadCommand,
        now_ms: i64,
    ) -> Result<ReadArgs<'a>, CmdError> {
        let mut read = ReadArgs {
            group: None,
            count: 0,
            max: ReplyLimits::default(),
            claim_ms: None,
            block_ms: None,
            noack: false,
            first: 0,
            streams: 0,
        };
        let mut at = 1;
        while at < args.len() {
            let (arg, remaining) = (args.get(at), args.len() - 1 - at);
            if is_keyword(arg, "BLOCK") && remaining >= 1 {
                at += 1;
                read.block_ms = Some(timeout_in_ms(args.get(at), now_ms)?);
            } else if is_keyword(arg, "COUNT") && remaining >= 1 {
                at += 1;
                read.count = int(args.get(at))?.max(0) as usize;
            } else if is_keyword(arg, "MAXCOUNT") && remaining >= 1 {
                at += 1;
                read.max.entries = Some(positive(args.get(at), BAD_MAXCOUNT)?);
            } else if is_keyword(arg, "MAXSIZE") && remaining >= 1 {
                at += 1;
                read.max.bytes = Some(positive(args.get(at), BAD_MAXSIZE)?);
            } else if is_keyword(arg, "CLAIM") && remaining >= 1 {
                at += 1;
                read.claim_ms = Some(claim_ms(args.get(at), command)?);
            } else if is_keyword(arg, "STREAMS") && remaining >= 1 {
                read.first = at + 1;
                if remaining % 2 != 0 {
                    return Err(unbalanced(name, command));
                }
                read.streams = remaining / 2;
                break;
            } else if is_keyword(arg, "GROUP") && remaining >= 2 {
                if command == ReadCommand::Xread {
                    return Err(GROUP_IN_XREAD);
                }
                read.group = Some((args.get(at + 1), args.get(at + 2)));
                at += 2;
            } else if is_keyword(arg, "NOACK") {
                if command == ReadCommand::Xread {
                    return Err(NOACK_IN_XREAD);
                }
                read.noack = true;
            } else {
                return Err(error::SYNTAX);
            }
            at += 1;
        }
        match read.first {
            0 => Err(error::SYNTAX),
            _ if command == ReadCommand::Xreadgroup && read.group.is_none() => Err(NO_GROUP_OPTION),
            _ if read.max.entries.is_some_and(|max| max < read.count) => Err(MAXCOUNT_BELOW),
            _ => Ok(read),
        }
    }

    /// Returns the index of the ID that belongs to the key at index `at`.
    fn id_at(&self, at: usize) -> usize {
        at + self.streams
    }

    fn keys(&self) -> std::ops::Range<usize> {
        self.first..self.first + self.streams
    }

    /// Blocks on the keys or, without the BLOCK option, replies with a null array. `args` replaces the
    /// arguments when the command is retried.
    fn block_or_reply_null(
        &self,
        ctx: &mut Ctx<'_>,
        wake_type: Option<ValueType>,
        args: Option<Box<OwnedArgs>>,
        retry_after_ms: Option<i64>,
    ) -> CmdResult {
        let Some(timeout_ms) = self.block_ms else {
            ctx.reply.null_array();
            return Ok(Outcome::Done);
        };
        let keys = self.keys().map(|at| ctx.args.get(at).to_vec()).collect();
        Ok(Outcome::Block(Box::new(BlockOn { keys, kind: wake_type, timeout_ms, args, retry_after_ms })))
    }
}

/// The MAXCOUNT and MAXSIZE options, which limit the reply across all streams.
#[derive(Clone, Copy, Default)]
struct ReplyLimits {
    entries: Option<usize>,
    bytes: Option<usize>,
}

/// Tracks the size of a reply against its limits.
struct ReplySize {
    max: ReplyLimits,
    start: ReplyMark,
    entries: usize,
}

impl ReplySize {
    /// Returns true if a limit has been reached. The first entry is always allowed.
    fn is_full(&self, reply: &Reply) -> bool {
        self.entries > 0
            && (reply.is_full()
                || self.max.entries.is_some_and(|max| self.entries >= max)
                || self.max.bytes.is_some_and(|max| reply.bytes_since(self.start) >= max))
    }

    /// Returns how many entries to read from a stream in the next batch. `count` is the limit per stream, or
    /// 0 for no limit. `returned` is the number of entries already returned from this stream.
    fn next_batch_size(&self, count: usize, returned: usize) -> usize {
        let requested = if count == 0 { usize::MAX } else { count - returned };
        let left = self.max.entries.map_or(usize::MAX, |max| max - self.entries);
        // The size of an entry is known only after writing it, so MAXSIZE reads one entry at a time.
        if self.max.bytes.is_some() { 1 } else { requested.min(left) }
    }
}

fn positive(bytes: &[u8], error: CmdError) -> Result<usize, CmdError> {
    usize::try_from(int(bytes)?).ok().filter(|n| *n > 0).ok_or(error)
}

fn claim_ms(bytes: &[u8], command: ReadCommand) -> Result<i64, CmdError> {
    if command == ReadCommand::Xread {
        return Err(CLAIM_IN_XREAD);
    }
    int(bytes).map_err(|_| IDLE_NOT_INTEGER).and_then(|ms| if ms < 0 { Err(IDLE_NEGATIVE) } else { Ok(ms) })
}

fn unbalanced(name: &str, command: ReadCommand) -> CmdError {
    let choices = if command == ReadCommand::Xreadgroup { "ID or '>'" } else { "ID, '+', or '$'" };
    CmdError::text(format!(
        "ERR Unbalanced '{name}' list of streams: for each stream key an {choices} must be specified."
    ))
}

/// Finds the keys by parsing the arguments. A keyword search would fail for a group named `STREAMS`.
fn keys(args: &Args<'_>, out: &mut Vec<(usize, u32)>) -> bool {
    let read = ReadArgs::parse(*args, "", ReadCommand::Xreadgroup, 0).or_else(|error| match error {
        error if error == NO_GROUP_OPTION => ReadArgs::parse(*args, "", ReadCommand::Xread, 0),
        error => Err(error),
    });
    let Ok(read) = read else { return false };
    out.extend(read.keys().map(|at| (at, access::RO | access::ACCESS)));
    true
}

/// Writes the top-level header of the reply.
fn reply_streams(reply: &mut Reply, streams: usize) {
    match reply.proto {
        Proto::Resp2 => reply.array(streams),
        Proto::Resp3 => reply.map(streams),
    }
}

/// Writes the key that precedes the entries of a stream.
fn reply_key(reply: &mut Reply, key: &[u8]) {
    if reply.proto == Proto::Resp2 {
        reply.array(2);
    }
    reply.bulk(key);
}

// ---- XREAD ----

fn xread(ctx: &mut Ctx<'_>, read: &ReadArgs<'_>) -> CmdResult {
    let mut last_seen_ids = Vec::with_capacity(read.streams);
    let mut starts = Vec::new();
    for (position, at) in read.keys().enumerate() {
        let found = check_type(ctx.ks.read(ctx.db, ctx.key(at)), ValueType::Stream)?;
        let stream = found.as_ref().map(|entry| stream::view(entry));
        let last = stream.map_or(StreamId::MIN, |stream| stream.meta().last_id);
        let newest = stream.and_then(Stream::last_entry_id);
        let last_seen = match ctx.args.get(read.id_at(at)) {
            b"$" => last,
            b"+" => newest.map_or(last, |newest| newest.prev().unwrap_or(StreamId::MIN)),
            b">" => return Err(GREATER_IN_XREAD),
            id => id::strict(id, 0)?,
        };
        if let (Some(id), Some(newest)) = (last_seen.next(), newest)
            && id <= newest
        {
            starts.push(ReadStart { position, id });
        }
        last_seen_ids.push(last_seen);
    }
    if !starts.is_empty() {
        return reply_new_entries(ctx, read, &starts);
    }
    let retry_argv = retry_args(ctx.args, read, &last_seen_ids);
    read.block_or_reply_null(ctx, Some(ValueType::Stream), retry_argv, None)
}

/// A stream that has entries from `id` on.
#[derive(Clone, Copy)]
struct ReadStart {
    /// The position of the stream among the keys of the command.
    position: usize,
    id: StreamId,
}

impl ReadStart {
    fn stream<'a>(self, values: &[Option<&'a Entry>]) -> &'a Stream {
        stream::view(values[self.position].expect("a stream with entries exists"))
    }
}

/// The reply of an XREAD that has found entries. It borrows nothing, because another thread writes a large
/// reply.
struct NewEntries {
    starts: Vec<ReadStart>,
    first_key_at: usize,
    /// The limit for each stream, or 0 for none.
    count: usize,
    max: ReplyLimits,
}

impl NewEntries {
    fn write(&self, ReadCtx { values, args, reply, .. }: ReadCtx<'_>) {
        let mut size = ReplySize { max: self.max, start: reply.mark(), entries: 0 };
        let mut served = 0;
        for start in &self.starts {
            if size.is_full(reply) {
                break;
            }
            served += 1;
            reply_key(reply, args.get(self.first_key_at + start.position));
            reply_entries_from(reply, start.stream(values), start.id, self.count, &mut size);
        }
        reply.insert_header(size.start, |reply| reply_streams(reply, served));
    }
}

fn reply_new_entries(ctx: &mut Ctx<'_>, read: &ReadArgs<'_>, starts: &[ReadStart]) -> CmdResult {
    let ReadArgs { count, max, first, .. } = *read;
    let ks = &*ctx.ks;
    let stored = Vec::from_iter(read.keys().map(|at| ks.peek(ctx.db, ctx.key(at))));
    let values = Vec::from_iter(stored.iter().map(Option::as_deref));
    // The reply is large if the options allow `limit` entries of one stream, and a stream has that many.
    let allowed_entries = ReplySize { max, start: ctx.reply.mark(), entries: 0 }.next_batch_size(count, 0);
    let is_large = |limit| {
        allowed_entries >= limit
            && starts.iter().any(|start| start.stream(&values).spans(start.id, StreamId::MAX, limit))
    };
    let entries = NewEntries { starts: starts.to_vec(), first_key_at: first, count, max };
    ctx.inline_limit().reply_from(&values, ReplyKind::Map, ctx.reply, is_large, move |read| {
        entries.write(read);
        Ok(())
    })
}

/// Writes the array of one stream. A `count` of 0 sets no limit.
fn reply_entries_from(reply: &mut Reply, stream: &Stream, id: StreamId, count: usize, size: &mut ReplySize) {
    let (mark, mut found) = (reply.mark(), 0);
    let mut items = stream.range(id, StreamId::MAX, Direction::Forward);
    while (count == 0 || found < count) && !size.is_full(reply) {
        let Some(item) = items.next() else { break };
        reply_entry(reply, &item);
        found += 1;
        size.entries += 1;
    }
    reply.insert_header(mark, |reply| reply.array(found));
}

/// Returns the arguments for retrying a blocked XREAD, with each `$` replaced by the current last ID. If `$`
/// were kept, the retry would resolve it to a later ID and miss the new entries.
fn retry_args(args: Args<'_>, read: &ReadArgs<'_>, last_seen_ids: &[StreamId]) -> Option<Box<OwnedArgs>> {
    let ids = read.first + read.streams;
    if read.block_ms.is_none() || !(ids..args.len()).any(|at| args.get(at) == b"$") {
        return None;
    }
    let mut out = OwnedArgs::default();
    for at in 0..args.len() {
        match at.checked_sub(ids) {
            Some(i) if args.get(at) == b"$" => out.push(&last_seen_ids[i].text()),
            _ => out.push_from(&args, at),
        }
    }
    Some(Box::new(out))
}

// ---- XREADGROUP ----

/// The entries that XREADGROUP requests from one stream.
#[derive(Clone, Copy)]
enum ReadFrom {
    /// Entries not yet delivered to the group (`>`).
    New,
    /// The consumer's pending entries after this ID.
    After(StreamId),
}

fn no_group(key: &[u8], group: &[u8]) -> CmdError {
    let text = super::group::no_group(key, group);
    CmdError::text([text.as_bytes(), b" in XREADGROUP with GROUP option"].concat())
}

fn xreadgroup(ctx: &mut Ctx<'_>, read: &ReadArgs<'_>) -> CmdResult {
    let (group, consumer) = read.group.ok_or(NO_GROUP_OPTION)?;
    let mut read_from = Vec::with_capacity(read.streams);
    for at in read.keys() {
        let key = ctx.key(at);
        let found = check_type(ctx.ks.read(ctx.db, key), ValueType::Stream)?;
        if found.is_none_or(|entry| stream::view(&entry).group(group).is_none()) {
            return Err(no_group(key.bytes, group));
        }
        read_from.push(match ctx.args.get(read.id_at(at)) {
            b"$" => return Err(DOLLAR_IN_GROUP),
            b"+" => return Err(PLUS_IN_GROUP),
            b">" => ReadFrom::New,
            id => match id::strict(id, 0)? {
                StreamId::MAX => ReadFrom::New,
                id => ReadFrom::After(id),
            },
        });
    }
    reserve_deliveries(ctx, read, &read_from)?;
    let mark = ctx.reply.mark();
    let mut served = 0;
    let mut group_read = GroupRead {
        read,
        group,
        consumer,
        size: ReplySize { max: read.max, start: mark, entries: 0 },
        commands: ctx.is_propagating().then(Vec::new),
        retry_after_ms: None,
    };
    for (at, read_from) in read.keys().zip(read_from) {
        if group_read.size.is_full(ctx.reply) {
            break;
        }
        let key = ctx.key(at);
        served += usize::from(group_read.read_stream(ctx, key, read_from));
    }
    // Propagate only the collected commands, never XREADGROUP itself.
    ctx.propagate = match group_read.commands {
        Some(commands) if !commands.is_empty() => Propagate::AlwaysAs(commands),
        _ => Propagate::Never,
    };
    if served > 0 {
        ctx.reply.insert_header(mark, |reply| reply_streams(reply, served));
        return Ok(Outcome::Done);
    }
    // Wake on any write to the key, whatever type the key then has. Replacing the stream with a value of
    // another type deletes the group, and the blocked client must then get an error.
    read.block_or_reply_null(ctx, None, None, group_read.retry_after_ms)
}

/// Checks that the request budget has enough memory for the pending entries that an XREADGROUP would add and
/// for the commands that it would propagate.
fn reserve_deliveries(ctx: &Ctx<'_>, read: &ReadArgs<'_>, read_from: &[ReadFrom]) -> Result<(), CmdError> {
    let (group_name, consumer) = read.group.ok_or(NO_GROUP_OPTION)?;
    // If a key is listed several times, each occurrence can return the same pending entries again.
    let mut bytes = ctx.charge_repeated_keys(read.keys())? * REPLY_BYTES_PER_STORED_BYTE;
    let count = if read.count == 0 { usize::MAX } else { read.count };
    // MAXSIZE also bounds the number of entries, because each entry takes more than one byte.
    let count = [read.max.entries, read.max.bytes].into_iter().flatten().fold(count, usize::min);
    for (at, from) in read.keys().zip(read_from) {
        let key = ctx.key(at);
        let Some(entry) = ctx.ks.peek(ctx.db, key) else { continue };
        let stream = stream::view(&entry);
        let Some(group) = stream.group(group_name) else { continue };
        let claim_bytes = ctx.propagation_bytes(key.bytes.len() + group_name.len() + consumer.len());
        let owner = group.find_consumer(consumer).map(|id| group.consumer(id));
        if let ReadFrom::After(after) = from {
            // Rereading adds no pending entry, but propagates the new delivery count of each.
            let ids = owner.zip(after.next()).map(|(owner, start)| owner.pending(start).take(count));
            bytes += ids.map_or(0, Iterator::count) * claim_bytes;
            continue;
        }
        let bytes_each = PENDING_ENTRY_BYTES + claim_bytes;
        let mut entries = count.min(stream.len() as usize);
        // So far, `entries` is only an upper bound. An exact count needs a scan, so compute it only if the
        // upper bound would use a large part of the budget.
        if entries * bytes_each > ctx.budget.bytes_left() / (2 * read.streams) {
            let start = group.last_id.next().filter(|_| !read.noack);
            let new = start.map(|start| stream.range(start, StreamId::MAX, Direction::Forward).take(count));
            let idle = read.claim_ms.map_or(0, |min_ms| group.count_idle(min_ms, ctx.now_ms()));
            entries = count.min(new.map_or(0, Iterator::count) + idle);
        }
        bytes += entries * bytes_each;
        let pending = owner.map_or(0, |owner| owner.pending_len());
        let is_large = pending > MAX_GUARANTEED_PENDING && headroom::pressure() != Pressure::Off;
        if is_large && !Request::running().can_allocate(bytes) {
            ctx.budget.exceed(Exceeded::Memory)?;
        }
    }
    Ok(ctx.budget.reserve(bytes)?)
}

/// A consumer with more pending entries gets new ones only from free memory. Small requests are otherwise
/// never refused, so one that never acknowledges would grow until the kernel kills the server.
const MAX_GUARANTEED_PENDING: usize = 1000;
/// Approximate memory of one pending entry, which is listed both in its group and in its consumer.
const PENDING_ENTRY_BYTES: usize = 64;
/// Estimated bytes of reply per byte of a stored stream. A reply spells out the IDs and field names that the
/// stream stores compactly.
const REPLY_BYTES_PER_STORED_BYTE: usize = 8;

/// Minimum delay before a blocked XREADGROUP with CLAIM checks for idle entries again. The command has to
/// poll, because entries delivered to other consumers become claimable without any write to the key.
const MIN_CLAIM_RETRY_MS: i64 = 100;

/// The state of one XREADGROUP call.
struct GroupRead<'a> {
    read: &'a ReadArgs<'a>,
    group: &'a [u8],
    consumer: &'a [u8],
    size: ReplySize,
    /// The commands to propagate, or `None` if there is no AOF, replica or other receiver for them.
    commands: Option<Vec<OwnedArgs>>,
    /// Milliseconds until an entry may become claimable. `None` without the CLAIM option.
    retry_after_ms: Option<i64>,
}

impl GroupRead<'_> {
    /// Reads from one stream. Returns true if the stream was added to the reply.
    fn read_stream(&mut self, ctx: &mut Ctx<'_>, key: HashedKey<'_>, read_from: ReadFrom) -> bool {
        let now_ms = ctx.now_ms();
        let mut entry = ctx.ks.write(ctx.db, key).expect("the key was checked above");
        let stream = stream::view_mut(&mut entry);
        let last = stream.last_entry_id();
        let group = stream.group_mut(self.group).expect("the group was checked above");
        let has_new_entries = last.is_some_and(|last| last > group.last_id);
        let (consumer, is_new) = claim::touch_consumer(group, self.consumer, now_ms);
        let (mut claimed, mut delivered) = (0, 0);
        let mark = ctx.reply.mark();
        let served = match read_from {
            ReadFrom::New => {
                reply_key(ctx.reply, key.bytes);
                let inner = ctx.reply.mark();
                claimed = self.claim(ctx.reply, stream, key.bytes, consumer, now_ms);
                if has_new_entries {
                    delivered = self.deliver(ctx.reply, stream, key.bytes, consumer, claimed, now_ms);
                }
                let found = claimed + delivered;
                match found {
                    0 => ctx.reply.rewind(mark),
                    _ => ctx.reply.insert_header(inner, |reply| reply.array(found)),
                }
                found > 0
            }
            ReadFrom::After(after) => {
                reply_key(ctx.reply, key.bytes);
                let start = after.next().expect("the maximum ID was mapped to a read of new entries");
                self.reply_pending(ctx.reply, stream, key.bytes, consumer, start, now_ms);
                true
            }
        };
        // On replay, XCLAIM creates the consumer that it names. If no XCLAIM is propagated for this consumer,
        // the creation must be propagated separately.
        let has_claims = claimed > 0 || (delivered > 0 && !self.read.noack);
        if let Some(commands) = self.commands.as_mut().filter(|_| is_new && !has_claims) {
            commands.push(create_consumer_command(key.bytes, self.group, self.consumer));
        }
        if let Some(commands) = self.commands.as_mut().filter(|_| delivered > 0) {
            let group = stream.group(self.group).expect("the group was checked above");
            commands.push(set_id_command(key.bytes, group));
        }
        drop(entry);
        if is_new {
            record_metadata_change(ctx.ks, ctx.db, key.bytes, CREATE_CONSUMER);
        }
        // As in Redis, rereading pending entries does not increment the dirty counter.
        ctx.ks.record_metadata_writes(ctx.db, key.bytes, usize::from(claimed + delivered > 0));
        served
    }

    /// Implements the CLAIM option: transfers idle pending entries to the consumer. Returns how many were
    /// claimed.
    fn claim(
        &mut self,
        reply: &mut Reply,
        stream: &mut Stream,
        key: &[u8],
        consumer: ConsumerId,
        now_ms: i64,
    ) -> usize {
        let Some(min_ms) = self.read.claim_ms else { return 0 };
        let batch_size = match self.read.count {
            0 => usize::MAX,
            count => count,
        };
        let batch_size =
            batch_size.min(self.size.max.entries.map_or(usize::MAX, |max| max - self.size.entries));
        let (idle, left_ms) = stream.idle_pending_ids(self.group, min_ms, now_ms, batch_size);
        let left_ms = left_ms.unwrap_or(min_ms).max(MIN_CLAIM_RETRY_MS);
        self.retry_after_ms = Some(self.retry_after_ms.map_or(left_ms, |old| old.min(left_ms)));
        let mut claimed = 0;
        for id in idle {
            if self.size.is_full(reply) {
                break;
            }
            let group = stream.group_mut(self.group).expect("the group was checked above");
            let old = *group.get_pending(id).expect("an idle entry is pending");
            let new = group.claim(id, consumer, now_ms, DeliveryCountUpdate::Increment, now_ms);
            if let Some(commands) = &mut self.commands {
                commands.push(claim::claim_command(key, group, &id.text(), &new));
            }
            let item = stream.get(id).expect("an idle entry is in the stream");
            let idle_ms = now_ms.saturating_sub(old.delivered_ms()).max(0);
            reply_claimed(reply, &item, idle_ms, old.deliveries as i64);
            self.size.entries += 1;
            claimed += 1;
        }
        claimed
    }

    /// Delivers new entries and returns how many. `claimed` is the number of entries that CLAIM has already
    /// returned from this stream. Those entries count toward COUNT.
    fn deliver(
        &mut self,
        reply: &mut Reply,
        stream: &mut Stream,
        key: &[u8],
        consumer: ConsumerId,
        claimed: usize,
        now_ms: i64,
    ) -> usize {
        let (noack, claims) = (self.read.noack, self.read.claim_ms.is_some());
        let owner = (!noack).then_some(consumer);
        let mut delivered = 0;
        let commands = &mut self.commands;
        while !self.size.is_full(reply) && (self.read.count == 0 || claimed + delivered < self.read.count) {
            let batch_size = self.size.next_batch_size(self.read.count, claimed + delivered);
            let (before, count) = (delivered, if batch_size == usize::MAX { 0 } else { batch_size });
            stream.deliver(self.group, owner, count, now_ms, &mut |item, group| {
                if claims {
                    reply_claimed(reply, item, 0, 0);
                } else {
                    reply_entry(reply, item);
                }
                delivered += 1;
                if let (Some(commands), false) = (&mut *commands, noack)
                    && let Some(pending) = group.get_pending(item.id)
                {
                    commands.push(claim::claim_command(key, group, &item.id.text(), pending));
                }
            });
            self.size.entries += delivered - before;
            if delivered == before {
                break;
            }
        }
        delivered
    }

    /// Writes the consumer's pending entries from `start` on. An entry that was deleted from the stream has
    /// null instead of its fields.
    fn reply_pending(
        &mut self,
        reply: &mut Reply,
        stream: &mut Stream,
        key: &[u8],
        consumer: ConsumerId,
        start: StreamId,
        now_ms: i64,
    ) {
        let mark = reply.mark();
        let (mut found, mut from) = (0, Some(start));
        let mut redelivered = Vec::new();
        while let Some(start) = from.take().filter(|_| !self.size.is_full(reply)) {
            let batch_size = self.size.next_batch_size(self.read.count, found);
            let (before, count) = (found, if batch_size == usize::MAX { 0 } else { batch_size });
            stream.redeliver(self.group, consumer, start, count, now_ms, &mut |id, item| {
                found += 1;
                from = id.next();
                if item.is_some() && self.commands.is_some() {
                    redelivered.push(id);
                }
                match item {
                    Some(item) => reply_entry(reply, &item),
                    None => {
                        reply.array(2);
                        id::reply(reply, id);
                        reply.null_array();
                    }
                }
            });
            self.size.entries += found - before;
            if found == self.read.count || count == 0 {
                break;
            }
        }
        reply.insert_header(mark, |reply| reply.array(found));
        // Propagate the new delivery count. Consumers use it to detect poison messages, so it must survive a
        // restart or a failover.
        if let (Some(commands), Some(group)) = (&mut self.commands, stream.group(self.group)) {
            let claim =
                |id: StreamId| Some(claim::claim_command(key, group, &id.text(), group.get_pending(id)?));
            commands.extend(redelivered.into_iter().filter_map(claim));
        }
    }
}
