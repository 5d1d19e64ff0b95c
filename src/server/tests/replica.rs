//! Tests of a replica and its AOF against a scripted primary. The AOF must contain the primary's stream
//! verbatim, so that the replica can continue with a partial resync after a restart.

use super::aof::{TestEnv, query, start_at};
use crate::environment::NetOp;
use crate::testing::{START_MS, TestServer};
use aikv_db::client_id::ClientIndex;
use aikv_db::keyspace::HashedKey;
use aikv_db::propagation::{Durability, DurabilityPolicy, ReplOffset};
use aikv_persistence::manager::Persistence;
use aikv_sys::background::Background;
use std::path::{Path, PathBuf};

/// The primary's replication ID, and its offset at the full resync.
const REPLID: &str = "0123456789012345678901234567890123456789";
const START_OFFSET: u64 = 1000;

/// Completes the connection and the handshake up to `PSYNC`. Returns the index of the primary's client.
fn connect(server: &mut TestServer) -> ClientIndex {
    let connects = server.env.take_net_requests().into_iter().find_map(|op| match op {
        NetOp::Connect(index, _) => Some(index),
        _ => None,
    });
    let index = connects.expect("the replica must connect to its primary");
    server.on_primary_connected(index);
    feed_from_primary(server, index, b"+PONG\r\n+OK\r\n+OK\r\n+OK\r\n");
    index
}

/// Feeds bytes from the primary and runs the event loop.
fn feed_from_primary(server: &mut TestServer, index: ClientIndex, bytes: &[u8]) {
    server.feed(index, bytes);
    for _ in 0..10 {
        server.begin_iteration();
        server.process_input(index);
        server.before_sleep();
    }
}

/// Encodes commands as a replication stream.
fn encode(lines: &[&str]) -> Vec<u8> {
    let mut stream = Vec::new();
    for line in lines {
        aikv_db::resp::push_request(
            &mut stream,
            line.split(' ').map(str::as_bytes).collect::<Vec<_>>().into_iter(),
        );
    }
    stream
}

/// Returns a replica that has an AOF and has completed a full resync from an empty primary. Database 3 is
/// selected in the replication stream.
fn replica(options: &[(&str, &str)]) -> (TestEnv, ClientIndex) {
    let mut env = TestEnv::new(options);
    assert_eq!(query(&mut env.server, "REPLICAOF primary 1"), "+OK\r\n");
    let index = connect(&mut env.server);
    let rdb = b"REDIS0011\xfa\x0erepl-stream-db\x013\xff\0\0\0\0\0\0\0\0";
    let header = format!("+FULLRESYNC {REPLID} {START_OFFSET}\r\n${}\r\n", rdb.len());
    feed_from_primary(&mut env.server, index, &[header.as_bytes(), rdb].concat());
    env.wait_for_rewrite();
    (env, index)
}

/// Starts a new server from the files on disk.
fn restarted(options: &[(&str, &str)]) -> TestServer {
    let all = [&[("appendonly", "yes"), ("save", "")], options].concat();
    start_at(&all, Background::inline(), START_MS)
}

/// Returns the path of the open incr file.
fn incr_path(server: &TestServer) -> PathBuf {
    let aof = &server.persistence.aof;
    aof.files().dir().file(&aof.files().manifest().incrs.last().unwrap().name)
}

fn has_key(server: &TestServer, db: usize, key: &str) -> bool {
    server.keyspace.peek(db, HashedKey::new(key.as_bytes())).is_some()
}

