//! Watches the limits that the machine or container sets: the memory of the process and the space in the data
//! directory. `maxmemory` covers only a part of the resident memory, so the kernel can kill a server that
//! stays within it. This module only reports that, and `memory_guard` acts on it.

use aikv_cluster::multi_raft::disk_reserve_bytes;
use aikv_config::Config;
use aikv_db::propagation::ReplOffset;
use aikv_db::stats::Stats;
use aikv_persistence::history::{DiskLimits, History, HistoryStatus};
use aikv_sys::alloc::headroom::{self, measurement_interval_ms};
use aikv_sys::alloc::ledger::{
    self, BacklogMemory, BufferMemory, InputMemory, OutputMemory, RetainedMemory, TemporaryMemory,
};
use aikv_sys::alloc::limit::{MemoryLimit, Source};
use aikv_sys::alloc::thresholds::WARNING_PERCENT;
use aikv_sys::background::{PoolHost, WorkerPool};
use aikv_sys::clock::{MonoMs, Now};
use aikv_sys::file::{self, DiskSpace};
use aikv_sys::util::memsize::human_bytes;
use aikv_sys::{alloc, log, process};
use std::fs::File;
use std::path::Path;

const WARNING_INTERVAL_MS: u64 = 60_000;
/// The disk is also checked after writes of this fraction of its size or of the memory, because a small disk
/// or a tmpfs can fill within a second.
const DISK_CHECK_DIVISOR: u64 = 100;

pub(crate) struct Resources {
    memory_limit_bytes: u64,
    memory_check_due: MonoMs,
    disk: DiskReport,
    /// The end of the replication stream when the last measurement of the disk started.
    disk_check_offset: ReplOffset,
    /// Measures the disk and prunes the history, because those system calls can block like a write.
    disk_worker: WorkerPool<DiskReport>,
}

#[derive(Default)]
struct DiskReport {
    space: Option<DiskSpace>,
    history: HistoryStatus,
    /// The free space plus the size of the AOF, until the server has taken it.
    aof_capacity_bytes: Option<u64>,
}

/// A part of the resident memory that does not count toward `maxmemory`.
#[derive(Clone, Copy)]
pub(crate) struct UncoveredMemory {
    pub name: &'static str,
    pub bytes: u64,
}

impl Resources {
    pub(super) fn new(host: PoolHost) -> Resources {
        Resources {
            memory_limit_bytes: MemoryLimit::lowest().bytes() as u64,
            memory_check_due: MonoMs::default(),
            disk: DiskReport::default(),
            disk_check_offset: ReplOffset::default(),
            disk_worker: WorkerPool::new("aikv-disk", 1, host),
        }
    }

    pub(crate) fn memory_limit_bytes(&self) -> u64 {
        self.memory_limit_bytes
    }

    /// Returns `None` if the data directory cannot be measured.
    pub(crate) fn disk_space(&self) -> Option<DiskSpace> {
        self.disk.space
    }

    /// Takes the first measurement on this thread, so that the first INFO already has it. Only the start may
    /// block like that.
    pub(super) fn measure_disk_at_start(&mut self, config: &Config) {
        self.disk.space = disk_space(&config.dir);
    }

    #[cfg(test)]
    pub(super) fn set_disk_space(&mut self, space: DiskSpace) {
        self.disk.space = Some(space);
    }

    pub(crate) fn history(&self) -> HistoryStatus {
        self.disk.history
    }

    #[inline]
    pub(super) fn take_aof_capacity(&mut self) -> Option<u64> {
        self.disk.aof_capacity_bytes.take()
    }

    pub(super) fn collect_disk_space(&mut self) {
        if let Some(report) = self.disk_worker.try_take() {
            self.disk = report;
        }
    }

    /// Schedules the next check, and returns true if `rss_bytes` calls for a warning.
    fn check_memory(&mut self, rss_bytes: u64, now: MonoMs) -> bool {
        let room_bytes = (self.memory_limit_bytes / 100 * WARNING_PERCENT).checked_sub(rss_bytes);
        self.memory_check_due = now.plus_ms(room_bytes.map_or(WARNING_INTERVAL_MS, measurement_interval_ms));
        room_bytes.is_none()
    }

