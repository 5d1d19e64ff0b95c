//! XDELEX, XACKDEL and XNACK. XDELEX and XACKDEL delete entries. Their options decide what happens if a
//! consumer group still references an entry. XNACK releases pending entries, so that other consumers can
//! claim them. Deletions are propagated as XDEL and XACK, which older servers support.

use super::group::no_group;
use super::{STREAM, XDEL};
use super::{id, idmp};
use aikv_db::command::args::{ArgCursor, int, int_in, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Spec, WRITES_FAST, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_db::value::ValueType;
use aikv_db::value::stream::{self, RefPolicy, RemovedIds, Stream, StreamId};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "xdelex",
            arity: -5,
            flags: WRITES_FAST,
            keys: &[key(1, access::RW | access::DELETE)],
            since: "8.2.0",
            summary: "Deletes entries, with control over references from consumer groups.",
            complexity: "O(1) for each ID and group.",
            usage: "key [KEEPREF | DELREF | ACKED] IDS numids id [id ...]",
            ..STREAM
        },
        xdelex,
    ),
    (
        Spec {
            name: "xackdel",
            arity: -6,
            flags: WRITES_FAST,
            keys: &[key(1, access::RW | access::UPDATE | access::DELETE)],
            since: "8.2.0",
            summary: "Acknowledges pending entries and deletes them.",
            complexity: "O(1) for each ID and group.",
            usage: "key group [KEEPREF | DELREF | ACKED] IDS numids id [id ...]",
            ..STREAM
        },
        xackdel,
    ),
    (
        Spec {
            name: "xnack",
            arity: -7,
            flags: WRITES_FAST,
            keys: &[key(1, access::RW | access::UPDATE)],
            since: "8.8.0",
            summary: "Releases pending entries, so that other consumers can claim them immediately.",
            complexity: "O(log N) for each ID, with N being the number of pending entries of the group.",
            usage: "key group <SILENT | FAIL | FATAL> IDS numids id [id ...] [RETRYCOUNT count] [FORCE]",
            ..STREAM
        },
        xnack,
    ),
];

/// The options that control references from consumer groups.
const REFS: &[(&str, RefPolicy)] =
    &[("KEEPREF", RefPolicy::Keep), ("DELREF", RefPolicy::Delete), ("ACKED", RefPolicy::Acked)];

/// Parses KEEPREF, DELREF or ACKED. Returns `None` for any other argument.
pub(crate) fn parse_refs(arg: &[u8]) -> Option<RefPolicy> {
    REFS.iter().find(|(name, _)| is_keyword(arg, name)).map(|(_, refs)| *refs)
}

const IDS_MISSING: CmdError = CmdError::new("ERR IDS option is required");
const BAD_NUMBER: CmdError = CmdError::new("ERR Number of IDs must be a positive integer");
const MISMATCH: CmdError = CmdError::new("ERR The `numids` parameter must match the number of arguments");

/// Parses `[KEEPREF | DELREF | ACKED] IDS numids id ...` and returns the index range of the IDs. The caller
/// parses the IDs later, because an invalid ID is not an error if the stream does not exist.
fn parse(args: Args<'_>, first: usize) -> Result<(RefPolicy, std::ops::Range<usize>), CmdError> {
    let (mut mode, mut ids) = (None, None);
    let mut cursor = ArgCursor::new(args, first);
    while let Some(arg) = cursor.peek() {
        if mode.is_none() && parse_refs(arg).is_some() {
            mode = parse_refs(cursor.take()?);
        } else if cursor.remaining() > 1 && cursor.take_keyword("IDS") {
            let count = int_in(cursor.take()?, 1, i64::MAX, BAD_NUMBER).map_err(|_| BAD_NUMBER)? as usize;
            if count > cursor.remaining() {
                return Err(MISMATCH);
            }
            let at = cursor.index();
            ids = Some(at..at + count);
            cursor = ArgCursor::new(args, at + count);
        } else {
            return Err(error::SYNTAX);
        }
    }
    Ok((mode.unwrap_or_default(), ids.ok_or(IDS_MISSING)?))
}

fn parse_ids(args: Args<'_>, ids: std::ops::Range<usize>) -> Result<Vec<StreamId>, CmdError> {
    ids.map(|i| id::strict(args.get(i), 0)).collect()
}

/// Per-ID reply: the entry does not exist.
const MISSING: i64 = -1;
const DELETED: i64 = 1;
/// Per-ID reply: the entry was kept because a group still references it.
const STILL_REFERENCED: i64 = 2;

