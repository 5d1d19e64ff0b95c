//! Set operations on sorted sets: ZUNION, ZINTER, ZDIFF, their STORE variants, and ZINTERCARD. Regular sets
//! are accepted as inputs, and their members have the score 1.

use super::{Scores, ZSET, limits, propagate_stored, store};
use crate::set::ops::SetOp;
use aikv_db::command::args::{ArgCursor, int, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::large_read::{ReadCtx, ReplyKind};
use aikv_db::command::spec::{Flags, KeySpec, Spec, WRITE_DENYOOM, access, key, keynum};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::resp::Args;
use aikv_db::value::cold::StoredRef;
use aikv_db::value::set::{self, Probe};
use aikv_db::value::{Entry, ListpackValue, ValueType, empty_entry, entry_type, zset};
use aikv_sys::util::num;
use foldhash::{HashMap, HashSet};
use std::borrow::Cow;
use std::ops::Range;

const READS_MANY: &[KeySpec] = &[keynum(1, access::RO | access::ACCESS)];
const STORES_MANY: &[KeySpec] =
    &[key(1, access::OW | access::UPDATE), keynum(2, access::RO | access::ACCESS)];

const READ: Spec = Spec { arity: -3, flags: Flags::READONLY, keys: READS_MANY, since: "6.2.0", ..ZSET };
const STORE: Spec = Spec { arity: -4, flags: WRITE_DENYOOM, keys: STORES_MANY, since: "2.0.0", ..ZSET };

const UNION_COST: &str = "O(N)+O(M*log(M)) for N members in all sets and M in the result.";
const INTER_COST: &str =
    "O(N*K)+O(M*log(M)) for K sets, N members in the smallest of them and M in the result.";

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "zunion",
            summary: "Returns the union of sorted sets.",
            complexity: UNION_COST,
            usage: "numkeys key [key ...] [WEIGHTS weight [weight ...]] \
                    [AGGREGATE <SUM | MIN | MAX | COUNT>] [WITHSCORES]",
            ..READ
        },
        |ctx| reply_result(ctx, &UNION),
    ),
    (
        Spec {
            name: "zinter",
            summary: "Returns the intersection of sorted sets.",
            complexity: INTER_COST,
            usage: "numkeys key [key ...] [WEIGHTS weight [weight ...]] \
                    [AGGREGATE <SUM | MIN | MAX | COUNT>] [WITHSCORES]",
            ..READ
        },
        |ctx| reply_result(ctx, &INTER),
    ),
    (
        Spec {
            name: "zdiff",
            summary: "Returns the difference between the first sorted set and the others.",
            complexity: UNION_COST,
            usage: "numkeys key [key ...] [WITHSCORES]",
            ..READ
        },
        |ctx| reply_result(ctx, &DIFF),
    ),
    (
        Spec {
            name: "zintercard",
            since: "7.0.0",
            summary: "Returns the number of members in the intersection of sorted sets.",
            complexity: "O(N*K) for K sets and N members in the smallest of them.",
            usage: "numkeys key [key ...] [LIMIT limit]",
            ..READ
        },
        zintercard,
    ),
    (
        Spec {
            name: "zunionstore",
            summary: "Stores the union of sorted sets in a key.",
            complexity: UNION_COST,
            usage: "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] \
                    [AGGREGATE <SUM | MIN | MAX | COUNT>]",
            ..STORE
        },
        |ctx| store_result(ctx, &UNION),
    ),
    (
        Spec {
            name: "zinterstore",
            summary: "Stores the intersection of sorted sets in a key.",
            complexity: INTER_COST,
            usage: "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] \
                    [AGGREGATE <SUM | MIN | MAX | COUNT>]",
            ..STORE
        },
        |ctx| store_result(ctx, &INTER),
    ),
    (
        Spec {
            name: "zdiffstore",
            since: "6.2.0",
            summary: "Stores the difference between the first sorted set and the others in a key.",
            complexity: UNION_COST,
            usage: "destination numkeys key [key ...]",
            ..STORE
        },
        |ctx| store_result(ctx, &DIFF),
    ),
];

const SET_WITH_TTLS: CmdError = CmdError::new("ERR operation not supported on a set with member expirations");
const BAD_WEIGHT: CmdError = CmdError::new("ERR weight value is not a float");
const BAD_LIMIT: CmdError = CmdError::new("ERR LIMIT can't be negative");

