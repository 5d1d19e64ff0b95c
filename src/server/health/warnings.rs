//! The list of warnings. A periodic job derives it from statistics that the server keeps anyway, so a request
//! pays nothing for it. Several alerts in `packaging/prometheus/alerts.yaml` fire on these warnings.

use super::durability_wait::DurabilityWait;
use super::migrations::MigrationWatch;
use super::overrides::check_overrides;
use super::replicas::ReplicaWatch;
use super::risks::{impaired_nodes, node_risks, placement_risks};
use crate::lifecycle::PauseReason;
use crate::memory::cache_limit::can_evict;
use crate::memory::eviction::unevictable_percent;
use crate::server::Server;
use crate::server::connections::client_limit;
use aikv_clients::client::{Clients, ConnInfo};
use aikv_cluster::health::node_name;
use aikv_cluster::multi_raft::disk_reserve_bytes;
use aikv_cluster::topology::Topology;
use aikv_config::Config;
use aikv_db::keyspace::Keyspace;
use aikv_db::stats::ErrorStats;
use aikv_db::stats::histogram::Durations;
use aikv_metrics::dashboard::busiest_hosts;
use aikv_metrics::health::{Warning, WarningKind};
use aikv_persistence::manager::{Persistence, RoomState};
use aikv_sys::alloc::thresholds::WARNING_PERCENT;
use aikv_sys::clock::{MonoMs, UnixMs};
use aikv_sys::file::DiskSpace;
use aikv_sys::log;
use aikv_sys::util::memsize::human_bytes;
use aikv_tls::CertificateExpiry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Refusals and fsyncs count for this long. A warning that returns within this time is not logged again.
const RECENT_MS: u64 = 60_000;
const SNAPSHOT_FAILING: &str =
    "the last Raft snapshot has failed, so the Raft log keeps growing; the server log has the cause";
const MIN_FREE_DISK_PERCENT: u64 = 10;
const MAX_CLIENTS_PERCENT: usize = 80;
const MAX_MEAN_FSYNC_MS: u64 = 250;
const MAX_RUNNING_FSYNC_MS: u64 = 2000;
const MIN_CERTIFICATE_DAYS: i64 = 14;
/// A CLIENT PAUSE up to this length is probably part of a manual failover.
const MAX_SHORT_PAUSE_MS: u64 = 30_000;

const PAUSED: &str = "a long CLIENT PAUSE blocks writes; if this server is the source of a finished cutover, \
    stop it and do not unpause it, and otherwise run CLIENT UNPAUSE";
const IMPORTING: &str = "import-mode is on, so no keys expire or are evicted; unless an import is running, \
    run CONFIG SET import-mode no";
const UNDONE: &str = "a transaction or script has caused a reload of the data in the last five minutes; \
    find its client in the log of the server that has reloaded, and split the request";

/// An error code with which the server refuses a valid write.
struct Refusal {
    code: &'static str,
    advice: &'static str,
}

const REFUSALS: [Refusal; 3] = [
    Refusal { code: "OOM", advice: "delete keys, raise maxmemory or add memory" },
    Refusal { code: "MISCONF", advice: "check the disk and the server log" },
    Refusal { code: "NOREPLICAS", advice: "check the replicas" },
];

#[derive(Default)]
struct RefusalHistory {
    count: u64,
    shown_until: MonoMs,
}

/// The fsyncs from the start of the server until `at`.
#[derive(Clone, Copy)]
struct FsyncTotals {
    at: MonoMs,
    count: u64,
    sum_ms: u64,
}

/// The result of [`placement_risks`], which changes only with the topology.
struct Placement {
    topology: Arc<Topology>,
    risks: Vec<Warning>,
}

/// The current warnings, and the history from which some of them follow.
#[derive(Default)]
pub(in crate::server) struct Warnings {
    current: Vec<Warning>,
    last_seen: BTreeMap<WarningKind, MonoMs>,
    /// Indexed like [`REFUSALS`].
    refusals: [RefusalHistory; REFUSALS.len()],
    /// One entry for each update within [`RECENT_MS`], oldest first.
    fsyncs: VecDeque<FsyncTotals>,
    /// Raises no warning, because the wait is the price of a setting, and not a fault.
    pub durability_wait: DurabilityWait,
    placement: Option<Placement>,
    migrations: MigrationWatch,
    replicas: ReplicaWatch,
    /// The start of the period in which every estimate has found `maxmemory` nearly full.
    full_since: Option<MonoMs>,
    /// The latest CLIENT PAUSE, or one that it overlaps, has requested over [`MAX_SHORT_PAUSE_MS`].
    is_pause_long: bool,
}

