//! Decouples a snapshot thread from the replicas of a diskless full resync. Clients may be waiting for that
//! thread, so a slow replica must not set its pace. Output that the replicas are not ready for goes to an
//! unlinked file, and a second thread feeds the pipe.

use super::child::error_text;
use super::snapshot_thread::JobControl;
use aikv_sys::{background, file, log};
use std::fs::File;
use std::io::{self, PipeWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};

/// At most 4 MiB are buffered in memory.
const CHUNK_BYTES: usize = 64 << 10;
const MAX_CHUNKS: usize = 64;

/// A writer to a pipe that does not block while the disk has space.
pub(super) struct Spool {
    chunks: SyncSender<Vec<u8>>,
    /// Receives the result of the thread that writes to the pipe.
    result: Receiver<io::Result<()>>,
    control: Arc<JobControl>,
    path: PathBuf,
    /// Created when it is first needed.
    file: Option<File>,
    /// False after the file could not be created or written.
    can_use_disk: bool,
    /// A chunk that did not fit in the channel. It precedes the unread part of the file.
    next: Option<Vec<u8>>,
    /// The range of the file that has not been read yet.
    unread: std::ops::Range<u64>,
}

impl Spool {
    pub(super) fn start(mut pipe: PipeWriter, path: PathBuf, control: Arc<JobControl>) -> io::Result<Spool> {
        let (chunks, receiver) = mpsc::sync_channel::<Vec<u8>>(MAX_CHUNKS);
        let (report, result) = mpsc::channel();
        background::spawn_thread("aikv-spool", move || {
            let sent = receiver.into_iter().try_for_each(|chunk| {
                aikv_sys::alloc::publish();
                pipe.write_all(&chunk)
            });
            // The receiver is gone if the snapshot has failed.
            drop(report.send(sent));
        })?;
        Ok(Spool { chunks, result, control, path, file: None, can_use_disk: true, next: None, unread: 0..0 })
    }

    /// Blocks until all output is in the pipe.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.flush()?;
        drop(self.chunks);
        self.result.recv().map_err(io::Error::other)?
    }

    /// Removes and returns the oldest chunk that is not in the channel yet.
    fn take_oldest(&mut self) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = self.file.as_ref().filter(|_| self.next.is_none() && !self.unread.is_empty()) else {
            return Ok(self.next.take());
        };
        let mut chunk = vec![0; CHUNK_BYTES.min((self.unread.end - self.unread.start) as usize)];
        file.read_exact_at(&mut chunk, self.unread.start)?;
        self.unread.start += chunk.len() as u64;
        Ok(Some(chunk))
    }

    /// Fills the channel without blocking.
    fn send_available(&mut self) -> io::Result<()> {
        while let Some(chunk) = self.take_oldest()? {
            match self.chunks.try_send(chunk) {
                Ok(()) => {}
                Err(TrySendError::Full(chunk)) => {
                    self.next = Some(chunk);
                    break;
                }
                Err(TrySendError::Disconnected(_)) => return Err(io::ErrorKind::BrokenPipe.into()),
            }
        }
        Ok(())
    }

    fn append_to_file(&mut self, bytes: &[u8]) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(self.control.unless_canceled(|| {
                let file = file::open_append(&self.path)?;
                file::remove(&self.path)?;
                file::truncate(&file, 0).map(|()| file)
            })?),
        };
        file::append(file, self.unread.end, bytes).1?;
        self.unread.end += bytes.len() as u64;
        Ok(())
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.send_available()?;
        if self.next.is_some() && self.can_use_disk {
            let Err(error) = self.append_to_file(bytes) else { return Ok(bytes.len()) };
            self.control.check_canceled()?;
            log::warn!(
                "Failed to buffer the RDB for a slow replica in {}: {}. The snapshot continues at the pace \
                 of the replica, which can delay writes",
                self.path.display(),
                error_text(&error)
            );
            self.can_use_disk = false;
        }
        self.flush()?;
        self.next = Some(bytes.to_vec());
        self.send_available().map(|()| bytes.len())
    }

    /// Blocks until all output is in the channel.
    fn flush(&mut self) -> io::Result<()> {
        while let Some(chunk) = self.take_oldest()? {
            self.control.check_canceled()?;
            self.chunks.send(chunk).map_err(|_| io::ErrorKind::BrokenPipe)?;
            aikv_sys::alloc::publish();
        }
        Ok(())
    }
}
