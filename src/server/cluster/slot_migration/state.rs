//! State of the atomic slot migrations that this node takes part in. The `export` and `import` modules
//! describe and drive the protocol.

use crate::client::Client;
use crate::propagation::ReplOffset;
use crate::resp::{QueryBuffer, push_request};
use aikv_cluster::topology::NodeId;
use aikv_cluster::topology::slot_migration::{Cutover, MigrationChunk, SlotMigration, ranges_contain};
use aikv_sys::util::hash_slot::key_slot;
use bytes::BytesMut;
use std::collections::{BTreeSet, VecDeque};

/// Maximum unacknowledged bytes in a migration stream. The target applies all of them in one event loop
/// iteration.
pub const WINDOW_BYTES: usize = 512 * 1024;

/// The atomic slot migrations in progress on this primary: at most one export and one import.
#[derive(Default)]
pub struct SlotMigrationState {
    pub export: Option<Box<SlotExport>>,
    pub import: Option<Box<SlotImport>>,
    /// The first chunks of an import and their sender, buffered until the topology records `BeginImport`.
    pub early_chunks: Vec<(NodeId, MigrationChunk)>,
    /// True if the pending flush notification comes from trimming slots, not from FLUSHALL, so it must not
    /// restart the migrations.
    pub is_trimming: bool,
}

/// The phase of a slot export on the source primary.
pub enum ExportState {
    /// Streaming keys and writes. The cutover may start at the given time, in monotonic milliseconds.
    Streaming(u64),
    /// Requests for the slots are postponed for the cutover. The fields are when the pause started and when
    /// the final chunk was last sent, both in monotonic milliseconds.
    Paused(u64, u64),
    /// The cutover attempt is being invalidated by the proposal with this ID. Requests remain postponed.
    Aborting(u64),
}

/// The source side of an atomic slot migration.
pub struct SlotExport {
    pub id: u64,
    /// Identifies this stream. A restarted export gets a new ID.
    pub stream_id: u64,
    /// Number of the current cutover attempt. The topology rejects a cutover with any other number.
    pub attempt: u64,
    /// All slots of the migration, as inclusive ranges.
    pub ranges: Vec<(u16, u16)>,
    /// Slots whose keys have not been listed yet.
    pub pending_slots: VecDeque<u16>,
    /// The slot whose keys are being sent.
    pub current_slot: Option<u16>,
    /// The sorted keys of `current_slot` when its export started. The first `sent_keys` of them have been
    /// sent.
    pub keys: Vec<Box<[u8]>>,
    pub sent_keys: usize,
    /// Keys to send again, with their then-current values, after all other keys.
    pub keys_to_resend: BTreeSet<Vec<u8>>,
    /// The unacknowledged part of the stream, starting at `acked_offset`.
    pub stream: BytesMut,
    /// Stream offset just past the last key's RESTORE or DEL command.
    pub last_key_offset: u64,
    pub acked_offset: u64,
    pub sent_offset: u64,
    /// When the target last acknowledged data or the stream was last retransmitted, in monotonic
    /// milliseconds.
    pub last_progress_ms: u64,
    pub state: ExportState,
    /// True if the target no longer knows this stream, so the export must restart.
    pub needs_restart: bool,
    /// True if a key cannot be migrated, so the migration must be canceled.
    pub has_failed: bool,
    /// When cancellation was last proposed, in monotonic milliseconds.
    pub cancel_proposed_ms: Option<u64>,
}

/// The target side of an atomic slot migration.
pub struct SlotImport {
    pub id: u64,
    pub stream_id: u64,
    /// Number of stream bytes received.
    pub received_offset: u64,
    /// The internal client that applies the stream.
    pub client: Box<Client>,
    pub input: QueryBuffer,
    /// The cutover to propose once this shard has committed its writes up to the given offset.
    pub pending_cutover: Option<(ReplOffset, Cutover)>,
    /// The cutover proposal in flight, and its ID.
    pub proposed_cutover: Option<(u64, Cutover)>,
}

impl SlotExport {
    pub fn new(migration: &SlotMigration, stream_id: u64, now_ms: u64) -> SlotExport {
        SlotExport {
            id: migration.id,
            stream_id,
            attempt: migration.attempt,
            ranges: migration.slots.clone(),
            pending_slots: migration.iter_slots().collect(),
            current_slot: None,
            keys: Vec::new(),
            sent_keys: 0,
            keys_to_resend: BTreeSet::new(),
            stream: BytesMut::new(),
            last_key_offset: 0,
            acked_offset: 0,
            sent_offset: 0,
            last_progress_ms: now_ms,
            state: ExportState::Streaming(now_ms),
            needs_restart: false,
            has_failed: false,
            cancel_proposed_ms: None,
        }
    }

    fn contains_slot(&self, slot: u16) -> bool {
        ranges_contain(&self.ranges, slot)
    }

    /// Returns true if `key` has yet to be sent. Its value at that time will include any earlier write.
    fn is_unsent(&self, key: &[u8]) -> bool {
        let (slot, left) = (key_slot(key), &self.keys[self.sent_keys..]);
        let is_listed = || left.binary_search_by(|other| (**other).cmp(key)).is_ok();
        self.pending_slots.contains(&slot) || (self.current_slot == Some(slot) && is_listed())
    }

