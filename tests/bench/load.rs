//! The rows: one kind of request each, by the CPU a server spends on one.

use crate::client::{Client, Fleet, encode};
use crate::peer::{Kind, Peer};
use crate::probes::all;
use crate::{Limit, Line};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// Keys that requests pick from.
const KEYS: u64 = 1_000_000;
/// Connections.
const CONNECTIONS: usize = 50;
/// How long one server is driven at a time: a shared machine changes its speed within a second, and all
/// servers are to feel that alike.
pub const TURN: Duration = Duration::from_millis(70);
/// Turns of each server in a round.
const TURNS: usize = 10;
/// The first turns do not count.
const WARMING_TURNS: usize = 4;

/// A kind of request.
pub struct Row {
    /// Its name in the table.
    pub name: &'static str,
    /// Requests sent at once on each connection.
    pub pipeline: usize,
    /// Fills the server.
    pub prepare: fn(&mut Client, u16),
    /// Makes a request; the number is random.
    pub make: fn(&mut Vec<u8>, u64),
    /// Bytes of a reply.
    pub reply: usize,
    /// What the ratio has to stay below.
    pub limit: f64,
}

const VALUE: &[u8; 64] = b"0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// All rows.
pub const ROWS: &[Row] = &[
    Row { name: "GET pipeline 64", pipeline: 64, prepare: strings, make: get, reply: 71, limit: 0.45 },
    Row { name: "SET pipeline 64", pipeline: 64, prepare: strings, make: set, reply: 5, limit: 0.45 },
    Row { name: "GET pipeline 16", pipeline: 16, prepare: strings, make: get, reply: 71, limit: 0.72 },
    Row { name: "SET pipeline 16", pipeline: 16, prepare: strings, make: set, reply: 5, limit: 0.60 },
    Row { name: "GET pipeline 1", pipeline: 1, prepare: strings, make: get, reply: 71, limit: 0.80 },
    Row { name: "SET pipeline 1", pipeline: 1, prepare: strings, make: set, reply: 5, limit: 0.88 },
    Row { name: "INCR pipeline 64", pipeline: 64, prepare: counters, make: incr, reply: 10, limit: 0.45 },
    Row { name: "GET of 64 KiB", pipeline: 1, prepare: big, make: get_big, reply: BIG + 10, limit: 0.80 },
    Row { name: "SET of 64 KiB", pipeline: 1, prepare: big, make: set_big, reply: 5, limit: 0.80 },
    Row { name: "GET of 1 MiB", pipeline: 1, prepare: huge, make: get_big, reply: HUGE + 12, limit: 0.80 },
    Row { name: "SET of 1 MiB", pipeline: 1, prepare: huge, make: set_huge, reply: 5, limit: 0.80 },
    Row { name: "ZADD pipeline 64", pipeline: 64, prepare: zset, make: zadd, reply: 4, limit: 0.50 },
    Row { name: "ZRANGE_100", pipeline: 16, prepare: zset, make: zrange_100, reply: 2306, limit: 0.50 },
    Row {
        name: "EVAL pipeline 16",
        pipeline: 16,
        prepare: strings_and_script,
        make: eval,
        reply: 71,
        limit: 0.50,
    },
    Row {
        name: "EVALSHA pipeline 16",
        pipeline: 16,
        prepare: strings_and_script,
        make: evalsha,
        reply: 71,
        limit: 0.50,
    },
    Row { name: "LPUSH pipeline 64", pipeline: 64, prepare: long_list, make: lpush, reply: 11, limit: 0.50 },
    Row {
        name: "LRANGE_100 pipeline 16",
        pipeline: 16,
        prepare: list,
        make: lrange,
        reply: 2306,
        limit: 0.50,
    },
    Row {
        name: "HSET pipeline 64",
        pipeline: 64,
        prepare: big_hash,
        make: |out, n| encode(out, &[b"HSET", b"hash", &key(n), VALUE_16]),
        reply: 4,
        limit: 0.50,
    },
    Row {
        name: "SADD pipeline 64",
        pipeline: 64,
        prepare: |_, _| {},
        make: |out, n| encode(out, &[b"SADD", b"set", format!("{n:016x}").as_bytes()]),
        reply: 4,
        limit: 0.50,
    },
    Row {
        name: "HGETALL_50 pipeline 16",
        pipeline: 16,
        prepare: hash_of_50,
        make: |out, _| encode(out, &[b"HGETALL", b"hash"]),
        reply: 6 + 50 * (14 + 23),
        limit: 0.50,
    },
    Row {
        name: "MULTI of 10 SETs, pipeline 4",
        pipeline: 4,
        prepare: strings,
        make: multi,
        reply: 5 + 10 * 9 + 5 + 10 * 5,
        limit: 0.50,
    },
    Row {
        name: "MGET of 10 keys, pipeline 16",
        pipeline: 16,
        prepare: strings,
        make: mget,
        reply: 5 + 10 * 71,
        limit: 0.50,
    },
    Row {
        name: "MSET of 10 keys, pipeline 16",
        pipeline: 16,
        prepare: strings,
        make: mset,
        reply: 5,
        limit: 0.50,
    },
    Row { name: "XADD pipeline 64", pipeline: 64, prepare: stream, make: xadd, reply: 31, limit: 0.60 },
    small("HGET, hashes of 5", hashes::<5>, hget::<5>, 23, 0.40),
    small("HGET, hashes of 20", hashes::<20>, hget::<20>, 23, 0.40),
    small("HGET, hashes of 100", hashes::<100>, hget::<100>, 23, 0.40),
    small("HSET, hashes of 5", hashes::<5>, hset::<5>, 4, 0.50),
    small("HSET, hashes of 20", hashes::<20>, hset::<20>, 4, 0.50),
    small("HSET, hashes of 100", hashes::<100>, hset::<100>, 4, 0.50),
    small("SISMEMBER, sets of 5", sets::<5>, sismember::<5>, 4, 0.50),
    small("SISMEMBER, sets of 20", sets::<20>, sismember::<20>, 4, 0.50),
    small("SISMEMBER, sets of 100", sets::<100>, sismember::<100>, 4, 0.50),
    small("SADD, sets of 5", sets::<5>, sadd::<5>, 4, 0.50),
    small("SADD, sets of 20", sets::<20>, sadd::<20>, 4, 0.50),
    small("SADD, sets of 100", sets::<100>, sadd::<100>, 4, 0.50),
    small("ZSCORE, sorted sets of 5", zsets::<5>, zscore::<5>, 9, 0.50),
    small("ZSCORE, sorted sets of 20", zsets::<20>, zscore::<20>, 9, 0.50),
    small("ZSCORE, sorted sets of 100", zsets::<100>, zscore::<100>, 9, 0.50),
    small("ZADD, sorted sets of 5", zsets::<5>, zadd_small::<5>, 4, 0.50),
    small("ZADD, sorted sets of 20", zsets::<20>, zadd_small::<20>, 4, 0.50),
    small("ZADD, sorted sets of 100", zsets::<100>, zadd_small::<100>, 4, 0.50),
];

