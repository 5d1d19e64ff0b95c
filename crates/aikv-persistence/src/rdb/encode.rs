//! Encodes values as RDB. By default, each value is written with a type from the lowest RDB version that can
//! represent it without loss. The caller may allow a later version. Packed encodings are written verbatim.

use super::format::{
    VERSION_ACTIVE_CONSUMERS, VERSION_DEFAULT, VERSION_FIELD_EXPIRY, container, kind as types,
};
use super::output::RdbOutput;
use super::stream::{ConsumerTimes, write_stream};
use aikv_collections::entry::Payload;
use aikv_collections::listpack;
use aikv_collections::quicklist::{Quicklist, QuicklistNode};
use aikv_db::value::{
    Direction, Entry, ListpackValue, ValueType, array, entry_type, hash, list, set, stream, zset,
};
use std::io::Write;

/// Returns the RDB type to use for an entry's value, given that readers support at least `version`.
pub(super) fn rdb_type_for(entry: &Entry, version: u16) -> u8 {
    match entry_type(entry) {
        ValueType::String => types::STRING,
        ValueType::List => types::LIST_QUICKLIST_2,
        ValueType::Set if set::next_expiry(entry).is_some() => {
            if set::is_table(entry) {
                types::SET_METADATA
            } else {
                types::SET_LISTPACK_EX
            }
        }
        ValueType::Set => match set::view(entry) {
            set::SetView::Intset(_) => types::SET_INTSET,
            set::SetView::Listpack(_) if version >= VERSION_ACTIVE_CONSUMERS && !set::is_table(entry) => {
                types::SET_LISTPACK
            }
            _ => types::SET,
        },
        ValueType::Zset if zset::is_skiplist(entry) => types::ZSET_2,
        ValueType::Zset => types::ZSET_LISTPACK,
        ValueType::Hash => {
            let view = hash::view_with_expired(entry);
            match view.next_expiry() {
                None if view.is_table() => types::HASH,
                Some(_) if view.is_table() => types::HASH_METADATA,
                None => types::HASH_LISTPACK,
                Some(_) => types::HASH_LISTPACK_EX,
            }
        }
        ValueType::Stream => super::stream::rdb_type_for(stream::view(entry)),
        ValueType::Array => types::ARRAY,
        _ => types::MODULE_2,
    }
}

/// Writes an entry's value as `rdb_type`, which must come from [`rdb_type_for`].
pub(super) fn write_value<W: Write>(out: &mut RdbOutput<W>, entry: &Entry, rdb_type: u8) {
    match entry_type(entry) {
        ValueType::String => write_string(out, entry),
        ValueType::List => write_list(out, list::view(entry)),
        ValueType::Set => write_set(out, entry, rdb_type),
        ValueType::Zset => write_zset(out, zset::view(entry), rdb_type),
        ValueType::Hash => write_hash(out, hash::view_with_expired(entry)),
        ValueType::Stream => write_stream(out, stream::view(entry), rdb_type, ConsumerTimes::Stored),
        ValueType::Array => super::array::write_array(out, array::view(entry)),
        _ => super::module_value::write_value(out, entry),
    }
}

fn write_string<W: Write>(out: &mut RdbOutput<W>, entry: &Entry) {
    match entry.payload() {
        Payload::Int(n) => out.integer(n),
        Payload::Inline(bytes) => out.string(bytes),
        Payload::Blob(blob) => out.string(blob.as_slice()),
        Payload::Object(_) => unreachable!("a string is never stored as an object"),
    }
}

fn write_list<W: Write>(out: &mut RdbOutput<W>, list: list::ListView<'_>) {
    match list {
        list::ListView::Listpack(bytes) => {
            out.length(1);
            out.length(container::PACKED);
            out.string(bytes);
        }
        list::ListView::Quicklist(list) => write_quicklist(out, list),
    }
}

fn write_quicklist<W: Write>(out: &mut RdbOutput<W>, list: &Quicklist) {
    out.length(list.node_count() as u64);
    for node in list.nodes() {
        out.length(if node.is_plain() { container::PLAIN } else { container::PACKED });
        write_node(out, node);
    }
}

fn write_node<W: Write>(out: &mut RdbOutput<W>, node: &QuicklistNode) {
    match node.lzf() {
        Some((data, len)) => out.lzf(data, len),
        None => out.string(node.contents(&mut Vec::new())),
    }
}

fn write_set<W: Write>(out: &mut RdbOutput<W>, entry: &Entry, rdb_type: u8) {
    let next = set::next_expiry(entry).inspect(|next| out.fixed64(*next as u64));
    match set::view(entry) {
        set::SetView::Intset(bytes) => out.string(bytes),
        set::SetView::Listpack(bytes) if rdb_type == types::SET_LISTPACK => out.string(bytes),
        set::SetView::ListpackEx(bytes, _) if rdb_type == types::SET_LISTPACK_EX => out.string(bytes),
        set => {
            out.length(set.len() as u64);
            for item in set.items() {
                if out.has_failed() {
                    return;
                }
                write_relative_expiry(out, item.expiry, next);
                out.value(item.field);
            }
        }
    }
}

/// Writes `expiry - earliest + 1`, or 0 for no TTL. Writes nothing in a collection without TTLs.
#[inline]
fn write_relative_expiry<W: Write>(out: &mut RdbOutput<W>, expiry: Option<i64>, earliest: Option<i64>) {
    if let Some(earliest) = earliest {
        out.length(expiry.map_or(0, |at| (at - earliest) as u64 + 1));
    }
}

fn write_zset<W: Write>(out: &mut RdbOutput<W>, zset: zset::ZsetView<'_>, rdb_type: u8) {
    match zset {
        zset::ZsetView::Listpack(bytes) if rdb_type == types::ZSET_LISTPACK => out.string(bytes),
        set => {
            out.length(set.len() as u64);
            // Write in descending order, because Redis inserts fastest at the head of its skiplist.
            for (member, score) in set.range(0..set.len(), Direction::Backward) {
                if out.has_failed() {
                    return;
                }
                out.value(member);
                out.fixed64(score.to_bits());
            }
        }
    }
}

fn write_hash<W: Write>(out: &mut RdbOutput<W>, hash: hash::HashView<'_>) {
    match (hash.repr(), hash.next_expiry()) {
        (hash::HashRepr::Listpack(bytes), _) if !hash.is_table() => out.string(bytes),
        (hash::HashRepr::Shaped(shaped), _) if !hash.is_table() => out.string(&shaped.to_listpack()),
        (hash::HashRepr::ListpackEx(bytes), Some(next)) if !hash.is_table() => {
            out.fixed64(next as u64);
            out.string(bytes);
        }
        (hash::HashRepr::ListpackEx(_), None) if !hash.is_table() => {
            let pairs: Vec<ListpackValue<'_>> =
                hash.iter().flat_map(|item| [item.field, item.value]).collect();
            out.string(&listpack::from_values(pairs));
        }
        (_, next) => {
            if let Some(next) = next {
                out.fixed64(next as u64);
            }
            out.length(hash.len() as u64);
            for item in hash.iter() {
                if out.has_failed() {
                    return;
                }
                write_relative_expiry(out, item.expiry, next);
                out.value(item.field);
                out.value(item.value);
            }
        }
    }
}

const _: () =
    assert!(VERSION_DEFAULT < VERSION_ACTIVE_CONSUMERS && VERSION_ACTIVE_CONSUMERS < VERSION_FIELD_EXPIRY);