/// A set operation and the keyspace event of its STORE variant.
struct Operation {
    op: SetOp,
    event: KeyspaceEvent,
}

const UNION: Operation =
    Operation { op: SetOp::Union, event: KeyspaceEvent::new(EventClass::ZSET, "zunionstore") };
const INTER: Operation =
    Operation { op: SetOp::Intersection, event: KeyspaceEvent::new(EventClass::ZSET, "zinterstore") };
const DIFF: Operation =
    Operation { op: SetOp::Difference, event: KeyspaceEvent::new(EventClass::ZSET, "zdiffstore") };

/// The AGGREGATE option: how to combine the scores of a member that is in several inputs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// Sum the weights of the inputs that contain the member, ignoring the member's scores.
    Count,
}

impl Aggregate {
    fn apply(self, old: f64, other: f64) -> f64 {
        match self {
            // The sum of +inf and -inf is 0, as in Redis.
            Aggregate::Sum | Aggregate::Count => Some(old + other).filter(|sum| !sum.is_nan()).unwrap_or(0.0),
            Aggregate::Min => {
                if other < old {
                    other
                } else {
                    old
                }
            }
            Aggregate::Max => {
                if other > old {
                    other
                } else {
                    old
                }
            }
        }
    }
}

/// Whether a command replies with the result, stores it or counts its members. The purpose determines which
/// options the command accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Reply,
    Store,
    Count,
}

/// The parsed arguments of a set operation.
struct Plan {
    keys: Range<usize>,
    weights: Vec<f64>,
    aggregate: Aggregate,
    scores: Scores,
    /// The LIMIT of ZINTERCARD, or 0 for no limit.
    limit: usize,
}

impl Plan {
    /// Parses the arguments, starting with `numkeys` at index `at`. Key types are checked before the options.
    fn parse(ctx: &mut Ctx<'_>, at: usize, op: SetOp, purpose: Purpose) -> Result<Plan, CmdError> {
        let count = int(ctx.args.get(at))?;
        if count < 1 {
            let text = format!("ERR at least 1 input key is needed for '{}' command", ctx.name);
            return Err(CmdError::text(text));
        }
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        if count > ctx.args.len() - at - 1 {
            return Err(error::SYNTAX);
        }
        let keys = at + 1..at + 1 + count;
        for i in keys.clone() {
            let Some(entry) = ctx.ks.read(ctx.db, ctx.key(i)) else { continue };
            match entry_type(&entry) {
                ValueType::Set if set::next_expiry(&entry).is_some() => return Err(SET_WITH_TTLS),
                ValueType::Zset | ValueType::Set => {}
                _ => return Err(error::WRONG_TYPE),
            }
        }
        let weights = vec![1.0; count];
        let (aggregate, scores) = (Aggregate::Sum, Scores::Without);
        let mut plan = Plan { keys, weights, aggregate, scores, limit: 0 };
        let mut cursor = ArgCursor::new(ctx.args, plan.keys.end);
        let scored = op != SetOp::Difference && purpose != Purpose::Count;
        while !cursor.is_done() {
            if scored && cursor.remaining() > count && cursor.take_keyword("weights") {
                for weight in &mut plan.weights {
                    *weight = num::parse_f64(cursor.take()?).ok_or(BAD_WEIGHT)?;
                }
            } else if scored && cursor.remaining() >= 2 && cursor.take_keyword("aggregate") {
                plan.aggregate = match cursor.take()? {
                    arg if is_keyword(arg, "sum") => Aggregate::Sum,
                    arg if is_keyword(arg, "min") => Aggregate::Min,
                    arg if is_keyword(arg, "max") => Aggregate::Max,
                    arg if is_keyword(arg, "count") => Aggregate::Count,
                    _ => return Err(error::SYNTAX),
                };
            } else if purpose == Purpose::Reply && cursor.take_keyword("withscores") {
                plan.scores = Scores::With;
            } else if purpose == Purpose::Count && cursor.remaining() >= 2 && cursor.take_keyword("limit") {
                let limit = num::parse_i64(cursor.take()?).and_then(|n| usize::try_from(n).ok());
                plan.limit = limit.ok_or(BAD_LIMIT)?;
            } else {
                return Err(error::SYNTAX);
            }
        }
        Ok(plan)
    }

