//! `DUMP` and `RESTORE` payloads: an RDB-encoded value followed by a footer. The footer holds the RDB version
//! (`u16`) and a CRC-64 of the value and the version. Both numbers are little-endian.

use super::decode::PartialValue;
use super::encode::{rdb_type_for, write_value};
use super::format::{RdbFlavor, RdbFormat, RdbType, VERSION_DEFAULT, kind, opcode};
use super::input::RdbInput;
use super::output::{Compression, RdbOutput};
use super::stream::{ConsumerTimes, write_stream};
use super::template::{self, Templates};
use super::{RdbError, RdbErrorKind};
use aikv_db::budget::Budget;
use aikv_db::value::hash::HashView;
use aikv_db::value::{EncodingLimits, Entry, NewKey, ValueType, entry_type, is_empty};
use aikv_sys::util::checksum::crc64;
use std::io::{self, Read, Write};

/// Size of the version and the checksum, in bytes.
pub(super) const FOOTER_BYTES: usize = 10;
/// A payload of up to this size needs no read buffer, and cannot expand beyond the guaranteed memory.
const UNCHARGED_BYTES: usize = 8 << 10;
/// Whether the checksum of a `DUMP` payload is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadChecksum {
    /// Rejects a payload with a wrong checksum.
    Verify,
    /// Set by `DEBUG SET-SKIP-CHECKSUM-VALIDATION`.
    Skip,
}

/// Serializes an entry's value, using the lowest RDB version that can represent it.
pub fn dump(entry: &Entry, compression: Compression) -> Vec<u8> {
    let mut payload = Vec::new();
    dump_into(&mut payload, entry, compression);
    payload
}

/// Like [`dump`], but appends to `buffer`, which must be in memory.
pub fn dump_into(buffer: &mut dyn Write, entry: &Entry, compression: Compression) {
    let mut out = RdbOutput::new(buffer, compression);
    let rdb_type = rdb_type_for(entry, VERSION_DEFAULT);
    out.byte(rdb_type);
    write_value(&mut out, entry, rdb_type);
    finish_payload(out, rdb_type);
}

/// Serializes a hash without the TTLs of its fields, for a server that encodes field TTLs differently.
pub fn dump_without_field_ttls(hash: HashView<'_>) -> Vec<u8> {
    let mut out = RdbOutput::new(Vec::new(), Compression::from_enabled(false));
    out.byte(kind::HASH);
    out.length(hash.len() as u64);
    for item in hash.iter() {
        out.value(item.field);
        out.value(item.value);
    }
    finish_payload(out, kind::HASH)
}

/// Serializes a stream without the times at which its consumers were last seen, which a replay resets.
pub(crate) fn dump_without_consumer_times(entry: &Entry) -> Vec<u8> {
    let mut out = RdbOutput::new(Vec::new(), Compression::from_enabled(false));
    let rdb_type = rdb_type_for(entry, VERSION_DEFAULT);
    write_stream(&mut out, aikv_db::value::stream::view(entry), rdb_type, ConsumerTimes::Omitted);
    finish_payload(out, rdb_type)
}

fn finish_payload<W: Write>(mut out: RdbOutput<W>, rdb_type: u8) -> W {
    out.bytes(&kind::min_version(rdb_type).to_le_bytes());
    let (mut payload, checksum) = out.finish().expect("writing to memory cannot fail");
    payload.write_all(&checksum.value().to_le_bytes()).expect("writing to memory cannot fail");
    payload
}

/// Serializes the source code of function libraries for `FUNCTION DUMP`.
pub fn dump_libraries(sources: &[&[u8]], compression: Compression) -> Vec<u8> {
    let mut out = RdbOutput::new(Vec::new(), compression);
    for source in sources {
        out.byte(opcode::FUNCTION);
        out.string(source);
    }
    out.bytes(&VERSION_DEFAULT.to_le_bytes());
    let (mut payload, checksum) = out.finish().expect("writing to a Vec cannot fail");
    payload.extend_from_slice(&checksum.value().to_le_bytes());
    payload
}

/// Extracts the library sources from a `FUNCTION DUMP` payload that has passed [`verify`].
///
/// # Errors
/// Fails if the payload is corrupt or contains anything but libraries in the current format.
pub fn restore_libraries(payload: &[u8]) -> Result<Vec<Vec<u8>>, RdbError> {
    let mut input = RdbInput::from_payload(&payload[..payload.len().saturating_sub(FOOTER_BYTES)]);
    let mut sources = Vec::new();
    while input.buffered() > 0 {
        match input.byte()? {
            opcode::FUNCTION => sources.push(input.string()?.bytes().into_owned()),
            opcode::FUNCTION_PRE_GA => {
                return Err(
                    input.error(RdbErrorKind::Rejected("Pre-GA function format not supported".to_owned()))
                );
            }
            _ => return Err(input.error(RdbErrorKind::Rejected("given type is not a function".to_owned()))),
        }
    }
    Ok(sources)
}

/// Returns true if a payload has a footer with a matching checksum, or with 0, which means none. The version
/// may be newer than this build knows, because a changed encoding always gets a new type number.
pub fn verify(payload: &[u8], checksum: PayloadChecksum) -> bool {
    let Some((body, sum)) = payload.split_last_chunk::<8>() else { return false };
    let sum = u64::from_le_bytes(*sum);
    payload.len() >= FOOTER_BYTES && (checksum == PayloadChecksum::Skip || sum == 0 || sum == crc64(body))
}

