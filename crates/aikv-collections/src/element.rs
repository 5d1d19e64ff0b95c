//! Elements of hash-table-encoded sets and hashes: a set member, or a hash field with its value. Both can
//! have an expire time. Each element is one allocation of exact size behind an 8-byte handle.
//!
//! The overhead is one length byte per string (9 bytes for a string of 255 bytes or more), plus a flag byte
//! per field and 8 bytes for a field's expire time, or 7 for a member's. Short members without one, whose
//! length is a multiple of 8, need no length byte.

use crate::allocation_bytes;
use crate::dict::{DictElement, DictRef, Sharing};
use aikv_sys::defrag::Defragger;
use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::fmt;
use std::mem::ManuallyDrop;
use std::ptr::NonNull;

/// Alignment of all elements, which leaves the low three bits of an address free.
const ALIGN: usize = 8;
/// Length byte indicating that an 8-byte length follows.
const LONG_LEN_MARKER: u8 = 0xff;

fn layout_of(size: usize) -> Layout {
    Layout::from_size_align(size, ALIGN).expect("element size overflow")
}

fn allocate(size: usize) -> NonNull<u8> {
    let layout = layout_of(size);
    // SAFETY: every element occupies at least one byte, so the size is nonzero.
    let block = unsafe { alloc(layout) };
    NonNull::new(block).unwrap_or_else(|| handle_alloc_error(layout))
}

/// Returns the encoded size of a length-prefixed string of `len` bytes.
pub(super) const fn prefixed_size(len: usize) -> usize {
    len + if len < LONG_LEN_MARKER as usize { 1 } else { 9 }
}

/// Writes a length-prefixed string.
///
/// # Safety
/// `at` must be valid for writes of `prefixed_size(bytes.len())` bytes.
pub(super) unsafe fn write_prefixed(at: NonNull<u8>, bytes: &[u8]) {
    // SAFETY: the caller guarantees enough writable space for the prefix and the bytes.
    unsafe {
        let mut to = at.add(1);
        if bytes.len() < LONG_LEN_MARKER as usize {
            at.write(bytes.len() as u8);
        } else {
            at.write(LONG_LEN_MARKER);
            to.cast::<[u8; 8]>().write(bytes.len().to_ne_bytes());
            to = to.add(8);
        }
        to.as_ptr().copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
    }
}

/// Reads the length-prefixed string at `at`.
///
/// # Safety
/// `write_prefixed` must have written a string at `at`, and it must stay alive and unchanged for `'a`.
#[inline(always)]
pub(super) unsafe fn read_prefixed<'a>(at: NonNull<u8>) -> &'a [u8] {
    // SAFETY: the caller guarantees a live, unchanged length-prefixed string at `at`.
    unsafe {
        let (len, bytes) = match at.read() {
            LONG_LEN_MARKER => (usize::from_ne_bytes(at.add(1).cast::<[u8; 8]>().read()), at.add(9)),
            len => (usize::from(len), at.add(1)),
        };
        std::slice::from_raw_parts(bytes.as_ptr(), len)
    }
}

/// Maximum member length that can be stored in the handle. The length goes into the handle's low bits, which
/// the alignment leaves free. Only lengths that are a multiple of 8 are stored there. A member of such a
/// length exactly fills its allocation, so adding a length byte would make the allocation 8 bytes larger.
const MAX_TAGGED_LEN: usize = 7 * ALIGN;

/// Returns the low bits of the handle for a member of `len` bytes: `len / 8`, or 0 if the length is stored in
/// the allocation.
const fn length_tag(len: usize) -> usize {
    if len.is_multiple_of(ALIGN) && len <= MAX_TAGGED_LEN { len / ALIGN } else { 0 }
}

/// The first byte of a member that has an expire time. No length prefix has this value, because the handle
/// holds that length. The time and the length-prefixed string follow.
const EXPIRING_MEMBER: u8 = ALIGN as u8;
/// A member's expire time has 48 bits, as in an RDB file.
const MEMBER_EXPIRY_BYTES: usize = 6;

/// An index of expire times stores only these bits of an element's hash.
const EXPIRING_HASH_MASK: u64 = u64::MAX << 32;

/// An element that can have an expire time, as Unix time in ms.
pub trait ExpiringElement: DictElement + Clone + Send + Sync {
    /// Returns `None` if the element has no TTL.
    fn expire_time(&self) -> Option<i64>;

