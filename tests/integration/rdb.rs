//! RDB persistence tests against real server processes: restarts, disk errors, a killed child and corrupt
//! files. Each test runs its own server in its own directory.

use crate::common;

use crate::common::port::free_port;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Upper bound for every wait, generous enough for a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

struct Server {
    child: Child,
    stream: BufReader<TcpStream>,
}

impl Server {
    fn start(dir: &Path, args: &[&str]) -> Server {
        let port = free_port();
        let mut command = Command::new(env!("CARGO_BIN_EXE_aikv"));
        command.current_dir(dir).args(["--port", &port.to_string(), "--bind", "127.0.0.1"]);
        command.args(["--logfile", "log", "--enable-debug-command", "yes"]).args(args);
        let mut child =
            command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("start the server");
        let started = Instant::now();
        let stream = loop {
            assert!(
                started.elapsed() < TIMEOUT && child.try_wait().expect("poll the server process").is_none(),
                "the server exited or did not accept connections in time"
            );
            match TcpStream::connect(("127.0.0.1", port)) {
                Ok(stream) => break BufReader::new(stream),
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
            }
        };
        Server { child, stream }
    }

    /// Sends an inline command and returns its reply as one string.
    fn call(&mut self, line: &str) -> String {
        self.stream.get_mut().write_all(format!("{line}\r\n").as_bytes()).expect("send the request");
        let mut reply = String::new();
        self.stream.read_line(&mut reply).expect("read the reply");
        if let Some(len) = reply.strip_prefix('$').and_then(|len| len.trim().parse::<usize>().ok()) {
            let mut bytes = vec![0; len + 2];
            self.stream.read_exact(&mut bytes).expect("read the bulk string");
            reply = String::from_utf8(bytes).expect("the reply is UTF-8");
        }
        reply.trim_end().to_string()
    }

    fn info(&mut self, field: &str) -> String {
        let text = self.call("INFO persistence");
        let line = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        line.unwrap_or_else(|| panic!("no {field} in {text}")).to_string()
    }

