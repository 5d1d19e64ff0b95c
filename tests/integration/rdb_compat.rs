//! Exchanges RDB files and `DUMP` payloads with a real `redis-server` (7.0 or 8). One server saves, the
//! other loads, and their digests must match. Set `AIKV_SEED` to change the seed.

use crate::AIKV;
use aikv_sys::util::rng::Rng;
use aikv_testkit::{Client, Reply, ServerProcess, reference};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output};
use tempfile::TempDir;

/// Number of keys in each exchange.
const KEYS: u64 = 150;

const OPTIONS: &[&str] = &["--bind", "127.0.0.1", "--save", "", "--enable-debug-command", "yes"];

type StartFn = fn(&Path) -> ServerProcess;

fn start_aikv(dir: &Path) -> ServerProcess {
    ServerProcess::program(AIKV, dir, OPTIONS)
}

fn start_redis(dir: &Path) -> ServerProcess {
    ServerProcess::program(&reference("redis-7"), dir, OPTIONS)
}

/// Runs a command, asserts that it does not return an error, and returns the encoded reply.
fn call_ok(client: &mut Client, args: &[&[u8]]) -> Vec<u8> {
    let reply = client.try_call_raw(args).expect("the server replies");
    let arg_text = || args.iter().map(|arg| String::from_utf8_lossy(arg)).collect::<Vec<_>>();
    assert!(!reply.starts_with(b"-"), "{:?} failed: {}", arg_text(), String::from_utf8_lossy(&reply));
    reply
}

/// Returns the `DUMP` payload of a key.
fn dump(client: &mut Client, key: &[u8]) -> Vec<u8> {
    let reply = call_ok(client, &[b"DUMP", key]);
    assert!(reply.starts_with(b"$") && !reply.starts_with(b"$-"), "expected a bulk string, got {reply:?}");
    let header_end = reply.iter().position(|byte| *byte == b'\n').expect("a header line");
    reply[header_end + 1..reply.len() - 2].to_vec()
}

