//! Tests of the warnings, and of the metrics on which alerts rely. The cluster simulation covers the warnings
//! about other nodes.

use super::aof::{TestEnv, query};
use super::metrics::http_get;
use super::routing::node;
use crate::cluster::Cluster;
use crate::testing::{START_MS, TestServer, config_with};
use aikv_clients::client::ConnInfo;
use aikv_db::client_id::ClientIndex;
use aikv_db::propagation::ReplOffset;
use aikv_metrics::routes::Router;
use aikv_sys::clock::MonoMs;
use aikv_sys::file::DiskSpace;
use aikv_tls::CertificateExpiry;
use std::sync::atomic::Ordering;

const HOUR_MS: u64 = 3_600_000;

/// Returns the names of the warnings after `ms`. Runs no other job, so the machine is not measured.
fn warnings_after(server: &mut TestServer, ms: u64) -> String {
    server.advance_ms(ms);
    server.begin_iteration();
    server.update_warnings();
    Vec::from_iter(server.health().warnings.iter().map(|warning| warning.kind.name())).join(" ")
}

fn field(server: &mut TestServer, name: &str) -> String {
    let info = query(server, "INFO default health");
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).expect(name).to_owned()
}

fn metric(server: &mut TestServer, name: &str) -> f64 {
    let page = http_get(server.metrics_snapshot(false), "/metrics");
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).expect(name).parse().unwrap()
}

#[test]
fn overdue_backup_warns_only_after_a_first_one_and_fails_no_check() {
    let server = &mut TestServer::new(config_with(&[]));
    assert_eq!(warnings_after(server, 99 * HOUR_MS), "");
    query(server, "BACKUP RECORD");
    assert_eq!(warnings_after(server, 25 * HOUR_MS), "");
    assert_eq!(warnings_after(server, 2 * HOUR_MS), "backup_overdue");
    let section = "# Health\r\nhealth_status:ok\r\nhealth_ready:1\r\nhealth_warnings:1\r\n\
        health_warning0:backup_overdue the last backup is 27 hours old; check the backup job, or change \
        backup-warning-hours\r\n";
    assert!(query(server, "INFO health").contains(section));
    assert!(http_get(server.metrics_snapshot(false), "/health").ends_with("\r\nready\n"));
    for (hours, expected) in [(0, ""), (170, ""), (27, "backup_overdue")] {
        query(server, &format!("CONFIG SET backup-warning-hours {hours}"));
        assert_eq!(warnings_after(server, 0), expected);
    }
    query(server, "BACKUP RECORD");
    assert_eq!(warnings_after(server, 0), "");
}

#[test]
fn disk_space_is_known_before_the_first_periodic_job() {
    let server = &mut TestEnv::new(&[]).server;
    assert_eq!(server.cron.runs, 0);
    assert_ne!(field(server, "data_dir_total_bytes"), "0");
}

#[test]
fn disk_and_resident_memory_warn_near_their_limits() {
    let server = &mut TestServer::new(config_with(&[]));
    for (percent, expected) in [(89, ""), (91, "disk_filling memory_near_limit"), (89, "")] {
        let space = DiskSpace { available_bytes: (100 - percent) << 20, total_bytes: 100 << 20 };
        server.resources.set_disk_space(space);
        server.stats.memory.rss = server.resources.memory_limit_bytes() / 100 * percent;
        assert_eq!(warnings_after(server, 0), expected);
    }
    server.config.cluster_enabled = true;
    assert_eq!(warnings_after(server, 0), "disk_filling", "a node cannot use its reserve");
}

