//! INCREX: a counter with bounds and a TTL, intended for rate limiting. The command is propagated as a SET of
//! the result.

use super::incr::{INCRBY_EVENT, INCRBYFLOAT_EVENT};
use super::options::{ExpireArg, set_command};
use super::{STRING, UPDATES_KEY};
use aikv_collections::entry::NewPayload;
use aikv_db::command::args::{ArgCursor, int};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, Spec, WRITE_DENYOOM};
use aikv_db::command::{Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::keyspace::TtlUpdate;
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::value::string::{self, Digits};
use aikv_db::value::{Entry, ValueType};
use aikv_sys::util::num::LongDouble;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[(
    Spec {
        name: "increx",
        arity: -2,
        flags: WRITE_DENYOOM.with(Flags::FAST),
        keys: UPDATES_KEY,
        since: "8.8.0",
        summary: "Increments the number at a key within optional bounds and sets its time to live.",
        usage: "key [BYINT increment | BYFLOAT increment] [LBOUND lowerbound] [UBOUND upperbound] [SATURATE] \
                [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | \
                PERSIST] [ENX] [NX | XX]",
        history: &[("valkey 9.2.0", "Added the `NX` and `XX` options.")],
        ..STRING
    },
    increx,
)];

const EXPIRE: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "expire");
const PERSIST: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "persist");

const ENX_WITHOUT_TTL: CmdError = CmdError::new("ERR ENX flag requires an expiration");
const INVERTED_BOUNDS: CmdError = CmdError::new("ERR LBOUND can't be greater than UBOUND");
const INFINITE_VALUE: CmdError = CmdError::new("ERR value cannot be Infinity");
const INFINITE_INCREMENT: CmdError = CmdError::new("ERR BYFLOAT increment cannot be Infinity");
const APPLIED_OVERFLOW: CmdError = CmdError::new("ERR applied increment would overflow");
const INFINITE_SUM: CmdError = CmdError::new("ERR increment would produce Infinity");

/// The increment argument. `Int(None)` is the default increment of 1.
#[derive(Clone, Copy)]
enum IncrementArg<'a> {
    Int(Option<&'a [u8]>),
    Float(&'a [u8]),
}

struct IncrexOptions<'a> {
    by: IncrementArg<'a>,
    low: Option<&'a [u8]>,
    high: Option<&'a [u8]>,
    saturate: bool,
    time: Option<ExpireArg<'a>>,
    persist: bool,
    /// The ENX option: set the TTL only if the key has none.
    only_if_no_ttl: bool,
    /// `Some(true)` for XX, and `Some(false)` for NX.
    must_exist: Option<bool>,
}

