//! Writes RDB primitives: lengths, integers and strings. Handles buffering, LZF compression and the running
//! checksum. The first I/O error is saved and returned by [`RdbOutput::finish`]; output after it is
//! discarded.

use super::format::{length, special};
use aikv_collections::listpack::ListpackValue;
use aikv_collections::shared::PagedBytes;
use aikv_sys::util::checksum::Crc64;
use aikv_sys::util::lzf::Compressor;
use aikv_sys::util::num;
use std::io::{self, Write};

/// The buffer is flushed when it reaches this many bytes.
const BUFFER_BYTES: usize = 64 << 10;
/// Enough for the `DUMP` payload of a small value.
const INITIAL_BUFFER_BYTES: usize = 512;
/// Strings up to this length are not worth compressing.
const COMPRESS_MIN: usize = 20;
/// Minimum number of bytes that compression must save.
const COMPRESS_GAIN_MIN: usize = 4;
/// A larger compression buffer is freed after its string. What a snapshot's thread keeps from one key to the
/// next counts toward `maxmemory`.
const COMPRESS_BUF_KEPT_MAX: usize = 256 << 10;
/// A longer string is compressed in parts, and twice. The buffer is as large as its input, and a second copy
/// of a huge string may not fit in memory.
const COMPRESS_WHOLE_MAX: usize = 8 << 20;
const COMPRESS_PART_BYTES: usize = 128 << 10;
/// Maximum length of a string that can use an integer encoding.
const INTEGER_DIGITS_MAX: usize = 11;

/// String compression in RDB output, set by `rdbcompression`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// Compress a string with LZF if that makes the string shorter.
    Lzf,
    /// Strings are not compressed (`rdbcompression no`).
    Off,
}

impl Compression {
    /// Converts the value of `rdbcompression`.
    pub fn from_enabled(enabled: bool) -> Compression {
        if enabled { Compression::Lzf } else { Compression::Off }
    }
}

