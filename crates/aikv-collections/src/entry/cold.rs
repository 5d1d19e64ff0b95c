//! Cold payloads: bytes that only their *owner* can turn back into a value, such as a compressed frame or a
//! position in a file. The payload word holds a reference to the owner, which therefore lives as long as any
//! entry needs it, on any thread.
//!
//! The *tail* follows the key: one byte with the bits of the tail's length that the header has no space for,
//! and then the cold bytes.

use super::{CLASS, COLD, Entry, INLINE_LEN, INT, IS_LENT, MARK, OwnedPayload, RawPayload, WORD, Word};
use std::alloc::dealloc;
use std::any::Any;
use std::mem::ManuallyDrop;
use std::sync::Arc;

/// Keeps track of the cold bytes that refer to it.
pub trait ColdOwner: Any + Send + Sync {
    /// Called when an entry starts to hold `bytes`.
    fn retain(&self, bytes: &[u8]);
    /// Called when an entry stops holding `bytes`.
    fn release(&self, bytes: &[u8]);
}

/// A reference to a [`ColdOwner`]. The box makes it fit in one word.
pub type SharedOwner = Arc<Box<dyn ColdOwner>>;

/// A view of a cold value.
pub struct ColdPayload<'a> {
    /// Defines the meaning of `bytes`.
    pub owner: &'a SharedOwner,
    /// The concatenated parts that were passed to [`Entry::set_cold`].
    pub bytes: &'a [u8],
}

/// What the scan for idle values knows about an entry. A wrong mark costs time or memory, but no data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// The scan has not visited the value since it was stored.
    New,
    /// The entry was accessed while it was idle or cold.
    Reused,
    /// The entry was not accessed after the scan visited it.
    Idle,
    /// The entry is idle, and compression did not shrink it.
    Incompressible,
}

impl Mark {
    /// Returns true if the entry was not accessed after the scan visited it.
    pub fn is_idle(self) -> bool {
        matches!(self, Mark::Idle | Mark::Incompressible)
    }
}

#[cold]
#[inline(never)]
pub(super) fn viewed() -> ! {
    panic!("a cold value must be decoded before it is used")
}

impl<V> Entry<V> {
    /// Returns true if the value is available only through [`Entry::cold`].
    #[inline(always)]
    pub fn is_cold(&self) -> bool {
        self.header().get(CLASS) & COLD != 0
    }

    /// Returns true if the value is cold or [`Mark::is_idle`] holds. Takes one instruction.
    #[inline(always)]
    pub fn is_cold_or_idle(&self) -> bool {
        self.header().0 & (COLD << CLASS.shift | (Mark::Idle as u64) << MARK.shift) != 0
    }

    /// Returns the mark, which survives changes of payload, expire time and key.
    #[inline]
    pub fn mark(&self) -> Mark {
        match self.header().get(MARK) {
            0 => Mark::New,
            1 => Mark::Reused,
            2 => Mark::Idle,
            _ => Mark::Incompressible,
        }
    }

    /// Replaces the mark without reallocating the entry.
    #[inline(always)]
    pub fn set_mark(&mut self, mark: Mark) {
        self.set_header(self.header().with(MARK, mark as u64));
    }

