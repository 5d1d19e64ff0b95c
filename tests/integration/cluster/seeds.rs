//! Declarative bootstrap with real processes: creating a cluster in both modes, lost disks, changed
//! addresses, initial data, and the message for each mistake.

use super::harness::{call, text};
use crate::AIKV;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Readiness, Reply, ServerProcess, http_get, wait_until};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

const HA: &[&str] = &["--cluster-mode", "ha", "--cluster-initial-nodes", "3"];

/// Nodes that all have the same seeds and secret file.
struct Fleet {
    nodes: Vec<Option<ServerProcess>>,
    root: tempfile::TempDir,
    ports: Vec<u16>,
    options: Vec<String>,
}

impl Fleet {
    /// Prepares `size` nodes without starting them.
    fn new(size: usize, options: &[&str]) -> Fleet {
        let root = tempfile::tempdir().expect("create a temporary directory");
        fs::write(root.path().join("secret"), "a secret for the tests\n").expect("write the secret");
        Fleet {
            nodes: (0..size).map(|_| None).collect(),
            root,
            ports: (0..size).map(|_| free_port()).collect(),
            options: options.iter().map(|option| (*option).to_owned()).collect(),
        }
    }

    fn dir(&self, index: usize) -> PathBuf {
        let dir = self.root.path().join(index.to_string());
        fs::create_dir_all(&dir).expect("create the data directory");
        dir
    }

    /// Starts or restarts a node, each time on another cluster port. `overrides` come last, so they win.
    fn start(&mut self, index: usize, overrides: &[&str]) {
        self.nodes[index] = None;
        let seeds: Vec<String> = self.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let (seeds, port, cluster_port) =
            (seeds.join(" "), self.ports[index].to_string(), free_port().to_string());
        let mut args = vec!["--bind", "127.0.0.1", "--port", &port, "--cluster-port", &cluster_port];
        args.extend(["--cluster-seeds", &seeds, "--cluster-secret-file", "../secret"]);
        args.extend(super::harness::ELECTION_TIMEOUT);
        args.extend(self.options.iter().map(String::as_str).chain(overrides.iter().copied()));
        self.nodes[index] = Some(ServerProcess::start(AIKV, &self.dir(index), &args, Readiness::Logged));
    }

    fn form(&mut self, count: usize) {
        for index in 0..count {
            self.start(index, &[]);
        }
        self.wait_until_formed(count);
    }

    /// Starts the one node of three that is not running, and waits until the cluster is complete.
    fn form_again(&mut self, index: usize) {
        self.start(index, &[]);
        self.wait_until_formed(3);
    }

    fn wipe(&mut self, index: usize) {
        self.nodes[index] = None;
        fs::remove_dir_all(self.dir(index)).expect("remove the data directory");
    }

    fn node(&self, index: usize) -> &ServerProcess {
        self.nodes[index].as_ref().expect("the node is running")
    }

    fn connect(&self, index: usize) -> Client {
        let mut client = self.node(index).connect();
        if self.options.iter().any(|option| option == "--requirepass") {
            client.line("AUTH password");
        }
        client
    }

    fn text(&self, index: usize, line: &str) -> String {
        text(self.connect(index).line(line))
    }

