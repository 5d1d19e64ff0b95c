//! The commands that read the elements and properties of arrays.

use super::{parse_index, parse_indexes, parse_limit, parse_range, reply_index};
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::{Ctx, Outcome, check_type};
use aikv_db::resp::Reply;
use aikv_db::value::array::{self, ArrayLimits, ArrayView, INDEX_MAX, IndexRange};
use aikv_db::value::{self, ListpackValue, ValueType};
use aikv_sys::util::num;

/// Maximum number of indexes in an ARGETRANGE. The reply has a null for each unused index, so without this
/// limit even a small array could produce a huge reply.
const RANGE_WIDTH_MAX: u64 = 1_000_000;

/// Looks up the command's key and lets `respond` write the reply. The array is `None` if the key is missing.
#[inline]
pub(super) fn with_array(
    ctx: &mut Ctx<'_>,
    respond: impl FnOnce(Option<ArrayView<'_>>, &mut Reply) -> Result<(), CmdError>,
) -> CmdResult {
    let key = ctx.key(1);
    let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::Array)?;
    respond(entry.as_deref().map(array::view), ctx.reply)?;
    Ok(Outcome::Done)
}

#[inline]
fn reply_element(reply: &mut Reply, array: Option<ArrayView<'_>>, index: u64) {
    match array.and_then(|array| array.get(index)) {
        Some(value) => value::reply(value, reply),
        None => reply.null(),
    }
}

/// Writes one reply for each index in `range`.
fn reply_positions(reply: &mut Reply, array: Option<ArrayView<'_>>, range: IndexRange) {
    let mut written = 0;
    if let Some(array) = array {
        array.visit(range, |index, value| {
            let position = range.position_of(index);
            for _ in written..position {
                reply.null();
            }
            value::reply(value, reply);
            written = position + 1;
            true
        });
    }
    for _ in written..range.width() {
        reply.null();
    }
}

/// Writes an element as a pair of index and value.
pub(super) fn reply_pair(reply: &mut Reply, index: u64, value: ListpackValue<'_>) {
    reply.array(2);
    reply_index(reply, index);
    value::reply(value, reply);
}

pub(super) fn arget(ctx: &mut Ctx<'_>) -> CmdResult {
    let index = ctx.args.get(2);
    with_array(ctx, |array, reply| {
        reply_element(reply, array, parse_index(index)?);
        Ok(())
    })
}

pub(super) fn armget(ctx: &mut Ctx<'_>) -> CmdResult {
    let args = ctx.args;
    with_array(ctx, |array, reply| {
        let indexes = parse_indexes(args, 1)?;
        reply.array(indexes.len());
        for index in &indexes {
            reply_element(reply, array, *index);
        }
        Ok(())
    })
}

pub(super) fn argetrange(ctx: &mut Ctx<'_>) -> CmdResult {
    let range = parse_range(ctx.args)?;
    with_array(ctx, |array, reply| {
        if range.width() > RANGE_WIDTH_MAX {
            return Err(CmdError::text(format!("ERR range exceeds maximum of {RANGE_WIDTH_MAX} items")));
        }
        reply.array(range.width() as usize);
        reply_positions(reply, array, range);
        Ok(())
    })
}

pub(super) fn arscan(ctx: &mut Ctx<'_>) -> CmdResult {
    let range = parse_range(ctx.args)?;
    let limit = match ctx.args.len() {
        4 => usize::MAX,
        6 if is_keyword(ctx.args.get(4), "limit") => parse_limit(ctx.args.get(5))?,
        6 => return Err(error::SYNTAX),
        _ => return Err(error::wrong_arity(ctx.name)),
    };
    with_array(ctx, |array, reply| {
        let (mark, mut count) = (reply.mark(), 0);
        if let Some(array) = array {
            array.visit(range, |index, value| {
                reply_pair(reply, index, value);
                count += 1;
                count < limit
            });
        }
        reply.insert_header(mark, |header| header.array(count));
        Ok(())
    })
}

