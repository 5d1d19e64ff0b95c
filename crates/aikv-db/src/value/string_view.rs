//! A snapshot's read view of a large string that the keyspace keeps changing in place.
//!
//! The read view consists of the current string and the old contents of the pages that have changed, under
//! one mutex. A write takes the read view's reference to the blob for as long as it holds the mutex. The
//! keyspace is then the only owner, and can change or move the bytes. Any write that bypasses this module
//! finds the blob shared and copies it, which is slow but correct.

use super::{Entry, ValueType, entry_type};
use aikv_collections::blob::{Blob, LentBlob};
use aikv_collections::entry::Payload;
use aikv_sys::alloc::ledger::RetainedMemory;
use aikv_sys::alloc::thread_net_allocated;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// A string of up to this length gets no read view, and its first write copies it.
const MAX_COPIED_BYTES: usize = 8 << 10;
/// A quarter of what a fork copies. The map of the pages adds about 5%.
const PAGE_BYTES: usize = 1 << 10;
/// The reader copies this much under the mutex, which bounds the wait of a write.
const PART_BYTES: usize = 128 * PAGE_BYTES;

/// Describes the part of a string that a command may change.
#[derive(Clone, Copy)]
pub struct Extent {
    /// The end of the last range.
    pub end: usize,
    /// The number of ranges.
    pub ranges: usize,
    /// The length of the longest range.
    pub range_bytes: usize,
}

impl Extent {
    #[inline]
    pub(super) fn max_saved_bytes(self) -> usize {
        self.ranges * (self.range_bytes + 2 * PAGE_BYTES)
    }
}

/// The contents that the changed pages had when the string was captured.
#[derive(Default)]
struct OldPages {
    /// The length of the captured string. Later bytes need not be saved.
    string_len: usize,
    by_offset: BTreeMap<usize, Box<[u8]>>,
    memory: RetainedMemory,
}

impl OldPages {
    /// Saves the pages of `range` that have not changed yet.
    #[cold]
    fn save(&mut self, current: &[u8], range: Range<usize>) {
        let (len, allocated_before) = (self.string_len, thread_net_allocated());
        if range.start >= len {
            return;
        }
        for at in (range.start / PAGE_BYTES * PAGE_BYTES..range.end.min(len)).step_by(PAGE_BYTES) {
            self.by_offset.entry(at).or_insert_with(|| current[at..len.min(at + PAGE_BYTES)].into());
        }
        self.memory.add(usize::try_from(thread_net_allocated() - allocated_before).unwrap_or(0));
    }
}

/// Write access to a string. A command must name each range that it changes.
pub struct StringMut<'a> {
    bytes: &'a mut [u8],
    old_pages: Option<&'a mut OldPages>,
}

impl<'a> StringMut<'a> {
    /// Wraps bytes that no read view has.
    #[inline]
    pub(super) fn new(bytes: &'a mut [u8]) -> Self {
        StringMut { bytes, old_pages: None }
    }

    /// Returns the whole string for reading.
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        self.bytes
    }

    /// Returns a range for writing, which must be within the string.
    #[inline]
    pub fn range_mut(&mut self, range: Range<usize>) -> &mut [u8] {
        if let Some(old_pages) = &mut self.old_pages {
            old_pages.save(self.bytes, range.clone());
        }
        &mut self.bytes[range]
    }
}

struct State {
    /// `None` during a write, and after the snapshot was canceled.
    current: Option<LentBlob>,
    old_pages: OldPages,
}

/// A large string as it was when a snapshot captured it.
pub struct StringView {
    len: usize,
    state: Mutex<State>,
}

impl StringView {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the length of the captured string.
    pub fn len_bytes(&self) -> usize {
        self.len
    }

    /// Visits the string in consecutive parts, which are the same in each call. No write waits for `visit`.
    ///
    /// # Errors
    /// Returns the first error of `visit`. Also fails if the snapshot was canceled.
    pub fn for_each_part(&self, visit: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut part = Vec::with_capacity(self.len.min(PART_BYTES));
        for start in (0..self.len).step_by(PART_BYTES) {
            self.read(start..self.len.min(start + PART_BYTES), &mut part)?;
            visit(&part)?;
        }
        Ok(())
    }

