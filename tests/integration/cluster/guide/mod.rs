//! Runs every `bash` block of `docs/guides/cluster.md` and `docs/guides/cluster-recovery.md` against the
//! cluster of the quick start. Before a runbook, the test causes the failure that the runbook repairs.
//! Commands that a test cannot run are in `sh` blocks. Also runs the script behind `make cluster`.

mod procedures;

use super::harness::{ELECTION_TIMEOUT, call, text};
use crate::AIKV;
use aikv_testkit::{Reply, ServerProcess, TEST_TIMEOUT, signal, wait_until};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::time::{Duration, Instant};

const GUIDE: &str = concat!(
    include_str!("../../../../docs/guides/cluster.md"),
    include_str!("../../../../docs/guides/cluster-recovery.md")
);
/// The guide uses the ports 7000 to 7009, and 9000 to 9009 for the dashboards. HA mode adds the service
/// ports 6380 to 6389.
const GUIDE_PORTS: u16 = 10;
const KEYS: usize = 30;

/// A `bash` block and the heading above it.
struct Block {
    heading: &'static str,
    script: String,
}

/// Returns the blocks whose opening fence ends with `tag`.
fn blocks(guide: &'static str, tag: &str) -> Vec<Block> {
    let (mut blocks, mut heading, mut lines) = (Vec::new(), "", guide.lines());
    while let Some(line) = lines.next() {
        if line.starts_with('#') {
            heading = line.trim_start_matches(['#', ' ']);
        } else if let Some(language) = line.trim().strip_prefix("```") {
            let body: Vec<&str> = lines.by_ref().take_while(|line| line.trim() != "```").collect();
            blocks.extend((language == tag).then(|| Block { heading, script: body.join("\n") }));
        }
    }
    blocks
}

/// A directory and a range of ports. Dropping it kills every process that its scripts have started.
struct Sandbox {
    dir: tempfile::TempDir,
    first_port: u16,
    /// The leader of the process group of all scripts. It kills the group when its standard input is closed.
    reaper: Child,
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        let _killed = self.reaper.wait();
    }
}

impl Sandbox {
    /// Chooses ports below the range of `free_port`.
    fn new() -> Sandbox {
        // The range of another test looks free while its nodes are down.
        static TRIED_RANGES: AtomicU16 = AtomicU16::new(0);
        let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
        let start = std::process::id() as u16 % 100;
        let next = |_| 8000 + (start + TRIED_RANGES.fetch_add(1, Relaxed)) % 100 * GUIDE_PORTS;
        let mut candidates = (0..100).map(next);
        let first_port = candidates.find(|first| {
            (*first..first + GUIDE_PORTS)
                .all(|port| [port - 1000, port, port + 1000, port + 2000].into_iter().all(is_free))
        });
        let (dir, first_port) = (tempfile::tempdir().unwrap(), first_port.expect("free ports"));
        let mut reaper = Command::new("bash");
        reaper.args(["-c", "read; kill -KILL 0"]).stdin(Stdio::piped()).process_group(0);
        Sandbox { dir, first_port, reaper: reaper.spawn().unwrap() }
    }

