//! XREAD and XREADGROUP, which may wait. A read for a group moves the group on and makes what it delivers
//! pending; it propagates as the claims that have the same effect.

use super::args::{int, is};
use super::error::{self, CmdError, CmdResult};
use super::spec::{Begin, Find, Flags, KeySpec, OnTimeout, Spec, access};
use super::stream::{STREAM, noted, reply_claimed, reply_entry};
use super::stream_group::{CREATE_CONSUMER, set_id_effect};
use super::{BlockOn, Ctx, DataFn, Outcome, Propagate, of_kind, stream_claim, stream_id};
use crate::keyspace::Key;
use crate::resp::reply::Mark;
use crate::resp::{Args, OwnedArgs, Proto, Reply};
use crate::value::stream::{self, ConsumerId, Deliveries, Id, Stream};
use crate::value::{Direction, Kind};

/// Keys: the first half of what follows STREAMS.
const fn after_streams(from: i32) -> KeySpec {
    KeySpec {
        begin: Begin::Keyword("STREAMS", from),
        find: Find::Range { last: -1, step: 1, limit: 2 },
        access: access::RO | access::ACCESS,
        notes: "",
    }
}

const CAPS: (&str, &str) = ("8.10.0", "Added the `MAXCOUNT` and `MAXSIZE` options.");

/// The rows.
pub const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "xread",
            arity: -4,
            flags: Flags::READONLY.with(Flags::BLOCKING),
            keys: &[after_streams(1)],
            summary: "Returns the entries of several streams with IDs greater than the ones given. Waits \
                      until there are some if asked to.",
            complexity: "O(N) with N being the number of entries returned.",
            usage: "[COUNT count] [MAXCOUNT count] [MAXSIZE bytes] [BLOCK milliseconds] STREAMS \
                    key [key ...] id [id ...]",
            history: &[CAPS],
            on_timeout: OnTimeout::NullArray,
            get_keys: Some(keys),
            ..STREAM
        },
        |ctx| {
            let read = Read::parse(ctx.args, ctx.name, Reader::Anyone)?;
            xread(ctx, &read)
        },
    ),
    (
        Spec {
            name: "xreadgroup",
            arity: -7,
            flags: Flags::WRITE.with(Flags::BLOCKING),
            keys: &[after_streams(4)],
            summary: "Returns new or pending entries of several streams for a consumer of a group. Waits \
                      until there are some if asked to.",
            complexity: "O(N) with N being the number of entries returned.",
            usage: "GROUP group consumer [COUNT count] [MAXCOUNT count] [MAXSIZE bytes] [BLOCK milliseconds] \
                    [CLAIM min-idle-time] [NOACK] STREAMS key [key ...] id [id ...]",
            history: &[("8.4.0", "Added the `CLAIM` option."), CAPS],
            on_timeout: OnTimeout::NullArray,
            get_keys: Some(keys),
            ..STREAM
        },
        |ctx| {
            let read = Read::parse(ctx.args, ctx.name, Reader::Group)?;
            xreadgroup(ctx, &read)
        },
    ),
];

const TIMEOUT_NOT_INTEGER: CmdError = CmdError::new("ERR timeout is not an integer or out of range");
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

/// Which of the two commands it is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    Anyone,
    Group,
}

/// The options of both commands.
struct Read<'a> {
    /// Group and consumer.
    group: Option<(&'a [u8], &'a [u8])>,
    /// Entries per stream at most; 0: all.
    count: usize,
    /// Entries, and bytes of the reply, of all streams at most.
    max: Max,
    /// How long entries must have been pending that are claimed.
    claim_ms: Option<i64>,
    block_ms: Option<i64>,
    noack: bool,
    /// Index of the first key.
    first: usize,
    /// Number of keys, and of IDs behind them.
    streams: usize,
}

