//! HyperLogLog cardinality estimation in at most 12 KiB. A HyperLogLog is an ordinary string with the same
//! layout as in Redis, so `GET`, `SET` and `DUMP` work on it. The functions here operate on those bytes.
//!
//! - A 16-byte header: `HYLL`, the encoding (0 dense, 1 sparse), 3 unused bytes, and the cached estimate
//!   (little-endian `u64`, whose top bit marks it as stale).
//! - 16384 registers. The dense encoding uses 6 bits each, starting at the lowest bit of the first byte. The
//!   sparse encoding stores runs of equal registers; see [`SparseRun`].
//! - The low 14 bits of an element's hash (MurmurHash64A, seed 0xadc83b19) select a register. The element's
//!   *rank* is the position of the lowest set bit in the other 50 bits, counted from 1. Each register keeps
//!   the highest rank among the elements that selected it.
//! - The estimator is from Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017).

use super::murmur::murmur64a;
use aikv_sys::simd::vectorized;

/// Number of registers.
pub const REGISTERS: usize = 1 << INDEX_BITS;
/// Number of hash bits that select a register.
const INDEX_BITS: u32 = 14;
/// Number of hash bits that determine the rank.
const RANK_BITS: u32 = 64 - INDEX_BITS;
/// Width of a dense register.
const REGISTER_BITS: usize = 6;
const REGISTER_MAX: u8 = (1 << REGISTER_BITS) - 1;

const MAGIC: &[u8; 4] = b"HYLL";
/// Size of the header, which contains the cached estimate.
pub const HEADER_BYTES: usize = 16;
/// Offset of the header byte that holds the stale-cache flag.
const STALE_BYTE: usize = 15;
const STALE: u8 = 0x80;
const ENCODING_BYTE: usize = 4;
/// Total size of a dense HyperLogLog.
pub const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * REGISTER_BITS / 8;

/// The dense encoding stores this many registers in each group of three bytes.
const GROUP_REGISTERS: usize = 4;
const GROUPS: usize = REGISTERS / GROUP_REGISTERS;

/// The union of several HyperLogLogs, with one byte per register. Row `i` holds register `i` of each group,
/// which is the layout in which the compiler vectorizes packing and unpacking.
#[derive(Debug, PartialEq, Eq)]
pub struct Registers([[u8; GROUPS]; GROUP_REGISTERS]);

/// The representation of a HyperLogLog's registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HllEncoding {
    /// Six bits per register.
    Dense,
    /// Run-length encoded.
    Sparse,
}

/// The error for a malformed sparse HyperLogLog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CorruptHll;

/// Returns the encoding, or `None` if the header or length shows that the string is not a HyperLogLog.
pub fn encoding(bytes: &[u8]) -> Option<HllEncoding> {
    if bytes.len() < HEADER_BYTES || !bytes.starts_with(MAGIC) {
        return None;
    }
    match bytes[ENCODING_BYTE] {
        0 => (bytes.len() == DENSE_BYTES).then_some(HllEncoding::Dense),
        1 => Some(HllEncoding::Sparse),
        _ => None,
    }
}

/// Returns an empty HyperLogLog in the sparse encoding.
pub fn empty() -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES];
    bytes[..MAGIC.len()].copy_from_slice(MAGIC);
    bytes[ENCODING_BYTE] = 1;
    bytes.extend(SparseRun::Zeros(REGISTERS).encode().0.to_le_bytes());
    bytes
}

/// Returns the cached estimate, or `None` if it is stale.
pub fn cached(bytes: &[u8]) -> Option<u64> {
    let cached_bytes = bytes[8..HEADER_BYTES].try_into().expect("the cached estimate is 8 bytes");
    (bytes[STALE_BYTE] & STALE == 0).then_some(u64::from_le_bytes(cached_bytes))
}

/// Stores the cached estimate.
pub fn set_cached(bytes: &mut [u8], estimate: u64) {
    bytes[8..HEADER_BYTES].copy_from_slice(&estimate.to_le_bytes());
}

/// Marks the cached estimate as stale.
pub fn invalidate(bytes: &mut [u8]) {
    bytes[STALE_BYTE] |= STALE;
}

