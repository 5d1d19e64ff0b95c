//! The end of a relayed connection after a planned leader change. The follower half-closes the connection
//! when it sees the new term. The old leader then sends the remaining replies, this trailer, and EOF:
//!
//! ```text
//! <marker> <is awaited: u8> <session length: u64> <input length: u64> <session> <unexecuted input>
//! ```
//!
//! The connection has no other framing, so the follower searches for the marker, but only after its
//! half-close. The marker is a secret of the connection, so no stored value can imitate a trailer.

use aikv_sys::process::os_random;
use aikv_sys::util::digest::hex;

/// The content of a trailer.
pub(super) struct Trailer {
    pub session: String,
    /// See [`OutgoingSession::is_awaited`](crate::server::ha::sessions::OutgoingSession::is_awaited).
    pub is_awaited: bool,
    pub input: Vec<u8>,
}

/// Returns a random marker. A reply ends with a line feed and a marker has none, so the end of a reply is
/// never held back as the possible start of a marker.
pub(super) fn new_marker() -> String {
    let mut bytes = [0; 16];
    os_random(&mut bytes);
    format!("\u{1}{}", hex(&bytes))
}

/// Returns how many of `bytes` are certain to precede the trailer. A client can see which bytes are held
/// back, so that must not depend on how much of the secret they match.
pub(super) fn reply_len(bytes: &[u8], marker: &str) -> usize {
    let marker = marker.as_bytes();
    let may_start_marker = |at: &usize| match bytes.get(*at..at + marker.len()) {
        Some(candidate) => candidate == marker,
        None => !bytes[*at..].contains(&b'\n'),
    };
    (0..bytes.len()).filter(|at| bytes[*at] == marker[0]).find(may_start_marker).unwrap_or(bytes.len())
}

impl Trailer {
    pub(super) fn encode(&self, marker: &str) -> Vec<u8> {
        let [session_len, input_len] =
            [self.session.len(), self.input.len()].map(|n| (n as u64).to_le_bytes());
        let is_awaited = [u8::from(self.is_awaited)];
        [marker.as_bytes(), &is_awaited, &session_len, &input_len, self.session.as_bytes(), &self.input]
            .concat()
    }

    /// Returns `None` unless `bytes` is exactly one complete trailer.
    pub(super) fn decode(bytes: &[u8], marker: &str) -> Option<Trailer> {
        let (is_awaited, rest) = bytes.strip_prefix(marker.as_bytes())?.split_first()?;
        let (session_len, rest) = rest.split_first_chunk()?;
        let (input_len, rest) = rest.split_first_chunk()?;
        let (session, input) = rest.split_at_checked(u64::from_le_bytes(*session_len) as usize)?;
        let session = String::from_utf8(session.to_vec()).ok()?;
        (input.len() as u64 == u64::from_le_bytes(*input_len)).then(|| Trailer {
            session,
            is_awaited: *is_awaited != 0,
            input: input.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_part_of_a_truncated_trailer_is_forwarded_or_decoded() {
        let (marker, replies) = (new_marker(), b"$2\r\n\x01a\r\n");
        let trailer =
            Trailer { session: "session".into(), is_awaited: true, input: b"PING".to_vec() }.encode(&marker);
        for len in 0..=trailer.len() {
            assert_eq!(reply_len(&[replies, &trailer[..len]].concat(), &marker), replies.len());
            assert_eq!(Trailer::decode(&trailer[..len], &marker).is_some(), len == trailer.len());
        }
        let near_miss = format!("{}x", &marker[..marker.len() - 1]);
        assert!(reply_len(&trailer, &near_miss) > 0 && Trailer::decode(&trailer, &near_miss).is_none());
    }

    #[test]
    fn held_bytes_do_not_reveal_a_prefix_of_the_marker() {
        let (marker, other) = (new_marker(), new_marker());
        for len in 0..marker.len() {
            let guess = format!("reply{}", &marker[..len]);
            assert_eq!(reply_len(guess.as_bytes(), &marker), reply_len(guess.as_bytes(), &other));
        }
    }
}
