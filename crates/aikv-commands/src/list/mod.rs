//! Commands on a single list: push, pop, read, modify and search. The encodings are implemented in
//! `value::list`.

pub(crate) mod blocking;
pub(crate) mod lmove;
pub(crate) mod lmovem;

use aikv_db::command::args::{ArgCursor, int, int_in, is_keyword, non_negative};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::large_read::{ReadCtx, ReplyKind};
use aikv_db::command::spec::{Acl, Flags, KeySpec, SPEC, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, event};
use aikv_db::keyspace::{DeleteReason, HashedKey};
use aikv_db::resp::Reply;
use aikv_db::value::list::{self, ListEnd, ListView, QuicklistLimits};
use aikv_db::value::{Direction, Entry, ListpackValue, ValueType, reply};

const LPUSH: KeyspaceEvent = KeyspaceEvent::new(EventClass::LIST, "lpush");
const RPUSH: KeyspaceEvent = KeyspaceEvent::new(EventClass::LIST, "rpush");
const LPOP: KeyspaceEvent = KeyspaceEvent::new(EventClass::LIST, "lpop");
const RPOP: KeyspaceEvent = KeyspaceEvent::new(EventClass::LIST, "rpop");
const LINSERT: KeyspaceEvent = KeyspaceEvent::new(EventClass::LIST, "linsert");
const LSET: KeyspaceEvent = KeyspaceEvent::new(EventClass::LIST, "lset");
const LTRIM: KeyspaceEvent = KeyspaceEvent::new(EventClass::LIST, "ltrim");
const LREM: KeyspaceEvent = KeyspaceEvent::new(EventClass::LIST, "lrem");

