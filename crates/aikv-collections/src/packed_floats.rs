//! [`PackedFloats`], a JSON array of floats, such as an embedding, in 4 or 8 bytes per element.

use crate::defrag::defrag_slice;
use crate::size_class;
use aikv_sys::defrag::Defragger;
use std::ops::Range;

/// How the elements of a packed array are stored. All formats are little-endian and lose nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FloatFormat {
    /// Each element equals an `f32`, as `0.10000000149011612` does. Python prints an `f32` in this way.
    Single,
    /// Each element is the [`shortest_decimal`] of an `f32`, as `0.1` is.
    ShortSingle,
    /// Any finite `f64`.
    Double,
}

/// Returns the double with the fewest decimal digits that rounds to `value`, so that 1.1 stays 1.1.
#[inline]
pub fn shortest_decimal(value: f32) -> f64 {
    /// The product of an `f32` and one of these is exact as a double.
    const POWERS: [f64; 13] = [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12];
    /// Adding this number rounds to an integer, with ties to even.
    const ROUNDER: f64 = (3u64 << 51) as f64;
    // Adjacent floats are `2^-fraction_bits` apart. Therefore at most one decimal with this many places
    // rounds to `value`, and with one more place, the nearest one does. 1233 / 4096 is about log10(2).
    let fraction_bits = 150u32.wrapping_sub(value.to_bits() >> 23 & 0xff);
    let places = (fraction_bits as usize * 1233) >> 12;
    let Some(&[coarse, fine]) = POWERS.get(places..places + 2) else { return print_and_parse(value) };
    let round = |power: f64| (f64::from(value) * power + ROUNDER - ROUNDER) / power;
    let (coarse, fine) = (round(coarse), round(fine));
    [fine, coarse][usize::from(coarse as f32 == value)]
}

fn print_and_parse(value: f32) -> f64 {
    zmij::Buffer::new().format(value).parse().unwrap_or(f64::NAN)
}

/// An immutable array of finite doubles. The elements have an allocation of their own: common dimensions
/// fill a size class exactly, so a header would add a sixth to their memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackedFloats {
    format: FloatFormat,
    bytes: Box<[u8]>,
}

impl PackedFloats {
    /// Uses the first [`FloatFormat`] that fits all values.
    pub fn new(values: &[f64]) -> PackedFloats {
        let fits = |widen: fn(f32) -> f64| values.iter().all(|value| widen(*value as f32) == *value);
        let format = if fits(f64::from) {
            FloatFormat::Single
        } else if fits(shortest_decimal) {
            FloatFormat::ShortSingle
        } else {
            FloatFormat::Double
        };
        let bytes = match format {
            FloatFormat::Double => Vec::from_iter(values.iter().map(|it| it.to_le_bytes())).into_flattened(),
            _ => Vec::from_iter(values.iter().map(|it| (*it as f32).to_le_bytes())).into_flattened(),
        };
        PackedFloats { format, bytes: bytes.into() }
    }

    /// Returns the format of [`PackedFloats::bytes`].
    pub fn format(&self) -> FloatFormat {
        self.format
    }

    /// Returns the stored elements.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the number of elements.
    #[inline]
    pub fn count(&self) -> usize {
        if self.format == FloatFormat::Double { self.bytes.len() / 8 } else { self.bytes.len() / 4 }
    }

    /// # Panics
    /// Panics if `at` is out of range.
    #[inline]
    pub fn get(&self, at: usize) -> f64 {
        let single = || f32::from_le_bytes(self.bytes.as_chunks().0[at]);
        match self.format {
            FloatFormat::Single => single().into(),
            FloatFormat::ShortSingle => shortest_decimal(single()),
            FloatFormat::Double => f64::from_le_bytes(self.bytes.as_chunks().0[at]),
        }
    }

    /// Returns the index of the first element in `range` that equals `value`.
    ///
    /// # Panics
    /// Panics if `range` extends beyond the elements.
    pub fn position(&self, range: Range<usize>, value: f64) -> Option<usize> {
        let start = range.start;
        let offset = if self.format == FloatFormat::Double {
            self.bytes.as_chunks().0[range].iter().position(|bytes| f64::from_le_bytes(*bytes) == value)
        } else {
            self.bytes.as_chunks().0[range]
                .iter()
                .position(|bytes| f32::from_le_bytes(*bytes) == value as f32)
        };
        // Many doubles round to one `f32`, but all elements that are stored as that `f32` are equal.
        offset.map(|offset| start + offset).filter(|at| self.get(*at) == value)
    }

    /// Iterates over the elements.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = f64> {
        (0..self.count()).map(|at| self.get(at))
    }

    /// Returns the memory of a boxed array.
    pub(crate) fn allocated_bytes(&self) -> usize {
        size_class(size_of::<PackedFloats>()) + size_class(self.bytes.len())
    }

    pub(crate) fn defrag(&mut self, defragger: &mut Defragger) {
        defrag_slice(&mut self.bytes, defragger);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortest_decimal_equals_the_printed_number() {
        let mut random = crate::testing::Random::from_env();
        for exponent in 0..255 {
            let others = (0..if cfg!(miri) { 1 } else { 500 }).map(|_| random.next() as u32 & 0x807f_ffff);
            for rest in others.chain((0..23).map(|bit| 1 << bit)).chain([0, 0x7f_ffff]) {
                let value = f32::from_bits(exponent << 23 | rest);
                assert_eq!(shortest_decimal(value).to_bits(), print_and_parse(value).to_bits(), "{value}");
            }
        }
    }

    #[test]
    fn position_finds_only_equal_doubles_in_every_format() {
        let values = [0.1, f64::from(0.1f32), 0.1 + 1e-12];
        let formats = [FloatFormat::ShortSingle, FloatFormat::Single, FloatFormat::Double];
        for (stored, format) in values.into_iter().zip(formats) {
            let floats = PackedFloats::new(&[stored, 0.0, stored, 2.5]);
            assert_eq!(floats.format(), format);
            for wanted in values {
                assert_eq!(floats.position(1..4, wanted), (wanted == stored).then_some(2));
            }
            assert_eq!((floats.position(0..4, -0.0), floats.position(0..3, 2.5)), (Some(1), None));
        }
    }
}