    /// Returns true if the writes up to `offset` call for a measurement of the disk, and the last one has
    /// ended.
    pub(super) fn poll_disk_check(&mut self, offset: ReplOffset) -> bool {
        let written_bytes = offset.0.abs_diff(self.disk_check_offset.0);
        let size_bytes = self.disk.space.map(|space| space.total_bytes.min(self.memory_limit_bytes));
        if size_bytes.is_none_or(|bytes| written_bytes <= bytes / DISK_CHECK_DIVISOR) {
            return false;
        }
        self.collect_disk_space();
        self.disk_worker.is_idle()
    }

    pub(super) fn measure(
        &mut self,
        config: &Config,
        history: History,
        limit: &MemoryLimit,
        offset: ReplOffset,
        aof_bytes: Option<u64>,
    ) {
        self.memory_limit_bytes = limit.bytes() as u64;
        if !self.disk_worker.is_idle() {
            return;
        }
        self.disk_check_offset = offset;
        let (dir, mut reserve_bytes) = (config.dir.clone(), config.cluster_disk_reserve);
        let (is_node, is_in_container) = (config.cluster_enabled, limit.source() != Source::Machine);
        let memory_bytes = aof_bytes.filter(|_| is_in_container).map(|_| spare_memory_bytes());
        self.disk_worker.submit(move || {
            let space = disk_space(&dir);
            if is_node {
                reserve_bytes = disk_reserve_bytes(reserve_bytes, space.map_or(0, |space| space.total_bytes));
            }
            let is_charged_as_memory = is_in_container && file::is_on_tmpfs(&dir);
            let limits = DiskLimits { reserve_bytes, is_charged_as_memory };
            let history =
                if file::take_space_error(&dir) { history.halve(limits) } else { history.prune(limits) };
            // Root's reserve counts, because the AOF must not reject a write that the disk would take.
            let free_bytes = space.map_or(u64::MAX, |space| space.available_bytes);
            let free_bytes = free_bytes.saturating_add(file::privileged_free_bytes(&dir));
            let room_bytes =
                free_bytes.min(memory_bytes.filter(|_| is_charged_as_memory).unwrap_or(u64::MAX));
            let aof_capacity_bytes = aof_bytes.map(|bytes| bytes.saturating_add(room_bytes));
            DiskReport { space, history, aof_capacity_bytes }
        });
    }

    /// Runs after each iteration, also while the dataset is loading.
    #[inline]
    pub(super) fn watch_resident_memory(&mut self, stats: &mut Stats, config: &Config, time: &Now) {
        let now = time.mono();
        if now >= self.memory_check_due && self.check_memory(process::rss_bytes(), now) {
            stats.memory.sample(time.unix());
            log::warn!("{}", self.memory_warning(stats, config));
        }
    }

    #[cold]
    fn memory_warning(&self, stats: &Stats, config: &Config) -> String {
        let largest = largest_uncovered_part(stats);
        let (maxmemory, advice) = match config.maxmemory.bytes() {
            0 => ("not set".to_owned(), "Set"),
            bytes => (human_bytes(bytes), "Lower"),
        };
        format!(
            "Resident memory is {}, over {WARNING_PERCENT}% of the {} of this machine or container, so the \
             kernel may kill the server. maxmemory is {maxmemory}, and {} count toward it. The largest part \
             that it does not cover is {}, with {}. {advice} maxmemory, or add memory",
            human_bytes(stats.memory.rss),
            human_bytes(self.memory_limit_bytes),
            human_bytes(covered_bytes()),
            largest.name.replace('_', " "),
            human_bytes(largest.bytes)
        )
    }
}

/// Returns the memory that files on tmpfs can take before the memory guard starts to reclaim.
fn spare_memory_bytes() -> u64 {
    headroom::expire();
    headroom::for_buffers().saturating_sub(headroom::margin().bytes()) as u64
}

fn disk_space(dir: &Path) -> Option<DiskSpace> {
    file::disk_space(&File::open(dir).ok()?)
}

