//! Hash field expiration: HEXPIRE, HTTL and their variants, HPERSIST, HGETEX, HGETDEL and HSETEX.
//!
//! Relative times are propagated as absolute times, and only for the fields that changed. An expire time in
//! the past deletes the field and is propagated as HDEL.

use std::collections::{BTreeMap, BTreeSet};

use super::{HASH, HDEL, HSET, STORES, UPDATES, modify_existing, modify_or_create};
use aikv_db::command::args::{ArgCursor, int, int32, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult, invalid_expire, wrong_arity};
use aikv_db::command::spec::{Flags, KeySpec, READS_FAST, READS_KEY, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::keyspace::HashedKey;
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, REPEATED_KEY_BYTES_MAX, event};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_db::value::hash::{self, FieldTtl};
use aikv_db::value::{self, Entry, ValueType};

const HEXPIRE: KeyspaceEvent = KeyspaceEvent::new(EventClass::HASH, "hexpire");
const HPERSIST: KeyspaceEvent = KeyspaceEvent::new(EventClass::HASH, "hpersist");

/// The latest expire time that a client may set, as Unix time in ms. Redis has the same limit.
const MAX_EXPIRE_TIME_MS: i64 = (1 << 46) - 1;

/// Per-field reply: the field does not exist.
const NO_FIELD: i64 = -2;
/// Per-field reply: the field has no TTL.
const NO_TTL: i64 = -1;
/// Per-field reply: the NX, XX, GT or LT condition was not met.
const NOT_MET: i64 = 0;
/// Per-field reply: the TTL was set or removed.
const DONE: i64 = 1;
/// Per-field reply: the expire time is in the past, so the field was deleted.
const REMOVED: i64 = 2;

const SET_TTL: Spec = Spec {
    arity: -6,
    flags: Flags::WRITE.with(Flags::FAST),
    keys: UPDATES,
    since: "7.4.0",
    complexity: "O(N) for N specified fields.",
    ..HASH
};
const GET_TTL: Spec = Spec {
    arity: -5,
    flags: READS_FAST,
    keys: READS_KEY,
    since: "7.4.0",
    complexity: "O(N) for N specified fields.",
    usage: "key FIELDS numfields field [field ...]",
    ..HASH
};
const GET_REMAINING: Spec = Spec { tips: &["nondeterministic_output"], ..GET_TTL };
const GET_AND_MODIFY: Spec = Spec {
    arity: -5,
    flags: Flags::WRITE.with(Flags::FAST),
    since: "8.0.0",
    complexity: "O(N) for N specified fields.",
    ..HASH
};
const GETEX_KEY: &[KeySpec] = &[key(1, access::RW | access::ACCESS | access::UPDATE)];

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "hexpire",
            summary: "Sets the time to live of fields in seconds.",
            usage: "key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
            ..SET_TTL
        },
        |ctx| expire(ctx, SECONDS_FROM_NOW),
    ),
    (
        Spec {
            name: "hpexpire",
            summary: "Sets the time to live of fields in milliseconds.",
            usage: "key milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
            ..SET_TTL
        },
        |ctx| expire(ctx, MILLISECONDS_FROM_NOW),
    ),
    (
        Spec {
            name: "hexpireat",
            summary: "Sets the Unix time in seconds at which fields expire.",
            usage: "key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
            ..SET_TTL
        },
        |ctx| expire(ctx, UNIX_SECONDS),
    ),
    (
        Spec {
            name: "hpexpireat",
            summary: "Sets the Unix time in milliseconds at which fields expire.",
            usage: "key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
            ..SET_TTL
        },
        |ctx| expire(ctx, UNIX_MILLISECONDS),
    ),
    (
        Spec { name: "httl", summary: "Returns the time to live of fields in seconds.", ..GET_REMAINING },
        |ctx| reply_ttls(ctx, SECONDS_FROM_NOW),
    ),
    (
        Spec {
            name: "hpttl",
            summary: "Returns the time to live of fields in milliseconds.",
            ..GET_REMAINING
        },
        |ctx| reply_ttls(ctx, MILLISECONDS_FROM_NOW),
    ),
    (
        Spec {
            name: "hexpiretime",
            summary: "Returns the Unix time in seconds at which fields expire.",
            ..GET_TTL
        },
        |ctx| reply_ttls(ctx, UNIX_SECONDS),
    ),
    (
        Spec {
            name: "hpexpiretime",
            summary: "Returns the Unix time in milliseconds at which fields expire.",
            ..GET_TTL
        },
        |ctx| reply_ttls(ctx, UNIX_MILLISECONDS),
    ),
    (
        Spec {
            name: "hpersist",
            flags: Flags::WRITE.with(Flags::FAST),
            keys: UPDATES,
            summary: "Removes the time to live of fields.",
            ..GET_TTL
        },
        hpersist,
    ),
    (
        Spec {
            name: "hgetex",
            keys: GETEX_KEY,
            summary: "Returns the values of fields and sets or removes their time to live.",
            usage: "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | \
                    PXAT unix-time-milliseconds | PERSIST] FIELDS numfields field [field ...]",
            ..GET_AND_MODIFY
        },
        hgetex,
    ),
    (
        Spec {
            name: "hgetdel",
            flags: GET_AND_MODIFY.flags.with(Flags::TAKES_DATA),
            keys: &[key(1, access::RW | access::ACCESS | access::DELETE)],
            summary: "Returns the values of fields and deletes them. Deletes the hash if no fields remain.",
            usage: "key FIELDS numfields field [field ...]",
            ..GET_AND_MODIFY
        },
        hgetdel,
    ),
    (
        Spec {
            name: "hsetex",
            arity: -6,
            flags: STORES,
            keys: UPDATES,
            summary: "Sets the values of fields and optionally their time to live.",
            usage: "key [NX | XX] [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | \
                    PXAT unix-time-milliseconds | KEEPTTL] FIELDS numfields field value [field value ...]",
            history: &[("valkey 9.1.0", "Added the `NX` and `XX` options.")],
            ..GET_AND_MODIFY
        },
        hsetex,
    ),
];

