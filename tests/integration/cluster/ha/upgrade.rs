//! A rolling upgrade of real nodes. `cluster_sim::scenario::upgrades` covers the orders and the failures.

use super::{ServiceCluster, ok, text};
use crate::AIKV;
use aikv_config::ClusterVersion;
use aikv_testkit::{Reply, wait_until};
use std::process::Command;

const NEW_RELEASE: &[&str] = &["--debug-next-version", "yes"];
const NEW_REQUESTS: [&[&[u8]]; 4] = [
    &[b"DEBUG.PUSH", b"list", b"a"],
    &[b"DEBUG.CHECKEDPUSH", b"list", b"b"],
    &[b"EVAL", b"return redis.call('DEBUG.PUSH', 'list', 'c')", b"0"],
    &[b"CONFIG", b"SET", b"debug-next-option", b"yes"],
];

fn restart(service: &mut ServiceCluster, node: usize, args: &[&str]) {
    service.cluster.nodes[node].shut_down(b"FAILOVER");
    service.restart(node, args);
    service.wait_until_redundant();
}

/// Starts a node with the old release, and returns the output of its refusal.
fn refusal(service: &ServiceCluster, node: usize) -> String {
    let mut command = Command::new(AIKV);
    command.args(&service.args[node]).current_dir(service.cluster.dirs[node].path());
    let output = command.output().expect("run the server");
    assert!(!output.status.success());
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
fn new_features_wait_for_all_nodes_and_then_end_the_rollback() {
    let (old, new) = (ClusterVersion::NEXT.0 - 1, ClusterVersion::NEXT.0);
    let mut service = ServiceCluster::start(&[]);
    for (node, args) in [(0, NEW_RELEASE), (0, &[]), (1, NEW_RELEASE), (2, NEW_RELEASE)] {
        restart(&mut service, node, args);
    }
    if service.leader(&[0, 1, 2]) == 0 {
        service.hand_over();
    }
    for request in NEW_REQUESTS {
        let reply = service.connect(1).call(request);
        assert!(
            matches!(&reply, Reply::Error(error) if error.contains("needs cluster version")),
            "{reply:?}"
        );
    }
    let raft = text(service.cluster.run(1, "CLUSTER RAFT"));
    assert!(raft.contains(&format!("node_version={new} directory_format={old}")), "{raft}");

    restart(&mut service, 0, NEW_RELEASE);
    let is_raised = |node| service.info(node, "raft_cluster_version") == new.to_string();
    wait_until("the new version", || (0..3).all(is_raised));
    let replies = NEW_REQUESTS.map(|request| service.connect(1).call(request));
    assert_eq!(replies, [Reply::Int(1), Reply::Int(2), Reply::Int(3), ok()]);

    service.cluster.nodes[0].shut_down(b"FAILOVER");
    assert!(refusal(&service, 0).contains(&format!("the directory has format {new}")));
    let format = service.cluster.dirs[0].path().join("cluster/format");
    std::fs::write(format, old.to_string()).expect("edit the format");
    assert!(refusal(&service, 0).contains(&format!("The cluster has version {new}")));
    service.restart(0, NEW_RELEASE);
    wait_until("the replay", || service.cluster.run(0, "DBSIZE") == Reply::Int(1));
    wait_until("the format", || service.info(0, "raft_directory_format") == new.to_string());
    assert!(!service.cluster.nodes[0].log().contains("Cannot apply"));
}
