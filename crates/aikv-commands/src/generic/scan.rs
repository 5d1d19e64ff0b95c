//! SCAN, KEYS and RANDOMKEY, and the options that SCAN shares with SSCAN, HSCAN and ZSCAN.

use aikv_db::budget::Budget;
use aikv_db::command::args::ArgCursor;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::large_read::defer_listing;
use aikv_db::command::spec::{Acl, Flags, SPEC, Spec};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::listing::{KeyQuery, KeySample, ReadableKeys, ScanRange};
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::resp::{Args, Reply};
use aikv_db::value::cold::StoredEntry;
use aikv_db::value::{self, Entry, ValueType};
use aikv_sys::util::num;

const LISTS: Flags = Flags::READONLY.with(Flags::LISTS_KEYS);

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "scan",
            arity: -2,
            flags: LISTS.with(Flags::TOUCHES_ARBITRARY_KEYS),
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
            flags: LISTS,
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
            flags: LISTS.with(Flags::TOUCHES_ARBITRARY_KEYS),
            acl: Acl::KEYSPACE,
            summary: "Returns a random key from the database.",
            tips: &["request_policy:all_shards", "response_policy:special", "nondeterministic_output"],
            ..SPEC
        },
        randomkey,
    ),
];

const DEFAULT_COUNT: usize = 10;
/// Limits the COUNT of the scans that cannot continue in time slices.
pub const MAX_INLINE_COUNT: usize = 10_000;
/// A SCAN that has too few matches continues until it has visited this many keys.
const MAX_SEARCHED_KEYS: usize = 1000;
/// The draws after which RANDOMKEY looks for a key of a restricted user in a pass over the database.
const MAX_DRAWS: usize = 1000;
/// The limits of the one reply that ends the scan of a collection at its last restart.
const WHOLE_SCAN_ELEMENTS_MAX: usize = 100_000;
const WHOLE_SCAN_BYTES_MAX: usize = 16 << 20;

const TOO_MANY_RESTARTS: CmdError = CmdError::new(
    "ERR the key was replaced or the server changed three times during this scan, and the value is too large \
     for one reply. Start again from cursor 0",
);

/// The options of SCAN, CLUSTERSCAN, SSCAN, HSCAN or ZSCAN.
#[derive(Clone, Copy, Debug)]
pub struct ScanOptions<'a> {
    /// COUNT: the approximate number of elements to visit.
    pub count: usize,
    /// The MATCH pattern. `None` if the option is absent or is `*`.
    pattern: Option<&'a [u8]>,
    /// The TYPE filter. `Some(None)` is an unknown type name, which matches nothing.
    kind: Option<Option<ValueType>>,
    /// NOVALUES or NOSCORES.
    pub(crate) no_values: bool,
    budget: &'a Budget,
}

impl<'a> ScanOptions<'a> {
    /// Parses the options of CLUSTERSCAN. Also returns the argument of SLOT.
    ///
    /// # Errors
    /// Fails if an option is unknown or invalid.
    pub fn parse_with_slot(args: Args<'a>, budget: &'a Budget) -> Result<(Self, Option<&'a [u8]>), CmdError> {
        let mut slot = None;
        Ok((Self::parse(args, budget, None, Some(&mut slot))?, slot))
    }

    /// `target` is the scanned type, or `None` for a database. SLOT is accepted only with `slot`.
    fn parse(
        args: Args<'a>,
        budget: &'a Budget,
        target: Option<ValueType>,
        mut slot: Option<&mut Option<&'a [u8]>>,
    ) -> Result<Self, CmdError> {
        let mut options =
            ScanOptions { count: DEFAULT_COUNT, pattern: None, kind: None, no_values: false, budget };
        let mut cursor = ArgCursor::new(args, 2 + usize::from(target.is_some()));
        while !cursor.is_done() {
            if cursor.remaining() >= 2 && cursor.take_keyword("count") {
                options.count = match cursor.int()? {
                    n @ 1.. => n as usize,
                    _ => return Err(error::SYNTAX),
                };
            } else if cursor.remaining() >= 2 && cursor.take_keyword("match") {
                options.pattern = Some(cursor.take()?).filter(|pattern| *pattern != b"*");
            } else if target.is_none() && cursor.remaining() >= 2 && cursor.take_keyword("type") {
                let name = cursor.take()?;
                options.kind = Some(ValueType::from_name(name));
                if slot.is_some() && options.kind == Some(None) {
                    return Err(CmdError::text(format!("ERR unknown type name '{}'", name.escape_ascii())));
                }
            } else if let Some(slot) = &mut slot
                && cursor.remaining() >= 2
                && cursor.take_keyword("slot")
            {
                if slot.replace(cursor.take()?).is_some() {
                    return Err(CmdError::new("ERR SLOT option can only be specified once"));
                }
            } else if cursor.take_keyword("novalues") {
                if target != Some(ValueType::Hash) {
                    return Err(NOVALUES_ELSEWHERE);
                }
                options.no_values = true;
            } else if cursor.take_keyword("noscores") {
                if target != Some(ValueType::Zset) {
                    return Err(NOSCORES_ELSEWHERE);
                }
                options.no_values = true;
            } else {
                return Err(error::SYNTAX);
            }
        }
        Ok(options)
    }

