//! The safeguards of CLUSTER FORGET, RESET and FAILOVER TAKEOVER, and against oversized writes.

use super::ha::{ServiceCluster, ok};
use super::harness::{Cluster, text};
use crate::AIKV;
use aikv_testkit::{Reply, ServerProcess, wait_until};
use std::process::Command;

fn wait_for_reply(cluster: &Cluster, index: usize, line: &str, part: &str) {
    wait_until(part, || format!("{:?}", cluster.run(index, line)).contains(part));
}

/// Starts a standalone server with the copy that a node has announced in its log.
fn rescue(node: &ServerProcess) -> ServerProcess {
    let command = || Some(node.log().split_once("run: aikv ")?.1.split_once('\n')?.0.to_owned());
    wait_until("the warning", || command().is_some());
    restore(node, &command().unwrap())
}

/// Runs `aikv` with arguments that create the directory `rescued`, and starts a standalone server there.
fn restore(node: &ServerProcess, args: &str) -> ServerProcess {
    let output = Command::new(AIKV).args(args.split(' ')).current_dir(node.dir()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    ServerProcess::aikv(&node.dir().join("rescued"), &[])
}

#[test]
fn node_that_the_quorum_needs_leaves_only_by_force() {
    let mut service = ServiceCluster::start(&[]);
    service.cluster.nodes[2].kill();
    let is_degraded =
        |index| text(service.cluster.run(index, "CLUSTER RAFT")).matches("available=2").count() == 2;
    wait_until("the failure to be noticed", || (0..2).all(is_degraded));
    let (leader, cluster) = (service.leader(&[0, 1]), &service.cluster);
    let forget = format!("CLUSTER FORGET {}", text(cluster.run(1 - leader, "CLUSTER MYID")));
    cluster.run(leader, &forget).assert_error("would have no quorum");
    cluster.run(1 - leader, "CLUSTER RESET HARD").assert_error("would have no quorum");
    cluster.run_ok(leader, &format!("{forget} FORCE"));
    // The forgotten node keeps voting while it is needed.
    wait_for_reply(cluster, 1 - leader, "CLUSTER INFO", "cluster_known_nodes:2");
    assert_eq!(service.connect(leader).line("SET key value"), ok());
    cluster.run_ok(1 - leader, "CLUSTER RESET HARD FORCE");
}

#[test]
fn write_above_the_size_of_an_entry_is_refused_before_it_runs() {
    let service = ServiceCluster::start(&["--client-query-buffer-limit", "2gb"]);
    let leader = service.leader(&[0, 1, 2]);
    let (mut writer, mut bystander) = (service.connect(leader), service.connect(leader));
    assert_eq!(bystander.line("SET key old"), ok());
    let value = vec![b'x'; 64 << 20];
    assert_eq!(writer.line("MULTI"), ok());
    for _ in 0..16 {
        assert_eq!(text(writer.call(&[b"SET", b"key", &value])), "QUEUED");
    }
    writer.line("EXEC").assert_error("exceeds the cluster's limit");
    let args: Vec<&[u8]> = [&b"RPUSH"[..], b"list"].into_iter().chain([&value[..]; 16]).collect();
    writer.send_raw(format!("*{}\r\n", args.len()).as_bytes());
    for arg in args {
        for part in [format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"] {
            writer.send_raw(part);
        }
    }
    writer.read().unwrap().assert_error("exceeds the cluster's limit");
    assert_eq!(writer.line("EXISTS list"), Reply::Int(0));
    assert_eq!(text(bystander.line("GET key")), "old");
}

#[test]
fn resets_in_quick_succession_leave_a_quorum() {
    let cluster = Cluster::with_replicas(2);
    cluster.run_ok(0, "CONFIG SET cluster-require-full-coverage no");
    cluster.run_ok(0, "SET bar 1");
    for index in 1..4 {
        cluster.run_ok(index, "CLUSTER RESET HARD");
    }
    assert_eq!(cluster.run(0, "INCR bar"), Reply::Int(2));
    cluster.run_ok(0, "CLUSTER ADDSLOTSRANGE 8192 16383");
}

#[test]
fn last_copy_is_reset_only_by_force_and_is_kept() {
    let mut cluster = Cluster::with_replicas(1);
    cluster.run_ok(0, "SET key value");
    wait_for_reply(&cluster, 1, "DBSIZE", "Int(1)");
    cluster.nodes[0].kill();
    wait_for_reply(&cluster, 1, "CLUSTER INFO", "cluster_state:fail");
    cluster.run(1, "CLUSTER RESET").assert_error("the only available copy");
    cluster.run_ok(1, "CLUSTER RESET FORCE");
    assert_eq!(text(rescue(&cluster.nodes[1]).connect().line("GET key")), "value");
}

/// A replica that has just started does not know yet that its primary is down.
#[test]
fn last_copy_is_kept_by_a_reset_right_after_a_restart() {
    let mut cluster = Cluster::with_replicas(1);
    cluster.run_ok(0, "SET key value");
    wait_for_reply(&cluster, 1, "DBSIZE", "Int(1)");
    for node in &mut cluster.nodes {
        node.kill();
    }
    cluster.restart_with(1, &[]);
    let reply = cluster.run(1, "CLUSTER RESET FORCE");
    let rescued = if reply == ok() {
        rescue(&cluster.nodes[1])
    } else {
        // The node may have applied the key, but not yet the topology in which it is a replica.
        reply.assert_error("master nodes containing keys");
        cluster.nodes[1].kill();
        restore(&cluster.nodes[1], "restore cluster --one-shard --data-dir rescued")
    };
    assert_eq!(text(rescued.connect().line("GET key")), "value");
}

#[test]
fn failed_reset_is_an_error() {
    let cluster = Cluster::start(1, &["--cluster-enabled", "yes"]);
    std::fs::create_dir_all(cluster.dirs[0].path().join("cluster/a-b/state")).unwrap();
    cluster.run(0, "CLUSTER RESET").assert_error("CLUSTER RESET failed");
}

#[test]
fn old_majority_keeps_its_writes_after_a_takeover() {
    let mut service = ServiceCluster::start(&[]);
    for node in &mut service.cluster.nodes[..2] {
        node.kill();
    }
    wait_for_reply(&service.cluster, 2, "INFO raft", "raft_has_leader:0");
    service.cluster.run_ok(2, "CLUSTER FAILOVER TAKEOVER");
    assert_eq!(service.connect(2).line("SET other value"), ok());
    service.cluster.nodes[2].kill();
    for index in 0..2 {
        service.restart(index, &[]);
    }
    let mut client = service.connect(0);
    for line in ["ACL SETUSER app", "SELECT 3", "SET order paid"] {
        assert_eq!(client.line(line), ok());
    }
    service.restart(2, &[]);
    for node in &service.cluster.nodes[..2] {
        assert!(rescue(node).connect().info("db3").starts_with("keys=1,"));
    }
    assert!(!service.cluster.nodes[2].log().contains("kept-shard"));
}

/// Of four nodes, one is only a learner in the metadata group.
#[test]
fn node_that_was_forgotten_while_down_reports_its_removal() {
    let mut cluster = Cluster::start(4, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    let forget = format!("CLUSTER FORGET {}", text(cluster.run(3, "CLUSTER MYID")));
    wait_for_reply(&cluster, 0, "INFO raft", "voters=3");
    cluster.nodes[3].kill();
    cluster.run_ok(0, &forget);
    for line in &["CLUSTER DELSLOTS 1", "CLUSTER ADDSLOTS 1"] {
        cluster.run_ok(0, line);
    }
    let metrics_port = aikv_testkit::port::free_port();
    cluster.restart_with(3, &["--metrics-port", &metrics_port.to_string()]);
    wait_until("the warning", || cluster.nodes[3].log().contains("was removed from its cluster"));
    wait_until("the health check", || aikv_testkit::http_get(metrics_port, "/health").contains("forgotten"));
}
