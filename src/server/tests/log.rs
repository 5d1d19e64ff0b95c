//! The log of a whole server without sockets: what is on disk after which step, what waits for it, and what
//! a disk that fails does to it. Faults are the process's, so these tests run one after the other.

use crate::aof::check::{Check, Mode, Verdict};
use crate::config::{Config, Primary};
use crate::effects::{Kept, Promise};
use crate::persist::{Failure, Persist, State};
use crate::server::Server;
use crate::session::client::{Close, Peer};
use crate::sys::background::Background;
use crate::sys::clock::Clock;
use crate::sys::file::{Fault, Operation, exclusive};
use std::path::Path;
use std::sync::MutexGuard;

pub(super) const START_MS: i64 = 1_767_225_600_000;

/// A server in a folder of its own, with clients.
pub(super) struct World {
    pub(super) server: Server,
    _folder: tempfile::TempDir,
    _alone: MutexGuard<'static, ()>,
}

/// Enters a new folder: the log is in the working directory.
fn enter() -> (tempfile::TempDir, MutexGuard<'static, ()>) {
    let alone = exclusive();
    Fault::inject(None);
    // The first one takes a while: a child forked while another test makes it would wait for ever.
    let _measured = Clock::real();
    let folder = tempfile::tempdir().unwrap();
    std::env::set_current_dir(folder.path()).unwrap();
    crate::collections::hash::seed_hashes(7);
    (folder, alone)
}

fn start(options: &[(&str, &str)], background: Background) -> Server {
    start_at(options, background, START_MS)
}

/// Starts a server at a time; what is on disk is still to be loaded.
pub(super) fn begin_at(options: &[(&str, &str)], background: Background, now_ms: i64) -> Server {
    let mut config = Config::default();
    let pairs: Vec<(&[u8], &[u8])> = options.iter().map(|(n, v)| (n.as_bytes(), v.as_bytes())).collect();
    config.set(&pairs).unwrap();
    let mut server = Server::new(config, Clock::fake(now_ms), 7, background).unwrap();
    server.start_with_data(|| {});
    server
}

/// Starts a server at a time, with what is on disk.
pub(super) fn start_at(options: &[(&str, &str)], background: Background, now_ms: i64) -> Server {
    let mut server = begin_at(options, background, now_ms);
    for _ in 0..1000 {
        server.begin_turn();
        server.before_sleep();
    }
    server
}

impl World {
    pub(super) fn new(options: &[(&str, &str)]) -> World {
        let (folder, alone) = enter();
        let mut all = vec![("appendonly", "yes"), ("save", "")];
        all.extend_from_slice(options);
        let server = start(&all, Background::start().unwrap());
        World { server, _folder: folder, _alone: alone }
    }

    pub(super) fn client(&mut self) -> usize {
        self.server.accept(Peer { is_local: true, ..Peer::default() }).unwrap()
    }

    /// Sends inline requests and runs a turn.
    pub(super) fn send(&mut self, slot: usize, requests: &[&str]) {
        for request in requests {
            let input = &mut self.server.clients.get_mut(slot).unwrap().input;
            input.feed(format!("{request}\r\n").as_bytes());
            self.server.begin_turn();
            self.server.run(slot);
        }
        self.server.before_sleep();
    }

    /// What may be sent to a client now.
    pub(super) fn open(&mut self, slot: usize) -> Vec<u8> {
        let open = self.server.effects.open();
        let client = self.server.clients.get_mut(slot);
        let Some(client) = client.filter(|client| client.close != Some(Close::Now)) else {
            return Vec::new();
        };
        let open = client.open_bytes(open).min(client.reply.pending_bytes());
        let mut slices = Vec::new();
        client.reply.slices(1000, open, &mut slices);
        let bytes: Vec<u8> = slices.iter().flat_map(|slice| slice.to_vec()).collect();
        client.reply.advance(open);
        client.bytes_out += open as u64;
        bytes
    }

    /// Lets the thread finish its work and the server hear of it.
    pub(super) fn settle(&mut self) {
        for _ in 0..5 {
            self.server.keyspace.background().wait_idle();
            self.server.background_woke();
            self.server.begin_turn();
            self.server.before_sleep();
        }
    }

    pub(super) fn wait(&mut self, ms: u64) {
        self.server.time.clock.advance(ms * 1_000_000);
        self.server.begin_turn();
        self.server.run_cron();
        self.settle();
    }

