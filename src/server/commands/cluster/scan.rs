//! CLUSTERSCAN: a SCAN whose cursor has a hash tag, so that routing leads a client through all shards.
//!
//! A cursor is `<origin>-{<tag>}-<position>`, as in Valkey. The position is a cursor of SCAN, which detects
//! that another node has issued it. With an unknown origin, the scan starts the tag's slot again.

use super::{parse_slot, sharded_state};
use crate::server::ServerCtx;
use aikv_collections::dict::CursorScope;
use aikv_commands::{MAX_INLINE_COUNT, ScanOptions, is_listed};
use aikv_db::command::Outcome;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::resp::Reply;
use aikv_sys::util::hash_slot::{SLOTS, key_slot};
use aikv_sys::util::num;
use std::sync::LazyLock;

const ORIGIN: &str = "aikv01";
const INVALID_CURSOR: CmdError = CmdError::new("ERR Invalid cursor");
const SLOT_MISMATCH: CmdError = CmdError::new("ERR Cursor slot mismatch with SLOT argument");

/// For each slot, the lowest number whose digits hash to that slot. Those below 110,000 reach all slots.
static TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let mut tags = vec![0; usize::from(SLOTS)];
    for number in (0..110_000_u32).rev() {
        tags[usize::from(key_slot(number.to_string().as_bytes()))] = number;
    }
    tags
});

/// Returns the slot of a client's cursor, and the cursor of SCAN at which to continue.
fn parse_cursor(text: &[u8]) -> Option<(u16, u64)> {
    let mut parts = text.splitn(3, |byte| *byte == b'-');
    let (origin, slot, position) =
        (parts.next()?, key_slot(parts.next()?), num::parse_u64_lax(parts.next()?)?);
    let is_ours = origin == ORIGIN.as_bytes() && CursorScope::slot_of(position) == slot;
    Some((slot, if is_ours { position } else { CursorScope::start_of(slot) }))
}

/// `next` is a cursor of SCAN, or `None` at the end.
fn write_header(head: &mut Reply, next: Option<u64>, found: usize) {
    let cursor = next.map(|next| match CursorScope::slot_of(next) {
        slot if next == CursorScope::start_of(slot) => format!("0-{{{}}}-0", TAGS[usize::from(slot)]),
        slot => format!("{ORIGIN}-{{{}}}-{next}", TAGS[usize::from(slot)]),
    });
    head.array(2);
    head.bulk_str(cursor.as_deref().unwrap_or("0"));
    head.array(found);
}

pub(super) fn clusterscan(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let topology = std::sync::Arc::clone(sharded_state(ctx)?.topology());
    let (server, text) = (&mut *ctx.server, ctx.args.get(1));
    let (options, slot_arg) = ScanOptions::parse_with_slot(ctx.args, &server.budget)?;
    let named_slot = slot_arg.map(parse_slot).transpose()?;
    let start = if text == b"0" { None } else { Some(parse_cursor(text).ok_or(INVALID_CURSOR)?) };
    if start.zip(named_slot).is_some_and(|((slot, _), named)| slot != named) {
        return Err(SLOT_MISMATCH);
    }
    let only_slot = options.pattern_slot().or(named_slot);
    let Some((first, position)) = start.filter(|(slot, _)| only_slot.is_none_or(|only| only == *slot)) else {
        // Send the client to the first slot that can have a match, unless the scan has passed that slot.
        let next = Some(only_slot.unwrap_or(0)).filter(|next| {
            named_slot.is_none_or(|named| named == *next) && start.is_none_or(|(slot, _)| slot < *next)
        });
        write_header(&mut ctx.client.reply, next.map(CursorScope::start_of), 0);
        return Ok(Outcome::Done);
    };
    // The page ends before the first slot of another shard. Looking for that slot only as far as the scan
    // gets keeps a small page cheap.
    let mut end = first + 1;
    let mut range_end = |slot: u16| {
        while only_slot.is_none() && end <= slot && topology.owner_of(end) == topology.owner_of(first) {
            end += 1;
        }
        end
    };
    let readable = if server.config.acl_strict_keys { ctx.client.readable_keys() } else { None };
    let reply = &mut ctx.client.reply;
    let (mark, mut found) = (reply.mark(), 0);
    let step = server.keyspace.scan(0, position, options.count.min(MAX_INLINE_COUNT), &mut |entry| {
        let (key, slot) = (entry.key(), key_slot(entry.key()));
        if slot < range_end(slot) && is_listed(readable.as_ref(), key) && options.selects(&entry) {
            reply.bulk(key);
            found += 1;
        }
    });
    let reached = if step.next_cursor == 0 { SLOTS - 1 } else { CursorScope::slot_of(step.next_cursor) };
    let next = match range_end(reached) {
        end if step.next_cursor != 0 && reached < end => Some(step.next_cursor),
        end => (only_slot.is_none() && end < SLOTS).then(|| CursorScope::start_of(end)),
    };
    reply.insert_header(mark, |head| write_header(head, next, found));
    Ok(Outcome::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_a_tag() {
        assert!((0..SLOTS).eq(TAGS.iter().map(|tag| key_slot(tag.to_string().as_bytes()))));
    }
}
