//! A second process that runs on a copy of a node's directory.

use super::format::{copy_dir, read_files};
use super::harness::{Cluster, text};
use crate::AIKV;
use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, ServerProcess, wait_until};
use std::fs;
use std::process::Command;
use tempfile::TempDir;

const DUPLICATE: &str = "Another process with the node ID";

/// Starts three nodes. The first has all slots and one key. Also returns a copy of its directory, which
/// may start at any address.
fn cluster_with_copy() -> (Cluster, TempDir) {
    let cluster = Cluster::start(3, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    wait_until("the first write", || cluster.run(0, "SET key old") == Reply::Text("OK".into()));
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let source = cluster.dirs[0].path().join("cluster");
    // The files must not change during the copy.
    cluster.nodes[0].signal(libc::SIGSTOP);
    let copied = Command::new("cp").arg("-r").arg(source).arg(dir.path()).status();
    cluster.nodes[0].signal(libc::SIGCONT);
    assert!(copied.expect("run cp").success());
    fs::remove_file(dir.path().join("cluster/seeds")).expect("allow another address");
    (cluster, dir)
}

fn start_copy(dir: &TempDir) -> ServerProcess {
    let port = free_port();
    let mut command = Command::new(AIKV);
    command.args(["--cluster-enabled", "yes", "--port", &port.to_string()]);
    ServerProcess::spawn(command.args(["--cluster-port", &free_port().to_string()]), dir.path(), port)
}

fn is_listed(cluster: &Cluster, port: u16) -> bool {
    (1..3).all(|index| text(cluster.run(index, "CLUSTER NODES")).contains(&format!(":{port}@")))
}

fn serves_key(port: u16) -> bool {
    let reply = ServerProcess::try_connect(port).and_then(|mut client| client.try_call(&[b"GET", b"key"]));
    matches!(reply, Some(Reply::Text(_)))
}

#[test]
fn copy_without_seeds_starts_only_at_the_address_of_its_last_run() {
    let (mut cluster, other) = cluster_with_copy();
    cluster.nodes[0].kill();
    let (node_dir, copy_of_node) = (cluster.dirs[0].path().join("cluster"), other.path().join("cluster"));
    fs::remove_dir_all(&copy_of_node).unwrap();
    copy_dir(&node_dir, &copy_of_node);
    let contents = || {
        let mut files = read_files(&copy_of_node);
        files.retain(|path, _| !path.ends_with("port"));
        files
    };
    let (before, last_port) = (contents(), cluster.nodes[0].port);
    for (host, port) in [("127.0.0.1", free_port()), ("127.0.0.2", last_port)] {
        let mut command = Command::new(AIKV);
        command.args(["--cluster-enabled", "yes", "--bind", host, "--port", &port.to_string()]);
        let mut copy = ServerProcess::spawn(&mut command, other.path(), port);
        assert!(!copy.wait_for_exit().success() && contents() == before, "{}", copy.log());
        let reason = format!("its last run had another address, 127.0.0.1 with port {last_port}");
        assert!(copy.log().contains(&reason), "{}", copy.log());
    }

    fs::remove_dir_all(&node_dir).unwrap();
    copy_dir(&copy_of_node, &node_dir);
    cluster.restart(0);
    assert!(cluster.nodes[0].log().contains("a copied data directory"));
    wait_until("the key", || serves_key(last_port));
}

#[test]
fn copy_of_a_running_node_serves_nothing_and_exits() {
    let (cluster, dir) = cluster_with_copy();
    cluster.run_ok(0, "SET key new");
    let mut copy = start_copy(&dir);
    wait_until("the refusal", || {
        assert!(!serves_key(copy.port) && is_listed(&cluster, cluster.nodes[0].port), "{}", copy.log());
        copy.log().contains(DUPLICATE)
    });
    assert!(!copy.wait_for_exit().success());
    wait_until("a peer's warning", || {
        cluster.nodes[1..].iter().any(|node| node.log().contains("another process with the node ID"))
    });
    assert!(is_listed(&cluster, cluster.nodes[0].port));
    assert_eq!(cluster.run(0, "GET key"), Reply::Text("new".into()));
}

/// SIGSTOP simulates a power loss: the node's connections stay open, but the node sends nothing.
#[test]
fn node_moves_while_its_old_connections_are_open() {
    let (mut cluster, dir) = cluster_with_copy();
    cluster.nodes[0].signal(libc::SIGSTOP);
    let moved = start_copy(&dir);
    wait_until("the new address", || is_listed(&cluster, moved.port) && serves_key(moved.port));
    cluster.nodes[0].signal(libc::SIGCONT);
    assert!(!cluster.nodes[0].wait_for_exit().success());
    assert!(cluster.nodes[0].log().contains(DUPLICATE));
    assert!(is_listed(&cluster, moved.port) && serves_key(moved.port));
    drop(moved);
    cluster.restart(0);
    assert!(cluster.nodes[0].log().contains("a copied data directory"));
}
