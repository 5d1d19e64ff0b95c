//! A binary encoding for a list of byte strings. Each string is preceded by its length, a 32-bit
//! little-endian integer. Lists can nest. Unlike RESP, a list is decoded in one call and without copies. The
//! encoding appears in files and in messages between nodes, so it must not change.

/// Concatenates byte strings, each preceded by its length.
pub fn encode_list<T: AsRef<[u8]>>(items: impl IntoIterator<Item = T>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for item in items {
        bytes.extend(item_header(item.as_ref().len()));
        bytes.extend_from_slice(item.as_ref());
    }
    bytes
}

/// Returns the bytes that precede an item of `len` bytes.
pub fn item_header(len: usize) -> [u8; 4] {
    (len as u32).to_le_bytes()
}

/// Returns `None` if the last item is truncated.
pub fn decode_list(mut bytes: &[u8]) -> Option<Vec<&[u8]>> {
    let mut items = Vec::new();
    while !bytes.is_empty() {
        items.push(take_item(&mut bytes)?);
    }
    Some(items)
}

/// Removes the first item of a list. Returns `None` if it is missing or truncated.
pub fn take_item<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (item, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    *bytes = rest;
    Some(item)
}