const GROUP: &str = "list";
const POPPED: u32 = access::RW | access::ACCESS | access::DELETE;
const MOVE_KEYS: &[KeySpec] = &[key(1, POPPED), key(2, access::RW | access::INSERT)];
const PUSHES: Flags = Flags::WRITE.with(Flags::DENYOOM).with(Flags::FAST).with(Flags::ENQUEUES);
const POPS: Flags = Flags::WRITE.with(Flags::FAST).with(Flags::TAKES_DATA);
const VARIADIC: &[(&str, &str)] = &[("2.4.0", "Accepts multiple `element` arguments.")];
/// LPUSHX and RPUSHX became variadic later than LPUSH and RPUSH.
const VARIADIC_X: &[(&str, &str)] = &[("4.0.0", "Accepts multiple `element` arguments.")];
const COUNT_HISTORY: &[(&str, &str)] = &[("6.2.0", "Added the `count` argument.")];

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "lpush",
            arity: -3,
            flags: PUSHES,
            acl: Acl::LIST,
            keys: &[key(1, access::RW | access::INSERT)],
            group: GROUP,
            summary: "Prepends one or more elements to a list, one at a time.",
            complexity: "O(N) for N elements.",
            usage: "key element [element ...]",
            history: VARIADIC,
            ..SPEC
        },
        lpush,
    ),
    (
        Spec {
            name: "rpush",
            arity: -3,
            flags: PUSHES,
            acl: Acl::LIST,
            keys: &[key(1, access::RW | access::INSERT)],
            group: GROUP,
            summary: "Appends one or more elements to a list.",
            complexity: "O(N) for N elements.",
            usage: "key element [element ...]",
            history: VARIADIC,
            ..SPEC
        },
        rpush,
    ),
    (
        Spec {
            name: "lpushx",
            arity: -3,
            flags: PUSHES,
            acl: Acl::LIST,
            keys: &[key(1, access::RW | access::INSERT)],
            group: GROUP,
            since: "2.2.0",
            summary: "Prepends one or more elements to a list only if the list exists.",
            complexity: "O(N) for N elements.",
            usage: "key element [element ...]",
            history: VARIADIC_X,
            ..SPEC
        },
        lpushx,
    ),
    (
        Spec {
            name: "rpushx",
            arity: -3,
            flags: PUSHES,
            acl: Acl::LIST,
            keys: &[key(1, access::RW | access::INSERT)],
            group: GROUP,
            since: "2.2.0",
            summary: "Appends one or more elements to a list only if the list exists.",
            complexity: "O(N) for N elements.",
            usage: "key element [element ...]",
            history: VARIADIC_X,
            ..SPEC
        },
        rpushx,
    ),
    (
        Spec {
            name: "lpop",
            arity: -2,
            flags: POPS,
            acl: Acl::LIST,
            keys: &[key(1, access::RW | access::ACCESS | access::DELETE)],
            group: GROUP,
            summary: "Removes and returns the first element or elements of a list.",
            complexity: "O(N) for N elements returned.",
            usage: "key [count]",
            history: COUNT_HISTORY,
            ..SPEC
        },
        lpop,
    ),
    (
        Spec {
            name: "rpop",
            arity: -2,
            flags: POPS,
            acl: Acl::LIST,
            keys: &[key(1, access::RW | access::ACCESS | access::DELETE)],
            group: GROUP,
            summary: "Removes and returns the last elements of a list, starting from the tail.",
            complexity: "O(N) for N elements returned.",
            usage: "key [count]",
            history: COUNT_HISTORY,
            ..SPEC
        },
        rpop,
    ),
    (
        Spec {
            name: "llen",
            arity: 2,
            flags: Flags::READONLY.with(Flags::FAST),
            acl: Acl::LIST,
            keys: &[key(1, access::RO)],
            group: GROUP,
            summary: "Counts the elements of a list.",
            usage: "key",
            ..SPEC
        },
        llen,
    ),
    (
        Spec {
            name: "lindex",
            arity: 3,
            flags: Flags::READONLY,
            acl: Acl::LIST,
            keys: &[key(1, access::RO | access::ACCESS)],
            group: GROUP,
            summary: "Returns the element at an index; negative indices count from the tail.",
            complexity: "O(1) near either end; otherwise linear in the number of node blocks plus one node.",
            usage: "key index",
            ..SPEC
        },
        lindex,
    ),
    (
        Spec {
            name: "linsert",
            arity: 5,
            flags: Flags::WRITE.with(Flags::DENYOOM).with(Flags::ENQUEUES),
            acl: Acl::LIST,
            keys: &[key(1, access::RW | access::INSERT)],
            group: GROUP,
            since: "2.2.0",
            summary: "Inserts an element before or after the first occurrence of the pivot.",
            complexity: "O(N) for N elements before the pivot.",
            usage: "key <BEFORE | AFTER> pivot element",
            ..SPEC
        },
        linsert,
    ),
    (
        Spec {
            name: "lset",
            arity: 4,
            flags: Flags::WRITE.with(Flags::DENYOOM),
            acl: Acl::LIST,
            keys: &[key(1, access::RW | access::UPDATE)],
            group: GROUP,
            summary: "Replaces the element at an index.",
            complexity: "O(1) near either end; otherwise linear in the number of node blocks plus one node.",
            usage: "key index element",
            ..SPEC
        },
        lset,
    ),
    (
        Spec {
            name: "lrange",
            arity: 4,
            flags: Flags::READONLY,
            acl: Acl::LIST,
            keys: &[key(1, access::RO | access::ACCESS)],
            group: GROUP,
            summary: "Reads the elements of a list between two indexes, both included.",
            complexity: "O(N) for N elements returned, plus the time to find the first one.",
            usage: "key start stop",
            ..SPEC
        },
        lrange,
    ),
    (
        Spec {
            name: "ltrim",
            arity: 4,
            flags: Flags::WRITE,
            acl: Acl::LIST,
            keys: &[key(1, access::RW | access::DELETE)],
            group: GROUP,
            summary: "Trims a list to a range of elements.",
            complexity: "O(N) for N elements removed.",
            usage: "key start stop",
            ..SPEC
        },
        ltrim,
    ),
    (
        Spec {
            name: "lrem",
            arity: 4,
            flags: Flags::WRITE,
            acl: Acl::LIST,
            keys: &[key(1, access::RW | access::DELETE)],
            group: GROUP,
            summary: "Removes occurrences of an element from a list, starting at the head or the tail.",
            complexity: "O(N) for a list of N elements.",
            usage: "key count element",
            ..SPEC
        },
        lrem,
    ),
    (
        Spec {
            name: "lpos",
            arity: -3,
            flags: Flags::READONLY,
            acl: Acl::LIST,
            keys: &[key(1, access::RO | access::ACCESS)],
            group: GROUP,
            since: "6.0.6",
            summary: "Returns the indexes of matching elements in a list.",
            complexity: "O(N) for a list of N elements, less near an end or with MAXLEN.",
            usage: "key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
            ..SPEC
        },
        lpos,
    ),
];

