//! The autocompletion commands FT.SUGADD, FT.SUGGET, FT.SUGDEL and FT.SUGLEN. Their dictionaries are ordinary
//! keys, and are independent of any index.

use crate::search::{READ_ACL, READS, WRITE_ACL, WRITES};
use aikv_db::command::args::is_keyword;
use aikv_db::command::cluster_scope::ClusterScope;
use aikv_db::command::error::{CmdError, CmdResult, MAX_QUOTED_BYTES, clip};
use aikv_db::command::spec::{Flags, READS_KEY, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::DeleteReason;
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::value::ValueType;
use aikv_db::value::module_type::{payload, view, view_mut};
use aikv_db::value::suggestions::{PrefixMatch, Suggestions};
use aikv_search::args::{Arguments, Problem, parse_count};
use aikv_sys::util::num;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "ft.sugadd",
            acl: WRITE_ACL,
            arity: -4,
            flags: WRITES.flags.with(Flags::DENYOOM),
            keys: &[key(1, access::RW | access::UPDATE)],
            summary: "Adds a string to a suggestion dictionary, or changes its score.",
            complexity: "O(log N) where N is the number of strings",
            usage: "key string score [INCR] [PAYLOAD payload]",
            cluster_scope: ClusterScope::Node,
            ..WRITES
        },
        sugadd,
    ),
    (
        Spec {
            name: "ft.sugget",
            acl: READ_ACL,
            arity: -3,
            keys: READS_KEY,
            summary: "Returns the best completions of a prefix.",
            complexity: "O(log N + M) where N is the number of strings and M is the number of matches",
            usage: "key prefix [FUZZY] [WITHSCORES] [WITHPAYLOADS] [TRIM] [MAX count]",
            ..READS
        },
        sugget,
    ),
    (
        Spec {
            name: "ft.sugdel",
            acl: WRITE_ACL,
            arity: 3,
            keys: &[key(1, access::RW | access::DELETE)],
            summary: "Removes a string from a suggestion dictionary.",
            complexity: "O(log N) where N is the number of strings",
            usage: "key string",
            cluster_scope: ClusterScope::Node,
            ..WRITES
        },
        sugdel,
    ),
    (
        Spec {
            name: "ft.suglen",
            acl: READ_ACL,
            arity: 2,
            keys: &[key(1, access::RO)],
            summary: "Returns the number of strings in a suggestion dictionary.",
            usage: "key",
            ..READS
        },
        suglen,
    ),
];

const SUGADD: KeyspaceEvent = KeyspaceEvent::new(EventClass::MODULE, "ft.sugadd");
const SUGDEL: KeyspaceEvent = KeyspaceEvent::new(EventClass::MODULE, "ft.sugdel");

const INVALID_SCORE: CmdError = CmdError::new("ERR invalid score");
/// A prefix must be shorter than this. The limit bounds the number of spellings that a fuzzy lookup tries.
const PREFIX_BYTES_LIMIT: usize = 200;
const DEFAULT_COUNT: usize = 5;
/// TRIM drops the results whose score is below the best score divided by this factor.
const TRIM_FACTOR: f32 = 10.0;

fn sugadd(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, text) = (ctx.key(1), ctx.args.get(2));
    let args: Vec<_> = ctx.args.skip(4).iter().collect();
    let mut options = Arguments::new(&args);
    let (mut is_increment, mut new_payload) = (false, &b""[..]);
    while let Some(option) = options.take() {
        if is_keyword(option, "INCR") {
            is_increment = true;
        } else if is_keyword(option, "PAYLOAD") {
            let missing = CmdError::new("Invalid payload: Expected an argument, but none provided");
            new_payload = options.take().ok_or(missing)?;
        } else {
            return Err(CmdError::text(
                [b"Unknown argument `", clip(option, MAX_QUOTED_BYTES), b"`"].concat(),
            ));
        }
    }
    let score = num::parse_f64(ctx.args.get(3)).ok_or(INVALID_SCORE)? as f32;
    let mut entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Suggestions)?;
    let mut created = Suggestions::default();
    let suggestions = entry.as_deref_mut().and_then(view_mut::<Suggestions>).unwrap_or(&mut created);
    let weight = score + suggestions.weight(text).filter(|_| is_increment).unwrap_or(0.0);
    if weight.is_nan() {
        return Err(INVALID_SCORE);
    }
    // As in Redis, do nothing if the string is empty or the score is zero.
    let is_ignored = text.is_empty() || score == 0.0;
    if !is_ignored {
        suggestions.insert(text, weight, new_payload);
    }
    ctx.reply.len_int(suggestions.len());
    drop(entry);
    if !created.is_empty() {
        ctx.ks.insert(ctx.db, key, ValueType::Suggestions, payload(created), None);
    }
    if !is_ignored {
        ctx.ks.record_write(ctx.db, key.bytes, SUGADD);
    }
    Ok(Outcome::Done)
}

