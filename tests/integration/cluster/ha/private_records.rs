//! AiKv's private records, as other programs see them in a replication stream and in an AOF.

use super::{ServiceCluster, ok};
use crate::AIKV;
use aikv_testkit::{Reply, ServerProcess, reference, wait_until};
use std::path::Path;
use tempfile::TempDir;

const KINDS: [&str; 6] = ["repl-id", "acl-user", "options", "backup", "scripts", "handover"];
const ARGS: &[&str] = &["--appendonly", "yes", "--propagation-error-behavior", "panic"];

fn start_replica(program: &str, dir: &Path, primary_port: u16) -> ServerProcess {
    let replica = ServerProcess::program(program, dir, ARGS);
    let mut client = replica.connect();
    assert_eq!(client.line(&format!("REPLICAOF 127.0.0.1 {primary_port}")), ok());
    wait_until("the link", || client.info("master_link_status") == "up");
    let is_rewritten = |info: String| info.contains("rewrite_in_progress:0") && info.contains("scheduled:0");
    wait_until("the AOF", || is_rewritten(super::text(client.line("INFO persistence"))));
    replica
}

/// Makes the leader send every kind of record, inside a transaction too, and increments `n` three times.
fn send_all_records(service: &ServiceCluster, successor: usize) {
    let (mut client, mut subscriber) = (service.connect(0), service.connect(0));
    subscriber.line("SUBSCRIBE news");
    let changes = ["ACL SETUSER app on ~*", "ACL DELUSER app", "CONFIG SET timeout 999", "INCR n"];
    for line in [&changes[..], &["MULTI"], &changes, &["EXEC", "BACKUP RECORD", "EVAL return 0"]].concat() {
        assert!(!matches!(client.line(line), Reply::Error(_)), "{line}");
    }
    wait_until("the handover", || service.cluster.run(successor, "CLUSTER FAILOVER") == ok());
    assert_eq!(client.line("INCR n"), Reply::Int(3));
}

fn assert_has_all_writes(server: &ServerProcess) {
    let mut client = server.connect();
    wait_until("the last write", || client.line("GET n") == Reply::Text("3".into()));
    assert_eq!(client.info("unexpected_error_replies"), "0");
}

/// Checks `program` as a replica, and on the AOF of an AiKv replica, which is a copy of the stream.
fn check_reader(program: &str) {
    let service =
        ServiceCluster::start(&["--cluster-election-timeout", "1200", "--repl-diskless-sync-delay", "0"]);
    let leader = service.leader(&[0, 1, 2]);
    // This node keeps its role, so it has all counts of resyncs.
    let port = service.cluster.nodes[(leader + 2) % 3].port;
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let replica = start_replica(program, dirs[0].path(), port);
    let mut recorder = start_replica(AIKV, dirs[1].path(), port);
    send_all_records(&service, (leader + 1) % 3);
    assert_has_all_writes(&replica);
    assert_has_all_writes(&recorder);
    let resyncs = ["sync_full", "sync_partial_ok"].map(|field| service.info((leader + 2) % 3, field));
    assert_eq!(resyncs, ["2", "2"], "only the new replication ID has broken the links");
    recorder.shut_down(b"NOSAVE");

    let files = std::fs::read_dir(dirs[1].path().join("appendonlydir")).unwrap();
    let bytes: Vec<u8> = files.flat_map(|file| std::fs::read(file.unwrap().path()).unwrap()).collect();
    let aof = String::from_utf8_lossy(&bytes);
    assert!(KINDS.iter().all(|kind| aof.contains(&format!("\naikv-{kind}\r"))), "{aof}");
    assert!(aof.split("REPLCONF\r\n").skip(1).all(|rest| rest.starts_with("$6\r\nGETACK")), "{aof}");
    assert_has_all_writes(&ServerProcess::program(program, dirs[1].path(), ARGS));
}

#[test]
fn every_record_is_a_getack_that_a_standalone_server_accepts() {
    check_reader(AIKV);
}

#[test]
#[ignore = "needs redis-7"]
fn redis_7_ignores_every_record() {
    check_reader(&reference("redis-7"));
}

#[test]
#[ignore = "needs redis-8"]
fn redis_8_ignores_every_record() {
    check_reader(&reference("redis-8"));
}

#[test]
#[ignore = "needs valkey"]
fn valkey_ignores_every_record() {
    check_reader(&reference("valkey"));
}
