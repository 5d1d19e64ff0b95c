//! The journal of an incr file, for the tools and for a start. `aikv_sys::journal` has the ring, and
//! [`AofWriter`](super::writer::AofWriter) fills it.

use super::reader::{AofChecksumMode, AofItem, AofReader, TailState, classify_tail};
use super::truncation_report::save_tail;
use aikv_db::resp::OwnedArgs;
use aikv_sys::file;
use aikv_sys::journal::{CompletedLog, JournalTail, LogFit, RING_BYTES};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const LOG_SUFFIX: &str = ".incr.aof";
const RING_SUFFIX: &str = ".incr.journal";
/// The unit in which a disk loses writes.
const SECTOR_BYTES: usize = 512;

/// Returns the path of the ring that belongs to the file at `log`, or `None` unless that is an incr file.
pub(crate) fn ring_path(log: &Path) -> Option<PathBuf> {
    replace_suffix(log, LOG_SUFFIX, RING_SUFFIX)
}

/// The inverse of [`ring_path`].
pub(crate) fn log_path(ring: &Path) -> Option<PathBuf> {
    replace_suffix(ring, RING_SUFFIX, LOG_SUFFIX)
}

fn replace_suffix(path: &Path, old: &str, new: &str) -> Option<PathBuf> {
    Some(path.with_file_name([path.file_name()?.to_str()?.strip_suffix(old)?, new].concat()))
}

/// Opens a file of an AOF as [`recover`] would leave it. Changes nothing.
pub(crate) fn open_completed(path: &Path) -> io::Result<CompletedLog> {
    let mut log = CompletedLog::open(path, ring_path(path).as_deref())?;
    if let Some(acknowledged) = log.tail().map(JournalTail::end)
        && has_hole_after(&log, acknowledged)?
        && let Some(length) = repair_point(&log)?.filter(|length| *length >= acknowledged)
    {
        log.shorten(length);
    }
    Ok(log)
}

/// Returns true if the bytes after `acknowledged` have a sector that a power cut may have left unwritten. A
/// longer tail than the ring is more likely the work of another server, which has acknowledged it.
fn has_hole_after(log: &CompletedLog, acknowledged: u64) -> io::Result<bool> {
    let mut tail = Vec::new();
    log.at(acknowledged).take(RING_BYTES + 1).read_to_end(&mut tail)?;
    let (first, rest) = tail.split_at(tail.len().min(SECTOR_BYTES - acknowledged as usize % SECTOR_BYTES));
    let is_zero = |sector: &[u8]| !sector.is_empty() && sector.iter().all(|byte| *byte == 0);
    Ok(tail.len() as u64 <= RING_BYTES && (is_zero(first) || rest.chunks_exact(SECTOR_BYTES).any(is_zero)))
}

/// Returns the length that a repair would keep, or `None` if the file is whole or only has a torn tail.
fn repair_point(log: &CompletedLog) -> io::Result<Option<u64>> {
    let mut reader = AofReader::new(log.at(0), log.length(), AofChecksumMode::Verify);
    let mut args = OwnedArgs::default();
    loop {
        match reader.read(&mut args) {
            Ok(AofItem::Eof) => return Ok(None),
            Ok(_) => {}
            Err(error) if classify_tail(log.at(0), &error)? == TailState::Truncated => return Ok(None),
            Err(error) => return Ok(Some(reader.repair_point(log.at(0), &error)?.offset)),
        }
    }
}

/// Returns the warning for a log whose ring does not fit.
pub(crate) fn describe_conflict(path: &Path) -> String {
    format!(
        "The journal of {} is damaged or does not fit that file. That is harmless in a copy of a running \
         server's directory. After a power cut, the AOF may lack the last second of writes before the cut",
        path.display()
    )
}

/// Makes the incr file at `path` stand alone, and removes its ring, if it has one. No server may be using the
/// file. Bytes that cannot be used are kept in files named `*.cut-<n>`. Returns a sentence on each change.
/// After a crash, a second call finishes the work.
pub(crate) fn recover(path: &Path) -> io::Result<Vec<String>> {
    let Some(ring) = ring_path(path) else { return Ok(Vec::new()) };
    let Some(blocks) = file::if_present(file::read(&ring))? else { return Ok(Vec::new()) };
    let log = file::if_present(open_completed(path))?.filter(|log| log.tail().is_some());
    let mut changes = log.as_ref().map_or(Ok(Vec::new()), |log| store_completed(path, log))?;
    let is_closed = blocks.iter().take(SECTOR_BYTES).all(|byte| *byte == 0);
    if is_closed || (log.is_some() && blocks.len() as u64 == RING_BYTES) {
        file::remove(&ring).and_then(|()| file::fsync_dir(file::directory_of(&ring)))?;
    } else {
        // Saving an empty tail reserves a name, and needs no room on a full disk.
        let kept = save_tail(&ring, blocks.len() as u64, &ring)?;
        file::rename_durably(&ring, &kept)?;
        changes.push(format!("{}. Moved the journal to {}", describe_conflict(path), kept.display()));
    }
    Ok(changes)
}

/// Gives the file at `path` the contents of `log`.
fn store_completed(path: &Path, log: &CompletedLog) -> io::Result<Vec<String>> {
    let (name, before, mut changes) = (path.display(), log.file().metadata()?, Vec::new());
    log.tail().map_or(Ok(()), |tail| tail.write_to(path))?;
    if log.fit() == LogFit::Incomplete {
        changes.push(format!("Completed {name} from its journal, as is needed after a power cut"));
    }
    if log.length() < before.len() {
        let kept = save_tail(path, log.length(), path)?;
        let file = File::options().write(true).open(path)?;
        file::truncate(&file, log.length()).and_then(|()| file::fsync(&file))?;
        changes.push(format!(
            "Moved the damaged end of {name} to {}. The journal shows that none of its writes was \
             acknowledged as durable",
            kept.display()
        ));
    }
    // A start recognizes a restored dump by this time, also after an earlier start has been refused.
    let _best_effort = before.modified().and_then(|time| log.file().set_modified(time));
    Ok(changes)
}
