//! The promises of `appendfsync`: no output reveals a write before it is durable, and a restart from the
//! fsynced bytes alone has every acknowledged write.

use super::aof::{TestEnv, query, start_at};
use crate::testing::START_MS;
use aikv_db::client_id::ClientIndex;
use aikv_sys::background::Background;
use std::fs;
use std::path::Path;

impl TestEnv {
    /// Runs `restart` in a copy of the data directory, whose logs and rings have only their fsynced bytes.
    pub(super) fn after_power_cut<T>(&self, restart: impl FnOnce() -> T) -> T {
        let (original, copy) = (std::env::current_dir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir(copy.path().join("appendonlydir")).unwrap();
        for entry in fs::read_dir("appendonlydir").unwrap() {
            let path = Path::new("appendonlydir").join(entry.unwrap().file_name());
            // A running rewrite can rename its temporary files.
            let Ok(mut bytes) = fs::read(&path) else { continue };
            if path.to_string_lossy().ends_with(".incr.aof") {
                bytes.truncate(self.disk.synced_bytes(&path) as usize);
            } else if path.to_string_lossy().ends_with(".incr.journal") {
                bytes = self.disk.synced_ring(&path);
            }
            fs::write(copy.path().join(path), bytes).unwrap();
        }
        std::env::set_current_dir(copy.path()).unwrap();
        let result = restart();
        std::env::set_current_dir(original).unwrap();
        result
    }

    /// Runs `restart` after the worst crash that may lose no acknowledged write: a power cut under `always`,
    /// and otherwise a kill.
    pub(super) fn after_crash<T>(&self, restart: impl FnOnce() -> T) -> T {
        match self.server.config.appendfsync {
            aikv_config::Appendfsync::Always => self.after_power_cut(restart),
            _ => restart(),
        }
    }

    /// Runs inline requests of any number, and finishes the iteration.
    fn send_all(&mut self, client: ClientIndex, requests: &str) {
        self.server.send(client, requests);
        let has_input =
            |it: &aikv_clients::client::Client| it.blocked.is_none() && it.query_buf.pending_bytes() > 0;
        while self.server.clients.get(client).is_some_and(has_input) {
            self.server.process_input(client);
        }
        self.server.before_sleep();
    }

    pub(super) fn take_text(&mut self, client: ClientIndex) -> String {
        String::from_utf8_lossy(&self.take_output(client)).into_owned()
    }
}

pub(super) fn restart_and_query(request: &str) -> String {
    query(&mut start_at(&[("appendonly", "yes"), ("save", "")], Background::inline(), START_MS), request)
}

const LIBRARY: &str = "FUNCTION LOAD \"#!lua name=lib\\n\
    redis.register_function('push', function(keys) return redis.call('rpush', keys[1], 'b') end) \
    redis.register_function('length', function(keys) return redis.call('llen', keys[1]) end)\"";

/// Each kind of writer: what another client sends beforehand, and the requests that change the list `k`.
fn writers() -> Vec<(&'static str, String)> {
    let filler: String = (0..1500).map(|i| format!("SET filler:{i} 1\r\n")).collect();
    let large_script = "redis.call('rpush', 'k', 'b') for i = 1, 1500 do redis.call('set', i, i) end";
    let mut writers = vec![
        ("BLMOVE queue k LEFT RIGHT 0", "RPUSH queue b".to_owned()),
        ("PING", format!("MULTI\r\nRPUSH k b\r\n{filler}EXEC")),
        ("PING", format!("EVAL \"{large_script}\" 0")),
    ];
    let small = [
        "RPUSH k b",
        "DEL k",
        "UNLINK k",
        "PEXPIREAT k 1",
        "RENAME k renamed",
        "RENAME source k",
        "COPY source k REPLACE",
        "SORT source ALPHA STORE k",
        "MOVE k 1",
        "SWAPDB 0 1",
        "FLUSHDB",
        "FLUSHALL ASYNC",
        "MULTI\r\nRPUSH k b\r\nEXEC",
        "EVAL \"redis.call('rpush', 'k', 'b')\" 0",
        "EVAL \"redis.call('rpush', 'k', 'b') error('after the write')\" 0",
        "FCALL push 1 k",
    ];
    writers.extend(small.map(|requests| ("PING", requests.to_owned())));
    writers
}

/// Each kind of reader: what it sends before the write, and the request whose reply could reveal the write.
const READERS: &[(&str, &str)] = &[
    ("PING", "LLEN k"),
    ("PING", "LRANGE k 0 -1"),
    ("PING", "EXISTS untouched k"),
    ("PING", "TYPE k"),
    ("PING", "PTTL k"),
    ("PING", "DUMP k"),
    ("PING", "OBJECT ENCODING k"),
    ("PING", "MEMORY USAGE k"),
    ("PING", "GET k"),
    ("PING", "LREM k 0 absent"),
    ("PING", "SORT_RO names BY nosort GET *"),
    ("PING", "KEYS k"),
    ("PING", "SCAN 0"),
    ("PING", "DBSIZE"),
    ("PING", "RANDOMKEY"),
    ("PING", "EVAL_RO \"return redis.call('llen', 'k')\" 0"),
    ("PING", "FCALL length 1 k"),
    ("MULTI\r\nLLEN k", "EXEC"),
    ("WATCH k\r\nMULTI", "EXEC"),
];

/// Clients that learn of the write without asking again.
const LISTENERS: &[&str] = &["HELLO 3\r\nCLIENT TRACKING ON\r\nLLEN k", "SUBSCRIBE __keyspace@0__:k"];

/// Returns a server under `always`, with durable data for [`writers`] and [`READERS`].
fn server_with_lists() -> TestEnv {
    let mut env = TestEnv::new(&[("appendfsync", "always"), ("notify-keyspace-events", "KA")]);
    let client = env.client();
    env.send(client, &[LIBRARY, "RPUSH k a", "RPUSH source x y", "RPUSH names k"]);
    env.drain_background();
    env
}

/// Connects a client that has sent `requests`, and has received the replies.
fn prepared_client(env: &mut TestEnv, requests: &str) -> ClientIndex {
    let client = env.client();
    env.send_all(client, requests);
    env.take_output(client);
    client
}

#[test]
fn no_reader_sees_any_kind_of_write_before_its_fsync() {
    for (waiting, write) in writers() {
        let (env, name) = (&mut server_with_lists(), format!("{write:.60}"));
        let readers: Vec<_> =
            READERS.iter().map(|(before, read)| (prepared_client(env, before), *read)).collect();
        let listeners: Vec<_> = LISTENERS.iter().map(|it| (prepared_client(env, it), *it)).collect();
        let (waiter, writer) = (prepared_client(env, waiting), env.client());
        env.disk.block();
        env.send_all(writer, &write);
        for (reader, read) in &readers {
            env.send_all(*reader, read);
        }
        env.server.on_background_jobs_done();
        let early = env.take_text(writer);
        let is_transaction = write.starts_with("MULTI");
        assert_eq!(early.replace("+QUEUED\r\n", ""), if is_transaction { "+OK\r\n" } else { "" }, "{name}");
        for (client, read) in readers.iter().chain(&listeners).chain([&(waiter, waiting)]) {
            assert_eq!(env.take_text(*client), "", "{read} has seen {name}");
        }
        assert_eq!(env.after_power_cut(|| restart_and_query("LRANGE k 0 -1")), "*1\r\n$1\r\na\r\n", "{name}");

        env.disk.unblock();
        for (client, request) in readers.iter().chain([&(writer, name.as_str())]) {
            aikv_testkit::wait_until(request, || {
                env.drain_background();
                !env.take_output(*client).is_empty()
            });
        }
        let list = query(&mut env.server, "LRANGE k 0 -1");
        assert_ne!(list, "*1\r\n$1\r\na\r\n", "{name} must change the list");
        assert_eq!(env.after_power_cut(|| restart_and_query("LRANGE k 0 -1")), list, "{name}");
    }
}

#[test]
fn read_of_another_key_does_not_wait_for_a_blocked_fsync() {
    let env = &mut server_with_lists();
    let (writer, reader) = (env.client(), env.client());
    env.disk.block();
    for _ in 0..3 {
        env.send(writer, &["RPUSH k b"]);
        env.send(reader, &["LLEN source", "PING"]);
        assert_eq!([env.take_text(writer), env.take_text(reader)], ["", ":2\r\n+PONG\r\n"]);
    }
}

#[test]
fn everysec_writes_before_it_replies_while_an_fsync_is_blocked() {
    let mut env = TestEnv::new(&[("appendfsync", "everysec")]);
    let client = env.client();
    env.drain_background();
    env.disk.block();
    for count in 1..=12 {
        env.send(client, &["INCR n"]);
        assert_eq!(env.take_text(client), format!(":{count}\r\n"));
        let file = fs::read_to_string("appendonlydir/appendonly.aof.1.incr.aof").unwrap();
        assert_eq!(file.matches("INCR").count(), count, "a kill must lose no acknowledged write");
        env.server.time.clock.advance(510_000_000);
        env.server.begin_iteration();
        env.server.run_cron();
        env.server.before_sleep();
    }
    assert_eq!(env.server.persistence.aof.stats.delayed_fsyncs, 3, "one for every two seconds");
    env.disk.unblock();
    env.advance_time(1000);
    assert_eq!(env.after_power_cut(|| restart_and_query("GET n")), "$2\r\n12\r\n");
}

#[test]
fn waitaof_and_shutdown_make_writes_survive_a_power_cut() {
    for (policy, request) in [("everysec", "WAITAOF 1 0 0"), ("no", "SHUTDOWN")] {
        let mut env = TestEnv::new(&[("appendfsync", policy)]);
        let client = env.client();
        env.send(client, &["SET k 1"]);
        env.drain_background();
        env.send(client, &["SET k 2", request]);
        env.drain_background();
        assert_eq!(env.after_power_cut(|| restart_and_query("GET k")), "$1\r\n2\r\n", "{policy}: {request}");
    }
}

#[test]
fn full_disk_during_an_fsync_of_everysec_acknowledges_no_write() {
    let mut env = TestEnv::new(&[("appendfsync", "everysec")]);
    let client = env.client();
    env.server.persistence.aof.request_fsync();
    env.send(client, &["SET a 1"]);
    assert_eq!((env.server.persistence.aof.pending_fsyncs(), env.take_text(client).as_str()), (1, "+OK\r\n"));
    super::aof::inject_fault(aikv_sys::file::FileOperation::Write, libc::ENOSPC);
    env.send(client, &["SET a 2"]);
    assert_eq!(env.take_text(client), "");
    aikv_sys::file::DiskFault::inject(None);
    assert_eq!(restart_and_query("GET a"), "$1\r\n1\r\n");
}
