//! Checks that a threaded snapshot contains exactly the data from the moment at which it started.
//!
//! `SAVE` provides the expected contents. An AOF rewrite then starts with its scan paused, and commands run
//! while the scan advances one bucket at a time. The new base must equal the saved file, and the whole AOF
//! must equal the live data.

use super::generator::{Generator, Request, Timeouts};
use super::snapshot::{Activity, DATABASES, Inspector, assert_equal, call};
use super::{PRIMARY_OPTIONS, assert_no_replay_errors, commands_with, run_ok, start_with_aof};
use aikv_config::Config;
use aikv_db::command::spec::Flags;
use aikv_db::value::{EncodingLimits, Entry, ListpackValue, ValueType, digest::value_digest, hash};
use aikv_persistence::rdb::read::{ChecksumMode, RejectReason};
use aikv_persistence::rdb::{AccessInfo, Compression, RdbLoadStatus, RdbLoader, RdbVisitor, dump::dump};
use aikv_sys::util::digest::{hex, sha1};
use aikv_sys::util::rng::{test_seed, test_size};
use aikv_testkit::{Client, ServerProcess, wait_until};
use std::collections::BTreeSet;
use std::path::Path;

const ROUNDS: usize = 8;
const ROUNDS_LONG: usize = 1000;
const STEPS_PER_ROUND: usize = 40;
const COMMANDS_PER_STEP: usize = 5;

/// Adds `ARGV[1]` elements to one key of each collection type.
const GROW: &str = "local suffix = ARGV[2] for i = 1, ARGV[1] do \
    redis.pcall('RPUSH', 'list:' .. suffix, i) redis.pcall('SADD', 'set:' .. suffix, 'm' .. i) \
    redis.pcall('HSET', 'hash:' .. suffix, i, i) redis.pcall('ZADD', 'sorted-set:' .. suffix, i, 'm' .. i) \
    if i <= 200 then redis.pcall('XADD', 'stream:' .. suffix, '5-*', 'a', i) end end";

/// One line of text for each key and function library of an RDB file.
#[derive(Default)]
struct Contents {
    db: u64,
    lines: BTreeSet<String>,
}

impl RdbVisitor for Contents {
    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason> {
        self.db = db;
        Ok(())
    }

    fn on_entry(&mut self, entry: Entry, _: AccessInfo) -> Result<(), RejectReason> {
        // The digest omits expire times, consumer groups and the cursors of arrays.
        let mut details = BTreeSet::new();
        if entry.kind() == ValueType::Stream as u8 || entry.kind() == ValueType::Array as u8 {
            details.insert(hex(&sha1(&dump(&entry, Compression::Off))));
        } else if entry.kind() == ValueType::Hash as u8 {
            let name = |field: ListpackValue<'_>| match field {
                ListpackValue::Int(number) => number.to_string(),
                ListpackValue::Str(bytes) => bytes.escape_ascii().to_string(),
            };
            let fields = hash::view_with_expired(&entry).iter();
            details.extend(fields.filter_map(|item| Some(format!("{} {}", name(item.field), item.expiry?))));
        }
        let (key, digest) = (entry.key().escape_ascii(), hex(&value_digest(&entry)));
        let attributes = (entry.expiry(), entry.is_blessed());
        let is_new = self.lines.insert(format!("{} {key} {digest} {attributes:?} {details:?}", self.db));
        if is_new { Ok(()) } else { Err(RejectReason::Other(format!("duplicate key {key}"))) }
    }

    fn on_empty_key(&mut self, key: &[u8]) {
        panic!("{} is empty", key.escape_ascii());
    }

    fn on_function_library(&mut self, source: &[u8]) -> Result<(), RejectReason> {
        self.lines.insert(source.escape_ascii().to_string());
        Ok(())
    }

    fn on_module_aux(&mut self, module: &str) -> Result<(), RejectReason> {
        Err(RejectReason::other(module))
    }

    fn on_unknown_module_value(&mut self, module: &str, _: &[u8]) -> Result<(), RejectReason> {
        Err(RejectReason::other(module))
    }
}

