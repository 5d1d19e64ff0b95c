//! Makes cold values hot. A lookup thaws its value in place, and waits for the disk if it must. A [`Fetch`]
//! reads the values of a command before the command runs, so that other clients need not wait. Fetching is
//! only an optimization.

use super::{ColdState, Pressure, UNLIMITED_LOAD_BYTES};
use crate::client_id::ClientId;
use crate::keyspace::{HashedKey, Keyspace};
use crate::value::Entry;
use crate::value::cold::plain::Plain;
use crate::value::cold::{ColdCopy, ColdValue, load_all};
use aikv_collections::entry::Mark;
use aikv_sys::alloc::ledger::TransitMemory;
use aikv_sys::background::{PoolHost, WorkerPool};
use aikv_sys::file::direct::MAX_READS;
use std::collections::HashSet;
use std::time::Duration;

/// Each thread has up to [`MAX_READS`] reads in progress.
const READER_THREADS: usize = 4;
/// No further fetch starts while the values being read need this much memory.
const MAX_FETCHING_BYTES: usize = 8 << 20;
/// Thawed values may exceed `maxmemory` by this multiple of `Settings::min_gain_bytes`, which makes about 5%.
/// The scan may leave twice the minimum gain at the end of a pass, and starts the next pass when new data
/// adds the minimum gain once more.
const THAWED_ALLOWANCE_FACTOR: usize = 3;
/// At most this fraction of `maxmemory` is read in advance for a transaction, a script or a replicated batch.
const SEQUENCE_DIVISOR: usize = 8;

/// The cold values that some commands are about to need.
#[derive(Default)]
pub struct Fetch {
    /// The values that are on disk.
    copies: Vec<ColdCopy>,
    /// The addresses of the entries that have been added.
    seen: HashSet<usize, foldhash::fast::FixedState>,
    hot_bytes: usize,
    /// Further keys are ignored once `hot_bytes` has reached this limit.
    max_bytes: Option<usize>,
}

impl Fetch {
    /// Creates a fetch for commands that run one after another, and so need not have all values at once.
    pub fn for_sequence(keyspace: &Keyspace) -> Fetch {
        let max_bytes = keyspace.cold.max_bytes().map_or(UNLIMITED_LOAD_BYTES, |max| max / SEQUENCE_DIVISOR);
        Fetch { max_bytes: Some(max_bytes), ..Fetch::default() }
    }

    /// Declares that further keys are only likely to be needed. They are ignored beyond a small size.
    pub fn start_reading_ahead(&mut self, keyspace: &Keyspace) {
        self.max_bytes = Some(keyspace.cold.batch_bytes());
    }

    /// Adds the value of a key if it is cold.
    pub fn add(&mut self, keyspace: &Keyspace, db: usize, key: HashedKey<'_>) {
        if self.max_bytes.is_none_or(|max| self.hot_bytes < max)
            && let Some(entry) = keyspace.dbs.for_key(db, key).get(key)
            && let Some(value) = ColdValue::of(&entry)
            && self.seen.insert(entry.key().as_ptr().addr())
        {
            self.hot_bytes += value.hot_bytes();
            if value.is_on_disk() {
                self.copies.extend(ColdCopy::of(db, &entry));
            }
        }
    }

    /// Returns the memory that the values need once they are hot.
    pub fn hot_bytes(&self) -> usize {
        self.hot_bytes
    }

    /// Returns true if any of the values is on disk.
    pub fn needs_disk(&self) -> bool {
        !self.copies.is_empty()
    }
}

/// The fetches of several clients, which share a job.
#[derive(Default)]
struct FetchGroup {
    clients: Vec<ClientId>,
    copies: Vec<ColdCopy>,
    loaded: Vec<Plain>,
    hot_bytes: usize,
}

impl FetchGroup {
    fn load(mut self) -> FetchGroup {
        self.loaded = load_all(&Vec::from_iter(self.copies.iter().map(|copy| &copy.value)));
        self
    }
}

/// A value that was thawed although it could not be frozen again in time, because the tier is full or a long
/// request is running. It returns to its old cold form, without a write, unless the command changes it. Reads
/// would otherwise fill the memory.
struct TransientThaw {
    cold: ColdCopy,
    plain: Plain,
}

