//! An in-memory file system that guarantees only what POSIX does. A power loss can cut off or zero any data
//! that was not fsynced, and can undo each change to a directory since the directory's last fsync.

use crate::wal::SyncTarget;
use crate::wal::file_system::FileSystem;
use aikv_sys::journal::{Journal, JournalTail, LogFit, RingFile};
use aikv_sys::util::rng::Rng;
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, IoSlice};
use std::path::{Path, PathBuf};
use std::rc::Rc;

#[derive(Default)]
pub(crate) struct Inode {
    bytes: Vec<u8>,
    synced_size: usize,
}

type SimFile = Rc<RefCell<Inode>>;

pub(crate) struct SimRing {
    files: Rc<SimFiles>,
    file: SimFile,
}

impl RingFile for SimRing {
    /// A fault tears the write.
    fn store(&self, offset: u64, blocks: &[u8]) -> io::Result<()> {
        let result = self.files.begin_change();
        let fault = self.files.fault.get().filter(|_| result.is_err());
        let used = blocks.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let written = fault.map_or(blocks.len(), |fault| used * fault.written_percent / 100);
        self.file.borrow_mut().bytes[offset as usize..][..written].copy_from_slice(&blocks[..written]);
        result
    }
}

fn read_at(file: &SimFile, offset: u64, out: &mut [u8]) -> io::Result<()> {
    out.copy_from_slice(&file.borrow().bytes[offset as usize..][..out.len()]);
    Ok(())
}

/// Makes all changes fail from some point on, as after a crash or on a full disk.
#[derive(Clone, Copy)]
pub(super) struct WriteFault {
    /// The number of changes that still succeed.
    pub(super) after_changes: u64,
    /// If the first failing change is an append, the part of its bytes that is written.
    pub(super) written_percent: usize,
}

#[derive(Default)]
pub(crate) struct SimFiles {
    names: RefCell<BTreeMap<PathBuf, SimFile>>,
    synced_names: RefCell<BTreeMap<PathBuf, SimFile>>,
    pub(super) fault: Cell<Option<WriteFault>>,
}

impl SimFiles {
    fn begin_change(&self) -> io::Result<()> {
        let Some(fault) = self.fault.get() else { return Ok(()) };
        let after_changes = fault.after_changes.checked_sub(1).ok_or(ErrorKind::StorageFull)?;
        self.fault.set(Some(WriteFault { after_changes, ..fault }));
        Ok(())
    }

    /// Returns a copy of the files as the worst power loss would leave them.
    pub(super) fn durable_copy(&self) -> SimFiles {
        let copy = SimFiles::default();
        for (path, file) in self.synced_names.borrow().iter() {
            let Inode { bytes, synced_size } = &*file.borrow();
            let inode = Inode { bytes: bytes[..*synced_size].to_vec(), synced_size: *synced_size };
            copy.names.borrow_mut().insert(path.clone(), Rc::new(inode.into()));
        }
        copy
    }

    /// Returns true if no power loss can remove or shorten a file.
    pub(super) fn is_synced(&self) -> bool {
        let synced = self.synced_names.borrow();
        self.names.borrow().iter().all(|(path, file)| {
            let Inode { bytes, synced_size } = &*file.borrow();
            *synced_size == bytes.len() && synced.get(path).is_some_and(|durable| Rc::ptr_eq(durable, file))
        })
    }

    /// Returns true if the member's durable ring has all that a power loss can take from its files.
    pub(super) fn is_journaled(&self, member_dir: &Path) -> bool {
        let synced = self.synced_names.borrow();
        let ring = synced.get(&member_dir.join("journal"));
        let tail = ring.and_then(|ring| JournalTail::decode(&ring.borrow().bytes).expect("this format"));
        self.names.borrow().iter().all(|(path, file)| {
            let Inode { bytes, synced_size } = &*file.borrow();
            let has_rest = |tail: &JournalTail| {
                tail.offset() <= *synced_size as u64
                    && bytes.get(tail.offset() as usize..) == Some(tail.bytes())
            };
            synced.get(path).is_some_and(|durable| Rc::ptr_eq(durable, file))
                && (*synced_size == bytes.len() || tail.as_ref().is_some_and(has_rest))
        })
    }

    /// Loses a random part of what was not fsynced, or all of it if there is no `rng`.
    pub(super) fn cut_power(&self, mut rng: Option<&mut Rng>) {
        let mut up_to = |max: usize| rng.as_mut().map_or(0, |rng| rng.below(max as u64 + 1) as usize);
        let versions = [self.synced_names.take(), self.names.take()];
        for path in versions.iter().flat_map(BTreeMap::keys).collect::<BTreeSet<_>>() {
            let Some(file) = versions[up_to(1)].get(path) else { continue };
            let Inode { bytes, synced_size } = &mut *file.borrow_mut();
            bytes.truncate(*synced_size + up_to(bytes.len() - *synced_size));
            let hole_start = *synced_size + up_to(bytes.len() - *synced_size);
            for byte in bytes.iter_mut().skip(hole_start).take(512 * up_to(1)) {
                *byte = 0;
            }
            *synced_size = bytes.len();
            self.names.borrow_mut().insert(path.clone(), Rc::clone(file));
        }
        self.synced_names.replace(self.names.borrow().clone());
    }
}

