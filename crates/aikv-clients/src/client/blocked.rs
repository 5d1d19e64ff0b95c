//! Indexes of blocked clients (by key, deadline and replication offset) and of watched keys. Blocking
//! commands and WATCH share one index of keys. Removing a client costs O(log n) per key, where n is the
//! number of clients on that key.

use super::wait_meter::WaitMeter;
use super::waiting::{WaitCause, WaitQueue};
use super::{BlockReason, BlockedOnKeys, Client};
use aikv_db::client_id::ClientId;
use aikv_db::keyspace::change_log::{ChangeKind, KeyspaceChange};
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::propagation::ReplOffset;
use aikv_db::value::ValueType;
use aikv_sys::clock::MonoMs;
use aikv_sys::util::shrink::shrink_if_sparse;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

/// A database index and a key.
pub type DbKey = (usize, Box<[u8]>);

/// A sequence number that orders blocked clients first in, first out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockSeq(u64);

impl BlockSeq {
    const LAST: BlockSeq = BlockSeq(u64::MAX);

    /// Returns the following sequence number.
    pub fn next(self) -> BlockSeq {
        BlockSeq(self.0 + 1)
    }
}

impl Ord for BlockSeq {
    fn cmp(&self, other: &BlockSeq) -> Ordering {
        #[cfg(test)]
        tests::count_comparison();
        self.0.cmp(&other.0)
    }
}

impl PartialOrd for BlockSeq {
    fn partial_cmp(&self, other: &BlockSeq) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The clients that are blocked on or watching one key.
#[derive(Default)]
struct KeyWaiters {
    /// Blocked clients, ordered by wake condition and then by arrival.
    waiters: BTreeMap<(WakeCondition, BlockSeq), ClientId>,
    /// The clients that watch the key. The `bool` is true if the key existed at the time of WATCH.
    watchers: BTreeMap<ClientId, bool>,
    /// Whether the key is in the ready queue.
    ready: bool,
}

/// The condition that wakes a blocked client. A client waits either for any write to the key, or for the key
/// to hold a value of a given type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WakeCondition(u8);

impl WakeCondition {
    const ANY_WRITE: WakeCondition = WakeCondition(0);

    fn of(kind: Option<ValueType>) -> WakeCondition {
        kind.map_or(WakeCondition::ANY_WRITE, |kind| WakeCondition(1 + kind as u8))
    }
}

impl KeyWaiters {
    fn first_from(&self, condition: WakeCondition, from: BlockSeq) -> Option<(BlockSeq, ClientId)> {
        let mut later = self.waiters.range((condition, from)..=(condition, BlockSeq::LAST));
        later.next().map(|((_, seq), id)| (*seq, *id))
    }

    fn has_any_write_waiter(&self) -> bool {
        self.first_from(WakeCondition::ANY_WRITE, BlockSeq::default()).is_some()
    }
}

/// The keys that one client watches.
#[derive(Default)]
pub struct WatchedKeys {
    /// The watched keys. The `bool` is true if the key existed and was not expired at the time of WATCH.
    keys: Vec<(DbKey, bool)>,
    /// Total length of the keys.
    keys_bytes: usize,
    /// Whether a watched key has been modified (`CLIENT_DIRTY_CAS` in Redis).
    pub(crate) changed: bool,
    /// The key whose change has ended the watches. The failure of EXEC reveals that change.
    changed_key: Option<DbKey>,
}

impl WatchedKeys {
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns the database index of each watched key.
    pub fn databases(&self) -> impl Iterator<Item = usize> + '_ {
        self.keys.iter().map(|((db, _), _)| *db)
    }

    /// Returns the heap usage.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.keys.len() * size_of::<(DbKey, bool)>() + self.keys_bytes
    }
}

/// Counts of blocked clients and keys, for INFO.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockedStats {
    /// `blocked_clients`. Excludes clients that are waiting for the end of a pause, a script or a dataset
    /// load.
    pub clients: usize,
    /// `total_blocking_keys`.
    pub keys: usize,
    /// Keys on which a client waits for any write, including deletion.
    pub any_write_keys: usize,
    /// `total_watched_keys`.
    pub watched_keys: usize,
}

