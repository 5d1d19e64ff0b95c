//! The capabilities of a file system that Redis does not need. AiKv uses them where they work, and otherwise
//! warns once and continues. Nothing probes for them in advance.

use super::error::{error_at, error_between, error_in, path_of};
use super::{create_with_mode, directory_of, fsync, fsync_dir, open, remove_if_exists};
use crate::{log, logging};
use rustix::fs::Mode;
use rustix::process::umask;
use std::fmt::Display;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, Ordering};

/// The mode of a file that only its owner can use.
pub const PRIVATE_MODE: u32 = 0o600;
const READABLE_BY_OTHERS: u32 = 0o044;

/// A capability that a file system may lack.
#[derive(Clone, Copy)]
pub enum Capability {
    /// Byte-range locks.
    Locks,
    /// A mode for each file.
    Modes,
    /// Several names for one file.
    HardLinks,
    /// Inode numbers that do not change between lookups.
    StableInodes,
    /// The results of `statvfs`.
    FreeSpace,
}

impl Capability {
    /// Warns that the capability is missing, unless this process has done so before.
    pub fn warn_missing(self, evidence: impl Display) {
        static REPORTED: AtomicU8 = AtomicU8::new(0);
        let bit = 1 << self as u8;
        if REPORTED.fetch_or(bit, Ordering::Relaxed) & bit != 0 {
            return;
        }
        let (name, effect) = match self {
            Capability::Locks => ("file locks", "Make sure that only one process uses these files"),
            Capability::Modes => ("file modes", "Protect secrets and data with the options of the mount"),
            Capability::HardLinks => ("hard links", "Files are copied instead, and no history is kept"),
            Capability::StableInodes => ("stable inode numbers", "A replaced file may go unnoticed"),
            Capability::FreeSpace => ("free space statistics", "Monitor the disk by other means"),
        };
        let text = format!("Continuing without {name}: {evidence}. {effect}");
        if logging::is_started() {
            log::warn!("{text}");
        } else {
            let _best_effort = writeln!(io::stderr(), "Warning: {text}");
        }
    }
}

/// Sets the mode of a file if possible. Warns if more users can read the file than `mode` allows. SMB either
/// refuses the change or ignores it, so only the result counts.
pub fn set_mode(file: &File, mode: u32) {
    let _checked_below = file.set_permissions(Permissions::from_mode(mode));
    if file.metadata().is_ok_and(|found| found.mode() & !mode & READABLE_BY_OTHERS != 0) {
        let path = path_of(file);
        Capability::Modes.warn_missing(format_args!(
            "other users can read the files in {}",
            directory_of(&path).display()
        ));
    }
}

static SOCKET_MODE: OnceLock<u32> = OnceLock::new();

/// Makes the files that this process creates private. Returns false, and changes nothing, if the umask
/// already keeps all other users from reading. No other thread may be creating a file.
pub fn make_umask_private() -> bool {
    let old = umask(Mode::RWXG | Mode::RWXO);
    let is_public = !old.contains(Mode::ROTH);
    if !is_public {
        umask(old);
    } else if old != Mode::WGRP | Mode::WOTH {
        // The width of a mode depends on the platform.
        SOCKET_MODE.get_or_init(|| (0o777 & !old.bits()) as _);
    }
    is_public
}

/// Returns the mode of a Unix socket under a umask that [`make_umask_private`] has replaced. Connecting takes
/// write access, so the usual 022 admits only the owner anyway, and gives `None`.
pub fn socket_mode() -> Option<u32> {
    SOCKET_MODE.get().copied()
}

/// Takes all access to a file or directory from everyone but its owner, or warns. Ignores a missing file.
pub fn make_private(path: &Path) {
    const NOT_OWNER: u32 = 0o077;
    if let Some(mode) = fs::metadata(path).ok().map(|found| found.mode()).filter(|mode| mode & NOT_OWNER != 0)
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode & !NOT_OWNER))
    {
        Capability::Modes.warn_missing(error_at("chmod", path)(error));
    }
}

