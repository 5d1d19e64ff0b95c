//! Exchanges RDB files and `DUMP` payloads with a real `redis-server` (7.0). One server saves, the other
//! loads, and their digests must match. The tests are skipped unless `redis-server` is on `PATH`. Set
//! `AIKV_SEED` to change the seed.

use crate::common::port;

use aikv_sys::util::rng::Rng;
use port::free_port;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Number of keys in each exchange.
const KEYS: u64 = 150;

/// A running server.
struct Server {
    child: Child,
    stream: BufReader<TcpStream>,
}

/// A RESP2 reply.
#[derive(Debug, PartialEq, Eq)]
enum Reply {
    Line(String),
    Bulk(Option<Vec<u8>>),
    Array(Vec<Reply>),
}

impl Reply {
    fn bytes(self) -> Vec<u8> {
        match self {
            Reply::Bulk(Some(bytes)) => bytes,
            other => panic!("expected a bulk string, got {other:?}"),
        }
    }

    fn line(&self) -> &str {
        match self {
            Reply::Line(line) => line,
            other => panic!("expected a single-line reply, got {other:?}"),
        }
    }
}

impl Server {
    fn start(program: &str, dir: &Path) -> Server {
        let port = free_port();
        let mut command = Command::new(program);
        command.current_dir(dir).args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]);
        command.args(["--enable-debug-command", "yes"]).stdout(Stdio::null()).stderr(Stdio::null());
        let mut child = command.spawn().expect("start the server");
        let started = Instant::now();
        let stream = loop {
            assert!(
                child.try_wait().expect("poll the server process").is_none(),
                "{program} exited before accepting connections"
            );
            assert!(
                started.elapsed() < Duration::from_secs(30),
                "{program} did not accept connections in time"
            );
            match TcpStream::connect(("127.0.0.1", port)) {
                Ok(stream) => break stream,
                Err(_) => std::thread::sleep(Duration::from_millis(20)),
            }
        };
        let mut server = Server { child, stream: BufReader::new(stream) };
        while server.call(&[b"PING"]) != Reply::Line("+PONG".to_string()) {
            assert!(started.elapsed() < Duration::from_secs(30), "{program} did not finish loading in time");
            std::thread::sleep(Duration::from_millis(20));
        }
        server
    }

    fn aikv(dir: &Path) -> Server {
        Server::start(env!("CARGO_BIN_EXE_aikv"), dir)
    }

    fn redis(dir: &Path) -> Server {
        Server::start("redis-server", dir)
    }

    fn call(&mut self, args: &[&[u8]]) -> Reply {
        let mut request = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args {
            request.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
            request.extend_from_slice(arg);
            request.extend_from_slice(b"\r\n");
        }
        self.stream.get_mut().write_all(&request).expect("send the request");
        self.reply()
    }

    fn call_line(&mut self, line: &str) -> Reply {
        self.call(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
    }

    fn reply(&mut self) -> Reply {
        let mut line = String::new();
        assert!(
            self.stream.read_line(&mut line).expect("read the reply") > 0,
            "the server closed the connection"
        );
        let line = line.trim_end().to_string();
        let len = || line[1..].parse::<i64>().expect("a length");
        match line.as_bytes()[0] {
            b'$' if len() < 0 => Reply::Bulk(None),
            b'$' => {
                let mut bytes = vec![0; len() as usize + 2];
                self.stream.read_exact(&mut bytes).expect("read the bulk string");
                bytes.truncate(bytes.len() - 2);
                Reply::Bulk(Some(bytes))
            }
            b'*' => Reply::Array((0..len()).map(|_| self.reply()).collect()),
            _ => Reply::Line(line),
        }
    }

    /// Runs a command and asserts that it does not return an error.
    fn call_ok(&mut self, args: &[&[u8]]) -> Reply {
        let reply = self.call(args);
        if let Reply::Line(line) = &reply {
            let arg_text: Vec<_> = args.iter().map(|arg| String::from_utf8_lossy(arg)).collect();
            assert!(!line.starts_with('-'), "{arg_text:?} failed: {line}");
        }
        reply
    }

    fn digest(&mut self) -> String {
        self.call_line("DEBUG DIGEST").line().to_string()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ignored = self.child.kill();
        let _ignored = self.child.wait();
    }
}

