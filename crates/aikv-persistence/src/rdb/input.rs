//! Reads RDB primitives: lengths, integers and strings. Handles buffering, LZF decompression and the running
//! checksum. Length fields are untrusted, so memory is allocated in proportion to the bytes that have
//! actually arrived. For a compressed string, the allocation is limited to the largest output that LZF can
//! produce from the compressed bytes.

use super::format::{length, special};
use super::probe::Probe;
use super::{RdbError, RdbErrorKind};
use aikv_collections::blob::Blob;
use aikv_sys::util::checksum::Crc64;
use aikv_sys::util::lzf;
use std::borrow::Cow;
use std::io::{self, BufRead, Read};

/// Minimum number of bytes requested from the source at a time.
const CHUNK_BYTES: usize = 64 << 10;
/// A buffer that grew beyond this capacity for a large string is shrunk afterwards.
const MAX_RETAINED_BUFFER: usize = 1 << 20;
/// Strings of at least this many bytes are read into their final [`Blob`] chunk by chunk.
pub(super) const BLOB_MIN_LEN: u64 = 1 << 20;

/// A buffered reader of RDB primitives.
pub(super) struct RdbInput<R: Read> {
    pub(super) source: R,
    buffer: Vec<u8>,
    /// Offset of the next unread byte in `buffer`.
    pos: usize,
    /// Offset in `buffer` up to which the checksum has been updated.
    checksummed: usize,
    /// Offset of `buffer[0]` in the input.
    buffer_offset: u64,
    checksum: Option<Crc64>,
    decompressed: Vec<u8>,
    /// Sees each string that is read or skipped, except for a blob.
    pub(super) probe: Option<Probe>,
}

/// A decoded RDB string, which may have been stored in an integer encoding.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RdbString<'a> {
    Integer(i64),
    Bytes(&'a [u8]),
}

impl<'a> RdbString<'a> {
    /// Returns the bytes, formatting an integer in decimal.
    pub(super) fn bytes(self) -> Cow<'a, [u8]> {
        match self {
            RdbString::Integer(n) => Cow::Owned(n.to_string().into_bytes()),
            RdbString::Bytes(bytes) => Cow::Borrowed(bytes),
        }
    }
}

/// A length, or the special string encoding that replaces it.
enum Length {
    Plain(u64),
    Special(u8),
}

/// The header of an LZF string.
#[derive(Clone, Copy)]
struct CompressedLengths {
    compressed_len: usize,
    len: usize,
}

const INVALID_LZF: &str = "Invalid LZF compressed string";

pub(super) type RdbResult<T> = Result<T, RdbError>;

impl<R: Read> RdbInput<R> {
    /// Creates a reader. `source` does not need its own buffering.
    pub(super) fn new(source: R) -> Self {
        RdbInput {
            source,
            buffer: Vec::new(),
            pos: 0,
            checksummed: 0,
            buffer_offset: 0,
            checksum: Some(Crc64::new()),
            decompressed: Vec::new(),
            probe: None,
        }
    }

    /// Creates a reader that returns `bytes` before the contents of `source`.
    pub(crate) fn with_bytes(bytes: Vec<u8>, source: R) -> Self {
        RdbInput { buffer: bytes, ..RdbInput::new(source) }
    }

    /// Disables the checksum computation.
    pub(crate) fn without_checksum(mut self) -> Self {
        self.checksum = None;
        self
    }

    /// Returns the number of bytes consumed so far.
    #[inline]
    pub(super) fn position(&self) -> u64 {
        self.buffer_offset + self.pos as u64
    }

    /// Returns the number of buffered bytes that have not been consumed.
    pub(crate) fn buffered(&self) -> usize {
        self.buffer.len() - self.pos
    }

    /// Returns an error at the current offset.
    pub(crate) fn error(&self, error: RdbErrorKind) -> RdbError {
        RdbError::new(self.position(), error)
    }

    /// Returns a corruption error at the current offset.
    pub(crate) fn corrupt(&self, message: &'static str) -> RdbError {
        self.error(RdbErrorKind::Corrupt(Cow::Borrowed(message)))
    }

    /// Returns the CRC-64 of the bytes consumed so far, or 0 if the checksum is disabled.
    pub(crate) fn checksum(&mut self) -> u64 {
        self.update_checksum();
        self.checksum.as_ref().map_or(0, Crc64::value)
    }

