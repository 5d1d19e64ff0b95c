//! Parsers for obsolete packed encodings: ziplist (up to Redis 6) and zipmap (up to Redis 2.4). Values in
//! these encodings are converted at load time, with every length validated. The server never keeps either
//! encoding in memory.
//!
//! - Ziplist: total size (`u32`), offset of the last entry (`u32`), entry count (`u16`, 65535 if unknown),
//!   the entries, and 0xff. Each entry has the length of the previous entry, an encoding and the data.
//!   Integers are little-endian, except for string lengths.
//! - Zipmap: pair count (254 or more if unknown), the pairs, and 0xff. Each pair has the key length, the key,
//!   the value length, a one-byte count of unused bytes, the value and the unused bytes.

use aikv_collections::listpack::ListpackValue;

const HEADER_BYTES: usize = 10;
const END: u8 = 0xff;
/// The value of a ziplist's count field if the number of entries is unknown and must be found by scanning.
const UNKNOWN_COUNT: usize = 0xffff;
/// Introduces a five-byte length in both formats.
const LONG_LEN_PREFIX: u8 = 0xfe;

/// Returns the elements of a ziplist, or `None` if it is invalid.
pub(super) fn parse_ziplist(bytes: &[u8]) -> Option<Vec<ListpackValue<'_>>> {
    let u32_at = |at: usize| Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize);
    let (total, last, count) = (u32_at(0)?, u32_at(4)?, u16::from_le_bytes(*bytes.get(8..)?.first_chunk()?));
    if total != bytes.len() || total <= HEADER_BYTES || bytes[total - 1] != END {
        return None;
    }
    let body = &bytes[..total - 1];
    let (mut at, mut prev_start, mut values) = (HEADER_BYTES, None::<usize>, Vec::new());
    while at < body.len() {
        let rest = &body[at..];
        let (previous, head) = match *rest.first()? {
            LONG_LEN_PREFIX => (u32::from_le_bytes(*rest.get(1..)?.first_chunk()?) as usize, 5),
            END => return None,
            short => (usize::from(short), 1),
        };
        if previous != prev_start.map_or(0, |start| at - start) {
            return None;
        }
        let (value, size) = ziplist_value(rest.get(head..)?)?;
        values.push(value);
        prev_start = Some(at);
        at += head + size;
    }
    let count_matches = usize::from(count) == UNKNOWN_COUNT || usize::from(count) == values.len();
    let tail = prev_start.unwrap_or(HEADER_BYTES);
    (count_matches && last == tail).then_some(values)
}

/// Decodes the value at the start of `bytes` and returns it with its encoded size.
fn ziplist_value(bytes: &[u8]) -> Option<(ListpackValue<'_>, usize)> {
    let first = *bytes.first()?;
    let string = |head: usize, len: usize| {
        let end = head.checked_add(len)?;
        Some((ListpackValue::Str(bytes.get(head..end)?), end))
    };
    match first >> 6 {
        0 => return string(1, usize::from(first & 0x3f)),
        1 => return string(2, usize::from(first & 0x3f) << 8 | usize::from(*bytes.get(1)?)),
        2 => return string(5, u32::from_be_bytes(*bytes.get(1..)?.first_chunk()?) as usize),
        _ => {}
    }
    let width = match first {
        0xfe => 1,
        0xc0 => 2,
        0xf0 => 3,
        0xd0 => 4,
        0xe0 => 8,
        // An immediate: the low four bits hold 1 to 13 for the values 0 to 12.
        0xf1..=0xfd => return Some((ListpackValue::Int(i64::from(first & 0x0f) - 1), 1)),
        _ => return None,
    };
    let mut wide = [0; 8];
    wide[8 - width..].copy_from_slice(bytes.get(1..1 + width)?);
    // The arithmetic shift extends the sign.
    Some((ListpackValue::Int(i64::from_le_bytes(wide) >> (64 - 8 * width)), 1 + width))
}

/// Returns the pairs of a zipmap, or `None` if it is invalid or empty. Redis never wrote empty zipmaps.
pub(super) fn parse_zipmap(bytes: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let count = *bytes.first()?;
    let mut rest = bytes.get(1..)?;
    let mut pairs = Vec::new();
    while *rest.first()? != END {
        let (key, tail) = zipmap_string(rest, 0)?;
        let (value, tail) = zipmap_string(tail, 1)?;
        pairs.push((key, value));
        rest = tail;
    }
    let count_matches = count >= LONG_LEN_PREFIX || usize::from(count) == pairs.len();
    (count_matches && rest.len() == 1 && !pairs.is_empty()).then_some(pairs)
}

/// Splits a length-prefixed string off the start of `bytes` and returns it with the remainder. If
/// `slack_bytes` is not 0, a byte after the length counts the unused bytes that follow the string.
fn zipmap_string(bytes: &[u8], slack_bytes: usize) -> Option<(&[u8], &[u8])> {
    let (len, head) = match *bytes.first()? {
        LONG_LEN_PREFIX => (u32::from_le_bytes(*bytes.get(1..)?.first_chunk()?) as usize, 5),
        END => return None,
        short => (usize::from(short), 1),
    };
    let tail = bytes.get(head..)?;
    let (slack, tail) = match slack_bytes {
        0 => (0, tail),
        _ => (usize::from(*tail.first()?), &tail[1..]),
    };
    let (string, tail) = tail.split_at_checked(len)?;
    Some((string, tail.get(slack..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ziplist_and_rejects_truncation() {
        // `RPUSH l a 1 300 -70000` as Redis 2.6 stores it, built by hand from the format description.
        let list = [
            0x18, 0, 0, 0, 0x11, 0, 0, 0, 4, 0, // header
            0, 1, b'a', // a
            3, 0xf2, // 1
            2, 0xc0, 0x2c, 1, // 300
            4, 0xf0, 0x90, 0xee, 0xfe, // -70000 in three bytes
            0xff,
        ];
        let mut list = list.to_vec();
        list[0] = list.len() as u8;
        list[4] = list.len() as u8 - 6;
        let values = [
            ListpackValue::Str(b"a"),
            ListpackValue::Int(1),
            ListpackValue::Int(300),
            ListpackValue::Int(-70_000),
        ];
        assert_eq!(parse_ziplist(&list), Some(values.to_vec()));
        for cut in 0..list.len() {
            assert_eq!(parse_ziplist(&list[..cut]), None, "cut {cut}");
        }
        assert_eq!(parse_ziplist(&[11, 0, 0, 0, 10, 0, 0, 0, 0, 0, 0xff]), Some(vec![]));
    }

    #[test]
    fn parses_zipmap_and_rejects_truncation() {
        let map = b"\x02\x03foo\x03\x00bar\x05hello\x05\x02world..\xff";
        assert_eq!(parse_zipmap(map), Some(vec![(&b"foo"[..], &b"bar"[..]), (b"hello", b"world")]));
        for cut in 0..map.len() {
            assert_eq!(parse_zipmap(&map[..cut]), None, "cut {cut}");
        }
        assert_eq!(parse_zipmap(b"\x03\x01a\x01\x00b\xff"), None);
    }

    #[test]
    fn random_input_never_panics() {
        let mut rng = aikv_sys::util::rng::Rng::from_seed(3);
        for _ in 0..50_000 {
            let mut bytes = vec![0; rng.below(40) as usize];
            rng.fill(&mut bytes);
            let len = bytes.len() as u32;
            if len >= 11 {
                bytes[..4].copy_from_slice(&len.to_le_bytes());
                bytes[len as usize - 1] = END;
            }
            let _ = (parse_ziplist(&bytes), parse_zipmap(&bytes));
        }
    }
}