fn seeded_rng() -> Rng {
    let seed = std::env::var("AIKV_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    println!("AIKV_SEED={seed}");
    Rng::from_seed(seed)
}

fn text(rng: &mut Rng) -> Vec<u8> {
    match rng.below(8) {
        0 => (rng.next_u64() as i64 >> rng.below(64)).to_string().into_bytes(),
        1 => vec![b'a' + rng.below(3) as u8; rng.below(3000) as usize],
        2 => (0..rng.below(200)).map(|_| rng.next_u64() as u8).collect(),
        3 => Vec::new(),
        _ => format!("word:{}", rng.below(200)).into_bytes(),
    }
}

/// Sets a key to a random value of a random type.
fn fill_key(client: &mut Client, rng: &mut Rng, key: &[u8]) {
    let elements = 1 + if rng.below(3) == 0 { rng.below(600) } else { rng.below(12) };
    let kind = rng.below(6);
    let small = rng.below(2) == 0;
    for i in 0..if kind == 0 { 1 } else { elements } {
        let element = if small { format!("e{}", rng.below(500)).into_bytes() } else { text(rng) };
        // Use integer scores, because Redis 7.0 digests other scores differently. See `FLOATS`.
        let number = (rng.below(2000) as i64 - 1000).to_string();
        match kind {
            0 => drop(call_ok(client, &[b"SET", key, &element])),
            1 => drop(call_ok(client, &[b"RPUSH", key, &element])),
            2 if rng.below(2) == 0 => drop(call_ok(client, &[b"SADD", key, number.as_bytes()])),
            2 => drop(call_ok(client, &[b"SADD", key, if small { number.as_bytes() } else { &element }])),
            3 => drop(call_ok(client, &[b"ZADD", key, number.as_bytes(), &element])),
            4 => drop(call_ok(client, &[b"HSET", key, &element, number.as_bytes()])),
            _ => {
                let id = format!("{}-{}", 1000 + i / 3, i % 3 + 1);
                call_ok(client, &[b"XADD", key, id.as_bytes(), b"f", &element, b"g", number.as_bytes()]);
                if rng.below(10) == 0 {
                    call_ok(client, &[b"XDEL", key, id.as_bytes()]);
                }
            }
        }
    }
    if kind == 5 && rng.below(2) == 0 {
        // Deliver at least one entry. A consumer that was never active needs RDB version 11, which Redis 7.0
        // cannot read.
        call_ok(client, &[b"XADD", key, b"9000-1", b"last", b"entry"]);
        call_ok(client, &[b"XGROUP", b"CREATE", key, b"readers", b"0"]);
        let group = [&b"XREADGROUP"[..], b"GROUP", b"readers", b"Alice"];
        call_ok(client, &[&group[..], &[b"COUNT", b"3", b"STREAMS", key, b">"]].concat());
    }
    if rng.below(4) == 0 {
        call_ok(
            client,
            &[b"PEXPIREAT", key, format!("{}", 4_000_000_000_000u64 + rng.below(1000)).as_bytes()],
        );
    }
}

/// Scores that the two servers format differently. They are compared by value, in both sorted set encodings.
const FLOATS: &[&str] = &["0.1", "-2.5e100", "1234567890123456789", "inf", "-inf", "3.5", "-0", "1e-300"];

fn fill_floats(client: &mut Client) {
    for (i, score) in FLOATS.iter().enumerate() {
        call_ok(client, &[b"ZADD", b"floats", score.as_bytes(), format!("m{i}").as_bytes()]);
        call_ok(client, &[b"ZADD", b"floats:big", score.as_bytes(), format!("{i:0200}").as_bytes()]);
    }
}

fn floats(client: &mut Client) -> Vec<f64> {
    let mut all = Vec::new();
    for key in ["floats", "floats:big"] {
        let Reply::Array(pairs) = client.line(&format!("ZRANGE {key} 0 -1 WITHSCORES")) else {
            panic!("expected an array")
        };
        for score in pairs.into_iter().skip(1).step_by(2) {
            let Reply::Text(score) = score else { panic!("expected a score, got {score:?}") };
            all.push(score.parse::<f64>().expect("the score is a number"));
        }
    }
    assert_eq!(all.len(), 2 * FLOATS.len());
    all
}

fn fill(client: &mut Client, rng: &mut Rng) {
    for option in ["hash-max-listpack-entries 64", "zset-max-listpack-entries 64", "list-compress-depth 1"] {
        client.inline(&format!("CONFIG SET {option}"));
    }
    for i in 0..KEYS {
        if i % 40 == 0 {
            client.inline(&format!("SELECT {}", rng.below(4)));
        }
        fill_key(client, rng, format!("key:{i}").as_bytes());
    }
    client.inline("SELECT 0");
}

fn assert_success(output: &Output) {
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{out}{err}");
}

/// Fills and saves one server, then verifies that both servers load the same data from its RDB.
fn exchange(rng: &mut Rng, from: StartFn, to: StartFn, checker: &mut Command) {
    let dir = TempDir::new().expect("create a temporary directory");
    let source = from(dir.path());
    let mut client = source.connect();
    fill(&mut client, rng);
    let digest = client.inline("DEBUG DIGEST");
    fill_floats(&mut client);
    let scores = floats(&mut client);
    assert_eq!(client.inline("SAVE"), "+OK");
    drop(source);
    assert_success(&checker.arg("dump.rdb").current_dir(dir.path()).output().unwrap());
    for start in [to, from] {
        let server = start(dir.path());
        let mut client = server.connect();
        for _ in 0..2 {
            assert_eq!(floats(&mut client), scores);
            client.inline("DEL floats floats:big");
            assert_eq!(client.inline("DEBUG DIGEST"), digest, "the loaded data differs");
            // The loaded data must also survive a save and reload by this server.
            fill_floats(&mut client);
            assert_eq!(client.inline("DEBUG RELOAD"), "+OK");
        }
    }
}

#[test]
#[ignore = "needs redis-7"]
fn redis_loads_rdb_saved_by_aikv() {
    let mut checker = Command::new(reference("redis-7"));
    exchange(&mut seeded_rng(), start_aikv, start_redis, checker.arg0("redis-check-rdb"));
}

#[test]
#[ignore = "needs redis-7"]
fn aikv_loads_rdb_saved_by_redis() {
    exchange(&mut seeded_rng(), start_redis, start_aikv, Command::new(AIKV).args(["check", "rdb"]));
}

#[test]
#[ignore = "needs redis-7"]
fn dump_payloads_restore_in_both_directions() {
    let dirs = [(); 2].map(|()| TempDir::new().expect("create a temporary directory"));
    let mut rng = seeded_rng();
    let servers = [start_aikv(dirs[0].path()), start_redis(dirs[1].path())];
    let [mut aikv, mut redis] = servers.each_ref().map(ServerProcess::connect);
    for i in 0..KEYS {
        let key = format!("key:{i}").into_bytes();
        let (from, to) = if i % 2 == 0 { (&mut aikv, &mut redis) } else { (&mut redis, &mut aikv) };
        fill_key(from, &mut rng, &key);
        let payload = dump(from, &key);
        call_ok(to, &[b"RESTORE", &key, b"0", &payload]);
        let digest = |client: &mut Client| call_ok(client, &[b"DEBUG", b"DIGEST-VALUE", &key]);
        // A payload does not include the TTL.
        call_ok(from, &[b"PERSIST", &key]);
        let digests = (digest(from), digest(to));
        assert_eq!(digests.0, digests.1, "key:{i}");
    }
}

/// Each line creates the key in its second word. `LONG` is too long for a listpack of Redis.
const SMALL_COLLECTIONS: &[&str] = &[
    "SADD set LONG a 7",
    "SADD integers 1 2 LONG",
    "SUNIONSTORE union set integers",
    "ZADD zset 1.5 LONG -inf a 3 7",
    "ZRANGESTORE range zset 0 -1",
    "HSET hash a LONG LONG 7",
    "HSETEX ttls PXAT 4000000000000 FIELDS 2 a 1 7 b",
    "HSETEX tokens PXAT 4000000000000 FIELDS 2 a LONG 7 b",
    "HSET mixed a LONG 7 b c d e f",
    "HPEXPIREAT mixed 4000000000001 FIELDS 4 e 7 c missing",
];

fn small_keys() -> impl Iterator<Item = &'static str> {
    SMALL_COLLECTIONS.iter().map(|line| line.split(' ').nth(1).expect("a key"))
}

