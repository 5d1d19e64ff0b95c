//! The leader of a standby in states that real nodes do not reach on request.

use super::Leader;
use aikv_clients::client::ClientRole;
use aikv_cluster::version::FIRST_VERSION;
use aikv_sys::alloc::limit;

const CONTAINER_BYTES: usize = 64 << 30;

impl Leader {
    /// Returns the number of keys after a few seconds with this much free memory.
    fn keys_with_free_memory(&mut self, free_bytes: usize) -> usize {
        limit::simulate(CONTAINER_BYTES, free_bytes, CONTAINER_BYTES - free_bytes);
        for _ in 0..5 {
            self.wait_ms(1000);
            self.commit();
        }
        self.server.keyspace.total_keys()
    }
}

#[test]
fn standby_without_memory_makes_room_for_a_requested_copy() {
    // The guard stays off if its first measurement finds no container.
    limit::simulate(CONTAINER_BYTES, 1 << 30, CONTAINER_BYTES - (1 << 30));
    let mut leader = Leader::new("ha");
    leader.send("MSET old 1 older 2");
    assert_eq!(leader.keys_with_free_memory(80 << 20), 2);
    leader.send("REPLICAOF 127.0.0.1 1 REPLACE");
    let link = leader.server.clients.iter().find(|it| it.role == ClientRole::Primary).expect("a link").index;
    leader.server.on_primary_connected(link);
    while !leader.received(link).contains("PSYNC") {
        assert!(leader.is_open(link));
        leader.server.send_raw(link, b"+PONG\r\n");
    }
    let rdb = b"REDIS0003\xfe\x00\x00\x03new\x01v\xff";
    let header = format!("+FULLRESYNC {} 100\r\n${}\r\n", "b".repeat(40), rdb.len());
    leader.server.send_raw(link, &[header.as_bytes(), rdb].concat());
    assert_eq!(leader.keys_with_free_memory(80 << 20), 0);
    assert_eq!(leader.keys_with_free_memory(8 << 30), 1);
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
