//! Deleting entries with regard to the groups that refer to them (XDELEX, XACKDEL), and giving pending
//! entries back (XNACK). What was deleted propagates as XDEL and XACK, which every server knows.

use super::args::{Cursor, int, int_in, is};
use super::error::{self, CmdError, CmdResult};
use super::spec::{Spec, access, key};
use super::stream::{STREAM, WRITES_FAST, XDEL};
use super::stream_group::no_group;
use super::{Ctx, DataFn, Outcome, Propagate, of_kind, stream_id};
use crate::resp::{Args, OwnedArgs};
use crate::value::Kind;
use crate::value::stream::{self, Id, Refs, Removed, Stream};

/// The rows.
pub const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "xdelex",
            arity: -5,
            flags: WRITES_FAST,
            keys: &[key(1, access::RW | access::DELETE)],
            since: "8.2.0",
            summary: "Deletes entries and says of each what became of it and of what refers to it.",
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
            summary: "Gives pending entries back, so that other consumers can claim them at once.",
            complexity: "O(log N) for each ID, with N being the number of pending entries of the group.",
            usage: "key group <SILENT | FAIL | FATAL> IDS numids id [id ...] [RETRYCOUNT count] [FORCE]",
            ..STREAM
        },
        xnack,
    ),
];

/// The words for what becomes of references.
const REFS: &[(&str, Refs)] = &[("KEEPREF", Refs::Keep), ("DELREF", Refs::Delete), ("ACKED", Refs::Acked)];

/// What a word says about references, if it does.
pub(super) fn refs(word: &[u8]) -> Option<Refs> {
    REFS.iter().find(|(name, _)| is(word, name)).map(|(_, refs)| *refs)
}

const IDS_MISSING: CmdError = CmdError::new("ERR IDS option is required");
const BAD_NUMBER: CmdError = CmdError::new("ERR Number of IDs must be a positive integer");
const MISMATCH: CmdError = CmdError::new("ERR The `numids` parameter must match the number of arguments");

/// Reads `[KEEPREF | DELREF | ACKED] IDS numids id ...`. The IDs themselves are read later: a stream that is
/// not there has none of them.
fn parse(args: Args<'_>, first: usize) -> Result<(Refs, std::ops::Range<usize>), CmdError> {
    let (mut mode, mut ids) = (None, None);
    let mut cursor = Cursor::new(args, first);
    while let Some(word) = cursor.peek() {
        if mode.is_none() && refs(word).is_some() {
            mode = refs(cursor.take()?);
        } else if cursor.left() > 1 && cursor.word("IDS") {
            let count = int_in(cursor.take()?, 1, i64::MAX, BAD_NUMBER).map_err(|_| BAD_NUMBER)? as usize;
            if count > cursor.left() {
                return Err(MISMATCH);
            }
            let at = cursor.index();
            ids = Some(at..at + count);
            cursor = Cursor::new(args, at + count);
        } else {
            return Err(error::SYNTAX);
        }
    }
    Ok((mode.unwrap_or_default(), ids.ok_or(IDS_MISSING)?))
}

fn parse_ids(args: Args<'_>, ids: std::ops::Range<usize>) -> Result<Vec<Id>, CmdError> {
    ids.map(|i| stream_id::strict(args.get(i), 0)).collect()
}

/// There is no such entry.
const MISSING: i64 = -1;
const DELETED: i64 = 1;
/// The entry stays: it is referred to.
const REFERRED: i64 = 2;

/// Deletes an entry, and what refers to it if so wanted.
fn delete(stream: &mut Stream, id: Id, refs: Refs, removed: &mut Removed) -> i64 {
    match refs {
        Refs::Acked if stream.is_referenced(id) => return REFERRED,
        Refs::Delete => stream.unreference(id, removed),
        Refs::Acked | Refs::Keep => {}
    }
    if stream.delete(id) {
        removed.entries.push(id);
        DELETED
    } else {
        MISSING
    }
}

/// The commands that repeat what was removed.
pub(super) fn effects(key: &[u8], stream: &Stream, removed: &Removed) -> Vec<OwnedArgs> {
    let mut effects = Vec::new();
    let mut pending = removed.pending.clone();
    pending.sort_by_key(|(group, _)| *group);
    for of_group in pending.chunk_by(|a, b| a.0 == b.0) {
        let mut argv = OwnedArgs::from_slices(&[b"XACK", key, stream.groups()[of_group[0].0].name()]);
        of_group.iter().for_each(|(_, id)| argv.push(&id.text()));
        effects.push(argv);
    }
    if !removed.entries.is_empty() {
        let mut argv = OwnedArgs::from_slices(&[b"XDEL", key]);
        removed.entries.iter().for_each(|id| argv.push(&id.text()));
        effects.push(argv);
    }
    effects
}

/// Deletes entries; `take` says of each ID whether it is to be looked at, and what the answer is if there is
/// no such entry.
fn delete_all(
    ctx: &mut Ctx<'_>,
    (refs, ids): (Refs, Vec<Id>),
    mut take: impl FnMut(&mut Stream, Id, &mut Removed) -> Option<i64>,
) {
    let (key, propagating) = (ctx.key(1), ctx.propagating());
    let mut entry = ctx.ks.write(ctx.db, key).expect("the key was just there");
    let stream = stream::view_mut(&mut entry);
    let mut removed = Removed::default();
    ctx.reply.array(ids.len());
    for id in ids {
        ctx.reply.int(match take(stream, id, &mut removed) {
            None => MISSING,
            Some(absent) => match delete(stream, id, refs, &mut removed) {
                MISSING => absent,
                answer => answer,
            },
        });
    }
    if !removed.entries.is_empty() {
        stream.settle();
    }
    let effects = if propagating { effects(key.bytes, stream, &removed) } else { Vec::new() };
    drop(entry);
    if !removed.entries.is_empty() {
        ctx.ks.changed_by(ctx.db, key.bytes, XDEL, removed.entries.len());
    } else {
        ctx.ks.changed_aside(ctx.db, key.bytes, removed.pending.len());
    }
    ctx.propagate = Propagate::As(effects);
}