pub(super) fn format_of(payload: &[u8]) -> RdbFormat {
    let version = payload.len().checked_sub(FOOTER_BYTES).and_then(|at| payload[at..].first_chunk());
    RdbFormat::from_payload_version(version.map_or(VERSION_DEFAULT, |version| u16::from_le_bytes(*version)))
}

/// Returns the payload that replicas get for a `RESTORE` of `payload` that has produced `entry`, or `None` if
/// that is `payload` itself. Redis checks the footer more strictly than [`verify`], and a replica silently
/// skips a command that fails.
pub fn portable(payload: &[u8], entry: &Entry, compression: Compression) -> Option<Vec<u8>> {
    let rdb_type = *payload.first()?;
    let format = format_of(payload);
    let is_valkey_type = format.flavor == RdbFlavor::Valkey && rdb_type >= kind::VALKEY_FIRST_DIVERGENT;
    // Release 0.2.0 reads neither a bitmap nor the newest encoding of suggestions.
    let is_newer = rdb_type == kind::BITMAP || entry_type(entry) == ValueType::Suggestions;
    if is_valkey_type || is_newer || template::is_record(format, rdb_type) {
        return Some(dump(entry, compression));
    }
    with_portable_footer(payload, kind::min_version(rdb_type))
}

/// Like [`portable`], for `FUNCTION RESTORE`.
pub fn portable_libraries(payload: &[u8]) -> Option<Vec<u8>> {
    with_portable_footer(payload, VERSION_DEFAULT)
}

/// Returns `None` if the payload already has a checksum, and no newer version than it needs.
fn with_portable_footer(payload: &[u8], needed_version: u16) -> Option<Vec<u8>> {
    if format_of(payload).version <= needed_version && !payload.ends_with(&[0; 8]) {
        return None;
    }
    let mut portable = payload.to_vec();
    portable.truncate(payload.len().checked_sub(FOOTER_BYTES)?);
    portable.extend_from_slice(&needed_version.to_le_bytes());
    portable.extend_from_slice(&crc64(&portable).to_le_bytes());
    Some(portable)
}

/// Returns true if a payload has the type of a set with member TTLs, which release 0.2.0 cannot load.
pub fn has_member_ttls(payload: &[u8]) -> bool {
    matches!(payload, [kind::SET_LISTPACK_EX | kind::SET_METADATA, ..])
}

/// Describes the type of a payload that has passed [`verify`], if only a newer server can load the value.
pub fn unsupported_type(payload: &[u8]) -> Option<String> {
    if let ([kind::BITMAP, rest @ ..], RdbFlavor::Redis) = (payload, format_of(payload).flavor) {
        return super::bitmap::refusal(RdbInput::new(rest).length().ok()?);
    }
    super::unsupported::describe(format_of(payload), *payload.first()?)
}

/// Decodes a payload that has passed [`verify`] into an entry for `key`. Returns `None` if the value is an
/// empty collection.
///
/// # Errors
/// Fails if the value is corrupt or has an unsupported type.
pub fn restore(
    payload: &[u8],
    key: &[u8],
    expiry: Option<i64>,
    limits: &EncodingLimits,
) -> Result<Option<Entry>, RdbError> {
    restore_within(payload, NewKey { key, expiry }, limits, &Budget::unlimited())
}

/// Reads a payload for as long as the decoded part fits in a budget.
struct ChargedPayload<'a> {
    rest: &'a [u8],
    budget: &'a Budget,
}

impl Read for ChargedPayload<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.budget.reserve(0).map_err(|_| io::ErrorKind::OutOfMemory)?;
        self.rest.read(buffer)
    }
}

/// Like [`restore`], but charges the value as it grows, because a compressed payload hides its size.
///
/// # Errors
/// Also fails if the budget is exceeded.
pub fn restore_within(
    payload: &[u8],
    key: NewKey<'_>,
    limits: &EncodingLimits,
    budget: &Budget,
) -> Result<Option<Entry>, RdbError> {
    let body = &payload[..payload.len().saturating_sub(FOOTER_BYTES)];
    let (start, rest) = body.split_at(body.len().min(UNCHARGED_BYTES));
    let mut input = RdbInput::with_bytes(start.to_vec(), ChargedPayload { rest, budget }).without_checksum();
    let (number, format) = (input.byte()?, format_of(payload));
    let mut partial = if template::is_record(format, number) {
        PartialValue::complete(Templates::default().read_hash(&mut input, number, key, limits)?, number)
    } else {
        PartialValue::start(&mut input, RdbType { number, flavor: format.flavor }, key, limits)?
    };
    let complete = partial.step(&mut input, limits, u64::MAX)?;
    debug_assert!(complete, "a step without a byte limit completes the value");
    if number == kind::BITMAP && budget.reserve(0).is_err() {
        return Err(input.error(RdbErrorKind::Io(io::ErrorKind::OutOfMemory.into())));
    }
    if input.position() < body.len() as u64 {
        return Err(input.corrupt("Trailing bytes after the value"));
    }
    Ok(Some(partial.into_entry()).filter(|entry| !is_empty(entry)))
}
