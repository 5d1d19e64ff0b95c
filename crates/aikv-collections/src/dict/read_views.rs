//! The state that a table shares with its read views, and the pieces that only read views keep alive.
//!
//! [`Dict::share`](super::Dict::share) turns a table into a *read view* that never changes, and returns its
//! successor, the *owner*. The owner never changes or frees a *piece* that a read view can reach. It works on
//! a copy, and *retires* the original. A read view can end at any time, so retiring a piece is as final as
//! freeing it.
//!
//! - A piece is an element or a [`Block`], which is a segment.
//! - A piece that the owner still has is reached by the read views that were taken since the piece was
//!   added. A block records that time as a [`TableVersion`]. An element has no room, so it is looked up in
//!   the read views.
//! - No read view is added while the owner is mutably borrowed, so "unreachable" stays true during a write.
//! - A retired piece is filed under the range of read views that reach it, and freed when that range is
//!   empty.

use super::handle::DictElement;
use super::probe;
use super::segment::Segment;
use crate::size_class;
use aikv_sys::alloc::ledger::RetainedMemory;
use aikv_sys::{fork, throttle};
use std::alloc::{Layout, dealloc};
use std::collections::{BTreeMap, LinkedList};
use std::mem::{forget, take};
use std::ptr::{self, NonNull};
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Retired pieces are kept in batches of this size, so that no large vector is reallocated under the lock.
const BATCH_PIECES: usize = 1024;

/// Orders a table after its predecessors. A block has the version of the table that allocated it, or the
/// default, which precedes all others, if that table had no read views.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TableVersion(u64);

impl TableVersion {
    /// The counter is global, because blocks outlive the [`Family`] in which they were allocated.
    fn next() -> TableVersion {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        TableVersion(NEXT.fetch_add(1, Relaxed))
    }
}

/// An owned allocation whose contents need no drop.
pub(crate) struct Block {
    address: NonNull<u8>,
    layout: Layout,
}

// SAFETY: a block owns its allocation, and only frees it.
unsafe impl Send for Block {}

impl Block {
    /// # Safety
    /// `address` must have been allocated with `layout`, and the caller must not use it again. If a read
    /// view may reach the block, it must be passed to [`Link::retire_block`].
    pub(crate) unsafe fn new(address: NonNull<u8>, layout: Layout) -> Block {
        Block { address, layout }
    }
}

impl Drop for Block {
    #[inline]
    fn drop(&mut self) {
        // SAFETY: see `new`.
        unsafe { dealloc(self.address.as_ptr(), self.layout) }
    }
}

/// The parts of a read view that the owner needs for a lookup in it.
pub(super) struct ViewDirectory {
    pub(super) words: *const [u64],
    pub(super) shift: u8,
    pub(super) seed: u64,
}

// SAFETY: the words are only read, and stay alive and unchanged until the record is removed.
unsafe impl Send for ViewDirectory {}

struct ReadView {
    version: TableVersion,
    directory: ViewDirectory,
}

impl ReadView {
    fn has_element(&self, hash: u64, address: NonNull<u8>) -> bool {
        let ViewDirectory { words, shift, seed } = self.directory;
        let seeded = hash.wrapping_mul(seed);
        // SAFETY: this record is borrowed under the lock, so the read view has not ended. Its directory and
        // its segments are alive and unchanged.
        let location = unsafe {
            (&*words).get(((seeded >> 1) >> shift) as usize).map(|&word| Segment::locate(word, seeded))
        };
        location.and_then(|location| probe(location, |other| other == address)).is_some()
    }
}

/// Retired pieces that the same read views reach.
struct Batch<E> {
    elements: Vec<E>,
    blocks: Vec<Block>,
    piece_bytes: usize,
    memory: RetainedMemory,
}

impl<E> Batch<E> {
    fn len(&self) -> usize {
        self.elements.len() + self.blocks.len()
    }

