//! The keyspace entry: key, value (or a pointer to it), expire time, access clock and flags in one allocation
//! of exact size. The caller defines the meaning of the metadata: `kind` is the value's type tag, and `clock`
//! is the LRU or LFU field.
//!
//! The value is called the *payload*. An *inline* value is a string of bytes stored after the key. Any other
//! value is stored in the 8-byte *payload word*, as an integer or as a pointer to a blob or boxed object. In
//! the layout below, `?` marks an optional part, and each part before the key is one aligned 8-byte word:
//!
//! `header | expire time? | payload word? | key length? | key bytes | inline value bytes`
//!
//! Starting at its lowest bit, the header has these fields, each listed with its width in bits: kind 4, class
//! 3, has-expiry 1, long-key 1, flag 1, blessed 1, epoch 2, is-lent 1, mark 2, clock 24, inline length 12,
//! key length 12. A key of 4,096 bytes or more stores its length in a separate word.

mod cold;
mod loan;

pub use cold::{ColdOwner, ColdPayload, Mark, SharedOwner};
pub use loan::{Epoch, Lendable, LentEntry, LentObject, PinnedEntry};

use crate::blob::Blob;
use crate::dict::{DictElement, DictMut, DictRef};
use crate::hash::hash_key;
use crate::size_class;
use aikv_sys::defrag::Defragger;
use std::alloc::{Layout, alloc, dealloc, handle_alloc_error, realloc};
use std::fmt;
use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::ptr::NonNull;

/// Maximum length of an inline value, in bytes.
pub const MAX_INLINE: usize = 4095;

const WORD: usize = 8;
const ALIGN: usize = 8;
const LONG_KEY: usize = 1 << KEY_LEN.bits;

const KIND: BitField = BitField { shift: 0, bits: 4 };
const CLASS: BitField = BitField { shift: 4, bits: 3 };
const HAS_EXPIRY: BitField = BitField { shift: 7, bits: 1 };
const HAS_LONG_KEY: BitField = BitField { shift: 8, bits: 1 };
const FLAGS: BitField = BitField { shift: 9, bits: 1 };
const IS_BLESSED: BitField = BitField { shift: 10, bits: 1 };
const EPOCH: BitField = BitField { shift: 11, bits: 2 };
/// Set if the payload word of an object points to a `Loan` instead of a box.
const IS_LENT: BitField = BitField { shift: 13, bits: 1 };
const MARK: BitField = BitField { shift: 14, bits: 2 };
const CLOCK: BitField = BitField { shift: 16, bits: 24 };
const INLINE_LEN: BitField = BitField { shift: 40, bits: 12 };
const KEY_LEN: BitField = BitField { shift: 52, bits: 12 };

/// Payload classes. All except `INLINE` have a payload word.
const INLINE: u64 = 0;
const INT: u64 = 1;
const BLOB: u64 = 2;
const OBJECT: u64 = 3;
/// The only class with this bit. See the `cold` module.
const COLD: u64 = 4;

/// A caller-defined flag bit of an entry. Flags survive changes of payload, expire time and key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryFlag {
    /// The only flag. Strings use it to record a modification in place.
    A,
}

