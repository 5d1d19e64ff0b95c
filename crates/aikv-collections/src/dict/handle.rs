//! The trait for elements of a `Dict` ([`DictElement`]) and the guards through which callers access them
//! ([`DictRef`] and [`DictMut`]).

use super::Dict;
use super::segment::{slot_address, slot_window, slot_word};
use crate::hash::hash_bytes;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

/// An owning handle that is the size of a pointer, such as a `Box`. A `Dict` stores the handle in 48 bits.
///
/// # Safety
/// - The type must have the layout of `NonNull<u8>` (`repr(transparent)` around it or around a `Box`), and
///   `into_ptr` and `from_ptr` must not change any bit. `DictRef` and `DictMut` reinterpret the stored
///   address as `&Self`.
/// - The address must be below 2^48, as all user-space addresses on the supported platforms are.
/// - `key` and `hash` must return the same results for as long as the element is in a table.
/// - With `SHARING`, no two elements may have the same address.
pub unsafe trait DictElement: Sized {
    /// Allows [`Dict::share`], which costs each write a branch.
    const SHARING: Option<Sharing<Self>> = None;

    /// The bits of a hash that identify an element in a table. Must include the upper 32.
    const HASH_MASK: u64 = u64::MAX;

    /// Releases ownership of the element and returns its address.
    fn into_ptr(self) -> NonNull<u8>;

    /// Takes ownership back.
    ///
    /// # Safety
    /// `address` must come from `into_ptr` and must have no other owner.
    unsafe fn from_ptr(address: NonNull<u8>) -> Self;

    /// Returns the bytes by which the element is looked up.
    fn key(&self) -> &[u8];

    /// Returns the hash of the key.
    #[inline(always)]
    fn hash(&self) -> u64 {
        hash_bytes(self.key())
    }
}

/// The operations on an element that a table with read views needs.
pub struct Sharing<E> {
    /// Makes a deep copy.
    pub(crate) copy: fn(&E) -> E,
    pub(crate) allocated_bytes: fn(&E) -> usize,
}

/// Reinterprets a reference to an address as a reference to the element's handle.
///
/// # Safety
/// `address` must hold the address of a live `E` that is not modified during the borrow.
#[inline(always)]
pub(super) unsafe fn borrow_element<E: DictElement>(address: &NonNull<u8>) -> &E {
    const { assert!(size_of::<E>() == size_of::<NonNull<u8>>()) };
    // SAFETY: `DictElement` requires an `E` to be bit for bit the address that it was made from.
    unsafe { NonNull::from(address).cast::<E>().as_ref() }
}

/// A shared, copyable reference to an element in a `Dict`. Dereferences to the element.
pub struct DictRef<'a, E: DictElement> {
    address: NonNull<u8>,
    table: PhantomData<&'a E>,
}

impl<E: DictElement> DictRef<'_, E> {
    /// # Safety
    /// `word` must be the slot word of an occupied lane in a `Dict<E>`. The table must stay borrowed for the
    /// guard's lifetime.
    #[inline(always)]
    pub(super) unsafe fn new(word: u64) -> Self {
        DictRef { address: slot_address(word), table: PhantomData }
    }
}

impl<E: DictElement> Clone for DictRef<'_, E> {
    #[inline(always)]
    fn clone(&self) -> Self {
        *self
    }
}

impl<E: DictElement> Copy for DictRef<'_, E> {}

impl<E: DictElement> Deref for DictRef<'_, E> {
    type Target = E;

    #[inline(always)]
    fn deref(&self) -> &E {
        // SAFETY: the element is alive and unchanged as long as the table is borrowed.
        unsafe { borrow_element(&self.address) }
    }
}

/// An exclusive reference to an element in a `Dict`. The element may reallocate itself while it is borrowed,
/// and dropping the guard writes the new address to the table. The key must not change.
///
/// Until then, the table may hold a stale address, so its directory is empty. A guard that is forgotten thus
/// leaks the elements, as a forgotten `vec::Drain` does.
pub struct DictMut<'a, E: DictElement> {
    address: NonNull<u8>,
    table: &'a mut Dict<E>,
}

impl<'a, E: DictElement> DictMut<'a, E> {
    /// Gives up write access.
    #[inline(always)]
    pub fn into_ref(self) -> DictRef<'a, E> {
        DictRef { address: self.address, table: PhantomData }
    }

    /// # Safety
    /// `word` must point to the slot word of an occupied lane in `table`, which must not be partly drained.
    /// No read view may reach the lane or its element.
    #[inline(always)]
    pub(super) unsafe fn new(table: &'a mut Dict<E>, word: NonNull<u64>) -> Self {
        debug_assert_eq!(table.directory.len(), 1 << table.depth());
        table.borrowed_word = word.as_ptr().expose_provenance();
        // SAFETY: a length of 0 is always valid, and the caller guarantees that `word` is live.
        unsafe {
            table.directory.set_len(0);
            DictMut { address: slot_address(word.read()), table }
        }
    }
}

impl<E: DictElement> Deref for DictMut<'_, E> {
    type Target = E;

    #[inline(always)]
    fn deref(&self) -> &E {
        // SAFETY: the element is alive, and this guard is the only reference to it.
        unsafe { borrow_element(&self.address) }
    }
}

impl<E: DictElement> DerefMut for DictMut<'_, E> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut E {
        // SAFETY: the element is alive, and this guard is the only reference to it. `DictElement` requires an
        // `E` to be bit for bit its address, so reallocating the element updates `self.address`.
        unsafe { NonNull::from(&mut self.address).cast::<E>().as_mut() }
    }
}

impl<E: DictElement> Drop for DictMut<'_, E> {
    #[inline(always)]
    fn drop(&mut self) {
        let word = std::ptr::with_exposed_provenance_mut::<u64>(self.table.borrowed_word);
        // SAFETY: this guard borrows the table mutably, so the slot word is alive and not aliased, and the
        // directory still has the words that it had in `new`.
        unsafe {
            if slot_address(*word) != self.address {
                *word = slot_word(self.address, slot_window(*word));
            }
            self.table.directory.set_len(1 << self.table.depth());
        }
    }
}

/// The result of `Dict::get_live`.
pub enum DictLookup<'a, E: DictElement> {
    /// No element has this key.
    Missing,
    /// The element exists and is live.
    Live(DictMut<'a, E>),
    /// `is_dead` returned true for the element, so the element has been removed from the table.
    Dead(E),
}
