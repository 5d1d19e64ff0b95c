//! Stream entry IDs.

use aikv_collections::shared::Share;
use std::ops::Deref;

/// The ID of a stream entry, `<ms>-<seq>`, ordered by `ms` and then by `seq`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    /// Unix time in ms, unless the client chose the ID.
    pub ms: u64,
    /// Sequence number within the millisecond.
    pub seq: u64,
}

impl Share for StreamId {}

impl StreamId {
    /// `0-0`, which no entry can have.
    pub const MIN: StreamId = StreamId { ms: 0, seq: 0 };
    /// The greatest ID, written as `+` in ranges.
    pub const MAX: StreamId = StreamId { ms: u64::MAX, seq: u64::MAX };

    /// Creates the ID `ms-seq`.
    pub const fn new(ms: u64, seq: u64) -> StreamId {
        StreamId { ms, seq }
    }

    /// Returns the next ID, or `None` for [`StreamId::MAX`].
    #[inline]
    pub fn next(self) -> Option<StreamId> {
        match self.seq.checked_add(1) {
            Some(seq) => Some(StreamId { ms: self.ms, seq }),
            None => self.ms.checked_add(1).map(|ms| StreamId { ms, seq: 0 }),
        }
    }

    /// Returns the previous ID, or `None` for [`StreamId::MIN`].
    #[inline]
    pub fn prev(self) -> Option<StreamId> {
        match self.seq.checked_sub(1) {
            Some(seq) => Some(StreamId { ms: self.ms, seq }),
            None => self.ms.checked_sub(1).map(|ms| StreamId { ms, seq: u64::MAX }),
        }
    }

    /// Returns the 16-byte big-endian form used in RDB files.
    #[cfg(test)]
    pub(crate) fn to_bytes(self) -> [u8; 16] {
        ((u128::from(self.ms) << 64) | u128::from(self.seq)).to_be_bytes()
    }

    /// Parses the 16-byte big-endian form.
    #[cfg(test)]
    pub(crate) fn from_bytes(bytes: [u8; 16]) -> StreamId {
        let n = u128::from_be_bytes(bytes);
        StreamId { ms: (n >> 64) as u64, seq: n as u64 }
    }

    /// Formats the ID as `<ms>-<seq>`.
    #[inline]
    pub fn text(self) -> StreamIdText {
        let (mut ms, mut seq) = (itoa::Buffer::new(), itoa::Buffer::new());
        let (ms, seq) = (ms.format(self.ms).as_bytes(), seq.format(self.seq).as_bytes());
        let mut text = StreamIdText { bytes: [0; TEXT_MAX], len: (ms.len() + 1 + seq.len()) as u8 };
        text.bytes[..ms.len()].copy_from_slice(ms);
        text.bytes[ms.len()] = b'-';
        text.bytes[ms.len() + 1..][..seq.len()].copy_from_slice(seq);
        text
    }
}

/// Two 20-digit numbers and a dash.
const TEXT_MAX: usize = 41;

/// A formatted stream ID in a stack buffer.
pub struct StreamIdText {
    bytes: [u8; TEXT_MAX],
    len: u8,
}

impl Deref for StreamIdText {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_prev_text_and_bytes_handle_boundaries() {
        let id = StreamId::new(5, u64::MAX);
        assert_eq!((id.next(), StreamId::MAX.next()), (Some(StreamId::new(6, 0)), None));
        assert_eq!((StreamId::new(6, 0).prev(), StreamId::MIN.prev()), (Some(id), None));
        assert_eq!(
            (&*StreamId::MAX.text(), StreamId::MAX.text().len()),
            (&b"18446744073709551615-18446744073709551615"[..], 41)
        );
        assert_eq!(&*StreamId::new(12, 0).text(), b"12-0");
        assert_eq!(StreamId::from_bytes(id.to_bytes()), id);
        assert_eq!(StreamId::new(1, 2).to_bytes()[..9], [0, 0, 0, 0, 0, 0, 0, 1, 0]);
    }
}
