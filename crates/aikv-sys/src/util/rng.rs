//! A small, fast pseudorandom generator: xoshiro256++ by Blackman and Vigna, seeded with SplitMix64.
//!
//! Use it for sampling and identifiers, never for secrets. A seed always produces the same sequence, which
//! tests and simulations rely on. For unpredictable output, seed it from `os_random`.

/// A deterministic xoshiro256++ generator. Not cryptographically secure.
#[derive(Clone, Debug)]
pub struct Rng {
    state: [u64; 4],
}

impl Rng {
    /// Creates a generator whose output is fully determined by `seed`.
    pub fn from_seed(seed: u64) -> Rng {
        let mut mix = seed;
        let state = std::array::from_fn(|_| {
            mix = mix.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut word = mix;
            word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            word ^ (word >> 31)
        });
        Rng { state }
    }

    /// Returns the next 64 pseudorandom bits.
    #[inline]
    pub fn next_u64(&mut self) -> u64 {
        let s = &mut self.state;
        let result = s[0].wrapping_add(s[3]).rotate_left(23).wrapping_add(s[0]);
        let shifted = s[1] << 17;
        s[2] ^= s[0];
        s[3] ^= s[1];
        s[1] ^= s[2];
        s[0] ^= s[3];
        s[2] ^= shifted;
        s[3] = s[3].rotate_left(45);
        result
    }

    /// Returns a uniform number in `0..bound` (Lemire's method), or 0 if `bound` is 0.
    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        let mut product = u128::from(self.next_u64()) * u128::from(bound);
        if (product as u64) < bound {
            let reject_under = bound.wrapping_neg() % bound;
            while (product as u64) < reject_under {
                product = u128::from(self.next_u64()) * u128::from(bound);
            }
        }
        (product >> 64) as u64
    }

    /// Returns a double in `0.0..1.0` with 53 random bits.
    #[inline]
    pub fn next_f64(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// Fills a buffer with random bytes.
    pub fn fill(&mut self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&self.next_u64().to_le_bytes()[..chunk.len()]);
        }
    }
}

/// Returns `length` random lowercase hex digits. Run IDs and replication IDs use 40.
pub fn random_hex(rng: &mut Rng, length: usize) -> String {
    (0..length).map(|_| char::from(b"0123456789abcdef"[rng.below(16) as usize])).collect()
}

/// Returns and prints the seed for a randomized test. The seed is 1 unless `AIKV_SEED` is set to a number or
/// to `random`.
pub fn test_seed() -> u64 {
    let seed = match std::env::var("AIKV_SEED").as_deref() {
        Ok("random") => crate::process::os_random_u64(),
        value => value.ok().and_then(|seed| seed.parse().ok()).unwrap_or(1),
    };
    println!("AIKV_SEED={seed}");
    seed
}

/// Returns the number of seeds or rounds of a randomized test: `full` under `make test-full`, which sets
/// `AIKV_FULL`, and `quick` otherwise.
pub fn test_size<T>(quick: T, full: T) -> T {
    if std::env::var_os("AIKV_FULL").is_some() { full } else { quick }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_produces_reference_sequence() {
        // Reference values of splitmix64(0) followed by xoshiro256++.
        let mut rng = Rng::from_seed(0);
        assert_eq!(rng.next_u64(), 5_987_356_902_031_041_503);
        let mut again = Rng::from_seed(0);
        again.next_u64();
        assert_eq!(rng.next_u64(), again.next_u64());
    }

    #[test]
    fn below_is_uniform_and_in_range() {
        let mut rng = Rng::from_seed(1);
        let mut counts = [0u32; 6];
        for _ in 0..60_000 {
            counts[rng.below(6) as usize] += 1;
        }
        assert!(counts.iter().all(|count| (9_000..11_000).contains(count)), "{counts:?}");
        assert_eq!(rng.below(1), 0);
        assert_eq!(rng.below(0), 0);
        assert!((0.0..1.0).contains(&rng.next_f64()));
    }

    #[test]
    fn fill_and_hex() {
        let mut rng = Rng::from_seed(2);
        let mut bytes = [0u8; 13];
        rng.fill(&mut bytes);
        assert!(bytes.iter().any(|byte| *byte != 0));
        let hex = random_hex(&mut rng, 40);
        assert!(hex.len() == 40 && hex.bytes().all(|byte| byte.is_ascii_hexdigit()));
    }
}