    /// Sets or removes the expire time.
    fn set_expire_time(&mut self, expiry: Option<i64>);
}

/// A member of a hash-table-encoded set: an owned byte string behind a single pointer.
#[repr(transparent)]
pub struct SetMember {
    /// Address of the allocation plus [`length_tag`]. The sum still points into the allocation.
    handle: NonNull<u8>,
}

// SAFETY: a member owns its block, like a box of bytes.
unsafe impl Send for SetMember {}
// SAFETY: a shared member is only read.
unsafe impl Sync for SetMember {}

// SAFETY: the type is a transparent wrapper around the pointer, the table does not rely on its alignment, and
// the bytes never change.
unsafe impl DictElement for SetMember {
    const SHARING: Option<Sharing<Self>> =
        Some(Sharing { copy: Self::clone, allocated_bytes: Self::allocated_bytes });
    const HASH_MASK: u64 = EXPIRING_HASH_MASK;

    #[inline(always)]
    fn into_ptr(self) -> NonNull<u8> {
        ManuallyDrop::new(self).handle
    }

    #[inline(always)]
    unsafe fn from_ptr(address: NonNull<u8>) -> Self {
        SetMember { handle: address }
    }

    #[inline(always)]
    fn key(&self) -> &[u8] {
        self.bytes()
    }
}

impl SetMember {
    /// Copies `bytes` into a new allocation.
    pub fn new(bytes: &[u8]) -> Self {
        let tag = length_tag(bytes.len());
        if tag == 0 {
            let handle = allocate(prefixed_size(bytes.len()));
            // SAFETY: the block was allocated with the size of this length-prefixed string.
            unsafe { write_prefixed(handle, bytes) }
            return SetMember { handle };
        }
        let block = allocate(bytes.len());
        // SAFETY: the block is exactly as long as `bytes`. The tag is `len / 8`, which is less than the
        // length, so the handle points into the block.
        unsafe {
            block.as_ptr().copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
            SetMember { handle: block.add(tag) }
        }
    }

    /// Like [`SetMember::new`]. `expiry` is Unix time in ms, and must be in `0..2^48`.
    #[inline]
    pub fn with_expiry(bytes: &[u8], expiry: Option<i64>) -> Self {
        if expiry.is_none() {
            return Self::new(bytes);
        }
        let handle = allocate(1 + MEMBER_EXPIRY_BYTES + prefixed_size(bytes.len()));
        // SAFETY: the block was sized for the marker, the time and this length-prefixed string.
        unsafe {
            handle.write(EXPIRING_MEMBER);
            write_prefixed(handle.add(1 + MEMBER_EXPIRY_BYTES), bytes);
        }
        let mut member = SetMember { handle };
        member.set_expire_time(expiry);
        member
    }

    #[inline(always)]
    fn has_expiry(&self) -> bool {
        // SAFETY: without a tag, the handle points to the first byte of the block.
        self.handle.addr().get().is_multiple_of(ALIGN) && unsafe { self.handle.read() } == EXPIRING_MEMBER
    }

    /// Returns the member as a string.
    #[inline(always)]
    pub fn bytes(&self) -> &[u8] {
        // SAFETY: the block lives as long as `self` and never changes.
        unsafe { self.bytes_unbounded() }
    }

    /// Returns the bytes with a lifetime chosen by the caller.
    ///
    /// # Safety
    /// The member must stay alive and unchanged for `'a`.
    #[inline(always)]
    unsafe fn bytes_unbounded<'a>(&self) -> &'a [u8] {
        let tag = self.handle.addr().get() % ALIGN;
        // SAFETY: `new` chose the layout that the tag indicates and added the tag to the block's address.
        unsafe {
            match tag {
                0 if self.has_expiry() => read_prefixed(self.handle.add(1 + MEMBER_EXPIRY_BYTES)),
                0 => read_prefixed(self.handle),
                tag => std::slice::from_raw_parts(self.handle.sub(tag).as_ptr(), tag * ALIGN),
            }
        }
    }

