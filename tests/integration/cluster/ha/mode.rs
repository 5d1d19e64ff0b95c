//! Settings and commands that contradict the mode of a cluster.

use super::{Cluster, ServiceCluster, text};
use crate::AIKV;
use aikv_testkit::{Reply, wait_until};
use std::path::Path;
use std::process::Command;

/// Returns the output of a server that must fail to start.
fn start_error(dir: &Path, line: &str) -> String {
    let output = Command::new(AIKV).args(line.split(' ')).current_dir(dir).output().expect("run aikv");
    assert!(!output.status.success(), "{line}");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
fn contradictory_options_are_rejected() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let cases = [
        ("--service-port 6380", "requires cluster-mode ha"),
        ("--reader-port 6390", "requires a service port and cluster-mode ha"),
        (
            "--cluster-mode ha --service-port 6380 --reader-port 6390 --cluster-write-acks local",
            "acks quorum",
        ),
        ("--cluster-mode ha --cluster-enabled no", "cannot be disabled with cluster-mode ha"),
        ("--cluster-mode ha --port 6380 --service-port 6380", "uses the same port"),
        ("--cluster-mode ha --service-tls-port 6380", "requires tls-cluster yes"),
    ];
    for (line, reason) in cases {
        let error = start_error(dir.path(), line);
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn ha_mode_refuses_second_shard_resharding_and_other_modes() {
    let mut service = ServiceCluster::empty();
    for _ in 0..3 {
        service.add_node(Vec::new());
    }
    service.add_node(vec!["--databases".into(), "4".into()]);
    let cluster = &service.cluster;
    let meet = |port: u16| format!("CLUSTER MEET 127.0.0.1 {port}");
    cluster.run(0, "CLUSTER ADDSLOTSRANGE 0 100").assert_error("one shard owns all slots");
    assert_eq!(service.info(0, "service_state"), "waiting");
    for index in &[0, 2] {
        cluster.run_ok(*index, "CLUSTER ADDSLOTSRANGE 0 16383");
    }
    cluster.run_ok(1, &meet(cluster.nodes[0].port));
    cluster.run(1, "CLUSTER ADDSLOTSRANGE 0 16383").assert_error("one shard owns all slots");
    let other = text(cluster.run(1, "CLUSTER MYID"));
    for line in ["DELSLOTS 1", "FLUSHSLOTS", "SETSLOT 1 NODE ID", "MIGRATESLOTS SLOTSRANGE 1 2 NODE ID"] {
        cluster.run(0, &format!("CLUSTER {}", line.replace("ID", &other))).assert_error("one shard owns all");
    }
    cluster.run(0, "CLUSTER COUNTKEYSINSLOT 1").assert_error("not stored by slot");
    cluster.run(0, &meet(cluster.nodes[2].port)).assert_error("only an empty node can join");
    cluster.run(0, &meet(cluster.nodes[3].port)).assert_error("with databases 4");
    let (sharded, standalone) = (Cluster::start(1, &["--cluster-enabled", "yes"]), Cluster::start(1, &[]));
    for (other, reason) in
        [(&sharded, "cluster-mode sharded"), (&standalone, "a standalone server cannot join")]
    {
        cluster.run(0, &meet(other.nodes[0].port)).assert_error(reason);
        other.run(0, &meet(cluster.nodes[0].port)).assert_error(reason);
    }
    assert_eq!(standalone.nodes[0].connect().info("cluster_enabled"), "0");
}

#[test]
fn directory_of_another_mode_is_refused_and_keeps_its_data() {
    let mut service = ServiceCluster::empty();
    service.add_node(Vec::new());
    service.cluster.run_ok(0, "CLUSTER ADDSLOTSRANGE 0 16383");
    service.connect(0).assert_reply(b"SELECT 9\r\nSET key value\r\n", "+OK\r\n+OK\r\n");
    service.cluster.run(0, "CLUSTER RESET").assert_error("containing keys");
    let mut sharded = Cluster::start(1, &["--cluster-enabled", "yes"]);
    sharded.assign_slots(1);
    for cluster in &mut [&mut service.cluster, &mut sharded] {
        cluster.nodes[0].shut_down(b"NOSAVE");
    }
    let cases = [
        (&service.cluster, "--cluster-enabled yes", "created with cluster-mode ha"),
        (&service.cluster, "--cluster-mode ha --databases 2", "ha with databases 16"),
        (&sharded, "--cluster-mode ha", "created with cluster-mode sharded"),
    ];
    for (cluster, options, reason) in cases {
        let error = start_error(
            cluster.dirs[0].path(),
            &format!("--dir . --port {} {options}", cluster.nodes[0].port),
        );
        assert!(error.contains(reason), "{error}");
    }
    service.restart(0, &[]);
    let mut client = service.connect(0);
    client.line("SELECT 9");
    assert_eq!(client.line("GET key"), Reply::Text("value".into()));
}

#[test]
fn explicit_mode_enables_the_cluster_and_a_missing_service_port_is_logged() {
    let cases = [
        ("--cluster-mode sharded", "1", false),
        ("--cluster-mode sharded --cluster-enabled no", "0", false),
        ("--cluster-mode ha", "1", true),
    ];
    for (line, enabled, has_warning) in cases {
        let cluster = Cluster::start(1, &Vec::from_iter(line.split(' ')));
        assert_eq!(cluster.nodes[0].connect().info("cluster_enabled"), enabled, "{line}");
        assert_eq!(cluster.nodes[0].log().contains("has no service port"), has_warning, "{line}");
    }
}

#[test]
fn first_write_on_the_node_port_logs_the_service_port() {
    for write in ["SET key 1", "EVAL return(redis.call('SET','key',1)) 0"] {
        let mut service = ServiceCluster::empty();
        service.add_node(Vec::new());
        service.cluster.run_ok(0, "CLUSTER ADDSLOTSRANGE 0 16383");
        let advice = format!("Connect applications to the service port, {}", service.service_ports[0]);
        let count = || service.cluster.nodes[0].log().matches(&advice).count();
        service.connect(0).line(write);
        assert_eq!(text(service.cluster.run(0, "GET key")), "1");
        assert_eq!(count(), 0);
        service.cluster.run_ok(0, write);
        service.cluster.run_ok(0, write);
        wait_until("one warning", || count() == 1);
    }
}

#[test]
fn former_name_is_an_unlisted_synonym_and_stays_in_the_topology() {
    const FORMER_NAME: &str = "single";
    let cluster = Cluster::start(1, &["--cluster-mode", FORMER_NAME]);
    assert_eq!(cluster.nodes[0].connect().info("cluster_mode"), "ha");
    assert!(start_error(cluster.dirs[0].path(), "--cluster-mode other").contains("must be sharded or ha"));
    let stored = serde_json::to_string(&aikv_cluster::topology::TopologyMode::Ha { databases: 2 });
    assert_eq!(stored.unwrap(), r#"{"single":{"databases":2}}"#);
}
