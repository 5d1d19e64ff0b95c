//! [`SharedBytes`], a byte string of any length inside a shared chunk.

use super::{Share, Shared};
use crate::defrag::defrag_slice;
use aikv_sys::defrag::Defragger;
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::mem::take;
use std::ops::Deref;

/// A chunk of its own takes 56 bytes, which is less than 2% of a longer string. By default, the full nodes of
/// a list are longer.
const MAX_COPIED_BYTES: usize = 3 << 10;

/// A short string is copied with the chunk that contains it, and needs no more memory than `B`. A long string
/// is a chunk of its own, so that a write to its neighbor does not copy it.
#[derive(Clone, Debug)]
pub struct SharedBytes<B: Share = Box<[u8]>>(Storage<B>);

#[derive(Clone, Debug)]
enum Storage<B: Share> {
    Short(B),
    /// The box keeps the enum as small as a boxed slice.
    Long(Box<Shared<B>>),
}

const _: () = assert!(size_of::<SharedBytes>() == size_of::<Box<[u8]>>());

impl<B: Share + Default + Deref<Target = [u8]>> SharedBytes<B> {
    /// Takes over `buffer` without copying it.
    #[inline]
    pub fn new(buffer: B) -> Self {
        if buffer.len() <= MAX_COPIED_BYTES {
            SharedBytes(Storage::Short(buffer))
        } else {
            SharedBytes(Storage::Long(Box::new(Shared::new(buffer))))
        }
    }

    /// Returns the buffer, for example to get its capacity.
    #[inline]
    pub fn buffer(&self) -> &B {
        match &self.0 {
            Storage::Short(buffer) => buffer,
            Storage::Long(buffer) => buffer,
        }
    }

    /// Returns the buffer for writing. To make it longer, use [`Self::grow`].
    #[inline]
    pub fn make_mut(&mut self) -> &mut B {
        match &mut self.0 {
            Storage::Short(buffer) => buffer,
            Storage::Long(buffer) => buffer.make_mut(),
        }
    }

    /// Replaces the string. A long string keeps its chunk, which saves two allocations.
    #[inline]
    pub(crate) fn set(&mut self, buffer: B) {
        if let Storage::Long(chunk) = &mut self.0
            && buffer.len() > MAX_COPIED_BYTES
            && let Some(old) = chunk.get_mut()
        {
            *old = buffer;
        } else {
            *self = SharedBytes::new(buffer);
        }
    }

    /// Applies a change that may make the string longer.
    #[inline]
    pub fn grow(&mut self, change: impl FnOnce(&mut B)) {
        change(self.make_mut());
        if let Storage::Short(buffer) = &mut self.0
            && buffer.len() > MAX_COPIED_BYTES
        {
            *self = SharedBytes::new(take(buffer));
        }
    }

    /// Returns the buffer for writing, or `None` if a read view has it too.
    pub fn get_mut(&mut self) -> Option<&mut B> {
        match &mut self.0 {
            Storage::Short(buffer) => Some(buffer),
            Storage::Long(buffer) => buffer.get_mut(),
        }
    }

    /// Returns the buffer, or a copy if a read view has it too.
    pub fn into_buffer(mut self) -> B {
        take(self.make_mut())
    }
}

impl SharedBytes {
    /// Moves the string if the defragger selects it, unless a read view has it too.
    pub fn defrag(&mut self, defragger: &mut Defragger) {
        if let Some(buffer) = self.get_mut() {
            defrag_slice(buffer, defragger);
        }
    }
}

impl<B: Share + Deref<Target = [u8]>> Share for SharedBytes<B> {
    fn copied_bytes(&self) -> usize {
        match &self.0 {
            Storage::Short(buffer) => buffer.len(),
            Storage::Long(_) => 0,
        }
    }

    fn share(&self) -> Self {
        SharedBytes(match &self.0 {
            Storage::Short(buffer) => Storage::Short(buffer.share()),
            Storage::Long(buffer) => Storage::Long(buffer.share()),
        })
    }

    fn retire(&self) -> usize {
        match &self.0 {
            Storage::Short(buffer) => buffer.retire(),
            Storage::Long(buffer) => buffer.retire(),
        }
    }
}

impl<B: Share + Default + Deref<Target = [u8]>> Deref for SharedBytes<B> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.buffer()
    }
}

impl<B: Share + Default> Default for SharedBytes<B> {
    fn default() -> Self {
        SharedBytes(Storage::Short(B::default()))
    }
}

impl From<&[u8]> for SharedBytes {
    fn from(bytes: &[u8]) -> Self {
        SharedBytes::new(bytes.into())
    }
}

impl Borrow<[u8]> for SharedBytes {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl PartialEq for SharedBytes {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for SharedBytes {}

impl PartialOrd for SharedBytes {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for SharedBytes {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        (**self).cmp(&**other)
    }
}