fn is_redis_installed() -> bool {
    let found = Command::new("redis-server").arg("--version").stdout(Stdio::null()).status().is_ok();
    if !found {
        println!("skipped: redis-server is not on PATH");
    }
    found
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
fn fill_key(server: &mut Server, rng: &mut Rng, key: &[u8]) {
    let elements = 1 + if rng.below(3) == 0 { rng.below(600) } else { rng.below(12) };
    let kind = rng.below(6);
    let small = rng.below(2) == 0;
    for i in 0..if kind == 0 { 1 } else { elements } {
        let element = if small { format!("e{}", rng.below(500)).into_bytes() } else { text(rng) };
        // Use integer scores, because Redis 7.0 digests other scores differently. See `FLOATS`.
        let number = (rng.below(2000) as i64 - 1000).to_string();
        match kind {
            0 => drop(server.call_ok(&[b"SET", key, &element])),
            1 => drop(server.call_ok(&[b"RPUSH", key, &element])),
            2 if rng.below(2) == 0 => drop(server.call_ok(&[b"SADD", key, number.as_bytes()])),
            2 => drop(server.call_ok(&[b"SADD", key, if small { number.as_bytes() } else { &element }])),
            3 => drop(server.call_ok(&[b"ZADD", key, number.as_bytes(), &element])),
            4 => drop(server.call_ok(&[b"HSET", key, &element, number.as_bytes()])),
            _ => {
                let id = format!("{}-{}", 1000 + i / 3, i % 3 + 1);
                server.call_ok(&[b"XADD", key, id.as_bytes(), b"f", &element, b"g", number.as_bytes()]);
                if rng.below(10) == 0 {
                    server.call_ok(&[b"XDEL", key, id.as_bytes()]);
                }
            }
        }
    }
    if kind == 5 && rng.below(2) == 0 {
        // Deliver at least one entry. A consumer that was never active needs RDB version 11, which Redis 7.0
        // cannot read.
        server.call_ok(&[b"XADD", key, b"9000-1", b"last", b"entry"]);
        server.call_ok(&[b"XGROUP", b"CREATE", key, b"readers", b"0"]);
        let group = [&b"XREADGROUP"[..], b"GROUP", b"readers", b"Alice"];
        server.call_ok(&[&group[..], &[b"COUNT", b"3", b"STREAMS", key, b">"]].concat());
    }
    if rng.below(4) == 0 {
        server.call_ok(&[
            b"PEXPIREAT",
            key,
            format!("{}", 4_000_000_000_000u64 + rng.below(1000)).as_bytes(),
        ]);
    }
}

/// Scores that the two servers format differently. They are compared by value, in both sorted set encodings.
const FLOATS: &[&str] = &["0.1", "-2.5e100", "1234567890123456789", "inf", "-inf", "3.5", "-0", "1e-300"];

fn fill_floats(server: &mut Server) {
    for (i, score) in FLOATS.iter().enumerate() {
        server.call_ok(&[b"ZADD", b"floats", score.as_bytes(), format!("m{i}").as_bytes()]);
        server.call_ok(&[b"ZADD", b"floats:big", score.as_bytes(), format!("{i:0200}").as_bytes()]);
    }
}

fn floats(server: &mut Server) -> Vec<f64> {
    let mut all = Vec::new();
    for key in ["floats", "floats:big"] {
        let Reply::Array(pairs) = server.call_line(&format!("ZRANGE {key} 0 -1 WITHSCORES")) else {
            panic!("expected an array")
        };
        let scores = pairs
            .into_iter()
            .skip(1)
            .step_by(2)
            .map(|score| String::from_utf8(score.bytes()).expect("the score is UTF-8"));
        all.extend(scores.map(|score| score.parse::<f64>().expect("the score is a number")));
    }
    assert_eq!(all.len(), 2 * FLOATS.len());
    all
}

fn fill(server: &mut Server, rng: &mut Rng) {
    for option in ["hash-max-listpack-entries 64", "zset-max-listpack-entries 64", "list-compress-depth 1"] {
        server.call_line(&format!("CONFIG SET {option}"));
    }
    for i in 0..KEYS {
        if i % 40 == 0 {
            server.call_line(&format!("SELECT {}", rng.below(4)));
        }
        fill_key(server, rng, format!("key:{i}").as_bytes());
    }
    server.call_line("SELECT 0");
}

fn assert_success(output: &Output) {
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{out}{err}");
}

/// Fills and saves one server, then verifies that both servers load the same data from its RDB.
fn exchange(rng: &mut Rng, from: fn(&Path) -> Server, to: fn(&Path) -> Server, checker: &[&str]) {
    let dir = TempDir::new().expect("create a temporary directory");
    let mut source = from(dir.path());
    fill(&mut source, rng);
    let digest = source.digest();
    fill_floats(&mut source);
    let scores = floats(&mut source);
    assert_eq!(source.call_line("SAVE").line(), "+OK");
    drop(source);
    let mut checker =
        Command::new(checker[0]).args(&checker[1..]).arg("dump.rdb").current_dir(dir.path()).output();
    if let Ok(output) = &mut checker {
        assert_success(output);
    }
    for start in [to, from] {
        let mut server = start(dir.path());
        for _ in 0..2 {
            assert_eq!(floats(&mut server), scores);
            server.call_line("DEL floats floats:big");
            assert_eq!(server.digest(), digest, "the loaded data differs");
            // The loaded data must also survive a save and reload by this server.
            fill_floats(&mut server);
            assert_eq!(server.call_line("DEBUG RELOAD").line(), "+OK");
        }
    }
}

#[test]
fn redis_loads_rdb_saved_by_aikv() {
    if is_redis_installed() {
        exchange(&mut seeded_rng(), Server::aikv, Server::redis, &["redis-check-rdb"]);
    }
}

#[test]
fn aikv_loads_rdb_saved_by_redis() {
    if is_redis_installed() {
        let check = [env!("CARGO_BIN_EXE_aikv"), "--check-rdb"];
        exchange(&mut seeded_rng(), Server::redis, Server::aikv, &check);
    }
}

#[test]
fn dump_payloads_restore_in_both_directions() {
    if !is_redis_installed() {
        return;
    }
    let (dirs, mut rng) =
        ([TempDir::new().expect("create a temp dir"), TempDir::new().unwrap()], seeded_rng());
    let (mut aikv, mut redis) = (Server::aikv(dirs[0].path()), Server::redis(dirs[1].path()));
    for i in 0..KEYS {
        let key = format!("key:{i}").into_bytes();
        let (from, to) = if i % 2 == 0 { (&mut aikv, &mut redis) } else { (&mut redis, &mut aikv) };
        fill_key(from, &mut rng, &key);
        let payload = from.call_ok(&[b"DUMP", &key]).bytes();
        to.call_ok(&[b"RESTORE", &key, b"0", &payload]);
        let digest = |server: &mut Server| server.call_ok(&[b"DEBUG", b"DIGEST-VALUE", &key]);
        // A payload does not include the TTL.
        from.call_ok(&[b"PERSIST", &key]);
        let digests = (digest(from), digest(to));
        assert_eq!(digests.0, digests.1, "key:{i}");
    }
}
