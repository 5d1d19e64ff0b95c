//! A temporary directory that does not fill its disk, which a running server may share.

use super::ToolResult;
use aikv_cluster::multi_raft::disk_reserve_bytes;
use aikv_sys::file;
use aikv_sys::util::memsize::human_bytes;
use aikv_sys::util::text::io_error_text;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the directories that are still to be deleted.
fn temporary_dirs() -> MutexGuard<'static, Vec<PathBuf>> {
    static DIRS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());
    DIRS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Fails the process from another thread than the one that owns the directories.
pub(super) fn delete_all_and_exit(error: &str) -> ! {
    // The lock stops the owner before it can report its missing files.
    let dirs = temporary_dirs();
    for dir in dirs.iter().rev() {
        let _nothing_depends_on_it = fs::remove_dir_all(dir);
    }
    super::progress(&format!("Error: {error}"));
    std::process::exit(1)
}

/// The directory is deleted on drop, unless it is kept.
pub(super) struct Scratch {
    path: PathBuf,
}

impl Scratch {
    pub(super) fn create(path: PathBuf) -> ToolResult<Scratch> {
        match DirBuilder::new().mode(0o700).create(&path) {
            Ok(()) => {
                temporary_dirs().push(path.clone());
                Ok(Scratch { path })
            }
            Err(error) => Err(io_error_text(&file::error_at("mkdir", &path)(error))),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Runs `work`, which may write only to this directory. The sizes of archives, downloads and RDB files
    /// are unknown in advance, so a thread watches the disk. On reaching the reserve, that thread deletes the
    /// directory and ends the process. `reserve_option` is the value of `cluster-disk-reserve`.
    pub(super) fn fill<T>(&self, reserve_option: u64, work: impl FnOnce() -> ToolResult<T>) -> ToolResult<T> {
        self.check_space(reserve_option)?;
        std::thread::scope(|scope| {
            let (_closed_after_work, ended) = channel::<()>();
            let watch = move || {
                while ended.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if let Err(error) = self.check_space(reserve_option) {
                        delete_all_and_exit(&error);
                    }
                }
            };
            std::thread::Builder::new().spawn_scoped(scope, watch).map_err(super::thread_error)?;
            work()
        })
    }

    fn check_space(&self, reserve_option: u64) -> ToolResult<()> {
        let Some(space) = File::open(&self.path).ok().and_then(|dir| file::disk_space(&dir)) else {
            return Ok(());
        };
        let reserve_bytes = disk_reserve_bytes(reserve_option, space.total_bytes);
        if space.available_bytes >= reserve_bytes {
            return Ok(());
        }
        Err(format!(
            "the disk of {} has less than its reserve of {} left (cluster-disk-reserve). Free some space, or \
             use another disk",
            file::directory_of(&self.path).display(),
            human_bytes(reserve_bytes)
        ))
    }

    pub(super) fn keep(&self) {
        temporary_dirs().retain(|dir| *dir != self.path);
    }

    pub(super) fn is_kept(&self) -> bool {
        !temporary_dirs().contains(&self.path)
    }

    pub(super) fn delete(&self) {
        let _nothing_depends_on_it = fs::remove_dir_all(&self.path);
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if !self.is_kept() {
            self.delete();
        }
    }
}
