//! Stack traces that need neither symbols nor the heap. The unwinder is called directly, because musl has no
//! `backtrace` function.

use std::cell::OnceCell;
use std::ffi::{CStr, c_int, c_void};
use std::fmt;
use std::mem::MaybeUninit;
use std::ops::Range;

/// Without a stack limit, the range that libc reports for the main thread can include other mappings.
const MAX_STACK_BYTES: usize = 8 << 20;
const MAX_FRAMES: usize = 64;
/// `_URC_NO_REASON` and `_URC_END_OF_STACK`.
const CONTINUE: c_int = 0;
const STOP: c_int = 5;

// The standard library links an unwinder with these functions.
unsafe extern "C" {
    fn _Unwind_Backtrace(
        step: unsafe extern "C" fn(*mut c_void, *mut c_void) -> c_int,
        walk: *mut c_void,
    ) -> c_int;
    fn _Unwind_GetIPInfo(context: *mut c_void, was_interrupted: *mut c_int) -> usize;
}

thread_local! {
    static THREAD_STACK: OnceCell<Range<usize>> = const { OnceCell::new() };
}

/// Returns false for an address on any other stack, such as that of a coroutine.
#[inline(always)]
pub(super) fn is_on_thread_stack(address: usize) -> bool {
    THREAD_STACK.with(|stack| stack.get_or_init(thread_stack).contains(&address))
}

/// Returns the addresses of the calling thread's stack, or an empty range if they are unknown.
#[cold]
fn thread_stack() -> Range<usize> {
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

/// The code address of a stack frame. `Display` writes the file and the address within that file, which is
/// independent of address randomization and is the input for `addr2line`.
pub(super) struct Frame {
    file: &'static CStr,
    address: usize,
}

impl fmt::Display for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // These are the names that glibc and musl give to the executable.
        let is_executable = self.file.is_empty() || self.file == c"/proc/self/exe";
        let file = if is_executable { c"aikv" } else { self.file };
        write!(f, "{}+{:#x}", file.to_bytes().escape_ascii(), self.address)
    }
}

struct Walk<'a> {
    visit: &'a mut dyn FnMut(Frame),
    frames: usize,
}

/// Visits the frames of the calling thread, from the innermost outward.
pub(super) fn for_each_frame(visit: &mut dyn FnMut(Frame)) {
    let mut walk = Walk { visit, frames: 0 };
    // SAFETY: `step` expects a `Walk`, and runs only during this call.
    unsafe { _Unwind_Backtrace(step, (&raw mut walk).cast()) };
}

/// # Safety
/// `context` must come from the unwinder, and `walk` must point to a [`Walk`].
unsafe extern "C" fn step(context: *mut c_void, walk: *mut c_void) -> c_int {
    let mut was_interrupted = 0;
    // SAFETY: the caller guarantees both pointers.
    let (walk, next) =
        unsafe { (&mut *walk.cast::<Walk<'_>>(), _Unwind_GetIPInfo(context, &mut was_interrupted)) };
    // A return address follows its call, and can already belong to the next function.
    let Some(address) = next.checked_sub(usize::from(was_interrupted == 0)) else { return STOP };
    let mut frame = Frame { file: c"?", address };
    // SAFETY: `locate` expects a `Frame`, and runs only during this call. The loader's lock is recursive.
    unsafe { libc::dl_iterate_phdr(Some(locate), (&raw mut frame).cast()) };
    (walk.visit)(frame);
    walk.frames += 1;
    if walk.frames < MAX_FRAMES { CONTINUE } else { STOP }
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
