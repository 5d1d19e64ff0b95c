//! `aikv --rebalance`. The tests of the guide add and remove a shard under load.

use super::harness::{Cluster, text};
use crate::AIKV;
use aikv_testkit::{Reply, wait_until};
use std::process::{Command, Stdio};

fn command(cluster: &Cluster, args: &str) -> Command {
    let mut command = Command::new(AIKV);
    command.arg(format!("--rebalance=127.0.0.1:{}", cluster.nodes[0].port)).args(args.split_whitespace());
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
    (0..200).for_each(|key| cluster.run_ok(0, &format!("SET {key} value")));
    let drain = |index: usize| format!("--drain localhost:{} ", cluster.nodes[index].port);
    assert_prints(&cluster, "--drain nobody", "no such node");
    assert_prints(&cluster, &[0, 1, 2].map(drain).concat(), "Error: No primary would be left");
    assert_prints(&cluster, "--dry-run", "Would move 10922 slots in total");
    assert_eq!(cluster.run(0, "CLUSTER GETSLOTMIGRATIONS"), Reply::Array(Vec::new()));

    cluster.run_ok(1, "CONFIG SET maxmemory 1");
    assert_prints(&cluster, &drain(2), "was canceled");
    cluster.run_ok(1, "CONFIG SET maxmemory 0");

    let mut interrupted = command(&cluster, "").stdout(Stdio::null()).spawn().unwrap();
    wait_until("the first migration", || cluster.run(0, "DBSIZE") != Reply::Int(200));
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();
    assert_prints(&cluster, "", "slots");
    assert_prints(&cluster, "", "No slots need to move");

    assert_prints(&cluster, &drain(2), "Moved 5461 slots");
    wait_until("the drained node to become a replica", || {
        text(cluster.run(0, "CLUSTER NODES")).contains("slave")
    });
    assert_prints(&cluster, &drain(2), "No slots need to move");
    let sizes = [0, 1].map(|index| cluster.run(index, "DBSIZE"));
    assert!(matches!(sizes, [Reply::Int(a), Reply::Int(b)] if a + b == 200), "{sizes:?}");

    (0..3).for_each(|index| cluster.run_ok(index, "CONFIG SET requirepass secret"));
    assert_prints(&cluster, "", "Check --password");
    assert_prints(&cluster, "--password secret", "No slots need to move");
}
