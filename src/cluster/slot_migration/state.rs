//! State of the atomic slot migrations that this node takes part in. The `export` and `import` modules
//! describe and drive the protocol.

use super::export_state::ExportState;
use super::import::SlotImport;
use super::key_command::LargeKey;
use super::key_cursor::KeyCursor;
use super::libraries::SentLibraries;
use super::send_window::{SendWindow, WINDOW_BYTES};
use crate::cluster::state::ClusterState;
use crate::scripting::functions::Functions;
use aikv_cluster::ids::{ClusterVersion, MigrationId, NodeId, SlotRange};
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::topology::slot_migration::{Cutover, MigrationChunk, SlotMigration, ranges_contain};
use aikv_cluster::topology::{Topology, slots_in};
use aikv_db::keyspace::Keyspace;
use aikv_sys::clock::MonoMs;
use aikv_sys::util::hash_slot::key_slot;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The atomic slot migrations in progress on this primary: at most one export and one import.
#[derive(Default)]
pub(crate) struct RunningMigrations {
    pub(super) export: Option<Box<SlotExport>>,
    /// Slots in the cutover phase of the export. Requests for them are postponed.
    paused_slots: Vec<SlotRange>,
    pub(super) import: Option<Box<SlotImport>>,
    /// The cutover of the import is proposed, and its result is unknown.
    pub(super) is_import_cutover_pending: bool,
    /// The first chunks of an import, each with its sender, buffered until the topology records
    /// `BeginImport`.
    pub(super) early_chunks: Vec<(NodeId, MigrationChunk)>,
    pub(super) import_headroom_bytes: usize,
}

/// The state that outlasts the [`RunningMigrations`].
#[derive(Default)]
pub(crate) struct SlotMigrationState {
    /// Why this node has given up migrations, for as long as the topology lists them.
    pub(super) errors: BTreeMap<MigrationId, String>,
    /// The delay for which writers were first postponed, until they are resumed.
    postponed_for: Option<WriteDelay>,
}

/// The writers that an export delays.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteDelay {
    /// All writers of the exported slots.
    Slots,
    /// The writers of the key that is being serialized. The number distinguishes successive keys.
    Key(u64),
}

/// Changes whenever an export makes progress.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ExportPosition {
    pub id: MigrationId,
    acked_offset: u64,
}

/// The source side of an atomic slot migration.
pub(crate) struct SlotExport {
    pub id: MigrationId,
    /// Identifies this stream. A restarted export gets a new ID.
    pub stream_id: u64,
    /// All slots of the migration.
    pub ranges: Vec<SlotRange>,
    pub cursor: KeyCursor,
    pub window: SendWindow,
    pub state: ExportState,
    pub(super) large_key: Option<LargeKey>,
    pub(super) large_key_count: u64,
    /// The keys that are marked for resending are being sent, and a large one may have interrupted that.
    pub(super) is_resending: bool,
    /// All writers of the slots must wait, so that the export can catch up.
    pub(super) is_throttling: bool,
    /// `None` if the target needs no copy of the libraries.
    libraries: Option<SentLibraries>,
}

impl SlotExport {
    pub(crate) fn new(migration: &SlotMigration, stream_id: u64, now: MonoMs) -> SlotExport {
        SlotExport {
            id: migration.id,
            stream_id,
            ranges: migration.slots.clone(),
            cursor: KeyCursor::new(migration.iter_slots()),
            window: SendWindow::new(now),
            state: ExportState::new(migration.attempt, now),
            large_key: None,
            large_key_count: 0,
            is_resending: false,
            is_throttling: false,
            libraries: Some(SentLibraries::default()),
        }
    }

    /// Stops sending libraries if the target has slots, or gets them from the topology. Runs at the start,
    /// and after each topology change.
    pub(super) fn check_target(&mut self, topology: &Topology) {
        let migration = topology.active_migrations().find(|migration| migration.id == self.id);
        let has_slots = migration.is_some_and(|migration| topology.has_slots(migration.target.shard_id));
        if has_slots || topology.cluster_version() >= ClusterVersion::V7 {
            self.libraries = None;
        }
    }

    /// Sends the libraries whenever a cutover could start. During a cutover they cannot change, because
    /// writes without keys are postponed.
    pub(super) fn export_libraries(&mut self, functions: &Functions) {
        if self.state.is_streaming()
            && !self.has_keys_left()
            && !self.window.has_unacked_keys()
            && let Some(libraries) = &mut self.libraries
        {
            libraries.update(functions, &mut self.window);
        }
    }

    pub(super) fn has_keys_left(&self) -> bool {
        !self.cursor.is_done() || self.large_key.is_some()
    }

    pub(super) fn can_add_key(&self) -> bool {
        !self.state.has_failed() && self.large_key.is_none()
    }

