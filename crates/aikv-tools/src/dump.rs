//! Opens the dumps and archives that operators pass to the tools, as their pipes have left them.

use crate::full_resync::EOF_MARK_BYTES;
use aikv_persistence::progress_bar::ProgressReader;
use flate2::read::MultiGzDecoder;
use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const BUFFER_BYTES: usize = 64 << 10;
const EOF_OPCODE: u8 = 0xff;
/// The EOF opcode and the checksum of an RDB, and the mark after them.
const TAIL_BYTES: usize = 1 + 8 + EOF_MARK_BYTES;

/// Opens a file for [`decode`], with a progress bar.
pub(crate) fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    let file = aikv_sys::file::open(path)?;
    let length = file.metadata()?.len();
    decode(ProgressReader::new(file, length))
}

/// Decompresses gzip, and drops the mark that `redis-cli --rdb -` leaves after an RDB. Any other bytes after
/// an RDB remain, because they may be the commands of an AOF.
pub(crate) fn decode<'a>(mut input: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::new();
    input.by_ref().take(GZIP_MAGIC.len() as u64).read_to_end(&mut magic)?;
    let (is_gzip, whole) = (magic == GZIP_MAGIC, io::Cursor::new(magic).chain(input));
    let plain: Box<dyn Read + 'a> =
        if is_gzip { Box::new(MultiGzDecoder::new(whole)) } else { Box::new(whole) };
    let input = BufReader::with_capacity(BUFFER_BYTES, plain);
    Ok(Box::new(WithoutMark { input: Some(input), held: VecDeque::new() }))
}

/// Holds back the last bytes until the input ends. An intact file without a mark never seems to have one: the
/// EOF opcode of an RDB, the line end of an AOF and the padding of an archive are no hexadecimal digits.
struct WithoutMark<R> {
    /// `None` after the end.
    input: Option<R>,
    held: VecDeque<u8>,
}

impl<R: BufRead> Read for WithoutMark<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while let Some(input) = &mut self.input {
            if let free @ 1.. = self.held.len().saturating_sub(TAIL_BYTES) {
                return (&mut self.held).take(free as u64).read(out);
            }
            let chunk = input.fill_buf()?;
            let count = chunk.len();
            self.held.extend(chunk);
            input.consume(count);
            if count == 0 {
                self.input = None;
                let has_mark = self.held.len() == TAIL_BYTES
                    && self.held[0] == EOF_OPCODE
                    && self.held.iter().rev().take(EOF_MARK_BYTES).all(u8::is_ascii_hexdigit);
                if has_mark {
                    self.held.truncate(TAIL_BYTES - EOF_MARK_BYTES);
                }
            }
        }
        self.held.read(out)
    }
}
