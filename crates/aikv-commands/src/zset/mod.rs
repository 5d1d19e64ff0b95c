//! Basic sorted set commands (add, remove, score, rank, ZRANDMEMBER and ZSCAN) and helpers shared by all
//! sorted set commands.

pub(crate) mod ops;
pub(crate) mod pop;
pub(crate) mod range;
pub(crate) mod zmove;

use crate::generic::scan::scan_value;
use aikv_config::Config;
use aikv_db::command::args::{PICK_STEPS, is_keyword, parse_random_count, repeated_count};
use aikv_db::command::error::{self, CmdError, CmdResult, wrong_arity};
use aikv_db::command::spec::{
    Acl, Flags, KeySpec, READS_FAST, READS_KEY, SPEC, Spec, WRITE_DENYOOM, access, key,
};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, event};
use aikv_db::keyspace::{DeleteReason, HashedKey, TtlUpdate};
use aikv_db::resp::reply::Proto;
use aikv_db::resp::{Args, OwnedArgs, Reply};
use aikv_db::value::{self, Entry, ListpackValue, ValueType, zset};
use aikv_sys::util::num;

/// Spec defaults for sorted set commands.
pub(super) const ZSET: Spec = Spec { group: "sorted-set", acl: Acl::SORTEDSET, ..SPEC };
/// Key specs of a command that removes members from a single key.
pub(super) const REMOVES_FROM_KEY: &[KeySpec] = &[key(1, access::RW | access::DELETE)];

const LOG_N: &str = "O(log(N)) for a sorted set of N members.";
const PER_MEMBER: &str = "O(M*log(N)) for M specified members and a sorted set of N members.";

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "zadd",
            member: 3,
            arity: -4,
            flags: WRITE_DENYOOM.with(Flags::FAST),
            keys: &[key(1, access::RW | access::UPDATE)],
            since: "1.2.0",
            summary: "Adds members to a sorted set or updates their scores. Creates the key if needed.",
            complexity: PER_MEMBER,
            usage: "key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]",
            history: &[
                ("2.4.0", "Accepts multiple elements."),
                ("3.0.2", "Added the `XX`, `NX`, `CH` and `INCR` options."),
                ("6.2.0", "Added the `GT` and `LT` options."),
            ],
            ..ZSET
        },
        zadd,
    ),
    (
        Spec {
            name: "zincrby",
            member: 3,
            arity: 4,
            flags: WRITE_DENYOOM.with(Flags::FAST),
            keys: &[key(1, access::RW | access::ACCESS | access::UPDATE)],
            since: "1.2.0",
            summary: "Increments the score of a member of a sorted set.",
            complexity: LOG_N,
            usage: "key increment member",
            ..ZSET
        },
        zincrby,
    ),
    (
        Spec {
            name: "zrem",
            member: 2,
            arity: -3,
            flags: Flags::WRITE.with(Flags::FAST),
            keys: REMOVES_FROM_KEY,
            since: "1.2.0",
            summary: "Removes members from a sorted set. Deletes the key if no members remain.",
            complexity: PER_MEMBER,
            usage: "key member [member ...]",
            history: &[("2.4.0", "Accepts multiple elements.")],
            ..ZSET
        },
        zrem,
    ),
    (
        Spec {
            name: "zcard",
            arity: 2,
            flags: READS_FAST,
            keys: &[key(1, access::RO)],
            since: "1.2.0",
            summary: "Returns the number of members of a sorted set.",
            usage: "key",
            ..ZSET
        },
        zcard,
    ),
    (
        Spec {
            name: "zscore",
            member: 2,
            arity: 3,
            flags: READS_FAST,
            keys: READS_KEY,
            since: "1.2.0",
            summary: "Returns the score of a member of a sorted set.",
            usage: "key member",
            ..ZSET
        },
        zscore,
    ),
    (
        Spec {
            name: "zmscore",
            member: 2,
            arity: -3,
            flags: READS_FAST,
            keys: READS_KEY,
            since: "6.2.0",
            summary: "Returns the scores of one or more members of a sorted set.",
            complexity: "O(N) for N requested members.",
            usage: "key member [member ...]",
            ..ZSET
        },
        zmscore,
    ),
    (
        Spec {
            name: "zrank",
            member: 2,
            summary: "Returns the rank of a member of a sorted set, ordered by ascending score.",
            ..RANK
        },
        |ctx| rank(ctx, RankOrder::FromLowest),
    ),
    (
        Spec {
            name: "zrevrank",
            member: 2,
            summary: "Returns the rank of a member of a sorted set, ordered by descending score.",
            ..RANK
        },
        |ctx| rank(ctx, RankOrder::FromHighest),
    ),
    (
        Spec {
            name: "zrandmember",
            arity: -2,
            flags: Flags::READONLY,
            keys: READS_KEY,
            since: "6.2.0",
            summary: "Returns random members of a sorted set.",
            complexity: "O(N) for N members returned.",
            usage: "key [count [WITHSCORES]]",
            tips: &["nondeterministic_output"],
            ..ZSET
        },
        zrandmember,
    ),
    (
        Spec {
            name: "zscan",
            arity: -3,
            flags: Flags::READONLY,
            keys: READS_KEY,
            since: "2.8.0",
            summary: "Iterates incrementally over the members and scores of a sorted set.",
            complexity: "O(1) per call; O(N) for a full iteration over N members.",
            usage: "key cursor [MATCH pattern] [COUNT count] [NOSCORES]",
            tips: &["nondeterministic_output"],
            history: &[("valkey 9.0.0", "Added the `NOSCORES` option.")],
            ..ZSET
        },
        zscan,
    ),
];