    /// Handles a write to `keys` during the export. The command is forwarded if the target has current values
    /// of all its keys. Otherwise, any of `keys` that were already sent are marked for resending.
    pub(super) fn track_write<'a>(
        &mut self,
        keys: &[&[u8]],
        request: impl ExactSizeIterator<Item = &'a [u8]>,
    ) {
        let is_exported = |key: &&[u8]| ranges_contain(&self.ranges, key_slot(key));
        if !keys.iter().any(is_exported) {
            return;
        }
        debug_assert!(keys.iter().all(is_exported), "a logged command names the keys of one slot");
        debug_assert!(self.state.is_streaming(), "nothing writes to a paused slot");
        if !self.state.has_failed() && self.cursor.track_write(keys) {
            self.window.push(request);
        }
    }

    /// Wraps part of the stream in a message for the target.
    pub(super) fn chunk(&self, offset: u64, bytes: Bytes, cutover: Option<Cutover>) -> ClusterMessage {
        ClusterMessage::MigrationChunk(MigrationChunk {
            migration_id: self.id,
            stream_id: self.stream_id,
            offset,
            bytes,
            cutover,
        })
    }
}

impl SlotMigrationState {
    /// Returns why this node has given up a migration, if it has.
    pub(crate) fn last_error(&self, id: MigrationId) -> Option<&str> {
        self.errors.get(&id).map(String::as_str)
    }

    /// Returns true if [`ClusterState::take_resumable_writers`] will return true once the current delay ends.
    pub(crate) fn has_postponed_writers(&self) -> bool {
        self.postponed_for.is_some()
    }
}

impl ClusterState {
    /// Returns `None` unless this node has a term as primary.
    #[inline]
    pub(crate) fn migrations(&self) -> Option<&RunningMigrations> {
        Some(&self.shard.primary_term()?.migrations)
    }

    pub(crate) fn migrations_mut(&mut self) -> Option<&mut RunningMigrations> {
        Some(&mut self.shard.primary_term_mut()?.migrations)
    }

    /// Like [`ClusterState::migrations_mut`], for the steps of an export or import that is running.
    ///
    /// # Panics
    /// Panics on a replica.
    pub(crate) fn expect_migrations(&mut self) -> &mut RunningMigrations {
        self.migrations_mut().expect("a migration runs within a term")
    }

    /// Returns true if requests for `slot` must wait for the result of a cutover.
    #[inline]
    pub(crate) fn is_slot_paused(&self, slot: u16) -> bool {
        self.migrations().is_some_and(|running| ranges_contain(&running.paused_slots, slot))
    }

    /// Returns true during the cutover of an export or an import. Writes that affect all keys, such as
    /// `FLUSHALL`, must wait.
    #[inline]
    pub(crate) fn is_in_cutover(&self) -> bool {
        self.migrations().is_some_and(|it| it.is_import_cutover_pending || !it.paused_slots.is_empty())
    }

    /// Returns true if a write to `key` must be postponed. A write to the key that is being serialized would
    /// block the event loop.
    pub(crate) fn postpone_write(&mut self, key: &[u8]) -> bool {
        let Some(running) = self.migrations() else { return false };
        let must_wait = running.export.as_ref().is_some_and(|export| {
            (export.is_throttling && ranges_contain(&export.ranges, key_slot(key)))
                || export.large_key.as_ref().is_some_and(|large| large.name() == key)
        });
        if must_wait {
            self.slot_migrations.postponed_for = self.slot_migrations.postponed_for.or(running.write_delay());
        }
        must_wait
    }

    /// Returns true if the postponed writers must be routed again, because their delay has ended.
    pub(crate) fn take_resumable_writers(&mut self) -> bool {
        let current = self.migrations().and_then(RunningMigrations::write_delay);
        self.slot_migrations.postponed_for.take_if(|delay| Some(*delay) != current).is_some()
    }
}

impl RunningMigrations {
    /// Gives up the export and the import. They restart on the next primary, or after a flush on this one.
    pub(crate) fn end(mut self, keyspace: &mut Keyspace) {
        self.pause_slots(keyspace, &[]);
    }

    /// Postpones requests for exactly these slots during the cutover of the export, and suspends their expiry
    /// and eviction.
    pub(crate) fn pause_slots(&mut self, keyspace: &mut Keyspace, ranges: &[SlotRange]) {
        ranges.clone_into(&mut self.paused_slots);
        keyspace.set_paused_slots(slots_in(ranges));
    }

    /// Drops the export and the import if the topology shows that they have ended.
    pub(super) fn follow_topology(&mut self, topology: &Topology, keyspace: &mut Keyspace) {
        let is_moving = |id: MigrationId| topology.active_migrations().any(|migration| migration.id == id);
        if self.export.take_if(|export| !is_moving(export.id)).is_some() {
            self.pause_slots(keyspace, &[]);
        }
        if let Some(export) = &mut self.export {
            export.check_target(topology);
        }
        if self.import.take_if(|import| !is_moving(import.migration_id())).is_some() {
            self.is_import_cutover_pending = false;
        }
    }

    /// Returns the number of bytes by which an import may exceed `maxmemory`. This node learns the size of
    /// the imported keys only after it has stored them, so an import can exceed the limit before it is
    /// rejected. Eviction tolerates this excess. Otherwise the node would evict its own keys to make room for
    /// imported keys, which it deletes anyway after rejecting the import.
    pub(crate) fn import_headroom_bytes(&self) -> usize {
        self.import_headroom_bytes
    }