pub(super) struct ThawState {
    readers: WorkerPool<FetchGroup>,
    /// The fetches that have not been submitted yet.
    group: FetchGroup,
    /// The number of fetches whose clients [`Keyspace::poll_fetches`] has not returned yet.
    fetches: usize,
    fetching_memory: TransitMemory,
    transient: Vec<TransientThaw>,
    transient_memory: TransitMemory,
    /// True from [`Keyspace::release_thawed_values`] until the event loop continues.
    is_in_long_request: bool,
    /// The memory that thawing has taken and freezing has not freed again.
    thawed_bytes: usize,
    /// The memory that thawing has taken since the last pass ended.
    recent_bytes: usize,
}

impl ThawState {
    pub(super) fn new(host: PoolHost) -> ThawState {
        let readers = WorkerPool::new("aikv-tier-read", READER_THREADS, host);
        let (group, transient) = Default::default();
        ThawState {
            readers,
            group,
            fetches: 0,
            fetching_memory: TransitMemory::default(),
            transient,
            transient_memory: TransitMemory::default(),
            is_in_long_request: false,
            thawed_bytes: 0,
            recent_bytes: 0,
        }
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.fetching_memory.bytes() + self.transient_memory.bytes()
    }

    pub(super) fn has_work(&self) -> bool {
        !self.group.clients.is_empty()
            || !self.transient.is_empty()
            || self.is_in_long_request
            || self.readers.has_inline_result()
    }

    pub(super) fn record_freed(&mut self, bytes: usize) {
        self.thawed_bytes = self.thawed_bytes.saturating_sub(bytes);
    }

    /// Stops counting the thawed values that must have been deleted, since a pass found only `hot_bytes`.
    pub(super) fn clamp_thawed_bytes(&mut self, hot_bytes: usize) {
        // The pass does not count the overhead of allocations.
        self.thawed_bytes = self.thawed_bytes.min(2 * hot_bytes + std::mem::take(&mut self.recent_bytes));
    }

    pub(super) fn thawed_bytes(&self) -> usize {
        self.thawed_bytes
    }
}

impl ColdState {
    /// Prepares an entry for a command that uses its value.
    #[inline(always)]
    pub(in crate::keyspace) fn on_access(&mut self, db: usize, entry: &mut Entry) {
        if entry.is_cold_or_idle() {
            self.warm(db, entry);
        }
    }

    #[cold]
    #[inline(never)]
    fn warm(&mut self, db: usize, entry: &mut Entry) {
        match ColdValue::of(entry).map(|value| value.load()) {
            Some(plain) => self.thaw(db, entry, plain),
            None => entry.set_mark(Mark::Reused),
        }
    }

    fn max_thawed_bytes(&self) -> usize {
        THAWED_ALLOWANCE_FACTOR * self.settings.min_gain_bytes()
    }

    pub(in crate::keyspace) fn thawed_allowance_bytes(&self) -> usize {
        self.thaws.thawed_bytes.min(self.max_thawed_bytes())
    }

    fn thaw(&mut self, db: usize, entry: &mut Entry, plain: Plain) {
        let value = ColdValue::of(entry).expect("the entry is cold");
        let added_bytes = value.hot_bytes().saturating_sub(value.memory_bytes());
        let can_return = if value.is_on_disk() { self.tier.has_room(0) } else { self.settings.compresses() };
        if (can_return && !self.thaws.is_in_long_request)
            || self.thaws.thawed_bytes + added_bytes <= self.max_thawed_bytes()
        {
            self.thaws.thawed_bytes += added_bytes;
            self.thaws.recent_bytes += added_bytes;
        } else if let Some(cold) = ColdCopy::of(db, entry) {
            self.thaws.transient_memory.add(added_bytes + cold.memory_bytes() + plain.bytes().len());
            self.thaws.transient.push(TransientThaw { cold, plain: plain.clone() });
        }
        plain.store_in(entry);
        entry.set_mark(Mark::Reused);
        self.tier.stats().thaws.add(1);
        if self.settings.is_forced {
            self.forced_keys.push((db, entry.key().into()));
        }
    }

