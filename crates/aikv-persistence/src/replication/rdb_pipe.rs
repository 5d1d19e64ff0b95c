//! The reading end of the pipe for a diskless full resync. The event loop copies each chunk to all
//! participating replicas, at the pace of the slowest one. With `snapshot-method fork`, the fork child writes
//! the RDB to the pipe. With `snapshot-method thread`, the snapshot thread writes through a spool
//! (`manager::spool`), so that the replicas do not slow the snapshot down.

use aikv_sys::alloc::ledger::Buffer;
use bytes::Bytes;
use std::io::{self, PipeReader, Read};
use std::os::fd::{AsRawFd, RawFd};

/// Maximum size of one read from the pipe.
const CHUNK_BYTES: usize = 256 * 1024;

/// The pipe from which the primary reads a diskless RDB transfer.
pub struct RdbPipe {
    pipe: PipeReader,
    /// The random string that ends the transfer.
    eof_mark: String,
    /// The most recent bytes, kept to detect the EOF mark.
    tail: Vec<u8>,
    /// Set when the event loop reports the pipe as readable, and cleared when a read would block.
    pub readable: bool,
}

/// The result of [`RdbPipe::read`].
pub enum PipeRead {
    /// The next chunk of the RDB.
    Data(Bytes),
    /// No data is available now.
    WouldBlock,
    /// The writer closed the pipe.
    Closed,
}

impl RdbPipe {
    /// Wraps a non-blocking pipe. Reading starts after the first readiness event. An earlier read could reach
    /// the end of the pipe and close it before the event loop has registered the descriptor.
    pub fn new(pipe: PipeReader, eof_mark: String) -> RdbPipe {
        RdbPipe { pipe, eof_mark, tail: Vec::new(), readable: false }
    }

    /// Returns the header that precedes the RDB and announces its EOF mark.
    pub fn header(&self) -> String {
        format!("$EOF:{}\r\n", self.eof_mark)
    }

    /// Returns the descriptor to register with the event loop.
    pub fn fd(&self) -> RawFd {
        self.pipe.as_raw_fd()
    }

    /// Returns true if the last bytes read were the EOF mark, which follows the complete RDB.
    pub fn is_complete(&self) -> bool {
        self.tail == self.eof_mark.as_bytes()
    }

    /// Reads the next chunk without blocking.
    ///
    /// # Errors
    /// Fails if the pipe cannot be read. An empty or closed pipe is not an error.
    pub fn read(&mut self) -> io::Result<PipeRead> {
        let mut chunk = Buffer::zeroed(CHUNK_BYTES);
        match self.pipe.read(&mut chunk) {
            Ok(0) => Ok(PipeRead::Closed),
            Ok(n) => {
                chunk.truncate(n);
                // The output buffers are limited by length, so many short reads must not each keep a whole
                // chunk.
                chunk.edit(Vec::shrink_to_fit);
                self.tail.extend_from_slice(&chunk[n.saturating_sub(self.eof_mark.len())..]);
                self.tail.drain(..self.tail.len().saturating_sub(self.eof_mark.len()));
                Ok(PipeRead::Data(chunk.into()))
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.readable = false;
                Ok(PipeRead::WouldBlock)
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(PipeRead::WouldBlock),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn eof_mark_is_detected_across_reads() {
        let (reader, mut writer) = io::pipe().unwrap();
        let eof_mark = "m".repeat(40);
        let mut pipe = RdbPipe::new(reader, eof_mark.clone());
        let (half, rest) = eof_mark.split_at(15);
        for (text, complete) in [("REDIS", false), (half, false), (rest, true)] {
            writer.write_all(text.as_bytes()).unwrap();
            assert!(matches!(pipe.read(), Ok(PipeRead::Data(_))));
            assert_eq!(pipe.is_complete(), complete, "{text}");
        }
    }
}
