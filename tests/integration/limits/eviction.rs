//! Eviction is proportional: after an excess of N bytes, at most about 2N bytes of data are gone. `AIKV_SEED`
//! repeats a run.

use super::{number, start};
use aikv_sys::util::rng::{Rng, random_hex, test_seed, test_size};
use aikv_testkit::{Client, Reply, ServerProcess, encode_request};

const POLICIES: &str = "allkeys-lru allkeys-lfu allkeys-random allkeys-lrm allkeys-hits volatile-lru \
    volatile-lfu volatile-random volatile-lrm volatile-hits volatile-ttl";
const EXCESS_BYTES: usize = 1 << 20;
/// A full tier makes room by whole files, and the buffers of clients vary.
const TOLERANCE_BYTES: usize = 1 << 20;

struct Cache {
    server: ServerProcess,
    client: Client,
    rng: Rng,
    text: String,
    /// The number and the size of each value that existed at the last count, or was written since.
    values: Vec<(usize, usize)>,
    next_key: usize,
}

impl Cache {
    fn new(options: &str, bytes: usize) -> Cache {
        let server = start(&format!("--maxmemory 8mb --maxmemory-policy allkeys-lru {options}"));
        let mut rng = Rng::from_seed(test_seed());
        let (client, text) = (server.connect(), random_hex(&mut rng, 200_000));
        let mut cache = Cache { server, client, rng, text, values: Vec::new(), next_key: 0 };
        cache.write(bytes);
        cache.count_lost_bytes();
        cache
    }

    /// Writes at least `bytes` in values of 100 bytes to 100 KB. Returns their exact size.
    fn write(&mut self, bytes: usize) -> usize {
        let mut written = 0;
        while written < bytes {
            let max_len = 100 << self.rng.below(11);
            let len = 100 + self.rng.below(max_len) as usize;
            let (key, ttl) = (self.next_key.to_string(), (100_000 + self.rng.below(100_000)).to_string());
            let value = &self.text[self.rng.below(90_000) as usize..][..len];
            self.client.assert_reply(&encode_request(&["SET", &key, value, "EX", &ttl]), "+OK\r\n");
            self.values.push((self.next_key, len));
            (self.next_key, written) = (self.next_key + 1, written + len);
        }
        written
    }

    /// Returns a client that has asked for several times `maxmemory`, and reads nothing.
    fn start_slow_reader(&mut self) -> Client {
        self.client.line(&format!("SET read {}", &self.text[..10_000]));
        let mut reader = self.server.connect();
        reader.send_raw("GET read\r\n".repeat(4000).as_bytes());
        reader
    }

    fn count_lost_bytes(&mut self) -> usize {
        let Reply::Array(keys) = self.client.line("KEYS [0-9]*") else { panic!("KEYS returns an array") };
        let keys: std::collections::HashSet<usize> =
            keys.iter().filter_map(|key| key.text().parse().ok()).collect();
        self.values.extract_if(.., |(key, _)| !keys.contains(key)).map(|(_, len)| len).sum()
    }

    /// Exceeds `maxmemory` under each policy. Returns the bytes that were lost altogether.
    fn check_policies(&mut self) -> usize {
        let policies: Vec<&str> = POLICIES.split_whitespace().collect();
        let (first, rounds) = (self.rng.below(policies.len() as u64), test_size(1, 10));
        let mut total_bytes = 0;
        for policy in policies.iter().cycle().skip(first as usize).take(rounds * policies.len()) {
            assert_eq!(self.client.inline(&format!("CONFIG SET maxmemory-policy {policy}")), "+OK");
            let reader = (self.rng.below(2) == 0).then(|| self.start_slow_reader());
            let (written, lost) = (self.write(EXCESS_BYTES), self.count_lost_bytes());
            let has_reader = reader.is_some();
            assert!(
                lost <= 2 * written + TOLERANCE_BYTES,
                "{policy}, slow reader {has_reader}: {lost} bytes"
            );
            total_bytes += lost;
        }
        total_bytes
    }
}

#[test]
fn blessed_keys_are_spared_and_may_exceed_maxmemory_by_a_quarter() {
    let server = start("--cache-databases 0 --debug-cold-values no");
    let client = &mut server.connect();
    super::fill(client, 1000, 8000);
    let script = b"for i = 1, 1000 do redis.call('expire', 'k' .. i, 100000) \
        redis.call('bless', 'set', 'k' .. i, 'no-evict') end";
    client.call(&[b"EVAL", script, b"0"]);
    let full_bytes = number(client, "used_memory") - number(client, "mem_not_counted_for_evict");
    for policy in POLICIES.split_whitespace() {
        client.line(&format!("CONFIG SET maxmemory-policy {policy} maxmemory {}", full_bytes * 9 / 10));
        for key in 0..50 {
            assert_eq!(client.line(&format!("SET new{key} v EX 1000")), Reply::Text("OK".into()), "{policy}");
        }
        client.line(&format!("CONFIG SET maxmemory {}", full_bytes * 7 / 10));
        assert!(
            matches!(client.line("SET k v"), Reply::Error(error) if error.starts_with("OOM")),
            "{policy}"
        );
        assert_eq!((client.line("DBSIZE"), number(client, "blessed_keys")), (Reply::Int(1000), 1000));
    }
}

