//! Digests of all users, by which two servers compare theirs. They ignore the order of each user's passwords.

use super::Acl;
use aikv_sys::util::checksum::crc64;
use aikv_sys::util::digest::sha256_hex;

/// Two digests of the same text.
pub struct UsersDigest {
    /// The nodes of a cluster exchange this one.
    pub crc: u64,
    /// In hexadecimal.
    pub sha256: String,
}

impl Acl {
    /// Returns the digests of the users in effect. Only the first call after a change computes them.
    pub fn users_digest(&self) -> &UsersDigest {
        self.digest.get_or_init(|| {
            let mut text = Vec::new();
            for line in self.lines() {
                let mut words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
                for passwords in words.chunk_by_mut(|a, b| a.starts_with(b"#") && b.starts_with(b"#")) {
                    passwords.sort();
                }
                text.extend(words.join(&b' '));
            }
            UsersDigest { crc: crc64(&text), sha256: sha256_hex(&text) }
        })
    }
}