    /// Looks up the input keys without side effects.
    fn entries<'a>(&self, ks: &'a Keyspace, db: usize, args: Args<'_>) -> Vec<Option<StoredRef<'a>>> {
        self.keys.clone().map(|i| ks.peek(db, HashedKey::new(args.get(i)))).collect()
    }

    /// Returns the inputs sorted by size, smallest first. For ZDIFF and ZDIFFSTORE, the inputs stay in
    /// argument order.
    fn sources<'a>(&self, entries: impl Iterator<Item = Option<&'a Entry>>, op: SetOp) -> Vec<Input<'a>> {
        let source = |(entry, weight): (Option<&'a Entry>, &f64)| Input {
            members: entry.map_or(Members::Missing, |entry| match entry_type(entry) {
                ValueType::Zset => Members::Zset(zset::view(entry)),
                _ => Members::Set(set::view(entry)),
            }),
            weight: *weight,
            ignore_scores: self.aggregate == Aggregate::Count,
        };
        let mut sources: Vec<Input<'a>> = entries.zip(&self.weights).map(source).collect();
        if op != SetOp::Difference {
            sources.sort_by_key(|source| source.len());
        }
        sources
    }
}

/// One input of a set operation.
struct Input<'a> {
    members: Members<'a>,
    weight: f64,
    /// True for AGGREGATE COUNT, where every score counts as 1.
    ignore_scores: bool,
}

#[derive(Clone, Copy)]
enum Members<'a> {
    Zset(zset::ZsetView<'a>),
    Set(set::SetView<'a>),
    Missing,
}

/// A member of the result and its score.
type Scored<'a> = (Cow<'a, [u8]>, f64);

impl<'a> Input<'a> {
    fn len(&self) -> usize {
        match self.members {
            Members::Zset(view) => view.len(),
            Members::Set(view) => view.len(),
            Members::Missing => 0,
        }
    }

    fn iter(&self) -> Box<dyn Iterator<Item = Scored<'a>> + 'a> {
        let bytes = |member: ListpackValue<'a>| match member {
            ListpackValue::Str(bytes) => Cow::Borrowed(bytes),
            ListpackValue::Int(_) => Cow::Owned(member.to_vec()),
        };
        let ignore_scores = self.ignore_scores;
        let effective_score = move |score| if ignore_scores { 1.0 } else { score };
        match self.members {
            Members::Zset(view) => {
                Box::new(view.iter().map(move |(member, s)| (bytes(member), effective_score(s))))
            }
            Members::Set(view) => Box::new(view.iter().map(move |member| (bytes(member), 1.0))),
            Members::Missing => Box::new(std::iter::empty()),
        }
    }

    /// Returns the unweighted score of a member.
    fn score(&self, member: &[u8]) -> Option<f64> {
        match self.members {
            Members::Zset(view) if self.ignore_scores => view.score(member).map(|_| 1.0),
            Members::Zset(view) => view.score(member),
            Members::Set(view) => view.contains(&Probe::new(member)).then_some(1.0),
            Members::Missing => None,
        }
    }

    /// Applies the weight to a score. Zero times infinity is 0, as in Redis.
    fn weighted(&self, score: f64) -> f64 {
        Some(self.weight * score).filter(|product| !product.is_nan()).unwrap_or(0.0)
    }
}

/// Returns the union, in arbitrary order.
fn union<'a>(sources: &[Input<'a>], aggregate: Aggregate) -> Vec<Scored<'a>> {
    let mut all: HashMap<Cow<'a, [u8]>, f64> = HashMap::default();
    all.reserve(sources.last().map_or(0, Input::len));
    for source in sources {
        for (member, score) in source.iter() {
            let score = source.weighted(score);
            all.entry(member).and_modify(|old| *old = aggregate.apply(*old, score)).or_insert(score);
        }
    }
    all.into_iter().collect()
}

