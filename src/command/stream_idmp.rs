//! Messages that producers may send again (IDMP): XCFGSET, XIDMPRECORD, and what XADD asks. An entry that was
//! added for a producer propagates as a plain XADD, and an XIDMPRECORD beside it: a server that does not know
//! the latter has the entry all the same.

use super::args::{Cursor, int};
use super::error::{self, CmdError, CmdResult};
use super::spec::{Flags, Spec, access, key};
use super::stream::{STREAM, WRITES_FAST};
use super::{Ctx, DataFn, Outcome, of_kind, stream_id};
use crate::config::Config;
use crate::resp::{Args, OwnedArgs};
use crate::value::Kind;
use crate::value::stream::{self, Id, Idmp, Memory, Stream};
use std::borrow::Cow;
use xxhash_rust::xxh3::xxh3_128;

/// The rows.
pub const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "xcfgset",
            arity: -2,
            flags: WRITES_FAST,
            keys: &[key(1, access::RW | access::UPDATE)],
            since: "8.6.0",
            summary: "Sets for how long, and how many of, the messages of its producers a stream remembers.",
            complexity: "O(N) for N messages that are forgotten.",
            usage: "key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]",
            ..STREAM
        },
        xcfgset,
    ),
    (
        Spec {
            name: "xidmprecord",
            arity: 5,
            flags: WRITES_FAST.with(Flags::DENYOOM),
            keys: &[key(1, access::RW | access::UPDATE)],
            since: "8.6.2",
            summary: "Remembers which entry a producer's message became; an internal command of replication.",
            usage: "key producer-id idempotent-id stream-id",
            ..STREAM
        },
        xidmprecord,
    ),
];

const SECONDS_MAX: i64 = 86_400;
const MESSAGES_MAX: i64 = 10_000;

// ---- what XADD asks ----

const TWICE: CmdError = CmdError::new("ERR syntax error, IDMP/IDMPAUTO specified multiple times");
const NO_PRODUCER: CmdError = CmdError::new("ERR syntax error, IDMP requires a non-empty producer ID");
const NO_AUTO_PRODUCER: CmdError =
    CmdError::new("ERR syntax error, IDMPAUTO requires a non-empty producer ID");
const NO_MESSAGE: CmdError = CmdError::new("ERR syntax error, IDMP requires a non-empty idempotent ID");
/// Producers cannot choose the IDs of their entries.
pub(super) const ID_GIVEN: CmdError =
    CmdError::new("ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs");

/// The producer of a message, and its name for the message.
#[derive(Clone, Copy)]
pub(super) struct Message<'a> {
    pub producer: &'a [u8],
    /// None: it is told by its content.
    name: Option<&'a [u8]>,
}

impl<'a> Message<'a> {
    /// Takes `IDMP producer message` or `IDMPAUTO producer`, if that is what comes. `old` is one that came
    /// before.
    pub fn take(cursor: &mut Cursor<'a>, old: Option<Message<'a>>) -> Result<Option<Message<'a>>, CmdError> {
        let auto = cursor.left() > 1 && cursor.word("IDMPAUTO");
        if !(auto || cursor.left() > 2 && cursor.word("IDMP")) {
            return Ok(None);
        }
        if old.is_some() {
            return Err(TWICE);
        }
        let producer = cursor.take()?;
        if producer.is_empty() {
            return Err(if auto { NO_AUTO_PRODUCER } else { NO_PRODUCER });
        }
        let name = if auto { None } else { Some(cursor.take()?) };
        if name.is_some_and(<[u8]>::is_empty) {
            Err(NO_MESSAGE)
        } else {
            Ok(Some(Message { producer, name }))
        }
    }

    /// The message's name: the given one, or a hash of fields and values in any order, as Redis makes it.
    pub fn name(&self, args: Args<'_>, first: usize) -> Cow<'a, [u8]> {
        if let Some(name) = self.name {
            return Cow::Borrowed(name);
        }
        let (mut sums, mut mixes) = ([0u64; 2], [0u64; 2]);
        let mut pair = Vec::new();
        for at in (first..args.len()).step_by(2) {
            pair.clear();
            pair.extend_from_slice(args.get(at));
            pair.extend_from_slice(&(args.get(at).len() as u64).to_le_bytes());
            pair.extend_from_slice(args.get(at + 1));
            let hash = xxh3_128(&pair);
            for (i, half) in [hash as u64, (hash >> 64) as u64].into_iter().enumerate() {
                sums[i] = sums[i].wrapping_add(half);
                mixes[i] ^= half;
            }
        }
        let halves = [sums[0] ^ mixes[1].rotate_left(1), sums[1] ^ mixes[0].rotate_left(1)];
        Cow::Owned(halves.iter().flat_map(|half| half.to_le_bytes()).collect())
    }
}

/// What a new stream remembers of its producers.
pub(super) fn memory(config: &Config) -> Memory {
    Memory { seconds: config.stream_idmp_duration, messages: config.stream_idmp_maxsize }
}

/// What a stream remembers, made if it has had no producers.
pub(super) fn idmp<'a>(stream: &'a mut Stream, config: &Config) -> &'a mut Idmp {
    stream.idmp.get_or_insert_with(|| Box::new(Idmp::new(memory(config))))
}

