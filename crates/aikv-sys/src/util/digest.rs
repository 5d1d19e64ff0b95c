//! Cryptographic digests: SHA-1 for scripts, SHA-256 for passwords, and HMAC-SHA256 for node authentication.

use sha1::Digest as _;

/// Returns the SHA-1 digest.
pub fn sha1(bytes: &[u8]) -> [u8; 20] {
    sha1::Sha1::digest(bytes).into()
}

/// Returns the SHA-256 digest as 64 lowercase hex digits.
pub fn sha256_hex(bytes: &[u8]) -> String {
    hex(&sha2::Sha256::digest(bytes))
}

/// Returns the HMAC-SHA256 of `text` in hex. A correct result proves knowledge of `key`.
pub fn hmac_sha256_hex(key: &[u8], text: &[u8]) -> String {
    use hmac::{KeyInit, Mac};
    let mut mac = hmac::Hmac::<sha2::Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
    mac.update(text);
    hex(&mac.finalize().into_bytes())
}

/// Encodes bytes as lowercase hex digits.
pub fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let pair = |byte: &u8| [byte >> 4, byte & 15].map(|nibble| char::from(DIGITS[usize::from(nibble)]));
    bytes.iter().flat_map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sha_digests_match_known_values() {
        assert_eq!(hex(&sha1(b"return 1")), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
        let empty = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        assert_eq!(sha256_hex(b""), empty);
    }
}
