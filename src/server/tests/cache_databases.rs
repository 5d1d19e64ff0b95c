//! `cache-databases`: which units are relaxed, what they still promise, and what stays held.

use super::aof::{TestEnv, query};
use super::aof_durability::restart_and_query;
use crate::testing::{TestServer, config_with};
use aikv_db::client_id::ClientIndex;

const INCR_FILE: &str = "appendonlydir/appendonly.aof.1.incr.aof";

/// Returns a server whose databases 1 and 2 are a cache, with the durable keys `k` in the databases 0 and 1.
fn cache_server(journal: &str) -> TestEnv {
    let mut env = TestEnv::new(&[
        ("appendfsync", "always"),
        ("fsync-journal", journal),
        ("cache-databases", "1 2"),
        ("notify-keyspace-events", "KA"),
    ]);
    let client = env.client();
    env.send(client, &["SET k 1", "SELECT 1", "SET k 1"]);
    env.drain_background();
    env
}

fn client_of(env: &mut TestEnv, db: usize) -> ClientIndex {
    let client = env.client();
    assert_eq!(exchange(env, client, &format!("SELECT {db}")), "+OK\r\n");
    client
}

/// Sends inline requests, and returns the output that is not held.
fn exchange(env: &mut TestEnv, client: ClientIndex, requests: &str) -> String {
    env.send(client, &[requests]);
    env.take_text(client)
}

/// Returns true if a new client of database `db` gets all replies to `requests` at once.
fn is_answered(env: &mut TestEnv, db: usize, requests: &str) -> bool {
    let client = client_of(env, db);
    let output = exchange(env, client, &format!("{requests}\r\nECHO end"));
    assert!(!output.contains("-ERR"), "{requests}: {output}");
    output.ends_with("end\r\n")
}

#[test]
fn relaxed_units_wait_for_no_fsync_and_cause_none() {
    let env = &mut cache_server("yes");
    env.disk.block();
    let many_keys: String = (0..3000).map(|i| format!(" key:{i}")).collect();
    for requests in [
        "SET k 2 EX 100",
        "INCR k\r\nGET k\r\nSCAN 0\r\nDBSIZE",
        "WATCH k\r\nMULTI\r\nINCR k\r\nHSET h f v\r\nEXPIRE h 10\r\nEXEC",
        "EVAL \"return redis.call('incr', 'k')\" 0",
        &format!("MULTI\r\nEXISTS{many_keys}\r\nINCR k\r\nEXEC"),
        "COPY k copy DB 2",
        "SWAPDB 1 2",
        "FLUSHDB ASYNC",
        "SET k 2\r\nPUBLISH channel message",
    ] {
        assert!(is_answered(env, 1, requests), "{requests:.80}");
        assert_eq!(env.server.persistence.aof.pending_fsyncs(), 0, "{requests:.80}");
    }
    assert!(is_answered(env, 0, "GET k\r\nSCAN 0\r\nFUNCTION LIST"));
}

#[test]
fn units_that_involve_durable_data_are_held() {
    for (db, requests) in [
        (0, "SET k 2"),
        (3, "SET k 2"),
        (1, "MOVE k 3"),
        (0, "COPY k copy DB 1"),
        (1, "SWAPDB 1 3"),
        (1, "FLUSHALL"),
        (1, "MULTI\r\nSET a 1\r\nSELECT 0\r\nSET a 1\r\nEXEC"),
        (0, "MULTI\r\nGET k\r\nSELECT 1\r\nSET a 1\r\nEXEC"),
        (0, "MULTI\r\nDBSIZE\r\nSELECT 1\r\nSET a 1\r\nEXEC"),
        (0, "WATCH k\r\nSELECT 1\r\nMULTI\r\nSET a 1\r\nEXEC"),
        (1, "FUNCTION LOAD \"#!lua name=lib\\nredis.register_function('f', function() end)\""),
        (1, "MULTI\r\nFLUSHDB\r\nFUNCTION FLUSH\r\nEXEC"),
    ] {
        let env = &mut cache_server("no");
        env.disk.block();
        assert!(!is_answered(env, db, requests), "{requests}");
    }
}