/// Visits each member of the intersection until the callback breaks.
fn for_each_in_intersection<'a>(
    sources: &[Input<'a>],
    aggregate: Aggregate,
    visit: &mut dyn FnMut(Scored<'a>) -> std::ops::ControlFlow<()>,
) {
    let Some((smallest, others)) = sources.split_first() else { return };
    'members: for (member, score) in smallest.iter() {
        let mut score = smallest.weighted(score);
        for other in others {
            let Some(found) = other.score(&member) else { continue 'members };
            score = aggregate.apply(score, found * other.weight);
        }
        if visit((member, score)).is_break() {
            return;
        }
    }
}

/// Returns the members of the first input that are in none of the others.
fn difference<'a>(sources: &[Input<'a>]) -> Vec<Scored<'a>> {
    let Some((first, others)) = sources.split_first() else { return Vec::new() };
    // Walking a small input once is cheaper than asking it about every member of the first.
    let (small, large): (Vec<_>, Vec<_>) = others.iter().partition(|other| other.len() < first.len() / 4);
    let walked = small.into_iter().flat_map(Input::iter).map(|(member, _)| member);
    let excluded: HashSet<_> = walked.filter(|member| first.score(member).is_some()).collect();
    let is_kept =
        |member: &[u8]| !excluded.contains(member) && large.iter().all(|other| other.score(member).is_none());
    first.iter().filter(|(member, _)| is_kept(member)).collect()
}

/// Returns the result of the operation, sorted by score and then by member.
fn combine<'a>(plan: &Plan, op: SetOp, sources: &[Input<'a>]) -> Vec<Scored<'a>> {
    let mut result = match op {
        SetOp::Union => union(sources, plan.aggregate),
        SetOp::Difference => difference(sources),
        SetOp::Intersection => {
            let mut common = Vec::new();
            for_each_in_intersection(sources, plan.aggregate, &mut |scored| {
                common.push(scored);
                std::ops::ControlFlow::Continue(())
            });
            common
        }
    };
    let order = |a: &Scored<'_>, b: &Scored<'_>| {
        // Adding 0.0 turns -0.0 into 0.0, so that both compare as equal.
        (a.1 + 0.0).total_cmp(&(b.1 + 0.0)).then_with(|| a.0.cmp(&b.0))
    };
    result.sort_unstable_by(order);
    result
}

fn reply_result(ctx: &mut Ctx<'_>, operation: &Operation) -> CmdResult {
    let (op, plan) = (operation.op, Plan::parse(ctx, 1, operation.op, Purpose::Reply)?);
    let stored = crate::set::ops::entries(ctx.ks, ctx.db, &ctx.args, plan.keys.clone());
    let values = Vec::from_iter(stored.iter().map(Option::as_deref));
    let write = move |read: ReadCtx<'_>| {
        let result = combine(&plan, op, &plan.sources(read.values.iter().copied(), op));
        let members = result.iter().map(|(member, score)| (ListpackValue::Str(member), *score));
        plan.scores.write_all(read.reply, result.len(), members);
        Ok(())
    };
    ctx.inline_limit().reply_from(
        &values,
        ReplyKind::Array,
        ctx.reply,
        |limit| op.work(&values) >= limit,
        write,
    )
}

fn store_result(ctx: &mut Ctx<'_>, operation: &Operation) -> CmdResult {
    let plan = Plan::parse(ctx, 2, operation.op, Purpose::Store)?;
    let (to, limits) = (ctx.key(1), limits(ctx.config));
    let mut built = empty_entry(ValueType::Zset);
    {
        let entries = plan.entries(ctx.ks, ctx.db, ctx.args);
        let sources = plan.sources(entries.iter().map(Option::as_deref), operation.op);
        if operation.op == SetOp::Union {
            // The members of the largest source are in a map and in a list at once.
            ctx.budget.reserve(sources.last().map_or(0, Input::len) * 3 * size_of::<Scored<'_>>())?;
        }
        let result = combine(&plan, operation.op, &sources);
        ctx.budget.reserve(result.iter().map(|(member, _)| zset::member_bytes(member)).sum())?;
        zset::fill(&mut built, &limits, &result);
    }
    let stored = store(ctx, to, built, operation.event, 1);
    if plan.aggregate == Aggregate::Count {
        propagate_stored(ctx, to);
    }
    ctx.reply.len_int(stored);
    Ok(Outcome::Done)
}

fn zintercard(ctx: &mut Ctx<'_>) -> CmdResult {
    let plan = Plan::parse(ctx, 1, SetOp::Intersection, Purpose::Count)?;
    let mut count = 0;
    {
        let entries = plan.entries(ctx.ks, ctx.db, ctx.args);
        for_each_in_intersection(
            &plan.sources(entries.iter().map(Option::as_deref), SetOp::Intersection),
            plan.aggregate,
            &mut |_| {
                count += 1;
                if count == plan.limit {
                    return std::ops::ControlFlow::Break(());
                }
                std::ops::ControlFlow::Continue(())
            },
        );
    }
    ctx.reply.len_int(count);
    Ok(Outcome::Done)
}