/// Returns the keyspace event for a push at `end`.
pub(super) fn push_event(end: ListEnd) -> KeyspaceEvent {
    match end {
        ListEnd::Front => LPUSH,
        ListEnd::Back => RPUSH,
    }
}

/// Returns LPOP or RPOP. Blocking and multi-key pops are propagated as these commands.
pub(super) fn pop_command(end: ListEnd) -> &'static [u8] {
    match end {
        ListEnd::Front => b"LPOP",
        ListEnd::Back => b"RPOP",
    }
}

/// Returns LPUSH or RPUSH.
pub(super) fn push_command(end: ListEnd) -> &'static [u8] {
    match end {
        ListEnd::Front => b"LPUSH",
        ListEnd::Back => b"RPUSH",
    }
}

/// Returns the keyspace event for a pop at `end`.
pub(super) fn pop_event(end: ListEnd) -> KeyspaceEvent {
    match end {
        ListEnd::Front => LPOP,
        ListEnd::Back => RPOP,
    }
}

// ---- pushing ----

/// How a push treats a missing key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    Create,
    Skip,
}

fn lpush(ctx: &mut Ctx<'_>) -> CmdResult {
    push(ctx, ListEnd::Front, IfMissing::Create)
}

fn rpush(ctx: &mut Ctx<'_>) -> CmdResult {
    push(ctx, ListEnd::Back, IfMissing::Create)
}

fn lpushx(ctx: &mut Ctx<'_>) -> CmdResult {
    push(ctx, ListEnd::Front, IfMissing::Skip)
}

fn rpushx(ctx: &mut Ctx<'_>) -> CmdResult {
    push(ctx, ListEnd::Back, IfMissing::Skip)
}

fn push(ctx: &mut Ctx<'_>, end: ListEnd, if_missing: IfMissing) -> CmdResult {
    let (key, limits, args) = (ctx.key(1), ctx.list_limits(), ctx.args);
    let elements = (2..args.len()).map(move |i| args.get(i));
    let add = |entry: &mut Entry| {
        list::push(entry, &limits, end, elements.clone());
        list::view(entry).len()
    };
    let grown = check_type(ctx.ks.write(ctx.db, key), ValueType::List)?.map(|mut entry| add(&mut entry));
    let len = match grown {
        Some(len) => len,
        None if if_missing == IfMissing::Create => {
            add(&mut ctx.ks.insert(ctx.db, key, ValueType::List, list::empty(), None))
        }
        None => {
            ctx.reply.int(0);
            return Ok(Outcome::Done);
        }
    };
    ctx.reply.len_int(len);
    ctx.ks.record_writes(ctx.db, key.bytes, push_event(end), args.len() - 2);
    Ok(Outcome::Done)
}

// ---- popping ----

fn lpop(ctx: &mut Ctx<'_>) -> CmdResult {
    pop(ctx, ListEnd::Front)
}

fn rpop(ctx: &mut Ctx<'_>) -> CmdResult {
    pop(ctx, ListEnd::Back)
}

