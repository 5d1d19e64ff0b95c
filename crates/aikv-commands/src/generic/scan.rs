//! SCAN, KEYS and RANDOMKEY, and the options that SCAN shares with SSCAN, HSCAN and ZSCAN.

use aikv_db::budget::Budget;
use aikv_db::command::args::ArgCursor;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::large_read::defer_listing;
use aikv_db::command::spec::{Acl, Flags, SPEC, Spec};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::keyspace::HashedKey;
use aikv_db::keyspace::listing::{KeyQuery, ScanRange};
use aikv_db::resp::Reply;
use aikv_db::value::ValueType;
use aikv_sys::util::num;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "scan",
            arity: -2,
            flags: Flags::READONLY.with(Flags::TOUCHES_ARBITRARY_KEYS),
            acl: Acl::KEYSPACE,
            since: "2.8.0",
            summary: "Iterates incrementally over the keys in the database.",
            complexity: "O(1) per call; O(N) for a full iteration over N keys.",
            usage: "cursor [MATCH pattern] [COUNT count] [TYPE type]",
            tips: &["nondeterministic_output", "request_policy:special", "response_policy:special"],
            history: &[("6.0.0", "Added the `TYPE` subcommand.")],
            ..SPEC
        },
        scan,
    ),
    (
        Spec {
            name: "keys",
            arity: 2,
            flags: Flags::READONLY,
            acl: Acl::KEYSPACE.with(Acl::DANGEROUS),
            summary: "Returns all keys that match a pattern.",
            complexity: "O(N) for N keys in the database.",
            usage: "pattern",
            tips: &["request_policy:all_shards", "nondeterministic_output_order"],
            ..SPEC
        },
        keys,
    ),
    (
        Spec {
            name: "randomkey",
            arity: 1,
            flags: Flags::READONLY.with(Flags::TOUCHES_ARBITRARY_KEYS),
            acl: Acl::KEYSPACE,
            summary: "Returns a random key from the database.",
            tips: &["request_policy:all_shards", "response_policy:special", "nondeterministic_output"],
            ..SPEC
        },
        randomkey,
    ),
];

const DEFAULT_COUNT: usize = 10;

/// Identifies a command of the SCAN family. The command determines which options are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanTarget {
    /// SCAN, which accepts TYPE.
    Keys,
    /// SSCAN.
    SetMembers,
    /// ZSCAN, which accepts NOSCORES.
    ZsetMembers,
    /// HSCAN, which accepts NOVALUES.
    HashFields,
}

/// The options of SCAN, SSCAN, HSCAN or ZSCAN.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScanOptions<'a> {
    /// COUNT: the approximate number of elements to visit.
    pub(crate) count: usize,
    /// The MATCH pattern. `None` if the option is absent or is `*`.
    pattern: Option<&'a [u8]>,
    /// The TYPE filter. `Some(None)` is an unknown type name, which matches nothing.
    kind: Option<Option<ValueType>>,
    /// NOVALUES or NOSCORES.
    pub(crate) no_values: bool,
    budget: &'a Budget,
}

impl<'a> ScanOptions<'a> {
    /// Parses the options, starting at argument `from`.
    pub(crate) fn parse(
        args: aikv_db::resp::Args<'a>,
        budget: &'a Budget,
        from: usize,
        target: ScanTarget,
    ) -> Result<Self, CmdError> {
        let mut options =
            ScanOptions { count: DEFAULT_COUNT, pattern: None, kind: None, no_values: false, budget };
        let mut cursor = ArgCursor::new(args, from);
        while !cursor.is_done() {
            if cursor.remaining() >= 2 && cursor.take_keyword("count") {
                options.count = match cursor.int()? {
                    n @ 1.. => n as usize,
                    _ => return Err(error::SYNTAX),
                };
            } else if cursor.remaining() >= 2 && cursor.take_keyword("match") {
                options.pattern = Some(cursor.take()?).filter(|pattern| *pattern != b"*");
            } else if target == ScanTarget::Keys && cursor.remaining() >= 2 && cursor.take_keyword("type") {
                options.kind = Some(ValueType::from_name(cursor.take()?));
            } else if cursor.take_keyword("novalues") {
                if target != ScanTarget::HashFields {
                    return Err(NOVALUES_ELSEWHERE);
                }
                options.no_values = true;
            } else if cursor.take_keyword("noscores") {
                if target != ScanTarget::ZsetMembers {
                    return Err(NOSCORES_ELSEWHERE);
                }
                options.no_values = true;
            } else {
                return Err(error::SYNTAX);
            }
        }
        Ok(options)
    }

