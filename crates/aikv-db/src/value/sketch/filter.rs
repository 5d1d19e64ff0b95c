//! The interface that Bloom and cuckoo filters share. Both consist of sub-filters, each with one array, and
//! grow by adding a sub-filter.
//!
//! SCANDUMP and LOADCHUNK transfer a header and then the arrays in chunks. The header has the cursor 1. The
//! cursor of a chunk is 1 plus the total size of that chunk and all earlier chunks.

use super::{Failure, Limits, MAX_ARRAY_BYTES, Sketch};
use aikv_collections::shared::PagedBytes;
use std::ops::Deref;

/// The cursor that marks the header in SCANDUMP and LOADCHUNK.
pub const HEADER_CURSOR: i64 = 1;
const MAX_CHUNK_BYTES: usize = 16 << 20;

/// The reason why a chunk does not fit a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkError {
    /// The cursor is less than the length of the chunk.
    InvalidCursor,
    /// The chunk does not start inside any array.
    OutsideArrays,
    /// The chunk extends past the end of the array in which it starts.
    TooLong,
}

/// A sketch that tests membership and can be transferred in chunks.
pub trait Filter: Sketch {
    /// The command that accepts the header and the chunks.
    const LOAD_COMMAND: &'static str;

    /// Returns true if the item was probably added, and false if it certainly was not.
    fn contains(&self, item: &[u8]) -> bool;
    /// Returns the approximate number of probes that a lookup needs.
    fn probes(&self) -> usize;
    /// Returns everything except the contents of the arrays.
    fn header(&self) -> Vec<u8>;
    /// Creates a filter with zeroed arrays from an untrusted header.
    ///
    /// # Errors
    /// Fails if the header is invalid or the filter would exceed a limit.
    fn from_header(header: &[u8], limits: &dyn Limits) -> Result<Self, Failure>;
    /// Iterates over the arrays of the sub-filters, oldest first.
    fn arrays(&self) -> impl Iterator<Item = &PagedBytes>;
    /// Like [`Filter::arrays`], for loading chunks.
    fn arrays_mut(&mut self) -> impl Iterator<Item = &mut PagedBytes>;

    /// Returns the chunk that follows the one with this cursor, or `None` at the end.
    fn chunk_after(&self, cursor: i64) -> Option<Vec<u8>> {
        let (array, offset) = locate(self.arrays(), cursor)?;
        Some(chunk_at(array, offset))
    }

    /// Copies a chunk from SCANDUMP to the position that its cursor gives.
    ///
    /// # Errors
    /// Fails if the chunk does not lie within one array. Nothing is changed in that case.
    fn load_chunk(&mut self, cursor: i64, chunk: &[u8]) -> Result<(), ChunkError> {
        if cursor < HEADER_CURSOR.max(chunk.len() as i64) {
            return Err(ChunkError::InvalidCursor);
        }
        let previous = cursor - chunk.len() as i64;
        let (array, offset) = locate(self.arrays_mut(), previous).ok_or(ChunkError::OutsideArrays)?;
        if offset + chunk.len() > array.len() {
            return Err(ChunkError::TooLong);
        }
        array.write_at(offset, chunk);
        Ok(())
    }
}

/// Emits the LOADCHUNK commands that recreate a filter. Replaying a single RESTORE instead would need several
/// times the memory of the filter. Emits nothing if an array is larger than LOADCHUNK accepts, which can
/// happen in a filter that Redis created.
pub(super) fn emit_chunks<F: Filter>(filter: &F, key: &[u8], emit: &mut dyn FnMut(&[&[u8]])) {
    if filter.arrays().any(|array| array.len() as u64 > MAX_ARRAY_BYTES) {
        return;
    }
    let mut emit_chunk = |cursor: i64, data: &[u8]| {
        emit(&[F::LOAD_COMMAND.as_bytes(), key, cursor.to_string().as_bytes(), data])
    };
    let mut cursor = HEADER_CURSOR;
    emit_chunk(cursor, &filter.header());
    for array in filter.arrays() {
        for offset in (0..array.len()).step_by(MAX_CHUNK_BYTES) {
            let chunk = chunk_at(array, offset);
            cursor += chunk.len() as i64;
            emit_chunk(cursor, &chunk);
        }
    }
}

fn chunk_at(array: &PagedBytes, offset: usize) -> Vec<u8> {
    array.to_vec(offset..array.len().min(offset + MAX_CHUNK_BYTES))
}

/// Finds the first byte after a cursor. Returns the array that contains the byte, and the byte's offset in
/// that array.
fn locate<A: Deref<Target = PagedBytes>>(arrays: impl Iterator<Item = A>, cursor: i64) -> Option<(A, usize)> {
    let mut offset = usize::try_from(cursor.checked_sub(HEADER_CURSOR)?).ok()?;
    for array in arrays {
        match offset.checked_sub(array.len()) {
            Some(rest) => offset = rest,
            None => return Some((array, offset)),
        }
    }
    None
}

/// Checks the total size of the arrays that a header describes.
pub(super) fn check_total(sizes: impl Iterator<Item = u64>, limits: &dyn Limits) -> Result<(), Failure> {
    let total = sizes.fold(0, u64::saturating_add);
    if limits.can_allocate(total as usize) { Ok(()) } else { Err(Failure::OverLimit) }
}
