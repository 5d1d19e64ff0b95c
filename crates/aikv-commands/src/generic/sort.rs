//! SORT and SORT_RO, for lists, sets and sorted sets.
//!
//! The options are parsed into a `Plan`. The elements are copied into one buffer, so that BY and GET can look
//! up other keys without borrowing the source. The result is written to the reply or stored as a list.

use aikv_db::budget::{BYTES_PER_STEP, Budget};
use aikv_db::command::args::ArgCursor;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::large_read::{ReadCtx, ReplyKind, is_large_value};
use aikv_db::command::spec::{Acl, BeginSearch, FindKeys, Flags, KeySpec, SPEC, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, event};
use aikv_db::keyspace::{DeleteReason, HashedKey, Keyspace, TtlUpdate};
use aikv_db::resp::{Args, OwnedArgs, Reply};
use aikv_db::value::list::{self, ListEnd};
use aikv_db::value::{
    DigitBuffer, Direction, Entry, ListpackValue, ValueType, empty_entry, entry_type, hash, reply, set,
    string, zset,
};
use aikv_sys::locale::Collation;
use aikv_sys::util::hash_slot::key_slot;
use aikv_sys::util::num;
use std::cmp::Ordering;
use std::ops::Range;

const SORTSTORE: KeyspaceEvent = KeyspaceEvent::new(EventClass::LIST, "sortstore");
const SORTED: Acl = Acl::SET.with(Acl::SORTEDSET).with(Acl::LIST).with(Acl::DANGEROUS);
const COMPLEXITY: &str = "O(N+M*log(M)) for N elements of which M are returned; O(N) without sorting.";

const SOURCE: KeySpec = key(1, access::RO | access::ACCESS);
const PATTERNS: KeySpec = KeySpec {
    begin: BeginSearch::Unknown,
    find: FindKeys::Unknown,
    access: access::RO | access::ACCESS,
    notes: "For the optional BY/GET keyword. It is marked 'unknown' because the key names derive from the \
            content of the key we sort",
};
const STORED: KeySpec = KeySpec {
    begin: BeginSearch::Unknown,
    find: FindKeys::Unknown,
    access: access::OW | access::UPDATE,
    notes: "For the optional STORE keyword. It is marked 'unknown' because the keyword can appear anywhere \
            in the argument array",
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "sort",
            arity: -2,
            flags: Flags::WRITE.with(Flags::DENYOOM).with(Flags::READS_OTHER_KEYS),
            acl: SORTED,
            keys: &[SOURCE, PATTERNS, STORED],
            summary: "Sorts the elements of a list, a set or a sorted set and optionally stores the result.",
            complexity: COMPLEXITY,
            usage: "key [BY by-pattern] [LIMIT offset count] [GET get-pattern [GET get-pattern ...]] \
                    [ASC | DESC] [ALPHA] [STORE destination]",
            get_keys: Some(find_keys),
            ..SPEC
        },
        sort,
    ),
    (
        Spec {
            name: "sort_ro",
            arity: -2,
            flags: Flags::READONLY.with(Flags::READS_OTHER_KEYS),
            acl: SORTED,
            keys: &[SOURCE, PATTERNS],
            since: "7.0.0",
            summary: "Works like SORT without STORE, so that replicas accept it.",
            complexity: COMPLEXITY,
            usage: "key [BY by-pattern] [LIMIT offset count] [GET get-pattern [GET get-pattern ...]] \
                    [ASC | DESC] [ALPHA]",
            get_keys: Some(find_source),
            ..SPEC
        },
        sort_ro,
    ),
];

fn find_source(_: &Args<'_>, out: &mut Vec<(usize, u32)>) -> bool {
    out.push((1, SOURCE.access));
    true
}

/// Finds the source key and the key after the last STORE keyword, skipping the arguments of other options.
fn find_keys(args: &Args<'_>, out: &mut Vec<(usize, u32)>) -> bool {
    out.push((1, SOURCE.access));
    let mut cursor = ArgCursor::new(*args, 2);
    let mut stored = None;
    while let Some(arg) = cursor.peek() {
        let skip = match arg {
            _ if aikv_db::command::args::is_keyword(arg, "limit") => 3,
            _ if ["get", "by", "store"].iter().any(|with| aikv_db::command::args::is_keyword(arg, with)) => 2,
            _ => 1,
        };
        if aikv_db::command::args::is_keyword(arg, "store") && cursor.remaining() > 1 {
            stored = Some(cursor.index() + 1);
        }
        for _ in 0..skip {
            drop(cursor.take());
        }
    }
    out.extend(stored.map(|at| (at, STORED.access)));
    true
}

