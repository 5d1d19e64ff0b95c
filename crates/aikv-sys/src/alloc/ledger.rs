//! The ledger of memory that does not count toward `maxmemory`. Each owner of such memory holds an
//! [`Uncounted`], which releases its share on drop. A block enters the ledger once, where it is allocated,
//! and with its size class. Views of the block add nothing.
//!
//! Like [`used_memory`](super::used_memory), from which eviction subtracts it, the ledger is found through
//! the calling thread. A reference in each owner would enlarge every string and every reply buffer.

use super::size_class;
use bytes::Bytes;
use std::cell::Cell;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicIsize, AtomicU8, Ordering};

/// Memory that only unsent output keeps alive. A message that many clients share counts once.
pub type OutputMemory = Uncounted<0>;
/// Memory that a task or a cursor holds between execution units. `request-memory-limit` limits the total.
pub type TemporaryMemory = Uncounted<1>;
/// Writes on their way to the AOF, a replica, a Raft log or another shard, and the garbage of scripts. Each
/// eviction is propagated as a deletion, so evicting keys would only make these buffers grow.
pub type BufferMemory = Uncounted<BUFFERS>;
/// Memory that the keyspace has let go of, and that a snapshot or a large read still keeps alive.
pub type RetainedMemory = Uncounted<RETAINED>;
/// Deleted values that are not freed yet. Their sizes are estimates.
pub type DeletedMemory = Uncounted<DELETED>;
/// Copies of values that are being frozen or thawed. Their sizes are estimates.
pub type TransitMemory = Uncounted<5>;
/// The part of [`BufferMemory`] that counts toward `maxmemory` after all: the first `repl-backlog-size` bytes
/// of the replication stream, as in Redis.
pub type BacklogMemory = Uncounted<BACKLOG>;
/// Input before AUTH, partial TLS records, and unfinished requests beyond the share of `maxmemory` that the
/// memory guard lets them take.
pub type InputMemory = Uncounted<7>;
/// Long TLS handshake messages that have arrived only in part.
pub type HandshakeMemory = Uncounted<8>;
/// Published messages from other nodes that wait for the main thread.
pub type MessageMemory = Uncounted<MESSAGES>;

const BUFFERS: usize = 2;
const RETAINED: usize = 3;
const DELETED: usize = 4;
const BACKLOG: usize = 6;
const MESSAGES: usize = 9;
const ACCOUNTS: usize = 10;

/// The allocation in which [`Bytes`] keeps the owner of a [`Buffer`], with a reference count.
const OWNER_BYTES: usize = size_of::<Buffer>() + size_of::<usize>();

/// The counters that the threads of one server share.
pub(crate) struct Ledger {
    /// The sum of the net allocations that threads have published, in bytes.
    pub(super) published: AtomicI64,
    /// This field and the next belong to [`headroom`](super::headroom).
    pub(super) pressure: AtomicU8,
    pub(super) is_charged_for_sockets: AtomicBool,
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
        Ledger {
            published: AtomicI64::new(0),
            pressure: AtomicU8::new(0),
            is_charged_for_sockets: AtomicBool::new(false),
            accounts: [const { AtomicIsize::new(0) }; ACCOUNTS],
        }
    }

    #[inline]
    pub(crate) fn current() -> &'static Ledger {
        CURRENT.get()
    }

    /// Makes a new thread use the ledger of the thread that has started it.
    pub(crate) fn join(&'static self) {
        CURRENT.set(self);
        mark_background_thread();
    }
}

/// Declares that the calling thread is not the event loop. Threads of [`crate::background`] do that already.
pub fn mark_background_thread() {
    IS_BACKGROUND.set(true);
}

/// Gives the calling thread, and the background threads that it starts from now on, a ledger of their own.
/// The tests of one process then do not change each other's eviction.
pub fn isolate_thread() {
    if std::ptr::eq(Ledger::current(), &PROCESS) {
        CURRENT.set(Box::leak(Box::new(Ledger::new())));
    }
}

/// Returns the memory that does not count toward `maxmemory`.
pub fn total_bytes() -> usize {
    // In this order, a lent value is not missed when it leaves the lazy-free thread.
    let values = DeletedMemory::total_bytes() + RetainedMemory::total_bytes() + TransitMemory::total_bytes();
    let buffers = BufferMemory::total_bytes().saturating_sub(BacklogMemory::total_bytes());
    values
        + buffers
        + OutputMemory::total_bytes()
        + TemporaryMemory::total_bytes()
        + InputMemory::total_bytes()
        + HandshakeMemory::total_bytes()
        + MessageMemory::total_bytes()
}

