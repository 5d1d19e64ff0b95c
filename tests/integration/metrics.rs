//! Tests of the metrics port: Prometheus metric names, the health check, access control, malformed requests,
//! the dashboard in a real browser, and hot and big key reporting.

use aikv_testkit::browser;

use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, ServerProcess, TEST_TIMEOUT, http_get, serial_guard, wait_until};
use browser::Browser;
use serde_json::Value;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A server with a metrics port.
pub struct MetricsServer {
    pub server: ServerProcess,
    port: u16,
    dir: TempDir,
}

impl MetricsServer {
    pub fn start(args: &[&str]) -> MetricsServer {
        let (dir, port) = (TempDir::new().expect("a directory"), free_port());
        let server = MetricsServer::serve(&dir, port, args);
        let fixture = MetricsServer { server, port, dir };
        fixture.wait_for("/health", "200 OK");
        fixture
    }

    fn serve(dir: &TempDir, port: u16, args: &[&str]) -> ServerProcess {
        let port = port.to_string();
        let mut all = vec!["--metrics-port", port.as_str()];
        all.extend_from_slice(args);
        ServerProcess::aikv(dir.path(), &all)
    }

    /// Sends raw bytes and returns the complete response.
    pub fn send_raw(&self, bytes: &[u8]) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).expect("the port is open");
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("set the read timeout");
        let _closed = stream.write_all(bytes);
        let mut response = Vec::new();
        let _closed = stream.read_to_end(&mut response);
        String::from_utf8_lossy(&response).into_owned()
    }

    pub fn get(&self, path: &str) -> String {
        self.send_raw(format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{}\r\n\r\n", self.port).as_bytes())
    }

    /// Polls `path` until the response contains `text`. The metrics snapshot can be up to a second old.
    pub fn wait_for(&self, path: &str, text: &str) -> String {
        let start = Instant::now();
        loop {
            let page = self.get(path);
            if page.contains(text) {
                return page;
            }
            assert!(start.elapsed() < TEST_TIMEOUT, "{path} has no {text}:\n{page}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Metrics used by the dashboards and alerts of redis_exporter, and other commonly used ones.
const REQUIRED_METRICS: &[&str] = &[
    "redis_blocked_clients",
    "redis_commands_duration_seconds_total",
    "redis_commands_total",
    "redis_config_maxclients",
    "redis_connected_clients",
    "redis_connected_slaves",
    "redis_db_keys",
    "redis_db_keys_expiring",
    "redis_evicted_keys_total",
    "redis_expired_keys_total",
    "redis_exporter_last_scrape_error",
    "redis_instance_info",
    "redis_keyspace_hits_total",
    "redis_keyspace_misses_total",
    "redis_master_last_io_seconds_ago",
    "redis_master_link_up",
    "redis_mem_fragmentation_ratio",
    "redis_memory_max_bytes",
    "redis_memory_used_bytes",
    "redis_memory_used_rss_bytes",
    "redis_net_input_bytes_total",
    "redis_net_output_bytes_total",
    "redis_rdb_last_save_timestamp_seconds",
    "redis_rejected_connections_total",
    "redis_start_time_seconds",
    "redis_total_system_memory_bytes",
    "redis_up",
    "redis_uptime_in_seconds",
    "redis_commands_latencies_usec_bucket",
    "redis_latency_percentiles_usec",
    "aikv_longest_iteration_seconds",
    "aikv_fsync_seconds_bucket",
    "aikv_held_clients",
    "aikv_last_backup_timestamp_seconds",
    "aikv_process_memory_limit_bytes",
    "aikv_memory_uncovered_bytes",
    "aikv_data_dir_free_bytes",
];

#[test]
fn exposition_has_metrics_required_by_dashboards() {
    // Only a replica exports all of the metrics. Its primary does not have to exist.
    let fixture = MetricsServer::start(&[]);
    let mut client = fixture.server.connect();
    client.line("SET a 1");
    client.line("GET a");
    client.line("REPLICAOF 127.0.0.1 1");
    let text = fixture.wait_for("/metrics", "redis_master_link_up{");
    for name in REQUIRED_METRICS {
        let has = |line: &str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{']));
        assert!(text.lines().any(has), "{name} is missing");
    }
    assert!(text.contains("redis_commands_total{cmd=\"set\"} 1\n"), "{text}");
    assert!(text.contains("redis_db_keys{db=\"db0\"} 1\n"));
    assert_well_formed(text.split_once("\r\n\r\n").expect("a head").1);
}

/// Asserts that every line is a comment or `name{labels} number`, that the samples of a family follow its
/// TYPE line, and that no sample is repeated.
fn assert_well_formed(text: &str) {
    let (mut family, mut seen) = (String::new(), std::collections::HashSet::new());
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            family = rest.split(' ').next().expect("a name").to_owned();
            assert!(seen.insert(format!("# {family}")), "{family} is declared twice");
        } else if !line.starts_with("# HELP ") {
            let (sample, value) = line.rsplit_once(' ').expect("a value");
            assert!(value.parse::<f64>().is_ok(), "{line}");
            assert!(sample.starts_with(&family) && seen.insert(sample.to_owned()), "{line} in {family}");
        }
    }
}

#[test]
fn readiness_fails_while_requests_fail_but_liveness_does_not() {
    let fixture = MetricsServer::start(&["--enable-debug-command", "yes"]);
    let mut client = fixture.server.connect();
    let cases = [
        ("REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE", "the link to the primary is down"),
        ("CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0", "fewer replicas"),
        ("DEBUG SLEEP 100", "", "the server has been busy"),
    ];
    for (cause, remedy, reason) in cases {
        let mut other = fixture.server.connect();
        other.send_raw(format!("{cause}\r\n").as_bytes());
        assert!(fixture.wait_for("/readyz", reason).starts_with("HTTP/1.1 503 "));
        assert!(fixture.get("/health").contains(reason) && fixture.get("/data").contains(reason));
        assert!(fixture.get("/metrics").contains("\naikv_ready 0\n"));
        assert!(fixture.get("/livez").ends_with("\r\nalive\n"));
        if !remedy.is_empty() {
            client.line(remedy);
        }
    }
}

#[test]
fn full_server_stays_ready_but_is_not_healthy() {
    let fixture = MetricsServer::start(&[]);
    fixture.server.connect().line("CONFIG SET maxmemory 1");
    assert!(fixture.wait_for("/health", "used memory exceeds maxmemory").starts_with("HTTP/1.1 503 "));
    assert!(fixture.get("/metrics").contains("\naikv_ready 0\n"));
    assert!(fixture.get("/readyz").starts_with("HTTP/1.1 200 "));
}

#[test]
fn warning_is_listed_and_logged_once_without_a_metrics_port() {
    let dir = TempDir::new().expect("a directory");
    let server = ServerProcess::aikv(dir.path(), &[]);
    let mut client = server.connect();
    for (option, name) in [("maxclients", "clients_near_limit"), ("maxmemory", "maxmemory_near_limit")] {
        client.line(&format!("CONFIG SET {option} 1"));
        wait_until("the log line", || server.log().contains(&format!("Warning {name}: ")));
        assert!(client.line("INFO health").text().contains(name));
    }
    assert_eq!(server.log().matches("clients_near_limit").count(), 1);
}

#[test]
fn malformed_and_idle_requests_do_not_block_others() {
    let _serial = serial_guard();
    let fixture = MetricsServer::start(&[]);
    // Open more idle connections than the limit allows.
    let idle: Vec<_> = (0..100).map(|_| TcpStream::connect(("127.0.0.1", fixture.port))).collect();
    let start = Instant::now();
    assert!(fixture.get("/health").ends_with("ready\n"));
    let cases: [(&[u8], &str); 9] = [
        (b"PING\r\n", "400 Bad Request"),
        (b"*1\r\n$4\r\nPING\r\n", "400 Bad Request"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", "400 Bad Request"),
        (b"GET / HTTP/1.1 x\r\n\r\n", "400 Bad Request"),
        (b"GET \xff\xfe HTTP/1.1\r\n\r\n", "400 Bad Request"),
        (b"POST /metrics HTTP/1.1\r\nContent-Length: 5\r\n\r\nhello", "405 Method Not Allowed"),
        (b"GET /../etc/passwd HTTP/1.1\r\n\r\n", "404 Not Found"),
        (b"HEAD / HTTP/1.0\n\n", "200 OK"),
        (b"GET /data?since=99999999999999999999999&&=x HTTP/1.1\r\nHost: localhost\r\n\r\n", "200 OK"),
    ];
    for (request, response) in cases {
        let got = fixture.send_raw(request);
        let shown = String::from_utf8_lossy(request).into_owned();
        assert!(got.starts_with(&format!("HTTP/1.1 {response}\r\n")), "{shown}: {got:.200}");
    }
    let long = [b"GET / HTTP/1.1\r\nX: ".to_vec(), vec![b'x'; 100_000]].concat();
    assert!(fixture.send_raw(&long).starts_with("HTTP/1.1 431 "));
    assert!(start.elapsed() < Duration::from_secs(9), "idle connections delayed other requests");
    assert!(fixture.get("/").contains("<title>AiKv</title>"));
    assert_eq!(fixture.server.connect().line("PING"), Reply::Text("PONG".to_owned()));
    drop(idle);
}

#[test]
fn password_and_host_check_restrict_access() {
    let assert_rejects_foreign_host = |fixture: &MetricsServer| {
        let named = format!("GET /data HTTP/1.1\r\nHost: evil.example:{}\r\n\r\n", fixture.port);
        assert!(
            fixture.send_raw(named.as_bytes()).starts_with("HTTP/1.1 403 "),
            "/data is open to DNS rebinding"
        );
    };
    assert_rejects_foreign_host(&MetricsServer::start(&["--protected-mode", "no"]));
    let fixture = MetricsServer::start(&[]);
    assert_rejects_foreign_host(&fixture);
    assert!(fixture.get("/data").starts_with("HTTP/1.1 200 "));
    fixture.server.connect().line("CONFIG SET metrics-password open:sesame");
    fixture.wait_for("/metrics", "401 Unauthorized");
    assert!(fixture.get("/health").ends_with("ready\n"), "/health needs no password");
    // The credentials are in Base64. The first is `prometheus:open:sesame`.
    let with = |code: &str| {
        fixture.send_raw(format!("GET /metrics HTTP/1.1\r\nAuthorization: Basic {code}\r\n\r\n").as_bytes())
    };
    assert!(with("cHJvbWV0aGV1czpvcGVuOnNlc2FtZQ==").starts_with("HTTP/1.1 200 "));
    // These are `u:`, `u:sesame`, `u:open:sesam` and `u:open:sesame!`.
    for near_miss in ["dTo=", "dTpzZXNhbWU=", "dTpvcGVuOnNlc2Ft", "dTpvcGVuOnNlc2FtZSE="] {
        assert!(with(near_miss).starts_with("HTTP/1.1 401 "), "{near_miss}");
    }
}

#[test]
fn requirepass_hides_keys_unless_metrics_password_is_set() {
    let fixture = MetricsServer::start(&["--slowlog-log-slower-than", "0"]);
    let mut client = fixture.server.connect();
    client.line("SET secret-key hidden-value");
    fixture.wait_for("/data", "hidden-value");
    client.line("CONFIG SET requirepass x");
    let page = fixture.wait_for("/data", "\"show_keys\":false");
    assert!(page.contains("\"SET\"") && !page.contains("secret-key") && !page.contains("hidden-value"));
    client.line("CONFIG SET metrics-password y");
    fixture.wait_for("/data", "401 Unauthorized");
}

#[test]
fn health_reports_stalled_main_thread() {
    let _serial = serial_guard();
    let fixture = MetricsServer::start(&["--enable-debug-command", "yes"]);
    let mut client = fixture.server.connect();
    client.send(&[b"DEBUG", b"SLEEP", b"6"]).expect("send the command");
    fixture.wait_for("/health", "not ready: the server has been busy for");
    client.read();
    fixture.wait_for("/health", "200 OK");
}

#[test]
#[ignore = "needs chromium"]
fn dashboard_renders_and_recovers_after_restart() {
    let _serial = serial_guard();
    let mut fixture = MetricsServer::start(&["--enable-debug-command", "yes"]);
    let mut client = fixture.server.connect();
    client.line("CONFIG SET slowlog-log-slower-than 0");
    client.line("SET <b>busy</b> 1");
    client.line(&format!("CLIENT SETNAME <img/src=x>{}", "long".repeat(12)));
    let profile = TempDir::new().expect("a directory");
    let mut page = Browser::open(&format!("http://127.0.0.1:{}/", fixture.port), profile.path());
    page.wait_for("document.getElementById('state').textContent.startsWith('ready')");
    page.wait_for("document.querySelectorAll('.plot path').length >= 15");
    // An open dashboard enables hot key sampling. Key names must be rendered as text, not as HTML.
    let start = Instant::now();
    let found = "document.getElementById('tables').innerText.includes('<b>busy</b>') \
                 && !document.querySelector('td b')";
    while page.evaluate(found) != "true" {
        for _ in 0..500 {
            client.line("GET <b>busy</b>");
        }
        assert!(start.elapsed() < TEST_TIMEOUT, "the hot key is not shown");
    }
    page.wait_for("document.getElementById('clients').innerText.includes('<img/src=x>')");
    client.call(&[b"EVAL", b"return {err = 'PLANTED text'}", b"0"]);
    page.wait_for("document.getElementById('errors').innerText.includes('PLANTED')");
    page.wait_for("rows.some(row => row.errors > 0) && !document.querySelector('main img')");
    page.wait_for("document.getElementById('persistence').innerText.includes('Last save')");
    page.wait_for(
        "/of the limit.*largest part.* free of /.test(document.getElementById('resources').textContent)",
    );
    client.line("FT.CREATE catalog PREFIX 1 item: SCHEMA price NUMERIC");
    page.wait_for("document.getElementById('indexes').innerText.includes('catalog')");
    for line in ["HSET item:ä price cheap", "BF.RESERVE filter 0.01 10000", "BACKUP RECORD"] {
        client.line(line);
    }
    for pattern in ["last in item:ä: .*cheap", "Bloom filter", r"Last backup\d+ s ago"] {
        page.wait_for(&format!("/{pattern}/.test(document.getElementById('tables').textContent)"));
    }
    page.wait_for("/^\\d\\d:\\d\\d/.test(document.querySelector('.plot time').textContent)");
    page.assert_fits_phone();
    fixture.server.kill();
    page.wait_for("document.getElementById('state').textContent.startsWith('disconnected')");
    fixture.server = MetricsServer::serve(&fixture.dir, fixture.port, &[]);
    page.wait_for("document.getElementById('state').textContent.startsWith('ready')");
    page.wait_for("rows.length > 3 && rows[rows.length - 1].timestamp_ms > Date.now() - 4000");
}

#[test]
#[ignore = "needs chromium"]
fn dashboard_keeps_names_and_selections_and_shows_a_flush_and_an_outage() {
    let _serial = serial_guard();
    let options = ["--appendonly", "yes", "--appendfsync", "always", "--value-compression", "yes"];
    let mut fixture = MetricsServer::start(&options);
    let (mut client, profile) = (fixture.server.connect(), TempDir::new().expect("a directory"));
    let mut page = Browser::open(&format!("http://127.0.0.1:{}/", fixture.port), profile.path());
    let has = |id: &str, text: &str| {
        format!("document.getElementById('{id}').textContent.includes({})", Value::from(text))
    };
    for (name, shown) in [(&br#"a"b\x41,%41"#[..], r#"a"b\x41,%41"#), (b"\\\xff", r"\\\xff")] {
        client.call(&[b"FT.CREATE", name, b"SCHEMA", b"price", b"NUMERIC"]);
        page.wait_for(&has("indexes", shown));
    }
    page.wait_for(&has("persistence", "kill or a power cut loses no acknowledged write"));
    page.wait_for(&has("big-keys", "uncompressed size"));

    page.evaluate("getSelection().selectAllChildren(document.querySelector('#commands td'))");
    for line in ["SET a 1", "RESTORE a 0 x", "FLUSHALL"] {
        client.line(line);
    }
    page.wait_for(&has("flush", &format!("aikv undo 127.0.0.1:{}", fixture.server.port)));
    page.wait_for(&has("errors", "undo"));
    page.wait_for(
        "getSelection().toString() !== '' && document.querySelector('#commands .is-paused') !== null",
    );
    page.wait_for("document.getElementById('state').className === 'good'");
    page.assert_fits_phone();
    client.line("CONFIG SET appendonly no");
    page.wait_for(&format!("{} && !{}", has("flush", "backup"), has("flush", "aikv undo")));

    fixture.server.kill();
    page.wait_for(&has("state", "disconnected"));
    page.wait_for(
        "scrollTo(0, 1e6); scrollY > 0 && document.getElementById('state').getBoundingClientRect().top > 0",
    );
}

#[test]
fn single_events_are_in_the_history() {
    let fixture = MetricsServer::start(&[]);
    let mut client = fixture.server.connect();
    wait_for_data(fixture.port, "a first row", |data| data["rows"][0].is_array());
    for sent in 1..=3 {
        client.line("GET missing");
        wait_for_data(fixture.port, "a row for each miss", |data| {
            let column = data["columns"].as_array().unwrap().iter().position(|name| name == "misses");
            let rows = data["rows"].as_array().unwrap().iter();
            rows.filter(|row| row[column.unwrap()].as_f64() > Some(0.0)).count() == sent
        });
    }
}

/// Polls `/data` until `condition` accepts its JSON, and returns that.
pub fn wait_for_data(port: u16, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let mut data = Value::Null;
    wait_until(what, || {
        let response = http_get(port, "/data");
        data = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap_or_default();
        condition(&data)
    });
    data
}

#[test]
fn badge_reports_failures_that_the_health_check_does_not() {
    let fixture = MetricsServer::start(&["--stop-writes-on-bgsave-error", "no"]);
    let mut client = fixture.server.connect();
    std::fs::create_dir_all(fixture.dir.path().join("dump.rdb/in-the-way")).unwrap();
    client.line("BGSAVE");
    fixture.wait_for("/data", "\"unhealthy_reason\":\"the last save failed");
    fixture.wait_for("/health", "200 OK");

    // Repeat the shortage until it is reported, because it may begin and end between two metrics snapshots.
    wait_until("the refused write", || {
        client.line("CONFIG SET maxmemory 1");
        assert!(matches!(client.line("SET a 1"), Reply::Error(_)));
        client.line("CONFIG SET maxmemory 0");
        fixture.get("/data").contains("\"unhealthy_reason\":\"requests failed with OOM")
    });
    client.line("CONFIG SET maxclients 1");
    wait_until("the refused connection", || {
        drop(TcpStream::connect(("127.0.0.1", fixture.server.port)));
        fixture.get("/data").contains("\"unhealthy_reason\":\"connections were refused")
    });
}

#[test]
fn client_list_is_bounded_and_collected_only_for_an_open_dashboard() {
    let fixture = MetricsServer::start(&[]);
    let _idle: Vec<_> = (0..50).map(|_| fixture.server.connect()).collect();
    let mut large = fixture.server.connect();
    large.line(&format!("CLIENT SETNAME {}", "n".repeat(1000)));
    large.line("MULTI");
    large.call(&[b"SET", b"key", &vec![b'x'; 2 << 20]]);
    fixture.wait_for("/metrics", "redis_connected_clients 51\n");
    assert!(fixture.get("/data").contains("\"clients\":null"));
    let data = wait_for_data(fixture.port, "the client list", |data| data["clients"].is_array());
    assert_eq!(data["clients"].as_array().unwrap().len(), 20);
    assert_eq!(data["clients"][0]["identity"]["name"], "n".repeat(64) + "…");
    assert_eq!(data["clients"][0]["state"], "in MULTI");
}

fn field<'a>(map: &'a Reply, name: &str) -> &'a Reply {
    let Reply::Array(parts) = map else { panic!("a map: {map:?}") };
    let at = parts.iter().step_by(2).position(|part| *part == Reply::Text(name.to_owned()));
    &parts[2 * at.unwrap_or_else(|| panic!("{name} in {map:?}")) + 1]
}

#[test]
fn hotkeys_and_info_bigkeys_report_expected_keys() {
    let fixture = MetricsServer::start(&[]);
    let mut client = fixture.server.connect();
    assert_eq!(client.line("HOTKEYS GET"), Reply::Nil);
    assert_eq!(client.line("HOTKEYS STOP"), Reply::Nil);
    assert!(matches!(client.line("HOTKEYS START METRICS 2 CPU"), Reply::Error(_)));
    assert_eq!(client.line("HOTKEYS START METRICS 2 CPU NET COUNT 2"), Reply::Text("OK".to_owned()));
    assert!(client.line("INFO").text().contains("# Hotkeys\r\nhotkeys-tracking-active:1\r\n\r\n"));
    for i in 0..3000 {
        client.line(if i % 3 == 0 { "GET cold" } else { "SET hot value" });
        client.line(&format!("GET other:{i}"));
    }
    client.line("MSET a 1 b 1");
    assert_eq!(client.line("HOTKEYS STOP"), Reply::Text("OK".to_owned()));
    client.line("SET late 1");
    let Reply::Array(sessions) = client.line("HOTKEYS GET") else { panic!("an array") };
    let Reply::Array(by_bytes) = field(&sessions[0], "by-net-bytes") else { panic!("a list") };
    // SET, hot, value, +OK: 3 + 3 + 5 + 5 bytes, 2,000 times.
    assert_eq!(by_bytes[..2], [Reply::Text("hot".to_owned()), Reply::Int(32_000)]);
    assert_eq!(by_bytes.len(), 4);
    assert_eq!(*field(&sessions[0], "tracking-active"), Reply::Int(0));
    assert_eq!(client.line("HOTKEYS RESET"), Reply::Text("OK".to_owned()));
    assert_eq!(client.line("HOTKEYS GET"), Reply::Nil);

    let members: Vec<String> = (0..5000).map(|i| format!("member:{i}")).collect();
    let mut add: Vec<&[u8]> = vec![b"SADD", b"big"];
    add.extend(members.iter().map(|member| member.as_bytes()));
    client.call(&add);
    let start = Instant::now();
    loop {
        let Reply::Text(text) = client.line("INFO bigkeys") else { panic!("a text") };
        if text.contains("bigkey0:db=0,bytes=") && text.contains("len=5000,type=set,key=\"big\"") {
            break;
        }
        assert!(start.elapsed() < TEST_TIMEOUT, "no big key: {text}");
        std::thread::sleep(Duration::from_millis(100));
    }
}
