//! Tests that the HTTP port reveals no more than the ACL allows, and that clients cannot corrupt its output.

use crate::metrics::MetricsServer;
use aikv_testkit::Reply;
use std::collections::HashSet;

#[test]
fn dashboard_shows_keys_only_while_the_default_user_can_read_them() {
    let fixture = MetricsServer::start(&["--slowlog-log-slower-than", "0"]);
    let mut admin = fixture.server.connect();
    admin.line("ACL SETUSER admin on nopass ~* &* +@all");
    admin.line("AUTH admin x");
    for (round, rules) in ["off", "-@all", "resetkeys ~public:*", "resetkeys %W~*"].iter().enumerate() {
        admin.line(&format!("ACL SETUSER default reset on nopass ~* &* +@all {rules}"));
        admin.line(&format!("SET SECRET:{round} SECRET{}", "x".repeat(5000)));
        // The key count shows that the snapshot is recent enough.
        let data = fixture.wait_for("/data", &format!("keys={},", round + 1));
        assert!(!data.contains("SECRET"), "{rules}: {data}");
    }
    admin.line("ACL SETUSER default reset on nopass ~* &* +@all");
    fixture.wait_for("/data", "SECRET");
    assert!(!fixture.wait_for("/metrics", "redis_db_keys").contains("SECRET"));
}

#[test]
fn dashboard_identifies_clients_only_while_it_shows_keys() {
    let fixture = MetricsServer::start(&["--slowlog-log-slower-than", "0"]);
    let mut client = fixture.server.connect();
    client.line("ACL SETUSER SECRET-USER on nopass ~* &* +@all");
    client.line("HELLO 2 AUTH SECRET-USER x SETNAME SECRET-NAME");
    client.line("CLIENT SETINFO LIB-NAME SECRET-LIBRARY");
    let address = format!("\"{}\"", client.stream().local_addr().unwrap());
    let secrets =
        ["\"user\":\"SECRET-USER", "\"name\":\"SECRET-NAME", "\"library\":\"SECRET-LIBRARY", &address];
    for secret in &secrets {
        fixture.wait_for("/data", secret);
    }
    client.line("CONFIG SET requirepass x");
    let data = fixture.wait_for("/data", "\"identity\":null");
    assert!(!data.contains("SECRET") && !data.contains(&address), "{data}");
}

#[test]
fn metrics_name_indexes_only_while_they_show_keys() {
    let fixture = MetricsServer::start(&[]);
    let mut client = fixture.server.connect();
    client.line("FT.CREATE SECRET,docs=9 SCHEMA price NUMERIC");
    client.line("HSET valid price 1");
    client.line("HSET invalid price x");
    let labels = r#"{db="db0",index="SECRET\\x2cdocs\\x3d9"}"#;
    let page = fixture.wait_for("/metrics", &format!("aikv_index_failures_total{labels} 1\n"));
    assert!(page.contains(&format!("aikv_index_documents{labels} 1\n")), "{page}");
    let page = fixture.send_raw(b"GET /metrics HTTP/1.1\r\nHost: rebound.example\r\n\r\n");
    assert!(page.contains("redis_search_number_of_indexes 1\n") && !page.contains("SECRET"), "{page}");
    client.line("CONFIG SET requirepass x");
    client.line("HSET other price 2");
    let page = fixture.wait_for("/metrics", "redis_search_total_num_docs_in_indexes 2\n");
    assert!(page.contains("redis_search_number_of_indexes 1\n") && !page.contains("SECRET"), "{page}");
}

#[test]
fn client_text_cannot_corrupt_metrics() {
    let fixture = MetricsServer::start(&["--repl-diskless-sync-delay", "1000"]);
    let mut client = fixture.server.connect();
    for code in [&b"A:B"[..], b"A_B", b"A\"\\}B", b"A\xffB", b"A\xfeB", b"A,count=9"] {
        let reply = client.call(&[b"EVAL", b"return {err = ARGV[1] .. ' text'}", b"0", code]);
        assert!(matches!(reply, Reply::Error(_)));
    }
    let _replicas = [(); 2].map(|()| {
        let mut replica = fixture.server.connect();
        replica.call(&[b"REPLCONF", b"ip-address", b"h,offset=x\r\nused_memory:x\r\n# Keyspace\r\nfake:\""]);
        replica.send(&[b"PSYNC", b"?", b"-1"]);
        replica
    });
    let page = fixture.wait_for("/metrics", "redis_connected_slaves 2");
    let (_, body) = page.split_once("\r\n\r\n").unwrap();
    let mut seen = HashSet::new();
    for line in body.lines().filter(|line| !line.starts_with('#')) {
        let (series, value) = line.rsplit_once(' ').unwrap();
        assert!(value.parse::<f64>().is_ok() && seen.insert(series), "{line}");
    }
    assert!(body.contains("redis_errors_total{err=\"A_B\"} 4") && !body.contains("db=\"fake\""), "{body}");
}
