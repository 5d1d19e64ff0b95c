//! The effects of age, with a fake clock. See `docs/design/aging.md`.

#![allow(clippy::unwrap_used)] // test helpers may unwrap

use aikv::testing::{TestServer, config_with};
use aikv_clients::acl::{ReplicatedUsers, StoredUsers};

const DAY_MS: u64 = 86_400_000;

fn run_cron_after(server: &mut TestServer, ms: u64) {
    server.advance_ms(ms);
    server.begin_iteration();
    server.run_cron();
}

#[test]
fn idle_keys_never_look_fresh_under_the_hits_policy() {
    let mut server = TestServer::new(config_with(&[("maxmemory-policy", "allkeys-hits"), ("save", "")]));
    let client = server.connect();
    server.request(client, "SELECT 9\r\nEVAL \"for i=1,2500 do redis.call('SET',i,1) end\" 0");
    let least_idle_days = "EVAL \"local s=1e9 for i=1,2500 do \
        s=math.min(s,redis.call('OBJECT','IDLETIME',i)) end return s/86400\" 0";
    for day in 1..30 {
        for _ in 0..24 {
            run_cron_after(&mut server, DAY_MS / 24);
        }
        let days: u64 = server.request(client, least_idle_days)[1..].trim().parse().unwrap();
        assert!((day.min(6)..=day).contains(&days), "{days} idle days on day {day}");
    }
}

#[test]
fn writable_replica_tracks_one_expire_time_per_key() {
    let mut server = TestServer::new(config_with(&[("replica-read-only", "no"), ("save", "")]));
    let client = server.connect();
    server.request(client, "REPLICAOF primary 1");
    for i in 0..100 {
        server.advance_ms(1);
        server.request(client, &format!("SET session 1 EX 9000\r\nSET {i} 1 EX 9000\r\nDEL {i}"));
    }
    assert!(server.request(client, "INFO stats").contains("slave_expires_tracked_keys:1\r"));
    run_cron_after(&mut server, DAY_MS);
    assert_eq!(server.keyspace.total_keys(), 0);
}

#[test]
fn declared_user_stays_deleted_after_a_snapshot_that_has_forgotten_it() {
    for (deletions, is_undone) in [(3, true), (1024, false)] {
        let mut server = TestServer::new(config_with(&[]));
        let client = server.connect();
        server.request(client, "ACL SETUSER declared");
        let acl = &mut server.acl;
        acl.set_configured_users(acl.users().clone());
        acl.record_replicated(b"declared", b"");
        acl.stored = StoredUsers::Recovering(acl.replicated.clone());
        acl.replicated = ReplicatedUsers::decode(&Vec::from_iter((0..deletions).map(|i| format!("{i} ''"))));
        acl.on_caught_up();
        acl.stored = StoredUsers::Current;
        assert_eq!(acl.resolve_user(b"declared").is_some(), is_undone);
    }
}
