//! Range commands on sorted sets: ZRANGE and its deprecated variants, ZRANGESTORE, ZCOUNT, ZLEXCOUNT and
//! `ZREMRANGEBY*`. Score and lexicographic ranges are first converted to rank ranges.

use super::{REMOVES_FROM_KEY, Scores, ZSET, limits, report_removed, store};
use aikv_db::command::args::{ArgCursor, int};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::large_read::{ReadCtx, ReplyKind};
use aikv_db::command::spec::{
    Deprecated, Flags, KeySpec, READS_FAST, READS_KEY, Spec, WRITE_DENYOOM, access, key,
};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::value::zset::{self, BoundSide, SortedBound, ZsetView};
use aikv_db::value::{Direction, ListpackValue, ValueType, empty_entry};
use aikv_sys::util::num;
use std::borrow::Cow;
use std::ops::Range;

const LOG_N_M: &str = "O(log(N)+M) for a sorted set of N members and M of them in the range.";
const LOG_N: &str = "O(log(N)) for a sorted set of N members.";

/// Key specs of a command that reads the second key and overwrites the first.
pub(crate) const DEST_AND_SOURCE_KEYS: &[KeySpec] =
    &[key(1, access::OW | access::UPDATE), key(2, access::RO | access::ACCESS)];

const RANGE: Spec = Spec { arity: -4, flags: Flags::READONLY, keys: READS_KEY, complexity: LOG_N_M, ..ZSET };
const COUNT: Spec =
    Spec { arity: 4, flags: READS_FAST, keys: READS_KEY, complexity: LOG_N, usage: "key min max", ..ZSET };
const REMOVE: Spec = Spec {
    arity: 4,
    flags: Flags::WRITE,
    keys: REMOVES_FROM_KEY,
    complexity: LOG_N_M,
    usage: "key min max",
    ..ZSET
};

const fn since_6_2(replaced_by: &'static str) -> Option<Deprecated> {
    Some(Deprecated { since: "6.2.0", replaced_by })
}

/// With XX, a missing key yields null instead of an empty array.
const XX_HISTORY: (&str, &str) = ("valkey 9.2.0", "Added the `XX` option.");

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "zrange",
            since: "1.2.0",
            summary: "Returns the members of a sorted set within a rank, score or lexicographic range.",
            usage: "key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES] [XX]",
            history: &[("6.2.0", "Added the `REV`, `BYSCORE`, `BYLEX` and `LIMIT` options."), XX_HISTORY],
            ..RANGE
        },
        |ctx| range(ctx, None, None),
    ),
    (
        Spec {
            name: "zrangestore",
            arity: -5,
            flags: WRITE_DENYOOM,
            keys: DEST_AND_SOURCE_KEYS,
            since: "6.2.0",
            summary: "Stores the members of a sorted set within a range in a key.",
            usage: "dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]",
            ..RANGE
        },
        zrangestore,
    ),
    (
        Spec {
            name: "zrevrange",
            since: "1.2.0",
            summary: "Returns the members of a sorted set within a range of ranks, highest first.",
            usage: "key start stop [WITHSCORES] [XX]",
            history: &[XX_HISTORY],
            deprecated: since_6_2("`ZRANGE` with the `REV` argument"),
            ..RANGE
        },
        |ctx| range(ctx, Some(RangeType::Rank), Some(Direction::Backward)),
    ),
    (
        Spec {
            name: "zrangebyscore",
            since: "1.0.5",
            summary: "Returns the members of a sorted set within a range of scores.",
            usage: "key min max [WITHSCORES] [LIMIT offset count] [XX]",
            deprecated: since_6_2("`ZRANGE` with the `BYSCORE` argument"),
            history: &[("2.0.0", "Added the `WITHSCORES` modifier."), XX_HISTORY],
            ..RANGE
        },
        |ctx| range(ctx, Some(RangeType::Score), Some(Direction::Forward)),
    ),
    (
        Spec {
            name: "zrevrangebyscore",
            since: "2.2.0",
            summary: "Returns the members of a sorted set within a range of scores, highest first.",
            usage: "key max min [WITHSCORES] [LIMIT offset count] [XX]",
            deprecated: since_6_2("`ZRANGE` with the `REV` and `BYSCORE` arguments"),
            history: &[("2.1.6", "`min` and `max` can be exclusive."), XX_HISTORY],
            ..RANGE
        },
        |ctx| range(ctx, Some(RangeType::Score), Some(Direction::Backward)),
    ),
    (
        Spec {
            name: "zrangebylex",
            since: "2.8.9",
            summary: "Returns the members of a sorted set within a lexicographic range.",
            usage: "key min max [LIMIT offset count] [XX]",
            history: &[XX_HISTORY],
            deprecated: since_6_2("`ZRANGE` with the `BYLEX` argument"),
            ..RANGE
        },
        |ctx| range(ctx, Some(RangeType::Lex), Some(Direction::Forward)),
    ),
    (
        Spec {
            name: "zrevrangebylex",
            since: "2.8.9",
            summary: "Returns the members of a sorted set within a lexicographic range, highest first.",
            usage: "key max min [LIMIT offset count] [XX]",
            history: &[XX_HISTORY],
            deprecated: since_6_2("`ZRANGE` with the `REV` and `BYLEX` arguments"),
            ..RANGE
        },
        |ctx| range(ctx, Some(RangeType::Lex), Some(Direction::Backward)),
    ),
    (
        Spec {
            name: "zcount",
            since: "2.0.0",
            summary: "Counts the members of a sorted set within a range of scores.",
            ..COUNT
        },
        |ctx| count(ctx, RangeType::Score),
    ),
    (
        Spec {
            name: "zlexcount",
            since: "2.8.9",
            summary: "Counts the members of a sorted set within a lexicographic range.",
            ..COUNT
        },
        |ctx| count(ctx, RangeType::Lex),
    ),
    (
        Spec {
            name: "zremrangebyrank",
            since: "2.0.0",
            summary: "Removes the members of a sorted set within a range of ranks.",
            usage: "key start stop",
            ..REMOVE
        },
        |ctx| remove(ctx, RangeType::Rank, KeyspaceEvent::new(EventClass::ZSET, "zremrangebyrank")),
    ),
    (
        Spec {
            name: "zremrangebyscore",
            since: "1.2.0",
            summary: "Removes the members of a sorted set within a range of scores.",
            ..REMOVE
        },
        |ctx| remove(ctx, RangeType::Score, KeyspaceEvent::new(EventClass::ZSET, "zremrangebyscore")),
    ),
    (
        Spec {
            name: "zremrangebylex",
            since: "2.8.9",
            summary: "Removes the members of a sorted set within a lexicographic range.",
            ..REMOVE
        },
        |ctx| remove(ctx, RangeType::Lex, KeyspaceEvent::new(EventClass::ZSET, "zremrangebylex")),
    ),
];

