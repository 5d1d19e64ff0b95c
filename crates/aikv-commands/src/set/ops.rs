//! Set operations: intersection, union and difference.
//!
//! An intersection iterates over the smallest set. A difference iterates over either the first set or all the
//! others, whichever is estimated to be cheaper.

use super::SET;
use aikv_collections::element::SetMember;
use aikv_db::budget::Budget;
use aikv_db::command::args::{self, ArgCursor};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::large_read::{ReadCtx, ReplyKind};
use aikv_db::command::spec::{Flags, KeySpec, Spec, access, key, keynum, range};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, event};
use aikv_db::keyspace::{DeleteReason, HashedKey, Keyspace, TtlUpdate};
use aikv_db::resp::Args;
use aikv_db::value::cold::StoredRef;
use aikv_db::value::hyperloglog;
use aikv_db::value::set::{self, Probe, SetView};
use aikv_db::value::{self, DigitBuffer, EncodingLimits, Entry, ValueType, empty_entry};

const READ_ALL: &[KeySpec] = &[range(1, -1, 1, access::RO | access::ACCESS)];
const STORES: &[KeySpec] =
    &[key(1, access::OW | access::UPDATE), range(2, -1, 1, access::RO | access::ACCESS)];
const ALL_MEMBERS: &str = "O(N) for N members of all sets.";
const SMALLEST: &str = "O(N*M) where N is the size of the smallest set and M is the number of sets.";

const READING: Spec = Spec {
    arity: -2,
    flags: Flags::READONLY,
    keys: READ_ALL,
    complexity: ALL_MEMBERS,
    usage: "key [key ...]",
    tips: &["nondeterministic_output_order"],
    ..SET
};
const STORING: Spec = Spec {
    arity: -3,
    flags: Flags::WRITE.with(Flags::DENYOOM),
    keys: STORES,
    complexity: ALL_MEMBERS,
    usage: "destination key [key ...]",
    ..SET
};

const COUNTING: Spec = Spec {
    arity: -3,
    flags: Flags::READONLY,
    keys: &[keynum(1, access::RO | access::ACCESS)],
    since: "8.10.0",
    complexity: ALL_MEMBERS,
    ..SET
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "sinter",
            summary: "Returns the intersection of sets.",
            complexity: SMALLEST,
            ..READING
        },
        |ctx| reply_result(ctx, SetOp::Intersection),
    ),
    (
        Spec {
            name: "sinterstore",
            summary: "Stores the intersection of sets in a key.",
            complexity: SMALLEST,
            ..STORING
        },
        |ctx| store(ctx, SetOp::Intersection),
    ),
    (
        Spec {
            name: "sintercard",
            arity: -3,
            flags: Flags::READONLY,
            keys: &[keynum(1, access::RO | access::ACCESS)],
            since: "7.0.0",
            summary: "Returns the number of members in the intersection of sets.",
            complexity: SMALLEST,
            usage: "numkeys key [key ...] [LIMIT limit]",
            ..SET
        },
        |ctx| cardinality(ctx, SetOp::Intersection),
    ),
    (
        Spec {
            name: "sunioncard",
            summary: "Returns the number of members in the union of sets.",
            usage: "numkeys key [key ...] [APPROX] [LIMIT limit]",
            ..COUNTING
        },
        |ctx| cardinality(ctx, SetOp::Union),
    ),
    (
        Spec {
            name: "sdiffcard",
            summary: "Returns the number of members of the first set that are in none of the others.",
            usage: "numkeys key [key ...] [LIMIT limit]",
            ..COUNTING
        },
        |ctx| cardinality(ctx, SetOp::Difference),
    ),
    (Spec { name: "sunion", summary: "Returns the union of sets.", ..READING }, |ctx| {
        reply_result(ctx, SetOp::Union)
    }),
    (Spec { name: "sunionstore", summary: "Stores the union of sets in a key.", ..STORING }, |ctx| {
        store(ctx, SetOp::Union)
    }),
    (
        Spec {
            name: "sdiff",
            summary: "Returns the difference between the first set and the other sets.",
            ..READING
        },
        |ctx| reply_result(ctx, SetOp::Difference),
    ),
    (
        Spec {
            name: "sdiffstore",
            summary: "Stores the difference between the first set and the other sets in a key.",
            ..STORING
        },
        |ctx| store(ctx, SetOp::Difference),
    ),
];

/// An operation on sets or sorted sets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SetOp {
    Intersection,
    Union,
    Difference,
}

