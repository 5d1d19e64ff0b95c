//! Tests of the Prometheus output, and of the dashboard's data about keys.

use crate::testing::{TestServer, config_with};
use aikv_config::Config;
use aikv_db::stats::latency::LatencySample;
use aikv_metrics::dashboard::{KeyUsage, UsageRow};
use aikv_metrics::routes::Router;
use aikv_metrics::{EXPORTED_OPTIONS, MetricsSnapshot, exported_fields};
use std::collections::HashSet;

#[test]
fn hot_keys_favor_neither_slow_commands_nor_a_position_in_a_cycle() {
    let mut server = TestServer::new(config_with(&[]));
    let client = server.connect();
    server.metrics_snapshot(true);
    for _ in 0..3000 {
        for (key, slower_than_us) in [("slow", 0), ("fast", -1)] {
            server.config.slowlog_log_slower_than = slower_than_us;
            let now_ns = server.time.now.mono_ns;
            server.end_iteration(now_ns);
            server.request(client, &format!("GET {key}"));
        }
    }
    let shares: Vec<f64> = server.stats.hot_keys.hottest().iter().map(|(_, percent)| *percent).collect();
    assert!(shares.len() == 2 && shares[0] < 62.0, "{shares:?}");
}

#[test]
fn keys_that_were_sampled_once_are_not_hot() {
    let mut server = TestServer::new(config_with(&[]));
    let client = server.connect();
    server.metrics_snapshot(true);
    // The later keys take over counters, whose weights keep growing.
    for i in 0..3000 {
        let now_ns = server.time.now.mono_ns;
        server.end_iteration(now_ns);
        let keys: String = (0..20).map(|j| format!(" {i}:{j}")).collect();
        server.request(client, &format!("EXISTS hot{keys}"));
        assert!(
            server.stats.hot_keys.hottest().iter().all(|(hot, _)| *hot.key == *b"hot"),
            "after {i} rounds"
        );
    }
    assert_eq!(server.stats.hot_keys.hottest().len(), 1);
}

#[test]
fn big_keys_have_the_length_of_their_type() {
    let mut server = TestServer::new(config_with(&[]));
    let client = server.connect();
    server.request(client, "BF.RESERVE filter 0.01 10000");
    for i in 1..=300 {
        server.request(client, "APPEND text 0123456789");
        server.request(client, &format!("XADD events * n {i}"));
        server.request(client, &format!("TS.ADD series {i} {}", f64::from(i).sqrt()));
        server.request(client, &format!("VADD vectors VALUES 2 {i} 1 {i} EF 4"));
    }
    server.scan_big_keys(u64::MAX);
    let info = server.request(client, "INFO bigkeys");
    assert!(info.contains("len=3000,type=string") && info.contains("MBbloom--"), "{info}");
    assert_eq!(["len=300,", "len="].map(|part| info.matches(part).count()), [3, 4], "{info}");
}

pub(super) fn http_get(snapshot: MetricsSnapshot, path: &str) -> String {
    let (mut router, now_ns) = (Router::default(), snapshot.mono_ns);
    router.update(snapshot);
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    let response = router.respond(request.as_bytes(), true, now_ns);
    String::from_utf8(response.expect("the request is complete")).expect("the response is text")
}

#[test]
fn memory_breakdown_shows_the_last_complete_pass() {
    let mut server = TestServer::new(config_with(&[]));
    let client = server.connect();
    server.request(client, "MSET u:1:a v u:2:a v\r\nSET s:a v EX 99\r\nSELECT 3\r\nSET u:1:a v");
    server.scan_big_keys(0);
    assert!(server.metrics_snapshot(true).dashboard.memory.is_none());
    server.scan_big_keys(u64::MAX);
    server.advance_ms(7000);
    server.request(client, "FLUSHALL");
    server.scan_big_keys(0);
    let memory = server.metrics_snapshot(true).dashboard.memory.unwrap();
    assert_eq!(memory.age_s, 7);
    assert!(memory.databases.rows.iter().map(|row| (row.group.db, row.usage.keys)).eq([(0, 3), (3, 1)]));
    let describe = |UsageRow { group, usage }| {
        let percent = 100 * usage.persistent_bytes / usage.bytes;
        format!("db{} {} {} {percent}%", group.db, group.prefix.escape_ascii(), usage.keys)
    };
    let rows: HashSet<String> = memory.prefixes.unwrap().rows.into_iter().map(describe).collect();
    assert_eq!(rows, ["db0 u:*: 2 100%", "db0 s: 1 0%", "db3 u:*: 1 100%"].map(String::from).into());
    server.scan_big_keys(u64::MAX);
    assert!(server.metrics_snapshot(true).dashboard.memory.unwrap().databases.rows.is_empty());
}

