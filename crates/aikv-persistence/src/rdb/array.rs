//! The RDB encoding of arrays (`RDB_TYPE_ARRAY`).
//!
//! The encoding starts with the element count and a flag. If the flag is 1, the index of the last insertion
//! follows. That index is the array's cursor minus one. The elements come last, each as an index, a tag and a
//! value.

use super::input::{RdbInput, RdbResult};
use super::output::RdbOutput;
use aikv_db::value::array::{self, ArrayLimits, ArrayView, INDEX_MAX};
use aikv_db::value::{Entry, ListpackValue};
use std::io::{Read, Write};

/// The tags of values. Redis accepts `STRING` for every value, so AiKv writes only that tag.
mod tag {
    pub(super) const STRING: u64 = 0;
    pub(super) const INTEGER: u64 = 1;
    pub(super) const DOUBLE: u64 = 2;
    pub(super) const SHORT_STRING: u64 = 3;
}

pub(super) fn write_array<W: Write>(out: &mut RdbOutput<W>, array: ArrayView<'_>) {
    out.length(array.count() as u64);
    let last_inserted = array.cursor().checked_sub(1);
    out.length(u64::from(last_inserted.is_some()));
    if let Some(index) = last_inserted {
        out.length(index);
    }
    array.for_each(|index, value| {
        out.length(index);
        out.length(tag::STRING);
        out.value(value);
    });
}

fn read_index<R: Read>(input: &mut RdbInput<R>) -> RdbResult<u64> {
    let index = input.length()?;
    if index <= INDEX_MAX { Ok(index) } else { Err(input.corrupt("Invalid array index")) }
}

/// Reads the cursor, which follows the element count.
pub(super) fn read_cursor<R: Read>(input: &mut RdbInput<R>, entry: &mut Entry) -> RdbResult<()> {
    match input.length()? {
        0 => {}
        1 => array::set_cursor(entry, read_index(input)? + 1),
        _ => return Err(input.corrupt("Invalid array insert index flag")),
    }
    Ok(())
}

pub(super) fn read_element<R: Read>(
    input: &mut RdbInput<R>,
    entry: &mut Entry,
    limits: &ArrayLimits,
) -> RdbResult<()> {
    let index = read_index(input)?;
    let mut set = |value: ListpackValue<'_>| array::set(entry, limits, index, value);
    let is_new = match input.length()? {
        tag::STRING | tag::SHORT_STRING => input.with_string(|bytes| set(ListpackValue::new(bytes)))?,
        tag::INTEGER => set(ListpackValue::Int(input.fixed64()? as i64)),
        tag::DOUBLE => set(ListpackValue::Str(&array::double_text(f64::from_bits(input.fixed64()?)))),
        _ => return Err(input.corrupt("Unknown array element type")),
    };
    if is_new { Ok(()) } else { Err(input.corrupt("Duplicate array index detected")) }
}

/// Skips the cursor and `count` elements.
pub(super) fn skip_elements<R: Read>(input: &mut RdbInput<R>, count: u64) -> RdbResult<()> {
    if input.length()? != 0 {
        read_index(input)?;
    }
    (0..count).try_for_each(|_| {
        read_index(input)?;
        match input.length()? {
            tag::INTEGER => input.fixed64().map(|bits| input.probe_number(bits as i64)),
            tag::DOUBLE => input.fixed64().map(|bits| input.probe_number(f64::from_bits(bits))),
            _ => input.skip_string(),
        }
    })
}