    /// Moves the allocation for active defragmentation. The owning table records the new address when its
    /// `DictMut` guard is dropped.
    pub fn defrag(&mut self, defragger: &mut Defragger) {
        let tag = self.handle.addr().get() % ALIGN;
        // SAFETY: the handle is the block's address plus the tag, and it is the only pointer to the block.
        // The moved block has the same size, so the same tag is in bounds.
        unsafe {
            if let Some(block) = defragger.maybe_move(self.handle.sub(tag), layout_of(self.size())) {
                self.handle = block.add(tag);
            }
        }
    }

    /// Returns the size of the allocation in bytes.
    pub fn allocated_bytes(&self) -> usize {
        allocation_bytes(self.size())
    }

    fn size(&self) -> usize {
        let len = self.bytes().len();
        match length_tag(len) {
            _ if self.has_expiry() => 1 + MEMBER_EXPIRY_BYTES + prefixed_size(len),
            0 => prefixed_size(len),
            _ => len,
        }
    }
}

impl ExpiringElement for SetMember {
    #[inline(always)]
    fn expire_time(&self) -> Option<i64> {
        self.has_expiry().then(|| {
            // SAFETY: the block starts with the marker, the time and a length byte, which make eight bytes.
            let head = u64::from_le_bytes(unsafe { self.handle.cast().read() });
            (head << 8 >> 16) as i64
        })
    }

    fn set_expire_time(&mut self, expiry: Option<i64>) {
        match expiry.map(i64::to_le_bytes) {
            // SAFETY: the block has room for the time after the marker, and is mutably borrowed.
            Some(at) if self.has_expiry() => unsafe {
                self.handle.add(1).as_ptr().copy_from_nonoverlapping(at.as_ptr(), MEMBER_EXPIRY_BYTES);
            },
            _ => *self = Self::with_expiry(self.bytes(), expiry),
        }
    }
}

impl Clone for SetMember {
    fn clone(&self) -> Self {
        Self::with_expiry(self.bytes(), self.expire_time())
    }
}

impl<'a> DictRef<'a, SetMember> {
    /// Returns the bytes with the lifetime of the table borrow.
    #[inline(always)]
    pub fn into_bytes(self) -> &'a [u8] {
        // SAFETY: the table is borrowed for `'a`, so the block stays alive and unchanged.
        unsafe { self.bytes_unbounded() }
    }
}

impl Drop for SetMember {
    fn drop(&mut self) {
        let size = self.size();
        // SAFETY: the block was allocated with this layout, and its only owner is being dropped.
        unsafe {
            let block = self.handle.sub(self.handle.addr().get() % ALIGN);
            dealloc(block.as_ptr(), layout_of(size));
        }
    }
}

impl fmt::Debug for SetMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Member({})", self.bytes().escape_ascii())
    }
}

/// A field of a hash-table-encoded hash, with its value and optional expire time.
///
/// The allocation starts with a flag byte. If the flag is nonzero, the expire time follows. The name and the
/// value come next, each with a length prefix.
#[repr(transparent)]
pub struct HashField {
    block: NonNull<u8>,
}

const EXPIRY_BYTES: usize = size_of::<i64>();

// SAFETY: a field owns its block, like a box of bytes.
unsafe impl Send for HashField {}
// SAFETY: a shared field is only read.
unsafe impl Sync for HashField {}

// SAFETY: the type is a transparent wrapper around the pointer, blocks are aligned to 8, and the field name
// never changes.
unsafe impl DictElement for HashField {
    const SHARING: Option<Sharing<Self>> =
        Some(Sharing { copy: Self::clone, allocated_bytes: Self::allocated_bytes });
    const HASH_MASK: u64 = EXPIRING_HASH_MASK;

    #[inline(always)]
    fn into_ptr(self) -> NonNull<u8> {
        ManuallyDrop::new(self).block
    }

    #[inline(always)]
    unsafe fn from_ptr(address: NonNull<u8>) -> Self {
        HashField { block: address }
    }

    #[inline(always)]
    fn key(&self) -> &[u8] {
        self.name()
    }
}

impl HashField {
    /// Creates a field from copies of `name` and `value`. `expiry` is Unix time in ms.
    pub fn new(name: &[u8], value: &[u8], expiry: Option<i64>) -> Self {
        let head = 1 + expiry.map_or(0, |_| EXPIRY_BYTES);
        let block = allocate(head + prefixed_size(name.len()) + prefixed_size(value.len()));
        // SAFETY: the block was sized for exactly these parts, written in this order.
        unsafe {
            block.write(u8::from(expiry.is_some()));
            if let Some(at) = expiry {
                block.add(1).cast::<[u8; EXPIRY_BYTES]>().write(at.to_ne_bytes());
            }
            write_prefixed(block.add(head), name);
            write_prefixed(block.add(head + prefixed_size(name.len())), value);
        }
        HashField { block }
    }

