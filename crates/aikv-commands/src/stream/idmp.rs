//! Idempotent message production (IDMP): XCFGSET, XIDMPRECORD and the IDMP options of XADD.
//!
//! A producer tags each message with an idempotent ID. If the producer sends the same ID again, XADD returns
//! the ID of the original entry instead of adding a duplicate.
//!
//! An idempotent XADD is propagated as an ordinary XADD followed by XIDMPRECORD, so a server that does not
//! support IDMP still receives the entry.

use super::STREAM;
use super::id;
use aikv_config::Config;
use aikv_db::command::args::{ArgCursor, int};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, Spec, WRITES_FAST, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_db::value::ValueType;
use aikv_db::value::stream::{self, IdmpRetention, IdmpState, Stream, StreamId};
use std::borrow::Cow;
use xxhash_rust::xxh3::xxh3_128;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "xcfgset",
            arity: -2,
            flags: WRITES_FAST,
            keys: &[key(1, access::RW | access::UPDATE)],
            since: "8.6.0",
            summary: "Sets how long and how many idempotent IDs a stream retains per producer.",
            complexity: "O(N) for N idempotent IDs discarded.",
            usage: "key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]",
            ..STREAM
        },
        xcfgset,
    ),
    (
        Spec {
            name: "xidmprecord",
            arity: 5,
            flags: WRITES_FAST.with(Flags::DENYOOM),
            keys: &[key(1, access::RW | access::UPDATE)],
            since: "8.6.2",
            summary: "Records the entry ID for an idempotent ID. Used internally for replication.",
            usage: "key producer-id idempotent-id stream-id",
            ..STREAM
        },
        xidmprecord,
    ),
];

const SECONDS_MAX: i64 = 86_400;
const MESSAGES_MAX: i64 = 10_000;

// ---- XADD options ----

const DUPLICATE_OPTION: CmdError = CmdError::new("ERR syntax error, IDMP/IDMPAUTO specified multiple times");
const NO_PRODUCER: CmdError = CmdError::new("ERR syntax error, IDMP requires a non-empty producer ID");
const NO_AUTO_PRODUCER: CmdError =
    CmdError::new("ERR syntax error, IDMPAUTO requires a non-empty producer ID");
const NO_MESSAGE: CmdError = CmdError::new("ERR syntax error, IDMP requires a non-empty idempotent ID");
/// IDMP requires an auto-generated entry ID.
pub(crate) const ID_GIVEN: CmdError =
    CmdError::new("ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs");

/// The IDMP or IDMPAUTO option of XADD: a producer ID and an idempotent ID.
#[derive(Clone, Copy)]
pub(crate) struct IdmpOption<'a> {
    pub(crate) producer: &'a [u8],
    /// The idempotent ID. `None` for IDMPAUTO, which derives the ID from the entry's content.
    iid: Option<&'a [u8]>,
}

impl<'a> IdmpOption<'a> {
    /// Consumes `IDMP producer-id idempotent-id` or `IDMPAUTO producer-id`. Returns `None` if the next
    /// argument is neither. `old` is the option parsed earlier, if any. A second IDMP or IDMPAUTO option is
    /// an error.
    pub(crate) fn take(
        cursor: &mut ArgCursor<'a>,
        old: Option<IdmpOption<'a>>,
    ) -> Result<Option<IdmpOption<'a>>, CmdError> {
        let auto = cursor.remaining() > 1 && cursor.take_keyword("IDMPAUTO");
        if !(auto || cursor.remaining() > 2 && cursor.take_keyword("IDMP")) {
            return Ok(None);
        }
        if old.is_some() {
            return Err(DUPLICATE_OPTION);
        }
        let producer = cursor.take()?;
        if producer.is_empty() {
            return Err(if auto { NO_AUTO_PRODUCER } else { NO_PRODUCER });
        }
        let iid = if auto { None } else { Some(cursor.take()?) };
        if iid.is_some_and(<[u8]>::is_empty) {
            Err(NO_MESSAGE)
        } else {
            Ok(Some(IdmpOption { producer, iid }))
        }
    }

    /// Returns the idempotent ID. For IDMPAUTO, this is an order-independent hash of the field-value pairs
    /// from argument `first` on, computed as in Redis.
    pub(crate) fn idempotent_id(&self, args: Args<'_>, first: usize) -> Cow<'a, [u8]> {
        if let Some(iid) = self.iid {
            return Cow::Borrowed(iid);
        }
        let (mut sums, mut mixes) = ([0u64; 2], [0u64; 2]);
        let mut pair = Vec::new();
        for at in (first..args.len()).step_by(2) {
            pair.clear();
            pair.extend_from_slice(args.get(at));
            pair.extend_from_slice(&(args.get(at).len() as u64).to_le_bytes());
            pair.extend_from_slice(args.get(at + 1));
            let hash = xxh3_128(&pair);
            for (i, half) in [hash as u64, (hash >> 64) as u64].into_iter().enumerate() {
                sums[i] = sums[i].wrapping_add(half);
                mixes[i] ^= half;
            }
        }
        let halves = [sums[0] ^ mixes[1].rotate_left(1), sums[1] ^ mixes[0].rotate_left(1)];
        Cow::Owned(halves.iter().flat_map(|half| half.to_le_bytes()).collect())
    }
}