    /// Accounts for a piece that has just been added, and for the batch itself.
    fn add_bytes(&mut self, bytes: usize) {
        self.piece_bytes += bytes;
        let own_bytes = size_class(size_of::<Self>() + 2 * size_of::<usize>())
            + size_class(self.elements.capacity() * size_of::<E>())
            + size_class(self.blocks.capacity() * size_of::<Block>());
        self.memory.set(self.piece_bytes + own_bytes);
    }
}

struct Records<E> {
    /// The read views that have not ended, oldest first.
    views: Vec<ReadView>,
    /// The key is the start and the end of a range in `read_views`, which is never empty.
    retired: BTreeMap<(usize, usize), LinkedList<Batch<E>>>,
}

impl<E> Records<E> {
    /// Returns the batch for a piece that the owner lets go of, or `None` if no read view reaches the
    /// piece.
    fn batch_for(&mut self, reaches: impl Fn(&ReadView) -> bool) -> Option<&mut Batch<E>> {
        let (newest, older) = self.views.split_last()?;
        if !reaches(newest) {
            return None;
        }
        let start = older.partition_point(|view| !reaches(view));
        let batches = self.retired.entry((start, self.views.len())).or_default();
        if batches.back().is_none_or(|batch| batch.len() == BATCH_PIECES) {
            let memory = RetainedMemory::default();
            batches.push_back(Batch { elements: Vec::new(), blocks: Vec::new(), piece_bytes: 0, memory });
        }
        batches.back_mut()
    }

    /// Removes a read view, and returns the pieces that no other read view reaches.
    fn remove_read_view(&mut self, version: TableVersion) -> LinkedList<Batch<E>> {
        let index = self.views.partition_point(|view| view.version < version);
        self.views.remove(index);
        let renumber = |bound: usize| bound - usize::from(bound > index);
        let mut unreachable = LinkedList::new();
        for ((start, end), mut batches) in take(&mut self.retired) {
            let (start, end) = (renumber(start), renumber(end));
            if start == end {
                unreachable.append(&mut batches);
            } else {
                self.retired.entry((start, end)).or_default().append(&mut batches);
            }
        }
        unreachable
    }
}

/// The state that an owner and its read views share.
struct Family<E> {
    /// The version of the newest read view, or 0 if there is none. A read view ends with a release store
    /// here, so the owner may write to whatever this value shows to be unreachable.
    newest_read_view: AtomicU64,
    records: Mutex<Records<E>>,
}

