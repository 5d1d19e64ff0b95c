//! Cluster tests with real server processes, set up as an operator would with CLUSTER MEET, ADDSLOTS and
//! REPLICATE. Primaries are killed under load, and every acknowledged write must survive. The Raft logic
//! itself is tested by the simulator in `aikv-cluster`, which can time faults more precisely.

use crate::common::port::free_port;
use crate::common::{Reply, ServerProcess, TEST_TIMEOUT, serial_guard, wait_until};
use std::io::{Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const SLOTS: usize = 16384;

struct Cluster {
    dirs: Vec<tempfile::TempDir>,
    nodes: Vec<ServerProcess>,
    /// Explicit cluster ports, because outgoing connections may occupy the default ones.
    cluster_ports: Vec<String>,
}

fn text(reply: Reply) -> String {
    match reply {
        Reply::Text(text) => text,
        other => panic!("expected a string, got {other:?}"),
    }
}

impl Cluster {
    /// Starts `size` independent servers.
    fn start(size: usize, args: &[&str]) -> Cluster {
        let dirs: Vec<_> =
            (0..size).map(|_| tempfile::tempdir().expect("create a temporary directory")).collect();
        let cluster_ports: Vec<String> = dirs.iter().map(|_| free_port().to_string()).collect();
        let start = |(dir, cluster_port): (&tempfile::TempDir, &String)| {
            ServerProcess::aikv(dir.path(), &[args, &["--cluster-port", cluster_port]].concat())
        };
        let nodes = dirs.iter().zip(&cluster_ports).map(start).collect();
        Cluster { dirs, nodes, cluster_ports }
    }

    /// Starts a cluster of `shards` primaries that cover all slots, each with one online replica.
    fn with_replicas(shards: usize) -> Cluster {
        let cluster = Cluster::start(2 * shards, &["--cluster-enabled", "yes"]);
        cluster.meet();
        cluster.assign_slots(shards);
        for index in 0..shards {
            let primary = text(cluster.run(index, "CLUSTER MYID"));
            assert_eq!(
                cluster.run(shards + index, &format!("CLUSTER REPLICATE {primary}")),
                Reply::Text("OK".into())
            );
        }
        let is_replica = |index: usize| cluster.nodes[index].connect().info("role") == "slave";
        wait_until("the replica role", || (shards..2 * shards).all(is_replica));
        let could_take_over =
            |index: usize| text(cluster.run(index, "INFO replication")).contains("state=online");
        wait_until("replicas to come online", || (0..shards).all(could_take_over));
        cluster
    }

    fn run(&self, index: usize, line: &str) -> Reply {
        self.nodes[index].connect().line(line)
    }

    fn meet(&self) {
        for node in &self.nodes[1..] {
            let port = node.port.to_string();
            let met = self.nodes[0].connect().try_call(&[b"CLUSTER", b"MEET", b"127.0.0.1", port.as_bytes()]);
            assert_eq!(met, Some(Reply::Text("OK".into())), "{}", self.describe());
        }
    }

    fn assign_slots(&self, shards: usize) {
        for index in 0..shards {
            let (first, last) = (SLOTS * index / shards, SLOTS * (index + 1) / shards - 1);
            let line = format!("CLUSTER ADDSLOTSRANGE {first} {last}");
            assert_eq!(self.run(index, &line), Reply::Text("OK".into()));
        }
        let start_time = Instant::now();
        let is_ok = |index: usize| text(self.run(index, "CLUSTER INFO")).contains("cluster_state:ok");
        while !(0..self.nodes.len()).all(is_ok) {
            assert!(
                start_time.elapsed() < TEST_TIMEOUT,
                "slot assignment did not converge\n{}",
                self.describe()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns each node's CLUSTER NODES output and server log, for failure messages.
    fn describe(&self) -> String {
        // Servers that share a directory also share the log file.
        let dir = |index: usize| self.dirs[index.min(self.dirs.len() - 1)].path();
        let log = |index: usize| std::fs::read_to_string(dir(index).join("server.log")).unwrap_or_default();
        let nodes = |index: usize| self.nodes[index].connect().try_call(&[b"CLUSTER", b"NODES"]);
        let node = |index: usize| format!("{:?}\n{}", nodes(index), log(index));
        (0..self.nodes.len()).map(node).collect::<Vec<_>>().join("\n")
    }

    /// Waits until every node lists all nodes as healthy at `host`.
    fn wait_until_discovered(&self, host: &str) {
        let is_found = |nodes: &str, cluster_port: &String| {
            let is_at_address = |line: &&str| {
                line.contains(&format!(" {host}:")) && line.contains(&format!("@{cluster_port} "))
            };
            nodes.lines().find(is_at_address).is_some_and(|line| !line.contains("fail"))
        };
        let lists_all = |index: usize| {
            let nodes = text(self.run(index, "CLUSTER NODES"));
            let is_ok = text(self.run(index, "CLUSTER INFO")).contains("cluster_state:ok");
            is_ok && self.cluster_ports.iter().all(|cluster_port| is_found(&nodes, cluster_port))
        };
        wait_until("all nodes to be rediscovered", || (0..self.nodes.len()).all(lists_all));
    }

    fn ports(&self) -> Vec<u16> {
        self.nodes.iter().map(|node| node.port).collect()
    }

    fn restart(&mut self, index: usize) {
        self.restart_with(index, &[]);
    }

    fn restart_with(&mut self, index: usize, extra_args: &[&str]) {
        let port = self.nodes[index].port.to_string();
        // Reuse the ports, so that the node returns at the address that the others know.
        let args =
            ["--cluster-enabled", "yes", "--port", &port, "--cluster-port", &self.cluster_ports[index]];
        self.nodes[index] = ServerProcess::aikv(self.dirs[index].path(), &[&args, extra_args].concat());
    }
}

/// Sends a command like a cluster client, following redirects and retrying temporary errors. Returns `None`
/// if the connection was lost before the reply.
fn call(ports: &[u16], current_port: &mut u16, args: &[&[u8]]) -> Option<Reply> {
    let start_time = Instant::now();
    while start_time.elapsed() < TEST_TIMEOUT {
        let client = ServerProcess::try_connect(*current_port);
        let Some(mut client) = client else {
            *current_port = ports[start_time.elapsed().subsec_millis() as usize % ports.len()];
            std::thread::sleep(Duration::from_millis(5));
            continue;
        };
        match client.try_call(args) {
            Some(Reply::Error(error)) if error.starts_with("MOVED") => {
                let port = error.rsplit_once(':').expect("an address").1;
                *current_port = port.parse().expect("a port");
                std::thread::sleep(Duration::from_millis(1));
            }
            Some(Reply::Error(error))
                if error.starts_with("CLUSTERDOWN") || error.starts_with("TRYAGAIN") =>
            {
                std::thread::sleep(Duration::from_millis(5));
            }
            None => {
                *current_port = ports[start_time.elapsed().subsec_millis() as usize % ports.len()];
                return None;
            }
            reply => return reply,
        }
    }
    panic!("no node serves {:?}", String::from_utf8_lossy(args[1]));
}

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
    cluster.nodes[..2].iter_mut().for_each(ServerProcess::kill);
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
fn published_message_is_delivered_once() {
    let cluster = Cluster::with_replicas(1);
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let primary = format!("127.0.0.1 {}", cluster.nodes[0].port);
    let outside = ServerProcess::aikv(dir.path(), &["--replicaof", &primary]);
    wait_until("the replication link", || outside.connect().info("master_link_status") == "up");
    let mut listener = cluster.nodes[0].connect();
    assert!(matches!(listener.line("SUBSCRIBE news"), Reply::Array(_)));
    cluster.run(0, "PUBLISH news first");
    assert_eq!(cluster.run(0, "SET key value"), Reply::Text("OK".into()));
    let mut replica = cluster.nodes[1].connect();
    assert_eq!(replica.line("READONLY"), Reply::Text("OK".into()));
    wait_until("the write to replicate", || replica.line("GET key") == Reply::Text("value".into()));
    replica.line("PUBLISH news second");
    for expected in ["first", "second"] {
        let Some(Reply::Array(message)) = listener.read() else { panic!("{expected}") };
        assert_eq!(message[2], Reply::Text(expected.into()));
    }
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
    cluster.nodes.iter_mut().for_each(ServerProcess::kill);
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

/// The topology has only the old addresses, so one node must MEET the others. That node announces its new
/// address, and the others do not.
#[test]
fn meet_reconnects_nodes_after_all_addresses_change() {
    let bind_list = |host: &str| format!("{host} 127.0.0.1");
    let (old, new) = (bind_list("127.0.0.2"), bind_list("127.0.0.3"));
    let announced = |host| ["--cluster-announce-ip", host];
    let first = [&["--cluster-enabled", "yes", "--bind", &old][..], &announced("127.0.0.2")].concat();
    let mut cluster = Cluster::start(3, &first);
    cluster.meet();
    cluster.assign_slots(3);
    cluster.nodes.iter_mut().for_each(ServerProcess::kill);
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
    cluster.nodes.iter_mut().for_each(ServerProcess::kill);
    cluster.cluster_ports.iter_mut().for_each(|cluster_port| *cluster_port = free_port().to_string());
    (0..3).for_each(|index| cluster.restart(index));
    cluster.meet();
    cluster.wait_until_discovered("127.0.0.1");
}

/// Appends increasing numbers to a list until `stop` is set and more than 100 are acknowledged. Returns the
/// acknowledged numbers, and records the longest gap between acknowledgments in `longest`.
fn append(ports: &[u16], key: &str, stop: &AtomicBool, longest: &Mutex<Duration>) -> Vec<i64> {
    let (mut port, mut acknowledged, mut last) = (ports[0], Vec::new(), Instant::now());
    for number in 0.. {
        if stop.load(Ordering::Relaxed) && acknowledged.len() > 100 {
            break;
        }
        let value = number.to_string();
        if let Some(Reply::Int(_)) = call(ports, &mut port, &[b"RPUSH", key.as_bytes(), value.as_bytes()]) {
            acknowledged.push(number);
            let mut longest = longest.lock().expect("no worker fails");
            *longest = longest.max(last.elapsed());
            last = Instant::now();
        }
    }
    acknowledged
}

#[test]
fn acknowledged_writes_survive_killed_primaries() {
    let _serial = serial_guard();
    let mut cluster = Cluster::with_replicas(2);
    let (ports, stop) = (cluster.ports(), Arc::new(AtomicBool::new(false)));
    let longest = Arc::new(Mutex::new(Duration::ZERO));
    let start = |key: usize| {
        let (ports, stop, longest) = (ports.clone(), Arc::clone(&stop), Arc::clone(&longest));
        std::thread::spawn(move || append(&ports, &format!("list:{key}"), &stop, &longest))
    };
    let workers: Vec<_> = (0..6).map(start).collect();
    for round in 0..4 {
        std::thread::sleep(Duration::from_millis(700));
        let is_primary = |index: &usize| cluster.nodes[*index].connect().info("role") == "master";
        let primary = (0..ports.len()).cycle().skip(round).find(is_primary).expect("a primary exists");
        cluster.nodes[primary].kill();
        std::thread::sleep(Duration::from_millis(1200));
        cluster.restart(primary);
    }
    std::thread::sleep(Duration::from_millis(500));
    stop.store(true, Ordering::Relaxed);
    for (key, worker) in workers.into_iter().enumerate() {
        let acknowledged = worker.join().expect("no worker fails");
        let key = format!("list:{key}");
        let found = call(&ports, &mut ports[0].clone(), &[b"LRANGE", key.as_bytes(), b"0", b"-1"]);
        let Some(Reply::Array(found)) = found else { panic!("{key} is a list: {found:?}") };
        let found: Vec<i64> = found.into_iter().map(|value| text(value).parse().expect("a number")).collect();
        let lost: Vec<&i64> = acknowledged.iter().filter(|number| !found.contains(number)).collect();
        assert!(
            lost.is_empty(),
            "{key}: {} of {} are lost: {lost:?} of {found:?}\n{}",
            lost.len(),
            acknowledged.len(),
            cluster.describe()
        );
        assert!(found.windows(2).all(|pair| pair[0] < pair[1]), "{key}: in order, and none twice");
    }
    println!("longest time without an acknowledgment: {:?}", longest.lock().expect("no worker fails"));
}

#[test]
fn restarted_cluster_recovers_its_data() {
    let mut cluster = Cluster::with_replicas(1);
    let ports = cluster.ports();
    for number in 0..200 {
        let (key, value) = (format!("key:{number}"), number.to_string());
        let set = call(&ports, &mut ports[0].clone(), &[b"SET", key.as_bytes(), value.as_bytes()]);
        assert_eq!(set, Some(Reply::Text("OK".into())));
    }
    let names: Vec<String> = (0..2).map(|index| text(cluster.run(index, "CLUSTER MYID"))).collect();
    cluster.nodes[0].shut_down(b"NOSAVE");
    cluster.nodes[1].kill();
    let left_behind = cluster.dirs[0].path().join("cluster/saved-1-1.rdb");
    std::fs::write(&left_behind, "half of").expect("a file");
    (0..2).for_each(|index| cluster.restart(index));
    assert!(!left_behind.exists());
    assert_eq!((0..2).map(|index| text(cluster.run(index, "CLUSTER MYID"))).collect::<Vec<_>>(), names);
    for number in (0..200).step_by(13) {
        let key = format!("key:{number}");
        let got = call(&ports, &mut ports[0].clone(), &[b"GET", key.as_bytes()]);
        assert_eq!(got, Some(Reply::Text(number.to_string())));
    }
    assert!(Path::new(cluster.dirs[0].path()).join("cluster/node").exists());
}

#[test]
fn reassigned_slot_is_trimmed_and_blocked_clients_redirected() {
    let cluster = Cluster::start(3, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(3);
    assert_eq!(cluster.run(0, "SET bar 1"), Reply::Text("OK".into()));
    let mut waiting = cluster.nodes[0].connect();
    let waiter = std::thread::spawn(move || waiting.try_call(&[b"BLPOP", b"{bar}:list", b"0"]));
    wait_until("a blocked client", || cluster.nodes[0].connect().info("blocked_clients") == "1");
    let other = text(cluster.run(1, "CLUSTER MYID"));
    assert_eq!(cluster.run(1, &format!("CLUSTER SETSLOT 5061 NODE {other}")), Reply::Text("OK".into()));
    let reply = waiter.join().expect("a reply");
    assert!(matches!(&reply, Some(Reply::Error(error)) if error.starts_with("MOVED 5061")), "{reply:?}");
    wait_until("the key to be trimmed", || cluster.run(0, "CLUSTER COUNTKEYSINSLOT 5061") == Reply::Int(0));
}

#[test]
fn delslots_preserves_keys() {
    let mut cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    assert_eq!(cluster.run(0, "SET bar 1"), Reply::Text("OK".into()));
    assert_eq!(cluster.run(0, "CLUSTER DELSLOTS 5061"), Reply::Text("OK".into()));
    assert_eq!(cluster.run(1, "CLUSTER ADDSLOTS 5061"), Reply::Text("OK".into()));
    cluster.nodes[0].kill();
    cluster.restart(0);
    wait_until("the primary role", || cluster.nodes[0].connect().info("role") == "master");
    // This proposal is applied after any that the node made when it became primary.
    wait_until("the proposal", || cluster.run(0, "CLUSTER DELSLOTS 1") == Reply::Text("OK".into()));
    assert_eq!(cluster.run(0, "CLUSTER COUNTKEYSINSLOT 5061"), Reply::Int(1));
}

#[test]
fn cluster_node_writes_rdb_only_on_request() {
    let mut cluster = Cluster::start(1, &["--cluster-enabled", "yes", "--save", "1 1"]);
    let snapshot = cluster.dirs[0].path().join("dump.rdb");
    std::fs::write(&snapshot, "the only copy of the data").unwrap();
    cluster.assign_slots(1);
    assert_eq!(cluster.run(0, "SET key 1"), Reply::Text("OK".into()));
    cluster.nodes[0].shut_down(b"NOW");
    assert_eq!(std::fs::read_to_string(&snapshot).unwrap(), "the only copy of the data");
    cluster.restart(0);
    wait_until("the primary role", || cluster.run(0, "GET key") == Reply::Text("1".into()));
    assert_eq!(cluster.run(0, "SAVE"), Reply::Text("OK".into()));
    assert!(std::fs::read(&snapshot).unwrap().starts_with(b"REDIS"), "an explicit SAVE writes the file");
}

#[test]
fn transactions_and_scripts_are_limited_to_one_slot() {
    let cluster = Cluster::start(1, &["--cluster-enabled", "yes"]);
    cluster.assign_slots(1);
    let mut client = cluster.nodes[0].connect();
    let mut error_of = |args: &[&[u8]]| match client.try_call(args) {
        Some(Reply::Error(error)) => error,
        other => format!("{other:?}"),
    };
    for args in [&[&b"MULTI"[..]][..], &[b"GET", b"hello"], &[b"GET", b"bar"]] {
        assert!(!error_of(args).starts_with("ERR"));
    }
    assert!(error_of(&[b"EXEC"]).starts_with("CROSSSLOT"));
    let script = b"#!lua\nredis.call('GET', 'hello')";
    assert!(error_of(&[b"EVAL", script, b"1", b"bar"]).contains("do not hash to the same slot"));
    assert!(!error_of(&[b"EVAL", b"redis.call('GET', 'hello')", b"1", b"bar"]).contains("slot"));
}

#[test]
fn failover_aborts_endless_script() {
    let cluster = Cluster::with_replicas(1);
    let ports = cluster.ports();
    let mut client = cluster.nodes[0].connect();
    let script = b"while true do redis.call('INCR', KEYS[1]) end";
    let runs = std::thread::spawn(move || client.try_call(&[b"EVAL", script, b"1", b"count"]));
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(cluster.run(1, "CLUSTER FAILOVER"), Reply::Text("OK".into()));
    // The first attempt can reach the old primary just before it steps down. That node then disconnects the
    // client, because it cannot know whether the write will commit.
    let set = || call(&ports, &mut ports[1].clone(), &[b"SET", b"key", b"value"]);
    assert_eq!(set().or_else(set), Some(Reply::Text("OK".into())));
    assert!(!matches!(runs.join().expect("no panic"), Some(Reply::Int(_))), "the script must be aborted");
}

#[test]
fn forced_failover_replaces_stalled_primary() {
    // Run two clusters in parallel, because the test mostly sleeps.
    let clusters = [(); 2].map(|()| std::thread::spawn(replace_sleeping_primaries));
    clusters.into_iter().for_each(|cluster| cluster.join().expect("no panic"));
}

fn replace_sleeping_primaries() {
    let cluster = Cluster::with_replicas(1);
    // Fail over in both directions, because either node may campaign first.
    for round in 0..2 {
        let (primary, replica) = (round % 2, (round + 1) % 2);
        let mut sleeper = cluster.nodes[primary].connect();
        let sleeps = std::thread::spawn(move || sleeper.line("DEBUG SLEEP 10"));
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(cluster.run(replica, "CLUSTER FAILOVER FORCE"), Reply::Text("OK".into()));
        wait_until("the failover", || cluster.nodes[replica].connect().info("role") == "master");
        assert!(
            !sleeps.is_finished(),
            "round {round}: the failover must finish while the old primary is stalled"
        );
        sleeps.join().expect("no panic");
        wait_until("the replica role", || cluster.nodes[primary].connect().info("role") == "slave");
        let could_take_over = || text(cluster.run(replica, "INFO replication")).contains("state=online");
        wait_until("the replica to come online", could_take_over);
    }
}

#[test]
fn node_at_maxmemory_evicts_and_accepts_writes() {
    let args = ["--cluster-enabled", "yes", "--maxmemory", "30mb", "--maxmemory-policy", "allkeys-lru"];
    let cluster = Cluster::start(1, &args);
    cluster.assign_slots(1);
    let (mut client, value) = (cluster.nodes[0].connect(), vec![b'v'; 1 << 20]);
    // Write ten times `maxmemory`, which is also more than the Raft log retains.
    for number in 0..300 {
        let set = client.try_call(&[b"SET", format!("key:{number}").as_bytes(), &value]);
        assert_eq!(set, Some(Reply::Text("OK".into())), "{number}");
    }
    assert!(matches!(client.line("DBSIZE"), Reply::Int(10..=30)), "{:?}", client.line("DBSIZE"));
}

#[test]
fn replicas_are_reported_and_no_failover_is_respected() {
    let mut cluster = Cluster::with_replicas(2);
    let reply_contains = |index: usize, line: &str, what: &str| text(cluster.run(index, line)).contains(what);
    wait_until("the replica to come online", || reply_contains(0, "INFO replication", "state=online"));
    wait_until("the replication link", || reply_contains(2, "INFO replication", "master_link_status:up"));
    let mut client = cluster.nodes[0].connect();
    // Slot 865.
    assert_eq!(client.line("SET alpha 1"), Reply::Text("OK".into()));
    assert_eq!(client.line("WAIT 1 10000"), Reply::Int(1));
    assert_eq!(client.line("WAIT 2 10"), Reply::Int(1));
    assert_eq!(cluster.run(2, "CONFIG SET cluster-replica-no-failover yes"), Reply::Text("OK".into()));
    wait_until("the nofailover flag", || reply_contains(1, "CLUSTER NODES", "slave,nofailover"));
    cluster.nodes[0].kill();
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(cluster.nodes[2].connect().info("role"), "slave");
    cluster.restart(0);
    wait_until("the primary role", || matches!(cluster.run(0, "SET alpha 2"), Reply::Text(_)));
}

/// All nodes have the option, as they would with a shared configuration file.
#[test]
fn forced_failover_overrides_no_failover() {
    const OPTION: [&str; 2] = ["--cluster-replica-no-failover", "yes"];
    let mut cluster = Cluster::start(3, &[&["--cluster-enabled", "yes"], &OPTION[..]].concat());
    cluster.meet();
    cluster.assign_slots(1);
    let primary = text(cluster.run(0, "CLUSTER MYID"));
    assert_eq!(cluster.run(1, &format!("CLUSTER REPLICATE {primary}")), Reply::Text("OK".into()));
    let could_take_over =
        |cluster: &Cluster| text(cluster.run(0, "INFO replication")).contains("state=online");
    wait_until("the replica to come online", || could_take_over(&cluster));
    cluster.nodes[0].kill();
    cluster.restart_with(0, &OPTION);
    wait_until("the primary role", || matches!(cluster.run(0, "SET key value"), Reply::Text(_)));
    wait_until("the replica to come online again", || could_take_over(&cluster));
    cluster.nodes[0].kill();
    // During this time the witness on the third node is the Raft leader.
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(cluster.nodes[1].connect().info("role"), "slave");
    assert_eq!(cluster.run(1, "CLUSTER FAILOVER FORCE"), Reply::Text("OK".into()));
    wait_until("the failover", || matches!(cluster.run(1, "SET key other"), Reply::Text(_)));
}

#[test]
fn witness_lets_last_of_three_data_nodes_take_over() {
    let mut cluster = Cluster::start(4, &["--cluster-enabled", "yes", "--cluster-node-timeout", "1000"]);
    cluster.meet();
    cluster.assign_slots(1);
    let primary = text(cluster.run(0, "CLUSTER MYID"));
    for index in [1, 2] {
        assert_eq!(cluster.run(index, &format!("CLUSTER REPLICATE {primary}")), Reply::Text("OK".into()));
    }
    let online = || text(cluster.run(0, "INFO replication")).matches("state=online").count();
    wait_until("two online replicas", || online() == 2);
    let ports = cluster.ports();
    let run = |index: usize, args: &[&[u8]]| call(&ports, &mut ports[index].clone(), args);
    assert_eq!(run(0, &[b"SET", b"key", b"value"]), Some(Reply::Text("OK".into())));
    cluster.nodes[1].kill();
    wait_until("the fail flag", || text(cluster.run(3, "CLUSTER NODES")).contains(",fail"));
    let Reply::Array(slots) = cluster.run(3, "CLUSTER SLOTS") else { panic!("a list of slots") };
    assert!(matches!(&slots[0], Reply::Array(range) if range.len() == 4), "expected two nodes: {slots:?}");
    // The fourth node takes over the vote as a witness. It then has three WALs: that of this shard, the
    // metadata group's and its own shard's.
    let logs = || {
        std::fs::read_dir(cluster.dirs[3].path().join("cluster"))
            .expect("read the cluster directory")
            .flatten()
    };
    wait_until("the witness", || logs().filter(|entry| entry.path().join("state").exists()).count() == 3);
    // There is no way to observe when the witness becomes a voter.
    std::thread::sleep(Duration::from_secs(12));
    cluster.nodes[0].kill();
    assert_eq!(run(2, &[b"GET", b"key"]), Some(Reply::Text("value".into())));
    assert_eq!(run(2, &[b"SET", b"key", b"other"]), Some(Reply::Text("OK".into())));
}

#[test]
fn node_killed_during_replicate_restarts_as_replica() {
    let mut cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    let primary = text(cluster.run(0, "CLUSTER MYID"));
    assert_eq!(cluster.run(1, &format!("CLUSTER REPLICATE {primary}")), Reply::Text("OK".into()));
    cluster.nodes[1].kill();
    cluster.restart(1);
    wait_until("the replica role", || cluster.nodes[1].connect().info("role") == "slave");
}

#[test]
fn shard_subscriber_is_unsubscribed_when_slot_moves() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(2);
    let mut listener = cluster.nodes[0].connect();
    assert!(matches!(listener.line("SSUBSCRIBE alpha"), Reply::Array(_)));
    let to = text(cluster.run(1, "CLUSTER MYID"));
    assert_eq!(cluster.run(0, &format!("CLUSTER SETSLOT 865 NODE {to}")), Reply::Text("OK".into()));
    let push = [Reply::Text("sunsubscribe".into()), Reply::Text("alpha".into()), Reply::Int(0)];
    assert_eq!(listener.read(), Some(Reply::Array(push.into())));
}

#[test]
fn takeover_recovers_shard_without_quorum() {
    let mut cluster = Cluster::with_replicas(1);
    let ports = cluster.ports();
    let run = |index: usize, args: &[&[u8]]| call(&ports, &mut ports[index].clone(), args);
    assert_eq!(run(0, &[b"SET", b"key", b"value"]), Some(Reply::Text("OK".into())));
    let has =
        |cluster: &Cluster, index: usize| cluster.nodes[index].connect().line("DBSIZE") == Reply::Int(1);
    wait_until("the data to replicate", || has(&cluster, 1));
    assert!(matches!(cluster.run(0, "CLUSTER FAILOVER TAKEOVER"), Reply::Error(_)), "already the primary");
    // Keep the primary from being marked as failed, so that only staleness can cause the rejection.
    assert_eq!(cluster.run(1, "CONFIG SET cluster-node-timeout 600000"), Reply::Text("OK".into()));
    cluster.nodes[0].kill();
    // Without contact to a leader, the replica's data may be stale.
    let mut reader = cluster.nodes[1].connect();
    assert_eq!(reader.line("READONLY"), Reply::Text("OK".into()));
    assert_eq!(reader.line("GET key"), Reply::Text("value".into()));
    let down = |reply: Reply| matches!(reply, Reply::Error(error) if error.starts_with("CLUSTERDOWN"));
    wait_until("reads to be rejected", || down(reader.line("GET key")));
    assert_eq!(reader.line("CONFIG SET cluster-allow-reads-when-down yes"), Reply::Text("OK".into()));
    assert_eq!(reader.line("GET key"), Reply::Text("value".into()));
    assert_eq!(cluster.run(1, "CLUSTER FAILOVER TAKEOVER"), Reply::Text("OK".into()));
    assert_eq!(
        cluster.run(1, "CLUSTER FAILOVER TAKEOVER"),
        Reply::Text("OK".into()),
        "TAKEOVER is idempotent"
    );
    assert_eq!(run(1, &[b"GET", b"key"]), Some(Reply::Text("value".into())));
    assert_eq!(run(1, &[b"SET", b"key", b"other"]), Some(Reply::Text("OK".into())));
    cluster.restart(0);
    wait_until("the replica role", || cluster.nodes[0].connect().info("role") == "slave");
    assert_eq!(run(0, &[b"GET", b"key"]), Some(Reply::Text("other".into())));
}

#[test]
fn atomic_slot_migration_preserves_concurrent_writes() {
    let cluster = Cluster::with_replicas(2);
    let ports = cluster.ports();
    for line in
        ["SET {bar}:1 text EX 1000", "HSET {bar}:2 f v", "ZADD {bar}:3 1 a 2 b", "XADD {bar}:4 1-1 f v"]
    {
        assert!(!matches!(cluster.run(0, line), Reply::Error(_)), "{line}");
    }
    let stop = Arc::new(AtomicBool::new(false));
    let write = |key: &'static str| {
        let (ports, stop) = (ports.clone(), Arc::clone(&stop));
        std::thread::spawn(move || append(&ports, key, &stop, &Mutex::default()))
    };
    let writers = ["{bar}:5", "{bar}:6", "{bar}:7"].map(|key| (key, write(key)));
    let name = |index: usize| text(cluster.run(index, "CLUSTER MYID"));
    let has = |index: usize| {
        let is_left = cluster.run(1 - index, "CLUSTER COUNTKEYSINSLOT 5061") != Reply::Int(0);
        !is_left && cluster.run(index, "STRLEN {bar}:1") == Reply::Int(4)
    };
    let line = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 5000 5100 7000 7000 NODE {}", name(1));
    assert_eq!(cluster.run(0, &line), Reply::Text("OK".into()));
    wait_until("the migration", || has(1));
    let id = cluster.run(0, "CLUSTER MIGRATION IMPORT 5000 5100");
    assert!(matches!(&id, Reply::Text(id) if id.len() == 40), "{id:?}");
    wait_until("the reverse migration", || has(0));
    stop.store(true, Ordering::Relaxed);
    for (key, writer) in writers {
        let acknowledged = writer.join().expect("the writer does not panic");
        let Reply::Array(found) = cluster.run(0, &format!("LRANGE {key} 0 -1")) else { panic!("{key}") };
        let found: Vec<i64> =
            found.into_iter().map(|text_of| text(text_of).parse().expect("a number")).collect();
        assert!(found.is_sorted() && !acknowledged.is_empty(), "{key}: {found:?}");
        assert!(acknowledged.iter().all(|number| found.contains(number)), "{key}: {found:?}");
    }
    assert_eq!(cluster.run(0, "HGET {bar}:2 f"), Reply::Text("v".into()));
    assert!(matches!(cluster.run(0, "TTL {bar}:1"), Reply::Int(1..=1000)));
}

/// Returns a two-node cluster in which slot 865 has two keys and is `MIGRATING` from the first node to the
/// second.
fn cluster_with_migrating_slot() -> Cluster {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(2);
    cluster.run_ok(0, "SET {alpha}1 10");
    cluster.run_ok(0, "SET {alpha}2 20");
    let names = [0, 1].map(|index| text(cluster.run(index, "CLUSTER MYID")));
    cluster.run_ok(1, &format!("CLUSTER SETSLOT 865 IMPORTING {}", names[0]));
    cluster.run_ok(0, &format!("CLUSTER SETSLOT 865 MIGRATING {}", names[1]));
    cluster
}

impl Cluster {
    fn run_ok(&self, index: usize, line: &str) {
        assert_eq!(self.run(index, line), Reply::Text("OK".into()), "{line}");
    }

    /// Migrates a key from the first node to the second.
    fn migrate(&self, key: &str) -> Reply {
        self.run(0, &format!("MIGRATE 127.0.0.1 {} {key} 0 5000", self.nodes[1].port))
    }

    fn redirection(&self, how: &str, to: usize) -> Reply {
        Reply::Error(format!("{how} 865 127.0.0.1:{}", self.nodes[to].port))
    }
}

#[test]
fn migrate_works_on_open_slot_regardless_of_owner() {
    let cluster = cluster_with_migrating_slot();
    assert_eq!(cluster.migrate("{alpha}1"), Reply::Text("OK".into()));
    // A resharding tool may have listed a key before it moved.
    assert_eq!(cluster.migrate("{alpha}1"), Reply::Text("NOKEY".into()));
    // The steps of `redis-cli --cluster fix` when most keys have already moved.
    let to = text(cluster.run(1, "CLUSTER MYID"));
    cluster.run_ok(1, "CLUSTER SETSLOT 865 STABLE");
    cluster.run_ok(0, "CLUSTER DELSLOTS 865");
    cluster.run_ok(0, &format!("CLUSTER SETSLOT 865 NODE {to}"));
    cluster.run_ok(0, &format!("CLUSTER SETSLOT 865 IMPORTING {to}"));
    assert_eq!(cluster.migrate("{alpha}2"), Reply::Text("OK".into()));
    assert_eq!(
        cluster.run(1, "MGET {alpha}1 {alpha}2"),
        Reply::Array(["10", "20"].map(|n| Reply::Text(n.into())).into())
    );
}

#[test]
fn atomic_migration_is_canceled_if_target_has_keys_in_slot() {
    let cluster = cluster_with_migrating_slot();
    assert_eq!(cluster.migrate("{alpha}1"), Reply::Text("OK".into()));
    for index in 0..2 {
        cluster.run_ok(index, "CLUSTER SETSLOT 865 STABLE");
    }
    let names = [0, 1].map(|index| text(cluster.run(index, "CLUSTER MYID")));
    let move_it = |outcome: &str| {
        cluster.run_ok(0, &format!("CLUSTER MIGRATESLOTS SLOTSRANGE 865 865 NODE {}", names[1]));
        wait_until(outcome, || {
            format!("{:?}", cluster.run(0, "CLUSTER GETSLOTMIGRATIONS")).contains(outcome)
        });
    };
    move_it("cancelled");
    assert_eq!([0, 1].map(|index| cluster.run(index, "CLUSTER COUNTKEYSINSLOT 865")), [1, 1].map(Reply::Int));
    // The recovery procedure from docs/cluster.md.
    cluster.run_ok(1, &format!("CLUSTER SETSLOT 865 IMPORTING {}", names[0]));
    cluster.run_ok(1, &format!("MIGRATE 127.0.0.1 {} {{alpha}}1 0 5000", cluster.nodes[0].port));
    cluster.run_ok(1, "CLUSTER SETSLOT 865 STABLE");
    move_it("success");
    assert_eq!(
        cluster.run(1, "MGET {alpha}1 {alpha}2"),
        Reply::Array(["10", "20"].map(|n| Reply::Text(n.into())).into())
    );
}

#[test]
fn transaction_on_migrated_key_gets_ask_redirect() {
    let cluster = cluster_with_migrating_slot();
    let mut client = cluster.nodes[0].connect();
    assert_eq!(client.line("MULTI"), Reply::Text("OK".into()));
    assert_eq!(client.line("INCR {alpha}1"), Reply::Text("QUEUED".into()));
    assert_eq!(cluster.migrate("{alpha}1"), Reply::Text("OK".into()));
    assert_eq!(client.line("EXEC"), cluster.redirection("ASK", 1));
    assert_eq!(cluster.run(0, "CLUSTER COUNTKEYSINSLOT 865"), Reply::Int(1));
}

#[test]
fn script_cannot_access_migrated_undeclared_key() {
    let cluster = cluster_with_migrating_slot();
    assert_eq!(cluster.migrate("{alpha}1"), Reply::Text("OK".into()));
    let mut client = cluster.nodes[0].connect();
    let mut eval = |script: &str| client.try_call(&[b"EVAL", script.as_bytes(), b"1", b"{alpha}2"]);
    let rejected = eval("return redis.call('INCR', '{alpha}1')");
    assert!(
        matches!(&rejected, Some(Reply::Error(error)) if error.contains("non local key")),
        "{rejected:?}"
    );
    // A declared key that the script itself deleted still counts as local.
    let recreate = "redis.call('DEL', KEYS[1]) return redis.call('INCR', KEYS[1])";
    assert_eq!(eval(recreate), Some(Reply::Int(1)));
    assert_eq!(cluster.run(0, "CLUSTER COUNTKEYSINSLOT 865"), Reply::Int(1));
}

#[test]
fn asking_lasts_for_whole_transaction() {
    let cluster = cluster_with_migrating_slot();
    assert_eq!(cluster.migrate("{alpha}1"), Reply::Text("OK".into()));
    let mut client = cluster.nodes[1].connect();
    let script: [&[u8]; 4] = [b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", b"{alpha}1"];
    for line in ["ASKING", "MULTI"] {
        assert_eq!(client.line(line), Reply::Text("OK".into()));
    }
    assert_eq!(client.line("INCR {alpha}1"), Reply::Text("QUEUED".into()));
    assert_eq!(client.try_call(&script), Some(Reply::Text("QUEUED".into())));
    assert_eq!(client.line("EXEC"), Reply::Array(vec![Reply::Int(11), Reply::Int(12)]));
    assert_eq!(client.line("GET {alpha}1"), cluster.redirection("MOVED", 0));
}

#[test]
fn script_on_replica_requires_readonly() {
    let cluster = Cluster::with_replicas(1);
    assert_eq!(cluster.run(0, "SET key value"), Reply::Text("OK".into()));
    let mut client = cluster.nodes[1].connect();
    let script: [&[u8]; 3] = [b"EVAL", b"return redis.call('GET', 'key')", b"0"];
    let rejected = client.try_call(&script);
    assert!(
        matches!(&rejected, Some(Reply::Error(error)) if error.contains("non local key")),
        "{rejected:?}"
    );
    assert_eq!(client.line("READONLY"), Reply::Text("OK".into()));
    wait_until("the replica read", || client.try_call(&script) == Some(Reply::Text("value".into())));
}

#[test]
fn cluster_replica_rejects_writes_despite_replica_read_only_no() {
    let cluster = Cluster::with_replicas(1);
    assert_eq!(cluster.run(1, "CONFIG SET replica-read-only no"), Reply::Text("OK".into()));
    let mut client = cluster.nodes[1].connect();
    for args in [&[&b"FLUSHALL"[..]][..], &[b"EVAL", b"return redis.call('FLUSHALL')", b"0"]] {
        let rejected = client.try_call(args);
        assert!(matches!(&rejected, Some(Reply::Error(error)) if error.contains("READONLY")), "{rejected:?}");
    }
}

#[test]
fn slot_stats_and_hotkeys_report_per_slot_usage() {
    let cluster = Cluster::start(1, &["--cluster-enabled", "yes"]);
    cluster.assign_slots(1);
    let list = |line: &str| match cluster.run(0, line) {
        Reply::Array(list) => list,
        other => panic!("{line}: {other:?}"),
    };
    let word = |text: &str| Reply::Text(text.into());
    for key in ["{a}1", "{a}2", "b"] {
        cluster.run(0, &format!("SET {key} value"));
    }
    let (a, b) = (cluster.run(0, "CLUSTER KEYSLOT a"), cluster.run(0, "CLUSTER KEYSLOT b"));
    let row = |slot: &Reply, keys| {
        Reply::Array(vec![slot.clone(), Reply::Array(vec![word("key-count"), Reply::Int(keys)])])
    };
    assert_eq!(list("CLUSTER SLOT-STATS ORDERBY key-count LIMIT 2"), [row(&a, 2), row(&b, 1)]);
    assert_eq!(list("CLUSTER SLOT-STATS SLOTSRANGE 1 2"), [row(&Reply::Int(1), 0), row(&Reply::Int(2), 0)]);
    let rejected = |line: &str| matches!(cluster.run(0, line), Reply::Error(_));
    assert!(rejected("CLUSTER SLOT-STATS ORDERBY cpu-usec") && rejected("CLUSTER SLOT-STATS SLOTSRANGE 2 1"));

    assert_eq!(cluster.run(0, "CONFIG SET cluster-slot-stats-enabled yes"), word("OK"));
    let Reply::Int(slot) = b else { panic!("a slot is a number") };
    assert_eq!(cluster.run(0, &format!("HOTKEYS START METRICS 1 NET SLOTS 1 {slot}")), word("OK"));
    cluster.run(0, "GET b");
    cluster.run(0, "GET {a}1");
    let Reply::Array(busiest) = &list("CLUSTER SLOT-STATS ORDERBY network-bytes-out LIMIT 1")[0] else {
        panic!("expected a slot with its metrics")
    };
    let Reply::Array(metrics) = &busiest[1] else { panic!("expected metrics") };
    assert_eq!(metrics.len(), 8);
    assert_eq!((&metrics[6], &metrics[7]), (&word("network-bytes-out"), &Reply::Int(11)));
    let session_field = |name: &str| {
        let Reply::Array(session) = &list("HOTKEYS GET")[0] else { panic!("a session") };
        let index = session.iter().position(|part| *part == word(name)).expect("the field is present");
        let Reply::Array(values) = &session[index + 1] else { panic!("{name}") };
        values.clone()
    };
    let keys = session_field("by-net-bytes");
    assert_eq!((keys.len(), &keys[0]), (2, &word("b")));

    // Without SLOTS, the session reports the slots that the node owns.
    for line in ["HOTKEYS STOP", "CLUSTER DELSLOTS 1", "HOTKEYS START METRICS 1 CPU DURATION 0"] {
        assert_eq!(cluster.run(0, line), word("OK"));
    }
    let range = |slots: &[i64]| Reply::Array(slots.iter().map(|slot| Reply::Int(*slot)).collect());
    assert_eq!(session_field("selected-slots"), [range(&[0]), range(&[2, 16383])]);
}
