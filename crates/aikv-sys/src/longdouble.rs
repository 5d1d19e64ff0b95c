//! C's `long double` (80 bits on x86-64, 128 on arm64 Linux, 64 on arm64 macOS), which has no Rust
//! equivalent. Redis computes `INCRBYFLOAT` and `HINCRBYFLOAT` in this type, and its results (`10.50 + 0.1 =
//! 10.6`) cannot be reproduced exactly with any other type. The C side is in `longdouble.c`.

use crate::util::num;
use std::ffi::{c_char, c_int};
use std::num::NonZeroU32;

/// Maximum length of parsed or printed text, including the NUL. Every `long double` fits (about 4,950
/// digits).
const MAX_TEXT: usize = 5 * 1024;

/// A C `long double`, stored as opaque bytes.
#[repr(C, align(16))]
#[derive(Clone, Copy, Debug)]
pub struct LongDouble([u8; 16]);

unsafe extern "C" {
    fn aikv_ld_parse(text: *const c_char, length: usize, out: *mut LongDouble) -> c_int;
    fn aikv_ld_from_int(value: i64, out: *mut LongDouble);
    fn aikv_ld_from_double(value: f64, out: *mut LongDouble);
    fn aikv_ld_to_int(value: *const LongDouble, out: *mut i64) -> c_int;
    fn aikv_ld_add(left: *const LongDouble, right: *const LongDouble, out: *mut LongDouble);
    fn aikv_ld_subtract(left: *const LongDouble, right: *const LongDouble, out: *mut LongDouble);
    fn aikv_ld_is_less(left: *const LongDouble, right: *const LongDouble) -> c_int;
    fn aikv_ld_is_finite(value: *const LongDouble) -> c_int;
    fn aikv_ld_print(value: *const LongDouble, out: *mut c_char, capacity: usize) -> c_int;
    fn aikv_ld_print_general(value: *const LongDouble, out: *mut c_char, capacity: usize) -> c_int;
    fn aikv_ld_split(value: *const LongDouble, mantissa: *mut u64) -> u32;
}

impl From<i64> for LongDouble {
    fn from(value: i64) -> LongDouble {
        let mut result = LongDouble([0; 16]);
        // SAFETY: the pointer comes from a reference to a valid `LongDouble`.
        unsafe { aikv_ld_from_int(value, &mut result) };
        result
    }
}

impl From<f64> for LongDouble {
    fn from(value: f64) -> LongDouble {
        let mut result = LongDouble([0; 16]);
        // SAFETY: the pointer comes from a reference to a valid `LongDouble`.
        unsafe { aikv_ld_from_double(value, &mut result) };
        result
    }
}

impl LongDouble {
    /// Parses a number with `strtold`. Returns `None` for leading whitespace, trailing characters, NaN,
    /// overflow to infinity, underflow to zero, or more than 5,119 bytes. `inf` is accepted.
    pub fn parse(text: &[u8]) -> Option<LongDouble> {
        if text.is_empty() || text.len() >= MAX_TEXT || num::is_space(text[0]) {
            return None;
        }
        let terminated = [text, b"\0"].concat();
        let mut value = LongDouble([0; 16]);
        // SAFETY: `terminated` ends with a NUL, and `value` has at least the size and alignment of a `long
        // double`, as asserted in the C file.
        let parsed = unsafe { aikv_ld_parse(terminated.as_ptr().cast(), text.len(), &mut value) };
        (parsed == 1).then_some(value)
    }

    /// Returns the sum, rounded once.
    #[must_use]
    #[expect(clippy::should_implement_trait, reason = "two operations do not need operators")]
    pub fn add(self, other: LongDouble) -> LongDouble {
        let mut sum = LongDouble([0; 16]);
        // SAFETY: all three pointers come from references to valid `LongDouble` values.
        unsafe { aikv_ld_add(&self, &other, &mut sum) };
        sum
    }

    /// Returns the difference, rounded once.
    #[must_use]
    pub fn subtract(self, other: LongDouble) -> LongDouble {
        let mut difference = LongDouble([0; 16]);
        // SAFETY: all three pointers come from references to valid `LongDouble` values.
        unsafe { aikv_ld_subtract(&self, &other, &mut difference) };
        difference
    }

    /// Returns true if `self < other`.
    pub fn is_less(&self, other: &LongDouble) -> bool {
        // SAFETY: both pointers come from references to valid `LongDouble` values.
        unsafe { aikv_ld_is_less(self, other) != 0 }
    }

    /// Returns true if the value is not finite. Commands reject such results.
    pub fn is_nan_or_inf(&self) -> bool {
        // SAFETY: the pointer comes from a reference to a valid `LongDouble`.
        unsafe { aikv_ld_is_finite(self) == 0 }
    }

