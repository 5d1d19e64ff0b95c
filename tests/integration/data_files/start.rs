//! The dataset that a start loads from each state of a directory. To compare with another build, name that
//! build in `AIKV_PROGRAM`.

use super::*;
use aikv_testkit::read_log;
use std::os::unix::process::CommandExt;

/// The columns of [`TABLE`].
const STARTS: [&str; 8] = [
    "aikv",
    "aikv --engine aidb",
    "aikv --appendonly yes",
    "aikv --save=",
    "aikv --engine memory",
    "redis-server",
    "redis-server --save=",
    "aikv --appendonly no",
];

/// The name of each refusal in [`TABLE`], and a part of its message.
const REFUSALS: [(&str, &str); 7] = [
    ("TWO", "two datasets"),
    ("UNSAVED", "start with --appendonly yes"),
    ("SHORT", "since the server stopped"),
    ("LOST", "manifest is missing"),
    ("NAMES", "would start without its AOF"),
    ("TAKEN", "a server on another port is using it"),
    ("CORRUPT", "Corrupted data file"),
];

const STOPPED: &str = "aikv: SET k new, SHUTDOWN";
const KILLED: &str = "aikv: SET k old, SAVE, SET k new";
const SAVED_AND_KILLED: &str = "aikv: SET k new, SAVE";
const OTHER_AOF_DIR: &str = "aikv --appenddirname other: SET k old, SAVE, SET k new";
const OTHER_DUMP: &str = "aikv --appendonly no --dbfilename x: SET k other, SHUTDOWN";
const EMPTY_DUMP: &str = "aikv --appendonly no --dbfilename x: SHUTDOWN";
const COPY_IN: &str = "mv x dump.rdb";
const COPY_BACK: &str = "touch -d '1 minute' dump.rdb";
const REDIS_DUMP: &str = r"printf 'REDIS0009\376\0\0\1k\1v\377\0\0\0\0\0\0\0\0' > dump.rdb";
const SINGLE_FILE: &str = r"printf '*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$3\r\none\r\n' > appendonly.aof";
const AS_IN_0_2: &str = "sed -i -E '/^(port|directory|end-at-stop|rdb-at-stop) /d' */*.rdb-files";
const AS_IN_REDIS: &str = "rm */*.rdb-files";
const CUT: &str = "truncate -s 0 appendonlydir/*.incr.aof";
const PORT_NAMES: &str =
    "aikv --dbfilename dump-portPORT.rdb --appenddirname appendonlydir-dump-portPORT: SET k new";

