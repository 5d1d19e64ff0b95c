//! The ledger of memory that does not count toward `maxmemory`. Each owner of such memory holds an
//! [`Uncounted`], which releases its share on drop.
//!
//! Like [`used_memory`](super::used_memory), from which eviction subtracts it, the ledger is found through
//! the calling thread. A reference in each owner would enlarge every string and every reply buffer.

use bytes::Bytes;
use std::cell::Cell;
use std::sync::atomic::{AtomicI64, AtomicIsize, Ordering};

/// Memory that only unsent output keeps alive. A message that many clients share counts once.
pub type OutputMemory = Uncounted<0>;
/// Memory that a task or a cursor holds between execution units. `request-memory-limit` limits the total.
pub type TemporaryMemory = Uncounted<1>;
/// Writes on their way to the AOF, a replica, a Raft log or another shard, and the garbage of scripts. Each
/// eviction is propagated as a deletion, so evicting keys would only make these buffers grow.
pub type BufferMemory = Uncounted<2>;
/// Memory that the keyspace has let go of, and that a snapshot or a large read still keeps alive.
pub type RetainedMemory = Uncounted<RETAINED>;

const RETAINED: usize = 3;
const ACCOUNTS: usize = 4;

/// The counters that the threads of one server share.
pub(crate) struct Ledger {
    /// The sum of the net allocations that threads have published, in bytes.
    pub(super) published: AtomicI64,
    /// Can be negative for a moment, because an I/O thread may release a value before its addition arrives.
    accounts: [AtomicIsize; ACCOUNTS],
}

static PROCESS: Ledger = Ledger::new();

thread_local! {
    static CURRENT: Cell<&'static Ledger> = const { Cell::new(&PROCESS) };
    static IS_BACKGROUND: Cell<bool> = const { Cell::new(false) };
}

impl Ledger {
    const fn new() -> Ledger {
        Ledger { published: AtomicI64::new(0), accounts: [const { AtomicIsize::new(0) }; ACCOUNTS] }
    }

    #[inline]
    pub(crate) fn current() -> &'static Ledger {
        CURRENT.get()
    }

    /// Makes a new thread use the ledger of the thread that has started it.
    pub(crate) fn join(&'static self) {
        CURRENT.set(self);
        IS_BACKGROUND.set(true);
    }
}

/// Gives the calling thread, and the background threads that it starts from now on, a ledger of their own.
/// The tests of one process then do not change each other's eviction.
pub fn isolate_thread() {
    if std::ptr::eq(Ledger::current(), &PROCESS) {
        CURRENT.set(Box::leak(Box::new(Ledger::new())));
    }
}

/// Returns the sum of all accounts.
pub fn total_bytes() -> usize {
    let buffers = OutputMemory::total_bytes() + TemporaryMemory::total_bytes() + BufferMemory::total_bytes();
    buffers + RetainedMemory::total_bytes()
}

/// One owner's share of an account, which lasts until this value is dropped.
#[derive(Default)]
pub struct Uncounted<const ACCOUNT: usize>(usize);

impl<const ACCOUNT: usize> Uncounted<ACCOUNT> {
    /// Returns the bytes of all owners in this account.
    #[inline]
    pub fn total_bytes() -> usize {
        Ledger::current().accounts[ACCOUNT].load(Ordering::Acquire).max(0) as usize
    }

    /// Starts a share of `bytes`. Declare it after its memory, so that it is dropped later.
    pub fn new(bytes: usize) -> Self {
        let mut share = Self::default();
        share.set(bytes);
        share
    }

    /// Changes the total, for an owner that has no room for a guard.
    pub fn adjust(bytes: isize) {
        // A reader can free a whole dataset. The main thread must see that in the used memory first, or it
        // would evict keys for memory that is gone.
        if ACCOUNT == RETAINED && bytes < 0 && IS_BACKGROUND.get() {
            super::publish();
        }
        Ledger::current().accounts[ACCOUNT].fetch_add(bytes, Ordering::Release);
    }

    /// Returns the bytes of this owner.
    pub fn bytes(&self) -> usize {
        self.0
    }

    /// Replaces the bytes of this owner.
    #[inline]
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.0 {
            Self::adjust(bytes as isize - std::mem::replace(&mut self.0, bytes) as isize);
        }
    }

    /// Converts a buffer so that several owners can share it. `heap_bytes` count until the last one is done.
    pub fn share<T: AsRef<[u8]> + Send + 'static>(buffer: T, heap_bytes: usize) -> Bytes {
        Bytes::from_owner(Shared(buffer, Self::new(heap_bytes)))
    }
}

impl<const ACCOUNT: usize> Drop for Uncounted<ACCOUNT> {
    fn drop(&mut self) {
        self.set(0);
    }
}

struct Shared<T, const ACCOUNT: usize>(T, #[expect(dead_code, reason = "only dropped")] Uncounted<ACCOUNT>);

impl<T: AsRef<[u8]>, const ACCOUNT: usize> AsRef<[u8]> for Shared<T, ACCOUNT> {
    fn as_ref(&self) -> &[u8] {
        self.0.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolated_thread_shares_its_ledger_only_with_its_background_threads() {
        isolate_thread();
        let (sender, receiver) = std::sync::mpsc::channel();
        let send = move || sender.send(BufferMemory::share([0; 8], 100)).unwrap();
        crate::background::spawn_thread("ledger", send).unwrap();
        let shared = receiver.recv().unwrap();
        let unrelated = std::thread::spawn(|| OutputMemory::share([0; 8], 7)).join().unwrap();
        assert_eq!((total_bytes(), OutputMemory::total_bytes()), (100, 0));
        drop(shared);
        assert_eq!(total_bytes(), 0);
        std::thread::spawn(|| drop(unrelated)).join().unwrap();
    }
}