/// The work of one BY or GET lookup, in steps of the request budget.
const LOOKUP_STEPS: usize = 5;
/// Each element may use this many steps before SORT charges the request budget. A SORT with ordinary options
/// stays within this allowance.
const FREE_STEPS_PER_ELEMENT: usize = 64;
/// Bytes of overhead for each element of a propagated RPUSH, in addition to the element's own bytes.
const ELEMENT_OVERHEAD_BYTES: usize = 8;

// ---- options ----

/// A BY or GET pattern, which defines the lookup for each element.
#[derive(Clone, Copy)]
enum Pattern<'a> {
    /// `#`: the element itself.
    Element,
    /// A pattern without `*`, which never finds a value.
    Nothing,
    /// The key is `prefix + element + suffix`. If `field` is set, the value is that field of the hash at the
    /// key. Otherwise the value is the string at the key.
    Key { prefix: &'a [u8], suffix: &'a [u8], field: Option<&'a [u8]> },
}

impl<'a> Pattern<'a> {
    fn parse(text: &'a [u8]) -> Pattern<'a> {
        if text == b"#" {
            return Pattern::Element;
        }
        let Some(star) = text.iter().position(|b| *b == b'*') else { return Pattern::Nothing };
        let (prefix, rest) = (&text[..star], &text[star + 1..]);
        match rest.windows(2).position(|pair| pair == b"->").filter(|at| at + 2 < rest.len()) {
            Some(at) => Pattern::Key { prefix, suffix: &rest[..at], field: Some(&rest[at + 2..]) },
            None => Pattern::Key { prefix, suffix: rest, field: None },
        }
    }

    /// Returns the number of bytes that the pattern adds to each lookup.
    fn len(self) -> usize {
        match self {
            Pattern::Element | Pattern::Nothing => 0,
            Pattern::Key { prefix, suffix, field } => {
                prefix.len() + suffix.len() + field.map_or(0, <[u8]>::len)
            }
        }
    }
}

/// The parsed options of SORT.
struct Plan<'a> {
    by: Option<Pattern<'a>>,
    get: Vec<Pattern<'a>>,
    offset: i64,
    /// The LIMIT count. A negative count means all elements.
    count: i64,
    direction: Direction,
    alpha: bool,
    store: Option<&'a [u8]>,
    /// Set members that expire up to this Unix time in ms are left out.
    cutoff_ms: i64,
}

impl Plan<'_> {
    fn needs_sort(&self) -> bool {
        !matches!(self.by, Some(Pattern::Nothing | Pattern::Element))
    }
}

/// Whether the command accepts the STORE option.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Store {
    Allowed,
    Rejected,
}

const BY_SLOTS: CmdError = CmdError::new(
    "ERR BY option of SORT denied in Cluster mode when keys formed by the pattern may be in different \
     slots.",
);
const GET_SLOTS: CmdError = CmdError::new(
    "ERR GET option of SORT denied in Cluster mode when keys formed by the pattern may be in different \
     slots.",
);
const BY_DENIED: CmdError =
    CmdError::new("ERR BY option of SORT denied due to insufficient ACL permissions.");
const GET_DENIED: CmdError =
    CmdError::new("ERR GET option of SORT denied due to insufficient ACL permissions.");

