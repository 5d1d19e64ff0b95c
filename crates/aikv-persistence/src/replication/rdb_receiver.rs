//! Receives the RDB of a full resync: parses the transfer header, detects the end of the payload and
//! optionally writes the payload to a temporary file. Empty lines before the header are keepalives from the
//! primary.

use super::ID_LENGTH;
use aikv_sys::file::{SequentialFile, WritebackMode};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The way in which the end of an RDB transfer is detected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RdbFraming {
    /// The header was `$<length>`. Holds the number of bytes remaining.
    Length(u64),
    /// The header was `$EOF:<mark>`. The payload ends with this mark, and the primary sends nothing more
    /// until the replica acknowledges.
    EofMark(Vec<u8>),
}

/// The temporary file of a transfer. The file is deleted on drop, unless it was installed.
pub struct TempRdb {
    path: PathBuf,
    is_installed: bool,
}

impl TempRdb {
    /// Calls `rename` to move the file to its final place.
    ///
    /// # Errors
    /// Returns the error of `rename`.
    pub fn install(mut self, rename: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        rename(&self.path)?;
        self.is_installed = true;
        Ok(())
    }
}

impl Drop for TempRdb {
    fn drop(&mut self) {
        if !self.is_installed {
            aikv_sys::file::remove_if_exists(&self.path);
        }
    }
}

/// An RDB transfer from the primary in progress.
#[derive(Default)]
pub struct RdbReceiver {
    /// `None` until the header has arrived.
    pub framing: Option<RdbFraming>,
    /// The temporary file; `None` for a diskless load.
    file: Option<(SequentialFile, TempRdb)>,
    /// The most recent bytes, withheld from the file because they may be the EOF mark.
    tail: Vec<u8>,
    /// Number of bytes received.
    pub received: u64,
    /// Payload size in bytes, or 0 if unknown.
    pub total: u64,
}

/// The meaning of a line received before the RDB payload.
#[derive(Debug, PartialEq, Eq)]
pub enum HeaderLine {
    /// An empty line: the primary is still preparing the RDB.
    Keepalive,
    /// A valid header. The payload follows.
    Start,
    /// An error reply or an invalid header, with the message to log.
    Failed(String),
}

/// The result of [`RdbReceiver::write_chunk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiveProgress {
    /// All bytes were consumed, and more are expected.
    NeedMore,
    /// The transfer is complete. Holds the number of bytes consumed from this chunk.
    Complete(usize),
}

impl RdbReceiver {
    /// Parses a line that precedes the payload.
    pub fn parse_header(&mut self, line: &[u8]) -> HeaderLine {
        let framing = match line {
            b"" => return HeaderLine::Keepalive,
            [b'-', error @ ..] => {
                let error = String::from_utf8_lossy(error);
                return HeaderLine::Failed(format!("MASTER aborted replication with an error: {error}"));
            }
            [b'$', b'E', b'O', b'F', b':', mark @ ..] if mark.len() == ID_LENGTH => {
                Some(RdbFraming::EofMark(mark.to_vec()))
            }
            [b'$', digits @ ..] => aikv_sys::util::num::parse_u64(digits).map(RdbFraming::Length),
            _ => None,
        };
        self.total = if let Some(RdbFraming::Length(length)) = framing { length } else { 0 };
        self.framing = framing;
        match self.framing {
            Some(_) => HeaderLine::Start,
            None => HeaderLine::Failed(format!(
                "Bad protocol from MASTER, the first byte is not '$' (we received '{}'), are you sure the \
                 host and port are right?",
                String::from_utf8_lossy(&line[..line.len().min(64)])
            )),
        }
    }

