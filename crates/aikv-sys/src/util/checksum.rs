//! Checksums and digests: CRC-64 for RDB files and DUMP payloads, CRC-16 for hash slots, SHA-1 for scripts,
//! SHA-256 for passwords, and HMAC-SHA256.

use crc_fast::{CrcAlgorithm, Digest};
use sha1::Digest as _;

/// Number of hash slots in Redis Cluster.
pub const SLOTS: u16 = 16384;

/// Returns the CRC-64/REDIS of a buffer (Jones polynomial, reflected, no final XOR).
pub fn crc64(bytes: &[u8]) -> u64 {
    crc_fast::checksum(CrcAlgorithm::Crc64Redis, bytes)
}

/// Returns the CRC-64 of two concatenated buffers, given their checksums and the length of the second.
pub fn crc64_combine(first: u64, second: u64, second_len: u64) -> u64 {
    crc_fast::checksum_combine(CrcAlgorithm::Crc64Redis, first, second, second_len)
}

/// An incremental CRC-64/REDIS. Cheap to create.
#[derive(Clone, Debug)]
pub struct Crc64(Digest);

impl Crc64 {
    /// Starts a checksum, with the initial value 0.
    pub fn new() -> Crc64 {
        Crc64(Digest::new(CrcAlgorithm::Crc64Redis))
    }

    /// Continues from the checksum of the preceding data.
    pub fn resume(checksum: u64) -> Crc64 {
        Crc64(Digest::new_with_init_state(CrcAlgorithm::Crc64Redis, checksum))
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the checksum of all bytes so far. More bytes can be added afterward.
    pub fn value(&self) -> u64 {
        self.0.finalize()
    }
}

impl Default for Crc64 {
    fn default() -> Crc64 {
        Crc64::new()
    }
}

/// Slicing-by-4 tables for CRC-16/XMODEM. Table `n` holds the CRC of each byte followed by `n` zero bytes.
static CRC16_TABLES: [[u16; 256]; 4] = crc16_tables();

const fn crc16_tables() -> [[u16; 256]; 4] {
    let mut tables = [[0; 256]; 4];
    let mut byte = 0;
    while byte < 256 {
        let (mut crc, mut bit) = ((byte as u16) << 8, 0);
        while bit < 8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 };
            bit += 1;
        }
        tables[0][byte] = crc;
        byte += 1;
    }
    let mut table = 1;
    while table < 4 {
        let mut byte = 0;
        while byte < 256 {
            let crc = tables[table - 1][byte];
            tables[table][byte] = crc << 8 ^ tables[0][(crc >> 8) as usize];
            byte += 1;
        }
        table += 1;
    }
    tables
}

/// Computes CRC-16/XMODEM four bytes at a time. In cluster mode, this runs for every key of every request.
fn crc16(bytes: &[u8]) -> u16 {
    let of = |table: usize, byte: u8| CRC16_TABLES[table][usize::from(byte)];
    let (fours, rest) = bytes.as_chunks::<4>();
    let crc = fours.iter().fold(0u16, |crc, [a, b, c, d]| {
        let [high, low] = crc.to_be_bytes();
        of(3, a ^ high) ^ of(2, b ^ low) ^ of(1, *c) ^ of(0, *d)
    });
    rest.iter().fold(crc, |crc, byte| crc << 8 ^ of(0, (crc >> 8) as u8 ^ byte))
}

/// Returns the hash slot of a key, like `keyHashSlot` in Redis: CRC-16/XMODEM modulo 16384. If the key has a
/// non-empty hash tag between the first `{` and the next `}`, only the tag is hashed.
pub fn key_slot(key: &[u8]) -> u16 {
    crc16(hash_tag(key)) % SLOTS
}

/// Returns the part of a key that determines its slot.
fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|byte| *byte == b'{') else {
        return key;
    };
    match key[open + 1..].iter().position(|byte| *byte == b'}') {
        Some(length) if length > 0 => &key[open + 1..open + 1 + length],
        _ => key,
    }
}

/// Returns the SHA-1 digest.
pub fn sha1(bytes: &[u8]) -> [u8; 20] {
    sha1::Sha1::digest(bytes).into()
}

/// Returns the SHA-1 digest as 40 lowercase hex digits.
pub fn sha1_hex(bytes: &[u8]) -> String {
    hex(&sha1(bytes))
}

/// Returns the SHA-256 digest as 64 lowercase hex digits.
pub fn sha256_hex(bytes: &[u8]) -> String {
    hex(&sha2::Sha256::digest(bytes))
}

/// Returns the HMAC-SHA256 of `text` in hex. A correct result proves knowledge of `key`.
pub fn hmac_sha256_hex(key: &[u8], text: &[u8]) -> String {
    use hmac::{KeyInit, Mac};
    let mut mac = hmac::Hmac::<sha2::Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
    mac.update(text);
    hex(&mac.finalize().into_bytes())
}

/// Encodes bytes as lowercase hex digits.
pub fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let pair = |byte: &u8| [byte >> 4, byte & 15].map(|nibble| char::from(DIGITS[usize::from(nibble)]));
    bytes.iter().flat_map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc64_matches_reference_when_split_resumed_or_combined() {
        assert_eq!(crc64(b"123456789"), 0xe9c6_d914_c4b8_d9ca);
        assert_eq!(crc64(b""), 0);
        let data: Vec<u8> = (0..5_000u32).map(|i| ((i * 31) >> 3) as u8).collect();
        for cut in [0, 1, 7, 16, 255, 256, 1_023, 4_999] {
            let mut stream = Crc64::new();
            stream.update(&data[..cut]);
            let mut resumed = Crc64::resume(stream.value());
            stream.update(&data[cut..]);
            resumed.update(&data[cut..]);
            let joined = crc64_combine(crc64(&data[..cut]), crc64(&data[cut..]), (data.len() - cut) as u64);
            assert_eq!(joined, crc64(&data));
            assert_eq!((stream.value(), resumed.value()), (crc64(&data), crc64(&data)), "cut {cut}");
        }
    }

    #[test]
    fn crc16_matches_reference_crate() {
        let data: Vec<u8> = (0..64u32).map(|i| (i * 37 + 11) as u8).collect();
        for length in 0..data.len() {
            let bytes = &data[length / 3..length];
            assert_eq!(crc16(bytes), ::crc16::State::<::crc16::XMODEM>::calculate(bytes));
        }
    }

    #[test]
    fn key_slot_matches_redis_and_honors_hash_tags() {
        for (key, slot) in [("foo", 12182), ("bar", 5061), ("", 0), ("123456789", 12739)] {
            assert_eq!(key_slot(key.as_bytes()), slot);
        }
        assert_eq!(key_slot(b"{user1000}.following"), key_slot(b"user1000"));
        assert_eq!(hash_tag(b"foo{}{bar}"), b"foo{}{bar}");
        assert_eq!(hash_tag(b"foo{{bar}}zap"), b"{bar");
        assert_eq!(hash_tag(b"foo{bar}{zap}"), b"bar");
        assert_eq!(hash_tag(b"foo{bar"), b"foo{bar");
    }

    #[test]
    fn sha_digests_match_known_values() {
        assert_eq!(sha1_hex(b"return 1"), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
        let empty = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        assert_eq!(sha256_hex(b""), empty);
    }
}