fn parse<'a>(ctx: &Ctx<'a>, store: Store) -> Result<Plan<'a>, CmdError> {
    let mut plan = Plan {
        by: None,
        get: Vec::new(),
        offset: 0,
        count: -1,
        direction: Direction::Forward,
        alpha: false,
        store: None,
        cutoff_ms: ctx.expiry_cutoff_ms(),
    };
    let mut cursor = ArgCursor::new(ctx.args, 2);
    while !cursor.is_done() {
        let remaining = cursor.remaining() - 1;
        if cursor.take_keyword("asc") {
            plan.direction = Direction::Forward;
        } else if cursor.take_keyword("desc") {
            plan.direction = Direction::Backward;
        } else if cursor.take_keyword("alpha") {
            plan.alpha = true;
        } else if remaining >= 2 && cursor.take_keyword("limit") {
            plan.offset = cursor.int()?;
            plan.count = cursor.int()?;
        } else if store == Store::Allowed && remaining >= 1 && cursor.take_keyword("store") {
            plan.store = Some(cursor.take()?);
        } else if remaining >= 1 && cursor.take_keyword("by") {
            let text = cursor.take()?;
            // A BY pattern without `*` disables sorting, and later BY options do not override it.
            if !matches!(plan.by, Some(Pattern::Nothing | Pattern::Element)) {
                plan.by = Some(Pattern::parse(text));
            }
            if text.contains(&b'*') {
                check_pattern_access(ctx, text, BY_SLOTS, BY_DENIED)?;
            }
        } else if remaining >= 1 && cursor.take_keyword("get") {
            let text = cursor.take()?;
            check_pattern_access(ctx, text, GET_SLOTS, GET_DENIED)?;
            plan.get.push(Pattern::parse(text));
        } else {
            return Err(error::SYNTAX);
        }
    }
    Ok(plan)
}

/// Rejects a pattern if its keys might hash to a different slot than the source key, or if the user lacks
/// permission to read all keys.
fn check_pattern_access(
    ctx: &Ctx<'_>,
    pattern: &[u8],
    slots: CmdError,
    denied: CmdError,
) -> Result<(), CmdError> {
    let is_element = pattern == b"#";
    if ctx.config.uses_slots() && !is_element && pattern_slot(pattern) != Some(key_slot(ctx.args.get(1))) {
        return Err(slots);
    }
    if ctx.reads_all_keys { Ok(()) } else { Err(denied) }
}

/// Returns the slot shared by all keys that match the pattern, or `None` if those keys can be in different
/// slots. A pattern with wildcards has a single slot only if a hash tag precedes the first wildcard, as in
/// `{user}:*`.
pub(super) fn pattern_slot(pattern: &[u8]) -> Option<u16> {
    let wild = pattern.iter().position(|b| matches!(b, b'*' | b'?' | b'[' | b'\\'));
    let Some(wild) = wild else { return Some(key_slot(pattern)) };
    let head = &pattern[..wild];
    let open = head.iter().position(|b| *b == b'{')?;
    let close = head[open..].iter().position(|b| *b == b'}')?;
    (close > 1).then(|| key_slot(head))
}

// ---- elements ----

/// A byte range in the buffer of [`Elements`].
type Span = Range<usize>;

/// An element and its sort key.
#[derive(Clone)]
struct Item {
    element: Span,
    /// The sort key for numeric sorting.
    score: f64,
    /// The sort key for ALPHA sorting. `None` sorts first.
    text: Option<Span>,
}

/// The elements to sort, copied into one buffer.
#[derive(Default)]
struct Elements {
    bytes: Vec<u8>,
    items: Vec<Item>,
}

impl Elements {
    fn add(&mut self, bytes: &[u8]) -> Span {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        start..self.bytes.len()
    }

    fn push(&mut self, value: ListpackValue<'_>) {
        let element = self.add(value.bytes(&mut DigitBuffer::default()));
        self.items.push(Item { element, score: 0.0, text: None });
    }

    fn of(&self, span: &Span) -> &[u8] {
        &self.bytes[span.clone()]
    }

    /// Copies the elements in `range` from a list, set or sorted set.
    fn load(&mut self, entry: &Entry, range: Range<usize>, direction: Direction, cutoff_ms: i64) {
        match entry_type(entry) {
            ValueType::List => {
                let view = list::view(entry);
                let first = match direction {
                    Direction::Forward => range.start,
                    Direction::Backward => view.len().saturating_sub(range.start + 1),
                };
                view.range(first, range.len(), direction, &mut |value| self.push(value));
            }
            ValueType::Set => {
                for v in set::view_at(entry, cutoff_ms).iter().skip(range.start).take(range.len()) {
                    self.push(v);
                }
            }
            _ => {
                let view = zset::view(entry);
                let range = match direction {
                    Direction::Forward => range,
                    Direction::Backward => view.len() - range.end..view.len() - range.start,
                };
                for (member, _) in view.range(range, direction) {
                    self.push(member);
                }
            }
        }
    }
}

