//! Stateless helpers: bit operations, number parsing and formatting, glob matching, quoting, checksums,
//! compression and random numbers.

pub mod bits;
pub mod checksum;
pub mod glob;
pub mod lzf;
pub mod memsize;
pub mod num;
pub mod quote;
pub mod rng;
pub mod shrink;
pub mod text;