#[test]
fn diskless_load_does_not_trust_announced_sizes() {
    let mut env = TestEnv::new(&[("repl-diskless-load", "swapdb")]);
    query(&mut env.server, "REPLICAOF primary 1");
    let index = connect(&mut env.server);
    let header = format!("+FULLRESYNC {REPLID} {START_OFFSET}\r\n$9000000000000000000\r\n");
    // Announces 2^59 keys in database 0, followed by the keys `a` and `b`.
    let rdb = b"REDIS0011\xfe\0\xfb\x81\x08\0\0\0\0\0\0\0\0\0\x01a\x011\0\x01b\x011";
    feed_from_primary(&mut env.server, index, &[header.as_bytes(), rdb].concat());
    let load = env.server.load.as_ref().expect("the load must wait for more input");
    assert_eq!(load.progress().loaded_bytes, rdb.len() as u64);
}

#[test]
fn restarted_replica_resumes_in_selected_db() {
    for preamble in ["yes", "no"] {
        let (mut env, index) = replica(&[("aof-use-rdb-preamble", preamble)]);
        feed_from_primary(&mut env.server, index, &encode(&["SET a 1", "SELECT 0", "SET a 1", "SELECT 3"]));
        query(&mut env.server, "BGREWRITEAOF");
        env.wait_for_rewrite();
        for replicaof_at_runtime in [false, true] {
            let options = [("replicaof", "primary 1")];
            let mut server = restarted(if replicaof_at_runtime { &[] } else { &options });
            if replicaof_at_runtime {
                query(&mut server, "REPLICAOF primary 1");
            }
            let index = connect(&mut server);
            feed_from_primary(&mut server, index, &[&b"+CONTINUE\r\n"[..], &encode(&["SET b 1"])].concat());
            assert!(
                has_key(&server, 3, "b") && !has_key(&server, 0, "b"),
                "{preamble} {replicaof_at_runtime}"
            );
        }
    }
}

#[test]
fn truncated_replica_aof_restores_matching_offset() {
    let (mut env, index) = replica(&[]);
    let all = ["SET a 1", "SET b 1", "SELECT 5", "SET c 1"];
    feed_from_primary(&mut env.server, index, &encode(&all));
    assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
    let path = incr_path(&env.server);
    let original = std::fs::read(&path).unwrap();
    for length in 0..=original.len() {
        std::fs::write(&path, &original[..length]).unwrap();
        let server = restarted(&[("replicaof", "primary 1")]);
        let (replid, offset) = server.repl_stream.psync_point().unwrap();
        let count = (0..=all.len()).find(|n| START_OFFSET + encode(&all[..*n]).len() as u64 == offset.0);
        let count = count.unwrap_or_else(|| panic!("cut at {length}: {offset:?}"));
        assert_eq!(
            (&*replid, server.repl_stream.selected_db()),
            (REPLID, if count < 3 { 3 } else { 5 }),
            "{length}"
        );
        let keys = [has_key(&server, 3, "a"), has_key(&server, 3, "b"), has_key(&server, 5, "c")];
        assert_eq!(keys, [count > 0, count > 1, count > 3], "cut at {length}");
    }
}

#[test]
fn unknown_commands_from_primary_do_not_fail_aof_load() {
    let (mut env, index) = replica(&[]);
    feed_from_primary(&mut env.server, index, &encode(&["OTHER.ADD v x", "GET", "SET a 1", "OTHER.ADD"]));
    // Promote in the same event-loop iteration as the last replicated command.
    env.server.feed(index, &encode(&["OTHER.REM v x"]));
    env.server.process_input(index);
    query(&mut env.server, "REPLICAOF NO ONE");
    query(&mut env.server, "SET b 1");
    assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
    let mut server = restarted(&[]);
    assert_eq!(server.env.take_net_requests(), []);
    assert!(has_key(&server, 3, "a") && has_key(&server, 0, "b"));
    // An unknown command counts as corruption if it is in the part of the AOF that was written after the
    // promotion.
    let path = incr_path(&server);
    let own = [std::fs::read(&path).unwrap(), encode(&["OTHER.REM v x"])].concat();
    std::fs::write(&path, own).unwrap();
    assert!(matches!(&restarted(&[]).env.take_net_requests()[..], [NetOp::Fail(_)]));
}

