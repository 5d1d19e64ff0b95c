//! The sections about the process and its clients.

use super::Fields;
use crate::server::Server;
use crate::server::process::mode;
use aikv_clients::client::PortKind;
use aikv_clients::client::limits::BufferSizes;
use aikv_clients::client::wait_meter::WaitMeter;
use aikv_clients::client::waiting::WaitCause;
use aikv_db::stats::IoThreadStats;
use aikv_db::value::MODULES;
use aikv_db::value::module_type::Module;
use aikv_metrics::info::{InfoValue, field};
use aikv_sys::process;
use aikv_sys::version::AIKV_VERSION;
use aikv_sys::version::git_commit;
use std::sync::atomic::Ordering;

pub(super) fn server(s: &Server, f: &mut Fields) {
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

pub(super) fn clients(s: &Server, f: &mut Fields) {
    let blocked = s.blocked.stats();
    let waiting = s.blocked.waiting();
    let waiting_count = |cause: WaitCause| waiting.of(cause).count();
    // As in Redis, a replica counts its primary. Lettuce subscribes at the node with the fewest clients.
    let primaries = usize::from(s.cluster.is_sharded(&s.config) && s.lifecycle.is_replica());
    f.add("connected_clients", s.clients.len() - s.replication.replicas.len() + primaries);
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
    let wait = &s.warnings.durability_wait;
    f.add("durability_wait_usec", wait.mean_us());
    f.add("durability_wait_dominates", u8::from(wait.is_dominant()));
    if wait.is_dominant() {
        f.add("durability_wait_options", s.durability_wait_options());
    }
}

/// Adds event-loop statistics for developers.
pub(super) fn debug(s: &Server, f: &mut Fields) {
    let c = &s.stats.counters;
    f.add("eventloop_duration_aof_sum", s.persistence.aof.stats.flush_us);
    f.add("eventloop_duration_cron_sum", c.cron_us);
    f.add("eventloop_duration_max", c.loop_us_max);
    f.add("eventloop_cmd_per_cycle_max", c.loop_commands_max);
}

pub(super) fn threads(s: &Server, f: &mut Fields) {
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

pub(super) fn cpu(_: &Server, f: &mut Fields) {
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
pub(super) fn modules(_: &Server, out: &mut Fields) {
    for Module { name, version, .. } in MODULES {
        let more = "api=1,filters=0,usedby=[],using=[],options=[]";
        out.add("module", format!("name={name},ver={version},{more}"));
    }
}