/// Creates a hard link without fsyncing the directory.
///
/// # Errors
/// Returns the OS error. Its kind is `Unsupported` if no link is possible here.
pub fn hard_link(from: &Path, to: &Path) -> io::Result<()> {
    let classify = |error: io::Error| match error.raw_os_error() {
        Some(libc::EPERM | libc::EXDEV | libc::ENOTSUP | libc::ENOSYS) => {
            io::Error::new(io::ErrorKind::Unsupported, error)
        }
        _ => error,
    };
    fs::hard_link(from, to).map_err(classify).map_err(error_between("link", from, to))
}

/// Creates a hard link, or else a copy. The caller must fsync the directory later.
///
/// # Errors
/// Fails if `to` exists, or if the copy fails too.
pub fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    match hard_link(from, to) {
        Err(error) if !super::exists(to)? => {
            copy_durably(from, to).inspect(|()| Capability::HardLinks.warn_missing(error))
        }
        linked => linked,
    }
}

/// Copies a file, and fsyncs the copy and its directory. Unlike [`fs::copy`], this needs no `chmod`.
///
/// # Errors
/// Returns the first error, and leaves no partial copy.
pub fn copy_durably(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = open(from)?;
    let mode = source.metadata().map_err(error_at("stat", from))?.mode();
    let mut copy = create_with_mode(to, PRIVATE_MODE)?;
    set_mode(&copy, mode);
    io::copy(&mut source, &mut copy)
        .map_err(error_between("copy", from, to))
        .and_then(|_| fsync(&copy))
        .and_then(|()| fsync_dir(directory_of(to)))
        .inspect_err(|_| remove_if_exists(to))
}

/// Returns true if `path` still refers to the open `file`. Also returns true if the answer is unknown.
pub fn is_at_path(file: &File, path: &Path) -> bool {
    match (file.metadata(), fs::metadata(path)) {
        (Ok(opened), Ok(found)) if opened.dev() != found.dev() => false,
        (Ok(opened), Ok(found)) if opened.ino() == found.ino() => true,
        (Ok(_), Ok(found)) if has_stable_inode(path, found.ino()) => false,
        (Ok(opened), Ok(_)) if opened.is_dir() => path.canonicalize().is_ok_and(|path| path == path_of(file)),
        (_, Err(error)) => !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
        _ => true,
    }
}

/// Returns false if `path` has another inode number than it had a moment ago.
fn has_stable_inode(path: &Path, inode: u64) -> bool {
    let has_changed =
        File::open(path).and_then(|file| file.metadata()).is_ok_and(|found| found.ino() != inode);
    if has_changed {
        Capability::StableInodes.warn_missing(format_args!("the number of {} varies", path.display()));
    }
    !has_changed
}

/// The capacity of a file system.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    /// The space that an unprivileged user can still use.
    pub available_bytes: u64,
    /// Never 0.
    pub total_bytes: u64,
}

/// Returns the free space beyond [`DiskSpace::available_bytes`] that this process can use, because it runs as
/// root.
pub fn privileged_free_bytes(dir: &Path) -> u64 {
    let stats = rustix::fs::statvfs(dir).ok().filter(|_| rustix::process::geteuid().is_root());
    stats.map_or(0, |stats| stats.f_bfree.saturating_sub(stats.f_bavail).saturating_mul(stats.f_frsize))
}

/// Measures the file system of `file`. Returns `None` if the file system does not report its size.
pub fn disk_space(file: &File) -> Option<DiskSpace> {
    let error = match rustix::fs::fstatvfs(file) {
        Ok(stats) if stats.f_blocks > 0 && stats.f_frsize > 0 => {
            let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
            return Some(DiskSpace {
                available_bytes: bytes(stats.f_bavail),
                total_bytes: bytes(stats.f_blocks),
            });
        }
        Ok(_) => io::Error::other("the size is 0"),
        Err(error) => error.into(),
    };
    Capability::FreeSpace.warn_missing(error_in("statvfs", file)(error));
    None
}