    /// Creates the temporary file that receives the payload.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn write_to(&mut self, path: PathBuf) -> io::Result<()> {
        self.file = Some((
            SequentialFile::create(&path, WritebackMode::Incremental)?,
            TempRdb { path, is_installed: false },
        ));
        Ok(())
    }

    /// Returns true if the payload is written to a file rather than loaded directly.
    pub fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Writes received bytes to the temporary file, up to the end of the payload.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_chunk(&mut self, bytes: &[u8]) -> io::Result<ReceiveProgress> {
        let Some((file, _)) = &mut self.file else { return Ok(ReceiveProgress::NeedMore) };
        match &mut self.framing {
            Some(RdbFraming::Length(left)) => {
                let consumed = bytes.len().min(usize::try_from(*left).unwrap_or(usize::MAX));
                file.write_all(&bytes[..consumed])?;
                *left -= consumed as u64;
                self.received += consumed as u64;
                Ok(if *left == 0 { ReceiveProgress::Complete(consumed) } else { ReceiveProgress::NeedMore })
            }
            Some(RdbFraming::EofMark(mark)) => {
                self.received += bytes.len() as u64;
                // Withhold the last `ID_LENGTH` bytes, which may be the EOF mark.
                self.tail.extend_from_slice(bytes);
                let payload_len = self.tail.len().saturating_sub(ID_LENGTH);
                file.write_all(&self.tail[..payload_len])?;
                self.tail.drain(..payload_len);
                Ok(if self.tail == *mark {
                    ReceiveProgress::Complete(bytes.len())
                } else {
                    ReceiveProgress::NeedMore
                })
            }
            None => Ok(ReceiveProgress::NeedMore),
        }
    }

    /// Fsyncs and returns the completed file.
    ///
    /// # Errors
    /// Fails if the fsync fails. The file is then deleted.
    pub fn finish(self) -> io::Result<TempRdb> {
        let (file, temp) = self.file.expect("the payload was written to a file");
        // The file is loaded next, so leave it in the page cache.
        file.sync()?;
        Ok(temp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::file::exclusive;

    /// Receives a transfer in chunks of `chunk_size`. Returns the file contents and the number of bytes
    /// consumed.
    fn receive(header: &[u8], bytes: &[u8], chunk_size: usize) -> (Vec<u8>, usize) {
        let dir = tempfile::tempdir().unwrap();
        let mut receiver = RdbReceiver::default();
        assert_eq!(receiver.parse_header(b""), HeaderLine::Keepalive);
        assert_eq!(receiver.parse_header(header), HeaderLine::Start);
        receiver.write_to(dir.path().join("snapshot")).unwrap();
        let mut at = 0;
        for bytes in bytes.chunks(chunk_size) {
            if let ReceiveProgress::Complete(consumed) = receiver.write_chunk(bytes).unwrap() {
                let temp = receiver.finish().unwrap();
                return (std::fs::read(&temp.path).unwrap(), at + consumed);
            }
            at += bytes.len();
        }
        panic!("the end of the transfer was not detected");
    }

    #[test]
    fn end_of_transfer_is_detected_for_any_chunk_size() {
        let _guard = exclusive();
        let data: Vec<u8> = (0..1000).map(|i| (i % 251) as u8).collect();
        let mark = "m".repeat(ID_LENGTH);
        for chunk_size in [1, 7, 39, 40, 41, 5000] {
            let with_rest = [&data[..], b"REST"].concat();
            assert_eq!(receive(b"$1000", &with_rest, chunk_size), (data.clone(), 1000), "{chunk_size}");
            let marked = [&data[..], mark.as_bytes()].concat();
            let header = format!("$EOF:{mark}");
            assert_eq!(receive(header.as_bytes(), &marked, chunk_size), (data.clone(), 1040), "{chunk_size}");
        }
    }

    #[test]
    fn complete_file_is_deleted_unless_it_was_installed() {
        let _guard = exclusive();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("complete");
        for result in [Err(io::Error::other("no rename")), Ok(())] {
            let mut receiver = RdbReceiver::default();
            receiver.write_to(path.clone()).unwrap();
            let installed = receiver.finish().unwrap().install(|_| result);
            assert_eq!(path.exists(), installed.is_ok());
        }
    }

    #[test]
    fn invalid_header_fails_and_partial_file_is_deleted() {
        let _guard = exclusive();
        for line in [&b"$EOF:short"[..], b"$-5", b"+OK", b"$", b"HTTP/1.1 400 Bad Request", b"-ERR no"] {
            assert!(matches!(RdbReceiver::default().parse_header(line), HeaderLine::Failed(_)), "{line:?}");
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("half");
        let mut receiver = RdbReceiver::default();
        receiver.parse_header(b"$10");
        receiver.write_to(path.clone()).unwrap();
        assert_eq!(receiver.write_chunk(b"12345").unwrap(), ReceiveProgress::NeedMore);
        drop(receiver);
        assert!(!path.exists());
    }
}
