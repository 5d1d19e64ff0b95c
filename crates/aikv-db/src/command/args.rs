//! Argument parsing. Provides number parsers that return the error texts of Redis, and a cursor for reading a
//! command's options.

use super::error::{self, CmdError};
use crate::resp::Args;
use aikv_sys::util::num;

/// Parses an integer argument.
///
/// # Errors
/// Fails unless the text is a 64-bit integer in canonical form.
#[inline]
pub fn int(bytes: &[u8]) -> Result<i64, CmdError> {
    num::parse_i64(bytes).ok_or(error::NOT_INTEGER)
}

/// Parses an integer argument and returns `error` if it is outside `min..=max`.
///
/// # Errors
/// Text that is not an integer fails as in [`int`], and not with `error`.
pub fn int_in(bytes: &[u8], min: i64, max: i64, error: CmdError) -> Result<i64, CmdError> {
    let n = int(bytes)?;
    if (min..=max).contains(&n) { Ok(n) } else { Err(error) }
}

/// Parses a non-negative integer argument and returns `error` for any other input.
///
/// # Errors
/// Unlike [`int_in`], fails with `error` even if the text is not an integer.
pub fn non_negative(bytes: &[u8], error: CmdError) -> Result<usize, CmdError> {
    num::parse_i64(bytes).and_then(|n| usize::try_from(n).ok()).ok_or(error)
}

/// Parses an integer argument that must fit in 32 bits.
///
/// # Errors
/// Fails as [`int`] does, or with a message that gives the 32-bit range.
pub fn int32(bytes: &[u8]) -> Result<i32, CmdError> {
    i32::try_from(int(bytes)?).map_err(|_| error::NOT_INT32)
}

/// Parses a database index, which must be less than `databases`.
///
/// # Errors
/// Fails as [`int32`] does, or if there is no such database.
pub fn db_index(bytes: &[u8], databases: usize) -> Result<usize, CmdError> {
    let index = usize::try_from(int32(bytes)?).map_err(|_| error::DB_OUT_OF_RANGE)?;
    if index < databases { Ok(index) } else { Err(error::DB_OUT_OF_RANGE) }
}

/// Parses a floating-point argument.
///
/// # Errors
/// Fails for NaN and for text that is not a number. Infinity is accepted.
pub fn float(bytes: &[u8]) -> Result<f64, CmdError> {
    num::parse_f64(bytes).ok_or(error::NOT_FLOAT)
}

/// Returns true if the argument equals the keyword, ignoring ASCII case.
#[inline]
pub fn is_keyword(bytes: &[u8], keyword: &str) -> bool {
    bytes.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Parses a blocking timeout in (possibly fractional) seconds and returns milliseconds. 0 means no timeout.
///
/// # Errors
/// Fails if the timeout is not a number, is negative, or overflows when added to `now_ms`.
pub fn timeout_ms(bytes: &[u8], now_ms: i64) -> Result<i64, CmdError> {
    let seconds = num::parse_f64(bytes).ok_or(error::TIMEOUT_NOT_FLOAT)?;
    // Rounding up turns a negative timeout of less than one millisecond into zero. The cast saturates.
    check_timeout((seconds * 1000.0).ceil() as i64, now_ms)
}

/// Parses a blocking timeout that is given in whole milliseconds. 0 means no timeout.
///
/// # Errors
/// Fails if the timeout is not an integer, is negative, or overflows when added to `now_ms`.
pub fn timeout_in_ms(bytes: &[u8], now_ms: i64) -> Result<i64, CmdError> {
    const NOT_INTEGER: CmdError = CmdError::new("ERR timeout is not an integer or out of range");
    check_timeout(num::parse_i64(bytes).ok_or(NOT_INTEGER)?, now_ms)
}

/// As in Redis, a timeout is in range if its deadline, as Unix time in ms, fits in an `i64`.
fn check_timeout(ms: i64, now_ms: i64) -> Result<i64, CmdError> {
    if ms < 0 {
        return Err(error::TIMEOUT_NEGATIVE);
    }
    now_ms.checked_add(ms).map(|_| ms).ok_or(error::TIMEOUT_OUT_OF_RANGE)
}

/// A cursor that consumes the arguments of a command from left to right.
pub struct ArgCursor<'a> {
    args: Args<'a>,
    pos: usize,
}

impl<'a> ArgCursor<'a> {
    /// Creates a cursor whose next argument has the given index.
    pub fn new(args: Args<'a>, pos: usize) -> Self {
        ArgCursor { args, pos }
    }

    /// Returns true if all arguments have been consumed.
    pub fn is_done(&self) -> bool {
        self.pos >= self.args.len()
    }

    /// Returns the number of unread arguments.
    pub fn remaining(&self) -> usize {
        self.args.len().saturating_sub(self.pos)
    }

    /// Returns the index of the next argument.
    pub fn index(&self) -> usize {
        self.pos
    }

    /// Returns the next argument without consuming it.
    pub fn peek(&self) -> Option<&'a [u8]> {
        self.args.try_get(self.pos)
    }

    /// Consumes the next argument.
    ///
    /// # Errors
    /// A missing argument is a syntax error.
    pub fn take(&mut self) -> Result<&'a [u8], CmdError> {
        let bytes = self.args.try_get(self.pos).ok_or(error::SYNTAX)?;
        self.pos += 1;
        Ok(bytes)
    }

    /// Consumes the next argument if it equals the keyword, and returns whether it did.
    pub fn take_keyword(&mut self, keyword: &str) -> bool {
        let matched = self.peek().is_some_and(|bytes| is_keyword(bytes, keyword));
        self.pos += usize::from(matched);
        matched
    }

    /// Consumes the next argument as an integer.
    ///
    /// # Errors
    /// A missing argument is a syntax error.
    pub fn int(&mut self) -> Result<i64, CmdError> {
        int(self.take()?)
    }
}

/// Maximum number of elements that HRANDFIELD, SRANDMEMBER or ZRANDMEMBER returns for a negative count.
/// Clients cannot read longer arrays.
const MAX_REPEATED_PICKS: u64 = u32::MAX as u64;

/// Parses the count of HRANDFIELD, SRANDMEMBER or ZRANDMEMBER.
///
/// # Errors
/// Rejects `i64::MIN`, which cannot be negated.
pub fn parse_random_count(bytes: &[u8]) -> Result<i64, CmdError> {
    match int(bytes)? {
        i64::MIN => Err(RANDOM_COUNT),
        count => Ok(count),
    }
}

const RANDOM_COUNT: CmdError = CmdError::new(
    "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
);

/// The cost of picking one random element, in steps of the request budget.
pub const PICK_STEPS: usize = 2;

/// Returns the number of elements to pick for a negative count, which allows duplicates.
///
/// # Errors
/// Fails if the reply would be longer than clients can read.
pub fn repeated_count(count: i64) -> Result<usize, CmdError> {
    let picks = count.unsigned_abs();
    if picks > MAX_REPEATED_PICKS { Err(error::OUT_OF_RANGE) } else { Ok(picks as usize) }
}
