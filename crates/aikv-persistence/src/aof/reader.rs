//! Parses the commands and annotations of one AOF file, for loading and `aikv check aof`. Verifies
//! checksum annotations and distinguishes a truncated tail from corruption in the middle.

use aikv_db::resp::{OwnedArgs, push_request};
use aikv_sys::util::checksum::Crc64;
use aikv_sys::util::num;
use std::fmt;
use std::io::{self, Read, Seek, SeekFrom};

/// Minimum size of a read from the source.
const READ_CHUNK_BYTES: usize = 256 * 1024;
/// Length limit for a RESP header or an annotation, including the line ending.
const MAX_LINE_BYTES: usize = 1024;
/// Prefix of a checksum annotation.
pub(crate) const CHECKSUM_PREFIX: &[u8] = b"#CRC:";
/// Prefix of a timestamp annotation.
pub(crate) const TIMESTAMP_PREFIX: &[u8] = b"#TS:";
/// Prefix of a [`ReplAnnotation`].
const REPL_PREFIX: &[u8] = b"#AT:";

/// One item of an AOF file, returned by [`AofReader::read`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AofItem {
    /// A command. Its arguments are in the caller's buffer.
    Command,
    /// The Unix time in seconds at which the following commands were written.
    Timestamp(i64),
    /// A checksum annotation that matched, or was not verified.
    Checksum,
    /// The replication ID and offset of the following commands.
    ReplPosition(ReplAnnotation),
    /// Any other line that starts with `#`.
    UnknownAnnotation,
    /// The file ends here, between two items.
    Eof,
}

/// A position in an AOF file, ordered by offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FilePosition {
    pub(crate) offset: u64,
    /// One-based line number.
    pub(crate) line: u64,
}

/// An `#AT` annotation, which ties a point in an AOF file to a replication ID and offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplAnnotation {
    pub(crate) replid: String,
    /// Replication offset of the next command.
    pub(crate) offset: u64,
    /// The selected database. Set only if this server forwards a primary's stream. In that case, a `SELECT`
    /// follows the annotation, because Redis ignores annotations when it loads the file. That `SELECT` does
    /// not count toward the replication offset.
    pub(crate) db: Option<usize>,
}

impl ReplAnnotation {
    /// Returns the annotation line and, if `db` is set, the `SELECT` that follows it.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let ReplAnnotation { replid, offset, db } = self;
        let mut lines = [REPL_PREFIX, format!("{replid}:{offset}").as_bytes()].concat();
        let Some(db) = db.map(|db| db.to_string()) else { return [&lines[..], b"\r\n"].concat() };
        lines.extend_from_slice(format!(":{db}\r\n").as_bytes());
        push_request(&mut lines, [&b"SELECT"[..], db.as_bytes()].into_iter());
        lines
    }

    /// Parses the text after `#AT:`.
    fn parse(text: &[u8]) -> Option<ReplAnnotation> {
        let mut fields = std::str::from_utf8(text).ok()?.split(':');
        let (replid, offset) = (fields.next()?.to_owned(), fields.next()?.parse().ok()?);
        let db = fields.next().map(str::parse).transpose().ok()?;
        Some(ReplAnnotation { replid, offset, db })
    }
}

/// An error in an AOF file, with its location.
#[derive(Debug)]
pub(crate) struct AofError {
    /// File offset at which the invalid command or line starts. For a checksum mismatch, the offset after the
    /// last matching checksum.
    pub(crate) valid_up_to: u64,
    /// File offset at which the error was detected.
    pub(crate) detected_at: u64,
    /// One-based number of the line in which the error was detected.
    pub(crate) line: u64,
    pub(crate) kind: AofErrorKind,
}

/// The cause of an [`AofError`].
#[derive(Debug)]
pub(crate) enum AofErrorKind {
    /// The file ends inside a command or transaction.
    UnexpectedEof,
    /// The bytes are not a valid RESP command or annotation.
    Format(&'static str),
    /// A checksum annotation does not match the preceding bytes.
    Checksum,
    Io(io::Error),
}

impl fmt::Display for AofErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AofErrorKind::UnexpectedEof => f.write_str("unexpected end of file"),
            AofErrorKind::Format(message) => f.write_str(message),
            AofErrorKind::Checksum => f.write_str("checksum mismatch"),
            AofErrorKind::Io(error) => write!(f, "{error}"),
        }
    }
}

