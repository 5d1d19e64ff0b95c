//! Tests of `MIGRATE` between real servers: AiKv to AiKv, to and from Redis 7.0, and to
//! targets that reject keys, time out or disconnect. Exactly the keys that the target acknowledges must be
//! deleted from the source and recorded as deleted in its AOF.

use aikv_testkit::{Client, Reply, ServerProcess, TEST_TIMEOUT, reference, retry_interrupted};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const READ_ERROR: &str = "IOERR error or timeout reading to target instance";
const WRITE_ERROR: &str = "IOERR error or timeout writing to target instance";

fn temp_dir() -> TempDir {
    tempfile::tempdir().expect("create a temp directory")
}

fn ok() -> Reply {
    Reply::Text("OK".into())
}

fn error(text: &str) -> Reply {
    Reply::Error(text.into())
}

/// Runs `MIGRATE 127.0.0.1 <port>` with the arguments in `line`, where `''` is an empty argument.
fn migrate(client: &mut Client, port: u16, line: &str) -> Reply {
    let port = port.to_string();
    let mut args: Vec<&[u8]> = vec![b"MIGRATE", b"127.0.0.1", port.as_bytes()];
    args.extend(line.split(' ').map(|arg| if arg == "''" { &b""[..] } else { arg.as_bytes() }));
    client.call(&args)
}

/// Creates keys of all types and encodings and returns their names. Keys that start with `ttl:` have a TTL.
fn fill(client: &mut Client) -> Vec<&'static str> {
    let long = "x".repeat(100_000);
    client.call(&[b"SET", b"long", long.as_bytes()]);
    client.call(&[b"SET", b"binary", b"\xff\x00\r\n\x01"]);
    for line in [
        "SET string some-text",
        "SET int 12345",
        "RPUSH list a b c",
        "HSET hash f v g w",
        "SADD intset 1 2 3",
        "SADD set a b c",
        "ZADD zset 1 a 2.5 b",
        "XADD stream 1-1 f v",
        "XGROUP CREATE stream g 0",
        "PFADD hll a b c",
        "SET ttl:string v PX 600000",
        "RPUSH ttl:list a",
        "PEXPIRE ttl:list 700000",
    ] {
        assert!(!matches!(client.line(line), Reply::Error(_)), "{line}");
    }
    for i in 0..2000 {
        let member = format!("member:{i}");
        client.call(&[b"RPUSH", b"biglist", member.as_bytes()]);
        client.call(&[b"SADD", b"bigset", member.as_bytes()]);
        client.call(&[b"HSET", b"bighash", member.as_bytes(), b"v"]);
        client.call(&[b"ZADD", b"bigzset", i.to_string().as_bytes(), member.as_bytes()]);
    }
    vec![
        "long",
        "string",
        "int",
        "binary",
        "list",
        "hash",
        "intset",
        "set",
        "zset",
        "stream",
        "hll",
        "ttl:string",
        "ttl:list",
        "biglist",
        "bigset",
        "bighash",
        "bigzset",
    ]
}

/// Returns each key with its value digest and whether it has a TTL, which must be several minutes.
fn digests(client: &mut Client, keys: &[&str]) -> Vec<(String, Reply, bool)> {
    let mut found = Vec::new();
    for key in keys {
        let digest = client.call(&[b"DEBUG", b"DIGEST-VALUE", key.as_bytes()]);
        let has_ttl = match client.call(&[b"PTTL", key.as_bytes()]) {
            Reply::Int(-1) => false,
            Reply::Int(ms) => {
                assert!((400_000..=700_000).contains(&ms), "{key} has {ms} ms");
                true
            }
            other => panic!("{key}: {other:?}"),
        };
        found.push((key.to_string(), digest, has_ttl));
    }
    found
}

