//! State of the Raft snapshots that the Raft thread requests from the main thread.

use std::path::PathBuf;

/// A snapshot is first requested, then started when no other child process runs, and then finished.
#[derive(Default)]
pub struct SnapshotState {
    /// Request ID of a snapshot that has been requested but not started.
    requested: Option<u64>,
    /// Request ID and file of the snapshot that is being written.
    in_progress: Option<(u64, PathBuf)>,
    /// Number of file names handed out. Each name includes this count, so that the names are unique.
    file_count: u64,
}

impl SnapshotState {
    pub fn request(&mut self, request_id: u64) {
        self.requested = Some(request_id);
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.requested.is_some()
    }

    pub(crate) fn take_request(&mut self) -> Option<u64> {
        self.requested.take()
    }

    /// Returns an unused file name. `now_us` is the time since boot.
    pub(crate) fn next_file_name(&mut self, now_us: u64) -> String {
        self.file_count += 1;
        format!("saved-{now_us}-{}.rdb", self.file_count)
    }

    pub fn start(&mut self, request_id: u64, file: PathBuf) {
        self.in_progress = Some((request_id, file));
    }

    /// Returns the request ID and the file of the snapshot that was being written.
    pub fn finish(&mut self) -> Option<(u64, PathBuf)> {
        self.in_progress.take()
    }
}
