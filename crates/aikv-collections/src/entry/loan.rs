//! Support for snapshots: the epoch of an entry, a scan that can update epochs, and loans of values.
//!
//! A loan shares a value with readers on other threads. An object moves into a [`Loan`], and the entry's
//! payload word still points at the object, so reading a lent object costs nothing extra. Each reader gets a
//! [`LentEntry`], which points to the same loan. **A lent object never changes.** Before a write, the
//! original entry, called the *owner*, takes the object back if the readers are done. Otherwise it leaves the
//! object to them, and continues with a [successor](Lendable::successor).

use super::{EPOCH, Entry, IS_LENT, Mark, NewPayload, OBJECT, OwnedPayload, Payload, RawPayload, Word};
use crate::dict::Dict;
use aikv_sys::alloc::ledger::RetainedMemory;
use aikv_sys::alloc::thread_net_allocated;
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

/// An object that can be lent to other threads.
pub trait Lendable: Send + Sync + Sized {
    /// Returns the object with which the owner continues while readers have `self`. Called at most once.
    /// An implementation may instead wait until `is_returned` is true, and must then return `None`.
    fn successor(&self, is_returned: &dyn Fn() -> bool) -> Option<Self>;

    /// Returns the memory that the object keeps alive. Runs in place of freeing the object, and may take as
    /// long.
    fn retained_bytes(&self) -> usize;
}

type Successor<V> = fn(&V, &dyn Fn() -> bool) -> Option<V>;

/// An object that its owner shares with readers. The functions of [`Lendable`] are stored here, so that the
/// other methods of an entry need no such bound.
#[repr(C)]
pub(super) struct Loan<V> {
    /// Must be the first field, so that a pointer to the loan is also a pointer to the object.
    object: V,
    successor: Successor<V>,
    retained_bytes: fn(&V) -> usize,
    /// Set when the owner lets go. Released after the object has been freed.
    retained: OnceLock<RetainedMemory>,
}

/// The owner's reference to a loan. Dropping it leaves the whole object to the readers.
pub struct LentObject<V>(Option<Arc<Loan<V>>>);

impl<V> LentObject<V> {
    pub(super) fn new(loan: Arc<Loan<V>>) -> Self {
        LentObject(Some(loan))
    }

    /// Returns the object, or its successor if a reader still has it.
    pub(super) fn into_object(mut self) -> Box<V> {
        let loan = self.0.take().expect("the loan is taken only once");
        let (is_returned, allocated_before) = (|| Arc::strong_count(&loan) == 1, thread_net_allocated());
        if !is_returned()
            && let Some(successor) = (loan.successor)(&loan.object, &is_returned)
        {
            // The readers keep as much as had to be copied. Each part that is still shared enters the ledger
            // when the successor lets go of it.
            let successor = Box::new(successor);
            let copied_bytes = usize::try_from(thread_net_allocated() - allocated_before).unwrap_or(0);
            loan.retained.get_or_init(|| RetainedMemory::new(copied_bytes));
            return successor;
        }
        Box::new(Arc::into_inner(loan).expect("only the owner can add readers").object)
    }
}

impl<V> Drop for LentObject<V> {
    #[cold]
    #[inline(never)]
    fn drop(&mut self) {
        if let Some(loan) = self.0.take().filter(|loan| Arc::strong_count(loan) > 1) {
            loan.retained.get_or_init(|| RetainedMemory::new((loan.retained_bytes)(&loan.object)));
        }
    }
}

impl<V> fmt::Debug for LentObject<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LentObject")
    }
}

/// A reader's version of an entry, which never changes.
pub struct LentEntry<V> {
    entry: Entry<V>,
    /// True if the blob of `entry` is a result of `Blob::lend`.
    has_lent_blob: bool,
}

impl<V> LentEntry<V> {
    /// Wraps a copy, which belongs to the reader alone.
    pub fn from_copy(entry: Entry<V>) -> Self {
        assert!(!entry.is_lent(), "a copy has no other readers");
        LentEntry { entry, has_lent_blob: false }
    }

