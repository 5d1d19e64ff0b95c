//! The parts of replies that several commands share.

use aikv_db::resp::{Proto, Reply};
use aikv_timeseries::{Label, Row, Sample, rows};

/// Writes the header of a map. In RESP2, the map becomes an array with one nested array per entry, instead of
/// the usual flat array.
pub(super) fn nested_map(reply: &mut Reply, len: usize) {
    if reply.proto == Proto::Resp3 { reply.map(len) } else { reply.array(len) }
}

/// Starts an entry of a [`nested_map`]. The value of the entry is a list of `len` elements.
pub(super) fn list_entry(reply: &mut Reply, key: &[u8], len: usize) {
    if reply.proto == Proto::Resp3 {
        reply.bulk(key);
        reply.array(len);
    } else {
        reply.array(1 + len);
        reply.bulk(key);
    }
}

/// Writes an entry of a [`nested_map`] of labels.
pub(super) fn label(reply: &mut Reply, name: &[u8], value: Option<&[u8]>) {
    if reply.proto == Proto::Resp2 {
        reply.array(2);
    }
    reply.bulk(name);
    match value {
        Some(value) => reply.bulk(value),
        None => reply.null(),
    }
}

pub(super) fn labels(reply: &mut Reply, all: &[Label<'_>]) {
    nested_map(reply, all.len());
    for Label { name, value } in all {
        label(reply, name, Some(value));
    }
}

/// Writes the reply of TS.GET.
pub(super) fn optional_sample(reply: &mut Reply, sample: Option<Sample>) {
    let Some(Sample { timestamp, value }) = sample else { return reply.array(0) };
    reply.array(2);
    reply.int(timestamp as i64);
    reply.simple_double(value);
}

#[inline]
pub(super) fn row(reply: &mut Reply, row: Row<'_>) {
    reply.array(1 + row.values().len());
    reply.int(row.timestamp() as i64);
    for value in row.values() {
        reply.simple_double(value);
    }
}

/// Writes the result of a range query that has `width` values in each row.
pub(super) fn result(reply: &mut Reply, bytes: &[u8], width: usize) {
    let rows = rows(bytes, width);
    reply.array(rows.len());
    for next in rows {
        row(reply, next);
    }
}
