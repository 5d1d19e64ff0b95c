//! The part of the replication stream that a replica receives while it loads the RDB of a full resync
//! (`replica-full-sync-buffer-limit`). The primary would otherwise have to keep all of it.

use aikv_db::resp::QueryBuffer;
use aikv_sys::alloc::ledger::Buffer;
use std::collections::VecDeque;

const BLOCK_BYTES: usize = 64 << 10;

/// A queue of the primary's bytes, with the parser that takes them from its front.
#[derive(Default)]
pub struct StreamBuffer {
    /// Only the last block can have room.
    blocks: VecDeque<Buffer>,
    len: usize,
    parser: QueryBuffer,
}

impl StreamBuffer {
    /// Appends bytes from the primary.
    pub fn push(&mut self, mut bytes: &[u8]) {
        self.len += bytes.len();
        while !bytes.is_empty() {
            if self.blocks.back().is_none_or(|block| block.len() == BLOCK_BYTES) {
                self.blocks.push_back(Buffer::with_capacity(BLOCK_BYTES));
            }
            let block = self.blocks.back_mut().expect("a block has room");
            let (part, rest) = bytes.split_at(bytes.len().min(BLOCK_BYTES - block.len()));
            block.extend_from_slice(part);
            bytes = rest;
        }
    }

    /// Returns the number of bytes that the parser has not taken yet.
    pub fn queued_bytes(&self) -> usize {
        self.len
    }

    /// Returns the number of bytes that have not been applied yet.
    pub fn pending_bytes(&self) -> usize {
        self.len + self.parser.pending_bytes()
    }

    /// Removes the parser, after giving it the next block if it needs input. Unless the buffer is empty then,
    /// the caller must pass the parser to [`StreamBuffer::restore_parser`].
    pub fn take_parser(&mut self) -> QueryBuffer {
        self.parser.compact();
        if !self.parser.needs_processing()
            && let Some(block) = self.blocks.pop_front()
        {
            self.len -= block.len();
            self.parser.feed(&block);
        }
        std::mem::take(&mut self.parser)
    }

    /// Stores the parser until the next [`StreamBuffer::take_parser`].
    pub fn restore_parser(&mut self, parser: QueryBuffer) {
        self.parser = parser;
    }
}