/// The steps that prepare a directory, and the result of each of [`STARTS`]. A result is a refusal, or else
/// the value of the key `k`, with a `+` if the server keeps an AOF.
const TABLE: &[(&[&str], &str)] = &[
    // One dataset.
    (&[], "nil+ nil+ nil+ nil nil nil nil nil"),
    (&[OTHER_DUMP, COPY_IN], "other+ other+ other+ other other other other other"),
    (&[SINGLE_FILE], "one+ one+ one+ nil nil nil nil nil"),
    (&["aikv: PING"], "nil+ nil+ nil+ nil nil nil+ nil nil"),
    (&["aikv: SET k new"], "new+ new+ new+ UNSAVED UNSAVED new+ new+ nil"),
    // The dump has all writes.
    (&[STOPPED], "new+ new+ new+ new new new+ new new"),
    (&[STOPPED, AS_IN_0_2], "new+ new+ new+ new new new+ new new"),
    (&[SAVED_AND_KILLED], "new+ new+ new+ new new new+ new new"),
    (&[SAVED_AND_KILLED, COPY_BACK], "new+ new+ new+ new new new+ new new"),
    (&["aikv: SET k v, SHUTDOWN", REDIS_DUMP], "v+ v+ v+ v v v v v"),
    // The AOF is newer than its own dump.
    (&[KILLED], "new+ new+ new+ UNSAVED UNSAVED new+ new+ old"),
    (&["aikv: SET k old, SAVE, SET k new, SHUTDOWN NOSAVE"], "new+ new+ new+ UNSAVED UNSAVED new+ new+ old"),
    (&["aikv: SET k old, SHUTDOWN", "aikv: SET k new"], "new+ new+ new+ UNSAVED UNSAVED new+ new+ old"),
    (&["aikv: SET k old, SAVE, FLUSHDB"], "nil+ nil+ nil+ UNSAVED UNSAVED nil+ nil+ old"),
    (&[KILLED, COPY_BACK], "TWO TWO new+ UNSAVED UNSAVED TWO TWO old"),
    // The dump comes from elsewhere.
    (&[OTHER_DUMP, KILLED, COPY_IN], "new+ new+ new+ UNSAVED UNSAVED new+ new+ other"),
    (&[OTHER_DUMP, STOPPED, COPY_IN], "TWO TWO new+ UNSAVED UNSAVED other other other"),
    (&[OTHER_DUMP, "aikv: PING", COPY_IN], "other+ other+ other+ other other other other other"),
    (&[KILLED, REDIS_DUMP], "TWO TWO new+ UNSAVED UNSAVED v v v"),
    (&[EMPTY_DUMP, STOPPED, COPY_IN], "TWO TWO new+ UNSAVED UNSAVED TWO TWO nil"),
    (&[STOPPED, "truncate -s -3 dump.rdb"], "TWO TWO new+ UNSAVED UNSAVED TWO TWO CORRUPT"),
    // A server has run without the AOF.
    (
        &["aikv: SET k old, CONFIG SET appendonly no, SET k new, SHUTDOWN"],
        "new+ TWO old+ new new new new new",
    ),
    (&[STOPPED, "aikv --engine memory: SET k later, SHUTDOWN"], "TWO TWO new+ later later later later later"),
    (&[STOPPED, "aikv --engine memory: FLUSHALL, SHUTDOWN"], "TWO TWO new+ nil nil TWO nil nil"),
    (&[STOPPED, "aikv --save=: FLUSHALL, SHUTDOWN"], "new+ new+ new+ new new new+ new new"),
    // The AOF is incomplete.
    (&[STOPPED, CUT], "SHORT SHORT SHORT new new SHORT new new"),
    (&["aikv: SET k new", CUT], "nil+ nil+ nil+ nil nil nil+ nil nil"),
    (&[KILLED, "rm appendonlydir/*.manifest"], "LOST LOST LOST LOST LOST LOST LOST old"),
    // The AOF has other names.
    (&["aikv --dbfilename other.rdb: SET k new"], "NAMES new+ new+ NAMES NAMES NAMES NAMES nil"),
    (&["aikv --appendfilename other: SET k new"], "NAMES NAMES NAMES NAMES NAMES NAMES NAMES nil"),
    (&[OTHER_AOF_DIR], "NAMES NAMES NAMES NAMES NAMES NAMES NAMES old"),
    (&[OTHER_AOF_DIR, AS_IN_0_2], "NAMES NAMES NAMES NAMES NAMES NAMES NAMES old"),
    (&[OTHER_AOF_DIR, "sed -i 's/^port .*/port 1/' */*.rdb-files"], "old+ old+ old+ old old old old old"),
    (&[KILLED, "mv appendonlydir aside"], "old+ old+ old+ old old old old old"),
    (&[PORT_NAMES, AS_IN_0_2], "new+ NAMES new+ UNSAVED UNSAVED new+ new+ nil"),
    // The AOF comes from Redis.
    (&[STOPPED, AS_IN_REDIS], "new+ new+ new+ new new new new new"),
    (&[KILLED, AS_IN_REDIS], "TWO TWO new+ old old old old old"),
    (&[STOPPED, SINGLE_FILE], "TWO TWO new+ new new new+ new new"),
];

/// Starts `line` in `dir`. Returns the name of the refusal if the server exits.
fn try_start(dir: &Path, port: u16, line: &str) -> Result<ServerProcess, String> {
    let line = line.replace("PORT", &port.to_string());
    let mut words = line.split(' ');
    let mut command = Command::new(std::env::var("AIKV_PROGRAM").unwrap_or(AIKV.to_owned()));
    command.arg0(words.next().unwrap()).args(["--port", &port.to_string(), "--appendfsync", "no"]);
    command.args(["--bind", "127.0.0.1"]).args(words.flat_map(|word| word.split('=')));
    let log_start = read_log(dir).len();
    let mut server = ServerProcess::spawn(&mut command, dir, port);
    let is_ready = || read_log(dir)[log_start..].contains("Ready to accept");
    wait_until("the start", || is_ready() || server.has_exited());
    if is_ready() {
        return Ok(server);
    }
    let log = read_log(dir).split_off(log_start);
    Err(REFUSALS
        .iter()
        .find(|(_, text)| log.contains(text))
        .map_or(log.clone(), |(name, _)| name.to_string()))
}