/// A row about many small collections, at pipeline 64.
const fn small(
    name: &'static str,
    prepare: fn(&mut Client, u16),
    make: fn(&mut Vec<u8>, u64),
    reply: usize,
    limit: f64,
) -> Row {
    Row { name, pipeline: 64, prepare, make, reply, limit }
}

/// How many collections there are of `OF` elements: too many for the processor's caches.
const fn collections<const OF: u64>() -> u64 {
    if OF < 50 { 200_000 } else { 40_000 }
}

/// The key of a random one.
fn any<const OF: u64>(n: u64) -> [u8; 16] {
    key(n % collections::<OF>())
}

/// The name of a random element.
fn one<const OF: u64>(n: u64) -> Vec<u8> {
    element((n >> 24) % OF)
}

fn element(n: u64) -> Vec<u8> {
    format!("field:{}", 100 + n).into_bytes()
}

/// Makes the collections; `add` gives the arguments that add element `n`.
fn collect<const OF: u64>(port: u16, command: &[u8], add: fn(&mut Vec<Vec<u8>>, u64)) {
    let (mut next, mut fleet) = (0, Fleet::connect(port, 10));
    while next < collections::<OF>() {
        fleet.round(20, format!(":{OF}\r\n").len(), &mut |out| {
            let mut args = vec![command.to_vec(), key(next).to_vec()];
            (0..OF).for_each(|n| add(&mut args, n));
            encode(out, &args.iter().map(Vec::as_slice).collect::<Vec<_>>());
            next += 1;
        });
    }
}