const RANK: Spec = Spec {
    arity: -3,
    flags: READS_FAST,
    keys: READS_KEY,
    since: "2.0.0",
    complexity: LOG_N,
    usage: "key member [WITHSCORE]",
    history: &[("7.2.0", "Added the optional `WITHSCORE` argument.")],
    ..ZSET
};

pub(super) const ZADD_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::ZSET, "zadd");
const ZINCR_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::ZSET, "zincr");
pub(super) const ZREM_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::ZSET, "zrem");

const NX_WITH_XX: CmdError = CmdError::new("ERR XX and NX options at the same time are not compatible");
const ORDER_CLASH: CmdError =
    CmdError::new("ERR GT, LT, and/or NX options at the same time are not compatible");
const ONE_INCREMENT: CmdError = CmdError::new("ERR INCR option supports a single increment-element pair");
const NAN_SCORE: CmdError = CmdError::new("ERR resulting score is not a number (NaN)");

// ---- shared helpers ----

/// Returns the configured limits of the listpack encoding.
#[inline]
pub(super) fn limits(config: &Config) -> zset::ZsetLimits {
    zset::ZsetLimits {
        max_listpack_entries: config.zset_max_listpack_entries,
        max_listpack_value: config.zset_max_listpack_value,
    }
}

/// Whether a reply includes scores (the WITHSCORES option).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scores {
    /// Members only.
    Without,
    /// A flat list of members and scores in RESP2, a list of pairs in RESP3.
    With,
}

impl Scores {
    /// Writes the array header for `count` members.
    #[inline]
    pub(super) fn write_header(self, reply: &mut Reply, count: usize) {
        let flat = self == Scores::With && reply.proto == Proto::Resp2;
        reply.array(if flat { 2 * count } else { count });
    }

    #[inline(always)]
    pub(super) fn write_member(self, reply: &mut Reply, member: ListpackValue<'_>, score: f64) {
        if self == Scores::Without {
            return value::reply(member, reply);
        }
        if reply.proto == Proto::Resp3 {
            reply.array(2);
        }
        value::reply(member, reply);
        reply.double(score);
    }

    /// Writes a complete array of `count` members.
    pub(super) fn write_all<'a>(
        self,
        reply: &mut Reply,
        count: usize,
        all: impl Iterator<Item = (ListpackValue<'a>, f64)>,
    ) {
        self.write_header(reply, count);
        for (member, score) in all {
            self.write_member(reply, member, score);
        }
    }
}

