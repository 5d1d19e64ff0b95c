//! ZPOPMIN, ZPOPMAX, ZMPOP and their blocking variants.

use super::{Scores, ZSET, report_removed};
use aikv_db::command::args::{ArgCursor, timeout_ms};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, KeySpec, OnTimeout, Spec, access, key, keynum, range};
use aikv_db::command::{BlockOn, Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::HashedKey;
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::resp::reply::Proto;
use aikv_db::value::{Direction, ValueType, zset};
use aikv_sys::util::num;

const POPS: u32 = access::RW | access::ACCESS | access::DELETE;

const POP: Spec = Spec {
    arity: -2,
    flags: Flags::WRITE.with(Flags::FAST).with(Flags::TAKES_DATA),
    keys: &[key(1, POPS)],
    since: "5.0.0",
    complexity: "O(log(N)*M) for M members popped off a sorted set of N.",
    usage: "key [count]",
    ..ZSET
};
const BLOCKING_POP: Spec = Spec {
    arity: -3,
    flags: Flags::WRITE.with(Flags::FAST).with(Flags::BLOCKING).with(Flags::TAKES_DATA),
    keys: &[range(1, -2, 1, POPS)],
    since: "5.0.0",
    complexity: "O(log(N)) for a sorted set of N members.",
    usage: "key [key ...] timeout",
    history: &[("6.0.0", "`timeout` is interpreted as a double instead of an integer.")],
    on_timeout: OnTimeout::NullArray,
    ..ZSET
};
const MPOP_COST: &str = "O(K) + O(M*log(N)) for K keys and M members popped off a sorted set of N.";
const MPOP_KEYS: &[KeySpec] = &[keynum(1, POPS)];
const BMPOP_KEYS: &[KeySpec] = &[keynum(2, POPS)];

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "zpopmin",
            summary: "Removes and returns the members of a sorted set with the lowest scores.",
            ..POP
        },
        |ctx| pop(ctx, &MIN),
    ),
    (
        Spec {
            name: "zpopmax",
            summary: "Removes and returns the members of a sorted set with the highest scores.",
            ..POP
        },
        |ctx| pop(ctx, &MAX),
    ),
    (
        Spec {
            name: "bzpopmin",
            summary: "Pops the member with the lowest score from the first non-empty sorted set. Blocks \
                until one is available.",
            ..BLOCKING_POP
        },
        |ctx| blocking_pop(ctx, &MIN),
    ),
    (
        Spec {
            name: "bzpopmax",
            summary: "Pops the member with the highest score from the first non-empty sorted set. Blocks \
                until one is available.",
            ..BLOCKING_POP
        },
        |ctx| blocking_pop(ctx, &MAX),
    ),
    (
        Spec {
            name: "zmpop",
            arity: -4,
            flags: Flags::WRITE.with(Flags::TAKES_DATA),
            keys: MPOP_KEYS,
            since: "7.0.0",
            summary: "Pops members from the first non-empty sorted set.",
            complexity: MPOP_COST,
            usage: "numkeys key [key ...] <MIN | MAX> [COUNT count]",
            ..ZSET
        },
        zmpop,
    ),
    (
        Spec {
            name: "bzmpop",
            arity: -5,
            flags: Flags::WRITE.with(Flags::BLOCKING).with(Flags::TAKES_DATA),
            keys: BMPOP_KEYS,
            since: "7.0.0",
            summary: "Pops members from the first non-empty sorted set. Blocks until one is available.",
            complexity: MPOP_COST,
            usage: "timeout numkeys key [key ...] <MIN | MAX> [COUNT count]",
            on_timeout: OnTimeout::NullArray,
            ..ZSET
        },
        bzmpop,
    ),
];

const BAD_NUMKEYS: CmdError = CmdError::new("ERR numkeys should be greater than 0");
pub(crate) const BAD_COUNT: CmdError = CmdError::new("ERR count should be greater than 0");

/// The end of a sorted set to pop from: MIN or MAX.
pub(super) struct End {
    /// The direction of iteration from this end.
    pub direction: Direction,
    /// The keyspace event.
    pub event: KeyspaceEvent,
    /// Every pop from this end is propagated as this command.
    command: &'static [u8],
}

pub(super) const MIN: End = End {
    direction: Direction::Forward,
    event: KeyspaceEvent::new(EventClass::ZSET, "zpopmin"),
    command: b"ZPOPMIN",
};
pub(super) const MAX: End = End {
    direction: Direction::Backward,
    event: KeyspaceEvent::new(EventClass::ZSET, "zpopmax"),
    command: b"ZPOPMAX",
};

/// The layout of the reply.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PopFormat {
    /// ZPOPMIN and ZPOPMAX: members and scores only.
    MembersOnly(Pairs),
    /// BZPOPMIN and BZPOPMAX: a flat array of key, member and score.
    FlatWithKey,
    /// ZMPOP and BZMPOP: the key, followed by an array of pairs.
    NestedWithKey,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pairs {
    Flat,
    Nested,
}

