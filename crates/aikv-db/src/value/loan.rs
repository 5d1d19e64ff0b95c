//! The first write to a value that a snapshot or a large read has borrowed. A collection shares its parts
//! with the reader, so that write is cheap. A large string saves the changed pages for a snapshot. A JSON
//! document must be copied whole, and so must any other string.

use super::json::cost::CopyCost;
use super::string_view::{StringMut, StringViews};
use super::{Object, object_bytes, share_object};
use aikv_collections::blob::Blob;
use aikv_collections::entry::Lendable;
use aikv_sys::alloc::headroom;
use aikv_sys::clock::Clock;
use std::cell::RefCell;
use std::sync::{Arc, MutexGuard, Weak};

/// Supervises the copies of whole values. The keyspace implements this.
pub(crate) trait CopyPolicy {
    /// Waits until `is_returned` is true if there is no room for a copy of the lent value, which has `bytes`.
    fn wait_unless_it_fits(&self, bytes: usize, is_returned: &dyn Fn() -> bool);

    /// Records a copy that has delayed the event loop by `ns`.
    fn record_copy(&self, ns: u64);

    /// Returns the large strings of the running snapshot.
    fn string_views(&self) -> MutexGuard<'_, StringViews>;
}

thread_local! {
    /// The functions that change a value get only its entry, and a parameter would slow down every write.
    static POLICY: RefCell<Option<Weak<dyn CopyPolicy>>> = const { RefCell::new(None) };
}

/// Sets the policy for the values that this thread lends.
pub(crate) fn set_copy_policy(policy: &Arc<impl CopyPolicy + 'static>) {
    POLICY.set(Some(Arc::downgrade(policy) as _));
}

/// Returns `None` in a fork child, where a thread that no longer exists may hold a lock.
fn policy() -> Option<Arc<dyn CopyPolicy>> {
    POLICY.with_borrow(|policy| policy.as_ref()?.upgrade()).filter(|_| !aikv_sys::fork::in_child())
}

/// Runs the copy of a whole value, and records its duration.
fn copy_whole<T>(policy: Option<&dyn CopyPolicy>, copy: impl FnOnce() -> T) -> T {
    let clock = Clock::real();
    let start_ns = clock.mono_ns();
    let result = copy();
    if let Some(policy) = policy {
        policy.record_copy(clock.mono_ns().saturating_sub(start_ns));
    }
    result
}

impl Lendable for Object {
    fn successor(&self, is_returned: &dyn Fn() -> bool) -> Option<Object> {
        if !matches!(self, Object::Json(_)) {
            return Some(share_object(self));
        }
        let policy = policy();
        if let Some(policy) = &policy {
            policy.wait_unless_it_fits(self.retained_bytes(), is_returned);
        }
        (!is_returned()).then(|| copy_whole(policy.as_deref(), || share_object(self)))
    }

    fn retained_bytes(&self) -> usize {
        // `object_bytes` extrapolates for these two types.
        let bytes = match self {
            Object::Json(document) => CopyCost::of(std::slice::from_ref(document)).bytes,
            Object::List(list) => list.nodes().map(|node| node.allocated_bytes() + size_of_val(node)).sum(),
            _ => object_bytes(self, 0),
        };
        size_of::<Object>() + bytes
    }
}

#[cold]
pub(super) fn wait_unless_pages_fit(blob: &Blob, saved_bytes: usize) {
    if let Some(policy) = policy() {
        policy.wait_unless_it_fits(saved_bytes.min(blob.len()), &|| blob.readers() == 0);
    }
}

/// Pads a string that has other holders to `len` bytes, and changes it.
#[cold]
#[inline(never)]
pub(super) fn change_shared_string<R>(
    blob: &mut Blob,
    len: usize,
    mut change: impl FnOnce(&mut StringMut<'_>) -> R,
) -> R {
    let policy = policy();
    if let Some(policy) = &policy {
        // Holding the read view keeps the count of the other readers exact.
        let view = policy.string_views().find(blob);
        policy.wait_unless_it_fits(blob.len(), &|| blob.readers() <= u32::from(view.is_some()));
        match policy.string_views().change_in_place(blob, len, change) {
            Ok(result) => return result,
            Err(unused) => change = unused,
        }
        // A copy needs no more memory than without a snapshot, unless that still keeps an earlier copy.
        policy.wait_unless_it_fits(blob.len(), &|| {
            !blob.is_shared() || headroom::is_small(policy.string_views().unowned_bytes())
        });
    }
    if blob.readers() > 0 {
        copy_whole(policy.as_deref(), || blob.make_unique(len));
    }
    blob.resize(len);
    change(&mut StringMut::new(blob.make_mut()))
}
