//! Client-side caching: records the keys that tracking clients read, and sends invalidations.

use super::Notifier;
use crate::server::Server;
use crate::server::effects::Effects;
use aikv_clients::client::Client;
use aikv_clients::client::push::{EncodedPush, Push};
use aikv_clients::tracking::{ChangedKey, TrackedKey, Tracking, TrackingMode};
use aikv_db::client_id::ClientId;
use aikv_db::command::key_specs::find_keys;
use aikv_db::command::spec::{Flags, access};
use aikv_db::command::table::Command;
use aikv_db::keyspace::change_log::{ChangeKind, KeyspaceChange, event};
use aikv_db::resp::Args;
use aikv_sys::alloc::headroom::Pressure;
use aikv_sys::util::hash_slot::{SLOTS, key_slot};

/// A larger tracking table is not searched for the keys of a slot, because all clients wait for that search.
const SEARCHED_KEYS_MAX: usize = 200_000;

/// The receiver of an invalidation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InvalidationTarget {
    /// The tracking client.
    Direct,
    /// The client named by its REDIRECT option.
    Redirected,
}

/// One invalidation, encoded for direct and for redirected delivery.
struct Invalidation<'a> {
    direct: EncodedPush<'a>,
    redirected: EncodedPush<'a>,
}

impl<'a> Invalidation<'a> {
    fn new(keys: Option<&'a [&'a [u8]]>) -> Self {
        let push = |redirected| EncodedPush::new(Push::Invalidate { keys, redirected });
        Invalidation { direct: push(false), redirected: push(true) }
    }
}

impl Server {
    /// Records the keys that a tracking client's command has read.
    #[cold]
    pub(crate) fn track_reads(&mut self, command: &Command, args: Args<'_>) {
        let id = self.unit.client_id;
        let should_track = self.tracking.get(id).is_some_and(|tracker| tracker.should_track_reads());
        // A script's reads are recorded by the commands that it calls.
        if !should_track || !command.has_flag(Flags::READONLY) || command.has_flag(Flags::SCRIPT_RUNNER) {
            return;
        }
        // Send the invalidations for earlier changes first, so that they do not invalidate this read.
        self.notify_pending_changes();
        let mut keys = Vec::new();
        find_keys(command.spec, &args, &mut keys);
        for (index, _) in keys.iter().filter(|(_, flags)| flags & access::NOT_KEY == 0) {
            self.tracking.remember(id, args.get(*index));
        }
    }
}