    fn cluster_info(&self, index: usize, field: &str) -> Option<String> {
        let info = self.text(index, "CLUSTER INFO");
        info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).map(str::to_owned)
    }

    /// Waits until the first `count` nodes list exactly each other, and every member of every group is a
    /// voter or a learner, as planned.
    fn wait_until_formed(&self, count: usize) {
        let ids: Vec<String> = (0..count).map(|index| self.text(index, "CLUSTER MYID")).collect();
        let is_formed = |index: usize| {
            let nodes = self.text(index, "CLUSTER NODES");
            let lists = |(id, port): (&String, &u16)| nodes.contains(&format!("{id} 127.0.0.1:{port}@"));
            let raft = self.text(index, "CLUSTER RAFT");
            self.cluster_info(index, "cluster_state").as_deref() == Some("ok")
                && nodes.lines().count() == count
                && ids.iter().zip(&self.ports).all(lists)
                && !raft.contains("failures_tolerated=0")
                && !raft.contains("unreachable")
                && !raft.contains("voter online role=learner")
        };
        wait_until("the cluster to form", || (0..count).all(is_formed));
    }

    /// Waits until CLUSTER INFO and the log report that the node is waiting, with an explanation that
    /// contains `reason`.
    #[track_caller]
    fn wait_for_reason(&self, index: usize, reason: &str) {
        wait_until(reason, || {
            let is_logged = |line: &str| line.contains("Waiting for") && line.contains(reason);
            self.cluster_info(index, "cluster_waiting_for")
                .is_some_and(|shown| shown.contains(&reason.replace(':', " ")))
                && self.node(index).log().lines().any(is_logged)
        });
    }

    /// Sends a command to the primary of its key.
    fn call(&self, line: &str) -> Reply {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let ports: Vec<u16> = self.nodes.iter().flatten().map(|node| node.port).collect();
        let mut reply = None;
        wait_until(line, || {
            reply = call(&ports, &mut ports[0].clone(), &args);
            !matches!(reply, None | Some(Reply::Error(_)))
        });
        reply.expect("a reply")
    }

    /// Writes an RDB file for a stopped node, with `key` in database 0, and another key in database 5.
    fn write_rdb_file(&self, index: usize, key: &str) {
        let mut server = ServerProcess::aikv(&self.dir(index), &[]);
        let mut client = server.connect();
        for line in [&format!("SET {key} saved"), "SELECT 5", "SET other saved"] {
            client.line(line);
        }
        server.shut_down(b"SAVE");
    }

    /// Runs AiKv in the directory of node 0, and returns its error output.
    fn startup_error(&self, args: &[&str]) -> String {
        let mut command = Command::new(AIKV);
        command.args(args).args(["--port", &self.ports[0].to_string()]).current_dir(self.dir(0));
        let output = command.output().expect("run AiKv");
        assert!(!output.status.success());
        String::from_utf8_lossy(&output.stderr).into_owned()
    }
}

/// Returns a cluster whose node 0 is stopped, and has the directory of a node that an empty one has replaced.
fn fleet_with_replaced_node() -> Fleet {
    let mut fleet = Fleet::new(3, HA);
    fleet.form(3);
    fleet.call("SET key value");
    // The node then knows that it is a voter. A learner never campaigns, so it is not told of its removal.
    wait_until("the node to have the key", || fleet.connect(0).info("db0").starts_with("keys=1"));
    fleet.nodes[0] = None;
    let original = fleet.dir(3);
    fs::rename(fleet.dir(0), &original).unwrap();
    fleet.form_again(0);

    // A member is released only when all voters have stored its removal, so the replacement keeps running.
    fleet.nodes.push(None);
    fleet.ports.push(free_port());
    fleet.start(3, &[]);
    wait_until("the warning", || fleet.node(3).log().contains("an empty node has replaced it"));
    fleet.nodes.pop();
    fleet.ports.pop();

    fleet.wipe(0);
    fs::rename(&original, fleet.dir(0)).unwrap();
    fleet
}

fn reset_and_rejoin(fleet: &Fleet) {
    assert_eq!(fleet.text(0, "CLUSTER RESET HARD"), "OK");
    fleet.wait_until_formed(3);
    wait_until("the node to have the data", || fleet.connect(0).info("db0").starts_with("keys=1"));
}

#[test]
fn node_that_ran_once_on_an_empty_directory_rejoins_with_a_reset_after_any_restart() {
    let mut fleet = fleet_with_replaced_node();
    fleet.start(0, &[]);
    wait_until("the advice", || fleet.node(0).log().matches("run CLUSTER RESET HARD").count() > 1);
    reset_and_rejoin(&fleet);
}

