//! Writes a backup to standard output as a tar archive. A tar header needs the size in advance, and that of a
//! snapshot is unknown, so a large file becomes several numbered members.

use super::store::{OnSent, Sink, Store, Upload};
use aikv_sys::clock::Clock;
use std::io::{self, Write};

const PART_BYTES: usize = 32 << 20;
const WRITE_BYTES: usize = 256 << 10;
const ZERO_BLOCK: [u8; 512] = [0; 512];

pub(super) fn part_name(path: &str, index: u32) -> String {
    format!("{path}.{index:06}")
}

pub(super) struct Archive;

impl Sink for Archive {
    fn describe(&self, path: &str) -> String {
        format!("{path} to standard output")
    }

    fn create(&self, path: &str) -> io::Result<Box<dyn Upload + '_>> {
        Ok(Box::new(Members { path: path.to_owned(), count: 0 }))
    }

    fn as_store(&self) -> Option<&dyn Store> {
        None
    }
}

/// Ends the archive. `tar::Builder` would do that after a failure too.
pub(super) fn finish() -> io::Result<()> {
    io::stdout().write_all(&ZERO_BLOCK.repeat(2))?;
    io::stdout().flush()
}

fn append(path: &str, bytes: &[u8], on_sent: OnSent<'_>) -> io::Result<()> {
    let mut header = tar::Header::new_ustar();
    header.set_path(path)?;
    header.set_size(bytes.len() as u64);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(Clock::real().wall_ms().unsigned_abs() / 1000);
    header.set_cksum();
    let padding = &ZERO_BLOCK[..bytes.len().next_multiple_of(ZERO_BLOCK.len()) - bytes.len()];
    io::stdout().write_all(header.as_bytes())?;
    for piece in bytes.chunks(WRITE_BYTES) {
        io::stdout().write_all(piece)?;
        on_sent(piece.len());
    }
    io::stdout().write_all(padding)
}

struct Members {
    path: String,
    count: u32,
}

impl Upload for Members {
    fn part_bytes(&self) -> usize {
        PART_BYTES
    }

    fn write_part(&mut self, part: &[u8], on_sent: OnSent<'_>) -> io::Result<()> {
        self.count += 1;
        append(&part_name(&self.path, self.count - 1), part, on_sent)
    }

    fn finish(&mut self, last_part: &[u8]) -> io::Result<()> {
        if self.count == 0 {
            append(&self.path, last_part, &mut drop)
        } else {
            self.write_part(last_part, &mut drop)
        }
    }
}