/// Pops up to `count` members and writes the reply. Returns the number popped, or `None` if the key does not
/// exist.
fn pop_key(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    end: &End,
    count: usize,
    format: PopFormat,
) -> Result<Option<usize>, CmdError> {
    let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::Zset)? else { return Ok(None) };
    let (view, reply) = (zset::view(&entry), &mut *ctx.reply);
    let len = view.len();
    let popped = count.min(len);
    let ranks = match end.direction {
        Direction::Forward => 0..popped,
        Direction::Backward => len - popped..len,
    };
    let nested = match format {
        PopFormat::MembersOnly(Pairs::Flat) => {
            reply.array(2 * popped);
            false
        }
        PopFormat::MembersOnly(Pairs::Nested) => {
            reply.array(popped);
            true
        }
        PopFormat::FlatWithKey => {
            reply.array(2 * popped + 1);
            reply.bulk(key.bytes);
            false
        }
        PopFormat::NestedWithKey => {
            reply.array(2);
            reply.bulk(key.bytes);
            reply.array(popped);
            true
        }
    };
    for (member, score) in view.range(ranks.clone(), end.direction) {
        if nested {
            reply.array(2);
        }
        Scores::Without.write_member(reply, member, score);
        reply.double(score);
    }
    reply.check_complete()?;
    zset::remove_range(&mut entry, ranks);
    drop(entry);
    report_removed(ctx, key, popped, len - popped, end.event);
    Ok(Some(popped))
}

fn pop(ctx: &mut Ctx<'_>, end: &End) -> CmdResult {
    let (count, pairs) = match ctx.args.len() {
        2 => (1, Pairs::Flat),
        3 => {
            let count = num::parse_i64(ctx.args.get(2)).and_then(|n| usize::try_from(n).ok());
            let nested = ctx.reply.proto == Proto::Resp3;
            let pairs = if nested { Pairs::Nested } else { Pairs::Flat };
            (count.ok_or(error::OUT_OF_RANGE_POSITIVE)?, pairs)
        }
        _ => return Err(error::SYNTAX),
    };
    let key = ctx.key(1);
    if pop_key(ctx, key, end, count, PopFormat::MembersOnly(pairs))?.is_none() {
        ctx.reply.array(0);
    }
    Ok(Outcome::Done)
}

/// Pops from the first existing key and sets the command to propagate. Returns false if none of the keys
/// exists.
fn pop_first(
    ctx: &mut Ctx<'_>,
    keys: std::ops::Range<usize>,
    end: &End,
    count: usize,
    format: PopFormat,
) -> Result<bool, CmdError> {
    for i in keys {
        let key = ctx.key(i);
        let Some(popped) = pop_key(ctx, key, end, count, format)? else { continue };
        match format {
            PopFormat::NestedWithKey => {
                let popped = popped.to_string();
                ctx.propagate_as(&[end.command, key.bytes, popped.as_bytes()]);
            }
            PopFormat::FlatWithKey | PopFormat::MembersOnly(_) => ctx.propagate_as(&[end.command, key.bytes]),
        }
        return Ok(true);
    }
    Ok(false)
}

/// Blocks the client until one of the keys holds a sorted set. `keys` gives the positions of the keys in the
/// arguments.
pub(crate) fn block_on_zsets(ctx: &Ctx<'_>, keys: std::ops::Range<usize>, timeout_ms: i64) -> Outcome {
    let keys = keys.map(|i| ctx.args.get(i).to_vec()).collect();
    Outcome::Block(Box::new(BlockOn {
        keys,
        kind: Some(ValueType::Zset),
        timeout_ms,
        args: None,
        retry_after_ms: None,
    }))
}

fn blocking_pop(ctx: &mut Ctx<'_>, end: &End) -> CmdResult {
    let last = ctx.args.len() - 1;
    let timeout_ms = timeout_ms(ctx.args.get(last), ctx.now_ms())?;
    if pop_first(ctx, 1..last, end, 1, PopFormat::FlatWithKey)? {
        return Ok(Outcome::Done);
    }
    Ok(block_on_zsets(ctx, 1..last, timeout_ms))
}

/// Parses the arguments of ZMPOP, starting with `numkeys` at index `at`. Returns the index range of the keys,
/// the end to pop from (MIN or MAX), and the count.
fn parse_mpop(ctx: &Ctx<'_>, at: usize) -> Result<(std::ops::Range<usize>, &'static End, usize), CmdError> {
    let positive = |text: &[u8], error: CmdError| {
        num::parse_i64(text).and_then(|n| usize::try_from(n).ok()).filter(|n| *n > 0).ok_or(error)
    };
    let numkeys = positive(ctx.args.get(at), BAD_NUMKEYS)?;
    let keys = at + 1..(at + 1).saturating_add(numkeys);
    let mut cursor = ArgCursor::new(ctx.args, keys.end);
    let end = match () {
        () if cursor.take_keyword("min") => &MIN,
        () if cursor.take_keyword("max") => &MAX,
        () => return Err(error::SYNTAX),
    };
    let mut count = None;
    while !cursor.is_done() {
        if count.is_none() && cursor.remaining() >= 2 && cursor.take_keyword("count") {
            count = Some(positive(cursor.take()?, BAD_COUNT)?);
        } else {
            return Err(error::SYNTAX);
        }
    }
    Ok((keys, end, count.unwrap_or(1)))
}

fn zmpop(ctx: &mut Ctx<'_>) -> CmdResult {
    let (keys, end, count) = parse_mpop(ctx, 1)?;
    if !pop_first(ctx, keys, end, count, PopFormat::NestedWithKey)? {
        ctx.reply.null_array();
    }
    Ok(Outcome::Done)
}

fn bzmpop(ctx: &mut Ctx<'_>) -> CmdResult {
    let (keys, end, count) = parse_mpop(ctx, 2)?;
    let timeout_ms = timeout_ms(ctx.args.get(1), ctx.now_ms())?;
    if pop_first(ctx, keys.clone(), end, count, PopFormat::NestedWithKey)? {
        return Ok(Outcome::Done);
    }
    Ok(block_on_zsets(ctx, keys, timeout_ms))
}
