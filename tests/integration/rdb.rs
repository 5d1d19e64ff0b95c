//! RDB persistence tests against real server processes: restarts, disk errors, a killed child and corrupt
//! files. Each test runs its own server in its own directory.

use crate::AIKV;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, LOG_FILE, Readiness, ServerProcess, serial_guard, signal, wait_until};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// Starts a server and connects to it. The server may still be loading.
fn start_and_connect(dir: &Path, args: &[&str]) -> (ServerProcess, Client) {
    let base = ["--bind", "127.0.0.1", "--logfile", "log", "--enable-debug-command", "yes"];
    let server = ServerProcess::start(AIKV, dir, &[&base, args].concat(), Readiness::Listening);
    let client = server.connect();
    (server, client)
}

#[track_caller]
fn wait_for_info(client: &mut Client, field: &str, value: &str) {
    wait_until(&format!("{field} is {value}"), || client.info(field) == value);
}

fn bgsave(client: &mut Client) {
    assert_eq!(client.inline("BGSAVE"), "+Background saving started");
    wait_for_info(client, "rdb_bgsave_in_progress", "0");
}

/// Returns the sorted file names in a directory, excluding the server logs.
fn files(dir: &TempDir) -> Vec<String> {
    let names = fs::read_dir(dir.path())
        .expect("list the directory")
        .map(|file| file.expect("read a directory entry").file_name());
    let mut names: Vec<String> = names.map(|name| name.to_string_lossy().into_owned()).collect();
    names.retain(|name| name != "log" && name != LOG_FILE);
    names.sort();
    names
}

fn log(dir: &TempDir) -> String {
    fs::read_to_string(dir.path().join("log")).expect("read the server log")
}

#[test]
fn saved_data_survives_restart() {
    let dir = TempDir::new().expect("create a temporary directory");
    let (server, mut client) = start_and_connect(dir.path(), &["--save", ""]);
    client.inline("SET kept 1");
    assert_eq!(client.inline("SAVE"), "+OK");
    client.inline("SET background 2");
    bgsave(&mut client);
    client.inline("SET lost 3");
    drop(server);
    let (mut server, mut client) = start_and_connect(dir.path(), &["--save", "900 1"]);
    wait_for_info(&mut client, "loading", "0");
    assert_eq!(["kept", "background"].map(|key| client.inline(&format!("GET {key}"))), ["1", "2"]);
    assert_eq!(
        (client.inline("GET lost"), client.info("rdb_last_load_keys_loaded")),
        ("$-1".into(), "2".into())
    );
    // With save points configured, a clean shutdown saves the RDB.
    client.inline("SET late 4");
    client.send_raw(b"SHUTDOWN\r\n");
    assert!(server.wait_for_exit().success());
    let (_server, mut client) = start_and_connect(dir.path(), &[]);
    wait_for_info(&mut client, "loading", "0");
    assert_eq!(client.inline("GET late"), "4");
    assert_eq!(files(&dir), ["dump.rdb"]);
}

#[test]
fn failed_bgsave_rejects_writes_until_next_successful_save() {
    for mode in ["thread", "fork"] {
        check_failed_bgsaves(mode);
    }
}

