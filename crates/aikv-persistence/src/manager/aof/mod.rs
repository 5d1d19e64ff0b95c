//! The AOF of a running server. The AOF is a sink (a consumer) of the replication stream. Once per event-loop
//! iteration, it reads the new commands, writes them to the file and acknowledges its progress. It inserts
//! annotations, such as checksums, only between execution units. An execution unit is a single command, a
//! transaction or a script. The file formats are in `crate::aof`.
//!
//! [`Aof`] consists of [`AofFiles`], a `WriteQueue` for the bytes that are not written yet, and an
//! `FsyncState` for the jobs on the fsync thread. The write path depends on `appendfsync`:
//!
//! - `always`: the fsync thread writes and fsyncs one batch while the next one accumulates, and replies are
//!   held until their batch is durable (group commit). `group_commit` decides when a batch starts.
//!   With a journal, the fsync of a batch is that of a small ring; see `aof::writer::commit`. With
//!   `cache-databases`, the main thread writes as under `everysec`, and the fsync thread only commits.
//! - `everysec` and `no`: the main thread writes before it sends the iteration's replies, so a kill loses no
//!   acknowledged write. Under `everysec` the fsync thread fsyncs once per second. Unlike in Redis, a running
//!   fsync postpones no write.
//!
//! After an error, the server rejects writes with `MISCONF`, but still serves reads. Under `always`, a read
//! of a write that is not durable waits for the recovery. There are two kinds of error:
//!
//! - [`AofFailure::Write`]: the file is unchanged, and the write is retried every second.
//! - [`AofFailure::Broken`]: an fsync failed, so the disk may be missing written data. Repeating the fsync
//!   would prove nothing. Only a rewrite, which is scheduled automatically, clears this state.

mod corrupt_tail;
pub mod failure;
mod files;
pub(super) mod foreign;
mod fsync;
mod fsync_state;
mod group_commit;
mod history;
pub mod load;
pub mod lost_manifest;
pub mod open;
pub mod record;
pub mod rewrite;
pub mod room;
pub(crate) mod toggle;
mod write_queue;

use super::{AofFailure, PersistCtx, PersistEvent, Persistence};
use aikv_config::{Appendfsync, Config};
use aikv_db::propagation::{Durability, ReplOffset, ReplStream, SinkAck, SinkId};
use aikv_db::stats::histogram::Durations;
pub use files::AofFiles;
use foreign::Conflict;
use fsync_state::FsyncState;
use record::{AofRecord, PendingRecord};
use rewrite::AofRewrite;
use room::AofRoom;
use write_queue::WriteQueue;

/// Under `appendfsync no`, the idle time after which a checksum is appended to cover the latest commands.
const IDLE_CHECKSUM_DELAY_MS: u64 = 1000;
/// Under `always`, the event loop blocks on the disk while more than this many bytes are buffered.
const MAX_BUFFER_BYTES: usize = 64 << 20;

/// Whether the AOF is enabled (`aof_state` in Redis).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum AofState {
    /// No incr file is open.
    #[default]
    Off,
    /// Writes are appended to an incr file that the manifest lists.
    On,
    /// The AOF was just enabled and is not valid until a rewrite has produced its base. Until then, commands
    /// are appended to a temporary incr file.
    WaitRewrite,
}

/// AOF counters for `INFO` and the metrics.
#[derive(Default)]
pub struct AofStats {
    /// Increases for every two seconds that an fsync takes under `everysec` (`aof_delayed_fsync` in `INFO`).
    pub delayed_fsyncs: u64,
    /// Total main-thread time spent flushing the AOF.
    pub flush_us: u64,
    /// Durations of the fsyncs, including the write of a batch under `always`.
    pub fsync_durations: Durations,
}

/// The state of the append-only file.
#[derive(Default)]
pub struct Aof {
    state: AofState,
    failure: Option<AofFailure>,
    /// True if the AOF is enabled, but the server failed in its last attempt to create the AOF or to add
    /// missing writes to it with a rewrite.
    start_failed: bool,
    /// True if the dataset contains writes that are not in the AOF and that the next rewrite must capture.
    has_unlogged_writes: bool,
    /// The AOF's registration with the replication stream, set while a file is open.
    sink: Option<SinkId>,
    files: AofFiles,
    queue: WriteQueue,
    fsync: FsyncState,
    room: AofRoom,
    conflict: Conflict,
    /// The record of the AOF in `files`.
    record: AofRecord,
    pending_record: Option<PendingRecord>,
    /// The running or scheduled rewrite.
    pub rewrite: AofRewrite,
    /// Counters for `INFO persistence`.
    pub stats: AofStats,
}

