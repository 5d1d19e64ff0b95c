//! The TTL commands that hash fields and set members have in common, such as HEXPIRE and SEXPIRE. A member is
//! called a field here; see [`fields`].
//!
//! Relative times are propagated as absolute times, and only for the fields that changed. An expire time in
//! the past deletes the field and is propagated as HDEL or SREM.

use aikv_db::command::args::{ArgCursor, int, int32, is_keyword};
use aikv_db::command::error::{CmdError, CmdResult, WRONG_TYPE, invalid_expire, wrong_arity};
use aikv_db::command::{Ctx, Outcome, Propagate, check_type};
use aikv_db::keyspace::change_log::{KeyspaceEvent, REPEATED_KEY_BYTES_MAX, event};
use aikv_db::keyspace::{HashedKey, IfMissing, Modified, WrongType};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_db::value::hash::{self, FieldEntry};
use aikv_db::value::set::{self, Probe};
use aikv_db::value::{EncodingLimits, Entry, ValueType, fields};

/// The type on which a family of commands works, and the events of that family.
pub(crate) struct Family {
    pub kind: ValueType,
    /// The name of a field in error messages, in lower case and capitalized.
    pub nouns: [&'static str; 2],
    pub removed: KeyspaceEvent,
    pub expire_set: KeyspaceEvent,
    pub persisted: KeyspaceEvent,
}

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

// ---- arguments ----

/// The format of a time argument: its unit, and whether it is relative to now.
#[derive(Clone, Copy)]
pub(crate) struct TimeFormat {
    unit_ms: i64,
    from_now: bool,
}

pub(crate) const SECONDS_FROM_NOW: TimeFormat = TimeFormat { unit_ms: 1000, from_now: true };
pub(crate) const MILLISECONDS_FROM_NOW: TimeFormat = TimeFormat { unit_ms: 1, from_now: true };
pub(crate) const UNIX_SECONDS: TimeFormat = TimeFormat { unit_ms: 1000, from_now: false };
pub(crate) const UNIX_MILLISECONDS: TimeFormat = TimeFormat { unit_ms: 1, from_now: false };

/// The expiration options of HGETEX, HSETEX and SADDEX.
const TIME_OPTIONS: &[(&str, TimeFormat)] = &[
    ("ex", SECONDS_FROM_NOW),
    ("px", MILLISECONDS_FROM_NOW),
    ("exat", UNIX_SECONDS),
    ("pxat", UNIX_MILLISECONDS),
];

const NEGATIVE_TIME: CmdError = CmdError::new("ERR invalid expire time, must be >= 0");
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

/// The syntax of a command whose options may come before or after `FIELDS numfields ...`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Syntax {
    /// A time precedes the options.
    Expire,
    Names,
    NamesAndValues,
}

impl Family {
    /// Returns the fields of a command without options: `key FIELDS numfields field ...`.
    pub(crate) fn parse_fields<'a>(&self, args: Args<'a>) -> Result<Args<'a>, CmdError> {
        let (keyword, noun, names) = (fields::words(self.kind).keyword, self.nouns[0], args.skip(4));
        Err(CmdError::text(match int(args.get(3)) {
            _ if !is_keyword(args.get(2), keyword) => {
                format!("ERR Mandatory argument {keyword} is missing or not at the right position")
            }
            Ok(count @ 1..) if usize::try_from(count) == Ok(names.len()) => return Ok(names),
            Ok(1..) => format!("ERR The `num{noun}s` parameter must match the number of arguments"),
            _ => format!("ERR Number of {noun}s must be a positive integer"),
        }))
    }

    /// Returns the arguments that `numfields` counts. Calls `parse_option` for every other keyword, with the
    /// cursor behind that keyword.
    pub(crate) fn parse_options<'a>(
        &self,
        ctx: &Ctx<'a>,
        syntax: Syntax,
        mut parse_option: impl FnMut(&'a [u8], &mut ArgCursor<'a>) -> Result<(), CmdError>,
    ) -> Result<Args<'a>, CmdError> {
        let (word, [noun, title]) = (fields::words(self.kind).keyword, self.nouns);
        let is_expire = syntax == Syntax::Expire;
        let (mut cursor, mut names) = (ArgCursor::new(ctx.args, 2 + usize::from(is_expire)), None);
        while !cursor.is_done() {
            let keyword = cursor.take()?;
            if !is_keyword(keyword, word) {
                parse_option(keyword, &mut cursor)?;
                continue;
            }
            if names.is_some() {
                return Err(CmdError::text(format!("ERR {word} keyword specified multiple times")));
            }
            if is_expire && cursor.remaining() < 2 {
                let text = format!("ERR {word} requires at least num{noun}s and one {noun} argument");
                return Err(CmdError::text(text));
            }
            let Ok(count @ 1..) = int32(cursor.take().map_err(|_| wrong_arity(ctx.name))?) else {
                return Err(CmdError::text(if is_expire {
                    format!("ERR Parameter `num{title}s` should be greater than 0")
                } else {
                    format!("ERR invalid number of {noun}s")
                }));
            };
            let len = count as usize * (1 + usize::from(syntax == Syntax::NamesAndValues));
            names = Some(ctx.args.skip(cursor.index()).prefix(len).ok_or(TOO_FEW_FIELDS)?);
            cursor = ArgCursor::new(ctx.args, cursor.index() + len);
        }
        names.ok_or_else(|| CmdError::text(format!("ERR missing {word} argument")))
    }
}

