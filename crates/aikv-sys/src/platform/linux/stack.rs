//! Finds the stack of a thread, and the file that contains a code address.

use crate::crash::Frame;
use std::ffi::{CStr, c_int, c_void};
use std::mem::MaybeUninit;
use std::ops::Range;

/// Without a stack limit, the range that libc reports for the main thread can include other mappings.
const MAX_STACK_BYTES: usize = 8 << 20;

/// Returns the addresses of the calling thread's stack, or an empty range if they are unknown.
#[cold]
pub(crate) fn thread_stack() -> Range<usize> {
    let (mut attributes, mut start, mut bytes) =
        (MaybeUninit::uninit(), std::ptr::null_mut::<c_void>(), 0usize);
    // SAFETY: the attributes are read and destroyed only after the first call has initialized them.
    unsafe {
        if !cfg!(miri) && libc::pthread_getattr_np(libc::pthread_self(), attributes.as_mut_ptr()) == 0 {
            libc::pthread_attr_getstack(attributes.as_ptr(), &mut start, &mut bytes);
            libc::pthread_attr_destroy(attributes.as_mut_ptr());
        }
    }
    let end = start.addr() + bytes;
    end - bytes.min(MAX_STACK_BYTES)..end
}

/// Returns `address` relative to the file that contains it. May run in a signal handler.
pub(crate) fn locate_code(address: usize) -> Option<Frame> {
    let mut frame = Frame { file: c"", address };
    // SAFETY: `locate` expects a `Frame`, and runs only during this call. The loader's lock is recursive.
    let is_found = unsafe { libc::dl_iterate_phdr(Some(locate), (&raw mut frame).cast()) } == 1;
    is_found.then_some(frame)
}

/// If the loaded file contains the frame's address, makes the frame relative to that file and returns 1.
///
/// # Safety
/// `file` must come from `dl_iterate_phdr`, and `frame` must point to a [`Frame`].
unsafe extern "C" fn locate(file: *mut libc::dl_phdr_info, _: usize, frame: *mut c_void) -> c_int {
    // SAFETY: the caller guarantees both pointers.
    let (file, frame) = unsafe { (&*file, &mut *frame.cast::<Frame>()) };
    // SAFETY: the loader provides this number of program headers.
    let segments = unsafe { std::slice::from_raw_parts(file.dlpi_phdr, file.dlpi_phnum.into()) };
    let address = (frame.address as u64).wrapping_sub(file.dlpi_addr);
    let is_inside = segments.iter().any(|segment| {
        segment.p_type == libc::PT_LOAD && address.wrapping_sub(segment.p_vaddr) < segment.p_memsz
    });
    if is_inside {
        // SAFETY: the name is a C string, and a file whose code is running is not unloaded.
        *frame = Frame { file: unsafe { CStr::from_ptr(file.dlpi_name) }, address: address as usize };
    }
    c_int::from(is_inside)
}