/// Returns the memory that counts toward `maxmemory`.
pub fn counted_bytes() -> usize {
    let uncounted_bytes = total_bytes();
    super::used_memory().saturating_sub(uncounted_bytes)
}

/// One owner's share of an account, which lasts until this value is dropped.
#[derive(Debug, Default)]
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
        // A background thread can free a whole dataset. The main thread must see that in the used memory
        // first, or it would evict keys for memory that is gone.
        if matches!(ACCOUNT, BUFFERS | RETAINED | DELETED) && bytes < 0 && IS_BACKGROUND.get() {
            super::publish();
        }
        Ledger::current().accounts[ACCOUNT].fetch_add(bytes, Ordering::Release);
        // Until the main thread sees a new buffer in the used memory too, it lets the data exceed the limit.
        if ACCOUNT == BUFFERS && bytes > 0 && IS_BACKGROUND.get() {
            super::publish();
        }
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

    /// Sets the bytes of this owner to the real size of an allocation of `capacity` bytes.
    pub fn set_allocation(&mut self, capacity: usize) {
        self.set(if capacity == 0 { 0 } else { size_class(capacity) });
    }

    /// Adds to the bytes of this owner.
    pub fn add(&mut self, bytes: usize) {
        self.set(self.0 + bytes);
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

/// A byte vector whose allocation is in [`BufferMemory`] until it is freed, also after it was converted to
/// [`Bytes`].
#[derive(Debug, Default)]
pub struct Buffer {
    bytes: Vec<u8>,
    memory: BufferMemory,
}

impl Buffer {
    /// Creates an empty buffer that can hold `capacity` bytes without growing.
    pub fn with_capacity(capacity: usize) -> Buffer {
        let mut buffer = Buffer::default();
        buffer.grow_to(capacity);
        buffer
    }

    /// Enters the ledger first. The main thread would evict keys for what another thread has allocated and
    /// not entered yet.
    fn grow_to(&mut self, capacity: usize) {
        self.memory.set_allocation(capacity);
        self.bytes.reserve_exact(capacity - self.bytes.len());
    }

    /// Creates a buffer of `len` zeros.
    pub fn zeroed(len: usize) -> Buffer {
        vec![0; len].into()
    }

    /// Changes the vector, and then updates the ledger.
    #[inline]
    pub fn edit<R>(&mut self, change: impl FnOnce(&mut Vec<u8>) -> R) -> R {
        let capacity = self.bytes.capacity();
        let result = change(&mut self.bytes);
        if self.bytes.capacity() != capacity {
            self.memory.set_allocation(self.bytes.capacity());
        }
        result
    }

    /// Appends `bytes`.
    #[inline]
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.edit(|own| own.extend_from_slice(bytes));
    }

    /// Keeps only the first `len` bytes, and the whole capacity.
    #[inline]
    pub fn truncate(&mut self, len: usize) {
        self.bytes.truncate(len);
    }

    /// Returns the length that the buffer can reach without growing.
    #[inline]
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }
}

impl From<Vec<u8>> for Buffer {
    fn from(bytes: Vec<u8>) -> Buffer {
        let mut memory = BufferMemory::default();
        memory.set_allocation(bytes.capacity());
        Buffer { bytes, memory }
    }
}

impl From<Buffer> for Bytes {
    fn from(Buffer { bytes, mut memory }: Buffer) -> Bytes {
        memory.add(size_class(OWNER_BYTES));
        Bytes::from_owner(Shared(bytes, memory))
    }
}

impl std::io::Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let len = self.len() + bytes.len();
        if len > self.capacity() {
            self.grow_to(len.max(2 * self.capacity()));
        }
        self.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Deref for Buffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alloc::used_memory;

    #[test]
    #[cfg_attr(feature = "sanitizer", ignore = "needs jemalloc")]
    fn buffer_is_in_the_ledger_at_its_real_size_until_its_last_view_ends() {
        isolate_thread();
        let before = used_memory();
        let mut buffer = Buffer::zeroed(70_000);
        buffer.extend_from_slice(b"grows");
        buffer.truncate(10);
        assert_eq!(total_bytes(), used_memory() - before);
        let view = Bytes::from(buffer).slice(2..4);
        assert_eq!(total_bytes(), used_memory() - before);
        drop(view);
        assert_eq!((total_bytes(), used_memory()), (0, before));
    }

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