/// Divides the resident memory of the last sample, as far as `maxmemory` does not cover it. The parts are
/// estimates, because a page that was allocated need not be resident.
pub(crate) fn uncovered_memory(stats: &Stats) -> [UncoveredMemory; 5] {
    let (rss, allocator) = (stats.memory.rss, stats.memory.allocator);
    let mut rest_bytes = rss.saturating_sub(covered_bytes());
    let mut take = |name, bytes: usize| {
        let bytes = rest_bytes.min(bytes as u64);
        rest_bytes -= bytes;
        UncoveredMemory { name, bytes }
    };
    [
        take(
            "client_buffers",
            InputMemory::total_bytes() + OutputMemory::total_bytes() + TemporaryMemory::total_bytes(),
        ),
        take("write_buffers", BufferMemory::total_bytes().saturating_sub(BacklogMemory::total_bytes())),
        take("snapshot_buffers", RetainedMemory::total_bytes()),
        take("fragmentation", allocator.resident.saturating_sub(allocator.allocated)),
        take("other", usize::MAX),
    ]
}

pub(super) fn largest_uncovered_part(stats: &Stats) -> UncoveredMemory {
    uncovered_memory(stats).into_iter().max_by_key(|part| part.bytes).expect("there are parts")
}

fn covered_bytes() -> u64 {
    alloc::used_memory().saturating_sub(ledger::total_bytes()) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestServer, config_with};

    const MIB: u64 = 1 << 20;

    #[test]
    fn fast_growth_is_noticed_before_the_limit_and_the_warning_is_not_repeated_at_once() {
        let resources = &mut TestServer::new(config_with(&[])).resources;
        resources.memory_limit_bytes = 256 * MIB;
        let rss_bytes = |ms: u64| (10 + ms).min(256) * MIB;
        let mut is_warned_at = |ms: &u64| {
            let now = MonoMs::from_ms(*ms);
            now >= resources.memory_check_due && resources.check_memory(rss_bytes(*ms), now)
        };
        let warnings: Vec<u64> = (0..WARNING_INTERVAL_MS).filter(&mut is_warned_at).map(rss_bytes).collect();
        assert!(matches!(warnings[..], [bytes] if (230 * MIB..235 * MIB).contains(&bytes)), "{warnings:?}");
        assert!(is_warned_at(&(2 * WARNING_INTERVAL_MS)));
    }

    #[test]
    fn writes_bring_the_check_of_a_small_disk_forward() {
        let resources = &mut TestServer::new(config_with(&[])).resources;
        resources.disk.space = Some(DiskSpace { available_bytes: 0, total_bytes: 100 * MIB });
        assert_eq!([MIB, 2 * MIB].map(|bytes| resources.poll_disk_check(ReplOffset(bytes))), [false, true]);
    }

    #[test]
    fn iteration_checks_the_resident_memory() {
        let mut server = TestServer::new(config_with(&[]));
        server.resources.memory_limit_bytes = MIB;
        let now = server.time.now;
        server.end_iteration(now.mono_ns);
        assert!(server.resources.memory_check_due == now.mono().plus_ms(WARNING_INTERVAL_MS));
    }

    #[test]
    fn warning_names_the_largest_part_that_maxmemory_does_not_cover() {
        let mut server = TestServer::new(config_with(&[("maxmemory", "192mb")]));
        server.stats.memory.rss = covered_bytes() + 50 * MIB;
        server.stats.memory.allocator.resident = 30 << 20;
        let warning = server.resources.memory_warning(&server.stats, &server.config);
        assert!(
            warning.contains("is 192.00M") && warning.contains("is fragmentation, with 30.00M"),
            "{warning}"
        );
        // Unlike the ledger entry, the allocation is part of the used memory.
        let _output = (std::hint::black_box(vec![0_u8; 40 << 20]), OutputMemory::new(40 << 20));
        assert!(
            server
                .resources
                .memory_warning(&server.stats, &server.config)
                .contains("is client buffers, with 40.00M")
        );
    }
}
