//! The INFO command, with one function per section. Field names follow Redis. A field for which AiKv has no
//! meaningful value is omitted or reported as a constant.

use crate::cluster::shard_replicas::{ShardReplica, unknown_primary};
use crate::server::persistence::state::LoadingInfo;
use crate::server::process::mode;
use crate::server::resources::uncovered_memory;
use crate::server::{Server, ServerCtx, ServerHandler};
use aikv_clients::client::limits::BufferSizes;
use aikv_clients::client::wait_meter::WaitMeter;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{Client, ConnInfo, PortKind};
use aikv_clients::pubsub::SubscriptionKind;
use aikv_config::{Choice, MaxmemoryPolicy};
use aikv_db::command::Outcome;
use aikv_db::command::error::CmdResult;
use aikv_db::command::spec::{Acl, Flags, OnReaderPort, SPEC, Spec};
use aikv_db::keyspace::HashedKey;
use aikv_db::search::CatalogEntry;
use aikv_db::stats::IoThreadStats;
use aikv_db::value::MODULES;
use aikv_db::value::module_type::Module;
use aikv_metrics::info::{Info, InfoField, InfoValue, field};
use aikv_persistence::manager::child::ChildKind;
use aikv_persistence::replication::Failover;
use aikv_persistence::replication::primary_link::LinkState;
use aikv_sys::util::memsize::human_bytes;
use aikv_sys::version::AIKV_VERSION;
use aikv_sys::version::git_commit;
use aikv_sys::{alloc, process};
use std::borrow::Cow;
use std::sync::atomic::Ordering;

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[(
    Spec {
        name: "info",
        on_reader_port: OnReaderPort::Immediate,
        arity: -1,
        flags: Flags::LOADING.with(Flags::STALE),
        acl: Acl::DANGEROUS,
        group: "server",
        summary: "Reports the state and the counters of the server, by section.",
        usage: "[section [section ...]]",
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        history: &[("7.0.0", "Added support for taking multiple section arguments.")],
        ..SPEC
    },
    ServerHandler::Server(info),
)];

/// The condition under which INFO includes a section that the client did not request by name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Inclusion {
    /// With `INFO` and `INFO default`.
    ByDefault,
    /// On a cluster node, the same as `ByDefault`. On a standalone server, never.
    InCluster,
    /// Only with `all` and `everything`.
    WithAll,
    /// Like `WithAll`, and also with `modules`.
    WithModules,
    /// Never.
    WhenNamed,
}