/// Returns the register index and the rank of an element. Redis: `hllPatLen`.
pub fn index_and_rank(element: &[u8]) -> (usize, u8) {
    let hash = murmur64a(element, 0xadc8_3b19);
    let index = hash as usize & (REGISTERS - 1);
    // The sentinel bit caps the rank if all remaining bits are zero.
    let rest = hash >> INDEX_BITS | 1 << RANK_BITS;
    (index, rest.trailing_zeros() as u8 + 1)
}

// ---- dense ----

/// Reads a 6-bit register of a dense HyperLogLog.
pub fn dense_register(bytes: &[u8], index: usize) -> u8 {
    let (at, shift) = dense_position(index);
    let high = bytes.get(at + 1).copied().unwrap_or(0);
    (u16::from_le_bytes([bytes[at], high]) >> shift) as u8 & REGISTER_MAX
}

/// Overwrites a register of a dense HyperLogLog. `value` must fit in 6 bits.
pub fn set_dense_register(bytes: &mut [u8], index: usize, value: u8) {
    let (at, shift) = dense_position(index);
    let (mask, new) = (u16::from(REGISTER_MAX) << shift, u16::from(value) << shift);
    let high = bytes.get(at + 1).copied().unwrap_or(0);
    let pair = (u16::from_le_bytes([bytes[at], high]) & !mask) | new;
    let [low, high] = pair.to_le_bytes();
    bytes[at] = low;
    if let Some(second) = bytes.get_mut(at + 1) {
        *second = high;
    }
}

/// Returns the byte offset and bit shift of a dense register.
fn dense_position(index: usize) -> (usize, usize) {
    let bit = index * REGISTER_BITS;
    (HEADER_BYTES + bit / 8, bit % 8)
}

/// Raises a dense register to `value`. Returns true if the register changed.
pub fn raise_dense(bytes: &mut [u8], index: usize, value: u8) -> bool {
    let higher = dense_register(bytes, index) < value;
    if higher {
        set_dense_register(bytes, index, value);
    }
    higher
}

// ---- sparse ----

/// A run of equal registers in the sparse encoding:
///
/// - `00llllll` (ZERO): up to 64 zeros.
/// - `01llllll llllllll` (XZERO): up to 16384 zeros.
/// - `1vvvvvll` (VAL): up to 4 registers with a value of up to 32.
///
/// Lengths and values are stored minus one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SparseRun {
    /// A number of zero registers, written as ZERO or XZERO, whichever is shorter.
    Zeros(usize),
    /// A value and the number of registers that hold it.
    Repeated(u8, usize),
}

const SHORT_ZEROS_MAX: usize = 64;
const RUN_MAX: usize = 4;
const SPARSE_VALUE_MAX: u8 = 32;
/// Number of runs checked for merging after an update. The check starts at the run before the updated one.
const MERGE_WINDOW: usize = 5;

impl SparseRun {
    #[inline]
    fn len(self) -> usize {
        match self {
            SparseRun::Zeros(len) | SparseRun::Repeated(_, len) => len,
        }
    }

    /// Returns the bytes in little-endian order, and their number.
    #[inline]
    fn encode(self) -> (u16, usize) {
        match self {
            SparseRun::Zeros(0) | SparseRun::Repeated(_, 0) => (0, 0),
            SparseRun::Zeros(len @ ..=SHORT_ZEROS_MAX) => ((len - 1) as u16, 1),
            SparseRun::Zeros(len) => (((len - 1) as u16 | 0x4000).swap_bytes(), 2),
            SparseRun::Repeated(value, len) => (u16::from(0x80 | (value - 1) << 2) | (len - 1) as u16, 1),
        }
    }

