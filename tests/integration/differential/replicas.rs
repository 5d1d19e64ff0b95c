//! Runs random commands on a primary and compares its replicas with it. An AiKv primary gets a replica of
//! every kind of server, and every other primary gets an AiKv replica. DUMP payloads differ between versions,
//! so values are compared by content.

use super::Arg::{self, Field, Fixed, Key, OneOf, Value};
use super::{COMMAND_GROUPS, Session, format_command, from_env};
use crate::AIKV;
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::reference;
use aikv_testkit::resp::Token;
use std::time::{Duration, Instant};

/// Maximum time for the replicas to catch up.
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of databases that the generated commands can select.
const DATABASES: usize = 3;

const FIELDS: Arg = Fixed("FIELDS");
const FAR: Arg = OneOf(&["100000", "200000", "999999999"]);

/// Hash field TTL commands. They are skipped if a participating server cannot replicate them: Redis before
/// 7.4 has no field TTLs, and Valkey rejects RDB version 12. All expire times are before the year 4199, which
/// is the limit in Redis but not in Valkey.
const FIELD_TTL_COMMANDS: &[&[Arg]] = &[
    &[Fixed("HEXPIRE"), Key, FAR, FIELDS, Fixed("2"), Field, Field],
    &[Fixed("HPEXPIRE"), Key, FAR, OneOf(&["NX", "XX", "GT", "LT"]), FIELDS, Fixed("1"), Field],
    &[Fixed("HEXPIREAT"), Key, OneOf(&["1", "9999999999"]), FIELDS, Fixed("1"), Field],
    &[Fixed("HPERSIST"), Key, FIELDS, Fixed("1"), Field],
    &[Fixed("HSET"), Key, Field, Value, Field, Value, Field, Value],
];

/// Commands that affect only the local server and not its data.
const LOCAL_COMMANDS: &[&str] = &["ACL", "AUTH", "CLIENT", "CONFIG", "DEBUG", "SCRIPT"];

/// `XINFO GROUPS` fields that differ between versions. Since 7.2, a claim creates its consumer even if it
/// claims nothing. Since 8.2, `entries-read` cannot exceed the number of entries added.
const VERSION_DEPENDENT_FIELDS: &[&[u8]] = &[b"consumers", b"entries-read", b"lag"];

/// Flattens a reply into its scalar values, in order.
fn scalars(mut reply: &[u8]) -> Vec<Vec<u8>> {
    let tokens = std::iter::from_fn(|| (!reply.is_empty()).then(|| Token::parse(&mut reply).unwrap()));
    tokens.filter(|token| token.kind != b'*').map(|token| token.text.to_vec()).collect()
}

fn call(server: &mut Session, args: &[&[u8]]) -> Vec<Vec<u8>> {
    scalars(&server.call(&args.iter().map(|arg| arg.to_vec()).collect::<Vec<_>>()))
}

