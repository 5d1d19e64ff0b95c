//! The condition and expiration options of SET, GETEX, MSETEX and INCREX. When SET, MSETEX or INCREX cannot
//! be propagated verbatim, this module builds a SET command to propagate instead. The propagated SET uses
//! only options that older servers support.

use super::condition::ValueCondition;
use aikv_db::command::args::{ArgCursor, int, is_keyword};
use aikv_db::command::error::{self, CmdError, invalid_expire};
use aikv_db::command::{Ctx, Propagate};
use aikv_db::keyspace::TtlUpdate;
use aikv_db::resp::{Args, OwnedArgs};

/// The command whose options are parsed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SetCommand {
    Set,
    Getex,
    Msetex,
}

/// The condition under which SET writes the key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SetCondition<'a> {
    Always,
    IfAbsent,
    IfPresent,
    /// IFEQ, IFNE, IFDEQ or IFDNE.
    If(ValueCondition<'a>),
}

/// The parsed options of SET, GETEX or MSETEX.
pub(crate) struct SetOptions<'a> {
    pub(crate) condition: SetCondition<'a>,
    pub(crate) get: bool,
    pub(crate) keep_ttl: bool,
    pub(crate) persist: bool,
    pub(crate) time: Option<ExpireArg<'a>>,
}

/// A time unit, as its length in milliseconds.
pub(crate) type TimeUnit = i64;
pub(crate) const SECONDS: TimeUnit = 1000;
pub(crate) const MILLISECONDS: TimeUnit = 1;

/// Whether a time is relative to now or to the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TimeBase {
    Now,
    Epoch,
}

/// An EX, PX, EXAT or PXAT option. The number is parsed later, because syntax errors take precedence over
/// invalid times.
#[derive(Clone, Copy)]
pub(crate) struct ExpireArg<'a> {
    text: &'a [u8],
    unit: TimeUnit,
    base: TimeBase,
}

/// The options that take a time argument.
const TIME_OPTIONS: &[(&str, TimeUnit, TimeBase)] = &[
    ("ex", SECONDS, TimeBase::Now),
    ("px", MILLISECONDS, TimeBase::Now),
    ("exat", SECONDS, TimeBase::Epoch),
    ("pxat", MILLISECONDS, TimeBase::Epoch),
];

impl<'a> ExpireArg<'a> {
    /// Creates a time relative to now.
    pub(crate) fn from_now(text: &'a [u8], unit: TimeUnit) -> ExpireArg<'a> {
        ExpireArg { text, unit, base: TimeBase::Now }
    }

    /// Consumes an expiration option and its argument. `old` is the option parsed earlier, if any. Repeating
    /// the same option is allowed, but a different one is a syntax error.
    pub(crate) fn take(
        cursor: &mut ArgCursor<'a>,
        old: Option<ExpireArg<'a>>,
    ) -> Result<ExpireArg<'a>, CmdError> {
        let arg = cursor.take()?;
        let found = TIME_OPTIONS.iter().find(|(name, ..)| is_keyword(arg, name));
        let &(_, unit, base) = found.ok_or(error::SYNTAX)?;
        if old.is_some_and(|time| time.unit != unit || time.base != base) {
            return Err(error::SYNTAX);
        }
        Ok(ExpireArg { text: cursor.take()?, unit, base })
    }

    /// Returns true for PXAT, which can be propagated unchanged.
    pub(crate) fn is_pxat(&self) -> bool {
        self.unit == MILLISECONDS && self.base == TimeBase::Epoch
    }

    /// Returns the expire time as Unix time in ms. `name` is the command name for the error message.
    pub(crate) fn expire_time_ms(&self, now_ms: i64, name: &str) -> Result<i64, CmdError> {
        let n = int(self.text)?;
        let base_ms = if self.base == TimeBase::Now { now_ms } else { 0 };
        let at = n.checked_mul(self.unit).and_then(|ms| ms.checked_add(base_ms)).filter(|_| n > 0);
        at.ok_or_else(|| invalid_expire(name))
    }
}

