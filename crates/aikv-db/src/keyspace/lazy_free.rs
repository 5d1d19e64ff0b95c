//! The keyspace's access to the thread that frees large values.

use aikv_sys::background::{Background, PoolHost};
use std::any::Any;
use std::sync::{Arc, Weak};

/// A handle to the lazy-free thread. The server and this handle share the background threads, which are
/// joined once both have dropped their reference.
pub struct LazyFreeHandle(Arc<Background>);

/// A [`LazyFreeHandle`] for another thread, which must not delay the end of the background threads.
pub(super) struct WeakFreeHandle(Weak<Background>);

impl WeakFreeHandle {
    /// Drops one object in the background.
    pub(super) fn drop_later(&self, value: Box<dyn Any + Send>) {
        if let Some(background) = self.0.upgrade() {
            background.drop_later(value, 1);
        }
    }
}

impl LazyFreeHandle {
    /// Creates a handle to the lazy-free thread of `background`.
    pub fn new(background: &Arc<Background>) -> LazyFreeHandle {
        LazyFreeHandle(Arc::clone(background))
    }

    /// Creates a handle without a thread, which frees every value before returning.
    pub fn inline() -> LazyFreeHandle {
        LazyFreeHandle(Arc::new(Background::inline()))
    }

    /// Drops a value in the background. `weight` is its free effort, which is roughly its number of
    /// allocations.
    pub(super) fn drop_later(&self, value: Box<dyn Any + Send>, weight: usize) {
        self.0.drop_later(value, weight);
    }

    /// Drops one object in the background and keeps its estimated size in the ledger until then.
    pub(super) fn drop_measured(&self, value: Box<dyn Any + Send>, bytes: usize) {
        self.0.drop_measured(value, bytes);
    }

    pub(super) fn downgrade(&self) -> WeakFreeHandle {
        WeakFreeHandle(Arc::downgrade(&self.0))
    }

    pub(super) fn pool_host(&self) -> PoolHost {
        self.0.pool_host()
    }

    /// Returns the number of objects waiting to be freed.
    pub fn pending_objects(&self) -> u64 {
        self.0.pending_objects()
    }
}
