//! Opens what earlier releases have stored. `tests/fixtures/stored/COMMIT` holds the directories that the
//! binary of that commit has written, and the replies that it gave for their contents.
//!
//! Never change those files. After a release, add its directory with `scripts/write-stored-data`.

use crate::AIKV;
use crate::cluster::format::copy_dir;
use crate::cluster::harness::{ELECTION_TIMEOUT, call, text};
use aikv_cluster::version::{FIRST_VERSION, MIN_PROTOCOL_VERSION, PROTOCOL_VERSION};
use aikv_testkit::port::free_port;
use aikv_testkit::{Readiness, Reply, ServerProcess, wait_until};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// The secret with which `scripts/write-stored-data` has created the cluster in HA mode.
const SECRET: &str = "a secret of sufficient length";

// The parts of `contents.jsonl` that each kind of directory holds.
const STANDALONE: &str = "keys data indexes dictionaries functions databases";
const HA: &str = "keys data indexes dictionaries functions databases overrides";
const NODE: &str = "keys data indexes dictionaries functions";
const SHARDS: &str = "keys data indexes dictionaries functions overrides";

/// The directory of one release in `tests/fixtures/stored`.
struct Release(PathBuf);

impl Release {
    fn all() -> Vec<Release> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/stored");
        let releases =
            Vec::from_iter(fs::read_dir(root).unwrap().map(|entry| Release(entry.unwrap().path())));
        assert!(!releases.is_empty());
        releases
    }

    fn copy(&self, name: &str) -> TempDir {
        println!("Opening {}", self.0.join(name).display());
        let dir = tempfile::tempdir().unwrap();
        copy_dir(&self.0.join(name), dir.path());
        dir
    }

    fn cluster_format(&self) -> u32 {
        read_format(&self.0.join("node"))
    }

    /// Checks that the primaries at `ports` reply as the release did. Each port gets all requests.
    #[track_caller]
    fn assert_contents(&self, ports: &[u16], parts: &str) {
        let contents = fs::read_to_string(self.0.join("contents.jsonl")).unwrap();
        let rows = contents.lines().map(|line| serde_json::from_str(line).unwrap());
        let rows: Vec<(String, Vec<String>, Value)> = rows.collect();
        for part in parts.split(' ') {
            assert!(rows.iter().any(|(name, ..)| name == part), "no part {part}");
            for (_, request, expected) in rows.iter().filter(|(name, ..)| name == part) {
                if part == "keys" {
                    assert_eq!(Value::from(key_names(ports)), *expected);
                    continue;
                }
                let args = Vec::from_iter(request.iter().map(String::as_bytes));
                for mut port in ports.iter().copied() {
                    let reply = call(ports, &mut port, &args).expect("a reply");
                    assert_eq!(to_json(reply), *expected, "{request:?}");
                }
            }
        }
    }
}

/// Returns the node directory of a cluster of one node, in the oldest format that this release reads.
pub fn oldest_node_dir() -> PathBuf {
    let mut releases = Release::all();
    releases.retain(|release| release.cluster_format() == FIRST_VERSION.0);
    releases.iter().map(|release| release.0.join("node/cluster")).min().expect("a release with that format")
}

fn read_format(data_dir: &Path) -> u32 {
    fs::read_to_string(data_dir.join("cluster/format")).unwrap().trim().parse().unwrap()
}

fn to_json(reply: Reply) -> Value {
    match reply {
        Reply::Text(text) => text.into(),
        Reply::Error(error) => serde_json::json!({ "error": error }),
        Reply::Int(number) => number.into(),
        Reply::Nil => Value::Null,
        Reply::Array(elements) => elements.into_iter().map(to_json).collect(),
    }
}

fn run(mut port: u16, line: &str) -> Reply {
    let args = Vec::from_iter(line.split(' ').map(str::as_bytes));
    let reply = call(&[port], &mut port, &args).expect("a reply");
    assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    reply
}

fn key_names(ports: &[u16]) -> Vec<String> {
    let mut names = Vec::new();
    for port in ports {
        let Reply::Array(keys) = run(*port, "KEYS *") else { panic!("KEYS must return an array") };
        names.extend(keys.into_iter().map(text));
    }
    names.sort();
    names
}

fn tool(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(AIKV);
    command.args(line.split(' ')).current_dir(dir).env_clear();
    command
}

#[track_caller]
fn run_tool(dir: &Path, line: &str) {
    let output = tool(dir, line).output().unwrap();
    assert!(output.status.success(), "aikv {line}: {output:?}");
}

fn undo_line(port: u16, answer: &str) -> String {
    format!("undo 127.0.0.1:{port} --work-dir . {answer}")
}

/// Flushes a primary, and brings its data back from the stored snapshot and log.
fn flush_and_undo(port: u16, confirmation: &str) {
    let work = tempfile::tempdir().unwrap();
    run(port, "FLUSHALL");
    // A leader can acknowledge a write that only its followers have stored so far.
    let is_logged = || tool(work.path(), &undo_line(port, "--dry-run")).output().unwrap().status.success();
    wait_until("the flush in the log", is_logged);
    run_tool(work.path(), &undo_line(port, confirmation));
}

