//! Memory of objects that are kept as hashes: made-up ones, and some that look like those of applications.

use crate::client::{Client, Fleet, encode};
use crate::peer::Kind;
use crate::probes::{all, line};
use crate::{Limit, Line, start};

/// How many there are of a sort.
const KEYS: u64 = 200_000;
/// For hashes that have the same fields.
const GOAL: Limit = Limit::Ratio(0.6);

/// Fields and values of object `n`; there are as many in each.
type Make = fn(u64) -> Vec<(String, String)>;

const SORTS: &[(&str, Make, Limit)] = &[
    ("hash of 5 fields of 4 B with 8 B", tiny, GOAL),
    ("hash of 5 fields of 9 B with 16 B", numbered::<5>, GOAL),
    ("hash of 20 fields of 9 B with 16 B", numbered::<20>, GOAL),
    ("hash of 100 fields of 9 B with 16 B", numbered::<100>, GOAL),
    ("hash of a session", session, GOAL),
    ("hash of a user", user, GOAL),
    ("hash of a sensor", sensor, GOAL),
    ("hash of a cart: no two have the same fields", cart, Limit::Ratio(1.0)),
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

fn numbered<const OF: u64>(n: u64) -> Vec<(String, String)> {
    (0..OF).map(|field| (format!("field:{}", 100 + field), format!("v{n:015}"))).collect()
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

/// Bytes that a server says it uses for one of them, with its key.
fn bytes_a_key(kind: Kind, make: Make) -> f64 {
    let peer = start(kind, &[]);
    let (mut client, mut fleet) = (Client::connect(peer.port), Fleet::connect(peer.port, 10));
    let before = client.info("memory", "used_memory");
    let (mut next, reply) = (0, format!(":{}\r\n", make(0).len()));
    while next < KEYS {
        fleet.round(100, reply.len(), &mut |out| {
            let (key, pairs) = (format!("user:{next:011}"), make(next));
            let mut args = vec![&b"HSET"[..], key.as_bytes()];
            args.extend(pairs.iter().flat_map(|(field, value)| [field.as_bytes(), value.as_bytes()]));
            encode(out, &args);
            next += 1;
        });
    }
    (client.info("memory", "used_memory") - before) / KEYS as f64
}

/// The probe.
pub fn memory(rivals: &[Kind]) -> Vec<Line> {
    let line_of = |&(name, make, limit): &(&str, Make, Limit)| {
        line(name, all(rivals).map(|kind| bytes_a_key(kind, make)).collect(), "bytes a key", limit)
    };
    SORTS.iter().map(line_of).collect()
}