/// Earlier builds recorded no owners, and deleted the data member of a removed node.
#[test]
fn removed_node_of_an_earlier_build_starts_without_its_data_member() {
    let mut fleet = fleet_with_replaced_node();
    for entry in fs::read_dir(fleet.dir(0).join("cluster")).unwrap().flatten() {
        let (path, name) = (entry.path(), entry.file_name().into_string().unwrap());
        if name.starts_with("0-") {
            fs::remove_file(path.join("owner")).unwrap();
        } else if path.is_dir() {
            fs::remove_dir_all(path).unwrap();
        } else if name.ends_with(".rdb") || name == "clean-stop" {
            fs::remove_file(path).unwrap();
        }
    }
    fleet.start(0, &[]);
    fleet.wait_for_reason(0, "Run CLUSTER RESET HARD");
    reset_and_rejoin(&fleet);
}

#[test]
fn ha_mode_cluster_survives_a_wiped_disk_and_new_addresses() {
    let mut fleet = Fleet::new(3, HA);
    fleet.form(3);
    let (cluster_id, lost_id) = (fleet.cluster_info(0, "cluster_id"), fleet.text(0, "CLUSTER MYID"));
    assert_eq!(fleet.cluster_info(0, "cluster_size").as_deref(), Some("1"));
    fleet.call("SET key value");

    fleet.wipe(0);
    fleet.form_again(0);
    assert!(!fleet.text(1, "CLUSTER NODES").contains(&lost_id));
    wait_until("the new node to have the data", || fleet.connect(0).info("db0").starts_with("keys=1"));

    fleet.nodes.fill_with(|| None);
    fleet.ports.fill_with(free_port);
    fleet.form(3);
    assert_eq!(fleet.call("GET key"), Reply::Text("value".into()));
    assert!(
        cluster_id.is_some() && (0..3).all(|index| fleet.cluster_info(index, "cluster_id") == cluster_id)
    );

    // The survivor must not help two empty nodes create a second cluster.
    for index in [1, 2] {
        fleet.wipe(index);
    }
    for index in 0..3 {
        fleet.start(index, &[]);
    }
    fleet.wait_for_reason(1, "a majority of cluster");
    fleet.connect(0).line("CLUSTER FAILOVER TAKEOVER");
    fleet.wait_until_formed(3);
    assert_eq!(fleet.call("GET key"), Reply::Text("value".into()));
}

/// Runs the command line of the documentation with the shipped configuration, in one directory.
#[test]
fn three_identical_command_lines_serve_a_standalone_client() {
    let fleet = Fleet::new(3, &[]);
    let root = fleet.root.path();
    fs::write(root.join("config.toml"), include_str!("../../../config.toml")).unwrap();
    let seeds = fleet.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(" ");
    let service_ports = [free_port(), free_port(), free_port()];
    let start = |(port, service_port): (&u16, &u16)| {
        let (port, service_port) = (port.to_string(), service_port.to_string());
        let ports = ["--port", &port, "--service-port", &service_port, "--metrics-port", "0"];
        let seeds = ["--cluster-seeds", &seeds, "--cluster-secret-file", "secret"];
        ServerProcess::start(AIKV, root, &[&ports[..], HA, &seeds].concat(), Readiness::Serving)
    };
    let _nodes: Vec<ServerProcess> = fleet.ports.iter().zip(&service_ports).map(start).collect();
    for port in service_ports {
        wait_until("a write through the service port", || {
            let write =
                |mut client: aikv_testkit::Client| client.try_call(&[b"MSET", b"a", b"1", b"b", b"2"]);
            ServerProcess::try_connect(port).and_then(write) == Some(Reply::Text("OK".into()))
        });
    }
}

#[test]
fn sharded_cluster_forms_across_zones_with_a_password_and_admits_a_replica() {
    let options = ["--cluster-initial-nodes", "4", "--cluster-shards", "2", "--requirepass", "password"];
    let mut fleet = Fleet::new(5, &options);
    let later_port = fleet.ports.pop();
    for (index, zone) in ["a", "b", "b", "a"].into_iter().enumerate() {
        fleet.start(index, &["--cluster-zone", zone]);
    }
    fleet.wait_until_formed(4);
    fleet.ports.extend(later_port);
    let shard = |index: usize| fleet.text(index, "CLUSTER MYSHARDID");
    assert!(shard(0) != shard(3) && shard(1) != shard(2), "each shard has one node in each zone");
    assert_eq!(fleet.cluster_info(0, "cluster_slots_assigned").as_deref(), Some("16384"));

    fleet.start(4, &["--cluster-initial-nodes", "0"]);
    fleet.wait_until_formed(5);
    assert_eq!(fleet.cluster_info(4, "cluster_size").as_deref(), Some("2"));

    let old_id = fleet.text(4, "CLUSTER MYID");
    wait_until("the reset", || fleet.connect(4).line("CLUSTER RESET") == Reply::Text("OK".into()));
    assert_ne!(fleet.text(4, "CLUSTER MYID"), old_id);
    fleet.wait_until_formed(5);
}