/// The means to resolve the BY and GET patterns.
struct Lookups<'a> {
    /// `None` on the thread of a large read, which has no patterns.
    ks: Option<&'a mut Keyspace>,
    db: usize,
    budget: &'a Budget,
    /// A scratch buffer for the key.
    name: Vec<u8>,
}

/// Resolves a pattern for one element and passes the value to the callback.
fn look_up(
    lookups: &mut Lookups<'_>,
    pattern: Pattern<'_>,
    element: &[u8],
    visit: &mut dyn FnMut(Option<ListpackValue<'_>>),
) {
    let (prefix, suffix, field) = match pattern {
        Pattern::Element => return visit(Some(ListpackValue::Str(element))),
        Pattern::Nothing => return visit(None),
        Pattern::Key { prefix, suffix, field } => (prefix, suffix, field),
    };
    let (db, budget, name) = (lookups.db, lookups.budget, &mut lookups.name);
    let ks = lookups.ks.as_deref_mut().expect("a pattern is resolved on the main thread");
    name.clear();
    for part in &[prefix, element, suffix] {
        name.extend_from_slice(part);
    }
    if budget.status().is_err() {
        return visit(None);
    }
    let cutoff_ms = ks.expiry_cutoff_ms();
    let entry = budget.without_counting_memory(move || {
        ks.release_thawed_values();
        ks.read(db, HashedKey::new(name))
    });
    match (entry.as_deref(), field) {
        (Some(entry), Some(field)) if entry_type(entry) == ValueType::Hash => {
            visit(hash::view(entry, cutoff_ms).get(field))
        }
        (Some(entry), None) if entry_type(entry) == ValueType::String => {
            visit(Some(ListpackValue::Str(string::bytes(entry, &mut string::Digits::default()))));
        }
        _ => visit(None),
    }
}

// ---- sorting ----

/// A sort key is not a number.
const NOT_A_NUMBER: CmdError = CmdError::new("ERR One or more scores can't be converted into double");

/// Parses a sort key like `strtod` in Redis. The text ends at the first NUL and may have leading whitespace.
/// An empty text is parsed as 0.
fn score(text: &[u8]) -> Result<f64, CmdError> {
    let text = &text[..text.iter().position(|b| *b == 0).unwrap_or(text.len())];
    let digits = text.iter().position(|b| !num::is_space(*b));
    match digits {
        None if text.is_empty() => Ok(0.0),
        None => Err(NOT_A_NUMBER),
        Some(at) => num::parse_f64(&text[at..]).ok_or(NOT_A_NUMBER),
    }
}

/// Computes the sort key of each element.
fn compute_sort_keys(
    lookups: &mut Lookups<'_>,
    plan: &Plan<'_>,
    locale: &str,
    elements: &mut Elements,
) -> Result<(), CmdError> {
    // A stored result must be identical on every server, so STORE ignores the locale.
    let collation = if plan.alpha && plan.store.is_none() {
        Collation::named(locale).filter(|collation| !collation.is_bytewise())
    } else {
        None
    };
    let by = plan.by.unwrap_or(Pattern::Element);
    let (budget, mut found) = (lookups.budget, Vec::new());
    for i in 0..elements.items.len() {
        let element = elements.items[i].element.clone();
        let (mut exists, mut weight) = (false, Ok(0.0));
        look_up(lookups, by, elements.of(&element), &mut |value| {
            let Some(value) = value else { return };
            exists = true;
            match value {
                ListpackValue::Int(n) if !plan.alpha => weight = Ok(n as f64),
                value => {
                    found.clear();
                    found.extend_from_slice(value.bytes(&mut DigitBuffer::default()));
                }
            }
            if !plan.alpha && !matches!(value, ListpackValue::Int(_)) {
                weight = score(&found);
            }
        });
        budget.status()?;
        if plan.by.is_some() && exists {
            // Charge for the size of the BY value, because many elements can refer to the same large value.
            budget.charge((found.len() / BYTES_PER_STEP).saturating_sub(FREE_STEPS_PER_ELEMENT))?;
            // With ALPHA, appending this sort key can double the size of the element buffer. Check that the
            // budget has room for the larger buffer.
            budget.reserve(if plan.alpha { elements.bytes.len() + found.len() } else { 0 })?;
        }
        let text = match (&collation, plan.by) {
            _ if !plan.alpha || !exists => None,
            (Some(collation), _) => Some(elements.add(&collation.sort_key(&found))),
            (None, None) => Some(element),
            (None, Some(_)) => Some(elements.add(&found)),
        };
        let item = &mut elements.items[i];
        item.score = weight?;
        item.text = text;
    }
    Ok(())
}

/// Sorts the elements and keeps only those in `range`.
fn sort_elements(elements: &mut Elements, plan: &Plan<'_>, range: Range<usize>) {
    let bytes = std::mem::take(&mut elements.bytes);
    let compare = |a: &Item, b: &Item| {
        let ordering = if plan.alpha {
            let text = |item: &Item| item.text.clone().map(|span| &bytes[span]);
            text(a).cmp(&text(b))
        } else {
            let by_bytes = || bytes[a.element.clone()].cmp(&bytes[b.element.clone()]);
            a.score.partial_cmp(&b.score).unwrap_or(Ordering::Equal).then_with(by_bytes)
        };
        let ordering = if plan.direction == Direction::Backward { ordering.reverse() } else { ordering };
        // Break ties by the original order, which makes the sort stable.
        ordering.then_with(|| a.element.start.cmp(&b.element.start))
    };
    let items = &mut elements.items;
    if range.end < items.len() && range.end > 0 {
        items.select_nth_unstable_by(range.end - 1, compare);
        items.truncate(range.end);
    }
    items.sort_unstable_by(compare);
    items.truncate(range.end);
    items.drain(..range.start);
    elements.bytes = bytes;
}

/// Returns the index range that LIMIT selects.
fn limit(plan: &Plan<'_>, len: usize) -> Range<usize> {
    let start = plan.offset.clamp(0, len as i64) as usize;
    let count = if plan.count < 0 { len } else { plan.count.min(len as i64) as usize };
    start..(start + count).min(len)
}

// ---- the commands ----

fn sort(ctx: &mut Ctx<'_>) -> CmdResult {
    run(ctx, Store::Allowed)
}

fn sort_ro(ctx: &mut Ctx<'_>) -> CmdResult {
    run(ctx, Store::Rejected)
}

fn run(ctx: &mut Ctx<'_>, store: Store) -> CmdResult {
    let mut plan = parse(ctx, store)?;
    if plan.by.iter().chain(&plan.get).any(|pattern| matches!(pattern, Pattern::Key { .. })) {
        // The pattern can name every key.
        ctx.budget.allow_pass(ctx.ks.data_bytes());
    }
    let (key, inline, mut elements, mut range) = (ctx.key(1), ctx.inline_limit(), Elements::default(), None);
    if let Some(entry) = ctx.ks.read(ctx.db, key) {
        let kind = entry_type(&entry);
        if !matches!(kind, ValueType::List | ValueType::Set | ValueType::Zset) {
            return Err(error::WRONG_TYPE);
        }
        if plan.by.is_none() && plan.get.is_empty() && plan.store.is_none() {
            let kind = if plan.alpha { ReplyKind::Array } else { ReplyKind::Unknown };
            let write = plain_sort(&plan, ctx.config.locale_collate.clone());
            let is_large = |limit| is_large_value(&entry, limit);
            let outcome = inline.reply_from(&[Some(&entry)], kind, ctx.reply, is_large, write)?;
            return check_reply(ctx).map(|()| outcome);
        }
        // The iteration order of a set differs between servers and restarts, so sort to get a deterministic
        // result.
        if !plan.needs_sort() && kind == ValueType::Set && (plan.store.is_some() || ctx.in_script) {
            plan.alpha = true;
            plan.by = None;
        }
        range = load_elements(&entry, &plan, ctx.budget, &mut elements)?;
    }
    let mut lookups = Lookups { ks: Some(ctx.ks), db: ctx.db, budget: ctx.budget, name: Vec::new() };
    if let Some(range) = range {
        charge_lookups(ctx.budget, plan.by.as_slice(), &elements)?;
        compute_sort_keys(&mut lookups, &plan, &ctx.config.locale_collate, &mut elements)?;
        sort_elements(&mut elements, &plan, range);
    }
    charge_lookups(ctx.budget, &plan.get, &elements)?;
    match plan.store {
        Some(destination) => store_result(ctx, &plan, &elements, destination)?,
        None => {
            reply_result(&mut lookups, &plan, &elements, ctx.reply);
            check_reply(ctx)?;
        }
    }
    Ok(Outcome::Done)
}

/// Returns the error for an oversized reply. If the server found that reply after the command, it would
/// disconnect the client, because SORT counts as a write command even without STORE.
fn check_reply(ctx: &Ctx<'_>) -> Result<(), CmdError> {
    Ok(ctx.reply.check_complete().and(ctx.budget.status())?)
}

/// Returns the function that sorts and replies for a plan that names no other key, and so can run on any
/// thread.
fn plain_sort(plan: &Plan<'_>, locale: String) -> impl Fn(ReadCtx<'_>) -> Result<(), CmdError> + use<> {
    let &Plan { offset, count, direction, alpha, cutoff_ms, .. } = plan;
    let plan = Plan { by: None, get: Vec::new(), store: None, offset, count, direction, alpha, cutoff_ms };
    move |read| {
        let (entry, ReadCtx { reply, budget, .. }) = (read.value(), read);
        let (mut elements, mut lookups) =
            (Elements::default(), Lookups { ks: None, db: 0, budget, name: Vec::new() });
        let range = load_elements(entry, &plan, budget, &mut elements)?.expect("a plan without BY sorts");
        compute_sort_keys(&mut lookups, &plan, &locale, &mut elements)?;
        sort_elements(&mut elements, &plan, range);
        reply_result(&mut lookups, &plan, &elements, reply);
        Ok(())
    }
}

/// Charges for looking up each of the patterns for each element.
fn charge_lookups(budget: &Budget, patterns: &[Pattern<'_>], elements: &Elements) -> Result<(), CmdError> {
    let element_bytes: usize = elements.items.iter().map(|item| item.element.len()).sum();
    let count = elements.items.len();
    let steps_each: usize =
        patterns.iter().map(|pattern| LOOKUP_STEPS + pattern.len() / BYTES_PER_STEP).sum();
    let steps = count * steps_each + patterns.len().saturating_sub(1) * element_bytes / BYTES_PER_STEP;
    Ok(budget.charge(steps.saturating_sub(count * FREE_STEPS_PER_ELEMENT))?)
}

/// Copies the elements of the source. If they need sorting, copies all of them and returns the LIMIT range.
/// Otherwise copies only the elements in the LIMIT range and returns `None`.
fn load_elements(
    entry: &Entry,
    plan: &Plan<'_>,
    budget: &Budget,
    elements: &mut Elements,
) -> Result<Option<Range<usize>>, CmdError> {
    let len = match entry_type(entry) {
        ValueType::Set => set::view_at(entry, plan.cutoff_ms).live_len(),
        _ => aikv_db::value::len(entry),
    };
    let needs_sort = plan.needs_sort();
    let range = limit(plan, len);
    let count = if needs_sort { len } else { range.len() };
    // Check the budget first, because an `Item` takes much more memory than a short list element.
    budget.reserve(count * size_of::<Item>())?;
    elements.items.reserve_exact(count);
    if needs_sort {
        elements.load(entry, 0..len, Direction::Forward, plan.cutoff_ms);
        return Ok(Some(range));
    }
    elements.load(entry, range, plan.direction, plan.cutoff_ms);
    Ok(None)
}

fn reply_result(lookups: &mut Lookups<'_>, plan: &Plan<'_>, elements: &Elements, out: &mut Reply) {
    out.array(elements.items.len() * plan.get.len().max(1));
    for item in &elements.items {
        let element = elements.of(&item.element);
        if plan.get.is_empty() {
            out.bulk(element);
        }
        for pattern in &plan.get {
            look_up(lookups, *pattern, element, &mut |value| match value {
                Some(value) => reply(value, out),
                None => out.null(),
            });
        }
        if out.is_full() {
            break;
        }
    }
}

fn store_result(
    ctx: &mut Ctx<'_>,
    plan: &Plan<'_>,
    elements: &Elements,
    destination: &[u8],
) -> Result<(), CmdError> {
    let (limits, destination) = (ctx.list_limits(), HashedKey::new(destination));
    let mut result = empty_entry(ValueType::List);
    let (budget, mut total_bytes) = (ctx.budget, 0);
    let later_copies = ctx.rewritten_copies();
    let mut lookups = Lookups { ks: Some(ctx.ks), db: ctx.db, budget, name: Vec::new() };
    let mut add = |bytes: &[u8]| {
        total_bytes += bytes.len() + ELEMENT_OVERHEAD_BYTES;
        if budget.status().is_ok() && budget.reserve(bytes.len() + later_copies * total_bytes).is_ok() {
            list::push(&mut result, &limits, ListEnd::Back, std::iter::once(bytes));
        }
    };
    for item in &elements.items {
        let element = elements.of(&item.element);
        if plan.get.is_empty() {
            add(element);
        }
        for pattern in &plan.get {
            look_up(&mut lookups, *pattern, element, &mut |value| match value {
                Some(value) => add(value.bytes(&mut DigitBuffer::default())),
                None => add(b""),
            });
        }
        budget.status()?;
    }
    list::finish_load(&mut result, &limits);
    let len = list::view(&result).len();
    ctx.reply.len_int(len);
    if len > 0 {
        let (payload, mut inline) = (result.take_payload(), Vec::new());
        ctx.ks.set(
            ctx.db,
            destination,
            ValueType::List,
            payload.into_new_payload(&mut inline),
            TtlUpdate::Clear,
        );
        ctx.ks.record_writes(ctx.db, destination.bytes, SORTSTORE, len);
    } else if ctx.ks.remove(ctx.db, destination, DeleteReason::Server) {
        ctx.ks.record_write(ctx.db, destination.bytes, event::DEL);
    }
    propagate_stored(ctx, destination);
    Ok(())
}

/// Propagates the stored list as DEL and RPUSH. Running SORT on a replica could produce a different result,
/// because the replica iterates over sets in a different order and may still hold expired keys.
fn propagate_stored(ctx: &mut Ctx<'_>, key: HashedKey<'_>) {
    if !ctx.is_propagating() {
        return;
    }
    let mut commands = vec![OwnedArgs::from_slices(&[b"DEL", key.bytes])];
    if let Some(entry) = ctx.ks.peek(ctx.db, key) {
        let (view, mut argv) = (list::view(&entry), OwnedArgs::from_slices(&[b"RPUSH", key.bytes]));
        view.range(0, view.len(), Direction::Forward, &mut |value| {
            argv.push(value.bytes(&mut DigitBuffer::default()));
        });
        commands.push(argv);
    }
    ctx.propagate_rebuilt(key, commands);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_split_at_the_first_star_and_arrow() {
        let parts = |text: &'static str| match Pattern::parse(text.as_bytes()) {
            Pattern::Key { prefix, suffix, field } => {
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                Some((text(prefix), text(suffix), field.map(text)))
            }
            _ => None,
        };
        let of = |a: &str, b: &str, c: Option<&str>| Some((a.into(), b.into(), c.map(String::from)));
        assert_eq!(parts("w_*"), of("w_", "", None));
        assert_eq!(parts("a*b*c"), of("a", "b*c", None));
        assert_eq!(parts("o:*:x->f"), of("o:", ":x", Some("f")));
        assert_eq!(parts("o:*->"), of("o:", "->", None));
        assert_eq!(parts("a->b*"), of("a->b", "", None));
        assert_eq!(parts("nosort"), None);
        assert!(matches!(Pattern::parse(b"#"), Pattern::Element));
    }

    #[test]
    fn pattern_has_slot_only_with_tag_before_wildcard() {
        assert_eq!(pattern_slot(b"{a}by*"), Some(key_slot(b"{a}mylist")));
        assert_eq!(pattern_slot(b"by*"), None);
        assert_eq!(pattern_slot(b"*{a}"), None);
        assert_eq!(pattern_slot(b"{}a*"), None);
        assert_eq!(pattern_slot(b"#"), Some(key_slot(b"#")));
    }

    #[test]
    fn sort_keys_are_parsed_like_strtod() {
        assert_eq!(score(b""), Ok(0.0));
        assert_eq!(score(b" \t1.5"), Ok(1.5));
        assert_eq!(score(b"7\0x"), Ok(7.0));
        assert_eq!(score(b"-inf"), Ok(f64::NEG_INFINITY));
        for text in ["nan", "1 ", " ", "abc", "1e999"] {
            assert!(score(text.as_bytes()).is_err(), "{text}");
        }
    }
}
