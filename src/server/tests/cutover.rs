//! Expiry, eviction and blocked commands while slots are paused for a cutover. The hashes of this process
//! contain no slots, so these tests pause all slots.

use super::routing::node;
use crate::server::Server;
use crate::server::memory::MemoryStatus;
use crate::testing::TestServer;
use aikv_cluster::ids::SlotRange;
use aikv_config::YesNoLocal;
use aikv_db::client_id::ClientIndex;
use aikv_sys::util::hash_slot::SLOTS;
use std::sync::atomic::Ordering;

fn primary() -> (TestServer, ClientIndex) {
    let mut server = node();
    server.lifecycle.set_replica(false);
    server.refresh_derived_state();
    let client = server.connect();
    (server, client)
}

fn pause(server: &mut Server) {
    server
        .cluster
        .expect_node()
        .expect_migrations()
        .pause_slots(&mut server.keyspace, &[SlotRange::new(0, SLOTS - 1)]);
}

fn unpause(server: &mut Server) {
    server.cluster.expect_node().expect_migrations().pause_slots(&mut server.keyspace, &[]);
}

fn run_iteration_after(server: &mut TestServer, ms: u64) {
    server.advance_ms(ms);
    server.begin_iteration();
    server.before_sleep();
}

#[test]
fn expired_keys_and_fields_of_paused_slots_are_hidden_and_deleted_later() {
    let (mut server, client) = primary();
    server.run(client, "SET live 1\r\nSET dead 1 PX 10\r\nHSETEX live2 PX 10 FIELDS 1 f v");
    pause(&mut server);
    run_iteration_after(&mut server, 20);
    let keys = server.request(client, "SCAN 0 COUNT 100");
    assert!(keys.contains("live\r\n") && !keys.contains("dead"), "{keys}");
    for _ in 0..50 {
        assert!(server.request(client, "RANDOMKEY").contains("live"));
    }
    assert_eq!((server.keyspace.stats.expired, server.keyspace.stats.expired_fields), (0, 0));
    unpause(&mut server);
    run_iteration_after(&mut server, 1_000);
    assert_eq!(server.request(client, "DBSIZE"), ":1\r\n");
}

#[test]
fn randomkey_returns_no_expired_key_of_a_paused_slot() {
    let (mut server, client) = primary();
    server.run(client, "SET dead 1 PX 10");
    pause(&mut server);
    run_iteration_after(&mut server, 20);
    assert_eq!(server.request(client, "RANDOMKEY"), "$-1\r\n");
}

#[test]
fn pause_suspends_eviction_and_neither_causes_nor_hides_oom() {
    for (policy, ttl, is_evictable) in [
        ("allkeys-lru", "", true),
        ("volatile-lru", "EX 100", true),
        ("volatile-lru", "", false),
        ("noeviction", "EX 100", false),
    ] {
        let (mut server, client) = primary();
        server.run(client, &format!("SET key 1 {ttl}"));
        pause(&mut server);
        server.run(client, &format!("CONFIG SET maxmemory-policy {policy} maxmemory 1"));
        assert_eq!(server.perform_evictions() == MemoryStatus::Available, is_evictable, "{policy} {ttl}");
        assert_eq!(server.keyspace.stats.evicted, 0);
        unpause(&mut server);
        server.perform_evictions();
        assert_eq!(server.keyspace.stats.evicted, u64::from(is_evictable));
    }
}

#[test]
fn pause_that_cannot_end_does_not_suspend_maxmemory() {
    let (mut server, client) = primary();
    server.run(client, "SET key 1 EX 100");
    pause(&mut server);
    server.run(client, "CONFIG SET maxmemory-policy volatile-lru maxmemory 1");
    server.cluster.expect_node().raft_status.is_topology_stale.store(true, Ordering::Relaxed);
    assert!(server.perform_evictions() == MemoryStatus::Exhausted);
}

#[test]
fn debug_reload_does_not_end_a_pause() {
    let (mut server, client) = primary();
    server.config.enable_debug_command = YesNoLocal::Yes;
    pause(&mut server);
    let reply = server.request(client, "DEBUG RELOAD");
    assert!(reply.starts_with("-TRYAGAIN"), "{reply}");
    assert!(server.keyspace.has_paused_slots());
}

#[test]
fn blocked_claim_keeps_its_place_and_deadline_during_a_pause() {
    let (mut server, client) = primary();
    server
        .run(client, "XADD jobs 1-1 f v\r\nXGROUP CREATE jobs g 0\r\nXREADGROUP GROUP g old STREAMS jobs >");
    let [second, first, impatient] = [(); 3].map(|()| server.connect());
    for (worker, timeout_ms) in [(impatient, 150), (first, 0), (second, 0)] {
        server.send(worker, &format!("XREADGROUP GROUP g new BLOCK {timeout_ms} CLAIM 100 STREAMS jobs >"));
    }
    pause(&mut server);
    run_iteration_after(&mut server, 120);
    assert_eq!([impatient, first, second].map(|worker| server.output(worker)), [""; 3]);
    run_iteration_after(&mut server, 40);
    assert_eq!(server.output(impatient), "*-1\r\n");
    unpause(&mut server);
    run_iteration_after(&mut server, 0);
    assert!(server.output(first).contains("1-1"));
    assert_eq!(server.output(second), "");
}