impl Aof {
    /// Returns whether writes are being appended, which can differ from `appendonly`.
    #[inline]
    pub fn state(&self) -> AofState {
        self.state
    }

    /// Returns the current error. Writes are rejected while there is one.
    #[inline]
    pub fn failure(&self) -> Option<&AofFailure> {
        self.failure.as_ref()
    }

    /// Returns true if the AOF is enabled, and unusable until a rewrite has replaced its files.
    pub fn is_broken(&self) -> bool {
        self.state == AofState::On && matches!(self.failure, Some(AofFailure::Broken(_)))
    }

    /// Returns true if the AOF is broken, and no rewrite has failed since [`AofRewrite::reset_backoff`]. A
    /// broken AOF always has a rewrite that is running or scheduled.
    pub fn is_being_repaired(&self) -> bool {
        self.is_broken() && self.rewrite.failures() == 0
    }

    /// Returns the directory, the manifest and the file sizes.
    pub fn files(&self) -> &AofFiles {
        &self.files
    }

    /// Returns true if an incr file is open for appending.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.files.writer().is_some()
    }

    /// Returns true if any propagated command or annotation still has to be written or fsynced.
    #[inline]
    pub fn has_work(&self, repl_stream: &ReplStream) -> bool {
        let Some(sink) = self.sink else { return false };
        !self.queue.is_empty() || repl_stream.fsynced_offset(sink) != repl_stream.end_offset()
    }

    /// Returns the offset up to which commands have been moved to the buffer. Commands of the current
    /// iteration may not be included yet.
    fn buffered_offset(&self, repl_stream: &ReplStream) -> ReplOffset {
        self.sink.map_or(repl_stream.end_offset(), |sink| repl_stream.read_offset(sink))
    }

    /// Returns the number of buffered bytes, excluding the batches submitted to the fsync thread.
    pub fn buffered_bytes(&self) -> usize {
        self.queue.buffer().len()
    }

    /// Returns true if the files on disk are missing data that only a rewrite can add. That is the case if
    /// the AOF has no base yet, could not be created, or lacks writes. For example, the AOF of a promoted
    /// replica lacks the writes that clients made on that replica before the promotion.
    pub fn is_incomplete(&self) -> bool {
        self.state == AofState::WaitRewrite
            || (self.state == AofState::Off && self.start_failed)
            || self.is_missing_writes()
    }

    /// Records that the dataset contains writes that are not in the AOF, and schedules a rewrite to capture
    /// them.
    pub fn rewrite_for_unlogged_writes(&mut self) {
        self.has_unlogged_writes = true;
        self.rewrite.schedule();
    }

    /// Marks the AOF as incomplete if one of its files was deleted since the last periodic check.
    pub fn check_for_lost_files(&mut self) {
        if self.state == AofState::On && self.files.dir().has_lost_file(self.files.manifest()) {
            self.rewrite_for_unlogged_writes();
        }
    }

    /// Returns true if the dataset contains writes that are missing from the AOF. The result stays true until
    /// a rewrite that captures those writes has succeeded.
    pub(super) fn is_missing_writes(&self) -> bool {
        self.has_unlogged_writes || self.rewrite.captures_unlogged_writes()
    }

    /// Returns the number of unfinished fsyncs of the AOF.
    pub fn pending_fsyncs(&self) -> usize {
        self.fsync.fsync_count()
    }

    /// Requests an fsync regardless of `appendfsync`.
    pub fn request_fsync(&mut self) {
        self.fsync.request_fsync();
    }

    /// Counts a write for group commit. `previous_write` is where the same client's previous write ended.
    #[inline]
    pub fn count_write(&mut self, previous_write: ReplOffset, now_ns: u64) {
        self.queue.count_write(previous_write, now_ns);
    }

    /// Returns until when a batch waits for more writers, in monotonic nanoseconds. The event loop must not
    /// sleep longer.
    #[inline]
    pub fn batch_deadline_ns(&self) -> Option<u64> {
        self.queue.delayed_until_ns().filter(|_| self.failure.is_none())
    }

    /// Returns true if the commits of `appendfsync always` should go through the journal.
    pub fn wants_journal(&self, config: &Config) -> bool {
        self.state == AofState::On && self.files.writer().is_some_and(|file| file.wants_journal(config))
    }

    /// Buffers a checksum annotation if any bytes were appended since the last one. Must precede each fsync,
    /// because the repair of a later, damaged write goes back to the last checksum.
    fn append_checksum(&mut self, config: &Config) {
        if config.aof_checksum {
            self.files.queue_checksum(&mut self.queue);
        }
    }
}

