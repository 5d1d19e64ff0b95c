//! The state of client-side caching (CLIENT TRACKING). Invalidations are sent by `server::notify::tracking`.
//!
//! Outside of BCAST mode, the tracking table maps each key that a tracking client has read to the clients
//! that may have cached it. When a key changes, it is removed from the table. In BCAST mode, clients register
//! prefixes instead, and changed keys are collected until the end of the event-loop iteration.

mod tracked_key;

use aikv_collections::dict::Dict;
use aikv_collections::element::HashField;
use aikv_collections::hash::hash_bytes;
use aikv_db::client_id::ClientId;
use aikv_sys::util::rng::Rng;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound::{Excluded, Included, Unbounded};
pub use tracked_key::TrackedKey;
use tracked_key::{pack, packed_ids, unpack};

/// Which keys are tracked for a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrackingMode {
    /// All keys that the client reads.
    Default,
    /// Keys read by the command that follows CLIENT CACHING YES.
    OptIn,
    /// All keys that the client reads, except in the command that follows CLIENT CACHING NO.
    OptOut,
    /// All keys that match the client's prefixes, whether it has read them or not.
    Broadcast,
}

/// The options of CLIENT TRACKING ON.
#[derive(Clone, Debug)]
pub struct TrackingOptions {
    /// Selects the keys for which the client receives invalidations.
    pub mode: TrackingMode,
    /// NOLOOP: do not send invalidations for the client's own writes.
    pub noloop: bool,
    /// REDIRECT: the client that receives the invalidations in place of the tracking client.
    pub redirect: Option<ClientId>,
    /// Prefixes to add in BCAST mode. Empty means all keys.
    pub prefixes: Vec<Box<[u8]>>,
}

/// The names of keys that a client may have cached.
pub type KeyNames = Vec<Box<[u8]>>;

/// The two connections of `CLIENT TRACKING ON REDIRECT`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Redirect {
    /// The client that receives the invalidations.
    pub target: ClientId,
    /// The client that reads the keys.
    pub tracker: ClientId,
}

/// The tracking state of one client.
#[derive(Clone, Debug)]
pub struct Tracker {
    /// Selects the keys for which the client receives invalidations.
    pub mode: TrackingMode,
    /// NOLOOP: do not send invalidations for the client's own writes.
    pub noloop: bool,
    /// REDIRECT: the client that receives the invalidations in place of the tracking client.
    pub redirect: Option<ClientId>,
    /// Set once the redirect target is found to be disconnected.
    pub redirect_broken: bool,
    /// Whether CLIENT CACHING applies to the next command.
    pub caching: bool,
    /// What a session that has just moved here has read from the previous leader, if that is known.
    pub moved_keys: Option<KeyNames>,
    /// The BCAST prefixes. No prefix starts with another one. The only exception is the empty prefix, which
    /// matches every key and can be present alongside other prefixes.
    prefixes: BTreeSet<Box<[u8]>>,
    /// Approximate memory usage of `prefixes`.
    bytes: usize,
}

/// Approximate overhead of a prefix: its entries in `Tracker::prefixes` and in `Tracking::prefixes`.
const PREFIX_BYTES: usize = 96;

impl Tracker {
    fn new(mode: TrackingMode) -> Tracker {
        let prefixes = BTreeSet::new();
        Tracker {
            mode,
            noloop: false,
            redirect: None,
            redirect_broken: false,
            caching: false,
            moved_keys: None,
            prefixes,
            bytes: 0,
        }
    }

    /// Returns true if the keys of the client's current command must be tracked.
    pub fn should_track_reads(&self) -> bool {
        match self.mode {
            TrackingMode::Default => true,
            TrackingMode::OptIn => self.caching,
            TrackingMode::OptOut => !self.caching,
            TrackingMode::Broadcast => false,
        }
    }

    /// Returns the BCAST prefixes.
    pub fn prefixes(&self) -> &BTreeSet<Box<[u8]>> {
        &self.prefixes
    }

    /// Returns the redirect target as CLIENT GETREDIR reports it: the client ID, or 0 if there is none.
    pub fn reported_redirect(&self) -> i64 {
        self.redirect.map_or(0, |id| id.get() as i64)
    }

