//! The format in which a shard sends input rows to the node that runs the pipeline.
//!
//! A value is encoded as a type byte followed by the content. The content of an array, a map or a string
//! starts with its length as a little-endian `u64`. A row also starts with its length, in the same format.

use super::{MapEntry, Row, Value};

const MISSING: u8 = 0;
const NULL: u8 = 1;
const NUMBER: u8 = 2;
const STRING: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
/// The deepest nesting that the decoder accepts. Real input rows have at most one level of arrays and maps.
const MAX_DEPTH: usize = 8;

/// Encodes rows for another node, which reads them with [`decode_row`].
pub fn encode_rows(rows: &[Row]) -> Vec<u8> {
    let mut out = Vec::new();
    for row in rows {
        put_len(&mut out, row.len());
        for cell in row {
            match cell {
                Some(value) => put_value(&mut out, value),
                None => out.push(MISSING),
            }
        }
    }
    out
}

fn put_len(out: &mut Vec<u8>, len: usize) {
    out.extend((len as u64).to_le_bytes());
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_len(out, bytes.len());
    out.extend_from_slice(bytes);
}

fn put_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Null => out.push(NULL),
        Value::Number(number) => {
            out.push(NUMBER);
            out.extend(number.to_le_bytes());
        }
        Value::String(bytes) => {
            out.push(STRING);
            put_bytes(out, bytes);
        }
        Value::Json(matches) => put_value(out, &Value::String(matches.text.clone())),
        Value::Array(items) => {
            out.push(ARRAY);
            put_len(out, items.len());
            for item in items.iter() {
                put_value(out, item);
            }
        }
        Value::Map(entries) => {
            out.push(MAP);
            put_len(out, entries.len());
            for entry in entries.iter() {
                put_bytes(out, &entry.name);
                put_value(out, &entry.value);
            }
        }
    }
}

/// Decodes one row and removes it from the front of `bytes`. Returns `None` if `bytes` does not start with a
/// row in the format of [`encode_rows`].
pub fn decode_row(bytes: &mut &[u8]) -> Option<Row> {
    let mut decoder = Decoder { rest: bytes };
    let row = decoder.list(Decoder::cell)?;
    *bytes = decoder.rest;
    Some(row)
}

/// Reads the values that [`encode_rows`] has written.
struct Decoder<'a> {
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn word(&mut self) -> Option<[u8; 8]> {
        self.rest.split_off(..8)?.try_into().ok()
    }

    fn length(&mut self) -> Option<usize> {
        usize::try_from(u64::from_le_bytes(self.word()?)).ok().filter(|len| *len <= self.rest.len())
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = self.length()?;
        self.rest.split_off(..len)
    }

    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.length()?).map(|_| item(self)).collect()
    }

    fn cell(&mut self) -> Option<Option<Value>> {
        if let Some(rest) = self.rest.strip_prefix(&[MISSING]) {
            self.rest = rest;
            return Some(None);
        }
        self.value(MAX_DEPTH).map(Some)
    }

    fn value(&mut self, max_depth: usize) -> Option<Value> {
        let depth = max_depth.checked_sub(1)?;
        let entry = |it: &mut Self| Some(MapEntry { name: it.bytes()?.into(), value: it.value(depth)? });
        Some(match *self.rest.split_off_first()? {
            NULL => Value::Null,
            NUMBER => Value::Number(f64::from_le_bytes(self.word()?)),
            STRING => Value::string(self.bytes()?),
            ARRAY => Value::Array(self.list(|it| it.value(depth))?.into()),
            MAP => Value::Map(self.list(entry)?.into()),
            _ => return None,
        })
    }
}
