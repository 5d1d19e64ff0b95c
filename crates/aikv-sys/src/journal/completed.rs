//! Reads a log file with its ring laid over it in memory, so that a tool sees what a start would recover.

use super::{JournalTail, LogFit};
use crate::file;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

/// A cursor on a log at one moment. Later appends are ignored. A clone has a position of its own.
#[derive(Clone)]
pub struct CompletedLog {
    file: Arc<File>,
    stored_length: u64,
    length: u64,
    position: u64,
    /// `None` unless a ring is open, and fits the log.
    tail: Option<Arc<JournalTail>>,
    fit: LogFit,
}

impl CompletedLog {
    /// Opens the log at `path`, whose writer may be running. `ring` need not exist. Changes nothing.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or the ring has a later format.
    pub fn open(path: &Path, ring: Option<&Path>) -> io::Result<CompletedLog> {
        // The ring is read first, so that a running writer leaves it older than the log, and not newer.
        let tail = ring.map(JournalTail::read).transpose()?.flatten();
        let file = file::open(path)?;
        let stored_length = file.metadata()?.len();
        let compare = |tail: &JournalTail| tail.fit(stored_length, &|at, out| file.read_exact_at(out, at));
        let fit =
            tail.as_ref().map_or(Ok(LogFit::Complete), compare).map_err(file::error_at("read", path))?;
        let tail = tail.filter(|_| fit != LogFit::Conflict).map(Arc::new);
        let length = stored_length.max(tail.as_ref().map_or(0, |tail| tail.end()));
        Ok(CompletedLog { file: Arc::new(file), stored_length, length, position: 0, tail, fit })
    }

    /// Returns the log's own file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns the length, including the bytes that only the ring has.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns how the file relates to its ring. A file without an open ring is complete.
    pub fn fit(&self) -> LogFit {
        self.fit
    }

    /// Returns the records that are laid over the file.
    pub fn tail(&self) -> Option<&JournalTail> {
        self.tail.as_deref()
    }

    /// Hides the bytes from `length` on.
    pub fn shorten(&mut self, length: u64) {
        self.length = self.length.min(length);
    }

    /// Returns a cursor at `position`.
    pub fn at(&self, position: u64) -> CompletedLog {
        CompletedLog { position, ..self.clone() }
    }
}

impl Read for CompletedLog {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut count = self.length.saturating_sub(self.position).min(out.len() as u64) as usize;
        if self.position < self.stored_length {
            count = self.file.read_at(&mut out[..count], self.position)?;
        }
        // A ring that fits has every byte beyond the end of the file.
        if let Some(tail) = &self.tail {
            tail.overlay(self.position, &mut out[..count]);
        }
        self.position += count as u64;
        Ok(count)
    }
}

impl Seek for CompletedLog {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(distance) => self.length.checked_add_signed(distance),
            SeekFrom::Current(distance) => self.position.checked_add_signed(distance),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
