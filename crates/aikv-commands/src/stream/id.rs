//! Parses the forms of stream ID that commands accept, and writes IDs to replies.

use aikv_db::command::error::CmdError;
use aikv_db::resp::Reply;
use aikv_db::value::stream::{IdSpec, StreamId};
use aikv_sys::util::num::parse_u64_lax;

const INVALID: CmdError = CmdError::new("ERR Invalid stream ID specified as stream command argument");
const INVALID_START: CmdError = CmdError::new("ERR invalid start ID for the interval");
const INVALID_END: CmdError = CmdError::new("ERR invalid end ID for the interval");
/// Maximum length of an ID argument in bytes.
const MAX_TEXT_LEN: usize = 127;

/// Parses `ms-seq`, or `ms` alone with `missing_seq` as the sequence number.
pub(crate) fn strict(bytes: &[u8], missing_seq: u64) -> Result<StreamId, CmdError> {
    parse(bytes, missing_seq).ok_or(INVALID)
}

fn parse(bytes: &[u8], missing_seq: u64) -> Option<StreamId> {
    if bytes.len() > MAX_TEXT_LEN {
        return None;
    }
    let Some(dash) = bytes.iter().position(|byte| *byte == b'-') else {
        return Some(StreamId::new(parse_u64_lax(bytes)?, missing_seq));
    };
    Some(StreamId::new(parse_u64_lax(&bytes[..dash])?, parse_u64_lax(&bytes[dash + 1..])?))
}

/// Like [`strict`], but also accepts `-` and `+` for the minimum and maximum ID.
pub(crate) fn any(bytes: &[u8], missing_seq: u64) -> Result<StreamId, CmdError> {
    match bytes {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => strict(bytes, missing_seq),
    }
}

/// Parses the ID argument of XADD: `*`, `ms-*`, `ms-seq` or `ms`.
pub(crate) fn new(bytes: &[u8]) -> Result<IdSpec, CmdError> {
    if bytes == b"*" {
        return Ok(IdSpec::Auto);
    }
    match bytes.strip_suffix(b"-*") {
        Some(ms) if !ms.contains(&b'-') && bytes.len() <= MAX_TEXT_LEN => {
            parse_u64_lax(ms).map(IdSpec::AutoSeq).ok_or(INVALID)
        }
        _ => strict(bytes, 0).map(IdSpec::Explicit),
    }
}

/// Parses the start of a range. A `(` prefix makes it exclusive.
pub(crate) fn start(bytes: &[u8]) -> Result<StreamId, CmdError> {
    match exclusive(bytes) {
        Some(rest) => strict(rest, 0)?.next().ok_or(INVALID_START),
        None => any(bytes, 0),
    }
}

/// Parses the end of a range. A `(` prefix makes it exclusive.
pub(crate) fn end(bytes: &[u8]) -> Result<StreamId, CmdError> {
    match exclusive(bytes) {
        Some(rest) => strict(rest, u64::MAX)?.prev().ok_or(INVALID_END),
        None => any(bytes, u64::MAX),
    }
}

fn exclusive(bytes: &[u8]) -> Option<&[u8]> {
    bytes.strip_prefix(b"(").filter(|rest| !rest.is_empty())
}

#[inline]
pub(crate) fn reply(reply: &mut Reply, id: StreamId) {
    reply.bulk(&id.text());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_parse_in_all_accepted_forms() {
        assert_eq!(strict(b"5-7", 0), Ok(StreamId::new(5, 7)));
        assert_eq!(strict(b"5", 9), Ok(StreamId::new(5, 9)));
        assert_eq!(strict(b"005-07", 9), Ok(StreamId::new(5, 7)));
        for bad in ["", "-", "+", "x", "5-", "-5", "5--7", "5-7-9", "5-*", "18446744073709551616", "5 ", "*"]
        {
            assert_eq!(strict(bad.as_bytes(), 0), Err(INVALID), "{bad}");
        }
        assert_eq!((any(b"-", 0), any(b"+", 0)), (Ok(StreamId::MIN), Ok(StreamId::MAX)));
        assert_eq!((new(b"*"), new(b"3-*")), (Ok(IdSpec::Auto), Ok(IdSpec::AutoSeq(3))));
        assert_eq!(
            (new(b"3"), new(b"3-x-*"), new(b"-*")),
            (Ok(IdSpec::Explicit(StreamId::new(3, 0))), Err(INVALID), Err(INVALID))
        );
        assert_eq!((start(b"(3"), end(b"(3-0")), (Ok(StreamId::new(3, 1)), Ok(StreamId::new(2, u64::MAX))));
        assert_eq!((start(b"(-"), start(b"("), end(b"(+")), (Err(INVALID), Err(INVALID), Err(INVALID)));
        assert_eq!(end(b"(0-0"), Err(INVALID_END));
        assert_eq!(start(b"(18446744073709551615-18446744073709551615"), Err(INVALID_START));
    }
}