    pub(crate) fn is_checksum_enabled(&self) -> bool {
        self.checksum.is_some()
    }

    /// Returns true if the source is exhausted.
    pub(crate) fn is_at_end(&mut self) -> RdbResult<bool> {
        Ok(self.fill(1)? == 0)
    }

    /// Returns the source and the bytes that were buffered but not consumed.
    pub(crate) fn into_source(self) -> (R, Vec<u8>) {
        let RdbInput { source, mut buffer, pos, .. } = self;
        buffer.drain(..pos);
        (source, buffer)
    }

    /// Consumes the next `n` bytes.
    #[inline]
    pub(super) fn take(&mut self, n: usize) -> RdbResult<&[u8]> {
        if self.buffer.len() - self.pos < n && self.fill(n)? < n {
            return Err(self.error(RdbErrorKind::UnexpectedEof));
        }
        self.pos += n;
        Ok(&self.buffer[self.pos - n..self.pos])
    }

    #[inline]
    fn take_string(&mut self, n: usize) -> RdbResult<&[u8]> {
        self.take(n)?;
        let bytes = &self.buffer[self.pos - n..self.pos];
        if let Some(probe) = &mut self.probe {
            probe.search_string(bytes);
        }
        Ok(bytes)
    }

    /// Shows the probe a number that clients see as text.
    #[inline]
    pub(super) fn probe_number(&mut self, number: impl std::fmt::Display) {
        if let Some(probe) = &mut self.probe {
            probe.search_number(number);
        }
    }

    /// Returns the next `n` bytes without consuming them.
    pub(super) fn peek(&mut self, n: usize) -> RdbResult<&[u8]> {
        self.take(n)?;
        self.pos -= n;
        Ok(&self.buffer[self.pos..self.pos + n])
    }

    #[inline]
    pub(crate) fn byte(&mut self) -> RdbResult<u8> {
        Ok(self.take(1)?[0])
    }

    #[inline]
    pub(super) fn array<const N: usize>(&mut self) -> RdbResult<[u8; N]> {
        Ok(*self.take(N)?.first_chunk().expect("take returned N bytes"))
    }

    /// Reads a little-endian `u64`.
    pub(crate) fn fixed64(&mut self) -> RdbResult<u64> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads a length-encoded integer. Redis: `rdbLoadLen`.
    #[inline]
    pub(super) fn length(&mut self) -> RdbResult<u64> {
        match self.length_or_special()? {
            Length::Plain(n) => Ok(n),
            Length::Special(_) => Err(self.corrupt("A length was expected, not an encoded string")),
        }
    }

    #[inline]
    fn length_or_special(&mut self) -> RdbResult<Length> {
        let first = self.byte()?;
        let low = first & 0x3f;
        Ok(Length::Plain(match first >> 6 {
            length::BITS_6 => u64::from(low),
            length::BITS_14 => u64::from(low) << 8 | u64::from(self.byte()?),
            length::SPECIAL => return Ok(Length::Special(low)),
            _ => match first {
                length::BITS_32 => u64::from(u32::from_be_bytes(self.array()?)),
                length::BITS_64 => u64::from_be_bytes(self.array()?),
                _ => return Err(self.error(RdbErrorKind::unknown("length encoding", first))),
            },
        }))
    }