fn pop(ctx: &mut Ctx<'_>, end: ListEnd) -> CmdResult {
    let count = match ctx.args.len() {
        2 => None,
        3 => Some(non_negative(ctx.args.get(2), error::OUT_OF_RANGE_POSITIVE)?),
        _ => return Err(error::wrong_arity(ctx.name)),
    };
    let (key, limits) = (ctx.key(1), ctx.list_limits());
    let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::List)? else {
        match count {
            None => ctx.reply.null(),
            Some(_) => ctx.reply.null_array(),
        }
        return Ok(Outcome::Done);
    };
    if count == Some(0) {
        ctx.reply.array(0);
        return Ok(Outcome::Done);
    }
    if let Some(count) = count {
        ctx.reply.array(count.min(list::view(&entry).len()));
    }
    let popped = pop_elements(&mut entry, &limits, end, count.unwrap_or(1), ctx.reply)?;
    drop(entry);
    finish_removal(ctx, key, pop_event(end), popped);
    Ok(Outcome::Done)
}

/// The result of removing elements from a list.
#[derive(Clone, Copy)]
pub(super) struct Removal {
    pub(super) count: usize,
    /// Number of elements that remain. If this is 0, the removed elements may still be stored in the entry,
    /// because deleting the key is faster than emptying the list first.
    pub(super) remaining: usize,
}

/// Pops up to `count` elements from one end and writes them to the reply. The caller must then call
/// [`finish_removal`]. Fails without a change if the reply does not fit.
pub(super) fn pop_elements(
    entry: &mut Entry,
    limits: &QuicklistLimits,
    end: ListEnd,
    count: usize,
    out: &mut Reply,
) -> Result<Removal, CmdError> {
    let view = list::view(entry);
    let len = view.len();
    let count = count.min(len);
    let (from, direction, first) = match end {
        ListEnd::Front => (0, Direction::Forward, 0),
        ListEnd::Back => (len - 1, Direction::Backward, len - count),
    };
    reply_elements(view, from, count, direction, out);
    out.check_complete()?;
    if count < len {
        list::remove_range(entry, limits, first, count);
    }
    Ok(Removal { count, remaining: len - count })
}

/// Records the removal of elements and deletes the key if the list is now empty.
pub(super) fn finish_removal(ctx: &mut Ctx<'_>, key: HashedKey<'_>, event: KeyspaceEvent, removal: Removal) {
    ctx.ks.record_writes(ctx.db, key.bytes, event, removal.count);
    if removal.remaining == 0 {
        ctx.ks.remove(ctx.db, key, DeleteReason::Server);
        ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
    }
}

// ---- reading ----

fn llen(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    let len =
        check_type(ctx.ks.read(ctx.db, key), ValueType::List)?.map_or(0, |entry| list::view(&entry).len());
    ctx.reply.len_int(len);
    Ok(Outcome::Done)
}

/// Resolves an index that counts from the tail if negative. Returns `None` if it is out of range.
fn resolve_index(index: i64, len: usize) -> Option<usize> {
    let index = if index < 0 { index.checked_add(len as i64)? } else { index };
    usize::try_from(index).ok().filter(|index| *index < len)
}

/// Resolves an inclusive range to its first index and its length. Negative indexes count from the tail.
fn resolve_range(start: i64, stop: i64, len: usize) -> (usize, usize) {
    let len = len as i64;
    let from_head = |index: i64| if index < 0 { index.saturating_add(len) } else { index };
    let (start, stop) = (from_head(start).max(0), from_head(stop).min(len - 1));
    if start > stop { (0, 0) } else { (start as usize, (stop - start + 1) as usize) }
}

/// Writes `count` elements to the reply, starting at `index`.
fn reply_elements(view: ListView<'_>, index: usize, count: usize, direction: Direction, out: &mut Reply) {
    view.range(index, count, direction, &mut |value| reply(value, out));
}