impl Server {
    /// Must run before the pause begins.
    pub(in crate::server) fn record_client_pause(&mut self, length_ms: u64) {
        self.warnings.is_pause_long = self.has_long_pause() || length_ms > MAX_SHORT_PAUSE_MS;
    }

    fn has_long_pause(&self) -> bool {
        self.warnings.is_pause_long && self.lifecycle.is_paused_for(PauseReason::Client)
    }

    /// Replaces the list of warnings. Runs once per second.
    pub(in crate::server) fn update_warnings(&mut self) {
        self.sample_durability_wait();
        let (now, node, service) = (self.time.now, self.cluster.node(), self.cluster.service());
        let fsyncs = node.map_or(&self.persistence.aof.stats.fsync_durations, |node| &node.stats.wal_fsyncs);
        let running_fsync_ms = self.running_fsync_us() / 1000;
        let mut found = self.warnings.check_refusals(&self.stats.errors, now.mono());
        found.extend(self.has_long_pause().then(|| WarningKind::ClientsPaused.warn(PAUSED.to_owned())));
        found.extend(self.config.import_mode.then(|| WarningKind::ImportMode.warn(IMPORTING.to_owned())));
        found.extend(self.resources.disk_space().and_then(|space| check_disk(space, &self.config)));
        found.extend(check_saves(&self.persistence, &self.config).into_iter().flatten());
        found.extend(check_resident_memory(self.stats.memory.rss, self.resources.memory_limit_bytes()));
        found.extend(self.warnings.check_maxmemory(&mut self.keyspace, &self.config, now.mono()));
        if self.unit_undo.is_recent(now.unix()) {
            found.push(WarningKind::TransactionUndone.warn(UNDONE.to_owned()));
        }
        let limit = client_limit(self.max_clients(), &self.config, &ConnInfo::default());
        found.extend(check_clients(self.clients.len() + service.relay_connections(), limit));
        found.extend(self.warnings.check_fsyncs(fsyncs, running_fsync_ms, now.mono()));
        found.extend(self.env.tls_expiries.iter().filter_map(|expiry| check_certificate(expiry, now.unix())));
        found.extend(check_backup(self.persistence.last_backup.time(), &self.config, now.unix()));
        found.extend(check_indexes(self.search.count_incomplete(&self.keyspace)));
        if let Some(node) = node.filter(|_| !self.cluster.is_waiting_for_cluster()) {
            let boot_time = MonoMs::from_ms(self.time.clock.boot_time_us() / 1000);
            let relay_failure = service.relay_status().warning(boot_time);
            found.extend(relay_failure.map(|text| WarningKind::RelayFailing.warn(text)));
            found.extend(self.standby_warnings());
            if node.stats.is_snapshot_failing() {
                found.push(WarningKind::RaftSnapshotFailing.warn(SNAPSHOT_FAILING.to_owned()));
            }
            found.extend(impaired_nodes(node));
            found.extend_from_slice(self.warnings.check_placement(node.topology()));
            found.extend(node_risks(node));
            let name = node_name(node.topology(), node.my_id());
            found.extend(check_overrides(
                &self.acl,
                self.cluster.options(),
                &self.config,
                Some(&name),
                false,
            ));
            found.extend(self.warnings.migrations.check(node, now.mono()));
        } else if self.stores_overrides() {
            let is_edited = self.user_files.standalone.is_role_edited();
            found.extend(check_overrides(&self.acl, self.cluster.options(), &self.config, None, is_edited));
        }
        if let Some(reason) = service.reader.closure().filter(|_| self.config.has_reader_port()) {
            found.push(
                WarningKind::ReaderPortClosed.warn(format!("the reader port is closed, because {reason}")),
            );
        }
        found.extend(self.source_warnings());
        found.extend(self.check_replicas().into_iter().flatten());
        self.warnings.replace(found, &self.config, &self.clients, now.mono());
    }

