//! Tests of `snapshot-method` against real servers: copy-on-write, waiting clients, the memory limit, a stalled
//! writer, and slow or foreign replicas. `fuzz_persistence::oracle` checks the contents of snapshots.

use aikv_testkit::{Client, Reply, ServerProcess, reference, wait_until};
use std::fs;
use std::io::Read;
use std::net::Shutdown;
use std::path::Path;
use tempfile::TempDir;

/// Stops the writer after its first key.
const STALL_WRITER: &str = "CONFIG SET rdb-key-save-delay 1000000000";
/// Creates 75 MB of values. Each is below the size at which a snapshot writes a value ahead of all others.
const POPULATE_BLOBS: &str = "DEBUG POPULATE 150 key 500000";
const MEMORY_LIMIT: usize = 64 << 20;

fn start_with_method(dir: &Path, method: &str) -> (ServerProcess, Client) {
    let args = ["--save", "", "--enable-debug-command", "yes", "--enable-protected-configs", "yes"];
    let more = ["--snapshot-method", method, "--repl-diskless-sync-delay", "0", "--rdbcompression", "no"];
    let server = ServerProcess::aikv(dir, &[&args[..], &more].concat());
    let client = server.connect();
    (server, client)
}

#[track_caller]
fn run(client: &mut Client, lines: &[&str]) {
    for line in lines {
        let reply = client.line(line);
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
}

fn eval(client: &mut Client, script: &str) -> Reply {
    client.call(&[b"EVAL", script.as_bytes(), b"0"])
}

fn add_large_hash(client: &mut Client, key: &str) {
    eval(client, &format!("for i = 1, 2000 do redis.call('HSET', '{key}', i, i) end"));
}

fn number(client: &mut Client, field: &str) -> usize {
    client.info(field).parse().expect("the field is a number")
}

/// Waits for the background save and returns its status.
fn wait_for_bgsave(client: &mut Client) -> String {
    wait_until("the background save", || client.info("rdb_bgsave_in_progress") == "0");
    client.info("rdb_last_bgsave_status")
}

#[test]
fn reads_leave_access_counters_alone_only_while_a_process_shares_them() {
    for (method, expected_increase) in [("fork", 0), ("thread", 1)] {
        let dir = TempDir::new().unwrap();
        let (_server, mut client) = start_with_method(dir.path(), method);
        let increase = |client: &mut Client| {
            let (before, _, after) =
                (client.line("OBJECT FREQ key"), client.line("GET key"), client.line("OBJECT FREQ key"));
            let (Reply::Int(before), Reply::Int(after)) = (before, after) else { panic!("the key exists") };
            after - before
        };
        let lfu = "CONFIG SET maxmemory-policy allkeys-lfu lfu-log-factor 0 lfu-decay-time 0";
        run(&mut client, &[lfu, "SET key value", STALL_WRITER, "BGSAVE"]);
        assert_eq!(increase(&mut client), expected_increase, "{method}");
        run(&mut client, &["FLUSHALL", "SET key value"]);
        wait_for_bgsave(&mut client);
        assert_eq!(increase(&mut client), 1, "{method}");
    }
}

#[test]
fn only_in_place_writers_of_an_unwritten_large_value_wait() {
    let dir = TempDir::new().unwrap();
    let (server, mut client) = start_with_method(dir.path(), "thread");
    for key in &["hot", "deleted", "replaced", "renamed"] {
        add_large_hash(&mut client, key);
    }
    run(&mut client, &["SETRANGE bitmap 2000000 x", "SET small 1", STALL_WRITER]);
    run(&mut client, &["CONFIG SET snapshot-stall-timeout 1000000", "BGSAVE"]);
    let requests = ["HSET hot new 1\r\n", "SETBIT bitmap 0 1\r\n", "MULTI\r\nHDEL hot 1\r\nEXEC\r\n"];
    let mut writers = requests.map(|request| {
        let mut writer = server.connect();
        writer.send_raw(request.as_bytes());
        writer
    });
    wait_until("the writers to be postponed", || number(&mut client, "snapshot_postponed_commands") == 3);
    let others = ["DEL deleted", "SET replaced 1", "RENAME renamed new", "EXPIRE hot 9999", "INCR small"];
    run(&mut client, &others);
    assert_eq!((client.line("HLEN hot"), client.line("GETBIT bitmap 0")), (Reply::Int(2000), Reply::Int(0)));
    assert_eq!(number(&mut client, "snapshot_postponed_commands"), 3);
    assert_eq!(number(&mut client, "snapshot_blocking_waits"), 0);
    // FLUSHALL cancels the save.
    run(&mut client, &["FLUSHALL"]);
    for (writer, reply) in writers.iter_mut().zip([":1\r\n", ":0\r\n", "+OK\r\n+QUEUED\r\n*1\r\n:0\r\n"]) {
        writer.assert_receives(reply);
    }
}

#[test]
fn push_waits_for_the_destination_of_the_move_that_it_unblocks() {
    let dir = TempDir::new().unwrap();
    let (server, mut client) = start_with_method(dir.path(), "thread");
    let (mut consumer, mut producer) = (server.connect(), server.connect());
    eval(&mut client, "for i = 1, 200000 do redis.call('RPUSH', 'large', 'element' .. i) end");
    consumer.send_raw(b"BLMOVE inbox large LEFT RIGHT 0\r\n");
    wait_until("the consumer to block", || number(&mut client, "blocked_clients") == 1);
    run(&mut client, &[STALL_WRITER, "CONFIG SET snapshot-stall-timeout 1000000", "BGSAVE"]);
    producer.send_raw(b"RPUSH inbox job\r\n");
    wait_until("the push to be postponed", || number(&mut client, "snapshot_postponed_commands") == 1);
    assert_eq!(client.line("RPUSH other job"), Reply::Int(1));
    assert_eq!(number(&mut client, "snapshot_blocking_waits"), 0);
    // FLUSHALL cancels the save.
    run(&mut client, &["FLUSHALL"]);
    producer.assert_receives(":1\r\n");
    consumer.assert_receives("$3\r\njob\r\n");
}

#[test]
fn replicated_write_waits_for_the_snapshot_without_blocking_the_replica() {
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let [(primary, mut writer), (_replica, mut reader)] =
        dirs.each_ref().map(|dir| start_with_method(dir.path(), "thread"));
    add_large_hash(&mut writer, "hot");
    run(&mut reader, &[&format!("REPLICAOF 127.0.0.1 {}", primary.port)]);
    wait_until("the resync", || reader.info("master_link_status") == "up");
    run(&mut reader, &[STALL_WRITER, "CONFIG SET snapshot-stall-timeout 1000000", "BGSAVE"]);
    run(&mut writer, &["MULTI", "HSET hot new 1", "INCR small", "EXEC"]);
    wait_until("the link to wait", || reader.info("waiting_requests_by_cause").contains("snapshot=1"));
    assert_eq!(reader.line("HLEN hot"), Reply::Int(2000));
    // FLUSHALL cancels the save.
    run(&mut reader, &["CONFIG SET replica-read-only no", "FLUSHALL"]);
    wait_until("the write", || reader.line("HLEN hot") == Reply::Int(1));
    assert_eq!(number(&mut reader, "snapshot_blocking_waits"), 0);
}

#[test]
fn large_values_are_written_instead_of_copied() {
    let dir = TempDir::new().unwrap();
    let (_server, mut client) = start_with_method(dir.path(), "thread");
    add_large_hash(&mut client, "declared");
    let digest = client.line("DEBUG DIGEST");
    run(&mut client, &["DEBUG SNAPSHOT PAUSE", "BGSAVE", "HSET declared new 1", "DEBUG SNAPSHOT RESUME"]);
    assert_eq!(wait_for_bgsave(&mut client), "ok");
    assert_eq!(number(&mut client, "snapshot_copied_values"), 0);
    run(&mut client, &["DEBUG RELOAD NOSAVE"]);
    assert_eq!(client.line("DEBUG DIGEST"), digest);
    // If a script writes to an undeclared key, the event loop waits for the snapshot writer to release the
    // value. The writer is stalled here, so the event loop then copies the value.
    run(&mut client, &[STALL_WRITER, "BGSAVE"]);
    assert_eq!(eval(&mut client, "return redis.call('HSET', 'declared', 'new', 1)"), Reply::Int(1));
    assert_eq!(number(&mut client, "snapshot_blocking_waits"), 1);
    assert_eq!(number(&mut client, "snapshot_copied_values"), 1);
}

#[test]
fn stalled_writer_aborts_within_the_memory_limit_and_keeps_the_old_file() {
    let postponed = |client: &mut Client| {
        for i in 0..150 {
            run(client, &[&format!("DEL key:{i}")]);
        }
    };
    let blocking =
        |client: &mut Client| drop(eval(client, "for i = 0, 149 do redis.call('DEL', 'key:' .. i) end"));
    let dir = TempDir::new().unwrap();
    let (server, mut client) = start_with_method(dir.path(), "thread");
    run(&mut client, &["SET old 1", "SAVE", STALL_WRITER, "CONFIG SET snapshot-stall-timeout 200"]);
    let old = fs::read(dir.path().join("dump.rdb")).unwrap();
    let cases: [fn(&mut Client); 2] = [postponed, blocking];
    for (earlier, delete_all) in cases.into_iter().enumerate() {
        run(&mut client, &[POPULATE_BLOBS, "BGSAVE"]);
        delete_all(&mut client);
        assert_eq!(wait_for_bgsave(&mut client), "err");
        assert_eq!(client.line("DBSIZE"), Reply::Int(1));
        assert_eq!(number(&mut client, "snapshot_stalls"), earlier + 1);
        assert_eq!(number(&mut client, "snapshot_blocking_waits"), earlier);
        assert!((1..=MEMORY_LIMIT).contains(&number(&mut client, "snapshot_buffer_peak_bytes")));
        wait_until("the captured values to be freed", || number(&mut client, "used_memory") < 16 << 20);
    }
    assert!(server.log().contains("the snapshot was aborted because nothing was written for 200 ms"));
    assert_eq!(fs::read(dir.path().join("dump.rdb")).unwrap(), old);
    let names = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().starts_with("temp-")).count(), 0);
}