fn describe_small_collections(client: &mut Client) -> Vec<Reply> {
    const READS: [&str; 3] = ["OBJECT ENCODING #", "DEBUG DIGEST-VALUE #", "HPEXPIRETIME # FIELDS 2 a 7"];
    small_keys().flat_map(|key| READS.map(|read| client.line(&read.replace('#', key)))).collect()
}

#[test]
#[ignore = "needs redis-8"]
fn stand_ins_go_to_redis_and_back_in_files_and_payloads() {
    let start_redis: StartFn = |dir| ServerProcess::program(&reference("redis-8"), dir, OPTIONS);
    // The name of a large sorted set's encoding depends on the version.
    let start_aikv: StartFn =
        |dir| ServerProcess::program(AIKV, dir, &[OPTIONS, &["--announce-redis-version", "8.8.0"]].concat());
    let dirs = [(); 2].map(|()| TempDir::new().expect("create a temporary directory"));
    let servers = [start_aikv(dirs[0].path()), start_redis(dirs[1].path())];
    let [mut aikv, mut redis] = servers.each_ref().map(ServerProcess::connect);
    for line in SMALL_COLLECTIONS {
        let line = line.replace("LONG", &"long".repeat(20));
        assert_eq!(aikv.line(&line), redis.line(&line));
    }
    let expected = describe_small_collections(&mut redis);
    assert_eq!(describe_small_collections(&mut aikv), expected);
    let transfer = |from: &mut Client, to: &mut Client| {
        for key in small_keys().map(str::as_bytes) {
            let payload = dump(from, key);
            assert_eq!(payload[0], dump(to, key)[0], "the RDB type of {}", key.escape_ascii());
            call_ok(to, &[b"RESTORE", key, b"0", &payload, b"REPLACE"]);
        }
        assert_eq!(describe_small_collections(to), expected);
    };
    transfer(&mut aikv, &mut redis);
    transfer(&mut redis, &mut aikv);
    assert_eq!(aikv.inline("SAVE"), "+OK");
    drop(servers);
    for start in [start_redis, start_aikv] {
        let server = start(dirs[0].path());
        assert_eq!(describe_small_collections(&mut server.connect()), expected);
        assert_eq!(server.connect().inline("SAVE"), "+OK");
    }
}

#[test]
fn idmp_retention_of_stream_with_released_entries_survives_reload() {
    let dir = TempDir::new().unwrap();
    let server = start_aikv(dir.path());
    let mut client = server.connect();
    assert_eq!(client.inline("CONFIG SET stream-idmp-duration 500"), "+OK");
    for key in ["built-in", "configured"] {
        client.line(&format!("XADD {key} 1-0 f v"));
        client.line(&format!("XGROUP CREATE {key} g 0"));
        assert_eq!(client.line(&format!("XNACK {key} g FAIL IDS 1 1-0 FORCE")), Reply::Int(1));
    }
    assert_eq!(client.inline("XCFGSET built-in IDMP-DURATION 100 IDMP-MAXSIZE 100"), "+OK");
    assert_eq!(client.inline("DEBUG RELOAD"), "+OK");
    for (key, seconds) in [("built-in", 100), ("configured", 500)] {
        let Reply::Array(fields) = client.line(&format!("XINFO STREAM {key}")) else { panic!("an array") };
        let name = Reply::Text("idmp-duration".to_owned());
        let value = fields.iter().skip_while(|field| **field != name).nth(1);
        assert_eq!(value, Some(&Reply::Int(seconds)), "{key}");
    }
}