// ---- arguments ----

/// The format of a time argument: its unit, and whether it is relative to now.
#[derive(Clone, Copy)]
struct TimeFormat {
    unit_ms: i64,
    from_now: bool,
}

const SECONDS_FROM_NOW: TimeFormat = TimeFormat { unit_ms: 1000, from_now: true };
const MILLISECONDS_FROM_NOW: TimeFormat = TimeFormat { unit_ms: 1, from_now: true };
const UNIX_SECONDS: TimeFormat = TimeFormat { unit_ms: 1000, from_now: false };
const UNIX_MILLISECONDS: TimeFormat = TimeFormat { unit_ms: 1, from_now: false };

/// The expiration options of HGETEX and HSETEX.
const TIME_OPTIONS: &[(&str, TimeFormat)] = &[
    ("ex", SECONDS_FROM_NOW),
    ("px", MILLISECONDS_FROM_NOW),
    ("exat", UNIX_SECONDS),
    ("pxat", UNIX_MILLISECONDS),
];

const NEGATIVE_TIME: CmdError = CmdError::new("ERR invalid expire time, must be >= 0");
const FIELDS_MISSING: CmdError =
    CmdError::new("ERR Mandatory argument FIELDS is missing or not at the right position");
const COUNT_MISMATCH: CmdError =
    CmdError::new("ERR The `numfields` parameter must match the number of arguments");
const BAD_EXPIRE_NUMFIELDS: CmdError = CmdError::new("ERR Parameter `numFields` should be greater than 0");
const BAD_NUMFIELDS: CmdError = CmdError::new("ERR Number of fields must be a positive integer");
const BAD_COUNT: CmdError = CmdError::new("ERR invalid number of fields");
const NO_FIELDS: CmdError = CmdError::new("ERR missing FIELDS argument");
const REPEATED_FIELDS: CmdError = CmdError::new("ERR FIELDS keyword specified multiple times");
const TOO_FEW_FIELDS: CmdError = CmdError::new("ERR wrong number of arguments");
const MULTIPLE_CONDITIONS: CmdError = CmdError::new("ERR Multiple condition flags specified");
const NO_TIME: CmdError = CmdError::new("ERR missing expire time");

impl TimeFormat {
    fn base_ms(self, ctx: &Ctx<'_>) -> i64 {
        if self.from_now { ctx.now_ms() } else { 0 }
    }

