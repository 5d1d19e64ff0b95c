//! Tests of the primary's side of replication, without sockets. A replica must receive the stream byte for
//! byte.

use super::aof::TestEnv;
use aikv_db::client_id::ClientIndex;
use aikv_db::propagation::{ReplStream, SinkId, SinkKind};

/// Appends a sink's unread bytes to `stream` and lets the buffer free them.
fn drain_sink(repl_stream: &mut ReplStream, sink: SinkId, stream: &mut Vec<u8>) {
    while let Some(chunk) = repl_stream.read_chunk(sink, usize::MAX) {
        stream.extend_from_slice(&chunk.bytes);
    }
    repl_stream.trim();
}

/// Runs the event loop and collects a client's output until there is no more.
fn read(env: &mut TestEnv, index: ClientIndex) -> Vec<u8> {
    let mut all = Vec::new();
    loop {
        env.drain_background();
        let bytes = env.take_output(index);
        if bytes.is_empty() {
            return all;
        }
        all.extend(bytes);
    }
}

/// Writes more data than the small backlog holds.
fn write(env: &mut TestEnv, writer: ClientIndex, sink: SinkId, stream: &mut Vec<u8>) {
    let value = "v".repeat(5_000);
    for i in 0..40 {
        env.send(writer, &[&format!("SET key:{i} {value}"), "MULTI", "INCR a", "SELECT 1", "INCR b", "EXEC"]);
        env.take_output(writer);
        drain_sink(&mut env.server.repl_stream, sink, stream);
    }
}

/// Performs a partial resync from `offset`. Returns the replica's client index and the stream bytes it
/// received.
fn partial_resync(env: &mut TestEnv, id: &str, offset: usize) -> (ClientIndex, Vec<u8>) {
    let replica = env.client();
    env.send(replica, &["REPLCONF capa psync2"]);
    read(env, replica);
    env.send(replica, &[&format!("PSYNC {id} {}", offset + 1)]);
    let got = read(env, replica);
    let header = format!("+CONTINUE {id}\r\n");
    assert!(got.starts_with(header.as_bytes()), "{}", String::from_utf8_lossy(&got[..100.min(got.len())]));
    (replica, got[header.len()..].to_vec())
}

#[test]
fn partial_resync_is_served_only_from_backlog() {
    for policy in ["always", "everysec"] {
        let mut env = TestEnv::new(&[("repl-backlog-size", "16384"), ("appendfsync", policy)]);
        env.server.repl_stream.set_backlog_size(16384);
        let sink = env.server.add_sink(SinkKind::Replica);
        let (writer, mut stream) = (env.client(), Vec::new());
        write(&mut env, writer, sink, &mut stream);
        assert!(
            env.server.repl_stream.start_offset().0 > 100_000,
            "the start of the stream must have left the backlog"
        );
        let id = env.server.repl_stream.repl_ids().replid.clone();
        let offset = stream.len() - 10_000;
        let (replica, mut got) = partial_resync(&mut env, &id, offset);
        write(&mut env, writer, sink, &mut stream);
        got.extend(read(&mut env, replica));
        drain_sink(&mut env.server.repl_stream, sink, &mut stream);
        assert!(got == stream[offset..], "{policy}: {} of {} bytes", got.len(), stream.len() - offset);
        assert_eq!(env.server.replication.stats.sync_full, 0);
        let late = env.client();
        env.send(late, &[&format!("PSYNC {id} 1")]);
        assert_eq!(env.server.replication.stats.sync_full, 1);
    }
}

#[test]
fn replica_gets_all_that_an_iteration_has_written() {
    let mut env = TestEnv::new(&[]);
    env.server.repl_stream.set_backlog_size(16384);
    let (writer, id) = (env.client(), env.server.repl_stream.repl_ids().replid.clone());
    let (replica, _) = partial_resync(&mut env, &id, 0);
    let write = "EVAL \"for i = 1, 50 do redis.call('set', 'k', string.rep('v', 100000)) end\" 0";
    env.send(writer, &[write]);
    env.server.before_sleep();
    assert!(env.take_output(replica).len() > 5_000_000);
}

/// The replica stops reading, either while it is online or during a full resync.
#[test]
fn replica_over_output_limit_is_disconnected_and_its_memory_freed() {
    for limit in ["replica 100000 0 0", "replica 0 100000 1"] {
        for is_online in [true, false] {
            let mut env =
                TestEnv::new(&[("repl-backlog-size", "16384"), ("client-output-buffer-limit", limit)]);
            let sink = env.server.add_sink(SinkKind::Replica);
            let (writer, replica, mut stream) = (env.client(), env.client(), Vec::new());
            // The RDB does not fit into the replica's output buffer, so a full resync cannot finish.
            env.send(writer, &["CONFIG SET rdbcompression no", "SETRANGE big 3000000 x"]);
            let id = if is_online { env.server.repl_stream.repl_ids().replid.clone() } else { "?".into() };
            env.send(replica, &[&format!("PSYNC {id} 1")]);
            assert_eq!(env.server.replication.stats.sync_full, u64::from(!is_online));
            for _ in 0..20 {
                write(&mut env, writer, sink, &mut stream);
                env.advance_time(200);
            }
            assert!(stream.len() > 4_000_000 && env.server.repl_stream.memory_bytes() < 1 << 20, "{limit}");
            assert!(env.server.clients.get(replica).unwrap().close.is_some(), "{limit}");
            assert_eq!(env.server.clients.limit_stats.output_limit_disconnects, 1, "{limit}");
            while env.server.persistence.has_child() {
                env.advance_time(100);
            }
        }
    }
}