impl SetOp {
    /// Returns about how many members the operation visits or looks up.
    pub(crate) fn work(self, entries: &[Option<&Entry>]) -> usize {
        let mut lengths = entries.iter().map(|entry| entry.map_or(0, value::len));
        match self {
            SetOp::Union => lengths.sum(),
            SetOp::Intersection => lengths.min().unwrap_or(0) * entries.len(),
            SetOp::Difference => lengths.next().unwrap_or(0) * entries.len(),
        }
    }

    /// Returns the keyspace event of the STORE variant.
    const fn store_event(self) -> KeyspaceEvent {
        let name = match self {
            SetOp::Intersection => "sinterstore",
            SetOp::Union => "sunionstore",
            SetOp::Difference => "sdiffstore",
        };
        KeyspaceEvent::new(EventClass::SET, name)
    }
}

/// Looks up each key once to check its type and to apply the side effects of a read: lazy expiration, access
/// time and hit statistics. Returns true if any member has a TTL.
fn touch(ctx: &mut Ctx<'_>, keys: std::ops::Range<usize>) -> Result<bool, CmdError> {
    let mut has_ttls = false;
    for i in keys {
        let key = ctx.key(i);
        let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::Set)?;
        has_ttls |= entry.is_some_and(|entry| set::next_expiry(&entry).is_some());
    }
    Ok(has_ttls)
}

/// Looks up the entries of the keys without side effects. This needs only a shared borrow of the keyspace, so
/// the caller can hold all the entries at once.
pub(crate) fn entries<'k>(
    ks: &'k Keyspace,
    db: usize,
    args: &Args<'_>,
    keys: std::ops::Range<usize>,
) -> Vec<Option<StoredRef<'k>>> {
    keys.map(|i| ks.peek(db, HashedKey::new(args.get(i)))).collect()
}

fn views<'e>(entries: &'e [Option<StoredRef<'_>>], cutoff_ms: i64) -> Vec<Option<SetView<'e>>> {
    entries.iter().map(|entry| entry.as_ref().map(|entry| set::view_at(entry, cutoff_ms))).collect()
}

fn reply_result(ctx: &mut Ctx<'_>, op: SetOp) -> CmdResult {
    let keys = 1..ctx.args.len();
    touch(ctx, keys.clone())?;
    let (limits, cutoff_ms) = (EncodingLimits::from_config(ctx.config).set, ctx.expiry_cutoff_ms());
    let write = move |ReadCtx { values, reply, budget, .. }: ReadCtx<'_>| {
        let sets = Vec::from_iter(values.iter().map(|entry| entry.map(|it| set::view_at(it, cutoff_ms))));
        let (mark, mut found) = (reply.mark(), 0);
        compute(op, &sets, &limits, budget, &mut |member| {
            reply.bulk(member.bytes());
            found += 1;
            !reply.is_full()
        });
        reply.insert_header(mark, |head| head.set(found));
        Ok(budget.status()?)
    };
    let stored = entries(ctx.ks, ctx.db, &ctx.args, keys);
    let values = Vec::from_iter(stored.iter().map(Option::as_deref));
    ctx.inline_limit().reply_from(
        &values,
        ReplyKind::Set,
        ctx.reply,
        |limit| op.work(&values) >= limit,
        write,
    )
}

fn store(ctx: &mut Ctx<'_>, op: SetOp) -> CmdResult {
    let keys = 2..ctx.args.len();
    let has_ttls = touch(ctx, keys.clone())?;
    if has_ttls {
        // A replica repeats this command, and would count the expired members.
        for i in keys.clone() {
            ctx.ks.expire_any_fields(ctx.db, ctx.key(i), usize::MAX);
        }
    }
    let entries = entries(ctx.ks, ctx.db, &ctx.args, keys);
    let (sets, limits) =
        (views(&entries, ctx.expiry_cutoff_ms()), EncodingLimits::from_config(ctx.config).set);
    let mut result = match op {
        _ if has_ttls => build_with_ttls(op, &sets, &limits, ctx.budget),
        SetOp::Union => build_union(&sets, &limits, ctx.budget, usize::MAX),
        SetOp::Intersection | SetOp::Difference => {
            let (mut result, mut found, mut rest) = (empty_entry(ValueType::Set), 0, Vec::new());
            compute(op, &sets, &limits, ctx.budget, &mut |member| {
                found += 1;
                if limits.is_batched(found) {
                    rest.push(SetMember::new(member.bytes()));
                } else {
                    set::add(&mut result, &limits, member);
                }
                can_grow(ctx.budget, rest.len())
            });
            if ctx.budget.status().is_ok() {
                set::add_distinct(&mut result, rest);
            }
            result
        }
    };
    drop(entries);
    ctx.budget.status()?;
    let (len, key) = (set::view(&result).len(), ctx.key(1));
    if len > 0 {
        let mut inline = Vec::new();
        let payload = result.take_payload().into_new_payload(&mut inline);
        ctx.ks.set(ctx.db, key, ValueType::Set, payload, TtlUpdate::Clear);
        ctx.ks.record_write(ctx.db, key.bytes, op.store_event());
    } else if ctx.ks.remove(ctx.db, key, DeleteReason::Server) {
        ctx.ks.record_write(ctx.db, key.bytes, event::DEL);
    }
    ctx.reply.len_int(len);
    Ok(Outcome::Done)
}