#[test]
fn shard_is_added_beyond_the_number_of_initial_nodes() {
    let mut fleet = Fleet::new(2, &["--cluster-initial-nodes", "1"]);
    let seed = format!("127.0.0.1:{}", fleet.ports[0]);
    fleet.start(0, &["--cluster-seeds", &seed]);
    wait_until("the cluster", || fleet.cluster_info(0, "cluster_state").as_deref() == Some("ok"));
    fleet.start(1, &["--cluster-shards", "2", "--cluster-announce-client-port", "9"]);
    wait_until("the new shard's client port", || {
        fleet.text(0, "CLUSTER NODES").lines().any(|line| line.contains(":9@") && line.contains(" master "))
    });
}

#[test]
fn nodes_probe_each_other_with_tls_and_without_a_default_user() {
    let (certificates, _) = crate::tls::certificate_dir();
    let file = |name: &str| certificates.path().join(name).display().to_string();
    let (cert, key, ca) = (file("server.crt"), file("server.key"), file("ca.crt"));
    let tls_ports = [free_port(), free_port()];
    let seeds = format!("localhost:{},localhost:{}", tls_ports[0], tls_ports[1]);
    let mut fleet = Fleet::new(2, &["--cluster-initial-nodes", "2", "--cluster-seeds", &seeds]);
    for (index, port) in tls_ports.iter().enumerate() {
        let tls = ["--tls-cluster", "yes", "--tls-cert-file", &cert, "--tls-key-file", &key];
        let rest = ["--tls-ca-cert-file", &ca, "--tls-port", &port.to_string(), "--user", "default", "off"];
        fleet.start(index, &[&tls[..], &rest].concat());
    }
    wait_until("the cluster", || (0..2).all(|index| fleet.node(index).log().contains("state changed: ok")));
}

#[test]
fn waiting_node_serves_no_data_and_names_each_obstacle() {
    let mut fleet = Fleet::new(3, HA);
    let metrics_port = free_port();
    fleet.start(0, &["--metrics-port", &metrics_port.to_string()]);
    let missing = "3 empty nodes to found a cluster, but the seeds show 1 (127.0.0.1:";
    fleet.wait_for_reason(0, missing);
    for path in ["/health", "/readyz"] {
        wait_until(path, || http_get(metrics_port, path).contains(missing));
        assert!(http_get(metrics_port, path).starts_with("HTTP/1.1 503"));
    }
    for line in
        ["GET key", "FLUSHALL", "SAVE", "CLUSTER ADDSLOTS 1", "CLUSTER MEET 127.0.0.1 1", "CLUSTER RESET"]
    {
        let reply = fleet.connect(0).line(line);
        assert!(
            matches!(&reply, Reply::Error(error) if error.starts_with("CLUSTERDOWN")),
            "{line}: {reply:?}"
        );
    }

    fs::write(fleet.root.path().join("other"), "another secret for the tests").unwrap();
    fleet.start(1, &["--cluster-secret-file", "../other"]);
    fleet.wait_for_reason(0, &format!("the secret differs on 127.0.0.1:{}", fleet.ports[1]));
    wait_until("the rejection", || fleet.node(0).log().contains("Rejected a cluster node at 127.0.0.1"));
    let node_id = fleet.text(1, "CLUSTER MYID");

    fleet.start(1, &["--cluster-initial-nodes", "5"]);
    fleet.wait_for_reason(
        0,
        &format!("cluster-initial-nodes is 3 here and 5 on 127.0.0.1:{}", fleet.ports[1]),
    );
    fleet.start(2, &["--cluster-initial-nodes", "0"]);
    fleet.wait_for_reason(2, "To found a new cluster, set cluster-initial-nodes");
    assert_eq!(fleet.text(1, "CLUSTER MYID"), node_id, "an empty node keeps its ID");
}

