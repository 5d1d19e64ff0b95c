//! The leader of a standby in states that real nodes do not reach on request.

use super::Leader;
use aikv_clients::client::ClientRole;
use aikv_cluster::version::FIRST_VERSION;
use aikv_db::client_id::ClientIndex;
use aikv_sys::alloc::limit;

const CONTAINER_BYTES: usize = 64 << 30;

impl Leader {
    /// Returns the number of keys after a few seconds with this much free memory.
    fn keys_with_free_memory(&mut self, free_bytes: usize) -> usize {
        limit::simulate(CONTAINER_BYTES, free_bytes, CONTAINER_BYTES - free_bytes);
        for _ in 0..5 {
            self.wait_ms(1000);
            self.server.run_cron();
            self.commit();
        }
        self.server.keyspace.total_keys()
    }
}

/// Returns a leader with two keys, which is about to become a standby.
fn leader_in_container() -> Leader {
    // The guard stays off if its first measurement finds no container.
    limit::simulate(CONTAINER_BYTES, 1 << 30, CONTAINER_BYTES - (1 << 30));
    let mut leader = Leader::new("ha");
    leader.send("MSET old 1 older 2");
    leader
}

/// Requests a full copy, and sends an RDB with the record `key`. Returns the link.
fn send_copy(leader: &mut Leader, key: &[u8]) -> ClientIndex {
    leader.send("REPLICAOF 127.0.0.1 1 REPLACE");
    let link = leader.server.clients.iter().find(|it| it.role == ClientRole::Primary).expect("a link").index;
    leader.server.on_primary_connected(link);
    while !leader.received(link).contains("PSYNC") {
        assert!(leader.is_open(link));
        leader.server.send_raw(link, b"+PONG\r\n");
    }
    let rdb = [&b"REDIS0003\xfe\x00"[..], key, b"\xff"].concat();
    let header = format!("+FULLRESYNC {} 100\r\n${}\r\n", "b".repeat(40), rdb.len());
    leader.server.send_raw(link, &[header.as_bytes(), &rdb[..]].concat());
    link
}

const SMALL_KEY: &[u8] = b"\x00\x03new\x01v";

#[test]
fn standby_without_memory_makes_room_for_a_requested_copy() {
    let mut leader = leader_in_container();
    assert_eq!(leader.keys_with_free_memory(80 << 20), 2);
    send_copy(&mut leader, SMALL_KEY);
    assert_eq!(leader.keys_with_free_memory(80 << 20), 0);
    assert_eq!(leader.keys_with_free_memory(8 << 30), 1);
}

#[test]
fn standby_goes_past_the_limit_of_clients_then_halts_and_resumes_with_free_memory() {
    let mut leader = leader_in_container();
    let link = send_copy(&mut leader, SMALL_KEY);
    // A leader keeps two margins of 256 MiB free from its clients.
    assert_eq!(leader.keys_with_free_memory(400 << 20), 1);
    leader.server.send_raw(link, b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n");
    assert_eq!(leader.keys_with_free_memory(80 << 20), 2);
    leader.server.send_raw(link, b"*3\r\n$3\r\nSET\r\n$1\r\nb\r\n$1\r\n1\r\n");
    for _ in 0..3 {
        assert_eq!(leader.keys_with_free_memory(80 << 20), 2);
    }
    assert!(leader.ask("INFO replication").contains("standby_state:halted"));
    assert!(leader.ask("INFO health").contains("its container is out of memory"));
    assert_eq!(leader.keys_with_free_memory(8 << 30), 2);
    assert!(leader.ask("INFO replication").contains("standby_state:connecting"));
}

/// A cluster that has skipped a release keeps its version for as long as a node is down.
#[test]
fn cluster_of_the_first_version_has_the_features_of_the_oldest_peer() {
    let mut leader = Leader::of_release("ha", FIRST_VERSION);
    leader.send("CONFIG SET expected-replicas 1\r\nREPLICAOF 127.0.0.1 1");
    leader.commit();
    assert_eq!(leader.server.config.expected_replicas, 1);
    assert!(leader.ask("INFO replication").contains("standby_source:127.0.0.1:1\r"));
}