impl Persistence {
    /// Moves new commands from the replication stream to the write queue.
    fn fill_aof_buffer(&mut self, ctx: &mut PersistCtx<'_>) {
        if let Some(sink) = self.aof.sink {
            self.aof.files.queue_commands(ctx, sink, &mut self.aof.queue);
        }
    }

    /// Reports the AOF's progress to the replication stream.
    pub(super) fn ack_aof(&mut self, ctx: &mut PersistCtx<'_>, ack: SinkAck) {
        if let Some(sink) = self.aof.sink {
            ctx.repl_stream.ack(sink, ack);
        }
    }

    /// Returns true while `no-appendfsync-on-rewrite` suspends fsyncs.
    pub(super) fn is_fsync_suspended(&self, ctx: &PersistCtx<'_>) -> bool {
        ctx.config.no_appendfsync_on_rewrite && self.has_child()
    }

    /// Recomputes the durability policy for new writes from the configuration and the AOF state.
    pub fn update_durability(&mut self, ctx: &mut PersistCtx<'_>) {
        let will_hold = self.required_durability(ctx) == Durability::Fsynced;
        if will_hold && !ctx.repl_stream.is_holding_replies() && self.aof.failure.is_none() {
            // Replies are about to be held. The replies that are already queued in this iteration will still
            // be sent without waiting, so write the commands that they acknowledge to the file now.
            self.fill_aof_buffer(ctx);
            self.write_aof(ctx);
        }
        ctx.repl_stream.set_local_durability(self.required_durability(ctx));
    }

    /// Returns the durability that a write must currently reach before it is acknowledged. A failure does
    /// not relax `always`, except on a replica, whose primary has the writes.
    fn required_durability(&self, ctx: &PersistCtx<'_>) -> Durability {
        let has_failed = self.aof.failure.is_some();
        match ctx.config.appendfsync {
            _ if self.aof.state != AofState::On => Durability::Memory,
            _ if has_failed && ctx.config.replicaof.is_some() => Durability::Memory,
            Appendfsync::Always if !self.is_fsync_suspended(ctx) => Durability::Fsynced,
            _ if has_failed => Durability::Memory,
            _ => Durability::Written,
        }
    }

    /// Writes and fsyncs new commands as `appendfsync` requires (`flushAppendOnlyFile` in Redis).
    pub fn flush_aof(&mut self, ctx: &mut PersistCtx<'_>) {
        if ctx.loading {
            // Do not append during a load, because `DEBUG LOADAOF` may be reading the files.
            return;
        }
        self.fill_aof_buffer(ctx);
        if self.aof.has_work(ctx.repl_stream) && self.aof.failure.is_none() {
            self.flush_aof_buffer(ctx);
        }
    }

    /// Flushes the AOF once per event-loop iteration, before replies are sent. Under `always`, applies
    /// backpressure by blocking while the buffer exceeds [`MAX_BUFFER_BYTES`]. `flush_aof` itself cannot
    /// block safely, because it also runs inside the handlers of completed jobs.
    pub fn flush_aof_before_sleep(&mut self, ctx: &mut PersistCtx<'_>) {
        self.flush_aof(ctx);
        while self.aof.buffered_bytes() > MAX_BUFFER_BYTES
            && ctx.config.appendfsync == Appendfsync::Always
            && self.aof.failure.is_none()
            && !self.aof.fsync.is_idle()
        {
            ctx.background.wait_synced();
            self.handle_completions(ctx);
            self.flush_aof(ctx);
            self.events.push(PersistEvent::BackgroundJobsDone);
        }
        // Writes can fill a small volume between two runs of the cron.
        if self.aof.failure.is_none() && !ctx.in_execution_unit && self.is_rewrite_due_for_room(ctx) {
            self.maybe_start_rewrite(ctx);
        }
        self.update_room_state(ctx);
    }

