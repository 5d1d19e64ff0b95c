//! Stack traces that need neither symbols nor the heap. The unwinder is called directly, because musl has no
//! `backtrace` function.

use crate::platform;
use std::cell::OnceCell;
use std::ffi::{CStr, c_int, c_void};
use std::fmt;
use std::ops::Range;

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
    THREAD_STACK.with(|stack| stack.get_or_init(platform::thread_stack).contains(&address))
}

/// The code address of a stack frame. `Display` writes the file and the address within that file, which is
/// independent of address randomization and is the input for `addr2line`.
pub(crate) struct Frame {
    pub(crate) file: &'static CStr,
    pub(crate) address: usize,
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
    (walk.visit)(platform::locate_code(address).unwrap_or(Frame { file: c"?", address }));
    walk.frames += 1;
    if walk.frames < MAX_FRAMES { CONTINUE } else { STOP }
}