#[test]
fn memory_prefixes_shows_the_last_pass_only_to_readers_of_all_keys() {
    let mut server = TestServer::new(Config { metrics_port: 0, ..Config::default() });
    let client = server.connect();
    server.request(client, "SELECT 3\r\nSET u:1:a v\r\nSET u:2:a v EX 99");
    assert!(server.request(client, "MEMORY PREFIXES").contains("only with metrics-port"));
    server.scan_big_keys(u64::MAX);
    server.advance_ms(7000);
    let KeyUsage { bytes, persistent_bytes, .. } =
        server.metrics_snapshot(true).dashboard.memory.unwrap().databases.rows[0].usage;
    let reply = server.request(client, "MEMORY PREFIXES");
    assert_eq!(
        Vec::from_iter(reply.lines().filter(|line| !line.starts_with('$'))).join(" "),
        format!(
            "*6 age-seconds :7 prefixes *1 *10 db :3 prefix u:*: keys :2 bytes :{bytes} persistent-bytes \
             :{persistent_bytes} other *6 keys :0 bytes :0 persistent-bytes :0"
        )
    );
    for (rules, start) in [("%R~*", "*6"), ("~?*", "-NOPERM"), ("%W~*", "-NOPERM"), ("~* db=3", "-NOPERM")] {
        server.request(client, &format!("ACL SETUSER default resetkeys {rules}"));
        assert!(server.request(client, "MEMORY PREFIXES").starts_with(start), "{rules}");
    }
}

