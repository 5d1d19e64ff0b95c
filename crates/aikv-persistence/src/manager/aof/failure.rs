//! Handling of AOF write and fsync errors: rejecting writes, disconnecting clients with unacknowledged
//! writes, and recovering.

use crate::aof::writer::AofWriter;
use crate::manager::AofState;
use crate::manager::{PersistCtx, PersistEvent, Persistence};
use aikv_config::Config;
use aikv_db::propagation::Durability;
use aikv_sys::log;
use std::io;

/// The error reply to write commands when the AOF is enabled but could not be created.
pub(crate) const AOF_START_FAILED: &str =
    "MISCONF Errors writing to the AOF file: it could not be created and will be retried. Check server logs.";

/// An AOF error that causes the server to reject writes.
#[derive(Debug)]
pub enum AofFailure {
    /// A write failed and left the file unchanged. The write is retried every second.
    Write(io::Error),
    /// The file may have lost data, for example after a failed fsync. Only a rewrite recovers from this.
    Broken(io::Error),
}

impl AofFailure {
    /// Classifies a write error by whether it broke the file.
    pub(crate) fn from_write_error(file: Option<&AofWriter>, error: io::Error) -> AofFailure {
        match file {
            Some(file) if !file.is_broken() => AofFailure::Write(error),
            _ => AofFailure::Broken(error),
        }
    }

    /// Returns the underlying I/O error.
    pub(crate) fn error(&self) -> &io::Error {
        match self {
            AofFailure::Write(error) | AofFailure::Broken(error) => error,
        }
    }
}

impl Persistence {
    /// Records an AOF failure. The server then rejects writes, but still serves reads. Clients with an
    /// unacknowledged write are disconnected, because the server cannot know whether that write will persist.
    /// Under `always`, the replies and messages that reveal such a write stay held.
    pub(crate) fn on_aof_failure(&mut self, ctx: &mut PersistCtx<'_>, failure: AofFailure) {
        let text = aikv_sys::util::text::io_error_text(failure.error());
        match &failure {
            AofFailure::Write(_) => log::error!(
                "Failed to persist data: AOF write failed: {text}. Writes are rejected until a retry \
                 succeeds."
            ),
            AofFailure::Broken(_) => log::error!(
                "Failed to persist data: AOF fsync failed or file is unusable: {text}. Writes are rejected \
                 until an AOF rewrite (BGREWRITEAOF) succeeds."
            ),
        }
        if matches!(failure, AofFailure::Broken(_)) {
            if self.aof.files.is_writer_broken() {
                self.aof.queue.clear();
            }
            self.aof.rewrite.schedule();
            // Leave a marker file, so that the next start knows that the AOF is broken. Without the marker,
            // the next start could not detect the loss, because the page cache still holds the data that may
            // be missing on disk. The marker needs no fsync. Only a reboot could lose it, and a reboot also
            // empties the page cache. A failure to create the marker is ignored. If the directory is gone,
            // there is no AOF to mark.
            let _ = std::fs::File::create(self.aof.files.dir().broken_marker());
        }
        self.fail_backup_if_temp_aof(ctx, &text);
        let should_replace =
            !matches!((&self.aof.failure, &failure), (Some(AofFailure::Broken(_)), AofFailure::Write(_)));
        if should_replace {
            self.aof.failure = Some(failure);
        }
        self.aof.fsync.restart_retry_timer(ctx.now.mono());
        if let Some(sink) = self.aof.sink {
            let (durable, written) = (ctx.repl_stream.durable_offset(), ctx.repl_stream.written_offset(sink));
            self.events.push(PersistEvent::AofFailed { durable, written });
        }
        if self.required_durability(ctx) == Durability::Memory {
            ctx.repl_stream.abandon_pending_writes();
        }
        self.update_durability(ctx);
    }

    /// Retries a failed write, at most once per second.
    pub(crate) fn maybe_retry_write(&mut self, ctx: &mut PersistCtx<'_>) {
        if self.aof.fsync.is_write_retry_due(ctx.now.mono()) {
            self.retry_write(ctx);
        }
    }

    /// Retries a failed write now, unless the fsync thread still has AOF jobs.
    pub(crate) fn retry_write(&mut self, ctx: &mut PersistCtx<'_>) {
        if !matches!(self.aof.failure, Some(AofFailure::Write(_))) || !self.aof.fsync.is_idle() {
            return;
        }
        self.aof.fsync.restart_retry_timer(ctx.now.mono());
        if let Some(file) = self.aof.files.writer() {
            file.resume();
        }
        self.aof.append_checksum(ctx.config);
        match self.try_write_aof(ctx) {
            Ok(()) => {}
            // The server has rejected all client writes since the first failure, so there are no more clients
            // to disconnect.
            Err(failure @ AofFailure::Write(_)) => return self.aof.failure = Some(failure),
            Err(failure) => return self.on_aof_failure(ctx, failure),
        }
        log::warn!("AOF write error looks solved. The server can write again.");
        self.submit_fsync(ctx);
        self.clear_aof_failure(ctx);
    }

    /// Clears the failure, so that writes are accepted again.
    pub(crate) fn clear_aof_failure(&mut self, ctx: &mut PersistCtx<'_>) {
        self.aof.failure = None;
        self.update_durability(ctx);
    }

    /// Returns true if the AOF could not be created, or if the AOF lacks some data and the rewrite to add
    /// that data failed. A restart would then lose new writes. Returns false on a replica, which can resync
    /// from its primary.
    pub(crate) fn is_aof_missing(&self, config: &Config) -> bool {
        self.aof.start_failed && config.writes_aof() && config.replicaof.is_none()
    }

    /// Returns the `MISCONF` error for the current AOF failure, if any.
    pub(crate) fn aof_error(&self) -> Option<String> {
        let failure = self.aof.failure.as_ref().filter(|_| self.aof.state != AofState::Off)?;
        // The reply has the text of Redis. Only the log names the file.
        let text = aikv_sys::util::text::io_error_text(aikv_sys::file::cause_of(failure.error()));
        Some(format!("MISCONF Errors writing to the AOF file: {text}"))
    }
}