impl fmt::Display for AofError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at offset {}", self.kind, self.detected_at)?;
        if self.valid_up_to != self.detected_at {
            write!(f, " (valid up to offset {})", self.valid_up_to)?;
        }
        Ok(())
    }
}

/// Whether an [`AofReader`] verifies checksum annotations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AofChecksumMode {
    /// A mismatch is an error.
    Verify,
    /// Checksum annotations are accepted without comparison.
    Skip,
}

/// A buffered parser for one AOF file in RESP format.
pub(crate) struct AofReader<R: Read> {
    source: R,
    buffer: Vec<u8>,
    /// Index of the next unread byte in `buffer`.
    next: usize,
    /// File offset of `buffer[0]`.
    buffer_offset: u64,
    /// Number of bytes of `buffer` included in `crc`.
    crc_pos: usize,
    /// Running checksum of the file. `None` if reading did not start at offset 0.
    crc: Option<Crc64>,
    verify: AofChecksumMode,
    /// File length. An argument that would extend past the end of the file is reported as truncated, and no
    /// memory is allocated for that argument.
    length: u64,
    line: u64,
    /// File offset of the item being parsed.
    item_offset: u64,
    /// The position after the last checksum annotation. All earlier bytes are verified.
    verified: FilePosition,
}

impl<R: Read> AofReader<R> {
    /// Creates a reader at the start of a file of `length` bytes.
    pub(crate) fn new(source: R, length: u64, verify: AofChecksumMode) -> Self {
        AofReader {
            source,
            buffer: Vec::new(),
            next: 0,
            buffer_offset: 0,
            crc_pos: 0,
            crc: Some(Crc64::new()),
            verify,
            length,
            line: 1,
            item_offset: 0,
            verified: FilePosition { offset: 0, line: 1 },
        }
    }

    /// Creates a reader that starts at `offset`, for example after an RDB preamble. `buffered` holds bytes
    /// that were already read from `source`, starting at `offset`. Checksums are not verified, because the
    /// preceding bytes are unknown.
    pub(crate) fn starting_at(source: R, buffered: Vec<u8>, offset: u64, length: u64) -> Self {
        let mut reader = AofReader::new(source, length, AofChecksumMode::Skip);
        reader.buffer = buffered;
        reader.buffer_offset = offset;
        reader.item_offset = offset;
        reader.crc = None;
        reader.verified.offset = offset;
        reader
    }

    /// Returns the file offset of the next unread byte.
    pub(crate) fn position(&self) -> u64 {
        self.buffer_offset + self.next as u64
    }

    /// Returns the current one-based line number.
    pub(crate) fn line(&self) -> u64 {
        self.line
    }

    /// Returns where a repair should truncate `file`, in which this reader has found `error`. That is the
    /// damage itself, unless a failed checksum covers earlier commands, which may then be corrupt even though
    /// they parse. A checksum that the reader could not reach counts as failed, because it covers the damage.
    pub(crate) fn repair_point(
        &self,
        mut file: impl Read + Seek,
        error: &AofError,
    ) -> io::Result<FilePosition> {
        let start = self.verified.offset;
        // The damage may have moved the annotation away from the offset that it records.
        let covers_damage = |found: FoundChecksum| found.recorded_offset > start;
        let has_failed_checksum = match error.kind {
            AofErrorKind::Checksum => true,
            // A checksum line in a torn tail is incomplete, or part of a value.
            _ if classify_tail(&mut file, error)? == TailState::Truncated => false,
            _ => self.verify == AofChecksumMode::Verify && has_checksum_after(file, start, covers_damage)?,
        };
        let damage = FilePosition { offset: error.valid_up_to, line: error.line };
        Ok(if has_failed_checksum { self.verified } else { damage })
    }

    /// Returns the checksum of all bytes consumed, or `None` if reading did not start at offset 0.
    pub(crate) fn checksum(&mut self) -> Option<u64> {
        self.update_crc();
        self.crc.as_ref().map(Crc64::value)
    }

