//! The write barrier of a table: the only way to write to an existing segment or element, or to let go of
//! one. See `read_views` for the terms. For an element type without [`DictElement::SHARING`], it compiles
//! away.

use super::handle::{DictElement, Sharing, borrow_element};
use super::read_views::{Link, LinkCell, TableVersion, ViewDirectory};
use super::segment::{Segment, SegmentMut, slot_address, slot_window, slot_word};
use super::{Dict, LanePosition};
use aikv_sys::throttle;
use std::ptr::{self, NonNull};

impl<E: DictElement + Send + Sync> Dict<E> {
    /// Returns a successor that has the same elements, by copying only the directory. This table becomes a
    /// *read view*: it keeps its contents, and other threads may go on reading it. Either table may be
    /// dropped first, on any thread.
    ///
    /// # Panics
    /// Panics if this table is already a read view. Any write to a read view also panics.
    pub fn share(&self) -> Self {
        const { assert!(E::SHARING.is_some(), "this type of element cannot be shared") };
        let words = ptr::from_ref(self.directory.as_slice());
        // SAFETY: the barrier rejects every change to a read view, and `drop` ends it before freeing the
        // words.
        let link = unsafe { self.link.add_view(ViewDirectory { words, shift: self.shift, seed: self.seed }) };
        let successor = Dict { directory: self.directory.clone(), link: LinkCell::new(), ..*self };
        successor.link.set(link);
        successor
    }
}

impl<E: DictElement> Dict<E> {
    pub(crate) fn is_read_view(&self) -> bool {
        self.link.get().is_some_and(Link::is_read_view)
    }

    /// Returns true if this table is a read view or has read views.
    pub(crate) fn is_shared(&self) -> bool {
        self.link.get().is_some_and(Link::has_read_views)
    }

    /// Must precede any change to the table. Returns true if the table has read views, and panics if it is
    /// one.
    #[inline(always)]
    pub(crate) fn begin_write(&mut self) -> bool {
        self.link.is_set() && self.check_link()
    }

    #[cold]
    #[inline(never)]
    fn check_link(&mut self) -> bool {
        assert!(!self.is_read_view(), "a view cannot be changed");
        let has_read_views = self.is_shared();
        if !has_read_views {
            self.link = LinkCell::new();
        }
        has_read_views
    }

    /// Returns the version for a new segment.
    pub(super) fn version(&self) -> TableVersion {
        self.link.get().map(|link| link.version).unwrap_or_default()
    }

    /// Gives write access to `segment`, which is the one for `seeded`. A copy takes its place if necessary.
    #[inline(always)]
    pub(super) fn segment_mut(&mut self, seeded: u64, segment: Segment) -> SegmentMut {
        if self.begin_write() {
            return self.unshare_segment(seeded);
        }
        // SAFETY: the table is mutably borrowed and has no read views.
        unsafe { SegmentMut::new(segment) }
    }

    #[cold]
    #[inline(never)]
    fn unshare_segment(&mut self, seeded: u64) -> SegmentMut {
        let segment = self.segment(seeded).expect("directory must cover every hash");
        if !self.link.get().is_some_and(|link| link.is_shared(segment.header().born)) {
            // SAFETY: the table is mutably borrowed, and no read view reaches the segment.
            return unsafe { SegmentMut::new(segment) };
        }
        let copy = self.track_segment(segment.copy(self.version()));
        self.update_directory(seeded, *copy);
        self.drop_segment(segment);
        copy
    }

    /// Gives write access to a lane and to its element. If a read view reaches the element, the result of
    /// `copy` takes its place.
    #[inline(always)]
    pub(super) fn lane_mut(
        &mut self,
        seeded: u64,
        LanePosition { segment, bucket, lane }: LanePosition,
        copy: impl FnOnce(&E) -> E,
    ) -> LanePosition<SegmentMut> {
        let segment = if self.begin_write() {
            self.unshare_element(seeded, bucket, lane, copy)
        } else {
            // SAFETY: the table is mutably borrowed and has no read views.
            unsafe { SegmentMut::new(segment) }
        };
        LanePosition { segment, bucket, lane }
    }

