//! The file with a node's copy of the replicated users. A later line replaces an earlier one for the same
//! user, so a change of one user is one append.
//!
//! The append precedes the reply, so it survives a kill. Its fsync follows on another thread. A power cut
//! in between leaves the node like one that was down during the change, for which `unknown_users` provides.

use aikv_sys::background::spawn_thread;
use aikv_sys::{file, log};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct StoredCopy {
    /// `None` unless the file is known to have all earlier changes. A running fsync holds a second reference.
    file: Option<Arc<File>>,
    len: u64,
    needs_fsync: bool,
}

impl StoredCopy {
    /// Adds lines to the file. Returns false if the file must be replaced instead.
    pub(super) fn append(&mut self, lines: &[String]) -> bool {
        let Some(file) = &self.file else { return false };
        let text = String::from_iter(lines.iter().flat_map(|line| ["\n", line]));
        let (written, result) = file::append(file, self.len, text.as_bytes());
        self.len += written as u64;
        self.needs_fsync = true;
        result.is_ok()
    }

    /// Makes `lines` the contents of the file. Saves the fsync if the file has them already.
    pub(super) fn replace(&mut self, path: &Path, lines: &[String]) {
        let text = lines.join("\n");
        (self.file, self.len) = (None, text.len() as u64);
        let result = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound && text.is_empty() => return,
            Ok(old) if old == text => Ok(()),
            _ => file::write_atomically(path, text.as_bytes()),
        };
        match result {
            Ok(()) => self.file = file::open_append(path).ok().map(Arc::new),
            Err(error) => {
                warn_of_failure(&error);
                file::remove_if_exists(path);
            }
        }
    }

    /// Starts one fsync for all appends so far, unless one is running.
    pub(in crate::server) fn sync_in_background(&mut self) {
        let is_due = |file: &&Arc<File>| self.needs_fsync && Arc::strong_count(file) == 1;
        let Some(file) = self.file.as_ref().filter(is_due).cloned() else { return };
        let sync = move || file::fdatasync(&file).unwrap_or_else(|error| warn_of_failure(&error));
        self.needs_fsync = spawn_thread("aikv-users", sync).is_err();
    }
}

fn warn_of_failure(error: &io::Error) {
    log::warn!("Failed to write the copy of the replicated users: {error}");
}