/// Each snapshot advances an epoch counter that has only four values, and failed snapshots leave entries with
/// several different epochs.
#[test]
fn snapshot_is_complete_after_any_number_of_failed_ones() {
    let dir = TempDir::new().unwrap();
    let (_server, mut client) = start_with_method(dir.path(), "thread");
    run(&mut client, &["CONFIG SET hz 100", "DEBUG POPULATE 100"]);
    for failures in 1..=4 {
        run(&mut client, &["DEBUG SNAPSHOT PAUSE", "DEBUG DISK-FAULT CREATE ENOSPC"]);
        for failure in 0..failures {
            run(&mut client, &["BGSAVE", "DEBUG SNAPSHOT STEP", &format!("SET new:{failures}:{failure} 1")]);
            assert_eq!(wait_for_bgsave(&mut client), "err");
        }
        let digest = client.line("DEBUG DIGEST");
        run(&mut client, &["DEBUG DISK-FAULT NONE", "BGSAVE", "DEL key:1", "DEBUG SNAPSHOT RESUME"]);
        assert_eq!(wait_for_bgsave(&mut client), "ok");
        run(&mut client, &["DEBUG RELOAD NOSAVE"]);
        assert_eq!(client.line("DEBUG DIGEST"), digest);
    }
}

#[test]
fn save_stays_in_its_directory_and_keeps_a_foreign_file() {
    let (dir, other) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (server, mut client) = start_with_method(dir.path(), "thread");
    run(&mut client, &["SET key 1", "DEBUG SNAPSHOT PAUSE", "BGSAVE"]);
    fs::write(dir.path().join("dump.rdb"), "foreign").unwrap();
    run(&mut client, &[&format!("CONFIG SET dir {}", other.path().display()), "DEBUG SNAPSHOT RESUME"]);
    assert_eq!(wait_for_bgsave(&mut client), "ok");
    assert!(fs::read(dir.path().join("dump.rdb")).unwrap().starts_with(b"REDIS"));
    assert!(!other.path().join("dump.rdb").exists());
    let mut paths = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path().join("dump.rdb"));
    assert!(paths.any(|path| fs::read(path).is_ok_and(|kept| kept == b"foreign")), "{}", server.log());
}