    /// Waits for the child that rewrites.
    pub(super) fn rewrite(&mut self) {
        for _ in 0..1000 {
            self.wait(100);
            if !self.server.persist.log.rewrite.is_running() && !self.server.persist.log.rewrite.scheduled {
                return;
            }
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        panic!("the rewrite does not end");
    }
}

#[test]
fn what_was_long_enough_when_it_was_written_is_so_when_it_is_read() {
    let mut world = World::new(&[("proto-max-bulk-len", "2mb")]);
    let client = world.client();
    world.send(client, &["SETRANGE a 1500000 x", "SETBIT b 12000000 1", "BITFIELD c SET u8 12000000 9"]);
    assert!(world.server.disk(Persist::flush_log_and_wait));
    let options = [("appendonly", "yes"), ("save", ""), ("proto-max-bulk-len", "1mb")];
    let mut again = start(&options, Background::inline());
    for (key, length) in [("a", 1_500_001), ("b", 1_500_001), ("c", 1_500_001)] {
        assert_eq!(ask(&mut again, &format!("STRLEN {key}")), format!(":{length}\r\n"));
    }
    assert_eq!(
        ask(&mut again, "SETRANGE a 1500000 x"),
        "-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n"
    );
}

#[test]
fn nobody_is_answered_after_the_last_snapshot() {
    let mut world = World::new(&[]);
    assert_eq!(ask(&mut world.server, "SET k 1"), "+OK\r\n");
    ask(&mut world.server, "SHUTDOWN");
    // Others were read in the same turn of the loop.
    assert_eq!(ask(&mut world.server, "SET k 2"), "");
}

/// Sends one inline request from a new client, and gives the reply.
pub(super) fn ask(server: &mut Server, request: &str) -> String {
    let slot = server.accept(Peer { is_local: true, ..Peer::default() }).unwrap();
    let client = server.clients.get_mut(slot).unwrap();
    client.input.feed(format!("{request}\r\n").as_bytes());
    server.begin_turn();
    server.run(slot);
    let client = server.clients.get_mut(slot).unwrap();
    let (pending, mut slices) = (client.reply.pending_bytes(), Vec::new());
    client.reply.slices(1000, pending, &mut slices);
    let bytes: Vec<u8> = slices.iter().flat_map(|slice| slice.to_vec()).collect();
    client.reply.advance(pending);
    text(bytes)
}

/// The values of keys in a new server that loads what is on disk.
fn reloaded(keys: &[&str]) -> Vec<Option<Vec<u8>>> {
    let mut server = start(&[("appendonly", "yes"), ("save", "")], Background::inline());
    let ops = server.host.asked();
    assert!(ops.is_empty(), "{ops:?}");
    server.keyspace.begin(START_MS);
    let value = |key: &&str| {
        let entry = server.keyspace.peek(0, crate::keyspace::Key::new(key.as_bytes()))?;
        Some(crate::value::string::bytes(&entry, &mut Default::default()).to_vec())
    };
    keys.iter().map(value).collect()
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).unwrap()
}

fn fail(operation: Operation, errno: i32) {
    Fault::inject(Some(Fault { operation, errno, after: 0 }));
}

#[test]
fn replies_wait_for_the_disk_and_reads_only_for_their_keys() {
    let mut world = World::new(&[("appendfsync", "always")]);
    let (writer, reader) = (world.client(), world.client());
    world.send(writer, &["SET k 1"]);
    world.settle();
    assert_eq!(text(world.open(writer)), "+OK\r\n");
    // The thread is busy: nothing becomes durable.
    world.server.config.debug.aof_flush_sleep_us = 200_000;
    world.send(writer, &["PING", "SET k 2", "GET other"]);
    assert_eq!(text(world.open(writer)), "+PONG\r\n", "what came before may leave");
    world.send(reader, &["GET other", "GET k", "PING"]);
    assert_eq!(text(world.open(reader)), "$-1\r\n", "the value of k is not durable, other is untouched");
    let other = world.client();
    world.send(other, &["DBSIZE"]);
    assert_eq!(text(world.open(other)), "");
    world.settle();
    assert_eq!(text(world.open(writer)), "+OK\r\n$-1\r\n");
    assert_eq!(text(world.open(reader)), "$1\r\n2\r\n+PONG\r\n");
    assert_eq!(text(world.open(other)), ":1\r\n");
    assert_eq!(reloaded(&["k"]), [Some(b"2".to_vec())]);
}

#[test]
fn what_is_done_to_consumer_groups_is_not_shown_before_it_is_durable() {
    let mut world = World::new(&[("appendfsync", "always")]);
    let (writer, reader, watcher) = (world.client(), world.client(), world.client());
    world.send(writer, &["XADD s 1 a b", "XADD s 2 a b", "XGROUP CREATE s first 0"]);
    world.send(watcher, &["WATCH s"]);
    world.settle();
    world.server.config.debug.aof_flush_sleep_us = 20_000;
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
        world.send(writer, &[change]);
        world.send(reader, &["XINFO GROUPS s"]);
        assert_eq!(text(world.open(reader)), "", "{change}");
        world.settle();
        assert!(text(world.open(reader)).starts_with("*2\r\n"), "{change}");
    }
    world.send(watcher, &["MULTI", "EXEC"]);
    assert_eq!(text(world.open(watcher)), "+OK\r\n+OK\r\n*0\r\n", "as in Redis, the key counts as unchanged");
}

#[test]
fn a_slow_disk_is_a_spike() {
    for (policy, event) in [("everysec", "aof-write"), ("always", "aof-fsync-always")] {
        let mut world = World::new(&[("appendfsync", policy), ("latency-monitor-threshold", "100")]);
        let client = world.client();
        world.server.config.debug.aof_flush_sleep_us = 200_000;
        world.send(client, &["SET a 1"]);
        if policy == "always" {
            // The thread's sleep is no time of this clock.
            world.server.time.clock.advance(200_000_000);
        }
        world.settle();
        let latest = ask(&mut world.server, "LATENCY LATEST");
        assert!(latest.contains(event) && latest.contains(":200\r\n"), "{latest}");
    }
}