    /// Returns the approximate memory usage.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Tracker>() + self.bytes
    }
}

/// Error: one prefix starts with another, which would cause duplicate invalidations.
#[derive(Debug, PartialEq, Eq)]
pub enum PrefixOverlap {
    /// A new prefix and one that the client already has.
    Existing {
        /// The prefix from the command.
        new: Box<[u8]>,
        /// The prefix that is already registered.
        existing: Box<[u8]>,
    },
    /// Two prefixes in the same command.
    Provided {
        /// One of the overlapping prefixes.
        first: Box<[u8]>,
        /// The other prefix.
        second: Box<[u8]>,
    },
}

/// A key that has changed.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangedKey {
    /// The name, which is all that an invalidation contains.
    pub name: Box<[u8]>,
    /// The key's database, which the receiver must be allowed to access.
    pub db: usize,
}

/// The subscribers and pending invalidations of one BCAST prefix.
#[derive(Default)]
struct PrefixState {
    clients: BTreeSet<ClientId>,
    /// Changed keys, each with the client that changed it. The client is `None` if several clients changed
    /// the key, or if no client caused the change.
    keys: BTreeMap<ChangedKey, Option<ClientId>>,
}

/// The pending invalidations of one prefix, ready to send.
pub struct PrefixInvalidation {
    /// The clients that registered the prefix.
    pub clients: Vec<ClientId>,
    /// The changed keys in sorted order, each with the client that changed it. The client is `None` unless a
    /// single client made all changes to the key.
    pub keys: Vec<(ChangedKey, Option<ClientId>)>,
}

/// The tracking clients, the tracking table and the BCAST prefixes.
#[derive(Default)]
pub struct Tracking {
    clients: HashMap<ClientId, Tracker>,
    /// Each key with the IDs of its clients. A `Dict` never doubles, which a full container could not afford.
    table: Dict<HashField>,
    /// The clients of each key that has outgrown `PACKED_CLIENTS_MAX`. Its entry in `table` then has no IDs.
    crowds: BTreeMap<Box<[u8]>, BTreeSet<ClientId>>,
    /// The number of keys that the table may keep while memory is out.
    capped_len: Option<usize>,
    /// Number of (key, client) pairs in `table` (`tracking_total_items` in INFO).
    pair_count: usize,
    prefixes: BTreeMap<Box<[u8]>, PrefixState>,
    /// Prefixes with pending invalidations.
    dirty_prefixes: BTreeSet<Box<[u8]>>,
    /// Consecutive `shrink` calls that left the table above its limit.
    failed_shrinks: usize,
}

/// Base number of keys evicted per `shrink` call. Each consecutive call that leaves the table too large
/// raises the number for the next call by this amount.
const SHRINK_BATCH_KEYS: usize = 100;
/// The table may reach this many keys even while memory is out, so that hot keys stay cached.
const MIN_CAPPED_KEYS: usize = 4096;
/// Clients that have stopped tracking are removed from a key's list lazily. A purge runs when the list is
/// longer than `2 * tracking clients + STALE_CLIENTS_MAX`.
const STALE_CLIENTS_MAX: usize = 16;
/// Each new client copies the packed IDs of a key.
const PACKED_CLIENTS_MAX: usize = 128;

impl Tracking {
    /// Returns true if no client has enabled tracking.
    pub fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// Returns the number of tracking clients.
    pub fn client_count(&self) -> usize {
        self.clients.len()
    }

    /// Returns true if a client redirects its invalidations to `id`. Visits all tracking clients.
    pub fn is_redirect_target(&self, id: ClientId) -> bool {
        self.clients.values().any(|tracker| tracker.redirect == Some(id))
    }

    /// Returns all redirects, sorted by their target.
    pub fn redirects(&self) -> Vec<Redirect> {
        let redirect =
            |(id, it): (&ClientId, &Tracker)| Some(Redirect { target: it.redirect?, tracker: *id });
        let mut redirects = Vec::from_iter(self.clients.iter().filter_map(redirect));
        redirects.sort();
        redirects
    }

