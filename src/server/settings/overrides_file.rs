//! The file in which a standalone server keeps its overrides.
//!
//! [`HEADER`] is the first line. Each further line is one write: a CRC-64 and entries, separated by tabs.
//! The entries are the lines of a node's stored copy, and one for the role. A later entry replaces an earlier
//! one, so a change of users is one append. A last line without a line break was never acknowledged.

use aikv_sys::util::checksum::crc64;
use aikv_sys::{file, log};
use std::io;
use std::path::{Path, PathBuf};

/// The number is the format version.
const HEADER: &str = "aikv-overrides 1\n";

/// The file and its entries. Without entries, the file does not exist.
pub(crate) struct OverridesFile {
    path: PathBuf,
    entries: Vec<String>,
    /// The length of the complete lines, in bytes.
    len: u64,
}

/// The RDB file gives the name, because each server in a shared directory has its own.
pub(crate) fn overrides_file_name(rdb_name: &str) -> String {
    format!("{rdb_name}.overrides")
}

fn encode_line(entries: &str) -> String {
    format!("{:016x}\t{entries}\n", crc64(entries.as_bytes()))
}

impl OverridesFile {
    /// Reads the file at `path`, which may be absent.
    ///
    /// # Errors
    /// Fails if the file is unreadable or damaged, or has another format version.
    pub(super) fn read(path: PathBuf) -> Result<OverridesFile, String> {
        let Some(text) = file::read_text(&path).map_err(|error| error.to_string())? else {
            return Ok(OverridesFile { path, entries: Vec::new(), len: 0 });
        };
        let invalid = |reason: &str| {
            format!(
                "{} {reason}. It has the users and the role that commands have set. Restore it, or move it \
                 away to use only the configuration, which can bring back a deleted user or an old role",
                path.display()
            )
        };
        let lines = text.strip_prefix(HEADER).filter(|lines| !lines.is_empty());
        let lines = lines.ok_or_else(|| invalid("is damaged or from a newer release"))?;
        let (mut entries, mut len) = (Vec::new(), HEADER.len() as u64);
        for (index, line) in lines.split_inclusive('\n').enumerate() {
            // Only an append can be incomplete, and the first line is never one.
            if index > 0 && !line.ends_with('\n') {
                log::warn!("Ignoring the unfinished last change in {}", path.display());
                break;
            }
            let (_, rest) = line.trim_end_matches('\n').split_once('\t').unwrap_or_default();
            if encode_line(rest) != line {
                return Err(invalid(&format!("is damaged in line {}", index + 2)));
            }
            entries.extend(rest.split('\t').map(str::to_owned));
            len += line.len() as u64;
        }
        Ok(OverridesFile { path, entries, len })
    }

    /// Writes the entries to `path`, and returns that file.
    pub(super) fn copy_to(&self, path: PathBuf) -> io::Result<OverridesFile> {
        let mut copy = OverridesFile { path, entries: Vec::new(), len: 0 };
        copy.replace(self.entries.clone()).map(|()| copy)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn entries(&self) -> &[String] {
        &self.entries
    }

    /// Returns true if the file exists, and ends with the last line that this process has read or written.
    pub(super) fn can_append(&self) -> bool {
        file::metadata(&self.path).is_ok_and(|found| found.is_some_and(|found| found.len() == self.len))
    }

    /// Adds `entries` durably. A crash keeps all of them or none.
    pub(super) fn append(&mut self, entries: Vec<String>) -> io::Result<()> {
        let (line, file) = (encode_line(&entries.join("\t")), file::open_append(&self.path)?);
        let result = file::append(&file, self.len, line.as_bytes()).1.and_then(|()| file::fdatasync(&file));
        result.inspect_err(|_| _ = file::truncate(&file, self.len))?;
        self.len += line.len() as u64;
        self.entries.extend(entries);
        Ok(())
    }

    /// Makes `entries` the durable contents. After an error, the file may have either contents.
    pub(super) fn replace(&mut self, entries: Vec<String>) -> io::Result<()> {
        let text = HEADER.to_owned() + &encode_line(&entries.join("\t"));
        if !entries.is_empty() {
            file::replace_privately(&self.path, |file| file::append(file, 0, text.as_bytes()).1)?;
        } else if file::if_present(file::remove(&self.path))?.is_some() {
            file::fsync_dir(file::directory_of(&self.path))?;
        }
        (self.entries, self.len) = (entries, text.len() as u64);
        Ok(())
    }
}