impl Notifier<'_> {
    /// Sends the invalidations for one change.
    pub(super) fn track_change(&mut self, change: &KeyspaceChange) {
        match change {
            KeyspaceChange::Key { db, key, kind, event }
                if !matches!(kind, ChangeKind::EventOnly | ChangeKind::MetadataOnly) =>
            {
                // An expiry is not attributed to any client, so NOLOOP does not suppress its invalidation.
                let expired = *kind == ChangeKind::Expired
                    || [event::FIELDS_EXPIRED, event::MEMBERS_EXPIRED].contains(event);
                let writer = (!expired).then_some(self.unit.client_id);
                self.tracking.record_change(*db, key, writer);
                if let Some(tracked) = self.tracking.take(key) {
                    self.invalidate(Some(*db), &tracked, writer);
                }
            }
            KeyspaceChange::Key { .. } | KeyspaceChange::Fields { .. } => {}
            KeyspaceChange::Flush(_) | KeyspaceChange::Swap(..) => self.invalidate_all(),
            KeyspaceChange::Trim(slots) => {
                self.invalidate_slots(slots);
                for id in self.tracking.ids() {
                    if self.tracking.get(id).is_some_and(|tracker| tracker.mode == TrackingMode::Broadcast) {
                        self.invalidate_cache(id);
                    }
                }
            }
        }
    }

    fn invalidate_all(&mut self) {
        self.tracking.clear();
        let mut all = Invalidation::new(None);
        for id in self.tracking.ids() {
            self.send_invalidation(id, &mut all);
        }
    }

    /// Invalidates the tracked keys in `slots`, whether they exist or not. Some libraries mishandle the
    /// invalidation of all keys, so that is only the last resort.
    pub(crate) fn invalidate_slots(&mut self, slots: &[u16]) {
        if slots.is_empty() {
            return;
        }
        if self.tracking.key_count() > SEARCHED_KEYS_MAX {
            return self.invalidate_all();
        }
        let mut is_listed = vec![false; usize::from(SLOTS)];
        for slot in slots {
            is_listed[usize::from(*slot)] = true;
        }
        for tracked in self.tracking.take_matching(|key| is_listed[usize::from(key_slot(key))]) {
            self.invalidate(Some(0), &tracked, None);
        }
    }

    /// Invalidates what a session has read from the previous leader.
    pub(crate) fn invalidate_moved_cache(&mut self, id: ClientId) {
        let keys = self.tracking.get_mut(id).and_then(|tracker| tracker.moved_keys.take());
        let keys = keys.filter(|keys| keys.iter().all(|key| self.can_read_tracked_key(id, None, key)));
        let names = keys.as_ref().map(|keys| Vec::from_iter(keys.iter().map(|key| &**key)));
        if names.as_ref().is_none_or(|names| !names.is_empty()) {
            self.send_invalidation(id, &mut Invalidation::new(names.as_deref()));
        }
    }

    /// Invalidates a key for its clients, except those in BCAST mode. `writer` is the client that
    /// changed the key, if any. `db` is `None` if the key has not changed, but is no longer tracked.
    fn invalidate(&mut self, db: Option<usize>, tracked: &TrackedKey, writer: Option<ClientId>) {
        let key = tracked.name();
        let keys = [key];
        let mut message = Invalidation::new(Some(&keys));
        for id in tracked.clients() {
            match self.tracking.get(id) {
                None => {}
                Some(tracker) if tracker.mode == TrackingMode::Broadcast => {}
                // A NOLOOP client is not notified of its own write. Keep tracking the key, so that the client
                // is notified of the next write.
                Some(tracker) if tracker.noloop && Some(id) == writer => self.tracking.remember(id, key),
                Some(_) if self.can_read_tracked_key(id, db, key) => self.send_invalidation(id, &mut message),
                // The client has cached a key that its user may no longer read. Invalidate the client's whole
                // cache instead of naming the key.
                Some(_) => self.invalidate_cache(id),
            }
        }
    }

    /// Invalidates everything that a tracking client has cached.
    fn invalidate_cache(&mut self, id: ClientId) {
        self.send_invalidation(id, &mut Invalidation::new(None));
    }

    /// The tracking table has names without databases. A client has read the name that it tracks, so the name
    /// reveals nothing if the client may read it in the database that it has selected.
    fn can_read_tracked_key(&self, id: ClientId, changed_db: Option<usize>, key: &[u8]) -> bool {
        let selected_db = || Some(self.clients.get(self.clients.index_of(id)?)?.db);
        self.may_see_key(id, changed_db, key) || self.may_see_key(id, selected_db(), key)
    }

    /// Returns true if the tracking client and its REDIRECT target may both read the key.
    fn may_see_key(&self, id: ClientId, db: Option<usize>, key: &[u8]) -> bool {
        let redirect = self.tracking.get(id).and_then(|tracker| tracker.redirect);
        self.clients.can_read_key(id, db, key)
            && redirect.is_none_or(|target| self.clients.can_read_key(target, db, key))
    }

    fn send_invalidation(&mut self, id: ClientId, message: &mut Invalidation<'_>) {
        let Some(tracker) = self.tracking.get_mut(id) else { return };
        let (target, to) = match tracker.redirect {
            None => (id, InvalidationTarget::Direct),
            Some(other) => (other, InvalidationTarget::Redirected),
        };
        match (self.clients.index_of(target), to) {
            (Some(index), InvalidationTarget::Direct) => self.push_to(index, &mut message.direct),
            (Some(index), InvalidationTarget::Redirected) => self.push_to(index, &mut message.redirected),
            (None, _) => {
                tracker.redirect_broken = true;
                if let Some(index) = self.clients.index_of(id) {
                    self.push_to(index, &mut EncodedPush::new(Push::RedirectBroken(target)));
                }
            }
        }
    }

    /// Sends the keys changed in this iteration to clients in BCAST mode, in one message per prefix. A client
    /// receives only the keys that its user may read.
    pub(crate) fn broadcast_invalidations(&mut self) {
        if self.tracking.prefix_count() == 0 {
            return;
        }
        for broadcast in self.tracking.take_broadcasts() {
            let all = names(broadcast.keys.iter().map(|(key, _)| key));
            let mut to_all = Invalidation::new(Some(&all));
            for id in broadcast.clients {
                let Some(tracker) = self.tracking.get(id) else { continue };
                let is_restricted = |id| self.clients.key_restriction(id).is_some();
                if !tracker.noloop && !is_restricted(id) && !tracker.redirect.is_some_and(is_restricted) {
                    self.send_invalidation(id, &mut to_all);
                    continue;
                }
                let changed = broadcast.keys.iter().filter(|(_, by)| !tracker.noloop || *by != Some(id));
                let is_readable = |key: &&ChangedKey| self.clients.can_read_key(id, Some(key.db), &key.name);
                let keys: Vec<&ChangedKey> = changed.map(|(key, _)| key).filter(is_readable).collect();
                if !keys.is_empty() {
                    // If the REDIRECT target is not allowed to read one of these keys, invalidate its whole
                    // cache instead of naming the keys.
                    let is_visible = keys.iter().all(|key| self.may_see_key(id, Some(key.db), &key.name));
                    let keys = names(keys.into_iter());
                    self.send_invalidation(id, &mut Invalidation::new(is_visible.then_some(&keys[..])));
                }
            }
        }
    }

    /// Invalidates random keys to enforce `tracking-table-max-keys`, and to stop growth while memory is out.
    pub(crate) fn limit_tracking_table(&mut self) {
        self.tracking.set_out_of_memory(self.guard.pressure() >= Pressure::Out);
        for tracked in self.tracking.shrink(self.config.tracking_table_max_keys, self.rng) {
            self.invalidate(None, &tracked, None);
        }
    }

    /// Disables tracking for a client.
    pub(crate) fn end_tracking(&mut self, client: &mut Client, effects: &mut Effects) {
        if client.flags.is_tracking {
            client.flags.is_tracking = false;
            self.tracking.disable(client.id);
            effects.refresh_derived_state();
        }
    }
}

/// Returns the names of sorted keys. A name that has changed in several databases appears once.
fn names<'a>(keys: impl Iterator<Item = &'a ChangedKey>) -> Vec<&'a [u8]> {
    let mut names: Vec<&[u8]> = keys.map(|key| &*key.name).collect();
    names.dedup();
    names
}

/// Clears CLIENT CACHING, which applies to one command or one transaction.
#[cold]
pub(crate) fn end_caching(tracking: &mut Tracking, client: &Client, command: Option<&Command>) {
    if client.multi.is_none()
        && !command.is_some_and(|command| command.has_flag(Flags::KEEPS_CACHING))
        && let Some(tracker) = tracking.get_mut(client.id)
    {
        tracker.caching = false;
    }
}