    /// Ends the loan of an object. If this was its last holder, returns the object, so that the caller can
    /// choose the thread that frees it.
    pub fn return_object(&mut self) -> Option<impl Send + use<V>>
    where
        V: Lendable,
    {
        self.entry.is_lent().then(|| self.entry.take_loan()).and_then(Arc::into_inner)
    }
}

impl<V> Deref for LentEntry<V> {
    type Target = Entry<V>;

    fn deref(&self) -> &Entry<V> {
        &self.entry
    }
}

impl<V> Drop for LentEntry<V> {
    fn drop(&mut self) {
        if self.entry.is_lent() {
            drop(self.entry.take_loan());
        } else if self.has_lent_blob
            && let Some(OwnedPayload::Blob(blob)) = self.entry.take_word()
        {
            // SAFETY: `has_lent_blob` is set, and the entry was accessible only through shared references.
            unsafe { blob.end_loan() }
        }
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

    /// Returns true if the blob or object has another owner, so that a change in place would make a copy.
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
            let object = LentObject::new(self.take_loan()).into_object();
            self.put(self.kind(), RawPayload::new(NewPayload::Object(object)));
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

    /// See [`Entry::set_clock`].
    pub fn set_clock(&mut self, clock: u32) {
        self.0.set_clock(clock);
    }

    /// See [`Entry::set_mark`].
    #[inline]
    pub fn set_mark(&mut self, mark: Mark) {
        self.0.set_mark(mark);
    }

    /// Returns a version of the entry for a reader, without copying a blob or an object. All readers of an
    /// unchanged object share one loan.
    ///
    /// # Panics
    /// Panics if the value is cold.
    pub fn lend(&mut self) -> LentEntry<V>
    where
        V: Lendable,
    {
        let mut entry = Entry::new(self.key(), self.kind(), NewPayload::Int(0), self.expiry());
        entry.set_clock(self.clock());
        entry.set_blessed(self.is_blessed());
        let mut has_lent_blob = false;
        match self.payload() {
            Payload::Inline(bytes) => entry.set_payload(self.kind(), NewPayload::Inline(bytes)),
            Payload::Int(n) => entry.set_payload(self.kind(), NewPayload::Int(n)),
            Payload::Blob(blob) => {
                // SAFETY: a `LentEntry` never changes its blob, and ends the loan when it is dropped.
                let lent = unsafe { blob.lend() };
                has_lent_blob = lent.is_some();
                entry.set_payload(self.kind(), NewPayload::Blob(lent.unwrap_or_else(|| blob.clone())));
            }
            Payload::Object(_) => entry.put_loan(self.share_object()),
        }
        LentEntry { entry, has_lent_blob }
    }

    fn share_object(&mut self) -> Arc<Loan<V>>
    where
        V: Lendable,
    {
        let loan = if self.is_lent() {
            self.0.take_loan()
        } else {
            let Some(OwnedPayload::Object(object)) = self.0.take_word() else {
                unreachable!("the value is an object")
            };
            let (successor, retained_bytes) = (V::successor, V::retained_bytes);
            Arc::new(Loan { object: *object, successor, retained_bytes, retained: OnceLock::new() })
        };
        // Both payloads use the payload word, so the block is not reallocated.
        self.0.put_loan(Arc::clone(&loan));
        loan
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
    use super::super::PayloadMut;
    use super::*;
    use crate::blob::Blob;
    use aikv_sys::alloc::ledger::{OutputMemory, isolate_thread};

    impl Lendable for Vec<u8> {
        /// The owner waits for the readers of a value that starts with 0.
        fn successor(&self, is_returned: &dyn Fn() -> bool) -> Option<Self> {
            if self[0] != 0 {
                return Some(self.clone());
            }
            while !is_returned() {
                std::thread::yield_now();
            }
            None
        }

        fn retained_bytes(&self) -> usize {
            self.len()
        }
    }

    fn object_entry(bytes: Vec<u8>) -> Entry<Vec<u8>> {
        Entry::new(b"key", 1, NewPayload::Object(Box::new(bytes)), None)
    }

    fn lend(owner: &mut Entry<Vec<u8>>) -> LentEntry<Vec<u8>> {
        PinnedEntry::new(owner).lend()
    }

    fn bytes(entry: &Entry<Vec<u8>>) -> &[u8] {
        match entry.payload() {
            Payload::Object(object) => object,
            Payload::Blob(blob) => blob.as_slice(),
            _ => panic!("the value is an object or a blob"),
        }
    }

    fn change(entry: &mut Entry<Vec<u8>>, byte: u8) {
        match entry.payload_mut() {
            PayloadMut::Object(object) => object[1] = byte,
            PayloadMut::Blob(blob) => blob.make_mut()[1] = byte,
            _ => panic!("the value is an object or a blob"),
        }
    }

    #[test]
    fn borrowed_object_is_unaffected_by_its_owner() {
        let mut owner = object_entry(vec![1, 1]);
        let first = lend(&mut owner);
        owner.set_expiry(Some(5));
        let mut owner = owner.renamed(b"other");
        assert_eq!(bytes(&lend(&mut owner)).as_ptr(), bytes(&first).as_ptr());
        change(&mut owner, 2);
        let second = lend(&mut owner);
        owner.set_payload(0, NewPayload::Inline(b"text"));
        assert_eq!((bytes(&first), bytes(&second)), (&[1, 1][..], &[1, 2][..]));
        assert_eq!((second.key(), second.expiry()), (&b"other"[..], Some(5)));
    }

    #[test]
    fn object_that_is_returned_before_or_during_a_write_is_not_copied() {
        for first_byte in [1, 0] {
            let mut owner = object_entry(vec![first_byte, 1]);
            let (address, borrowed) = (bytes(&owner).as_ptr(), lend(&mut owner));
            let mut reader = Some(std::thread::spawn(move || assert_eq!(bytes(&borrowed)[1], 1)));
            if let Some(reader) = reader.take_if(|_| first_byte == 1) {
                reader.join().unwrap();
            }
            change(&mut owner, 2);
            assert_eq!((bytes(&owner).as_ptr(), owner.is_shared()), (address, false));
        }
    }

    #[test]
    fn value_is_retained_from_its_replacement_until_its_last_reader_ends() {
        const LEN: usize = 100_000;
        isolate_thread();
        let blob_entry = || Entry::new(b"key", 0, NewPayload::Blob(Blob::zeroed(LEN)), None);
        for (is_blob, is_deleted) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut owner = if is_blob { blob_entry() } else { object_entry(vec![1; LEN]) };
            let (first, second) = (lend(&mut owner), lend(&mut owner));
            drop(lend(&mut owner));
            assert_eq!(RetainedMemory::total_bytes(), 0);
            if is_deleted {
                drop(owner);
            } else {
                change(&mut owner, 2);
            }
            drop(first);
            assert!((LEN..LEN * 5 / 4).contains(&RetainedMemory::total_bytes()), "{is_blob} {is_deleted}");
            drop(second);
            assert_eq!(RetainedMemory::total_bytes(), 0);
        }
    }

    #[test]
    fn blob_of_many_readers_and_a_reply_is_in_one_account_at_a_time() {
        isolate_thread();
        let blob = Blob::zeroed(1008);
        let reply = blob.to_output();
        let mut owner = Entry::new(b"key", 0, NewPayload::Blob(blob), None);
        let mut readers = Vec::from_iter((0..40).map(|_| lend(&mut owner)));
        drop(owner);
        let accounts = || (OutputMemory::total_bytes(), RetainedMemory::total_bytes());
        assert_eq!(accounts(), (0, 0), "the last readers have become owners");
        readers.truncate(2);
        assert_eq!(accounts(), (1008, 0));
        drop(reply);
        assert_eq!(accounts(), (0, 1024));
        drop(readers);
        assert_eq!(accounts(), (0, 0));
    }
}
