//! AOF tests on a complete server without sockets: file contents, held replies and disk errors. Injected
//! faults and the working directory are process-wide, so these tests run serially.

use crate::testing::{SEED, START_MS, TestServer, config_with};
use aikv_clients::client::CloseMode;
use aikv_config::{Config, PrimaryAddress};
use aikv_db::client_id::ClientIndex;
use aikv_db::propagation::{Durability, DurabilityPolicy};
use aikv_persistence::aof::check::{AofChecker, CheckMode, CheckResult};
use aikv_persistence::manager::{AofFailure, AofState, Persistence};
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use aikv_sys::file::{DiskFault, FileOperation, SyncProbe, exclusive};
use std::path::Path;
use std::sync::MutexGuard;

/// A server with the AOF enabled, running in its own temporary directory.
pub(super) struct TestEnv {
    /// Dropped before the server, which waits for its blocked fsyncs.
    pub(super) disk: SyncProbe,
    pub(super) server: TestServer,
    _dir: tempfile::TempDir,
    _guard: MutexGuard<'static, ()>,
}

/// Takes the lock that serializes file tests. Then enters a new temporary directory, where the AOF is
/// created.
fn enter_temp_dir() -> (tempfile::TempDir, MutexGuard<'static, ()>) {
    let guard = exclusive();
    DiskFault::inject(None);
    // Initialize the real clock now, which takes some time on first use. If a test forked while another test
    // was still initializing the clock, the child would deadlock.
    let _measured = Clock::real();
    let dir = tempfile::tempdir().unwrap();
    std::env::set_current_dir(dir.path()).unwrap();
    (dir, guard)
}

fn start(options: &[(&str, &str)], background: Background) -> TestServer {
    start_at(options, background, START_MS)
}

/// Creates a server at the given Unix time. The server starts loading its files, but the load makes no
/// progress until the caller runs the event loop.
pub(super) fn create_at(options: &[(&str, &str)], background: Background, now_ms: i64) -> TestServer {
    let method = std::env::var("AIKV_SNAPSHOT_METHOD").ok();
    let method = method.as_deref().map(|method| ("snapshot-method", method));
    let config = config_with(&[method.as_slice(), options].concat());
    if config.appendonly {
        // Tests imitate a restart while the earlier server still exists, and holds its lock.
        let _missing = std::fs::remove_file("appendonlydir/appendonly.aof.lock");
    }
    let mut server = TestServer::try_new(config, Clock::fake(now_ms), SEED, background).unwrap();
    server.start_with_data(|| {});
    server
}

/// Creates a server at the given Unix time and loads its files.
pub(super) fn start_at(options: &[(&str, &str)], background: Background, now_ms: i64) -> TestServer {
    let mut server = create_at(options, background, now_ms);
    for _ in 0..1000 {
        server.begin_iteration();
        server.before_sleep();
    }
    server
}

impl TestEnv {
    pub(super) fn new(options: &[(&str, &str)]) -> TestEnv {
        let (dir, guard) = enter_temp_dir();
        let mut all = vec![("appendonly", "yes"), ("save", "")];
        all.extend_from_slice(options);
        let disk = SyncProbe::start(dir.path());
        let server = start(&all, Background::start().unwrap());
        TestEnv { disk, server, _dir: dir, _guard: guard }
    }

    pub(super) fn client(&mut self) -> ClientIndex {
        self.server.connect()
    }

    /// Executes inline commands and finishes the event-loop iteration.
    pub(super) fn send(&mut self, index: ClientIndex, requests: &[&str]) {
        for request in requests {
            self.server.send(index, request);
        }
        self.server.before_sleep();
    }

    /// Removes and returns the client's output that is not held for durability.
    pub(super) fn take_output(&mut self, index: ClientIndex) -> Vec<u8> {
        let durable = self.server.repl_stream.durable_offset();
        let client = self.server.clients.get_mut(index);
        let Some(client) = client.filter(|client| client.close != Some(CloseMode::Now)) else {
            return Vec::new();
        };
        let sendable = client.sendable_bytes(durable).min(client.reply.pending_bytes());
        let mut slices = Vec::new();
        client.reply.slices(1000, sendable, &mut slices);
        let bytes: Vec<u8> = slices.iter().flat_map(|slice| slice.to_vec()).collect();
        client.reply.advance(sendable);
        client.bytes_out += sendable as u64;
        bytes
    }

    /// Waits for the background threads and lets the server handle their results.
    pub(super) fn drain_background(&mut self) {
        for _ in 0..5 {
            self.server.background.wait_idle();
            self.server.on_background_jobs_done();
            self.server.begin_iteration();
            self.server.before_sleep();
        }
    }

    pub(super) fn advance_time(&mut self, ms: u64) {
        self.server.advance_ms(ms);
        self.server.begin_iteration();
        self.server.run_cron();
        self.drain_background();
    }