    /// Decodes the run at offset `at` and returns it with its size. If the string ends after the first byte
    /// of an XZERO run, the second byte is taken to be 0. Redis gets the same result, because it reads the
    /// NUL terminator of the string.
    #[inline]
    fn read(bytes: &[u8], at: usize) -> (SparseRun, usize) {
        let first = bytes[at];
        match first >> 6 {
            0 => (SparseRun::Zeros(usize::from(first) + 1), 1),
            1 => {
                let second = bytes.get(at + 1).copied().unwrap_or(0);
                (SparseRun::Zeros((usize::from(first & 0x3f) << 8 | usize::from(second)) + 1), 2)
            }
            _ => (SparseRun::Repeated((first >> 2 & 0x1f) + 1, usize::from(first & 3) + 1), 1),
        }
    }
}

/// Iterates over the runs of a sparse HyperLogLog. The flag is true for XZERO runs, which `PFDEBUG DECODE`
/// prints differently.
pub fn runs(bytes: &[u8]) -> impl Iterator<Item = (SparseRun, bool)> {
    let mut at = HEADER_BYTES;
    std::iter::from_fn(move || {
        let (run, size) = (at < bytes.len()).then(|| SparseRun::read(bytes, at))?;
        at += size;
        Some((run, size == 2))
    })
}

/// Converts a sparse HyperLogLog to the dense encoding. Does nothing if it is already dense.
///
/// # Errors
/// Fails if the sparse encoding does not cover exactly all registers.
pub fn make_dense(bytes: &mut Vec<u8>) -> Result<(), CorruptHll> {
    if encoding(bytes) == Some(HllEncoding::Dense) {
        return Ok(());
    }
    let mut dense = vec![0; DENSE_BYTES];
    dense[..HEADER_BYTES].copy_from_slice(&bytes[..HEADER_BYTES]);
    dense[ENCODING_BYTE] = 0;
    for_each_sparse_register(bytes, |index, value| set_dense_register(&mut dense, index, value))?;
    *bytes = dense;
    Ok(())
}

/// Calls `each` with the index and value of every nonzero register of a sparse HyperLogLog.
fn for_each_sparse_register(bytes: &[u8], mut each: impl FnMut(usize, u8)) -> Result<(), CorruptHll> {
    let mut index = 0;
    for (run, _) in runs(bytes) {
        let end = index + run.len();
        if let SparseRun::Repeated(value, _) = run {
            if end > REGISTERS {
                return Err(CorruptHll);
            }
            each(index, value);
            // Few runs have more than one register.
            for index in index + 1..end {
                each(index, value);
            }
        }
        index = end;
    }
    if index == REGISTERS { Ok(()) } else { Err(CorruptHll) }
}

/// Raises a register to `value` and returns true if it changed. A sparse HyperLogLog becomes dense if it
/// would exceed `sparse_max` bytes or cannot represent `value`.
///
/// # Errors
/// Fails if the sparse encoding is found to be corrupt.
pub fn raise(bytes: &mut Vec<u8>, sparse_max: usize, index: usize, value: u8) -> Result<bool, CorruptHll> {
    raise_from(bytes, &mut RunCursor::default(), sparse_max, index, value)
}

/// Like [`raise`], but searches from `cursor`, and moves it to where a search for a higher index can start.
fn raise_from(
    bytes: &mut Vec<u8>,
    cursor: &mut RunCursor,
    sparse_max: usize,
    index: usize,
    value: u8,
) -> Result<bool, CorruptHll> {
    if encoding(bytes) == Some(HllEncoding::Dense) {
        return Ok(raise_dense(bytes, index, value));
    }
    if value <= SPARSE_VALUE_MAX {
        match raise_sparse(bytes, cursor, sparse_max, index, value)? {
            SparseUpdate::Unchanged => return Ok(false),
            SparseUpdate::Updated => return Ok(true),
            SparseUpdate::TooLarge => {}
        }
    }
    make_dense(bytes)?;
    Ok(raise_dense(bytes, index, value))
}

/// The result of raising a sparse register.
enum SparseUpdate {
    /// The register already had at least this value.
    Unchanged,
    Updated,
    /// The update would exceed the size limit of the sparse encoding.
    TooLarge,
}

/// The position of a run in the sparse encoding.
#[derive(Clone, Copy)]
struct RunCursor {
    at: usize,
    /// The index of the run's first register.
    first: usize,
    /// The offset of the previous run, or `at` for the first run.
    previous_at: usize,
}

