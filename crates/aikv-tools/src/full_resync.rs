//! Fetches a snapshot from a server, or continues its replication stream, as a replica does.

use super::connection::{Connection, Value, is_refusal};
use aikv_persistence::replication::handshake::VALKEY_VERSION;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;

const BUFFER_BYTES: usize = 512 << 10;
/// Length of the random mark that ends an RDB of unknown size.
pub(super) const EOF_MARK_BYTES: usize = 40;

/// A point in the history of a server's writes.
pub(super) struct Position {
    pub replid: String,
    pub offset: u64,
}

pub(super) struct FullResync<'a> {
    pub position: Position,
    /// Yields exactly the RDB. The replication stream then follows on the connection.
    pub rdb: Box<dyn Read + 'a>,
}

/// Whether the replication stream is to follow the RDB.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stream {
    Wanted,
    /// The server then buffers no writes for the connection, and AiKv starts without a delay.
    Unwanted,
}

pub(super) enum ResyncError {
    /// Replication is unknown to the server, or forbidden to the user.
    Refused(String),
    /// Any other reply with the code `ERR`: a temporary failure, or a refusal in unknown words.
    Rejected(String),
    /// Any other failure, which may be temporary.
    Failed(String),
}

impl From<String> for ResyncError {
    fn from(reason: String) -> ResyncError {
        ResyncError::Failed(reason)
    }
}

impl ResyncError {
    /// Returns the message of the tool or option `switch`, which cannot work without replication.
    pub(super) fn explain(self, switch: &str) -> String {
        match self {
            ResyncError::Rejected(reason) | ResyncError::Failed(reason) => reason,
            ResyncError::Refused(reason) => format!(
                "{reason}. {switch} needs REPLCONF and PSYNC, because only replication makes a consistent \
                 copy. If you cannot allow them, as on most managed services, stop the writers, and copy the \
                 keys to a server with a plain aikv import"
            ),
        }
    }
}

fn call(link: &mut Connection, args: &[&[u8]]) -> Result<Value, ResyncError> {
    let reply = link.try_call(args)?;
    let Some(error) = reply.error() else { return Ok(reply) };
    let reason = format!("{} rejected {}: {}", link.address(), args[0].escape_ascii(), error.trim_end());
    Err(match error {
        _ if is_refusal(error) => ResyncError::Refused(reason),
        _ if error.starts_with("ERR") => ResyncError::Rejected(reason),
        _ => ResyncError::Failed(reason),
    })
}

/// Introduces this replica, and returns the reply of PSYNC.
fn psync(link: &mut Connection, replid: &str, first_byte: &str) -> Result<String, ResyncError> {
    call(link, &[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"])?;
    let _only_valkey_accepts = link.try_call(&[b"REPLCONF", b"version", VALKEY_VERSION])?;
    Ok(call(link, &[b"PSYNC", replid.as_bytes(), first_byte.as_bytes()])?.into_text())
}

/// Asks for the stream after `from`. Returns its replication ID from now on, or `None` if the server offers
/// only a full resync.
pub(super) fn resume(link: &mut Connection, from: &Position) -> Result<Option<String>, ResyncError> {
    let reply = psync(link, &from.replid, &(from.offset + 1).to_string())?;
    match reply.split(' ').collect::<Vec<_>>()[..] {
        ["CONTINUE"] => Ok(Some(from.replid.clone())),
        ["CONTINUE", replid] => Ok(Some(replid.to_owned())),
        ["FULLRESYNC", ..] => Ok(None),
        _ => Err(format!("Unexpected reply to PSYNC: {reply}").into()),
    }
}

pub(super) fn request(link: &mut Connection, stream: Stream) -> Result<FullResync<'_>, ResyncError> {
    if stream == Stream::Unwanted {
        let _unknown_before_redis_6_2 = link.try_call(&[b"REPLCONF", b"rdb-only", b"1"])?;
    }
    let reply = psync(link, "?", "-1")?;
    let position = match reply.split(' ').collect::<Vec<_>>()[..] {
        ["FULLRESYNC", replid, offset, ..] if let Ok(offset) = offset.parse() => {
            Position { replid: replid.to_owned(), offset }
        }
        _ => return Err(format!("Unexpected reply to PSYNC: {reply}").into()),
    };
    let header = String::from_utf8_lossy(&link.read_line()?).into_owned();
    if let Some(mark) = header.strip_prefix("$EOF:").and_then(|mark| mark.as_bytes().try_into().ok()) {
        let rdb = UntilMark { input: link, mark, buffer: vec![0; BUFFER_BYTES], unread: 0..0 };
        return Ok(FullResync { position, rdb: Box::new(rdb) });
    }
    let length = header.strip_prefix('$').and_then(|length| length.parse().ok());
    let length = length.ok_or_else(|| format!("The server did not send an RDB: {header}"))?;
    Ok(FullResync { position, rdb: Box::new(link.take(length)) })
}

/// Holds back the last bytes received, until they are the mark. The server sends nothing after the mark
/// before the first `REPLCONF ACK`.
struct UntilMark<R> {
    input: R,
    mark: [u8; EOF_MARK_BYTES],
    buffer: Vec<u8>,
    unread: Range<usize>,
}

impl<R: Read> Read for UntilMark<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.unread.len() <= EOF_MARK_BYTES {
            if self.buffer[self.unread.clone()] == self.mark {
                return Ok(0);
            }
            self.buffer.copy_within(self.unread.clone(), 0);
            self.unread = 0..self.unread.len();
            match self.input.read(&mut self.buffer[self.unread.end..])? {
                0 => {
                    return Err(io::Error::new(ErrorKind::UnexpectedEof, "the server closed the connection"));
                }
                count => self.unread.end += count,
            }
        }
        let count = (&self.buffer[self.unread.start..self.unread.end - EOF_MARK_BYTES]).read(out)?;
        self.unread.start += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_ends_the_rdb_wherever_the_input_is_split() {
        let (rdb, mark) = ([1; 70], [2; EOF_MARK_BYTES]);
        let read = |input: &mut dyn Read| {
            io::read_to_string(UntilMark { input, mark, buffer: vec![0; 200], unread: 0..0 })
        };
        let stream = [&rdb[..], &mark].concat();
        for (mut head, tail) in (0..stream.len()).map(|at| stream.split_at(at)) {
            assert_eq!(read(&mut head.chain(tail)).unwrap().as_bytes(), rdb);
            assert!(read(&mut head).is_err());
        }
    }
}