    /// Parses a time argument and returns the expire time as Unix time in ms.
    fn parse_expire_time(self, ctx: &Ctx<'_>, argument: &[u8]) -> Result<i64, CmdError> {
        let time = int(argument)?;
        if ctx.is_applying {
            // Clamp a time from the AOF or the primary instead of rejecting it. The command may come from
            // Valkey, which accepts later expire times than Redis does.
            let at = time.saturating_mul(self.unit_ms).saturating_add(self.base_ms(ctx));
            return Ok(at.clamp(1, hash::EXPIRY_MAX));
        }
        if time < 0 {
            return Err(NEGATIVE_TIME);
        }
        let ms = time.checked_mul(self.unit_ms).filter(|ms| *ms <= MAX_EXPIRE_TIME_MS - self.base_ms(ctx));
        // Use 1 instead of 0, because a stored expire time of 0 means that the field has no TTL.
        Ok((ms.ok_or_else(|| invalid_expire(ctx.name))? + self.base_ms(ctx)).max(1))
    }
}

/// Returns the fields of a command without options: `key FIELDS numfields field ...`.
fn parse_fields(args: Args<'_>) -> Result<Args<'_>, CmdError> {
    if !is_keyword(args.get(2), "fields") {
        return Err(FIELDS_MISSING);
    }
    let count = int(args.get(3)).ok().filter(|count| *count > 0).ok_or(BAD_NUMFIELDS)?;
    let fields = args.skip(4);
    if usize::try_from(count) == Ok(fields.len()) { Ok(fields) } else { Err(COUNT_MISMATCH) }
}

/// The syntax of a command whose options may come before or after `FIELDS numfields ...`.
struct FieldsSyntax {
    /// Index of the first argument that can be an option or FIELDS.
    start: usize,
    args_per_field: usize,
    bad_count: CmdError,
}

const EXPIRE_SYNTAX: FieldsSyntax =
    FieldsSyntax { start: 3, args_per_field: 1, bad_count: BAD_EXPIRE_NUMFIELDS };
const GETEX_SYNTAX: FieldsSyntax = FieldsSyntax { start: 2, args_per_field: 1, bad_count: BAD_COUNT };
const SETEX_SYNTAX: FieldsSyntax = FieldsSyntax { start: 2, args_per_field: 2, bad_count: BAD_COUNT };

impl FieldsSyntax {
    /// Returns the arguments that `numfields` counts. Calls `parse_option` for every other keyword, with the
    /// cursor behind that keyword.
    fn parse<'a>(
        &self,
        ctx: &Ctx<'a>,
        mut parse_option: impl FnMut(&'a [u8], &mut ArgCursor<'a>) -> Result<(), CmdError>,
    ) -> Result<Args<'a>, CmdError> {
        let mut cursor = ArgCursor::new(ctx.args, self.start);
        let mut fields = None;
        while !cursor.is_done() {
            let keyword = cursor.take()?;
            if !is_keyword(keyword, "fields") {
                parse_option(keyword, &mut cursor)?;
                continue;
            }
            if fields.is_some() {
                return Err(REPEATED_FIELDS);
            }
            let count = int32(cursor.take().map_err(|_| wrong_arity(ctx.name))?).ok();
            let count = count.filter(|count| *count > 0).ok_or_else(|| self.bad_count.clone())?;
            let len = count as usize * self.args_per_field;
            fields = Some(ctx.args.skip(cursor.index()).prefix(len).ok_or(TOO_FEW_FIELDS)?);
            cursor = ArgCursor::new(ctx.args, cursor.index() + len);
        }
        fields.ok_or(NO_FIELDS)
    }
}

fn unknown_argument(argument: &[u8]) -> CmdError {
    CmdError::text([b"ERR unknown argument: ", argument].concat())
}

/// The expiration option of HGETEX or HSETEX.
#[derive(Default)]
struct TtlOption {
    /// Unix time in ms.
    expire_at: Option<i64>,
    /// True for the option without a time: PERSIST in HGETEX, and KEEPTTL in HSETEX.
    has_flag: bool,
}