/// All blocked clients and watched keys.
#[derive(Default)]
pub struct BlockedClients {
    /// Indexed by database.
    by_key: Vec<HashMap<Box<[u8]>, KeyWaiters>>,
    watching: HashMap<ClientId, WatchedKeys>,
    waiting: WaitQueue,
    /// Times at which blocked commands time out.
    deadlines: BTreeSet<(MonoMs, ClientId)>,
    /// Times at which blocked commands are retried even if no key is ready.
    retries: BTreeSet<(MonoMs, ClientId)>,
    /// Blocked commands whose retry waits for the end of a cutover.
    postponed: BTreeMap<BlockSeq, ClientId>,
    /// Offsets that must be fsynced locally (WAITAOF).
    aof_waiters: BTreeSet<(ReplOffset, ClientId)>,
    /// Offsets that replicas must acknowledge.
    replica_waiters: BTreeSet<(ReplOffset, ClientId)>,
    ready: VecDeque<DbKey>,
    last_seq: BlockSeq,
    stats: BlockedStats,
}

impl BlockedClients {
    /// Returns the current counts, for INFO.
    pub fn stats(&self) -> BlockedStats {
        self.stats
    }

    /// Returns true if no client is blocked on a key.
    pub fn has_no_blocked_keys(&self) -> bool {
        self.stats.keys == 0
    }

    /// Returns true if no client is watching a key.
    pub fn has_no_watchers(&self) -> bool {
        self.watching.is_empty()
    }

    /// Returns the number of clients that watch at least one key.
    pub fn watching_clients(&self) -> usize {
        self.watching.values().filter(|watching| !watching.keys.is_empty()).count()
    }

    /// Returns the number of blocked clients that have a timeout.
    pub fn deadline_count(&self) -> usize {
        self.deadlines.len()
    }

    // ---- Blocking ----

    /// Blocks a client and adds it to the indexes.
    pub fn block(&mut self, client: &mut Client, mut reason: BlockReason) {
        if let BlockReason::Keys(blocked) = &mut reason {
            self.last_seq = self.last_seq.next();
            blocked.seq = self.last_seq;
            self.add_waiter(client.id, blocked);
            self.retries.extend(blocked.retry_at.map(|at| (at, client.id)));
        }
        if let BlockReason::Acks(wait, _) = &reason {
            self.aof_waiters.extend(wait.local_offset.map(|offset| (offset, client.id)));
            self.replica_waiters.extend((wait.replicas > 0).then_some((wait.replica_offset, client.id)));
        }
        if let Some(deadline) = reason.deadline() {
            self.deadlines.insert((deadline, client.id));
        }
        self.stats.clients += usize::from(reason.counts_as_blocked());
        client.blocked = Some(Box::new(reason));
    }

    /// Returns the queue of waiting requests.
    #[inline]
    pub fn waiting(&self) -> &WaitQueue {
        &self.waiting
    }

    /// Returns the statistics of all causes of waiting requests.
    pub fn wait_meters_mut(&mut self) -> &mut [WaitMeter] {
        &mut self.waiting.meters
    }

    /// Adds the time since the previous call to those statistics.
    #[inline]
    pub fn advance_wait_meters(&mut self, elapsed_us: u64) {
        self.waiting.advance_meters(elapsed_us);
    }

    /// Adds a client's next request to the queue of waiting requests, or its task if it has one.
    pub fn wait(&mut self, client: &mut Client, cause: WaitCause, now: MonoMs) {
        let ticket = self.waiting.push(client, cause, now);
        match client.blocked.as_deref_mut() {
            None => self.block(client, BlockReason::Waiting(ticket)),
            Some(BlockReason::Task(task)) => assert!(task.ticket.replace(ticket).is_none()),
            Some(_) => unreachable!("a blocked client runs no request"),
        }
    }

    /// Removes a client from the queue, and unblocks it unless it has a task. Returns false if the client
    /// does not wait for `cause`.
    pub fn end_wait(&mut self, client: &mut Client, cause: WaitCause) -> bool {
        let ticket = client.blocked.as_deref().and_then(BlockReason::ticket);
        let Some(ticket) = ticket.filter(|ticket| ticket.cause() == cause) else { return false };
        if let Some(BlockReason::Task(task)) = client.blocked.as_deref_mut() {
            task.ticket = None;
            self.waiting.remove(ticket);
        } else {
            self.unblock(client);
        }
        true
    }