    /// Returns true if `name` passes the MATCH filter.
    #[inline]
    pub(crate) fn is_match(&self, name: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| self.budget.matches_glob(pattern, name))
    }
}

const NOVALUES_ELSEWHERE: CmdError = CmdError::new("ERR NOVALUES option can only be used in HSCAN");

const NOSCORES_ELSEWHERE: CmdError = CmdError::new("ERR NOSCORES option can only be used in ZSCAN");

/// Parses the cursor argument.
pub(crate) fn parse_cursor(bytes: &[u8]) -> Result<u64, CmdError> {
    num::parse_u64_lax(bytes).ok_or(error::INVALID_CURSOR)
}

/// Writes the reply of SSCAN, HSCAN or ZSCAN for a missing key.
pub(crate) fn reply_empty_scan(reply: &mut Reply) {
    reply.array(2);
    reply.bulk_str("0");
    reply.array(0);
}

/// Writes a SCAN reply. The closure writes the elements and returns the next cursor and the element count.
/// The header is then inserted before the elements.
pub(crate) fn reply_scan(reply: &mut Reply, write_elements: impl FnOnce(&mut Reply) -> (u64, usize)) {
    let mark = reply.mark();
    let (next, found) = write_elements(reply);
    reply.insert_header(mark, |head| {
        head.array(2);
        head.bulk_int(next as i64);
        head.array(found);
    });
}

fn scan(ctx: &mut Ctx<'_>) -> CmdResult {
    let cursor = parse_cursor(ctx.args.get(1))?;
    let options = ScanOptions::parse(ctx.args, ctx.budget, 2, ScanTarget::Keys)?;
    let (inline, ks, db) = (ctx.inline_limit(), &mut *ctx.ks, ctx.db);
    let elements = options.count.min(ks.db(db).len());
    let mut write_keys = |reply: &mut Reply| {
        let mut found = 0;
        let next = ks.scan(db, cursor, options.count, &mut |entry| {
            let type_matches = options.kind.is_none_or(|wanted| wanted == Some(entry.value_type()));
            if type_matches && options.is_match(entry.key()) {
                reply.bulk(entry.key());
                found += 1;
            }
        });
        (next, found)
    };
    if inline.try_list(elements, ctx.reply, |reply| reply_scan(reply, &mut write_keys)) {
        return Ok(Outcome::Done);
    }
    let scan = Some(ScanRange { cursor, count: options.count });
    defer_listing(KeyQuery { pattern: options.pattern.map(Box::from), kind: options.kind, scan })
}

fn keys(ctx: &mut Ctx<'_>) -> CmdResult {
    let pattern = ctx.args.get(1);
    if !pattern.iter().any(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\')) {
        // A pattern without wildcards needs only one lookup.
        let exists = ctx.ks.peek(ctx.db, HashedKey::new(pattern)).is_some();
        ctx.reply.array(usize::from(exists));
        if exists {
            ctx.reply.bulk(pattern);
        }
        return Ok(Outcome::Done);
    }
    let (pattern, inline) = (Some(pattern).filter(|pattern| *pattern != b"*"), ctx.inline_limit());
    let write = |reply: &mut Reply| {
        let (mark, mut found) = (reply.mark(), 0);
        for entry in ctx.ks.entries(ctx.db) {
            if reply.is_full() {
                break;
            }
            if pattern.is_none_or(|pattern| ctx.budget.matches_glob(pattern, entry.key())) {
                reply.bulk(entry.key());
                found += 1;
            }
        }
        reply.insert_header(mark, |head| head.array(found));
    };
    if inline.try_list(ctx.ks.db(ctx.db).len(), ctx.reply, write) {
        return Ok(Outcome::Done);
    }
    defer_listing(KeyQuery { pattern: pattern.map(Box::from), kind: None, scan: None })
}

fn randomkey(ctx: &mut Ctx<'_>) -> CmdResult {
    match ctx.ks.random_key(ctx.db) {
        Some(key) => ctx.reply.bulk(&key),
        None => ctx.reply.null(),
    }
    Ok(Outcome::Done)
}