/// Records the removal of `removed` members and deletes the key if no members remain.
pub(super) fn report_removed(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    removed: usize,
    remaining: usize,
    event: KeyspaceEvent,
) {
    if removed == 0 {
        return;
    }
    if remaining == 0 {
        ctx.ks.remove(ctx.db, key, DeleteReason::Server);
    }
    ctx.ks.record_writes(ctx.db, key.bytes, event, removed);
    if remaining == 0 {
        ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
    }
}

/// Stores a newly built sorted set at `to`, or deletes that key if the set is empty. Returns the number of
/// members. A stored set adds `writes` to the dirty counter.
pub(super) fn store(
    ctx: &mut Ctx<'_>,
    to: HashedKey<'_>,
    mut built: Entry,
    event: KeyspaceEvent,
    writes: usize,
) -> usize {
    let count = zset::view(&built).len();
    if count == 0 {
        if ctx.ks.remove(ctx.db, to, DeleteReason::Server) {
            ctx.ks.record_write(ctx.db, to.bytes, event::DEL);
        }
        return 0;
    }
    let mut inline = Vec::new();
    let payload = built.take_payload().into_new_payload(&mut inline);
    ctx.ks.set(ctx.db, to, ValueType::Zset, payload, TtlUpdate::Clear);
    ctx.ks.record_writes(ctx.db, to.bytes, event, writes);
    count
}

/// Propagates the stored result as DEL and ZADD, for commands with options that older servers do not support.
pub(super) fn propagate_stored(ctx: &mut Ctx<'_>, key: HashedKey<'_>) {
    if !ctx.is_propagating() {
        return;
    }
    let mut commands = vec![OwnedArgs::from_slices(&[b"DEL", key.bytes])];
    if let Some(entry) = ctx.ks.peek(ctx.db, key) {
        let mut argv = OwnedArgs::from_slices(&[b"ZADD", key.bytes]);
        let (mut digits, mut text) = (value::DigitBuffer::default(), Vec::new());
        for (member, score) in zset::view(&entry).iter() {
            text.clear();
            num::push_f64(&mut text, score);
            argv.push(&text);
            argv.push(member.bytes(&mut digits));
        }
        commands.push(argv);
    }
    ctx.propagate_rebuilt(key, commands);
}

// ---- adding ----

/// The NX and XX options of ZADD: which members are affected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum MemberFilter {
    #[default]
    All,
    /// NX: only add new members.
    New,
    /// XX: only update existing members.
    Existing,
}

/// The GT and LT options of ZADD: how a new score must compare with the old one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ScoreFilter {
    #[default]
    All,
    /// GT.
    Greater,
    /// LT.
    Less,
}

/// The CH and INCR options of ZADD: what the reply contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ZaddReply {
    #[default]
    Added,
    /// CH: the number of members added or updated.
    Changed,
    /// INCR: the score is incremented, and the reply is the new score.
    Sum,
}

/// The options of ZADD.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ZaddOptions {
    filter: MemberFilter,
    score_filter: ScoreFilter,
    reply_mode: ZaddReply,
}

impl ZaddOptions {
    /// Parses the options from argument 2 on. Also returns the index of the first score.
    fn parse(args: Args<'_>) -> Result<(ZaddOptions, usize), CmdError> {
        // Fast path for the common case without options: an option starts with a letter, so any other first
        // character means a score.
        if !args.get(2).first().is_some_and(u8::is_ascii_alphabetic) {
            return Self::check(&[], 2, args);
        }
        let keywords = ["nx", "xx", "gt", "lt", "ch", "incr"];
        let mut options = Vec::new();
        let mut at = 2;
        while let Some(keyword) =
            args.try_get(at).and_then(|arg| keywords.iter().find(|keyword| is_keyword(arg, keyword)))
        {
            options.push(*keyword);
            at += 1;
        }
        Self::check(&options, at, args)
    }