#[test]
fn held_write_to_a_cache_key_holds_its_readers_and_what_they_derive() {
    let env = &mut cache_server("no");
    env.disk.block();
    assert!(!is_answered(env, 0, "MULTI\r\nINCR k\r\nSELECT 1\r\nINCR k\r\nEXEC"));
    assert!(is_answered(env, 1, "INCR other\r\nGET other"));
    for requests in ["GET k", "INCR k", "COPY k copy", "GET copy", "SCAN 0"] {
        assert!(!is_answered(env, 1, requests), "{requests}");
    }
    env.disk.unblock();
    env.drain_background();
    env.disk.block();
    assert!(is_answered(env, 1, "INCR k\r\nGET copy"), "the hold must not outlive the durable write");
}

#[test]
fn relaxed_write_survives_a_kill_beside_a_stalled_commit() {
    for journal in ["yes", "no"] {
        let env = &mut cache_server(journal);
        env.disk.block();
        assert!(!is_answered(env, 0, "INCR k"));
        for count in 1..=3 {
            assert!(is_answered(env, 1, "DECR n"));
            assert_eq!(std::fs::read_to_string(INCR_FILE).unwrap().matches("DECR").count(), count);
        }
        env.disk.unblock();
        env.drain_background();
        assert_eq!(env.after_power_cut(|| restart_and_query("GET k")), "$1\r\n2\r\n");
    }
}

#[test]
fn relaxed_write_is_synced_after_a_second_or_by_waitaof() {
    let durable_value = |env: &TestEnv| env.after_power_cut(|| restart_and_query("SELECT 1\r\nINCRBY k 0"));
    for journal in ["yes", "no"] {
        let env = &mut cache_server(journal);
        let client = client_of(env, 1);
        assert_eq!(exchange(env, client, "INCR k"), ":2\r\n");
        env.drain_background();
        assert_eq!(durable_value(env), "+OK\r\n:1\r\n");
        env.advance_time(1000);
        assert_eq!(durable_value(env), "+OK\r\n:2\r\n");

        env.disk.block();
        assert_eq!(exchange(env, client, "INCR k\r\nWAITAOF 1 0 0"), ":3\r\n");
        env.disk.unblock();
        env.drain_background();
        assert_eq!(env.take_text(client), "*2\r\n:1\r\n:0\r\n");
        assert_eq!(durable_value(env), "+OK\r\n:3\r\n");
    }
}

#[test]
fn pushes_and_blocked_clients_do_not_wait_for_relaxed_units() {
    let env = &mut cache_server("no");
    let [subscriber, waiter] = [(); 2].map(|()| client_of(env, 1));
    exchange(env, subscriber, "SUBSCRIBE __keyspace@1__:list channel");
    exchange(env, waiter, "BLPOP list 0");
    env.disk.block();
    assert!(is_answered(env, 1, "RPUSH list item\r\nPUBLISH channel news"));
    let received = env.take_text(subscriber);
    assert!(received.contains("rpush") && received.ends_with("news\r\n"), "{received}");
    assert!(env.take_text(waiter).ends_with("item\r\n"));
}

#[test]
fn expiry_in_a_cache_causes_no_fsync() {
    let env = &mut cache_server("no");
    assert!(is_answered(env, 1, "PEXPIRE k 10"));
    env.server.advance_ms(20);
    env.disk.block();
    assert!(is_answered(env, 1, "GET k"));
    assert!(std::fs::read_to_string(INCR_FILE).unwrap().contains("DEL"));
    assert_eq!(env.server.persistence.aof.pending_fsyncs(), 0);
}