    /// Parses the next item. For a command, replaces the contents of `args` with its arguments.
    pub(crate) fn read(&mut self, args: &mut OwnedArgs) -> Result<AofItem, AofError> {
        self.item_offset = self.position();
        if self.fill(1)? == 0 {
            return Ok(AofItem::Eof);
        }
        match self.buffer[self.next] {
            b'#' => self.read_annotation(),
            b'*' => self.read_command(args),
            _ => Err(self.error(AofErrorKind::Format("expected a command or an annotation"))),
        }
    }

    fn read_command(&mut self, args: &mut OwnedArgs) -> Result<AofItem, AofError> {
        args.clear();
        let argc = self.read_header(b'*', "expected an argument count")?;
        if argc < 1 {
            return Err(self.error(AofErrorKind::Format("argument count must be positive")));
        }
        for _ in 0..argc {
            let length = self.read_header(b'$', "expected an argument length")?;
            if length < 0 {
                return Err(self.error(AofErrorKind::Format("negative argument length")));
            }
            let length = length as u64;
            if length.saturating_add(2) > self.length.saturating_sub(self.position()) {
                return Err(self.eof_error());
            }
            let length = length as usize;
            if self.fill(length + 2)? < length + 2 {
                return Err(self.eof_error());
            }
            let from = self.next;
            args.push(&self.buffer[from..from + length]);
            self.next += length;
            if self.buffer[self.next..self.next + 2] != *b"\r\n" {
                return Err(self.error(AofErrorKind::Format("expected CRLF after an argument")));
            }
            self.next += 2;
            self.line += 1;
        }
        Ok(AofItem::Command)
    }

    /// Parses a RESP header such as `*3` or `$5` and returns the number.
    fn read_header(&mut self, prefix: u8, expected: &'static str) -> Result<i64, AofError> {
        let offset = self.position();
        let line = self.read_line()?;
        let number = match line.split_first() {
            Some((first, digits)) if *first == prefix => num::parse_i64(digits),
            _ => None,
        };
        number.ok_or_else(|| {
            self.rewind_to(offset);
            self.error(AofErrorKind::Format(expected))
        })
    }

    fn read_annotation(&mut self) -> Result<AofItem, AofError> {
        let sum = if self.verify == AofChecksumMode::Verify { self.checksum() } else { None };
        let offset = self.position();
        let line = self.read_line()?;
        if let Some(seconds) = line.strip_prefix(TIMESTAMP_PREFIX) {
            return match num::parse_i64(seconds) {
                Some(seconds) => Ok(AofItem::Timestamp(seconds)),
                None => Ok(AofItem::UnknownAnnotation),
            };
        }
        if let Some(text) = line.strip_prefix(REPL_PREFIX) {
            return Ok(ReplAnnotation::parse(text).map_or(AofItem::UnknownAnnotation, AofItem::ReplPosition));
        }
        let Some(annotation) = line.strip_prefix(CHECKSUM_PREFIX) else {
            return Ok(AofItem::UnknownAnnotation);
        };
        match (parse_checksum(annotation), sum) {
            (Some(found), Some(sum)) if found != (sum, offset) => {
                self.rewind_to(offset);
                Err(AofError { valid_up_to: self.verified.offset, ..self.error(AofErrorKind::Checksum) })
            }
            (Some(_), _) => {
                self.verified = FilePosition { offset: self.position(), line: self.line };
                Ok(AofItem::Checksum)
            }
            (None, None) => Ok(AofItem::UnknownAnnotation),
            (None, Some(_)) => {
                self.rewind_to(offset);
                Err(self.error(AofErrorKind::Format("malformed checksum annotation")))
            }
        }
    }

    /// Moves the read position back to `offset`, the start of the line just read, so that an error points at
    /// that line. An index into `buffer` would not work, because reading the line may have shifted the
    /// buffer.
    fn rewind_to(&mut self, offset: u64) {
        self.next = (offset - self.buffer_offset) as usize;
    }