#[test]
fn extra_node_prevents_founding_and_two_clusters_are_refused() {
    let mut fleet = Fleet::new(3, &["--cluster-initial-nodes", "1"]);
    let seeds: Vec<String> = fleet.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    // Node 0 stays empty, because the only seed in its list does not respond.
    fleet.start(0, &["--cluster-seeds", "127.0.0.1:1"]);
    fleet.start(1, &[]);
    fleet.wait_for_reason(1, "exactly 1 empty nodes to found a cluster, but the seeds show 2");
    fleet.start(1, &["--cluster-seeds", &seeds[0]]);
    fleet.wait_for_reason(1, "cluster-seeds does not include this node");

    // Stop node 1 first. It still probes node 0, and would join the cluster that node 0 is about to create.
    fleet.nodes[1] = None;
    for index in [0, 1] {
        fleet.start(index, &["--cluster-seeds", &seeds[index]]);
    }
    wait_until("two clusters", || (0..2).all(|index| fleet.cluster_info(index, "cluster_id").is_some()));
    // Give node 2 a different `cluster-mode`. Otherwise it would join a cluster whenever only one of the two
    // clusters responds to a round of probes.
    fleet.start(2, &["--cluster-mode", "ha"]);
    fleet.wait_for_reason(2, "the seeds to show only one cluster");
    fleet.start(0, &[]);
    wait_until("the warning", || fleet.node(0).log().contains("never merged automatically"));
    assert_eq!(fleet.cluster_info(0, "cluster_known_nodes").as_deref(), Some("1"));

    fleet.start(2, &["--cluster-seeds", &seeds[0], "--cluster-mode", "ha"]);
    fleet.wait_for_reason(2, "cluster-mode is ha here and sharded on");
}

#[test]
fn rdb_file_of_one_founder_becomes_the_initial_data() {
    let mut fleet = Fleet::new(3, HA);
    fleet.write_rdb_file(1, "first");
    fleet.write_rdb_file(2, "second");
    let (kept, moved) = (fleet.dir(1).join("dump.rdb"), fleet.root.path().join("moved.rdb"));
    let original = fs::read(&kept).unwrap();
    for index in 0..3 {
        fleet.start(index, &[]);
    }
    fleet.wait_for_reason(0, "at most one founder with data");
    fleet.nodes[1].as_mut().unwrap().shut_down(b"SAVE");
    assert_eq!(fs::read(&kept).unwrap(), original, "an empty node must not save");

    fs::rename(fleet.dir(2).join("dump.rdb"), &moved).unwrap();
    fleet.start(2, &[]);
    fleet.form_again(1);
    wait_until("every node to have the data", || {
        (0..3).all(|index| fleet.connect(index).info("db5").starts_with("keys=1"))
    });
    wait_until("the outdated file to be moved aside", || !kept.exists());
    let mut dirs = fs::read_dir(fleet.dir(1)).unwrap().flatten();
    assert_eq!(dirs.find_map(|dir| fs::read(dir.path().join("dump.rdb")).ok()), Some(original));
    assert_eq!(fleet.call("GET first"), Reply::Text("saved".into()));

    fleet.wipe(1);
    fs::copy(&moved, fleet.dir(1).join("dump.rdb")).unwrap();
    fleet.start(1, &[]);
    fleet.wait_for_reason(1, "the RDB file to be moved out of the data directory");
}

