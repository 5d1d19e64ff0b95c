//! The argument cursor of all FT.* commands. Its errors use the words of the Redis query engine.

use crate::query::lossy;
use aikv_sys::util::num::{parse_f64, parse_i64};
use std::borrow::Cow;
use std::fmt::Display;

/// The reason why the arguments of a command are invalid. `Display` writes the error reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArgError {
    /// The value of the named option is missing or invalid.
    #[error("SEARCH_PARSE_ARGS Bad arguments for {0}: {1}")]
    BadValue(String, Problem),
    /// A malformed option that has its own error message.
    #[error("SEARCH_PARSE_ARGS {0}")]
    Malformed(&'static str),
    /// Like `Malformed`, with a message that quotes an argument or a limit.
    #[error("SEARCH_PARSE_ARGS {0}")]
    Invalid(String),
    /// An error with another code than `SEARCH_PARSE_ARGS`.
    #[error("{code} {1}", code = .0.name())]
    Coded(Code, String),
}

keyword_enum! {
    /// The code of an [`ArgError::Coded`].
    pub enum Code {
        Attribute = "SEARCH_ATTR_BAD",
        Definition = "SEARCH_ADD_ARGS",
        Duplicate = "SEARCH_PARAM_DUP",
        Limit = "SEARCH_LIMIT_OVER",
        Path = "SEARCH_PATH_BAD",
        Query = "SEARCH_QUERY_BAD",
        Syntax = "SEARCH_SYNTAX",
        Unrecognized = "SEARCH_ARG_UNRECOGNIZED",
    }
}

impl Code {
    /// Returns the error with this code and `message`.
    pub fn error(self, message: impl Into<String>) -> ArgError {
        ArgError::Coded(self, message.into())
    }
}

/// The reason why the value of an option is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The arguments end before the value.
    #[error("Expected an argument, but none provided")]
    Missing,
    /// The value is not a number of the required kind.
    #[error("Could not convert argument to expected type")]
    WrongType,
    /// The number is too small or too large for the option.
    #[error("Value is outside acceptable bounds")]
    OutOfRange,
    /// The value is none of the option's keywords.
    #[error("Unknown argument")]
    Unknown,
}

impl Problem {
    /// Returns the error for the client.
    pub fn for_option(self, option: impl Display) -> ArgError {
        ArgError::BadValue(option.to_string(), self)
    }
}

/// The unread arguments. The `option` parameter of a method is the name of the option being parsed, for use
/// in error messages.
#[derive(Clone, Copy, Debug)]
pub struct Arguments<'a> {
    rest: &'a [&'a [u8]],
    /// The number of read and unread arguments.
    total: usize,
}

