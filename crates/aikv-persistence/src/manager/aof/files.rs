//! The files of the AOF. Tracks the directory, the manifest, and the open incr file with its annotations.

use super::load::AofSource;
use super::write_queue::WriteQueue;
use crate::aof::journal::ring_path;
use crate::aof::manifest::{AofDir, AofFileKind, BaseFormat, Manifest};
use crate::aof::reader::ReplAnnotation;
use crate::aof::writer::{Annotator, AofWriter, CHECKSUM_INTERVAL_BYTES};
use crate::manager::PersistCtx;
use aikv_db::propagation::SinkId;
use aikv_sys::clock::MonoMs;
use aikv_sys::{file, log};
use std::io;
use std::sync::Arc;

/// The files that make up the AOF. Every byte for the open incr file passes through this type, so that the
/// recorded length and checksum of the file stay exact.
#[derive(Default)]
pub struct AofFiles {
    dir: AofDir,
    manifest: Manifest,
    /// The incr file that is open for appending.
    writer: Option<Arc<AofWriter>>,
    /// Always `Some` while `writer` is `Some`. Also `Some` at startup, between loading the last incr file and
    /// opening it for appending.
    annotator: Option<Annotator>,
    /// Total size in bytes of all files except the open incr file.
    closed_size: u64,
    rewrite_base_size: u64,
    /// The database that the replication stream has selected at the offset up to which the AOF has read.
    selected_db: usize,
    /// The value of `ReplStream::id_changes` when the last `#AT` annotation was added to the open file. That
    /// annotation records the replication ID and offset.
    annotated_id_changes: Option<u64>,
    last_append: MonoMs,
}

impl AofFiles {
    /// Returns the location of the files.
    pub fn dir(&self) -> &AofDir {
        &self.dir
    }

    /// Returns the in-memory copy of the manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the total size in bytes of the base and incr files.
    pub fn current_size(&self) -> u64 {
        self.closed_size + self.annotator.as_ref().map_or(0, |annotator| annotator.length)
    }

    /// Returns the total size in bytes after the last rewrite or load: the baseline for
    /// `auto-aof-rewrite-percentage`.
    pub fn rewrite_base_size(&self) -> u64 {
        self.rewrite_base_size
    }

    /// Returns the incr file that is open for appending.
    #[inline]
    pub(super) fn writer(&self) -> Option<&Arc<AofWriter>> {
        self.writer.as_ref()
    }