    fn check_replicas(&mut self) -> [Option<Warning>; 2] {
        let (watch, now) = (&mut self.warnings.replicas, self.time.now.mono());
        if self.lifecycle.is_replica() || self.lifecycle.is_standby() || self.lifecycle.is_loading() {
            *watch = ReplicaWatch::default();
            return [None, None];
        }
        let (replicas, stream) = (&self.replication.replicas, &self.repl_stream);
        [watch.check_count(replicas, stream, &self.config, now), watch.check_backlog(replicas, stream, now)]
    }
}

fn check_indexes(incomplete: usize) -> Option<Warning> {
    (incomplete > 0).then(|| {
        WarningKind::IndexIncomplete.warn(format!(
            "{incomplete} of the search indexes lack a document that exceeds the limits of indexing; \
             find the key with INFO indexes and FT.INFO, and split or delete it"
        ))
    })
}

impl Warnings {
    pub(super) fn current(&self) -> &[Warning] {
        &self.current
    }

    pub(in crate::server) fn has(&self, kind: WarningKind) -> bool {
        self.current.iter().any(|warning| warning.kind == kind)
    }

    fn replace(&mut self, found: Vec<Warning>, config: &Config, clients: &Clients, now: MonoMs) {
        self.last_seen.retain(|_, seen| now.ms_since(*seen) < RECENT_MS);
        for Warning { kind, text } in &found {
            if !self.last_seen.contains_key(kind) && !has_own_log_line(*kind, config) {
                log::warn!("Warning {}: {text}", kind.name());
                if *kind == WarningKind::ClientsNearLimit {
                    log_busiest_hosts(clients);
                }
            }
        }
        self.last_seen.extend(found.iter().map(|warning| (warning.kind, now)));
        self.current = found;
    }

    fn check_refusals(&mut self, errors: &ErrorStats, now: MonoMs) -> Vec<Warning> {
        let mut found = Vec::new();
        for (Refusal { code, advice }, history) in REFUSALS.iter().zip(&mut self.refusals) {
            let count = errors.iter().find(|(name, _)| *name == code.as_bytes()).map_or(0, |(_, n)| n);
            // CONFIG RESETSTAT lowers the count.
            if count != history.count && count > 0 {
                history.shown_until = now.plus_ms(RECENT_MS);
            }
            history.count = count;
            if now < history.shown_until {
                let text = format!("writes were refused with {code} in the last minute; {advice}");
                found.push(WarningKind::WritesRefused.warn(text));
            }
        }
        found
    }

    /// One sample can miss the few large values that make up a cache, so a minute of samples must agree.
    fn check_maxmemory(&mut self, keyspace: &mut Keyspace, config: &Config, now: MonoMs) -> Option<Warning> {
        let since = self.full_since.take().unwrap_or(now);
        let percent = unevictable_percent(keyspace, config, WARNING_PERCENT)?;
        self.full_since = Some(since);
        (!can_evict(config) || now.ms_since(since) >= RECENT_MS).then(|| {
            WarningKind::MaxmemoryNearLimit.warn(format!(
                "data that cannot be evicted fills {percent}% of maxmemory; delete keys, or raise maxmemory"
            ))
        })
    }

    fn check_fsyncs(&mut self, fsyncs: &Durations, running_ms: u64, now: MonoMs) -> Option<Warning> {
        let newest = FsyncTotals { at: now, count: fsyncs.counts.count(), sum_ms: fsyncs.sum_ns / 1_000_000 };
        self.fsyncs.retain(|totals| now.ms_since(totals.at) < RECENT_MS);
        self.fsyncs.push_back(newest);
        let oldest = self.fsyncs[0];
        // The totals start again when a standalone server becomes a node.
        let count = newest.count.saturating_sub(oldest.count);
        let mean_ms = newest.sum_ms.saturating_sub(oldest.sum_ms).checked_div(count).unwrap_or(0);
        let finding = if running_ms > MAX_RUNNING_FSYNC_MS {
            format!("an fsync has been running for {running_ms} ms")
        } else if mean_ms > MAX_MEAN_FSYNC_MS {
            format!("the fsyncs of the last minute took {mean_ms} ms on average")
        } else {
            return None;
        };
        Some(WarningKind::SlowFsync.warn(format!("{finding}; check the disk's load and its IOPS limit")))
    }

    fn check_placement(&mut self, topology: &Arc<Topology>) -> &[Warning] {
        self.placement.take_if(|placement| !Arc::ptr_eq(&placement.topology, topology));
        let assess = || Placement { topology: Arc::clone(topology), risks: placement_risks(topology) };
        &self.placement.get_or_insert_with(assess).risks
    }
}

