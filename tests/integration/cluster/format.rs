//! Guards the format of the node directory. `tests/fixtures/node-format-N` is a node directory written by a
//! release with format N. There is one for each format that this release reads.
//!
//! After raising the format version, add its directory, and keep that of the previous release:
//! `AIKV_UPDATE_FIXTURES=1 cargo test --test integration cluster::format::directory_of_each`

use super::harness::{Cluster, text};
use crate::AIKV;
use aikv_cluster::version::{MIN_PROTOCOL_VERSION, PROTOCOL_VERSION};
use aikv_testkit::{Reply, wait_until};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The size of the Raft log at which a shard takes a snapshot.
const SNAPSHOT_THRESHOLD_MIB: usize = 64;

pub fn fixture(format: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/node-format-{format}"))
}

pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("create a directory");
    for entry in fs::read_dir(from).expect("the directory exists").flatten() {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_dir(&from, &to);
        } else {
            fs::copy(&from, &to).expect("copy a file");
        }
    }
}

/// Returns the total size of the files in a directory, and whether one of them is an RDB file.
fn inspect_dir(dir: &Path) -> (u64, bool) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.fold((0, false), |(bytes, has_rdb), entry| {
        let (nested_bytes, _) = inspect_dir(&entry.path());
        let own_bytes = entry.metadata().map_or(0, |metadata| metadata.len());
        (
            bytes + nested_bytes + own_bytes,
            has_rdb || entry.path().extension().is_some_and(|end| end == "rdb"),
        )
    })
}

/// Writes a directory with a shard snapshot, later log entries and several topology changes.
fn write_fixture(to: &Path) {
    let mut cluster = Cluster::start(1, &["--cluster-enabled", "yes"]);
    let dir = cluster.dirs[0].path().join("cluster");
    cluster.assign_slots(1);
    cluster.run_ok(0, "SET in-snapshot 1");
    let mut client = cluster.nodes[0].connect();
    // Write a single entry that exceeds the threshold. Compaction then removes that whole entry from the log,
    // so the fixture stays small.
    let filler = vec![b'x'; (SNAPSHOT_THRESHOLD_MIB + 1) << 20];
    client.line("MULTI");
    client.call(&[b"SET", b"filler", &filler]);
    client.line("DEL filler");
    client.line("EXEC");
    wait_until("a snapshot", || matches!(inspect_dir(&dir), (..100_000, true)));
    cluster.run_ok(0, "SET in-log 2");
    cluster.run_ok(0, "FT.CREATE saved SCHEMA n NUMERIC");
    for line in ["MULTI", "CLUSTER DELSLOTS 1 2", "CLUSTER ADDSLOTS 2", "EXEC"] {
        client.line(line);
    }
    cluster.nodes[0].shut_down(b"NOSAVE");
    let _absent = fs::remove_dir_all(to);
    copy_dir(&dir, to);
}

#[test]
fn directory_of_each_supported_format_is_loaded() {
    if std::env::var_os("AIKV_UPDATE_FIXTURES").is_some() {
        write_fixture(&fixture(PROTOCOL_VERSION.0));
    }
    for format in MIN_PROTOCOL_VERSION.0..PROTOCOL_VERSION.0 {
        load_fixture(format);
    }
}

fn load_fixture(format: u32) {
    let mut cluster = Cluster::start(1, &["--cluster-enabled", "yes"]);
    cluster.nodes[0].kill();
    let dir = cluster.dirs[0].path().join("cluster");
    fs::remove_dir_all(&dir).expect("remove the new directory");
    copy_dir(&fixture(format), &dir);
    cluster.restart_with(0, &["--cluster-require-full-coverage", "no"]);
    wait_until("the logged key", || cluster.run(0, "GET in-log") == Reply::Text("2".into()));
    assert_eq!(cluster.run(0, "GET in-snapshot"), Reply::Text("1".into()));
    let nodes = text(cluster.run(0, "CLUSTER NODES"));
    assert!(nodes.ends_with(" 0 2-16383\n"), "{nodes}");
    cluster.run_ok(0, "CLUSTER ADDSLOTS 1");
    cluster.run_ok(0, "SET new 3");
    assert_eq!(cluster.run(0, "FT.SEARCH saved *"), Reply::Array(vec![Reply::Int(0)]));
    let current = PROTOCOL_VERSION.to_string();
    wait_until("the cluster version", || cluster.nodes[0].connect().info("raft_cluster_version") == current);
    assert_eq!(fs::read_to_string(dir.join("format")).expect("read the format").trim(), current);
}

/// Returns the contents of all files below `dir`.
pub fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(dir).expect("the directory exists").flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            files.extend(read_files(&path));
        } else if !path.is_symlink() {
            files.insert(path.clone(), fs::read(&path).expect("read a file"));
        }
    }
    files
}

#[test]
fn directory_of_an_older_or_newer_format_is_rejected_and_left_unchanged() {
    for format in [4, 99] {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let node_dir = dir.path().join("cluster");
        copy_dir(&fixture(MIN_PROTOCOL_VERSION.0), &node_dir);
        fs::write(node_dir.join("format"), format!("{format}\n")).expect("write the format file");
        let files = read_files(&node_dir);
        let mut command = Command::new(AIKV);
        command.args(["--cluster-enabled", "yes", "--port", &aikv_testkit::port::free_port().to_string()]);
        let output =
            command.arg("--dir").arg(dir.path()).current_dir(dir.path()).output().expect("run the server");
        let log = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let reason = format!("cluster/format: the directory has format {format}");
        assert!(!output.status.success() && log.contains(&reason) && log.contains("aikv import"), "{log}");
        assert_eq!(read_files(&node_dir), files);
    }
}
