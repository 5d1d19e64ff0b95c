//! The AOF of a running server. The AOF is a sink of the replication stream: once per event-loop iteration it
//! reads the new commands, inserts annotations between execution units, writes them and acknowledges its
//! progress. The file formats are in `crate::aof`.
//!
//! The write path depends on `appendfsync`:
//!
//! - `always`: the fsync thread writes and fsyncs one batch while the next one accumulates, and replies are
//!   held until their batch is durable (group commit). Clients usually write again right after a reply, so
//!   the next batch waits briefly for as many writers as were recently active. Otherwise the clients would
//!   split into two groups that alternate, and each group would cost an fsync.
//! - `everysec` and `no`: the main thread writes before it sends the iteration's replies. Under `everysec`
//!   the fsync thread fsyncs once per second. A write could block behind that fsync, so it is postponed for
//!   up to two seconds, as in Redis.
//!
//! After an error, writes are rejected with `MISCONF` and reads continue:
//!
//! - [`AofFailure::Write`]: the file is unchanged, and the write is retried every second.
//! - [`AofFailure::Broken`]: an fsync failed, so the disk may be missing written data. Repeating the fsync
//!   would prove nothing. Only a rewrite, which is scheduled automatically, clears this state.

pub mod failure;
mod fsync;
pub mod load;
pub mod open;
pub mod rewrite;
pub mod toggle;

use super::{AofFailure, PersistCtx, PersistEvent, Persistence};
use crate::aof::catch_up::{AofCatchUp, AofOffsetIndex};
use crate::aof::manifest::{AofDir, Manifest};
use crate::aof::reader::ReplAnnotation;
use crate::aof::writer::{Annotator, AofBuffer, AofWriter, CHECKSUM_INTERVAL_BYTES};
use crate::config::Appendfsync;
use crate::propagation::{Durability, ReplOffset, ReplStream, SinkAck, SinkId};
use crate::stats::histogram::Durations;
use aikv_sys::log;
use fsync::{FsyncJob, GroupCommitDelay};
use rewrite::AofRewrite;
use std::collections::VecDeque;
use std::sync::Arc;

/// Maximum time for which a write is postponed while an fsync is running.
const MAX_POSTPONE_MS: u64 = 2000;
/// Idle time after which a checksum annotation is appended to cover the latest commands.
const IDLE_CHECKSUM_DELAY_MS: u64 = 1000;
/// Under `always`, the event loop blocks on the disk while more than this many bytes are buffered.
const MAX_BUFFER_BYTES: usize = 64 << 20;

/// Whether the AOF is enabled (`aof_state` in Redis).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum AofState {
    #[default]
    Off,
    On,
    /// The AOF was just enabled and is not valid until a rewrite has produced its base. Until then, commands
    /// are appended to a temporary incr file.
    WaitRewrite,
}

/// The state of the append-only file.
#[derive(Default)]
pub struct Aof {
    pub state: AofState,
    pub dir: AofDir,
    pub manifest: Manifest,
    /// The current error. Writes are rejected while it is set.
    pub failure: Option<AofFailure>,
    /// True if the AOF is enabled but the last attempt to create it failed.
    pub(super) start_failed: bool,
    pub rewrite: AofRewrite,
    /// True if the dataset contains writes that are not in the AOF and that the next rewrite must capture.
    pub(super) has_unlogged_writes: bool,
    /// Number of writes that stopped waiting for a slow fsync (`aof_delayed_fsync` in `INFO`).
    pub delayed_fsyncs: u64,
    /// Total main-thread time spent flushing the AOF.
    pub flush_us: u64,
    /// Durations of the jobs run by the fsync thread.
    pub fsync_durations: Durations,
    /// Size of the base file in bytes.
    pub base_size: u64,
    /// Total size in bytes after the last rewrite or load: the baseline for `auto-aof-rewrite-percentage`.
    pub rewrite_base_size: u64,
    /// Total size in bytes of all files except the open incr file.
    pub closed_files_size: u64,
    /// The database selected in the stream at this sink's read offset.
    pub(super) selected_db: usize,
    /// The stream generation for which the open file already has an `#AT` annotation.
    pub(super) annotated_generation: Option<u64>,
    /// The AOF's registration with the replication stream, set while a file is open.
    pub(super) sink: Option<SinkId>,
    pub(super) file: Option<Arc<AofWriter>>,
    pub(super) annotator: Option<Annotator>,
    /// Maps replication offsets to file offsets, for AOF catch-up.
    pub offset_index: AofOffsetIndex,
    /// Bytes read from the stream but not yet written or submitted.
    pub(super) buffer: AofBuffer,
    /// Number of clients with a write in `buffer`.
    pub writers: u64,
    group_commit: GroupCommitDelay,
    /// True while `buffer` is held back for group commit.
    pub(super) delaying_batch: bool,
    pub(super) jobs: VecDeque<FsyncJob>,
    pub(super) next_token: u64,
    /// Monotonic time of the last scheduled fsync, failure or write retry.
    pub(super) last_fsync_ms: u64,
    /// Monotonic time since which a write has been postponed behind a running fsync.
    pub(super) postponed_since_ms: Option<u64>,
    /// The offset up to which replies were sent although their write was postponed.
    pub(super) replied_offset: ReplOffset,
    pub(super) last_append_ms: u64,
    pub(super) last_path_check_ms: u64,
    /// True if `WAITAOF` needs an fsync that the policy would not perform by itself.
    pub(super) fsync_requested: bool,
}