#[test]
fn maxmemory_warns_of_a_growing_queue_but_not_of_a_full_cache() {
    for (policy, exempt) in [("volatile-lru", "2"), ("allkeys-lru", "1")] {
        let options = [("maxmemory-policy", policy), ("maxmemory-exempt-databases", exempt)];
        let server = &mut TestServer::new(config_with(&options));
        let (client, max_bytes) = (server.connect(), server.keyspace.counted_bytes() + (20 << 20));
        server.run(client, &format!("CONFIG SET maxmemory {max_bytes}"));
        for key in 0..400 {
            server.run(client, &format!("SETRANGE {key} 60000 x\r\nEXPIRE {key} 999"));
        }
        assert!(server.keyspace.stats.evicted > 0);
        assert_eq!(warnings_after(server, 0), "", "{policy}");
        for job in 0..server.keyspace.db(0).len() * 95 / 100 {
            server.run(client, &format!("SELECT 1\r\nSETRANGE {job} 60000 x"));
        }
        assert_eq!(warnings_after(server, 0), "", "one sample proves nothing");
        assert_eq!(warnings_after(server, 60_000), "maxmemory_near_limit", "{policy}");
        server.run(client, "FLUSHDB SYNC");
        assert_eq!(warnings_after(server, 0), "", "{policy}");
    }
}

#[test]
fn refused_write_warns_for_a_minute_and_its_series_starts_at_zero() {
    let server = &mut TestServer::new(config_with(&[]));
    for (option, code, ready) in [("maxmemory", "OOM", "1"), ("min-replicas-to-write", "NOREPLICAS", "0")] {
        let series = format!("redis_errors_total{{err=\"{code}\"}}");
        assert_eq!(metric(server, &series), 0.0);
        query(server, &format!("CONFIG SET {option} 1\r\nSET a 1"));
        assert_eq!([field(server, "health_status"), field(server, "health_ready")], ["fail", ready]);
        assert!(field(server, "health_reason").contains(option));
        query(server, &format!("CONFIG SET {option} 0"));
        assert_eq!(metric(server, &series), 1.0);
        let found = [0, 59_000, 1000].map(|ms| warnings_after(server, ms));
        assert_eq!(found, ["writes_refused", "writes_refused", ""]);
    }
}

#[test]
fn clients_warn_near_maxclients() {
    let server = &mut TestServer::new(config_with(&[("maxclients", "10")]));
    for count in 1..=9 {
        server.connect();
        assert_eq!(warnings_after(server, 0), if count > 8 { "clients_near_limit" } else { "" });
    }
    server.config.maxclients = 20;
    assert_eq!(warnings_after(server, 0), "");
}

#[test]
fn long_pause_and_import_mode_warn_until_they_end() {
    let server = &mut TestServer::new(config_with(&[]));
    for (request, expected) in [
        ("CLIENT PAUSE 30001 WRITE", "clients_paused"),
        ("CLIENT PAUSE 1 WRITE", "clients_paused"),
        ("CLIENT UNPAUSE\r\nCLIENT PAUSE 30000 WRITE", ""),
        ("CONFIG SET import-mode yes", "import_mode"),
        ("CONFIG SET import-mode no", ""),
    ] {
        query(server, request);
        assert_eq!(warnings_after(server, 1000), expected, "{request}");
        let gauge = metric(server, "aikv_warnings{kind=\"clients_paused\"}");
        assert_eq!(gauge, f64::from(expected == "clients_paused"));
    }
}

#[test]
fn import_mode_ends_only_after_our_own_tool_has_gone() {
    for (name, stays) in [("aikv-import", false), ("other-tool", true)] {
        let server = &mut TestServer::new(config_with(&[]));
        let is_importing_after = |server: &mut TestServer, ms| {
            warnings_after(server, ms);
            server.end_abandoned_import();
            server.config.import_mode
        };
        let tool = server.connect();
        server.request(tool, &format!("CLIENT SETNAME {name}"));
        server.request(tool, "CONFIG SET import-mode yes");
        server.request(tool, "CLIENT IMPORT-SOURCE ON");
        assert!(is_importing_after(server, HOUR_MS));
        server.on_connection_closed(tool);
        assert!(is_importing_after(server, 9000));
        assert_eq!(is_importing_after(server, 1000), stays);
        query(server, "CONFIG SET import-mode yes");
        assert!(is_importing_after(server, HOUR_MS));
    }
}