const NO_KEYS: CmdError = CmdError::new("ERR numkeys should be greater than 0");
const TOO_MANY_KEYS: CmdError = CmdError::new("ERR Number of keys can't be greater than number of args");
const NEGATIVE_LIMIT: CmdError = CmdError::new("ERR LIMIT can't be negative");

/// Implements SINTERCARD, SUNIONCARD and SDIFFCARD.
fn cardinality(ctx: &mut Ctx<'_>, op: SetOp) -> CmdResult {
    let positive = |n: &i64| *n > 0;
    let count = args::int(ctx.args.get(1)).ok().filter(positive).ok_or(NO_KEYS)?;
    if count > ctx.args.len() as i64 - 2 {
        return Err(TOO_MANY_KEYS);
    }
    let keys = 2..2 + count as usize;
    let mut cursor = ArgCursor::new(ctx.args, keys.end);
    let (mut limit, mut approx) = (usize::MAX, false);
    while !cursor.is_done() {
        if op == SetOp::Union && cursor.take_keyword("approx") {
            approx = true;
            continue;
        }
        if cursor.remaining() < 2 || !cursor.take_keyword("limit") {
            return Err(error::SYNTAX);
        }
        let parsed = args::int(cursor.take()?).ok().and_then(|n| usize::try_from(n).ok());
        limit = match parsed.ok_or(NEGATIVE_LIMIT)? {
            0 => usize::MAX,
            limit => limit,
        };
    }
    touch(ctx, keys.clone())?;
    let entries = entries(ctx.ks, ctx.db, &ctx.args, keys);
    let (sets, limits) =
        (views(&entries, ctx.expiry_cutoff_ms()), EncodingLimits::from_config(ctx.config).set);
    let mut found = 0;
    match op {
        SetOp::Union if approx => found = estimate_union(&sets).min(limit),
        SetOp::Union => found = count_union(&sets, &limits, ctx.budget, limit),
        SetOp::Intersection | SetOp::Difference => compute(op, &sets, &limits, ctx.budget, &mut |_| {
            found += 1;
            found < limit
        }),
    }
    ctx.reply.len_int(found);
    Ok(Outcome::Done)
}

