//! Passes batches of messages from one thread to another. Three batches circulate in each direction: the
//! sender fills one, one is in the mailbox, and the receiver reads one. The batches are swapped and reused,
//! so a steady load allocates nothing. The lock is held only to swap batches or to append one batch to
//! another. It is never held during a command or a system call.
//!
//! Like the kernel's socket buffers, batches do not count as used memory. Otherwise evictions could feed
//! themselves: an eviction sends invalidation messages to tracking clients, those messages enlarge the
//! batches, and the added memory causes further evictions.

use super::wake::{Urgency, WakeState};
use crate::net::Wake;
use aikv_sys::alloc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A buffer of up to this many bytes is always kept for the next batch.
const KEPT_BYTES_MIN: usize = 64 * 1024;
/// A buffer of more than this many bytes is never kept, because it might stay unused for a long time.
const KEPT_BYTES_MAX: usize = 1024 * 1024;

/// Messages and their payloads.
pub(super) struct Batch<M> {
    pub messages: Vec<M>,
    /// The payloads, in the order of their messages. A message holds only the length of its payload.
    pub bytes: Vec<u8>,
    urgency: Urgency,
    /// The capacity in bytes that is excluded from used memory.
    excluded_bytes: usize,
}

impl<M> Default for Batch<M> {
    fn default() -> Self {
        Batch { messages: Vec::new(), bytes: Vec::new(), urgency: Urgency::Later, excluded_bytes: 0 }
    }
}

impl<M> Batch<M> {
    /// Adds a message that wakes the receiver.
    #[inline]
    pub(super) fn push(&mut self, message: M) {
        self.messages.push(message);
        self.mark_urgent();
    }

    /// Adds a message that can wait until the receiver wakes up for another reason.
    #[inline]
    pub(super) fn push_lazily(&mut self, message: M) {
        self.messages.push(message);
    }

    /// Makes the batch wake the receiver, even if it has no message.
    #[inline]
    pub(super) fn mark_urgent(&mut self) {
        self.urgency = Urgency::Now;
    }

    /// Empties a batch so that it can be reused. Frees buffers that a burst of traffic has left too large.
    pub(super) fn recycle(&mut self) {
        let capacity = self.bytes.capacity();
        let is_mostly_unused = (1..capacity / 8).contains(&self.bytes.len());
        if capacity > KEPT_BYTES_MAX || (capacity > KEPT_BYTES_MIN && is_mostly_unused) {
            self.bytes = Vec::new();
        }
        self.bytes.clear();
        self.messages.clear();
        self.messages.shrink_to(KEPT_BYTES_MAX / size_of::<M>());
        self.exclude_from_used_memory();
    }

    /// Excludes the batch's current capacity from used memory. A thread that changes the capacity must call
    /// this before it passes the batch to another thread.
    fn exclude_from_used_memory(&mut self) {
        let block_bytes = |bytes: usize| if bytes == 0 { 0 } else { alloc::size_class(bytes) };
        let bytes =
            block_bytes(self.bytes.capacity()) + block_bytes(self.messages.capacity() * size_of::<M>());
        alloc::exclude_from_used_memory(bytes as i64 - self.excluded_bytes as i64);
        self.excluded_bytes = bytes;
    }
}

struct Contents<M> {
    batch: Batch<M>,
    receiver: WakeState,
}

/// An ordered channel from one thread to another thread's event loop.
pub(super) struct Mailbox<M> {
    contents: Mutex<Contents<M>>,
    /// Ends the receiver's poll.
    wake: Wake,
}

impl<M> Mailbox<M> {
    pub(super) fn new(wake: Wake) -> Arc<Mailbox<M>> {
        let contents = Contents { batch: Batch::default(), receiver: WakeState::default() };
        Arc::new(Mailbox { contents: Mutex::new(contents), wake })
    }

    fn lock(&self) -> MutexGuard<'_, Contents<M>> {
        // Lock poisoning can be ignored, because a panic on any thread ends the process.
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends the contents of `batch` and leaves it empty.
    pub(super) fn post(&self, batch: &mut Batch<M>) {
        let urgency = std::mem::take(&mut batch.urgency);
        if batch.messages.is_empty() && urgency == Urgency::Later {
            return;
        }
        let mut contents = self.lock();
        if contents.batch.messages.is_empty() {
            std::mem::swap(&mut contents.batch, batch);
        } else {
            contents.batch.messages.append(&mut batch.messages);
            contents.batch.bytes.extend_from_slice(&batch.bytes);
        }
        contents.batch.exclude_from_used_memory();
        let must_signal = contents.receiver.on_post(urgency);
        drop(contents);
        if must_signal {
            (self.wake)();
        }
        batch.recycle();
    }

    /// Returns true if the receiver may sleep in its next poll. The receiver must call [`Mailbox::take`]
    /// after that poll.
    pub(super) fn try_sleep(&self) -> bool {
        self.lock().receiver.try_sleep()
    }

    /// Moves all mail into `batch`, which must be empty.
    pub(super) fn take(&self, batch: &mut Batch<M>) {
        debug_assert!(batch.messages.is_empty() && batch.bytes.is_empty());
        let mut contents = self.lock();
        contents.receiver.on_take();
        if !contents.batch.messages.is_empty() {
            std::mem::swap(&mut contents.batch, batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn posted_batch_does_not_count_as_used_memory() {
        let mailbox = Mailbox::new(Box::new(|| {}));
        let (mut outgoing, mut incoming) = (Batch::default(), Batch::default());
        // This size far exceeds what tests on other threads add to the used memory in the meantime. The pages
        // are never touched.
        let size = 2 << 30;
        let before = alloc::used_memory();
        outgoing.bytes.reserve_exact(size);
        outgoing.push(0u8);
        assert!(alloc::used_memory() > before + size / 2);
        mailbox.post(&mut outgoing);
        assert!(alloc::used_memory() < before + size / 2);
        mailbox.take(&mut incoming);
        incoming.recycle();
        assert!(incoming.excluded_bytes < KEPT_BYTES_MIN, "the freed buffer is no longer excluded");
    }
}