    /// Runs the server until no rewrite is running or scheduled.
    pub(super) fn wait_for_rewrite(&mut self) {
        for _ in 0..1000 {
            self.advance_time(100);
            if !self.server.persistence.aof.rewrite.is_running()
                && !self.server.persistence.aof.rewrite.is_scheduled()
            {
                return;
            }
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        panic!("the AOF rewrite did not finish");
    }
}

#[test]
fn aof_load_ignores_lower_proto_max_bulk_len() {
    let mut env = TestEnv::new(&[("proto-max-bulk-len", "2mb")]);
    let client = env.client();
    env.send(client, &["SETRANGE a 1500000 x", "SETBIT b 12000000 1", "BITFIELD c SET u8 12000000 9"]);
    assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
    let options = [("appendonly", "yes"), ("save", ""), ("proto-max-bulk-len", "1mb")];
    let mut restarted = start(&options, Background::inline());
    for (key, length) in [("a", 1_500_001), ("b", 1_500_001), ("c", 1_500_001)] {
        assert_eq!(query(&mut restarted, &format!("STRLEN {key}")), format!(":{length}\r\n"));
    }
    assert_eq!(
        query(&mut restarted, "SETRANGE a 1500000 x"),
        "-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n"
    );
}

#[test]
fn no_reply_is_sent_after_shutdown() {
    let mut env = TestEnv::new(&[]);
    assert_eq!(query(&mut env.server, "SET k 1"), "+OK\r\n");
    query(&mut env.server, "SHUTDOWN");
    // Other clients may have requests in the same event-loop iteration.
    assert_eq!(query(&mut env.server, "SET k 2"), "");
}

/// Executes one inline command on a new client and returns the reply, even if it is held.
pub(super) fn query(server: &mut TestServer, request: &str) -> String {
    let index = server.connect();
    server.request(index, request)
}

/// Loads the files into a new server and returns the values of `keys`.
fn reloaded(keys: &[&str]) -> Vec<Option<Vec<u8>>> {
    let mut server = start(&[("appendonly", "yes"), ("save", "")], Background::inline());
    let ops = server.env.take_net_requests();
    assert!(ops.is_empty(), "{ops:?}");
    server.keyspace.begin(START_MS);
    let value = |key: &&str| {
        let entry = server.keyspace.peek(0, aikv_db::keyspace::HashedKey::new(key.as_bytes()))?;
        Some(aikv_db::value::string::bytes(&entry, &mut Default::default()).to_vec())
    };
    keys.iter().map(value).collect()
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).unwrap()
}

pub(super) fn inject_fault(operation: FileOperation, errno: i32) {
    DiskFault::inject(Some(DiskFault { operation, errno, after_bytes: 0 }));
}

#[test]
fn always_holds_writes_and_only_reads_of_unsynced_keys() {
    let mut env = TestEnv::new(&[("appendfsync", "always")]);
    let (writer, reader) = (env.client(), env.client());
    env.send(writer, &["SET k 1"]);
    env.drain_background();
    assert_eq!(text(env.take_output(writer)), "+OK\r\n");
    // Delay the fsync thread, so that nothing becomes durable.
    env.server.config.debug.aof_flush_sleep_us = 200_000;
    env.send(writer, &["PING", "SET k 2", "GET other"]);
    assert_eq!(text(env.take_output(writer)), "+PONG\r\n", "replies before the write must not be held");
    env.send(reader, &["GET other", "GET k", "PING"]);
    assert_eq!(text(env.take_output(reader)), "$-1\r\n", "the value of k is not durable, other is untouched");
    let other = env.client();
    env.send(other, &["DBSIZE"]);
    assert_eq!(text(env.take_output(other)), "");
    env.drain_background();
    assert_eq!(text(env.take_output(writer)), "+OK\r\n$-1\r\n");
    assert_eq!(text(env.take_output(reader)), "$1\r\n2\r\n+PONG\r\n");
    assert_eq!(text(env.take_output(other)), ":1\r\n");
    assert_eq!(env.after_power_cut(|| reloaded(&["k"])), [Some(b"2".to_vec())]);
}

#[test]
fn large_read_is_held_for_the_writes_before_it_only() {
    let mut env = TestEnv::new(&[("appendfsync", "always"), ("debug-large-read-elements", "0")]);
    let [writer, early, late] = [(); 3].map(|()| env.client());
    env.send(writer, &["RPUSH l 1"]);
    env.drain_background();
    env.server.send(early, "LRANGE l 0 -1");
    env.server.send(writer, "DEL l\r\nRPUSH l 2");
    env.server.send(late, "LRANGE l 0 -1");
    // The server does not see the end of the fsync.
    aikv_testkit::wait_until("the reads", || {
        env.server.advance_large_reads(0);
        env.server.clients.iter().all(|client| client.blocked.is_none())
    });
    assert_eq!([early, late].map(|reader| text(env.take_output(reader))), ["*1\r\n$1\r\n1\r\n", ""]);
    env.drain_background();
    assert_eq!(text(env.take_output(late)), "*1\r\n$1\r\n2\r\n");
}

#[test]
fn consumer_group_changes_are_hidden_until_durable() {
    let mut env = TestEnv::new(&[("appendfsync", "always")]);
    let (writer, reader, watcher) = (env.client(), env.client(), env.client());
    env.send(writer, &["XADD s 1 a b", "XADD s 2 a b", "XGROUP CREATE s first 0"]);
    env.send(watcher, &["WATCH s"]);
    env.drain_background();
    env.server.config.debug.aof_flush_sleep_us = 20_000;
    for change in [
        "XGROUP CREATE s g 0",
        "XGROUP CREATECONSUMER s g c",
        "XREADGROUP GROUP g c STREAMS s >",
        "XCLAIM s g c 0 1",
        "XACK s g 1",
        "XACKDEL s g ACKED IDS 1 2",
        "XCFGSET s IDMP-DURATION 5",
        "XIDMPRECORD s p m 1",
    ] {
        env.send(writer, &[change]);
        env.send(reader, &["XINFO GROUPS s"]);
        assert_eq!(text(env.take_output(reader)), "", "{change}");
        env.drain_background();
        assert!(text(env.take_output(reader)).starts_with("*2\r\n"), "{change}");
    }
    env.send(watcher, &["MULTI", "EXEC"]);
    assert_eq!(text(env.take_output(watcher)), "+OK\r\n+OK\r\n*0\r\n", "as in Redis, WATCH must not trigger");
}

