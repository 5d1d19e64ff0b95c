//! XCLAIM and XAUTOCLAIM, which transfer pending entries to another consumer. Both are propagated as one
//! XCLAIM per entry, in a form that does not depend on the current time.

use super::group::{CREATE_CONSUMER, create_consumer_command, no_group, set_id_command};
use super::id;
use super::{NONDETERMINISTIC, STREAM, record_metadata_change, reply_entry};
use aikv_db::budget::Budget;
use aikv_db::command::args::{ArgCursor, int, int_in};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Spec, WRITES_FAST, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::resp::OwnedArgs;
use aikv_db::value::ValueType;
use aikv_db::value::stream::{self, ConsumerGroup, ConsumerId, DeliveryCountUpdate, PendingEntry, StreamId};
use std::ops::Bound;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "xclaim",
            arity: -6,
            flags: WRITES_FAST,
            keys: &[key(1, access::RW | access::UPDATE)],
            summary: "Transfers ownership of pending entries to a consumer.",
            complexity: "O(log N) for each entry, with N being the number of pending entries of the group.",
            usage: "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-milliseconds] \
                    [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]",
            tips: NONDETERMINISTIC,
            ..STREAM
        },
        xclaim,
    ),
    (
        Spec {
            name: "xautoclaim",
            arity: -6,
            flags: WRITES_FAST,
            keys: &[key(1, access::RW | access::DELETE)],
            since: "6.2.0",
            summary: "Transfers ownership of entries that have been pending too long to a consumer.",
            complexity: "O(1) if COUNT is small.",
            usage: "key group consumer min-idle-time start [COUNT count] [JUSTID]",
            tips: NONDETERMINISTIC,
            history: &[(
                "7.0.0",
                "Added an element to the reply array, containing deleted entries the command cleared \
                 from the PEL",
            )],
            ..STREAM
        },
        xautoclaim,
    ),
];

/// Builds the XCLAIM that replicates the state of a pending entry. For a pending entry without a consumer,
/// builds an XACK instead. Callers pass such a pending entry only if its ID was deleted from the stream.
pub(crate) fn claim_command(
    key: &[u8],
    group: &ConsumerGroup,
    id: &[u8],
    pending: &PendingEntry,
) -> OwnedArgs {
    if pending.consumer().is_none() {
        return OwnedArgs::from_slices(&[b"XACK", key, group.name(), id]);
    }
    let (mut time, mut count) = (itoa::Buffer::new(), itoa::Buffer::new());
    OwnedArgs::from_slices(&[
        b"XCLAIM",
        key,
        group.name(),
        group.owner(pending),
        b"0",
        id,
        b"TIME",
        time.format(pending.delivered_ms()).as_bytes(),
        b"RETRYCOUNT",
        count.format(pending.deliveries).as_bytes(),
        b"FORCE",
        b"JUSTID",
        b"LASTID",
        &group.last_id.text(),
    ])
}

/// Looks up or creates a consumer and updates its seen time. The `bool` is true if the consumer was created.
pub(crate) fn touch_consumer(group: &mut ConsumerGroup, name: &[u8], now_ms: i64) -> (ConsumerId, bool) {
    match group.create_consumer(name, now_ms) {
        Some(new) => (new, true),
        None => {
            let old = group.find_consumer(name).expect("the consumer exists, since creating it failed");
            group.consumer_mut(old).seen_ms = now_ms;
            (old, false)
        }
    }
}

/// Returns true if the entry has been idle for less than `min_idle_ms`.
fn is_too_fresh(pending: &PendingEntry, min_idle_ms: i64, now_ms: i64) -> bool {
    min_idle_ms > 0 && pending.idle_ms(now_ms) < min_idle_ms
}

/// The effects of XCLAIM or XAUTOCLAIM.
struct ClaimResult {
    is_new_consumer: bool,
    /// Number of entries that were assigned to the consumer.
    claimed: usize,
    dirty: usize,
    commands: Vec<OwnedArgs>,
}

