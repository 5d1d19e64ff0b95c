//! A replacement for Lua's string interning (`lstring.c`). The functions here take the symbol names of the
//! originals, which `lua_user.h` renames. The replacement is needed because Lua 5.1 hashes at most 32
//! bytes of a long string. Strings that differ only in the other bytes all collide. With the original code, a
//! reply with many such strings took seconds to convert.
//!
//! Two hashes are used. A secretly seeded hash selects the bucket in the string table, and is recomputed when
//! that table is resized. A second hash is stored in the string and used by Lua tables. For short strings,
//! the stored hash is Lua's original hash, so that `pairs` and `cjson` visit fields in the same order as in
//! Redis. For long strings, the stored hash covers all bytes.

use crate::layout::{
    GlobalState, STRING, SWEEPING_STRINGS, TString, USERDATA, Udata, WHITES, bytes_of, global,
};
use crate::lib_redis::request_interrupt;
use crate::state::{HOOK_INSTRUCTIONS, LuaState, VmContext};
use std::ffi::{c_char, c_int, c_void};

/// The length at which Lua's original hash starts to skip bytes.
const LONG_BYTES: usize = 32;
/// Creating a string of at least this length counts as extra work toward the next interrupt, because the
/// instruction count does not reflect the cost.
const BIG_BYTES: usize = 4096;
/// A long string raises `VmContext::weight` to the string's length divided by this number. The higher the
/// weight, the more often the script is interrupted.
pub(super) const STRING_WEIGHT_BYTES: usize = 128 * 1024;
/// Number of bytes that can be copied, hashed and compared in the time of one instruction.
const BYTES_PER_STEP: usize = 64;
/// The string table never shrinks below this number of buckets. Otherwise even short scripts would have to
/// grow the table again after every garbage collection.
const BUCKETS_MIN: c_int = 2048;

unsafe extern "C-unwind" {
    fn luaM_realloc_(l: LuaState, block: *mut c_void, old: usize, new: usize) -> *mut c_void;
    fn luaM_toobig(l: LuaState) -> *mut c_void;
}

/// Hashes all bytes of `text`.
fn full_hash(text: &[u8], seed: u64) -> u64 {
    const FACTOR: u64 = 0x9fb2_1c65_1e98_df25;
    let fold = |a: u64, b: u64| {
        let product = u128::from(a) * u128::from(b);
        product as u64 ^ (product >> 64) as u64
    };
    let mut hash = seed ^ text.len() as u64;
    // The last word may overlap the one before it.
    let last = match text {
        [.., a, b, c, d, e, f, g, h] => {
            for word in text[..text.len() - 1].as_chunks::<8>().0 {
                hash = fold(hash ^ u64::from_le_bytes(*word), FACTOR);
            }
            u64::from_le_bytes([*a, *b, *c, *d, *e, *f, *g, *h])
        }
        [a, b, c, d, ..] => {
            let end = text.len() - 4;
            let [e, f, g, h] = [text[end], text[end + 1], text[end + 2], text[end + 3]];
            u64::from_le_bytes([*a, *b, *c, *d, e, f, g, h])
        }
        [first, .., last] => u64::from_le_bytes([*first, text[text.len() / 2], *last, 0, 0, 0, 0, 0]),
        [only] => u64::from(*only),
        [] => 0,
    };
    fold(hash ^ last, FACTOR ^ seed)
}

/// Lua's original hash, which determines the iteration order of table fields.
fn short_hash(text: &[u8]) -> u32 {
    let add = |h: u32, byte: &u8| h ^ (h << 5).wrapping_add(h >> 2).wrapping_add(u32::from(*byte));
    text.iter().rev().fold(text.len() as u32, add)
}

/// Returns the hash stored in the string header and used by Lua tables.
fn stored_hash(text: &[u8]) -> u32 {
    if text.len() < LONG_BYTES { short_hash(text) } else { full_hash(text, 0) as u32 }
}

/// Returns the string table bucket for `text`.
///
/// # Safety
/// `global` must be live, and its string table must be allocated.
unsafe fn bucket(global: *mut GlobalState, text: &[u8]) -> *mut *mut TString {
    // SAFETY: the context outlives the state. `size` is a power of two, so the index is within the table.
    unsafe {
        let hash = full_hash(text, (*(*global).context).hash_seed);
        (*global).buckets.add(hash as usize & ((*global).size as usize - 1))
    }
}

/// Returns the interned string with these bytes, creating it if necessary.
///
/// # Safety
/// Only Lua calls this, with a live state and `len` readable bytes.
#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn luaS_newlstr(l: LuaState, bytes: *const c_char, len: usize) -> *mut c_void {
    let text = match len {
        0 => &[][..],
        // SAFETY: the caller passes `len` readable bytes.
        _ => unsafe { std::slice::from_raw_parts(bytes.cast::<u8>(), len) },
    };
    // SAFETY: the state is live. A bucket links strings that have not been freed, because the collector
    // unlinks a string first, and does not run during this call.
    unsafe {
        let global = global(l);
        if len >= BIG_BYTES {
            charge_long_string(l, (*global).context, len);
        }
        let bucket = bucket(global, text);
        let mut found = *bucket;
        while !found.is_null() {
            if (*found).len == len && bytes_of(found) == text {
                // Resurrect the string if it is dead but not yet swept.
                if (*found).marked & ((*global).white ^ WHITES) & WHITES != 0 {
                    (*found).marked ^= WHITES;
                }
                return found.cast();
            }
            found = (*found).next;
        }
        insert(l, text, bucket)
    }
}

