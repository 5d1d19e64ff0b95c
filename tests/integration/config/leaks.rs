//! Marks all keys, values and secrets, causes errors, and looks for the mark in logs, in metrics and in the
//! output of the tools.

use super::{aikv, dir_with, run_ok, start_command};
use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, ServerProcess, encode_request, http_get, wait_until};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

const MARK: &str = "marked";

#[track_caller]
fn assert_unmarked(text: &str) {
    assert!(!text.to_lowercase().contains(MARK), "{text}");
}

/// Runs the binary, which must fail, and returns all its output.
fn output_of_failure(dir: &Path, mut command: Command) -> String {
    let output = command.current_dir(dir).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(!output.status.success(), "{text}");
    text
}

#[test]
fn log_metrics_and_crash_report_of_a_busy_server_have_no_mark() {
    let (dir, http_port) = (dir_with(&[]), free_port());
    let options = format!(
        "--bind 127.0.0.1 --loglevel debug --metrics-port {http_port} --requirepass marked-password \
         --enable-debug-command yes --appendfsync no"
    );
    let mut server = start_command(dir.path(), aikv(&Vec::from_iter(options.split(' ')), &[]));
    let mut client = server.connect();
    let requests = "AUTH marked-user marked-guess,AUTH marked-password,CLIENT SETNAME marked-name,\
        SET marked marked,LPUSH marked marked,marked marked,HSET marked-hash marked marked,\
        DEBUG LISTPACK marked-hash,FT.CREATE index PREFIX 1 marked SCHEMA marked NUMERIC,\
        RESTORE marked-copy 0 marked,XCLAIM marked-stream marked marked 0 1-1,EVAL error(ARGV[1]) 0 marked,\
        ACL SETUSER app on >marked ~marked*,CONFIG SET masterauth marked,CONFIG SET hz marked,\
        DEBUG POPULATE 50000 marked,BGSAVE";
    for request in requests.split(',') {
        client.line(request);
    }
    let members = (0..50_000).map(|number| format!("marked{number}"));
    let add = Vec::from_iter(["SADD", "marked-set"].map(String::from).into_iter().chain(members));
    wait_until("slow commands", || {
        client.line("DEL marked-set");
        client.request_line(&encode_request(&add));
        client.line("KEYS marked*");
        client.line("KEYS *");
        ["SADD took", "KEYS took", "KEYS * took"].iter().all(|line| server.log().contains(line))
    });
    wait_until("the metrics", || http_get(http_port, "/metrics").contains("cmd=\"keys\""));
    for path in ["/metrics", "/data", "/health"] {
        assert_unmarked(&http_get(http_port, path));
    }
    client.send(&[b"DEBUG", b"SEGFAULT"]);
    server.wait_for_exit();
    assert!(server.log().contains("BUG REPORT END"));
    assert_unmarked(&server.log());
}

#[test]
fn errors_in_data_files_name_the_key_only_on_request() {
    let rdb = |entries: &[u8]| [b"REDIS0011\xfe\x00", entries, b"\xff\0\0\0\0\0\0\0\0"].concat();
    let files = [
        ("dump.rdb", rdb(b"\x02\x06marked\x00"), "skipping empty key"),
        ("dump.rdb", rdb(&b"\x00\x06marked\x06marked".repeat(2)), "duplicated key"),
        ("dump.rdb", rdb(b"\x10\x06marked\x06marked"), "at offset"),
        ("appendonly.aof", encode_request(&["XCLAIM", "marked", "g", "c", "0", "1-1"]), "'NOGROUP"),
    ];
    for (name, bytes, event) in files {
        for options in [&[][..], &["--hide-user-data-from-log", "no"]] {
            let (dir, port) = (dir_with(&[]), free_port());
            std::fs::write(dir.path().join(name), &bytes).unwrap();
            let mut command = aikv(&["--bind", "127.0.0.1", "--port", &port.to_string()], &[]);
            command.args(["--appendonly", if name == "dump.rdb" { "no" } else { "yes" }]).args(options);
            let mut server = ServerProcess::spawn(&mut command, dir.path(), port);
            wait_until("the load", || server.has_exited() || server.log().contains("Ready to accept"));
            let log = server.log();
            assert!(log.contains(event) && log.contains(MARK) != options.is_empty(), "{log}");
        }
    }
}

