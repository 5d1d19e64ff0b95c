//! A cursor over command arguments that reports errors in the words of the Redis query engine.

use super::{AggregateError, ArgumentProblem};
use crate::query::lossy;
use aikv_sys::util::num::parse_f64;

/// The unread arguments. The `option` parameter of a method is the name of the option being parsed, for use
/// in error messages.
#[derive(Clone, Copy, Debug)]
pub struct Arguments<'a> {
    rest: &'a [&'a [u8]],
}

impl<'a> Arguments<'a> {
    pub fn new(args: &'a [&'a [u8]]) -> Arguments<'a> {
        Arguments { rest: args }
    }

    pub fn rest(&self) -> &'a [&'a [u8]] {
        self.rest
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Consumes the next argument if it is `keyword`, ignoring case.
    pub fn eat(&mut self, keyword: &str) -> bool {
        let is_match = self.rest.first().is_some_and(|arg| arg.eq_ignore_ascii_case(keyword.as_bytes()));
        self.rest = &self.rest[usize::from(is_match)..];
        is_match
    }

    pub(super) fn pop(&mut self) -> Option<&'a [u8]> {
        self.rest.split_off_first().copied()
    }

    pub(super) fn bytes(&mut self, option: &'static str) -> Result<&'a [u8], AggregateError> {
        self.pop().ok_or(bad(option, ArgumentProblem::Missing))
    }

    pub(super) fn text(&mut self, option: &'static str) -> Result<String, AggregateError> {
        self.bytes(option).map(lossy)
    }

    /// Consumes the name of a property, with or without a leading `@`.
    pub(super) fn property(&mut self, option: &'static str) -> Result<String, AggregateError> {
        self.bytes(option).map(property_name)
    }

    /// Consumes a finite number that is not negative.
    pub(super) fn number(&mut self, option: &'static str) -> Result<f64, AggregateError> {
        let number = parse_f64(self.bytes(option)?).ok_or(bad(option, ArgumentProblem::WrongType))?;
        if number >= 0.0 && number.is_finite() {
            Ok(number)
        } else {
            Err(bad(option, ArgumentProblem::OutOfRange))
        }
    }

    /// Consumes a whole number. The form `1000.0` is accepted, because some clients send it.
    pub(super) fn count(&mut self, option: &'static str) -> Result<usize, AggregateError> {
        let number = self.number(option)?;
        if number.fract() == 0.0 { Ok(number as usize) } else { Err(bad(option, ArgumentProblem::WrongType)) }
    }

    /// # Errors
    /// Fails unless the next argument is a whole number above zero.
    pub fn positive_count(&mut self, option: &'static str) -> Result<usize, AggregateError> {
        Some(self.count(option)?).filter(|count| *count > 0).ok_or(bad(option, ArgumentProblem::OutOfRange))
    }

    /// Consumes a count and that many arguments.
    pub(super) fn list(&mut self, option: &'static str) -> Result<Arguments<'a>, AggregateError> {
        let count = self.count(option)?;
        self.rest.split_off(..count).map(Arguments::new).ok_or(bad(option, ArgumentProblem::Missing))
    }

    /// Returns the error for an unexpected next argument.
    pub(super) fn unknown(&self, option: &'static str) -> AggregateError {
        AggregateError::UnknownArgument {
            argument: lossy(self.rest.first().copied().unwrap_or_default()),
            option,
        }
    }
}

pub(super) fn property_name(arg: &[u8]) -> String {
    lossy(arg.strip_prefix(b"@").unwrap_or(arg))
}

fn bad(option: &'static str, problem: ArgumentProblem) -> AggregateError {
    AggregateError::BadArguments { option, problem }
}
