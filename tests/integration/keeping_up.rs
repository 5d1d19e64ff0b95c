//! Work that must keep up with long iterations, and a full resync under writes. The tests count iterations
//! and commands, and not time.

use crate::cold_values::number;
use crate::{AIKV, start, start_program};
use aikv_testkit::{Client, Reply, ServerProcess, reference, wait_until};

fn follow(replica: &ServerProcess, primary: &ServerProcess) -> Client {
    let mut client = replica.connect();
    assert_eq!(client.inline(&format!("REPLICAOF 127.0.0.1 {}", primary.port)), "+OK");
    client
}

fn increment(client: &mut Client, count: usize) {
    client.send_raw("INCR n\r\n".repeat(count).as_bytes());
    for _ in 0..count {
        assert!(matches!(client.read(), Some(Reply::Int(_))));
    }
}

/// One batch of 64 commands per iteration would apply fewer than 1,000 writes.
#[test]
fn replica_that_is_busy_with_reads_applies_the_stream_in_proportion() {
    let (primary, replica) = (start(""), start(""));
    let (mut writer, mut reader) = (primary.connect(), follow(&replica, &primary));
    increment(&mut writer, 1);
    wait_until("the replica", || writer.line("WAIT 1 100") == Reply::Int(1));
    replica.signal(libc::SIGSTOP);
    increment(&mut writer, 3000);
    let read = "EVAL_RO \"for i=1,300 do redis.call('get','k') end\" 0\r\n";
    reader.send_raw(format!("{}GET n\r\n", read.repeat(5 * 64)).as_bytes());
    replica.signal(libc::SIGCONT);
    let last = (0..=5 * 64).map(|_| reader.read().unwrap()).last().unwrap();
    assert!(last.text().parse::<usize>().unwrap() > 1500, "{last:?}");
}

/// One batch per iteration would need 23 iterations.
#[test]
fn pipeline_continues_for_as_long_as_other_clients_have_taken() {
    let server = start("");
    let (mut slow, mut pipeline) = (server.connect(), server.connect());
    slow.line("PING");
    let before = number(&mut pipeline, "eventloop_cycles");
    server.signal(libc::SIGSTOP);
    slow.send_raw(b"EVAL \"for i=1,30000 do redis.call('get','k') end\" 0\r\n");
    pipeline.send_raw(format!("{}INFO stats\r\n", "INCR n\r\n".repeat(1500)).as_bytes());
    server.signal(libc::SIGCONT);
    let info = (0..=1500).map(|_| pipeline.read().unwrap()).last().unwrap().text().to_owned();
    let cycles = info.lines().find_map(|line| line.strip_prefix("eventloop_cycles:")).unwrap();
    assert!(cycles.parse::<usize>().unwrap() - before < 12, "{cycles} after {before}");
}

/// Starts a replica whose load lasts until the test sets `key-load-delay` to 0.
fn start_slow_load(primary: &ServerProcess) -> (ServerProcess, Client) {
    primary.connect().line("DEBUG POPULATE 20000");
    let replica = start("--key-load-delay 2000 --loading-process-events-interval-bytes 1024");
    let mut client = follow(&replica, primary);
    wait_until("the load", || client.info("loading") == "1");
    (replica, client)
}

/// Writes three times as much during the load as the primary may buffer.
fn resync_under_writes(program: &str, diskless: &str) {
    let primary = start_program(program, &format!("--repl-diskless-sync {diskless}"));
    let writer = &mut primary.connect();
    writer.call(&[b"CONFIG", b"SET", b"client-output-buffer-limit", b"replica 8mb 0 0"]);
    let (_replica, mut client) = start_slow_load(&primary);
    for megabytes in 1..=24 {
        writer.call(&[b"SET", format!("k{megabytes}").as_bytes(), &vec![megabytes as u8; 1 << 20]]);
        increment(writer, 100);
        wait_until("the buffer", || number(&mut client, "replica_full_sync_buffer_size") > megabytes << 20);
    }
    assert_eq!(writer.line("WAIT 1 1"), Reply::Int(0));
    assert_eq!(client.inline("CONFIG SET key-load-delay 0"), "+OK");
    wait_until("the replica", || writer.line("WAIT 1 100") == Reply::Int(1));
    assert_eq!(client.line("DEBUG DIGEST"), writer.line("DEBUG DIGEST"));
    assert_eq!((number(writer, "sync_full"), number(&mut client, "replica_full_sync_buffer_size")), (1, 0));
}

#[test]
fn replica_buffers_the_stream_while_it_loads() {
    resync_under_writes(AIKV, "yes");
    resync_under_writes(AIKV, "no");
}

/// The RDB is smaller than `loading-process-events-interval-bytes`.
#[test]
fn loading_replica_buffers_a_stream_that_is_larger_than_the_rdb() {
    let (primary, replica) = (start(""), start("--key-load-delay 500"));
    let mut writer = primary.connect();
    writer.line("CONFIG SET rdbcompression no");
    writer.line("DEBUG POPULATE 2000 key 1000");
    writer.line("CONFIG SET snapshot-method thread");
    writer.line("DEBUG SNAPSHOT PAUSE");
    let mut client = follow(&replica, &primary);
    wait_until("the snapshot", || writer.info("rdb_bgsave_in_progress") == "1");
    writer.call(&[b"SET", b"large", &vec![0; 3 << 20]]);
    writer.line("DEBUG SNAPSHOT RESUME");
    wait_until("the buffer", || {
        number(&mut client, "replica_full_sync_buffer_size") > 3 << 20 && client.info("loading") == "1"
    });
}

#[test]
#[ignore = "needs redis-8, valkey"]
fn replica_buffers_the_stream_of_redis_and_valkey() {
    resync_under_writes(&reference("redis-8"), "yes");
    resync_under_writes(&reference("valkey"), "yes");
}

#[test]
fn buffered_writes_are_applied_after_the_primary_has_died() {
    let mut primary = start("");
    let (_replica, mut client) = start_slow_load(&primary);
    increment(&mut primary.connect(), 10_000);
    wait_until("the buffer", || number(&mut client, "replica_full_sync_buffer_size") > 10_000 * 21);
    primary.kill();
    // The replica finds the connection broken when it sends one of these acknowledgments.
    let writes = number(&mut client, "total_net_output_bytes");
    wait_until("an acknowledgment", || number(&mut client, "total_net_output_bytes") > writes + 100_000);
    assert_eq!(client.inline("CONFIG SET key-load-delay 0"), "+OK");
    wait_until("the writes", || client.line("GET n") == Reply::Text("10000".into()));
    wait_until("the end of the link", || client.info("master_link_status") == "down");
}

#[test]
#[ignore = "needs redis-8, valkey"]
fn redis_and_valkey_replicas_ignore_the_request_for_an_fsync() {
    for name in ["redis-8", "valkey"] {
        let (primary, replica) =
            (start("--appendonly yes"), start_program(&reference(name), "--appendonly yes"));
        let (mut writer, mut client) = (primary.connect(), follow(&replica, &primary));
        wait_until("the link", || client.info("master_link_status") == "up");
        for _ in 0..2 {
            increment(&mut writer, 1);
            assert_eq!(writer.line("WAITAOF 1 1 0"), Reply::Array(vec![Reply::Int(1); 2]), "{name}");
        }
        assert_eq!(
            (number(&mut client, "unexpected_error_replies"), number(&mut writer, "sync_full")),
            (0, 1)
        );
        assert_eq!(number(&mut writer, "sync_partial_ok"), 0);
    }
}