#[test]
fn replica_aof_rewrite_keeps_expired_keys_and_fields() {
    for preamble in ["yes", "no"] {
        let (mut env, index) = replica(&[("aof-use-rdb-preamble", preamble)]);
        let expired_set = format!("SET k 1 PXAT {}", START_MS - 1);
        feed_from_primary(
            &mut env.server,
            index,
            &encode(&[&expired_set, "HSET h f 1", &format!("HPEXPIREAT h {} FIELDS 1 f", START_MS - 1)]),
        );
        query(&mut env.server, "BGREWRITEAOF");
        env.wait_for_rewrite();
        let mut server = restarted(&[("replicaof", "primary 1")]);
        let index = connect(&mut server);
        // By the primary's clock, the key and the field have not expired yet.
        let script = "EVAL \"redis.call('select', 3) \
            return redis.call('get', 'k') .. redis.call('hget', 'h', 'f')\" 0";
        let saved = encode(&["PERSIST k", "HPERSIST h FIELDS 1 f"]);
        feed_from_primary(&mut server, index, &[&b"+CONTINUE\r\n"[..], &saved].concat());
        assert_eq!(query(&mut server, script), "$2\r\n11\r\n", "{preamble}");
    }
}

#[test]
fn fsync_from_before_full_resync_does_not_ack_new_stream() {
    let (mut env, index) = replica(&[("appendonly", "no")]);
    query(&mut env.server, "CONFIG SET appendonly yes");
    env.server.persistence.aof.request_fsync();
    feed_from_primary(&mut env.server, index, &encode(&[&format!("SET a {}", "v".repeat(5000))]));
    assert_eq!(env.server.persistence.aof.pending_fsyncs(), 1);
    // The new primary's offset is lower than the offset that the pending fsync covers.
    env.server.with_persistence(Persistence::stop_for_full_resync);
    env.server.reset_repl_stream(REPLID.to_owned(), ReplOffset(10));
    env.server.restart_aof_if_stopped();
    env.drain_background();
    let end = env.server.repl_stream.end_offset();
    assert!(env.server.repl_stream.satisfied_offset(DurabilityPolicy::local(Durability::Fsynced)) <= end);
    assert!(env.server.persistence.aof.failure().is_none());
}

/// Returns a promoted replica that accepted a local write before its promotion.
fn promoted() -> TestEnv {
    let (mut env, _) = replica(&[("replica-read-only", "no"), ("enable-protected-configs", "yes")]);
    query(&mut env.server, "SET count 100");
    query(&mut env.server, "REPLICAOF NO ONE");
    env
}

#[test]
fn local_replica_writes_reach_aof_after_promotion() {
    let mut env = promoted();
    assert_eq!(query(&mut env.server, "INCR count"), "", "writes must wait for the rewrite");
    env.wait_for_rewrite();
    env.advance_time(100);
    // Only the network layer resumes a postponed client, and this test has no network layer. Send the request
    // again instead.
    assert_eq!(query(&mut env.server, "INCR count"), ":101\r\n");
    assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
    assert_eq!(query(&mut restarted(&[]), "GET count"), "$3\r\n101\r\n");
}

