//! Real nodes that cannot apply a committed entry. `cluster_sim::scenario::halts` covers the elections.

use super::{ServiceCluster, ok};
use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, http_get, wait_until};

#[test]
fn unreadable_record_and_failed_command_are_repaired_by_a_snapshot() {
    let service = ServiceCluster::start(&[]);
    let leader = service.leader(&[0, 1, 2]);
    let follower = (leader + 1) % 3;
    for (request, name) in [("REPLCONF GETACK aikv-future a b", "replconf"), ("RENAME missing k", "rename")] {
        service.cluster.run_ok(leader, &format!("DEBUG REPLICATE {request}"));
        let line = format!("the command '{name}' failed. This node serves no data");
        wait_until("the halt", || service.cluster.nodes[follower].log().contains(&line));
        wait_until("the repair", || service.info(follower, "raft_halted_index") == "0");
    }
    service.wait_until_redundant();
}

#[test]
fn log_does_not_depend_on_the_names_of_commands() {
    let mut service = ServiceCluster::start(&["--rename-command", "INCR", "old-name"]);
    let mut client = service.connect(0);
    assert_eq!(client.line("old-name count"), Reply::Int(1));
    assert_eq!(client.line("EVAL return(redis.call('old-name','count')) 0"), Reply::Int(2));
    for node in &mut service.cluster.nodes {
        node.kill();
    }
    for index in 0..3 {
        service.restart(
            index,
            &["--rename-command", "old-name", "new-name", "--rename-command", "DECR", "INCR"],
        );
    }
    assert_eq!(service.connect(0).line("new-name count"), Reply::Int(3));
}

#[test]
fn only_the_log_changes_the_cached_count_on_a_follower() {
    let service = ServiceCluster::start(&[]);
    let leader = service.leader(&[0, 1, 2]);
    let (mut writer, mut reader) =
        (service.connect(leader), service.cluster.nodes[(leader + 1) % 3].connect());
    writer.line("PFADD key a");
    reader.line("READONLY");
    wait_until("the key", || reader.line("PFCOUNT key") == Reply::Int(1));
    let cache = "BITFIELD_RO key GET i64 #1";
    assert_eq!(reader.line(cache), writer.line(cache));
    writer.line("PFCOUNT key");
    wait_until("the cached count", || reader.line(cache) == writer.line(cache));
}

#[test]
fn hyperloglogs_have_the_same_bytes_whatever_the_sparse_limits() {
    let limits = ["0", "3000", "9000"];
    let service =
        ServiceCluster::start_with(|node| vec!["--hll-sparse-max-bytes".into(), limits[node].into()]);
    let elements = String::from_iter((0..2500).map(|element| format!(" {element}")));
    for _ in 0..2 {
        let mut client = service.connect(service.hand_over());
        for line in
            ["FLUSHALL", "PFADD small a", &format!("PFADD large{elements}"), "PFMERGE both small large"]
        {
            assert!([ok(), Reply::Int(1)].contains(&client.line(line)));
        }
        assert_eq!(client.line("WAIT 2 0"), Reply::Int(2));
        let [first, second, third] = [0, 1, 2].map(|node| service.cluster.run(node, "DEBUG DIGEST"));
        assert!(matches!(first, Reply::Text(_)) && first == second && first == third);
    }
}

#[test]
fn only_applying_node_fails_its_health_check_and_can_be_rolled_back() {
    let ports = [(); 3].map(|()| free_port());
    let mut service =
        ServiceCluster::start_with(|node| vec!["--metrics-port".into(), ports[node].to_string()]);
    service.cluster.nodes[0].kill();
    service.restart(0, &["--rename-command", "INCR", "NEWINCR"]);
    wait_until("the leadership", || {
        service.cluster.run(0, "CLUSTER FAILOVER") == ok() || service.info(0, "service_state") == "serving"
    });
    // A halted node still relays its clients.
    let (mut client, mut count) = (service.connect(1), 0);
    wait_until("the failed checks", || {
        count += 1;
        assert_eq!(client.line("NEWINCR count"), Reply::Int(count));
        service.cluster.run_ok(0, "DEBUG REPLICATE NEWINCR other");
        http_get(ports[1], "/readyz").contains("cannot apply the Raft entry")
            && http_get(ports[0], "/health").contains("no follower can apply")
    });
    assert!(
        http_get(ports[1], "/livez").contains("200 OK") && http_get(ports[0], "/readyz").contains("200 OK")
    );
    service.cluster.nodes[0].shut_down(b"NOSAVE");
    service.restart(0, &[]);
    service.wait_until_redundant();
    assert_eq!(service.connect(0).line("INCR count"), Reply::Int(count + 1));
}
