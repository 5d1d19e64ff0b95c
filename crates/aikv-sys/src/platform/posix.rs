//! The POSIX implementation. A hint that POSIX lacks does nothing, and a setting that it lacks fails.
#![expect(missing_docs, clippy::missing_errors_doc, reason = "the Linux implementation documents each item")]

use super::NameClaim;
use crate::crash::Frame;
use crate::file::direct::Read;
use crate::uring::TransferLengths;
use std::ffi::CStr;
use std::fs::{File, TryLockError};
use std::io;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

/// On macOS, this clock includes time spent suspended.
pub(crate) const BOOT_CLOCK: libc::clockid_t = libc::CLOCK_MONOTONIC;
pub(crate) const THREAD_USAGE: Option<libc::c_int> = None;
pub(crate) const HAS_PURGE_THREAD: bool = false;
pub(crate) const HAS_LOW_WATERMARK: bool = false;
pub(crate) const INERT_FLAGS: libc::c_int = 0;

fn unsupported() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "only available on Linux")
}

pub(crate) fn read_kernel_file(_: &Path) -> Option<String> {
    None
}

pub fn is_on_tmpfs(_: &Path) -> bool {
    false
}

pub fn suits_journal(_: &Path) -> bool {
    false
}

pub fn identity_at(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|found| (found.dev(), found.ino()))
}

/// Rounds up to a millisecond.
pub fn wait_readable(fd: RawFd, timeout: Duration) {
    let mut source = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
    // SAFETY: the pointer is valid during the call.
    unsafe { libc::poll(&raw mut source, 1, timeout.as_micros().div_ceil(1000) as libc::c_int) };
}

#[cfg(target_os = "macos")]
pub fn boot_id() -> Option<String> {
    let mut id = [0u8; 64];
    let (name, mut len) = (c"kern.bootsessionuuid".as_ptr(), id.len());
    // SAFETY: the call writes at most `len` bytes to `id`, and sets no new value.
    let status =
        unsafe { libc::sysctlbyname(name, id.as_mut_ptr().cast(), &mut len, std::ptr::null_mut(), 0) };
    let id = CStr::from_bytes_until_nul(&id).ok().filter(|_| status == 0)?;
    Some(id.to_string_lossy().into_owned())
}

#[cfg(not(target_os = "macos"))]
pub fn boot_id() -> Option<String> {
    None
}

/// Counts only the pages of the allocator.
pub fn rss_bytes() -> u64 {
    crate::alloc::stats().resident as u64
}

pub fn set_oom_score_adj(_: i32) -> io::Result<()> {
    Err(unsupported())
}

pub fn disable_thp() -> io::Result<()> {
    Ok(())
}

pub(crate) fn set_cpu_affinity(_: &[usize]) -> io::Result<()> {
    Err(unsupported())
}

pub(crate) fn lower_thread_priority(_: i32) {}

/// No signal reports the end of the parent, so a thread checks for it. A restarted server deletes the child's
/// temporary file only if the child has ended, so the interval is shorter than a restart.
pub(crate) fn end_with_parent() {
    extern "C" fn watch(_: *mut libc::c_void) -> *mut libc::c_void {
        loop {
            crate::fork::exit_if_orphaned();
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    let mut thread = MaybeUninit::uninit();
    // SAFETY: the call writes only to `thread`, and `watch` ignores its argument. `std::thread::spawn` would
    // take locks that a fork child may find held.
    unsafe { libc::pthread_create(thread.as_mut_ptr(), std::ptr::null(), watch, std::ptr::null_mut()) };
}

pub(crate) fn enlarge_pipe(_: &io::PipeReader, _: usize) {}

/// A POSIX lock on the directory would end when any descriptor of it is closed. This function therefore locks
/// a file in the temporary directory, whose length is the tag. Deleting that file would allow two owners.
pub(crate) fn lock_name(dir: &File, hash: u64, tag: u16) -> io::Result<NameClaim> {
    let dir = dir.metadata()?;
    let path = std::env::temp_dir().join(format!("aikv-{:x}-{:x}-{hash:x}.lock", dir.dev(), dir.ino()));
    let file = File::options().create(true).append(true).custom_flags(libc::O_NOFOLLOW).open(path)?;
    match file.try_lock() {
        Ok(()) => file.set_len(tag.into()).map(|()| NameClaim::Held(Some(file))),
        Err(TryLockError::WouldBlock) => Ok(NameClaim::Busy(file.metadata()?.len() as u16)),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

pub(crate) fn sync_range(_: &File, _: u64, _: u64) -> io::Result<()> {
    Ok(())
}

pub(crate) fn drop_cache(_: &File) {}

pub fn bypass_page_cache(_: &File) -> bool {
    false
}

pub(crate) fn read_in_parallel(_: &mut [Read<'_>]) -> bool {
    false
}

/// Does not notice a close behind unread input. The socket must be non-blocking.
pub fn has_peer_closed(socket: BorrowedFd<'_>) -> bool {
    let peeked = socket2::SockRef::from(&socket).peek(&mut [MaybeUninit::uninit()]);
    peeked.map_or_else(|error| error.kind() != io::ErrorKind::WouldBlock, |count| count == 0)
}

pub fn set_delivery_timeout(_: BorrowedFd<'_>, _: Option<Duration>) -> io::Result<()> {
    Ok(())
}

pub(crate) fn thread_stack() -> Range<usize> {
    0..0
}

pub(crate) fn locate_code(address: usize) -> Option<Frame> {
    let mut found = MaybeUninit::uninit();
    // SAFETY: the call only compares the address. If it succeeds, it has filled in `found`. The name is a C
    // string, and a file whose code is running is not unloaded.
    unsafe {
        let is_found = libc::dladdr(std::ptr::without_provenance(address), found.as_mut_ptr()) != 0;
        let found: libc::Dl_info = is_found.then(|| found.assume_init())?;
        Some(Frame { file: CStr::from_ptr(found.dli_fname), address: address - found.dli_fbase.addr() })
    }
}

pub enum UringBatch {}

impl UringBatch {
    pub fn new() -> io::Result<UringBatch> {
        Err(unsupported())
    }

    pub fn send<'a>(&mut self, _: impl Iterator<Item = (BorrowedFd<'a>, &'a [u8])>) -> TransferLengths {
        match *self {}
    }

    pub fn receive<'a>(
        &mut self,
        _: impl Iterator<Item = (BorrowedFd<'a>, &'a mut [u8])>,
    ) -> TransferLengths {
        match *self {}
    }
}