impl<'a> Arguments<'a> {
    /// Creates a cursor before the first of `args`. Positions in error messages count from there.
    pub fn new(args: &'a [&'a [u8]]) -> Arguments<'a> {
        Arguments { rest: args, total: args.len() }
    }

    /// Returns the unread arguments.
    pub fn rest(&self) -> &'a [&'a [u8]] {
        self.rest
    }

    /// Returns copies of the unread arguments.
    pub fn to_vec(self) -> Vec<Vec<u8>> {
        self.rest.iter().map(|arg| arg.to_vec()).collect()
    }

    /// Returns true if all arguments have been consumed.
    pub fn is_done(&self) -> bool {
        self.rest.is_empty()
    }

    /// Consumes the next argument, if there is one.
    pub fn take(&mut self) -> Option<&'a [u8]> {
        self.rest.split_off_first().copied()
    }

    /// Consumes the next argument if it is `keyword`, ignoring case.
    #[inline(always)]
    pub fn take_keyword(&mut self, keyword: &str) -> bool {
        self.rest.first().is_some_and(|arg| arg.eq_ignore_ascii_case(keyword.as_bytes()))
            && self.take().is_some()
    }

    /// Consumes the next argument if it is one of `keywords`, and returns that keyword.
    pub fn take_one_of(&mut self, keywords: &[&'static str]) -> Option<&'static str> {
        keywords.iter().copied().find(|keyword| self.take_keyword(keyword))
    }

    /// Consumes `count` arguments. If there are fewer, consumes them all and returns `None`.
    pub fn take_many(&mut self, count: usize) -> Option<&'a [&'a [u8]]> {
        self.rest.split_off(..count.min(self.rest.len())).filter(|taken| taken.len() == count)
    }

    /// Consumes the value of an option.
    ///
    /// # Errors
    /// Fails if no argument is left.
    pub fn value(&mut self, option: &str) -> Result<&'a [u8], ArgError> {
        self.parse(option, Ok)
    }

    /// Consumes the value of an option and converts it with `parse`.
    ///
    /// # Errors
    /// Fails if no argument is left or `parse` rejects it.
    pub fn parse<T>(
        &mut self,
        option: &str,
        parse: impl FnOnce(&'a [u8]) -> Result<T, Problem>,
    ) -> Result<T, ArgError> {
        self.take().ok_or(Problem::Missing).and_then(parse).map_err(|problem| problem.for_option(option))
    }

    pub(crate) fn text(&mut self, option: &str) -> Result<String, ArgError> {
        self.value(option).map(lossy)
    }

    /// Consumes a finite number that is not negative.
    pub(crate) fn non_negative(&mut self, option: &str) -> Result<f64, ArgError> {
        self.parse(option, |arg| match parse_f64(arg).ok_or(Problem::WrongType)? {
            number if number >= 0.0 && number.is_finite() => Ok(number),
            _ => Err(Problem::OutOfRange),
        })
    }

    /// Consumes an integer that is at least `min`.
    ///
    /// # Errors
    /// Fails if no argument is left or [`parse_count`] rejects it.
    pub fn count(&mut self, option: &str, min: usize) -> Result<usize, ArgError> {
        self.parse(option, |arg| parse_count(arg, min))
    }

    /// Consumes a count and that many arguments.
    ///
    /// # Errors
    /// Fails if the count is invalid or too few arguments follow.
    pub fn list(&mut self, option: &str) -> Result<Arguments<'a>, ArgError> {
        let count = self.count(option, 0)?;
        self.take_many(count).map(Arguments::new).ok_or_else(|| Problem::Missing.for_option(option))
    }

    /// Returns the error for an unexpected next argument.
    pub(crate) fn unknown(mut self, option: &str) -> ArgError {
        Code::Unrecognized
            .error(format!("Unknown argument `{}` in {option}", lossy(self.take().unwrap_or_default())))
    }

    /// Returns the error for a next argument that is not an option of the command.
    pub fn unknown_option(mut self) -> ArgError {
        let (position, option) = (self.total - self.rest.len(), quoted(self.take().unwrap_or_default()));
        Code::Unrecognized.error(format!("Unknown argument `{option}` at position {position} for <main>"))
    }
}

/// Parses an integer that is at least `min`. As in Redis, forms such as `1000.0` and `1e3` are accepted,
/// because some clients send them.
///
/// # Errors
/// Returns `WrongType` unless `arg` is a whole number that fits in an `i64`, and `OutOfRange` below `min`.
pub fn parse_count(arg: &[u8], min: usize) -> Result<usize, Problem> {
    let is_integer = |number: &f64| number.fract() == 0.0 && number.abs() < i64::MAX as f64;
    let number = parse_i64(arg).or_else(|| parse_f64(arg).filter(is_integer).map(|number| number as i64));
    let count = usize::try_from(number.ok_or(Problem::WrongType)?);
    count.ok().filter(|count| *count >= min).ok_or(Problem::OutOfRange)
}

/// Parses a floating-point number.
///
/// # Errors
/// Returns `WrongType` unless `arg` is a finite number.
pub fn parse_number(arg: &[u8]) -> Result<f64, Problem> {
    parse_f64(arg).filter(|number| number.is_finite()).ok_or(Problem::WrongType)
}

/// Returns client input for an error message, shortened if it is long.
pub fn quoted(bytes: &[u8]) -> Cow<'_, str> {
    const MAX_BYTES: usize = 256;
    String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_BYTES)])
}
