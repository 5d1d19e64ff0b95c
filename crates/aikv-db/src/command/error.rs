//! Error replies. If Redis has the same error, AiKv uses the exact text of Redis.
//!
//! A handler returns a [`CmdError`] with `?`. The server then discards any partial reply and writes the
//! error.

use crate::budget::Exceeded;
use crate::resp::Args;
use crate::search::SearchError;
use crate::value::hyperloglog::CorruptHll;
use crate::value::json::JsonError;
use crate::value::sketch::t_digest::Overflow;
use aikv_config::ClusterVersion;
use aikv_search::args::ArgError;

/// An error reply: the code and the message, without the leading `-`.
#[derive(Clone, Debug)]
pub struct CmdError(ErrorText);

/// The text of an error. `Counted` marks an error that the error statistics already include. `Counted` is a
/// variant and not a `bool` field, so that the type consists of full machine words. With a `bool` followed by
/// padding, the CPU stalled on every copy of a command result, which cost 4% of the time of a GET.
#[derive(Clone, Debug)]
enum ErrorText {
    Static(&'static [u8]),
    Owned(Box<[u8]>),
    Counted(Box<[u8]>),
}

impl CmdError {
    /// Creates an error from a static text.
    pub const fn new(text: &'static str) -> Self {
        CmdError(ErrorText::Static(text.as_bytes()))
    }

    /// Creates an error from a text built at run time, which may include bytes sent by the client.
    pub fn text(text: impl Into<Vec<u8>>) -> Self {
        CmdError(ErrorText::Owned(text.into().into()))
    }

    /// Creates an error that is already counted in the error statistics, because a command in a script raised
    /// it.
    pub fn counted(text: impl Into<Vec<u8>>) -> Self {
        CmdError(ErrorText::Counted(text.into().into()))
    }

    /// Returns true if the error statistics already include this error.
    pub fn is_counted(&self) -> bool {
        matches!(self.0, ErrorText::Counted(_))
    }

    /// Returns the full text, starting with the error code.
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            ErrorText::Static(text) => text,
            ErrorText::Owned(text) | ErrorText::Counted(text) => text,
        }
    }

    /// Returns the error code, such as `ERR` or `WRONGTYPE`, for INFO errorstats.
    pub fn code(&self) -> &[u8] {
        code_of(self.as_bytes())
    }
}

impl From<Exceeded> for CmdError {
    fn from(limit: Exceeded) -> CmdError {
        CmdError::new(limit.message())
    }
}

impl From<JsonError> for CmdError {
    fn from(error: JsonError) -> CmdError {
        CmdError::text(error.0.into_owned())
    }
}

impl From<CorruptHll> for CmdError {
    fn from(_: CorruptHll) -> CmdError {
        CmdError::new("INVALIDOBJ Corrupted HLL object detected")
    }
}

impl From<SearchError> for CmdError {
    fn from(error: SearchError) -> CmdError {
        CmdError::text(error.to_string())
    }
}

impl From<ArgError> for CmdError {
    fn from(error: ArgError) -> CmdError {
        CmdError::text(error.to_string())
    }
}

impl From<Overflow> for CmdError {
    fn from(_: Overflow) -> CmdError {
        CmdError::new("ERR T-Digest: overflow detected")
    }
}