/// Records the changes of XCLAIM or XAUTOCLAIM, and propagates `result.commands` instead of the original
/// command.
fn finish_claim(ctx: &mut Ctx<'_>, mut result: ClaimResult) {
    let key = ctx.args.get(1);
    if result.is_new_consumer {
        record_metadata_change(ctx.ks, ctx.db, key, CREATE_CONSUMER);
        // A propagated XCLAIM creates its consumer. If no XCLAIM is propagated for this consumer, the
        // creation must be propagated separately.
        if result.claimed == 0 {
            result.commands.push(create_consumer_command(key, ctx.args.get(2), ctx.args.get(3)));
        }
    }
    ctx.ks.record_metadata_writes(ctx.db, key, result.dirty);
    ctx.propagate = Propagate::As(result.commands);
}

/// Returns a NOGROUP error unless both the key and the group exist.
fn require_group(ctx: &mut Ctx<'_>) -> Result<(), CmdError> {
    let (key, group) = (ctx.key(1), ctx.args.get(2));
    let found = check_type(ctx.ks.read(ctx.db, key), ValueType::Stream)?;
    if found.is_some_and(|entry| stream::view(&entry).group(group).is_some()) {
        Ok(())
    } else {
        Err(no_group(key.bytes, group))
    }
}

// ---- XCLAIM ----

const INVALID_MIN_IDLE: CmdError = CmdError::new("ERR Invalid min-idle-time argument for XCLAIM");
const INVALID_IDLE: CmdError = CmdError::new("ERR Invalid IDLE option argument for XCLAIM");
const INVALID_TIME: CmdError = CmdError::new("ERR Invalid TIME option argument for XCLAIM");
const INVALID_RETRYCOUNT: CmdError = CmdError::new("ERR Invalid RETRYCOUNT option argument for XCLAIM");

/// The arguments of XCLAIM.
struct ClaimArgs {
    min_idle_ms: i64,
    /// The IDs, which start at argument 5.
    ids: Vec<StreamId>,
    delivered_ms: i64,
    deliveries: DeliveryCountUpdate,
    force: bool,
    just_id: bool,
    last_id: StreamId,
}

impl ClaimArgs {
    fn parse(ctx: &Ctx<'_>) -> Result<ClaimArgs, CmdError> {
        let now_ms = ctx.now_ms();
        let min_idle_ms = int(ctx.args.get(4)).map_err(|_| INVALID_MIN_IDLE)?.max(0);
        let ids: Vec<StreamId> =
            (5..ctx.args.len()).map_while(|i| id::strict(ctx.args.get(i), 0).ok()).collect();
        let (mut time, mut retries) = (None, None);
        let (mut force, mut just_id, mut last_id) = (false, false, StreamId::MIN);
        let mut options = ArgCursor::new(ctx.args, 5 + ids.len());
        while let Some(option) = options.peek() {
            let has_value = options.remaining() > 1;
            if options.take_keyword("FORCE") {
                force = true;
            } else if options.take_keyword("JUSTID") {
                just_id = true;
            } else if has_value && options.take_keyword("IDLE") {
                time = Some(now_ms.wrapping_sub(options.int().map_err(|_| INVALID_IDLE)?));
            } else if has_value && options.take_keyword("TIME") {
                time = Some(options.int().map_err(|_| INVALID_TIME)?);
            } else if has_value && options.take_keyword("RETRYCOUNT") {
                retries = u64::try_from(options.int().map_err(|_| INVALID_RETRYCOUNT)?).ok();
            } else if has_value && options.take_keyword("LASTID") {
                last_id = id::strict(options.take()?, 0)?;
            } else {
                let text = [b"ERR Unrecognized XCLAIM option '", option, b"'"].concat();
                return Err(CmdError::text(text));
            }
        }
        let deliveries = match retries {
            Some(n) => DeliveryCountUpdate::Set(n),
            None if just_id => DeliveryCountUpdate::Keep,
            None => DeliveryCountUpdate::Increment,
        };
        // Replace a negative or future time with the current time instead of failing, because client clocks
        // may be skewed. However, keep a future time in a replayed command, because the primary has already
        // checked that time against its own clock.
        let latest_ms = if ctx.is_applying { i64::MAX } else { now_ms };
        let delivered_ms = time.filter(|time| (0..=latest_ms).contains(time)).unwrap_or(now_ms);
        Ok(ClaimArgs { min_idle_ms, ids, delivered_ms, deliveries, force, just_id, last_id })
    }
}

