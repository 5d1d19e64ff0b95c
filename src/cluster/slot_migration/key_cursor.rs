//! Tracks which keys of a slot export have been sent.

use aikv_sys::alloc::ledger::BufferMemory;
use aikv_sys::alloc::size_class;
use aikv_sys::util::hash_slot::key_slot;
use std::collections::{BTreeSet, VecDeque};

/// Visits the keys of the exported slots, one slot at a time.
pub(crate) struct KeyCursor {
    /// Slots whose keys have not been listed yet.
    pending_slots: VecDeque<u16>,
    /// The slot whose keys are being sent.
    current_slot: Option<u16>,
    /// The keys that `current_slot` had when its export started, in sorted order. The first `sent_keys` of
    /// them have been sent.
    keys: Vec<Box<[u8]>>,
    sent_keys: usize,
    keys_memory: BufferMemory,
    /// Keys to send again after all other keys. Each value is read when its key is resent.
    keys_to_resend: BTreeSet<Vec<u8>>,
}

impl KeyCursor {
    pub(crate) fn new(slots: impl Iterator<Item = u16>) -> KeyCursor {
        KeyCursor {
            pending_slots: slots.collect(),
            current_slot: None,
            keys: Vec::new(),
            sent_keys: 0,
            keys_memory: BufferMemory::default(),
            keys_to_resend: BTreeSet::new(),
        }
    }

    /// Returns the next key, which then counts as sent. `list_keys` returns the keys of a slot.
    pub(crate) fn next_key(&mut self, list_keys: impl Fn(u16) -> Vec<Box<[u8]>>) -> Option<Box<[u8]>> {
        while self.sent_keys == self.keys.len() {
            let slot = self.pending_slots.pop_front()?;
            self.keys = list_keys(slot);
            self.keys.sort_unstable();
            let name_bytes: usize = self.keys.iter().map(|key| size_class(key.len())).sum();
            self.keys_memory.set(name_bytes + self.keys.capacity() * size_of::<Box<[u8]>>());
            self.current_slot = Some(slot);
            self.sent_keys = 0;
        }
        self.sent_keys += 1;
        Some(self.keys[self.sent_keys - 1].clone())
    }

    /// Returns the keys of the current slot that have not been sent.
    pub(super) fn upcoming_keys(&self) -> &[Box<[u8]>] {
        &self.keys[self.sent_keys..]
    }

    /// Returns true if `key` has yet to be sent. A write to such a key need not be forwarded, because the
    /// key's value is read when the key is sent.
    fn is_unsent(&self, key: &[u8]) -> bool {
        let (slot, left) = (key_slot(key), self.upcoming_keys());
        let is_listed = || left.binary_search_by(|other| (**other).cmp(key)).is_ok();
        self.pending_slots.contains(&slot) || (self.current_slot == Some(slot) && is_listed())
    }

    /// Handles a write to `keys`. Returns true if the target has current values of all these keys, so that
    /// the write can be forwarded. Otherwise, any of `keys` that were already sent are marked for resending.
    pub(super) fn track_write(&mut self, keys: &[&[u8]]) -> bool {
        let sent_keys: Vec<&[u8]> = keys.iter().copied().filter(|key| !self.is_unsent(key)).collect();
        if sent_keys.len() == keys.len() && !sent_keys.iter().any(|key| self.keys_to_resend.contains(*key)) {
            return true;
        }
        self.keys_to_resend.extend(sent_keys.into_iter().map(<[u8]>::to_vec));
        false
    }

    pub(crate) fn next_key_to_resend(&mut self) -> Option<Vec<u8>> {
        self.keys_to_resend.pop_first()
    }

    /// Returns true if every key has been sent at least once.
    pub(super) fn has_sent_all_keys(&self) -> bool {
        self.pending_slots.is_empty() && self.sent_keys == self.keys.len()
    }

    /// Returns true if no key is left to send or to resend.
    pub(crate) fn is_done(&self) -> bool {
        self.has_sent_all_keys() && self.keys_to_resend.is_empty()
    }
}