#[test]
fn eviction_does_not_count_what_the_snapshot_holds() {
    let dir = TempDir::new().unwrap();
    let (_server, mut client) = start_with_method(dir.path(), "thread");
    run(&mut client, &["DEBUG POPULATE 100 key 100000", STALL_WRITER, "DEBUG SNAPSHOT PAUSE", "BGSAVE"]);
    let limit = number(&mut client, "used_memory") - 1_000_000;
    run(
        &mut client,
        &[&format!("CONFIG SET maxmemory-policy allkeys-random maxmemory {limit}"), "SET new 1"],
    );
    wait_until("eviction", || number(&mut client, "evicted_keys") >= 5);
    assert!(number(&mut client, "evicted_keys") < 30);
}

#[test]
fn replica_that_does_not_read_delays_no_write() {
    let dir = TempDir::new().unwrap();
    let (server, mut client) = start_with_method(dir.path(), "thread");
    run(&mut client, &["DEBUG POPULATE 100 key 500000"]);
    let mut replica = server.connect();
    run(&mut replica, &["REPLCONF capa eof", "REPLCONF rdb-only 1"]);
    replica.send_raw(b"SYNC\r\n");
    wait_until("the transfer", || client.info("rdb_bgsave_in_progress") == "1");
    // The deleted values are too large to stay in memory buffers. The snapshot writer must therefore save
    // them even though the replica is not reading.
    for i in 0..100 {
        run(&mut client, &[&format!("DEL key:{i}")]);
    }
    assert_eq!(number(&mut client, "snapshot_stalls"), 0);
    load_transfer(&mut client, dir.path(), replica.into_stream());
    assert_eq!(client.line("DBSIZE"), Reply::Int(100));
}