fn check_failed_bgsaves(method: &str) {
    let dir = TempDir::new().expect("create a temporary directory");
    let (_server, mut client) =
        start_and_connect(dir.path(), &["--save", "900 100000", "--snapshot-method", method]);
    client.inline("DEBUG POPULATE 1000");
    bgsave(&mut client);
    let mut old = fs::read(dir.path().join("dump.rdb")).expect("read the RDB");
    for fault in ["WRITE ENOSPC 0", "WRITE ENOSPC 5000", "WRITE EIO 100", "SYNC EIO", "RENAME EACCES"] {
        assert_eq!(client.inline(&format!("DEBUG DISK-FAULT {fault}")), "+OK");
        assert!(client.inline("SAVE").starts_with("-ERR Failed to persist data: "), "{fault}");
        bgsave(&mut client);
        assert_eq!(client.info("rdb_last_bgsave_status"), "err");
        assert!(client.inline("SET k v").starts_with("-MISCONF Redis is configured to save RDB"), "{fault}");
        assert!(client.inline("PING").starts_with("-MISCONF Redis is configured to save RDB"), "{fault}");
        assert!(client.inline("GET key:1").starts_with("value:1"), "reads must still be served");
        assert_eq!(
            fs::read(dir.path().join("dump.rdb")).expect("read the RDB"),
            old,
            "{fault}: the old RDB must be unchanged"
        );
        assert_eq!(files(&dir), ["dump.rdb"], "{fault}: no temporary file may remain");
        assert_eq!(client.inline("CONFIG SET stop-writes-on-bgsave-error no"), "+OK");
        assert_eq!(client.inline("SET k v"), "+OK");
        client.inline("CONFIG SET stop-writes-on-bgsave-error yes");
        assert_eq!(client.inline("DEBUG DISK-FAULT NONE"), "+OK");
        bgsave(&mut client);
        assert_eq!(
            (client.info("rdb_last_bgsave_status"), client.inline("SET k v")),
            ("ok".into(), "+OK".into())
        );
        client.inline("DEL k");
        bgsave(&mut client);
        assert_eq!(fs::read(dir.path().join("dump.rdb")).expect("read the RDB").len(), old.len());
        old = fs::read(dir.path().join("dump.rdb")).expect("read the RDB");
    }
    assert!(log(&dir).contains("ERROR aikv: Failed to persist data: disk full"));
    // Short writes are not an error.
    client.inline("DEBUG DISK-FAULT WRITE SHORT");
    assert_eq!(client.inline("SAVE"), "+OK");
    assert_eq!(fs::read(dir.path().join("dump.rdb")).expect("read the RDB").len(), old.len());
}

#[test]
fn killed_child_preserves_old_rdb_and_leaves_no_temp_file() {
    let dir = TempDir::new().expect("create a temporary directory");
    let (_server, mut client) =
        start_and_connect(dir.path(), &["--save", "900 100000", "--snapshot-method", "fork"]);
    client.inline("SET k old");
    assert_eq!(client.inline("SAVE"), "+OK");
    let old = fs::read(dir.path().join("dump.rdb")).expect("read the RDB");
    client.inline("CONFIG SET rdb-key-save-delay 10000000");
    client.inline("SET k new");
    client.inline("BGSAVE");
    assert_eq!(client.inline("BGSAVE"), "-ERR Background save already in progress");
    assert_eq!(client.inline("SAVE"), "-ERR Background save already in progress");
    let child_pid = |name: String| name.strip_prefix("temp-")?.strip_suffix(".rdb")?.parse::<u32>().ok();
    let find_child = || files(&dir).into_iter().find_map(child_pid);
    wait_until("the child's temporary file", || find_child().is_some());
    signal(find_child().expect("the child is still saving"), libc::SIGKILL);
    wait_for_info(&mut client, "rdb_bgsave_in_progress", "0");
    assert_eq!(client.info("rdb_last_bgsave_status"), "err");
    assert_eq!(files(&dir), ["dump.rdb"]);
    assert_eq!(fs::read(dir.path().join("dump.rdb")).expect("read the RDB"), old);
    // FLUSHALL kills a running child and, with save points configured, saves an empty RDB.
    client.inline("CONFIG SET stop-writes-on-bgsave-error no");
    client.inline("BGSAVE");
    client.inline("CONFIG SET rdb-key-save-delay 0");
    assert_eq!(client.inline("FLUSHALL"), "+OK");
    wait_for_info(&mut client, "rdb_bgsave_in_progress", "0");
    assert_eq!(
        (files(&dir), client.info("rdb_changes_since_last_save")),
        (vec!["dump.rdb".into()], "0".into())
    );
    assert!(fs::read(dir.path().join("dump.rdb")).expect("read the RDB").len() < old.len());
}

#[test]
fn corrupt_rdb_is_reported_and_aborts_startup() {
    let dir = TempDir::new().expect("create a temporary directory");
    let (server, mut client) = start_and_connect(dir.path(), &["--save", ""]);
    client.inline("DEBUG POPULATE 100");
    assert_eq!(client.inline("SAVE"), "+OK");
    drop(server);
    let file = dir.path().join("dump.rdb");
    let valid = fs::read(&file).expect("read the RDB");
    let mut flipped = valid.clone();
    // Flip a bit in a value. Flipping one in a key could produce a duplicate key, which is a different error.
    flipped[valid.windows(6).rposition(|bytes| bytes == b"value:").expect("a value")] ^= 4;
    for corrupt in [&flipped[..], &valid[..valid.len() / 2]] {
        fs::write(&file, corrupt).expect("write the corrupt RDB");
        let mut command = Command::new(AIKV);
        let port = free_port();
        command.current_dir(dir.path()).args(["--port", &port.to_string(), "--bind", "127.0.0.1"]);
        let output = command.output().expect("run the server");
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1));
        assert!(error.contains("Error: Corrupted data file") && error.contains("at offset"), "{error}");
        assert!(error.contains("dump.rdb"), "{error}");
        assert_eq!(fs::read(&file).expect("read the RDB"), corrupt, "the corrupt file must be unchanged");
    }
}