impl Default for RunCursor {
    fn default() -> RunCursor {
        RunCursor { at: HEADER_BYTES, first: 0, previous_at: HEADER_BYTES }
    }
}

impl RunCursor {
    /// Returns the position of the run that contains a register. Moves `self` to an earlier run, whose
    /// position survives a change of that register.
    fn seek(&mut self, bytes: &[u8], index: usize) -> Result<RunCursor, CorruptHll> {
        let (mut here, mut earlier) = (self.skip_words(bytes, index), RunCursor::default());
        while here.at < bytes.len() {
            let (run, size) = SparseRun::read(bytes, here.at);
            if index < here.first + run.len() {
                *self = earlier;
                return Ok(here);
            }
            earlier = here;
            here = RunCursor { at: here.at + size, first: here.first + run.len(), previous_at: here.at };
        }
        Err(CorruptHll)
    }

    /// Moves toward a register by eight bytes at a time. Stays one word behind, so that the caller still
    /// passes several runs, which corrects `previous_at`.
    fn skip_words(self, bytes: &[u8], index: usize) -> RunCursor {
        let (mut at, mut first, mut is_split) = (self.at, self.first, false);
        let mut behind = (at, first, is_split);
        while let Some(word) = bytes.get(at..).and_then(<[u8]>::first_chunk)
            && let Some((count, ends_split)) = count_registers(u64::from_le_bytes(*word), is_split)
            && first + count <= index
        {
            behind = (at, first, is_split);
            (at, first, is_split) = (at + word.len(), first + count, ends_split);
        }
        match behind {
            (at, first, true) => RunCursor { at: at + 1, first: first + usize::from(bytes[at]), ..self },
            (at, first, false) => RunCursor { at, first, ..self },
        }
    }
}

/// Adds up the run lengths in eight bytes of the sparse encoding, without a branch for each run. `is_split`
/// and the second result are true if the word starts or ends, respectively, between the two bytes of an XZERO
/// run. Returns `None` for some adjacent XZERO runs, which no server writes.
#[inline]
fn count_registers(word: u64, is_split: bool) -> Option<(usize, bool)> {
    const ONES: u64 = 0x0101_0101_0101_0101;
    const EVEN_BYTES: u64 = 0x00ff_00ff_00ff_00ff;
    // Each of these masks has the lowest bit set in the bytes that it selects.
    let like_xzero = word >> 6 & !(word >> 7) & ONES;
    let xzero_high = like_xzero & !(like_xzero << 8 | u64::from(is_split));
    let xzero_low = xzero_high << 8 | u64::from(is_split);
    let values = word >> 7 & ONES & !xzero_low;
    // Each run gets back the 1 that its stored length omits.
    let low = (word & !(values * 0xfc) & !(xzero_high * 0xff)) + (ONES ^ xzero_low);
    let low_sum = ((low & EVEN_BYTES) + (low >> 8 & EVEN_BYTES)).wrapping_mul(ONES & EVEN_BYTES) >> 48;
    let high_sum = (word & (xzero_high * 0x3f)).wrapping_mul(ONES) >> 56;
    let is_decoded = like_xzero & !(xzero_high | xzero_low) == 0;
    is_decoded.then_some((((high_sum << 8) + low_sum) as usize, xzero_high >> 56 == 1))
}