    fn wait_for(&mut self, field: &str, value: &str) {
        let started = Instant::now();
        while self.info(field) != value {
            assert!(started.elapsed() < TIMEOUT, "timed out waiting for {field} to become {value}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn bgsave(&mut self) {
        assert_eq!(self.call("BGSAVE"), "+Background saving started");
        self.wait_for("rdb_bgsave_in_progress", "0");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ignored = self.child.kill();
        let _ignored = self.child.wait();
    }
}

/// Returns the sorted file names in a directory, excluding the server log.
fn files(dir: &TempDir) -> Vec<String> {
    let names = fs::read_dir(dir.path())
        .expect("list the directory")
        .map(|file| file.expect("read a directory entry").file_name());
    let mut names: Vec<String> = names.map(|name| name.to_string_lossy().into_owned()).collect();
    names.retain(|name| name != "log");
    names.sort();
    names
}

fn log(dir: &TempDir) -> String {
    fs::read_to_string(dir.path().join("log")).expect("read the server log")
}

#[test]
fn saved_data_survives_restart() {
    let dir = TempDir::new().expect("create a temporary directory");
    let mut server = Server::start(dir.path(), &["--save", ""]);
    server.call("SET kept 1");
    assert_eq!(server.call("SAVE"), "+OK");
    server.call("SET background 2");
    server.bgsave();
    server.call("SET lost 3");
    drop(server);
    let mut server = Server::start(dir.path(), &["--save", "900 1"]);
    server.wait_for("loading", "0");
    assert_eq!(["kept", "background"].map(|key| server.call(&format!("GET {key}"))), ["1", "2"]);
    assert_eq!(
        (server.call("GET lost"), server.info("rdb_last_load_keys_loaded")),
        ("$-1".into(), "2".into())
    );
    // With save points configured, a clean shutdown saves the RDB.
    server.call("SET late 4");
    server.stream.get_mut().write_all(b"SHUTDOWN\r\n").expect("send SHUTDOWN");
    assert!(server.child.wait().expect("wait for the server to exit").success());
    let mut server = Server::start(dir.path(), &[]);
    server.wait_for("loading", "0");
    assert_eq!(server.call("GET late"), "4");
    assert_eq!(files(&dir), ["dump.rdb"]);
}

#[test]
fn failed_bgsave_rejects_writes_until_next_successful_save() {
    let dir = TempDir::new().expect("create a temporary directory");
    let mut server = Server::start(dir.path(), &["--save", "900 100000"]);
    server.call("DEBUG POPULATE 1000");
    server.bgsave();
    let old = fs::read(dir.path().join("dump.rdb")).expect("read the RDB");
    for fault in ["WRITE ENOSPC 0", "WRITE ENOSPC 5000", "WRITE EIO 100", "SYNC EIO", "RENAME EACCES"] {
        assert_eq!(server.call(&format!("DEBUG DISK-FAULT {fault}")), "+OK");
        assert!(server.call("SAVE").starts_with("-ERR Failed to persist data: "), "{fault}");
        server.bgsave();
        assert_eq!(server.info("rdb_last_bgsave_status"), "err");
        assert!(server.call("SET k v").starts_with("-MISCONF Redis is configured to save RDB"), "{fault}");
        assert!(server.call("PING").starts_with("-MISCONF Redis is configured to save RDB"), "{fault}");
        assert!(server.call("GET key:1").starts_with("value:1"), "reads must still be served");
        assert_eq!(
            fs::read(dir.path().join("dump.rdb")).expect("read the RDB"),
            old,
            "{fault}: the old RDB must be unchanged"
        );
        assert_eq!(files(&dir), ["dump.rdb"], "{fault}: no temporary file may remain");
        assert_eq!(server.call("CONFIG SET stop-writes-on-bgsave-error no"), "+OK");
        assert_eq!(server.call("SET k v"), "+OK");
        server.call("CONFIG SET stop-writes-on-bgsave-error yes");
        assert_eq!(server.call("DEBUG DISK-FAULT NONE"), "+OK");
        server.bgsave();
        assert_eq!(
            (server.info("rdb_last_bgsave_status"), server.call("SET k v")),
            ("ok".into(), "+OK".into())
        );
        server.call("DEL k");
        server.bgsave();
        assert_eq!(fs::read(dir.path().join("dump.rdb")).expect("read the RDB").len(), old.len());
        fs::write(dir.path().join("dump.rdb"), &old).expect("restore the old RDB");
    }
    assert!(log(&dir).contains("ERROR aikv: Failed to persist data: disk full"));
    // Short writes are not an error.
    server.call("DEBUG DISK-FAULT WRITE SHORT");
    assert_eq!(server.call("SAVE"), "+OK");
    assert_eq!(fs::read(dir.path().join("dump.rdb")).expect("read the RDB").len(), old.len());
}

#[test]
fn killed_child_preserves_old_rdb_and_leaves_no_temp_file() {
    let dir = TempDir::new().expect("create a temporary directory");
    let mut server = Server::start(dir.path(), &["--save", "900 100000"]);
    server.call("SET k old");
    assert_eq!(server.call("SAVE"), "+OK");
    let old = fs::read(dir.path().join("dump.rdb")).expect("read the RDB");
    server.call("CONFIG SET rdb-key-save-delay 10000000");
    server.call("SET k new");
    server.call("BGSAVE");
    assert_eq!(server.call("BGSAVE"), "-ERR Background save already in progress");
    assert_eq!(server.call("SAVE"), "-ERR Background save already in progress");
    let started = Instant::now();
    let child = loop {
        let found = files(&dir)
            .into_iter()
            .find_map(|name| name.strip_prefix("temp-")?.strip_suffix(".rdb")?.parse::<u32>().ok());
        if let Some(pid) = found {
            break pid;
        }
        assert!(started.elapsed() < TIMEOUT, "timed out waiting for the child's temporary file");
        std::thread::sleep(Duration::from_millis(10));
    };
    common::signal(child, libc::SIGKILL);
    server.wait_for("rdb_bgsave_in_progress", "0");
    assert_eq!(server.info("rdb_last_bgsave_status"), "err");
    assert_eq!(files(&dir), ["dump.rdb"]);
    assert_eq!(fs::read(dir.path().join("dump.rdb")).expect("read the RDB"), old);
    // FLUSHALL kills a running child and, with save points configured, saves an empty RDB.
    server.call("CONFIG SET stop-writes-on-bgsave-error no");
    server.call("BGSAVE");
    server.call("CONFIG SET rdb-key-save-delay 0");
    assert_eq!(server.call("FLUSHALL"), "+OK");
    server.wait_for("rdb_bgsave_in_progress", "0");
    assert_eq!(
        (files(&dir), server.info("rdb_changes_since_last_save")),
        (vec!["dump.rdb".into()], "0".into())
    );
    assert!(fs::read(dir.path().join("dump.rdb")).expect("read the RDB").len() < old.len());
}

#[test]
fn corrupt_rdb_is_reported_and_aborts_startup() {
    let dir = TempDir::new().expect("create a temporary directory");
    let mut server = Server::start(dir.path(), &["--save", ""]);
    server.call("DEBUG POPULATE 100");
    assert_eq!(server.call("SAVE"), "+OK");
    drop(server);
    let file = dir.path().join("dump.rdb");
    let valid = fs::read(&file).expect("read the RDB");
    let mut flipped = valid.clone();
    flipped[valid.len() / 2] ^= 4;
    for corrupt in [&flipped[..], &valid[..valid.len() / 2]] {
        fs::write(&file, corrupt).expect("write the corrupt RDB");
        let mut command = Command::new(env!("CARGO_BIN_EXE_aikv"));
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
    let dir = TempDir::new().expect("create a temporary directory");
    let mut server = Server::start(dir.path(), &["--save", ""]);
    server.call("DEBUG POPULATE 3000 key 1000");
    server.call("CONFIG SET rdbcompression no");
    assert_eq!(server.call("SAVE"), "+OK");
    drop(server);
    let slow = ["--key-load-delay", "1000", "--loading-process-events-interval-bytes", "2048"];
    let mut server = Server::start(dir.path(), &slow);
    assert_eq!(server.call("GET key:1"), "-LOADING Redis is loading the dataset in memory");
    assert_eq!(server.info("loading"), "1");
    let loaded = server.info("loading_loaded_bytes").parse::<u64>().expect("the field is a number");
    std::thread::sleep(Duration::from_millis(50));
    assert!(server.info("loading_loaded_bytes").parse::<u64>().unwrap() > loaded, "loading must progress");
    server.call("CONFIG SET key-load-delay 0");
    server.wait_for("loading", "0");
    assert_eq!(server.call("DBSIZE"), ":3000");
}
