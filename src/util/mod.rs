//! Stateless helpers: bit operations, number parsing and formatting, glob matching, quoting, checksums,
//! compression and random numbers.

pub mod bits;
pub mod crc;
pub mod geohash;
pub mod glob;
pub mod lzf;
pub mod memsize;
pub mod num;
pub mod polygon;
pub mod quote;
pub mod rng;
pub mod roomy;
pub mod text;
pub mod version;