    /// Returns the IDs of all tracking clients, sorted.
    pub fn ids(&self) -> Vec<ClientId> {
        let mut ids: Vec<ClientId> = self.clients.keys().copied().collect();
        ids.sort();
        ids
    }

    /// Returns the number of keys in the table.
    pub fn key_count(&self) -> usize {
        self.table.len()
    }

    /// Returns the number of (key, client) pairs in the table.
    pub fn item_count(&self) -> usize {
        self.pair_count
    }

    /// Returns the number of distinct BCAST prefixes of all clients.
    pub fn prefix_count(&self) -> usize {
        self.prefixes.len()
    }

    /// Returns a client's state, or `None` if it is not tracking.
    pub fn get(&self, id: ClientId) -> Option<&Tracker> {
        self.clients.get(&id)
    }

    /// Returns a client's state, or `None` if the client has not enabled tracking.
    pub fn get_mut(&mut self, id: ClientId) -> Option<&mut Tracker> {
        self.clients.get_mut(&id)
    }

    // ---- Clients ----

    /// Enables tracking or changes its options. New prefixes are added to those that the client already has.
    ///
    /// # Errors
    /// Fails if two BCAST prefixes overlap. On error, nothing is changed.
    pub fn enable(&mut self, id: ClientId, options: TrackingOptions) -> Result<(), PrefixOverlap> {
        let TrackingOptions { mode, noloop, redirect, mut prefixes } = options;
        if mode == TrackingMode::Broadcast {
            check_overlap(self.clients.get(&id).map(|tracker| &tracker.prefixes), &prefixes)?;
            if prefixes.is_empty() {
                prefixes.push(Box::default());
            }
        }
        let tracker = self.clients.entry(id).or_insert_with(|| Tracker::new(mode));
        tracker.mode = mode;
        tracker.noloop = noloop;
        tracker.redirect = redirect;
        tracker.redirect_broken = false;
        for prefix in prefixes {
            self.prefixes.entry(prefix.clone()).or_default().clients.insert(id);
            let bytes = prefix.len() + PREFIX_BYTES;
            tracker.bytes += if tracker.prefixes.insert(prefix) { bytes } else { 0 };
        }
        Ok(())
    }

    /// Disables tracking for a client. Its keys stay in the table until they change or are evicted. The table
    /// is cleared when the last client stops tracking.
    pub fn disable(&mut self, id: ClientId) {
        let Some(tracker) = self.clients.remove(&id) else { return };
        for prefix in tracker.prefixes {
            let Some(state) = self.prefixes.get_mut(&prefix) else { continue };
            state.clients.remove(&id);
            if state.clients.is_empty() {
                self.prefixes.remove(&prefix);
            }
        }
        if self.clients.is_empty() {
            self.clear();
        }
    }

    // ---- Keys ----

    /// Records that a client may have cached a key.
    pub fn remember(&mut self, id: ClientId, key: &[u8]) {
        let (hash, packed) = (hash_bytes(key), pack(id));
        let Some(mut entry) = self.table.get_mut(hash, key) else {
            self.table.insert_new(hash, HashField::new(key, &packed, None));
            self.pair_count += 1;
            return;
        };
        let purge_len = 2 * self.clients.len() + STALE_CLIENTS_MAX;
        let old = packed_ids(&entry);
        if old.is_empty() {
            let crowd = self.crowds.get_mut(key).expect("a key without packed IDs has a crowd");
            self.pair_count -= crowd.len();
            if crowd.insert(id) && crowd.len() > purge_len {
                crowd.retain(|id| self.clients.contains_key(id));
            }
            self.pair_count += crowd.len();
            return;
        }
        let Err(at) = old.binary_search(&packed) else { return };
        let mut ids = [&old[..at], &[packed], &old[at..]].concat();
        if ids.len() > purge_len {
            ids.retain(|other| *other == packed || self.clients.contains_key(&unpack(*other)));
        }
        self.pair_count = self.pair_count - old.len() + ids.len();
        if ids.len() > PACKED_CLIENTS_MAX {
            self.crowds.insert(key.into(), ids.drain(..).map(unpack).collect());
        }
        entry.set_value(ids.as_flattened());
    }

