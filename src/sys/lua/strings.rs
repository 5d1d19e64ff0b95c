//! Lua's table of strings, in the place of Lua's own `lstring.c`: the linker takes the functions here, by
//! their names, and leaves that file out. Lua 5.1 looks at 32 bytes of a long string at most, so strings that
//! differ elsewhere all had one hash, and a reply of many of them took seconds.
//!
//! There are two hashes. The place in the table here follows from one with a seed, which nobody who chooses
//! strings knows; it is computed anew when the table grows. Tables of scripts use the one that a string
//! carries: Lua's own for short strings, since it decides in which order `pairs` and `cjson` give the fields
//! of a table, and one of all bytes for long ones.

use super::api::hasten;
use super::layout::{Data, Global, STRING, SWEEPING_STRINGS, Text, USERDATA, WHITES, bytes_of, global};
use super::state::{Context, HOOK_INSTRUCTIONS, State};
use std::ffi::{c_char, c_int, c_void};

/// From this length on all of a string decides its hash: Lua's own function would begin to skip bytes.
const LONG_BYTES: usize = 32;
/// Making a string of this length is work of its own, which no instruction shows.
const BIG_BYTES: usize = 4096;
/// A string of so many bytes doubles the weight.
pub(super) const STRING_BYTES: usize = 128 * 1024;
/// Bytes that are copied, hashed and compared in the time of an instruction.
const BYTES_PER_STEP: usize = 64;
/// The table does not shrink below this size: with short scripts it would grow again after each collection.
const BUCKETS_KEPT: c_int = 2048;

unsafe extern "C-unwind" {
    fn luaM_realloc_(l: State, block: *mut c_void, old: usize, new: usize) -> *mut c_void;
    fn luaM_toobig(l: State) -> *mut c_void;
}

/// A hash of all bytes.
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

/// Lua's own hash, of which the order of a table's fields depends.
fn short_hash(text: &[u8]) -> u32 {
    let add = |h: u32, byte: &u8| h ^ (h << 5).wrapping_add(h >> 2).wrapping_add(u32::from(*byte));
    text.iter().rev().fold(text.len() as u32, add)
}

/// The hash that a string carries.
fn carried_hash(text: &[u8]) -> u32 {
    if text.len() < LONG_BYTES { short_hash(text) } else { full_hash(text, 0) as u32 }
}

/// The bucket of a string.
unsafe fn bucket(global: *mut Global, text: &[u8]) -> *mut *mut Text {
    let hash = full_hash(text, (*(*global).context).hash_seed);
    (*global).buckets.add(hash as usize & ((*global).size as usize - 1))
}

/// The string with these bytes; a new one if there is none.
#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn luaS_newlstr(l: State, bytes: *const c_char, len: usize) -> *mut c_void {
    let global = global(l);
    let text = match len {
        0 => &[][..],
        _ => std::slice::from_raw_parts(bytes.cast::<u8>(), len),
    };
    if len >= BIG_BYTES {
        charge(l, (*global).context, len);
    }
    let bucket = bucket(global, text);
    let mut found = *bucket;
    while !found.is_null() {
        if (*found).len == len && bytes_of(found) == text {
            // It may be about to be freed.
            if (*found).marked & ((*global).white ^ WHITES) & WHITES != 0 {
                (*found).marked ^= WHITES;
            }
            return found.cast();
        }
        found = (*found).next;
    }
    add(l, text, bucket)
}

unsafe fn add(l: State, text: &[u8], bucket: *mut *mut Text) -> *mut c_void {
    if text.len() > usize::MAX / 2 {
        luaM_toobig(l);
    }
    let size = size_of::<Text>() + text.len() + 1;
    let new: *mut Text = luaM_realloc_(l, std::ptr::null_mut(), 0, size).cast();
    let global = global(l);
    let (marked, hash) = ((*global).white & WHITES, carried_hash(text));
    new.write(Text { next: *bucket, kind: STRING, marked, reserved: 0, hash, len: text.len() });
    let bytes: *mut u8 = new.add(1).cast();
    std::ptr::copy_nonoverlapping(text.as_ptr(), bytes, text.len());
    bytes.add(text.len()).write(0);
    *bucket = new;
    (*global).used += 1;
    if (*global).used > (*global).size as u32 && (*global).size <= c_int::MAX / 2 {
        luaS_resize(l, (*global).size * 2);
    }
    new.cast()
}

/// Charges for a long string, which may take long in other instructions, too. Only an instruction can be
/// interrupted: the next one is.
#[cold]
unsafe fn charge(l: State, ctx: *mut Context, len: usize) {
    Context::weigh(ctx, len / STRING_BYTES);
    (*ctx).worked = (*ctx).worked.saturating_add(len / BYTES_PER_STEP);
    if (*ctx).worked >= HOOK_INSTRUCTIONS as usize {
        (*ctx).worked = 0;
        hasten(l);
    }
}

/// Gives the table of strings another size, a power of two.
#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn luaS_resize(l: State, size: c_int) {
    if (*global(l)).phase == SWEEPING_STRINGS || size < (*global(l)).size.min(BUCKETS_KEPT) {
        return;
    }
    let bytes = |size: c_int| size as usize * size_of::<*mut Text>();
    let buckets: *mut *mut Text = luaM_realloc_(l, std::ptr::null_mut(), 0, bytes(size)).cast();
    std::ptr::write_bytes(buckets, 0, size as usize);
    let global = global(l);
    let (old, old_size) = ((*global).buckets, (*global).size);
    ((*global).buckets, (*global).size) = (buckets, size);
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

/// New userdata; it stands behind the main coroutine in the list of all objects.
#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn luaS_newudata(l: State, len: usize, env: *mut c_void) -> *mut c_void {
    if len > usize::MAX / 2 {
        luaM_toobig(l);
    }
    let new: *mut Data = luaM_realloc_(l, std::ptr::null_mut(), 0, size_of::<Data>() + len).cast();
    let global = global(l);
    let main = (*global).main;
    let marked = (*global).white & WHITES;
    new.write(Data { next: (*main).next, kind: USERDATA, marked, metatable: std::ptr::null_mut(), env, len });
    (*main).next = new.cast();
    new.cast()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn short_strings_have_the_hash_of_lua() {
        assert_eq!(short_hash(b""), 0);
        // By hand: 1 ^ ((1 << 5) + (1 >> 2) + 97).
        assert_eq!(short_hash(b"a"), 128);
    }

    #[test]
    fn every_byte_of_a_long_string_counts() {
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