/// Deletes an entry and, with DELREF, all references to it. Returns the per-ID reply.
fn delete(stream: &mut Stream, id: StreamId, refs: RefPolicy, removed: &mut RemovedIds) -> i64 {
    match refs {
        RefPolicy::Acked if stream.is_referenced(id) => return STILL_REFERENCED,
        RefPolicy::Delete => stream.unreference(id, removed),
        RefPolicy::Acked | RefPolicy::Keep => {}
    }
    if stream.delete(id) {
        removed.entries.push(id);
        DELETED
    } else {
        MISSING
    }
}

/// Builds the XACK and XDEL commands that replicate the removals.
pub(crate) fn removal_commands(key: &[u8], stream: &Stream, removed: &RemovedIds) -> Vec<OwnedArgs> {
    let mut commands = Vec::new();
    let mut pending = removed.pending.clone();
    pending.sort_by_key(|(group, _)| *group);
    for of_group in pending.chunk_by(|a, b| a.0 == b.0) {
        let mut argv = OwnedArgs::from_slices(&[b"XACK", key, stream.group_at(of_group[0].0).name()]);
        for (_, id) in of_group {
            argv.push(&id.text());
        }
        commands.push(argv);
    }
    if !removed.entries.is_empty() {
        let mut argv = OwnedArgs::from_slices(&[b"XDEL", key]);
        for id in &removed.entries {
            argv.push(&id.text());
        }
        commands.push(argv);
    }
    commands
}

/// Deletes entries and writes the per-ID replies. `take` is called for each ID before the deletion. If `take`
/// returns `None`, the ID is skipped and gets the reply [`MISSING`]. If `take` returns `Some(reply)`, the
/// deletion is attempted. The ID then gets the result of `delete`, except that `reply` replaces `MISSING`.
fn delete_all(
    ctx: &mut Ctx<'_>,
    refs: RefPolicy,
    ids: Vec<StreamId>,
    mut take: impl FnMut(&mut Stream, StreamId, &mut RemovedIds) -> Option<i64>,
) {
    let (key, propagating) = (ctx.key(1), ctx.is_propagating());
    let mut entry = ctx.ks.write(ctx.db, key).expect("the key was checked above");
    let stream = stream::view_mut(&mut entry);
    let mut removed = RemovedIds::default();
    ctx.reply.array(ids.len());
    for id in ids {
        ctx.reply.int(match take(stream, id, &mut removed) {
            None => MISSING,
            Some(absent) => match delete(stream, id, refs, &mut removed) {
                MISSING => absent,
                result => result,
            },
        });
    }
    if !removed.entries.is_empty() {
        stream.update_first_id();
    }
    let commands = if propagating { removal_commands(key.bytes, stream, &removed) } else { Vec::new() };
    drop(entry);
    if !removed.entries.is_empty() {
        ctx.ks.record_writes(ctx.db, key.bytes, XDEL, removed.entries.len());
    } else {
        ctx.ks.record_metadata_writes(ctx.db, key.bytes, removed.pending.len());
    }
    ctx.propagate = Propagate::As(commands);
}

fn reply_all_missing(ctx: &mut Ctx<'_>, count: usize) -> CmdResult {
    ctx.reply.array(count);
    for _ in 0..count {
        ctx.reply.int(MISSING);
    }
    Ok(Outcome::Done)
}

fn xdelex(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    let found = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)?.is_some();
    let (refs, ids) = parse(ctx.args, 2)?;
    if !found {
        return reply_all_missing(ctx, ids.len());
    }
    let ids = parse_ids(ctx.args, ids)?;
    delete_all(ctx, refs, ids, |_, _, _| Some(MISSING));
    Ok(Outcome::Done)
}

fn xackdel(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, name) = (ctx.key(1), ctx.args.get(2));
    let entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)?;
    let group = entry.and_then(|entry| stream::view(&entry).group_index(name));
    let (refs, ids) = parse(ctx.args, 3)?;
    let Some(at) = group else { return reply_all_missing(ctx, ids.len()) };
    let ids = parse_ids(ctx.args, ids)?;
    // An ID that is not pending in this group gets -1, whether or not the entry exists.
    delete_all(ctx, refs, ids, |stream, id, removed| {
        let group = stream.group_mut(name).expect("the group was checked above");
        let acknowledged = group.acknowledge(id).is_some();
        removed.pending.extend(acknowledged.then_some((at, id)));
        acknowledged.then_some(DELETED)
    });
    Ok(Outcome::Done)
}

// ---- XNACK ----

const BAD_MODE: CmdError = CmdError::new("ERR mode must be SILENT, FAIL, or FATAL");
const BAD_NUMIDS: CmdError = CmdError::new("ERR numids must be a positive integer");
const TOO_FEW_IDS: CmdError = CmdError::new("ERR number of IDs doesn't match numids");
const BAD_RETRYCOUNT: CmdError = CmdError::new("ERR Invalid RETRYCOUNT value, must be >= 0");
const NO_IDS: CmdError = CmdError::new("ERR syntax error, expected IDS keyword");

