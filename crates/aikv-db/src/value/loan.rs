//! The first write to a value that a snapshot or a large read has borrowed. A collection shares its parts
//! with the reader, so that write is cheap. A string or a JSON document must be copied whole.

use super::json::cost::CopyCost;
use super::{Object, object_bytes, share_object};
use aikv_collections::blob::Blob;
use aikv_collections::entry::Lendable;
use aikv_sys::clock::Clock;
use std::cell::RefCell;
use std::sync::{Arc, Weak};

/// Supervises the copies of whole values. The keyspace implements this.
pub(crate) trait CopyPolicy {
    /// Waits until `is_returned` is true if there is no room for a copy of the lent value, which has `bytes`.
    fn wait_unless_it_fits(&self, bytes: usize, is_returned: &dyn Fn() -> bool);

    /// Records a copy that has delayed the event loop by `ns`.
    fn record_copy(&self, ns: u64);
}

thread_local! {
    /// The functions that change a value get only its entry, and a parameter would slow down every write.
    static POLICY: RefCell<Option<Weak<dyn CopyPolicy>>> = const { RefCell::new(None) };
}

/// Sets the policy for the values that this thread lends.
pub(crate) fn set_copy_policy(policy: &Arc<impl CopyPolicy + 'static>) {
    POLICY.set(Some(Arc::downgrade(policy) as _));
}

/// The permission to copy a whole value. Measures the copy until it is dropped.
struct WholeCopy {
    policy: Option<Arc<dyn CopyPolicy>>,
    clock: Clock,
    start_ns: u64,
}

impl WholeCopy {
    /// Returns `None` if the readers have returned the value meanwhile.
    fn start(bytes: usize, is_returned: &dyn Fn() -> bool) -> Option<WholeCopy> {
        let policy = POLICY.with_borrow(|policy| policy.as_ref()?.upgrade());
        if let Some(policy) = &policy {
            policy.wait_unless_it_fits(bytes, is_returned);
        }
        let clock = Clock::real();
        (!is_returned()).then(|| WholeCopy { policy, start_ns: clock.mono_ns(), clock })
    }
}

impl Drop for WholeCopy {
    fn drop(&mut self) {
        if let Some(policy) = &self.policy {
            policy.record_copy(self.clock.mono_ns().saturating_sub(self.start_ns));
        }
    }
}

impl Lendable for Object {
    fn successor(&self, is_returned: &dyn Fn() -> bool) -> Option<Object> {
        let _copy = match self {
            Object::Json(_) => Some(WholeCopy::start(self.retained_bytes(), is_returned)?),
            _ => None,
        };
        Some(share_object(self))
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

/// Separates a string from its readers, before a write that needs `capacity` bytes.
#[cold]
pub(super) fn end_string_loan(blob: &mut Blob, capacity: usize) {
    if let Some(_copy) = WholeCopy::start(blob.len(), &|| !blob.has_readers()) {
        blob.make_unique(capacity);
    }
}
