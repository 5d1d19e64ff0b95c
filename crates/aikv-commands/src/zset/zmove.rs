//! ZMOVE, BZMOVE and ZMOVEMEMBER, which move members and their scores between sorted sets. All three are
//! propagated as ZREM and ZADD.

use super::pop::{BAD_COUNT, MAX, MIN, block_on_zsets};
use super::range::{RangeSpec, RangeType};
use super::{ZADD_EVENT, ZREM_EVENT, ZSET, limits, report_removed};
use aikv_db::command::args::{ArgCursor, int_in, timeout_ms};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, KeySpec, OnTimeout, Spec, WRITE_DENYOOM, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::keyspace::change_log::KeyspaceEvent;
use aikv_db::resp::OwnedArgs;
use aikv_db::value::{DigitBuffer, Direction, ValueType, zset};
use aikv_sys::util::num;

const MOVES: &[KeySpec] =
    &[key(1, access::RW | access::ACCESS | access::DELETE), key(2, access::RW | access::UPDATE)];

const MOVE: Spec = Spec {
    flags: WRITE_DENYOOM,
    keys: MOVES,
    since: "8.12.0",
    complexity: "O(K*(log(N)+log(M))) for K members moved between sorted sets of N and M.",
    on_timeout: OnTimeout::NullArray,
    ..ZSET
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "zmove",
            arity: -4,
            summary: "Moves the lowest or highest members, or a score range, to another sorted set.",
            usage: "source destination <MIN | MAX | BYSCORE min max> [COUNT count]",
            ..MOVE
        },
        zmove,
    ),
    (
        Spec {
            name: "bzmove",
            arity: -5,
            flags: WRITE_DENYOOM.with(Flags::BLOCKING),
            summary: "Moves the lowest or highest members to another sorted set. Blocks until one exists.",
            usage: "source destination <MIN | MAX> timeout [COUNT count]",
            ..MOVE
        },
        bzmove,
    ),
    (
        Spec {
            name: "zmovemember",
            arity: -6,
            summary: "Moves the specified members from one sorted set to another.",
            usage: "source destination MEMBERS nummembers member [member ...] [NX | XX]",
            ..MOVE
        },
        zmovemember,
    ),
];

/// Members and their scores.
type Moved = Vec<(Box<[u8]>, f64)>;

/// Selects the members that ZMOVE or BZMOVE moves.
struct Selection<'a> {
    direction: Direction,
    /// The BYSCORE range.
    scores: Option<RangeSpec<'a>>,
    /// Maximum number of members.
    count: usize,
    /// The event for the source.
    event: KeyspaceEvent,
}