    /// Reads a string in any encoding.
    #[inline]
    pub(crate) fn string(&mut self) -> RdbResult<RdbString<'_>> {
        match self.length_or_special()? {
            Length::Plain(n) => {
                let n = usize::try_from(n).map_err(|_| self.error(RdbErrorKind::UnexpectedEof))?;
                Ok(RdbString::Bytes(self.take_string(n)?))
            }
            Length::Special(encoding) => self.special_string(encoding),
        }
    }

    /// Reads a string into `out`, replacing its contents.
    #[inline]
    pub(crate) fn string_into(&mut self, out: &mut Vec<u8>) -> RdbResult<()> {
        out.clear();
        match self.length_or_special()? {
            Length::Plain(n) => {
                let n = usize::try_from(n).map_err(|_| self.error(RdbErrorKind::UnexpectedEof))?;
                out.extend_from_slice(self.take_string(n)?);
            }
            Length::Special(special::LZF) => {
                let lengths = self.compressed_lengths()?;
                self.decompress(lengths, out)?;
            }
            Length::Special(encoding) => {
                if let RdbString::Integer(n) = self.special_string(encoding)? {
                    aikv_sys::util::num::push_i64(out, n);
                }
            }
        }
        Ok(())
    }

    /// Reads a string and returns the result of calling `make` on its bytes.
    #[inline]
    pub(crate) fn with_string<T>(&mut self, make: impl FnOnce(&[u8]) -> T) -> RdbResult<T> {
        Ok(match self.string()? {
            RdbString::Bytes(bytes) => make(bytes),
            integer => make(&integer.bytes()),
        })
    }

    /// Reads a string. A string of at least [`BLOB_MIN_LEN`] bytes is returned as the inner `Err(blob)`,
    /// which is not a failure.
    #[inline]
    pub(crate) fn string_or_blob(&mut self) -> RdbResult<Result<RdbString<'_>, Blob>> {
        match self.length_or_special()? {
            Length::Plain(n) if n >= BLOB_MIN_LEN => self.blob(n).map(Err),
            Length::Plain(n) => Ok(Ok(RdbString::Bytes(self.take(n as usize)?))),
            Length::Special(special::LZF) => match self.compressed_lengths()? {
                lengths if lengths.len as u64 >= BLOB_MIN_LEN => self.compressed_blob(lengths).map(Err),
                lengths => self.compressed_string(lengths).map(Ok),
            },
            Length::Special(encoding) => self.special_string(encoding).map(Ok),
        }
    }

    pub(crate) fn skip_string(&mut self) -> RdbResult<()> {
        if self.probe.is_some() {
            return self.string().map(drop);
        }
        let mut remaining = match self.length_or_special()? {
            Length::Plain(len) => len,
            Length::Special(special::LZF) => {
                let compressed_len = self.length()?;
                self.length()?;
                compressed_len
            }
            Length::Special(encoding) => return self.special_string(encoding).map(drop),
        };
        while remaining > 0 {
            remaining -= self.take(remaining.min(CHUNK_BYTES as u64) as usize)?.len() as u64;
        }
        Ok(())
    }

    fn special_string(&mut self, encoding: u8) -> RdbResult<RdbString<'_>> {
        let number = match encoding {
            special::INT8 => i64::from(i8::from_le_bytes(self.array()?)),
            special::INT16 => i64::from(i16::from_le_bytes(self.array()?)),
            special::INT32 => i64::from(i32::from_le_bytes(self.array()?)),
            special::LZF => {
                let lengths = self.compressed_lengths()?;
                return self.compressed_string(lengths);
            }
            unknown => return Err(self.error(RdbErrorKind::unknown("string encoding", unknown))),
        };
        self.probe_number(number);
        Ok(RdbString::Integer(number))
    }

    /// Reads the header of an LZF string whose encoding byte has already been consumed.
    fn compressed_lengths(&mut self) -> RdbResult<CompressedLengths> {
        let (compressed_len, len) = (self.length()?, self.length()?);
        let compressed_len =
            usize::try_from(compressed_len).map_err(|_| self.error(RdbErrorKind::UnexpectedEof))?;
        Ok(CompressedLengths { compressed_len, len: usize::try_from(len).unwrap_or(usize::MAX) })
    }

    fn compressed_string(&mut self, lengths: CompressedLengths) -> RdbResult<RdbString<'_>> {
        let mut decompressed = std::mem::take(&mut self.decompressed);
        let result = self.decompress(lengths, &mut decompressed);
        self.decompressed = decompressed;
        result.map(|()| RdbString::Bytes(&self.decompressed))
    }

    fn decompress(&mut self, lengths: CompressedLengths, out: &mut Vec<u8>) -> RdbResult<()> {
        let result = lzf::decompress_into(self.take(lengths.compressed_len)?, lengths.len, out);
        if let Some(probe) = &mut self.probe {
            probe.search_string(out);
        }
        result.ok_or_else(|| self.corrupt(INVALID_LZF))
    }

    /// Decompresses straight into the blob. A server must be able to load a string that fills its memory.
    #[cold]
    fn compressed_blob(
        &mut self,
        CompressedLengths { compressed_len, len }: CompressedLengths,
    ) -> RdbResult<Blob> {
        // Allocate only once enough has arrived to explain the length.
        let min_bytes = len.div_ceil(lzf::MAX_EXPANSION);
        self.take(min_bytes.min(compressed_len))?;
        if min_bytes > compressed_len {
            return Err(self.corrupt(INVALID_LZF));
        }
        self.pos -= min_bytes;
        let (mut blob, mut remaining, mut unpacked) = (Blob::zeroed(len + lzf::SLACK), compressed_len, 0);
        while remaining > 0 {
            let input = self.take(remaining.min(CHUNK_BYTES))?;
            // An item that is cut off is read again with the next chunk.
            let (taken, end) =
                (input.len(), input.len() - lzf::MAX_ITEM_BYTES * usize::from(input.len() < remaining));
            let used = lzf::unpack(input, end, blob.make_mut(), &mut unpacked);
            let used = used.ok_or_else(|| self.corrupt(INVALID_LZF))?;
            self.pos -= taken - used;
            remaining -= used;
        }
        blob.truncate(len);
        if unpacked == len { Ok(blob) } else { Err(self.corrupt(INVALID_LZF)) }
    }

    fn blob(&mut self, len: u64) -> RdbResult<Blob> {
        let mut blob = Blob::with_capacity(len.min(16 * BLOB_MIN_LEN) as usize);
        let mut remaining = len;
        while remaining > 0 {
            let chunk_len = remaining.min(CHUNK_BYTES as u64) as usize;
            // Growing in steps could move the blob when it is nearly complete, which needs twice its memory.
            if len / lzf::MAX_EXPANSION as u64 <= blob.len() as u64 {
                blob.make_unique(len as usize);
            }
            blob.extend_from_slice(self.take(chunk_len)?);
            remaining -= chunk_len as u64;
        }
        Ok(blob)
    }

    /// Buffers at least `n` bytes, or fewer at the end of the input. Returns the number of buffered bytes.
    fn fill(&mut self, n: usize) -> RdbResult<usize> {
        self.update_checksum();
        self.buffer_offset += self.pos as u64;
        self.buffer.drain(..self.pos);
        self.pos = 0;
        self.checksummed = 0;
        if self.buffer.capacity() > MAX_RETAINED_BUFFER && n <= CHUNK_BYTES {
            self.buffer.shrink_to(CHUNK_BYTES);
        }
        while self.buffer.len() < n {
            let len = self.buffer.len();
            // `n` may come from a corrupt length, so do not allocate it all at once. Each read at most
            // doubles the buffer.
            let wanted = (n - len).clamp(CHUNK_BYTES, CHUNK_BYTES.max(len));
            self.buffer.reserve(wanted);
            let read = (&mut self.source).take(wanted as u64).read_to_end(&mut self.buffer);
            match read {
                Ok(0) => break,
                Ok(_) => {}
                // The source has no more data for now. The next read waits for more.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // A source that decompresses reports damage as an `RdbError`.
                Err(error) => {
                    return Err(
                        self.error(error.downcast().map_or_else(RdbErrorKind::Io, |it: RdbError| it.kind))
                    );
                }
            }
        }
        Ok(self.buffer.len())
    }

    fn update_checksum(&mut self) {
        if let Some(checksum) = &mut self.checksum {
            checksum.update(&self.buffer[self.checksummed..self.pos]);
            self.checksummed = self.pos;
        }
    }
}

/// Feeds a decoder. A frame ends by itself, so the end of the input is an error.
pub(super) struct FrameInput<R: Read>(pub RdbInput<R>);

impl<R: Read> BufRead for FrameInput<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.0.peek(self.0.buffered().max(1)).map_err(io::Error::other)
    }

    fn consume(&mut self, amount: usize) {
        self.0.pos += amount;
    }
}

impl<R: Read> Read for FrameInput<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?.read(buffer).inspect(|len| self.consume(*len))
    }
}

impl RdbInput<io::Empty> {
    /// Creates a reader over a copy of a `DUMP` payload, with the checksum disabled. All of it is
    /// [buffered](Self::buffered), whereas [`Self::is_at_end`] would allocate a chunk to find the end.
    pub(crate) fn from_payload(bytes: &[u8]) -> Self {
        RdbInput::with_bytes(bytes.to_vec(), io::empty()).without_checksum()
    }
}
