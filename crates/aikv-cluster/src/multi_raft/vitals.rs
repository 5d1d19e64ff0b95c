//! Watches what a node needs in order to serve, apart from the network: a main thread that makes progress,
//! and disk space.

use super::{ClusterEvent, MultiRaft, MultiRaftReady, SharedRaftStatus};
use crate::raft_group::{DiskUsage, MainThread};
use aikv_sys::file::DiskSpace;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};

/// Time without progress after which the main thread is [`MainThread::Blocked`]. Twice the longest sleep of
/// an idle event loop.
const BLOCKED_AFTER_US: u64 = 2_000_000;
/// A longer gap between two checks means that the whole process was paused.
const MAX_CHECK_GAP_US: u64 = 250_000;
/// The default reserve is this fraction of the disk.
const RESERVE_DIVISOR: u64 = 8;
/// Limit of the default reserve. Covers the WAL segment that a snapshot cannot free yet, and the writes that
/// are in flight when the shard starts to reject new data.
const MAX_DEFAULT_RESERVE_BYTES: u64 = 256 << 20;

/// Returns the space to keep free on a disk of `total_bytes`, given the value of `cluster-disk-reserve`.
pub fn disk_reserve_bytes(configured_bytes: u64, total_bytes: u64) -> u64 {
    match configured_bytes {
        0 => (total_bytes / RESERVE_DIVISOR).min(MAX_DEFAULT_RESERVE_BYTES),
        bytes => bytes,
    }
}

/// The measurements that other threads supply to the Raft thread.
#[derive(Debug, Default)]
pub struct Vitals {
    /// The timeout of the latest report of progress, or 0 once the Raft thread has taken that report.
    progress_timeout_us: AtomicU64,
    stuck_timeout_us: AtomicU64,
    reserve_bytes: AtomicU64,
    fsync_us: AtomicU64,
    disk_space: Mutex<Option<DiskSpace>>,
}

impl Vitals {
    /// Reports that the main thread is between commands. The thread counts as stuck unless it reports again
    /// within the timeout, if there is one.
    pub fn report_progress(&self, timeout_us: Option<u64>) {
        self.progress_timeout_us.store(timeout_us.unwrap_or(u64::MAX), Relaxed);
    }

    /// Passes on the value of `cluster-stuck-timeout`.
    pub fn set_stuck_timeout(&self, timeout_us: u64) {
        self.stuck_timeout_us.store(timeout_us, Relaxed);
    }

    /// Passes on the value of `cluster-disk-reserve`.
    pub fn set_disk_reserve(&self, bytes: u64) {
        self.reserve_bytes.store(bytes, Relaxed);
    }

    /// Reports the duration of the latest fsync in the node directory.
    pub fn report_fsync_time(&self, duration_us: u64) {
        self.fsync_us.store(duration_us, Relaxed);
    }

    pub(super) fn fsync_us(&self) -> u64 {
        self.fsync_us.load(Relaxed)
    }

    /// Reports the capacity of the file system that holds the node directory.
    pub fn report_disk_space(&self, space: DiskSpace) {
        *self.disk_space.lock().unwrap_or_else(PoisonError::into_inner) = Some(space);
    }
}

/// The state that the Raft thread keeps between two checks.
#[derive(Default)]
pub(super) struct VitalsState {
    checked_us: u64,
    /// Time since the main thread's last progress, without the pauses of the whole process.
    blocked_us: u64,
    /// `None` until the main thread's first report.
    timeout_us: Option<u64>,
    /// The last value sent in [`ClusterEvent::OutOfSpace`].
    is_out_of_space: bool,
    /// The number of the last request to erase the logs.
    requested_erasure: u64,
}

impl MultiRaft {
    /// Returns true if the main thread has made no progress for `cluster-stuck-timeout`.
    pub fn is_stuck(&self) -> bool {
        self.groups.data().is_stuck()
    }