#[test]
fn a_laxer_policy_frees_nothing_that_waits() {
    for policy in ["no", "everysec"] {
        let mut world = World::new(&[("appendfsync", "always")]);
        let (client, other) = (world.client(), world.client());
        world.send(client, &["SET a 1"]);
        world.settle();
        world.open(client);
        world.server.config.debug.aof_flush_sleep_us = 200_000;
        world.send(client, &["SET a 2"]);
        // The disk is busy with the first write: the second one is not even with the system.
        world.send(client, &["SET a 3"]);
        let set = format!("CONFIG SET appendfsync {policy}");
        world.send(other, &[&set, "SET b 1", "GET a"]);
        assert_eq!(text(world.open(client)), "", "{policy}");
        assert_eq!(text(world.open(other)), "+OK\r\n", "{policy}: what was changed itself waits for nothing");
        world.server.config.debug.aof_flush_sleep_us = 0;
        world.settle();
        assert_eq!(text(world.open(client)), "+OK\r\n+OK\r\n", "{policy}");
        assert_eq!(text(world.open(other)), "+OK\r\n$1\r\n3\r\n", "{policy}");
        assert!(!world.server.effects.is_holding());
        assert_eq!(reloaded(&["a", "b"]), [Some(b"3".to_vec()), Some(b"1".to_vec())]);
    }
}

#[test]
fn what_cannot_be_written_at_once_is_not_answered_at_once() {
    let mut world = World::new(&[("appendfsync", "always")]);
    let client = world.client();
    world.send(client, &["SET a 1"]);
    world.settle();
    world.open(client);
    world.server.config.debug.aof_flush_sleep_us = 300_000;
    world.send(client, &["BGREWRITEAOF"]);
    while !world.server.persist.log.rewrite.has_child() {
        world.server.begin_turn();
        world.server.background_woke();
    }
    world.open(client);
    // Nobody waits for the old file, but its last line is on its way.
    world.send(client, &["CONFIG SET appendfsync no", "SET a 2"]);
    assert_eq!(text(world.open(client)), "+OK\r\n");
    world.settle();
    assert_eq!(text(world.open(client)), "+OK\r\n");
    assert!(!world.server.effects.is_holding());
    assert_eq!(reloaded(&["a"]), [Some(b"2".to_vec())], "a killed server leaves this");
}

#[test]
fn a_stricter_policy_takes_nothing_back_that_was_answered() {
    let mut world = World::new(&[("appendfsync", "no")]);
    let (client, other) = (world.client(), world.client());
    world.server.config.debug.aof_flush_sleep_us = 2_000_000;
    // In one turn of the loop: the first answer leaves at its end.
    for (slot, line) in [(client, "SET a 1"), (other, "CONFIG SET appendfsync always"), (other, "SET a 2")] {
        world.server.clients.get_mut(slot).unwrap().input.feed(format!("{line}\r\n").as_bytes());
        world.server.run(slot);
    }
    world.server.before_sleep();
    assert_eq!(text(world.open(client)), "+OK\r\n");
    assert_eq!(text(world.open(other)), "+OK\r\n");
    assert_eq!(reloaded(&["a"]), [Some(b"1".to_vec())], "a killed server leaves this");
}

#[test]
fn events_and_messages_wait_for_the_writes_they_may_tell_of() {
    let mut world = World::new(&[("appendfsync", "always"), ("notify-keyspace-events", "KEA")]);
    let (writer, listener) = (world.client(), world.client());
    world.send(listener, &["SUBSCRIBE news __keyevent@0__:set"]);
    world.send(writer, &["SET k 1"]);
    world.settle();
    world.open(writer);
    assert!(text(world.open(listener)).ends_with("\r\nk\r\n"));
    world.server.config.debug.aof_flush_sleep_us = 200_000;
    world.send(writer, &["SET k 2"]);
    assert_eq!(text(world.open(listener)), "");
    world.send(writer, &["MULTI", "SET l 1", "PUBLISH news written", "EXEC"]);
    assert_eq!(text(world.open(listener)), "");
    world.settle();
    let told = text(world.open(listener));
    let told: Vec<&str> = told.lines().skip(6).step_by(7).collect();
    assert_eq!(told, ["k", "l", "written"]);
    // Where nothing waits for the disk, a message does not either.
    world.send(writer, &["PUBLISH news at-once"]);
    assert!(text(world.open(listener)).ends_with("\r\nat-once\r\n"));
}

#[test]
fn what_is_loaded_is_no_news() {
    let mut world = World::new(&[("notify-keyspace-events", "En"), ("enable-debug-command", "yes")]);
    let (client, listener) = (world.client(), world.client());
    world.send(listener, &["PSUBSCRIBE *"]);
    world.open(listener);
    world.send(client, &["SET k 1", "DEBUG RELOAD"]);
    assert_eq!(text(world.open(client)), "+OK\r\n+OK\r\n");
    assert_eq!(text(world.open(listener)).matches("new\r\n$1\r\nk\r\n").count(), 1);
    // What comes whole by a command is.
    world.send(client, &["COPY k l"]);
    assert!(text(world.open(listener)).ends_with("new\r\n$1\r\nl\r\n"));
}