pub(super) fn arlastitems(ctx: &mut Ctx<'_>) -> CmdResult {
    let count = num::parse_i64(ctx.args.get(2)).ok_or(CmdError::new("ERR invalid COUNT"))?;
    if count <= 0 {
        ctx.reply.array(0);
        return Ok(Outcome::Done);
    }
    let is_newest_first = match ctx.args.len() {
        3 => false,
        4 if is_keyword(ctx.args.get(3), "rev") => true,
        4 => return Err(error::SYNTAX),
        _ => return Err(error::wrong_arity(ctx.name)),
    };
    with_array(ctx, |array, reply| {
        let (cursor, length) = array.map_or((0, 0), |array| (array.cursor(), array.length()));
        let count = length.min(count as u64);
        // Unused positions are part of the reply, which could otherwise be far larger than the array.
        if count > RANGE_WIDTH_MAX.max(array.map_or(0, ArrayView::count) as u64) {
            return Err(CmdError::text(format!("ERR count exceeds maximum of {RANGE_WIDTH_MAX} items")));
        }
        let cursor = cursor.min(length);
        // The most recently written indexes are just before the cursor. If the array is a ring that has
        // wrapped around, the older elements are at the end of the array.
        let recent = count.min(cursor);
        let mut parts = [length - (count - recent)..length, cursor - recent..cursor];
        if is_newest_first {
            parts.reverse();
        }
        reply.array(count as usize);
        for part in parts.iter().filter(|part| !part.is_empty()) {
            let (oldest, newest) = (part.start, part.end - 1);
            let (start, end) = if is_newest_first { (newest, oldest) } else { (oldest, newest) };
            reply_positions(reply, array, IndexRange::between(start, end));
        }
        Ok(())
    })
}

pub(super) fn arlen(ctx: &mut Ctx<'_>) -> CmdResult {
    with_array(ctx, |array, reply| {
        reply_index(reply, array.map_or(0, ArrayView::length));
        Ok(())
    })
}

pub(super) fn arcount(ctx: &mut Ctx<'_>) -> CmdResult {
    with_array(ctx, |array, reply| {
        reply.len_int(array.map_or(0, ArrayView::count));
        Ok(())
    })
}

pub(super) fn arnext(ctx: &mut Ctx<'_>) -> CmdResult {
    with_array(ctx, |array, reply| {
        match array.map_or(0, ArrayView::cursor) {
            cursor @ ..=INDEX_MAX => reply_index(reply, cursor),
            _ => reply.null(),
        }
        Ok(())
    })
}

pub(super) fn arinfo(ctx: &mut Ctx<'_>) -> CmdResult {
    let is_full = match ctx.args.len() {
        2 => false,
        3 if is_keyword(ctx.args.get(2), "full") => true,
        _ => return Err(error::SYNTAX),
    };
    let limits = ArrayLimits::from_config(ctx.config);
    with_array(ctx, |array, reply| {
        let array = array.ok_or(error::NO_SUCH_KEY)?;
        let stats = array.slice_stats(&limits);
        let slices = (stats.dense_slices + stats.sparse_slices) as u64;
        let mut numbers = vec![
            ("count", array.count() as u64),
            ("len", array.length()),
            ("next-insert-index", if array.cursor() > INDEX_MAX { 0 } else { array.cursor() }),
            ("slices", slices),
            // A large array is stored in slices, each of which covers a range of indexes. Redis finds a slice
            // through a directory that can have two levels. AiKv uses a B-tree instead, and reports the tree
            // as a single-level directory with one entry per slice.
            ("directory-size", slices),
            ("super-dir-entries", 0),
            ("slice-size", stats.slice_size as u64),
        ];
        let mut ratios = Vec::new();
        if is_full {
            numbers.push(("dense-slices", stats.dense_slices as u64));
            numbers.push(("sparse-slices", stats.sparse_slices as u64));
            let ratio = |total: usize, count: usize| total as f64 / count.max(1) as f64;
            ratios.push(("avg-dense-size", ratio(stats.dense_capacity, stats.dense_slices)));
            ratios.push(("avg-dense-fill", ratio(stats.dense_elements, stats.dense_capacity)));
            ratios.push(("avg-sparse-size", ratio(stats.sparse_capacity, stats.sparse_slices)));
        }
        reply.map(numbers.len() + ratios.len());
        for (name, number) in numbers {
            reply.bulk_str(name);
            reply_index(reply, number);
        }
        for (name, ratio) in ratios {
            reply.bulk_str(name);
            reply.double(ratio);
        }
        Ok(())
    })
}