#[test]
fn largest_flush_of_the_last_hour_is_reported() {
    let server = &mut TestServer::new(config_with(&[]));
    for (request, later_ms, expected) in [
        ("SELECT 2\r\nMSET a 1 b 1 c 1\r\nFLUSHDB ASYNC", HOUR_MS / 2, ["2", "3"]),
        ("SELECT 0\r\nMSET a 1 b 1\r\nFLUSHALL ASYNC", 0, ["2", "3"]),
        ("SET a 1\r\nFLUSHDB ASYNC\r\nFLUSHDB ASYNC", HOUR_MS / 2 + 1000, ["-1", "2"]),
    ] {
        query(server, request);
        warnings_after(server, later_ms);
        assert_eq!(["recent_flush_db", "recent_flush_keys"].map(|name| field(server, name)), expected);
    }
    warnings_after(server, HOUR_MS / 2);
    assert!(!query(server, "INFO persistence").contains("recent_flush"));
}

/// Attaches a standby, and makes one write.
fn attach_standby(server: &mut TestServer) -> ClientIndex {
    server.repl_stream.set_backlog_size(16384);
    let (standby, id) = (server.connect(), field(server, "master_replid"));
    server.request(standby, "REPLCONF standby 0");
    server.send(standby, &format!("PSYNC {id} 1"));
    query(server, "SET key value");
    standby
}

#[test]
fn replica_is_missing_while_it_is_absent_silent_or_behind() {
    let server = &mut TestServer::new(config_with(&[("expected-replicas", "1")]));
    assert_eq!([0, 60_000, 1000].map(|ms| warnings_after(server, ms)), ["", "", "replica_missing"]);
    let standby = attach_standby(server);
    let acknowledge = |server: &mut TestServer, offset: ReplOffset| {
        server.feed_replicas();
        server.send(standby, &format!("REPLCONF ACK {}", offset.0));
        warnings_after(server, 1000)
    };
    assert_eq!(acknowledge(server, ReplOffset(0)), "replica_missing");
    let old_end = server.repl_stream.end_offset();
    assert_eq!(acknowledge(server, old_end), "");
    query(server, "SET key other");
    server.with_primary(|primary| primary.replicas_cron());
    assert_eq!(warnings_after(server, 61_000), "replica_missing");
    assert_eq!(acknowledge(server, old_end), "replica_missing");
    let end = server.repl_stream.end_offset();
    assert_eq!(acknowledge(server, end), "");
    query(server, "CONFIG SET expected-replicas 2");
    assert_eq!(warnings_after(server, 61_000), "replica_missing");
}

#[test]
fn backlog_is_short_while_five_minutes_of_writes_exceed_it() {
    let server = &mut TestServer::new(config_with(&[("repl-backlog-size", "16384")]));
    attach_standby(server);
    let warnings = [0, 299_000, 2000, 299_000].map(|ms| {
        let before = warnings_after(server, ms);
        query(server, &format!("SET key {}", "x".repeat(if ms == 0 { 20_000 } else { 5000 })));
        before
    });
    assert_eq!(warnings, ["", "backlog_short", "", ""]);
}

#[test]
fn source_neither_lists_nor_promotes_a_standby() {
    let server = &mut TestServer::new(config_with(&[]));
    attach_standby(server);
    assert_eq!(["connected_slaves", "connected_standbys"].map(|name| field(server, name)), ["0", "1"]);
    assert!(query(server, "ROLE").ends_with("*0\r\n"));
    assert!(query(server, "FAILOVER").contains("requires connected replicas"));
}