    /// Unblocks a client, so that its buffered requests can run, and returns the reason why it was blocked.
    pub fn unblock(&mut self, client: &mut Client) -> Option<BlockReason> {
        let reason = *client.blocked.take()?;
        client.wake();
        if let Some(ticket) = reason.ticket() {
            self.waiting.remove(ticket);
        }
        match &reason {
            BlockReason::Keys(blocked) => {
                self.remove_waiter(blocked);
                self.postponed.remove(&blocked.seq);
                if let Some(at) = &blocked.retry_at {
                    self.retries.remove(&(*at, client.id));
                }
            }
            BlockReason::Acks(wait, _) => {
                if let Some(offset) = wait.local_offset {
                    self.aof_waiters.remove(&(offset, client.id));
                }
                self.replica_waiters.remove(&(wait.replica_offset, client.id));
            }
            _ => {}
        }
        if let Some(deadline) = reason.deadline() {
            self.deadlines.remove(&(deadline, client.id));
        }
        self.stats.clients -= usize::from(reason.counts_as_blocked());
        Some(reason)
    }

    fn add_waiter(&mut self, id: ClientId, blocked: &BlockedOnKeys) {
        let condition = WakeCondition::of(blocked.on.kind);
        for key in &blocked.on.keys {
            let entry = entry_for(&mut self.by_key, blocked.db, key);
            self.stats.keys += usize::from(entry.waiters.is_empty());
            self.stats.any_write_keys +=
                usize::from(condition == WakeCondition::ANY_WRITE && !entry.has_any_write_waiter());
            entry.waiters.insert((condition, blocked.seq), id);
        }
    }

    fn remove_waiter(&mut self, blocked: &BlockedOnKeys) {
        let condition = WakeCondition::of(blocked.on.kind);
        for key in &blocked.on.keys {
            let Some(entry) = self.by_key[blocked.db].get_mut(&**key) else { continue };
            if entry.waiters.remove(&(condition, blocked.seq)).is_none() {
                // The command named this key twice.
                continue;
            }
            self.stats.keys -= usize::from(entry.waiters.is_empty());
            self.stats.any_write_keys -=
                usize::from(condition == WakeCondition::ANY_WRITE && !entry.has_any_write_waiter());
            if entry.waiters.is_empty() && entry.watchers.is_empty() {
                self.by_key[blocked.db].remove(&**key);
                shrink_if_sparse(&mut self.by_key[blocked.db]);
            }
        }
    }

    /// Returns the client with the earliest deadline, if that has passed.
    pub fn next_timed_out(&self, now: MonoMs) -> Option<ClientId> {
        self.deadlines.first().filter(|(at, _)| *at <= now).map(|(_, id)| *id)
    }

    /// Returns the earliest timeout or retry time.
    pub fn next_deadline(&self) -> Option<MonoMs> {
        self.deadlines.first().into_iter().chain(self.retries.first()).map(|(at, _)| *at).min()
    }

    /// Removes and returns a client whose retry time has passed.
    pub fn pop_due_retry(&mut self, now: MonoMs) -> Option<ClientId> {
        let due = *self.retries.first().filter(|(at, _)| *at <= now)?;
        self.retries.remove(&due);
        Some(due.1)
    }

    /// Sets or clears the retry time of a client that stays blocked.
    pub fn set_retry(&mut self, id: ClientId, blocked: &mut BlockedOnKeys, at: Option<MonoMs>) {
        if let Some(old) = std::mem::replace(&mut blocked.retry_at, at) {
            self.retries.remove(&(old, id));
        }
        self.retries.extend(at.map(|at| (at, id)));
    }

    /// Records that a client stays blocked, and must be retried after a cutover.
    pub fn postpone_retry(&mut self, id: ClientId, blocked: &BlockedOnKeys) {
        self.postponed.insert(blocked.seq, id);
    }

