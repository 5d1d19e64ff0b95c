//! Decoders for the RedisJSON RDB encodings that are not JSON text. Version 0 (RedisJSON 1) stores each value
//! as separate module fields. Version 4 (Redis 8.8) is CBOR (RFC 8949) with typed arrays for numbers (RFC
//! 8746).

use super::NodeExt;
use super::parse::ParseStack;
use super::{DEPTH_MAX, Node};
use crate::value::module_type::ModuleField;
use aikv_collections::packed_floats::shortest_decimal;

/// Decodes a version 0 value. Returns `None` if the fields are invalid.
pub(super) fn from_v0_fields(
    fields: &mut std::slice::Iter<'_, ModuleField<'_>>,
    depth: usize,
) -> Option<Node> {
    let count = |fields: &mut std::slice::Iter<'_, ModuleField<'_>>| match fields.next()? {
        ModuleField::Unsigned(count) if depth < DEPTH_MAX => Some(*count),
        _ => None,
    };
    Some(match (fields.next()?, fields.clone().next()) {
        (ModuleField::Unsigned(0x01), _) => Node::NULL,
        (ModuleField::Unsigned(0x20), _) => {
            let mut node = Node::empty_object();
            for _ in 0..count(fields)? {
                let (ModuleField::Unsigned(0x80), ModuleField::String(key)) =
                    (fields.next()?, fields.next()?)
                else {
                    return None;
                };
                std::str::from_utf8(key).ok()?;
                node.insert(key, from_v0_fields(fields, depth + 1)?);
            }
            node
        }
        (ModuleField::Unsigned(0x40), _) => {
            let mut node = Node::empty_array();
            for _ in 0..count(fields)? {
                let element = from_v0_fields(fields, depth + 1)?;
                node.elements_mut()?.push(element);
            }
            node
        }
        (ModuleField::Unsigned(type_tag), Some(field)) => {
            fields.next();
            match (type_tag, field) {
                (0x02, ModuleField::String(text)) => Node::text(std::str::from_utf8(text).ok()?.as_bytes()),
                (0x04, ModuleField::Double(n)) if n.is_finite() => Node::float(*n),
                // Redis writes signed integers with the opcode for unsigned ones.
                (0x08, ModuleField::Unsigned(n)) => Node::int(*n as i64),
                (0x10, ModuleField::String(text)) => Node::bool(text.starts_with(b"1")),
                _ => return None,
            }
        }
        _ => return None,
    })
}

/// Decodes a CBOR value. Returns `None` if the bytes are invalid.
pub(super) fn from_cbor(bytes: &[u8]) -> Option<Node> {
    let mut reader = CborReader { rest: bytes, stack: ParseStack::default() };
    let node = reader.value(0)?;
    reader.rest.is_empty().then_some(node)
}

struct CborReader<'b> {
    rest: &'b [u8],
    stack: ParseStack,
}

/// CBOR major types, stored in the top three bits of an item's first byte.
mod major {
    pub(super) const UNSIGNED: u8 = 0;
    pub(super) const NEGATIVE: u8 = 1;
    pub(super) const BYTES: u8 = 2;
    pub(super) const TEXT: u8 = 3;
    pub(super) const ARRAY: u8 = 4;
    pub(super) const MAP: u8 = 5;
    pub(super) const TAG: u8 = 6;
}