    /// Removes a changed key from the table. Returns `None` if no client may have cached it.
    pub fn take(&mut self, key: &[u8]) -> Option<TrackedKey> {
        let entry = self.table.remove(hash_bytes(key), key)?;
        let crowd = self.crowds.remove(key).unwrap_or_default();
        self.pair_count -= packed_ids(&entry).len() + crowd.len();
        Some(TrackedKey { entry, crowd })
    }

    /// Removes the keys whose names match from the table. Visits all keys.
    pub fn take_matching(&mut self, is_match: impl Fn(&[u8]) -> bool) -> Vec<TrackedKey> {
        let matching = self.table.iter().filter(|entry| is_match(entry.name()));
        let names: KeyNames = matching.map(|entry| entry.name().into()).collect();
        names.iter().filter_map(|name| self.take(name)).collect()
    }

    /// Returns the keys of each client, or `None` if they would take more than `max_bytes` in total.
    pub fn keys_by_client(&self, max_bytes: usize) -> Option<HashMap<ClientId, KeyNames>> {
        let (mut keys, mut bytes_left) = (HashMap::<ClientId, KeyNames>::new(), max_bytes);
        for entry in &self.table {
            let crowd = self.crowds.get(entry.name()).into_iter().flatten().copied();
            for id in packed_ids(&entry)
                .iter()
                .copied()
                .map(unpack)
                .chain(crowd)
                .filter(|id| self.get(*id).is_some())
            {
                bytes_left = bytes_left.checked_sub(size_of::<Box<[u8]>>() + entry.name().len())?;
                keys.entry(id).or_default().push(entry.name().into());
            }
        }
        Some(keys)
    }

    fn take_random(&mut self, rng: &mut Rng) -> Option<TrackedKey> {
        let key = self.table.random(&mut || rng.next_u64())?.name().to_vec();
        self.take(&key)
    }

    /// Records a changed key under each BCAST prefix that it matches. `by` is the client that changed it, if
    /// any.
    pub fn record_change(&mut self, db: usize, key: &[u8], by: Option<ClientId>) {
        // All prefixes of `key` that have not been visited are prefixes of `rest`.
        let mut rest = key;
        while let Some((prefix, state)) =
            self.prefixes.range_mut::<[u8], _>((Unbounded, Included(rest))).next_back()
        {
            let common = prefix.iter().zip(rest).take_while(|(a, b)| a == b).count();
            if common < prefix.len() {
                rest = &rest[..common];
                continue;
            }
            if state.keys.is_empty() {
                self.dirty_prefixes.insert(prefix.clone());
            }
            // If a key has several writers, record none of them. Each writer needs the invalidation for
            // the other writes, so NOLOOP must not suppress it.
            let writer = state.keys.entry(ChangedKey { name: key.into(), db }).or_insert(by);
            if *writer != by {
                *writer = None;
            }
            let Some(shorter) = common.checked_sub(1) else { break };
            rest = &rest[..shorter];
        }
    }

    /// Takes the pending invalidations of all prefixes.
    pub fn take_broadcasts(&mut self) -> Vec<PrefixInvalidation> {
        let dirty_prefixes = std::mem::take(&mut self.dirty_prefixes);
        let mut take = |prefix: &[u8]| {
            let state = self.prefixes.get_mut(prefix)?;
            let clients = state.clients.iter().copied().collect();
            Some(PrefixInvalidation { clients, keys: std::mem::take(&mut state.keys).into_iter().collect() })
        };
        dirty_prefixes.iter().filter_map(|prefix| take(prefix)).collect()
    }

    /// Removes all keys from the table.
    pub fn clear(&mut self) {
        self.table = Dict::default();
        self.crowds.clear();
        self.capped_len = None;
        self.pair_count = 0;
    }

    /// While memory is out, [`Tracking::shrink`] keeps the table at its present size. Emptying the table
    /// would need about as much memory for invalidations as it frees.
    pub fn set_out_of_memory(&mut self, is_out: bool) {
        self.capped_len = is_out.then(|| self.capped_len.unwrap_or(self.table.len().max(MIN_CAPPED_KEYS)));
    }