#[test]
fn a_message_does_not_wait_for_the_writes_of_others() {
    let mut world = World::new(&[("appendfsync", "always")]);
    let [writer, listener, publisher] = [(); 3].map(|()| world.client());
    world.send(listener, &["SUBSCRIBE news"]);
    world.settle();
    world.open(listener);
    // Where there are replicas, messages have places in the stream behind the write.
    world.server.effects.keep_backlog(1 << 20);
    world.server.config.debug.aof_flush_sleep_us = 200_000;
    world.send(writer, &["SET k 1"]);
    for _ in 0..3 {
        world.send(publisher, &["PUBLISH news at-once"]);
        assert!(text(world.open(listener)).ends_with("\r\nat-once\r\n"));
        assert_eq!(text(world.open(publisher)), ":1\r\n");
    }
    let both = world.client();
    world.send(both, &["HELLO 3", "SUBSCRIBE own", "PUBLISH own message", "PING"]);
    assert!(text(world.open(both)).ends_with("\r\nmessage\r\n+PONG\r\n"));
    world.server.publish_of_node(crate::pubsub::Kind::Channel, b"news", b"from afar");
    assert!(text(world.open(listener)).ends_with("\r\nfrom afar\r\n"));
    world.send(publisher, &["SET mine 1", "PUBLISH news later"]);
    assert_eq!(text(world.open(listener)), "", "it may tell of what its sender wrote");
    world.settle();
    assert!(text(world.open(listener)).ends_with("\r\nlater\r\n"));
}

#[test]
fn a_full_disk_refuses_writes_until_there_is_room() {
    for policy in ["always", "everysec", "no"] {
        let mut world = World::new(&[("appendfsync", policy)]);
        let (writer, reader) = (world.client(), world.client());
        world.send(writer, &["SET k 1"]);
        world.settle();
        world.open(writer);
        fail(Operation::Write, libc::ENOSPC);
        world.send(writer, &["SET k 2"]);
        world.settle();
        assert!(matches!(world.server.persist.log.failure, Some(Failure::Write(_))), "{policy}");
        let gone = world.server.clients.get(writer).is_none_or(|c| c.close.is_some());
        assert!(gone, "{policy}: nobody hears of a write that is not in the log");
        world.send(reader, &["SET k 3", "GET k"]);
        let replies = text(world.open(reader));
        assert!(replies.starts_with("-MISCONF Errors writing to the AOF file: No space"), "{replies}");
        assert!(replies.ends_with("$1\r\n2\r\n"), "reads go on: {replies}");
        world.wait(1100);
        assert!(world.server.persist.log.failure.is_some(), "it is still full");
        Fault::inject(None);
        world.wait(1100);
        assert!(world.server.persist.log.failure.is_none(), "{policy}");
        world.send(reader, &["SET k 4"]);
        world.settle();
        assert_eq!(text(world.open(reader)), "+OK\r\n");
        assert_eq!(reloaded(&["k"]), [Some(b"4".to_vec())]);
    }
}

#[test]
fn a_failing_disk_shows_in_exec_and_ping_but_not_where_nothing_is_written() {
    let mut world = World::new(&[("appendfsync", "no")]);
    let [writer, failing, writing, reading] = [(); 4].map(|()| world.client());
    world.send(writing, &["MULTI", "PING", "SET k 1"]);
    world.send(reading, &["MULTI", "PING", "GET k"]);
    fail(Operation::Write, libc::ENOSPC);
    world.send(writer, &["SET k 2"]);
    world.settle();
    const MISCONF: &str = "MISCONF Errors writing to the AOF file: No space left on device\r\n";
    world.send(failing, &["PING", "EVAL \"return redis.call('ping')\" 0", "MULTI", "PING", "EXEC"]);
    let aborted = "-EXECABORT Transaction discarded because of previous errors.\r\n";
    assert_eq!(text(world.open(failing)), format!("-{MISCONF}+PONG\r\n+OK\r\n-{MISCONF}{aborted}"));
    world.send(writing, &["EXEC"]);
    let aborted = format!("-EXECABORT Transaction discarded because of: {MISCONF}");
    assert_eq!(text(world.open(writing)), format!("+OK\r\n+QUEUED\r\n+QUEUED\r\n{aborted}"));
    world.send(reading, &["EXEC"]);
    assert_eq!(text(world.open(reading)), "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+PONG\r\n$1\r\n2\r\n");
    Fault::inject(None);
}

#[test]
fn after_a_failed_sync_only_a_rewrite_lets_writes_in() {
    for policy in ["always", "everysec"] {
        let mut world = World::new(&[("appendfsync", policy)]);
        let (writer, reader) = (world.client(), world.client());
        world.send(writer, &["SET k 1"]);
        world.wait(1100);
        world.open(writer);
        fail(Operation::Sync, libc::EIO);
        world.send(writer, &["SET k 2"]);
        world.wait(1100);
        assert!(matches!(world.server.persist.log.failure, Some(Failure::Broken(_))), "{policy}");
        let synced = |world: &World| world.server.effects.reach(Promise::here(Kept::Synced));
        let before = synced(&world);
        world.wait(1100);
        assert_eq!(synced(&world), before, "a later sync proves nothing");
        world.send(reader, &["SET k 3", "GET k"]);
        let replies = text(world.open(reader));
        assert!(replies.starts_with("-MISCONF") && replies.ends_with("$1\r\n2\r\n"), "{replies}");
        Fault::inject(None);
        // Rewrites failed meanwhile, and are held back; an operator need not wait.
        world.send(reader, &["BGREWRITEAOF"]);
        world.rewrite();
        assert!(world.server.persist.log.failure.is_none(), "{policy}");
        world.open(reader);
        world.send(reader, &["SET j 4"]);
        world.settle();
        assert_eq!(text(world.open(reader)), "+OK\r\n");
        world.wait(1100);
        assert_eq!(reloaded(&["k", "j"]), [Some(b"2".to_vec()), Some(b"4".to_vec())]);
    }
}