/// Reads a diskless transfer to its end, and makes the server load it.
fn load_transfer(client: &mut Client, dir: &Path, mut transfer: impl Read) {
    let mut received = Vec::new();
    transfer.read_to_end(&mut received).unwrap();
    let start_of_rdb = received.windows(5).position(|bytes| bytes == b"REDIS").expect("an RDB");
    fs::write(dir.join("dump.rdb"), &received[start_of_rdb..received.len() - 40]).unwrap();
    run(client, &["DEBUG RELOAD NOSAVE"]);
}

#[test]
fn writer_follows_a_slow_replica_after_its_disk_buffer_is_full() {
    let dir = TempDir::new().unwrap();
    let (server, mut client) = start_with_method(dir.path(), "thread");
    run(&mut client, &["DEBUG POPULATE 110 key 500000", "DEBUG DISK-FAULT WRITE ENOSPC 32000000"]);
    let mut replica = server.connect();
    run(&mut replica, &["REPLCONF capa eof", "REPLCONF rdb-only 1"]);
    replica.send_raw(b"SYNC\r\n");
    wait_until("a full buffer", || server.log().contains("Failed to buffer the RDB for a slow replica"));
    // The rest of the RDB fits in the buffer once the replica has read this much.
    let (mut stream, mut first_part) = (replica.into_stream(), vec![0; 24_000_000]);
    stream.read_exact(&mut first_part).unwrap();
    wait_until("the writer to take all keys", || number(&mut client, "snapshot_buffer_bytes") == 0);
    load_transfer(&mut client, dir.path(), first_part.as_slice().chain(stream));
    assert_eq!(client.line("DBSIZE"), Reply::Int(110));
}