    /// Returns true if the open incr file may have lost data.
    pub(super) fn is_writer_broken(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.is_broken())
    }

    /// Returns when commands were last taken from the replication stream.
    pub(super) fn last_append(&self) -> MonoMs {
        self.last_append
    }

    // ---- the directory and the manifest ----

    pub(super) fn set_dir(&mut self, dir: AofDir) {
        self.dir = dir;
    }

    /// Replaces the in-memory manifest, typically after `manifest` was read from disk or written to disk.
    pub(super) fn set_manifest(&mut self, manifest: Manifest) {
        self.manifest = manifest;
    }

    /// Records a loaded file, whose valid length is `length`. For the last incr file, keeps the checksum so
    /// that appending can continue. Does nothing while an incr file is open, as during `DEBUG LOADAOF`.
    pub(super) fn record_loaded_file(&mut self, source: &AofSource, length: u64, checksum: Option<u64>) {
        if self.writer.is_some() {
            return;
        }
        if source.kind == AofFileKind::Incr && source.last {
            self.annotator = Some(Annotator::new(length, checksum));
        } else {
            self.closed_size += length;
        }
    }

    /// Adds the first base to the in-memory manifest and returns its file name.
    pub(super) fn add_first_base(&mut self, format: BaseFormat) -> String {
        self.manifest.new_base(&self.dir.aof_name, format)
    }

    pub(super) fn on_first_base_written(&mut self, size: u64) {
        self.closed_size = size;
    }

    /// Adopts the manifest of a finished rewrite, which lists only the new base and the open incr file.
    pub(super) fn on_rewrite_installed(&mut self, manifest: Manifest, base_size: u64) {
        self.manifest = manifest;
        self.closed_size = base_size;
        self.reset_rewrite_base_size();
    }

    /// Makes automatic rewrites measure growth from the current size.
    pub(super) fn reset_rewrite_base_size(&mut self) {
        self.rewrite_base_size = self.current_size();
    }

    pub(super) fn delete_history(&mut self) {
        remove_history(&mut self.manifest, &self.dir);
    }

    // ---- the open incr file ----

    /// Opens the last incr file, or creates the first one, and returns its name. `loaded` is the manifest
    /// that was read at startup. The current manifest is written to disk only if it differs from `loaded`.
    /// Skipping that write lets the server start on a full disk.
    pub(super) fn open_last_incr(&mut self, loaded: &Manifest) -> io::Result<String> {
        let name = match self.manifest.incrs.last() {
            Some(entry) => entry.name.clone(),
            None => {
                let name = self.manifest.new_incr(&self.dir.aof_name);
                log::info!("Creating AOF incr file {name} on server start");
                // Truncate any file of this name left by a crashed server.
                drop(file::create(&self.dir.file(&name))?);
                name
            }
        };
        let path = self.dir.file(&name);
        let annotator = self.annotator.take().unwrap_or_else(|| {
            let length = std::fs::metadata(&path).map_or(0, |m| m.len());
            Annotator::new(length, (length == 0).then_some(0))
        });
        self.writer = Some(Arc::new(AofWriter::open(&path, annotator.length)?));
        self.annotator = Some(annotator);
        if self.manifest != *loaded {
            self.manifest.store(&self.dir.manifest_path())?;
        }
        Ok(name)
    }

    /// Starts an AOF that consists only of the empty temporary incr file `writer`.
    pub(super) fn start_temporary_incr(&mut self, writer: AofWriter) {
        self.closed_size = 0;
        self.set_empty_writer(writer);
    }

    /// Replaces the open incr file with the empty file `writer`.
    pub(super) fn switch_incr(&mut self, writer: AofWriter) {
        self.closed_size = self.current_size();
        self.set_empty_writer(writer);
        self.annotated_id_changes = None;
    }

    fn set_empty_writer(&mut self, writer: AofWriter) {
        self.writer = Some(Arc::new(writer));
        self.annotator = Some(Annotator::new(0, Some(0)));
    }

    pub(super) fn close_incr(&mut self) {
        self.writer = None;
        self.annotator = None;
    }

    /// Records that the AOF starts to read the replication stream. `selected_db` is the stream's current
    /// database.
    pub(super) fn on_sink_attached(&mut self, selected_db: usize) {
        self.selected_db = selected_db;
        self.annotated_id_changes = None;
    }

    /// Moves new commands from the replication stream to `queue`. Annotations are inserted only between
    /// execution units.
    pub(super) fn queue_commands(&mut self, ctx: &mut PersistCtx<'_>, sink: SinkId, queue: &mut WriteQueue) {
        let (Some(writer), Some(annotator)) = (&self.writer, &mut self.annotator) else { return };
        let stream = &mut *ctx.repl_stream;
        if stream.read_offset(sink) == stream.end_offset() {
            return;
        }
        if writer.is_broken() {
            // Drop the commands. The base of the next rewrite will contain their result.
            stream.skip_to_end(sink);
        } else if ctx.config.has_aof_timestamps() {
            queue.push_annotation(annotator.timestamp_line(ctx.now.unix().as_secs()));
        }
        let offset = stream.read_offset(sink).0;
        if stream.is_shared() && self.annotated_id_changes != Some(stream.id_changes()) {
            // Record the replication ID and offset, so that a partial resync is possible after a restart.
            self.annotated_id_changes = Some(stream.id_changes());
            let db = stream.is_forwarding().then_some(self.selected_db);
            let annotation = ReplAnnotation { replid: stream.repl_ids().replid.clone(), offset, db };
            queue.push_annotation(annotator.custom_line(annotation.encode()));
        }
        while let Some(chunk) = stream.read_chunk(sink, usize::MAX) {
            annotator.update(&chunk.bytes);
            queue.push_commands(chunk.bytes);
            if chunk.ends_unit
                && ctx.config.aof_checksum
                && annotator.bytes_since_checksum() >= CHECKSUM_INTERVAL_BYTES
            {
                queue.push_annotation(annotator.checksum_line());
            }
        }
        self.selected_db = stream.selected_db();
        self.last_append = ctx.now.mono();
        stream.trim();
    }

    /// Adds a checksum annotation to `queue` if any bytes were appended since the last one.
    pub(super) fn queue_checksum(&mut self, queue: &mut WriteQueue) {
        if let Some(annotator) = &mut self.annotator {
            queue.push_annotation(annotator.checksum_line());
        }
    }
}

/// Removes the history files from the manifest, then deletes them. History files are the base and incr files
/// that a rewrite has replaced.
pub(super) fn remove_history(manifest: &mut Manifest, aof_dir: &AofDir) {
    if manifest.history.is_empty() {
        return;
    }
    let history = std::mem::take(&mut manifest.history);
    if let Err(error) = manifest.store(&aof_dir.manifest_path()) {
        log::warn!("Failed to write the AOF manifest: {error}");
        manifest.history = history;
        return;
    }
    for entry in history {
        debug_assert_eq!(entry.kind, AofFileKind::History);
        log::info!("Removing the history file {} in the background", entry.name);
        let path = aof_dir.file(&entry.name);
        // Only a broken file still has a ring.
        ring_path(&path).inspect(|ring| file::remove_if_exists(ring));
        if let Err(error) = file::remove(&path) {
            log::warn!("Failed to remove AOF history file {}: {error}", entry.name);
        }
    }
}