impl Aof {
    /// Returns true if an incr file is open for appending.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.file.is_some()
    }

    /// Returns true if any propagated command or annotation still has to be written or fsynced.
    #[inline]
    pub fn has_work(&self, repl_stream: &ReplStream) -> bool {
        let Some(sink) = self.sink else { return false };
        !self.buffer.is_empty() || repl_stream.fsynced_offset(sink) != repl_stream.end_offset()
    }

    /// Returns the offset up to which commands have been moved to the buffer. Commands of the current
    /// iteration may not be included yet.
    fn buffered_offset(&self, repl_stream: &ReplStream) -> ReplOffset {
        self.sink.map_or(repl_stream.end_offset(), |sink| repl_stream.read_offset(sink))
    }

    /// Returns true if a write was acknowledged to a client but has not reached the file.
    pub fn has_unwritten_acked_writes(&self, repl_stream: &ReplStream) -> bool {
        self.sink.is_some_and(|sink| repl_stream.written_offset(sink) < self.replied_offset)
    }

    /// Returns the number of buffered bytes, excluding submitted batches.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the number of bytes not yet in the file, including submitted batches.
    pub fn unwritten_bytes(&self) -> usize {
        self.buffer.len() + self.jobs.iter().map(|job| job.bytes).sum::<usize>()
    }

    /// Returns true if the files on disk are missing data until a rewrite succeeds: the AOF has no base yet,
    /// could not be created, or does not contain a former replica's local writes.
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

    /// Returns true until a rewrite has captured the writes that are missing from the AOF.
    pub(super) fn is_missing_writes(&self) -> bool {
        self.has_unlogged_writes || self.rewrite.captures_unlogged_writes
    }

    /// Returns the number of unfinished AOF jobs on the fsync thread.
    pub fn pending_fsyncs(&self) -> usize {
        self.jobs.len()
    }

    /// Returns the total size in bytes of the base and incr files.
    pub fn current_size(&self) -> u64 {
        self.closed_files_size + self.annotator.as_ref().map_or(0, |a| a.length)
    }

    /// Returns the replication offset up to which the stream can be read back from the files.
    pub fn written_offset(&self, repl_stream: &ReplStream) -> ReplOffset {
        self.sink.map_or(ReplOffset::default(), |sink| repl_stream.written_offset(sink))
    }

    /// Reads roughly `max` bytes of the replication stream from the files, for AOF catch-up. The result is
    /// empty if the reader has reached the written offset.
    ///
    /// # Errors
    /// Fails if the AOF was disabled, a rewrite removed the needed file, or the file cannot be read.
    pub fn read_for_catch_up(
        &self,
        repl_stream: &ReplStream,
        catch_up: &mut AofCatchUp,
        max: usize,
    ) -> Result<Vec<u8>, String> {
        if self.sink.is_none() {
            return Err("the AOF was disabled".to_owned());
        }
        self.offset_index.update_limit(catch_up);
        if catch_up.is_at_limit() {
            *catch_up = self.offset_index.catch_up_from(catch_up.offset()).ok_or("the AOF was rewritten")?;
        }
        catch_up.read(self.written_offset(repl_stream).0, max)
    }

    /// Requests an fsync regardless of `appendfsync`.
    pub fn request_fsync(&mut self) {
        self.fsync_requested = true;
    }

    /// Returns true while a batch is delayed for group commit. The delay is shorter than the event loop's
    /// usual sleep.
    #[inline]
    pub fn is_delaying_batch(&self) -> bool {
        self.delaying_batch
    }

    /// Returns true while the fsync thread has a batch to write. Later bytes must not be written before it.
    pub(super) fn has_write_in_flight(&self) -> bool {
        self.jobs.iter().any(|job| job.bytes > 0)
    }

    /// Buffers a checksum annotation if any bytes were appended since the last one.
    pub(super) fn append_checksum(&mut self) {
        if let Some(annotator) = &mut self.annotator {
            self.buffer.push_annotation(annotator.checksum_line());
        }
    }
}