    fn check(options: &[&str], at: usize, args: Args<'_>) -> Result<(ZaddOptions, usize), CmdError> {
        let remaining = args.len() - at;
        if remaining == 0 || !remaining.is_multiple_of(2) {
            return Err(error::SYNTAX);
        }
        let has = |keyword: &str| options.contains(&keyword);
        if has("nx") && has("xx") {
            return Err(NX_WITH_XX);
        }
        if (has("gt") && has("lt")) || (has("nx") && (has("gt") || has("lt"))) {
            return Err(ORDER_CLASH);
        }
        if has("incr") && remaining > 2 {
            return Err(ONE_INCREMENT);
        }
        Ok((ZaddOptions::from_keywords(options), at))
    }

    /// Builds the options from lowercase keywords that the caller has checked for conflicts.
    pub(super) fn from_keywords(options: &[&str]) -> ZaddOptions {
        let has = |keyword: &str| options.contains(&keyword);
        ZaddOptions {
            filter: match () {
                () if has("nx") => MemberFilter::New,
                () if has("xx") => MemberFilter::Existing,
                () => MemberFilter::All,
            },
            score_filter: match () {
                () if has("gt") => ScoreFilter::Greater,
                () if has("lt") => ScoreFilter::Less,
                () => ScoreFilter::All,
            },
            reply_mode: match () {
                () if has("incr") => ZaddReply::Sum,
                () if has("ch") => ZaddReply::Changed,
                () => ZaddReply::Added,
            },
        }
    }

    /// Returns the new score of a member, or `None` if the options exclude the update.
    fn new_score(self, old: Option<f64>, score: f64) -> Result<Option<f64>, CmdError> {
        let Some(old) = old else { return Ok((self.filter != MemberFilter::Existing).then_some(score)) };
        if self.filter == MemberFilter::New {
            return Ok(None);
        }
        let new = if self.reply_mode == ZaddReply::Sum { old + score } else { score };
        if new.is_nan() {
            return Err(NAN_SCORE);
        }
        let accepted = match self.score_filter {
            ScoreFilter::All => true,
            ScoreFilter::Greater => new > old,
            ScoreFilter::Less => new < old,
        };
        Ok(accepted.then_some(new))
    }
}

/// The result of a ZADD.
#[derive(Default)]
struct ZaddResult {
    added: usize,
    updated: usize,
    /// The new score of the last member that was not skipped.
    score: Option<f64>,
}

/// Parses a score, with a fast path for integers.
#[inline]
fn parse_score(text: &[u8]) -> Result<f64, CmdError> {
    /// Every integer with at most this many digits is exactly representable as a double.
    const EXACT_DIGITS: usize = 15;
    if text.len() <= EXACT_DIGITS
        && let Some(n) = num::parse_i64(text)
    {
        return Ok(n as f64);
    }
    num::parse_f64(text).ok_or(error::NOT_FLOAT)
}

fn zadd(ctx: &mut Ctx<'_>) -> CmdResult {
    let (options, first) = ZaddOptions::parse(ctx.args)?;
    let args = ctx.args;
    let member = |i: usize| args.get(first + 2 * i + 1);
    if args.len() - first == 2 {
        let one = parse_score(args.get(first))?;
        return add(ctx, options, &[one], member);
    }
    let count = (args.len() - first) / 2;
    let scores: Vec<f64> =
        (0..count).map(|i| parse_score(args.get(first + 2 * i))).collect::<Result<_, _>>()?;
    add(ctx, options, &scores, member)
}

fn zincrby(ctx: &mut Ctx<'_>) -> CmdResult {
    let args = ctx.args;
    // As in Redis, a ZADD option in the position of the increment is a syntax error.
    ZaddOptions::parse(args)?;
    let increment = parse_score(args.get(2))?;
    let options = ZaddOptions { reply_mode: ZaddReply::Sum, ..ZaddOptions::default() };
    add(ctx, options, &[increment], |_| args.get(3))
}

