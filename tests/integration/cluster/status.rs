//! `aikv status` on each kind of deployment.

use super::ha::{ServiceCluster, ok};
use super::harness::{Cluster, text};
use crate::{AIKV, start};
use aikv_testkit::port::free_port;
use aikv_testkit::wait_until;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Command, Stdio};

fn command(port: u16, args: &str) -> Command {
    let mut command = Command::new(AIKV);
    command.args(["status", &format!("127.0.0.1:{port}")]).args(args.split_whitespace());
    command
}

/// Returns both streams, followed by the exit status.
fn status(port: u16, args: &str) -> String {
    let output = command(port, args).output().unwrap();
    format!("{}{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()), output.status)
}

#[track_caller]
fn assert_status(port: u16, args: &str, code: i32, part: &str) {
    let output = status(port, args);
    assert!(output.ends_with(&format!("status: {code}")) && output.contains(part), "{output}");
}

#[test]
fn wait_outlasts_a_missing_server_but_not_wrong_credentials() {
    let (server, port) = (start("--user blind on >b"), free_port());
    assert_eq!(server.connect().line("CONFIG SET requirepass secret"), ok());
    assert_status(port, "", 1, "Cannot connect");
    assert_status(server.port, "--wait 100000 -a wrong", 1, "WRONGPASS");
    assert_status(server.port, "--wait 100000 --user blind -a b", 1, "+info");
    let mut waiting =
        command(port, "--wait 100 -a secret").stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let first_line = BufReader::new(waiting.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(first_line.starts_with("Waiting: Cannot connect"), "{first_line}");
    let mut client = server.connect();
    assert_eq!([client.line("AUTH secret"), client.line(&format!("CONFIG SET port {port}"))], [ok(), ok()]);
    assert!(waiting.wait().unwrap().success());
}

#[test]
fn replica_is_well_only_with_a_link() {
    let mut primary = start("");
    primary.connect().line("SET a 1");
    let replica = start(&format!("--replicaof 127.0.0.1 {}", primary.port));
    assert_status(primary.port, "", 0, "standalone: OK");
    assert_status(replica.port, "--wait 100", 0, "Data: 1 key.");
    primary.kill();
    wait_until("the lost link", || status(replica.port, "").contains("FAILING"));
    assert_status(replica.port, "", 1, "the link to the primary is down");
}

#[test]
fn stopped_node_closes_the_gate_until_it_is_back() {
    let mut service = ServiceCluster::start(&["--user", "watch", "on", ">w", "+info", "+cluster|raft"]);
    let (port, node_port) = (service.service_ports[0], service.cluster.nodes[0].port);
    wait_until("the warning", || status(port, "").contains("the loss of host"));
    assert_status(port, "--wait 100 --user watch -a w", 0, "3 nodes: OK");
    let process_id = format!("\"process_id\": {}", service.cluster.nodes[2].child.id());
    assert_status(port, "--wait 100 --json", 0, &process_id);
    assert!(!status(port, "").contains("PRIORITY"));
    service.cluster.run_ok(1, "CONFIG SET replica-priority 12345");
    wait_until("the priority", || status(port, "").contains("  12345  "));

    service.cluster.nodes[2].kill();
    let stopped = format!("127.0.0.1:{}", service.cluster.nodes[2].port);
    assert_status(node_port, "--wait 0", 1, &format!("Cannot connect to {stopped}"));
    // Any node may lead, and a follower learns of the loss only from the leader's next report.
    let verdict = ["may not survive another failure", &format!("{stopped}: unreachable"), "exit status: 1"];
    for port in [port, node_port] {
        wait_until("the verdict", || {
            let output = status(port, "");
            verdict.iter().all(|part| output.contains(part))
        });
    }

    service.cluster.nodes[1].kill();
    wait_until("the outage", || status(node_port, "").contains("FAILING"));
    wait_until("the advice", || status(port, "").contains("try a node port"));
    service.restart(1, &[]);
    service.restart(2, &[]);
    assert_status(port, "--wait 100", 0, "3 nodes: OK");
}

#[test]
fn shards_are_summed_and_a_node_out_of_reach_is_labeled() {
    let cluster = Cluster::with_replicas(2);
    let port = cluster.nodes[0].port;
    cluster.run_ok(0, "SET b 1");
    cluster.run_ok(1, "SET a 1");
    assert_status(port, "--wait 100", 0, "Data: 2 keys.");
    assert_status(port, "", 0, &format!("  8192   1     127.0.0.1:{port}  "));
    cluster.run_ok(3, &format!("CONFIG SET cluster-announce-client-port {port}"));
    wait_until("the address", || text(cluster.run(0, "CLUSTER RAFT")).contains("client_address"));
    assert_status(port, "--wait 100", 0, "SHARD");
    assert_status(port, "--client-addresses", 0, "online (cluster's view)");
    assert_status(port, "--client-addresses --wait 0", 1, "Another server answers");
    cluster.run_ok(1, &format!("CONFIG SET cluster-announce-client-port {}", free_port()));
    wait_until("the problem", || status(port, "--client-addresses").contains("DEGRADED"));
    assert_status(port, "--client-addresses", 1, "this primary does not reply");
}

#[test]
fn tools_that_are_given_a_client_address_use_no_internal_one() {
    let cluster = Cluster::with_replicas(2);
    // Stands for the network in which the internal addresses belong to strangers.
    let strangers = cluster.nodes.iter().map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
    let strangers = Vec::from_iter(strangers);
    for (index, (node, stranger)) in cluster.nodes.iter().zip(&strangers).enumerate() {
        stranger.set_nonblocking(true).unwrap();
        let (internal, client) = (stranger.local_addr().unwrap().port(), node.port);
        cluster.run_ok(
            index,
            &format!("CONFIG SET cluster-announce-port {internal} cluster-announce-client-port {client}"),
        );
        wait_until("the addresses", || {
            (0..cluster.nodes.len()).all(|other| {
                let lists = |request, port| text(cluster.run(other, request)).contains(&format!(":{port}@"));
                lists("CLUSTER NODES INTERNAL", internal) && lists("CLUSTER NODES", client)
            })
        });
    }
    let (dir, seed) = (tempfile::TempDir::new().unwrap(), format!("localhost:{}", cluster.nodes[0].port));
    for args in [&["status", &seed, "--wait", "100"][..], &["backup", &seed, "--to", "."]] {
        let output = Command::new(AIKV).args(args).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert!(strangers.iter().all(|stranger| stranger.accept().is_err()));
}