/// Passes the parts of a string to a visitor, up to the first error. Each call yields the same parts.
type Parts<'a> = &'a dyn Fn(&mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()>;

/// A buffered writer of RDB primitives.
pub(super) struct RdbOutput<W: Write> {
    sink: W,
    buffer: Vec<u8>,
    checksum: Crc64,
    written: u64,
    error: Option<io::Error>,
    compressor: Option<Compressor>,
    compress_buf: Vec<u8>,
}

impl<W: Write> RdbOutput<W> {
    pub(super) fn new(sink: W, compression: Compression) -> Self {
        let compressor = match compression {
            Compression::Lzf => Some(Compressor::default()),
            Compression::Off => None,
        };
        let (checksum, compress_buf) = (Crc64::new(), Vec::new());
        let buffer = Vec::with_capacity(INITIAL_BUFFER_BYTES);
        RdbOutput { sink, buffer, checksum, written: 0, error: None, compressor, compress_buf }
    }

    /// Returns the error of a failed write to the sink. The output must not be used afterward.
    pub(super) fn take_error(&mut self) -> Option<io::Error> {
        self.error.take()
    }

    /// Returns true once output is discarded, so that the rest of a large value need not be encoded.
    pub(super) fn has_failed(&self) -> bool {
        self.error.is_some()
    }

    /// Returns the number of bytes written so far, including buffered bytes.
    pub(super) fn position(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Flushes the buffer and returns the sink and the checksum of all output.
    ///
    /// # Errors
    /// Returns the first error from any write to the sink.
    pub(super) fn finish(mut self) -> io::Result<(W, Crc64)> {
        self.flush();
        match self.error {
            Some(error) => Err(error),
            None => Ok((self.sink, self.checksum)),
        }
    }

    /// Writes the buffer to the sink.
    pub(super) fn flush(&mut self) {
        self.written += self.buffer.len() as u64;
        if self.error.is_none() {
            self.checksum.update(&self.buffer);
            self.error = self.sink.write_all(&self.buffer).err();
        }
        self.buffer.clear();
    }

    /// Writes raw bytes without a length prefix.
    #[inline]
    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        if bytes.len() >= BUFFER_BYTES {
            // Large strings bypass the buffer to avoid a copy.
            self.flush();
            self.checksum.update(bytes);
            self.written += bytes.len() as u64;
            if self.error.is_none() {
                self.error = self.sink.write_all(bytes).err();
            }
            return;
        }
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush();
        }
    }

    #[inline]
    pub(crate) fn byte(&mut self, byte: u8) {
        self.bytes(&[byte]);
    }

    /// Writes a little-endian `u64`, such as a time in ms or the bits of a double.
    pub(crate) fn fixed64(&mut self, bits: u64) {
        self.bytes(&bits.to_le_bytes());
    }

    /// Writes a length-encoded integer. Redis: `rdbSaveLen`.
    #[inline]
    pub(super) fn length(&mut self, n: u64) {
        match n {
            0..0x40 => self.byte(length::BITS_6 << 6 | n as u8),
            0x40..0x4000 => self.bytes(&[length::BITS_14 << 6 | (n >> 8) as u8, n as u8]),
            0x4000..0x1_0000_0000 => {
                self.byte(length::BITS_32);
                self.bytes(&(n as u32).to_be_bytes());
            }
            _ => {
                self.byte(length::BITS_64);
                self.bytes(&n.to_be_bytes());
            }
        }
    }

    /// Writes a string in its shortest encoding. Redis: `rdbSaveRawString`.
    #[inline]
    pub(crate) fn string(&mut self, bytes: &[u8]) {
        if bytes.len() <= INTEGER_DIGITS_MAX
            && let Some(n) = num::parse_i64(bytes)
            && let Ok(n) = i32::try_from(n)
        {
            return self.small_integer(n);
        }
        if bytes.len() > COMPRESS_WHOLE_MAX {
            return self.string_in_parts(bytes.len(), &|visit| {
                bytes.chunks(COMPRESS_PART_BYTES).try_for_each(visit)
            });
        }
        if bytes.len() > COMPRESS_MIN && !self.has_failed() && self.try_write_compressed(bytes) {
            return;
        }
        self.length(bytes.len() as u64);
        self.bytes(bytes);
    }

    /// Writes the concatenated pages as one string.
    pub(super) fn paged_string(&mut self, bytes: &PagedBytes) {
        if bytes.pages().len() == 1 {
            return self.string(bytes.page_from(0));
        }
        self.string_in_parts(bytes.len(), &|visit| bytes.pages().try_for_each(visit));
    }

    /// Writes a string of `len` bytes. A failure ends the work after the current part.
    #[cold]
    pub(super) fn string_in_parts(&mut self, len: usize, parts: Parts<'_>) {
        if !self.has_failed()
            && let Err(error) = self.write_parts(len, parts)
        {
            self.error = Some(error);
        }
    }

    /// The length of the compressed data comes first, so that data is either kept or produced twice.
    fn write_parts(&mut self, len: usize, parts: Parts<'_>) -> io::Result<()> {
        if self.compressor.is_some() {
            let mut kept = (len <= COMPRESS_WHOLE_MAX).then(|| Vec::with_capacity(len));
            let mut compressed_len = 0;
            compress_parts(parts, &mut |part| {
                compressed_len += part.len();
                if let Some(kept) = kept.as_mut().filter(|_| compressed_len <= len) {
                    kept.extend_from_slice(part);
                }
                // The sink of a snapshot counts an empty write as progress, and fails it once it is canceled.
                self.sink.write(&[]).map(drop)
            })?;
            if compressed_len <= len - COMPRESS_GAIN_MIN {
                self.lzf_header(compressed_len, len);
                return match kept {
                    Some(kept) => self.write_part(&kept),
                    None => compress_parts(parts, &mut |part| self.write_part(part)),
                };
            }
        }
        self.length(len as u64);
        parts(&mut |part| self.write_part(part))
    }

    fn write_part(&mut self, part: &[u8]) -> io::Result<()> {
        self.bytes(part);
        self.take_error().map_or(Ok(()), Err)
    }

    /// Writes an integer as an RDB string.
    pub(crate) fn integer(&mut self, n: i64) {
        match i32::try_from(n) {
            Ok(n) => self.small_integer(n),
            Err(_) => {
                let mut digits = Vec::with_capacity(20);
                num::push_i64(&mut digits, n);
                self.length(digits.len() as u64);
                self.bytes(&digits);
            }
        }
    }

    /// Writes a listpack element as an RDB string.
    #[inline]
    pub(super) fn value(&mut self, value: ListpackValue<'_>) {
        match value {
            ListpackValue::Int(n) => self.integer(n),
            ListpackValue::Str(bytes) => self.string(bytes),
        }
    }

    /// Writes a string that is already LZF-compressed. `len` is its uncompressed length.
    pub(crate) fn lzf(&mut self, data: &[u8], len: usize) {
        self.lzf_header(data.len(), len);
        self.bytes(data);
    }

    fn lzf_header(&mut self, compressed_len: usize, len: usize) {
        self.byte(length::SPECIAL << 6 | special::LZF);
        self.length(compressed_len as u64);
        self.length(len as u64);
    }

    fn small_integer(&mut self, n: i32) {
        let mut special = |encoding: u8, bytes: &[u8]| {
            self.byte(length::SPECIAL << 6 | encoding);
            self.bytes(bytes);
        };
        if let Ok(n) = i8::try_from(n) {
            special(special::INT8, &n.to_le_bytes());
        } else if let Ok(n) = i16::try_from(n) {
            special(special::INT16, &n.to_le_bytes());
        } else {
            special(special::INT32, &n.to_le_bytes());
        }
    }

    fn try_write_compressed(&mut self, bytes: &[u8]) -> bool {
        let Some(compressor) = &mut self.compressor else { return false };
        let mut compress_buf = std::mem::take(&mut self.compress_buf);
        let fits = compressor.compress(bytes, bytes.len() - COMPRESS_GAIN_MIN, &mut compress_buf);
        if fits {
            self.lzf(&compress_buf, bytes.len());
        }
        if compress_buf.capacity() <= COMPRESS_BUF_KEPT_MAX {
            self.compress_buf = compress_buf;
        }
        fits
    }
}