impl<'a> SetOptions<'a> {
    /// Parses the options from argument `first` on. An option may be repeated, but conflicting options are a
    /// syntax error.
    pub(crate) fn parse(
        args: Args<'a>,
        first: usize,
        command: SetCommand,
    ) -> Result<SetOptions<'a>, CmdError> {
        let mut options = SetOptions {
            condition: SetCondition::Always,
            get: false,
            keep_ttl: false,
            persist: false,
            time: None,
        };
        let is_set = command != SetCommand::Getex;
        let mut cursor = ArgCursor::new(args, first);
        while !cursor.is_done() {
            if is_set && options.accepts_condition(SetCondition::IfAbsent) && cursor.take_keyword("nx") {
                options.condition = SetCondition::IfAbsent;
            } else if is_set
                && options.accepts_condition(SetCondition::IfPresent)
                && cursor.take_keyword("xx")
            {
                options.condition = SetCondition::IfPresent;
            } else if command == SetCommand::Set && cursor.take_keyword("get") {
                options.get = true;
            } else if is_set && options.time.is_none() && cursor.take_keyword("keepttl") {
                options.keep_ttl = true;
            } else if !is_set && options.time.is_none() && cursor.take_keyword("persist") {
                options.persist = true;
            } else if command == SetCommand::Set
                && cursor.peek().is_some_and(ValueCondition::is_condition_keyword)
            {
                if options.condition != SetCondition::Always {
                    return Err(error::SYNTAX);
                }
                options.condition = SetCondition::If(ValueCondition::take(&mut cursor)?);
            } else {
                let time = ExpireArg::take(&mut cursor, options.time)?;
                if options.keep_ttl || options.persist {
                    return Err(error::SYNTAX);
                }
                options.time = Some(time);
            }
        }
        Ok(options)
    }

    fn accepts_condition(&self, condition: SetCondition<'_>) -> bool {
        self.condition == SetCondition::Always || self.condition == condition
    }

    /// Returns true if the command uses an option that was added in Redis 8.
    pub(crate) fn needs_redis_8(&self) -> bool {
        matches!(self.condition, SetCondition::If(_))
    }

    /// Returns the requested expire time as Unix time in ms.
    pub(crate) fn expire_time_ms(&self, ctx: &Ctx<'_>) -> Result<Option<i64>, CmdError> {
        self.time.map(|time| time.expire_time_ms(ctx.now_ms(), ctx.name)).transpose()
    }

    /// Returns how the command changes the TTL of the key.
    pub(crate) fn ttl(&self, ctx: &Ctx<'_>) -> Result<TtlUpdate, CmdError> {
        Ok(match self.expire_time_ms(ctx)? {
            Some(at) => TtlUpdate::At(at),
            None if self.keep_ttl => TtlUpdate::Keep,
            None => TtlUpdate::Clear,
        })
    }
}

// ---- propagation ----

/// Builds a SET whose value is appended by `push_value`. The expire time is absolute, because a relative one
/// would shift on replay.
pub(crate) fn set_command(key: &[u8], push_value: impl FnOnce(&mut OwnedArgs), ttl: TtlUpdate) -> OwnedArgs {
    let mut argv = OwnedArgs::from_slices(&[b"SET", key]);
    push_value(&mut argv);
    match ttl {
        TtlUpdate::Clear => {}
        TtlUpdate::Keep => argv.push(b"KEEPTTL"),
        TtlUpdate::At(at_ms) => {
            argv.push(b"PXAT");
            argv.push(itoa::Buffer::new().format(at_ms).as_bytes());
        }
    }
    argv
}

/// Propagates the command as a SET of the argument at index `value`.
pub(crate) fn propagate_set(ctx: &mut Ctx<'_>, key: &[u8], value: usize, ttl: TtlUpdate) {
    if ctx.is_propagating() {
        let command = set_command(key, |argv| argv.push_from(&ctx.args, value), ttl);
        ctx.propagate = Propagate::As(vec![command]);
    }
}