#[test]
fn unresponsive_replica_times_out() {
    let mut env = TestEnv::new(&[]);
    let id = env.server.repl_stream.repl_ids().replid.clone();
    let (replica, _) = partial_resync(&mut env, &id, 0);
    env.advance_time(200);
    env.advance_time(61_000);
    assert!(env.server.clients.get(replica).is_none_or(|client| client.close.is_some()));
}

/// While the replica waits for the RDB and receives it, the new writes exceed the backlog, but not the
/// replica's output buffer limit.
#[test]
fn writes_during_full_resync_follow_rdb() {
    let limit = ("client-output-buffer-limit", "replica 4mb 0 0");
    let mut env = TestEnv::new(&[("repl-backlog-size", "16384"), ("repl-diskless-sync", "no"), limit]);
    let sink = env.server.add_sink(SinkKind::Replica);
    let (writer, replica, mut stream) = (env.client(), env.client(), Vec::new());
    env.send(writer, &["SET a 1"]);
    env.send(replica, &["PSYNC ? -1"]);
    for _ in 0..10 {
        write(&mut env, writer, sink, &mut stream);
        env.advance_time(200);
    }
    let mut got = Vec::new();
    for _ in 0..1000 {
        got.extend(read(&mut env, replica));
        if env.server.replication.replicas.iter().any(|(_, replica)| replica.is_online()) {
            break;
        }
        std::thread::sleep(std::time::Duration::from_millis(5));
        env.advance_time(100);
    }
    write(&mut env, writer, sink, &mut stream);
    got.extend(read(&mut env, replica));
    drain_sink(&mut env.server.repl_stream, sink, &mut stream);
    assert!(env.server.repl_stream.memory_bytes() < 1 << 20, "{}", env.server.repl_stream.memory_bytes());
    let line_end = |bytes: &[u8]| bytes.windows(2).position(|end| end == b"\r\n").unwrap() + 2;
    let (header, rest) = got.split_at(line_end(&got));
    let start_offset: usize = text_of(header).split(' ').next_back().unwrap().parse().unwrap();
    let rest = &rest[rest.iter().position(|byte| *byte == b'$').unwrap() + 1..];
    let (length, rest) = rest.split_at(line_end(rest));
    let (rdb, after_rdb) = rest.split_at(text_of(length).parse().unwrap());
    assert!(rdb.starts_with(b"REDIS"));
    assert!(
        *after_rdb == stream[start_offset..],
        "{} of {} bytes",
        after_rdb.len(),
        stream.len() - start_offset
    );
}

fn text_of(line: &[u8]) -> &str {
    std::str::from_utf8(line).unwrap().trim_end()
}

#[test]
fn unrecorded_writes_force_full_resync() {
    let mut env = TestEnv::new(&[]);
    let writer = env.client();
    env.send(writer, &["SET a 1"]);
    let (id, offset) =
        (env.server.repl_stream.repl_ids().replid.clone(), env.server.repl_stream.end_offset().0);
    env.send(writer, &["CONFIG SET appendonly no", "SET a 2", "CONFIG SET appendonly yes"]);
    env.wait_for_rewrite();
    let replica = env.client();
    env.send(replica, &[&format!("PSYNC {id} {}", offset + 1)]);
    assert_eq!(env.server.replication.stats.sync_full, 1);
}

#[test]
fn only_waitaof_asks_replicas_for_an_fsync() {
    let mut env = TestEnv::new(&[]);
    env.server.repl_stream.set_backlog_size(16384);
    let id = env.server.repl_stream.repl_ids().replid.clone();
    let (replica, _) = partial_resync(&mut env, &id, 0);
    for (waits, argument) in [(&["WAIT 1 0"][..], "*"), (&["WAITAOF 0 1 0", "WAIT 1 0"], "fsync")] {
        for wait in waits {
            let client = env.client();
            env.server.send(client, &format!("SET k v\r\n{wait}"));
        }
        let stream = String::from_utf8(read(&mut env, replica)).unwrap();
        assert!(stream.ends_with(&format!("GETACK\r\n${}\r\n{argument}\r\n", argument.len())), "{stream}");
    }
}

#[test]
fn rdb_transfer_continues_within_an_iteration_whenever_the_output_was_sent() {
    let mut env = TestEnv::new(&[("repl-diskless-sync", "no"), ("rdbcompression", "no")]);
    let (writer, replica) = (env.client(), env.client());
    env.send(writer, &["SETRANGE big 5000000 x"]);
    env.send(replica, &["PSYNC ? -1"]);
    aikv_testkit::wait_until("the RDB file", || {
        env.advance_time(100);
        env.server.clients.get(replica).unwrap().reply.pending_bytes() > 1 << 20
    });
    assert!(!env.server.replica_output().can_continue_rdb_transfers());
    let mut sent_bytes = env.take_output(replica).len();
    while env.server.replica_output().can_continue_rdb_transfers() {
        env.server.with_primary(|primary| primary.continue_rdb_transfers());
        sent_bytes += env.take_output(replica).len();
    }
    assert!(sent_bytes > 5_000_000, "{sent_bytes}");
}
