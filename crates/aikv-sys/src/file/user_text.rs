//! Reads the text files that people write: configurations, ACL files and PEM files. Windows tools save them
//! with a byte order mark, and PowerShell in UTF-16.

use encoding_rs::Encoding;
use std::io::{self, ErrorKind};
use std::path::Path;

/// Reads a file through [`decode_user_text`].
///
/// # Errors
/// Returns the OS error or that of the decoding. Neither names the path.
pub fn read_user_text(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    decode_user_text(std::fs::read(path)?)
}

/// Converts a text with a byte order mark to UTF-8 without one. Any other text keeps its bytes, because
/// passwords and key patterns need not be UTF-8.
///
/// # Errors
/// Fails if the text contradicts its mark.
pub fn decode_user_text(bytes: Vec<u8>) -> io::Result<Vec<u8>> {
    let Some((encoding, mark_len)) = Encoding::for_bom(&bytes) else { return Ok(bytes) };
    let text = encoding.decode_without_bom_handling_and_without_replacement(&bytes[mark_len..]);
    text.map(|text| text.into_owned().into_bytes()).ok_or_else(|| {
        let reason =
            format!("the text has the byte order mark of {0}, but is not valid {0}", encoding.name());
        io::Error::new(ErrorKind::InvalidData, reason)
    })
}

/// Returns the name of the encoding whose byte order mark starts `bytes`.
pub fn marked_encoding(bytes: &[u8]) -> Option<&'static str> {
    Encoding::for_bom(bytes).map(|(encoding, _)| encoding.name())
}
