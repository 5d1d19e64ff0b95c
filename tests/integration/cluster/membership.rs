//! Forming a cluster, node identities, CLUSTER RESET and address changes.

use super::harness::{Cluster, text};
use crate::AIKV;
use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, ServerProcess, wait_until};
use std::io::{Read, Write};
use std::process::Command;

#[test]
fn standalone_servers_form_cluster_as_in_guide() {
    let cluster = Cluster::start(3, &[]);
    let kind = || ["cluster_enabled", "redis_mode"].map(|field| cluster.nodes[0].connect().info(field));
    assert_eq!(kind(), ["0", "standalone"]);
    cluster.meet();
    // Repeating MEET is harmless in either direction.
    cluster.meet();
    let back = format!("CLUSTER MEET 127.0.0.1 {}", cluster.nodes[0].port);
    assert_eq!(cluster.run(2, &back), Reply::Text("OK".into()));
    // Add slots one at a time, as the guide does.
    for slot in 0..50 {
        assert_eq!(cluster.run(0, &format!("CLUSTER ADDSLOTS {slot}")), Reply::Text("OK".into()));
    }
    let busy = cluster.run(1, "CLUSTER ADDSLOTS 7");
    assert_eq!(busy, Reply::Error("ERR Slot 7 is already busy".into()));
    assert_eq!(cluster.run(0, "CLUSTER DELSLOTSRANGE 0 49"), Reply::Text("OK".into()));
    cluster.assign_slots(3);
    assert_eq!(kind(), ["1", "cluster"]);
    for index in 0..3 {
        let nodes = text(cluster.run(index, "CLUSTER NODES"));
        assert_eq!((nodes.lines().count(), nodes.matches("myself").count()), (3, 1), "{nodes}");
        assert!(cluster.ports().iter().all(|port| nodes.contains(&format!("127.0.0.1:{port}@"))), "{nodes}");
    }
    // `foo` is in slot 12182, which the third node owns.
    let moved = Reply::Error(format!("MOVED 12182 127.0.0.1:{}", cluster.nodes[2].port));
    assert_eq!(cluster.run(0, "SET foo bar"), moved);
    assert_eq!(cluster.run(2, "SET foo bar"), Reply::Text("OK".into()));
    assert_eq!(
        cluster.run(2, "MGET foo bar"),
        Reply::Error("CROSSSLOT Keys in request don't hash to the same slot".into())
    );
    assert_eq!(cluster.run(2, "CLUSTER COUNTKEYSINSLOT 12182"), Reply::Int(1));
    // `GET #` refers to the element itself, not to a key in another slot.
    assert_eq!(cluster.run(2, "SORT {foo}list GET #"), Reply::Array(Vec::new()));
    // These commands could make one node's data diverge from its shard.
    for line in ["DEBUG LOADAOF", "DEBUG RELOAD NOSAVE", "FAILOVER"] {
        let rejected = matches!(cluster.run(2, line), Reply::Error(error) if error.contains("cluster"));
        assert!(rejected, "{line}");
    }
}

#[test]
fn enabling_cluster_mode_disconnects_clients_of_other_databases() {
    let metrics_port = free_port().to_string();
    let cluster = Cluster::start(1, &["--metrics-port", &metrics_port, "--slowlog-log-slower-than", "0"]);
    let clients = [(); 4].map(|()| cluster.nodes[0].connect());
    let [mut reads, mut watches, mut blocked, mut operator] = clients.map(|mut client| {
        assert_eq!(client.line("SELECT 3"), Reply::Text("OK".into()));
        client
    });
    // Leave a big key record that refers to database 3.
    assert_eq!(operator.line("SETRANGE big 5000 x"), Reply::Int(5001));
    assert_eq!(operator.line("DEL big"), Reply::Int(1));
    assert_eq!(watches.line("WATCH key"), Reply::Text("OK".into()));
    assert_eq!(watches.line("SELECT 0"), Reply::Text("OK".into()));
    let waiting = std::thread::spawn(move || blocked.try_call(&[b"BLPOP", b"list", b"0"]));
    wait_until("a blocked client", || cluster.nodes[0].connect().info("blocked_clients") == "1");
    assert_eq!(operator.line("CLUSTER ADDSLOTSRANGE 0 16383"), Reply::Text("OK".into()));
    assert_eq!(reads.try_call(&[b"GET", b"key"]), None);
    assert_eq!(watches.try_call(&[b"GET", b"key"]), None);
    assert_eq!(waiting.join().expect("no panic"), None);
    wait_until("the node to accept writes", || operator.line("SET key value") == Reply::Text("OK".into()));
    assert_eq!(cluster.run(0, "GET key"), Reply::Text("value".into()));
    assert!(matches!(cluster.run(0, "INFO everything"), Reply::Text(_)));
}

#[test]
fn cluster_reset_fails_pending_proposals() {
    let mut cluster = Cluster::start(3, &["--cluster-enabled", "yes"]);
    cluster.meet();
    assert_eq!(cluster.run(2, "CLUSTER ADDSLOTS 1"), Reply::Text("OK".into()));
    for node in &mut cluster.nodes[..2] {
        node.kill();
    }
    let mut client = cluster.nodes[2].connect();
    let waiter = std::thread::spawn(move || client.line("CLUSTER DELSLOTS 1"));
    let is_proposing = |client: &str| client.contains("cmd=cluster|delslots");
    wait_until("the proposal", || text(cluster.run(2, "CLIENT LIST")).lines().any(is_proposing));
    let mut operator = cluster.nodes[2].connect().into_stream();
    operator
        .write_all(b"CLUSTER RESET HARD\r\nCLUSTER ADDSLOTSRANGE 0 16383\r\n")
        .expect("send the commands");
    let mut replies = [0; 10];
    operator.read_exact(&mut replies).expect("two replies");
    assert_eq!(&replies, b"+OK\r\n+OK\r\n");
    let left = "ERR The node has left its cluster";
    assert_eq!(waiter.join().expect("no panic"), Reply::Error(left.into()));
}