impl Persistence {
    /// Moves new commands from the replication stream to the buffer. Annotations are inserted only between
    /// execution units.
    pub(super) fn fill_aof_buffer(&mut self, ctx: &mut PersistCtx<'_>) {
        let Aof {
            sink: Some(sink),
            annotator: Some(annotator),
            buffer,
            file: Some(file),
            offset_index: places,
            annotated_generation: named,
            selected_db: selected,
            ..
        } = &mut self.aof
        else {
            return;
        };
        if ctx.repl_stream.read_offset(*sink) == ctx.repl_stream.end_offset() {
            return;
        }
        if file.is_broken() {
            // Drop the commands. The base of the next rewrite will contain their result.
            places.clear();
            ctx.repl_stream.skip_to_end(*sink);
        } else if ctx.config.aof_timestamp_enabled {
            buffer.push_annotation(annotator.timestamp_line(ctx.now.wall_ms / 1000));
        }
        let offset = ctx.repl_stream.read_offset(*sink).0;
        let needs_annotation = ctx.repl_stream.is_shared() && *named != Some(ctx.repl_stream.generation());
        if needs_annotation {
            // Record the replication ID and offset, so that a partial resync is possible after a restart.
            *named = Some(ctx.repl_stream.generation());
            let db = ctx.repl_stream.is_forwarding().then_some(*selected);
            let annotation = ReplAnnotation { replid: ctx.repl_stream.repl_ids().replid.clone(), offset, db };
            buffer.push_annotation(annotator.custom_line(annotation.encode()));
        }
        places.record(offset, annotator.length, file, needs_annotation);
        while let Some(chunk) = ctx.repl_stream.read_chunk(*sink, usize::MAX) {
            annotator.update(&chunk.bytes);
            buffer.push_commands(chunk.bytes);
            if chunk.ends_unit
                && ctx.config.aof_checksum
                && annotator.bytes_since_checksum() >= CHECKSUM_INTERVAL_BYTES
            {
                buffer.push_annotation(annotator.checksum_line());
            }
        }
        *selected = ctx.repl_stream.selected_db();
        self.aof.last_append_ms = ctx.now.mono_ms();
        ctx.repl_stream.trim();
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
        if self.required_durability(ctx) == Durability::Fsynced && !ctx.repl_stream.is_holding_replies() {
            // The replies already queued in this iteration are not held and will be sent under any policy, so
            // write their commands now.
            self.fill_aof_buffer(ctx);
            self.write_aof(ctx);
        }
        ctx.repl_stream.set_local_durability(self.required_durability(ctx));
    }

    /// Returns the durability that a write must currently reach before it is acknowledged.
    fn required_durability(&self, ctx: &PersistCtx<'_>) -> Durability {
        match ctx.config.appendfsync {
            _ if self.aof.state != AofState::On || self.aof.failure.is_some() => Durability::Memory,
            Appendfsync::Always if !self.is_fsync_suspended(ctx) => Durability::Fsynced,
            _ => Durability::Written,
        }
    }

    /// Writes and fsyncs new commands as `appendfsync` requires (`flushAppendOnlyFile` in Redis).
    pub fn flush_aof(&mut self, ctx: &mut PersistCtx<'_>) {
        if ctx.loading {
            // `DEBUG LOADAOF` may be reading the files.
            return;
        }
        self.fill_aof_buffer(ctx);
        if self.aof.has_work(ctx.repl_stream) && self.aof.failure.is_none() {
            self.flush_aof_buffer(ctx);
        }
    }