/// # Safety
/// `l` must be live, and `bucket` must be the result of [`bucket`] for `text`.
unsafe fn insert(l: LuaState, text: &[u8], bucket: *mut *mut TString) -> *mut c_void {
    if text.len() > usize::MAX / 2 {
        // SAFETY: the state is live, and the error skips no destructor.
        unsafe { luaM_toobig(l) };
    }
    let size = size_of::<TString>() + text.len() + 1;
    // SAFETY: the allocation succeeds or raises an error, which skips no destructor. The block has room for
    // the header, the bytes and a NUL.
    let new = unsafe {
        let new: *mut TString = luaM_realloc_(l, std::ptr::null_mut(), 0, size).cast();
        let (marked, hash) = ((*global(l)).white & WHITES, stored_hash(text));
        new.write(TString { next: *bucket, kind: STRING, marked, reserved: 0, hash, len: text.len() });
        let bytes: *mut u8 = new.add(1).cast();
        std::ptr::copy_nonoverlapping(text.as_ptr(), bytes, text.len());
        bytes.add(text.len()).write(0);
        new
    };
    // SAFETY: an allocation in Lua 5.1 does not collect, so the table has not moved since `bucket` was found.
    unsafe {
        let global = global(l);
        *bucket = new;
        (*global).used += 1;
        if (*global).used > (*global).size as u32 && (*global).size <= c_int::MAX / 2 {
            luaS_resize(l, (*global).size * 2);
        }
    }
    new.cast()
}

/// Counts the creation of a long string as work toward the next interrupt. Also raises `VmContext::weight`,
/// because later instructions may scan the string. The script cannot yield here. If an interrupt is due, it
/// happens at the next instruction instead.
///
/// # Safety
/// `l` must be live, and `ctx` must be its context.
#[cold]
unsafe fn charge_long_string(l: LuaState, ctx: *mut VmContext, len: usize) {
    // SAFETY: the context outlives the state, and these accesses create no reference to it.
    unsafe {
        VmContext::raise_weight(ctx, len / STRING_WEIGHT_BYTES);
        (*ctx).charged_steps = (*ctx).charged_steps.saturating_add(len / BYTES_PER_STEP);
        if (*ctx).charged_steps >= HOOK_INSTRUCTIONS as usize {
            VmContext::count_charged_steps(ctx);
            request_interrupt(l);
        }
    }
}

/// Resizes the string table.
///
/// # Safety
/// `l` must be live, and `size` must be a power of two.
#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn luaS_resize(l: LuaState, size: c_int) {
    // SAFETY: the state is live.
    let global = unsafe { global(l) };
    // SAFETY: as above.
    let (phase, old, old_size) = unsafe { ((*global).phase, (*global).buckets, (*global).size) };
    if phase == SWEEPING_STRINGS || size < old_size.min(BUCKETS_MIN) {
        return;
    }
    let bytes = |size: c_int| size as usize * size_of::<*mut TString>();
    // SAFETY: the allocation succeeds, or raises an error before anything has changed.
    unsafe {
        let buckets: *mut *mut TString = luaM_realloc_(l, std::ptr::null_mut(), 0, bytes(size)).cast();
        std::ptr::write_bytes(buckets, 0, size as usize);
        (*global).buckets = buckets;
        (*global).size = size;
    }
    // SAFETY: the old table has `old_size` buckets of live strings, and is freed after all have moved.
    unsafe {
        for i in 0..old_size as usize {
            let mut text = *old.add(i);
            while !text.is_null() {
                let next = (*text).next;
                let bucket = bucket(global, bytes_of(text));
                (*text).next = *bucket;
                *bucket = text;
                text = next;
            }
        }
        luaM_realloc_(l, old.cast(), bytes(old_size), 0);
    }
}

/// Allocates a userdata object and links it after the main thread in the collector's object list, as Lua
/// does.
///
/// # Safety
/// Only Lua calls this, with a live state and environment table.
#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn luaS_newudata(l: LuaState, len: usize, env: *mut c_void) -> *mut c_void {
    // SAFETY: the state is live, and an error skips no destructor. The block has room for the header.
    unsafe {
        if len > usize::MAX / 2 {
            luaM_toobig(l);
        }
        let new: *mut Udata = luaM_realloc_(l, std::ptr::null_mut(), 0, size_of::<Udata>() + len).cast();
        let global = global(l);
        let (main, marked) = ((*global).main, (*global).white & WHITES);
        new.write(Udata {
            next: (*main).next,
            kind: USERDATA,
            marked,
            metatable: std::ptr::null_mut(),
            env,
            len,
        });
        (*main).next = new.cast();
        new.cast()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn short_string_hash_matches_lua() {
        assert_eq!(short_hash(b""), 0);
        // Computed by hand: 1 ^ ((1 << 5) + (1 >> 2) + 97).
        assert_eq!(short_hash(b"a"), 128);
    }

    #[test]
    fn long_string_hash_depends_on_every_byte() {
        let text = [b'x'; 1000];
        let of_changed = |i: usize| {
            let mut changed = text;
            changed[i] = b'y';
            full_hash(&changed, 7) as u32
        };
        let hashes: HashSet<u32> = (0..text.len()).map(of_changed).collect();
        assert_eq!(hashes.len(), text.len());
        assert_ne!(full_hash(&text, 7), full_hash(&text, 8));
        assert_ne!(full_hash(&text, 7), full_hash(&text[1..], 7));
    }
}