impl<'a> Selection<'a> {
    fn parse_end(cursor: &mut ArgCursor<'a>) -> Result<Selection<'a>, CmdError> {
        let end = match () {
            () if cursor.take_keyword("min") => MIN,
            () if cursor.take_keyword("max") => MAX,
            () => return Err(error::SYNTAX),
        };
        Ok(Selection { direction: end.direction, scores: None, count: 1, event: end.event })
    }

    fn parse_count(&mut self, cursor: &mut ArgCursor<'a>) -> Result<(), CmdError> {
        if cursor.take_keyword("count") {
            self.count = int_in(cursor.take()?, 1, i64::MAX, BAD_COUNT).map_err(|_| BAD_COUNT)? as usize;
        }
        if cursor.is_done() { Ok(()) } else { Err(error::SYNTAX) }
    }
}

fn zmove(ctx: &mut Ctx<'_>) -> CmdResult {
    let mut cursor = ArgCursor::new(ctx.args, 3);
    let mut selection = if cursor.take_keyword("byscore") {
        let scores = Some(RangeSpec::parse(RangeType::Score, cursor.take()?, cursor.take()?)?);
        Selection { direction: Direction::Forward, scores, count: usize::MAX, event: ZREM_EVENT }
    } else {
        Selection::parse_end(&mut cursor)?
    };
    selection.parse_count(&mut cursor)?;
    if !move_selected(ctx, &selection)? {
        ctx.reply.null_array();
    }
    Ok(Outcome::Done)
}

fn bzmove(ctx: &mut Ctx<'_>) -> CmdResult {
    let mut cursor = ArgCursor::new(ctx.args, 3);
    let mut selection = Selection::parse_end(&mut cursor)?;
    let timeout_ms = timeout_ms(cursor.take()?, ctx.now_ms())?;
    selection.parse_count(&mut cursor)?;
    if move_selected(ctx, &selection)? {
        return Ok(Outcome::Done);
    }
    if ctx.args.get(1) == ctx.args.get(2) {
        // Moving to the same key never moves anything, so do not block.
        ctx.reply.null_array();
        return Ok(Outcome::Done);
    }
    Ok(block_on_zsets(ctx, 1..2, timeout_ms))
}

/// Returns true if the source exists and the destination is a different key. Fails if either has the wrong
/// type.
fn can_move(ctx: &mut Ctx<'_>) -> Result<bool, CmdError> {
    let (source, target) = (ctx.key(1), ctx.key(2));
    if check_type(ctx.ks.write(ctx.db, source), ValueType::Zset)?.is_none() {
        return Ok(false);
    }
    check_type(ctx.ks.write(ctx.db, target), ValueType::Zset)?;
    Ok(source.bytes != target.bytes)
}

/// Moves the selected members and replies with them. Returns false if there are none.
fn move_selected(ctx: &mut Ctx<'_>, selection: &Selection<'_>) -> Result<bool, CmdError> {
    if !can_move(ctx)? {
        return Ok(false);
    }
    let source = ctx.key(1);
    let mut entry = ctx.ks.write(ctx.db, source).expect("the source key exists");
    let view = zset::view(&entry);
    let ranks = selection.scores.map_or(0..view.len(), |scores| scores.ranks(view, Direction::Forward));
    let count = selection.count.min(ranks.len());
    let ranks = match selection.direction {
        Direction::Forward => ranks.start..ranks.start + count,
        Direction::Backward => ranks.end - count..ranks.end,
    };
    let mut digits = DigitBuffer::default();
    let members = view.range(ranks.clone(), selection.direction);
    let moved: Moved = members.map(|(member, score)| (member.bytes(&mut digits).into(), score)).collect();
    zset::remove_range(&mut entry, ranks);
    let remaining = zset::view(&entry).len();
    drop(entry);
    Ok(finish_move(ctx, moved, remaining, selection.event))
}

fn zmovemember(ctx: &mut Ctx<'_>) -> CmdResult {
    let mut cursor = ArgCursor::new(ctx.args, 3);
    // XX requires that a member already exists in the destination, and NX that it does not.
    let (mut has_nx, mut has_xx, mut named) = (false, false, Vec::new());
    while !cursor.is_done() {
        if !has_nx && cursor.take_keyword("nx") {
            has_nx = true;
        } else if !has_xx && cursor.take_keyword("xx") {
            has_xx = true;
        } else if named.is_empty() && cursor.take_keyword("members") {
            for _ in 0..int_in(cursor.take()?, 1, i64::MAX, BAD_MEMBERS).map_err(|_| BAD_MEMBERS)? {
                named.push(cursor.take().map_err(|_| NUMMEMBERS_MISMATCH)?);
            }
        } else {
            return Err(error::SYNTAX);
        }
    }
    // The arity leaves no way to omit MEMBERS without a syntax error.
    if has_nx && has_xx {
        return Err(CmdError::new("ERR XX and NX options at the same time are not compatible"));
    }
    if !can_move(ctx)? {
        ctx.reply.null_array();
        return Ok(Outcome::Done);
    }
    let (source, target) = (ctx.key(1), ctx.key(2));
    if has_nx || has_xx {
        let destination = ctx.ks.peek(ctx.db, target);
        let has = |member: &[u8]| destination.as_ref().is_some_and(|e| zset::view(e).score(member).is_some());
        named.retain(|member| has(member) == has_xx);
    }
    let mut entry = ctx.ks.write(ctx.db, source).expect("the source key exists");
    let (mut moved, mut remaining) = (Moved::new(), zset::view(&entry).len());
    for member in named {
        if remaining > 0
            && let Some(score) = zset::remove(&mut entry, member)
        {
            moved.push((member.into(), score));
            remaining -= 1;
        }
    }
    drop(entry);
    if !finish_move(ctx, moved, remaining, ZREM_EVENT) {
        ctx.reply.null_array();
    }
    Ok(Outcome::Done)
}

const BAD_MEMBERS: CmdError = CmdError::new("ERR Number of members must be a positive integer");
const NUMMEMBERS_MISMATCH: CmdError =
    CmdError::new("ERR The `num-members` parameter must match the number of arguments");

/// Adds the members in `moved` to the destination. The caller has already removed them from the source.
/// Records the changes to both keys and replies with the members. `remaining` is the new size of the source.
/// Returns false if `moved` is empty.
fn finish_move(ctx: &mut Ctx<'_>, moved: Moved, remaining: usize, event: KeyspaceEvent) -> bool {
    let Some((first, _)) = moved.first() else { return false };
    let (db, source, target, limits) = (ctx.db, ctx.key(1), ctx.key(2), limits(ctx.config));
    if ctx.ks.write(db, target).is_none() {
        drop(ctx.ks.insert(db, target, ValueType::Zset, zset::empty(), None));
    }
    let mut entry = ctx.ks.write(db, target).expect("the destination key exists");
    zset::prepare(&mut entry, &limits, moved.len(), first.len());
    let mut changed = 0;
    for (member, score) in &moved {
        changed += usize::from(zset::set(&mut entry, &limits, member, *score) != Some(*score));
    }
    drop(entry);
    report_removed(ctx, source, moved.len(), remaining, event);
    if changed > 0 {
        ctx.ks.record_writes(db, target.bytes, ZADD_EVENT, changed);
    }
    ctx.reply.array(moved.len());
    for (member, score) in &moved {
        ctx.reply.array(2);
        ctx.reply.bulk(member);
        ctx.reply.double(*score);
    }
    if ctx.is_propagating() {
        let mut remove = OwnedArgs::from_slices(&[b"ZREM", source.bytes]);
        let mut add = OwnedArgs::from_slices(&[b"ZADD", target.bytes]);
        let mut text = Vec::new();
        for (member, score) in &moved {
            text.clear();
            num::push_f64(&mut text, *score);
            remove.push(member);
            add.push(&text);
            add.push(member);
        }
        ctx.propagate = Propagate::As(vec![remove, add]);
    }
    true
}