#[test]
fn database_that_stops_being_a_cache_reveals_only_durable_writes() {
    let env = &mut cache_server("no");
    let (client, admin) = (client_of(env, 1), env.client());
    env.disk.block();
    env.send(client, &["DECR k", "CONFIG SET cache-databases \"\""]);
    assert_eq!(env.take_text(client), ":0\r\n");
    assert!(std::fs::read_to_string(INCR_FILE).unwrap().contains("DECR"), "a kill must not lose the write");
    assert_eq!(exchange(env, client, "GET k"), "");
    env.disk.unblock();
    env.drain_background();
    assert_eq!(env.take_text(client), "+OK\r\n$1\r\n0\r\n");
    env.disk.block();
    assert!(!is_answered(env, 1, "SET k 5"));
    assert_eq!(exchange(env, admin, "CONFIG SET cache-databases 1"), "+OK\r\n");
    assert!(!is_answered(env, 1, "SET other 5"), "the change of the option is a write to all keys");
}

#[test]
fn relaxed_write_that_the_disk_refuses_is_not_acknowledged() {
    let env = &mut cache_server("no");
    let client = client_of(env, 1);
    super::aof::inject_fault(aikv_sys::file::FileOperation::Write, libc::ENOSPC);
    assert_eq!(exchange(env, client, "SET k 2"), "");
    aikv_sys::file::DiskFault::inject(None);
}

#[test]
fn rewrite_keeps_relaxed_and_durable_writes() {
    let env = &mut cache_server("yes");
    let (cache, durable) = (client_of(env, 1), client_of(env, 0));
    let admin = env.client();
    env.server.send(cache, "INCR k");
    env.server.send(admin, "BGREWRITEAOF");
    env.send(cache, &["INCR k"]);
    env.send(durable, &["INCR k"]);
    env.wait_for_rewrite();
    env.advance_time(1000);
    let values = env.after_power_cut(|| restart_and_query("INCRBY k 0\r\nSELECT 1\r\nINCRBY k 0"));
    assert_eq!(values, ":2\r\n+OK\r\n:3\r\n");
}

#[test]
fn new_incr_file_is_not_written_before_the_old_one_is_durable() {
    let env = &mut cache_server("no");
    let (cache, admin) = (client_of(env, 1), env.client());
    assert_eq!(exchange(env, cache, "INCR k"), ":2\r\n");
    env.send(admin, &["BGREWRITEAOF"]);
    env.server.background.wait_idle();
    env.disk.block();
    env.server.on_background_jobs_done();
    assert_eq!(env.server.persistence.aof.pending_fsyncs(), 1, "the last commit of the old file");
    assert_eq!(exchange(env, cache, "DECR k"), "");
    assert!(!std::fs::read_to_string(INCR_FILE.replace(".1.", ".2.")).unwrap().contains("DECR"));
}

#[test]
fn eviction_takes_only_from_cache_databases_unless_some_are_exempt() {
    for (exempt, remaining) in [("", [":1\r\n", ":0\r\n", ":1\r\n"]), ("1", [":0\r\n", ":1\r\n", ":0\r\n"])] {
        let mut server = TestServer::new(config_with(&[
            ("maxmemory-policy", "allkeys-lru"),
            ("cache-databases", "1"),
            ("maxmemory-exempt-databases", exempt),
        ]));
        query(&mut server, "SET k 1\r\nCOPY k k DB 1\r\nCOPY k k DB 2\r\nCONFIG SET maxmemory 1\r\nSET n 1");
        let sizes = [0, 1, 2].map(|db| query(&mut server, &format!("SELECT {db}\r\nDBSIZE"))[5..].to_owned());
        assert_eq!(sizes, remaining, "{exempt}");
    }
}

#[test]
fn option_is_refused_for_a_missing_database_and_on_shards() {
    let mut server = TestServer::new(config_with(&[]));
    assert!(query(&mut server, "CONFIG SET cache-databases 16").contains("database 16 does not exist"));
    assert_eq!(query(&mut server, "CONFIG SET cache-databases 15"), "+OK\r\n");
    let error = config_with(&[("cluster-enabled", "yes")]).set(&[(b"cache-databases", b"0")]).err().unwrap();
    assert!(error.to_string().contains("a sharded cluster has one database"), "{error}");
}
