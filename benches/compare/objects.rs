//! Memory usage of objects stored as hashes, both synthetic and modeled on real applications.

use crate::client::{LoadGenerator, connect, encode, info};
use crate::probes::{all_servers, bench_result};
use crate::server::ServerKind;
use crate::{BenchResult, Goal, start};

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
            Goal::NoRegression,
        )
    };
    WORKLOADS.iter().map(measure).collect()
}