    /// Starts a script, after replacing the guide's ports in it with those of the sandbox.
    fn spawn(&self, script: &str) -> Child {
        let move_port = |found: &regex::Captures<'_>| {
            let first_port = match &found[1] {
                "2638" => self.first_port - 1000,
                "700" => self.first_port,
                "638" => self.first_port + 1000,
                _ => self.first_port + 2000,
            };
            format!("{}{}", first_port / GUIDE_PORTS, &found[2])
        };
        let script =
            regex::Regex::new(r"(700|\b2?638|\b900)(\d\b|\$)").unwrap().replace_all(script, move_port);
        let bin_dir = Path::new(AIKV).parent().unwrap().display();
        let path = format!("{bin_dir}:{}", std::env::var("PATH").unwrap());
        let output = std::fs::File::create(self.dir.path().join("output")).unwrap();
        let mut bash = Command::new("bash");
        bash.args(["-e", "-c", &script]).env("PATH", path).current_dir(&self.dir);
        bash.env("AIKV_CLUSTER_ELECTION_TIMEOUT", ELECTION_TIMEOUT[1]);
        bash.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output);
        bash.process_group(self.reaper.id() as i32).spawn().unwrap()
    }

    fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.dir.path().join("output")).unwrap()).into_owned()
    }

    fn node_logs(&self) -> String {
        let read = |node| std::fs::read_to_string(self.dir.path().join(format!("n{node}/aikv.log"))).ok();
        (0..GUIDE_PORTS).filter_map(read).collect::<Vec<_>>().join("\n")
    }

    /// Runs a script, which must succeed. Also checks the output for errors, because `redis-cli` exits with 0
    /// after an error reply.
    fn run(&self, script: &str) -> String {
        let mut child = self.spawn(script);
        let started = Instant::now();
        while child.try_wait().unwrap().is_none() {
            // A procedure consists of several waits.
            let is_late = started.elapsed() >= 4 * TEST_TIMEOUT;
            assert!(!is_late, "timed out: {script}\n{}\n{}", self.output(), self.node_logs());
            std::thread::sleep(Duration::from_millis(10));
        }
        let output = self.output();
        let errors = ["ERR", "[ERR]", "CLUSTERDOWN", "TRYAGAIN", "MOVED", "LOADING"];
        let has_error = output.lines().any(|line| errors.iter().any(|code| line.starts_with(code)));
        assert!(child.wait().unwrap().success() && !has_error, "{script}\n{output}");
        output
    }

    fn port(&self, node: u16) -> u16 {
        self.first_port + node
    }

    fn command(&self, node: u16, line: &str) -> Reply {
        ServerProcess::try_connect(self.port(node)).expect("a running node").line(line)
    }

    fn reports(&self, node: u16, line: &str, expected: &str) -> bool {
        format!("{:?}", self.command(node, line)).contains(expected)
    }

    fn kill(&self, node: u16) {
        let pid = ServerProcess::try_connect(self.port(node)).unwrap().info("process_id");
        signal(pid.parse().unwrap(), libc::SIGKILL);
        wait_until("the process to end", || ServerProcess::try_connect(self.port(node)).is_none());
    }

    fn start(&self, node: u16, options: &str) {
        let options = format!("--host 127.0.0.1 --port 700{node} --cluster-enabled yes {options}");
        self.run(&format!("(cd n700{node} && aikv {options} >> aikv.log 2>&1 &)"));
        wait_until("the node to start", || ServerProcess::try_connect(self.port(node)).is_some());
    }

    /// Sends a command to whichever node serves its key.
    fn call(&self, args: &[&str]) -> Option<Reply> {
        let args: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
        let ports: Vec<u16> = (0..5).map(|node| self.port(node)).collect();
        call(&ports, &mut self.port(3), &args)
    }

    fn check_keys(&self, heading: &str) {
        for key in (0..KEYS).map(|number| number.to_string()) {
            let get = || self.call(&["GET", &key]);
            assert_eq!(get().or_else(get), Some(Reply::Text(key.clone())), "after: {heading}");
        }
    }

    /// Waits until the first six nodes form shards whose primaries are the first three, as in the quick
    /// start.
    fn restore_roles(&self) {
        let is_online = |node| {
            ["state=online", "master_link_status:up"]
                .iter()
                .any(|s| self.reports(node, "INFO replication", s))
        };
        wait_until("all replicas to come online", || (0..5).all(is_online));
        for node in 0..3 {
            wait_until("the original primary", || {
                self.command(node, "CLUSTER FAILOVER");
                self.reports(node, "INFO replication", "state=online")
            });
        }
        let agrees = |node| {
            let nodes = text(self.command(node, "CLUSTER NODES"));
            let primaries = || nodes.lines().filter(|line| line.contains("master"));
            let is_primary = |node| primaries().any(|line| line.contains(&format!(":{}@", self.port(node))));
            (0..3).all(is_primary)
        };
        wait_until("all nodes to know the primaries", || (0..5).all(agrees));
    }

    /// Puts the cluster in the state that a section of the guide assumes.
    fn prepare(&self, heading: &str) {
        match heading {
            "Change node addresses" => {
                for node in 0..6 {
                    self.kill(node);
                }
                for node in 0..6 {
                    self.start(node, &format!("--cluster-port {}", self.port(node) + 2000));
                }
            }
            "Diagnose an outage" | "Recover from a disk rollback" => self.kill(5),
            "Recover from the loss of a majority" => {
                self.restore_roles();
                for node in 0..3 {
                    self.kill(node);
                }
            }
            "Replace a node" => {
                for node in 0..3 {
                    self.start(node, "");
                }
                self.restore_roles();
                self.kill(5);
            }
            "Recover stray keys" => {
                // Slot 5061 has `bar`. Node 0 keeps that key while node 1 takes the slot.
                assert_eq!(self.call(&["SET", "bar", "stray"]), Some(Reply::Text("OK".into())));
                self.run("redis-cli -p 7000 CLUSTER DELSLOTS 5061; redis-cli -p 7001 CLUSTER ADDSLOTS 5061");
            }
            _ => {}
        }
    }

    /// Checks what a section promises.
    fn verify(&self, heading: &str) {
        match heading {
            "Create a cluster" => {
                assert!((0..3).all(|node| self.reports(node, "INFO replication", "state=online")));
                assert_eq!(self.call(&["GET", "greeting"]), Some(Reply::Text("hello".into())));
                for key in (0..KEYS).map(|number| number.to_string()) {
                    assert_eq!(self.call(&["SET", &key, &key]), Some(Reply::Text("OK".into())));
                }
            }
            "Replace a node" => {
                assert!(!self.reports(0, "CLUSTER NODES", &format!(":{}@", self.port(5))));
                wait_until("the new replica to get keys", || self.command(6, "DBSIZE") != Reply::Int(0));
            }
            "Moving slots" => {
                let moved = || self.reports(1, "CLUSTER NODES", " 0-1999 ");
                wait_until("both migrations", moved);
            }
            "Recover stray keys" => {
                assert_eq!(self.call(&["GET", "bar"]), Some(Reply::Text("stray".into())));
            }
            "Merge two clusters" => {
                wait_until("the merge", || self.reports(8, "CLUSTER INFO", "cluster_known_nodes:8"));
            }
            _ => {}
        }
        self.check_keys(heading);
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn quick_start_and_runbooks_work_as_written() {
    let (sandbox, mut blocks) = (Sandbox::new(), blocks(GUIDE, "bash"));
    // Each section starts from the cluster that the previous one leaves.
    for heading in [
        "Create a cluster",
        "Turn a standalone server into a node",
        "Restart a node",
        "Change node addresses",
        "Diagnose an outage",
        "Recover from a disk rollback",
        "Recover from the loss of a majority",
        "Replace a node",
        "Moving slots",
        "Recover stray keys",
        "Merge two clusters",
    ] {
        println!("{heading}");
        let section: Vec<Block>;
        (section, blocks) = blocks.into_iter().partition(|block| block.heading == heading);
        assert!(!section.is_empty(), "no commands under: {heading}");
        sandbox.prepare(heading);
        for block in &section {
            sandbox.run(&block.script);
        }
        sandbox.verify(heading);
    }
    assert_eq!(blocks.first().map(|block| block.heading), None, "a section was not run");
}

#[test]
#[ignore = "needs redis-cli"]
fn local_cluster_stops_on_signal_and_restarts_with_its_data() {
    let sandbox = Sandbox::new();
    let script = format!("exec '{}/scripts/local-cluster' '{AIKV}' nodes 7000", env!("CARGO_MANIFEST_DIR"));
    for count in 1..=2 {
        let mut child = sandbox.spawn(&script);
        wait_until("the cluster", || {
            assert!(child.try_wait().unwrap().is_none(), "{}", sandbox.output());
            sandbox.output().contains("Press Ctrl-C")
        });
        assert_eq!(sandbox.call(&["INCR", "runs"]), Some(Reply::Int(count)));
        // Send SIGTERM. The script handles SIGINT in the same way, but SIGINT is ignored if the test runs as
        // a background job.
        signal(child.id(), libc::SIGTERM);
        wait_until("the script to end", || child.try_wait().unwrap().is_some());
        assert!(child.wait().unwrap().success());
        assert!((0..6).all(|node| ServerProcess::try_connect(sandbox.port(node)).is_none()));
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn local_cluster_in_ha_mode_restarts_a_killed_node() {
    let sandbox = Sandbox::new();
    let script =
        format!("exec '{}/scripts/local-cluster' '{AIKV}' nodes 7001 6381 26381", env!("CARGO_MANIFEST_DIR"));
    let mut child = sandbox.spawn(&script);
    wait_until("the cluster", || sandbox.output().contains("Press Ctrl-C"));
    let sentinel_port = sandbox.port(1) - 1000;
    wait_until("the Sentinel ports", || {
        sandbox.output().contains(&format!("ports {sentinel_port} to"))
            && ServerProcess::try_connect(sentinel_port).is_some()
    });
    let pid = ServerProcess::try_connect(sandbox.port(1)).unwrap().info("process_id");
    signal(pid.parse().unwrap(), libc::SIGKILL);
    wait_until("the message", || sandbox.output().contains("Restarting"));
    wait_until("the restart", || ServerProcess::try_connect(sandbox.port(1)).is_some());
    drop(sandbox);
    child.wait().unwrap();
}