#[test]
fn invalid_options_and_unusable_data_files_are_startup_errors() {
    let fleet = Fleet::new(1, &[]);
    fs::write(fleet.dir(0).join("empty"), "\n").unwrap();
    let valid = "cluster-seeds a:1 [::1]:2 ::1,b\ncluster-secret-file ../secret\n";
    for (config, error) in [
        ("cluster-seeds a:1".to_owned(), "requires cluster-secret-file"),
        ("cluster-initial-nodes 3".to_owned(), "requires cluster-seeds"),
        (format!("{valid}cluster-seeds a:70000"), "'a:70000' is not host, host:port"),
        (format!("{valid}cluster-seeds 7001"), "'7001' is not host, host:port"),
        (format!("{valid}cluster-secret-file missing"), "missing: No such file or directory"),
        (format!("{valid}cluster-secret-file empty"), "the file is empty"),
        (format!("{valid}cluster-mode ha\ncluster-shards 2"), "must be 1 with cluster-mode ha"),
        (format!("{valid}replicaof a 1"), "not allowed in cluster mode"),
    ] {
        fs::write(fleet.dir(0).join("test.conf"), &config).unwrap();
        let output = fleet.startup_error(&["check", "config", "test.conf"]);
        assert!(output.contains(error), "{config}: {output}");
    }

    fleet.write_rdb_file(0, "key");
    let sharded = ["--cluster-seeds", "127.0.0.1", "--cluster-secret-file", "../secret"];
    let ha = [&sharded, HA].concat();
    // The second start finds the node directory of the first.
    for _ in 0..2 {
        assert!(fleet.startup_error(&sharded).contains("which a cluster node does not load"));
    }
    let (path, mut rdb) = (fleet.dir(0).join("dump.rdb"), fs::read(fleet.dir(0).join("dump.rdb")).unwrap());
    fs::write(fleet.dir(0).join("appendonly.aof"), "*1\r\n$4\r\nPING\r\n").unwrap();
    assert!(fleet.startup_error(&ha).contains("can start only from an RDB file"));
    fs::remove_file(fleet.dir(0).join("appendonly.aof")).unwrap();
    let few_databases = [&ha[..], &["--databases", "2"]].concat();
    assert!(fleet.startup_error(&few_databases).contains("has database 5"));
    let with_user = [&rdb[..9], b"\xfa\x0daikv-acl-user\x01x", &rdb[9..rdb.len() - 8], &[0; 8]].concat();
    fs::write(&path, with_user).unwrap();
    assert!(fleet.startup_error(&ha).contains("defines ACL users"));
    *rdb.last_mut().unwrap() ^= 1;
    fs::write(path, rdb).unwrap();
    assert!(fleet.startup_error(&ha).contains("Cannot found a cluster from dump.rdb"));
}

#[test]
fn empty_nodes_found_no_cluster_while_a_seed_is_silent() {
    let mut fleet = Fleet::new(4, HA);
    for index in 0..3 {
        fleet.start(index, &[]);
    }
    for index in 0..3 {
        fleet.wait_for_reason(index, "an answer from every seed");
    }
}

#[test]
fn copied_nodes_start_with_other_seeds_only_after_the_step_for_a_move() {
    let mut fleet = Fleet::new(3, HA);
    fleet.form(3);
    fleet.call("SET key value");
    fleet.nodes.fill_with(|| None);
    for index in 0..3 {
        let original = fleet.root.path().join(format!("original-{index}"));
        fs::rename(fleet.dir(index), &original).unwrap();
        super::format::copy_dir(&original, &fleet.dir(index));
    }
    let (node_dir, kept_port) = (fleet.dir(0).join("cluster"), fleet.ports[2]);
    let before = super::format::read_files(&node_dir);
    let other_seed = format!("127.0.0.1:{}", free_port());
    for options in [["--cluster-seeds", &other_seed], ["--cluster-enabled", "yes"]] {
        let rest = ["--cluster-mode", "ha", "--cluster-secret-file", "../secret"];
        let error = fleet.startup_error(&[&options[..], &rest].concat());
        assert!(error.contains("cluster/seeds: this directory is a copy"), "{error}");
    }
    assert!(super::format::read_files(&node_dir) == before);

    fleet.ports.fill_with(free_port);
    for index in 0..2 {
        fs::remove_file(fleet.dir(index).join("cluster/seeds")).unwrap();
    }
    // One entry in common is enough.
    fleet.ports[2] = kept_port;
    fleet.form(3);
    assert_eq!(fleet.call("GET key"), Reply::Text("value".into()));
}