/// Adds or updates members of the sorted set at argument 1 and writes the reply.
pub(super) fn add<'a>(
    ctx: &mut Ctx<'a>,
    options: ZaddOptions,
    scores: &[f64],
    member: impl Fn(usize) -> &'a [u8],
) -> CmdResult {
    let (db, key, limits) = (ctx.db, ctx.key(1), limits(ctx.config));
    let result = if let Some(mut entry) = check_type(ctx.ks.write(db, key), ValueType::Zset)? {
        apply(&mut entry, &limits, options, scores, member)?
    } else if options.filter == MemberFilter::Existing {
        ZaddResult::default()
    } else {
        let mut entry = ctx.ks.insert(db, key, ValueType::Zset, zset::empty(), None);
        apply(&mut entry, &limits, options, scores, member)?
    };
    let changed = result.added + result.updated;
    if changed > 0 {
        let event = if options.reply_mode == ZaddReply::Sum { ZINCR_EVENT } else { ZADD_EVENT };
        ctx.ks.record_writes(db, key.bytes, event, changed);
    }
    match (options.reply_mode, result.score) {
        (ZaddReply::Sum, Some(score)) => ctx.reply.double(score),
        (ZaddReply::Sum, None) => ctx.reply.null(),
        (ZaddReply::Changed, _) => ctx.reply.len_int(changed),
        (ZaddReply::Added, _) => ctx.reply.len_int(result.added),
    }
    Ok(Outcome::Done)
}

fn apply<'a>(
    entry: &mut Entry,
    limits: &zset::ZsetLimits,
    options: ZaddOptions,
    scores: &[f64],
    member: impl Fn(usize) -> &'a [u8],
) -> Result<ZaddResult, CmdError> {
    let mut result = ZaddResult::default();
    zset::prepare(entry, limits, scores.len(), member(0).len());
    for (i, score) in scores.iter().enumerate() {
        let (member, mut new) = (member(i), *score);
        if options != ZaddOptions::default() {
            let old = zset::view(entry).score(member);
            let Some(accepted) = options.new_score(old, new)? else { continue };
            new = accepted;
        }
        result.score = Some(new);
        match zset::set(entry, limits, member, new) {
            None => result.added += 1,
            Some(old) => result.updated += usize::from(old != new),
        }
    }
    Ok(result)
}

// ---- removing ----

fn zrem(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    let (mut removed, mut remaining) = (0, 0);
    if let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::Zset)? {
        remaining = zset::view(&entry).len();
        for i in 2..ctx.args.len() {
            let was_removed = usize::from(zset::remove(&mut entry, ctx.args.get(i)).is_some());
            removed += was_removed;
            remaining -= was_removed;
            if remaining == 0 {
                break;
            }
        }
    }
    report_removed(ctx, key, removed, remaining, ZREM_EVENT);
    ctx.reply.len_int(removed);
    Ok(Outcome::Done)
}

// ---- reading ----

fn zcard(ctx: &mut Ctx<'_>) -> CmdResult {
    let entry = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Zset)?;
    ctx.reply.len_int(entry.map_or(0, |entry| zset::view(&entry).len()));
    Ok(Outcome::Done)
}

fn reply_score(reply: &mut Reply, score: Option<f64>) {
    match score {
        Some(score) => reply.double(score),
        None => reply.null(),
    }
}

fn zscore(ctx: &mut Ctx<'_>) -> CmdResult {
    let entry = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Zset)?;
    reply_score(ctx.reply, entry.and_then(|entry| zset::view(&entry).score(ctx.args.get(2))));
    Ok(Outcome::Done)
}

fn zmscore(ctx: &mut Ctx<'_>) -> CmdResult {
    let entry = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Zset)?;
    let view = entry.as_ref().map(|entry| zset::view(entry));
    ctx.reply.array(ctx.args.len() - 2);
    let members = (2..ctx.args.len()).map(|i| ctx.args.get(i));
    if let Some(zset::ZsetView::Skiplist(set)) = view {
        set.scores(members, |score| reply_score(ctx.reply, score));
    } else {
        for member in members {
            reply_score(ctx.reply, view.and_then(|view| view.score(member)));
        }
    }
    Ok(Outcome::Done)
}

/// The end from which ranks are counted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RankOrder {
    FromLowest,
    FromHighest,
}