#[test]
fn dashboard_names_the_host_of_a_leak_to_those_who_may_see_clients() {
    let server = &mut TestServer::new(config_with(&[("maxclients", "10"), ("requirepass", "secret")]));
    for port in 0..9 {
        let addr = format!("10.0.0.{}:{port}", if port < 2 { 1 } else { 66 });
        server.accept(ConnInfo { addr, ..ConnInfo::default() }).unwrap();
    }
    assert_eq!(warnings_after(server, 0), "clients_near_limit");
    assert!(server.metrics_snapshot(true).dashboard.hosts.is_empty());
    server.config.set(&[(&b"metrics-password"[..], &b"other"[..])]).unwrap();
    let hosts = server.metrics_snapshot(true).dashboard.hosts;
    let counts = Vec::from_iter(hosts.iter().map(|row| (&*row.host, row.connections)));
    assert_eq!(counts, [("10.0.0.66", 7), ("10.0.0.1", 2)]);
}

#[test]
fn certificate_warns_until_it_is_renewed() {
    let server = &mut TestServer::new(config_with(&[]));
    for (days, expected) in [(15, ""), (13, "certificate_expiring"), (-1, "certificate_expiring"), (90, "")] {
        let not_after_s = START_MS / 1000 + days * 86_400;
        server.env.tls_expiries = vec![CertificateExpiry { usage: "server", not_after_s }];
        assert_eq!(warnings_after(server, 0), expected);
    }
}

#[test]
fn failed_dial_of_the_relay_warns_for_a_minute() {
    let server = &mut node();
    let now = MonoMs::from_ms(server.time.clock.boot_time_us() / 1000);
    server.cluster.service().relay_status().report_dial_failure(now, "refused".to_owned());
    assert_eq!(warnings_after(server, 0), "relay_failing");
    assert_eq!(warnings_after(server, 60_000), "");
}

#[test]
fn slow_fsync_shows_while_it_holds_a_reply_and_afterward() {
    let mut env = TestEnv::new(&[("appendfsync", "always")]);
    let (client, (release, gate)) = (env.client(), std::sync::mpsc::channel::<()>());
    env.drain_background();
    env.server.background.submit_io(Box::new(move || gate.recv().map_err(std::io::Error::other)), 0);
    env.send(client, &["SET a 1"]);
    assert_eq!(warnings_after(&mut env.server, 3000), "slow_fsync");
    assert_eq!(metric(&mut env.server, "aikv_current_fsync_seconds"), 3.0);
    assert_eq!(metric(&mut env.server, "aikv_held_replies"), 1.0);
    release.send(()).unwrap();
    env.server.background.wait_idle();
    // A slow command delays the reply further, which is not the fault of the disk.
    env.server.advance_ms(5000);
    env.drain_background();
    assert_eq!([0, 60_000].map(|ms| warnings_after(&mut env.server, ms)), ["slow_fsync", ""]);
    for (name, value) in [
        ("aikv_current_fsync_seconds", 0.0),
        ("aikv_fsync_seconds_sum", 3.0),
        ("aikv_fsync_seconds_bucket{le=\"4.194304\"}", metric(&mut env.server, "aikv_fsync_seconds_count")),
        ("aikv_held_replies", 0.0),
        ("aikv_waits_total{cause=\"durability\"}", 1.0),
        ("aikv_wait_seconds_total{cause=\"durability\"}", 8.0),
    ] {
        assert_eq!(metric(&mut env.server, name), value, "{name}");
    }
}

#[test]
fn wait_for_a_slow_disk_is_reported_with_its_options_but_is_no_warning() {
    let mut env = TestEnv::new(&[("appendfsync", "always")]);
    let (client, (release, gate)) = (env.client(), std::sync::mpsc::channel::<()>());
    env.drain_background();
    warnings_after(&mut env.server, 0);
    env.server.background.submit_io(Box::new(move || gate.recv().map_err(std::io::Error::other)), 0);
    env.send(client, &["SET a 1"]);
    env.server.advance_ms(100);
    env.server.begin_iteration();
    release.send(()).unwrap();
    env.drain_background();
    let server = &mut env.server;
    assert_eq!(warnings_after(server, 0), "");
    assert_eq!(field(server, "durability_wait_usec"), "100000");
    assert_eq!(field(server, "durability_wait_options"), "cache-databases,appendfsync");
    let gauges = ["aikv_durability_wait_seconds", "aikv_durability_wait_dominates"];
    assert_eq!(gauges.map(|name| metric(server, name)), [0.1, 1.0]);
    for _ in 0..10 {
        warnings_after(server, 1000);
    }
    assert_eq!(gauges.map(|name| metric(server, name)), [0.0, 0.0]);
    assert!(!query(server, "INFO clients").contains("durability_wait_options"));
}