impl TtlOption {
    /// Parses the option `keyword`, which must be `flag` or one of [`TIME_OPTIONS`].
    fn parse(
        &mut self,
        ctx: &Ctx<'_>,
        flag: &str,
        keyword: &[u8],
        cursor: &mut ArgCursor<'_>,
    ) -> Result<(), CmdError> {
        let format = TIME_OPTIONS.iter().find(|(name, _)| is_keyword(keyword, name));
        if format.is_none() && !is_keyword(keyword, flag) {
            return Err(unknown_argument(keyword));
        }
        if self.has_flag || self.expire_at.is_some() {
            let text = format!("ERR Only one of EX, PX, EXAT, PXAT or {flag} arguments can be specified");
            return Err(CmdError::text(text));
        }
        match format {
            Some((_, format)) => {
                let time = cursor.take().map_err(|_| NO_TIME)?;
                self.expire_at = Some(format.parse_expire_time(ctx, time)?);
            }
            None => self.has_flag = true,
        }
        Ok(())
    }
}

/// The NX, XX, GT or LT option of HEXPIRE.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    Always,
    /// The field has no TTL.
    Nx,
    /// The field has a TTL.
    Xx,
    /// The field has a TTL, and the new expire time is later.
    Gt,
    /// The field has no TTL, or the new expire time is earlier.
    Lt,
}

impl Condition {
    fn parse(keyword: &[u8]) -> Option<Condition> {
        let keywords =
            [("nx", Condition::Nx), ("xx", Condition::Xx), ("gt", Condition::Gt), ("lt", Condition::Lt)];
        keywords.iter().find(|(name, _)| is_keyword(keyword, name)).map(|(_, condition)| *condition)
    }

    fn is_met(self, old: Option<i64>, new: i64) -> bool {
        match self {
            Condition::Always => true,
            Condition::Nx => old.is_none(),
            Condition::Xx => old.is_some(),
            Condition::Gt => old.is_some_and(|old| old < new),
            Condition::Lt => old.is_none_or(|old| old > new),
        }
    }
}

// ---- setting TTLs ----

/// Checks that the key is a hash or is missing, and returns true if it exists. Call this function before
/// parsing the arguments, because WRONGTYPE takes precedence over argument errors.
fn check_hash_type(ctx: &mut Ctx<'_>, key: HashedKey<'_>) -> Result<bool, CmdError> {
    Ok(check_type(ctx.ks.write(ctx.db, key), ValueType::Hash)?.is_some())
}

/// The change that a command makes to several fields of a hash.
#[derive(Clone, Copy)]
enum FieldChange {
    None,
    Remove,
    Persist,
    /// Unix time in ms.
    ExpireAt(i64),
}

impl FieldChange {
    /// Passes each of `fields` to `select`, with its state at `cutoff_ms`, and changes the selected fields.
    fn apply<'f>(
        self,
        entry: &mut Entry,
        cutoff_ms: i64,
        fields: Args<'f>,
        mut select: impl FnMut(&'f [u8], Option<hash::FieldEntry<'_>>) -> bool,
    ) {
        if let FieldChange::ExpireAt(at) = self {
            return hash::set_expiries(entry, cutoff_ms, fields, at, select);
        }
        for field in fields.iter() {
            if select(field, hash::view(entry, cutoff_ms).item(field)) {
                match self {
                    FieldChange::Remove => _ = hash::remove(entry, field),
                    FieldChange::Persist => _ = hash::set_expiry(entry, field, None),
                    FieldChange::None | FieldChange::ExpireAt(_) => {}
                }
            }
        }
    }

    fn affects(self, item: &hash::FieldEntry<'_>) -> bool {
        match self {
            FieldChange::None => false,
            FieldChange::Persist => item.expiry.is_some(),
            FieldChange::Remove | FieldChange::ExpireAt(_) => true,
        }
    }
}

/// A new expire time to apply to fields.
struct ExpireUpdate {
    at: i64,
    /// True if the time is in the past, so that the fields are deleted instead.
    is_past: bool,
}

impl ExpireUpdate {
    /// A time in the past deletes fields, except during AOF loading and on a replica.
    fn new(ctx: &Ctx<'_>, at: i64) -> ExpireUpdate {
        ExpireUpdate { at, is_past: ctx.ks.should_expire_now(at) }
    }

    fn change(&self) -> FieldChange {
        if self.is_past { FieldChange::Remove } else { FieldChange::ExpireAt(self.at) }
    }

