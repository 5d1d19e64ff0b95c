//! Binary data in the JSON encodings of the topology and of messages.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Bytes that are encoded as a string with one Latin-1 character per byte, so that ASCII stays readable.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteString(pub Vec<u8>);

impl From<&[u8]> for ByteString {
    fn from(bytes: &[u8]) -> ByteString {
        ByteString(bytes.to_vec())
    }
}

impl Serialize for ByteString {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_str(&self.0.iter().copied().map(char::from).collect::<String>())
    }
}

impl<'de> Deserialize<'de> for ByteString {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<ByteString, D::Error> {
        let bytes: Result<Vec<u8>, _> = String::deserialize(input)?.chars().map(u8::try_from).collect();
        bytes.map(ByteString).map_err(D::Error::custom)
    }
}