impl<'a> Read<'a> {
    fn parse(args: Args<'a>, name: &str, reader: Reader) -> Result<Read<'a>, CmdError> {
        let mut read = Read {
            group: None,
            count: 0,
            max: Max::default(),
            claim_ms: None,
            block_ms: None,
            noack: false,
            first: 0,
            streams: 0,
        };
        let mut at = 1;
        while at < args.len() {
            let (word, more) = (args.get(at), args.len() - 1 - at);
            if is(word, "BLOCK") && more >= 1 {
                at += 1;
                read.block_ms = Some(block_ms(args.get(at))?);
            } else if is(word, "COUNT") && more >= 1 {
                at += 1;
                read.count = int(args.get(at))?.max(0) as usize;
            } else if is(word, "MAXCOUNT") && more >= 1 {
                at += 1;
                read.max.entries = Some(positive(args.get(at), BAD_MAXCOUNT)?);
            } else if is(word, "MAXSIZE") && more >= 1 {
                at += 1;
                read.max.bytes = Some(positive(args.get(at), BAD_MAXSIZE)?);
            } else if is(word, "CLAIM") && more >= 1 {
                at += 1;
                read.claim_ms = Some(claim_ms(args.get(at), reader)?);
            } else if is(word, "STREAMS") && more >= 1 {
                read.first = at + 1;
                if more % 2 != 0 {
                    return Err(unbalanced(name, reader));
                }
                read.streams = more / 2;
                break;
            } else if is(word, "GROUP") && more >= 2 {
                if reader == Reader::Anyone {
                    return Err(GROUP_IN_XREAD);
                }
                read.group = Some((args.get(at + 1), args.get(at + 2)));
                at += 2;
            } else if is(word, "NOACK") {
                if reader == Reader::Anyone {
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
            _ if reader == Reader::Group && read.group.is_none() => Err(NO_GROUP_OPTION),
            _ if read.max.entries.is_some_and(|max| max < read.count) => Err(MAXCOUNT_BELOW),
            _ => Ok(read),
        }
    }

    /// Index of the ID of the key at `at`.
    fn id_at(&self, at: usize) -> usize {
        at + self.streams
    }

    fn keys(&self) -> std::ops::Range<usize> {
        self.first..self.first + self.streams
    }

    /// Waits for the keys, or answers that there is nothing. `args` are those to run it with again.
    fn wait(
        &self,
        ctx: &mut Ctx<'_>,
        wakes: Option<Kind>,
        args: Option<Box<OwnedArgs>>,
        look_again_ms: Option<i64>,
    ) -> CmdResult {
        let Some(timeout_ms) = self.block_ms else {
            ctx.reply.null_array();
            return Ok(Outcome::Done);
        };
        let keys = self.keys().map(|at| ctx.args.get(at).to_vec()).collect();
        Ok(Outcome::Block(Box::new(BlockOn { keys, kind: wakes, timeout_ms, args, look_again_ms })))
    }
}

/// What a reply may hold of all streams together.
#[derive(Clone, Copy, Default)]
struct Max {
    entries: Option<usize>,
    bytes: Option<usize>,
}

/// How full a reply is.
struct Budget {
    max: Max,
    start: Mark,
    entries: usize,
}

impl Budget {
    /// Whether no further entry fits. One always does.
    fn is_full(&self, reply: &Reply) -> bool {
        self.entries > 0
            && (self.max.entries.is_some_and(|max| self.entries >= max)
                || self.max.bytes.is_some_and(|max| reply.bytes_since(self.start) >= max))
    }

    /// Entries that may come at once, where `count` (0: all) are wanted of a stream that has given `given`.
    fn room(&self, count: usize, given: usize) -> usize {
        let wanted = if count == 0 { usize::MAX } else { count - given };
        let left = self.max.entries.map_or(usize::MAX, |max| max - self.entries);
        // Bytes are known only when they are written.
        if self.max.bytes.is_some() { 1 } else { wanted.min(left) }
    }
}

fn positive(bytes: &[u8], error: CmdError) -> Result<usize, CmdError> {
    usize::try_from(int(bytes)?).ok().filter(|n| *n > 0).ok_or(error)
}

fn claim_ms(bytes: &[u8], reader: Reader) -> Result<i64, CmdError> {
    if reader == Reader::Anyone {
        return Err(CLAIM_IN_XREAD);
    }
    int(bytes).map_err(|_| IDLE_NOT_INTEGER).and_then(|ms| if ms < 0 { Err(IDLE_NEGATIVE) } else { Ok(ms) })
}

fn block_ms(bytes: &[u8]) -> Result<i64, CmdError> {
    match int(bytes) {
        Err(_) => Err(TIMEOUT_NOT_INTEGER),
        Ok(..0) => Err(error::TIMEOUT_NEGATIVE),
        Ok(ms) if ms > i64::MAX / 2 => Err(error::TIMEOUT_OUT_OF_RANGE),
        Ok(ms) => Ok(ms),
    }
}

fn unbalanced(name: &str, reader: Reader) -> CmdError {
    let sign = if reader == Reader::Group { '>' } else { '$' };
    CmdError::text(format!(
        "ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{sign}' must be specified."
    ))
}

/// The keys, found as the commands find them: a group may be called `STREAMS`.
fn keys(args: &Args<'_>, out: &mut Vec<(usize, u32)>) -> bool {
    let read = Read::parse(*args, "", Reader::Group).or_else(|error| match error {
        error if error == NO_GROUP_OPTION => Read::parse(*args, "", Reader::Anyone),
        error => Err(error),
    });
    let Ok(read) = read else { return false };
    out.extend(read.keys().map(|at| (at, access::RO | access::ACCESS)));
    true
}

/// Writes the head of the whole reply.
fn reply_streams(reply: &mut Reply, streams: usize) {
    match reply.proto {
        Proto::Resp2 => reply.array(streams),
        Proto::Resp3 => reply.map(streams),
    }
}

/// Writes the key in front of a stream's entries.
fn reply_key(reply: &mut Reply, key: &[u8]) {
    if reply.proto == Proto::Resp2 {
        reply.array(2);
    }
    reply.bulk(key);
}

// ---- XREAD ----

fn xread(ctx: &mut Ctx<'_>, read: &Read<'_>) -> CmdResult {
    let mut afters = Vec::with_capacity(read.streams);
    for at in read.keys() {
        let found = of_kind(ctx.ks.read(ctx.db, ctx.key(at)), Kind::Stream)?;
        let last = found.as_ref().map(|entry| stream::view(entry).meta().last_id);
        afters.push(match ctx.args.get(read.id_at(at)) {
            b"$" => last.unwrap_or(Id::MIN),
            b"+" => match found.as_ref().and_then(|entry| stream::view(entry).last_entry_id()) {
                Some(newest) => newest.prev().unwrap_or(Id::MIN),
                None => last.unwrap_or(Id::MIN),
            },
            b">" => return Err(GREATER_IN_XREAD),
            id => stream_id::strict(id, 0)?,
        });
    }
    let mark = ctx.reply.mark();
    let mut served = 0;
    let mut budget = Budget { max: read.max, start: mark, entries: 0 };
    for (at, after) in read.keys().zip(&afters) {
        if budget.is_full(ctx.reply) {
            break;
        }
        let key = ctx.key(at);
        let Some(entry) = ctx.ks.peek(ctx.db, key) else { continue };
        let stream = stream::view(&entry);
        if stream.last_entry_id().is_none_or(|last| last <= *after) {
            continue;
        }
        let Some(start) = after.next() else { continue };
        served += 1;
        reply_key(ctx.reply, key.bytes);
        let inner = ctx.reply.mark();
        let mut found = 0;
        let mut items = stream.range(start, Id::MAX, Direction::Forward);
        while !budget.is_full(ctx.reply) {
            let before = found;
            for item in items.by_ref().take(budget.room(read.count, found)) {
                reply_entry(ctx.reply, &item);
                found += 1;
            }
            budget.entries += found - before;
            if found == before || found == read.count {
                break;
            }
        }
        ctx.reply.insert_head(inner, |reply| reply.array(found));
    }
    if served > 0 {
        ctx.reply.insert_head(mark, |reply| reply_streams(reply, served));
        return Ok(Outcome::Done);
    }
    let kept = kept_args(ctx.args, read, &afters);
    read.wait(ctx, Some(Kind::Stream), kept, None)
}

/// The arguments with `$` replaced by the ID it stood for: run again, it would stand for a later one.
fn kept_args(args: Args<'_>, read: &Read<'_>, afters: &[Id]) -> Option<Box<OwnedArgs>> {
    let ids = read.first + read.streams;
    if read.block_ms.is_none() || !(ids..args.len()).any(|at| args.get(at) == b"$") {
        return None;
    }
    let mut out = OwnedArgs::default();
    for at in 0..args.len() {
        match at.checked_sub(ids) {
            Some(i) if args.get(at) == b"$" => out.push(&afters[i].text()),
            _ => out.push_from(&args, at),
        }
    }
    Some(Box::new(out))
}

// ---- XREADGROUP ----

/// What a consumer asks of a stream.
#[derive(Clone, Copy)]
enum Wanted {
    /// Entries that the group has not read yet.
    New,
    /// What is pending for the consumer after this ID.
    After(Id),
}

fn no_group(key: &[u8], group: &[u8]) -> CmdError {
    let text = super::stream_group::no_group(key, group);
    CmdError::text([text.as_bytes(), b" in XREADGROUP with GROUP option"].concat())
}

fn xreadgroup(ctx: &mut Ctx<'_>, read: &Read<'_>) -> CmdResult {
    let (group, consumer) = read.group.ok_or(NO_GROUP_OPTION)?;
    let mut wanted = Vec::with_capacity(read.streams);
    for at in read.keys() {
        let key = ctx.key(at);
        let found = of_kind(ctx.ks.read(ctx.db, key), Kind::Stream)?;
        if found.is_none_or(|entry| stream::view(&entry).group(group).is_none()) {
            return Err(no_group(key.bytes, group));
        }
        wanted.push(match ctx.args.get(read.id_at(at)) {
            b"$" => return Err(DOLLAR_IN_GROUP),
            b"+" => return Err(PLUS_IN_GROUP),
            b">" => Wanted::New,
            id => match stream_id::strict(id, 0)? {
                Id::MAX => Wanted::New,
                id => Wanted::After(id),
            },
        });
    }
    let mark = ctx.reply.mark();
    let mut served = 0;
    let mut reading = Reading {
        read,
        group,
        consumer,
        budget: Budget { max: read.max, start: mark, entries: 0 },
        effects: ctx.propagating().then(Vec::new),
        look_again_ms: None,
    };
    for (at, wanted) in read.keys().zip(wanted) {
        if reading.budget.is_full(ctx.reply) {
            break;
        }
        let key = ctx.key(at);
        served += usize::from(reading.stream(ctx, key, wanted));
    }
    // Whatever is propagated of it is in the effects.
    ctx.propagate = Propagate::As(reading.effects.unwrap_or_default());
    if served > 0 {
        ctx.reply.insert_head(mark, |reply| reply_streams(reply, served));
        return Ok(Outcome::Done);
    }
    // The group may go with its key, whatever comes in its place.
    read.wait(ctx, None, None, reading.look_again_ms)
}

/// Others may read for the group meanwhile, and what they leave is to be claimed: it is looked for so often
/// at least.
const LOOK_AGAIN_MS: i64 = 100;

/// A read for a group.
struct Reading<'a> {
    read: &'a Read<'a>,
    group: &'a [u8],
    consumer: &'a [u8],
    budget: Budget,
    /// What repeats it, if anybody takes effects.
    effects: Option<Vec<OwnedArgs>>,
    /// Milliseconds until there is something to claim, if there may be.
    look_again_ms: Option<i64>,
}

impl Reading<'_> {
    /// Reads one stream. True if there is a reply.
    fn stream(&mut self, ctx: &mut Ctx<'_>, key: Key<'_>, wanted: Wanted) -> bool {
        let now_ms = ctx.now_ms();
        let mut entry = ctx.ks.write(ctx.db, key).expect("the key was just there");
        let stream = stream::view_mut(&mut entry);
        let last = stream.last_entry_id();
        let group = stream.group_mut(self.group).expect("the group was just there");
        let is_behind = last.is_some_and(|last| last > group.last_id);
        let (consumer, is_new) = stream_claim::consumer_now(group, self.consumer, now_ms);
        if let Some(effects) = self.effects.as_mut().filter(|_| is_new && self.read.noack) {
            let words: [&[u8]; 5] = [b"XGROUP", b"CREATECONSUMER", key.bytes, self.group, self.consumer];
            effects.push(OwnedArgs::from_slices(&words));
        }
        let (mut claimed, mut delivered) = (0, 0);
        let mark = ctx.reply.mark();
        let served = match wanted {
            Wanted::New => {
                reply_key(ctx.reply, key.bytes);
                let inner = ctx.reply.mark();
                claimed = self.claim(ctx.reply, stream, key.bytes, consumer, now_ms);
                if is_behind {
                    delivered = self.deliver(ctx.reply, stream, key.bytes, (consumer, claimed), now_ms);
                }
                let found = claimed + delivered;
                match found {
                    0 => ctx.reply.rewind(mark),
                    _ => ctx.reply.insert_head(inner, |reply| reply.array(found)),
                }
                found > 0
            }
            Wanted::After(after) => {
                reply_key(ctx.reply, key.bytes);
                let start = after.next().expect("the highest ID asks for new entries");
                self.show_pending(ctx.reply, stream, consumer, start, now_ms);
                true
            }
        };
        if let Some(effects) = self.effects.as_mut().filter(|_| delivered > 0) {
            let group = stream.group(self.group).expect("the group was just there");
            effects.push(set_id_effect(key.bytes, group));
        }
        drop(entry);
        if is_new {
            noted(ctx.ks, ctx.db, key.bytes, CREATE_CONSUMER);
        }
        // What a consumer reads again is not counted as a change.
        ctx.ks.changed_aside(ctx.db, key.bytes, usize::from(claimed + delivered > 0));
        served
    }

    /// Gives the consumer what has been pending for long, if that is wanted; says how much it was.
    fn claim(
        &mut self,
        reply: &mut Reply,
        stream: &mut Stream,
        key: &[u8],
        consumer: ConsumerId,
        now_ms: i64,
    ) -> usize {
        let Some(min_ms) = self.read.claim_ms else { return 0 };
        let room = match self.read.count {
            0 => usize::MAX,
            count => count,
        };
        let room = room.min(self.budget.max.entries.map_or(usize::MAX, |max| max - self.budget.entries));
        let (idle, left_ms) = stream.idle(self.group, min_ms, now_ms, room);
        let left_ms = left_ms.unwrap_or(min_ms).max(LOOK_AGAIN_MS);
        self.look_again_ms = Some(self.look_again_ms.map_or(left_ms, |old| old.min(left_ms)));
        let mut claimed = 0;
        for id in idle {
            if self.budget.is_full(reply) {
                break;
            }
            let group = stream.group_mut(self.group).expect("the group was just there");
            let old = *group.get_pending(id).expect("it was just found");
            let new = group.claim(id, consumer, now_ms, Deliveries::Count, now_ms);
            if let Some(effects) = &mut self.effects {
                effects.push(stream_claim::claim_effect(key, group, &id.text(), &new));
            }
            let item = stream.get(id).expect("it was just found");
            let idle_ms = now_ms.saturating_sub(old.delivered_ms());
            reply_claimed(reply, &item, idle_ms, old.deliveries as i64);
            self.budget.entries += 1;
            claimed += 1;
        }
        claimed
    }

    /// Delivers new entries, beside `claimed` old ones; says how many.
    fn deliver(
        &mut self,
        reply: &mut Reply,
        stream: &mut Stream,
        key: &[u8],
        (consumer, claimed): (ConsumerId, usize),
        now_ms: i64,
    ) -> usize {
        let (noack, claims) = (self.read.noack, self.read.claim_ms.is_some());
        let owner = (!noack).then_some(consumer);
        let mut delivered = 0;
        let effects = &mut self.effects;
        while !self.budget.is_full(reply) && (self.read.count == 0 || claimed + delivered < self.read.count) {
            let room = self.budget.room(self.read.count, claimed + delivered);
            let (before, count) = (delivered, if room == usize::MAX { 0 } else { room });
            stream.deliver(self.group, owner, count, now_ms, &mut |item, group| {
                if claims {
                    reply_claimed(reply, item, 0, 0);
                } else {
                    reply_entry(reply, item);
                }
                delivered += 1;
                if let (Some(effects), false) = (&mut *effects, noack)
                    && let Some(pending) = group.get_pending(item.id)
                {
                    effects.push(stream_claim::claim_effect(key, group, &item.id.text(), pending));
                }
            });
            self.budget.entries += delivered - before;
            if delivered == before {
                break;
            }
        }
        delivered
    }

    /// Writes what is pending for the consumer from `start` on; what is no longer in the stream has null for
    /// an entry.
    fn show_pending(
        &mut self,
        reply: &mut Reply,
        stream: &mut Stream,
        consumer: ConsumerId,
        start: Id,
        now_ms: i64,
    ) {
        let mark = reply.mark();
        let (mut found, mut from) = (0, Some(start));
        while let Some(start) = from.take().filter(|_| !self.budget.is_full(reply)) {
            let room = self.budget.room(self.read.count, found);
            let (before, count) = (found, if room == usize::MAX { 0 } else { room });
            stream.deliver_again(self.group, consumer, start, count, now_ms, &mut |id, item| {
                found += 1;
                from = id.next();
                match item {
                    Some(item) => reply_entry(reply, &item),
                    None => {
                        reply.array(2);
                        stream_id::reply(reply, id);
                        reply.null_array();
                    }
                }
            });
            self.budget.entries += found - before;
            if found == self.read.count || count == 0 {
                break;
            }
        }
        reply.insert_head(mark, |reply| reply.array(found));
    }
}