impl<'b> CborReader<'b> {
    fn take(&mut self, count: u64) -> Option<&'b [u8]> {
        let (taken, rest) = self.rest.split_at_checked(usize::try_from(count).ok()?)?;
        self.rest = rest;
        Some(taken)
    }

    /// Reads an item's head and returns its major type, additional information and argument.
    fn head(&mut self) -> Option<(u8, u8, u64)> {
        let first = self.take(1)?[0];
        let low = first & 31;
        let number = match low {
            0..24 => u64::from(low),
            24..28 => self.take(1 << (low - 24))?.iter().fold(0, |n, byte| n << 8 | u64::from(*byte)),
            _ => return None,
        };
        Some((first >> 5, low, number))
    }

    fn text(&mut self, len: u64) -> Option<&'b [u8]> {
        Some(std::str::from_utf8(self.take(len)?).ok()?.as_bytes())
    }

    fn value(&mut self, depth: usize) -> Option<Node> {
        let (kind, low, number) = self.head()?;
        // This server will save the document as JSON text and must be able to load that text again. The depth
        // limit of the text parser therefore applies to CBOR too.
        if depth >= DEPTH_MAX && matches!(kind, major::ARRAY | major::MAP | major::TAG) {
            return None;
        }
        Some(match kind {
            major::UNSIGNED => Node::uint(number),
            major::NEGATIVE => Node::int(-1 - i64::try_from(number).ok()?),
            major::TEXT => Node::text(self.text(number)?),
            major::ARRAY => {
                let first = self.stack.nodes.len();
                for _ in 0..number {
                    let node = self.value(depth + 1)?;
                    self.stack.nodes.push(node);
                }
                self.stack.array(first)
            }
            major::MAP => {
                let (first, first_name) = (self.stack.nodes.len(), self.stack.names.count());
                for _ in 0..number {
                    let (major::TEXT, _, len) = self.head()? else { return None };
                    let name = self.text(len)?;
                    self.stack.names.push(name);
                    let node = self.value(depth + 1)?;
                    self.stack.nodes.push(node);
                }
                self.stack.object(first, first_name)
            }
            major::TAG => {
                let (major::BYTES, _, len) = self.head()? else { return None };
                let bytes = self.take(len)?;
                let first = self.stack.nodes.len();
                for_each_number(number, bytes, &mut |node| self.stack.nodes.push(node))?;
                self.stack.array(first)
            }
            // Major type 7: simple values and floats.
            _ => match low {
                20 => Node::bool(false),
                21 => Node::bool(true),
                22 | 23 => Node::NULL,
                25 => finite(decode_f16(number as u16, 5)),
                26 => finite(f64::from(f32::from_bits(number as u32))),
                27 => finite(f64::from_bits(number)),
                _ => return None,
            },
        })
    }
}

/// Maps NaN and the infinities, which JSON cannot represent, to null.
fn finite(value: f64) -> Node {
    if value.is_finite() { Node::float(value) } else { Node::NULL }
}

/// Decodes a 16-bit float with the given exponent width.
fn decode_f16(bits: u16, exponent_bits: u32) -> f64 {
    let fraction_bits = 15 - exponent_bits;
    let fraction = f64::from(bits & ((1 << fraction_bits) - 1)) / f64::from(1u32 << fraction_bits);
    let exponent = i32::from(bits >> fraction_bits & ((1 << exponent_bits) - 1));
    let bias = (1 << (exponent_bits - 1)) - 1;
    let value = match exponent {
        0 => fraction * 2f64.powi(1 - bias),
        top if top == 2 * bias + 1 => f64::NAN,
        exponent => (1.0 + fraction) * 2f64.powi(exponent - bias),
    };
    if bits >> 15 == 1 { -value } else { value }
}

fn widened(value: f32) -> Node {
    finite(shortest_decimal(value))
}