    fn flush_aof_buffer(&mut self, ctx: &mut PersistCtx<'_>) {
        let started_ns = ctx.clock.mono_ns();
        let suspended = self.is_fsync_suspended(ctx);
        match ctx.config.appendfsync {
            Appendfsync::Always if !suspended => self.maybe_submit_batch(ctx),
            _ if self.aof.fsync.has_write_in_flight() => {}
            _ => {
                let is_fsync_due = self.is_fsync_due(ctx);
                if is_fsync_due {
                    self.aof.append_checksum(ctx.config);
                }
                self.write_aof(ctx);
                if is_fsync_due && self.aof.failure.is_none() {
                    self.aof.fsync.on_fsync_scheduled(ctx.now.mono());
                    self.submit_fsync(ctx);
                }
            }
        }
        self.aof.stats.flush_us += (ctx.clock.mono_ns() - started_ns) / 1000;
    }

    /// Writes the buffer on the main thread and handles any error.
    pub(super) fn write_aof(&mut self, ctx: &mut PersistCtx<'_>) {
        let started_ns = ctx.clock.mono_ns();
        if ctx.config.debug.aof_flush_sleep_us > 0 && !self.aof.queue.is_empty() {
            ctx.clock.sleep(ctx.config.debug.aof_flush_sleep_us * 1000);
        }
        if let Err(failure) = self.try_write_aof(ctx) {
            self.on_aof_failure(ctx, failure);
        }
        let took_ms = (ctx.clock.mono_ns() - started_ns) / 1_000_000;
        ctx.stats.latency.record("aof-write", ctx.config, ctx.now, took_ms);
    }

    /// Writes the buffer on the main thread. On failure, the buffer is kept for a retry.
    pub(super) fn try_write_aof(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), AofFailure> {
        let aof = &mut self.aof;
        let Some(file) = aof.files.writer() else { return Ok(()) };
        if !aof.queue.is_empty() {
            file.write(aof.queue.buffer())
                .map_err(|error| AofFailure::from_write_error(Some(file), error))?;
        }
        aof.queue.clear();
        let end_offset = self.aof.buffered_offset(ctx.repl_stream);
        self.ack_aof(ctx, SinkAck::Written(end_offset));
        Ok(())
    }

    /// Runs the periodic AOF tasks: checksumming an idle file, flushing, checking the file's path, retrying a
    /// failed write, starting due rewrites and cleaning up after backups.
    pub fn aof_cron(&mut self, ctx: &mut PersistCtx<'_>) {
        if ctx.loading {
            return;
        }
        self.fill_aof_buffer(ctx);
        let is_idle = ctx.now.mono().ms_since(self.aof.files.last_append()) >= IDLE_CHECKSUM_DELAY_MS;
        if is_idle && ctx.config.appendfsync == Appendfsync::No && self.aof.failure.is_none() {
            let before = self.aof.buffered_bytes();
            self.aof.append_checksum(ctx.config);
            if self.aof.buffered_bytes() > before {
                self.flush_aof_buffer(ctx);
            }
        }
        self.flush_aof(ctx);
        self.report_delayed_fsync(ctx);
        self.maybe_check_aof_path(ctx);
        self.maybe_retry_write(ctx);
        self.maybe_start_rewrite(ctx);
        self.update_room_state(ctx);
        self.expire_backup(ctx);
        self.stop_temp_aof_if_unused(ctx);
        self.unlock_aof_if_unused(ctx);
    }

    /// Writes and fsyncs everything, blocking until done. Called before the server shuts down, reloads the
    /// AOF or disables the AOF. Returns false on failure.
    pub fn flush_aof_blocking(&mut self, ctx: &mut PersistCtx<'_>) -> bool {
        if !self.aof.is_open() {
            return true;
        }
        self.wait_for_aof_jobs(ctx);
        self.fill_aof_buffer(ctx);
        self.aof.append_checksum(ctx.config);
        self.retry_write(ctx);
        if self.aof.failure.is_none() {
            self.write_aof(ctx);
        }
        if self.aof.failure.is_none() {
            self.submit_fsync(ctx);
            self.wait_for_aof_jobs(ctx);
        }
        self.update_durability(ctx);
        self.aof.failure.is_none()
    }
}
