//! Durability policies: the conditions that a write must meet before it is acknowledged. The policy can
//! change at run time, but each write keeps the policy under which it was made. Relaxing `appendfsync`
//! therefore never releases a held reply early.

use super::ReplOffset;
use std::collections::VecDeque;

/// The degree to which a write has been persisted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Durability {
    /// The write has been executed, and may exist only in memory.
    #[default]
    Memory,
    /// Written to the kernel: survives a process crash, but not a power failure.
    Written,
    /// Fsynced: survives a power failure.
    Fsynced,
}

/// The conditions that a write must meet before it is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DurabilityPolicy {
    /// Required durability in the local AOF.
    pub(crate) local: Durability,
    /// Number of replicas that must have the write.
    pub(crate) replicas: u32,
    /// Required durability on those replicas: received, or fsynced to their AOF.
    pub(crate) on_replicas: Durability,
    /// True if a Raft quorum must have committed the write.
    pub(crate) quorum: bool,
}

impl DurabilityPolicy {
    /// Returns a policy that involves only the local AOF.
    pub fn local(local: Durability) -> DurabilityPolicy {
        DurabilityPolicy { local, ..DurabilityPolicy::default() }
    }

    /// Returns true if replies must be held to meet this policy. `Durability::Written` does not require
    /// holding replies, because the event loop writes the AOF before it sends them. `Written` differs from
    /// `Memory` only if writing the AOF fails.
    fn holds_replies(self) -> bool {
        self.local == Durability::Fsynced || self.replicas > 0 || self.quorum
    }
}

/// The current policy, preceded by the earlier policies whose writes are still waiting.
pub(super) struct PolicyHistory {
    /// Each policy applies from its offset up to the offset of the next policy. The queue is never empty.
    ranges: VecDeque<(ReplOffset, DurabilityPolicy)>,
}

impl Default for PolicyHistory {
    fn default() -> PolicyHistory {
        PolicyHistory { ranges: VecDeque::from([(ReplOffset::default(), DurabilityPolicy::default())]) }
    }
}

impl PolicyHistory {
    /// Returns the policy for new writes.
    pub(crate) fn current(&self) -> DurabilityPolicy {
        self.ranges.back().expect("there is always a current policy").1
    }

    /// Sets the policy for all writes after the offset `end`.
    pub(super) fn set(&mut self, end: ReplOffset, policy: DurabilityPolicy) {
        if self.current() == policy {
            return;
        }
        if self.ranges.back().is_some_and(|(from, _)| *from == end) {
            // No write was made under the last policy.
            self.ranges.pop_back();
        }
        if self.ranges.back().is_none_or(|(_, last)| *last != policy) {
            self.ranges.push_back((end, policy));
        }
    }

    /// Returns true if the current policy holds replies or an earlier policy is still unmet.
    pub(crate) fn should_hold_replies(&self) -> bool {
        self.ranges.len() > 1 || self.current().holds_replies()
    }

    /// Returns true if an earlier policy is still unmet and requires an fsync. The current policy might not
    /// trigger that fsync.
    pub(crate) fn needs_fsync_for_old_policy(&self) -> bool {
        self.ranges.iter().rev().skip(1).any(|(_, policy)| policy.local == Durability::Fsynced)
    }

    /// Drops the earlier policies that are now met and returns the offset up to which replies may be sent.
    /// `satisfied_offset` returns the offset up to which a policy is met.
    pub(super) fn durable_offset(
        &mut self,
        satisfied_offset: impl Fn(DurabilityPolicy) -> ReplOffset,
    ) -> ReplOffset {
        while let Some((next, _)) = self.ranges.get(1)
            && satisfied_offset(self.ranges[0].1) >= *next
        {
            self.ranges.pop_front();
        }
        let (from, policy) = self.ranges[0];
        satisfied_offset(policy).max(from)
    }

    /// Stops waiting for the writes before `end`, whose policies can no longer be met.
    pub(crate) fn abandon_before(&mut self, end: ReplOffset) {
        let current = self.current();
        self.ranges.clear();
        self.ranges.push_back((end, current));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weaker_policy_does_not_release_earlier_writes() {
        let (always, no) =
            (DurabilityPolicy::local(Durability::Fsynced), DurabilityPolicy::local(Durability::Written));
        let satisfied_offset = |written, synced| {
            move |policy: DurabilityPolicy| match policy.local {
                Durability::Memory => ReplOffset::MAX,
                Durability::Written => ReplOffset(written),
                Durability::Fsynced => ReplOffset(synced),
            }
        };
        let mut policies = PolicyHistory::default();
        policies.set(ReplOffset(0), always);
        assert!(policies.should_hold_replies() && !policies.needs_fsync_for_old_policy());
        assert_eq!(policies.durable_offset(satisfied_offset(50, 20)), ReplOffset(20));
        policies.set(ReplOffset(100), no);
        assert!(policies.should_hold_replies() && policies.needs_fsync_for_old_policy());
        assert_eq!(policies.durable_offset(satisfied_offset(150, 99)), ReplOffset(99));
        // Switch back. The writes made in between keep the weaker policy.
        policies.set(ReplOffset(160), always);
        assert_eq!(policies.durable_offset(satisfied_offset(150, 99)), ReplOffset(99));
        assert_eq!(policies.durable_offset(satisfied_offset(150, 100)), ReplOffset(150));
        assert_eq!(policies.durable_offset(satisfied_offset(170, 160)), ReplOffset(160));
        assert!(policies.should_hold_replies() && !policies.needs_fsync_for_old_policy());
        policies.set(ReplOffset(200), no);
        policies.set(ReplOffset(200), always);
        assert_eq!(policies.ranges.len(), 1, "a policy without writes must be dropped");
        policies.abandon_before(ReplOffset(200));
        assert_eq!(policies.durable_offset(satisfied_offset(0, 0)), ReplOffset(200));
    }
}