    /// Flushes the AOF once per event-loop iteration, before replies are sent. Under `always`, applies
    /// backpressure by blocking while the buffer exceeds [`MAX_BUFFER_BYTES`]. Blocking is safe only here,
    /// because `flush_aof` also runs inside the handlers of completed jobs.
    pub fn flush_aof_before_sleep(&mut self, ctx: &mut PersistCtx<'_>) {
        self.flush_aof(ctx);
        while self.aof.buffered_bytes() > MAX_BUFFER_BYTES
            && ctx.config.appendfsync == Appendfsync::Always
            && self.aof.failure.is_none()
            && !self.aof.jobs.is_empty()
        {
            ctx.keyspace.background().wait_synced();
            self.handle_completions(ctx);
            self.flush_aof(ctx);
            self.events.push(PersistEvent::BackgroundJobsDone);
        }
    }

    fn flush_aof_buffer(&mut self, ctx: &mut PersistCtx<'_>) {
        let started_ns = ctx.clock.mono_ns();
        let suspended = self.is_fsync_suspended(ctx);
        match ctx.config.appendfsync {
            Appendfsync::Always if !suspended => self.maybe_submit_batch(ctx),
            _ if self.aof.has_write_in_flight() => {}
            policy => {
                if self.should_write_now(ctx, policy) {
                    self.write_aof(ctx);
                }
                self.maybe_fsync(ctx, policy, suspended);
            }
        }
        self.aof.flush_us += (ctx.clock.mono_ns() - started_ns) / 1000;
    }

    /// Returns false if the write should be postponed. Under `everysec`, a write waits for a running fsync
    /// for up to [`MAX_POSTPONE_MS`].
    fn should_write_now(&mut self, ctx: &mut PersistCtx<'_>, policy: Appendfsync) -> bool {
        let now_ms = ctx.now.mono_ms();
        let aof = &mut self.aof;
        let can_postpone = policy == Appendfsync::Everysec && !ctx.repl_stream.is_holding_replies();
        if !can_postpone || aof.jobs.is_empty() || aof.buffer.is_empty() {
            aof.postponed_since_ms = None;
            return true;
        }
        let since_ms = *aof.postponed_since_ms.get_or_insert(now_ms);
        if now_ms - since_ms < MAX_POSTPONE_MS {
            aof.replied_offset = aof.buffered_offset(ctx.repl_stream);
            return false;
        }
        aof.postponed_since_ms = None;
        aof.delayed_fsyncs += 1;
        log::info!(
            "Asynchronous AOF fsync is taking too long (disk is busy?). Writing the AOF buffer without \
             waiting for fsync to complete, this may slow down the server."
        );
        true
    }

    /// Writes the buffer on the main thread and handles any error.
    pub(super) fn write_aof(&mut self, ctx: &mut PersistCtx<'_>) {
        let started_ns = ctx.clock.mono_ns();
        if ctx.config.debug.aof_flush_sleep_us > 0 && !self.aof.buffer.is_empty() {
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
        let Some(file) = &aof.file else { return Ok(()) };
        if !aof.buffer.is_empty() {
            file.write(&aof.buffer).map_err(|error| AofFailure::from_write_error(Some(file), error))?;
        }
        aof.buffer.clear();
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
        let is_idle = ctx.now.mono_ms().saturating_sub(self.aof.last_append_ms) >= IDLE_CHECKSUM_DELAY_MS;
        if is_idle && ctx.config.aof_checksum && self.aof.failure.is_none() {
            let before = self.aof.buffer.len();
            self.aof.append_checksum();
            if self.aof.buffer.len() > before {
                self.flush_aof_buffer(ctx);
            }
        }
        self.flush_aof(ctx);
        self.maybe_check_aof_path(ctx);
        self.maybe_retry_write(ctx);
        self.maybe_start_rewrite(ctx);
        self.expire_backup(ctx);
        self.stop_temp_aof_if_unused(ctx);
    }

    /// Writes and fsyncs everything, blocking until done. Used before shutdown, reloading or disabling the
    /// AOF. Returns false on failure.
    pub fn flush_aof_blocking(&mut self, ctx: &mut PersistCtx<'_>) -> bool {
        if self.aof.file.is_none() {
            return true;
        }
        self.wait_for_aof_jobs(ctx);
        self.fill_aof_buffer(ctx);
        if ctx.config.aof_checksum {
            self.aof.append_checksum();
        }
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
