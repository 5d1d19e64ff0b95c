//! Commands on parts of a string: APPEND, STRLEN, SETRANGE and GETRANGE.

use super::{STORES, STRING};
use aikv_collections::entry::NewPayload;
use aikv_db::budget::{Budget, Exceeded};
use aikv_db::command::args::int;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Deprecated, Flags, READS_FAST, READS_KEY, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::value::string_view::{Extent, StringMut};
use aikv_db::value::{Entry, ValueType, string};
use std::ops::Range;

const APPEND_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::STRING, "append");
const SETRANGE_EVENT: KeyspaceEvent = KeyspaceEvent::new(EventClass::STRING, "setrange");

/// Spec defaults for GETRANGE and its deprecated alias SUBSTR.
const GETRANGE: Spec = Spec {
    arity: 4,
    flags: Flags::READONLY,
    keys: READS_KEY,
    complexity: "O(N) where N is the length of the returned string.",
    usage: "key start end",
    ..STRING
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "append",
            arity: 3,
            flags: STORES.with(Flags::FAST),
            keys: &[key(1, access::RW | access::INSERT)],
            since: "2.0.0",
            summary: "Adds bytes to the end of a string. A missing key starts empty.",
            complexity: "O(1) amortized, because spare capacity grows in proportion to the length.",
            usage: "key value",
            ..STRING
        },
        append,
    ),
    (
        Spec {
            name: "strlen",
            arity: 2,
            flags: READS_FAST,
            keys: &[key(1, access::RO)],
            since: "2.2.0",
            summary: "Counts the bytes of a string.",
            usage: "key",
            ..STRING
        },
        strlen,
    ),
    (
        Spec {
            name: "setrange",
            arity: 4,
            flags: STORES,
            keys: &[key(1, access::RW | access::UPDATE)],
            since: "2.2.0",
            summary: "Writes bytes at an offset of a string, which is padded with zeros as needed.",
            complexity: "O(M) where M is the length of the value argument, plus the time to copy a string \
                that has to grow.",
            usage: "key offset value",
            padded_len: Some(|args, len_max| {
                let (offset, len) = (usize::try_from(int(args.get(2)).ok()?).ok()?, args.get(3).len());
                (len > 0 && check_len(offset, len, len_max).is_ok()).then(|| offset + len)
            }),
            ..STRING
        },
        setrange,
    ),
    (
        Spec {
            name: "getrange",
            since: "2.4.0",
            summary: "Reads the bytes of a string between two offsets, both included.",
            ..GETRANGE
        },
        getrange,
    ),
    (
        Spec {
            name: "substr",
            summary: "Works like GETRANGE, whose former name it is.",
            deprecated: Some(Deprecated { since: "2.0.0", replaced_by: "`GETRANGE`" }),
            ..GETRANGE
        },
        getrange,
    ),
];

fn append(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, tail, max_len) = (ctx.key(1), ctx.args.get(2), ctx.max_value_bytes());
    let len = if let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::String)? {
        check_len(string::len(&entry), tail.len(), max_len)?;
        reserve_change(ctx.budget, &entry, ctx.args.blob(2).map_or(0, |blob| blob.len()))?;
        string::append(&mut entry, tail)
    } else {
        let payload = string::payload(tail, ctx.args.blob(2));
        ctx.ks.insert(ctx.db, key, ValueType::String, payload, None);
        tail.len()
    };
    ctx.ks.record_write(ctx.db, key.bytes, APPEND_EVENT);
    ctx.reply.len_int(len);
    Ok(Outcome::Done)
}

fn strlen(ctx: &mut Ctx<'_>) -> CmdResult {
    let entry = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::String)?;
    ctx.reply.len_int(entry.map_or(0, |entry| string::len(&entry)));
    Ok(Outcome::Done)
}