    #[cold]
    #[inline(never)]
    fn unshare_element(
        &mut self,
        seeded: u64,
        bucket: u32,
        lane: u32,
        copy: impl FnOnce(&E) -> E,
    ) -> SegmentMut {
        let mut segment = self.unshare_segment(seeded);
        let word = segment.bucket(bucket).words[lane as usize];
        let (hash, address) = (self.checked_hash(*segment, word), slot_address(word));
        if self.link.get().is_some_and(|link| link.is_element_shared(hash, address)) {
            // SAFETY: the lane is occupied, and the element has not been retired yet.
            let copy = copy(unsafe { borrow_element(&address) });
            segment.bucket_mut(bucket).words[lane as usize] = slot_word(copy.into_ptr(), slot_window(word));
            // SAFETY: the copy has replaced the element.
            unsafe { self.drop_element(hash, address) };
        }
        segment
    }

    /// Removes an element from a table that has read views, without copying the element.
    #[cold]
    #[inline(never)]
    pub(super) fn delete_shared(&mut self, hash: u64, bucket: u32, lane: u32) {
        let segment = self.unshare_segment(self.seeded(hash));
        let element_hash = self.checked_hash(*segment, segment.bucket(bucket).words[lane as usize]);
        let address = self.vacate(hash, LanePosition { segment, bucket, lane });
        // SAFETY: the element has been removed from its lane.
        unsafe { self.drop_element(element_hash, address) };
    }

    /// Lets go of all elements of a segment without writing to it.
    ///
    /// # Safety
    /// The segment must be dropped next.
    pub(super) unsafe fn drop_elements(&mut self, segment: Segment) {
        self.len -= segment.header().count as usize;
        segment.for_each(|word| {
            // SAFETY: the caller does not use the lane again.
            unsafe { self.drop_element(self.checked_hash(segment, word), slot_address(word)) }
        });
        throttle::record_work(segment.header().count as usize);
    }

    /// # Safety
    /// The table must give up the element at `address`. `hash` must come from `checked_hash`.
    unsafe fn drop_element(&self, hash: u64, address: NonNull<u8>) {
        // SAFETY: the element is alive until it is passed on, and the read views find it under a checked
        // hash.
        unsafe {
            match self.link.get() {
                Some(link) => {
                    let bytes = (Self::sharing().allocated_bytes)(borrow_element(&address));
                    link.retire_element(hash, address, bytes);
                }
                None => drop(E::from_ptr(address)),
            }
        }
    }

    /// Frees or retires a segment that is no longer in the directory. Its elements are not dropped.
    pub(super) fn drop_segment(&mut self, segment: Segment) {
        self.segments -= 1;
        self.segment_bytes -= segment.bytes();
        let born = segment.header().born;
        // SAFETY: callers pass the last copy of this `Segment` value, because the segment's directory words
        // have been overwritten or removed.
        let block = unsafe { segment.into_block() };
        match self.link.get() {
            Some(link) => link.retire_block(block, born),
            None => drop(block),
        }
    }

    /// Returns the hash of an element, and panics unless the element is where that hash belongs. A caller can
    /// misplace an element, by passing a wrong hash or by changing the key. A lookup in a read view would
    /// miss that element, which would then be freed too early.
    fn checked_hash(&self, segment: Segment, word: u64) -> u64 {
        let address = slot_address(word);
        // SAFETY: callers pass words of occupied lanes, and the table is borrowed.
        let hash = unsafe { borrow_element::<E>(&address) }.hash();
        let place = self.locate(hash).map(|(segment, window, _)| (segment.pack(), window));
        assert!(place == Some((segment.pack(), slot_window(word))), "hash does not match the element's key");
        hash
    }

    /// Must be called before a segment is replaced by one with other windows. That could repair the position
    /// of a misplaced element in this table but not in its read views, and so hide it from `checked_hash`.
    pub(super) fn check_positions(&self, segment: Segment) {
        if self.is_shared() {
            segment.for_each(|word| _ = self.checked_hash(segment, word));
        }
    }

    pub(super) fn copy_element(element: &E) -> E {
        (Self::sharing().copy)(element)
    }

    fn sharing() -> Sharing<E> {
        E::SHARING.expect("only a table of shareable elements has views")
    }
}