/// A shared view of the value of an [`Entry`].
#[derive(Debug)]
pub enum Payload<'a, V> {
    /// Bytes stored in the entry.
    Inline(&'a [u8]),
    /// An integer stored in the entry.
    Int(i64),
    /// Bytes in a separate, shareable allocation.
    Blob(&'a Blob),
    /// A boxed value of the caller's type.
    Object(&'a V),
}

/// A mutable view of the value of an [`Entry`].
#[derive(Debug)]
pub enum PayloadMut<'a, V> {
    /// Bytes stored in the entry. Use [`Entry::set_payload`] to change the length.
    Inline(&'a mut [u8]),
    /// An integer stored in the entry.
    Int(&'a mut i64),
    /// Bytes in a separate, shareable allocation.
    Blob(&'a mut Blob),
    /// A boxed value of the caller's type.
    Object(&'a mut V),
}

/// A value to store in an [`Entry`].
#[derive(Debug)]
pub enum NewPayload<'a, V> {
    /// At most [`MAX_INLINE`] bytes, which are copied into the entry.
    Inline(&'a [u8]),
    /// An integer, which needs no allocation of its own.
    Int(i64),
    /// Bytes in a separate, shareable allocation.
    Blob(Blob),
    /// A boxed value of the caller's type.
    Object(Box<V>),
}

/// A value that has been removed from an [`Entry`].
#[derive(Debug)]
pub enum OwnedPayload<V> {
    /// A copy of the inline bytes.
    Inline(Vec<u8>),
    /// An integer, which needs no allocation of its own.
    Int(i64),
    /// Bytes in a separate, shareable allocation.
    Blob(Blob),
    /// A boxed value of the caller's type.
    Object(Box<V>),
    /// An object that was lent to another thread and may still be shared with another entry.
    /// [`Entry::take_payload`] never returns this variant.
    Lent(LentObject<V>),
}

impl<V> OwnedPayload<V> {
    /// Converts the value so that it can be stored again. Inline bytes are moved into the `inline` buffer,
    /// and the result borrows that buffer.
    pub fn into_new_payload(self, inline: &mut Vec<u8>) -> NewPayload<'_, V> {
        match self {
            OwnedPayload::Inline(bytes) => {
                *inline = bytes;
                NewPayload::Inline(inline)
            }
            OwnedPayload::Int(n) => NewPayload::Int(n),
            OwnedPayload::Blob(blob) => NewPayload::Blob(blob),
            OwnedPayload::Object(object) => NewPayload::Object(object),
            OwnedPayload::Lent(loan) => NewPayload::Object(loan.into_object()),
        }
    }
}

/// The owned contents of an entry, returned by [`Entry::into_parts`].
#[cfg(test)]
#[derive(Debug)]
pub(crate) struct EntryParts<V> {
    pub(crate) key: Vec<u8>,
    /// The caller's type tag, below 16.
    pub(crate) kind: u8,
    /// Expire time as Unix time in ms.
    pub(crate) expiry: Option<i64>,
    /// The 24-bit LRU or LFU field.
    pub(crate) clock: u32,
    pub(crate) payload: OwnedPayload<V>,
}

/// A key with its value and metadata. This is an 8-byte owning handle, and `V` is the type of boxed values.
#[repr(transparent)]
pub struct Entry<V> {
    block: NonNull<u8>,
    value: PhantomData<Box<V>>,
}

// SAFETY: an entry owns its block and the value behind it, like a box. Only values that are `Sync` can
// be lent, and the reference count of a loan is atomic.
unsafe impl<V: Send> Send for Entry<V> {}
// SAFETY: `&Entry` only exposes shared references to the value.
unsafe impl<V: Sync> Sync for Entry<V> {}

// SAFETY: the type is a transparent wrapper around the pointer, and blocks are aligned to 8. The key changes
// only in `renamed`, which consumes the entry.
unsafe impl<V> DictElement for Entry<V> {
    #[inline(always)]
    fn into_ptr(self) -> NonNull<u8> {
        ManuallyDrop::new(self).block
    }

    #[inline(always)]
    unsafe fn from_ptr(address: NonNull<u8>) -> Self {
        Entry { block: address, value: PhantomData }
    }

    #[inline(always)]
    fn key(&self) -> &[u8] {
        Entry::key(self)
    }

    #[inline(always)]
    fn hash(&self) -> u64 {
        hash_key(self.key())
    }
}

/// A bit field of the header.
struct BitField {
    shift: u32,
    bits: u32,
}

impl BitField {
    #[inline(always)]
    const fn max(&self) -> u64 {
        (1 << self.bits) - 1
    }
}

/// The header word. Determines the entire layout except for the length of a long key.
#[derive(Clone, Copy)]
struct Header(u64);

impl Header {
    #[inline(always)]
    fn get(self, field: BitField) -> u64 {
        self.0 >> field.shift & field.max()
    }

    #[inline(always)]
    fn with(self, field: BitField, value: u64) -> Header {
        debug_assert!(value <= field.max());
        Header(self.0 & !(field.max() << field.shift) | value << field.shift)
    }

    /// Returns the offset of the payload word, if the entry has one.
    #[inline(always)]
    fn word_offset(self) -> usize {
        WORD + WORD * self.get(HAS_EXPIRY) as usize
    }

    #[inline(always)]
    fn has_word(self) -> bool {
        self.get(CLASS) != INLINE
    }

    #[inline(always)]
    fn key_offset(self) -> usize {
        self.word_offset() + WORD * (usize::from(self.has_word()) + self.get(HAS_LONG_KEY) as usize)
    }
}

/// A payload in the form in which it is stored: inline bytes, or a class and a word.
enum RawPayload<'a> {
    Inline(&'a [u8]),
    Word(u64, Word),
}

/// The payload word. A union is used so that pointers keep their provenance.
#[derive(Clone, Copy)]
union Word {
    int: i64,
    /// A `Blob`, which is one pointer.
    blob: NonNull<u8>,
    object: NonNull<u8>,
}

impl<'a> RawPayload<'a> {
    fn new<V>(payload: NewPayload<'a, V>) -> RawPayload<'a> {
        match payload {
            NewPayload::Inline(bytes) => {
                assert!(bytes.len() <= MAX_INLINE, "inline value is too long");
                RawPayload::Inline(bytes)
            }
            NewPayload::Int(int) => RawPayload::Word(INT, Word { int }),
            NewPayload::Blob(blob) => RawPayload::Word(BLOB, Word { blob: blob.into_ptr() }),
            NewPayload::Object(object) => {
                RawPayload::Word(OBJECT, Word { object: NonNull::from(Box::leak(object)).cast() })
            }
        }
    }

    fn class(&self) -> u64 {
        match self {
            RawPayload::Inline(_) => INLINE,
            RawPayload::Word(class, _) => *class,
        }
    }

    fn inline_len(&self) -> u64 {
        match self {
            RawPayload::Inline(bytes) => bytes.len() as u64,
            RawPayload::Word(..) => 0,
        }
    }
}

impl<V> Entry<V> {
    /// Creates an entry with clock 0 and no flags. `kind` must be below 16, and `expiry` is Unix time in ms.
    pub fn new(key: &[u8], kind: u8, payload: NewPayload<'_, V>, expiry: Option<i64>) -> Self {
        let header = Header(0).with(KIND, u64::from(kind));
        Entry::build(header, key, &RawPayload::new(payload), expiry)
    }

    /// Returns the key, which is stored in the entry's own allocation.
    #[inline(always)]
    pub fn key(&self) -> &[u8] {
        let header = self.header();
        // SAFETY: the header and the long-key word describe the key's range within the block.
        unsafe {
            std::slice::from_raw_parts(self.block.add(header.key_offset()).as_ptr(), self.key_len(header))
        }
    }

    /// Returns the caller's type tag.
    #[inline(always)]
    pub fn kind(&self) -> u8 {
        self.header().get(KIND) as u8
    }

    /// Returns the value if it is a boxed object.
    #[inline(always)]
    pub fn object(&self) -> Option<&V> {
        // SAFETY: the word of this class points to an object that lives as long as `self` is borrowed.
        (self.header().get(CLASS) == OBJECT).then(|| unsafe { self.word().object.cast().as_ref() })
    }

    /// Borrows the value in its stored form.
    ///
    /// # Panics
    /// Panics if the value is cold, as do all other views of the value.
    #[inline(always)]
    pub fn payload(&self) -> Payload<'_, V> {
        // SAFETY: the block is alive and unchanged as long as `self` is borrowed.
        unsafe { self.payload_unbounded() }
    }

    /// Borrows the value for changes in place.
    #[inline(always)]
    pub fn payload_mut(&mut self) -> PayloadMut<'_, V> {
        // SAFETY: the block is alive and exclusively accessible as long as `self` is mutably borrowed.
        unsafe { self.payload_mut_unbounded() }
    }

    /// Stores a new value and drops the old one, keeping the key, expire time, clock and flags. Avoids
    /// reallocation if both values use a payload word, or both are inline and of equal length.
    pub fn set_payload(&mut self, kind: u8, payload: NewPayload<'_, V>) {
        drop(self.take_word());
        self.put(kind, RawPayload::new(payload));
    }

    /// Stores a new value and returns the old one. A cold value is dropped, and returned as the integer 0.
    pub fn replace_payload(&mut self, kind: u8, payload: NewPayload<'_, V>) -> OwnedPayload<V> {
        let old = self.take_word().unwrap_or_else(|| match self.payload() {
            Payload::Inline(bytes) => OwnedPayload::Inline(bytes.to_vec()),
            _ => unreachable!("non-inline payload must have a word"),
        });
        self.put(kind, RawPayload::new(payload));
        old
    }

    /// Removes and returns the value, leaving an empty inline value of the same kind.
    pub fn take_payload(&mut self) -> OwnedPayload<V> {
        assert!(!self.is_cold(), "a cold value cannot be taken");
        self.end_loan();
        self.replace_payload(self.kind(), NewPayload::Inline(b""))
    }

    #[cfg(test)]
    pub(crate) fn into_parts(mut self) -> EntryParts<V> {
        let (kind, expiry, clock) = (self.kind(), self.expiry(), self.clock());
        EntryParts { key: self.key().to_vec(), kind, expiry, clock, payload: self.take_payload() }
    }

    /// Returns the expire time as Unix time in ms, or `None` if the key has no TTL.
    #[inline(always)]
    pub fn expiry(&self) -> Option<i64> {
        if self.header().get(HAS_EXPIRY) == 0 {
            return None;
        }
        // SAFETY: `HAS_EXPIRY` is set, so the second word is the expire time.
        Some(unsafe { self.block.add(WORD).cast().read() })
    }

    /// Sets or removes the expire time. Adding or removing one reallocates the entry.
    pub fn set_expiry(&mut self, expiry: Option<i64>) {
        let header = self.header();
        let had = header.get(HAS_EXPIRY) as usize;
        let has = usize::from(expiry.is_some());
        if had != has {
            let old = self.layout();
            let new_header = header.with(HAS_EXPIRY, has as u64);
            let block = allocate(old.size() - WORD * had + WORD * has);
            // SAFETY: everything after the expire time (payload word, key, inline bytes) keeps its order and
            // size. The new block was sized to hold it, and the old block is not used after it is freed.
            unsafe {
                block.cast().write(new_header);
                let rest = self.block.add(WORD + WORD * had);
                rest.copy_to_nonoverlapping(block.add(WORD + WORD * has), old.size() - WORD - WORD * had);
                dealloc(self.block.as_ptr(), old);
            }
            self.block = block;
        }
        if let Some(expire_ms) = expiry {
            // SAFETY: the block now has a word for the expire time.
            unsafe { self.block.add(WORD).cast().write(expire_ms) }
        }
    }

    /// Returns the 24-bit LRU or LFU field.
    #[inline(always)]
    pub fn clock(&self) -> u32 {
        self.header().get(CLOCK) as u32
    }

    /// Sets the LRU or LFU field to the low 24 bits of `clock`.
    #[inline(always)]
    pub fn set_clock(&mut self, clock: u32) {
        self.set_header(self.header().with(CLOCK, u64::from(clock) & CLOCK.max()));
    }

    /// Returns true if `flag` is set.
    #[inline(always)]
    pub fn flag(&self, flag: EntryFlag) -> bool {
        self.header().get(FLAGS) >> flag as u32 & 1 != 0
    }

    /// Sets or clears one flag.
    #[inline(always)]
    pub fn set_flag(&mut self, flag: EntryFlag, on: bool) {
        let flags = self.header().get(FLAGS) & !(1 << flag as u32) | u64::from(on) << flag as u32;
        self.set_header(self.header().with(FLAGS, flags));
    }

    /// Returns true if eviction must spare the key. Survives changes of payload, expire time and key.
    #[inline(always)]
    pub fn is_blessed(&self) -> bool {
        self.header().get(IS_BLESSED) != 0
    }

    /// Sets or clears the blessing, without reallocating the entry.
    #[inline(always)]
    pub fn set_blessed(&mut self, is_blessed: bool) {
        self.set_header(self.header().with(IS_BLESSED, u64::from(is_blessed)));
    }

    /// Returns the entry with its key replaced.
    pub fn renamed(mut self, key: &[u8]) -> Self {
        if let Some(cold) = self.cold() {
            return self.build_cold(key, cold.owner, &[cold.bytes]);
        }
        let header = self.header();
        let raw = match self.payload() {
            // SAFETY: the bytes stay in the old block, which lives to the end of this function.
            Payload::Inline(bytes) => RawPayload::Inline(unsafe { &*std::ptr::from_ref(bytes) }),
            _ => RawPayload::Word(header.get(CLASS), self.word()),
        };
        let new = Entry::build(header, key, &raw, self.expiry());
        // The new block now owns the payload word.
        self.disown_word();
        new
    }

    /// Moves the entry and its blob or box for active defragmentation. The caller must defragment any
    /// allocations that the boxed object owns.
    ///
    /// The move leaves no dangling pointers. Only the table stores the entry's address, and the table records
    /// the new address when its [`DictMut`] guard is dropped. Timing wheels and blocked clients store only
    /// hashes and keys.
    pub fn defrag(&mut self, defragger: &mut Defragger) {
        // SAFETY: this handle is the only owner of the block.
        if let Some(block) = unsafe { defragger.maybe_move(self.block, self.layout()) } {
            self.block = block;
        }
        if !self.is_cold()
            && let PayloadMut::Blob(blob) = self.payload_mut()
        {
            return blob.defrag(defragger);
        }
        if self.header().get(CLASS) == OBJECT && size_of::<V>() > 0 {
            // SAFETY: `payload_mut` has ended any loan, so the word is the address of a box of `V` that the
            // entry owns.
            unsafe {
                let word = self.block.add(self.header().word_offset()).cast::<Word>();
                if let Some(object) = defragger.maybe_move(word.read().object, Layout::new::<V>()) {
                    word.write(Word { object });
                }
            }
        }
    }

    /// Returns the size of the entry's allocation in bytes, excluding any blob or object.
    #[inline]
    pub fn allocated_bytes(&self) -> usize {
        size_class(self.layout().size())
    }

    /// Allocates an entry. Takes kind, flags and clock from `header` and computes the other header fields.
    fn build(header: Header, key: &[u8], payload: &RawPayload<'_>, expiry: Option<i64>) -> Self {
        let long = key.len() >= LONG_KEY;
        let header = header
            .with(CLASS, payload.class())
            .with(HAS_EXPIRY, u64::from(expiry.is_some()))
            .with(HAS_LONG_KEY, u64::from(long))
            .with(INLINE_LEN, payload.inline_len())
            .with(KEY_LEN, if long { 0 } else { key.len() as u64 });
        let key_offset = header.key_offset();
        let size = key_offset + key.len() + payload.inline_len() as usize;
        let block = allocate(size);
        // SAFETY: the offsets are derived from the header, and the block was sized for all parts.
        unsafe {
            block.cast().write(header);
            if let Some(expire_ms) = expiry {
                block.add(WORD).cast().write(expire_ms);
            }
            if long {
                block.add(key_offset - WORD).cast().write(key.len());
            }
            let bytes = block.add(key_offset).as_ptr();
            bytes.copy_from_nonoverlapping(key.as_ptr(), key.len());
            match payload {
                RawPayload::Inline(value) => {
                    bytes.add(key.len()).copy_from_nonoverlapping(value.as_ptr(), value.len());
                }
                RawPayload::Word(_, word) => block.add(header.word_offset()).cast().write(*word),
            }
        }
        Entry { block, value: PhantomData }
    }

    /// Stores a payload. The old payload must not need dropping (see `take_word`).
    fn put(&mut self, kind: u8, new: RawPayload<'_>) {
        let header = self.header().with(KIND, u64::from(kind));
        let same_word = header.has_word() == matches!(new, RawPayload::Word(..));
        match new {
            RawPayload::Word(class, word) if same_word => {
                self.set_header(header.with(CLASS, class));
                // SAFETY: the block has a payload word.
                unsafe { self.block.add(header.word_offset()).cast().write(word) }
            }
            RawPayload::Inline(bytes) if same_word => self.put_inline(header, bytes),
            _ => {
                let built: Self = Entry::build(header, self.key(), &new, self.expiry());
                // SAFETY: the old payload has been taken or is inline, so only the block needs freeing. The
                // block was allocated with this layout and is replaced on the next line.
                unsafe { dealloc(self.block.as_ptr(), self.layout()) }
                self.block = ManuallyDrop::new(built).block;
            }
        }
    }

    /// Replaces an inline value with another inline value.
    fn put_inline(&mut self, header: Header, bytes: &[u8]) {
        let old = self.layout();
        let old_len = header.get(INLINE_LEN) as usize;
        let value_offset = old.size() - old_len;
        if old_len != bytes.len() {
            let size = value_offset + bytes.len();
            // The value comes last, so the offsets of the other parts do not change.
            self.resize_block(old, size);
        }
        self.set_header(header.with(INLINE_LEN, bytes.len() as u64));
        // SAFETY: the block has space for `bytes` after the key. The ranges cannot overlap, because `self` is
        // mutably borrowed while `bytes` is borrowed.
        unsafe {
            self.block.add(value_offset).as_ptr().copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
        }
    }

    /// Replaces `removed` bytes at offset `at` of the inline value with `inserted` bytes of unspecified
    /// content. Returns the entire value.
    ///
    /// # Panics
    /// Panics if the value is not inline, the range is out of bounds, or the result exceeds [`MAX_INLINE`].
    pub fn splice_inline(&mut self, at: usize, removed: usize, inserted: usize) -> &mut [u8] {
        let header = self.header();
        assert!(!header.has_word(), "value must be inline");
        let (old, len) = (self.layout(), header.get(INLINE_LEN) as usize);
        let (value, tail) = (old.size() - len, at + removed);
        let new_len = len + inserted - removed;
        assert!(tail <= len && new_len <= MAX_INLINE, "splice is out of bounds or exceeds the inline limit");
        if inserted > removed {
            self.resize_block(old, value + new_len);
            // SAFETY: the block now ends `new_len` bytes after `value`. The added bytes are initialized
            // first, and then the tail is moved so that it ends at the end of the block.
            unsafe {
                let bytes = self.block.add(value);
                bytes.add(len).write_bytes(0, new_len - len);
                bytes.add(tail).copy_to(bytes.add(at + inserted), len - tail);
            }
        } else {
            // SAFETY: both ranges lie in the value.
            unsafe {
                let bytes = self.block.add(value);
                bytes.add(tail).copy_to(bytes.add(at + inserted), len - tail);
            }
            if new_len != len {
                self.resize_block(old, value + new_len);
            }
        }
        self.set_header(header.with(INLINE_LEN, new_len as u64));
        // SAFETY: the last `new_len` bytes of the block are the value, and all are initialized.
        unsafe { std::slice::from_raw_parts_mut(self.block.add(value).as_ptr(), new_len) }
    }

    /// Reallocates the block. The caller must update the lengths in the header.
    fn resize_block(&mut self, old: Layout, size: usize) {
        // SAFETY: the block was allocated with `old`, and the new size includes at least the header.
        let block = unsafe { realloc(self.block.as_ptr(), old, size) };
        let Some(block) = NonNull::new(block) else { handle_alloc_error(layout_of(size)) };
        self.block = block;
    }

    /// Takes ownership of the payload word and changes the class to `INT`, so that nothing in the block needs
    /// dropping. Returns `None` for an inline value.
    fn take_word(&mut self) -> Option<OwnedPayload<V>> {
        if !self.header().has_word() {
            return None;
        }
        if self.is_lent() || self.is_cold() {
            return Some(if self.is_lent() {
                OwnedPayload::Lent(LentObject::new(self.take_loan()))
            } else {
                self.drop_cold()
            });
        }
        let word = self.word();
        let class = self.header().get(CLASS);
        self.disown_word();
        // SAFETY: `class` identifies the union field that was written. The header now has class `INT`, so the
        // result is the only owner.
        Some(unsafe {
            match class {
                INT => OwnedPayload::Int(word.int),
                BLOB => OwnedPayload::Blob(Blob::from_ptr(word.blob)),
                _ => OwnedPayload::Object(Box::from_raw(word.object.cast().as_ptr())),
            }
        })
    }

    /// Reclassifies the payload word, if any, as an integer so that it is not dropped.
    fn disown_word(&mut self) {
        if self.header().has_word() {
            self.set_header(self.header().with(CLASS, INT).with(IS_LENT, 0));
        }
    }

    /// Returns the payload word. The entry must have one.
    fn word(&self) -> Word {
        debug_assert!(self.header().has_word());
        // SAFETY: callers have checked that the entry has a payload word.
        unsafe { self.block.add(self.header().word_offset()).cast().read() }
    }

    /// # Safety
    /// The block must stay alive and unchanged for `'a`.
    #[inline(always)]
    unsafe fn payload_unbounded<'a>(&self) -> Payload<'a, V> {
        let header = self.header();
        // SAFETY: the header describes the layout and the payload class; the caller guarantees the lifetime.
        unsafe {
            let word = self.block.add(header.word_offset());
            match header.get(CLASS) {
                INLINE => {
                    let value = self.block.add(header.key_offset() + self.key_len(header));
                    let len = header.get(INLINE_LEN) as usize;
                    Payload::Inline(std::slice::from_raw_parts(value.as_ptr(), len))
                }
                INT => Payload::Int(word.cast().read()),
                BLOB => Payload::Blob(word.cast().as_ref()),
                OBJECT => Payload::Object(word.cast::<NonNull<V>>().read().as_ref()),
                _ => cold::viewed(),
            }
        }
    }

    /// # Safety
    /// For the lifetime `'a`, the block must stay alive and must be accessed only through the returned view.
    #[inline(always)]
    unsafe fn payload_mut_unbounded<'a>(&mut self) -> PayloadMut<'a, V> {
        if self.is_lent() {
            self.end_loan();
        }
        let header = self.header();
        // SAFETY: the header describes the layout and the payload class; the caller guarantees the lifetime
        // and exclusive access. An object is not shared, because its loan has ended.
        unsafe {
            let word = self.block.add(header.word_offset());
            match header.get(CLASS) {
                INLINE => {
                    let value = self.block.add(header.key_offset() + self.key_len(header));
                    let len = header.get(INLINE_LEN) as usize;
                    PayloadMut::Inline(std::slice::from_raw_parts_mut(value.as_ptr(), len))
                }
                INT => PayloadMut::Int(word.cast().as_mut()),
                BLOB => PayloadMut::Blob(word.cast().as_mut()),
                OBJECT => PayloadMut::Object(word.cast::<NonNull<V>>().read().as_mut()),
                _ => cold::viewed(),
            }
        }
    }

    #[inline(always)]
    fn header(&self) -> Header {
        // SAFETY: every block starts with its header.
        unsafe { self.block.cast().read() }
    }

    #[inline(always)]
    fn set_header(&mut self, header: Header) {
        // SAFETY: every block starts with its header, and the entry is mutably borrowed.
        unsafe { self.block.cast().write(header) }
    }

    #[inline(always)]
    fn key_len(&self, header: Header) -> usize {
        if header.get(HAS_LONG_KEY) == 0 {
            return header.get(KEY_LEN) as usize;
        }
        // SAFETY: the word before a long key is its length.
        unsafe { self.block.add(header.key_offset() - WORD).cast().read() }
    }

    /// Returns the layout that the block was allocated with.
    #[inline(always)]
    fn layout(&self) -> Layout {
        let header = self.header();
        let tail = if self.is_cold() { self.cold_tail().len() } else { header.get(INLINE_LEN) as usize };
        layout_of(header.key_offset() + self.key_len(header) + tail)
    }
}

impl<V> Drop for Entry<V> {
    fn drop(&mut self) {
        drop(self.take_word());
        // SAFETY: the payload has been dropped, the block has this layout, and this is its only owner.
        unsafe { dealloc(self.block.as_ptr(), self.layout()) }
    }
}

impl<V: fmt::Debug> fmt::Debug for Entry<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = String::from_utf8_lossy(self.key());
        let mut debug = f.debug_struct("Entry");
        debug.field("key", &key).field("kind", &self.kind()).field("expiry", &self.expiry());
        debug.field("payload", &self.payload()).finish()
    }
}

impl<'a, V> DictRef<'a, Entry<V>> {
    /// Returns the key with the lifetime of the table borrow.
    #[cfg(test)]
    #[inline(always)]
    pub(crate) fn into_key(self) -> &'a [u8] {
        let key: *const [u8] = self.key();
        // SAFETY: the key is in the entry's block, which stays alive and unchanged for `'a`.
        unsafe { &*key }
    }

    /// Returns the value with the lifetime of the table borrow.
    #[inline(always)]
    pub fn into_payload(self) -> Payload<'a, V> {
        // SAFETY: the table is borrowed for `'a`, so the block stays alive and unchanged.
        unsafe { self.payload_unbounded() }
    }
}

