//! A reference-counted, copy-on-write byte buffer for values that are too long to store inline. A reply can
//! keep the buffer alive until the reply has been sent. A write during that time first copies the buffer.
//!
//! A single allocation holds a 16-byte header (reference count, length, capacity) and the bytes. The capacity
//! is exact unless the buffer has grown by appending.

use crate::{allocation_bytes, prefetch, size_class};
use aikv_sys::alloc::ledger::{OutputMemory, RetainedMemory};
use aikv_sys::defrag::Defragger;
use std::alloc::{Layout, alloc, alloc_zeroed, dealloc, handle_alloc_error, realloc};
use std::fmt;
use std::mem::{ManuallyDrop, MaybeUninit};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, Ordering};

const HEADER_BYTES: usize = size_of::<Header>();
const ALIGN: usize = 8;
/// A blob below this size grows by doubling. A larger blob grows in steps of this many bytes. Corresponds to
/// `SDS_MAX_PREALLOC` in Redis.
const MAX_PREALLOC: usize = 1 << 20;
/// The header stores lengths in 48 bits.
const MAX_LEN: usize = (1 << 48) - 1;
/// The reference count has three fields. From the lowest bits, they count each [`Blob`], each reader that has
/// borrowed the value (see [`Blob::lend`]), and each [`OutputRef`].
const OWNER_REF: u32 = 1;
const READER_REF: u32 = 1 << 16;
const OUTPUT_REF: u32 = 1 << 20;
/// These two fields count as full early, so that concurrent increments cannot overflow them.
const MAX_OWNERS: u32 = READER_REF - 1024;
const MAX_OUTPUT_REFS: u32 = u32::MAX / OUTPUT_REF / 2;

/// Zero-fills uninitialized memory, for readers that require a `&mut [u8]`.
pub fn zeroed(spare: &mut [MaybeUninit<u8>]) -> &mut [u8] {
    spare.fill(MaybeUninit::new(0));
    // SAFETY: every byte was just initialized, and `MaybeUninit<u8>` has the layout of `u8`.
    unsafe { &mut *(std::ptr::from_mut(spare) as *mut [u8]) }
}

/// The first 16 bytes of the allocation. Length and capacity have 48 bits each.
#[repr(C)]
struct Header {
    refs: AtomicU32,
    len_high: u16,
    capacity_high: u16,
    len_low: u32,
    capacity_low: u32,
}

/// Header shared by all blobs with zero capacity. Never written or freed.
static EMPTY: Header =
    Header { refs: AtomicU32::new(1), len_high: 0, capacity_high: 0, len_low: 0, capacity_low: 0 };

/// A reference-counted, growable byte buffer the size of one pointer. `clone` shares the bytes, and writing
/// to a shared blob copies them first.
#[repr(transparent)]
pub struct Blob {
    header: NonNull<Header>,
}

// SAFETY: the reference count is atomic, and only a unique owner writes the bytes.
unsafe impl Send for Blob {}
// SAFETY: the reference count is atomic, and `&Blob` only permits reading the bytes.
unsafe impl Sync for Blob {}

impl Header {
    fn len(&self) -> usize {
        (self.len_high as usize) << 32 | self.len_low as usize
    }

    fn capacity(&self) -> usize {
        (self.capacity_high as usize) << 32 | self.capacity_low as usize
    }
}

impl Default for Blob {
    fn default() -> Self {
        Blob::new()
    }
}

impl Blob {
    /// Creates an empty blob without allocating.
    pub fn new() -> Self {
        Blob { header: NonNull::from(&EMPTY) }
    }

    /// Creates an empty blob with a capacity of exactly `capacity` bytes.
    pub fn with_capacity(capacity: usize) -> Self {
        // SAFETY: the layout includes the header, so its size is nonzero.
        Blob::allocate_with(capacity, 0, |layout| unsafe { alloc(layout) })
    }

    /// Creates a blob of `len` zero bytes, for example to fill it from a socket in chunks. The pages of a
    /// large blob use no memory until they are touched.
    pub fn zeroed(len: usize) -> Self {
        // SAFETY: the layout includes the header, so its size is nonzero.
        Blob::allocate_with(len, len, |layout| unsafe { alloc_zeroed(layout) })
    }

    /// Copies `bytes` into a new blob.
    pub fn from_slice(bytes: &[u8]) -> Self {
        let mut blob = Blob::with_capacity(bytes.len());
        blob.append(bytes);
        blob
    }

