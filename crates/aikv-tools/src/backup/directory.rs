//! Stores backups in a local directory.

use super::archive::part_name;
use super::manifest::TEMPORARY_SUFFIX;
use super::store::{Listed, OnSent, Sink, Store, Upload, join};
use aikv_sys::file::{self, Capability, PRIVATE_MODE, SequentialFile, WritebackMode};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

/// Small enough to stay in the CPU's cache.
const PART_BYTES: usize = 256 << 10;

pub(super) struct Directory {
    root: PathBuf,
}

impl Directory {
    pub(super) fn new(root: PathBuf) -> Directory {
        Directory { root }
    }
}

impl Sink for Directory {
    fn describe(&self, path: &str) -> String {
        join(&self.root.to_string_lossy(), path)
    }

    fn create(&self, path: &str) -> io::Result<Box<dyn Upload + '_>> {
        let (temporary, path) = (self.root.join(format!("{path}{TEMPORARY_SUFFIX}")), self.root.join(path));
        file::create_private_dirs(file::directory_of(&path))?;
        let created = File::options().write(true).create_new(true).mode(PRIVATE_MODE).open(&temporary);
        file::set_mode(&created.map_err(file::error_at("create", &temporary))?, PRIVATE_MODE);
        let file = SequentialFile::create(&temporary, WritebackMode::Incremental)?;
        Ok(Box::new(NewFile { file, temporary, path }))
    }

    fn as_store(&self) -> Option<&dyn Store> {
        Some(self)
    }
}

impl Store for Directory {
    fn list(&self, dir: &str) -> io::Result<Vec<Listed>> {
        let describe = |entry: fs::DirEntry| Listed {
            name: entry.file_name().to_string_lossy().into_owned(),
            bytes: fs::metadata(entry.path()).ok().filter(fs::Metadata::is_file).map(|file| file.len()),
        };
        file::read_dir(&self.root.join(dir))?.map(|entry| entry.map(describe)).collect()
    }

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>> {
        let (path, first) = (path.to_owned(), self.root.join(part_name(path, 0)));
        if !file::exists(&first)? {
            return Ok(Box::new(file::open(&self.root.join(path))?));
        }
        let rest = (1..).map(move |index| self.root.join(part_name(&path, index)));
        Ok(Box::new(Parts {
            current: file::open(&first)?,
            rest: rest.take_while(|path| file::exists(path).unwrap_or(true)),
        }))
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        let path = self.root.join(path);
        file::remove(&path)?;
        file::fsync_dir(file::directory_of(&path))?;
        let _fails_unless_empty = fs::remove_dir(file::directory_of(&path));
        Ok(())
    }

    fn lock(&self, source_tag: &str) -> io::Result<Option<File>> {
        file::create_dirs_durably(&self.root)?;
        let path = self.root.join(format!(".lock-{source_tag}"));
        // Another user who could open the file could block all backups.
        File::options()
            .append(true)
            .create(true)
            .mode(PRIVATE_MODE)
            .open(&path)
            .map_err(file::error_at("create", &path))?;
        match file::try_lock(&path) {
            Ok(None) => Err(io::Error::other("another backup of this source is still running")),
            Ok(lock) => Ok(lock),
            Err(error) => {
                Capability::Locks.warn_missing(error);
                Ok(None)
            }
        }
    }
}

struct NewFile {
    file: SequentialFile,
    temporary: PathBuf,
    path: PathBuf,
}

impl Upload for NewFile {
    fn part_bytes(&self) -> usize {
        PART_BYTES
    }

    fn write_part(&mut self, part: &[u8], _: OnSent<'_>) -> io::Result<()> {
        self.file.write_all(part)
    }

    fn finish(&mut self, last_part: &[u8]) -> io::Result<()> {
        self.file.write_all(last_part)?;
        self.file.sync()?;
        file::rename_durably(&self.temporary, &self.path)
    }
}

/// Concatenates the parts of a file from an extracted archive.
struct Parts<I> {
    current: File,
    rest: I,
}

impl<I: Iterator<Item = PathBuf>> Read for Parts<I> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut count = self.current.read(out)?;
        while count == 0
            && !out.is_empty()
            && let Some(path) = self.rest.next()
        {
            self.current = file::open(&path)?;
            count = self.current.read(out)?;
        }
        Ok(count)
    }
}