    /// Records the update of `fields`, and sets the commands to propagate.
    fn report(&self, ctx: &mut Ctx<'_>, key: &[u8], fields: &[&[u8]], condition: Option<&[u8]>) {
        if fields.is_empty() {
            return;
        }
        if self.is_past {
            ctx.ks.stats.expired_fields += fields.len() as u64;
            ctx.ks.record_writes(ctx.db, key, HDEL, fields.len());
            ctx.ks.record_field_event(ctx.db, key, HDEL, fields.iter().copied());
        } else {
            ctx.ks.record_writes(ctx.db, key, HEXPIRE, fields.len());
            ctx.ks.record_field_event(ctx.db, key, HEXPIRE, fields.iter().copied());
        }
        if !ctx.is_propagating() {
            return;
        }
        if self.is_past {
            propagate_removal(ctx, key, fields);
        } else {
            let (at, count) = (self.at.to_string(), fields.len().to_string());
            let mut argv: Vec<&[u8]> = vec![b"HPEXPIREAT", key, at.as_bytes()];
            argv.extend(condition);
            argv.extend([&b"FIELDS"[..], count.as_bytes()]);
            argv.extend(fields);
            ctx.propagate_as(&argv);
        }
    }
}

/// Propagates the deletion of fields in the same form as their expiry.
fn propagate_removal(ctx: &mut Ctx<'_>, key: &[u8], fields: &[&[u8]]) {
    let fields_per_command = if key.len() > REPEATED_KEY_BYTES_MAX { usize::MAX } else { 1 };
    let removal = |fields: &[&[u8]]| OwnedArgs::from_slices(&[&[&b"HDEL"[..], key], fields].concat());
    if ctx.is_propagating() {
        ctx.propagate = Propagate::As(fields.chunks(fields_per_command).map(removal).collect());
    }
}

fn expire(ctx: &mut Ctx<'_>, format: TimeFormat) -> CmdResult {
    let (args, key) = (ctx.args, ctx.key(1));
    check_hash_type(ctx, key)?;
    let at = format.parse_expire_time(ctx, args.get(2))?;
    let (mut condition, mut condition_arg) = (Condition::Always, None);
    let fields = EXPIRE_SYNTAX.parse(ctx, |keyword, _| {
        let new = Condition::parse(keyword).ok_or_else(|| unknown_argument(keyword))?;
        if condition_arg.is_some() && new != condition {
            return Err(MULTIPLE_CONDITIONS);
        }
        (condition, condition_arg) = (new, Some(keyword));
        Ok(())
    })?;
    let (update, cutoff_ms) = (ExpireUpdate::new(ctx, at), ctx.expiry_cutoff_ms());
    let mut results = Vec::with_capacity(fields.len());
    let mut changed: Vec<&[u8]> = Vec::with_capacity(fields.len());
    let select = |field, item: Option<hash::FieldEntry<'_>>| {
        let result = match item {
            None => NO_FIELD,
            Some(item) if !condition.is_met(item.expiry, at) => NOT_MET,
            Some(_) if update.is_past => REMOVED,
            Some(_) => DONE,
        };
        results.push(result);
        let is_selected = matches!(result, REMOVED | DONE);
        if is_selected {
            changed.push(field);
        }
        is_selected
    };
    let found = modify_existing(ctx, key, |entry| update.change().apply(entry, cutoff_ms, fields, select))?;
    results.resize(fields.len(), NO_FIELD);
    ctx.reply.array(results.len());
    for result in &results {
        ctx.reply.int(*result);
    }
    update.report(ctx, key.bytes, &changed, condition_arg);
    if found.is_some_and(|hash| hash.is_deleted) {
        ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
    }
    Ok(Outcome::Done)
}