    /// Returns true if a retry waits for the end of a cutover.
    pub fn has_postponed_retries(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// Removes and returns the clients whose retry was postponed, the longest-waiting one first.
    pub fn take_postponed_retries(&mut self) -> impl Iterator<Item = ClientId> + use<> {
        std::mem::take(&mut self.postponed).into_values()
    }

    /// Returns the clients that wait for a local fsync and whose target offset is at most `offset`.
    pub fn aof_waiters_up_to(&self, offset: ReplOffset) -> Vec<ClientId> {
        self.aof_waiters.range(..=(offset, ClientId::MAX)).map(|(_, id)| *id).collect()
    }

    /// Returns the clients that wait for replica acknowledgments and whose target offset is at most `offset`.
    pub fn replica_waiters_up_to(&self, offset: ReplOffset) -> Vec<ClientId> {
        self.replica_waiters.range(..=(offset, ClientId::MAX)).map(|(_, id)| *id).collect()
    }

    // ---- Ready keys ----

    /// Removes and returns the next key whose blocked clients should be served.
    pub fn pop_ready_key(&mut self) -> Option<DbKey> {
        let (db, key) = self.ready.pop_front()?;
        if let Some(entry) = self.by_key[db].get_mut(&key) {
            entry.ready = false;
        }
        Some((db, key))
    }

    /// Returns the last sequence number assigned. Clients that block later get higher ones.
    pub fn last_seq(&self) -> BlockSeq {
        self.last_seq
    }

    /// Returns the longest-waiting client whose wake condition the key now meets. `found` is the type of the
    /// key's value, or `None` if the key does not exist. Clients with a sequence number below `from` are
    /// skipped.
    pub fn next_waiter(
        &self,
        db_key: &DbKey,
        found: Option<ValueType>,
        from: BlockSeq,
    ) -> Option<(BlockSeq, ClientId)> {
        let (db, key) = db_key;
        let entry = self.by_key.get(*db)?.get(key)?;
        let any = entry.first_from(WakeCondition::ANY_WRITE, from);
        let of_kind = found.and_then(|kind| entry.first_from(WakeCondition::of(Some(kind)), from));
        any.into_iter().chain(of_kind).min()
    }

    fn mark_key_ready(&mut self, db: usize, key: &[u8]) {
        if let Some(entry) = self.by_key.get_mut(db).and_then(|keys| keys.get_mut(key))
            && !entry.waiters.is_empty()
            && !std::mem::replace(&mut entry.ready, true)
        {
            self.ready.push_back((db, key.into()));
        }
    }

    /// Called when the database `db` is flushed or replaced. Every key in `db` on which a client is blocked
    /// is marked as ready. The key with the longest-waiting client is queued first.
    fn mark_db_ready(&mut self, db: usize) {
        let Some(keys) = self.by_key.get(db) else { return };
        let first = |entry: &KeyWaiters| entry.waiters.keys().map(|(_, seq)| *seq).min();
        let blocked_keys = keys.iter().filter_map(|(key, entry)| Some((first(entry)?, key.clone())));
        let mut blocked_keys: Vec<(BlockSeq, Box<[u8]>)> = blocked_keys.collect();
        blocked_keys.sort();
        for (_, key) in &blocked_keys {
            self.mark_key_ready(db, key);
        }
    }

    // ---- WATCH ----

    /// Watches a key in the client's selected database.
    pub fn watch(&mut self, client: &Client, keyspace: &Keyspace, key: &[u8]) {
        let entry = entry_for(&mut self.by_key, client.db, key);
        if entry.watchers.contains_key(&client.id) {
            return;
        }
        let existed = keyspace.peek(client.db, HashedKey::new(key)).is_some();
        self.stats.watched_keys += usize::from(entry.watchers.is_empty());
        entry.watchers.insert(client.id, existed);
        let watching = self.watching.entry(client.id).or_default();
        watching.keys.push(((client.db, key.into()), existed));
        watching.keys_bytes += key.len();
    }

    /// Makes the client's next EXEC fail, as if a watched key had changed. As in Redis, its watches end, so
    /// that later writes do not visit them.
    pub(super) fn mark_watch_changed(&mut self, id: ClientId) {
        self.unwatch(id);
        self.watching.entry(id).or_default().changed = true;
    }

    /// Removes all watches of a client.
    pub fn unwatch(&mut self, id: ClientId) {
        let Some(watching) = self.watching.remove(&id) else { return };
        for ((db, key), _) in watching.keys {
            let Some(entry) = self.by_key[db].get_mut(&key) else { continue };
            entry.watchers.remove(&id);
            self.stats.watched_keys -= usize::from(entry.watchers.is_empty());
            if entry.waiters.is_empty() && entry.watchers.is_empty() {
                self.by_key[db].remove(&key);
                shrink_if_sparse(&mut self.by_key[db]);
            }
        }
    }

    /// Returns the keys that a client watches, or `None` if there are none.
    pub fn watching(&self, id: ClientId) -> Option<&WatchedKeys> {
        self.watching.get(&id)
    }

    /// Returns the keys on which the result of the client's watches depends.
    pub fn watched_keys(&self, id: ClientId) -> impl Iterator<Item = &DbKey> {
        let watching = self.watching.get(&id).into_iter();
        watching.flat_map(|it| it.keys.iter().map(|(key, _)| key).chain(&it.changed_key))
    }

    /// Returns true if a watched key was modified, or existed at the time of WATCH and has since expired.
    pub fn has_watched_key_changed(&self, id: ClientId, keyspace: &Keyspace) -> bool {
        let has_expired =
            |((db, key), existed): &(DbKey, bool)| *existed && keyspace.is_expired(*db, HashedKey::new(key));
        self.watching
            .get(&id)
            .is_some_and(|watching| watching.changed || watching.keys.iter().any(has_expired))
    }

    /// Calls `touched` for watched keys in `dbs`, and marks the watching client as dirty if the result is
    /// true. The second argument of `touched` is true if the key existed at the time of WATCH.
    fn mark_dirty_in_dbs(&mut self, dbs: &[usize], touched: impl Fn(&DbKey, bool) -> bool) {
        for watching in self.watching.values_mut() {
            let is_touched =
                |(db_key, existed): &(DbKey, bool)| dbs.contains(&db_key.0) && touched(db_key, *existed);
            watching.changed = watching.changed || watching.keys.iter().any(is_touched);
        }
    }

    // ---- Keyspace changes ----

    /// Handles a keyspace change: marks the clients that watch the key as dirty, and queues the key if
    /// clients are blocked on it.
    pub fn on_change(&mut self, change: &KeyspaceChange, keyspace: &Keyspace) {
        match change {
            KeyspaceChange::Key { kind: ChangeKind::EventOnly | ChangeKind::MetadataOnly, .. }
            | KeyspaceChange::Fields { .. } => {}
            KeyspaceChange::Key { db, key, kind, .. } => self.on_key_changed(*db, key, *kind),
            KeyspaceChange::Flush(Some(db)) => self.on_flush(&[*db]),
            KeyspaceChange::Flush(None) => self.on_flush(&Vec::from_iter(0..self.by_key.len())),
            KeyspaceChange::Trim(_) => self.on_flush(&[0]),
            KeyspaceChange::Swap(a, b) => {
                // A key that did not exist at the time of WATCH and does not exist now is unaffected.
                let exists = |(db, key): &DbKey| keyspace.peek(*db, HashedKey::new(key)).is_some();
                self.mark_dirty_in_dbs(&[*a, *b], |db_key, existed| existed || exists(db_key));
                self.mark_db_ready(*a);
                self.mark_db_ready(*b);
            }
        }
    }

    /// Handles a replacement of the whole dataset. Marks every client that watches a key as dirty, so that
    /// its EXEC fails. Every key on which a client is blocked is marked as ready.
    pub fn on_dataset_replaced(&mut self) {
        for watching in self.watching.values_mut() {
            watching.changed = true;
        }
        for db in 0..self.by_key.len() {
            self.mark_db_ready(db);
        }
    }

    fn on_key_changed(&mut self, db: usize, key: &[u8], kind: ChangeKind) {
        let Some(entry) = self.by_key.get(db).and_then(|keys| keys.get(key)) else { return };
        if !entry.watchers.is_empty() {
            let touched = |existed: bool| existed || kind != ChangeKind::Expired;
            let watchers = entry.watchers.iter().filter(|(_, existed)| touched(**existed));
            let watchers: Vec<ClientId> = watchers.map(|(id, _)| *id).collect();
            for id in watchers {
                self.mark_watch_changed(id);
                self.watching.entry(id).or_default().changed_key = Some((db, key.into()));
            }
        }
        self.mark_key_ready(db, key);
    }

    /// Marks a client as dirty if it watches a key in `dbs` that existed at the time of WATCH. Also wakes the
    /// clients that wait for any write to a key in `dbs`.
    fn on_flush(&mut self, dbs: &[usize]) {
        self.mark_dirty_in_dbs(dbs, |_, existed| existed);
        for db in dbs {
            self.mark_db_ready(*db);
        }
    }
}

/// Returns the entry for a key, creating it if needed.
fn entry_for<'a>(
    by_key: &'a mut Vec<HashMap<Box<[u8]>, KeyWaiters>>,
    db: usize,
    key: &[u8],
) -> &'a mut KeyWaiters {
    if by_key.len() <= db {
        by_key.resize_with(db + 1, HashMap::new);
    }
    by_key[db].entry(key.into()).or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ConnInfo;
    use aikv_db::command::BlockOn;
    use aikv_db::command::table::{Command, placeholder_command};
    use aikv_db::handle::HandleIssuer;
    use aikv_db::keyspace::LazyFreeHandle;
    use aikv_db::keyspace::change_log::event;
    use aikv_db::keyspace::lru_lfu::{AccessClock, AccessPolicy};
    use aikv_db::resp::OwnedArgs;
    use aikv_sys::util::rng::Rng;
    use std::cell::Cell;

    thread_local! {
        static COMPARISONS: Cell<u64> = const { Cell::new(0) };
    }

    pub(super) fn count_comparison() {
        COMPARISONS.set(COMPARISONS.get() + 1);
    }

    fn command() -> &'static Command {
        placeholder_command()
    }

    fn keyspace() -> Keyspace {
        Keyspace::new(2, AccessClock::new(AccessPolicy::Lru, 0), 1, LazyFreeHandle::inline())
    }

    fn client(id: u64) -> Client {
        Client::new(
            ClientId::new(id),
            HandleIssuer::default().issue(),
            ConnInfo::default(),
            MonoMs::default(),
        )
    }

    fn for_keys(command: &'static Command, keys: Vec<Vec<u8>>, kind: Option<ValueType>) -> BlockReason {
        let on = BlockOn { keys, kind, timeout_ms: 0, args: None, retry_after_ms: None };
        let (args, seq) = (OwnedArgs::default(), BlockSeq::default());
        BlockReason::Keys(BlockedOnKeys { command, args, on, db: 0, deadline: None, retry_at: None, seq })
    }

    fn written(key: &[u8]) -> KeyspaceChange {
        KeyspaceChange::Key { db: 0, key: key.into(), event: event::NEW, kind: ChangeKind::Modified }
    }

    #[test]
    fn unblocking_cost_is_logarithmic_in_waiters() {
        const CLIENTS: u64 = 3000;
        const KEYS: u64 = 20;
        let (command, keyspace, mut registry) = (command(), keyspace(), BlockedClients::default());
        let keys: Vec<Vec<u8>> = (0..KEYS).map(|key| key.to_string().into_bytes()).collect();
        let mut clients: Vec<Client> = (1..=CLIENTS).map(client).collect();
        for client in &mut clients {
            registry.block(client, for_keys(command, keys.clone(), Some(ValueType::List)));
            for key in &keys {
                registry.watch(client, &keyspace, key);
            }
        }
        assert_eq!(
            registry.stats(),
            BlockedStats { clients: 3000, keys: 20, any_write_keys: 0, watched_keys: 20 }
        );
        registry.on_change(&written(b"7"), &keyspace);
        let db_key = registry.pop_ready_key().unwrap();
        COMPARISONS.set(0);
        let first = registry.next_waiter(&db_key, Some(ValueType::List), BlockSeq::default());
        assert_eq!(first.map(|(_, id)| id), Some(ClientId::new(1)));
        assert_eq!(registry.next_waiter(&db_key, Some(ValueType::Set), BlockSeq::default()), None);
        assert!(COMPARISONS.get() < 200, "{}", COMPARISONS.get());
        COMPARISONS.set(0);
        for client in &mut clients {
            assert!(registry.watching(client.id).unwrap().changed);
            registry.unblock(client).unwrap();
            registry.unwatch(client.id);
        }
        let each = COMPARISONS.get() / (CLIENTS * KEYS);
        assert!(each < 60, "{each} comparisons to leave a key");
        assert_eq!(
            (registry.stats(), registry.has_no_blocked_keys(), registry.has_no_watchers()),
            (BlockedStats::default(), true, true)
        );
        assert!(registry.by_key.iter().all(HashMap::is_empty));
    }

    #[test]
    fn blocked_client_memory_includes_its_keys() {
        let (mut registry, mut client) = (BlockedClients::default(), client(1));
        let before = client.memory_bytes();
        registry.block(&mut client, for_keys(command(), vec![vec![b'k'; 1_000_000]], Some(ValueType::List)));
        assert!(client.memory_bytes() > before + 2_000_000, "the client and the index each hold the key");
    }

    #[test]
    fn replacing_the_dataset_fails_watches() {
        let (mut registry, keyspace, client) = (BlockedClients::default(), keyspace(), client(1));
        registry.watch(&client, &keyspace, b"not there yet");
        assert!(!registry.has_watched_key_changed(client.id, &keyspace));
        registry.on_dataset_replaced();
        assert!(registry.has_watched_key_changed(client.id, &keyspace));
    }

    /// Applies random block, unblock, watch and write operations, and compares the results with a list-based
    /// model.
    #[test]
    fn random_operations_match_model() {
        let (command, keyspace) = (command(), keyspace());
        for seed in 0..30 {
            let (mut rng, mut registry) = (Rng::from_seed(seed), BlockedClients::default());
            let mut clients: Vec<Client> = (1..8).map(client).collect();
            // The model has two lists. `model` holds the blocked clients in order, each with its keys and
            // value type. `watching` holds each watched key with its client and a flag that is set once the
            // key changes.
            let mut model: Vec<(ClientId, Vec<Vec<u8>>, Option<ValueType>)> = Vec::new();
            let mut watching: Vec<(ClientId, Vec<u8>, bool)> = Vec::new();
            for _ in 0..500 {
                let client = &mut clients[rng.below(7) as usize];
                let id = client.id;
                let key = vec![b'a' + rng.below(4) as u8];
                match rng.below(6) {
                    0 if client.blocked.is_none() => {
                        let kind =
                            [None, Some(ValueType::List), Some(ValueType::Zset)][rng.below(3) as usize];
                        let keys = vec![key, vec![b'a' + rng.below(4) as u8]];
                        registry.block(client, for_keys(command, keys.clone(), kind));
                        model.push((id, keys, kind));
                    }
                    1 => {
                        registry.unblock(client);
                        model.retain(|(waiter, ..)| *waiter != id);
                    }
                    2 if watching.iter().all(|(watcher, watched, _)| (*watcher, watched) != (id, &key)) => {
                        registry.watch(client, &keyspace, &key);
                        watching.push((id, key, false));
                    }
                    3 => {
                        registry.unwatch(id);
                        watching.retain(|(watcher, ..)| *watcher != id);
                    }
                    _ => {
                        registry.on_change(&written(&key), &keyspace);
                        let entry = registry.by_key.first().and_then(|keys| keys.get(&key[..]));
                        assert!(entry.is_none_or(|entry| entry.watchers.is_empty()), "seed {seed}");
                        for (_, watched, changed) in &mut watching {
                            *changed |= *watched == key;
                        }
                        let has_waiter = model.iter().any(|(_, keys, _)| keys.contains(&key));
                        assert_eq!(registry.pop_ready_key().is_some(), has_waiter, "seed {seed}");
                        let found =
                            [None, Some(ValueType::List), Some(ValueType::Zset)][rng.below(3) as usize];
                        let (db_key, mut from, mut woken) =
                            ((0, key.clone().into()), BlockSeq::default(), vec![]);
                        while let Some((seq, id)) = registry.next_waiter(&db_key, found, from) {
                            from = seq.next();
                            woken.push(id);
                        }
                        let is_woken = |kind: Option<ValueType>| kind.is_none() || kind == found;
                        let expected =
                            model.iter().filter(|(_, keys, kind)| keys.contains(&key) && is_woken(*kind));
                        let expected: Vec<ClientId> = expected.map(|(id, ..)| *id).collect();
                        assert_eq!(woken, expected, "seed {seed}");
                    }
                }
                for client in &clients {
                    let is_dirty =
                        |(watcher, _, changed): &(ClientId, Vec<u8>, bool)| *watcher == client.id && *changed;
                    let marked = registry.watching(client.id).is_some_and(|watching| watching.changed);
                    assert_eq!(marked, watching.iter().any(is_dirty), "seed {seed}");
                }
                assert_eq!(registry.stats().clients, model.len(), "seed {seed}");
            }
        }
    }
}