    /// Returns the contents, without the spare capacity.
    #[inline(always)]
    pub fn as_slice(&self) -> &[u8] {
        // SAFETY: the first `len` bytes after the header are initialized. They cannot change during the
        // borrow, because a write requires unique ownership and `&mut self`.
        unsafe { std::slice::from_raw_parts(self.bytes(), self.len()) }
    }

    /// Prefetches the header and the first bytes.
    #[inline(always)]
    pub fn prefetch(&self) {
        prefetch(self.header.as_ptr());
    }

    /// Returns the length in bytes.
    #[inline(always)]
    pub fn len(&self) -> usize {
        self.header().len()
    }

    /// Returns true if the blob holds no bytes.
    #[inline(always)]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns how many bytes the blob can hold without reallocating.
    pub fn capacity(&self) -> usize {
        self.header().capacity()
    }

    /// Returns true if the bytes have another owner, so that a write would copy them.
    #[inline]
    pub fn is_shared(&self) -> bool {
        !self.is_static() && self.header().refs.load(Ordering::Acquire) != 1
    }

    /// Returns the number of snapshots and large reads that have borrowed the bytes.
    #[inline]
    pub fn readers(&self) -> u32 {
        self.header().refs.load(Ordering::Acquire) % OUTPUT_REF / READER_REF
    }

    /// Returns true if `reader` holds the only other reference to the bytes.
    pub fn is_shared_only_with(&self, reader: &LentBlob) -> bool {
        self.header == reader.0.header && self.header().refs.load(Ordering::Acquire) == OWNER_REF + READER_REF
    }

    /// Returns the bytes for modification, copying them first if they are shared.
    pub fn make_mut(&mut self) -> &mut [u8] {
        self.make_unique(self.len());
        // SAFETY: the bytes are initialized, and the blob is uniquely owned and mutably borrowed.
        unsafe { std::slice::from_raw_parts_mut(self.bytes(), self.len()) }
    }

