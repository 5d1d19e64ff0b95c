//! `aikv inspect --contains` finds a text wherever a file has it, and a removed part of a value is in no
//! later file.

use crate::backup::sources::start_shards;
use crate::backup::{Shell, backup_line, send, start, start_with_large_key};
use aikv_testkit::{Reply, ServerProcess, wait_until};

/// Commands that store `@` in the key `k`, and commands that each remove it and leave the key.
const REMOVALS: &[(&str, &[&str])] = &[
    ("SET k a@", &["SET k b", "GETSET k b", "SETRANGE k 3 bb", "SETBIT k 24 1", "BITFIELD k SET u16 24 0"]),
    ("RPUSH k @ a", &["LPOP k", "LSET k 0 b", "LREM k 0 @", "LTRIM k 1 1", "LMPOP 1 k LEFT", "BLPOP k 1"]),
    ("RPUSH k a @", &["RPOP k", "RPOPLPUSH k other;DEL other", "LMOVE k other RIGHT LEFT;DEL other"]),
    ("SADD k a @", &["SREM k @", "SMOVE k other @;DEL other", "SADD o a;SINTERSTORE k k o"]),
    ("HSET k a b f @", &["HDEL k f", "HSET k f b", "HGETDEL k FIELDS 1 f", "HSETEX k FIELDS 1 f b"]),
    ("HSET k a b @ v", &["HDEL k @", "HEXPIRE k 0 FIELDS 1 @", "HGETEX k PXAT 1 FIELDS 1 @"]),
    ("HSET k a b @ v;HEXPIRE k 999 FIELDS 2 a @", &["HDEL k @"]),
    ("ZADD k 1 @ 2 a", &["ZREM k @", "ZPOPMIN k", "ZMPOP 1 k MIN", "ZREMRANGEBYRANK k 0 0"]),
    ("ZADD k 1 a 2 @", &["ZPOPMAX k", "BZPOPMAX k 1", "ZREMRANGEBYSCORE k 2 2"]),
    ("ZADD k 0 a 0 @", &["ZREMRANGEBYLEX k [@ [@"]),
    ("GEOADD k 1 1 a 2 2 @", &["ZREM k @"]),
    ("XADD k 1 f @;XADD k 2 f a", STREAM_REMOVALS),
    ("XADD k 1 @ v;XADD k 2 f a", STREAM_REMOVALS),
    ("XADD k 1 f a;XADD k 2 @ @;XADD k 3 f a", &["XDEL k 2", "XDEL k 1 2"]),
    ("XADD k 1 f a;XGROUP CREATE k @ 0", &["XGROUP DESTROY k @"]),
    ("XADD k 1 f a;XGROUP CREATE k g 0;XREADGROUP GROUP g @ STREAMS k >", &["XGROUP DELCONSUMER k g @"]),
    ("XADD k 1 f a;XADD k 2 f a;XIDMPRECORD k @ @ 1-0", &["XDEL k 1", "XTRIM k MAXLEN 1"]),
    ("XADD k IDMP p @ * f a", &["XCFGSET k IDMP-DURATION 7"]),
    ("ARSET k 0 a @", &["ARDEL k 1", "ARDELRANGE k 1 1", "ARSET k 1 b", "ARMSET k 1 b"]),
    ("ARRING k 2 @ a", &["ARRING k 2 b"]),
    (
        r#"JSON.SET k $ '{"a":1,"f":["@"]}'"#,
        &[
            "JSON.DEL k $.f",
            "JSON.SET k $.f 1",
            "JSON.MSET k $.f 1",
            "JSON.CLEAR k $.f",
            "JSON.ARRPOP k $.f",
            "JSON.ARRTRIM k $.f 1 0",
            "JSON.MERGE k $.f null",
        ],
    ),
    (r#"JSON.SET k $ '{"a":1,"@":2}'"#, &["JSON.DEL k '$[\"@\"]'"]),
    ("VADD k VALUES 2 1 1 a;VADD k VALUES 2 1 2 @", &["VREM k @"]),
    (
        r#"VADD k VALUES 2 1 1 a;VADD k VALUES 2 1 2 b SETATTR '{"f":"@"}'"#,
        &["VREM k b", "VSETATTR k b ''", "VSETATTR k b {}"],
    ),
    ("TOPK.RESERVE k 1;TOPK.ADD k @", &["TOPK.INCRBY k a 100"]),
    ("FT.SUGADD k a 1;FT.SUGADD k @ 1", &["FT.SUGDEL k @"]),
    ("FT.SUGADD k a 1 PAYLOAD @", &["FT.SUGADD k a 1 PAYLOAD b"]),
    ("FT.DICTADD k a @", &["FT.DICTDEL k @"]),
    ("TS.CREATE k LABELS f @", &["TS.ALTER k LABELS f a"]),
    ("FT.CREATE i SCHEMA f TEXT g TAG;HSET k a b f @ g @", &["HDEL k f g"]),
];
const STREAM_REMOVALS: &[&str] = &[
    "XDEL k 1",
    "XDELEX k IDS 1 1",
    "XTRIM k MAXLEN 1",
    "XTRIM k MINID 2",
    "XADD k MAXLEN 2 3 f a",
    "XGROUP CREATE k g 0;XREADGROUP GROUP g c STREAMS k >;XACKDEL k g IDS 1 1",
];

/// Returns the exit status and the output.
fn search(shell: &Shell, source: impl std::fmt::Display, text: &str) -> (i32, String) {
    let output = shell.command(&format!("aikv inspect {source} --contains '{text}'")).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[track_caller]
fn assert_search(shell: &Shell, source: &str, text: &str, status: i32, parts: &[&str]) {
    let (actual, output) = search(shell, source, text);
    assert!(actual == status && parts.iter().all(|part| output.contains(part)), "{actual}: {output}");
}

fn start_in(shell: &Shell, options: &[&str]) -> ServerProcess {
    shell.run("mkdir -p data");
    ServerProcess::aikv(&shell.dir.path().join("data"), options)
}

#[test]
fn removed_part_of_a_value_is_in_no_later_dump() {
    let shell = Shell::new();
    let server = start_in(&shell, &["--appendonly", "no", "--enable-debug-command", "yes"]);
    let mut client = server.connect();
    // A packed text, a number, and a text that is compressed and needs the encodings of large values.
    for text in ["zq-secret", "4915112345678", &"zq".repeat(60)[..99]] {
        let mut run_and_search = |lines: &str| {
            for line in lines.replace('@', text).split(';').chain(["SAVE"]) {
                let args = line.split(' ').map(|word| word.trim_matches('\'').as_bytes());
                let reply = client.call(&Vec::from_iter(args));
                assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
            }
            search(&shell, "data/dump.rdb", text).0
        };
        for (store, removals) in REMOVALS {
            for removal in *removals {
                assert_eq!(run_and_search(&format!("FLUSHALL;{store}")), 3, "{store} with {text}");
                assert_eq!(run_and_search(removal), 0, "{store};{removal} with {text}");
            }
        }
    }
}

#[test]
fn stream_with_deleted_entries_reloads_with_its_entries_and_its_size() {
    let server = start("");
    for line in ["1 name 70000", "2 other -5", "3 other text", "4 name 1", "5 a b c 123456789012"] {
        send(&server, &format!("XADD k {line}"));
    }
    for deleted in ["5", "1", "4"] {
        send(&server, &format!("XDEL k {deleted}"));
        let read = || ["XRANGE k - +", "XREVRANGE k + -", "DUMP k"].map(|line| send(&server, line));
        let before = read();
        send(&server, "DEBUG RELOAD");
        assert_eq!(read(), before);
    }
}

#[test]
fn recent_idempotency_record_outlives_its_entry_and_a_reload() {
    let server = start("--stream-idmp-duration 9999");
    let id = send(&server, "XADD k IDMP p m * f v");
    send(&server, &format!("XDEL k {}", id.text()));
    send(&server, "DEBUG RELOAD");
    assert_eq!(send(&server, "XADD k IDMP p m * f v"), id);
}

#[test]
fn text_is_found_in_logs_payloads_history_and_old_backups() {
    let (shell, text) = (Shell::new(), "ada@example.com");
    let server = start_in(&shell, &["--appendonly", "yes", "--appendfsync", "always"]);
    let (source, mut client) = (start(""), server.connect());
    // Compression replaces most of the text with a reference to the start of the value.
    send(&source, &format!("SET k xda@example.com{}{text}", "-".repeat(50)));
    let payload = source.connect().try_call_raw(&["DUMP", "k"]).unwrap();
    let payload = &payload[payload.iter().position(|byte| *byte == b'\n').unwrap() + 1..payload.len() - 2];
    assert_eq!(client.call(&[b"RESTORE", b"moved", b"0", payload]), Reply::Text("OK".into()));
    client.call(&[b"JSON.SET", b"json", b"$", br#""M\u00fcller""#]);
    shell.run(&format!("! grep -r {text} data"));
    assert_search(&shell, "data", text, 3, &["incr.aof: command RESTORE \"moved\"", " 0 unchecked"]);
    assert_search(&shell, "data", "Müller", 3, &["command JSON.SET \"json\""]);
    assert_search(&shell, "data", "absent", 0, &["0 with the text"]);

    shell.run(&backup_line(server.port, "backups"));
    send(&server, "DEL moved");
    shell.run(&backup_line(server.port, "backups"));
    assert_search(&shell, "backups", text, 3, &["shard-0.rdb: key \"moved\"", "1 with the text"]);
    send(&server, "BGREWRITEAOF");
    wait_until("the old log is in the history", || {
        let (status, output) = search(&shell, "data", text);
        status == 3 && output.contains("data/history/") && !output.contains("appendonlydir")
    });
}

#[test]
fn text_is_found_in_the_parts_of_an_archive() {
    let (shell, server) = (Shell::new(), start_with_large_key());
    send(&server, "APPEND large -of-the-text");
    shell.run(&format!("mkdir all; {} > all/backup.tar", backup_line(server.port, "-")));
    for source in ["all", "- < all/backup.tar"] {
        assert_search(&shell, source, "end-of-the", 3, &["shard-0.rdb: key \"large\""]);
    }
}

#[test]
fn text_is_found_in_the_log_of_a_node() {
    let (shell, cluster) = (Shell::new(), start_shards(1));
    cluster.run_ok(0, "SET k zq-secret");
    let dir = cluster.nodes[0].connect().line("CONFIG GET dir");
    let Reply::Array(dir) = dir else { panic!("{dir:?}") };
    wait_until("the log has the write", || {
        let (status, output) = search(&shell, dir[1].text(), "zq-secret");
        status == 3 && output.contains("command SET \"k\"")
    });
}

#[test]
fn every_stored_file_of_earlier_releases_can_be_checked() {
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/stored");
    assert_search(&Shell::new(), stored, "zq-absent", 0, &[" 0 unchecked"]);
}

#[test]
fn flagged_stream_entry_of_another_server_is_found() {
    let shell = Shell::new();
    let server = start_in(&shell, &["--appendonly", "no", "--rdbcompression", "no", "--rdbchecksum", "no"]);
    for line in ["XADD k 1 f ab", "XADD k 2 f v", "XDEL k 1", "SAVE"] {
        send(&server, line);
    }
    // Puts the integer 12345 in place of the blanked value, which has the same size.
    let path = shell.dir.path().join("data/dump.rdb");
    let mut dump = std::fs::read(&path).unwrap();
    let at = dump.windows(4).position(|bytes| bytes == b"\x82\0\0\x03").unwrap();
    dump[at..at + 3].copy_from_slice(&[0xf1, 0x39, 0x30]);
    let len = dump.len();
    dump[len - 8..].fill(0);
    std::fs::write(&path, dump).unwrap();
    assert_search(&shell, "data/dump.rdb", "12345", 3, &["key \"k\""]);
}

#[test]
fn file_that_cannot_be_decoded_is_never_clean() {
    let shell = Shell::new();
    let server = start_in(&shell, &["--appendonly", "no"]);
    send(&server, "SET k zq-secret");
    send(&server, "SAVE");
    for damage in [
        "head -c -4 data/dump.rdb",
        "cat data/dump.rdb; echo more",
        "gzip < data/dump.rdb | head -c -4",
        "tail -c +4 data/dump.rdb",
        r"printf '*2\r\n$3\r\nDEL\r\n'",
        r"printf '#RAFT:entry 1 2\r\n'",
    ] {
        shell.run(&format!("mkdir -p bad; ({damage}) > bad/file"));
        assert_search(&shell, "bad", "absent", 1, &["bad/file: unchecked: "]);
    }
    shell.run("cp data/dump.rdb bad; mkdir empty");
    assert_search(&shell, "bad", "zq-secret", 1, &["dump.rdb: key \"k\"", "1 unchecked"]);
    assert_search(&shell, "empty", "absent", 1, &["has no files"]);
    assert_search(&shell, "data", "", 2, &["needs a text"]);
}

#[test]
fn dump_that_is_padded_with_zeros_is_accepted() {
    let (shell, target) = (Shell::new(), start(""));
    let server = start_in(&shell, &["--appendonly", "no"]);
    send(&server, "SET k zq-secret");
    send(&server, "SAVE");
    shell.run("cp data/dump.rdb padded.rdb; truncate -s 200000 padded.rdb");
    shell.run("aikv inspect padded.rdb; aikv restore padded.rdb --dir restored");
    shell.run(&format!("aikv import padded.rdb --to 127.0.0.1:{}", target.port));
    assert_eq!(send(&target, "GET k").text(), "zq-secret");
    assert_search(&shell, "padded.rdb", "zq-secret", 3, &["key \"k\""]);
    shell.fails("echo more >> padded.rdb; aikv inspect padded.rdb", "more data after the RDB");
}