fn hashes<const OF: u64>(_: &mut Client, port: u16) {
    collect::<OF>(port, b"HSET", |args, n| args.extend([element(n), VALUE_16.to_vec()]));
}

fn sets<const OF: u64>(_: &mut Client, port: u16) {
    collect::<OF>(port, b"SADD", |args, n| args.push(element(n)));
}

fn zsets<const OF: u64>(_: &mut Client, port: u16) {
    collect::<OF>(port, b"ZADD", |args, n| args.extend([(100 + 7 * n).to_string().into_bytes(), element(n)]));
}

fn hget<const OF: u64>(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"HGET", &any::<OF>(n), &one::<OF>(n)]);
}

fn hset<const OF: u64>(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"HSET", &any::<OF>(n), &one::<OF>(n), VALUE_16]);
}

fn sismember<const OF: u64>(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"SISMEMBER", &any::<OF>(n), &one::<OF>(n)]);
}

fn sadd<const OF: u64>(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"SADD", &any::<OF>(n), &one::<OF>(n)]);
}

fn zscore<const OF: u64>(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"ZSCORE", &any::<OF>(n), &one::<OF>(n)]);
}

fn zadd_small<const OF: u64>(out: &mut Vec<u8>, n: u64) {
    let score = (100 + (n >> 10) % 900).to_string();
    encode(out, &[b"ZADD", &any::<OF>(n), score.as_bytes(), &one::<OF>(n)]);
}

/// The script of the rows EVAL and EVALSHA.
const SCRIPT: &[u8] = b"return redis.call('get',KEYS[1])";
/// Its digest.
const SHA: &[u8] = b"fd758d1589d044dd850a6f05d52f2eefd27f033f";

fn key(n: u64) -> [u8; 16] {
    let mut key = *b"key:000000000000";
    let digits = format!("{:012}", n % KEYS);
    key[4..].copy_from_slice(digits.as_bytes());
    key
}

fn strings(_: &mut Client, port: u16) {
    fill(port, VALUE);
}

/// Counters of seven digits, which stay that long, so that the length of replies is known.
fn counters(_: &mut Client, port: u16) {
    fill(port, b"1000000");
}

fn fill(port: u16, value: &[u8]) {
    let mut next = 0;
    let mut fleet = Fleet::connect(port, 10);
    while next < KEYS {
        fleet.round(100, 5, &mut |out| {
            encode(out, &[b"SET", &key(next), value]);
            next += 1;
        });
    }
}

fn strings_and_script(client: &mut Client, port: u16) {
    strings(client, port);
    client.ask(&[b"SCRIPT", b"LOAD", SCRIPT]);
}

fn eval(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"EVAL", SCRIPT, b"1", &key(n)]);
}

fn evalsha(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"EVALSHA", SHA, b"1", &key(n)]);
}

fn incr(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"INCR", &key(n)]);
}

fn get(out: &mut Vec<u8>, n: u64) {
    out.extend_from_slice(b"*2\r\n$3\r\nGET\r\n$16\r\n");
    out.extend_from_slice(&key(n));
    out.extend_from_slice(b"\r\n");
}

fn set(out: &mut Vec<u8>, n: u64) {
    out.extend_from_slice(b"*3\r\n$3\r\nSET\r\n$16\r\n");
    out.extend_from_slice(&key(n));
    out.extend_from_slice(b"\r\n$64\r\n");
    out.extend_from_slice(VALUE);
    out.extend_from_slice(b"\r\n");
}

/// Bytes of big values.
const BIG: usize = 1 << 16;
const HUGE: usize = 1 << 20;
/// How many of them there are.
const BIG_KEYS: u64 = 100;

fn set_long(out: &mut Vec<u8>, n: u64, bytes: usize) {
    out.extend_from_slice(b"*3\r\n$3\r\nSET\r\n$16\r\n");
    out.extend_from_slice(&key(n % BIG_KEYS));
    out.extend_from_slice(format!("\r\n${bytes}\r\n").as_bytes());
    out.resize(out.len() + bytes, b'v');
    out.extend_from_slice(b"\r\n");
}

