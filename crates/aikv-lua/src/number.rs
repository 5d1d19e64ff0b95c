//! Formats numbers as `%.14g` does, for `tostring`, `..` and `cjson`. `snprintf` takes ten times as long.

use std::ffi::c_int;

/// The significant digits of Lua's numbers. Also the default and the maximum of `cjson`.
pub(super) const DIGITS: c_int = 14;
/// `LUAI_MAXNUMBER2STR`: room for [`DIGITS`], a sign, a decimal point, an exponent and a NUL.
pub(super) type NumberBuffer = [u8; 32];

/// Formats `number` with up to `digits` significant digits, which must be at most [`DIGITS`].
pub(super) fn format(number: f64, digits: c_int, out: &mut NumberBuffer) -> &[u8] {
    let Some((scaled, unit)) = to_fixed_point(number.abs()).filter(|_| digits == DIGITS) else {
        // SAFETY: the arguments match the format, and `snprintf` stays within the buffer.
        let len = unsafe { libc::snprintf(out.as_mut_ptr().cast(), 32, c"%.*g".as_ptr(), digits, number) };
        return &out[..len as usize];
    };
    let mut len = 0;
    let mut put = |part: &str| {
        out[len..][..part.len()].copy_from_slice(part.as_bytes());
        len += part.len();
    };
    put(if number.is_sign_negative() { "-" } else { "" });
    put(itoa::Buffer::new().format(scaled / unit));
    if let fraction @ 1.. = scaled % unit {
        put(".");
        // The leading 1 keeps the zeros after it.
        put(itoa::Buffer::new().format(unit + fraction)[1..].trim_end_matches('0'));
    }
    &out[..len]
}

/// Rounds a magnitude to [`DIGITS`], half to even, and returns it as a numerator and a power of ten. Returns
/// `None` if the text could need an exponent.
fn to_fixed_point(magnitude: f64) -> Option<(u64, u64)> {
    if magnitude < 1e14 && magnitude as i64 as f64 == magnitude {
        return Some((magnitude as u64, 1));
    }
    let bits = (1e-4..1e13).contains(&magnitude).then_some(magnitude.to_bits())?;
    let (mantissa, shift) = (u128::from(bits & ((1 << 52) - 1) | 1 << 52), 1075 - (bits >> 52));
    let unit = 10u64.pow(17 - (((mantissa * 10_000) >> shift) as u64).ilog10());
    let product = mantissa * u128::from(unit);
    let is_odd = product >> shift & 1;
    Some((((product + (1 << (shift - 1)) - 1 + is_odd) >> shift) as u64, unit))
}

/// Lua's `lua_number2str`, which leaves a C string in `out`.
///
/// # Safety
/// `out` must be writable.
#[unsafe(no_mangle)]
unsafe extern "C" fn aikv_number_to_string(out: *mut NumberBuffer, number: f64) {
    let mut text = [0; 32];
    format(number, DIGITS, &mut text);
    // SAFETY: Lua passes an array of this size.
    unsafe { out.write(text) };
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::util::rng::Rng;

    #[test]
    fn numbers_are_formatted_like_snprintf() {
        let mut rng = Rng::from_seed(1);
        let mut numbers = vec![0.0, f64::NAN, f64::INFINITY, 99_999_999_999_999.5, 9_999_999_999_999.96];
        for power in (-6..16).map(|exponent| 10f64.powi(exponent)) {
            numbers.extend([power, power.next_up(), power.next_down()]);
            for _ in 0..2000 {
                let random = rng.next_u64() >> rng.below(64);
                // A binary fraction can lie exactly between two texts.
                numbers.push(random as f64 / (1u64 << rng.below(24)) as f64);
                numbers.extend([random as f64 / power, power * (rng.next_u64() as f64 / 2e18)]);
            }
        }
        for number in numbers.into_iter().flat_map(|number| [number, -number]) {
            let mut wanted = [0u8; 32];
            // SAFETY: the argument matches the format, and `snprintf` stays within the buffer.
            let len = unsafe { libc::snprintf(wanted.as_mut_ptr().cast(), 32, c"%.14g".as_ptr(), number) };
            assert_eq!(format(number, DIGITS, &mut [0; 32]), &wanted[..len as usize], "{number:e}");
        }
    }
}
