//! Minimal JSON writer for the dashboard's data.

use std::fmt::Write;

/// Appends `text` as a quoted and escaped JSON string.
pub fn string(out: &mut String, text: &str) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\u{0}'..='\u{1f}' | '\u{7f}' | '\u{2028}' | '\u{2029}' => {
                write!(out, "\\u{:04x}", c as u32).expect("writing to a String cannot fail");
            }
            c => out.push(c),
        }
    }
    out.push('"');
}

/// Appends bytes as a JSON string. Invalid UTF-8 is replaced with U+FFFD.
pub fn bytes(out: &mut String, text: &[u8]) {
    string(out, &String::from_utf8_lossy(text));
}

/// Appends a JSON array, calling `write` for each element.
pub fn list<T>(out: &mut String, items: impl IntoIterator<Item = T>, mut write: impl FnMut(&mut String, T)) {
    out.push('[');
    for (i, item) in items.into_iter().enumerate() {
        if i > 0 {
            out.push(',');
        }
        write(out, item);
    }
    out.push(']');
}

#[cfg(test)]
mod tests {
    #[test]
    fn arbitrary_bytes_are_escaped() {
        let mut out = String::new();
        super::bytes(&mut out, b"a\"\\\n\x00\xff\xc3\xa4</script>");
        assert_eq!(out, "\"a\\\"\\\\\\n\\u0000\u{fffd}\u{e4}</script>\"");
    }
}
