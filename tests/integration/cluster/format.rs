//! Guards the format of the node directory. `tests/fixtures/node-format-N` is a node directory written by a
//! release with format N. Every later release must load it.
//!
//! After raising the format version, add its directory and keep the older ones:
//! `AIKV_UPDATE_FIXTURES=1 cargo test --test integration cluster::format::directories`

use super::harness::{Cluster, text};
use crate::AIKV;
use aikv_cluster::version::{PROTOCOL_VERSION, SEARCH_VERSION};
use aikv_testkit::{Reply, wait_until};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The size of the Raft log at which a shard takes a snapshot.
const SNAPSHOT_THRESHOLD_MIB: usize = 64;

fn fixture(format: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/node-format-{format}"))
}

fn copy_dir(from: &Path, to: &Path) {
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
fn directories_of_all_formats_are_loaded() {
    if std::env::var_os("AIKV_UPDATE_FIXTURES").is_some() {
        write_fixture(&fixture(PROTOCOL_VERSION.0));
    }
    for format in 1..=PROTOCOL_VERSION.0 {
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
        if format >= SEARCH_VERSION.0 {
            assert_eq!(cluster.run(0, "FT.SEARCH saved *"), Reply::Array(vec![Reply::Int(0)]));
        }
        // FT.CREATE needs a recent cluster version. The node's proposals above have recorded its new protocol
        // version in the topology.
        cluster.run_ok(0, "FT.CREATE new SCHEMA n NUMERIC");
    }
}

#[test]
fn directory_of_a_newer_release_is_rejected_and_left_unchanged() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let node_dir = dir.path().join("cluster");
    copy_dir(&fixture(1), &node_dir);
    fs::write(node_dir.join("format"), "99\n").expect("write the format file");
    let mut command = Command::new(AIKV);
    command.args(["--cluster-enabled", "yes", "--port", &aikv_testkit::port::free_port().to_string()]);
    let output =
        command.arg("--dir").arg(dir.path()).current_dir(dir.path()).output().expect("run the server");
    let log = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(!output.status.success() && log.contains("the directory has format 99"), "{log}");
    assert_eq!(fs::read(node_dir.join("node")).ok(), fs::read(fixture(1).join("node")).ok());
}