#[test]
fn slow_disk_is_recorded_as_latency_event() {
    for (policy, event) in [("everysec", "aof-write"), ("always", "aof-fsync-always")] {
        let mut env = TestEnv::new(&[("appendfsync", policy), ("latency-monitor-threshold", "100")]);
        let client = env.client();
        env.server.config.debug.aof_flush_sleep_us = 200_000;
        env.send(client, &["SET a 1"]);
        if policy == "always" {
            // The thread's sleep does not advance the fake clock.
            env.server.advance_ms(200);
        }
        env.drain_background();
        let latest = query(&mut env.server, "LATENCY LATEST");
        assert!(latest.contains(event) && latest.contains(":200\r\n"), "{latest}");
    }
}

#[test]
fn relaxing_appendfsync_does_not_release_held_replies() {
    for policy in ["no", "everysec"] {
        let mut env = TestEnv::new(&[("appendfsync", "always")]);
        let (client, other) = (env.client(), env.client());
        env.send(client, &["SET a 1"]);
        env.drain_background();
        env.take_output(client);
        env.server.config.debug.aof_flush_sleep_us = 200_000;
        env.send(client, &["SET a 2"]);
        // The fsync thread is busy with `SET a 2`, so `SET a 3` does not even reach the kernel.
        env.send(client, &["SET a 3"]);
        let set = format!("CONFIG SET appendfsync {policy}");
        env.send(other, &[&set, "SET b 1", "GET a"]);
        assert_eq!(text(env.take_output(client)), "", "{policy}");
        assert_eq!(
            text(env.take_output(other)),
            "+OK\r\n",
            "{policy}: the reply to CONFIG SET must not be held"
        );
        env.server.config.debug.aof_flush_sleep_us = 0;
        env.drain_background();
        assert_eq!(text(env.take_output(client)), "+OK\r\n+OK\r\n", "{policy}");
        assert_eq!(text(env.take_output(other)), "+OK\r\n$1\r\n3\r\n", "{policy}");
        assert!(!env.server.repl_stream.is_holding_replies());
        assert_eq!(env.after_power_cut(|| reloaded(&["a"])), [Some(b"3".to_vec())]);
        assert_eq!(reloaded(&["b"]), [Some(b"1".to_vec())]);
    }
}

#[test]
fn reply_is_held_while_earlier_batch_is_in_flight() {
    let mut env = TestEnv::new(&[("appendfsync", "always"), ("aof-checksum", "no")]);
    let client = env.client();
    env.send(client, &["SET a 1"]);
    env.drain_background();
    env.take_output(client);
    env.server.config.debug.aof_flush_sleep_us = 300_000;
    env.send(client, &["CONFIG SET aof-checksum yes", "BGREWRITEAOF"]);
    while !env.server.persistence.aof.rewrite.has_child() {
        env.server.begin_iteration();
        env.server.on_background_jobs_done();
    }
    env.take_output(client);
    // The rewrite has switched to a new incr file, and the final checksum of the old file is still being
    // written. No earlier reply is waiting for that write, but the reply to the next `SET` must wait.
    env.send(client, &["CONFIG SET appendfsync no", "SET a 2"]);
    assert_eq!(text(env.take_output(client)), "+OK\r\n");
    env.drain_background();
    assert_eq!(text(env.take_output(client)), "+OK\r\n");
    assert!(!env.server.repl_stream.is_holding_replies());
    assert_eq!(reloaded(&["a"]), [Some(b"2".to_vec())], "the write must survive a crash");
}

#[test]
fn switch_to_always_writes_already_acknowledged_commands() {
    let mut env = TestEnv::new(&[("appendfsync", "no")]);
    let (client, other) = (env.client(), env.client());
    env.server.config.debug.aof_flush_sleep_us = 2_000_000;
    // Run all three commands in one iteration, so that the first reply is still unsent when the policy
    // changes.
    for (index, line) in [(client, "SET a 1"), (other, "CONFIG SET appendfsync always"), (other, "SET a 2")] {
        env.server.feed(index, format!("{line}\r\n").as_bytes());
        env.server.process_input(index);
    }
    env.server.before_sleep();
    assert_eq!(text(env.take_output(client)), "+OK\r\n");
    assert_eq!(text(env.take_output(other)), "+OK\r\n");
    assert_eq!(reloaded(&["a"]), [Some(b"1".to_vec())], "the write must survive a crash");
}

#[test]
fn keyspace_events_and_messages_wait_for_preceding_writes() {
    let mut env = TestEnv::new(&[("appendfsync", "always"), ("notify-keyspace-events", "KEA")]);
    let (writer, subscriber) = (env.client(), env.client());
    env.send(subscriber, &["SUBSCRIBE news __keyevent@0__:set"]);
    env.send(writer, &["SET k 1"]);
    env.drain_background();
    env.take_output(writer);
    assert!(text(env.take_output(subscriber)).ends_with("\r\nk\r\n"));
    env.server.config.debug.aof_flush_sleep_us = 200_000;
    env.send(writer, &["SET k 2"]);
    assert_eq!(text(env.take_output(subscriber)), "");
    env.send(writer, &["MULTI", "SET l 1", "PUBLISH news written", "EXEC"]);
    assert_eq!(text(env.take_output(subscriber)), "");
    env.drain_background();
    let received = text(env.take_output(subscriber));
    let received: Vec<&str> = received.lines().skip(6).step_by(7).collect();
    assert_eq!(received, ["k", "l", "written"]);
    // A message is not held if no write is pending.
    env.send(writer, &["PUBLISH news at-once"]);
    assert!(text(env.take_output(subscriber)).ends_with("\r\nat-once\r\n"));
}