fn hpersist(ctx: &mut Ctx<'_>) -> CmdResult {
    let (args, key, cutoff_ms) = (ctx.args, ctx.key(1), ctx.expiry_cutoff_ms());
    check_hash_type(ctx, key)?;
    let fields = parse_fields(args)?;
    let mut results = Vec::with_capacity(fields.len());
    let mut changed: Vec<&[u8]> = Vec::new();
    modify_existing(ctx, key, |entry| {
        for field in fields.iter() {
            results.push(match hash::view(entry, cutoff_ms).item(field).map(|item| item.expiry) {
                None => NO_FIELD,
                Some(None) => NO_TTL,
                Some(Some(_)) => {
                    hash::set_expiry(entry, field, None);
                    changed.push(field);
                    DONE
                }
            });
        }
    })?;
    results.resize(fields.len(), NO_FIELD);
    ctx.reply.array(results.len());
    for result in &results {
        ctx.reply.int(*result);
    }
    if !changed.is_empty() {
        if changed.len() < fields.len() && ctx.is_propagating() {
            // Propagate only the changed fields. A field that has expired here may still exist on a replica,
            // where the original command would make it persistent.
            let mut count = itoa::Buffer::new();
            let head: [&[u8]; 4] =
                [b"HPERSIST", key.bytes, b"FIELDS", count.format(changed.len()).as_bytes()];
            let argv: Vec<&[u8]> = head.into_iter().chain(changed.iter().copied()).collect();
            ctx.propagate = Propagate::As(vec![OwnedArgs::from_slices(&argv)]);
        }
        ctx.ks.record_writes(ctx.db, key.bytes, HPERSIST, changed.len());
        ctx.ks.record_field_event(ctx.db, key.bytes, HPERSIST, changed);
    }
    Ok(Outcome::Done)
}

// ---- reading TTLs ----

/// Implements HTTL, HPTTL, HEXPIRETIME and HPEXPIRETIME. Seconds are rounded up.
fn reply_ttls(ctx: &mut Ctx<'_>, format: TimeFormat) -> CmdResult {
    let (args, key, cutoff_ms) = (ctx.args, ctx.key(1), ctx.expiry_cutoff_ms());
    let base_ms = format.base_ms(ctx);
    let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::Hash)?;
    let fields = parse_fields(args)?;
    ctx.reply.array(fields.len());
    let mut items = entry.as_ref().map(|entry| hash::view(entry, cutoff_ms).items_of(fields.iter()));
    for _ in 0..fields.len() {
        let item = items.as_mut().and_then(Iterator::next).flatten();
        ctx.reply.int(match item.map(|item| item.expiry) {
            None => NO_FIELD,
            Some(None) => NO_TTL,
            Some(Some(at)) => (at - base_ms + format.unit_ms - 1) / format.unit_ms,
        });
    }
    Ok(Outcome::Done)
}

// ---- HGETDEL and HGETEX ----

/// Replies with the values of `fields`. Deletes those that have expired, and applies `change` to the others.
/// Returns the changed fields, and whether `change` emptied the hash, which is then deleted.
fn get_and_modify<'a>(
    ctx: &mut Ctx<'a>,
    key: HashedKey<'_>,
    fields: Args<'a>,
    change: FieldChange,
) -> Result<(Vec<&'a [u8]>, bool), CmdError> {
    let cutoff_ms = ctx.expiry_cutoff_ms();
    // Expire first. Otherwise the expiry could delete the hash before the caller has recorded its event.
    if ctx.ks.peek(ctx.db, key).is_some_and(|entry| hash::view(&entry, cutoff_ms).has_expired_fields()) {
        ctx.ks.expire_fields(ctx.db, key, fields.iter());
    }
    ctx.reply.array(fields.len());
    let mut reply = std::mem::take(ctx.reply);
    let mut changed = Vec::with_capacity(fields.len());
    let found = modify_existing(ctx, key, |entry| {
        change.apply(entry, cutoff_ms, fields, |field, item| {
            let Some(item) = item else {
                reply.null();
                return false;
            };
            value::reply(item.value, &mut reply);
            let is_affected = change.affects(&item);
            if is_affected {
                changed.push(field);
            }
            is_affected
        });
    });
    *ctx.reply = reply;
    let Some(hash) = found? else {
        for _ in 0..fields.len() {
            ctx.reply.null();
        }
        return Ok((changed, false));
    };
    Ok((changed, hash.is_deleted))
}

fn hgetdel(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    check_hash_type(ctx, key)?;
    let fields = parse_fields(ctx.args)?;
    let (removed, empty) = get_and_modify(ctx, key, fields, FieldChange::Remove)?;
    if removed.is_empty() {
        return Ok(Outcome::Done);
    }
    ctx.ks.record_writes(ctx.db, key.bytes, HDEL, removed.len());
    ctx.ks.record_field_event(ctx.db, key.bytes, HDEL, removed.iter().copied());
    if empty {
        ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
    }
    let mut argv: Vec<&[u8]> = vec![b"HDEL", key.bytes];
    argv.extend(removed);
    ctx.propagate_as(&argv);
    Ok(Outcome::Done)
}