/// The options of FT.SUGGET.
struct Lookup {
    mode: PrefixMatch,
    count: usize,
    trim: bool,
    with_scores: bool,
    with_payloads: bool,
}

impl Lookup {
    fn parse(mut options: Arguments<'_>) -> Result<Lookup, CmdError> {
        let (mode, count) = (PrefixMatch::Exact, DEFAULT_COUNT);
        let mut lookup = Lookup { mode, count, trim: false, with_scores: false, with_payloads: false };
        while let Some(option) = options.take() {
            match &clip(option, MAX_QUOTED_BYTES).to_ascii_uppercase()[..] {
                b"FUZZY" => lookup.mode = PrefixMatch::Fuzzy,
                b"TRIM" => lookup.trim = true,
                b"WITHSCORES" => lookup.with_scores = true,
                b"WITHPAYLOADS" => lookup.with_payloads = true,
                b"MAX" => lookup.count = parse_max(options.take())?,
                _ => {
                    let option = clip(option, MAX_QUOTED_BYTES);
                    return Err(CmdError::text(
                        [b"SEARCH_PARSE_ARGS Unrecognized argument: ", option].concat(),
                    ));
                }
            }
        }
        Ok(lookup)
    }
}

fn parse_max(arg: Option<&[u8]>) -> Result<usize, CmdError> {
    let count = arg.ok_or(Problem::Missing).and_then(|arg| parse_count(arg, 1));
    count.map_err(|problem| CmdError::text(format!("SEARCH_PARSE_ARGS MAX: {problem}")))
}

fn sugget(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, prefix) = (ctx.key(1), ctx.args.get(2));
    if prefix.len() >= PREFIX_BYTES_LIMIT {
        return Err(CmdError::new("Invalid query length"));
    }
    let lookup = Lookup::parse(Arguments::new(&ctx.args.skip(3).iter().collect::<Vec<_>>()))?;
    let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::Suggestions)?;
    let suggestions = entry.as_deref().and_then(view::<Suggestions>);
    let mut found = suggestions.map_or_else(Vec::new, |all| all.lookup(prefix, lookup.mode, lookup.count));
    if let Some(best) = found.first().map(|first| first.score).filter(|best| lookup.trim && *best > 0.0) {
        found.retain(|suggestion| suggestion.score >= best / TRIM_FACTOR);
    }
    ctx.reply.array(found.len() * (1 + usize::from(lookup.with_scores) + usize::from(lookup.with_payloads)));
    for suggestion in found {
        ctx.reply.bulk(suggestion.text);
        if lookup.with_scores {
            ctx.reply.double(suggestion.score.into());
        }
        match suggestion.payload {
            _ if !lookup.with_payloads => {}
            [] => ctx.reply.null(),
            payload => ctx.reply.bulk(payload),
        }
    }
    Ok(Outcome::Done)
}

fn sugdel(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    let mut entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Suggestions)?;
    let suggestions = entry.as_deref_mut().and_then(view_mut::<Suggestions>);
    let remaining = suggestions.and_then(|all| all.remove(ctx.args.get(2)).then(|| all.len()));
    drop(entry);
    if remaining == Some(0) {
        ctx.ks.remove(ctx.db, key, DeleteReason::User);
    }
    if remaining.is_some() {
        ctx.ks.record_write(ctx.db, key.bytes, SUGDEL);
    }
    ctx.reply.int(remaining.is_some().into());
    Ok(Outcome::Done)
}

fn suglen(ctx: &mut Ctx<'_>) -> CmdResult {
    let entry = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Suggestions)?;
    ctx.reply.len_int(entry.as_deref().and_then(view).map_or(0, Suggestions::len));
    Ok(Outcome::Done)
}
