//! A byte string that stores up to 22 bytes inline, without an allocation. Most keys and terms are that
//! short. The type itself takes 24 bytes.
//!
//! The usual crates do not fit: `smallvec` has only 16 inline bytes at this size, and `compact_str` needs
//! UTF-8.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::ops::Deref;

const INLINE_BYTES: usize = 22;

/// A byte string that needs no allocation if it is short. `H` holds a longer one.
#[derive(Clone, Debug)]
pub struct Compact<H>(Storage<H>);

pub(crate) type SmallBytes = Compact<Box<[u8]>>;

/// The bytes after `len` are zero.
#[derive(Clone, Debug)]
enum Storage<H> {
    Inline { len: u8, bytes: [u8; INLINE_BYTES] },
    Heap(H),
}

impl<H: Deref<Target = [u8]> + for<'a> From<&'a [u8]>> Compact<H> {
    #[inline]
    pub(crate) fn new(source: &[u8]) -> Self {
        if source.len() > INLINE_BYTES {
            return Compact(Storage::Heap(source.into()));
        }
        let mut bytes = [0; INLINE_BYTES];
        bytes[..source.len()].copy_from_slice(source);
        Compact(Storage::Inline { len: source.len() as u8, bytes })
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        match &self.0 {
            Storage::Inline { .. } => 0,
            Storage::Heap(bytes) => bytes.len().next_multiple_of(16),
        }
    }
}

impl Default for SmallBytes {
    fn default() -> SmallBytes {
        SmallBytes::new(&[])
    }
}

impl<H: Deref<Target = [u8]>> Deref for Compact<H> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Storage::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Storage::Heap(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for SmallBytes {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl<H: Deref<Target = [u8]>> PartialEq for Compact<H> {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Storage::Inline { len, bytes }, Storage::Inline { len: other_len, bytes: others }) => {
                len == other_len && bytes == others
            }
            _ => **self == **other,
        }
    }
}

impl<H: Deref<Target = [u8]>> Eq for Compact<H> {}

impl<H: Deref<Target = [u8]>> Ord for Compact<H> {
    /// Compares inline strings as integers, which saves a call of `memcmp`.
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let (Storage::Inline { len, bytes }, Storage::Inline { len: other_len, bytes: others }) =
            (&self.0, &other.0)
        else {
            return (**self).cmp(&**other);
        };
        let word = |bytes: &[u8], at: usize| bytes[at..].first_chunk().copied().map(u64::from_be_bytes);
        let compare = |at| word(bytes, at).cmp(&word(others, at));
        compare(0).then_with(|| compare(8).then(compare(INLINE_BYTES - 8)).then(len.cmp(other_len)))
    }
}

impl<H: Deref<Target = [u8]>> PartialOrd for Compact<H> {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for SmallBytes {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_is_that_of_the_bytes() {
        let with_ends = |len| [&b""[..], b"\0", b"b", b"\xff"].map(|end| [&vec![b'a'; len], end].concat());
        let strings = Vec::from_iter((0..=INLINE_BYTES + 1).flat_map(with_ends));
        for (left, right) in strings.iter().flat_map(|left| strings.iter().map(move |right| (left, right))) {
            assert_eq!(SmallBytes::new(left) == SmallBytes::new(right), left == right);
            assert_eq!(SmallBytes::new(left).cmp(&SmallBytes::new(right)), left.cmp(right));
        }
    }
}
