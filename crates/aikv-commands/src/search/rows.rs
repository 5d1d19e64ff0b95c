//! Builds a large reply in steps. Writing 10,000 rows at once would block other clients for milliseconds, so
//! a task encodes each row in advance, and its last step only passes the buffers to the client.

use aikv_db::budget::{Budget, Exceeded};
use aikv_db::command::Ctx;
use aikv_db::resp::Reply;
use aikv_db::resp::reply::{OutputPart, SHARED_BYTES_MIN};
use aikv_sys::alloc::ledger::OutputMemory;
use aikv_sys::alloc::size_class;
use bytes::Bytes;

/// Size of a chunk of encoded rows. It is large enough that the client's output buffer shares the chunk
/// instead of copying it.
const CHUNK_BYTES: usize = 4 * SHARED_BYTES_MIN;
/// A typical page fits in a buffer of this size.
const INITIAL_BYTES: usize = 4096;
/// The fixed work of encoding and freeing a row. The bytes of the row are charged separately.
const ROW_WORK: usize = 20;
const BYTES_PER_WORK_UNIT: usize = 8;

/// The encoded rows of a reply, without its header.
pub(crate) struct EncodedRows {
    len: usize,
    chunks: Vec<Bytes>,
    /// The rows that follow the last chunk.
    tail: Reply,
}

impl EncodedRows {
    pub(super) fn new(ctx: &Ctx<'_>) -> EncodedRows {
        let mut tail = Reply::new(ctx.reply.proto);
        tail.resize_buffer(INITIAL_BYTES);
        tail.set_limit(ctx.budget.memory_limit());
        EncodedRows { len: 0, chunks: Vec::new(), tail }
    }

    /// Returns the number of rows.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum::<usize>() + self.tail.pending_bytes()
    }

    /// Returns an upper bound of the allocated memory.
    pub(super) fn memory_bytes(&self) -> usize {
        let sizes = self.chunks.iter().map(Bytes::len).chain([self.tail.memory_bytes()]);
        sizes.map(|bytes| size_class(bytes) + 4 * size_of::<Bytes>()).sum()
    }

    /// Appends the row that `write` encodes.
    ///
    /// # Errors
    /// Fails if the rows exceed the memory limit of the request.
    pub(super) fn push(
        &mut self,
        budget: &Budget,
        work: &Budget,
        write: impl FnOnce(&mut Reply),
    ) -> Result<(), Exceeded> {
        let start = self.tail.pending_bytes();
        write(&mut self.tail);
        if self.tail.is_full() {
            return Err(Exceeded::Memory);
        }
        self.len += 1;
        work.spend(ROW_WORK + (self.tail.pending_bytes() - start) / BYTES_PER_WORK_UNIT);
        if self.tail.pending_bytes() >= CHUNK_BYTES {
            self.chunks.push(self.tail.take().into());
            budget.reserve(0)?;
        }
        Ok(())
    }

    pub(super) fn write(&self, reply: &mut Reply) {
        for chunk in &self.chunks {
            reply.encoded(&OutputMemory::share(chunk.clone(), chunk.len()));
        }
        self.tail.for_each_part(0..self.tail.pending_bytes(), |part| match part {
            OutputPart::Borrowed(bytes) => reply.raw(bytes),
            OutputPart::Shared(bytes) => reply.encoded(&bytes),
        });
    }
}