fn lindex(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    let Some(entry) = check_type(ctx.ks.read(ctx.db, key), ValueType::List)? else {
        ctx.reply.null();
        return Ok(Outcome::Done);
    };
    let index = int(ctx.args.get(2))?;
    let (view, mut scratch) = (list::view(&entry), Vec::new());
    match resolve_index(index, view.len()).and_then(|index| view.get(index, &mut scratch)) {
        Some(value) => reply(value, ctx.reply),
        None => ctx.reply.null(),
    }
    Ok(Outcome::Done)
}

fn lrange(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, start, stop, inline) = (ctx.key(1), ctx.int(2)?, ctx.int(3)?, ctx.inline_limit());
    let Some(entry) = check_type(ctx.ks.read(ctx.db, key), ValueType::List)? else {
        ctx.reply.array(0);
        return Ok(Outcome::Done);
    };
    let (first, count) = resolve_range(start, stop, list::view(&entry).len());
    let write = move |read: ReadCtx<'_>| {
        read.reply.array(count);
        reply_elements(list::view(read.value()), first, count, Direction::Forward, read.reply);
        Ok(())
    };
    inline.reply_from(&[Some(&entry)], ReplyKind::Array, ctx.reply, |limit| count >= limit, write)
}

// ---- modifying ----

fn linsert(ctx: &mut Ctx<'_>) -> CmdResult {
    let offset = match ctx.args.get(2) {
        arg if is_keyword(arg, "after") => 1,
        arg if is_keyword(arg, "before") => 0,
        _ => return Err(error::SYNTAX),
    };
    let (key, limits) = (ctx.key(1), ctx.list_limits());
    let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::List)? else {
        ctx.reply.int(0);
        return Ok(Outcome::Done);
    };
    let Some(pivot) = find(list::view(&entry), ctx.args.get(3)) else {
        ctx.reply.int(-1);
        return Ok(Outcome::Done);
    };
    list::insert(&mut entry, &limits, pivot + offset, ctx.args.get(4));
    ctx.reply.len_int(list::view(&entry).len());
    drop(entry);
    ctx.ks.record_write(ctx.db, key.bytes, LINSERT);
    Ok(Outcome::Done)
}

/// Returns the index of the first element that equals `needle`.
fn find(view: ListView<'_>, needle: &[u8]) -> Option<usize> {
    let (needle, mut index, mut found) = (ListpackValue::new(needle), 0, None);
    view.visit_from(0, Direction::Forward, &mut |value| {
        if value == needle {
            found = Some(index);
        }
        index += 1;
        found.is_none()
    });
    found
}

fn lset(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, limits) = (ctx.key(1), ctx.list_limits());
    let mut entry = check_type(ctx.ks.write(ctx.db, key), ValueType::List)?.ok_or(error::NO_SUCH_KEY)?;
    let index = int(ctx.args.get(2))?;
    let index = resolve_index(index, list::view(&entry).len()).ok_or(error::INDEX_OUT_OF_RANGE)?;
    list::replace(&mut entry, &limits, index, ctx.args.get(3));
    drop(entry);
    ctx.reply.ok();
    ctx.ks.record_write(ctx.db, key.bytes, LSET);
    Ok(Outcome::Done)
}

fn ltrim(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, limits, start, stop) = (ctx.key(1), ctx.list_limits(), ctx.int(2)?, ctx.int(3)?);
    ctx.reply.ok();
    let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::List)? else {
        return Ok(Outcome::Done);
    };
    let len = list::view(&entry).len();
    let (first, count) = resolve_range(start, stop, len);
    if count > 0 && count < len {
        list::remove_range(&mut entry, &limits, first + count, len);
        list::remove_range(&mut entry, &limits, 0, first);
    }
    drop(entry);
    finish_removal(ctx, key, LTRIM, Removal { count: len - count, remaining: count });
    Ok(Outcome::Done)
}