#[test]
fn sharded_cluster_is_not_advised_to_use_cache_databases() {
    assert_eq!(node().durability_wait_options(), "cluster-write-acks");
}

#[test]
fn request_that_is_postponed_again_counts_as_one_wait() {
    let server = &mut TestServer::new(config_with(&[]));
    let client = server.connect();
    server.run(client, "CLIENT PAUSE 9000 WRITE\r\nSET a 1");
    for requests in ["CLIENT UNPAUSE\r\nCLIENT PAUSE 9000 WRITE", "CLIENT UNPAUSE", "PING"] {
        server.advance_ms(500);
        query(server, requests);
        server.send_raw(client, b"");
    }
    assert!(field(server, "total_waits_by_cause").starts_with("pause=1,loading=0,"));
    assert!(field(server, "total_wait_usec_by_cause").starts_with("pause=1000000,loading=0,"));
    query(server, "CONFIG RESETSTAT");
    assert!(field(server, "total_wait_usec_by_cause").starts_with("pause=0,"));
}

#[test]
fn redis_up_is_zero_during_a_long_stall() {
    let snapshot = TestServer::new(config_with(&[])).metrics_snapshot(false);
    let (mut router, start_ns) = (Router::default(), snapshot.mono_ns);
    router.update(snapshot);
    for (seconds, line) in [(14, "\nredis_up 1\n"), (16, "\nredis_up 0\n")] {
        let page = router.respond(b"GET /metrics HTTP/1.1\r\n\r\n", true, start_ns + seconds * 1_000_000_000);
        assert!(String::from_utf8(page.unwrap()).unwrap().contains(line));
    }
}

#[test]
fn start_time_does_not_drift_with_the_clock() {
    let server = &mut TestServer::new(config_with(&[]));
    server.advance_ms(1500);
    assert_eq!(metric(server, "redis_start_time_seconds"), (START_MS / 1000) as f64);
}

#[test]
fn former_leader_without_a_successor_reports_its_link_as_down() {
    let server = &mut node();
    server.force_replica();
    server.cluster.expect_node().raft_status.is_stale.store(true, Ordering::Relaxed);
    server.lifecycle.set_replica(true);
    server.refresh_derived_state();
    server.with_cluster(Cluster::cluster_health_cron);
    server.advance_ms(7000);
    let names = ["master_link_status", "master_last_io_seconds_ago", "master_link_down_since_seconds"];
    assert_eq!(names.map(|name| field(server, name)), ["down", "-1", "7"]);
}

#[test]
fn backup_counts_as_a_save_only_in_info_on_a_node_and_not_during_a_bgsave() {
    for (mut server, expected_s) in [(node(), START_MS / 1000), (TestServer::new(config_with(&[])), 0)] {
        query(&mut server, "BACKUP RECORD");
        for (is_scheduled, time_s) in [(true, 0), (false, expected_s)] {
            server.persistence.rdb.scheduled = is_scheduled;
            server.report_node_saves();
            assert_eq!(field(&mut server, "rdb_last_save_time"), time_s.to_string());
        }
        assert_eq!(query(&mut server, "LASTSAVE"), ":0\r\n");
    }
}

#[test]
fn server_time_minus_uptime_is_constant() {
    let server = &mut TestServer::new(config_with(&[]));
    server.time.clock.jump_wall_ms(500);
    for _ in 0..4 {
        server.advance_ms(300);
        let [now_us, up_s] =
            ["server_time_usec", "uptime_in_seconds"].map(|name| field(server, name).parse::<i64>().unwrap());
        assert_eq!(now_us / 1_000_000 - up_s, START_MS / 1000);
    }
}
