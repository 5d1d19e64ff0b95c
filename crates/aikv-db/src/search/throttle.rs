//! [`Throttle`], which limits the memory that all indexes together may take.
//!
//! Rejecting writes is not enough to keep indexes within `maxmemory`: a scan, a load or a primary adds
//! documents without passing that check. Indexing therefore pauses. Leaving documents out instead would make
//! results depend on the memory of a node.

use aikv_config::Config;
use aikv_sys::alloc::{headroom, used_memory};

/// Indexing may exceed the limit by this fraction, but at least by `MIN_OVERDRAFT_BYTES`. A full server must
/// be able to index the last accepted write, and to rebuild its indexes after a restart.
const OVERDRAFT_DIVISOR: usize = 4;
const MIN_OVERDRAFT_BYTES: usize = 16 << 20;

/// The reason why no document is added to any index. `Display` writes the error reply of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Pause {
    /// `search-indexing` is off.
    #[error("ERR The index is incomplete, because search-indexing is set to no")]
    Disabled,
    /// The indexes have used up their overdraft above `maxmemory`, or memory is exhausted.
    #[error("OOM The index is incomplete, because it needs more memory than maxmemory allows")]
    OutOfMemory,
}

/// The memory of the machine or container that indexing may take.
#[derive(Clone, Copy)]
enum Room {
    Unlimited,
    /// Each document is checked against the headroom, because the memory guard cannot measure in a command.
    Headroom,
    ContainerFull,
}

/// Decides whether documents may be indexed.
pub(super) struct Throttle {
    is_enabled: bool,
    room: Room,
    limit_bytes: usize,
    max_overdraft_bytes: usize,
    /// The part of the memory above the limit that indexing has allocated. Other causes, such as a lowered
    /// `maxmemory` or a large reply, do not pause indexing.
    overdraft_bytes: usize,
}

impl Throttle {
    pub(super) const UNLIMITED: Throttle = Throttle {
        is_enabled: true,
        room: Room::Unlimited,
        limit_bytes: usize::MAX,
        max_overdraft_bytes: 0,
        overdraft_bytes: 0,
    };

    pub(super) fn configure(&mut self, config: &Config, uncounted_bytes: usize) {
        let max_bytes = match config.maxmemory.bytes() {
            0 => usize::MAX,
            bytes => bytes as usize,
        };
        self.is_enabled = config.search_indexing;
        self.limit_bytes = max_bytes.saturating_add(uncounted_bytes);
        self.max_overdraft_bytes = (max_bytes / OVERDRAFT_DIVISOR).max(MIN_OVERDRAFT_BYTES);
    }

    pub(super) fn set_container_full(&mut self, is_full: bool) {
        self.room = if is_full { Room::ContainerFull } else { Room::Headroom };
    }

    fn current_overdraft_bytes(&self) -> usize {
        self.overdraft_bytes.min(used_memory().saturating_sub(self.limit_bytes))
    }

    pub(super) fn pause(&self) -> Option<Pause> {
        if !self.is_enabled {
            return Some(Pause::Disabled);
        }
        let is_full = match self.room {
            Room::Unlimited => false,
            Room::Headroom => headroom::is_exhausted(),
            Room::ContainerFull => true,
        };
        (is_full || self.current_overdraft_bytes() > self.max_overdraft_bytes).then_some(Pause::OutOfMemory)
    }

    /// Runs a change to an index, and counts the memory that the change allocates or frees.
    pub(super) fn measure<T>(&mut self, change: impl FnOnce() -> T) -> T {
        let (overdraft, before) = (self.current_overdraft_bytes(), used_memory());
        let result = change();
        let after = used_memory();
        self.overdraft_bytes =
            (overdraft + after).saturating_sub(before).min(after.saturating_sub(self.limit_bytes));
        result
    }

    /// Counts the memory of a dropped index, which another thread frees.
    pub(super) fn release(&mut self, bytes: usize) {
        self.overdraft_bytes = self.overdraft_bytes.saturating_sub(bytes);
    }
}