/// The mode of XNACK, which determines the new delivery count.
#[derive(Clone, Copy)]
enum NackMode {
    /// The entry was not processed, so the delivery does not count.
    Silent,
    /// Processing failed. The delivery count is unchanged.
    Fail,
    /// Processing can never succeed. The delivery count is set to the maximum.
    Fatal,
}

impl NackMode {
    fn deliveries(self, before: u64) -> u64 {
        match self {
            NackMode::Silent => before.saturating_sub(1),
            NackMode::Fail => before,
            NackMode::Fatal => i64::MAX as u64,
        }
    }
}

/// Parses the options of XNACK. Returns the index range of the IDs, the value of RETRYCOUNT, and whether
/// FORCE was given.
fn parse_nack(args: Args<'_>) -> Result<(std::ops::Range<usize>, Option<u64>, bool), CmdError> {
    let (mut ids, mut retries, mut force) = (None, None, false);
    let mut cursor = ArgCursor::new(args, 4);
    while let Some(arg) = cursor.peek() {
        if cursor.remaining() > 1 && cursor.take_keyword("IDS") {
            let count = int_in(cursor.take()?, 1, i64::from(i32::MAX), BAD_NUMIDS).map_err(|_| BAD_NUMIDS)?;
            if count as usize > cursor.remaining() {
                return Err(TOO_FEW_IDS);
            }
            let at = cursor.index();
            ids = Some(at..at + count as usize);
            cursor = ArgCursor::new(args, at + count as usize);
        } else if cursor.take_keyword("FORCE") {
            force = true;
        } else if cursor.remaining() > 1 && cursor.take_keyword("RETRYCOUNT") {
            retries = Some(u64::try_from(int(cursor.take()?)?).map_err(|_| BAD_RETRYCOUNT)?);
        } else {
            return Err(CmdError::text([b"ERR Unrecognized XNACK option '", arg, b"'"].concat()));
        }
    }
    Ok((ids.ok_or(NO_IDS)?, retries, force))
}

fn xnack(ctx: &mut Ctx<'_>) -> CmdResult {
    let (args, key, name, propagating) = (ctx.args, ctx.key(1), ctx.args.get(2), ctx.is_propagating());
    let (bytes_per_id, config) = (ctx.propagation_bytes(key.bytes.len() + name.len()), ctx.config);
    let mut entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)?;
    let stream = entry.as_deref_mut().map(stream::view_mut).filter(|stream| stream.group(name).is_some());
    let stream = stream.ok_or_else(|| no_group(key.bytes, name))?;
    let mode = match args.get(3) {
        arg if is_keyword(arg, "SILENT") => NackMode::Silent,
        arg if is_keyword(arg, "FAIL") => NackMode::Fail,
        arg if is_keyword(arg, "FATAL") => NackMode::Fatal,
        _ => return Err(BAD_MODE),
    };
    let (ids, retries, force) = parse_nack(args)?;
    ctx.budget.reserve(ids.len() * bytes_per_id)?;
    let (mut nacked, mut commands) = (0, Vec::new());
    for id in parse_ids(args, ids)? {
        let exists = force && stream.get(id).is_some();
        let group = stream.group_mut(name).expect("the group was checked above");
        let before = group.get_pending(id).map(|pending| pending.deliveries);
        let Some(before) = before.or(exists.then_some(0)) else { continue };
        let deliveries = retries.unwrap_or_else(|| mode.deliveries(before));
        group.nack(id, deliveries);
        nacked += 1;
        if propagating {
            // Propagate the delivery count explicitly, because a replica may have a different count. That
            // happens if the replica used to follow a Redis primary: Redis increments the count when a
            // pending entry is read again, but does not propagate the increment.
            let mut count = itoa::Buffer::new();
            let count = count.format(deliveries.min(i64::MAX as u64)).as_bytes();
            let argv: [&[u8]; 9] =
                [b"XNACK", key.bytes, name, args.get(3), b"IDS", b"1", &id.text(), b"RETRYCOUNT", count];
            let force = force.then_some(&b"FORCE"[..]);
            commands.push(OwnedArgs::from_slices(&argv.into_iter().chain(force).collect::<Vec<_>>()));
        }
    }
    if nacked > 0 {
        commands.extend(idmp::pin_configured_retention(stream, key.bytes, config));
    }
    drop(entry);
    ctx.propagate = Propagate::As(commands);
    if nacked > 0 {
        // Wake the clients blocked in XREADGROUP with CLAIM.
        ctx.ks.record_silent_writes(ctx.db, key.bytes, nacked);
    }
    ctx.reply.int(nacked as i64);
    Ok(Outcome::Done)
}
