//! Support for snapshots: the epoch of an entry, a scan that can update epochs, and loans of boxed objects.
//!
//! A loan shares an object with another thread, which only reads it. The object moves into a [`Loan`], and
//! the entry's payload word still points at the object, so reading a lent object costs nothing extra. The
//! other thread gets a second entry that points to the same loan. The original entry, called the *owner*,
//! takes the object back before modifying it.

use super::{CLASS, EPOCH, Entry, IS_LENT, Mark, OBJECT, Payload, RawPayload, Word};
use crate::dict::Dict;
use std::fmt;
use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::ptr::NonNull;
use std::sync::{Arc, OnceLock};

/// A counter modulo 4 that is stored in each entry. A snapshot uses it to recognize the entries that it has
/// not saved yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Epoch(u8);

impl Epoch {
    /// Number of distinct epochs.
    pub const COUNT: u8 = 1 << EPOCH.bits;

    /// Returns the following epoch, wrapping around after the last one.
    pub fn next(self) -> Epoch {
        Epoch((self.0 + 1) % Epoch::COUNT)
    }
}

/// Decides what happens when the owner modifies an object that is still borrowed.
pub trait Borrower<V>: Send + Sync {
    /// Waits for the borrower to return the object. An implementation may block until `is_returned` is true,
    /// or may stop waiting earlier. If the object is still borrowed afterward, the owner calls `copy` to get
    /// its own object.
    fn wait(&self, object: &V, is_returned: &dyn Fn() -> bool);

    /// Returns a deep copy of `object`. The owner modifies the copy, and the borrower keeps the original.
    fn copy(&self, object: &V) -> V;
}

/// An object that several entries may share.
#[repr(C)]
pub struct Loan<V> {
    /// Must be the first field, so that a pointer to the loan is also a pointer to the object.
    object: V,
    borrower: Arc<dyn Borrower<V>>,
    /// Set if a snapshot and a read share the object. The owner does not wait for a third borrower.
    second_borrower: OnceLock<Arc<dyn Borrower<V>>>,
}

impl<V> Loan<V> {
    fn new(object: V, borrower: Arc<dyn Borrower<V>>) -> Self {
        Loan { object, borrower, second_borrower: OnceLock::new() }
    }

    fn add_borrower(self: &mut Arc<Self>, borrower: Arc<dyn Borrower<V>>) {
        if let Some(returned) = Arc::get_mut(self) {
            returned.borrower = borrower;
            returned.second_borrower.take();
        } else if !Arc::ptr_eq(&self.borrower, &borrower) {
            self.second_borrower.get_or_init(|| borrower);
        }
    }

    /// Returns the object. If another entry still shares it, first calls `Borrower::wait`, which may block
    /// until the loan ends. If the object is still shared after that, returns a copy.
    pub(super) fn into_object(self: Arc<Self>) -> Box<V> {
        let is_returned = || Arc::strong_count(&self) == 1;
        for borrower in std::iter::once(&self.borrower).chain(self.second_borrower.get()) {
            if !is_returned() {
                borrower.wait(&self.object, &is_returned);
            }
        }
        Box::new(match Arc::try_unwrap(self) {
            Ok(loan) => loan.object,
            Err(loan) => loan.borrower.copy(&loan.object),
        })
    }
}

impl<V: fmt::Debug> fmt::Debug for Loan<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.object.fmt(f)
    }
}

impl<V> Entry<V> {
    /// Returns the epoch with which the entry is stamped.
    #[inline(always)]
    pub fn epoch(&self) -> Epoch {
        Epoch(self.header().get(EPOCH) as u8)
    }

    /// Stamps the entry with `epoch`, without reallocating it.
    #[inline(always)]
    pub fn set_epoch(&mut self, epoch: Epoch) {
        self.set_header(self.header().with(EPOCH, u64::from(epoch.0)));
    }

    #[inline(always)]
    pub(super) fn is_lent(&self) -> bool {
        self.header().get(IS_LENT) != 0
    }

