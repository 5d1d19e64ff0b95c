//! The commands that modify arrays.

use super::{INVALID_INDEX, parse_index, parse_indexes, reply_index};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::{Ctx, Outcome, check_type};
use aikv_db::keyspace::DeleteReason;
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, event};
use aikv_db::resp::Args;
use aikv_db::value::array::{self, ArrayLimits, IndexRange};
use aikv_db::value::{Entry, ListpackValue, ValueType};
use aikv_sys::util::num;

/// Records a write of `count` elements. The keyspace event is named after the command.
fn record_writes(ctx: &mut Ctx<'_>, count: usize) {
    ctx.ks.record_writes(ctx.db, ctx.args.get(1), KeyspaceEvent::new(EventClass::ARRAY, ctx.name), count);
}

/// Runs `change` on the array at the command's key, creating the array if necessary. If the array is empty,
/// `change` must add an element.
#[inline]
fn modify_or_create<T>(
    ctx: &mut Ctx<'_>,
    change: impl FnOnce(&mut Entry, &ArrayLimits) -> T,
) -> Result<T, CmdError> {
    let (key, limits) = (ctx.key(1), ArrayLimits::from_config(ctx.config));
    if let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::Array)? {
        return Ok(change(&mut entry, &limits));
    }
    Ok(change(&mut ctx.ks.insert(ctx.db, key, ValueType::Array, array::empty(), None), &limits))
}

/// Writes `values` to consecutive indexes, and returns how many of those indexes had no element before.
#[inline]
fn set_consecutive(entry: &mut Entry, limits: &ArrayLimits, start: u64, values: Args<'_>) -> usize {
    let mut added = 0;
    for (position, value) in values.iter().enumerate() {
        added += usize::from(array::set(entry, limits, start + position as u64, ListpackValue::new(value)));
    }
    added
}

pub(super) fn arset(ctx: &mut Ctx<'_>) -> CmdResult {
    let (start, values) = (parse_index(ctx.args.get(2))?, ctx.args.skip(3));
    if start.checked_add(values.len() as u64).is_none() {
        return Err(CmdError::new("ERR array index overflow"));
    }
    let added = modify_or_create(ctx, |entry, limits| set_consecutive(entry, limits, start, values))?;
    record_writes(ctx, values.len());
    ctx.reply.len_int(added);
    Ok(Outcome::Done)
}

pub(super) fn armset(ctx: &mut Ctx<'_>) -> CmdResult {
    let args = ctx.args;
    if !args.len().is_multiple_of(2) {
        return Err(error::wrong_arity(ctx.name));
    }
    let indexes = parse_indexes(args, 2)?;
    let added = modify_or_create(ctx, |entry, limits| {
        let values = args.iter().skip(3).step_by(2).map(ListpackValue::new);
        let pairs = indexes.iter().zip(values);
        pairs.map(|(index, value)| usize::from(array::set(entry, limits, *index, value))).sum()
    })?;
    record_writes(ctx, indexes.len());
    ctx.reply.len_int(added);
    Ok(Outcome::Done)
}

pub(super) fn arinsert(ctx: &mut Ctx<'_>) -> CmdResult {
    let values = ctx.args.skip(2);
    let cursor = modify_or_create(ctx, |entry, limits| {
        let start = array::view(entry).cursor();
        let cursor = start.checked_add(values.len() as u64)?;
        set_consecutive(entry, limits, start, values);
        array::set_cursor(entry, cursor);
        Some(cursor)
    })?;
    let cursor = cursor.ok_or(CmdError::new("ERR insert index overflow"))?;
    record_writes(ctx, values.len());
    reply_index(ctx.reply, cursor - 1);
    Ok(Outcome::Done)
}

pub(super) fn arring(ctx: &mut Ctx<'_>) -> CmdResult {
    let size = match num::parse_i64(ctx.args.get(2)) {
        Some(size @ 1..) => size as u64,
        Some(_) => return Err(CmdError::new("ERR size must be positive")),
        None => return Err(CmdError::new("ERR invalid size")),
    };
    let values = ctx.args.skip(3);
    let cursor = modify_or_create(ctx, |entry, limits| {
        array::resize_ring(entry, limits, size);
        let mut cursor = array::view(entry).cursor();
        for value in values.iter() {
            let index = cursor % size;
            array::set(entry, limits, index, ListpackValue::new(value));
            cursor = index + 1;
        }
        array::set_cursor(entry, cursor);
        cursor
    })?;
    record_writes(ctx, values.len());
    reply_index(ctx.reply, cursor - 1);
    Ok(Outcome::Done)
}

pub(super) fn arseek(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, cursor) = (ctx.key(1), num::parse_u64_lax(ctx.args.get(2)).ok_or(INVALID_INDEX)?);
    let entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Array)?;
    let exists = entry.map(|mut entry| array::set_cursor(&mut entry, cursor)).is_some();
    if exists {
        record_writes(ctx, 1);
    }
    ctx.reply.int(i64::from(exists));
    Ok(Outcome::Done)
}

pub(super) fn ardel(ctx: &mut Ctx<'_>) -> CmdResult {
    let indexes = parse_indexes(ctx.args, 1)?;
    delete(ctx, indexes.iter().map(|index| IndexRange::between(*index, *index)))
}

pub(super) fn ardelrange(ctx: &mut Ctx<'_>) -> CmdResult {
    if !ctx.args.len().is_multiple_of(2) {
        return Err(error::wrong_arity(ctx.name));
    }
    let bounds = parse_indexes(ctx.args, 1)?;
    delete(ctx, bounds.chunks(2).map(|pair| IndexRange::between(pair[0], pair[1])))
}

fn delete(ctx: &mut Ctx<'_>, ranges: impl Iterator<Item = IndexRange>) -> CmdResult {
    let (key, limits) = (ctx.key(1), ArrayLimits::from_config(ctx.config));
    let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::Array)? else {
        ctx.reply.int(0);
        return Ok(Outcome::Done);
    };
    let removed = ranges.map(|range| array::remove(&mut entry, &limits, range)).sum();
    let is_empty = array::view(&entry).count() == 0;
    drop(entry);
    if removed > 0 {
        record_writes(ctx, removed);
    }
    if is_empty {
        ctx.ks.remove(ctx.db, key, DeleteReason::Server);
        ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
    }
    ctx.reply.len_int(removed);
    Ok(Outcome::Done)
}