#[test]
fn loading_does_not_emit_new_key_events() {
    let mut env = TestEnv::new(&[("notify-keyspace-events", "En"), ("enable-debug-command", "yes")]);
    let (client, subscriber) = (env.client(), env.client());
    env.send(subscriber, &["PSUBSCRIBE *"]);
    env.take_output(subscriber);
    env.send(client, &["SET k 1", "DEBUG RELOAD"]);
    assert_eq!(text(env.take_output(client)), "+OK\r\n+OK\r\n");
    assert_eq!(text(env.take_output(subscriber)).matches("new\r\n$1\r\nk\r\n").count(), 1);
    // In contrast to loading, a command that inserts a complete value does trigger the `new` event.
    env.send(client, &["COPY k l"]);
    assert!(text(env.take_output(subscriber)).ends_with("new\r\n$1\r\nl\r\n"));
}

#[test]
fn publish_does_not_wait_for_other_clients_writes() {
    let mut env = TestEnv::new(&[("appendfsync", "always")]);
    let [writer, subscriber, publisher] = [(); 3].map(|()| env.client());
    env.send(subscriber, &["SUBSCRIBE news"]);
    env.drain_background();
    env.take_output(subscriber);
    // With a backlog, `PUBLISH` is propagated and has an offset after the pending write.
    env.server.repl_stream.set_backlog_size(1 << 20);
    env.server.config.debug.aof_flush_sleep_us = 200_000;
    env.send(writer, &["SET k 1"]);
    for _ in 0..3 {
        env.send(publisher, &["PUBLISH news at-once"]);
        assert!(text(env.take_output(subscriber)).ends_with("\r\nat-once\r\n"));
        assert_eq!(text(env.take_output(publisher)), ":1\r\n");
    }
    let both = env.client();
    env.send(both, &["HELLO 3", "SUBSCRIBE own", "PUBLISH own message", "PING"]);
    assert!(text(env.take_output(both)).ends_with("\r\nmessage\r\n+PONG\r\n"));
    env.server.publish_from_node(aikv_clients::pubsub::SubscriptionKind::Channel, b"news", b"from afar");
    assert!(text(env.take_output(subscriber)).ends_with("\r\nfrom afar\r\n"));
    env.send(publisher, &["SET mine 1", "PUBLISH news later"]);
    assert_eq!(text(env.take_output(subscriber)), "", "a message must wait for its publisher's writes");
    env.drain_background();
    assert!(text(env.take_output(subscriber)).ends_with("\r\nlater\r\n"));
}

#[test]
fn full_disk_rejects_writes_until_retry_succeeds() {
    for policy in ["always", "everysec", "no"] {
        let mut env = TestEnv::new(&[("appendfsync", policy)]);
        let (writer, reader) = (env.client(), env.client());
        env.send(writer, &["SET k 1"]);
        env.drain_background();
        env.take_output(writer);
        inject_fault(FileOperation::Write, libc::ENOSPC);
        env.send(writer, &["SET k 2"]);
        env.drain_background();
        assert!(matches!(env.server.persistence.aof.failure(), Some(AofFailure::Write(_))), "{policy}");
        let disconnected = env.server.clients.get(writer).is_none_or(|c| c.close.is_some());
        assert!(disconnected, "{policy}: the writer must be disconnected");
        env.send(reader, &["SET k 3", "GET k"]);
        let replies = text(env.take_output(reader));
        assert!(replies.starts_with("-MISCONF Errors writing to the AOF file: No space"), "{replies}");
        assert_eq!(replies.ends_with("$1\r\n2\r\n"), policy != "always", "{policy}: {replies}");
        env.advance_time(1100);
        assert!(env.server.persistence.aof.failure().is_some(), "the disk is still full");
        DiskFault::inject(None);
        env.advance_time(1100);
        assert!(env.server.persistence.aof.failure().is_none(), "{policy}");
        assert_eq!(text(env.take_output(reader)) == "$1\r\n2\r\n", policy == "always");
        env.send(reader, &["SET k 4"]);
        env.drain_background();
        assert_eq!(text(env.take_output(reader)), "+OK\r\n");
        assert_eq!(env.after_crash(|| reloaded(&["k"])), [Some(b"4".to_vec())]);
    }
}

#[test]
fn aof_error_rejects_ping_and_writing_exec_but_not_read_only_exec() {
    let mut env = TestEnv::new(&[("appendfsync", "no")]);
    let [writer, failing, writing, reading] = [(); 4].map(|()| env.client());
    env.send(writing, &["MULTI", "PING", "SET k 1"]);
    env.send(reading, &["MULTI", "PING", "GET k"]);
    inject_fault(FileOperation::Write, libc::ENOSPC);
    env.send(writer, &["SET k 2"]);
    env.drain_background();
    const MISCONF: &str = "MISCONF Errors writing to the AOF file: No space left on device\r\n";
    env.send(failing, &["PING", "EVAL \"return redis.call('ping')\" 0", "MULTI", "PING", "EXEC"]);
    let aborted = "-EXECABORT Transaction discarded because of previous errors.\r\n";
    assert_eq!(text(env.take_output(failing)), format!("-{MISCONF}+PONG\r\n+OK\r\n-{MISCONF}{aborted}"));
    env.send(writing, &["EXEC"]);
    let aborted = format!("-EXECABORT Transaction discarded because of: {MISCONF}");
    assert_eq!(text(env.take_output(writing)), format!("+OK\r\n+QUEUED\r\n+QUEUED\r\n{aborted}"));
    env.send(reading, &["EXEC"]);
    assert_eq!(text(env.take_output(reading)), "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+PONG\r\n$1\r\n2\r\n");
    DiskFault::inject(None);
}

