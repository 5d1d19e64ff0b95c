//! A stack of 64-bit items in linked 256-byte chunks. Pushing never moves existing items, and an empty stack
//! takes 8 bytes.

use crate::defrag::defrag_box;
use aikv_sys::defrag::Defragger;

/// Items per chunk, chosen so that a chunk takes 256 bytes.
const CHUNK_ITEMS: usize = 30;

pub(super) const CHUNK_BYTES: usize = size_of::<Chunk>();

struct Chunk {
    next: Option<Box<Chunk>>,
    len: usize,
    items: [u64; CHUNK_ITEMS],
}

/// How an operation changed the number of allocated chunks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ChunkDelta {
    Unchanged,
    Allocated,
    Freed,
}

/// The items of one wheel slot, in last-in, first-out order.
#[derive(Default)]
pub(super) struct Chain(Option<Box<Chunk>>);

impl Chain {
    pub(super) const EMPTY: Chain = Chain(None);

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u64> {
        let chunks = std::iter::successors(self.0.as_deref(), |chunk| chunk.next.as_deref());
        chunks.flat_map(|chunk| chunk.items[..chunk.len].iter().copied())
    }

    /// Skips `skip` chunks and returns the items of the next one. If the chain is too short, returns the
    /// items of its last chunk.
    pub(super) fn chunk_items(&self, skip: usize) -> &[u64] {
        let Some(mut chunk) = self.0.as_deref() else { return &[] };
        for _ in 0..skip {
            match chunk.next.as_deref() {
                Some(next) => chunk = next,
                None => break,
            }
        }
        &chunk.items[..chunk.len]
    }

    /// Skips the first `skip` chunks and then defragments up to `max` chunks. Returns true if more chunks
    /// follow.
    pub(super) fn defrag_step(&mut self, skip: usize, max: usize, defragger: &mut Defragger) -> bool {
        let mut link = &mut self.0;
        for index in 0..skip + max {
            let Some(chunk) = link else { return false };
            if index >= skip {
                defrag_box(chunk, defragger);
            }
            link = &mut chunk.next;
        }
        link.is_some()
    }

    pub(super) fn push(&mut self, item: u64) -> ChunkDelta {
        if let Some(chunk) = &mut self.0
            && chunk.len < CHUNK_ITEMS
        {
            chunk.items[chunk.len] = item;
            chunk.len += 1;
            return ChunkDelta::Unchanged;
        }
        let mut chunk = Box::new(Chunk { next: self.0.take(), len: 1, items: [0; CHUNK_ITEMS] });
        chunk.items[0] = item;
        self.0 = Some(chunk);
        ChunkDelta::Allocated
    }

    pub(super) fn pop(&mut self) -> Option<(u64, ChunkDelta)> {
        let chunk = self.0.as_mut()?;
        // A chunk in a chain is never empty.
        chunk.len -= 1;
        let item = chunk.items[chunk.len];
        if chunk.len > 0 {
            return Some((item, ChunkDelta::Unchanged));
        }
        self.0 = chunk.next.take();
        Some((item, ChunkDelta::Freed))
    }
}

impl Drop for Chain {
    /// Drops iteratively. The default drop would recurse once per chunk and could overflow the stack.
    fn drop(&mut self) {
        let mut rest = self.0.take();
        while let Some(mut chunk) = rest {
            rest = chunk.next.take();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_items_in_chunks_of_256_bytes() {
        assert_eq!((CHUNK_BYTES, size_of::<Chain>()), (256, 8));
        let mut chain = Chain::EMPTY;
        let mut chunks = 0;
        let mut count = |change| match change {
            ChunkDelta::Allocated => chunks += 1,
            ChunkDelta::Freed => chunks -= 1,
            ChunkDelta::Unchanged => {}
        };
        for item in 0..1000 {
            count(chain.push(item));
        }
        for item in (0..1000).rev() {
            let (popped, change) = chain.pop().unwrap();
            assert_eq!(popped, item);
            count(change);
        }
        assert!(chain.pop().is_none() && chain.is_empty());
        assert_eq!(chunks, 0);
    }

    #[test]
    fn dropping_long_chain_does_not_overflow_stack() {
        let mut chain = Chain::EMPTY;
        for item in 0..if cfg!(miri) { 1000 } else { 3_000_000 } {
            chain.push(item);
        }
    }
}
