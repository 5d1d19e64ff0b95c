//! `aof-load-corrupt-tail-max-size`: removes a damaged end of the AOF before the file is loaded. A checksum
//! follows the commands that it covers, so the loader would find the damage only after executing it.

use super::load::{AofSource, truncate_file};
use crate::aof::reader::{AofChecksumMode, AofErrorKind, AofItem, AofReader, TailState, classify_tail};
use crate::aof::truncation_report::save_tail;
use crate::manager::error::LoadError;
use aikv_config::{Config, KEPT_DIR_PREFIX};
use aikv_db::command::args::is_keyword;
use aikv_db::resp::OwnedArgs;
use aikv_sys::log;
use std::fs::File;
use std::io;

/// The result of one step of a [`TailScan`].
pub(super) enum ScanStep {
    More,
    /// The file has no corruption. An incomplete tail or a read error is left to the loader.
    Done,
    /// The file must be cut at this offset.
    Corrupt(u64),
}

/// A pass over a file of commands that executes none of them.
pub(super) struct TailScan {
    reader: AofReader<File>,
    args: OwnedArgs,
    /// File offset of the open transaction's `MULTI`.
    multi_offset: Option<u64>,
}

impl TailScan {
    pub(super) fn new(file: File, source: &AofSource, verify: AofChecksumMode) -> TailScan {
        TailScan {
            reader: AofReader::new(file, source.length, verify),
            args: OwnedArgs::default(),
            multi_offset: None,
        }
    }

    /// Reads about `bytes` more of `source`.
    pub(super) fn step(&mut self, source: &AofSource, bytes: u64) -> io::Result<ScanStep> {
        let until = self.reader.position().saturating_add(bytes);
        while self.reader.position() < until {
            let at = self.reader.position();
            let error = match self.reader.read(&mut self.args) {
                Ok(AofItem::Eof) => return Ok(ScanStep::Done),
                Ok(AofItem::Command) => {
                    self.track_transaction(at);
                    continue;
                }
                Ok(_) => continue,
                Err(error) => error,
            };
            let tail = classify_tail(File::open(&source.path)?, &error)?;
            if tail == TailState::Truncated || matches!(error.kind, AofErrorKind::Io(_)) {
                return Ok(ScanStep::Done);
            }
            let offset = self.reader.repair_point(File::open(&source.path)?, &error)?.offset;
            return Ok(ScanStep::Corrupt(self.multi_offset.map_or(offset, |multi| multi.min(offset))));
        }
        Ok(ScanStep::More)
    }

    fn track_transaction(&mut self, offset: u64) {
        let name = self.args.as_args().get(0);
        if is_keyword(name, "multi") {
            self.multi_offset = Some(offset);
        } else if is_keyword(name, "exec") {
            self.multi_offset = None;
        }
    }
}

/// Moves the end of `source`, from `offset`, to a new file in the data directory, unless that end exceeds the
/// limit. The load then reports the corruption.
pub(super) fn remove_tail(config: &Config, source: &mut AofSource, offset: u64) -> Result<(), LoadError> {
    let (path, bytes) = (source.path.display(), source.length - offset);
    if bytes > config.aof_load_corrupt_tail_max_size {
        log::warn!("The corrupt end of {path} has {bytes} bytes, more than aof-load-corrupt-tail-max-size");
        return Ok(());
    }
    let name = source.path.file_name().unwrap_or_default().to_string_lossy();
    let kept = save_tail(&source.path, offset, &config.dir.join(format!("{KEPT_DIR_PREFIX}{name}")))
        .map_err(|error| LoadError::Io(format!("keeping the corrupt end of {path}"), error))?;
    truncate_file(&source.path, offset)
        .map_err(|error| LoadError::Truncate(source.path.clone(), offset, error))?;
    log::warn!(
        "AOF {path} loaded anyway because aof-load-corrupt-tail-max-size is enabled: its last {bytes} bytes \
         are corrupt, and the writes in them are lost. The bytes were moved to {}",
        kept.display()
    );
    source.length = offset;
    Ok(())
}
