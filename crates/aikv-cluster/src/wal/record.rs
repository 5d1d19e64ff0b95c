//! The format of WAL records: a header line, followed by the payload of an entry.
//!
//! ```text
//! #RAFT:<type> <commit index> <index> <term> <length> <fsynced size> <payload checksum> <line checksum>
//! ```

use super::member_files::{add_checksum, push_hex_field, strip_checksum};
use crate::ids::LogIndex;
use crate::raft_group::LogId;
use aikv_sys::util::checksum::crc64;
use raft::eraftpb::{Entry, EntryType};
use std::io::{self, BufRead, Read};

const PREFIX: &str = "#RAFT:";
/// Upper bound on the length of a header line.
const MAX_HEADER_BYTES: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordType {
    Normal,
    ConfChange,
    /// Only updates the commit index.
    Commit,
}

impl RecordType {
    fn name(self) -> &'static str {
        match self {
            RecordType::Normal => "entry",
            RecordType::ConfChange => "members",
            RecordType::Commit => "commit",
        }
    }
}

/// The reason why the bytes at some offset are not a record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordError {
    /// The bytes end before the record does.
    Truncated,
    /// A checksum does not match.
    Invalid,
}

pub(super) struct RecordHeader {
    pub(crate) record_type: RecordType,
    pub(crate) commit: LogIndex,
    pub(crate) log_id: LogId,
    /// The size up to which the segment had been fsynced when this record was written. A power loss cannot
    /// have damaged those bytes. The size is 0 until all earlier segments are durable.
    pub(crate) synced_size: u64,
    length: usize,
    checksum: u64,
}

/// A valid record at the start of a buffer.
pub(super) struct Record<'a> {
    pub(crate) header: RecordHeader,
    pub(crate) payload: &'a [u8],
    /// The size of the header line and the payload.
    pub(crate) size: usize,
}

impl RecordHeader {
    /// Creates the header for `entry`, or for a commit record if `entry` is `None`.
    pub(crate) fn new(entry: Option<&Entry>, commit: LogIndex, synced_size: u64) -> RecordHeader {
        let record_type = match entry.map(Entry::get_entry_type) {
            Some(EntryType::EntryNormal) => RecordType::Normal,
            Some(_) => RecordType::ConfChange,
            None => RecordType::Commit,
        };
        let payload = entry.map_or(&[][..], |entry| &entry.data);
        let log_id = entry.map(LogId::of).unwrap_or_default();
        RecordHeader {
            record_type,
            commit,
            log_id,
            synced_size,
            length: payload.len(),
            checksum: crc64(payload),
        }
    }

    pub(crate) fn encode(&self) -> String {
        let mut line = String::with_capacity(MAX_HEADER_BYTES / 2);
        line.push_str(PREFIX);
        line.push_str(self.record_type.name());
        let LogId { term, index } = self.log_id;
        for number in [self.commit.0, index.0, term.0, self.length as u64, self.synced_size] {
            line.push(' ');
            line.push_str(itoa::Buffer::new().format(number));
        }
        push_hex_field(&mut line, self.checksum);
        add_checksum(line)
    }

    fn decode(line: &[u8]) -> Option<RecordHeader> {
        let mut fields = strip_checksum(line)?.strip_prefix(PREFIX)?.split(' ');
        let name = fields.next()?;
        let types = [RecordType::Normal, RecordType::ConfChange, RecordType::Commit];
        Some(RecordHeader {
            record_type: types.into_iter().find(|record_type| record_type.name() == name)?,
            commit: fields.next()?.parse().ok()?,
            log_id: LogId { index: fields.next()?.parse().ok()?, term: fields.next()?.parse().ok()? },
            length: fields.next()?.parse().ok()?,
            synced_size: fields.next()?.parse().ok()?,
            checksum: u64::from_str_radix(fields.next()?, 16).ok()?,
        })
    }
}

/// Reads the record at the start of `bytes`.
pub(super) fn read_record(bytes: &[u8]) -> Result<Record<'_>, RecordError> {
    let Some(line_end) = bytes.iter().take(MAX_HEADER_BYTES).position(|byte| *byte == b'\n') else {
        return Err(if bytes.len() < MAX_HEADER_BYTES {
            RecordError::Truncated
        } else {
            RecordError::Invalid
        });
    };
    let (line, rest) = bytes.split_at(line_end + 1);
    let header = RecordHeader::decode(line).ok_or(RecordError::Invalid)?;
    let payload = rest.get(..header.length).ok_or(RecordError::Truncated)?;
    if crc64(payload) != header.checksum {
        return Err(RecordError::Invalid);
    }
    Ok(Record { header, payload, size: line.len() + payload.len() })
}

/// Replaces the contents of `bytes` with as much of `input` as [`read_record`] needs for the next record.
pub(super) fn fetch_record(input: &mut impl BufRead, bytes: &mut Vec<u8>) -> io::Result<()> {
    bytes.clear();
    input.by_ref().take(MAX_HEADER_BYTES as u64).read_until(b'\n', bytes)?;
    let length = RecordHeader::decode(bytes).map_or(0, |header| header.length);
    input.take(length as u64).read_to_end(bytes).map(drop)
}

/// Passes the payload of each record of a segment to `consume`, including the entries that were overwritten.
///
/// # Errors
/// Fails at an incomplete or damaged record, or if `consume` fails.
pub fn read_payloads(
    mut input: &mut dyn BufRead,
    consume: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut bytes = Vec::new();
    while !input.fill_buf()?.is_empty() {
        fetch_record(&mut input, &mut bytes)?;
        let record =
            read_record(&bytes).map_err(|_| io::Error::other("a record is incomplete or damaged"))?;
        consume(record.payload)?;
    }
    Ok(())
}

/// Returns the valid records that start anywhere in `bytes`. Damaged bytes between the records are skipped.
pub(super) fn scan_records(bytes: &[u8]) -> impl Iterator<Item = Record<'_>> {
    let starts = (0..bytes.len()).filter(|start| bytes[*start..].starts_with(PREFIX.as_bytes()));
    starts.filter_map(|start| read_record(&bytes[start..]).ok())
}