    /// Returns the only hash slot in which keys can pass the MATCH filter, if there is one.
    pub fn pattern_slot(&self) -> Option<u16> {
        super::sort::pattern_slot(self.pattern?)
    }

    /// Returns true if a key passes the TYPE and MATCH filters.
    #[inline]
    pub fn selects(&self, entry: &StoredEntry<&Entry>) -> bool {
        self.kind.is_none_or(|wanted| wanted == Some(entry.value_type())) && self.is_match(entry.key())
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
pub(super) fn parse_cursor(bytes: &[u8]) -> Result<u64, CmdError> {
    num::parse_u64_lax(bytes).ok_or(error::INVALID_CURSOR)
}

/// Implements SSCAN, HSCAN and ZSCAN. `write_page` writes the elements from a cursor on, and returns the next
/// cursor and the number of replies that it wrote.
pub(crate) fn scan_value(
    ctx: &mut Ctx<'_>,
    kind: ValueType,
    write_page: impl Fn(&Entry, u64, &ScanOptions<'_>, &mut Reply) -> (u64, usize),
) -> CmdResult {
    let (cursor, key) = (parse_cursor(ctx.args.get(2))?, ctx.key(1));
    let Some(entry) = check_type(ctx.ks.read(ctx.db, key), kind)? else {
        // As in Redis, the options are not validated if the key is missing.
        reply_scan(ctx.reply, |_| (0, 0));
        return Ok(Outcome::Done);
    };
    let options = ScanOptions::parse(ctx.args, ctx.budget, Some(kind), None)?;
    // A script or transaction could repeat the long call without a pause, or fail halfway on the error.
    let is_single_command = ctx.may_defer;
    if !is_single_command || !value::is_last_scan_restart(&entry, cursor) {
        reply_scan(ctx.reply, |reply| write_page(&entry, cursor, &options, reply));
    } else if value::len(&entry) <= WHOLE_SCAN_ELEMENTS_MAX {
        // Small pages keep the reply close to its limit of bytes.
        let options = ScanOptions { count: DEFAULT_COUNT, ..options };
        reply_all_pages(ctx.reply, |cursor, reply| write_page(&entry, cursor, &options, reply))?;
    } else {
        return Err(TOO_MANY_RESTARTS);
    }
    Ok(Outcome::Done)
}

/// Writes a whole scan as one reply. Writes nothing if that reply would be too large.
#[cold]
fn reply_all_pages(
    reply: &mut Reply,
    write_page: impl Fn(u64, &mut Reply) -> (u64, usize),
) -> Result<(), CmdError> {
    let mark = reply.mark();
    let (mut cursor, mut found) = write_page(0, reply);
    while cursor != 0 {
        if reply.bytes_since(mark) > WHOLE_SCAN_BYTES_MAX {
            reply.discard_since(mark);
            return Err(TOO_MANY_RESTARTS);
        }
        let (next, more) = write_page(cursor, reply);
        cursor = next;
        found += more;
    }
    reply.insert_header(mark, |head| write_scan_header(head, 0, found));
    Ok(())
}

/// Writes a SCAN reply. The closure writes the elements and returns the next cursor and the element count.
/// The header is then inserted before the elements.
pub(super) fn reply_scan(reply: &mut Reply, write_elements: impl FnOnce(&mut Reply) -> (u64, usize)) {
    let mark = reply.mark();
    let (next, found) = write_elements(reply);
    reply.insert_header(mark, |head| write_scan_header(head, next, found));
}

fn write_scan_header(head: &mut Reply, next: u64, found: usize) {
    head.array(2);
    head.bulk_int(next as i64);
    head.array(found);
}

fn scan(ctx: &mut Ctx<'_>) -> CmdResult {
    let cursor = parse_cursor(ctx.args.get(1))?;
    let options = ScanOptions::parse(ctx.args, ctx.budget, None, None)?;
    let readable = ctx.readable_keys;
    // Only a client that waits for each reply saves round trips. Others could multiply the longer calls.
    let skips_empty_pages =
        (options.pattern.is_some() || readable.is_some()) && ctx.may_defer && !ctx.is_pipelined;
    let max_keys = if skips_empty_pages { options.count.max(MAX_SEARCHED_KEYS) } else { options.count };
    let (inline, ks, db) = (ctx.inline_limit(), &mut *ctx.ks, ctx.db);
    let elements = options.count.min(ks.db(db).len());
    let write_keys = |reply: &mut Reply| write_key_pages(ks, db, cursor, &options, readable, max_keys, reply);
    if inline.try_list(elements, ctx.reply, |reply| reply_scan(reply, write_keys)) {
        return Ok(Outcome::Done);
    }
    let scan = Some(ScanRange { cursor, count: options.count });
    let pattern = options.pattern.map(Box::from);
    defer_listing(KeyQuery { pattern, kind: options.kind, scan, readable: readable.cloned(), sample: None })
}

/// Must be asked before a pattern is matched, whose work would reveal the names of hidden keys.
pub fn is_listed(readable: Option<&ReadableKeys>, key: &[u8]) -> bool {
    readable.is_none_or(|is_readable| is_readable(key))
}

/// Scans page after page, until COUNT keys have matched, the scan has ended or `keys_left` keys have been
/// visited. Returns the next cursor and the number of matches.
fn write_key_pages(
    ks: &mut Keyspace,
    db: usize,
    mut cursor: u64,
    options: &ScanOptions<'_>,
    readable: Option<&ReadableKeys>,
    mut keys_left: usize,
    reply: &mut Reply,
) -> (u64, usize) {
    let mut found = 0;
    loop {
        let count = options.count.min(keys_left);
        let step = ks.scan(db, cursor, count, &mut |entry| {
            if is_listed(readable, entry.key()) && options.selects(&entry) {
                reply.bulk(entry.key());
                found += 1;
            }
        });
        cursor = step.next_cursor;
        // A page of empty buckets costs time too.
        keys_left = keys_left.saturating_sub(step.visits.max(count));
        if cursor == 0 || found >= options.count || keys_left == 0 {
            return (cursor, found);
        }
    }
}

fn keys(ctx: &mut Ctx<'_>) -> CmdResult {
    let (pattern, readable) = (ctx.args.get(1), ctx.readable_keys);
    if !pattern.iter().any(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\')) {
        // A pattern without wildcards needs only one lookup.
        let exists = is_listed(readable, pattern) && ctx.ks.peek(ctx.db, HashedKey::new(pattern)).is_some();
        ctx.reply.array(usize::from(exists));
        if exists {
            ctx.reply.bulk(pattern);
        }
        return Ok(Outcome::Done);
    }
    let (pattern, inline) = (Some(pattern).filter(|pattern| *pattern != b"*"), ctx.inline_limit());
    let write = |reply: &mut Reply| {
        let (mark, mut found) = (reply.mark(), 0);
        for entry in ctx.ks.entries(ctx.db).filter(|entry| is_listed(readable, entry.key())) {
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
    defer_listing(KeyQuery {
        pattern: pattern.map(Box::from),
        readable: readable.cloned(),
        ..KeyQuery::default()
    })
}

fn randomkey(ctx: &mut Ctx<'_>) -> CmdResult {
    if let Some(is_readable) = ctx.readable_keys {
        return random_readable_key(ctx, is_readable);
    }
    match ctx.ks.random_key(ctx.db) {
        Some(key) => ctx.reply.bulk(&key),
        None => ctx.reply.null(),
    }
    Ok(Outcome::Done)
}

/// A null must mean that the user has no key, and only a pass over the database can prove that.
fn random_readable_key(ctx: &mut Ctx<'_>, is_readable: &ReadableKeys) -> CmdResult {
    let (ks, db) = (&mut *ctx.ks, ctx.db);
    let key_count = ks.db(db).len();
    let mut draws = (0..key_count.min(MAX_DRAWS)).filter_map(|_| ks.draw_key(db));
    if let Some(key) = draws.find(|key| is_readable(key)) {
        ctx.reply.bulk(&key);
        return Ok(Outcome::Done);
    }
    let (mut sample, inline) = (KeySample::new(ctx.ks.rng.next_u64()), ctx.inline_limit());
    let write = |reply: &mut Reply| {
        for entry in ctx.ks.entries(db).filter(|entry| is_readable(entry.key())) {
            sample.offer(entry.key());
        }
        sample.write(reply);
    };
    if inline.try_list(key_count, ctx.reply, write) {
        return Ok(Outcome::Done);
    }
    defer_listing(KeyQuery {
        readable: Some(is_readable.clone()),
        sample: Some(sample),
        ..KeyQuery::default()
    })
}