    /// Returns the value if it is cold.
    #[inline]
    pub fn cold(&self) -> Option<ColdPayload<'_>> {
        self.is_cold().then(|| ColdPayload {
            // SAFETY: `build_cold` has stored a `SharedOwner` in the payload word.
            owner: unsafe { self.block.add(self.header().word_offset()).cast().as_ref() },
            bytes: &self.cold_tail()[1..],
        })
    }

    /// Replaces the value with a cold one, and keeps all metadata. [`Entry::set_payload`] reverses this.
    ///
    /// # Panics
    /// Panics if the parts add up to about 1 MiB or more.
    pub fn set_cold(&mut self, owner: &SharedOwner, parts: &[&[u8]]) {
        *self = self.build_cold(self.key(), owner, parts);
    }

    /// Returns an entry with the metadata of this one, the given key and the integer 0 as its value.
    pub fn without_value(&self, key: &[u8]) -> Self {
        let zero = RawPayload::Word(INT, Word { int: 0 });
        Entry::build(self.header().with(IS_LENT, 0), key, &zero, self.expiry())
    }

    pub(super) fn build_cold(&self, key: &[u8], owner: &SharedOwner, parts: &[&[u8]]) -> Self {
        const { assert!(size_of::<SharedOwner>() <= WORD) };
        let tail_len = 1 + parts.iter().map(|part| part.len()).sum::<usize>();
        let high_bits = u8::try_from(tail_len >> INLINE_LEN.bits).expect("cold value is too long");
        let mut entry = self.without_value(key);
        let (header, old) = (entry.header(), entry.layout());
        entry.resize_block(old, old.size() + tail_len);
        // SAFETY: the block has a payload word that needs no drop, and `tail_len` bytes after the key. The
        // block is new, so no part overlaps it.
        unsafe {
            entry.block.add(header.word_offset()).cast().write(Arc::clone(owner));
            let mut end = entry.block.add(old.size()).as_ptr();
            for part in [&[high_bits][..]].iter().chain(parts) {
                end.copy_from_nonoverlapping(part.as_ptr(), part.len());
                end = end.add(part.len());
            }
        }
        entry.set_header(header.with(CLASS, COLD).with(INLINE_LEN, tail_len as u64 & INLINE_LEN.max()));
        owner.retain(&entry.cold_tail()[1..]);
        entry
    }

    #[inline]
    pub(super) fn cold_tail(&self) -> &[u8] {
        assert!(self.is_cold());
        let header = self.header();
        // SAFETY: `build_cold` has written a tail of at least one byte after the key, and its length.
        unsafe {
            let tail = self.block.add(header.key_offset() + self.key_len(header));
            let len = usize::from(tail.read()) << INLINE_LEN.bits | header.get(INLINE_LEN) as usize;
            std::slice::from_raw_parts(tail.as_ptr(), len)
        }
    }

    /// Replaces a cold value with the integer 0, and returns that integer.
    #[cold]
    #[inline(never)]
    pub(super) fn drop_cold(&mut self) -> OwnedPayload<V> {
        let empty = self.without_value(self.key());
        let old = ManuallyDrop::new(std::mem::replace(self, empty));
        let cold = old.cold().expect("the value is cold");
        cold.owner.release(cold.bytes);
        // SAFETY: `old` is the only owner of the reference and of the block, and is not used again.
        unsafe {
            drop(std::ptr::read(cold.owner));
            dealloc(old.block.as_ptr(), old.layout());
        }
        OwnedPayload::Int(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{NewPayload, Payload};
    use aikv_sys::defrag::{DefragSelection, Defragger};
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    struct Counter(Arc<AtomicUsize>);

    impl ColdOwner for Counter {
        fn retain(&self, bytes: &[u8]) {
            self.0.fetch_add(bytes.len(), Relaxed);
        }

        fn release(&self, bytes: &[u8]) {
            self.0.fetch_sub(bytes.len(), Relaxed);
        }
    }

    #[test]
    fn cold_bytes_survive_metadata_changes_and_are_released_once() {
        let held = Arc::new(AtomicUsize::new(0));
        let owner: SharedOwner = Arc::new(Box::new(Counter(Arc::clone(&held))));
        for (key_len, len) in [(0, 0), (5, 4094), (4095, 4095), (4096, 300_000)] {
            let (key, bytes) = (vec![b'k'; key_len], (0..len).map(|n| n as u8).collect::<Vec<u8>>());
            let mut entry = Entry::new(b"old", 3, NewPayload::Object(Box::new(String::from("hot"))), None);
            entry.set_clock(77);
            entry.set_cold(&owner, &[b"replaced"]);
            entry.set_cold(&owner, &[&bytes[..len / 2], &bytes[len / 2..]]);
            entry.set_expiry(Some(5));
            entry = entry.renamed(&key);
            entry.defrag(&mut Defragger::new(DefragSelection::All));
            assert_eq!((entry.cold().unwrap().bytes, held.load(Relaxed)), (&bytes[..], len));
            entry.set_payload(entry.kind(), NewPayload::Inline(b"thawed"));
            assert!(matches!(entry.payload(), Payload::Inline(b"thawed")));
            assert_eq!(
                (entry.key(), entry.kind(), entry.expiry(), entry.clock()),
                (&key[..], 3, Some(5), 77)
            );
            assert_eq!((held.load(Relaxed), Arc::strong_count(&owner)), (0, 1));
        }
    }
}
