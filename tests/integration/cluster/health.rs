//! Tests of what a cluster reports about its health: CLUSTER INFO, CLUSTER RAFT, INFO raft, the HTTP checks,
//! the metrics and the server log.

use super::harness::{Cluster, text};
use crate::AIKV;
use aikv_testkit::port::free_port;
use aikv_testkit::{Readiness, Reply, ServerProcess, http_get, wait_until};

/// Returns the value of the first sample whose name and labels start with `prefix`.
fn sample(port: u16, prefix: &str) -> Option<f64> {
    let page = http_get(port, "/metrics");
    page.lines().find(|line| line.starts_with(prefix))?.rsplit(' ').next()?.parse().ok()
}

#[test]
fn shard_without_quorum_is_reported_by_nodes_outside_it() {
    let mut cluster = Cluster::start(5, &["--cluster-enabled", "yes", "--cluster-node-timeout", "1500"]);
    cluster.meet();
    cluster.assign_slots(1);
    cluster.run_ok(1, &format!("CLUSTER REPLICATE {}", text(cluster.run(0, "CLUSTER MYID"))));
    let raft = |cluster: &Cluster, node| text(cluster.run(node, "CLUSTER RAFT"));
    wait_until("a witness", || {
        let groups = raft(&cluster, 0);
        groups.contains("voters=3 voters_available=3 failures_tolerated=1") && groups.contains("voters=5")
    });
    let groups = raft(&cluster, 0);
    let is_witness =
        |node: &usize| groups.contains(&format!(":{} witness online", cluster.nodes[*node].port));
    let (witness, observer) = ((2..5).find(is_witness).unwrap(), (2..5).find(|n| !is_witness(n)).unwrap());
    // After a restart, this field is missing until the Raft thread has published its first assessment.
    let shard = cluster.nodes[0].connect().info("raft_shard");
    let ports = [0, observer].map(|node| {
        let port = free_port();
        cluster.nodes[node].kill();
        cluster.restart_with(node, &["--metrics-port", &port.to_string(), "--cluster-node-timeout", "1500"]);
        port
    });
    let tolerated = format!("aikv_raft_group_failures_tolerated{{group=\"{shard}\"}}");
    wait_until("a healthy cluster", || {
        ports
            .iter()
            .all(|port| sample(*port, &tolerated) == Some(1.0) && sample(*port, "aikv_ready") == Some(1.0))
    });
    wait_until("connections to all nodes", || sample(ports[1], "redis_cluster_connections") >= Some(4.0));

    cluster.nodes[witness].kill();
    cluster.nodes[1].kill();
    let reason = format!("shard {shard} is waiting for a quorum, with 1 of 3 voters available");
    for (node, port) in [0, observer].into_iter().zip(ports) {
        wait_until("the outage", || {
            let log = cluster.nodes[node].log();
            http_get(port, "/health").contains(&reason) && log.contains(&reason) && log.contains("as failing")
        });
        let info = text(cluster.run(node, "CLUSTER INFO"));
        assert!(info.contains("cluster_state:fail") && info.contains("cluster_slots_fail:16384"), "{info}");
        // Cron logs the change, and may run after the metrics snapshot was taken.
        wait_until("the logged state", || cluster.nodes[node].log().contains("Cluster state changed: fail"));
        assert!(raft(&cluster, node).contains(&format!(":{} voter unreachable", cluster.nodes[1].port)));
        // `/metrics` may still serve a snapshot from before the outage.
        wait_until("the metric", || sample(port, &tolerated) == Some(0.0));
        assert!(http_get(port, "/livez").starts_with("HTTP/1.1 200 "));
    }
    assert!(http_get(ports[0], "/readyz").starts_with("HTTP/1.1 503 "));
    assert!(http_get(ports[1], "/readyz").starts_with("HTTP/1.1 200 "), "the observer's own shard is up");
    wait_until("two failed nodes", || sample(ports[1], "aikv_cluster_failed_nodes") == Some(2.0));
    wait_until("the replica role", || format!("{:?}", cluster.run(0, "ROLE")).contains("slave"));

    cluster.restart(1);
    wait_until("the recovery", || {
        http_get(ports[1], "/health").starts_with("HTTP/1.1 200 ")
            && cluster.nodes[observer].log().contains("Clear FAIL state for node")
    });
}

#[test]
fn commits_fsyncs_and_offsets_are_reported_per_node() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(2);
    cluster.run_ok(0, "SET b 1");
    let mut client = cluster.nodes[0].connect();
    assert_eq!(client.info("raft_role"), "leader");
    assert!(!client.info("raft_commit_latency_usec").starts_with("count=0,"));
    wait_until("an fsync", || !client.info("raft_wal_fsync_usec").starts_with("count=0,"));
    wait_until("the offsets of both nodes", || {
        // The record of the time follows the write, and advances the offset.
        let offsets = [0, 1].map(|node| cluster.nodes[node].connect().info("master_repl_offset"));
        assert_ne!(offsets[0], offsets[1]);
        let shards = format!("{:?}", cluster.run(1, "CLUSTER SHARDS"));
        offsets.iter().all(|offset| shards.contains(&format!("\"replication-offset\"), Int({offset})")))
    });
}

#[test]
fn diagnosis_works_while_node_loads() {
    let mut cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    let fill = b"for i = 1, 2000 do redis.call('SET', '{a}' .. i, string.rep('x', 15)) end";
    assert_eq!(cluster.nodes[0].connect().call(&[b"EVAL", fill, b"1", b"a"]), Reply::Nil);
    cluster.run_ok(1, &format!("CLUSTER REPLICATE {}", text(cluster.run(0, "CLUSTER MYID"))));
    wait_until("the snapshot", || cluster.nodes[1].connect().info("raft_snapshots_loaded") == "1");
    let (shard_id, port) = (cluster.run(0, "CLUSTER MYSHARDID"), cluster.nodes[1].port.to_string());
    cluster.nodes[1].shut_down(b"NOSAVE");
    let args = format!(
        "--dir . --cluster-enabled yes --port {port} --cluster-port {} --key-load-delay 30000 \
         --loading-process-events-interval-bytes 1024",
        cluster.cluster_ports[1]
    );
    let args: Vec<&str> = args.split_whitespace().collect();
    cluster.nodes[1] = ServerProcess::start(AIKV, cluster.dirs[1].path(), &args, Readiness::Logged);
    assert_eq!(cluster.run(1, "CLUSTER MYSHARDID"), shard_id);
    let mut client = cluster.nodes[1].connect();
    // Node 0 may still have a report of the first load.
    wait_until("the load", || client.info("loading") == "1");
    wait_until("the report", || format!("{:?}", cluster.run(0, "CLUSTER SHARDS")).contains("loading"));
    for name in ["INFO", "NODES", "MYID", "MYSHARDID", "LINKS", "RAFT"] {
        client.send_raw(format!("CLUSTER {name}\r\n").as_bytes());
    }
    for _ in 0..6 {
        assert!(matches!(client.read(), Some(Reply::Text(_) | Reply::Array(_))));
    }
    assert_eq!(client.info("loading"), "1");
}