fn migrate_round_trip(source: &ServerProcess, target: &ServerProcess) {
    let (mut a, mut b) = (source.connect(), target.connect());
    let keys = fill(&mut a);
    let before = digests(&mut a, &keys);
    assert_eq!(before.iter().filter(|(.., ttl)| *ttl).count(), 2);
    assert_eq!(migrate(&mut a, target.port, &format!("'' 0 20000 COPY KEYS {}", keys.join(" "))), ok());
    assert_eq!(digests(&mut a, &keys), before);
    assert_eq!(digests(&mut b, &keys), before);
    assert_eq!(
        migrate(&mut a, target.port, &format!("'' 0 20000 REPLACE KEYS none {}", keys.join(" "))),
        ok()
    );
    assert_eq!(a.line("DBSIZE"), Reply::Int(0));
    assert_eq!(digests(&mut b, &keys), before);
    // Migrate the keys back one by one, into another database.
    for key in &keys {
        assert_eq!(migrate(&mut b, source.port, &format!("{key} 5 20000")), ok());
    }
    assert_eq!(b.line("DBSIZE"), Reply::Int(0));
    a.line("SELECT 5");
    assert_eq!(digests(&mut a, &keys), before);
    assert_eq!(migrate(&mut a, target.port, "hash 0 20000"), ok());
    assert_eq!(
        b.line("HGETALL hash"),
        Reply::Array(["f", "v", "g", "w"].map(|w| Reply::Text(w.into())).into())
    );
    assert_eq!(migrate(&mut a, target.port, "hash 0 20000"), Reply::Text("NOKEY".into()));
}

fn start_aikv(dir: &Path) -> ServerProcess {
    ServerProcess::aikv(dir, &["--save", "", "--engine", "memory"])
}

#[test]
fn all_types_round_trip_between_aikv_servers() {
    let (one, two) = (temp_dir(), temp_dir());
    migrate_round_trip(&start_aikv(one.path()), &start_aikv(two.path()));
}

#[test]
#[ignore = "needs redis-7"]
fn all_types_round_trip_with_redis() {
    let (one, two) = (temp_dir(), temp_dir());
    let redis = ServerProcess::program(
        &reference("redis-7"),
        two.path(),
        &["--save", "", "--enable-debug-command", "local"],
    );
    let aikv = start_aikv(one.path());
    migrate_round_trip(&aikv, &redis);
    redis.connect().line("FLUSHALL");
    aikv.connect().line("FLUSHALL");
    migrate_round_trip(&redis, &aikv);
}

#[test]
fn bulk_migration_keeps_only_rejected_key() {
    let (one, two) = (temp_dir(), temp_dir());
    let (source, target) = (start_aikv(one.path()), start_aikv(two.path()));
    let (mut a, mut b) = (source.connect(), target.connect());
    let names: Vec<String> = (0..1000).map(|i| format!("key:{i}")).collect();
    let value = "v".repeat(500);
    for name in &names {
        a.call(&[b"SET", name.as_bytes(), value.as_bytes()]);
    }
    b.line("SET key:500 other");
    let all = format!("'' 0 20000 KEYS {}", names.join(" "));
    let busy = error("ERR Target instance replied with error: BUSYKEY Target key name already exists.");
    assert_eq!(migrate(&mut a, target.port, &all), busy);
    assert_eq!(a.line("DBSIZE"), Reply::Int(1));
    assert_eq!(b.line("DBSIZE"), Reply::Int(1000));
    assert_eq!(b.line("GET key:500"), Reply::Text("other".into()));
    assert_eq!(migrate(&mut a, target.port, &all.replace("KEYS", "REPLACE KEYS")), ok());
    assert_eq!(a.line("DBSIZE"), Reply::Int(0));
    assert_eq!(b.line("GET key:500"), Reply::Text(value));
    assert_eq!(a.info("migrate_cached_sockets"), "1");
}