fn unknown_argument(argument: &[u8]) -> CmdError {
    CmdError::text([b"ERR unknown argument: ", argument].concat())
}

/// The expiration option of HGETEX, HSETEX or SADDEX.
#[derive(Default)]
pub(crate) struct TtlOption {
    /// Unix time in ms.
    pub expire_at: Option<i64>,
    /// The index of the time among the arguments.
    pub time_index: usize,
    /// True for the option without a time: PERSIST in HGETEX, and KEEPTTL in the others.
    pub has_flag: bool,
}

impl TtlOption {
    /// Parses the option `keyword`, which must be `flag` or one of [`TIME_OPTIONS`].
    pub(crate) fn parse(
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
                self.time_index = cursor.index();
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

/// The change that a command makes to several fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldChange {
    None,
    Remove,
    Persist,
    /// Unix time in ms.
    ExpireAt(i64),
}

impl FieldChange {
    /// A time in the past deletes fields, except during AOF loading and on a replica.
    pub(crate) fn for_time(ctx: &Ctx<'_>, at: i64) -> FieldChange {
        if ctx.ks.should_expire_now(at) { FieldChange::Remove } else { FieldChange::ExpireAt(at) }
    }

    pub(crate) fn affects(self, item: &FieldEntry<'_>) -> bool {
        match self {
            FieldChange::None => false,
            FieldChange::Persist => item.expiry.is_some(),
            FieldChange::Remove | FieldChange::ExpireAt(_) => true,
        }
    }
}

impl Family {
    /// Checks that the key has the right type or is missing. Call this function before parsing the arguments,
    /// because WRONGTYPE takes precedence over argument errors.
    pub(crate) fn check_type(&self, ctx: &mut Ctx<'_>, key: HashedKey<'_>) -> Result<(), CmdError> {
        check_type(ctx.ks.write(ctx.db, key), self.kind).map(drop)
    }

    /// Passes each of `names` to `select`, with its unexpired state, and changes the selected fields. Returns
    /// `None` if the key does not exist.
    pub(crate) fn apply<'f>(
        &self,
        ctx: &mut Ctx<'_>,
        key: HashedKey<'_>,
        change: FieldChange,
        names: Args<'f>,
        mut select: impl FnMut(&'f [u8], Option<FieldEntry<'_>>) -> bool,
    ) -> Result<Option<Modified<()>>, CmdError> {
        let (cutoff_ms, limits) = (ctx.expiry_cutoff_ms(), EncodingLimits::from_config(ctx.config).set);
        let expiry = if let FieldChange::ExpireAt(at) = change { Some(at) } else { None };
        let modify = |entry: &mut Entry| {
            if let (ValueType::Hash, Some(at)) = (self.kind, expiry) {
                return hash::set_expiries(entry, cutoff_ms, names, at, select);
            }
            for name in names.iter() {
                if select(name, fields::item(entry, cutoff_ms, name)) {
                    match (change, self.kind) {
                        (FieldChange::None, _) => {}
                        (FieldChange::Remove, _) => _ = fields::remove(entry, name),
                        (_, ValueType::Set) => _ = set::put(entry, &limits, &Probe::new(name), expiry),
                        _ => _ = hash::set_expiry(entry, name, expiry),
                    }
                }
            }
        };
        ctx.ks.modify_fields(ctx.db, key, self.kind, IfMissing::Skip, modify).map_err(|WrongType| WRONG_TYPE)
    }

    /// Records a change that a time or PERSIST has made to `names`, and sets the commands to propagate.
    pub(crate) fn report(
        &self,
        ctx: &mut Ctx<'_>,
        key: &[u8],
        change: FieldChange,
        names: &[&[u8]],
        condition: Option<&[u8]>,
    ) {
        if names.is_empty() {
            return;
        }
        let event = match change {
            FieldChange::None => return,
            FieldChange::Remove => self.removed,
            FieldChange::Persist => self.persisted,
            FieldChange::ExpireAt(_) => self.expire_set,
        };
        ctx.ks.record_writes(ctx.db, key, event, names.len());
        ctx.ks.record_field_event(ctx.db, key, event, names.iter().copied());
        if change == FieldChange::Remove {
            self.report_past_time(ctx, key, names);
        } else if ctx.is_propagating() {
            // Propagate only the changed fields. A field that has expired here may still exist on a replica,
            // where the original command would keep it alive.
            let (words, mut time, mut count) =
                (fields::words(self.kind), itoa::Buffer::new(), itoa::Buffer::new());
            let mut argv = match change {
                FieldChange::ExpireAt(at) => vec![words.expire_at, key, time.format(at).as_bytes()],
                _ => vec![words.persist, key],
            };
            argv.extend(condition);
            argv.extend([words.keyword.as_bytes(), count.format(names.len()).as_bytes()]);
            argv.extend(names);
            ctx.propagate_as(&argv);
        }
    }