const STORE_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::ZSET, "zrangestore");

const NOT_A_SCORE: CmdError = CmdError::new("ERR min or max is not a float");
const NOT_LEX: CmdError = CmdError::new("ERR min or max not valid string range item");
const LIMIT_BY_RANK: CmdError =
    CmdError::new("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX");
const SCORES_BY_LEX: CmdError =
    CmdError::new("ERR syntax error, WITHSCORES not supported in combination with BYLEX");

/// The type of a range: by rank, BYSCORE or BYLEX.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RangeType {
    Rank,
    Score,
    Lex,
}

/// One end of a score range or a lexicographic range.
#[derive(Clone, Copy)]
pub(crate) enum RangeBound<'a> {
    Lowest,
    Highest,
    At(SortedBound<'a>),
}

/// Which end of a range is being parsed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Min,
    Max,
}

impl End {
    /// Returns the side on which the bound lies: before or after the members that equal it. `first` is the
    /// first byte of the argument. A `(` there marks an exclusive bound.
    fn side(self, first: Option<&u8>) -> BoundSide {
        let exclusive = first == Some(&b'(');
        if exclusive == (self == End::Max) { BoundSide::Before } else { BoundSide::After }
    }
}

/// A parsed range.
#[derive(Clone, Copy)]
pub(crate) enum RangeSpec<'a> {
    /// An inclusive range of ranks. Negative ranks count from the end.
    Ranks(i64, i64),
    Bounds(RangeBound<'a>, RangeBound<'a>),
}

fn score_bound<'a>(text: &[u8], end: End) -> Result<RangeBound<'a>, CmdError> {
    let number = text.strip_prefix(b"(").unwrap_or(text);
    let score = num::parse_f64_lax(number).ok_or(NOT_A_SCORE)?;
    Ok(RangeBound::At(SortedBound::Score(score, end.side(text.first()))))
}

fn lex_bound(text: &[u8], end: End) -> Result<RangeBound<'_>, CmdError> {
    match text {
        b"-" => Ok(RangeBound::Lowest),
        b"+" => Ok(RangeBound::Highest),
        [b'[' | b'(', bytes @ ..] => Ok(RangeBound::At(SortedBound::Lex(bytes, end.side(text.first())))),
        _ => Err(NOT_LEX),
    }
}

