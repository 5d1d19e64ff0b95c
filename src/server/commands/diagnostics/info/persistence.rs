//! The section Persistence.

use super::{Fields, percent, status};
use crate::server::Server;
use crate::server::persistence::durability::FsyncTarget;
use crate::server::persistence::state::LoadingInfo;
use aikv_metrics::info::InfoValue;
use aikv_persistence::manager::child::ChildKind;

pub(super) fn persistence(s: &Server, f: &mut Fields) {
    f.add("loading", u8::from(s.is_loading()));
    f.add("async_loading", u8::from(s.lifecycle.is_async_loading()));
    child(s, f);
    let (saved, job) = (&s.persistence.rdb, s.persistence.child.as_ref().map(|child| child.kind));
    let seconds = |seconds: Option<u64>| seconds.map_or(-1, |seconds| seconds as i64);
    let current = s.persistence.child.as_ref().filter(|child| child.kind == ChildKind::Rdb);
    let current = current.map(|child| s.time.now.mono().ms_since(child.started_at) / 1000);
    f.add("rdb_changes_since_last_save", s.persistence.reported_unsaved_changes(&s.keyspace));
    f.add("rdb_bgsave_in_progress", u8::from(matches!(job, Some(ChildKind::Rdb | ChildKind::RdbToReplicas))));
    f.add("rdb_last_save_time", s.persistence.reported_save_time_s());
    f.add("rdb_last_bgsave_status", status(saved.failures == 0));
    f.add("rdb_last_bgsave_time_sec", seconds(saved.last_duration_s));
    f.add("rdb_current_bgsave_time_sec", seconds(current));
    f.add("rdb_saves", saved.saves);
    f.add("rdb_saves_consecutive_failures", saved.failures);
    f.add("rdb_last_cow_size", saved.last_cow_bytes);
    f.add("rdb_last_load_keys_expired", saved.loaded.expired);
    f.add("rdb_last_load_keys_loaded", saved.loaded.keys);
    let backup_s = s.persistence.last_backup.time().map(|time| time.as_secs());
    let cluster_id = s.cluster.node().map(|node| node.topology().cluster_id().0);
    f.add(
        "backup_source_id",
        format!("{:016x}", cluster_id.unwrap_or(s.persistence.last_backup.source_id())),
    );
    f.add("last_backup_time", backup_s.unwrap_or(0));
    f.add("last_backup_age_seconds", backup_s.map_or(-1, |at| (s.time.now.unix().as_secs() - at).max(0)));
    let history = s.resources.history();
    f.add("history_generations", history.generations);
    f.add("history_bytes", history.bytes);
    f.add("oldest_recoverable_time", history.oldest_time.map_or(0, |time| time.as_secs()));
    f.add("last_flush_time", s.stats.last_flush.time().map_or(0, |time| time.as_secs()));
    if let Some(flush) = s.stats.last_flush.largest_recent(s.time.now.unix()) {
        f.add("recent_flush_time", flush.time.map_or(0, |time| time.as_secs()));
        f.add("recent_flush_db", flush.db.map_or(-1, |db| db as i64));
        f.add("recent_flush_keys", flush.keys);
    }
    f.add("keys_restored_since_flush", s.stats.keys_restored_since_flush);
    if let Some(space) = s.resources.disk_space() {
        f.add("data_dir_free_bytes", space.available_bytes);
        f.add("data_dir_total_bytes", space.total_bytes);
    }
    f.add("current_fsync_usec", s.running_fsync_us());
    aof(s, f);
    snapshot(s, f);
    loading(s, f);
}

/// Adds the statistics of snapshots taken with `snapshot-method thread`.
fn snapshot(s: &Server, f: &mut Fields) {
    use std::sync::atomic::Ordering::Relaxed;
    let stats = s.keyspace.snapshot_stats();
    f.add("snapshot_buffer_bytes", aikv_sys::alloc::ledger::RetainedMemory::total_bytes());
    f.add("snapshot_buffer_peak_bytes", stats.peak_bytes.load(Relaxed));
    f.add("snapshot_write_pauses", s.stats.counters.snapshot_write_pauses);
    f.add("snapshot_blocking_waits", stats.waits.load(Relaxed));
    f.add("snapshot_blocking_wait_usec", stats.wait_us.load(Relaxed));
    f.add("snapshot_copied_values", stats.copies.load(Relaxed));
    f.add("snapshot_stalls", stats.stalls.load(Relaxed));
}