/// Returns the configured default retention of idempotent IDs.
pub(crate) fn default_retention(config: &Config) -> IdmpRetention {
    IdmpRetention { seconds: config.stream_idmp_duration, messages: config.stream_idmp_maxsize }
}

/// Returns the IDMP state of a stream, creating it on first use.
pub(crate) fn idmp<'a>(stream: &'a mut Stream, config: &Config) -> &'a mut IdmpState {
    stream::record_idmp_or_xnack_use();
    stream.idmp.get_or_insert_with(|| Box::new(IdmpState::new(default_retention(config))))
}

/// Returns the retention of a stream: how many idempotent IDs the stream keeps per producer, and for how
/// long. A stream without IDMP state uses the configured default.
pub(crate) fn retention_of(stream: &Stream, config: &Config) -> IdmpRetention {
    stream.idmp.as_ref().map_or_else(|| default_retention(config), |idmp| idmp.retention)
}

/// Stores the configured retention in a stream without IDMP state, and returns the XCFGSET that replicates
/// the change. XNACK calls this function. If a stream has entries that XNACK has released, the RDB format
/// must include a retention for that stream. Without IDMP state, the RDB would store the built-in default,
/// which would override the configured retention after a reload.
pub(super) fn pin_configured_retention(
    stream: &mut Stream,
    key: &[u8],
    config: &Config,
) -> Option<OwnedArgs> {
    let is_needed = stream.idmp.is_none() && default_retention(config) != IdmpRetention::default();
    is_needed.then(|| retention_command(key, idmp(stream, config).retention))
}

/// Builds the XCFGSET that replicates the retention settings.
pub(crate) fn retention_command(key: &[u8], retention: IdmpRetention) -> OwnedArgs {
    let (mut seconds, mut messages) = (itoa::Buffer::new(), itoa::Buffer::new());
    let (seconds, messages) = (seconds.format(retention.seconds), messages.format(retention.messages));
    let argv: [&[u8]; 6] =
        [b"XCFGSET", key, b"IDMP-DURATION", seconds.as_bytes(), b"IDMP-MAXSIZE", messages.as_bytes()];
    OwnedArgs::from_slices(&argv)
}

/// Builds the XIDMPRECORD that replicates one idempotent ID.
pub(crate) fn record_command(key: &[u8], producer: &[u8], message: &[u8], id: StreamId) -> OwnedArgs {
    OwnedArgs::from_slices(&[b"XIDMPRECORD", key, producer, message, &id.text()])
}

/// Builds the XADD that makes a replica increment its duplicate counter. `id` is the ID of the original
/// entry. That ID is already used, so the XADD cannot add an entry.
pub(crate) fn duplicate_command(key: &[u8], producer: &[u8], message: &[u8], id: StreamId) -> OwnedArgs {
    OwnedArgs::from_slices(&[b"XADD", key, b"NOMKSTREAM", b"IDMP", producer, message, &id.text(), b"", b""])
}

// ---- XCFGSET ----

const NO_PARAMETER: CmdError = CmdError::new("ERR At least one parameter must be specified");
const SECONDS_TWICE: CmdError = CmdError::new("ERR IDMP-DURATION specified multiple times");
const MESSAGES_TWICE: CmdError = CmdError::new("ERR IDMP-MAXSIZE specified multiple times");
const BAD_SECONDS: CmdError = CmdError::new("ERR IDMP-DURATION must be between 1 and 86400 seconds");
const BAD_MESSAGES: CmdError = CmdError::new("ERR IDMP-MAXSIZE must be between 1 and 10000 entries");