    /// Appends `bytes`, growing like [`Blob::reserve`]. `bytes` cannot be part of this blob.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.reserve(bytes.len());
        self.append(bytes);
    }

    /// Passes `max_len` bytes of uninitialized spare capacity to `read`. `read` must fill a prefix of those
    /// bytes and return the prefix. The prefix is appended to the blob. Returns the number of bytes appended.
    ///
    /// # Panics
    /// Panics if `read` returns a non-empty slice that is not a prefix of its argument.
    ///
    /// # Errors
    /// Returns the error of `read`. Nothing is appended in that case.
    pub fn append_with<T>(
        &mut self,
        max_len: usize,
        read: impl FnOnce(&mut [MaybeUninit<u8>]) -> Result<&mut [u8], T>,
    ) -> Result<usize, T> {
        self.reserve(max_len);
        let len = self.len();
        let spare = &mut self.spare_mut()[..max_len];
        let start = spare.as_ptr().addr();
        let filled = read(spare)?;
        let n = filled.len();
        assert!(
            n == 0 || (filled.as_ptr().addr() == start && n <= max_len),
            "read must return a prefix of the spare capacity"
        );
        // SAFETY: `filled` is a `&mut [u8]` over the `n` bytes after the current contents, so those `n` bytes
        // are initialized. They lie within the capacity, and `spare_mut` made the blob uniquely owned.
        unsafe { self.set_len(len + n) }
        Ok(n)
    }

    /// Reserves capacity for `additional` more bytes. If the blob must grow, the new capacity is twice the
    /// required size, but at most 1 MiB more than the required size.
    pub(crate) fn reserve(&mut self, additional: usize) {
        let required = self.len().checked_add(additional).expect("blob size overflow");
        if required > self.capacity() || self.is_shared() {
            let greedy = if required < MAX_PREALLOC { required * 2 } else { required + MAX_PREALLOC };
            self.make_unique(if required > self.capacity() { greedy } else { required });
        }
    }

    /// Truncates the blob or extends it with zeros, growing like [`Blob::reserve`].
    pub fn resize(&mut self, len: usize) {
        let old = self.len();
        if len <= old {
            return self.truncate(len);
        }
        self.reserve(len - old);
        // SAFETY: `reserve` provided capacity for `len` bytes and made the blob uniquely owned. The blob is
        // mutably borrowed. The new bytes are initialized before the length is set.
        unsafe {
            self.bytes().add(old).write_bytes(0, len - old);
            self.set_len(len);
        }
    }

    /// Shortens the blob to `len` bytes. An unshared blob keeps its capacity.
    pub fn truncate(&mut self, len: usize) {
        if len < self.len() {
            if self.is_shared() {
                *self = Blob::from_slice(&self.as_slice()[..len]);
            } else {
                // SAFETY: the first `len` bytes are initialized, and the blob is not shared.
                unsafe { self.set_len(len) }
            }
        }
    }

    /// Releases unused capacity. Does nothing if the blob is shared.
    pub fn shrink_to_fit(&mut self) {
        if self.capacity() > self.len() && !self.is_shared() {
            if self.is_empty() {
                *self = Blob::new();
            } else {
                self.reallocate(self.len());
            }
        }
    }

    /// Reserves `capacity` bytes in total, rounded up only to the allocator's size class. Suits buffers that
    /// grow often in small steps and must stay compact.
    pub fn reserve_size_class(&mut self, capacity: usize) {
        if capacity > self.capacity() || self.is_shared() {
            self.make_unique(size_class(HEADER_BYTES + capacity.max(self.len())) - HEADER_BYTES);
        }
    }

    /// Shrinks the allocation if more than half of the capacity is unused.
    pub(crate) fn shrink_if_sparse(&mut self) {
        if self.len() < self.capacity() / 2 && !self.is_shared() {
            let capacity = size_class(HEADER_BYTES + self.len()) - HEADER_BYTES;
            if !self.is_empty() && capacity < self.capacity() {
                self.reallocate(capacity);
            }
        }
    }

    /// Moves the allocation for active defragmentation. A shared blob is skipped, because the pointers held
    /// by its other owners cannot be updated. Such an owner is, for example, a reply that is being sent.
    pub(crate) fn defrag(&mut self, defragger: &mut Defragger) {
        if self.is_static() || self.is_shared() {
            return;
        }
        let layout = layout_of(self.capacity());
        // SAFETY: the block was allocated with this layout, and this blob is its only owner. No new owner can
        // appear concurrently, because only an owner can increment the reference count.
        if let Some(block) = unsafe { defragger.maybe_move(self.header.cast(), layout) } {
            self.header = block.cast();
        }
    }

    /// Returns the size of the allocation in bytes, whether or not it is shared.
    #[inline]
    pub fn allocated_bytes(&self) -> usize {
        if self.is_static() { 0 } else { allocation_bytes(layout_of(self.capacity()).size()) }
    }

    /// Returns the spare capacity. If the blob is shared, its contents are copied first. Call
    /// [`Blob::set_len`] after writing to the spare capacity.
    pub(crate) fn spare_mut(&mut self) -> &mut [MaybeUninit<u8>] {
        self.make_unique(self.capacity());
        let (len, capacity) = (self.len(), self.capacity());
        // SAFETY: the range lies within the allocation and past the contents, and the blob is uniquely owned
        // and mutably borrowed.
        unsafe { std::slice::from_raw_parts_mut(self.bytes().add(len).cast(), capacity - len) }
    }

    /// Sets the length.
    ///
    /// # Safety
    /// The first `len` bytes must be initialized and within the capacity. The blob must not be shared;
    /// calling `spare_mut` first ensures this.
    pub(crate) unsafe fn set_len(&mut self, len: usize) {
        assert!(len <= self.capacity() && !self.is_shared());
        if self.is_static() {
            return;
        }
        // SAFETY: the header is not the static one. This blob is the header's only owner and is mutably
        // borrowed.
        let header = unsafe { self.header.as_mut() };
        header.len_high = (len >> 32) as u16;
        header.len_low = len as u32;
    }

    /// Shares the bytes with a reply that outlives the borrow of the value. Once only replies refer to the
    /// bytes, they count as unsent output. Returns `None` if there are too many references, so that the
    /// caller makes the copy and can limit it.
    pub fn to_output(&self) -> Option<bytes::Bytes> {
        if self.is_static() {
            return None;
        }
        let refs = self.header().refs.load(Ordering::Relaxed);
        if refs / OUTPUT_REF >= MAX_OUTPUT_REFS {
            return (refs % READER_REF < MAX_OWNERS).then(|| bytes::Bytes::from_owner(self.clone()));
        }
        self.acquire(OUTPUT_REF);
        Some(bytes::Bytes::from_owner(OutputRef(ManuallyDrop::new(Blob { header: self.header }))))
    }

    /// Adds a reader's reference. Once only readers refer to the bytes, they count as [`RetainedMemory`].
    /// Returns `None` if there are too many readers.
    ///
    /// # Safety
    /// The result must not be changed or dropped, and must be passed to [`Blob::end_loan`].
    pub(super) unsafe fn lend(&self) -> Option<Blob> {
        if self.is_static() {
            return None;
        }
        let add = |refs: u32| (refs % OUTPUT_REF + READER_REF < OUTPUT_REF).then(|| refs + READER_REF);
        let before = self.header().refs.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        move_account(self.capacity(), before, before + READER_REF);
        Some(Blob { header: self.header })
    }

    /// # Safety
    /// `self` must be a result of [`Blob::lend`].
    pub(super) unsafe fn end_loan(self) {
        // SAFETY: the blob stands for one reader's reference, and is not dropped.
        unsafe { ManuallyDrop::new(self).release(READER_REF) }
    }

    /// Adds a reference of the given kind. The blob must not be static. As in `Arc`, this needs no ordering,
    /// because the caller already has a reference.
    #[inline]
    fn acquire(&self, kind: u32) {
        let before = self.header().refs.fetch_add(kind, Ordering::Relaxed);
        if before.is_multiple_of(READER_REF) {
            move_account(self.capacity(), before, before + kind);
        }
    }

    /// Gives up a reference of the given kind, and frees the block if that was the last one.
    ///
    /// # Safety
    /// The caller must hold such a reference, and must not use the blob again.
    #[inline(never)]
    unsafe fn release(&self, kind: u32) {
        // Another thread can free the block right after the decrement.
        let capacity = self.capacity();
        let before = self.header().refs.fetch_sub(kind, Ordering::AcqRel);
        if before == kind {
            // SAFETY: this was the last reference.
            unsafe { self.free() }
        }
        move_account(capacity, before, before - kind);
    }

    /// # Safety
    /// The caller must have had the last reference, and must have read the count with `Acquire`, which orders
    /// the accesses of all other owners before the deallocation.
    #[inline]
    unsafe fn free(&self) {
        // SAFETY: no other reference exists, and the block was allocated with this layout.
        unsafe { dealloc(self.header.as_ptr().cast(), layout_of(self.capacity())) }
    }

    /// Returns the raw pointer without decrementing the reference count. `from_ptr` reverses this.
    #[inline(always)]
    pub(super) fn into_ptr(self) -> NonNull<u8> {
        ManuallyDrop::new(self).header.cast()
    }

    /// # Safety
    /// `address` must come from `into_ptr` and must be converted back only once.
    #[inline(always)]
    pub(super) unsafe fn from_ptr(address: NonNull<u8>) -> Blob {
        Blob { header: address.cast() }
    }

    fn allocate_with(capacity: usize, len: usize, allocate: impl FnOnce(Layout) -> *mut u8) -> Self {
        if capacity == 0 {
            return Blob::new();
        }
        let layout = layout_of(capacity);
        let Some(block) = NonNull::new(allocate(layout)) else { handle_alloc_error(layout) };
        let header = block.cast();
        // SAFETY: the block is large enough for a header and is aligned to 8.
        unsafe { header.write(new_header(len, capacity)) }
        Blob { header }
    }

    #[inline(always)]
    fn header(&self) -> &Header {
        // SAFETY: a blob holds one reference, so the block is alive.
        unsafe { self.header.as_ref() }
    }

    #[inline(always)]
    fn is_static(&self) -> bool {
        std::ptr::eq(self.header.as_ptr(), &EMPTY)
    }

    /// Returns a pointer to the first byte after the header.
    #[inline(always)]
    fn bytes(&self) -> *mut u8 {
        // SAFETY: the header is part of the block, so the result is at most one past the end of the block.
        unsafe { self.header.as_ptr().add(1).cast() }
    }

    /// Makes this blob the only owner of its bytes, with a capacity of at least `capacity`.
    pub fn make_unique(&mut self, capacity: usize) {
        if self.is_shared() || (self.is_static() && capacity > 0) {
            let mut copy = Blob::with_capacity(capacity.max(self.len()));
            copy.append(self.as_slice());
            *self = copy;
        } else if capacity > self.capacity() {
            self.reallocate(capacity);
        }
    }

    /// Changes the capacity. The blob must not be shared or static, and `capacity` must be nonzero.
    fn reallocate(&mut self, capacity: usize) {
        debug_assert!(!self.is_static() && !self.is_shared() && capacity >= self.len() && capacity > 0);
        let len = self.len();
        let layout = layout_of(capacity);
        // SAFETY: the block was allocated with the layout of its capacity; this blob is its only owner.
        let block =
            unsafe { realloc(self.header.as_ptr().cast(), layout_of(self.capacity()), layout.size()) };
        let Some(block) = NonNull::new(block) else { handle_alloc_error(layout) };
        self.header = block.cast();
        // SAFETY: the reallocated block still starts with a header, which this blob owns uniquely.
        unsafe { self.header.write(new_header(len, capacity)) }
    }

    /// Appends to a uniquely owned blob that already has enough capacity.
    fn append(&mut self, bytes: &[u8]) {
        let len = self.len();
        assert!(bytes.len() <= self.capacity() - len);
        // SAFETY: the assertion guarantees enough spare capacity, and callers pass a blob that is uniquely
        // owned because it is new or has gone through `make_unique`.
        unsafe {
            self.bytes().add(len).copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
            self.set_len(len + bytes.len());
        }
    }
}