fn lrem(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, limits) = (ctx.key(1), ctx.list_limits());
    let count = int_in(ctx.args.get(2), -i64::MAX, i64::MAX, RANK_RANGE)?;
    let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::List)? else {
        ctx.reply.int(0);
        return Ok(Outcome::Done);
    };
    let direction = if count < 0 { Direction::Backward } else { Direction::Forward };
    let max = if count == 0 { usize::MAX } else { count.unsigned_abs() as usize };
    let removed_count = list::remove_equal(&mut entry, &limits, ctx.args.get(3), max, direction);
    let remaining = list::view(&entry).len();
    drop(entry);
    ctx.reply.len_int(removed_count);
    if removed_count > 0 {
        finish_removal(ctx, key, LREM, Removal { count: removed_count, remaining });
    }
    Ok(Outcome::Done)
}

// ---- searching ----

const RANK_ZERO: CmdError = CmdError::new(
    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... \
     or use negative to start from the end of the list",
);
const RANK_RANGE: CmdError = CmdError::new(
    "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
);
const COUNT_NEGATIVE: CmdError = CmdError::new("ERR COUNT can't be negative");
const MAXLEN_NEGATIVE: CmdError = CmdError::new("ERR MAXLEN can't be negative");

/// The options of LPOS.
struct LposOptions {
    /// Number of matches to skip.
    skip: u64,
    direction: Direction,
    /// Maximum number of matches. With `None`, LPOS replies with a single integer instead of an array.
    count: Option<usize>,
    /// Maximum number of elements to compare.
    max_len: usize,
}

fn parse_search(ctx: &Ctx<'_>) -> Result<LposOptions, CmdError> {
    let mut search = LposOptions { skip: 0, direction: Direction::Forward, count: None, max_len: usize::MAX };
    // 0 means no limit.
    let number = |bytes, error| non_negative(bytes, error).map(|n| if n == 0 { usize::MAX } else { n });
    let mut cursor = ArgCursor::new(ctx.args, 3);
    while !cursor.is_done() {
        if cursor.remaining() < 2 {
            return Err(error::SYNTAX);
        }
        if cursor.take_keyword("rank") {
            let rank = int_in(cursor.take()?, -i64::MAX, i64::MAX, RANK_RANGE)?;
            if rank == 0 {
                return Err(RANK_ZERO);
            }
            search.direction = if rank < 0 { Direction::Backward } else { Direction::Forward };
            search.skip = rank.unsigned_abs() - 1;
        } else if cursor.take_keyword("count") {
            search.count = Some(number(cursor.take()?, COUNT_NEGATIVE)?);
        } else if cursor.take_keyword("maxlen") {
            search.max_len = number(cursor.take()?, MAXLEN_NEGATIVE)?;
        } else {
            return Err(error::SYNTAX);
        }
    }
    Ok(search)
}

fn lpos(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, search, needle) = (ctx.key(1), parse_search(ctx)?, ListpackValue::new(ctx.args.get(2)));
    let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::List)?;
    let mark = ctx.reply.mark();
    let mut found = 0;
    if let Some(view) = entry.as_deref().map(list::view) {
        let (last, mut visited, mut skip) = (view.len() - 1, 0, search.skip);
        let start = if search.direction == Direction::Forward { 0 } else { last };
        view.visit_from(start, search.direction, &mut |value| {
            if value == needle && skip > 0 {
                skip -= 1;
            } else if value == needle {
                ctx.reply.len_int(if search.direction == Direction::Forward {
                    visited
                } else {
                    last - visited
                });
                found += 1;
            }
            visited += 1;
            found < search.count.unwrap_or(1) && visited < search.max_len
        });
    }
    match search.count {
        Some(_) => ctx.reply.insert_header(mark, |reply| reply.array(found)),
        None if found == 0 => ctx.reply.null(),
        None => {}
    }
    Ok(Outcome::Done)
}

fn parse_end(bytes: &[u8]) -> Result<ListEnd, CmdError> {
    match bytes {
        _ if is_keyword(bytes, "left") => Ok(ListEnd::Front),
        _ if is_keyword(bytes, "right") => Ok(ListEnd::Back),
        _ => Err(error::SYNTAX),
    }
}
