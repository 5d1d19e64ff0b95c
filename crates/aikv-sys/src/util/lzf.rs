//! LZF compression, used for strings in RDB files and for the inner nodes of quicklists.
//!
//! The format is that of Marc Lehmann's LibLZF. A control byte `c` below 32 is followed by `c + 1` literal
//! bytes. Any other control byte starts a back reference. The top three bits of that control byte hold the
//! match length minus 2. If they hold 7, an extra byte follows and is added to the length. The distance minus
//! 1 is a 13-bit number: the low five bits of the control byte, followed by the last byte of the reference.
//!
//! Corrupt input never causes an out-of-bounds access.

/// Maximum number of literal bytes after one control byte.
const MAX_LITERALS: usize = 32;
/// Maximum match length: 2 + 7 + 255.
const MAX_MATCH: usize = 264;
/// Maximum distance of a back reference.
const MAX_DISTANCE: usize = 1 << 13;
/// Minimum match length that is worth a back reference.
const MIN_MATCH: usize = 4;
/// Each time this many bytes pass without a match, the search stride grows by one.
const SKIP_TRIGGER: usize = 64;
/// Maximum expansion ratio: a 3-byte back reference produces at most 264 bytes.
pub const MAX_EXPANSION: usize = MAX_MATCH / 3;

/// Compresses `input`. Returns `None` if the result would exceed `max` bytes.
pub fn compress(input: &[u8], max: usize) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(max.min(input.len()));
    Compressor::default().compress(input, max, &mut out).then_some(out)
}

/// Base-2 logarithm of the maximum number of hash table entries.
const MAX_HASH_BITS: u32 = 14;

/// A reusable compressor. The hash table is not cleared between inputs. Instead, the stored positions keep
/// increasing from one input to the next, so an entry below `base` belongs to an earlier input.
pub struct Compressor {
    /// Maps the hash of four bytes to `base` plus the offset where they last occurred.
    seen: Box<[u32]>,
    base: u32,
}

impl Default for Compressor {
    fn default() -> Self {
        Compressor { seen: Box::default(), base: 1 }
    }
}

impl Compressor {
    /// Compresses `input` into `out`, replacing its contents. Returns false if the result would exceed `max`
    /// bytes; `out` is then unspecified.
    pub fn compress(&mut self, input: &[u8], max: usize, out: &mut Vec<u8>) -> bool {
        let Ok(len) = u32::try_from(input.len()) else { return false };
        let bits = (u32::BITS - len.leading_zeros()).clamp(8, MAX_HASH_BITS);
        self.prepare_table(1 << bits, len);
        let base = self.base;
        let seen = &mut self.seen[..1 << bits];
        // Make the buffer longer than the input. Each literal run needs a control byte, and fixed-size copies
        // may write past the end of the data.
        out.resize(input.len() + input.len() / MAX_LITERALS + 2 * MAX_LITERALS, 0);
        let (mut at, mut literals, mut to) = (0, 0, 0);
        while let Some(word) = word_at(input, at) {
            let slot = (word.wrapping_mul(0x9e37_79b1) >> (32 - bits)) as usize;
            let before = std::mem::replace(&mut seen[slot], base + at as u32);
            // For an entry from an earlier input, the subtraction wraps around, so `start` is clamped to
            // `at`. That value means "no candidate". The `if` below combines its three conditions into one
            // branch, because each condition is hard to predict.
            let start = (before.wrapping_sub(base) as usize).min(at);
            let is_same = word_at(input, start) == Some(word);
            if !(is_same & (start < at) & (at - start <= MAX_DISTANCE)) {
                at += 1 + (at - literals) / SKIP_TRIGGER;
                continue;
            }
            let length = match_length(input, start, at);
            to = put_literals(out, to, input, literals..at);
            to = put_match(out, to, at - start, length);
            at += length;
            literals = at;
            if to > max {
                break;
            }
        }
        to = put_literals(out, to, input, literals..input.len());
        out.truncate(to);
        self.base += len;
        to <= max
    }