    /// Rounds toward zero. Returns `None` if the value is NaN or outside the range of `i64`.
    pub fn to_i64(&self) -> Option<i64> {
        let mut result = 0;
        // SAFETY: both pointers come from references to valid values.
        let fits = unsafe { aikv_ld_to_int(self, &mut result) };
        (fits == 1).then_some(result)
    }

    /// Formats the value with `%.17Lg`, which uses an exponent for very large and very small values.
    pub fn to_string_general(&self) -> Vec<u8> {
        let mut text = vec![0u8; 32];
        // SAFETY: `self` is a valid value, and `text` is writable for the length that is passed.
        let length = unsafe { aikv_ld_print_general(self, text.as_mut_ptr().cast(), text.len()) };
        text.truncate(usize::try_from(length).expect("the format is valid"));
        text
    }

    /// Formats the value with `%.17Lf` and strips trailing zeros, so `3.0` becomes `3`. Never uses an
    /// exponent.
    pub fn to_string_human(&self) -> Vec<u8> {
        let mut mantissa = 0;
        // SAFETY: both pointers come from references to valid values.
        let shift = unsafe { aikv_ld_split(self, &mut mantissa) };
        let Some(shift) = NonZeroU32::new(shift) else { return self.print_human() };
        let mut text = Vec::with_capacity(32);
        num::push_human(&mut text, self.is_less(&LongDouble::from(0.0)), mantissa, shift);
        text
    }

    /// Formats any value with the C library, which takes longer than the rest of an INCRBYFLOAT.
    fn print_human(&self) -> Vec<u8> {
        let mut text = vec![0u8; MAX_TEXT];
        // SAFETY: `self` is a valid value, and `text` is writable for the length that is passed.
        let length = unsafe { aikv_ld_print(self, text.as_mut_ptr().cast(), text.len()) };
        text.truncate(usize::try_from(length).expect("every long double fits in 5 KiB"));
        if text.contains(&b'.') {
            let zeros = text.iter().rev().take_while(|byte| **byte == b'0').count();
            text.truncate(text.len() - zeros);
            if text.last() == Some(&b'.') {
                text.pop();
            }
        }
        // A tiny negative number rounds to "-0". Print it as "0".
        if text == b"-0" {
            text.remove(0);
        }
        text.shrink_to_fit();
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::rng::{Rng, test_seed};

    fn sum(left: &str, right: &str) -> String {
        let parse = |text: &str| LongDouble::parse(text.as_bytes()).unwrap();
        String::from_utf8(parse(left).add(parse(right)).to_string_human()).unwrap()
    }

    #[test]
    fn sums_match_redis() {
        for (left, right, want) in [
            ("10.50", "0.1", "10.6"),
            ("0.1", "0.2", "0.3"),
            ("3", "1.1", "4.1"),
            ("5.0e3", "200", "5200"),
            ("10.6", "5.0e3", if cfg!(target_arch = "x86_64") { "5010.60000000000000009" } else { "5010.6" }),
            ("1", "-1", "0"),
            ("17179869184", "1.5", "17179869185.5"),
            ("1e20", "0", "100000000000000000000"),
            ("-0", "0", "0"),
            ("-0", "-0", "0"),
            ("-1e-30", "0", "0"),
        ] {
            assert_eq!(sum(left, right), want, "{left} + {right}");
        }
    }

    #[test]
    fn rejects_invalid_text_and_handles_extremes() {
        for bad in ["", " 1", "1 ", "1x", "nan", "1e5000", "1e-5000", "\u{b}1", "1\0", "abc"] {
            assert!(LongDouble::parse(bad.as_bytes()).is_none(), "{bad:?}");
        }
        assert!(LongDouble::parse(&[b'1'; MAX_TEXT]).is_none());
        let huge = LongDouble::parse(b"1.18e4932").unwrap();
        assert_eq!(huge.to_string_human().len(), 4933);
        assert!(huge.add(huge).is_nan_or_inf() && !huge.is_nan_or_inf());
        let infinity = LongDouble::parse(b"-inf").unwrap();
        assert!(infinity.is_nan_or_inf());
        assert_eq!(infinity.to_string_human(), b"-inf");
    }

    #[test]
    fn human_form_matches_the_c_library() {
        let mut rng = Rng::from_seed(test_seed());
        for round in 0..20_000 {
            // Short mantissas give exact ties.
            let mantissa = rng.next_u64() >> rng.below(64);
            let text = format!("{}0x{mantissa:x}p{}", ["", "-"][round % 2], 10 - rng.below(150) as i64);
            let value = LongDouble::parse(text.as_bytes()).unwrap();
            assert_eq!(value.to_string_human(), value.print_human(), "{text}");
        }
    }
}