type Section = (&'static str, Inclusion, fn(&Server, &mut Fields));

const SECTIONS: &[Section] = &[
    ("Server", Inclusion::ByDefault, server),
    ("Clients", Inclusion::ByDefault, clients),
    ("Memory", Inclusion::ByDefault, memory),
    ("Persistence", Inclusion::ByDefault, persistence),
    ("Threads", Inclusion::ByDefault, threads),
    ("Stats", Inclusion::ByDefault, stats),
    ("Replication", Inclusion::ByDefault, replication),
    ("CPU", Inclusion::ByDefault, cpu),
    ("Modules", Inclusion::ByDefault, modules),
    ("Search", Inclusion::WithModules, search),
    ("Indexes", Inclusion::WhenNamed, indexes),
    ("Commandstats", Inclusion::WithAll, commandstats),
    ("Errorstats", Inclusion::ByDefault, errorstats),
    ("Latencystats", Inclusion::WithAll, latencystats),
    ("Cluster", Inclusion::ByDefault, cluster),
    ("Raft", Inclusion::InCluster, raft),
    ("Health", Inclusion::WhenNamed, |s, f| s.health().add_info_fields(&mut f.info)),
    ("Debug", Inclusion::WhenNamed, debug),
    ("Hotkeys", Inclusion::WhenNamed, hot_keys),
    ("Bigkeys", Inclusion::WhenNamed, big_keys),
    ("Keyspace", Inclusion::ByDefault, keyspace),
];

/// The sections that contain key or index names. They are shown only to users who may read every key.
const KEY_SECTIONS: [&str; 3] = ["hotkeys", "bigkeys", "indexes"];

/// Collects the fields of an INFO reply.
struct Fields {
    info: Info,
    /// Read before the first field, because the reply could push the value above `maxmemory`.
    used_memory: u64,
    /// The client's connection, whose port decides how a node presents itself.
    conn: ConnInfo,
    /// The client has selected one of the `maxmemory-exempt-databases`.
    is_exempt: bool,
}

impl Fields {
    fn add(&mut self, name: impl Into<Cow<'static, str>>, value: impl Into<InfoValue>) {
        self.info.add(name, value);
    }

    /// Adds a size in bytes and its `_human` form.
    fn size(&mut self, name: &'static str, bytes: u64) {
        self.add(name, bytes);
        self.add([name, "_human"].concat(), human_bytes(bytes));
    }
}

fn info(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let mut requested: Vec<String> = ctx.args.iter().skip(1).map(aikv_sys::util::text::lowercase).collect();
    if !ctx.client.can_read_all_keys() {
        // This user must not see key names. If one of `KEY_SECTIONS` was requested, replace that argument
        // with an empty string, which selects no section.
        for name in requested.iter_mut().filter(|name| KEY_SECTIONS.contains(&name.as_str())) {
            name.clear();
        }
    }
    ctx.server.stats.memory.refresh(ctx.server.time.now.unix());
    let text = render(ctx.server, &requested, Some(ctx.client));
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

/// Returns all INFO sections, for metrics. The sections that contain key names are included only if
/// `with_keys` is set. Memory statistics are those of the last cron sample.
pub(crate) fn all_sections(server: &Server, with_keys: bool) -> Info {
    let key_sections = KEY_SECTIONS.into_iter().filter(|_| with_keys);
    let sections: Vec<String> =
        ["everything", "debug"].into_iter().chain(key_sections).map(str::to_owned).collect();
    collect(server, &sections, None)
}

pub(crate) fn render(server: &Server, requested: &[String], client: Option<&Client>) -> String {
    collect(server, requested, client).to_text()
}

fn collect(server: &Server, requested: &[String], client: Option<&Client>) -> Info {
    let is_requested = |section: &str| requested.iter().any(|name| name.eq_ignore_ascii_case(section));
    let all = is_requested("all") || is_requested("everything");
    let default = requested.is_empty() || is_requested("default");
    let conn = client.map(|client| client.conn.clone()).unwrap_or_default();
    let is_node = server.cluster.is_enabled() && conn.port == PortKind::Node;
    let is_exempt =
        client.is_some_and(|client| server.config.maxmemory_exempt_databases.contains(&client.db));
    let mut fields =
        Fields { info: Info::default(), used_memory: alloc::used_memory() as u64, conn, is_exempt };
    for (name, inclusion, write) in SECTIONS {
        let is_implied = match inclusion {
            Inclusion::ByDefault => all || default,
            Inclusion::InCluster => (all || default) && is_node,
            Inclusion::WithAll => all,
            Inclusion::WithModules => all || is_requested("modules"),
            Inclusion::WhenNamed => false,
        };
        if is_implied || is_requested(name) {
            fields.info.begin_section(name);
            write(server, &mut fields);
        }
    }
    fields.info
}

fn server(s: &Server, f: &mut Fields) {
    // Tools subtract the uptime from the server's time, so both come from one reading of one clock.
    let now_us = s.time.clock.wall_us();
    let up_s = (now_us / 1_000_000 - s.env.process.started_unix.as_secs()).max(0);
    f.add("redis_version", s.config.announced_version());
    f.add("aikv_version", AIKV_VERSION);
    f.add("redis_git_sha1", git_commit());
    f.add("redis_git_dirty", 0);
    f.add("redis_build_id", git_commit());
    f.add("redis_mode", mode(&s.config, f.conn.port));
    f.add("os", process::uname());
    f.add("arch_bits", 64);
    f.add("monotonic_clock", s.time.clock.name());
    f.add("multiplexing_api", process::POLLER_NAME);
    f.add("atomicvar_api", "atomic-builtin");
    // Redis reports this value when it was not built with GCC.
    f.add("gcc_version", "0.0.0");
    f.add("process_id", process::pid());
    f.add("process_supervised", if std::env::var_os("NOTIFY_SOCKET").is_some() { "systemd" } else { "no" });
    f.add("run_id", &s.env.process.run_id);
    let ports = match f.conn.port {
        PortKind::Node => [0; 2],
        PortKind::Service => [s.config.service_port, s.config.service_tls_port],
        PortKind::Reader => [s.config.reader_port, s.config.reader_tls_port],
    };
    f.add("tcp_port", ports.into_iter().find(|port| *port > 0).unwrap_or(s.env.process.any_port()));
    f.add("server_time_usec", now_us);
    f.add("uptime_in_seconds", up_s);
    f.add("uptime_in_days", up_s / 86_400);
    f.add("hz", s.config.hz);
    f.add("configured_hz", s.config.hz);
    f.add("lru_clock", s.keyspace.access.lru());
    f.add("executable", &s.env.process.executable);
    f.add("config_file", &s.env.process.config_file);
    f.add("io_threads_active", u8::from(!s.stats.io_workers.is_empty()));
    for expiry in &s.env.tls_expiries {
        f.add(format!("tls_{}_cert_not_after", expiry.usage), expiry.not_after_s);
    }
    if let Some(address) = s.env.process.metrics_address {
        f.add("metrics_port", address.port());
    }
    if !s.config.availability_zone.is_empty() {
        f.add("availability_zone", &s.config.availability_zone);
    }
    if let Some(shutdown) = s.lifecycle.pending_shutdown() {
        f.add("shutdown_in_milliseconds", shutdown.until.ms_since(s.time.now.mono()));
    }
    for (i, listener) in s.env.process.listeners.iter().enumerate() {
        f.add(format!("listener{i}"), listener);
    }
}

fn clients(s: &Server, f: &mut Fields) {
    let blocked = s.blocked.stats();
    let waiting = s.blocked.waiting();
    let waiting_count = |cause: WaitCause| waiting.of(cause).count();
    f.add("connected_clients", s.clients.len() - s.replication.replicas.len());
    let connections = s.cluster.node().map(|cluster| &cluster.raft_status.connections);
    f.add("cluster_connections", connections.map_or(0, |count| count.load(Ordering::Relaxed)));
    f.add("maxclients", s.config.maxclients);
    let BufferSizes { input, output } = s.clients.peaks.largest();
    f.add("client_recent_max_input_buffer", input);
    f.add("client_recent_max_output_buffer", output);
    let blocking_causes = WaitCause::ALL.into_iter().filter(|cause| cause.properties().counts_as_blocked);
    f.add("blocked_clients", blocked.clients + blocking_causes.map(waiting_count).sum::<usize>());
    f.add("tracking_clients", s.tracking.client_count());
    f.add("pubsub_clients", s.pubsub.client_count());
    f.add("watching_clients", s.blocked.watching_clients());
    f.add("clients_in_timeout_table", s.blocked.deadline_count());
    f.add("total_watched_keys", blocked.watched_keys);
    f.add("total_blocking_keys", blocked.keys);
    f.add("total_blocking_keys_on_nokey", blocked.any_write_keys);
    f.add("paused_slow_readers", s.clients.paused_count());
    f.add("waiting_requests", WaitCause::ALL.map(waiting_count).iter().sum::<usize>());
    let by_cause =
        WaitCause::ALL.map(|cause| format!("{}={}", cause.properties().name, waiting_count(cause)));
    f.add("waiting_requests_by_cause", by_cause.join(","));
    let oldest = WaitCause::ALL.into_iter().flat_map(|cause| waiting.of(cause)).map(|waiter| waiter.since);
    f.add("oldest_waiting_request_ms", oldest.min().map_or(0, |since| s.time.now.mono().ms_since(since)));
    f.add("held_replies", s.clients.held_replies.current());
    let totals = |read: fn(&WaitMeter) -> u64| {
        let requests = WaitCause::ALL.map(|cause| field(cause.properties().name, read(waiting.meter(cause))));
        let replies = field("durability", read(&s.clients.held_replies));
        InfoValue::Parts(requests.into_iter().chain([replies]).collect())
    };
    f.add("total_waits_by_cause", totals(WaitMeter::count));
    f.add("total_wait_usec_by_cause", totals(WaitMeter::total_us));
}

fn memory(s: &Server, f: &mut Fields) {
    let (m, used) = (&s.stats.memory, f.used_memory);
    let peak = (m.peak as u64).max(used);
    let overhead = s.overhead_bytes() as u64;
    let dataset = used.saturating_sub(overhead);
    f.size("used_memory", used);
    f.size("used_memory_rss", m.rss);
    f.size("used_memory_peak", peak);
    f.add("used_memory_peak_time", m.peak_time_s);
    f.add("used_memory_peak_perc", format!("{:.2}%", percent(used, peak)));
    f.add("used_memory_overhead", overhead);
    f.add("used_memory_startup", m.startup);
    f.add("used_memory_dataset", dataset);
    let net = used.saturating_sub(m.startup as u64);
    f.add("used_memory_dataset_perc", format!("{:.2}%", percent(dataset.min(net), net)));
    f.add("allocator_allocated", m.allocator.allocated);
    f.add("allocator_active", m.allocator.active);
    f.add("allocator_resident", m.allocator.resident);
    f.add("allocator_muzzy", m.allocator.muzzy);
    f.size("total_system_memory", process::total_system_memory());
    f.size("process_memory_limit", s.resources.memory_limit_bytes());
    script_memory(s, f);
    f.size("maxmemory", s.config.maxmemory.bytes());
    if let Some(percent) = s.config.maxmemory.percent() {
        f.add("maxmemory_percent", percent);
    }
    // Some programs set `noeviction` for the whole server if they see another policy.
    let policy = if f.is_exempt { MaxmemoryPolicy::Noeviction } else { s.config.maxmemory_policy };
    f.add("maxmemory_policy", policy.name());
    f.add("configured_eviction_policy", s.config.maxmemory_policy.name());
    f.add("maxmemory_effective", s.keyspace.maxmemory_bytes().unwrap_or(0));
    f.add("memory_guard_state", s.memory.guard.state_name());
    let (fragmented, allocated) = (m.allocator.fragmented as u64, m.allocator.allocated as u64);
    ratios(allocated + fragmented, allocated, "allocator_frag", f);
    ratios(m.allocator.resident as u64, m.allocator.active as u64, "allocator_rss", f);
    ratios(m.rss, m.allocator.resident as u64, "rss_overhead", f);
    f.add("mem_fragmentation_ratio", InfoValue::real(m.rss as f64 / m.used.max(1) as f64, 2));
    f.add("mem_fragmentation_bytes", m.rss as i64 - m.used as i64);
    f.add("mem_not_counted_for_evict", s.keyspace.tolerated_bytes());
    f.add("mem_exempt", m.exempt);
    f.add(
        "mem_uncovered",
        InfoValue::Parts(uncovered_memory(&s.stats).map(|it| field(it.name, it.bytes)).into()),
    );
    let buffered = s.repl_stream.end_offset() - s.repl_stream.start_offset();
    f.add("mem_replication_backlog", backlog_bytes(s));
    f.add("mem_total_replication_buffers", if s.repl_stream.backlog_size() > 0 { buffered } else { 0 });
    f.add(
        "mem_replica_full_sync_buffer",
        s.replication.link.as_ref().map_or(0, |link| link.buffered_bytes()),
    );
    f.add("mem_clients_slaves", replica_bytes(s));
    f.add("mem_clients_normal", s.clients.memory.bytes);
    f.add("mem_cluster_links", 0);
    f.add("mem_aof_buffer", s.persistence.aof.buffered_bytes());
    f.add("mem_allocator", alloc::name());
    f.add("mem_overhead_db_hashtable_rehashing", 0);
    f.add("active_defrag_running", s.memory.defrag.cpu_percent);
    f.add("lazyfree_pending_objects", s.background.pending_objects());
    f.add("lazyfreed_objects", s.background.freed_objects());
    f.add("hash_shapes", aikv_db::value::hash::shape_count());
    cold_values(s, f);
}

fn script_memory(s: &Server, f: &mut Fields) {
    let scripts = &s.scripting.scripts;
    let (eval, functions) = (scripts.cache.vm.used_bytes() as u64, scripts.functions.vm.used_bytes() as u64);
    let (scripts_bytes, functions_bytes) =
        (scripts.cache.memory_bytes() as u64, scripts.functions.memory_bytes() as u64);
    f.size("used_memory_lua", eval);
    f.add("used_memory_vm_eval", eval);
    f.add("used_memory_scripts_eval", scripts_bytes);
    f.add("number_of_cached_scripts", scripts.cache.len());
    f.add("number_of_functions", scripts.functions.function_count());
    f.add("number_of_libraries", scripts.functions.len());
    f.add("used_memory_vm_functions", functions);
    f.size("used_memory_vm_total", eval + functions);
    f.add("used_memory_functions", functions_bytes);
    f.size("used_memory_scripts", scripts_bytes + functions_bytes);
}

fn cold_values(s: &Server, f: &mut Fields) {
    let cold = s.keyspace.cold_stats();
    f.add("cold_keys", cold.keys.get());
    f.add("cold_original_bytes", cold.original_bytes.get());
    f.add("cold_memory_bytes", cold.memory_bytes.get());
    f.add("cold_saved_bytes", cold.saved_bytes());
    f.add("cold_thaws", cold.thaws.get());
    f.add("cold_dictionaries", s.keyspace.dictionary_count());
    f.add("tier_keys", cold.tier_keys.get());
    f.add("tier_live_bytes", cold.tier_live_bytes.get());
    f.add("tier_disk_bytes", cold.tier_disk_bytes.get());
    f.add("tier_reads", cold.tier_reads.get());
    f.add("tier_reads_per_sec", s.stats.rates.tier_reads.per_second());
    f.add("tier_max_size", s.config.tier_max_size);
    f.add("tier_blocking_reads", cold.tier_blocking_reads.get());
    f.add("tier_write_errors", cold.tier_write_errors.get());
    f.add("tier_last_write_status", status(!s.keyspace.is_tier_failing()));
}

/// Returns the size of the replication backlog.
pub(crate) fn backlog_bytes(s: &Server) -> u64 {
    (s.repl_stream.end_offset() - s.repl_stream.start_offset()).min(s.repl_stream.backlog_size())
}

/// Returns the memory used for replicas: the memory of their connections, plus the part of the replication
/// buffer that exceeds the backlog size.
pub(crate) fn replica_bytes(s: &Server) -> usize {
    let clients =
        s.replication.replicas.iter().filter_map(|(_, replica)| s.clients.get(replica.client_index));
    let beyond = (s.repl_stream.end_offset() - s.repl_stream.start_offset())
        .saturating_sub(s.repl_stream.backlog_size());
    clients.map(Client::memory_bytes).sum::<usize>()
        + if s.replication.replicas.is_empty() { 0 } else { beyond as usize }
}

/// Adds the fields `<name>_ratio` and `<name>_bytes`.
fn ratios(total: u64, part: u64, name: &str, f: &mut Fields) {
    f.add(format!("{name}_ratio"), InfoValue::real(total as f64 / part.max(1) as f64, 2));
    f.add(format!("{name}_bytes"), total as i64 - part as i64);
}

fn status(is_ok: bool) -> InfoValue {
    InfoValue::state(is_ok, "ok", "err")
}

fn percent(part: u64, total: u64) -> f64 {
    part as f64 * 100.0 / total.max(1) as f64
}

fn persistence(s: &Server, f: &mut Fields) {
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
    f.add("last_flush_time", s.stats.last_flush.map_or(0, |time| time.as_secs()));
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
    f.add("aof_rewrite_in_progress", u8::from(rewrite.is_running()));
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

fn stats(s: &Server, f: &mut Fields) {
    let (c, r, k) = (&s.stats.counters, &s.stats.rates, &s.keyspace.stats);
    f.add("total_connections_received", c.connections);
    f.add("total_commands_processed", c.commands + s.unit.commands);
    f.add("instantaneous_ops_per_sec", r.commands.per_second());
    f.add("total_net_input_bytes", c.net_input_bytes);
    f.add("total_net_output_bytes", c.net_output_bytes);
    f.add("total_net_repl_input_bytes", s.replication.stats.input_bytes);
    f.add("total_net_repl_output_bytes", s.replication.stats.output_bytes);
    f.add("instantaneous_input_kbps", kilobytes(r.input_bytes.per_second()));
    f.add("instantaneous_output_kbps", kilobytes(r.output_bytes.per_second()));
    f.add("instantaneous_input_repl_kbps", InfoValue::real(0.0, 2));
    f.add("instantaneous_output_repl_kbps", InfoValue::real(0.0, 2));
    f.add("rejected_connections", c.rejected_connections);
    f.add("sync_full", s.replication.stats.sync_full);
    f.add("sync_partial_ok", s.replication.stats.sync_partial_ok);
    f.add("sync_partial_err", s.replication.stats.sync_partial_err);
    expiry(s, f);
    f.add("evicted_keys", k.evicted);
    for (db, count) in &k.evicted_by_db {
        f.add(format!("evicted_keys_db{db}"), *count);
    }
    f.add("evicted_clients", s.clients.limit_stats.evicted);
    f.add("memory_guard_disconnections", s.memory.guard_stats.disconnections);
    f.add("memory_guard_refusals", s.memory.guard_stats.refusals);
    f.add("evicted_scripts", c.evicted_scripts);
    f.add("interrupted_transactions", c.interrupted_transactions);
    f.add("large_reads", c.large_reads);
    f.add("large_reads_canceled", c.large_reads_canceled);
    let now_ns = s.time.now.mono_ns;
    f.add("total_eviction_exceeded_time", s.memory.eviction.total_exceeded_us(now_ns) / 1000);
    f.add("current_eviction_exceeded_time", s.memory.eviction.current_exceeded_us(now_ns) / 1000);
    f.add("keyspace_hits", k.hits);
    f.add("keyspace_misses", k.misses);
    f.add("pubsub_channels", s.pubsub.len(SubscriptionKind::Channel));
    f.add("pubsub_patterns", s.pubsub.len(SubscriptionKind::Pattern));
    f.add("pubsubshard_channels", s.pubsub.len(SubscriptionKind::Shard));
    f.add("latest_fork_usec", c.latest_fork_us);
    f.add("total_forks", c.forks);
    let defrag = &s.memory.defrag.stats;
    f.add("active_defrag_hits", defrag.hits);
    f.add("active_defrag_misses", defrag.misses);
    f.add("active_defrag_key_hits", defrag.key_hits);
    f.add("active_defrag_key_misses", defrag.key_misses);
    f.add("total_active_defrag_time", s.memory.defrag.total_run_us(now_ns) / 1000);
    f.add("current_active_defrag_time", s.memory.defrag.current_run_us(now_ns) / 1000);
    f.add("migrate_cached_sockets", s.env.migrate_conns.len());
    f.add("slave_expires_tracked_keys", s.replication.local_expires.key_count());
    f.add("tracking_total_keys", s.tracking.key_count());
    f.add("tracking_total_items", s.tracking.item_count());
    f.add("tracking_total_prefixes", s.tracking.prefix_count());
    f.add("unexpected_error_replies", c.unexpected_error_replies);
    f.add("total_error_replies", c.error_replies);
    f.add("dump_payload_sanitizations", c.sanitized_payloads);
    f.add("total_reads_processed", c.reads);
    f.add("total_writes_processed", c.writes);
    let workers = IoThreadStats::sum(&s.stats.io_workers);
    f.add("io_threaded_reads_processed", workers.reads);
    f.add("io_threaded_writes_processed", workers.writes);
    f.add("client_query_buffer_limit_disconnections", s.clients.limit_stats.query_limit_disconnects);
    f.add("client_output_buffer_limit_disconnections", s.clients.limit_stats.output_limit_disconnects);
    f.add("reply_buffer_shrinks", s.clients.limit_stats.buffer_shrinks);
    f.add("reply_buffer_expands", s.clients.limit_stats.buffer_expands);
    event_loop(s, f);
    denials(s, f);
    slow_commands(s, f);
}

fn event_loop(s: &Server, f: &mut Fields) {
    let (c, r) = (&s.stats.counters, &s.stats.rates);
    f.add("eventloop_cycles", c.loop_iterations);
    f.add("eventloop_duration_sum", c.loop_us);
    f.add("eventloop_duration_cmd_sum", c.loop_command_us);
    f.add("instantaneous_eventloop_cycles_per_sec", r.iterations.per_second());
    let per_iteration = r.iteration_us.per_second() / r.iterations.per_second().max(1);
    f.add("instantaneous_eventloop_duration_usec", per_iteration);
    f.add("eventloop_cycles_with_clients_processing", c.loop_iterations_with_commands);
    f.add("total_client_processing_events", c.input_events);
    f.add("avg_pipeline_length_sum", c.pipelines.requests);
    f.add("avg_pipeline_length_cnt", c.pipelines.batches);
    let average = c.pipelines.requests as f64 / c.pipelines.batches.max(1) as f64;
    f.add("avg_pipeline_length", InfoValue::real(average, 2));
}

fn expiry(s: &Server, f: &mut Fields) {
    let (c, k) = (&s.stats.counters, &s.keyspace.stats);
    f.add("expired_keys", k.expired);
    f.add("expired_keys_active", c.expired_active);
    f.add("expired_subkeys", k.expired_fields);
    f.add("expired_subkeys_active", c.expired_fields_active);
    f.add("expired_stale_perc", InfoValue::real(0.0, 2));
    f.add("expired_time_cap_reached_count", k.expire_cap_reached);
    f.add("expire_cycle_cpu_milliseconds", k.expire_us / 1000);
}

fn denials(s: &Server, f: &mut Fields) {
    let c = &s.stats.counters;
    f.add("acl_access_denied_auth", c.denied_auth);
    f.add("acl_access_denied_cmd", c.denied_command);
    f.add("acl_access_denied_key", c.denied_key);
    f.add("acl_access_denied_channel", c.denied_channel);
    f.add("acl_access_denied_db", c.denied_db);
    f.add("acl_access_denied_tls_cert", c.denied_certificate);
}

fn slow_commands(s: &Server, f: &mut Fields) {
    let slow = s.stats.counters.slow_calls;
    f.add("slowlog_commands_count", slow.count);
    f.add("slowlog_commands_time_ms_max", milliseconds(slow.max_us));
    f.add("slowlog_commands_time_ms_sum", milliseconds(slow.total_us));
}

fn milliseconds(us: u64) -> InfoValue {
    InfoValue::real(us as f64 / 1000.0, 2)
}

fn kilobytes(bytes: u64) -> InfoValue {
    InfoValue::real(bytes as f64 / 1024.0, 2)
}

/// Lists the hot keys sampled for the dashboard, and those of the last HOTKEYS session.
fn hot_keys(s: &Server, f: &mut Fields) {
    let session = s.stats.hot_keys.session();
    f.add("hotkeys_tracking", u8::from(s.stats.hot_keys.is_tracking()));
    for (i, (hot, percent)) in s.stats.hot_keys.hottest().iter().enumerate() {
        let key = quote_key(&hot.key);
        f.add(format!("hotkey{i}"), format!("db={},percent={percent:.2},key={key}", hot.db));
    }
    for (i, hot) in session.map(|session| session.by_ns()).unwrap_or_default().iter().enumerate() {
        let (us, key) = (hot.weight / 1000, quote_key(&hot.key));
        f.add(format!("hotkey_by_cpu{i}"), format!("db={},usec={us},key={key}", hot.db));
    }
    for (i, hot) in session.map(|session| session.by_bytes()).unwrap_or_default().iter().enumerate() {
        let (bytes, key) = (hot.weight, quote_key(&hot.key));
        f.add(format!("hotkey_by_net{i}"), format!("db={},bytes={bytes},key={key}", hot.db));
    }
}

/// Lists the keys found by the big-key scan, with their current sizes.
fn big_keys(s: &Server, f: &mut Fields) {
    for (i, big) in s.memory.big_keys.top(&s.keyspace).iter().enumerate() {
        let (kind, key) = (big.kind.name(), quote_key(&big.key));
        let len = big.len.map(|len| format!("len={len},")).unwrap_or_default();
        f.add(format!("bigkey{i}"), format!("db={},bytes={},{len}type={kind},key={key}", big.db, big.bytes));
    }
}

/// Quotes a key and escapes `,` and `=`, so that the key stays one subfield in a line such as
/// `hotkey0:db=0,percent=1.00,key=...`.
fn quote_key(key: &[u8]) -> String {
    let mut out = Vec::new();
    aikv_sys::util::quote::push_quoted(&mut out, key);
    String::from_utf8_lossy(&out).replace(',', "\\x2c").replace('=', "\\x3d")
}

/// Replaces the subfield separators `,` and `=` in a host name. A client can choose any host name, and could
/// otherwise inject subfields.
fn subfield(host: &str) -> String {
    host.replace([',', '='], "_")
}

/// Adds event-loop statistics for developers.
fn debug(s: &Server, f: &mut Fields) {
    let c = &s.stats.counters;
    f.add("eventloop_duration_aof_sum", s.persistence.aof.stats.flush_us);
    f.add("eventloop_duration_cron_sum", c.cron_us);
    f.add("eventloop_duration_max", c.loop_us_max);
    f.add("eventloop_cmd_per_cycle_max", c.loop_commands_max);
}

fn replication(s: &Server, f: &mut Fields) {
    let (stream, end) = (&s.repl_stream, s.repl_stream.end_offset());
    f.add("role", if s.lifecycle.is_replica() || f.conn.is_reader() { "slave" } else { "master" });
    shard_link(s, f);
    primary_link(s, f);
    if s.lifecycle.is_replica() {
        f.add("replica_skipped_writes", stream.skipped_writes());
    }
    // A standalone client would read from a listed follower, whose node port replies with MOVED.
    let followers = if f.conn.is_service() { Vec::new() } else { s.cluster.shard_replicas(&s.config) };
    let count = if f.conn.is_reader() { 0 } else { s.replication.replicas.len() + followers.len() };
    f.add("connected_slaves", count);
    if s.config.requires_replicas() {
        f.add("min_slaves_good_slaves", s.acks().good_replicas());
    }
    if count > 0 {
        replicas(s, followers, f);
    }
    let leader_change = s.cluster.node().and_then(|node| node.leader_change_state());
    f.add(
        "master_failover_state",
        leader_change.unwrap_or(Failover::state_name(s.replication.failover.as_ref())),
    );
    let previous = stream.repl_ids().previous.as_ref();
    f.add("master_replid", &stream.repl_ids().replid);
    f.add("master_replid2", previous.map_or_else(|| "0".repeat(40), |(id, _)| id.clone()));
    f.add("master_repl_offset", end.0);
    f.add("second_repl_offset", previous.map_or(-1, |(_, upto)| upto.0 as i64 + 1));
    let active = stream.backlog_size() > 0;
    let start = stream.start_offset();
    f.add("repl_backlog_active", u8::from(active));
    f.add("repl_backlog_size", s.config.repl_backlog_size);
    f.add("repl_backlog_first_byte_offset", if active { start.0 + 1 } else { 0 });
    f.add("repl_backlog_histlen", if active { end - start } else { 0 });
}

/// Adds the state of the link to the shard's primary, if this server is a node and a replica.
fn shard_link(s: &Server, f: &mut Fields) {
    let Some(node) = s.cluster.node() else { return };
    let (primary, is_up) = if f.conn.is_reader() {
        (s.cluster.primary_for_reader(&s.config, &f.conn), !s.cluster.service().reader.rounds.has_timed_out())
    } else if s.lifecycle.is_replica() {
        let primary = s.cluster.shard_primary(&s.config).unwrap_or_else(unknown_primary);
        (primary, s.cluster.is_shard_link_up(&s.config, &s.lifecycle))
    } else {
        return;
    };
    f.add("master_host", primary.host);
    f.add("master_port", primary.port);
    f.add("master_link_status", InfoValue::state(is_up, "up", "down"));
    // The link goes down within seconds of the leader's last heartbeat.
    f.add("master_last_io_seconds_ago", if is_up { 0 } else { -1 });
    f.add("master_sync_in_progress", u8::from(s.cluster.shard_link_state(&s.lifecycle) == "sync"));
    f.add("slave_repl_offset", s.repl_stream.end_offset().0);
    if !is_up {
        f.add("master_link_down_since_seconds", node.link_down_ms(s.time.now.mono()) / 1000);
    }
    f.add("slave_priority", s.config.replica_priority);
    f.add("slave_read_only", 1);
}

/// Adds the state of the link to the primary, if this server is a standalone replica.
fn primary_link(s: &Server, f: &mut Fields) {
    let (Some(primary), Some(link)) = (&s.config.replicaof, &s.replication.link) else { return };
    let now = s.time.now;
    f.add("master_host", subfield(&primary.host));
    f.add("master_port", primary.port);
    f.add("master_link_status", InfoValue::state(link.is_up(), "up", "down"));
    let idle_s = now.mono().ms_since(link.last_io_at) / 1000;
    f.add("master_last_io_seconds_ago", if link.is_up() { idle_s as i64 } else { -1 });
    f.add("master_sync_in_progress", u8::from(link.is_syncing()));
    let client = link.client.and_then(|id| s.clients.get(s.clients.index_of(id)?));
    let unapplied = link.partial_unit.len() + link.buffered_bytes();
    let read = unapplied + client.map_or(0, |client| client.query_buf.pending_bytes());
    f.add(
        "slave_read_repl_offset",
        s.repl_stream.end_offset().0 + if link.is_up() { read as u64 } else { 0 },
    );
    // Sentinel promotes the replica with the highest offset. A replica that does not have the primary's data
    // therefore reports offset 1, so that Sentinel prefers other replicas.
    let has_data = link.is_up() || (link.resume_from().is_some() && !link.is_syncing());
    f.add("slave_repl_offset", if has_data { s.repl_stream.end_offset().0 } else { 1 });
    f.add("replica_full_sync_buffer_size", link.buffered_bytes());
    f.add("replica_full_sync_buffer_peak", link.peak_buffered_bytes);
    f.add("master_current_sync_attempts", link.history().current_attempts);
    f.add("master_total_sync_attempts", link.history().total_attempts);
    if let LinkState::Receiving(incoming) = link.state() {
        let (total, received) = (incoming.total, incoming.received);
        f.add("master_sync_total_bytes", total);
        f.add("master_sync_read_bytes", received);
        f.add("master_sync_left_bytes", total.saturating_sub(received));
        f.add("master_sync_perc", InfoValue::real(percent(received, total), 2));
        f.add("master_sync_last_io_seconds_ago", idle_s);
    }
    let now_s = now.wall_ms / 1000;
    match link.down_since_s() {
        Some(since_s) => f.add("master_link_down_since_seconds", now_s - since_s),
        None => f.add("master_link_up_since_seconds", now_s - link.history().up_since_s),
    }
    f.add("total_disconnect_time_sec", link.total_down_s(now_s));
    f.add("slave_priority", s.config.replica_priority);
    f.add("slave_read_only", u8::from(!s.is_writable_replica()));
    f.add("replica_announced", u8::from(s.config.replica_announced));
}

/// Adds one line per replica. `lagbytes` and `lagms` are AiKv extensions. For a PSYNC replica, `lagms` is
/// the age of the oldest unacknowledged write. For a Raft follower, `lagms` is the time since its last
/// response, whether or not the follower is behind. Lettuce ignores a line that contains an underscore.
fn replicas(s: &Server, followers: Vec<ShardReplica>, f: &mut Fields) {
    let now = s.time.now.mono();
    for (i, (_, replica)) in s.replication.replicas.iter().enumerate() {
        let acked = replica.acked_offset(&s.repl_stream);
        let is_streaming = replica.is_online();
        let lag_secs = if is_streaming { now.ms_since(replica.last_ack_at) / 1000 } else { 0 };
        // A replica that is waiting for its RDB has no offset, and so no lag.
        let reached = acked.max(replica.start_offset);
        let (lag_bytes, lag_ms) = if reached.0 == 0 {
            (0, 0)
        } else {
            (s.repl_stream.end_offset() - reached, s.replication.replicas.lag_ms(reached, now))
        };
        let parts = [
            field("ip", subfield(replica.host())),
            field("port", replica.port),
            field("state", replica.state_name()),
            field("offset", acked.0),
            field("lag", lag_secs),
            field("lagbytes", lag_bytes),
            field("lagms", lag_ms),
        ];
        f.add(format!("slave{i}"), parts);
    }
    let first_index = s.replication.replicas.len();
    for (i, replica) in followers.into_iter().enumerate() {
        let ShardReplica { host, port, offset, idle_ms, is_online } = replica;
        let parts = [
            field("ip", subfield(&host)),
            field("port", port),
            field("state", if is_online { "online" } else { "send_bulk" }),
            field("offset", offset.0),
            field("lag", idle_ms / 1000),
            field("lagbytes", s.repl_stream.end_offset().0.saturating_sub(offset.0)),
            field("lagms", idle_ms),
        ];
        f.add(format!("slave{}", first_index + i), parts);
    }
}

fn threads(s: &Server, f: &mut Fields) {
    let workers = IoThreadStats::sum(&s.stats.io_workers);
    let main = IoThreadStats {
        clients: s.clients.len() - workers.clients,
        reads: s.stats.counters.reads - workers.reads,
        writes: s.stats.counters.writes - workers.writes,
    };
    for (i, IoThreadStats { clients, reads, writes }) in
        [&main].into_iter().chain(&s.stats.io_workers).enumerate()
    {
        f.add(
            format!("io_thread_{i}"),
            [field("clients", *clients), field("reads", *reads), field("writes", *writes)],
        );
    }
}

fn cpu(_: &Server, f: &mut Fields) {
    let usage = process::cpu_usage();
    let seconds = |us: u64| InfoValue::real(us as f64 / 1e6, 6);
    f.add("used_cpu_sys", seconds(usage.sys_us));
    f.add("used_cpu_user", seconds(usage.user_us));
    f.add("used_cpu_sys_children", seconds(usage.children_sys_us));
    f.add("used_cpu_user_children", seconds(usage.children_user_us));
    f.add("used_cpu_sys_main_thread", seconds(usage.thread_sys_us));
    f.add("used_cpu_user_main_thread", seconds(usage.thread_user_us));
}

/// Lists the modules whose data types are built in.
fn modules(_: &Server, out: &mut Fields) {
    for Module { name, version, .. } in MODULES {
        let more = "api=1,filters=0,usedby=[],using=[],options=[]";
        out.add("module", format!("name={name},ver={version},{more}"));
    }
}

fn search(s: &Server, f: &mut Fields) {
    let sum = |measure: fn(&CatalogEntry) -> u64| s.search.iter().map(measure).sum::<u64>();
    f.add("search_version", "8.8.0");
    f.add("search_number_of_indexes", sum(|_| 1));
    f.add("search_number_of_active_indexes_indexing", sum(|entry| entry.is_building().into()));
    f.add("search_number_of_unavailable_indexes", sum(|entry| (!entry.can_answer()).into()));
    f.add("search_indexing_paused", u8::from(s.search.pause().is_some()));
    f.add("search_total_num_docs_in_indexes", sum(|entry| entry.index().len() as u64));
    f.size("search_used_memory_indexes", sum(|entry| entry.index().memory_bytes() as u64));
    f.add("search_used_memory_vector_index", sum(|entry| entry.index().stats().vector_bytes as u64));
    f.add("search_errors_indexing_failures", sum(|entry| entry.index().failures().count));
    f.add("search_total_queries_processed", s.search.stats.queries);
    f.add("search_total_query_timeouts", s.search.stats.timeouts);
    f.add("search_global_total", s.search.cursors.len());
}

fn indexes(s: &Server, f: &mut Fields) {
    for (i, entry) in s.search.iter().enumerate() {
        let index = entry.index();
        let mut parts = vec![
            field("db", entry.db()),
            field("docs", index.len()),
            field("bytes", index.memory_bytes()),
            field("failures", index.failures().count),
            field("uses", entry.uses()),
            field("indexed", InfoValue::real(entry.scan_fraction(), 3)),
            field("available", u8::from(entry.can_answer())),
        ];
        parts.extend(last_indexing_failure(s, entry).into_iter().flatten());
        parts.push(field("name", quote_key(entry.name())));
        f.add(format!("index{i}"), InfoValue::Parts(parts));
    }
}

/// The reason can quote a value, so a failure is shown only while its key exists, as in FT.INFO.
fn last_indexing_failure(s: &Server, entry: &CatalogEntry) -> Option<[InfoField; 2]> {
    const MAX_BYTES: usize = 200;
    let failures = entry.index().failures();
    let (key, reason) = (failures.last_key.as_deref()?, failures.last_error.as_deref()?);
    s.keyspace.peek(entry.db(), HashedKey::new(key))?;
    let [key, reason] = [key, reason.as_bytes()].map(|text| quote_key(&text[..text.len().min(MAX_BYTES)]));
    Some([field("failed", key), field("reason", reason)])
}

fn commandstats(s: &Server, f: &mut Fields) {
    for command in s.table.commands() {
        let c = s.stats.commands.get(command.id);
        if c.calls == 0 && c.rejected == 0 && c.failed == 0 {
            continue;
        }
        let per_call = if c.calls == 0 { 0.0 } else { c.ns as f64 / 1000.0 / c.calls as f64 };
        let mut parts = vec![
            field("calls", c.calls),
            field("usec", c.ns / 1000),
            field("usec_per_call", InfoValue::real(per_call, 2)),
            field("rejected_calls", c.rejected),
            field("failed_calls", c.failed),
        ];
        if c.slow.count > 0 {
            parts.extend([
                field("slowlog_count", c.slow.count),
                field("slowlog_time_ms_sum", milliseconds(c.slow.total_us)),
                field("slowlog_time_ms_max", milliseconds(c.slow.max_us)),
            ]);
        }
        f.add(format!("cmdstat_{}", command.spec.name), InfoValue::Parts(parts));
    }
}

fn errorstats(s: &Server, f: &mut Fields) {
    for (code, count) in s.stats.errors.iter() {
        let code = String::from_utf8_lossy(code);
        f.add(format!("errorstat_{code}"), [field("count", count)]);
    }
}

fn latencystats(s: &Server, f: &mut Fields) {
    if !s.config.latency_tracking {
        return;
    }
    let percentiles: Vec<f64> = s.config.latency_tracking_info_percentiles.clone();
    for command in s.table.commands() {
        let Some(durations) = &s.stats.commands.get(command.id).durations else { continue };
        let show =
            |p: &f64| field(format!("p{p}"), InfoValue::real(durations.percentile(*p) as f64 / 1000.0, 3));
        let parts = InfoValue::Parts(percentiles.iter().map(show).collect());
        f.add(format!("latency_percentiles_usec_{}", command.spec.name), parts);
    }
}

fn raft(s: &Server, f: &mut Fields) {
    if let Some(cluster) = s.cluster.node() {
        crate::server::commands::cluster::raft::info_fields(cluster, &mut f.info);
    }
}

fn cluster(s: &Server, f: &mut Fields) {
    f.add("cluster_enabled", u8::from(s.cluster.is_enabled() && f.conn.port == PortKind::Node));
    if s.config.cluster_wide_settings && s.cluster.is_sharded(&s.config) {
        f.add("cluster_wide_settings", 1);
    }
    let options = s.cluster.options().replicated().iter();
    let names: Vec<_> = options.map(|(name, _)| String::from_utf8_lossy(name)).collect();
    if !names.is_empty() {
        f.add("replicated_options", names.join(","));
    }
    if s.config.is_ha_mode() && f.conn.port == PortKind::Node {
        s.cluster.service_info_fields(&s.config, &s.clients, &mut f.info);
    }
}

fn keyspace(s: &Server, f: &mut Fields) {
    for db in 0..s.keyspace.databases() {
        let d = s.keyspace.db(db);
        if d.is_empty() {
            continue;
        }
        let parts = [
            field("keys", s.keyspace.visible_len(db)),
            field("expires", d.volatile()),
            field("avg_ttl", s.keyspace.average_ttl_ms(db)),
            field("subexpiry", d.with_volatile_fields()),
        ];
        f.add(format!("db{db}"), parts);
    }
}