/// Returns the memory needed for the reply and the propagated commands of an XCLAIM. A repeated ID is counted
/// each time.
fn claim_bytes(ctx: &Ctx<'_>, claim: &ClaimArgs) -> usize {
    let entry = ctx.ks.peek(ctx.db, ctx.key(1)).expect("the key was checked");
    let stream = stream::view(&entry);
    let group = stream.group(ctx.args.get(2)).expect("the group was checked");
    let name_bytes = ctx.args.get(1).len() + group.name().len();
    let bytes = |id: &StreamId| match stream.get(*id) {
        Some(item) => {
            let reply_bytes = if claim.just_id { 0 } else { super::reply_bytes(&item) };
            reply_bytes + ctx.propagation_bytes(name_bytes + ctx.args.get(3).len())
        }
        // The entry was deleted from the stream. Its removal from the pending entries list is propagated as
        // an XCLAIM that names the previous consumer.
        None => {
            let owned = group.get_pending(*id).filter(|pending| pending.consumer().is_some());
            ctx.propagation_bytes(name_bytes + owned.map_or(0, |pending| group.owner(pending).len()))
        }
    };
    claim.ids.iter().map(bytes).sum()
}

fn xclaim(ctx: &mut Ctx<'_>) -> CmdResult {
    require_group(ctx)?;
    let claim = ClaimArgs::parse(ctx)?;
    ctx.budget.reserve(claim_bytes(ctx, &claim))?;
    let (args, now_ms, propagating) = (ctx.args, ctx.now_ms(), ctx.is_propagating());
    let (key, group_name) = (ctx.key(1), args.get(2));
    let mut entry = ctx.ks.write(ctx.db, key).expect("the key was checked above");
    let stream = stream::view_mut(&mut entry);
    let group = stream.group_mut(group_name).expect("the group was checked above");
    let (mut dirty, mut commands) = (0, Vec::new());
    let mut last_id_moved = claim.last_id > group.last_id;
    if last_id_moved {
        group.last_id = claim.last_id;
    }
    let (consumer, is_new) = touch_consumer(group, args.get(3), now_ms);
    let mark = ctx.reply.mark();
    let mut claimed = 0;
    for (i, id) in claim.ids.iter().enumerate() {
        let exists = stream.get(*id).is_some();
        let group = stream.group_mut(group_name).expect("the group was checked above");
        let old = group.get_pending(*id).copied();
        let touched = if !exists {
            // The entry was deleted from the stream, so remove it from the pending entries list.
            group.acknowledge(*id)
        } else if old.map_or(!claim.force, |old| is_too_fresh(&old, claim.min_idle_ms, now_ms)) {
            None
        } else {
            claimed += 1;
            Some(group.claim(*id, consumer, claim.delivered_ms, claim.deliveries, now_ms))
        };
        let Some(touched) = touched else { continue };
        dirty += 1;
        // A propagated XCLAIM carries LASTID, which makes a separate XGROUP SETID unnecessary.
        last_id_moved &= touched.consumer().is_none();
        if propagating {
            commands.push(claim_command(key.bytes, group, args.get(5 + i), &touched));
        }
        match stream.get(*id) {
            Some(_) if claim.just_id => id::reply(ctx.reply, *id),
            Some(item) => reply_entry(ctx.reply, &item),
            None => {}
        }
    }
    ctx.reply.insert_header(mark, |reply| reply.array(claimed));
    if last_id_moved {
        dirty += 1;
        let group = stream.group(group_name).expect("the group was checked above");
        commands.push(set_id_command(key.bytes, group));
    }
    drop(entry);
    finish_claim(ctx, ClaimResult { is_new_consumer: is_new, claimed, dirty, commands });
    Ok(Outcome::Done)
}

// ---- XAUTOCLAIM ----

const INVALID_AUTO_MIN_IDLE: CmdError = CmdError::new("ERR Invalid min-idle-time argument for XAUTOCLAIM");
const COUNT_NOT_POSITIVE: CmdError = CmdError::new("ERR COUNT must be > 0");
const DEFAULT_COUNT: i64 = 100;
/// Number of pending entries to scan per unit of COUNT.
const ATTEMPTS_FACTOR: i64 = 10;
const MAX_COUNT: i64 = i64::MAX / 16;