    /// Prepares the hash table for an input of `len` bytes. Grows the table to at least `slots` entries, and
    /// resets the table if `base + len` would overflow.
    fn prepare_table(&mut self, slots: usize, len: u32) {
        if self.seen.len() < slots {
            self.seen = vec![0; slots].into_boxed_slice();
            self.base = 1;
        }
        if self.base.checked_add(len).is_none() {
            self.seen.fill(0);
            self.base = 1;
        }
    }
}

/// Loads four bytes at an offset, or returns `None` near the end of the input.
#[inline(always)]
fn word_at(input: &[u8], at: usize) -> Option<u32> {
    let four = input.get(at..)?.first_chunk()?;
    Some(u32::from_le_bytes(*four))
}

/// Returns the length of the match between two offsets whose first four bytes are known to be equal.
#[inline]
fn match_length(input: &[u8], start: usize, at: usize) -> usize {
    let longest = MAX_MATCH.min(input.len() - at);
    let eight = |at: usize| input[at..].first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
    let mut length = MIN_MATCH;
    while let (Some(old), Some(new)) = (eight(start + length), eight(at + length)) {
        let differing: u64 = old ^ new;
        if differing != 0 {
            return longest.min(length + differing.trailing_zeros() as usize / 8);
        }
        length += 8;
        if length >= longest {
            return longest;
        }
    }
    while length < longest && input[start + length] == input[at + length] {
        length += 1;
    }
    length
}

/// Writes a range of the input as literal runs. Returns the new output offset.
#[inline]
fn put_literals(out: &mut [u8], mut to: usize, input: &[u8], part: std::ops::Range<usize>) -> usize {
    let mut from = part.start;
    while from < part.end {
        let count = MAX_LITERALS.min(part.end - from);
        out[to] = count as u8 - 1;
        match input[from..].first_chunk::<CHUNK>() {
            Some(chunk) if count <= CHUNK => out[to + 1..to + 1 + CHUNK].copy_from_slice(chunk),
            _ => out[to + 1..to + 1 + count].copy_from_slice(&input[from..from + count]),
        }
        to += 1 + count;
        from += count;
    }
    to
}

#[inline]
fn put_match(out: &mut [u8], to: usize, distance: usize, length: usize) -> usize {
    let (far, short) = (distance - 1, length - 2);
    let control = (short.min(7) << 5 | far >> 8) as u8;
    if short < 7 {
        out[to..to + 2].copy_from_slice(&[control, far as u8]);
        return to + 2;
    }
    out[to..to + 3].copy_from_slice(&[control, (short - 7) as u8, far as u8]);
    to + 3
}

/// Decompresses to exactly `len` bytes, which replace the contents of `out`. Returns `None` if the input is
/// corrupt or decompresses to a different length.
pub fn decompress_into(input: &[u8], len: usize, out: &mut Vec<u8>) -> Option<()> {
    if len > input.len().saturating_mul(MAX_EXPANSION) {
        out.clear();
        return None;
    }
    // The old contents are overwritten, so the buffer need not be cleared.
    out.resize(len + SLACK, 0);
    let mut unpacked = 0;
    let done = unpack(input, input.len(), out, &mut unpacked).filter(|_| unpacked == len).map(drop);
    out.truncate(if done.is_some() { len } else { 0 });
    done
}

/// Writable padding after the output. It allows fixed-size copies, which are faster than exact ones.
pub const SLACK: usize = MAX_LITERALS;
/// The size of the fixed-size copies, in bytes.
const CHUNK: usize = 16;

/// The longest item of compressed data, which is a run of literals with its control byte.
pub const MAX_ITEM_BYTES: usize = 1 + MAX_LITERALS;