/// Visits the compressed form of each part. The concatenation of LZF streams is an LZF stream.
fn compress_parts(parts: Parts<'_>, visit: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let (mut compressor, mut compressed) = (Compressor::default(), Vec::new());
    parts(&mut |part| {
        assert!(compressor.compress(part, usize::MAX, &mut compressed), "there is no limit");
        visit(&compressed)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rdb::input::RdbInput;

    #[test]
    fn large_string_leaves_no_large_buffer() {
        aikv_sys::alloc::ledger::isolate_thread();
        let (value, mut output) = (vec![b'x'; 8 << 20], RdbOutput::new(io::sink(), Compression::Lzf));
        let before = aikv_sys::alloc::used_memory();
        output.string(&value);
        assert!(output.position() < 1 << 20, "the string is compressed");
        assert!(aikv_sys::alloc::used_memory() < before + (1 << 20));
    }

    #[test]
    fn each_part_of_either_pass_reaches_the_sink_and_none_follows_its_failure() {
        struct FailsAfter(usize);
        impl Write for FailsAfter {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                self.0 = self.0.checked_sub(1).ok_or(io::ErrorKind::Other)?;
                Ok(bytes.len())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let mut rng = aikv_sys::util::rng::Rng::from_seed(1);
        let part = Vec::from_iter((0..BUFFER_BYTES).map(|_| rng.next_u64() as u8));
        for writes in [3, 13] {
            let (mut output, read) =
                (RdbOutput::new(FailsAfter(writes), Compression::Lzf), std::cell::Cell::new(0));
            output.string_in_parts(COMPRESS_WHOLE_MAX + 1, &|visit| {
                (0..10).try_for_each(|_| {
                    read.set(read.get() + 1);
                    visit(&part)
                })
            });
            assert!(output.has_failed() && read.get() <= writes + 1, "{read:?} parts for {writes} writes");
        }
    }

    #[test]
    fn string_that_is_compressed_in_parts_is_one_lzf_stream() {
        let value = Vec::from_iter((0..COMPRESS_WHOLE_MAX + 1).map(|i| (i / 5000) as u8));
        let paged = PagedBytes::from(value.clone());
        for is_paged in [false, true] {
            let mut output = RdbOutput::new(Vec::new(), Compression::Lzf);
            if is_paged {
                output.paged_string(&paged)
            } else {
                output.string(&value)
            }
            let (written, _) = output.finish().unwrap();
            assert!(written.len() < value.len() / 10, "the string is compressed");
            assert!(RdbInput::new(&written[..]).with_string(|read| read == value).unwrap());
            let before = aikv_sys::alloc::thread_net_allocated();
            let mut input = RdbInput::new(&written[..]);
            assert!(input.string_or_blob().unwrap().is_err_and(|blob| blob.as_slice() == value));
            assert!(aikv_sys::alloc::thread_net_allocated() - before < 1 << 20, "no second copy remains");
            assert!(RdbInput::new(&written[..written.len() - 1]).string_or_blob().is_err());
        }
    }
}
