//! Reads a ring that a crash has left open, compares it with its log, and completes that log.

use super::ReadLog;
use super::frame::{self, BLOCK_BYTES, Frame};
use crate::file;
use std::fs::File;
use std::io;
use std::path::Path;

/// How a log relates to the records of a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFit {
    /// The log has all recorded bytes, as after a kill.
    Complete,
    /// Some recorded bytes are missing or zero in the log, as after a power cut.
    Incomplete,
    /// No power cut explains the log: it lacks fsynced bytes, or has other bytes. Another program has changed
    /// it, or the two files were copied at different times. The ring must not be applied.
    Conflict,
}

/// The acknowledged end of a log, as its ring has recorded it.
#[derive(Debug)]
pub struct JournalTail {
    /// The log's length when the ring was opened, and its fingerprint there.
    opened_at: (u64, u64),
    /// The length that the log had on the disk.
    synced: u64,
    offset: u64,
    bytes: Vec<u8>,
}

impl JournalTail {
    /// Reads the ring at `path`. Returns `None` if there is none, or if it is closed.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or has a later format.
    pub fn read(path: &Path) -> io::Result<Option<JournalTail>> {
        let ring = file::if_present(file::read(path))?.unwrap_or_default();
        JournalTail::decode(&ring).map_err(file::error_at("read", path))
    }

    /// Reads the contents of a ring's file. Returns `None` if the ring is closed.
    ///
    /// # Errors
    /// Fails if a later release has written the ring.
    pub fn decode(ring: &[u8]) -> io::Result<Option<JournalTail>> {
        let Some((secret, header)) = frame::decode_header(ring)? else { return Ok(None) };
        let blocks = (0..ring.len()).step_by(BLOCK_BYTES as usize).skip(1);
        let mut records: Vec<Frame<'_>> =
            blocks.filter_map(|at| Frame::decode(&ring[at..], secret)).collect();
        records.sort_by_key(|record| (record.end(), record.number));
        let (mut offset, synced) =
            records.last().map_or((header.offset, header.offset), |last| (last.end(), last.number));
        // The records of an earlier lap end within the fsynced bytes. The chain can also break before it
        // reaches those, but only where a torn record has reused the space of fsynced ones.
        let mut chain = Vec::new();
        while let Some(record) = records.pop().filter(|record| offset > synced && record.end() == offset) {
            offset = record.offset;
            chain.push(record.bytes);
        }
        chain.reverse();
        let opened_at = (header.offset, header.number);
        Ok(Some(JournalTail { opened_at, synced: synced.max(offset), offset, bytes: chain.concat() }))
    }

    /// Returns the offset in the log of [`JournalTail::bytes`].
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the bytes that the log may lack.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the end of the last record. No later byte was acknowledged as durable, if the writer has
    /// closed the ring for each batch that it could not take.
    pub fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }

    /// Compares the records with a log of `length` bytes.
    ///
    /// # Errors
    /// Returns the error of `read`.
    pub fn fit(&self, length: u64, read: ReadLog<'_>) -> io::Result<LogFit> {
        let (start, fingerprint) = self.opened_at;
        if length < self.synced.max(start) || frame::fingerprint(start, read)? != fingerprint {
            return Ok(LogFit::Conflict);
        }
        let mut found = vec![0; (length.min(self.end()) - self.offset) as usize];
        read(self.offset, &mut found)?;
        Ok(if found == self.bytes {
            LogFit::Complete
        } else if found.iter().zip(&self.bytes).all(|(found, recorded)| found == recorded || *found == 0) {
            LogFit::Incomplete
        } else {
            LogFit::Conflict
        })
    }

    /// Durably writes the records to the log at `path`, which they must fit. That includes the bytes that the
    /// log seems to have, because the page cache can keep bytes whose fsync has failed.
    ///
    /// # Errors
    /// Returns the first I/O error.
    pub fn write_to(&self, path: &Path) -> io::Result<()> {
        let log = File::options().write(true).open(path).map_err(file::error_at("open", path))?;
        file::write_at(&log, self.offset, &self.bytes).and_then(|()| file::fdatasync(&log))
    }

    /// Lays the records over `window`, which holds the log's bytes from `offset` on.
    pub fn overlay(&self, offset: u64, window: &mut [u8]) {
        let (from, to) = (offset.max(self.offset), self.end().min(offset + window.len() as u64));
        if from < to {
            let recorded = &self.bytes[(from - self.offset) as usize..(to - self.offset) as usize];
            window[(from - offset) as usize..][..recorded.len()].copy_from_slice(recorded);
        }
    }
}