fn xcfgset(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, config) = (ctx.key(1), ctx.config);
    let mut entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)?.ok_or(error::NO_SUCH_KEY)?;
    let stream = stream::view_mut(&mut entry);
    let (mut seconds, mut messages) = (None, None);
    let mut cursor = ArgCursor::new(ctx.args, 2);
    while !cursor.is_done() {
        let has_value = cursor.remaining() > 1;
        let (target, max, twice, bad) = if has_value && cursor.take_keyword("IDMP-DURATION") {
            (&mut seconds, SECONDS_MAX, SECONDS_TWICE, BAD_SECONDS)
        } else if has_value && cursor.take_keyword("IDMP-MAXSIZE") {
            (&mut messages, MESSAGES_MAX, MESSAGES_TWICE, BAD_MESSAGES)
        } else {
            return Err(error::SYNTAX);
        };
        if target.is_some() {
            return Err(twice);
        }
        *target = Some(int(cursor.take()?)?).filter(|n| (1..=max).contains(n));
        if target.is_none() {
            return Err(bad);
        }
    }
    if seconds.is_none() && messages.is_none() {
        return Err(NO_PARAMETER);
    }
    let old = retention_of(stream, config);
    let new = IdmpRetention {
        seconds: seconds.map_or(old.seconds, |n| n as u64),
        messages: messages.map_or(old.messages, |n| n as u64),
    };
    // Propagate both values, even if they equal our defaults, because a replica may have other defaults.
    let changes = new != old || stream.idmp.is_none();
    if changes {
        let idmp = idmp(stream, config);
        idmp.retention = new;
        idmp.clear();
    }
    drop(entry);
    ctx.ks.record_metadata_writes(ctx.db, ctx.args.get(1), usize::from(changes));
    ctx.propagate = Propagate::As(vec![retention_command(key.bytes, new)]);
    ctx.reply.ok();
    Ok(Outcome::Done)
}

// ---- XIDMPRECORD ----

const EMPTY_PRODUCER: CmdError = CmdError::new("ERR producer ID must be non-empty");
const EMPTY_MESSAGE: CmdError = CmdError::new("ERR idempotent ID must be non-empty");
const NO_ENTRY: CmdError = CmdError::new("ERR No such message in stream");
const OTHER_ENTRY: CmdError =
    CmdError::new("ERR IID already exists for this producer with a different stream ID");

fn xidmprecord(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, config, now_ms, is_applying) = (ctx.key(1), ctx.config, ctx.now_ms(), ctx.is_applying);
    let (producer, message) = (ctx.args.get(2), ctx.args.get(3));
    let id = id::strict(ctx.args.get(4), 0)?;
    if producer.is_empty() {
        return Err(EMPTY_PRODUCER);
    }
    if message.is_empty() {
        return Err(EMPTY_MESSAGE);
    }
    let mut entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)?.ok_or(error::NO_SUCH_KEY)?;
    let stream = stream::view_mut(&mut entry);
    // If the command comes from the AOF or the primary, the entry may be missing: the preceding XADD may have
    // trimmed its own new entry.
    if !is_applying && stream.get(id).is_none() {
        return Err(NO_ENTRY);
    }
    let is_first = stream.idmp.is_none();
    let idmp = idmp(stream, config);
    // On replay, do not check whether the idempotent ID is already recorded. The ID was not a duplicate when
    // the command first ran, so any older record of that ID had already expired.
    let old = if is_applying {
        None
    } else {
        idmp.expire(now_ms);
        idmp.find(producer, message)
    };
    if old.is_some_and(|old| old != id) {
        return Err(OTHER_ENTRY);
    }
    if old.is_none() {
        idmp.record(producer, message, id);
        idmp.added = idmp.added.saturating_add(1);
    }
    let retention = is_first.then(|| retention_command(key.bytes, idmp.retention));
    drop(entry);
    ctx.ks.record_metadata_writes(ctx.db, key.bytes, usize::from(old.is_none()));
    ctx.propagate = Propagate::As(retention.into_iter().chain([ctx.args.to_owned()]).collect());
    ctx.reply.ok();
    Ok(Outcome::Done)
}