fn raise_sparse(
    bytes: &mut Vec<u8>,
    cursor: &mut RunCursor,
    max: usize,
    index: usize,
    value: u8,
) -> Result<SparseUpdate, CorruptHll> {
    let RunCursor { at, first, previous_at } = cursor.seek(bytes, index)?;
    let (run, size) = SparseRun::read(bytes, at);
    let (left, right) = (index - first, first + run.len() - index - 1);
    let (left, right) = match run {
        SparseRun::Repeated(old, _) if old >= value => return Ok(SparseUpdate::Unchanged),
        SparseRun::Repeated(old, _) => (SparseRun::Repeated(old, left), SparseRun::Repeated(old, right)),
        SparseRun::Zeros(_) => (SparseRun::Zeros(left), SparseRun::Zeros(right)),
    };
    let (mut new, mut new_size) = (0u64, 0);
    for (code, size) in [left.encode(), SparseRun::Repeated(value, 1).encode(), right.encode()] {
        (new, new_size) = (new | u64::from(code) << (8 * new_size), new_size + size);
    }
    let (old_len, old_end) = (bytes.len(), (at + size).min(bytes.len()));
    if new_size > size && old_len + new_size - size > max {
        return Ok(SparseUpdate::TooLarge);
    }
    bytes.extend_from_slice(&[0; 8]);
    bytes.copy_within(old_end..old_len, at + new_size);
    bytes[at..at + new_size].copy_from_slice(&new.to_le_bytes()[..new_size]);
    bytes.truncate(at + new_size + old_len - old_end);
    merge_runs(bytes, previous_at);
    invalidate(bytes);
    Ok(SparseUpdate::Updated)
}

/// Starting at offset `at`, merges adjacent runs that have the same value if their combined length fits in
/// one run.
fn merge_runs(bytes: &mut Vec<u8>, mut at: usize) {
    for _ in 0..MERGE_WINDOW {
        if at >= bytes.len() {
            return;
        }
        let (run, size) = SparseRun::read(bytes, at);
        if let SparseRun::Repeated(value, len) = run
            && at + 1 < bytes.len()
            && let (SparseRun::Repeated(other, more), _) = SparseRun::read(bytes, at + 1)
            && value == other
            && len + more <= RUN_MAX
        {
            bytes[at] = 0x80 | (value - 1) << 2 | (len + more - 1) as u8;
            bytes.remove(at + 1);
            // The merged run may merge with the next one too.
            continue;
        }
        at += size;
    }
}

// ---- estimating ----

impl Default for Registers {
    fn default() -> Registers {
        Registers([[0; GROUPS]; GROUP_REGISTERS])
    }
}

impl Registers {
    fn get(&self, index: usize) -> u8 {
        self.0[index % GROUP_REGISTERS][index / GROUP_REGISTERS]
    }

    /// Raises one register to `value`, which must fit in 6 bits.
    #[inline]
    pub fn raise(&mut self, index: usize, value: u8) {
        let register = &mut self.0[index % GROUP_REGISTERS][index / GROUP_REGISTERS];
        *register = value.max(*register);
    }

    /// Raises each register to the corresponding one in `bytes`.
    ///
    /// # Errors
    /// Fails if the sparse encoding does not cover exactly all registers.
    pub fn merge(&mut self, bytes: &[u8]) -> Result<(), CorruptHll> {
        if encoding(bytes) != Some(HllEncoding::Dense) {
            return for_each_sparse_register(bytes, |index, value| self.raise(index, value));
        }
        let groups =
            bytes[HEADER_BYTES..].as_chunks().0.try_into().expect("the dense encoding has all groups");
        vectorized!(_ => self.merge_groups(groups));
        Ok(())
    }

    #[inline(always)]
    fn merge_groups(&mut self, groups: &[[u8; 3]; GROUPS]) {
        let [first, second, third, fourth] = &mut self.0;
        for (i, &[low, middle, high]) in groups.iter().enumerate() {
            first[i] = first[i].max(low & REGISTER_MAX);
            second[i] = second[i].max((low >> 6 | middle << 2) & REGISTER_MAX);
            third[i] = third[i].max((middle >> 4 | high << 4) & REGISTER_MAX);
            fourth[i] = fourth[i].max(high >> 2);
        }
    }

    #[inline(always)]
    fn pack_groups(&self, groups: &mut [[u8; 3]; GROUPS]) {
        let [first, second, third, fourth] = &self.0;
        for (i, group) in groups.iter_mut().enumerate() {
            *group =
                [first[i] | second[i] << 6, second[i] >> 2 | third[i] << 4, third[i] >> 4 | fourth[i] << 2];
        }
    }