/// The ledger's account for a blob that no owner refers to anymore.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Account {
    Output,
    Retained,
}

impl Account {
    fn of(refs: u32) -> Option<Account> {
        if refs == 0 || !refs.is_multiple_of(READER_REF) {
            return None;
        }
        Some(if refs >= OUTPUT_REF { Account::Output } else { Account::Retained })
    }
}

/// Updates the ledger after the reference count of a blob has changed.
fn move_account(capacity: usize, refs_before: u32, refs_after: u32) {
    let (before, after) = (Account::of(refs_before), Account::of(refs_after));
    if before == after {
        return;
    }
    for (account, sign) in [(after, 1), (before, -1)] {
        match account {
            Some(Account::Output) => OutputMemory::adjust(sign * capacity as isize),
            Some(Account::Retained) => {
                RetainedMemory::adjust(sign * allocation_bytes(HEADER_BYTES + capacity) as isize)
            }
            None => {}
        }
    }
}

fn new_header(len: usize, capacity: usize) -> Header {
    Header {
        refs: AtomicU32::new(1),
        len_high: (len >> 32) as u16,
        capacity_high: (capacity >> 32) as u16,
        len_low: len as u32,
        capacity_low: capacity as u32,
    }
}

fn layout_of(capacity: usize) -> Layout {
    assert!(capacity <= MAX_LEN, "blob capacity exceeds 48 bits");
    Layout::from_size_align(HEADER_BYTES + capacity, ALIGN).expect("blob size overflow")
}