    /// Returns the field name, by which the table finds the field.
    #[inline(always)]
    pub fn name(&self) -> &[u8] {
        // SAFETY: the block lives as long as `self`, and names never change.
        unsafe { read_prefixed(self.name_ptr()) }
    }

    /// Returns the value that is stored under the name.
    #[inline(always)]
    pub fn value(&self) -> &[u8] {
        // SAFETY: the block lives as long as `self`, and values change only through `&mut self`.
        unsafe { read_prefixed(self.value_ptr()) }
    }

    /// Returns the expire time as Unix time in ms, or `None` if the field has no TTL.
    #[inline(always)]
    pub fn expiry(&self) -> Option<i64> {
        // SAFETY: the expire time is read only if the flag byte indicates that one follows.
        unsafe { self.has_expiry().then(|| i64::from_ne_bytes(self.block.add(1).cast().read())) }
    }

    /// Replaces the value, in place if the length is unchanged.
    pub fn set_value(&mut self, value: &[u8]) {
        if value.len() == self.value().len() {
            // SAFETY: the block has space for a value of this length and is mutably borrowed.
            unsafe { write_prefixed(self.value_ptr(), value) }
        } else {
            *self = HashField::new(self.name(), value, self.expiry());
        }
    }

    /// Sets or removes the expire time.
    pub fn set_expiry(&mut self, expiry: Option<i64>) {
        match expiry {
            // SAFETY: the block contains an expire time and is mutably borrowed.
            Some(at) if self.has_expiry() => unsafe {
                self.block.add(1).cast::<[u8; EXPIRY_BYTES]>().write(at.to_ne_bytes());
            },
            None if !self.has_expiry() => {}
            _ => *self = HashField::new(self.name(), self.value(), expiry),
        }
    }

    /// Moves the allocation for active defragmentation. The owning table records the new address when its
    /// `DictMut` guard is dropped. The hash's expire index needs no update, because the index identifies a
    /// field by the hash code of its name, not by its address.
    pub fn defrag(&mut self, defragger: &mut Defragger) {
        // SAFETY: the block has this layout, and this handle is the only pointer to it.
        if let Some(block) = unsafe { defragger.maybe_move(self.block, layout_of(self.size())) } {
            self.block = block;
        }
    }

    /// Returns the size of the allocation in bytes.
    pub fn allocated_bytes(&self) -> usize {
        allocation_bytes(self.size())
    }

    #[inline(always)]
    fn has_expiry(&self) -> bool {
        // SAFETY: every block starts with the flag byte.
        unsafe { self.block.read() != 0 }
    }

    #[inline(always)]
    fn name_ptr(&self) -> NonNull<u8> {
        // SAFETY: the name follows the flag byte and the optional expire time within the block.
        unsafe { self.block.add(1 + if self.has_expiry() { EXPIRY_BYTES } else { 0 }) }
    }

    #[inline(always)]
    fn value_ptr(&self) -> NonNull<u8> {
        // SAFETY: the value follows the name within the block.
        unsafe { self.name_ptr().add(prefixed_size(self.name().len())) }
    }

    fn size(&self) -> usize {
        let head = 1 + if self.has_expiry() { EXPIRY_BYTES } else { 0 };
        head + prefixed_size(self.name().len()) + prefixed_size(self.value().len())
    }
}

impl ExpiringElement for HashField {
    #[inline(always)]
    fn expire_time(&self) -> Option<i64> {
        self.expiry()
    }

    fn set_expire_time(&mut self, expiry: Option<i64>) {
        self.set_expiry(expiry);
    }
}

impl Clone for HashField {
    fn clone(&self) -> Self {
        Self::new(self.name(), self.value(), self.expiry())
    }
}

impl<'a> DictRef<'a, HashField> {
    /// Returns the name and value with the lifetime of the table borrow.
    #[inline(always)]
    pub fn into_pair(self) -> (&'a [u8], &'a [u8]) {
        // SAFETY: the table is borrowed for `'a`, so the block stays alive and unchanged.
        unsafe { (read_prefixed(self.name_ptr()), read_prefixed(self.value_ptr())) }
    }
}