/// How a stream remembers, or would.
pub(super) fn memory_of(stream: &Stream, config: &Config) -> Memory {
    stream.idmp.as_ref().map_or_else(|| memory(config), |idmp| idmp.memory)
}

/// What gives a stream elsewhere the same memory.
pub(super) fn memory_effect(key: &[u8], memory: Memory) -> OwnedArgs {
    let (mut seconds, mut messages) = (itoa::Buffer::new(), itoa::Buffer::new());
    let (seconds, messages) = (seconds.format(memory.seconds), messages.format(memory.messages));
    let words: [&[u8]; 6] =
        [b"XCFGSET", key, b"IDMP-DURATION", seconds.as_bytes(), b"IDMP-MAXSIZE", messages.as_bytes()];
    OwnedArgs::from_slices(&words)
}

/// What repeats that a message was remembered.
pub(super) fn record_effect(key: &[u8], producer: &[u8], message: &[u8], id: Id) -> OwnedArgs {
    OwnedArgs::from_slices(&[b"XIDMPRECORD", key, producer, message, &id.text()])
}

// ---- XCFGSET ----

const NOTHING: CmdError = CmdError::new("ERR At least one parameter must be specified");
const SECONDS_TWICE: CmdError = CmdError::new("ERR IDMP-DURATION specified multiple times");
const MESSAGES_TWICE: CmdError = CmdError::new("ERR IDMP-MAXSIZE specified multiple times");
const BAD_SECONDS: CmdError = CmdError::new("ERR IDMP-DURATION must be between 1 and 86400 seconds");
const BAD_MESSAGES: CmdError = CmdError::new("ERR IDMP-MAXSIZE must be between 1 and 10000 entries");

fn xcfgset(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, config) = (ctx.key(1), ctx.config);
    let mut entry = of_kind(ctx.ks.write(ctx.db, key), Kind::Stream)?.ok_or(error::NO_SUCH_KEY)?;
    let stream = stream::view_mut(&mut entry);
    let (mut seconds, mut messages) = (None, None);
    let mut cursor = Cursor::new(ctx.args, 2);
    while !cursor.is_done() {
        let more = cursor.left() > 1;
        let (place, max, twice, bad) = if more && cursor.word("IDMP-DURATION") {
            (&mut seconds, SECONDS_MAX, SECONDS_TWICE, BAD_SECONDS)
        } else if more && cursor.word("IDMP-MAXSIZE") {
            (&mut messages, MESSAGES_MAX, MESSAGES_TWICE, BAD_MESSAGES)
        } else {
            return Err(error::SYNTAX);
        };
        if place.is_some() {
            return Err(twice);
        }
        *place = Some(int(cursor.take()?)?).filter(|n| (1..=max).contains(n));
        if place.is_none() {
            return Err(bad);
        }
    }
    if seconds.is_none() && messages.is_none() {
        return Err(NOTHING);
    }
    let old = memory_of(stream, config);
    let new = Memory {
        seconds: seconds.map_or(old.seconds, |n| n as u64),
        messages: messages.map_or(old.messages, |n| n as u64),
    };
    // Others may remember otherwise by themselves.
    let changes = new != old || stream.idmp.is_none();
    if changes {
        let idmp = idmp(stream, config);
        idmp.memory = new;
        idmp.clear();
    }
    drop(entry);
    ctx.ks.changed_aside(ctx.db, ctx.args.get(1), usize::from(changes));
    ctx.reply.ok();
    Ok(Outcome::Done)
}

// ---- XIDMPRECORD ----

const EMPTY_PRODUCER: CmdError = CmdError::new("ERR producer ID must be non-empty");
const EMPTY_MESSAGE: CmdError = CmdError::new("ERR idempotent ID must be non-empty");
const NO_ENTRY: CmdError = CmdError::new("ERR No such message in stream");
const OTHER_ENTRY: CmdError =
    CmdError::new("ERR IID already exists for this producer with a different stream ID");

fn xidmprecord(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, config, now_ms, from_log) = (ctx.key(1), ctx.config, ctx.now_ms(), ctx.from_log);
    let (producer, message) = (ctx.args.get(2), ctx.args.get(3));
    let id = stream_id::strict(ctx.args.get(4), 0)?;
    if producer.is_empty() {
        return Err(EMPTY_PRODUCER);
    }
    if message.is_empty() {
        return Err(EMPTY_MESSAGE);
    }
    let mut entry = of_kind(ctx.ks.write(ctx.db, key), Kind::Stream)?.ok_or(error::NO_SUCH_KEY)?;
    let stream = stream::view_mut(&mut entry);
    // An entry may have been trimmed away as soon as it was added.
    if !from_log && stream.get(id).is_none() {
        return Err(NO_ENTRY);
    }
    let idmp = idmp(stream, config);
    if !from_log {
        idmp.expire(now_ms);
    }
    let old = idmp.find(producer, message);
    if old.is_some_and(|old| old != id) && !from_log {
        return Err(OTHER_ENTRY);
    }
    if old != Some(id) {
        idmp.remember(producer, message, id);
        idmp.added += 1;
    }
    drop(entry);
    ctx.ks.changed_aside(ctx.db, key.bytes, usize::from(old != Some(id)));
    ctx.reply.ok();
    Ok(Outcome::Done)
}