impl Clone for Blob {
    fn clone(&self) -> Self {
        if !self.is_static() {
            if self.header().refs.load(Ordering::Relaxed) % READER_REF >= MAX_OWNERS {
                return Blob::from_slice(self.as_slice());
            }
            self.acquire(OWNER_REF);
        }
        Blob { header: self.header }
    }
}

impl Drop for Blob {
    fn drop(&mut self) {
        if self.is_static() {
            return;
        }
        // Read the reference count before decrementing it, so that a unique owner can skip the atomic write.
        if self.header().refs.load(Ordering::Acquire) == OWNER_REF {
            // SAFETY: this is the last reference.
            unsafe { self.free() }
        } else {
            // SAFETY: each blob that is dropped holds an owner's reference.
            unsafe { self.release(OWNER_REF) }
        }
    }
}

/// A reader's reference to the bytes of a blob. Once only readers refer to the bytes, they count as
/// [`RetainedMemory`].
pub struct LentBlob(ManuallyDrop<Blob>);

impl LentBlob {
    /// Returns `None` if the blob has no allocation, or too many readers.
    pub fn new(blob: &Blob) -> Option<LentBlob> {
        // SAFETY: the inner blob is never changed or dropped, and `drop` ends the loan.
        unsafe { blob.lend() }.map(|lent| LentBlob(ManuallyDrop::new(lent)))
    }

    /// Returns true if a [`Blob`] still refers to the bytes.
    pub fn has_owner(&self) -> bool {
        !self.0.header().refs.load(Ordering::Relaxed).is_multiple_of(READER_REF)
    }

    /// Returns the contents, which do not change during the loan.
    pub fn as_slice(&self) -> &[u8] {
        self.0.as_slice()
    }
}

impl Drop for LentBlob {
    fn drop(&mut self) {
        // SAFETY: `new` has added this reference, and the inner blob is not dropped.
        unsafe { self.0.release(READER_REF) }
    }
}