    /// Returns true if the blob or object has another owner, so that a change in place would wait or copy.
    #[inline]
    pub fn is_shared(&self) -> bool {
        if !self.is_lent() {
            return !self.is_cold() && matches!(self.payload(), Payload::Blob(blob) if blob.is_shared());
        }
        // SAFETY: `put_loan` has stored the result of `Arc::into_raw`. The entry keeps that reference,
        // because this handle is never dropped.
        let loan = ManuallyDrop::new(unsafe { Arc::<Loan<V>>::from_raw(self.word().object.cast().as_ptr()) });
        Arc::strong_count(&loan) > 1
    }

    /// Makes the entry the only owner of its object again. Does nothing unless the object is lent.
    #[cold]
    #[inline(never)]
    pub(super) fn end_loan(&mut self) {
        if self.is_lent() {
            let object = self.take_loan().into_object();
            self.put(self.kind(), RawPayload::new(super::NewPayload::Object(object)));
        }
    }

    /// Takes the entry's reference to its loan, and marks the entry's payload as an integer, which needs no
    /// drop.
    pub(super) fn take_loan(&mut self) -> Arc<Loan<V>> {
        assert!(self.is_lent(), "the object must be lent");
        let word = self.word();
        self.disown_word();
        // SAFETY: `put_loan` is the only function that sets `IS_LENT`, and it stores the result of
        // `Arc::into_raw`. The entry has just given up that reference.
        unsafe { Arc::from_raw(word.object.cast().as_ptr()) }
    }

    /// Stores a loan. The entry must have an integer payload.
    fn put_loan(&mut self, loan: Arc<Loan<V>>) {
        let object = NonNull::new(Arc::into_raw(loan).cast_mut().cast()).expect("an Arc is never null");
        self.put(self.kind(), RawPayload::Word(OBJECT, Word { object }));
        self.set_header(self.header().with(IS_LENT, 1));
    }
}

/// Exclusive access to an entry. Only changes that do not reallocate the entry are allowed.
pub struct PinnedEntry<'a, V>(&'a mut Entry<V>);

impl<'a, V> PinnedEntry<'a, V> {
    /// Restricts `entry` to changes that keep its address.
    pub fn new(entry: &'a mut Entry<V>) -> Self {
        PinnedEntry(entry)
    }

    /// Stamps the entry with `epoch`, without reallocating it.
    pub fn set_epoch(&mut self, epoch: Epoch) {
        self.0.set_epoch(epoch);
    }

    /// See [`Entry::set_mark`].
    #[inline]
    pub fn set_mark(&mut self, mark: Mark) {
        self.0.set_mark(mark);
    }

    /// Returns a second entry that shares this entry's object and has the same key, kind and expire time. `V`
    /// must be `Sync`, because the two entries may be on different threads.
    ///
    /// # Panics
    /// Panics if the value is not an object.
    pub fn lend(&mut self, borrower: Arc<dyn Borrower<V>>) -> Entry<V>
    where
        V: Send + Sync,
    {
        let entry = &mut *self.0;
        assert!(entry.header().get(CLASS) == OBJECT, "only an object can be lent");
        let loan = match entry.take_word() {
            Some(super::OwnedPayload::Object(object)) => Arc::new(Loan::new(*object, borrower)),
            Some(super::OwnedPayload::Lent(mut loan)) => {
                loan.add_borrower(borrower);
                loan
            }
            _ => unreachable!("the class is OBJECT"),
        };
        let mut shared = Entry::new(entry.key(), entry.kind(), super::NewPayload::Int(0), entry.expiry());
        shared.put_loan(Arc::clone(&loan));
        // Both payloads use the payload word, so the block is not reallocated.
        entry.put_loan(loan);
        shared
    }
}

impl<V> Deref for PinnedEntry<'_, V> {
    type Target = Entry<V>;

    fn deref(&self) -> &Entry<V> {
        self.0
    }
}

