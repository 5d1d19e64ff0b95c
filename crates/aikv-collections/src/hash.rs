//! Seeded 64-bit hashes that are stable for the life of the process and unpredictable to clients.
//! [`hash_key`] is the only hash function for database keys, both in table lookups and in structures that
//! identify a key by its hash alone. A key's hash can therefore be computed once per request and passed down.
//! [`hash_bytes`] is for everything else, such as set members.
//!
//! In cluster mode, bits 8 to 21 of a key's hash hold the key's hash slot. Code that has only the hash, such
//! as the timing wheel, can therefore find the table of that slot. Keys of one slot share those bits but
//! still spread evenly over their table, because each table remixes hashes with its own seed.

use aikv_sys::util::hash_slot::{SLOTS, key_slot};
use foldhash::SharedSeed;
use foldhash::quality::FoldHasher;
use std::cell::Cell;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

struct Seeds {
    per_hasher: u64,
    shared: SharedSeed,
    /// Whether key hashes embed the hash slot.
    embed_slots: AtomicBool,
}

/// Position of the hash slot within a key hash.
const SLOT_SHIFT: u32 = 8;
const SLOT_MASK: u64 = SLOTS as u64 - 1;

static SEEDS: OnceLock<Seeds> = OnceLock::new();

/// Sets the process-wide hash seed, for reproducible simulations. Has no effect after an earlier call or once
/// any hash has been computed.
pub fn seed_hashes(seed: u64) {
    SEEDS.get_or_init(|| seeds_from(seed));
}

/// Embeds the hash slot in all future key hashes, as cluster mode requires. This invalidates earlier hashes,
/// so the keyspace must be empty.
pub fn enable_slot_hashes() {
    SEEDS.get_or_init(random_seeds).embed_slots.store(true, Ordering::Relaxed);
}

/// Returns true if key hashes embed the hash slot.
#[inline]
pub fn hashes_embed_slots() -> bool {
    SEEDS.get().is_some_and(|seeds| seeds.embed_slots.load(Ordering::Relaxed))
}

/// Extracts the hash slot from a key hash. Only meaningful after [`enable_slot_hashes`].
#[inline]
pub fn slot_of_hash(hash: u64) -> usize {
    (hash >> SLOT_SHIFT & SLOT_MASK) as usize
}

/// Hashes a database key.
#[inline]
pub fn hash_key(key: &[u8]) -> u64 {
    let seeds = SEEDS.get_or_init(random_seeds);
    let hash = seeds.hash(key);
    if seeds.embed_slots.load(Ordering::Relaxed) {
        hash & !(SLOT_MASK << SLOT_SHIFT) | u64::from(key_slot(key)) << SLOT_SHIFT
    } else {
        hash
    }
}

/// Hashes bytes other than a database key.
#[inline]
pub fn hash_bytes(bytes: &[u8]) -> u64 {
    SEEDS.get_or_init(random_seeds).hash(bytes)
}

impl Seeds {
    #[inline]
    fn hash(&self, bytes: &[u8]) -> u64 {
        let mut hasher = FoldHasher::with_seed(self.per_hasher, &self.shared);
        hasher.write(bytes);
        hasher.finish()
    }
}

thread_local!(static TABLE_SEED_COUNTER: Cell<u64> = const { Cell::new(0) });

/// Swaps `counter` with this thread's position in the sequence of table seeds. This lets two servers in one
/// test each have their own sequence.
#[cfg(any(test, feature = "test-util"))]
pub fn swap_table_seed_counter(counter: &mut u64) {
    *counter = TABLE_SEED_COUNTER.replace(*counter);
}

/// Returns a new unpredictable odd number, for use as the seed of a `Dict` or as the salt of one of its
/// segments. The sequence depends only on the process seed and the number of calls on this thread, so
/// simulations are reproducible.
pub(crate) fn next_table_seed() -> u64 {
    TABLE_SEED_COUNTER.set(TABLE_SEED_COUNTER.get() + 1);
    hash_bytes(&TABLE_SEED_COUNTER.get().to_le_bytes()) | 1
}

fn seeds_from(seed: u64) -> Seeds {
    // Derive two different seeds from one. Any nonzero constant works.
    Seeds {
        per_hasher: seed ^ 0x5851_f42d_4c95_7f2d,
        shared: SharedSeed::from_u64(seed),
        embed_slots: AtomicBool::new(false),
    }
}

#[cold]
fn random_seeds() -> Seeds {
    // The standard library seeds this from the operating system.
    seeds_from(RandomState::new().hash_one(0u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_seed_wins_and_bits_are_balanced() {
        let first = hash_key(b"key:1");
        seed_hashes(7);
        assert_eq!(first, hash_key(b"key:1"));
        // Each bit must be set in about half of the hashes, even for very regular keys.
        let mut ones = [0u32; 64];
        let keys = if cfg!(miri) { 256 } else { 4096 };
        for i in 0..keys {
            let hash = hash_key(format!("key:{i:012}").as_bytes());
            for (bit, count) in ones.iter_mut().enumerate() {
                *count += (hash >> bit & 1) as u32;
            }
        }
        for (bit, &count) in ones.iter().enumerate() {
            assert!(count.abs_diff(keys / 2) < keys / 5, "bit {bit}: {count} of {keys}");
        }
    }
}
