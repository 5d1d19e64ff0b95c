//! Stateless helpers: bit operations, number parsing and formatting, glob matching, quoting, checksums,
//! digests, geohashes, hash slots, compression, sorting and random numbers.

pub mod bits;
pub mod checksum;
pub mod digest;
pub mod geohash;
pub mod glob;
pub mod hash_slot;
pub mod lzf;
pub mod memsize;
pub mod num;
pub mod quote;
pub mod rng;
pub mod shrink;
pub mod text;

/// Like `buffer.resize(len, 0)`, which writes one byte at a time in a crate that is not optimized.
pub fn resize_zeroed(buffer: &mut Vec<u8>, len: usize) {
    buffer.resize(len, 0);
}
