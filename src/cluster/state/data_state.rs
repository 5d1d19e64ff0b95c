//! How this node's keyspace relates to its shard's log, and what the node may serve from that keyspace.

use aikv_cluster::ids::LogIndex;

/// Applying an entry returns to `Committed`. The last two states end only with the load of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataState {
    /// The keyspace equals a prefix of the committed log, or this node is primary and holds its replies.
    Committed,
    /// This node was primary, and the log has not confirmed its data since.
    AwaitingLog,
    /// This node stepped down while replies waited for writes, and those writes may still be undone.
    Unresolved,
    /// This entry could not be applied. The keyspace may contain a part of it.
    Halted(LogIndex),
    /// The keyspace contains a part of a transaction or script that is being undone.
    PartialUnit,
}

/// The way in which a request or a job uses the keyspace.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DataUse {
    /// A read that counts as a state of the shard: after READONLY, on the reader port, or for a full resync.
    ReplicaRead,
    /// A read that cannot be redirected: a command without keys such as KEYS, or a blocked reader's retry.
    LocalRead,
    /// Work that shows no data to a client, such as applying the log or saving a snapshot.
    Maintenance,
}

impl DataState {
    #[inline]
    pub(crate) fn allows(self, data_use: DataUse) -> bool {
        match self {
            DataState::Committed => true,
            DataState::AwaitingLog => matches!(data_use, DataUse::LocalRead | DataUse::Maintenance),
            DataState::Unresolved => matches!(data_use, DataUse::Maintenance),
            DataState::Halted(_) | DataState::PartialUnit => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_state_allows_only_its_uses() {
        let uses = [DataUse::ReplicaRead, DataUse::LocalRead, DataUse::Maintenance];
        for (state, expected) in [
            (DataState::Committed, [true, true, true]),
            (DataState::AwaitingLog, [false, true, true]),
            (DataState::Unresolved, [false, false, true]),
            (DataState::Halted(LogIndex(7)), [false, false, false]),
            (DataState::PartialUnit, [false, false, false]),
        ] {
            assert_eq!(uses.map(|data_use| state.allows(data_use)), expected, "{state:?}");
        }
    }
}