#[test]
fn failed_fsync_rejects_writes_until_rewrite() {
    for policy in ["always", "everysec"] {
        let mut env = TestEnv::new(&[("appendfsync", policy)]);
        let (writer, reader) = (env.client(), env.client());
        env.send(writer, &["SET k 1"]);
        env.advance_time(1100);
        env.take_output(writer);
        inject_fault(FileOperation::Sync, libc::EIO);
        env.send(writer, &["SET k 2"]);
        env.advance_time(1100);
        assert!(matches!(env.server.persistence.aof.failure(), Some(AofFailure::Broken(_))), "{policy}");
        let synced = |env: &TestEnv| {
            env.server.repl_stream.satisfied_offset(DurabilityPolicy::local(Durability::Fsynced))
        };
        let before = synced(&env);
        env.advance_time(1100);
        assert_eq!(synced(&env), before, "a later fsync must not advance the durable offset");
        env.send(reader, &["SET k 3", "GET k"]);
        let replies = text(env.take_output(reader));
        assert!(replies.starts_with("-MISCONF"), "{replies}");
        assert_eq!(replies.ends_with("$1\r\n2\r\n"), policy != "always", "{policy}: {replies}");
        DiskFault::inject(None);
        // Automatic rewrites have failed and are backing off. A manual rewrite starts immediately.
        env.send(reader, &["BGREWRITEAOF"]);
        env.wait_for_rewrite();
        assert!(env.server.persistence.aof.failure().is_none(), "{policy}");
        env.take_output(reader);
        env.send(reader, &["SET j 4"]);
        env.drain_background();
        assert_eq!(text(env.take_output(reader)), "+OK\r\n");
        env.advance_time(1100);
        assert_eq!(env.after_power_cut(|| reloaded(&["k", "j"])), [Some(b"2".to_vec()), Some(b"4".to_vec())]);
    }
}

#[test]
fn bgrewriteaof_on_full_disk_does_not_delay_recovery() {
    for policy in ["always", "everysec", "no"] {
        let mut env = TestEnv::new(&[("appendfsync", policy), ("rdbcompression", "no")]);
        let (writer, operator) = (env.client(), env.client());
        env.send(writer, &["SET k 1"]);
        env.advance_time(1100);
        // The disk has space for a manifest, but not for the next `SET` or for a new base file.
        DiskFault::inject(Some(DiskFault {
            operation: FileOperation::Write,
            errno: libc::ENOSPC,
            after_bytes: 500,
        }));
        let long = "v".repeat(1000);
        env.send(writer, &[&format!("SET k {long}")]);
        env.drain_background();
        for _ in 0..4 {
            env.send(operator, &["BGREWRITEAOF"]);
            while env.server.persistence.aof.rewrite.is_running() {
                env.advance_time(10);
            }
        }
        DiskFault::inject(None);
        env.advance_time(1100);
        env.take_output(operator);
        env.send(operator, &["SET j 3"]);
        env.drain_background();
        assert_eq!(text(env.take_output(operator)), "+OK\r\n", "{policy}");
        assert_eq!(
            env.after_crash(|| reloaded(&["k", "j"])),
            [Some(long.into_bytes()), Some(b"3".to_vec())],
            "{policy}"
        );
    }
}

#[test]
fn broken_aof_is_rewritten_soon_after_disk_recovers() {
    let mut env = TestEnv::new(&[("appendfsync", "always")]);
    let client = env.client();
    inject_fault(FileOperation::Sync, libc::EIO);
    env.send(client, &["SET k 1"]);
    for _ in 0..20 {
        env.advance_time(500);
    }
    assert!(env.server.persistence.aof.rewrite.failures() >= 3);
    DiskFault::inject(None);
    env.advance_time(11_000);
    while env.server.persistence.aof.rewrite.is_running() {
        env.advance_time(10);
    }
    let other = env.client();
    env.send(other, &["SET j 2"]);
    env.drain_background();
    assert_eq!(text(env.take_output(other)), "+OK\r\n");
}

#[test]
fn rewrite_keeps_concurrent_writes() {
    for preamble in ["yes", "no"] {
        let slow = ("rdb-key-save-delay", "20000");
        let mut env = TestEnv::new(&[("appendfsync", "always"), ("aof-use-rdb-preamble", preamble), slow]);
        let client = env.client();
        env.send(client, &["SET a 1", "SET b 1 PX 100000", "BGREWRITEAOF"]);
        env.drain_background();
        assert!(env.server.persistence.aof.rewrite.is_running());
        env.send(client, &["SET a 2", "SET c 3"]);
        env.wait_for_rewrite();
        let manifest = std::fs::read_to_string("appendonlydir/appendonly.aof.manifest").unwrap();
        let extension = if preamble == "yes" { "rdb" } else { "aof" };
        let expected = format!(
            "file appendonly.aof.2.base.{extension} seq 2 type b\n\
             file appendonly.aof.2.incr.aof seq 2 type i\n"
        );
        assert_eq!(manifest, expected);
        assert!(!Path::new("appendonlydir/appendonly.aof.1.incr.aof").exists());
        assert_eq!(
            env.after_crash(|| reloaded(&["a", "b", "c"])),
            [Some(b"2".to_vec()), Some(b"1".to_vec()), Some(b"3".to_vec())]
        );
    }
}

#[test]
fn failed_rewrite_leaves_valid_aof() {
    for operation in [FileOperation::Create, FileOperation::Rename, FileOperation::Sync] {
        let mut env = TestEnv::new(&[("appendfsync", "no")]);
        let client = env.client();
        env.send(client, &["SET a 1"]);
        inject_fault(operation, libc::EROFS);
        env.send(client, &["BGREWRITEAOF"]);
        env.wait_for_rewrite();
        assert!(!env.server.persistence.aof.rewrite.last_ok, "{operation:?}");
        DiskFault::inject(None);
        env.send(client, &["SET b 2"]);
        env.drain_background();
        assert_eq!(reloaded(&["a", "b"]), [Some(b"1".to_vec()), Some(b"2".to_vec())], "{operation:?}");
        env.send(client, &["BGREWRITEAOF"]);
        env.wait_for_rewrite();
        assert!(env.server.persistence.aof.rewrite.last_ok);
        assert_eq!(reloaded(&["a", "b"]), [Some(b"1".to_vec()), Some(b"2".to_vec())]);
    }
}