#[test]
fn migrate_skips_expired_keys_and_emits_del_events() {
    let (one, two) = (temp_dir(), temp_dir());
    let (source, target) = (start_aikv(one.path()), start_aikv(two.path()));
    let (mut a, mut b, mut subscriber) = (source.connect(), target.connect(), source.connect());
    a.line("DEBUG SET-ACTIVE-EXPIRE 0");
    a.line("CONFIG SET notify-keyspace-events KEA");
    subscriber.line("PSUBSCRIBE __keyevent@*:del __keyevent@*:expired");
    assert!(subscriber.read().is_some(), "the second of two replies");
    a.line("SET over v PX 1");
    a.line("MSET k v l w");
    std::thread::sleep(Duration::from_millis(20));
    assert_eq!(migrate(&mut a, target.port, "over 0 5000"), Reply::Text("NOKEY".into()));
    // A transaction that watches a moved key fails.
    let mut watcher = source.connect();
    watcher.line("WATCH k");
    let port = target.port.to_string();
    // `localhost` may also resolve to an IPv6 address on which the target does not listen.
    let moved = a.line(&format!("MIGRATE localhost {port} k 0 5000"));
    assert_eq!(moved, ok());
    watcher.line("MULTI");
    watcher.line("PING");
    assert_eq!(watcher.line("EXEC"), Reply::Nil);
    a.line("MULTI");
    assert_eq!(migrate(&mut a, target.port, "l 0 5000"), Reply::Text("QUEUED".into()));
    assert_eq!(a.line("EXEC"), Reply::Array(vec![ok()]));
    for (event, key) in [("expired", "over"), ("del", "k"), ("del", "l")] {
        let Some(Reply::Array(parts)) = subscriber.read() else { panic!("an event comes") };
        assert_eq!(parts[2], Reply::Text(format!("__keyevent@0__:{event}")));
        assert_eq!(parts[3], Reply::Text(key.into()));
    }
    assert_eq!(b.line("DBSIZE"), Reply::Int(2));
}

#[test]
fn invalid_target_db_moves_nothing() {
    let (one, two) = (temp_dir(), temp_dir());
    let (source, target) = (start_aikv(one.path()), start_aikv(two.path()));
    let mut a = source.connect();
    a.line("SET k v");
    for db in ["99", "-1"] {
        let expected = error("ERR Target instance replied with error: ERR DB index is out of range");
        assert_eq!(migrate(&mut a, target.port, &format!("k {db} 5000 REPLACE")), expected);
    }
    assert_eq!(target.connect().line("DBSIZE"), Reply::Int(0));
    assert_eq!(migrate(&mut a, target.port, "k 3 5000"), ok());
    assert_eq!(target.connect().info("db3"), "keys=1,expires=0,avg_ttl=0,subexpiry=0");
}

#[test]
fn authenticated_connection_is_not_reused_without_credentials() {
    let (one, two) = (temp_dir(), temp_dir());
    let source = start_aikv(one.path());
    let target = start_aikv(two.path());
    let (mut a, mut b) = (source.connect(), target.connect());
    b.line("ACL SETUSER mover on >secret ~* +restore +select");
    b.line("CONFIG SET requirepass general");
    a.line("MSET k 1 l 2 m 3");
    let target_error = |text: &str| error(&format!("ERR Target instance replied with error: {text}"));
    let none = target_error("NOAUTH Authentication required.");
    let wrong = target_error("WRONGPASS invalid username-password pair or user is disabled.");
    assert_eq!(migrate(&mut a, target.port, "k 0 5000"), none);
    assert_eq!(migrate(&mut a, target.port, "k 0 5000 AUTH no"), wrong);
    assert_eq!(migrate(&mut a, target.port, "k 0 5000 AUTH2 mover no"), wrong);
    assert_eq!(migrate(&mut a, target.port, "k 0 5000 AUTH2 mover secret"), ok());
    assert_eq!(migrate(&mut a, target.port, "l 0 5000"), none);
    assert_eq!(migrate(&mut a, target.port, "l 0 5000 AUTH general"), ok());
    assert_eq!(migrate(&mut a, target.port, "m 0 5000"), none);
    assert_eq!(b.line("EXISTS k l m"), Reply::Int(2));
    assert_eq!(a.line("EXISTS k l m"), Reply::Int(1));
}

