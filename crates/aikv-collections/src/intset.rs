//! The intset: a sorted array of integers in the format that Redis writes to RDB files.
//!
//! Layout, all little endian: integer width in bytes (`u32`: 2, 4 or 8), count (`u32`), the integers. The
//! width grows to fit the widest integer ever inserted and never shrinks.

use crate::buffer::Buffer;

/// An empty intset.
pub const EMPTY: [u8; 8] = [2, 0, 0, 0, 0, 0, 0, 0];

const HEADER_BYTES: usize = 8;

/// Returns true for an intset and false for a listpack. An intset starts with its width: 2, 4 or 8. A
/// listpack starts with its total size, which is 7 or at least 9 and therefore never a valid width.
#[inline]
pub fn is_intset(bytes: &[u8]) -> bool {
    matches!(bytes[..4], [2 | 4 | 8, 0, 0, 0])
}

/// Returns the number of integers.
#[inline]
pub fn len(set: &[u8]) -> usize {
    (set.len() - HEADER_BYTES) / width(set)
}

/// Returns the integer at `index`. Index 0 holds the smallest integer.
#[inline]
pub fn get(set: &[u8], index: usize) -> i64 {
    let item = |width: usize| &set[HEADER_BYTES + index * width..];
    match width(set) {
        2 => i64::from(i16::from_le_bytes(first_bytes(item(2)))),
        4 => i64::from(i32::from_le_bytes(first_bytes(item(4)))),
        _ => i64::from_le_bytes(first_bytes(item(8))),
    }
}

/// Iterates in ascending order.
pub fn iter(set: &[u8]) -> impl DoubleEndedIterator<Item = i64> + ExactSizeIterator {
    (0..len(set)).map(|index| get(set, index))
}

/// Binary-searches for `value`. Returns its index, or `Err` with the index at which to insert it.
pub(crate) fn search(set: &[u8], value: i64) -> Result<usize, usize> {
    let (mut low, mut high) = (0, len(set));
    // Fast path for ascending insertions.
    if high > 0 && get(set, high - 1) < value {
        return Err(high);
    }
    while low < high {
        let middle = (low + high) / 2;
        match get(set, middle).cmp(&value) {
            std::cmp::Ordering::Less => low = middle + 1,
            std::cmp::Ordering::Greater => high = middle,
            std::cmp::Ordering::Equal => return Ok(middle),
        }
    }
    Err(low)
}

/// Returns true if the set has `value`. Takes logarithmic time.
pub fn contains(set: &[u8], value: i64) -> bool {
    search(set, value).is_ok()
}

/// Inserts `value`. Returns false if it was already present.
pub fn insert(set: &mut impl Buffer, value: i64) -> bool {
    let Err(index) = search(set.bytes(), value) else { return false };
    let required_width = width_of(value);
    if required_width > width(set.bytes()) {
        widen(set, required_width);
    }
    let width = width(set.bytes());
    let at = HEADER_BYTES + index * width;
    let bytes = set.splice(at, 0, width);
    bytes[at..at + width].copy_from_slice(&value.to_le_bytes()[..width]);
    set_len(bytes, width);
    true
}

/// Removes `value`. Returns false if it was not present.
pub fn remove(set: &mut impl Buffer, value: i64) -> bool {
    let Ok(index) = search(set.bytes(), value) else { return false };
    let width = width(set.bytes());
    set_len(set.splice(HEADER_BYTES + index * width, width, 0), width);
    true
}

/// Validates untrusted bytes: the width is valid, the length matches, and the integers strictly ascend.
pub fn is_valid(set: &[u8]) -> bool {
    if set.len() < HEADER_BYTES || !is_intset(set) {
        return false;
    }
    let count = u32::from_le_bytes(first_bytes(&set[4..])) as u64;
    set.len() as u64 == HEADER_BYTES as u64 + count * width(set) as u64
        && (1..len(set)).all(|index| get(set, index - 1) < get(set, index))
}

fn width(set: &[u8]) -> usize {
    usize::from(set[0])
}

fn width_of(value: i64) -> usize {
    match value {
        -32_768..=32_767 => 2,
        -2_147_483_648..=2_147_483_647 => 4,
        _ => 8,
    }
}

fn first_bytes<const N: usize>(bytes: &[u8]) -> [u8; N] {
    *bytes.first_chunk().expect("truncated intset")
}

/// Re-encodes all integers with a larger width.
fn widen(set: &mut impl Buffer, width: usize) {
    let values: Vec<i64> = iter(set.bytes()).collect();
    let old = set.bytes().len();
    let bytes = set.splice(HEADER_BYTES, old - HEADER_BYTES, values.len() * width);
    for (to, value) in bytes[HEADER_BYTES..].chunks_exact_mut(width).zip(&values) {
        to.copy_from_slice(&value.to_le_bytes()[..width]);
    }
    bytes[0] = width as u8;
}

fn set_len(set: &mut [u8], width: usize) {
    let count = u32::try_from((set.len() - HEADER_BYTES) / width).expect("intset length exceeds u32");
    set[4..HEADER_BYTES].copy_from_slice(&count.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Random;
    use std::collections::BTreeSet;

    #[test]
    fn encoding_matches_redis() {
        let mut set = EMPTY.to_vec();
        for value in [3, 1, 2] {
            assert!(insert(&mut set, value));
        }
        assert_eq!(set, [2, 0, 0, 0, 3, 0, 0, 0, 1, 0, 2, 0, 3, 0]);
        insert(&mut set, 70_000);
        let wider = [4, 0, 0, 0, 4, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0x70, 0x11, 1, 0];
        assert_eq!(set, wider);
        assert!(is_valid(&set) && is_intset(&set));
        assert!(!is_intset(&crate::listpack::EMPTY));
    }

    #[test]
    fn random_operations_match_btree_set() {
        let mut random = Random::from_env();
        let (mut set, mut model) = (EMPTY.to_vec(), BTreeSet::new());
        for round in 0..if cfg!(miri) { 200 } else { 20_000u64 } {
            let widest = 6 + (round / 100 % 59) as u32;
            let value = random.next() as i64 >> (64 - widest);
            if random.below(3) > 0 {
                assert_eq!(insert(&mut set, value), model.insert(value));
            } else {
                assert_eq!(remove(&mut set, value), model.remove(&value));
            }
            assert_eq!(len(&set), model.len());
            assert_eq!(contains(&set, value ^ 1), model.contains(&(value ^ 1)));
            if round % 64 == 0 {
                assert!(is_valid(&set) && iter(&set).eq(model.iter().copied()));
            }
            if model.len() > 200 {
                set = EMPTY.to_vec();
                model = BTreeSet::new();
            }
        }
    }

    #[test]
    fn is_valid_rejects_corrupt_intsets() {
        for bad in [
            &[2, 0, 0, 0, 1, 0, 0][..],
            &[2, 0, 0, 0, 1, 0, 0, 0],
            &[3, 0, 0, 0, 0, 0, 0, 0],
            &[2, 0, 0, 0, 2, 0, 0, 0, 2, 0, 1, 0],
            &[2, 0, 0, 0, 2, 0, 0, 0, 2, 0, 2, 0],
            &[2, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 2, 0],
        ] {
            assert!(!is_valid(bad));
        }
    }
}