fn hgetex(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    check_hash_type(ctx, key)?;
    let mut ttl = TtlOption::default();
    let fields = GETEX_SYNTAX.parse(ctx, |keyword, cursor| ttl.parse(ctx, "PERSIST", keyword, cursor))?;
    let update = ttl.expire_at.map(|at| ExpireUpdate::new(ctx, at));
    if let Some(entry) = ctx.ks.peek(ctx.db, key).filter(|_| fields.len() > 1) {
        // Check that the reply fits in the budget before the first change. Repeating a field can make the
        // reply much larger than the hash.
        let view = hash::view(&entry, ctx.expiry_cutoff_ms());
        let values = view.items_of(fields.iter()).flatten().map(|item| item.value);
        ctx.budget.reserve(values.map(value::reply_bytes).sum())?;
    }
    let change = match &update {
        Some(update) => update.change(),
        None if ttl.has_flag => FieldChange::Persist,
        None => FieldChange::None,
    };
    let (changed, empty) = get_and_modify(ctx, key, fields, change)?;
    if let Some(update) = &update {
        update.report(ctx, key.bytes, &changed, None);
    } else if !changed.is_empty() {
        ctx.ks.record_writes(ctx.db, key.bytes, HPERSIST, changed.len());
        ctx.ks.record_field_event(ctx.db, key.bytes, HPERSIST, changed.iter().copied());
        let count = changed.len().to_string();
        let mut argv: Vec<&[u8]> = vec![b"HPERSIST", key.bytes, b"FIELDS", count.as_bytes()];
        argv.extend(changed);
        ctx.propagate_as(&argv);
    }
    if empty {
        ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
    }
    Ok(Outcome::Done)
}

// ---- HSETEX ----

/// The FNX or FXX option of HSETEX.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldCondition {
    /// FNX: set the fields only if none of them exists.
    None,
    /// FXX: set the fields only if all of them exist.
    All,
}

/// The parsed arguments of HSETEX.
struct SetExArgs<'a> {
    /// Whether the key must exist (XX) or must not exist (NX).
    key_must_exist: Option<bool>,
    condition: Option<FieldCondition>,
    keep_ttl: bool,
    expire_at: Option<i64>,
    /// Fields and their values, alternating.
    pairs: Args<'a>,
}

const ONE_CONDITION: CmdError = CmdError::new("ERR Only one of FXX or FNX arguments can be specified");