#[test]
fn enabling_aof_saves_dataset_and_disabling_keeps_files() {
    let mut env = TestEnv::new(&[("appendonly", "no")]);
    let client = env.client();
    env.send(client, &["SET a 1", "CONFIG SET appendonly yes", "SET b 2"]);
    assert_eq!(env.server.persistence.aof.state(), AofState::WaitRewrite);
    env.wait_for_rewrite();
    assert_eq!(env.server.persistence.aof.state(), AofState::On);
    env.send(client, &["SET c 3", "CONFIG SET appendonly no", "SET d 4"]);
    assert_eq!(env.server.persistence.aof.state(), AofState::Off);
    let some = |text: &str| Some(text.as_bytes().to_vec());
    assert_eq!(
        env.after_power_cut(|| reloaded(&["a", "b", "c", "d"])),
        [some("1"), some("2"), some("3"), None]
    );
}

#[test]
fn failed_aof_restart_after_resync_rejects_writes_until_retry() {
    // Either the temporary incr file cannot be created, or the finished base cannot be renamed.
    for operation in [FileOperation::Create, FileOperation::Rename] {
        let mut env = TestEnv::new(&[("appendfsync", "always")]);
        let client = env.client();
        env.send(client, &["SET a 1"]);
        env.drain_background();
        env.take_output(client);
        env.server.with_persistence(Persistence::stop_for_full_resync);
        inject_fault(operation, libc::ENOSPC);
        env.server.restart_aof_if_stopped();
        for _ in 0..50 {
            env.advance_time(10_000);
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        assert_ne!(env.server.persistence.aof.state(), AofState::On, "{operation:?}");
        env.send(client, &["SET a 2", "GET a"]);
        let replies = text(env.take_output(client));
        assert!(replies.starts_with("-MISCONF") && replies.ends_with("$1\r\n1\r\n"), "{replies}");
        let primary = PrimaryAddress { host: "primary".to_owned(), port: 1 };
        let replica = Config { replicaof: Some(primary), ..env.server.config.clone() };
        assert!(
            !env.server.persistence.should_reject_writes(&replica),
            "a replica must accept its primary's writes"
        );
        DiskFault::inject(None);
        env.advance_time(10_000);
        env.wait_for_rewrite();
        assert_eq!(env.server.persistence.aof.state(), AofState::On, "{operation:?}");
        env.send(client, &["SET a 2"]);
        env.drain_background();
        assert_eq!(text(env.take_output(client)), "+OK\r\n");
        assert_eq!(env.after_power_cut(|| reloaded(&["a"])), [Some(b"2".to_vec())]);
    }
}

#[test]
fn missing_aof_is_created_from_rdb() {
    let mut env = TestEnv::new(&[("appendonly", "no")]);
    let client = env.client();
    env.send(client, &["SET a 1", "SAVE"]);
    assert_eq!(reloaded(&["a"]), [Some(b"1".to_vec())]);
    std::fs::remove_file("dump.rdb").unwrap();
    assert_eq!(reloaded(&["a"]), [Some(b"1".to_vec())], "the key must be in the AOF");
}

#[test]
fn truncated_transaction_is_removed_entirely() {
    let mut env = TestEnv::new(&[("appendfsync", "no")]);
    let client = env.client();
    env.send(client, &["SET a 1", "MULTI", "SET a 2", "SET b 2", "EXEC"]);
    let path = "appendonlydir/appendonly.aof.1.incr.aof";
    let original = std::fs::read(path).unwrap();
    let multi_offset = original.windows(5).position(|w| w == b"MULTI").unwrap() - 8;
    for length in multi_offset + 1..original.len() {
        std::fs::write(path, &original[..length]).unwrap();
        assert_eq!(reloaded(&["a", "b"]), [Some(b"1".to_vec()), None], "cut at {length}");
        assert_eq!(std::fs::metadata(path).unwrap().len(), multi_offset as u64);
    }
}

#[test]
fn restart_restores_offset_under_previous_replid() {
    for preamble in ["yes", "no"] {
        let mut env = TestEnv::new(&[("aof-use-rdb-preamble", preamble)]);
        let client = env.client();
        let position = |server: &TestServer| {
            Some((server.repl_stream.repl_ids().replid.clone(), server.repl_stream.end_offset()))
        };
        let restarted = || {
            let options = [("appendonly", "yes"), ("save", ""), ("aof-use-rdb-preamble", preamble)];
            let server = start(&options, Background::inline());
            // The ID must change, because the replicas may have received writes that never reached the AOF of
            // the old process.
            let history = server.repl_stream.repl_ids();
            assert_ne!(Some(&history.replid), history.previous.as_ref().map(|(id, _)| id), "{preamble}");
            assert_eq!(
                history.previous.as_ref().map(|(_, end)| *end),
                Some(server.repl_stream.end_offset()),
                "{preamble}"
            );
            history.previous.clone()
        };
        env.send(client, &["SET a 1", "MULTI", "SET b 1", "SET c 1", "EXEC", "SELECT 2", "SET d 1"]);
        assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
        assert_eq!(restarted(), position(&env.server), "{preamble}");
        env.send(client, &["BGREWRITEAOF"]);
        env.wait_for_rewrite();
        assert_eq!(restarted(), position(&env.server), "{preamble}");
        env.send(client, &["SET d 2"]);
        assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
        let reached = position(&env.server);
        assert_eq!((restarted(), restarted()), (reached.clone(), reached), "{preamble}");
    }
}

#[test]
fn debug_loadaof_does_not_append_to_aof() {
    let mut env = TestEnv::new(&[("enable-debug-command", "yes")]);
    let client = env.client();
    env.send(client, &["FLUSHALL", "MULTI", "SET a 1", "SET b 2", "EXEC", "SET c 3"]);
    let appended = env.server.repl_stream.end_offset();
    let digest = load().unwrap();
    env.send(client, &["DEBUG LOADAOF"]);
    env.drain_background();
    assert!(!env.server.is_loading());
    assert_eq!(env.server.repl_stream.end_offset(), appended);
    assert_eq!(load().unwrap(), digest);
    env.send(client, &["SET d 4"]);
    env.drain_background();
    assert_eq!(reloaded(&["a", "d"]), [Some(b"1".to_vec()), Some(b"4".to_vec())]);
}

#[test]
fn waitaof_replies_after_fsync() {
    let mut env = TestEnv::new(&[("appendfsync", "everysec")]);
    let client = env.client();
    env.send(client, &["SET a 1", "WAITAOF 1 0 0"]);
    assert_eq!(text(env.take_output(client)), "+OK\r\n");
    env.drain_background();
    assert_eq!(text(env.take_output(client)), "*2\r\n:1\r\n:0\r\n");
    env.send(client, &["WAITAOF 0 1 50"]);
    env.advance_time(60);
    assert_eq!(text(env.take_output(client)), "*2\r\n:1\r\n:0\r\n", "there are no replicas");
    env.send(client, &["SET b 1", "EVAL \"return redis.call('waitaof', 0, 0, 0)[1]\" 0"]);
    assert_eq!(
        text(env.take_output(client)),
        "+OK\r\n:0\r\n",
        "WAITAOF in a script must cover the caller's writes"
    );
    env.send(client, &["WAITAOF 2 0 0", "WAITAOF 1 0 -1", "CONFIG SET appendonly no", "WAITAOF 1 0 0"]);
    assert_eq!(
        text(env.take_output(client)),
        "-ERR value is out of range, must be between 0 and 1\r\n-ERR timeout is negative\r\n+OK\r\n\
         -ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.\r\n"
    );
}

/// Loads the files into a new server. Returns a digest of its data, or the startup error.
fn load() -> Result<Vec<u8>, String> {
    let mut server = start(&[("appendonly", "yes"), ("save", "")], Background::inline());
    for op in server.env.take_net_requests() {
        if let crate::environment::NetOp::Fail(failure) = op {
            return Err(failure);
        }
    }
    server.keyspace.begin(START_MS);
    let mut digest = vec![0; 20];
    for entry in server.keyspace.entries(0) {
        let value = aikv_db::value::digest::value_digest(&entry);
        let one = aikv_sys::util::digest::sha1(&[entry.key(), &value].concat());
        for (a, b) in digest.iter_mut().zip(one) {
            *a ^= b;
        }
    }
    Ok(digest)
}

/// Writes a small AOF with several data types and a final checksum. Returns the path of the incr file.
fn write_small_aof(env: &mut TestEnv) -> &'static str {
    let client = env.client();
    let requests = ["SET s 1", "RPUSH l a b c", "MULTI", "SADD m 1 2", "HSET h f v", "EXEC", "ZADD z 1 a"];
    env.send(client, &requests);
    assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
    "appendonlydir/appendonly.aof.1.incr.aof"
}

