//! Records the work that a thread is doing, for crash reports.
//!
//! Each activity is a closure on the stack that can describe the work. The activities of a thread form a
//! linked list, so entering one costs a few stores, and nothing is formatted unless the thread crashes. The
//! closures hold shared references, so the interrupted code cannot be changing the data that they read.

use super::{Report, stack};
use std::sync::atomic::{AtomicPtr, Ordering, compiler_fence};

struct Activity<'a> {
    /// `Sync` excludes cells, which a signal could interrupt in the middle of a change.
    describe: &'a (dyn Fn(&Report) + Sync),
    outer: *mut (),
}

thread_local! {
    /// Points to the thread's innermost `Activity`, or is null. Atomic because signal handlers read it.
    static INNERMOST: AtomicPtr<()> = const { AtomicPtr::new(std::ptr::null_mut()) };
}

/// Holds the outer activity, and makes it the innermost one again even if the work unwinds.
struct Leave(*mut ());

impl Drop for Leave {
    #[inline(always)]
    fn drop(&mut self) {
        set_innermost(self.0);
    }
}

#[inline(always)]
fn set_innermost(activity: *mut ()) {
    compiler_fence(Ordering::SeqCst);
    INNERMOST.with(|innermost| innermost.store(activity, Ordering::Relaxed));
    compiler_fence(Ordering::SeqCst);
}

#[inline(always)]
fn innermost() -> *mut () {
    INNERMOST.with(|innermost| innermost.load(Ordering::Relaxed))
}

/// Runs `work`. If this thread crashes meanwhile, `describe` adds lines to the report. `describe` can run in
/// a signal handler, so it must not allocate or lock.
///
/// Inside a coroutine, the activity is not recorded, because `work` could be suspended and end out of order.
#[inline(always)]
pub fn with_activity<T>(describe: &(dyn Fn(&Report) + Sync), work: impl FnOnce() -> T) -> T {
    let activity = Activity { describe, outer: innermost() };
    let pointer: *mut () = (&raw const activity).cast_mut().cast();
    let _leave = stack::is_on_thread_stack(pointer.addr()).then(|| {
        set_innermost(pointer);
        Leave(activity.outer)
    });
    work()
}

/// Runs `work`, and names `key` in the report if this thread crashes meanwhile.
#[inline(always)]
pub fn with_key<T>(key: &[u8], work: impl FnOnce() -> T) -> T {
    with_activity(&|report| report.user_data("Key", key), work)
}

/// Describes the activities of this thread, from the innermost outward.
pub(super) fn describe_all(report: &Report) {
    let mut next = innermost();
    compiler_fence(Ordering::SeqCst);
    // SAFETY: an activity is in the list only during its `with_activity` call, which keeps the activity and
    // its borrows alive. All those calls are on the thread's own stack, so they end in reverse order.
    while let Some(activity) = unsafe { next.cast::<Activity<'_>>().as_ref() } {
        (activity.describe)(report);
        next = activity.outer;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use corosensei::Coroutine;

    #[test]
    fn suspended_coroutine_leaves_no_activity_behind() {
        let mut coroutine =
            Coroutine::<(), (), ()>::new(|yielder, ()| with_key(b"inner", || yielder.suspend(())));
        for _ in 0..2 {
            with_key(b"outer", || {
                let outer = innermost();
                coroutine.resume(());
                assert_eq!(innermost(), outer);
            });
            assert!(innermost().is_null());
        }
    }
}