/// The options of XAUTOCLAIM.
struct AutoclaimOptions {
    count: i64,
    just_id: bool,
}

impl AutoclaimOptions {
    fn parse(mut cursor: ArgCursor<'_>) -> Result<AutoclaimOptions, CmdError> {
        let mut options = AutoclaimOptions { count: DEFAULT_COUNT, just_id: false };
        while !cursor.is_done() {
            if cursor.remaining() > 1 && cursor.take_keyword("COUNT") {
                options.count = int_in(cursor.take()?, 1, MAX_COUNT, COUNT_NOT_POSITIVE)
                    .map_err(|_| COUNT_NOT_POSITIVE)?;
            } else if cursor.take_keyword("JUSTID") {
                options.just_id = true;
            } else {
                return Err(error::SYNTAX);
            }
        }
        Ok(options)
    }
}

fn xautoclaim(ctx: &mut Ctx<'_>) -> CmdResult {
    // A claim is in the reply, and is propagated as a command of its own.
    let copies = 1 + ctx.rewritten_copies();
    let args = ctx.args;
    let min_idle_ms = int(args.get(4)).map_err(|_| INVALID_AUTO_MIN_IDLE)?.max(0);
    let start = id::start(args.get(5))?;
    let AutoclaimOptions { mut count, just_id } = AutoclaimOptions::parse(ArgCursor::new(args, 6))?;
    require_group(ctx)?;
    let (now_ms, propagating) = (ctx.now_ms(), ctx.is_propagating());
    let (key, group_name) = (ctx.key(1), args.get(2));
    let mut entry = ctx.ks.write(ctx.db, key).expect("the key was checked above");
    let stream = stream::view_mut(&mut entry);
    let group = stream.group_mut(group_name).expect("the group was checked above");
    let (consumer, is_new) = touch_consumer(group, args.get(3), now_ms);
    let deliveries = if just_id { DeliveryCountUpdate::Keep } else { DeliveryCountUpdate::Increment };
    let (mut dirty, mut commands) = (0, Vec::new());
    let (mut claimed, mut deleted_ids) = (0, Vec::new());
    let (mut attempts, mut from) = (count * ATTEMPTS_FACTOR, Bound::Included(start));
    let mark = ctx.reply.mark();
    // Stop early instead of exceeding the budget. The cursor lets the client continue.
    let has_room = |budget: &Budget| budget.bytes_left() / copies > budget.allocated_bytes();
    while attempts > 0 && count > 0 && (dirty == 0 || has_room(ctx.budget)) {
        attempts -= 1;
        let group = stream.group(group_name).expect("the group was checked above");
        let Some(id) = group.next_pending(from) else { break };
        from = Bound::Excluded(id);
        let exists = stream.get(id).is_some();
        let group = stream.group_mut(group_name).expect("the group was checked above");
        let old = *group.get_pending(id).expect("the ID came from the pending entries list");
        let touched = if !exists {
            deleted_ids.push(id);
            group.acknowledge(id);
            old
        } else if is_too_fresh(&old, min_idle_ms, now_ms) {
            continue;
        } else {
            claimed += 1;
            group.claim(id, consumer, now_ms, deliveries, now_ms)
        };
        count -= 1;
        dirty += 1;
        if propagating {
            commands.push(claim_command(key.bytes, group, &id.text(), &touched));
        }
        match stream.get(id) {
            Some(_) if just_id => id::reply(ctx.reply, id),
            Some(item) => reply_entry(ctx.reply, &item),
            None => {}
        }
    }
    let group = stream.group(group_name).expect("the group was checked above");
    let cursor = group.next_pending(from).unwrap_or(StreamId::MIN);
    ctx.reply.insert_header(mark, |reply| {
        reply.array(3);
        id::reply(reply, cursor);
        reply.array(claimed);
    });
    ctx.reply.array(deleted_ids.len());
    for id in deleted_ids {
        id::reply(ctx.reply, id);
    }
    drop(entry);
    finish_claim(ctx, ClaimResult { is_new_consumer: is_new, claimed, dirty, commands });
    Ok(Outcome::Done)
}