#[test]
fn bit_flip_in_aof_is_detected_or_harmless() {
    let mut env = TestEnv::new(&[]);
    let path = write_small_aof(&mut env);
    let original = std::fs::read(path).unwrap();
    let digest = load().unwrap();
    for at in 0..original.len() {
        let mut corrupt = original.clone();
        corrupt[at] ^= 1 << (at % 8);
        std::fs::write(path, &corrupt).unwrap();
        match load() {
            Ok(found) if found == digest => {}
            // Corruption can be mistaken for truncation only at the very end of the file. The server then
            // logs a truncation.
            Ok(_) => {
                let kept = std::fs::metadata(path).unwrap().len() as usize;
                assert!(kept < corrupt.len() && at > original.len() - 90, "byte {at}: undetected corruption");
            }
            Err(failure) => {
                // A damaged command name or database number could also come from another server.
                let is_ambiguous = failure.contains("unknown command") || failure.contains("there are only");
                assert!(failure.starts_with("Corrupted data file") || is_ambiguous, "byte {at}: {failure}");
                assert!(failure.contains("1.incr.aof") && failure.contains("offset"), "{failure}");
            }
        }
    }
}

#[test]
fn check_aof_does_not_truncate_aof_in_use() {
    let mut env = TestEnv::new(&[("aof-timestamp-enabled", "yes")]);
    let path = write_small_aof(&mut env);
    let original = std::fs::read(path).unwrap();
    let check = |mode| {
        let (mut out, mut confirm) = (Vec::new(), || true);
        AofChecker::new(mode, &mut out, &mut confirm).run(Path::new("appendonlydir"))
    };
    assert_eq!(check(CheckMode::ReadOnly).unwrap(), CheckResult::Valid);
    for mode in [CheckMode::Fix, CheckMode::TruncateTo(0)] {
        let error = check(mode).unwrap_err().to_string();
        assert_eq!(
            error,
            "appendonlydir/appendonly.aof.manifest is in use by a running server: stop it first"
        );
    }
    assert_eq!(std::fs::read(path).unwrap(), original);
    drop(env.server);
    assert_eq!(check(CheckMode::Fix).unwrap(), CheckResult::Valid);
}

