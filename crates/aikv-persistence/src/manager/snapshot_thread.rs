//! Runs the work of a child on a thread, which reads a snapshot of the keyspace (`snapshot-method thread`).
//!
//! A thread cannot be killed, and may hang in a write. The server therefore never joins it. Instead, the
//! server cancels the thread. Before the thread creates or renames a file, it takes a lock and checks that it
//! has not been canceled. At worst, a canceled thread keeps writing to a file that has been deleted.

use super::child::{ChildKind, ChildWork, Reporter, error_text};
use super::{PersistCtx, Persistence};
use aikv_db::keyspace::snapshot::{SnapshotOptions, SnapshotQueue, SnapshotWriter};
use aikv_sys::fork::ChildExit;
use aikv_sys::{background, log, process};
use std::io::{self, Seek, SeekFrom, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, TryLockError};

/// The state that the server shares with a child. A child that is not a thread gets `JobControl::default()`,
/// and is never canceled through this type.
#[derive(Default)]
pub(super) struct JobControl {
    queue: Option<Arc<SnapshotQueue>>,
    is_canceled: AtomicBool,
    /// Held while a file is created or installed.
    files: Mutex<()>,
    exit: OnceLock<ChildExit>,
}

impl JobControl {
    pub(super) fn is_canceled(&self) -> bool {
        self.is_canceled.load(Ordering::SeqCst) || self.queue.as_ref().is_some_and(|queue| queue.is_stalled())
    }

    pub(super) fn check_canceled(&self) -> io::Result<()> {
        if self.is_canceled() { Err(io::Error::other("the snapshot was canceled")) } else { Ok(()) }
    }

    /// Runs `step`, which creates or renames files, under the `files` lock. If the child has been canceled,
    /// fails without running `step`.
    pub(super) fn unless_canceled<T>(&self, step: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let _files = self.lock_files();
        self.check_canceled()?;
        step()
    }

    fn lock_files(&self) -> MutexGuard<'_, ()> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A writer that reports each write as progress, and fails once the child is canceled. An encoder that
/// works for long without output makes empty writes.
pub(super) struct WatchedWriter<W> {
    sink: W,
    control: Arc<JobControl>,
}

/// Maximum size of a single write. A huge string is split into several writes, so that progress is reported
/// while it is being written.
const MAX_WRITE_BYTES: usize = 1 << 20;

impl<W> WatchedWriter<W> {
    pub(super) fn new(sink: W, control: &Arc<JobControl>) -> Self {
        WatchedWriter { sink, control: Arc::clone(control) }
    }
}

impl<W: Write> Write for WatchedWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.control.check_canceled()?;
        let part = &bytes[..bytes.len().min(MAX_WRITE_BYTES)];
        let written = if part.is_empty() { 0 } else { self.sink.write(part)? };
        if let Some(queue) = &self.control.queue {
            queue.record_progress();
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.sink.flush()
    }
}

impl<W: Seek> Seek for WatchedWriter<W> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.sink.seek(to)
    }
}

/// The server's handle to a snapshot thread. Dropping it cancels the thread.
pub(super) struct SnapshotThread {
    control: Arc<JobControl>,
    queue: Arc<SnapshotQueue>,
    /// Set only in a simulation: the child's work, which runs on the main thread after the keyspace has been
    /// scanned.
    deferred: Option<Box<dyn FnOnce() + Send>>,
}

impl SnapshotThread {
    pub(super) fn cancel(&self) {
        self.control.is_canceled.store(true, Ordering::SeqCst);
        self.queue.close();
    }

    pub(super) fn lock_files(&self) -> MutexGuard<'_, ()> {
        self.control.lock_files()
    }

    /// Returns the result, or `None` while the thread may still change files.
    pub(super) fn try_wait(&mut self) -> Option<ChildExit> {
        if let Some(work) = self.deferred.take_if(|_| self.queue.is_complete()) {
            work();
        }
        if !self.control.is_canceled() {
            return self.control.exit.get().copied();
        }
        if matches!(self.control.files.try_lock(), Err(TryLockError::WouldBlock)) {
            return None;
        }
        if self.queue.is_stalled() {
            log::error!(
                "Failed to persist data: the snapshot was aborted because nothing was written for {} ms \
                 while writes were waiting. Check the disk, or raise snapshot-stall-timeout",
                self.queue.stall_timeout_ms()
            );
        }
        Some(ChildExit::Exited(1))
    }
}

impl Drop for SnapshotThread {
    fn drop(&mut self) {
        self.cancel();
    }
}

impl Persistence {
    /// Starts a snapshot of the keyspace, and spawns a thread that runs `work` on that snapshot.
    pub(super) fn start_snapshot_thread(
        &self,
        ctx: &mut PersistCtx<'_>,
        kind: ChildKind,
        new_reporter: impl FnOnce(Arc<JobControl>) -> Reporter,
        work: ChildWork,
    ) -> io::Result<SnapshotThread> {
        let reader = ctx.keyspace.start_snapshot(SnapshotOptions {
            writer: if self.inline_child { SnapshotWriter::AfterScan } else { SnapshotWriter::Thread },
            stall_timeout_ms: ctx.config.snapshot_stall_timeout,
            skipped_barrier: self.skipped_barrier,
        });
        let queue = Arc::clone(reader.queue());
        let control = Arc::new(JobControl { queue: Some(Arc::clone(&queue)), ..JobControl::default() });
        let mut reporter = new_reporter(Arc::clone(&control));
        let run = move || {
            let result = work(&reader, &mut reporter);
            drop(reader);
            reporter.finish();
            if let Err(error) = &result
                && !reporter.control().is_canceled()
            {
                log::error!("Failed to persist data: {}", error_text(error));
            }
            reporter.control().exit.get_or_init(|| ChildExit::Exited(i32::from(result.is_err())));
        };
        if self.inline_child {
            return Ok(SnapshotThread { control, queue, deferred: Some(Box::new(run)) });
        }
        let cpus = kind.cpu_list(ctx.config).to_owned();
        background::spawn_thread("aikv-snapshot", move || {
            if cpus.is_empty() {
                // The event loop needs more than half of a shared core, because it also runs the scan.
                process::lower_priority_on_single_core();
            } else {
                // Failing to set the CPU affinity is harmless.
                let _ = process::set_cpu_list(&cpus);
            }
            run();
        })?;
        Ok(SnapshotThread { control, queue, deferred: None })
    }
}
