//! Defines the memory that counts toward `maxmemory`, and the excess that is tolerated. Eviction, freezing,
//! slot imports and commands use these definitions. Other code also compares memory with `maxmemory`, with
//! thresholds of its own; "Eviction" in `docs/design/cold-values.md` lists those places.
//! [`PropagatedCopies`] has the temporary memory that a write needs in addition.

use super::Keyspace;
use aikv_sys::alloc::ledger::{self, TransitMemory};
use aikv_sys::alloc::used_memory;

/// Whether keys may be evicted to make room.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Eviction {
    /// As far as `maxmemory-policy` allows.
    Allowed,
    /// Only freezing may make room.
    Forbidden,
}

/// The copies that propagation makes of a command.
#[derive(Clone, Copy)]
pub struct PropagatedCopies {
    /// Made while the execution unit runs. The replication stream takes over a large one.
    encoded: usize,
    later: usize,
}

impl PropagatedCopies {
    /// Returns the copies for a command. A unit that was admitted with a reserve for followers may use that
    /// reserve once it has written.
    #[inline]
    pub fn of(keyspace: &Keyspace, may_use_reserve: bool) -> PropagatedCopies {
        if !keyspace.is_propagating() {
            return PropagatedCopies { encoded: 0, later: 0 };
        }
        let raft_entry = usize::from(keyspace.has_raft_log);
        // A follower needs as much as its leader, but cannot refuse. So admission leaves it one copy more.
        let follower_reserve = if may_use_reserve { 0 } else { raft_entry };
        PropagatedCopies { encoded: 1, later: raft_entry + follower_reserve }
    }

    /// Returns the copies that are made after the end of the unit.
    #[inline]
    pub fn later(self) -> usize {
        self.later
    }

    /// Returns all copies of a command that is propagated as it was received.
    pub fn verbatim(self) -> usize {
        self.encoded + self.later
    }

    /// Returns all copies of a command that a handler builds, which include the built arguments.
    pub fn rewritten(self) -> usize {
        2 * self.encoded + self.later
    }
}

impl Keyspace {
    /// Returns the memory that counts toward `maxmemory`.
    pub fn counted_bytes(&self) -> usize {
        ledger::counted_bytes()
    }

    /// Returns by how much the used memory may exceed `maxmemory` (`mem_not_counted_for_evict` in INFO).
    /// Values that were just thawed are tolerated, so that reading them evicts nothing.
    pub fn tolerated_bytes(&self) -> usize {
        ledger::total_bytes() + self.cold.thawed_allowance_bytes()
    }

    /// Returns by how much the counted memory would exceed `maxmemory` after an allocation of `more_bytes`.
    pub fn excess_bytes(&self, more_bytes: usize) -> usize {
        let Some(max_bytes) = self.cold.max_bytes() else { return 0 };
        let limit_bytes = max_bytes.saturating_add(self.tolerated_bytes());
        used_memory().saturating_add(more_bytes).saturating_sub(limit_bytes)
    }

    /// Returns true if `bytes` fit within `maxmemory`, now or after other values have been frozen or evicted.
    pub fn has_room(&self, bytes: usize, eviction: Eviction) -> bool {
        let is_allowed = || self.excess_bytes(bytes) <= self.blessed_allowance_bytes();
        let can_evict = || self.cold.has_eviction_policy() && (!self.has_only_exempt_keys() || is_allowed());
        let can_free = || (eviction == Eviction::Allowed && can_evict()) || self.can_free_by_freezing();
        self.excess_bytes(bytes) == 0 || (Some(bytes) <= self.cold.max_bytes() && can_free())
    }

    /// Returns what must be added to the used memory to get its size as if no value were cold.
    pub fn cold_savings_bytes(&self) -> isize {
        self.cold_stats().saved_bytes() as isize - TransitMemory::total_bytes() as isize
    }

    /// Returns an upper bound of the size of all values, wherever they are stored.
    pub fn data_bytes(&self) -> usize {
        used_memory().saturating_add_signed(self.cold_savings_bytes())
    }
}