#[test]
fn aof_truncated_at_any_offset_is_repaired() {
    let mut env = TestEnv::new(&[]);
    let path = write_small_aof(&mut env);
    let original = std::fs::read(path).unwrap();
    for length in 0..original.len() {
        std::fs::write(path, &original[..length]).unwrap();
        let first = load().unwrap_or_else(|failure| panic!("cut at {length}: {failure}"));
        assert!(std::fs::metadata(path).unwrap().len() <= length as u64);
        assert_eq!(load().unwrap(), first, "a repaired AOF must load identically again");
    }
}

#[test]
fn random_aof_corruption_does_not_panic() {
    let mut env = TestEnv::new(&[]);
    let path = write_small_aof(&mut env);
    let original = std::fs::read(path).unwrap();
    let seed = 5;
    println!("seed {seed}");
    let mut rng = aikv_sys::util::rng::Rng::from_seed(seed);
    for _ in 0..aikv_sys::util::rng::test_size(100, 300) {
        let mut corrupt = original.clone();
        for _ in 0..1 + rng.below(3) {
            let at = rng.below(corrupt.len() as u64) as usize;
            match rng.below(4) {
                0 => corrupt[at] = rng.next_u64() as u8,
                1 => corrupt.truncate(at.max(1)),
                2 => drop(corrupt.splice(at..at, *b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\n$1\r\n1\r\n")),
                _ => drop(corrupt.drain(at..(at + 9).min(corrupt.len()))),
            }
            if corrupt.is_empty() {
                corrupt = original.clone();
            }
        }
        std::fs::write(path, &corrupt).unwrap();
        if let Err(failure) = load() {
            assert!(failure.contains("1.incr.aof"), "{failure}");
        }
    }
}

#[test]
fn debug_loadaof_reloads_functions_from_base() {
    let mut env = TestEnv::new(&[]);
    let client = env.client();
    let library =
        "FUNCTION LOAD \"#!lua name=lib\\nredis.register_function('one', function() return 1 end)\"";
    env.send(client, &[library, "SET k 1", "BGREWRITEAOF"]);
    env.wait_for_rewrite();
    env.take_output(client);
    env.send(client, &["DEBUG LOADAOF"]);
    for _ in 0..1000 {
        env.server.begin_iteration();
        env.server.before_sleep();
    }
    assert_eq!(env.server.env.take_net_requests(), []);
    assert_eq!(query(&mut env.server, "FCALL one 0"), ":1\r\n");
    assert_eq!(query(&mut env.server, "GET k"), "$1\r\n1\r\n");
}

#[test]
fn aof_load_does_not_republish_messages() {
    let mut env = TestEnv::new(&[]);
    // Let `repl-timeout` pass. Until then, `PUBLISH` is propagated, because replicas might still reconnect.
    env.advance_time(61_000);
    query(&mut env.server, "SET a 1");
    query(&mut env.server, "PUBLISH news old");
    assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
    let aof = &env.server.persistence.aof;
    let path = aof.files().dir().file(&aof.files().manifest().incrs.last().unwrap().name);
    let mut written = std::fs::read(&path).unwrap();
    assert!(!text(written.clone()).contains("PUBLISH"), "PUBLISH must not be propagated without replicas");
    // Append the message by hand, as a server with replicas would have done.
    let unit = "*1\r\n$5\r\nMULTI\r\n*3\r\n$7\r\nPUBLISH\r\n$4\r\nnews\r\n$3\r\nold\r\n*1\r\n$4\r\nEXEC\r\n";
    written.extend_from_slice(unit.as_bytes());
    std::fs::write(&path, written).unwrap();
    let mut server = create_at(&[("appendonly", "yes"), ("save", "")], Background::inline(), START_MS);
    let subscriber = server.connect();
    server.feed(subscriber, b"SUBSCRIBE news\r\n");
    server.process_input(subscriber);
    let confirmed = server.clients.get(subscriber).unwrap().reply.pending_bytes();
    assert!(confirmed > 0 && server.is_loading());
    for _ in 0..1000 {
        server.begin_iteration();
        server.before_sleep();
    }
    assert!(!server.is_loading());
    assert_eq!(server.clients.get(subscriber).unwrap().reply.pending_bytes(), confirmed);
}

#[test]
fn failed_write_retry_does_not_disconnect_readers() {
    let mut env = TestEnv::new(&[("appendfsync", "no")]);
    let (writer, reader) = (env.client(), env.client());
    query(&mut env.server, "DEBUG SET-ACTIVE-EXPIRE 0");
    env.send(writer, &["SET e 1 PX 10"]);
    inject_fault(FileOperation::Write, libc::ENOSPC);
    env.send(writer, &["SET k 1"]);
    env.server.advance_ms(1_100);
    // The read expires the key, which adds a `DEL` to the AOF buffer.
    env.server.feed(reader, b"GET e\r\n");
    env.server.begin_iteration();
    env.server.process_input(reader);
    env.server.run_cron();
    env.server.before_sleep();
    assert!(env.server.persistence.aof.failure().is_some());
    assert_eq!(text(env.take_output(reader)), "$-1\r\n");
    DiskFault::inject(None);
}

#[test]
fn slow_disk_applies_backpressure_without_eviction() {
    let mut env = TestEnv::new(&[("appendfsync", "always")]);
    let client = env.client();
    env.server.config.debug.aof_flush_sleep_us = 200_000;
    let set = "EVAL \"redis.call('set', 'k', string.rep('x', 40000000))\" 0";
    env.send(client, &["SET a 1"]);
    env.send(client, &[set]);
    assert!(env.server.persistence.aof.buffered_bytes() > 40_000_000);
    assert!(
        aikv_sys::alloc::ledger::total_bytes() > 40_000_000,
        "the AOF buffer must not count toward maxmemory"
    );
    env.send(client, &[set]);
    assert_eq!(env.server.persistence.aof.buffered_bytes(), 0, "the entire buffer must have been submitted");
    env.drain_background();
}
