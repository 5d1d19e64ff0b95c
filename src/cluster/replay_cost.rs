//! Bounds the time that a restart spends on the log. The Raft thread takes snapshots by the size of the log,
//! but a short command such as ZUNIONSTORE can take milliseconds.

use super::state::ClusterState;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_collections::hash::hash_bytes;
use aikv_sys::alloc::used_memory;
use aikv_sys::clock::MonoMs;
use std::sync::atomic::Ordering;

/// A shorter replay causes no snapshot.
const REPLAY_MIN_MS: u64 = 10_000;
/// These snapshots take at most a tenth of the time of the writes.
const REPLAY_TO_SNAPSHOT_RATIO: u64 = 10;
/// The members run the same writes, so each delays its snapshot by a different part of this.
const MAX_DELAY_PERCENT: u64 = 30;
/// The assumed speed of a snapshot, for data that no snapshot of this process has had.
const SNAPSHOT_BYTES_PER_MS: u64 = 100_000;

/// The state at the start of a snapshot.
#[derive(Clone, Copy, Default)]
struct SnapshotStart {
    at: MonoMs,
    replay_ns: u64,
    data_bytes: u64,
}

/// The time that a replay and a snapshot would take now.
#[derive(Default)]
pub(crate) struct ReplayCost {
    /// The duration of the writes since the last snapshot.
    replay_ns: u64,
    running: SnapshotStart,
    /// The duration of the last snapshot.
    saved_in_ms: u64,
    /// The size of the data at the last snapshot.
    saved_bytes: u64,
}

impl ReplayCost {
    pub(crate) fn add_writes(&mut self, ns: u64) {
        self.replay_ns += ns;
    }

    pub(crate) fn on_snapshot_started(&mut self, at: MonoMs, data_bytes: u64) {
        self.running = SnapshotStart { at, replay_ns: self.replay_ns, data_bytes };
    }

    pub(super) fn on_snapshot_saved(&mut self, now: MonoMs) {
        self.replay_ns = self.replay_ns.saturating_sub(self.running.replay_ns);
        self.saved_in_ms = now.ms_since(self.running.at);
        self.saved_bytes = self.running.data_bytes;
    }

    pub(crate) fn on_snapshot_loaded(&mut self) {
        self.replay_ns = 0;
    }

    fn replay_ms(&self) -> u64 {
        self.replay_ns / 1_000_000
    }

    fn snapshot_ms(&self, data_bytes: u64) -> u64 {
        self.saved_in_ms + data_bytes.saturating_sub(self.saved_bytes) / SNAPSHOT_BYTES_PER_MS
    }

    fn is_snapshot_due(&self, data_bytes: u64, delay_percent: u64) -> bool {
        let limit_ms = REPLAY_MIN_MS.max(REPLAY_TO_SNAPSHOT_RATIO * self.snapshot_ms(data_bytes));
        self.replay_ms() > limit_ms + limit_ms * delay_percent / 100
    }
}

impl ClusterState {
    /// Estimates the size of the data. The snapshot is larger than the memory if values are on disk.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.raft_status.snapshot_bytes.load(Ordering::Relaxed).max(used_memory() as u64)
    }

    /// Requests a snapshot if a replay would take too long.
    pub(crate) fn replay_cron(&mut self) {
        let delay_percent = hash_bytes(self.my_id().as_bytes()) % (MAX_DELAY_PERCENT + 1);
        if self.replay_cost.is_snapshot_due(self.data_bytes(), delay_percent) {
            self.send(ClusterRequest::TakeSnapshot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;
    const SECOND_NS: u64 = 1_000_000_000;

    #[test]
    fn snapshot_is_due_after_ten_seconds_and_ten_times_its_duration() {
        let mut cost = ReplayCost::default();
        cost.add_writes(11 * SECOND_NS);
        assert!(cost.is_snapshot_due(0, 0));
        assert!(!cost.is_snapshot_due(0, 20) && !cost.is_snapshot_due(GB, 0));
        cost.on_snapshot_started(MonoMs::from_ms(1000), GB);
        cost.add_writes(30 * SECOND_NS);
        cost.on_snapshot_saved(MonoMs::from_ms(4000));
        assert!(!cost.is_snapshot_due(GB, 0));
        cost.add_writes(SECOND_NS);
        assert!(cost.is_snapshot_due(GB, 0) && !cost.is_snapshot_due(2 * GB, 0));
    }
}