impl<'a, V> DictMut<'a, Entry<V>> {
    /// Returns the value for modification, with the lifetime of the table borrow.
    #[cfg(test)]
    #[inline(always)]
    pub(crate) fn into_payload_mut(mut self) -> PayloadMut<'a, V> {
        // SAFETY: the table is mutably borrowed for `'a`, and this guard is consumed.
        unsafe { self.payload_mut_unbounded() }
    }
}

fn layout_of(size: usize) -> Layout {
    Layout::from_size_align(size, ALIGN).expect("entry size overflow")
}

fn allocate(size: usize) -> NonNull<u8> {
    let layout = layout_of(size);
    // SAFETY: a block has at least a header, so its size is not zero.
    let block = unsafe { alloc(layout) };
    NonNull::new(block).unwrap_or_else(|| handle_alloc_error(layout))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dict::Dict;
    use crate::hash::hash_key;
    use crate::testing::Random;
    use aikv_sys::defrag::DefragSelection;
    use std::rc::Rc;

    #[derive(Debug, Clone, PartialEq)]
    enum Value {
        Inline(Vec<u8>),
        Int(i64),
        Blob(Vec<u8>),
        Object(u64),
    }

    /// The expected contents of an entry.
    struct Model {
        key: Vec<u8>,
        kind: u8,
        value: Value,
        expiry: Option<i64>,
        clock: u32,
        flag: bool,
        epoch: Epoch,
    }

    /// An object whose `Rc` counts the live instances.
    type Object = (u64, Rc<()>);

    fn random_bytes(random: &mut Random, max: u64) -> Vec<u8> {
        let len = random.below(max + 1);
        (0..len).map(|_| random.next() as u8).collect()
    }

    fn random_key(random: &mut Random) -> Vec<u8> {
        match random.below(20) {
            0 => vec![7; LONG_KEY - 1 + random.below(3) as usize],
            _ => random_bytes(random, 40),
        }
    }

    fn random_value(random: &mut Random) -> Value {
        match random.below(4) {
            0 => Value::Inline(random_bytes(random, MAX_INLINE as u64)),
            1 => Value::Int(random.next() as i64),
            2 => Value::Blob(random_bytes(random, 600)),
            _ => Value::Object(random.next()),
        }
    }

    fn payload<'a>(value: &'a Value, alive: &Rc<()>) -> NewPayload<'a, Object> {
        match value {
            Value::Inline(bytes) => NewPayload::Inline(bytes),
            Value::Int(int) => NewPayload::Int(*int),
            Value::Blob(bytes) => NewPayload::Blob(Blob::from_slice(bytes)),
            Value::Object(number) => NewPayload::Object(Box::new((*number, alive.clone()))),
        }
    }

    fn value_of(owned: OwnedPayload<Object>) -> Value {
        match owned {
            OwnedPayload::Inline(bytes) => Value::Inline(bytes),
            OwnedPayload::Int(int) => Value::Int(int),
            OwnedPayload::Blob(blob) => Value::Blob(blob.as_slice().to_vec()),
            OwnedPayload::Object(object) => Value::Object(object.0),
            OwnedPayload::Lent(_) => panic!("this test lends nothing"),
        }
    }

    fn check(entry: &Entry<Object>, model: &Model) {
        let value = match entry.payload() {
            Payload::Inline(bytes) => Value::Inline(bytes.to_vec()),
            Payload::Int(int) => Value::Int(int),
            Payload::Blob(blob) => Value::Blob(blob.as_slice().to_vec()),
            Payload::Object(object) => Value::Object(object.0),
        };
        assert_eq!(value, model.value);
        assert_eq!(entry.key(), model.key);
        assert_eq!((entry.kind(), entry.expiry(), entry.clock()), (model.kind, model.expiry, model.clock));
        assert_eq!((entry.flag(EntryFlag::A), entry.epoch()), (model.flag, model.epoch));
    }

    /// Applies the same in-place modification to the entry and the model.
    fn change_in_place(entry: &mut Entry<Object>, model: &mut Model) {
        match (entry.payload_mut(), &mut model.value) {
            (PayloadMut::Inline(bytes), Value::Inline(expected)) => {
                for byte in bytes.iter_mut().chain(expected) {
                    *byte ^= 0xff;
                }
            }
            (PayloadMut::Int(int), Value::Int(expected)) => {
                *int = int.wrapping_add(1);
                *expected = expected.wrapping_add(1);
            }
            (PayloadMut::Blob(blob), Value::Blob(expected)) => {
                blob.extend_from_slice(b"more");
                expected.extend_from_slice(b"more");
            }
            (PayloadMut::Object(object), Value::Object(expected)) => {
                object.0 ^= 1;
                *expected ^= 1;
            }
            (payload, expected) => panic!("{payload:?} instead of {expected:?}"),
        }
    }

    /// Opens or closes a gap in an inline value.
    fn splice_in_place(entry: &mut Entry<Object>, model: &mut Model, random: &mut Random) {
        let Value::Inline(expected) = &mut model.value else { return };
        let at = random.below(expected.len() as u64 + 1) as usize;
        let removed = random.below((expected.len() - at) as u64 + 1) as usize;
        let inserted = random.below((MAX_INLINE - expected.len() + removed) as u64 + 1) as usize;
        expected.splice(at..at + removed, std::iter::repeat_n(9, inserted));
        let bytes = entry.splice_inline(at, removed, inserted);
        bytes[at..at + inserted].fill(9);
        assert_eq!(bytes, expected);
    }

    #[test]
    fn random_operations_match_model() {
        let mut random = Random::from_env();
        let alive = Rc::new(());
        let key = random_key(&mut random);
        let value = random_value(&mut random);
        let mut entry = Entry::new(&key, 5, payload(&value, &alive), None);
        let mut model =
            Model { key, kind: 5, value, expiry: None, clock: 0, flag: false, epoch: Epoch::default() };
        let mut defragger = Defragger::new(DefragSelection::All);
        for _ in 0..if cfg!(miri) { 300 } else { 30_000 } {
            check(&entry, &model);
            match random.below(11) {
                9 => entry.defrag(&mut defragger),
                8 => splice_in_place(&mut entry, &mut model, &mut random),
                0 | 1 => {
                    model.kind = random.below(16) as u8;
                    model.value = random_value(&mut random);
                    entry.set_payload(model.kind, payload(&model.value, &alive));
                }
                2 => {
                    let old = std::mem::replace(&mut model.value, random_value(&mut random));
                    let replaced = entry.replace_payload(model.kind, payload(&model.value, &alive));
                    assert_eq!(value_of(replaced), old);
                }
                3 => {
                    model.expiry = [None, Some(random.next() as i64)][random.below(2) as usize];
                    entry.set_expiry(model.expiry);
                }
                4 => {
                    model.clock = random.next() as u32 & 0xff_ffff;
                    entry.set_clock(model.clock);
                }
                5 => {
                    model.flag = random.below(2) == 0;
                    model.epoch = model.epoch.next();
                    entry.set_flag(EntryFlag::A, model.flag);
                    entry.set_epoch(model.epoch);
                }
                6 => {
                    model.key = random_key(&mut random);
                    entry = entry.renamed(&model.key);
                }
                7 => change_in_place(&mut entry, &mut model),
                _ if random.below(4) == 0 => {
                    let taken = entry.take_payload();
                    assert_eq!(value_of(taken), std::mem::replace(&mut model.value, Value::Inline(vec![])));
                }
                _ => {}
            }
        }
        assert!(Rc::strong_count(&alive) <= 2);
        let parts = entry.into_parts();
        assert_eq!((parts.key, parts.kind, parts.expiry), (model.key, model.kind, model.expiry));
        assert_eq!((value_of(parts.payload), parts.clock), (model.value, model.clock));
        assert_eq!(Rc::strong_count(&alive), 1);
    }

    #[test]
    fn allocation_has_no_padding() {
        let entry = Entry::<()>::new(&[1; 16], 0, NewPayload::Inline(&[2; 16]), None);
        assert_eq!(entry.allocated_bytes(), 40);
        assert_eq!(Entry::<()>::new(&[1; 16], 0, NewPayload::Int(7), Some(1)).allocated_bytes(), 40);
        assert_eq!(size_of::<Entry<()>>(), 8);
    }

    #[test]
    #[should_panic(expected = "too long")]
    fn oversized_inline_value_panics() {
        Entry::<()>::new(b"k", 0, NewPayload::Inline(&[0; MAX_INLINE + 1]), None);
    }

    #[test]
    fn dict_tracks_reallocated_entry() {
        let mut dict = Dict::<Entry<String>>::new();
        let hash = hash_key(b"key");
        dict.insert_new(hash, Entry::new(b"key", 0, NewPayload::Inline(b"short"), None));
        let mut entry = dict.get_mut(hash, b"key").unwrap();
        entry.set_expiry(Some(5));
        entry.set_payload(1, NewPayload::Object(Box::new("object".to_string())));
        drop(entry);
        if let PayloadMut::Object(text) = dict.get_mut(hash, b"key").unwrap().into_payload_mut() {
            text.push('!');
        }
        let entry = dict.get(hash, b"key").unwrap();
        assert_eq!((entry.expiry(), entry.into_key()), (Some(5), &b"key"[..]));
        assert!(matches!(entry.into_payload(), Payload::Object(text) if text == "object!"));
        assert!(dict.remove(hash, b"key").is_some());
    }
}