#[test]
fn rewrites_on_a_full_disk_do_not_keep_writes_out_for_longer() {
    for policy in ["always", "everysec", "no"] {
        let mut world = World::new(&[("appendfsync", policy), ("rdbcompression", "no")]);
        let (writer, operator) = (world.client(), world.client());
        world.send(writer, &["SET k 1"]);
        world.wait(1100);
        // There is room for a manifest, but neither for the write nor for all data.
        Fault::inject(Some(Fault { operation: Operation::Write, errno: libc::ENOSPC, after: 500 }));
        let long = "v".repeat(1000);
        world.send(writer, &[&format!("SET k {long}")]);
        world.settle();
        for _ in 0..4 {
            world.send(operator, &["BGREWRITEAOF"]);
            while world.server.persist.log.rewrite.is_running() {
                world.wait(10);
            }
        }
        Fault::inject(None);
        world.wait(1100);
        world.open(operator);
        world.send(operator, &["SET j 3"]);
        world.settle();
        assert_eq!(text(world.open(operator)), "+OK\r\n", "{policy}");
        assert_eq!(reloaded(&["k", "j"]), [Some(long.into_bytes()), Some(b"3".to_vec())], "{policy}");
    }
}

#[test]
fn a_broken_log_is_written_anew_soon_after_the_disk_works_again() {
    let mut world = World::new(&[("appendfsync", "always")]);
    let client = world.client();
    fail(Operation::Sync, libc::EIO);
    world.send(client, &["SET k 1"]);
    for _ in 0..20 {
        world.wait(500);
    }
    assert!(world.server.persist.log.rewrite.failures() >= 3);
    Fault::inject(None);
    world.wait(11_000);
    while world.server.persist.log.rewrite.is_running() {
        world.wait(10);
    }
    let other = world.client();
    world.send(other, &["SET j 2"]);
    world.settle();
    assert_eq!(text(world.open(other)), "+OK\r\n");
}

#[test]
fn a_rewrite_keeps_what_was_written_meanwhile() {
    for preamble in ["yes", "no"] {
        let mut world = World::new(&[("aof-use-rdb-preamble", preamble), ("rdb-key-save-delay", "20000")]);
        let client = world.client();
        world.send(client, &["SET a 1", "SET b 1 PX 100000", "BGREWRITEAOF"]);
        world.settle();
        assert!(world.server.persist.log.rewrite.is_running());
        world.send(client, &["SET a 2", "SET c 3"]);
        world.rewrite();
        let manifest = std::fs::read_to_string("appendonlydir/appendonly.aof.manifest").unwrap();
        let form = if preamble == "yes" { "rdb" } else { "aof" };
        let wanted = format!(
            "file appendonly.aof.2.base.{form} seq 2 type b\nfile appendonly.aof.2.incr.aof seq 2 type i\n"
        );
        assert_eq!(manifest, wanted);
        assert!(!Path::new("appendonlydir/appendonly.aof.1.incr.aof").exists());
        assert_eq!(
            reloaded(&["a", "b", "c"]),
            [Some(b"2".to_vec()), Some(b"1".to_vec()), Some(b"3".to_vec())]
        );
    }
}

#[test]
fn failed_rewrites_leave_a_whole_log() {
    for operation in [Operation::Create, Operation::Rename, Operation::Sync] {
        let mut world = World::new(&[("appendfsync", "no")]);
        let client = world.client();
        world.send(client, &["SET a 1"]);
        fail(operation, libc::EROFS);
        world.send(client, &["BGREWRITEAOF"]);
        world.rewrite();
        assert!(!world.server.persist.log.rewrite.last_ok, "{operation:?}");
        Fault::inject(None);
        world.send(client, &["SET b 2"]);
        world.settle();
        assert_eq!(reloaded(&["a", "b"]), [Some(b"1".to_vec()), Some(b"2".to_vec())], "{operation:?}");
        world.send(client, &["BGREWRITEAOF"]);
        world.rewrite();
        assert!(world.server.persist.log.rewrite.last_ok);
        assert_eq!(reloaded(&["a", "b"]), [Some(b"1".to_vec()), Some(b"2".to_vec())]);
    }
}

#[test]
fn switching_on_begins_with_all_data_and_off_keeps_it() {
    let mut world = World::new(&[("appendonly", "no")]);
    let client = world.client();
    world.send(client, &["SET a 1", "CONFIG SET appendonly yes", "SET b 2"]);
    assert_eq!(world.server.persist.log.state, State::WaitRewrite);
    world.rewrite();
    assert_eq!(world.server.persist.log.state, State::On);
    world.send(client, &["SET c 3", "CONFIG SET appendonly no", "SET d 4"]);
    assert_eq!(world.server.persist.log.state, State::Off);
    let some = |text: &str| Some(text.as_bytes().to_vec());
    assert_eq!(reloaded(&["a", "b", "c", "d"]), [some("1"), some("2"), some("3"), None]);
}