impl<'a> SetExArgs<'a> {
    fn parse(ctx: &Ctx<'a>) -> Result<SetExArgs<'a>, CmdError> {
        let (mut key_must_exist, mut condition, mut ttl) = (None, None, TtlOption::default());
        let pairs = SETEX_SYNTAX.parse(ctx, |keyword, cursor| {
            let conditions = [("fnx", FieldCondition::None), ("fxx", FieldCondition::All)];
            if is_keyword(keyword, "nx") || is_keyword(keyword, "xx") {
                let must_exist = is_keyword(keyword, "xx");
                if key_must_exist.replace(must_exist) == Some(!must_exist) {
                    return Err(error::SYNTAX);
                }
            } else if let Some((_, new)) = conditions.iter().find(|(name, _)| is_keyword(keyword, name)) {
                if condition.replace(*new).is_some() {
                    return Err(ONE_CONDITION);
                }
            } else {
                ttl.parse(ctx, "KEEPTTL", keyword, cursor)?;
            }
            Ok(())
        })?;
        Ok(SetExArgs { key_must_exist, condition, keep_ttl: ttl.has_flag, expire_at: ttl.expire_at, pairs })
    }
}

fn hsetex(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, cutoff_ms) = (ctx.key(1), ctx.expiry_cutoff_ms());
    let set = SetExArgs::parse(ctx)?;
    let fields: Vec<&[u8]> = set.pairs.iter().step_by(2).collect();
    let entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Hash)?;
    let hash = entry.as_ref().map(|entry| hash::view(entry, cutoff_ms));
    let exists = |field: &&[u8]| hash.is_some_and(|hash| hash.item(field).is_some());
    let fields_fit = match set.condition {
        None => true,
        Some(FieldCondition::None) => !fields.iter().any(exists),
        Some(FieldCondition::All) => fields.iter().all(exists),
    };
    let key_fits = |must_exist| must_exist == hash.is_some_and(|hash| hash.live_len() > 0);
    let condition_met = fields_fit && set.key_must_exist.is_none_or(key_fits);
    let has_expired = hash.is_some_and(|hash| hash.has_expired_fields());
    let expiry = |field: &&[u8]| hash.filter(|_| set.keep_ttl)?.item(field)?.expiry;
    let kept_expiries: BTreeSet<i64> = fields.iter().filter_map(expiry).collect();
    drop(entry);
    if kept_expiries.len() > 1 {
        // Each expire time is propagated in its own command, which repeats the key.
        ctx.budget.reserve(kept_expiries.len() * ctx.propagation_bytes(key.bytes.len()))?;
    }
    if has_expired {
        ctx.ks.expire_fields(ctx.db, key, fields.iter().copied());
    }
    ctx.reply.int(i64::from(condition_met));
    if !condition_met {
        return Ok(Outcome::Done);
    }
    let update = set.expire_at.map(|at| ExpireUpdate::new(ctx, at));
    let ttl = match &update {
        _ if set.keep_ttl => FieldTtl::Keep,
        Some(ExpireUpdate { at, is_past: false }) => FieldTtl::At(*at),
        _ => FieldTtl::Clear,
    };
    let modified = modify_or_create(ctx, key, |entry, limits| {
        hash::prepare(entry, limits, fields.len(), set.pairs.iter());
        for (i, field) in fields.iter().enumerate() {
            hash::set(entry, limits, field, set.pairs.get(2 * i + 1), ttl);
            if let Some(ExpireUpdate { is_past: true, .. }) = &update {
                hash::remove(entry, field);
            }
        }
    })?;
    ctx.ks.record_writes(ctx.db, key.bytes, HSET, fields.len());
    ctx.ks.record_field_event(ctx.db, key.bytes, HSET, fields.iter().copied());
    report_set(ctx, key, &set, &update, &fields);
    if modified.is_deleted {
        ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
    }
    Ok(Outcome::Done)
}

/// Emits the expiration event of HSETEX. Propagates HSETEX as commands that older servers support. If the
/// expire time is in the past, propagates HDEL. Otherwise propagates HSET, followed by HPEXPIREAT for the
/// fields that have a TTL.
fn report_set(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    set: &SetExArgs<'_>,
    update: &Option<ExpireUpdate>,
    fields: &[&[u8]],
) {
    if let Some(update) = update {
        let event = if update.is_past { HDEL } else { HEXPIRE };
        ctx.ks.record_event(ctx.db, key.bytes, event);
        ctx.ks.record_field_event(ctx.db, key.bytes, event, fields.iter().copied());
        if update.is_past {
            ctx.ks.stats.expired_fields += fields.len() as u64;
            return propagate_removal(ctx, key.bytes, fields);
        }
    }
    if !ctx.is_propagating() {
        return;
    }
    let mut argv: Vec<&[u8]> = vec![b"HSET", key.bytes];
    argv.extend(set.pairs.iter());
    let mut commands = vec![OwnedArgs::from_slices(&argv)];
    // The propagated HSET clears the TTLs of its fields, so further commands must set the TTLs.
    let mut fields_by_expire_time: BTreeMap<i64, Vec<&[u8]>> = BTreeMap::new();
    if let Some(update) = update {
        fields_by_expire_time.insert(update.at, fields.to_vec());
    } else if set.keep_ttl
        && let Some(entry) = ctx.ks.peek(ctx.db, key)
    {
        let hash = hash::view_with_expired(&entry);
        for field in fields {
            if let Some(at) = hash.item(field).and_then(|item| item.expiry) {
                fields_by_expire_time.entry(at).or_default().push(field);
            }
        }
    }
    for (at, fields) in fields_by_expire_time {
        let (at, count) = (at.to_string(), fields.len().to_string());
        let mut argv: Vec<&[u8]> = vec![b"HPEXPIREAT", key.bytes, at.as_bytes(), b"FIELDS", count.as_bytes()];
        argv.extend(fields);
        commands.push(OwnedArgs::from_slices(&argv));
    }
    ctx.propagate = Propagate::As(commands);
}
