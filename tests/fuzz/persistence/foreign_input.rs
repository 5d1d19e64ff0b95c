//! Tests of input that AiKv does not produce itself: files and payloads from other servers, and a primary that
//! sends what this replica cannot apply.

use super::snapshot::{Value, call};
use super::{rewrite_aof, run_ok, start_with_aof};
use crate::AIKV;
use aikv_sys::util::checksum::Crc64;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Readiness, Reply, ServerProcess, encode_request, http_get, wait_until};
use std::net::TcpListener;

const REPLID: &str = "0123456789012345678901234567890123456789";
/// The start of a JSON value: the RDB type and the module ID. The last byte of the ID, which is the encoding
/// version, is left out.
const JSON_HEADER: &[u8] = b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c";

/// Returns an RDB file without a checksum.
fn rdb(body: &[u8]) -> Vec<u8> {
    [b"REDIS0011", body, b"\xff\0\0\0\0\0\0\0\0"].concat()
}

fn aux_field(name: &str, value: &str) -> Vec<u8> {
    [&[0xfa, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
}

/// Runs RESTORE with an encoded value.
fn restore(client: &mut Client, key: &str, value: &[u8]) -> Reply {
    let body = [value, &[10, 0]].concat();
    let mut checksum = Crc64::new();
    checksum.update(&body);
    client.call(&[b"RESTORE", key.as_bytes(), b"0", &[&body[..], &checksum.value().to_le_bytes()].concat()])
}

fn encode_lines(lines: &[&str]) -> Vec<u8> {
    lines.iter().flat_map(|line| encode_request(&line.split(' ').collect::<Vec<_>>())).collect()
}

fn text(text: &str) -> Reply {
    Reply::Text(text.to_owned())
}

/// A replica whose primary is played by the test.
struct ScriptedPrimary {
    replica: ServerProcess,
    link: Client,
}

impl ScriptedPrimary {
    /// Starts a replica and replies to its handshake with a full resync.
    fn start(options: &str, rdb: &[u8]) -> ScriptedPrimary {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
        let port = listener.local_addr().expect("the listener has an address").port();
        let replica = start_with_aof(&format!("--replicaof 127.0.0.1 {port} {options}"));
        let stream = listener.accept().expect("the replica connects").0;
        stream.set_read_timeout(Some(aikv_testkit::TEST_TIMEOUT)).expect("set a timeout");
        let mut link = Client::new(stream);
        let header = format!("+PONG\r\n+OK\r\n+OK\r\n+OK\r\n+FULLRESYNC {REPLID} 0\r\n${}\r\n", rdb.len());
        link.send_raw(&[header.as_bytes(), rdb].concat());
        ScriptedPrimary { replica, link }
    }

    /// Sends commands, and returns a connection to the replica once it has applied them.
    fn replicate(&mut self, lines: &[&str]) -> Client {
        self.send(&[lines, &["SET done 1"]].concat());
        let mut client = self.replica.connect();
        wait_until("the replica to apply the commands", || client.line("GET done") == text("1"));
        assert_eq!(client.info("unexpected_error_replies"), "0", "{}", self.replica.log());
        client
    }

    fn send(&mut self, lines: &[&str]) {
        self.link.send_raw(&encode_lines(lines));
    }

    /// Asserts that the replica disconnects, logs the reason and keeps running as a replica.
    #[track_caller]
    fn assert_disconnects(mut self, reason: &str) {
        wait_until(reason, || self.replica.log().contains(reason));
        self.link.read_until_closed();
        let mut client = self.replica.connect();
        assert_eq!(client.info("master_link_status"), "down");
        assert_eq!(client.line("EXISTS late"), Reply::Int(0));
    }
}

#[test]
fn rdb_that_cannot_be_applied_breaks_link() {
    let invalid_library = b"\xf5\x0f#!lua name=a\n)(";
    for load in ["disabled", "swapdb"] {
        let options = format!("--repl-diskless-load {load}");
        ScriptedPrimary::start(&options, &rdb(&aux_field("repl-stream-db", "99")))
            .assert_disconnects("The primary has selected database 99, but there are only 16");
        ScriptedPrimary::start(&options, &rdb(b"\xfe\x3f\0\x04late\x011")).assert_disconnects("database 63");
        ScriptedPrimary::start(&options, &rdb(invalid_library))
            .assert_disconnects("Error compiling function");
    }
}

#[test]
fn command_that_cannot_be_applied_breaks_link() {
    let cases = [
        ("SELECT 16", "selected a database that does not exist"),
        ("SWAPDB 0 16", "selected a database that does not exist"),
        ("REPLICAOF NO ONE", "The primary sent 'replicaof'"),
        ("SYNC", "The primary sent 'sync'"),
        ("SUBSCRIBE a", "The primary sent 'subscribe'"),
        ("SETRANGE k 9223372036854775807 x", "larger than the memory"),
        ("SETBIT done 9223372036854775807 1", "larger than the memory"),
        ("BITFIELD k SET u8 9000000000000000000 1", "larger than the memory"),
    ];
    for (command, reason) in cases {
        let mut primary = ScriptedPrimary::start("", &rdb(b""));
        primary.replicate(&[]);
        primary.send(&[command, "SET late 1"]);
        primary.assert_disconnects(reason);
    }
}

#[test]
fn partly_applied_transaction_is_not_requested_again() {
    let mut primary = ScriptedPrimary::start("", &rdb(b""));
    let mut client = primary.replicate(&[]);
    primary.send(&["MULTI", "INCR n", "SETBIT k 9223372036854775807 1", "EXEC"]);
    primary.link.read_until_closed();
    assert_ne!(client.info("master_replid"), REPLID);
}

#[test]
fn internal_search_commands_of_redis_are_applied() {
    let lines = [
        "_FT._CREATEIFNX old SCHEMA t TEXT",
        "_FT._CREATEIFNX new SCHEMA k TAG",
        "_FT._ALTERIFNX new SCHEMA ADD t TEXT",
        "_FT._ALIASADDIFNX spare old",
        "_FT.ALIASUPDATE live new",
        "_ft.synupdate new g car auto",
        "_FT.DICTADD words aa",
        "_FT._DROPINDEXIFX spare _FORCEKEEPDOCS",
        "HSET doc t car",
    ];
    let dir = tempfile::tempdir().expect("create a directory");
    std::fs::write(dir.path().join("appendonly.aof"), encode_lines(&lines)).expect("write the file");
    let loaded = ServerProcess::aikv(dir.path(), &["--appendonly", "yes"]);
    let mut primary = ScriptedPrimary::start("", &rdb(b""));
    for mut client in [primary.replicate(&lines), loaded.connect()] {
        assert_eq!(client.line("FT._LIST"), Reply::Array(vec![text("new")]));
        assert_eq!(
            client.line("FT.SEARCH live auto NOCONTENT"),
            Reply::Array(vec![Reply::Int(1), text("doc")])
        );
        assert_eq!(client.line("FT.DICTDUMP words"), Reply::Array(vec![text("aa")]));
        assert!(client.inline("_FT.DICTADD words bb").starts_with("-ERR unknown command"));
    }
}

#[test]
fn forms_of_redis_8_12_are_applied_and_logged_as_older_ones() {
    const VECTOR: &str = "TYPE FLOAT32 DIM 2 COMPRESSION SQ8 DISTANCE_METRIC L2 TRAINING_THRESHOLD 0";
    let create =
        format!("_FT._CREATEIFNX i LANGUAGE malay STOPWORDS 2 language x SCHEMA v VECTOR HNSW 10 {VECTOR}");
    let alter = format!("_FT._ALTERIFNX i SCHEMA ADD w VECTOR HNSW 10 {VECTOR} t TEXT");
    let lines = [
        "TOPK.RESERVE top 3",
        "TOPK._ADD_SEEDED top 917 tea",
        "TOPK._INCRBY_SEEDED top 42 rice 5",
        "BITCONVERT empty",
        "SET a a",
        "BITCONVERT a",
        "SETBIT b 6 1",
        "BITROAROP OR c a b",
        "CMS.INITBYDIM cms 10 2 CELL_SIZE 4",
        &create,
        &alter,
        "HSET doc t makanan",
    ];
    let mut primary = ScriptedPrimary::start("", &rdb(b""));
    let mut replica = primary.replicate(&lines);
    let (written, logged) = (tempfile::tempdir().expect("create a directory"), start_with_aof(""));
    std::fs::write(written.path().join("appendonly.aof"), encode_lines(&lines)).expect("write the file");
    let loaded = ServerProcess::aikv(written.path(), &["--appendonly", "yes"]);
    let (mut sender, mut stream) = (logged.connect(), logged.connect());
    stream.send_raw(b"SYNC\r\n");
    wait_until("the replica", || sender.info("slave0").contains("online"));
    for line in lines {
        assert!(!matches!(sender.line(line.trim_start_matches('_')), Reply::Error(_)), "{line}");
    }
    for client in [&mut replica, &mut loaded.connect(), &mut sender] {
        assert_eq!(client.line("TOPK.LIST top"), Reply::Array(vec![text("rice"), text("tea")]));
        assert_eq!(client.line("MGET empty a c"), Reply::Array(vec![text(""), text("a"), text("c")]));
        assert_eq!(
            client.line("FT.SEARCH i makan NOCONTENT"),
            Reply::Array(vec![Reply::Int(1), text("doc")])
        );
    }
    assert!(sender.inline("CMS.INITBYPROB other 0.1 0.1 CELL_SIZE 8").contains("CELL_SIZE"));
    run_ok(&mut sender, "SET end 1");
    sender.send_raw(b"SHUTDOWN NOSAVE\r\n");
    let stream = stream.read_until_closed().to_uppercase();
    assert!(stream.contains("INDONESIAN") && stream.contains("TOPK.INCRBY"), "{stream}");
    for word in ["SEEDED", "BITCONVERT", "BITROAROP", "CELL_SIZE", "MALAY", "SQ8", "TRAINING"] {
        assert!(!stream.contains(word), "{word}");
    }
}

#[test]
fn json_writes_that_create_deep_paths_are_not_lost_silently() {
    let mut primary = ScriptedPrimary::start("--hide-user-data-from-log no", &rdb(b""));
    let mut client = primary.replicate(&["JSON.SET k $ {}"]);
    primary.send(&[
        "JSON.SET k $.a.b 1",
        "JSON.MERGE k $.a.b 1",
        "JSON.NUMINCRBY k $.n 1",
        "JSON.ARRAPPEND k $.l 1",
    ]);
    wait_until("the skipped writes", || client.info("replica_skipped_writes") == "4");
    assert!(primary.replica.log().contains("json-auto-create-deep-paths"));
}

#[test]
fn count_min_sketch_with_another_cell_size_is_refused_by_name() {
    // The module ID of `CMSk-TYPE` in encoding 1, then the width, the depth, the count and the cell size.
    let value = b"\x07\x01k\x81\x08\xc4\xa4\xf9\x36\x0f\x10\x01\x02\x01\x02\x01\x02\x00\x02\x01\x05\x01\0\0";
    let dir = tempfile::tempdir().expect("create a directory");
    std::fs::write(dir.path().join("dump.rdb"), rdb(value)).expect("write the file");
    let check =
        std::process::Command::new(AIKV).current_dir(&dir).args(["check", "rdb", "dump.rdb"]).output();
    assert!(String::from_utf8_lossy(&check.expect("run the check").stdout).contains("CELL_SIZE"));
}

#[test]
fn skipped_writes_are_reported_until_a_full_resync() {
    let (primary, dir, web) =
        (start_with_aof(""), tempfile::tempdir().expect("create a directory"), free_port());
    let options = format!("--appendonly yes --metrics-port {web} --replicaof 127.0.0.1 {}", primary.port);
    let start_replica = || ServerProcess::aikv(dir.path(), &options.split(' ').collect::<Vec<_>>());
    let wait_for = |path: &str, part: &str| wait_until(part, || http_get(web, path).contains(part));
    let (mut replica, mut client) = (start_replica(), primary.connect());
    wait_for("/health", "200 OK");
    run_ok(&mut client, "DEBUG REPLICATE UNKNOWN.SET k");
    wait_until("the skipped write", || replica.connect().info("replica_skipped_writes") == "1");
    // The base file must keep the first write, and the replay must count the second one again.
    rewrite_aof(&mut replica.connect());
    run_ok(&mut client, "DEBUG REPLICATE RENAME missing k");
    wait_for("/metrics", "redis_replica_skipped_writes 2\n");
    replica.shut_down(b"NOSAVE");
    let _replica = start_replica();
    wait_for("/health", "not ready: this replica skipped 2");
    wait_for("/readyz", "200 OK");
    run_ok(&mut client, "DEBUG CHANGE-REPL-ID");
    run_ok(&mut client, "CLIENT KILL TYPE replica");
    wait_for("/health", "200 OK");
}

#[test]
fn stored_offset_in_missing_database_is_ignored_at_startup() {
    let dir = tempfile::tempdir().expect("create a directory");
    let fields = [
        ("repl-stream-db", "99"),
        ("repl-id", REPLID),
        ("repl-offset", "5"),
        ("ctime", "-9223372036854775808"),
    ];
    let fields: Vec<u8> = fields.iter().flat_map(|(name, value)| aux_field(name, value)).collect();
    std::fs::write(dir.path().join("dump.rdb"), rdb(&[&fields[..], b"\0\x01k\x011"].concat()))
        .expect("write the file");
    let server = ServerProcess::start(AIKV, dir.path(), &["--save", ""], Readiness::Serving);
    let mut client = server.connect();
    assert_eq!(client.line("GET k"), text("1"));
    assert_ne!(client.info("master_replid2"), REPLID);
}

#[test]
fn limits_for_clients_do_not_apply_to_primary_or_aof() {
    // A hash in Valkey's encoding, whose field expires at `i64::MAX`.
    let valkey_hash = b"VALKEY080\x16\x01v\x01\x01a\x011\xff\xff\xff\xff\xff\xff\xff\x7f\xff\0\0\0\0\0\0\0\0";
    let mut primary = ScriptedPrimary::start("", valkey_hash);
    let mut client = primary.replicate(&[
        "HSETEX h PXAT 253402300799000 FIELDS 1 a 1",
        "HSETEX h FIELDS 1 b 1 PXAT 9223372036854775807",
        "SETRANGE long 2000000 x",
        "XADD x 1 f v",
        "XGROUP CREATE x g 0",
        // The primary's clock may be ahead.
        "XCLAIM x g c 0 1 TIME 4000000000000 RETRYCOUNT 1 FORCE",
    ]);
    let latest = Reply::Int((1 << 48) - 1);
    run_ok(&mut client, "REPLICAOF NO ONE");
    run_ok(&mut client, "CONFIG SET aof-use-rdb-preamble no");
    for _ in 0..2 {
        let times = Reply::Array(vec![Reply::Int(253_402_300_799_000), latest.clone()]);
        assert_eq!(client.line("HPEXPIRETIME h FIELDS 2 a b"), times);
        assert_eq!(client.line("HPEXPIRETIME v FIELDS 1 a"), Reply::Array(vec![latest.clone()]));
        assert_eq!(client.line("STRLEN long"), Reply::Int(2_000_001));
        assert!(format!("{:?}", client.line("XINFO STREAM x FULL")).contains("4000000000000"));
        rewrite_aof(&mut client);
        run_ok(&mut client, "DEBUG LOADAOF");
    }
}

#[test]
fn primary_decides_which_messages_are_duplicates() {
    let mut primary = ScriptedPrimary::start("", &rdb(b""));
    let mut client = primary.replicate(&[
        "XADD x IDMP p m 1-0 f v",
        // Redis propagates a duplicate unchanged. By the replica's clock, the IDMP record of the original
        // message has long expired.
        "XADD x IDMP p m * f v",
        // The IDMP record has now expired on the primary too, so this message is a new entry.
        "XADD x IDMP p m 2-0 f v",
    ]);
    let entries = call(&mut client, &["XRANGE", "x", "-", "+"]);
    let ids: Vec<&[u8]> = entries.items().iter().map(|entry| entry.items()[0].bytes()).collect();
    assert_eq!(ids, [b"1-0", b"2-0"]);
}

#[test]
fn restore_accepts_only_json_that_loads_again() {
    let server = start_with_aof("");
    let mut client = server.connect();
    let cbor = |levels: usize, innermost: &[u8]| {
        let bytes = [&vec![0x81; levels - 1][..], innermost].concat();
        [JSON_HEADER, &[4, 5], &(0x4000 | bytes.len() as u16).to_be_bytes(), &bytes, &[0]].concat()
    };
    // An array, an object and a typed array.
    for (key, innermost) in [("a", &b"\x80"[..]), ("b", b"\xa1aa\x01"), ("c", b"\xd8\x48\x41\x01")] {
        assert_eq!(
            restore(&mut client, key, &cbor(257, innermost)),
            Reply::Error("ERR Bad data format".into())
        );
        assert_eq!(restore(&mut client, key, &cbor(256, innermost)), text("OK"));
    }
    run_ok(&mut client, "DEBUG RELOAD");
    assert_eq!(client.line("DBSIZE"), Reply::Int(3));
}

#[test]
fn values_from_old_versions_load() {
    let server = start_with_aof("");
    let mut client = server.connect();
    // RedisJSON 1 stores integers with the opcode for unsigned numbers.
    let minus_one = [JSON_HEADER, b"\0\x02\x08\x02\x81", &[0xff; 8], &[0]].concat();
    assert_eq!(restore(&mut client, "j", &minus_one), text("OK"));
    assert_eq!(client.line("JSON.GET j"), text("-1"));
    // A Redis 5 stream with one entry and a stored length of 3.
    run_ok(&mut client, "CONFIG SET rdbcompression no");
    run_ok(&mut client, "XADD x 1-1 f v");
    let Value::Bytes(payload) = call(&mut client, &["DUMP", "x"]) else { panic!("the key exists") };
    let node_end = payload.iter().position(|byte| *byte == 0xff).expect("a listpack ends with 0xff");
    assert_eq!(
        restore(&mut client, "y", &[b"\x0f", &payload[1..=node_end], b"\x03\x01\x01\0"].concat()),
        text("OK")
    );
    assert_eq!(client.line("XLEN y"), Reply::Int(1));
}