    /// Evicts and returns random keys: a bounded number if the table has more than `max` (0 means no limit),
    /// and while memory is out, as many as were added since the last call.
    pub fn shrink(&mut self, max: usize, rng: &mut Rng) -> Vec<TrackedKey> {
        let excess = if max == 0 { 0 } else { self.table.len().saturating_sub(max) };
        let growth = self.capped_len.map_or(0, |len| self.table.len().saturating_sub(len));
        let effort = SHRINK_BATCH_KEYS * (self.failed_shrinks + 1);
        let count = excess.min(effort).max(growth);
        self.failed_shrinks = if count < excess { self.failed_shrinks + 1 } else { 0 };
        (0..count).filter_map(|_| self.take_random(rng)).collect()
    }
}

/// Checks that the new prefixes overlap neither each other nor the client's current prefixes.
fn check_overlap(current: Option<&BTreeSet<Box<[u8]>>>, given: &[Box<[u8]>]) -> Result<(), PrefixOverlap> {
    let mut seen: BTreeSet<Box<[u8]>> = BTreeSet::new();
    for prefix in given {
        if let Some(existing) = current.and_then(|current| overlapping(current, prefix)) {
            return Err(PrefixOverlap::Existing { new: prefix.clone(), existing: existing.into() });
        }
        if let Some(first) = overlapping(&seen, prefix) {
            return Err(PrefixOverlap::Provided { first: first.into(), second: prefix.clone() });
        }
        seen.insert(prefix.clone());
    }
    Ok(())
}

