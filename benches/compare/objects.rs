//! Memory usage of objects stored as hashes, both synthetic and modeled on real applications, and of the
//! collections that compare worst with Redis and Valkey.

use crate::client::{LoadGenerator, connect, encode, info};
use crate::probes::{all_servers, bench_result};
use crate::server::ServerKind;
use crate::{BenchResult, start};

/// Number of hashes in each workload.
const KEYS: u64 = 200_000;

/// Generates the fields and values of object `n`. All objects of a workload have the same number of fields.
type MakeFields = fn(u64) -> Vec<(String, String)>;

const WORKLOADS: &[(&str, MakeFields)] = &[
    ("hash of 5 fields, 4 B names, 8 B values", tiny),
    ("hash of 5 fields, 9 B names, 16 B values", numbered::<5>),
    ("hash of 20 fields, 9 B names, 16 B values", numbered::<20>),
    ("hash of 100 fields, 9 B names, 16 B values", numbered::<100>),
    ("hash of 5 fields, one value of 200 B", with_long_value),
    ("session hash", session),
    ("user hash", user),
    ("sensor hash", sensor),
    ("cart hash, unique field names", cart),
];

fn named<const N: usize>(pairs: [(&str, String); N]) -> Vec<(String, String)> {
    pairs.map(|(name, value)| (name.to_owned(), value)).into()
}

fn scrambled(n: u64) -> u64 {
    n.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
}

fn tiny(n: u64) -> Vec<(String, String)> {
    named(["name", "mail", "city", "born", "seen"].map(|name| (name, format!("v{n:07}"))))
}

fn numbered<const SIZE: u64>(n: u64) -> Vec<(String, String)> {
    (0..SIZE).map(|field| (format!("field:{}", 100 + field), format!("v{n:015}"))).collect()
}

fn with_long_value(n: u64) -> Vec<(String, String)> {
    let mut fields = numbered::<5>(n);
    fields[4].1 = format!("https://example.com/{n:0180}");
    fields
}

fn session(n: u64) -> Vec<(String, String)> {
    named([
        ("user_id", (scrambled(n) % 5_000_000).to_string()),
        ("csrf_token", format!("{:016x}{:016x}", scrambled(n), scrambled(!n))),
        ("ip", format!("198.51.100.{}", n % 250)),
        ("created_at", (1_790_000_000 + n).to_string()),
        ("last_seen_at", (1_790_000_000 + 3 * n).to_string()),
        ("locale", ["en-US", "de", "zh-CN"][n as usize % 3].to_owned()),
    ])
}

fn user(n: u64) -> Vec<(String, String)> {
    named([
        ("first_name", ["Ada", "Wei", "Guadalupe", "Olamide"][n as usize % 4].to_owned()),
        ("last_name", ["Lovelace", "Zhang", "Okonkwo"][n as usize % 3].to_owned()),
        ("email", format!("user{n}@example.com")),
        ("email_verified", (n % 2).to_string()),
        ("plan", ["free", "business"][n as usize % 2].to_owned()),
        ("country", ["GB", "CN", "NG"][n as usize % 3].to_owned()),
        ("login_count", (scrambled(n) % 900).to_string()),
        ("created_at", (1_700_000_000 + 7 * n).to_string()),
    ])
}

fn sensor(n: u64) -> Vec<(String, String)> {
    named([
        ("temperature", format!("{}.{}", 15 + n % 15, n % 10)),
        ("humidity", (30 + n % 50).to_string()),
        ("pressure", (980 + n % 60).to_string()),
        ("battery", (n % 101).to_string()),
        ("updated_at", (1_790_000_000_000 + n).to_string()),
    ])
}

fn cart(n: u64) -> Vec<(String, String)> {
    let item =
        |item: u64| (format!("sku:{}", 1_000_000 * item + scrambled(n * item) % 1_000_000), item.to_string());
    (1..=4).map(item).collect()
}