fn read_rdb(path: &Path) -> BTreeSet<String> {
    let (file, limits) =
        (std::fs::File::open(path).unwrap(), EncodingLimits::from_config(&Config::default()));
    let (mut loader, mut contents) =
        (RdbLoader::new(file, limits, ChecksumMode::Verify), Contents::default());
    while loader.step(&mut contents, 1 << 20).expect("a valid RDB") == RdbLoadStatus::More {}
    contents.lines
}

/// Runs `workload` during a snapshot. Returns an error unless the snapshot has the data from before the
/// workload.
fn check_snapshot(
    server: &ServerProcess,
    client: &mut Client,
    workload: impl FnOnce(&mut Client),
) -> Result<(), String> {
    for line in ["DEBUG SET-ACTIVE-EXPIRE 0", "SAVE", "DEBUG SNAPSHOT PAUSE"] {
        run_ok(client, line);
    }
    assert_eq!(client.inline("BGREWRITEAOF"), "+Background append only file rewriting started");
    workload(client);
    run_ok(client, "DEBUG SNAPSHOT RESUME");
    wait_until("the AOF rewrite", || client.info("aof_rewrite_in_progress") == "0");
    if client.info("aof_last_bgrewrite_status") != "ok" {
        return Err(server.log());
    }
    let aof_dir = server.dir().join("appendonlydir");
    let manifest = std::fs::read_to_string(aof_dir.join("appendonly.aof.manifest")).unwrap();
    let base = manifest.split_whitespace().find(|word| word.ends_with(".base.rdb")).expect("a base");
    let (expected, found) = (read_rdb(&server.dir().join("dump.rdb")), read_rdb(&aof_dir.join(base)));
    let differences: Vec<&String> = expected.symmetric_difference(&found).collect();
    if differences.is_empty() { Ok(()) } else { Err(format!("{differences:#?}")) }
}

/// Fills both databases with values of every type and of every size class.
fn populate(client: &mut Client, generator: &mut Generator, round: usize) {
    run_ok(client, "FLUSHALL");
    for db in 0..DATABASES {
        run_ok(client, &format!("SELECT {db}"));
        run_ok(client, "DEBUG POPULATE 60 filler");
        for request in [generator.setup(), generator.setup()].concat() {
            call(client, &request);
        }
    }
    // The sizes cover the three ways in which a snapshot captures a value. It copies a small value, shares a
    // medium one, and shares a large one and writes it first.
    let elements = [1, 200, 1, 1100][round % 4].to_string();
    call(client, &["EVAL", GROW, "0", &elements, &generator.below(2).to_string()]);
    let key = generator.any_key();
    generator.remember_payloads(&[call(client, &[&b"DUMP"[..], &key]), call(client, &["FUNCTION", "DUMP"])]);
}

fn fuzz(rounds: usize) {
    let (server, target) =
        (start_with_aof(&format!("{PRIMARY_OPTIONS} --snapshot-method thread")), start_with_aof(""));
    let (mut client, inspector) = (server.connect(), Inspector::new());
    let mut generator = Generator::new(test_seed(), target.port);
    let writes = commands_with(Flags::WRITE | Flags::MAY_REPLICATE);
    let all = commands_with(Flags::WRITE | Flags::MAY_REPLICATE | Flags::READONLY);
    for round in 0..rounds {
        populate(&mut client, &mut generator, round);
        let mut history: Vec<Request> = Vec::new();
        let result = check_snapshot(&server, &mut client, |client| {
            for _ in 0..STEPS_PER_ROUND {
                run_ok(client, &format!("SELECT {}", generator.below(DATABASES)));
                run_ok(client, &format!("DEBUG SET-ACTIVE-EXPIRE {}", generator.below(2)));
                let specs = generator.choose_commands(&all, &writes);
                for _ in 0..COMMANDS_PER_STEP {
                    let spec = generator.choose_command(&specs);
                    let request = generator.request(spec, Timeouts::Short);
                    call(client, &request);
                    history.push(request);
                }
                run_ok(client, "DEBUG SNAPSHOT STEP");
            }
        });
        result.unwrap_or_else(|differences| panic!("round {round}: {differences}"));
        let live = inspector.read_all(&mut client, Activity::Ignore);
        run_ok(&mut client, "DEBUG LOADAOF");
        assert_equal("an AOF replay", &live, &inspector.read_all(&mut client, Activity::Ignore), &history);
        assert_no_replay_errors(&server, &mut client);
    }
    assert_eq!(client.info("total_forks"), "0");
}