fn setrange(ctx: &mut Ctx<'_>) -> CmdResult {
    let offset = usize::try_from(ctx.int(2)?).map_err(|_| error::OFFSET_OUT_OF_RANGE)?;
    let (key, part) = (ctx.key(1), ctx.args.get(3));
    let fits = check_len(offset, part.len(), ctx.max_value_bytes());
    if part.is_empty() || fits.is_err() {
        let found = check_type(ctx.ks.write(ctx.db, key), ValueType::String)?;
        if !part.is_empty() {
            fits?;
        }
        // An empty value changes nothing and does not create the key.
        ctx.reply.len_int(found.map_or(0, |entry| string::len(&entry)));
        return Ok(Outcome::Done);
    }
    let extent = Extent { end: offset + part.len(), ranges: 1, range_bytes: part.len() };
    let len = modify_padded(ctx.ks, ctx.budget, ctx.db, key, extent, |string, _| {
        string.range_mut(offset..extent.end).copy_from_slice(part);
        string.as_slice().len()
    })?;
    ctx.ks.record_write(ctx.db, key.bytes, SETRANGE_EVENT);
    ctx.reply.len_int(len);
    Ok(Outcome::Done)
}

/// Whether a write had to extend the string.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LengthChange {
    Unchanged,
    /// The string was created or padded with zeros.
    Grown,
}

/// Calls `write` with the string. Before that, creates the string if it is missing, and pads it
/// with zeros to the end of `extent`. The caller must record the change.
pub(crate) fn modify_padded<R>(
    ks: &mut Keyspace,
    budget: &Budget,
    db: usize,
    key: HashedKey<'_>,
    extent: Extent,
    write: impl FnOnce(&mut StringMut<'_>, LengthChange) -> R,
) -> Result<R, CmdError> {
    let len = extent.end;
    if let Some(mut entry) = check_type(ks.write(db, key), ValueType::String)? {
        let length = if string::len(&entry) < len { LengthChange::Grown } else { LengthChange::Unchanged };
        budget.check_block(len)?;
        reserve_change(budget, &entry, len.saturating_sub(string::len(&entry)))?;
        string::wait_for_room(&entry, extent);
        return Ok(string::change(&mut entry, len, move |string| write(string, length)));
    }
    budget.check_block(len)?;
    budget.reserve(len)?;
    let mut entry = ks.insert(db, key, ValueType::String, NewPayload::Inline(b""), None);
    Ok(string::change(&mut entry, len, move |string| write(string, LengthChange::Grown)))
}

#[inline]
fn reserve_change(budget: &Budget, entry: &Entry, added_bytes: usize) -> Result<(), Exceeded> {
    match string::copied_bytes(entry) + added_bytes {
        0 => Ok(()),
        bytes => budget.reserve(bytes),
    }
}

/// Returns an error if the new length would exceed `max`, the largest string that a client can send.
fn check_len(len: usize, more: usize, max: usize) -> Result<(), CmdError> {
    match len.checked_add(more) {
        Some(total) if total <= max => Ok(()),
        _ => Err(error::STRING_TOO_LONG),
    }
}

fn getrange(ctx: &mut Ctx<'_>) -> CmdResult {
    let (start, end) = (int(ctx.args.get(2))?, int(ctx.args.get(3))?);
    match check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::String)? {
        Some(entry) => {
            let range = resolve_range(start, end, string::len(&entry)).unwrap_or(0..0);
            string::reply_range(&entry, range, ctx.reply);
        }
        None => ctx.reply.bulk(b""),
    }
    Ok(Outcome::Done)
}

/// Resolves an inclusive range in a string of `len` bytes. Negative indexes count from the end. Returns
/// `None` if the range is empty.
fn resolve_range(start: i64, end: i64, len: usize) -> Option<Range<usize>> {
    let len = len as i64;
    if start < 0 && end < 0 && start > end {
        return None;
    }
    let normalize = |i: i64| if i < 0 { (len + i).max(0) } else { i };
    let (start, end) = (normalize(start), normalize(end).min(len - 1));
    if start > end { None } else { Some(start as usize..end as usize + 1) }
}