fn none_found(ctx: &mut Ctx<'_>, count: usize) -> CmdResult {
    ctx.reply.array(count);
    (0..count).for_each(|_| ctx.reply.int(MISSING));
    Ok(Outcome::Done)
}

fn xdelex(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    let found = of_kind(ctx.ks.write(ctx.db, key), Kind::Stream)?.is_some();
    let (refs, ids) = parse(ctx.args, 2)?;
    if !found {
        return none_found(ctx, ids.len());
    }
    let ids = parse_ids(ctx.args, ids)?;
    delete_all(ctx, (refs, ids), |_, _, _| Some(MISSING));
    Ok(Outcome::Done)
}

fn xackdel(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, name) = (ctx.key(1), ctx.args.get(2));
    let entry = of_kind(ctx.ks.write(ctx.db, key), Kind::Stream)?;
    let group = entry.and_then(|entry| stream::view(&entry).groups().iter().position(|g| g.name() == name));
    let (refs, ids) = parse(ctx.args, 3)?;
    let Some(at) = group else { return none_found(ctx, ids.len()) };
    let ids = parse_ids(ctx.args, ids)?;
    // Who does not have it pending does not learn whether it is there.
    delete_all(ctx, (refs, ids), |stream, id, removed| {
        let group = stream.group_mut(name).expect("the group was just there");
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

/// Why an entry is given back.
#[derive(Clone, Copy)]
enum Why {
    /// It was not tried: the delivery does not count.
    Silent,
    /// It failed.
    Fail,
    /// It will always fail.
    Fatal,
}

impl Why {
    fn deliveries(self, before: u64) -> u64 {
        match self {
            Why::Silent => before.saturating_sub(1),
            Why::Fail => before,
            Why::Fatal => i64::MAX as u64,
        }
    }
}

/// The options of XNACK: the places of the IDs, RETRYCOUNT, FORCE.
fn parse_nack(args: Args<'_>) -> Result<(std::ops::Range<usize>, Option<u64>, bool), CmdError> {
    let (mut ids, mut retries, mut force) = (None, None, false);
    let mut cursor = Cursor::new(args, 4);
    while let Some(word) = cursor.peek() {
        if cursor.left() > 1 && cursor.word("IDS") {
            let count = int_in(cursor.take()?, 1, i64::from(i32::MAX), BAD_NUMIDS).map_err(|_| BAD_NUMIDS)?;
            if count as usize > cursor.left() {
                return Err(TOO_FEW_IDS);
            }
            let at = cursor.index();
            ids = Some(at..at + count as usize);
            cursor = Cursor::new(args, at + count as usize);
        } else if cursor.word("FORCE") {
            force = true;
        } else if cursor.left() > 1 && cursor.word("RETRYCOUNT") {
            retries = Some(u64::try_from(int(cursor.take()?)?).map_err(|_| BAD_RETRYCOUNT)?);
        } else {
            return Err(CmdError::text([b"ERR Unrecognized XNACK option '", word, b"'"].concat()));
        }
    }
    Ok((ids.ok_or(NO_IDS)?, retries, force))
}

fn xnack(ctx: &mut Ctx<'_>) -> CmdResult {
    let (args, key, name, propagating) = (ctx.args, ctx.key(1), ctx.args.get(2), ctx.propagating());
    let mut entry = of_kind(ctx.ks.write(ctx.db, key), Kind::Stream)?;
    let stream = entry.as_deref_mut().map(stream::view_mut).filter(|stream| stream.group(name).is_some());
    let stream = stream.ok_or_else(|| no_group(key.bytes, name))?;
    let why = match args.get(3) {
        word if is(word, "SILENT") => Why::Silent,
        word if is(word, "FAIL") => Why::Fail,
        word if is(word, "FATAL") => Why::Fatal,
        _ => return Err(BAD_MODE),
    };
    let (ids, retries, force) = parse_nack(args)?;
    let (mut given_back, mut effects) = (0, Vec::new());
    for id in parse_ids(args, ids)? {
        let exists = force && stream.get(id).is_some();
        let group = stream.group_mut(name).expect("the group was just there");
        let before = group.get_pending(id).map(|pending| pending.deliveries);
        let Some(before) = before.or(exists.then_some(0)) else { continue };
        let deliveries = retries.unwrap_or_else(|| why.deliveries(before));
        group.give_back(id, deliveries);
        given_back += 1;
        if propagating {
            // Reading again counts as a delivery, and others are not told of it.
            let mut count = itoa::Buffer::new();
            let count = count.format(deliveries.min(i64::MAX as u64)).as_bytes();
            let what: [&[u8]; 9] =
                [b"XNACK", key.bytes, name, args.get(3), b"IDS", b"1", &id.text(), b"RETRYCOUNT", count];
            let force = force.then_some(&b"FORCE"[..]);
            effects.push(OwnedArgs::from_slices(&what.into_iter().chain(force).collect::<Vec<_>>()));
        }
    }
    drop(entry);
    ctx.propagate = Propagate::As(effects);
    if given_back > 0 {
        // Who waits to claim something has to look again.
        ctx.ks.modified(ctx.db, key.bytes);
        ctx.ks.changes.dirty += given_back;
    }
    ctx.reply.int(given_back as i64);
    Ok(Outcome::Done)
}
