//! The safety mechanisms that this crate adds to Raft. Production builds always enable all of them. The
//! simulator disables one at a time to show that each is necessary.

/// A safety mechanism that the simulator can disable. `docs/design/cluster.md` explains why each is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SafetyRule {
    /// A primary that steps down never sends the replies that were still waiting for a commit.
    #[cfg(test)]
    Fence,
    /// A new leader serves only after it has applied all entries committed in earlier terms.
    ApplyBeforeServing,
    /// Without a valid lease, the primary holds back the reply to a read until it has committed a new entry.
    /// That entry must have been appended after the read was executed.
    #[cfg(test)]
    Lease,
    /// The lease starts when the heartbeat was sent, not when the responses arrived.
    LeaseFromSendTime,
    /// A restarted member ignores vote requests for as long as it may have promised to a leader.
    VoteBlackout,
    /// No lease is used in a term in which the leader has sent `MsgTimeoutNow`.
    NoLeaseAfterTransfer,
    /// Writes that were executed but not committed are undone by reloading the state machine.
    UndoUncommitted,
    /// The commit index is never persisted before the entries that it covers.
    #[cfg(test)]
    CommitIndexWithLog,
    /// A new snapshot replaces the previous one only after all entries that the new snapshot covers are
    /// committed.
    SnapshotAfterCommit,
    /// A snapshot records the membership as of its last entry, not the current membership.
    SnapshotMembership,
    /// A witness retains the entries that a data member may still need.
    WitnessKeepsLog,
    /// A promotion waits until the data voters have all entries that precede the log of a witness.
    NoGapBeforeWitness,
    /// A leader that cannot serve, such as a witness, transfers leadership.
    WitnessTransfers,
    /// Configuration changes are fsynced before they are acknowledged.
    SyncConfChanges,
    /// A removed member keeps running until all remaining voters have durably committed its removal.
    DelayRemoval,
    /// A member that may have lost its WAL tail asks the leader to reset its replication progress. The member
    /// counts as recovering until it has caught up.
    RecoverLostTail,
    /// An election can rely on the votes of recovering members only after all voters have responded.
    RecoveringVotes,
    /// A read on a follower waits for a read index.
    ReadIndexWait,
    /// That index must come from a round that started after the read had arrived.
    ReadIndexAfterRequest,
    /// A leader returns a read index only under its lease, or after a later heartbeat round.
    ReadIndexLease,
    /// In a sharded cluster, a read index holds only for the topology that the leader had.
    ReadIndexTopology,
}

/// The set of enabled [`SafetyRule`]s. In a non-test build, all rules are enabled and this type is
/// zero-sized.
#[derive(Clone, Copy, Debug, Default)]
pub struct SafetyRules {
    /// The rule that a test has disabled.
    #[cfg(any(test, feature = "test-util"))]
    pub disabled: Option<SafetyRule>,
}

impl SafetyRules {
    /// Returns true, because only tests can disable a rule.
    #[cfg(not(any(test, feature = "test-util")))]
    #[inline]
    pub const fn is_enabled(self, _rule: SafetyRule) -> bool {
        true
    }

    /// Returns false if a test has disabled `rule`.
    #[cfg(any(test, feature = "test-util"))]
    pub fn is_enabled(self, rule: SafetyRule) -> bool {
        self.disabled != Some(rule)
    }
}