#[test]
fn check_of_a_node_snapshot_shows_no_password_hash() {
    let dir = dir_with(&[]);
    let rdb = b"REDIS0011\xfa\x0daikv-acl-user\x0bapp #marked\xff\0\0\0\0\0\0\0\0";
    std::fs::write(dir.path().join("a.rdb"), rdb).unwrap();
    let output = aikv(&["check", "rdb", "a.rdb"], &[]).current_dir(&dir).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("aikv-acl-user") && !text.contains(MARK), "{text}");
}

#[test]
fn errors_in_the_configuration_have_no_mark() {
    let pem = "-----BEGIN PRIVATE KEY----- marked -----END PRIVATE KEY-----";
    let tls =
        |path: &str| format!("tls-port 1\ntls-auth-clients no\ntls-cert-file {path}\ntls-key-file {path}");
    let files = [
        ("a.conf", "requirepass=marked"),
        ("a.conf", "requirepass:marked"),
        ("a.conf", "requirepass\u{a0}marked"),
        ("a.conf", "requirepassmarked"),
        ("a.conf", "requirepass=\"marked"),
        ("a.conf", "requirepass marked marked"),
        ("a.conf", "requirpss marked"),
        ("a.conf", "password=marked"),
        ("a.conf", "rename-command CONFIG marked marked"),
        ("a.conf", "replicaof redis://:marked@127.0.0.1"),
        ("a.conf", "user app on >marked marked"),
        ("a.conf", "aclfile users.acl"),
        ("a.conf", &tls("one-line.pem")),
        ("a.conf", &tls(&format!("'{pem}'"))),
        ("a.toml", "[security]\nrequirepass = marked"),
        ("a.toml", "[security]\nrequirepass:marked="),
        ("a.toml", "[security]\n'requirepass marked' = 1"),
    ];
    let mark_as_numbers = format!("{:?}", MARK.as_bytes());
    for (name, text) in files {
        let dir = dir_with(&[(name, text), ("one-line.pem", pem), ("users.acl", "user app >marked #marked")]);
        let mut as_redis = aikv(&[name, "--port", "0", "--unixsocket", "socket"], &[]);
        as_redis.arg0("redis-server");
        for command in [as_redis, aikv(&["check", "config", name], &[])] {
            let output = output_of_failure(dir.path(), command);
            assert_unmarked(&output);
            assert!(!output.contains(mark_as_numbers.trim_matches(['[', ']'])), "{output}");
        }
    }
}

#[test]
fn password_that_another_server_echoes_or_rejects_is_not_shown() {
    let dirs = [(); 3].map(|()| dir_with(&[]));
    let echoing = start_command(dirs[0].path(), aikv(&["--rename-command", "AUTH", ""], &[]));
    let rejecting = start_command(dirs[1].path(), aikv(&["--requirepass", "marked-other"], &[]));
    let Reply::Error(echo) = echoing.connect().line("AUTH marked") else { panic!("AUTH is unknown") };
    assert!(echo.contains(MARK));
    let replica = start_command(dirs[2].path(), aikv(&["--masterauth", "marked"], &[]));
    run_ok(&mut replica.connect(), &format!("REPLICAOF 127.0.0.1 {}", echoing.port));
    wait_until("the handshake", || replica.log().contains("Unable to AUTH"));
    assert_unmarked(&replica.log());
    for port in [echoing.port, rejecting.port] {
        for line in [
            format!("backup redis://:marked@127.0.0.1:{port} --to backups"),
            format!("switchover 127.0.0.1:{port} --to 127.0.0.1:{port} -a marked"),
            format!("rebalance 127.0.0.1:{port} -a marked"),
            format!("undo 127.0.0.1:{port} -a marked"),
            format!("import 127.0.0.1:{port} --from-password marked --to 127.0.0.1:{}", replica.port),
            format!("status redis://:marked@127.0.0.1:{port}/3"),
            format!("status :marked@127.0.0.1:{port}"),
            "requirepass=marked".to_owned(),
        ] {
            assert_unmarked(&output_of_failure(dirs[2].path(), aikv(&Vec::from_iter(line.split(' ')), &[])));
        }
    }
}