#[test]
fn clients_get_replies_while_rdb_is_loading() {
    let _serial = serial_guard();
    let dir = TempDir::new().expect("create a temporary directory");
    let (server, mut client) = start_and_connect(dir.path(), &["--save", ""]);
    client.inline("DEBUG POPULATE 3000 key 1000");
    client.inline("CONFIG SET rdbcompression no");
    assert_eq!(client.inline("SAVE"), "+OK");
    drop(server);
    let slow = "--key-load-delay 1000 --loading-process-events-interval-bytes 2048 --debug-startup-wait-ms 0";
    let slow = Vec::from_iter(slow.split(' '));
    let (_server, mut client) = start_and_connect(dir.path(), &slow);
    assert_eq!(client.inline("GET key:1"), "-LOADING Redis is loading the dataset in memory");
    assert_eq!(client.info("loading"), "1");
    let loaded = client.info("loading_loaded_bytes").parse::<u64>().expect("the field is a number");
    std::thread::sleep(Duration::from_millis(50));
    assert!(client.info("loading_loaded_bytes").parse::<u64>().unwrap() > loaded, "loading must progress");
    client.inline("CONFIG SET key-load-delay 0");
    wait_for_info(&mut client, "loading", "0");
    assert_eq!(client.inline("DBSIZE"), ":3000");
}

#[test]
fn canceled_save_writes_no_file_and_is_no_failure() {
    let dir = TempDir::new().unwrap();
    let server = ServerProcess::start(AIKV, dir.path(), &["--save", ""], Readiness::Serving);
    let mut client = server.connect();
    assert!(client.inline("BGSAVE CANCEL").contains("not in progress or scheduled"));
    let replies = "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+Background saving scheduled\r\n\
        +Scheduled background saving cancelled\r\n";
    client.assert_reply(b"MULTI\r\nBGSAVE\r\nBGSAVE CANCEL\r\nEXEC\r\n", replies);
    for line in ["MSET a 1 b 2", "CONFIG SET rdb-key-save-delay 5000000"] {
        assert_eq!(client.inline(line), "+OK");
    }
    assert_eq!(client.inline("BGSAVE"), "+Background saving started");
    assert_eq!(client.inline("BGSAVE CANCEL"), "+Background saving cancelled");
    wait_for_info(&mut client, "rdb_bgsave_in_progress", "0");
    assert_eq!(client.info("rdb_last_bgsave_status"), "ok");
    assert!(!dir.path().join("dump.rdb").exists());
}

#[test]
fn info_counts_failed_saves_slow_commands_and_active_expiry() {
    let args = ["--save", "", "--enable-debug-command", "yes", "--slowlog-log-slower-than", "0"];
    let server = ServerProcess::start_in_temp_dir(AIKV, &args, Readiness::Serving);
    let mut client = server.connect();
    client.inline("SET key 1 PX 1");
    client.inline("HSETEX hash PX 50 FIELDS 2 a 1 b 2");
    wait_until("the expiry of the key", || client.info("expired_keys_active") != "0");
    wait_until("the expiry of the fields", || client.info("expired_subkeys_active") == "2");
    assert_ne!(client.info("slowlog_commands_count"), "0");
    assert_ne!(client.info("used_memory_peak_time"), "0");
    for (fault, failures) in [("CREATE ENOSPC", "1"), ("CREATE ENOSPC", "2"), ("NONE", "0")] {
        assert_eq!(client.inline(&format!("DEBUG DISK-FAULT {fault}")), "+OK");
        client.inline("BGSAVE");
        wait_for_info(&mut client, "rdb_bgsave_in_progress", "0");
        assert_eq!(client.info("rdb_saves_consecutive_failures"), failures);
    }
}
