//! Reads an AOF whose server may be running, and changes nothing. An open file survives its deletion by a
//! rewrite, and the bytes that are appended later are ignored.

use super::journal::{describe_conflict, open_completed};
use super::manifest::{Manifest, lock_unused};
use super::reader::{AofChecksumMode, AofErrorKind, AofItem, AofReader, TailState, classify_tail};
use crate::progress_bar::ProgressReader;
use aikv_config::Config;
use aikv_db::resp::{Args, OwnedArgs};
use aikv_sys::journal::{CompletedLog, LogFit};
use aikv_sys::util::text::io_error_text;
use aikv_sys::{file, log};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The files of an AOF at one moment.
pub struct OpenedAof {
    /// The manifest, without the files that await deletion.
    pub manifest: Manifest,
    /// True if a server has the AOF open, so that the last write may be incomplete.
    pub is_in_use: bool,
    /// In the order of [`Manifest::files`].
    pub files: Vec<OpenedFile>,
}

/// A base or incr file.
pub struct OpenedFile {
    /// The name in the manifest.
    pub name: String,
    log: CompletedLog,
}

/// An item of an incr file.
pub enum IncrItem<'a> {
    /// A command, which may be part of a transaction.
    Command(Args<'a>),
    /// The Unix time in seconds at which the following commands were written.
    Timestamp(i64),
}

impl OpenedAof {
    /// Opens the files that the manifest at `path` lists.
    ///
    /// # Errors
    /// Fails if a file cannot be opened, or if the manifest is invalid or has changed meanwhile.
    pub fn open(path: &Path) -> io::Result<OpenedAof> {
        let text = file::read(path)?;
        let invalid = |error| io::Error::other(format!("the AOF manifest is invalid: {error}"));
        let mut manifest = Manifest::parse(&text).map_err(invalid)?;
        manifest.history.clear();
        let (mut files, is_in_use) = (Vec::new(), lock_unused(path).is_err());
        // Once a file has data, its predecessor is complete. The last file is therefore measured first.
        for entry in manifest.incrs.iter().rev().chain(&manifest.base) {
            files.insert(0, OpenedFile::open(&path.with_file_name(&entry.name))?);
        }
        if file::read(path)? != text {
            return Err(io::Error::other("the server is rewriting its AOF; try again"));
        }
        Ok(OpenedAof { manifest, is_in_use, files })
    }

    /// Returns the base, which never changes.
    pub fn base(&self) -> Option<&File> {
        self.manifest.base.as_ref().map(|_| self.files[0].log.file())
    }

    /// Passes the contents of the incr files to `visit`, and ignores a torn tail.
    ///
    /// # Errors
    /// Returns the error of `visit` or of a read. Fails with the kind `InvalidData` at any other damage.
    pub fn read_incrs(
        &self,
        config: &Config,
        visit: &mut dyn FnMut(IncrItem<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let verify = if config.aof_checksum { AofChecksumMode::Verify } else { AofChecksumMode::Skip };
        for (index, incr) in self.files.iter().enumerate().skip(self.manifest.base.iter().len()) {
            let is_last = self.files[index + 1..].iter().all(|later| later.log.length() == 0);
            // Each file starts in database 0.
            let mut args = OwnedArgs::from_slices(&[b"SELECT", b"0"]);
            visit(IncrItem::Command(args.as_args()))?;
            let mut reader = AofReader::new(incr.contents(), incr.log.length(), verify);
            loop {
                match reader.read(&mut args) {
                    Ok(AofItem::Command) => visit(IncrItem::Command(args.as_args()))?,
                    Ok(AofItem::Timestamp(seconds)) => visit(IncrItem::Timestamp(seconds))?,
                    Ok(AofItem::Eof) => break,
                    Ok(_) => {}
                    Err(error) => {
                        let is_being_written = matches!(error.kind, AofErrorKind::UnexpectedEof)
                            && incr.log.file().metadata()?.len() != incr.log.length();
                        let is_torn = is_being_written
                            || classify_tail(incr.log.at(0), &error)? == TailState::Truncated;
                        if is_last && is_torn {
                            return Ok(());
                        }
                        return Err(io::Error::new(
                            ErrorKind::InvalidData,
                            format!("{}: {error}", incr.name),
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}

impl OpenedFile {
    /// Opens a file with its journal, and warns if that does not fit.
    ///
    /// # Errors
    /// Fails if either cannot be read.
    pub fn open(path: &Path) -> io::Result<OpenedFile> {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let log = open_completed(path)
            .map_err(|error| io::Error::new(error.kind(), format!("{name}: {}", io_error_text(&error))))?;
        if log.fit() == LogFit::Conflict {
            log::warn!("{}", describe_conflict(path));
        }
        Ok(OpenedFile { name, log })
    }

    /// Returns the bytes that the file had when it was opened, as its journal completes them.
    pub fn contents(&self) -> impl Read {
        ProgressReader::new(self.log.at(0), self.log.length())
    }
}