/// Returns the size of the union, capped at `max`.
fn count_union(sets: &[Option<SetView<'_>>], limits: &set::SetLimits, budget: &Budget, max: usize) -> usize {
    let lengths = || sets.iter().flatten().map(|set| set.live_len());
    let longest = lengths().max().unwrap_or(0);
    if longest >= max || longest == lengths().sum::<usize>() {
        return longest.min(max);
    }
    set::view(&build_union(sets, limits, budget, max)).len()
}

/// Estimates the size of the union with a HyperLogLog, in constant memory.
fn estimate_union(sets: &[Option<SetView<'_>>]) -> usize {
    let mut registers = Box::<hyperloglog::Registers>::default();
    for member in sets.iter().flatten().flat_map(|set| set.iter()) {
        let (index, value) = hyperloglog::index_and_rank(member.bytes(&mut DigitBuffer::default()));
        registers.raise(index, value);
    }
    registers.estimate() as usize
}

// ---- algorithms ----

/// Receives each member of a result. Returning false stops the iteration.
type Visitor<'e> = &'e mut dyn FnMut(&Probe<'_>) -> bool;

/// Visits each member of the result exactly once. Missing keys count as empty sets.
fn compute(
    op: SetOp,
    sets: &[Option<SetView<'_>>],
    limits: &set::SetLimits,
    budget: &Budget,
    visit: Visitor<'_>,
) {
    match op {
        SetOp::Intersection => intersect(sets, visit),
        SetOp::Union => visit_all(&build_union(sets, limits, budget, usize::MAX), visit),
        SetOp::Difference => subtract(sets, limits, budget, visit),
    }
}

fn visit_all(result: &Entry, visit: Visitor<'_>) {
    set::view(result).probe_each(None, visit);
}

fn intersect(sets: &[Option<SetView<'_>>], visit: Visitor<'_>) {
    let Some(mut sets) = sets.iter().copied().collect::<Option<Vec<SetView<'_>>>>() else { return };
    sets.sort_by_key(|set| set.len());
    let (smallest, others) = sets.split_first().expect("there is at least one key");
    smallest.probe_each(others.first().copied(), |probe| {
        !others.iter().all(|set| set.contains(probe)) || visit(probe)
    });
}

/// Builds the union, stopping at `max` members. The result is incomplete if the budget is exceeded.
fn build_union(sets: &[Option<SetView<'_>>], limits: &set::SetLimits, budget: &Budget, max: usize) -> Entry {
    let mut result = empty_entry(ValueType::Set);
    // Start with the largest set, which determines the encoding.
    let mut sets: Vec<SetView<'_>> = sets.iter().copied().flatten().collect();
    sets.sort_by_key(|set| std::cmp::Reverse(set.len()));
    for (i, set) in sets.iter().enumerate() {
        if max == usize::MAX && limits.is_batched(set.len()) {
            add_large_set(&mut result, *set, budget);
            continue;
        }
        for member in set.iter() {
            let mut digits = DigitBuffer::default();
            let probe = Probe::from_value(member, &mut digits);
            if i == 0 && set::view(&result).is_empty() {
                set::prepare(&mut result, limits, probe.bytes(), set.len());
            }
            set::add(&mut result, limits, &probe);
            if (max != usize::MAX && set::view(&result).len() >= max) || !can_grow(budget, 0) {
                return result;
            }
        }
    }
    result
}

/// Builds a result whose members have the latest expire time among the sets for a union, and otherwise the
/// earliest. A set in which the member has no TTL does not count. The result is incomplete if the budget is
/// exceeded.
fn build_with_ttls(
    op: SetOp,
    sets: &[Option<SetView<'_>>],
    limits: &set::SetLimits,
    budget: &Budget,
) -> Entry {
    let mut result = empty_entry(ValueType::Set);
    if op == SetOp::Union {
        for item in sets.iter().flatten().flat_map(|set| set.items()).take_while(|_| can_grow(budget, 0)) {
            let mut digits = DigitBuffer::default();
            let member = Probe::from_value(item.field, &mut digits);
            let old = set::view(&result).item(&member).and_then(|item| item.expiry);
            set::put(&mut result, limits, &member, old.max(item.expiry));
        }
    } else {
        let sources = if op == SetOp::Difference { &sets[..1] } else { sets };
        compute(op, sets, limits, budget, &mut |member| {
            let expiry = sources.iter().flatten().filter_map(|set| set.item(member)?.expiry).min();
            set::put(&mut result, limits, member, expiry);
            can_grow(budget, 0)
        });
    }
    result
}

fn add_large_set(result: &mut Entry, set: SetView<'_>, budget: &Budget) {
    let (present, mut missing) = (set::view(result), Vec::new());
    set.probe_each(Some(present), |probe| {
        if !present.contains(probe) {
            missing.push(SetMember::new(probe.bytes()));
        }
        can_grow(budget, missing.len())
    });
    if budget.status().is_ok() {
        set::add_distinct(result, missing);
    }
}

/// Charges a result as it grows. `batched` members have yet to get their place in its table.
#[inline]
fn can_grow(budget: &Budget, batched: usize) -> bool {
    budget.reserve(2 * batched * size_of::<SetMember>()).is_ok()
}

fn subtract(sets: &[Option<SetView<'_>>], limits: &set::SetLimits, budget: &Budget, visit: Visitor<'_>) {
    let Some((Some(first), others)) = sets.split_first() else { return };
    let mut others: Vec<SetView<'_>> = others.iter().copied().flatten().collect();
    let probe_cost = first.len() * (others.len() + 1) / 2;
    let removal_cost = first.len() + others.iter().map(|set| set.len()).sum::<usize>();
    if probe_cost <= removal_cost {
        // Probe the largest set first, because it most likely contains the member.
        others.sort_by_key(|set| std::cmp::Reverse(set.len()));
        let is_removed = |probe: &Probe<'_>| others.iter().any(|set| set.contains(probe));
        return first.probe_each(others.first().copied(), |probe| is_removed(probe) || visit(probe));
    }
    let mut result = build_union(&[Some(*first)], limits, budget, usize::MAX);
    for member in others.iter().flat_map(|set| set.iter()) {
        let mut digits = DigitBuffer::default();
        set::remove(&mut result, &Probe::from_value(member, &mut digits));
        if set::view(&result).is_empty() {
            return;
        }
    }
    visit_all(&result, visit);
}