/// Decompresses the items that start before `end` in `input`, and returns the offset after them. `out` has
/// [`SLACK`] bytes of padding, and its first `unpacked` bytes are the output of earlier calls. Returns `None`
/// if the input is corrupt, or `out` is too short.
#[inline]
pub fn unpack(input: &[u8], end: usize, out: &mut [u8], unpacked: &mut usize) -> Option<usize> {
    let (len, starts) = (out.len() - SLACK, &input[..end]);
    let (mut from, mut to) = (0, *unpacked);
    while let Some(control) = starts.get(from) {
        let control = usize::from(*control);
        from += 1;
        if control < MAX_LITERALS {
            let count = control + 1;
            if count > len - to {
                return None;
            }
            match input[from..].first_chunk::<MAX_LITERALS>() {
                Some(chunk) => out[to..to + MAX_LITERALS].copy_from_slice(chunk),
                None => out[to..to + count].copy_from_slice(input.get(from..from + count)?),
            }
            from += count;
            to += count;
        } else {
            let mut length = (control >> 5) + 2;
            if control >> 5 == 7 {
                length += usize::from(*input.get(from)?);
                from += 1;
            }
            let distance = ((control & 0x1f) << 8 | usize::from(*input.get(from)?)) + 1;
            from += 1;
            if length > len - to {
                return None;
            }
            copy_match(out, to, to.checked_sub(distance)?, length);
            to += length;
        }
    }
    *unpacked = to;
    Some(from)
}

/// Copies `length` bytes from `start` to `to`. If the ranges overlap, the bytes in `start..to` are repeated
/// as a pattern.
#[inline]
fn copy_match(out: &mut [u8], to: usize, start: usize, length: usize) {
    let (mut at, mut distance) = (to, to - start);
    while at < to + length {
        let chunk: [u8; CHUNK] =
            *out[at - distance..].first_chunk().expect("the output buffer has slack at the end");
        out[at..at + CHUNK].copy_from_slice(&chunk);
        // A pattern with period `d` also has period `2d`, so double the distance until it covers a full
        // chunk.
        at += distance.min(CHUNK);
        distance *= 1 + usize::from(distance < CHUNK);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::rng::Rng;

    fn decompress(input: &[u8], len: usize) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        decompress_into(input, len, &mut out).map(|()| out)
    }

    #[test]
    fn round_trips() {
        let mut rng = Rng::from_seed(5);
        for round in 0..2_000 {
            let alphabet_size = 1 + rng.below(20);
            let len = rng.below(if round % 50 == 0 { 40_000 } else { 400 });
            let text: Vec<u8> = (0..len).map(|_| rng.below(alphabet_size) as u8).collect();
            let packed = compress(&text, text.len() * 2 + 16).unwrap();
            assert_eq!(decompress(&packed, text.len()), Some(text.clone()), "round {round}");
            assert_eq!(decompress(&packed, text.len() + 1), None);
        }
        let (mut compressor, mut out) = (Compressor::default(), Vec::new());
        for round in 0..500 {
            let len = rng.below(if round % 50 == 0 { 40_000 } else { 100 });
            let text: Vec<u8> = (0..len).map(|_| rng.below(3) as u8).collect();
            let fits = compressor.compress(&text, text.len() / 2, &mut out);
            assert!(!fits || decompress(&out, text.len()) == Some(text), "round {round}");
            compressor.base = if round == 250 { u32::MAX - 50 } else { compressor.base };
        }
        assert_eq!(compress(b"abcdefgh", 7), None);
        assert!(compress(&[7; 4096], 4000).unwrap().len() < 100);
    }

    #[test]
    fn decompresses_redis_output() {
        // Taken from the DUMP payload that Redis 7.0 produces for a string of 40 `a` characters.
        let packed = [0x01, 0x61, 0x61, 0xe0, 0x1b, 0x00, 0x01, 0x61, 0x61];
        assert_eq!(decompress(&packed, 40), Some(vec![b'a'; 40]));
    }

    #[test]
    fn corrupt_input_is_rejected() {
        let mut rng = Rng::from_seed(6);
        for _ in 0..20_000 {
            let mut bytes = vec![0; rng.below(40) as usize];
            rng.fill(&mut bytes);
            let _ = decompress(&bytes, rng.below(300) as usize);
        }
        assert_eq!(decompress(&[0x20, 0x00], 3), None);
        assert_eq!(decompress(&[], usize::MAX), None);
        assert_eq!(decompress(&[], 0), Some(vec![]));
    }
}