impl Drop for HashField {
    fn drop(&mut self) {
        // SAFETY: the block was allocated with this layout, and its only owner is being dropped.
        unsafe { dealloc(self.block.as_ptr(), layout_of(self.size())) }
    }
}

impl fmt::Debug for HashField {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Field({}={})", self.name().escape_ascii(), self.value().escape_ascii())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dict::Dict;
    use crate::hash::hash_bytes;
    use crate::testing::Random;
    use aikv_sys::defrag::DefragSelection;

    fn random_bytes(random: &mut Random) -> Vec<u8> {
        let longest = [10, 253, 254, 255, 256, 70_000][random.below(6) as usize];
        vec![random.next() as u8; [longest, random.below(longest + 1)][random.below(2) as usize] as usize]
    }

    #[test]
    fn fields_and_members_match_model() {
        let (mut random, mut defragger) = (Random::from_env(), Defragger::new(DefragSelection::All));
        for _ in 0..if cfg!(miri) { 20 } else { 500 } {
            let (name, mut value, mut expiry) = (random_bytes(&mut random), random_bytes(&mut random), None);
            let mut field = HashField::new(&name, &value, expiry);
            for _ in 0..10 {
                if random.below(2) == 0 {
                    value = random_bytes(&mut random);
                    field.set_value(&value);
                } else {
                    expiry = [None, Some(random.next() as i64)][random.below(2) as usize];
                    field.set_expiry(expiry);
                }
                assert_eq!((field.name(), field.value(), field.expiry()), (&name[..], &value[..], expiry));
                field.defrag(&mut defragger);
                assert_eq!((field.name(), field.value(), field.expiry()), (&name[..], &value[..], expiry));
            }
            assert_eq!(SetMember::new(&name).bytes(), name);
        }
        for len in 0..=80 {
            let bytes: Vec<u8> = (0..len).collect();
            let mut member = SetMember::new(&bytes);
            assert_eq!(member.bytes(), bytes);
            for expiry in [None, Some(1), Some((1 << 48) - 1), Some(0x0102_0304_0506), None] {
                member.set_expire_time(expiry);
                member.defrag(&mut defragger);
                for member in [&member, &member.clone()] {
                    assert_eq!((member.bytes(), member.expire_time()), (&bytes[..], expiry));
                }
            }
        }
    }

    #[test]
    fn members_of_any_length_work_in_dict() {
        let mut members = Dict::<SetMember>::new();
        let bytes = |i: usize| vec![i as u8; i];
        for i in 0..200 {
            members.insert_new(hash_bytes(&bytes(i)), SetMember::new(&bytes(i)));
        }
        for i in 0..200 {
            assert_eq!(members.get(hash_bytes(&bytes(i)), &bytes(i)).unwrap().into_bytes(), bytes(i));
            if i % 2 == 0 {
                assert_eq!(members.remove(hash_bytes(&bytes(i)), &bytes(i)).unwrap().bytes(), bytes(i));
            }
        }
        assert_eq!(members.iter().map(|member| member.bytes().len()).sum::<usize>(), 10_000);
    }

    #[test]
    fn allocation_sizes_match_layout() {
        assert_eq!(SetMember::new(&[1; 16]).allocated_bytes(), 16);
        assert_eq!(SetMember::new(&[1; 17]).allocated_bytes(), 24);
        assert_eq!(SetMember::new(&[1; 23]).allocated_bytes(), 24);
        assert_eq!(HashField::new(&[1; 16], &[2; 13], None).allocated_bytes(), 32);
        assert_eq!(HashField::new(&[1; 16], &[2; 16], Some(5)).allocated_bytes(), 48);
    }

    #[test]
    fn dict_tracks_reallocated_field() {
        let mut fields = Dict::<HashField>::new();
        for i in 0..1000u32 {
            let name = format!("field:{i}");
            fields.insert_new(hash_bytes(name.as_bytes()), HashField::new(name.as_bytes(), b"v", None));
        }
        fields.get_mut(hash_bytes(b"field:7"), b"field:7").unwrap().set_value(b"longer");
        let field = fields.get(hash_bytes(b"field:7"), b"field:7").unwrap();
        assert_eq!(field.into_pair(), (&b"field:7"[..], &b"longer"[..]));
    }
}
