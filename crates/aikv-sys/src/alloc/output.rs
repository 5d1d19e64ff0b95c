//! Counts the memory that only unsent output keeps alive, which must not cause evictions. The owners of that
//! memory update the total, so a message that many clients share counts once.

use bytes::Bytes;
use std::sync::atomic::{AtomicIsize, Ordering};

/// Can be negative for a moment, because an I/O thread may release a value before its addition arrives.
static TOTAL_BYTES: AtomicIsize = AtomicIsize::new(0);

/// Returns the bytes of all owners.
#[inline]
pub fn total_bytes() -> usize {
    TOTAL_BYTES.load(Ordering::Relaxed).max(0) as usize
}

/// Changes the total, for an owner that has no room for an [`OutputMemory`].
pub fn adjust(bytes: isize) {
    TOTAL_BYTES.fetch_add(bytes, Ordering::Relaxed);
}

/// One owner's part of the total, which lasts until this value is dropped.
#[derive(Default)]
pub struct OutputMemory(usize);

impl OutputMemory {
    /// Returns the bytes of this owner.
    pub fn bytes(&self) -> usize {
        self.0
    }

    /// Replaces the bytes of this owner.
    #[inline]
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.0 {
            adjust(bytes as isize - std::mem::replace(&mut self.0, bytes) as isize);
        }
    }
}

impl Drop for OutputMemory {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Converts a buffer to output that several owners can share. `heap_bytes` count until the last one is done.
pub fn share<T: AsRef<[u8]> + Send + 'static>(buffer: T, heap_bytes: usize) -> Bytes {
    struct Counted<T>(T, OutputMemory);
    impl<T: AsRef<[u8]>> AsRef<[u8]> for Counted<T> {
        fn as_ref(&self) -> &[u8] {
            self.0.as_ref()
        }
    }
    let mut counted = Counted(buffer, OutputMemory::default());
    counted.1.set(heap_bytes);
    Bytes::from_owner(counted)
}
