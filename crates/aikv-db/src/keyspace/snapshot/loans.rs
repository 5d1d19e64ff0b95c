//! Snapshots of single values, which another thread reads while the keyspace keeps changing. Large reads and
//! slot migrations use them.

use super::batch::ValueAddress;
use crate::keyspace::lazy_free::WeakFreeHandle;
use crate::keyspace::{HashedKey, Keyspace};
use crate::value::{self, Entry, Object};
use aikv_collections::entry::{Borrower, NewPayload, OwnedPayload, Payload, PinnedEntry};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

/// Serializing a value with more allocations or bytes than this takes about a millisecond, or longer.
const LARGE_EFFORT: usize = 5_000;
pub(crate) const LARGE_BYTES: usize = 1 << 20;

/// A key as it was at [`Keyspace::lend`]. A change in place waits until this is dropped.
pub struct LentKey {
    entry: Entry,
    status: Arc<LoanStatus>,
    free_thread: WeakFreeHandle,
}

struct LoanStatus {
    /// The estimated memory of the value.
    bytes: usize,
    end: OnceLock<LoanEnd>,
}

#[derive(PartialEq, Eq)]
enum LoanEnd {
    Returned,
    /// The keyspace had dropped the value, which went to the lazy-free thread.
    Freed,
}

struct LoanRecord {
    address: ValueAddress,
    key: Weak<LentKey>,
    status: Arc<LoanStatus>,
}

/// The loans of a keyspace. Only the main thread takes the lock.
pub(in crate::keyspace) struct Loans {
    records: Mutex<Vec<LoanRecord>>,
    /// False in simulations, where the borrowers run on the main thread. A change then copies the value.
    has_threads: bool,
}

/// Returns true if one pass over the value would delay other clients.
pub(crate) fn is_large(entry: &Entry) -> bool {
    value::free_effort_exceeds(entry, LARGE_EFFORT) || value::memory_bytes(entry) > LARGE_BYTES
}

impl LentKey {
    /// Returns the key with its value and expire time.
    pub fn entry(&self) -> &Entry {
        &self.entry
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
    fn holds(&self, address: ValueAddress) -> bool {
        self.address == address && self.status.end.get().is_none()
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

impl Loans {
    pub(in crate::keyspace) fn new(has_threads: bool) -> Arc<Loans> {
        Arc::new(Loans { records: Mutex::default(), has_threads })
    }

    fn records(&self) -> MutexGuard<'_, Vec<LoanRecord>> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the running loan of this entry, so that its readers can share one.
    fn find(&self, entry: &Entry) -> Option<Arc<LentKey>> {
        let (address, records) = (ValueAddress::of(entry)?, self.records());
        let mut keys =
            records.iter().filter(|record| record.holds(address)).filter_map(|record| record.key.upgrade());
        keys.find(|lent| lent.entry.key() == entry.key() && lent.entry.expiry() == entry.expiry())
    }
}

impl Borrower<Object> for Loans {
    /// Reading the object is faster than copying it.
    fn wait(&self, object: &Object, _is_returned: &dyn Fn() -> bool) {
        if self.has_threads && !aikv_sys::fork::in_child() {
            for record in self.records().iter().filter(|record| record.holds(ValueAddress::of_object(object)))
            {
                record.status.end.wait();
            }
        }
    }

    fn copy(&self, object: &Object) -> Object {
        value::duplicate_object(object)
    }
}

impl Keyspace {
    /// Shares a value without copying its blob or object. Returns `None` if the key is missing.
    pub fn lend(&mut self, db: usize, key: HashedKey<'_>) -> Option<Arc<LentKey>> {
        let stored = self.peek(db, key)?;
        if let Some(lent) = stored.hot().and_then(|entry| self.loans.find(entry)) {
            return Some(lent);
        }
        let entry = if stored.hot().is_some_and(|entry| matches!(entry.payload(), Payload::Object(_))) {
            drop(stored);
            let mut owner = self.dbs.for_key_mut(db, key).get_unchanged(key)?;
            PinnedEntry::new(&mut owner).lend(Arc::clone(&self.loans) as _)
        } else {
            value::duplicate(&stored, key.bytes)
        };
        let status = Arc::new(LoanStatus { bytes: value::memory_bytes(&entry), end: OnceLock::new() });
        let lent = Arc::new(LentKey {
            entry,
            status: Arc::clone(&status),
            free_thread: self.free_thread.downgrade(),
        });
        if let Some(address) = ValueAddress::of(&lent.entry) {
            self.loans.records().push(LoanRecord { address, key: Arc::downgrade(&lent), status });
            self.has_loans = true;
        }
        Some(lent)
    }

    /// Like [`Keyspace::lend`], but also returns `None` if the value is cold or small.
    pub fn lend_if_large(&mut self, db: usize, key: HashedKey<'_>) -> Option<Arc<LentKey>> {
        self.peek(db, key)?.hot().filter(|entry| is_large(entry))?;
        self.lend(db, key)
    }

    /// Returns true if a change in place would make the main thread wait for a [`LentKey`], or copy a blob.
    pub fn is_lent(&self, db: usize, key: HashedKey<'_>) -> bool {
        let entry = self.has_loans.then(|| self.dbs.for_key(db, key).get(key)).flatten();
        let address = entry.filter(|entry| entry.is_shared()).and_then(|entry| ValueAddress::of(&entry));
        address.is_some_and(|address| self.loans.records().iter().any(|record| record.holds(address)))
    }

    /// Returns true until [`Keyspace::forget_ended_loans`] has seen the end of all loans.
    #[inline]
    pub fn has_loans(&self) -> bool {
        self.has_loans
    }

    /// Must be called regularly while there are loans.
    pub fn forget_ended_loans(&mut self) {
        let mut records = self.loans.records();
        records.retain(|record| record.status.end.get().is_none());
        self.has_loans = !records.is_empty();
    }

    /// Returns the estimated memory of the deleted values that loans keep alive.
    pub(in crate::keyspace) fn orphan_bytes(&self) -> usize {
        if !self.has_loans {
            return 0;
        }
        self.loans
            .records()
            .iter()
            .filter(|record| record.is_orphan())
            .map(|record| record.status.bytes)
            .sum()
    }
}
