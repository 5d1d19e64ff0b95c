//! Lets a test see which bytes of a file a power cut would spare, and stall the disk. Only
//! [`fdatasync`](super::fdatasync) is observed, with which the logs become durable.

use super::error::path_of;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

struct Observed {
    dir: PathBuf,
    /// The length of each file at the start of its last successful fsync. The handles keep the inode
    /// numbers from being reused.
    synced: Vec<(File, u64)>,
    /// The contents of each journal at the start of its last successful fsync.
    rings: BTreeMap<PathBuf, Vec<u8>>,
    is_blocked: bool,
}

static OBSERVED: Mutex<Option<Observed>> = Mutex::new(None);
static UNBLOCKED: Condvar = Condvar::new();

fn observed() -> MutexGuard<'static, Option<Observed>> {
    OBSERVED.lock().unwrap_or_else(PoisonError::into_inner)
}

fn is_same_file(file: &File, other: &fs::Metadata) -> bool {
    file.metadata().is_ok_and(|found| found.ino() == other.ino())
}

/// Observes the fsyncs below one directory until it is dropped. Hold [`exclusive`](super::exclusive) for
/// that time.
pub struct SyncProbe(());

impl SyncProbe {
    /// Starts to observe.
    ///
    /// # Panics
    /// Panics if `dir` does not exist.
    pub fn start(dir: &Path) -> SyncProbe {
        let dir = dir.canonicalize().expect("the directory exists");
        *observed() = Some(Observed { dir, synced: Vec::new(), rings: BTreeMap::new(), is_blocked: false });
        SyncProbe(())
    }

    /// Returns how many bytes of an append-only file have been fsynced.
    ///
    /// # Panics
    /// Panics if the file does not exist.
    pub fn synced_bytes(&self, path: &Path) -> u64 {
        let (wanted, observed) = (fs::metadata(path).expect("the file exists"), observed());
        let mut synced = observed.iter().flat_map(|observed| &observed.synced);
        synced.find(|(file, _)| is_same_file(file, &wanted)).map_or(0, |(_, length)| *length)
    }

    /// Returns what a journal had at its last fsync, or nothing if it has had none since its creation.
    pub fn synced_ring(&self, path: &Path) -> Vec<u8> {
        let path = path.canonicalize().unwrap_or_default();
        observed().as_ref().and_then(|observed| observed.rings.get(&path).cloned()).unwrap_or_default()
    }

    /// Makes each new fsync wait for [`SyncProbe::unblock`].
    pub fn block(&self) {
        set_blocked(true);
    }

    /// Lets the waiting fsyncs continue.
    pub fn unblock(&self) {
        set_blocked(false);
    }
}

impl Drop for SyncProbe {
    fn drop(&mut self) {
        *observed() = None;
        UNBLOCKED.notify_all();
    }
}

fn set_blocked(is_blocked: bool) {
    if let Some(observed) = &mut *observed() {
        observed.is_blocked = is_blocked;
    }
    UNBLOCKED.notify_all();
}

/// Runs `sync`, and records the bytes that `file` had before. An fsync need not cover later writes.
pub(super) fn observe(file: &File, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    if !observed().as_ref().is_some_and(|observed| path_of(file).starts_with(&observed.dir)) {
        return sync();
    }
    let (before, path) = (file.metadata()?, path_of(file));
    let ring = path.extension().filter(|end| *end == "journal").and_then(|_| fs::read(&path).ok());
    drop(UNBLOCKED.wait_while(observed(), |observed| observed.as_ref().is_some_and(|it| it.is_blocked)));
    sync()?;
    if let Some(observed) = &mut *observed() {
        observed.synced.retain(|(other, _)| !is_same_file(other, &before));
        observed.synced.push((file.try_clone()?, before.len()));
        observed.rings.extend(ring.map(|ring| (path, ring)));
    }
    Ok(())
}
