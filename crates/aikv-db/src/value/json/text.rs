//! A compact string for JSON object keys. It takes 16 bytes and stores up to 14 bytes inline. The contents
//! are always UTF-8, validated on input.

use aikv_collections::element::SetMember;
use std::fmt;

/// Maximum length stored without a separate allocation.
const INLINE_MAX: usize = 14;

/// An immutable JSON string with inline storage for short contents.
#[repr(transparent)]
pub struct JsonString(Repr);

enum Repr {
    Short { len: u8, bytes: [u8; INLINE_MAX] },
    Long(SetMember),
}

impl JsonString {
    #[inline]
    pub(crate) fn new(text: &[u8]) -> JsonString {
        if text.len() > INLINE_MAX {
            return JsonString(Repr::Long(SetMember::new(text)));
        }
        let mut bytes = [0; INLINE_MAX];
        bytes[..text.len()].copy_from_slice(text);
        JsonString(Repr::Short { len: text.len() as u8, bytes })
    }

    /// Returns the text, without quotes or escapes.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        match &self.0 {
            Repr::Short { len, bytes } => &bytes[..usize::from(*len)],
            Repr::Long(member) => member.bytes(),
        }
    }

    /// Returns the size of the separate allocation, or 0 for an inline string.
    pub(crate) fn heap_bytes(&self) -> usize {
        match &self.0 {
            Repr::Short { .. } => 0,
            Repr::Long(member) => member.allocated_bytes(),
        }
    }
}

impl Clone for JsonString {
    fn clone(&self) -> JsonString {
        JsonString::new(self.bytes())
    }
}

impl PartialEq for JsonString {
    fn eq(&self, other: &JsonString) -> bool {
        self.bytes() == other.bytes()
    }
}

impl Eq for JsonString {}

impl fmt::Debug for JsonString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.bytes().escape_ascii())
    }
}
