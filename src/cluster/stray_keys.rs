//! Stray keys are keys that this node stores in a slot that it does not serve. No client can reach them. This
//! node may have the only copy, so it keeps and reports the keys until an operator moves them.

use super::state::ClusterState;
use aikv_db::keyspace::Keyspace;
use aikv_sys::log;
use aikv_sys::util::hash_slot::SLOTS;

/// Number of slots that the log message lists.
const LOGGED_SLOTS: usize = 10;

impl ClusterState {
    /// Returns the slots that have stray keys. The copies made by an atomic migration do not count.
    fn stray_slots(&self, keyspace: &Keyspace) -> Vec<u16> {
        let db = keyspace.db(0);
        if db.is_empty() {
            return Vec::new();
        }
        let is_served =
            |slot: u16| self.shard_id().is_some_and(|id| self.topology().is_slot_routed_to(slot, id));
        let is_stray =
            |slot: &u16| db.slot_len(*slot) > 0 && !is_served(*slot) && !keyspace.is_slot_invisible(*slot);
        (0..SLOTS).filter(is_stray).collect()
    }

    pub(crate) fn stray_key_count(&self, keyspace: &Keyspace) -> usize {
        self.stray_slots(keyspace).iter().map(|slot| keyspace.db(0).slot_len(*slot)).sum()
    }

    /// Logs a message if the list of slots with stray keys has changed. A replica logs nothing, because its
    /// data may lag behind its topology. Called once per second.
    pub(crate) fn stray_keys_cron(&mut self, keyspace: &Keyspace) {
        if !self.is_primary() {
            return;
        }
        let slots = self.stray_slots(keyspace);
        if !self.update_stray_slots(&slots) {
            return;
        }
        if slots.is_empty() {
            return log::info!("This node no longer has keys in slots that it does not serve");
        }
        log::warn!(
            "This node has {} keys in {} slots that it does not serve, starting with {:?}. Clients cannot \
             reach these keys. Run 'redis-cli --cluster fix HOST:PORT --cluster-search-multiple-owners'",
            self.stray_key_count(keyspace),
            slots.len(),
            &slots[..slots.len().min(LOGGED_SLOTS)]
        );
    }
}