fn fill_long(port: u16, bytes: usize) {
    let mut fleet = Fleet::connect(port, 1);
    for n in 0..BIG_KEYS {
        fleet.round(1, 5, &mut |out| set_long(out, n, bytes));
    }
}

fn big(_: &mut Client, port: u16) {
    fill_long(port, BIG);
}

fn huge(_: &mut Client, port: u16) {
    fill_long(port, HUGE);
}

fn get_big(out: &mut Vec<u8>, n: u64) {
    get(out, n % BIG_KEYS);
}

fn set_big(out: &mut Vec<u8>, n: u64) {
    set_long(out, n, BIG);
}

fn set_huge(out: &mut Vec<u8>, n: u64) {
    set_long(out, n, HUGE);
}

/// A transaction of ten SETs counts as one request.
fn multi(out: &mut Vec<u8>, n: u64) {
    out.extend_from_slice(b"*1\r\n$5\r\nMULTI\r\n");
    (0..10).for_each(|i| set(out, n.wrapping_add(i * 7919)));
    out.extend_from_slice(b"*1\r\n$4\r\nEXEC\r\n");
}

/// Ten keys that have nothing to do with each other.
fn ten(n: u64) -> [[u8; 16]; 10] {
    std::array::from_fn(|i| key(n.wrapping_add(i as u64 * 7919)))
}

fn mget(out: &mut Vec<u8>, n: u64) {
    let keys = ten(n);
    let mut request: Vec<&[u8]> = vec![b"MGET"];
    request.extend(keys.iter().map(<[u8; 16]>::as_slice));
    encode(out, &request);
}

fn mset(out: &mut Vec<u8>, n: u64) {
    let keys = ten(n);
    let mut request: Vec<&[u8]> = vec![b"MSET"];
    request.extend(keys.iter().flat_map(|key| [key.as_slice(), VALUE]));
    encode(out, &request);
}

/// A sorted set of a million members.
fn zset(_: &mut Client, port: u16) {
    let mut next = 0;
    let mut fleet = Fleet::connect(port, 10);
    while next < KEYS {
        fleet.round(100, 4, &mut |out| {
            // Neither in the order of their names nor in that of their scores.
            let n = next * 999_983 % KEYS;
            encode(out, &[b"ZADD", b"zset", (n * 7919 % KEYS).to_string().as_bytes(), &key(n)]);
            next += 1;
        });
    }
}

/// Gives a member another score.
fn zadd(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"ZADD", b"zset", (n / KEYS % KEYS).to_string().as_bytes(), &key(n)]);
}

/// Reads a hundred members from anywhere.
fn zrange_100(out: &mut Vec<u8>, n: u64) {
    let start = n % (KEYS - 100);
    encode(out, &[b"ZRANGE", b"zset", start.to_string().as_bytes(), (start + 99).to_string().as_bytes()]);
}

const VALUE_16: &[u8; 16] = b"a value of a few";

/// A hash of a million fields.
fn big_hash(_: &mut Client, port: u16) {
    let mut next = 0;
    let mut fleet = Fleet::connect(port, 10);
    while next < KEYS {
        fleet.round(100, 4, &mut |out| {
            encode(out, &[b"HSET", b"hash", &key(next), VALUE_16]);
            next += 1;
        });
    }
}

fn hash_of_50(client: &mut Client, _: u16) {
    for n in 10..60 {
        client.ask(&[b"HSET", b"hash", format!("field:{n}").as_bytes(), VALUE_16]);
    }
}

const ELEMENT: &[u8; 16] = b"an element of it";

/// Elements of the list that is pushed to: so many that its length keeps its number of digits.
const LONG_LIST: usize = 10_000_000;

fn long_list(client: &mut Client, _: u16) {
    push_elements(client, LONG_LIST);
}

fn list(client: &mut Client, _: u16) {
    push_elements(client, 1000);
}

fn push_elements(client: &mut Client, count: usize) {
    const AT_ONCE: usize = 1000;
    let mut request: Vec<&[u8]> = vec![b"RPUSH", b"list"];
    request.resize(2 + AT_ONCE, ELEMENT);
    (0..count / AT_ONCE).for_each(|_| drop(client.ask(&request)));
}

