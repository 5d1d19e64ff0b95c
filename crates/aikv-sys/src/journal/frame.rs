//! The format of a ring. Its first block has the header, and each record starts on a block of its own, so
//! that a torn write cannot damage an earlier record. Numbers have 64 bits, little-endian.
//!
//! ```text
//! header  "AIKVJNL" <version> <secret> <frame: the log's length at the opening, its fingerprint there>
//! record  <frame: the offset in the log, the log's fsynced length, the bytes>
//! frame   <checksum> <offset> <number> <length> <length bytes>, padded with zeros to a block
//! ```

use super::{LogState, ReadLog};
use crate::util::checksum::{Crc64, crc64};
use std::io;

pub(super) const BLOCK_BYTES: u64 = 4096;
const MAGIC: &[u8] = b"AIKVJNL";
const VERSION: u8 = 1;
const FIELDS_BYTES: usize = 32;
/// A log's fingerprint covers this many bytes, which include a checksum of an AOF or a WAL.
const FINGERPRINT_BYTES: u64 = 512;

/// The initial value of all checksums from one opening of a ring until it is closed. Neither an older record
/// nor a client's value can pass as a record without it.
#[derive(Clone, Copy)]
pub(super) struct Secret(u64);

impl Secret {
    /// Never returns 0, with which a block of zeros would be a valid frame.
    pub(super) fn new(random: u64) -> Secret {
        Secret(random | 1)
    }

    fn checksum(self, bytes: &[u8]) -> u64 {
        let mut checksum = Crc64::resume(self.0);
        checksum.update(bytes);
        checksum.value()
    }
}

pub(super) struct Frame<'a> {
    pub(super) offset: u64,
    /// The fingerprint in a header, and the log's fsynced length in a record.
    pub(super) number: u64,
    pub(super) bytes: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Returns the space that a record of `length` bytes takes in the ring.
    pub(super) fn size(length: u64) -> u64 {
        (FIELDS_BYTES as u64 + length).next_multiple_of(BLOCK_BYTES)
    }

    /// Returns the frame at the start of `ring`, if it is whole and was written with `secret`.
    pub(super) fn decode(ring: &'a [u8], secret: Secret) -> Option<Frame<'a>> {
        let (fields, rest) = ring.split_at_checked(FIELDS_BYTES)?;
        let [checksum, offset, number, length] =
            [0, 1, 2, 3].map(|i| u64::from_le_bytes(fields.as_chunks().0[i]));
        let bytes = rest.get(..usize::try_from(length).ok()?)?;
        let is_valid = secret.checksum(&ring[8..FIELDS_BYTES + bytes.len()]) == checksum;
        (is_valid && offset.checked_add(length).is_some()).then_some(Frame { offset, number, bytes })
    }

    pub(super) fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }
}

/// Appends a frame with `length` bytes of the log, from `offset`.
fn push_frame(out: &mut Vec<u8>, secret: Secret, fields: [u64; 3], read: ReadLog<'_>) -> io::Result<()> {
    let (start, [offset, _, length]) = (out.len(), fields);
    let end = start + FIELDS_BYTES + length as usize;
    out.extend([0].iter().chain(&fields).flat_map(|field| field.to_le_bytes()));
    out.resize(end.next_multiple_of(BLOCK_BYTES as usize), 0);
    read(offset, &mut out[start + FIELDS_BYTES..end])?;
    let checksum = secret.checksum(&out[start + 8..end]);
    out[start..start + 8].copy_from_slice(&checksum.to_le_bytes());
    Ok(())
}

pub(super) fn push_header(
    out: &mut Vec<u8>,
    secret: Secret,
    start: u64,
    read: ReadLog<'_>,
) -> io::Result<()> {
    out.extend([MAGIC, &[VERSION], &secret.0.to_le_bytes()].concat());
    push_frame(out, secret, [start, fingerprint(start, read)?, 0], read)
}

pub(super) fn push_record(
    out: &mut Vec<u8>,
    secret: Secret,
    offset: u64,
    log: LogState<'_>,
) -> io::Result<()> {
    push_frame(out, secret, [offset, log.synced, log.length - offset], log.read)
}

/// Returns `None` if the ring is closed. A header is written and removed only while the log has all
/// acknowledged bytes, so a torn one counts as closed.
pub(super) fn decode_header(ring: &[u8]) -> io::Result<Option<(Secret, Frame<'_>)>> {
    match ring.strip_prefix(MAGIC) {
        Some([VERSION, rest @ ..]) => Ok(rest.split_first_chunk().and_then(|(secret, rest)| {
            let secret = Secret::new(u64::from_le_bytes(*secret));
            Some((secret, Frame::decode(rest, secret)?))
        })),
        None | Some([] | [0, ..]) => Ok(None),
        Some([version, ..]) => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            format!("the journal has format {version}; start the AiKv release that last ran here"),
        )),
    }
}

/// Returns a checksum of the log's last bytes before `end`, which distinguishes it from another log.
pub(super) fn fingerprint(end: u64, read: ReadLog<'_>) -> io::Result<u64> {
    let mut bytes = vec![0; end.min(FINGERPRINT_BYTES) as usize];
    read(end - bytes.len() as u64, &mut bytes)?;
    Ok(crc64(&bytes))
}
