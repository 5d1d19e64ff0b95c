//! Searches one file of any kind for a text, for `aikv inspect --contains`. No command is executed.

use crate::aof::reader::{AofChecksumMode, AofItem, AofReader};
use crate::rdb::format::has_rdb_signature;
use crate::rdb::probe::Probe;
use aikv_db::resp::OwnedArgs;
use aikv_sys::journal::JournalTail;
use std::io::{self, BufRead, BufReader, Read};

const BUFFER_BYTES: usize = 256 << 10;
/// Enough of a file to recognize its format.
const HEAD_BYTES: u64 = 16;

/// Passes the payload of each record of a Raft log to a consumer.
pub type WalReader = fn(&mut dyn BufRead, &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()>;

/// Searches one file.
pub struct FileSearch<'a> {
    /// The text.
    pub probe: &'a Probe,
    /// The format of a Raft log belongs to another crate.
    pub read_wal: WalReader,
    /// Receives the key or the logged command, or `None` for a match elsewhere in the file.
    pub on_match: &'a mut dyn FnMut(Option<String>),
}

impl FileSearch<'_> {
    /// Searches the bytes of the whole file, and what they decode to. Only the name identifies a journal.
    ///
    /// # Errors
    /// Fails if a part of the file cannot be read or decoded, and so may hide the text.
    pub fn run(&mut self, name: &str, source: &mut dyn Read) -> io::Result<()> {
        let probe = self.probe;
        let mut raw = RawSearch { source, probe, window: Vec::new(), is_found: false, is_binary: false };
        let decoded =
            if name.ends_with("journal") { self.search_ring(&mut raw) } else { self.decode(&mut raw) };
        io::copy(&mut raw, &mut io::sink())?;
        if raw.is_found {
            (self.on_match)(None);
        }
        if !decoded? && raw.is_binary {
            return Err(io::Error::other("the file is not text, and has no known format"));
        }
        Ok(())
    }

    /// Only the newest records of a ring can be missing from its log.
    fn search_ring(&mut self, source: &mut dyn Read) -> io::Result<bool> {
        let mut ring = Vec::new();
        source.read_to_end(&mut ring)?;
        JournalTail::decode(&ring)?.map_or(Ok(true), |tail| self.decode(&mut tail.bytes()).map(|_| true))
    }

    /// Returns false if the format is unknown.
    fn decode(&mut self, source: &mut dyn Read) -> io::Result<bool> {
        let mut head = Vec::new();
        source.take(HEAD_BYTES).read_to_end(&mut head)?;
        let (probe, mut input) = (self.probe, head.chain(source));
        if has_rdb_signature(&head) {
            let on_key = &mut |key: Option<&[u8]>| {
                (self.on_match)(key.map(|key| format!("key \"{}\"", key.escape_ascii())));
            };
            let mut rest = BufReader::new(probe.search_rdb(input, on_key).map_err(io::Error::other)?);
            // Zeros can pad a dump, and commands follow the preamble of an AOF.
            while let zeros @ 1.. = rest.fill_buf()?.iter().take_while(|byte| **byte == 0).count() {
                rest.consume(zeros);
            }
            self.search_commands(&mut rest)?;
        } else if head.starts_with(b"#RAFT:") {
            let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
            (self.read_wal)(&mut input, &mut |mut payload| {
                // Parsing is slow for small entries. Only a `DUMP` payload, which has a zero, hides a text.
                // Entries without commands are JSON or a membership, and are not compressed.
                let may_match = is_log(payload) && (payload.contains(&0) || probe.is_in(payload));
                if may_match { self.search_commands(&mut payload) } else { Ok(()) }
            })?;
        } else if is_log(&head) {
            self.search_commands(&mut input)?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn search_commands(&mut self, source: &mut dyn Read) -> io::Result<()> {
        let (mut reader, mut args) =
            (AofReader::new(source, u64::MAX, AofChecksumMode::Skip), OwnedArgs::default());
        loop {
            match reader.read(&mut args).map_err(|error| io::Error::other(error.to_string()))? {
                AofItem::Eof => return Ok(()),
                AofItem::Command => {}
                _ => continue,
            }
            let args = args.as_args();
            for argument in args.iter() {
                if self.probe.is_in_argument(argument).map_err(io::Error::other)? {
                    let (name, key) = (args.get(0).escape_ascii(), args.try_get(1).unwrap_or_default());
                    (self.on_match)(Some(format!("command {name} \"{}\"", key.escape_ascii())));
                    break;
                }
            }
        }
    }
}

fn is_log(head: &[u8]) -> bool {
    matches!(head, [b'*', b'1'..=b'9', ..])
        || ["#TS:", "#AT:", "#CRC:"].iter().any(|tag| head.starts_with(tag.as_bytes()))
}

/// Searches the bytes that pass through it.
struct RawSearch<'a> {
    source: &'a mut dyn Read,
    probe: &'a Probe,
    /// The last bytes, in which a match can start.
    window: Vec<u8>,
    is_found: bool,
    is_binary: bool,
}

impl Read for RawSearch<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(out)?;
        self.window.drain(..self.window.len().saturating_sub(self.probe.max_len()));
        self.window.extend_from_slice(&out[..count]);
        self.is_found = self.is_found || self.probe.is_in(&self.window);
        self.is_binary = self.is_binary || out[..count].iter().any(|byte| *byte < b'\t');
        Ok(count)
    }
}