impl<V> Dict<Entry<V>> {
    /// Like [`Dict::scan`], but `visit` may change the entries in place.
    pub fn scan_pinned(
        &mut self,
        cursor: u64,
        count: usize,
        visit: &mut dyn FnMut(PinnedEntry<'_, V>),
    ) -> u64 {
        self.scan(cursor, count, &mut |entry| {
            // Create a second handle to the entry. No other handle is in use, because the table is mutably
            // borrowed. The second handle is never dropped, and `PinnedEntry` cannot move the block or change
            // the key.
            let mut handle = ManuallyDrop::new(Entry { block: entry.block, value: PhantomData });
            visit(PinnedEntry(&mut handle));
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{NewPayload, PayloadMut};
    use super::*;

    struct Copying;

    impl Borrower<Vec<u8>> for Copying {
        fn wait(&self, _: &Vec<u8>, _: &dyn Fn() -> bool) {}

        fn copy(&self, object: &Vec<u8>) -> Vec<u8> {
            object.clone()
        }
    }

    fn bytes(entry: &Entry<Vec<u8>>) -> &[u8] {
        let Payload::Object(object) = entry.payload() else { panic!("the value is an object") };
        object
    }

    fn push(entry: &mut Entry<Vec<u8>>, byte: u8) {
        let PayloadMut::Object(object) = entry.payload_mut() else { panic!("the value is an object") };
        object.push(byte);
    }

    #[test]
    fn borrowed_object_is_unaffected_by_its_owner() {
        let mut owner = Entry::new(b"key", 1, NewPayload::Object(Box::new(vec![1])), None);
        let first = PinnedEntry::new(&mut owner).lend(Arc::new(Copying));
        owner.set_expiry(Some(5));
        let mut owner = owner.renamed(b"other");
        assert_eq!(bytes(&owner).as_ptr(), bytes(&first).as_ptr());
        push(&mut owner, 2);
        let second = PinnedEntry::new(&mut owner).lend(Arc::new(Copying));
        owner.set_payload(0, NewPayload::Inline(b"text"));
        assert_eq!((bytes(&first), bytes(&second)), (&[1][..], &[1, 2][..]));
        assert_eq!((second.key(), second.expiry()), (&b"other"[..], Some(5)));
    }

    /// Returns its entry only when the owner waits.
    #[derive(Default)]
    struct Returning(std::sync::Mutex<Option<Entry<Vec<u8>>>>);

    impl Borrower<Vec<u8>> for Returning {
        fn wait(&self, _: &Vec<u8>, _: &dyn Fn() -> bool) {
            let entry = self.0.lock().unwrap().take().unwrap();
            std::thread::spawn(move || assert!(entry.is_shared() && bytes(&entry) == [1])).join().unwrap();
        }

        fn copy(&self, _: &Vec<u8>) -> Vec<u8> {
            panic!("both borrowers have returned the object")
        }
    }

    #[test]
    fn owner_waits_for_both_borrowers() {
        let mut owner = Entry::new(b"key", 1, NewPayload::Object(Box::new(vec![1])), None);
        assert!(!owner.is_shared());
        for borrower in [(); 2].map(|()| Arc::<Returning>::default()) {
            *borrower.0.lock().unwrap() = Some(PinnedEntry::new(&mut owner).lend(Arc::clone(&borrower) as _));
        }
        assert!(owner.is_shared());
        push(&mut owner, 2);
        assert_eq!((owner.is_shared(), bytes(&owner)), (false, &[1, 2][..]));
    }

    #[test]
    fn returned_object_is_not_copied() {
        let object = Vec::with_capacity(8);
        let address = object.as_ptr();
        let mut owner = Entry::new(b"key", 1, NewPayload::Object(Box::new(object)), None);
        for _ in 0..2 {
            let borrowed = PinnedEntry::new(&mut owner).lend(Arc::new(Copying));
            let reader = std::thread::spawn(move || bytes(&borrowed).len());
            assert_eq!(reader.join().unwrap(), 0);
        }
        push(&mut owner, 1);
        assert_eq!(bytes(&owner).as_ptr(), address);
    }
}