/// Returns a member of `set` that overlaps `prefix`, meaning that one of the two starts with the other. Apart
/// from the empty prefix, the members must not overlap each other.
fn overlapping<'a>(set: &'a BTreeSet<Box<[u8]>>, prefix: &[u8]) -> Option<&'a [u8]> {
    // Test the empty prefix separately. `enable` adds it without an overlap check when a BCAST client gives
    // no prefix, so it is the only member that can overlap other members.
    let before = set.first().filter(|first| first.is_empty());
    let below = || set.range::<[u8], _>((Unbounded, Excluded(prefix))).next_back();
    let from = || set.range::<[u8], _>((Included(prefix), Unbounded)).next();
    let found = before
        .or_else(|| below().filter(|p| prefix.starts_with(p)))
        .or_else(|| from().filter(|p| p.starts_with(prefix)));
    found.map(|found| &**found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: ClientId = ClientId::new(1);

    fn options(mode: TrackingMode, prefixes: &[&str]) -> TrackingOptions {
        let prefixes = prefixes.iter().map(|p| p.as_bytes().into()).collect();
        TrackingOptions { mode, noloop: false, redirect: None, prefixes }
    }

    #[test]
    fn key_keeps_each_of_many_readers_once() {
        let (mut tracking, ids) = (Tracking::default(), Vec::from_iter((1..=300).map(ClientId::new)));
        for id in ids.iter().rev() {
            tracking.enable(*id, options(TrackingMode::Default, &[])).unwrap();
            tracking.remember(*id, b"key");
            tracking.remember(*id, b"key");
        }
        assert_eq!(tracking.pair_count, ids.len());
        assert!(tracking.take(b"key").unwrap().clients().eq(ids));
        assert!(tracking.pair_count == 0 && tracking.crowds.is_empty());
    }

    #[test]
    fn random_reads_and_changes_match_model() {
        for seed in 0..10 {
            let mut rng = Rng::from_seed(seed);
            let mut tracking = Tracking::default();
            let mut model: BTreeSet<(Vec<u8>, ClientId)> = BTreeSet::new();
            tracking.enable(CLIENT, options(TrackingMode::Default, &[])).unwrap();
            for _ in 0..3000 {
                let key = format!("k{}", rng.below(40)).into_bytes();
                let id = ClientId::new(1 + rng.below(5));
                match rng.below(100) {
                    0 => {
                        tracking.clear();
                        model.clear();
                    }
                    1 => {
                        let max = 1 + rng.below(10) as usize;
                        for tracked in tracking.shrink(max, &mut rng) {
                            let key = tracked.name();
                            let had = model.iter().filter(|(k, _)| **k == *key).map(|(_, id)| *id);
                            assert!(had.eq(tracked.clients()), "seed {seed}");
                            model.retain(|(k, _)| **k != *key);
                        }
                        assert!(tracking.key_count() <= max);
                    }
                    2..40 => {
                        let had: BTreeSet<_> =
                            model.iter().filter(|(k, _)| *k == key).map(|(_, id)| *id).collect();
                        model.retain(|(k, _)| *k != key);
                        assert!(
                            tracking.take(&key).iter().flat_map(TrackedKey::clients).eq(had),
                            "seed {seed}"
                        );
                    }
                    _ => {
                        tracking.remember(id, &key);
                        model.insert((key, id));
                    }
                }
                assert_eq!(tracking.item_count(), model.len(), "seed {seed}");
            }
            tracking.disable(CLIENT);
            assert_eq!(tracking.key_count(), 0);
        }
    }

    #[test]
    fn shrink_effort_grows_while_over_limit() {
        let mut tracking = Tracking::default();
        let mut rng = Rng::from_seed(1);
        for i in 0..1000 {
            tracking.remember(CLIENT, format!("k{i}").as_bytes());
        }
        let rounds: Vec<usize> =
            std::iter::repeat_with(|| tracking.shrink(10, &mut rng).len()).take_while(|n| *n > 0).collect();
        assert_eq!(rounds, [100, 200, 300, 390]);
        assert!(tracking.shrink(0, &mut rng).is_empty());
    }

    #[test]
    fn keys_are_listed_by_client_only_within_the_limit() {
        let mut tracking = Tracking::default();
        tracking.enable(CLIENT, options(TrackingMode::Default, &[])).unwrap();
        tracking.remember(CLIENT, b"key");
        tracking.remember(ClientId::new(2), b"of a closed client");
        assert_eq!(tracking.keys_by_client(19), Some([(CLIENT, vec![(*b"key").into()])].into()));
        assert_eq!(tracking.keys_by_client(18), None);
    }

    #[test]
    fn ids_of_disabled_clients_are_purged() {
        let mut tracking = Tracking::default();
        tracking.enable(CLIENT, options(TrackingMode::Default, &[])).unwrap();
        tracking.remember(CLIENT, b"k");
        for id in (2..10_000).map(ClientId::new) {
            tracking.enable(id, options(TrackingMode::Default, &[])).unwrap();
            tracking.remember(id, b"k");
            tracking.disable(id);
            assert!(tracking.item_count() <= 4 + STALE_CLIENTS_MAX);
        }
        assert!(tracking.take(b"k").unwrap().clients().any(|id| id == CLIENT));
    }

    #[test]
    fn overlapping_prefixes_are_rejected() {
        let mut tracking = Tracking::default();
        let mut enable =
            |prefixes: &[&str]| tracking.enable(CLIENT, options(TrackingMode::Broadcast, prefixes));
        assert_eq!(
            enable(&["foobar", "foo"]),
            Err(PrefixOverlap::Provided { first: (*b"foobar").into(), second: (*b"foo").into() })
        );
        assert_eq!(enable(&["foo", "bar"]), Ok(()));
        assert_eq!(
            enable(&["x", "fo"]),
            Err(PrefixOverlap::Existing { new: (*b"fo").into(), existing: (*b"foo").into() })
        );
        tracking.record_change(0, b"foo:1", Some(ClientId::new(7)));
        tracking.record_change(0, b"none", Some(ClientId::new(7)));
        tracking.record_change(0, b"foo:1", Some(ClientId::new(8)));
        let broadcasts = tracking.take_broadcasts();
        assert_eq!(broadcasts.len(), 1);
        assert_eq!(broadcasts[0].clients, [CLIENT]);
        assert_eq!(broadcasts[0].keys, [(ChangedKey { name: (*b"foo:1").into(), db: 0 }, None)]);
        assert!(tracking.take_broadcasts().is_empty());
        tracking.disable(CLIENT);
        assert_eq!(tracking.prefix_count(), 0);
    }
}