impl<E> Family<E> {
    /// Returns `None` in a fork child, where a thread that no longer exists may hold the lock. There, read
    /// views never end and reach every element, and retired pieces leak.
    fn lock(&self) -> Option<MutexGuard<'_, Records<E>>> {
        (!fork::in_child()).then(|| self.records.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// A table's membership in a family.
pub(crate) struct Link<E> {
    family: Arc<Family<E>>,
    pub(crate) version: TableVersion,
    is_read_view: AtomicBool,
}

impl<E: DictElement> Link<E> {
    fn new(family: Arc<Family<E>>) -> Arc<Self> {
        Arc::new(Link { family, version: TableVersion::next(), is_read_view: AtomicBool::new(false) })
    }

    /// The flag is set before the read view can be sent to another thread, so it needs no ordering.
    pub(super) fn is_read_view(&self) -> bool {
        self.is_read_view.load(Relaxed)
    }

    pub(crate) fn has_read_views(&self) -> bool {
        self.is_shared(TableVersion::default())
    }

    /// Returns true if a read view reaches a block of the owner that was allocated in version `born`.
    pub(crate) fn is_shared(&self, born: TableVersion) -> bool {
        self.family.newest_read_view.load(Acquire) >= born.0.max(1)
    }

    /// Returns true if a read view reaches an element of the owner.
    pub(super) fn is_element_shared(&self, hash: u64, address: NonNull<u8>) -> bool {
        let Some(records) = self.family.lock() else { return true };
        records.views.last().is_some_and(|view| view.has_element(hash & E::HASH_MASK, address))
    }

    /// Frees a block, now or when the last read view that reaches it ends.
    pub(crate) fn retire_block(&self, block: Block, born: TableVersion) {
        if !self.is_shared(born) {
            return;
        }
        let Some(mut records) = self.family.lock() else { return forget(block) };
        if let Some(batch) = records.batch_for(|view| view.version >= born) {
            let bytes = size_class(block.layout.size());
            batch.blocks.push(block);
            batch.add_bytes(bytes);
        }
    }

    /// Drops an element of `bytes`, now or when the last read view that reaches it ends.
    ///
    /// # Safety
    /// The owner must give up the element at `address`. Every read view that has the element must find it
    /// under `hash`.
    pub(super) unsafe fn retire_element(&self, hash: u64, address: NonNull<u8>, bytes: usize) {
        let Some(mut records) = self.family.lock() else { return };
        // SAFETY: the caller passes ownership, and the element is not dropped while a read view reaches it.
        let element = || unsafe { E::from_ptr(address) };
        if let Some(batch) = records.batch_for(|view| view.has_element(hash & E::HASH_MASK, address)) {
            batch.elements.push(element());
            batch.add_bytes(bytes);
        } else {
            drop(records);
            drop(element());
        }
    }

    /// Ends this read view, and frees the pieces that only this read view has reached.
    pub(super) fn end_read_view(&self) {
        let Some(mut records) = self.family.lock() else { return };
        let unreachable = records.remove_read_view(self.version);
        self.family.newest_read_view.store(records.views.last().map_or(0, |view| view.version.0), Release);
        drop(records);
        for batch in unreachable {
            throttle::record_work(batch.len());
        }
    }
}

/// An `Option<Arc<Link>>` that can be set through a shared reference.
pub(super) struct LinkCell<E>(AtomicPtr<Link<E>>);

impl<E: DictElement> LinkCell<E> {
    pub(super) const fn new() -> Self {
        LinkCell(AtomicPtr::new(ptr::null_mut()))
    }

    #[inline(always)]
    pub(super) fn is_set(&mut self) -> bool {
        E::SHARING.is_some() && !self.0.get_mut().is_null()
    }

    #[inline(always)]
    pub(super) fn get(&self) -> Option<&Link<E>> {
        E::SHARING.as_ref()?;
        // SAFETY: the pointer is null or holds a reference count, which is released only on drop.
        unsafe { self.0.load(Acquire).as_ref() }
    }

    /// Does nothing if the cell is already set.
    pub(super) fn set(&self, link: Arc<Link<E>>) {
        let link = Arc::into_raw(link).cast_mut();
        if self.0.compare_exchange(ptr::null_mut(), link, AcqRel, Acquire).is_err() {
            drop(LinkCell(AtomicPtr::new(link)));
        }
    }

    /// Makes this cell's table a read view, and returns the link for its successor.
    ///
    /// # Safety
    /// `directory` must describe the table, and stay valid until [`Link::end_read_view`].
    pub(super) unsafe fn add_view(&self, directory: ViewDirectory) -> Arc<Link<E>> {
        if self.get().is_none() {
            let records = Mutex::new(Records { views: Vec::new(), retired: BTreeMap::new() });
            self.set(Link::new(Arc::new(Family { newest_read_view: AtomicU64::new(0), records })));
        }
        let link = self.get().expect("the link was just set");
        assert!(!link.is_read_view.swap(true, Relaxed), "a view cannot be shared again");
        let mut records = link.family.lock();
        if let Some(records) = &mut records {
            records.views.push(ReadView { version: link.version, directory });
        }
        // Still under the lock, or an older read view that is ending could overwrite this value.
        link.family.newest_read_view.store(link.version.0, Release);
        drop(records);
        Link::new(Arc::clone(&link.family))
    }
}

impl<E> Drop for LinkCell<E> {
    fn drop(&mut self) {
        let link = *self.0.get_mut();
        if !link.is_null() {
            // SAFETY: the pointer comes from `Arc::into_raw`.
            drop(unsafe { Arc::from_raw(link) });
        }
    }
}
