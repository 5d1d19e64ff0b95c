//! CRC-64, the checksum of RDB files, DUMP payloads, the AOF and the Raft WAL.

use crc_fast::{CrcAlgorithm, Digest};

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

    /// Extends the checksum by `bytes`.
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
}