#[test]
fn migrate_propagates_only_del_of_moved_keys() {
    let (one, two) = (temp_dir(), temp_dir());
    let mut source = ServerProcess::aikv(one.path(), &["--appendonly", "yes", "--appendfsync", "always"]);
    let target = start_aikv(two.path());
    let mut a = source.connect();
    a.line("MSET a 1 b 2 c 3 d 4");
    target.connect().line("SET b other");
    assert_eq!(migrate(&mut a, target.port, "'' 0 5000 COPY KEYS c d"), ok());
    target.connect().line("DEL c d");
    let reply = migrate(&mut a, target.port, "'' 0 5000 KEYS a b nosuch c");
    reply.assert_error("BUSYKEY");
    let aof: Vec<u8> = std::fs::read_dir(one.path().join("appendonlydir"))
        .expect("read the AOF directory")
        .map(|file| file.expect("a file").path())
        .filter(|path| path.to_string_lossy().ends_with(".incr.aof"))
        .flat_map(|path| std::fs::read(path).expect("read an incr file"))
        .collect();
    let aof = String::from_utf8_lossy(&aof).into_owned();
    assert!(aof.contains("*3\r\n$3\r\nDEL\r\n$1\r\na\r\n$1\r\nc\r\n"), "{aof}");
    assert!(!aof.contains("MIGRATE") && aof.matches("DEL").count() == 1, "{aof}");
    source.kill();
    let restarted = ServerProcess::aikv(one.path(), &["--appendonly", "yes"]);
    assert_eq!(restarted.connect().line("EXISTS a b c d"), Reply::Int(2));
}

#[test]
fn bad_arguments_change_nothing() {
    let (one, two) = (temp_dir(), temp_dir());
    let (source, target) = (start_aikv(one.path()), start_aikv(two.path()));
    let mut a = source.connect();
    a.line("MSET k v l w");
    let not_int = "ERR value is not an integer or out of range";
    let both = "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string";
    for (line, expected) in [
        ("k x 1000", not_int),
        ("k 0 soon", not_int),
        ("k 0 1.5", not_int),
        ("k 0 1000 BOGUS", "ERR syntax error"),
        ("k 0 1000 AUTH", "ERR syntax error"),
        ("k 0 1000 AUTH2 user", "ERR syntax error"),
        ("k 0 1000 COPY REPLACE KEY l", "ERR syntax error"),
        ("k 0 1000 KEYS k l", both),
        ("k 0", "ERR wrong number of arguments for 'migrate' command"),
    ] {
        assert_eq!(migrate(&mut a, target.port, line), error(expected), "{line}");
    }
    assert_eq!(migrate(&mut a, target.port, "'' 0 1000 KEYS"), Reply::Text("NOKEY".into()));
    assert_eq!(migrate(&mut a, target.port, "'' 0 1000 KEYS none nil"), Reply::Text("NOKEY".into()));
    assert_eq!(
        a.line("MIGRATE no-such-host.invalid 1 k 0 1000"),
        error("IOERR error or timeout connecting to the client")
    );
    assert_eq!(a.line("MIGRATE 127.0.0.1 nonsense k 0 1000"), error(WRITE_ERROR));
    assert_eq!(a.line("DBSIZE"), Reply::Int(2));
    assert_eq!(target.connect().line("DBSIZE"), Reply::Int(0));
}