    /// Propagates the fields that a time in the past has deleted, in the same form as their expiry.
    pub(crate) fn report_past_time(&self, ctx: &mut Ctx<'_>, key: &[u8], names: &[&[u8]]) {
        // Redis does not count such members as expired.
        if self.kind == ValueType::Hash {
            ctx.ks.stats.expired_fields += names.len() as u64;
        }
        let per_command = if key.len() > REPEATED_KEY_BYTES_MAX { usize::MAX } else { 1 };
        let head = [fields::words(self.kind).remove, key];
        let removal = |names: &[&[u8]]| OwnedArgs::from_slices(&[&head[..], names].concat());
        if ctx.is_propagating() {
            ctx.propagate = Propagate::As(names.chunks(per_command).map(removal).collect());
        }
    }

    /// Implements HEXPIRE, SEXPIRE and their variants.
    pub(crate) fn expire(&self, ctx: &mut Ctx<'_>, format: TimeFormat) -> CmdResult {
        self.check_type(ctx, ctx.key(1))?;
        let at = format.parse_expire_time(ctx, ctx.args.get(2))?;
        let (mut condition, mut condition_arg) = (Condition::Always, None);
        let names = self.parse_options(ctx, Syntax::Expire, |keyword, _| {
            let new = Condition::parse(keyword).ok_or_else(|| unknown_argument(keyword))?;
            if condition_arg.is_some() && new != condition {
                return Err(MULTIPLE_CONDITIONS);
            }
            (condition, condition_arg) = (new, Some(keyword));
            Ok(())
        })?;
        let change = FieldChange::for_time(ctx, at);
        let success = if change == FieldChange::Remove { REMOVED } else { DONE };
        let result_for = |old| if condition.is_met(old, at) { success } else { NOT_MET };
        self.change_ttls(ctx, change, names, condition_arg, result_for)
    }

    /// Implements HPERSIST and SPERSIST.
    pub(crate) fn persist(&self, ctx: &mut Ctx<'_>) -> CmdResult {
        self.check_type(ctx, ctx.key(1))?;
        let names = self.parse_fields(ctx.args)?;
        self.change_ttls(ctx, FieldChange::Persist, names, None, |old| old.map_or(NO_TTL, |_| DONE))
    }

    /// Replies for each field with `result_for` its expire time, and changes those with a positive result.
    fn change_ttls(
        &self,
        ctx: &mut Ctx<'_>,
        change: FieldChange,
        names: Args<'_>,
        condition: Option<&[u8]>,
        result_for: impl Fn(Option<i64>) -> i64,
    ) -> CmdResult {
        let key = ctx.key(1);
        let (mut results, mut changed) = (Vec::with_capacity(names.len()), Vec::with_capacity(names.len()));
        let found = self.apply(ctx, key, change, names, |name, item| {
            let result = item.map_or(NO_FIELD, |item| result_for(item.expiry));
            results.push(result);
            changed.extend((result > 0).then_some(name));
            result > 0
        })?;
        results.resize(names.len(), NO_FIELD);
        ctx.reply.array(results.len());
        for result in results {
            ctx.reply.int(result);
        }
        self.report(ctx, key.bytes, change, &changed, condition);
        if found.is_some_and(|value| value.is_deleted) {
            ctx.ks.record_event(ctx.db, key.bytes, event::DEL);
        }
        Ok(Outcome::Done)
    }

    /// Implements HTTL, STTL and their variants. Seconds are rounded up.
    pub(crate) fn reply_ttls(&self, ctx: &mut Ctx<'_>, format: TimeFormat) -> CmdResult {
        let (args, key, cutoff_ms) = (ctx.args, ctx.key(1), ctx.expiry_cutoff_ms());
        let base_ms = format.base_ms(ctx);
        let entry = check_type(ctx.ks.read(ctx.db, key), self.kind)?;
        let names = self.parse_fields(args)?;
        ctx.reply.array(names.len());
        let hash = entry.as_ref().filter(|_| self.kind == ValueType::Hash);
        let mut hash_items = hash.map(|entry| hash::view(entry, cutoff_ms).items_of(names.iter()));
        for name in names.iter() {
            let item = match &mut hash_items {
                Some(items) => items.next().flatten(),
                None => entry.as_ref().and_then(|entry| fields::item(entry, cutoff_ms, name)),
            };
            ctx.reply.int(match item.map(|item| item.expiry) {
                None => NO_FIELD,
                Some(None) => NO_TTL,
                Some(Some(at)) => (at - base_ms + format.unit_ms - 1) / format.unit_ms,
            });
        }
        Ok(Outcome::Done)
    }
}