#[test]
fn standalone_server_keeps_its_data_after_a_failed_or_abandoned_switch() {
    let mut fleet = Fleet::new(3, HA);
    let (dir, port) = (fleet.dir(0), fleet.ports[0].to_string());
    let standalone = |appendonly: &str| {
        let args = ["--bind", "127.0.0.1", "--port", &port, "--appendonly", appendonly];
        ServerProcess::start(AIKV, &dir, &args, Readiness::Logged)
    };
    let mut server = standalone("yes");
    server.connect().line("SET key value");
    server.shut_down(b"NOSAVE");
    let ha = [&["--cluster-seeds", "127.0.0.1", "--cluster-secret-file", "../secret"], HA].concat();
    assert!(fleet.startup_error(&ha).contains("the server standalone, run SAVE"));
    standalone("yes").shut_down(b"SAVE");
    fs::remove_dir_all(dir.join("appendonlydir")).unwrap();
    fleet.start(0, &[]);
    fleet.wait_for_reason(0, "3 empty nodes");
    fleet.nodes[0] = None;
    assert_eq!(standalone("no").connect().line("GET key"), Reply::Text("value".into()));
}

#[test]
fn empty_node_names_the_data_of_a_standalone_server_on_another_port() {
    let mut fleet = Fleet::new(1, HA);
    fleet.write_rdb_file(0, "key");
    let old_dir = fleet.dir(0).join("data/6379");
    fs::create_dir_all(&old_dir).unwrap();
    fs::rename(fleet.dir(0).join("dump.rdb"), old_dir.join("dump.rdb")).unwrap();
    fleet.start(0, &["--dir", "data/{port}"]);
    let is_warning = |line: &str| line.contains("This node starts empty") && line.contains("data/6379");
    wait_until("the warning", || fleet.node(0).log().lines().any(is_warning));
}

#[test]
fn new_node_does_not_serve_the_port_of_a_standalone_server_without_its_data() {
    let old_port = free_port().to_string();
    let options = ["--cluster-mode", "ha", "--dir", "data/{port}", "--service-port", &old_port];
    let mut fleet = Fleet::new(1, &[&options[..], &["--cluster-initial-nodes", "1"]].concat());
    let (old_dir, seed) =
        (fleet.dir(0).join("data").join(&old_port), format!("127.0.0.1:{}", fleet.ports[0]));
    fs::create_dir_all(&old_dir).unwrap();
    let mut server = ServerProcess::aikv(&old_dir, &["--appendonly", "yes"]);
    server.connect().line("SET key value");
    server.shut_down(b"NOSAVE");
    for start in [["--cluster-seeds", &seed], ["--cluster-enabled", "yes"]] {
        let error =
            fleet.startup_error(&[&options[..], &start, &["--cluster-secret-file", "../secret"]].concat());
        assert!(error.contains(&format!("would serve port {old_port} without the data")), "{error}");
    }

    ServerProcess::aikv(&old_dir, &["--appendonly", "yes"]).shut_down(b"SAVE");
    let own_rdb = fleet.dir(0).join(format!("data/{}/dump.rdb", fleet.ports[0]));
    fs::copy(old_dir.join("dump.rdb"), &own_rdb).unwrap();
    // The second start has only the node's Raft state.
    for _ in 0..2 {
        fleet.start(0, &[]);
        assert_eq!(fleet.call("GET key"), Reply::Text("value".into()));
        let _moved_aside = fs::remove_file(&own_rdb);
    }
}

#[test]
fn new_node_finds_the_rdb_file_of_its_service_port_in_a_shared_directory() {
    let (fleet, old_port) = (Fleet::new(1, &[]), free_port().to_string());
    fleet.write_rdb_file(0, "key");
    let name = format!("dump-port{old_port}.rdb");
    fs::rename(fleet.dir(0).join("dump.rdb"), fleet.dir(0).join(&name)).unwrap();
    let options = ["--cluster-enabled", "yes", "--cluster-mode", "ha", "--service-port", &old_port];
    let error = fleet.startup_error(&options);
    assert!(error.contains("would serve port") && error.contains(&name), "{error}");
}