#[test]
fn shutdown_before_aof_rewrite_preserves_local_writes() {
    let mut env = promoted();
    query(&mut env.server, "SHUTDOWN");
    // The event loop finishes its iteration after `SHUTDOWN`.
    env.advance_time(200);
    assert_eq!(query(&mut restarted(&[]), "GET count"), "$3\r\n100\r\n");
    let aof = env.server.persistence.aof.files().dir().path();
    let names = std::fs::read_dir(aof).unwrap().map(|entry| entry.unwrap().file_name());
    let is_leftover = |name: &str| ["lost-", "old-", "replaced"].iter().any(|marker| name.contains(marker));
    let left: Vec<_> = names.filter(|name| is_leftover(&name.to_string_lossy())).collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn shutdown_nosave_before_aof_rewrite_needs_force_and_keeps_aof() {
    let mut env = promoted();
    // Remove the file left by the full resync.
    std::fs::remove_file("dump.rdb").unwrap();
    query(&mut env.server, "FLUSHALL");
    let manifest = env.server.persistence.aof.files().dir().manifest_path();
    for (command, exits) in [("SHUTDOWN NOSAVE", false), ("SHUTDOWN NOSAVE FORCE", true)] {
        query(&mut env.server, command);
        assert_eq!(env.server.env.take_net_requests().contains(&NetOp::Exit(0)), exits, "{command}");
        assert!(manifest.exists() && !Path::new("dump.rdb").exists(), "{command}");
    }
}

#[test]
fn shutdown_before_aof_rewrite_preserves_aof_in_other_dir() {
    let mut env = promoted();
    let home = std::env::current_dir().unwrap();
    let other = home.join("other/appendonlydir/appendonly.aof.manifest");
    std::fs::create_dir_all(other.parent().unwrap()).unwrap();
    std::fs::write(&other, "file appendonly.aof.1.incr.aof seq 1 type i\n").unwrap();
    assert!(query(&mut env.server, "CONFIG SET dir other").starts_with("-ERR"));
    query(&mut env.server, "SHUTDOWN");
    assert!(other.exists());
    assert_eq!(query(&mut restarted(&[]), "GET count"), "$3\r\n100\r\n");
}

#[test]
fn blpop_on_writable_replica_persists_after_promotion() {
    let (mut env, index) = replica(&[("replica-read-only", "no")]);
    let waiting = env.client();
    env.send(waiting, &["SELECT 3", "BLPOP l 0"]);
    feed_from_primary(&mut env.server, index, &encode(&["RPUSH l a"]));
    assert!(!has_key(&env.server, 3, "l"));
    query(&mut env.server, "REPLICAOF NO ONE");
    env.wait_for_rewrite();
    assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
    assert!(!has_key(&restarted(&[]), 3, "l"));
}

#[test]
fn blocked_write_is_rejected_after_replica_becomes_read_only() {
    let (mut env, index) = replica(&[("replica-read-only", "no")]);
    let waiting = env.client();
    env.send(waiting, &["SELECT 3", "BLPOP l 0"]);
    env.take_output(waiting);
    query(&mut env.server, "CONFIG SET replica-read-only yes");
    feed_from_primary(&mut env.server, index, &encode(&["RPUSH l a"]));
    assert!(env.take_output(waiting).starts_with(b"-READONLY"));
    assert!(has_key(&env.server, 3, "l"));
}

#[test]
fn failed_full_resync_delays_reconnect() {
    let mut env = TestEnv::new(&[]);
    query(&mut env.server, "REPLICAOF primary 1");
    let index = connect(&mut env.server);
    let header = format!("+FULLRESYNC {REPLID} {START_OFFSET}\r\n-ERR no\r\n");
    feed_from_primary(&mut env.server, index, header.as_bytes());
    env.server.on_connection_closed(index);
    for _ in 0..5 {
        env.advance_time(100);
    }
    assert!(!env.server.env.take_net_requests().iter().any(|op| matches!(op, NetOp::Connect(..))));
    env.advance_time(3000);
    assert!(env.server.env.take_net_requests().iter().any(|op| matches!(op, NetOp::Connect(..))));
}

/// Returns the last `REPLCONF ACK` of the replica since the previous call, with spaces between its arguments.
fn last_ack(env: &mut TestEnv, index: ClientIndex) -> Option<String> {
    let output = env.server.output(index);
    let (_, ack) = output.rsplit_once("REPLCONF\r\n")?;
    Some(Vec::from_iter(ack.lines().filter(|line| !line.starts_with('$'))).join(" "))
}

#[test]
fn replica_fsyncs_only_for_waitaof_and_reports_each_fsync() {
    for (policy, argument, fsyncs) in
        [("everysec", "fsync", true), ("everysec", "*", false), ("no", "fsync", false)]
    {
        let (mut env, index) = replica(&[("appendfsync", policy)]);
        // With `everysec`, this write is fsynced at once, and the next one after a second.
        env.advance_time(1000);
        feed_from_primary(&mut env.server, index, &encode(&["SET a 1"]));
        env.drain_background();
        let old = env.server.repl_stream.satisfied_offset(DurabilityPolicy::local(Durability::Fsynced)).0;
        assert_eq!(old == env.server.repl_stream.end_offset().0, policy == "everysec");
        assert!(last_ack(&mut env, index).unwrap().ends_with(&format!("FACK {old}")));
        feed_from_primary(
            &mut env.server,
            index,
            &encode(&["SET a 2", &format!("REPLCONF GETACK {argument}")]),
        );
        env.drain_background();
        let end = env.server.repl_stream.end_offset().0;
        let expected = format!("ACK {end} FACK {}", if fsyncs { end } else { old });
        assert_eq!(last_ack(&mut env, index), Some(expected), "{policy} {argument}");
    }
}

#[test]
fn loading_replica_stops_reading_at_its_limit_and_applies_all_that_it_has_read() {
    const LIMIT_BYTES: usize = 200_000;
    let limit = LIMIT_BYTES.to_string();
    let output_limit = format!("replica {limit} 0 0");
    for option in
        [("replica-full-sync-buffer-limit", &*limit), ("client-output-buffer-limit", &*output_limit)]
    {
        let mut env = TestEnv::new(&[option]);
        query(&mut env.server, "REPLICAOF primary 1");
        let index = connect(&mut env.server);
        let rdb = b"REDIS0011\xff\0\0\0\0\0\0\0\0";
        let header = format!("+FULLRESYNC {REPLID} {START_OFFSET}\r\n${}\r\n", rdb.len());
        env.server.send_raw(index, &[header.as_bytes(), rdb].concat());
        assert_eq!(last_ack(&mut env, index).as_deref(), Some("ACK 0"));
        env.server.send_raw(index, b"");
        let large = format!("SET large {}", "v".repeat(70_000));
        let stream = encode(&["MULTI", "INCR n", &large, "EXEC", "INCR n"]).repeat(5);
        let mut parts = stream.chunks(7001);
        while env.server.clients.get(index).unwrap().wants_input() {
            env.server.send_raw(index, parts.next().expect("the buffer becomes full"));
        }
        let buffered = env.server.replication.link.as_ref().unwrap().buffered_bytes();
        assert!(env.server.is_loading() && (LIMIT_BYTES..LIMIT_BYTES + 7001).contains(&buffered));
        for part in parts {
            env.server.before_sleep();
            env.server.send_raw(index, part);
        }
        feed_from_primary(&mut env.server, index, b"");
        assert_eq!(query(&mut env.server, "GET n"), "$2\r\n10\r\n");
        assert_eq!(env.server.repl_stream.end_offset().0, START_OFFSET + stream.len() as u64);
        assert!(!env.server.replication.link.as_ref().unwrap().is_catching_up());
    }
}

/// CVE-2026-23631: a full resync must not free the library of a function that is still running.
#[test]
fn full_resync_waits_for_a_busy_function() {
    let mut env = TestEnv::new(&[("busy-reply-threshold", "1"), ("enable-debug-command", "yes")]);
    let function = "function_name='spin', flags={'no-writes'}, callback=function() \
                    redis.call('debug', 'sleep', 0.01) for i = 1, 1e9 do end end";
    query(&mut env.server, "DEBUG SET-DISABLE-DENY-SCRIPTS 1");
    query(
        &mut env.server,
        &format!("FUNCTION LOAD \"#!lua name=lib\\nredis.register_function{{{function}}}\""),
    );
    query(&mut env.server, "REPLICAOF primary 1");
    let (index, caller) = (connect(&mut env.server), env.server.connect());
    env.server.send(caller, "FCALL_RO spin 0");
    assert!(env.server.scripting.is_suspended());
    let header = format!("+FULLRESYNC {REPLID} {START_OFFSET}\r\n$18\r\n");
    env.server.send_raw(index, &[header.as_bytes(), b"REDIS0011\xff\0\0\0\0\0\0\0\0"].concat());
    assert!(!env.server.is_loading() && env.server.scripting.scripts.functions.find(b"spin").is_some());
    let killer = env.server.connect();
    env.server.send(killer, "FUNCTION KILL");
    feed_from_primary(&mut env.server, index, b"");
    assert!(env.server.scripting.scripts.functions.find(b"spin").is_none());
    env.wait_for_rewrite();
}

/// CVE-2026-125947: these commands would free the Lua state of the script that calls them.
#[test]
fn script_can_neither_change_the_role_nor_drop_the_functions() {
    let mut env = TestEnv::new(&[]);
    for command in ["cluster reset", "replicaof host 1", "function flush", "debug reload"] {
        let reply = query(&mut env.server, &format!("EVAL redis.call(unpack(ARGV)) 0 {command}"));
        assert!(reply.contains("not allowed from script"), "{command}: {reply}");
    }
}

#[test]
fn module_data_that_a_full_resync_leaves_out_raises_a_lasting_warning() {
    let has_warning = |env: &mut TestEnv| {
        env.advance_time(120_000);
        query(&mut env.server, "INFO health").contains("data_left_out")
    };
    assert!(!has_warning(&mut replica(&[]).0));

    let mut env = TestEnv::new(&[]);
    assert_eq!(query(&mut env.server, "REPLICAOF primary 1"), "+OK\r\n");
    let index = connect(&mut env.server);
    let rdb = b"REDIS0011\xf7\x81\0\0\0\0\0\0\0\x01\x02\x02\x02\x07\0\xff\0\0\0\0\0\0\0\0";
    let header = format!("+FULLRESYNC {REPLID} {START_OFFSET}\r\n${}\r\n", rdb.len());
    feed_from_primary(&mut env.server, index, &[header.as_bytes(), rdb].concat());
    env.wait_for_rewrite();
    assert_eq!(query(&mut env.server, "REPLICAOF NO ONE"), "+OK\r\n");
    assert!(has_warning(&mut env));
}

#[test]
fn only_failed_commands_count_as_skipped_in_the_stream_and_in_the_aof() {
    let cases: [(&[&str], u64); 8] = [
        (&["INCR text"], 1),
        (&["UNKNOWN.SET text"], 1),
        (&["MULTI", "SET a 1", "INCR text", "SET b 1", "EXEC"], 1),
        // These replies contain an error, or a line that looks like one.
        (&["MULTI", "SET a \n-ERR", "GETDEL a", "EXEC"], 0),
        (&["TS.MADD missing 1 1"], 0),
        (&["MULTI", "TS.MADD missing 1 1", "EXEC"], 0),
        // RedisBloom replicates the additions that a full filter has refused.
        (&["BF.RESERVE full 0.001 1 NONSCALING", "BF.ADD full a", "BF.ADD full b"], 0),
        (&["EVAL redis.pcall('incr','text') 0"], 0),
    ];
    for (lines, skipped) in cases {
        let (mut env, index) = replica(&[]);
        feed_from_primary(
            &mut env.server,
            index,
            &encode(&[&["SET text x"], lines, &["SET last 1"]].concat()),
        );
        for server in [&env.server, &restarted(&[("replicaof", "primary 1")])] {
            assert!(has_key(server, 3, "last"), "{lines:?}");
            assert_eq!(server.repl_stream.skipped_writes(), skipped, "{lines:?}");
        }
    }
}