    /// Consumes a line and returns it without the line ending.
    fn read_line(&mut self) -> Result<&[u8], AofError> {
        let mut searched = 0;
        let length = loop {
            let unread = &self.buffer[self.next..];
            if let Some(at) = unread[searched..].iter().position(|byte| *byte == b'\n') {
                break searched + at;
            }
            searched = unread.len();
            if searched >= MAX_LINE_BYTES {
                return Err(self.error(AofErrorKind::Format("line too long")));
            }
            if self.fill(searched + 1)? == searched {
                return Err(self.eof_error());
            }
        };
        let start = self.next;
        self.next += length + 1;
        self.line += 1;
        let line = &self.buffer[start..start + length];
        match line.strip_suffix(b"\r") {
            Some(line) => Ok(line),
            // Accept a bare LF after an annotation, which may have been written by hand.
            None if line.first() == Some(&b'#') => Ok(line),
            None => {
                self.next = start + length;
                Err(self.error(AofErrorKind::Format("expected CRLF at the end of the line")))
            }
        }
    }

    /// Reads until `wanted` unread bytes are buffered. Returns `wanted`, or fewer at the end of the file.
    fn fill(&mut self, wanted: usize) -> Result<usize, AofError> {
        if self.buffer.len() - self.next < wanted && self.next > 0 {
            self.update_crc();
            self.buffer.drain(..self.next);
            self.buffer_offset += self.next as u64;
            self.crc_pos -= self.next;
            self.next = 0;
            // The memory of a big argument is needed for the data that follows.
            self.buffer.shrink_to(wanted + 2 * READ_CHUNK_BYTES);
        }
        while self.buffer.len() - self.next < wanted {
            let len = self.buffer.len();
            let read_size = READ_CHUNK_BYTES.max(wanted.saturating_sub(len).min(64 << 20));
            aikv_sys::util::resize_zeroed(&mut self.buffer, len + read_size);
            let read = self.source.read(&mut self.buffer[len..]);
            self.buffer.truncate(len + *read.as_ref().unwrap_or(&0));
            match read {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.error(AofErrorKind::Io(error))),
            }
        }
        Ok((self.buffer.len() - self.next).min(wanted))
    }

    /// Returns some of the bytes that follow the last item.
    pub(crate) fn buffered(&self) -> &[u8] {
        &self.buffer[self.next..]
    }

    fn update_crc(&mut self) {
        if let Some(sum) = &mut self.crc
            && self.crc_pos < self.next
        {
            sum.update(&self.buffer[self.crc_pos..self.next]);
        }
        self.crc_pos = self.next;
    }

    fn eof_error(&self) -> AofError {
        self.error(AofErrorKind::UnexpectedEof)
    }

    /// Returns an error located at the item being parsed.
    fn error(&self, kind: AofErrorKind) -> AofError {
        AofError { valid_up_to: self.item_offset, detected_at: self.position(), line: self.line, kind }
    }
}

/// Parses the text after `#CRC:` into the checksum and the file offset.
fn parse_checksum(text: &[u8]) -> Option<(u64, u64)> {
    let (digits, offset) = (text.get(..16)?, text.get(16..)?);
    let digits = std::str::from_utf8(digits).ok().filter(|d| d.bytes().all(|b| b.is_ascii_hexdigit()))?;
    Some((u64::from_str_radix(digits, 16).ok()?, num::parse_u64(offset.strip_prefix(b"@")?)?))
}

/// Classifies the part of an AOF file that follows an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TailState {
    /// The last write was incomplete (a torn write), so the tail can be removed safely.
    Truncated,
    /// The file is corrupt, and removing the tail may lose completed writes.
    Corrupt,
}

/// Distinguishes a truncated tail from corruption.
///
/// An unexpected end of file does not always mean truncation: a corrupt argument length can point past the
/// end of the file. To detect that case, this function searches past the error for a checksum annotation
/// whose recorded offset matches its actual position. Such an annotation proves that the data before it was
/// written completely, so the error is not a torn write. A zero-filled tail counts as truncated, because some
/// file systems leave zeros at the end of a file after a power failure.
pub(crate) fn classify_tail(mut file: impl Read + Seek, error: &AofError) -> io::Result<TailState> {
    match error.kind {
        AofErrorKind::UnexpectedEof => {
            let is_in_place = |found: FoundChecksum| found.recorded_offset == found.offset;
            let was_complete = has_checksum_after(file, error.valid_up_to, is_in_place)?;
            Ok(if was_complete { TailState::Corrupt } else { TailState::Truncated })
        }
        AofErrorKind::Format(_) => {
            file.seek(SeekFrom::Start(error.valid_up_to))?;
            let (zeros, length) = trailing_zeros(file, error.valid_up_to)?;
            let torn = zeros < length && zeros <= error.detected_at + MAX_LINE_BYTES as u64;
            Ok(if torn { TailState::Truncated } else { TailState::Corrupt })
        }
        AofErrorKind::Checksum | AofErrorKind::Io(_) => Ok(TailState::Corrupt),
    }
}