/// Returns `used_memory` per hash, including its key.
fn bytes_per_key(kind: ServerKind, make: MakeFields) -> f64 {
    let server = start(kind, &[]);
    let (mut client, mut generator) = (connect(server.port), LoadGenerator::connect(server.port, 10));
    let before = info(&mut client, "memory", "used_memory");
    let (mut next, reply) = (0, format!(":{}\r\n", make(0).len()));
    while next < KEYS {
        generator.round(100, reply.len(), &mut |out| {
            let (key, pairs) = (format!("user:{next:011}"), make(next));
            let mut args = vec![&b"HSET"[..], key.as_bytes()];
            args.extend(pairs.iter().flat_map(|(field, value)| [field.as_bytes(), value.as_bytes()]));
            encode(out, &args);
            next += 1;
        });
    }
    (info(&mut client, "memory", "used_memory") - before) / KEYS as f64
}

/// Measures all workloads.
pub fn memory(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let measure = |&(name, make): &(&str, MakeFields)| {
        bench_result(
            name,
            all_servers(baselines).map(|kind| bytes_per_key(kind, make)).collect(),
            "bytes/key",
        )
    };
    WORKLOADS.iter().map(measure).collect()
}

/// A collection of `len` elements of `bytes` each.
struct Collection {
    name: &'static str,
    /// The Lua arguments that add one `element` to `key`. No two keys share a `field`.
    add: &'static str,
    len: u64,
    bytes: u64,
}

const RPUSH: &str = "'RPUSH', key, element";
const SADD: &str = "'SADD', key, element";
const ZADD: &str = "'ZADD', key, j, element";
const HSET: &str = "'HSET', key, field, element";
const HSETEX: &str = "'HSETEX', key, 'EX', 9999 + j, 'FIELDS', 1, field, element";
const XADD: &str = "'XADD', key, j .. '-1', 'f', element";

/// From a sweep of the basic types, with 1 to 1,000 elements of 8 to 400 bytes.
const WORST_CASES: &[Collection] = &[
    Collection { name: "stream", add: XADD, len: 50, bytes: 64 },
    // The key shares the allocation of the listpack, and pushes it into the next size class.
    Collection { name: "list", add: RPUSH, len: 50, bytes: 8 },
    Collection { name: "set", add: SADD, len: 50, bytes: 8 },
    Collection { name: "hash", add: HSET, len: 50, bytes: 8 },
    // The smallest real tables.
    Collection { name: "set", add: SADD, len: 4, bytes: 400 },
    Collection { name: "sorted set", add: ZADD, len: 4, bytes: 400 },
    Collection { name: "hash with field TTLs", add: HSETEX, len: 16, bytes: 80 },
    // As real tables, these would be the worst by far.
    Collection { name: "set", add: SADD, len: 1, bytes: 80 },
    Collection { name: "hash with field TTLs", add: HSETEX, len: 1, bytes: 80 },
];

fn bytes_per_collection(kind: ServerKind, Collection { add, len, bytes, .. }: &Collection) -> f64 {
    const ELEMENTS: u64 = 200_000;
    let (server, keys) = (start(kind, &[]), ELEMENTS / len);
    let mut client = connect(server.port);
    let script = format!(
        "for i = 1, {keys} do for j = 1, {len} do
            local key, n = 'user:' .. 10000000000 + i, 1000000 + i * {len} + j
            local field, element = 'f' .. n, ('x'):rep({bytes} - 7) .. n
            redis.call({add})
        end end"
    );
    let before = info(&mut client, "memory", "used_memory");
    assert_eq!(client.call(&[b"EVAL", script.as_bytes(), b"0"]), aikv_testkit::Reply::Nil);
    (info(&mut client, "memory", "used_memory") - before) / keys as f64
}

/// Measures [`WORST_CASES`].
pub fn worst_memory(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let measure = |case: &Collection| {
        let name = format!("{}, {} x {} B", case.name, case.len, case.bytes);
        let values = all_servers(baselines).map(|kind| bytes_per_collection(kind, case)).collect();
        bench_result(&name, values, "bytes/key")
    };
    WORST_CASES.iter().map(measure).collect()
}
