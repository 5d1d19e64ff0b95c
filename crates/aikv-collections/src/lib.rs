//! Core data structures: the hash table, keyspace entry, shared byte buffer, timing wheel and the encodings
//! of collections. They determine the memory used per key and the cost of each operation.
//!
//! A database is a [`dict::Dict`] of [`entry::Entry`] values. The caller hashes a key once and passes that
//! hash to each lookup. This crate knows no command, option or client; limits and the current time are
//! arguments.
//!
//! Suggested reading order: `hash`, `dict`, `entry`, `blob` and `timing_wheel`; then the compact encodings
//! (`buffer`, `listpack`, `intset`); then the large ones (`element`, `sorted_set`, `quicklist`), and
//! `shared`, through which they have parts in common with their readers.

pub mod append_block;
pub mod blob;
pub mod buffer;
pub mod defrag;
pub mod dict;
pub mod element;
pub mod entry;
pub mod hash;
pub mod intset;
pub mod json_node;
pub mod listpack;
pub mod packed_floats;
pub mod quicklist;
pub mod shared;
pub mod sorted_set;
pub mod thin_vec;
pub mod timing_wheel;

pub use aikv_sys::prefetch::{prefetch, prefetch_bytes};

/// Returns the number of bytes that jemalloc reserves for an allocation of `bytes`.
#[inline]
pub fn allocation_bytes(bytes: usize) -> usize {
    /// jemalloc rounds a larger block only to whole pages.
    const MAX_CLASS_BYTES: usize = 16 << 10;
    if bytes <= MAX_CLASS_BYTES { size_class(bytes) } else { aikv_sys::alloc::size_class(bytes) }
}

/// Rounds `bytes` up to a size class of jemalloc, which wastes no memory as the size of a buffer. Up to 64
/// bytes, size classes are 8 bytes apart. Above that, there are four classes per doubling of the size. Zero
/// bytes need no allocation. See [`allocation_bytes`] for the size of a block that may be large.
pub const fn size_class(bytes: usize) -> usize {
    if bytes <= 64 {
        return bytes.next_multiple_of(8);
    }
    let step = bytes.next_power_of_two() / 8;
    bytes.next_multiple_of(step)
}

/// Compares two keys for equality. Keys of 8 to 32 bytes are compared as two possibly overlapping words,
/// which avoids a call to `memcmp`.
#[inline(always)]
pub fn keys_equal(a: &[u8], b: &[u8]) -> bool {
    if a.len() != b.len() {
        return false;
    }
    match a.len() {
        8..16 => a.first_chunk::<8>() == b.first_chunk() && a.last_chunk::<8>() == b.last_chunk(),
        16..=32 => a.first_chunk::<16>() == b.first_chunk() && a.last_chunk::<16>() == b.last_chunk(),
        _ => a == b,
    }
}

#[cfg(test)]
mod read_view_tests;

/// Helpers shared by the unit tests of the collections.
#[cfg(any(test, feature = "test-util"))]
pub mod testing {
    /// A small seeded generator (splitmix64) that makes failing runs reproducible.
    pub struct Random(u64);

    impl Random {
        /// Creates a generator whose seed can be set with `AIKV_SEED`.
        pub fn from_env() -> Self {
            Random(aikv_sys::util::rng::test_seed())
        }

        #[cfg(test)]
        pub(crate) fn new(seed: u64) -> Self {
            Random(seed)
        }

        /// Returns the next 64 bits (SplitMix64).
        #[expect(clippy::should_implement_trait, reason = "the sequence never ends")]
        pub fn next(&mut self) -> u64 {
            self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut x = self.0;
            x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            x ^ (x >> 31)
        }

        /// Returns a number in `0..bound`.
        pub fn below(&mut self, bound: u64) -> u64 {
            self.next() % bound
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{keys_equal, size_class};

    #[test]
    fn keys_equal_detects_any_differing_byte() {
        for len in 0..70 {
            let key: Vec<u8> = (0..len).collect();
            assert!(keys_equal(&key, &key.clone()) && !keys_equal(&key, &[&key[..], b"x"].concat()));
            for at in 0..key.len() {
                let mut other = key.clone();
                other[at] ^= 0x80;
                assert!(!keys_equal(&key, &other), "{len} bytes, at {at}");
            }
        }
    }

    #[test]
    fn size_classes_match_jemalloc() {
        let classes = [
            (0, 0),
            (1, 8),
            (40, 40),
            (57, 64),
            (65, 80),
            (113, 128),
            (129, 160),
            (257, 320),
            (2049, 2560),
            (4096, 4096),
            (14336, 14336),
            (16385, 20480),
            (1 << 20, 1 << 20),
        ];
        for (bytes, class) in classes {
            assert_eq!(size_class(bytes), class, "{bytes}");
        }
    }
}