    /// Stores the registers in a HyperLogLog that was merged into them, or is empty. See [`raise`].
    ///
    /// # Errors
    /// Fails if the sparse encoding is found to be corrupt.
    pub fn store(&self, bytes: &mut Vec<u8>, sparse_max: usize) -> Result<(), CorruptHll> {
        let (mut index, mut cursor) = (0, RunCursor::default());
        while index < REGISTERS && encoding(bytes) != Some(HllEncoding::Dense) {
            let mut values = (index..REGISTERS).map(|at| (at, self.get(at)));
            let Some((at, value)) = values.find(|(_, value)| *value > 0) else { return Ok(()) };
            raise_from(bytes, &mut cursor, sparse_max, at, value)?;
            index = at + 1;
        }
        if index < REGISTERS {
            let groups = bytes[HEADER_BYTES..].as_chunks_mut().0;
            let groups = groups.try_into().expect("the dense encoding has all groups");
            vectorized!(_ => self.pack_groups(groups));
        }
        Ok(())
    }

    /// Computes the cardinality estimate.
    pub fn estimate(&self) -> u64 {
        // Most registers have similar values. With one histogram, each increment would wait for the last.
        let mut histograms: [Histogram; GROUP_REGISTERS] = [[0; 64]; GROUP_REGISTERS];
        for group in 0..GROUPS {
            for (row, histogram) in histograms.iter_mut().enumerate() {
                histogram[usize::from(self.0[row][group] & REGISTER_MAX)] += 1;
            }
        }
        estimate_from_histogram(&std::array::from_fn(|value| {
            histograms.iter().map(|counts| counts[value]).sum()
        }))
    }
}

/// The number of registers with each value.
type Histogram = [u32; 64];

/// Computes the cardinality estimate, ignoring the cache.
///
/// # Errors
/// Fails if the sparse encoding does not cover exactly all registers.
pub fn estimate(bytes: &[u8]) -> Result<u64, CorruptHll> {
    if encoding(bytes) == Some(HllEncoding::Dense) {
        let mut registers = Registers::default();
        registers.merge(bytes)?;
        return Ok(registers.estimate());
    }
    let mut histogram: Histogram = [0; 64];
    for_each_sparse_register(bytes, |_, value| histogram[usize::from(value)] += 1)?;
    histogram[0] = REGISTERS as u32 - histogram.iter().sum::<u32>();
    Ok(estimate_from_histogram(&histogram))
}

