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

/// A byte string that needs no allocation if it is short.
#[derive(Clone, Debug)]
pub(crate) enum SmallBytes {
    Inline { len: u8, bytes: [u8; INLINE_BYTES] },
    Heap(Box<[u8]>),
}

impl SmallBytes {
    pub(crate) fn new(source: &[u8]) -> SmallBytes {
        if source.len() > INLINE_BYTES {
            return SmallBytes::Heap(source.into());
        }
        let mut bytes = [0; INLINE_BYTES];
        bytes[..source.len()].copy_from_slice(source);
        SmallBytes::Inline { len: source.len() as u8, bytes }
    }

    /// Returns the first eight bytes of an inline string, padded with zeros. If two heads differ, they
    /// compare in the same order as their strings, which saves a call of `memcmp`.
    #[inline]
    fn head(&self) -> Option<u64> {
        let SmallBytes::Inline { bytes, .. } = self else { return None };
        bytes.first_chunk().copied().map(u64::from_be_bytes)
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            SmallBytes::Inline { .. } => 0,
            SmallBytes::Heap(bytes) => bytes.len().next_multiple_of(16),
        }
    }
}

impl Default for SmallBytes {
    fn default() -> SmallBytes {
        SmallBytes::new(&[])
    }
}

impl Deref for SmallBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            SmallBytes::Inline { len, bytes } => &bytes[..usize::from(*len)],
            SmallBytes::Heap(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for SmallBytes {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl PartialEq for SmallBytes {
    fn eq(&self, other: &SmallBytes) -> bool {
        **self == **other
    }
}

impl Eq for SmallBytes {}

impl Ord for SmallBytes {
    #[inline]
    fn cmp(&self, other: &SmallBytes) -> Ordering {
        match (self.head(), other.head()) {
            (Some(left), Some(right)) if left != right => left.cmp(&right),
            _ => (**self).cmp(&**other),
        }
    }
}

impl PartialOrd for SmallBytes {
    #[inline]
    fn partial_cmp(&self, other: &SmallBytes) -> Option<Ordering> {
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
        let strings: [&[u8]; 8] =
            [b"", b"\0", b"a", b"a\0", b"aaaaaaaa", &[b'a'; INLINE_BYTES + 1], b"aaaaaaaab", b"\xff"];
        for (left, right) in strings.iter().flat_map(|left| strings.map(|right| (*left, right))) {
            assert_eq!(SmallBytes::new(left).cmp(&SmallBytes::new(right)), left.cmp(right));
        }
    }
}
