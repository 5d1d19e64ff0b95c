//! Starts, forms and inspects clusters of real server processes.

use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, ServerProcess, TEST_TIMEOUT, wait_until};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub const SLOTS: usize = 16384;
/// The election timeout of all test nodes. With the default, a debug build on a busy machine has elections
/// that no test expects. A test of the timing passes its own value, which takes precedence.
pub const ELECTION_TIMEOUT: &[&str] = &["--cluster-election-timeout", "1200"];

pub struct Cluster {
    pub dirs: Vec<tempfile::TempDir>,
    pub nodes: Vec<ServerProcess>,
    /// Explicit cluster ports, because outgoing connections may occupy the default ones.
    pub cluster_ports: Vec<String>,
}

pub fn text(reply: Reply) -> String {
    match reply {
        Reply::Text(text) => text,
        other => panic!("expected a string, got {other:?}"),
    }
}

impl Cluster {
    /// Starts `size` independent servers.
    pub fn start(size: usize, args: &[&str]) -> Cluster {
        let dirs: Vec<_> =
            (0..size).map(|_| tempfile::tempdir().expect("create a temporary directory")).collect();
        let cluster_ports: Vec<String> = dirs.iter().map(|_| free_port().to_string()).collect();
        let start = |(dir, cluster_port): (&tempfile::TempDir, &String)| {
            ServerProcess::aikv(
                dir.path(),
                &[ELECTION_TIMEOUT, args, &["--cluster-port", cluster_port]].concat(),
            )
        };
        let nodes = dirs.iter().zip(&cluster_ports).map(start).collect();
        Cluster { dirs, nodes, cluster_ports }
    }

    /// Starts a cluster of `shards` primaries that cover all slots, each with one online replica.
    pub fn with_replicas(shards: usize) -> Cluster {
        let cluster = Cluster::start(2 * shards, &["--cluster-enabled", "yes"]);
        aikv_testkit::repeatable_setup(|| cluster.pair_up(shards));
        cluster
    }

    fn pair_up(&self, shards: usize) {
        self.meet();
        self.assign_slots(shards);
        for index in 0..shards {
            let primary = text(self.run(index, "CLUSTER MYID"));
            assert_eq!(
                self.run(shards + index, &format!("CLUSTER REPLICATE {primary}")),
                Reply::Text("OK".into())
            );
        }
        let is_replica = |index: usize| self.nodes[index].connect().info("role") == "slave";
        wait_until("the replica role", || (shards..2 * shards).all(is_replica));
        let could_take_over =
            |index: usize| text(self.run(index, "INFO replication")).contains("state=online");
        wait_until("replicas to come online", || (0..shards).all(could_take_over));
    }

    pub fn run(&self, index: usize, line: &str) -> Reply {
        self.nodes[index].connect().line(line)
    }

    pub fn meet(&self) {
        for node in &self.nodes[1..] {
            let port = node.port.to_string();
            let met = self.nodes[0].connect().try_call(&[b"CLUSTER", b"MEET", b"127.0.0.1", port.as_bytes()]);
            assert_eq!(met, Some(Reply::Text("OK".into())), "{}", self.describe());
        }
    }

    pub fn assign_slots(&self, shards: usize) {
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
    pub fn describe(&self) -> String {
        // Servers that share a directory also share the log file.
        let dir = |index: usize| self.dirs[index.min(self.dirs.len() - 1)].path();
        let log = |index: usize| std::fs::read_to_string(dir(index).join("server.log")).unwrap_or_default();
        let nodes = |index: usize| self.nodes[index].connect().try_call(&[b"CLUSTER", b"NODES"]);
        let node = |index: usize| format!("{:?}\n{}", nodes(index), log(index));
        (0..self.nodes.len()).map(node).collect::<Vec<_>>().join("\n")
    }

    /// Waits until every node lists all nodes as healthy at `host`.
    pub fn wait_until_discovered(&self, host: &str) {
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

    pub fn ports(&self) -> Vec<u16> {
        self.nodes.iter().map(|node| node.port).collect()
    }

    pub fn restart(&mut self, index: usize) {
        self.restart_with(index, &[]);
    }

    pub fn restart_with(&mut self, index: usize, extra_args: &[&str]) {
        let port = self.nodes[index].port.to_string();
        // Reuse the ports, so that the node returns at the address that the others know.
        let args =
            ["--cluster-enabled", "yes", "--port", &port, "--cluster-port", &self.cluster_ports[index]];
        self.nodes[index] =
            ServerProcess::aikv(self.dirs[index].path(), &[ELECTION_TIMEOUT, &args, extra_args].concat());
    }

    pub fn run_ok(&self, index: usize, line: &str) {
        assert_eq!(self.run(index, line), Reply::Text("OK".into()), "{line}");
    }
}

/// Sends a command like a cluster client, following redirects and retrying temporary errors. Returns `None`
/// if the connection was lost before the reply.
pub fn call(ports: &[u16], current_port: &mut u16, args: &[&[u8]]) -> Option<Reply> {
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

/// Appends increasing numbers to a list until `stop` is set and more than 100 are acknowledged. Returns the
/// acknowledged numbers, and records the longest gap between acknowledgments in `longest`.
pub fn append(ports: &[u16], key: &str, stop: &AtomicBool, longest: &Mutex<Duration>) -> Vec<i64> {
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