#[test]
fn a_log_that_cannot_begin_anew_after_a_synchronization_refuses_writes_until_it_has() {
    // The first file cannot be created; or the child is done, and its base cannot be taken over.
    for operation in [Operation::Create, Operation::Rename] {
        let mut world = World::new(&[("appendfsync", "always")]);
        let client = world.client();
        world.send(client, &["SET a 1"]);
        world.settle();
        world.open(client);
        world.server.disk(Persist::begin_sync);
        fail(operation, libc::ENOSPC);
        world.server.resume_log();
        for _ in 0..50 {
            world.wait(10_000);
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        assert_ne!(world.server.persist.log.state, State::On, "{operation:?}");
        world.send(client, &["SET a 2", "GET a"]);
        let replies = text(world.open(client));
        assert!(replies.starts_with("-MISCONF") && replies.ends_with("$1\r\n1\r\n"), "{replies}");
        let primary = Primary { host: "primary".to_owned(), port: 1 };
        let replica = Config { replicaof: Some(primary), ..world.server.config.clone() };
        assert!(!world.server.persist.refuses(&replica), "its primary's writes are taken");
        Fault::inject(None);
        world.wait(10_000);
        world.rewrite();
        assert_eq!(world.server.persist.log.state, State::On, "{operation:?}");
        world.send(client, &["SET a 2"]);
        world.settle();
        assert_eq!(text(world.open(client)), "+OK\r\n");
        assert_eq!(reloaded(&["a"]), [Some(b"2".to_vec())]);
    }
}

#[test]
fn a_snapshot_without_a_log_is_its_beginning() {
    let mut world = World::new(&[("appendonly", "no")]);
    let client = world.client();
    world.send(client, &["SET a 1", "SAVE"]);
    assert_eq!(reloaded(&["a"]), [Some(b"1".to_vec())]);
    std::fs::remove_file("dump.rdb").unwrap();
    assert_eq!(reloaded(&["a"]), [Some(b"1".to_vec())], "the log has it");
}

#[test]
fn torn_transactions_are_cut_off_whole() {
    let mut world = World::new(&[]);
    let client = world.client();
    world.send(client, &["SET a 1", "MULTI", "SET a 2", "SET b 2", "EXEC"]);
    let path = "appendonlydir/appendonly.aof.1.incr.aof";
    let whole = std::fs::read(path).unwrap();
    let begin = whole.windows(5).position(|w| w == b"MULTI").unwrap() - 8;
    for cut in begin + 1..whole.len() {
        std::fs::write(path, &whole[..cut]).unwrap();
        assert_eq!(reloaded(&["a", "b"]), [Some(b"1".to_vec()), None], "cut at {cut}");
        assert_eq!(std::fs::metadata(path).unwrap().len(), begin as u64);
    }
}

#[test]
fn a_restart_goes_on_from_the_stream_before() {
    for preamble in ["yes", "no"] {
        let mut world = World::new(&[("aof-use-rdb-preamble", preamble)]);
        let client = world.client();
        let place = |server: &Server| Some((server.effects.history().id.clone(), server.effects.end()));
        let restarted = || {
            let options = [("appendonly", "yes"), ("save", ""), ("aof-use-rdb-preamble", preamble)];
            let server = start(&options, Background::inline());
            // What the server before has sent without writing it down may differ from what comes now.
            let history = server.effects.history();
            assert_ne!(Some(&history.id), history.before.as_ref().map(|(id, _)| id), "{preamble}");
            assert_eq!(
                history.before.as_ref().map(|(_, end)| *end),
                Some(server.effects.end()),
                "{preamble}"
            );
            history.before.clone()
        };
        world.send(client, &["SET a 1", "MULTI", "SET b 1", "SET c 1", "EXEC", "SELECT 2", "SET d 1"]);
        assert!(world.server.disk(Persist::flush_log_and_wait));
        assert_eq!(restarted(), place(&world.server), "{preamble}");
        world.send(client, &["BGREWRITEAOF"]);
        world.rewrite();
        assert_eq!(restarted(), place(&world.server), "{preamble}");
        world.send(client, &["SET d 2"]);
        assert!(world.server.disk(Persist::flush_log_and_wait));
        let reached = place(&world.server);
        assert_eq!((restarted(), restarted()), (reached.clone(), reached), "{preamble}");
    }
}

#[test]
fn loading_writes_nothing_to_the_log() {
    let mut world = World::new(&[("enable-debug-command", "yes")]);
    let client = world.client();
    world.send(client, &["FLUSHALL", "MULTI", "SET a 1", "SET b 2", "EXEC", "SET c 3"]);
    let appended = world.server.effects.end();
    let digest = load().unwrap();
    world.send(client, &["DEBUG LOADAOF"]);
    world.settle();
    assert!(!world.server.is_loading());
    assert_eq!(world.server.effects.end(), appended);
    assert_eq!(load().unwrap(), digest);
    world.send(client, &["SET d 4"]);
    world.settle();
    assert_eq!(reloaded(&["a", "d"]), [Some(b"1".to_vec()), Some(b"4".to_vec())]);
}

#[test]
fn waitaof_answers_when_the_write_is_on_disk() {
    let mut world = World::new(&[("appendfsync", "everysec")]);
    let client = world.client();
    world.send(client, &["SET a 1", "WAITAOF 1 0 0"]);
    assert_eq!(text(world.open(client)), "+OK\r\n");
    world.settle();
    assert_eq!(text(world.open(client)), "*2\r\n:1\r\n:0\r\n");
    world.send(client, &["WAITAOF 0 1 50"]);
    world.wait(60);
    assert_eq!(text(world.open(client)), "*2\r\n:1\r\n:0\r\n", "there are no replicas");
    world.send(client, &["SET b 1", "EVAL \"return redis.call('waitaof', 0, 0, 0)[1]\" 0"]);
    assert_eq!(text(world.open(client)), "+OK\r\n:0\r\n", "a script asks about its client's writes");
    world.send(client, &["WAITAOF 2 0 0", "WAITAOF 1 0 -1", "CONFIG SET appendonly no", "WAITAOF 1 0 0"]);
    assert_eq!(
        text(world.open(client)),
        "-ERR value is out of range, must be between 0 and 1\r\n-ERR timeout is negative\r\n+OK\r\n\
         -ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.\r\n"
    );
}

/// A server that loads what is on disk: its data as one digest, or why it did not start.
fn load() -> Result<Vec<u8>, String> {
    let mut server = start(&[("appendonly", "yes"), ("save", "")], Background::inline());
    for op in server.host.asked() {
        if let crate::server::host::NetOp::Fail(failure) = op {
            return Err(failure);
        }
    }
    server.keyspace.begin(START_MS);
    let mut digest = vec![0; 20];
    for entry in server.keyspace.entries(0) {
        let value = crate::value::digest::of_value(&entry);
        let one = crate::util::crc::sha1(&[entry.key(), &value].concat());
        digest.iter_mut().zip(one).for_each(|(a, b)| *a ^= b);
    }
    Ok(digest)
}

/// Writes a small log of several types with a checksum at its end; gives its last file.
fn small_log(world: &mut World) -> &'static str {
    let client = world.client();
    let requests = ["SET s 1", "RPUSH l a b c", "MULTI", "SADD m 1 2", "HSET h f v", "EXEC", "ZADD z 1 a"];
    world.send(client, &requests);
    assert!(world.server.disk(Persist::flush_log_and_wait));
    "appendonlydir/appendonly.aof.1.incr.aof"
}

