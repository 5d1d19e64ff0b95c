//! Bit streams in 64-bit words, starting at the lowest bit of the first word.

/// Packs numbers of any bit width into 64-bit words.
#[derive(Default)]
pub(crate) struct BitWriter {
    words: Vec<u64>,
    len: usize,
}

impl BitWriter {
    pub(crate) fn with_capacity(words: usize) -> BitWriter {
        BitWriter { words: Vec::with_capacity(words), len: 0 }
    }

    /// Returns the number of bits.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn words(&self) -> &[u64] {
        &self.words
    }

    /// Appends the lowest `width` bits of `value`. The width is at most 64.
    #[inline]
    pub(crate) fn write(&mut self, value: u64, width: u32) {
        let used = (self.len % 64) as u32;
        let shifted = u128::from(value & mask(width)) << used;
        match self.words.last_mut() {
            Some(last) if used > 0 => {
                *last |= shifted as u64;
                if used + width > 64 {
                    self.words.push((shifted >> 64) as u64);
                }
            }
            _ if width > 0 => self.words.push(shifted as u64),
            _ => {}
        }
        self.len += width as usize;
    }
}

/// Reads a bit stream. Reading past the end returns zeros instead of an error. For untrusted input, the
/// caller must therefore compare [`BitReader::position`] with the length of the stream.
pub(crate) struct BitReader<'a> {
    words: &'a [u64],
    position: usize,
}

impl<'a> BitReader<'a> {
    pub(crate) fn new(words: &'a [u64]) -> BitReader<'a> {
        BitReader { words, position: 0 }
    }

    /// Returns the number of bits that have been read.
    pub(crate) fn position(&self) -> usize {
        self.position
    }

    /// Reads `width` bits, at most 64.
    #[inline]
    pub(crate) fn read(&mut self, width: u32) -> u64 {
        let word = |index: usize| u128::from(self.words.get(index).copied().unwrap_or(0));
        let (index, offset) = (self.position / 64, self.position % 64);
        let bits = ((word(index + 1) << 64 | word(index)) >> offset) as u64;
        self.position += width as usize;
        bits & mask(width)
    }

    #[inline]
    pub(crate) fn read_flag(&mut self) -> bool {
        self.read(1) == 1
    }
}

#[inline]
fn mask(width: u32) -> u64 {
    ((1u128 << width) - 1) as u64
}