impl FileSystem for Rc<SimFiles> {
    type File = SimFile;
    type Ring = SimRing;
    /// The smallest ring, so that a short run goes around it many times.
    const RING_BYTES: u64 = 64 << 10;

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.names.borrow().contains_key(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self.names.borrow().keys().filter(|path| path.parent() == Some(dir)).cloned().collect())
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        Ok(self.names.borrow().get(path).ok_or(ErrorKind::NotFound)?.borrow().bytes.clone())
    }

    fn map(&self, _path: &Path, _min_bytes: u64) -> Option<Bytes> {
        None
    }

    fn map_range(&self, file: &SimFile, from: u64, to: u64) -> Option<Bytes> {
        Some(Bytes::copy_from_slice(&file.borrow().bytes[from as usize..to as usize]))
    }

    fn verify_rdb(&self, path: &Path) -> io::Result<()> {
        self.read(path).map(drop)
    }

    fn create_empty_dir(&self, dir: &Path) -> io::Result<()> {
        self.list(dir)?.iter().try_for_each(|path| self.remove(path))
    }

    fn fsync_dir(&self, dir: &Path) -> io::Result<()> {
        self.begin_change()?;
        let (mut synced, names) = (self.synced_names.borrow_mut(), self.names.borrow().clone());
        synced.retain(|path, _| path.parent() != Some(dir));
        synced.extend(names.into_iter().filter(|(path, _)| path.parent() == Some(dir)));
        Ok(())
    }

    fn write_atomically(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.begin_change()?;
        let inode = Inode { bytes: bytes.to_vec(), synced_size: bytes.len() };
        self.names.borrow_mut().insert(path.to_owned(), Rc::new(inode.into()));
        self.fsync_dir(aikv_sys::file::directory_of(path))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.begin_change()?;
        self.names.borrow_mut().remove(path).map(drop).ok_or(ErrorKind::NotFound.into())
    }

    fn open_append(&self, path: &Path) -> io::Result<SimFile> {
        self.begin_change()?;
        Ok(Rc::clone(self.names.borrow_mut().entry(path.to_owned()).or_default()))
    }

    fn append(&self, file: &SimFile, size: u64, slices: &mut [IoSlice<'_>]) -> (usize, io::Result<()>) {
        let (bytes, size, result) = (&mut file.borrow_mut().bytes, size as usize, self.begin_change());
        assert_eq!(bytes.len(), size, "the WAL knows the size of its segment");
        for slice in slices.iter() {
            bytes.extend_from_slice(slice);
        }
        if let Some(fault) = self.fault.get().filter(|_| result.is_err()) {
            bytes.truncate(size + (bytes.len() - size) * fault.written_percent / 100);
        }
        (bytes.len() - size, result)
    }

    fn truncate(&self, file: &SimFile, size: u64) -> io::Result<()> {
        self.begin_change()?;
        let Inode { bytes, synced_size } = &mut *file.borrow_mut();
        bytes.truncate(size as usize);
        *synced_size = bytes.len().min(*synced_size);
        Ok(())
    }

    fn sync_or_exit(&self, targets: &[SyncTarget<SimFile>]) -> io::Result<()> {
        // The real fsyncs run in parallel, so the later targets may finish first.
        targets.iter().rev().try_for_each(|target| match target {
            SyncTarget::Directory(dir) => self.fsync_dir(dir),
            SyncTarget::Segment(file, _) => self.begin_change().map(|()| {
                let Inode { bytes, synced_size } = &mut *file.borrow_mut();
                *synced_size = bytes.len();
            }),
        })
    }

    fn read_at(&self, file: &SimFile, offset: u64, out: &mut [u8]) -> io::Result<()> {
        read_at(file, offset, out)
    }

    fn create_journal(&self, path: &Path) -> io::Result<Option<Journal<SimRing>>> {
        self.write_atomically(path, &vec![0; Self::RING_BYTES as usize])?;
        let file = Rc::clone(&self.names.borrow()[path]);
        Ok(Some(Journal::new(SimRing { files: Rc::clone(self), file }, Self::RING_BYTES)))
    }

    fn compare(&self, segment: &Path, tail: &JournalTail) -> io::Result<LogFit> {
        let file = &self.names.borrow()[segment];
        let length = file.borrow().bytes.len() as u64;
        tail.fit(length, &|offset, out| read_at(file, offset, out))
    }

    fn complete(&self, segment: &Path, tail: &JournalTail) -> io::Result<()> {
        let names = self.names.borrow();
        let Inode { bytes, synced_size } = &mut *names[segment].borrow_mut();
        *synced_size = bytes.len().max(tail.end() as usize);
        bytes.resize(*synced_size, 0);
        tail.overlay(0, bytes);
        Ok(())
    }
}