fn lpush(out: &mut Vec<u8>, _: u64) {
    encode(out, &[b"LPUSH", b"list", ELEMENT]);
}

fn lrange(out: &mut Vec<u8>, _: u64) {
    encode(out, &[b"LRANGE", b"list", b"0", b"99"]);
}

/// A stream with an ID so high that all IDs of new entries follow from it and are of the same length.
fn stream(client: &mut Client, _: u16) {
    client.ask(&[b"XADD", b"stream", b"9999999999999-1000000000", b"sensor", b"1", b"value", b"2"]);
}

fn xadd(out: &mut Vec<u8>, _: u64) {
    encode(out, &[b"XADD", b"stream", b"*", b"sensor", b"1234", b"value", ELEMENT]);
}

/// Runs a row. A server that cannot take part, for it does not know the command, has no figure.
pub fn run(row: &Row, rivals: &[Kind], rounds: usize) -> Line {
    let start = |kind| catch_unwind(|| Driven::start(Peer::start(kind, &[]), row)).ok();
    let mut driven: Vec<Option<Driven>> = all(rivals).map(start).collect();
    in_turn(row.name, row.limit, rounds, &mut driven, |one| {
        let figure = one.as_mut().and_then(|one| catch_unwind(AssertUnwindSafe(|| one.drive(row))).ok());
        if figure.is_none() {
            *one = None;
        }
        figure.unwrap_or(f64::NAN)
    })
}

/// The servers take turns, each figure is the mean of the middle half of its turns.
pub fn in_turn<T>(
    name: &str,
    limit: f64,
    rounds: usize,
    driven: &mut [T],
    mut drive: impl FnMut(&mut T) -> f64,
) -> Line {
    let mut figures = vec![Vec::new(); driven.len()];
    let (turns, mut spent) = (WARMING_TURNS + rounds * TURNS, vec![Duration::ZERO; driven.len()]);
    for turn in 0..turns {
        for ((one, figures), spent) in driven.iter_mut().zip(&mut figures).zip(&mut spent) {
            // Who takes seconds for one pipeline is not asked as often.
            if *spent > 3 * TURN * turn as u32 && turn != WARMING_TURNS {
                continue;
            }
            let begin = Instant::now();
            figures.extend(Some(drive(one)).filter(|_| turn >= WARMING_TURNS));
            *spent += begin.elapsed();
        }
    }
    let mut means = figures.into_iter().map(middle_mean);
    let ours = means.next().expect("AiKv is always there");
    let name = name.to_string();
    let theirs = means.collect();
    Line { name, ours, theirs, beside: None, unit: "µs CPU", limit: Limit::Ratio(limit) }
}

fn middle_mean(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    let middle = &figures[figures.len() / 4..figures.len() - figures.len() / 4];
    middle.iter().sum::<f64>() / middle.len() as f64
}

/// A server, filled and connected to.
pub struct Driven {
    peer: Peer,
    fleet: Fleet,
    seed: u64,
}

impl Driven {
    /// Fills a server that has just started, and connects to it.
    pub fn start(peer: Peer, row: &Row) -> Driven {
        (row.prepare)(&mut Client::connect(peer.port), peer.port);
        let fleet = Fleet::connect(peer.port, CONNECTIONS);
        Driven { peer, fleet, seed: 1 }
    }

    /// Drives it for a round, and measures nothing.
    pub fn exercise(mut self, row: &Row) {
        for _ in 0..TURNS {
            self.drive(row);
        }
    }

    /// Microseconds of server CPU per request, in one turn.
    pub fn drive(&mut self, row: &Row) -> f64 {
        let (begin, cpu) = (Instant::now(), self.peer.cpu_ns());
        let mut requests = 0;
        let seed = &mut self.seed;
        while begin.elapsed() < TURN {
            requests += self.fleet.round(row.pipeline, row.reply, &mut |out| {
                *seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                (row.make)(out, *seed >> 20);
            });
        }
        (self.peer.cpu_ns() - cpu) as f64 / 1000.0 / requests as f64
    }
}
