//! Read-only memory maps of file ranges. The memory belongs to the page cache: the kernel reads it on demand
//! and reclaims it under memory pressure.

use crate::process::page_size;
use bytes::Bytes;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::ptr::null_mut;

struct Mapping {
    start: *mut libc::c_void,
    length: usize,
    /// Number of bytes mapped before the requested range, because a mapping must start on a page boundary.
    padding: usize,
}

// SAFETY: the mapping is read-only, and only its owner unmaps it.
unsafe impl Send for Mapping {}

impl AsRef<[u8]> for Mapping {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `length` bytes at `start` stay mapped until `self` is dropped, and `padding` is less than
        // `length`.
        unsafe {
            std::slice::from_raw_parts(self.start.cast::<u8>().add(self.padding), self.length - self.padding)
        }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `start` and `length` describe this value's mapping, and no references into it remain.
        unsafe { libc::munmap(self.start, self.length) };
    }
}

/// Maps the bytes `from..to` of a file. While they are mapped, these bytes must not change and the file must
/// not be truncated. Deleting the file is safe. An I/O error on access terminates the process with SIGBUS.
///
/// # Errors
/// Fails if the range is empty or exceeds the file, or if `mmap` fails.
pub fn map_range(file: &File, from: u64, to: u64) -> io::Result<Bytes> {
    if file.metadata()?.len() < to || from >= to {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let padding = from % page_size();
    let length = (to - from + padding) as usize;
    let (protection, at) = (libc::PROT_READ, (from - padding) as libc::off_t);
    // SAFETY: without `MAP_FIXED`, the new mapping cannot replace existing memory.
    let start = unsafe { libc::mmap(null_mut(), length, protection, libc::MAP_SHARED, file.as_raw_fd(), at) };
    if start == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    Ok(Bytes::from_owner(Mapping { start, length, padding: padding as usize }))
}