#[test]
fn prefixes_are_escaped_and_hidden_like_key_names_and_are_in_no_metric() {
    let mut server = TestServer::new(config_with(&[]));
    let client = server.connect();
    server.request(client, r#"SET "payroll\xff:ann" v"#);
    server.scan_big_keys(u64::MAX);
    assert!(http_get(server.metrics_snapshot(true), "/data").contains(r#""payroll\\xff:""#));
    assert!(!http_get(server.metrics_snapshot(true), "/metrics").contains("payroll"));
    server.request(client, "CONFIG SET requirepass secret");
    let data = http_get(server.metrics_snapshot(true), "/data");
    assert!(data.contains("persistent_bytes") && !data.contains("payroll"), "{data}");
}

#[test]
fn keys_are_shown_only_with_an_open_plaintext_port_or_a_metrics_password() {
    for (port, password, expected) in [("6379", "", true), ("0", "", false), ("0", "secret", true)] {
        let options = [("unixsocket", "socket"), ("port", port), ("metrics-password", password)];
        assert_eq!(TestServer::new(config_with(&options)).metrics_snapshot(true).access.show_keys, expected);
    }
}

#[test]
fn protected_mode_refuses_remote_requests_for_metrics() {
    let mut router = Router::default();
    router.update(TestServer::new(config_with(&[])).metrics_snapshot(true));
    for (is_local, status) in [(true, b"HTTP/1.1 200"), (false, b"HTTP/1.1 403")] {
        let response = router.respond(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n", is_local, 0);
        assert!(response.unwrap().starts_with(status), "{is_local}");
    }
}

#[test]
fn password_of_clients_leaves_remote_requests_only_the_health_checks() {
    let config = config_with(&[("protected-mode", "no"), ("requirepass", "secret")]);
    let mut router = Router::default();
    router.update(TestServer::new(config).metrics_snapshot(true));
    for (path, is_local, status) in [
        ("/metrics", false, "403"),
        ("/data", false, "403"),
        ("/livez", false, "200"),
        ("/data", true, "200"),
    ] {
        let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
        let response = router.respond(request.as_bytes(), is_local, 0).unwrap();
        assert!(response.starts_with(format!("HTTP/1.1 {status}").as_bytes()), "{path} {is_local}");
    }
}

#[test]
fn remote_request_with_a_host_name_gets_metrics_but_no_dashboard_data() {
    let mut router = Router::default();
    router.update(TestServer::new(config_with(&[("protected-mode", "no")])).metrics_snapshot(true));
    for (path, host, status) in [
        ("/data", "site.example", "403"),
        ("/data", "localhost.site.example", "403"),
        ("/data", "localhost:8379", "200"),
        ("/metrics", "aikv", "200"),
        ("/livez", "aikv", "200"),
    ] {
        let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n");
        let response = router.respond(request.as_bytes(), false, 0).unwrap();
        assert!(response.starts_with(format!("HTTP/1.1 {status}").as_bytes()), "{request}");
    }
}

#[test]
fn time_before_a_batch_is_not_charged_to_its_first_command() {
    let mut server = TestServer::new(config_with(&[]));
    let client = server.connect();
    server.begin_iteration();
    server.feed(client, b"SELECT 0\r\nSLOWLOG LEN\r\n");
    server.advance_ms(50);
    server.process_input(client);
    assert_eq!(server.output(client), "+OK\r\n:0\r\n");
}

#[test]
fn indexing_failure_is_shown_while_its_key_exists() {
    let mut server = TestServer::new(config_with(&[]));
    let client = server.connect();
    server.request(client, "FT.CREATE catalog SCHEMA price NUMERIC");
    server.request(client, "HSET item price cheap");
    let info = server.request(client, "INFO indexes");
    assert!(info.contains("failed=\"item\",reason=") && info.contains("cheap"), "{info}");
    server.request(client, "DEL item");
    assert!(!server.request(client, "INFO indexes").contains("cheap"));
}

/// The fields that exist only with an AOF, in a cluster or with a standby.
const OPTIONAL_PREFIXES: [&str; 3] = ["aof_", "cluster_", "connected_standbys"];

/// Renders the metrics of a replica that has run commands. Fails if INFO lacks a field of the table.
fn render_all_metrics() -> String {
    let mut server = TestServer::new(Config::default());
    let client = server.connect();
    server.send(client, "SET k v\r\nFT.CREATE i SCHEMA f TAG\r\nINCR k\r\nREPLICAOF localhost 1");
    let mut snapshot = server.metrics_snapshot(false);
    for field in exported_fields() {
        if snapshot.info.get(field).is_none() {
            assert!(OPTIONAL_PREFIXES.iter().any(|prefix| field.starts_with(prefix)), "{field}");
            snapshot.info.begin_section("Optional");
            snapshot.info.add(field, 1);
        }
    }
    snapshot.raft = Some(Default::default());
    snapshot.latency_spikes = vec![("command", LatencySample { unix_seconds: 1, ms: 1 })];
    http_get(snapshot, "/metrics")
}

#[test]
fn every_metric_has_its_own_help_text_with_a_unit() {
    const UNITS: [(&str, &str); 6] = [
        ("bytes", "bytes"),
        ("seconds", " seconds"),
        ("sec", " second"),
        ("ms", "milliseconds"),
        ("milliseconds", "milliseconds"),
        ("usec", "microseconds"),
    ];
    let text = render_all_metrics();
    let mut seen = HashSet::new();
    for (name, help) in text.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' ')) {
        assert!(help.len() > 20 && help.ends_with('.') && !help.contains('\\'), "{name}: {help}");
        assert!(seen.insert(help), "{name} repeats the help text of another metric");
        for (word, unit) in UNITS {
            assert!(!name.split('_').any(|part| part == word) || help.contains(unit), "{name}: {help}");
        }
    }
    assert_eq!(seen.len(), text.matches("# TYPE ").count());
    assert!(seen.len() > exported_fields().count());
}

#[test]
fn every_exported_option_has_a_metric() {
    let text = render_all_metrics();
    for option in EXPORTED_OPTIONS {
        let name = String::from_utf8_lossy(option).replace('-', "_");
        assert!(text.contains(&format!("# HELP redis_config_{name}")), "{name}");
    }
}

#[test]
fn exempt_memory_includes_one_large_key_among_many_and_not_the_cache() {
    let config = crate::testing::config_with(&[("maxmemory-exempt-databases", "2")]);
    let mut server = crate::testing::TestServer::new(config);
    let client = server.connect();
    let fill = |bytes| format!("EVAL \"for i = 1, 2000 do redis.call('setrange', i, {bytes}, 'x') end\" 0");
    server.request(client, &format!("SELECT 2\r\n{}\r\nSETRANGE queue 9000000 x", fill(1)));
    let exempt_bytes = server.keyspace.counted_bytes();
    server.request(client, &format!("SELECT 0\r\n{}", fill(4000)));
    server.advance_ms(1000);
    server.begin_iteration();
    server.run_cron();
    assert!(server.stats.memory.exempt.abs_diff(exempt_bytes) < 1 << 20);
    server.request(client, "SELECT 2\r\nFLUSHDB");
    assert_eq!(server.keyspace.estimate_exempt_bytes(), 0);
}

#[test]
fn only_info_in_an_exempt_database_reports_noeviction() {
    let options = [("maxmemory-exempt-databases", "0"), ("maxmemory-policy", "allkeys-lru")];
    let mut server = crate::testing::TestServer::new(crate::testing::config_with(&options));
    let client = server.connect();
    for (db, policy) in [(1, "allkeys-lru"), (0, "noeviction")] {
        let info = server.request(client, &format!("SELECT {db}\r\nINFO memory"));
        assert!(
            info.contains(&format!("maxmemory_policy:{policy}\r\nconfigured_eviction_policy:allkeys-lru"))
        );
    }
    assert!(server.request(client, "CONFIG GET maxmemory-policy").contains("allkeys-lru"));
    let for_metrics = crate::server::commands::diagnostics::info::all_sections(&server, false);
    assert_eq!(for_metrics.get("maxmemory_policy").unwrap().to_string(), "allkeys-lru");
}

#[test]
fn info_samples_memory_only_if_the_last_sample_is_old() {
    let mut server = crate::testing::TestServer::new(crate::testing::config_with(&[]));
    let client = server.connect();
    server.request(client, "INFO memory");
    server.stats.memory.rss = 1;
    for is_kept in [true, false] {
        server.advance_ms(60);
        server.begin_iteration();
        assert_eq!(server.request(client, "INFO memory").contains("used_memory_rss:1\r"), is_kept);
    }
}

#[test]
fn values_written_with_a_past_expire_time_count_as_expired() {
    let mut server = TestServer::new(config_with(&[]));
    let client = server.connect();
    server.request(client, "SET a 1\r\nSET a 2 PXAT 1\r\nSET b 1 PXAT 1\r\nINCREX c PXAT 1");
    assert_eq!(server.keyspace.stats.expired, 3);
}