/// Returns the offset at which the trailing zeros start, and the file length. `file` must be positioned at
/// `offset`.
fn trailing_zeros(mut file: impl Read, mut offset: u64) -> io::Result<(u64, u64)> {
    let mut zeros = offset;
    let mut chunk = vec![0; READ_CHUNK_BYTES];
    loop {
        let n = file.read(&mut chunk)?;
        if n == 0 {
            return Ok((zeros, offset));
        }
        if let Some(last) = chunk[..n].iter().rposition(|byte| *byte != 0) {
            zeros = offset + last as u64 + 1;
        }
        offset += n as u64;
    }
}

/// A checksum annotation that was found without parsing, so it may also be part of a value.
struct FoundChecksum {
    offset: u64,
    recorded_offset: u64,
}

/// Returns true if a checksum annotation that satisfies `is_match` occurs after the offset `from`.
fn has_checksum_after(
    mut file: impl Read + Seek,
    from: u64,
    is_match: impl Fn(FoundChecksum) -> bool,
) -> io::Result<bool> {
    /// Maximum length of the annotation: prefix, checksum, `@`, offset and CRLF.
    const MAX_ANNOTATION_BYTES: usize = 5 + 16 + 1 + 20 + 2;
    file.seek(SeekFrom::Start(from))?;
    let mut window: Vec<u8> = Vec::new();
    let mut window_offset = from;
    loop {
        let len = window.len();
        aikv_sys::util::resize_zeroed(&mut window, len + READ_CHUNK_BYTES);
        let n = file.read(&mut window[len..])?;
        window.truncate(len + n);
        let found = window.windows(CHECKSUM_PREFIX.len()).enumerate().filter(|(_, w)| *w == CHECKSUM_PREFIX);
        for (at, _) in found {
            let rest = &window[at + CHECKSUM_PREFIX.len()..];
            let end = rest.iter().take(MAX_ANNOTATION_BYTES).position(|byte| *byte == b'\r');
            let Some((_, recorded_offset)) = end.and_then(|end| parse_checksum(&rest[..end])) else {
                continue;
            };
            // Ignore a match at `from`: that line may be the truncated one.
            let offset = window_offset + at as u64;
            if offset > from && is_match(FoundChecksum { offset, recorded_offset }) {
                return Ok(true);
            }
        }
        if n == 0 {
            return Ok(false);
        }
        let kept = window.len().min(MAX_ANNOTATION_BYTES);
        window_offset += (window.len() - kept) as u64;
        window.drain(..window.len() - kept);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Cursor;

    /// Returns the first error in `file`.
    fn first_error(file: &[u8]) -> AofError {
        let mut reader = AofReader::new(file, file.len() as u64, AofChecksumMode::Verify);
        loop {
            match reader.read(&mut OwnedArgs::default()) {
                Ok(item) => assert_ne!(item, AofItem::Eof, "the file has no error"),
                Err(error) => return error,
            }
        }
    }

    #[test]
    fn corrupt_line_that_spans_two_reads_is_not_a_torn_write() {
        const COMMAND: &[u8] = b"*1\r\n$4\r\nPING\r\n";
        for line in ["*corrupt_argument_count\r\n", "#CRC:corrupt_checksum\r\n"] {
            let mut file = COMMAND.repeat((READ_CHUNK_BYTES - 1) / COMMAND.len());
            let line_offset = file.len() as u64;
            file.extend_from_slice(line.as_bytes());
            // Complete commands follow, and then the zeros that a power failure can leave.
            file.extend_from_slice(&COMMAND.repeat(1000));
            file.extend_from_slice(&[0; 100]);

            let error = first_error(&file);
            assert_eq!(error.detected_at, line_offset, "{line}");
            assert_eq!(classify_tail(Cursor::new(&file), &error).unwrap(), TailState::Corrupt, "{line}");
        }
    }
}
