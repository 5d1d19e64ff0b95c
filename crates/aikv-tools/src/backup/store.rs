//! The interface to the storage of backups. Paths are relative to the location, and use `/`.

use super::directory::Directory;
use super::manifest::{FileHasher, FileInfo};
use super::s3::S3;
use crate::ToolResult;
use crate::command_line::without_secrets;
use aikv_sys::util::text::io_error_text;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

/// A place to which backups are written.
pub(crate) trait Sink {
    /// Returns the full name of `path`, for messages.
    fn describe(&self, path: &str) -> String;

    fn create(&self, path: &str) -> io::Result<Box<dyn Upload + '_>>;

    /// Returns `None` if the sink cannot be read back.
    fn as_store(&self) -> Option<&dyn Store>;

    fn error(&self, verb: &str, path: &str, error: &io::Error) -> String {
        format!("Cannot {verb} {}: {}", self.describe(path), io_error_text(error))
    }
}

/// Receives the size of each piece of a large part as it is sent.
pub(crate) type OnSent<'a> = &'a mut dyn FnMut(usize);

/// A file that appears under its name only when it is finished.
pub(crate) trait Upload {
    /// Returns the size of all parts except the last.
    fn part_bytes(&self) -> usize;

    fn write_part(&mut self, part: &[u8], on_sent: OnSent<'_>) -> io::Result<()>;

    /// Makes the file durable.
    fn finish(&mut self, last_part: &[u8]) -> io::Result<()>;
}

/// A file or a directory in a store.
pub(crate) struct Listed {
    pub name: String,
    /// `None` for anything but a regular file.
    pub bytes: Option<u64>,
}

pub(crate) trait Store: Sink + Send + Sync {
    /// Returns the files and directories directly in `dir`.
    fn list(&self, dir: &str) -> io::Result<Vec<Listed>>;

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>>;

    /// Deletes a file durably. A directory disappears with its last file.
    fn delete(&self, path: &str) -> io::Result<()>;

    /// Excludes other runs with this tag while the result is open. Returns `None` if the store has no locks.
    fn lock(&self, source_tag: &str) -> io::Result<Option<File>>;
}

pub(crate) fn is_remote(location: &str) -> bool {
    location.contains("://")
}

pub(crate) fn open(location: &str) -> ToolResult<Arc<dyn Store>> {
    // `HOST:PORT` or `HOST:/PATH` must not become a local directory that passes for a remote copy.
    let names_host = location.split('/').next().is_some_and(|first| first.contains(':'));
    match location.strip_prefix("s3://") {
        Some(path) => Ok(Arc::new(S3::from_environment(path)?)),
        None if location.is_empty()
            || is_remote(location)
            || (names_host && !aikv_sys::file::is_dir(Path::new(location)).unwrap_or(false)) =>
        {
            Err(format!("'{}' is neither a directory nor s3://BUCKET/PREFIX", without_secrets(location)))
        }
        None => Ok(Arc::new(Directory::new(location.into()))),
    }
}

/// Joins two paths, either of which may be empty.
pub(crate) fn join(dir: &str, name: &str) -> String {
    let separator = if dir.is_empty() || name.is_empty() || dir.ends_with('/') { "" } else { "/" };
    [dir, separator, name].concat()
}

/// Writes one file of a backup in parts, and computes its checksum.
pub(super) struct FileWriter<'a> {
    sink: &'a dyn Sink,
    path: String,
    upload: Box<dyn Upload + 'a>,
    part: Vec<u8>,
    hasher: FileHasher,
}

impl<'a> FileWriter<'a> {
    pub(super) fn create(sink: &'a dyn Sink, backup: &str, name: &str) -> ToolResult<Self> {
        let path = join(backup, name);
        let upload = sink.create(&path).map_err(|error| sink.error("create", &path, &error))?;
        let part = Vec::with_capacity(upload.part_bytes());
        Ok(FileWriter { sink, path, upload, part, hasher: FileHasher::default() })
    }

    pub(super) fn write(&mut self, mut bytes: &[u8], on_sent: OnSent<'_>) -> ToolResult<()> {
        self.hasher.update(bytes);
        loop {
            let (head, rest) = bytes.split_at(bytes.len().min(self.upload.part_bytes() - self.part.len()));
            self.part.extend_from_slice(head);
            if rest.is_empty() {
                return Ok(());
            }
            self.upload
                .write_part(&self.part, on_sent)
                .map_err(|error| self.sink.error("write", &self.path, &error))?;
            self.part.clear();
            bytes = rest;
        }
    }

    pub(super) fn finish(mut self) -> ToolResult<FileInfo> {
        self.upload.finish(&self.part).map_err(|error| self.sink.error("write", &self.path, &error))?;
        Ok(self.hasher.info(self.path.rsplit('/').next().unwrap_or_default()))
    }
}

pub(super) fn write_file(sink: &dyn Sink, backup: &str, name: &str, bytes: &[u8]) -> ToolResult<FileInfo> {
    let mut writer = FileWriter::create(sink, backup, name)?;
    writer.write(bytes, &mut drop)?;
    writer.finish()
}