#[test]
fn postponed_write_runs_after_its_client_has_closed_the_connection() {
    for io_threads in ["1", "2"] {
        let dir = TempDir::new().unwrap();
        let args = ["--save", "", "--enable-debug-command", "yes", "--snapshot-method", "thread"];
        let server = ServerProcess::aikv(dir.path(), &[&args[..], &["--io-threads", io_threads]].concat());
        let (mut client, mut writer, mut resetter) = (server.connect(), server.connect(), server.connect());
        add_large_hash(&mut client, "hash");
        run(&mut client, &[STALL_WRITER, "CONFIG SET snapshot-stall-timeout 1000000", "BGSAVE"]);
        writer.send_raw(b"HSET hash new 1\r\nSET later 1\r\n");
        resetter.send_raw(b"PING\r\nHSET hash other 1\r\n");
        wait_until("the writes to be postponed", || number(&mut client, "snapshot_postponed_commands") == 2);
        // Closing a socket that has unread input resets the connection.
        resetter.stream().peek(&mut [0]).unwrap();
        drop(resetter);
        writer.stream().shutdown(Shutdown::Write).unwrap();
        // The round trips let the server see the end of the input before FLUSHALL cancels the save.
        run(&mut client, &["PING", "PING", "PING", "FLUSHALL"]);
        assert_eq!(writer.read_until_closed(), ":1\r\n+OK\r\n", "io-threads {io_threads}");
        wait_until("the other write", || client.line("HLEN hash") == Reply::Int(2));
        wait_until("both clients to be closed", || number(&mut client, "connected_clients") == 1);
    }
}

#[test]
fn older_background_save_does_not_replace_a_newer_file() {
    for method in ["thread", "fork"] {
        let dir = TempDir::new().unwrap();
        let (_server, mut client) = start_with_method(dir.path(), method);
        run(&mut client, &["SET old 1", STALL_WRITER, "BGSAVE", "CONFIG SET rdb-key-save-delay 0"]);
        run(&mut client, &["SET new 1", "DEBUG RELOAD"]);
        assert_eq!(client.info("rdb_bgsave_in_progress"), "0", "{method}");
        run(&mut client, &["DEBUG RELOAD NOSAVE"]);
        assert_eq!(client.line("DBSIZE"), Reply::Int(2), "{method}");
    }
}

/// Commands whose effect is wrong if the snapshot already contains it.
const WRITES: &[&str] = &["APPEND key:# x", "INCR counter", "RPUSH list #", "HINCRBY hash # 1", "DEL key:1#"];

#[test]
fn replica_resyncs_from_a_snapshot_under_writes() {
    for diskless in ["yes", "no"] {
        resync_under_writes(crate::AIKV, diskless);
    }
}

#[test]
#[ignore = "needs redis-7, redis-8, valkey"]
fn other_servers_resync_from_a_snapshot_under_writes() {
    for program in ["redis-7", "redis-8", "valkey"].map(reference) {
        for diskless in ["yes", "no"] {
            resync_under_writes(&program, diskless);
        }
    }
}

fn resync_under_writes(program: &str, diskless: &str) {
    println!("{program}, diskless: {diskless}");
    let (dir, replica_dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (primary, mut client) = start_with_method(dir.path(), "thread");
    add_large_hash(&mut client, "hash");
    run(&mut client, &["DEBUG POPULATE 1100 key 300", "SELECT 1", "DEBUG POPULATE 1100 key 20"]);
    run(&mut client, &[&format!("CONFIG SET repl-diskless-sync {diskless}"), "DEBUG SNAPSHOT PAUSE"]);
    let replica = ServerProcess::program(program, replica_dir.path(), &["--enable-debug-command", "yes"]);
    let mut reader = replica.connect();
    run(&mut reader, &[&format!("REPLICAOF 127.0.0.1 {}", primary.port)]);
    wait_until("the snapshot", || client.info("rdb_bgsave_in_progress") == "1");
    for i in 0..60 {
        run(&mut client, &[&format!("SELECT {}", i % 2), "DEBUG SNAPSHOT STEP"]);
        for line in WRITES {
            run(&mut client, &[&line.replace('#', &i.to_string())]);
        }
    }
    run(&mut client, &["DEBUG SNAPSHOT RESUME", "SET last 1"]);
    wait_until("the replica to catch up", || {
        reader.line("SELECT 1");
        reader.line("EXISTS last") == Reply::Int(1)
    });
    assert_eq!(reader.line("DEBUG DIGEST"), client.line("DEBUG DIGEST"));
    assert_eq!((number(&mut client, "sync_full"), number(&mut client, "total_forks")), (1, 0));
}