    /// Raises the import headroom to at least a full send window plus `chunk_bytes`. `chunk_bytes` is the
    /// memory that was allocated by applying one chunk.
    pub(crate) fn reserve_import_headroom(&mut self, chunk_bytes: usize) {
        self.import_headroom_bytes = self.import_headroom_bytes.max(WINDOW_BYTES + chunk_bytes);
    }

    /// Returns true if the export has keys to send and its window has space, so the event loop must not
    /// sleep.
    pub(crate) fn has_work(&self) -> bool {
        self.export.as_ref().is_some_and(|export| {
            export.can_add_key() && export.window.has_space() && !export.cursor.is_done()
        })
    }

    /// Returns true while a thread serializes a key. The event loop must poll for the result.
    pub(crate) fn is_serializing(&self) -> bool {
        self.export.as_ref().is_some_and(|export| export.large_key.is_some())
    }

    #[inline]
    fn write_delay(&self) -> Option<WriteDelay> {
        let export = self.export.as_ref()?;
        let key = export.large_key.as_ref().map(|_| WriteDelay::Key(export.large_key_count));
        if export.is_throttling { Some(WriteDelay::Slots) } else { key }
    }

    /// Returns true if some writes must wait for the export.
    #[inline]
    pub(crate) fn is_delaying_writes(&self) -> bool {
        self.write_delay().is_some()
    }

    #[cfg(test)]
    pub(crate) fn export_mut(&mut self) -> &mut Option<Box<SlotExport>> {
        &mut self.export
    }

    #[cfg(test)]
    pub(crate) fn import_mut(&mut self) -> Option<&mut SlotImport> {
        self.import.as_deref_mut()
    }

    /// Returns how far the target has acknowledged the current export.
    pub(crate) fn export_position(&self) -> Option<ExportPosition> {
        let export = self.export.as_ref()?;
        Some(ExportPosition { id: export.id, acked_offset: export.window.acked_offset() })
    }

    /// Returns the migration ID of the current export and the number of unacknowledged bytes.
    pub(crate) fn export_progress(&self) -> Option<(MigrationId, usize)> {
        self.export.as_ref().map(|export| (export.id, export.window.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_cluster::ids::ShardId;
    use aikv_cluster::topology::slot_migration::{MigrationEndpoint, MigrationState};
    use aikv_sys::clock::UnixMs;

    fn migration_of(slots: Vec<SlotRange>) -> SlotMigration {
        SlotMigration {
            id: MigrationId(1),
            source: MigrationEndpoint { shard_id: ShardId::new(1), node_id: "a".into() },
            target: MigrationEndpoint { shard_id: ShardId::new(2), node_id: "b".into() },
            slots,
            attempt: 0,
            state: MigrationState::InProgress,
            start_time: UnixMs::default(),
            end_time: UnixMs::default(),
        }
    }

    #[test]
    fn write_is_forwarded_only_if_target_has_all_its_keys() {
        let slot = key_slot(b"{x}a");
        let mut export =
            SlotExport::new(&migration_of(vec![SlotRange::new(slot, slot)]), 1, MonoMs::default());
        let is_forwarded = |export: &mut SlotExport, keys: &[&[u8]]| {
            let before = export.window.unacked().len();
            export.track_write(keys, [&b"X"[..]].into_iter());
            export.window.unacked().len() > before
        };
        assert!(!is_forwarded(&mut export, &[b"{x}a"]), "the key has not been sent yet");
        export.cursor.next_key(|_| vec![b"{x}a"[..].into(), b"{x}b"[..].into()]);
        assert!(
            is_forwarded(&mut export, &[b"{x}a"])
                && !is_forwarded(&mut export, &[b"{x}b"])
                && !is_forwarded(&mut export, &[b"y"])
        );
        assert!(export.cursor.next_key_to_resend().is_none());
        assert!(!is_forwarded(&mut export, &[b"{x}a", b"{x}b"]), "the target is missing one of the keys");
        assert!(!is_forwarded(&mut export, &[b"{x}a"]), "the key is already marked to be resent");
        assert_eq!(std::iter::from_fn(|| export.cursor.next_key_to_resend()).collect::<Vec<_>>(), [b"{x}a"]);
    }

    #[test]
    fn large_value_does_not_count_as_lag() {
        let now = MonoMs::from_ms(5_000);
        let mut export = SlotExport::new(&migration_of(vec![SlotRange::new(0, 1)]), 1, now);
        assert_eq!(export.state.earliest_cutover(), Some(now), "the cutover has not started");
        export.window.push_key(vec![0; 1000].into());
        assert_eq!(export.window.lag_bytes(), 0);
        let key = export.window.end_offset();
        export.window.push([&b"X"[..]].into_iter());
        let request = export.window.end_offset() - key;
        assert_eq!(export.window.lag_bytes(), request);
        export.window.ack(key + 1, now);
        assert_eq!(export.window.lag_bytes(), request - 1);
    }
}