/// A reply's reference to the bytes of a blob. The inner blob is never cloned, changed or dropped.
struct OutputRef(ManuallyDrop<Blob>);

impl AsRef<[u8]> for OutputRef {
    fn as_ref(&self) -> &[u8] {
        self.0.as_slice()
    }
}

impl Drop for OutputRef {
    fn drop(&mut self) {
        // SAFETY: `to_output` has added this reference, and the inner blob is not dropped.
        unsafe { self.0.release(OUTPUT_REF) }
    }
}

impl AsRef<[u8]> for Blob {
    fn as_ref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Blob({})", self.as_slice().escape_ascii())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Random;
    use aikv_sys::defrag::DefragSelection;

    #[test]
    fn random_operations_match_vec() {
        let mut random = Random::from_env();
        let mut blobs: Vec<(Blob, Vec<u8>)> = vec![(Blob::new(), vec![])];
        let mut defragger = Defragger::new(DefragSelection::All);
        for _ in 0..if cfg!(miri) { 300 } else { 20_000 } {
            let index = random.below(blobs.len() as u64) as usize;
            let len = random.below(300) as usize;
            let bytes: Vec<u8> = (0..len).map(|i| i as u8).collect();
            let (blob, model) = &mut blobs[index];
            match random.below(11) {
                9 => blob.defrag(&mut defragger),
                0 | 1 => {
                    blob.extend_from_slice(&bytes);
                    model.extend_from_slice(&bytes);
                }
                2 => {
                    blob.resize(len);
                    model.resize(len, 0);
                }
                3 => {
                    blob.truncate(len);
                    model.truncate(len);
                }
                4 => blob.shrink_to_fit(),
                5 => {
                    for byte in blob.make_mut().iter_mut().chain(model) {
                        *byte ^= 0x55;
                    }
                }
                6 => {
                    let spare = blob.spare_mut();
                    let count = spare.len().min(5);
                    spare[..count].fill(MaybeUninit::new(9));
                    // SAFETY: `count` more bytes were written.
                    unsafe { blob.set_len(blob.len() + count) }
                    model.extend_from_slice(&[9; 5][..count]);
                }
                7 => {
                    let copy = (blob.clone(), model.clone());
                    // The static zero-capacity buffer never counts as shared.
                    assert_eq!(blob.is_shared(), blob.capacity() > 0);
                    blobs.push(copy);
                }
                8 if blobs.len() > 1 => drop(blobs.swap_remove(index)),
                _ => blobs[index] = (Blob::from_slice(&bytes), bytes),
            }
            assert!(blobs.len() < 10_000);
            for (blob, model) in &blobs[blobs.len().saturating_sub(20)..] {
                assert_eq!(blob.as_slice(), model);
                assert!(blob.capacity() >= blob.len());
            }
        }
    }

    #[test]
    fn capacity_is_exact_until_append() {
        assert_eq!((size_of::<Blob>(), HEADER_BYTES), (8, 16));
        let mut blob = Blob::from_slice(&[1; 100]);
        assert_eq!((blob.capacity(), blob.allocated_bytes()), (100, 128));
        blob.extend_from_slice(b"x");
        assert_eq!(blob.capacity(), 202);
        blob.shrink_to_fit();
        assert_eq!(blob.capacity(), 101);
        assert_eq!((Blob::new().allocated_bytes(), Blob::zeroed(0).len()), (0, 0));
        let mut big = Blob::zeroed(MAX_PREALLOC);
        assert!(big.as_slice().iter().step_by(4096).all(|&byte| byte == 0));
        big.extend_from_slice(b"x");
        assert_eq!(big.capacity(), 2 * MAX_PREALLOC + 1);
        // A reply keeps the old bytes when the value is modified.
        let reply = blob.to_output().unwrap();
        blob.make_mut()[0] = 7;
        assert_eq!((reply[0], blob.as_slice()[0], blob.is_shared()), (1, 7, false));
    }

    #[test]
    fn clones_can_be_modified_on_other_threads() {
        let blob = Blob::from_slice(b"shared");
        let threads: Vec<_> = (0..4u8)
            .map(|id| {
                let mut mine = blob.clone();
                std::thread::spawn(move || {
                    mine.make_mut()[0] = id;
                    assert_eq!(&mine.as_slice()[1..], b"hared");
                })
            })
            .collect();
        drop(blob);
        for thread in threads {
            thread.join().unwrap();
        }
    }
}
