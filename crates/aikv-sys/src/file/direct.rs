//! File I/O that bypasses the page cache (`O_DIRECT`). Reads are submitted in batches through Linux AIO,
//! which containers allow, unlike io_uring. Where either feature is missing, ordinary reads take its place.

use crate::fork;
use std::fs::File;
use std::io;
use std::ops::{Deref, DerefMut};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

/// The alignment of all buffers, offsets and lengths.
pub const BLOCK_BYTES: usize = 4096;
/// Maximum number of reads in one call of [`read_all`].
pub const MAX_READS: usize = 64;

/// Enables direct I/O. Returns false if the file system does not support it.
pub fn bypass_page_cache(file: &File) -> bool {
    // SAFETY: the descriptor is open, and the call takes no pointers.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, libc::O_DIRECT) == 0 }
}

/// A buffer for direct I/O.
pub struct Blocks {
    bytes: Vec<u8>,
    start: usize,
}

impl Blocks {
    /// Allocates enough zeroed blocks for `len` bytes.
    pub fn new(len: usize) -> Blocks {
        let len = len.next_multiple_of(BLOCK_BYTES);
        let mut bytes = vec![0; len + BLOCK_BYTES];
        let start = bytes.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        bytes.truncate(start + len);
        Blocks { bytes, start }
    }
}

impl Deref for Blocks {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

impl DerefMut for Blocks {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..]
    }
}

/// A request to fill a buffer from a file.
pub struct Read<'a> {
    /// The file to read.
    pub file: &'a File,
    /// The position of the first block, in bytes.
    pub offset: u64,
    /// A whole number of [`Blocks`].
    pub buffer: &'a mut [u8],
}

/// Performs up to [`MAX_READS`] reads in parallel, and waits for them.
///
/// # Errors
/// Fails if a buffer cannot be filled.
pub fn read_all(reads: &mut [Read<'_>]) -> io::Result<()> {
    thread_local! {
        static CONTEXT: Option<Context> = Context::new();
        /// A fork child does not inherit the context of its thread.
        static CHILD_CONTEXT: Option<Context> = Context::new();
    }
    assert!(reads.len() <= MAX_READS);
    let context = if fork::in_child() { &CHILD_CONTEXT } else { &CONTEXT };
    if reads.len() > 1 && context.with(|context| context.as_ref().is_some_and(|aio| aio.read_all(reads))) {
        return Ok(());
    }
    reads.iter_mut().try_for_each(|read| read.file.read_exact_at(read.buffer, read.offset))
}

/// `struct iocb` in `linux/aio_abi.h`. The opcode 0 is a read.
#[repr(C)]
#[derive(Default)]
struct Request {
    data: u64,
    key_and_flags: u64,
    opcode_and_priority: u32,
    fd: i32,
    buffer: u64,
    len: u64,
    offset: u64,
    unused: [u64; 2],
}

/// `struct io_event` in `linux/aio_abi.h`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Event {
    data: u64,
    request: u64,
    result: u64,
    unused: u64,
}

/// An AIO context, which has no requests in flight between calls.
struct Context(libc::c_ulong);

impl Context {
    fn new() -> Option<Context> {
        let mut id: libc::c_ulong = 0;
        // SAFETY: the call writes only to `id`.
        (unsafe { libc::syscall(libc::SYS_io_setup, MAX_READS, &raw mut id) } == 0).then(|| Context(id))
    }

    /// Returns true if all buffers were filled.
    fn read_all(&self, reads: &mut [Read<'_>]) -> bool {
        let request = |read: &mut Read<'_>| Request {
            data: read.buffer.len() as u64,
            fd: read.file.as_raw_fd(),
            len: read.buffer.len() as u64,
            buffer: read.buffer.as_mut_ptr().expose_provenance() as u64,
            offset: read.offset,
            ..Request::default()
        };
        let mut requests: Vec<Request> = reads.iter_mut().map(request).collect();
        let pointers: Vec<*mut Request> = requests.iter_mut().map(std::ptr::from_mut).collect();
        // SAFETY: the files and buffers stay borrowed until the loop below has seen every submitted request
        // complete.
        let submitted =
            unsafe { libc::syscall(libc::SYS_io_submit, self.0, pointers.len(), pointers.as_ptr()) };
        let (mut running, mut filled) = (submitted.max(0) as usize, 0);
        let mut events = [Event::default(); MAX_READS];
        while running > 0 {
            // SAFETY: `events` has space for all requests, and a null timeout means no limit.
            let count = unsafe {
                libc::syscall(libc::SYS_io_getevents, self.0, running, running, events.as_mut_ptr(), 0usize)
            };
            if count < 0 && io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
                // Returning or unwinding would free buffers that the kernel still writes to.
                std::process::abort();
            }
            let completed = &events[..count.max(0) as usize];
            filled += completed.iter().filter(|event| event.result == event.data).count();
            running -= completed.len();
        }
        filled == reads.len()
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: the call takes no pointers, and the context is not used again.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.0) };
    }
}
