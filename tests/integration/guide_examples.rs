//! Runs the examples of the guides that need only one local server, and checks the output that they show.

use crate::shown_output::{assert_shown, output_after};
use crate::{AIKV, start};
use aikv_testkit::port::free_port;
use aikv_testkit::{LOG_FILE, ServerProcess, http_get, wait_until};
use std::process::Command;

const CACHE_AND_QUEUES: &str = include_str!("../../docs/guides/cache-and-queues.md");
const CONTAINERS: &str = include_str!("../../docs/guides/containers.md");
const DATA_TYPES: &str = include_str!("../../docs/guides/data-types.md");
const DEPLOYMENT: &str = include_str!("../../docs/guides/deployment.md");
const MEMORY: &str = include_str!("../../docs/guides/memory.md");
const MONITORING: &str = include_str!("../../docs/guides/monitoring.md");
const SEARCH: &str = include_str!("../../docs/guides/search.md");

/// Returns the shell blocks of `page` that begin with `prefix`. There must be at least one.
fn examples<'a>(page: &'a str, prefix: &str) -> Vec<&'a str> {
    let blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let examples: Vec<&str> = blocks.filter(|block| block.starts_with(prefix)).collect();
    assert!(!examples.is_empty(), "no example begins with {prefix}");
    examples
}

/// Runs `script` against `server`, and returns what a terminal would show. Every command must succeed.
fn run(server: &ServerProcess, script: &str) -> String {
    let script = script
        .replace("/var/log/aikv/aikv.log", LOG_FILE)
        .replace("redis-cli", &format!("redis-cli -e --no-raw -p {}", server.port))
        .replace("aikv status", &format!("aikv status 127.0.0.1:{}", server.port))
        .replace("aikv ", &format!("'{AIKV}' "));
    let output = Command::new("bash").current_dir(server.dir()).args(["-ec", &script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn check_example(server: &ServerProcess, page: &str, prefix: &str) {
    let example = examples(page, prefix)[0];
    assert_shown(output_after(page, example), &run(server, example));
}

#[test]
#[ignore = "needs redis-cli"]
fn data_guides_show_the_exact_replies() {
    let server = start("");
    for page in [DATA_TYPES, SEARCH] {
        for example in examples(page, "redis-cli") {
            assert_eq!(run(&server, example), output_after(page, example), "{example}");
        }
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn memory_and_cache_guides_set_up_a_cache_whose_user_cannot_flush_all() {
    let server = start("");
    check_example(&server, MEMORY, "redis-cli CONFIG SET maxmemory 75%");
    for example in [&examples(MEMORY, "redis-cli")[1..], &examples(CACHE_AND_QUEUES, "redis-cli")].concat() {
        let expected = if example.contains("BLESS") { "OK\n(integer) 1\n" } else { "OK\n" };
        assert_eq!(run(&server, example), expected, "{example}");
    }
    assert_eq!(run(&server, "redis-cli --user cache --pass 'a long secret' -n 1 SET page html"), "OK\n");
    assert!(run(&server, "redis-cli ACL DRYRUN cache FLUSHALL").contains("no permissions"));
}

#[test]
#[ignore = "needs redis-cli"]
fn monitoring_guide_shows_real_output() {
    let server = start("");
    let mut client = server.connect();
    client.inline("SETRANGE report 3000000 x");
    check_example(&server, MONITORING, "aikv status");

    assert_eq!(client.inline("CONFIG SET maxmemory 1"), "+OK");
    wait_until("the warning", || {
        assert!(client.inline("SET key value").contains("OOM"));
        client.inline("INFO health").contains("writes_refused")
    });
    assert_eq!(client.inline("CONFIG SET maxmemory 0"), "+OK");
    wait_until("the recovery", || client.inline("INFO health").contains("health_status:ok"));
    check_example(&server, MONITORING, "redis-cli INFO health");
    check_example(&server, MONITORING, "grep 'by user'");

    // The first scan of the new server finds the key. The next one would start only after a pause.
    assert_eq!(client.inline("SAVE"), "+OK");
    let dir = tempfile::TempDir::new().unwrap();
    std::fs::copy(server.dir().join("dump.rdb"), dir.path().join("dump.rdb")).unwrap();
    let port = free_port();
    let server = ServerProcess::aikv(dir.path(), &["--metrics-port", &port.to_string()]);
    wait_until("the scan", || server.connect().inline("INFO bigkeys").contains("report"));
    check_example(&server, MONITORING, "redis-cli INFO bigkeys");
    for path in ["/health", "/metrics"] {
        let mut response = String::new();
        wait_until(path, || {
            response = http_get(port, path);
            response.contains("200 OK")
        });
        assert_shown(output_after(MONITORING, &format!(":8379{path}")), &response);
    }
}

/// The installations themselves are tested in `tests/containers`.
#[test]
fn installation_guides_show_the_output_of_their_checks() {
    let server = start("");
    let status = run(&server, "aikv status --wait 30");
    assert_shown(output_after(CONTAINERS, "aikv status"), &status);
    assert_shown(output_after(DEPLOYMENT, "aikv status"), &status);
    std::fs::write(server.dir().join("config.toml"), include_str!("../../config.toml")).unwrap();
    let verdict = run(&server, "aikv check config ./config.toml");
    assert_shown(output_after(DEPLOYMENT, "aikv check config"), &verdict);
}
