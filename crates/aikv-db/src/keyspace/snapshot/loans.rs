//! Snapshots of single values, which another thread reads while the keyspace keeps changing. Large reads and
//! slot migrations use them.

use super::batch::ValueAddress;
use crate::keyspace::lazy_free::WeakFreeHandle;
use crate::keyspace::{HashedKey, Keyspace};
use crate::value::{self, Entry, Object};
use aikv_collections::entry::{Borrower, NewPayload, OwnedPayload, Payload, PinnedEntry};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

/// Serializing a value with more allocations or bytes than this takes about a millisecond, or longer.
const LARGE_EFFORT: usize = 5_000;
pub(crate) const LARGE_BYTES: usize = 1 << 20;
/// A reservation for field expiry ends unless it is renewed within this time.
const RESERVATION_MS: i64 = 100;

/// A key as it was at [`Keyspace::lend`]. A change in place waits until this is dropped.
pub struct LentKey {
    entry: Entry,
    status: Arc<LoanStatus>,
    free_thread: WeakFreeHandle,
}

/// A read that holds a [`LentKey`], and that any thread can complete.
pub(crate) trait PendingRead: Send + Sync {
    /// Returns once the read has returned its loans. Runs the read on this thread unless it has started.
    fn finish(&self);
}

struct LoanStatus {
    /// The estimated memory of the value.
    bytes: usize,
    reads: Mutex<Vec<Weak<dyn PendingRead>>>,
    end: OnceLock<LoanEnd>,
}

#[derive(PartialEq, Eq)]
enum LoanEnd {
    Returned,
    /// The keyspace had dropped the value, which went to the lazy-free thread.
    Freed,
}

struct LoanRecord {
    key: Weak<LentKey>,
    status: Arc<LoanStatus>,
}

type Records = HashMap<ValueAddress, Vec<LoanRecord>>;

/// The loans of a keyspace. Only the main thread takes the lock.
pub(in crate::keyspace) struct Loans {
    records: Mutex<Records>,
    /// False in simulations, where a migration runs on the main thread. A change then copies its value.
    has_threads: bool,
}

/// Returns true if one pass over the value would delay other clients.
fn is_large(entry: &Entry) -> bool {
    value::free_effort_exceeds(entry, LARGE_EFFORT) || value::memory_bytes(entry) > LARGE_BYTES
}

impl LentKey {
    /// Returns the key with its value and expire time.
    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    /// Registers a read that must finish before the value can change in place.
    pub(crate) fn add_read(&self, read: Weak<dyn PendingRead>) {
        let mut reads = lock(&self.status.reads);
        // A request can name one key many times.
        reads.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&read));
        reads.push(read);
    }
}

impl Drop for LentKey {
    fn drop(&mut self) {
        let mut end = LoanEnd::Returned;
        if let OwnedPayload::Lent(loan) = self.entry.replace_payload(0, NewPayload::Int(0))
            && let Some(garbage) = Arc::into_inner(loan)
        {
            self.free_thread.drop_measured(Box::new(garbage), self.status.bytes);
            end = LoanEnd::Freed;
        }
        self.status.end.get_or_init(|| end);
    }
}

impl LoanRecord {
    fn is_running(&self) -> bool {
        self.status.end.get().is_none()
    }

    fn finish_reads(&self) {
        let reads = std::mem::take(&mut *lock(&self.status.reads));
        for read in reads.iter().filter_map(Weak::upgrade) {
            read.finish();
        }
    }