    pub(super) fn erase_logs(&mut self, number: u64) {
        self.vitals.requested_erasure = number;
        for local in self.groups.shards_mut() {
            local.group.erase_log();
        }
    }

    pub(super) fn sweep_logs(&mut self) {
        for local in self.groups.shards_mut() {
            local.group.sweep_log();
        }
    }

    /// Passes the measurements to the groups, once per tick.
    pub(super) fn check_vitals(&mut self, status: &SharedRaftStatus, ready: &mut MultiRaftReady) {
        let elapsed_us =
            self.now_us.saturating_sub(std::mem::replace(&mut self.vitals.checked_us, self.now_us));
        if elapsed_us > 0 {
            let vitals = &status.vitals;
            self.groups.data_mut().set_snapshot_bytes(status.snapshot_bytes.load(Relaxed));
            if !self.groups.data().is_erasing() {
                status.finished_erasure.store(self.vitals.requested_erasure, Relaxed);
            }
            self.vitals.blocked_us += elapsed_us.min(MAX_CHECK_GAP_US);
            self.check_main_thread(vitals, ready);
            self.check_disk_space(vitals, ready);
            for (_, group) in self.groups.iter_mut() {
                group.set_fsync_time(vitals.fsync_us());
                group.set_starvation_timeout(vitals.stuck_timeout_us.load(Relaxed));
            }
        }
    }

    /// Affects only the data member, because witnesses and the metadata group do not need the main thread.
    fn check_main_thread(&mut self, vitals: &Vitals, ready: &mut MultiRaftReady) {
        if let timeout_us @ 1.. = vitals.progress_timeout_us.swap(0, Relaxed) {
            (self.vitals.timeout_us, self.vitals.blocked_us) = (Some(timeout_us), 0);
        }
        let VitalsState { timeout_us: Some(timeout_us), blocked_us, .. } = self.vitals else { return };
        let was_stuck = self.is_stuck();
        self.groups.data_mut().set_main_thread(match blocked_us {
            us if us >= timeout_us => MainThread::Stuck,
            BLOCKED_AFTER_US.. => MainThread::Blocked,
            _ => MainThread::Running,
        });
        match (was_stuck, self.is_stuck()) {
            (false, true) => ready.log_warnings.push(format!(
                "The main thread has been stuck for {} ms (cluster-stuck-timeout or shutdown-timeout), so \
                 this node leaves the leadership to others. Check SLOWLOG GET afterward, or restart the node \
                 if it stays stuck",
                blocked_us / 1000
            )),
            (true, false) => ready.log_lines.push("The main thread is no longer stuck".to_owned()),
            _ => {}
        }
    }

    fn check_disk_space(&mut self, vitals: &Vitals, ready: &mut MultiRaftReady) {
        let space = *vitals.disk_space.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(DiskSpace { available_bytes, total_bytes }) = space {
            let reserve_bytes = disk_reserve_bytes(vitals.reserve_bytes.load(Relaxed), total_bytes);
            let usage = self.groups.data_mut().assess_disk(available_bytes, reserve_bytes);
            match [self.groups.data().disk_usage(), usage].map(|usage| usage == DiskUsage::Full) {
                [false, true] => ready.log_warnings.push(format!(
                    "The disk has no room for new data: {available_bytes} free bytes do not cover the next \
                     snapshot plus {reserve_bytes} (cluster-disk-reserve). Delete keys or add disk space"
                )),
                [true, false] => ready.log_lines.push("The disk has room for new data again".to_owned()),
                _ => {}
            }
            for local in self.groups.shards_mut() {
                local.group.set_disk_usage(usage);
            }
        }
        let is_out_of_space = self.groups.data().is_out_of_space();
        if std::mem::replace(&mut self.vitals.is_out_of_space, is_out_of_space) != is_out_of_space {
            ready.events.push(ClusterEvent::OutOfSpace(is_out_of_space));
        }
    }
}