    /// Handles a write to `keys` during the export. The command is forwarded if the target has current values
    /// of all its keys. Otherwise, the keys that were already sent are marked to be resent.
    pub fn track_write<'a>(&mut self, keys: &[&[u8]], request: impl ExactSizeIterator<Item = &'a [u8]>) {
        if self.has_failed || !keys.iter().any(|key| self.contains_slot(key_slot(key))) {
            return;
        }
        let sent_keys: Vec<&[u8]> = keys.iter().copied().filter(|key| !self.is_unsent(key)).collect();
        if sent_keys.len() == keys.len() && !sent_keys.iter().any(|key| self.keys_to_resend.contains(*key)) {
            return self.push(request);
        }
        self.keys_to_resend.extend(sent_keys.into_iter().map(<[u8]>::to_vec));
    }

    pub fn has_sent_all_keys(&self) -> bool {
        self.pending_slots.is_empty() && self.sent_keys == self.keys.len()
    }

    pub fn end_offset(&self) -> u64 {
        self.acked_offset + self.stream.len() as u64
    }

    /// Returns the unacknowledged bytes of forwarded commands after the last key. Key data is excluded, so
    /// that one large value does not count as lag.
    pub fn lag_bytes(&self) -> u64 {
        self.end_offset() - self.last_key_offset.max(self.acked_offset)
    }

    /// Appends the RESTORE or DEL command for a key.
    pub fn push_key<'a>(&mut self, args: impl ExactSizeIterator<Item = &'a [u8]>) {
        self.push(args);
        self.last_key_offset = self.end_offset();
    }

    pub fn push<'a>(&mut self, args: impl ExactSizeIterator<Item = &'a [u8]>) {
        let mut bytes = Vec::new();
        push_request(&mut bytes, args);
        self.stream.extend_from_slice(&bytes);
    }
}

impl SlotMigrationState {
    /// Returns true if the export has keys to send and its window has space, so the event loop must not
    /// sleep.
    pub fn has_work(&self) -> bool {
        self.export
            .as_ref()
            .filter(|export| !export.has_failed && export.stream.len() < WINDOW_BYTES)
            .is_some_and(|export| !(export.has_sent_all_keys() && export.keys_to_resend.is_empty()))
    }

    /// Returns the ID of the current export and its unacknowledged bytes.
    pub fn export_progress(&self) -> Option<(u64, usize)> {
        self.export.as_ref().map(|export| (export.id, export.stream.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_cluster::topology::slot_migration::MigrationState;

    #[test]
    fn write_is_forwarded_only_if_target_has_all_its_keys() {
        let slot = key_slot(b"{x}a");
        let (from, to) = ((1, "a".to_owned()), (2, "b".to_owned()));
        let (stage, slots) = (MigrationState::InProgress, vec![(slot, slot)]);
        let migration = SlotMigration {
            id: 1,
            source: from,
            target: to,
            slots,
            attempt: 0,
            state: stage,
            start_ms: 0,
            end_ms: 0,
        };
        let mut export = SlotExport::new(&migration, 1, 0);
        let is_forwarded = |export: &mut SlotExport, keys: &[&[u8]]| {
            let before = export.stream.len();
            export.track_write(keys, [&b"X"[..]].into_iter());
            export.stream.len() > before
        };
        assert!(!is_forwarded(&mut export, &[b"{x}a"]), "the key has not been sent yet");
        (export.pending_slots, export.current_slot) = (VecDeque::new(), Some(slot));
        (export.keys, export.sent_keys) = (vec![b"{x}a"[..].into(), b"{x}b"[..].into()], 1);
        assert!(
            is_forwarded(&mut export, &[b"{x}a"])
                && !is_forwarded(&mut export, &[b"{x}b"])
                && !is_forwarded(&mut export, &[b"y"])
        );
        assert!(export.keys_to_resend.is_empty());
        assert!(!is_forwarded(&mut export, &[b"{x}a", b"{x}b"]), "the target is missing one of the keys");
        assert!(!is_forwarded(&mut export, &[b"{x}a"]), "the key is already marked to be resent");
        assert_eq!(export.keys_to_resend.iter().collect::<Vec<_>>(), [b"{x}a"]);
    }

    #[test]
    fn large_value_does_not_count_as_lag() {
        let (from, to) = ((1, "a".to_owned()), (2, "b".to_owned()));
        let (stage, slots) = (MigrationState::InProgress, vec![(0, 1)]);
        let migration = SlotMigration {
            id: 1,
            source: from,
            target: to,
            slots,
            attempt: 0,
            state: stage,
            start_ms: 0,
            end_ms: 0,
        };
        let mut export = SlotExport::new(&migration, 1, 5_000);
        assert!(matches!(export.state, ExportState::Streaming(5_000)), "the cutover has not started");
        export.push_key([&[0; 1000][..]].into_iter());
        assert_eq!(export.lag_bytes(), 0);
        let key = export.end_offset();
        export.push([&b"X"[..]].into_iter());
        let request = export.end_offset() - key;
        assert_eq!(export.lag_bytes(), request);
        let _taken = export.stream.split_to(key as usize + 1);
        export.acked_offset = key + 1;
        assert_eq!(export.lag_bytes(), request - 1);
    }
}