#[test]
fn blessed_values_go_to_disk_and_outlast_a_full_tier() {
    let server = start("--maxmemory 6mb --maxmemory-policy allkeys-lru --tier-max-size 16mb");
    let client = &mut server.connect();
    for key in 0..20 {
        client.line(&format!("SET blessed{key} {}", "v".repeat(20_000)));
        client.line(&format!("BLESS SET blessed{key} NO-EVICT"));
    }
    super::fill(client, 2000, 40_000);
    assert!(number(client, "evicted_keys") > 0);
    for key in 0..20 {
        assert_eq!(client.line(&format!("STRLEN blessed{key}")), Reply::Int(20_000));
    }
    assert_eq!(number(client, "blessed_keys"), 20);
}

#[test]
fn eviction_is_proportional_without_a_tier() {
    assert!(Cache::new("", 8 << 20).check_policies() > 0);
}

#[test]
fn nothing_is_evicted_while_the_tier_has_room() {
    let mut cache = Cache::new("--tier-max-size 1gb", 16 << 20);
    assert_eq!((cache.check_policies(), number(&mut cache.client, "evicted_keys")), (0, 0));
}

#[test]
fn eviction_is_proportional_with_a_full_tier() {
    assert!(Cache::new("--tier-max-size 16mb", 32 << 20).check_policies() > 0);
}

const SMALL_CACHE: &str = "--maxmemory 8mb --maxmemory-policy allkeys-lru --tier-max-size 1gb";

/// Adds values of 200 bytes that no client reads.
fn write_unread_keys(client: &mut Client, keys: std::ops::Range<usize>) {
    for first in keys.step_by(1000) {
        let sets: String =
            (first..first + 1000).map(|key| format!("SET unread:{key} {key:0200}\r\n")).collect();
        client.assert_reply(sets.as_bytes(), &"+OK\r\n".repeat(1000));
    }
}

/// This tier is refilled whenever it has 1 MiB of room, so no pass frees much of `maxmemory`.
#[test]
fn small_tier_is_refilled_instead_of_emptied() {
    let mut cache = Cache::new("--maxmemory 4mb --tier-max-size 16mb", 14 << 20);
    assert_eq!(cache.client.inline("CONFIG SET maxmemory 96mb maxmemory-policy volatile-lru"), "+OK");
    assert_eq!(cache.client.line("SETRANGE immovable 94000000 x"), Reply::Int(94_000_001));
    let (mut round, mut total_bytes) = (0, 0);
    while total_bytes < 10 << 20 {
        write_unread_keys(&mut cache.client, round * 1000..(round + 1) * 1000);
        let lost = cache.count_lost_bytes();
        assert!(lost <= 2 * TOLERANCE_BYTES, "{lost} bytes in round {round}");
        (round, total_bytes) = (round + 1, total_bytes + lost);
    }
}

#[test]
fn value_that_cannot_move_evicts_idle_keys_on_disk_and_stays_near_the_limit() {
    let server = start(&format!("{SMALL_CACHE} --maxmemory-policy allkeys-lfu --lfu-log-factor 0"));
    let client = &mut server.connect();
    write_unread_keys(client, 0..60_000);
    for round in 0..60 {
        let members: String = (0..1000).map(|member| format!(" 1 {round}:{member:064}")).collect();
        assert_eq!(client.line(&format!("ZADD board{members}")), Reply::Int(1000));
        let counted = number(client, "used_memory") - number(client, "mem_not_counted_for_evict");
        assert!(counted < (8 << 20) / 10 * 11, "{counted} bytes in round {round}");
    }
    assert_eq!(client.line("ZCARD board"), Reply::Int(60_000));
    assert!(number(client, "evicted_keys") > 1000);
}

#[test]
fn hot_set_stays_in_memory_during_a_stream_of_writes() {
    for policy in ["allkeys-lfu", "noeviction"] {
        // The hot set is renewed once per `cold-after-seconds`, which must not happen during the test.
        let server = start(&format!("{SMALL_CACHE} --maxmemory-policy {policy} --cold-after-seconds 3600"));
        let client = &mut server.connect();
        super::fill(client, 1000, 500);
        let read_hot_set = (1..=1000).fold("MGET".to_owned(), |line, key| format!("{line} k{key}"));
        let mut reads = Vec::new();
        for round in 0..4 {
            write_unread_keys(client, round * 12_000..(round + 1) * 12_000);
            let before = number(client, "tier_reads");
            assert!(matches!(client.line(&read_hot_set), Reply::Array(all) if !all.contains(&Reply::Nil)));
            reads.push(number(client, "tier_reads") - before);
        }
        assert!(reads[0] + reads[1] > 0 && reads[2..] == [0, 0], "{policy}: {reads:?}");
    }
}
