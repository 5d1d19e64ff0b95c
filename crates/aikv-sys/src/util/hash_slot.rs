//! Maps keys to the hash slots of Redis Cluster, with CRC-16 and hash tags.

/// Number of hash slots in Redis Cluster.
pub const SLOTS: u16 = 16384;

/// Slicing-by-4 tables for CRC-16/XMODEM. Entry `b` of table `n` is the CRC of a message that consists of the
/// byte `b` and then `n` zero bytes.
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

#[cfg(test)]
mod tests {
    use super::*;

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
}