fn result_of(dir: &Path, port: u16, line: &str) -> String {
    let describe = |server: ServerProcess| {
        let mut client = server.connect();
        let value = match client.line("GET k") {
            Reply::Nil => "nil".to_owned(),
            reply => reply.text(),
        };
        value + if client.info("aof_enabled") == "1" { "+" } else { "" }
    };
    try_start(dir, port, line).map_or_else(|refusal| refusal, describe)
}

/// Runs shell commands, and servers in the form `LINE: COMMAND, ...`, which are killed unless they shut down.
fn prepare(port: u16, steps: &[&str]) -> TempDir {
    let dir = TempDir::new().unwrap();
    for step in steps {
        let Some((line, commands)) = step.split_once(": ") else {
            shell(dir.path(), step);
            continue;
        };
        let mut server = try_start(dir.path(), port, line).unwrap();
        for command in commands.split(", ") {
            match command.strip_prefix("SHUTDOWN") {
                Some("") => {
                    server.signal(libc::SIGTERM);
                    assert!(server.wait_for_exit().success());
                }
                Some(mode) => server.shut_down(mode.trim().as_bytes()),
                None => assert!(!server.connect().inline(command).starts_with('-'), "{command}"),
            }
        }
    }
    dir
}

fn checksums(dir: &Path) -> String {
    shell(dir, "find . -type f ! -name server.log ! -name '*.lock' | sort | xargs -r cksum")
}

fn differences_from(rows: &[(&[&str], &str)]) -> String {
    let (port, mut differences) = (free_port(), String::new());
    for (steps, expected) in rows {
        let original = prepare(port, steps);
        assert_eq!(expected.split(' ').count(), STARTS.len());
        for (line, expected) in STARTS.iter().zip(expected.split(' ')) {
            let copy = TempDir::new().unwrap();
            assert!(
                Command::new("cp")
                    .arg("-aT")
                    .args([original.path(), copy.path()])
                    .status()
                    .unwrap()
                    .success()
            );
            let found = result_of(copy.path(), port, line);
            if found != expected {
                differences += &format!("{steps:?}, then {line}: {found} instead of {expected}\n");
            } else if REFUSALS.iter().any(|(name, _)| *name == found) && found != "CORRUPT" {
                assert_eq!(checksums(copy.path()), checksums(original.path()), "{steps:?}, then {line}");
            }
        }
    }
    differences
}