impl<'a> RangeSpec<'a> {
    pub(crate) fn parse(by: RangeType, min: &'a [u8], max: &'a [u8]) -> Result<Self, CmdError> {
        Ok(match by {
            RangeType::Rank => RangeSpec::Ranks(int(min)?, int(max)?),
            RangeType::Score => RangeSpec::Bounds(score_bound(min, End::Min)?, score_bound(max, End::Max)?),
            RangeType::Lex => RangeSpec::Bounds(lex_bound(min, End::Min)?, lex_bound(max, End::Max)?),
        })
    }

    /// Returns the ranks of the members in this range. In the result, rank 0 is always the lowest member.
    /// `direction` affects only the interpretation of `Ranks(start, stop)`: with `Backward`, `start` and
    /// `stop` count from the highest member.
    pub(crate) fn ranks(self, view: ZsetView<'_>, direction: Direction) -> Range<usize> {
        match self {
            RangeSpec::Ranks(start, stop) => {
                let len = view.len() as i64;
                let normalize = |i: i64| if i < 0 { i.saturating_add(len) } else { i };
                let (start, stop) = (normalize(start).max(0), normalize(stop).min(len - 1));
                if start > stop {
                    return 0..0;
                }
                match direction {
                    Direction::Forward => start as usize..stop as usize + 1,
                    Direction::Backward => (len - 1 - stop) as usize..(len - start) as usize,
                }
            }
            RangeSpec::Bounds(from, to) => {
                let before = |bound| match bound {
                    RangeBound::Lowest => 0,
                    RangeBound::Highest => view.len(),
                    RangeBound::At(cut) => view.count_before(cut),
                };
                let start = before(from);
                start..before(to).max(start)
            }
        }
    }
}

/// The parsed arguments of ZRANGE and its variants.
struct Query<'a> {
    by: RangeType,
    range_spec: RangeSpec<'a>,
    direction: Direction,
    /// The offset and count of LIMIT. A negative count means all.
    limit: (i64, i64),
    scores: Scores,
    /// The XX option: reply with null for a missing key.
    null_if_missing: bool,
}

impl<'a> Query<'a> {
    /// Parses the two bounds at index `at` and the options after them. `by` and `direction` are `Some` if the
    /// command name implies them.
    fn parse(
        ctx: &Ctx<'a>,
        at: usize,
        mut by: Option<RangeType>,
        mut direction: Option<Direction>,
    ) -> Result<Self, CmdError> {
        let storing = at > 2;
        let (mut limit, mut scores, mut null_if_missing) = ((0, -1), Scores::Without, false);
        let mut cursor = ArgCursor::new(ctx.args, at + 2);
        while !cursor.is_done() {
            if !storing && cursor.take_keyword("withscores") {
                scores = Scores::With;
            } else if !storing && !null_if_missing && cursor.take_keyword("xx") {
                null_if_missing = true;
            } else if cursor.remaining() >= 3 && cursor.take_keyword("limit") {
                limit = (cursor.int()?, cursor.int()?);
            } else if direction.is_none() && cursor.take_keyword("rev") {
                direction = Some(Direction::Backward);
            } else if by.is_none() && cursor.take_keyword("bylex") {
                by = Some(RangeType::Lex);
            } else if by.is_none() && cursor.take_keyword("byscore") {
                by = Some(RangeType::Score);
            } else {
                return Err(error::SYNTAX);
            }
        }
        let (by, direction) = (by.unwrap_or(RangeType::Rank), direction.unwrap_or(Direction::Forward));
        if limit.1 != -1 && by == RangeType::Rank {
            return Err(LIMIT_BY_RANK);
        }
        if scores == Scores::With && by == RangeType::Lex {
            return Err(SCORES_BY_LEX);
        }
        let (first, second) = (ctx.args.get(at), ctx.args.get(at + 1));
        let highest_first = by != RangeType::Rank && direction == Direction::Backward;
        let (min, max) = if highest_first { (second, first) } else { (first, second) };
        Ok(Query {
            by,
            range_spec: RangeSpec::parse(by, min, max)?,
            direction,
            limit,
            scores,
            null_if_missing,
        })
    }

    /// Returns the ranks of the result, after applying LIMIT.
    fn ranks(&self, view: ZsetView<'_>) -> Range<usize> {
        let ranks = self.range_spec.ranks(view, self.direction);
        if let RangeSpec::Ranks(..) = self.range_spec {
            return ranks;
        }
        let Ok(skipped) = usize::try_from(self.limit.0) else { return 0..0 };
        let remaining = ranks.len().saturating_sub(skipped);
        let count = usize::try_from(self.limit.1).map_or(remaining, |limit| limit.min(remaining));
        match self.direction {
            Direction::Forward => {
                let start = ranks.start + skipped.min(ranks.len());
                start..start + count
            }
            Direction::Backward => {
                let end = ranks.end - skipped.min(ranks.len());
                end - count..end
            }
        }
    }
}