fn estimate_from_histogram(histogram: &Histogram) -> u64 {
    /// 1 / (2 ln 2).
    const ALPHA: f64 = 0.721_347_520_444_481_7;
    let m = REGISTERS as f64;
    let count = |value: u32| f64::from(histogram[value as usize]);
    let mut z = m * tau((m - count(RANK_BITS + 1)) / m);
    for value in (1..=RANK_BITS).rev() {
        z += count(value);
        z *= 0.5;
    }
    z += m * sigma(count(0) / m);
    (ALPHA * m * m / z).round() as u64
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut y, mut z) = (1.0, x);
    loop {
        x *= x;
        let before = z;
        z += x * y;
        y += y;
        if before == z {
            return z;
        }
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut y, mut z) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        let before = z;
        y *= 0.5;
        z -= (1.0 - x) * (1.0 - x) * y;
        if before == z {
            return z / 3.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::util::rng::Rng;

    #[test]
    fn elements_select_same_registers_as_in_redis() {
        // From Redis 8.8: the only nonzero register in PFDEBUG GETREG after adding the element.
        let known = [
            ("", 5938, 2),
            ("a", 12711, 2),
            ("abcdefg", 5634, 2),
            ("abcdefgh", 1383, 1),
            ("hello, world", 5834, 2),
            ("0123456789abcdefX", 11257, 1),
        ];
        for (element, index, rank) in known {
            assert_eq!(index_and_rank(element.as_bytes()), (index, rank), "{element}");
        }
    }

    #[test]
    fn setting_dense_register_preserves_neighbors() {
        let mut rng = Rng::from_seed(1);
        let mut bytes = vec![0xff; DENSE_BYTES];
        let mut model = [63u8; REGISTERS];
        for _ in 0..100_000 {
            let (index, value) = (rng.below(REGISTERS as u64) as usize, rng.below(64) as u8);
            set_dense_register(&mut bytes, index, value);
            model[index] = value;
        }
        for (index, value) in model.iter().enumerate() {
            assert_eq!(dense_register(&bytes, index), *value);
        }
        assert!(bytes[..HEADER_BYTES].iter().all(|byte| *byte == 0xff));
    }

    #[test]
    fn sparse_and_dense_agree() {
        for seed in 0..20 {
            let mut rng = Rng::from_seed(seed);
            let (mut sparse, mut dense) = (empty(), empty());
            make_dense(&mut dense).unwrap();
            let mut model = [0u8; REGISTERS];
            let near = rng.below(2) == 0;
            for step in 0..2_000 {
                let index = rng.below(if near { 60 } else { REGISTERS as u64 }) as usize;
                let value = rng.below(if near { 3 } else { 32 }) as u8 + 1;
                let higher = raise(&mut sparse, 1 << 20, index, value).unwrap();
                assert_eq!(higher, raise_dense(&mut dense, index, value), "seed {seed} step {step}");
                model[index] = model[index].max(value);
                assert_eq!(encoding(&sparse), Some(HllEncoding::Sparse));
            }
            let (mut a, mut b) = (Registers::default(), Registers::default());
            a.merge(&sparse).unwrap();
            b.merge(&dense).unwrap();
            let is_in_model = |index: usize| a.get(index) == model[index];
            assert!(a == b && (0..REGISTERS).all(is_in_model), "seed {seed}");
            assert_eq!(estimate(&sparse), estimate(&dense));
            assert_eq!(estimate(&sparse).unwrap(), a.estimate());
            invalidate(&mut dense);
            make_dense(&mut sparse).unwrap();
            assert!(sparse == dense, "seed {seed}");
        }
    }

    #[test]
    fn estimates_are_within_five_percent() {
        let mut bytes = empty();
        let mut next = 10;
        for n in 1..=200_000u64 {
            let (index, value) = index_and_rank(&n.to_le_bytes());
            raise(&mut bytes, 3000, index, value).unwrap();
            if n == next {
                let error = (estimate(&bytes).unwrap() as f64 - n as f64).abs() / n as f64;
                assert!(error < 0.05, "{n}: {error}");
                next *= 10;
            }
        }
        assert_eq!(encoding(&bytes), Some(HllEncoding::Dense));
        assert_eq!(estimate(&empty()), Ok(0));
    }

    #[test]
    fn sparse_converts_to_dense_at_size_or_value_limit() {
        let mut bytes = empty();
        assert_eq!(raise(&mut bytes, 20, 5, 1), Ok(true));
        // Three runs follow the header: ZERO (1 byte), VAL for the raised register (1 byte) and XZERO (2
        // bytes).
        assert_eq!(bytes.len(), HEADER_BYTES + 4);
        assert_eq!(raise(&mut bytes, 20, 5, 2), Ok(true));
        assert_eq!(encoding(&bytes), Some(HllEncoding::Sparse));
        assert_eq!(raise(&mut bytes, 20, 9000, 2), Ok(true));
        assert_eq!(encoding(&bytes), Some(HllEncoding::Dense));
        let mut bytes = empty();
        assert_eq!(raise(&mut bytes, 3000, 1, 33), Ok(true));
        assert_eq!(encoding(&bytes), Some(HllEncoding::Dense));
        assert_eq!(dense_register(&bytes, 1), 33);
    }

    #[test]
    fn corrupt_sparse_data_is_detected() {
        let mut bytes = empty();
        raise(&mut bytes, 3000, 100, 7).unwrap();
        for cut in HEADER_BYTES..bytes.len() {
            let mut corrupted = bytes[..cut].to_vec();
            assert_eq!(estimate(&corrupted), Err(CorruptHll));
            assert_eq!(Registers::default().merge(&corrupted), Err(CorruptHll));
            assert_eq!(make_dense(&mut corrupted), Err(CorruptHll));
        }
        let mut rng = Rng::from_seed(9);
        for _ in 0..5_000 {
            let mut corrupted = bytes.clone();
            let at = HEADER_BYTES + rng.below((corrupted.len() - HEADER_BYTES) as u64) as usize;
            corrupted[at] = rng.next_u64() as u8;
            corrupted
                .truncate(HEADER_BYTES + rng.below((corrupted.len() - HEADER_BYTES + 1) as u64) as usize);
            // The results do not matter, but no call may read out of bounds.
            let _any = (estimate(&corrupted), Registers::default().merge(&corrupted));
            let _any = raise(&mut corrupted, 3000, rng.below(REGISTERS as u64) as usize, 5);
        }
        assert_eq!(encoding(b"HYLL"), None);
        assert_eq!(encoding(&[0; 20]), None);
    }

    #[test]
    fn search_finds_the_same_run_as_a_walk_from_the_start() {
        let mut rng = Rng::from_seed(aikv_sys::util::rng::test_seed());
        for range in [300, 3000, REGISTERS] {
            let (mut bytes, mut cursor) = (empty(), RunCursor::default());
            for _ in 0..400 {
                raise(&mut bytes, 3000, rng.below(range as u64) as usize, 1 + rng.below(2) as u8).unwrap();
            }
            let mut index = 0;
            while index < range {
                let (mut at, mut first, mut previous_at) = (HEADER_BYTES, 0, HEADER_BYTES);
                while let (run, size) = SparseRun::read(&bytes, at)
                    && first + run.len() <= index
                {
                    (previous_at, at, first) = (at, at + size, first + run.len());
                }
                for mut start in [cursor, RunCursor::default()] {
                    let found = start.seek(&bytes, index).unwrap();
                    assert_eq!((found.at, found.first, found.previous_at), (at, first, previous_at));
                }
                raise_from(&mut bytes, &mut cursor, usize::MAX, index, 1 + rng.below(2) as u8).unwrap();
                index += 1 + rng.below(range as u64 / 200) as usize;
            }
        }
    }

    #[test]
    fn search_decodes_arbitrary_bytes_like_the_iterator() {
        let mut rng = Rng::from_seed(aikv_sys::util::rng::test_seed());
        for _ in 0..300 {
            let (mut bytes, mask) = (empty()[..HEADER_BYTES].to_vec(), [0xff, 0xc1][rng.below(2) as usize]);
            bytes.extend((0..rng.below(80)).map(|_| rng.next_u64() as u8 & mask));
            let (mut at, mut first, mut previous_at) = (HEADER_BYTES, 0, HEADER_BYTES);
            for (run, is_long) in runs(&bytes) {
                for index in [first, first + run.len() - 1] {
                    let found = RunCursor::default().seek(&bytes, index).unwrap();
                    assert_eq!((found.at, found.first, found.previous_at), (at, first, previous_at));
                }
                (previous_at, at, first) = (at, at + 1 + usize::from(is_long), first + run.len());
            }
            assert!(RunCursor::default().seek(&bytes, first).is_err());
        }
    }

    #[test]
    fn merged_registers_are_stored_as_if_each_were_raised() {
        let mut rng = Rng::from_seed(aikv_sys::util::rng::test_seed());
        for (count, max_value) in [(0, 1), (50, 32), (3000, 32), (20, 63), (40_000, 63)] {
            let (mut registers, mut model) = (Registers::default(), [0; REGISTERS]);
            for _ in 0..3 {
                let mut source = empty();
                for _ in 0..count {
                    let (index, value) =
                        (rng.below(REGISTERS as u64) as usize, 1 + rng.below(max_value) as u8);
                    raise(&mut source, 3000, index, value).unwrap();
                    model[index] = value.max(model[index]);
                }
                registers.merge(&source).unwrap();
            }
            let (mut stored, mut raised, mut histogram) = (empty(), empty(), [0; 64]);
            registers.store(&mut stored, 3000).unwrap();
            for (index, value) in model.into_iter().enumerate() {
                histogram[usize::from(value)] += 1;
                if value > 0 {
                    raise(&mut raised, 3000, index, value).unwrap();
                }
            }
            assert!(stored == raised, "{count} registers");
            assert_eq!(registers.estimate(), estimate_from_histogram(&histogram));
        }
    }
}