#[test]
fn each_state_of_a_directory_has_its_result_and_a_refusal_changes_nothing() {
    // A start mostly waits for fsyncs.
    let differences: String = std::thread::scope(|scope| {
        let threads = Vec::from_iter(TABLE.chunks(10).map(|rows| scope.spawn(|| differences_from(rows))));
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert!(differences.is_empty(), "{differences}");
}

#[test]
fn server_that_saves_nothing_changes_no_file() {
    let port = free_port();
    let dir = prepare(port, &[STOPPED]);
    let before = checksums(dir.path());
    let mut server = try_start(dir.path(), free_port(), "aikv --save=").unwrap();
    assert_eq!(server.connect().inline("FLUSHALL"), "+OK");
    // The owner would get new files, because the dump is in use.
    for line in ["aikv", "aikv --engine memory"] {
        assert_eq!(result_of(dir.path(), port, line), "NAMES", "{line}");
    }
    server.signal(libc::SIGTERM);
    server.wait_for_exit();
    assert_eq!(checksums(dir.path()), before);
}

#[test]
fn port_is_refused_while_another_server_holds_its_aof() {
    let port = free_port();
    let dir = prepare(port, &[KILLED]);
    let mut visitor = try_start(dir.path(), free_port(), "aikv").unwrap();
    assert_eq!(result_of(dir.path(), port, "aikv"), "TAKEN");
    assert_eq!(result_of(dir.path(), free_port(), "aikv"), "nil+");
    visitor.shut_down(b"SAVE");
    assert_eq!(result_of(dir.path(), port, "aikv"), "new+");
}

#[test]
fn files_are_equal_only_if_everything_in_them_is() {
    let data = "aikv: SET k new, SET t 1 PXAT 4000000000000, SADD m 1 a, XADD s 1 f 1, BF.ADD b 1, \
        XGROUP CREATE s readers 0, XREADGROUP GROUP readers reader STREAMS s >, \
        HSET h f 1, HPEXPIREAT h 4000000000000 FIELDS 1 f, JSON.SET j $ [1], \
        FT.CREATE i SCHEMA f TEXT, FT.DICTADD d a, \
        FUNCTION LOAD \"#!lua name=a\\nredis.register_function('a',function() end)\", SHUTDOWN";
    let port = free_port();
    let original = prepare(port, &[data, AS_IN_REDIS]);
    let changes = [
        "PING",
        "DEL m",
        "SET added 1",
        "PEXPIREAT t 4000000000001",
        "HPEXPIREAT h 4000000000001 FIELDS 1 f",
        "JSON.SET j $ [2]",
        "BF.ADD b 2",
        "XGROUP CREATE s g 0",
        "XACK s readers 1",
        "FUNCTION DELETE a",
        "FT.ALIASADD other i",
        "FT.DROPINDEX i",
        "FT.DICTADD d b",
    ];
    for change in changes {
        let copy = format!("cp -aT {} .", original.path().display());
        let dir = prepare(port, &[&copy, &format!("aikv --appendonly no: {change}, SHUTDOWN")]);
        assert_eq!(
            result_of(dir.path(), port, "aikv"),
            if change == "PING" { "new+" } else { "TWO" },
            "{change}"
        );
    }
}

#[test]
fn short_log_fails_the_tools_until_a_repair_accepts_it() {
    for repair in ["--fix", "--truncate-to-timestamp 4000000000"] {
        let port = free_port();
        let dir = prepare(port, &["aikv: SET k old, SHUTDOWN", "cp appendonlydir/*.incr.aof log", STOPPED]);
        shell(dir.path(), "mv log appendonlydir/*.incr.aof");
        for tool in ["check aof .", "inspect .", "restore . --data-dir restored"] {
            assert_contains(&shell(dir.path(), &format!("! {AIKV} {tool}")), "has lost");
        }
        assert_contains(&shell(dir.path(), &format!("{AIKV} history .")), "has lost");
        assert_eq!(result_of(dir.path(), port, "aikv"), "SHORT");
        shell(dir.path(), &format!("{AIKV} check aof {repair} . && {AIKV} check aof ."));
        assert_eq!(result_of(dir.path(), port, "aikv"), "old+");
    }
}

#[test]
fn dump_is_kept_if_a_short_log_is_loaded_without_checksums() {
    let dir = prepare(
        free_port(),
        &[STOPPED, "cp dump.rdb complete", CUT, "aikv --aof-checksum no: SET k x, SAVE"],
    );
    shell(dir.path(), "cmp complete kept-*/dump.rdb");
}

#[test]
fn start_removes_the_record_of_the_length_and_redis_defaults_write_none() {
    let port = free_port();
    for steps in [[STOPPED, "aikv: PING"], [STOPPED, "redis-server: SHUTDOWN"]] {
        let dir = prepare(port, &steps);
        shell(dir.path(), CUT);
        assert_eq!(result_of(dir.path(), port, "aikv"), "nil+", "{steps:?}");
    }
}

#[test]
fn tools_read_the_log_of_a_node_whose_directory_was_a_standalone_server() {
    let (port, cluster_port) = (free_port(), free_port());
    let dir = prepare(port, &["aikv: SHUTDOWN"]);
    let line = format!("aikv --cluster-enabled yes --cluster-port {cluster_port}");
    let node = try_start(dir.path(), port, &line).unwrap();
    wait_until("the slots", || node.connect().inline("CLUSTER ADDSLOTSRANGE 0 16383") == "+OK");
    wait_until("the write", || node.connect().inline("SET k new") == "+OK");
    for command in ["PING", "SAVE"] {
        assert!(node.connect().inline(command).starts_with('+'));
        let (work, from) = (TempDir::new().unwrap(), dir.path().display());
        let tools = format!("{AIKV} history {from}; {AIKV} restore {from} --one-shard --data-dir restored");
        assert_contains(&shell(work.path(), &tools), "Restored 1 key");
    }
}
