//! Helpers for the text of configuration values and files.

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

/// Checks a redis.conf or an ACL file for the line ends of the classic Mac OS. Such a file is one line, so a
/// comment at its start would hide every password.
///
/// # Errors
/// Returns the reason if carriage returns are the only line breaks.
pub fn check_line_ends(text: &[u8]) -> Result<(), &'static str> {
    let text = text.trim_ascii();
    if text.contains(&b'\r') && !text.contains(&b'\n') {
        return Err("the lines end in a carriage return alone. Save the file with LF or CRLF line ends");
    }
    Ok(())
}
