//! A member of a large sorted set: score and bytes in one allocation. The hash table owns it through
//! [`ScoredMember`], and the tree refers to it through [`MemberPtr`].

use crate::allocation_bytes;
use crate::dict::{DictElement, Sharing};
use crate::element::{prefixed_size, read_prefixed, write_prefixed};
use aikv_sys::defrag::Defragger;
use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::mem::ManuallyDrop;
use std::ptr::NonNull;

const SCORE_BYTES: usize = size_of::<f64>();

/// An owning handle to a sorted set member and its score.
#[repr(transparent)]
pub struct ScoredMember {
    link: MemberPtr,
}

/// A non-owning pointer to a member that the hash table owns.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MemberPtr(NonNull<u8>);

// SAFETY: a member owns its block, like a box of bytes.
unsafe impl Send for ScoredMember {}
// SAFETY: a shared member is only read.
unsafe impl Sync for ScoredMember {}

// SAFETY: the type is a transparent wrapper around the pointer, blocks are aligned to 8, and the bytes never
// change.
unsafe impl DictElement for ScoredMember {
    const SHARING: Option<Sharing<Self>> = Some(Sharing {
        copy: |member| Self::new(member.bytes(), member.score()),
        allocated_bytes: Self::allocated_bytes,
    });

    #[inline(always)]
    fn into_ptr(self) -> NonNull<u8> {
        ManuallyDrop::new(self).link.0
    }

    #[inline(always)]
    unsafe fn from_ptr(address: NonNull<u8>) -> Self {
        ScoredMember { link: MemberPtr(address) }
    }

    #[inline(always)]
    fn key(&self) -> &[u8] {
        self.bytes()
    }
}

impl ScoredMember {
    pub(super) fn new(bytes: &[u8], score: f64) -> Self {
        let layout = layout_of(bytes.len());
        // SAFETY: the layout includes the score, so its size is nonzero.
        let block = unsafe { alloc(layout) };
        let Some(block) = NonNull::new(block) else { handle_alloc_error(layout) };
        // SAFETY: the block was sized and aligned for a score followed by this length-prefixed string.
        unsafe {
            block.cast().write(score);
            write_prefixed(block.add(SCORE_BYTES), bytes);
        }
        ScoredMember { link: MemberPtr(block) }
    }

    /// Returns the member as a string.
    #[inline(always)]
    pub fn bytes(&self) -> &[u8] {
        // SAFETY: the block lives as long as `self`.
        unsafe { self.link.bytes() }
    }

    #[inline(always)]
    pub(crate) fn score(&self) -> f64 {
        // SAFETY: the block lives as long as `self`; scores change only through `&mut self`.
        unsafe { self.link.score() }
    }

    /// Returns the size of the allocation in bytes.
    pub fn allocated_bytes(&self) -> usize {
        allocation_bytes(layout_of(self.bytes().len()).size())
    }

    pub(super) fn set_score(&mut self, score: f64) {
        // SAFETY: the block starts with the score, and the member is mutably borrowed.
        unsafe { self.link.0.cast().write(score) }
    }

    /// Moves the allocation for active defragmentation. The caller must update the tree's links to it.
    pub(super) fn defrag(&mut self, defragger: &mut Defragger) {
        let layout = layout_of(self.bytes().len());
        // SAFETY: the block has this layout. Apart from this handle, only the tree holds its address, and the
        // caller updates the tree.
        if let Some(block) = unsafe { defragger.maybe_move(self.link.0, layout) } {
            self.link = MemberPtr(block);
        }
    }

    pub(super) fn link(&self) -> MemberPtr {
        self.link
    }
}

impl Drop for ScoredMember {
    fn drop(&mut self) {
        let layout = layout_of(self.bytes().len());
        // SAFETY: the block was allocated with this layout, and its only owner is being dropped.
        unsafe { dealloc(self.link.0.as_ptr(), layout) }
    }
}

impl MemberPtr {
    /// # Safety
    /// The member must be alive.
    #[inline(always)]
    pub(super) unsafe fn score(self) -> f64 {
        // SAFETY: the caller guarantees a live block, which starts with the score.
        unsafe { self.0.cast().read() }
    }

    /// # Safety
    /// The member must stay alive for `'a`.
    #[inline(always)]
    pub(super) unsafe fn bytes<'a>(self) -> &'a [u8] {
        // SAFETY: the caller guarantees a live block. A length-prefixed string follows the score and never
        // changes.
        unsafe { read_prefixed(self.0.add(SCORE_BYTES)) }
    }

    pub(super) fn address(self) -> *const u8 {
        self.0.as_ptr()
    }
}

fn layout_of(len: usize) -> Layout {
    Layout::from_size_align(SCORE_BYTES + prefixed_size(len), 8).expect("member size overflow")
}