/// Decodes a typed array whose element type is given by `tag`. Returns `None` if the tag or length is
/// invalid.
fn for_each_number(tag: u64, bytes: &[u8], emit: &mut dyn FnMut(Node)) -> Option<()> {
    fn all<const N: usize>(bytes: &[u8], emit: &mut dyn FnMut([u8; N])) -> Option<()> {
        let (numbers, rest) = bytes.as_chunks::<N>();
        for number in numbers {
            emit(*number);
        }
        rest.is_empty().then_some(())
    }
    match tag {
        64 => all(bytes, &mut |[n]| emit(Node::int(i64::from(n)))),
        69 => all(bytes, &mut |n| emit(Node::int(i64::from(u16::from_le_bytes(n))))),
        70 => all(bytes, &mut |n| emit(Node::int(i64::from(u32::from_le_bytes(n))))),
        71 => all(bytes, &mut |n| emit(Node::uint(u64::from_le_bytes(n)))),
        72 => all(bytes, &mut |n| emit(Node::int(i64::from(i8::from_le_bytes(n))))),
        77 => all(bytes, &mut |n| emit(Node::int(i64::from(i16::from_le_bytes(n))))),
        78 => all(bytes, &mut |n| emit(Node::int(i64::from(i32::from_le_bytes(n))))),
        79 => all(bytes, &mut |n| emit(Node::int(i64::from_le_bytes(n)))),
        84 => all(bytes, &mut |n| emit(widened(decode_f16(u16::from_le_bytes(n), 5) as f32))),
        85 => all(bytes, &mut |n| emit(widened(f32::from_le_bytes(n)))),
        86 => all(bytes, &mut |n| emit(finite(f64::from_le_bytes(n)))),
        // bfloat16, which has no standard tag.
        0x10000 => all(bytes, &mut |n| emit(widened(decode_f16(u16::from_le_bytes(n), 8) as f32))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::json::print::to_json_text;

    #[test]
    fn decodes_cbor_and_rejects_invalid_input() {
        let text =
            |bytes: &[u8]| from_cbor(bytes).map(|node| String::from_utf8(to_json_text(&node)).unwrap());
        // {"a": [1, -2, 1.5, 1.1, null, true], "b": "text", "c": 2^63} and typed arrays.
        let all = b"\xa3aa\x86\x01\x21\xf9\x3e\x00\xfb\x3f\xf1\x99\x99\x99\x99\x99\x9a\xf6\xf5\
                    abdtextac\x1b\x80\0\0\0\0\0\0\0";
        assert_eq!(
            text(all).unwrap(),
            r#"{"a":[1,-2,1.5,1.1,null,true],"b":"text","c":9223372036854775808}"#
        );
        assert_eq!(text(b"\xd8\x55\x48\xcd\xcc\x8c\x3f\x00\x00\x20\xc0").unwrap(), "[1.1,-2.5]");
        let typed =
            from_cbor(&[&b"\xd8\x55\x58\x80"[..], &1.1f32.to_le_bytes().repeat(32)].concat()).unwrap();
        assert_eq!((typed.count(), typed.children().len()), (32, 0), "packed");
        assert_eq!(text(b"\xd8\x48\x43\x01\xff\x80").unwrap(), "[1,-1,-128]");
        assert_eq!(text(b"\xda\x00\x01\x00\x00\x42\x80\x3f").unwrap(), "[1.0]");
        for invalid in
            [&all[..all.len() - 1], b"\x9f\x01\xff", b"\xa1\x01\x02", b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff"]
        {
            assert_eq!(text(invalid), None);
        }
        assert!(from_cbor(&[0x81; 100_000]).is_none(), "too deep");
    }

    #[test]
    fn decodes_v0_fields_and_rejects_truncation() {
        let string = |text: &'static str| ModuleField::String(text.as_bytes().into());
        let fields = [
            ModuleField::Unsigned(0x20),
            ModuleField::Unsigned(2),
            ModuleField::Unsigned(0x80),
            string("a"),
            ModuleField::Unsigned(0x40),
            ModuleField::Unsigned(3),
            ModuleField::Unsigned(0x08),
            ModuleField::Unsigned(-7i64 as u64),
            ModuleField::Unsigned(0x10),
            string("1"),
            ModuleField::Unsigned(0x01),
            ModuleField::Unsigned(0x80),
            string("b"),
            ModuleField::Unsigned(0x04),
            ModuleField::Double(2.5),
        ];
        let node = from_v0_fields(&mut fields.iter(), 0).unwrap();
        assert_eq!(to_json_text(&node), br#"{"a":[-7,true,null],"b":2.5}"#);
        assert!((0..fields.len()).all(|len| from_v0_fields(&mut fields[..len].iter(), 0).is_none()));
    }
}