fn start(dir: &Path, options: &str) -> ServerProcess {
    ServerProcess::aikv(dir, &Vec::from_iter(options.split_whitespace()))
}

/// Starts a node at new addresses, because the stored ports need not be free.
fn start_node(dir: &Path, options: &str) -> ServerProcess {
    // A copy starts elsewhere only without this file, which 0.1.0 has not written.
    _ = fs::remove_file(dir.join("cluster/seeds"));
    let options = format!("--bind 127.0.0.1 --dir . --cluster-port {} {options}", free_port());
    let args = Vec::from_iter(options.split(' ').chain(ELECTION_TIMEOUT.iter().copied()));
    ServerProcess::start(AIKV, dir, &args, Readiness::Listening)
}

fn wait_for_text(port: u16, command: [&str; 2], part: &str) {
    wait_until(part, || {
        let client = ServerProcess::try_connect(port);
        let reply = client.and_then(|mut client| client.try_call(&command.map(str::as_bytes)));
        matches!(reply, Some(Reply::Text(text)) if text.contains(part))
    });
}

fn wait_until_upgraded(nodes: &[ServerProcess]) {
    for node in nodes {
        wait_for_text(node.port, ["INFO", "raft"], &format!("raft_cluster_version:{PROTOCOL_VERSION}\r"));
        assert_eq!(read_format(node.dir()), PROTOCOL_VERSION.0);
    }
}

#[test]
fn each_earlier_cluster_format_is_stored() {
    let formats = Vec::from_iter(Release::all().iter().map(Release::cluster_format));
    assert!((FIRST_VERSION.0..PROTOCOL_VERSION.0).all(|format| formats.contains(&format)));
    assert!(formats.iter().all(|format| *format >= FIRST_VERSION.0), "{formats:?}");
}

#[test]
fn dump_opens_whole_and_survives_a_restart() {
    for release in Release::all() {
        let dir = release.copy("dump");
        for _ in 0..2 {
            let mut server = start(dir.path(), "");
            release.assert_contents(&[server.port], STANDALONE);
            server.shut_down(b"SAVE");
        }
    }
}

#[test]
fn aof_opens_whole_and_its_history_undoes_a_flush() {
    let options = format!("--appendonly yes --history-max-size 1gb --history-max-age {}", i32::MAX);
    for release in Release::all() {
        let (dir, work) = (release.copy("aof"), tempfile::tempdir().unwrap());
        let mut server = start(dir.path(), &options);
        release.assert_contents(&[server.port], STANDALONE);

        run(server.port, &format!("DEL {}", key_names(&[server.port]).join(" ")));
        run_tool(work.path(), &undo_line(server.port, "--yes"));
        assert_eq!(run(server.port, "DEL flushed"), Reply::Int(1), "only the history has this key");
        release.assert_contents(&[server.port], STANDALONE);

        server.shut_down(b"NOSAVE");
        let server = start(dir.path(), &options);
        release.assert_contents(&[server.port], STANDALONE);
    }
}

#[test]
fn history_is_restored_into_a_new_directory() {
    for release in Release::all() {
        let (dir, work) = (release.copy("aof"), tempfile::tempdir().unwrap());
        run_tool(work.path(), &format!("restore {} --until flush --data-dir data", dir.path().display()));
        let server = start(&work.path().join("data"), "");
        assert_eq!(run(server.port, "DEL flushed"), Reply::Int(1));
        release.assert_contents(&[server.port], STANDALONE);
    }
}

#[test]
fn single_node_opens_whole_with_its_slots() {
    for release in Release::all() {
        let dir = release.copy("node");
        let node = [start_node(dir.path(), "--cluster-enabled yes --cluster-require-full-coverage no")];
        wait_until_upgraded(&node);
        wait_for_text(node[0].port, ["CLUSTER", "NODES"], " 0 2-16383\n");
        run(node[0].port, "CLUSTER ADDSLOTS 1");
        release.assert_contents(&[node[0].port], NODE);
    }
}

/// Starts the first `count` nodes of a cluster in HA mode. Returns them with their service ports.
fn start_ha_nodes(dir: &Path, count: usize) -> (Vec<ServerProcess>, Vec<u16>) {
    let [ports, service_ports] = [(); 2].map(|()| Vec::from_iter((0..count).map(|_| free_port())));
    let seeds = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}"))).join(",");
    fs::write(dir.join("secret"), SECRET).unwrap();
    let nodes = Vec::from_iter((0..count).map(|index| {
        let node_dir = dir.join(index.to_string());
        let options = format!(
            "--cluster-mode ha --port {} --service-port {} --cluster-seeds {seeds} \
             --cluster-secret-file ../secret",
            ports[index], service_ports[index]
        );
        start_node(&node_dir, &options)
    }));
    (nodes, service_ports)
}