fn call_line(server: &mut Session, line: &str) -> Vec<Vec<u8>> {
    call(server, &line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

fn sort_groups(scalars: Vec<Vec<u8>>, group_len: usize) -> Vec<Vec<u8>> {
    let mut groups: Vec<&[Vec<u8>]> = scalars.chunks(group_len).collect();
    groups.sort_unstable();
    groups.concat()
}

/// Returns a key's type, content and expire time in a server-independent form.
fn content(server: &mut Session, key: &[u8], field_ttls: bool) -> Vec<Vec<u8>> {
    let kind = call(server, &[b"TYPE", key]).remove(0);
    let mut content = match &kind[..] {
        b"string" => {
            let value = call(server, &[b"GET", key]);
            // The HyperLogLog encoding may differ between servers.
            if value[0].starts_with(b"HYLL") { call(server, &[b"PFCOUNT", key]) } else { value }
        }
        b"list" => call(server, &[b"LRANGE", key, b"0", b"-1"]),
        b"set" => sort_groups(call(server, &[b"SMEMBERS", key]), 1),
        b"hash" => {
            let all = sort_groups(call(server, &[b"HGETALL", key]), 2);
            let mut times = Vec::new();
            for pair in all.chunks(2).filter(|_| field_ttls) {
                times.extend(call(server, &[b"HPEXPIRETIME", key, b"FIELDS", b"1", &pair[0]]));
            }
            [all, times].concat()
        }
        b"zset" => {
            // Servers format scores with different precision.
            let mut all = call(server, &[b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"]);
            for score in all.iter_mut().skip(1).step_by(2) {
                let text = String::from_utf8_lossy(score);
                *score = text.parse::<f64>().expect("a score").to_string().into_bytes();
            }
            all
        }
        b"stream" => {
            let groups = call(server, &[b"XINFO", b"GROUPS", key]);
            let comparable =
                groups.chunks(2).filter(|pair| !VERSION_DEPENDENT_FIELDS.contains(&&pair[0][..]));
            [call(server, &[b"XRANGE", key, b"-", b"+"]), comparable.flatten().cloned().collect()].concat()
        }
        other => panic!("a value of type {}", String::from_utf8_lossy(other)),
    };
    content.insert(0, kind);
    content.extend(call(server, &[b"PEXPIRETIME", key]));
    content
}

/// Returns a description of the first difference between two servers, and the key that it concerns.
fn difference(primary: &mut Session, replica: &mut Session, field_ttls: bool) -> Option<(String, String)> {
    let [ours, theirs] = [&mut *primary, &mut *replica]
        .map(|server| sort_groups(call_line(server, "FUNCTION LIST WITHCODE"), 1));
    if ours != theirs {
        return Some((
            format!("libraries:\n {}\n {}", format_command(&ours), format_command(&theirs)),
            "FUNCTION".to_owned(),
        ));
    }
    for db in 0..DATABASES {
        let [keys, theirs] = [&mut *primary, &mut *replica].map(|server| {
            call_line(server, &format!("SELECT {db}"));
            sort_groups(call_line(server, "KEYS *"), 1)
        });
        if let Some(key) = keys.iter().chain(&theirs).find(|key| !keys.contains(key) || !theirs.contains(key))
        {
            let whose = if keys.contains(key) { "the primary" } else { "the replica" };
            let key = String::from_utf8_lossy(key).into_owned();
            return Some((format!("only {whose} has {key} in {db}"), key));
        }
        for key in keys {
            let [ours, theirs] =
                [&mut *primary, &mut *replica].map(|server| content(server, &key, field_ttls));
            if ours != theirs {
                let key = String::from_utf8_lossy(&key).into_owned();
                return Some((
                    format!("{key} of {db}:\n {}\n {}", format_command(&ours), format_command(&theirs)),
                    key,
                ));
            }
        }
    }
    None
}

fn info(server: &mut Session, field: &str) -> String {
    let text = String::from_utf8_lossy(&call_line(server, "INFO all")[0]).into_owned();
    let prefix = format!("{field}:");
    text.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap_or_default().to_owned()
}

/// Known bugs of the participating servers. Commands that trigger them are skipped.
#[derive(Default)]
struct KnownBugs {
    /// Redis 8.2 participates. FUNCTION FLUSH sometimes crashes 8.2.3 (`freeClient` in
    /// `functionsLibCtxClearCurrent`).
    flush: bool,
    /// The primary is not AiKv. On other servers, a BITFIELD that fails on overflow creates a key but does
    /// not propagate the creation.
    overflow: bool,
    /// Valkey participates. Unlike the others, its SORT rejects a number that is followed by a zero byte.
    sort: bool,
}

impl KnownBugs {
    fn detect(primary: &mut Session, replica_servers: &mut [Session]) -> KnownBugs {
        let mut found =
            KnownBugs { overflow: info(primary, "aikv_version").is_empty(), ..KnownBugs::default() };
        for server in std::iter::once(primary).chain(replica_servers) {
            found.flush |= info(server, "redis_version").starts_with("8.2.");
            found.sort |= info(server, "server_name") == "valkey";
        }
        found
    }

    fn should_skip(&self, args: &[Vec<u8>]) -> bool {
        let has = |arg: &str| args.iter().any(|other| other.eq_ignore_ascii_case(arg.as_bytes()));
        (self.flush && has("FUNCTION") && has("FLUSH"))
            || (self.overflow && has("BITFIELD") && has("FAIL"))
            || (self.sort && has("SORT") && has("STORE") && !has("ALPHA"))
    }
}

/// Attaches replicas to a primary during a random workload, then compares each replica with the primary.
fn replicate_and_compare(primary: &str, replicas: &[&str]) {
    let commands = from_env("AIKV_DIFF_COMMANDS").unwrap_or(5_000);
    let rng = &mut Rng::from_seed(test_seed());
    let start = |program: &&str| Session::start(program);
    let (mut primary_server, mut replica_servers) =
        (start(&primary), replicas.iter().map(start).collect::<Vec<_>>());
    call_line(&mut primary_server, "CONFIG SET repl-diskless-sync-delay 0");
    call_line(
        &mut primary_server,
        &format!("CONFIG SET repl-diskless-sync {}", ["yes", "no"][rng.below(2) as usize]),
    );
    let has_field_ttls =
        |server: &mut Session| !call_line(server, "COMMAND INFO hpexpire").contains(&b"-1".to_vec());
    let loads_field_ttls =
        |server: &mut Session| has_field_ttls(server) && info(server, "server_name") != "valkey";
    let field_ttls = has_field_ttls(&mut primary_server) && replica_servers.iter_mut().all(loads_field_ttls);
    if !replica_servers.iter_mut().all(has_field_ttls) {
        // Redis 7.0 cannot load newer RDB versions. Only AiKv has this option.
        call_line(&mut primary_server, "CONFIG SET rdb-version 10");
    }
    let mut groups = COMMAND_GROUPS.to_vec();
    groups.extend(field_ttls.then_some(FIELD_TTL_COMMANDS));
    let bugs = KnownBugs::detect(&mut primary_server, &mut replica_servers);
    let mut history = Vec::new();
    for number in 0..commands {
        // Replicate the first third through a full resync and the rest through the replication stream.
        if number == commands / 3 {
            for replica in &mut replica_servers {
                call_line(replica, &format!("REPLICAOF 127.0.0.1 {}", primary_server.process.port));
            }
        }
        let group = groups[rng.below(groups.len() as u64) as usize];
        let template = group[rng.below(group.len() as u64) as usize];
        let args: Vec<Vec<u8>> = template.iter().map(|arg| arg.generate(rng)).collect();
        if !bugs.should_skip(&args) && !LOCAL_COMMANDS.iter().any(|name| name.as_bytes() == args[0]) {
            history.push(format_command(&args));
            primary_server.call(&args);
        }
    }
    call_line(&mut primary_server, "DISCARD");
    call_line(&mut primary_server, "SET last 1");
    let all = replica_servers.len().to_string();
    let acked = call_line(&mut primary_server, &format!("WAIT {all} {}", SYNC_TIMEOUT.as_millis()));
    let logs = || replica_servers.iter().map(Session::log).collect::<Vec<_>>().join("\n----\n");
    assert_eq!(
        acked,
        [all.into_bytes()],
        "{primary} -> {replicas:?}: some replicas did not catch up\n{}",
        logs()
    );
    for (replica, program) in replica_servers.iter_mut().zip(replicas) {
        let started = Instant::now();
        // Retry, because a replica removes an expired key only when the primary propagates the deletion.
        while let Some((difference, key)) = difference(&mut primary_server, replica, field_ttls) {
            let relevant = ["\"SELECT", "\"SWAPDB", "\"MULTI", "\"EXEC", "\"DISCARD", &key];
            let related = history.iter().filter(|line| relevant.iter().any(|arg| line.contains(arg)));
            let related: Vec<&String> = related.collect();
            let recent = &related[related.len().saturating_sub(40)..];
            assert!(
                started.elapsed() < SYNC_TIMEOUT / 5,
                "{primary} -> {program}: {difference}\n{recent:#?}"
            );
        }
        let errors = info(replica, "unexpected_error_replies");
        assert_eq!(errors, "0", "{primary} -> {program}: errors\n{}", replica.log());
    }
    println!("{primary} -> {replicas:?}: {commands} commands, field TTLs: {field_ttls}");
}

#[test]
fn replica_matches_primary() {
    replicate_and_compare(AIKV, &[AIKV]);
}

#[test]
#[ignore = "needs redis-7, redis-8, valkey"]
fn replicas_match_primary_across_server_versions() {
    replicate_and_compare(AIKV, &[AIKV, &reference("redis-7"), &reference("redis-8"), &reference("valkey")]);
}

fn replicate_both_ways(other: &str) {
    replicate_and_compare(AIKV, &[other]);
    replicate_and_compare(other, &[AIKV]);
}

#[test]
#[ignore = "needs redis-7"]
fn redis_7_replicates_to_and_from_aikv() {
    replicate_both_ways(&reference("redis-7"));
}

#[test]
#[ignore = "needs redis-8"]
fn redis_8_replicates_to_and_from_aikv() {
    replicate_both_ways(&reference("redis-8"));
}

#[test]
#[ignore = "needs valkey"]
fn valkey_replicates_to_and_from_aikv() {
    replicate_both_ways(&reference("valkey"));
}