#[test]
fn servers_sharing_dir_keep_node_ids_across_restart() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let path = dir.path().to_owned();
    let ports = [(); 3].map(|()| (free_port().to_string(), free_port().to_string()));
    let start = |(port, cluster_port): &(String, String)| {
        ServerProcess::aikv(&path, &["--port", port, "--cluster-port", cluster_port])
    };
    let nodes: Vec<ServerProcess> = ports.iter().map(start).collect();
    let mut cluster = Cluster { dirs: vec![dir], nodes, cluster_ports: Vec::new() };
    cluster.meet();
    cluster.assign_slots(3);
    assert_eq!(cluster.run(2, "SET foo bar"), Reply::Text("OK".into()));
    let names: Vec<String> = (0..3).map(|index| text(cluster.run(index, "CLUSTER MYID"))).collect();
    for node in &mut cluster.nodes {
        node.kill();
    }
    // Restart with the same options in reverse order.
    cluster.nodes = ports.iter().rev().map(start).collect();
    cluster.nodes.reverse();
    wait_until("the data to be served again", || cluster.run(2, "GET foo") == Reply::Text("bar".into()));
    let again: Vec<String> = (0..3).map(|index| text(cluster.run(index, "CLUSTER MYID"))).collect();
    assert_eq!(again, names);
}

#[test]
fn new_server_in_shared_dir_gets_new_node_id() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let port = || free_port().to_string();
    let ports = [(); 3].map(|()| (port(), port()));
    let start = |index: usize| {
        let (port, cluster_port) = &ports[index];
        let options = ["--cluster-enabled", "yes", "--port", port, "--cluster-port", cluster_port];
        ServerProcess::aikv(dir.path(), &options)
    };
    let name = |node: &ServerProcess| text(node.connect().line("CLUSTER MYID"));
    let (mut first, second) = (start(0), start(1));
    let names = [name(&first), name(&second)];
    assert_ne!(names[0], names[1]);
    first.kill();
    let third = start(2);
    assert!(!names.contains(&name(&third)), "the third server must get a new node ID");
    assert_eq!(name(&start(0)), names[0]);
}

#[test]
fn node_does_not_start_empty_while_its_previous_process_holds_the_directory() {
    let mut cluster = Cluster::start(1, &["--cluster-enabled", "yes"]);
    cluster.nodes[0].kill();
    let (dir, port) = (cluster.dirs[0].path(), cluster.nodes[0].port);
    assert!(aikv_sys::file::lock_until_exit(&dir.join("cluster/lock")).expect("lock the node directory"));
    let mut command = Command::new(AIKV);
    command.args(["--cluster-enabled", "yes", "--port", &port.to_string()]).arg("--dir").arg(dir);
    let mut node = ServerProcess::spawn(&mut command, dir, port);
    assert!(!node.wait_for_exit().success());
    assert!(node.log().contains("cluster is in use by another server"), "{}", node.log());
    assert!(!dir.join(format!("cluster-{port}")).exists());
}

/// The fourth node is not a voter in the metadata group, so no other node expects it to connect first.
#[test]
fn restarted_node_is_discovered_at_new_address() {
    let mut cluster = Cluster::start(4, &["--cluster-enabled", "yes"]);
    cluster.meet();
    for index in 0..4 {
        cluster.nodes[index].kill();
        cluster.cluster_ports[index] = free_port().to_string();
        cluster.restart(index);
        let new = format!(":{}@{} ", cluster.nodes[index].port, cluster.cluster_ports[index]);
        let knows = |other: usize| {
            let nodes = text(cluster.run(other, "CLUSTER NODES"));
            nodes.lines().any(|line| line.contains(&new) && !line.contains("fail"))
        };
        wait_until("the new address", || (0..4).all(knows));
    }
}

/// The topology has only the old addresses, so one node must MEET the others. That node sets
/// `cluster-announce-ip` to its new address, and the others do not set the option.
#[test]
fn meet_reconnects_nodes_after_all_addresses_change() {
    let bind_list = |host: &str| format!("{host} 127.0.0.1");
    let (old, new) = (bind_list("127.0.0.2"), bind_list("127.0.0.3"));
    let announced = |host| ["--cluster-announce-ip", host];
    let first = [&["--cluster-enabled", "yes", "--bind", &old][..], &announced("127.0.0.2")].concat();
    let mut cluster = Cluster::start(3, &first);
    cluster.meet();
    cluster.assign_slots(3);
    for node in &mut cluster.nodes {
        node.kill();
    }
    cluster.restart_with(0, &[&["--bind", &new][..], &announced("127.0.0.3")].concat());
    cluster.restart_with(1, &["--bind", &new]);
    cluster.restart_with(2, &["--bind", &new]);
    for other in 1..3 {
        let line = format!("CLUSTER MEET 127.0.0.3 {}", cluster.nodes[other].port);
        assert_eq!(cluster.run(0, &line), Reply::Text("OK".into()));
    }
    cluster.wait_until_discovered("127.0.0.3");
}

/// The topology has only the old cluster ports.
#[test]
fn meet_reconnects_nodes_after_all_cluster_ports_change() {
    let mut cluster = Cluster::start(3, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(3);
    for node in &mut cluster.nodes {
        node.kill();
    }
    for cluster_port in &mut cluster.cluster_ports {
        *cluster_port = free_port().to_string();
    }
    for index in 0..3 {
        cluster.restart(index);
    }
    cluster.meet();
    cluster.wait_until_discovered("127.0.0.1");
}