/// Starts all `count` nodes of a cluster in HA mode, and waits until they serve.
fn start_ha(dir: &Path, count: usize) -> (Vec<ServerProcess>, Vec<u16>) {
    let (nodes, service_ports) = start_ha_nodes(dir, count);
    wait_until_upgraded(&nodes);
    for port in &service_ports {
        wait_for_text(*port, ["ECHO", "served"], "served");
    }
    (nodes, service_ports)
}

#[test]
fn first_node_to_start_takes_only_the_format_of_the_last_release() {
    for release in Release::all() {
        let dir = release.copy("ha");
        let (nodes, _) = start_ha_nodes(dir.path(), 1);
        let version = format!("raft_cluster_version:{}\r", release.cluster_format());
        wait_for_text(nodes[0].port, ["INFO", "raft"], &version);
        assert_eq!(read_format(nodes[0].dir()), MIN_PROTOCOL_VERSION.0);
    }
}

#[test]
fn standby_opens_whole_and_continues_without_a_copy() {
    // Release 0.1.0 has no standbys.
    for release in Release::all().into_iter().filter(|release| release.cluster_format() > FIRST_VERSION.0) {
        let (source_dir, dir) = (release.copy("ha"), release.copy("standby"));
        let (_nodes, ports) = start_ha(dir.path(), 1);
        let standby = ports[0];
        wait_for_text(standby, ["INFO", "replication"], "standby_source:127.0.0.1:61021\r");
        release.assert_contents(&ports, "keys data indexes dictionaries databases");

        // Without REPLACE, a standby that has data accepts only a partial resync.
        let (_source_nodes, source_ports) = start_ha(source_dir.path(), 3);
        run(source_ports[0], "SET later written");
        run(standby, &format!("REPLICAOF 127.0.0.1 {}", source_ports[0]));
        wait_for_text(standby, ["GET", "later"], "written");

        run(standby, "REPLICAOF NO ONE");
        run(standby, "DEL later");
        release.assert_contents(&ports, STANDALONE);
    }
}

#[test]
fn ha_mode_opens_whole_on_each_node_and_undoes_a_flush() {
    for release in Release::all() {
        let dir = release.copy("ha");
        let (nodes, service_ports) = start_ha(dir.path(), 3);
        for (node, port) in nodes.iter().zip(service_ports.iter().copied()) {
            wait_until("the node to lead", || {
                node.connect().info("service_state") == "serving" || {
                    node.connect().line("CLUSTER FAILOVER");
                    false
                }
            });
            release.assert_contents(&[port], HA);
        }
        flush_and_undo(service_ports[2], "--yes");
        release.assert_contents(&service_ports[2..], HA);

        drop(nodes);
        let (_nodes, service_ports) = start_ha(dir.path(), 3);
        release.assert_contents(&service_ports[..1], HA);
    }
}

fn start_shards(dir: &Path) -> ([ServerProcess; 2], [u16; 2]) {
    let options = "--cluster-enabled yes --cluster-wide-settings yes";
    let nodes = ["0", "1"].map(|name| start_node(&dir.join(name), options));
    let ports = [nodes[0].port, nodes[1].port];
    let meet = format!("CLUSTER MEET 127.0.0.1 {}", ports[1]);
    wait_until("the introduction", || nodes[0].connect().line(&meet) == Reply::Text("OK".into()));
    for port in ports {
        for listed in ports {
            wait_for_text(port, ["CLUSTER", "NODES"], &format!("127.0.0.1:{listed}@"));
        }
        wait_for_text(port, ["CLUSTER", "INFO"], "cluster_state:ok");
    }
    wait_until_upgraded(&nodes);
    (nodes, ports)
}

#[test]
fn shards_open_whole_and_undo_a_flush() {
    for release in Release::all() {
        let dir = release.copy("shards");
        let (nodes, ports) = start_shards(dir.path());
        release.assert_contents(&ports, SHARDS);
        for port in ports {
            flush_and_undo(port, "--one-shard --yes");
        }
        release.assert_contents(&ports, SHARDS);

        drop(nodes);
        let (_nodes, ports) = start_shards(dir.path());
        release.assert_contents(&ports, SHARDS);
    }
}

#[test]
fn backup_is_restored_into_a_stopped_and_a_running_server() {
    for release in Release::all() {
        let (backup, work) = (release.copy("backup"), tempfile::tempdir().unwrap());
        let backup = backup.path().display();
        run_tool(work.path(), &format!("restore {backup} --data-dir data"));
        let server = start(&work.path().join("data"), "");
        release.assert_contents(&[server.port], NODE);

        let server = start(work.path(), "");
        let target = format!("--to 127.0.0.1:{}", server.port);
        run(server.port, "SET replaced 1");
        run_tool(work.path(), &format!("restore {backup} {target} --no-save --yes"));
        run_tool(work.path(), &format!("import {backup} {target} --parts users,options"));
        release.assert_contents(&[server.port], SHARDS);
    }
}
