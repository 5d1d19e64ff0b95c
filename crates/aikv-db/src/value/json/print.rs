//! Serializes documents to JSON text in the same format as `serde_json`.

use super::ObjectExt;
use super::cost::NODE_STEPS;
use super::{Elements, JsonView, Node};
use crate::budget::Budget;
use aikv_collections::packed_floats::{FloatFormat, PackedFloats, shortest_decimal};
use aikv_sys::util::num;
use std::ops::Range;

/// Bytes of a string that are scanned and copied in one step of the budget.
const TEXT_BYTES_PER_STEP: usize = 8;
/// Maximum size of a number as text, including its separator.
const NUMBER_BYTES_MAX: usize = 32;
/// Magnitudes that are printed without an exponent, both as an `f32` and as an `f64`.
const POSITIONAL: Range<f32> = 1e-4..1e7;

/// The `INDENT`, `NEWLINE` and `SPACE` options of `JSON.GET`, and the budget for the text. The default is
/// compact and unlimited.
#[derive(Clone, Copy, Debug, Default)]
pub struct PrintOptions<'a> {
    /// Written once per nesting level at the start of each line.
    pub indent: &'a [u8],
    /// Written before each element, and before the closing bracket of a non-empty container.
    pub newline: &'a [u8],
    /// Written between a key and its value.
    pub space: &'a [u8],
    /// Output stops once this budget is exceeded. The text is then incomplete, so the caller must check
    /// [`Budget::status`].
    pub budget: Option<&'a Budget>,
}

impl PrintOptions<'_> {
    #[inline]
    fn start_line(&self, level: usize, out: &mut Vec<u8>) {
        if !self.newline.is_empty() || !self.indent.is_empty() {
            self.push_line_start(level, out);
        }
    }

    fn push_line_start(&self, level: usize, out: &mut Vec<u8>) {
        let levels = if self.indent.is_empty() { 0 } else { level };
        if self.admit(levels / 2, self.newline.len() + levels * self.indent.len(), out) {
            out.extend_from_slice(self.newline);
            for _ in 0..levels {
                out.extend_from_slice(self.indent);
            }
        }
    }

    /// Charges for `steps` and for appending `bytes`. Returns false if they do not fit in the budget.
    #[inline]
    fn admit(&self, steps: usize, bytes: usize, out: &Vec<u8>) -> bool {
        self.charge(steps + bytes / TEXT_BYTES_PER_STEP) && self.has_room(bytes, out)
    }

    #[inline]
    fn charge(&self, steps: usize) -> bool {
        steps == 0 || self.budget.is_none_or(|budget| budget.status().is_ok() && budget.charge(steps).is_ok())
    }

    /// Returns true if the budget has the memory for appending `bytes` and a number.
    #[inline]
    fn has_room(&self, bytes: usize, out: &Vec<u8>) -> bool {
        out.capacity() - out.len() >= bytes + NUMBER_BYTES_MAX || self.can_grow(bytes, out)
    }

    #[cold]
    fn can_grow(&self, bytes: usize, out: &Vec<u8>) -> bool {
        self.budget.is_none_or(|budget| {
            budget.status().is_ok()
                && budget.reserve(out.capacity().max(bytes)).is_ok()
                && budget.check_output(out.len() + bytes).is_ok()
        })
    }

    /// Appends a quoted and escaped JSON string.
    #[inline]
    fn quote(&self, text: &[u8], out: &mut Vec<u8>) {
        if !self.admit(0, text.len(), out) {
            return;
        }
        out.push(b'"');
        let mut rest = text;
        while let Some(at) = find_escape(rest) {
            if !self.admit(1, at, out) {
                return;
            }
            out.extend_from_slice(&rest[..at]);
            push_escape(rest[at], out);
            rest = &rest[at + 1..];
        }
        out.extend_from_slice(rest);
        out.push(b'"');
    }
}

/// Returns the position of the first byte that needs an escape sequence.
#[inline]
fn find_escape(text: &[u8]) -> Option<usize> {
    // Without a table or an early exit, the compiler tests a whole block at once.
    let is_plain = |block: &&[u8; 16]| {
        !block.iter().fold(false, |any, byte| any | (*byte < 0x20) | (*byte == b'"') | (*byte == b'\\'))
    };
    let skipped = 16 * text.as_chunks().0.iter().take_while(is_plain).count();
    text[skipped..].iter().position(|byte| ESCAPES[usize::from(*byte)] != 0).map(|at| skipped + at)
}

