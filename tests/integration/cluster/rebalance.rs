//! `aikv rebalance`. The tests of the guide add and remove a shard under load.

use super::harness::{Cluster, text};
use crate::AIKV;
use aikv_testkit::{Reply, wait_until};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

fn command(cluster: &Cluster, args: &str) -> Command {
    let mut command = Command::new(AIKV);
    command
        .arg("rebalance")
        .arg(format!("127.0.0.1:{}", cluster.nodes[0].port))
        .args(args.split_whitespace());
    command
}

/// Only a run that fails may print `Error`.
#[track_caller]
fn assert_prints(cluster: &Cluster, args: &str, expected: &str) {
    let output = command(cluster, args).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(printed.contains(expected) && output.status.success() != printed.contains("Error"), "{printed}");
}

#[test]
fn rebalancing_can_be_interrupted_and_repeated() {
    let cluster = Cluster::start(3, &[]);
    assert_prints(&cluster, "", "not a node of a sharded cluster");
    cluster.meet();
    assert_prints(&cluster, "", "Error: Some slots have no primary");
    cluster.assign_slots(1);
    for key in 0..200 {
        cluster.run_ok(0, &format!("SET {key} value"));
    }
    let drain = |index: usize| format!("--drain localhost:{} ", cluster.nodes[index].port);
    assert_prints(&cluster, "--drain nobody", "no such node");
    assert_prints(&cluster, &[0, 1, 2].map(drain).concat(), "Error: No primary would be left");
    assert_prints(&cluster, "--dry-run", "Would move 10922 slots in total");
    assert_eq!(cluster.run(0, "CLUSTER GETSLOTMIGRATIONS"), Reply::Array(Vec::new()));

    cluster.run_ok(1, "CONFIG SET cluster-wide-settings no");
    cluster.run_ok(1, "CONFIG SET maxmemory 1");
    assert_prints(&cluster, &drain(2), "was canceled");
    cluster.run_ok(1, "CONFIG SET maxmemory 0");

    let mut interrupted = command(&cluster, "").stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    wait_until("the first migration", || cluster.run(0, "DBSIZE") != Reply::Int(200));
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();
    assert_prints(&cluster, "", "slots");
    assert_prints(&cluster, "", "No slots need to move");

    assert_prints(&cluster, &drain(2), "Moved 5461 slots");
    wait_until("the drained node to become a replica", || {
        text(cluster.run(0, "CLUSTER NODES")).contains("slave")
    });
    assert_prints(&cluster, &drain(2), "Error: --drain localhost");
    let sizes = [0, 1].map(|index| cluster.run(index, "DBSIZE"));
    assert!(matches!(sizes, [Reply::Int(a), Reply::Int(b)] if a + b == 200), "{sizes:?}");

    cluster.run_ok(0, "CONFIG SET requirepass secret");
    assert_prints(&cluster, "", "Check --pass");
    assert_prints(&cluster, "-a secret", "No slots need to move");
}

#[test]
fn drain_names_a_shard_through_a_replica_and_survives_a_failover() {
    let cluster = Cluster::with_replicas(3);
    let drain = format!("--drain 127.0.0.1:{}", cluster.nodes[4].port);
    assert_prints(&cluster, &format!("{drain} --dry-run"), "Would move 546");
    let mut running =
        command(&cluster, &drain).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(running.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("Moving")));
    // The drain may have ended by now, so the failover can fail.
    cluster.run(4, "CLUSTER FAILOVER");
    let output = running.wait_with_output().unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"Moved 546"), "{output:?}");
    assert!(text(cluster.run(0, "CLUSTER INFO")).contains("cluster_size:2"));
}

#[test]
fn repeated_drain_spares_the_shard_that_the_node_now_leads() {
    let cluster = Cluster::start(3, &[]);
    cluster.meet();
    cluster.assign_slots(3);
    let shard = || format!("--drain {}", text(cluster.run(2, "CLUSTER MYSHARDID")));
    let (by_node, by_shard) = (format!("--drain 127.0.0.1:{}", cluster.nodes[2].port), shard());
    assert_prints(&cluster, &by_node, "Moved 546");
    wait_until("the promotion in another shard", || {
        cluster.run(2, "CLUSTER FAILOVER");
        let nodes = text(cluster.run(2, "CLUSTER NODES"));
        shard() != by_shard && nodes.contains("slave") && nodes.contains("myself,master")
    });
    assert_prints(&cluster, &by_node, &format!("To drain its present shard, pass {}", shard()));
    assert_prints(&cluster, &by_shard, "no such node or shard");
    assert!(text(cluster.run(0, "CLUSTER INFO")).contains("cluster_size:2"));
    assert_prints(&cluster, &shard(), "Moved 8192 slots");
}

#[test]
fn new_shard_needs_equal_users_and_is_reached_at_one_kind_of_address() {
    let cluster = Cluster::start(2, &["--cluster-wide-settings", "no"]);
    cluster.meet();
    cluster.assign_slots(1);
    cluster.run_ok(0, "ACL SETUSER app on >a >b +@all -acl");
    cluster.run_ok(1, "ACL SETUSER app on >b >a >revoked +@all -acl");
    assert_prints(&cluster, "", "Error: The user 'app' differs");
    assert_prints(&cluster, "--dry-run --allow-different-users", "Warning: the user 'app' differs");
    assert_prints(&cluster, "--dry-run --user app -a a", "Warning: cannot compare the users");
    cluster.run_ok(1, "ACL SETUSER app <revoked");

    let announce = |option: &str, shown: &str| {
        cluster.run_ok(1, &format!("CONFIG SET cluster-announce-{option}"));
        wait_until(option, || text(cluster.run(0, "CLUSTER NODES")).contains(shown));
    };
    announce("hostname localhost", ",localhost");
    assert_prints(&cluster, "--dry-run --client-addresses", " to localhost:");
    announce("client-port 9", ":9@");
    // The dialed address could be that of a load balancer.
    let seed = format!("localhost:{}", cluster.nodes[0].port);
    let output = Command::new(AIKV).args(["rebalance", &seed, "--dry-run"]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(" from 127.0.0.1:"), "{output:?}");

    let library = b"#!lua name=app\nredis.register_function('one', function() return 1 end)";
    cluster.nodes[0].connect().try_call(&[b"FUNCTION", b"LOAD", library]);
    assert_prints(&cluster, "", "Moved 8192 slots");
    assert_eq!(cluster.run(1, "FCALL one 0"), Reply::Int(1));
    cluster.run_ok(1, "ACL SETUSER other");
    let drain = format!("--dry-run --drain 127.0.0.1:{}", cluster.nodes[0].port);
    assert_prints(&cluster, &drain, "Warning: the user 'other' differs");
}