impl<'a> IncrexOptions<'a> {
    fn parse(ctx: &Ctx<'a>) -> Result<IncrexOptions<'a>, CmdError> {
        let mut options = IncrexOptions {
            by: IncrementArg::Int(None),
            low: None,
            high: None,
            saturate: false,
            time: None,
            persist: false,
            only_if_no_ttl: false,
            must_exist: None,
        };
        let mut cursor = ArgCursor::new(ctx.args, 2);
        while !cursor.is_done() {
            // Unlike in SET, a repeated option is a syntax error.
            let lacks_increment = matches!(options.by, IncrementArg::Int(None));
            if lacks_increment && cursor.take_keyword("byint") {
                options.by = IncrementArg::Int(Some(cursor.take()?));
            } else if lacks_increment && cursor.take_keyword("byfloat") {
                options.by = IncrementArg::Float(cursor.take()?);
            } else if options.low.is_none() && cursor.take_keyword("lbound") {
                options.low = Some(cursor.take()?);
            } else if options.high.is_none() && cursor.take_keyword("ubound") {
                options.high = Some(cursor.take()?);
            } else if !options.saturate && cursor.take_keyword("saturate") {
                options.saturate = true;
            } else if !options.only_if_no_ttl && cursor.take_keyword("enx") {
                options.only_if_no_ttl = true;
            } else if !options.persist && cursor.take_keyword("persist") {
                options.persist = true;
            } else if options.must_exist.is_none() && cursor.take_keyword("nx") {
                options.must_exist = Some(false);
            } else if options.must_exist.is_none() && cursor.take_keyword("xx") {
                options.must_exist = Some(true);
            } else if options.time.is_none() {
                options.time = Some(ExpireArg::take(&mut cursor, None)?);
            } else {
                return Err(error::SYNTAX);
            }
        }
        match options.persist {
            true if options.only_if_no_ttl || options.time.is_some() => Err(error::SYNTAX),
            false if options.only_if_no_ttl && options.time.is_none() => Err(ENX_WITHOUT_TTL),
            _ => Ok(options),
        }
    }

    /// Returns true if NX or XX prevents the increment.
    fn declines(&self, entry: Option<&Entry>) -> bool {
        self.must_exist == Some(entry.is_none())
    }
}

/// The result of an increment.
struct IncrResult {
    /// The new value, or `None` if it would be out of bounds, or if NX or XX prevents it.
    stored: Option<Number>,
    /// The reply: the resulting value and the increment that was applied.
    reply: [Number; 2],
}

#[derive(Clone)]
enum Number {
    Int(i64),
    Text(Vec<u8>),
}

fn increx(ctx: &mut Ctx<'_>) -> CmdResult {
    let options = IncrexOptions::parse(ctx)?;
    let at = options.time.map(|time| time.expire_time_ms(ctx.now_ms(), ctx.name)).transpose()?;
    let (db, key) = (ctx.db, ctx.key(1));
    let (sum, had_expiry) = {
        let mut increment = match options.by {
            IncrementArg::Int(by) => Increment::Int(IntIncrement::parse(by, &options)?),
            IncrementArg::Float(by) => Increment::Float(FloatIncrement::parse(by, &options)?),
        };
        let entry = check_type(ctx.ks.write(db, key), ValueType::String)?;
        let had_expiry = entry.as_ref().is_some_and(|entry| entry.expiry().is_some());
        (increment.sum(entry.as_deref(), &options)?, had_expiry)
    };
    ctx.reply.array(2);
    for number in &sum.reply {
        match number {
            Number::Int(n) => ctx.reply.int(*n),
            Number::Text(text) => ctx.reply.number_text(text),
        }
    }
    let Some(stored) = sum.stored else { return Ok(Outcome::Done) };
    let ttl = match at {
        Some(at) if !(options.only_if_no_ttl && had_expiry) => TtlUpdate::At(at),
        _ if options.persist => TtlUpdate::Clear,
        _ => TtlUpdate::Keep,
    };
    if matches!(ttl, TtlUpdate::At(at) if ctx.ks.should_expire_now(at)) {
        ctx.ks.stats.expired += 1;
        super::delete_as_expired(ctx, key);
        return Ok(Outcome::Done);
    }
    let (payload, event) = match &stored {
        Number::Int(n) => (NewPayload::Int(*n), INCRBY_EVENT),
        Number::Text(text) => (string::text_payload(text), INCRBYFLOAT_EVENT),
    };
    ctx.ks.update(db, key, ValueType::String, payload, ttl);
    ctx.ks.record_write(db, key.bytes, event);
    match ttl {
        TtlUpdate::At(_) => ctx.ks.record_event(db, key.bytes, EXPIRE),
        TtlUpdate::Clear if had_expiry => ctx.ks.record_event(db, key.bytes, PERSIST),
        TtlUpdate::Keep | TtlUpdate::Clear => {}
    }
    if ctx.is_propagating() {
        let push = |argv: &mut aikv_db::resp::OwnedArgs| match &stored {
            Number::Int(n) => argv.push(itoa::Buffer::new().format(*n).as_bytes()),
            Number::Text(text) => argv.push(text),
        };
        ctx.propagate = Propagate::As(vec![set_command(key.bytes, push, ttl)]);
    }
    Ok(Outcome::Done)
}

/// An increment with its parsed operand and bounds.
enum Increment {
    Int(IntIncrement),
    Float(FloatIncrement),
}

impl Increment {
    fn sum(&mut self, entry: Option<&Entry>, options: &IncrexOptions<'_>) -> Result<IncrResult, CmdError> {
        match self {
            Increment::Int(ints) => ints.sum(entry, options),
            Increment::Float(floats) => floats.sum(entry, options),
        }
    }
}

struct IntIncrement {
    by: i64,
    low: i64,
    high: i64,
}

impl IntIncrement {
    fn parse(by: Option<&[u8]>, options: &IncrexOptions<'_>) -> Result<IntIncrement, CmdError> {
        let read = |name: &str, text: Option<&[u8]>, missing| {
            text.map_or(Ok(missing), int)
                .map_err(|_| CmdError::text(format!("ERR {name} is not an integer or out of range")))
        };
        let by = read("Increment", by, 1)?;
        let (low, high) = (read("LBOUND", options.low, i64::MIN)?, read("UBOUND", options.high, i64::MAX)?);
        if low > high { Err(INVERTED_BOUNDS) } else { Ok(IntIncrement { by, low, high }) }
    }

