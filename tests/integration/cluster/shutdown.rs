//! The `FAILOVER` and `SAFE` modifiers of a shutdown, in a cluster and with plain replication.

use super::ha::ServiceCluster;
use super::harness::{Cluster, text};
use aikv_testkit::{Reply, wait_until};

#[test]
fn cluster_primary_hands_over_before_it_exits() {
    let mut cluster = Cluster::with_replicas(2);
    // Slot 865.
    cluster.run_ok(0, "SET alpha 1");
    assert!(matches!(cluster.run(0, "SHUTDOWN SAFE"), Reply::Error(_)));
    let request = b"CONFIG SET shutdown-timeout 60 shutdown-on-sigterm \"failover safe\"\r\n";
    cluster.nodes[0].connect().assert_reply(request, "+OK\r\n");
    // SAFE keeps the node running unless the handover has succeeded.
    cluster.nodes[0].signal(libc::SIGTERM);
    assert!(cluster.nodes[0].wait_for_exit().success());
    assert!(cluster.nodes[0].log().contains("A replica has taken over"), "{}", cluster.nodes[0].log());
    wait_until("the new primary", || cluster.run(2, "GET alpha") == Reply::Text("1".into()));
    assert_eq!(cluster.nodes[2].connect().try_call(&[b"SHUTDOWN", b"SAFE", b"FORCE", b"NOW"]), None);
    assert!(cluster.nodes[2].wait_for_exit().success());
}

#[test]
fn safe_shutdown_of_any_node_keeps_the_quorum() {
    let mut service = ServiceCluster::start(&[]);
    let first = service.leader(&[0, 1, 2]);
    assert_eq!(service.cluster.nodes[first].connect().try_call(&[b"SHUTDOWN", b"FAILOVER", b"SAFE"]), None);
    assert!(service.cluster.nodes[first].wait_for_exit().success());
    let rest = [(first + 1) % 3, (first + 2) % 3];
    for node in rest {
        wait_until("the loss", || text(service.cluster.run(node, "CLUSTER RAFT")).contains("unreachable"));
        service.cluster.run(node, "SHUTDOWN FAILOVER SAFE").assert_error("Errors trying to SHUTDOWN");
    }
    service.cluster.run_ok(service.leader(&rest), "SET key 1");
    assert_eq!(service.cluster.nodes[rest[0]].connect().try_call(&[b"SHUTDOWN", b"SAFE", b"FORCE"]), None);
}

/// Returns two standalone servers, of which the second is an online replica of the first.
fn primary_and_replica() -> Cluster {
    let pair = Cluster::start(2, &["--repl-diskless-sync-delay", "0", "--shutdown-timeout", "60"]);
    pair.run_ok(1, &format!("REPLICAOF 127.0.0.1 {}", pair.nodes[0].port));
    wait_until("the replica", || text(pair.run(0, "INFO replication")).contains("state=online"));
    pair
}

#[test]
fn standalone_primary_hands_over_before_it_exits() {
    let mut pair = primary_and_replica();
    pair.run_ok(0, "SET key last");
    assert_eq!(pair.nodes[0].connect().try_call(&[b"SHUTDOWN", b"FAILOVER"]), None);
    assert!(pair.nodes[0].wait_for_exit().success());
    assert_eq!(pair.nodes[1].connect().info("role"), "master");
    assert_eq!(pair.run(1, "GET key"), Reply::Text("last".into()));
    // Without a replica, the modifier does not delay or prevent the exit.
    pair.nodes[1].shut_down(b"FAILOVER");
}

#[test]
fn handover_to_stalled_replica_can_be_aborted_and_times_out() {
    let mut pair = primary_and_replica();
    pair.nodes[1].signal(libc::SIGSTOP);
    pair.run_ok(0, "SET key unreplicated");
    let mut waiting = pair.nodes[0].connect();
    waiting.send(&[b"SHUTDOWN", b"FAILOVER"]);
    wait_until("the failover", || {
        pair.nodes[0].connect().info("master_failover_state") == "waiting-for-sync"
    });
    pair.run_ok(0, "SHUTDOWN ABORT");
    assert!(matches!(waiting.read(), Some(Reply::Error(_))));
    pair.run_ok(0, "SET key writable");
    pair.run_ok(0, "CONFIG SET shutdown-timeout 1");
    pair.nodes[0].shut_down(b"FAILOVER");
    assert!(pair.nodes[0].log().contains("No replica took over in time"));
}
