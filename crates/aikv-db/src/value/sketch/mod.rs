//! The probabilistic types of RedisBloom, called sketches here: Bloom filter, cuckoo filter, count-min
//! sketch, top-k and t-digest.
//!
//! The hash functions and layouts must match RedisBloom, because RDB files contain the raw arrays. The saved
//! form of a sketch is its complete state. Every change depends only on that state and the command's
//! arguments, so a replica ends up with the same bytes as its primary.

pub mod bloom;
pub mod count_min;
pub mod cuckoo;
pub mod filter;
pub mod t_digest;
#[cfg(test)]
pub(super) mod tests;
pub mod top_k;

use super::Object;
use super::module_type::{FieldReader, ModuleField, ModuleType, ModuleValue};
use aikv_collections::shared::{PagedBytes, Share};
use aikv_sys::alloc::headroom::{self, Pressure};
use aikv_sys::defrag::Defragger;

/// The size of the largest array that a command may allocate. This limit is fixed, so it also applies to the
/// commands that a replica receives from its primary.
const MAX_ARRAY_BYTES: u64 = u32::MAX as u64;
const PARTS_PER_DEFRAG_STEP: usize = 100;

/// The operations that every sketch provides. A blanket implementation builds [`ModuleValue`] on top of them.
pub trait Sketch: Share + Send + Sync + 'static {
    /// The module type under which the sketch is saved.
    const TYPE: &'static ModuleType;
    /// The encoding version that [`Sketch::encode`] writes.
    const VERSION: u16;

    /// Builds a sketch from untrusted fields. `version` is their encoding version and is at most
    /// [`Sketch::VERSION`]. Returns `None` if the fields are invalid.
    fn decode(version: u16, input: &mut dyn FieldReader) -> Option<Self>;
    /// Emits the fields that [`Sketch::decode`] reads.
    fn encode(&self, emit: &mut dyn FnMut(ModuleField<'_>));
    /// Returns the size of all allocations that the sketch owns.
    fn heap_bytes(&self) -> usize;
    /// Returns the number of parts, such as the sub-filters of a filter. A part is the unit of
    /// defragmentation and has one or two allocations.
    fn parts(&self) -> usize;
    /// Defragments one part. `index` must be less than [`Sketch::parts`].
    fn defrag_part(&mut self, index: usize, defragger: &mut Defragger);
    /// See [`ModuleValue::rewrite`].
    fn emit_commands(&self, _key: &[u8], _emit: &mut dyn FnMut(&[&[u8]])) {}
}

impl<T: Sketch> ModuleValue for T {
    fn module_type(&self) -> &'static ModuleType {
        T::TYPE
    }

    fn duplicate(&self) -> Object {
        Object::Module(Box::new(self.clone()))
    }

    fn share(&self) -> Object {
        Object::Module(Box::new(Share::share(self)))
    }

    fn memory_bytes(&self) -> usize {
        size_of::<T>() + self.heap_bytes()
    }

    fn free_effort_exceeds(&self, threshold: usize) -> bool {
        self.parts() > threshold || self.heap_bytes() / PagedBytes::PAGE_BYTES > threshold
    }

    fn defrag_step(&mut self, cursor: u64, defragger: &mut Defragger) -> Option<u64> {
        let end = self.parts().min(cursor as usize + PARTS_PER_DEFRAG_STEP);
        for index in cursor as usize..end {
            self.defrag_part(index, defragger);
        }
        (end < self.parts()).then_some(end as u64)
    }

    fn encoding_version(&self) -> u16 {
        T::VERSION
    }

    fn save(&self, _key: &[u8], emit: &mut dyn FnMut(ModuleField<'_>)) {
        self.encode(emit);
    }

    fn saved_bytes(&self) -> usize {
        self.memory_bytes()
    }

    fn rewrite(&self, key: &[u8], emit: &mut dyn FnMut(&[&[u8]])) {
        self.emit_commands(key, emit);
    }
}

fn load<T: Sketch>(version: u16, input: &mut dyn FieldReader) -> Option<Object> {
    if version > T::TYPE.newest_version {
        return None;
    }
    Some(Object::Module(Box::new(T::decode(version, input)?)))
}

/// Reads an integer field that must fit in an `N`.
fn read_number<N: TryFrom<u64>>(input: &mut dyn FieldReader) -> Option<N> {
    N::try_from(input.unsigned()?).ok()
}

/// Reads a string field that must have exactly this length.
fn read_array(input: &mut dyn FieldReader, bytes: u64) -> Option<PagedBytes> {
    input.string().filter(|array| array.len() as u64 == bytes).map(PagedBytes::from)
}

fn emit_numbers(emit: &mut dyn FnMut(ModuleField<'_>), numbers: &[u64]) {
    for number in numbers {
        emit(ModuleField::Unsigned(*number));
    }
}

/// Removes the first `N` bytes from a packed structure.
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

/// The memory and work limits of the command that creates or changes a sketch.
pub trait Limits {
    /// Returns true if the command may allocate this much memory.
    fn can_allocate(&self, bytes: usize) -> bool;
    /// Reports work whose amount was not known in advance. A probe is one visit to a bit, bucket or counter.
    fn record_probes(&self, probes: usize);
}

/// The reason why a sketch was not created or not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The parameters describe no valid sketch.
    Invalid,
    /// The filter has no room, and was created without expansion.
    Full,
    /// The [`Limits`] or a fixed limit would be exceeded. A server with other options might succeed.
    OverLimit,
}

fn check_size(bytes: u64, limits: &dyn Limits) -> Result<(), Failure> {
    if bytes <= MAX_ARRAY_BYTES && limits.can_allocate(bytes as usize) {
        Ok(())
    } else {
        Err(Failure::OverLimit)
    }
}

fn zeroed_array(bytes: u64, limits: &dyn Limits) -> Result<PagedBytes, Failure> {
    check_size(bytes, limits)?;
    let mut array = PagedBytes::filled(0, bytes as usize);
    if headroom::pressure() != Pressure::Off {
        // A restart writes every page, so the memory guard must see them from the start.
        for at in (0..array.len()).step_by(PagedBytes::PAGE_BYTES) {
            array.page_from_mut(at).fill(0);
        }
    }
    Ok(array)
}

/// A divisor with its reciprocal, which replaces each division with two multiplications (Barrett reduction).
#[derive(Clone, Copy, PartialEq, Eq)]
struct Modulus {
    divisor: u64,
    reciprocal: u64,
}

impl Modulus {
    /// # Panics
    /// Panics if `divisor` is 0.
    fn new(divisor: u64) -> Modulus {
        Modulus { divisor, reciprocal: u64::MAX / divisor }
    }

    #[inline]
    fn reduce(self, number: u64) -> usize {
        // The estimate is the quotient, or one less.
        let quotient = ((u128::from(number) * u128::from(self.reciprocal)) >> 64) as u64;
        let remainder = number - quotient * self.divisor;
        remainder.min(remainder.wrapping_sub(self.divisor)) as usize
    }
}

/// The dimensions of a table in which each item has one cell per row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Grid {
    width: Modulus,
    depth: u64,
}

impl Grid {
    /// Returns `None` if the table would be empty, or if its number of cells overflows.
    pub fn new(width: u64, depth: u64) -> Option<Grid> {
        let cells = i64::try_from(width.checked_mul(depth)?).ok()?;
        (cells > 0).then(|| Grid { width: Modulus::new(width), depth })
    }

    /// Returns the number of cells per row.
    pub fn width(self) -> u64 {
        self.width.divisor
    }

    /// Returns the number of rows.
    pub fn depth(self) -> u64 {
        self.depth
    }

    fn bytes(self, cell_bytes: usize) -> u64 {
        (self.width() * self.depth).saturating_mul(cell_bytes as u64)
    }

    /// Returns the index of the item's cell in each row.
    #[inline]
    fn cells(self, item: &[u8]) -> impl Iterator<Item = usize> {
        (0..self.depth).map(move |row| {
            let hash = super::murmur::murmur32(item, row as u32);
            (row * self.width()) as usize + self.width.reduce(hash.into())
        })
    }
}