#[test]
fn every_flipped_byte_of_a_log_is_found_or_harmless() {
    let mut world = World::new(&[]);
    let path = small_log(&mut world);
    let whole = std::fs::read(path).unwrap();
    let digest = load().unwrap();
    for at in 0..whole.len() {
        let mut damaged = whole.clone();
        damaged[at] ^= 1 << (at % 8);
        std::fs::write(path, &damaged).unwrap();
        match load() {
            Ok(found) if found == digest => {}
            // Only the line at the very end can look torn; then the log says what was cut.
            Ok(_) => {
                let kept = std::fs::metadata(path).unwrap().len() as usize;
                assert!(kept < damaged.len() && at > whole.len() - 90, "byte {at}: silent damage");
            }
            Err(failure) => {
                assert!(failure.starts_with("Corrupted data file"), "byte {at}: {failure}");
                assert!(failure.contains("1.incr.aof") && failure.contains("offset"), "{failure}");
            }
        }
    }
}

#[test]
fn the_log_of_a_running_server_is_not_cut() {
    let mut world = World::new(&[("aof-timestamp-enabled", "yes")]);
    let path = small_log(&mut world);
    let whole = std::fs::read(path).unwrap();
    let check = |mode| {
        let (mut out, mut confirm) = (Vec::new(), || true);
        Check::new(mode, &mut out, &mut confirm).run(Path::new("appendonlydir"))
    };
    assert_eq!(check(Mode::Look).unwrap(), Verdict::Valid);
    for mode in [Mode::Fix, Mode::TruncateTo(0)] {
        let error = check(mode).unwrap_err().to_string();
        assert_eq!(error, format!("{path} is in use by a running server: stop it first"));
    }
    assert_eq!(std::fs::read(path).unwrap(), whole);
    drop(world.server);
    assert_eq!(check(Mode::Fix).unwrap(), Verdict::Valid);
}

#[test]
fn every_cut_of_a_log_is_mended() {
    let mut world = World::new(&[]);
    let path = small_log(&mut world);
    let whole = std::fs::read(path).unwrap();
    for length in 0..whole.len() {
        std::fs::write(path, &whole[..length]).unwrap();
        let first = load().unwrap_or_else(|failure| panic!("cut at {length}: {failure}"));
        assert!(std::fs::metadata(path).unwrap().len() <= length as u64);
        assert_eq!(load().unwrap(), first, "a mended log stays as it is");
    }
}

