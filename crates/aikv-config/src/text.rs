//! Formatting helpers for configuration values.

use aikv_sys::util::quote::push_quoted;

/// Formats `bytes` with the largest binary unit that divides it evenly.
pub(super) fn with_unit(bytes: u64) -> String {
    for (shift, unit) in [(30, "gb"), (20, "mb"), (10, "kb")] {
        if bytes != 0 && bytes.trailing_zeros() >= shift {
            return format!("{}{unit}", bytes >> shift);
        }
    }
    bytes.to_string()
}

/// Wraps `text` in double quotes and escapes everything except printable ASCII.
pub(super) fn quoted(text: &(impl AsRef<[u8]> + ?Sized)) -> String {
    let text = text.as_ref();
    let mut out = Vec::with_capacity(text.len() + 2);
    push_quoted(&mut out, text);
    String::from_utf8_lossy(&out).into_owned()
}