    fn submit_fetches(&mut self) {
        let group = std::mem::take(&mut self.thaws.group);
        let is_forced = self.settings.is_forced;
        self.thaws.readers.submit(move || {
            if is_forced {
                // Vary the order of events in tests.
                std::thread::sleep(Duration::from_micros(
                    (aikv_sys::process::os_random_u64() % 2000).saturating_sub(1700),
                ));
            }
            group.load()
        });
    }
}

impl Keyspace {
    /// Returns false if new fetches should wait for those in progress.
    pub fn can_fetch(&self) -> bool {
        self.cold.thaws.buffer_bytes() < MAX_FETCHING_BYTES
    }

    /// Returns the number of clients that [`Keyspace::poll_fetches`] has yet to return.
    pub fn fetch_count(&self) -> usize {
        self.cold.thaws.fetches
    }

    /// Reads values in the background. [`Keyspace::poll_fetches`] returns `client` once they are hot.
    pub fn start_fetch(&mut self, client: ClientId, fetch: Fetch) {
        let thaws = &mut self.cold.thaws;
        thaws.fetching_memory.add(fetch.hot_bytes);
        thaws.group.hot_bytes += fetch.hot_bytes;
        thaws.group.clients.push(client);
        thaws.fetches += 1;
        thaws.group.copies.extend(fetch.copies);
        if thaws.group.copies.len() >= MAX_READS {
            self.cold.submit_fetches();
        }
    }

    /// Thaws the values of finished fetches, returns their clients, and submits the new fetches. The values
    /// stay hot at least until the next [`Keyspace::install_frozen`].
    pub fn poll_fetches(&mut self) -> Vec<ClientId> {
        let mut clients = Vec::new();
        while let Some(mut group) = self.cold.thaws.readers.try_take() {
            let memory = &mut self.cold.thaws.fetching_memory;
            memory.set(memory.bytes() - group.hot_bytes);
            clients.append(&mut group.clients);
            self.thaw_fetched(group);
        }
        if !self.cold.thaws.group.clients.is_empty() {
            self.cold.submit_fetches();
        }
        self.cold.thaws.fetches -= clients.len();
        clients
    }

    /// Reads values in parallel and waits for them. For commands that cannot be postponed.
    pub fn fetch_now(&mut self, fetch: Fetch) {
        self.thaw_fetched(FetchGroup { copies: fetch.copies, ..FetchGroup::default() }.load());
    }

    fn thaw_fetched(&mut self, group: FetchGroup) {
        for (ColdCopy { db, shell, value }, plain) in group.copies.into_iter().zip(group.loaded) {
            let entry = self.dbs.get_mut(db).and_then(|db| db.get_unchanged(HashedKey::new(shell.key())));
            if let Some(mut entry) = entry.filter(|entry| value.is_in(entry)) {
                self.cold.thaw(db, &mut entry, plain);
            }
        }
    }

    /// Keeps the values that a long request has only read from filling the memory. Call this between two
    /// lookups.
    #[inline]
    pub fn release_thawed_values(&mut self) {
        if self.uses_cold_values {
            let max_bytes =
                self.cold.max_bytes().map_or(UNLIMITED_LOAD_BYTES, |_| self.cold.max_thawed_bytes());
            if self.cold.thaws.transient_memory.bytes() > max_bytes {
                self.undo_transient_thaws();
            }
            self.cold.thaws.is_in_long_request = true;
        }
    }

    pub(super) fn undo_transient_thaws(&mut self) {
        self.cold.thaws.is_in_long_request = false;
        let bytes = std::mem::take(&mut self.cold.thaws.transient_memory).bytes();
        if bytes == 0 {
            return;
        }
        let is_memory_short = match self.cold.max_bytes() {
            Some(_) => self.pressure() != Pressure::None,
            None => bytes > UNLIMITED_LOAD_BYTES,
        };
        for TransientThaw { cold, plain } in std::mem::take(&mut self.cold.thaws.transient) {
            let entry =
                self.dbs.get_mut(cold.db).and_then(|db| db.get_unchanged(HashedKey::new(cold.shell.key())));
            if let Some(mut entry) = entry.filter(|entry| is_memory_short && plain.is_in(entry)) {
                cold.value.store_in(&mut entry);
            }
        }
    }
}