fn rank(ctx: &mut Ctx<'_>, order: RankOrder) -> CmdResult {
    let with_score = match ctx.args.len() {
        3 => false,
        4 if is_keyword(ctx.args.get(3), "withscore") => true,
        4 => return Err(error::SYNTAX),
        _ => return Err(wrong_arity(ctx.name)),
    };
    let entry = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Zset)?;
    let found = entry.and_then(|entry| {
        let view = zset::view(&entry);
        let (rank, score) = view.rank(ctx.args.get(2))?;
        Some((if order == RankOrder::FromLowest { rank } else { view.len() - 1 - rank }, score))
    });
    match found {
        Some((rank, _)) if !with_score => ctx.reply.len_int(rank),
        Some((rank, score)) => {
            ctx.reply.array(2);
            ctx.reply.len_int(rank);
            ctx.reply.double(score);
        }
        None if with_score => ctx.reply.null_array(),
        None => ctx.reply.null(),
    }
    Ok(Outcome::Done)
}

fn zrandmember(ctx: &mut Ctx<'_>) -> CmdResult {
    if ctx.args.len() == 2 {
        // Clone the random number generator, because it is part of the keyspace, which stays borrowed while
        // the entry is in use.
        let mut rng = ctx.ks.rng.clone();
        match check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Zset)? {
            Some(entry) => {
                let (member, _) =
                    zset::view(&entry).random(&mut rng).expect("a stored sorted set is never empty");
                value::reply(member, ctx.reply);
            }
            None => ctx.reply.null(),
        }
        ctx.ks.rng = rng;
        return Ok(Outcome::Done);
    }
    let count = parse_random_count(ctx.args.get(2))?;
    let scores = match ctx.args.len() {
        3 => Scores::Without,
        4 if is_keyword(ctx.args.get(3), "withscores") => Scores::With,
        _ => return Err(error::SYNTAX),
    };
    if scores == Scores::With && count.unsigned_abs() > i64::MAX as u64 / 2 {
        return Err(error::OUT_OF_RANGE);
    }
    let mut rng = ctx.ks.rng.clone();
    match check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Zset)? {
        Some(entry) => {
            let view = zset::view(&entry);
            let reply = &mut *ctx.reply;
            if let Ok(requested) = usize::try_from(count) {
                scores.write_header(reply, requested.min(view.len()));
                view.sample(requested, &mut rng, &mut |member, score| {
                    scores.write_member(reply, member, score)
                });
            } else {
                let picks = repeated_count(count)?;
                scores.write_header(reply, picks);
                for _ in 0..picks {
                    if reply.is_full() {
                        break;
                    }
                    ctx.budget.charge(PICK_STEPS)?;
                    let (member, score) = view.random(&mut rng).expect("a stored sorted set is never empty");
                    scores.write_member(reply, member, score);
                }
            }
        }
        None => ctx.reply.array(0),
    }
    ctx.ks.rng = rng;
    Ok(Outcome::Done)
}

fn zscan(ctx: &mut Ctx<'_>) -> CmdResult {
    scan_value(ctx, ValueType::Zset, |entry, cursor, options, reply| {
        let mut found = 0;
        let mut digits = value::DigitBuffer::default();
        let mut reply_member = |member: ListpackValue<'_>, reply: &mut Reply| {
            let is_match = options.is_match(member.bytes(&mut digits));
            if is_match {
                value::reply(member, reply);
                found += if options.no_values { 1 } else { 2 };
            }
            is_match && !options.no_values
        };
        let (view, mut text) = (zset::view(entry), Vec::new());
        let next = if let Some(pairs) = view.stored_pairs() {
            for (member, score) in pairs {
                if reply_member(member, reply) {
                    value::reply(score, reply);
                }
            }
            0
        } else {
            view.scan(cursor, options.count, &mut |member, score| {
                if reply_member(member, reply) {
                    text.clear();
                    num::push_f64(&mut text, score);
                    reply.bulk(&text);
                }
            })
        };
        (next, found)
    })
}