/// Adds the progress of the background save or rewrite.
fn child(s: &Server, f: &mut Fields) {
    let Some(child) = &s.persistence.child else {
        for name in ["current_cow_peak", "current_cow_size", "current_cow_size_age"] {
            f.add(name, 0);
        }
        f.add("current_fork_perc", InfoValue::real(0.0, 2));
        f.add("current_save_keys_processed", 0);
        f.add("current_save_keys_total", 0);
        return;
    };
    let report = child.info;
    f.add("current_cow_peak", child.cow_peak);
    f.add("current_cow_size", report.cow_bytes);
    let age_s = s.time.now.mono().ms_since(child.reported_at) / 1000;
    f.add("current_cow_size_age", if report.cow_bytes == 0 { 0 } else { age_s });
    f.add("current_fork_perc", InfoValue::real(percent(report.keys, child.keys_total), 2));
    f.add("current_save_keys_processed", report.keys);
    f.add("current_save_keys_total", child.keys_total);
}

/// Adds the progress of the current load, if any.
fn loading(s: &Server, f: &mut Fields) {
    let Some(load) = &s.load else { return };
    let LoadingInfo { total_bytes: total, loaded_bytes: loaded, started_s, used_memory } = load.progress();
    let elapsed_s = (s.time.now.wall_ms / 1000 - started_s).max(0) as u64;
    // No estimate is possible before the first byte is read.
    let eta_s = (elapsed_s * total.saturating_sub(loaded)).checked_div(loaded).unwrap_or(1);
    f.add("loading_start_time", started_s);
    f.add("loading_total_bytes", total);
    f.add("loading_rdb_used_mem", used_memory);
    f.add("loading_loaded_bytes", loaded);
    f.add("loading_loaded_perc", InfoValue::real(percent(loaded, total), 2));
    f.add("loading_eta_seconds", eta_s);
}

fn aof(s: &Server, f: &mut Fields) {
    let (aof, rewrite) = (&s.persistence.aof, &s.persistence.aof.rewrite);
    let on = aof.state() != aikv_persistence::manager::AofState::Off;
    f.add("aof_enabled", u8::from(s.acks().has_append_only_log()));
    f.add("aof_rewrite_in_progress", u8::from(rewrite.is_running() || s.is_erasing_raft_log()));
    f.add("aof_rewrite_scheduled", u8::from(rewrite.is_scheduled()));
    f.add("backup_in_progress", u8::from(s.persistence.backup.is_in_progress()));
    f.add("aof_last_rewrite_time_sec", rewrite.last_seconds.unwrap_or(-1));
    f.add("aof_current_rewrite_time_sec", rewrite.elapsed_seconds(s.time.now.wall_ms).unwrap_or(-1));
    f.add("aof_last_bgrewrite_status", status(rewrite.last_ok));
    f.add("aof_rewrites", rewrite.count);
    f.add("aof_rewrites_consecutive_failures", rewrite.failures());
    let is_wal_failing = s.cluster.node().is_some_and(|node| node.is_disk_stalled());
    f.add("aof_last_write_status", status(aof.failure().is_none() && !is_wal_failing));
    f.add("aof_last_cow_size", rewrite.last_cow_bytes);
    f.add("fsync_journal_active", u8::from(s.fsync_target() == FsyncTarget::Journal));
    f.add("module_fork_in_progress", 0);
    f.add("module_fork_last_cow_size", 0);
    if on {
        f.add("aof_current_size", aof.files().current_size());
        f.add("aof_base_size", aof.files().rewrite_base_size());
        f.add("aof_pending_rewrite", 0);
        f.add("aof_buffer_length", aof.buffered_bytes());
        f.add("aof_pending_bio_fsync", aof.pending_fsyncs());
        f.add("aof_delayed_fsync", aof.stats.delayed_fsyncs);
    }
}