    /// Returns true if only the loan keeps the value alive. Errs toward true while the loan ends, so that
    /// nothing is evicted for a value that is about to be freed.
    fn is_orphan(&self) -> bool {
        match self.key.upgrade() {
            Some(key) => !key.entry.is_shared(),
            None => self.status.end.get() != Some(&LoanEnd::Returned),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn running_loans(records: &Records, address: ValueAddress) -> impl Iterator<Item = &LoanRecord> {
    records.get(&address).into_iter().flatten().filter(|record| record.is_running())
}

impl Loans {
    pub(in crate::keyspace) fn new(has_threads: bool) -> Arc<Loans> {
        Arc::new(Loans { records: Mutex::default(), has_threads })
    }

    fn records(&self) -> MutexGuard<'_, Records> {
        lock(&self.records)
    }

    /// Returns the running loan of this entry, so that its readers can share one. Its expire time may be old.
    fn find(&self, entry: &Entry) -> Option<Arc<LentKey>> {
        let (address, records) = (ValueAddress::of(entry)?, self.records());
        let mut keys = running_loans(&records, address).filter_map(|record| record.key.upgrade());
        keys.find(|lent| lent.entry.key() == entry.key())
    }
}

impl Borrower<Object> for Loans {
    /// Finishes the reads of the object, which costs what running them inline would have cost. So only a
    /// migration can cause a copy.
    fn wait(&self, object: &Object, _is_returned: &dyn Fn() -> bool) {
        if aikv_sys::fork::in_child() {
            return;
        }
        for record in running_loans(&self.records(), ValueAddress::of_object(object)) {
            record.finish_reads();
            if self.has_threads && record.key.strong_count() <= 1 {
                record.status.end.wait();
            }
        }
    }

    fn copy(&self, object: &Object) -> Object {
        value::share_object(object)
    }
}

impl Keyspace {
    /// Shares a value without copying its blob or object. Returns `None` if the key is missing. The expire
    /// time of the result may be out of date.
    pub fn lend(&mut self, db: usize, key: HashedKey<'_>) -> Option<Arc<LentKey>> {
        let running = self.peek(db, key)?.hot().and_then(|entry| self.loans.find(entry));
        running.or_else(|| self.start_loan(db, key))
    }

    fn start_loan(&mut self, db: usize, key: HashedKey<'_>) -> Option<Arc<LentKey>> {
        let stored = self.peek(db, key)?;
        let entry = if stored.hot().is_some_and(|entry| matches!(entry.payload(), Payload::Object(_))) {
            drop(stored);
            let mut owner = self.dbs.for_key_mut(db, key).get_unchanged(key)?;
            PinnedEntry::new(&mut owner).lend(Arc::clone(&self.loans) as _)
        } else {
            value::duplicate(&stored, key.bytes)
        };
        let status = Arc::new(LoanStatus {
            bytes: value::memory_bytes(&entry),
            reads: Mutex::default(),
            end: OnceLock::new(),
        });
        let lent = Arc::new(LentKey {
            entry,
            status: Arc::clone(&status),
            free_thread: self.free_thread.downgrade(),
        });
        if let Some(address) = ValueAddress::of(&lent.entry) {
            let record = LoanRecord { key: Arc::downgrade(&lent), status };
            self.loans.records().entry(address).or_default().push(record);
            self.has_loans = true;
        }
        Some(lent)
    }

    /// Like [`Keyspace::lend`], with the current expire time. Also returns `None` if the value is cold or
    /// small.
    pub fn lend_if_large(&mut self, db: usize, key: HashedKey<'_>) -> Option<Arc<LentKey>> {
        let expiry = self.peek(db, key)?.hot().filter(|entry| is_large(entry))?.expiry();
        self.lend(db, key).filter(|lent| lent.entry.expiry() == expiry).or_else(|| self.start_loan(db, key))
    }

    /// Returns true if a change in place would make the main thread wait for a [`LentKey`], or copy a blob.
    pub fn is_lent(&self, db: usize, key: HashedKey<'_>) -> bool {
        let entry = self.has_loans.then(|| self.dbs.for_key(db, key).get(key)).flatten();
        let address = entry.filter(|entry| entry.is_shared()).and_then(|entry| ValueAddress::of(&entry));
        address.is_some_and(|address| running_loans(&self.loans.records(), address).next().is_some())
    }

    /// Keeps new reads from extending the loan of a hash, until its due fields have been deleted.
    pub(in crate::keyspace) fn reserve_for_expiry(&mut self, db: usize, key: HashedKey<'_>) {
        self.expiry_reservations.insert((db, key.hash), self.now_ms + RESERVATION_MS);
    }

    /// Returns true if the key must not be lent now, because field expiry waits for its loans to end.
    pub fn is_reserved_for_expiry(&self, db: usize, key: &[u8]) -> bool {
        self.has_expiry_reservations()
            && self.expiry_reservations.contains_key(&(db, HashedKey::new(key).hash))
    }

    /// Returns true if [`Keyspace::is_reserved_for_expiry`] holds for any key.
    pub fn has_expiry_reservations(&self) -> bool {
        !self.expiry_reservations.is_empty()
    }

    /// Returns true until [`Keyspace::forget_ended_loans`] has seen the end of all loans.
    #[inline]
    pub fn has_loans(&self) -> bool {
        self.has_loans
    }

    /// Must be called regularly while there are loans or reservations.
    pub fn forget_ended_loans(&mut self) {
        self.expiry_reservations.retain(|_, until_ms| *until_ms > self.now_ms);
        let mut records = self.loans.records();
        records.retain(|_, records| {
            records.retain(LoanRecord::is_running);
            !records.is_empty()
        });
        self.has_loans = !records.is_empty();
        if !self.has_loans {
            records.shrink_to_fit();
        }
    }

    /// Returns the estimated memory of the deleted values that loans keep alive.
    pub(in crate::keyspace) fn orphan_bytes(&self) -> usize {
        if !self.has_loans {
            return 0;
        }
        self.loans
            .records()
            .values()
            .flatten()
            .filter(|record| record.is_orphan())
            .map(|record| record.status.bytes)
            .sum()
    }
}
