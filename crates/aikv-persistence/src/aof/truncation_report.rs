//! Helpers for the report that `aikv check aof` prints before it truncates a file. The helpers estimate how
//! much data would be kept and lost, and search for an RDB file that has more keys than the valid part of the
//! AOF. The estimates inform the operator and do not affect the repair. This module also saves a copy of the
//! bytes that truncation removes. Existing files are never modified here.

use crate::rdb::format::{MAGIC_MAX_LEN, has_rdb_signature};
use crate::rdb::read::{ChecksumMode, RejectReason};
use crate::rdb::{self, AccessInfo, RdbLoadStatus, RdbLoader};
use aikv_db::value::{EncodingLimits, Entry};
use aikv_sys::file;
use std::collections::HashSet;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

const READ_CHUNK_BYTES: usize = 256 * 1024;

/// Estimates the number of distinct keys seen, by storing their hashes.
#[derive(Default)]
pub(super) struct KeyCounter {
    hasher: RandomState,
    keys: HashSet<u64>,
}

impl KeyCounter {
    pub(crate) fn record(&mut self, key: Option<&[u8]>) {
        self.keys.extend(key.map(|key| self.hasher.hash_one(key)));
    }

    /// Returns the number of distinct keys seen.
    pub(super) fn count(&self) -> usize {
        self.keys.len()
    }
}

impl rdb::RdbVisitor for KeyCounter {
    fn on_select_db(&mut self, _: u64) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_entry(&mut self, entry: Entry, _: AccessInfo) -> Result<(), RejectReason> {
        self.record(Some(entry.key()));
        Ok(())
    }

    fn on_empty_key(&mut self, _: &[u8]) {}

    fn on_function_library(&mut self, _: &[u8]) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_module_aux(&mut self, _: &str) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_unknown_module_value(&mut self, _: &str, _: &[u8]) -> Result<(), RejectReason> {
        Ok(())
    }
}

/// Estimates the number of commands after `offset` by counting the lines that start with `*`.
pub(super) fn count_commands_after(path: &Path, offset: u64) -> io::Result<u64> {
    let mut file = file::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let (mut chunk, mut last, mut count) = (vec![0; READ_CHUNK_BYTES], b'\n', 0);
    loop {
        let read = file.read(&mut chunk)?;
        if read == 0 {
            return Ok(count);
        }
        for byte in &chunk[..read] {
            count += u64::from(last == b'\n' && *byte == b'*');
            last = *byte;
        }
    }
}

/// An RDB file that could be loaded instead of a corrupt AOF.
pub(super) struct RdbCandidate {
    pub(crate) path: PathBuf,
    /// Number of distinct keys in the file.
    pub(crate) keys: usize,
}

/// Returns the valid RDB file with the most keys. Searches the directory that contains `aof_path` and the
/// parent of that directory, because either one may be the data directory.
pub(super) fn find_best_rdb(aof_path: &Path) -> Option<RdbCandidate> {
    let dir = std::fs::canonicalize(file::directory_of(aof_path)).ok()?;
    let files = [Some(dir.as_path()), dir.parent()].into_iter().flatten();
    let files = files.filter_map(|directory| std::fs::read_dir(directory).ok()).flatten().flatten();
    let rdb = files.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|e| e == "rdb"));
    // Skip AOF base files, which have the same extension.
    let candidates = rdb.filter(|path| !path.to_string_lossy().contains(".base."));
    candidates.filter_map(|path| Some(RdbCandidate { keys: count_keys(&path)?, path })).max_by_key(|s| s.keys)
}

/// Counts the keys in an RDB file. Returns `None` if the file is unreadable, corrupt or not an RDB file.
fn count_keys(path: &Path) -> Option<usize> {
    let mut head = Vec::new();
    File::open(path).ok()?.take(MAGIC_MAX_LEN as u64).read_to_end(&mut head).ok()?;
    if !has_rdb_signature(&head) {
        return None;
    }
    let limits = EncodingLimits::from_config(&aikv_config::Config::default());
    let mut loader = RdbLoader::new(File::open(path).ok()?, limits, ChecksumMode::Verify);
    let mut counter = KeyCounter::default();
    while loader.step(&mut counter, u64::MAX).ok()? == RdbLoadStatus::More {}
    Some(counter.count())
}

/// Copies the tail of the file, starting at `offset`, to a new file `<stem>.cut-<n>`. Returns the path of the
/// new file.
pub(crate) fn save_tail(path: &Path, offset: u64, stem: &Path) -> io::Result<PathBuf> {
    let mut source = file::open(path)?;
    source.seek(SeekFrom::Start(offset))?;
    for number in 1.. {
        let copy = PathBuf::from(format!("{}.cut-{number}", stem.display()));
        match File::create_new(&copy) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
            Err(error) => return Err(file::error_at("create", &copy)(error)),
            Ok(mut target) => {
                io::copy(&mut source, &mut target).map_err(file::error_at("copy to", &copy))?;
                file::fsync(&target)?;
                file::fsync_dir(file::directory_of(&copy))?;
                return Ok(copy);
            }
        }
    }
    unreachable!("the range is unbounded")
}

#[cfg(test)]
mod tests {
    use crate::aof::check::{AofChecker, CheckMode, CheckResult};

    /// Runs `--fix`, confirms the prompt and returns the result and the report.
    fn fix(path: &std::path::Path) -> (CheckResult, String) {
        let (mut out, mut confirm) = (Vec::new(), || true);
        let result = AofChecker::new(CheckMode::Fix, &mut out, &mut confirm).run(path).unwrap();
        (result, String::from_utf8(out).unwrap())
    }

    #[test]
    fn fix_reports_losses_and_saves_removed_tail() {
        let _guard = aikv_sys::file::exclusive();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("appendonly.aof");
        let set = |i: usize| format!("*3\r\n$3\r\nSET\r\n$2\r\n{i}\r\n$1\r\nv\r\n");
        let original: String = (10..60).map(set).collect();
        let at = original.find(&set(20)).unwrap();
        for number in 1..3 {
            let mut corrupt = original.clone().into_bytes();
            corrupt[at] = b'x';
            std::fs::write(&path, &corrupt).unwrap();
            let (result, report) = fix(&path);
            assert_eq!(result, CheckResult::Valid, "{report}");
            assert!(report.contains("refers to 10 keys. About 39 commands"), "{report}");
            assert_eq!(std::fs::read(&path).unwrap(), corrupt[..at]);
            let tail_path = dir.path().join(format!("appendonly.aof.cut-{number}"));
            assert_eq!(std::fs::read(tail_path).unwrap(), corrupt[at..]);
        }
    }
}