#[test]
fn random_damage_never_panics() {
    let mut world = World::new(&[]);
    let path = small_log(&mut world);
    let whole = std::fs::read(path).unwrap();
    let seed = 5;
    println!("seed {seed}");
    let mut rng = crate::util::rng::Rng::from_seed(seed);
    for _ in 0..300 {
        let mut damaged = whole.clone();
        for _ in 0..1 + rng.below(3) {
            let at = rng.below(damaged.len() as u64) as usize;
            match rng.below(4) {
                0 => damaged[at] = rng.next_u64() as u8,
                1 => damaged.truncate(at.max(1)),
                2 => drop(damaged.splice(at..at, *b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\n$1\r\n1\r\n")),
                _ => drop(damaged.drain(at..(at + 9).min(damaged.len()))),
            }
            if damaged.is_empty() {
                damaged = whole.clone();
            }
        }
        std::fs::write(path, &damaged).unwrap();
        if let Err(failure) = load() {
            assert!(failure.contains("1.incr.aof"), "{failure}");
        }
    }
}

#[test]
fn the_log_is_loaded_again_with_functions_in_its_base() {
    let mut world = World::new(&[]);
    let client = world.client();
    let library =
        "FUNCTION LOAD \"#!lua name=lib\\nredis.register_function('one', function() return 1 end)\"";
    world.send(client, &[library, "SET k 1", "BGREWRITEAOF"]);
    world.rewrite();
    world.open(client);
    world.send(client, &["DEBUG LOADAOF"]);
    for _ in 0..1000 {
        world.server.begin_turn();
        world.server.before_sleep();
    }
    assert_eq!(world.server.host.asked(), []);
    assert_eq!(ask(&mut world.server, "FCALL one 0"), ":1\r\n");
    assert_eq!(ask(&mut world.server, "GET k"), "$1\r\n1\r\n");
}

#[test]
fn shipments_wait_for_clients_not_for_their_commands() {
    let mut world = World::new(&[("appendfsync", "no")]);
    let (busy, other) = (world.client(), world.client());
    for _ in 0..2 {
        let feed = |world: &mut World, slot: usize, count: usize| {
            let input = &mut world.server.clients.get_mut(slot).unwrap().input;
            input.feed("SET k v\r\n".repeat(count).as_bytes());
            while world.server.clients.get_mut(slot).unwrap().input.pending_bytes() > 0 {
                world.server.run(slot);
            }
        };
        feed(&mut world, busy, 100);
        assert_eq!(world.server.persist.log.writers, 1);
        feed(&mut world, other, 1);
        feed(&mut world, busy, 10);
        assert_eq!(world.server.persist.log.writers, 2);
        world.server.persist.log.writers = 0;
        world.server.before_sleep();
    }
}

#[test]
fn messages_are_no_news_after_a_restart() {
    let mut world = World::new(&[]);
    // Until then there may be replicas again.
    world.wait(61_000);
    ask(&mut world.server, "SET a 1");
    ask(&mut world.server, "PUBLISH news old");
    assert!(world.server.disk(Persist::flush_log_and_wait));
    let log = &world.server.persist.log;
    let path = log.folder.file(&log.manifest.incrs.last().unwrap().name);
    let mut written = std::fs::read(&path).unwrap();
    assert!(!text(written.clone()).contains("PUBLISH"), "nobody copies this server");
    // Where there were replicas, they are in it.
    let unit = "*1\r\n$5\r\nMULTI\r\n*3\r\n$7\r\nPUBLISH\r\n$4\r\nnews\r\n$3\r\nold\r\n*1\r\n$4\r\nEXEC\r\n";
    written.extend_from_slice(unit.as_bytes());
    std::fs::write(&path, written).unwrap();
    let mut server = begin_at(&[("appendonly", "yes"), ("save", "")], Background::inline(), START_MS);
    let listener = server.accept(Peer { is_local: true, ..Peer::default() }).unwrap();
    server.clients.get_mut(listener).unwrap().input.feed(b"SUBSCRIBE news\r\n");
    server.run(listener);
    let confirmed = server.clients.get(listener).unwrap().reply.pending_bytes();
    assert!(confirmed > 0 && server.is_loading());
    for _ in 0..1000 {
        server.begin_turn();
        server.before_sleep();
    }
    assert!(!server.is_loading());
    assert_eq!(server.clients.get(listener).unwrap().reply.pending_bytes(), confirmed);
}

#[test]
fn nobody_is_cut_off_because_the_disk_is_still_full() {
    let mut world = World::new(&[("appendfsync", "no")]);
    let (writer, reader) = (world.client(), world.client());
    ask(&mut world.server, "DEBUG SET-ACTIVE-EXPIRE 0");
    world.send(writer, &["SET e 1 PX 10"]);
    fail(Operation::Write, libc::ENOSPC);
    world.send(writer, &["SET k 1"]);
    world.server.time.clock.advance(1_100_000_000);
    // It removes the key, and the log is to hold that.
    world.server.clients.get_mut(reader).unwrap().input.feed(b"GET e\r\n");
    world.server.begin_turn();
    world.server.run(reader);
    world.server.run_cron();
    world.server.before_sleep();
    assert!(world.server.persist.log.failure.is_some());
    assert_eq!(text(world.open(reader)), "$-1\r\n");
    Fault::inject(None);
}

#[test]
fn clients_wait_for_a_disk_that_is_too_slow_and_no_key_goes_for_it() {
    let mut world = World::new(&[("appendfsync", "always")]);
    let client = world.client();
    world.server.config.debug.aof_flush_sleep_us = 200_000;
    let set = "EVAL \"redis.call('set', 'k', string.rep('x', 40000000))\" 0";
    world.send(client, &["SET a 1"]);
    world.send(client, &[set]);
    assert!(world.server.persist.log.buffered() > 40_000_000);
    assert!(world.server.uncounted_bytes() > 40_000_000, "eviction would not make it less");
    world.send(client, &[set]);
    assert_eq!(world.server.persist.log.buffered(), 0, "all is on its way");
    world.settle();
}