    fn sum(&self, entry: Option<&Entry>, options: &IncrexOptions<'_>) -> Result<IncrResult, CmdError> {
        let old = entry.map_or(Some(0), string::as_int).ok_or(error::NOT_INTEGER)?;
        let sum = i128::from(old) + i128::from(self.by);
        let new = sum.clamp(self.low.into(), self.high.into()) as i64;
        if options.declines(entry) || (!options.saturate && i128::from(new) != sum) {
            return Ok(IncrResult { stored: None, reply: [Number::Int(old), Number::Int(0)] });
        }
        let added = new.checked_sub(old).ok_or(APPLIED_OVERFLOW)?;
        Ok(IncrResult { stored: Some(Number::Int(new)), reply: [Number::Int(new), Number::Int(added)] })
    }
}

struct FloatIncrement {
    by: LongDouble,
    low: Option<LongDouble>,
    high: Option<LongDouble>,
}

fn float(name: &str, text: &[u8]) -> Result<LongDouble, CmdError> {
    LongDouble::parse(text).ok_or_else(|| CmdError::text(format!("ERR {name} is not a valid float")))
}

impl FloatIncrement {
    fn parse(by: &[u8], options: &IncrexOptions<'_>) -> Result<FloatIncrement, CmdError> {
        let floats = FloatIncrement {
            by: float("Increment", by)?,
            low: options.low.map(|text| float("LBOUND", text)).transpose()?,
            high: options.high.map(|text| float("UBOUND", text)).transpose()?,
        };
        if floats.by.is_nan_or_inf() {
            return Err(INFINITE_INCREMENT);
        }
        match (&floats.low, &floats.high) {
            (Some(low), Some(high)) if high.is_less(low) => Err(INVERTED_BOUNDS),
            _ => Ok(floats),
        }
    }

    fn sum(&self, entry: Option<&Entry>, options: &IncrexOptions<'_>) -> Result<IncrResult, CmdError> {
        let mut digits = Digits::default();
        let old = float("value", entry.map_or(b"0", |entry| string::bytes(entry, &mut digits)))?;
        if old.is_nan_or_inf() {
            return Err(INFINITE_VALUE);
        }
        let sum = old.add(self.by);
        let bound = match (&self.low, &self.high) {
            (Some(low), _) if sum.is_less(low) => Some(*low),
            (_, Some(high)) if high.is_less(&sum) => Some(*high),
            _ => None,
        };
        let text = |number: LongDouble| Number::Text(number.to_string_human());
        if options.declines(entry) || (!options.saturate && (bound.is_some() || sum.is_nan_or_inf())) {
            return Ok(IncrResult { stored: None, reply: [text(old), Number::Text(b"0".to_vec())] });
        }
        let new = bound.unwrap_or(sum);
        if new.is_nan_or_inf() {
            return Err(INFINITE_SUM);
        }
        Ok(IncrResult { stored: Some(text(new)), reply: [text(new), text(new.subtract(old))] })
    }
}