#[test]
fn snapshot_is_unaffected_by_later_commands() {
    fuzz(test_size(ROUNDS / 3, ROUNDS));
}

#[test]
#[ignore = "takes minutes; run with make fuzz"]
fn snapshot_is_unaffected_by_later_commands_long() {
    fuzz(ROUNDS_LONG);
}

const BARRIER_SETUP: &[&str] = &[
    "DEBUG SET-ACTIVE-EXPIRE 0",
    "FLUSHALL",
    "SET string 1",
    "SET expired 1 PX 1",
    "HSET hash kept 1 expired 2",
    "HPEXPIRE hash 1 FIELDS 1 expired",
    "XADD stream 1 a 1",
    "XGROUP CREATE stream group 0",
    "XREADGROUP GROUP group consumer STREAMS stream >",
    "DEBUG SLEEP 0.003",
];

/// The name of each snapshot write barrier, a command that depends on that barrier, and the number of keys
/// that remain after the command.
const BARRIER_CASES: &[(&str, &str, usize)] = &[
    ("write", "SET string 2", 4),
    ("read-mut", "XACK stream group 1", 4),
    ("update", "HGET hash expired", 4),
    ("lazy-expire", "GET expired", 3),
    ("remove", "DEL string", 3),
    ("remove-by-hash", "DEBUG SET-ACTIVE-EXPIRE 1", 3),
    ("flush", "FLUSHDB", 0),
];

#[test]
fn oracle_fails_without_any_one_barrier() {
    let server = start_with_aof("--snapshot-method thread --hz 100");
    let mut client = server.connect();
    for (barrier, command, keys) in BARRIER_CASES {
        for skipped in ["none", barrier] {
            for line in BARRIER_SETUP {
                run_ok(&mut client, line);
            }
            run_ok(&mut client, &format!("DEBUG SNAPSHOT SKIP-BARRIER {skipped}"));
            let result = check_snapshot(&server, &mut client, |client| {
                run_ok(client, command);
                wait_until("the effect of the command", || client.inline("DBSIZE") == format!(":{keys}"));
            });
            assert_eq!(result.is_ok(), skipped == "none", "{command} without {skipped}: {result:?}");
        }
    }
    assert!(server.log().contains("the snapshot has 3 keys of database 0 instead of 4"));
}

#[test]
fn snapshot_follows_swapped_moved_and_flushed_keys() {
    let server = start_with_aof("--snapshot-method thread");
    let mut client = server.connect();
    for line in ["SELECT 1", "DEBUG POPULATE 200 one", "SELECT 0", "DEBUG POPULATE 200 zero"] {
        run_ok(&mut client, line);
    }
    let lines =
        ["MOVE zero:1 1", "RENAME zero:2 zero:3", "SWAPDB 0 2", "SWAPDB 1 0", "FLUSHDB", "SET one:1 new"];
    let result = check_snapshot(&server, &mut client, |client| {
        for line in lines {
            run_ok(client, "DEBUG SNAPSHOT STEP");
            run_ok(client, line);
        }
    });
    assert_eq!(result, Ok(()));
}