#[test]
fn migrate_to_self_times_out() {
    let dir = temp_dir();
    let source = start_aikv(dir.path());
    let mut a = source.connect();
    a.line("SET k v");
    let started = Instant::now();
    assert_eq!(migrate(&mut a, source.port, "k 0 300"), error(READ_ERROR));
    assert!((250..20_000).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
    assert_eq!(a.line("GET k"), Reply::Text("v".into()));
    // Use a value larger than the socket buffers.
    let large_value = vec![b'x'; 32 << 20];
    a.call(&[b"CONFIG", b"SET", b"rdbcompression", b"no"]);
    a.call(&[b"SET", b"k", &large_value]);
    let reply = migrate(&mut a, source.port, "k 0 300");
    assert!([error(WRITE_ERROR), error(READ_ERROR)].contains(&reply), "{reply:?}");
    assert_eq!(a.line("STRLEN k"), Reply::Int(32 << 20));
    assert_eq!(a.info("migrate_cached_sockets"), "0");
}

/// Starts a scripted target and returns its port. On each connection, the target sends the given replies, one
/// per read, then waits for `after` and closes the connection.
fn scripted_target(connections: Vec<Vec<&'static str>>, after: Duration) -> u16 {
    let tcp_listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let port = tcp_listener.local_addr().expect("an address").port();
    std::thread::spawn(move || {
        for replies in connections {
            let (mut stream, _) = tcp_listener.accept().expect("a connection");
            stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("a limit");
            let mut seen = vec![0; 4096];
            for reply in replies {
                if retry_interrupted(|| stream.read(&mut seen)).unwrap_or(0) == 0 {
                    break;
                }
                stream.write_all(reply.as_bytes()).expect("it is read");
            }
            std::thread::sleep(after);
        }
    });
    port
}

#[test]
fn target_timeout_or_disconnect_loses_no_keys() {
    let dir = temp_dir();
    let source = start_aikv(dir.path());
    let mut a = source.connect();
    a.line("MSET a 1 b 2 c 3 d 4");
    // The target never replies.
    let silent = scripted_target(vec![vec![]], TEST_TIMEOUT);
    let started = Instant::now();
    assert_eq!(migrate(&mut a, silent, "a 0 200"), error(READ_ERROR));
    assert!(started.elapsed() >= Duration::from_millis(190));
    // The target replies only to `SELECT`.
    let half = scripted_target(vec![vec!["+OK\r\n"]], TEST_TIMEOUT);
    assert_eq!(migrate(&mut a, half, "a 0 200"), error(READ_ERROR));
    // The target disconnects twice, which exhausts the single retry.
    let gone = scripted_target(vec![vec!["+OK\r\n", ""], vec!["+OK\r\n", ""]], Duration::ZERO);
    assert_eq!(migrate(&mut a, gone, "a 0 5000"), error(READ_ERROR));
    // The target disconnects once, and the retry succeeds.
    let once = scripted_target(vec![vec!["+OK\r\n", ""], vec!["+OK\r\n", "+OK\r\n"]], Duration::ZERO);
    assert_eq!(migrate(&mut a, once, "a 0 5000 COPY"), ok());
    assert_eq!(a.line("EXISTS a b c d"), Reply::Int(4));
    // The target disconnects after the first of three keys.
    let middle = scripted_target(vec![vec!["+OK\r\n", "+OK\r\n"]], Duration::ZERO);
    assert_eq!(migrate(&mut a, middle, "'' 0 5000 KEYS a b c"), error(READ_ERROR));
    assert_eq!(a.line("EXISTS a"), Reply::Int(0));
    assert_eq!(a.line("EXISTS b c d"), Reply::Int(3));
    // The target does not speak RESP.
    let web = scripted_target(vec![vec!["+OK\r\n", "HTTP/1.1 400 Bad Request\r\n\r\n"]], Duration::ZERO);
    let reply = migrate(&mut a, web, "b 0 5000");
    assert!(matches!(&reply, Reply::Error(text) if text.starts_with("ERR Target instance")), "{reply:?}");
    // The target rejects the first key, accepts the second and disconnects.
    let mixed = scripted_target(vec![vec!["+OK\r\n", "-OOM no room\r\n+OK\r\n"]], Duration::ZERO);
    let expected = error("ERR Target instance replied with error: OOM no room");
    assert_eq!(migrate(&mut a, mixed, "'' 0 5000 KEYS b c d"), expected);
    assert_eq!(a.line("EXISTS b d"), Reply::Int(2));
    assert_eq!(a.line("EXISTS c"), Reply::Int(0));
    // Only the connection of the successful migration stays cached.
    assert_eq!(a.info("migrate_cached_sockets"), "1");
}

#[test]
fn closed_cached_connection_is_reestablished() {
    let (one, two) = (temp_dir(), temp_dir());
    let (source, target) = (start_aikv(one.path()), start_aikv(two.path()));
    let (mut a, mut b) = (source.connect(), target.connect());
    a.line("MSET a 1 b 2");
    assert_eq!(migrate(&mut a, target.port, "a 0 5000"), ok());
    b.line("CLIENT KILL TYPE normal SKIPME yes");
    assert_eq!(migrate(&mut a, target.port, "b 0 5000"), ok());
    assert_eq!(b.line("EXISTS a b"), Reply::Int(2));
    let port = target.port;
    drop((b, target));
    a.line("SET c 3");
    assert_eq!(migrate(&mut a, port, "c 0 5000"), error(WRITE_ERROR));
    assert_eq!(a.line("DBSIZE"), Reply::Int(1));
}
