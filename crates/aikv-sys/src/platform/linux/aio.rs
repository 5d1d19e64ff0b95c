//! Parallel reads through Linux AIO, which containers allow, unlike io_uring.

use crate::file::direct::{MAX_READS, Read};
use crate::fork;
use std::io;
use std::os::fd::AsRawFd;

/// Returns true if all buffers were filled.
pub(crate) fn read_in_parallel(reads: &mut [Read<'_>]) -> bool {
    thread_local! {
        static CONTEXT: Option<Context> = Context::new();
        /// A fork child does not inherit the context of its thread.
        static CHILD_CONTEXT: Option<Context> = Context::new();
    }
    let context = if fork::in_child() { &CHILD_CONTEXT } else { &CONTEXT };
    context.with(|context| context.as_ref().is_some_and(|aio| aio.read_all(reads)))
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