    fn read(&self, range: Range<usize>, part: &mut Vec<u8>) -> io::Result<()> {
        let state = self.lock();
        let current = state.current.as_ref().ok_or_else(|| io::Error::other("the snapshot was canceled"))?;
        current.as_slice()[range.clone()].clone_into(part);
        for (at, page) in state.old_pages.by_offset.range(range.clone()) {
            part[at - range.start..][..page.len()].copy_from_slice(page);
        }
        Ok(())
    }
}

/// The read views of one snapshot, by the address of their bytes. A read view thus follows its value to
/// any key or database. A live read view keeps its blob alive, so its address is not reused. Only the main
/// thread uses this.
#[derive(Default)]
pub(crate) struct StringViews(HashMap<usize, Weak<StringView>>);

fn address(blob: &Blob) -> usize {
    blob.as_slice().as_ptr().addr()
}

impl StringViews {
    /// Returns the read view that holds this blob.
    pub(super) fn find(&self, blob: &Blob) -> Option<Arc<StringView>> {
        self.0.get(&address(blob))?.upgrade()
    }

    /// Returns the length of the strings that only their read views keep alive.
    pub(super) fn unowned_bytes(&self) -> usize {
        let is_unowned =
            |view: &Arc<StringView>| view.lock().current.as_ref().is_some_and(|it| !it.has_owner());
        self.0.values().filter_map(Weak::upgrade).filter(is_unowned).map(|view| view.len).sum()
    }

    /// Returns a read view of an unsaved entry, or `None` unless that is a large string.
    pub(crate) fn capture(&mut self, entry: &Entry) -> Option<Arc<StringView>> {
        let Payload::Blob(blob) = entry.payload() else { return None };
        if blob.len() <= MAX_COPIED_BYTES || entry_type(entry) != ValueType::String {
            return None;
        }
        // Keys can share a blob after COPY. The unsaved key has then kept the blob from changing in place.
        if let Some(view) = self.find(blob) {
            return Some(view);
        }
        let old_pages = OldPages { string_len: blob.len(), ..OldPages::default() };
        let state = Mutex::new(State { current: Some(LentBlob::new(blob)?), old_pages });
        let view = Arc::new(StringView { len: blob.len(), state });
        if self.0.len() == self.0.capacity() {
            // Forget the strings that have been written, at a constant cost per capture.
            self.0.retain(|_, view| view.strong_count() > 0);
            self.0.reserve(self.0.len());
        }
        self.0.insert(address(blob), Arc::downgrade(&view));
        Some(view)
    }

    /// Pads `blob` to `len` bytes and changes it in place, if a read view is its only other holder.
    ///
    /// # Errors
    /// Otherwise returns `change`, without having called it.
    pub(super) fn change_in_place<R, F: FnOnce(&mut StringMut<'_>) -> R>(
        &mut self,
        blob: &mut Blob,
        len: usize,
        change: F,
    ) -> Result<R, F> {
        let Some(view) = self.find(blob) else { return Err(change) };
        let (mut state, old_address) = (view.lock(), address(blob));
        if state.current.take_if(|lent| blob.is_shared_only_with(lent)).is_none() {
            return Err(change);
        }
        assert!(len >= view.len, "a string never shrinks in place");
        blob.resize(len);
        let result = change(&mut StringMut { bytes: blob.make_mut(), old_pages: Some(&mut state.old_pages) });
        state.current = Some(LentBlob::new(blob).expect("the blob has no other readers"));
        if address(blob) != old_address {
            self.0.remove(&old_address);
            self.0.insert(address(blob), Arc::downgrade(&view));
        }
        Ok(result)
    }

    /// Ends all loans, even if the snapshot's thread hangs. Returns the memory of each read view that was
    /// left, for another thread to free.
    pub(crate) fn detach_all(&mut self) -> Vec<impl Send + use<>> {
        let detach = |view: Arc<StringView>| {
            let mut state = view.lock();
            let current = state.current.take();
            State {
                current: current.filter(|blob| !blob.has_owner()),
                old_pages: std::mem::take(&mut state.old_pages),
            }
        };
        std::mem::take(&mut self.0).values().filter_map(Weak::upgrade).map(detach).collect()
    }
}