impl PartialEq for CmdError {
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for CmdError {}

/// Maximum length of an error code. The limit is needed because scripts can raise arbitrary texts.
const MAX_CODE_BYTES: usize = 30;

/// Returns the error code, which is the first word of the text. A text without a code counts as `ERR`.
pub fn code_of(text: &[u8]) -> &[u8] {
    let is_end = |byte: &u8| matches!(byte, b' ' | b'\r' | b'\n');
    match text.iter().take(MAX_CODE_BYTES + 1).position(is_end) {
        Some(end) => &text[..end],
        None => b"ERR",
    }
}

/// The result of a command handler. The caller turns an error into the reply.
pub type CmdResult = Result<super::Outcome, CmdError>;

/// Shorthand for [`CmdError::new`].
const fn e(text: &'static str) -> CmdError {
    CmdError::new(text)
}

/// The key holds a type that the command does not work on.
pub const WRONG_TYPE: CmdError = e("WRONGTYPE Operation against a key holding the wrong kind of value");
/// An unknown or misplaced option.
pub const SYNTAX: CmdError = e("ERR syntax error");
/// An argument or a stored value is not a 64-bit integer.
pub const NOT_INTEGER: CmdError = e("ERR value is not an integer or out of range");
pub(crate) const NOT_INT32: CmdError =
    e("ERR value is out of range, value must between -2147483648 and 2147483647");
/// An argument or a stored value is not a floating-point number.
pub const NOT_FLOAT: CmdError = e("ERR value is not a valid float");
/// A negative number where none is allowed.
pub const OUT_OF_RANGE_POSITIVE: CmdError = e("ERR value is out of range, must be positive");
/// A number is outside the range that the command accepts.
pub const OUT_OF_RANGE: CmdError = e("ERR value is out of range");
/// The command requires an existing key.
pub const NO_SUCH_KEY: CmdError = e("ERR no such key");
/// INCR or DECR would overflow 64 bits.
pub const OVERFLOW: CmdError = e("ERR increment or decrement would overflow");
/// DECRBY was called with `i64::MIN`.
pub const DECR_OVERFLOW: CmdError = e("ERR decrement would overflow");
/// The result of INCRBYFLOAT would be NaN or infinite.
pub const NAN_OR_INFINITY: CmdError = e("ERR increment would produce NaN or Infinity");
/// No element has the given index.
pub const INDEX_OUT_OF_RANGE: CmdError = e("ERR index out of range");
/// SETRANGE was called with a negative offset.
pub const OFFSET_OUT_OF_RANGE: CmdError = e("ERR offset is out of range");
/// A string would exceed `proto-max-bulk-len`.
pub const STRING_TOO_LONG: CmdError = e("ERR string exceeds maximum allowed size (proto-max-bulk-len)");
/// A database index is negative or not below `databases`.
pub const DB_OUT_OF_RANGE: CmdError = e("ERR DB index is out of range");
/// The cursor of a SCAN-like command cannot be parsed.
pub const INVALID_CURSOR: CmdError = e("ERR invalid cursor");
/// The source and destination of COPY or MOVE are the same key.
pub const SAME_OBJECT: CmdError = e("ERR source and destination objects are the same");
/// The timeout of a blocking command is below 0.
pub const TIMEOUT_NEGATIVE: CmdError = e("ERR timeout is negative");
pub(crate) const TIMEOUT_NOT_FLOAT: CmdError = e("ERR timeout is not a float or out of range");
/// The timeout of a blocking command is too large.
pub const TIMEOUT_OUT_OF_RANGE: CmdError = e("ERR timeout is out of range");
/// Authentication failed. The text does not reveal whether the user exists.
pub const WRONG_PASSWORD: CmdError = e("WRONGPASS invalid username-password pair or user is disabled.");
/// The client has not authenticated.
pub const NO_AUTH: CmdError = e("NOAUTH Authentication required.");
/// Used memory exceeds `maxmemory`.
pub const OOM: CmdError = e("OOM command not allowed when used memory > 'maxmemory'.");
/// EXEC was called after a command failed to queue.
pub const EXEC_ABORT: CmdError = e("EXECABORT Transaction discarded because of previous errors.");
/// HELLO requested an unknown protocol version.
pub const NO_PROTO: CmdError = e("NOPROTO unsupported protocol version");

/// Returns the error for a wrong number of arguments to the command `name`.
pub fn wrong_arity(name: &str) -> CmdError {
    CmdError::text(format!("ERR wrong number of arguments for '{name}' command"))
}

/// Returns the error for an out-of-range expire time in the command `name`.
pub fn invalid_expire(name: &str) -> CmdError {
    CmdError::text(format!("ERR invalid expire time in '{name}' command"))
}

/// Maximum number of bytes of client input that an error message quotes.
pub const MAX_QUOTED_BYTES: usize = 128;

/// Returns the bytes before the first NUL, but no more than `max` bytes, as `%.*s` does in C.
pub fn clip(bytes: &[u8], max: usize) -> &[u8] {
    let end = bytes.iter().position(|b| *b == 0).unwrap_or(bytes.len());
    &bytes[..end.min(max)]
}

/// Returns the error for an unknown subcommand.
pub fn unknown_subcommand(args: &Args<'_>) -> CmdError {
    subcommand_error("ERR unknown subcommand '", args)
}

/// Returns the error for a subcommand that is unknown or has the wrong number of arguments.
pub fn wrong_subcommand(args: &Args<'_>) -> CmdError {
    subcommand_error("ERR unknown subcommand or wrong number of arguments for '", args)
}

fn subcommand_error(prefix: &str, args: &Args<'_>) -> CmdError {
    let (container, sub) = (args.get(0).to_ascii_uppercase(), clip(args.get(1), MAX_QUOTED_BYTES));
    CmdError::text([prefix.as_bytes(), sub, b"'. Try ", &container, b" HELP."].concat())
}

/// Checks that a cluster of the version `current` may use `feature`.
///
/// # Errors
/// Fails below the version `required`.
pub fn check_cluster_version(
    current: ClusterVersion,
    required: ClusterVersion,
    feature: &str,
) -> Result<(), CmdError> {
    if current >= required {
        return Ok(());
    }
    Err(CmdError::text(format!(
        "ERR '{feature}' needs cluster version {}, and this cluster has version {}. The version rises when \
         all nodes run the new release; see CLUSTER RAFT",
        required.0, current.0
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_code_is_short_first_word_or_err() {
        let long = [b'x'; 1000];
        let cases: [(&[u8], &[u8]); 7] = [
            (b"WRONGTYPE of value", b"WRONGTYPE"),
            (b"MINE\r\nelse", b"MINE"),
            (b"word", b"ERR"),
            (b"", b"ERR"),
            (&long, b"ERR"),
            (b"a23456789012345678901234567890 x", b"a23456789012345678901234567890"),
            (b"a234567890123456789012345678901 x", b"ERR"),
        ];
        for (text, code) in cases {
            assert_eq!(code_of(text), code);
        }
    }
}