/// Returns true if the code that detects the problem logs it, sooner or in more detail.
fn has_own_log_line(kind: WarningKind, config: &Config) -> bool {
    use WarningKind::{
        MemoryNearLimit, ReaderPortClosed, RelayFailing, SettingDiffers, SlowFsync, UnfitNode,
    };
    matches!(kind, MemoryNearLimit | ReaderPortClosed | RelayFailing | UnfitNode | SettingDiffers)
        || (kind == SlowFsync && config.cluster_enabled)
}

/// The warning itself has no addresses, because it is shown to those who may not see the clients.
fn log_busiest_hosts(clients: &Clients) {
    let hosts = busiest_hosts(clients).into_iter().map(|row| format!("{} ({})", row.host, row.connections));
    if hosts.len() > 0 {
        log::warn!("The hosts with the most connections are {}", Vec::from_iter(hosts).join(", "));
    }
}

fn check_disk(DiskSpace { available_bytes, total_bytes }: DiskSpace, config: &Config) -> Option<Warning> {
    let mut min_bytes = total_bytes / 100 * MIN_FREE_DISK_PERCENT;
    if config.cluster_enabled {
        // A node refuses writes at its reserve, and the warning must come first.
        min_bytes = min_bytes.saturating_add(disk_reserve_bytes(config.cluster_disk_reserve, total_bytes));
    }
    (available_bytes < min_bytes).then(|| {
        let [free, total] = [available_bytes, total_bytes].map(human_bytes);
        WarningKind::DiskFilling
            .warn(format!("the disk has {free} of {total} free; free some space, or enlarge the disk"))
    })
}

fn check_saves(persistence: &Persistence, config: &Config) -> [Option<Warning>; 2] {
    const REWRITE: &str = "the AOF rewrite has failed or has no room, so the AOF keeps growing and keeps \
        deleted data; check the free space and the server log";
    const DUMP: &str = "the last dump has failed or had no room; check the free space and the server log";
    let lacks_room = matches!(persistence.room_state(), RoomState::NoRewrite | RoomState::Full);
    let is_rewrite_failing = config.writes_aof() && (lacks_room || !persistence.aof.rewrite.last_ok);
    let is_dump_failing = persistence.rdb.failures > 0 && persistence.has_save_points(config);
    [
        is_rewrite_failing.then(|| WarningKind::AofRewriteFailing.warn(REWRITE.to_owned())),
        is_dump_failing.then(|| WarningKind::DumpFailing.warn(DUMP.to_owned())),
    ]
}

fn check_resident_memory(rss_bytes: u64, limit_bytes: u64) -> Option<Warning> {
    let percent = rss_bytes * 100 / limit_bytes.max(1);
    (percent >= WARNING_PERCENT).then(|| {
        WarningKind::MemoryNearLimit.warn(format!(
            "the server fills {percent}% of its machine or container; set a lower maxmemory, or add memory"
        ))
    })
}

fn check_clients(count: usize, limit: usize) -> Option<Warning> {
    (count * 100 > limit * MAX_CLIENTS_PERCENT).then(|| {
        WarningKind::ClientsNearLimit.warn(format!(
            "{count} of {limit} connections are in use; look for a leak on the hosts that the server log \
             names (in HA mode, the leader's), or raise maxclients"
        ))
    })
}

fn check_certificate(expiry: &CertificateExpiry, now: UnixMs) -> Option<Warning> {
    let state = match (expiry.not_after_s - now.as_secs()).div_euclid(86_400) {
        ..0 => "has expired".to_owned(),
        0 => "expires within a day".to_owned(),
        days @ 1..MIN_CERTIFICATE_DAYS => format!("expires within {} days", days + 1),
        _ => return None,
    };
    let text = format!("the TLS {} certificate {state}; renew it, and send SIGHUP", expiry.usage);
    Some(WarningKind::CertificateExpiring.warn(text))
}

fn check_backup(last: Option<UnixMs>, config: &Config, now: UnixMs) -> Option<Warning> {
    let hours = now.ms_since(last?) / 3_600_000;
    (1..=hours).contains(&config.backup_warning_hours.into()).then(|| {
        WarningKind::BackupOverdue.warn(format!(
            "the last backup is {hours} hours old; check the backup job, or change backup-warning-hours"
        ))
    })
}