/// Appends the JSON text of a node at nesting depth `level`.
pub fn print(node: &Node, layout: &PrintOptions<'_>, level: usize, out: &mut Vec<u8>) {
    match node.view() {
        JsonView::Null => out.extend_from_slice(b"null"),
        JsonView::Bool(value) => out.extend_from_slice(if value { b"true" } else { b"false" }),
        JsonView::Int(n) => num::push_i64(out, n),
        JsonView::UInt(n) => out.extend_from_slice(itoa::Buffer::new().format(n).as_bytes()),
        JsonView::Float(n) => push_double(n, out),
        JsonView::Text(text) => layout.quote(text, out),
        JsonView::Array(Elements::Packed(floats)) => print_packed(floats, layout, level, out),
        JsonView::Array(Elements::Nodes(elements)) => {
            print_list(elements.iter(), b'[', b']', layout, level, out, |element, out| {
                print(element, layout, level + 1, out);
            });
        }
        JsonView::JsonObjectView(object) => {
            print_list(object.members(), b'{', b'}', layout, level, out, |(key, value), out| {
                print_key(key.bytes(), layout, out);
                print(value, layout, level + 1, out);
            });
        }
    }
}

fn print_packed(floats: &PackedFloats, layout: &PrintOptions<'_>, level: usize, out: &mut Vec<u8>) {
    if floats.format() != FloatFormat::ShortSingle {
        return print_list(floats.iter(), b'[', b']', layout, level, out, push_double);
    }
    // The text of the `f32` has the digits of the double, so converting it is rarely necessary.
    let singles = floats.bytes().as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes));
    print_list(singles, b'[', b']', layout, level, out, |single, out| {
        if POSITIONAL.contains(&single.abs()) {
            out.extend_from_slice(zmij::Buffer::new().format_finite(single).as_bytes());
        } else {
            push_double(shortest_decimal(single), out);
        }
    });
}

/// Appends comma-separated elements between the given brackets.
pub fn print_list<T>(
    elements: impl ExactSizeIterator<Item = T>,
    open: u8,
    close: u8,
    layout: &PrintOptions<'_>,
    level: usize,
    out: &mut Vec<u8>,
    mut print: impl FnMut(T, &mut Vec<u8>),
) {
    out.push(open);
    let any = elements.len() > 0;
    if !layout.charge(elements.len() * (NODE_STEPS + layout.space.len() / TEXT_BYTES_PER_STEP)) {
        return;
    }
    for (at, element) in elements.enumerate() {
        if !layout.has_room(layout.space.len(), out) {
            return;
        }
        if at > 0 {
            out.push(b',');
        }
        layout.start_line(level + 1, out);
        print(element, out);
    }
    if any {
        layout.start_line(level, out);
    }
    out.push(close);
}

/// Appends an object key and the separator before its value.
pub fn print_key(key: &[u8], layout: &PrintOptions<'_>, out: &mut Vec<u8>) {
    layout.quote(key, out);
    out.push(b':');
    if !layout.space.is_empty() {
        out.extend_from_slice(layout.space);
    }
}

/// Appends the shortest decimal form that round-trips.
pub(crate) fn push_double(value: f64, out: &mut Vec<u8>) {
    let mut buffer = zmij::Buffer::new();
    let text = buffer.format_finite(value).as_bytes();
    if value.abs() < f64::from(POSITIONAL.end) {
        return out.extend_from_slice(text);
    }
    // Other servers omit the plus sign in exponents.
    let plus = text.iter().position(|byte| *byte == b'+').unwrap_or(text.len());
    out.extend_from_slice(&text[..plus]);
    out.extend_from_slice(text.get(plus + 1..).unwrap_or_default());
}

/// For each byte, the character that follows the backslash in its escape sequence. 0 means that the byte
/// needs no escape, and `u` means that it is written as `\u00XX`.
const ESCAPES: [u8; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 0x20 {
        table[byte] = b'u';
        byte += 1;
    }
    table[0x08] = b'b';
    table[0x09] = b't';
    table[0x0a] = b'n';
    table[0x0c] = b'f';
    table[0x0d] = b'r';
    table[b'"' as usize] = b'"';
    table[b'\\' as usize] = b'\\';
    table
};

fn push_escape(byte: u8, out: &mut Vec<u8>) {
    let escape = ESCAPES[usize::from(byte)];
    out.extend_from_slice(&[b'\\', escape]);
    if escape == b'u' {
        let digit = |n: u8| if n < 10 { b'0' + n } else { b'a' + n - 10 };
        out.extend_from_slice(&[b'0', b'0', digit(byte >> 4), digit(byte & 15)]);
    }
}

/// Returns the compact JSON text of a node.
pub fn to_json_text(node: &Node) -> Vec<u8> {
    let mut out = Vec::new();
    print(node, &PrintOptions::default(), 0, &mut out);
    out
}