fn range(ctx: &mut Ctx<'_>, by: Option<RangeType>, direction: Option<Direction>) -> CmdResult {
    let query = Query::parse(ctx, 2, by, direction)?;
    let inline = ctx.inline_limit();
    let Some(entry) = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Zset)? else {
        if query.null_if_missing {
            ctx.reply.null_array();
        } else {
            ctx.reply.array(0);
        }
        return Ok(Outcome::Done);
    };
    let (ranks, Query { scores, direction, .. }) = (query.ranks(zset::view(&entry)), query);
    let count = ranks.len();
    let write = move |read: ReadCtx<'_>| {
        let mut members = zset::view(read.value()).range(ranks.clone(), direction);
        match scores {
            Scores::With => scores.write_all(read.reply, count, members),
            Scores::Without => {
                read.reply.array(count);
                while let Some(member) = members.next_member() {
                    aikv_db::value::reply(member, read.reply);
                }
            }
        }
        Ok(())
    };
    inline.reply_from(&[Some(&entry)], ReplyKind::Array, ctx.reply, |limit| count >= limit, write)
}

/// Returns the `start` and `stop` arguments that select `ranks`. A write with a lexicographic range is
/// propagated with these arguments instead of its own bounds. The result of a lexicographic range is
/// unspecified unless all members have the same score, so the original bounds could select different members
/// on a replica.
fn rank_arguments(ranks: &Range<usize>) -> [String; 2] {
    let bounds = if ranks.is_empty() { [1, 0] } else { [ranks.start, ranks.end - 1] };
    bounds.map(|rank| rank.to_string())
}

fn zrangestore(ctx: &mut Ctx<'_>) -> CmdResult {
    let query = Query::parse(ctx, 3, None, None)?;
    let (to, from, limits) = (ctx.key(1), ctx.key(2), limits(ctx.config));
    let (mut built, mut ranks) = (empty_entry(ValueType::Zset), 0..0);
    if let Some(entry) = check_type(ctx.ks.read(ctx.db, from), ValueType::Zset)? {
        let view = zset::view(&entry);
        ranks = query.ranks(view);
        let to_bytes = |(member, score)| match member {
            ListpackValue::Str(bytes) => (Cow::Borrowed(bytes), score),
            ListpackValue::Int(_) => (Cow::Owned(member.to_vec()), score),
        };
        let members = || view.range(ranks.clone(), Direction::Forward).map(to_bytes);
        ctx.budget.reserve(ranks.len() * size_of::<(Cow<'_, [u8]>, f64)>())?;
        ctx.budget.reserve(members().map(|(member, _)| zset::member_bytes(&member)).sum())?;
        zset::prepare(&mut built, &limits, ranks.len(), 0);
        if let (ZsetView::Skiplist(set), ZsetView::Skiplist(_)) = (view, zset::view(&built)) {
            *zset::make_tree(&mut built) = set.copy_range(ranks.clone());
        } else {
            zset::fill(&mut built, &limits, &Vec::from_iter(members()));
        }
    }
    if query.by == RangeType::Lex {
        let [first, last] = rank_arguments(&ranks);
        ctx.propagate_as(&[b"ZRANGESTORE", to.bytes, from.bytes, first.as_bytes(), last.as_bytes()]);
    }
    let stored = store(ctx, to, built, STORE_EVENT, 1);
    ctx.reply.len_int(stored);
    Ok(Outcome::Done)
}

fn count(ctx: &mut Ctx<'_>, by: RangeType) -> CmdResult {
    let range_spec = RangeSpec::parse(by, ctx.args.get(2), ctx.args.get(3))?;
    let entry = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Zset)?;
    let found = entry.map_or(0, |entry| range_spec.ranks(zset::view(&entry), Direction::Forward).len());
    ctx.reply.len_int(found);
    Ok(Outcome::Done)
}

fn remove(ctx: &mut Ctx<'_>, by: RangeType, event: KeyspaceEvent) -> CmdResult {
    let range_spec = RangeSpec::parse(by, ctx.args.get(2), ctx.args.get(3))?;
    let key = ctx.key(1);
    let (mut removed, mut remaining, mut ranks) = (0, 0, 0..0);
    if let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::Zset)? {
        ranks = range_spec.ranks(zset::view(&entry), Direction::Forward);
        removed = zset::remove_range(&mut entry, ranks.clone());
        remaining = zset::view(&entry).len();
    }
    if by == RangeType::Lex {
        let [first, last] = rank_arguments(&ranks);
        ctx.propagate_as(&[b"ZREMRANGEBYRANK", key.bytes, first.as_bytes(), last.as_bytes()]);
    }
    report_removed(ctx, key, removed, remaining, event);
    ctx.reply.len_int(removed);
    Ok(Outcome::Done)
}
