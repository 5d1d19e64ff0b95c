//! The IFEQ, IFNE, IFDEQ and IFDNE conditions of SET and DELEX. IFDEQ and IFDNE compare a digest (an XXH3
//! hash) of the value instead of the value itself.

use aikv_db::command::args::{ArgCursor, is_keyword};
use aikv_db::command::error::{self, CmdError};
use aikv_db::value::Entry;
use aikv_db::value::string::{self, Digits};
use xxhash_rust::xxh3::xxh3_64;

/// The comparison that a condition performs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CompareOp {
    Equal,
    Different,
    SameDigest,
    OtherDigest,
}

const KEYWORDS: &[(&str, CompareOp)] = &[
    ("ifeq", CompareOp::Equal),
    ("ifne", CompareOp::Different),
    ("ifdeq", CompareOp::SameDigest),
    ("ifdne", CompareOp::OtherDigest),
];

/// A condition on the current value of a string, such as `IFEQ value`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ValueCondition<'a> {
    op: CompareOp,
    operand: &'a [u8],
}

/// Length of a digest in hexadecimal digits.
const DIGEST_LEN: usize = 16;
const BAD_DIGEST: CmdError = CmdError::new("ERR must be exactly 16 hexadecimal characters");

impl<'a> ValueCondition<'a> {
    /// Returns the condition `IFEQ value`.
    pub(crate) fn equal_to(value: &'a [u8]) -> Self {
        ValueCondition { op: CompareOp::Equal, operand: value }
    }

    /// Returns true if the argument is IFEQ, IFNE, IFDEQ or IFDNE.
    pub(crate) fn is_condition_keyword(arg: &[u8]) -> bool {
        KEYWORDS.iter().any(|(name, _)| is_keyword(arg, name))
    }

    /// Consumes a condition keyword and its operand.
    pub(crate) fn take(cursor: &mut ArgCursor<'a>) -> Result<ValueCondition<'a>, CmdError> {
        let arg = cursor.take()?;
        let (_, op) = *KEYWORDS.iter().find(|(name, _)| is_keyword(arg, name)).ok_or(error::SYNTAX)?;
        Ok(ValueCondition { op, operand: cursor.take()? })
    }

    /// Returns true if a missing key meets the condition.
    pub(crate) fn allows_missing(self) -> bool {
        matches!(self.op, CompareOp::Different | CompareOp::OtherDigest)
    }

    /// Returns true if the string meets the condition. Fails if a digest operand has the wrong length.
    pub(crate) fn is_met(self, entry: &Entry) -> Result<bool, CmdError> {
        let mut digits = Digits::default();
        let bytes = string::bytes(entry, &mut digits);
        let same = match self.op {
            CompareOp::Equal | CompareOp::Different => bytes == self.operand,
            _ if self.operand.len() != DIGEST_LEN => return Err(BAD_DIGEST),
            _ => digest_of(bytes).as_bytes().eq_ignore_ascii_case(self.operand),
        };
        Ok(same != self.allows_missing())
    }
}

pub(super) fn digest_of(bytes: &[u8]) -> String {
    format!("{:0DIGEST_LEN$x}", xxh3_64(bytes))
}
